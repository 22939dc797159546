//! Simulation of the wait for other hosts when a container is attached, and of reused addresses
//! (control.md 6.4).

use std::net::Ipv4Addr;
use std::time::Duration;

use weave_ipam::mode::InitMode;
use weave_ipam::operations::EXPOSE;
use weave_policy::gossip::CHANNEL;
use weave_sim::{ClientRequest, Daemon, LaunchOptions, Settings, Stall, World, name};
use weave_types::address::Address;

const HOSTS: usize = 6;
/// Host of the server.
const SERVER: usize = 1;
/// Tag of a unicast (wire.md 4.1).
const UNICAST: u8 = 5;

fn address(number: u8) -> Address {
    Ipv4Addr::new(10, 32, 0, number).into()
}

/// Starts a cluster with these documents. The last host has no container.
fn cluster(seed: u64, documents: &[&str]) -> World<Daemon> {
    let settings = Settings {
        seed,
        peers: HOSTS,
        discovery: true,
        conn_limit: 0,
        same_short_id: false,
    };
    let mut world = World::with_daemons(settings, |_| LaunchOptions {
        range: "10.32.0.0/12".parse().unwrap(),
        init: InitMode::Seed(vec![name(0)]),
        has_password: false,
        has_fast_path: true,
    });

    for node in 0..HOSTS {
        world.launch(node, &[usize::from(node == 0)]);
    }
    world.run(15);

    for (node, container) in [(1, "server"), (2, "other"), (3, "other"), (4, "other")] {
        world.attach(node, container, address(node as u8));
    }
    for document in documents {
        world.send_request(0, ClientRequest::Document((*document).to_owned(), Some(80)));
    }
    world.run(15);

    world
}

/// Attaches a container on host 0, and returns the number of hosts that were asked to confirm it.
fn attach(world: &mut World<Daemon>, container: &str, addr: Address) -> u64 {
    let before = world.traffic.clone();
    let start = world.now;
    world.attach(0, container, addr);

    while world.ledger.all_answered().is_err() {
        world.run_for(Duration::from_millis(1));
        assert!(
            world.now < start + Duration::from_secs(2),
            "{}",
            world.replay
        );
    }

    let holder = world.enforced_owner(1, addr).map(str::to_owned);
    // Late confirmations count too.
    world.run(1);
    let sent = world.traffic.since(&before);
    let unicasts = sent.iter().find(|(kind, _)| *kind == (UNICAST, CHANNEL));
    let asked = unicasts.map_or(0, |(_, sent)| sent.messages.div_ceil(2));

    assert!(
        asked == 0 || holder.as_deref() == Some(container),
        "{}",
        world.replay
    );
    asked
}

#[test]
fn a_new_container_waits_only_for_hosts_whose_rules_can_select_it() {
    for seed in 0..3 {
        let mut world = cluster(seed, &["everyone", "server-from-client"]);
        assert_eq!(attach(&mut world, "stranger", address(10)), 0);
        assert_eq!(attach(&mut world, "client", address(11)), 1);

        // Only the server's host must forget the client, however long ago that has ended.
        release(&mut world, 0, "client");
        world.run(60);
        assert_eq!(attach(&mut world, "heir", address(11)), 1);
        release(&mut world, 0, "heir");
        assert_eq!(attach(&mut world, "late", address(11)), 0);
    }
}

fn release(world: &mut World<Daemon>, node: usize, container: &str) {
    world.send_request(node, ClientRequest::Release(container.to_owned()));
}

/// Returns a cluster in which the server's host has stopped listening while `client` ran on host
/// `node`, and has ended since.
fn with_stale_host(seed: u64, node: usize) -> World<Daemon> {
    let mut world = cluster(seed, &["server-from-client", "other-from-nobody"]);
    world.attach(5, "bystander", address(5));
    world.attach(node, "client", address(11));
    world.run(5);
    world.stall(SERVER, Stall::Busy);
    release(&mut world, node, "client");
    world
}

/// Attaches a container with the client's address on host 0. Returns the warnings.
fn succeed_client(world: &mut World<Daemon>, container: &str) -> Vec<String> {
    world.attach(0, container, address(11));
    world.run_until("the answer", 5, |world| world.ledger.all_answered());
    world.ledger.warnings.clone()
}

/// Returns whether host 0 lets the holder of the client's address connect to the container of a
/// host.
fn may_send(world: &World<Daemon>, node: usize) -> bool {
    world.enforced_egress(0, [address(11), address(node as u8)], 80)
}

fn check_quarantine_ends(world: &mut World<Daemon>) {
    assert_eq!(world.enforced_owner(SERVER, address(11)), Some("client"));
    assert!(
        !may_send(world, SERVER) && may_send(world, 5),
        "{}",
        world.replay
    );

    world.resume(SERVER);
    world.run_until("the end of the quarantine", 120, |world| {
        may_send(world, SERVER).then_some(()).ok_or(String::new())
    });
    assert_ne!(world.enforced_owner(SERVER, address(11)), Some("client"));
}

#[test]
fn a_reused_address_reaches_no_host_that_believes_its_former_holder() {
    // The client has run on the same host or on another, shortly or long before.
    for (seed, (node, pause)) in (0..).zip([(0, 0), (0, 300), (2, 1), (2, 300)]) {
        let mut world = with_stale_host(seed, node);
        world.run(pause);
        let warnings = succeed_client(&mut world, "guest");
        assert!(warnings.concat().contains("earlier holder"), "{warnings:?}");

        // The next holder inherits the quarantine.
        release(&mut world, 0, "guest");
        succeed_client(&mut world, "second");
        world.run(100);
        check_quarantine_ends(&mut world);
    }
}

fn restart(world: &mut World<Daemon>) {
    world.run(2);
    world.crash(0);
    world.launch(0, &[2]);
    world.run(10);
}

#[test]
fn a_restart_forgets_neither_former_holders_nor_quarantines() {
    for node in [0, 2] {
        let mut world = with_stale_host(0, node);
        restart(&mut world);
        succeed_client(&mut world, "guest");
        assert!(!may_send(&world, SERVER));
        restart(&mut world);
        check_quarantine_ends(&mut world);
    }
}

#[test]
fn an_equal_identity_needs_no_confirmation() {
    let mut world = with_stale_host(0, 0);
    world.run(5);
    succeed_client(&mut world, "client");
    assert!(may_send(&world, SERVER));
}

#[test]
fn an_absent_or_stalled_host_may_still_enforce_a_policy_that_has_been_replaced() {
    for is_absent in [true, false] {
        let mut world = with_stale_host(0, 0);
        if is_absent {
            world.crash(SERVER);
            world.run(120);
        }

        for (document, port) in [
            ("server-from-other", Some(80)),
            ("server-from-client", None),
        ] {
            world.send_request(0, ClientRequest::Document(document.to_owned(), port));
        }
        world.run(if is_absent { 120 } else { 15 });
        succeed_client(&mut world, "guest");
        assert!(
            !may_send(&world, SERVER) && may_send(&world, 2),
            "{is_absent}"
        );
    }
}

#[test]
fn a_removed_host_ends_its_quarantines() {
    let mut world = with_stale_host(0, 0);
    succeed_client(&mut world, "guest");

    world.crash(SERVER);
    world.run(120);
    assert!(!may_send(&world, SERVER));

    world.send_request(0, ClientRequest::Remove(SERVER));
    world.run_until("the end of the quarantine", 120, |world| {
        may_send(world, SERVER).then_some(()).ok_or(String::new())
    });
}

/// Asks host 0 to give the client's address to its bridge, and returns whether it has agreed.
fn expose(world: &mut World<Daemon>) -> bool {
    world.send_request(0, ClientRequest::Expose(address(11)));
    world.run_until("the answer", 5, |world| world.ledger.all_answered());
    std::mem::take(&mut world.ledger.refused) == 0
}

#[test]
fn the_bridge_gets_no_address_that_a_host_attributes_to_a_container() {
    let mut world = with_stale_host(0, 0);
    assert!(!expose(&mut world));
    world.resume(SERVER);
    assert!(expose(&mut world));
    assert_eq!(world.enforced_owner(SERVER, address(11)), None);
}

/// Allocates an address, and returns it.
fn allocate(world: &mut World<Daemon>, node: usize, owner: &str) -> Address {
    world.send_request(node, ClientRequest::Allocate(owner.to_owned()));
    world.run_until("an address", 60, |world| world.ledger.all_answered());
    let mut owned = world.ledger.addresses_owned_at(node);
    owned.find(|(_, other)| *other == owner).unwrap().0
}

#[test]
fn the_bridge_is_allocated_an_address_that_needs_no_confirmation() {
    let mut world = with_stale_host(0, 0);
    // The client's address becomes the lowest free one.
    for number in 1..=10 {
        assert_eq!(
            allocate(&mut world, 0, &format!("filler{number}")),
            address(number)
        );
    }

    let own = allocate(&mut world, 0, EXPOSE);
    world.send_request(0, ClientRequest::Expose(own));
    world.run_until("the answer", 5, |world| world.ledger.all_answered());
    assert_eq!(world.ledger.refused, 0);
    assert_eq!(allocate(&mut world, 0, "next"), address(11));
}

#[test]
fn a_host_that_forwards_must_confirm_a_reused_address() {
    const RELAY: usize = HOSTS - 1;
    // The relay would judge the new container as the client or as the target of a service.
    for document in [
        "server-from-client",
        "client-from-other",
        "guest-from-other",
    ] {
        let mut world = cluster(0, &[document]);
        let ends = [address(11), allocate(&mut world, RELAY, EXPOSE)];
        world.attach(0, "client", address(11));
        world.run(5);

        world.stall(RELAY, Stall::Busy);
        release(&mut world, 0, "client");
        succeed_client(&mut world, "guest");
        world.run(100);
        assert_eq!(world.enforced_owner(RELAY, address(11)), Some("client"));
        assert!(!world.enforced_egress(0, ends, 80), "{document}");

        world.resume(RELAY);
        world.run_until("the end of the quarantine", 120, |world| {
            world
                .enforced_egress(0, ends, 80)
                .then_some(())
                .ok_or(String::new())
        });
    }
}

#[test]
fn a_container_with_new_labels_is_in_quarantine() {
    let mut world = cluster(0, &["server-from-client"]);
    world.attach(0, "client", address(11));
    world.run(5);
    world.stall(SERVER, Stall::Busy);
    world.relabel(0, "client", "guest");
    world.run(5);
    check_quarantine_ends(&mut world);
}

#[test]
fn a_vacated_address_is_no_further_source_until_the_hosts_have_confirmed() {
    let mut world = with_stale_host(0, 0);
    world.attach(0, "router", address(20));
    world.allow_source(0, "router", "10.32.0.0/24".parse().unwrap());
    world.run(30);
    assert!(world.allows_source(0, address(12)));
    assert!(!world.allows_source(0, address(11)));

    world.resume(SERVER);
    world.run_until("the release of the address", 120, |world| {
        world
            .allows_source(0, address(11))
            .then_some(())
            .ok_or(String::new())
    });
    assert_eq!(world.enforced_owner(SERVER, address(11)), None);
}
