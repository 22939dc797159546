//! Tests of VXLAN packets between hosts that have IPv6.

use std::net::Ipv6Addr;

use weave_common::{Ipv6, ip_bytes, ipv6};

use super::*;

/// Neighbour that has only IPv4.
const IPV4_PEER: u32 = 0x444;
const OUR_IP: Ipv6 = ip(1);
const THEIR_IP: Ipv6 = ip(2);
const OTHER_IP: Ipv6 = ip(3);
/// Length of the outer headers, in bytes.
const OUTER: usize = 14 + 70;

const fn ip(host: u16) -> Ipv6 {
    ipv6(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, host).octets())
}

/// Returns programs and maps of a host with IPv4 and IPv6, one neighbour with IPv4, and two with
/// IPv6.
fn ipv6_fixture(test: &str) -> Fixture {
    let mut fixture = Fixture::new(test);
    let mut config = fixture.maps.config().unwrap();
    config.local_ips[1] = OUR_IP;
    fixture.maps.set_config(config).unwrap();

    let mut peers = fixture.maps.peers().unwrap();
    let ipv4 = peers[&THEIR_ID];
    peers.insert(
        IPV4_PEER,
        NextHop {
            via: IPV4_PEER,
            ..ipv4
        },
    );
    for (via, remote_ip) in [(THEIR_ID, THEIR_IP), (OTHER_ID, OTHER_IP)] {
        let hop = NextHop {
            flags: ipv4.flags | NextHop::MTU_LIMITED | NextHop::IPV6,
            via,
            remote_ip,
            local_ip: OUR_IP,
            ..ipv4
        };
        peers.insert(via, hop);
    }
    fixture.maps.sync_peers(&peers).unwrap();

    let senders = peers.iter().map(|(id, hop)| {
        (
            hop.remote_ip,
            VxlanSender {
                ifindex: 1,
                short_id: *id,
                mark: 0,
            },
        )
    });
    fixture.maps.sync_senders(&senders.collect()).unwrap();

    fixture.set_local_mac(LOCAL_MAC, VETH);
    fixture
}

/// Returns frames with an IPv4 and an IPv6 packet of 100 bytes.
fn frames(dst: [u8; 6], src: [u8; 6]) -> [Vec<u8>; 2] {
    let mut ipv4 = [&dst[..], &src[..], &[8, 0]].concat();
    ipv4.extend([0x45, 0, 0, 100, 0, 7, 0x40, 0, 64, 17, 0, 0]);
    ipv4.extend([10, 32, 0, 1, 10, 40, 0, 1]);
    let mut ipv6 = [&dst[..], &src[..], &[0x86, 0xdd]].concat();
    ipv6.extend([0x60, 0, 0, 0, 0, 60, 17, 64]);
    ipv6.extend([ip(77), ip(78)].map(ip_bytes).concat());
    [ipv4, ipv6].map(|mut frame| {
        frame.resize(114, 0x5a);
        frame
    })
}

/// Returns a complete VXLAN packet as on the underlay.
fn vxlan(from: Ipv6, dst: u32, src: u32, hop_limit: u8, inner: &[u8]) -> Vec<u8> {
    let datagram = vxlan_datagram(dst, src, inner);
    let ip = Ipv6Header {
        payload_length: datagram.len() as u16,
        next_header: IpNumber::UDP,
        hop_limit,
        source: ip_bytes(from),
        destination: ip_bytes(OUR_IP),
        ..Ipv6Header::default()
    };
    [
        &OWN_MAC[..],
        &NEIGHBOUR_MAC,
        &[0x86, 0xdd],
        &ip.to_bytes(),
        &datagram,
    ]
    .concat()
}

#[test]
#[ignore = "needs root"]
fn frames_get_an_ipv6_header() {
    let mut fixture = ipv6_fixture("encap6");
    fixture.set_remote_mac(REMOTE_MAC, THEIR_ID);

    for frame in frames(REMOTE_MAC, LOCAL_MAC) {
        let before = fixture.maps.counters().unwrap();
        let (verdict, out) = fixture.tc("weave_port", &frame);
        assert_eq!(verdict, REDIRECT);
        assert!(fixture.counted_since(&before).contains(&("encap", 1)));

        assert_eq!(out.len(), frame.len() + 70);
        assert_eq!(
            out[..14],
            [&NEIGHBOUR_MAC[..], &OWN_MAC[..], &[0x86, 0xdd]].concat()
        );
        assert_eq!(out[14] & 0xf0, 0x60);
        assert_eq!(out[18..22], [0, 130, 17, 64], "length, UDP, hop limit");
        assert_eq!(out[22..54], [OUR_IP, THEIR_IP].map(ip_bytes).concat());
        assert_eq!(
            out[56..62],
            [0x1a, 0x80, 0, 130, 0, 0],
            "port, length, no checksum"
        );
        assert_eq!(out[62..70], [8, 0, 0, 0, 0xab, 0xc1, 0x23, 0], "VNI");
        assert_eq!(out[70..], frame);
    }
}

#[test]
#[ignore = "needs root"]
fn frames_for_local_containers_lose_the_ipv6_header() {
    let mut fixture = ipv6_fixture("decap6");
    let [ipv4, ipv6] = frames(LOCAL_MAC, REMOTE_MAC);
    for (frame, is_supported) in [(ipv4, can_decapsulate_other_version()), (ipv6, true)] {
        let before = fixture.maps.counters().unwrap();
        let packet = vxlan(THEIR_IP, OUR_ID, THEIR_ID, 64, &frame);
        let result = fixture.tc("weave_underlay", &packet);
        assert_eq!(
            result,
            if is_supported {
                (REDIRECT, frame)
            } else {
                (NEXT, packet)
            }
        );
        assert_eq!(
            fixture.counted_since(&before).contains(&("decap", 1)),
            is_supported
        );
    }

    let [frame, _] = frames(LOCAL_MAC, REMOTE_MAC);
    let (verdict, _) = fixture.tc(
        "weave_underlay",
        &vxlan(ip(99), OUR_ID, THEIR_ID, 64, &frame),
    );
    assert_eq!(verdict, DROP, "an unknown sender");

    let mut elsewhere = vxlan(THEIR_IP, OUR_ID, THEIR_ID, 64, &frame);
    elsewhere[53] = 9;
    assert_eq!(
        fixture.tc("weave_underlay", &elsewhere).0,
        NEXT,
        "for another host"
    );

    let mut fragment = vxlan(THEIR_IP, OUR_ID, THEIR_ID, 64, &frame);
    fragment[20] = 44;
    assert_eq!(
        fixture.tc("weave_underlay", &fragment).0,
        NEXT,
        "a fragment"
    );
}

#[test]
#[ignore = "needs root"]
fn packets_for_other_peers_are_relayed() {
    let mut fixture = ipv6_fixture("relay6");
    let [frame, _] = frames(LOCAL_MAC, REMOTE_MAC);
    let packet = vxlan(THEIR_IP, OTHER_ID, THEIR_ID, 64, &frame);

    for (verdict, out) in [fixture.tc("weave_underlay", &packet), fixture.xdp(&packet)] {
        assert!([REDIRECT, XDP_TX].contains(&verdict));
        assert_eq!(out[21], 63, "hop limit");
        assert_eq!(out[22..54], [OUR_IP, OTHER_IP].map(ip_bytes).concat());
        assert_eq!(out[OUTER - 14..], frame);
    }

    assert_eq!(
        fixture
            .tc(
                "weave_underlay",
                &vxlan(THEIR_IP, OTHER_ID, THEIR_ID, 1, &frame)
            )
            .0,
        DROP
    );
    assert_eq!(
        fixture
            .xdp(&vxlan(ip(99), OTHER_ID, THEIR_ID, 64, &frame))
            .0,
        XDP_DROP
    );

    // A packet for an IPv4 neighbour is left to the host's VXLAN device, which replaces the outer
    // headers.
    let before = fixture.maps.counters().unwrap();
    let packet = vxlan(THEIR_IP, IPV4_PEER, THEIR_ID, 64, &frame);
    assert_eq!(fixture.xdp(&packet).0, XDP_PASS);
    assert_eq!(fixture.tc("weave_underlay", &packet).0, NEXT);
    assert_eq!(fixture.counted_since(&before), [("to_stack", 1)]);
}
