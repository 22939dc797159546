//! Address space that this host requests in advance, so that it can create networks and containers
//! while other hosts are unreachable (control.md 11.4).

use std::collections::{BTreeMap, BTreeSet};

use weave_ipam::allocator::Allocator;
use weave_ipam::blocks::SpaceNeeds;
use weave_mesh::channel::ChannelContext;
use weave_mesh::reconcile::mix;
use weave_types::address::{Cidr, Range};
use weave_types::name::PeerName;
use weave_types::network::NetworkStanding;

use crate::pool::SubnetPool;
use crate::registry::RegistryView;

/// Number of hosts that keep addresses of a network without using it, on average.
const KEEPERS: u64 = 8;
/// Average number of hosts that keep a reserve of slots, the free subnets for new networks.
const SLOT_KEEPERS: u64 = 32;
/// Largest number of slots that a host keeps. Each Compose project needs one to three.
const MAX_RESERVE: usize = 32;

/// Returns the space that this host wants. An ephemeral host wants it only for the networks that it
/// uses.
pub(crate) fn needs(
    out: &dyn ChannelContext,
    view: &RegistryView<'_>,
    allocator: &Allocator,
) -> SpaceNeeds {
    let mut needs = SpaceNeeds::default();
    let Some((pool, ring)) = view.pool.zip(view.ring) else {
        return needs;
    };

    let permanent: BTreeSet<_> = ring
        .entries
        .iter()
        .filter(|entry| entry.lease_server.is_none())
        .map(|entry| entry.peer)
        .collect();
    let hosts = permanent.len().max(1) as u64;
    let is_keeper = |subnet: Cidr, keepers: u64| {
        // Keep no reserve in a subnet outside the pool. Claiming a static address there needs the
        // address's owner, which should therefore be a host that uses the network.
        pool.0.includes(subnet)
            && !allocator.is_ephemeral()
            && is_drawn(view.own, subnet, keepers, hosts)
    };

    let kept = view.table.all().iter().filter(|entry| {
        entry.state == NetworkStanding::Active
            && view.may_use(view.own, &entry.network.name)
            && (is_keeper(entry.network.subnet, KEEPERS) || !entry.local.is_empty())
    });
    needs.subnets.extend(kept.map(|entry| entry.network.subnet));
    needs.subnets.push(allocator.default_subnet());

    if is_keeper(pool.0, SLOT_KEEPERS) {
        let free = FreeSlots::count(view, pool);
        let reserve = reserve_size(pool, hosts);

        // A slot that was returned would be requested again at once.
        needs.kept = free.own.iter().take(reserve).copied().collect();
        needs.wanted = free.block_to_ask_for(out, view, pool, reserve);
    }

    needs
}

/// Returns whether `host` is among the keepers of `subnet`, who number `keepers` of `hosts` on
/// average. A growing cluster only ever drops keepers, so that reserves don't move with each host
/// that joins.
fn is_drawn(host: PeerName, subnet: Cidr, keepers: u64, hosts: u64) -> bool {
    let lot = mix(host.as_u64() ^ u64::from(subnet.addr));
    (u128::from(lot) * u128::from(hosts)) >> u64::BITS < keepers.into()
}

/// Returns the parts of the pool with this prefix length in which there is no network.
fn free_parts(
    view: &RegistryView<'_>,
    pool: SubnetPool,
    prefix_len: u8,
) -> impl Iterator<Item = Cidr> {
    pool.parts(prefix_len)
        .filter(|part| !view.taken.overlaps(*part))
}

/// Returns the number of slots that each host keeps. All reserves together take at most half of the
/// pool.
fn reserve_size(pool: SubnetPool, hosts: u64) -> usize {
    let slots = 1_u64 << (pool.slot_len() - pool.0.prefix_len);
    let share = slots / 2 / hosts.min(SLOT_KEEPERS);

    usize::try_from(share)
        .unwrap_or(MAX_RESERVE)
        .clamp(1, MAX_RESERVE)
}

/// Summary of the slots in which there is no network.
struct FreeSlots {
    /// Number of free slots by arbiter.
    by_arbiter: BTreeMap<PeerName, usize>,
    /// Free slots of which this host is the arbiter, ascending.
    own: Vec<Range>,
}

impl FreeSlots {
    fn count(view: &RegistryView<'_>, pool: SubnetPool) -> Self {
        let mut free = Self {
            by_arbiter: BTreeMap::new(),
            own: Vec::new(),
        };

        for slot in free_parts(view, pool, pool.slot_len()) {
            let Some(arbiter) = view.arbiter(slot) else {
                continue;
            };

            *free.by_arbiter.entry(arbiter).or_default() += 1;
            if arbiter == view.own {
                free.own.push(slot.range());
            }
        }

        free
    }

    fn of(&self, host: PeerName) -> usize {
        self.by_arbiter.get(&host).copied().unwrap_or_default()
    }

    /// Returns whether `donor` is another, reachable host with at least `min_slots` free slots.
    fn can_spare(
        &self,
        out: &dyn ChannelContext,
        view: &RegistryView<'_>,
        donor: PeerName,
        min_slots: usize,
    ) -> bool {
        donor != view.own && out.is_known(donor) && self.of(donor) >= min_slots
    }

    /// Returns a block of free slots, and the owner to ask for half of it; `None` if this host's
    /// reserve is nearly full.
    fn block_to_ask_for(
        &self,
        out: &dyn ChannelContext,
        view: &RegistryView<'_>,
        pool: SubnetPool,
        reserve: usize,
    ) -> Option<(PeerName, Cidr)> {
        let own = self.own.len();
        if 4 * own >= 3 * reserve {
            return None;
        }

        // Only a host without any slot takes from the reserve of another. Two hosts would otherwise
        // trade slots forever.
        let min_slots = if own == 0 { 0 } else { 2 * reserve + 1 };
        if !self
            .by_arbiter
            .keys()
            .any(|donor| self.can_spare(out, view, *donor, min_slots))
        {
            return None;
        }

        let size_log = u8::try_from((2 * (reserve - own)).ilog2()).ok()?;
        let shortest = pool
            .slot_len()
            .saturating_sub(size_log)
            .max(pool.0.prefix_len);

        (shortest..pool.slot_len())
            .flat_map(|prefix_len| free_parts(view, pool, prefix_len))
            .find_map(|block| {
                let owner = view.arbiter(block)?;
                let is_whole = view.owners(block).all(|other| other == owner);
                (is_whole && self.can_spare(out, view, owner, min_slots)).then_some((owner, block))
            })
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn a_growing_cluster_only_drops_keepers() {
        let pool = "10.40.0.0/13".parse().unwrap();
        let keepers = |hosts| -> BTreeSet<_> {
            let names = (1..=1000).filter_map(PeerName::from_u64);
            names
                .filter(|name| is_drawn(*name, pool, SLOT_KEEPERS, hosts))
                .collect()
        };

        assert_eq!(keepers(SLOT_KEEPERS).len(), 1000);
        assert!((16..=48).contains(&keepers(1000).len()));
        for hosts in SLOT_KEEPERS..1000 {
            assert!(keepers(hosts + 1).is_subset(&keepers(hosts)), "{hosts}");
        }
    }
}
