//! Recorded samples of the key exchange, and of the other messages about paths
//! (tests/data/README.md).
//!
//! TLS can't be replayed. So a bare TLS client sends the recorded greeting, and derives the keys as
//! wire.md 14.2 says.

use std::io::{Read as _, Write as _};
use std::net::Ipv4Addr;

use data_encoding::BASE64;
use rustls::{ClientConnection, NamedGroup};
use serde_json::{Value, json};
use weave_membership::passwords::exchange_proof;
use weave_membership::tls;
use weave_mesh::handshake::DIALECT;
use weave_testkit::sample::Sample;

use super::*;
use crate::message::{CONTROL, Nat, PathMessage, PunchCandidates, PunchStep};
use crate::sleeve::Probe;

/// Host 0, without any of today's code for the exchange.
struct BareTlsInitiator(ClientConnection);

impl BareTlsInitiator {
    fn new() -> Self {
        let mut provider = tls::provider();
        provider
            .kx_groups
            .retain(|group| group.name() == NamedGroup::X25519);
        let config = tls::client_config(&key(0), provider).unwrap();
        Self(ClientConnection::new(Arc::new(config), Ipv4Addr::UNSPECIFIED.into()).unwrap())
    }

    fn flight(&mut self) -> String {
        let mut records = Vec::new();
        while self.0.wants_write() {
            self.0.write_tls(&mut records).unwrap();
        }
        BASE64.encode(&records)
    }

    fn receive(&mut self, flight: &str) -> Vec<u8> {
        let records = BASE64.decode(flight.as_bytes()).unwrap();
        self.0.read_tls(&mut records.as_slice()).unwrap();

        let mut text = vec![
            0;
            self.0
                .process_new_packets()
                .unwrap()
                .plaintext_bytes_to_read()
        ];
        self.0.reader().read_exact(&mut text).unwrap();
        text
    }

    fn export<const N: usize>(&self, label: &str, hosts: [usize; 2]) -> [u8; N] {
        let context = hosts.map(|host| name(host).to_bytes());
        self.0
            .export_keying_material([0; N], label.as_bytes(), Some(context.as_flattened()))
            .unwrap()
    }

    fn session_id(&self, hosts: [usize; 2]) -> PeerName {
        let mut id: [u8; 6] = self.export("EXPORTER-weave-session", hosts);
        id[0] &= 0x7f;
        PeerName::from_bytes(&id).unwrap()
    }
}

#[test]
fn the_recorded_sample_of_the_key_exchange_gives_the_same_keys() {
    let mut sample = Sample::open(&format!("protocol-{}/key-exchange", DIALECT.1));
    let names = ExchangeNames {
        own: name(1),
        peer: name(0),
    };
    let (_, hello) = ExchangeHandshake::initiate(names, &locked(0)).unwrap();
    assert!(
        ExchangeHandshake::respond(names, &locked(1), &sample.recorded("hello", &hello)).is_ok()
    );

    let password = "old".parse().unwrap();
    sample.check_bytes(
        "proof of a password",
        &exchange_proof(&password, &[7; 32]).0,
    );

    let greeting = json!({"from": name(0), "to": name(1), "parameters": parameters(0), "knows_key": true, "proofs": []});
    let mut greeting: Value = sample
        .recorded("greeting", &greeting.to_string())
        .parse()
        .unwrap();

    for (kind, credentials) in [("keys", locked(1)), ("a password", passwords(&["old"]))] {
        let mut peer = BareTlsInitiator::new();
        let (mut responder, reply) =
            ExchangeHandshake::respond(names, &credentials, &peer.flight()).unwrap();
        peer.receive(&reply);

        greeting["proofs"] = json!([exchange_proof(
            &password,
            &peer.export::<32>("EXPORTER-weave-password", [0, 1])
        )]);
        peer.0
            .writer()
            .write_all(greeting.to_string().as_bytes())
            .unwrap();
        let (agreed, accept) = responder
            .accept(&credentials, parameters(1), &peer.flight())
            .unwrap();

        let mut answer: Value = serde_json::from_slice(&peer.receive(&accept)).unwrap();
        // Proofs differ in each handshake.
        answer["proofs"].as_array_mut().unwrap().fill(Value::Null);
        sample.check_json(&format!("answer with {kind}"), &answer);

        assert_eq!(agreed.theirs, parameters(0));
        assert!(agreed.sleeve_key == SessionKey::new(peer.export("EXPORTER-weave-sleeve", [0, 1])));
        assert!(agreed.esp_secret == SessionKey::new(peer.export("EXPORTER-weave-esp", [0, 1])));
        assert_eq!(
            agreed.tag,
            u32::from_be_bytes(peer.export("EXPORTER-weave-tag", [0, 1]))
        );
        assert_eq!(
            agreed.session_ids,
            (peer.session_id([1, 0]), peer.session_id([0, 1]))
        );
    }
}

#[test]
fn the_recorded_sample_of_the_messages_about_paths_is_only_extended() {
    let mut sample = Sample::open(&format!("protocol-{}/paths", DIALECT.1));
    let address = "192.0.2.1:6783".parse().unwrap();
    let flight = |kind| {
        PathMessage::Flight(Flight {
            attempt: Hex([1; 8]),
            kind,
            records: "AAAA".to_owned(),
        })
    };
    let candidates = |step| {
        PathMessage::Candidates(
            step,
            PunchCandidates {
                addresses: vec![address],
                nat: Nat::None,
            },
        )
    };
    let probe = Probe {
        token: 7,
        is_reply: true,
        mtu: 1400,
        tunnels: 5,
        observed: Some(address),
    };

    sample.check_json("control", &CONTROL);
    sample.check_json(
        "flights",
        &[
            FlightKind::Hello,
            FlightKind::Reply,
            FlightKind::Proof,
            FlightKind::Accept,
            FlightKind::Abort,
        ]
        .map(flight),
    );
    sample.check_json(
        "candidates",
        &[PunchStep::Call, PunchStep::Ready, PunchStep::Go].map(candidates),
    );
    sample.check_json(
        "kinds of NAT",
        &[
            Nat::PortPreserving,
            Nat::PortChanging,
            Nat::NoUdp,
            Nat::Hidden,
        ],
    );
    sample.check_json("probe", &PathMessage::Probe(probe));
    sample.check_json(
        "streams",
        &[PathMessage::StreamRequest, PathMessage::StreamTicket(7)],
    );
    sample.check_json("release", &[PathMessage::Idle, PathMessage::Released]);
}
