//! Simulation of the gossip protocol between peers that reconcile their topology (compare digests
//! instead of sending all of it), and between such peers and peers that run Weave Net 2.
#![allow(clippy::unwrap_used, clippy::expect_used)]

use std::time::Duration;

use rand::RngExt;
use weave_mesh::core::MeshInput;
use weave_mesh::message::{GossipEnvelope, MeshMessage};
use weave_sim::test_channel::TestChannels;
use weave_sim::{Faults, MeshWorld, SentTotals, Settings, Traffic, name};

type World = MeshWorld<TestChannels>;

/// Kinds of messages in the traffic statistics: tag (4 is gossip, 17 is reconciliation) and
/// channel.
const TOPOLOGY: (u8, &str) = (4, "topology");
const RECONCILE: (u8, &str) = (17, "");

fn world(seed: u64, peers: usize, discovery: bool, is_weave_net: impl Fn(usize) -> bool) -> World {
    let settings = Settings {
        seed,
        peers,
        discovery,
        conn_limit: 0,
        same_short_id: false,
    };
    let mut world = World::new(settings, |_| TestChannels::default());
    for (n, node) in world.nodes.iter_mut().enumerate() {
        node.is_weave_net = is_weave_net(n);
    }
    world
}

/// Gives each peer from the index `from` on one other peer as its target.
fn join(world: &mut World, from: usize) {
    for node in from.max(1)..world.nodes.len() {
        let to = world.rng.random_range(0..node);
        world.connect(node, &[to]);
    }
}

fn sent_of(traffic: &Traffic, kind: (u8, &str)) -> SentTotals {
    let found = traffic.iter().find(|(k, _)| *k == kind);
    found.map(|(_, sent)| sent).unwrap_or_default()
}

/// Checks that no peer received messages that it cannot decode.
fn check_no_skipped(world: &World) {
    for node in &world.nodes {
        assert_eq!(node.mesh.counters().reconcile_skipped, 0);
    }
}

#[test]
fn reconciling_peers_send_no_full_state_and_little_when_idle() {
    let mut world = world(1, 24, true, |_| false);
    join(&mut world, 0);
    world.run_until("a full mesh", 120, World::full_mesh);
    world.run(60);

    let before = world.traffic.clone();
    world.run(300);
    let rest = world.traffic.since(&before);

    let each = sent_of(&rest, RECONCILE).bytes / 24 / 5;
    assert!(
        each < 2000,
        "{each} bytes per peer and minute without changes"
    );
    assert_eq!(sent_of(&world.traffic, TOPOLOGY), SentTotals::default());
    check_no_skipped(&world);
}

/// Returns the bytes that are sent while four peers join a full mesh of twenty.
fn traffic_of_joining(with_weave_net: bool) -> u64 {
    let mut world = world(2, 24, true, |_| with_weave_net);
    for node in 1..20 {
        world.connect(node, &[node - 1]);
    }
    world.run_until("a full mesh of twenty peers", 120, |world| {
        let is_full = world.nodes[..20]
            .iter()
            .all(|host| host.mesh.own().unwrap().connections.len() == 19);
        if is_full { Ok(()) } else { Err(String::new()) }
    });

    let before = world.traffic.clone();
    join(&mut world, 20);
    world.run_until("a full mesh of all peers", 120, World::full_mesh);

    world.traffic.since(&before).total().bytes
}

#[test]
fn joining_costs_less_traffic_than_with_originals() {
    let ours = traffic_of_joining(false);
    let theirs = traffic_of_joining(true);
    assert!(ours * 4 < theirs, "{ours} bytes, Weave Net peers {theirs}");
}

#[test]
fn meshes_with_originals_settle() {
    for seed in 0..6 {
        let discovery = seed % 2 == 0;
        let mut world = world(seed, 15, discovery, |n| n % 3 == seed as usize % 3);
        join(&mut world, 0);

        world.run_until(
            "a converged mesh with Weave Net peers",
            120,
            World::converged,
        );

        for _ in 0..4 {
            let node = world.rng.random_range(1..15);
            world.crash(node);
            let pause = world.rng.random_range(0..5);
            world.run(pause);
            world.restart(node, TestChannels::default(), &[node - 1, (node + 1) % 15]);
        }
        world.lose_connections(8);
        world.run(3);

        world.run_until(
            "a converged mesh with Weave Net peers after restarts",
            600,
            World::converged,
        );

        world.run(120);
        assert!(
            sent_of(&world.traffic, TOPOLOGY).messages > 0
                && sent_of(&world.traffic, RECONCILE).messages > 0
        );
        check_no_skipped(&world);
    }
}

#[test]
fn meshes_settle_despite_lost_duplicated_and_reordered_messages() {
    for seed in 0..4 {
        let mut world = world(seed, 14, true, |n| seed > 1 && n % 4 == 0);
        world.faults = Faults {
            lost: 100,
            duplicated: 100,
            delayed: 100,
        };

        join(&mut world, 0);
        world.run_until("a full mesh", 900, World::full_mesh);

        world.crash(3);
        world.run(20);
        world.restart(3, TestChannels::default(), &[5]);
        world.lose_connections(10);
        world.run(3);
        world.run_until("a full mesh after a restart", 900, World::full_mesh);
    }
}

/// Changes must spread as fast as between Weave Net peers, not only through the digests that peers
/// exchange every 30 s.
#[test]
fn topology_changes_spread_within_seconds() {
    let mut world = world(5, 30, false, |_| false);
    for node in 1..30 {
        world.connect(node, &[(node - 1) / 2]);
    }
    world.run_until("a converged tree", 60, World::converged);
    world.run(31);

    for round in 0..5 {
        world.connect(29 - round, &[20 - round]);
        world.run_until(
            "a converged mesh with an additional connection",
            8,
            World::converged,
        );
    }
}

/// All peers have reached their connection limit when a new peer arrives that knows only one of
/// them. Later, one of the old peers restarts.
#[test]
fn peers_at_their_connection_limit_accept_isolated_peers() {
    for seed in 0..8 {
        let mut world = world(seed, 13, true, |n| seed % 2 == 1 && n % 4 == 3);
        world.settings.conn_limit = 4;

        for node in 0..13 {
            world.restart(node, TestChannels::default(), &[]);
        }
        for node in 1..12 {
            world.connect(node, &[node - 1]);
        }

        let all: Vec<usize> = (0..12).collect();
        world.run_until("a converged mesh of twelve peers", 300, |w| {
            w.converged_among(&all)
        });

        // All peers open connections until they reach their limit.
        for node in 0..12 {
            world.connect(node, &[(node + 3) % 12, (node + 5) % 12]);
        }
        world.run(120);

        world.connect(12, &[seed as usize]);
        world.run_until("a converged mesh with the new peer", 120, World::converged);

        world.crash(4);
        world.run(60);
        world.restart(4, TestChannels::default(), &[7]);
        world.run_until(
            "a converged mesh with the restarted peer",
            120,
            World::converged,
        );

        for node in &world.nodes {
            assert!(node.mesh.own().unwrap().connections.len() <= 4);
        }
    }
}

/// Peers with different topologies may relay messages in circles, so the number of relayed messages
/// is limited.
#[test]
fn the_rate_of_relayed_messages_is_limited() {
    let mut world = world(7, 3, false, |_| false);
    world.connect(0, &[1]);
    world.connect(1, &[2]);
    world.run_until("a converged line", 60, World::converged);

    let before = world.traffic.clone();
    let conn = world.nodes[1].mesh.connection_to(name(0)).unwrap();
    for tick in 0..400 {
        for _ in 0..100 {
            let envelope = GossipEnvelope {
                channel: "any".to_owned(),
                source: name(0),
                payload: vec![tick as u8; 10],
            };
            let message = if tick % 2 == 0 {
                MeshMessage::Broadcast(envelope)
            } else {
                let to = name(2);
                let raw = None;
                MeshMessage::Unicast { to, envelope, raw }
            };
            world.input(1, MeshInput::Received { conn, message });
        }
        world.run_for(Duration::from_millis(10));
    }

    let relayed = world.traffic.since(&before);
    let relayed =
        sent_of(&relayed, (5, "other")).messages + sent_of(&relayed, (6, "other")).messages;
    assert!(
        (1000..3000).contains(&relayed),
        "{relayed} of 40000 messages were relayed"
    );
    assert!(world.nodes[1].mesh.counters().relays_limited > 30_000);

    // Other traffic is not affected.
    world.run(10);
    world.converged().unwrap();
}
