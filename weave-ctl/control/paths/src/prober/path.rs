//! One row of a peer's table of paths.
//!
//! `PathId` identifies a path by its transport and address. `ProbedPath` tracks the probes in
//! flight on that path, and derives its health from their replies and losses.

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
/// Number of consecutive lost probes after which a path counts as down. This takes less time than a
/// container's TCP connection needs to reach its third retransmission.
pub(super) const MAX_LOSSES: u32 = 4;
/// Higher limit on consecutive lost probes, for paths that are known to be lossy and for TCP.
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
    /// Probes sent as mesh messages. This path carries no frames, but shows whether the peer's
    /// daemon responds.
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
    /// Whether this probe must not be counted as lost, because it was counted already, was excused,
    /// or tests the MTU.
    is_settled: bool,
}

/// State of one path.
#[derive(Debug)]
pub(crate) struct ProbedPath {
    pub(crate) health: PathHealth,
    pub(crate) quality: PathQuality,
    pub(crate) mtu: MtuSearch,
    /// Whether the address is only a candidate. Such an address gets few probes, and is not retried
    /// after it has failed.
    pub(crate) is_guess: bool,
    /// Source address of this host's probes, as the peer sees it.
    pub(crate) observed: Option<SocketAddr>,
    /// Time of the latest reply.
    pub(crate) answered_at: Option<Now>,
    /// Time of the latest reply or probe from the peer.
    pub(super) heard_at: Option<Now>,
    pub(super) probed_at: Now,
    pub(super) down_since: Now,
    /// Time at which an explicitly requested probe is due.
    pub(super) wanted_at: Option<Now>,
    /// Number of replies that a survey still needs.
    pub(super) samples_needed: u32,
    /// While this is set, probes are repeated until this round or a later one is answered.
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

    /// Returns whether probes have been lost since the latest reply. Probes to a peer that is
    /// silent on all paths don't count as lost.
    pub(crate) fn is_losing(&self) -> bool {
        self.losses_in_a_row > 0
    }

    /// Returns whether this is a candidate address that failed long ago, and can be removed.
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

    /// Starts a round of probes, and returns their sizes. The last probe is always a minimal one.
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
            // Don't count the outage towards the loss rate. Do test the MTU again, because the
            // route may have changed.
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

    /// Prevents the probes sent so far from being counted as lost.
    pub(super) fn excuse_losses(&mut self) {
        self.losses_in_a_row = 0;
        for probe in &mut self.in_flight {
            probe.is_settled = true;
        }
    }

    /// Counts overdue probes as lost, if they were sent no later than `horizon`.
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
