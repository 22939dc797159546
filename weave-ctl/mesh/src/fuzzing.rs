//! Bodies of the fuzz targets in `tests/fuzz/`, shared with the unit tests.
//!
//! Each function takes any bytes, must not panic, and checks that a decoded value survives encoding. A new
//! target needs a function here, samples for it in the tests below, and a `[[bin]]` in `tests/fuzz/`.

use super::gob::Decoder;
use super::handshake::Features;
use super::message::Message;
use super::summary::{decode_topology, encode_topology};

/// Decodes any gob stream.
pub fn gob(data: &[u8]) {
    let mut decoder = Decoder::new(data);
    while let Ok(Some(_)) = decoder.next_value() {}
}

/// Decodes a topology payload.
pub fn topology(data: &[u8]) {
    if let Ok(peers) = decode_topology(data) {
        assert_eq!(decode_topology(&encode_topology(&peers)), Ok(peers));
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

/// Decodes a features map.
pub fn features(data: &[u8]) {
    if let Ok(features) = Features::decode(data) {
        assert_eq!(Features::decode(&features.encode()), Ok(features));
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use weave_testkit::capture;
    use weave_testkit::damage::run;
    use weave_testkit::vector;

    use super::super::summary::tests::decoders_agree;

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
            |data| {
                super::topology(data);
                decoders_agree(data);
            },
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
