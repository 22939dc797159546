//! Cost of a cluster by its size: idle traffic, and the times until news has spread and failures
//! have been overcome.

use std::fmt;
use std::time::{Duration, Instant};

use rand::seq::SliceRandom;
use weave_ipam::mode::InitMode;
use weave_mesh::reconcile::Reconcile;

use super::statistics::resident_memory;
use super::{ClientRequest, Daemon, LaunchOptions, Process, Settings, World, name};

/// Host with which all others are launched.
const CREATOR: usize = 0;
/// Time in which all hosts are launched.
const LAUNCH_TIME: Duration = Duration::from_secs(20);
/// Time limit of each step, in seconds.
const LIMIT: u64 = 300;
/// Time for probes and connections to calm down before idle traffic is measured, in seconds.
const CALM_TIME: u64 = 60;
/// Time for which it is measured, in seconds: a multiple of the periods of heartbeats and digests.
const IDLE_TIME: u64 = 240;
/// Size of the IP and TCP headers of a message and of its acknowledgement, with its length and its
/// seal, in bytes.
const MESSAGE_OVERHEAD: u64 = 2 * 52 + 4 + 16;
/// Number of hosts at which all names are looked up. The others are compared with these by their
/// checksums.
const WITNESSES: usize = 5;

/// Cluster to measure.
#[derive(Debug, Clone)]
pub struct Scale {
    /// Seed of all random choices.
    pub seed: u64,
    /// Number of hosts.
    pub hosts: usize,
    /// Number of containers of all hosts together, each with an address, a name and labels.
    pub containers: usize,
    /// Whether the hosts have a password.
    pub is_encrypted: bool,
    /// `--full-mesh-limit` of all hosts.
    pub full_mesh_limit: usize,
    /// Duration of the partition, in seconds.
    pub partition: u64,
    /// Whether to print each step.
    pub verbose: bool,
}

/// Results of [`Scale::measure`]. All times are simulated.
#[derive(Debug, Clone)]
pub struct ScaleFigures {
    /// Number of hosts.
    pub hosts: usize,
    /// Number of containers.
    pub containers: usize,
    /// Average number of connections of a host.
    pub neighbours: f64,
    /// Highest number of connections of a host.
    pub most_neighbours: usize,
    /// IP traffic that an idle host sends on average, gossip and probes, in bytes per second.
    pub idle_bytes: u64,
    /// Time until all hosts answer for a new name.
    pub new_name: Duration,
    /// Time from the death of a third of the hosts' daemons, the creator among them, until the
    /// others agree.
    pub after_deaths: Duration,
    /// Time from the end of a partition between two halves of the survivors until they agree.
    pub after_partition: Duration,
}

impl ScaleFigures {
    /// Heading of the table whose lines [`fmt::Display`] writes.
    pub const HEADING: &str = "hosts  containers  neighbours (most)  idle B/s a host  new name s  third dead s  partition s";
}

impl fmt::Display for ScaleFigures {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let neighbours = format!("{:.1} ({})", self.neighbours, self.most_neighbours);
        write!(
            f,
            "{:>5}  {:>10}  {neighbours:>17}  {:>15}  {:>10.2}  {:>12}  {:>11}",
            self.hosts,
            self.containers,
            self.idle_bytes,
            self.new_name.as_secs_f64(),
            self.after_deaths.as_secs(),
            self.after_partition.as_secs()
        )
    }
}

impl Scale {
    /// Returns hosts that have not been launched.
    #[must_use]
    pub fn world(&self) -> World<Daemon> {
        let settings = Settings {
            seed: self.seed,
            peers: self.hosts,
            discovery: true,
            conn_limit: 200,
            same_short_id: false,
        };
        let mut world = World::with_daemons(settings, |_| LaunchOptions {
            range: "10.32.0.0/12".parse().unwrap(),
            init: InitMode::Seed(vec![name(CREATOR)]),
            has_password: self.is_encrypted,
            has_fast_path: true,
        });
        world.full_mesh_limit = self.full_mesh_limit;
        world.replay = format!("{self:?}");
        world
    }

    /// Runs all steps. If the hosts fail to agree, the process panics.
    #[must_use]
    pub fn measure(&self) -> ScaleFigures {
        let started = Instant::now();
        let log = |world: &World<Daemon>, what: &str| {
            if self.verbose {
                let (real, memory) = (started.elapsed().as_secs(), resident_memory() >> 20);
                let (simulated, events) = (world.now.as_secs(), world.handled);
                eprintln!(
                    "{simulated:>5} s  {what} ({real} s of real time, {events} events, {memory} MB)"
                );
            }
        };

        let world = &mut self.world();
        for node in 0..self.hosts {
            world.launch(node, (node != CREATOR).then_some(CREATOR).as_slice());
            world.run_for(LAUNCH_TIME / self.hosts as u32);
        }
        world.run_until("a cluster", LIMIT, World::knows_all_hosts);
        log(world, "all hosts have joined");

        self.start_containers(world);
        log(world, "all containers run");

        world.run(CALM_TIME);
        world.run_until("agreement", LIMIT, World::agrees);
        log(world, "the cluster is idle");

        let before = world.sent_bytes();
        world.run(IDLE_TIME);
        let idle_bytes = (world.sent_bytes() - before) / IDLE_TIME / self.hosts as u64;
        let counts: Vec<_> = (0..self.hosts)
            .map(|node| world.neighbours(node).len())
            .collect();
        log(world, &format!("an idle host sends {idle_bytes} B/s"));

        let new_name = world.spread_name(self.hosts - 1, "news");
        log(world, &format!("a new name has spread in {new_name:.2?}"));

        let mut others: Vec<_> = (1..self.hosts).collect();
        others.shuffle(&mut world.rng);
        for node in std::iter::once(CREATOR).chain(others).take(self.hosts / 3) {
            world.crash(node);
            world.ledger.names.retain(|_, (owner, _)| *owner != node);
        }
        let after_deaths = world.run_until("agreement after deaths", LIMIT, World::agrees);
        log(
            world,
            &format!("the survivors agree after {after_deaths:?}"),
        );

        world.partition(|node| node % 2);
        world.run(self.partition);

        // Each side has news for the other.
        for side in 0..2 {
            let node = world
                .running_nodes()
                .into_iter()
                .find(|node| node % 2 == side);
            world.add_name(node.unwrap(), &format!("side{side}"));
        }
        world.run(2);

        log(world, "the partition ends");
        world.partition(|_| 0);
        let after_partition = world.run_until("agreement after a partition", LIMIT, World::agrees);
        log(
            world,
            &format!("both sides agree after {after_partition:?}"),
        );

        ScaleFigures {
            hosts: self.hosts,
            containers: self.containers,
            neighbours: counts.iter().sum::<usize>() as f64 / self.hosts as f64,
            most_neighbours: counts.into_iter().max().unwrap_or_default(),
            idle_bytes,
            new_name,
            after_deaths,
            after_partition,
        }
    }

    fn start_containers(&self, world: &mut World<Daemon>) {
        for container in 0..self.containers {
            let request = ClientRequest::Allocate(format!("c{container}"));
            world.send_request(container % self.hosts, request);
        }
        world.run_until("addresses", LIMIT, |world| world.ledger.all_answered());

        for node in 0..self.hosts {
            let owned: Vec<_> = world
                .ledger
                .addresses_owned_at(node)
                .map(|(address, id)| (address, id.to_owned()))
                .collect();
            for (address, id) in owned {
                world.attach(node, &id, address);
                world.add_name(node, &id);
            }
        }

        world.run_until("containers", LIMIT, |world| world.ledger.all_answered());
    }
}

impl World<Daemon> {
    /// Returns the hosts with which a host has a connection.
    #[must_use]
    pub fn neighbours(&self, node: usize) -> Vec<usize> {
        let links = self.nodes[node].mesh().own().unwrap().connections.iter();
        links.map(|link| crate::node_of(link.name)).collect()
    }

    fn add_name(&mut self, node: usize, name: &str) {
        let name = name.to_owned();
        self.send_request(node, ClientRequest::Name { name, exists: true });
    }

    /// Adds a name at a host, and returns the time until all running hosts answer for it.
    pub fn spread_name(&mut self, node: usize, name: &str) -> Duration {
        let start = self.now;
        self.add_name(node, name);

        for other in self.running_nodes() {
            while !self.resolves(other, name) {
                if self.now > start + Duration::from_secs(LIMIT) {
                    self.fail(&format!("peer {other} does not learn the name {name}"));
                }
                self.run_for(Duration::from_millis(10));
            }
        }

        self.now - start
    }

    /// Returns the IP traffic of all hosts so far, in bytes.
    fn sent_bytes(&self) -> u64 {
        let gossip = self.traffic.total();
        let probes = self.nodes.iter().map(|host| host.data_path.probe_bytes());
        gossip.bytes + gossip.messages * MESSAGE_OVERHEAD + probes.sum::<u64>()
    }

    /// Checks that each running host knows exactly the running hosts, and has a route to each.
    ///
    /// # Errors
    /// Names a host that does not.
    pub fn knows_all_hosts(&mut self) -> Result<(), String> {
        let up = self.running_nodes();
        for &node in &up {
            let mesh = self.nodes[node].mesh();
            let routed = mesh.unicast_routes().map(|(peer, _)| peer);
            if mesh.peer_count() != up.len() || routed.ne(up.iter().map(|node| name(*node))) {
                let (known, routes) = (mesh.peer_count(), mesh.unicast_routes().count());
                return Err(format!(
                    "peer {node} knows {known} hosts, and has {routes} routes"
                ));
            }
        }

        Ok(())
    }

    /// Checks that the running hosts agree on who they are, on the address ring and on all names.
    /// Connections may still be changing.
    ///
    /// # Errors
    /// Describes the first difference.
    pub fn agrees(&mut self) -> Result<(), String> {
        self.ledger.all_answered()?;
        self.knows_all_hosts()?;
        self.rings_agree()?;

        let up = self.running_nodes();
        let checksum = |node: usize| self.nodes[node].node().names().map(Reconcile::checksum);
        if let Some(node) = up.iter().find(|node| checksum(**node) != checksum(up[0])) {
            return Err(format!("peers {} and {node} have different names", up[0]));
        }

        let witnesses: Vec<_> = up
            .iter()
            .step_by(up.len().div_ceil(WITNESSES))
            .copied()
            .collect();
        self.names_agree_at(&witnesses)
    }
}
