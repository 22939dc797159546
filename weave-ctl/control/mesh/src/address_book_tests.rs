//! Tests of the address book: which addresses are kept, and for how long.
#![allow(clippy::unwrap_used)]

use super::*;

fn name(number: u64) -> PeerName {
    PeerName::from_u64(number).unwrap()
}

fn at(text: &str) -> SocketAddr {
    text.parse().unwrap()
}

/// Addresses dialled when no peer is reachable.
fn dial_addresses(address_book: &AddressBook) -> Vec<String> {
    address_book
        .absent_addresses(|_| false)
        .iter()
        .map(ToString::to_string)
        .collect()
}

#[test]
fn absent_peers_are_dialled_at_former_addresses() {
    let mut address_book = AddressBook::default();
    address_book.record_connection(name(1), "h1", at("10.0.0.1:6783"), false, 100);
    address_book.record_reported(name(2), "h2", &BTreeSet::from([at("10.0.0.2:6783")]), 100);
    address_book.record_connection(name(3), "h3", at("[fd00::1]:6783"), false, 100);
    let all = ["10.0.0.1:6783", "10.0.0.2:6783", "[fd00::1]:6783"];
    assert_eq!(dial_addresses(&address_book), all);
    assert!(address_book.absent_addresses(|_| true).is_empty());

    let saved = address_book.take_changed().unwrap();
    assert_eq!(
        address_book.take_changed(),
        None,
        "written when something changes"
    );
    address_book.record_connection(name(1), "h1", at("10.0.0.1:6783"), false, 200);
    address_book.mark_seen(name(2), 200);
    assert_eq!(address_book.take_changed(), None);
    assert_eq!(
        dial_addresses(&AddressBook::restore(saved)),
        dial_addresses(&address_book)
    );

    for last in 3..9 {
        address_book.record_connection(
            name(1),
            "h1",
            at(&format!("10.0.0.{last}:6783")),
            false,
            300,
        );
    }
    assert_eq!(address_book.peers[&name(1)].addresses.len(), MAX_ADDRESSES);
    assert_eq!(
        address_book.peers[&name(1)].addresses[0],
        at("10.0.0.8:6783")
    );
}

#[test]
fn absent_peers_expire() {
    let mut address_book = AddressBook::default();
    address_book.record_connection(name(1), "h1", at("10.0.0.1:6783"), false, 0);
    address_book.record_connection(name(2), "h2", at("10.0.0.2:6783"), false, 0);
    address_book.mark_seen(name(2), RETENTION);
    address_book.expire(RETENTION + 1);
    assert_eq!(dial_addresses(&address_book), ["10.0.0.2:6783"]);
}

#[test]
fn forgotten_peers_are_not_dialled_again() {
    let mut address_book = AddressBook::default();
    let first = at("10.0.0.1:6783");
    let second = at("10.0.0.2:6783");
    let meet = |address_book: &mut AddressBook, requested| {
        address_book.record_connection(name(1), "h1", first, requested, 100);
        address_book.record_connection(name(2), "h2", second, requested, 100);
    };

    meet(&mut address_book, false);
    address_book.forget(first.ip());
    address_book.mark_left("h2");
    assert_eq!(dial_addresses(&address_book), [""; 0]);
    assert!(!address_book.may_dial(name(1)) && !address_book.may_dial(name(2)));

    let mut address_book = AddressBook::restore(address_book.take_changed().unwrap());
    meet(&mut address_book, false);
    assert_eq!(
        dial_addresses(&address_book),
        ["10.0.0.2:6783"],
        "a peer that has left may return"
    );

    meet(&mut address_book, true);
    assert_eq!(
        dial_addresses(&address_book).len(),
        2,
        "a requested connection allows dialling again"
    );

    address_book.forget(first.ip());
    address_book.allow_dialling(first.ip());
    assert_eq!(dial_addresses(&address_book).len(), 2);

    address_book.record_connection(name(2), "h2", at("10.0.0.9:6783"), false, 100);
    address_book.forget(second.ip());
    assert_eq!(
        dial_addresses(&address_book),
        ["10.0.0.1:6783", "10.0.0.9:6783"],
        "it has moved"
    );

    address_book.remove_address(first);
    assert_eq!(dial_addresses(&address_book), ["10.0.0.9:6783"]);
}

#[test]
fn connected_peers_replace_peers_known_from_others() {
    let mut address_book = AddressBook::default();
    for number in 1..=2 * MAX_PEERS as u64 {
        address_book.record_reported(
            name(number),
            "",
            &BTreeSet::from([at("10.0.0.1:6783")]),
            100,
        );
    }
    assert_eq!(address_book.peers.len(), MAX_PEERS);

    for number in 1..=MAX_PEERS as u64 {
        address_book.record_connection(name(1000 + number), "", at("10.0.0.2:6783"), false, 100);
    }
    assert_eq!(dial_addresses(&address_book), ["10.0.0.2:6783"]);

    address_book.record_connection(name(5000), "", at("10.0.0.3:6783"), false, 200);
    assert!(
        !address_book.may_dial(name(5000)),
        "all stored peers were seen recently"
    );

    address_book.record_connection(name(5000), "", at("10.0.0.3:6783"), false, 200 + DAY);
    assert!(address_book.may_dial(name(5000)) && address_book.peers.len() == MAX_PEERS);
}

/// Saves and restores the address book, and returns the time at which peer 1 was lost.
fn lost_after_restart(address_book: &mut AddressBook) -> Option<i64> {
    let restored = AddressBook::restore(address_book.take_changed().unwrap());
    restored.get(name(1)).unwrap().lost
}

#[test]
fn only_an_observed_loss_starts_a_downtime() {
    let mut address_book = AddressBook::default();
    address_book.record_connection(name(1), "h1", at("10.0.0.1:6783"), false, 100);
    assert_eq!(lost_after_restart(&mut address_book), None);

    address_book.mark_lost(name(1), 200);
    assert_eq!(lost_after_restart(&mut address_book), Some(200));

    address_book.record_connection(name(1), "h1", at("10.0.0.1:6783"), false, 210);
    assert_eq!(lost_after_restart(&mut address_book), None);
}
