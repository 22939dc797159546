//! Finds the daemon's log, in the journal or in its file (cli.md 4.15).

use std::fs::File;
use std::io::{self, Read as _, Seek as _, SeekFrom};

use std::path::Path;
use std::process::Command;

use weave_client::systemctl;
use weave_process::lock::DaemonLock;

use super::supervision::systemd;
use super::{Env, Failure};

/// Part of the log to print.
pub struct LogSelection {
    /// Whether new lines are printed as they arrive.
    pub follow: bool,
    /// Number of past lines; `None` for all.
    pub lines: Option<u32>,
}

/// Returns a command that prints the log.
///
/// # Errors
/// If there is no log that this user can read.
pub fn reader(selection: &LogSelection, env: &Env) -> Result<Command, Failure> {
    let paths = &env.paths;
    let file = env.paths.log();
    if File::open(&file).is_err() {
        // Without access to the file, require root: other users cannot read the service's journal
        // either.
        super::need_root()?;
    }

    let daemon = DaemonLock::holder(&paths.run_dir);
    let is_service = daemon.map_or(systemctl::is_init() && !file.exists(), systemd::runs);
    let line_count = selection.lines.map(|count| count.to_string());

    let reader = if is_service {
        let mut journal = systemd::journal();
        journal.arg(format!(
            "--lines={}",
            line_count.as_deref().unwrap_or("all")
        ));
        journal.args(selection.follow.then_some("--follow"));
        journal
    } else if file.exists() {
        let mut tail = Command::new("tail");
        tail.args(["-n", line_count.as_deref().unwrap_or("+1")]);
        tail.args(selection.follow.then_some("-F")).arg(file);
        tail
    } else if daemon.is_some() {
        bail!(
            "the daemon runs in the foreground, and logs to its standard error: see 'docker logs' or 'kubectl logs'"
        );
    } else {
        bail!("there is no log, because weave has not run since this host has booted or was reset");
    };

    Ok(reader)
}

/// Returns the last 64 KiB of a log.
pub(crate) fn tail(log: &Path) -> io::Result<String> {
    const LENGTH: u64 = 64 << 10;

    let mut file = File::open(log)?;
    let mut bytes = Vec::new();
    file.seek(SeekFrom::Start(
        file.metadata()?.len().saturating_sub(LENGTH),
    ))?;
    file.take(LENGTH).read_to_end(&mut bytes)?;

    Ok(String::from_utf8_lossy(&bytes).into_owned())
}
