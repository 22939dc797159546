//! Connections over UDP (wire.md 14.8).

use super::*;

const HUB: u64 = 1;
const PEER: u64 = 0x20;
const OVER_UDP: u64 = 5;

fn punched() -> SocketAddr {
    "198.51.100.1:4000".parse().unwrap()
}

fn dials(outputs: &[MeshOutput]) -> usize {
    let dial = MeshOutput::DialUdp { target: punched() };
    outputs.iter().filter(|output| **output == dial).count()
}

fn report(fixture: &mut MeshFixture, address: Option<SocketAddr>) {
    fixture.input(MeshInput::DirectAddress {
        peer: name(PEER),
        address,
    });
}

fn complete_dial(fixture: &mut MeshFixture, conn: u64) {
    fixture.input(MeshInput::HandshakeDone(Box::new(CompletedHandshake {
        outbound: true,
        dialled: Some(punched()),
        remote: punched(),
        is_over_udp: true,
        ..MeshFixture::handshake(conn, PEER, PEER, conn)
    })));
}

fn relayed() -> MeshFixture {
    let mut fixture = MeshFixture::new();
    fixture.accept(1, HUB);
    fixture.input(MeshInput::Established { conn: ConnId(1) });

    let records = [
        summary(HUB, HUB, 1, &[OWN, PEER]),
        summary(PEER, PEER, 1, &[HUB]),
    ];
    fixture.receive(1, topology(&records));
    fixture
}

fn connected() -> MeshFixture {
    let mut fixture = relayed();
    report(&mut fixture, Some(punched()));
    complete_dial(&mut fixture, OVER_UDP);
    fixture.wait_until(1000);
    assert_eq!(
        fixture.mesh.connection_to(name(PEER)),
        Some(ConnId(OVER_UDP))
    );
    fixture
}

fn rebooted() -> MeshFixture {
    let saved = connected().mesh.take_udp_addresses().unwrap();
    let mut fixture = MeshFixture::new();
    fixture.mesh.restore_udp_addresses(saved);
    fixture
}

#[test]
fn a_direct_address_is_dialled_with_back_off() {
    let mut fixture = relayed();
    report(&mut fixture, Some(punched()));
    for due in [2000, 6000, 14_000] {
        assert_eq!(dials(&fixture.wait_until(due - 1)), 0);
        assert_eq!(dials(&fixture.wait_until(due)), 1);
        fixture.input(MeshInput::UdpDialFailed { target: punched() });
    }
}

#[test]
fn the_relay_takes_over_as_soon_as_the_direct_address_changes() {
    for address in [None, Some(addr(99))] {
        let mut fixture = connected();
        report(&mut fixture, address);
        assert_eq!(fixture.mesh.connection_to(name(PEER)), None);
        let hop = fixture
            .mesh
            .routes
            .next_hop(name(PEER), crate::routes::Edges::All);
        assert_eq!(hop, Some(name(HUB)));
    }
}

#[test]
fn a_connection_ends_when_the_topology_shows_a_restart() {
    let mut fixture = connected();
    fixture.receive(1, topology(&[summary(PEER, PEER + 1, 9, &[HUB])]));
    fixture.wait_until(1100);
    assert_eq!(fixture.mesh.connection_to(name(PEER)), None);
}

#[test]
fn tcp_wins_in_either_order() {
    let mut fixture = connected();
    fixture.accept(9, PEER);
    assert_eq!(fixture.mesh.connection_to(name(PEER)), Some(ConnId(9)));
    complete_dial(&mut fixture, 2);
    assert_eq!(fixture.mesh.connection_to(name(PEER)), Some(ConnId(9)));
}

#[test]
fn the_punched_address_is_neither_published_nor_dialled_by_tcp() {
    let mesh = connected().mesh;
    let link = mesh.own().unwrap().connection_with(name(PEER)).unwrap();
    assert_eq!(link.remote_addr, "udp");
    assert!(!link.outbound);
    assert_eq!(mesh.remembered_at(punched()), None);
}

#[test]
fn a_saved_address_is_dialled_and_has_to_be_validated_again() {
    let mut fixture = rebooted();
    assert_eq!(dials(&fixture.wait_until(500)), 1);

    complete_dial(&mut fixture, OVER_UDP);
    fixture.wait_until(10_000);
    assert_eq!(
        fixture.mesh.connection_to(name(PEER)),
        Some(ConnId(OVER_UDP))
    );

    fixture.wait_until(10_500);
    assert_eq!(fixture.mesh.connection_to(name(PEER)), None);
}

#[test]
fn a_saved_address_is_not_dialled_while_a_coordinator_is_up() {
    let mut fixture = rebooted();
    fixture.accept(1, HUB);
    let outputs = fixture.wait_until(200_000);
    assert_eq!(dials(&outputs), 0);
    assert!(outputs.contains(&MeshOutput::OpenUdp { target: punched() }));
}
