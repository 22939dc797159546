//! Tests that the daemon's database files from earlier releases still load completely. `testdata/` has one file for
//! each release that changed the format.
#![allow(clippy::unwrap_used)]

use std::fs::File;
use std::path::Path;
use std::process::Command;

use weave_docker::plugin::options::{self, Networks};

use weave_node::{KNOWN_PEERS_KEY, Saved};
use weave_store::{FILE_NAME, Store, Stored};

fn read(file: &Path) -> (Stored, Saved) {
    let store = Store::open(file).unwrap();
    let stored = store.load().unwrap();
    let saved = store.saved(stored.identity.clone().unwrap()).unwrap();
    (stored, saved)
}

/// Opens a copy of `testdata/NAME.redb.gz`.
fn load(name: &str) -> (Stored, Saved) {
    let dir = tempfile::tempdir().unwrap();
    let (file, packed) = (
        dir.path().join("weave.redb"),
        Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("src/testdata/{name}.redb.gz")),
    );
    let unpacked = Command::new("gzip")
        .arg("-dc")
        .stdin(File::open(packed).unwrap())
        .stdout(File::create(&file).unwrap())
        .status();
    assert!(unpacked.unwrap().success());
    read(&file)
}

/// The file was written by a peer with one container, an exposed bridge and two names in WeaveDNS.
#[test]
fn a_store_file_from_3_0_0_alpha_1_loads() {
    let (stored, saved) = load("weave-3.0.0-alpha.1");
    let identity = stored.identity.unwrap();
    assert_eq!(identity.name.to_string(), "7a:00:00:00:00:01");
    assert_ne!(identity.instance, 0);
    assert_eq!(stored.direct_peers.unwrap(), ["192.168.77.9", "oldpeer.example"]);
    let exposed: Vec<String> = stored
        .exposed
        .iter()
        .map(|exposed| exposed.cidr.to_string())
        .collect();
    assert_eq!(exposed, ["10.40.5.5/16"]);
    assert_eq!(
        saved.values.keys().filter(|key| key.starts_with("name:")).count(),
        3
    );
    let ipam = stored.ipam.unwrap();
    assert!(ipam.ring.owns(identity.name));
    let owners: Vec<&str> = ipam.owned.values().map(|record| record.id.as_str()).collect();
    assert_eq!(owners, ["netns:fxc1", "weave:expose"]);
}

/// Checks the parts of a whole data directory that no command shows; `tests/tests/upgrade.rs` checks the others.
#[test]
fn a_data_directory_from_3_0_0_alpha_1_loads() {
    let dir = tempfile::tempdir().unwrap();
    let archive = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../../tests/data/weave-3.0.0-alpha.1.tar.gz"
    );
    let unpacked = Command::new("tar")
        .args(["-xzf", archive])
        .current_dir(&dir)
        .status();
    assert!(unpacked.unwrap().success());
    let (stored, saved) = read(&dir.path().join(FILE_NAME));
    let attached = Vec::from_iter(
        stored
            .attached
            .values()
            .map(|record| &record["addresses"][0]["cidr"]),
    );
    assert_eq!(attached, ["10.32.0.1/12"]);
    assert_eq!(saved.values[KNOWN_PEERS_KEY].as_array().unwrap().len(), 1);
    assert!(!Networks::load(dir.path().join(options::FILE_NAME)).is_empty());
}
