//! Standby process (`weave plugin-standby`) that answers Docker at the plugin sockets while the daemon is not running.
//! The daemon starts the process and passes copies of the sockets; the process sleeps until its standard input is
//! closed, which happens when the daemon ends.

use std::io::Read as _;
use std::os::fd::{FromRawFd, OwnedFd, RawFd};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;

use crate::plugin::container_dns::ContainerDns;
use crate::plugin::driver::{Driver, Plugin};
use crate::plugin::options::{FILE_NAME, Networks};
use crate::plugin::server;
use crate::plugin::standby::StandbyBackend;
use anyhow::Context as _;
use serde::{Deserialize, Serialize};
use weave_api::http::{Listener, serve};
use weave_types::address::Cidr;

use super::helper_process::HelperProcess;

/// Hidden subcommand, called by the daemon only.
pub const COMMAND: &str = "plugin-standby";
const STANDBY: HelperProcess = HelperProcess {
    process: c"weave-standby",
    pid_file: "weave-standby.pid",
};

/// Argument of the standby process, as JSON.
#[derive(Serialize, Deserialize)]
pub(super) struct Argument {
    /// Descriptors of the sockets, which must be open in [`start`].
    pub(super) sockets: Vec<(RawFd, Driver)>,
    pub(super) systemd_owns_sockets: bool,
    /// Default subnet; `None` if address allocation is off.
    pub(super) subnet: Option<Cidr>,
    pub(super) data_dir: PathBuf,
}

/// Starts the standby process with copies of the sockets. The process becomes active when its standard input is closed,
/// and ends when [`end`] is called.
pub(super) fn start(argument: Argument, run_dir: &Path) -> std::io::Result<Child> {
    let mut command = Command::new(std::env::current_exe()?);
    command.arg(COMMAND).arg(serde_json::to_string(&argument)?);
    // SAFETY: between fork and exec only setsid and fcntl are called.
    unsafe {
        command.pre_exec(move || {
            nix::unistd::setsid()?;
            for (fd, _) in &argument.sockets {
                if libc::fcntl(*fd, libc::F_SETFD, 0) < 0 {
                    return Err(std::io::Error::last_os_error());
                }
            }
            Ok(())
        });
    }
    let child = command.stdin(Stdio::piped()).spawn()?;
    STANDBY.write_pid_file(run_dir, child.id())?;
    Ok(child)
}

/// Returns whether a standby process is running.
pub fn is_running(run_dir: &Path) -> bool {
    STANDBY.pid(run_dir).is_some()
}

/// Ends the standby process of an earlier daemon, if any.
pub fn end(run_dir: &Path) {
    STANDBY.end(run_dir);
}

/// Main function of the standby process. `systemd_listens` returns whether systemd still listens at sockets that it
/// passed to the daemon.
///
/// # Errors
/// Fails if the arguments are not those of [`start`], or if the runtime or a socket fails.
pub fn run(args: &[String], systemd_listens: fn() -> bool) -> anyhow::Result<()> {
    STANDBY.set_process_name();
    let argument: Argument = serde_json::from_str(args.get(1).map_or("", String::as_str))
        .with_context(|| format!("{COMMAND}: invalid argument; the daemon starts this by itself"))?;
    // Blocks until the daemon has ended, for whatever reason.
    let _ = std::io::stdin().read_to_end(&mut Vec::new());
    if argument.systemd_owns_sockets && systemd_listens() {
        // systemd starts the daemon when Docker calls.
        return Ok(());
    }
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    runtime.block_on(async {
        let plugin = Arc::new(Plugin {
            backend: StandbyBackend::new(argument.subnet, &argument.data_dir),
            docker: String::new(),
            drivers: Vec::new(),
            networks: Networks::load(argument.data_dir.join(FILE_NAME)),
            v2_multicast: None,
            container_dns: ContainerDns::default(),
        });
        for (fd, driver) in argument.sockets {
            // SAFETY: the daemon has passed this descriptor for this process only.
            let listener = unsafe { OwnedFd::from_raw_fd(fd) };
            let listener = Listener::inherited(listener.into())?;
            let router = server::router(plugin.clone(), driver);
            tokio::spawn(serve(listener, router, std::future::pending()));
        }
        std::future::pending().await
    })
}
