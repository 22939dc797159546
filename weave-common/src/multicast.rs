//! Multicast filtering: a group's frames are only sent to the containers and neighbouring peers
//! that have a listener for the group (wire.md 6.12).

use bytemuck::{Pod, Zeroable};

use crate::{Ipv6, ip_bytes, ipv4_mapped, ipv6};

/// Maximum number of entries of `LISTENERS`.
pub const MAX_LISTENERS: u32 = 32768;

/// Key of `LISTENERS`: a group has a listener behind a port or a neighbour.
#[repr(C)]
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Pod, Zeroable)]
pub struct GroupListenerKey {
    /// Address of the group, as in [`crate::host_ip`], or [`GroupListenerKey::COMPLETE`].
    pub group: Ipv6,
    /// Short ID of a neighbour, or [`GroupListenerKey::PORT`] plus the interface index of a port.
    pub behind: u64,
}

impl GroupListenerKey {
    /// Added to an interface index in `behind`, to distinguish it from a neighbour's short ID.
    pub const PORT: u64 = 1 << 32;
    /// Pseudo-group that marks the list of groups of a port or neighbour as complete. Without this
    /// entry, the port or neighbour receives every group. The value sorts last, so the daemon
    /// writes it after the real groups.
    pub const COMPLETE: Ipv6 = [u64::MAX; 2];
}

crate::map_types!(GroupListenerKey);

/// Returns whether an address is a multicast group that is only delivered to its listeners. This is
/// true of all groups with a wider scope than link-local.
#[must_use]
#[inline(always)]
pub fn is_filtered(address: Ipv6) -> bool {
    match ip_bytes(address) {
        [0xff, scope, ..] => scope & 0xf > 2,
        [.., 224, 0, 0, _] => false,
        [.., first, _, _, _] => address[0] == 0 && first >> 4 == 0xe,
    }
}

/// Returns the destination group of a frame, if the frame should only be delivered to listeners.
/// IGMP and MLD messages are never filtered.
#[must_use]
#[inline(always)]
pub fn group(frame: &[u8]) -> Option<Ipv6> {
    const IGMP: u8 = 2;
    /// Extension header with which all messages of MLD begin.
    const HOP_BY_HOP: u8 = 0;

    let ([first, .., high, low], ip) = frame.split_first_chunk::<14>()?;
    let address = match [*high, *low] {
        _ if first & 1 == 0 => return None,
        [0x08, 0] if *ip.get(9)? != IGMP => ipv4_mapped(*ip.get(16..)?.first_chunk()?),
        [0x86, 0xdd] if *ip.get(6)? != HOP_BY_HOP => ipv6(*ip.get(24..)?.first_chunk()?),
        _ => return None,
    };

    is_filtered(address).then_some(address)
}
