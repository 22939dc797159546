//! `weave logs` (cli.md 4.15): the daemon's log, from the journal or from its file.

use std::fs::File;
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::Command;

use weave_daemon::lock::Lock;

use super::restart::systemd;
use super::{Env, Outcome};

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
    let (paths, file) = (&env.paths, env.paths.log());
    if !file.exists() {
        // Other users can neither see the service nor read its journal.
        super::need_root()?;
    }
    let daemon = Lock::holder(&paths.run_dir);
    let is_service = daemon.map_or(systemd::is_init() && !file.exists(), systemd::runs);
    let lines = |all: &str| args.lines.map_or(all.to_owned(), |count| count.to_string());
    let mut reader = if is_service {
        let mut journal = systemd::journal();
        journal.arg(format!("--lines={}", lines("all")));
        journal.args(args.follow.then_some("--follow"));
        journal
    } else if file.exists() {
        let mut tail = Command::new("tail");
        tail.args(["-n", &lines("+1")]);
        tail.args(args.follow.then_some("-F")).arg(file);
        tail
    } else if daemon.is_some() {
        bail!(
            "the daemon runs in the foreground, and logs to its standard error: see 'docker logs' or 'kubectl logs'"
        );
    } else {
        bail!("there is no log, because weave has not run since this host has booted or was reset");
    };
    let error = reader.exec();
    Err(failure!("cannot run {}: {error}", reader.get_program().display()))
}

/// Returns the last 64 KiB of a log.
pub(super) fn tail(log: &Path) -> io::Result<String> {
    const LENGTH: u64 = 64 << 10;
    let (mut file, mut bytes) = (File::open(log)?, Vec::new());
    file.seek(SeekFrom::Start(file.metadata()?.len().saturating_sub(LENGTH)))?;
    file.take(LENGTH).read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}
