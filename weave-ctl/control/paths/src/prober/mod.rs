//! A peer's table of paths, and the `Prober` that tests them all in the same way (wire.md 14.4).
//! The prober only decides when to probe. Its caller sends each `ProbeRequest`.
//!
//! # States
//! A path is *validating* until its first reply, and then *working*. Lost probes make it *blocked*
//! if it has never worked, and *failed* otherwise. Any reply makes it work again.
//!
//! # Invariants
//! - A timeout alone never counts a probe as lost. The peer must first have answered two later
//!   probes in sequence, on any path, much as in RACK (RFC 8985). A busy or restarting daemon
//!   therefore causes no fallback while its kernel may still be forwarding.
//! - Without traffic, only the paths in use and the paths that are down are probed. Probes on a
//!   path that is down become less and less frequent.

mod mtu_search;
mod path;
pub(crate) mod quality;
#[cfg(test)]
mod tests;
mod traffic;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use weave_mesh::secrets::SecretSource;
use weave_types::Now;
use weave_types::path_table::PathHealth;

pub(crate) use self::path::{PathId, ProbedPath};
use self::traffic::{DueProbe, TrafficWatch};
use crate::clock::DeadlineClock;
use crate::gatherer::MAX_CANDIDATES;
use crate::{TrafficSample, TrafficSource};

/// Maximum number of UDP addresses in a table. There is room for the candidates of one
/// hole-punching attempt, plus a few source addresses of incoming probes.
const MAX_ADDRESSES: usize = 2 * MAX_CANDIDATES + 4;
/// Number of bits in the nonce of a probe.
pub(crate) const NONCE_BITS: u32 = 22;
/// Shortest interval at which probes are repeated.
const INTERVAL: Duration = Duration::from_millis(200);
/// Longest interval while frames wait for a path.
const URGENT_INTERVAL: Duration = Duration::from_secs(2);
/// Probe interval on an idle path. It keeps NAT mappings alive, which last at least 30 s.
pub(crate) const KEEPALIVE: Duration = Duration::from_secs(25);
/// Shortest probe interval on a path that is down.
const MIN_RETRY: Duration = Duration::from_secs(1);
/// Longest probe interval on a path that is down, while there is traffic for the peer.
const MAX_ACTIVE_RETRY: Duration = Duration::from_secs(30);
/// Longest probe interval on a path that is down, while the peer is idle.
const MAX_IDLE_RETRY: Duration = Duration::from_secs(300);
/// Time after the latest frame for which a peer counts as active.
const ACTIVE: Duration = Duration::from_secs(10);
/// If all paths are silent for this long, the probes lost meanwhile do not count against any of
/// them.
const OUTAGE: Duration = Duration::from_secs(1);

/// The paths that are in use.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct PathsInUse {
    /// Path of the containers' frames.
    pub(crate) frames: Option<PathId>,
    /// Path for everything that sleeve sends, including fragments relayed for other hosts.
    pub(crate) sleeve: Option<PathId>,
    /// Best direct UDP path.
    pub(crate) direct: Option<PathId>,
}

impl PathsInUse {
    /// Returns whether a path gets keepalive probes. Floods use plain VXLAN even with stack bypass,
    /// so its probes cover both.
    fn keeps_alive(&self, id: PathId) -> bool {
        match id {
            PathId::Bypass => false,
            PathId::Vxlan => matches!(self.frames, Some(PathId::Bypass | PathId::Vxlan)),
            _ => self.contains(id),
        }
    }

    fn contains(&self, id: PathId) -> bool {
        [self.frames, self.sleeve, self.direct].contains(&Some(id))
    }

    fn kernel(&self) -> Option<PathId> {
        self.frames.filter(|id| id.is_kernel())
    }
}

/// Probe that the caller has to send.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ProbeRequest {
    pub(crate) path: PathId,
    pub(crate) nonce: u32,
    /// Inner packet size that the probe tests, in bytes; 0 for a minimal probe.
    pub(crate) size: u16,
}

/// An answered probe. It proves that the peer was responsive, so that earlier unanswered probes can
/// be counted as lost.
#[derive(Debug, Clone, Copy)]
struct WitnessProbe {
    sent_at: Now,
    answered_at: Now,
}

/// Paths to one peer.
#[derive(Debug)]
pub(crate) struct Prober {
    paths: BTreeMap<PathId, ProbedPath>,
    pub(crate) in_use: PathsInUse,
    keepalive: Duration,
    witness: Option<WitnessProbe>,
    /// Time of the first probe after the latest reply.
    silent_since: Option<Now>,
    traffic_at: Option<Now>,
    kernel_traffic: TrafficWatch,
    sleeve_traffic: TrafficWatch,
}

impl Prober {
    /// Creates a table that contains only [`PathId::Mesh`]. The two ends use different values for
    /// `keepalive`, so that only the end with the shorter interval has to probe idle paths.
    pub(crate) fn new(now: Now, keepalive: Duration) -> Self {
        let mut mesh = ProbedPath::new(now);
        mesh.wanted_at = None;

        Self {
            paths: BTreeMap::from([(PathId::Mesh, mesh)]),
            in_use: PathsInUse::default(),
            keepalive,
            witness: None,
            silent_since: None,
            traffic_at: None,
            kernel_traffic: TrafficWatch::default(),
            sleeve_traffic: TrafficWatch::default(),
        }
    }

    pub(crate) fn get(&self, id: PathId) -> Option<&ProbedPath> {
        self.paths.get(&id)
    }

    pub(crate) fn get_mut(&mut self, id: PathId) -> Option<&mut ProbedPath> {
        self.paths.get_mut(&id)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (PathId, &ProbedPath)> {
        self.paths.iter().map(|(id, path)| (*id, path))
    }

    pub(crate) fn is_working(&self, id: PathId) -> bool {
        self.get(id).is_some_and(ProbedPath::is_working)
    }

    /// Adds a path, unless it is in the table. A new one is probed at once.
    pub(crate) fn insert(&mut self, now: Now, id: PathId) -> &mut ProbedPath {
        self.paths.entry(id).or_insert_with(|| ProbedPath::new(now))
    }

    /// Adds an address to the table. In a full table it replaces the one that has been silent
    /// longest.
    pub(crate) fn insert_address(&mut self, now: Now, address: SocketAddr) {
        let id = PathId::Udp(address);
        if self.get(id).is_some() {
            return;
        }

        if self.addresses().count() >= MAX_ADDRESSES {
            let worst = self
                .addresses()
                .filter(|(id, _)| Some(*id) != self.in_use.direct)
                .min_by_key(|(_, path)| (!path.is_guess, !path.is_down(), path.answered_at))
                .map(|(id, _)| id);
            self.remove_if(|id, _| Some(id) == worst);
        }

        self.insert(now, id);
    }

    /// Returns the paths that lead to a UDP address.
    fn addresses(&self) -> impl Iterator<Item = (PathId, &ProbedPath)> {
        self.iter().filter(|(id, _)| id.udp_address().is_some())
    }

    /// Returns the time of the latest probe to a guessed address that does not work.
    pub(crate) fn guessed_at(&self) -> Option<Now> {
        self.paths
            .values()
            .filter(|path| path.is_guess && !path.is_working())
            .map(|path| path.probed_at)
            .max()
    }

    pub(crate) fn remove_if(&mut self, is_unwanted: impl Fn(PathId, &ProbedPath) -> bool) {
        self.paths.retain(|id, path| !is_unwanted(*id, path));
    }

    pub(crate) fn is_active(&self, now: Now) -> bool {
        self.traffic_at.is_some_and(|at| now < at + ACTIVE)
    }

    /// Returns when the peer went silent: the time of the first probe since its last reply on any
    /// path.
    pub(crate) fn silent_since(&self) -> Option<Now> {
        self.silent_since
    }

    /// Probes a path now, and repeats the probe until it is answered.
    pub(crate) fn check(&mut self, now: Now, id: PathId) {
        if let Some(path) = self.get_mut(id) {
            path.want_probe(now);
        }
    }

    /// Probes the paths in use, because there is a sign that one of them may have failed.
    pub(crate) fn check_in_use(&mut self, now: Now) {
        for (id, path) in &mut self.paths {
            let is_used = self.in_use.keeps_alive(*id) || self.in_use.contains(*id);
            if is_used && path.awaited.is_none() {
                path.want_probe(now.max(path.probed_at + 2 * INTERVAL));
            }
        }
    }

    /// Probes all paths and forgets their losses, because something has changed that may affect any
    /// of them.
    pub(crate) fn check_all(&mut self, now: Now) {
        self.silent_since = None;
        for (id, path) in &mut self.paths {
            path.excuse_losses();
            path.down_since = now;
            if *id != PathId::Mesh && !(path.is_guess && path.is_down()) {
                path.want_probe(now);
            }
        }
    }

    /// Takes all paths out of use until they have answered a probe again.
    pub(crate) fn revalidate(&mut self) {
        self.in_use = PathsInUse::default();
        for path in self.paths.values_mut().filter(|path| path.is_working()) {
            path.revalidate();
        }
    }

    /// Measures all paths side by side, so that they can be ranked.
    pub(crate) fn survey(&mut self, samples: u32) {
        for (id, path) in &mut self.paths {
            if *id != PathId::Mesh && !path.is_down() {
                path.samples_needed = samples;
            }
        }
    }

    pub(crate) fn on_traffic(&mut self, now: Now, sample: &TrafficSample) {
        self.traffic_at = Some(now);
        match sample.source {
            TrafficSource::Kernel(_) => self.kernel_traffic.record(now, sample),
            TrafficSource::Sleeve(_) => self.sleeve_traffic.record(now, sample),
        }
    }

    /// Handles a hint that the MTU has shrunk. Anyone can forge an ICMP error, so the hint only
    /// triggers an earlier MTU test.
    pub(crate) fn on_too_big(&mut self) {
        self.sleeve_traffic.record_too_big();
    }

    /// Handles a probe of the peer.
    pub(crate) fn on_request(&mut self, now: Now, id: PathId) {
        let is_detour = id.relay().is_some() && self.in_use.sleeve.is_some_and(PathId::is_direct);
        if id == PathId::Mesh || is_detour {
            // A probe by this route means that the peer gets no replies on the direct path. Probe
            // from this end too, which may reopen a NAT mapping.
            self.check_in_use(now);
        } else if let Some(path) = self.get_mut(id) {
            let is_first = path.heard_at.replace(now).is_none();
            let is_doubted = !path.is_working() || path.is_suspect();
            if is_doubted && (is_first || path.probed_at + INTERVAL <= now) {
                path.want_probe(now);
            }
        }
    }

    /// Handles a reply, and returns the size of its probe; `None` if that path has sent no such
    /// probe.
    pub(crate) fn on_reply(&mut self, now: Now, id: PathId, nonce: u32) -> Option<u16> {
        let path = self.get_mut(id)?;
        let usual = path.quality.recent().unwrap_or_default();
        let probe = path.on_reply(now, nonce)?;

        let silence = now.saturating_sub(self.silent_since.take().unwrap_or(now));
        if silence > OUTAGE + 3 * usual {
            self.paths.values_mut().for_each(ProbedPath::excuse_losses);
        }

        if self
            .witness
            .is_some_and(|earlier| probe.sent_at < earlier.answered_at)
        {
            return Some(probe.size);
        }

        let witness = WitnessProbe {
            sent_at: probe.sent_at,
            answered_at: now,
        };
        if let Some(earlier) = self.witness.replace(witness) {
            for (id, path) in self.paths.range_mut(..PathId::Mesh) {
                path.count_losses(now, *id, earlier.sent_at);
            }
        }

        Some(probe.size)
    }

    /// Returns the probes that are due.
    pub(crate) fn poll(
        &mut self,
        clock: &mut DeadlineClock,
        secrets: &mut SecretSource,
    ) -> Vec<ProbeRequest> {
        let now = clock.now;
        if self.silent_since.is_some() && !self.is_reply_owed() {
            // The path with the unanswered probe has been removed. Probe the paths in use, because
            // only a reply resets `silent_since`.
            self.check_in_use(now);
        }

        self.follow_traffic(clock);
        self.call_witnesses(now);

        let mut requests = Vec::new();
        for id in self.due_paths(now) {
            let Some(path) = self.paths.get_mut(&id) else {
                continue;
            };

            let is_unproven = path.is_guess && path.health == PathHealth::Validating;
            if is_unproven && path.unanswered >= path::MAX_LOSSES && path.wanted_at.is_none() {
                path.give_up(now);
                continue;
            }

            if !is_unproven && !path.is_down() {
                self.silent_since.get_or_insert(now);
            }

            for size in path.start_round(now) {
                let nonce = u32::from_le_bytes(secrets.bytes()) >> (u32::BITS - NONCE_BITS);
                path.record_probe(nonce, size);
                requests.push(ProbeRequest {
                    path: id,
                    nonce,
                    size,
                });
            }
        }

        for at in self
            .iter()
            .filter_map(|(id, path)| self.due_at(now, id, path))
        {
            clock.wake_at(at);
        }

        requests
    }

    /// Returns whether any path that is not down is waiting for a reply.
    fn is_reply_owed(&self) -> bool {
        self.paths
            .values()
            .any(|path| !path.is_down() && path.is_awaiting_reply())
    }

    fn follow_traffic(&mut self, clock: &mut DeadlineClock) {
        let checks = [
            self.in_use.kernel().zip(self.kernel_traffic.poll(clock)),
            self.in_use.sleeve.zip(self.sleeve_traffic.poll(clock)),
        ];

        for (used, check) in checks.into_iter().flatten() {
            for (id, path) in &mut self.paths {
                let is_used = *id == used || (*id, used) == (PathId::Vxlan, PathId::Bypass);
                let is_limited = path.mtu.is_limited() && (id.is_kernel() || !path.is_guess);
                if check == DueProbe::FullSize && (is_used || is_limited) {
                    path.mtu.check();
                }
                if is_used && path.awaited.is_none() {
                    path.want_probe(clock.now);
                }
            }
        }
    }

    /// Probes other paths alongside a probe that is about to be repeated, because only their
    /// replies can show that it was lost.
    fn call_witnesses(&mut self, now: Now) {
        let mut needs_mesh = false;
        let mut needs_alternatives = false;
        let mut needs_sleeve_mtu = false;

        for id in self.due_paths(now) {
            let Some(path) = self.get(id) else { continue };
            let is_expected = path.is_working() || !(path.is_guess || path.is_down());
            if is_expected && path.unanswered > 0 && path.wanted_at.is_none() && id != PathId::Mesh
            {
                needs_mesh = true;
                needs_alternatives |= self.in_use.contains(id) && self.in_use.frames.is_some();
            }

            let has_small_mtu =
                path.mtu.is_suspect() || (path.mtu.is_limited() && path.mtu.is_testing());
            needs_sleeve_mtu |= id.is_kernel() && path.is_working() && has_small_mtu;
        }

        for (id, path) in &mut self.paths {
            let is_called = match id {
                PathId::Mesh => needs_mesh,
                _ => needs_alternatives && path.is_working(),
            };
            if is_called && path.awaited.is_none() {
                path.want_probe(now.max(path.probed_at + INTERVAL / 2));
            }

            // Test sleeve's MTU for comparison. Sleeve ignores ICMP errors, so the result shows
            // whether the kernel has believed a false one.
            if needs_sleeve_mtu && self.in_use.direct == Some(*id) {
                path.mtu.check();
            }
        }
    }

    fn due_paths(&self, now: Now) -> Vec<PathId> {
        self.iter()
            .filter(|(id, path)| self.due_at(now, *id, path).is_some_and(|at| at <= now))
            .map(|(id, _)| id)
            .collect()
    }

    fn due_at(&self, now: Now, id: PathId, path: &ProbedPath) -> Option<Now> {
        let scheduled = if path.is_down() {
            self.retry_interval(now, path)
                .map(|interval| path.probed_at + interval)
        } else if path.awaited.is_some() || path.samples_needed > 0 || path.mtu.is_testing() {
            Some(path.probed_at + self.repeat_interval(now, id, path))
        } else if self.in_use.keeps_alive(id) {
            path.heard_at.map(|at| at + self.keepalive)
        } else {
            None
        };

        scheduled.into_iter().chain(path.wanted_at).min()
    }

    /// Returns the interval between probe rounds on a path that is not down. It grows while the
    /// peer is silent, because the peer may be overloaded.
    fn repeat_interval(&self, now: Now, id: PathId, path: &ProbedPath) -> Duration {
        let round_trip = path
            .quality
            .recent()
            .or_else(|| self.paths.values().find_map(|other| other.quality.recent()))
            .unwrap_or_default();
        let base = (round_trip * 3 / 2).clamp(INTERVAL, URGENT_INTERVAL);

        let silence = path
            .probed_at
            .saturating_sub(self.silent_since.unwrap_or(path.probed_at));
        let longest = if self.is_active(now) {
            URGENT_INTERVAL
        } else {
            KEEPALIVE
        };

        let backoff = match id {
            // Back off quickly, because the mesh never counts as failed and seldom loses a message.
            PathId::Mesh => MIN_RETRY.saturating_mul(path.unanswered),
            _ if self.is_active(now) => silence / 4,
            _ => silence,
        };

        backoff.clamp(base, longest)
    }

    /// Returns the interval between probes on a path that is down.
    fn retry_interval(&self, now: Now, path: &ProbedPath) -> Option<Duration> {
        if path.is_guess {
            return None;
        }

        let downtime = path.probed_at.saturating_sub(path.down_since);
        let has_path = self.in_use.frames.is_some_and(|id| self.is_working(id));
        let (interval, longest) = match (self.is_active(now), has_path) {
            (true, true) => (downtime / 4, MAX_ACTIVE_RETRY),
            (true, false) => (downtime / 4, URGENT_INTERVAL),
            (false, true) => (downtime / 2, MAX_IDLE_RETRY),
            // Keep retrying fairly often. The peer may only look idle because frames without a path
            // are not counted as traffic.
            (false, false) => (downtime / 4, 4 * URGENT_INTERVAL),
        };

        Some(interval.clamp(MIN_RETRY, longest))
    }
}
