//! Handles neighbours that share an IP address, such as behind NAT. The sender of a VXLAN packet
//! can only be identified by its address, unless the packet arrives in an ESP tunnel with its own
//! slot.

use std::collections::{BTreeMap, BTreeSet};

use weave_common::{Ipv6, NextHop};

use crate::forwarding::ForwardingTables;

/// Attributes the packets from each address to the neighbour whose fast path is in use. If several
/// neighbours use the fast path at one address (on different ports), all packets are attributed to
/// one of them.
pub(crate) fn tell_apart(tables: &mut ForwardingTables) {
    let mut at_address = BTreeMap::<Ipv6, BTreeSet<u32>>::new();
    for hop in tables.peers.values().filter(|hop| is_by_address(hop)) {
        at_address.entry(hop.remote_ip).or_default().insert(hop.via);
    }

    let mut stand_ins = BTreeMap::new();
    for (address, neighbours) in &at_address {
        if let (Some(sender), Some(first)) = (tables.senders.get_mut(address), neighbours.first()) {
            if !neighbours.contains(&sender.short_id) {
                sender.short_id = *first;
            }
            stand_ins.extend(neighbours.iter().map(|id| (*id, sender.short_id)));
        }
    }

    for hop in tables.peers.values_mut().filter(|hop| is_by_address(hop)) {
        let is_shared = at_address
            .get(&hop.remote_ip)
            .is_some_and(|all| all.len() > 1);
        hop.flags = (hop.flags & !NextHop::SHARED) | if is_shared { NextHop::SHARED } else { 0 };
    }

    for flood in tables.floods.values_mut() {
        flood.from = stand_ins.get(&flood.from).copied().unwrap_or(flood.from);
    }
}

/// Returns whether a hop uses the fast path without a tunnel, so that only its address identifies
/// it.
fn is_by_address(hop: &NextHop) -> bool {
    hop.flags & (NextHop::USABLE | NextHop::SLEEVE) == NextHop::USABLE && hop.tunnel == 0
}
