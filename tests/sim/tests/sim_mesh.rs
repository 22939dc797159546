//! Simulation of the mesh: discovery, connection limits, restarts, partitions and gossip, with many
//! seeds.
#![allow(clippy::unwrap_used, clippy::expect_used)]

use std::collections::BTreeSet;

use rand::RngExt;
use rand::seq::SliceRandom;
use weave_sim::test_channel::{self, TestChannel, TestChannels};
use weave_sim::{MeshWorld, Settings, name};

type World = MeshWorld<TestChannels>;

/// Number of peers that a debug build can simulate within a few seconds.
const LARGE_MESH: usize = 32;

fn settings(seed: u64, peers: usize) -> Settings {
    Settings {
        seed,
        peers,
        discovery: true,
        conn_limit: 0,
        same_short_id: false,
    }
}

fn world(settings: Settings) -> World {
    World::new(settings, |_| TestChannels::default())
}

/// Connects the peers in a random tree with some additional connections. Returns the targets of
/// each peer.
fn connect_sparsely(world: &mut World) -> Vec<Vec<usize>> {
    let mut dials = vec![Vec::new(); world.nodes.len()];
    let mut order: Vec<usize> = (0..world.nodes.len()).collect();
    order.shuffle(&mut world.rng);

    for i in 1..order.len() {
        let mut to = vec![order[world.rng.random_range(0..i)]];
        if world.rng.random_range(0..3) == 0 {
            to.push(order[world.rng.random_range(0..i)]);
        }
        world.connect(order[i], &to);
        dials[order[i]] = to;
    }

    dials
}

/// Returns peers that each have one other peer as their target. Discovery finds the rest.
fn connected_world(settings: Settings) -> World {
    let mut world = world(settings);
    for node in 1..world.nodes.len() {
        let to = world.rng.random_range(0..node);
        world.connect(node, &[to]);
    }
    world
}

#[test]
fn discovery_makes_a_full_mesh() {
    for (seed, peers) in (0..12).map(|s| (s, 2 + s as usize)).chain([(100, 25)]) {
        let mut world = connected_world(settings(seed, peers));
        world.run_until("a full mesh", 120, World::full_mesh);
        assert!(
            !world.closed.keys().any(|reason| reason.contains("keep up")),
            "{:?}",
            world.closed
        );
    }
}

/// Only 32 peers: starting a full mesh of a hundred peers causes gigabytes of gossip.
#[test]
fn discovery_makes_a_large_full_mesh() {
    let mut world = connected_world(settings(1, LARGE_MESH));
    world.run_until("a large full mesh", 120, World::full_mesh);

    world.lose_connections(20);
    world.run(2);
    world.run_until(
        "a large full mesh after lost connections",
        600,
        World::full_mesh,
    );
}

/// Restarts some peers with their original targets, and closes some connections.
fn disturb(world: &mut World, dials: &[Vec<usize>]) {
    let peers = world.nodes.len();
    for _ in 0..6 {
        let node = world.rng.random_range(0..peers);
        world.crash(node);
        let pause = world.rng.random_range(0..5);
        world.run(pause);
        world.restart(node, TestChannels::default(), &dials[node]);
    }

    world.lose_connections(10);
    world.run(3);
}

#[test]
fn a_sparse_mesh_of_a_hundred_peers_recovers_from_faults() {
    for seed in 200..202 {
        let mut world = world(Settings {
            discovery: false,
            ..settings(seed, 100)
        });
        let dials = connect_sparsely(&mut world);
        world.run_until("a converged sparse mesh", 120, World::converged);

        disturb(&mut world, &dials);
        world.partition(|n| n / 50);
        world.run(40);
        world.partition(|_| 0);
        world.run_until(
            "a converged sparse mesh after a partition",
            900,
            World::converged,
        );
    }
}

#[test]
fn sparse_meshes_settle_without_discovery() {
    for (seed, peers) in (0..20).map(|s| (s, 3 + s as usize)).chain([(50, 100)]) {
        let mut world = world(Settings {
            discovery: false,
            ..settings(seed, peers)
        });
        connect_sparsely(&mut world);
        world.run_until("a converged sparse mesh", 120, World::converged);
    }
}

/// The first peers must not use all their connections among themselves: later and restarted peers
/// must be able to join.
#[test]
fn connection_limits_are_kept_without_isolating_peers() {
    for seed in 0..6 {
        let mut world = connected_world(Settings {
            conn_limit: 5,
            ..settings(seed, 16)
        });
        world.run_until(
            "a converged mesh with a connection limit",
            300,
            World::converged,
        );

        let node = world.rng.random_range(1..16);
        world.crash(node);
        world.run(40);
        world.restart(node, TestChannels::default(), &[node - 1]);
        world.run_until(
            "a converged mesh with a connection limit after a restart",
            300,
            World::converged,
        );

        world.partition(|n| n % 2);
        world.run(60);
        world.partition(|_| 0);
        world.run_until(
            "a converged mesh with a connection limit after a partition",
            900,
            World::converged,
        );

        for node in &world.nodes {
            assert!(node.mesh.own().unwrap().connections.len() <= 5);
        }
    }
}

#[test]
fn equal_short_ids_become_unique() {
    for seed in 0..6 {
        let mut world = connected_world(Settings {
            same_short_id: true,
            ..settings(seed, 12)
        });
        world.run_until("a full mesh with unique short IDs", 120, World::full_mesh);
    }
}

#[test]
fn restarted_peers_rejoin_the_mesh() {
    for seed in 0..8 {
        let mut world = connected_world(settings(seed, 8));
        world.run_until("a full mesh", 120, World::full_mesh);

        for round in 0..3 {
            let node = world.rng.random_range(0..8);
            world.crash(node);
            if world.rng.random() {
                world.run(world.settings.seed % 7);
            }
            world.restart(node, TestChannels::default(), &[(node + 1 + round) % 8]);
        }

        world.run_until("a full mesh after restarts", 600, World::full_mesh);
    }
}

/// Other peers remember a higher version of the restarted peer's entry than it would reach by
/// itself.
#[test]
fn a_restarted_peer_replaces_its_remembered_topology_entry() {
    for seed in 0..8 {
        let mut world = world(Settings {
            discovery: false,
            ..settings(seed, 4)
        });
        for n in 1..4 {
            world.connect(n, &[n - 1]);
        }

        for _ in 0..4 {
            world.run_until("a converged line", 120, World::converged);
            world.crash(3);
            world.restart(3, TestChannels::default(), &[2]);
        }
        world.run_until("a converged line", 120, World::converged);

        world.crash(2);
        world.restart(2, TestChannels::default(), &[1, 3]);
        world.run_until("a converged line after a restart", 120, World::converged);
    }
}

#[test]
fn all_peers_forget_a_stopped_peer() {
    for seed in 0..6 {
        let mut world = connected_world(settings(seed, 9));
        for node in &mut world.nodes {
            node.app.test_channel = Some(TestChannel::default());
        }
        world.run_until("a full mesh", 120, World::full_mesh);

        world.crash(3);
        world.crash(7);
        world.run_until(
            "a full mesh without the stopped peers",
            60,
            World::full_mesh,
        );

        for node in world.nodes.iter().filter(|n| n.up) {
            let gone: BTreeSet<_> = node
                .app
                .test_channel
                .as_ref()
                .unwrap()
                .gone
                .iter()
                .copied()
                .collect();
            assert!(
                gone.contains(&name(3)) && gone.contains(&name(7)),
                "channels were not informed of stopped peers: {gone:?}"
            );
        }
    }
}

#[test]
fn a_full_mesh_returns_after_a_partition() {
    for seed in 0..6 {
        let mut world = connected_world(settings(seed, 10));
        world.run_until("a full mesh", 120, World::full_mesh);

        world.partition(|n| n % 2);
        for half in 0..2 {
            let group: Vec<usize> = (0..10).filter(|n| n % 2 == half).collect();
            world.run_until("a converged half of the mesh", 120, |w| {
                w.converged_among(&group)
            });
        }

        world.run(seed * 20);
        world.partition(|_| 0);
        // Across the partition, only targets given at launch are dialled.
        world.run_until("a full mesh after a partition", 900, World::full_mesh);
    }
}

#[test]
fn peers_relay_messages_of_unknown_channels() {
    for seed in 0..10 {
        let peers = 14;
        let mut world = world(Settings {
            discovery: false,
            ..settings(seed, peers)
        });
        for n in (0..peers).filter(|n| n % 3 != 2) {
            world.nodes[n].app.test_channel = Some(TestChannel::default());
        }

        connect_sparsely(&mut world);
        world.run_until("a converged sparse mesh", 120, World::converged);

        let with_channel: Vec<usize> = (0..peers)
            .filter(|n| world.nodes[*n].app.test_channel.is_some())
            .collect();
        for &from in &with_channel {
            for &to in with_channel.iter().filter(|to| **to != from) {
                world.act(from, |_, out| {
                    out.unicast(name(to), vec![from as u8, to as u8]).unwrap()
                });
            }
            world.act(from, |_, out| {
                out.broadcast(test_channel::data([from as u64]))
            });
        }

        world.run(5);
        for &here in &with_channel {
            let test_channel = world.nodes[here].app.test_channel.as_mut().unwrap();
            test_channel.unicasts.sort();
            test_channel.broadcasts.sort();
            let others = with_channel.iter().filter(|n| **n != here);
            let unicasts: Vec<_> = others
                .clone()
                .map(|n| (name(*n), vec![*n as u8, here as u8]))
                .collect();
            let broadcasts: Vec<_> = others
                .map(|n| (name(*n), (*n as u64).to_be_bytes().to_vec()))
                .collect();

            assert_eq!(
                test_channel.unicasts, unicasts,
                "seed {seed}, unicasts at peer {here}"
            );
            assert_eq!(
                test_channel.broadcasts, broadcasts,
                "seed {seed}, broadcasts at peer {here}"
            );
        }
    }
}

#[test]
fn peers_relay_gossip_of_unknown_channels() {
    for seed in 0..6 {
        let peers = 12;
        let mut world = world(Settings {
            discovery: false,
            ..settings(seed, peers)
        });

        // Every second peer of the line does not know the channel.
        for n in 1..peers {
            world.connect(n, &[n - 1]);
        }
        world.run_until("a converged line", 120, World::converged);

        for n in (0..peers).step_by(2) {
            world.nodes[n].app.test_channel = Some(TestChannel {
                numbers: BTreeSet::from([n as u64]),
                ..TestChannel::default()
            });
        }

        world.run_until("all peers to know all numbers", 600, |w| {
            let lagging = w
                .nodes
                .iter()
                .filter_map(|host| host.app.test_channel.as_ref())
                .filter(|channel| channel.numbers.len() != peers / 2)
                .count();
            if lagging == 0 {
                Ok(())
            } else {
                Err(format!("{lagging} peers do not know all numbers"))
            }
        });
    }
}

#[test]
fn a_channel_error_closes_the_connection_with_its_reason() {
    let mut world = world(settings(3, 2));
    for node in &mut world.nodes {
        node.app.test_channel = Some(TestChannel::default());
    }
    world.connect(0, &[1]);
    world.run_until("two connected peers", 60, World::full_mesh);

    let poison = u64::from_be_bytes(test_channel::POISON.try_into().unwrap());
    world.nodes[1]
        .app
        .test_channel
        .as_mut()
        .unwrap()
        .numbers
        .insert(poison);

    world.run_until("the reason in the status of connections", 60, |w| {
        let status = w.nodes[0].mesh.connections_status(w.now);
        let found = status.iter().any(|s| {
            s.error
                .as_ref()
                .is_some_and(|error| error.to_string() == "the test channel rejects this payload")
        });
        if found {
            Ok(())
        } else {
            Err(format!("{status:?}"))
        }
    });
}

#[test]
fn mesh_runs_with_the_same_seed_are_identical() {
    let run = || {
        let mut world = connected_world(settings(42, 10));
        world.run(60);
        (
            world.handled,
            world.traffic.clone(),
            world
                .nodes
                .iter()
                .map(|n| n.mesh.own().cloned())
                .collect::<Vec<_>>(),
        )
    };
    assert_eq!(run(), run());
}

/// Each half forms a triangle, in which no peer has room for another connection.
#[test]
fn a_partition_heals_although_all_peers_are_at_their_limit() {
    for seed in 0..6 {
        let mut world = world(Settings {
            conn_limit: 2,
            ..settings(seed, 6)
        });

        for node in 1..6 {
            world.connect(node, &[node - 1]);
            world.run(3);
        }
        world.run_until("a converged line", 60, World::converged);

        world.partition(|n| n / 3);
        world.run(30);
        for (from, to) in [(0, 2), (3, 5)] {
            world.connect(from, &[to]);
        }
        world.run(600);

        assert!(
            world
                .nodes
                .iter()
                .all(|node| node.mesh.own().unwrap().connections.len() == 2)
        );

        world.partition(|_| 0);
        world.run_until("one mesh", 15, World::converged);
    }
}
