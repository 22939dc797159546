//! Tests of packets that exceed the path MTU.

use super::*;

#[test]
#[ignore = "needs root"]
fn packets_too_long_for_the_path_get_an_icmp_error() {
    let mut fixture = Fixture::new("too-big");
    fixture.set_remote_mac(REMOTE_MAC, THEIR_ID);
    assert_eq!(
        fixture
            .tc("weave_port", &ipv4_frame(REMOTE_MAC, LOCAL_MAC, 1416, true))
            .1
            .len(),
        14 + 1416 + 50,
        "just fits"
    );

    let frame = ipv4_frame(REMOTE_MAC, LOCAL_MAC, 1417, true);
    let (verdict, out) = fixture.tc("weave_port", &frame);
    assert_eq!(verdict, REDIRECT);
    assert_eq!(
        out[..14],
        [&LOCAL_MAC[..], &REMOTE_MAC[..], &[8, 0]].concat(),
        "back to the sender"
    );
    assert_eq!(out[14..16], [0x45, 0]);
    assert_eq!(out[22..24], [64, 1], "ICMP");
    assert_eq!(checksum(&out[14..34]), 0);
    assert_eq!(
        out[26..34],
        [10, 40, 0, 1, 10, 32, 0, 1],
        "from the destination (wire.md 6.10)"
    );
    assert_eq!(out[34..36], [3, 4], "fragmentation needed");
    assert_eq!(out[38..42], [0, 0, 5, 0x88], "MTU 1416");
    assert_eq!(checksum(&out[34..]), 0);
    assert_eq!(
        out[42..],
        frame[14..110],
        "header and the start of its payload"
    );

    let frame = ipv6_frame(REMOTE_MAC, LOCAL_MAC, 1417);
    let (verdict, out) = fixture.tc("weave_port", &frame);
    assert_eq!(
        (verdict, out[54], out[55]),
        (REDIRECT, 2, 0),
        "packet too big"
    );
    assert_eq!(out[58..62], [0, 0, 5, 0x88]);
    let pseudo = [&out[22..54], &[0, 0, 0, 104, 0, 0, 0, 58], &out[54..]].concat();
    assert_eq!(checksum(&pseudo), 0);
    assert_eq!(out[22..38], frame[38..54], "from the destination");

    let before = fixture.maps.counters().unwrap();
    let frame = ipv4_frame(REMOTE_MAC, LOCAL_MAC, 1417, false);
    assert_eq!(
        fixture.tc("weave_port", &frame).1,
        frame,
        "without DF the outer packet may be fragmented"
    );
    assert_eq!(fixture.counted_since(&before), [("encap_device", 1)]);
}

#[test]
#[ignore = "needs root"]
fn packets_exceeding_an_mtu_unknown_to_the_kernel_go_to_userspace() {
    let mut fixture = Fixture::new("lowmtu");
    fixture.set_remote_mac(REMOTE_MAC, THEIR_ID);
    fixture.set_local_mac(LOCAL_MAC, LO);

    let mut peers = fixture.maps.peers().unwrap();
    for hop in peers.values_mut() {
        hop.flags |= NextHop::MTU_LIMITED;
        hop.mtu = 1000;
    }
    fixture.maps.sync_peers(&peers).unwrap();

    let config = fixture.maps.config().unwrap();
    let config = Config {
        sleeve_ifindex: TAP,
        ..config
    };
    fixture.maps.set_config(config).unwrap();

    let [fits, long, fragmentable] = [(1000, true), (1001, true), (1001, false)]
        .map(|(len, df)| ipv4_frame(REMOTE_MAC, LOCAL_MAC, len, df));
    let relayed = |frame: &[u8]| vxlan(THEIR_IP, OUR_IP, OTHER_ID, THEIR_ID, 64, frame);
    for (what, program, packet, verdict, counter) in [
        ("fits", "weave_port", fits.clone(), REDIRECT, "encap"),
        (
            "with DF: ICMP error",
            "weave_port",
            long.clone(),
            REDIRECT,
            "too_big",
        ),
        (
            "without DF: to be fragmented",
            "weave_port",
            fragmentable.clone(),
            REDIRECT,
            "to_sleeve",
        ),
        (
            "by the bridge",
            "weave_vxlan_out",
            fits.clone(),
            OK,
            "bridge_out",
        ),
        (
            "with DF from the bridge: to userspace",
            "weave_vxlan_out",
            long.clone(),
            REDIRECT,
            "to_sleeve",
        ),
        (
            "without DF: to be fragmented",
            "weave_vxlan_out",
            fragmentable,
            REDIRECT,
            "to_sleeve",
        ),
        (
            "relayed",
            "weave_underlay",
            relayed(&fits),
            REDIRECT,
            "relay",
        ),
        (
            "by way of the VXLAN device",
            "weave_underlay",
            relayed(&long),
            NEXT,
            "to_stack",
        ),
    ] {
        let before = fixture.maps.counters().unwrap();
        assert_eq!(fixture.tc(program, &packet).0, verdict, "{what}");
        assert_eq!(fixture.counted_since(&before), [(counter, 1)], "{what}");
    }

    let packet = relayed(&long);
    assert_eq!(
        fixture.xdp(&packet),
        (XDP_PASS, packet),
        "XDP leaves long packets to the others"
    );
    assert_eq!(fixture.xdp(&relayed(&fits)).0, XDP_TX);
}
