//! Tests of pinned maps that another version of weave has left.

use super::*;

#[test]
#[ignore = "needs root"]
fn pinned_maps_with_another_layout_are_not_reused() {
    let fixture = Fixture::new("shape");
    let dir = fixture.dir.0.clone();
    assert!(!fixture.loaded.adopted);
    let again = loader::load(&dir, loader::HostNat::Off).unwrap();
    assert!(again.adopted, "same version: state is kept");
    // Simulates another layout: the map SENDERS is pinned under the name PEERS.
    let pin = loader::maps_dir(&dir).join("PEERS");
    std::fs::remove_file(&pin).unwrap();
    std::fs::rename(loader::maps_dir(&dir).join("SENDERS"), &pin).unwrap();
    let fresh = loader::load(&dir, loader::HostNat::Off).unwrap();
    assert!(!fresh.adopted);
    Maps::open(&dir).unwrap().peers().unwrap();
}

#[test]
#[ignore = "needs root"]
fn pins_of_other_versions_are_removed() {
    let fixture = Fixture::new("version");
    let [old, other] = ["v1", "vault"].map(|name| fixture.dir.0.join(name));
    for dir in [&old, &other] {
        std::fs::create_dir(dir).unwrap();
    }
    let link = loader::links_dir(&fixture.dir.0).join("port-7");
    let maps = loader::maps_dir(&fixture.dir.0);
    std::fs::rename(maps.join("SENDERS"), old.join("SENDERS")).unwrap();
    std::fs::rename(maps.join("COUNTERS"), &link).unwrap();
    loader::load(&fixture.dir.0, loader::HostNat::Off).unwrap();
    assert!(!old.exists() && !link.exists());
    assert!(other.exists(), "other directories are kept");
    assert_eq!(maps.read_dir().unwrap().count(), 17);
}
