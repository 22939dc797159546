//! `cargo xtask qualify`: runs all checks in stages, and writes one report. `.ci/run` runs the stages of the first two tiers.
//!
//! Each stage's result is saved with a digest of the sources. A later run on the same sources continues with the stages that
//! haven't passed.

mod report;
mod stages;

use std::fs::File;
use std::io::{self, BufRead as _, BufReader, Write as _};
use std::process::Command;
use std::time::Instant;
use std::{env, thread};

use anyhow::{Context as _, Result, anyhow, ensure};

use crate::shell::heading;
use crate::test::Tier;
use report::{Outcome, Report};
use stages::{STAGES, Stage};

/// Options of `cargo xtask qualify`.
#[derive(clap::Args)]
#[command(after_help = "Examples:
  cargo xtask qualify                   all stages that haven't passed on these sources
  cargo xtask qualify --list            the stages, and their results so far
  cargo xtask qualify fuzz linux-6.1    only these, even if they have passed")]
pub struct Arguments {
    /// Stages to run [default: all that haven't passed on these sources]
    stages: Vec<String>,
    /// Leave out the stages of later tiers
    #[arg(long, value_enum, default_value_t = Tier::Third)]
    up_to: Tier,
    /// Also run the stages that have passed
    #[arg(long)]
    again: bool,
    /// Only print the report
    #[arg(long, conflicts_with_all = ["stages", "again"])]
    list: bool,
}

/// Runs stages, and prints the report. A stage that fails doesn't stop the others.
///
/// # Errors
/// If a selected stage has failed.
pub fn run(arguments: &Arguments) -> Result<()> {
    let report = Report::open()?;
    let mut selected = select(arguments)?;
    if arguments.list {
        print!("{}", report.write()?);
        return Ok(());
    }
    if arguments.stages.is_empty() && !arguments.again {
        selected.retain(|stage| !report.has_passed(stage));
    }
    let start = Instant::now();
    run_all(&selected, &report)?;
    heading(&format!("Report, after {} s", start.elapsed().as_secs()));
    print!("{}", report.write()?);
    let failed = selected.iter().filter(|stage| !report.has_passed(stage));
    let failed = Vec::from_iter(failed.map(|stage| stage.name));
    ensure!(
        failed.is_empty(),
        "not all stages have passed; to repeat the others: cargo xtask qualify {}",
        failed.join(" ")
    );
    Ok(())
}

fn select(arguments: &Arguments) -> Result<Vec<&'static Stage>> {
    if arguments.stages.is_empty() {
        return Ok(STAGES
            .iter()
            .filter(|stage| stage.tier <= arguments.up_to)
            .collect());
    }
    let find = |name: &String| {
        let found = STAGES.iter().find(|stage| stage.name == name);
        found.with_context(|| format!("no stage is called {name}; `cargo xtask qualify --list` has all"))
    };
    arguments.stages.iter().map(find).collect()
}

fn run_all(stages: &[&Stage], report: &Report) -> Result<()> {
    thread::scope(|scope| {
        let mut background = Vec::new();
        for (index, stage) in stages.iter().enumerate() {
            let is_last = index + 1 == stages.len();
            if stage.runs_beside_next && !is_last {
                heading(&format!("Stage {}, in the background", stage.name));
                background.push((stage, scope.spawn(|| run_stage(stage, report, io::sink()))));
            } else {
                heading(&format!("Stage {}", stage.name));
                run_stage(stage, report, io::stdout())?;
            }
        }
        for (stage, job) in background {
            heading(&format!("Output of the stage {}", stage.name));
            job.join().map_err(|_| anyhow!("a thread has panicked"))??;
            io::copy(&mut File::open(report.log(stage))?, &mut io::stdout())?;
        }
        Ok(())
    })
}

/// Runs the commands of a stage, and saves the outcome. Their output goes to the stage's log and to `screen`.
fn run_stage(stage: &Stage, report: &Report, mut screen: impl io::Write) -> Result<()> {
    let start = Instant::now();
    report.forget(stage)?;
    let mut log = File::create(report.log(stage))?;
    let mut has_passed = true;
    let mut last_lines = Vec::new();
    for arguments in stage.commands {
        writeln!(log, "$ cargo xtask {arguments}")?;
        let (output, input) = io::pipe()?;
        // The path of this process would be stale, because tests build xtask again.
        let mut child = Command::new(env::args_os().next().context("this program has no name")?)
            .args(arguments.split(' '))
            .envs(stage.environment.iter().copied())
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
    let outcome = Outcome {
        has_passed,
        seconds: start.elapsed().as_secs(),
        last_lines,
    };
    report.save(stage, &outcome)
}
