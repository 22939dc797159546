//! Simulation of DNS gossip on a bad network: lost, duplicated and late messages, partitions,
//! restarts, wrong clocks, and peers that gossip like Weave Net. Afterwards all peers must know
//! exactly the names that their owners have.
#![allow(clippy::unwrap_used, clippy::indexing_slicing)]

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv6Addr};
use std::time::Duration;

use proptest::prelude::*;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use weave_mesh::channel::{
    Channel, ChannelContext, GossipData, Neighbour, ReachablePeers, UnicastError,
};
use weave_mesh::reconcile::{Reconcile, Versions};
use weave_types::Now;
use weave_types::name::PeerName;

use super::entry::DnsEntryId;
use super::names::{NameFilter, Names, TOMBSTONE_LIFE};

pub(super) const UNIX: i64 = 1_600_000_000;
const CONTAINERS: [&str; 3] = ["c1", "c2#ns=", "weave:extern"];
const NAMES: [&str; 4] = ["one", "One", "two", "a.sub"];

pub(super) fn peer(n: usize) -> PeerName {
    PeerName::from_u64(n as u64 + 1).unwrap()
}

#[derive(Default)]
pub(super) struct FakeContext {
    pub(crate) now: Now,
    pub(crate) unix: i64,
    pub(crate) known: BTreeSet<PeerName>,
    pub(crate) neighbour: Option<Neighbour>,
    pub(crate) broadcasts: Vec<GossipData>,
    pub(crate) gossip: Vec<GossipData>,
}

impl ChannelContext for FakeContext {
    fn now(&self) -> Now {
        self.now
    }
    fn unix_now(&self) -> i64 {
        self.unix
    }
    fn is_known(&self, peer: PeerName) -> bool {
        self.known.contains(&peer)
    }
    fn nickname(&self, _: PeerName) -> Option<String> {
        None
    }
    fn active_targets(&self) -> usize {
        0
    }
    fn membership(&self) -> ReachablePeers {
        ReachablePeers {
            peers: self.known.clone(),
            ..ReachablePeers::default()
        }
    }
    fn neighbour(&self) -> Option<Neighbour> {
        self.neighbour
    }
    fn unicast(&mut self, to: PeerName, _: Vec<u8>) -> Result<(), UnicastError> {
        Err(UnicastError::NoRoute(to))
    }
    fn broadcast(&mut self, data: GossipData) {
        self.broadcasts.push(data);
    }
    fn gossip(&mut self, data: GossipData) {
        self.gossip.push(data);
    }
}

#[derive(Clone, Copy, PartialEq)]
enum DnsMessageKind {
    Gossip,
    Broadcast,
    Records,
}

#[derive(Clone)]
struct PendingDnsMessage {
    from: usize,
    to: usize,
    kind: DnsMessageKind,
    payload: Vec<u8>,
}

struct SimulatedDnsPeer {
    names: Names,
    is_weave_net: bool,
    /// Offset of the peer's clock from the right time, in seconds; positive if the clock is ahead.
    skew: i64,
    group: u8,
    known: BTreeSet<PeerName>,
    removed: bool,
    /// Start time of the peer's process.
    since: Now,
}

/// Expected names: peer, container, address and name.
type Model = BTreeSet<(usize, &'static str, IpAddr, &'static str)>;

/// Returns the origin, container, address and name of an entry.
fn describe(id: &DnsEntryId) -> (PeerName, String, IpAddr, String) {
    (
        id.origin(),
        id.marked_container().to_owned(),
        id.ip(),
        id.hostname().to_owned(),
    )
}

struct DnsSimulation {
    rng: SmallRng,
    now: Now,
    peers: Vec<SimulatedDnsPeer>,
    messages: Vec<PendingDnsMessage>,
    model: Model,
    chaos: bool,
}

impl DnsSimulation {
    fn new(seed: u64) -> Self {
        let mut rng = SmallRng::seed_from_u64(seed);
        let count = rng.random_range(2..6);
        let all: BTreeSet<PeerName> = (0..count).map(peer).collect();
        let weave_net_flags: Vec<bool> = (0..count).map(|_| rng.random_bool(0.2)).collect();

        // Weave Net's messages carry no age for a tombstone. The age follows from the clocks, which
        // must therefore roughly agree.
        let max_skew = if weave_net_flags.contains(&true) {
            400
        } else {
            7200
        };
        let peers = weave_net_flags
            .iter()
            .enumerate()
            .map(|(n, &is_weave_net)| SimulatedDnsPeer {
                names: Names::new(peer(n), "weave.local"),
                is_weave_net,
                skew: rng.random_range(-max_skew..=max_skew),
                group: 0,
                known: all.clone(),
                removed: false,
                since: Now::ZERO,
            });
        let peers = peers.collect();

        Self {
            rng,
            now: Now::ZERO,
            peers,
            messages: Vec::new(),
            model: Model::new(),
            chaos: true,
        }
    }

    /// Runs one step of a peer and sends the resulting messages.
    fn run_step(
        &mut self,
        n: usize,
        from: Option<usize>,
        run_step: impl FnOnce(&mut Names, &mut FakeContext),
    ) {
        let neighbour = from.map(|from| Neighbour {
            name: peer(from),
            is_weave_net: self.peers[from].is_weave_net,
        });
        let at = &mut self.peers[n];
        if at.removed {
            return;
        }

        let unix = UNIX + at.skew + i64::try_from(self.now.as_secs()).unwrap();
        let mut out = FakeContext {
            now: self.now - at.since,
            unix,
            known: at.known.clone(),
            neighbour,
            ..FakeContext::default()
        };
        run_step(&mut at.names, &mut out);

        let sent = out
            .broadcasts
            .into_iter()
            .map(|data| (DnsMessageKind::Broadcast, data));
        let sent: Vec<(DnsMessageKind, GossipData)> = sent
            .chain(
                out.gossip
                    .into_iter()
                    .map(|data| (DnsMessageKind::Gossip, data)),
            )
            .collect();
        if sent.is_empty() {
            return;
        }

        let at = &mut self.peers[n];
        let group = at.group;
        let is_weave_net = at.is_weave_net;
        let keys = at.names.changed();
        for (kind, data) in sent {
            for to in 0..self.peers.len() {
                if to == n || self.peers[to].group != group {
                    continue;
                }

                // Announcement, request and reply in one step.
                let mut wanted: Versions =
                    keys.iter().map(|key| (*key, Default::default())).collect();
                let (kind, payload) = if is_weave_net || self.peers[to].is_weave_net {
                    (kind, self.peers[n].names.encode(unix, &data))
                } else {
                    (
                        DnsMessageKind::Records,
                        self.peers[n].names.records(&mut wanted, usize::MAX),
                    )
                };

                if !payload.is_empty() {
                    self.send(PendingDnsMessage {
                        from: n,
                        to,
                        kind,
                        payload,
                    });
                }
            }
        }
    }

    fn send(&mut self, message: PendingDnsMessage) {
        if self.chaos && self.rng.random_bool(0.2) {
            return;
        }
        if self.chaos && self.rng.random_bool(0.1) {
            self.messages.push(message.clone());
        }
        self.messages.push(message);
    }

    /// Delivers a random pending message. Returns false if there is none.
    fn deliver(&mut self) -> bool {
        if self.messages.is_empty() {
            return false;
        }

        let at = self.rng.random_range(0..self.messages.len());
        let PendingDnsMessage {
            from,
            to,
            kind,
            payload,
        } = self.messages.swap_remove(at);

        if self.peers[from].group == self.peers[to].group {
            self.run_step(to, Some(from), |names, out| match kind {
                DnsMessageKind::Gossip => drop(names.on_gossip(out, &payload).unwrap()),
                DnsMessageKind::Broadcast => {
                    drop(names.on_broadcast(out, peer(from), &payload).unwrap())
                }
                DnsMessageKind::Records => drop(names.apply(out, peer(from), &payload)),
            });
        }
        true
    }

    /// Exchanges the state of two neighbours, as happens every 30 s.
    fn exchange(&mut self, a: usize, b: usize) {
        if a == b
            || self.peers[a].group != self.peers[b].group
            || self.peers[a].removed
            || self.peers[b].removed
        {
            return;
        }

        for (from, to) in [(a, b), (b, a)] {
            let (kind, payload) = if self.peers[a].is_weave_net || self.peers[b].is_weave_net {
                let unix =
                    UNIX + self.peers[from].skew + i64::try_from(self.now.as_secs()).unwrap();
                let names = &mut self.peers[from].names;
                let data = names.full_state(&mut FakeContext::default()).unwrap();
                (DnsMessageKind::Gossip, names.encode(unix, &data))
            } else {
                let has = self.peers[to].names.versions();
                let names = &mut self.peers[from].names;
                let mut lacks = names.versions();
                lacks.retain(|key, version| {
                    version.is_newer_than(has.get(key).copied(), super::entry::MAX_VERSION)
                });
                (
                    DnsMessageKind::Records,
                    names.records(&mut lacks, usize::MAX),
                )
            };

            if !payload.is_empty() {
                self.send(PendingDnsMessage {
                    from,
                    to,
                    kind,
                    payload,
                });
            }
        }
    }

    fn register(&mut self, n: usize) {
        let container = CONTAINERS[self.rng.random_range(0..CONTAINERS.len())];
        let addrs: [IpAddr; 2] = [[10, 0, 0, 1].into(), Ipv6Addr::LOCALHOST.into()];
        let addr = addrs[self.rng.random_range(0..addrs.len())];
        let name = NAMES[self.rng.random_range(0..NAMES.len())];
        if self.peers[n].removed {
            return;
        }

        let full = format!("{name}.weave.local");
        self.run_step(n, None, |names, out| {
            names.register(out, container, addr, &full).unwrap()
        });
        self.model.insert((n, container, addr, name));
    }

    fn remove(&mut self, n: usize) {
        let container = CONTAINERS[self.rng.random_range(0..CONTAINERS.len())];
        let name = NAMES[self.rng.random_range(0..NAMES.len())];
        let by_name = self.rng.random_bool(0.5);

        let filter = NameFilter {
            container: Some(crate::entry::NameScope::split(container).0.into()),
            name: by_name.then(|| format!("{name}.weave.local")),
            addr: None,
        };

        self.run_step(n, None, |names, out| {
            names.remove(out, &filter);
        });
        self.model
            .retain(|(m, c, _, h)| (*m, *c) != (n, container) || (by_name && *h != name));
    }

    /// Partitions the network at random; only some peers notice at once.
    fn partition(&mut self) {
        for n in 0..self.peers.len() {
            self.peers[n].group = self.rng.random_range(0..2);
        }
        for n in 0..self.peers.len() {
            if self.rng.random_bool(0.7) {
                self.update_membership(n);
            }
        }
    }

    fn update_membership(&mut self, n: usize) {
        for other in 0..self.peers.len() {
            let is_reachable =
                self.peers[other].group == self.peers[n].group && !self.peers[other].removed;
            if is_reachable {
                self.peers[n].known.insert(peer(other));
            } else if self.peers[n].known.remove(&peer(other)) {
                self.run_step(n, None, |names, out| {
                    names.on_peer_removed(out, peer(other), "");
                    names.mark_departed(out, peer(other));
                });
            }
        }
    }

    fn restart(&mut self, n: usize) {
        self.peers[n].names = Names::new(peer(n), "weave.local");
        self.peers[n].since = self.now;
        self.model.retain(|(m, ..)| *m != n);
    }

    fn step(&mut self) {
        let n = self.rng.random_range(0..self.peers.len());
        match self.rng.random_range(0..100) {
            0..30 => self.register(n),
            30..45 => self.remove(n),
            45..70 => drop(self.deliver()),
            70..82 => {
                let other = self.rng.random_range(0..self.peers.len());
                self.exchange(n, other);
            }
            82..92 => {
                self.now += Duration::from_secs(self.rng.random_range(1..300));
                self.tick();
            }
            92..95 => self.partition(),
            95..97 => self.update_membership(n),
            97..99 => self.restart(n),
            _ if n > 1 => {
                self.restart(n);
                self.peers[n].removed = true;
            }
            _ => {}
        }
    }

    fn tick(&mut self) {
        for n in 0..self.peers.len() {
            self.run_step(n, None, |names, out| names.tick(out));
        }
    }

    /// Repairs the network and runs some rounds of gossip.
    fn converge(&mut self, rounds: usize) {
        self.chaos = false;
        for peer in &mut self.peers {
            peer.group = 0;
        }
        for n in 0..self.peers.len() {
            self.update_membership(n);
        }

        for _ in 0..rounds {
            let mut budget = 100_000;
            while self.deliver() {
                budget -= 1;
                assert!(budget > 0, "the peers never stop sending");
            }

            self.now += Duration::from_secs(30);
            self.tick();
            for n in 0..self.peers.len() {
                for other in 0..n {
                    self.exchange(n, other);
                }
            }
        }

        while self.deliver() {}
    }

    fn check(&self) {
        let expected: BTreeSet<(PeerName, String, IpAddr, String)> = self
            .model
            .iter()
            .map(|(n, container, addr, name)| {
                (
                    peer(*n),
                    (*container).to_owned(),
                    *addr,
                    format!("{name}.weave.local."),
                )
            })
            .collect();

        for (n, at) in self.peers.iter().enumerate().filter(|(_, at)| !at.removed) {
            let live = at.names.entries().filter(|(_, state)| state.is_live());
            let live: BTreeSet<_> = live.map(|(id, _)| describe(id)).collect();
            assert_eq!(live, expected, "at {n}");

            let found: BTreeSet<_> = NAMES
                .iter()
                .map(|name| format!("{}.weave.local.", name.to_lowercase()))
                .flat_map(|name| at.names.answers(&name).map(describe).collect::<Vec<_>>())
                .collect();
            assert_eq!(found, expected, "answers of {n}");
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 200, ..ProptestConfig::default() })]
    #[test]
    fn peers_agree_and_deleted_names_stay_deleted(seed: u64, steps in 0..250_usize) {
        let mut world = DnsSimulation::new(seed);
        for _ in 0..steps {
            world.step();
        }

        world.converge(6);
        world.check();

        // No deleted name is left, and none returns after its tombstone has expired.
        for _ in 0..8 {
            world.now += TOMBSTONE_LIFE / 4;
            world.tick();
            world.converge(1);
            world.check();
        }

        for at in world.peers.iter().filter(|at| !at.removed) {
            prop_assert_eq!(at.names.size(), world.model.len());
            prop_assert_eq!(at.names.skipped(), 0);
        }
    }
}
