//! Tests of MAC learning: addresses that move between ports and peers.

use super::*;

#[test]
#[ignore = "needs root"]
fn a_moved_address_is_updated_at_once() {
    let mut fixture = Fixture::new("moved");
    fixture.set_remote_mac(LOCAL_MAC, THEIR_ID);

    let before = fixture.maps.counters().unwrap();
    fixture.tc("weave_port", &ipv4_frame([0xff; 6], LOCAL_MAC, 60, true));
    assert_eq!(
        fixture.mac(LOCAL_MAC).unwrap().flags,
        MacEntry::LOCAL,
        "the address is local now (wire.md 12.8)"
    );
    assert!(fixture.counted_since(&before).contains(&("moved", 1)));

    let packet = vxlan(
        OTHER_IP,
        OUR_IP,
        OUR_ID,
        OTHER_ID,
        64,
        &ipv4_frame([0xff; 6], LOCAL_MAC, 60, true),
    );
    fixture.tc("weave_underlay", &packet);
    let entry = fixture.mac(LOCAL_MAC).unwrap();
    assert_eq!(
        (entry.flags, u32::from(entry.peer)),
        (0, OTHER_ID),
        "the address is at the peer now"
    );
}

#[test]
#[ignore = "needs root"]
fn a_peer_cannot_take_over_the_address_of_a_local_container() {
    let mut fixture = Fixture::new("taken");
    fixture
        .maps
        .set_source(
            LO,
            Some(datapath::source(LOCAL_MAC, &[[10, 32, 0, 1].into()], &[])),
        )
        .unwrap();
    fixture.tc("weave_port", &ipv4_frame([0xff; 6], LOCAL_MAC, 60, true));

    for dst in [[0xff; 6], REMOTE_MAC] {
        let inner = ipv4_frame(dst, LOCAL_MAC, 60, true);
        let before = fixture.maps.counters().unwrap();
        let packet = vxlan(OTHER_IP, OUR_IP, OUR_ID, OTHER_ID, 64, &inner);
        assert_eq!(fixture.tc("weave_underlay", &packet).0, DROP);
        assert_eq!(fixture.counted_since(&before), [("drop_spoofed_mac", 1)]);
        assert_eq!(
            fixture.mac(LOCAL_MAC).unwrap().flags,
            MacEntry::LOCAL,
            "the address is still local"
        );
    }

    // An address seen behind the container's interface, other than the interface's own, may move
    // (wire.md 12.8).
    let behind = [2, 0, 0, 0, 0, 9];
    fixture.set_local_mac(behind, LO);
    let packet = vxlan(
        OTHER_IP,
        OUR_IP,
        OUR_ID,
        OTHER_ID,
        64,
        &ipv4_frame([0xff; 6], behind, 60, true),
    );
    fixture.tc("weave_underlay", &packet);
    assert_eq!(
        fixture.mac(behind).unwrap().flags,
        0,
        "the address is at the peer now"
    );
}
