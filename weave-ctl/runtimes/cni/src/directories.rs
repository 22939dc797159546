//! Files of the plugin on a host.

use std::path::Path;

/// Default directory of the plugins.
pub const BIN_DIR: &str = "/opt/cni/bin";
/// Default directory of the network configurations.
pub const CONF_DIR: &str = "/etc/cni/net.d";
/// Name of weave's network configuration.
pub const CONFIG: &str = "10-weave.conflist";
/// Plugin of the CNI project that publishes ports.
pub const PORTMAP: &str = "portmap";

/// CNI version in the network configuration that Weave Net writes.
pub const WEAVE_NET_VERSION: &str = "0.3.0";

/// Default of podman's `netavark_plugin_dirs`.
const NETAVARK_DIRS: [&str; 4] = [
    "/usr/local/libexec/netavark",
    "/usr/libexec/netavark",
    "/usr/local/lib/netavark",
    "/usr/lib/netavark",
];

/// Returns whether weave's network configuration is in use and needs the `portmap` plugin, but that
/// plugin is not installed.
#[must_use]
pub fn missing_portmap() -> bool {
    // The DaemonSet mounts the node's directories below /host.
    ["/host", ""].into_iter().any(is_portmap_missing_below)
}

fn is_portmap_missing_below(root: &str) -> bool {
    let Ok(config) = std::fs::read_to_string(format!("{root}{CONF_DIR}/{CONFIG}")) else {
        // A runtime cannot use a configuration that root cannot read.
        return false;
    };
    let plugins: Vec<_> = std::fs::read_dir(format!("{root}{BIN_DIR}"))
        .into_iter()
        .flatten()
        .flatten()
        .map(|entry| entry.file_name().to_string_lossy().into_owned())
        .collect();
    let has = |name: &str| plugins.iter().any(|plugin| plugin == name);

    // The configuration may exist without being used: Weave Net always installs it, and podman 5
    // only needs the program. In those cases, assume that it is unused if only weave's own plugins
    // are installed, since a CNI runtime would need others too, such as `loopback`.
    let is_for_netavark = NETAVARK_DIRS
        .iter()
        .any(|directory| Path::new(&format!("{root}{directory}/weave")).exists());
    let is_unused = (is_for_netavark || config.contains(WEAVE_NET_VERSION))
        && plugins.iter().all(|name| name.starts_with("weave-"));

    config.contains(PORTMAP) && has("weave-net") && !has(PORTMAP) && !is_unused
}
