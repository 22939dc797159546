//! The addresses and relays in a peer's table, and the selection of the paths to use.
//!
//! The methods here keep the list of UDP addresses and relays up to date, schedule the surveys that
//! compare routes, and pass the eligible paths to the ranking.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use weave_types::Now;
use weave_types::name::PeerName;
use weave_types::socket_address::is_private;

use super::WeavePeer;
use crate::host::PathContext;
use crate::prober::quality::{MAX_OUTCOMES, MIN_OUTCOMES, ROUND_TRIPS};
use crate::prober::{PathId, PathsInUse, ProbedPath, Prober};
use crate::ranking::{self, PathChoice, PathContender};

/// Number of live relays that are compared. The table may contain the same number of failed relays
/// in addition.
const MAX_RELAYS: usize = 3;
/// Number of bytes by which the fast path's MTU may fall short of sleeve's.
const MTU_TOLERANCE: u16 = 128;
/// Initial interval between surveys. It doubles up to `MAX_SURVEY_INTERVAL`.
const MIN_SURVEY_INTERVAL: Duration = Duration::from_secs(10);
const MAX_SURVEY_INTERVAL: Duration = Duration::from_secs(160);

/// State of the ranking for each field of [`PathsInUse`].
#[derive(Debug, Default)]
pub(super) struct PathChoices {
    direct: PathChoice,
    sleeve: PathChoice,
    frames: PathChoice,
}

/// Schedule of surveys. A survey measures all routes side by side, and runs while frames take a
/// poor route.
#[derive(Debug, Default)]
pub(super) struct SurveySchedule {
    latest: Option<Now>,
    interval: Duration,
    /// Cost of the path in use at the latest survey.
    cost: Duration,
}

impl SurveySchedule {
    /// Allows a survey at once, because there is a new route.
    pub(super) fn bring_forward(&mut self) {
        *self = Self::default();
    }
}

fn cost(path: &ProbedPath) -> Duration {
    path.quality.recent().unwrap_or_default() + ranking::LOSS_WEIGHT * path.quality.certain_loss()
}

/// Returns whether a kernel path has a much smaller MTU than sleeve, which suggests a fault
/// specific to that path.
pub(super) fn is_too_narrow(prober: &Prober, path: &ProbedPath) -> bool {
    let direct = prober.in_use.direct.and_then(|id| prober.get(id));
    let by_sleeve = direct
        .filter(|direct| !direct.mtu.is_suspect())
        .and_then(|direct| direct.mtu.found());
    by_sleeve
        .zip(path.mtu.found())
        .is_some_and(|(sleeve, own)| own < sleeve.saturating_sub(MTU_TOLERANCE))
}

fn is_eligible(prober: &Prober, id: PathId) -> bool {
    let Some(path) = prober
        .get(id)
        .filter(|path| path.is_working() && !path.mtu.is_useless())
    else {
        return false;
    };

    match id {
        // Use stack bypass only if plain VXLAN works too. Floods still go through the network
        // stack, and a firewall there must not be evaded.
        PathId::Bypass => {
            let stack_mtu = prober
                .get(PathId::Vxlan)
                .and_then(|stack| stack.mtu.found());
            is_eligible(prober, PathId::Vxlan) && path.mtu.found() >= stack_mtu
        }
        PathId::Vxlan | PathId::Esp(_) => {
            path.mtu.found().is_some() && !is_too_narrow(prober, path)
        }
        // Use TCP only as a last resort. It hides packet loss from the probes, so it would rank too
        // well, while containers still suffer from that loss.
        PathId::Tcp => prober.in_use.direct.is_none(),
        PathId::Udp(_) | PathId::Relay(_) => true,
        PathId::Mesh => false,
    }
}

impl WeavePeer {
    pub(super) fn address_of(&self, id: PathId) -> Option<SocketAddr> {
        match id {
            PathId::Bypass | PathId::Vxlan => Some(self.underlay()?.remote),
            PathId::Esp(_) => Some(self.tunnels()?.anchor.as_ref()?.remote),
            PathId::Udp(address) => Some(address),
            PathId::Tcp => Some(self.tcp()?.remote),
            PathId::Relay(_) | PathId::Mesh => None,
        }
    }

    /// Returns the source address for packets to an address. It is unspecified where the route
    /// decides.
    pub(super) fn local_for(&self, remote: SocketAddr) -> IpAddr {
        let connection = if self.is_encrypted {
            self.tcp_at(remote)
        } else {
            self.tcp()
        };
        match connection {
            Some(connection) if connection.local.is_ipv4() == remote.is_ipv4() => connection.local,
            _ if remote.is_ipv4() => Ipv4Addr::UNSPECIFIED.into(),
            _ => Ipv6Addr::UNSPECIFIED.into(),
        }
    }

    /// Probes an address, even if it has failed before.
    pub(super) fn try_address(&mut self, cx: &PathContext<'_>, address: SocketAddr) {
        let id = PathId::Udp(address);
        if let Some(path) = self
            .prober
            .get_mut(id)
            .filter(|path| path.is_down() && path.is_guess)
        {
            path.revalidate();
        }

        self.learn_address(cx, address);
        self.prober.check(cx.now(), id);
    }

    pub(super) fn learn_address(&mut self, cx: &PathContext<'_>, address: SocketAddr) {
        if cx.host.config.has_sleeve {
            self.prober.insert_address(cx.now(), address);
        }
    }

    /// Probes the public addresses of a neighbour on a private network. The replies may reveal this
    /// host's own public address.
    pub(crate) fn try_public_addresses(&mut self, cx: &PathContext<'_>) {
        for address in cx.mesh.addresses_of(self.name) {
            if !is_private(address.ip()) && cx.host.gatherer.may_probe(&address) {
                self.try_address(cx, address);
            }
        }
    }

    pub(crate) fn is_private_neighbour(&self) -> bool {
        self.is_encrypted
            && self
                .tcp()
                .is_some_and(|connection| is_private(connection.remote.ip()))
    }

    /// Brings the UDP paths in line with the connection and its route.
    pub(super) fn list_addresses(&mut self, cx: &PathContext<'_>) {
        let best = self.prober.in_use.direct.and_then(PathId::udp_address);
        if best.is_some() {
            self.prober.remove_if(|_, path| path.is_obsolete(cx.now()));
        }

        let addresses: Vec<SocketAddr> = self
            .prober
            .iter()
            .filter_map(|(id, _)| id.udp_address())
            .collect();
        for address in addresses {
            let id = PathId::Udp(address);
            // If another port works at the same IP address, NAT has probably replaced this one.
            let is_superseded =
                best.is_some_and(|best| best != address && best.ip() == address.ip());
            let is_known = self
                .tcp_at(address)
                .is_some_and(|tcp| tcp.remote == address || !is_superseded);
            let ceiling = self.ceiling(cx.host, id);
            if let Some(path) = self.prober.get_mut(id) {
                path.is_guess = !is_known;
                path.mtu.set_ceiling(ceiling);
            }
        }
    }

    /// Returns whether another route might be clearly better than that of a path.
    pub(super) fn is_poor(&self, id: PathId) -> bool {
        self.prober
            .get(id)
            .is_some_and(|path| cost(path) > ranking::MARGIN)
    }

    pub(super) fn needs_relay(&self, now: Now) -> bool {
        let in_use = self.prober.in_use.sleeve.filter(|id| id.is_direct());
        let is_sound = in_use
            .and_then(|id| self.prober.get(id))
            .is_some_and(|path| path.is_working() && !path.is_suspect());
        !is_sound && (self.tcp().is_none() || self.prober.is_active(now))
    }

    /// Removes relays that are gone, and adds new ones while the direct path is missing or losing
    /// probes.
    pub(super) fn list_relays(&mut self, cx: &PathContext<'_>) {
        let is_needed = self.needs_relay(cx.now());
        let name = self.name;
        self.prober.remove_if(|id, path| {
            id.relay()
                .is_some_and(|relay| !can_relay(cx, relay, name) || (!is_needed && path.is_down()))
        });

        if is_needed {
            self.add_relays(cx);
        }
    }

    fn add_relays(&mut self, cx: &PathContext<'_>) {
        let listed = self
            .prober
            .iter()
            .filter(|(id, _)| id.relay().is_some())
            .count();
        let alive = self
            .prober
            .iter()
            .filter(|(id, path)| id.relay().is_some() && !path.is_down())
            .count();
        let room = MAX_RELAYS
            .saturating_sub(alive)
            .min((2 * MAX_RELAYS).saturating_sub(listed));
        if room == 0 || !self.is_encrypted || !self.has_sleeve(cx.host) {
            return;
        }

        let mut nearest: Vec<_> = cx
            .host
            .relays
            .iter()
            .filter(|(relay, _)| self.prober.get(PathId::Relay(**relay)).is_none())
            .filter(|(relay, _)| can_relay(cx, **relay, self.name))
            .collect();
        nearest.sort_by_key(|(_, round_trip)| **round_trip);

        for (relay, _) in nearest.into_iter().take(room) {
            self.prober.insert(cx.now(), PathId::Relay(*relay));
            self.surveys.bring_forward();
        }
    }

    /// Starts a survey if one is due. The interval between surveys grows, unless the path in use
    /// gets much worse.
    pub(super) fn survey(&mut self, cx: &PathContext<'_>) -> Option<()> {
        let now = cx.now();
        let id = self.prober.in_use.frames?;
        if !self.is_encrypted || !self.prober.is_active(now) {
            return None;
        }

        let is_overruled = self
            .working_paths()
            .any(|(other, _)| other.transport() < id.transport());
        let samples = if is_overruled
            && self
                .working_paths()
                .any(|(_, path)| path.quality.loss_percent() > 0)
        {
            // A preferred path was abandoned and has losses on record. Take enough new samples to
            // replace them all.
            MAX_OUTCOMES
        } else if self.prober.get(id)?.quality.certain_loss() > 0 {
            2 * MIN_OUTCOMES
        } else {
            ROUND_TRIPS as u32
        };

        let cost = cost(self.prober.get(id)?);
        let is_worse = cost > 2 * self.surveys.cost + 4 * ranking::MARGIN;
        let interval = if is_worse {
            MIN_SURVEY_INTERVAL
        } else {
            self.surveys.interval
        };
        if !(is_overruled || self.is_poor(id))
            || self.surveys.latest.is_some_and(|at| now < at + interval)
        {
            return None;
        }

        self.add_relays(cx);
        self.surveys = SurveySchedule {
            latest: Some(now),
            interval: (2 * interval).clamp(MIN_SURVEY_INTERVAL, MAX_SURVEY_INTERVAL),
            cost,
        };

        let has_rival = self.prober.iter().any(|(other, path)| {
            other != PathId::Mesh
                && !path.is_down()
                && self.route_identity(other) != self.route_identity(id)
        });
        if has_rival {
            self.prober.survey(samples);
        }
        Some(())
    }

    /// Returns the working paths that can carry frames.
    fn working_paths(&self) -> impl Iterator<Item = (PathId, &ProbedPath)> {
        self.prober
            .iter()
            .filter(|(id, path)| *id != PathId::Mesh && path.is_working())
    }

    /// Returns the remote IP address and the relay of a path. Paths that agree in both take the
    /// same route.
    fn route_identity(&self, id: PathId) -> (Option<IpAddr>, Option<PeerName>) {
        (self.address_of(id).map(|address| address.ip()), id.relay())
    }

    fn contenders(&self, is_admitted: impl Fn(PathId) -> bool) -> Vec<PathContender<'_>> {
        self.prober
            .iter()
            .filter(|(id, _)| is_admitted(*id) && is_eligible(&self.prober, *id))
            .map(|(id, path)| PathContender {
                id,
                address: self.address_of(id).map(|address| address.ip()),
                is_suspect: path.is_suspect(),
                quality: &path.quality,
            })
            .collect()
    }

    /// Selects the best UDP address, then the best path for sleeve, then the best path overall. If
    /// no path works, the previous one stays selected, because it may be the first to recover.
    pub(super) fn select(&mut self, now: Now) {
        let before = self.prober.in_use;
        let mut choices = std::mem::take(&mut self.choices);
        let direct = choices
            .direct
            .rank(now, &self.contenders(|id| id.udp_address().is_some()));
        self.prober.in_use.direct = direct;

        let sleeve = choices.sleeve.rank(
            now,
            &self.contenders(|id| {
                Some(id) == direct || matches!(id, PathId::Tcp | PathId::Relay(_))
            }),
        );
        let frames = choices.frames.rank(
            now,
            &self.contenders(|id| Some(id) == sleeve || id.is_kernel()),
        );
        self.choices = choices;

        let sleeve = sleeve
            .or(self.if_listed(before.sleeve))
            .or_else(|| before.sleeve.and(self.last_answered_address()));
        let frames = frames.or(self.if_listed(before.frames)).or(sleeve);
        self.prober.in_use = PathsInUse {
            frames,
            sleeve,
            direct,
        };

        if before.direct.is_some() && direct.is_none() {
            self.punching.resume(now);
        }
    }

    fn if_listed(&self, id: Option<PathId>) -> Option<PathId> {
        id.filter(|id| self.prober.get(*id).is_some())
    }

    /// Returns the UDP path on which the peer has answered most recently.
    fn last_answered_address(&self) -> Option<PathId> {
        self.prober
            .iter()
            .filter(|(id, path)| id.udp_address().is_some() && path.answered_at.is_some())
            .max_by_key(|(_, path)| path.answered_at)
            .map(|(id, _)| id)
    }
}

/// Returns whether the topology suggests that fragments for a peer get there through a relay.
fn can_relay(cx: &PathContext<'_>, relay: PeerName, peer: PeerName) -> bool {
    let is_adjacent = cx
        .mesh
        .peer(relay)
        .is_some_and(|summary| summary.is_established_with(peer));
    let leads_there = is_adjacent || cx.mesh.unicast_next_hop(peer) == Some(relay);
    cx.host.is_end_to_end && relay != peer && leads_there && cx.host.relays.contains_key(&relay)
}
