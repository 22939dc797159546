//! Paths in a partial mesh, which open at the first packet and close when they are idle.

use std::time::Duration;

use weave_paths::IDLE_TIMEOUT;
use weave_sim::{Daemon, Echo, FramePath, Nat, Protocol, World, name};

use super::net::{BYPASS, ESP, NAT_T, PingNetwork, Security};

const HOSTS: usize = 16;
/// Time after its last frame by which a pair has given up its path.
const RELEASED: Duration = IDLE_TIMEOUT.saturating_add(Duration::from_secs(90));

/// Partial mesh, and two of its hosts that have no connection.
struct Cluster {
    world: World<Daemon>,
    pair: [usize; 2],
}

impl Cluster {
    fn new(security: Security) -> Self {
        Self::start(PingNetwork::new(0, HOSTS, security).world, |_| true)
    }

    /// Launches the hosts, and picks the pair among the `eligible` ones.
    fn start(mut world: World<Daemon>, eligible: impl Fn(usize) -> bool) -> Self {
        world.full_mesh_limit = 2;
        world.launch(0, &[]);
        for node in 1..HOSTS {
            world.launch(node, &[0]);
            world.run(1);
        }
        world.run(45);

        let hosts: Vec<_> = (1..HOSTS).filter(|node| eligible(*node)).collect();
        let mut pairs = hosts
            .iter()
            .flat_map(|a| hosts.iter().map(move |b| [*a, *b]));
        let pair = pairs.find(|&[a, b]| world.is_on_demand(a, b) && world.is_on_demand(b, a));
        let pair = pair.unwrap_or_else(|| world.fail("all pairs have a path"));

        Self { world, pair }
    }

    /// Sends pings at an interval, and requires that all are answered. Returns the last echo.
    fn ping(&mut self, count: u32, interval: Duration) -> Echo {
        let [a, b] = self.pair;
        let mut sent = Vec::new();
        for _ in 0..count {
            sent.push((self.world.now, self.world.ping(a, b, 84)));
            self.world.run_for(interval);
        }
        self.world.run(3);

        let mut last = None;
        for (at, number) in sent {
            last = self.world.echo(a, number);
            if last.is_none() {
                let log = self
                    .world
                    .packet_log(self.pair, at + Duration::from_secs(2));
                self.world
                    .fail(&format!("ping {number} at {at:?} was lost\n{log}"));
            }
        }

        last.unwrap()
    }

    fn reach(&mut self, path: FramePath) {
        let echo = self.ping(200, Duration::from_millis(50));
        assert_eq!(echo.paths, [path; 2]);
    }

    fn is_idle(&self) -> bool {
        let [a, b] = self.pair;
        self.has_no_path(a, b) && self.has_no_path(b, a)
    }

    /// Returns whether a host has no path, session or connection to another.
    fn has_no_path(&self, from: usize, to: usize) -> bool {
        let mesh = self.world.nodes[from].node().mesh();
        self.world.is_on_demand(from, to)
            && self.world.sessions(from, to).is_empty()
            && mesh.connection_to(name(to)).is_none()
    }

    fn open_close_and_open_again(mut self, path: FramePath) {
        assert!(self.is_idle());
        self.reach(path);
        self.world.run_for(RELEASED);
        assert!(self.is_idle());
        self.reach(path);
    }
}

#[test]
fn an_encrypted_pair_has_keys_and_a_tunnel_only_while_it_has_traffic() {
    Cluster::new(Security::Password).open_close_and_open_again(ESP);
}

#[test]
fn unencrypted_traffic_gets_connections_and_gives_the_surplus_up_when_idle() {
    let mut cluster = Cluster::new(Security::Open);
    let [client, _] = cluster.pair;
    for server in (0..HOSTS).filter(|node| *node != client) {
        cluster.pair = [client, server];
        let echo = cluster.ping(5, Duration::from_millis(200));
        assert_eq!(echo.paths, [BYPASS; 2]);
    }

    cluster.world.run_for(RELEASED);
    let idle = (0..HOSTS).filter(|node| cluster.world.is_on_demand(client, *node));
    assert!(idle.count() >= HOSTS / 3);
}

/// Floods, and with them the ARP requests of other pairs, get lost while the hosts disagree about
/// the tree.
#[test]
fn connections_for_traffic_come_and_go_without_moving_the_tree_of_floods() {
    let mut world = Cluster::new(Security::Open).world;
    let tree = |world: &World<Daemon>| {
        let meshes = world.nodes.iter().map(|host| host.node().mesh());
        meshes
            .flat_map(|mesh| mesh.flood_branches())
            .collect::<Vec<_>>()
    };
    let before = tree(&world);

    for client in 0..HOSTS {
        for server in 0..client {
            world.ping(client, server, 84);
        }
        world.run(2);
        assert!(
            tree(&world) == before,
            "the traffic of host {client} has moved the tree"
        );
    }

    world.run_for(RELEASED);
    assert!(tree(&world) == before, "pruning has moved the tree");
}

#[test]
fn a_pair_behind_nat_punches_at_its_first_packet() {
    let mut world = PingNetwork::new(0, HOSTS, Security::Password).world;
    let is_behind_nat = |node: usize| node >= HOSTS - 4;
    for node in (0..HOSTS).filter(|node| is_behind_nat(*node)) {
        world.underlay.add_site(Nat::Filtering, &[node]);
    }
    Cluster::start(world, is_behind_nat).open_close_and_open_again(NAT_T);
}

#[test]
fn a_pair_that_cannot_connect_is_relayed_without_loss() {
    for security in [Security::Open, Security::Password] {
        let mut world = PingNetwork::new(0, HOSTS, security).world;
        let is_behind_nat = |node: usize| node >= HOSTS - 2;
        for node in (0..HOSTS).filter(|node| is_behind_nat(*node)) {
            world.underlay.add_site(Nat::PortChanging, &[node]);
        }

        let mut cluster = Cluster::start(world, is_behind_nat);
        let echo = cluster.ping(RELEASED.as_secs() as u32, Duration::from_secs(1));
        assert!(
            matches!(echo.paths, [FramePath::Relay(_), FramePath::Relay(_)]),
            "{echo:?}"
        );
    }
}

#[test]
fn no_packet_is_lost_however_long_the_pause_before_it() {
    for security in [Security::Open, Security::Password] {
        let mut cluster = Cluster::new(security);
        for pause in (0..40).step_by(8) {
            cluster.ping(2, Duration::from_millis(1));
            cluster
                .world
                .run_for(IDLE_TIMEOUT + Duration::from_secs(pause) - Duration::from_secs(5));
        }
    }
}

#[test]
fn traffic_in_one_direction_keeps_the_session() {
    let mut cluster = Cluster::new(Security::Password);
    let [a, b] = cluster.pair;
    cluster.reach(ESP);

    let sessions = cluster.world.sessions(b, a);
    for _ in 0..RELEASED.as_secs() / 10 {
        cluster.world.send_one_way(a, b);
        cluster.world.run(10);
    }
    assert_eq!(cluster.world.sessions(b, a), sessions);
}

#[test]
fn a_tunnel_in_use_loses_nothing_while_a_daemon_restarts() {
    let mut cluster = Cluster::new(Security::Password);
    cluster.reach(ESP);
    for node in cluster.pair {
        cluster.world.crash(node);
        cluster.world.launch(node, &[0]);
        let echo = cluster.ping(450, Duration::from_millis(200));
        assert_eq!(echo.paths, [FramePath::Direct(Protocol::Esp); 2]);
    }
}

#[test]
fn an_idle_session_does_not_outlive_a_restart_of_its_peer() {
    let mut cluster = Cluster::new(Security::Password);
    cluster.reach(ESP);
    let [_, b] = cluster.pair;

    cluster.world.power_off(b);
    cluster.world.launch(b, &[0]);
    cluster.world.run(90);
    cluster.reach(ESP);
}

#[test]
fn a_busy_host_answers_on_the_fast_path_only_once_its_kernel_accepts_frames() {
    for end in 0..2 {
        let mut cluster = Cluster::new(Security::Open);
        cluster
            .world
            .delay_kernel(cluster.pair[end], Duration::from_millis(300));
        let echo = cluster.ping(300, Duration::from_millis(10));
        assert_eq!(echo.paths, [BYPASS; 2]);
    }
}
