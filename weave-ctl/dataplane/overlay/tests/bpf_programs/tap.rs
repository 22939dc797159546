//! Tests of frames to and from the TAP device of sleeve.

use super::*;

#[test]
#[ignore = "needs root"]
fn frames_for_a_peer_on_sleeve_go_to_the_tap_unchanged() {
    let mut fixture = Fixture::new("to-sleeve");
    fixture.set_remote_mac(REMOTE_MAC, THEIR_ID);
    fixture.on_sleeve(THEIR_ID, OTHER_ID, TAP);
    fixture.set_local_mac(LOCAL_MAC, LO);

    let fits = ipv4_frame(REMOTE_MAC, LOCAL_MAC, 1400, true);
    let fragmentable = ipv4_frame(REMOTE_MAC, LOCAL_MAC, 1500, false);
    let arp = [&REMOTE_MAC[..], &LOCAL_MAC[..], &[8, 6], &[0; 28]].concat();
    for program in ["weave_port", "weave_vxlan_out"] {
        for frame in [&fits, &fragmentable, &arp] {
            let before = fixture.maps.counters().unwrap();
            assert_eq!(
                fixture.tc(program, frame),
                (REDIRECT, frame.clone()),
                "{program}"
            );
            assert_eq!(
                fixture.counted_since(&before),
                [("to_sleeve", 1)],
                "{program}"
            );
            assert_eq!(
                fixture.priority(program, frame),
                (REDIRECT, THEIR_ID << 12 | OUR_ID),
                "{program}: the TAP's program is told the peers"
            );
        }
    }

    let too_long = ipv4_frame(REMOTE_MAC, LOCAL_MAC, 1401, true);
    let (verdict, out) = fixture.tc("weave_port", &too_long);
    assert_eq!(
        (verdict, &out[34..36], &out[38..42]),
        (REDIRECT, &[3, 4][..], &[0, 0, 5, 0x78][..])
    );

    let before = fixture.maps.counters().unwrap();
    assert_eq!(
        fixture.tc("weave_vxlan_out", &too_long).0,
        REDIRECT,
        "userspace sends the ICMP error"
    );

    fixture.on_sleeve(THEIR_ID, OTHER_ID, 0);
    assert_eq!(fixture.tc("weave_vxlan_out", &fits).0, DROP, "no TAP");
    assert_eq!(
        fixture.counted_since(&before),
        [("to_sleeve", 2), ("drop_no_route", 1)]
    );
}

#[test]
#[ignore = "needs root"]
fn verdicts_for_frames_from_the_bridge_to_the_tap() {
    let mut fixture = Fixture::new("sleeve-out");
    const FAR: [u8; 6] = [2, 0, 0, 0, 0, 3];
    fixture.on_sleeve(OTHER_ID, OTHER_ID, LO);
    let mut peers = fixture.maps.peers().unwrap();
    peers.get_mut(&THEIR_ID).unwrap().vxlan_ifindex = VETH;
    fixture.maps.sync_peers(&peers).unwrap();
    fixture.set_remote_mac(REMOTE_MAC, THEIR_ID);
    fixture.set_remote_mac(FAR, OTHER_ID);
    fixture.set_local_mac(LOCAL_MAC, 0);

    let frame = ipv4_frame(FAR, LOCAL_MAC, 1400, true);
    let prefix = [
        &b"wv"[..],
        &0u16.to_ne_bytes(),
        &0x777u16.to_ne_bytes(),
        &0x123u16.to_ne_bytes(),
    ];
    assert_eq!(
        fixture.tc("weave_sleeve_out", &frame),
        (OK, [&prefix.concat()[..], &frame].concat()),
        "a peer on sleeve"
    );
    assert_eq!(prefix.concat().len(), size_of::<SleevePrefix>());

    let table: [(&str, Vec<u8>, u32, &str); 4] = [
        (
            "a peer on the fast path",
            ipv4_frame(REMOTE_MAC, LOCAL_MAC, 60, true),
            REDIRECT,
            "bridge_out",
        ),
        (
            "an unknown address: left to userspace",
            ipv4_frame([2, 9, 9, 9, 9, 9], LOCAL_MAC, 60, true),
            OK,
            "",
        ),
        (
            "a local address",
            ipv4_frame(LOCAL_MAC, LOCAL_MAC, 60, true),
            DROP,
            "drop_local_destination",
        ),
        (
            "spanning tree",
            ipv4_frame([1, 0x80, 0xc2, 0, 0, 0], LOCAL_MAC, 60, true),
            DROP,
            "drop_spanning_tree",
        ),
    ];

    for (what, frame, verdict, counter) in table {
        let before = fixture.maps.counters().unwrap();
        assert_eq!(
            fixture.tc("weave_sleeve_out", &frame),
            (verdict, frame),
            "{what}"
        );
        let counted: Vec<_> = fixture.counted_since(&before);
        let expected = Some((counter, 1)).filter(|(name, _)| !name.is_empty());
        assert_eq!(counted, expected.into_iter().collect::<Vec<_>>(), "{what}");
    }

    let config = fixture.maps.config().unwrap();
    fixture
        .maps
        .set_config(Config { flags: 0, ..config })
        .unwrap();
    assert_eq!(fixture.tc("weave_sleeve_out", &frame).0, DROP, "stopped");
}

#[test]
#[ignore = "needs root"]
fn untagged_frames_from_sleeve_go_to_the_bridge() {
    let mut fixture = Fixture::new("sleeve-in");
    let frame = ipv4_frame(LOCAL_MAC, REMOTE_MAC, 60, true);
    assert_eq!(fixture.tc("weave_sleeve_in", &frame), (OK, frame));
    assert!(
        fixture.mac(REMOTE_MAC).is_none(),
        "without tag, the source peer is not known"
    );
}

#[test]
#[ignore = "needs root"]
fn vxlan_packets_for_a_peer_on_sleeve_go_to_the_network_stack() {
    let mut fixture = Fixture::new("relay-sleeve");
    fixture.on_sleeve(0x555, OTHER_ID, TAP);
    let inner = ipv4_frame(LOCAL_MAC, REMOTE_MAC, 60, true);
    let packet = vxlan(THEIR_IP, OUR_IP, 0x555, THEIR_ID, 64, &inner);
    assert_eq!(fixture.xdp(&packet), (XDP_PASS, packet.clone()));

    let before = fixture.maps.counters().unwrap();
    assert_eq!(fixture.tc("weave_underlay", &packet), (NEXT, packet));
    assert_eq!(fixture.counted_since(&before), [("to_stack", 1)]);

    let before = fixture.maps.counters().unwrap();
    let back = vxlan(OTHER_IP, OUR_IP, 0x555, THEIR_ID, 64, &inner);
    assert_eq!(fixture.tc("weave_underlay", &back).0, DROP, "never back");
    assert_eq!(fixture.counted_since(&before), [("drop_returning", 1)]);
}
