//! `cargo xtask test`: runs all checks and tests, or a selection. `.ci/run` calls it.

mod binaries;
mod checks;
pub mod kernels;
mod nextest;
mod requirement;
mod results;
mod selection;
mod two_machines;

use std::process::Command;
use std::thread::{self, JoinHandle};

use anyhow::{Result, anyhow, ensure};

use crate::shell::{as_root, run as run_command, stdout_of};
use crate::vm::Arch;
use crate::{audit, book, build, setup, setup_kubernetes};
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
    /// Also those, the documentation of the code, the manual, and the audit.
    All,
    /// Only the test, module or crate with this name.
    Named(&'a str),
}

/// Runs checks and tests. Only a failed build stops the run.
pub fn run(scope: Scope) -> Results {
    let mut results = Results::default();
    let is_whole = !matches!(scope, Scope::Named(_));
    let mut installation = None;
    if is_whole {
        results.stage("Setup", |_| {
            setup::run(setup::Detail::Changes)?;
            setup::nextest()
        });
        let install = if scope == Scope::All {
            install_all
        } else {
            setup::for_tests
        };
        installation = Some(thread::spawn(install));
        results.stage("Format", |_| checks::format());
    }
    if scope == Scope::Default {
        results.stage("Lints", |_| checks::lints());
    }
    let built = results.stage("Build", |_| build_tests(scope));
    if let Some(job) = installation {
        results.stage("Rest of the setup", |_| join(job));
    }
    let Some((build, tests)) = built else {
        return results;
    };
    if scope == Scope::All {
        results.stage("Examples, and lints of BPF", |_| checks::before_tests());
        results.stage("Manual", |_| book::run());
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
    // Tests without root leave no time unused.
    let mut background = None;
    if scope == Scope::All {
        background = Some(thread::spawn(checks::in_idle_time));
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
    if let Some(job) = background {
        results.stage("Rest of lints and documentation", |_| join(job));
    }
    results
}

fn join(job: JoinHandle<Result<()>>) -> Result<()> {
    job.join().map_err(|_| anyhow!("a thread has panicked"))?
}

/// Installs what the tests need, and downloads the programs of later stages.
fn install_all() -> Result<()> {
    setup::for_tests()?;
    let _its_stage_tries_again = audit::actionlint();
    let _its_stage_tries_again = audit::cargo_deny();
    let _its_stage_tries_again = setup_kubernetes::install(setup_kubernetes::Source::CondaForge);
    Ok(())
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
    // Modules called `tests` have unit tests, which need no lab.
    let needs_lab = |test: &&Test| test.binary.name == END_TO_END && !test.function.contains("::tests::");
    for test in tests.iter().filter(needs_lab) {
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
