//! Import of a file that Weave Net 2.8.1 has written, with two seeds, three containers, an
//! anonymous address and an exposed one.

use std::net::Ipv4Addr;

use super::*;

const FILE: &[u8] = include_bytes!("testdata/weavedata.db");

fn name(text: &str) -> PeerName {
    text.parse().unwrap()
}

fn records(legacy: &LegacyState) -> Vec<(String, bool, Vec<String>)> {
    let owned = &legacy.ipam.as_ref().unwrap().owned;
    let mut records: Vec<_> = owned
        .values()
        .map(|r| {
            let cidrs = r
                .cidrs
                .iter()
                .map(|c| format!("{}/{}", Ipv4Addr::from(c.addr), c.prefix_len));
            (r.id.to_string(), r.is_container, cidrs.collect())
        })
        .collect();
    records.sort();
    records
}

fn record(id: &str, cidrs: &[&str]) -> (String, bool, Vec<String>) {
    (
        id.to_owned(),
        false,
        cidrs.iter().map(|cidr| (*cidr).to_owned()).collect(),
    )
}

#[test]
fn the_complete_state_is_imported() {
    let legacy = parse(FILE).unwrap();
    let ipam = legacy.ipam.as_ref().unwrap();
    let first = name("7a:00:00:00:00:01");
    let second = name("7a:00:00:00:00:02");
    assert_eq!((ipam.peer, ipam.ring.peer), (first, first));
    assert_eq!(ipam.ring.seeds, [first, second]);

    let entries: Vec<_> = ipam
        .ring
        .entries
        .iter()
        .map(|e| (Ipv4Addr::from(e.token).to_string(), e.peer))
        .collect();
    assert_eq!(
        entries,
        [
            ("10.32.0.0".to_owned(), first),
            ("10.40.0.0".to_owned(), second)
        ]
    );

    assert_eq!(
        records(&legacy),
        [
            record("10.32.7.7", &["10.32.7.7/12"]),
            record(&"a".repeat(64), &["10.32.0.1/12"]),
            record(&"b".repeat(64), &["10.32.0.2/12", "10.36.1.1/24"]),
            record(&"c".repeat(64), &["192.168.5.5/24"]),
            record("weave:expose", &["10.32.0.3/12"]),
        ]
    );

    assert_eq!(legacy.direct_peers, ["10.77.0.9:7000", "10.77.0.2"]);
    assert_eq!(
        legacy.flags,
        BTreeMap::from([("peer-reclaim".to_owned(), "ok".to_owned())])
    );
    assert_eq!(legacy.addresses(), 6);
}

#[test]
fn a_damaged_state_file_is_an_error() {
    let dir = tempfile::tempdir().unwrap();
    let find = |dir: &Path| find(dir, name("7a:00:00:00:00:01"));
    assert!(find(dir.path()).unwrap().is_none());

    let path = dir.path().join("weave-netdata.db");
    std::fs::write(&path, FILE).unwrap();
    let (found, legacy) = find(dir.path()).unwrap().unwrap();
    assert_eq!((found, legacy), (path.clone(), parse(FILE).unwrap()));
    assert_eq!(
        std::fs::read(&path).unwrap(),
        FILE,
        "the file stays as it is"
    );

    let error = super::find(dir.path(), name("::2"))
        .unwrap_err()
        .to_string();
    assert!(
        error.contains("launch with --name 7a:00:00:00:00:01"),
        "{error}"
    );

    std::fs::write(dir.path().join("weavedata.db"), b"half a fi").unwrap();
    let error = find(dir.path()).unwrap_err().to_string();
    assert!(
        error.contains("weavedata.db") && error.contains("not a BoltDB file"),
        "{error}"
    );
}

#[test]
fn an_inconsistent_ring_is_refused() {
    // Changes the token of the second entry from 10.40.0.0 to 10.16.0.0.
    let mut bytes = FILE.to_vec();
    let token = [0xfc, 0x0a, 0x28, 0, 0];
    let places: Vec<usize> = (0..bytes.len() - 5)
        .filter(|at| bytes[*at..].starts_with(&token))
        .collect();
    assert!(!places.is_empty());

    for at in places {
        bytes[at + 2] = 0x10;
    }
    assert!(matches!(parse(&bytes), Err(ImportFailure::Ring(_))));
}

#[test]
fn a_written_file_has_the_same_content() {
    let mut legacy = parse(FILE).unwrap();
    // Enough owners for a leaf of several pages.
    for count in [0, 300] {
        let ipam = legacy.ipam.as_mut().unwrap();
        for n in 0..count {
            let cidrs = vec![Cidr {
                addr: 0x0a21_0000 + n,
                prefix_len: 12,
            }];
            let record = OwnedRecord {
                id: format!("{n:064x}").into(),
                is_container: true,
                cidrs,
            };
            ipam.owned.insert(100 + u64::from(n), record);
        }

        let written = export::file_of(&weave_store::StoredState {
            ipam: legacy.ipam.clone(),
            direct_peers: Some(legacy.direct_peers.clone()),
            flags: legacy.flags.clone(),
            ..Default::default()
        });

        let read = parse(&written).unwrap();
        assert_eq!(records(&read), records(&legacy));
        assert_eq!(
            (&read.direct_peers, &read.flags),
            (&legacy.direct_peers, &legacy.flags)
        );
        assert_eq!(read.ipam.unwrap().ring, legacy.ipam.as_ref().unwrap().ring);
    }
}

#[test]
fn an_unreadable_file_is_not_a_missing_one() {
    let dir = tempfile::tempdir().unwrap();
    assert_eq!(fingerprint(dir.path()).unwrap(), "none");
    assert!(!placeholder::is_weave_net_running(dir.path()).unwrap());

    let link = dir.path().join(KUBERNETES_FILE);
    std::os::unix::fs::symlink(&link, &link).unwrap();
    assert!(fingerprint(dir.path()).is_err());
    assert!(placeholder::is_installed(dir.path()).is_err());
    assert!(placeholder::is_weave_net_running(dir.path()).is_err());
}

#[test]
fn the_placeholder_is_no_state_for_weave_or_weave_net() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join(KUBERNETES_FILE);
    std::fs::write(&path, FILE).unwrap();
    assert!(!placeholder::is_installed(dir.path()).unwrap());

    let held_by_weave_net = File::open(&path).unwrap();
    held_by_weave_net.lock().unwrap();
    assert!(placeholder::is_weave_net_running(dir.path()).unwrap());
    held_by_weave_net.unlock().unwrap();
    assert!(!placeholder::is_weave_net_running(dir.path()).unwrap());

    placeholder::install(dir.path()).unwrap();
    assert!(placeholder::is_installed(dir.path()).unwrap());
    assert!(matches!(read(&path), Err(ImportFailure::Version(3, 0))));
    assert!(
        find(dir.path(), name("7a:00:00:00:00:01"))
            .unwrap()
            .is_none()
    );
}
