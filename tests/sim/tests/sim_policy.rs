//! Simulation of the wait for other hosts when a container is attached (control.md 6.4).

use std::net::Ipv4Addr;
use std::time::Duration;

use weave_ipam::mode::InitMode;
use weave_policy::gossip::CHANNEL;
use weave_sim::{ClientRequest, Daemon, Launch, Settings, World, name};
use weave_types::address::Address;

const HOSTS: usize = 6;
/// Tag of a unicast (wire.md 4.1).
const UNICAST: u8 = 5;

fn address(number: u8) -> Address {
    Ipv4Addr::new(10, 32, 0, number).into()
}

/// Starts a cluster with a default denial, and with a server on host 1 that only `client` may reach. The last host has no
/// container.
fn cluster(seed: u64) -> World<Daemon> {
    let settings = Settings {
        seed,
        peers: HOSTS,
        discovery: true,
        conn_limit: 0,
        same_short_id: false,
    };
    let mut world = World::with_daemons(settings, |_| Launch {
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
    for document in ["everyone", "server-from-client"] {
        world.send_request(0, ClientRequest::Document(document.to_owned(), Some(80)));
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
        assert!(world.now < start + Duration::from_secs(2), "{}", world.replay);
    }
    let holder = world.enforced_holder(1, addr).map(str::to_owned);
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
        let mut world = cluster(seed);
        assert_eq!(attach(&mut world, "stranger", address(10)), 0);
        assert_eq!(attach(&mut world, "client", address(11)), 1);

        // All hosts with rules must forget the last holder of an address, unless they have had the time.
        world.send_request(0, ClientRequest::Release("client".to_owned()));
        assert_eq!(attach(&mut world, "heir", address(11)), 4);
        world.send_request(0, ClientRequest::Release("heir".to_owned()));
        world.run(5);
        assert_eq!(attach(&mut world, "late", address(11)), 0);
    }
}
