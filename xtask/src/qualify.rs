//! `cargo xtask qualify`: runs stages of checks, and prints the result of each. `.ci/run` runs the
//! stages of the gate.
//!
//! A stage is a list of other `cargo xtask` commands, with its log in `target/qualify`. No result
//! is remembered: RELEASING.md says which stages a release needs.

mod stages;

use std::fs::{self, File};
use std::io::{self, BufRead as _, BufReader, Write as _};
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};
use std::{env, thread};

use anyhow::{Context as _, Result, anyhow, ensure};

use crate::packages::AssumeYes;
use crate::shell::{heading, target};
use stages::{QualifyStage, STAGES};

/// Options of `cargo xtask qualify`.
#[derive(clap::Args)]
#[command(after_help = "Examples:
  cargo xtask qualify --list            all stages, with their tiers and commands
  cargo xtask qualify gate              what .ci/run checks before a merge
  cargo xtask qualify nightly           what the gate leaves out, apart from the long stages
  cargo xtask qualify fuzz linux-6.1    two single stages")]
pub struct Arguments {
    /// Stages to run, or whole tiers: gate, nightly, release
    #[arg(required_unless_present = "list", value_name = "NAME")]
    names: Vec<String>,
    /// List the stages, and run none
    #[arg(long, conflicts_with = "names")]
    list: bool,
}

/// Result of a stage that has run to its end.
struct StageResult {
    name: &'static str,
    has_passed: bool,
    time: Duration,
    /// Last line of each command, which has its totals or its error.
    last_lines: Vec<String>,
}

/// Runs stages, and prints their results. A stage that fails doesn't stop the others.
///
/// # Errors
/// If a name is unknown, or a stage has failed.
pub fn run(arguments: &Arguments) -> Result<()> {
    if arguments.list {
        return Ok(io::stdout().write_all(list_stages().as_bytes())?);
    }

    let stages = select(&arguments.names)?;
    fs::create_dir_all(log_directory())?;

    let start = Instant::now();
    let results = run_all(&stages)?;

    heading(&format!("Report, after {} s", start.elapsed().as_secs()));
    print_results(&results);

    let failed: Vec<&str> = results
        .iter()
        .filter(|result| !result.has_passed)
        .map(|result| result.name)
        .collect();
    ensure!(
        failed.is_empty(),
        "not all stages have passed. After a fix, repeat only these: cargo xtask qualify {}",
        failed.join(" ")
    );
    Ok(())
}

/// Returns the stages that have one of these names, or are in a tier with one of them.
fn select(names: &[String]) -> Result<Vec<&'static QualifyStage>> {
    for name in names {
        ensure!(
            STAGES.iter().any(|stage| stage.is_selected_by(name)),
            "no stage or tier is called {name}; `cargo xtask qualify --list` has all"
        );
    }

    let stages = STAGES
        .iter()
        .filter(|stage| names.iter().any(|name| stage.is_selected_by(name)));
    Ok(stages.collect())
}

/// Returns the table of all stages.
fn list_stages() -> String {
    let mut table = format!("{:<20}{:<9}COMMANDS\n", "STAGE", "TIER");
    for stage in STAGES {
        let tier = stage.tier.to_string();
        table += &format!("{:<20}{tier:<9}{}\n", stage.name, stage.commands.join("; "));
    }
    table
}

fn print_results(results: &[StageResult]) {
    println!("{:<20}{:<8}{:>7}", "STAGE", "RESULT", "TIME");
    for result in results {
        let outcome = if result.has_passed {
            "passed"
        } else {
            "FAILED"
        };
        let seconds = result.time.as_secs();
        let details = result.last_lines.join("; ");
        println!("{:<20}{outcome:<8}{seconds:>5} s  {details}", result.name);
    }
    println!("The logs are in {}", log_directory().display());
}

fn run_all(stages: &[&QualifyStage]) -> Result<Vec<StageResult>> {
    thread::scope(|scope| {
        let mut results = Vec::new();
        let mut background = Vec::new();

        for (index, stage) in stages.iter().enumerate() {
            let is_last = index + 1 == stages.len();
            if stage.runs_beside_next && !is_last {
                heading(&format!("Stage {}, in the background", stage.name));
                background.push((stage, scope.spawn(|| run_stage(stage, io::sink()))));
            } else {
                heading(&format!("Stage {}", stage.name));
                results.push(run_stage(stage, io::stdout())?);
            }
        }

        for (stage, job) in background {
            heading(&format!("Output of the stage {}", stage.name));
            results.push(job.join().map_err(|_| anyhow!("a thread has panicked"))??);
            io::copy(&mut File::open(log_file(stage))?, &mut io::stdout())?;
        }
        Ok(results)
    })
}

/// Runs the commands of a stage. Their output goes to the stage's log and to `screen`.
fn run_stage(stage: &QualifyStage, mut screen: impl io::Write) -> Result<StageResult> {
    let start = Instant::now();
    let mut log = File::create(log_file(stage))?;
    let mut has_passed = true;
    let mut last_lines = Vec::new();

    for arguments in stage.commands {
        writeln!(log, "$ cargo xtask {arguments}")?;
        let (output, input) = io::pipe()?;
        let mut child = xtask_command(stage, arguments)?
            .stdout(input.try_clone()?)
            .stderr(input)
            .spawn()?;

        let mut last_line = String::new();
        for line in BufReader::new(output).split(b'\n') {
            let line = String::from_utf8_lossy(&line?).into_owned();
            writeln!(log, "{line}")?;
            writeln!(screen, "{line}")?;
            if !line.trim().is_empty() {
                last_line = line;
            }
        }

        has_passed &= child.wait()?.success();
        last_lines.push(last_line);
    }

    Ok(StageResult {
        name: stage.name,
        has_passed,
        time: start.elapsed(),
        last_lines,
    })
}

fn xtask_command(stage: &QualifyStage, arguments: &str) -> Result<Command> {
    // The path of this process would be stale, because tests build xtask again.
    let program = env::args_os().next().context("this program has no name")?;

    let mut command = Command::new(program);
    command
        .args(AssumeYes::argument())
        .args(arguments.split(' '));
    // A stage that has left checks out must not count as passed.
    if matches!(arguments.split(' ').next(), Some("test" | "lint")) {
        command.arg("--strict");
    }
    command.envs(stage.environment.iter().copied());
    Ok(command)
}

fn log_directory() -> PathBuf {
    target().join("qualify")
}

fn log_file(stage: &QualifyStage) -> PathBuf {
    log_directory().join(format!("{}.log", stage.name))
}
