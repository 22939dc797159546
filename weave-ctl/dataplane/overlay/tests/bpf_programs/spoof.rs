//! Tests of source validation: a container may send only from its own addresses.

use std::net::{IpAddr, Ipv6Addr};

use super::*;

/// Returns an ARP request for 10.40.0.1.
pub(crate) fn arp_frame(src: [u8; 6], sender: [u8; 6], sender_ip: [u8; 4]) -> Vec<u8> {
    let mut frame = [&[0xff; 6][..], &src[..], &[8, 6, 0, 1, 8, 0, 6, 4, 0, 1]].concat();
    frame.extend(sender);
    frame.extend(sender_ip);
    frame.extend([0, 0, 0, 0, 0, 0, 10, 40, 0, 1]);
    frame
}

/// Returns a frame with VLAN tags of VLAN 0, the outermost first.
fn tagged(frame: &[u8], tags: &[u16]) -> Vec<u8> {
    let (addresses, packet) = frame.split_at(12);
    let tags = tags
        .iter()
        .flat_map(|tag| [tag.to_be_bytes(), [0, 0]].concat());
    addresses
        .iter()
        .copied()
        .chain(tags)
        .chain(packet.iter().copied())
        .collect()
}

#[test]
#[ignore = "needs root"]
fn frames_with_foreign_source_addresses_are_dropped() {
    let mut fixture = Fixture::new("spoof");
    let ours = [10, 32, 0, 1];
    let source = |addrs: &[[u8; 4]], allowed: &str| {
        let ipv4 = addrs.iter().map(|addr| IpAddr::from(*addr));
        let own: Vec<_> = ipv4.chain(["fd00::1".parse().unwrap()]).collect();
        datapath::source(
            LOCAL_MAC,
            &own,
            &allowed.parse::<Sources>().unwrap().ranges(&[].into()),
        )
    };

    let mut spoofed_ip = ipv4_frame([0xff; 6], LOCAL_MAC, 60, true);
    let spoofed_mac = [2, 0, 0, 0, 0, 9];
    spoofed_ip[14 + 12..14 + 16].copy_from_slice(&[10, 32, 0, 2]);
    let table: [(&str, Vec<u8>, Option<&str>); 9] = [
        ("its own", ipv4_frame([0xff; 6], LOCAL_MAC, 60, true), None),
        (
            "other IPv4 source",
            spoofed_ip.clone(),
            Some("drop_spoofed_ip"),
        ),
        (
            "other MAC",
            ipv4_frame([0xff; 6], spoofed_mac, 60, true),
            Some("drop_spoofed_mac"),
        ),
        ("IPv6", ipv6_frame([0xff; 6], LOCAL_MAC, 80), None),
        (
            "IPv6 from another MAC",
            ipv6_frame([0xff; 6], spoofed_mac, 80),
            Some("drop_spoofed_mac"),
        ),
        ("ARP", arp_frame(LOCAL_MAC, LOCAL_MAC, ours), None),
        ("ARP probe", arp_frame(LOCAL_MAC, LOCAL_MAC, [0; 4]), None),
        (
            "ARP for another address",
            arp_frame(LOCAL_MAC, LOCAL_MAC, [10, 32, 0, 2]),
            Some("drop_spoofed_ip"),
        ),
        (
            "ARP with another MAC",
            arp_frame(LOCAL_MAC, spoofed_mac, ours),
            Some("drop_spoofed_mac"),
        ),
    ];

    // Receivers also accept packets behind VLAN tags. The kernel has removed one more tag before
    // the program runs.
    let own = ipv4_frame([0xff; 6], LOCAL_MAC, 60, true);
    let own_arp = arp_frame(LOCAL_MAC, LOCAL_MAC, ours);
    let spoofed_arp = arp_frame(LOCAL_MAC, LOCAL_MAC, [10, 32, 0, 2]);
    let other_mac_arp = arp_frame(LOCAL_MAC, spoofed_mac, ours);
    let mut table = Vec::from(table);
    for tags in [
        &[0x8100][..],
        &[0x88a8],
        &[0x9100],
        &[0x8100, 0x8100],
        &[0x88a8, 0x8100],
    ] {
        table.extend([
            ("its own, tagged", tagged(&own, tags), None),
            (
                "other IPv4 source, tagged",
                tagged(&spoofed_ip, tags),
                Some("drop_spoofed_ip"),
            ),
            ("ARP, tagged", tagged(&own_arp, tags), None),
            (
                "ARP for another address, tagged",
                tagged(&spoofed_arp, tags),
                Some("drop_spoofed_ip"),
            ),
            (
                "ARP with another MAC, tagged",
                tagged(&other_mac_arp, tags),
                Some("drop_spoofed_mac"),
            ),
            (
                "IPv6, tagged",
                tagged(&ipv6_frame([0xff; 6], LOCAL_MAC, 80), tags),
                None,
            ),
        ]);
    }

    let mut with_options = spoofed_ip.clone();
    let mut fragment = spoofed_ip.clone();
    with_options[14] = 0x4f;
    // The last fragment, which has no TCP header.
    fragment[14 + 6..14 + 8].copy_from_slice(&[0, 100]);
    table.extend([
        (
            "too many tags",
            tagged(&own, &[0x8100; 3]),
            Some("drop_spoofed_ip"),
        ),
        (
            "a source with options",
            with_options,
            Some("drop_spoofed_ip"),
        ),
        ("a fragment", fragment, Some("drop_spoofed_ip")),
        // Newer kernels run no program on a truncated IPv4 header directly behind the Ethernet
        // header: see the end-to-end tests.
        (
            "ARP without its sender",
            own_arp[..14 + 17].to_vec(),
            Some("drop_spoofed_ip"),
        ),
        (
            "half a tag",
            tagged(&own, &[0x8100])[..14 + 3].to_vec(),
            Some("drop_spoofed_ip"),
        ),
        (
            "a tag and half an IPv4 header",
            tagged(&own, &[0x8100])[..14 + 4 + 15].to_vec(),
            Some("drop_spoofed_ip"),
        ),
        (
            "two tags and half of ARP",
            tagged(&own_arp, &[0x8100; 2])[..14 + 8 + 17].to_vec(),
            Some("drop_spoofed_ip"),
        ),
    ]);

    let listed = source(&[[10, 2, 1, 7], ours], "none");
    fixture.maps.set_source(LO, Some(listed)).unwrap();
    for (what, frame, dropped) in &table {
        let before = fixture.maps.counters().unwrap();
        let verdict = if dropped.is_some() { DROP } else { OK };
        assert_eq!(fixture.tc("weave_port", frame).0, verdict, "{what}");
        let counted = fixture.counted_since(&before);
        let counter = dropped.unwrap_or("to_bridge");
        assert!(counted.contains(&(counter, 1)), "{what}: {counted:?}");
    }

    assert!(
        fixture.mac(spoofed_mac).is_none(),
        "the address of a dropped frame must not be learnt"
    );

    // Containers with further networks, one without IPv4 addresses, and one without source
    // validation.
    for (source, passes) in [
        (Some(source(&[], "0.0.0.0/0")), true),
        (Some(source(&[], "10.32.0.2/31")), true),
        (Some(source(&[], "10.32.0.0/31,10.32.0.3")), false),
        (Some(source(&[], "none")), false),
        (None, true),
    ] {
        fixture.maps.set_source(LO, source).unwrap();
        let verdict = if passes { OK } else { DROP };
        assert_eq!(
            fixture.tc("weave_port", &spoofed_ip).0,
            verdict,
            "{source:?}"
        );
    }
}

/// Returns a frame to all nodes with an IPv6 packet whose first header is of type `next`.
pub(crate) fn ipv6_with(source: &str, next: u8, payload: &[u8]) -> Vec<u8> {
    let mut frame = [&[0x33, 0x33, 0, 0, 0, 1][..], &LOCAL_MAC, &[0x86, 0xdd]].concat();
    frame.extend([0x60, 0, 0, 0]);
    frame.extend((payload.len() as u16).to_be_bytes());
    frame.extend([next, 255]);
    frame.extend(source.parse::<Ipv6Addr>().unwrap().octets());
    frame.extend("ff02::1".parse::<Ipv6Addr>().unwrap().octets());
    frame.extend(payload);
    frame
}

/// Returns an ICMPv6 message about an address, with the option that says the MAC address of its
/// owner.
pub(crate) fn icmpv6(kind: u8, target: &str, mac: [u8; 6]) -> Vec<u8> {
    let mut message = vec![kind, 0, 0, 0, 0x20, 0, 0, 0];
    message.extend(target.parse::<Ipv6Addr>().unwrap().octets());
    message.extend([if kind == 135 { 1 } else { 2 }, 1]);
    message.extend(mac);
    message
}

const TCP: u8 = 6;
const HOP_BY_HOP: u8 = 0;
const FRAGMENT: u8 = 44;
const ICMPV6: u8 = 58;
const OPTIONS: u8 = 60;
const ROUTER_SOLICITATION: u8 = 133;
const ROUTER_ADVERTISEMENT: u8 = 134;
const SOLICITATION: u8 = 135;
const ADVERTISEMENT: u8 = 136;
const REDIRECT: u8 = 137;

/// Returns an extension header of eight bytes in front of `rest`, whose type is `next`.
pub(crate) fn behind_options(next: u8, rest: &[u8]) -> Vec<u8> {
    [&[next, 0, 1, 4, 0, 0, 0, 0], rest].concat()
}

/// Returns the fragment header for a part of a packet, and the part.
fn fragment(next: u8, offset: u16, is_last: bool, rest: &[u8]) -> Vec<u8> {
    let [high, low] = (offset | u16::from(!is_last)).to_be_bytes();
    [&[next, 0, high, low, 0, 0, 0, 7], rest].concat()
}

/// Returns a frame from `source` in which `rest`, of the type `next`, follows this number of
/// extension headers.
fn behind_headers(source: &str, next: u8, headers: usize, rest: &[u8]) -> Vec<u8> {
    let mut packet = behind_options(next, rest);
    for _ in 1..headers {
        packet = behind_options(OPTIONS, &packet);
    }

    ipv6_with(source, OPTIONS, &packet)
}

#[test]
#[ignore = "needs root"]
fn ipv6_packets_with_foreign_addresses_are_dropped() {
    let mut fixture = Fixture::new("spoof-ipv6");
    const OWN: &str = "fd00::1";
    const LOCAL: &str = "fe80::ff:fe00:1";
    const FOREIGN: &str = "fd00::2";

    let other_mac = [2, 0, 0, 0, 0, 9];
    let tcp = [0x5a; 20];
    let solicitation =
        |source, target| ipv6_with(source, ICMPV6, &icmpv6(SOLICITATION, target, LOCAL_MAC));
    let claim =
        |source, target| ipv6_with(source, ICMPV6, &icmpv6(ADVERTISEMENT, target, LOCAL_MAC));
    let router = icmpv6(ROUTER_ADVERTISEMENT, FOREIGN, LOCAL_MAC);
    let echo = [128, 0, 0, 0, 0, 1, 0, 1];
    // Multicast listener report, behind the hop-by-hop option "router alert".
    let report = [&[ICMPV6, 0, 5, 2, 0, 0, 1, 0, 143][..], &[0; 27]].concat();
    let ip = Some("drop_spoofed_ip");
    let mac = Some("drop_spoofed_mac");
    let ra = Some("drop_router_advertisement");

    let mut with_nonce = icmpv6(SOLICITATION, OWN, LOCAL_MAC);
    with_nonce[24..].copy_from_slice(&[14, 1, 1, 2, 3, 4, 5, 6]);
    let mut second_option = icmpv6(ADVERTISEMENT, OWN, LOCAL_MAC);
    second_option.extend([2, 1, 2, 0, 0, 0, 0, 9]);
    let mut cut_short = ipv6_with(
        OWN,
        FRAGMENT,
        &fragment(OPTIONS, 0, false, &behind_options(ICMPV6, &echo)),
    );
    // The packet ends before the echo request, which is only padding: the next fragment continues
    // there.
    cut_short[14 + 5] = 16;

    let table: Vec<(&str, Vec<u8>, Option<&str>)> = vec![
        ("its own", ipv6_with(OWN, TCP, &tcp), None),
        ("link-local", ipv6_with(LOCAL, TCP, &tcp), None),
        ("foreign", ipv6_with(FOREIGN, TCP, &tcp), ip),
        ("foreign link-local", ipv6_with("fe80::1", TCP, &tcp), ip),
        ("no source", ipv6_with("::", TCP, &tcp), ip),
        ("loopback", ipv6_with("::1", TCP, &tcp), ip),
        (
            "its IPv4 address, mapped",
            ipv6_with("::ffff:10.32.0.1", TCP, &tcp),
            ip,
        ),
        // The kernel runs no program on half a header directly behind the Ethernet header.
        (
            "half a header",
            tagged(&ipv6_with(OWN, TCP, &tcp), &[0x8100])[..14 + 4 + 23].to_vec(),
            ip,
        ),
        ("ping", ipv6_with(OWN, ICMPV6, &echo), None),
        ("ping without a source", ipv6_with("::", ICMPV6, &echo), ip),
        ("nothing behind the header", ipv6_with(OWN, ICMPV6, &[]), ip),
        ("solicitation", solicitation(OWN, FOREIGN), None),
        (
            "solicitation from a foreign address",
            solicitation(FOREIGN, OWN),
            ip,
        ),
        (
            "solicitation with a foreign MAC address",
            ipv6_with(OWN, ICMPV6, &icmpv6(SOLICITATION, FOREIGN, other_mac)),
            mac,
        ),
        (
            "duplicate address detection",
            ipv6_with("::", ICMPV6, &with_nonce),
            None,
        ),
        (
            "the same for a foreign address",
            solicitation("::", FOREIGN),
            ip,
        ),
        (
            "the same for the link-local address",
            solicitation("::", LOCAL),
            None,
        ),
        ("answer", claim(OWN, OWN), None),
        (
            "answer about the link-local address",
            claim(LOCAL, LOCAL),
            None,
        ),
        ("answer about a foreign address", claim(OWN, FOREIGN), ip),
        (
            "answer with a foreign MAC address",
            ipv6_with(OWN, ICMPV6, &icmpv6(ADVERTISEMENT, OWN, other_mac)),
            mac,
        ),
        (
            "the same in the second option",
            ipv6_with(OWN, ICMPV6, &second_option),
            mac,
        ),
        (
            "half an answer",
            ipv6_with(OWN, ICMPV6, &icmpv6(ADVERTISEMENT, OWN, LOCAL_MAC)[..20]),
            ip,
        ),
        (
            "listener report",
            ipv6_with(LOCAL, HOP_BY_HOP, &report),
            None,
        ),
        (
            "listener report without a source",
            ipv6_with("::", HOP_BY_HOP, &report),
            None,
        ),
        (
            "router solicitation",
            ipv6_with(
                LOCAL,
                ICMPV6,
                &[
                    &[ROUTER_SOLICITATION, 0, 0, 0, 0, 0, 0, 0, 1, 1][..],
                    &LOCAL_MAC,
                ]
                .concat(),
            ),
            None,
        ),
        (
            "router advertisement",
            ipv6_with(LOCAL, ICMPV6, &router),
            ra,
        ),
        (
            "redirect",
            ipv6_with(LOCAL, ICMPV6, &icmpv6(REDIRECT, FOREIGN, LOCAL_MAC)),
            ra,
        ),
        (
            "router advertisement behind options",
            ipv6_with(OWN, OPTIONS, &behind_options(ICMPV6, &router)),
            ra,
        ),
        (
            "TCP behind options",
            behind_headers(OWN, TCP, 7, &tcp),
            None,
        ),
        (
            "router advertisement behind many options",
            behind_headers(OWN, ICMPV6, 7, &router),
            ra,
        ),
        (
            "too many options",
            behind_headers(OWN, ICMPV6, 8, &echo),
            ip,
        ),
        (
            "options without an end",
            ipv6_with(OWN, OPTIONS, &[ICMPV6, 9, 0, 0, 0, 0, 0, 0]),
            ip,
        ),
        (
            "router advertisement in a fragment",
            ipv6_with(OWN, FRAGMENT, &fragment(ICMPV6, 0, false, &router)),
            ra,
        ),
        (
            "answer in a fragment",
            ipv6_with(
                OWN,
                FRAGMENT,
                &fragment(ICMPV6, 0, true, &icmpv6(ADVERTISEMENT, OWN, LOCAL_MAC)),
            ),
            ip,
        ),
        (
            "first fragment that does not say what follows",
            ipv6_with(
                OWN,
                FRAGMENT,
                &fragment(OPTIONS, 0, false, &[ICMPV6, 0, 1, 4, 0, 0, 0, 0]),
            ),
            ip,
        ),
        ("the same with padding", cut_short, ip),
        (
            "first fragment of a ping",
            ipv6_with(OWN, FRAGMENT, &fragment(ICMPV6, 0, false, &echo)),
            None,
        ),
        (
            "next fragment",
            ipv6_with(OWN, FRAGMENT, &fragment(ICMPV6, 8, true, &tcp)),
            None,
        ),
        (
            "next fragment from a foreign address",
            ipv6_with(FOREIGN, FRAGMENT, &fragment(ICMPV6, 8, true, &tcp)),
            ip,
        ),
    ];

    let own = ["10.32.0.1".parse().unwrap(), OWN.parse().unwrap()];
    fixture
        .maps
        .set_source(LO, Some(datapath::source(LOCAL_MAC, &own, &[])))
        .unwrap();
    for (what, frame, dropped) in &table {
        for frame in [
            frame.clone(),
            tagged(frame, &[0x8100]),
            tagged(frame, &[0x88a8, 0x8100]),
        ] {
            let before = fixture.maps.counters().unwrap();
            let verdict = if dropped.is_some() { DROP } else { OK };
            assert_eq!(fixture.tc("weave_port", &frame).0, verdict, "{what}");
            let counted = fixture.counted_since(&before);
            let counter = dropped.unwrap_or("to_bridge");
            assert!(counted.contains(&(counter, 1)), "{what}: {counted:?}");
        }
    }

    // Even a container that may use any address must not send router advertisements. Only a
    // container without source validation may.
    let without = |given: &[&str]| {
        let given = given.iter().map(|ip| ip.parse().unwrap()).collect();
        Some(datapath::source(
            LOCAL_MAC,
            &[],
            &"::/0".parse::<Sources>().unwrap().ranges(&given),
        ))
    };
    let advertisement = ipv6_with(LOCAL, ICMPV6, &router);
    for (source, frame, verdict) in [
        (without(&[]), &advertisement, DROP),
        (without(&[OWN]), &claim(FOREIGN, FOREIGN), OK),
        (without(&[FOREIGN]), &claim(FOREIGN, FOREIGN), DROP),
        (without(&[FOREIGN]), &claim(OWN, OWN), OK),
        (None, &advertisement, OK),
    ] {
        fixture.maps.set_source(LO, source).unwrap();
        assert_eq!(fixture.tc("weave_port", frame).0, verdict, "{source:?}");
    }
}

#[test]
#[ignore = "needs root"]
fn each_address_of_a_long_ipv6_list_is_accepted() {
    let mut fixture = Fixture::new("spoof-long-list");
    // The link-local address takes the last entry.
    let own: Vec<_> = (1..weave_common::MAX_SOURCE_IPS)
        .map(|number| format!("fd00::{number}"))
        .collect();
    let parsed: Vec<_> = own.iter().map(|ip| ip.parse().unwrap()).collect();
    let source = datapath::source(LOCAL_MAC, &parsed, &[]);
    fixture.maps.set_source(LO, Some(source)).unwrap();

    let mut verdicts = |ip: &str| {
        let segment = ipv6_with(ip, TCP, &[0x5a; 20]);
        let claim = ipv6_with(&own[0], ICMPV6, &icmpv6(ADVERTISEMENT, ip, LOCAL_MAC));
        [segment, claim].map(|frame| fixture.tc("weave_port", &frame).0)
    };

    for ip in own.iter().map(String::as_str).chain(["fe80::ff:fe00:1"]) {
        assert_eq!(verdicts(ip), [OK; 2], "{ip}");
    }
    assert_eq!(verdicts("fd00::ffff"), [DROP; 2]);
}
