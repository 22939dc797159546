//! Tests of announced addresses, and of the attempts at them.

use super::*;
use crate::targets::DialEffort;

fn at(text: &str) -> SocketAddr {
    text.parse().unwrap()
}

impl MeshFixture {
    /// Learns of peer 3 behind neighbour 1, and of the addresses that it announces.
    fn hear_of_third(&mut self, addresses: &[SocketAddr]) {
        let mut third = summary(3, 3, 1, &[1]);
        third.addresses = addresses.to_vec();
        self.mesh
            .merge_topology(self.now, vec![summary(1, 1, 2, &[OWN, 3]), third]);
    }

    fn fail(&mut self, target: SocketAddr) -> Vec<SocketAddr> {
        let error = ConnectionError::other("no route to host");
        dialled(&self.input(MeshInput::DialFailed {
            target,
            error,
            connected: false,
        }))
    }
}

#[test]
fn addresses_are_tried_one_by_one_and_are_saved() {
    let mut fixture = MeshFixture::with_neighbours(1);
    fixture.hear_of_third(&[addr(31), addr(32), addr(33)]);
    assert_eq!(dialled(&fixture.wait_until(4000)), [addr(3)]);
    assert_eq!(
        dialled(&fixture.wait_until(4200)),
        [addr(31)],
        "after the head start"
    );
    assert_eq!(fixture.error_of(addr(31)), None, "a guess is not listed");

    assert_eq!(fixture.fail(addr(3)), []);
    assert_eq!(fixture.fail(addr(31)), [addr(32)]);
    assert_eq!(reasons(&fixture.dial(2, 3, 3, addr(32))), []);
    assert_eq!(dialled(&fixture.wait_until(60_000)), []);
    assert_eq!(fixture.mesh.connections_status(fixture.now).len(), 2);

    let mut next = MeshFixture::new();
    next.mesh
        .restore_known_peers(fixture.mesh.take_known_peers().unwrap());
    assert_eq!(next.mesh.addresses_of(name(3)), [32, 3, 31, 33].map(addr));
}

#[test]
fn implausible_announcements_are_ignored() {
    let mut fixture = MeshFixture::with_neighbours(1);
    fixture.mesh.configure_addresses(AddressSettings {
        container_ranges: vec!["10.32.0.0/12".parse().unwrap()],
        ..AddressSettings::default()
    });
    fixture.input(MeshInput::OwnAddresses(OwnAddresses {
        interfaces: vec![addr(OWN).ip()],
        ..OwnAddresses::default()
    }));

    let forwarded = at("192.0.2.1:7000");
    fixture.hear_of_third(&[
        at("[::ffff:127.0.0.1]:6783"),
        at("10.32.0.1:6783"),
        at("192.0.2.1:22"),
        addr(OWN),
        forwarded,
    ]);
    assert_eq!(fixture.mesh.addresses_of(name(3)), [addr(3)]);

    fixture.mesh.address_settings.is_authenticated = true;
    assert_eq!(fixture.mesh.addresses_of(name(3)), [addr(3), forwarded]);
}

#[test]
fn an_address_of_another_neighbour_is_dialled_only_once() {
    let mut fixture = MeshFixture::with_neighbours(1);
    fixture.hear_of_third(&[addr(31)]);
    assert_eq!(dialled(&fixture.wait_until(5000)), [addr(3), addr(31)]);
    assert_eq!(reasons(&fixture.dial(9, 1, 1, addr(31))).len(), 1);
    fixture.fail(addr(3));
    assert_eq!(dialled(&fixture.wait_until(60_000)), [addr(3)]);
}

#[test]
fn without_discovery_only_advertised_addresses_are_announced() {
    let mut fixture = MeshFixture::new();
    fixture.mesh.address_settings.advertised = vec![addr(7)];
    let public = at("192.0.2.1:6783");
    let own = MeshInput::OwnAddresses(OwnAddresses {
        interfaces: vec![addr(8).ip()],
        translated: [public.ip()].into(),
    });
    fixture.input(own.clone());
    assert_eq!(
        fixture.mesh.own().unwrap().addresses,
        [addr(7), addr(8), public]
    );
    assert_eq!(fixture.mesh.public_addresses(), [public]);

    fixture.mesh.config.discovery = false;
    fixture.input(own);
    assert_eq!(fixture.mesh.own().unwrap().addresses, [addr(7)]);
}

#[test]
fn only_a_peer_that_this_host_has_reached_is_polled() {
    let mut fixture = MeshFixture::with_neighbours(2);
    fixture.connect(3);
    fixture.dial(3, 3, 3, addr(3));
    fixture.wait_until(20_000);

    let mut running = dialled(&[fixture.lose_connection(2), fixture.lose_connection(3)].concat());
    let mut polls = Vec::new();
    for second in 23..623 {
        while let Some(target) = running.pop() {
            if fixture.mesh.dial_effort(target) == DialEffort::Brief {
                polls.push(target);
            }
            running.extend(fixture.fail(target));
        }
        running = dialled(&fixture.wait_until(second * 1000));
    }

    assert!(polls.iter().all(|target| *target == addr(3)));
    assert!(
        (85..=100).contains(&polls.len()),
        "{} in ten minutes",
        polls.len()
    );
}
