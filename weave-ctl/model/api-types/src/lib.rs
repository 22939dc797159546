//! Types of the daemon's HTTP API. `Report` is the status report, whose JSON has the same keys and
//! key order as Weave Net's (control.md 3.4). The `v1` module defines the requests, responses and
//! errors of weave's own API.
//!
//! Report fields marked "Extension" do not exist in Weave Net's report.
#![forbid(unsafe_code)]

mod connection;
pub mod fastdp;
pub(crate) mod health;
pub mod hosts;
mod ipam;
pub mod network;
pub mod password;
pub mod policy;
pub mod service;
pub(crate) mod sleeve;
pub(crate) mod traffic;
pub mod v1;
pub mod waiting;

use std::collections::{BTreeMap, BTreeSet};

pub use fastdp::{FastDatapath, NextHop, OverlayMtu, ProgramStatus, Underlay, Xdp};
pub use health::{
    ClockSkew, ConnectionAttempt, IpamConflict, LostAddress, Notice, OverlayInUse,
    PeerNameCollision, ProcessStatus, RemotePeerStatus, Repairs, RisingDrops, UnallowedAddress,
};
use serde::{Deserialize, Serialize};
use serde_json::Value;
pub use sleeve::Sleeve;
pub use traffic::{Gossip, GossipChannelStats, MapFill, MapRepairs, MessageVolume, Traffic};
pub use weave_types::connection::ConnectionState as State;

use crate::password::PasswordChange;
pub use connection::{Connection, IndirectPeer, Relay, Transport};
pub use ipam::{ClaimedCidr, Ipam, Paxos, PendingClaim, RingEntry};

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
    /// Extension, with host keys: the latest address that each host has used without being allowed
    /// to.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unallowed: Vec<UnallowedAddress>,
    /// Extension: problems with containers and networks that the user should know about.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub notices: BTreeSet<Notice>,
    /// Extension: process of the daemon.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub process: Option<ProcessStatus>,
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
    /// Extension: targets whose names are unresolved, each with the reason. The reason is `null`
    /// until the first DNS reply arrives.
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
    pub collisions: Vec<PeerNameCollision>,
    /// Extension: peers that are reachable without a TCP connection, and not idle.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub indirect_peers: Vec<IndirectPeer>,
    /// Extension: names of reachable peers to which no path has been set up. In a large cluster,
    /// paths are only set up when the first packet is sent.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub idle_peers: BTreeSet<String>,
    /// Extension: all paths to each weave peer, as at `/v1/paths`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub paths: Vec<v1::paths::PathTable>,
    /// Extension: addresses at which neighbours see this host's UDP packets, if NAT has changed
    /// them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub translated_addresses: Vec<std::net::SocketAddr>,
    /// Extension: public addresses of this host's NAT, at which neighbours have dialled or seen it.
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
    pub fn remotes(&self) -> impl Iterator<Item = (&Connection, &RemotePeerStatus)> {
        self.connections
            .iter()
            .filter_map(|connection| Some((connection, connection.remote.as_ref()?)))
    }

    /// Returns the connections whose latest attempt has failed.
    pub fn attempts(&self) -> impl Iterator<Item = (&Connection, &ConnectionAttempt)> {
        self.connections
            .iter()
            .filter_map(|connection| Some((connection, connection.attempt.as_ref()?)))
    }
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

/// One entry in a peer's list of connections, as that peer reports it.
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

/// State of WeaveDNS, the DNS server that resolves the names of containers.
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
    /// Number of this peer's live entries. It is only set in reports made for the metrics, which
    /// leave `entries` empty.
    #[serde(skip)]
    pub own_live: Option<usize>,
    /// Extension: number of queries since the start, by result.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub queries: BTreeMap<String, u64>,
    /// Extension: addresses of the server's sockets on the host.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub sockets: Vec<std::net::SocketAddrV4>,
    /// Extension: addresses at which WeaveDNS should serve containers, but where another program
    /// already occupies port 53.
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
    /// Returns the nicknames of the members, and of the owners of addresses, that are unreachable.
    #[must_use]
    pub fn unreachable_hosts(&self) -> Vec<&str> {
        let hosts = self.cluster.iter().flat_map(|cluster| &cluster.hosts);
        let members = hosts
            .filter(|host| !host.role.is_excluded() && host.last_seen_seconds != Some(0))
            .map(|host| host.nick_name.as_str());

        // With host keys, an owner of addresses may have been revoked.
        let is_locked = self.cluster.as_ref().is_some_and(|cluster| cluster.locked);
        let ring = self.ipam.iter().flat_map(|ipam| &ipam.entries);
        let owners = ring
            .filter(|entry| !is_locked && !entry.is_known_peer)
            .map(|entry| {
                if entry.nickname.is_empty() {
                    &entry.peer
                } else {
                    &entry.nickname
                }
            });

        let all: BTreeSet<_> = members.chain(owners.map(String::as_str)).collect();
        all.into_iter().collect()
    }

    /// Serialises the report as JSON with an indent of four and without a final newline. `<`, `>`
    /// and `&` are escaped as in Weave Net.
    ///
    /// # Errors
    /// If a value has no representation in JSON.
    pub fn to_json(&self) -> Result<String, serde_json::Error> {
        let mut out = Vec::new();
        let layout = serde_json::ser::PrettyFormatter::with_indent(b"    ");
        self.serialize(&mut serde_json::Serializer::with_formatter(
            &mut out, layout,
        ))?;
        Ok(escape_html(&String::from_utf8_lossy(&out)))
    }
}

/// Escapes `<`, `>`, `&` and line separators in JSON, as Weave Net does. Replacing them everywhere
/// is safe, because they can only occur inside strings.
pub fn escape_html(json: &str) -> String {
    let mut out = String::with_capacity(json.len());

    for c in json.chars() {
        match c {
            '<' | '>' | '&' | '\u{2028}' | '\u{2029}' => {
                out.push_str(&format!("\\u{:04x}", u32::from(c)))
            }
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
