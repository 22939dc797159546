//! Builds and runs tests with cargo-nextest. Weights and time limits are in `.config/nextest.toml`.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde::Deserialize;

use super::binaries::{Test, TestBinary};
use super::results::{CheckOutcome, FinishedCheck};
use crate::build::development_cargo;
use crate::setup;
use crate::shell::{cargo, is_root, root, stdout_of, target};
use crate::vm::Arch;

/// Slots for each processor, of which a test takes as many as its weight. Tests with hosts often
/// wait.
const SLOTS_PER_PROCESSOR: usize = 8;
/// Exit status of nextest if tests have failed.
const TESTS_FAILED: i32 = 100;

/// Test binaries that are built.
pub struct TestBuild {
    pub binaries: Vec<TestBinary>,
    /// Files with which nextest runs them without Cargo, which must not run as root.
    directory: PathBuf,
}

#[derive(Deserialize)]
struct NextestBinaryList {
    #[serde(rename = "rust-binaries")]
    binaries: BTreeMap<String, TestBinary>,
}

impl TestBuild {
    /// Builds the test binaries that Cargo's `options` select.
    pub fn new(options: &[String], arch: Arch) -> Result<Self> {
        let build = development_cargo(arch, "list");
        let mut list = Command::new(setup::nextest()?);
        for (name, value) in build.get_envs() {
            match value {
                Some(value) => list.env(name, value),
                None => list.env_remove(name),
            };
        }

        list.arg("nextest")
            .args(build.get_args())
            .args(options)
            .current_dir(root());
        let list = stdout_of(list.args([
            "--locked",
            "--list-type=binaries-only",
            "--message-format=json",
        ]))?;
        let metadata = stdout_of(cargo().args(["metadata", "--no-deps", "--format-version=1"]))?;

        let directory = target().join(format!("nextest/run-{}", std::process::id()));
        // A directory that nextest creates would belong to root.
        fs::create_dir_all(directory.join("default"))?;
        fs::write(directory.join("binaries.json"), &list)?;
        fs::write(directory.join("cargo.json"), metadata)?;
        fs::write(
            directory.join("store.toml"),
            format!("store.dir = {directory:?}"),
        )?;

        let binaries = serde_json::from_str::<NextestBinaryList>(&list)?
            .binaries
            .into_values()
            .collect();
        Ok(Self {
            binaries,
            directory,
        })
    }

    /// Runs tests side by side, and saves the report as `target/reports/REPORT.xml`.
    ///
    /// # Errors
    /// If nextest has not run all of them. A test that fails is no error.
    pub fn run(&self, tests: &[Test], report: &str) -> Result<Vec<FinishedCheck>> {
        let processors = std::thread::available_parallelism()?.get();
        let needs_root = tests.iter().any(Test::needs_root);
        let slots = if needs_root {
            SLOTS_PER_PROCESSOR * processors
        } else {
            2 * processors
        };
        let prefix: &[&str] = match (needs_root, is_root()) {
            (true, false) => &["sudo", "--preserve-env", "--"],
            // A test that has not declared its need for root must fail here too, not only for other
            // users.
            (false, true) => &[
                "setpriv",
                "--bounding-set=-all,+dac_override",
                "--inh-caps=-all",
                "--",
            ],
            _ => &[],
        };

        let mut command = Command::new("env");
        command
            .args(prefix)
            .arg(setup::nextest()?)
            .current_dir(root());
        command.args([
            "nextest",
            "run",
            "--run-ignored=all",
            // Retries that the environment asks for would hide a flaky test.
            "--retries=0",
            "--profile=default",
            &format!("--test-threads={slots}"),
        ]);
        command
            .arg("--binaries-metadata")
            .arg(self.directory.join("binaries.json"));
        command
            .arg("--cargo-metadata")
            .arg(self.directory.join("cargo.json"));
        command.arg(format!(
            "--tool-config-file=xtask:{}/store.toml",
            self.directory.display()
        ));

        if needs_root {
            command.arg("--status-level=pass");
        }
        for test in tests {
            command.arg(format!(
                "--filterset=binary_id(={}) & test(={})",
                test.binary.id, test.function
            ));
        }

        let status = command.status()?;
        ensure!(
            matches!(status.code(), Some(0 | TESTS_FAILED)),
            "nextest has failed: {status}"
        );

        let saved = target().join(format!("reports/{report}.xml"));
        fs::create_dir_all(saved.parent().context("the report has no directory")?)?;
        fs::rename(self.directory.join("default/junit.xml"), &saved)
            .context("nextest has left no report")?;

        // nextest copies these two characters from the output of a test, although XML forbids them.
        let xml = fs::read_to_string(&saved)?.replace(['\u{fffe}', '\u{ffff}'], "");
        // Replace the file instead of overwriting it, because it may belong to root.
        fs::remove_file(&saved)?;
        fs::write(&saved, &xml)?;
        read_report(&xml, tests)
    }
}

impl Drop for TestBuild {
    fn drop(&mut self) {
        let _only_disk_space = fs::remove_dir_all(&self.directory);
    }
}

/// Returns the result of each test, from a report in JUnit's format.
fn read_report(xml: &str, tests: &[Test]) -> Result<Vec<FinishedCheck>> {
    let document = roxmltree::Document::parse(xml)?;
    let cases: BTreeMap<_, _> = document
        .descendants()
        .filter(|node| node.has_tag_name("testcase"))
        .map(|case| ((case.attribute("classname"), case.attribute("name")), case))
        .collect();

    let mut results = Vec::new();
    for test in tests {
        let case = cases.get(&(Some(test.binary.id.as_str()), Some(test.function.as_str())));
        let case = case.with_context(|| format!("{} has not run", test.name()))?;

        let has_failed = case
            .children()
            .any(|child| matches!(child.tag_name().name(), "failure" | "error" | "skipped"));
        // nextest takes `exit(0)` in the middle of a test for success.
        let mut output = case.descendants().filter_map(|node| node.text());
        let own_line = format!("test {} ", test.function);
        let has_finished = output
            .any(|text| text.contains(&own_line) && text.contains("test result: ok. 1 passed"));
        if !has_failed && !has_finished {
            println!("{} exited before its end", test.name());
        }

        let seconds = case.attribute("time").unwrap_or("0").parse()?;
        results.push(FinishedCheck {
            name: test.name(),
            outcome: if has_failed || !has_finished {
                CheckOutcome::Failed
            } else {
                CheckOutcome::Passed
            },
            time: Duration::try_from_secs_f64(seconds)?,
        });
    }

    Ok(results)
}
