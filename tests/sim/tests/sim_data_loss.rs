//! Simulation of hosts that lose their data while their containers run (control.md 1.11).

use weave_ipam::mode::InitMode;
use weave_sim::{ClientRequest, Daemon, LaunchOptions, Settings, World};

const SEEDS: u64 = 30;
const PEERS: usize = 4;
/// 10.32.0.0
const START: u32 = 0x0a20_0000;

/// Launches a host of a chain, in which each one knows only the next.
fn launch(world: &mut World<Daemon>, node: usize) {
    let next = Some(node + 1).filter(|next| *next < PEERS);
    world.launch(node, next.as_slice());
}

/// Returns a cluster whose daemons have crashed. Its containers have the addresses that a new ring
/// would give out first. For some seeds host 0 has no container, and so will not notice a loss of
/// data; for others host 1 is an observer.
fn crashed_cluster(seed: u64) -> World<Daemon> {
    let settings = Settings {
        seed,
        peers: PEERS,
        discovery: seed.is_multiple_of(2),
        conn_limit: 0,
        same_short_id: false,
    };
    let mut world = World::with_daemons(settings, |node| LaunchOptions {
        range: "10.32.0.0/24".parse().unwrap(),
        init: if node == 1 && seed.is_multiple_of(5) {
            InitMode::Observer
        } else {
            InitMode::default()
        },
        has_password: false,
        has_fast_path: true,
    });

    for node in 0..PEERS {
        launch(&mut world, node);
    }
    world.run(10);

    for node in usize::from(seed.is_multiple_of(3))..PEERS {
        for share in [0, 64, 85, 128, 170, 192] {
            let addr = START + share + (PEERS - node) as u32 - u32::from(share > 0);
            world.send_request(
                node,
                ClientRequest::Claim(format!("old{node}-{share}"), addr),
            );
            world.run_until("a claim", 60, |world| world.ledger.all_answered());
        }
    }

    for node in 0..PEERS {
        world.crash(node);
    }
    world
}

fn launch_and_allocate(world: &mut World<Daemon>, node: usize) {
    launch(world, node);
    for number in 0..3 {
        world.send_request(node, ClientRequest::Allocate(format!("new{node}-{number}")));
    }
}

/// Checks that all requests succeed with one ring. The ledger fails a run in which an address is
/// given out twice.
fn check_recovery(world: &mut World<Daemon>, granted_before: u64) {
    world.run_until("addresses", 600, |world| {
        world.ledger.all_answered()?;
        world.rings_agree()
    });
    assert_eq!(world.ledger.granted, granted_before + 3 * PEERS as u64);
}

#[test]
fn hosts_that_all_lost_their_data_create_a_ring_and_keep_their_addresses() {
    for seed in 0..SEEDS {
        let mut world = crashed_cluster(seed);
        let granted = world.ledger.granted;

        for node in 0..PEERS {
            world.lose_data(node);
        }
        for node in 0..PEERS {
            launch_and_allocate(&mut world, node);
        }

        check_recovery(&mut world, granted);
    }
}

#[test]
fn no_ring_is_created_while_any_host_knows_an_unreachable_peer() {
    for seed in 0..SEEDS {
        let mut world = crashed_cluster(seed);
        let granted = world.ledger.granted;
        let last = PEERS - 1;

        for node in 0..last {
            world.lose_data(node);
        }
        for node in 0..last {
            launch_and_allocate(&mut world, node);
        }

        world.run(150);
        if (0..last).any(|node| world.nodes[node].node().allocator().unwrap().has_ring()) {
            world.fail("a second ring was created");
        }

        launch_and_allocate(&mut world, last);
        check_recovery(&mut world, granted);
    }
}
