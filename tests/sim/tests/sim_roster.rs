//! Simulation of a cluster with host keys: partitions, restarts, and admins that revoke each other.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};
use weave_ipam::mode::InitMode;
use weave_membership::roster::{Credentials, Hex, SecretKey};
use weave_node::TrustRequest;
use weave_sim::{ClientRequest, Daemon, DiskHealth, LaunchOptions, Settings, World, name, node_of};

const SEEDS: u64 = 6;
const PEERS: usize = 7;
/// Hosts 0 and 1 are admins. Nobody revokes these hosts, of which one is on each side of a
/// partition.
const WITNESSES: [usize; 3] = [4, 5, 6];

fn recovery_key() -> SecretKey {
    Hex([7; 32]).into()
}

/// Returns why and how often hosts have closed connections, except those to themselves.
fn closed_connections(world: &World<Daemon>) -> Vec<(String, usize)> {
    world
        .closed
        .clone()
        .into_iter()
        .filter(|(why, _)| !why.contains("ourself"))
        .collect()
}

struct Cluster {
    world: World<Daemon>,
    rng: SmallRng,
    /// Hosts that each host has saved as revoked, unless revocations may be void.
    seen_revoked: Option<Vec<BTreeSet<usize>>>,
}

impl Cluster {
    /// Launches hosts with a password, and moves them to keys.
    fn new(seed: u64) -> Self {
        let settings = Settings {
            seed,
            peers: PEERS,
            discovery: true,
            conn_limit: 0,
            same_short_id: false,
        };
        let mut world = World::with_daemons(settings, |_| LaunchOptions {
            range: "10.32.0.0/24".parse().unwrap(),
            init: InitMode::Seed((0..PEERS).map(name).collect()),
            has_password: true,
            has_fast_path: true,
        });

        for node in 0..PEERS {
            world.launch(node, &WITNESSES);
        }
        world.run_until("a full mesh", 60, |world| world.full_mesh());

        let rng = SmallRng::seed_from_u64(seed);
        let seen_revoked = Some(vec![BTreeSet::new(); PEERS]);
        let mut cluster = Self {
            world,
            rng,
            seen_revoked,
        };

        cluster.command(0, &TrustRequest::Create(recovery_key()));
        cluster.wait_members(&(0..PEERS).collect::<Vec<_>>());

        let closed = closed_connections(&cluster.world);
        cluster.command(0, &TrustRequest::Lock { force: false });
        cluster.command(1, &TrustRequest::Recover(recovery_key()));
        cluster.world.run(40);

        assert!(
            (0..PEERS).all(|node| cluster.saved(node).is_locked()),
            "seed {seed}"
        );
        assert_eq!(
            closed_connections(&cluster.world),
            closed,
            "seed {seed}: the lock has closed a connection"
        );

        cluster
    }

    fn command(&mut self, node: usize, request: &TrustRequest) {
        self.world.send_request(
            node,
            ClientRequest::Trust(serde_json::to_string(request).unwrap()),
        );
    }

    fn revoke(&mut self, by: usize, node: usize) {
        self.command(
            by,
            &TrustRequest::Revoke {
                host: format!("host{node}"),
                recovery: None,
            },
        );
    }

    fn saved(&self, node: usize) -> Arc<Credentials> {
        self.world.nodes[node].saved_credentials().unwrap()
    }

    /// Waits until these hosts have the same roster, in which they are the members.
    fn wait_members(&mut self, members: &[usize]) {
        let names: BTreeSet<_> = members.iter().copied().map(name).collect();

        self.world.run_until("one roster", 300, |world| {
            let rosters: Vec<_> = members
                .iter()
                .map(|node| {
                    world.nodes[*node]
                        .saved_credentials()
                        .map(|saved| saved.roster.clone())
                })
                .collect();
            let is_right = rosters.iter().all(|roster| {
                *roster == rosters[0]
                    && roster
                        .as_ref()
                        .is_some_and(|roster| roster.names() == names)
            });

            let found: Vec<_> = rosters
                .iter()
                .flatten()
                .map(|roster| roster.names())
                .collect();
            is_right.then_some(()).ok_or(format!("{found:?}"))
        });
    }

    /// Runs with crashes and lost connections, and checks that no revoked key returns.
    fn shake(&mut self, rounds: usize) {
        for _ in 0..rounds {
            let node = self.rng.random_range(0..PEERS);
            match self.rng.random_range(0..4) {
                0 => {
                    self.world.crash(node);
                    self.world.launch(node, &WITNESSES);
                }
                1 => self.world.lose_connections(5),
                _ => {}
            }
            self.world
                .run_for(Duration::from_millis(self.rng.random_range(1..3000)));

            for node in 0..PEERS {
                let now: BTreeSet<_> = self
                    .saved(node)
                    .roster
                    .evicted()
                    .into_iter()
                    .map(node_of)
                    .collect();
                if let Some(seen) = &mut self.seen_revoked
                    && !std::mem::replace(&mut seen[node], now).is_subset(&seen[node])
                {
                    self.world
                        .fail(&format!("a revoked key has returned on host {node}"));
                }
            }
        }
    }

    /// Checks that the members are a cluster of their own, which owns all addresses.
    fn check_end(&mut self, members: &[usize]) {
        self.wait_members(members);

        let names: BTreeSet<_> = members.iter().copied().map(name).collect();
        self.world
            .run_until("a cluster of the members", 300, |world| {
                for node in members {
                    let host = world.nodes[*node].node();
                    let peers: BTreeSet<_> = host.mesh().peers().map(|peer| peer.name).collect();
                    let owners = host.allocator().unwrap().ring().owners();
                    if peers != names || !owners.is_subset(&names) {
                        return Err(format!(
                            "host {node} has the peers {peers:?} and the owners {owners:?}"
                        ));
                    }
                }
                Ok(())
            });

        for (member, other) in members
            .iter()
            .flat_map(|member| (0..PEERS).map(move |other| (*member, other)))
        {
            assert!(members.contains(&other) || !self.world.forwards(member, other));
        }
    }
}

#[test]
fn admins_that_revoke_each_other_are_both_out_and_no_revoked_key_returns() {
    for seed in 0..SEEDS {
        let mut cluster = Cluster::new(seed);
        cluster.world.partition(|node| node % 2);
        // Each also revokes a member on the other side.
        for (admin, other, member) in [(0, 1, 3), (1, 0, 2)] {
            cluster.revoke(admin, member);
            cluster.revoke(admin, other);
        }

        cluster.world.run(40);
        cluster.shake(10);
        cluster.world.partition(|_| 0);
        cluster.shake(20);

        // Only an admin takes the addresses of revoked hosts over.
        cluster.command(WITNESSES[0], &TrustRequest::Recover(recovery_key()));
        cluster.check_end(&WITNESSES);
    }
}

#[test]
fn what_a_revoked_admin_does_in_a_partition_is_void() {
    for seed in 0..SEEDS {
        let mut cluster = Cluster::new(seed);
        cluster.seen_revoked = None;
        cluster.world.partition(|node| node % 2);
        cluster.revoke(0, 1);
        cluster.revoke(1, 2);
        cluster.world.run(40);
        assert!(cluster.saved(5).roster.evicted().contains(&name(2)));

        cluster.shake(10);
        cluster.world.partition(|_| 0);
        cluster.shake(20);
        cluster.check_end(&[0, 2, 3, 4, 5, 6]);
    }
}

#[test]
fn a_revocation_ends_the_next_hops_at_once_and_the_others_keep_theirs() {
    for seed in 0..SEEDS {
        let mut cluster = Cluster::new(seed);
        assert!(cluster.world.forwards(3, 4));

        cluster.revoke(0, 3);
        for step in 0..1000 {
            cluster.world.run_for(Duration::from_millis(10));
            assert!(
                cluster.world.forwards(2, 4) && cluster.world.forwards(4, 0),
                "seed {seed}"
            );
            let passes =
                |other| cluster.world.forwards(3, other) || cluster.world.forwards(other, 3);
            assert!(
                step < 200 || ![0, 1, 2, 4, 5, 6].into_iter().any(passes),
                "seed {seed}"
            );
        }
    }
}

#[test]
fn only_the_signature_of_a_host_that_has_saved_a_revocation_confirms_it() {
    let mut cluster = Cluster::new(0);
    let key = cluster.saved(3).key.public();
    let unconfirmed = |world: &mut World<Daemon>| {
        // The first request asks, and the second finds the answers.
        for _ in 0..2 {
            world.send_request(0, ClientRequest::Confirmations(key));
            world.run(2);
        }
        world.ledger.unconfirmed.take().map(|hosts| hosts.join(" "))
    };
    assert_eq!(unconfirmed(&mut cluster.world), None);

    cluster.world.set_disk(4, DiskHealth::Hangs);
    cluster.world.partition(|node| usize::from(node == 5));
    cluster.revoke(0, 3);
    cluster.world.run(2);
    assert_eq!(unconfirmed(&mut cluster.world).unwrap(), "host4 host5");

    cluster.world.set_disk(4, DiskHealth::Works);
    cluster.world.partition(|_| 0);
    cluster.wait_members(&[0, 1, 2, 4, 5, 6]);
    cluster.world.run(30);
    assert_eq!(unconfirmed(&mut cluster.world).unwrap(), "");
}
