//! Tests of the partial mesh: needed connections, and pruning.

use super::*;
use crate::neighbours::{MAX_NEIGHBOURS, MIN_NEIGHBOURS};

/// Returns a mesh with the neighbours `1..=count`, in a cluster in which `links` gives the other connections of the peers 1 to 15.
fn partial(count: u64, links: impl Fn(u64) -> Vec<u64>) -> Fixture {
    let mut b = Fixture::new();
    b.mesh.set_full_mesh_limit(2);
    for peer in 1..=count {
        b.accept(peer, peer);
        b.input(Input::Established { conn: ConnId(peer) });
    }
    let record = |peer: u64| {
        let own = (peer <= count).then_some(OWN);
        PeerSummary {
            full_mesh_limit: Some(2),
            ..summary(
                peer,
                peer,
                1,
                &Vec::from_iter(links(peer).into_iter().chain(own)),
            )
        }
    };
    b.mesh.merge_topology(b.now, (1..=15).map(record).collect());
    b
}

/// Connects each of the peers 1 to 15 with the two before it and the two after it, in a circle.
fn circle(peer: u64) -> Vec<u64> {
    [1, 2, 13, 14].map(|step| (peer - 1 + step) % 15 + 1).into()
}

/// Returns the connections that have been released since the last call.
fn released(b: &mut Fixture) -> Vec<u64> {
    let all = 1..=15;
    all.filter(|conn| b.sent(*conn).contains(&Message::Release))
        .collect()
}

#[test]
fn a_needed_peer_is_dialled_at_once_and_no_other() {
    let mut b = partial(MIN_NEIGHBOURS as u64, circle);
    assert_eq!(dialled(&b.wait_until(5000)), []);
    assert!(b.mesh.is_partial() && !b.mesh.wants_connection(name(9)));
    b.mesh.set_needed(b.now, name(9), true);
    assert_eq!(dialled(&b.wait_until(5000)), [addr(9)]);
    assert!(b.mesh.wants_connection(name(9)));
}

#[test]
fn only_surplus_connections_are_released() {
    let mut b = partial(15, circle);
    for peer in 1..=4 {
        b.mesh.set_needed(b.now, name(peer), true);
    }
    b.wait_until(17_000);
    let first = released(&mut b);
    assert_eq!(first.len(), 15 - 4 - MAX_NEIGHBOURS);
    assert!(first.iter().all(|conn| *conn > 4), "{first:?}");
    // The other ends keep these connections, which makes no others surplus.
    b.wait_until(60_000);
    assert!(released(&mut b).is_empty());
}

#[test]
fn a_release_is_followed_only_if_this_end_can_spare_the_connection() {
    let mut b = partial(MIN_NEIGHBOURS as u64 + 2, circle);
    b.mesh.set_needed(b.now, name(1), true);
    let mut closes = |conn| !reasons(&b.receive(conn, Message::Release)).is_empty();
    assert_eq!([closes(1), closes(2), closes(3)], [false, true, false]);
    assert_eq!(b.mesh.termination_count(), 0);
}

#[test]
fn the_last_connection_to_a_part_of_the_mesh_is_never_released() {
    // Three groups of five, which are connected only through this peer.
    let group = |peer: u64| (peer - 1) / 5;
    for seed in 0..20 {
        let mut b = partial(15, |peer| {
            Vec::from_iter((1..=15).filter(|other| *other != peer && group(*other) == group(peer)))
        });
        b.mesh.rng = SmallRng::seed_from_u64(seed);
        b.wait_until(17_000);
        let released = released(&mut b);
        assert_eq!(released.len(), 15 - MAX_NEIGHBOURS);
        let kept = (1..=15).filter(|conn| !released.contains(conn));
        assert_eq!(
            BTreeSet::from_iter(kept.map(group)).len(),
            3,
            "{released:?}"
        );
    }
}
