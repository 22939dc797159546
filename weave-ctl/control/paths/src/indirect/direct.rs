//! Hole punching for a direct path to one indirect peer, and its keepalives (wire.md 14.4). Pure state machine.
//!
//! # States
//! Hole punching is *idle* until there is traffic, *calling* until the peer sends its candidates, and then
//! *probing* for `ROUNDS` rounds. It ends with a *validated* path, or is *paused*, for longer after each
//! failure. A path is dropped after `MAX_UNANSWERED` missed probes, or after `IDLE` without traffic.
//!
//! # Invariants
//! - An address is used only after a reply with the secret token that was sent to it.
//! - A path that is not suspect is replaced only by a better candidate.

use std::net::SocketAddr;
use std::time::Duration;

use weave_mesh::token_bucket::{Rate, TokenBucket};
use weave_types::Now;

use super::message::{Candidates, Nat, PunchStep};

/// Maximum number of addresses that a host announces. Two more are learnt from its probes.
pub(crate) const MAX_CANDIDATES: usize = 8;
/// Number of probes to each candidate in one attempt.
const ROUNDS: u8 = 4;
/// Interval between probes in an attempt, and on a path that is in use or suspect.
const QUICK: Duration = Duration::from_millis(300);
/// Interval between probes on a path without traffic. Routers forget a mapping after 30 s or more.
const KEEPALIVE: Duration = Duration::from_secs(10);
/// Number of probes in a row without a reply after which a path is lost.
const MAX_UNANSWERED: u8 = 4;
/// Time without traffic after which a path is closed.
const IDLE: Duration = Duration::from_secs(120);
/// Pause after the first attempt that fails, and the longest one. A probe that arrives too early occupies the port in a Linux
/// router for 30 s, and each further one would prolong that.
const PAUSES: [Duration; 2] = [Duration::from_secs(35), Duration::from_secs(280)];
/// Interval between calls that get no answer.
const RECALL: Duration = Duration::from_millis(500);
/// Limit for a peer's messages, each of which may name new addresses.
const MESSAGES: Rate = Rate {
    burst: 9,
    every: Duration::from_secs(1),
};

/// Action that the caller must carry out.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Action {
    /// Send this host's candidates.
    Tell(PunchStep),
    /// Send a probe with this token.
    Probe(SocketAddr, u64, Purpose),
    /// [`Direct::path`] may have changed. The next frame has to be reported.
    Changed,
}

/// Purpose of a probe.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// To open this host's routers; it has a low TTL.
    Open,
    /// To test an address that is not validated yet.
    Punch,
    /// To test the path in use.
    Keep,
    /// To test whether that path carries full-size packets. The lowest bit of the token is set.
    Measure,
}

/// Address of the peer, with the secret that only a receiver at this address learns.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Candidate {
    address: SocketAddr,
    token: u64,
}

#[derive(Debug)]
struct Path {
    to: Candidate,
    unanswered: Unanswered,
}

/// Number of probes of each size since the last reply to one of that size.
#[derive(Debug)]
struct Unanswered {
    short: u8,
    full: u8,
}

/// Path on which the peer has answered a probe.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ValidatedPath {
    pub(crate) address: SocketAddr,
    pub(crate) carries_full_size: bool,
}

/// State of hole punching.
#[derive(Debug)]
pub(crate) struct Direct {
    /// The best come first.
    candidates: Vec<Candidate>,
    path: Option<Path>,
    /// Remaining rounds of the attempt.
    rounds: u8,
    due: Option<Now>,
    /// Time of the latest frame or call.
    active_at: Option<Now>,
    /// Time before which this host does not call.
    paused_until: Now,
    /// Number of attempts in a row that have failed.
    failures: u32,
    theirs: Option<Nat>,
    messages: TokenBucket,
}

impl Direct {
    pub(crate) fn new(now: Now) -> Self {
        Self {
            candidates: Vec::new(),
            path: None,
            rounds: 0,
            due: None,
            active_at: None,
            paused_until: now,
            failures: 0,
            theirs: None,
            messages: TokenBucket::new(now),
        }
    }

    /// Returns the validated address, and whether full-size packets reach it.
    pub(crate) fn path(&self) -> Option<ValidatedPath> {
        let path = self.path.as_ref()?;
        Some(ValidatedPath {
            address: path.to.address,
            carries_full_size: path.unanswered.full < MAX_UNANSWERED,
        })
    }

    /// Returns the peer's kind of NAT, if the latest attempt has failed.
    pub(crate) fn failure(&self) -> Option<Nat> {
        if self.failures > 0 { self.theirs } else { None }
    }

    pub(crate) fn is_active(&self, now: Now) -> bool {
        self.active_at.is_some_and(|at| now < at + IDLE)
    }

    pub(crate) fn next_deadline(&self) -> Option<Now> {
        self.due
    }

    fn wake(&mut self, at: Now) {
        self.due = Some(self.due.map_or(at, |due| due.min(at)));
    }

    /// Allows a new attempt at once, because this host has another address.
    pub(crate) fn resume(&mut self, now: Now) -> Vec<Action> {
        self.paused_until = now;
        self.failures = 0;
        self.wake(now);
        Vec::new()
    }

    /// Handles the first frame since the latest probe or [`Action::Changed`].
    pub(crate) fn on_traffic(&mut self, now: Now) -> Vec<Action> {
        self.active_at = Some(now);
        if self.path.is_some() || self.rounds > 0 {
            self.wake(now + QUICK);
            return Vec::new();
        }
        let calls = self.paused_until <= now;
        self.paused_until = if calls { now + RECALL } else { self.paused_until };
        self.wake(self.paused_until);
        Vec::from_iter(calls.then_some(Action::Tell(PunchStep::Call)))
    }

    /// Handles the peer's candidates. `random` returns secret numbers.
    pub(crate) fn on_candidates(
        &mut self,
        now: Now,
        step: PunchStep,
        theirs: &Candidates,
        mut random: impl FnMut() -> u64,
    ) -> Vec<Action> {
        if !self.messages.take(now, MESSAGES) {
            return Vec::new();
        }
        let known = std::mem::take(&mut self.candidates);
        for address in theirs.addresses.iter().take(MAX_CANDIDATES) {
            let earlier = known.iter().find(|one| one.address == *address).copied();
            self.candidates.push(earlier.unwrap_or(Candidate {
                address: *address,
                token: random() & !1,
            }));
        }
        self.theirs = Some(theirs.nat);
        self.active_at = Some(now);
        if step == PunchStep::Call {
            return self
                .probes(Purpose::Open)
                .chain([Action::Tell(PunchStep::Ready)])
                .collect();
        }
        let is_punching = std::mem::replace(&mut self.rounds, ROUNDS) > 0;
        self.wake(now + QUICK);
        let mut actions = Vec::new();
        if !is_punching {
            actions.extend(self.probes(Purpose::Punch));
        }
        if step == PunchStep::Ready {
            actions.push(Action::Tell(PunchStep::Go));
        }
        actions
    }

    /// Returns probes to the candidates that are better than the path in use.
    fn probes(&self, purpose: Purpose) -> impl Iterator<Item = Action> {
        let better = self
            .candidates
            .iter()
            .take_while(|one| self.sound_path() != Some(one.address));
        better.map(move |one| Action::Probe(one.address, one.token, purpose))
    }

    /// Returns the address in use, unless it is suspect.
    fn sound_path(&self) -> Option<SocketAddr> {
        self.path
            .as_ref()
            .filter(|path| path.unanswered.short < 2)
            .map(|path| path.to.address)
    }

    /// Handles a probe of the peer. Its address may be one that nobody else has seen.
    pub(crate) fn on_probe(&mut self, now: Now, address: SocketAddr, token: u64) -> Vec<Action> {
        if self.sound_path().is_some() || !self.is_active(now) {
            return Vec::new();
        }
        let known = self.candidates.iter().find(|one| one.address == address).copied();
        let to = known.unwrap_or(Candidate {
            address,
            token: token & !1,
        });
        if known.is_none() {
            self.candidates.truncate(MAX_CANDIDATES + 1);
            self.candidates.push(to);
        }
        vec![Action::Probe(address, to.token, Purpose::Punch)]
    }

    /// Handles a reply. Returns the address that it validates, and the actions.
    pub(crate) fn on_reply(&mut self, now: Now, token: u64) -> Option<(SocketAddr, Vec<Action>)> {
        let before = self.path();
        if let Some(path) = self.path.as_mut().filter(|path| path.to.token == token & !1) {
            if token & 1 == 1 {
                path.unanswered.full = 0;
            } else {
                path.unanswered.short = 0;
            }
            let address = path.to.address;
            return Some((
                address,
                Vec::from_iter((self.path() != before).then_some(Action::Changed)),
            ));
        }
        let mut better = self
            .candidates
            .iter()
            .take_while(|one| self.sound_path() != Some(one.address));
        let to = *better.find(|one| one.token == token)?;
        self.path = Some(Path {
            to,
            unanswered: Unanswered {
                short: 0,
                full: MAX_UNANSWERED,
            },
        });
        self.failures = 0;
        self.wake(now + QUICK);
        Some((
            to.address,
            vec![
                Action::Changed,
                Action::Probe(to.address, token | 1, Purpose::Measure),
            ],
        ))
    }

    /// Handles the timer, if it has expired.
    pub(crate) fn tick(&mut self, now: Now) -> Vec<Action> {
        if self.due.take_if(|due| *due <= now).is_none() {
            return Vec::new();
        }
        let before = self.path();
        let is_active = self.is_active(now);
        let mut actions = Vec::new();
        if self.rounds == 1 && self.path.is_none() {
            self.paused_until = now + (PAUSES[0] * (1 << self.failures.min(8))).min(PAUSES[1]);
            self.failures = self.failures.saturating_add(1);
        }
        self.rounds = self.rounds.saturating_sub(1);
        if self.rounds > 0 {
            actions.extend(self.probes(Purpose::Punch));
            self.wake(now + QUICK);
        }
        self.path
            .take_if(|path| !is_active || path.unanswered.short >= MAX_UNANSWERED);
        if let Some(Path { to, unanswered }) = &mut self.path {
            actions.push(Action::Probe(to.address, to.token, Purpose::Keep));
            actions.push(Action::Probe(to.address, to.token | 1, Purpose::Measure));
            let next = if unanswered.short > 0 { QUICK } else { KEEPALIVE };
            unanswered.short = unanswered.short.saturating_add(1);
            unanswered.full = unanswered.full.saturating_add(1);
            self.wake(now + next);
        }
        actions.extend((self.path().is_none() || self.path() != before).then_some(Action::Changed));
        actions
    }
}
