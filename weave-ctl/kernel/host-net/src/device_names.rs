//! Names of devices that other crates or Docker create, and that the bridge and the firewall must
//! recognise.

/// Name prefix of the host ends of the network plugin's interfaces.
pub const PLUGIN_HOST_END: &str = "vethwl";
/// Name of the bridge that Docker shares among the containers of all plugin networks. The Docker
/// network that owns this bridge has the same name.
pub const GWBRIDGE: &str = "docker_gwbridge";
/// Name prefix of the two ports through which a Kubernetes node probes its bridge.
pub const PROBE_END: &str = "vethwe-probe";
