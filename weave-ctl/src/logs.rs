//! `weave logs` (cli.md 4.15): the daemon's log, from the journal or from its file.

use std::os::unix::process::CommandExt as _;

use weave_launcher::logs::{self, Selection};

use crate::{Env, Outcome};

/// Print the daemon's log
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:\n  weave logs\n  weave logs -f -n 20")]
pub(crate) struct LogsArgs {
    /// Go on printing new lines, until Ctrl-C
    #[arg(short, long)]
    follow: bool,
    /// Begin with the last COUNT lines [default: all]
    #[arg(short = 'n', long, value_name = "COUNT")]
    lines: Option<u32>,
}

pub(super) fn logs(args: &LogsArgs, env: &Env) -> Outcome {
    let selection = Selection {
        follow: args.follow,
        lines: args.lines,
    };
    let mut reader = logs::reader(&selection, env)?;
    let error = reader.exec();
    Err(failure!("cannot run {}: {error}", reader.get_program().display()))
}
