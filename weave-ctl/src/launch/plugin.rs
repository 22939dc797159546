//! Options of Docker's network plugins (cli.md 5).

use std::path::Path;

use weave_daemon::options::PluginOptions;
use weave_docker::options::{MESH_SOCKET, SOCKET};
use weave_types::paths::absolute;

use super::flags::boolean;
use crate::Env;

/// Flags of `weave launch` about the plugins.
#[derive(Debug, Clone, Default, clap::Args)]
pub struct PluginArgs {
    /// Offer a network plugin to Docker: `docker run --net=weave` [default: on, with Docker]
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = boolean)]
    plugin: Option<bool>,
    /// Socket of the network driver `weave`; empty for none [default: /run/docker/plugins/weave.sock]
    #[arg(long, value_name = "PATH")]
    plugin_socket: Option<String>,
    /// Socket of the network and IPAM drivers `weavemesh`; empty for none [default:
    /// /run/docker/plugins/weavemesh.sock]
    #[arg(long, value_name = "PATH")]
    plugin_mesh_socket: Option<String>,
    /// Run as a Docker managed plugin, for swarm mode
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = boolean)]
    plugin_v2: Option<bool>,
    /// With --plugin-v2: route multicast in all networks of the plugin
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = boolean)]
    plugin_v2_multicast: Option<bool>,
}

/// Checks the flags; `None` if the plugins are disabled.
pub(super) fn checked(args: &PluginArgs, docker_api: &str, env: &Env) -> Option<PluginOptions> {
    let v2 = args.plugin_v2.unwrap_or(false);
    if !v2 && !args.plugin.unwrap_or(!docker_api.is_empty()) {
        return None;
    }
    let path = |given: &Option<String>, default: &str| match given.as_deref() {
        Some("") => None,
        Some(given) => Some(absolute(Path::new(given))),
        None => Some(env.plugin_dir.join(default)),
    };
    let options = PluginOptions {
        asked: v2 || args.plugin == Some(true),
        socket: path(&args.plugin_socket, SOCKET),
        mesh_socket: path(&args.plugin_mesh_socket, MESH_SOCKET).filter(|_| !v2),
        v2_multicast: v2.then(|| args.plugin_v2_multicast.unwrap_or(false)),
    };
    (options.socket.is_some() || options.mesh_socket.is_some()).then_some(options)
}
