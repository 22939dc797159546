//! Address space of ephemeral hosts (control.md 1.22). Such a host leases its space from its *lease
//! server*, the admin that admitted it.
//!
//! # Invariants
//! - Each ring entry of an ephemeral host names its lease server, which can therefore still
//!   recognise the entry after the host has left the roster.
//! - An ephemeral host gives space only to its lease server, so a takeover by that server takes
//!   nothing from a third host.
//! - An ephemeral host without a lease allocates nothing.

use std::collections::BTreeSet;

use weave_mesh::channel::ChannelContext;
use weave_mesh::reconcile::hash;
use weave_types::name::PeerName;

use super::allocator::Allocator;
use super::space::merge_adjacent;

impl Allocator {
    /// Sets whether this host, if it is ephemeral, may use its addresses.
    pub fn set_has_lease(&mut self, out: &mut dyn ChannelContext, has_lease: bool) {
        if std::mem::replace(&mut self.lifecycle.has_lease, has_lease) != has_lease {
            self.retry_pending(out);
            self.finish();
        }
    }

    /// Returns whether we know if a peer is permanent or ephemeral. With host keys, this requires
    /// it to be in the roster.
    pub(super) fn knows_terms_of(&self, peer: PeerName) -> bool {
        self.members().is_none_or(|members| members.is_listed(peer))
    }

    pub(super) fn lease_server_of(&self, peer: PeerName) -> Option<PeerName> {
        let members = self.members()?;
        // For this host, use its own credentials. After a revocation it is no longer a member, but
        // must still count as ephemeral.
        let own = if peer == self.config.name {
            members.credentials().own()
        } else {
            None
        };
        Some(
            members
                .roster()
                .lease_server_of(own.or(members.get(peer))?)?
                .name,
        )
    }

    pub(super) fn lease_server(&self) -> Option<PeerName> {
        self.lease_server_of(self.config.name)
    }

    /// Returns whether this host is ephemeral.
    #[must_use]
    pub fn is_ephemeral(&self) -> bool {
        self.lease_server().is_some()
    }

    /// Returns whether allocation is paused, because this host's space may be taken over.
    pub(super) fn is_paused(&self) -> bool {
        self.lifecycle.is_on_hold || (!self.lifecycle.has_lease && self.is_ephemeral())
    }

    /// Returns a hash of the addresses that the ring assigns to a peer.
    #[must_use]
    pub fn fingerprint_of(&self, peer: PeerName) -> u64 {
        let ranges = merge_adjacent(&self.ring.owned_ranges(peer));
        let bounds = ranges.iter().flat_map(|range| [range.start, range.end]);
        hash(&bounds.flat_map(u32::to_be_bytes).collect::<Vec<_>>())
    }

    /// Takes back the space that this host has leased to hosts that are no longer in the roster.
    /// This includes blocks that it learned about only after their removal.
    pub fn take_over_expired(&mut self, out: &mut dyn ChannelContext) {
        let us = self.config.name;
        let leased = self
            .ring
            .entries
            .iter()
            .filter(|entry| entry.lease_server == Some(us));
        let expired: BTreeSet<_> = leased
            .map(|entry| entry.peer)
            .filter(|peer| !self.knows_terms_of(*peer))
            .collect();
        if expired.is_empty()
            || self.lifecycle.read_only
            || self.lifecycle.stopping
            || !self.is_synchronised(out)
        {
            return;
        }

        for peer in expired {
            self.take_over(out, peer);
            self.removals.record_completed(out.now(), peer);
        }
    }
}
