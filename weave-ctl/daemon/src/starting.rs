//! Delays calls about addresses and names until the daemon has set its initial peers and found all attached containers.
//! With incomplete state it might allocate addresses that are in use.

use std::time::Duration;

use weave_ipam::operations::MAX_PENDING;
use weave_types::Now;

use super::core::Daemon;
use super::event::{Call, CallPhase};

/// Maximum time to wait for the first connection attempts. Calls wait for them because a peer with the same name may
/// force this host to restart under another name.
const MAX_CONNECT_TIME: Duration = Duration::from_secs(2);
/// Interval at which the connection attempts are checked.
const CHECK_INTERVAL: Duration = Duration::from_millis(20);

/// Progress of the start, and delayed calls.
#[derive(Default)]
pub(crate) struct Starting {
    /// Time at which the initial peers were set.
    peers_set_at: Option<Now>,
    /// Whether the host has been searched for attached containers.
    containers_found: bool,
    delayed: Vec<Call>,
}

impl Daemon {
    /// Runs a call now, or delays it until the start is complete.
    pub(super) fn receive_call(&mut self, when: CallPhase, call: Call) {
        match &mut self.calls.starting {
            // A call beyond the limit is dropped; its client then gets `BackendError::Stopping`.
            Some(starting) if when == CallPhase::Started => {
                if starting.delayed.len() < MAX_PENDING {
                    starting.delayed.push(call);
                }
            }
            _ => call(self),
        }
    }

    /// Records that the initial peers are set.
    pub(super) fn on_peers_set(&mut self) {
        let now = self.now();
        if let Some(starting) = &mut self.calls.starting {
            starting.peers_set_at = Some(now);
        }
        self.finish_start();
    }

    /// Records that attached containers have been found and their addresses claimed.
    pub(super) fn on_containers_found(&mut self) {
        if let Some(starting) = &mut self.calls.starting {
            starting.containers_found = true;
        }
        self.finish_start();
    }

    /// Returns the time at which [`Self::finish_start`] has to be called again.
    pub(super) fn start_deadline(&self) -> Option<Now> {
        let starting = self.calls.starting.as_ref()?;
        (starting.peers_set_at.is_some() && starting.containers_found).then(|| self.now() + CHECK_INTERVAL)
    }

    /// Runs the delayed calls if the start is complete.
    pub(super) fn finish_start(&mut self) {
        let now = self.now();
        let has_timed_out = |since: Now| now.saturating_sub(since) >= MAX_CONNECT_TIME;
        let Some(starting) = &self.calls.starting else {
            return;
        };
        let attempts_finished = || !self.mesh.membership(now).connecting;
        let complete = starting.containers_found
            && starting
                .peers_set_at
                .is_some_and(|since| has_timed_out(since) || attempts_finished());
        if let Some(starting) = self.calls.starting.take_if(|_| complete) {
            for call in starting.delayed {
                call(self);
            }
        }
    }
}
