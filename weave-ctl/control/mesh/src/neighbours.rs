//! Choice of neighbours: all peers in a small cluster, a few in a large one (wire.md 5.5).
//!
//! A peer of a *partial mesh* dials random peers while it has fewer than [`MIN_NEIGHBOURS`], and
//! otherwise only those whose traffic needs a connection. The result is a random graph, which has
//! short paths and stays connected when many peers fail. `pruning` ends surplus connections.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use rand::seq::{IteratorRandom, SliceRandom};
use weave_types::Now;
use weave_types::name::PeerName;

use super::core::{Mesh, MeshOutput};
use super::peers::MAX_PEERS;
use super::pruning::SETTLED_AFTER;
use super::summary::PeerSummary;
use super::udp::TOPOLOGY_ADDRESS;

/// Number of neighbours below which a peer of a partial mesh dials further ones.
pub const MIN_NEIGHBOURS: usize = 4;
/// Number of neighbours above which a peer closes some connections. Those that traffic needs don't
/// count.
pub const MAX_NEIGHBOURS: usize = 8;
/// Time between drawing the first two samples of peers to dial. It doubles with each further
/// sample.
const FIRST_INTERVAL: Duration = Duration::from_secs(1);
/// Longest time between samples of neighbours. A peer that can reach only a few others never stops
/// looking.
const LONGEST_NEIGHBOUR_INTERVAL: Duration = Duration::from_secs(300);
/// Longest time between samples of absent peers.
const LONGEST_SEARCH_INTERVAL: Duration = Duration::from_secs(60);
/// Longest time for which a sample is dialled. It suffices for hole punching.
const SAMPLE_LIFETIME: Duration = Duration::from_secs(20);

/// Small random sample of the possible dial targets. A new sample is drawn at growing intervals.
#[derive(Debug, Default)]
struct DialSample {
    peers: BTreeSet<PeerName>,
    direct: BTreeSet<SocketAddr>,
    expires: Now,
    /// Time of the next draw; `None` before the first.
    next_at: Option<Now>,
    draws: u32,
}

impl DialSample {
    /// Empties an expired sample. Returns whether the next one should be drawn now.
    fn advance(&mut self, now: Now, longest: Duration) -> bool {
        let is_due = self.next_at.is_none_or(|at| at <= now);
        if is_due || self.expires <= now {
            self.peers.clear();
            self.direct.clear();
        }

        if is_due {
            let interval = FIRST_INTERVAL.saturating_mul(2_u32.saturating_pow(self.draws));
            self.next_at = Some(now + interval.min(longest));
            self.expires = now + SAMPLE_LIFETIME;
            self.draws = self.draws.wrapping_add(1);
        }

        is_due
    }

    fn next_deadline(&self) -> Option<Now> {
        let is_empty = self.peers.is_empty() && self.direct.is_empty();
        self.next_at
            .map(|at| if is_empty { at } else { at.min(self.expires) })
    }

    /// Ends the back-off.
    fn hurry(&mut self, now: Now) {
        self.draws = 0;
        self.next_at = self.next_at.map(|at| at.min(now + FIRST_INTERVAL));
    }
}

/// The peers that a host in a partial mesh currently wants as neighbours.
#[derive(Debug, Default)]
pub(super) struct NeighbourSelection {
    /// Peers whose traffic needs a connection.
    pub(super) needed: BTreeSet<PeerName>,
    /// Peers in the topology that are dialled because this host has too few neighbours.
    chosen: DialSample,
    /// Remembered and direct peers that are dialled because they are missing from the topology.
    sought: DialSample,
}

impl NeighbourSelection {
    /// Time at which a sample changes.
    pub(super) fn next_deadline(&self) -> Option<Now> {
        let deadlines = [self.chosen.next_deadline(), self.sought.next_deadline()];
        deadlines.into_iter().flatten().min()
    }

    /// Draws new samples soon, because a connection was lost or the host's network has changed.
    pub(super) fn hurry(&mut self, now: Now) {
        self.chosen.hurry(now);
        self.sought.hurry(now);
    }

    /// Peers of the topology with which a partial mesh wants a connection.
    pub(super) fn wanted(&self) -> impl Iterator<Item = PeerName> {
        self.needed.union(&self.chosen.peers).copied()
    }

    pub(super) fn wants(&self, peer: PeerName) -> bool {
        self.needed.contains(&peer) || self.chosen.peers.contains(&peer)
    }

    /// Adds a direct peer that the user has just named to the sample.
    pub(super) fn seek(&mut self, now: Now, address: SocketAddr) {
        self.sought.direct.insert(address);
        self.sought.expires = now + SAMPLE_LIFETIME;
        self.sought.next_at = Some(self.sought.expires);
    }
}

/// Returns the number of peers that have dialled this one by TCP.
fn accepted(peer: &PeerSummary) -> usize {
    let links = peer.connections.iter();
    links
        .filter(|link| !link.outbound && link.remote_addr != TOPOLOGY_ADDRESS)
        .count()
}

impl Mesh {
    /// Publishes the largest cluster size for which this peer wants a full mesh. The highest limit
    /// in the cluster applies. A peer that publishes no limit, such as Weave Net, keeps the mesh
    /// full at any size. Must be called before the first input.
    pub fn set_full_mesh_limit(&mut self, limit: usize) {
        let limit = u32::try_from(limit).unwrap_or(u32::MAX);
        self.peers
            .change_own(|own| own.full_mesh_limit = Some(limit));
    }

    /// Returns whether each peer connects to only a few others, and floods share one spanning tree.
    /// It depends on the topology alone, and changes with [`MeshOutput::RoutesChanged`].
    #[must_use]
    pub fn is_partial(&self) -> bool {
        self.routes.is_partial()
    }

    /// Sets whether the traffic with a peer needs a connection, which a partial mesh then dials and
    /// keeps.
    pub fn set_needed(&mut self, now: Now, peer: PeerName, is_needed: bool) {
        let needed = &mut self.neighbours.needed;
        let has_changed = if is_needed {
            needed.len() < MAX_PEERS && needed.insert(peer)
        } else {
            needed.remove(&peer)
        };

        if has_changed && self.peers.is_partial() {
            self.timers.dial = Some(now);
        }
    }

    /// Chooses peers to dial if a partial mesh has too few neighbours.
    pub(super) fn choose_neighbours(&mut self, now: Now) {
        let count = self.connections.len();

        // Many hosts join through the same entry host, which can close only connections to hosts
        // that have enough other neighbours. So look for one extra neighbour while a connection to
        // a direct peer is new.
        let has_entry = self.connections.values().any(|c| {
            now < c.added_at + SETTLED_AFTER
                && c.dialled
                    .is_some_and(|target| self.targets.is_direct(target))
        });
        let entries = usize::from(has_entry);
        let missing = (MIN_NEIGHBOURS + entries).saturating_sub(count);
        let missing = missing.min(self.targets.room(count));
        if missing == 0 || !self.peers.is_partial() || !self.config.discovery {
            self.neighbours.chosen = DialSample::default();
            return;
        }

        let earlier = self.neighbours.chosen.peers.clone();
        if self
            .neighbours
            .chosen
            .advance(now, LONGEST_NEIGHBOUR_INTERVAL)
        {
            let mut candidates: Vec<_> = self
                .peers
                .iter()
                .filter(|peer| {
                    peer.name != self.config.name && self.connections.id_of(peer.name).is_none()
                })
                .collect();
            candidates.shuffle(&mut self.rng);

            // Most peers may be unreachable behind NAT, so every second sample prefers peers that
            // are known to accept connections.
            if self.neighbours.chosen.draws.is_multiple_of(2) {
                candidates.sort_by_cached_key(|peer| Reverse(accepted(peer).min(MAX_NEIGHBOURS)));
            } else {
                candidates.sort_by_key(|peer| peer.connections.len() >= MAX_NEIGHBOURS);
            }

            let names = candidates.iter().map(|peer| peer.name);
            self.neighbours.chosen.peers = names.take(missing).collect();
        }

        // Dial the first sample over TCP only, which usually succeeds. For later samples, also
        // start UDP hole punching.
        if self.neighbours.chosen.draws > 1 && self.neighbours.chosen.peers != earlier {
            self.out.push(MeshOutput::WantedChanged);
            self.udp.deadline = Some(now);
        }
    }

    /// Returns the lost peers to dial, the latest loss first, and decides which direct peers are
    /// dialled.
    ///
    /// In a large cluster, only former neighbours and a random sample are dialled. The sample is
    /// drawn from all remembered peers before those that are present are filtered out. This keeps
    /// the whole cluster from dialling a single peer that restarts.
    pub(super) fn choose_absent(&mut self, now: Now) -> Vec<PeerName> {
        let mut lost: Vec<_> = self
            .address_book
            .absent(|name| self.peers.get(name).is_some())
            .collect();
        lost.sort_by_key(|peer| Reverse((peer.lost.is_none(), peer.seen)));

        let limit = self.peers.full_mesh_limit();
        let is_large = self.peers.len() + lost.len() > limit;
        let has_many_direct =
            self.config.discovery && self.targets.direct_addresses().count() > limit;

        let sought = &mut self.neighbours.sought;
        if !is_large || (lost.is_empty() && !has_many_direct) {
            *sought = DialSample::default();
        } else if sought.advance(now, LONGEST_SEARCH_INTERVAL) {
            sought.peers = self
                .address_book
                .names()
                .sample(&mut self.rng, MIN_NEIGHBOURS)
                .into_iter()
                .collect();
            let direct = self.targets.direct_addresses();
            sought.direct = direct
                .sample(&mut self.rng, MIN_NEIGHBOURS)
                .into_iter()
                .collect();
            for address in self.peers.iter().flat_map(|peer| &peer.addresses) {
                sought.direct.remove(address);
            }
        }

        if is_large {
            let dialled = lost.iter().filter(|peer| peer.dialled.is_some());
            let latest: Vec<_> = dialled.map(|peer| peer.name).take(MIN_NEIGHBOURS).collect();
            lost.retain(|peer| latest.contains(&peer.name) || sought.peers.contains(&peer.name));
        }

        self.targets.is_pacing_direct = has_many_direct;
        self.targets.resting.clear();
        if self.config.discovery && self.peers.is_partial() {
            self.targets.resting = self
                .targets
                .direct_addresses()
                .filter(|address| {
                    self.targets
                        .answered_at(*address)
                        .is_some_and(|name| self.peers.get(name).is_some())
                        || (has_many_direct && !sought.direct.contains(address))
                })
                .collect();
        }

        lost.iter().map(|peer| peer.name).collect()
    }
}
