//! Tests of complete sleeve engines in network namespaces. The TAP is an ordinary interface with an
//! IP address.
#![allow(clippy::unwrap_used)]

mod allowed;
mod on_demand;
mod probes;

use std::collections::{HashMap, HashSet};
use std::io::{IoSlice, IoSliceMut, Read, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::os::fd::{AsFd, AsRawFd, FromRawFd, OwnedFd};
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use weave_mesh::ConnId;
use weave_mesh::crypto::SessionKey;
use weave_netlink::netns::Netns;
use weave_paths::SessionId;
use weave_testkit::in_new_netns;
use weave_types::name::PeerName;

use super::engine::{Config, SleeveEngine};
use super::packet::SleeveHeaders;
use super::{
    FloodTree, FrameSource, NextHop, PathEvent, PathState, SleeveConnection, SleeveEncryption,
    SleeveLimits, SleeveTables, SpecialFrame,
};

const PORT: u16 = 6783;
const SECOND: Duration = Duration::from_secs(1);

/// Host with an engine.
struct SleeveHost {
    ns: Netns,
    name: PeerName,
    engine: Arc<SleeveEngine>,
    events: Arc<Mutex<Vec<(SessionId, PathEvent)>>>,
}

impl SleeveHost {
    /// Creates host number `number` with the address 10.9.0.`number`.
    async fn new(number: u64) -> Self {
        Self::with_source(number, FrameSource::Bridge).await
    }

    async fn with_source(number: u64, source: FrameSource) -> Self {
        let ns = in_new_netns(|| Netns::current().unwrap());
        let name = PeerName::from_u64(0x0200_0000_0000 + number).unwrap();
        let events = Arc::new(Mutex::new(Vec::new()));
        let seen = Arc::clone(&events);

        let config = Config {
            copy_dscp: false,
            own_name: name,
            port: PORT,
            host: None,
            tap: "sleeve".to_owned(),
            source,
            workers: 2,
        };
        let start = move || {
            SleeveEngine::start(
                config,
                Arc::new(move |conn, event| seen.lock().push((conn, event))),
            )
        };
        let engine = Arc::new(ns.run(start).await.unwrap().unwrap());

        let host = Self {
            ns,
            name,
            engine,
            events,
        };

        host.ip(&format!("address add 10.9.0.{number}/24 dev sleeve"))
            .await;
        host.ip("link set lo up").await;
        host
    }

    async fn command(&self, program: &'static str, args: &str) -> (bool, String) {
        let args: Vec<String> = args.split_whitespace().map(str::to_owned).collect();
        self.ns
            .run(move || {
                let out = Command::new(program).args(args).output().unwrap();
                let text = [out.stdout, out.stderr].concat();
                (
                    out.status.success(),
                    String::from_utf8_lossy(&text).into_owned(),
                )
            })
            .await
            .unwrap()
    }

    async fn ip(&self, args: &str) {
        let (ok, text) = self.command("ip", args).await;
        assert!(ok, "ip {args}: {text}");
    }

    /// Checks that another host answers a ping with a payload of `bytes` bytes.
    async fn assert_ping(&self, to: &Self, bytes: u16) {
        let target = to.address();
        let (ok, text) = self
            .command("ping", &format!("-c 1 -w 10 -s {bytes} {target}"))
            .await;
        assert!(
            ok,
            "ping {bytes}: {text}\n{:?}\n{:?}",
            self.nonzero_counters(),
            to.nonzero_counters()
        );
    }

    /// Returns the engine's counters that are not zero, with their names.
    fn nonzero_counters(&self) -> impl std::fmt::Debug {
        let values = self.engine.counters().values();
        let named = super::counters::Counters::NAMES.into_iter().zip(values);

        named.filter(|(_, value)| *value > 0).collect::<Vec<_>>()
    }

    fn address(&self) -> Ipv4Addr {
        Ipv4Addr::new(10, 9, 0, self.name.as_u64() as u8)
    }

    /// Connects two hosts by a veth pair and by connection number `conn`.
    async fn connect(&self, other: &Self, conn: u64, sealed: bool) {
        let headers = SleeveHeaders {
            ipv6: false,
            sealed,
        };
        self.connect_over(other, conn, headers).await;
    }

    /// Connects two hosts as [`SleeveHost::connect`] does, over IPv4 or IPv6.
    async fn connect_over(&self, other: &Self, conn: u64, headers: SleeveHeaders) {
        let ours = format!("v{conn}");
        let near = self.ns.clone();
        let far = other.ns.clone();
        self.ip(&format!("link add {ours} type veth peer name far{conn}"))
            .await;
        move_interface(&near, &far, &format!("far{conn}")).await;

        let [a, b] = [1, 2].map(|end| underlay_address(headers.ipv6, conn, end));
        for (host, dev, address) in [(self, ours.clone(), a), (other, format!("far{conn}"), b)] {
            let options = if headers.ipv6 { "/64 nodad" } else { "/24" };
            host.ip(&format!("address add {address}{options} dev {dev}"))
                .await;
            host.ip(&format!("link set {dev} up")).await;
        }

        for (host, remote, local, far) in [(self, other, a, b), (other, self, b, a)] {
            let session = headers.sealed.then(|| SleeveEncryption {
                key: SessionKey::new([7; 32]),
                outbound: host.name < remote.name,
                aes_gcm: false,
            });
            let connection = SleeveConnection {
                session_ids: None,
                id: SessionId::Connection(ConnId(conn)),
                remote: remote.name,
                session,
                strict_source: true,
                ecn: true,
            };
            let limits = SleeveLimits {
                mtu: 1500 - headers.mtu_overhead(),
                max_payload: 1500 - headers.ip_udp(),
                fragmentation: true,
            };

            let remote = Some(SocketAddr::new(far, PORT));
            host.engine.add(
                connection,
                PathState {
                    transport: crate::sleeve::SleeveTransport::Udp,
                    local,
                    remote,
                    limits,
                },
            );
        }
    }

    async fn set_mtu(&self, mtu: u16) {
        self.ip(&format!("link set sleeve mtu {mtu}")).await;
    }

    /// Sends `bytes` by TCP and checks that they arrive.
    async fn assert_transfer(&self, to: &Self, bytes: usize) {
        self.assert_transfer_to(to, IpAddr::V4(to.address()), bytes)
            .await;
    }

    async fn assert_transfer_to(&self, to: &Self, target: IpAddr, bytes: usize) {
        let (ready, listening) = tokio::sync::oneshot::channel();
        let far = to.ns.clone();
        let received = tokio::spawn(async move {
            far.run(move || {
                let listener = TcpListener::bind((target, 0)).unwrap();
                ready.send(listener.local_addr().unwrap()).unwrap();
                let (mut stream, _) = listener.accept().unwrap();
                stream.set_read_timeout(Some(20 * SECOND)).unwrap();
                let mut data = Vec::new();
                stream.read_to_end(&mut data).map(|_| data).unwrap()
            })
            .await
            .unwrap()
        });

        let address = listening.await.unwrap();
        let data: Vec<u8> = (0..bytes)
            .map(|i| (i ^ (i >> 8) ^ (i >> 16)) as u8)
            .collect();
        let sent = data.clone();
        self.ns
            .run(move || {
                let mut stream = TcpStream::connect_timeout(&address, 20 * SECOND).unwrap();
                stream.set_write_timeout(Some(20 * SECOND)).unwrap();
                stream.write_all(&sent).unwrap();
            })
            .await
            .unwrap();

        assert!(
            received.await.unwrap() == data,
            "the received data differs from the sent data"
        );
    }

    /// Sends a special frame in the host's namespace, as the daemon does.
    async fn send(&self, conn: u64, special: SpecialFrame) -> std::io::Result<()> {
        let engine = Arc::clone(&self.engine);
        self.ns
            .run(move || engine.send(SessionId::Connection(ConnId(conn)), special))
            .await
            .unwrap()
    }

    /// Waits until `done` returns true.
    async fn wait_for(&self, what: &str, done: impl Fn(&Self) -> bool) {
        let start = Instant::now();
        while !done(self) {
            assert!(
                start.elapsed() < 20 * SECOND,
                "{what}: {:?}",
                self.engine.counters()
            );
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    }

    async fn wait_event(&self, conn: u64, event: PathEvent) {
        let event = (SessionId::Connection(ConnId(conn)), event);
        self.wait_for(&format!("{event:?}"), |host| {
            host.events.lock().contains(&event)
        })
        .await;
    }
}

/// Moves an interface from one namespace to another.
async fn move_interface(from: &Netns, to: &Netns, dev: &str) {
    // `ip` is a child process, and opens the descriptor of this process by path.
    let path = format!("/proc/{}/fd/{}", std::process::id(), to.as_fd().as_raw_fd());
    let args = ["link", "set", dev, "netns", &path].map(str::to_owned);
    let out = from
        .run(move || Command::new("ip").args(args).output().unwrap())
        .await
        .unwrap();
    assert!(
        out.status.success(),
        "{}",
        String::from_utf8_lossy(&out.stderr)
    );
}

/// Builds forwarding tables. `unicast` has the connection for each destination; `floods` has, for
/// each origin of broadcasts, the neighbours that get a copy.
fn tables(
    peers: &[&SleeveHost],
    unicast: &[(&SleeveHost, u64)],
    floods: &[(&SleeveHost, &[(&SleeveHost, u64)])],
) -> SleeveTables {
    let hop = |conn: &u64| NextHop::Sleeve(SessionId::Connection(ConnId(*conn)));
    let hops = |to: &[(&SleeveHost, u64)]| {
        to.iter()
            .map(|(host, conn)| (host.name, hop(conn)))
            .collect()
    };
    SleeveTables {
        known: peers.iter().map(|host| host.name).collect::<HashSet<_>>(),
        unicast: unicast
            .iter()
            .map(|(host, conn)| (host.name, hop(conn)))
            .collect(),
        floods: floods
            .iter()
            .map(|(origin, to)| {
                let from = Some(origin.name);
                (
                    origin.name,
                    FloodTree {
                        from,
                        hops: hops(to),
                    },
                )
            })
            .collect::<HashMap<_, _>>(),
        ..SleeveTables::default()
    }
}

/// Returns the address of one end of a connection's veth pair.
fn underlay_address(ipv6: bool, conn: u64, end: u8) -> IpAddr {
    if ipv6 {
        Ipv6Addr::new(0x2001, 0xdb8, 0, conn as u16, 0, 0, 0, end.into()).into()
    } else {
        Ipv4Addr::new(192, 0, conn as u8, end).into()
    }
}

async fn pair(sealed: bool) -> (SleeveHost, SleeveHost) {
    pair_over(SleeveHeaders {
        ipv6: false,
        sealed,
    })
    .await
}

async fn pair_over(headers: SleeveHeaders) -> (SleeveHost, SleeveHost) {
    let a = SleeveHost::new(1).await;
    let b = SleeveHost::new(2).await;
    a.connect_over(&b, 1, headers).await;
    a.engine
        .set_tables(tables(&[&a, &b], &[(&b, 1)], &[(&a, &[(&b, 1)])]));
    b.engine
        .set_tables(tables(&[&a, &b], &[(&a, 1)], &[(&b, &[(&a, 1)])]));
    (a, b)
}

async fn check_transfers(headers: SleeveHeaders) {
    let (a, b) = pair_over(headers).await;
    let mtu = 1500 - headers.mtu_overhead();

    for bytes in [0, 56, 1300] {
        a.assert_ping(&b, bytes).await;
        b.assert_ping(&a, bytes).await;
    }

    for host in [&a, &b] {
        host.set_mtu(mtu).await;
    }
    // This packet exceeds the TAP's MTU, so the kernel fragments it.
    a.assert_ping(&b, 9000).await;
    a.assert_transfer(&b, 8 << 20).await;
    b.assert_transfer(&a, 8 << 20).await;

    for (host, number) in [(&a, 1), (&b, 2)] {
        let address = format!("address add fd09::{number}/64 dev sleeve nodad");
        host.ip(&address).await;
    }
    let target = IpAddr::V6(Ipv6Addr::new(0xfd09, 0, 0, 0, 0, 0, 0, 2));
    a.assert_transfer_to(&b, target, 4 << 20).await;

    let sent = a.engine.counters();
    let received = b.engine.counters();
    assert!(received.coalesced > 1000, "{received:?}");
    assert!(sent.sent_batches * 4 < sent.sent_packets, "{sent:?}");
    let traffic = a.engine.traffic(b.name).unwrap();
    assert!(
        traffic.bytes_out > 8 << 20 && traffic.bytes_in > 8 << 20,
        "{traffic:?}"
    );
    let macs = b.engine.macs();
    assert!(
        macs.iter().any(|known| known.peer == a.name)
            && macs.iter().any(|known| known.peer == b.name)
    );
    assert_eq!(a.engine.error(), None);
}

#[tokio::test]
#[ignore = "needs root"]
async fn unencrypted_frames_are_transferred() {
    for ipv6 in [false, true] {
        check_transfers(SleeveHeaders {
            ipv6,
            sealed: false,
        })
        .await;
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn encrypted_frames_are_transferred() {
    for ipv6 in [false, true] {
        check_transfers(SleeveHeaders { ipv6, sealed: true }).await;
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn special_frames_are_reported_as_events() {
    for (ipv6, sealed) in [(false, false), (false, true), (true, false), (true, true)] {
        let (a, b) = pair_over(SleeveHeaders { ipv6, sealed }).await;
        let from = SocketAddr::new(underlay_address(ipv6, 1, 1), PORT);

        let conn_uid = 0x0123_4567_89ab_cdef;
        a.send(1, SpecialFrame::Heartbeat { conn_uid })
            .await
            .unwrap();
        b.wait_event(1, PathEvent::Heartbeat { conn_uid, from })
            .await;

        a.send(1, SpecialFrame::FragmentationTest).await.unwrap();
        b.wait_event(1, PathEvent::FragmentationTest).await;

        a.send(1, SpecialFrame::MtuTest { mtu: 1390 })
            .await
            .unwrap();
        b.wait_event(1, PathEvent::MtuTest { mtu: 1390 }).await;

        a.send(1, SpecialFrame::MtuProvocation).await.unwrap();
        a.wait_event(1, PathEvent::TooBig { path_mtu: 1500 }).await;

        assert!(
            a.send(2, SpecialFrame::FragmentationTest).await.is_err(),
            "unknown connection"
        );
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_smaller_path_mtu_is_reported_to_daemon_and_containers() {
    let (a, b) = pair(true).await;
    for host in [&a, &b] {
        host.set_mtu(1414).await;
    }
    a.assert_ping(&b, 1300).await;

    a.ip("link set v1 mtu 1400").await;
    let (ok, _) = a
        .command("ping", "-M do -c 1 -W 0.2 -s 1386 10.9.0.2")
        .await;
    assert!(!ok, "the packet exceeds the path's MTU");
    a.wait_event(1, PathEvent::TooBig { path_mtu: 1400 }).await;

    let limits = SleeveLimits {
        mtu: 1314,
        max_payload: 1372,
        fragmentation: false,
    };
    let [near, far] = [1, 2].map(|end| underlay_address(false, 1, end));
    for (host, local, remote) in [(&a, near, far), (&b, far, near)] {
        let remote = Some(SocketAddr::new(remote, PORT));
        let state = PathState {
            transport: crate::sleeve::SleeveTransport::Udp,
            local,
            remote,
            limits,
        };
        host.engine.update(SessionId::Connection(ConnId(1)), state);
    }

    let (ok, text) = a.command("ping", "-M do -c 1 -w 10 -s 1386 10.9.0.2").await;
    assert!(
        !ok && text.contains("mtu") && text.contains("1314"),
        "{text}"
    );

    // Packets without DF are fragmented by the engine, because no test has shown that fragments of
    // the underlay arrive.
    let (ok, text) = a
        .command("ping", "-M dont -c 1 -w 10 -s 1380 10.9.0.2")
        .await;
    assert!(ok && b.engine.counters().fragmented > 0, "{text}");
}

#[tokio::test]
#[ignore = "needs root"]
async fn frames_are_relayed_by_a_third_peer() {
    for sealed in [false, true] {
        let a = SleeveHost::new(1).await;
        let b = SleeveHost::new(2).await;
        let relay = SleeveHost::new(3).await;
        a.connect(&relay, 1, sealed).await;
        relay.connect(&b, 2, false).await;

        let all = [&a, &b, &relay];
        a.engine.set_tables(tables(
            &all,
            &[(&relay, 1), (&b, 1)],
            &[(&a, &[(&relay, 1)])],
        ));
        b.engine.set_tables(tables(
            &all,
            &[(&relay, 2), (&a, 2)],
            &[(&b, &[(&relay, 2)])],
        ));
        let floods: &[(&SleeveHost, &[(&SleeveHost, u64)])] = &[
            (&a, &[(&b, 2)]),
            (&b, &[(&a, 1)]),
            (&relay, &[(&a, 1), (&b, 2)]),
        ];
        relay
            .engine
            .set_tables(tables(&all, &[(&a, 1), (&b, 2)], floods));

        for host in all {
            host.set_mtu(1414).await;
        }

        a.assert_ping(&b, 56).await;
        a.assert_ping(&relay, 56).await;
        b.assert_ping(&a, 3000).await;
        a.assert_transfer(&b, 2 << 20).await;
        assert!(relay.engine.counters().relayed > 1000);
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_broadcast_from_an_unexpected_neighbour_is_not_relayed() {
    let a = SleeveHost::new(1).await;
    let b = SleeveHost::new(2).await;
    let relay = SleeveHost::new(3).await;
    a.connect(&relay, 1, false).await;
    relay.connect(&b, 2, false).await;

    let all = [&a, &b, &relay];
    a.engine
        .set_tables(tables(&all, &[(&relay, 1)], &[(&a, &[(&relay, 1)])]));
    let mut relay_tables = tables(&all, &[(&a, 1), (&b, 2)], &[(&a, &[(&b, 2)])]);
    // The relay expects broadcasts of `a` from `b`.
    relay_tables.floods.get_mut(&a.name).unwrap().from = Some(b.name);
    relay.engine.set_tables(relay_tables.clone());

    let socket = relay
        .ns
        .run(|| packet_socket("sleeve", true))
        .await
        .unwrap();
    a.send_raw("sleeve", datagram(1, 2, "astray")).await;
    receive_vlan_tag(&socket, "astray");

    relay_tables.floods.get_mut(&a.name).unwrap().from = Some(a.name);
    relay.engine.set_tables(relay_tables);
    a.send_raw("sleeve", datagram(1, 2, "in order")).await;
    receive_vlan_tag(&socket, "in order");

    relay
        .wait_for("a copy", |host| host.engine.counters().flood_copies > 0)
        .await;
    let counters = relay.engine.counters();
    assert_eq!((counters.flood_astray, counters.flood_copies), (1, 1));
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_broadcast_to_several_neighbours_is_sent_by_one_system_call() {
    for sealed in [false, true] {
        let a = SleeveHost::new(1).await;
        let b = SleeveHost::new(2).await;
        let c = SleeveHost::new(3).await;
        a.connect(&b, 1, sealed).await;
        a.connect(&c, 2, sealed).await;

        let all = [&a, &b, &c];
        for (host, conn) in [(&b, 1), (&c, 2)] {
            host.engine.set_tables(tables(&all, &[(&a, conn)], &[]));
        }
        a.engine.set_tables(tables(
            &all,
            &[(&b, 1), (&c, 2)],
            &[(&a, &[(&b, 1), (&c, 2)])],
        ));

        let sockets = [
            b.ns.run(|| packet_socket("sleeve", true)).await.unwrap(),
            c.ns.run(|| packet_socket("sleeve", true)).await.unwrap(),
        ];

        let before = a.engine.counters();
        a.send_raw("sleeve", datagram(1, 2, "to all")).await;
        for socket in &sockets {
            assert_eq!(
                receive_vlan_tag(socket, "to all"),
                None,
                "frames without short ID have no VLAN tag"
            );
        }

        // The worker counts packets after it has sent them.
        a.wait_for("two packets", |a| {
            a.engine.counters().sent_packets >= before.sent_packets + 2
        })
        .await;
        let after = a.engine.counters();
        assert_eq!(after.sent_packets - before.sent_packets, 2);
        assert_eq!(after.sent_batches - before.sent_batches, 1);
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn malformed_and_forged_datagrams_are_dropped() {
    let (a, b) = pair(false).await;
    // An encrypted connection with a peer that does not exist.
    let absent_peer = PeerName::from_u64(0x99).unwrap();
    let session = Some(SleeveEncryption {
        key: SessionKey::new([1; 32]),
        outbound: true,
        aes_gcm: false,
    });
    let limits = SleeveLimits {
        mtu: 1400,
        max_payload: 1472,
        fragmentation: false,
    };
    let state = PathState {
        transport: crate::sleeve::SleeveTransport::Udp,
        local: Ipv4Addr::UNSPECIFIED.into(),
        remote: None,
        limits,
    };

    b.engine.add(
        SleeveConnection {
            session_ids: None,
            id: SessionId::Connection(ConnId(9)),
            remote: absent_peer,
            session,
            strict_source: false,
            ecn: false,
        },
        state,
    );

    let names = [a.name, b.name, absent_peer];
    let target = SocketAddr::from(([192, 0, 1, 2], PORT));
    a.ns.run(move || {
        let socket = UdpSocket::bind("192.0.1.1:0").unwrap();
        let mut rng = SmallRng::seed_from_u64(1);
        for round in 0..3000 {
            let name = |rng: &mut SmallRng| names[rng.random_range(0..3)].to_bytes();
            let len = rng.random_range(0..if round % 50 == 0 { 30000 } else { 200 });
            let mut frame: Vec<u8> = (0..len).map(|_| rng.random()).collect();
            if round % 3 == 0 && len > 14 {
                frame[12..14].copy_from_slice(&[8, 0]);
                frame[0] &= 0xfe;
            }
            if round % 7 == 0 {
                frame.fill(0);
            }

            let claimed = len as u16 + u16::from(round % 5 == 0);
            let mut packet = [name(&mut rng), name(&mut rng), name(&mut rng)].concat();
            packet.extend(claimed.to_be_bytes());
            packet.extend(frame);
            packet.truncate(if round % 11 == 0 {
                round / 11 % 40
            } else {
                usize::MAX
            });
            #[expect(
                clippy::let_underscore_must_use,
                reason = "the test does not depend on the result"
            )]
            let _ = socket.send_to(&packet, target);
        }
    })
    .await
    .unwrap();

    a.assert_ping(&b, 56).await;
    // The answer does not show that all datagrams were processed: another worker may have handled
    // the ping.
    b.wait_for("each kind of drop", |b| {
        let counters = b.engine.counters();
        counters.drop_malformed > 0 && counters.drop_forged > 0 && counters.drop_unknown_sender > 0
    })
    .await;

    assert!(
        b.events
            .lock()
            .iter()
            .all(|(conn, _)| *conn == SessionId::Connection(ConnId(1)))
    );
    assert_eq!(b.engine.error(), None);
}

#[tokio::test]
#[ignore = "needs root"]
async fn unencrypted_data_from_another_address_is_dropped() {
    let (a, b) = pair(false).await;
    a.assert_ping(&b, 56).await;

    a.ip("address add 192.0.1.7/24 dev v1").await;
    let state = |local| PathState {
        transport: crate::sleeve::SleeveTransport::Udp,
        local,
        remote: Some(SocketAddr::from(([192, 0, 1, 2], PORT))),
        limits: SleeveLimits {
            mtu: 1438,
            max_payload: 1472,
            fragmentation: true,
        },
    };
    let moved = IpAddr::from([192, 0, 1, 7]);
    a.engine
        .update(SessionId::Connection(ConnId(1)), state(moved));

    let (ok, _) = a.command("ping", "-c 1 -W 0.2 10.9.0.2").await;
    assert!(!ok);
    b.wait_for("the drop", |b| b.engine.counters().drop_wrong_source > 0)
        .await;

    // A heartbeat is accepted: the daemon learns the new address from the heartbeat.
    a.send(1, SpecialFrame::Heartbeat { conn_uid: 5 })
        .await
        .unwrap();
    let from = SocketAddr::new(moved, PORT);
    b.wait_event(1, PathEvent::Heartbeat { conn_uid: 5, from })
        .await;
}

/// Returns an Ethernet frame with a UDP datagram to port 4000.
fn datagram(src_mac: u8, dst_mac: u8, text: &str) -> Vec<u8> {
    let mut frame = vec![2, 0, 0, 0, 0, dst_mac, 2, 0, 0, 0, 0, src_mac, 8, 0];

    let [high, low] = (28 + text.len() as u16).to_be_bytes();
    let mut ip = vec![0x45, 0, high, low, 0, 0, 0, 0, 64, 17, 0, 0];
    ip.extend([10, 9, 0, src_mac, 10, 9, 0, dst_mac]);
    let checksum = super::fragment::checksum(&[&ip]);
    ip[10..12].copy_from_slice(&checksum.to_be_bytes());

    frame.extend(ip);
    frame.extend([0, 9, 0x0f, 0xa0]);
    frame.extend((8 + text.len() as u16).to_be_bytes());
    frame.extend([0, 0]);
    frame.extend(text.as_bytes());
    frame
}

/// Opens a packet socket on an interface. `all`: the socket also receives incoming frames, with
/// their VLAN tags.
pub(crate) fn packet_socket(dev: &str, all: bool) -> OwnedFd {
    let protocol = if all { libc::ETH_P_ALL as u16 } else { 0 };
    let index = nix::net::if_::if_nametoindex(dev).unwrap();
    let address = libc::sockaddr_ll {
        sll_family: libc::AF_PACKET as u16,
        sll_protocol: protocol.to_be(),
        sll_ifindex: index as i32,
        sll_hatype: 0,
        sll_pkttype: 0,
        sll_halen: 0,
        sll_addr: [0; 8],
    };

    let on = 1;
    // SAFETY: plain system calls with buffers of the given lengths. The descriptor is owned by this
    // function.
    unsafe {
        let fd = libc::socket(libc::AF_PACKET, libc::SOCK_RAW, 0);
        assert!(fd >= 0);
        let fd = OwnedFd::from_raw_fd(fd);
        let raw = fd.as_raw_fd();
        let on = (&raw const on).cast();
        let address = (&raw const address).cast();
        assert_eq!(
            libc::setsockopt(raw, libc::SOL_PACKET, libc::PACKET_AUXDATA, on, 4),
            0
        );
        assert_eq!(
            libc::bind(raw, address, size_of::<libc::sockaddr_ll>() as u32),
            0
        );
        fd
    }
}

/// Waits for a frame that ends with `text`, and returns its VLAN tag, if any.
fn receive_vlan_tag(socket: &OwnedFd, text: &str) -> Option<u16> {
    let start = Instant::now();
    let mut tag = None;
    while start.elapsed() < 20 * SECOND {
        let mut buffer = [0; 2000];
        let mut parts = [IoSliceMut::new(&mut buffer)];
        let mut control = [0u64; 16];
        // SAFETY: a struct of integers and pointers, for which zero is a valid value.
        let mut header: libc::msghdr = unsafe { std::mem::zeroed() };
        header.msg_iov = parts.as_mut_ptr().cast();
        header.msg_iovlen = 1;
        header.msg_control = control.as_mut_ptr().cast();
        header.msg_controllen = size_of_val(&control) as _;

        // SAFETY: all buffers outlive the call. The kernel has initialised the control message that
        // is read afterwards.
        let len = unsafe {
            let len = libc::recvmsg(socket.as_raw_fd(), &raw mut header, libc::MSG_DONTWAIT);
            let message = libc::CMSG_FIRSTHDR(&raw const header);
            if len > 0 && !message.is_null() {
                let data: *const libc::tpacket_auxdata = libc::CMSG_DATA(message).cast();
                let data = data.read_unaligned();
                tag =
                    (data.tp_status & libc::TP_STATUS_VLAN_VALID != 0).then_some(data.tp_vlan_tci);
            }
            len
        };

        match usize::try_from(len) {
            Ok(len) if buffer[..len].ends_with(text.as_bytes()) => return tag,
            Ok(_) => {}
            Err(_) => std::thread::sleep(Duration::from_millis(1)),
        }
    }
    panic!("no frame with {text:?}");
}

/// Sends a raw frame on an interface.
fn send_raw(dev: &str, bytes: &[u8]) {
    let socket = packet_socket(dev, false);
    // SAFETY: the buffer is valid for the length given.
    let sent = unsafe { libc::send(socket.as_raw_fd(), bytes.as_ptr().cast(), bytes.len(), 0) };
    assert_eq!(
        sent,
        bytes.len() as isize,
        "{}",
        std::io::Error::last_os_error()
    );
}

impl SleeveHost {
    async fn send_raw(&self, dev: &'static str, bytes: Vec<u8>) {
        self.ns.run(move || send_raw(dev, &bytes)).await.unwrap();
    }

    /// Opens a socket that receives [`datagram`]s.
    async fn listen(&self, address: &'static str) -> UdpSocket {
        let socket = self
            .ns
            .run(move || UdpSocket::bind((address, 4000)).unwrap())
            .await
            .unwrap();
        socket.set_read_timeout(Some(20 * SECOND)).unwrap();
        socket
    }
}

fn receive_text(socket: &UdpSocket) -> String {
    let mut buffer = [0; 2000];
    let (len, _) = socket.recv_from(&mut buffer).unwrap();
    String::from_utf8(buffer[..len].to_vec()).unwrap()
}

#[tokio::test]
#[ignore = "needs root"]
async fn prefixes_select_the_destination_and_tags_name_the_source() {
    let a = SleeveHost::with_source(1, FrameSource::Bpf).await;
    let b = SleeveHost::with_source(2, FrameSource::Bpf).await;
    a.connect(&b, 1, false).await;

    let ids = [(a.name, 0x123), (b.name, 0xabc)];
    let mut tables_a = tables(&[&a, &b], &[(&b, 1)], &[(&a, &[(&b, 1)])]);
    tables_a.ids = HashMap::from(ids);
    tables_a.by_id = ids.map(|(name, id)| (id, name)).into();
    b.engine.set_tables(tables_a.clone());
    a.engine.set_tables(tables_a);
    let seen = b.ns.run(|| packet_socket("sleeve", true)).await.unwrap();

    let prefixed = |dst: u16, text: &str| {
        let head = [0, dst, 0x123].map(u16::to_ne_bytes).concat();
        [b"wv", &head[..], &datagram(1, 2, text)].concat()
    };
    a.send_raw("sleeve", prefixed(0xabc, "to one")).await;
    assert_eq!(receive_vlan_tag(&seen, "to one"), Some(0x123));
    a.send_raw("sleeve", prefixed(0x123, "to all")).await;
    assert_eq!(receive_vlan_tag(&seen, "to all"), Some(0x123));

    let before = a.engine.counters().drop_unknown_peer;
    a.send_raw("sleeve", prefixed(0x777, "to nobody")).await;
    a.wait_for("drop", |a| {
        a.engine.counters().drop_unknown_peer == before + 1
    })
    .await;

    // A frame without prefix is sent to all peers, because its destination address is not known.
    a.send_raw("sleeve", datagram(1, 2, "unmarked")).await;
    assert_eq!(receive_vlan_tag(&seen, "unmarked"), Some(0x123));
}

/// Sink that expects two coalesced segments, and writes them to a TAP.
struct TapSink(super::tap::Tap);

impl super::coalesce::FrameSink for TapSink {
    fn write(&mut self, parts: &[IoSlice<'_>], segments: usize) {
        assert_eq!(segments, 2);
        self.0.write(parts).unwrap();
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn the_kernel_accepts_super_packets_with_a_vlan_tag() {
    let ns = in_new_netns(|| Netns::current().unwrap());
    let received = ns.run(|| {
        let mut sink = TapSink(super::tap::Tap::open("sleeve", 1).unwrap().remove(0));
        let seen = packet_socket("sleeve", true);
        let mut area = Vec::new();
        let mut coalescer = super::coalesce::Coalescer::default();

        for (seq, text) in [(1u32, "first"), (6, "again")] {
            let mut frame = datagram(1, 2, "");
            frame.truncate(34);
            frame[17] = 45;
            frame[20] = 0x40;
            frame[23] = 6;
            frame[24..26].fill(0);
            let checksum = super::fragment::checksum(&[&frame[14..]]);
            frame[24..26].copy_from_slice(&checksum.to_be_bytes());

            let mut tcp = [0, 9, 0x0f, 0xa0].to_vec();
            tcp.extend(seq.to_be_bytes());
            tcp.extend([0, 0, 0, 1, 0x50, 0x10, 1, 0, 0, 0, 0, 0]);
            tcp.extend(text.as_bytes());
            let pseudo = [&frame[26..34], &[0, 6, 0, 25]].concat();
            let checksum = super::fragment::checksum(&[&pseudo, &tcp]);
            tcp[16..18].copy_from_slice(&checksum.to_be_bytes());

            frame.extend(tcp);
            area.extend(frame);
            let range = area.len() - 59..area.len();
            coalescer.push(&area, range, Some(0x123), &mut sink);
        }

        coalescer.flush(&area, &mut sink);
        receive_vlan_tag(&seen, "firstagain")
    });
    assert_eq!(received.await.unwrap(), Some(0x123));
}

#[tokio::test]
#[ignore = "needs root"]
async fn the_engine_learns_addresses_of_peers_without_short_id() {
    let a = SleeveHost::new(1).await;
    let b = SleeveHost::with_source(2, FrameSource::Bpf).await;
    a.connect(&b, 1, false).await;
    a.engine
        .set_tables(tables(&[&a, &b], &[(&b, 1)], &[(&a, &[(&b, 1)])]));
    b.engine.set_tables(tables(&[&a, &b], &[(&a, 1)], &[]));

    let seen = b.ns.run(|| packet_socket("sleeve", true)).await.unwrap();
    a.send_raw("sleeve", datagram(1, 2, "no tag")).await;
    assert_eq!(receive_vlan_tag(&seen, "no tag"), None);

    // The BPF programs learn no addresses of peers without short ID. Frames without prefix are
    // therefore sent by the MAC table of the engine.
    let before = a.engine.counters().received_frames;
    b.send_raw("sleeve", datagram(2, 1, "back")).await;
    a.wait_for("answer", |a| {
        a.engine.counters().received_frames == before + 1
    })
    .await;

    b.engine.forget_peer(a.name);
    assert!(b.engine.macs().iter().all(|known| known.peer == b.name));
}

#[tokio::test]
#[ignore = "needs root"]
async fn frames_are_relayed_to_the_fast_path() {
    let a = SleeveHost::new(1).await;
    let relay = SleeveHost::new(3).await;
    let b = SleeveHost::new(2).await;
    a.connect(&relay, 1, true).await;
    relay.connect(&b, 2, false).await;

    let all = [&a, &b, &relay];
    a.engine
        .set_tables(tables(&all, &[(&b, 1)], &[(&a, &[(&relay, 1)])]));
    let mut relay_tables = tables(&all, &[(&a, 1)], &[(&b, &[(&a, 1)])]);
    relay_tables.ids = HashMap::from([(a.name, 0x123), (b.name, 0xabc)]);
    let remote = SocketAddr::from(([192, 0, 2, 2], 6784));
    let local = IpAddr::from([192, 0, 2, 1]);
    let mtu = 1000;
    let fast = NextHop::Vxlan {
        remote,
        local,
        mtu,
        tunnel: 0,
    };
    relay_tables.unicast.insert(b.name, fast);
    let tree = FloodTree {
        from: Some(a.name),
        hops: vec![(b.name, fast)],
    };
    relay_tables.floods.insert(a.name, tree);
    relay.engine.set_tables(relay_tables);

    // VXLAN device of the kernel, with the VNI of the example in the specification.
    b.ip("link add fast type vxlan id 11256099 dstport 6784 local 192.0.2.2 nolearning")
        .await;
    b.ip("link set fast address 02:00:00:00:00:02 up").await;
    b.ip("address del 10.9.0.2/24 dev sleeve").await;
    b.ip("address add 10.9.0.2/24 dev fast").await;

    let socket = b.listen("10.9.0.2").await;
    a.send_raw("sleeve", datagram(1, 2, "relayed")).await;
    assert_eq!(receive_text(&socket), "relayed");
    assert_eq!(relay.engine.counters().relayed_vxlan, 1);

    // The frame is too long for the fast path behind the relay.
    let long = "x".repeat(1300);
    a.send_raw("sleeve", datagram(1, 2, &long)).await;
    assert_eq!(receive_text(&socket), long);
    assert_eq!(relay.engine.counters().relayed_vxlan, 3, "two fragments");

    // With DF and a known destination address, the relay sends an ICMP error in the name of the
    // destination.
    b.engine
        .set_tables(tables(&all, &[(&a, 2)], &[(&b, &[(&relay, 2)])]));
    b.send_raw("sleeve", datagram(2, 1, "hello")).await;
    a.wait_for("the other end to be known", |a| {
        a.engine.macs().iter().any(|known| known.peer == b.name)
    })
    .await;

    a.set_mtu(1414).await;
    a.ip("neighbour replace 10.9.0.2 lladdr 02:00:00:00:00:02 dev sleeve")
        .await;
    // `-W` sends one packet only. `-w` would send another one each second, which would be counted
    // too.
    let (ok, text) = a.command("ping", "-M do -c 1 -W 20 -s 1300 10.9.0.2").await;
    assert!(
        !ok && text.contains("mtu") && text.contains("1000"),
        "{text}"
    );
    let counters = relay.engine.counters();
    assert_eq!((counters.too_big, counters.relayed_vxlan), (1, 3), "{text}");
}

#[tokio::test]
#[ignore = "needs root"]
async fn dropping_the_engine_removes_the_tap_and_closes_the_port() {
    let host = SleeveHost::new(1).await;
    let (_, addresses) = host.command("ip", "-6 -o address show dev sleeve").await;
    assert_eq!(addresses, "", "the TAP must have no link-local address");

    let SleeveHost { ns, engine, .. } = host;
    let ifindex = engine.ifindex();
    let show = |ns: Netns| async move {
        let out = ns.run(|| {
            Command::new("ip")
                .args(["-o", "link", "show", "sleeve"])
                .output()
                .unwrap()
        });
        String::from_utf8(out.await.unwrap().stdout).unwrap()
    };

    assert!(show(ns.clone()).await.starts_with(&format!("{ifindex}:")));

    drop(engine);
    assert_eq!(show(ns.clone()).await, "");

    let bound = ns.run(|| UdpSocket::bind(("0.0.0.0", PORT))).await.unwrap();
    assert!(bound.is_ok(), "{bound:?}");
}
