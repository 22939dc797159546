//! Status report of the daemon, with the keys and the key order of Weave Net's JSON (control.md 3.4).
//!
//! Fields marked "extension" do not exist in Weave Net's report.
#![forbid(unsafe_code)]

pub mod fastdp;
pub(crate) mod health;
pub mod hosts;
pub mod network;
pub mod password;
pub mod policy;
pub mod service;
pub(crate) mod sleeve;
pub(crate) mod traffic;
pub mod v1;
pub mod waiting;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddrV6;

pub use fastdp::{FastDatapath, NextHop, Overlay, Program, Underlay, Xdp};
pub use health::{
    Attempt, ClockSkew, Collision, IpamConflict, LostAddress, Notice, OverlayInUse, Process, Remote, Repairs,
    RisingDrops, Unallowed,
};
use serde::{Deserialize, Serialize};
use serde_json::Value;
pub use sleeve::Sleeve;
pub use traffic::{Channel, Gossip, MapFill, MapRepairs, Traffic, Volume};
pub use weave_types::connection::ConnectionState as State;
use weave_types::fallback::Fallback;
use weave_types::path_table::RelayReason;

use crate::password::PasswordChange;

/// Complete report. Sections of disabled components are absent.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Report {
    /// Whether the daemon is ready: `/status` answers 200.
    pub ready: bool,
    /// Version of this program.
    pub version: String,
    pub version_check: VersionCheck,
    /// Mesh and overlays.
    pub router: Router,
    /// IP allocation.
    #[serde(rename = "IPAM", default, skip_serializing_if = "Option::is_none")]
    pub ipam: Option<Ipam>,
    #[serde(rename = "DNS", default, skip_serializing_if = "Option::is_none")]
    pub dns: Option<Dns>,
    /// Docker API proxy, while it listens.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub proxy: Option<Proxy>,
    /// Docker network plugins.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub plugin: Option<Plugin>,
    /// Extension: host keys, if the cluster has them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster: Option<hosts::Cluster>,
    /// Extension: BPF fast path.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fast_datapath: Option<FastDatapath>,
    /// Extension: sleeve overlay.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sleeve: Option<Sleeve>,
    /// Extension: network policy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub policy: Option<policy::Policy>,
    /// Extension: named networks of the cluster.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub networks: Vec<network::NamedNetwork>,
    /// Extension: addresses of this host on the weave network.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub host_addresses: Vec<service::HostAddress>,
    /// Extension: exported, imported and routed ports.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub services: Vec<service::ServiceStatus>,
    /// Extension: gossip by channel.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gossip: Option<Gossip>,
    /// Extension: repairs on this host.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub repairs: Option<Repairs>,
    /// Extension: kinds of dropped packets whose number keeps rising.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub rising_drops: Vec<RisingDrops>,
    /// Extension, with host keys: the latest address that each host has used without being allowed to.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unallowed: Vec<Unallowed>,
    /// Extension: containers and networks that are not as their user expects.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub notices: BTreeSet<Notice>,
    /// Extension: process of the daemon.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub process: Option<Process>,
}

/// Docker API proxy.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Proxy {
    /// Listening addresses, in the format of `DOCKER_HOST`.
    #[serde(with = "nullable")]
    pub addresses: Vec<String>,
}

/// Docker network plugins.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Plugin {
    /// Configuration of the plugins.
    pub config: PluginConfig,
    /// Name of the driver without address management.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub driver_name: String,
    /// Name of the drivers with address management.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub mesh_driver_name: String,
}

/// Configuration of the Docker network plugins.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct PluginConfig {
    /// Path of the socket of the driver without address management; empty if disabled.
    pub socket: String,
    /// Path of the socket of the driver with address management; empty if disabled.
    pub mesh_socket: String,
    /// Whether the plugins run as legacy plugins.
    pub enable: bool,
    /// Whether the plugins run as a managed plugin.
    #[serde(rename = "EnableV2")]
    pub enable_v2: bool,
    /// Whether multicast is routed in the managed plugin's networks.
    #[serde(rename = "EnableV2Multicast")]
    pub enable_v2_multicast: bool,
    /// Whether containers in the plugins' networks get DNS names.
    #[serde(rename = "DNS")]
    pub dns: bool,
    /// Subnet for containers whose network has none of its own.
    pub default_subnet: String,
    /// Path of the host's `/proc`.
    pub proc_path: String,
}

/// State of the check for newer versions. The default is "disabled".
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct VersionCheck {
    /// Whether the check is enabled.
    pub enabled: bool,
    /// Whether the latest check succeeded.
    pub success: bool,
    /// Newer version; empty if this program is up to date.
    pub new_version: String,
    /// Time of the next check, as RFC 3339.
    pub next_check_at: String,
}

impl Default for VersionCheck {
    fn default() -> Self {
        Self {
            enabled: false,
            success: false,
            new_version: String::new(),
            next_check_at: "0001-01-01T00:00:00Z".to_owned(),
        }
    }
}

/// Mesh and overlays.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Router {
    /// Protocol name, always `weave`.
    pub protocol: String,
    /// Lowest supported version of the mesh protocol.
    pub protocol_min_version: u8,
    /// Highest supported version of the mesh protocol.
    pub protocol_max_version: u8,
    /// Whether this host has a password or a key.
    pub encryption: bool,
    /// Whether this peer connects to peers learned from other peers.
    pub peer_discovery: bool,
    /// Name of this peer.
    pub name: String,
    /// Nickname of this peer.
    pub nick_name: String,
    /// TCP port of the mesh.
    pub port: u16,
    /// All known peers, including this one.
    #[serde(with = "nullable")]
    pub peers: Vec<Peer>,
    /// Next hop of each peer.
    #[serde(with = "nullable")]
    pub unicast_routes: Vec<UnicastRoute>,
    /// Next hops for the broadcasts of each peer.
    #[serde(with = "nullable")]
    pub broadcast_routes: Vec<BroadcastRoute>,
    /// Connections of this peer, and attempts to connect.
    #[serde(with = "nullable")]
    pub connections: Vec<Connection>,
    /// Number of connections closed since the start, except those to this peer itself.
    pub termination_count: u64,
    /// Targets given to `launch` and `connect`.
    #[serde(with = "nullable")]
    pub targets: Vec<String>,
    /// Diagnostics by overlay name; `null` for `sleeve`.
    pub overlay_diagnostics: BTreeMap<String, Value>,
    /// Subnets in which traffic is not encrypted; `[]` if empty.
    pub trusted_subnets: Vec<String>,
    /// Method by which frames are captured from the bridge.
    pub interface: String,
    /// Packet counters of `interface`.
    pub capture_stats: BTreeMap<String, u64>,
    /// Learned MAC addresses.
    #[serde(rename = "MACs", with = "nullable")]
    pub macs: Vec<Mac>,
    /// Extension: targets whose names cannot be resolved, with the reason; `null` before the first DNS reply.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub unresolved: BTreeMap<String, Option<String>>,
    /// Extension: reason why this peer has changed its name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub renamed: Option<String>,
    /// Extension: subnets behind this host whose peers may use its ports.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub peers_behind: Vec<String>,
    /// Extension: change of the password that is in progress.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub password_change: Option<PasswordChange>,
    /// Extension: peers with the name of this peer, seen within the last ten minutes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub collisions: Vec<Collision>,
    /// Extension: peers that are reachable without a TCP connection, and not idle.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub indirect_peers: Vec<IndirectPeer>,
    /// Extension: names of the reachable peers of a partial mesh that get a path at their next packet.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub idle_peers: BTreeSet<String>,
    /// Extension: all paths to each weave peer, as at `/v1/paths`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub paths: Vec<v1::paths::PathTable>,
    /// Extension: addresses at which neighbours see this host's UDP packets, if NAT has changed them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub translated_addresses: Vec<std::net::SocketAddr>,
    /// Extension: public addresses beyond NAT at which neighbours have dialled this host, or see it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub public_addresses: Vec<std::net::SocketAddr>,
}

impl Router {
    /// Returns whether this host has a connection to some peer, over TCP or UDP.
    #[must_use]
    pub fn has_connection(&self) -> bool {
        self.remotes().next().is_some() || self.indirect_peers.iter().any(|peer| peer.is_connected)
    }

    /// Returns the connections whose neighbour is known.
    pub fn remotes(&self) -> impl Iterator<Item = (&Connection, &Remote)> {
        let connections = self.connections.iter();
        connections.filter_map(|one| Some((one, one.remote.as_ref()?)))
    }

    /// Returns the connections whose latest attempt has failed.
    pub fn attempts(&self) -> impl Iterator<Item = (&Connection, &Attempt)> {
        let connections = self.connections.iter();
        connections.filter_map(|one| Some((one, one.attempt.as_ref()?)))
    }
}

/// Peer to which this host has a route, but no TCP connection.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct IndirectPeer {
    pub name: String,
    pub nick_name: String,
    /// Whether the hosts have a mesh connection over UDP.
    pub is_connected: bool,
    /// `None` while the path is direct, or none works.
    pub relay: Option<Relay>,
    /// Address of the direct path; `None` while frames are relayed, or no path works.
    pub address: Option<std::net::SocketAddr>,
    /// Reason why frames are relayed.
    pub reason: Option<RelayReason>,
    /// Whether the direct path uses the fast path.
    pub is_fast: bool,
    /// Reason why the fast path is not in use.
    pub fallback: Option<Fallback>,
    /// Reason why no overlay works any more.
    pub failure: Option<String>,
    /// Whether frames pass only while the daemon runs.
    pub needs_daemon: bool,
    /// Shortest recent round trip on the selected path, in microseconds.
    pub round_trip_micros: Option<u64>,
    /// Whether frames are encrypted with a key that no relay has.
    pub is_end_to_end: bool,
    /// Largest inner packet, in bytes, once the hosts have such a key.
    #[serde(rename = "MTU")]
    pub mtu: Option<u32>,
}

impl IndirectPeer {
    /// Returns, for people, why frames do not take a direct fast path.
    #[must_use]
    pub fn explanation(&self) -> Option<String> {
        match (&self.failure, self.reason) {
            (Some(why), _) => Some(format!("no overlay works: {why}")),
            (None, Some(reason)) => Some(reason.to_string()),
            (None, None) if self.is_fast => None,
            (None, None) => self.fallback.as_ref().map(ToString::to_string),
        }
    }
}

/// Host that passes on the frames for a peer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Relay {
    pub name: String,
    pub nick_name: String,
}

/// Known peer.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Peer {
    /// Name of the peer.
    pub name: String,
    /// Nickname of the peer.
    pub nick_name: String,
    /// Random ID that changes with each start of the peer.
    #[serde(rename = "UID")]
    pub uid: u64,
    /// Short ID that identifies the peer in a VXLAN VNI.
    #[serde(rename = "ShortID")]
    pub short_id: u16,
    /// Version of the peer's connection list.
    pub version: u64,
    /// Connections of the peer.
    #[serde(with = "nullable")]
    pub connections: Vec<PeerConnection>,
}

/// Connection, as reported by the peer in whose list it is.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct PeerConnection {
    /// Name of the remote peer.
    pub name: String,
    /// Nickname of the remote peer.
    pub nick_name: String,
    /// Address of the remote peer, `ip:port`.
    pub address: String,
    /// Whether the reporting peer opened the connection.
    pub outbound: bool,
    /// Whether the reporting peer considers the connection established.
    pub established: bool,
}

/// Next hop for unicasts to a peer.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct UnicastRoute {
    /// Name of the destination peer.
    pub dest: String,
    /// Name of the next hop; `00:00:00:00:00:00` for this peer itself.
    pub via: String,
}

/// Next hops for the broadcasts of a peer.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct BroadcastRoute {
    /// Name of the sending peer.
    pub source: String,
    /// Names of the next hops.
    #[serde(with = "nullable")]
    pub via: Vec<String>,
}

/// Connection of this peer, or an attempt to connect.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Connection {
    /// Address of the remote peer, `ip:port`.
    pub address: String,
    /// Whether this peer opened the connection.
    pub outbound: bool,
    pub state: State,
    /// Description (table in cli.md 4.12), written by [`Connection::peer_info`] and
    /// [`Connection::failed_info`].
    pub info: String,
    /// Attributes `name`, `mtu` and `encrypted`; absent for attempts.
    pub attrs: Option<BTreeMap<String, Value>>,
    /// Extension: properties of the neighbour, once connected.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub remote: Option<Remote>,
    /// Extension: last error and next retry, after a failed attempt.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub attempt: Option<Attempt>,
}

impl Connection {
    /// Returns the description of a pending or established connection. `encrypted` is `None` without a
    /// password; `overlay` is `fastdp`, `sleeve` or `none`; `peer` is `NAME(NICK)`.
    #[must_use]
    pub fn peer_info(encrypted: Option<bool>, overlay: &str, peer: &str) -> String {
        let encryption = match encrypted {
            None => "",
            Some(true) => "encrypted   ",
            Some(false) => "unencrypted ",
        };
        format!("{encryption}{overlay:<6} {peer}")
    }

    /// Returns an attribute that is a text.
    #[must_use]
    pub fn attr(&self, name: &str) -> Option<&str> {
        self.attrs.as_ref()?.get(name)?.as_str()
    }

    /// Returns the name of the overlay in use.
    #[must_use]
    pub fn overlay(&self) -> Option<&str> {
        self.attr("name")
    }

    /// Returns whether sleeve is in use, or is the only overlay that is tried.
    #[must_use]
    pub fn is_on_sleeve(&self) -> bool {
        self.overlay() == Some(OverlayInUse::Sleeve.as_str())
    }

    /// Returns whether the peer's address is one of IPv6.
    #[must_use]
    pub fn is_over_ipv6(&self) -> bool {
        self.address.parse::<SocketAddrV6>().is_ok()
    }

    /// Returns whether the frames of containers are encrypted.
    #[must_use]
    pub fn is_encrypted(&self) -> bool {
        self.attrs
            .as_ref()
            .is_some_and(|attrs| attrs.contains_key("encrypted"))
    }

    /// Returns whether frames skip this host's stack.
    #[must_use]
    pub fn bypasses_stack(&self) -> bool {
        self.attr(Transport::ATTRIBUTE) == Some(Transport::Bypass.as_str())
    }

    /// Returns the description of a failed attempt; `retry` is `None` if no further attempt follows.
    #[must_use]
    pub fn failed_info(error: &str, retry: Option<std::time::SystemTime>) -> String {
        let retry = retry.map_or_else(|| "never".to_owned(), weave_types::calendar::with_zone);
        format!("{error}, retry: {retry}")
    }
}

/// How frames on the fast path leave this host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Transport {
    /// They skip the network stack.
    Bypass,
    /// They pass through it.
    Stack,
}

impl Transport {
    /// Key in [`Connection::attrs`].
    pub const ATTRIBUTE: &str = "transport";

    /// Returns the value of the attribute.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Bypass => "bypass",
            Self::Stack => "stack",
        }
    }
}

/// Learned MAC address.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Mac {
    pub mac: String,
    /// Name of the peer that hosts the address.
    pub name: String,
    /// Nickname of that peer.
    pub nick_name: String,
    /// Time of the last frame, as RFC 3339.
    pub last_seen: String,
}

/// IP allocation.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Ipam {
    /// State of the consensus on the first ring, while it is in progress.
    pub paxos: Option<Paxos>,
    /// Allocation range, as CIDR.
    pub range: String,
    /// Number of addresses in the allocation range.
    #[serde(rename = "RangeNumIPs")]
    pub range_num_ips: u64,
    /// Number of addresses in use on this host inside the allocation range.
    #[serde(rename = "ActiveIPs")]
    pub active_ips: u64,
    /// Subnet for requests that do not specify one, as CIDR.
    pub default_subnet: String,
    /// Extension: prefix of the IPv6 addresses that the allocated addresses imply; absent for IPv4 only.
    #[serde(rename = "IPv6Prefix", default, skip_serializing_if = "Option::is_none")]
    pub ipv6_prefix: Option<String>,
    /// Extension: number of addresses in the default subnet that are free according to reachable peers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub default_subnet_free: Option<u64>,
    /// Extension: subnets in which this host has no free address, and gets no more because of its quota.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub quota_reached: Vec<String>,
    /// Entries of the ring. A range that wraps around is split in two.
    #[serde(with = "nullable")]
    pub entries: Vec<RingEntry>,
    /// Pending requests for specific addresses.
    #[serde(with = "nullable")]
    pub pending_claims: Vec<PendingClaim>,
    /// Pending allocations, `ID SUBNET`.
    #[serde(with = "nullable")]
    pub pending_allocates: Vec<String>,
    /// Extension: age of the oldest pending allocation, in seconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pending_seconds: Option<u64>,
    /// Extension: whether allocation is paused, because this host is ephemeral and has no lease, or is on hold after a restore.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub withheld: bool,
    /// Extension: whether a restore is the reason for `withheld`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_on_hold: bool,
    /// Whether the first request for an address would create the ring. Known only inside the daemon.
    #[serde(skip)]
    pub can_create_ring: bool,
    /// Peer that has not yet confirmed that it has the addresses of this host, which is leaving.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unconfirmed_heir: Option<String>,
    /// Extension: neighbours whose ring cannot be merged with this peer's.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub conflicts: Vec<IpamConflict>,
    /// Extension: addresses in use on this host that another peer owns and uses.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub lost: Vec<LostAddress>,
    /// Extension: clock offsets of neighbours.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub clock_skew: Vec<ClockSkew>,
}

/// State of the consensus on the first ring, which divides the allocation range among the peers.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Paxos {
    /// Whether this peer votes; false for an observer.
    pub elector: bool,
    /// Number of known voters.
    pub known_nodes: u64,
    /// Number of votes needed.
    pub quorum: u64,
}

/// Entry of the address ring: a range of addresses and its owner.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct RingEntry {
    /// First address.
    pub token: String,
    /// Number of addresses.
    pub size: u64,
    /// Name of the owner.
    pub peer: String,
    /// Nickname of the owner, if known.
    pub nickname: String,
    /// Whether the owner is part of the topology.
    pub is_known_peer: bool,
    /// Version of the entry.
    pub version: u64,
    /// Extension: number of free addresses, as reported by the owner.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub free: Option<u64>,
    /// Extension: time since the owner left the topology, in seconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unreachable_seconds: Option<u64>,
}

/// Pending request for a specific address.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct PendingClaim {
    /// ID of the claiming container.
    pub ident: String,
    /// Claimed address.
    #[serde(rename = "CIDR")]
    pub cidr: ClaimedCidr,
}

/// Address of a pending claim.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct ClaimedCidr {
    pub addr: String,
    pub prefix_len: u8,
}

/// WeaveDNS.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Dns {
    /// Local domain, with the final dot.
    pub domain: String,
    /// Upstream servers.
    #[serde(with = "nullable")]
    pub upstream: Vec<String>,
    /// Listening address.
    pub address: String,
    /// Time to live of replies, in seconds.
    #[serde(rename = "TTL")]
    pub ttl: u32,
    /// All entries, including deleted ones.
    #[serde(with = "nullable")]
    pub entries: Vec<DnsEntry>,
    /// Number of live entries of this peer. Set only for the metrics, for which `entries` is left empty.
    #[serde(skip)]
    pub own_live: Option<usize>,
    /// Extension: number of queries since the start, by result.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub queries: BTreeMap<String, u64>,
    /// Extension: addresses of the server's sockets on the host.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub sockets: Vec<std::net::SocketAddrV4>,
    /// Extension: addresses for containers at which another program has port 53.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub taken: Vec<std::net::Ipv4Addr>,
}

/// Entry of WeaveDNS.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct DnsEntry {
    /// Name, with the final dot.
    pub hostname: String,
    /// Name of the peer that created the entry.
    pub origin: String,
    /// Full ID of the container.
    #[serde(rename = "ContainerID")]
    pub container_id: String,
    /// Extension: name of the container that has the address, if it is known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub container_name: Option<String>,
    /// Extension: Compose project or other namespace of the container, if it has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub namespace: Option<String>,
    /// Extension: named network on which the name is answered; absent for the default network.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub network: Option<String>,
    pub address: String,
    pub version: u64,
    /// Time of deletion as Unix time; 0 for a live entry.
    pub tombstone: i64,
}

impl Report {
    /// Serialises the report as JSON with an indent of four and without a final newline. `<`, `>` and `&` are
    /// escaped as in Weave Net.
    ///
    /// # Errors
    /// If a value has no representation in JSON.
    pub fn to_json(&self) -> Result<String, serde_json::Error> {
        let mut out = Vec::new();
        let layout = serde_json::ser::PrettyFormatter::with_indent(b"    ");
        self.serialize(&mut serde_json::Serializer::with_formatter(&mut out, layout))?;
        Ok(escape_html(&String::from_utf8_lossy(&out)))
    }
}

/// Escapes `<`, `>`, `&` and line separators as Weave Net does. These characters occur only inside JSON
/// strings.
pub fn escape_html(json: &str) -> String {
    let mut out = String::with_capacity(json.len());
    for c in json.chars() {
        match c {
            '<' | '>' | '&' | '\u{2028}' | '\u{2029}' => out.push_str(&format!("\\u{:04x}", u32::from(c))),
            _ => out.push(c),
        }
    }
    out
}

/// Serialisation of an empty list as `null`.
mod nullable {
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    pub(crate) fn serialize<T: Serialize, S: Serializer>(
        list: &Vec<T>,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        if list.is_empty() {
            return serializer.serialize_none();
        }
        list.serialize(serializer)
    }

    pub(crate) fn deserialize<'de, T: Deserialize<'de>, D: Deserializer<'de>>(
        d: D,
    ) -> Result<Vec<T>, D::Error> {
        Ok(Option::deserialize(d)?.unwrap_or_default())
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use weave_testkit::golden;

    use super::*;

    #[test]
    fn json_matches_weave_net() {
        for scenario in golden::SCENARIOS {
            let text = golden::text(&format!("{scenario}.report.json"));
            let report: Report = serde_json::from_str(&text).unwrap();
            assert_eq!(report.to_json().unwrap(), text, "{scenario}");
        }
    }

    #[test]
    fn extensions_come_last_and_are_omitted_when_empty() {
        let report = Report {
            fast_datapath: Some(FastDatapath::default()),
            ..Report::default()
        };
        let json = report.to_json().unwrap();
        let keys: Vec<&str> = json
            .lines()
            .filter_map(|l| l.strip_prefix("    \"")?.split('"').next())
            .collect();
        assert_eq!(
            keys,
            ["Ready", "Version", "VersionCheck", "Router", "FastDatapath"]
        );
    }

    #[test]
    fn info_texts() {
        assert_eq!(Connection::peer_info(None, "sleeve", "n(k)"), "sleeve n(k)");
        assert_eq!(Connection::peer_info(None, "none", "n(k)"), "none   n(k)");
        assert_eq!(
            Connection::peer_info(Some(true), "fastdp", "n(k)"),
            "encrypted   fastdp n(k)"
        );
        assert_eq!(
            Connection::peer_info(Some(false), "sleeve", "n(k)"),
            "unencrypted sleeve n(k)"
        );
        assert_eq!(Connection::failed_info("no", None), "no, retry: never");
    }
}
