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

/// Returns whether the network configuration needs [`PORTMAP`], and the directory of weave's plugin lacks it.
#[must_use]
pub fn missing_portmap() -> bool {
    // The DaemonSet mounts the node's directories below /host.
    ["/host", ""].into_iter().any(|root| {
        let config = std::fs::read_to_string(format!("{root}{CONF_DIR}/{CONFIG}")).unwrap_or_default();
        let has = |name| Path::new(&format!("{root}{BIN_DIR}")).join(name).exists();
        config.contains(PORTMAP) && has("weave-net") && !has(PORTMAP)
    })
}
