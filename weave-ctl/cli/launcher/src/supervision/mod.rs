//! Restart of the daemon after a crash or a reboot: by systemd if the host has it, else by a
//! supervisor process.

pub(super) mod supervisor;
pub(super) mod systemd;

use std::path::Path;

use weave_daemon::standby;

use super::Paths;

/// Exit status if a daemon is already running.
pub(crate) const RUNNING: u8 = 3;

/// Environment variable that tells the daemon how it was started: [`ONCE`], or a random launch ID
/// if it will be restarted.
pub(super) const DETACHED: &str = "WEAVE_DETACHED";
pub(super) const ONCE: &str = "1";

/// What a stop does to the setting that starts the daemon at boot.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum AtBoot {
    Keep,
    Disable,
}

/// Prevents a restart of the stopped daemon. Returns whether one was pending.
pub(super) fn cancel(paths: &Paths, at_boot: AtBoot) -> bool {
    let supervised = supervisor::is_running(&paths.run_dir);
    supervisor::end(&paths.run_dir);
    let was_restarting = systemd::stop(at_boot);

    if standby::is_needed_by_docker(paths) {
        systemd::keep_standby();
        standby::expect_no_daemon(paths);
    } else if weave_process::lock::DaemonLock::holder(&paths.run_dir).is_none() {
        if standby::keeps_dns_port(&paths.run_dir) {
            // Tell the standby process that no daemon is coming. It releases the port unless
            // containers use it.
            standby::expect_no_daemon(paths);
        }
        if !standby::keeps_dns_port(&paths.run_dir) {
            end_standby(&paths.run_dir);
        }
    }

    was_restarting || supervised
}

/// Frees the DNS port of the stopped daemon, even if containers still use it.
pub(super) fn free_dns_port(paths: &Paths) {
    if standby::keeps_dns_port(&paths.run_dir) {
        standby::release_dns_port(&paths.run_dir);
        cancel(paths, AtBoot::Disable);
    }
}

/// Ends the standby process, and keeps it from starting at boot.
pub(super) fn end_standby(run_dir: &Path) {
    systemd::stop_standby();
    standby::end(run_dir);
}

/// Makes sure that the standby process answers Docker after a launch has failed, for example at
/// boot on a host without systemd.
pub(super) fn after_failed_launch(paths: &Paths) {
    if crate::need_root().is_ok() && !standby::is_running(&paths.run_dir) {
        standby::expect_no_daemon(paths);
    }
}
