//! Transfer of address space between peers: takeover from a dead peer, and handover when this peer
//! leaves (control.md 1.13).

use tracing::info;
use weave_mesh::channel::ChannelContext;
use weave_types::address::Range;
use weave_types::name::PeerName;

use super::allocator::Allocator;
use super::gossip::{NOWHERE, broadcast};
use super::message::IpamUnicast;
use super::takeover_channel::TakeoverMessage;

impl Allocator {
    /// Assigns all ranges of `from` to `to`, tells all peers, and returns the ranges.
    fn transfer(
        &mut self,
        out: &mut dyn ChannelContext,
        from: PeerName,
        to: PeerName,
    ) -> Vec<Range> {
        let ranges = self.ring.owned_ranges(from);
        if ranges.is_empty() {
            return ranges;
        }

        if !self.has_host_keys() {
            self.ring.transfer(from, to);
            broadcast(out);
        } else if !self.delegate(out, &ranges, from, to) {
            return Vec::new();
        }
        ranges
    }

    /// Takes over all ranges of `peer`. Returns the number of free addresses gained in the
    /// allocation range.
    pub(super) fn take_over(&mut self, out: &mut dyn ChannelContext, peer: PeerName) -> u32 {
        let us = self.config.name;
        let range = self.config.allocation_range.range();
        let before = self.space.count_free(range);
        let moved = self.transfer(out, peer, us);
        if moved.is_empty() {
            return 0;
        }

        self.ownership.add_recent(out.now(), moved);
        self.ring_updated(out);
        let gained = self.space.count_free(range).saturating_sub(before);
        info!(%peer, count = gained, "took over addresses");

        self.prune_nicknames(out);
        self.finish();
        gained
    }

    /// Resolves `text` to a peer. Tries the names of the range owners first, then nicknames, then
    /// any valid peer name. Several peers can share a nickname after a host was reset. In that case
    /// a peer that owns a range is preferred, and then an unreachable one.
    pub(super) fn find_peer(&mut self, out: &dyn ChannelContext, text: &str) -> Option<PeerName> {
        self.learn_owner_nicknames(out);
        let owners = self.ring.owners();

        // Match names first, because any host could choose an owner's name as its nickname.
        if let Some(owner) = text.parse().ok().filter(|peer| owners.contains(peer)) {
            return Some(owner);
        }

        let all = self.peers.nicknames.iter();
        let named = all.filter_map(|(name, nickname)| (nickname == text).then_some(*name));
        named
            .min_by_key(|p| {
                (
                    *p == self.config.name,
                    !owners.contains(p),
                    out.is_known(*p),
                )
            })
            .or_else(|| text.parse().ok())
    }

    /// Cancels all operations and gives this peer's address space away (`weave reset`). The caller
    /// stops the daemon afterwards.
    pub fn depart(&mut self, out: &mut dyn ChannelContext) {
        self.stop();
        self.lifecycle.departed = true;
        let peer = self.config.name;
        self.outbox.announce(TakeoverMessage::Left { peer });

        self.space.clear();
        let successor = self.successor(out);
        let heir = if self.has_ring() { successor } else { None };
        self.hand_over(out);

        // The protocol has no acknowledgement for the handover, so send the successor a dummy
        // request for space. A peer answers it only after saving the earlier messages, which
        // confirms the handover.
        self.lifecycle.heir = None;
        if let Some(heir) = heir {
            self.send_state(out, heir);
            let request = IpamUnicast::SpaceRequest(NOWHERE);
            if self.send(out, heir, &request).is_ok() {
                self.lifecycle.heir = Some(heir);
            }
        }

        self.finish();
    }

    /// Gives all ranges of this peer to a successor. Also called for ranges received after the
    /// departure.
    pub(super) fn hand_over(&mut self, out: &mut dyn ChannelContext) {
        let us = self.config.name;
        let Some(successor) = self.successor(out) else {
            return;
        };
        if self.transfer(out, us, successor).is_empty() {
            return;
        }

        // Addresses inside the allocation range now belong to the successor.
        for (id, cidr) in self.addresses_in_range() {
            self.owned.remove(&id, cidr.addr);
        }
        info!(%successor, "handed over the address space of this peer");
    }

    fn successor(&self, out: &dyn ChannelContext) -> Option<PeerName> {
        let us = self.config.name;
        if self.is_ephemeral() {
            return self.lease_server();
        }

        let named = self
            .peers
            .nicknames
            .keys()
            .copied()
            .filter(|p| *p != us && self.is_permanent(*p));

        // Prefer reachable peers: an admin, then an owner, then a newcomer.
        self.reachable_admin(out)
            .or_else(|| {
                self.ring
                    .successor(|p| out.is_known(p) && self.is_permanent(p))
            })
            .or_else(|| {
                named
                    .clone()
                    .find(|p| out.is_known(*p) && !self.ring.owns(*p))
            })
            .or_else(|| self.ring.successor(|p| self.is_permanent(p)))
            .or_else(|| named.clone().next())
    }

    /// Returns whether `peer` is a permanent member rather than an ephemeral host. Without host
    /// keys, every peer is permanent.
    fn is_permanent(&self, peer: PeerName) -> bool {
        self.members()
            .is_none_or(|members| members.get(peer).is_some_and(|host| host.lease.is_none()))
    }
}
