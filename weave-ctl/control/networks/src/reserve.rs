//! Address space that this host asks for before it needs it, so that it can do without the others (control.md 11.4).

use std::collections::BTreeMap;
use std::time::Duration;

use weave_ipam::allocator::Allocator;
use weave_ipam::ring::Ring;
use weave_mesh::channel::ChannelContext;
use weave_mesh::reconcile::mix;
use weave_types::Now;
use weave_types::address::Cidr;
use weave_types::name::PeerName;
use weave_types::network::{Entry, State};

use crate::pool::Pool;
use crate::registry::View;

/// Number of hosts that keep addresses of a network without using it, on average. Each share takes two ring entries.
const KEEPERS: u64 = 8;
/// Number of free addresses that a host must have to be asked for some. Without it, hosts would trade the last ones.
const MIN_FREE: u32 = 8;
/// Logarithm of the most slots that are asked for. The donor keeps half of them.
const MAX_SLOTS_LOG: u8 = 6;
/// First and longest delay before a request is repeated.
const FIRST_DELAY: Duration = Duration::from_secs(1);
const MAX_DELAY: Duration = Duration::from_secs(300);

/// Requests for space that have not been met yet.
#[derive(Default)]
pub(crate) struct Reserve {
    /// Time of the last request, and the delay until the next one, by donor and subnet.
    asked: BTreeMap<(PeerName, Cidr), (Now, Duration)>,
}

impl Reserve {
    /// Returns the requests for space to send now, each as the donor and a subnet.
    pub(crate) fn plan(
        &mut self,
        out: &dyn ChannelContext,
        view: &View<'_>,
        allocator: &Allocator,
    ) -> Vec<(PeerName, Cidr)> {
        let now = out.now();
        let earlier = std::mem::take(&mut self.asked);
        let mut due = Vec::new();
        for request in missing(out, view, allocator) {
            let delay = match earlier.get(&request) {
                Some(&(at, delay)) if now < at + delay => {
                    self.asked.insert(request, (at, delay));
                    continue;
                }
                Some(&(_, delay)) => MAX_DELAY.min(delay * 2),
                None => FIRST_DELAY,
            };
            self.asked.insert(request, (now, delay));
            due.push(request);
        }
        due
    }
}

/// Returns the space that this host lacks, and that a reachable host can spare.
fn missing(out: &dyn ChannelContext, view: &View<'_>, allocator: &Allocator) -> Vec<(PeerName, Cidr)> {
    let Some((pool, ring)) = view.pool.zip(view.ring) else {
        return Vec::new();
    };
    let hosts = ring.owners().len().max(1) as u64;
    let is_kept = |entry: &&Entry| {
        let is_keeper = mix(view.own.as_u64() ^ u64::from(entry.network.subnet.addr)) % hosts < KEEPERS;
        entry.state == State::Active && (is_keeper || !entry.local.is_empty())
    };
    let kept = view.table.all().iter().filter(is_kept);
    let mut subnets = Vec::from_iter(kept.map(|entry| entry.network.subnet));
    subnets.push(allocator.default_subnet());
    subnets.retain(|subnet| !allocator.has_free(subnet.host_range()));
    let shares = subnets
        .into_iter()
        .filter_map(|subnet| Some((donor(out, ring, subnet)?, subnet)));
    shares.chain(missing_slots(out, view, pool)).collect()
}

/// Returns the reachable host with the largest free range in a subnet.
fn donor(out: &dyn ChannelContext, ring: &Ring, subnet: Cidr) -> Option<PeerName> {
    let others = ring
        .within(subnet.range())
        .filter(|(_, entry)| entry.peer != ring.peer && out.is_known(entry.peer));
    let (free, peer) = others
        .map(|(part, entry)| (entry.free.min(part.size()), entry.peer))
        .max()?;
    (free >= MIN_FREE).then_some(peer)
}

/// Returns the largest block of free slots that one reachable host owns, unless this host has a free slot.
fn missing_slots(out: &dyn ChannelContext, view: &View<'_>, pool: Pool) -> Option<(PeerName, Cidr)> {
    let free_parts = |prefix_len| pool.parts(prefix_len).filter(|part| !view.taken.overlaps(*part));
    if free_parts(pool.slot_len()).any(|slot| view.arbiter(slot) == Some(view.own)) {
        return None;
    }
    let shortest = pool
        .slot_len()
        .saturating_sub(MAX_SLOTS_LOG)
        .max(pool.0.prefix_len);
    (shortest..pool.slot_len())
        .flat_map(free_parts)
        .find_map(|block| {
            let owner = view.arbiter(block)?;
            let is_whole = view.owners(block).all(|other| other == owner);
            (is_whole && out.is_known(owner)).then_some((owner, block))
        })
}
