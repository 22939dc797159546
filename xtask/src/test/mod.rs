//! `cargo xtask test`: runs the tests of one tier, or those with a name.

mod binaries;
mod group;
pub mod kernels;
mod nextest;
mod requirement;
mod results;
mod selection;
mod tier;
pub mod tools;
mod two_machines;

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Result, ensure};

use crate::shell::{as_root, cargo, stdout_of};
use crate::vm::Arch;
use crate::{build, setup, setup_kubernetes};
use binaries::{END_TO_END, Test};
use nextest::TestBuild;
use requirement::Requirement;
use results::CheckOutcome;
pub use results::CheckResults;
pub use tier::Tier;

/// If this environment variable is set, the lab's hosts run the release build instead of a
/// development build.
pub(crate) const RELEASE_VARIABLE: &str = "WEAVE_LAB_RELEASE";

/// Tests to run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TestScope<'a> {
    /// The tests of exactly this tier.
    Tier(Tier),
    /// The test, module, crate or group with this name.
    Named(&'a str),
}

/// Runs tests, and adds their outcomes to `results`. Only a failed setup or build stops the run.
pub fn run(results: &mut CheckResults, scope: TestScope) {
    if let TestScope::Tier(tier) = scope
        && results
            .stage("Setup", |results| set_up(results, tier))
            .is_none()
    {
        return;
    }

    let Some((build, tests)) = results.stage("Build", |results| build_tests(results, scope)) else {
        return;
    };

    // rustdoc reads every library again to find the few examples, which is too slow for the gate.
    if scope == TestScope::Tier(Tier::Nightly) {
        results.stage("Examples in doc comments", |_| {
            stdout_of(cargo().args(["test", "--quiet", "--workspace", "--doc", "--locked"]))
        });
    }

    let (privileged, unprivileged): (Vec<_>, Vec<_>) =
        tests.into_iter().partition(Test::needs_root);
    let (kubernetes, privileged): (Vec<_>, Vec<_>) = privileged
        .into_iter()
        .partition(|test| test.requirements.contains(&Requirement::Kubernetes));

    if !unprivileged.is_empty() {
        results.stage("Tests without root", |results| {
            run_tests(results, scope, &build, unprivileged, "unprivileged")
        });
    }
    if !privileged.is_empty() {
        results.stage("Tests as root", |results| {
            run_tests(results, scope, &build, privileged, "root")
        });
    }
    if !kubernetes.is_empty() {
        results.stage("Tests with Kubernetes", |results| {
            // Without a source, a failed download would make the tests run on a much older
            // Kubernetes.
            let source = results
                .is_strict
                .then_some(setup_kubernetes::Source::CondaForge);
            setup_kubernetes::run(source)?;
            run_tests(results, scope, &build, kubernetes, "kubernetes")
        });
    }
}

/// Installs all tools before the build, so that a question or a missing package doesn't come after
/// minutes.
fn set_up(results: &mut CheckResults, tier: Tier) -> Result<()> {
    if is_met(Requirement::Root) {
        tools::install(results, tier)?;
    }

    setup::linker(&setup::compiler()?)?;
    setup::nextest().map(drop)
}

/// Returns whether this machine meets a requirement.
fn is_met(requirement: Requirement) -> bool {
    let shell = if requirement.needs_root() {
        as_root("sh")
    } else {
        Ok(Command::new("sh"))
    };
    let status =
        shell.and_then(|mut shell| Ok(shell.args(["-c", &requirement.probe()]).status()?));
    status.is_ok_and(|status| status.success())
}

/// Builds the targets that Cargo's `options` select, and the `weave-ctl` under test. Returns the
/// directory of the latter.
fn build_programs(options: &[String], arch: Arch) -> Result<PathBuf> {
    let development = build::programs_with(options, arch)?;
    if std::env::var_os(RELEASE_VARIABLE).is_none() {
        return Ok(development);
    }

    let mut release = build::release(arch)?;
    println!("  hosts run {}", release.display());
    release.pop();
    Ok(release)
}

/// Builds the selected tests and the programs that they start.
fn build_tests(results: &mut CheckResults, scope: TestScope) -> Result<(TestBuild, Vec<Test>)> {
    let options = match scope {
        TestScope::Named(name) => selection::cargo_options(name)?,
        TestScope::Tier(_) => vec!["--workspace".to_owned(), "--tests".to_owned()],
    };

    if options
        .iter()
        .any(|option| option == "--tests" || option == END_TO_END)
    {
        build_programs(&options, Arch::HOST)?;
    } else {
        build::embedded()?;
    }

    let build = TestBuild::new(&options, Arch::HOST)?;
    let mut tests = Vec::new();
    for binary in &build.binaries {
        tests.extend(binary.tests(|script| stdout_of(Command::new("sh").args(["-c", script])))?);
    }

    // Modules called `tests` have unit tests, which need no lab.
    let lab_tests = tests
        .iter()
        .filter(|test| test.binary.name == END_TO_END && !test.function.contains("::tests::"));
    for test in lab_tests {
        ensure!(
            test.needs_root(),
            "add #[ignore = \"needs root\"] to {}",
            test.function
        );
    }

    let tests = match scope {
        TestScope::Named(name) => group::select(tests, name)?,
        TestScope::Tier(tier) => {
            tier::check_declarations(&tests)?;
            results.of_tier(tests, tier)
        }
    };
    Ok((build, tests))
}

fn run_tests(
    results: &mut CheckResults,
    scope: TestScope,
    build: &TestBuild,
    tests: Vec<Test>,
    report: &str,
) -> Result<()> {
    let requirements: BTreeSet<_> = tests
        .iter()
        .flat_map(|test| test.requirements.clone())
        .collect();
    let directory = match scope {
        TestScope::Tier(tier) => format!("{tier}-tier"),
        TestScope::Named(_) => "selected".to_owned(),
    };

    let is_named = matches!(scope, TestScope::Named(_));
    if is_named && !requirements.is_empty() {
        tools::install(
            results,
            tests.iter().map(Tier::of).max().unwrap_or(Tier::First),
        )?;
        for build in requirements.into_iter().filter_map(Requirement::build) {
            build()?;
        }
    }

    let tests = results.runnable(tests, |requirement| {
        (is_named || requirement.build().is_none()) && is_met(requirement)
    });

    if tests.is_empty() {
        ensure!(
            !results.tests.is_empty(),
            "this machine can run none of these tests"
        );
        return Ok(());
    }

    results.record(
        build.run(&tests, &format!("{directory}/{report}"))?,
        |index| {
            let name = tests[index].function.replace("::", ".");
            let again = build.run(
                &tests[index..=index],
                &format!("{directory}/repeated-{name}"),
            );
            again.is_ok_and(|finished| {
                finished
                    .iter()
                    .all(|test| test.outcome == CheckOutcome::Passed)
            })
        },
    );
    Ok(())
}
