//! Tests of the store: reopening, damage, disk failures, and conversion of version 1.

use std::os::unix::fs::PermissionsExt;

use serde_json::json;
use weave_ipam::owned::OwnedRecord;
use weave_ipam::paxos::Voter;
use weave_ipam::ring::Ring;
use weave_types::address::{Cidr, Range};
use weave_types::name::PeerName;

use super::*;

fn name(number: u64) -> PeerName {
    PeerName::from_u64(number).unwrap()
}

fn state(addresses: u32) -> PersistedIpam {
    let mut ring = Ring::new(
        Range {
            start: 0x0a20_0000,
            end: 0x0a30_0000,
        },
        name(1),
    );
    ring.divide(vec![name(1), name(0x8a3e_3e3e_3e3e)]);

    let cidr = |n| Cidr {
        addr: 0x0a20_0001 + n,
        prefix_len: 12,
    };
    let record = OwnedRecord {
        id: "weave:expose".into(),
        is_container: false,
        cidrs: (0..addresses).map(cidr).collect(),
    };

    PersistedIpam {
        peer: name(1),
        ring,
        owned: BTreeMap::from([(7, record)]),
        voter: None,
        delegations: BTreeMap::from([(7, "a signed line".to_owned())]),
    }
}

fn fill(store: &Store) -> StoredState {
    let identity = PeerIdentity {
        short_id: Some(77),
        since: u64::MAX,
        instance: u64::MAX,
        renamed: Some("why".to_owned()),
        ..PeerIdentity::new(name(1))
    };
    let peers = vec!["host1".to_owned(), "10.0.0.1:6783".to_owned()];
    store.save_updates(&[identity.update()].into());
    store.save_ipam(&IpamChanges::all(state(3))).unwrap();
    store.save_direct_peers(&peers).unwrap();
    store.set_flag("peer-reclaim", "ok").unwrap();

    let exposed = vec![ExposedAddress::new(
        "10.32.0.5/12".parse().unwrap(),
        weave_firewall::gateway::Use::Gateway,
        false,
    )];
    store.save_exposed(&exposed).unwrap();

    let attachment = json!({"dns": true});
    let updates = [
        (attached_key("c2"), None),
        (attached_key("c1"), Some(attachment.clone())),
    ];
    store.save_updates(&Updates::from(updates));

    StoredState {
        services: Vec::new(),
        attached: BTreeMap::from([("c1".to_owned(), attachment)]),
        exposed,
        identity: Some(identity),
        ipam: Some(state(3)),
        direct_peers: Some(peers),
        flags: BTreeMap::from([("peer-reclaim".to_owned(), "ok".to_owned())]),
    }
}

#[test]
fn content_survives_reopening() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("new/weave.redb");
    let store = Store::open(&path).unwrap();
    assert_eq!(store.load().unwrap(), StoredState::default());

    let filled = fill(&store);
    assert_eq!(store.load().unwrap(), filled);
    assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, 0o600);

    drop(store);
    let store = Store::open(&path).unwrap();
    assert_eq!(store.load().unwrap(), filled);
}

#[test]
fn a_killed_process_loses_no_saved_content() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("a.redb");
    let copy = dir.path().join("b.redb");
    let store = Store::open(&path).unwrap();

    for n in 0..5 {
        store.save_ipam(&IpamChanges::all(state(n))).unwrap();
        // Copies the file without closing the store.
        std::fs::copy(&path, &copy).unwrap();
        let found = Store::open(&copy).unwrap().load().unwrap();
        assert_eq!(found.ipam, Some(state(n)));
    }
}

#[test]
fn a_second_process_gets_a_clear_error() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join(FILE_NAME);
    let _first = Store::open(&path).unwrap();
    let error = Store::open(&path).unwrap_err();
    assert!(matches!(error, StoreError::Locked(_)), "{error}");
    assert!(error.to_string().contains("weave-ctl stop"));
}

#[test]
fn damaged_content_is_an_error() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("a.redb");
    let copy = dir.path().join("b.redb");
    let filled = fill(&Store::open(&path).unwrap());
    let good = std::fs::read(&path).unwrap();

    // Damages single bytes in used parts of the file.
    let used: Vec<usize> = (0..good.len()).filter(|i| good[*i] != 0).collect();
    let used = used.iter().copied().step_by(used.len() / 40);
    let mut refused = 0;
    for at in used {
        let mut bad = good.clone();
        bad[at] ^= 0x15;
        std::fs::write(&copy, &bad).unwrap();
        match Store::open(&copy).and_then(|s| s.load()) {
            Ok(found) => assert_eq!(found, filled, "byte {at}"),
            Err(StoreError::Corrupt(file, _)) => {
                assert_eq!(file, copy);
                refused += 1;
            }
            Err(StoreError::Version(..)) => refused += 1,
            Err(other) => panic!("byte {at}: {other}"),
        }
    }

    assert!(refused > 0);

    std::fs::write(&copy, b"this is no database, but somebody's notes").unwrap();
    let error = Store::open(&copy).unwrap_err();
    assert!(matches!(error, StoreError::Corrupt(..)), "{error}");
    assert!(error.to_string().contains("weave reset"));
    assert!(
        std::fs::read(&copy).unwrap().starts_with(b"this is"),
        "the file is left alone"
    );
}

#[test]
fn errors_about_invalid_values_name_the_file() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join(FILE_NAME);
    let store = Store::open(&path).unwrap();
    let voter = Some(Voter {
        uid: 5,
        claims: Default::default(),
    });
    store
        .save_ipam(&IpamChanges::all(PersistedIpam { voter, ..state(1) }))
        .unwrap();

    for key in [
        KEY_IPAM_VOTER,
        "ipam:entry:0a200000",
        "ipam:owner:0000000000000007",
        KEY_IPAM_HEAD,
    ] {
        let before: Option<Value> = store.get(key).unwrap();
        store.put(key, "nonsense").unwrap();

        let error = store.load().unwrap_err().to_string();
        assert!(
            error.contains(FILE_NAME) && error.contains(&format!("'{key}'")),
            "{error}"
        );

        store.put(key, &before).unwrap();
        store.load().unwrap();
    }

    store.put(KEY_VERSION, &(VERSION + 1)).unwrap();
    drop(store);
    assert!(
        matches!(Store::open(&path), Err(StoreError::Version(_, found)) if found == VERSION + 1)
    );
}

#[test]
fn a_directory_in_place_of_the_file_is_an_error() {
    let dir = tempfile::tempdir().unwrap();
    let error = Store::open(dir.path()).unwrap_err();
    assert!(matches!(error, StoreError::Io(..)), "{error}");
}

#[test]
fn delayed_changes_are_saved_after_a_disk_failure() {
    let dir = tempfile::tempdir().unwrap();
    let directory = dir.path().join("data");
    let store = Store::open(directory.join(FILE_NAME)).unwrap();
    let mut filled = fill(&store);
    store.set_strict(true);

    // The deleted directory is created again, with all content.
    std::fs::remove_dir_all(&directory).unwrap();
    store.save_direct_peers(&["host2".to_owned()]).unwrap();
    filled.direct_peers = Some(vec!["host2".to_owned()]);
    let copy = Disk::read(&directory.join(FILE_NAME)).unwrap().1;
    assert_eq!(copy, store.memory.lock().all);

    // A file prevents the directory from being created again.
    std::fs::remove_dir_all(&directory).unwrap();
    std::fs::write(&directory, "in the way").unwrap();
    let refused = store.save_direct_peers(&["host3".to_owned()]).unwrap_err();
    assert_eq!(store.write_failure().unwrap(), refused.to_string());
    assert!(store.save_ipam(&IpamChanges::all(state(1))).is_err());
    assert_eq!(store.load().unwrap(), filled);

    // Changes that no client waits for.
    let other = PeerIdentity::new(name(5));
    store.save_updates(&[other.update()].into());
    store
        .save_ipam_or_delay(&IpamChanges::all(state(2)))
        .unwrap();
    assert!(store.recover().is_some());

    std::fs::remove_file(&directory).unwrap();
    assert_eq!(store.recover(), None);
    assert_eq!(store.write_failure(), None);

    drop(store);
    filled.identity = Some(other);
    filled.ipam = Some(state(2));
    let store = Store::open(directory.join(FILE_NAME)).unwrap();
    assert_eq!(store.load().unwrap(), filled);
}

#[test]
fn changes_are_applied_incrementally() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(dir.path().join(FILE_NAME)).unwrap();
    fill(&store);
    let before = store.load().unwrap();

    let entry = state(3).ring.entries[1];
    let changed = AddressRingEntry {
        version: 9,
        ..entry
    };
    let added = OwnedRecord {
        id: "c2".into(),
        ..state(1).owned[&7].clone()
    };

    store
        .save_ipam(&IpamChanges {
            entries: BTreeMap::from([(entry.token, Some(changed))]),
            owned: BTreeMap::from([(300, Some(added.clone())), (7, None)]),
            voter: Some(Some(Voter {
                uid: 5,
                claims: Default::default(),
            })),
            ..IpamChanges::default()
        })
        .unwrap();

    let after = store.load().unwrap();
    let ipam = after.ipam.unwrap();
    assert_eq!(ipam.owned, BTreeMap::from([(300, added)]));
    assert_eq!(ipam.ring.entries, [state(3).ring.entries[0], changed]);
    assert_eq!(ipam.ring.seeds, state(3).ring.seeds);
    assert_eq!(ipam.voter.unwrap().uid, 5);

    // The state of another peer replaces the allocator's state, and nothing else.
    let mut other = state(1);
    other.peer = name(2);
    other.ring = Ring::new(other.ring.range, name(2));
    other.owned.clear();
    store.save_ipam(&IpamChanges::all(other.clone())).unwrap();

    let after = store.load().unwrap();
    assert_eq!(after.ipam, Some(other));
    assert_eq!(
        (after.flags, after.identity),
        (before.flags, before.identity)
    );
}
