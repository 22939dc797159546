//! Report section of the fast path, an extension to Weave Net's report.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::traffic::{MapFill, MapRepairs};

/// Warning for hosts that use Open vSwitch and have no BPF.
pub const UNCHECKED: &str = "containers on this host can forge their source addresses, and network policy cannot be enforced";

/// State of the fast path.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct FastDatapath {
    /// Whether the user has turned the fast path off.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_disabled: bool,
    /// Present if Open vSwitch forwards the frames. The BPF programs, if loaded, then only check
    /// packets.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub open_vswitch: Option<OpenVswitch>,
    /// Method by which programs are attached to interfaces: `tcx` or `clsact`.
    pub attach: String,
    /// Kind of new containers' interfaces: `netkit`, or `veth` with the reason in parentheses.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub interfaces: String,
    pub program: ProgramStatus,
    /// Optional XDP programs on the underlay.
    #[serde(rename = "XDP")]
    pub xdp: Xdp,
    #[serde(rename = "MTU")]
    pub mtu: OverlayMtu,
    /// Interfaces of the host that carry VXLAN.
    pub underlay: Vec<Underlay>,
    /// Peers that the fast path reaches directly or through another peer.
    pub next_hops: Vec<NextHop>,
    /// Fill levels of the BPF maps.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub maps: Vec<MapFill>,
    /// Repairs of BPF maps after changes by other programs.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub repairs: Vec<MapRepairs>,
    /// Number of packets by verdict. Names that start with `drop_` count dropped
    /// packets.
    pub counters: BTreeMap<String, u64>,
    /// Number of packets that the kernel's IPsec has dropped, by `drop_` and the kernel's name for the reason.
    #[serde(
        rename = "IPsecCounters",
        default,
        skip_serializing_if = "BTreeMap::is_empty"
    )]
    pub ipsec_counters: BTreeMap<String, u64>,
    /// For each container, the most recent source address that it used without permission.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub refusals: Vec<RefusedSource>,
}

/// Source address that a container has used without permission, so that its frames were dropped.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct RefusedSource {
    /// Name of the container, or else of its port.
    pub container: String,
    /// IP address, if the frame had one.
    pub address: Option<std::net::IpAddr>,
    /// MAC address, unless it was the container's own.
    #[serde(rename = "MAC")]
    pub mac: Option<String>,
    /// Name of the container that has been given the IP address.
    pub holder: Option<String>,
    /// Networks of the container's `--allow-source`.
    pub allowed: Vec<String>,
    pub seconds_ago: u64,
}

impl FastDatapath {
    /// Prefix of the counters of dropped packets.
    pub const DROP_PREFIX: &'static str = "drop_";

    /// Returns whether the host has a fast path.
    #[must_use]
    pub fn is_available(&self) -> bool {
        self.program.loaded || self.open_vswitch.is_some()
    }

    /// Returns the numbers of dropped packets by reason, without zeros.
    pub fn drops(&self) -> impl Iterator<Item = (&str, u64)> {
        drops(&self.counters)
    }
}

/// Stands for the kernel's IPsec where drops are listed by overlay.
pub const IPSEC: &str = "IPsec";

/// Returns the counters of dropped packets, without their prefix and without zeros.
pub fn drops(counters: &BTreeMap<String, u64>) -> impl Iterator<Item = (&str, u64)> {
    counters
        .iter()
        .filter(|(_, count)| **count > 0)
        .filter_map(|(name, count)| Some((name.strip_prefix(FastDatapath::DROP_PREFIX)?, *count)))
}

/// State of the Open vSwitch datapath.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct OpenVswitch {
    /// Name of the datapath, and of its port in the bridge.
    pub datapath: String,
    /// Number of flows.
    pub flows: u64,
    /// Maximum number of flows.
    pub max_flows: u64,
    /// Number of packets that matched a flow.
    pub hit: u64,
    /// Number of packets that matched none, and went to the daemon.
    pub missed: u64,
    /// Number of packets that did not reach the daemon.
    pub lost: u64,
    /// Number of times that a queue to the daemon has overflowed.
    pub overflows: u64,
    /// Number of flows that another program had deleted or added.
    pub repairs: u64,
    /// Reason why the kernel's flows are not up to date.
    pub problem: Option<String>,
}

/// State of the BPF programs.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct ProgramStatus {
    /// Whether the programs are loaded.
    pub loaded: bool,
    /// Version of the object file, or the reason why it is not loaded.
    pub version: String,
}

/// State of the XDP programs.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Xdp {
    /// `off`, `native` or `generic`.
    pub mode: String,
    /// Reason for the mode.
    pub reason: String,
}

/// MTU of the overlay.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct OverlayMtu {
    /// MTU in bytes.
    pub bytes: u32,
    /// Reason for the value.
    pub reason: String,
}

/// Interface of the host that carries VXLAN.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Underlay {
    pub name: String,
    /// MTU in bytes.
    #[serde(rename = "MTU")]
    pub mtu: u32,
}

/// Next hop of a peer on the fast path.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct NextHop {
    /// Name of the destination peer.
    pub peer: String,
    /// Nickname of the destination peer.
    pub nick_name: String,
    /// Name of the next hop; the destination itself if reached directly.
    pub via: String,
    /// Address to which VXLAN packets are sent, `ip:port`.
    pub address: String,
    /// Interface of the host through which the packets are sent.
    pub interface: String,
}
