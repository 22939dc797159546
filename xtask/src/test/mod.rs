//! `cargo xtask test`: runs all checks and tests, or a selection. `.ci/run` calls it.

mod binaries;
pub mod kernels;
mod runner;
mod selection;
mod two_machines;

use std::env;
use std::process::{Command, ExitCode};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

use crate::build::programs;
use crate::shell::{cargo, compile, heading, root, run as run_command, target};
use crate::{audit, setup, setup_kubernetes};
use binaries::Test;
use runner::{FinishedTest, Outcome};
use selection::Selection;

/// Number of slow tests listed at the end.
const SLOWEST: usize = 10;

/// Name of the test binary whose tests need a Kubernetes cluster.
const KUBERNETES: &str = "kubernetes";

/// Checks and tests to run.
#[derive(Debug, Clone, Copy)]
pub enum Scope<'a> {
    /// Everything but the tests with Kubernetes and the doctests.
    Default,
    /// Everything.
    All,
    /// Only the tests with Kubernetes.
    Kubernetes,
    /// Only the test, test file or crate with this name.
    Named(&'a str),
}

/// Results of all checks and tests.
#[derive(Default)]
struct Results(Vec<FinishedTest>);

/// Runs checks and tests. A failure does not stop the run. The last line printed is the summary.
pub fn run(scope: Scope) -> ExitCode {
    let start = Instant::now();
    let mut results = Results::default();
    match scope {
        Scope::Default => results.run_all(false),
        Scope::All => results.run_all(true),
        Scope::Kubernetes => {
            if results.set_up_kubernetes() {
                results.run_selected(KUBERNETES);
            }
        }
        Scope::Named(name) => results.run_selected(name),
    }
    results.summarize(start.elapsed())
}

impl Results {
    fn run_all(&mut self, is_complete: bool) {
        self.check("Format", || {
            check_format(None)?;
            check_format(Some("weave-ebpf"))
        });
        let ready = self.check("Setup", || {
            setup::run(setup::Detail::Changes)?;
            setup::install_test_programs();
            setup::mount_bpf_file_system()
        });
        let built = self.check("Programs", programs);
        self.check("Lints: workspace", || {
            compile(cargo().args([
                "clippy",
                "--workspace",
                "--all-targets",
                "--locked",
                "--",
                "-D",
                "warnings",
            ]))
        });
        self.check("Lints: BPF programs", lint_ebpf);
        // rustdoc needs ten seconds to find the few doctests.
        if is_complete {
            self.check("Examples in comments", || {
                run_command(cargo().args(["test", "--quiet", "--workspace", "--doc", "--locked"]))
            });
        }
        match is_complete && audit::is_possible() {
            true => drop(self.check("Licences and workflow", audit::run)),
            false => self.0.push(FinishedTest {
                name: "Licences and workflow".to_owned(),
                outcome: Outcome::Skipped("needs cargo-deny and actionlint: cargo xtask audit".to_owned()),
                time: Duration::ZERO,
            }),
        }
        let mut tests = Vec::new();
        self.check("Tests", || {
            tests = binaries::tests(&["--workspace".to_owned()])?;
            if !(ready && built) {
                tests.retain(|test| !test.is_end_to_end());
            }
            println!("{} tests", tests.len());
            Ok(())
        });
        // Kubernetes tests run after the other tests, which they would slow down.
        let needs_cluster = |test: &Test| test.name().split("::").next() == Some(KUBERNETES);
        let (kubernetes, others): (Vec<_>, Vec<_>) = tests.into_iter().partition(needs_cluster);
        self.tests(others);
        if !is_complete {
            self.0.extend(kubernetes.iter().map(|test| FinishedTest {
                name: test.name(),
                outcome: Outcome::Skipped("needs Kubernetes: cargo xtask test --kubernetes".to_owned()),
                time: Duration::ZERO,
            }));
        } else if self.set_up_kubernetes() {
            self.tests(kubernetes);
        }
    }

    fn set_up_kubernetes(&mut self) -> bool {
        self.check("Setup: Kubernetes", || {
            setup::run(setup::Detail::Changes)?;
            setup_kubernetes::run(None)
        })
    }

    fn run_selected(&mut self, name: &str) {
        let mut tests = Vec::new();
        let found = self.check("Build", || {
            let selection = Selection::find(name)?;
            if selection.end_to_end {
                setup::mount_bpf_file_system()?;
                programs()?;
            }
            for options in &selection.binaries {
                tests.extend(binaries::tests(options)?);
            }
            tests.retain(|test| selection.has(test));
            ensure!(!tests.is_empty(), "no test is called {name}");
            Ok(())
        });
        if found {
            self.0.clear();
            self.tests(tests);
        }
    }

    /// Runs a check that passes or fails as a whole.
    fn check(&mut self, name: &str, check: impl FnOnce() -> Result<()>) -> bool {
        heading(name);
        let start = Instant::now();
        let outcome = match check() {
            Ok(()) => {
                println!("ok, after {:.1} s", start.elapsed().as_secs_f64());
                Outcome::Passed
            }
            Err(error) => {
                println!("FAILED: {error:#}");
                Outcome::Failed
            }
        };
        let passed = outcome == Outcome::Passed;
        self.0.push(FinishedTest {
            name: name.to_owned(),
            outcome,
            time: start.elapsed(),
        });
        passed
    }

    fn tests(&mut self, tests: Vec<Test>) {
        heading("Run");
        match runner::run(tests) {
            Ok(done) => self.0.extend(done),
            Err(error) => drop(self.check("Run", || Err(error))),
        }
    }

    /// Prints the slowest tests, skipped and failed ones, and finally the summary.
    fn summarize(mut self, time: Duration) -> ExitCode {
        heading(&format!("Summary, after {} s", time.as_secs()));
        self.0.sort_by_key(|done| std::cmp::Reverse(done.time));
        for FinishedTest { name, time, .. } in self.0.iter().take(SLOWEST) {
            println!("{:>6.1} s  {name}", time.as_secs_f64());
        }
        let (mut passed, mut failed, mut skipped) = (0, 0, 0);
        for FinishedTest { name, outcome, .. } in &self.0 {
            match outcome {
                Outcome::Passed => passed += 1,
                Outcome::Skipped(reason) => {
                    skipped += 1;
                    println!("skipped: {name}: {reason}");
                }
                Outcome::Failed => {
                    failed += 1;
                    println!("FAILED: {name}");
                }
            }
        }
        println!("{passed} passed, {failed} failed, {skipped} skipped");
        if failed == 0 {
            ExitCode::SUCCESS
        } else {
            ExitCode::FAILURE
        }
    }
}

fn check_format(part: Option<&str>) -> Result<()> {
    let manifest = part.map(|part| root().join(part).join("Cargo.toml"));
    let mut command = cargo();
    match manifest {
        None => drop(command.args(["fmt", "--all", "--check"])),
        Some(path) if path.is_file() => drop(command.args(["fmt", "--check", "--manifest-path"]).arg(path)),
        Some(_) => return Ok(()),
    }
    run_command(&mut command)
}

/// Lints the BPF programs as code for this machine, because clippy for the BPF target would need the source of
/// `core`.
fn lint_ebpf() -> Result<()> {
    let mut command: Command = cargo();
    command
        .args(["clippy", "--quiet", "--locked", "--manifest-path"])
        .arg(root().join("weave-ebpf/Cargo.toml"));
    command.arg("--target-dir").arg(target().join("ebpf"));
    command.env(
        "RUSTFLAGS",
        format!("--cfg=bpf_target_arch={:?}", env::consts::ARCH),
    );
    run_command(command.args(["--", "-D", "warnings"]))
}
