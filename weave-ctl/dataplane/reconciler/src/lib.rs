//! The host's side of weave: devices, BPF programs, IPsec states and firewall rules. Tasks of this
//! crate make the kernel follow the commands of the node, tell the node what changes on the host,
//! and repair what other programs break.
//!
//! | task | waits for | does |
//! |---|---|---|
//! | the caller's loop, through [`PathDriver`] | nothing | heartbeats, sleeve's tables |
//! | samplers | nothing | tell the node of traffic on the fast path and on sleeve |
//! | worker, on its own thread | netlink, BPF | devices, ports, routes, tunnels, maps |
//! | firewall | `nft`, `iptables`, `firewall-cmd` | rules |
//! | multicast | netlink, namespaces | finds the groups of the containers |
//! | policy | all of these | rules of network policy |

mod admission;
mod commands;
mod devices;
mod dns;
mod driver;
mod drops;
mod esp;
mod exposure;
mod external;
mod failures;
mod fast_path;
mod firewall;
mod firewall_tasks;
mod gateways;
mod handle;
mod handovers;
mod host_resolver;
mod isolation;
mod lease;
mod multicast;
mod overlays;
mod own_thread;
pub mod policy;
mod port_info;
mod ports;
mod repairs;
mod report;
mod routes;
mod secondary;
mod shared;
mod start;
mod streams;
mod tunnels;
mod worker;

pub use admission::request::{Admission, AdmissionError, PendingInterface};
pub use driver::PathDriver;
pub use firewall::traffic_rules::TrafficRules;
pub use handle::HostHandle;
pub use repairs::{RepairLog, Repairs};
pub use start::{GuardedHost, PreparedHost, RunningHost};
use weave_firewall::AcceptedTraffic;
use weave_types::address::Cidr;
use weave_types::ipv6_range::Ipv6Range;
use weave_types::name::PeerName;
use weave_types::paths::Paths;

/// Settings of the host, from the launch options of the same names.
#[derive(Debug, Clone)]
pub struct Config {
    /// Options as the user has set them.
    pub options: std::sync::Arc<weave_config::Config>,
    /// Peer name, which is also the MAC address of the bridge.
    pub name: PeerName,
    /// Whether weave works with Docker on this host.
    pub uses_docker: bool,
    /// Whether this host is a Kubernetes node.
    pub is_kubernetes: bool,
    /// Whether this host has started with a host key, and so need not behave like Weave Net.
    pub has_host_key: bool,
    /// Overlay MTU in bytes; `None` to derive it from the underlay.
    pub mtu: Option<u32>,
    /// Address range of the whole cluster; `None` without address allocation.
    pub range: Option<Cidr>,
    /// Range of the containers' IPv6 addresses; `None` for IPv4 only.
    pub ipv6: Option<Ipv6Range>,
    /// Container traffic that the host's firewall must let pass, as far as the options determine
    /// it.
    pub traffic: AcceptedTraffic,
    /// Port of WeaveDNS to which queries for port 53 are redirected; `None` if it needs no such
    /// rules.
    pub dns_redirect: Option<u16>,
    /// Unprivileged user who occupies sleeve's UDP port.
    pub udp_port_user: Option<u32>,
    /// Whether traffic between hosts is encrypted.
    pub is_encrypted: bool,
    /// Whether the previous daemon had a password that this one doesn't accept.
    pub has_new_password: bool,
    /// Settings of network policy.
    pub policy: policy::HostPolicyOptions,
    /// Directories for state, runtime files and BPF pins.
    pub paths: Paths,
}

impl Config {
    /// Returns the UDP port on which this host receives VXLAN. Only the device for that port floods
    /// frames of unknown destination; otherwise they would be sent twice.
    fn vxlan_port(&self) -> u16 {
        self.options.port.wrapping_add(1)
    }
}
