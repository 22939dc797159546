//! Tests of encapsulation, decapsulation and relaying of VXLAN packets.

use super::*;

#[test]
#[ignore = "needs root"]
fn frames_for_a_known_peer_get_a_vxlan_header() {
    let mut fixture = Fixture::new("encap");
    fixture.set_remote_mac(REMOTE_MAC, THEIR_ID);
    let frame = ipv4_frame(REMOTE_MAC, LOCAL_MAC, 100, true);

    let before = fixture.maps.counters().unwrap();
    let (verdict, out) = fixture.tc("weave_port", &frame);
    assert_eq!(verdict, REDIRECT);
    assert_eq!(
        fixture.counted_since(&before),
        [("encap", 1), ("learnt", 1)]
    );

    assert_eq!(out.len(), frame.len() + 50);
    assert_eq!(
        out[..14],
        [&NEIGHBOUR_MAC[..], &OWN_MAC[..], &[8, 0]].concat()
    );
    assert_eq!(checksum(&out[14..34]), 0);
    assert_eq!(
        out[14..24],
        [0x45, 0, 0, 150, 0, 0, 0x40, 0, 64, 17],
        "TOS 0, DF, TTL 64 (wire.md 8.1)"
    );
    assert_eq!(out[26..34], [OUR_IP, THEIR_IP].concat());
    assert!(
        out[34] >= 0x80,
        "source port from the flow's hash, in the upper half"
    );
    assert_eq!(
        out[36..42],
        [0x1a, 0x80, 0, 130, 0, 0],
        "port 6784, length, checksum 0"
    );
    assert_eq!(
        out[42..50],
        [8, 0, 0, 0, 0xab, 0xc1, 0x23, 0],
        "VNI of wire.md 8.4"
    );
    assert_eq!(out[50..], frame, "the inner frame is untouched");

    let learnt = fixture.mac(LOCAL_MAC).unwrap();
    assert_eq!(
        (learnt.flags, learnt.ifindex, learnt.last_seen_s),
        (MacEntry::LOCAL, LO, 1000)
    );
}

#[test]
#[ignore = "needs root"]
fn other_frames_of_a_container() {
    let mut fixture = Fixture::new("port");
    fixture.set_local_mac(REMOTE_MAC, VETH);

    let table: [(&str, Vec<u8>, u32, &str); 6] = [
        (
            "to another local port",
            ipv4_frame(REMOTE_MAC, LOCAL_MAC, 60, true),
            REDIRECT,
            "local",
        ),
        (
            "to an unknown address",
            ipv4_frame([2, 9, 9, 9, 9, 9], LOCAL_MAC, 60, true),
            OK,
            "to_bridge",
        ),
        (
            "broadcast",
            ipv4_frame([0xff; 6], LOCAL_MAC, 60, true),
            OK,
            "to_bridge",
        ),
        (
            "to the same port: left to the bridge's hairpin mode",
            ipv4_frame(LOCAL_MAC, LOCAL_MAC, 60, true),
            OK,
            "to_bridge",
        ),
        (
            "from a multicast address",
            ipv4_frame(REMOTE_MAC, [1, 0, 0, 0, 0, 1], 60, true),
            DROP,
            "drop_bad_source_mac",
        ),
        (
            "from a zero address",
            ipv4_frame(REMOTE_MAC, [0; 6], 60, true),
            DROP,
            "drop_bad_source_mac",
        ),
    ];

    fixture.tc("weave_port", &ipv4_frame(REMOTE_MAC, LOCAL_MAC, 60, true));
    for (what, frame, verdict, counter) in table {
        let before = fixture.maps.counters().unwrap();
        assert_eq!(fixture.tc("weave_port", &frame), (verdict, frame), "{what}");
        assert_eq!(fixture.counted_since(&before), [(counter, 1)], "{what}");
    }
}

#[test]
#[ignore = "needs root"]
fn vxlan_packets_for_this_host_are_decapsulated() {
    let mut fixture = Fixture::new("decap");
    fixture.set_local_mac(LOCAL_MAC, VETH);

    for (inner, is_supported) in [
        (ipv4_frame(LOCAL_MAC, REMOTE_MAC, 84, true), true),
        (
            ipv6_frame(LOCAL_MAC, REMOTE_MAC, 84),
            can_decapsulate_other_version(),
        ),
    ] {
        let before = fixture.maps.counters().unwrap();
        let packet = vxlan(THEIR_IP, OUR_IP, OUR_ID, THEIR_ID, 64, &inner);
        let result = fixture.tc("weave_underlay", &packet);
        assert_eq!(
            result,
            if is_supported {
                (REDIRECT, inner)
            } else {
                (NEXT, packet)
            }
        );
        assert_eq!(
            fixture.counted_since(&before).contains(&("decap", 1)),
            is_supported
        );
    }

    let entry = fixture.mac(REMOTE_MAC).unwrap();
    assert_eq!(
        (entry.flags, u32::from(entry.peer)),
        (0, THEIR_ID),
        "the source address is learnt"
    );
}

#[test]
#[ignore = "needs root"]
fn verdicts_for_packets_on_the_underlay() {
    let mut fixture = Fixture::new("underlay");
    fixture.set_local_mac(LOCAL_MAC, VETH);
    let inner = ipv4_frame(LOCAL_MAC, REMOTE_MAC, 60, true);
    let good = vxlan(THEIR_IP, OUR_IP, OUR_ID, THEIR_ID, 64, &inner);
    fixture.tc("weave_underlay", &good);

    let other_port = {
        let mut p = good.clone();
        p[36] = 0x12;
        p
    };
    let fragment = {
        let mut p = good.clone();
        p[20] = 0x20;
        p
    };
    let bad_flags = {
        let mut p = good.clone();
        p[43] = 1;
        p
    };
    let arp = {
        let mut f = inner.clone();
        f[12..14].copy_from_slice(&[8, 6]);
        f
    };

    let table: [(&str, Vec<u8>, u32, &[&str]); 12] = [
        ("another UDP port", other_port, NEXT, &[]),
        ("fragments go to the network stack", fragment, NEXT, &[]),
        (
            "another destination address",
            vxlan(THEIR_IP, OTHER_IP, OUR_ID, THEIR_ID, 64, &inner),
            NEXT,
            &[],
        ),
        ("VXLAN extensions", bad_flags, DROP, &["drop_malformed"]),
        (
            "from an unknown sender",
            vxlan(UNKNOWN_SENDER, OUR_IP, OUR_ID, THEIR_ID, 64, &inner),
            DROP,
            &["drop_unknown_sender"],
        ),
        (
            "from this host",
            vxlan(THEIR_IP, OUR_IP, OUR_ID, OUR_ID, 64, &inner),
            DROP,
            &["drop_own_source"],
        ),
        (
            "for an unknown peer",
            vxlan(THEIR_IP, OUR_IP, 0x999, THEIR_ID, 64, &inner),
            DROP,
            &["drop_no_route"],
        ),
        (
            "back to its sender",
            vxlan(THEIR_IP, OUR_IP, THEIR_ID, OTHER_ID, 64, &inner),
            DROP,
            &["drop_returning"],
        ),
        (
            "TTL expired",
            vxlan(THEIR_IP, OUR_IP, OTHER_ID, THEIR_ID, 1, &inner),
            DROP,
            &["drop_ttl"],
        ),
        (
            "from an unknown peer",
            vxlan(
                THEIR_IP,
                OUR_IP,
                OUR_ID,
                0x999,
                64,
                &ipv4_frame(LOCAL_MAC, [2, 8, 8, 8, 8, 8], 60, true),
            ),
            DROP,
            &["drop_unknown_source"],
        ),
        (
            "a broadcast goes to the network stack",
            vxlan(
                THEIR_IP,
                OUR_IP,
                OUR_ID,
                THEIR_ID,
                64,
                &ipv4_frame([0xff; 6], REMOTE_MAC, 60, true),
            ),
            NEXT,
            &["to_stack"],
        ),
        (
            "ARP goes to the network stack",
            vxlan(THEIR_IP, OUR_IP, OUR_ID, THEIR_ID, 64, &arp),
            NEXT,
            &["to_stack"],
        ),
    ];

    for (what, packet, verdict, counters) in table {
        let before = fixture.maps.counters().unwrap();
        assert_eq!(
            fixture.tc("weave_underlay", &packet),
            (verdict, packet),
            "{what}"
        );
        let counted: Vec<_> = fixture
            .counted_since(&before)
            .into_iter()
            .map(|(name, _)| name)
            .collect();
        assert_eq!(counted, counters, "{what}");
    }
}

#[test]
#[ignore = "needs root"]
fn vxlan_packets_for_another_peer_are_relayed() {
    let mut fixture = Fixture::new("relay");
    let inner = ipv4_frame(LOCAL_MAC, REMOTE_MAC, 60, true);
    let packet = vxlan(THEIR_IP, OUR_IP, OTHER_ID, THEIR_ID, 64, &inner);

    for xdp in [false, true] {
        let before = fixture.maps.counters().unwrap();
        let (verdict, out) = if xdp {
            fixture.xdp(&packet)
        } else {
            fixture.tc("weave_underlay", &packet)
        };
        assert_eq!(verdict, if xdp { XDP_TX } else { REDIRECT });
        assert_eq!(
            fixture.counted_since(&before),
            [(if xdp { "xdp_relay" } else { "relay" }, 1)]
        );

        assert_eq!(out[..12], [NEIGHBOUR_MAC, OWN_MAC].concat());
        assert_eq!(out[26..34], [OUR_IP, OTHER_IP].concat());
        assert_eq!(checksum(&out[14..34]), 0);
        assert_eq!(out[22], 63, "the TTL is decremented");
        assert_eq!(out[34..], packet[34..], "VNI and inner frame are unchanged");
    }
}

#[test]
#[ignore = "needs root"]
fn no_program_bypasses_ipsec() {
    let mut fixture = Fixture::new("ipsec");
    let packet = vxlan(
        THEIR_IP,
        OUR_IP,
        OTHER_ID,
        THEIR_ID,
        64,
        &ipv4_frame(LOCAL_MAC, REMOTE_MAC, 60, true),
    );
    let counted = |fixture: &mut Fixture| {
        let before = fixture.maps.counters().unwrap();
        fixture.xdp(&packet);
        fixture.tc("weave_underlay", &packet);
        fixture.counted_since(&before)
    };

    let clear = fixture.maps.peers().unwrap();
    let mut encrypted = clear.clone();
    encrypted.get_mut(&OTHER_ID).unwrap().flags |= NextHop::ENCRYPTED;
    fixture.maps.sync_peers(&encrypted).unwrap();
    assert_eq!(
        counted(&mut fixture),
        [("to_stack", 1)],
        "to an encrypted next hop"
    );

    fixture.maps.sync_peers(&clear).unwrap();
    let sender = |short_id| VxlanSender {
        ifindex: 1,
        short_id,
        mark: weave_common::DECRYPTED_MARK,
    };
    let senders = [(ipv4_mapped(THEIR_IP), sender(THEIR_ID))];
    fixture.maps.sync_senders(&senders.into()).unwrap();
    assert_eq!(
        counted(&mut fixture),
        [("drop_unencrypted", 1)],
        "from an encrypted neighbour"
    );

    let outgoing = |to| {
        vxlan(
            OUR_IP,
            to,
            THEIR_ID,
            OUR_ID,
            64,
            &ipv4_frame(REMOTE_MAC, LOCAL_MAC, 60, true),
        )
    };
    assert_eq!(fixture.tc("weave_guard", &outgoing(THEIR_IP)).0, DROP);
    assert_ne!(fixture.tc("weave_guard", &outgoing(OTHER_IP)).0, DROP);
}

#[test]
#[ignore = "needs root"]
fn xdp_drops_only_vxlan_packets_of_unknown_senders() {
    let mut fixture = Fixture::new("xdp");
    let inner = ipv4_frame(LOCAL_MAC, REMOTE_MAC, 60, true);
    let table = [
        (
            "a frame of an unknown sender",
            vxlan(UNKNOWN_SENDER, OUR_IP, OUR_ID, THEIR_ID, 64, &inner),
            XDP_DROP,
        ),
        (
            "a heartbeat of an unknown sender",
            vxlan(
                UNKNOWN_SENDER,
                OUR_IP,
                OUR_ID,
                THEIR_ID,
                64,
                &heartbeat(7, 100),
            ),
            XDP_PASS,
        ),
        (
            "a neighbour's frame",
            vxlan(THEIR_IP, OUR_IP, OUR_ID, THEIR_ID, 64, &inner),
            XDP_PASS,
        ),
        (
            "another protocol",
            ipv4_frame(OWN_MAC, NEIGHBOUR_MAC, 80, true),
            XDP_PASS,
        ),
        ("a truncated frame", vec![0; 14], XDP_PASS),
    ];

    for (what, packet, verdict) in table {
        assert_eq!(fixture.xdp(&packet), (verdict, packet), "{what}");
    }
}

#[test]
#[ignore = "needs root"]
fn only_local_traffic_passes_while_disabled() {
    let mut fixture = Fixture::new("stopped");
    fixture.set_local_mac(LOCAL_MAC, VETH);
    let config = fixture.maps.config().unwrap();
    fixture
        .maps
        .set_config(Config { flags: 0, ..config })
        .unwrap();

    let inner = ipv4_frame(LOCAL_MAC, REMOTE_MAC, 60, true);
    assert_eq!(
        fixture
            .tc(
                "weave_underlay",
                &vxlan(THEIR_IP, OUR_IP, OUR_ID, THEIR_ID, 64, &inner)
            )
            .0,
        DROP
    );
    assert_eq!(
        fixture.tc("weave_port", &inner).0,
        REDIRECT,
        "local containers still communicate"
    );
}
