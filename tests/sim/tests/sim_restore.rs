//! Simulation of hosts that come back from a backup (control.md 8.8). The ledger fails a run in
//! which an address is given out twice.

use serde_json::json;
use weave_ipam::mode::InitMode;
use weave_sim::{ClientRequest, Daemon, LaunchOptions, Settings, World, name};

const SEEDS: u64 = 4;

fn is_on_hold(world: &World<Daemon>, node: usize) -> bool {
    world.nodes[node].node().restore_progress().is_some()
}

/// Checks that a host stays on hold, and answers no request for an address.
fn check_held(world: &mut World<Daemon>, node: usize) {
    world.send_request(node, ClientRequest::Allocate("waiting".to_owned()));
    world.run(40);
    assert!(is_on_hold(world, node) && world.ledger.all_answered().is_err());
}

fn wait_for_service(world: &mut World<Daemon>) {
    world.run_until("addresses", 300, |world| world.ledger.all_answered());
}

fn revoke(world: &mut World<Daemon>, host: &str) {
    world.send_request(
        0,
        ClientRequest::Trust(json!({"revoke": {"host": host}}).to_string()),
    );
    world.run(5);
}

#[test]
fn the_only_admin_learns_of_its_revocation_although_the_revoked_host_comes_first() {
    for seed in 0..SEEDS {
        let full_mesh_limit = if seed.is_multiple_of(2) { 32 } else { 3 };
        let mut world = World::with_members(seed, 5, 0, full_mesh_limit);
        let backup = world.back_up(0);
        world.crash(4);
        revoke(&mut world, "host4");

        world.crash(0);
        world.restore(0, backup);
        world.partition(|node| usize::from(node == 0 || node == 4));
        world.launch(4, &[0]);

        // The hold outlasts a crash.
        world.launch(0, &[]);
        world.run(20);
        world.crash(0);
        world.launch(0, &[1]);
        check_held(&mut world, 0);
        assert_eq!(
            world.nodes[0].node().restore_progress().unwrap().answered,
            ["host4"]
        );

        world.partition(|_| 0);
        wait_for_service(&mut world);
        assert_eq!(
            world.nodes[0].saved_credentials().unwrap().roster.evicted(),
            [name(4)].into()
        );
    }
}

#[test]
fn one_host_cannot_vouch_for_itself() {
    let mut world = World::with_members(0, 2, 0, 32);
    let backup = world.back_up(0);
    world.crash(1);
    revoke(&mut world, "host1");

    world.crash(0);
    world.restore(0, backup);
    world.launch(0, &[]);
    world.launch(1, &[0]);
    check_held(&mut world, 0);

    revoke(&mut world, "host1");
    world.send_request(0, ClientRequest::ConfirmRestore { force: true });
    wait_for_service(&mut world);
}

#[test]
fn restored_hosts_do_not_vouch_for_each_other() {
    let mut world = World::with_members(0, 3, 0, 32);
    for node in 0..3 {
        let backup = world.back_up(node);
        world.crash(node);
        world.restore(node, backup);
        world.launch(node, &[(node + 1) % 3]);
    }

    world.send_request(0, ClientRequest::ConfirmRestore { force: false });
    check_held(&mut world, 0);

    for node in 0..2 {
        world.send_request(node, ClientRequest::ConfirmRestore { force: true });
    }
    world.start_container(2, "new");
}

fn password_cluster(seed: u64) -> World<Daemon> {
    let settings = Settings {
        seed,
        peers: 4,
        discovery: true,
        conn_limit: 0,
        same_short_id: false,
    };
    let mut world = World::with_daemons(settings, |_| LaunchOptions {
        range: "10.32.0.0/24".parse().unwrap(),
        init: InitMode::Seed((0..4).map(name).collect()),
        has_password: true,
        has_fast_path: true,
    });

    for node in 0..4 {
        world.launch(node, &[(node + 1) % 4]);
    }
    world.run(10);
    world
}

#[test]
fn addresses_that_have_changed_hands_since_the_backup_are_not_given_out_again() {
    for seed in 0..2 * SEEDS {
        let mut world = if seed % 2 == 0 {
            password_cluster(seed)
        } else {
            World::with_members(seed, 4, 0, 32)
        };

        let is_removed = seed % 4 >= 2;
        world.start_container(1, "old");
        let backup = world.back_up(1);
        let last = world.start_container(1, "later");
        wait_for_service(&mut world);

        if is_removed {
            world.crash(1);
            world.run(60);
            world.send_request(0, ClientRequest::Remove(1));
            world.run(5);
        } else {
            // Only host 3 will know of the donations.
            world.partition(|node| node % 2);
            world.run(90);
        }

        for next in last + 1..last + 4 {
            world.send_request(3, ClientRequest::Claim(format!("taken{next}"), next));
            wait_for_service(&mut world);
        }
        assert_eq!(world.ledger.refused, 0);

        if !is_removed {
            world.crash(1);
        }
        world.restore(1, backup);
        world.partition(|node| usize::from(node == 3));
        world.launch(1, &[0]);
        check_held(&mut world, 1);

        world.partition(|_| 0);
        for number in 0..6 {
            world.send_request(1, ClientRequest::Allocate(format!("new{number}")));
        }
        wait_for_service(&mut world);
        world.run_until("one ring", 120, |world| world.rings_agree());
    }
}
