//! Results of one run of `cargo xtask test`, and their summary.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::Result;

use super::binaries::Test;
use super::requirement::Requirement;
use super::tier::Tier;
use crate::packages::InstallationDeclined;
use crate::shell::heading;

/// Number of slow tests in the summary.
const SLOWEST: usize = 5;
/// Largest number of skipped tests that the summary names for one requirement.
const MAX_NAMED: usize = 25;
/// Largest number of failed tests in a stage that are repeated. More do not fail by chance.
const MAX_REPEATED: usize = 3;
/// Part of the names of the tests that follow the manual. They are never repeated, because a reader
/// gets one attempt.
const MANUAL_TESTS: &str = "documents::";

/// Result of a test or a stage.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CheckOutcome {
    Passed,
    Failed,
    /// Failed beside other tests, and passed alone.
    Flaky,
}

/// Test or stage that has run.
#[derive(Debug)]
pub struct FinishedCheck {
    pub name: String,
    pub outcome: CheckOutcome,
    pub time: Duration,
}

impl FinishedCheck {
    fn print_time(&self) {
        println!("{:>7.1} s  {}", self.time.as_secs_f64(), self.name);
    }
}

/// Results of all stages and tests.
#[derive(Default)]
pub struct CheckResults {
    /// Whether a missing tool fails the run.
    pub(super) is_strict: bool,
    /// Errors of the tools that could not be installed.
    missing_tools: Vec<String>,
    stages: Vec<FinishedCheck>,
    pub tests: Vec<FinishedCheck>,
    skipped: BTreeMap<Requirement, Vec<String>>,
    /// Number of tests in each tier after the one that has run.
    later: BTreeMap<Tier, usize>,
}

impl CheckResults {
    /// Starts a run. A strict one fails if a tool is missing; any other lists the tests that it has
    /// left out.
    pub fn new(is_strict: bool) -> Self {
        Self {
            is_strict,
            ..Self::default()
        }
    }

    /// Takes the result of installing a tool that only some checks need.
    ///
    /// # Errors
    /// If that has failed, and the run is strict or the user has declined.
    pub fn optional(&mut self, installation: Result<()>) -> Result<()> {
        match installation {
            Err(error) if !self.is_strict && !error.is::<InstallationDeclined>() => {
                println!("  left out: {error:#}");
                self.missing_tools.push(format!("{error:#}"));
                Ok(())
            }
            result => result,
        }
    }

    /// Runs a stage and records its time. Returns `None` if it fails.
    pub fn stage<T>(
        &mut self,
        name: &str,
        stage: impl FnOnce(&mut Self) -> Result<T>,
    ) -> Option<T> {
        heading(name);

        let start = Instant::now();
        let result = stage(self);
        let time = start.elapsed();

        match &result {
            Ok(_) => println!("done after {:.1} s", time.as_secs_f64()),
            Err(error) => println!("FAILED: {error:#}"),
        }
        self.stages.push(FinishedCheck {
            name: name.to_owned(),
            outcome: if result.is_ok() {
                CheckOutcome::Passed
            } else {
                CheckOutcome::Failed
            },
            time,
        });
        result.ok()
    }

    /// Returns the tests of a tier, and records those of later tiers as left out.
    pub fn of_tier(&mut self, mut tests: Vec<Test>, tier: Tier) -> Vec<Test> {
        for later in tests.iter().map(Tier::of).filter(|own| *own > tier) {
            *self.later.entry(later).or_default() += 1;
        }
        tests.retain(|test| Tier::of(test) == tier);
        tests
    }

    /// Returns the tests whose requirements are met, and records the others as skipped.
    pub fn runnable(
        &mut self,
        tests: Vec<Test>,
        mut is_met: impl FnMut(Requirement) -> bool,
    ) -> Vec<Test> {
        let mut probed = BTreeMap::new();
        let mut runnable = Vec::new();

        for test in tests {
            let mut requirements = test.requirements.iter().copied();
            match requirements.find(|&requirement| {
                !*probed
                    .entry(requirement)
                    .or_insert_with(|| is_met(requirement))
            }) {
                Some(lacking) => self.skip(test.name(), lacking),
                None => runnable.push(test),
            }
        }

        runnable
    }

    /// Records a test that cannot run. A strict run counts it as failed if the setup should have
    /// prevented that.
    fn skip(&mut self, test: String, lacking: Requirement) {
        if self.is_strict && !lacking.may_be_missing() {
            self.tests.push(FinishedCheck {
                name: format!("{test}, which needs {lacking}"),
                outcome: CheckOutcome::Failed,
                time: Duration::ZERO,
            });
        } else {
            self.skipped.entry(lacking).or_default().push(test);
        }
    }

    /// Records the results of tests that have run side by side. `passes_alone` repeats the test
    /// with that index, which tells a race from a plain fault.
    pub fn record(
        &mut self,
        finished: Vec<FinishedCheck>,
        mut passes_alone: impl FnMut(usize) -> bool,
    ) {
        let failures = finished
            .iter()
            .filter(|test| test.outcome == CheckOutcome::Failed)
            .count();
        let repeats = finished.len() > 1 && failures <= MAX_REPEATED;

        for (index, mut test) in finished.into_iter().enumerate() {
            if repeats && test.outcome == CheckOutcome::Failed && !test.name.contains(MANUAL_TESTS)
            {
                println!("\n{} has failed, and is repeated alone", test.name);
                if passes_alone(index) {
                    test.outcome = CheckOutcome::Flaky;
                }
            }
            self.tests.push(test);
        }
    }

    fn with_outcome(&self, outcome: CheckOutcome) -> impl Iterator<Item = &FinishedCheck> {
        self.stages
            .iter()
            .chain(&self.tests)
            .filter(move |finished| finished.outcome == outcome)
    }

    /// Prints times, all that has not passed, and the totals as the last line. Returns the exit
    /// status of the run.
    pub fn summarize(mut self, allows_flaky: bool) -> ExitCode {
        let total: Duration = self.stages.iter().map(|stage| stage.time).sum();
        heading(&format!("Summary, after {} s", total.as_secs()));

        self.tests.sort_by_key(|test| Reverse(test.time));
        self.stages.iter().for_each(FinishedCheck::print_time);
        if self.tests.len() > SLOWEST {
            println!("Slowest tests:");
            self.tests
                .iter()
                .take(SLOWEST)
                .for_each(FinishedCheck::print_time);
        }

        for error in &self.missing_tools {
            println!("Not installed: {error}");
        }
        for (requirement, names) in &self.skipped {
            println!("Skipped for lack of {requirement}: {}", names.len());
            if names.len() <= MAX_NAMED {
                println!("    {}", names.join("\n    "));
            }
        }
        for (tier, count) in &self.later {
            println!(
                "Left out: {count} tests of the {tier} tier. {}.",
                tier.advice()
            );
        }

        for test in self.with_outcome(CheckOutcome::Flaky) {
            println!(
                "FLAKY: {} failed beside other tests, and passed alone: look for a race",
                test.name
            );
        }
        for failure in self.with_outcome(CheckOutcome::Failed) {
            println!("FAILED: {}", failure.name);
        }

        let passed = self
            .tests
            .iter()
            .filter(|test| test.outcome == CheckOutcome::Passed)
            .count();
        let failed = self.with_outcome(CheckOutcome::Failed).count();
        let flaky = self.with_outcome(CheckOutcome::Flaky).count();
        let skipped: usize = self.skipped.values().map(Vec::len).sum();
        if self.tests.is_empty() {
            println!("{failed} of {} steps failed", self.stages.len());
        } else {
            println!("{passed} passed, {failed} failed, {flaky} flaky, {skipped} skipped");
        }

        if failed == 0 && (flaky == 0 || allows_flaky) {
            ExitCode::SUCCESS
        } else {
            ExitCode::FAILURE
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_download_fails_only_a_strict_run() {
        for (is_strict, expected) in [(false, ExitCode::SUCCESS), (true, ExitCode::FAILURE)] {
            let mut download = CheckResults::new(is_strict);
            download.stage("Setup", |results| {
                results.optional(Err(anyhow::anyhow!("no mirror")))
            });
            assert_eq!(download.summarize(true), expected);

            let mut missing_tool = CheckResults::new(is_strict);
            missing_tool.skip("compose".to_owned(), Requirement::Compose2);
            assert_eq!(missing_tool.summarize(true), expected);

            let mut missing_kernel_feature = CheckResults::new(is_strict);
            missing_kernel_feature.skip("esp".to_owned(), Requirement::Esp);
            assert_eq!(missing_kernel_feature.summarize(true), ExitCode::SUCCESS);
        }
    }

    #[test]
    fn a_test_of_the_manual_gets_one_attempt() {
        let finished = [
            "e2e::dns::lookup",
            "e2e::documents::guides::getting_started",
        ]
        .map(|name| FinishedCheck {
            name: name.to_owned(),
            outcome: CheckOutcome::Failed,
            time: Duration::ZERO,
        });

        let mut results = CheckResults::default();
        results.record(finished.into(), |_| true);

        let outcomes: Vec<CheckOutcome> = results.tests.iter().map(|test| test.outcome).collect();
        assert_eq!(outcomes, [CheckOutcome::Flaky, CheckOutcome::Failed]);
    }

    #[test]
    fn a_repeated_test_fails_the_run_unless_flaky_ones_are_allowed_and_few() {
        for (failures, passes_alone, allows_flaky, expected) in [
            (0, false, false, ExitCode::SUCCESS),
            (1, true, false, ExitCode::FAILURE),
            (1, false, true, ExitCode::FAILURE),
            (MAX_REPEATED, true, true, ExitCode::SUCCESS),
            (MAX_REPEATED + 1, true, true, ExitCode::FAILURE),
        ] {
            let test = |number: usize| FinishedCheck {
                name: number.to_string(),
                outcome: if number < failures {
                    CheckOutcome::Failed
                } else {
                    CheckOutcome::Passed
                },
                time: Duration::ZERO,
            };
            let mut results = CheckResults::default();
            results.record((0..10).map(test).collect(), |_| passes_alone);
            assert_eq!(
                results.with_outcome(CheckOutcome::Passed).count(),
                10 - failures
            );
            assert_eq!(results.summarize(allows_flaky), expected);
        }
    }
}
