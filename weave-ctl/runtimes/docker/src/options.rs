//! Launch options of the Docker network plugins and of the Docker API proxy.

use std::path::{Path, PathBuf};

use weave_docker_client::tls::TlsOptions;
use weave_types::paths::Paths;

use crate::EngineUrl;
use crate::listen_address::ListenAddress;

/// Default name of the socket of the driver `weave`, in Docker's directory for plugins.
pub const SOCKET: &str = "weave.sock";
/// Default name of the socket of the driver `weavemesh`.
pub const MESH_SOCKET: &str = "weavemesh.sock";

/// Launch options that concern Docker.
#[derive(Clone, Debug)]
pub struct DockerSettings {
    /// Address of the Docker engine; `None` if Docker is not used.
    pub api: Option<EngineUrl>,
    /// Network plugins; `None` if they are disabled.
    pub plugin: Option<PluginOptions>,
    /// API proxy, and options for the containers that it attaches.
    pub proxy: ProxyOptions,
    /// Name of Docker's bridge.
    pub bridge: String,
    /// Whether a supervisor restarts the daemon.
    pub managed: bool,
    /// Whether a standby process keeps the containers' DNS sockets when the daemon ends.
    pub standby: bool,
    /// Directories for state and run-time files.
    pub paths: Paths,
}

/// Options of the Docker network plugins.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PluginOptions {
    /// Whether the user has requested the plugin explicitly, in which case a failure to start it
    /// ends the daemon.
    pub asked: bool,
    /// Socket of the driver `weave`, or of the managed plugin.
    pub socket: Option<PathBuf>,
    /// Socket of the driver `weavemesh`.
    pub mesh_socket: Option<PathBuf>,
    /// `Some` if the daemon runs as a managed plugin of Docker (v2); the value is whether multicast
    /// is routed.
    pub v2_multicast: Option<bool>,
}

/// Returns the name of a driver, derived from its socket.
#[must_use]
pub(crate) fn driver_name(socket: Option<&Path>) -> String {
    let stem = socket.and_then(Path::file_stem);
    stem.map(|stem| stem.to_string_lossy().into_owned())
        .unwrap_or_default()
}

/// Activation of an optional part of the daemon.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum ActivationMode {
    #[default]
    Off,
    /// Enabled by default: started as soon as possible, errors are logged.
    IfPossible,
    /// Requested by the user: errors end the daemon.
    Asked,
}

/// Options of the Docker API proxy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProxyOptions {
    pub run: ActivationMode,
    /// Listen addresses, each with the text that the user gave.
    pub places: Vec<(String, ListenAddress)>,
    /// TLS options for TCP listeners.
    pub tls: Option<TlsOptions>,
    /// Value of `--hostname-from-label`; empty for none.
    pub hostname_label: String,
    /// Value of `--hostname-match`, a valid regular expression.
    pub hostname_match: String,
    /// Value of `--hostname-replacement`.
    pub hostname_replacement: String,
    /// Show the weave address in replies to `docker inspect`.
    pub rewrite_inspect: bool,
    /// Attach containers that do not request an address.
    pub default_ipalloc: bool,
    /// Write addresses into the containers' hosts files.
    pub rewrite_hosts: bool,
    /// Route multicast through the weave interface.
    pub multicast_route: bool,
    /// Register names and set nameservers.
    pub dns: bool,
    /// Messages to show to the user.
    pub notes: Vec<String>,
}
