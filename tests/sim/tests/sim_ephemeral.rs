//! Ephemeral hosts: their leases, and their removal.

use std::time::Duration;

use weave_node::TrustRequest;
use weave_sim::ephemeral::{ABSENCE, PERMANENT, churn};
use weave_sim::{ClientRequest, Daemon, Stall, World, name, node_of};
use weave_types::address::Address;

const GUEST: usize = PERMANENT;

fn world_with_guest(seed: u64) -> (World<Daemon>, Address) {
    let mut world = World::with_ephemeral_token(seed, 1);
    world.join_ephemeral(GUEST);
    let address = world.start_container(GUEST, "job");
    world.run(3);
    assert!(world.may_use(GUEST, address));
    (world, address)
}

fn is_owner(world: &World<Daemon>, at: usize, owner: usize) -> bool {
    world.nodes[at]
        .node()
        .allocator()
        .unwrap()
        .ring()
        .owns(name(owner))
}

fn is_member(world: &World<Daemon>, at: usize, node: usize) -> bool {
    let roster = &world.nodes[at].saved_credentials().unwrap().roster;
    roster.names().contains(&name(node))
}

/// Runs until the admin has taken the guest's space over, which must not happen while the guest may
/// use its address.
fn wait_takeover(world: &mut World<Daemon>, address: Address) {
    let end = world.now + Duration::from_secs(3 * u64::from(ABSENCE));
    while is_owner(world, 0, GUEST) {
        assert!(world.now < end, "seed {}: no takeover", world.settings.seed);
        world.run_for(Duration::from_millis(100));
    }

    assert!(
        !world.may_use(GUEST, address),
        "seed {}",
        world.settings.seed
    );
}

/// `cargo xtask soak` does the same with 5,000 hosts.
#[test]
fn hosts_that_come_and_go_leave_nothing_behind() {
    let hosts = std::env::var("WEAVE_EPHEMERAL_HOSTS").map_or(25, |count| count.parse().unwrap());
    println!("{}", churn(1, hosts));
}

#[test]
fn a_host_stops_using_its_addresses_before_they_are_taken_over() {
    let faults: [fn(&mut World<Daemon>); 5] = [
        |world| world.stall(GUEST, Stall::Paused),
        |world| world.crash(GUEST),
        |world| world.partition(|node| usize::from(node == GUEST)),
        |world| world.partition(|node| usize::from(node == 0)),
        |world| {
            world.partition(|node| usize::from(node == GUEST));
            world.crash(0);
            world.nodes[0].skew = 86_400;
            world.launch(0, &[]);
        },
    ];

    for (seed, fault) in (0..).zip(faults) {
        let (mut world, address) = world_with_guest(seed);
        fault(&mut world);
        wait_takeover(&mut world, address);
    }
}

#[test]
fn a_host_keeps_its_addresses_while_its_lease_server_is_down() {
    let (mut world, address) = world_with_guest(1);

    world.crash(0);
    world.run(5);
    world.start_container(GUEST, "from the reserve");

    world.run(2 * u64::from(ABSENCE));
    assert!(!world.may_use(GUEST, address));
    world.start_container(1, "on a permanent host");

    world.launch(0, &[]);
    world.run(2 * u64::from(ABSENCE));
    assert!(world.may_use(GUEST, address) && is_member(&world, 1, GUEST));
}

#[test]
fn blocks_that_the_lease_server_hears_of_late_are_taken_over_too() {
    let (mut world, address) = world_with_guest(2);
    world.partition(|node| usize::from(node == 0));

    let ranges = world.nodes[1].node().allocator().unwrap().our_ranges();
    let far = ranges[0].start + 7;
    world.send_request(GUEST, ClientRequest::Claim("far".to_owned(), far));

    wait_takeover(&mut world, address);
    let ring = world.nodes[1].node().allocator().unwrap().ring();
    assert_eq!(ring.owner(far), Some(name(GUEST)));

    world.crash(GUEST);
    world.partition(|_| 0);
    world.run_until("the removal everywhere", 120, |world| {
        (0..PERMANENT)
            .find(|at| is_owner(world, *at, GUEST) || is_member(world, *at, GUEST))
            .map_or(Ok(()), |at| Err(format!("host {at}")))
    });
}

#[test]
fn a_host_that_leaves_is_removed_at_once() {
    let (mut world, address) = world_with_guest(3);
    world.send_request(GUEST, ClientRequest::Leave);
    world.run(7);
    assert!(!world.may_use(GUEST, address));
    assert!((0..PERMANENT).all(|at| !is_owner(&world, at, GUEST) && !is_member(&world, at, GUEST)));
}

#[test]
fn a_revoked_host_loses_its_addresses_and_burns_the_token() {
    let (mut world, _) = world_with_guest(4);
    let revoke = TrustRequest::Revoke {
        host: format!("host{GUEST}"),
        recovery: None,
    };
    world.send_request(
        0,
        ClientRequest::Trust(serde_json::to_string(&revoke).unwrap()),
    );

    world.run(3 * u64::from(ABSENCE));
    assert!(!is_owner(&world, 1, GUEST));

    let admin = world.nodes[0].saved_credentials().unwrap();
    assert!(
        admin.invitations[0]
            .check(world.unix_time(0), &admin.roster)
            .is_err()
    );
}

#[test]
fn a_frozen_host_on_the_route_to_the_lease_server_ends_no_lease() {
    const GUESTS: usize = 16;
    let mut world = World::with_ephemeral_token_and_limit(5, GUESTS, 4);
    let guests = GUEST..GUEST + GUESTS;

    for guest in guests.clone() {
        world.join_ephemeral(guest);
    }
    let addresses: Vec<_> = guests
        .map(|guest| (guest, world.start_container(guest, "job")))
        .collect();
    world.run(60);

    let relay = addresses
        .iter()
        .find_map(|(guest, _)| {
            let next_hop = world.nodes[*guest].node().mesh().unicast_next_hop(name(0));
            next_hop.map(node_of).filter(|relay| *relay != 0)
        })
        .unwrap();

    world.stall(relay, Stall::Paused);
    for _ in 0..2 * ABSENCE {
        world.run(1);
        for (guest, address) in addresses.iter().filter(|(guest, _)| *guest != relay) {
            assert!(
                world.may_use(*guest, *address),
                "host {guest} has lost its lease"
            );
        }
    }
}

#[test]
fn a_removed_host_that_boots_with_its_old_ring_allocates_nothing_from_it() {
    for seed in 0..4 {
        let mut world = World::with_ephemeral_token(seed, 2);
        world.join_ephemeral(GUEST);
        let address = world.start_container(GUEST, "job");
        world.send_request(GUEST, ClientRequest::Release("job".to_owned()));
        world.run(3);

        world.power_off(GUEST);
        wait_takeover(&mut world, address);

        world.join_ephemeral(GUEST + 1);
        world.send_request(
            GUEST + 1,
            ClientRequest::Claim("successor".to_owned(), address),
        );
        world.run(5);

        // The host stops waiting for its neighbours' rings before it meets one.
        world.partition(|node| usize::from(node == GUEST));
        world.join_ephemeral(GUEST);
        world.send_request(GUEST, ClientRequest::Allocate("next".to_owned()));
        world.run(10);

        world.partition(|_| 0);
        // The ledger fails if the address is the successor's.
        world.run_until("an address", 60, |world| world.ledger.all_answered());
    }
}
