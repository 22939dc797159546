//! Tests of the mesh of one peer, following wire.md 2.6 to 2.10, 4 and 7.4.
#![allow(clippy::unwrap_used)]

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use weave_types::connection::ConnectionError;
use weave_types::connection::ConnectionState;
use weave_types::name::ShortId;

use super::super::channel::{Channel, ChannelContext, GossipData, RejectedMessage, UnicastError};
use super::super::handshake::PeerFeatures;
use super::super::message::{GossipEnvelope, MeshMessage};
use super::super::queue::{MAX_MESSAGES, MAX_RELAYED};
use super::super::status::NextRetry;
use super::super::summary::{ConnectionSummary, decode_topology, encode_topology};
use super::super::targets::ResolvedPeer;
use super::*;

mod candidates;
mod connections;
mod dialling;
mod messages;
mod neighbours;
mod topology;
mod udp;

const OWN: u64 = 0x10;
const OWN_UID: u64 = 1000;

fn name(n: u64) -> PeerName {
    PeerName::from_u64(n).unwrap()
}

fn addr(n: u64) -> SocketAddr {
    format!("10.0.{}.{}:6783", n / 256, n % 256)
        .parse()
        .unwrap()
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
        on_demand: false,
    };
    PeerSummary {
        name: name(n),
        nickname: format!("host{n}"),
        uid,
        version,
        short_id: Some(short(n)),
        connections: to.iter().map(link).collect(),
        addresses: Vec::new(),
        full_mesh_limit: None,
        signature: None,
    }
}

fn topology(peers: &[PeerSummary]) -> MeshMessage {
    let payload = encode_topology(peers);
    MeshMessage::Gossip(GossipEnvelope {
        channel: "topology".to_owned(),
        source: name(1),
        payload,
    })
}

/// Test channel that records received messages.
#[derive(Default)]
struct TestChannel {
    received: Vec<(PeerName, Vec<u8>)>,
}

/// Empty set of channels.
pub(crate) struct NoChannels;

impl Channels for NoChannels {
    fn names(&self) -> Vec<&'static str> {
        Vec::new()
    }

    fn get(&mut self, _: &str) -> Option<&mut dyn Channel> {
        None
    }
}

impl Channel for TestChannel {
    fn limits(&self) -> crate::records::ChannelLimits {
        crate::records::ChannelLimits::NO_RECORDS
    }
    fn on_unicast(
        &mut self,
        out: &mut dyn ChannelContext,
        from: PeerName,
        payload: &[u8],
    ) -> Result<(), RejectedMessage> {
        self.received.push((from, payload.to_vec()));
        if payload == b"ping" {
            #[expect(
                clippy::let_underscore_must_use,
                reason = "the test does not depend on the result"
            )]
            let _ = out.unicast(from, b"pong".to_vec());
        }
        Ok(())
    }
    fn on_broadcast(
        &mut self,
        _: &mut dyn ChannelContext,
        from: PeerName,
        p: &[u8],
    ) -> Result<Option<GossipData>, RejectedMessage> {
        self.received.push((from, p.to_vec()));
        Ok(Some(Arc::new(p.to_vec())))
    }
    fn on_gossip(
        &mut self,
        _: &mut dyn ChannelContext,
        payload: &[u8],
    ) -> Result<Option<GossipData>, RejectedMessage> {
        if payload == b"bad" {
            Err(RejectedMessage("no such note".to_owned()))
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
    fn on_peer_removed(&mut self, _: &mut dyn ChannelContext, peer: PeerName, _: &str) {
        self.received.push((peer, b"gone".to_vec()));
    }
}

impl Channels for TestChannel {
    fn names(&self) -> Vec<&'static str> {
        vec!["note"]
    }
    fn get(&mut self, name: &str) -> Option<&mut dyn Channel> {
        (name == "note").then_some(self as &mut dyn Channel)
    }
}

struct MeshFixture {
    mesh: Mesh,
    now: Now,
    test_channel: TestChannel,
}

impl MeshFixture {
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
            test_channel: TestChannel::default(),
        }
    }

    fn input(&mut self, input: MeshInput) -> Vec<MeshOutput> {
        self.mesh.handle(self.now, 7, input, &mut self.test_channel)
    }

    fn receive(&mut self, conn: u64, message: MeshMessage) -> Vec<MeshOutput> {
        self.input(MeshInput::Received {
            conn: ConnId(conn),
            message,
        })
    }

    /// Handles all ticks until `millis` milliseconds after the start.
    fn wait_until(&mut self, millis: u64) -> Vec<MeshOutput> {
        let end = Duration::from_millis(millis);
        let mut outputs = Vec::new();
        while let Some(at) = self.mesh.next_deadline().filter(|at| *at <= end) {
            self.now = self.now.max(at);
            outputs.extend(self.input(MeshInput::Tick));
        }
        self.now = end;
        outputs
    }

    fn handshake(conn: u64, peer: u64, uid: u64, conn_uid: u64) -> CompletedHandshake {
        CompletedHandshake {
            conn: ConnId(conn),
            outbound: false,
            dialled: None,
            remote: SocketAddr::new(addr(peer).ip(), 40_000),
            features: PeerFeatures {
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
            is_over_udp: false,
        }
    }

    /// Accepts a connection from peer `n` with UID `n`.
    fn accept(&mut self, conn: u64, n: u64) -> Vec<MeshOutput> {
        self.input(MeshInput::HandshakeDone(Box::new(Self::handshake(
            conn, n, n, conn,
        ))))
    }

    fn dial(&mut self, conn: u64, n: u64, uid: u64, target: SocketAddr) -> Vec<MeshOutput> {
        let handshake = CompletedHandshake {
            outbound: true,
            dialled: Some(target),
            remote: target,
            ..Self::handshake(conn, n, uid, conn)
        };
        self.input(MeshInput::HandshakeDone(Box::new(handshake)))
    }

    fn connect(&mut self, n: u64) -> Vec<MeshOutput> {
        let peer = ResolvedPeer {
            text: format!("10.0.0.{n}"),
            addr: addr(n),
            port_given: false,
        };
        self.input(MeshInput::Connect {
            peers: vec![peer],
            replace: false,
        })
    }

    fn sent(&mut self, conn: u64) -> Vec<MeshMessage> {
        std::iter::from_fn(|| self.mesh.poll_send(ConnId(conn), 7, &mut self.test_channel))
            .map(|body| MeshMessage::decode(&body).unwrap().unwrap())
            .collect()
    }

    /// Takes and formats the messages sent on a connection. A topology record is written as
    /// `NAMEvVERSION[CONNECTIONS]`, with names in hex; `!` marks an established connection, `?` a
    /// pending one.
    fn sent_as_text(&mut self, conn: u64) -> Vec<String> {
        self.sent(conn).iter().map(show).collect()
    }

    /// Creates a mesh with established connections 1..=n to peers 1..=n, and with empty queues.
    fn with_neighbours(n: u64) -> Self {
        let mut fixture = Self::new();
        for peer in 1..=n {
            fixture.accept(peer, peer);
            fixture.input(MeshInput::Established { conn: ConnId(peer) });
            fixture.receive(peer, topology(&[summary(peer, peer, 1, &[OWN])]));
        }

        fixture.wait_until(3000);
        for peer in 1..=n {
            fixture.sent(peer);
        }
        fixture
    }

    fn error_of(
        &self,
        target: SocketAddr,
    ) -> Option<(ConnectionState, Option<String>, Option<NextRetry>)> {
        let all = self.mesh.connections_status(self.now);
        all.into_iter()
            .find(|s| s.address == target && s.conn.is_none())
            .map(|s| (s.state, s.error.map(|error| error.to_string()), s.retry))
    }
}

fn show_record(peer: &PeerSummary) -> String {
    let links: Vec<_> = peer
        .connections
        .iter()
        .map(|link| {
            let mark = if link.established { "!" } else { "?" };
            format!("{:x}{mark}", link.name.as_u64())
        })
        .collect();

    format!(
        "{:x}v{}[{}]",
        peer.name.as_u64(),
        peer.version,
        links.join(",")
    )
}

fn show(message: &MeshMessage) -> String {
    match message {
        MeshMessage::Heartbeat | MeshMessage::Checksum { .. } => "heartbeat".to_owned(),
        MeshMessage::Gossip(e) if e.channel == "topology" => {
            let peers = decode_topology(&e.payload, &mut 0).unwrap();
            let records: Vec<_> = peers.iter().map(show_record).collect();
            format!("topology {}", records.join(" "))
        }
        MeshMessage::Gossip(e) => format!(
            "gossip {} {}",
            e.channel,
            String::from_utf8_lossy(&e.payload)
        ),
        MeshMessage::Broadcast(e) => {
            format!(
                "broadcast {} of {:x} {}",
                e.channel,
                e.source.as_u64(),
                String::from_utf8_lossy(&e.payload)
            )
        }
        MeshMessage::Unicast { to, envelope, .. } => format!(
            "unicast {} {:x}->{:x} {}",
            envelope.channel,
            envelope.source.as_u64(),
            to.as_u64(),
            String::from_utf8_lossy(&envelope.payload)
        ),
        MeshMessage::OverlayControl { index, tag, data } => {
            format!("control {index} {tag} {data:?}")
        }
        MeshMessage::Reconcile(payload) => format!("reconcile {payload:?}"),
        MeshMessage::NameTaken(holder) => format!("name taken by {}", holder.nickname),
        MeshMessage::Release => "release".to_owned(),
        MeshMessage::Stranger(ip) => format!("stranger {ip}"),
        MeshMessage::Key(proof) => proof.clone(),
        MeshMessage::Password(proof) => format!("{proof:?}"),
    }
}

fn reasons(outputs: &[MeshOutput]) -> Vec<(u64, &str)> {
    outputs
        .iter()
        .filter_map(|output| match output {
            MeshOutput::Close { conn, reason } => Some((conn.0, reason.as_str())),
            _ => None,
        })
        .collect()
}

fn envelope(channel: &str, source: u64, payload: &[u8]) -> GossipEnvelope {
    GossipEnvelope {
        channel: channel.to_owned(),
        source: name(source),
        payload: payload.to_vec(),
    }
}

fn unicast(channel: &str, source: u64, to: u64, payload: &[u8]) -> MeshMessage {
    let message = MeshMessage::Unicast {
        to: name(to),
        envelope: envelope(channel, source, payload),
        raw: None,
    };
    MeshMessage::decode(&message.encode()).unwrap().unwrap()
}

#[test]
fn timers() {
    let mut fixture = MeshFixture::new();
    fixture.accept(1, 1);
    fixture.wait_until(29_999);
    fixture.sent(1);

    fixture.wait_until(30_000);
    let sent = fixture.sent_as_text(1);
    assert_eq!(sent[0], "heartbeat", "30 s after the connection was added");
    assert_eq!(
        sent[1..],
        ["gossip note all7", "topology 1v0[] 10v1[1?]"],
        "30 s after the start"
    );

    fixture.wait_until(60_000);
    assert_eq!(fixture.sent_as_text(1).len(), 3);
}

fn dialled(outputs: &[MeshOutput]) -> Vec<SocketAddr> {
    outputs
        .iter()
        .filter_map(|output| match output {
            MeshOutput::Dial { target } => Some(*target),
            _ => None,
        })
        .collect()
}

impl MeshFixture {
    fn lose_connection(&mut self, conn: u64) -> Vec<MeshOutput> {
        let error = ConnectionError::other("this host has another address");
        let mut outputs = self.input(MeshInput::Closed {
            conn: ConnId(conn),
            error,
        });
        let until = self.now + Duration::from_secs(1);
        outputs.extend(self.wait_until(until.as_millis() as u64));
        outputs
    }
}
