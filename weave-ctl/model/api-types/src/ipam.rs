//! The report's section on IP address allocation. The *ring* records how the allocation range is
//! divided among the peers. Fields marked "Extension" do not exist in Weave Net's report.

use serde::{Deserialize, Serialize};

use super::{ClockSkew, IpamConflict, LostAddress};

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
    /// Extension: prefix from which containers' IPv6 addresses are derived, or `None` without IPv6.
    #[serde(
        rename = "IPv6Prefix",
        default,
        skip_serializing_if = "Option::is_none"
    )]
    pub ipv6_prefix: Option<String>,
    /// Extension: number of addresses in the default subnet that are free according to reachable
    /// peers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub default_subnet_free: Option<u64>,
    /// Extension: subnets in which this host has no free address, and gets no more because of its
    /// quota.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub quota_reached: Vec<String>,
    /// Entries of the ring. A range that wraps around is split in two.
    #[serde(with = "crate::nullable")]
    pub entries: Vec<RingEntry>,
    /// Pending requests for specific addresses.
    #[serde(with = "crate::nullable")]
    pub pending_claims: Vec<PendingClaim>,
    /// Pending allocations, `ID SUBNET`.
    #[serde(with = "crate::nullable")]
    pub pending_allocates: Vec<String>,
    /// Extension: age of the oldest pending allocation, in seconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pending_seconds: Option<u64>,
    /// Extension: whether allocation is paused, because this host is ephemeral and has no lease, or
    /// was restored from a backup and awaits confirmation.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub withheld: bool,
    /// Extension: whether a restore is the reason for `withheld`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_on_hold: bool,
    /// Whether the first request for an address would create the ring. Known only inside the
    /// daemon.
    #[serde(skip)]
    pub can_create_ring: bool,
    /// While this host is leaving: the peer that inherits its addresses, until that peer confirms
    /// it.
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
