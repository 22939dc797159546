//! Simulation of a peer that receives invalid and contradictory input: its state must remain
//! consistent and small.
#![allow(clippy::unwrap_used, clippy::expect_used)]

use std::collections::BTreeMap;

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use weave_mesh::ConnId;
use weave_mesh::core::{CompletedHandshake, MeshInput};
use weave_mesh::handshake::PeerFeatures;
use weave_mesh::message::{GossipEnvelope, MeshMessage};
use weave_mesh::summary::{ConnectionSummary, PeerSummary, encode_topology};
use weave_mesh::targets::ResolvedPeer;
use weave_sim::test_channel::{TestChannel, TestChannels};
use weave_sim::{MeshWorld, Settings, address, name};
use weave_types::Now;
use weave_types::connection::ConnectionError;
use weave_types::name::ShortId;

fn forged_connection(rng: &mut SmallRng) -> ConnectionSummary {
    ConnectionSummary {
        name: name(rng.random_range(0..20)),
        remote_addr: ["", "10.0.0.3:6783", "[::1]:1", "nonsense", "10.0.0.1:6783"]
            [rng.random_range(0..5)]
        .to_owned(),
        outbound: rng.random(),
        established: rng.random(),
        on_demand: false,
    }
}

fn forged_summary(rng: &mut SmallRng) -> PeerSummary {
    let links = rng.random_range(0..12);

    PeerSummary {
        name: name(rng.random_range(0..20)),
        nickname: "n".repeat(rng.random_range(0..400)),
        uid: rng.random_range(0..3),
        version: if rng.random_range(0..9) == 0 {
            u64::MAX
        } else {
            rng.random_range(0..5)
        },
        short_id: ShortId::new(rng.random_range(0..8)),
        connections: (0..links).map(|_| forged_connection(rng)).collect(),
        addresses: Vec::new(),
        full_mesh_limit: None,
        signature: None,
    }
}

fn forged_message(rng: &mut SmallRng) -> MeshMessage {
    let summaries: Vec<PeerSummary> = (0..rng.random_range(0..4))
        .map(|_| forged_summary(rng))
        .collect();
    let mut payload = encode_topology(&summaries);
    if rng.random_range(0..20) == 0 {
        payload.truncate(rng.random_range(0..=payload.len()));
    }

    let channel = ["topology", "toy", "x", "y"][rng.random_range(0..4)].to_owned();
    let envelope = GossipEnvelope {
        channel,
        source: name(rng.random_range(0..20)),
        payload,
    };

    match rng.random_range(0..5) {
        0 => MeshMessage::Unicast {
            to: name(rng.random_range(0..20)),
            envelope,
            raw: None,
        },
        1 => MeshMessage::Broadcast(envelope),
        2 => MeshMessage::Heartbeat,
        _ => MeshMessage::Gossip(envelope),
    }
}

fn forged_input(rng: &mut SmallRng) -> MeshInput {
    let conn = ConnId(rng.random_range(0..12));
    let target = address(rng.random_range(0..20));

    match rng.random_range(0..14) {
        0 | 1 => MeshInput::HandshakeDone(Box::new(CompletedHandshake {
            is_over_udp: false,
            conn,
            outbound: rng.random(),
            dialled: rng.random::<bool>().then_some(target),
            remote: target,
            features: PeerFeatures {
                name: name(rng.random_range(0..20)),
                nickname: "n".repeat(rng.random_range(0..400)),
                uid: rng.random_range(0..3),
                conn_id: rng.random_range(0..4),
                short_id: ShortId::new(rng.random_range(0..8)),
                trusted: false,
                overlays: None,
                extra: BTreeMap::new(),
            },
            our_conn_id: rng.random_range(0..4),
        })),
        2 => MeshInput::Closed {
            conn,
            error: ConnectionError::other("closed"),
        },
        3 => MeshInput::DialFailed {
            target,
            error: ConnectionError::other("failed"),
            connected: rng.random(),
        },
        4 => MeshInput::Established { conn },
        5 => {
            let peers = vec![ResolvedPeer {
                text: target.to_string(),
                addr: target,
                port_given: rng.random(),
            }];
            if rng.random() {
                MeshInput::Connect {
                    peers,
                    replace: rng.random(),
                }
            } else {
                MeshInput::Tick
            }
        }
        6 => MeshInput::Send {
            conn,
            message: MeshMessage::OverlayControl {
                index: 0,
                tag: 0,
                data: Vec::new(),
            },
        },
        _ => MeshInput::Received {
            conn,
            message: forged_message(rng),
        },
    }
}

/// Checks conditions that must hold after every input.
fn check_consistent(world: &mut MeshWorld<TestChannels>) {
    let mesh = &mut world.nodes[0].mesh;
    let own = mesh.own().unwrap().clone();
    assert_eq!((own.name, own.nickname.as_str()), (name(0), "host0"));

    let linked: Vec<_> = own.connections.iter().map(|c| c.name).collect();
    let status = mesh.connections_status(world.now);
    let mut connected: Vec<_> = status
        .iter()
        .filter_map(|s| s.remote.as_ref())
        .map(|r| r.0)
        .collect();
    connected.sort_unstable();
    assert_eq!(
        linked, connected,
        "the peer's own entry must contain exactly its connections"
    );
    assert!(
        linked
            .iter()
            .all(|n| mesh.connection_to(*n).is_some() && mesh.peer(*n).is_some())
    );

    for id in (0..8).filter_map(ShortId::new) {
        let claimants = mesh
            .peers()
            .filter(|p| p.short_id == Some(id))
            .map(|p| p.name);
        let far = |name| name != own.name && mesh.connection_to(name).is_none();
        assert_eq!(
            mesh.short_id_owner(id),
            claimants.min_by_key(|name| (far(*name), *name)),
            "a short ID must belong to the lowest peer name that claims it, with direct neighbours first"
        );
    }

    assert!(
        mesh.next_deadline().is_some_and(|at| at > world.now),
        "an expired timer was not handled"
    );
    assert!(
        mesh.peers()
            .all(|p| p.nickname.len() <= 256 && p.connections.iter().all(|c| c.name != p.name))
    );
}

#[test]
fn false_input_does_not_corrupt_the_state() {
    for seed in 0..60 {
        let settings = Settings {
            seed,
            peers: 1,
            discovery: true,
            conn_limit: (seed % 3) as usize * 3,
            same_short_id: true,
        };
        let mut world = MeshWorld::new(settings, |_| TestChannels {
            test_channel: Some(TestChannel::default()),
        });
        let mut rng = SmallRng::seed_from_u64(seed);

        for _ in 0..400 {
            world.now += Now::from_millis([0, 1, 50, 700, 3000][rng.random_range(0..5)]);
            let input = forged_input(&mut rng);
            let unix_time = world.unix_time(0);
            let node = &mut world.nodes[0].process;
            node.mesh.handle(world.now, unix_time, input, &mut node.app);

            if rng.random() {
                let conn = ConnId(rng.random_range(0..12));
                while node
                    .mesh
                    .poll_send(conn, unix_time, &mut node.app)
                    .is_some()
                {}
            }

            node.mesh
                .handle(world.now, unix_time, MeshInput::Tick, &mut node.app);
            check_consistent(&mut world);
        }
    }
}
