//! Tests of the forwarding tables.
#![allow(clippy::unwrap_used)]

use weave_common::ipv4_mapped;

use super::*;

fn name(n: u64) -> PeerName {
    PeerName::from_u64(n).unwrap()
}

fn fast_path(n: u8) -> FastPath {
    FastPath {
        remote: [172, 31, 0, n].into(),
        local: [172, 31, 0, 1].into(),
        port: 6784,
        ifindex: 3,
        vxlan_ifindex: 9,
        mtu: 1416,
        mtu_limited: false,
        encrypted: false,
        tunnel: 0,
        bypasses_on_receive: true,
        bypasses_on_send: true,
        macs: Some(([n; 6], [1; 6])),
        usable: true,
    }
}

fn tree(from: u64, to: &[u64]) -> BroadcastTree {
    BroadcastTree {
        from: Some(name(from)),
        to: to.iter().map(|n| name(*n)).collect(),
    }
}

/// This host is 1, peer 2 is a neighbour, and peer 3 is behind peer 2.
fn view() -> ForwardingView {
    ForwardingView {
        own_id: 101,
        on_demand: BTreeSet::new(),
        mtu: 1416,
        own_name: Some(name(1)),
        peers: [
            (name(2), ShortId::new(102).unwrap()),
            (name(3), ShortId::new(103).unwrap()),
        ]
        .into(),
        routes: [(name(2), name(2)), (name(3), name(2))].into(),
        fast_paths: [(name(2), fast_path(2))].into(),
        tries_fast_path: [name(2)].into(),
        sleeve_paths: [(
            name(2),
            SleevePath {
                mtu: 1400,
                usable: true,
            },
        )]
        .into(),
        overlays: [(name(2), Overlay::Fastdp)].into(),
        floods: [
            (name(1), tree(1, &[2])),
            (name(2), tree(2, &[])),
            (name(3), tree(2, &[])),
        ]
        .into(),
        shares_tree: false,
        orphans: BTreeSet::new(),
    }
}

fn at(seconds: u64) -> Now {
    Duration::from_secs(seconds)
}

#[test]
fn a_indirect_peer_is_reached_through_the_neighbour() {
    let tables = Forwarding::default().update(at(0), &view());
    let hop = tables.peers[&103];
    assert_eq!(
        (hop.remote_ip, hop.via, hop.dst_mac),
        (ipv4_mapped([172, 31, 0, 2]), 102, [2; 6])
    );
    assert_eq!(hop.flags, NextHop::USABLE | NextHop::HAS_MACS);
    assert_eq!(hop.port, 6784);

    assert_eq!(tables.floods.keys().copied().collect::<Vec<_>>(), [101]);
    assert_eq!(
        (tables.floods[&101].count, tables.floods[&101].hops[0]),
        (1, 102)
    );
    assert_eq!(
        tables.senders.keys().copied().collect::<Vec<_>>(),
        [ipv4_mapped([172, 31, 0, 2])]
    );
}

#[test]
fn the_next_hop_of_a_vanished_peer_is_retained_for_one_minute() {
    let mut forwarding = Forwarding::default();
    let before = forwarding.update(at(0), &view());

    let gone = ForwardingView {
        own_id: 101,
        own_name: Some(name(1)),
        floods: [(name(1), tree(1, &[]))].into(),
        ..ForwardingView::default()
    };
    let during = forwarding.update(at(10), &gone);
    assert_eq!(during.peers, before.peers, "next hops are unchanged");
    assert_eq!(
        during.senders.keys().collect::<Vec<_>>(),
        before.senders.keys().collect::<Vec<_>>()
    );
    assert_eq!(
        during.floods[&101].hops[0], 102,
        "ARP requests still arrive"
    );

    assert_eq!(forwarding.next_deadline(), Some(at(70)));
    assert_eq!(
        forwarding.update(at(69), &gone).peers,
        before.peers,
        "updates do not extend the time"
    );

    let after = forwarding.update(at(70), &gone);
    assert_eq!(
        (after.peers.len(), after.senders.len(), after.floods.len()),
        (0, 0, 0)
    );
}

#[test]
fn a_retention_is_renewed_while_the_peer_is_awaited_but_not_for_ever() {
    let alone = ForwardingView::default();
    let peers_at = |forwarding: &mut Forwarding, seconds, awaited: &[u64]| {
        let is_awaited = |peer| awaited.iter().any(|n| name(*n) == peer);
        forwarding.renew(at(seconds), |_| None, is_awaited);
        let tables = forwarding.update(at(seconds), &alone);
        tables.peers.into_keys().collect::<Vec<_>>()
    };
    let mut forwarding = Forwarding::default();
    forwarding.update(at(0), &view());
    forwarding.update(at(0), &alone);

    assert_eq!(peers_at(&mut forwarding, 60, &[2, 3]), [102, 103]);
    assert_eq!(peers_at(&mut forwarding, 120, &[2]), [102]);
    assert_eq!(peers_at(&mut forwarding, 5 * 86_400, &[2]), [102]);
    assert!(peers_at(&mut forwarding, 7 * 86_400, &[2]).is_empty());
}

#[test]
fn a_peer_that_is_gone_after_a_change_of_password_is_not_awaited() {
    let alone = ForwardingView::default();

    for (vanishes_at, has_closed, is_kept) in [
        (50, false, false),
        (101, true, false),
        (101, false, true),
        (200, true, true),
    ] {
        let mut forwarding = Forwarding::default();
        forwarding.update(at(0), &view());
        forwarding.stop_awaiting(at(100), has_closed);

        let tables = forwarding.update(at(vanishes_at), &alone);
        assert_eq!(tables.peers.contains_key(&102), is_kept, "{vanishes_at}");
    }
}

#[test]
fn a_retained_next_hop_ends_when_another_peer_takes_its_short_id() {
    let mut forwarding = Forwarding::default();
    forwarding.update(at(0), &view());
    forwarding.update(at(1), &ForwardingView::default());

    let successor = ForwardingView {
        peers: [(name(9), ShortId::new(102).unwrap())].into(),
        ..ForwardingView::default()
    };
    let tables = forwarding.update(at(2), &successor);

    assert_eq!(tables.peers[&102], NextHop::default());
}

#[test]
fn next_hops_are_retained_while_a_connection_is_replaced() {
    let mut forwarding = Forwarding::default();
    let before = forwarding.update(at(0), &view());
    let replaced = ForwardingView {
        overlays: BTreeMap::new(),
        ..view()
    };
    let during = forwarding.update(at(1), &replaced);
    assert_eq!((during.peers, during.floods), (before.peers, before.floods));
}

#[test]
fn a_dead_path_is_not_retained_and_a_better_route_replaces_the_next_hop() {
    let mut forwarding = Forwarding::default();
    forwarding.update(at(0), &view());

    let mut silent = view();
    silent.fast_paths.insert(
        name(2),
        FastPath {
            usable: false,
            ..fast_path(2)
        },
    );
    assert_eq!(
        forwarding.update(at(1), &silent).peers[&102],
        NextHop::default(),
        "known, but without a next hop"
    );

    let mut detour = view();
    detour.fast_paths.insert(name(3), fast_path(3));
    detour.overlays.insert(name(3), Overlay::Fastdp);
    detour.routes.insert(name(2), name(3));
    assert_eq!(
        forwarding.update(at(2), &detour).peers[&102].remote_ip,
        ipv4_mapped([172, 31, 0, 3])
    );
}

/// An orphan is a peer whose daemon has probably died. Other peers still list their connections
/// with it, so a route exists, but that route may not work.
#[test]
fn an_orphan_keeps_its_direct_next_hop() {
    let mut forwarding = Forwarding::default();
    let mut both = view();
    both.fast_paths.insert(name(3), fast_path(3));
    both.overlays.insert(name(3), Overlay::Fastdp);
    both.routes.insert(name(3), name(3));
    both.floods.insert(name(1), tree(1, &[2, 3]));
    let before = forwarding.update(at(0), &both);

    let mut orphaned = ForwardingView {
        orphans: [name(3)].into(),
        ..view()
    };
    let during = forwarding.update(at(1), &orphaned);
    assert_eq!(during.peers[&103], before.peers[&103]);
    assert!(
        during.senders.contains_key(&ipv4_mapped([172, 31, 0, 3])),
        "packets from the orphan are accepted"
    );
    assert_eq!(
        during.floods[&101].count, 1,
        "the relay floods to it if it can"
    );

    assert_eq!(
        forwarding.update(at(60), &orphaned).peers[&103],
        before.peers[&103]
    );
    assert_eq!(
        forwarding.update(at(61), &orphaned).peers[&103].via,
        102,
        "retained for one minute only"
    );

    forwarding.update(at(70), &both);
    orphaned.orphans.clear();
    assert_eq!(
        forwarding.update(at(71), &orphaned).peers[&103].via,
        102,
        "the daemon is alive and no longer lists the connection"
    );
}

#[test]
fn next_hops_of_an_earlier_daemon_are_retained() {
    let left = Forwarding::default().update(at(0), &view()).peers;
    let mut forwarding = Forwarding::adopt(at(100), left.clone());
    let alone = ForwardingView {
        own_id: 101,
        own_name: Some(name(1)),
        ..ForwardingView::default()
    };
    assert_eq!(forwarding.update(at(101), &alone).peers, left);
    assert!(forwarding.update(at(160), &alone).peers.is_empty());
}

#[test]
fn inherited_next_hops_of_unknown_peers_can_be_forgotten() {
    let hop_of = |n: u8| {
        let id = 100 + u32::from(n);
        (id, fast_path(n).next_hop(ShortId::new(id.into()).unwrap()))
    };
    let behind_unknown = (103, hop_of(4).1);
    let unknown_behind_known = (105, hop_of(2).1);
    let inherited = [hop_of(2), behind_unknown, hop_of(4), unknown_behind_known];
    let mut forwarding = Forwarding::adopt(at(0), inherited.into());

    let unconnected = ForwardingView {
        peers: view().peers,
        ..ForwardingView::default()
    };
    assert_eq!(forwarding.update(at(1), &unconnected).senders.len(), 2);

    forwarding.forget_unidentified(&unconnected);
    let tables = forwarding.update(at(2), &unconnected);
    assert_eq!(tables.peers, [hop_of(2), (103, NextHop::default())].into());
    assert_eq!(tables.senders.len(), 1);
}

#[test]
fn a_vanished_neighbour_gets_broadcasts_only_in_a_full_mesh() {
    for (shares_tree, copies) in [(false, Some(1)), (true, None)] {
        let mut forwarding = Forwarding::default();
        forwarding.update(at(0), &view());
        let alone = ForwardingView {
            own_id: 101,
            own_name: Some(name(1)),
            floods: [(name(1), tree(1, &[]))].into(),
            shares_tree,
            ..ForwardingView::default()
        };
        let tables = forwarding.update(at(1), &alone);
        assert_eq!(tables.floods.get(&101).map(|hops| hops.count), copies);
    }
}

#[test]
fn a_changed_short_id_is_reported_with_the_old_one() {
    let mut forwarding = Forwarding::default();
    forwarding.update(at(0), &view());
    let mut renumbered = view();
    renumbered.peers.insert(name(3), ShortId::new(200).unwrap());
    let tables = forwarding.update(at(1), &renumbered);
    assert_eq!(tables.renumbered, [(103, 200)]);
    assert!(tables.peers.contains_key(&200) && !tables.peers.contains_key(&103));
}

/// Returns [`view`] with peer 2 on sleeve.
fn on_sleeve() -> ForwardingView {
    ForwardingView {
        overlays: [(name(2), Overlay::Sleeve)].into(),
        ..view()
    }
}

#[test]
fn a_retained_next_hop_gives_way_to_sleeve_only_after_a_while() {
    let before = Forwarding::default().update(at(0), &view());
    let mut forwarding = Forwarding::adopt(at(0), before.peers.clone());
    let early = forwarding.update(at(1), &on_sleeve());
    assert_eq!((early.peers, early.floods), (before.peers, before.floods));

    let due = forwarding
        .next_deadline()
        .filter(|due| *due < at(3))
        .unwrap_or_default();
    assert_eq!(
        forwarding.update(due, &on_sleeve()),
        Forwarding::default().update(due, &on_sleeve())
    );
    assert_eq!(forwarding.next_deadline(), None);
}

#[test]
fn a_neighbour_on_sleeve_is_reached_through_the_tap() {
    let tables = Forwarding::default().update(at(0), &on_sleeve());
    let hop = NextHop {
        flags: NextHop::USABLE | NextHop::SLEEVE,
        via: 102,
        mtu: 1400,
        ..NextHop::default()
    };
    assert_eq!(tables.peers, [(102, hop), (103, hop)].into());
    assert_eq!(
        tables.senders.keys().copied().collect::<Vec<_>>(),
        [ipv4_mapped([172, 31, 0, 2])],
        "the fast path may work in the other direction first"
    );

    let mut dead = on_sleeve();
    dead.sleeve_paths.insert(
        name(2),
        SleevePath {
            mtu: 1400,
            usable: false,
        },
    );
    assert_eq!(
        Forwarding::default().update(at(0), &dead).peers[&102],
        NextHop::default()
    );

    dead.overlays.clear();
    assert_eq!(
        Forwarding::default().update(at(0), &dead).peers[&102],
        NextHop::default()
    );
}

#[test]
fn a_broadcast_has_one_next_hop_for_sleeve_and_one_for_each_fast_path() {
    let mut view = on_sleeve();
    for n in [4, 5, 6] {
        view.peers.insert(name(n), ShortId::new(100 + n).unwrap());
        view.overlays.insert(name(n), Overlay::Fastdp);
    }
    view.overlays.insert(name(5), Overlay::Sleeve);
    view.floods.insert(name(1), tree(1, &[2, 4, 5, 6]));
    view.floods.insert(name(3), tree(2, &[6]));

    let tables = Forwarding::default().update(at(0), &view);
    let hops = |origin: u32| {
        let entry = &tables.floods[&origin];
        entry.hops[..entry.count as usize].to_vec()
    };
    assert_eq!(hops(101), [FLOOD_SLEEVE, 104, 106]);
    assert_eq!(hops(103), [106]);
    assert_eq!(tables.floods[&103].from, 102);
}

#[test]
fn next_hops_on_sleeve_are_not_retained() {
    let mut forwarding = Forwarding::default();
    let left = forwarding.update(at(0), &on_sleeve()).peers;

    let alone = ForwardingView {
        own_id: 101,
        own_name: Some(name(1)),
        ..ForwardingView::default()
    };
    assert!(
        forwarding.update(at(1), &alone).peers.is_empty(),
        "after the peer has vanished"
    );

    let mut successor = Forwarding::adopt(at(1), left);
    assert!(
        successor.update(at(1), &alone).peers.is_empty(),
        "after this daemon has restarted"
    );
}

/// A restarted daemon may hear of a neighbour from a third peer before it has connected to it.
#[test]
fn a_neighbour_may_send_directly_for_a_while_after_a_relay_has_replaced_it() {
    let inherited = fast_path(3).next_hop(ShortId::new(103).unwrap());
    let mut forwarding = Forwarding::adopt(at(0), [(103, inherited)].into());
    for (seconds, is_accepted) in [(1, true), (10, true), (11, false)] {
        let tables = forwarding.update(at(seconds), &view());
        assert_eq!(tables.peers[&103].via, 102);
        assert_eq!(
            tables.senders.contains_key(&inherited.remote_ip),
            is_accepted,
            "after {seconds} s"
        );
    }
}

#[test]
fn tunnels_tell_peers_at_one_address_apart_and_outlast_the_daemon() {
    let mut view = view();
    for peer in [2, 3] {
        let path = FastPath {
            encrypted: true,
            tunnel: peer as u16,
            ..fast_path(2)
        };
        view.fast_paths.insert(name(peer), path);
        view.routes.insert(name(peer), name(peer));
        view.overlays.insert(name(peer), Overlay::Fastdp);
    }

    view.floods.insert(name(3), tree(3, &[2]));
    let before = Forwarding::default().update(at(0), &view);
    assert_eq!(before.floods[&103].from, 103);
    assert_eq!(before.peers[&103].tunnel, 3);

    let after =
        Forwarding::adopt(at(0), before.peers.clone()).update(at(1), &ForwardingView::default());
    assert_eq!(after.peers, before.peers);
    assert_eq!(
        after.senders[&ipv4_mapped([172, 31, 0, 2])].mark,
        DECRYPTED_MARK
    );
}

/// The mesh routes over a new connection only after both ends have gossiped it, which takes seconds
/// on a busy host.
#[test]
fn a_retained_next_hop_gives_way_to_sleeve_only_once_there_is_a_route() {
    let inherited = fast_path(2).next_hop(ShortId::new(102).unwrap());
    let mut forwarding = Forwarding::adopt(at(0), [(102, inherited)].into());
    let mut view = view();
    view.overlays.insert(name(2), Overlay::Sleeve);
    let routes = std::mem::take(&mut view.routes);

    for seconds in 0..10 {
        assert_eq!(
            forwarding.update(at(seconds), &view).peers[&102],
            inherited,
            "after {seconds} s"
        );
    }

    view.routes = routes;
    forwarding.update(at(10), &view);
    let hop = forwarding.update(at(12), &view).peers[&102];
    assert_eq!(hop.flags, NextHop::USABLE | NextHop::SLEEVE);
}
