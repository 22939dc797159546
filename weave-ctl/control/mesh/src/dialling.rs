//! Choice of the addresses to dial (wire.md 5.2, 5.3).
//!
//! The first candidate address of each peer is a target with a retry schedule. After each attempt
//! there, the peer's *alternatives* are tried one by one, until it is connected.
//!
//! Lost peers are also *polled* at a constant rate, with a single SYN, so that a long partition
//! heals as fast as a short one. Dialling only when traffic is waiting would not be enough: the
//! traffic may be on the side that cannot dial, or may never start because the DNS name has
//! expired.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::time::Duration;

use weave_types::Now;
use weave_types::name::PeerName;
use weave_types::socket_address::is_link_local;

use super::ConnId;
use super::candidates::Reported;
use super::core::{Mesh, MeshCall, MeshOutput};
use super::neighbours::MAX_NEIGHBOURS;
use super::reconcile::Checksum;
use super::targets::{DialEffort, MAX_DISCOVERED, OpenConnection};
use super::token_bucket::{RefillRate, TokenBucket};

/// How long to wait for an attempt before also dialling the peer's next address. It is long enough
/// for a handshake, because a second connection to the same peer would displace the first.
const HEAD_START: Duration = Duration::from_secs(1);
/// Rate limit for dialling alternative addresses. They come from gossip, so any peer could have
/// made them up.
const ALTERNATIVE_RATE: RefillRate = RefillRate {
    burst: 32,
    every: Duration::from_secs(1),
};
/// Every this many rounds through a peer's alternative addresses, the attempts use the full
/// timeout, so that a slow or lossy path also gets a chance.
const FULL_ROUND_EVERY: u32 = 4;
/// Interval at which lost peers are polled.
const POLL_INTERVAL: Duration = Duration::from_secs(6);

/// Progress through the addresses of one peer without a connection.
#[derive(Debug, Default)]
struct DialRound {
    /// All candidates, beginning with the target.
    addresses: Vec<SocketAddr>,
    untried: VecDeque<SocketAddr>,
    /// End of the head start of the latest attempt.
    next_at: Now,
    /// Number of earlier rounds since the latest new address.
    repeats: u32,
}

/// State for dialling alternative addresses and polling lost peers. The retry schedule of each
/// peer's first address is in `DialTargets`.
#[derive(Debug, Default)]
pub(super) struct DialState {
    rounds: BTreeMap<PeerName, DialRound>,
    alternatives: TokenBucket,
    /// Time before which the rate limit allows no alternative.
    paused_until: Now,
    /// Addresses that are not worth dialling, because they lead to an existing connection's peer,
    /// or (`None`) back to this host.
    pub(super) taken: BTreeMap<SocketAddr, Option<ConnId>>,
    /// Dial targets that other peers report being connected to. A failure to reach one of these is
    /// shown to the user, unlike a failure at a guessed address.
    pub(super) reported: BTreeSet<SocketAddr>,
    /// Checksum of the topology when the address book was last brought up to date.
    pub(super) remembered_topology: Option<Checksum>,
    poll_at: Option<Now>,
    polls: usize,
}

impl DialState {
    /// Time at which the next alternative or poll is due.
    pub(super) fn next_deadline(&self) -> Option<Now> {
        let open = self
            .rounds
            .values()
            .filter(|round| !round.untried.is_empty());
        let due = open.map(|round| round.next_at.max(self.paused_until));
        due.chain(self.poll_at).min()
    }
}

impl Mesh {
    /// Returns how long the running attempt at an address may wait for TCP.
    #[must_use]
    pub fn dial_effort(&self, target: SocketAddr) -> DialEffort {
        self.targets.effort(target)
    }

    /// Records which process has answered at an address, once its connection is admitted or
    /// refused.
    pub(super) fn record_responder(&mut self, target: SocketAddr, peer: PeerName, uid: u64) {
        if let Some(round) = self.dialling.rounds.get_mut(&peer) {
            round.untried.clear();
        }
        let conn = self.connections.id_of(peer);
        if (conn.is_some() || uid == self.config.uid) && self.dialling.taken.len() < MAX_DISCOVERED
        {
            self.dialling.taken.insert(target, conn);
        }
    }

    /// Updates the dial targets and dials those that are due.
    pub(super) fn refresh_targets(&mut self, call: &MeshCall<'_>) {
        self.timers.dial = None;
        let connections = &self.connections;
        self.dialling
            .taken
            .retain(|_, conn| conn.is_none_or(|conn| connections.contains(conn)));

        let links = self.links();
        let ports = self.targets.ports(&links);
        self.choose_neighbours(call.now);
        let lost = self.choose_absent(call.now);
        let mut reported = Reported::new();
        if self.config.discovery && self.targets.room(links.len()) > 0 {
            reported = self.reported_addresses(&ports);
        }

        // Copying a large topology to the address book is expensive. Once the book has a few peers,
        // leave that to the periodic gossip timer.
        if !self.peers.is_partial() || self.address_book.names().len() < MAX_NEIGHBOURS {
            self.remember_addresses(&reported, &ports, call.unix_now);
        }

        let wanted = self.wanted_peers(&links, &reported, &lost, &ports);
        let mut discovered = BTreeSet::new();
        let mut remembered = BTreeSet::new();
        for (peer, addresses) in &wanted {
            if reported.contains_key(peer) {
                discovered.extend(addresses.first().copied());
            } else {
                remembered.extend(addresses.first().copied());
            }
        }
        remembered.retain(|address| !discovered.contains(address));

        // In a partial mesh, a failure is worth reporting only for peers that traffic needs.
        reported
            .retain(|peer, _| !self.peers.is_partial() || self.neighbours.needed.contains(peer));
        let reported = reported.into_values().flatten();
        self.dialling.reported = reported
            .filter(|address| discovered.contains(address))
            .collect();

        self.targets.remember(call.now, remembered, &links);
        let dialled = self
            .targets
            .refresh(call.now, &links, discovered, &mut self.rng);
        self.update_rounds(call.now, wanted, &dialled);

        self.out.extend(
            dialled
                .into_iter()
                .map(|target| MeshOutput::Dial { target }),
        );
        self.dial_alternatives(call.now);
        self.poll_lost_peers(call.now, &lost);
    }

    /// Returns the reported and the lost peers, each with the addresses that are worth dialling.
    fn wanted_peers(
        &self,
        links: &[OpenConnection],
        reported: &Reported,
        lost: &[PeerName],
        ports: &BTreeSet<u16>,
    ) -> BTreeMap<PeerName, Vec<SocketAddr>> {
        let mut wanted = BTreeMap::new();
        if !self.config.discovery {
            return wanted;
        }
        let in_use: BTreeSet<_> = links
            .iter()
            .map(|link| self.listen_address(link.addr, link.outbound))
            .collect();

        for &peer in lost.iter().chain(reported.keys()) {
            let reported = reported.get(&peer);
            let mut addresses = self.candidates(peer, reported, ports);
            // Skip the addresses of neighbours, which may be the same host under a new name. Keep
            // reported ones, because peers behind one NAT router do share an address.
            addresses.retain(|address| {
                !in_use.contains(address) || reported.is_some_and(|all| all.contains(address))
            });
            addresses.retain(|address| !self.dialling.taken.contains_key(address));
            // Skip link-local addresses. They need an interface index, which is not remembered
            // because it can change after a reboot.
            addresses.retain(|address| {
                !is_link_local(address.ip()) && self.targets.has_family_of(*address, links)
            });
            wanted.insert(peer, addresses);
        }

        wanted
    }

    /// Starts a round for each peer whose target has just been dialled, or that has a new address
    /// after a failure.
    fn update_rounds(
        &mut self,
        now: Now,
        wanted: BTreeMap<PeerName, Vec<SocketAddr>>,
        dialled: &[SocketAddr],
    ) {
        let mut earlier = std::mem::take(&mut self.dialling.rounds);
        for (peer, addresses) in wanted {
            let Some((target, alternatives)) = addresses.split_first() else {
                continue;
            };
            let mut round = earlier.remove(&peer).unwrap_or_default();
            round
                .untried
                .retain(|address| alternatives.contains(address));

            let has_new_address = alternatives
                .iter()
                .any(|address| !round.addresses.contains(address));
            let is_dialled = dialled.contains(target);
            if is_dialled || (has_new_address && self.targets.is_silent(*target)) {
                if round.untried.is_empty() {
                    round.next_at = now + HEAD_START;
                }
                // Append to an unfinished round instead of restarting it. Otherwise frequent
                // retries would never reach the last address.
                for address in alternatives {
                    if !round.untried.contains(address) {
                        round.untried.push_back(*address);
                    }
                }
                round.repeats = if has_new_address {
                    0
                } else {
                    round.repeats.wrapping_add(1)
                };
            }

            round.addresses = addresses;
            self.dialling.rounds.insert(peer, round);
        }
    }

    fn dial_alternatives(&mut self, now: Now) {
        let mut rounds: Vec<_> = self.dialling.rounds.values_mut().collect();
        rounds.retain(|round| !round.untried.is_empty());
        rounds.sort_by_key(|round| round.next_at);

        for round in rounds {
            let is_busy = round
                .addresses
                .iter()
                .any(|address| self.targets.is_attempting(*address));
            if is_busy && now < round.next_at {
                continue;
            }

            // Skip addresses that are dial targets themselves, because those have their own retry
            // schedule.
            round
                .untried
                .retain(|address| !self.targets.contains(*address));
            let Some(&target) = round.untried.front() else {
                continue;
            };

            if !self.dialling.alternatives.take(now, ALTERNATIVE_RATE) {
                self.dialling.paused_until = now + ALTERNATIVE_RATE.every;
                return;
            }

            round.untried.pop_front();
            round.next_at = now + HEAD_START;
            let effort = match round.repeats % FULL_ROUND_EVERY {
                0 => DialEffort::Full,
                _ => DialEffort::Brief,
            };
            self.targets.attempt_once(now, target, effort);
            self.out.push(MeshOutput::Dial { target });
        }
    }

    /// Polls the most recently lost peer, and one of the other lost peers in rotation. Polls only
    /// addresses that this host has dialled successfully before. One end of every lost connection
    /// has such an address, and no polls are wasted on hosts behind NAT.
    fn poll_lost_peers(&mut self, now: Now, lost: &[PeerName]) {
        let mut addresses: Vec<_> = lost
            .iter()
            .filter_map(|peer| self.address_book.get(*peer)?.dialled)
            .collect();
        addresses.retain(|address| self.targets.may_poll(*address));
        let Some((latest, others)) = addresses.split_first() else {
            self.dialling.poll_at = None;
            return;
        };

        let poll_at = *self.dialling.poll_at.get_or_insert(now + POLL_INTERVAL);
        if now < poll_at {
            return;
        }
        self.dialling.poll_at = Some(now + POLL_INTERVAL);
        self.dialling.polls = self.dialling.polls.wrapping_add(1);

        let other = others.get(self.dialling.polls % others.len().max(1));
        for &target in std::iter::once(latest).chain(other) {
            if !self.targets.is_attempting(target) {
                self.targets.attempt_once(now, target, DialEffort::Brief);
                self.out.push(MeshOutput::Dial { target });
            }
        }
    }
}
