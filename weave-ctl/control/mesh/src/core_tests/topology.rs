//! Tests of the gossip about peers and their short IDs.

use super::*;
use crate::reconcile::wire::{ReconcileBody, ReconcilePacket};
use crate::reconcile::{FEATURE, FEATURE_VALUE, Version, Versions};

#[test]
fn a_new_neighbour_receives_the_full_state_and_others_an_update() {
    let mut fixture = MeshFixture::new();
    let outputs = fixture.accept(1, 1);
    assert!(
        matches!(
            &outputs[..],
            [
                MeshOutput::ShortIdsChanged,
                MeshOutput::Added {
                    conn: ConnId(1),
                    conn_uid: 1,
                    outbound: false,
                    ..
                },
                MeshOutput::Ready { conn: ConnId(1) }
            ]
        ),
        "{outputs:?}"
    );
    assert_eq!(
        fixture.sent_as_text(1),
        ["gossip note all7", "topology 1v0[] 10v1[1?]"]
    );

    assert!(fixture.wait_until(99).is_empty(), "data goes nowhere yet");
    assert_eq!(
        fixture.wait_until(100),
        [MeshOutput::Ready { conn: ConnId(1) }],
        "with the new routes"
    );
    assert_eq!(
        fixture.sent_as_text(1),
        ["topology 1v0[] 10v1[1?]"],
        "ourselves and the remote, once"
    );

    fixture.input(MeshInput::Established { conn: ConnId(1) });
    fixture.input(MeshInput::Established { conn: ConnId(1) });
    fixture.wait_until(3000);
    assert_eq!(fixture.sent_as_text(1), ["topology 10v2[1!]"]);
}

#[test]
fn a_reachable_neighbour_receives_the_full_state_only_after_a_restart() {
    let mut fixture = MeshFixture::with_neighbours(1);
    let two = |version| summary(2, 2, version, &[1]);
    fixture.receive(1, topology(&[summary(1, 1, 2, &[OWN, 2]), two(1)]));
    fixture.wait_until(4000);
    assert_eq!(fixture.mesh.unicast_next_hop(name(2)), Some(name(1)));

    fixture.accept(2, 2);
    assert_eq!(fixture.sent_as_text(2), [""; 0]);

    fixture.input(MeshInput::Closed {
        conn: ConnId(2),
        error: ConnectionError::other("x"),
    });
    fixture.input(MeshInput::HandshakeDone(Box::new(MeshFixture::handshake(
        3, 2, 22, 3,
    ))));
    assert_eq!(fixture.sent_as_text(3).len(), 2, "another UID: restarted");
}

#[test]
fn new_records_are_forwarded_but_not_to_their_sender() {
    let mut fixture = MeshFixture::with_neighbours(2);
    fixture.receive(
        1,
        topology(&[summary(1, 1, 2, &[OWN, 3]), summary(3, 3, 1, &[1])]),
    );
    assert_eq!(fixture.sent_as_text(2), [""; 0], "routes first");

    fixture.wait_until(3100);
    assert_eq!(fixture.sent_as_text(2), ["topology 1v2[3!,10!] 3v1[1!]"]);
    assert_eq!(fixture.sent_as_text(1), [""; 0]);

    fixture.receive(1, topology(&[summary(3, 3, 1, &[1])]));
    fixture.wait_until(3300);
    assert_eq!(fixture.sent_as_text(2), [""; 0], "no news");
}

#[test]
fn discovered_peers_are_dialled_and_unreachable_ones_removed() {
    let mut fixture = MeshFixture::with_neighbours(1);
    fixture.receive(1, topology(&[summary(1, 1, 2, &[OWN, 3])]));
    assert!(
        fixture
            .wait_until(3200)
            .contains(&MeshOutput::Dial { target: addr(3) })
    );
    assert!(fixture.mesh.peer(name(3)).is_some(), "as a placeholder");

    fixture.receive(1, topology(&[summary(1, 1, 3, &[OWN])]));
    assert!(
        fixture
            .wait_until(5000)
            .contains(&MeshOutput::PeerRemoved(name(3)))
    );
}

#[test]
fn records_of_an_earlier_process_are_replaced() {
    let mut fixture = MeshFixture::with_neighbours(1);
    fixture.receive(1, topology(&[summary(OWN, 55, 40, &[])]));
    fixture.wait_until(5000);
    assert_eq!(fixture.sent_as_text(1), ["topology 10v41[1!]"]);

    fixture.receive(1, topology(&[summary(OWN, 55, u64::MAX, &[])]));
    assert_eq!(
        fixture.mesh.own().unwrap().version,
        41,
        "that is before the first one"
    );

    for version in [1 << 62, (1 << 63) + (1 << 61), u64::MAX, 1 << 61] {
        fixture.receive(1, topology(&[summary(OWN, 55, version, &[])]));
        assert_eq!(fixture.mesh.own().unwrap().version, version.wrapping_add(1));
    }
}

#[test]
fn a_neighbour_with_a_lower_name_wins_a_contested_short_id() {
    let mut fixture = MeshFixture::with_neighbours(1);
    let mut thief = summary(1, 1, 2, &[OWN]);
    thief.short_id = Some(short(0x123));
    let outputs = fixture.receive(1, topology(&[thief]));

    let new = outputs
        .iter()
        .find_map(|o| {
            if let MeshOutput::OwnShortIdChanged(id) = o {
                Some(*id)
            } else {
                None
            }
        })
        .unwrap();
    assert!(outputs.contains(&MeshOutput::ShortIdsChanged));
    assert_eq!(fixture.mesh.short_id_owner(short(0x123)), Some(name(1)));
    assert_eq!(
        (
            fixture.mesh.short_id_of(name(OWN)),
            fixture.mesh.own().unwrap().short_id
        ),
        (Some(new), Some(new))
    );

    fixture.wait_until(5000);
    assert_eq!(fixture.sent(1).len(), 1, "others are told");
}

#[test]
fn a_joining_peer_changes_a_duplicate_short_id_before_it_dials() {
    let mut fixture = MeshFixture::new();
    fixture.accept(1, 1);

    // Name 0x20 is higher than the local one, so by the general rule it would have to change
    // (wire.md 1.4).
    let mut there = summary(0x20, 0x20, 1, &[1]);
    there.short_id = Some(short(0x123));
    let outputs = fixture.receive(
        1,
        topology(&[summary(1, 1, 1, &[OWN, 0x20]), there.clone()]),
    );

    let moved = outputs
        .iter()
        .any(|o| matches!(o, MeshOutput::OwnShortIdChanged(id) if *id != short(0x123)));
    assert!(moved && dialled(&outputs).is_empty(), "{outputs:?}");
    assert_eq!(fixture.mesh.short_id_of(name(0x20)), Some(short(0x123)));

    let announced = fixture.sent(1).into_iter().any(|message| match message {
        MeshMessage::Gossip(e) if e.channel == "topology" => {
            let peers = decode_topology(&e.payload, &mut 0).unwrap();
            peers
                .iter()
                .any(|p| p.name == name(OWN) && p.short_id == fixture.mesh.own().unwrap().short_id)
        }
        _ => false,
    });
    assert!(announced, "at once");
    assert!(!dialled(&fixture.wait_until(200)).is_empty());

    // Later the general rule applies.
    let own = fixture.mesh.own().unwrap().short_id;
    there.short_id = own;
    there.version = 2;
    fixture.receive(1, topology(&[there]));
    assert_eq!(fixture.mesh.own().unwrap().short_id, own);
}

#[test]
fn a_large_topology_is_sent_in_several_messages() {
    let mut fixture = MeshFixture::new();
    let all_names: Vec<u64> = (1..=900).filter(|n| *n != OWN).collect();
    fixture.accept(1, 1);
    fixture.receive(1, topology(&[summary(1, 1, 1, &[OWN, 2])]));
    for chunk in all_names[1..].chunks(100) {
        let peers: Vec<PeerSummary> = chunk
            .iter()
            .map(|n| summary(*n, *n, 1, &all_names[..200]))
            .collect();
        fixture.receive(1, topology(&peers));
    }

    fixture.sent(1);
    fixture.accept(5000, 2000);
    let mut peers = 0;
    let mut messages = 0;
    while let Some(body) = fixture
        .mesh
        .poll_send(ConnId(5000), 7, &mut fixture.test_channel)
    {
        assert!(body.len() <= 5 << 20, "{}", body.len());
        if let Some(MeshMessage::Gossip(e)) = MeshMessage::decode(&body)
            .unwrap()
            .filter(|m| matches!(m, MeshMessage::Gossip(e) if e.channel == "topology"))
        {
            peers += decode_topology(&e.payload, &mut 0).unwrap().len();
            messages += 1;
        }
    }

    assert_eq!(peers, fixture.mesh.peers().count());
    assert!(messages > 1);
}

#[test]
fn news_from_many_neighbours_goes_on_together() {
    let mut fixture = MeshFixture::with_neighbours(15);
    for peer in 1..=10 {
        fixture.receive(peer, topology(&[summary(peer, peer, 2, &[OWN])]));
    }
    fixture.wait_until(4000);

    // The news of the first sender has its own choice of neighbours, which leaves that sender out.
    let sent: Vec<_> = (1..=15)
        .map(|conn| fixture.sent_as_text(conn).concat())
        .collect();
    let has = |record: &str| {
        sent.iter()
            .map(|text| text.contains(record))
            .collect::<Vec<_>>()
    };
    assert!(has(" 2v2").contains(&true), "{sent:?}");
    assert_eq!(
        [has(" 5v2"), has(" 9v2")],
        [has(" 2v2"), has(" 2v2")],
        "{sent:?}"
    );
}

fn is_request(message: &MeshMessage) -> bool {
    let MeshMessage::Reconcile(bytes) = message else {
        return false;
    };
    matches!(
        ReconcilePacket::decode(bytes).unwrap().body,
        ReconcileBody::Request(_)
    )
}

#[test]
fn a_record_is_requested_again_when_its_connection_is_replaced() {
    let mut fixture = MeshFixture::new();
    let versions = Versions::from([(7, Version { number: 3, tag: 0 })]);
    let announcement = ReconcilePacket {
        channel: "topology".to_owned(),
        scope: 0,
        body: ReconcileBody::Announce {
            origin: None,
            versions,
        },
    };

    for (conn, conn_uid) in [(1, 9), (2, 5)] {
        let mut handshake = MeshFixture::handshake(conn, 1, 1, conn_uid);
        handshake
            .features
            .extra
            .insert(FEATURE.to_owned(), FEATURE_VALUE.to_owned());
        fixture.input(MeshInput::HandshakeDone(Box::new(handshake)));
        fixture.receive(conn, MeshMessage::Reconcile(announcement.encode()));

        assert!(
            fixture.sent(conn).iter().any(is_request),
            "connection {conn}"
        );
    }
}
