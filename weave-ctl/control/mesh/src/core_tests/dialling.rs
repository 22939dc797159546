//! Tests of the choice of addresses to dial, and of retries.

use super::*;

/// The host through which all others have joined was given no peers, so it depends on remembered
/// addresses.
#[test]
fn an_isolated_peer_dials_former_addresses() {
    let mut fixture = MeshFixture::with_neighbours(2);
    assert_eq!(dialled(&fixture.lose_connection(1)), [addr(1)]);

    // Peer 1 still exists, although no peer reports it; an unknown peer answers at the address of
    // peer 2.
    let error = ConnectionError::other("no route to host");
    assert_eq!(dialled(&fixture.lose_connection(2)), [addr(2)]);
    fixture.input(MeshInput::DialFailed {
        target: addr(1),
        error,
        connected: false,
    });
    assert!(
        fixture.error_of(addr(1)).is_some(),
        "an isolated host lists the addresses that it dials"
    );

    let unknown_peer = fixture.dial(3, 9, 9, addr(2));
    assert!(
        reasons(&unknown_peer)[0]
            .1
            .starts_with("Found unknown remote name: ")
    );

    let again = fixture.wait_until(20_000);
    assert_eq!(
        dialled(&again),
        [addr(1)],
        "the address of an unknown peer is not dialled again"
    );
    assert_eq!(reasons(&fixture.dial(4, 1, 1, addr(1))), []);

    // The next process dials the remembered addresses as well.
    let known = fixture.mesh.take_known_peers().unwrap();
    let mut next = MeshFixture::new();
    next.mesh.restore_known_peers(known);
    assert_eq!(dialled(&next.wait_until(1000)), [addr(1)]);
    assert_eq!(next.mesh.targets().count(), 0, "they are not direct peers");
}

#[test]
fn forgotten_peers_are_not_dialled() {
    let mut fixture = MeshFixture::with_neighbours(3);
    fixture.input(MeshInput::Forget {
        peers: vec![addr(1).ip().to_string()],
    });
    fixture.mesh.mark_left("host2");
    for conn in 1..=3 {
        assert_eq!(
            dialled(&fixture.lose_connection(conn)),
            if conn == 3 { vec![addr(3)] } else { vec![] }
        );
    }

    let mut fixture = MeshFixture::with_neighbours(1);
    fixture.mesh.config.discovery = false;
    assert_eq!(dialled(&fixture.lose_connection(1)), []);
}

#[test]
fn an_unresolved_name_is_listed_as_a_direct_peer() {
    let mut fixture = MeshFixture::new();
    let names = vec!["two.test".to_owned()];
    let resolve = [MeshOutput::Resolve {
        name: "two.test".to_owned(),
    }];
    assert_eq!(fixture.input(MeshInput::ConnectByName { names }), resolve);
    assert_eq!(fixture.mesh.targets().collect::<Vec<_>>(), ["two.test"]);
    assert_eq!(
        fixture.mesh.unresolved().collect::<Vec<_>>(),
        [("two.test", None)]
    );

    fixture.input(MeshInput::ResolveFailed {
        name: "two.test".to_owned(),
        error: "not known".to_owned(),
    });
    assert_eq!(
        fixture.mesh.unresolved().collect::<Vec<_>>(),
        [("two.test", Some("not known"))]
    );
    assert_eq!(fixture.wait_until(3000), resolve);

    let found = ResolvedPeer {
        text: "two.test".to_owned(),
        addr: addr(2),
        port_given: false,
    };
    assert_eq!(
        dialled(&fixture.input(MeshInput::Resolved(found))),
        [addr(2)]
    );
    assert_eq!(
        (
            fixture.mesh.unresolved().count(),
            fixture.mesh.targets().count()
        ),
        (0, 1)
    );
}

/// Only a peer without a connection hurries, and not if the other side answers, for example with
/// another password.
#[test]
fn an_isolated_peer_returns_soon_after_a_long_outage() {
    for (neighbours, connected, hurries) in [(0, false, true), (0, true, false), (1, false, false)]
    {
        let mut fixture = MeshFixture::with_neighbours(neighbours);
        assert_eq!(dialled(&fixture.connect(7)), [addr(7)]);

        let mut at = Duration::ZERO;
        let mut longest = Duration::ZERO;
        for _ in 0..12 {
            fixture.input(MeshInput::DialFailed {
                target: addr(7),
                error: ConnectionError::other("failed"),
                connected,
            });
            let next = fixture.mesh.targets.next_try().unwrap();
            longest = longest.max(next - at);
            at = next;
            fixture.wait_until(at.as_millis() as u64 + 1);
        }

        assert_eq!(
            longest < Duration::from_secs(17),
            hurries,
            "{neighbours}, {connected}: {longest:?}"
        );
    }
}

/// After a time without network, the next attempt may be far away.
#[test]
fn a_network_change_causes_an_immediate_attempt() {
    let mut fixture = MeshFixture::new();
    assert_eq!(dialled(&fixture.connect(1)), [addr(1)]);

    let mut at = Duration::ZERO;
    while at < Duration::from_secs(600) {
        let error = ConnectionError::other("network is unreachable");
        fixture.input(MeshInput::DialFailed {
            target: addr(1),
            error,
            connected: false,
        });
        at = fixture.mesh.targets.next_try().unwrap();
        fixture.wait_until(at.as_millis() as u64 + 1);
    }

    let error = ConnectionError::other("network is unreachable");
    fixture.input(MeshInput::DialFailed {
        target: addr(1),
        error,
        connected: false,
    });
    assert_eq!(
        dialled(&fixture.input(MeshInput::NetworkChanged)),
        [addr(1)]
    );
}
