//! Keys and values of the maps that keep named networks apart.

use bytemuck::{Pod, Zeroable};

/// Maximum number of entries of `SUBNETS`: both families of all networks, before and after a change.
pub const MAX_SUBNETS: u32 = 32768;
/// Maximum number of entries of `MEMBERS`.
pub const MAX_MEMBERS: u32 = 16384;

/// Value of `SUBNETS`, whose keys are prefixes of addresses as in [`crate::host_ip`]. The ID of a named network is the first
/// IPv4 address of its subnet, with the flag [`INTERNAL`]. It therefore stays the same across restarts.
pub type NetworkId = u32;

/// ID of the default network.
pub const DEFAULT: NetworkId = 0;
/// Flag in the ID of a network that has no exit.
pub const INTERNAL: NetworkId = 1;
/// ID of a network that has no ports.
pub const NOBODY: NetworkId = u32::MAX;

/// Key of `MEMBERS`, whose values are 1. The map lists the exceptions to the rule that a port is only on the default network:
/// an entry puts a port on a named network, or takes it off [`DEFAULT`].
#[repr(C)]
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Pod, Zeroable)]
pub struct Member {
    /// Interface index of the port.
    pub port: u32,
    /// Network that the entry is about.
    pub network: NetworkId,
}

crate::map_types!(Member);
