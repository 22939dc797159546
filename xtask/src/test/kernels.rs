//! `cargo xtask test --kernel`: runs tests in a virtual machine, one after the other (docs/kernels.md).

use std::fs;
use std::process::ExitCode;
use std::time::Instant;

use anyhow::{Context, Result, ensure};

use super::binaries::{self, Test};
use super::runner::{FinishedTest, Outcome, TIMEOUT};
use super::selection::Selection;
use super::{Results, two_machines};
use crate::setup;
use crate::shell::{heading, root};
use crate::vm::{Arch, Guest, Kernel, Machine, unpack_open_vswitch};

/// Tests that `.ci/run` runs on another kernel. That kernel was chosen for them, so a skipped test counts as failed.
struct Group {
    name: &'static str,
    /// Files and tests.
    members: &'static [&'static str],
}

/// Short group for the oldest kernel, and for the table.
const SMOKE: Group = Group {
    name: "smoke",
    members: &[
        "kernel",
        "esp::nothing_is_in_clear_from_launch_to_reset",
        "ovs::a_host_without_bpf_uses_open_vswitch",
    ],
};
/// Paths that the hosts of users take by default or as a fallback, but for which a developer's kernel may lack support.
const DATAPATHS: Group = Group {
    name: "datapaths",
    members: &[
        "ecn::marks_pass_esp",
        "ecn::marks_pass_open_vswitch",
        "esp",
        "host_keys::a_revoked_host_loses_its_keys_for_encrypted_traffic",
        "netkit",
        "ovs",
        "ways::the_ipsec_of_the_hosts_protects_containers",
    ],
};
/// Tests of the groups that may be skipped, each with the only reason that is accepted. Say in a comment why.
const MAY_SKIP: &[(&str, &str)] = &[];
/// Start of the lines `FEATURE NAME: VALUE` in the output of tests, which become the cells of the table.
const FEATURE: &str = "FEATURE ";
/// Document with the table of kernels.
const TABLE: &str = "docs/kernels.md";

/// Runs the tests selected by `name`, or all end-to-end tests, on each kernel. With `table`, runs the smoke group
/// instead, and writes the results into the rows of these kernels in [`TABLE`].
pub fn run(kernels: &[Kernel], arch: Arch, name: Option<&str>, table: bool) -> ExitCode {
    let start = Instant::now();
    let mut results = Results::default();
    let name = if table { Some(SMOKE.name) } else { name };
    for kernel in kernels {
        let label = format!("{kernel} {arch}");
        heading(&format!("Linux {label}"));
        let mut run = Run {
            label,
            done: Vec::new(),
            features: Vec::new(),
        };
        let ended = run.tests(*kernel, arch, name);
        if let Err(error) = ended.and_then(|()| if table { run.write_row() } else { Ok(()) }) {
            results.check(&format!("Linux {}", run.label), || Err(error));
        }
        results.0.extend(run.done);
    }
    results.summarize(start.elapsed())
}

/// Results on one kernel.
struct Run {
    /// Kernel and architecture, as on the command line.
    label: String,
    done: Vec<FinishedTest>,
    /// Cells of the kernel's row in the table, with the heading of each.
    features: Vec<(String, String)>,
}

impl Run {
    fn tests(&mut self, kernel: Kernel, arch: Arch, name: Option<&str>) -> Result<()> {
        let group = [SMOKE, DATAPATHS]
            .into_iter()
            .find(|group| name == Some(group.name));
        let selections = match (name, &group) {
            (_, Some(group)) => {
                (group.members.iter().copied().map(Selection::find)).collect::<Result<_>>()?
            }
            (None, _) => vec![Selection::end_to_end()],
            (Some(two_machines::NAME), _) => Vec::new(),
            (Some(name), _) => vec![Selection::find(name)?],
        };
        setup::run(setup::Detail::Changes)?;
        if name.is_none_or(|name| name == DATAPATHS.name) {
            setup::install_test_programs();
        }
        let guest = Guest::prepare(kernel, arch)?;
        if name != Some(SMOKE.name)
            && let Err(error) = unpack_open_vswitch()
        {
            println!("  left out: {error:#}");
        }
        self.features.push(("release".to_owned(), guest.release.clone()));
        let programs = crate::build::programs_for(arch)?;
        if name.is_none_or(|name| name == two_machines::NAME) {
            let mut results = Results::default();
            let name = format!("{}: {}", self.label, two_machines::NAME);
            results.check(&name, || two_machines::run(&guest, &programs));
            self.done.extend(results.0);
        }
        if selections.is_empty() {
            return Ok(());
        }
        // Everything is built first, because a machine does not notice when files of the host change.
        let mut built = Vec::new();
        for selection in &selections {
            for options in &selection.binaries {
                let binaries = binaries::build(options, arch)?;
                built.extend(binaries.into_iter().map(|binary| (selection, binary)));
            }
        }
        let mut machine = Machine::boot(&guest)?;
        let mut tests = Vec::new();
        for (selection, binary) in built {
            let all = binary.tests_in(&mut machine)?;
            tests.extend(all.into_iter().filter(|test| selection.has(test)));
        }
        for selection in &selections {
            let is_found = tests.iter().any(|test| selection.has(test));
            ensure!(is_found, "no test is called {}", selection.name);
        }
        for (number, test) in (1..).zip(&tests) {
            println!("{number:>5}/{} {}", tests.len(), test.name());
            self.test(&mut machine, test, group.is_some())?;
        }
        Ok(())
    }

    fn test(&mut self, machine: &mut Machine, test: &Test, must_run: bool) -> Result<()> {
        let (start, mut output) = (Instant::now(), String::new());
        let code = machine.stream(&test.script(), TIMEOUT, |line| output.extend([line, "\n"]));
        let mut outcome = Outcome::from_output(matches!(code, Ok(0)), &output);
        if must_run && let Some(why) = wrongly_skipped(&test.name(), &outcome, &output, MAY_SKIP) {
            output += &why;
            outcome = Outcome::Failed;
        }
        if outcome == Outcome::Failed {
            println!("\n{output}");
        }
        let features = output
            .lines()
            .filter_map(|line| line.split_once(FEATURE)?.1.split_once(": "));
        for (name, value) in features {
            println!("{:8}{name}: {value}", "");
            self.features.push((name.to_owned(), value.to_owned()));
        }
        let (name, time) = (format!("{}: {}", self.label, test.name()), start.elapsed());
        println!("{:8}{outcome}, after {:.1} s", "", time.as_secs_f64());
        self.done.push(FinishedTest { name, outcome, time });
        code.map(drop)
    }

    /// Replaces the kernel's row in the table, or adds it. The table's headings select the features.
    fn write_row(&mut self) -> Result<()> {
        let passed = self.done.iter().filter(|done| done.outcome == Outcome::Passed);
        let summary = format!("{} of {} passed", passed.count(), self.done.len());
        self.features.push(("smoke group".to_owned(), summary));
        self.features.push(("kernel".to_owned(), self.label.clone()));
        let text = fs::read_to_string(root().join(TABLE))?;
        let mut lines: Vec<&str> = text.lines().collect();
        let top = lines.iter().position(|line| line.starts_with("| kernel |"));
        let top = top.with_context(|| format!("{TABLE} has no table of kernels"))?;
        let cell = |heading: &str| {
            let feature = self.features.iter().find(|(name, _)| name == heading.trim());
            feature.map_or("?", |(_, value)| value)
        };
        let cells: Vec<&str> = lines[top].trim_matches('|').split('|').map(cell).collect();
        let (row, own) = (
            format!("| {} |", cells.join(" | ")),
            format!("| {} |", self.label),
        );
        let before = lines[top..]
            .iter()
            .take_while(|line| line.starts_with('|') && !line.starts_with(&own));
        let at = top + before.count();
        lines.retain(|line| !line.starts_with(&own));
        lines.insert(at, &row);
        Ok(fs::write(root().join(TABLE), lines.join("\n") + "\n")?)
    }
}

/// Returns a message if a test has ended without a failure, but has not run, and `allowed` does not excuse that.
fn wrongly_skipped(test: &str, outcome: &Outcome, output: &str, allowed: &[(&str, &str)]) -> Option<String> {
    let reason = match outcome {
        Outcome::Skipped(reason) if !allowed.contains(&(test, reason)) => reason,
        Outcome::Passed if !output.contains("test result: ok. 1 passed") => "it has reported no result",
        _ => return None,
    };
    Some(format!(
        "{test} must run on this kernel, but was skipped: {reason}. Provide what it needs, or add it to MAY_SKIP in {}",
        file!()
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_listed_test_may_be_skipped_and_only_for_its_reason() {
        let result = "test result: ok. 1 passed; 0 failed";
        for (test, output, is_wrong) in [
            ("a", result.to_owned(), false),
            ("a", format!("SKIPPED a: needs Docker\n{result}"), false),
            ("a", format!("SKIPPED a: needs root\n{result}"), true),
            ("b", format!("SKIPPED b: needs Docker\n{result}"), true),
            ("b", "test b ... ignored".to_owned(), true),
            ("b", "test result: ok. 0 passed; 0 failed".to_owned(), true),
        ] {
            let outcome = Outcome::from_output(true, &output);
            let found = wrongly_skipped(test, &outcome, &output, &[("a", "needs Docker")]);
            assert_eq!(found.is_some(), is_wrong, "{test}: {output}");
        }
    }
}
