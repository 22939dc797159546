//! Limits of a member of a cluster with host keys.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::sync::Arc;

use serde_json::json;
use weave_membership::members::Members;
use weave_names::authority::{NameAuthority, NameRefusal};
use weave_names::entry::{DnsEntryId, EntryTags, NameScope};
use weave_names::zone::{SharedZone, ZoneAnswer};
use weave_networks::NetworkRequest;
use weave_sim::{ClientRequest, Daemon, World, name};
use weave_types::address::Cidr;
use weave_types::network::{
    NetworkEntry, NetworkReference, NetworkSpec, NetworkStanding, Networks,
};

fn create_network(world: &mut World<Daemon>) -> Cidr {
    let subnet = "10.40.1.0/24".parse().unwrap();
    let spec = NetworkSpec {
        name: "shop".parse().unwrap(),
        subnet: Some(subnet),
        internal: None,
        gateway: weave_types::network::GatewayChoice::NoneIfNew,
    };
    world.send_request(
        0,
        ClientRequest::Network(NetworkRequest::Acquire(
            spec,
            NetworkReference::User,
            Vec::new(),
        )),
    );
    world.run(5);
    subnet
}

/// Asks host 1 for `count` addresses of a subnet, and returns how many it has there afterwards.
fn allocate_in(world: &mut World<Daemon>, subnet: Cidr, prefix: &str, count: usize) -> usize {
    for number in 0..count {
        world.send_request(
            1,
            ClientRequest::AllocateIn(format!("{prefix}{number}"), subnet),
        );
    }
    world.run_until("answers", 120, |world| world.ledger.all_answered());

    world
        .ledger
        .addresses_owned_at(1)
        .filter(|(address, _)| subnet.range().contains(*address))
        .count()
}

/// Returns the subnets in which host 1 reports that it has reached its quota.
fn reported_quotas(world: &mut World<Daemon>) -> Vec<String> {
    world.send_request(1, ClientRequest::Report);
    world.run(1);
    world.ledger.quota_reached.clone()
}

#[test]
fn a_member_gets_half_of_a_subnet_unless_its_quota_is_lifted() {
    let mut world = World::with_ephemeral_token(1, 0);
    let subnet = create_network(&mut world);

    let share = allocate_in(&mut world, subnet, "first", 150);
    assert!((127..=128).contains(&share), "{share}");
    assert!(world.ledger.network_refusals[0].contains("weave grant host1 --no-quota"));
    assert_eq!(reported_quotas(&mut world), [subnet.to_string()]);

    let grant = json!({"grant": {"host": "host1", "add": {"no_quota": true}}});
    world.send_request(0, ClientRequest::Trust(grant.to_string()));
    world.run(5);
    assert!(reported_quotas(&mut world).is_empty());
    assert_eq!(allocate_in(&mut world, subnet, "second", 50), share + 50);
}

/// `cargo xtask soak` runs 200 seeds. `WEAVE_SIM_SEEDS=FIRST..END` selects others here.
#[test]
fn a_hostile_member_harms_no_other_host_and_leaves_nothing_behind() {
    let seeds = std::env::var("WEAVE_SIM_SEEDS").unwrap_or_else(|_| "0..4".to_owned());
    let (first, end) = seeds.split_once("..").unwrap();
    let seeds = first.parse::<u64>().unwrap()..end.parse().unwrap();

    let failed: Vec<_> = seeds
        .filter(|seed| std::panic::catch_unwind(|| weave_sim::hostile::run(*seed)).is_err())
        .collect();
    assert!(failed.is_empty(), "seeds {failed:?}");
}

#[test]
fn a_floating_address_stays_with_its_grant_whichever_member_claims_it() {
    let mut world = World::with_ephemeral_token(1, 0);
    let floating = Ipv4Addr::new(10, 35, 0, 100);
    let grant = json!({"grant": {"host": "host1", "add": {"addresses": [floating]}}});
    world.send_request(0, ClientRequest::Trust(grant.to_string()));

    world.send_request(2, ClientRequest::Claim("thief".to_owned(), floating.into()));
    world.run_until("answers", 60, |world| world.ledger.all_answered());
    world.run(5);

    for node in &world.nodes[..3] {
        let allowed = node.allowed.as_ref().unwrap();
        assert_eq!(
            [1, 2].map(|host| allowed.allows(name(host), floating.into())),
            [true, false]
        );
    }
}

/// Returns whether host 2 owns a part of a subnet, according to host 1.
fn owns_part(world: &World<Daemon>, subnet: Cidr) -> bool {
    let ring = world.nodes[1].node().allocator().unwrap().ring();
    ring.within(subnet.range())
        .any(|(_, entry)| entry.peer == name(2))
}

#[test]
fn a_chosen_address_is_left_to_its_container_and_an_admin_takes_back_what_leaves_a_scope() {
    let mut world = World::with_ephemeral_token(1, 0);
    let subnet = create_network(&mut world);
    let chosen = subnet.addr + 11;
    world.send_request(1, ClientRequest::Claim("fixed".to_owned(), chosen));
    world.run(5);
    world.send_request(1, ClientRequest::Release("fixed".to_owned()));
    world.run(10);

    world.send_request(1, ClientRequest::AllocateIn("dynamic".to_owned(), subnet));
    world.run_until("answers", 60, |world| world.ledger.all_answered());
    assert!(
        world
            .ledger
            .addresses_owned_at(1)
            .all(|(address, _)| address != chosen)
    );

    let scope = json!({"grant": {"host": "host2", "projects": ["wiki"]}});
    assert!(owns_part(&world, subnet), "the host has a reserve");
    world.send_request(0, ClientRequest::Trust(scope.to_string()));
    world.run(30);
    assert!(!owns_part(&world, subnet));
}

#[test]
fn a_member_keeps_a_reserve_while_the_admin_is_down() {
    let mut world = World::with_ephemeral_token(1, 0);
    let subnet = create_network(&mut world);
    world.crash(0);
    world.run(5);

    for number in 0..100 {
        world.send_request(
            2,
            ClientRequest::AllocateIn(format!("greedy{number}"), subnet),
        );
    }
    world.run(30);

    world.send_request(1, ClientRequest::AllocateIn("modest".to_owned(), subnet));
    world.run(1);
    assert!(
        world
            .ledger
            .addresses_owned_at(1)
            .any(|(_, owner)| owner == "modest")
    );
}

/// Such a name would be the answer to a reverse lookup of the member's address.
#[test]
fn a_name_outside_the_domain_does_not_count() {
    const DOMAIN: &str = "weave.local.";
    let world = World::with_ephemeral_token(1, 0);
    let authority = NameAuthority {
        members: Arc::new(Members::new(world.nodes[0].saved_credentials().unwrap())),
        allowed: world.nodes[0].allowed.clone().unwrap(),
    };

    let (own, _) = world.ledger.addresses_owned_at(1).next().unwrap();
    let check = |hostname| {
        let id = DnsEntryId::new(
            &NameScope::Plain.mark("c"),
            name(1),
            Ipv4Addr::from(own).into(),
            hostname,
        );
        authority.check(&id.unwrap(), DOMAIN)
    };

    assert_eq!(check("web.weave.local."), Ok(()));
    for hostname in [
        "trusted.example.com.",
        "localhost.",
        "notweave.local.",
        DOMAIN,
    ] {
        assert_eq!(check(hostname), Err(NameRefusal::Never), "{hostname}");
    }
}

/// Asks the admin to limit host 3 to one project, and returns whether the host has a scope
/// afterwards.
fn narrow_scope(world: &mut World<Daemon>) -> bool {
    let scope = json!({"grant": {"host": "host3", "projects": ["wiki"]}});
    world.send_request(0, ClientRequest::Trust(scope.to_string()));
    world.run(2);

    let members = Members::new(world.nodes[0].saved_credentials().unwrap());
    members.get(name(3)).unwrap().has_scope()
}

#[test]
fn a_scope_is_narrowed_only_once_no_token_can_restore_it() {
    let mut world = World::with_ephemeral_token(1, 1);
    world.join_ephemeral(3);
    assert!(!narrow_scope(&mut world));

    let token = world.nodes[0].saved_credentials().unwrap().invitations[0].id;
    let withdraw = json!({"withdraw": token.to_string()});
    world.send_request(0, ClientRequest::Trust(withdraw.to_string()));
    assert!(narrow_scope(&mut world));
}

#[test]
fn no_container_may_send_from_the_address_of_one_outside_its_hosts_scope() {
    let mut world = World::with_ephemeral_token(1, 0);
    let scope = json!({"grant": {"host": "host1", "projects": ["wiki"]}});
    world.send_request(0, ClientRequest::Trust(scope.to_string()));

    let outside = world.start_container(1, "outside");
    let router = world.start_container(0, "router");
    world.allow_source(0, "router", "10.32.0.0/12".parse().unwrap());
    // A host's claim counts only for its own addresses.
    let foreign = Ipv4Addr::from(u32::from(Ipv4Addr::from(router)) + 1).into();
    world.attach(1, "impostor", foreign);

    world.run(30);
    assert!(!world.allows_source(0, outside));
    assert!(world.allows_source(0, foreign));
}

#[test]
fn replicas_on_a_host_with_a_scope_count_for_their_network_but_hide_no_project() {
    let mut world = World::with_ephemeral_token(1, 0);
    let scope = json!({"grant": {"host": "host1", "projects": ["wiki"]}});
    world.send_request(0, ClientRequest::Trust(scope.to_string()));
    world.run(2);
    let members = Members::new(world.nodes[0].saved_credentials().unwrap());
    assert!(members.get(name(1)).unwrap().has_scope());

    let replica = |host: u8, project, network: &str, subnet: u8| ZoneAnswer {
        addr: Some(Ipv4Addr::new(10, 40, subnet, host + 1)),
        ipv6: None,
        origin: name(host.into()),
        local: host == 0,
        reachable: true,
        scope: NameScope::of(project),
        tags: EntryTags::of(&format!("#ns=#net={network},10.40.{subnet}.0/24")).unwrap(),
    };
    let own = replica(0, "store1", "back", 1);
    let neighbour = replica(1, "wiki", "back", 1);
    let impostor = replica(1, "wiki", "store1", 2);
    let networks = [&own, &impostor].map(|answer| NetworkEntry {
        network: answer.tags.network.as_deref().unwrap().clone(),
        state: NetworkStanding::Active,
        created: 0,
        users: Vec::new(),
        local: BTreeSet::new(),
    });

    let zone = SharedZone::default();
    zone.write().members = Some(Arc::new(members));
    zone.write().networks = Arc::new(Networks::new(None, None, networks.into()));
    zone.write().set(
        "db.weave.local.",
        vec![own.clone(), neighbour.clone(), impostor],
    );

    let lookup = |name| zone.lookup(name, "weave.local.").unwrap();
    assert_eq!(lookup("db.back.weave.local."), [own.clone(), neighbour]);
    assert_eq!(lookup("db.store1.weave.local."), [own]);
}
