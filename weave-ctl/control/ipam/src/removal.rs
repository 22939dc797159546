//! Takeover of a dead peer's address space on request of an administrator: `rmpeer` (control.md
//! 1.13).
//!
//! If two peers took over from the same peer, its entries would have two owners with equal
//! versions, which no merge can resolve. Each takeover is therefore announced first; of two
//! announcements, the one from the peer with the lower name wins.
//!
//! # States
//! A removal is *announced* until the time for objections has passed, and is then carried out or
//! refused.
//!
//! # Invariants
//! - No removal begins in read-only mode, or for a reachable peer unless it is forced.
//! - A peer never removes itself.

use std::time::Duration;

use tracing::warn;
use weave_mesh::channel::ChannelContext;
use weave_types::Now;
use weave_types::name::PeerName;

use super::allocator::Allocator;
use super::operations::{IpamError, IpamReply, RequestId};
use super::takeover_channel::TakeoverMessage;

/// Time in which other peers can object to a takeover.
const OBJECTION_TIME: Duration = Duration::from_secs(1);
/// Time for which another peer's announcement is valid.
const ANNOUNCEMENT_VALIDITY: Duration = Duration::from_secs(5);
/// How long after completing a takeover this peer objects to a second takeover of the same peer.
/// After that time, all peers have the new ring.
const RECENT_TAKEOVER_PERIOD: Duration = Duration::from_secs(60);
/// Maximum number of announcements and takeovers remembered.
const MAX_REMEMBERED: usize = 64;

/// Behaviour of a peer removal if the peer is still reachable.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum IfReachable {
    /// Fail with [`IpamError::StillConnected`].
    Refuse,
    /// Take over its ranges anyway.
    Force,
}

/// Current and recent takeovers.
#[derive(Debug, Default)]
pub(super) struct PeerRemovals {
    /// Requested on this host, and waiting for objections.
    ours: Vec<PendingRemoval>,
    /// Announced by other peers.
    others: Vec<TakeoverAnnouncement>,
    /// Peers whose ranges this peer has taken over, with the time.
    completed: Vec<(PeerName, Now)>,
}

#[derive(Debug)]
struct PendingRemoval {
    request: RequestId,
    peer: PeerName,
    /// End of the time for objections.
    until: Now,
}

/// Announcement of a takeover by another peer.
#[derive(Debug)]
struct TakeoverAnnouncement {
    by: PeerName,
    peer: PeerName,
    received: Now,
}

impl PeerRemovals {
    fn next_deadline(&self) -> Option<Now> {
        self.ours.iter().map(|removal| removal.until).min()
    }

    /// Removes and returns this peer's removals that match.
    fn take(&mut self, matches: impl Fn(&PendingRemoval) -> bool) -> Vec<PendingRemoval> {
        self.ours
            .extract_if(.., |removal| matches(removal))
            .collect()
    }

    /// Records that this peer has taken over the ranges of `peer`, so that it can object if another
    /// peer announces the same takeover.
    pub(crate) fn record_completed(&mut self, now: Now, peer: PeerName) {
        self.forget_old(now);
        if self.completed.len() < MAX_REMEMBERED {
            self.completed.push((peer, now));
        }
    }

    fn forget_old(&mut self, now: Now) {
        self.others
            .retain(|other| now.saturating_sub(other.received) < ANNOUNCEMENT_VALIDITY);
        self.completed
            .retain(|(_, time)| now.saturating_sub(*time) < RECENT_TAKEOVER_PERIOD);
    }
}

impl Allocator {
    /// Takes over all ranges of the peer with the given nickname or name. Replies with
    /// [`IpamReply::Removed`] after one second, in which other peers can object.
    pub fn remove_peer(
        &mut self,
        out: &mut dyn ChannelContext,
        request: RequestId,
        text: &str,
        if_reachable: IfReachable,
    ) {
        match self.check_removal(out, text, if_reachable) {
            Ok(Some(_)) if self.lifecycle.read_only => {
                self.outbox.fail(request, IpamError::NotSaved)
            }
            Ok(Some(peer)) => {
                let until = out.now() + OBJECTION_TIME;
                self.removals.ours.push(PendingRemoval {
                    request,
                    peer,
                    until,
                });
                self.outbox.announce(TakeoverMessage::Intend { peer });
            }
            Ok(None) => {
                warn!(
                    peer = text,
                    "cannot take over: no other peer with that name owns addresses"
                );
                self.outbox.reply(request, IpamReply::Removed(0));
            }
            Err(error) => self.outbox.fail(request, error),
        }
    }

    /// Returns the peer to take over from; `None` if `text` names no other peer that owns
    /// addresses.
    fn check_removal(
        &mut self,
        out: &dyn ChannelContext,
        text: &str,
        if_reachable: IfReachable,
    ) -> Result<Option<PeerName>, IpamError> {
        if !self.may_take_over() {
            return Err(IpamError::NotAdmin);
        }

        let us = self.config.name;
        let found = self.find_peer(out, text).filter(|p| *p != us);
        let Some(peer) = found.filter(|p| self.ring.owns(*p)) else {
            return Ok(None);
        };
        if out.is_known(peer) && if_reachable == IfReachable::Refuse {
            return Err(IpamError::StillConnected(self.full_name(peer)));
        }

        self.removals.forget_old(out.now());
        let removals = &self.removals;
        if let Some(other) = removals
            .others
            .iter()
            .find(|other| other.peer == peer && other.by < us)
        {
            return Err(IpamError::TakenOverBy(
                self.full_name(peer),
                self.full_name(other.by),
            ));
        }
        if removals.ours.len() >= MAX_REMEMBERED {
            return Err(IpamError::TooManyPending);
        }

        Ok(Some(peer))
    }

    /// Handles a message of the takeover channel.
    pub fn on_takeover_message(
        &mut self,
        out: &mut dyn ChannelContext,
        from: PeerName,
        message: TakeoverMessage,
    ) {
        match message {
            TakeoverMessage::Intend { peer } => self.on_removal_intent(out, from, peer),
            TakeoverMessage::Object { peer } => self.on_objection(from, peer),
            TakeoverMessage::InUse { addresses } => self.on_addresses(out.now(), from, addresses),
            // Handled by the daemon, which stops connecting to the peer.
            TakeoverMessage::Left { .. } => {}
        }
        self.finish();
    }

    fn on_removal_intent(&mut self, out: &dyn ChannelContext, by: PeerName, peer: PeerName) {
        let us = self.config.name;
        if by == us {
            return;
        }
        if peer == us {
            self.accept_takeover(out.now(), by);
        }

        let received = out.now();
        let removals = &mut self.removals;
        removals.forget_old(received);
        if removals.others.len() < MAX_REMEMBERED {
            removals
                .others
                .push(TakeoverAnnouncement { by, peer, received });
        }

        let ours = removals.ours.iter().any(|r| r.peer == peer);
        let completed = removals.completed.iter().any(|(p, _)| *p == peer);
        if completed || (ours && us < by) {
            self.outbox.send(by, TakeoverMessage::Object { peer });
        } else if ours {
            self.on_objection(by, peer);
        }
    }

    /// Abandons this peer's takeover of `peer` in favour of the one by the peer `by`.
    fn on_objection(&mut self, by: PeerName, peer: PeerName) {
        for removal in self.removals.take(|r| r.peer == peer) {
            let error = IpamError::TakenOverBy(self.full_name(peer), self.full_name(by));
            self.outbox.fail(removal.request, error);
        }
    }

    /// Returns when [`Allocator::on_deadline`] is due.
    #[must_use]
    pub fn next_deadline(&self) -> Option<Now> {
        let deadlines = [
            self.bootstrap.next_deadline(),
            self.gossip.initial_sync.next_deadline(),
            self.removals.next_deadline(),
        ];
        deadlines.into_iter().flatten().min()
    }

    /// Runs the actions that are due at [`Self::next_deadline`].
    pub fn on_deadline(&mut self, out: &mut dyn ChannelContext) {
        self.check_initial_sync(out);
        self.resume_vote(out);
        self.finish_removals(out);
        self.finish();
    }

    /// Completes the takeovers to which no peer has objected in time.
    fn finish_removals(&mut self, out: &mut dyn ChannelContext) {
        let now = out.now();
        for PendingRemoval { request, peer, .. } in self.removals.take(|r| r.until <= now) {
            let gained = self.take_over(out, peer);
            self.outbox.reply(request, IpamReply::Removed(gained));
            self.outbox.announce(TakeoverMessage::Left { peer });
            self.removals.record_completed(now, peer);
        }
    }

    pub(super) fn cancel_removals(&mut self, which: impl Fn(RequestId) -> bool) -> Vec<RequestId> {
        let cancelled = self.removals.take(|r| which(r.request));
        cancelled.into_iter().map(|r| r.request).collect()
    }
}
