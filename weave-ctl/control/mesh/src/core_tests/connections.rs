//! Tests of accepting, refusing, limiting and closing connections.

use super::*;

#[test]
fn connections_are_refused_with_a_reason() {
    let mut fixture = MeshFixture::new();
    for n in [1, 2, 3] {
        fixture.connect(n);
    }

    assert_eq!(
        reasons(&fixture.dial(1, OWN, OWN_UID, addr(1))),
        [(1, "cannot connect to ourself")]
    );
    assert_eq!(fixture.mesh.termination_count(), 0);
    assert_eq!(
        reasons(&fixture.dial(2, OWN, 77, addr(2))),
        [(
            2,
            "local \"00:00:00:00:00:10(own)\" and remote \"00:00:00:00:00:10(host16)\" peer names collision"
        )]
    );
    assert_eq!(
        reasons(&fixture.dial(3, 9, 9, addr(9))),
        [(
            3,
            "Found unknown remote name: 00:00:00:00:00:09 at 10.0.0.9:6783"
        )],
        "an unknown peer is refused at a discovered address"
    );
    assert_eq!(fixture.mesh.termination_count(), 2);

    for n in [1, 2] {
        let (state, error, retry) = fixture.error_of(addr(n)).unwrap();
        assert_eq!(
            (state, retry),
            (ConnectionState::Failed, Some(NextRetry::Never)),
            "{error:?}"
        );
    }

    assert!(matches!(
        &fixture.dial(4, 3, 3, addr(3))[..],
        [
            ..,
            MeshOutput::Added {
                conn: ConnId(4),
                ..
            },
            MeshOutput::Ready { .. }
        ]
    ));
    assert_eq!(fixture.mesh.peers().count(), 2);
}

#[test]
fn the_connection_with_the_lower_uid_is_kept() {
    let text = "Multiple connections to 00:00:00:00:00:01(host1) added to 00:00:00:00:00:10(own)";
    for (new_uid, closed) in [(49, vec![50]), (51, vec![60]), (50, vec![50, 60])] {
        let mut fixture = MeshFixture::new();
        fixture.accept(50, 1);
        let outputs = fixture.input(MeshInput::HandshakeDone(Box::new(MeshFixture::handshake(
            60, 1, 1, new_uid,
        ))));
        assert_eq!(
            reasons(&outputs),
            closed.iter().map(|c| (*c, text)).collect::<Vec<_>>()
        );
        let left = [50, 60].into_iter().find(|c| !closed.contains(c));
        assert_eq!(fixture.mesh.connection_to(name(1)), left.map(ConnId));

        fixture.wait_until(2000);
        assert_eq!(fixture.mesh.peer(name(1)).is_some(), left.is_some());
        assert!(!outputs.contains(&MeshOutput::PeerRemoved(name(1))) || left.is_none());
    }

    let mut fixture = MeshFixture::new();
    fixture.accept(50, 1);
    let outputs = fixture.input(MeshInput::HandshakeDone(Box::new(MeshFixture::handshake(
        60, 1, 2, 99,
    ))));
    assert_eq!(
        reasons(&outputs),
        [(50, text)],
        "a restarted peer has no other connection"
    );

    let mut fixture = MeshFixture::new();
    let mut again = MeshFixture::handshake(60, 1, 1, 99);
    fixture.accept(50, 1);
    again
        .features
        .extra
        .insert("Lost".to_owned(), "7 32".to_owned());
    assert_eq!(
        reasons(&fixture.input(MeshInput::HandshakeDone(Box::new(again)))),
        [(50, text)],
        "the peer has lost it"
    );
}

#[test]
fn connection_limit() {
    let mut fixture = MeshFixture::with_limit(1);
    fixture.accept(1, 1);
    assert_eq!(
        reasons(&fixture.accept(2, 2)),
        [(2, "Connection limit reached (1)")]
    );
    assert!(fixture.mesh.peer(name(2)).is_none());

    fixture.input(MeshInput::Closed {
        conn: ConnId(1),
        error: ConnectionError::other("gone"),
    });
    assert!(reasons(&fixture.accept(3, 2)).is_empty());
}

/// Creates a mesh with a limit of 8 connections, five neighbours that know each other, and one that
/// knows only this peer.
fn fixture_near_limit() -> MeshFixture {
    let mut fixture = MeshFixture::with_limit(8);
    for n in 1..=6 {
        fixture.accept(n, n);
        fixture.input(MeshInput::Established { conn: ConnId(n) });
        let others: Vec<u64> = match n {
            6 => vec![OWN],
            _ => (1..=5).filter(|m| *m != n).chain([OWN]).collect(),
        };
        fixture.receive(n, topology(&[summary(n, n, 1, &others)]));
    }

    fixture.wait_until(3000);
    fixture
}

fn neighbours(fixture: &MeshFixture) -> usize {
    (1..=6)
        .filter(|n| fixture.mesh.connection_to(name(*n)).is_some())
        .count()
}

#[test]
fn connections_that_are_not_established_replace_no_neighbour() {
    let mut fixture = fixture_near_limit();
    for n in 100..1000 {
        fixture.wait_until(3000 + n * 50);
        // First all from one address, then each from its own.
        let mut handshake = MeshFixture::handshake(n, n, n, n);
        if n < 500 {
            handshake.remote = SocketAddr::new(addr(99).ip(), 40_000);
        }
        fixture.input(MeshInput::HandshakeDone(Box::new(handshake)));
        assert_eq!(neighbours(&fixture), 6, "after {n}");
        assert!(fixture.mesh.own().unwrap().connections.len() <= 9);
    }

    // A peer that returns, and one that knows no other peer.
    fixture.input(MeshInput::Closed {
        conn: ConnId(2),
        error: ConnectionError::other("gone"),
    });
    fixture.wait_until(60_000);
    assert!(
        reasons(&fixture.accept(2000, 2))
            .iter()
            .all(|(conn, _)| *conn != 2000)
    );
    fixture.input(MeshInput::Established { conn: ConnId(2000) });

    fixture.wait_until(80_000);
    assert!(
        reasons(&fixture.accept(2001, 7))
            .iter()
            .all(|(conn, _)| *conn != 2001)
    );
    fixture.input(MeshInput::Established { conn: ConnId(2001) });
    assert!(fixture.mesh.connection_to(name(7)).is_some());
    assert_eq!(neighbours(&fixture), 6);
}

#[test]
fn addresses_of_known_peers() {
    let mut fixture = MeshFixture::new();
    fixture.connect(9);
    fixture.accept(1, 1);
    fixture.input(MeshInput::Established { conn: ConnId(1) });
    // A neighbour reports a connection with another peer.
    fixture.receive(
        1,
        topology(&[summary(1, 1, 1, &[OWN, 2]), summary(2, 2, 1, &[1])]),
    );
    let addresses = |fixture: &MeshFixture, include_indirect| {
        fixture
            .mesh
            .peer_addresses(include_indirect)
            .collect::<BTreeSet<_>>()
    };

    let known = addresses(&fixture, false);
    assert!(known.contains(&addr(9).ip()) && known.contains(&addr(1).ip()));
    assert!(
        !known.contains(&addr(2).ip()),
        "a neighbour's report is not proof"
    );
    assert!(addresses(&fixture, true).contains(&addr(2).ip()));
}

/// An established connection may replace the neighbour with the most other connections, but such
/// connections never get more than half of the limit.
#[test]
fn invented_peers_get_at_most_half_of_the_connections() {
    let mut fixture = fixture_near_limit();
    for n in 100..1000 {
        fixture.wait_until(3000 + n * 50);
        let mut handshake = MeshFixture::handshake(n, n, n, n);
        handshake.remote = SocketAddr::new(addr(99).ip(), 40_000);
        fixture.input(MeshInput::HandshakeDone(Box::new(handshake)));
        fixture.input(MeshInput::Established { conn: ConnId(n) });
        assert!(fixture.mesh.own().unwrap().connections.len() <= 8);
        assert!(
            fixture.mesh.connection_to(name(6)).is_some(),
            "it has no other neighbour"
        );
    }
    assert!(neighbours(&fixture) >= 4, "{}", neighbours(&fixture));
}

#[test]
fn a_closed_connection_is_removed_everywhere() {
    let mut fixture = MeshFixture::with_neighbours(2);
    let version = fixture.mesh.own().unwrap().version;

    let outputs = fixture.input(MeshInput::Closed {
        conn: ConnId(1),
        error: ConnectionError::other("reset"),
    });
    assert!(outputs.contains(&MeshOutput::Removed {
        conn: ConnId(1),
        remote: name(1)
    }));
    assert!(
        outputs.contains(&MeshOutput::PeerRemoved(name(1))),
        "at once"
    );
    assert_eq!(fixture.test_channel.received, [(name(1), b"gone".to_vec())]);
    assert_eq!(fixture.mesh.own().unwrap().version, version + 1);
    assert_eq!(fixture.mesh.termination_count(), 1);

    assert!(
        fixture
            .input(MeshInput::Closed {
                conn: ConnId(1),
                error: ConnectionError::other("again")
            })
            .is_empty()
    );

    assert!(
        fixture
            .wait_until(3100)
            .contains(&MeshOutput::RoutesChanged)
    );
    fixture.wait_until(4000);
    assert_eq!(
        fixture.sent_as_text(2),
        [format!("topology 10v{}[2!]", version + 1)]
    );
}

#[test]
fn a_remote_that_does_not_read_is_disconnected() {
    let mut fixture = MeshFixture::with_neighbours(1);
    let mut closed = Vec::new();
    for _ in 0..=MAX_MESSAGES {
        let control = MeshInput::Send {
            conn: ConnId(1),
            message: MeshMessage::OverlayControl {
                index: 0,
                tag: 1,
                data: vec![2],
            },
        };
        closed.extend(
            reasons(&fixture.input(control))
                .iter()
                .map(|r| r.1.to_owned()),
        );
    }

    assert_eq!(
        closed,
        ["remote does not keep up: 1024 messages with 4096 bytes and 0 gossip slots are waiting"]
    );
}

#[test]
fn shutdown_closes_all_connections() {
    let mut fixture = MeshFixture::with_neighbours(2);
    fixture.connect(9);
    let outputs = fixture.input(MeshInput::Shutdown);
    assert_eq!(
        reasons(&outputs),
        [(1, "weave is stopping"), (2, "weave is stopping")]
    );

    assert_eq!(fixture.mesh.next_deadline(), None);
    assert!(fixture.accept(7, 7).is_empty());
    assert!(
        fixture
            .mesh
            .handle(fixture.now, 7, MeshInput::Tick, &mut NoChannels)
            .is_empty()
    );
}

#[test]
fn a_public_address_is_refused_until_the_user_or_a_peer_names_it() {
    let mut fixture = MeshFixture::with_neighbours(1);
    fixture.mesh.refuse_strangers();
    let mut conn = 10;
    let mut is_admitted = |fixture: &mut MeshFixture, n, ip: &str| {
        conn += 1;
        let handshake = CompletedHandshake {
            remote: SocketAddr::new(ip.parse().unwrap(), 40_000),
            ..MeshFixture::handshake(conn, n, n, conn)
        };
        fixture.input(MeshInput::HandshakeDone(Box::new(handshake)));
        fixture.mesh.connection_to(name(n)).is_some()
    };

    for (n, ip) in (20..).zip([
        "192.168.1.2",
        "100.64.0.1",
        "fd00::1",
        "::ffff:10.1.1.1",
        "fe80::1",
    ]) {
        assert!(is_admitted(&mut fixture, n, ip), "{ip}");
    }
    for ip in ["198.51.100.2", "::ffff:198.51.100.2", "2001:db8::2"] {
        assert!(!is_admitted(&mut fixture, 2, ip), "{ip}");
    }

    let mut neighbour = summary(1, 1, 9, &[OWN, 2]);
    let link = neighbour
        .connections
        .iter_mut()
        .find(|link| link.name == name(2));
    link.unwrap().remote_addr = "198.51.100.2:50000".to_owned();
    fixture.receive(1, topology(&[neighbour, summary(2, 2, 1, &[1])]));

    assert!(
        !is_admitted(&mut fixture, 2, "198.51.100.3"),
        "a known name is not enough"
    );
    assert!(is_admitted(&mut fixture, 2, "198.51.100.2"));
}
