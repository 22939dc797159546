//! Address space of ephemeral hosts (control.md 1.22). It is leased from the admin that has
//! admitted the host, its *lease server*.
//!
//! # Invariants
//! - Each entry of an ephemeral host names the lease server, who therefore recognises it after the
//!   host has been forgotten.
//! - An ephemeral host gives space to nobody but its lease server, so a takeover by the lease
//!   server takes nothing from a third host.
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

    /// Returns whether it is known on what terms a peer gets space.
    pub(super) fn knows_terms_of(&self, peer: PeerName) -> bool {
        self.members().is_none_or(|members| members.is_listed(peer))
    }

    pub(super) fn lease_server_of(&self, peer: PeerName) -> Option<PeerName> {
        let members = self.members()?;
        // A revoked host must not go on without a lease.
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

    /// Takes over the space that is leased from this host to hosts that the roster no longer lists.
    /// That includes blocks of which this host has heard only after the removal.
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
