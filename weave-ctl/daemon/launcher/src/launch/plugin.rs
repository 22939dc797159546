//! Options of Docker's network plugins (cli.md 5).

use weave_config::Config;
use weave_daemon::options::PluginOptions;
use weave_docker::options::{MESH_SOCKET, SOCKET};

use crate::Env;

/// Checks the options; `None` if the plugins are disabled.
pub(super) fn checked(config: &Config, docker_api: &str, env: &Env) -> Option<PluginOptions> {
    let v2 = config.plugin_v2;
    if !v2 && !config.plugin.unwrap_or(!docker_api.is_empty()) {
        return None;
    }
    let path = |given: &Option<String>, default: &str| match given.as_deref() {
        Some("") => None,
        Some(given) => Some(given.into()),
        None => Some(env.plugin_dir.join(default)),
    };
    let options = PluginOptions {
        asked: v2 || config.plugin == Some(true),
        socket: path(&config.plugin_socket, SOCKET),
        mesh_socket: if v2 {
            None
        } else {
            path(&config.plugin_mesh_socket, MESH_SOCKET)
        },
        v2_multicast: v2.then_some(config.plugin_v2_multicast),
    };
    (options.socket.is_some() || options.mesh_socket.is_some()).then_some(options)
}
