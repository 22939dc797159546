//! Saved results of the stages, in `target/qualify`: a log and an outcome for each, and `report.txt` for all.

use std::fmt::Write as _;
use std::fs;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context as _, Result};
use serde::{Deserialize, Serialize};

use super::stages::{STAGES, Stage};
use crate::setup;
use crate::shell::{root, stdout_of, target};
use crate::test::Tier;

/// Files that get the results of a run and the date of the release, and so must not void those results.
const WRITTEN_AFTERWARDS: [&str; 2] = ["docs/stability.md", "CHANGELOG.md"];

/// Prefixes of the paths whose code only runs tests.
const TEST_RUNNERS: [&str; 11] = [
    "xtask/lab/",
    "xtask/src/build-kubernetes.sh",
    "xtask/src/fuzz.rs",
    "xtask/src/qualify",
    "xtask/src/setup_kubernetes.rs",
    "xtask/src/test/",
    "xtask/src/vm/disk.sh",
    "xtask/src/vm/guest.rs",
    "xtask/src/vm/init.sh",
    "xtask/src/vm/machine.rs",
    "xtask/src/vm/servers.rs",
];

/// Result of a stage that has run to its end.
#[derive(Serialize, Deserialize)]
pub struct Outcome {
    pub has_passed: bool,
    pub seconds: u64,
    /// Last line of each command, which has its totals or its error.
    pub last_lines: Vec<String>,
}

/// Results for the present sources.
pub struct Report {
    directory: PathBuf,
    /// Digest of all sources.
    sources: u64,
    /// Digest of the code of a release.
    code: u64,
}

impl Report {
    /// Reads the sources, and creates the directory.
    pub fn open() -> Result<Self> {
        let directory = target().join("qualify");
        fs::create_dir_all(&directory)?;
        Ok(Self {
            directory,
            sources: digest_of(|path| !WRITTEN_AFTERWARDS.contains(&path))?,
            code: digest_of(is_code_of_release)?,
        })
    }

    /// Returns the digest with which a stage's outcome is saved. The outcome counts only while that stays the same.
    fn digest(&self, stage: &Stage) -> u64 {
        match stage.tier {
            Tier::First | Tier::Second => self.sources,
            // These take many hours. A repair of one stage's test must not void the others.
            Tier::Third => self.code,
        }
    }

    /// Returns the path of a stage's log.
    pub fn log(&self, stage: &Stage) -> PathBuf {
        self.directory.join(format!("{}.log", stage.name))
    }

    fn file(&self, stage: &Stage) -> PathBuf {
        self.directory.join(format!("{}.json", stage.name))
    }

    /// Returns `None` unless the stage has run to its end on the present sources.
    fn outcome(&self, stage: &Stage) -> Option<Outcome> {
        let saved = fs::read(self.file(stage)).ok()?;
        let (sources, outcome): (u64, Outcome) = serde_json::from_slice(&saved).ok()?;
        (sources == self.digest(stage)).then_some(outcome)
    }

    /// Returns whether the stage has passed on the present sources.
    pub fn has_passed(&self, stage: &Stage) -> bool {
        self.outcome(stage).is_some_and(|outcome| outcome.has_passed)
    }

    /// Deletes the outcome of a stage that starts again, and may be interrupted.
    pub fn forget(&self, stage: &Stage) -> Result<()> {
        Ok(fs::write(self.file(stage), "")?)
    }

    /// Saves the outcome of a stage.
    pub fn save(&self, stage: &Stage, outcome: &Outcome) -> Result<()> {
        let saved = serde_json::to_vec(&(self.digest(stage), outcome))?;
        Ok(fs::write(self.file(stage), saved)?)
    }

    /// Writes the report of all stages into its file, and returns it.
    pub fn write(&self) -> Result<String> {
        let mut text = format!("{:<20}{:<8}{:<9}{:>7}\n", "STAGE", "TIER", "RESULT", "TIME");
        for stage in STAGES {
            write!(text, "{:<20}{:<8}", stage.name, stage.tier.to_string())?;
            let Some(outcome) = self.outcome(stage) else {
                writeln!(text, "not run")?;
                continue;
            };
            let result = if outcome.has_passed { "passed" } else { "FAILED" };
            let details = outcome.last_lines.join("; ");
            writeln!(text, "{result:<9}{:>5} s  {details}", outcome.seconds)?;
        }
        let passed = STAGES.iter().filter(|stage| self.has_passed(stage)).count();
        writeln!(
            text,
            "{passed} of {} stages have passed on these sources. This report and the logs are in {}",
            STAGES.len(),
            self.directory.display()
        )?;
        fs::write(self.directory.join("report.txt"), &text)?;
        Ok(text)
    }
}

fn is_code_of_release(path: &str) -> bool {
    let is_document = path.starts_with("docs/") || path.ends_with(".md");
    let is_test = path.split('/').any(|name| name == "tests");
    let runs_tests = TEST_RUNNERS.iter().any(|prefix| path.starts_with(prefix));
    !(is_document || is_test || runs_tests)
}

/// Returns a digest of the selected files that Git doesn't ignore, whether or not they are committed.
fn digest_of(is_selected: fn(&str) -> bool) -> Result<u64> {
    setup::need(&[("git", "git")])?;
    let mut git = Command::new("git");
    git.args(["ls-files", "-z", "--cached", "--others", "--exclude-standard"]);
    let listing = stdout_of(git.current_dir(root())).context("run this in a clone of the repository")?;
    let mut paths = Vec::from_iter(listing.split_terminator('\0'));
    paths.retain(|path| is_selected(path));
    // Git lists new files apart, so a commit would change the order.
    paths.sort_unstable();
    let mut digest = DefaultHasher::new();
    for path in paths {
        if let Ok(content) = fs::read(root().join(path)) {
            (path, content).hash(&mut digest);
        }
    }
    Ok(digest.finish())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn everything_that_shapes_a_release_voids_the_long_stages() {
        for path in [
            "Cargo.lock",
            "weave-ebpf/src/main.rs",
            "contrib/systemd/weave.service",
            "xtask/src/dist/mod.rs",
            "xtask/src/vm/debian.rs",
        ] {
            assert!(is_code_of_release(path), "{path}");
        }
        for path in ["README.md", "tests/tests/servers.rs", "xtask/lab/src/soak.rs"] {
            assert!(!is_code_of_release(path), "{path}");
        }
    }
}
