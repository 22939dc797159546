//! Follows a page as its reader would: at a terminal, one command after the other.

use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use weave_tests::process::{self, LIMIT, wait_for};

use super::page::{ANY, Action, File, Page, Typed};

/// Commands that are repeated until the news has reached their host. Others get one attempt, as with a reader.
const QUERIES: [&str; 15] = [
    "curl ",
    "docker exec ",
    "docker run --rm ",
    "kubectl get ",
    "kubectl weave ",
    "weave dns-lookup ",
    "weave doctor",
    "weave flows",
    "weave hosts",
    "weave ls",
    "weave ping ",
    "weave policy check ",
    "weave ps",
    "weave revoke ",
    "weave status",
];
/// Commands that may not wait long enough for a busy machine, and what undoes them before the next attempt.
const UNDONE: [(&str, &str); 3] = [
    ("weave init", "weave reset --force"),
    ("weave join", "weave stop"),
    ("docker run -d --net=weave --name=web ", "docker rm -f web"),
];
/// Time limit for repetitions once the test has failed, and only goes on to find more differences.
const AFTER_FAILURE: Duration = Duration::from_secs(10);
/// Start of each command line, which carries the working directory over to the next.
const KEEP_DIRECTORY: &str = r#"cd; [ ! -e .pwd ] || cd "$(cat .pwd)"; trap 'pwd >~/.pwd' EXIT"#;

/// Machines on which a reader types.
pub(crate) trait Machines {
    /// Returns their names, as in the prompts.
    fn names(&self) -> Vec<&str>;

    /// Returns a command for one of them, with a temporary `HOME`.
    fn command(&self, name: &str, program: &str) -> Result<Command>;
}

/// Takes all steps of a page, and prints a transcript. Fails with all results that differ from the page.
pub(crate) fn follow(machines: &impl Machines, page: &Page) -> Result<()> {
    let mut printed = String::new();
    let mut failures = Vec::new();
    for step in &page.steps {
        let limit = if failures.is_empty() { LIMIT } else { AFTER_FAILURE };
        let result = match &step.action {
            Action::Save(file) => save(machines, file),
            Action::Run(command) => run(machines, command, &mut printed, limit),
        };
        if let Err(error) = result {
            eprintln!("DIFFERS: {error:#}");
            failures.push(format!("{}: {error}", step.section));
        }
    }
    ensure!(failures.is_empty(), "{}", failures.join("\n"));
    Ok(())
}

fn save(machines: &impl Machines, file: &File) -> Result<()> {
    let redirection = if file.is_continued { ">>" } else { ">" };
    let script = format!(r#"{KEEP_DIRECTORY}; printf %s "$1" {redirection}"$0""#);
    for name in machines.names() {
        let mut shell = machines.command(name, "sh")?;
        process::run(shell.args(["-ec", &script, &file.name, &file.text]), LIMIT)?.ok()?;
    }
    Ok(())
}

/// Runs a command, and adds its output to `printed`.
fn run(machines: &impl Machines, command: &Typed, printed: &mut String, limit: Duration) -> Result<()> {
    eprintln!("{}# {}", command.host, command.line);
    let line = format!("{KEEP_DIRECTORY}; {}", paste(&command.line, printed)?);
    let plain = command.line.replace("weave-ctl ", "weave ");
    let undo = UNDONE.iter().find(|(start, _)| plain.starts_with(start));
    let mut is_repetition = false;
    let mut attempt = || -> Result<()> {
        if is_repetition && let Some((_, undo)) = undo {
            process::run(machines.command(&command.host, "sh")?.args(["-c", undo]), LIMIT)?;
        }
        is_repetition = true;
        let terminal = machines.command(&command.host, "script")?;
        let result = process::run_at_terminal_within(terminal, &line, 3 * LIMIT)?;
        printed.push_str(&result.stdout);
        if result.code != command.status || !command.shows(&result.stdout) {
            bail!(
                "it ended with status {}, and printed:\n{}",
                result.code,
                result.stdout
            );
        }
        eprint!("{}", result.stdout);
        Ok(())
    };
    let result = if undo.is_some() || QUERIES.iter().any(|start| plain.starts_with(start)) {
        wait_for("the result that the page shows", limit, || attempt().map(Some))
    } else {
        attempt()
    };
    result.with_context(|| format!("`{}` on {}", command.line, command.host))
}

/// Completes each abbreviated word of a command from the output so far.
fn paste(line: &str, printed: &str) -> Result<String> {
    let mut words = Vec::new();
    for word in line.split(' ') {
        let whole = match word.strip_suffix(ANY) {
            Some(start) => printed.split_whitespace().rfind(|word| word.starts_with(start)),
            None => Some(word),
        };
        words.push(whole.with_context(|| format!("no command has printed {word}"))?);
    }
    Ok(words.join(" "))
}
