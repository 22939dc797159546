//! Simulation of starting clusters that receive address requests immediately, as restart policies
//! and service units send them after a boot.

use std::collections::BTreeSet;
use std::time::Duration;

use rand::RngExt;
use rand::rngs::SmallRng;
use weave_ipam::mode::InitMode;
use weave_sim::{ClientRequest, Daemon, LaunchOptions, Settings, World as AnyWorld, node_of};

type World = AnyWorld<Daemon>;

const SEEDS: u64 = 128;

/// Initial targets: which peers each peer is given at launch.
#[derive(Debug, Clone, Copy, PartialEq)]
enum TargetShape {
    Chain,
    Star,
    Tree,
    Mesh,
    /// Every second peer has no targets; each of the others has its two neighbours in the list.
    Bridges,
}

const ALL_TARGETS: [TargetShape; 5] = [
    TargetShape::Chain,
    TargetShape::Star,
    TargetShape::Tree,
    TargetShape::Mesh,
    TargetShape::Bridges,
];

impl TargetShape {
    fn targets(self, node: usize, peers: usize, rng: &mut SmallRng) -> Vec<usize> {
        match self {
            Self::Bridges if node.is_multiple_of(2) => Vec::new(),
            Self::Bridges => vec![node - 1, node + 1]
                .into_iter()
                .filter(|n| *n < peers)
                .collect(),
            _ if node == 0 => Vec::new(),
            Self::Chain => vec![node - 1],
            Self::Star => vec![0],
            Self::Tree => vec![rng.random_range(0..node)],
            Self::Mesh => (0..node).collect(),
        }
    }
}

struct BootingCluster {
    world: World,
    /// Targets of each peer.
    targets: Vec<Vec<usize>>,
}

impl BootingCluster {
    fn new(seed: u64, shape: TargetShape) -> Self {
        let settings = Settings {
            seed,
            peers: 2 + (seed / 5 % 6) as usize,
            discovery: seed.is_multiple_of(2),
            conn_limit: 0,
            same_short_id: false,
        };
        let mut world = World::with_daemons(settings, |_| LaunchOptions {
            range: "10.32.0.0/24".parse().unwrap(),
            init: InitMode::default(),
            has_password: false,
            has_fast_path: true,
        });
        world.replay = format!("shape {shape:?}, seed {seed}");

        let peers = world.nodes.len();
        let targets = (0..peers)
            .map(|node| shape.targets(node, peers, &mut world.rng))
            .collect();
        Self { world, targets }
    }

    /// Launches the peers from the index `first` on.
    fn launch(&mut self, first: usize) {
        for (node, to) in self.targets.iter().enumerate().skip(first) {
            self.world.launch(node, to);
        }
    }

    fn wait_for_answers(&mut self) {
        self.world
            .run_until("all requests to be answered", 60, |world| {
                world.ledger.all_answered()
            });
    }

    /// Returns whether all peers are connected, directly or through others.
    fn is_connected(&self) -> bool {
        let mut reached = BTreeSet::from([0]);
        let mut todo = vec![0];

        while let Some(node) = todo.pop() {
            let own = self.world.nodes[node].node().mesh().own().unwrap();
            let new = own.connections.iter().map(|c| node_of(c.name));
            for next in new {
                if reached.insert(next) {
                    todo.push(next);
                }
            }
        }

        reached.len() == self.world.nodes.len()
    }

    fn request_random(&mut self) {
        let node = self.world.rng.random_range(0..self.world.nodes.len());
        let id = format!("c{node}.{}", self.world.rng.random_range(0..4));
        self.world.send_request(node, ClientRequest::Allocate(id));
    }

    /// Sends random requests for a while, and checks that all are answered in the end.
    fn request_until_served(&mut self) {
        for _ in 0..60 {
            self.request_random();
            let wait = self.world.rng.random_range(0..30);
            self.world.run_for(Duration::from_millis(wait * wait));
        }

        self.world
            .run_until("all requests to be answered from one ring", 60, |world| {
                world.rings_agree()?;
                world.ledger.all_answered()
            });
    }
}

/// Each peer except the first has another peer as its target. All are launched at the same time and
/// receive requests immediately.
#[test]
fn requests_arrive_during_the_launch() {
    for seed in 0..SEEDS {
        let shape = ALL_TARGETS[seed as usize % 4];
        let mut boot = BootingCluster::new(seed, shape);
        boot.launch(0);
        boot.request_until_served();
    }
}

/// The first peer has an address ring and is the target of all others. It does not run in the first
/// seconds after they are launched.
#[test]
fn requests_arrive_while_the_first_peer_is_down() {
    for seed in 0..SEEDS / 2 {
        let shape = ALL_TARGETS[seed as usize % 4];
        let mut boot = BootingCluster::new(seed, shape);

        boot.world.launch(0, &[]);
        boot.world
            .send_request(0, ClientRequest::Allocate("first".to_owned()));
        boot.wait_for_answers();

        boot.world.crash(0);
        boot.launch(1);
        let away = boot.world.rng.random_range(0..8000);
        let others = boot.world.nodes.len() - 1;

        for _ in 0..20 {
            let node = 1 + boot.world.rng.random_range(0..others);
            boot.world
                .send_request(node, ClientRequest::Allocate(format!("c{node}.0")));
            boot.world.run_for(Duration::from_millis(away / 20));
        }

        boot.world.launch(0, &[]);
        boot.request_until_served();
    }
}

/// The first request arrives as soon as all peers are connected, even if some have no targets.
#[test]
fn requests_arrive_when_all_peers_are_connected() {
    for seed in 0..SEEDS {
        let shape = ALL_TARGETS[seed as usize % ALL_TARGETS.len()];
        let mut boot = BootingCluster::new(seed, shape);
        boot.launch(0);
        while !boot.is_connected() {
            boot.world.run_for(Duration::from_millis(1));
        }
        boot.request_until_served();
    }
}

/// State of a peer that returns to its cluster.
#[derive(Debug, Clone, Copy)]
enum ReturnKind {
    /// With its saved data.
    Resumed,
    /// After `weave reset`, which transferred its addresses to another peer.
    Reset,
    /// After another peer took over its addresses.
    Removed,
    /// With an old copy of its saved data.
    Backup,
}

const RETURNS: [ReturnKind; 4] = [
    ReturnKind::Resumed,
    ReturnKind::Reset,
    ReturnKind::Removed,
    ReturnKind::Backup,
];

impl BootingCluster {
    /// Stops a peer and starts it again in the given way. It receives requests immediately.
    fn return_to_cluster(&mut self, node: usize, how: ReturnKind) {
        let backup = self.world.nodes[node].saved_addresses();
        self.request_until_served();

        let others: Vec<usize> = (0..self.world.nodes.len()).filter(|n| *n != node).collect();
        if matches!(how, ReturnKind::Reset | ReturnKind::Removed) {
            for id in 0..4 {
                self.world
                    .send_request(node, ClientRequest::Release(format!("c{node}.{id}")));
            }
            self.wait_for_answers();
        }

        if let ReturnKind::Reset = how {
            self.world.send_request(node, ClientRequest::Depart);
            self.wait_for_answers();
            self.world.run_for(Duration::from_millis(200));
        }

        self.world.crash(node);
        self.world.run(60);
        if let ReturnKind::Removed = how {
            let successor = others[self.world.rng.random_range(0..others.len())];
            self.world
                .send_request(successor, ClientRequest::Remove(node));
            self.world.run(3);
        }

        for _ in 0..20 {
            let other = others[self.world.rng.random_range(0..others.len())];
            let id = format!("late{other}.{}", self.world.rng.random_range(0..40));
            self.world.send_request(other, ClientRequest::Allocate(id));
            self.world.run_for(Duration::from_millis(100));
        }

        match how {
            ReturnKind::Reset => self.world.erase(node),
            ReturnKind::Backup => self.world.restore_addresses(node, backup),
            ReturnKind::Resumed | ReturnKind::Removed => {}
        }
        self.world.launch(node, &others);

        // The daemon claims the addresses of containers that are still attached.
        let attached: Vec<(u32, String)> = self
            .world
            .ledger
            .addresses_owned_at(node)
            .map(|(addr, id)| (addr, id.to_owned()))
            .collect();
        for (addr, id) in attached {
            self.world
                .send_request(node, ClientRequest::Claim(id, addr));
        }

        for id in 0..8 {
            self.world
                .send_request(node, ClientRequest::Allocate(format!("c{node}.{id}")));
        }

        self.request_until_served();
    }
}

#[test]
fn requests_arrive_when_a_peer_returns() {
    for seed in 0..SEEDS {
        let shape = ALL_TARGETS[seed as usize % 4];
        let how = RETURNS[seed as usize / 4 % 4];
        let mut boot = BootingCluster::new(seed, shape);
        boot.world.replay += &format!(", {how:?}");
        boot.launch(0);
        boot.request_until_served();

        let node = boot.world.rng.random_range(0..boot.world.nodes.len());
        boot.return_to_cluster(node, how);
    }
}
