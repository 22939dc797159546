//! One row of a peer's table of paths, and the probes that are under way on it.

use std::collections::VecDeque;
use std::net::SocketAddr;

use weave_types::Now;
use weave_types::name::PeerName;
use weave_types::path_table::{PathHealth, PathTransport};

use super::mtu_search::MtuSearch;
use super::quality::PathQuality;
use crate::esp::Encapsulation;
use crate::sleeve::SleeveRoute;

/// Number of probes whose replies are still recognised.
const MAX_IN_FLIGHT: usize = 48;
/// Number of losses in a row that fail a path. They take less time than a container's TCP needs for
/// its third retransmission.
pub(super) const MAX_LOSSES: u32 = 4;
/// The same for a path on which losses are usual.
const MAX_EXCUSED_LOSSES: u32 = 14;

/// Identifies a path to one peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum PathId {
    Bypass,
    Vxlan,
    Esp(Encapsulation),
    Udp(SocketAddr),
    Tcp,
    Relay(PeerName),
    /// The mesh's messages. They carry no frames, but show whether the peer's daemon answers.
    Mesh,
}

impl PathId {
    pub(crate) fn transport(self) -> Option<PathTransport> {
        match self {
            Self::Bypass => Some(PathTransport::Bypass),
            Self::Vxlan => Some(PathTransport::Vxlan),
            Self::Esp(Encapsulation::Native) => Some(PathTransport::Esp),
            Self::Esp(Encapsulation::Udp) => Some(PathTransport::NatT),
            Self::Udp(_) => Some(PathTransport::Sleeve),
            Self::Tcp => Some(PathTransport::SleeveInTcp),
            Self::Relay(_) => Some(PathTransport::Relay),
            Self::Mesh => None,
        }
    }

    pub(crate) fn is_kernel(self) -> bool {
        matches!(self, Self::Bypass | Self::Vxlan | Self::Esp(_))
    }

    pub(crate) fn is_direct(self) -> bool {
        !matches!(self, Self::Relay(_) | Self::Mesh)
    }

    pub(crate) fn udp_address(self) -> Option<SocketAddr> {
        match self {
            Self::Udp(address) => Some(address),
            _ => None,
        }
    }

    pub(crate) fn relay(self) -> Option<PeerName> {
        match self {
            Self::Relay(relay) => Some(relay),
            _ => None,
        }
    }
}

impl From<SleeveRoute> for PathId {
    fn from(route: SleeveRoute) -> Self {
        match route {
            SleeveRoute::Udp(address) => Self::Udp(address),
            SleeveRoute::Tcp => Self::Tcp,
            SleeveRoute::Relay(relay) => Self::Relay(relay),
        }
    }
}

/// Probe without a reply.
#[derive(Debug, Clone, Copy)]
pub(super) struct InFlightProbe {
    nonce: u32,
    round: u64,
    pub(super) sent_at: Now,
    pub(super) size: u16,
    /// Whether it can no longer count as lost.
    is_settled: bool,
}

/// State of one path.
#[derive(Debug)]
pub(crate) struct ProbedPath {
    pub(crate) health: PathHealth,
    pub(crate) quality: PathQuality,
    pub(crate) mtu: MtuSearch,
    /// Whether the address is unconfirmed. Probes to it are few, and are not repeated after a
    /// failure.
    pub(crate) is_guess: bool,
    /// Address from which the peer sees this host's probes come.
    pub(crate) observed: Option<SocketAddr>,
    /// Time of the latest reply.
    pub(crate) answered_at: Option<Now>,
    /// Time of the latest reply, or request of the peer.
    pub(super) heard_at: Option<Now>,
    pub(super) probed_at: Now,
    pub(super) down_since: Now,
    /// Time for which a probe has been asked.
    pub(super) wanted_at: Option<Now>,
    /// Number of replies that a survey still needs.
    pub(super) samples_needed: u32,
    /// First round whose reply ends the repetitions.
    pub(super) awaited: Option<u64>,
    /// Number of rounds since the latest reply.
    pub(super) unanswered: u32,
    in_flight: VecDeque<InFlightProbe>,
    round: u64,
    answered_round: u64,
    losses_in_a_row: u32,
}

impl ProbedPath {
    pub(super) fn new(now: Now) -> Self {
        Self {
            health: PathHealth::Validating,
            quality: PathQuality::default(),
            mtu: MtuSearch::default(),
            is_guess: false,
            observed: None,
            answered_at: None,
            heard_at: None,
            probed_at: now,
            down_since: now,
            wanted_at: Some(now),
            samples_needed: 0,
            awaited: None,
            unanswered: 0,
            in_flight: VecDeque::new(),
            round: 0,
            answered_round: 0,
            losses_in_a_row: 0,
        }
    }

    pub(crate) fn is_working(&self) -> bool {
        self.health == PathHealth::Working
    }

    pub(crate) fn is_down(&self) -> bool {
        matches!(self.health, PathHealth::Blocked | PathHealth::Failed)
    }

    /// Returns whether a probe has been asked for or sent, and is not answered yet.
    pub(crate) fn is_awaiting_reply(&self) -> bool {
        self.awaited.is_some() || self.wanted_at.is_some()
    }

    /// Returns whether a reply is overdue.
    pub(crate) fn is_suspect(&self) -> bool {
        self.unanswered > 1
    }

    /// Returns whether probes have been lost since the latest reply. A silent peer loses none.
    pub(crate) fn is_losing(&self) -> bool {
        self.losses_in_a_row > 0
    }

    /// Returns whether this is a guess that has long been given up.
    pub(crate) fn is_obsolete(&self, now: Now) -> bool {
        self.is_guess && self.is_down() && self.probed_at + super::KEEPALIVE <= now
    }

    /// Marks the path as neither working nor down until its next reply.
    pub(crate) fn revalidate(&mut self) {
        self.health = PathHealth::Validating;
        self.unanswered = 0;
        self.excuse_losses();
    }

    pub(super) fn want_probe(&mut self, at: Now) {
        self.wanted_at = Some(self.wanted_at.map_or(at, |earlier| earlier.min(at)));
    }

    /// Starts a round, and returns the sizes of its probes. The last is small.
    pub(super) fn start_round(&mut self, now: Now) -> Vec<u16> {
        self.round += 1;
        self.probed_at = now;
        self.unanswered = self.unanswered.saturating_add(1);
        if self.wanted_at.take().is_some() || self.awaited.is_none() {
            self.awaited = Some(self.round);
        }

        let mut sizes = if self.is_working() {
            self.mtu.next_round()
        } else {
            Vec::new()
        };
        sizes.push(0);
        sizes
    }

    pub(super) fn record_probe(&mut self, nonce: u32, size: u16) {
        if self.in_flight.len() == MAX_IN_FLIGHT {
            self.in_flight.pop_front();
        }

        self.in_flight.push_back(InFlightProbe {
            nonce,
            round: self.round,
            sent_at: self.probed_at,
            size,
            is_settled: size > 0,
        });
    }

    /// Handles a reply, and returns its probe; `None` if this path has sent no such probe.
    pub(super) fn on_reply(&mut self, now: Now, nonce: u32) -> Option<InFlightProbe> {
        let index = self
            .in_flight
            .iter()
            .position(|probe| probe.nonce == nonce)?;
        let probe = self.in_flight.remove(index)?;

        if !self.is_working() {
            // An outage says nothing about the rate of loss, but the route may be another one now.
            self.excuse_losses();
            self.health = PathHealth::Working;
            self.mtu.check();
            if self.mtu.is_testing() {
                self.want_probe(now);
            }
        }

        for _ in 0..std::mem::take(&mut self.losses_in_a_row) {
            self.quality.record_loss();
        }

        self.mtu.on_reply(probe.size);
        self.answered_at = Some(now);
        self.heard_at = Some(now);
        self.unanswered = 0;
        self.answered_round = self.answered_round.max(probe.round);
        self.awaited.take_if(|round| *round <= probe.round);

        if probe.size == 0 {
            self.quality
                .record_reply(probe.sent_at, now.saturating_sub(probe.sent_at));
            self.samples_needed = self.samples_needed.saturating_sub(1);
        }

        Some(probe)
    }

    /// Keeps the probes so far from counting against the path.
    pub(super) fn excuse_losses(&mut self) {
        self.losses_in_a_row = 0;
        for probe in &mut self.in_flight {
            probe.is_settled = true;
        }
    }

    /// Counts the overdue probes that were sent until `horizon` as lost.
    pub(super) fn count_losses(&mut self, now: Now, id: PathId, horizon: Now) {
        let timeout = 2 * self.quality.recent().unwrap_or_default() + super::INTERVAL / 2;
        for probe in &mut self.in_flight {
            if probe.is_settled || probe.sent_at > horizon || now < probe.sent_at + timeout {
                continue;
            }

            probe.is_settled = true;
            if probe.round < self.answered_round {
                self.quality.record_loss();
            } else {
                self.losses_in_a_row = self.losses_in_a_row.saturating_add(1);
            }
        }

        // Allow more losses on a lossy path, and on TCP, which delays packets instead of losing
        // them.
        let is_excused = self.quality.loss_percent() > 0 || id == PathId::Tcp;
        let limit = if is_excused {
            MAX_EXCUSED_LOSSES
        } else {
            MAX_LOSSES
        };
        if self.losses_in_a_row >= limit {
            self.give_up(now);
        }
    }

    pub(super) fn give_up(&mut self, now: Now) {
        if !self.is_down() {
            self.health = if self.answered_at.is_some() {
                PathHealth::Failed
            } else {
                PathHealth::Blocked
            };
            self.down_since = now;
            self.samples_needed = 0;
        }
    }
}
