//! Tests of delivering and relaying the messages of gossip channels.

use super::*;

#[test]
fn invalid_messages_are_skipped_and_not_forwarded() {
    let mut fixture = MeshFixture::with_neighbours(2);
    for broken in [
        MeshMessage::Gossip(envelope("topology", 1, &[0xff])),
        MeshMessage::Broadcast(envelope("topology", 1, &[0xff])),
        unicast("topology", 1, OWN, b"x"),
    ] {
        assert_eq!(reasons(&fixture.receive(1, broken)), []);
    }

    fixture.wait_until(5000);
    assert!(fixture.mesh.connection_to(name(1)).is_some());
    assert_eq!(fixture.mesh.counters().topology_messages_skipped, 3);
    assert!(
        fixture
            .sent_as_text(2)
            .iter()
            .all(|sent| !sent.contains("topology"))
    );
}

#[test]
fn a_rejected_message_closes_the_connection() {
    let mut fixture = MeshFixture::new();
    fixture.connect(1);
    fixture.dial(1, 1, 1, addr(1));
    assert_eq!(
        reasons(&fixture.receive(1, MeshMessage::Gossip(envelope("note", 1, b"bad")))),
        [(1, "no such note")]
    );

    let (state, error, retry) = fixture.error_of(addr(1)).unwrap();
    assert_eq!(
        (state, error.as_deref()),
        (ConnectionState::Failed, Some("no such note"))
    );
    assert!(matches!(retry, Some(NextRetry::In(wait)) if wait <= Duration::from_secs(3)));

    fixture.wait_until(3000);
    assert_eq!(
        fixture.error_of(addr(1)).unwrap().0,
        ConnectionState::Retrying
    );
}

#[test]
fn unicasts_are_forwarded_byte_for_byte() {
    let mut fixture = MeshFixture::with_neighbours(2);
    let mut body = unicast("x", 1, 2, b"data").encode();
    body.extend(b"bytes after the last value");
    fixture.receive(1, MeshMessage::decode(&body).unwrap().unwrap());
    assert_eq!(
        fixture
            .mesh
            .poll_send(ConnId(2), 7, &mut fixture.test_channel),
        Some(body)
    );

    for (from, to) in [(OWN, 2), (1, 1), (1, 77)] {
        fixture.receive(1, unicast("x", from, to, b""));
    }
    assert_eq!((fixture.sent(1), fixture.sent(2)), (vec![], vec![]));
    let counters = fixture.mesh.counters();
    assert_eq!((counters.loops_cut, counters.unicasts_unroutable), (2, 1));

    fixture.receive(1, unicast("nobody's", 1, OWN, b"x"));
    fixture.receive(1, unicast("note", 2, OWN, b"ping"));
    assert_eq!(fixture.test_channel.received, [(name(2), b"ping".to_vec())]);
    assert_eq!(fixture.sent_as_text(2), ["unicast note 10->2 pong"]);
}

#[test]
fn broadcasts_follow_the_tree_of_their_originator() {
    let mut fixture = MeshFixture::with_neighbours(3);
    fixture.receive(
        1,
        topology(&[summary(1, 1, 2, &[OWN, 2]), summary(2, 2, 2, &[OWN, 1])]),
    );
    fixture.wait_until(3500);
    for conn in 1..=3 {
        fixture.sent(conn);
    }

    fixture.receive(1, MeshMessage::Broadcast(envelope("note", 1, b"n")));
    fixture.receive(1, MeshMessage::Broadcast(envelope("unknown", 1, b"u")));
    fixture.receive(1, MeshMessage::Broadcast(envelope("unknown", 1, b"u")));
    assert_eq!(
        fixture.sent_as_text(2),
        [""; 0],
        "peer 1 sends to peer 2 directly"
    );
    assert_eq!(
        fixture.sent_as_text(3),
        [
            "broadcast note of 1 n7",
            "broadcast unknown of 1 u",
            "broadcast unknown of 1 u"
        ],
        "3 is reached through us only; nothing is left out"
    );

    fixture.receive(1, MeshMessage::Broadcast(envelope("unknown", OWN, b"u")));
    fixture.receive(1, MeshMessage::Broadcast(envelope("unknown", 99, b"u")));
    assert_eq!(
        fixture.sent_as_text(3),
        [""; 0],
        "local origin, and unknown origin"
    );
}

#[test]
fn gossip_on_unknown_channels_is_relayed_once() {
    let mut fixture = MeshFixture::with_neighbours(2);
    for payload in [b"1", b"2", b"1"] {
        fixture.receive(1, MeshMessage::Gossip(envelope("dns", 1, payload)));
    }
    assert_eq!(fixture.sent_as_text(2), ["gossip dns 1", "gossip dns 2"]);
    assert_eq!(fixture.sent_as_text(1), [""; 0]);
}

#[test]
fn relayed_messages_cannot_close_a_connection() {
    let mut fixture = MeshFixture::with_neighbours(2);
    for n in 0..4 * MAX_RELAYED as u32 {
        assert!(reasons(&fixture.receive(1, unicast("x", 1, 2, b"data"))).is_empty());
        assert!(
            reasons(&fixture.receive(1, MeshMessage::Gossip(envelope("x", 1, &n.to_be_bytes()))))
                .is_empty()
        );
    }

    assert!(fixture.mesh.counters().relays_dropped > 0);
    let sent = fixture.sent(2).len();
    assert!((1..=MAX_MESSAGES + MAX_RELAYED).contains(&sent), "{sent}");
}

#[test]
fn overlay_control_messages_are_sent_and_received() {
    let mut fixture = MeshFixture::with_neighbours(1);
    fixture.input(MeshInput::Send {
        conn: ConnId(1),
        message: MeshMessage::OverlayControl {
            index: 1,
            tag: 3,
            data: vec![5, 0x9e],
        },
    });
    assert_eq!(
        fixture
            .mesh
            .poll_send(ConnId(1), 7, &mut fixture.test_channel),
        Some(vec![7, 1, 3, 5, 0x9e])
    );

    let control = MeshMessage::OverlayControl {
        index: 0,
        tag: 0,
        data: vec![],
    };
    assert_eq!(
        fixture.receive(1, control),
        [MeshOutput::OverlayControlReceived {
            conn: ConnId(1),
            index: 0,
            tag: 0,
            data: vec![]
        }]
    );
}

#[test]
fn a_channel_can_send_outside_of_message_handling() {
    let mut fixture = MeshFixture::with_neighbours(2);
    let (result, outputs) = fixture.mesh.with_context(
        fixture.now,
        7,
        "note",
        &mut fixture.test_channel,
        |test_channel, out| {
            test_channel.received.push((name(1), Vec::new()));
            out.broadcast(Arc::new(b"hello".to_vec()));
            assert_eq!(
                (out.nickname(name(1)), out.is_known(name(9))),
                (Some("host1".to_owned()), false)
            );
            assert_eq!(out.unicast(name(1), b"u".to_vec()), Ok(()));
            out.unicast(name(9), Vec::new())
        },
    );

    assert_eq!(result, Err(UnicastError::NoRoute(name(9))));
    assert_eq!(outputs.len(), 2, "both have something to send: {outputs:?}");
    assert_eq!(
        fixture.sent_as_text(1),
        ["unicast note 10->1 u", "broadcast note of 10 hello7"]
    );
    assert_eq!(fixture.sent_as_text(2), ["broadcast note of 10 hello7"]);
}
