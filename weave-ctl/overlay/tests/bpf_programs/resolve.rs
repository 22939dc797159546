//! Tests of address resolution: ARP and IPv6 neighbour discovery.

use weave_common::{Ipv6, Owner, ipv4_mapped, ipv6};
use weave_overlay::fastdp::table::Hash;

use super::spoof::{arp_frame, icmpv6, ipv6_with};
use super::*;

/// Address whose owner is asked for, in both families.
const WANTED: ([u8; 4], &str) = ([10, 40, 0, 1], "fd00::2");

/// Returns an ARP message with all addresses.
fn arp(operation: u8, src: [u8; 6], sender: [u8; 4], dst: [u8; 6], target: [u8; 4]) -> Vec<u8> {
    let mut frame = arp_frame(src, src, sender);
    frame[..6].copy_from_slice(&dst);
    frame[21] = operation;
    frame[38..].copy_from_slice(&target);
    frame
}

/// Returns a message of neighbour discovery, type 135 for a question or 136 for an answer.
fn discovery(kind: u8, src: [u8; 6], source: &str, dst: [u8; 6], target: &str) -> Vec<u8> {
    let mut frame = ipv6_with(source, 58, &icmpv6(kind, target, src));
    frame[..6].copy_from_slice(&dst);
    frame[6..12].copy_from_slice(&src);
    frame
}

/// Treatment of a question by the program of a container's port.
#[derive(Debug, PartialEq)]
enum Treatment {
    /// Passed on to the bridge.
    Flooded,
    /// Sent to the owner of the address only.
    ToOwner,
    /// Turned into the answer.
    Answered,
}

/// Returns the answer to a question of [`HERE`] for [`WANTED`], whose owner is [`THERE`].
fn reply(question: &[u8]) -> Vec<u8> {
    if question[12..14] == [8, 6] {
        let mut reply = arp(2, THERE, WANTED.0, [0xff; 6], [10, 32, 0, 1]);
        // The target's MAC address.
        reply[32..38].copy_from_slice(&HERE);
        return reply;
    }
    let mut reply = discovery(136, THERE, WANTED.1, HERE, WANTED.1);
    // To the address of the asker.
    reply[38..54].copy_from_slice(&question[22..38]);
    let pseudo = [&reply[22..54], &[0, 0, 0, 32, 0, 0, 0, 58], &reply[54..]].concat();
    let sum = checksum(&pseudo);
    reply[56..58].copy_from_slice(&sum.to_be_bytes());
    reply
}

#[test]
fn questions_for_a_known_address_are_not_flooded() {
    let Some(mut fixture) = Fixture::new("resolve") else {
        return;
    };
    const GROUP: [u8; 6] = [0x33, 0x33, 0xff, 0, 0, 2];
    let everybody = [0xff; 6];
    fixture.local(HERE, LO);
    fixture.remote(THERE, THEIRS);
    let owners: Hash<Ipv6, Owner> = Hash::open(&fixture.dir.0, "OWNERS").unwrap();
    let (own, own_ipv6) = ([10, 32, 0, 1], "fd00::1");
    let families = [
        (
            "arp_to_owner",
            "arp_answered",
            ipv4_mapped(WANTED.0),
            arp(1, HERE, own, everybody, WANTED.0),
            arp(2, THERE, WANTED.0, HERE, own),
            // A probe, and an announcement.
            [
                arp(1, HERE, [0; 4], everybody, WANTED.0),
                arp(1, HERE, own, everybody, own),
            ],
        ),
        (
            "ns_to_owner",
            "ns_answered",
            ipv6(WANTED.1.parse::<std::net::Ipv6Addr>().unwrap().octets()),
            discovery(135, HERE, own_ipv6, GROUP, WANTED.1),
            discovery(136, THERE, WANTED.1, HERE, WANTED.1),
            [
                discovery(135, HERE, "::", GROUP, WANTED.1),
                discovery(136, HERE, own_ipv6, GROUP, own_ipv6),
            ],
        ),
    ];
    for (to_owner, answered, wanted, question, answer, for_all) in families {
        let handle = |fixture: &mut Fixture, frame: &Vec<u8>| {
            let before = fixture.maps.counters().unwrap();
            let (verdict, out) = fixture.tc("weave_port", frame);
            let counted = fixture.counted(&before);
            if counted.contains(&(answered, 1)) {
                assert_eq!(out, reply(frame), "{answered}");
                return Treatment::Answered;
            }
            if counted.contains(&(to_owner, 1)) {
                // Behind the VXLAN header of an IPv6 packet. The device adds that of ARP.
                let inner = &out[out.len() - frame.len()..];
                assert_eq!(inner, [&THERE, &frame[6..]].concat(), "{to_owner}");
                return Treatment::ToOwner;
            }
            assert_eq!((verdict, &out), (OK, frame), "{to_owner}");
            Treatment::Flooded
        };
        let speaks = |fixture: &mut Fixture| {
            // As the VXLAN device delivers it. The program of a port learns in the same way.
            let packet = vxlan(THEIR_IP, OUR_IP, OURS, THEIRS, 64, &answer);
            assert_eq!(
                fixture.tc("weave_underlay", &packet).0,
                NEXT,
                "{to_owner}: not past the VXLAN device"
            );
            fixture.tc("weave_port", &answer);
            fixture.remote(THERE, THEIRS);
        };
        // The owner of the address is not known yet.
        assert_eq!(handle(&mut fixture, &question), Treatment::Flooded, "{to_owner}");
        speaks(&mut fixture);
        let owner = || {
            let entries = owners.entries().unwrap();
            entries.into_iter().find(|(key, _)| *key == wanted).unwrap().1
        };
        assert_eq!((owner().mac, owner().asked_ns), (THERE, 0));
        for frame in &for_all {
            assert_eq!(
                handle(&mut fixture, frame),
                Treatment::Flooded,
                "{to_owner}: a message for everybody"
            );
        }
        assert_eq!(handle(&mut fixture, &question), Treatment::Answered, "{to_owner}");
        // The answer may be outdated, so the owner itself is asked next, and then everybody.
        assert_eq!(handle(&mut fixture, &question), Treatment::ToOwner, "{to_owner}");
        assert_ne!(owner().asked_ns, 0);
        assert_eq!(handle(&mut fixture, &question), Treatment::Flooded, "{to_owner}");
        speaks(&mut fixture);
        assert_eq!(handle(&mut fixture, &question), Treatment::Answered, "{to_owner}");

        // The owner's MAC address is no longer known, or there is no route to its peer.
        speaks(&mut fixture);
        fixture.maps.set_mac(MacKey::new(THERE), None).unwrap();
        assert_eq!(handle(&mut fixture, &question), Treatment::Flooded, "{to_owner}");
        fixture.remote(THERE, 0x999);
        assert_eq!(handle(&mut fixture, &question), Treatment::Flooded, "{to_owner}");
        fixture.remote(THERE, THEIRS);
        assert_eq!(handle(&mut fixture, &question), Treatment::Answered, "{to_owner}");
    }
}

#[test]
fn an_address_that_moves_has_a_new_owner_at_once() {
    let Some(mut fixture) = Fixture::new("resolve-moved") else {
        return;
    };
    let owners: Hash<Ipv6, Owner> = Hash::open(&fixture.dir.0, "OWNERS").unwrap();
    for mac in [HERE, [2, 0, 0, 0, 0, 9]] {
        fixture.tc("weave_port", &arp(1, mac, WANTED.0, [0xff; 6], WANTED.0));
        fixture.tc(
            "weave_port",
            &discovery(136, mac, WANTED.1, [0x33, 0x33, 0, 0, 0, 1], WANTED.1),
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
