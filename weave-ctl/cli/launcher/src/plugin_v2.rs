//! `weave plugin-v2-launch`: entrypoint of the managed Docker plugin (control.md 4.10). Determines
//! the daemon's options and then becomes the daemon.
//!
//! On its first start, the plugin asks Docker for the swarm's managers and uses them as its peers.
//! Later starts resume the saved peers. Other settings come from the plugin's environment
//! variables.

use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use weave_docker::service::RESTART_SENTINEL;
use weave_docker_client::EngineUrl;
use weave_docker_client::system::{self, EngineInfo, Swarm};
use weave_http::CONTROL_SOCKET;
use weave_membership::roster::token::is_address;

use super::launch::DEFAULT_RANGE;
use super::launch::range::{HostStanding, check_routes};
use super::{Env, Outcome, block_on, need_root, note};

/// Name of the command. Only the plugin's entry point uses it, so the help does not mention it.
pub(super) const COMMAND: &str = "plugin-v2-launch";
/// Marker file that shows that the daemon has already run with the swarm's hosts as its peers. If
/// it exists, the saved peers are used, because Docker's API does not answer while Docker is
/// starting its plugins.
const SENTINEL: &str = "/restart.sentinel";
/// Data directory, below the root of the host.
const DATA_DIR: &str = "var/lib/weave";
/// Run directory, below the root of the host.
const RUN_DIR: &str = "run/weave";
/// Time limit for Docker's information about the swarm.
const TIMEOUT: Duration = Duration::from_secs(5);

/// Whether the plugin has run on this host before.
#[derive(Clone, Copy, PartialEq, Eq)]
enum PluginStart {
    First,
    Again,
}

/// Returns the addresses of the swarm's managers on other hosts.
fn peers(swarm: &Swarm) -> Vec<String> {
    swarm
        .remote_managers
        .iter()
        .filter_map(|manager| manager.addr.rsplit_once(':').map(|(host, _)| host))
        .map(|host| host.trim_matches(['[', ']']))
        .filter(|host| *host != swarm.node_addr && is_address(host))
        .map(str::to_owned)
        .collect()
}

pub(crate) fn launch() -> Outcome {
    need_root()?;
    let lookup = weave_client::env::variable;
    let root = PathBuf::from(lookup("HOST_ROOT").unwrap_or_else(|| "/host".to_owned()));
    let range = lookup("IPALLOC_RANGE").unwrap_or_else(|| DEFAULT_RANGE.to_owned());
    mount_proc_sys(&root);
    std::fs::create_dir_all(root.join(RUN_DIR)).map_err(cannot_start)?;

    let start = if Path::new(SENTINEL).exists() {
        PluginStart::Again
    } else {
        PluginStart::First
    };
    let mut paths = Env::from_process().paths;
    paths.data_dir = root.join(DATA_DIR);
    let info = block_on(async {
        check_routes(&range, HostStanding::of(&paths)).await?;
        if start == PluginStart::Again {
            Ok(Some(EngineInfo::default()))
        } else {
            Ok(info().await)
        }
    })?;

    let has_info = info.is_some();
    let args = arguments(&root, &range, start, &info.unwrap_or_default(), lookup);

    let program = std::env::current_exe().map_err(cannot_start)?;
    let mut daemon = Command::new(program);
    if has_info {
        daemon.env(RESTART_SENTINEL, SENTINEL);
    }
    Err(cannot_start(daemon.args(args).exec()))
}

fn cannot_start(error: std::io::Error) -> crate::Failure {
    failure!("cannot start the daemon: {error}")
}

/// Mounts the host's `/proc/sys`, because Docker mounts it read-only into plugins.
fn mount_proc_sys(root: &Path) {
    let from = root.join("proc/sys");
    let none = None::<&str>;
    let mounted = nix::mount::mount(
        Some(&from),
        "/proc/sys",
        none,
        nix::mount::MsFlags::MS_BIND,
        none,
    );

    if let Err(error) = mounted {
        let from = from.display();
        note(&format!(
            "WARNING: cannot mount {from} over /proc/sys: {error}"
        ));
    }
}

async fn info() -> Option<EngineInfo> {
    let response =
        tokio::time::timeout(TIMEOUT, system::info(&EngineUrl::from_environment())).await;
    let why = match response {
        Ok(Ok(info)) => return Some(info),
        Ok(Err(why)) => why.to_string(),
        Err(_) => "no answer".to_owned(),
    };

    note(&format!(
        "WARNING: cannot get the swarm's hosts from Docker, so this host connects to no peers: {why}"
    ));
    None
}

fn arguments(
    root: &Path,
    range: &str,
    start: PluginStart,
    info: &EngineInfo,
    lookup: impl Fn(&str) -> Option<String>,
) -> Vec<String> {
    #[expect(clippy::disallowed_methods, reason = "a nickname is optional")]
    let nickname = std::fs::read_to_string(root.join("etc/hostname")).unwrap_or_default();
    let nickname = [info.name.as_str(), nickname.trim()]
        .into_iter()
        .find(|name| !name.is_empty());

    let http_addr = lookup("WEAVE_HTTP_ADDR").unwrap_or_else(|| "127.0.0.1:6784".to_owned());
    // The plugin has a run directory of its own, so add a socket where the host's commands look.
    let socket = root.join(RUN_DIR).join(CONTROL_SOCKET);
    let http_addr = format!("{http_addr},{}", socket.display());
    let log_level = lookup("LOG_LEVEL").unwrap_or_else(|| "info".to_owned());

    let mut args = vec![
        "launch".to_owned(),
        "--foreground".to_owned(),
        flag("port", "6783"),
        flag("http-addr", &http_addr),
        flag("log-level", &log_level),
        flag("ipalloc-range", range),
        flag("data-dir", &root.join(DATA_DIR).display().to_string()),
        flag("docker-api", ""),
        flag("plugin-v2", "true"),
        flag("plugin-mesh-socket", ""),
    ];
    if let Some(nickname) = nickname {
        args.push(flag("nickname", nickname));
    }
    if lookup("WEAVE_MULTICAST").is_some() {
        args.push(flag("plugin-v2-multicast", "true"));
    }

    args.push("--no-dns".to_owned());
    // After a restart, reconnect to the peers that the last run has saved.
    if start == PluginStart::Again {
        args.push("--resume".to_owned());
    }

    args.extend(
        lookup("EXTRA_ARGS")
            .unwrap_or_default()
            .split_whitespace()
            .map(str::to_owned),
    );
    args.extend(peers(&info.swarm));
    args
}

fn flag(name: &str, value: &str) -> String {
    format!("--{name}={value}")
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use serde_json::json;

    use super::*;

    fn vars(name: &str) -> Option<String> {
        match name {
            "WEAVE_MULTICAST" => Some("1".to_owned()),
            "EXTRA_ARGS" => Some("--conn-limit 3  --no-discovery".to_owned()),
            _ => None,
        }
    }

    #[test]
    fn arguments_for_the_daemon() {
        // Response of Docker 20.10 on a worker.
        let info: EngineInfo = serde_json::from_value(json!({"ID": "e", "DockerRootDir": "/d", "Name": "h2", "Swarm": {"NodeAddr": "172.30.0.2",
            "RemoteManagers": [{"NodeID": "x", "Addr": "172.30.0.1:2377"}, {"NodeID": "y", "Addr": "172.30.0.2:2377"}]}}))
        .unwrap();
        let root = Path::new("/nowhere");

        let args = arguments(root, "10.40.0.0/16", PluginStart::First, &info, vars);
        let line = args.join(" ");
        for part in [
            "launch --foreground --port=6783 ",
            " --http-addr=127.0.0.1:6784,/nowhere/run/weave/control.sock ",
            " --data-dir=/nowhere/var/lib/weave ",
            " --ipalloc-range=10.40.0.0/16 ",
            " --nickname=h2 --plugin-v2-multicast=true --no-dns --conn-limit 3 --no-discovery 172.30.0.1",
        ] {
            assert!(line.contains(part), "{line}");
        }

        let restarted = arguments(
            root,
            "10.40.0.0/16",
            PluginStart::Again,
            &EngineInfo::default(),
            |_| None,
        )
        .join(" ");
        assert!(restarted.ends_with(" --no-dns --resume"), "{restarted}");

        let none: Swarm = serde_json::from_value(json!({"RemoteManagers": null})).unwrap();
        assert!(peers(&none).is_empty());
    }
}
