//! Release of a session that neither end uses, in a partial mesh (wire.md 14.9).
//!
//! A host only knows about the traffic that it sends, so both ends have to agree. An idle host
//! sends `Idle`, and its peer releases the session if it is idle too.
//!
//! # Invariants
//! - A released session still accepts frames for as long as a replaced session would, so frames
//!   in flight during the release are not lost.

use std::time::Duration;

use super::WeavePeer;
use crate::host::PathContext;
use crate::message::PathMessage;

/// Minimum age at which a session is offered for release. A new session looks idle to the responder
/// of the key exchange until the first frame arrives.
const MIN_AGE: Duration = Duration::from_secs(10);
/// Interval at which the offer to release a session is repeated, in case it was lost.
const REPEAT: Duration = Duration::from_secs(60);

impl WeavePeer {
    /// Returns whether this host has a reason of its own to keep a session.
    pub(super) fn is_wanted(&self, cx: &PathContext<'_>) -> bool {
        self.has_connection() || cx.host.wants_session(cx.mesh, self.name)
    }

    /// Returns whether the peer can be forgotten, because it has no session and none is wanted.
    pub(crate) fn is_spent(&self, cx: &PathContext<'_>) -> bool {
        self.sessions.is_empty() && !self.is_wanted(cx)
    }

    /// Tells the peer that this host does not need the session.
    pub(super) fn offer_release(&mut self, cx: &mut PathContext<'_>) {
        let Some(session) = &self.sessions.current else {
            return;
        };
        if self.is_wanted(cx) {
            self.offered_release_at = None;
            return;
        }

        let due = match self.offered_release_at {
            Some(at) => at + REPEAT,
            None => session.since + MIN_AGE,
        };
        if cx.clock.has_reached(due) {
            self.offered_release_at = Some(cx.now());
            cx.clock.wake_at(cx.now() + REPEAT);
            self.send(cx.host, PathMessage::Idle);
        }
    }

    pub(super) fn on_idle(&mut self, cx: &mut PathContext<'_>) {
        if !self.is_wanted(cx) {
            self.release(cx);
            self.send(cx.host, PathMessage::Released);
        }
    }

    /// Handles the notice that the peer has no session: it has released it, or has restarted.
    pub(super) fn on_released(&mut self, cx: &mut PathContext<'_>) {
        if self.is_wanted(cx) {
            self.sessions.renew(cx.now());
        } else {
            self.release(cx);
        }
    }

    /// Handles a probe in a session that this host does not have.
    pub(super) fn on_unknown_session(&mut self, cx: &mut PathContext<'_>) {
        if self.sessions.current.is_none() && !self.is_wanted(cx) {
            // This host won't start a key exchange, so tell the peer explicitly that the session is
            // gone.
            self.send(cx.host, PathMessage::Released);
        }
        self.sessions.on_unknown_session(cx.now());
    }

    fn release(&mut self, cx: &mut PathContext<'_>) {
        if self.sessions.current.is_none() {
            return;
        }

        tracing::debug!(peer = %self.name, "the session is idle, and has been released");
        self.retire_session(cx);
        self.forget_paths_of_session();
        self.offered_release_at = None;
        cx.host.released.push(self.name);
        cx.host.is_stale = true;
    }
}
