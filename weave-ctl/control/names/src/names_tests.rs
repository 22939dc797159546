//! Tests of the table of DNS entries.
#![allow(clippy::unwrap_used, clippy::indexing_slicing)]
use weave_mesh::channel::Channel;
use weave_mesh::reconcile::Reconcile;

use super::super::entry::MAX_VERSION;
use super::super::sim::{FakeContext, UNIX, peer};
use weave_types::ipv6_range::Ipv6Range;

use super::*;

impl Names {
    /// Returns the number of entries, pending ones included.
    pub(crate) fn size(&self) -> usize {
        let all = self.entries.len();
        assert_eq!(self.by_key.len(), all);
        assert_eq!(
            self.by_addr.values().map(BTreeSet::len).sum::<usize>(),
            all + self.retained.len()
        );
        assert_eq!(
            self.by_origin.values().map(BTreeSet::len).sum::<usize>(),
            all
        );
        let versions = self.versions();
        assert_eq!(self.checksum, versions.into_iter().collect());
        assert_eq!(self.shares.used(), all);
        all + self.pending.len()
    }
}

fn context() -> FakeContext {
    FakeContext {
        unix: UNIX,
        known: (0..3).map(peer).collect(),
        ..FakeContext::default()
    }
}

fn ip(last: u8) -> IpAddr {
    [10, 32, 0, last].into()
}

fn names() -> Names {
    Names::new(peer(0), "Weave.local")
}

fn hostnames(names: &Names) -> Vec<(&str, DnsEntryState)> {
    names
        .entries()
        .map(|(id, state)| (id.hostname(), state))
        .collect()
}

fn state(version: u64, tombstone: i64) -> DnsEntryState {
    DnsEntryState { version, tombstone }
}

fn received(origin: usize, container: &str, name: &str, state: DnsEntryState) -> ReceivedDnsEntry {
    let id = DnsEntryId::new(container, peer(origin), ip(1), name).unwrap();
    let age = Duration::ZERO;
    ReceivedDnsEntry {
        signature: None,
        id,
        state,
        age,
    }
}

fn containers_named_a(names: &Names) -> Vec<String> {
    names
        .answers("a.weave.local.")
        .map(|id| id.container().to_owned())
        .collect()
}

/// Returns the peers that have registered the name `one`.
fn origins_of_one(names: &Names) -> Vec<PeerName> {
    names
        .answers("one.weave.local.")
        .map(DnsEntryId::origin)
        .collect()
}

/// Returns the containers of all live entries.
fn published(names: &Names) -> Vec<String> {
    names
        .entries()
        .filter(|(_, state)| state.is_live())
        .map(|(id, _)| id.container().to_owned())
        .collect()
}

#[test]
fn names_are_qualified_with_the_domain() {
    let names = names();
    for (given, kept) in [
        ("one.weave.local", Some("one.weave.local.")),
        ("One.WEAVE.Local.", Some("One.WEAVE.Local.")),
        ("a.sub.weave.local", Some("a.sub.weave.local.")),
        ("weave.local", Some("weave.local.")),
        ("one", Some("one.Weave.local.")),
        ("one.", Some("one.Weave.local.")),
        ("one.example.com", None),
        ("oneweave.local", None),
        ("", None),
        (".", None),
    ] {
        assert_eq!(names.qualify(given).as_deref(), kept, "{given:?}");
    }
    assert_eq!(
        Names::new(peer(0), ".weave.").qualify("weave").as_deref(),
        Some("weave.")
    );
}

#[test]
fn versions_increase_with_deletions_and_registrations() {
    let mut names = names();
    let mut out = context();
    let by_name = NameFilter {
        name: Some("one.weave.local".to_owned()),
        ..NameFilter::default()
    };

    names
        .register(&mut out, "c1", ip(1), "one.weave.local")
        .unwrap();
    names
        .register(&mut out, "c1", ip(1), "one.weave.local.")
        .unwrap();
    names
        .register(&mut out, "c1", ip(1), "one.example.com")
        .unwrap();
    assert_eq!(hostnames(&names), [("one.weave.local.", state(0, 0))]);

    // Filters are case-sensitive, unlike lookups.
    let other = Some("ONE.weave.local".to_owned());
    assert_eq!(
        names.remove(
            &mut out,
            &NameFilter {
                name: other,
                ..NameFilter::default()
            }
        ),
        0
    );
    assert_eq!(names.remove(&mut out, &by_name), 1);
    assert_eq!(names.remove(&mut out, &by_name), 0);
    assert_eq!(hostnames(&names), [("one.weave.local.", state(1, UNIX))]);

    names
        .register(&mut out, "c1", ip(1), "one.weave.local")
        .unwrap();
    assert_eq!(hostnames(&names), [("one.weave.local.", state(2, 0))]);

    // Only changes are broadcast.
    assert_eq!(out.broadcasts.len(), 3);
    assert_eq!(names.changed().len(), 1);
    assert!(names.register(&mut out, "c1", ip(1), "o ne").is_err());
}

#[test]
fn filter_fields_are_combined() {
    let mut names = names();
    let mut out = context();
    for (container, addr, name) in [
        ("c1", 1, "a"),
        ("c1", 2, "a"),
        ("c1", 2, "b"),
        ("c2", 1, "a"),
    ] {
        names.register(&mut out, container, ip(addr), name).unwrap();
    }

    let filter = |container: Option<&str>, addr: Option<u8>, name: Option<&str>| NameFilter {
        container: container.map(Into::into),
        addr: addr.map(ip),
        name: name.map(str::to_owned),
    };

    assert_eq!(
        names.remove(&mut out, &filter(Some("c1"), Some(2), Some("b"))),
        1
    );
    assert_eq!(
        names.remove(&mut out, &filter(Some("c1"), Some(2), None)),
        1
    );
    assert_eq!(
        names.remove(&mut out, &filter(None, None, Some("a.example."))),
        0
    );
    assert_eq!(names.remove(&mut out, &filter(None, None, Some("a"))), 2);
    assert_eq!(out.broadcasts.len(), 4 + 3, "one message for each call");
}

#[test]
fn names_of_stopped_containers_are_deleted() {
    let mut names = names();
    let mut out = context();
    for container in ["d1", "d2", "weave:extern"] {
        names.register(&mut out, container, ip(1), "a").unwrap();
    }

    names.remove_container(&mut out, "d1");
    assert_eq!(containers_named_a(&names), ["d2", "weave:extern"]);

    names.remove_stopped_containers(&mut out, &["d3".into()], |id| id.starts_with('d'));
    assert_eq!(containers_named_a(&names), ["weave:extern"]);
}

#[test]
fn deleted_names_are_not_answered() {
    let mut names = names();
    let mut out = context();
    let mut result = MergeResult::default();
    names.merge_entry(
        &out,
        received(1, "c", "One.weave.local.", state(0, 0)),
        &mut result,
    );
    names
        .register(&mut out, "c", ip(1), "one.weave.local")
        .unwrap();
    names
        .register(&mut out, "c", ip(1), "zwei.weave.local")
        .unwrap();

    assert_eq!(origins_of_one(&names), [peer(0), peer(1)]);

    let changed = names.take_changed_answers();
    assert_eq!(changed.addrs, BTreeSet::from([ip(1)]));
    assert_eq!(changed.names.len(), 2);
    assert_eq!(names.take_changed_answers(), ChangedAnswers::default());
    assert_eq!(
        names.reverse(ip(1)).map(DnsEntryId::hostname),
        Some("one.weave.local.")
    );

    names.remove(
        &mut out,
        &NameFilter {
            name: Some("one.weave.local".to_owned()),
            ..NameFilter::default()
        },
    );
    assert_eq!(
        names.reverse(ip(1)).map(DnsEntryId::hostname),
        Some("One.weave.local.")
    );

    let before = origins_of_one(&names);
    names.on_peer_removed(&mut out, peer(1), "");
    assert_eq!(
        origins_of_one(&names),
        before,
        "the peer may only be restarting"
    );
    assert_eq!(
        names.reverse(ip(1)).map(DnsEntryId::hostname),
        Some("zwei.weave.local."),
        "current entries come first"
    );
    assert!(names.entries().all(|(id, _)| id.origin() != peer(1)));

    names.mark_departed(&out, peer(1));
    assert_eq!(origins_of_one(&names), []);
    assert_eq!(
        names.reverse(ip(1)).map(DnsEntryId::hostname),
        Some("zwei.weave.local.")
    );
    assert_eq!(names.reverse(ip(2)), None);
    assert_eq!(
        names.take_changed_answers().names,
        BTreeSet::from(["one.weave.local.".into()])
    );

    names.update_origins(&BTreeSet::from([peer(0)]));
    assert_eq!(names.take_changed_answers().names.len(), 2);
}

#[test]
fn names_that_a_returning_peer_has_forgotten_end_early() {
    const WEB: &str = "web.weave.local.";
    let mut names = names();
    let mut out = context();
    let mut result = MergeResult::default();
    for (origin, container) in [(1, "old"), (2, "away")] {
        names.merge_entry(
            &out,
            received(origin, container, WEB, state(0, 0)),
            &mut result,
        );
        names.on_peer_removed(&mut out, peer(origin), "");
    }

    names.merge_entry(&out, received(1, "new", WEB, state(0, 0)), &mut result);
    for (seconds, expected) in [(5, "new old away"), (10, "new away")] {
        names.expire_retained(Duration::from_secs(seconds));
        let containers: Vec<_> = names.answers(WEB).map(DnsEntryId::container).collect();
        assert_eq!(containers.join(" "), expected);
    }
}

#[test]
fn own_entries_win_over_received_ones() {
    let mut names = names();
    let mut out = context();
    let merge = |names: &mut Names, name: &str, state: DnsEntryState| {
        let mut result = MergeResult::default();
        names.merge_entry(&out, received(0, "c", name, state), &mut result);
        (result.corrected.len(), result.merged.len())
    };

    // A live name from an earlier run is deleted.
    assert_eq!(merge(&mut names, "old.weave.local.", state(3, 0)), (1, 0));
    assert_eq!(hostnames(&names), [("old.weave.local.", state(4, UNIX))]);

    // The second time, the tombstone is known.
    assert_eq!(merge(&mut names, "old.weave.local.", state(3, 0)), (0, 0));

    // The local state wins over a newer version from another peer.
    assert_eq!(
        merge(&mut names, "old.weave.local.", state(4, UNIX + 1)),
        (1, 0)
    );
    assert_eq!(hostnames(&names), [("old.weave.local.", state(5, UNIX))]);

    names.register(&mut out, "c", ip(1), "new").unwrap();
    let mut result = MergeResult::default();
    names.merge_entry(
        &out,
        received(0, "c", "new.Weave.local.", state(7, UNIX)),
        &mut result,
    );
    assert_eq!(
        names.state(&received(0, "c", "new.Weave.local.", state(0, 0)).id),
        Some(state(8, 0))
    );
}

#[test]
fn entries_of_unknown_peers_are_pending_for_a_minute() {
    let mut names = names();
    let mut out = context();
    let mut result = MergeResult::default();
    for (origin, name) in [(5, "new.weave.local."), (6, "gone.weave.local.")] {
        names.merge_entry(&out, received(origin, "c", name, state(0, 0)), &mut result);
    }
    assert!(result.merged.is_empty() && names.versions().is_empty() && names.size() == 2);

    names.tick(&mut out);
    assert!(hostnames(&names).is_empty());

    out.known.insert(peer(5));
    names.tick(&mut out);
    assert_eq!(hostnames(&names), [("new.weave.local.", state(0, 0))]);
    assert_eq!(out.gossip.len(), 1, "the new entry is gossiped");

    out.now += PENDING_LIFE;
    out.known.insert(peer(6));
    names.tick(&mut out);
    assert_eq!(names.size(), 1);
}

#[test]
fn tombstones_expire_by_age_despite_wrong_clocks() {
    let mut names = names();
    let mut out = context();
    let mut result = MergeResult::default();
    let aged = |name: &str, tombstone, age: Duration| ReceivedDnsEntry {
        age,
        ..received(1, "c", name, state(1, tombstone))
    };

    let minute = Duration::from_secs(60);
    names.merge_entry(&out, aged("future.", UNIX * 2, Duration::ZERO), &mut result);
    names.merge_entry(&out, aged("past.", 1, 20 * minute), &mut result);
    names.merge_entry(&out, aged("old.", UNIX, 30 * minute), &mut result);
    assert_eq!(names.size(), 2);

    out.now = 10 * minute;
    names.tick(&mut out);
    assert_eq!(hostnames(&names), [("future.", state(1, UNIX * 2))]);
    assert_eq!(
        names.age(&received(1, "c", "future.", state(0, 0)).id),
        10 * minute
    );

    out.now = 30 * minute;
    names.tick(&mut out);
    assert_eq!(names.size(), 0);

    // A peer that learns of a deletion late keeps the tombstone for the full time.
    names.merge_entry(&out, received(1, "c", "late.", state(0, 0)), &mut result);
    names.merge_entry(&out, aged("late.", 1, 40 * minute), &mut result);
    out.now = 59 * minute;
    names.tick(&mut out);
    assert_eq!(names.size(), 1);
}

#[test]
fn entries_per_peer_are_limited() {
    let mut names = names();
    let mut out = context();
    out.known.extend((10..20).map(peer));
    let mut result = MergeResult::default();
    for n in 0..MAX_PER_ORIGIN + 5 {
        names.merge_entry(
            &out,
            received(1, &n.to_string(), "a.", state(0, 0)),
            &mut result,
        );
    }
    assert_eq!((names.size(), names.skipped()), (MAX_PER_ORIGIN, 5));

    for n in 0..MAX_ENTRIES {
        names.merge_entry(
            &out,
            received(10 + n % 10, &n.to_string(), "b.", state(0, 0)),
            &mut result,
        );
    }
    assert_eq!(names.size(), MAX_ENTRIES);

    for n in 0..MAX_PENDING + 1 {
        names.merge_entry(
            &out,
            received(100, &n.to_string(), "c.", state(0, 0)),
            &mut result,
        );
    }
    assert_eq!(names.size(), MAX_ENTRIES + MAX_PENDING);

    // Other peers cannot use up the quota of this host.
    for n in 0..MAX_PER_ORIGIN {
        names
            .register(&mut out, &n.to_string(), ip(1), "d")
            .unwrap();
    }
    assert_eq!(
        names.register(&mut out, "more", ip(1), "d"),
        Err(NameError::TooMany(MAX_PER_ORIGIN))
    );

    for origin in [1, 100].into_iter().chain(10..20) {
        names.on_peer_removed(&mut out, peer(origin), "");
    }
    assert_eq!(names.size(), MAX_PER_ORIGIN);
}

#[test]
fn forged_entries_are_corrected_at_every_version() {
    let mut out = context();
    for version in [0, 5, MAX_VERSION / 2, MAX_VERSION - 1, MAX_VERSION] {
        for (name, registered) in [("real.weave.local.", true), ("false.weave.local.", false)] {
            let mut ours = names();
            let mut theirs = Names::new(peer(1), "weave.local");
            if registered {
                ours.register(&mut out, "c", ip(1), name).unwrap();
            }

            // The other peer receives the forged entry first, then the correction.
            let forged = state(version, if registered { 9 } else { 0 });
            theirs.merge_entry(
                &out,
                received(0, "c", name, forged),
                &mut MergeResult::default(),
            );
            ours.merge_entry(
                &out,
                received(0, "c", name, forged),
                &mut MergeResult::default(),
            );

            let corrected = ours.entries().next().unwrap().1;
            theirs.merge_entry(
                &out,
                received(0, "c", name, corrected),
                &mut MergeResult::default(),
            );
            let live = theirs.entries().next().unwrap().1.is_live();
            assert_eq!(live, registered, "{name} {version}");
        }
    }
}

#[test]
fn tombstones_of_forged_names_make_room() {
    let mut names = names();
    let mut out = context();
    for n in 0..MAX_PER_ORIGIN {
        let forged = received(0, "c", &format!("n{n}.weave.local."), state(0, 0));
        names.merge_entry(&out, forged, &mut MergeResult::default());
    }

    assert!(
        names.register(&mut out, "c", ip(1), "real").is_err(),
        "the tombstones are too new to be dropped"
    );

    out.now += MIN_TOMBSTONE_LIFE;
    names.register(&mut out, "c", ip(1), "real").unwrap();
}

/// Test vector from control.md A.3.
#[test]
fn records_match_the_specification() {
    let origin = PeerName::from_u64(0x0200_0000_0001).unwrap();
    let mut names = names();
    let mut out = context();
    out.known.insert(origin);
    let hex = "010200000000010a200001026331106f6e652e77656176652e6c6f63616c2e0181a0f8fa053c";
    let bytes: Vec<u8> = (0..hex.len() / 2)
        .map(|at| u8::from_str_radix(&hex[2 * at..2 * at + 2], 16).unwrap())
        .collect();

    let result = names.apply(&mut out, origin, &bytes).unwrap();
    assert_eq!(
        hostnames(&names),
        [("one.weave.local.", state(1, 1_600_000_001))]
    );

    let (key, version) = names.versions().pop_first().unwrap();
    assert_eq!(
        (key, version.number, version.tag),
        (0x8f4a_afcf_a11a_e036, 2, 0x709e_6557)
    );
    assert!(result.contains(&key));
    assert_eq!(names.records(&mut names.versions(), 1000), bytes);
}

#[test]
fn peers_know_the_ipv6_ranges_of_each_other() {
    let mut ours = names();
    let mut theirs = Names::new(peer(1), "weave.local");
    let mut out = context();
    let range = |prefix: &str| Ipv6Range::new("10.32.0.0/12".parse().unwrap(), prefix).unwrap();

    theirs.register_range(&mut out, range("fd77::/64")).unwrap();
    ours.register(&mut out, "c", ip(1), "a").unwrap();
    let all = theirs.full_state(&mut out).unwrap();
    let message = theirs.encode(UNIX, &all);
    ours.on_gossip(&mut out, &message).unwrap();

    let known = ours.ipv6_ranges();
    let implied = known[&peer(1)]
        .implied("10.32.0.5/12".parse().unwrap())
        .unwrap();
    assert_eq!(
        (known.len(), implied.ip().to_string()),
        (1, "fd77::5".to_owned())
    );

    // The entry of a range is not an ordinary name: it is not listed, not saved, and not matched by
    // a filter.
    assert_eq!(ours.names().count(), 1);
    assert!(theirs.take_changes().is_empty());
    assert_eq!(theirs.remove(&mut out, &NameFilter::default()), 0);

    ours.on_peer_removed(&mut out, peer(1), "");
    assert_eq!(ours.ipv6_ranges(), known);
    ours.mark_departed(&out, peer(1));
    assert!(ours.ipv6_ranges().is_empty());
}

#[test]
fn readiness_changes_all_entries_of_one_container() {
    let mut names = names();
    let mut out = context();
    names.register(&mut out, "a#ns=shop", ip(1), "db").unwrap();
    names.register(&mut out, "b#ns=shop", ip(2), "db").unwrap();
    for (readiness, expected) in [
        (Readiness::Unready, "a#ns=shop#unready"),
        (Readiness::Ready, "a#ns=shop"),
    ] {
        names.set_readiness(&mut out, "a", readiness);
        for name in ["db.weave.local.", "db.shop.weave.local."] {
            let found: Vec<_> = names
                .answers(name)
                .map(DnsEntryId::marked_container)
                .collect();
            assert_eq!(found, [expected, "b#ns=shop"]);
        }
    }
}

#[test]
fn withheld_names_stay_registered_and_return_unless_they_were_removed() {
    let (mut names, out) = (names(), &mut context());

    names.register(out, "a", ip(1), "a").unwrap();
    names.register(out, "b", ip(2), "b").unwrap();
    names.withhold(out, [ip(1)].into());
    names.register(out, "c", ip(1), "c").unwrap();
    names.register(out, "d", ip(1), "d").unwrap();
    assert_eq!(published(&names), ["b"]);
    let saved = names.take_changes();
    assert_eq!(
        saved
            .iter()
            .filter(|(_, is_registered)| *is_registered)
            .count(),
        4
    );

    names.remove_container(out, "c");
    assert!(matches!(names.take_changes()[..], [(_, false)]));
    names.withhold(out, BTreeSet::new());
    assert_eq!(published(&names), ["a", "b", "d"]);
}
