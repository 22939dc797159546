//! Follows a page as its reader would: at a terminal, one command after the other, and each of them
//! once.

use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use weave_tests::process::{self, LIMIT, wait_for};

use super::page::{ANY, Page, PageAction, PageCommand, PageFile};

/// Parts of the commands that start servers in the background.
const STARTS_SERVERS: [&str; 2] = ["docker run -d ", "docker compose up -d"];
/// Script that succeeds if the server in each container listens. The image `busybox` has no server.
const SERVERS_LISTEN: &str = r#"
    for id in $(docker ps --format '{{.ID}} {{.Image}}' | sed -n '/ busybox$/!s/ .*//p'); do
        net=/proc/$(docker inspect --format '{{.State.Pid}}' "$id")/net
        cat "$net"/tcp* | grep -E ' 0+:[0-9A-F]{4} 0+:0000 0A '
    done"#;
/// Time limit for repetitions once the test has failed, and only goes on to find more differences.
const AFTER_FAILURE: Duration = Duration::from_secs(10);
/// Start of each command line, which carries the working directory over to the next.
const KEEP_DIRECTORY: &str = r#"cd; [ ! -e .pwd ] || cd "$(cat .pwd)"; trap 'pwd >~/.pwd' EXIT"#;

/// Machines on which a reader types.
pub(crate) trait Machines {
    /// Returns their names, as in the prompts.
    fn names(&self) -> Vec<&str>;

    /// Returns whether the reader deploys from one machine, and so saves a file only where the
    /// previous command has run.
    fn has_laptop(&self) -> bool {
        self.names().contains(&"laptop")
    }

    /// Returns a command for one of them, with a temporary `HOME`.
    fn command(&self, name: &str, program: &str) -> Result<Command>;
}

/// Takes all steps of a page, and prints a transcript. Fails with all results that differ from the
/// page.
pub(crate) fn follow(machines: &impl Machines, page: &Page) -> Result<()> {
    let mut printed = String::new();
    let mut failures = Vec::new();
    let mut previous_host = None;

    for step in &page.steps {
        let limit = if failures.is_empty() {
            LIMIT
        } else {
            AFTER_FAILURE
        };
        let result = match &step.action {
            PageAction::Save(file) => save(machines, file, previous_host),
            PageAction::Run(command) => {
                previous_host = Some(command.host.as_str());
                run(machines, command, &mut printed, limit)
            }
        };
        if let Err(error) = result {
            eprintln!("DIFFERS: {error:#}");
            failures.push(format!("{}: {error}", step.section));
        }
    }

    ensure!(failures.is_empty(), "{}", failures.join("\n"));
    Ok(())
}

fn save(machines: &impl Machines, file: &PageFile, previous_host: Option<&str>) -> Result<()> {
    let redirection = if file.is_continued { ">>" } else { ">" };
    let script = format!(r#"{KEEP_DIRECTORY}; printf %s "$1" {redirection}"$0""#);

    let names = match previous_host {
        Some(host) if machines.has_laptop() => vec![host],
        _ => machines.names(),
    };

    for name in names {
        let mut shell = machines.command(name, "sh")?;
        process::run(shell.args(["-ec", &script, &file.name, &file.text]), LIMIT)?.ok()?;
    }
    Ok(())
}

/// Runs a command, and adds its output to `printed`. `limit` applies if the page says that the
/// result takes time.
fn run(
    machines: &impl Machines,
    command: &PageCommand,
    printed: &mut String,
    limit: Duration,
) -> Result<()> {
    eprintln!("{}# {}", command.host, command.line);
    let mut line = format!("{KEEP_DIRECTORY}; {}", paste(&command.line, printed)?);

    // A user's terminal stays open. Ours closes after each command, which would hang up on an ssh
    // that is still on its way into the background.
    if command.line.starts_with("ssh -f") {
        line.insert_str(0, "trap '' HUP; ");
    }

    let result = if command.is_eventual {
        wait_for("the result that the page shows", limit, || {
            type_once(machines, command, &line, printed).map(Some)
        })
    } else {
        type_once(machines, command, &line, printed)
    };
    result.with_context(|| format!("`{}` on {}", command.line, command.host))?;

    if STARTS_SERVERS
        .iter()
        .any(|part| command.line.contains(part))
    {
        wait_for_servers(machines, &command.host, limit)?;
    }
    Ok(())
}

/// Runs `line` at a terminal, and compares the result with the page.
fn type_once(
    machines: &impl Machines,
    command: &PageCommand,
    line: &str,
    printed: &mut String,
) -> Result<()> {
    let terminal = machines.command(&command.host, "script")?;
    let result = process::run_at_terminal_within(terminal, line, 3 * LIMIT)?;
    printed.push_str(&result.stdout);

    ensure!(
        result.code == command.status && command.shows(&result.stdout),
        "it ended with status {}, and printed:\n{}",
        result.code,
        result.stdout
    );
    eprint!("{}", result.stdout);
    Ok(())
}

/// Waits until nginx and the like have started, as they do while a reader types the next command.
/// This asks nothing of weave, so it cannot hide a name or a path that comes late.
fn wait_for_servers(machines: &impl Machines, host: &str, limit: Duration) -> Result<()> {
    wait_for("the servers in the containers", limit, || {
        let mut shell = machines.command(host, "sh")?;
        process::run(shell.args(["-ec", SERVERS_LISTEN]), LIMIT)?
            .ok()
            .map(Some)
    })
    .map(drop)
}

/// Completes each abbreviated word of a command from the output so far.
fn paste(line: &str, printed: &str) -> Result<String> {
    let mut words = Vec::new();
    for word in line.split(' ') {
        let whole = match word.strip_suffix(ANY) {
            Some(start) => printed
                .split_whitespace()
                .rfind(|word| word.starts_with(start)),
            None => Some(word),
        };
        words.push(whole.with_context(|| format!("no command has printed {word}"))?);
    }
    Ok(words.join(" "))
}
