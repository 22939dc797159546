//! Options of Docker's network plugins (cli.md 5), and the wait for their network.

use std::path::PathBuf;
use std::time::Duration;

use weave_client::output::progress;
use weave_config::Config;
use weave_daemon::options::{LaunchOptions, PluginOptions};
use weave_docker::EngineUrl;
use weave_docker::network;
use weave_docker::options::{MESH_SOCKET, SOCKET};

use crate::{Env, note};

/// Time limit for Docker to create the network `weave`.
const NETWORK_TIMEOUT: Duration = Duration::from_secs(30);
/// Interval between checks of whether the network exists.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Checks the options; `None` if the plugins are disabled.
pub(super) fn checked(
    config: &Config,
    docker_api: Option<&EngineUrl>,
    env: &Env,
) -> Option<PluginOptions> {
    let v2 = config.plugin_v2;
    if !v2 && !config.plugin.unwrap_or(docker_api.is_some()) {
        return None;
    }

    let options = PluginOptions {
        asked: v2 || config.plugin == Some(true),
        socket: socket_path(config.plugin_socket.as_deref(), SOCKET, env),
        mesh_socket: if v2 {
            None
        } else {
            socket_path(config.plugin_mesh_socket.as_deref(), MESH_SOCKET, env)
        },
        v2_multicast: v2.then_some(config.plugin_v2_multicast),
    };

    (options.socket.is_some() || options.mesh_socket.is_some()).then_some(options)
}

/// Returns the path of a plugin's socket. An empty option turns the socket off.
fn socket_path(given: Option<&str>, default: &str, env: &Env) -> Option<PathBuf> {
    match given {
        Some("") => None,
        Some(given) => Some(given.into()),
        None => Some(env.plugin_dir.join(default)),
    }
}

/// Waits for Docker's network `weave`, so that `docker run --net=weave` works right after the
/// launch.
///
/// Normally the daemon waits for the network before it reports that it is ready. Under systemd it
/// cannot, because at boot Docker waits for the daemon, so the command waits instead.
pub(super) async fn wait_for_docker_network(options: &LaunchOptions) {
    let has_network_driver = options
        .plugin
        .as_ref()
        .is_some_and(|plugin| plugin.mesh_socket.is_some());
    let Some(docker_api) = options.docker_api.as_ref().filter(|_| has_network_driver) else {
        return;
    };

    let created = tokio::time::timeout(NETWORK_TIMEOUT, poll_network(docker_api));
    if created.await.is_err() {
        note(
            "WARNING: Docker has not created the network \"weave\" yet. If that lasts, 'weave doctor' says why.",
        );
    }
}

/// Returns once the network exists, or Docker turns out not to be running. In the latter case, the
/// daemon creates the network when Docker starts.
async fn poll_network(docker_api: &EngineUrl) {
    let mut is_announced = false;

    while let Ok(false) = network::exists(docker_api).await {
        if !is_announced {
            progress("Waiting for Docker to create the network \"weave\"...");
            is_announced = true;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
