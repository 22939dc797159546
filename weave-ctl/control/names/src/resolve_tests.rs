//! Tests of names on named networks. An address is written as its last two bytes, the first of
//! which tells the network.
#![allow(clippy::unwrap_used)]

use std::collections::BTreeSet;
use std::sync::Arc;

use weave_types::network::{NetworkEntry, NetworkStanding, Networks};

use super::*;
use crate::containers::{Container, ContainerLink, NetworkMembership};
use crate::entry::EntryTags;

const DOMAIN: &[u8] = b"\x05weave\x05local\0";
const BACK: &str = "#net=back,10.40.1.0/24#internal";
const FRONT: &str = "#net=Front.x,10.40.2.0/24";
const WIKI: &str = "#net=wiki_default,10.40.3.0/24";

fn ip(end: &str) -> IpAddr {
    format!("10.40.{end}").parse().unwrap()
}

fn tags(text: &str) -> EntryTags {
    EntryTags::of(&format!("#ns={text}")).unwrap()
}

fn add(zone: &mut Zone, name: &str, end: &str, project: &str, tagged: &str) {
    let name = format!("{name}.weave.local.");
    let mut all = zone.answers(&wire(&name).unwrap()).to_vec();
    all.push(ZoneAnswer {
        scope: NameScope::of(project),
        tags: tags(tagged),
        ..ZoneAnswer::of_docker(ip(end))
    });
    zone.set(&name, all);
    zone.set_reverse(ip(end), Some((&name, NameScope::of(project), tags(tagged))));
}

fn zone() -> Zone {
    let entry = |text: &str| NetworkEntry {
        network: Arc::unwrap_or_clone(tags(text).network.unwrap()),
        state: NetworkStanding::Active,
        created: 0,
        users: Vec::new(),
        local: BTreeSet::new(),
    };

    let mut zone = Zone::default();
    for (name, end, project, tagged) in [
        ("db", "1.1", "shop", BACK),
        ("db", "3.1", "wiki", WIKI),
        // Networks from the other side of a partition.
        ("db", "8.1", "shop", "#net=back,10.40.8.0/24#internal"),
        ("db", "1.7", "shop", "#net=other,10.40.1.0/24"),
        ("api", "1.2", "shop", BACK),
        ("api", "2.2", "shop", FRONT),
        ("web", "2.3", "shop", FRONT),
        ("web", "2.4", "wiki", FRONT),
        ("www.example.com", "2.5", "shop", FRONT),
        ("plain", "0.1", "", ""),
    ] {
        add(&mut zone, name, end, project, tagged);
    }

    zone.networks = Arc::new(Networks::new(
        None,
        None,
        [BACK, FRONT, WIKI].map(entry).into(),
    ));

    for (key, id, end) in [
        ("inner", "i", "1.9"),
        ("both", "b", "1.8"),
        ("second", "b", "2.8"),
        ("default", "d", "0.9"),
    ] {
        let interface = Container {
            lasting: None,
            nameservers: Vec::new(),
            forwarders: Vec::new(),
            search: None,
            id: id.to_owned(),
            scope: NameScope::of("shop"),
            project_names: Vec::new(),
            attached: vec![ip(end)],
            networks: Vec::new(),
        };
        zone.containers.set(key, Some(interface));
    }

    zone
}

/// Resolves a name for a client, and returns the addresses or the outcome as text. A `!` before the
/// name means that one of the client's egress rules contains it.
fn ask(zone: &Zone, querier: &str, name: &str) -> String {
    let rival = if name.starts_with('!') {
        OutsideRival::InRule
    } else {
        OutsideRival::None
    };
    let querier = match querier {
        "host" => DnsClient::Host,
        "?" => DnsClient::Unknown,
        key => DnsClient::container(key),
    };

    let name = wire(name.trim_start_matches('!')).unwrap();
    let inside = name.strip_suffix(DOMAIN);
    let wanted = WantedName {
        head: inside.unwrap_or(&name[..name.len() - 1]),
        domain: DOMAIN,
        is_inside: inside.is_some(),
        beside_docker: true,
        rival,
    };

    let mut found = Vec::new();
    let outcome = zone.resolve(wanted, querier, &mut found);
    if found.is_empty() {
        return format!("{outcome:?}");
    }

    let addresses: Vec<_> = found
        .iter()
        .map(|answer| answer.addr.unwrap().to_string())
        .collect();
    addresses.join(" ").replace("10.40.", "")
}

#[test]
fn names_are_answered_on_shared_networks_only() {
    let zone = zone();
    for (querier, name, expected) in [
        ("inner", "db", "1.1"),
        ("inner", "db.weave.local", "1.1"),
        ("inner", "db.shop.weave.local", "1.1"),
        ("inner", "www.example.com", "NoExit"),
        ("both", "www.example.com", "2.5"),
        ("both", "api", "2.2"),
        ("both", "api.back", "1.2"),
        ("both", "api.front.x", "2.2"),
        ("both", "web", "2.3"),
        ("both", "db.shop", "Missing"),
        ("both", "db.wiki.weave.local", "Missing"),
        ("both", "db.wiki_default", "Missing"),
        ("both", "plain", "Missing"),
        ("default", "plain", "0.1"),
        ("default", "db", "Missing"),
        ("default", "db.back.weave.local", "Missing"),
        ("host", "db", "Foreign"),
        ("host", "api", "2.2"),
        ("host", "db.back.weave.local", "1.1"),
        ("host", "db.wiki.weave.local", "3.1"),
        ("?", "db", "Undecided"),
        ("?", "db.back", "Undecided"),
        ("?", "example.org", "Missing"),
    ] {
        assert_eq!(
            ask(&zone, querier, name),
            expected,
            "{querier} asks for {name}"
        );
    }

    let reverse = |querier: &str| zone.name_of(ip("1.1"), DnsClient::container(querier), DOMAIN);
    assert_eq!(reverse("inner").unwrap(), b"\x02db\x04back\0");
    assert_eq!(reverse("default"), Err(LookupOutcome::Missing));
}

#[test]
fn a_name_with_dots_means_nothing_beyond_its_network() {
    let mut zone = zone();
    add(&mut zone, "db.back", "2.66", "wiki", FRONT);
    for (querier, name, expected) in [
        ("both", "db.back", "1.1"),
        ("both", "!db.back", "Foreign"),
        ("both", "!www.example.com", "Foreign"),
        ("inner", "!db.back", "NoExit"),
        ("both", "www.example.com.weave.local", "2.5"),
        ("default", "www.example.com", "Missing"),
        ("host", "www.example.com.weave.local", "Missing"),
    ] {
        assert_eq!(
            ask(&zone, querier, name),
            expected,
            "{querier} asks for {name}"
        );
    }
}

#[test]
fn the_queriers_project_comes_before_the_order_of_its_networks() {
    let mut zone = zone();
    add(&mut zone, "db", "2.66", "wiki", FRONT);
    add(&mut zone, "docs", "2.67", "wiki", FRONT);

    assert_eq!(ask(&zone, "both", "db"), "1.1");
    assert_eq!(ask(&zone, "both", "db.weave.local"), "1.1");
    assert_eq!(ask(&zone, "both", "db.front.x"), "2.66");
    assert_eq!(ask(&zone, "both", "docs"), "2.67");
}

#[test]
fn links_and_bridges_follow_the_order_of_docker() {
    let mut zone = zone();
    let link = ContainerLink {
        alias: "web".to_owned(),
        target: "DB".to_owned(),
        is_service: false,
    };
    let replaced = ContainerLink {
        target: "api".to_owned(),
        ..link.clone()
    };
    let back = NetworkMembership {
        network: "back".to_owned(),
        addresses: vec![ip("1.8")],
        links: vec![replaced, link],
        is_weave: true,
        ..NetworkMembership::default()
    };

    for (network, priority, expected) in [("A", 0, "99.1"), ("z", 0, "2.2"), ("z", 1, "99.1")] {
        let bridge = NetworkMembership {
            network: network.to_owned(),
            names: vec!["api".to_owned()],
            addresses: vec![ip("99.1")],
            has_gateway: true,
            priority,
            ..NetworkMembership::default()
        };
        let described = Container {
            id: "b".to_owned(),
            scope: NameScope::of("shop"),
            networks: vec![back.clone(), bridge],
            ..Container::default()
        };

        zone.containers.set("docker", Some(described));
        assert_eq!(ask(&zone, "docker", "api"), expected);
        assert_eq!(ask(&zone, "docker", "web"), "1.1");
    }
}

#[test]
fn a_link_to_a_service_leads_to_no_other_container_with_its_name() {
    let mut zone = zone();
    let link = ContainerLink {
        alias: "database".to_owned(),
        target: "db".to_owned(),
        is_service: true,
    };
    let back = NetworkMembership {
        network: "back".to_owned(),
        addresses: vec![ip("1.8")],
        links: vec![link],
        is_weave: true,
        ..NetworkMembership::default()
    };
    let described = Container {
        id: "b".to_owned(),
        scope: NameScope::of("shop"),
        networks: vec![back],
        ..Container::default()
    };
    zone.containers.set("docker", Some(described));

    add(&mut zone, "db", "1.30", "wiki", &format!("{BACK}#service"));
    assert_eq!(ask(&zone, "docker", "database"), "Foreign");

    add(&mut zone, "db", "1.31", "shop", &format!("{BACK}#service"));
    assert_eq!(ask(&zone, "docker", "database"), "1.31");
}

#[test]
fn a_link_leads_into_the_own_project_on_whichever_network_that_is() {
    for (own, own_network, foreign, foreign_network) in
        [("1.30", BACK, "2.30", FRONT), ("2.30", FRONT, "1.30", BACK)]
    {
        let mut zone = zone();
        add(&mut zone, "shop-db-1", own, "shop", own_network);
        add(&mut zone, "shop-db-1", foreign, "wiki", foreign_network);

        // Compose gives the same links to each network.
        let membership = |network: &str, end: &str| NetworkMembership {
            network: network.to_owned(),
            addresses: vec![ip(end)],
            links: vec![ContainerLink {
                alias: "shop-db-1".to_owned(),
                target: "shop-db-1".to_owned(),
                is_service: false,
            }],
            is_weave: true,
            ..NetworkMembership::default()
        };
        let described = Container {
            id: "b".to_owned(),
            scope: NameScope::of("shop"),
            networks: vec![membership("back", "1.8"), membership("Front.x", "2.8")],
            ..Container::default()
        };
        zone.containers.set("docker", Some(described));

        assert_eq!(ask(&zone, "docker", "shop-db-1"), own);
    }
}

#[test]
fn unready_replicas_are_answered_only_without_ready_ones() {
    let mut zone = zone();
    for end in ["1.20", "1.21"] {
        add(&mut zone, "etcd", end, "shop", &format!("{BACK}#unready"));
    }
    add(&mut zone, "etcd", "3.20", "wiki", WIKI);
    assert_eq!(ask(&zone, "inner", "etcd"), "1.20 1.21");

    add(&mut zone, "etcd", "1.22", "shop", BACK);
    assert_eq!(ask(&zone, "inner", "etcd"), "1.22");
}

#[test]
fn the_wait_for_a_neighbour_that_never_gets_names_ends() {
    let mut zone = zone();
    zone.containers.await_description("port", ip("1.30"));

    zone.containers.clock = crate::clock::ZoneClock(|| weave_types::Now::from_secs(19));
    assert_eq!(ask(&zone, "both", "new"), "Undecided");

    zone.containers.clock = crate::clock::ZoneClock(|| weave_types::Now::from_secs(20));
    assert_eq!(ask(&zone, "both", "new"), "Missing");
}

#[test]
fn a_missing_name_waits_for_a_starting_neighbour() {
    let mut zone = zone();
    zone.containers.await_description("port", ip("1.30"));
    assert_eq!(ask(&zone, "both", "new"), "Undecided");
    assert_eq!(ask(&zone, "both", "db"), "1.1");
    assert_eq!(ask(&zone, "both", "example.org"), "Missing");
    assert_eq!(ask(&zone, "default", "new"), "Missing");

    zone.containers.mark_described("port");
    assert_eq!(ask(&zone, "both", "new"), "Missing");
}

#[test]
fn names_that_docker_would_answer_from_another_network_are_guarded() {
    let mut zone = zone();
    let member = |network: &str, end: &str| NetworkMembership {
        network: network.to_owned(),
        addresses: vec![ip(end)],
        is_weave: true,
        ..NetworkMembership::default()
    };
    let bridge = NetworkMembership {
        names: vec!["www.example.com".to_owned()],
        is_weave: false,
        ..member("z", "99.1")
    };
    let described = Container {
        scope: NameScope::of("shop"),
        networks: vec![member("back", "1.8"), member("Front.x", "2.8"), bridge],
        ..Container::default()
    };
    zone.containers.set("querier", Some(described));

    let guarded = |zone: &Zone| zone.unsafe_with_docker(DnsClient::container("querier"), DOMAIN);

    // Docker's server would mix the `web` of two projects.
    assert_eq!(guarded(&zone), [wire("web").unwrap().into_vec()]);

    for (name, remote) in [("api", "2.2"), ("web", "2.3"), ("www.example.com", "2.5")] {
        let name = format!("{name}.weave.local.");
        let mut all = zone.answers(&wire(&name).unwrap()).to_vec();
        for answer in &mut all {
            answer.local = answer.addr.map(IpAddr::V4) != Some(ip(remote));
        }
        zone.set(&name, all);
    }

    let expected = ["api", "web", "www.example.com"].map(|name| wire(name).unwrap().into_vec());
    assert_eq!(guarded(&zone), expected);
}

#[test]
fn dockers_server_is_skipped_only_if_it_would_pass_the_name_on() {
    let is_skipped = |name: &str, change: fn(&mut Container)| {
        let mut container = Container {
            forwarders: vec![ip("0.53")],
            networks: vec![NetworkMembership {
                network: "Front.x".to_owned(),
                names: vec!["Alias.example".to_owned()],
                addresses: vec![ip("2.9")],
                links: vec![ContainerLink {
                    alias: "link.example".to_owned(),
                    target: "web".to_owned(),
                    is_service: false,
                }],
                is_weave: true,
                ..NetworkMembership::default()
            }],
            ..Container::default()
        };
        change(&mut container);

        let mut zone = zone();
        zone.containers.set("querier", Some(container));
        let wanted = WantedName {
            head: &head_of(name),
            domain: DOMAIN,
            is_inside: false,
            beside_docker: true,
            rival: OutsideRival::None,
        };
        zone.forwarders_of_docker(wanted, DnsClient::container("querier"))
            .is_some()
    };

    assert!(is_skipped("example.org", |_| {}));
    for name in [
        "0123456789ab",
        "0123456789ab.front.x",
        "alias.example",
        "link.example",
    ] {
        assert!(!is_skipped(name, |_| {}), "{name}");
    }

    assert!(!is_skipped("tasks.web", |container| container
        .networks
        .push(NetworkMembership::default())));
    assert!(!is_skipped("example.org", |container| container
        .nameservers
        .push(ip("0.54"))));
    assert!(!is_skipped("example.org", |container| container
        .forwarders
        .clear()));
}
