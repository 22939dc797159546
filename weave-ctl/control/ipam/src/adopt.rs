//! Resolution of an IPAM ring conflict: this peer discards its ring and adopts the other side's.
//! Weave Net has no such operation; its users had to delete files.

use std::time::Duration;

use tracing::info;
use weave_mesh::channel::ChannelContext;
use weave_types::Now;
use weave_types::address::Cidr;
use weave_types::name::PeerName;
use weave_types::owner::OwnerId;

use super::allocator::Allocator;
use super::conflicts::{RingConflict, RingConflictKind};
use super::gossip::broadcast;
use super::operations::{IpamError, IpamReply, RequestId};
use super::ring::Ring;

/// How long the reply waits for this host to reclaim its addresses from their new owners. The
/// claims continue after the reply.
const MAX_WAIT: Duration = Duration::from_secs(20);
/// Maximum number of adoptions that wait for their reply at the same time.
const MAX_ADOPTIONS: usize = 16;

/// Outcome of an adoption for the addresses in use on this host, each with its owner's ID.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AdoptionOutcome {
    /// Addresses that stay in use.
    pub kept: Vec<(OwnerId, Cidr)>,
    /// Addresses in use elsewhere, whose containers need new ones.
    pub lost: Vec<(OwnerId, Cidr)>,
    /// Addresses whose new owner has not replied yet.
    pub waiting: Vec<(OwnerId, Cidr)>,
}

/// Adoption whose reply is pending.
#[derive(Debug)]
pub(super) struct PendingAdoption {
    pub(crate) request: RequestId,
    since: Now,
    addresses: Vec<(OwnerId, Cidr)>,
}

impl Allocator {
    /// Replaces this peer's ring by that of `peer`, and claims the addresses in use on this host
    /// from their new owners. `peer` is a name or nickname, and optional if only one conflict
    /// exists. Replies with [`IpamReply::Adopted`] when all claims are decided, after 20 s at the
    /// latest.
    pub fn adopt(&mut self, out: &mut dyn ChannelContext, request: RequestId, peer: Option<&str>) {
        match self.choose_conflict(peer) {
            Ok(_) if self.lifecycle.read_only => self.outbox.fail(request, IpamError::NotSaved),
            Ok(conflict) => self.adopt_ring(out, request, &conflict),
            Err(error) => self.outbox.fail(request, error),
        }
        self.finish();
    }

    fn choose_conflict(&self, peer: Option<&str>) -> Result<RingConflict, IpamError> {
        if self.lifecycle.stopping
            || self.lifecycle.departed
            || self.pending.adoptions.len() >= MAX_ADOPTIONS
        {
            return Err(IpamError::CannotAdoptNow);
        }

        let found: Vec<&RingConflict> = self
            .conflicts()
            .filter(|c| peer.is_none_or(|text| self.is_called(c.peer, text)))
            .collect();
        let conflict = match (&found[..], peer) {
            ([only], _) => *only,
            // Several peers match, but their rings all descend from the same initial division, so
            // any of them will do.
            ([first, rest @ ..], _) if rest.iter().all(|c| c.ring.seeds == first.ring.seeds) => {
                *first
            }
            ([], _) => return Err(IpamError::NoConflict(peer.map(str::to_owned))),
            _ => return Err(IpamError::SeveralConflicts),
        };

        if conflict.kind == RingConflictKind::Range {
            return Err(IpamError::NotAdopted(
                conflict.text.clone(),
                conflict.remedy(),
            ));
        }

        Ok(conflict.clone())
    }

    /// Returns whether `text` is the name or the nickname of a peer.
    fn is_called(&self, peer: PeerName, text: &str) -> bool {
        let nickname = self.peers.nicknames.get(&peer);
        peer.to_string() == text || nickname.is_some_and(|nickname| nickname == text)
    }

    fn adopt_ring(
        &mut self,
        out: &mut dyn ChannelContext,
        request: RequestId,
        conflict: &RingConflict,
    ) {
        let us = self.config.name;
        info!(peer = %conflict.peer, "replacing the address ring by that of another peer");

        self.conflicts.rings.retain(|c| c.peer != conflict.peer);
        self.ring = Ring {
            peer: us,
            ..conflict.ring.clone()
        };
        let addresses = self.addresses_in_range();
        self.orphans.requests.clear();
        self.rebuild();
        self.remove_resolved_conflicts();

        self.pending.adoptions.push(PendingAdoption {
            request,
            since: out.now(),
            addresses,
        });

        broadcast(out);
        self.ring_updated(out);
        self.log_orphans("adopted another ring");
    }

    /// Replies to the adoptions whose claims are decided, or whose time is over at `now`. Without
    /// `now`, the time limit is not checked.
    pub(super) fn finish_adoptions(&mut self, now: Option<Now>) {
        if self.pending.adoptions.is_empty() {
            return;
        }

        let recovered = self.orphans().is_empty();
        let done: Vec<PendingAdoption> = self
            .pending
            .adoptions
            .extract_if(.., |a| {
                recovered || now.is_some_and(|now| now.saturating_sub(a.since) >= MAX_WAIT)
            })
            .collect();

        for adoption in done {
            let mut adopted = AdoptionOutcome::default();
            for (id, cidr) in adoption.addresses {
                let addr = cidr.addr;
                if self.orphans.lost.contains_key(&addr) {
                    adopted.lost.push((id, cidr));
                } else if self.is_orphan(addr) {
                    adopted.waiting.push((id, cidr));
                } else if self.owned.owner(addr) == Some(id.as_str()) {
                    adopted.kept.push((id, cidr));
                }
            }

            self.outbox
                .reply(adoption.request, IpamReply::Adopted(adopted));
        }
    }
}
