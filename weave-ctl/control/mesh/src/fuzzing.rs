//! Bodies of the fuzz targets in `tests/fuzz/`, shared with the unit tests.
//!
//! Each function takes any bytes, must not panic, and checks that a decoded value survives
//! encoding. A new target needs a function here, and a line in `tests/fuzz/src/lib.rs`.

use std::time::Duration;

use weave_types::Now;
use weave_types::name::PeerName;

use super::channel::{Channel, ChannelContext, GossipData, ReachablePeers, UnicastError};
use super::gob::Decoder;
use super::handshake::PeerFeatures;
use super::message::{GossipEnvelope, MeshMessage};
use super::reconcile::wire::{ReconcileBody, ReconcilePacket, VersionList};
use super::reconcile::{Version, Versions};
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
    let Ok(Some(message)) = MeshMessage::decode(data) else {
        return;
    };

    assert_eq!(
        MeshMessage::decode(&message.encode()),
        Ok(Some(message.clone()))
    );

    match message {
        MeshMessage::Gossip(envelope) | MeshMessage::Broadcast(envelope)
            if envelope.channel == "topology" =>
        {
            topology(&envelope.payload);
        }
        _ => {}
    }
}

/// Decodes a features map.
pub fn features(data: &[u8]) {
    if let Ok(features) = PeerFeatures::decode(data) {
        assert_eq!(PeerFeatures::decode(&features.encode()), Ok(features));
    }
}

/// Returns valid inputs for [`message`].
#[must_use]
pub fn messages() -> Vec<Vec<u8>> {
    let envelope = GossipEnvelope {
        channel: "topology".to_owned(),
        source: PeerName::MIN,
        payload: vec![1],
    };
    let unicast = MeshMessage::Unicast {
        to: PeerName::MIN,
        envelope: envelope.clone(),
        raw: None,
    };
    vec![MeshMessage::Gossip(envelope).encode(), unicast.encode()]
}

/// Decodes a packet of the reconcile protocol.
pub fn reconcile(data: &[u8]) {
    if let Ok(packet) = ReconcilePacket::decode(data) {
        assert_eq!(ReconcilePacket::decode(&packet.encode()), Ok(packet));
    }
}

fn sample_versions() -> Versions {
    [1, 300, u64::MAX]
        .map(|key| {
            (
                key,
                Version {
                    number: key,
                    tag: 7,
                },
            )
        })
        .into()
}

/// Returns valid inputs for [`reconcile`].
#[must_use]
pub fn reconcile_packets() -> Vec<Vec<u8>> {
    let list = VersionList {
        buckets: 2,
        hashes: Some(vec![1, 2]),
        mask: 3,
        reply: true,
        versions: sample_versions(),
    };
    let digest = ReconcileBody::Digest {
        clock: 1,
        hashes: vec![1, 2],
    };
    let announce = ReconcileBody::Announce {
        origin: Some(PeerName::MIN),
        versions: sample_versions(),
    };

    let bodies = [
        digest,
        ReconcileBody::List(list),
        ReconcileBody::Request(sample_versions()),
        announce,
        ReconcileBody::Records(vec![1]),
    ];
    bodies
        .map(|body| {
            ReconcilePacket {
                channel: "topology".to_owned(),
                scope: 0,
                body,
            }
            .encode()
        })
        .into()
}

/// Passes `data` to a channel in each way in which a peer can, and lets it write what it then
/// knows.
pub fn channel(channel: &mut dyn Channel, data: &[u8]) {
    let out = &mut FuzzingContext;
    let from = PeerName::MIN;
    #[expect(clippy::let_underscore_must_use, reason = "only a panic is a failure")]
    let _ = channel.on_gossip(out, data);
    #[expect(clippy::let_underscore_must_use, reason = "only a panic is a failure")]
    let _ = channel.on_broadcast(out, from, data);
    #[expect(clippy::let_underscore_must_use, reason = "only a panic is a failure")]
    let _ = channel.on_unicast(out, from, data);

    if let Some(records) = channel.reconcile() {
        records.apply(out, from, data);
        records.records(&mut records.versions(), usize::MAX);
    }
    if let Some(all) = channel.full_state(out) {
        channel.encode(out.unix_now(), &all);
    }
}

/// Context of a channel in which all peers are known, and all messages vanish.
pub struct FuzzingContext;

impl ChannelContext for FuzzingContext {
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
    fn membership(&self) -> ReachablePeers {
        ReachablePeers::default()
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
        let mut features = Vec::new();
        let mut messages = Vec::new();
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
            &[
                "ipam-accepted",
                "ipam-ring",
                "db-owned",
                "dns-two",
                "features",
            ]
            .map(vector),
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
