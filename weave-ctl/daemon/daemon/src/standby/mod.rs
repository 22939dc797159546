//! The standby process, which keeps the daemon's failures away from the rest of the host
//! (control.md 8.7).
//!
//! It has a copy of each of the daemon's listening sockets, and passes them to the next daemon.
//! While the daemon sends heartbeats it does nothing else, and no request passes through it.
//! Without heartbeats, requests first queue in the sockets, which is all that a restart needs. If
//! the silence lasts, the standby process answers Docker and the containers' DNS queries as well as
//! it can.
//!
//! Each of the two processes can restore the other's sockets, so either may crash or be upgraded.
//! Under systemd the standby process is a service of its own, and also keeps the sockets in
//! systemd's descriptor store. Elsewhere the daemon starts it.

mod channel;
mod descriptor_store;
pub(crate) mod host_dns;
mod keeper;
mod link;
mod process;
mod schedule;

use std::io;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use channel::{StandbyChannel, StandbyRequest};
pub use host_dns::{container_losses, keeps_dns_port, release_dns_port};
pub(crate) use link::{ServingGuard, StandbyLink};
pub use process::run;
use weave_process::helper::STANDBY;
use weave_process::lock::DaemonLock;
use weave_types::paths::Paths;

/// Hidden subcommand that runs the standby process.
pub const COMMAND: &str = "standby";
/// Timeout for a new standby process to listen.
const START_TIMEOUT: Duration = Duration::from_secs(15);
const START_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Returns whether a standby process is running.
#[must_use]
pub fn is_running(run_dir: &Path) -> bool {
    pid(run_dir).is_some()
}

/// Returns the process ID of the standby process.
#[must_use]
pub fn pid(run_dir: &Path) -> Option<i32> {
    STANDBY.pid(run_dir)
}

/// Ends the standby process, if there is one. Docker's calls to weave get no answer afterwards.
pub fn end(run_dir: &Path) {
    STANDBY.end(run_dir);
}

/// Returns whether Docker has networks of weave's drivers, and may call them at any time.
#[must_use]
pub fn is_needed_by_docker(paths: &Paths) -> bool {
    weave_docker::service::standby::has_networks(&paths.data_dir)
}

/// Tells the standby process that no daemon follows, and waits until it has freed the host's ports.
/// The process stays only if Docker or the DNS of its containers needs it, and is started in that
/// case if it's missing. Does nothing while a daemon runs.
pub fn expect_no_daemon(paths: &Paths) {
    if DaemonLock::holder(&paths.run_dir).is_some() {
        return;
    }

    let mut channel = StandbyChannel::connect(&paths.run_dir);
    if channel.is_err() && (is_needed_by_docker(paths) || keeps_dns_port(&paths.run_dir)) {
        channel = start(paths);
    }
    if let Ok(channel) = channel {
        if let Err(error) = channel.send(&StandbyRequest::ExpectRestart(false), None) {
            tracing::warn!(%error, "cannot tell the standby process that no daemon is coming");
        }
        channel.close();
    }
}

/// Starts a standby process in place of any other, and connects to it.
fn start(paths: &Paths) -> io::Result<StandbyChannel> {
    end(&paths.run_dir);
    let mut child = command(paths).spawn()?;
    let reaper = std::thread::Builder::new().spawn(move || child.wait())?;
    wait_for_start(&paths.run_dir, || reaper.is_finished())
}

/// Returns the command for a standby process in a session of its own.
fn command(paths: &Paths) -> Command {
    // This path works even if an upgrade has replaced the program's file.
    let mut command = Command::new("/proc/self/exe");
    command.arg0("weave-ctl").arg(COMMAND).current_dir("/");
    command.env_clear();
    command.env("WEAVE_RUN_DIR", &paths.run_dir);
    command.env("WEAVE_DATA_DIR", &paths.data_dir);
    command.envs(std::env::vars_os().filter(|(name, _)| name == "WEAVE_PLUGIN_DIR"));
    command
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null());

    // SAFETY: setsid may be called between fork and exec, and the closure touches no memory.
    unsafe {
        command.pre_exec(|| nix::unistd::setsid().map(drop).map_err(io::Error::from));
    }
    command
}

/// Connects to a standby process that is starting.
fn wait_for_start(run_dir: &Path, has_failed: impl Fn() -> bool) -> io::Result<StandbyChannel> {
    let deadline = Instant::now() + START_TIMEOUT;
    loop {
        let connected = StandbyChannel::connect(run_dir);
        if connected.is_ok() || has_failed() || Instant::now() > deadline {
            return connected;
        }
        std::thread::sleep(START_POLL_INTERVAL);
    }
}
