//! Hole punching: both ends exchange their addresses, and probe them at the same time (wire.md
//! 14.4). `HolePunching` tracks the attempts and pauses for one peer.
//!
//! # States
//! A host that wants a direct path, or a better one, sends `Call` messages until the peer answers
//! `Ready`. Both then make an *attempt*, which is followed by a pause that doubles each time.
//!
//! # Invariants
//! - No probe reaches the peer's NAT router before the peer has opened a port in it.

use std::time::Duration;

use weave_mesh::token_bucket::{RefillRate, TokenBucket};
use weave_types::Now;
use weave_types::path_table::RelayReason;

use super::WeavePeer;
use crate::gatherer::MAX_CANDIDATES;
use crate::host::{LocalHostState, PathContext};
use crate::message::{Nat, PathMessage, PunchCandidates, PunchStep};
use crate::prober::PathId;

/// Delay before hole punching to a peer without traffic, which gives TCP time to connect first.
const IDLE_DELAY: Duration = Duration::from_secs(3);
/// Longest wait for this host's reflexive address and low TTL.
const GATHERING_TIMEOUT: Duration = Duration::from_secs(5);
/// Longest time over which busy hosts spread the messages and probes of one attempt.
const SLOW_ATTEMPT: Duration = Duration::from_secs(15);
/// First interval between calls that get no answer.
const RECALL: Duration = Duration::from_millis(500);
/// Duration of an attempt.
const ATTEMPT: Duration = Duration::from_millis(1500);
/// Pause after the first attempt. A probe that reaches a Linux NAT router before the peer behind it
/// has opened the port blocks that port for 30 s, and each further probe prolongs that.
const FIRST_PAUSE: Duration = Duration::from_secs(35);
/// Maximum number of times that the pause doubles while there is traffic.
const ACTIVE_DOUBLINGS: u32 = 3;
/// Maximum number of times that the pause doubles while there is no traffic.
const IDLE_DOUBLINGS: u32 = 6;
/// Rate limit for a peer's hole-punching messages, because each can name new addresses to probe.
const MESSAGES: RefillRate = RefillRate {
    burst: 9,
    every: Duration::from_secs(1),
};

/// State of hole punching with one peer.
#[derive(Debug, Default)]
pub(super) struct HolePunching {
    resumed_at: Now,
    attempted_at: Option<Now>,
    /// Number of attempts before the latest.
    repetitions: u32,
    next_call: Now,
    /// Earliest time at which to probe the other addresses of a neighbour that has gone silent.
    next_search: Now,
    unanswered_calls: u32,
    theirs: Option<Nat>,
    messages: TokenBucket,
}

impl HolePunching {
    /// Ends the pause, because the outcome may be different now.
    pub(super) fn resume(&mut self, now: Now) {
        *self = Self {
            resumed_at: now,
            messages: self.messages,
            ..Self::default()
        };
    }

    /// Returns whether it is too early to call or to answer. Without its reflexive address this
    /// host cannot tell the peer what to open, and with a guessed TTL its own opening probe may
    /// reach the peer's router.
    fn awaits_gathering(&self, cx: &mut PathContext<'_>) -> bool {
        cx.host.gatherer.is_gathering()
            && !cx.clock.has_reached(self.resumed_at + GATHERING_TIMEOUT)
    }

    fn is_attempting(&self, now: Now) -> bool {
        self.attempted_at.is_some_and(|at| now < at + ATTEMPT)
    }
}

impl WeavePeer {
    pub(crate) fn resume_punching(&mut self, now: Now) {
        self.punching.resume(now);
    }

    /// Probes all known addresses of a neighbour that has gone silent despite traffic. Normal hole
    /// punching would not work, because its messages use the silent connection.
    pub(super) fn seek_silent_neighbour(&mut self, cx: &PathContext<'_>) {
        let now = cx.now();
        let is_silent = self
            .prober
            .silent_since()
            .is_some_and(|since| since + RECALL <= now);
        let is_needed =
            is_silent && self.is_encrypted && self.tcp().is_some() && self.prober.is_active(now);
        if !is_needed || now < self.punching.next_search {
            return;
        }

        self.punching.next_search = now + FIRST_PAUSE;
        for address in cx.mesh.addresses_of(self.name) {
            if self.tcp_at(address).is_none() && cx.host.gatherer.may_probe(&address) {
                self.try_address(cx, address);
            }
        }
    }

    /// Sends a `Call` message to start hole punching, if there is no good direct path to the peer.
    pub(super) fn seek_direct_path(&mut self, cx: &mut PathContext<'_>) {
        if !self.is_encrypted || cx.host.gatherer.is_hidden || !self.has_sleeve(cx.host) {
            return;
        }

        let now = cx.now();
        let is_active = self.prober.is_active(now) || cx.host.demand.is_new(now, self.name);
        let is_wanted = match self.prober.in_use.direct {
            Some(direct) => is_active && self.is_poor(direct),
            None if self.tcp().is_some() => is_active && self.lacks_udp(cx.host),
            None => is_active || cx.mesh.wants_connection(self.name),
        };

        let punching = &mut self.punching;
        let doublings = if is_active {
            ACTIVE_DOUBLINGS
        } else {
            IDLE_DOUBLINGS
        };
        let due = match punching.attempted_at {
            Some(at) => {
                let last_probe = self
                    .prober
                    .guessed_at()
                    .unwrap_or(at)
                    .clamp(at, at + SLOW_ATTEMPT);
                last_probe + FIRST_PAUSE * (1 << punching.repetitions.min(doublings))
            }
            None if is_active => now,
            None => punching.resumed_at + IDLE_DELAY,
        };

        if is_wanted
            && cx.clock.has_reached(due.max(punching.next_call))
            && !punching.awaits_gathering(cx)
        {
            punching.next_call = now + RECALL * (1 << punching.unanswered_calls);
            punching.unanswered_calls = doublings.min(punching.unanswered_calls + 1);
            cx.clock.wake_at(punching.next_call);
            self.send_candidates(cx.host, PunchStep::Call);
        }
    }

    fn send_candidates(&self, host: &mut LocalHostState, step: PunchStep) {
        let candidates = host.gatherer.candidates();
        self.send(host, PathMessage::Candidates(step, candidates));
    }

    pub(super) fn on_candidates(
        &mut self,
        cx: &mut PathContext<'_>,
        step: PunchStep,
        theirs: PunchCandidates,
    ) {
        let now = cx.now();
        if !self.is_encrypted
            || !self.has_sleeve(cx.host)
            || !self.punching.messages.take(now, MESSAGES)
        {
            return;
        }

        self.punching.theirs = Some(theirs.nat);
        let mut addresses = theirs.addresses;
        addresses.truncate(MAX_CANDIDATES);
        if theirs.nat != Nat::Hidden {
            addresses.extend(
                cx.mesh
                    .addresses_of(self.name)
                    .into_iter()
                    .take(MAX_CANDIDATES),
            );
        }
        addresses.sort_unstable();
        addresses.dedup();
        addresses.retain(|address| cx.host.gatherer.may_probe(address));

        cx.host.lacks_address |= cx.host.gatherer.nat() == Nat::None;
        if step == PunchStep::Call {
            if self.punching.awaits_gathering(cx) {
                // Ignore the call for now. The peer will repeat it.
                return;
            }
            let ttl = cx.host.gatherer.low_ttl();
            for address in addresses {
                if cx.host.count_unvalidated(now, address.ip()) {
                    self.send_with_ttl(cx.host, address, ttl);
                }
            }
            return self.send_candidates(cx.host, PunchStep::Ready);
        }

        for address in addresses {
            self.try_address(cx, address);
        }

        let punching = &mut self.punching;
        let is_new_attempt = punching
            .attempted_at
            .is_none_or(|at| at + SLOW_ATTEMPT <= now);
        if is_new_attempt && punching.attempted_at.replace(now).is_some() {
            punching.repetitions = punching.repetitions.saturating_add(1);
        }
        punching.unanswered_calls = 0;

        if step == PunchStep::Ready {
            self.send_candidates(cx.host, PunchStep::Go);
        }
    }

    /// Returns why frames do not take a direct path; `None` if they do.
    pub(crate) fn relay_reason(&self, now: Now, host: &LocalHostState) -> Option<RelayReason> {
        let is_direct = self
            .selected()
            .map_or(self.tcp().is_some(), PathId::is_direct);
        if is_direct {
            return None;
        }

        let punching = &self.punching;
        let has_failed = punching.attempted_at.is_some()
            && (punching.repetitions > 0 || !punching.is_attempting(now));
        let has_direct = self
            .prober
            .iter()
            .any(|(id, path)| id.is_direct() && path.is_working());

        Some(match punching.theirs {
            _ if self.sessions.current.is_none() => RelayReason::NoSession,
            _ if has_direct => RelayReason::DirectIsWorse,
            _ if host.gatherer.is_hidden => RelayReason::Hidden,
            Some(theirs) if has_failed => host.gatherer.nat().explain(theirs),
            None if !self.prober.is_active(now) => RelayReason::Idle,
            _ => RelayReason::Punching,
        })
    }
}
