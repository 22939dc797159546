//! Attempts outside of the retry schedule: at alternative addresses, and polls of lost peers
//! (wire.md 5.3).

use std::net::SocketAddr;

use weave_types::Now;

use super::{AttemptEnd, DialTarget, DialTargets, TargetState};

/// Time that an attempt waits for TCP to connect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DialEffort {
    /// The usual timeout.
    Full,
    /// A timeout so short that the kernel sends only one SYN.
    Brief,
}

impl DialTargets {
    /// Records the start of an extra attempt. An address that is not a valid target is dropped
    /// after a failure.
    pub(crate) fn attempt_once(&mut self, now: Now, addr: SocketAddr, effort: DialEffort) {
        let target = self
            .targets
            .entry(addr)
            .or_insert_with(|| DialTarget::new(now));
        target.state = TargetState::Attempting;
        target.effort = effort;
    }

    pub(crate) fn effort(&self, addr: SocketAddr) -> DialEffort {
        self.targets
            .get(&addr)
            .map_or(DialEffort::Full, |target| target.effort)
    }

    pub(crate) fn contains(&self, addr: SocketAddr) -> bool {
        self.targets.contains_key(&addr)
    }

    pub(crate) fn is_attempting(&self, addr: SocketAddr) -> bool {
        self.targets
            .get(&addr)
            .is_some_and(|target| target.state == TargetState::Attempting)
    }

    /// Returns whether the latest attempt at a target has had no answer so far.
    pub(crate) fn is_silent(&self, addr: SocketAddr) -> bool {
        let ended = self.targets.get(&addr).and_then(|target| target.ended);
        self.is_attempting(addr) || ended == Some(AttemptEnd::Unanswered)
    }

    /// Returns whether a target may be polled. A target that answered and then refused or dropped
    /// the connection is not polled, because each poll would cost a full handshake.
    pub(crate) fn may_poll(&self, addr: SocketAddr) -> bool {
        self.targets.get(&addr).is_some_and(|target| {
            matches!(target.state, TargetState::Waiting | TargetState::Attempting)
                && matches!(target.ended, None | Some(AttemptEnd::Unanswered))
        })
    }
}
