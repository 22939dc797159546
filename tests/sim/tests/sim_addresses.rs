//! Simulation of announced addresses, quick restarts, long partitions, and the cost of an idle
//! connection.

use std::net::SocketAddr;

use weave_mesh::candidates::OwnAddresses;
use weave_mesh::core::MeshInput;
use weave_sim::test_channel::TestChannels;
use weave_sim::{MeshWorld, Settings, name};

type World = MeshWorld<TestChannels>;

/// Bytes around a message: its length, TLS, and the headers of its segment and of the
/// acknowledgement, with Ethernet.
const OVERHEAD: u64 = 4 + 22 + 2 * 66;

fn settings(seed: u64, peers: usize) -> Settings {
    Settings {
        seed,
        peers,
        discovery: true,
        conn_limit: 0,
        same_short_id: false,
    }
}

/// Returns peers that have all joined through the first one.
fn joined(settings: Settings) -> World {
    let mut world = World::new(settings, |_| TestChannels::default());
    for node in 1..world.nodes.len() {
        world.connect(node, &[0]);
    }
    world.run_until("a converged mesh", 120, World::converged);
    world
}

#[test]
fn announced_addresses_reach_all_peers() {
    let mut world = joined(settings(1, 4));
    world.run_until("a full mesh", 120, World::full_mesh);

    let addresses =
        ["192.168.1.2:6783", "[fd00::2]:6783"].map(|text| text.parse::<SocketAddr>().unwrap());
    let own = OwnAddresses {
        interfaces: addresses.iter().map(SocketAddr::ip).collect(),
        ..OwnAddresses::default()
    };
    world.input(3, MeshInput::OwnAddresses(own));
    world.run_until("the announcement", 2, World::converged);

    assert!(
        world.nodes[1]
            .mesh
            .addresses_of(name(3))
            .ends_with(&addresses)
    );
}

/// A bare mesh starts at version 0, as after a step of the clock, so it has to overtake its earlier
/// record.
#[test]
fn all_peers_around_a_hub_learn_of_a_restart_without_a_digest() {
    for seed in 0..8 {
        let mut world = joined(Settings {
            discovery: false,
            ..settings(seed, 20)
        });

        let conn = world.nodes[0].mesh.connection_to(name(1)).unwrap();
        let error = weave_types::connection::ConnectionError::other("reset");
        world.crash(1);
        world.input(0, MeshInput::Closed { conn, error });

        world.restart(1, TestChannels::default(), &[0]);
        world.run_until("the new process", 5, World::converged);
    }
}

#[test]
fn a_long_partition_heals_within_ten_seconds() {
    for seed in 0..8 {
        let mut world = joined(settings(seed, 5));
        world.run_until("a full mesh", 120, World::full_mesh);

        world.crash(0);
        world.run(30);
        world.partition(|node| node % 2);
        world.run(30);

        if seed % 2 == 1 {
            // Each peer then has only the reserve of its limit left.
            world.settings.conn_limit = 2;
            for node in 1..5 {
                let known = world.nodes[node].process.mesh.take_known_peers().unwrap();
                world.crash(node);
                world.restart(node, TestChannels::default(), &[]);
                world.nodes[node].process.mesh.restore_known_peers(known);
                world.input(node, MeshInput::Tick);
            }
        }

        world.run(7200);
        world.partition(|_| 0);
        world.run_until("a route across the partition", 10, |world| {
            let hop = world.nodes[1].mesh.unicast_next_hop(name(2));
            hop.map(drop).ok_or_else(String::new)
        });
    }
}

#[test]
fn an_idle_connection_carries_only_heartbeats() {
    let mut world = joined(settings(1, 2));
    world.run(15);
    for _ in 0..10 {
        let before = world.traffic.clone();
        world.run(40);
        let sent = world.traffic.since(&before).total();
        assert!(sent.messages >= 4, "{sent:?}");
        assert!(sent.bytes + sent.messages * OVERHEAD < 28 * 40, "{sent:?}");
    }
}
