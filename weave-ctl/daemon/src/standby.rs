//! Standby process (`weave plugin-standby`) that answers Docker at the plugin sockets while the daemon is not running.
//! The daemon starts the process and passes copies of the sockets; the process sleeps until its standard input is
//! closed, which happens when the daemon ends.

use std::io::Read as _;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd, RawFd};
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use weave_api::http::{Listener, serve};
use weave_docker::plugin::container_dns::ContainerDns;
use weave_docker::plugin::driver::{Context, Driver, Plugin, Scope};
use weave_docker::plugin::options::{FILE_NAME, Networks};
use weave_docker::plugin::server;
use weave_docker::plugin::standby::StandbyBackend;
use weave_net::Netlink;
use weave_types::address::Cidr;

use crate::helper_process::HelperProcess;

/// Hidden subcommand, called by the daemon only.
pub const COMMAND: &str = "plugin-standby";
/// Command-line argument that tells the standby process that systemd owns the sockets.
const SYSTEMD: &str = "systemd";
const STANDBY: HelperProcess = HelperProcess {
    process: c"weave-standby",
    pid_file: "weave-standby.pid",
};

/// Starts the standby process with copies of the sockets. The process becomes active when its standard input is closed,
/// and ends when [`end`] is called.
pub(crate) fn start(
    sockets: &[(OwnedFd, Driver)],
    systemd_owns_sockets: bool,
    subnet: Option<Cidr>,
    run_dir: &Path,
    data_dir: &Path,
) -> std::io::Result<Child> {
    let mut command = Command::new(std::env::current_exe()?);
    let subnet = subnet.map(|subnet| subnet.to_string()).unwrap_or_default();
    let owner = if systemd_owns_sockets { SYSTEMD } else { "weave" };
    command.arg(COMMAND).arg(owner).arg(subnet).arg(data_dir);
    let mut inherited: Vec<RawFd> = Vec::new();
    for (socket, driver) in sockets {
        let fd = socket.as_raw_fd();
        let if_cluster_store = driver.scope == Scope::GlobalIfClusterStore;
        command.arg(format!(
            "{fd}:{}:{}:{}",
            u8::from(if_cluster_store),
            u8::from(driver.ipam),
            driver.name
        ));
        inherited.push(fd);
    }
    // SAFETY: between fork and exec only setsid and fcntl are called.
    unsafe {
        command.pre_exec(move || {
            nix::unistd::setsid()?;
            for fd in &inherited {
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
    let failed = |what: &str| anyhow::anyhow!("{COMMAND}: {what}; the daemon starts this by itself");
    STANDBY.set_process_name();
    let [_, owner, subnet, data_dir, sockets @ ..] = args else {
        return Err(failed("too few arguments"));
    };
    let sockets: Option<Vec<(RawFd, Driver)>> = sockets.iter().map(|text| parse_socket(text)).collect();
    let sockets = sockets.ok_or_else(|| failed("invalid arguments"))?;
    // Blocks until the daemon has ended, for whatever reason.
    let _ = std::io::stdin().read_to_end(&mut Vec::new());
    if owner == SYSTEMD && systemd_listens() {
        // systemd starts the daemon when Docker calls.
        return Ok(());
    }
    let data_dir = Path::new(data_dir);
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    runtime.block_on(async {
        let plugin = Plugin::new(Context {
            backend: StandbyBackend::new(subnet.parse().ok(), data_dir),
            nl: Netlink::current().await?,
            bridge: String::new(),
            docker: String::new(),
            drivers: Vec::new(),
            networks: Networks::load(data_dir.join(FILE_NAME)),
            v2_multicast: None,
            container_dns: ContainerDns::default(),
        });
        let mut serving = Vec::new();
        for (fd, driver) in sockets {
            // SAFETY: the daemon has passed this descriptor for this process only.
            let listener = unsafe { OwnedFd::from_raw_fd(fd) };
            let listener = Listener::inherited(listener.into()).map_err(|e| failed(&e.to_string()))?;
            let router = server::router(plugin.clone(), driver);
            serving.push(tokio::spawn(serve(listener, router, std::future::pending())));
        }
        for task in serving {
            let _ = task.await;
        }
        Ok(())
    })
}

/// Parses `FD:SCOPE:IPAM:NAME`. `SCOPE` is 1 for [`Scope::GlobalIfClusterStore`]; `IPAM` is 1 for an IPAM driver.
fn parse_socket(text: &str) -> Option<(RawFd, Driver)> {
    let mut parts = text.splitn(4, ':');
    let mut next = || parts.next();
    let (fd, if_cluster_store, ipam, name) = (next()?.parse().ok()?, next()?, next()?, next()?);
    let scope = if if_cluster_store == "1" {
        Scope::GlobalIfClusterStore
    } else {
        Scope::Local
    };
    let driver = Driver {
        name: name.to_owned(),
        scope,
        ipam: ipam == "1",
    };
    Some((fd, driver))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn socket_arguments_are_parsed() {
        let (fd, driver) = parse_socket("7:0:1:weavemesh").unwrap();
        assert_eq!((fd, driver.scope, driver.ipam), (7, Scope::Local, true));
        assert_eq!(driver.name, "weavemesh");
        assert_eq!(parse_socket("7:1:0:a:b").unwrap().1.name, "a:b");
        assert!(parse_socket("7:1:0").is_none() && parse_socket("x:1:0:a").is_none());
    }
}
