//! Encoding of the IPAM messages between allocators (control.md 1.6, 1.9).
//!
//! `IpamStateMessage` is the payload of gossip and broadcasts, and `IpamUnicast` is a message to
//! one peer. Both use Go's gob encoding, as Weave Net does.

use std::collections::BTreeMap;

use weave_mesh::gob::{
    Decoder, GobError, GobType, GobValue, StructEncoder, encode, put_bytes, put_uint,
};
use weave_types::address::Range;
use weave_types::name::PeerName;

use super::paxos::{AcceptedValue, MAX_NODES, NodeId, Nodes, Proposal, VoterClaims};
use super::ring::{AddressRingEntry, MAX_ENTRIES, Ring};

/// Maximum number of nicknames accepted from one message, and stored.
pub(crate) const MAX_NICKNAMES: usize = 1 << 14;
/// Maximum length of a nickname, in bytes.
pub(crate) const MAX_NICKNAME: usize = 1024;

/// State of a peer: payload of gossip and broadcasts.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct IpamStateMessage {
    /// Nicknames of the peers that the sender knows.
    pub nicknames: BTreeMap<PeerName, String>,
    /// State of the vote: present, possibly empty, if the sender votes and has no ring.
    pub paxos: Option<Nodes>,
    pub ring: Option<Ring>,
}

/// Message to one peer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum IpamUnicast {
    /// Request for free space in the range.
    SpaceRequest(Range),
    /// Request for this number of free addresses in the range. Weave Net ignores the number, and
    /// reads the message as a [`Self::SpaceRequest`].
    BlockRequest(Range, u32),
    /// State of the sender.
    RingUpdate(IpamStateMessage),
    /// Refusal: the sender has no free space in the range.
    SpaceDenied(Range),
    /// Signed delegation of addresses to the receiver. It is only sent in clusters with host keys,
    /// because Weave Net hangs when it receives an unknown kind of message.
    Delegation(Vec<u8>),
}

/// Error for a payload that cannot be decoded.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum MessageError {
    /// Invalid gob value.
    #[error(transparent)]
    Gob(#[from] GobError),
    /// Number that is not a valid address, version, count or peer name.
    #[error("IPallocation: {0} is out of range")]
    OutOfRange(&'static str),
    /// Ring with more than `MAX_ENTRIES` entries or seeds.
    #[error("IPallocation: too many {0}")]
    TooMany(&'static str),
    /// Unknown or missing kind of message.
    #[error("IPallocation: unknown kind of unicast")]
    UnknownKind,
}

static RANGE: GobType =
    GobType::Struct("Range", &[("Start", GobType::Uint), ("End", GobType::Uint)]);
const NODE_FIELDS: &[(&str, GobType)] = &[("Name", GobType::Uint), ("UID", GobType::Uint)];
static NODE: GobType = GobType::Struct("", NODE_FIELDS);
const PROPOSAL: GobType = GobType::Struct(
    "ProposalID",
    &[
        ("Round", GobType::Uint),
        ("Proposer", GobType::Struct("", NODE_FIELDS)),
    ],
);
const ACCEPTED_VALUE: GobType = GobType::Struct(
    "AcceptedValue",
    &[
        ("Value", GobType::Slice(&GobType::Uint)),
        ("Origin", PROPOSAL),
    ],
);
static CLAIMS: GobType = GobType::Struct(
    "",
    &[
        ("Promise", PROPOSAL),
        ("Accepted", PROPOSAL),
        ("AcceptedVal", ACCEPTED_VALUE),
    ],
);
static ENTRY: GobType = GobType::Struct(
    "",
    &[
        ("Token", GobType::Uint),
        ("Peer", GobType::Uint),
        ("Version", GobType::Uint),
        ("Free", GobType::Uint),
    ],
);
const RING: GobType = GobType::Struct(
    "Ring",
    &[
        ("Start", GobType::Uint),
        ("End", GobType::Uint),
        ("Peer", GobType::Uint),
        ("Entries", GobType::Slice(&ENTRY)),
        ("Seeds", GobType::Slice(&GobType::Uint)),
    ],
);
static STATE: GobType = GobType::Struct(
    "gossipState",
    &[
        ("Now", GobType::Int),
        ("Nicknames", GobType::Map(&GobType::Uint, &GobType::String)),
        ("Paxos", GobType::Map(&NODE, &CLAIMS)),
        ("Ring", RING),
    ],
);

impl IpamStateMessage {
    /// Encodes the state as gossip or broadcast. `unix_now` is in seconds.
    #[must_use]
    pub fn encode(&self, unix_now: i64) -> Vec<u8> {
        encode(&STATE, |out| {
            StructEncoder::new(out)
                .int(unix_now)
                .map(Some(self.nicknames.iter()), put_nickname)
                .map(self.paxos.as_ref().map(Nodes::iter), put_vote)
                .child(self.ring.as_ref(), put_ring)
                .end()
        })
    }

    /// Decodes a state like [`IpamStateMessage::decode`], together with the sender's clock (Unix
    /// time in seconds).
    pub(crate) fn decode_with_clock(payload: &[u8]) -> Result<(Self, i64), MessageError> {
        let value = Decoder::new(payload).require("IPallocation state")?;
        Ok((Self::from_value(&value)?, value.int("Now")?))
    }

    /// Decodes a state. Skips invalid nicknames and voters; fails on an invalid ring.
    ///
    /// # Errors
    /// Fails if the payload is not the gob encoding of a state, or its ring cannot be decoded.
    pub fn decode(payload: &[u8]) -> Result<Self, MessageError> {
        Self::decode_with_clock(payload).map(|(state, _)| state)
    }

    fn from_value(value: &GobValue<'_>) -> Result<Self, MessageError> {
        let mut state = Self::default();
        for (name, nickname) in value.map("Nicknames")?.unwrap_or_default() {
            let nickname = nickname.as_str("Nicknames")?;
            let Some(name) = PeerName::from_u64(name.as_uint("Nicknames")?) else {
                continue;
            };
            if state.nicknames.len() < MAX_NICKNAMES && nickname.len() <= MAX_NICKNAME {
                state.nicknames.insert(name, nickname.to_owned());
            }
        }

        if let Some(nodes) = value.map("Paxos")? {
            let mut known = Nodes::new();
            for (node, claims) in nodes {
                if known.len() < MAX_NODES
                    && let Some(node) = decode_node(node)?
                    && let Some(claims) = decode_claims(claims)?
                {
                    known.insert(node, claims);
                }
            }
            state.paxos = Some(known);
        }

        state.ring = value.get("Ring")?.map(decode_ring).transpose()?;
        Ok(state)
    }
}

impl IpamUnicast {
    /// Encodes the message. `unix_now` is in seconds.
    #[must_use]
    pub(crate) fn encode(&self, unix_now: i64) -> Vec<u8> {
        let (kind, rest) = match self {
            Self::SpaceRequest(range) => (0, encode_range(*range)),
            Self::BlockRequest(range, count) => (
                0,
                [&encode_range(*range), &count.to_be_bytes()[..]].concat(),
            ),
            Self::RingUpdate(state) => (1, state.encode(unix_now)),
            Self::SpaceDenied(range) => (2, encode_range(*range)),
            Self::Delegation(line) => (3, line.clone()),
        };
        [&[kind], rest.as_slice()].concat()
    }

    /// Decodes a message.
    pub(crate) fn decode(payload: &[u8]) -> Result<Self, MessageError> {
        let (kind, rest) = payload.split_first().ok_or(MessageError::UnknownKind)?;
        match kind {
            0 => Ok(match decode_range(rest)? {
                (range, &[a, b, c, d]) => {
                    Self::BlockRequest(range, u32::from_be_bytes([a, b, c, d]))
                }
                (range, _) => Self::SpaceRequest(range),
            }),
            1 => Ok(Self::RingUpdate(IpamStateMessage::decode(rest)?)),
            2 => Ok(Self::SpaceDenied(decode_range(rest)?.0)),
            3 => Ok(Self::Delegation(rest.to_vec())),
            _ => Err(MessageError::UnknownKind),
        }
    }
}

/// Encodes a ring alone, as the state file of Weave Net contains it (wire.md 10.3).
#[must_use]
pub fn encode_ring(ring: &Ring) -> Vec<u8> {
    encode(&RING, |out| put_ring(StructEncoder::new(out), ring).end())
}

fn encode_range(range: Range) -> Vec<u8> {
    encode(&RANGE, |out| {
        put_range(StructEncoder::new(out), range).end()
    })
}

fn put_range(fields: StructEncoder<'_>, range: Range) -> StructEncoder<'_> {
    fields.uint(range.start.into()).uint(range.end.into())
}

fn put_name(out: &mut Vec<u8>, name: &PeerName) {
    put_uint(out, name.as_u64());
}

fn put_nickname(out: &mut Vec<u8>, (peer, nickname): (&PeerName, &String)) {
    put_name(out, peer);
    put_bytes(out, nickname.as_bytes());
}

fn put_vote(out: &mut Vec<u8>, (node, claims): (&NodeId, &VoterClaims)) {
    put_node(StructEncoder::new(out), node).end();
    put_claims(StructEncoder::new(out), claims).end();
}

fn put_node<'o>(fields: StructEncoder<'o>, node: &NodeId) -> StructEncoder<'o> {
    fields.uint(node.name.as_u64()).uint(node.uid)
}

/// Writes a field with a proposal. A missing proposal is written as an empty struct, because Go
/// encodes struct fields even if they are zero.
fn put_proposal<'o>(fields: StructEncoder<'o>, proposal: Option<&Proposal>) -> StructEncoder<'o> {
    fields.child(Some(proposal), |fields, proposal| match proposal {
        Some(proposal) => fields
            .uint(proposal.round)
            .child(Some(&proposal.proposer), put_node),
        None => fields.uint(0).child(Some(()), |nobody, ()| nobody),
    })
}

fn put_claims<'o>(fields: StructEncoder<'o>, claims: &VoterClaims) -> StructEncoder<'o> {
    let accepted = claims.accepted.as_ref();
    let fields = put_proposal(fields, claims.promise.as_ref());
    put_proposal(fields, accepted.map(|a| &a.proposal)).child(Some(accepted), |fields, accepted| {
        let names = accepted.map_or(&[][..], |a| &a.value);
        put_proposal(
            fields.slice(names.iter(), put_name),
            accepted.map(|a| &a.origin),
        )
    })
}

fn put_entry(out: &mut Vec<u8>, entry: &AddressRingEntry) {
    StructEncoder::new(out)
        .uint(entry.token.into())
        .uint(entry.peer.as_u64())
        .uint(entry.version.into())
        .uint(entry.free.into())
        .end();
}

fn put_ring<'o>(fields: StructEncoder<'o>, ring: &Ring) -> StructEncoder<'o> {
    put_range(fields, ring.range)
        .uint(ring.peer.as_u64())
        .slice(ring.entries.iter(), put_entry)
        .slice(ring.seeds.iter(), put_name)
}

fn uint32(value: &GobValue<'_>, field: &'static str) -> Result<u32, MessageError> {
    u32::try_from(value.uint(field)?).map_err(|_| MessageError::OutOfRange(field))
}

/// Returns the range, and the bytes that follow it.
fn decode_range(payload: &[u8]) -> Result<(Range, &[u8]), MessageError> {
    let mut decoder = Decoder::new(payload);
    let value = decoder.require("IPallocation range")?;
    Ok((fields_to_range(&value)?, decoder.rest()))
}

fn fields_to_range(value: &GobValue<'_>) -> Result<Range, MessageError> {
    let start = uint32(value, "Start")?;
    let end = uint32(value, "End")?;
    if start > end {
        return Err(MessageError::OutOfRange("Start"));
    }
    Ok(Range { start, end })
}

/// Returns `None` if the peer name is invalid.
fn decode_node(value: &GobValue<'_>) -> Result<Option<NodeId>, MessageError> {
    let uid = value.uint("UID")?;
    Ok(PeerName::from_u64(value.uint("Name")?).map(|name| NodeId { name, uid }))
}

/// Decodes a proposal. The inner result is `Ok(None)` for round 0 (no proposal), and an error if
/// the proposer is invalid.
fn decode_proposal(
    value: &GobValue<'_>,
    field: &'static str,
) -> Result<Result<Option<Proposal>, ()>, MessageError> {
    let value = value.child(field)?;
    let round = value.uint("Round")?;
    let proposer = decode_node(value.child("Proposer")?)?;
    Ok(match (round, proposer) {
        (0, _) => Ok(None),
        (_, Some(proposer)) => Ok(Some(Proposal { round, proposer })),
        (_, None) => Err(()),
    })
}

/// Returns `None` for inconsistent claims.
fn decode_claims(value: &GobValue<'_>) -> Result<Option<VoterClaims>, MessageError> {
    let promise = decode_proposal(value, "Promise")?;
    let accepted = decode_proposal(value, "Accepted")?;
    let chosen = value.child("AcceptedVal")?;
    let origin = decode_proposal(chosen, "Origin")?;
    let names = chosen.slice("Value")?;
    let (Ok(promise), Ok(accepted), Ok(origin)) = (promise, accepted, origin) else {
        return Ok(None);
    };

    let Some(proposal) = accepted else {
        let accepted = None;
        return Ok(Some(VoterClaims { promise, accepted }));
    };

    let (Some(origin), Ok(value)) = (origin, decode_names(names, "Value")) else {
        return Ok(None);
    };
    if value.len() > MAX_NODES {
        return Ok(None);
    }

    let accepted = Some(AcceptedValue {
        proposal,
        value,
        origin,
    });
    Ok(Some(VoterClaims { promise, accepted }))
}

fn decode_names(
    values: &[GobValue<'_>],
    field: &'static str,
) -> Result<Vec<PeerName>, MessageError> {
    values
        .iter()
        .map(|value| {
            PeerName::from_u64(value.as_uint(field)?).ok_or(MessageError::OutOfRange(field))
        })
        .collect()
}

fn decode_peer(value: &GobValue<'_>) -> Result<PeerName, MessageError> {
    PeerName::from_u64(value.uint("Peer")?).ok_or(MessageError::OutOfRange("Peer"))
}

fn decode_entry(value: &GobValue<'_>) -> Result<AddressRingEntry, MessageError> {
    Ok(AddressRingEntry {
        token: uint32(value, "Token")?,
        peer: decode_peer(value)?,
        version: uint32(value, "Version")?,
        free: uint32(value, "Free")?,
        lease_server: None,
    })
}

/// Decodes a ring from a gob value, as used in messages and in Weave Net's data file. Does not
/// check the ring's invariants.
///
/// # Errors
/// Fails if a field has the wrong type or is out of range, or if there are too many entries or
/// seeds.
pub fn decode_ring(value: &GobValue<'_>) -> Result<Ring, MessageError> {
    let entries = value.slice("Entries")?;
    let seeds = value.slice("Seeds")?;
    if entries.len() > MAX_ENTRIES {
        return Err(MessageError::TooMany("ring entries"));
    }
    if seeds.len() > MAX_ENTRIES {
        return Err(MessageError::TooMany("seeds"));
    }

    Ok(Ring {
        range: fields_to_range(value)?,
        peer: decode_peer(value)?,
        entries: entries.iter().map(decode_entry).collect::<Result<_, _>>()?,
        seeds: decode_names(seeds, "Seeds")?,
    })
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use proptest::prelude::*;
    use weave_testkit::vector;

    use super::*;

    fn peer(number: u64) -> PeerName {
        PeerName::from_u64(number).unwrap()
    }

    fn named_one() -> IpamStateMessage {
        IpamStateMessage {
            nicknames: BTreeMap::from([(peer(1), "one".to_owned())]),
            ..IpamStateMessage::default()
        }
    }

    fn proposal(uid: u64) -> Proposal {
        let proposer = NodeId { name: peer(1), uid };
        Proposal { round: 1, proposer }
    }

    fn entry(token: u32, peer: PeerName) -> AddressRingEntry {
        AddressRingEntry {
            token,
            peer,
            version: 0,
            free: 524_288,
            lease_server: None,
        }
    }

    /// Returns a vote with one voter, which has promised its own proposal and may have accepted a
    /// `value`.
    fn promised(uid: u64, value: Option<Vec<PeerName>>) -> Nodes {
        let own = proposal(uid);
        let accepted = value.map(|value| AcceptedValue {
            proposal: own,
            value,
            origin: own,
        });
        let promise = Some(own);

        Nodes::from([(own.proposer, VoterClaims { promise, accepted })])
    }

    fn with_paxos(paxos: Option<Nodes>) -> IpamStateMessage {
        IpamStateMessage {
            paxos,
            ..named_one()
        }
    }

    /// Returns the gob value of an encoded state as text.
    fn gob_text(bytes: &[u8]) -> String {
        format!("{:?}", Decoder::new(bytes).require("state").unwrap())
    }

    /// Returns the example states from the specification (control.md A.1).
    fn states() -> Vec<(&'static str, IpamStateMessage)> {
        let other = peer(0x8a3e_3e3e_3e3e);
        let ring = Ring {
            range: Range {
                start: 0x0a20_0000,
                end: 0x0a30_0000,
            },
            peer: peer(1),
            entries: vec![entry(0x0a20_0000, peer(1)), entry(0x0a28_0000, other)],
            seeds: vec![peer(1), other],
        };
        let with_ring = IpamStateMessage {
            ring: Some(ring),
            ..named_one()
        };

        vec![
            ("ipam-ring", with_ring),
            (
                "ipam-proposed",
                with_paxos(Some(promised(0x1122_3344_5566_7788, None))),
            ),
            (
                "ipam-accepted",
                with_paxos(Some(promised(5, Some(vec![peer(1)])))),
            ),
            ("ipam-empty-paxos", with_paxos(Some(Nodes::new()))),
            ("ipam-observer", with_paxos(None)),
        ]
    }

    #[test]
    fn states_of_the_specification() {
        for (name, state) in states() {
            assert_eq!(
                IpamStateMessage::decode(&vector(name)).as_ref(),
                Ok(&state),
                "{name}"
            );

            // The encoding contains the same values as Weave Net's, and omits the same ones.
            let ours = state.encode(1_600_000_000);
            let theirs = vector(name);
            assert_eq!(gob_text(&ours), gob_text(&theirs), "{name}");
        }
    }

    #[test]
    fn ranges_of_the_specification() {
        let range = Range {
            start: 0x0a20_0000,
            end: 0x0a30_0000,
        };

        for (kind, message) in [
            (0, IpamUnicast::SpaceRequest(range)),
            (2, IpamUnicast::SpaceDenied(range)),
        ] {
            let theirs = [&[kind], vector("ipam-range").as_slice()].concat();
            assert_eq!(IpamUnicast::decode(&theirs).as_ref(), Ok(&message));
            assert_eq!(IpamUnicast::decode(&message.encode(0)), Ok(message));
        }
    }

    #[test]
    fn unknown_kinds() {
        assert_eq!(IpamUnicast::decode(&[]), Err(MessageError::UnknownKind));
        assert_eq!(
            IpamUnicast::decode(&[4, 1, 2]),
            Err(MessageError::UnknownKind)
        );
        assert!(IpamUnicast::decode(&[0]).is_err());
    }

    #[test]
    fn nonsense_is_refused_or_left_out() {
        let mut strange = states().remove(0).1;
        strange
            .nicknames
            .insert(peer(2), "x".repeat(MAX_NICKNAME + 1));
        let decoded = IpamStateMessage::decode(&strange.encode(0)).unwrap();
        assert_eq!(decoded.nicknames, named_one().nicknames);

        let backwards = encode_range(Range { start: 5, end: 4 });
        assert_eq!(
            decode_range(&backwards),
            Err(MessageError::OutOfRange("Start"))
        );

        let wide = encode(&RANGE, |out| {
            StructEncoder::new(out).uint(0).uint(1 << 32).end()
        });
        assert_eq!(decode_range(&wide), Err(MessageError::OutOfRange("End")));
    }

    proptest! {
            #[test]
            fn damaged_messages_never_panic(which in 0..5usize, at in any::<prop::sample::Index>(), byte in any::<u8>()) {
                let (name, _) = states().remove(which);
                let mut bytes = vector(name);
                let at = at.index(bytes.len());
                bytes[at] = byte;
    #[expect(clippy::let_underscore_must_use, reason = "only a panic is a failure")]
                let _ = IpamStateMessage::decode(&bytes);
            }
        }
}
