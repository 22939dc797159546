//! Tests of the isolation of named networks. No port has source validation, which isolation must
//! not need.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, Ipv6Addr};

use weave_common::{AddressOwnerEntry, Ipv6};
use weave_overlay::fastdp::networks::{memberships, subnets};
use weave_overlay::fastdp::table::BpfHashMap;
use weave_types::ipv6_range::Ipv6Range;
use weave_types::network::{Network, NetworkEntry, NetworkReference, NetworkStanding, Networks};

use super::flow_cache::on_one_cpu;
use super::spoof::{arp_frame, behind_options, icmpv6, ipv6_with};
use super::*;

// An address of each network.
const PLAIN: &str = "10.32.0.1";
const SHOP: &str = "10.40.0.1";
const INTERNAL: &str = "10.40.4.1";
const BLOCKED: &str = "10.40.8.1";
const GATEWAY: Ipv4Addr = Ipv4Addr::new(10, 40, 0, 254);
const GATEWAY_MAC: [u8; 6] = [0x02, 0x77, 10, 40, 0, 0];

/// Returns a network of this host. Its name decides whether it is internal, and whether it has a
/// gateway.
fn network_entry(name: &str, subnet: &str, state: NetworkStanding) -> NetworkEntry {
    NetworkEntry {
        network: Network {
            name: name.parse().unwrap(),
            subnet: subnet.parse().unwrap(),
            internal: name == "internal",
            gateway: (name == "shop").then(|| GATEWAY.into()),
        },
        state,
        created: 0,
        users: Vec::new(),
        local: BTreeSet::from([NetworkReference::User]),
    }
}

impl Fixture {
    /// Creates the networks, and gives a port these addresses.
    fn join(&mut self, port: u32, addresses: &[&str]) {
        let entries = vec![
            network_entry("shop", "10.40.0.0/22", NetworkStanding::Active),
            network_entry("internal", "10.40.4.0/22", NetworkStanding::Active),
            network_entry("blocked", "10.40.8.0/22", NetworkStanding::Blocked),
        ];
        let range = "10.32.0.0/12".parse().unwrap();
        let networks = Networks::new(None, Ipv6Range::new(range, "fd00::/64").ok(), entries);
        let addresses: Vec<_> = addresses.iter().map(|ip| ip.parse().unwrap()).collect();

        self.maps
            .sync_subnets(subnets(&networks, Some(range)))
            .unwrap();
        self.maps
            .set_memberships(port, &memberships(&networks, &addresses))
            .unwrap();
    }
}

/// Returns an IP packet from [`LOCAL_MAC`] to [`REMOTE_MAC`].
fn packet(source: &str, destination: &str) -> Vec<u8> {
    let both = [source, destination];
    if source.contains(':') {
        let mut frame = ipv6_frame(REMOTE_MAC, LOCAL_MAC, 100);
        frame[22..54].copy_from_slice(
            both.map(|ip| ip.parse::<Ipv6Addr>().unwrap().octets())
                .as_flattened(),
        );
        return frame;
    }

    let mut frame = ipv4_frame(REMOTE_MAC, LOCAL_MAC, 100, true);
    frame[26..34].copy_from_slice(
        both.map(|ip| ip.parse::<Ipv4Addr>().unwrap().octets())
            .as_flattened(),
    );
    frame
}

/// Returns frames, each with an address of the network to which it belongs.
fn frames() -> Vec<(Vec<u8>, Option<&'static str>)> {
    let shop = packet(SHOP, "10.40.0.2");
    let behind = |header: &[u8]| [&shop[..12], header, &shop[12..]].concat();
    let solicitation = |source| ipv6_with(source, 58, &icmpv6(135, "fd00::8:2", LOCAL_MAC));

    vec![
        (shop.clone(), Some(SHOP)),
        (behind(&[0x81, 0, 0, 0]), Some(SHOP)),
        (behind(&[0x88, 0xb5]), Some(PLAIN)),
        (packet(SHOP, PLAIN), None),
        (packet(PLAIN, SHOP), None),
        (packet(SHOP, INTERNAL), None),
        (packet(SHOP, "192.0.2.1"), Some(SHOP)),
        (packet("192.0.2.1", SHOP), Some(SHOP)),
        (packet(PLAIN, "192.0.2.1"), Some(PLAIN)),
        (packet(INTERNAL, "10.40.4.2"), Some(INTERNAL)),
        (packet(INTERNAL, "192.0.2.1"), None),
        (packet(INTERNAL, "239.1.1.1"), Some(INTERNAL)),
        (packet(INTERNAL, "255.255.255.255"), Some(INTERNAL)),
        (packet(BLOCKED, "10.40.8.2"), None),
        (packet("fd00::8:1", "fd00::8:2"), Some(SHOP)),
        (packet("fd00::8:1", "fd00::2"), None),
        (packet("fe80::1", "fe80::2"), Some(PLAIN)),
        (arp_frame(LOCAL_MAC, LOCAL_MAC, [10, 40, 0, 2]), Some(SHOP)),
        (arp_frame(LOCAL_MAC, LOCAL_MAC, [0; 4]), Some(SHOP)),
        (arp_frame(LOCAL_MAC, LOCAL_MAC, [10, 32, 0, 1]), None),
        (solicitation("fe80::1"), Some(SHOP)),
        (solicitation("fd00::1"), None),
    ]
}

#[test]
#[ignore = "needs root"]
fn a_port_sends_and_receives_only_the_frames_of_its_networks() {
    let mut fixture = on_one_cpu("networks");
    fixture.set_local_mac(LOCAL_MAC, LO);
    fixture.set_remote_mac(REMOTE_MAC, THEIR_ID);

    for own in [
        &[SHOP][..],
        &[PLAIN],
        &[INTERNAL],
        &[BLOCKED],
        &[PLAIN, SHOP, INTERNAL],
    ] {
        fixture.join(LO, own);
        for (number, (frame, network)) in frames().into_iter().enumerate() {
            let is_own = network.is_some_and(|address| own.contains(&address));
            // The second run uses the flow cache.
            for program in ["weave_port", "weave_port", "weave_to_port"] {
                let passes = fixture.tc(program, &frame).0 != DROP;
                assert_eq!(passes, is_own, "{program} of {own:?}, frame {number}");
            }
        }
    }
}

#[test]
#[ignore = "needs root"]
fn no_shortcut_leads_into_a_container_of_another_network() {
    let mut fixture = on_one_cpu("networks-shortcuts");
    fixture.set_local_mac(REMOTE_MAC, VETH);
    fixture.join(LO, &[PLAIN, SHOP]);

    for program in ["weave_port", "weave_underlay"] {
        for own in [SHOP, PLAIN] {
            fixture.join(VETH, &[own]);
            for source in [SHOP, SHOP, SHOP, PLAIN, PLAIN, SHOP] {
                let mut frame = packet(source, "192.0.2.1");
                if program == "weave_underlay" {
                    frame = vxlan(THEIR_IP, OUR_IP, OUR_ID, THEIR_ID, 64, &frame);
                }
                let arrives = fixture.tc(program, &frame).0 == REDIRECT;
                assert_eq!(arrives, source == own, "{program}, from {source} at {own}");
            }
        }
    }
}

#[test]
#[ignore = "needs root"]
fn reports_reach_only_the_daemon_and_foreign_addresses_are_not_learnt() {
    let mut fixture = Fixture::new("networks-messages");
    fixture.join(LO, &[SHOP]);

    let before = fixture.maps.counters().unwrap();
    let report = ipv6_with(
        "::",
        0,
        &[58, 0, 5, 2, 0, 0, 1, 0, 143, 0, 0, 0, 0, 0, 0, 0],
    );
    let (verdict, passed) = fixture.tc("weave_port", &report);
    assert_eq!(verdict, REDIRECT);
    assert_eq!(passed[..6], [0; 6]);
    assert_eq!(fixture.counted_since(&before), [("network_filtered", 1)]);

    let owners: BpfHashMap<Ipv6, AddressOwnerEntry> =
        BpfHashMap::open(&fixture.dir.0, "OWNERS").unwrap();
    for (target, learnt) in [("fd00::1", 0), ("fd00::8:1", 1)] {
        fixture.tc(
            "weave_port",
            &ipv6_with("fd00::8:1", 58, &icmpv6(136, target, LOCAL_MAC)),
        );
        assert_eq!(owners.entries().unwrap().len(), learnt, "{target}");
    }
}

/// Returns the frame with another source MAC address.
fn from_mac(mac: [u8; 6], mut frame: Vec<u8>) -> Vec<u8> {
    frame[6..12].copy_from_slice(&mac);
    frame
}

#[test]
#[ignore = "needs root"]
fn no_container_and_no_peer_passes_for_the_gateway() {
    let mut fixture = on_one_cpu("networks-gateway");
    fixture.set_local_mac(REMOTE_MAC, VETH);
    fixture.join(LO, &[SHOP]);
    fixture.join(VETH, &[SHOP]);

    let honest = packet(SHOP, "10.40.0.2");
    let with_address = packet(&GATEWAY.to_string(), "10.40.0.2");
    let cases = [
        (honest.clone(), true),
        (with_address.clone(), false),
        (from_mac(GATEWAY_MAC, honest), false),
        (from_mac(GATEWAY_MAC, with_address), false),
    ];

    for (number, (frame, passes)) in cases.into_iter().enumerate() {
        let from_peer = vxlan(THEIR_IP, OUR_IP, OUR_ID, THEIR_ID, 64, &frame);

        for (program, frame) in [("weave_port", frame), ("weave_underlay", from_peer)] {
            let arrives = fixture.tc(program, &frame).0 == REDIRECT;
            assert_eq!(arrives, passes, "{program}, frame {number}");
        }
    }
}

#[test]
#[ignore = "needs root"]
fn no_container_advertises_the_gateways_ipv6_address() {
    const ICMPV6: u8 = 58;
    const OPTIONS: u8 = 60;

    let mut fixture = Fixture::new("networks-gateway6");
    fixture.join(LO, &[SHOP]);

    let neighbour = icmpv6(136, "fd00::8:2", LOCAL_MAC);
    let gateway = icmpv6(136, "fd00::8:fe", LOCAL_MAC);
    let echo = icmpv6(128, "::", LOCAL_MAC);
    let cases = [
        (ICMPV6, neighbour, true),
        (OPTIONS, behind_options(ICMPV6, &echo), true),
        (OPTIONS, behind_options(ICMPV6, &gateway), false),
        (ICMPV6, gateway, false),
    ];

    for (number, (next, payload, passes)) in cases.into_iter().enumerate() {
        let (verdict, _) = fixture.tc("weave_port", &ipv6_with("fd00::8:1", next, &payload));
        assert_eq!(verdict != DROP, passes, "frame {number}");
    }
}
