//! Tests of the gossip format, with messages captured from Weave Net.
#![allow(clippy::unwrap_used, clippy::indexing_slicing)]
use proptest::prelude::*;
use weave_testkit::{unhex, vector};

use super::super::sim::{FakeContext, UNIX, peer};
use super::*;

/// Returns a message that Weave Net sent when names were added or deleted.
fn captured(name: &str) -> Vec<u8> {
    let lines = include_str!("testdata/captured.txt").lines();
    let mut found = lines.filter_map(|line| line.split_once(' '));
    unhex(found.find(|(n, _)| *n == name).unwrap().1)
}

fn entry(
    container: &str,
    origin: u64,
    addr: u32,
    name: &str,
    (version, tombstone): (u64, i64),
) -> (DnsEntryId, DnsEntryState) {
    let origin = PeerName::from_u64(origin).unwrap();
    let id = DnsEntryId::from_wire(container, origin, addr, name).unwrap();
    (id, DnsEntryState { version, tombstone })
}

fn context() -> FakeContext {
    FakeContext {
        unix: UNIX,
        known: (0..3).map(peer).collect(),
        ..FakeContext::default()
    }
}

fn from_weave_net() -> FakeContext {
    let neighbour = Some(Neighbour {
        name: peer(1),
        is_weave_net: true,
    });
    FakeContext {
        neighbour,
        ..context()
    }
}

fn names() -> Names {
    Names::new(peer(0), "weave.local")
}

fn count_entries(names: &mut Names, data: &GossipData) -> usize {
    decode(&names.encode(UNIX, data)).unwrap().entries.len()
}

/// Returns the time in the gossip that a neighbour would receive.
fn timestamp_for(names: &mut Names, neighbour: Option<Neighbour>) -> i64 {
    let data = names.full_state(&mut context()).unwrap();
    decode(&names.encode_for(neighbour.unwrap(), UNIX, &data))
        .unwrap()
        .timestamp
}

#[test]
fn encoding_matches_weave_net() {
    let second = entry("c2", 1, 0x0a20_0002, "Two.weave.local.", (1, UNIX + 1));
    let first = entry("c1", 1, 0x0a20_0001, "one.weave.local.", (0, 0));

    // The storage order is the reverse.
    assert!(first.0 < second.0);
    let both = vec![(&first.0, first.1), (&second.0, second.1)];
    assert_eq!(encode(UNIX, both), vector("dns-two"));
    assert_eq!(encode(UNIX, Vec::new()), vector("dns-none"));

    let decoded = decode(&vector("dns-two")).unwrap();
    assert_eq!((decoded.timestamp, decoded.skipped), (UNIX, 0));
    assert_eq!(decoded.entries, [second, first]);
    assert!(decode(&vector("dns-none")).unwrap().entries.is_empty());
}

#[test]
fn captured_messages_are_decoded() {
    let at = 1_795_290_652;
    for (name, container, origin, addr, hostname, state, sent) in [
        ("one", "c1", 1, 0x0a20_0001, "one.weave.local.", (0, 0), at),
        ("two", "c2", 2, 0x0a28_0001, "two.weave.local.", (0, 0), at),
        (
            "two-B",
            "c2",
            2,
            0x0a28_0001,
            "Two-B.weave.local.",
            (0, 0),
            at,
        ),
        (
            "two-gone",
            "c2",
            2,
            0x0a28_0001,
            "two.weave.local.",
            (1, at + 1),
            at + 1,
        ),
        (
            "two-B-gone",
            "c2",
            2,
            0x0a28_0001,
            "Two-B.weave.local.",
            (1, at + 2),
            at + 2,
        ),
    ] {
        let decoded = decode(&captured(name)).unwrap();
        let expected = entry(container, 0x7a00_0000_0000 + origin, addr, hostname, state);
        assert_eq!(
            (decoded.timestamp, decoded.entries),
            (sent, vec![expected]),
            "{name}"
        );
    }
}

#[test]
fn gossip_relays_new_entries_and_broadcasts_relay_all() {
    let mut names = names();
    let mut out = from_weave_net();
    let gossip = vector("dns-two");
    let other = {
        let three = entry("c3", 2, 3, "three.weave.local.", (0, 0));
        let pending = entry("c4", 99, 4, "four.weave.local.", (0, 0));
        encode(UNIX, vec![(&three.0, three.1), (&pending.0, pending.1)])
    };

    // Peer ..01 is this host: its live entry stems from an earlier run, so the deletion is
    // broadcast.
    assert!(names.on_gossip(&mut out, &gossip).unwrap().is_some());
    assert_eq!(out.broadcasts.len(), 1);
    let corrected = names.encode(UNIX, &out.broadcasts.remove(0));
    let gone = entry("c1", 1, 0x0a20_0001, "one.weave.local.", (1, UNIX));
    assert_eq!(decode(&corrected).unwrap().entries, [gone]);

    let news = names.on_gossip(&mut out, &other).unwrap().unwrap();
    let three = entry("c3", 2, 3, "three.weave.local.", (0, 0));
    assert_eq!(
        decode(&names.encode(UNIX, &news)).unwrap().entries,
        std::slice::from_ref(&three)
    );

    assert!(
        names.on_gossip(&mut out, &other).unwrap().is_none(),
        "nothing new"
    );

    let relayed = names
        .on_broadcast(&mut out, peer(1), &other)
        .unwrap()
        .unwrap();
    assert_eq!(
        decode(&names.encode(UNIX, &relayed)).unwrap().entries,
        [three]
    );

    names.on_unicast(&mut out, peer(1), &gossip).unwrap();
    assert!(out.broadcasts.is_empty());

    // Pending messages for a connection are merged into one.
    let all = names.full_state(&mut out).unwrap();
    assert_eq!(count_entries(&mut names, &all), 3);
    let both = names.merge(news.clone(), relayed);
    assert_eq!(count_entries(&mut names, &both), 1);
    let both = names.merge(news, all);
    assert_eq!(count_entries(&mut names, &both), 3);
}

#[test]
fn duplicate_entries_are_merged_and_invalid_ones_skipped() {
    let mut names = names();
    let mut out = from_weave_net();
    let three = entry("c3", 2, 3, "three.weave.local.", (0, 0));
    let later = (
        three.0.clone(),
        DnsEntryState {
            version: 1,
            tombstone: UNIX,
        },
    );

    let payload = encode(
        UNIX,
        vec![
            (&three.0, three.1),
            (&later.0, later.1),
            (&three.0, three.1),
        ],
    );
    assert!(names.on_gossip(&mut out, &payload).unwrap().is_some());
    assert_eq!(names.entries().collect::<Vec<_>>(), [(&later.0, later.1)]);

    // A blank makes the name invalid.
    let mut payload = encode(UNIX, vec![(&three.0, three.1)]);
    let at = payload.windows(5).position(|w| w == b"three").unwrap();
    payload[at] = b' ';
    assert!(names.on_gossip(&mut out, &payload).unwrap().is_none());
    assert_eq!(names.skipped(), 1);

    assert!(
        names
            .on_broadcast(&mut out, peer(1), b"junk")
            .unwrap()
            .is_none()
    );
    assert_eq!((names.skipped(), names.entries().count()), (2, 1));
}

#[test]
fn clock_differences_do_not_end_connections() {
    let mut names = names();
    let mut out = from_weave_net();
    let hour = 3600;
    let live = entry("c3", 2, 3, "three.weave.local.", (0, 0));
    let dead = entry("c3", 2, 3, "four.weave.local.", (1, UNIX + 2 * hour - 60));
    let payload = encode(UNIX + 2 * hour, vec![(&live.0, live.1), (&dead.0, dead.1)]);

    assert!(names.on_gossip(&mut out, &payload).unwrap().is_some());
    assert_eq!(names.entries().count(), 2);
    // The deletion is a minute old by the sender's clock.
    assert_eq!(names.age(&dead.0), Duration::from_secs(60));

    // The Weave Net peer would reject the local time, so messages to it carry the time of its own
    // clock. Other peers get the local time.
    assert_eq!(timestamp_for(&mut names, out.neighbour), UNIX + 2 * hour);

    let other = Neighbour {
        name: peer(2),
        is_weave_net: true,
    };
    assert_eq!(timestamp_for(&mut names, Some(other)), UNIX);

    // The neighbour's clock has been corrected.
    names
        .on_gossip(&mut out, &encode(UNIX + 5, Vec::new()))
        .unwrap();
    assert_eq!(timestamp_for(&mut names, out.neighbour), UNIX);
}

proptest! {
    #[test]
    fn damaged_messages_never_panic(at in any::<prop::sample::Index>(), byte: u8, cut in any::<prop::sample::Index>()) {
        let mut names = names();
        let mut out = from_weave_net();
        let mut bytes = vector("dns-two");
        let index = at.index(bytes.len());
        bytes[index] = byte;
#[expect(clippy::let_underscore_must_use, reason = "only a panic is a failure")]
        let _ = names.on_gossip(&mut out, &bytes);
#[expect(clippy::let_underscore_must_use, reason = "only a panic is a failure")]
        let _ = names.on_gossip(&mut out, &bytes[..cut.index(bytes.len())]);
#[expect(clippy::let_underscore_must_use, reason = "only a panic is a failure")]
        let _ = names.on_broadcast(&mut out, peer(1), &bytes);

        let mut wanted = names.versions();
        let mut records = names.records(&mut wanted, usize::MAX);
        if !records.is_empty() {
            let index = at.index(records.len());
            records[index] = byte;
            let _ = names.apply(&mut out, peer(1), &records);
            let _ = names.apply(&mut out, peer(1), &records[..cut.index(records.len())]);
        }
        prop_assert!(names.size() <= 16);
    }
}
