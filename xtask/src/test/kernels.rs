//! `cargo xtask test --kernel`: runs tests in virtual machines, one at a time in each
//! (docs/development.md).
//!
//! The tests are built on this machine, and divided among a few virtual machines that boot the same
//! kernel. With `--table`, the results also replace that kernel's row in the table of kernels.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};
use std::{fs, thread};

use anyhow::{Context, Result, anyhow, ensure};

use super::binaries::{END_TO_END, Test};
use super::group::{self, ESP_AND_VERIFIER, IPVS, SMOKE, TestGroup};
use super::nextest::TestBuild;
use super::requirement::Requirement;
use super::results::{CheckOutcome, FinishedCheck};
use super::{CheckResults, Tier, build_programs, selection, tools, two_machines};
use crate::setup_kubernetes;
use crate::shell::{root, target};
use crate::vm::{Arch, Guest, Kernel, Machine, unpack_open_vswitch};

/// Time limit of one test in an emulated machine.
pub(super) const TIMEOUT: Duration = Duration::from_secs(40 * 60);
/// Largest number of machines at a time. Each may take 3 GB.
const MAX_MACHINES: usize = 4;

/// Start of the lines `FEATURE NAME: VALUE` in the output of tests, which become the cells of the
/// table.
const FEATURE: &str = "FEATURE ";
/// Document with the table of kernels.
const TABLE: &str = "docs/reference/kernels.md";

/// Runs the tests selected by `name`, or all end-to-end tests, on each kernel. With `table`, runs
/// the smoke group instead, and writes the results into the rows of these kernels in `TABLE`.
pub fn run(
    results: &mut CheckResults,
    kernels: &[Kernel],
    arch: Arch,
    name: Option<&str>,
    table: bool,
) {
    let name = if table { Some(SMOKE) } else { name };
    for kernel in kernels {
        let mut run = KernelTestRun {
            label: format!("{kernel} {arch}"),
            features: Vec::new(),
        };
        results.stage(&format!("Linux {}", run.label), |results| {
            let earlier = results.tests.len();
            run.tests(results, *kernel, arch, name)?;
            if table {
                run.write_row(&results.tests[earlier..])?;
            }
            Ok(())
        });
    }
}

/// Tests on one kernel.
struct KernelTestRun {
    /// Kernel and architecture, as on the command line.
    label: String,
    /// Cells of the kernel's row in the table, with the heading of each.
    features: Vec<(String, String)>,
}

impl KernelTestRun {
    fn tests(
        &mut self,
        results: &mut CheckResults,
        kernel: Kernel,
        arch: Arch,
        name: Option<&str>,
    ) -> Result<()> {
        let options = match name {
            None => [
                "--workspace",
                "--test",
                END_TO_END,
                "--test=bpf_programs",
                "--test=sleeve_tap",
            ]
            .map(str::to_owned)
            .into(),
            Some(two_machines::NAME) => selection::cargo_options(END_TO_END)?,
            Some(name) => selection::cargo_options(name)?,
        };

        // Runs on other kernels install the same programs, and write the same files.
        let preparation = fs::File::create(target().join("kernel-tests.lock"))?;
        preparation.lock()?;
        let is_for_gate = name == Some(ESP_AND_VERIFIER);
        tools::install(
            results,
            if is_for_gate {
                Tier::Gate
            } else {
                Tier::Nightly
            },
        )?;

        let guest = Guest::prepare(kernel, arch)?;
        let has_kubernetes = name == Some(IPVS);
        if has_kubernetes {
            setup_kubernetes::run(Some(setup_kubernetes::Source::CondaForge))?;
        } else if !is_for_gate && name != Some(SMOKE) {
            unpack_open_vswitch()?;
        }
        self.features
            .push(("release".to_owned(), guest.release.clone()));

        // Everything is built first, because a machine does not notice when files of the host
        // change.
        let programs = build_programs(&options, arch)?;
        drop(preparation);

        if name.is_none_or(|name| name == two_machines::NAME) {
            let start = Instant::now();
            let result = two_machines::run(&guest, &programs);
            results
                .tests
                .push(self.finish(two_machines::NAME, start, result));
        }
        if name == Some(two_machines::NAME) {
            return Ok(());
        }

        let build = TestBuild::new(&options, arch)?;

        let mut machine = Machine::boot(&guest)?;
        let mut tests = Vec::new();
        for binary in &build.binaries {
            tests.extend(binary.tests(|script| machine.output(script))?);
        }

        if let Some(name) = name {
            tests = group::select(tests, name)?;
        }

        let is_group = name.and_then(TestGroup::named).is_some();
        let tests = results.runnable(tests, |requirement| match requirement {
            // These are too slow in an emulated machine, unless a test cannot run elsewhere.
            Requirement::Kubernetes => has_kubernetes,
            Requirement::WholeMachines
            | Requirement::PreviousRelease
            | Requirement::CargoInstallation => false,
            Requirement::ReferenceKernel => kernel == Kernel::Trixie,
            // The kernels are known, so a test of a group fails if anything else is missing.
            Requirement::Netkit if is_group => kernel.has_netkit(),
            _ if is_group => true,
            _ => machine.output(&requirement.probe()).is_ok(),
        });
        ensure!(!tests.is_empty(), "this kernel can run none of these tests");

        let mut finished = Vec::new();
        for (result, output) in self.side_by_side(&guest, machine, &tests)? {
            for (name, value) in output
                .lines()
                .filter_map(|line| line.split_once(FEATURE)?.1.split_once(": "))
            {
                println!("  {name}: {value}");
                self.features.push((name.to_owned(), value.to_owned()));
            }
            finished.push(result);
        }

        results.record(finished, |index| {
            let again =
                Machine::boot(&guest).map(|mut machine| self.test(&mut machine, &tests[index]));
            again.is_ok_and(|(result, _)| result.outcome == CheckOutcome::Passed)
        });
        Ok(())
    }

    /// Divides the tests among `first` and further machines. Returns the result and the output of
    /// each, in their order.
    fn side_by_side(
        &self,
        guest: &Guest,
        first: Machine,
        tests: &[Test],
    ) -> Result<Vec<(FinishedCheck, String)>> {
        let next = AtomicUsize::new(0);

        // A machine often waits, so there is one more than there are processors. A single test
        // isn't worth a boot.
        let machines = (thread::available_parallelism()?.get() + 1)
            .min(MAX_MACHINES)
            .min(tests.len().div_ceil(2));

        thread::scope(|scope| {
            let others: Vec<_> = (1..machines)
                .map(|_| scope.spawn(|| self.run_remaining(guest, None, tests, &next)))
                .collect();
            let mut done = self.run_remaining(guest, Some(first), tests, &next)?;
            for other in others {
                done.extend(
                    other
                        .join()
                        .map_err(|_| anyhow!("a thread has panicked"))??,
                );
            }

            done.sort_by_key(|(index, _)| *index);
            Ok(done.into_iter().map(|(_, result)| result).collect())
        })
    }

    /// Runs the test at the shared index `next` until none is left, and boots a machine whenever
    /// there is no `idle` one. Returns each test's index with its result and output.
    fn run_remaining(
        &self,
        guest: &Guest,
        mut idle: Option<Machine>,
        tests: &[Test],
        next: &AtomicUsize,
    ) -> Result<Vec<(usize, (FinishedCheck, String))>> {
        let mut done = Vec::new();
        loop {
            let index = next.fetch_add(1, Ordering::Relaxed);
            let Some(test) = tests.get(index) else {
                return Ok(done);
            };

            let mut machine = idle.take().map_or_else(|| Machine::boot(guest), Ok)?;
            let (result, output) = self.test(&mut machine, test);

            // After a failure, the machine may be useless.
            if result.outcome == CheckOutcome::Passed {
                idle = Some(machine);
            }
            done.push((index, (result, output)));
        }
    }

    /// Runs one test, and returns its result and its output.
    fn test(&self, machine: &mut Machine, test: &Test) -> (FinishedCheck, String) {
        let start = Instant::now();
        let mut output = String::new();
        let result =
            match machine.stream(&test.script(), TIMEOUT, |line| output.extend([line, "\n"])) {
                Ok(0) if output.contains("test result: ok. 1 passed") => Ok(()),
                Ok(code) => Err(anyhow!("{output}exit status {code}")),
                Err(error) => Err(anyhow!("{output}{error:#}")),
            };
        (self.finish(&test.function, start, result), output)
    }

    fn finish(&self, test: &str, start: Instant, result: Result<()>) -> FinishedCheck {
        let time = start.elapsed();
        let seconds = time.as_secs_f64();
        match &result {
            Ok(()) => println!("  PASS [{seconds:>6.1}s] {test}"),
            Err(error) => println!("  FAIL [{seconds:>6.1}s] {test}\n{error:#}"),
        }

        FinishedCheck {
            name: format!("{}: {test}", self.label),
            outcome: if result.is_ok() {
                CheckOutcome::Passed
            } else {
                CheckOutcome::Failed
            },
            time,
        }
    }

    /// Replaces the kernel's row in the table, or adds it. The table's headings select the
    /// features.
    fn write_row(&mut self, tests: &[FinishedCheck]) -> Result<()> {
        let has_passed = tests
            .iter()
            .all(|test| test.outcome != CheckOutcome::Failed);
        anyhow::ensure!(has_passed, "{TABLE} lists only kernels that pass the tests");
        self.features
            .push(("kernel".to_owned(), self.label.clone()));

        let text = fs::read_to_string(root().join(TABLE))?;
        let mut lines: Vec<&str> = text.lines().collect();
        let top = lines.iter().position(|line| line.starts_with("| kernel |"));
        let top = top.with_context(|| format!("{TABLE} has no table of kernels"))?;

        let cells: Vec<&str> = lines[top]
            .trim_matches('|')
            .split('|')
            .map(|heading| self.cell(heading))
            .collect();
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

    /// Returns the value for a column of the table, or a question mark if no test has reported one.
    fn cell(&self, heading: &str) -> &str {
        let feature = self
            .features
            .iter()
            .find(|(name, _)| name == heading.trim());
        feature.map_or("?", |(_, value)| value.as_str())
    }
}
