//! Messages on the TCP control connection after the handshake (wire.md 2.6, 3.5.2, 4.1, 7.4).
//!
//! Each message starts with a one-byte *tag* that gives its kind. `MeshMessage` encodes and decodes
//! them. Gossip, broadcasts and unicasts wrap their payload in a `GossipEnvelope`.

use std::net::IpAddr;

use weave_types::name::PeerName;

use super::gob::{Decoder, Encoder, GobError, GobType, put_bytes, put_uint};
use super::name_claim::NameClaimant;

/// Maximum size of a message body in both directions, in bytes (wire.md 2.6).
pub const MAX_BODY: usize = 10 * 1024 * 1024;

/// Envelope of a gossip message (wire.md 3.5.2).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GossipEnvelope {
    /// Name of the channel.
    pub channel: String,
    /// For gossip, the neighbour that sent the message. For a unicast or broadcast, the peer that
    /// originated it.
    pub source: PeerName,
    /// Payload, opaque to the mesh.
    pub payload: Vec<u8>,
}

impl GossipEnvelope {
    /// Encodes the body of a unicast with this envelope.
    pub(crate) fn encode_unicast(&self, to: PeerName) -> Vec<u8> {
        encode_envelope(UNICAST, Some(to), self)
    }
}

/// Message with its tag (wire.md 2.6).
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MeshMessage {
    /// Tag 0: shows that the sender is alive.
    Heartbeat,
    /// Tag 0 between neighbours with the feature `Gossip`: a heartbeat that describes the sender's
    /// state.
    Checksum {
        /// Clock of the sender, in Unix seconds.
        clock: i64,
        /// Checksum of all its records.
        checksum: u64,
    },
    /// Tag 4: gossip for the receiving neighbour.
    Gossip(GossipEnvelope),
    /// Tag 5: message to one peer.
    Unicast {
        /// Destination.
        to: PeerName,
        envelope: GossipEnvelope,
        /// Whole body as received, for forwarding byte for byte; `None` for messages of this peer.
        raw: Option<Vec<u8>>,
    },
    /// Tag 6: message to all peers, forwarded along the originator's spanning tree.
    Broadcast(GossipEnvelope),
    /// Tag 7: message of an overlay to its remote end.
    OverlayControl {
        /// Index into the list of common overlays.
        index: u8,
        /// Message tag, defined by the overlay.
        tag: u8,
        /// Payload, defined by the overlay.
        data: Vec<u8>,
    },
    /// Tag 17, only between neighbours with the feature `Gossip`: see [`super::reconcile::wire`].
    Reconcile(Vec<u8>),
    /// Tag 16, only to peers with the feature `Instance`: another peer has the recipient's name.
    NameTaken(Box<NameClaimant>),
    /// Tag 18, not sent to Weave Net: proof of the sender's current password.
    Password(PasswordProof),
    /// Tag 19, not sent to Weave Net: proof of the sender's host key, on a connection that was made
    /// with a password.
    Key(String),
    /// Tag 20, only in a partial mesh: the sender does not need the connection.
    Release,
    /// Tag 21: the sender has no password, and refuses the recipient because of this address.
    Stranger(IpAddr),
}

const HEARTBEAT: u8 = 0;
const GOSSIP: u8 = 4;
const UNICAST: u8 = 5;
const BROADCAST: u8 = 6;
const OVERLAY_CONTROL: u8 = 7;
const RECONCILE: u8 = 17;
/// Not part of Weave Net's protocol; Weave Net logs and ignores the message.
const NAME_TAKEN: u8 = 16;
/// Not part of Weave Net's protocol.
const PASSWORD: u8 = 18;
/// Not part of Weave Net's protocol.
const KEY: u8 = 19;
/// Not part of Weave Net's protocol.
const RELEASE: u8 = 20;
/// Not part of Weave Net's protocol; Weave Net logs and ignores the message.
const STRANGER: u8 = 21;

impl MeshMessage {
    /// Decodes a message body (without length, decrypted).
    ///
    /// Returns `None` for messages that must be skipped and counted without closing the connection:
    /// an empty body, an unknown tag (also 1 to 3, used only by releases without overlay
    /// negotiation), overlay control without index or tag, an envelope with an invalid peer name,
    /// an incomplete `NameTaken`, a password proof of the wrong size. An error closes the
    /// connection (wire.md 2.6).
    ///
    /// # Errors
    /// Fails if the gob encoding of a known message is malformed.
    pub fn decode(body: &[u8]) -> Result<Option<Self>, GobError> {
        let Some((tag, payload)) = body.split_first() else {
            return Ok(None);
        };

        Ok(match *tag {
            HEARTBEAT => Some(decode_checksum(payload).unwrap_or(Self::Heartbeat)),
            GOSSIP => decode_envelope(payload, *tag)?.map(|(_, envelope)| Self::Gossip(envelope)),
            BROADCAST => {
                decode_envelope(payload, *tag)?.map(|(_, envelope)| Self::Broadcast(envelope))
            }
            UNICAST => decode_envelope(payload, *tag)?.map(|(to, envelope)| {
                let raw = Some(body.to_vec());
                Self::Unicast { to, envelope, raw }
            }),
            OVERLAY_CONTROL => payload.split_first_chunk().map(|(&[index, tag], data)| {
                let data = data.to_vec();
                Self::OverlayControl { index, tag, data }
            }),
            RECONCILE => Some(Self::Reconcile(payload.to_vec())),
            NAME_TAKEN => {
                NameClaimant::decode(payload)?.map(|holder| Self::NameTaken(Box::new(holder)))
            }
            PASSWORD => payload
                .try_into()
                .ok()
                .map(PasswordProof::from_bytes)
                .map(Self::Password),
            KEY => String::from_utf8(payload.to_vec()).ok().map(Self::Key),
            RELEASE => Some(Self::Release),
            STRANGER => str::from_utf8(payload)
                .ok()
                .and_then(|text| text.parse().ok())
                .map(Self::Stranger),
            _ => None,
        })
    }

    /// Encodes the body: tag and payload, without length. A unicast with `raw` is returned
    /// unchanged.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        match self {
            Self::Heartbeat => vec![HEARTBEAT],
            Self::Checksum { clock, checksum } => [
                [HEARTBEAT].as_slice(),
                &clock.to_be_bytes(),
                &checksum.to_be_bytes(),
            ]
            .concat(),
            Self::Gossip(envelope) => encode_envelope(GOSSIP, None, envelope),
            Self::Unicast { raw: Some(raw), .. } => raw.clone(),
            Self::Unicast { to, envelope, .. } => envelope.encode_unicast(*to),
            Self::Broadcast(envelope) => encode_envelope(BROADCAST, None, envelope),
            Self::OverlayControl { index, tag, data } => {
                [&[OVERLAY_CONTROL, *index, *tag], data.as_slice()].concat()
            }
            Self::Reconcile(payload) => [&[RECONCILE], payload.as_slice()].concat(),
            Self::NameTaken(holder) => [&[NAME_TAKEN], holder.encode().as_slice()].concat(),
            Self::Password(proof) => [&[PASSWORD], proof.as_bytes().as_slice()].concat(),
            Self::Release => vec![RELEASE],
            Self::Stranger(ip) => [&[STRANGER], ip.to_string().as_bytes()].concat(),
            Self::Key(proof) => [&[KEY], proof.as_bytes()].concat(),
        }
    }
}

fn decode_checksum(payload: &[u8]) -> Option<MeshMessage> {
    let (clock, checksum) = payload.split_first_chunk::<8>()?;
    Some(MeshMessage::Checksum {
        clock: i64::from_be_bytes(*clock),
        checksum: u64::from_be_bytes(checksum.try_into().ok()?),
    })
}

/// Returns the destination (or the source if there is none) and the envelope.
fn decode_envelope(
    payload: &[u8],
    tag: u8,
) -> Result<Option<(PeerName, GossipEnvelope)>, GobError> {
    let mut decoder = Decoder::new(payload);
    let channel = decoder.require("channel")?.as_str("channel")?.to_owned();
    let source = decoder.require("source")?.as_uint("source")?;
    let to = if tag == UNICAST {
        decoder.require("destination")?.as_uint("destination")?
    } else {
        source
    };
    let payload = decoder.require("payload")?.as_bytes("payload")?.to_vec();

    let names = PeerName::from_u64(to).zip(PeerName::from_u64(source));
    Ok(names.map(|(to, source)| {
        let envelope = GossipEnvelope {
            channel,
            source,
            payload,
        };
        (to, envelope)
    }))
}

fn encode_envelope(tag: u8, to: Option<PeerName>, envelope: &GossipEnvelope) -> Vec<u8> {
    let mut encoder = Encoder::new();
    encoder.encode_with(&GobType::String, |out| {
        put_bytes(out, envelope.channel.as_bytes())
    });
    for peer in [envelope.source].into_iter().chain(to) {
        encoder.encode_with(&GobType::Uint, |out| put_uint(out, peer.as_u64()));
    }
    encoder.encode_with(&GobType::Bytes, |out| put_bytes(out, &envelope.payload));

    let mut body = encoder.finish();
    body.insert(0, tag);
    body
}

/// Proof that one end of a connection knows a password. The proof is bound to the connection and
/// the direction, so it cannot be forged or replayed without the password.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct PasswordProof([u8; PasswordProof::SIZE]);

impl PasswordProof {
    /// Size of a proof, in bytes.
    pub(crate) const SIZE: usize = 32;

    /// Wraps an HMAC-SHA256 code.
    #[must_use]
    pub fn from_bytes(bytes: [u8; Self::SIZE]) -> Self {
        Self(bytes)
    }

    /// Returns the code as it is sent.
    #[must_use]
    pub fn as_bytes(&self) -> &[u8; Self::SIZE] {
        &self.0
    }
}

/// Omits the bytes, because a logged proof would allow offline guessing of the password.
impl std::fmt::Debug for PasswordProof {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Proof(..)")
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use proptest::prelude::*;
    use weave_testkit::{unhex, vector};

    use super::*;

    fn name(number: u64) -> PeerName {
        PeerName::from_u64(number).unwrap()
    }

    fn envelope(channel: &str) -> GossipEnvelope {
        GossipEnvelope {
            channel: channel.into(),
            source: name(0x0200_0000_0001),
            payload: vec![0xaa, 0xbb],
        }
    }

    fn tagged(tag: u8, payload: &[u8]) -> Vec<u8> {
        [&[tag], payload].concat()
    }

    #[test]
    fn envelopes_equal_those_of_weave_net() {
        let body = tagged(4, &vector("envelope"));
        let gossip = MeshMessage::Gossip(envelope("topology"));
        assert_eq!(MeshMessage::decode(&body).unwrap().unwrap(), gossip);
        assert_eq!(gossip.encode(), body);

        let body = tagged(6, &vector("envelope"));
        let broadcast = MeshMessage::Broadcast(envelope("topology"));
        assert_eq!(MeshMessage::decode(&body).unwrap().unwrap(), broadcast);
        assert_eq!(broadcast.encode(), body);

        let body = tagged(5, &vector("envelope-unicast"));
        let unicast = |raw| MeshMessage::Unicast {
            to: name(0x0200_0000_0002),
            envelope: envelope("IPallocation"),
            raw,
        };
        assert_eq!(
            MeshMessage::decode(&body).unwrap().unwrap(),
            unicast(Some(body.clone()))
        );
        assert_eq!(unicast(None).encode(), body);
    }

    #[test]
    fn a_unicast_is_forwarded_byte_for_byte() {
        // Weave Net ignores and forwards the extra bytes behind the payload.
        let body = [tagged(5, &vector("envelope-unicast")), unhex("03 06 00 07")].concat();
        let unicast = MeshMessage::decode(&body).unwrap().unwrap();
        assert_eq!(unicast.encode(), body);
    }

    #[test]
    fn short_messages() {
        for (hex, message) in [
            ("00", Some(MeshMessage::Heartbeat)),
            (
                "00 0000000000000007 0000000000000009",
                Some(MeshMessage::Checksum {
                    clock: 7,
                    checksum: 9,
                }),
            ),
            (
                "07 01 03 059e",
                Some(MeshMessage::OverlayControl {
                    index: 1,
                    tag: 3,
                    data: vec![0x05, 0x9e],
                }),
            ),
            ("", None),
            ("07", None),
            ("07 01", None),
            ("01", None),
            ("08 0102", None),
            ("ff", None),
            (
                "12 000102030405060708090a0b0c0d0e0f101112131415161718191a1b1c1d1e1f",
                Some(MeshMessage::Password(PasswordProof::from_bytes(
                    std::array::from_fn(|n| n as u8),
                ))),
            ),
            ("12 0001", None),
            // Source zero; source of more than 48 bits; destination zero.
            ("04 030c0000 03060000 030a0000", None),
            ("06 030c0000 0a0600f901000000000000 030a0000", None),
            ("05 030c0000 03060001 03060000 030a0000", None),
        ] {
            let decoded = MeshMessage::decode(&unhex(hex)).unwrap();
            assert_eq!(decoded, message, "{hex}");
            if let Some(message) = decoded {
                assert_eq!(message.encode(), unhex(hex));
            }
        }
    }

    #[test]
    fn malformed_envelopes_are_errors() {
        for (hex, error) in [
            ("04", GobError::Missing("channel")),
            ("04 030c0000 03060001", GobError::Missing("payload")),
            (
                "05 030c0000 03060001 030a0000",
                GobError::WrongType("destination"),
            ),
            (
                "04 030c0000 03040001 030a0000",
                GobError::WrongType("source"),
            ),
            ("04 030c0005", GobError::Truncated),
        ] {
            assert_eq!(MeshMessage::decode(&unhex(hex)), Err(error), "{hex}");
        }
    }

    proptest! {
            #[test]
            fn messages_round_trip(channel in "[^\\pC\\p{Zl}\\p{Zp}]{0,20}", source in 1..1_u64 << 48, to in 1..1_u64 << 48,
                                  payload in prop::collection::vec(any::<u8>(), 0..300), index: u8, tag: u8) {
                let data = payload.clone();
                let envelope = GossipEnvelope { channel, source: name(source), payload };
                for message in [
                    MeshMessage::Gossip(envelope.clone()),
                    MeshMessage::Broadcast(envelope.clone()),
                    MeshMessage::OverlayControl { index, tag, data },
                ] {
                    prop_assert_eq!(MeshMessage::decode(&message.encode()).unwrap(), Some(message));
                }
                let body = MeshMessage::Unicast { to: name(to), envelope: envelope.clone(), raw: None }.encode();
                let back = MeshMessage::Unicast { to: name(to), envelope, raw: Some(body.clone()) };
                prop_assert_eq!(MeshMessage::decode(&body).unwrap(), Some(back));
            }

            #[test]
            fn random_bodies_never_panic(tag in 0..20_u8, bytes in prop::collection::vec(any::<u8>(), 0..100)) {
    #[expect(clippy::let_underscore_must_use, reason = "only a panic is a failure")]
                let _ = MeshMessage::decode(&tagged(tag, &bytes));
            }
        }
}
