//! Sizing of address blocks by demand (control.md 1.21). A host keeps a reserve, so that it can
//! start containers while it is cut off, and returns the blocks that it does not use.
//!
//! `Allocator::balance` requests and returns blocks according to the caller's `SpaceNeeds`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tracing::debug;
use weave_mesh::channel::ChannelContext;
use weave_types::Now;
use weave_types::address::{Address, Cidr, Range};
use weave_types::name::PeerName;

use super::allocator::Allocator;
use super::message::IpamUnicast;
use super::mode::InitMode;
use super::ring::AddressRingEntry;
use super::space::span;

/// Size of a host's first block in a subnet of at least 4,096 addresses.
const FIRST_BLOCK: u32 = 64;
const MIN_BLOCK: u32 = 4;
const MAX_BLOCK: u32 = 1024;
/// A range is assumed to be the one that a block was cut from only if it is this many times larger
/// than the block.
const SOURCE_FACTOR: u32 = 4;
/// Number of free addresses that a host must have before others ask it to fill their reserves.
/// Without this minimum, hosts would keep passing the last free addresses back and forth.
const MIN_FREE: u32 = 8;
/// Initial delay before a request is repeated.
const FIRST_DELAY: Duration = Duration::from_secs(1);
/// Longest delay before a request is repeated.
const MAX_DELAY: Duration = Duration::from_secs(300);
/// Interval at which unused blocks are returned.
const RETURN_INTERVAL: Duration = Duration::from_secs(60);

/// Number of unused blocks in user-chosen subnets that a permanent host keeps instead of returning.
/// This lets a project that was taken down restart with its subnet and static addresses while no
/// admin is reachable.
const MAX_KEPT_BLOCKS: usize = 128;

/// Address space that a host wants in addition to its usual reserve in each subnet where it has
/// addresses.
#[derive(Debug, Default)]
pub struct SpaceNeeds {
    /// Further subnets with a reserve.
    pub subnets: Vec<Cidr>,
    /// Ranges that are not returned, although they are unused.
    pub kept: Vec<Range>,
    /// A subnet of which this host wants to own half, and the peer to ask for it.
    pub wanted: Option<(PeerName, Cidr)>,
}

/// A request for a block that tops up a reserve.
struct ReserveRequest {
    /// Peer to ask.
    donor: PeerName,
    subnet: Cidr,
    /// Number of addresses.
    count: u32,
}

/// Requests for address blocks that other peers have not granted yet.
#[derive(Debug, Default)]
pub(super) struct BlockRequests {
    /// For each donor and subnet, the time of the last request to top up the reserve, and the delay
    /// before it is repeated.
    asked: BTreeMap<(PeerName, Cidr), (Now, Duration)>,
    /// For each subnet in which allocations are waiting, the time of the unanswered request for
    /// space.
    pub(crate) awaited: BTreeMap<Cidr, Now>,
    /// Donors and subnets for which such a request was refused since the last tick or change of the
    /// ring.
    pub(crate) refused: BTreeSet<(PeerName, Cidr)>,
    /// For each subnet in which nobody has space, when its owners were last told so.
    shortage_told: BTreeMap<Cidr, Now>,
    /// Ranges in which a request has found no address, since the last [`Allocator::take_shortages`].
    pub(crate) shortages: Vec<Range>,
    /// Addresses that their holders give up to a claim.
    pub(crate) yielding: BTreeSet<Address>,
    next_return: Option<Now>,
}

impl Allocator {
    /// Returns the size of this host's next block in a subnet: about as many addresses as it needs
    /// there already.
    pub(super) fn block_size(&self, subnet: Cidr) -> u32 {
        let size = subnet.range().size();
        let waiting = self
            .pending
            .allocates
            .iter()
            .filter(|request| self.source_of(request.subnet) == subnet)
            .count();
        let needed = self
            .space
            .count_used(subnet.range())
            .saturating_add(waiting as u32);

        let smallest = (size / FIRST_BLOCK).clamp(MIN_BLOCK, FIRST_BLOCK);
        let largest = (size / 8).clamp(smallest, MAX_BLOCK);
        needed
            .max(self.fair_share(size))
            .clamp(smallest, largest)
            .next_power_of_two()
    }

    /// Returns a per-host reserve size at which all permanent members together own about a quarter
    /// of a subnet of `size` addresses. The rest stays with the admins, and is unavailable while
    /// they are down.
    fn fair_share(&self, size: u32) -> u32 {
        let Some(members) = self.members() else {
            return 0;
        };
        if self.is_ephemeral() {
            return 0;
        }

        let permanent = members.all().filter(|host| host.lease.is_none()).count();
        let share = size / 4 / u32::try_from(permanent).unwrap_or(u32::MAX).max(1);
        share.checked_ilog2().map_or(0, |log| 1 << log)
    }

    /// Asks a peer for `count` addresses of a subnet. Returns false if there is no route to the
    /// peer.
    fn request_block(
        &self,
        out: &mut dyn ChannelContext,
        donor: PeerName,
        subnet: Cidr,
        count: u32,
    ) -> bool {
        let request = if out.is_weave_net(donor) {
            IpamUnicast::SpaceRequest(subnet.range())
        } else {
            IpamUnicast::BlockRequest(subnet.range(), count)
        };
        self.send(out, donor, &request).is_ok()
    }

    /// Requests a block for waiting allocations, unless a recent request is still unanswered.
    pub(super) fn request_space(&mut self, out: &mut dyn ChannelContext, subnet: Cidr) {
        let now = out.now();
        let awaited = self.blocks.awaited.get(&subnet);
        if awaited.is_some_and(|since| now < *since + FIRST_DELAY) {
            return;
        }

        let count = self.block_size(subnet);
        let mut donors = self
            .ring
            .peers_with_space(subnet.host_range(), &mut self.rng);
        // Ask admins first, because an ordinary member could give the same block to two hosts. Once
        // the allocation has waited for a tick, drop that preference, as the admin may be hung.
        let is_new = self.pending.allocates_since.is_none();
        donors.sort_by_key(|donor| !(is_new && self.is_admin(*donor)));

        // An ephemeral host asks its lease server first, if that seems to have room. Free counts
        // are only estimates, so drop this preference after a tick as well.
        let lease_server = self
            .lease_server()
            .filter(|lease_server| is_new && self.donor(out, subnet, count) == Some(*lease_server));
        let mut donors = lease_server
            .into_iter()
            .chain(donors)
            .filter(|donor| !self.blocks.refused.contains(&(*donor, subnet)));
        if donors.any(|donor| self.request_block(out, donor, subnet, count)) {
            self.blocks.awaited.insert(subnet, now);
        } else {
            self.tell_of_shortage(out, subnet);
        }
    }

    /// Asks all owners of a subnet for an address, although none has one. That makes each of them, and
    /// this host, free those that it only keeps for convenience.
    fn tell_of_shortage(&mut self, out: &mut dyn ChannelContext, subnet: Cidr) {
        let now = out.now();
        let told = &mut self.blocks.shortage_told;
        told.retain(|_, since| now < *since + FIRST_DELAY);
        if told.contains_key(&subnet) {
            return;
        }
        told.insert(subnet, now);
        self.blocks.shortages.push(subnet.range());

        let parts = self
            .ring
            .ranges()
            .filter(|(part, _)| part.overlaps(subnet.range()));
        let owners: BTreeSet<_> = parts.map(|(_, entry)| entry.peer).collect();
        for owner in owners {
            if owner != self.config.name && !out.is_weave_net(owner) {
                self.request_block(out, owner, subnet, 1);
            }
        }
    }

    /// Returns the ranges in which a request of this host or of another has found no address, since
    /// the last call.
    pub fn take_shortages(&mut self) -> Vec<Range> {
        std::mem::take(&mut self.blocks.shortages)
    }

    /// Handles a donor's refusal of space for waiting allocations, by asking the next donor.
    pub(super) fn on_block_refused(
        &mut self,
        out: &mut dyn ChannelContext,
        donor: PeerName,
        range: Range,
    ) {
        let awaited: Vec<_> = self
            .blocks
            .awaited
            .extract_if(.., |subnet, _| subnet.range() == range)
            .collect();
        for (subnet, _) in awaited {
            self.blocks.refused.insert((donor, subnet));
            self.request_space(out, subnet);
        }
    }

    /// Picks the peer to ask for a reserve. It must be a reachable, permanent weave host with at
    /// least `least` free addresses in one range of the subnet. This host's lease server is
    /// preferred, then an admin, and then whoever has the most free addresses.
    fn donor(&self, out: &dyn ChannelContext, subnet: Cidr, least: u32) -> Option<PeerName> {
        let all = self.ring.range;
        let range = span(
            subnet.range().start.max(all.start),
            subnet.range().end.min(all.end),
        );
        if range.start >= range.end {
            return None;
        }

        let lease_server = self.lease_server();
        self.ring
            .within(range)
            .map(|(part, entry)| (entry.free.min(part.size()), entry))
            .filter(|(free, entry)| *free >= least && self.is_partner(out, entry))
            .max_by_key(|(free, entry)| {
                (
                    Some(entry.peer) == lease_server,
                    self.is_admin(entry.peer),
                    *free,
                )
            })
            .map(|(_, entry)| entry.peer)
    }

    /// Returns whether the owner of an entry is suitable for topping up reserves and for taking
    /// back unused blocks.
    fn is_partner(&self, out: &dyn ChannelContext, entry: &AddressRingEntry) -> bool {
        entry.peer != self.config.name
            && entry.lease_server.is_none()
            && out.is_known(entry.peer)
            && !out.is_weave_net(entry.peer)
            && !self.in_conflict(entry.peer)
    }

    /// Returns whether this host may request or return blocks on its own initiative right now.
    fn may_rearrange(&self) -> bool {
        let lifecycle = &self.lifecycle;
        let is_frozen = lifecycle.stopping || lifecycle.read_only || self.is_paused();
        self.current_ring().is_some()
            && !is_frozen
            && !self.awaits_claims()
            && self.pending.count() == 0
    }

    /// Fills this host's reserves, and returns the blocks that it does not need. Must be called
    /// after changes of the ring or the addresses, and every few seconds.
    pub fn balance(&mut self, out: &mut dyn ChannelContext, needs: &SpaceNeeds) {
        // An observer stays without space until it has a container.
        let is_observer = self.config.mode == InitMode::Observer && !self.is_ephemeral();
        if !self.may_rearrange() || (is_observer && !self.ring.owns(self.config.name)) {
            return;
        }

        let subnets: BTreeSet<_> = self
            .owned
            .addresses()
            .map(|(_, cidr)| cidr.network())
            .filter(|subnet| self.allocates_in(*subnet))
            .chain(needs.subnets.iter().copied())
            .filter(|subnet| subnet.prefix_len <= 30)
            .map(|subnet| self.source_of(subnet))
            .collect();
        self.fill_reserves(out, &subnets, needs.wanted);

        let now = out.now();
        if *self.blocks.next_return.get_or_insert(now + RETURN_INTERVAL) <= now {
            self.blocks.next_return = Some(now + RETURN_INTERVAL);
            self.return_unused(out, &subnets, &needs.kept);
        }
    }

    /// Returns the request that tops up the reserve in a subnet, if the reserve is too small and a
    /// donor exists.
    fn reserve_request(&self, out: &dyn ChannelContext, subnet: Cidr) -> Option<ReserveRequest> {
        let count = self.block_size(subnet);
        let least = match self.space.count_free(subnet.host_range()) {
            0 => MIN_FREE,
            free if free < count / 2 => (2 * count).max(MIN_FREE),
            _ => return None,
        };

        Some(ReserveRequest {
            donor: self.donor(out, subnet, least)?,
            subnet,
            count,
        })
    }

    fn fill_reserves(
        &mut self,
        out: &mut dyn ChannelContext,
        subnets: &BTreeSet<Cidr>,
        wanted: Option<(PeerName, Cidr)>,
    ) {
        let mut missing: Vec<_> = subnets
            .iter()
            .filter_map(|subnet| self.reserve_request(out, *subnet))
            .collect();
        missing.extend(wanted.map(|(donor, subnet)| ReserveRequest {
            donor,
            subnet,
            count: subnet.range().size() / 2,
        }));

        let now = out.now();
        let earlier = std::mem::take(&mut self.blocks.asked);
        for ReserveRequest {
            donor,
            subnet,
            count,
        } in missing
        {
            let delay = match earlier.get(&(donor, subnet)) {
                Some(&(at, delay)) if now < at + delay => {
                    self.blocks.asked.insert((donor, subnet), (at, delay));
                    continue;
                }
                Some(&(_, delay)) => MAX_DELAY.min(delay * 2),
                None => FIRST_DELAY,
            };
            self.blocks.asked.insert((donor, subnet), (now, delay));
            self.request_block(out, donor, subnet, count);
        }
    }

    /// Returns the entry from which a block was probably cut. Donors give away their highest
    /// addresses, so this is the nearest much larger entry below the block. Returns `None` if the
    /// range is too large to be a block.
    fn source_of_block(&self, block: Range) -> Option<&AddressRingEntry> {
        if block.size() > MAX_BLOCK {
            return None;
        }

        let below = self
            .ring
            .entries
            .partition_point(|entry| entry.token <= block.start);
        let mut pairs = self.ring.entries[..below].windows(2).rev();
        let source =
            pairs.find(|pair| pair[1].token - pair[0].token > SOURCE_FACTOR * block.size());
        source.map(|pair| &pair[0])
    }

    /// Returns whether a block is unused, and all reserves are large enough without it.
    fn is_surplus(&self, block: Range, subnets: &BTreeSet<Cidr>) -> bool {
        self.space.count_free(block) == block.size()
            && !self.containers.may_use(block)
            && subnets
                .iter()
                .all(|subnet| self.keeps_reserve_without(block, *subnet))
    }

    /// Returns whether the reserve in a subnet is large enough without a block.
    fn keeps_reserve_without(&self, block: Range, subnet: Cidr) -> bool {
        let hosts = subnet.host_range();
        let lost = block
            .end
            .min(hosts.end)
            .saturating_sub(block.start.max(hosts.start));

        // Stay above the level at which the reserve is refilled, or the block would come back at
        // once.
        lost == 0 || self.space.count_free(hosts) - lost >= self.block_size(subnet) * 3 / 4
    }

    fn return_unused(
        &mut self,
        out: &mut dyn ChannelContext,
        subnets: &BTreeSet<Cidr>,
        kept: &[Range],
    ) {
        let us = self.config.name;
        let ours: Vec<_> = self
            .ring
            .spans()
            .filter(|(_, entry)| entry.peer == us)
            .map(|(block, _)| block)
            .collect();
        let mut allowance = if self.is_ephemeral() {
            0
        } else {
            MAX_KEPT_BLOCKS
        };

        for block in ours {
            if kept.iter().any(|kept| kept.overlaps(block)) || !self.is_surplus(block, subnets) {
                continue;
            }

            let first = Cidr {
                addr: block.start,
                prefix_len: 32,
            };
            if allowance > 0 && self.networks.is_custom(first) {
                allowance -= 1;
                continue;
            }

            if let Some(receiver) = self
                .receiver_of(out, block)
                .filter(|receiver| out.is_known(*receiver))
            {
                debug!(range = %block, peer = %receiver, "returning unused address space");
                self.space.remove(block);
                self.grant(out, block, receiver);
                self.finish();
            }
        }
    }

    /// Returns the host to which an unused block returns.
    fn receiver_of(&self, out: &dyn ChannelContext, block: Range) -> Option<PeerName> {
        if !self.has_host_keys() {
            let source = self
                .source_of_block(block)
                .filter(|entry| self.is_partner(out, entry));
            return source.map(|entry| entry.peer);
        }

        let is_returned = block.size() <= MAX_BLOCK && !self.is_admin(self.config.name);
        match self.lease_server() {
            None if is_returned => self.reachable_admin(out),
            lease_server => lease_server,
        }
    }

    /// Returns the other admin with the most free addresses that is reachable.
    pub(super) fn reachable_admin(&self, out: &dyn ChannelContext) -> Option<PeerName> {
        let admins = self.members()?.roster().admins().map(|admin| admin.name);
        admins
            .filter(|admin| *admin != self.config.name && out.is_known(*admin))
            .max_by_key(|admin| {
                self.ring
                    .entries
                    .iter()
                    .filter(|entry| entry.peer == *admin)
                    .map(|entry| entry.free)
                    .sum::<u32>()
            })
    }
}
