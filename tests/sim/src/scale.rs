//! Cost of a cluster by its size: idle traffic, and the times until news has spread and failures
//! have been overcome.

use std::fmt;
use std::time::{Duration, Instant};

use rand::seq::SliceRandom;
use weave_ipam::mode::InitMode;
use weave_mesh::reconcile::Reconcile;
use weave_node::TrustRequest;

use super::ephemeral::key;
use super::statistics::resident_memory;
use super::{ClientRequest, Daemon, LaunchOptions, Process, Settings, Traffic, World, name};

/// Host with which all others are launched.
const CREATOR: usize = 0;
/// Time in which all hosts are launched.
const LAUNCH_TIME: Duration = Duration::from_secs(20);
/// Time that each host of the cluster adds to the longest turn of a daemon, in microseconds.
const TURN_PER_HOST: u64 = 100;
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

/// Method by which the hosts of a cluster authenticate each other.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Authentication {
    /// No authentication, and no encryption.
    None,
    /// A common password.
    Password,
    /// Host keys. The creator is the only admin.
    HostKeys,
}

/// Time until all hosts agree again after an event, and what each has sent meanwhile.
#[derive(Debug, Clone, Copy)]
pub struct Recovery {
    /// Simulated time.
    pub time: Duration,
    /// Average IP traffic of a running host, in bytes.
    pub bytes: u64,
}

impl fmt::Display for Recovery {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} s, {} kB", self.time.as_secs(), self.bytes / 1000)
    }
}

/// Cluster to measure.
#[derive(Debug, Clone)]
pub struct Scale {
    /// Seed of all random choices.
    pub seed: u64,
    /// Number of hosts.
    pub hosts: usize,
    /// Number of containers of all hosts together, each with an address, a name and labels.
    pub containers: usize,
    /// Method of authentication.
    pub authentication: Authentication,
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
    /// Resident memory of the simulator for each host of the idle cluster, in bytes.
    pub memory: u64,
    /// From the launch of the first host. All are launched within twenty seconds.
    pub joining: Recovery,
    /// From the revocation of a host; `None` without host keys.
    pub revocation: Option<Recovery>,
    /// From the restart of all daemons at once.
    pub restart: Recovery,
    /// From the end of a partition between two halves of the cluster.
    pub partition: Recovery,
    /// From the death of a third of the hosts' daemons, the creator among them.
    pub deaths: Recovery,
}

impl ScaleFigures {
    /// Heading of the Markdown table whose lines [`fmt::Display`] writes.
    pub const HEADING: &str = "| hosts | containers | neighbours (most) | memory, MB | idle, B/s | new name, s | joining | revocation | restart of all | partition | a third dead |\n\
        |---|---|---|---|---|---|---|---|---|---|---|";
}

impl fmt::Display for ScaleFigures {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let cells = [
            self.hosts.to_string(),
            self.containers.to_string(),
            format!("{:.1} ({})", self.neighbours, self.most_neighbours),
            format!("{:.1}", self.memory as f64 / 1e6),
            self.idle_bytes.to_string(),
            format!("{:.2}", self.new_name.as_secs_f64()),
            self.joining.to_string(),
            self.revocation
                .map_or_else(String::new, |one| one.to_string()),
            self.restart.to_string(),
            self.partition.to_string(),
            self.deaths.to_string(),
        ];
        write!(f, "| {} |", cells.join(" | "))
    }
}

impl Scale {
    /// Returns hosts without keys that have not been launched.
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
            has_password: self.authentication == Authentication::Password,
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
        let mut logged = Traffic::default();
        let mut log = |world: &World<Daemon>, what: &str| {
            if self.verbose {
                let (real, memory) = (started.elapsed().as_secs(), resident_memory() >> 20);
                let (simulated, events) = (world.now.as_secs(), world.handled);
                eprintln!(
                    "{simulated:>5} s  {what} ({real} s of real time, {events} events, {memory} MB)"
                );
                self.print_traffic(&world.traffic.since(&logged));
                logged = world.traffic.clone();
            }
        };

        let memory_before = resident_memory();
        let has_keys = self.authentication == Authentication::HostKeys;
        let world = &mut if has_keys {
            World::with_members(self.seed, 1, self.hosts - 1, self.full_mesh_limit)
        } else {
            self.world()
        };
        for host in &mut world.nodes {
            host.max_turn = host.max_turn.max(TURN_PER_HOST * self.hosts as u64);
        }

        let joining = world.recover("joining", |world| self.launch_all(world));
        log(world, &format!("all hosts have joined: {joining}"));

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
        let memory = resident_memory().saturating_sub(memory_before) / self.hosts as u64;
        log(world, &format!("an idle host sends {idle_bytes} B/s"));

        let new_name = world.spread_name(self.hosts - 1, "news");
        log(world, &format!("a new name has spread in {new_name:.2?}"));

        let revocation = has_keys.then(|| world.recover("a revocation", |world| world.revoke(1)));
        log(world, &format!("after a revocation: {revocation:?}"));

        let restart = world.recover("a restart", World::restart_all);
        log(world, &format!("after a restart of all: {restart}"));

        world.partition_with_news(self.partition);
        let partition = world.recover("a partition", |world| world.partition(|_| 0));
        log(world, &format!("after a partition: {partition}"));

        let deaths = world.recover("deaths", World::lose_a_third);
        log(world, &format!("after the deaths: {deaths}"));

        ScaleFigures {
            hosts: self.hosts,
            containers: self.containers,
            neighbours: counts.iter().sum::<usize>() as f64 / self.hosts as f64,
            most_neighbours: counts.into_iter().max().unwrap_or_default(),
            idle_bytes,
            new_name,
            memory,
            joining,
            revocation,
            restart,
            partition,
            deaths,
        }
    }

    /// Prints the kinds of messages of which a host has sent at least 1 kB.
    fn print_traffic(&self, traffic: &Traffic) {
        let hosts = self.hosts as u64;
        for ((tag, channel), sent) in traffic.iter() {
            let (messages, kilobytes) = (sent.messages / hosts, sent.bytes / hosts / 1000);
            if kilobytes > 0 {
                eprintln!(
                    "{:9}tag {tag} {channel}: {messages} messages, {kilobytes} kB",
                    ""
                );
            }
        }
    }

    fn launch_all(&self, world: &mut World<Daemon>) {
        if self.authentication != Authentication::HostKeys {
            for node in 0..self.hosts {
                world.launch(node, (node != CREATOR).then_some(CREATOR).as_slice());
                world.run_for(LAUNCH_TIME / self.hosts as u32);
            }
            return;
        }

        world.invite(self.hosts as u32, None);
        let start = world.now;
        let group = self.hosts.div_ceil(50);
        for first in (1..self.hosts).step_by(group) {
            let end = self.hosts.min(first + group);
            world.join_together(first..end);

            let due = start + LAUNCH_TIME * end as u32 / self.hosts as u32;
            world.run_for(due.saturating_sub(world.now));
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

    /// Brings an event about, and runs until all hosts agree.
    fn recover(&mut self, what: &str, event: impl FnOnce(&mut Self)) -> Recovery {
        let (start, before) = (self.now, self.sent_bytes());
        event(self);
        self.run_until(&format!("agreement after {what}"), LIMIT, Self::agrees);

        Recovery {
            time: self.now - start,
            bytes: self.sent_bytes().saturating_sub(before) / self.running_nodes().len() as u64,
        }
    }

    /// Revokes a host, and stops it once all others have saved that.
    fn revoke(&mut self, node: usize) {
        self.ask_admin(&TrustRequest::Revoke {
            host: format!("host{node}"),
            recovery: None,
        });
        self.run_until("the revocation", LIMIT, |world| {
            let admits = |other: &usize| {
                let saved = world.nodes[*other].saved_credentials().unwrap();
                *other != node && saved.roster.member(key(node).public()).is_some()
            };
            let unaware = world.running_nodes().into_iter().find(admits);
            unaware.map_or(Ok(()), |other| Err(format!("peer {other} admits it")))
        });

        self.crash(node);
        self.erase(node);
    }

    fn restart_all(&mut self) {
        let nodes = self.running_nodes();
        nodes.iter().for_each(|node| self.kill(*node));
        self.run(1);

        for node in nodes {
            self.launch(node, &[]);
        }
        self.run(1);
    }

    /// Splits the cluster for some seconds, and gives each side news for the other.
    fn partition_with_news(&mut self, seconds: u64) {
        self.partition(|node| node % 2);
        self.run(seconds);

        for side in 0..2 {
            let node = self
                .running_nodes()
                .into_iter()
                .find(|node| node % 2 == side);
            self.add_name(node.unwrap(), &format!("side{side}"));
        }
        self.run(2);
    }

    fn lose_a_third(&mut self) {
        let mut nodes = self.running_nodes();
        nodes[CREATOR + 1..].shuffle(&mut self.rng);

        for &node in &nodes[..nodes.len() / 3] {
            self.crash(node);
            self.ledger.names.retain(|_, (owner, _)| *owner != node);
        }
    }

    fn add_name(&mut self, node: usize, name: &str) {
        let name = name.to_owned();
        if self.nodes[node].saved_credentials().is_none() {
            return self.send_request(node, ClientRequest::Name { name, exists: true });
        }

        // With host keys, a name counts only for the address of one of the host's containers.
        let (address, _) = self.ledger.addresses_owned_at(node).next().unwrap();
        self.ledger.names.insert(name.clone(), (node, Some(true)));
        self.send_request(node, ClientRequest::NameAddress(name, address));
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
