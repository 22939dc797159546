//! Counters of who talks to whom (control.md 9.2). A *flow aggregate* is all traffic between a
//! container and one address at one server port. The client port is not part of the key, so any
//! number of connections share one entry.

use bytemuck::{Pod, Zeroable};

use crate::Ipv6;

/// Maximum number of entries of `AGGREGATES`.
pub const MAX_AGGREGATES: u32 = 1 << 17;
/// Maximum number of entries of `AGGR_QUOTAS`.
pub const MAX_QUOTAS: u32 = 1 << 15;
/// Index in `AGGR_FLAGS`: 1 while bytes are counted.
pub const WATCHED: u32 = 0;
/// Index in `AGGR_FLAGS`: 1 if the next new connection has to wake the daemon.
pub const ARMED: u32 = 1;

/// Key of `AGGREGATES`.
#[repr(C)]
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Pod, Zeroable)]
pub struct AggregateKey {
    /// Address at the other end; IPv4-mapped for IPv4.
    pub remote: Ipv6,
    /// Interface index of the container's port.
    pub ifindex: u32,
    /// Port of the server, in host byte order; 0 for protocols without ports.
    pub port: u16,
    /// Number of the IP protocol.
    pub protocol: u8,
    /// Bit set of [`AggregateKey::OUTBOUND`] and [`AggregateKey::DENIED`].
    pub flags: u8,
}

impl AggregateKey {
    /// The container is the client.
    pub const OUTBOUND: u8 = 1;
    /// Network policy has dropped the packets at this port.
    pub const DENIED: u8 = 2;

    /// Returns the key in `AGGR_QUOTAS` of the quota that this aggregate counts against. The upper
    /// 24 bits are the interface index.
    ///
    /// A container's port has separate quotas for inbound and outbound, and for allowed and denied
    /// traffic. Inbound traffic is further hashed by client address into 64 quotas, so that a
    /// single client cannot use up all of them.
    #[must_use]
    #[inline(always)]
    pub const fn quota(&self) -> u32 {
        let group = (self.remote[1]
            .swap_bytes()
            .wrapping_mul(0x9e37_79b9_7f4a_7c15)
            >> 58) as u32;
        let group_bits = if self.flags & Self::OUTBOUND == 0 {
            group << 2
        } else {
            0
        };

        (self.ifindex << 8) | group_bits | self.flags as u32
    }

    /// Returns the maximum number of entries that this aggregate's quota allows.
    #[must_use]
    #[inline(always)]
    pub const fn limit(&self) -> u64 {
        if self.flags & Self::OUTBOUND == 0 {
            128
        } else {
            1024
        }
    }
}

/// Value of `AGGREGATES`.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Pod, Zeroable)]
pub struct AggregateCounts {
    /// Number of attempts to connect: TCP SYNs, and first packets of other flows.
    pub connections: u64,
    /// Number of sampled packets from the client. Each active flow is sampled at least once in ten
    /// seconds.
    pub samples: u32,
    /// Number of sampled packets from the server, including its first reply in each flow. Packets
    /// that are sampled at the same moment may be counted only once.
    pub accepted: u32,
    /// Length of the frames in both directions, counted only while `WATCHED` is set.
    pub bytes: u64,
}

/// Value of `AGGR_QUOTAS`.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Pod, Zeroable)]
pub struct AggregateQuota {
    /// Number of entries in `AGGREGATES` that count against this quota. The daemon corrects the
    /// number when it removes entries.
    pub used: u64,
    /// Number of connections that went uncounted because there was no room for their entry, since
    /// the daemon last read this value.
    pub lost: u64,
}

crate::map_types!(AggregateKey, AggregateCounts, AggregateQuota);
