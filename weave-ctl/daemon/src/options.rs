//! Validated launch options of the daemon.

use std::net::{IpAddr, SocketAddrV4};
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use weave_dns::server::PORT;
pub use weave_docker::options::{PluginOptions, ProxyOptions, Run};
pub use weave_host::policy::{Options as PolicyOptions, POLICY_DIR};
use weave_ipam::mode::InitMode;
use weave_mesh::crypto::Password;
use weave_net::firewall::Traffic;
use weave_overlay::fastdp::esp::KeyLifetime;
use weave_overlay::fastdp::xdp::XdpPolicy;
use weave_types::address::{Cidr, IpNetwork};
use weave_types::ipv6_range::Ipv6Range;
use weave_types::name::PeerName;
use weave_types::paths::Paths;
use weave_types::trusted::TrustedSubnets;

use crate::saved_password::SavedPassword;

/// All launch options.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LaunchOptions {
    /// Peer name; `None` to derive it from the bridge or the machine (control.md 8.2).
    pub name: Option<PeerName>,
    /// Nickname; defaults to the host name.
    pub nickname: String,
    /// Listen address of the mesh; `None` for all addresses.
    pub host: Option<IpAddr>,
    /// TCP port of the mesh. The overlays use the same and the next UDP port.
    pub port: u16,
    /// Initial peers as the user wrote them.
    pub peers: Vec<String>,
    /// Use the saved peers; `peers` is then empty.
    pub resume: bool,
    /// Whether a supervisor restarts the daemon with the same options.
    pub managed: bool,
    /// Identifier of the `weave launch` invocation, passed again at each restart.
    pub launch: Option<String>,
    /// Whether a standby process holds the sockets, and answers Docker while the daemon is not running.
    pub standby: bool,
    /// Connect to peers that other peers report.
    pub discovery: bool,
    /// Maximum number of connections; 0 for no limit.
    pub conn_limit: usize,
    /// Name of the weave bridge.
    pub bridge: String,
    pub mtu: Mtu,
    /// Back end of the fast path.
    pub datapath: weave_overlay::backend::Choice,
    /// XDP mode on underlay interfaces.
    pub xdp: XdpPolicy,
    /// Disable the fast path.
    pub no_fastdp: bool,
    /// Drop frames that containers send from addresses not assigned to them.
    pub spoof_check: bool,
    /// Give new containers veth pairs, even if the kernel has netkit.
    pub no_netkit: bool,
    /// Give packets between hosts the DSCP of the containers' packets.
    pub copy_dscp: bool,
    /// Pass all packets of the fast path through the host's stack.
    pub no_direct: bool,
    /// Let pods choose their addresses by an annotation.
    pub ip_annotation: bool,
    /// Other hosts may ask for flows and probes, although the network has no password.
    pub allow_inspection: bool,
    /// Use the password in the Secret of the Kubernetes cluster.
    pub follows_secret: bool,
    /// Network policy.
    pub policy: PolicyOptions,
    /// Whether encrypted connections use sleeve only.
    pub no_esp: bool,
    /// Limits after which the keys of ESP are replaced.
    pub key_lifetime: KeyLifetime,
    /// Do not masquerade traffic from outside to containers of this host.
    pub no_masq_local: bool,
    /// Password that encrypts traffic between peers; never empty.
    /// The daemon takes it at its start, which leaves `None` here.
    pub password: Option<Password>,
    /// Whether the host must have a key, or must not; `None` if it takes one when its network moves to keys.
    pub host_key: Option<bool>,
    /// Location in which the password is kept for the next start.
    pub saved_password: SavedPassword,
    /// Networks in which only the control connection is encrypted.
    pub trusted_subnets: TrustedSubnets,
    /// Networks behind this host (containers, virtual machines) in which peers run that may use the mesh ports.
    pub peers_behind: TrustedSubnets,
    /// Address allocation; `None` if disabled.
    pub ipam: Option<IpamOptions>,
    /// WeaveDNS; `None` if disabled.
    pub dns: Option<DnsOptions>,
    /// Docker's API endpoint; empty if Docker is not used.
    pub docker_api: String,
    /// Docker network plugins; `None` if disabled.
    pub plugin: Option<PluginOptions>,
    /// Settings of the Kubernetes node; `None` on other hosts.
    pub kubernetes: Option<weave_kube::settings::Settings>,
    /// Name of Docker's bridge.
    pub docker_bridge: String,
    /// Docker API proxy, and options for containers it attaches.
    pub proxy: ProxyOptions,
    /// Listen addresses of the control API; empty for none.
    pub http_addr: String,
    /// Listen addresses of the read-only API; empty for none.
    pub status_addr: String,
    /// Listen addresses for metrics; empty for none.
    pub metrics_addr: String,
    pub log_level: tracing::level_filters::LevelFilter,
    /// Directories for state and run-time files; absolute.
    pub paths: Paths,
}

impl LaunchOptions {
    /// Returns the container traffic that the host's firewall must let pass, as far as the options determine it.
    #[must_use]
    pub fn traffic(&self) -> Traffic {
        let port = |dns: &DnsOptions| dns.listen.map_or(PORT, |listen| listen.port());
        Traffic {
            bridge: self.bridge.clone(),
            dns: self.dns.as_ref().map(port),
            ..Traffic::default()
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
    /// Address range of the whole network.
    pub range: Cidr,
    /// Whether the range is the default. The default range must not overlap a route of the host.
    pub range_is_default: bool,
    /// Range of the IPv6 addresses that the allocated addresses imply; `None` for IPv4 only.
    pub ipv6: Option<Ipv6Range>,
    /// Subnet for containers that request no other; overlaps the range.
    pub default_subnet: Cidr,
    /// Method by which the first address ring is created.
    pub init: InitMode,
    /// Time after which a majority of peers reclaims the addresses of an unreachable peer; `None` for never.
    pub reclaim_after: Option<Duration>,
}

impl IpamOptions {
    /// Returns the address range, followed by the IPv6 prefix if there is one.
    pub fn ranges(&self) -> impl Iterator<Item = IpNetwork> {
        let prefix = self.ipv6.map(|range| range.prefix().into());
        std::iter::once(self.range.into()).chain(prefix)
    }
}

/// MTU inside containers.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Mtu {
    /// Derived from the underlay interfaces.
    #[default]
    Auto,
    /// Fixed MTU in bytes, 576..=65535.
    Bytes(u16),
}

/// The value of `--mtu` is invalid. The message lists the expected values.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("auto, or a number of bytes from 576 to 65535")]
pub struct InvalidMtu;

impl FromStr for Mtu {
    type Err = InvalidMtu;

    /// Parses `auto`, `0` (the same), or a number of bytes.
    fn from_str(text: &str) -> Result<Self, InvalidMtu> {
        match text.parse() {
            _ if text == "auto" => Ok(Self::Auto),
            Ok(0) => Ok(Self::Auto),
            Ok(bytes @ 576..) => Ok(Self::Bytes(bytes)),
            _ => Err(InvalidMtu),
        }
    }
}

/// Options of WeaveDNS.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DnsOptions {
    /// Local domain with its final dot, in the user's letter case.
    pub domain: String,
    /// Listen address; `None` for the addresses that containers can reach.
    pub listen: Option<SocketAddrV4>,
    /// Whether the server leaves port 53 to other programs. The daemon decides that at its start.
    pub is_redirected: bool,
    /// TTL of answers, in seconds.
    pub ttl: u32,
    /// Time limit for upstream servers.
    pub fallback_timeout: Duration,
    /// File with the upstream servers; `None` for none.
    pub resolv_conf: Option<PathBuf>,
    /// File given with `--resolv-conf` if it does not exist; the host's file is used instead.
    pub absent_resolv_conf: Option<PathBuf>,
}
