//! Runs tests in parallel, each in a process of its own.

use std::cmp::Reverse;
use std::collections::{HashMap, VecDeque};
use std::fmt;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};

use super::binaries::Test;
use crate::shell::{as_root, run as run_command, target};

/// Number of parallel tests per processor. Most tests spend most of their time waiting.
const PER_PROCESSOR: usize = 5;
/// Parts of the names of tests that measure speed, must lose no packet, or start a browser. They run one by one after all others.
const SEQUENTIAL: [&str; 4] = [
    "inspect::a_browser",
    "sleeve::engine_tests::",
    "kubernetes::traffic::",
    "kubernetes::rollouts::",
];
/// Beginnings of the names of the longest tests.
const LONG: [&str; 8] = [
    "chaos", "compose", "docker", "firewall", "plugin", "policy", "proxy", "sim::",
];
/// Time after which a test counts as hanging; all limits inside tests are shorter.
pub const TIMEOUT: Duration = Duration::from_secs(45 * 60);
/// Time without a result after which the running tests are listed.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(60);
/// Minimum duration of a passed test that is listed in the output.
const LISTED_FROM: Duration = Duration::from_secs(1);

/// Result of a test.
#[derive(Debug, PartialEq, Eq)]
pub enum Outcome {
    Passed,
    Failed,
    /// Reason for skipping the test.
    Skipped(String),
}

impl Outcome {
    /// Returns the result of a test that has ended with this output.
    pub fn from_output(success: bool, output: &str) -> Self {
        match output.lines().find_map(reason_to_skip) {
            _ if !success => Self::Failed,
            Some(reason) => Self::Skipped(reason),
            None => Self::Passed,
        }
    }
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Passed => f.write_str("ok"),
            Self::Skipped(reason) => write!(f, "skipped: {reason}"),
            Self::Failed => f.write_str("FAILED, with the output above"),
        }
    }
}

/// Finished test.
#[derive(Debug)]
pub struct FinishedTest {
    pub name: String,
    pub outcome: Outcome,
    pub time: Duration,
}

/// Running test.
struct Running {
    name: String,
    child: Child,
    start: Instant,
    terminated: bool,
    output: PathBuf,
}

/// Runs the tests and prints their progress.
pub fn run(tests: Vec<Test>) -> Result<Vec<FinishedTest>> {
    let count = tests.len();
    let processors = std::thread::available_parallelism()?.get();
    let alone = |test: &Test| SEQUENTIAL.iter().any(|part| test.name().contains(part));
    let (alone, mut others): (Vec<_>, Vec<_>) = tests.into_iter().partition(alone);
    let folder = target().join("tests");
    fs::create_dir_all(&folder)?;
    let times_file = folder.join("times.json");
    let known = fs::read(&times_file).unwrap_or_default();
    let mut times: HashMap<String, u64> = serde_json::from_slice(&known).unwrap_or_default();
    // Long tests start first, so that none runs alone at the end.
    others.sort_by_cached_key(|test| {
        Reverse(times.get(&test.name()).copied().unwrap_or_else(|| estimate(test)))
    });
    let mut done = Vec::new();
    run_some(others, PER_PROCESSOR * processors, count, &mut done)?;
    run_some(alone, 1, count, &mut done)?;
    times.extend(done.iter().map(|done| (done.name.clone(), done.time.as_secs())));
    fs::write(&times_file, serde_json::to_vec(&times)?)?;
    Ok(done)
}

/// Returns the likely duration of a test that has not run on this machine yet, in seconds.
fn estimate(test: &Test) -> u64 {
    match test.name() {
        name if LONG.iter().any(|start| name.starts_with(start)) => 60,
        _ if test.is_end_to_end() => 10,
        _ => 1,
    }
}

/// Runs the tests in order, `concurrency` of them at a time.
fn run_some(tests: Vec<Test>, concurrency: usize, count: usize, done: &mut Vec<FinishedTest>) -> Result<()> {
    let folder = target().join("tests");
    let mut queue = VecDeque::from(tests);
    let mut running: Vec<Running> = Vec::new();
    let mut last_output = Instant::now();
    while !queue.is_empty() || !running.is_empty() {
        while running.len() < concurrency
            && let Some(test) = queue.pop_front()
        {
            running.push(Running::start(&test, &folder)?);
        }
        let mut index = 0;
        while let Some(test) = running.get_mut(index) {
            let Some(outcome) = test.outcome()? else {
                index += 1;
                continue;
            };
            let test = running.swap_remove(index);
            let time = test.start.elapsed();
            let (number, name, seconds) = (done.len() + 1, test.name, time.as_secs_f64());
            if outcome == Outcome::Failed {
                println!("\n{}", String::from_utf8_lossy(&fs::read(&test.output)?));
            }
            if outcome != Outcome::Passed || time >= LISTED_FROM {
                println!("{number:>5}/{count} {seconds:>6.1} s  {name}  {outcome}");
                last_output = Instant::now();
            }
            done.push(FinishedTest { name, outcome, time });
        }
        if last_output.elapsed() > PROGRESS_INTERVAL {
            let names: Vec<&str> = running.iter().map(|test| test.name.as_str()).collect();
            println!("{:>5}/{count} running: {}", done.len(), names.join(", "));
            last_output = Instant::now();
        }
        // Most unit tests end within milliseconds. Beside longer ones, frequent polling only takes processor time.
        let youngest = running.iter().map(|test| test.start.elapsed()).min();
        std::thread::sleep(
            (youngest.unwrap_or_default() / 8).clamp(Duration::from_millis(2), Duration::from_millis(50)),
        );
    }
    Ok(())
}

impl Running {
    fn start(test: &Test, folder: &Path) -> Result<Self> {
        let name = test.name();
        let output = folder.join(name.replace("::", "."));
        let file = File::create(&output)?;
        let mut command = test.command();
        command
            .stdin(Stdio::null())
            .stdout(file.try_clone()?)
            .stderr(file);
        Ok(Self {
            child: command.spawn().with_context(|| format!("cannot start {name}"))?,
            name,
            start: Instant::now(),
            terminated: false,
            output,
        })
    }

    /// Returns the result if the test has ended.
    fn outcome(&mut self) -> Result<Option<Outcome>> {
        let Some(status) = self.child.try_wait()? else {
            if self.start.elapsed() > TIMEOUT && !self.terminated {
                // The test removes its lab before it ends.
                run_command(as_root("kill")?.arg(self.child.id().to_string()))?;
                self.terminated = true;
            }
            return Ok(None);
        };
        let output = fs::read(&self.output)?;
        Ok(Some(Outcome::from_output(
            status.success(),
            &String::from_utf8_lossy(&output),
        )))
    }
}

/// Parses the reason from a line `SKIPPED NAME: REASON` or `skipped: REASON`, which may follow output of the test
/// harness, or from the harness's line about a test with `#[ignore]`.
fn reason_to_skip(line: &str) -> Option<String> {
    let after_name = line
        .strip_prefix("test ")
        .and_then(|line| line.split_once(" ... "));
    let message = after_name.map_or(line, |(_, message)| message);
    if after_name.is_some() && message.starts_with("ignored") {
        return Some(message.to_owned());
    }
    let (skipped, reason) = message.split_once(": ")?;
    let skipped = skipped.split(' ').next()?.eq_ignore_ascii_case("skipped");
    skipped.then(|| reason.to_owned())
}

#[cfg(test)]
mod tests {
    use super::reason_to_skip;

    #[test]
    fn reasons_to_skip() {
        for (line, reason) in [
            (
                "SKIPPED dockerpy: needs python3-docker",
                Some("needs python3-docker"),
            ),
            (
                "test net::host::tests::a_bridge ... skipped: network namespaces need root",
                Some("network namespaces need root"),
            ),
            (
                "test a_packet ... SKIPPED a_packet: needs root",
                Some("needs root"),
            ),
            (
                "test slow ... ignored, takes an hour",
                Some("ignored, takes an hour"),
            ),
            ("test a_packet ... ok", None),
            ("3 skipped: all of them", None),
        ] {
            assert_eq!(reason_to_skip(line).as_deref(), reason, "{line}");
        }
    }
}
