//! Tests of topology payloads: examples, captures of Weave Net, and comparison with the general gob
//! encoder.
#![allow(clippy::unwrap_used)]

use std::collections::BTreeSet;

use proptest::prelude::*;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use weave_testkit::capture;
use weave_testkit::damage::damage;
use weave_testkit::vector;

use super::super::gob::{GobValue, MAX_VALUES};
use super::super::message::{MAX_BODY, MeshMessage};
use super::*;

/// Encodes like [`encode_topology`], but with the general encoder.
fn encode_by_values<'a>(peers: impl IntoIterator<Item = &'a PeerSummary>) -> Vec<u8> {
    let mut encoder = Encoder::new();
    for peer in peers {
        encoder.encode(
            &PEER,
            &GobValue::Struct(vec![
                ("NameByte", name_value(peer.name)),
                ("NickName", GobValue::String(peer.nickname.as_str().into())),
                ("UID", GobValue::Uint(peer.uid)),
                ("Version", GobValue::Uint(peer.version)),
                (
                    "ShortID",
                    GobValue::Uint(peer.short_id.map_or(0, |id| id.get().into())),
                ),
                ("HasShortID", GobValue::Bool(peer.short_id.is_some())),
            ]),
        );

        let connections = peer.connections.iter().map(|connection| {
            GobValue::Struct(vec![
                ("NameByte", name_value(connection.name)),
                (
                    "RemoteTCPAddr",
                    GobValue::String(connection.remote_addr.as_str().into()),
                ),
                ("Outbound", GobValue::Bool(connection.outbound)),
                ("Established", GobValue::Bool(connection.established)),
            ])
        });
        encoder.encode(&CONNECTIONS, &GobValue::Slice(connections.collect()));
    }

    encoder.finish()
}

fn name_value(name: PeerName) -> GobValue<'static> {
    GobValue::Bytes(name.to_bytes().to_vec().into())
}

fn name(number: u64) -> PeerName {
    PeerName::from_u64(number).unwrap()
}

fn host1() -> PeerSummary {
    PeerSummary {
        name: name(0x0200_0000_0001),
        nickname: "host1".into(),
        uid: 0x1122_3344_5566_7788,
        version: 7,
        short_id: ShortId::new(0x123),
        connections: vec![ConnectionSummary {
            name: name(0x0200_0000_0002),
            remote_addr: "10.0.0.2:6783".into(),
            outbound: true,
            established: true,
            on_demand: false,
        }],
        addresses: Vec::new(),
        full_mesh_limit: None,
        signature: None,
    }
}

#[test]
fn worked_example() {
    let host2 = PeerSummary {
        name: name(0x0200_0000_0002),
        nickname: "host2".into(),
        uid: 0x99,
        version: 3,
        short_id: ShortId::new(0xabc),
        connections: vec![],
        addresses: Vec::new(),
        full_mesh_limit: None,
        signature: None,
    };

    assert_eq!(
        decode_topology(&vector("topology-one"), &mut 0).unwrap(),
        [host1()]
    );
    assert_eq!(
        decode_topology(&vector("topology-two"), &mut 0).unwrap(),
        [host1(), host2.clone()]
    );

    let ours = encode_topology([&host1(), &host2]);
    assert_eq!(decode_topology(&ours, &mut 0).unwrap(), [host1(), host2]);
    assert_eq!(decode_topology(&[], &mut 0).unwrap(), []);
}

#[test]
fn a_last_summary_without_connections_is_ignored() {
    assert_eq!(
        decode_topology(&vector("topology-foreign"), &mut 0).unwrap(),
        []
    );
    let mut stream = vector("topology-two");
    stream.truncate(stream.len() - 5); // 04 ff88 00 00
    assert_eq!(decode_topology(&stream, &mut 0).unwrap(), [host1()]);
}

/// Encodes data that Weave Net may relay without validation.
fn encode_raw(name: &[u8], connection: &[u8], short_id: u64) -> Vec<u8> {
    let bytes = |name: &[u8]| ("NameByte", GobValue::Bytes(name.to_vec().into()));
    let mut encoder = Encoder::new();
    let fields = vec![
        bytes(name),
        ("ShortID", GobValue::Uint(short_id)),
        ("HasShortID", GobValue::Bool(true)),
    ];
    encoder.encode(&PEER, &GobValue::Struct(fields));
    encoder.encode(
        &CONNECTIONS,
        &GobValue::Slice(vec![GobValue::Struct(vec![bytes(connection)])]),
    );
    encoder.finish()
}

#[test]
fn bad_names_and_short_ids_cost_only_themselves() {
    let good = [1, 2, 3, 4, 5, 6];
    for (peer, connection, short_id, expected, skips) in [
        (&good[..], &good[..], 4095, Some((true, 1)), 0),
        (&good, &good, 4096, Some((false, 1)), 0),
        (&good, &good, 0x1_0000, Some((false, 1)), 0),
        (&good, &[0; 6], 1, Some((true, 0)), 1),
        (&good, &good[1..], 1, Some((true, 0)), 1),
        (&[], &good, 1, None, 1),
        (&[1; 7], &[], 1, None, 2),
    ] {
        let mut skipped = 0;
        let peers = decode_topology(&encode_raw(peer, connection, short_id), &mut skipped).unwrap();
        let found = peers
            .first()
            .map(|p| (p.short_id.is_some(), p.connections.len()));
        assert_eq!((found, skipped), (expected, skips));
    }
}

#[test]
fn other_kinds_are_refused() {
    let mut encoder = Encoder::new();
    encoder.encode(&GobType::Uint, &GobValue::Uint(1));
    encoder.encode(&GobType::Uint, &GobValue::Uint(1));
    assert_eq!(
        decode_topology(&encoder.finish(), &mut 0),
        Err(GobError::WrongType("connections"))
    );
}

/// More connections than a value may contain.
#[test]
fn the_number_of_connections_is_bounded() {
    for count in [MAX_VALUES / 2 - 1, MAX_VALUES / 2] {
        let mut encoder = Encoder::new();
        encoder.encode_with(&PEER, |out| out.push(0));
        encoder.encode_with(&CONNECTIONS, |out| {
            put_uint(out, count as u64);
            for _ in 0..count {
                out.extend([3, 1, 0]);
            }
        });

        let payload = encoder.finish();
        assert_eq!(
            decode_topology(&payload, &mut 0).is_ok(),
            count < MAX_VALUES / 2
        );
    }
}

#[test]
fn three_hundred_peers_in_full_mesh_fit_a_message() {
    let peers: Vec<_> = (1..=300)
        .map(|n| PeerSummary {
            name: name(n),
            connections: (1..=300)
                .filter(|c| *c != n)
                .map(|c| ConnectionSummary {
                    name: name(c),
                    ..host1().connections[0].clone()
                })
                .collect(),
            ..host1()
        })
        .collect();

    let payload = encode_topology(&peers);
    assert!(payload.len() < MAX_BODY);
    assert_eq!(payload, encode_by_values(&peers));
    assert_eq!(decode_topology(&payload, &mut 0).unwrap(), peers);
}

/// All captured messages of Weave Net decode, and their records survive encoding.
#[test]
fn captured_topologies() {
    let mut seen = BTreeSet::new();
    let mut established = 0;

    for pcap in [capture::PLAIN, capture::IPAM] {
        for stream in capture::streams(pcap).values() {
            let (header, flag, bodies) = capture::parts(stream);
            assert_eq!((header, flag), (&b"weave\x01\x02"[..], 0));
            for body in &bodies[1..] {
                let message = MeshMessage::decode(body).unwrap().unwrap();
                let MeshMessage::Gossip(envelope) = message else {
                    continue;
                };
                if envelope.channel != "topology" {
                    continue;
                }

                let mut skipped = 0;
                let peers = decode_topology(&envelope.payload, &mut skipped).unwrap();
                assert_eq!(skipped, 0);
                assert_eq!(
                    decode_topology(&encode_topology(&peers), &mut 0).unwrap(),
                    peers
                );

                for peer in peers {
                    assert_eq!(peer.nickname, format!("host{}", peer.name.to_bytes()[5]));
                    assert!(peer.uid != 0 && peer.short_id.is_some());
                    established += peer.connections.iter().filter(|c| c.established).count();
                    seen.insert(peer.name.to_string());
                }
            }
        }
    }

    assert!(established > 0);
    let names = [
        "7a:00:00:00:00:01",
        "7a:00:00:00:00:02",
        "7a:00:00:00:00:03",
    ];
    assert_eq!(seen, names.map(str::to_owned).into());
}

fn any_name() -> impl Strategy<Value = PeerName> {
    (1..1_u64 << 48).prop_map(name)
}

prop_compose! {
    fn connection()(name in any_name(), remote_addr in "[^\\pC\\p{Zl}\\p{Zp}]{0,20}", outbound: bool, established: bool)
        -> ConnectionSummary
    {
        ConnectionSummary { name, remote_addr, outbound, established, on_demand: false }
    }
}

prop_compose! {
    fn peer()(name in any_name(), nickname in "[^\\pC\\p{Zl}\\p{Zp}]{0,9}", uid: u64, version: u64,
              short_id in prop::option::of(0..4096_u64),
              connections in prop::collection::vec(connection(), 0..5)) -> PeerSummary
    {
        let short_id = short_id.and_then(ShortId::new);
        PeerSummary { name, nickname, uid, version, short_id, connections, addresses: Vec::new(), full_mesh_limit: None, signature: None }
    }
}

proptest! {
    #[test]
    fn topologies_round_trip(peers in prop::collection::vec(peer(), 0..5)) {
        let payload = encode_topology(&peers);
        prop_assert_eq!(&payload, &encode_by_values(&peers));
        prop_assert_eq!(decode_topology(&payload, &mut 0).unwrap(), peers);
    }
}

/// Returns a struct type similar to the expected one: fields are reordered, missing, duplicated,
/// unknown or of another kind.
fn foreign_struct(rng: &mut SmallRng, fields: &[(&'static str, GobType)]) -> GobType {
    static OTHERS: [GobType; 9] = [
        GobType::Bool,
        GobType::Int,
        GobType::Uint,
        GobType::Bytes,
        GobType::String,
        GobType::Slice(&GobType::Uint),
        GobType::Map(&GobType::Uint, &GobType::String),
        PEER,
        CONNECTIONS,
    ];

    let mut fields = fields.to_vec();
    fields.push(("NameByte2", OTHERS[rng.random_range(0..OTHERS.len())]));
    for _ in 0..rng.random_range(0..4) {
        let at = rng.random_range(0..fields.len());
        match rng.random_range(0..8) {
            0 => fields[at].1 = OTHERS[rng.random_range(0..OTHERS.len())],
            1 if fields.len() > 1 => drop(fields.swap_remove(at)),
            2 => fields.push(fields[at]),
            _ => fields.swap(0, at),
        }
    }

    GobType::Struct("", fields.leak())
}

fn put_random(out: &mut Vec<u8>, ty: &GobType, rng: &mut SmallRng) {
    match ty {
        GobType::Bool => out.push(rng.random_range(0..3)),
        GobType::Int | GobType::Uint => {
            put_uint(out, rng.random::<u64>() >> rng.random_range(0..64))
        }
        GobType::Bytes if rng.random_range(0..8) > 0 => {
            out.extend([6, 2, 0, 0, 0, 0, rng.random()])
        }
        GobType::Bytes | GobType::String => {
            let length = rng.random_range(0..9);
            out.push(length);
            out.extend((0..length).map(|_| rng.random_range(b'a'..=0x80)));
        }
        GobType::Slice(element) => {
            let count = rng.random_range(0..4);
            out.push(count);
            for _ in 0..count {
                put_random(out, element, rng);
            }
        }
        GobType::Map(key, element) => {
            let count = rng.random_range(0..3);
            out.push(count);
            for _ in 0..count {
                put_random(out, key, rng);
                put_random(out, element, rng);
            }
        }
        GobType::Struct(_, fields) => {
            let mut delta = 0;
            for (_, ty) in *fields {
                delta += 1;
                if rng.random_range(0..6) > 0 {
                    out.push(delta);
                    put_random(out, ty, rng);
                    delta = 0;
                }
            }
            out.push(0);
        }
    }
}

#[test]
fn foreign_and_damaged_streams_decode_or_fail() {
    let mut rng = SmallRng::seed_from_u64(6783);
    let mut outcomes = BTreeSet::new();
    let mut peers_found = 0;
    let mut skips = 0;

    for _ in 0..3000 {
        let mut encoder = Encoder::new();
        for _ in 0..rng.random_range(1..4) {
            let peer = foreign_struct(&mut rng, &PEER_FIELDS);
            let connection: &GobType =
                Box::leak(Box::new(foreign_struct(&mut rng, &CONNECTION_FIELDS)));
            for _ in 0..rng.random_range(1..3) {
                for (ty, other) in [
                    (&peer, GobType::Uint),
                    (&GobType::Slice(connection), GobType::Slice(&GobType::Uint)),
                ] {
                    let ty = if rng.random_range(0..40) == 0 {
                        &other
                    } else {
                        ty
                    };
                    encoder.encode_with(ty, |out| put_random(out, ty, &mut rng));
                }
            }
        }

        let mut stream = encoder.finish();
        for _ in 0..4 {
            let found = decode_topology(&stream, &mut skips);
            peers_found += found.as_ref().map_or(0, Vec::len);
            outcomes.insert(found.err().map(|error| error.to_string()));
            damage(&mut stream, &mut rng);
        }
    }

    assert!(
        peers_found > 1000 && skips > 1000,
        "{peers_found} peers, {skips} skipped"
    );

    for expected in [
        None,
        Some(GobError::Truncated),
        Some(GobError::Trailing),
        Some(GobError::Field),
        Some(GobError::DuplicateType),
        Some(GobError::WrongType("connections")),
        Some(GobError::WrongType("NameByte")),
        Some(GobError::WrongType("RemoteTCPAddr")),
        Some(GobError::WrongType("Outbound")),
        Some(GobError::WrongType("NickName")),
        Some(GobError::WrongType("ShortID")),
    ] {
        let text = expected.map(|error| error.to_string());
        assert!(outcomes.contains(&text), "{text:?} not among {outcomes:?}");
    }
}
