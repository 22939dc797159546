//! Dial targets and their retry schedule (wire.md 5). A *direct peer* is one that the user has
//! named; other targets come from the topology or from the address book.
//!
//! # States
//! A target is *waiting* until its attempt is due, *attempting* during the dial and the handshake,
//! and *connected* once admitted. When the attempt or the connection ends, it waits again. A direct
//! peer that needs no dialling is *suspended*; any other such target is dropped.
//!
//! # Invariants
//! - A target that is attempting or connected is not dialled.
//! - After a permanent failure, no further attempt is scheduled.

mod extra_attempts;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use rand::RngExt;
use rand::rngs::SmallRng;
use rand::seq::IteratorRandom;
use weave_types::Now;
use weave_types::connection::{ConnectionError, ErrorKind};
use weave_types::name::PeerName;
pub use weave_types::socket_address::canonical;
use weave_types::socket_address::with_port;

pub use self::extra_attempts::DialEffort;
use super::name_resolution::PendingLookups;
use super::neighbours::MIN_NEIGHBOURS;
use super::token_bucket::{RefillRate, TokenBucket};

/// First interval between two attempts. Random jitter is added to all intervals.
pub(crate) const FIRST_INTERVAL: Duration = Duration::from_secs(2);
/// Longest interval between two attempts (before the jitter).
pub(crate) const LONGEST_INTERVAL: Duration = Duration::from_secs(6 * 60);
/// Longest interval for a remembered peer that is unreachable while other peers are connected.
const LONGEST_REMEMBERED_INTERVAL: Duration = Duration::from_secs(3600);
/// Longest retry interval for a direct peer that does not answer while this host has no connections
/// at all. It is short because a host behind NAT cannot be dialled, and must reconnect by itself.
/// One second is added per direct peer, to limit the overall rate of attempts.
const LONGEST_LONELY_INTERVAL: Duration = Duration::from_secs(10);
/// Minimum time between two resets of the retry intervals because of network changes.
const RETRY_SOON_INTERVAL: Duration = Duration::from_secs(10);
/// Time after which a connection counts as stable, from its scheduled start.
const STABLE_AFTER: Duration = Duration::from_secs(5);
/// Maximum number of targets, apart from direct peers.
pub(crate) const MAX_DISCOVERED: usize = 4096;
/// Maximum number of simultaneous attempts to discovered addresses, so that gossip cannot cause a
/// flood of connections.
const MAX_ATTEMPTS: usize = 128;
/// Lower [`MAX_ATTEMPTS`] that applies when the connection limit is nearly reached. Only lost peers
/// are still dialled then.
const MAX_RESERVE_ATTEMPTS: usize = 2;

/// Outcome for a connection whose handshake has succeeded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Admission {
    /// The connection is part of the mesh.
    Admitted,
    /// The connection is closed.
    Refused,
}

/// Peer given by the user, with its resolved address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ResolvedPeer {
    /// Text as given by the user: `host` or `host:port`.
    pub text: String,
    /// Resolved address; the port is meaningful only if the user gave one.
    pub addr: SocketAddr,
    /// True if the user gave a port. Otherwise the local port is used.
    pub port_given: bool,
}

/// Rate at which addresses learnt from other peers are dialled while nobody has answered there. An
/// answer refunds the token, so the limit does not slow down joining a large cluster.
const DIAL_RATE: RefillRate = RefillRate {
    burst: 2 * MAX_ATTEMPTS as u32,
    every: Duration::from_millis(500),
};

/// Address families in which a host can reach other hosts.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct HostAddressFamilies {
    pub ipv4: bool,
    pub ipv6: bool,
}

impl HostAddressFamilies {
    /// Returns whether `addr` is unreachable because the host has only the other address family. A
    /// host with neither family is probably still being configured, so no address is excluded for
    /// it.
    fn excludes(self, addr: SocketAddr) -> bool {
        self.ipv4 != self.ipv6 && self.ipv4 != addr.is_ipv4()
    }
}

/// State of a target.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TargetState {
    /// Waiting for the next attempt.
    Waiting,
    /// Dialling, or performing the handshake.
    Attempting,
    /// Connected by this peer.
    Connected,
    /// Direct peer that needs no dialling now.
    Suspended,
}

/// Address to connect to.
#[derive(Debug, Clone)]
pub(crate) struct DialTarget {
    pub(crate) state: TargetState,
    /// Reason why the latest attempt or connection ended.
    pub(crate) error: Option<ConnectionError>,
    /// Time of the next attempt, or scheduled time of the latest one; `None` for never.
    pub(crate) try_at: Option<Now>,
    interval: Duration,
    longest: Duration,
    /// Peer that last answered at this address.
    answered: Option<PeerName>,
    /// End of the latest attempt; `None` before the first one, and after a stable connection.
    ended: Option<AttemptEnd>,
    effort: DialEffort,
}

impl DialTarget {
    fn new(now: Now) -> Self {
        Self {
            state: TargetState::Waiting,
            error: None,
            try_at: Some(now),
            interval: FIRST_INTERVAL,
            longest: LONGEST_INTERVAL,
            answered: None,
            ended: None,
            effort: DialEffort::Full,
        }
    }

    /// Returns whether the target is neither being dialled nor connected.
    fn is_idle(&self) -> bool {
        matches!(self.state, TargetState::Waiting | TargetState::Suspended)
    }

    /// Returns whether the time of the next attempt has come.
    fn is_due(&self, now: Now) -> bool {
        self.is_idle() && self.try_at.is_some_and(|at| at <= now)
    }

    /// Returns whether the first attempt has had no outcome yet.
    fn is_untried(&self) -> bool {
        self.answered.is_none() && self.error.is_none() && self.state != TargetState::Suspended
    }

    /// Returns whether the target is still being tried and has never answered.
    fn is_unreached(&self) -> bool {
        self.answered.is_none() && self.state != TargetState::Suspended && self.try_at.is_some()
    }

    fn retry_now(&mut self, now: Now) {
        self.try_at = Some(now);
        self.interval = FIRST_INTERVAL;
    }

    fn back_off(&mut self, now: Now, rng: &mut SmallRng) {
        self.interval = self.interval.min(self.longest);
        let wait = rng.random_range(self.interval / 2..self.interval * 3 / 2);
        self.try_at = Some(now + wait);
        self.interval = (self.interval * 3 / 2).min(self.longest);
    }
}

/// Properties of an open connection that matter for dialling.
#[derive(Debug, Clone, Copy)]
pub(crate) struct OpenConnection {
    /// Address of the remote end.
    pub(crate) addr: SocketAddr,
    /// True if this peer dialled.
    pub(crate) outbound: bool,
    /// Name of the remote peer.
    pub remote: PeerName,
}

/// End of an attempt or a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AttemptEnd {
    /// The TCP connection could not be established.
    Unanswered,
    /// The handshake failed, or the connection was refused after it.
    Failed,
    /// An open connection was lost.
    Lost,
    /// The address leads to this peer itself, or to another peer with its name.
    Permanent,
}

/// List of dial targets; decides which to dial, and when.
#[derive(Debug)]
pub(crate) struct DialTargets {
    port: u16,
    limit: usize,
    direct: Vec<ResolvedPeer>,
    /// Direct peers whose names are not resolved yet.
    pub(super) unresolved: PendingLookups,
    targets: BTreeMap<SocketAddr, DialTarget>,
    dials: TokenBucket,
    /// Former addresses of peers that are unreachable.
    remembered: BTreeSet<SocketAddr>,
    /// Whether this peer has no connection.
    is_alone: bool,
    retried_at: Option<Now>,
    /// Address families of this host. Direct peers are dialled in any case, so that the user sees
    /// the error.
    pub(super) families: HostAddressFamilies,
    /// Direct peers that a partial mesh dials only if they are also discovered or remembered.
    pub(super) resting: BTreeSet<SocketAddr>,
    /// Whether direct peers are dialled a few at a time, because there are too many for a full
    /// mesh.
    pub(super) is_pacing_direct: bool,
}

impl DialTargets {
    /// `port` is the local port; `limit` is the maximum number of connections, 0 for no limit.
    #[must_use]
    pub(crate) fn new(port: u16, limit: usize) -> Self {
        Self {
            port,
            limit,
            direct: Vec::new(),
            unresolved: PendingLookups::default(),
            targets: BTreeMap::new(),
            dials: TokenBucket::new(Now::ZERO),
            remembered: BTreeSet::new(),
            is_alone: false,
            retried_at: None,
            families: HostAddressFamilies::default(),
            resting: BTreeSet::new(),
            is_pacing_direct: false,
        }
    }

    /// Direct peers as given by the user, in order of their addition; unresolved ones at the end.
    pub(crate) fn direct(&self) -> impl Iterator<Item = &str> {
        let unresolved = self.unresolved.iter().map(|lookup| lookup.text.as_str());
        self.direct
            .iter()
            .map(|d| d.text.as_str())
            .chain(unresolved)
    }

    /// Address at which a direct peer is dialled.
    #[must_use]
    pub(crate) fn address_of(&self, text: &str) -> Option<SocketAddr> {
        let direct = self.direct.iter().find(|d| d.text == text)?;
        Some(self.address(direct))
    }

    /// Addresses of the direct peers.
    pub(crate) fn direct_addresses(&self) -> impl Iterator<Item = SocketAddr> {
        self.direct.iter().map(|d| self.address(d))
    }

    /// Number of direct peers that may still be tried.
    #[must_use]
    pub(crate) fn active(&self) -> usize {
        let active = self
            .direct_addresses()
            .filter(|addr| self.targets.get(addr).is_none_or(|t| t.try_at.is_some()));
        active.count() + self.unresolved.iter().count()
    }

    /// Returns whether the first attempt to some direct or remembered peer is still pending.
    #[must_use]
    pub(crate) fn has_pending_first_attempt(&self) -> bool {
        let mut known = self
            .direct_addresses()
            .chain(self.remembered.iter().copied());
        known.any(|addr| self.targets.get(&addr).is_some_and(DialTarget::is_untried))
            || self.unresolved.iter().any(|lookup| lookup.error.is_none())
    }

    /// Returns whether some direct peer is still tried and has never answered.
    #[must_use]
    pub(crate) fn has_unreached_direct_peer(&self) -> bool {
        let mut direct = self
            .direct
            .iter()
            .map(|d| self.targets.get(&self.address(d)));
        direct.any(|target| target.is_some_and(DialTarget::is_unreached))
            || self.unresolved.iter().next().is_some()
    }

    /// Returns whether this is the address of a direct peer. Any peer may answer there, even an
    /// unknown one.
    #[must_use]
    pub(crate) fn is_direct(&self, addr: SocketAddr) -> bool {
        self.direct.iter().any(|d| self.address(d) == addr)
    }

    /// Returns the peer that last answered at a target.
    pub(crate) fn answered_at(&self, addr: SocketAddr) -> Option<PeerName> {
        self.targets.get(&addr)?.answered
    }

    /// All targets.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (SocketAddr, &DialTarget)> {
        self.targets.iter().map(|(addr, target)| (*addr, target))
    }

    /// Removes all direct peers.
    pub(crate) fn forget_all(&mut self) {
        self.direct.clear();
        self.unresolved.clear();
    }

    /// Adds direct peers; existing ones are tried again at once.
    pub(crate) fn connect(&mut self, now: Now, peers: Vec<ResolvedPeer>) {
        for mut peer in peers {
            peer.addr = canonical(peer.addr);
            self.unresolved.remove(&peer.text);
            self.direct.retain(|d| d.text != peer.text);
            if let Some(target) = self.targets.get_mut(&self.address(&peer)) {
                target.retry_now(now);
                // Keep the answer of a connected peer. It will not answer again, so it would
                // otherwise count as never reached.
                if target.state != TargetState::Connected {
                    target.answered = None;
                }
            }
            self.direct.push(peer);
        }
    }

    /// Adds a direct peer whose name must be resolved.
    pub(crate) fn connect_by_name(&mut self, now: Now, text: String) {
        match self.direct.iter().find(|d| d.text == text).cloned() {
            // The name is resolved again at the next attempt.
            Some(known) => self.connect(now, vec![known]),
            None => self.unresolved.add(now, text),
        }
    }

    /// Sets the former addresses of peers that are unreachable. They are retried at longer
    /// intervals unless this peer has no connection.
    pub(crate) fn remember(
        &mut self,
        now: Now,
        remembered: BTreeSet<SocketAddr>,
        links: &[OpenConnection],
    ) {
        let alone = links.is_empty();
        for (addr, target) in &mut self.targets {
            let has_returned = self.remembered.contains(addr) && !remembered.contains(addr);
            if has_returned && target.ended == Some(AttemptEnd::Unanswered) {
                target.retry_now(now);
            }
            target.longest = if !alone && remembered.contains(addr) {
                LONGEST_REMEMBERED_INTERVAL
            } else {
                LONGEST_INTERVAL
            };
        }

        self.remembered = remembered;
        self.is_alone = alone;
    }

    /// Returns whether this host can reach addresses of the same family (IPv4 or IPv6) as `addr`.
    #[must_use]
    pub(crate) fn has_family_of(&self, addr: SocketAddr, links: &[OpenConnection]) -> bool {
        !self.families.excludes(addr)
            || links
                .iter()
                .any(|link| link.addr.is_ipv4() == addr.is_ipv4())
    }

    /// Retries failed targets soon, because the host's network has changed.
    pub(crate) fn retry_soon(&mut self, now: Now) {
        if self
            .retried_at
            .is_some_and(|at| now < at + RETRY_SOON_INTERVAL)
        {
            return;
        }

        self.retried_at = Some(now);
        for target in self
            .targets
            .values_mut()
            .filter(|target| target.try_at.is_some())
        {
            match target.state {
                TargetState::Waiting => target.retry_now(now),
                // Reset the back-off of an attempt in progress too, because it may still fail due
                // to the old network.
                _ => target.interval = FIRST_INTERVAL,
            }
        }
    }

    /// Names, as given by the user, of the direct peers at this address.
    pub(crate) fn direct_at(&self, addr: SocketAddr) -> impl Iterator<Item = &str> {
        self.direct
            .iter()
            .filter(move |d| self.address(d) == addr)
            .map(|d| d.text.as_str())
    }

    /// Updates the address of a direct peer; ignored if the peer was removed.
    pub(crate) fn update_address(&mut self, peer: &ResolvedPeer) {
        if let Some(direct) = self.direct.iter_mut().find(|d| d.text == peer.text) {
            direct.addr = canonical(peer.addr);
            direct.port_given = peer.port_given;
        }
    }

    /// Removes direct peers by the texts that the user gave.
    pub(crate) fn forget(&mut self, texts: &[String]) {
        self.direct.retain(|d| !texts.contains(&d.text));
        for text in texts {
            self.unresolved.remove(text);
        }
    }

    /// Records that a peer has answered at the target.
    pub(crate) fn record_answer(
        &mut self,
        now: Now,
        addr: SocketAddr,
        by: PeerName,
        admission: Admission,
    ) {
        if let Some(target) = self.targets.get_mut(&addr) {
            if target.answered.replace(by).is_none() {
                self.dials.give_back(DIAL_RATE);
            }
            // A connection's age is measured from the scheduled time of its attempt. A poll runs
            // ahead of that schedule, so move the scheduled time to now.
            if target.effort == DialEffort::Brief {
                target.retry_now(now);
            }
            if admission == Admission::Admitted {
                target.state = TargetState::Connected;
                target.error = None;
            }
        }
    }

    /// Records that both ends have agreed to close the connection to a target.
    pub(crate) fn record_release(&mut self, now: Now, addr: SocketAddr) {
        if let Some(target) = self.targets.get_mut(&addr) {
            *target = DialTarget {
                state: TargetState::Suspended,
                answered: target.answered,
                ..DialTarget::new(now)
            };
        }
    }

    /// Records the end of an attempt or a connection, and schedules the next attempt.
    pub(crate) fn record_end(
        &mut self,
        now: Now,
        addr: SocketAddr,
        how: AttemptEnd,
        error: ConnectionError,
        rng: &mut SmallRng,
    ) {
        let is_urgent = self.is_alone && self.is_direct(addr);
        let Some(target) = self.targets.get_mut(&addr) else {
            return;
        };

        target.state = TargetState::Waiting;
        target.ended = Some(how);
        let effort = std::mem::replace(&mut target.effort, DialEffort::Full);
        if effort == DialEffort::Brief && how == AttemptEnd::Unanswered {
            // An unanswered poll changes neither the schedule nor the error of an earlier attempt
            // with the full timeout.
            target.error.get_or_insert(error);
            return;
        }

        target.error = Some(error);
        match how {
            AttemptEnd::Permanent => {
                target.try_at = None;
                target.interval = LONGEST_INTERVAL;
            }
            AttemptEnd::Lost if target.try_at.is_some_and(|at| now > at + STABLE_AFTER) => {
                target.ended = None;
                target.retry_now(now);
            }
            AttemptEnd::Unanswered if is_urgent => {
                let longest =
                    LONGEST_LONELY_INTERVAL + Duration::from_secs(self.direct.len() as u64);
                target.interval = target.interval.min(longest);
                target.back_off(now, rng);
            }
            AttemptEnd::Unanswered | AttemptEnd::Failed | AttemptEnd::Lost => {
                target.back_off(now, rng)
            }
        }
    }

    /// Updates all targets and returns those to dial now. `discovered` are addresses from the
    /// topology.
    pub(crate) fn refresh(
        &mut self,
        now: Now,
        links: &[OpenConnection],
        discovered: BTreeSet<SocketAddr>,
        rng: &mut SmallRng,
    ) -> Vec<SocketAddr> {
        let connected: BTreeSet<SocketAddr> = links.iter().map(|l| l.addr).collect();
        // A quarter of the limit stays free, so that a new peer that knows only this one can still
        // join.
        let room = self.room(links.len());
        let mut valid = if room > 0 {
            discovered
        } else {
            BTreeSet::new()
        };
        valid.extend(&self.remembered);

        let mut direct = BTreeSet::new();
        for peer in &self.direct {
            let addr = self.address(peer);
            direct.insert(addr);
            if !self.resting.contains(&addr) && self.needs_dialling(peer, addr, links) {
                valid.insert(addr);
            }
        }
        valid.retain(|addr| !connected.contains(addr));

        for addr in &valid {
            let has_room = self.targets.len() < MAX_DISCOVERED || direct.contains(addr);
            if has_room && !self.targets.contains_key(addr) {
                self.targets.insert(*addr, DialTarget::new(now));
            }
        }

        let chosen = self.choose_due_targets(now, room, &valid, &direct, rng);
        self.targets.retain(|addr, target| {
            !target.is_idle() || valid.contains(addr) || direct.contains(addr)
        });

        let is_at_limit = self.limit > 0 && links.len() >= self.limit;
        let mut dial = Vec::new();
        for (addr, target) in &mut self.targets {
            if !target.is_idle() {
                continue;
            }
            if !valid.contains(addr) {
                target.state = TargetState::Suspended;
                continue;
            }

            target.state = TargetState::Waiting;
            if target.is_due(now) {
                // Dial a lost peer even at the connection limit, because a partition would
                // otherwise never heal. Another connection is closed to make room for it.
                if is_at_limit && !self.remembered.contains(addr) {
                    target.error = Some(limit_reached(self.limit));
                    target.back_off(now, rng);
                } else if !chosen.contains(addr)
                    || (!direct.contains(addr)
                        && target.answered.is_none()
                        && !self.dials.take(now, DIAL_RATE))
                {
                    target.try_at = Some(now + FIRST_INTERVAL);
                } else {
                    target.state = TargetState::Attempting;
                    dial.push(*addr);
                }
            }
        }

        dial
    }

    /// Chooses which of the `valid` targets that are due to dial now, within the limit on
    /// simultaneous attempts.
    fn choose_due_targets(
        &self,
        now: Now,
        room: usize,
        valid: &BTreeSet<SocketAddr>,
        direct: &BTreeSet<SocketAddr>,
        rng: &mut SmallRng,
    ) -> BTreeSet<SocketAddr> {
        let attempts = self
            .targets
            .values()
            .filter(|t| t.state == TargetState::Attempting);
        // Use only half of the remaining connection slots, because about as many peers dial this
        // host as it dials itself.
        let max_attempts = match room {
            0 => MAX_RESERVE_ATTEMPTS,
            _ => MAX_ATTEMPTS.min(room.div_ceil(2)),
        };
        let max_dials = max_attempts.saturating_sub(attempts.count());

        let (due_direct, others): (Vec<_>, Vec<_>) = self
            .targets
            .iter()
            .filter(|(addr, t)| t.is_due(now) && valid.contains(addr))
            .map(|(addr, _)| *addr)
            .partition(|addr| direct.contains(addr));

        // The sample is random, so that not all peers dial the same addresses.
        let sample = others.into_iter().sample(rng, max_dials);
        let mut chosen: BTreeSet<_> = sample.into_iter().collect();
        if self.is_pacing_direct {
            chosen.extend(due_direct.into_iter().sample(rng, MIN_NEIGHBOURS));
        } else {
            chosen.extend(due_direct);
        }
        chosen
    }

    /// Number of further connections to discovered addresses that are wanted.
    #[must_use]
    pub(crate) fn room(&self, links: usize) -> usize {
        match self.limit {
            0 => 2 * MAX_ATTEMPTS,
            limit => (limit - limit.div_ceil(4)).saturating_sub(links),
        }
    }

    /// Time at which [`Self::refresh`] is due at the latest, if nothing else happens.
    #[must_use]
    pub(crate) fn next_try(&self) -> Option<Now> {
        self.targets
            .values()
            .filter(|t| t.state == TargetState::Waiting)
            .filter_map(|t| t.try_at)
            .chain(self.unresolved.next())
            .min()
    }

    /// Address at which a direct peer is dialled, with the local port if the user gave none.
    pub(super) fn address(&self, peer: &ResolvedPeer) -> SocketAddr {
        if peer.port_given {
            peer.addr
        } else {
            with_port(peer.addr, self.port)
        }
    }

    fn needs_dialling(
        &self,
        peer: &ResolvedPeer,
        addr: SocketAddr,
        links: &[OpenConnection],
    ) -> bool {
        let answered = self.targets.get(&addr).and_then(|t| t.answered);

        !links.iter().any(|link| {
            // Unlike in Weave Net, a peer that has dialled this one is not dialled in turn, which
            // would only repeat the tie-break between duplicate connections for ever (wire.md 2.8).
            // Behind NAT, the peer that has dialled may differ from the one that answers at the
            // address.
            let is_same_peer = answered.map_or(!peer.port_given, |name| name == link.remote);
            let has_dialled_us = !link.outbound && link.addr.ip() == addr.ip() && is_same_peer;

            // Also skip a peer that is already connected at another of its addresses.
            has_dialled_us || answered == Some(link.remote)
        })
    }

    /// Ports known to be used by peers of this cluster: the local one, those of direct peers, and
    /// those where peers have answered.
    #[must_use]
    pub(crate) fn ports(&self, links: &[OpenConnection]) -> BTreeSet<u16> {
        let direct = self.direct.iter().map(|d| self.address(d).port());
        let dialled = links.iter().filter(|l| l.outbound).map(|l| l.addr.port());
        direct.chain(dialled).chain([self.port]).collect()
    }
}

/// Returns the error for a reached connection limit (wire.md 2.8).
#[must_use]
pub(crate) fn limit_reached(limit: usize) -> ConnectionError {
    ConnectionError::new(
        ErrorKind::Limit,
        format!("Connection limit reached ({limit})"),
    )
}

/// Returns the address at which to dial a peer, given the address that another peer has `recorded`
/// for its connection (wire.md 5.1). Loopback and link-local addresses and unknown ports are
/// rejected, so that other peers cannot make this host connect to arbitrary services.
#[must_use]
pub(crate) fn dialable_address(
    recorded: &str,
    they_dialled: bool,
    own_port: u16,
    ports: &BTreeSet<u16>,
) -> Option<SocketAddr> {
    let addr = canonical(recorded.parse().ok()?);
    let port = if they_dialled { addr.port() } else { own_port };
    (is_plausible(addr.ip()) && ports.contains(&port)).then(|| SocketAddr::new(addr.ip(), port))
}

/// Returns whether an address can belong to one other host.
pub(crate) fn is_plausible(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(ip) => {
            let is_host_local = ip.is_loopback() || ip.is_link_local();
            !is_host_local && ip.octets()[0] != 0 && !ip.is_broadcast() && !ip.is_multicast()
        }
        IpAddr::V6(ip) => {
            let is_host_local = ip.is_loopback() || ip.is_unicast_link_local();
            !is_host_local && !ip.is_unspecified() && !ip.is_multicast()
        }
    }
}

#[cfg(test)]
#[path = "targets_tests.rs"]
mod tests;
