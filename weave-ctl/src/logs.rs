//! `weave logs` (cli.md 4.15): the daemon's log, from the journal or from its file.

use std::io::{self, BufRead as _};
use std::os::unix::process::CommandExt as _;
use std::process::{Command, Stdio};

use serde_json::json;
use weave_launcher::logs::{self, LogSelection};

use crate::{Env, Outcome};

/// Print the daemon's log
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:\n  weave logs\n  weave logs -f -n 20")]
pub(crate) struct LogsArgs {
    /// Print one JSON object per line; it has only a message unless the daemon runs with
    /// --log-format=json
    #[arg(long)]
    json: bool,
    /// Keep printing new lines until Ctrl-C
    #[arg(short, long)]
    follow: bool,
    /// Start with the last COUNT lines [default: all]
    #[arg(short = 'n', long, value_name = "COUNT")]
    lines: Option<u32>,
}

pub(super) fn logs(args: &LogsArgs, env: &Env) -> Outcome {
    let selection = LogSelection {
        follow: args.follow,
        lines: args.lines,
    };
    let mut reader = logs::reader(&selection, env)?;

    if args.json {
        return print_json(reader).map_err(|error| failure!("cannot read the log: {error}"));
    }

    let error = reader.exec();
    Err(failure!(
        "cannot run {}: {error}",
        reader.get_program().display()
    ))
}

fn print_json(mut reader: Command) -> io::Result<()> {
    let mut child = reader.stdout(Stdio::piped()).spawn()?;
    let output = child.stdout.take().ok_or(io::ErrorKind::BrokenPipe)?;

    for line in io::BufReader::new(output).split(b'\n') {
        let line = line?;
        let event = match serde_json::from_slice(&line) {
            Ok(fields) => serde_json::Value::Object(fields),
            Err(_) => json!({"message": String::from_utf8_lossy(&line)}),
        };
        if crate::try_out(&format!("{event}\n")).is_err() {
            return child.kill();
        }
    }

    let status = child.wait()?;
    if status.success() {
        Ok(())
    } else {
        Err(io::Error::other(status.to_string()))
    }
}
