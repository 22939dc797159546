//! Tests with specification vectors, hostile input and random round trips.
#![allow(clippy::unwrap_used, clippy::expect_used)]

use proptest::prelude::*;
use weave_testkit::{unhex, vector};

use super::encode::put_int;
use super::*;

fn all(stream: &[u8]) -> Result<Vec<GobValue<'_>>, GobError> {
    let mut decoder = Decoder::new(stream);
    std::iter::from_fn(|| decoder.next_value().transpose()).collect()
}

fn single_value(stream: &[u8]) -> GobValue<'_> {
    let mut values = all(stream).unwrap();
    assert_eq!(values.len(), 1);
    values.remove(0)
}

/// Formats a value as compact text, for comparison with the specification.
fn show(value: &GobValue<'_>) -> String {
    let list = |parts: Vec<String>| parts.join(" ");
    match value {
        GobValue::Bool(v) => v.to_string(),
        GobValue::Int(v) => format!("{v:+}"),
        GobValue::Uint(v) => format!("{v:x}"),
        GobValue::Bytes(v) => format!("{v:02x?}"),
        GobValue::String(v) => format!("{v:?}"),
        GobValue::Slice(v) => format!("[{}]", list(v.iter().map(show).collect())),
        GobValue::Map(v) => {
            format!(
                "{{{}}}",
                list(
                    v.iter()
                        .map(|(k, v)| format!("{}:{}", show(k), show(v)))
                        .collect()
                )
            )
        }
        GobValue::Struct(v) => {
            format!(
                "({})",
                list(v.iter().map(|(k, v)| format!("{k}={}", show(v))).collect())
            )
        }
    }
}

static UINTS: GobType = GobType::Slice(&GobType::Uint);
static NODE: GobType =
    GobType::Struct("NodeID", &[("Name", GobType::Uint), ("UID", GobType::Uint)]);
static PROPOSAL: GobType = GobType::Struct("", &[("Round", GobType::Uint), ("Proposer", NODE)]);
static CLAIMS: GobType = GobType::Struct(
    "NodeClaims",
    &[
        ("Promise", PROPOSAL),
        ("Accepted", PROPOSAL),
        (
            "AcceptedVal",
            GobType::Struct(
                "",
                &[
                    ("Value", GobType::Slice(&GobType::Uint)),
                    ("Origin", PROPOSAL),
                ],
            ),
        ),
    ],
);
static ENTRIES: GobType = GobType::Slice(&GobType::Struct(
    "entry",
    &[
        ("Token", GobType::Uint),
        ("Peer", GobType::Uint),
        ("Version", GobType::Uint),
        ("Free", GobType::Uint),
    ],
));
static RING: GobType = GobType::Struct(
    "Ring",
    &[
        ("Start", GobType::Uint),
        ("End", GobType::Uint),
        ("Peer", GobType::Uint),
        ("Entries", ENTRIES),
        ("Seeds", UINTS),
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
static RANGE: GobType =
    GobType::Struct("Range", &[("Start", GobType::Uint), ("End", GobType::Uint)]);
static DNS: GobType = GobType::Struct(
    "GossipData",
    &[
        ("Timestamp", GobType::Int),
        (
            "Entries",
            GobType::Slice(&GobType::Struct(
                "Entry",
                &[
                    ("ContainerID", GobType::String),
                    ("Origin", GobType::Uint),
                    ("Addr", GobType::Uint),
                    ("Hostname", GobType::String),
                    ("Version", GobType::Int),
                    ("Tombstone", GobType::Int),
                ],
            )),
        ),
    ],
);
static OWNED: GobType = GobType::Map(
    &GobType::String,
    &GobType::Struct(
        "ownedData",
        &[
            ("IsContainer", GobType::Bool),
            (
                "Cidrs",
                GobType::Slice(&GobType::Struct(
                    "CIDR",
                    &[("Addr", GobType::Uint), ("PrefixLen", GobType::Int)],
                )),
            ),
        ],
    ),
);
static STRINGS: GobType = GobType::Slice(&GobType::String);
static FEATURES: GobType = GobType::Map(&GobType::String, &GobType::String);

#[test]
fn vectors_of_the_specification_decode() {
    let ring = "Ring=(Start=a200000 End=a300000 Peer=1 Entries=[(Token=a200000 Peer=1 Free=80000) \
                (Token=a280000 Peer=8a3e3e3e3e3e Free=80000)] Seeds=[1 8a3e3e3e3e3e])";
    let head = "Now=+1600000000 Nicknames={1:\"one\"}";
    let five = "(Round=1 Proposer=(Name=1 UID=5))";

    for (name, ty, text) in [
        ("ipam-ring", STATE, format!("({head} {ring})")),
        (
            "ipam-proposed",
            STATE,
            format!(
                "({head} Paxos={{(Name=1 UID=1122334455667788):(Promise=(Round=1 Proposer=(Name=1 \
                 UID=1122334455667788)) Accepted=(Proposer=()) AcceptedVal=(Origin=(Proposer=())))}})"
            ),
        ),
        (
            "ipam-accepted",
            STATE,
            format!(
                "({head} Paxos={{(Name=1 UID=5):(Promise={five} Accepted={five} \
                 AcceptedVal=(Value=[1] Origin={five}))}})"
            ),
        ),
        ("ipam-empty-paxos", STATE, format!("({head} Paxos={{}})")),
        ("ipam-observer", STATE, format!("({head})")),
        ("ipam-range", RANGE, "(Start=a200000 End=a300000)".into()),
        ("range-32", RANGE, "(Start=a200000 End=a200004)".into()),
        ("db-peername", GobType::Uint, "8a3e3e3e3e3e".into()),
        ("db-flag", GobType::String, "\"ok\"".into()),
        ("db-direct-peers", STRINGS, "[\"10.0.0.1\"]".into()),
        (
            "db-owned",
            OWNED,
            "{\"weave:expose\":(Cidrs=[(Addr=a200001 PrefixLen=+12)])}".into(),
        ),
        ("db-ring", RING, ring.trim_start_matches("Ring=").into()),
        (
            "dns-two",
            DNS,
            "(Timestamp=+1600000000 Entries=[(ContainerID=\"c2\" Origin=1 Addr=a200002 \
             Hostname=\"Two.weave.local.\" Version=+1 Tombstone=+1600000001) (ContainerID=\"c1\" Origin=1 \
             Addr=a200001 Hostname=\"one.weave.local.\")])"
                .into(),
        ),
        ("dns-none", DNS, "(Timestamp=+1600000000)".into()),
        ("features", FEATURES, "{\"Name\":\"7a:9f:31:c2:4d:18\"}".into()),
    ] {
        let stream = vector(name);
        let value = single_value(&stream);
        assert_eq!(show(&value), text, "{name}");

        let mut encoder = Encoder::new();
        encoder.encode(&ty, &value);
        encoder.encode(&ty, &value);
        let ours = encoder.finish();
        assert_eq!(all(&ours).unwrap(), [value.clone(), value.clone()], "{name}");

        // If Weave Net's stream starts with the same ids, all bytes are equal.
        if ["range-32", "features", "db-peername", "db-flag"].contains(&name) {
            let mut encoder = Encoder::new();
            encoder.encode(&ty, &value);
            assert_eq!(encoder.finish(), stream, "{name}");
        }
    }
}

#[test]
fn an_empty_map_differs_from_a_missing_one() {
    let elector = vector("ipam-empty-paxos");
    let observer = vector("ipam-observer");
    assert_eq!(single_value(&elector).map("Paxos"), Ok(Some(&[][..])));
    assert_eq!(single_value(&observer).map("Paxos"), Ok(None));
}

#[test]
fn fields_are_read_by_name_and_kind() {
    let stream = vector("topology-foreign");
    let value = single_value(&stream);
    assert_eq!(value.uint("UID"), Ok(77));
    assert_eq!(value.bytes("NameByte"), Ok(&[2, 0, 0, 0, 0, 9][..]));
    assert_eq!(value.uint("Version"), Ok(0));
    assert_eq!(value.str("UID"), Err(GobError::WrongType("UID")));
    assert_eq!(value.child("None").unwrap().bool("x"), Ok(false));
    assert_eq!(GobValue::Uint(1).int("x"), Err(GobError::WrongType("x")));
}

#[test]
fn consecutive_values_share_descriptors() {
    let stream = vector("topology-two");
    let values = all(&stream).unwrap();
    assert_eq!(values.len(), 4);
    assert_eq!(values[2].str("NickName"), Ok("host2"));
    assert_eq!(values[3], GobValue::Slice(vec![]));
}

#[test]
fn numbers_have_the_shortest_form() {
    for (value, hex) in [
        (GobValue::Uint(0), "03 06 00 00"),
        (GobValue::Uint(5), "03 06 00 05"),
        (GobValue::Uint(127), "03 06 00 7f"),
        (GobValue::Uint(128), "04 06 00 ff80"),
        (GobValue::Uint(0x123), "05 06 00 fe0123"),
        (GobValue::Uint(u64::MAX), "0b 06 00 f8ffffffffffffffff"),
        (GobValue::Int(5), "03 04 00 0a"),
        (GobValue::Int(-1), "03 04 00 01"),
        (GobValue::Int(-65), "04 04 00 ff81"),
        (GobValue::Int(65), "04 04 00 ff82"),
        (GobValue::Int(i64::MIN), "0b 04 00 f8ffffffffffffffff"),
        (GobValue::Int(i64::MAX), "0b 04 00 f8fffffffffffffffe"),
    ] {
        let ty = if matches!(value, GobValue::Int(_)) {
            GobType::Int
        } else {
            GobType::Uint
        };
        let mut encoder = Encoder::new();
        encoder.encode(&ty, &value);
        assert_eq!(encoder.finish(), unhex(hex));
        assert_eq!(single_value(&unhex(hex)), value);
    }
}

/// Builds a stream of length-prefixed messages.
fn stream(messages: &[&str]) -> Vec<u8> {
    messages
        .iter()
        .map(|hex| unhex(hex))
        .flat_map(|body| [vec![body.len() as u8], body].concat())
        .collect()
}

#[test]
fn malformed_streams_are_refused() {
    // Id 66: struct of one field "a", unsigned or of type 68. Id 65: slice of unsigned.
    let uint_field = "ff83 03 01 02 ff84 00 01 01 01 01 61 01 06 00 00 00";
    let other_field = "ff83 03 01 02 ff84 00 01 01 01 01 61 01 ff88 00 00 00";
    let slice = "ff81 02 01 02 ff82 00 01 06 00 00";
    assert_eq!(
        show(&single_value(&stream(&[uint_field, "ff84 01 07 00"]))),
        "(a=7)"
    );
    assert_eq!(
        show(&single_value(&stream(&[slice, "ff82 00 02 07 08"]))),
        "[7 8]"
    );

    for (messages, error) in [
        (&["06 00"][..], GobError::Truncated),
        (&[""], GobError::Truncated),
        (&["06 01 05"], GobError::Number),
        (&["06 00 f7 00"], GobError::Number),
        (&["06 00 fe 01"], GobError::Truncated),
        (&["06 00 05 05"], GobError::Trailing),
        (&["0c 00 05 61"], GobError::Truncated),
        (&["08 00 00"], GobError::UnknownType(4)),
        (&["ff84 00 00"], GobError::UnknownType(66)),
        // Counts greater than the bytes left, however large.
        (&[slice, "ff82 00 02 07"], GobError::Truncated),
        (&[slice, "ff82 00 f8 ffffffffffffffff"], GobError::Truncated),
        (&[uint_field, uint_field], GobError::DuplicateType),
        (&[other_field, "ff84 01 01 00"], GobError::UnknownType(68)),
        (&[uint_field, "ff84 02 01 00"], GobError::Field),
        (
            &[uint_field, "ff84 01 01 f8 ffffffffffffffff"],
            GobError::Field,
        ),
        // An array, a descriptor for a built-in id, one without content, one with two.
        (
            &["ff83 01 01 02 ff84 00 01 06 01 04 00 00"],
            GobError::Descriptor,
        ),
        (&["0b 02 01 02 0c 00 01 06 00 00"], GobError::Descriptor),
        (&["ff83 00"], GobError::Descriptor),
        (
            &["ff83 02 01 02 ff84 00 01 06 00 01 01 02 ff84 00 00 00"],
            GobError::Descriptor,
        ),
    ] {
        assert_eq!(all(&stream(messages)).unwrap_err(), error, "{messages:?}");
    }
    assert_eq!(all(&unhex("05 06 00")), Err(GobError::Truncated));
}

#[test]
fn nesting_is_bounded() {
    // Id 66 is a slice of itself.
    let nested = |depth| {
        let value = format!("ff84 00 {} 00", "01".repeat(depth - 1));
        all(&stream(&["ff83 02 01 02 ff84 00 01 ff84 00 00", &value])).map(|values| values.len())
    };
    assert_eq!(nested(MAX_DEPTH), Ok(1));
    assert_eq!(nested(MAX_DEPTH + 1), Err(GobError::TooDeep));
}

#[test]
fn the_number_of_values_is_bounded() {
    // A slice of empty structs: one byte each.
    let mut encoder = Encoder::new();
    encoder.encode(
        &GobType::Slice(&GobType::Struct("", &[("A", GobType::Uint)])),
        &GobValue::Slice(vec![GobValue::Struct(vec![]); MAX_VALUES]),
    );
    assert_eq!(all(&encoder.finish()), Err(GobError::TooMany));
}

#[test]
fn invalid_utf8_is_replaced() {
    assert_eq!(
        single_value(&unhex("05 0c 00 02 ff61")),
        GobValue::String("\u{fffd}a".into())
    );
}

fn entry() -> impl Strategy<Value = GobValue<'static>> {
    (any::<u64>(), any::<u64>(), 0..3_u64).prop_map(|(token, peer, version)| {
        let fields = [("Token", token), ("Peer", peer), ("Version", version)];
        GobValue::Struct(
            fields
                .into_iter()
                .filter(|(_, v)| *v != 0)
                .map(|(name, v)| (name, GobValue::Uint(v)))
                .collect(),
        )
    })
}

proptest! {
    #[test]
    fn rings_round_trip(entries in prop::collection::vec(entry(), 1..20), now in any::<i64>(),
                       names in prop::collection::vec((any::<u64>(), "[^\\pC\\p{Zl}\\p{Zp}]{0,9}"), 0..5)) {
        let mut fields = vec![("Now", GobValue::Int(now))];
        fields.retain(|_| now != 0);
        let names = names.into_iter().map(|(n, s)| (GobValue::Uint(n), GobValue::String(s.into()))).collect();
        fields.push(("Nicknames", GobValue::Map(names)));
        fields.push(("Ring", GobValue::Struct(vec![("Entries", GobValue::Slice(entries))])));
        let value = GobValue::Struct(fields);

        let mut encoder = Encoder::new();
        encoder.encode(&STATE, &value);
        let stream = encoder.finish();
        prop_assert_eq!(single_value(&stream), value);
    }

    #[test]
    fn random_bytes_never_panic(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
#[expect(clippy::let_underscore_must_use, reason = "the test does not depend on the result")]
        let _ = all(&bytes);
    }

    #[test]
    fn damaged_vectors_never_panic(at in any::<prop::sample::Index>(), byte in any::<u8>()) {
        for name in ["ipam-ring", "ipam-accepted", "dns-two", "db-owned", "topology-two"] {
            let mut stream = vector(name);
            let at = at.index(stream.len());
            stream[at] = byte;
#[expect(clippy::let_underscore_must_use, reason = "the test does not depend on the result")]
            let _ = all(&stream);
#[expect(clippy::let_underscore_must_use, reason = "the test does not depend on the result")]
            let _ = all(&stream[..at]);
        }
    }
}

impl Encoder {
    /// Appends any value, also one that no peer would send.
    pub(crate) fn encode(&mut self, ty: &GobType, value: &GobValue<'_>) {
        self.encode_with(ty, |out| put_value(out, ty, value));
    }
}

fn put_value(out: &mut Vec<u8>, ty: &GobType, value: &GobValue<'_>) {
    match (ty, value) {
        (GobType::Bool, GobValue::Bool(v)) => out.push(u8::from(*v)),
        (GobType::Int, GobValue::Int(v)) => put_int(out, *v),
        (GobType::Uint, GobValue::Uint(v)) => put_uint(out, *v),
        (GobType::Bytes, GobValue::Bytes(v)) => put_bytes(out, v),
        (GobType::String, GobValue::String(v)) => put_bytes(out, v.as_bytes()),
        (GobType::Slice(element), GobValue::Slice(values)) => {
            put_uint(out, values.len() as u64);
            for v in values {
                put_value(out, element, v);
            }
        }
        (GobType::Map(key, element), GobValue::Map(pairs)) => {
            put_uint(out, pairs.len() as u64);
            for (k, v) in pairs {
                put_value(out, key, k);
                put_value(out, element, v);
            }
        }
        (GobType::Struct(_, fields), GobValue::Struct(values)) => put_fields(out, fields, values),
        _ => {
            debug_assert!(false, "{value:?} is not a {ty:?}");
            // This byte encodes the zero value of every type.
            out.push(0);
        }
    }
}

fn put_fields(out: &mut Vec<u8>, fields: &[(&str, GobType)], values: &[(&str, GobValue<'_>)]) {
    debug_assert!(
        values
            .iter()
            .all(|(name, _)| fields.iter().any(|(known, _)| known == name)),
        "unknown field among {values:?}"
    );

    let mut delta = 0;
    for (name, ty) in fields {
        delta += 1;
        let found = values.iter().find(|(n, _)| n == name).map(|(_, v)| v);
        if let Some(value) = found.filter(|v| !is_omitted(v)) {
            put_uint(out, delta);
            put_value(out, ty, value);
            delta = 0;
        }
    }
    out.push(0);
}

/// Returns whether a field is left out: zero fields are, but present structs and maps are always
/// encoded (wire.md 3.1).
fn is_omitted(value: &GobValue<'_>) -> bool {
    match value {
        GobValue::Bool(v) => !v,
        GobValue::Int(v) => *v == 0,
        GobValue::Uint(v) => *v == 0,
        GobValue::Bytes(v) => v.is_empty(),
        GobValue::String(v) => v.is_empty(),
        GobValue::Slice(v) => v.is_empty(),
        GobValue::Map(_) | GobValue::Struct(_) => false,
    }
}
