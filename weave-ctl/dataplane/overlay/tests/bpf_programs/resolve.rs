//! Tests of address resolution: ARP and IPv6 neighbour discovery.

use weave_common::{AddressOwnerEntry, Ipv6, ipv4_mapped, ipv6};
use weave_overlay::fastdp::table::BpfHashMap;

use super::spoof::{arp_frame, icmpv6, ipv6_with};
use super::*;

/// Address whose owner is asked for, in both families.
const TARGET: ([u8; 4], &str) = ([10, 40, 0, 1], "fd00::2");

/// Returns an ARP message with all addresses.
fn arp(operation: u8, src: [u8; 6], sender: [u8; 4], dst: [u8; 6], target: [u8; 4]) -> Vec<u8> {
    let mut frame = arp_frame(src, src, sender);
    frame[..6].copy_from_slice(&dst);
    frame[21] = operation;
    frame[38..].copy_from_slice(&target);
    frame
}

/// Returns a message of neighbour discovery, type 135 for a request or 136 for an answer.
fn discovery(kind: u8, src: [u8; 6], source: &str, dst: [u8; 6], target: &str) -> Vec<u8> {
    let mut frame = ipv6_with(source, 58, &icmpv6(kind, target, src));
    frame[..6].copy_from_slice(&dst);
    frame[6..12].copy_from_slice(&src);
    frame
}

/// Treatment of a request by the program of a container's port.
#[derive(Debug, PartialEq)]
enum RequestTreatment {
    /// Passed on to the bridge.
    Flooded,
    /// Sent to the owner of the address only.
    ToOwner,
    /// Turned into the answer.
    Answered,
}

/// Returns the answer to a request of [`LOCAL_MAC`] for [`TARGET`], whose owner is [`REMOTE_MAC`].
fn reply(request: &[u8]) -> Vec<u8> {
    if request[12..14] == [8, 6] {
        let mut reply = arp(2, REMOTE_MAC, TARGET.0, [0xff; 6], [10, 32, 0, 1]);
        // The target's MAC address.
        reply[32..38].copy_from_slice(&LOCAL_MAC);
        return reply;
    }

    let mut reply = discovery(136, REMOTE_MAC, TARGET.1, LOCAL_MAC, TARGET.1);
    // To the address of the requester.
    reply[38..54].copy_from_slice(&request[22..38]);
    let pseudo = [&reply[22..54], &[0, 0, 0, 32, 0, 0, 0, 58], &reply[54..]].concat();
    let sum = checksum(&pseudo);
    reply[56..58].copy_from_slice(&sum.to_be_bytes());
    reply
}

#[test]
#[ignore = "needs root"]
fn questions_for_a_known_address_are_not_flooded() {
    let mut fixture = Fixture::new("resolve");
    const GROUP: [u8; 6] = [0x33, 0x33, 0xff, 0, 0, 2];
    let broadcast = [0xff; 6];
    fixture.set_local_mac(LOCAL_MAC, LO);
    fixture.set_remote_mac(REMOTE_MAC, THEIR_ID);
    let owners: BpfHashMap<Ipv6, AddressOwnerEntry> =
        BpfHashMap::open(&fixture.dir.0, "OWNERS").unwrap();

    let own = [10, 32, 0, 1];
    let own_ipv6 = "fd00::1";
    let families = [
        (
            "arp_to_owner",
            "arp_answered",
            ipv4_mapped(TARGET.0),
            arp(1, LOCAL_MAC, own, broadcast, TARGET.0),
            arp(2, REMOTE_MAC, TARGET.0, LOCAL_MAC, own),
            // A probe, and an announcement.
            [
                arp(1, LOCAL_MAC, [0; 4], broadcast, TARGET.0),
                arp(1, LOCAL_MAC, own, broadcast, own),
            ],
        ),
        (
            "ns_to_owner",
            "ns_answered",
            ipv6(TARGET.1.parse::<Ipv6Addr>().unwrap().octets()),
            discovery(135, LOCAL_MAC, own_ipv6, GROUP, TARGET.1),
            discovery(136, REMOTE_MAC, TARGET.1, LOCAL_MAC, TARGET.1),
            [
                discovery(135, LOCAL_MAC, "::", GROUP, TARGET.1),
                discovery(136, LOCAL_MAC, own_ipv6, GROUP, own_ipv6),
            ],
        ),
    ];

    for (to_owner, answered, wanted, request, answer, for_all) in families {
        let handle = |fixture: &mut Fixture, frame: &Vec<u8>| {
            let before = fixture.maps.counters().unwrap();
            let (verdict, out) = fixture.tc("weave_port", frame);
            let counted = fixture.counted_since(&before);

            if counted.contains(&(answered, 1)) {
                assert_eq!(out, reply(frame), "{answered}");
                return RequestTreatment::Answered;
            }

            if counted.contains(&(to_owner, 1)) {
                // The frame is at the end of the output: an IPv6 packet already has its VXLAN
                // header, while ARP gets it later from the VXLAN device.
                let inner = &out[out.len() - frame.len()..];
                assert_eq!(inner, [&REMOTE_MAC, &frame[6..]].concat(), "{to_owner}");
                return RequestTreatment::ToOwner;
            }

            assert_eq!((verdict, &out), (OK, frame), "{to_owner}");
            RequestTreatment::Flooded
        };

        let receive_from_owner = |fixture: &mut Fixture| {
            // The answer is left to the VXLAN device, which this test does not have. The program of
            // a port learns the owner in the same way, so it is run instead.
            let packet = vxlan(THEIR_IP, OUR_IP, OUR_ID, THEIR_ID, 64, &answer);
            assert_eq!(
                fixture.tc("weave_underlay", &packet).0,
                NEXT,
                "{to_owner}: not past the VXLAN device"
            );
            fixture.tc("weave_port", &answer);
            fixture.set_remote_mac(REMOTE_MAC, THEIR_ID);
        };

        // The owner of the address is not known yet.
        assert_eq!(
            handle(&mut fixture, &request),
            RequestTreatment::Flooded,
            "{to_owner}"
        );

        receive_from_owner(&mut fixture);
        let owner = || {
            let entries = owners.entries().unwrap();
            entries
                .into_iter()
                .find(|(key, _)| *key == wanted)
                .unwrap()
                .1
        };
        assert_eq!((owner().mac, owner().asked_ns), (REMOTE_MAC, 0));

        for frame in &for_all {
            assert_eq!(
                handle(&mut fixture, frame),
                RequestTreatment::Flooded,
                "{to_owner}: a message for everybody"
            );
        }

        assert_eq!(
            handle(&mut fixture, &request),
            RequestTreatment::Answered,
            "{to_owner}"
        );

        // The answer may be outdated, so the owner itself is asked next, and then everybody.
        assert_eq!(
            handle(&mut fixture, &request),
            RequestTreatment::ToOwner,
            "{to_owner}"
        );
        assert_ne!(owner().asked_ns, 0);

        assert_eq!(
            handle(&mut fixture, &request),
            RequestTreatment::Flooded,
            "{to_owner}"
        );

        receive_from_owner(&mut fixture);
        assert_eq!(
            handle(&mut fixture, &request),
            RequestTreatment::Answered,
            "{to_owner}"
        );

        // The owner's MAC address is no longer known, or there is no route to its peer.
        receive_from_owner(&mut fixture);
        fixture.maps.set_mac(MacKey::new(REMOTE_MAC), None).unwrap();
        assert_eq!(
            handle(&mut fixture, &request),
            RequestTreatment::Flooded,
            "{to_owner}"
        );

        fixture.set_remote_mac(REMOTE_MAC, 0x999);
        assert_eq!(
            handle(&mut fixture, &request),
            RequestTreatment::Flooded,
            "{to_owner}"
        );

        fixture.set_remote_mac(REMOTE_MAC, THEIR_ID);
        assert_eq!(
            handle(&mut fixture, &request),
            RequestTreatment::Answered,
            "{to_owner}"
        );
    }
}

#[test]
#[ignore = "needs root"]
fn an_address_that_moves_has_a_new_owner_at_once() {
    let mut fixture = Fixture::new("resolve-moved");
    let owners: BpfHashMap<Ipv6, AddressOwnerEntry> =
        BpfHashMap::open(&fixture.dir.0, "OWNERS").unwrap();
    for mac in [LOCAL_MAC, [2, 0, 0, 0, 0, 9]] {
        fixture.tc("weave_port", &arp(1, mac, TARGET.0, [0xff; 6], TARGET.0));
        fixture.tc(
            "weave_port",
            &discovery(136, mac, TARGET.1, [0x33, 0x33, 0, 0, 0, 1], TARGET.1),
        );

        let found: Vec<[u8; 6]> = owners
            .entries()
            .unwrap()
            .iter()
            .map(|(_, owner)| owner.mac)
            .collect();
        assert_eq!(found, [mac; 2]);
    }
}
