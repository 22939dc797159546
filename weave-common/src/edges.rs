//! Counters of who talks to whom (control.md 9.2). An *edge* is all traffic between a container and one address at one
//! server port. It has no client port, so any number of connections is one entry.

use bytemuck::{Pod, Zeroable};

use crate::Ipv6;

/// Maximum number of entries of `EDGES`.
pub const MAX_EDGES: u32 = 1 << 17;
/// Maximum number of entries of one [`EdgeKey::quota`].
pub const QUOTA: u64 = 1024;

/// Key of `EDGES`.
#[repr(C)]
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Pod, Zeroable)]
pub struct EdgeKey {
    /// Address at the other end; IPv4-mapped for IPv4.
    pub remote: Ipv6,
    /// Interface index of the container's port.
    pub ifindex: u32,
    /// Port of the server, in host byte order; 0 for protocols without ports.
    pub port: u16,
    /// Number of the IP protocol.
    pub protocol: u8,
    /// [`EdgeKey::OUTBOUND`], [`EdgeKey::DENIED`].
    pub flags: u8,
}

impl EdgeKey {
    /// The container is the client.
    pub const OUTBOUND: u8 = 1;
    /// Network policy has dropped the packets at this port.
    pub const DENIED: u8 = 2;

    /// Returns the key of `EDGE_QUOTAS`: each port has one quota as a client, and one as a server.
    #[must_use]
    #[inline(always)]
    pub const fn quota(&self) -> u32 {
        self.ifindex << 1 | (self.flags & Self::OUTBOUND) as u32
    }
}

/// Value of `EDGES`.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Pod, Zeroable)]
pub struct EdgeCounts {
    /// Number of attempts to connect: TCP SYNs, and first packets of other flows.
    pub connections: u64,
    /// Number of other packets that have shown the edge to be in use: at least one of each flow in ten seconds.
    pub samples: u64,
    /// Length of the frames in both directions, while somebody watches.
    pub bytes: u64,
}

/// Value of `EDGE_QUOTAS`.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Pod, Zeroable)]
pub struct EdgeQuota {
    /// Number of entries of `EDGES`. The daemon corrects it when it removes some.
    pub used: u64,
    /// Number of connections for which there was no room, since the daemon has last looked.
    pub lost: u64,
}

crate::map_types!(EdgeKey, EdgeCounts, EdgeQuota);
