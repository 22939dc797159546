//! Simulation of many peers' IP address allocators on an unreliable network, with crashes between
//! any two steps.
//!
//! Each peer has an allocator and a simulated disk. The simulation delivers, drops and duplicates
//! their messages at random, and checks that no address is given to two containers and that all
//! rings become equal.
#![allow(clippy::unwrap_used, clippy::indexing_slicing, clippy::panic)]

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::Duration;

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use weave_mesh::channel::{
    Channel, ChannelContext, GossipData, Neighbour, ReachablePeers, RejectedMessage, UnicastError,
};
use weave_types::Now;
use weave_types::address::{Address, Cidr};
use weave_types::name::PeerName;

use super::allocator::{Allocator, Config, IpamChanges, PersistedIpam};
use super::blocks::SpaceNeeds;
use super::mode::InitMode;
use super::operations::{ClaimOptions, IpamError, IpamReply, RequestId};
use super::takeover_channel::TakeoverMessage;
use crate::OwnerKind;

pub(super) const UNIX: i64 = 1_600_000_000;

pub(super) fn peer(index: usize) -> PeerName {
    PeerName::from_u64(index as u64 + 1).unwrap()
}

/// Message of a step; sent only after the step's changes have been saved.
#[derive(Debug)]
pub(super) enum SentMessage {
    Unicast(PeerName, Vec<u8>),
    Broadcast,
}

#[derive(Debug, Default)]
pub(super) struct FakeContext {
    pub(crate) now: Now,
    pub(crate) known: BTreeSet<PeerName>,
    pub(crate) targets: usize,
    /// Whether the allocator takes all other peers for Weave Net.
    pub(crate) is_weave_net: bool,
    pub(crate) neighbour: Option<Neighbour>,
    pub(crate) sent: Vec<SentMessage>,
}

impl ChannelContext for FakeContext {
    fn now(&self) -> Now {
        self.now
    }
    fn unix_now(&self) -> i64 {
        UNIX
    }
    fn is_known(&self, peer: PeerName) -> bool {
        self.known.contains(&peer)
    }
    fn is_weave_net(&self, _: PeerName) -> bool {
        self.is_weave_net
    }
    fn nickname(&self, _: PeerName) -> Option<String> {
        None
    }
    fn active_targets(&self) -> usize {
        self.targets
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
    fn unicast(&mut self, to: PeerName, payload: Vec<u8>) -> Result<(), UnicastError> {
        if !self.known.contains(&to) {
            return Err(UnicastError::NoRoute(to));
        }
        self.sent.push(SentMessage::Unicast(to, payload));
        Ok(())
    }
    fn broadcast(&mut self, _: GossipData) {
        self.sent.push(SentMessage::Broadcast);
    }
    fn gossip(&mut self, _: GossipData) {}
}

#[derive(Debug, Clone)]
enum DeliveryKind {
    Unicast,
    Broadcast,
    Gossip,
    TakeoverMessage(TakeoverMessage),
}

#[derive(Debug, Clone)]
struct InFlightMessage {
    from: usize,
    to: usize,
    kind: DeliveryKind,
    payload: Vec<u8>,
}

#[derive(Debug, Clone)]
enum ClientRequest {
    Allocate(String),
    Claim(String, Address),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum NodeState {
    Up,
    Down,
    Removed,
}

struct SimulatedHost {
    config: Config,
    allocator: Option<Allocator>,
    disk: Option<PersistedIpam>,
    /// Changes that could not be saved because the disk is full.
    unsaved: Vec<IpamChanges>,
    state: NodeState,
    /// Network partition; only nodes in the same partition reach each other.
    group: u8,
    requests: HashMap<RequestId, ClientRequest>,
}

/// Initialisation mode of the simulated peers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum InitKind {
    /// The first ring is given at launch.
    Seeds,
    /// Vote without a given number of peers.
    Guess,
    /// Vote with the exact number of peers.
    Count,
    /// Some peers vote, and the others observe.
    Observers,
}

impl InitKind {
    const ALL: [Self; 4] = [Self::Seeds, Self::Guess, Self::Count, Self::Observers];
}

/// Simulated network with all peers.
struct IpamSimulation {
    seed: u64,
    rng: SmallRng,
    now: Now,
    nodes: Vec<SimulatedHost>,
    in_flight: Vec<InFlightMessage>,
    /// Node index and container ID that hold each address, as the clients see it.
    users: HashMap<Address, (usize, String)>,
    allocation_range: Cidr,
    next_request: RequestId,
    /// Whether messages are lost, reordered and duplicated, and peers crash.
    chaos: bool,
    /// Probability of a crash before, and again after, the changes of a step are saved; also of a
    /// full disk.
    crash: f64,
    /// Probability that new partitions are drawn when `random_event` picks that case.
    split: f64,
    replies_received: usize,
}

impl IpamSimulation {
    fn new(seed: u64) -> Self {
        let mut rng = SmallRng::seed_from_u64(seed);
        let count = rng.random_range(2..=if seed.is_multiple_of(10) { 20 } else { 6 });
        let allocation_range =
            ["10.2.0.0/24", "10.2.0.0/22", "10.2.0.0/26"][rng.random_range(0..3)];
        let init_kind = InitKind::ALL[rng.random_range(0..4)];
        Self::build(seed, count, init_kind, allocation_range)
    }

    fn build(seed: u64, count: usize, init_kind: InitKind, allocation_range: &str) -> Self {
        let mut rng = SmallRng::seed_from_u64(seed);
        let allocation_range: Cidr = allocation_range.parse().unwrap();
        let seeds: Vec<PeerName> = (0..rng.random_range(1..=count)).map(peer).collect();
        let voters = if init_kind == InitKind::Observers {
            count.div_ceil(2)
        } else {
            count
        };

        let nodes = (0..count).map(|index| {
            let mode = match init_kind {
                InitKind::Seeds => InitMode::Seed(seeds.clone()),
                InitKind::Guess => InitMode::Consensus(None),
                _ if index < voters => InitMode::Consensus(Some(voters)),
                _ => InitMode::Observer,
            };
            let config = Config {
                name: peer(index),
                nickname: format!("host{index}"),
                uid: 0,
                allocation_range,
                default_subnet: allocation_range,
                mode,
                disconnects_refused: false,
                seed,
            };
            SimulatedHost {
                config,
                allocator: None,
                disk: None,
                unsaved: Vec::new(),
                state: NodeState::Down,
                group: 0,
                requests: HashMap::new(),
            }
        });
        let nodes = nodes.collect();

        let mut world = Self {
            seed,
            rng,
            now: Now::ZERO,
            nodes,
            in_flight: Vec::new(),
            users: HashMap::new(),
            allocation_range,
            next_request: 0,
            chaos: true,
            crash: 0.004,
            split: 0.3,
            replies_received: 0,
        };

        for n in 0..count {
            world.start(n);
        }
        world
    }

    fn start(&mut self, n: usize) {
        let uid = self.rng.random();
        let node = &mut self.nodes[n];
        if node.state != NodeState::Down {
            return;
        }

        let config = Config {
            uid,
            ..node.config.clone()
        };
        // The state passes through its serialised form, as in a real store.
        let disk = serde_json::to_vec(&node.disk).unwrap();
        let persisted: Option<PersistedIpam> = serde_json::from_slice(&disk).unwrap();
        assert_eq!(persisted, node.disk);

        node.allocator = Some(Allocator::new(config, persisted));
        node.state = NodeState::Up;
        self.step(n, |_, _| Ok(()));
    }

    fn stop(&mut self, n: usize, state: NodeState) {
        let node = &mut self.nodes[n];
        node.allocator = None;
        node.unsaved.clear();
        node.requests.clear();
        node.state = state;
        if state == NodeState::Removed {
            node.disk = None;
            self.users.retain(|_, (user, _)| *user != n);
            self.in_flight.retain(|m| m.from != n && m.to != n);
        }
    }

    fn up(&self) -> Vec<usize> {
        (0..self.nodes.len())
            .filter(|n| self.nodes[*n].state == NodeState::Up)
            .collect()
    }

    fn reachable(&self, from: usize) -> Vec<usize> {
        let group = self.nodes[from].group;
        self.up()
            .into_iter()
            .filter(|n| self.nodes[*n].group == group)
            .collect()
    }

    /// Runs one step of an allocator: operation, save, output. The peer can crash in between.
    fn step(
        &mut self,
        n: usize,
        run: impl FnOnce(&mut Allocator, &mut dyn ChannelContext) -> Result<(), RejectedMessage>,
    ) {
        let mut out = FakeContext {
            now: self.now,
            known: self.reachable(n).into_iter().map(peer).collect(),
            targets: self.nodes.len() - 1,
            ..FakeContext::default()
        };
        let seed = self.seed;
        let Some(allocator) = self.nodes[n].allocator.as_mut() else {
            return;
        };

        if let Err(why) = run(allocator, &mut out) {
            panic!("seed {seed}: {n} rejects: {why}");
        }
        if let Some(conflict) = allocator.conflicts().next() {
            panic!("seed {seed}: {n} in conflict: {}", conflict.text);
        }
        assert!(
            allocator.orphans().is_empty(),
            "seed {seed}: {n} lost addresses"
        );

        let messages = allocator.take_takeover_messages();
        let changes = allocator.take_changes();
        let replies = allocator.take_replies();

        if self.chaos && self.rng.random_bool(self.crash) {
            return self.stop(n, NodeState::Down);
        }
        if let Some(changes) = changes
            && !self.save(n, changes)
        {
            return;
        }
        if self.chaos && self.rng.random_bool(self.crash) {
            return self.stop(n, NodeState::Down);
        }

        for (request, reply) in replies {
            self.on_reply(n, request, reply);
        }

        for (to, message) in messages {
            let others = self.reachable(n).into_iter().filter(|o| *o != n);
            let to: Vec<usize> = match to {
                None => others.collect(),
                Some(to) => vec![to.as_u64() as usize - 1],
            };
            for to in to {
                self.send(InFlightMessage {
                    from: n,
                    to,
                    kind: DeliveryKind::TakeoverMessage(message.clone()),
                    payload: Vec::new(),
                });
            }
        }

        for sent in out.sent {
            match sent {
                SentMessage::Unicast(to, payload) => {
                    let to = to.as_u64() as usize - 1;
                    self.send(InFlightMessage {
                        from: n,
                        to,
                        kind: DeliveryKind::Unicast,
                        payload,
                    });
                }
                SentMessage::Broadcast => self.send_state(n, DeliveryKind::Broadcast),
            }
        }
    }

    /// Saves the changes. Returns false if the disk has just become full: then the step must have
    /// no output.
    fn save(&mut self, n: usize, changes: IpamChanges) -> bool {
        let full = self.chaos && self.rng.random_bool(self.crash);
        let SimulatedHost {
            allocator: Some(allocator),
            disk,
            unsaved,
            requests,
            ..
        } = &mut self.nodes[n]
        else {
            return false;
        };

        if allocator.is_read_only() {
            unsaved.push(changes);
        } else if full {
            allocator.undo(disk.clone());
            allocator.set_read_only(true);
            requests.clear();
            return false;
        } else {
            changes.apply(disk);
            self.check_disks(n);
        }
        true
    }

    /// Leaves read-only mode if the disk has space again.
    fn retry_disk(&mut self, n: usize) {
        let room = !self.chaos || self.rng.random_bool(0.2);
        let node = &mut self.nodes[n];
        if let Some(allocator) = node.allocator.as_mut().filter(|a| room && a.is_read_only()) {
            for changes in node.unsaved.drain(..) {
                changes.apply(&mut node.disk);
            }
            allocator.set_read_only(false);
        }
    }

    fn send_state(&mut self, n: usize, kind: DeliveryKind) {
        let others: Vec<usize> = self.reachable(n).into_iter().filter(|o| *o != n).collect();
        let Some(allocator) = self.nodes[n].allocator.as_mut() else {
            return;
        };

        let data = allocator.full_state(&mut FakeContext::default()).unwrap();
        let payload = allocator.encode(UNIX, &data);
        for to in others {
            self.send(InFlightMessage {
                from: n,
                to,
                kind: kind.clone(),
                payload: payload.clone(),
            });
        }
    }

    fn send(&mut self, in_flight: InFlightMessage) {
        if self.chaos && self.rng.random_bool(0.1) {
            return;
        }
        if self.chaos && self.rng.random_bool(0.1) {
            self.in_flight.push(in_flight.clone());
        }

        self.in_flight.push(in_flight);
        if self.chaos && self.in_flight.len() > 300 {
            let lost = self.rng.random_range(0..self.in_flight.len());
            self.in_flight.swap_remove(lost);
        }
    }

    fn deliver(&mut self, index: usize) {
        let in_flight = if self.chaos {
            self.in_flight.swap_remove(index)
        } else {
            self.in_flight.remove(index)
        };
        let InFlightMessage {
            from,
            to,
            kind,
            payload,
        } = in_flight;

        let apart = self.nodes[from].group != self.nodes[to].group;
        if apart {
            return;
        }

        self.step(to, |allocator, out| match kind {
            DeliveryKind::Unicast => allocator.on_unicast(out, peer(from), &payload),
            DeliveryKind::Broadcast => allocator
                .on_broadcast(out, peer(from), &payload)
                .map(|_| ()),
            DeliveryKind::Gossip => allocator.on_gossip(out, &payload).map(|_| ()),
            DeliveryKind::TakeoverMessage(message) => {
                allocator.on_takeover_message(out, peer(from), message);
                Ok(())
            }
        });
    }

    fn on_reply(&mut self, n: usize, request: RequestId, reply: IpamReply) {
        let kind = self.nodes[n].requests.remove(&request).unwrap();
        self.replies_received += 1;

        let (id, addr) = match (kind, reply) {
            (ClientRequest::Allocate(id), IpamReply::Allocated(cidr)) => (id, cidr.addr),
            (ClientRequest::Claim(id, addr), IpamReply::Done) => (id, addr),
            (ClientRequest::Claim(..), IpamReply::Failed(_))
            | (_, IpamReply::Cancelled | IpamReply::Failed(IpamError::NotSaved)) => return,
            other => panic!("seed {}: {other:?}", self.seed),
        };

        let user = (n, id);
        let first = self.users.entry(addr).or_insert_with(|| user.clone());
        assert_eq!(
            *first, user,
            "seed {}: {addr:#x} handed out twice",
            self.seed
        );
    }

    fn saved_addresses(&self, n: usize) -> BTreeSet<Address> {
        self.nodes[n]
            .disk
            .iter()
            .flat_map(|disk| disk.owned.values())
            .flat_map(|record| record.cidrs.iter().map(|cidr| cidr.addr))
            .collect()
    }

    /// Checks that no two peers have saved the same address as in use.
    fn check_disks(&self, changed: usize) {
        let here = self.saved_addresses(changed);
        for other in (0..self.nodes.len()).filter(|o| *o != changed) {
            let both: Vec<_> = self
                .saved_addresses(other)
                .intersection(&here)
                .copied()
                .collect();
            assert!(
                both.is_empty(),
                "seed {}: {changed} and {other} both use {both:x?}",
                self.seed
            );
        }
    }

    fn request(&mut self, n: usize, kind: ClientRequest) {
        if self.nodes[n].state == NodeState::Up && self.nodes[n].requests.len() < 4 {
            self.request_without_limit(n, kind);
        }
    }

    fn request_without_limit(&mut self, n: usize, kind: ClientRequest) {
        self.next_request += 1;
        let request = self.next_request;
        let allocation_range = self.allocation_range;
        self.nodes[n].requests.insert(request, kind.clone());

        self.step(n, |allocator, out| {
            match kind {
                ClientRequest::Allocate(id) => {
                    allocator.allocate(out, request, &id, allocation_range, OwnerKind::Container)
                }
                ClientRequest::Claim(id, addr) => {
                    let cidr = Cidr {
                        addr,
                        ..allocation_range
                    };
                    allocator.claim(out, request, &id, cidr, ClaimOptions::default());
                }
            }
            Ok(())
        });
    }

    fn free(&mut self, n: usize, id: &str) {
        self.users.retain(|_, user| *user != (n, id.to_owned()));
        self.step(n, |allocator, _| {
            #[expect(
                clippy::let_underscore_must_use,
                reason = "the owner may have no addresses"
            )]
            let _ = allocator.free_all(id);
            Ok(())
        });
    }

    fn tick(&mut self, n: usize) {
        self.retry_disk(n);
        self.step(n, |allocator, out| {
            allocator.tick(out);
            allocator.balance(out, &SpaceNeeds::default());
            Ok(())
        });
    }

    fn random_event(&mut self) {
        self.now += Duration::from_millis(self.rng.random_range(0..500));
        let n = self.rng.random_range(0..self.nodes.len());
        let id = format!("c{n}.{}", self.rng.random_range(0..12));

        match self.rng.random_range(0..100) {
            0..6 => self.request(n, ClientRequest::Allocate(id)),
            6..8 => {
                let range = self.allocation_range.host_range();
                let addr = self.rng.random_range(range.start..range.end);
                self.request(n, ClientRequest::Claim(id, addr));
            }
            8..11 => self.free(n, &id),
            11..15 => self.tick(n),
            15..17 => self.send_state(n, DeliveryKind::Gossip),
            17 if self.rng.random_bool(0.2) => self.stop_if_up(n),
            18..22 => self.start(n),
            22 if self.rng.random_bool(self.split) => {
                let parts = self.rng.random_range(1..=2);
                for n in 0..self.nodes.len() {
                    self.nodes[n].group = self.rng.random_range(0..parts);
                }
            }
            _ if !self.in_flight.is_empty() => {
                let index = self.rng.random_range(0..self.in_flight.len());
                self.deliver(index);
            }
            _ => {}
        }
    }

    fn stop_if_up(&mut self, n: usize) {
        if self.nodes[n].state == NodeState::Up {
            self.stop(n, NodeState::Down);
        }
    }

    /// Runs a reliable network without crashes until all rings are equal and all requests answered.
    fn converge(&mut self, what: &str) {
        self.chaos = false;
        for n in 0..self.nodes.len() {
            self.nodes[n].group = 0;
            self.start(n);
        }

        let mut deliveries = 0;
        for _ in 0..30 {
            self.now += Duration::from_secs(5);
            for n in self.up() {
                self.tick(n);
                self.send_state(n, DeliveryKind::Gossip);
            }

            while !self.in_flight.is_empty() {
                self.deliver(0);
                deliveries += 1;
                assert!(
                    deliveries < 100_000,
                    "seed {}: a storm of messages",
                    self.seed
                );
            }

            if self.has_converged() {
                return;
            }
        }

        for n in self.up() {
            let allocator = self.nodes[n].allocator.as_ref().unwrap();
            println!(
                "{n}: {:?} {:?}",
                allocator.ring().entries,
                self.nodes[n].requests
            );
        }
        panic!("seed {}: not converged: {what}", self.seed);
    }

    fn has_converged(&self) -> bool {
        let mut rings = self
            .up()
            .into_iter()
            .map(|n| &self.nodes[n].allocator.as_ref().unwrap().ring().entries);
        let first = rings.next().unwrap();
        rings.all(|entries| entries == first)
            && self.nodes.iter().all(|node| node.requests.is_empty())
    }

    /// Releases addresses until all pending requests, and one more for each peer, can be served.
    fn make_room(&mut self) {
        let limit = (self.allocation_range.size() / 4) as usize;
        // The disks also have the addresses whose clients never received the reply.
        let disks: BTreeMap<usize, Vec<String>> = (0..self.nodes.len())
            .map(|n| {
                let records = self.nodes[n].disk.iter().flat_map(|d| d.owned.values());
                (n, records.map(|r| r.id.to_string()).collect())
            })
            .collect();

        let total: usize = disks.values().map(Vec::len).sum();
        let excess = total.saturating_sub(limit.saturating_sub(5 * self.nodes.len()));
        let victims = disks
            .iter()
            .flat_map(|(n, ids)| ids.iter().map(|id| (*n, id.clone())));
        for (n, id) in victims.take(excess).collect::<Vec<_>>() {
            self.free(n, &id);
        }
    }

    /// Removes one peer for good, with or without a handover. Another peer takes over the remaining
    /// ranges.
    fn remove_one_peer(&mut self) {
        let up = self.up();
        if up.len() < 3
            || self.nodes[up[0]]
                .allocator
                .as_ref()
                .is_none_or(|a| !a.has_ring())
        {
            return;
        }

        let victim = up[self.rng.random_range(0..up.len())];
        if self.rng.random_bool(0.5) {
            // Handover whose messages may be lost.
            self.chaos = true;
            self.users.retain(|_, (user, _)| *user != victim);
            self.step(victim, |allocator, out| {
                allocator.depart(out);
                Ok(())
            });
            self.chaos = false;
            while self.rng.random_bool(0.7) && !self.in_flight.is_empty() {
                self.deliver(0);
            }
        }

        self.stop(victim, NodeState::Removed);
        self.converge("before the takeover");

        let successor = self.up()[0];
        self.step(successor, |allocator, out| {
            allocator.take_over(out, peer(victim));
            Ok(())
        });
        self.converge("after the takeover");

        for n in self.up() {
            let ring = self.nodes[n].allocator.as_ref().unwrap().ring();
            assert!(!ring.owns(peer(victim)), "seed {}", self.seed);
        }
    }
}

fn run(seed: u64) -> usize {
    let mut world = IpamSimulation::new(seed);
    for round in 0..3 {
        world.chaos = true;
        for _ in 0..700 {
            world.random_event();
        }

        world.chaos = false;
        for n in 0..world.nodes.len() {
            world.start(n);
        }
        world.make_room();
        world.converge(&format!("round {round}"));
        world.remove_one_peer();

        // Each peer can allocate an address.
        for n in world.up() {
            world.request(n, ClientRequest::Allocate(format!("last{round}")));
        }
        world.converge("one address for each");
        for n in world.up() {
            assert!(
                world
                    .users
                    .values()
                    .any(|u| *u == (n, format!("last{round}"))),
                "seed {seed}"
            );
        }
    }
    world.replies_received
}

#[test]
fn no_address_is_allocated_twice_and_all_requests_are_served() {
    let replies_received: usize = (0..60).map(run).sum();
    assert!(
        replies_received > 2000,
        "the simulation has hardly done anything: {replies_received}"
    );
}

/// Frequent crashes during the creation of the ring still lead to a single ring.
#[test]
fn crashes_lead_to_a_single_ring() {
    for seed in 0..400 {
        let count = 3 + (seed % 3) as usize;
        let mut world = IpamSimulation::build(seed, count, InitKind::Count, "10.2.0.0/24");
        world.crash = 0.05;
        world.split = 1.0;
        for _ in 0..200 {
            world.random_event();
        }
        world.converge("start");
    }
}

/// With more requests than addresses, all usable addresses are allocated. Peers without free
/// addresses do not flood each other with requests.
#[test]
fn exhausted_space_causes_no_message_storm() {
    let mut world = IpamSimulation::build(3, 5, InitKind::Seeds, "10.2.0.0/26");
    world.chaos = false;
    let want = world.allocation_range.size() as usize;
    for index in 0..want {
        for n in 0..world.nodes.len() {
            world.request_without_limit(n, ClientRequest::Allocate(format!("c{n}.{index}")));
        }
    }

    let mut deliveries = 0;
    for _ in 0..40 {
        deliveries = 0;
        world.now += Duration::from_secs(5);
        for n in world.up() {
            world.tick(n);
            world.send_state(n, DeliveryKind::Gossip);
        }
        while !world.in_flight.is_empty() {
            world.deliver(0);
            deliveries += 1;
            assert!(deliveries < 20_000, "a storm of messages");
        }
    }

    assert_eq!(world.users.len() as u64, world.allocation_range.size() - 2);
    let nodes = world.nodes.len();
    assert!(
        deliveries <= 6 * nodes * nodes,
        "{deliveries} messages in 5 s among {nodes}"
    );
}
