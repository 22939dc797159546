//! Restart of the daemon on request, and after a crash or a reboot: by systemd if the host has it, else by a supervisor
//! process.

mod command;
pub(super) mod supervisor;
pub(super) mod systemd;

use std::path::Path;

pub(super) use command::{RestartArgs, Running, lock, restart};

use super::Paths;

/// Environment variable that tells the daemon how it was started: [`ONCE`], or a random launch ID if it will be
/// restarted.
pub(super) const DETACHED: &str = "WEAVE_DETACHED";
pub(super) const ONCE: &str = "1";

/// Prevents a restart of the stopped daemon. With `disable` the daemon does not start at boot either. Returns whether a
/// restart was pending.
pub(super) fn cancel(paths: &Paths, disable: bool) -> bool {
    let supervised = supervisor::is_running(&paths.run_dir);
    supervisor::end(&paths.run_dir);
    systemd::stop(disable) || supervised
}

/// Returns whether a daemon that has ended is about to be restarted.
pub(super) fn is_pending(run_dir: &Path) -> bool {
    supervisor::is_running(run_dir) || systemd::is_restarting()
}
