//! Tests of probes, of sessions from a key exchange, and of the sockets for NAT-T.

use weave_paths::TrafficSource;

use super::*;
use crate::sleeve::{Probe, SleeveRoute, SleeveTransport};

impl SleeveHost {
    async fn probe(&self, id: SessionId, route: SleeveRoute, probe: Probe) {
        let engine = Arc::clone(&self.engine);
        self.ns
            .run(move || engine.probe(id, route, None, None, probe))
            .await
            .unwrap()
            .unwrap();
    }

    async fn wait_probe(&self, id: SessionId, route: SleeveRoute) {
        let event = (id, PathEvent::Probe(Probe::default(), route));
        self.wait_for("a probe", |host| host.events.lock().contains(&event))
            .await;
    }

    fn set_relays(&self, relays: &[(&Self, u64)]) {
        let relays = relays
            .iter()
            .map(|(host, conn)| (host.name, SessionId::Connection(ConnId(*conn))));
        self.engine.set_tables(SleeveTables {
            relays: relays.collect(),
            ..SleeveTables::default()
        });
    }
}

fn padded(mtu: u16) -> Probe {
    Probe {
        mtu,
        ..Probe::default()
    }
}

/// Gives two hosts a session without a direct path.
fn add_session(a: &SleeveHost, b: &SleeveHost, serial: u8) -> SessionId {
    let id = SessionId::Exchange(serial.into());
    let session_id = |host: &SleeveHost| {
        PeerName::from_u64(host.name.as_u64() + 256 * u64::from(serial)).unwrap()
    };

    for (host, remote) in [(a, b), (b, a)] {
        let connection = SleeveConnection {
            id,
            remote: remote.name,
            session: Some(SleeveEncryption {
                key: SessionKey::new([serial; 32]),
                outbound: host.name < remote.name,
                aes_gcm: true,
            }),
            session_ids: Some((session_id(host), session_id(remote))),
            strict_source: true,
            ecn: true,
        };
        let state = PathState {
            local: Ipv4Addr::UNSPECIFIED.into(),
            remote: None,
            limits: SleeveLimits {
                mtu: 1414,
                max_payload: 1472,
                fragmentation: false,
            },
            transport: SleeveTransport::Relay,
        };
        host.engine.add(connection, state);
    }

    id
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_probe_is_as_long_as_a_frame_and_passes_the_socket_for_nat_t() {
    for (ipv6, sealed) in [(false, false), (true, true)] {
        let headers = SleeveHeaders { ipv6, sealed };
        let (a, mut b) = pair_over(headers).await;
        let [near, far] = [1, 2].map(|end| SocketAddr::new(underlay_address(ipv6, 1, end), PORT));

        let mut engine = Arc::into_inner(b.engine).unwrap();
        let open = move || {
            engine.receive_esp(far.ip()).unwrap();
            Arc::new(engine)
        };
        b.engine = b.ns.run(open).await.unwrap();

        let id = SessionId::Connection(ConnId(1));
        let mtu = 1500 - headers.mtu_overhead();
        a.probe(id, SleeveRoute::Udp(far), padded(mtu)).await;
        b.wait_probe(id, SleeveRoute::Udp(near)).await;
        assert!(a.events.lock().is_empty());

        a.probe(id, SleeveRoute::Udp(far), padded(mtu + 1)).await;
        a.wait_event(1, PathEvent::TooBig { path_mtu: 1500 }).await;
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_stream_carries_the_probes_of_successive_sessions() {
    let a = SleeveHost::new(1).await;
    let b = SleeveHost::new(2).await;
    let peer = a.engine.peer(b.name);

    for serial in [1, 2] {
        let id = add_session(&a, &b, serial);
        a.probe(id, SleeveRoute::Tcp, padded(0)).await;

        let mut bytes = Vec::new();
        peer.stream.take(&mut bytes).await;
        b.engine.receive(a.name, &mut bytes);
        b.wait_probe(id, SleeveRoute::Tcp).await;
        a.engine.remove(id);
    }

    assert_eq!(a.engine.traffic(b.name).unwrap().packets_out, 2);
}

#[tokio::test]
#[ignore = "needs root"]
async fn relayed_probes_are_not_traffic_and_do_not_loop() {
    let a = SleeveHost::new(1).await;
    let b = SleeveHost::new(2).await;
    let relay = SleeveHost::new(3).await;
    a.connect(&relay, 1, true).await;
    relay.connect(&b, 2, true).await;
    a.set_relays(&[(&relay, 1)]);
    relay.set_relays(&[(&b, 2)]);

    let id = add_session(&a, &b, 1);
    a.probe(id, SleeveRoute::Relay(relay.name), padded(1414))
        .await;
    b.wait_probe(id, SleeveRoute::Relay(relay.name)).await;

    for (host, peer) in [
        (&a, &relay),
        (&relay, &a),
        (&relay, &b),
        (&b, &relay),
        (&b, &a),
    ] {
        let sample = host
            .engine
            .meter()
            .take(TrafficSource::Sleeve(peer.name))
            .unwrap();
        assert_eq!(sample.sent_packets + sample.received_packets, 0);
    }

    let second = SleeveHost::new(4).await;
    let third = SleeveHost::new(5).await;
    let circle = [
        (&relay, &second, 3),
        (&second, &third, 4),
        (&third, &relay, 5),
    ];
    for (host, next, conn) in circle {
        host.connect(next, conn, true).await;
        host.set_relays(&[(&b, conn)]);
    }

    a.probe(id, SleeveRoute::Relay(relay.name), padded(0)).await;
    relay
        .wait_for("the hop limit", |_| {
            circle
                .iter()
                .any(|(host, ..)| host.engine.counters().drop_hop_limit == 1)
        })
        .await;
}

#[tokio::test]
#[ignore = "needs root"]
async fn floods_through_a_relay_are_traffic_only_for_the_relay() {
    let a = SleeveHost::new(1).await;
    let b = SleeveHost::new(2).await;
    let relay = SleeveHost::new(3).await;
    a.connect(&relay, 1, true).await;

    let id = add_session(&a, &b, 1);
    let tree = FloodTree {
        from: None,
        hops: vec![(b.name, NextHop::Sleeve(id))],
    };
    a.engine.set_tables(SleeveTables {
        relays: [(b.name, SessionId::Connection(ConnId(1)))].into(),
        floods: [(a.name, tree)].into(),
        ..SleeveTables::default()
    });
    a.ip("link set sleeve up").await;

    // Nobody answers the request for the address.
    a.command("ping", &format!("-c 1 -W 0.1 {}", b.address()))
        .await;

    let sent = |peer: &SleeveHost| {
        let sample = a.engine.meter().take(TrafficSource::Sleeve(peer.name));
        sample.unwrap().sent_packets
    };
    a.wait_for("a flood", |_| sent(&relay) > 0).await;
    assert_eq!(sent(&b), 0);
}
