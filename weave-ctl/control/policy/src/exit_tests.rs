//! Tests of the label `weave.egress`, of rules by name, and of published ports.
#![allow(clippy::unwrap_used)]

use std::net::IpAddr;
use std::sync::Arc;
use weave_types::nft_table::TableContent;

use crate::domains::NameResolution;
use crate::published::{self, CheckedInterfaces, PublishedPort};
use crate::workload::Workload;
use crate::world::{AddressOwner, World};
use crate::{Direction, explain, sandbox, yaml};

fn ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}

const OWN: &str = "10.32.0.1";

/// Returns a cluster with one container, which has this label.
fn world(key: &str, value: &str, documents: &str) -> World {
    let workload =
        Workload::of_container("box", [(key.to_owned(), value.to_owned())].into()).unwrap();
    let mut world = World::default();
    world.documents = yaml::parse("test", documents)
        .unwrap()
        .into_iter()
        .map(Arc::new)
        .collect();

    world.set_owner(
        &[ip(OWN)],
        Some(&AddressOwner {
            workload: Arc::new(workload),
            instance: 1,
        }),
    );
    world.finish()
}

#[test]
fn every_form_of_an_entry_opens_only_what_it_names() {
    for (entry, name, address, port, is_allowed) in [
        ("example.org", "example.org", "192.0.2.1", "53/udp", true),
        ("Example.ORG.:443", "example.org", "192.0.2.1", "443", true),
        (
            "example.org:443",
            "example.org",
            "192.0.2.1",
            "443/udp",
            false,
        ),
        ("example.org", "www.example.org", "192.0.2.1", "443", false),
        (
            "*.example.org",
            "a.b.example.org",
            "2001:db8::1",
            "443",
            true,
        ),
        ("*.example.org", "example.org", "192.0.2.1", "443", false),
        ("*.example.org", "badexample.org", "192.0.2.1", "443", false),
        ("example.org", "example.org", "100.100.100.200", "80", false),
        ("example.org", "example.org", "168.63.129.16", "80", false),
        ("example.org", "example.org", "fd00:ec2::254", "80", false),
        (
            "example.org",
            "example.org",
            "64:ff9b::a9fe:a9fe",
            "80",
            false,
        ),
        (
            "10.1.0.0/16:8000-8010/udp",
            "",
            "10.1.2.3",
            "8010/udp",
            true,
        ),
        (
            "10.1.0.0/16:8000-8010/udp",
            "",
            "10.1.2.3",
            "8011/udp",
            false,
        ),
        ("[fd00::1]:22", "", "fd00::1", "22", true),
        ("10.1.2.3:icmp", "", "10.1.2.3", "icmp", true),
        ("", "example.org", "192.0.2.1", "443", false),
        (
            "example.org,typo:http",
            "example.org",
            "192.0.2.1",
            "443",
            false,
        ),
    ] {
        let mut world = world(sandbox::LABEL, entry, "");
        world.add_resolution(
            ip(OWN),
            NameResolution {
                address: ip(address),
                name: name.to_owned(),
                is_local: false,
            },
        );

        assert_eq!(
            explain::objection(
                &world,
                Direction::Egress,
                [OWN, address].map(ip),
                port.parse().unwrap()
            )
            .is_none(),
            is_allowed,
            "{entry}: {name} {address} {port}"
        );
    }
}

#[test]
fn mistakes_in_a_label_are_refused() {
    let long = "a.example,".repeat(1000);
    for value in [
        "*",
        "a.*.org",
        "https://a.org",
        "a.org:0",
        "a.org:70000",
        "a.org:9-1",
        "a.org b.org",
        "a.org:80,443",
        "10.0.0.256",
        "fd00::1",
        &long,
    ] {
        assert!(sandbox::check(value).is_err(), "{value}");
    }
}

#[test]
fn the_most_specific_block_decides_about_a_client_of_a_published_port() {
    let policy = "{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: all}, spec: {podSelector: {}, ingress: [
        {ports: [{port: 443}]}, {from: [{ipBlock: {cidr: '2001:db8::/32', except: ['2001:db8:1::/48']}}]}]}}";
    let chains = |target: &str| {
        let mut world = world("app", "web", policy);
        let port = PublishedPort {
            frontend: "[::]:8080".parse().unwrap(),
            target: target.parse().unwrap(),
        };
        world.published.insert(port, ip(OWN));

        let checked = CheckedInterfaces {
            bridge: "weave",
            gateway_group: 1,
        };
        let mut content = TableContent::default();
        published::write(&mut content, &world, checked);
        content.changes_since(&TableContent::default(), "inet t")
    };

    assert_eq!(chains("443"), "");
    let denied = "::-2001:db7:ffff:ffff:ffff:ffff:ffff:ffff, \
        2001:db8:1::-2001:db8:1:ffff:ffff:ffff:ffff:ffff, \
        2001:db9::-ffff:ffff:ffff:ffff:ffff:ffff:ffff:ffff }";
    assert!(chains("80").contains(denied), "{}", chains("80"));
}
