//! Address space that this host asks for before it needs it, so that it can do without the others (control.md 11.4).

use std::collections::BTreeSet;

use weave_ipam::allocator::Allocator;
use weave_ipam::blocks::Needs;
use weave_mesh::channel::ChannelContext;
use weave_mesh::reconcile::mix;
use weave_types::address::Cidr;
use weave_types::name::PeerName;
use weave_types::network::{Entry, State};

use crate::pool::Pool;
use crate::registry::View;

/// Number of hosts that keep addresses of a network without using it, on average.
const KEEPERS: u64 = 8;
/// Number of hosts that keep slots, on average.
const SLOT_KEEPERS: u64 = 32;
/// Logarithm of the most slots that are asked for. The donor keeps half of them.
const MAX_SLOTS_LOG: u8 = 3;

/// Returns the space that this host wants. An ephemeral host wants it only for the networks that it uses.
pub(crate) fn needs(out: &dyn ChannelContext, view: &View<'_>, allocator: &Allocator) -> Needs {
    let mut needs = Needs::default();
    let Some((pool, ring)) = view.pool.zip(view.ring) else {
        return needs;
    };
    let permanent = ring.entries.iter().filter(|entry| entry.lessor.is_none());
    let hosts = BTreeSet::from_iter(permanent.map(|entry| entry.peer))
        .len()
        .max(1) as u64;
    let is_keeper = |subnet: Cidr, keepers: u64| {
        // A static address in a custom subnet needs its owner, which should be a host of that network.
        pool.0.includes(subnet)
            && !allocator.is_ephemeral()
            && mix(view.own.as_u64() ^ u64::from(subnet.addr)) % hosts < keepers
    };
    let is_kept = |entry: &&Entry| {
        entry.state == State::Active
            && view.may_use(view.own, &entry.network.name)
            && (is_keeper(entry.network.subnet, KEEPERS) || !entry.local.is_empty())
    };
    let kept = view.table.all().iter().filter(is_kept);
    needs.subnets.extend(kept.map(|entry| entry.network.subnet));
    needs.subnets.push(allocator.default_subnet());
    if is_keeper(pool.0, SLOT_KEEPERS) {
        let mut free = free_parts(view, pool, pool.slot_len());
        match free.find(|slot| view.arbiter(*slot) == Some(view.own)) {
            Some(slot) => needs.kept = Some(slot.range()),
            None => needs.wanted = free_slots(out, view, pool),
        }
    }
    needs
}

/// Returns the parts of the pool with this prefix length in which there is no network.
fn free_parts(view: &View<'_>, pool: Pool, prefix_len: u8) -> impl Iterator<Item = Cidr> {
    pool.parts(prefix_len).filter(|part| !view.taken.overlaps(*part))
}

/// Returns the largest block of free slots that one reachable host owns.
fn free_slots(out: &dyn ChannelContext, view: &View<'_>, pool: Pool) -> Option<(PeerName, Cidr)> {
    let shortest = pool
        .slot_len()
        .saturating_sub(MAX_SLOTS_LOG)
        .max(pool.0.prefix_len);
    (shortest..pool.slot_len())
        .flat_map(|prefix_len| free_parts(view, pool, prefix_len))
        .find_map(|block| {
            let owner = view.arbiter(block)?;
            let is_whole = view.owners(block).all(|other| other == owner);
            (is_whole && out.is_known(owner)).then_some((owner, block))
        })
}
