//! One table of forwarding decisions, for all four places that make them: the BPF program of a
//! port, its shortcut, the rules for Open vSwitch (run by `ovs/tests.rs`), and sleeve.
//!
//! This host is peer 1. Peers 2 and 3 are its neighbours, peer 4 is behind 3, and no route leads to
//! peer 5. Broadcasts of peer 2 go on to 3.
#![allow(clippy::unwrap_used)]

use std::net::UdpSocket;
use std::sync::Arc;
use std::time::{Duration, Instant};

use aya::programs::{SchedClassifier, TestRun, TestRunOptions};
use weave_common::{Config, FloodHops, MacEntry, MacKey, NextHop, VxlanSender, ipv4_mapped};
use weave_netlink::Mac;
use weave_os::file::IfFound as _;
use weave_paths::SessionId;
use weave_testkit::{in_new_netns, run};
use weave_types::name::PeerName;
use weave_types::sources::Sources;

use self::FrameFate::{Dropped, Flooded, Local, Sent};
use self::FrameOrigin::{Container, Neighbour};
use crate::fastdp::attach::Hook;
use crate::fastdp::datapath;
use crate::fastdp::loader;
use crate::fastdp::maps::FastPathMaps;
use crate::forwarding::ForwardingTables;
use crate::sleeve::{self, engine, engine_tests::packet_socket, packet};

/// Short ID of this host.
pub(crate) const OWN: u8 = 1;
/// UDP port of the overlay.
pub(crate) const PORT: u16 = 6784;
/// Addresses of this host's containers. The first one sends.
pub(crate) const CONTAINERS: [Mac; 2] = [A, B];
const A: Mac = [2, 0, 0, 0, 1, 0xa];
const B: Mac = [2, 0, 0, 0, 1, 0xb];
const ALL: Mac = [0xff; 6];
const GROUP: Mac = [1, 0, 0x5e, 0, 0, 1];
/// Reachable peers, each with its next hop.
const ROUTES: [(u8, u8); 3] = [(2, 2), (3, 3), (4, 3)];

/// Place from which a frame comes.
#[derive(Debug, Clone, Copy)]
pub(crate) enum FrameOrigin {
    Container,
    /// Neighbour that sends the frame, source peer and destination peer.
    Neighbour(u8, u8, u8),
}

/// Forwarding decision for a frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FrameFate {
    /// The frame goes to a container of this host only.
    Local,
    /// Neighbour that gets the frame, source peer and destination peer.
    Sent(u8, u8, u8),
    Flooded,
    Dropped,
}

const fn remote(number: u8) -> Mac {
    [2, 0, 0, 0, 2, number]
}

/// Cases in the order in which they run: what one teaches about an address, later ones use.
#[rustfmt::skip]
const CASES: &[(&str, FrameOrigin, [Mac; 2], FrameFate)] = &[
    ("broadcast",                      Container,          [A, ALL],         Flooded),
    ("multicast",                      Container,          [A, GROUP],       Flooded),
    ("unknown destination",            Container,          [A, remote(2)],   Flooded),
    ("to another container here",      Container,          [A, B],           Local),
    ("from a neighbour",               Neighbour(2, 2, 1), [remote(2), A],   Local),
    ("to that neighbour",              Container,          [A, remote(2)],   Sent(2, 1, 2)),
    ("from an indirect peer",            Neighbour(3, 4, 1), [remote(4), A],   Local),
    ("to that peer",                   Container,          [A, remote(4)],   Sent(3, 1, 4)),
    ("from an address that has moved", Neighbour(3, 3, 1), [remote(2), A],   Local),
    ("to its new place",               Container,          [A, remote(2)],   Sent(3, 1, 3)),
    ("from a peer without a route",    Neighbour(3, 5, 1), [remote(5), A],   Local),
    ("to a peer without a route",      Container,          [A, remote(5)],   Dropped),
    ("from a group address",           Container,          [GROUP, remote(4)], Dropped),
    ("from no address",                Container,          [[0; 6], remote(4)], Dropped),
    ("remote, from a group address",   Neighbour(2, 2, 1), [GROUP, A],       Dropped),
    ("remote, with a local address",   Neighbour(2, 2, 1), [B, A],           Dropped),
    ("to the address that was forged", Container,          [A, B],           Local),
    ("in this host's name",            Neighbour(2, 1, 1), [remote(7), A],   Dropped),
    ("from an unknown peer",           Neighbour(2, 9, 1), [remote(7), A],   Dropped),
    ("from an unknown sender",         Neighbour(9, 2, 1), [remote(7), A],   Dropped),
    ("to what dropped frames claimed", Container,          [A, remote(7)],   Flooded),
    ("relayed",                        Neighbour(2, 2, 4), [remote(8), remote(4)], Sent(3, 2, 4)),
    ("to the source of a relayed one", Container,          [A, remote(8)],   Flooded),
    ("relayed back to its sender",     Neighbour(3, 3, 4), [remote(8), remote(4)], Dropped),
    ("relayed without a route",        Neighbour(2, 2, 5), [remote(8), remote(5)], Dropped),
    ("relayed to an unknown peer",     Neighbour(2, 2, 9), [remote(8), remote(9)], Dropped),
    ("remote broadcast",               Neighbour(2, 2, 1), [remote(6), ALL], Flooded),
    ("to the sender of the broadcast", Container,          [A, remote(6)],   Sent(2, 1, 2)),
];

/// Runs all cases against `decide`, which gets source and destination address. Each runs twice,
/// because of caches.
pub(crate) fn check(mut decide: impl FnMut(FrameOrigin, [Mac; 2]) -> FrameFate) {
    for (what, origin, macs, fate) in CASES {
        assert_eq!(
            [decide(*origin, *macs), decide(*origin, *macs)],
            [*fate; 2],
            "{what}"
        );
    }
}

/// Returns the underlay address of a peer.
pub(crate) fn address(peer: u8) -> [u8; 4] {
    [127, 0, 0, peer]
}

/// Returns the tables of the fast path.
pub(crate) fn tables() -> ForwardingTables {
    let mut tables = ForwardingTables::default();

    for (peer, via) in ROUTES {
        let hop = NextHop {
            flags: NextHop::USABLE | NextHop::HAS_MACS,
            via: via.into(),
            remote_ip: ipv4_mapped(address(via)),
            local_ip: ipv4_mapped(address(OWN)),
            ifindex: 1,
            vxlan_ifindex: 1,
            mtu: 1400,
            port: PORT,
            ..NextHop::default()
        };
        tables.peers.insert(peer.into(), hop);
        tables.senders.insert(
            hop.remote_ip,
            VxlanSender {
                ifindex: 1,
                short_id: hop.via,
                mark: 0,
            },
        );
    }
    tables.peers.insert(5, NextHop::default());

    for (origin, from, hops) in [(1, 0, &[2, 3][..]), (2, 2, &[3])] {
        let mut tree = FloodHops {
            from,
            count: hops.len() as u32,
            ..FloodHops::default()
        };
        tree.hops[..hops.len()].copy_from_slice(hops);
        tables.floods.insert(origin, tree);
    }

    tables
}

/// Returns a frame with IPv4, which the shortcut handles, or with IPv6 and no payload, which it
/// leaves alone.
fn frame([src, dst]: [Mac; 2], is_ipv4: bool) -> Vec<u8> {
    let header: &[u8] = if is_ipv4 {
        &[
            8, 0, 0x45, 0, 0, 60, 0, 0, 0x40, 0, 64, 17, 0, 0, 10, 32, 0, 1, 10, 32, 0, 2,
        ]
    } else {
        &[0x86, 0xdd, 0x60, 0, 0, 0, 0, 20, 59, 64, 0xfd]
    };
    let mut frame = [&dst, &src, header].concat();
    frame.resize(74, 0);
    frame
}

/// Runs the cases against the BPF programs. `with_shortcut`: frames of containers are such that the
/// shortcut takes.
fn check_bpf(with_shortcut: bool) {
    const NEXT: u32 = u32::MAX;
    const OUTER: usize = 50;

    let dir = format!(
        "/sys/fs/bpf/weave-test-{}-decisions-{with_shortcut}",
        std::process::id()
    );
    let dir = std::path::Path::new(&dir);
    let loaded = loader::load(dir, loader::HostNat::Off, 1024);
    let maps = FastPathMaps::open(dir);
    // The open maps stay, and a failure below leaves no pins.
    std::fs::remove_dir_all(dir).unwrap();
    let mut ebpf = loaded.unwrap().ebpf;
    let mut maps = maps.unwrap();

    let tables = tables();
    let mut config = Config {
        flags: Config::ENABLED,
        short_id: OWN.into(),
        vxlan_ifindex: 1,
        ..Config::default()
    };
    config.ports[0] = PORT;
    config.local_ips[0] = ipv4_mapped(address(OWN));
    maps.set_config(config).unwrap();
    maps.sync_peers(&tables.peers).unwrap();
    maps.sync_senders(&tables.senders).unwrap();

    // Test runs take place on the interface with index 1.
    for (ifindex, mac) in (1..).zip(CONTAINERS) {
        let entry = MacEntry {
            ifindex,
            flags: MacEntry::LOCAL,
            ..MacEntry::default()
        };
        maps.set_mac(MacKey::new(mac), Some(entry)).unwrap();
        maps.set_source(
            ifindex,
            Some(datapath::source(
                mac,
                &[],
                &"0.0.0.0/0,::/0"
                    .parse::<Sources>()
                    .unwrap()
                    .ranges(&[].into()),
            )),
        )
        .unwrap();
    }

    let mut pass = |hook, packet: &[u8]| {
        let program: &mut SchedClassifier = loader::program(&mut ebpf, hook).unwrap();
        let mut out = vec![0; 512];
        let options = TestRunOptions {
            data_in: Some(packet),
            data_out: Some(&mut out),
            ..TestRunOptions::default()
        };
        let result = program.test_run(options).unwrap();
        out.truncate(result.data_size_out as usize);
        (result.return_value, out)
    };

    check(|origin, macs| {
        let inner = frame(macs, with_shortcut);
        let (verdict, out) = match origin {
            Container => {
                // The program for netkit consists of the shortcut alone.
                let short = pass(Hook::Netkit, &inner);
                let whole = pass(Hook::Port, &inner);
                let is_sent = whole.1.len() > inner.len();
                assert_eq!(
                    short.0 != NEXT,
                    with_shortcut && is_sent,
                    "whether the shortcut takes {macs:x?}"
                );
                if short.0 == NEXT { whole } else { short }
            }
            Neighbour(via, src, dst) => {
                let vni = (u32::from(dst) << 20 | u32::from(src) << 8).to_be_bytes();
                let [ip, udp] = [36, 16].map(|headers| (inner.len() + headers) as u8);
                let ip = [8, 0, 0x45, 0, 0, ip, 0, 0, 0x40, 0, 64, 17, 0, 0];
                let udp = [
                    &[0xc0, 1][..],
                    &PORT.to_be_bytes(),
                    &[0, udp, 0, 0, 8, 0, 0, 0],
                ]
                .concat();
                // The loopback device has the address zero.
                pass(
                    Hook::Underlay,
                    &[
                        &[0; 12][..],
                        &ip,
                        &address(via),
                        &address(OWN),
                        &udp,
                        &vni,
                        &inner,
                    ]
                    .concat(),
                )
            }
        };

        match verdict {
            2 => Dropped,
            7 if out.len() == inner.len() + OUTER => Sent(out[33], out[48], out[47] >> 4),
            7 => Local,
            // The bridge knows no other port for a remote address than the VXLAN device.
            _ if matches!(origin, Container) => {
                let unroutable = || maps.counters().unwrap().drop_no_route;
                let before = unroutable();
                pass(Hook::VxlanOut, &inner);
                if unroutable() == before {
                    Flooded
                } else {
                    Dropped
                }
            }
            // The bridge floods what the programs leave to it.
            _ => Flooded,
        }
    });
}

#[test]
#[ignore = "needs root"]
fn the_program_of_a_port_decides_by_the_table() {
    check_bpf(false);
}

#[test]
#[ignore = "needs root"]
fn the_shortcut_decides_by_the_table() {
    check_bpf(true);
}

fn name(peer: u8) -> PeerName {
    PeerName::from_u64(peer.into()).unwrap()
}

/// Starts sleeve for a host without BPF, in the network namespace of this thread.
fn start_sleeve() -> engine::SleeveEngine {
    std::fs::write("/proc/sys/net/ipv6/conf/default/disable_ipv6", "1")
        .if_found()
        .unwrap();
    run("ip", "link set lo up");

    let own_name = name(OWN);
    let source = sleeve::FrameSource::Bridge;
    let tap = "sleeve".to_owned();
    let config = engine::Config {
        copy_dscp: false,
        own_name,
        port: PORT,
        host: Some(address(OWN).into()),
        tap,
        source,
        workers: 1,
    };
    let engine = engine::SleeveEngine::start(config, Arc::new(|_, _| {})).unwrap();
    run("ip", "link set sleeve up");

    for peer in [2, 3] {
        let connection = sleeve::SleeveConnection {
            session_ids: None,
            id: SessionId::Connection(weave_mesh::ConnId(peer.into())),
            remote: name(peer),
            session: None,
            strict_source: true,
            ecn: true,
        };
        let limits = sleeve::SleeveLimits {
            mtu: 1400,
            max_payload: 1472,
            fragmentation: true,
        };
        let local = address(OWN).into();
        let remote = Some((address(peer), PORT).into());
        engine.add(
            connection,
            sleeve::PathState {
                transport: sleeve::SleeveTransport::Udp,
                local,
                remote,
                limits,
            },
        );
    }

    let hop =
        |via: u8| sleeve::NextHop::Sleeve(SessionId::Connection(weave_mesh::ConnId(via.into())));
    let tree = |from: Option<u8>, to: &[u8]| sleeve::FloodTree {
        from: from.map(name),
        hops: to.iter().map(|via| (name(*via), hop(*via))).collect(),
    };
    engine.set_tables(sleeve::SleeveTables {
        mtu: 1400,
        known: (1..=5).map(name).collect(),
        unicast: ROUTES.map(|(peer, via)| (name(peer), hop(via))).into(),
        floods: [
            (name(1), tree(None, &[2, 3])),
            (name(2), tree(Some(2), &[3])),
        ]
        .into(),
        ..sleeve::SleeveTables::default()
    });
    engine.set_container_macs(CONTAINERS.into());

    engine
}

#[test]
#[ignore = "needs root"]
fn sleeve_decides_by_the_table() {
    in_new_netns(|| {
        let engine = start_sleeve();
        let tap = packet_socket("sleeve", false);
        let neighbours = [2, 3, 9].map(|peer| {
            (
                peer,
                UdpSocket::bind((std::net::Ipv4Addr::from(address(peer)), PORT)).unwrap(),
            )
        });

        let decide = |origin, macs| {
            let send = |bytes: &[u8]| match origin {
                Container => drop(nix::unistd::write(&tap, bytes).unwrap()),
                Neighbour(via, ..) => {
                    let (_, socket) = neighbours.iter().find(|(peer, _)| *peer == via).unwrap();
                    socket.send_to(bytes, ("127.0.0.1", PORT)).unwrap();
                }
            };

            // Markers follow the frame one by one. The thread drops the last of them after the
            // frame's batch.
            let mut bytes = frame(macs, true);
            let mut marker = frame([A, sleeve::SPANNING_TREE], true);
            if let Neighbour(via, src, dst) = origin {
                let inner = std::mem::replace(&mut bytes, name(via).to_bytes().to_vec());
                packet::append_record(&mut bytes, name(src), name(dst), &inner).unwrap();
                marker = vec![0];
            }

            let before = engine.counters();
            let start = Instant::now();
            let markers = |counters: &sleeve::counters::Counters| {
                counters.drop_spanning_tree + counters.drop_malformed
            };

            send(&bytes);
            for count in 1..=3 {
                send(&marker);
                while markers(&engine.counters()) < markers(&before) + count {
                    assert!(
                        start.elapsed() < Duration::from_secs(20),
                        "{:?}",
                        engine.counters()
                    );
                    std::thread::yield_now();
                }
            }

            let mut sent = Vec::new();
            for (via, socket) in &neighbours {
                let mut buffer = [0; 200];
                socket.set_nonblocking(true).unwrap();
                while socket.recv(&mut buffer).is_ok() {
                    // The names of sender, source and destination begin the packet.
                    sent.push(Sent(*via, buffer[11], buffer[17]));
                }
            }

            let after = engine.counters();
            match sent[..] {
                [_, ..] if after.flood_copies > before.flood_copies => Flooded,
                [only] => only,
                // The bridge delivers between local containers, and sleeve gets only a copy.
                [] if after.injected + after.drop_local_destination
                    > before.injected + before.drop_local_destination =>
                {
                    Local
                }
                [] => Dropped,
                _ => panic!("{sent:?}"),
            }
        };

        // Sleeve learns local addresses from their frames.
        decide(Container, [B, ALL]);
        check(decide);
    });
}
