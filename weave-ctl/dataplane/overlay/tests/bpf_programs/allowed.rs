//! Tests of the allowed addresses in a cluster with host keys. Sleeve's threads apply the same
//! rules.

use std::net::IpAddr;
use std::sync::Arc;

use weave_common::esp::label;
use weave_common::{FloodHops, host_ip, ip_addr};
use weave_overlay::backend::Backend as _;
use weave_types::allowed::AllowedAddresses;
use weave_types::name::PeerName;

use super::flow_cache::on_one_cpu;
use super::spoof::{icmpv6, ipv6_with};
use super::*;

const BROADCAST: [u8; 6] = [0xff; 6];
const OTHER_MAC: [u8; 6] = [2, 0, 0, 0, 0, 3];
const UNKNOWN_MAC: [u8; 6] = [2, 0, 0, 0, 0, 4];
// An address of each host.
const OURS: &str = "10.32.0.1";
const THEIRS: &str = "10.32.1.1";
const OTHERS: &str = "10.32.2.1";
/// Granted to `THEIR_ID`, in a part of the range that has no owner.
const FLOATING: &str = "10.32.9.9";

fn name(id: u32) -> PeerName {
    PeerName::from_u64(0x0600_0000_0000 | u64::from(id)).unwrap()
}

fn addresses() -> AllowedAddresses {
    let owners = [
        ("10.32.0.0/24", OUR_ID),
        ("10.32.1.0/24", THEIR_ID),
        ("10.32.2.0/24", OTHER_ID),
        ("fd00::100/120", THEIR_ID),
        ("fd00::200/120", OTHER_ID),
    ];
    let grants = [
        (THEIR_ID, FLOATING),
        (THEIR_ID, "::/1"),
        (THEIR_ID, "fe80::7"),
    ];

    AllowedAddresses {
        owners: owners
            .map(|(prefix, id)| (prefix.parse().unwrap(), name(id)))
            .into(),
        grants: grants
            .map(|(id, prefix)| (name(id), prefix.parse().unwrap()))
            .into(),
        broadcasts: ["10.47.255.255".parse().unwrap()].into(),
        hidden: [(name(OTHER_ID), "10.32.0.128/25".parse().unwrap())].into(),
    }
}

fn octets(ip: &str) -> Vec<u8> {
    match ip.parse().unwrap() {
        IpAddr::V4(ip) => ip.octets().to_vec(),
        IpAddr::V6(ip) => ip.octets().to_vec(),
    }
}

fn packet(dst: [u8; 6], src: [u8; 6], source: &str, destination: &str) -> Vec<u8> {
    let (mut frame, at) = if source.contains(':') {
        (ipv6_frame(dst, src, 100), 22)
    } else {
        (ipv4_frame(dst, src, 100, true), 26)
    };
    let both = [octets(source), octets(destination)].concat();
    frame[at..at + both.len()].copy_from_slice(&both);
    frame
}

fn arp(dst: [u8; 6], src: [u8; 6], sender: &str, target: &str) -> Vec<u8> {
    let start = [8, 6, 0, 1, 8, 0, 6, 4, 0, 2];
    [
        &dst[..],
        &src,
        &start,
        &src,
        &octets(sender),
        &dst,
        &octets(target),
    ]
    .concat()
}

/// Host with keys, and with a container at `VETH` that has [`OURS`].
struct KeyedHost {
    fixture: Fixture,
    datapath: Datapath,
    tables: ForwardingTables,
}

impl KeyedHost {
    fn new(test: &str) -> Self {
        let mut fixture = on_one_cpu(test);
        fixture.tc("weave_port", &arp(BROADCAST, LOCAL_MAC, OURS, OURS));
        fixture.set_local_mac(LOCAL_MAC, VETH);

        let mut flood = FloodHops {
            count: 1,
            from: OTHER_ID,
            ..FloodHops::default()
        };
        flood.hops[0] = OTHER_ID as u16;

        let sender = |short_id| VxlanSender {
            short_id,
            mark: 0,
            ifindex: LO,
        };
        let senders = [(THEIR_IP, THEIR_ID), (OTHER_IP, OTHER_ID)];
        let tables = ForwardingTables {
            peers: fixture.maps.peers().unwrap(),
            floods: [(OUR_ID, flood), (THEIR_ID, flood)].into(),
            senders: senders.map(|(ip, id)| (ipv4_mapped(ip), sender(id))).into(),
            own_name: Some(name(OUR_ID)),
            short_ids: [OUR_ID, THEIR_ID, OTHER_ID]
                .map(|id| (name(id), id as u16))
                .into(),
            ..ForwardingTables::default()
        };

        let datapath = Self::start(&fixture, &tables);
        Self {
            fixture,
            datapath,
            tables,
        }
    }

    /// Does what a starting daemon does.
    fn start(fixture: &Fixture, tables: &ForwardingTables) -> Datapath {
        let mut datapath =
            Datapath::load(&fixture.dir.0, XdpPolicy::Off, loader::HostNat::Off, 1024).unwrap();
        datapath.set_allowed(Some(Arc::new(addresses()))).unwrap();
        datapath.apply(tables).unwrap();
        datapath
    }

    /// Returns whether a frame of the peer `src` is delivered if it arrives in the ESP tunnel of
    /// the peer `from`.
    fn receives(&mut self, from: u32, src: u32, frame: &[u8]) -> bool {
        let packet = vxlan(label(from as u16), [0; 4], OUR_ID, src, 64, frame);
        self.fixture.decrypted(&packet).0 != DROP
    }

    /// Returns the peer to which a container's packet for a MAC address goes.
    fn peer_for(&mut self, mac: [u8; 6], destination: &str) -> Option<u32> {
        let frame = packet(mac, [2, 0, 0, 0, 0, 9], OURS, destination);
        // The first run learns the source, the second fills the flow cache, and the third uses it.
        let results = [(); 3].map(|()| self.fixture.tc("weave_port", &frame));
        let peers = results.map(|(verdict, out)| {
            let vni = u32::from_be_bytes([0, out[46], out[47], out[48]]);
            (verdict == REDIRECT).then_some(vni >> 12)
        });
        assert_eq!(peers, [peers[0]; 3]);
        peers[0]
    }

    /// Returns the counters that a frame from the bridge raises, apart from those of learning.
    fn counted_for(&mut self, frame: &[u8]) -> Vec<&'static str> {
        let before = self.fixture.maps.counters().unwrap();
        self.fixture.tc("weave_vxlan_out", frame);
        let names = self
            .fixture
            .counted_since(&before)
            .into_iter()
            .map(|(name, _)| name);
        names.filter(|name| *name != "learnt").collect()
    }

    fn peer_of(&self, mac: [u8; 6]) -> Option<u32> {
        self.fixture.mac(mac).map(|entry| entry.peer.into())
    }
}

/// Returns frames with [`OTHER_MAC`], each with the peers from which it is accepted.
fn sources() -> Vec<(&'static str, Vec<u8>, &'static [u32])> {
    const BOTH: &[u32] = &[THEIR_ID, OTHER_ID];
    let ip = |source, destination| packet(LOCAL_MAC, OTHER_MAC, source, destination);
    let flood = |source, destination| packet(BROADCAST, OTHER_MAC, source, destination);
    let behind = |header: &[u8], frame: Vec<u8>| [&frame[..12], header, &frame[12..]].concat();
    let tags = |count| behind(&[0x81, 0, 0, 0].repeat(count), ip(THEIRS, OURS));
    let discovery = |source, next, payload: &[u8]| {
        let mut frame = ipv6_with(source, next, payload);
        frame[6..12].copy_from_slice(&OTHER_MAC);
        frame
    };
    let message = |source, kind, target| discovery(source, 58, &icmpv6(kind, target, OTHER_MAC));

    let mut other_sender = arp(BROADCAST, OTHER_MAC, THEIRS, OURS);
    other_sender[22..28].copy_from_slice(&UNKNOWN_MAC);
    let hidden = [
        &[58, 0, 1, 4, 0, 0, 0, 0][..],
        &icmpv6(136, "fd00::101", OTHER_MAC),
    ]
    .concat();

    vec![
        ("owned", ip(THEIRS, OURS), &[THEIR_ID]),
        ("granted", ip(FLOATING, OURS), &[THEIR_ID]),
        ("of the receiver", ip("10.32.0.2", OURS), &[]),
        (
            "outside, and no grant for IPv6 covers it",
            ip("192.0.2.1", OURS),
            &[],
        ),
        ("IPv6", ip("fd00::201", "fd00::1"), &[OTHER_ID]),
        ("IPv4 in IPv6", ip("::ffff:10.32.1.1", "fd00::1"), &[]),
        ("tagged", tags(2), &[THEIR_ID]),
        ("too many tags", tags(5), &[]),
        ("not IP", behind(&[0x88, 0xb5], ip(THEIRS, OURS)), BOTH),
        ("flood", flood(THEIRS, "224.0.0.18"), &[THEIR_ID]),
        ("DHCP", flood("0.0.0.0", "255.255.255.255"), BOTH),
        ("link-local flood", flood("fe80::1", "ff02::12"), BOTH),
        ("link-local unicast", ip("fe80::1", "fd00::1"), &[]),
        (
            "link-local unicast as a flood",
            flood("fe80::1", "fd00::1"),
            &[],
        ),
        ("ARP", arp(LOCAL_MAC, OTHER_MAC, THEIRS, OURS), &[THEIR_ID]),
        (
            "ARP probe",
            arp(BROADCAST, OTHER_MAC, "0.0.0.0", OURS),
            BOTH,
        ),
        ("ARP for another MAC", other_sender, &[]),
        ("solicitation", message("fe80::1", 135, "fd00::1"), BOTH),
        (
            "duplicate address detection",
            message("::", 135, "fd00::101"),
            &[THEIR_ID],
        ),
        (
            "advertisement",
            message("fe80::1", 136, "fd00::201"),
            &[OTHER_ID],
        ),
        (
            "advertisement for another host",
            message("fd00::201", 136, "fd00::101"),
            &[],
        ),
        (
            "another MAC as option",
            discovery("fd00::101", 58, &icmpv6(136, "fd00::101", UNKNOWN_MAC)),
            &[],
        ),
        (
            "hidden advertisement",
            discovery("fd00::201", 60, &hidden),
            &[],
        ),
        ("router", message("fe80::7", 134, "::"), &[THEIR_ID]),
        ("redirect", message("fd00::201", 137, "::"), &[]),
    ]
}

#[test]
#[ignore = "needs root"]
fn a_frame_is_accepted_only_from_a_host_that_may_use_its_source() {
    let mut host = KeyedHost::new("allowed-sources");
    for (what, frame, peers) in sources() {
        for (peer, ip) in [(THEIR_ID, THEIR_IP), (OTHER_ID, OTHER_IP)] {
            let is_allowed = peers.contains(&peer);
            host.fixture
                .maps
                .set_mac(MacKey::new(OTHER_MAC), None)
                .unwrap();

            let plain = vxlan(ip, OUR_IP, OUR_ID, peer, 64, &frame);
            let skips_stack = host.fixture.tc("weave_underlay", &plain).0 != NEXT;
            assert!(
                is_allowed || !skips_stack,
                "{what} from {peer:x}, unencrypted"
            );

            assert_eq!(
                host.receives(peer, peer, &frame),
                is_allowed,
                "{what} from {peer:x}"
            );
            assert_eq!(
                host.peer_of(OTHER_MAC),
                is_allowed.then_some(peer),
                "{what} from {peer:x}"
            );
        }
    }

    host.receives(
        OTHER_ID,
        OTHER_ID,
        &packet(LOCAL_MAC, OTHER_MAC, THEIRS, OURS),
    );
    let refusals = host.fixture.maps.unallowed().unwrap();
    let (_, latest) = refusals.iter().find(|(id, _)| *id == OTHER_ID).unwrap();
    assert_eq!(ip_addr(latest.ip).to_string(), THEIRS);

    // Only floods may come through another host, and only in a partial mesh.
    for shares_tree in [false, true] {
        host.tables.shares_tree = shares_tree;
        host.datapath.apply(&host.tables).unwrap();
        host.fixture.set_remote_mac(REMOTE_MAC, OTHER_ID);

        for (dst, source, destination, is_flood) in [
            (LOCAL_MAC, THEIRS, OURS, false),
            (BROADCAST, THEIRS, OURS, false),
            (BROADCAST, OTHERS, "239.1.1.1", false),
            (BROADCAST, THEIRS, "239.1.1.1", true),
            (BROADCAST, FLOATING, "224.0.0.18", true),
            (BROADCAST, THEIRS, "10.47.255.255", true),
        ] {
            let frame = packet(dst, REMOTE_MAC, source, destination);
            let is_accepted = host.receives(OTHER_ID, THEIR_ID, &frame);
            assert_eq!(
                is_accepted,
                shares_tree && is_flood,
                "{source} to {destination}"
            );
            let plain = vxlan(OTHER_IP, OUR_IP, OUR_ID, THEIR_ID, 64, &frame);
            assert_eq!(host.fixture.tc("weave_underlay", &plain).0, NEXT);
            assert_eq!(host.peer_of(REMOTE_MAC), Some(OTHER_ID));
        }
    }
}

#[test]
#[ignore = "needs root"]
fn a_packet_goes_to_the_holder_of_its_destination_wherever_its_mac_is() {
    let mut host = KeyedHost::new("allowed-routes");
    // A stolen MAC address diverts nothing.
    assert!(host.receives(
        OTHER_ID,
        OTHER_ID,
        &packet(LOCAL_MAC, REMOTE_MAC, OTHERS, OURS)
    ));
    assert_eq!(host.peer_of(REMOTE_MAC), Some(OTHER_ID));
    assert_eq!(host.peer_for(REMOTE_MAC, THEIRS), Some(THEIR_ID));
    assert_eq!(host.peer_for(REMOTE_MAC, FLOATING), Some(THEIR_ID));
    assert_eq!(host.peer_for(REMOTE_MAC, OTHERS), Some(OTHER_ID));
    assert_eq!(host.peer_for(REMOTE_MAC, "192.0.2.1"), None);
    let refusals = host.fixture.maps.unallowed().unwrap();
    assert_eq!(refusals[0].1.ip, host_ip("192.0.2.1".parse().unwrap()));

    // Those of this host, and one that is used with a granted address, cannot be stolen.
    assert!(host.receives(
        THEIR_ID,
        THEIR_ID,
        &arp(BROADCAST, REMOTE_MAC, FLOATING, FLOATING)
    ));

    assert!(host.receives(
        OTHER_ID,
        OTHER_ID,
        &packet(LOCAL_MAC, REMOTE_MAC, OTHERS, OURS)
    ));
    assert_eq!(host.peer_of(REMOTE_MAC), Some(THEIR_ID));

    for local in [LOCAL_MAC, name(OUR_ID).to_bytes()] {
        assert!(!host.receives(
            OTHER_ID,
            OTHER_ID,
            &packet(BROADCAST, local, OTHERS, "239.1.1.1")
        ));
    }

    // A stale or poisoned neighbour cache loses nothing.
    let stale = packet(UNKNOWN_MAC, REMOTE_MAC, THEIRS, OURS);
    let tunnelled = vxlan(label(THEIR_ID as u16), [0; 4], OUR_ID, THEIR_ID, 64, &stale);
    let repaired = packet(LOCAL_MAC, REMOTE_MAC, THEIRS, OURS);
    assert_eq!(host.fixture.decrypted(&tunnelled), (REDIRECT, repaired));

    // No unicast is flooded.
    let unicast = |dst, destination| packet(dst, LOCAL_MAC, OURS, destination);
    assert_eq!(
        host.counted_for(&unicast(UNKNOWN_MAC, THEIRS)),
        ["bridge_out"]
    );
    assert_eq!(
        host.counted_for(&arp(UNKNOWN_MAC, LOCAL_MAC, OURS, THEIRS)),
        ["bridge_out"]
    );
    for refused in [
        unicast(UNKNOWN_MAC, "192.0.2.1"),
        unicast(BROADCAST, THEIRS),
    ] {
        assert_eq!(host.counted_for(&refused), ["drop_unallowed_destination"]);
    }

    let foreign = packet(REMOTE_MAC, LOCAL_MAC, "192.0.2.1", THEIRS);
    assert_eq!(host.counted_for(&foreign), ["bridge_out", "sent_unallowed"]);
    let of_network = packet(BROADCAST, LOCAL_MAC, "10.32.0.200", "10.47.255.255");
    assert_eq!(host.counted_for(&of_network), ["flood", "flood_hidden"]);

    // A new daemon keeps the addresses of the hosts that it has not heard of, until their short IDs
    // go to others.
    host.tables
        .short_ids
        .retain(|_, id| u32::from(*id) == OUR_ID);
    host.datapath = KeyedHost::start(&host.fixture, &host.tables);
    assert_eq!(host.peer_for(REMOTE_MAC, OTHERS), Some(OTHER_ID));

    host.tables.short_ids.insert(name(9), OTHER_ID as u16);
    host.datapath.apply(&host.tables).unwrap();
    assert_eq!(host.peer_for(REMOTE_MAC, OTHERS), None);
    assert_eq!(host.peer_for(REMOTE_MAC, THEIRS), Some(THEIR_ID));
}

#[test]
#[ignore = "needs root"]
fn arp_and_neighbour_discovery_count_only_from_their_origin() {
    let mut host = KeyedHost::new("allowed-relayed");
    host.tables.shares_tree = true;
    host.datapath.apply(&host.tables).unwrap();

    let to_all = |source, payload: &[u8]| {
        let mut frame = ipv6_with(source, 58, payload);
        frame[..12].copy_from_slice([BROADCAST, OTHER_MAC].as_flattened());
        frame[38..54].copy_from_slice(&octets("ff02::1"));
        frame
    };
    let message = |source, kind, target| to_all(source, &icmpv6(kind, target, OTHER_MAC));
    let request = arp(BROADCAST, OTHER_MAC, THEIRS, OURS);
    let tagged = [&request[..12], &[0x81, 0, 0, 0], &request[12..]].concat();

    for (what, frame) in [
        ("request", request),
        ("tagged", tagged),
        ("gratuitous", arp(BROADCAST, OTHER_MAC, FLOATING, FLOATING)),
        ("solicitation", message("fd00::101", 135, "fd00::1")),
        (
            "duplicate address detection",
            message("::", 135, "fd00::101"),
        ),
        ("advertisement", message("fd00::101", 136, "fd00::101")),
        (
            "router solicitation",
            to_all("fd00::101", &[133, 0, 0, 0, 0, 0, 0, 0]),
        ),
        ("router advertisement", message("fe80::7", 134, "::")),
    ] {
        host.fixture
            .maps
            .set_mac(MacKey::new(OTHER_MAC), None)
            .unwrap();
        assert!(!host.receives(OTHER_ID, THEIR_ID, &frame), "{what}");
        assert_eq!(host.peer_of(OTHER_MAC), None, "{what}");
        assert!(host.receives(THEIR_ID, THEIR_ID, &frame), "{what}");
        assert_eq!(
            host.fixture.maps.counters().unwrap().flood_relay,
            0,
            "{what}"
        );
    }
}

#[test]
#[ignore = "needs root"]
fn the_grant_of_a_router_opens_no_network_outside_its_scope() {
    const BEHIND: &str = "192.0.2.1";
    const FOREIGN: &str = "10.32.0.200";

    let mut host = KeyedHost::new("allowed-scope");
    let mut allowed = addresses();
    let routers = [THEIR_ID, OTHER_ID].map(|id| (name(id), "192.0.2.0/24".parse().unwrap()));
    allowed.grants.extend(routers);
    host.datapath.set_allowed(Some(Arc::new(allowed))).unwrap();
    host.datapath.apply(&host.tables).unwrap();

    for (peer, destination, is_accepted) in [
        (THEIR_ID, FOREIGN, true),
        (OTHER_ID, OURS, true),
        (OTHER_ID, FOREIGN, false),
    ] {
        for make in [packet, arp] {
            let frame = make(LOCAL_MAC, OTHER_MAC, BEHIND, destination);
            assert_eq!(
                host.receives(peer, peer, &frame),
                is_accepted,
                "{peer:x} to {destination}"
            );
        }
    }
}
