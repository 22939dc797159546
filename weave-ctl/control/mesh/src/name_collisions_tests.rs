//! Tests of name collisions, from the view of both peers and of a third one.
#![allow(clippy::unwrap_used)]

use std::collections::BTreeMap;

use weave_types::name::{PeerName, ShortId};

use super::super::ConnId;
use super::super::core::tests::NoChannels;
use super::super::core::{Config, MeshInput};
use super::super::handshake::PeerFeatures;
use super::super::message::MeshMessage;
use super::super::status::NextRetry;
use super::super::targets::ResolvedPeer;
use super::*;

const SHARED: u64 = 0x77;

fn claim(stake: NameStake, since: u64, instance: u64, uid: u64) -> PeerNameClaim {
    PeerNameClaim {
        standing: ClusterStanding::Alone,
        stake,
        since,
        instance,
        uid,
    }
}

fn mesh(name: u64, claim: PeerNameClaim) -> Mesh {
    let mut mesh = Mesh::new(
        Config {
            name: PeerName::from_u64(name).unwrap(),
            nickname: format!("host{}", claim.uid),
            uid: claim.uid,
            short_id: ShortId::new(name).unwrap(),
            port: 6783,
            conn_limit: 0,
            discovery: true,
            seed: claim.uid,
        },
        Now::ZERO,
    );
    mesh.set_claim(claim);
    mesh
}

/// Creates a mesh to which several peers with the same name connect.
fn third() -> Mesh {
    mesh(1, claim(NameStake::Nothing, 0, 0, 1))
}

fn seconds(n: u64) -> Now {
    Duration::from_secs(n)
}

fn address(uid: u64) -> SocketAddr {
    SocketAddr::from(([10, 0, 0, uid as u8], 6783))
}

/// Returns the connection of a peer with the shared name on host `uid`. `claim` is `None` for Weave
/// Net.
fn handshake(conn: u64, uid: u64, claim: Option<PeerNameClaim>, dialled: bool) -> MeshInput {
    let extra = claim.map_or_else(BTreeMap::new, |claim| BTreeMap::from(claim.features()));
    let remote = address(uid);
    MeshInput::HandshakeDone(Box::new(CompletedHandshake {
        is_over_udp: false,
        conn: ConnId(conn),
        outbound: dialled,
        dialled: dialled.then_some(remote),
        remote,
        features: PeerFeatures {
            name: PeerName::from_u64(SHARED).unwrap(),
            nickname: format!("host{uid}"),
            uid,
            conn_id: conn,
            short_id: ShortId::new(uid),
            trusted: false,
            overlays: None,
            extra,
        },
        our_conn_id: 0,
    }))
}

fn accept_peer(mesh: &mut Mesh, at: u64, conn: u64, claim: PeerNameClaim) -> Vec<MeshOutput> {
    let input = handshake(conn, claim.uid, Some(claim), false);
    mesh.handle(seconds(at), 0, input, &mut NoChannels)
}

fn added(outputs: &[MeshOutput]) -> bool {
    outputs
        .iter()
        .any(|o| matches!(o, MeshOutput::Added { .. }))
}

fn gives_up(outputs: &[MeshOutput]) -> bool {
    outputs
        .iter()
        .any(|o| matches!(o, MeshOutput::NameTaken(_)))
}

fn final_message(outputs: &[MeshOutput]) -> Option<MeshMessage> {
    outputs.iter().find_map(|o| match o {
        MeshOutput::SendAndClose { body, .. } => MeshMessage::decode(body).unwrap(),
        _ => None,
    })
}

/// Two clones without a common neighbour learn of each other only through the topology.
#[test]
fn clones_without_common_neighbours_are_detected() {
    for (uid, other, yields) in [(22, 21, true), (21, 22, false)] {
        let mut ours = mesh(SHARED, claim(NameStake::Space, 5, uid, uid));
        let mut outputs = Vec::new();
        for at in 0..15 {
            ours.on_foreign_record(seconds(at), other);
            outputs.extend(ours.handle(seconds(at), 0, MeshInput::Tick, &mut NoChannels));
            assert!(
                at >= 10 || !gives_up(&outputs),
                "{at} s: it may be an earlier process"
            );
        }

        assert_eq!(gives_up(&outputs), yields);
        assert_eq!(ours.collisions(seconds(15)).count(), 1);
    }
}

/// Returns the message about a name collision that was sent on a connection.
fn sent_collision_report(mesh: &mut Mesh, conn: u64) -> Option<MeshMessage> {
    std::iter::from_fn(|| mesh.poll_send(ConnId(conn), 0, &mut NoChannels))
        .filter_map(|body| MeshMessage::decode(&body).unwrap())
        .find(|message| matches!(message, MeshMessage::NameTaken(_)))
}

/// Delivers a message from a neighbour on connection 1, which is created if necessary.
fn deliver(mesh: &mut Mesh, at: u64, message: &MeshMessage) -> Vec<MeshOutput> {
    if mesh.connections_status(seconds(at)).is_empty() {
        let mut input = handshake(1, 9, None, false);
        if let MeshInput::HandshakeDone(handshake) = &mut input {
            handshake.features.name = PeerName::from_u64(9).unwrap();
        }
        mesh.handle(seconds(at), 0, input, &mut NoChannels);
    }

    let input = MeshInput::Received {
        conn: ConnId(1),
        message: message.clone(),
    };
    mesh.handle(seconds(at), 0, input, &mut NoChannels)
}

#[test]
fn one_of_two_colliding_peers_yields_and_both_retry() {
    let older = claim(NameStake::Space, 5, 1, 21);
    let younger = claim(NameStake::Space, 6, 2, 22);
    for (ours, theirs, yields) in [(older, younger, false), (younger, older, true)] {
        // Each peer was given the address of the other one.
        let theirs = PeerNameClaim {
            standing: ClusterStanding::Joining,
            ..theirs
        };
        let mut mesh = mesh(SHARED, ours);
        let direct = ResolvedPeer {
            text: "other".to_owned(),
            addr: address(theirs.uid),
            port_given: true,
        };
        let connect = MeshInput::Connect {
            peers: vec![direct],
            replace: false,
        };
        mesh.handle(Now::ZERO, 0, connect, &mut NoChannels);

        let met = handshake(1, theirs.uid, Some(theirs), true);
        let outputs = mesh.handle(Now::ZERO, 0, met, &mut NoChannels);
        assert_eq!(gives_up(&outputs), yields);
        assert!(!added(&outputs));

        let status = &mesh.connections_status(Now::ZERO)[0];
        assert!(
            status
                .error
                .as_ref()
                .unwrap()
                .to_string()
                .contains("peer names collision")
        );
        assert!(
            matches!(status.retry, Some(NextRetry::In(_))),
            "{:?}",
            status.retry
        );

        let seen: Vec<_> = mesh.collisions(seconds(599)).collect();
        assert_eq!(seen.len(), 1);
        assert_eq!(seen[0].nickname, format!("host{}", theirs.uid));
        assert_eq!(seen[0].address, Some(address(theirs.uid)));
        assert_eq!(mesh.collisions(seconds(600)).count(), 0);
    }
}

#[test]
fn weave_net_and_chosen_names_never_yield() {
    let mut ours = mesh(SHARED, claim(NameStake::Containers, 5, 1, 21));
    let weave_net = || handshake(1, 22, None, false);
    assert!(gives_up(&ours.handle(
        Now::ZERO,
        0,
        weave_net(),
        &mut NoChannels
    )));

    let mut ours = mesh(SHARED, claim(NameStake::Chosen, 5, 1, 21));
    for at in [0, 20, 40] {
        assert!(!gives_up(&ours.handle(
            seconds(at),
            0,
            weave_net(),
            &mut NoChannels
        )));
    }
    let outcome = &ours.collisions(seconds(40)).next().unwrap().outcome;
    assert!(outcome.to_string().contains("--name"), "{outcome}");
}

#[test]
fn a_copied_data_directory_must_be_confirmed() {
    let keeps = claim(NameStake::Space, 5, 1, 21);
    let yields = claim(NameStake::Space, 5, 1, 22);
    let mut ours = mesh(SHARED, yields);
    for (at, gone) in [(0, false), (5, false), (11, true)] {
        assert_eq!(
            gives_up(&accept_peer(&mut ours, at, at + 1, keeps)),
            gone,
            "{at} s"
        );
    }

    let mut ours = mesh(SHARED, yields);
    for at in [0, 100, 200] {
        let outputs = accept_peer(&mut ours, at, at + 1, keeps);
        assert!(!gives_up(&outputs), "{at} s: not the same collision");
    }
}

#[test]
fn a_common_neighbour_informs_both_peers() {
    let first = claim(NameStake::Space, 5, 1, 21);
    let second = claim(NameStake::Nothing, 6, 2, 22);
    for (resident, newcomer) in [(first, second), (second, first)] {
        let mut third = third();
        assert!(added(&accept_peer(&mut third, 0, 1, resident)));

        let outputs = accept_peer(&mut third, 1, 2, newcomer);
        let is_closed = outputs.iter().any(|output| matches!(output, MeshOutput::Close { conn: ConnId(2), reason } if reason.contains("names collision")));
        assert!(!added(&outputs) && is_closed, "{outputs:?}");
        let resident_stays = third.connection_to(PeerName::from_u64(SHARED).unwrap());
        assert_eq!(resident_stays, Some(ConnId(1)), "nobody is kicked out");

        let to_newcomer = final_message(&outputs).unwrap();
        let to_resident = sent_collision_report(&mut third, 1).unwrap();
        for (claim, message) in [(newcomer, to_newcomer), (resident, to_resident)] {
            let mut peer = mesh(SHARED, claim);
            assert!(
                !gives_up(&deliver(&mut peer, 1, &message)),
                "one report is not enough"
            );

            let outputs = deliver(&mut peer, 12, &message);
            assert_eq!(
                gives_up(&outputs),
                claim == newcomer,
                "whoever was there keeps the name"
            );
            let seen = peer.collisions(seconds(12)).next().unwrap();
            let other = if claim == first { second } else { first };
            assert_eq!(seen.address, Some(address(other.uid)));
        }
    }
}

/// The holder of the name sends a heartbeat between two attempts of the newcomer.
#[test]
fn a_newcomer_yields_at_once_to_a_live_peer() {
    let resident = claim(NameStake::Nothing, 5, 1, 21);
    let newcomer = claim(NameStake::Space, 5, 2, 22);
    for sent_heartbeat in [false, true] {
        let mut third = third();
        accept_peer(&mut third, 0, 1, resident);
        accept_peer(&mut third, 1, 2, newcomer);

        if sent_heartbeat {
            let conn = 1;
            let message = MeshMessage::Heartbeat;
            third.handle(
                seconds(2),
                0,
                MeshInput::Received {
                    conn: ConnId(conn),
                    message,
                },
                &mut NoChannels,
            );
        }

        let message = final_message(&accept_peer(&mut third, 3, 3, newcomer)).unwrap();
        let mut peer = mesh(SHARED, newcomer);
        assert_eq!(gives_up(&deliver(&mut peer, 3, &message)), sent_heartbeat);
    }
}

#[test]
fn unrelated_reports_are_ignored() {
    let ours = claim(NameStake::Nothing, 5, 1, 21);
    let mut mesh = mesh(SHARED, ours);
    let holder = |name: u64, claim| {
        MeshMessage::NameTaken(Box::new(NameClaimant {
            name: PeerName::from_u64(name).unwrap(),
            nickname: String::new(),
            address: None,
            claim,
            yields: true,
            alive: false,
        }))
    };

    let other = claim(NameStake::Space, 1, 9, 22);
    for at in [0, 11, 22] {
        assert!(!gives_up(&deliver(
            &mut mesh,
            at,
            &holder(SHARED + 1, other)
        )));
        assert!(
            !gives_up(&deliver(&mut mesh, at, &holder(SHARED, ours))),
            "ourselves"
        );
    }

    assert_eq!(mesh.collisions(seconds(22)).count(), 0);
}

#[test]
fn a_restart_is_not_a_collision() {
    let before = claim(NameStake::Space, 5, 1, 21);
    let after = claim(NameStake::Space, 5, 1, 22);
    let mut third = third();
    assert!(added(&accept_peer(&mut third, 0, 1, before)));
    assert!(added(&accept_peer(&mut third, 1, 2, after)), "restarted");

    // The same process connects a second time; this must not hide the earlier process.
    accept_peer(&mut third, 2, 0, after);
    let again = accept_peer(&mut third, 3, 4, before);
    assert!(
        !added(&again) && final_message(&again).is_some(),
        "{again:?}"
    );
}

#[test]
fn connections_of_weave_net_are_replaced() {
    for (first, second) in [
        (None, Some(claim(NameStake::Space, 5, 1, 22))),
        (Some(claim(NameStake::Space, 5, 1, 21)), None),
    ] {
        let mut third = third();
        for (conn, uid, claim) in [(1, 21, first), (2, 22, second)] {
            let input = handshake(conn, uid, claim, false);
            let outputs = third.handle(Now::ZERO, 0, input, &mut NoChannels);
            assert!(added(&outputs), "{outputs:?}");
        }
    }
}

#[test]
fn the_number_of_remembered_collisions_is_limited() {
    let mut ours = mesh(SHARED, claim(NameStake::Chosen, 5, 1, 1));
    for uid in 2..200 {
        accept_peer(&mut ours, uid, uid, claim(NameStake::Nothing, 9, uid, uid));
    }
    let seen: Vec<_> = ours.collisions(seconds(200)).collect();
    assert_eq!(seen.len(), MAX_COLLISIONS);
    assert!(seen.iter().any(|c| c.nickname == "host199"));
}
