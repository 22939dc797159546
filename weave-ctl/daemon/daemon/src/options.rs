//! Validated launch options of the daemon.

use std::net::SocketAddrV4;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use weave_dns_server::server::PORT;
use weave_docker::EngineUrl;
pub use weave_docker::options::{ActivationMode, PluginOptions, ProxyOptions};
use weave_firewall::AcceptedTraffic;
use weave_ipam::mode::InitMode;
use weave_mesh::crypto::Password;
pub use weave_reconciler::policy::HostPolicyOptions as PolicyOptions;
use weave_types::address::{Cidr, IpNetwork};
use weave_types::ipv6_range::Ipv6Range;
use weave_types::name::PeerName;
use weave_types::paths::Paths;

use crate::saved_password::SavedPassword;

/// The configuration, and what a launch derives from it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LaunchOptions {
    /// Options as the user has set them. Options that need no further parsing are only stored here.
    pub config: Arc<weave_config::Config>,
    /// Reason why the configuration file was rejected, if the daemon is running with its last valid
    /// content instead.
    pub file_error: Option<String>,
    /// Peer name; `None` to derive it from the bridge or the machine (control.md 8.2).
    pub name: Option<PeerName>,
    /// Nickname; defaults to the host name.
    pub nickname: String,
    /// Initial peers as the user wrote them.
    pub peers: Vec<String>,
    /// Use the saved peers, and those of the configuration.
    pub resume: bool,
    /// Whether a supervisor restarts the daemon with the same options.
    pub managed: bool,
    /// Identifier of the `weave launch` invocation, passed again at each restart.
    pub launch: Option<String>,
    /// Whether a standby process keeps the sockets open, and answers Docker while the daemon is not
    /// running.
    pub standby: bool,
    /// Use the password in the Secret of the Kubernetes cluster.
    pub follows_secret: bool,
    /// Network policy.
    pub policy: PolicyOptions,
    /// Password that encrypts traffic between peers; never empty. The daemon moves it out at
    /// startup, leaving `None` here.
    pub password: Option<Password>,
    /// Whether a host without a password or key accepts peers at any address.
    pub admits_strangers: bool,
    /// Whether the host must have a host key, or must not. With `None`, it adopts one when its
    /// cluster migrates to host keys.
    pub host_key: Option<bool>,
    /// Location in which the password is kept for the next start.
    pub saved_password: SavedPassword,
    /// Whether the saved password is no longer accepted. The daemon sets this when it starts.
    pub has_new_password: bool,
    /// Address allocation; `None` if disabled.
    pub ipam: Option<IpamOptions>,
    /// WeaveDNS; `None` if disabled.
    pub dns: Option<DnsOptions>,
    /// Docker's API endpoint; `None` if Docker is not used.
    pub docker_api: Option<EngineUrl>,
    /// Docker network plugins; `None` if disabled.
    pub plugin: Option<PluginOptions>,
    /// Settings of the Kubernetes node; `None` on other hosts.
    pub kubernetes: Option<weave_kube::settings::KubeSettings>,
    /// Docker API proxy, and options for containers it attaches.
    pub proxy: ProxyOptions,
    pub log_level: tracing::level_filters::LevelFilter,
    /// Directories for state and run-time files; absolute.
    pub paths: Paths,
}

impl LaunchOptions {
    /// Returns the container traffic that the host's firewall must let pass, as far as the options
    /// determine it.
    #[must_use]
    pub fn traffic(&self) -> AcceptedTraffic {
        AcceptedTraffic {
            bridge: self.config.weave_bridge.clone(),
            dns: self
                .dns
                .as_ref()
                .map(|dns| dns.listen.map_or(PORT, |listen| listen.port())),
            ..AcceptedTraffic::default()
        }
    }

    /// Returns the range of the containers' IPv6 addresses; `None` for IPv4 only.
    #[must_use]
    pub fn ipv6(&self) -> Option<Ipv6Range> {
        self.ipam.as_ref()?.ipv6
    }
}

/// Options of address allocation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IpamOptions {
    /// Address range of the whole cluster.
    pub range: Cidr,
    /// Whether the range is the default. The default range must not overlap a route of the host.
    pub range_is_default: bool,
    /// Range of the IPv6 addresses that the allocated addresses imply; `None` for IPv4 only.
    pub ipv6: Option<Ipv6Range>,
    /// Subnet for containers that request no other; overlaps the range.
    pub default_subnet: Cidr,
    /// Method by which the first address ring is created.
    pub init: InitMode,
}

impl IpamOptions {
    /// Returns the address range, followed by the IPv6 prefix if there is one.
    pub fn ranges(&self) -> impl Iterator<Item = IpNetwork> {
        let prefix = self.ipv6.map(|range| range.prefix().into());
        std::iter::once(self.range.into()).chain(prefix)
    }
}

/// Options of WeaveDNS.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DnsOptions {
    /// Local domain with its final dot, in the user's letter case.
    pub domain: String,
    /// Listen address; `None` for the addresses that containers can reach.
    pub listen: Option<SocketAddrV4>,
    /// Port that the server listens on if it leaves port 53 to other programs. The daemon decides
    /// this at startup.
    pub redirected_port: Option<u16>,
    /// TTL of answers, in seconds.
    pub ttl: u32,
    /// Time limit for upstream servers.
    pub fallback_timeout: Duration,
    /// File with the upstream servers; `None` for none.
    pub resolv_conf: Option<PathBuf>,
    /// File given with `--resolv-conf` if it does not exist; the host's file is used instead.
    pub absent_resolv_conf: Option<PathBuf>,
}
