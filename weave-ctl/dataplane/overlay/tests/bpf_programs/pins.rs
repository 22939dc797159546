//! Tests of pinned maps that another version of weave has left.

use super::*;

#[test]
#[ignore = "needs root"]
fn pinned_maps_with_another_layout_are_not_reused() {
    let fixture = Fixture::new("shape");
    let dir = fixture.dir.0.clone();
    assert!(!fixture.loaded.adopted);

    let again = loader::load(&dir, loader::HostNat::Off, 1024).unwrap();
    assert!(again.adopted, "same version: state is kept");

    std::fs::remove_file(loader::maps_dir(&dir).join("HANDOVERS")).unwrap();
    let extended = loader::load(&dir, loader::HostNat::Off, 1024).unwrap();
    assert!(extended.adopted, "a build with fewer maps: state is kept");

    // Simulates another layout: the map SENDERS is pinned under the name PEERS.
    let pin = loader::maps_dir(&dir).join("PEERS");
    std::fs::remove_file(&pin).unwrap();
    std::fs::rename(loader::maps_dir(&dir).join("SENDERS"), &pin).unwrap();

    let fresh = loader::load(&dir, loader::HostNat::Off, 1024).unwrap();
    assert!(!fresh.adopted);
    FastPathMaps::open(&dir).unwrap().peers().unwrap();
}

#[test]
#[ignore = "needs root"]
fn maps_get_another_size_without_losing_their_entries() {
    let fixture = Fixture::new("resize");
    let dir = &fixture.dir.0;
    let key = |number: u8| MacKey::new([2, 0, 0, 0, 9, number]);
    let mut maps = FastPathMaps::open(dir).unwrap();
    for number in 0..100 {
        let entry = MacEntry {
            flags: if number == 77 { MacEntry::LOCAL } else { 0 },
            ..MacEntry::default()
        };
        maps.set_mac(key(number), Some(entry)).unwrap();
    }

    let known = maps.macs().unwrap().len();
    let peers = maps.peers().unwrap();
    for (containers, entries) in [(30_000, known), (16, 32)] {
        assert!(
            loader::load(dir, loader::HostNat::Off, containers)
                .unwrap()
                .adopted
        );

        let maps = FastPathMaps::open(dir).unwrap();
        let usage = maps.usage().unwrap();
        let resized = usage.iter().filter(|map| map.capacity == 2 * containers);
        assert_eq!(
            resized.map(|map| map.name).collect::<Vec<_>>(),
            ["MACS", "OWNERS"]
        );

        let macs = maps.macs().unwrap();
        assert_eq!(macs.len(), entries);
        assert!(macs.iter().any(|(mac, _)| *mac == key(77)));
        assert_eq!(maps.peers().unwrap(), peers);
    }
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

    loader::load(&fixture.dir.0, loader::HostNat::Off, 1024).unwrap();
    assert!(!old.exists() && !link.exists());
    assert!(other.exists(), "other directories are kept");
    assert_eq!(maps.read_dir().unwrap().count(), 23);
}
