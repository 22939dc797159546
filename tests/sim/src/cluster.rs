//! Cluster of simulated daemons with clients, and the checks at the end of each phase.

use std::time::{Duration, Instant};

use rand::RngExt;
use rand::rngs::SmallRng;
use weave_ipam::mode::InitMode;
use weave_types::address::Cidr;
use weave_types::name::PeerName;

use super::options::Options;
use super::statistics::{PhaseStatistics, RunStatistics, resident_memory};
use super::{Daemon, Faults, LaunchOptions, Settings, Traffic, World, name};

/// Number of addresses for each peer, which is enough for all IDs and claims.
const ADDRESSES_PER_PEER: usize = 32;
/// Maximum number of peers that vote on the first address ring. All others are observers.
const MAX_VOTERS: usize = 7;
/// Time between two actions of clients.
const STEP: Duration = Duration::from_millis(200);
/// Time limit in seconds for reaching agreement. After a partition, the next connection attempt may
/// take up to nine minutes.
const AGREEMENT_LIMIT: u64 = 1200;

/// Simulated cluster.
pub struct Cluster {
    /// Simulated network and peers.
    pub world: World<Daemon>,
    /// Number of peers that create the first address ring or vote on it. They have the lowest
    /// indexes.
    pub voters: usize,
    /// Peers that each peer dials at launch.
    pub targets: Vec<Vec<usize>>,
    /// Whether each peer is leaving, and therefore gets no new requests.
    pub leaving: Vec<bool>,
    options: Options,
    /// Address range of the cluster.
    pub allocation_range: Cidr,
    started: Instant,
    phases: Vec<PhaseStatistics>,
    before: (Duration, Traffic),
}

impl Cluster {
    /// Creates the peers without any connections.
    #[must_use]
    pub fn new(options: &Options) -> Self {
        let peers = options.peers;
        let size = (peers * ADDRESSES_PER_PEER).next_power_of_two().max(64);
        let allocation_range = Cidr {
            addr: u32::from_be_bytes([10, 32, 0, 0]),
            prefix_len: 32 - size.trailing_zeros() as u8,
        };

        let voters = peers.min(MAX_VOTERS);
        let seeded = options.seed.is_multiple_of(3);
        let names: Vec<PeerName> = (0..voters).map(name).collect();
        let launch = |node: usize| LaunchOptions {
            range: allocation_range,
            init: match node {
                _ if seeded => InitMode::Seed(names.clone()),
                _ if node < voters => InitMode::Consensus(Some(voters)),
                _ => InitMode::Observer,
            },
            has_password: options.seed % 5 >= 3,
            has_fast_path: node % 8 != 5,
        };

        let settings = Settings {
            seed: options.seed,
            peers,
            discovery: true,
            conn_limit: options.conn_limit,
            same_short_id: false,
        };
        let mut world = World::with_daemons(settings, launch);
        world.replay = format!("to repeat: {options}");
        for node in 0..peers {
            world.nodes[node].is_weave_net =
                world.rng.random_range(0..100) < options.weave_net_percent;
            world.launch(node, &[]);
        }

        let targets = (0..peers)
            .map(|node| choose_targets(node, &mut world.rng))
            .collect();
        Self {
            world,
            voters,
            targets,
            leaving: vec![false; peers],
            options: options.clone(),
            allocation_range,
            started: Instant::now(),
            phases: Vec::new(),
            before: Default::default(),
        }
    }

    /// Prints a message if the option `verbose` is set.
    pub fn log(&self, what: &str) {
        if self.options.verbose {
            let at = self.world.now.as_secs_f64();
            println!(
                "{at:>9.1} s  {what} ({:.1} s)",
                self.started.elapsed().as_secs_f64()
            );
        }
    }

    /// Switches fault injection on or off: lost, duplicated and delayed gossip messages, and
    /// failures to enforce policy.
    pub(crate) fn set_faults(&mut self, on: bool) {
        self.world.faults = if on {
            Faults {
                lost: 10,
                duplicated: 10,
                delayed: 20,
            }
        } else {
            Faults::default()
        };
    }

    /// Simulates the given time with active clients.
    pub(crate) fn run_with_clients(&mut self, seconds: u64) {
        let end = self.world.now + Duration::from_secs(seconds);
        while self.world.now < end {
            self.send_client_requests();
            self.world.run_for(STEP);
        }
    }

    /// Returns a random peer.
    pub(crate) fn random_peer(&mut self) -> usize {
        let peers = self.world.nodes.len();
        self.world.rng.random_range(0..peers)
    }

    /// Starts a new process with the peer's previous disk. A peer that still runs is crashed first.
    pub fn start(&mut self, node: usize) {
        self.ensure_down(node);
        self.leaving[node] = false;
        self.world.launch(node, &self.targets[node]);
    }

    /// Like [`Self::start`], with an empty disk.
    pub fn start_erased(&mut self, node: usize) {
        self.ensure_down(node);
        self.world.erase(node);
        self.start(node);
    }

    fn ensure_down(&mut self, node: usize) {
        if self.world.nodes[node].up {
            self.world.crash(node);
        }
    }

    /// Ends a phase: waits without faults and clients until all peers agree, and checks the result.
    /// The statistics cover the time since the previous phase.
    pub(crate) fn wait_agreement(&mut self, what: &'static str) {
        self.set_faults(false);
        let agreed_after = self.world.run_until(what, AGREEMENT_LIMIT, |world| {
            world.ledger.all_answered()?;
            world.rings_agree()?;
            world.converged()?;
            world.paths_are_best()?;
            world.names_agree()?;
            world.policies_agree()
        });

        if let Err(why) = self
            .world
            .check_addresses_kept()
            .and_then(|()| self.check_sizes())
        {
            self.world.fail(&format!("{what}: {why}"));
        }

        self.end_phase(what, agreed_after);
        self.log(&format!(
            "{what}: all peers agree after {} s",
            agreed_after.as_secs()
        ));
    }

    /// Ends a phase without checks.
    pub(crate) fn end_phase(&mut self, what: &'static str, agreed_after: Duration) {
        let (since, traffic) = std::mem::take(&mut self.before);
        self.phases.push(PhaseStatistics {
            what,
            agreed_after,
            time: self.world.now - since,
            traffic: self.world.traffic.since(&traffic),
        });
        self.before = (self.world.now, self.world.traffic.clone());
    }

    /// Checks that no table has grown more than the number of peers explains, and that no
    /// connection was closed for an unexpected reason.
    fn check_sizes(&self) -> Result<(), String> {
        let peers = self.world.nodes.len();
        let granted = self.world.ledger.granted as usize;

        for node in self.world.running_nodes() {
            let entry = &self.world.nodes[node];
            let mesh = entry.node().mesh().sizes();
            let ipam = entry.allocator().sizes();
            let bounds = [
                ("connections", mesh.connections, peers),
                ("links", mesh.links, peers * peers),
                // Up to two targets given at launch, plus the peers that are not connected.
                ("targets", mesh.targets, peers + 2),
                ("waiting items", mesh.waiting, 4 * peers),
                ("messages", mesh.messages, 16 * peers),
                ("slots", mesh.slots, 4 * peers * peers),
                ("nicknames", ipam.nicknames, peers),
                ("dead containers", ipam.dead, 0),
                ("pending operations", ipam.pending, 0),
                // Each allocation splits at most one range, at up to two places.
                ("ring entries", ipam.entries, self.voters + 2 * granted),
            ];

            for (what, actual, limit) in bounds {
                if actual > limit {
                    return Err(format!(
                        "peer {node} has {actual} {what}, more than {limit}"
                    ));
                }
            }
        }

        let known = [
            "Multiple connections to ",
            "Connection limit reached (",
            "Found unknown remote name: ",
        ];
        match self
            .world
            .closed
            .keys()
            .find(|reason| !known.iter().any(|text| reason.starts_with(text)))
        {
            Some(reason) => Err(format!("a connection was closed unexpectedly: {reason}")),
            None => Ok(()),
        }
    }

    /// Returns the statistics of the run.
    #[must_use]
    pub fn statistics(self) -> RunStatistics {
        let ledger = &self.world.ledger;
        RunStatistics {
            peers: self.options.peers,
            phases: self.phases,
            entries: self.world.nodes[0].allocator().sizes().entries,
            answers: (ledger.granted, ledger.refused),
            admitted: ledger.admitted,
            longest: ledger.longest,
            events: self.world.handled,
            wall: self.started.elapsed(),
            memory: resident_memory(),
        }
    }
}

/// Returns one or two random earlier peers as targets. The first peer has the second as its target.
fn choose_targets(node: usize, rng: &mut SmallRng) -> Vec<usize> {
    if node == 0 {
        return vec![1];
    }

    let mut targets: Vec<usize> = (0..rng.random_range(1..=2))
        .map(|_| rng.random_range(0..node))
        .collect();
    targets.dedup();
    targets
}
