//! Keys and values of the maps that keep named networks apart.

use bytemuck::{Pod, Zeroable};

/// Maximum number of entries of `SUBNETS`. Each network needs a subnet and a gateway entry in both
/// IP families, and old and new entries coexist during a change.
pub const MAX_SUBNETS: u32 = 65536;
/// Maximum number of entries of `GATEWAYS`.
pub const MAX_GATEWAYS: u32 = 4096;
/// Maximum number of entries of `MEMBERS`.
pub const MAX_MEMBERS: u32 = 16384;

/// Value of `SUBNETS`, whose keys are prefixes of addresses as in [`crate::host_ip`]. The ID of a
/// named network is the first IPv4 address of its subnet, with the flag [`INTERNAL`]. It therefore
/// stays the same across restarts.
pub type NetworkId = u32;

/// ID of the default network.
pub const DEFAULT: NetworkId = 0;
/// Flag in the ID of an internal network, whose containers cannot reach anything outside it.
pub const INTERNAL: NetworkId = 1;
/// Flag in the value of `SUBNETS` for the address of a network's gateway. It is not a part of the
/// ID.
pub const GATEWAY: NetworkId = 2;
/// Placeholder ID for a network that no container is on.
pub const NOBODY: NetworkId = u32::MAX;

/// Key of `MEMBERS`, whose values are 1. The map lists the exceptions to the rule that a port is
/// only on the default network: an entry puts a port on a named network, or takes it off
/// [`DEFAULT`].
#[repr(C)]
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Pod, Zeroable)]
pub struct NetworkMemberKey {
    /// Interface index of the port.
    pub port: u32,
    /// Network that the entry is about.
    pub network: NetworkId,
}

/// Value of `GATEWAYS`, whose keys are IDs of networks.
#[repr(C)]
#[derive(Clone, Copy, Debug, PartialEq, Eq, Pod, Zeroable)]
pub struct Gateway {
    /// Interface index of Docker's bridge, which has the gateway's address.
    pub bridge: u32,
    /// Interface index of the link that connects Docker's bridge to the weave bridge.
    pub link: u32,
}

/// First bytes of the MAC address of each gateway. It is a locally administered unicast address.
pub const GATEWAY_MAC_PREFIX: [u8; 2] = [0x02, 0x77];

/// Returns the MAC address that the gateway of a network has on all hosts. It ends with the first
/// address of the subnet.
#[must_use]
#[inline(always)]
pub fn gateway_mac(network: NetworkId) -> [u8; 6] {
    let [first, second] = GATEWAY_MAC_PREFIX;
    let [a, b, c, d] = (network & !(INTERNAL | GATEWAY)).to_be_bytes();

    [first, second, a, b, c, d]
}

crate::map_types!(NetworkMemberKey, Gateway);
