//! Tests of the mesh of one peer, following wire.md 2.6 to 2.10, 4 and 7.4.
#![allow(clippy::unwrap_used)]

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use weave_types::connection::ConnectionState;
use weave_types::name::ShortId;

use super::super::channel::{Channel, ChannelContext, GossipData, NoChannels, Rejected, UnicastError};
use super::super::handshake::Features;
use super::super::message::Envelope;
use super::super::queue::{MAX_MESSAGES, MAX_RELAYED};
use super::super::status::Retry;
use super::super::summary::{ConnectionSummary, decode_topology, encode_topology};
use super::super::targets::ResolvedPeer;
use super::*;

const OWN: u64 = 0x10;
const OWN_UID: u64 = 1000;

fn name(n: u64) -> PeerName {
    PeerName::from_u64(n).unwrap()
}

fn addr(n: u64) -> SocketAddr {
    format!("10.0.{}.{}:6783", n / 256, n % 256).parse().unwrap()
}

fn short(n: u64) -> ShortId {
    ShortId::new(n).unwrap()
}

/// Returns the record of peer `n` with established outbound connections to each of `to`.
fn summary(n: u64, uid: u64, version: u64, to: &[u64]) -> PeerSummary {
    let link = |to: &u64| ConnectionSummary {
        name: name(*to),
        remote_addr: addr(*to).to_string(),
        outbound: true,
        established: true,
    };
    PeerSummary {
        name: name(n),
        nickname: format!("host{n}"),
        uid,
        version,
        short_id: Some(short(n)),
        connections: to.iter().map(link).collect(),
    }
}

fn topology(peers: &[PeerSummary]) -> Message {
    let payload = encode_topology(peers);
    Message::Gossip(Envelope {
        channel: "topology".to_owned(),
        source: name(1),
        payload,
    })
}

/// Test channel that records received messages.
#[derive(Default)]
struct Note {
    heard: Vec<(PeerName, Vec<u8>)>,
}

impl Channel for Note {
    fn on_unicast(
        &mut self,
        out: &mut dyn ChannelContext,
        from: PeerName,
        payload: &[u8],
    ) -> Result<(), Rejected> {
        self.heard.push((from, payload.to_vec()));
        if payload == b"ping" {
            let _ = out.unicast(from, b"pong".to_vec());
        }
        Ok(())
    }
    fn on_broadcast(
        &mut self,
        _: &mut dyn ChannelContext,
        from: PeerName,
        p: &[u8],
    ) -> Result<Option<GossipData>, Rejected> {
        self.heard.push((from, p.to_vec()));
        Ok(Some(Arc::new(p.to_vec())))
    }
    fn on_gossip(
        &mut self,
        _: &mut dyn ChannelContext,
        payload: &[u8],
    ) -> Result<Option<GossipData>, Rejected> {
        if payload == b"bad" {
            Err(Rejected("no such note".to_owned()))
        } else {
            Ok(None)
        }
    }
    fn full_state(&mut self, _: &mut dyn ChannelContext) -> Option<GossipData> {
        Some(Arc::new(b"all".to_vec()))
    }
    fn merge(&self, _: GossipData, new: GossipData) -> GossipData {
        new
    }
    fn encode(&mut self, unix_now: i64, data: &GossipData) -> Vec<u8> {
        let text = data.downcast_ref::<Vec<u8>>().unwrap();
        [text.as_slice(), unix_now.to_string().as_bytes()].concat()
    }
    fn on_peer_removed(&mut self, _: &mut dyn ChannelContext, peer: PeerName) {
        self.heard.push((peer, b"gone".to_vec()));
    }
}

impl Channels for Note {
    fn names(&self) -> Vec<&'static str> {
        vec!["note"]
    }
    fn get(&mut self, name: &str) -> Option<&mut dyn Channel> {
        (name == "note").then_some(self as &mut dyn Channel)
    }
}

struct Bench {
    mesh: Mesh,
    now: Now,
    note: Note,
}

impl Bench {
    fn new() -> Self {
        Self::with_limit(0)
    }

    fn with_limit(conn_limit: usize) -> Self {
        let config = Config {
            name: name(OWN),
            nickname: "own".to_owned(),
            uid: OWN_UID,
            short_id: short(0x123),
            port: 6783,
            conn_limit,
            discovery: true,
            seed: 5,
        };
        Self {
            mesh: Mesh::new(config, Now::ZERO),
            now: Now::ZERO,
            note: Note::default(),
        }
    }

    fn input(&mut self, input: Input) -> Vec<Output> {
        self.mesh.handle(self.now, 7, input, &mut self.note)
    }

    fn receive(&mut self, conn: ConnId, message: Message) -> Vec<Output> {
        self.input(Input::Received { conn, message })
    }

    /// Handles all ticks until that time.
    fn wait_until(&mut self, millis: u64) -> Vec<Output> {
        let end = Duration::from_millis(millis);
        let mut outputs = Vec::new();
        while let Some(at) = self.mesh.next_deadline().filter(|at| *at <= end) {
            self.now = self.now.max(at);
            outputs.extend(self.input(Input::Tick));
        }
        self.now = end;
        outputs
    }

    fn introduction(conn: ConnId, peer: u64, uid: u64, conn_uid: u64) -> CompletedHandshake {
        CompletedHandshake {
            conn,
            outbound: false,
            dialled: None,
            remote: SocketAddr::new(addr(peer).ip(), 40_000),
            features: Features {
                name: name(peer),
                nickname: format!("host{peer}"),
                uid,
                conn_id: conn_uid ^ 0xff,
                short_id: Some(short(peer)),
                trusted: false,
                overlays: None,
                extra: BTreeMap::new(),
            },
            our_conn_id: 0xff,
        }
    }

    /// Accepts a connection from peer `n` with UID `n`.
    fn accept(&mut self, conn: ConnId, n: u64) -> Vec<Output> {
        self.input(Input::Introduced(Box::new(Self::introduction(conn, n, n, conn))))
    }

    fn dial(&mut self, conn: ConnId, n: u64, uid: u64, target: SocketAddr) -> Vec<Output> {
        let intro = CompletedHandshake {
            outbound: true,
            dialled: Some(target),
            remote: target,
            ..Self::introduction(conn, n, uid, conn)
        };
        self.input(Input::Introduced(Box::new(intro)))
    }

    fn connect(&mut self, n: u64) -> Vec<Output> {
        let peer = ResolvedPeer {
            text: format!("10.0.0.{n}"),
            addr: addr(n),
            port_given: false,
        };
        self.input(Input::Connect {
            peers: vec![peer],
            replace: false,
        })
    }

    fn sent(&mut self, conn: ConnId) -> Vec<Message> {
        std::iter::from_fn(|| self.mesh.poll_send(conn, 7, &mut self.note))
            .map(|body| Message::decode(&body).unwrap().unwrap())
            .collect()
    }

    /// Formats the messages sent on a connection.
    fn shown(&mut self, conn: ConnId) -> Vec<String> {
        self.sent(conn).iter().map(show).collect()
    }

    /// Creates a mesh with established connections 1..=n to peers 1..=n, and with empty queues.
    fn with_neighbours(n: u64) -> Self {
        let mut bench = Self::new();
        for peer in 1..=n {
            bench.accept(peer, peer);
            bench.input(Input::Established { conn: peer });
            bench.receive(peer, topology(&[summary(peer, peer, 1, &[OWN])]));
        }
        bench.wait_until(3000);
        for peer in 1..=n {
            bench.sent(peer);
        }
        bench
    }

    fn error_of(&self, target: SocketAddr) -> Option<(ConnectionState, Option<String>, Option<Retry>)> {
        let all = self.mesh.connections_status(self.now);
        all.into_iter()
            .find(|s| s.address == target && s.conn.is_none())
            .map(|s| (s.state, s.error, s.retry))
    }
}

fn show(message: &Message) -> String {
    match message {
        Message::Heartbeat => "heartbeat".to_owned(),
        Message::Gossip(e) if e.channel == "topology" => {
            let peers = decode_topology(&e.payload).unwrap();
            let list: Vec<String> = peers
                .iter()
                .map(|p| {
                    let links: Vec<String> = p
                        .connections
                        .iter()
                        .map(|c| format!("{:x}{}", c.name.as_u64(), if c.established { "!" } else { "?" }))
                        .collect();
                    format!("{:x}v{}[{}]", p.name.as_u64(), p.version, links.join(","))
                })
                .collect();
            format!("topology {}", list.join(" "))
        }
        Message::Gossip(e) => format!("gossip {} {}", e.channel, String::from_utf8_lossy(&e.payload)),
        Message::Broadcast(e) => {
            format!(
                "broadcast {} of {:x} {}",
                e.channel,
                e.source.as_u64(),
                String::from_utf8_lossy(&e.payload)
            )
        }
        Message::Unicast { to, envelope, .. } => format!(
            "unicast {} {:x}->{:x} {}",
            envelope.channel,
            envelope.source.as_u64(),
            to.as_u64(),
            String::from_utf8_lossy(&envelope.payload)
        ),
        Message::OverlayControl { index, tag, data } => format!("control {index} {tag} {data:?}"),
        Message::Reconcile(payload) => format!("reconcile {payload:?}"),
        Message::NameTaken(holder) => format!("name taken by {}", holder.nickname),
        Message::Password(proof) => format!("{proof:?}"),
    }
}

fn reasons(outputs: &[Output]) -> Vec<(ConnId, &str)> {
    let close = |o: &'_ Output| matches!(o, Output::Close { .. });
    outputs
        .iter()
        .filter(|o| close(o))
        .filter_map(|o| {
            if let Output::Close { conn, reason } = o {
                Some((*conn, reason.as_str()))
            } else {
                None
            }
        })
        .collect()
}

fn envelope(channel: &str, source: u64, payload: &[u8]) -> Envelope {
    Envelope {
        channel: channel.to_owned(),
        source: name(source),
        payload: payload.to_vec(),
    }
}

fn unicast(channel: &str, source: u64, to: u64, payload: &[u8]) -> Message {
    let message = Message::Unicast {
        to: name(to),
        envelope: envelope(channel, source, payload),
        raw: None,
    };
    Message::decode(&message.encode()).unwrap().unwrap()
}

#[test]
fn a_new_neighbour_receives_the_full_state_and_others_an_update() {
    let mut b = Bench::new();
    let outputs = b.accept(1, 1);
    assert!(
        matches!(
            &outputs[..],
            [
                Output::ShortIdsChanged,
                Output::Added {
                    conn: 1,
                    conn_uid: 1,
                    outbound: false,
                    ..
                },
                Output::Ready { conn: 1 }
            ]
        ),
        "{outputs:?}"
    );
    assert_eq!(b.shown(1), ["gossip note all7", "topology 1v0[] 10v1[1?]"]);
    assert!(b.wait_until(99).is_empty(), "data goes nowhere yet");
    assert_eq!(
        b.wait_until(100),
        [Output::Ready { conn: 1 }],
        "with the new routes"
    );
    assert_eq!(
        b.shown(1),
        ["topology 1v0[] 10v1[1?]"],
        "ourselves and the remote, once"
    );
    b.input(Input::Established { conn: 1 });
    b.input(Input::Established { conn: 1 });
    b.wait_until(3000);
    assert_eq!(b.shown(1), ["topology 10v2[1!]"]);
}

#[test]
fn a_reachable_neighbour_receives_the_full_state_only_after_a_restart() {
    let mut b = Bench::with_neighbours(1);
    let two = |version| summary(2, 2, version, &[1]);
    b.receive(1, topology(&[summary(1, 1, 2, &[OWN, 2]), two(1)]));
    b.wait_until(4000);
    assert_eq!(b.mesh.unicast_next_hop(name(2)), Some(name(1)));
    b.accept(2, 2);
    assert_eq!(b.shown(2), [""; 0]);
    b.input(Input::Closed {
        conn: 2,
        error: "x".to_owned(),
    });
    b.input(Input::Introduced(Box::new(Bench::introduction(3, 2, 22, 3))));
    assert_eq!(b.shown(3).len(), 2, "another UID: restarted");
}

#[test]
fn timers() {
    let mut b = Bench::new();
    b.accept(1, 1);
    b.wait_until(29_999);
    b.sent(1);
    b.wait_until(30_000);
    let sent = b.shown(1);
    assert_eq!(sent[0], "heartbeat", "30 s after the connection was added");
    assert_eq!(
        sent[1..],
        ["gossip note all7", "topology 1v0[] 10v1[1?]"],
        "30 s after the start"
    );
    b.wait_until(60_000);
    assert_eq!(b.shown(1).len(), 3);
}

#[test]
fn connections_are_refused_with_a_reason() {
    let mut b = Bench::new();
    for n in [1, 2, 3] {
        b.connect(n);
    }
    assert_eq!(
        reasons(&b.dial(1, OWN, OWN_UID, addr(1))),
        [(1, "cannot connect to ourself")]
    );
    assert_eq!(b.mesh.termination_count(), 0);
    assert_eq!(
        reasons(&b.dial(2, OWN, 77, addr(2))),
        [(
            2,
            "local \"00:00:00:00:00:10(own)\" and remote \"00:00:00:00:00:10(host16)\" peer names collision"
        )]
    );
    assert_eq!(
        reasons(&b.dial(3, 9, 9, addr(9))),
        [(3, "Found unknown remote name: 00:00:00:00:00:09 at 10.0.0.9:6783")],
        "a discovered address may not introduce anybody"
    );
    assert_eq!(b.mesh.termination_count(), 2);
    for n in [1, 2] {
        let (state, error, retry) = b.error_of(addr(n)).unwrap();
        assert_eq!(
            (state, retry),
            (ConnectionState::Failed, Some(Retry::Never)),
            "{error:?}"
        );
    }
    assert!(matches!(
        &b.dial(4, 3, 3, addr(3))[..],
        [.., Output::Added { conn: 4, .. }, Output::Ready { .. }]
    ));
    assert_eq!(b.mesh.peers().count(), 2);
}

#[test]
fn the_connection_with_the_lower_uid_is_kept() {
    let text = "Multiple connections to 00:00:00:00:00:01(host1) added to 00:00:00:00:00:10(own)";
    for (new_uid, closed) in [(49, vec![50]), (51, vec![60]), (50, vec![50, 60])] {
        let mut b = Bench::new();
        b.accept(50, 1);
        let outputs = b.input(Input::Introduced(Box::new(Bench::introduction(
            60, 1, 1, new_uid,
        ))));
        assert_eq!(
            reasons(&outputs),
            closed.iter().map(|c| (*c, text)).collect::<Vec<_>>()
        );
        let left = [50, 60].into_iter().find(|c| !closed.contains(c));
        assert_eq!(b.mesh.connection_to(name(1)), left);
        b.wait_until(2000);
        assert_eq!(b.mesh.peer(name(1)).is_some(), left.is_some());
        assert!(!outputs.contains(&Output::PeerRemoved(name(1))) || left.is_none());
    }
    let mut b = Bench::new();
    b.accept(50, 1);
    let outputs = b.input(Input::Introduced(Box::new(Bench::introduction(60, 1, 2, 99))));
    assert_eq!(
        reasons(&outputs),
        [(50, text)],
        "a restarted peer has no other connection"
    );
}

#[test]
fn connection_limit() {
    let mut b = Bench::with_limit(1);
    b.accept(1, 1);
    assert_eq!(reasons(&b.accept(2, 2)), [(2, "Connection limit reached (1)")]);
    assert!(b.mesh.peer(name(2)).is_none());
    b.input(Input::Closed {
        conn: 1,
        error: "gone".to_owned(),
    });
    assert!(reasons(&b.accept(3, 2)).is_empty());
}

/// Creates a mesh with a limit of 8 connections, five neighbours that know each other, and one that knows
/// only this peer.
fn limited() -> Bench {
    let mut b = Bench::with_limit(8);
    for n in 1..=6 {
        b.accept(n, n);
        b.input(Input::Established { conn: n });
        let others: Vec<u64> = match n {
            6 => vec![OWN],
            _ => (1..=5).filter(|m| *m != n).chain([OWN]).collect(),
        };
        b.receive(n, topology(&[summary(n, n, 1, &others)]));
    }
    b.wait_until(3000);
    b
}

fn neighbours(b: &Bench) -> usize {
    (1..=6)
        .filter(|n| b.mesh.connection_to(name(*n)).is_some())
        .count()
}

#[test]
fn connections_that_are_not_established_replace_no_neighbour() {
    let mut b = limited();
    for n in 100..1000 {
        b.wait_until(3000 + n * 50);
        // First all from one address, then each from its own.
        let mut intro = Bench::introduction(n, n, n, n);
        if n < 500 {
            intro.remote = SocketAddr::new(addr(99).ip(), 40_000);
        }
        b.input(Input::Introduced(Box::new(intro)));
        assert_eq!(neighbours(&b), 6, "after {n}");
        assert!(b.mesh.own().unwrap().connections.len() <= 9);
    }
    // A peer that returns, and one that knows no other peer.
    b.input(Input::Closed {
        conn: 2,
        error: "gone".to_owned(),
    });
    b.wait_until(60_000);
    assert!(reasons(&b.accept(2000, 2)).iter().all(|(conn, _)| *conn != 2000));
    b.input(Input::Established { conn: 2000 });
    b.wait_until(80_000);
    assert!(reasons(&b.accept(2001, 7)).iter().all(|(conn, _)| *conn != 2001));
    b.input(Input::Established { conn: 2001 });
    assert!(b.mesh.connection_to(name(7)).is_some());
    assert_eq!(neighbours(&b), 6);
}

#[test]
fn addresses_of_known_peers() {
    let mut b = Bench::new();
    b.connect(9);
    b.accept(1, 1);
    b.input(Input::Established { conn: 1 });
    // A neighbour reports a connection with another peer.
    b.receive(
        1,
        topology(&[summary(1, 1, 1, &[OWN, 2]), summary(2, 2, 1, &[1])]),
    );
    let where_are = |b: &Bench, hearsay| b.mesh.peer_addresses(hearsay).collect::<BTreeSet<_>>();
    let known = where_are(&b, false);
    assert!(known.contains(&addr(9).ip()) && known.contains(&addr(1).ip()));
    assert!(!known.contains(&addr(2).ip()), "anybody could say so");
    assert!(where_are(&b, true).contains(&addr(2).ip()));
}

/// An established connection may replace the neighbour with the most other connections, but such connections
/// never get more than half of the limit.
#[test]
fn invented_peers_get_at_most_half_of_the_connections() {
    let mut b = limited();
    for n in 100..1000 {
        b.wait_until(3000 + n * 50);
        let mut intro = Bench::introduction(n, n, n, n);
        intro.remote = SocketAddr::new(addr(99).ip(), 40_000);
        b.input(Input::Introduced(Box::new(intro)));
        b.input(Input::Established { conn: n });
        assert!(b.mesh.own().unwrap().connections.len() <= 8);
        assert!(b.mesh.connection_to(name(6)).is_some(), "it has nobody else");
    }
    assert!(neighbours(&b) >= 4, "{}", neighbours(&b));
}

#[test]
fn a_closed_connection_is_removed_everywhere() {
    let mut b = Bench::with_neighbours(2);
    let version = b.mesh.own().unwrap().version;
    let outputs = b.input(Input::Closed {
        conn: 1,
        error: "reset".to_owned(),
    });
    assert!(outputs.contains(&Output::Removed {
        conn: 1,
        remote: name(1)
    }));
    assert!(outputs.contains(&Output::PeerRemoved(name(1))), "at once");
    assert_eq!(b.note.heard, [(name(1), b"gone".to_vec())]);
    assert_eq!(b.mesh.own().unwrap().version, version + 1);
    assert_eq!(b.mesh.termination_count(), 1);
    assert!(
        b.input(Input::Closed {
            conn: 1,
            error: "again".to_owned()
        })
        .is_empty()
    );
    assert!(b.wait_until(3100).contains(&Output::RoutesChanged));
    b.wait_until(4000);
    assert_eq!(b.shown(2), [format!("topology 10v{}[2!]", version + 1)]);
}

#[test]
fn new_records_are_forwarded_but_not_to_their_sender() {
    let mut b = Bench::with_neighbours(2);
    b.receive(
        1,
        topology(&[summary(1, 1, 2, &[OWN, 3]), summary(3, 3, 1, &[1])]),
    );
    assert_eq!(b.shown(2), [""; 0], "routes first");
    b.wait_until(3100);
    assert_eq!(b.shown(2), ["topology 1v2[3!,10!] 3v1[1!]"]);
    assert_eq!(b.shown(1), [""; 0]);
    b.receive(1, topology(&[summary(3, 3, 1, &[1])]));
    b.wait_until(3300);
    assert_eq!(b.shown(2), [""; 0], "no news");
}

#[test]
fn discovered_peers_are_dialled_and_unreachable_ones_removed() {
    let mut b = Bench::with_neighbours(1);
    b.receive(1, topology(&[summary(1, 1, 2, &[OWN, 3])]));
    assert!(b.wait_until(3200).contains(&Output::Dial { target: addr(3) }));
    assert!(b.mesh.peer(name(3)).is_some(), "as a placeholder");
    b.receive(1, topology(&[summary(1, 1, 3, &[OWN])]));
    assert!(b.wait_until(5000).contains(&Output::PeerRemoved(name(3))));
}

#[test]
fn records_of_an_earlier_process_are_replaced() {
    let mut b = Bench::with_neighbours(1);
    b.receive(1, topology(&[summary(OWN, 55, 40, &[])]));
    b.wait_until(5000);
    assert_eq!(b.shown(1), ["topology 10v41[1!]"]);
    b.receive(1, topology(&[summary(OWN, 55, u64::MAX, &[])]));
    assert_eq!(b.mesh.own().unwrap().version, 41, "that is before the first one");
    for version in [1 << 62, (1 << 63) + (1 << 61), u64::MAX, 1 << 61] {
        b.receive(1, topology(&[summary(OWN, 55, version, &[])]));
        assert_eq!(b.mesh.own().unwrap().version, version.wrapping_add(1));
    }
}

#[test]
fn a_neighbour_with_a_lower_name_wins_a_contested_short_id() {
    let mut b = Bench::with_neighbours(1);
    let mut thief = summary(1, 1, 2, &[OWN]);
    thief.short_id = Some(short(0x123));
    let outputs = b.receive(1, topology(&[thief]));
    let new = outputs
        .iter()
        .find_map(|o| {
            if let Output::OwnShortIdChanged(id) = o {
                Some(*id)
            } else {
                None
            }
        })
        .unwrap();
    assert!(outputs.contains(&Output::ShortIdsChanged));
    assert_eq!(b.mesh.short_id_owner(short(0x123)), Some(name(1)));
    assert_eq!(
        (b.mesh.short_id_of(name(OWN)), b.mesh.own().unwrap().short_id),
        (Some(new), Some(new))
    );
    b.wait_until(5000);
    assert_eq!(b.sent(1).len(), 1, "others are told");
}

#[test]
fn a_joining_peer_changes_a_duplicate_short_id_before_it_dials() {
    let mut b = Bench::new();
    b.accept(1, 1);
    // Name 0x20 is higher than the local one, so by the general rule it would have to change (wire.md 1.4).
    let mut there = summary(0x20, 0x20, 1, &[1]);
    there.short_id = Some(short(0x123));
    let outputs = b.receive(1, topology(&[summary(1, 1, 1, &[OWN, 0x20]), there.clone()]));
    let moved = outputs
        .iter()
        .any(|o| matches!(o, Output::OwnShortIdChanged(id) if *id != short(0x123)));
    let dialled = |outputs: &[Output]| outputs.iter().any(|o| matches!(o, Output::Dial { .. }));
    assert!(moved && !dialled(&outputs), "{outputs:?}");
    assert_eq!(b.mesh.short_id_of(name(0x20)), Some(short(0x123)));
    let told = b.sent(1).into_iter().any(|message| match message {
        Message::Gossip(e) if e.channel == "topology" => {
            let peers = decode_topology(&e.payload).unwrap();
            peers
                .iter()
                .any(|p| p.name == name(OWN) && p.short_id == b.mesh.own().unwrap().short_id)
        }
        _ => false,
    });
    assert!(told, "at once");
    assert!(dialled(&b.wait_until(200)));
    // Later the general rule applies.
    let own = b.mesh.own().unwrap().short_id;
    there.short_id = own;
    there.version = 2;
    b.receive(1, topology(&[there]));
    assert_eq!(b.mesh.own().unwrap().short_id, own);
}

#[test]
fn invalid_messages_are_skipped_and_not_forwarded() {
    let mut b = Bench::with_neighbours(2);
    for broken in [
        Message::Gossip(envelope("topology", 1, &[0xff])),
        Message::Broadcast(envelope("topology", 1, &[0xff])),
        unicast("topology", 1, OWN, b"x"),
    ] {
        assert_eq!(reasons(&b.receive(1, broken)), []);
    }
    b.wait_until(5000);
    assert!(b.mesh.connection_to(name(1)).is_some());
    assert_eq!(b.mesh.counters().topology_messages_skipped, 3);
    assert!(b.shown(2).iter().all(|sent| !sent.contains("topology")));
}

#[test]
fn a_rejected_message_closes_the_connection() {
    let mut b = Bench::new();
    b.connect(1);
    b.dial(1, 1, 1, addr(1));
    assert_eq!(
        reasons(&b.receive(1, Message::Gossip(envelope("note", 1, b"bad")))),
        [(1, "no such note")]
    );
    let (state, error, retry) = b.error_of(addr(1)).unwrap();
    assert_eq!(
        (state, error.as_deref()),
        (ConnectionState::Failed, Some("no such note"))
    );
    assert!(matches!(retry, Some(Retry::In(wait)) if wait <= Duration::from_secs(3)));
    b.wait_until(3000);
    assert_eq!(b.error_of(addr(1)).unwrap().0, ConnectionState::Retrying);
}

#[test]
fn unicasts_are_forwarded_byte_for_byte() {
    let mut b = Bench::with_neighbours(2);
    let mut body = unicast("x", 1, 2, b"data").encode();
    body.extend(b"bytes after the last value");
    b.receive(1, Message::decode(&body).unwrap().unwrap());
    assert_eq!(b.mesh.poll_send(2, 7, &mut b.note), Some(body));
    for (from, to) in [(OWN, 2), (1, 1), (1, 77)] {
        b.receive(1, unicast("x", from, to, b""));
    }
    assert_eq!((b.sent(1), b.sent(2)), (vec![], vec![]));
    let counters = b.mesh.counters();
    assert_eq!((counters.loops_cut, counters.unicasts_unroutable), (2, 1));
    b.receive(1, unicast("nobody's", 1, OWN, b"x"));
    b.receive(1, unicast("note", 2, OWN, b"ping"));
    assert_eq!(b.note.heard, [(name(2), b"ping".to_vec())]);
    assert_eq!(b.shown(2), ["unicast note 10->2 pong"]);
}

#[test]
fn broadcasts_follow_the_tree_of_their_originator() {
    let mut b = Bench::with_neighbours(3);
    b.receive(
        1,
        topology(&[summary(1, 1, 2, &[OWN, 2]), summary(2, 2, 2, &[OWN, 1])]),
    );
    b.wait_until(3500);
    for conn in 1..=3 {
        b.sent(conn);
    }
    b.receive(1, Message::Broadcast(envelope("note", 1, b"n")));
    b.receive(1, Message::Broadcast(envelope("unknown", 1, b"u")));
    b.receive(1, Message::Broadcast(envelope("unknown", 1, b"u")));
    assert_eq!(b.shown(2), [""; 0], "1 has_local_state 2 itself");
    assert_eq!(
        b.shown(3),
        [
            "broadcast note of 1 n7",
            "broadcast unknown of 1 u",
            "broadcast unknown of 1 u"
        ],
        "3 is reached through us only; nothing is left out"
    );
    b.receive(1, Message::Broadcast(envelope("unknown", OWN, b"u")));
    b.receive(1, Message::Broadcast(envelope("unknown", 99, b"u")));
    assert_eq!(b.shown(3), [""; 0], "our own, and one of nobody");
}

#[test]
fn gossip_on_unknown_channels_is_relayed_once() {
    let mut b = Bench::with_neighbours(2);
    for payload in [b"1", b"2", b"1"] {
        b.receive(1, Message::Gossip(envelope("dns", 1, payload)));
    }
    assert_eq!(b.shown(2), ["gossip dns 1", "gossip dns 2"]);
    assert_eq!(b.shown(1), [""; 0]);
}

#[test]
fn relayed_messages_cannot_close_a_connection() {
    let mut b = Bench::with_neighbours(2);
    for n in 0..4 * MAX_RELAYED as u32 {
        assert!(reasons(&b.receive(1, unicast("x", 1, 2, b"data"))).is_empty());
        assert!(reasons(&b.receive(1, Message::Gossip(envelope("x", 1, &n.to_be_bytes())))).is_empty());
    }
    assert!(b.mesh.counters().relays_dropped > 0);
    let sent = b.sent(2).len();
    assert!((1..=MAX_MESSAGES + MAX_RELAYED).contains(&sent), "{sent}");
}

#[test]
fn a_remote_that_does_not_read_is_disconnected() {
    let mut b = Bench::with_neighbours(1);
    let mut closed = Vec::new();
    for _ in 0..=MAX_MESSAGES {
        let control = Input::OverlayControl {
            conn: 1,
            index: 0,
            tag: 1,
            data: vec![2],
        };
        closed.extend(reasons(&b.input(control)).iter().map(|r| r.1.to_owned()));
    }
    assert_eq!(
        closed,
        ["remote does not keep up: 1024 messages with 4096 bytes and 0 gossip slots are waiting"]
    );
}

#[test]
fn overlay_control_messages_are_sent_and_received() {
    let mut b = Bench::with_neighbours(1);
    b.input(Input::OverlayControl {
        conn: 1,
        index: 1,
        tag: 3,
        data: vec![5, 0x9e],
    });
    assert_eq!(b.mesh.poll_send(1, 7, &mut b.note), Some(vec![7, 1, 3, 5, 0x9e]));
    let control = Message::OverlayControl {
        index: 0,
        tag: 0,
        data: vec![],
    };
    assert_eq!(
        b.receive(1, control),
        [Output::OverlayControlReceived {
            conn: 1,
            index: 0,
            tag: 0,
            data: vec![]
        }]
    );
}

#[test]
fn a_channel_can_send_outside_of_message_handling() {
    let mut b = Bench::with_neighbours(2);
    let (result, outputs) = b.mesh.with_outlet(b.now, 7, "note", &mut b.note, |note, out| {
        note.heard.push((name(1), Vec::new()));
        out.broadcast(Arc::new(b"hello".to_vec()));
        assert_eq!(
            (out.nickname(name(1)), out.is_known(name(9))),
            (Some("host1".to_owned()), false)
        );
        assert_eq!(out.unicast(name(1), b"u".to_vec()), Ok(()));
        out.unicast(name(9), Vec::new())
    });
    assert_eq!(result, Err(UnicastError::NoRoute(name(9))));
    assert_eq!(outputs.len(), 2, "both have something to send: {outputs:?}");
    assert_eq!(
        b.shown(1),
        ["unicast note 10->1 u", "broadcast note of 10 hello7"]
    );
    assert_eq!(b.shown(2), ["broadcast note of 10 hello7"]);
}

#[test]
fn a_large_topology_is_sent_in_several_messages() {
    let mut b = Bench::new();
    let all_names: Vec<u64> = (1..=900).filter(|n| *n != OWN).collect();
    b.accept(1, 1);
    b.receive(1, topology(&[summary(1, 1, 1, &[OWN, 2])]));
    for chunk in all_names[1..].chunks(100) {
        let peers: Vec<PeerSummary> = chunk
            .iter()
            .map(|n| summary(*n, *n, 1, &all_names[..200]))
            .collect();
        b.receive(1, topology(&peers));
    }
    b.sent(1);
    b.accept(5000, 2000);
    let mut peers = 0;
    let mut messages = 0;
    while let Some(body) = b.mesh.poll_send(5000, 7, &mut b.note) {
        assert!(body.len() <= 5 << 20, "{}", body.len());
        if let Some(Message::Gossip(e)) = Message::decode(&body)
            .unwrap()
            .filter(|m| matches!(m, Message::Gossip(e) if e.channel == "topology"))
        {
            peers += decode_topology(&e.payload).unwrap().len();
            messages += 1;
        }
    }
    assert_eq!(peers, b.mesh.peers().count());
    assert!(messages > 1);
}

#[test]
fn shutdown_closes_all_connections() {
    let mut b = Bench::with_neighbours(2);
    b.connect(9);
    let outputs = b.input(Input::Shutdown);
    assert_eq!(
        reasons(&outputs),
        [(1, "weave is stopping"), (2, "weave is stopping")]
    );
    assert_eq!(b.mesh.next_deadline(), None);
    assert!(b.accept(7, 7).is_empty());
    assert!(b.mesh.handle(b.now, 7, Input::Tick, &mut NoChannels).is_empty());
}

fn dialled(outputs: &[Output]) -> Vec<SocketAddr> {
    let dial = |o: &Output| match o {
        Output::Dial { target } => Some(*target),
        _ => None,
    };
    outputs.iter().filter_map(dial).collect()
}

impl Bench {
    fn loses(&mut self, conn: ConnId) -> Vec<Output> {
        let error = "this host has another address".to_owned();
        let mut outputs = self.input(Input::Closed { conn, error });
        let until = self.now + Duration::from_secs(1);
        outputs.extend(self.wait_until(until.as_millis() as u64));
        outputs
    }
}

/// No peer was configured on the host through which all others have joined.
#[test]
fn an_isolated_peer_dials_former_addresses() {
    let mut b = Bench::with_neighbours(2);
    assert_eq!(dialled(&b.loses(1)), [addr(1)]);
    // Peer 1 still exists, although no peer reports it; an unknown peer answers at the address of peer 2.
    let error = "no route to host".to_owned();
    assert_eq!(dialled(&b.loses(2)), [addr(2)]);
    b.input(Input::DialFailed {
        target: addr(1),
        error,
        connected: false,
    });
    assert!(
        b.error_of(addr(1)).is_some(),
        "a host that is alone has_local_state whom it looks for"
    );
    let stranger = b.dial(3, 9, 9, addr(2));
    assert!(reasons(&stranger)[0].1.starts_with("Found unknown remote name: "));
    let again = b.wait_until(20_000);
    assert_eq!(
        dialled(&again),
        [addr(1)],
        "where strangers are nobody is looked for"
    );
    assert_eq!(reasons(&b.dial(4, 1, 1, addr(1))), []);

    // The next process dials the remembered addresses as well.
    let known = b.mesh.take_known_peers().unwrap();
    let mut next = Bench::new();
    next.mesh.restore_known_peers(known);
    assert_eq!(dialled(&next.wait_until(1000)), [addr(1)]);
    assert_eq!(next.mesh.targets().count(), 0, "they are no direct peers");
}

#[test]
fn forgotten_peers_are_not_dialled() {
    let mut b = Bench::with_neighbours(3);
    b.input(Input::Forget {
        peers: vec![addr(1).ip().to_string()],
    });
    b.mesh.has_left("host2");
    for conn in 1..=3 {
        assert_eq!(
            dialled(&b.loses(conn)),
            if conn == 3 { vec![addr(3)] } else { vec![] }
        );
    }
    let mut b = Bench::with_neighbours(1);
    b.mesh.config.discovery = false;
    assert_eq!(dialled(&b.loses(1)), []);
}

#[test]
fn an_unresolved_name_is_listed_as_a_direct_peer() {
    let mut b = Bench::new();
    let names = vec!["two.test".to_owned()];
    let resolve = [Output::Resolve {
        name: "two.test".to_owned(),
    }];
    assert_eq!(b.input(Input::ConnectByName { names }), resolve);
    assert_eq!(b.mesh.targets().collect::<Vec<_>>(), ["two.test"]);
    assert_eq!(b.mesh.unresolved().collect::<Vec<_>>(), [("two.test", None)]);
    b.input(Input::ResolveFailed {
        name: "two.test".to_owned(),
        error: "not known".to_owned(),
    });
    assert_eq!(
        b.mesh.unresolved().collect::<Vec<_>>(),
        [("two.test", Some("not known"))]
    );
    assert_eq!(b.wait_until(3000), resolve);
    let found = ResolvedPeer {
        text: "two.test".to_owned(),
        addr: addr(2),
        port_given: false,
    };
    assert_eq!(dialled(&b.input(Input::Resolved(found))), [addr(2)]);
    assert_eq!((b.mesh.unresolved().count(), b.mesh.targets().count()), (0, 1));
}

/// After a long time without network, the next attempt may be minutes away.
#[test]
fn a_network_change_causes_an_immediate_attempt() {
    let mut b = Bench::new();
    assert_eq!(dialled(&b.connect(1)), [addr(1)]);
    let mut at = Duration::ZERO;
    while at < Duration::from_secs(600) {
        let error = "network is unreachable".to_owned();
        b.input(Input::DialFailed {
            target: addr(1),
            error,
            connected: false,
        });
        at = b.mesh.targets.next_try().unwrap();
        b.wait_until(at.as_millis() as u64 + 1);
    }
    let error = "network is unreachable".to_owned();
    b.input(Input::DialFailed {
        target: addr(1),
        error,
        connected: false,
    });
    assert_eq!(dialled(&b.input(Input::NetworkChanged)), [addr(1)]);
}
