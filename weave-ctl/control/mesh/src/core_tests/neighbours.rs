//! Tests of the partial mesh: needed connections, and pruning.

use super::*;
use crate::neighbours::{MAX_NEIGHBOURS, MIN_NEIGHBOURS};

/// Returns a mesh with the neighbours `1..=count`, in a cluster in which `links` gives the other
/// connections of the peers 1 to 15.
fn partial(count: u64, links: impl Fn(u64) -> Vec<u64>) -> MeshFixture {
    let mut fixture = MeshFixture::new();
    fixture.mesh.set_full_mesh_limit(2);
    for peer in 1..=count {
        fixture.accept(peer, peer);
        fixture.input(MeshInput::Established { conn: ConnId(peer) });
    }

    let record = |peer: u64| {
        let own = (peer <= count).then_some(OWN);
        let connections: Vec<_> = links(peer).into_iter().chain(own).collect();
        PeerSummary {
            full_mesh_limit: Some(2),
            ..summary(peer, peer, 1, &connections)
        }
    };
    fixture
        .mesh
        .merge_topology(fixture.now, (1..=15).map(record).collect());
    fixture
}

/// Connects each of the peers 1 to 15 with the two before it and the two after it, in a circle.
fn circle(peer: u64) -> Vec<u64> {
    [1, 2, 13, 14].map(|step| (peer - 1 + step) % 15 + 1).into()
}

/// Returns the connections that have been released since the last call.
fn released(fixture: &mut MeshFixture) -> Vec<u64> {
    (1..=15)
        .filter(|conn| fixture.sent(*conn).contains(&MeshMessage::Release))
        .collect()
}

#[test]
fn a_needed_peer_is_dialled_at_once_and_no_other() {
    let mut fixture = partial(MIN_NEIGHBOURS as u64, circle);
    assert_eq!(dialled(&fixture.wait_until(5000)), []);
    assert!(fixture.mesh.is_partial() && !fixture.mesh.wants_connection(name(9)));

    fixture.mesh.set_needed(fixture.now, name(9), true);
    assert_eq!(dialled(&fixture.wait_until(5000)), [addr(9)]);
    assert!(fixture.mesh.wants_connection(name(9)));
}

#[test]
fn only_surplus_connections_are_released() {
    let mut fixture = partial(15, circle);
    for peer in 1..=4 {
        fixture.mesh.set_needed(fixture.now, name(peer), true);
    }

    fixture.wait_until(17_000);
    let first = released(&mut fixture);
    assert_eq!(first.len(), 15 - 4 - MAX_NEIGHBOURS);
    assert!(first.iter().all(|conn| *conn > 4), "{first:?}");

    // The other ends keep these connections, which makes no others surplus.
    fixture.wait_until(60_000);
    assert!(released(&mut fixture).is_empty());
}

#[test]
fn a_release_is_followed_only_if_this_end_can_spare_the_connection() {
    let mut fixture = partial(MIN_NEIGHBOURS as u64 + 2, circle);
    fixture.mesh.set_needed(fixture.now, name(1), true);
    let mut closes = |conn| !reasons(&fixture.receive(conn, MeshMessage::Release)).is_empty();
    assert_eq!([closes(1), closes(2), closes(3)], [false, true, false]);
    assert_eq!(fixture.mesh.termination_count(), 0);
}

#[test]
fn the_last_connection_to_a_part_of_the_mesh_is_never_released() {
    // Three groups of five, which are connected only through this peer.
    let group = |peer: u64| (peer - 1) / 5;
    for seed in 0..20 {
        let mut fixture = partial(15, |peer| {
            (1..=15)
                .filter(|other| *other != peer && group(*other) == group(peer))
                .collect()
        });
        fixture.mesh.rng = SmallRng::seed_from_u64(seed);
        fixture.wait_until(17_000);

        let released = released(&mut fixture);
        assert_eq!(released.len(), 15 - MAX_NEIGHBOURS);
        let kept = (1..=15).filter(|conn| !released.contains(conn));
        assert_eq!(
            kept.map(group).collect::<BTreeSet<_>>().len(),
            3,
            "{released:?}"
        );
    }
}
