//! Bodies of the fuzz targets in `tests/fuzz/`, shared with the unit tests.
//!
//! Each function takes any bytes, must not panic, and checks that a decoded value survives encoding. A new
//! target needs a function here, and a line in `tests/fuzz/src/lib.rs`.

use std::time::Duration;

use weave_types::Now;
use weave_types::name::PeerName;

use super::channel::{Channel, ChannelContext, GossipData, Membership, UnicastError};
use super::gob::Decoder;
use super::handshake::Features;
use super::message::{Envelope, Message};
use super::reconcile::Stamp;
use super::reconcile::wire::{Body, List, Packet};
use super::roster::setting::Setting;
use super::roster::token::Token;
use super::roster::{Applicant, Hex, Purpose, Roster, SecretKey, Statement};
use super::summary::{decode_topology, encode_topology};

/// Decodes any gob stream.
pub fn gob(data: &[u8]) {
    let mut decoder = Decoder::new(data);
    while let Ok(Some(_)) = decoder.next_value() {}
}

/// Decodes a topology payload.
pub fn topology(data: &[u8]) {
    if let Ok(peers) = decode_topology(data, &mut 0) {
        assert_eq!(decode_topology(&encode_topology(&peers), &mut 0), Ok(peers));
    }
}

/// Decodes a message body, and the payload of topology gossip.
pub fn message(data: &[u8]) {
    let Ok(Some(message)) = Message::decode(data) else {
        return;
    };
    assert_eq!(Message::decode(&message.encode()), Ok(Some(message.clone())));
    match message {
        Message::Gossip(envelope) | Message::Broadcast(envelope) if envelope.channel == "topology" => {
            topology(&envelope.payload);
        }
        _ => {}
    }
}

/// Returns the recovery key of [`roster`], and three hosts.
fn keys() -> [SecretKey; 4] {
    [0, 1, 2, 3].map(|seed| Hex([seed; 32]).into())
}

fn applicant(number: u8) -> Applicant {
    Applicant {
        name: PeerName::from_bytes(&[2, 0, 0, 0, 0, number])
            .unwrap_or_else(|| unreachable!("it is not zero")),
        nickname: String::new(),
    }
}

/// Reads lines as records of a roster and as a token. No fuzzer finds a signature, so those that are statements are signed first,
/// by the key that their first byte selects. The result must not depend on their order.
pub fn roster(data: &[u8]) {
    static KEYS: std::sync::LazyLock<[SecretKey; 4]> = std::sync::LazyLock::new(keys);
    static FOUNDED: std::sync::LazyLock<Option<Roster>> =
        std::sync::LazyLock::new(|| Roster::found(&KEYS[0], (KEYS[1].public(), applicant(1)), true));
    let (text, Some(founded)) = (String::from_utf8_lossy(data), &*FOUNDED) else {
        return;
    };
    let sign = |line: &str| {
        let statement: Statement = serde_json::from_str(line.get(1..)?).ok()?;
        Some(KEYS[usize::from(line.as_bytes()[0] % 4)].sign(Purpose::Roster, &statement))
    };
    let lines = Vec::from_iter(
        text.lines()
            .take(8)
            .map(|line| sign(line).unwrap_or(line.to_owned())),
    );
    let next = founded.with(lines.iter().map(String::as_str));
    assert_eq!(next, founded.with(lines.iter().rev().map(String::as_str)));
    if let Some(next) = next {
        assert_eq!(Roster::try_from(Vec::from(next.clone())), Ok(next));
    }
    if let Ok(token) = text.parse::<Token>() {
        assert!(token.encode().parse() == Ok(token));
    }
    #[cfg(feature = "transport")]
    drop(serde_json::from_slice::<crate::transport::tls::Hello>(data));
}

/// Returns valid inputs of [`roster`].
#[must_use]
pub fn roster_inputs() -> Vec<Vec<u8>> {
    let [_, first, second, _] = keys().map(|key| key.public());
    let (keeps, hash) = ([first].into(), first.fingerprint());
    let statements = [
        (
            1,
            Statement::Admit {
                key: second,
                host: applicant(2),
                admin: true,
                token: None,
            },
        ),
        (
            1,
            Statement::Revoke {
                key: second,
                keeps: [].into(),
            },
        ),
        (2, Statement::Revoke { key: first, keeps }),
    ];
    let lines = statements.map(|(by, one)| format!("{by}{}\n", serde_json::json!(one)));
    let token = Token {
        network: hash,
        issuer: hash,
        secret: hash,
        addresses: vec!["host1:6783".to_owned()],
        settings: vec![Setting::Port(7000), Setting::Range(None)],
    };
    let hello = format!(r#"{{"join":["{hash}",{}]}}"#, serde_json::json!(applicant(2)));
    vec![lines.concat().into(), token.encode().into(), hello.into()]
}

/// Decodes a features map.
pub fn features(data: &[u8]) {
    if let Ok(features) = Features::decode(data) {
        assert_eq!(Features::decode(&features.encode()), Ok(features));
    }
}

/// Returns valid inputs for [`message`].
#[must_use]
pub fn messages() -> Vec<Vec<u8>> {
    let envelope = Envelope {
        channel: "topology".to_owned(),
        source: PeerName::MIN,
        payload: vec![1],
    };
    let unicast = Message::Unicast {
        to: PeerName::MIN,
        envelope: envelope.clone(),
        raw: None,
    };
    vec![Message::Gossip(envelope).encode(), unicast.encode()]
}

/// Decodes a packet of the reconcile protocol.
pub fn reconcile(data: &[u8]) {
    if let Ok(packet) = Packet::decode(data) {
        assert_eq!(Packet::decode(&packet.encode()), Ok(packet));
    }
}

/// Returns valid inputs for [`reconcile`].
#[must_use]
pub fn reconcile_packets() -> Vec<Vec<u8>> {
    let stamps = || {
        [1, 300, u64::MAX]
            .map(|key| (key, Stamp { version: key, tag: 7 }))
            .into()
    };
    let list = List {
        buckets: 2,
        hashes: Some(vec![1, 2]),
        mask: 3,
        reply: true,
        stamps: stamps(),
    };
    let digest = Body::Digest {
        clock: 1,
        hashes: vec![1, 2],
    };
    let announce = Body::Announce {
        origin: Some(PeerName::MIN),
        stamps: stamps(),
    };
    let bodies = [
        digest,
        Body::List(list),
        Body::Request(stamps()),
        announce,
        Body::Records(vec![1]),
    ];
    let packet = |body| Packet {
        channel: "topology".to_owned(),
        scope: 0,
        body,
    };
    bodies.map(|body| packet(body).encode()).into()
}

/// Passes `data` to a channel in each way in which a peer can, and lets it write what it then knows.
pub fn channel(channel: &mut dyn Channel, data: &[u8]) {
    let (out, from) = (&mut Surroundings, PeerName::MIN);
    let _ = channel.on_gossip(out, data);
    let _ = channel.on_broadcast(out, from, data);
    let _ = channel.on_unicast(out, from, data);
    if let Some(records) = channel.reconcile() {
        records.apply(out, from, data);
        records.records(&mut records.stamps(), usize::MAX);
    }
    if let Some(all) = channel.full_state(out) {
        channel.encode(out.unix_now(), &all);
    }
}

/// Context of a channel in which all peers are known, and all messages vanish.
pub struct Surroundings;

impl ChannelContext for Surroundings {
    fn now(&self) -> Now {
        Duration::from_secs(100)
    }
    fn unix_now(&self) -> i64 {
        1_800_000_000
    }
    fn is_known(&self, _: PeerName) -> bool {
        true
    }
    fn nickname(&self, _: PeerName) -> Option<String> {
        None
    }
    fn active_targets(&self) -> usize {
        0
    }
    fn membership(&self) -> Membership {
        Membership::default()
    }
    fn unicast(&mut self, _: PeerName, _: Vec<u8>) -> Result<(), UnicastError> {
        Ok(())
    }
    fn broadcast(&mut self, _: GossipData) {}
    fn gossip(&mut self, _: GossipData) {}
}

#[cfg(test)]
pub(crate) mod tests {
    use weave_testkit::capture;
    use weave_testkit::damage::run;
    use weave_testkit::vector;

    /// Returns captured message bodies: the features maps, then all other messages.
    fn captured() -> (Vec<Vec<u8>>, Vec<Vec<u8>>) {
        let (mut features, mut messages) = (Vec::new(), Vec::new());
        for stream in capture::streams(capture::IPAM).values() {
            let (_, _, bodies) = capture::parts(stream);
            let mut bodies = bodies.into_iter().map(<[u8]>::to_vec);
            features.extend(bodies.next());
            messages.extend(bodies);
        }
        (features, messages)
    }

    #[test]
    fn gob() {
        run(
            super::gob,
            &["ipam-accepted", "ipam-ring", "db-owned", "dns-two", "features"].map(vector),
        );
    }

    #[test]
    fn topology() {
        run(
            super::topology,
            &["topology-one", "topology-two", "topology-foreign"].map(vector),
        );
    }

    #[test]
    fn message() {
        run(super::message, &captured().1);
    }

    #[test]
    fn features() {
        run(super::features, &captured().0);
    }
}
