//! `cargo xtask test`: runs all checks and tests, or a selection. `.ci/run` calls it.

mod binaries;
pub mod kernels;
mod nextest;
mod requirement;
mod results;
mod selection;
mod two_machines;

use std::process::Command;
use std::thread;

use anyhow::{Result, anyhow, ensure};

use crate::shell::{as_root, cargo, compile, root, run as run_command, stdout_of, target};
use crate::vm::Arch;
use crate::{audit, build, setup, setup_kubernetes};
use binaries::{END_TO_END, Test};
use nextest::Build;
use requirement::Requirement;
use results::Outcome;
pub use results::Results;

/// Checks and tests to run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scope<'a> {
    /// Format, lints, and all tests but those with Kubernetes.
    Default,
    /// Also those, the documentation of the code, and the audit.
    All,
    /// Only the test, module or crate with this name.
    Named(&'a str),
}

/// Runs checks and tests. Only a failed build stops the run.
pub fn run(scope: Scope) -> Results {
    let mut results = Results::default();
    let is_whole = !matches!(scope, Scope::Named(_));
    if is_whole {
        results.stage("Setup", |_| setup::for_tests());
        results.stage("Format", |_| check_format());
        results.stage("Lints", |_| lint());
    }
    let Some((build, tests)) = results.stage("Build", |_| build_tests(scope)) else {
        return results;
    };
    let mut documentation = None;
    if scope == Scope::All {
        results.stage("Examples in the documentation", |_| run_examples());
        documentation = Some(thread::spawn(build_documentation));
        match audit::actionlint() {
            Ok(_) => results.stage("Licences and workflow", |_| audit::run()),
            Err(error) => results.stage(
                &format!("Licences; the workflow is not checked: {error:#}"),
                |_| audit::check_dependencies(),
            ),
        };
    }
    let (unprivileged, rest): (Vec<_>, Vec<_>) =
        tests.into_iter().partition(|test| test.requirements.is_empty());
    let (kubernetes, privileged): (Vec<_>, Vec<_>) = rest
        .into_iter()
        .partition(|test| test.requirements.contains(&Requirement::Kubernetes));
    if !unprivileged.is_empty() {
        results.stage("Tests without root", |results| {
            run_tests(results, &build, unprivileged, "unprivileged")
        });
    }
    if !privileged.is_empty() {
        results.stage("Tests as root", |results| {
            if !is_whole {
                setup::for_tests()?;
            }
            run_tests(results, &build, privileged, "root")
        });
    }
    if scope == Scope::Default {
        results.runnable(kubernetes, |requirement| requirement != Requirement::Kubernetes);
    } else if !kubernetes.is_empty() {
        results.stage("Tests with Kubernetes", |results| {
            setup::for_tests()?;
            setup_kubernetes::run(None)?;
            run_tests(results, &build, kubernetes, "kubernetes")
        });
    }
    if let Some(job) = documentation {
        results.stage("Rest of the documentation's build", |_| {
            job.join().map_err(|_| anyhow!("a thread has panicked"))?
        });
    }
    results
}

/// Builds the selected tests and the programs that they start.
fn build_tests(scope: Scope) -> Result<(Build, Vec<Test>)> {
    let options = match scope {
        Scope::Named(name) => selection::cargo_options(name)?,
        _ => vec!["--workspace".to_owned(), "--tests".to_owned()],
    };
    if options
        .iter()
        .any(|option| option == "--tests" || option == END_TO_END)
    {
        build::programs_with(&options, Arch::HOST)?;
    } else {
        build::embedded()?;
    }
    nextest::clear_reports()?;
    let build = Build::new(&options, Arch::HOST)?;
    let mut tests = Vec::new();
    for binary in &build.binaries {
        tests.extend(binary.tests(|script| stdout_of(Command::new("sh").args(["-c", script])))?);
    }
    if let Scope::Named(name) = scope {
        tests.retain(|test| test.matches(name));
        ensure!(
            !tests.is_empty(),
            "no test is called {name}; a new file needs a `mod` line in the main.rs beside it"
        );
    }
    for test in tests.iter().filter(|test| test.binary.name == END_TO_END) {
        ensure!(
            !test.requirements.is_empty(),
            "add #[ignore = \"needs root\"] to {}",
            test.function
        );
    }
    Ok((build, tests))
}

fn run_tests(results: &mut Results, build: &Build, tests: Vec<Test>, report: &str) -> Result<()> {
    let probe = |requirement: Requirement| run_command(as_root("sh")?.args(["-c", &requirement.probe()]));
    let tests = results.runnable(tests, |requirement| probe(requirement).is_ok());
    if tests.is_empty() {
        // A run that tests nothing, or nothing as root for lack of sudo, must not pass.
        ensure!(
            !results.tests.is_empty() && probe(Requirement::Root).is_ok(),
            "this machine can run none of these tests"
        );
        return Ok(());
    }
    results.record(build.run(&tests, report)?, |index| {
        let again = build.run(
            &tests[index..=index],
            &format!("repeated-{}", tests[index].function.replace("::", ".")),
        );
        again.is_ok_and(|finished| finished.iter().all(|test| test.outcome == Outcome::Passed))
    });
    Ok(())
}

fn check_format() -> Result<()> {
    run_command(cargo().args(["fmt", "--all", "--check"]))?;
    run_command(cargo().args(["fmt", "--check", "--manifest-path=weave-ebpf/Cargo.toml"]))
}

/// Builds the documentation of the code in the processor time that the tests leave unused. Needs a thread of its own.
fn build_documentation() -> Result<()> {
    // SAFETY: nice touches no memory. On Linux it applies to this thread and its child processes.
    unsafe { libc::nice(19) };
    let mut command = cargo();
    command.args([
        "doc",
        "--quiet",
        "--workspace",
        "--no-deps",
        "--locked",
        "--keep-going",
    ]);
    let output = command.env("RUSTDOCFLAGS", "-Dwarnings").output()?;
    ensure!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(())
}

fn run_examples() -> Result<()> {
    stdout_of(cargo().args(["test", "--quiet", "--workspace", "--doc", "--locked"])).map(drop)
}

fn lint() -> Result<()> {
    // Files that appear later would make the next run check most crates again.
    build::embedded()?;
    compile(cargo().args([
        "clippy",
        "--workspace",
        "--all-targets",
        "--locked",
        "--",
        "-Dwarnings",
    ]))?;
    lint_ebpf()
}

/// Lints the BPF programs as code for this machine, because clippy for the BPF target would need the source of
/// `core`. rust-analyzer checks them in the same way.
fn lint_ebpf() -> Result<()> {
    let mut command: Command = cargo();
    command
        .args([
            "clippy",
            "--quiet",
            "--all-targets",
            "--locked",
            "--manifest-path",
        ])
        .arg(root().join("weave-ebpf/Cargo.toml"));
    command.arg("--target-dir").arg(target().join("ebpf"));
    run_command(command.args(["--", "-D", "warnings"]))
}
