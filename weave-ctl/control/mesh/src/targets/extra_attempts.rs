//! Attempts outside of the retry schedule: at alternative addresses, and polls of lost peers (wire.md 5.3).

use std::net::SocketAddr;

use weave_types::Now;

use super::{AttemptEnd, State, Target, Targets};

/// Time that an attempt waits for TCP to connect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Effort {
    /// The usual timeout.
    Full,
    /// Less than the kernel waits before it repeats the SYN.
    Brief,
}

impl Targets {
    /// Records the start of an extra attempt. An address that is not a valid target is dropped after a failure.
    pub(crate) fn attempt_once(&mut self, now: Now, addr: SocketAddr, effort: Effort) {
        let target = self.targets.entry(addr).or_insert_with(|| Target::new(now));
        target.state = State::Attempting;
        target.effort = effort;
    }

    pub(crate) fn effort(&self, addr: SocketAddr) -> Effort {
        self.targets
            .get(&addr)
            .map_or(Effort::Full, |target| target.effort)
    }

    pub(crate) fn contains(&self, addr: SocketAddr) -> bool {
        self.targets.contains_key(&addr)
    }

    pub(crate) fn is_attempting(&self, addr: SocketAddr) -> bool {
        self.targets
            .get(&addr)
            .is_some_and(|target| target.state == State::Attempting)
    }

    /// Returns whether the latest attempt at a target has had no answer so far.
    pub(crate) fn is_silent(&self, addr: SocketAddr) -> bool {
        let ended = self.targets.get(&addr).and_then(|target| target.ended);
        self.is_attempting(addr) || ended == Some(AttemptEnd::Unanswered)
    }

    /// Returns whether a target may be polled. One that answers, only to refuse or to disconnect, would cost a handshake
    /// each time.
    pub(crate) fn may_poll(&self, addr: SocketAddr) -> bool {
        self.targets.get(&addr).is_some_and(|target| {
            matches!(target.state, State::Waiting | State::Attempting)
                && matches!(target.ended, None | Some(AttemptEnd::Unanswered))
        })
    }
}
