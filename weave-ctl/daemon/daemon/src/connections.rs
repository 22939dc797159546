//! Tokio tasks that dial, accept, read and write the control connections. The node makes all
//! decisions.
//!
//! A connection is *handshaking* in a task of its own, *unstarted* once it has an ID and awaits the
//! node's decision, and *live* once the node has started it. Only a live connection has a reader
//! and a writer. IDs are never reused, so a late command cannot reach another connection.

mod accepting;
mod dialling;

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::net::TcpListener;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::timeout;
use weave_membership::passwords::Passwords;
use weave_mesh::ConnId;
use weave_mesh::core::{CompletedHandshake, MeshInput};
use weave_mesh::crypto::Password;
use weave_mesh::handshake::Dialect;
use weave_mesh::targets::DialEffort;
use weave_node::{ConnectionCommand, HandshakeConfig, NodeHandshake, NodeInput, NodeReport};
use weave_os::channel::QueueOrDiscard as _;
use weave_transport::udp::{Endpoint, IncomingUdpStream};
use weave_transport::{
    ByteStream, EstablishedConnection, HandshakeFailure, HandshakeOutcome, Reader, Reservation,
    Stream, Writer,
};
use weave_types::connection::ConnectionError;
use weave_types::trusted::TrustedSubnets;

use self::accepting::accept;
use crate::known_addresses::KnownAddresses;

/// Time limit for sending the last message of a connection.
const LAST_MESSAGE_TIMEOUT: Duration = Duration::from_secs(5);
/// Capacity of the queue of events; tasks wait when it is full.
const CAPACITY: usize = 1024;

/// Means of opening a connection.
#[derive(Clone, Copy)]
enum Dialler<'a> {
    Tcp(DialEffort),
    Udp(&'a Arc<Endpoint>),
}

/// Event of a task.
pub(crate) enum ConnectionTaskEvent {
    /// A handshake has succeeded. Also carries the dialled address, if any, and the number that
    /// this host chose for the connection in the handshake. The connection has no `ConnId` yet.
    Connected(
        Box<(EstablishedConnection, HandshakeOutcome)>,
        Option<SocketAddr>,
        u64,
    ),
    /// A handshake was refused. Carries the roster records that came with the refusal.
    Refused(Vec<String>),
    /// Input for the mesh, with the memory that is reserved for a received message.
    Mesh(MeshInput, Option<Reservation>),
    Sent(ConnId),
}

impl From<MeshInput> for ConnectionTaskEvent {
    fn from(input: MeshInput) -> Self {
        Self::Mesh(input, None)
    }
}

/// State shared by the tasks that dial, accept, read and write connections.
struct ConnectionContext {
    events: mpsc::Sender<ConnectionTaskEvent>,
    handshake_config: watch::Sender<HandshakeConfig>,
    trusted_subnets: TrustedSubnets,
    known: KnownAddresses,
    /// Source address of dialled connections; `None` for any.
    host: Option<IpAddr>,
    /// Default port of peers.
    port: u16,
}

/// All control connections of this host.
pub(crate) struct Connections {
    shared: Arc<ConnectionContext>,
    events: mpsc::Receiver<ConnectionTaskEvent>,
    next: ConnId,
    /// Connections that the mesh has neither accepted nor rejected yet.
    unstarted: BTreeMap<ConnId, EstablishedConnection>,
    live: BTreeMap<ConnId, LiveConnection>,
    /// Streams over UDP; `None` without encryption or without sleeve.
    udp: Option<Arc<Endpoint>>,
}

impl Drop for Connections {
    fn drop(&mut self) {
        // Reset the UDP streams here, because their tasks may not run again before the process
        // exits.
        if let Some(endpoint) = &self.udp {
            endpoint.reset_all();
        }
    }
}

struct LiveConnection {
    writer: mpsc::UnboundedSender<Vec<u8>>,
    /// Round-trip time in microseconds; 0 until measured.
    round_trip: Arc<AtomicU32>,
    /// Whether the peer has proven itself: frames flow over an overlay of this connection.
    proven: Arc<AtomicBool>,
    /// Reader and writer. Dropping both resets the connection, as Weave Net does.
    _tasks: JoinSet<()>,
}

impl Connections {
    /// Creates the table of a host that listens at this address (`None` for all) and port.
    pub(crate) fn new(
        handshake_config: HandshakeConfig,
        trusted_subnets: TrustedSubnets,
        host: Option<IpAddr>,
        port: u16,
    ) -> Self {
        let (sender, events) = mpsc::channel(CAPACITY);
        let shared = ConnectionContext {
            events: sender,
            handshake_config: watch::Sender::new(handshake_config),
            trusted_subnets,
            known: KnownAddresses::default(),
            // `--host ::` means all addresses, including IPv4, so it must not restrict the source
            // address.
            host: host.filter(|host| *host != Ipv6Addr::UNSPECIFIED),
            port,
        };

        Self {
            shared: Arc::new(shared),
            events,
            next: ConnId(1 << 32),
            unstarted: BTreeMap::new(),
            live: BTreeMap::new(),
            udp: None,
        }
    }

    /// Subscribes to the settings that handshakes announce and accept.
    pub(crate) fn handshake_config(&self) -> watch::Receiver<HandshakeConfig> {
        self.shared.handshake_config.subscribe()
    }

    /// Returns the task that accepts connections, which runs until it is aborted. The `udp`
    /// endpoint is also stored for later dials.
    pub(crate) fn accept(
        &mut self,
        listener: BoxFuture<'static, (TcpListener, weave_sockets::SocketClaim)>,
        udp: Option<(Arc<Endpoint>, mpsc::Receiver<IncomingUdpStream>)>,
    ) -> impl Future<Output = ()> + use<> {
        let (endpoint, incoming) = udp.unzip();
        self.udp = endpoint;
        let shared = Arc::clone(&self.shared);
        async move {
            let (listener, _claim) = listener.await;
            accept(shared, listener, incoming).await;
        }
    }

    /// Waits for events, and returns at most `limit`. Cancel-safe.
    pub(crate) async fn next(&mut self, limit: usize) -> Vec<ConnectionTaskEvent> {
        let mut events = Vec::new();
        self.events.recv_many(&mut events, limit).await;
        events
    }

    /// Converts an event to an input for the node, and assigns an ID to a new connection. A
    /// connection that only carries frames is passed to `take_stream` instead, with its ticket.
    pub(crate) fn register(
        &mut self,
        event: ConnectionTaskEvent,
        take_stream: impl FnOnce(u64, Stream),
    ) -> Option<(NodeInput, Option<Reservation>)> {
        let ((mut connected, accepted), dialled, our_conn_id) = match event {
            ConnectionTaskEvent::Mesh(input, reservation) => {
                return Some((NodeInput::Mesh(input), reservation));
            }
            ConnectionTaskEvent::Sent(conn) => return Some((NodeInput::Sent(conn), None)),
            ConnectionTaskEvent::Refused(records) => {
                return Some((NodeInput::Refused(records), None));
            }
            ConnectionTaskEvent::Connected(done, dialled, our_conn_id) => {
                (*done, dialled, our_conn_id)
            }
        };

        if matches!(&accepted, HandshakeOutcome::Peer(features) if features.dialect() == Dialect::Weave)
        {
            connected.reader.rely_on_heartbeats();
        }

        self.next.0 += 1;
        let input = match accepted {
            HandshakeOutcome::Stream(_) | HandshakeOutcome::Applicant(..)
                if connected.is_over_udp() =>
            {
                return None;
            }
            HandshakeOutcome::Stream(ticket) => {
                take_stream(ticket, connected.into());
                return None;
            }
            HandshakeOutcome::Applicant(key, token, host) => {
                NodeInput::Applicant(self.next, (key, token, host))
            }
            HandshakeOutcome::Peer(features) => NodeInput::Connected(Box::new(NodeHandshake {
                mesh: CompletedHandshake {
                    conn: self.next,
                    outbound: dialled.is_some(),
                    dialled,
                    remote: connected.remote,
                    features,
                    our_conn_id,
                    is_over_udp: connected.is_over_udp(),
                },
                local: connected.local.ip(),
                key: connected.key.take(),
                session: connected.session.take(),
                proofs: connected.proofs.take(),
                is_trusted: connected.trusted_by_us,
            })),
        };

        self.unstarted.insert(self.next, connected);
        Some((input, None))
    }

    /// Carries out a command of the node. Commands for a closed connection do nothing.
    pub(crate) fn execute(&mut self, command: ConnectionCommand) {
        let shared = &self.shared;
        match command {
            ConnectionCommand::Dial {
                target,
                names,
                effort,
            } => {
                if !names.is_empty() {
                    shared.known.remember([target.ip()]);
                }
                tokio::spawn(Arc::clone(shared).dial(target, names, effort));
            }
            ConnectionCommand::Resolve(name) => {
                drop(tokio::spawn(Arc::clone(shared).resolve(name)))
            }
            ConnectionCommand::DialUdp { target } => {
                tokio::spawn(Arc::clone(shared).dial_udp(target, self.udp.clone()));
            }
            ConnectionCommand::OpenUdp { target } => {
                if let Some(endpoint) = &self.udp {
                    endpoint.open_nat(target);
                }
            }
            ConnectionCommand::Start(conn) => self.start(conn),
            ConnectionCommand::Send(conn, body) => {
                if let Some(live) = self.live.get(&conn) {
                    #[expect(
                        clippy::let_underscore_must_use,
                        reason = "a writer that has ended has already reported why"
                    )]
                    let _ = live.writer.send(body);
                }
            }
            ConnectionCommand::SendAndClose(conn, body) => self.send_and_close(conn, body),
            ConnectionCommand::Joined(conn, result) => {
                self.send_and_close(conn, weave_transport::join_answer(result))
            }
            ConnectionCommand::Proven(conn) => {
                if let Some(live) = self.live.get(&conn) {
                    live.proven.store(true, Ordering::Relaxed);
                }
            }
            ConnectionCommand::Close(conn) => {
                self.unstarted.remove(&conn);
                self.live.remove(&conn);
            }
            ConnectionCommand::HandshakeConfig(handshake_config) => {
                drop(shared.handshake_config.send_replace(*handshake_config))
            }
            ConnectionCommand::KnownPeers(addresses) => shared.known.remember(addresses),
        }
    }

    /// Starts the reader and the writer of a connection that the node has accepted.
    fn start(&mut self, conn: ConnId) {
        let Some(EstablishedConnection { reader, writer, .. }) = self.unstarted.remove(&conn)
        else {
            return;
        };

        let (queue, bodies) = mpsc::unbounded_channel();
        let round_trip = Arc::<AtomicU32>::default();
        let proven = reader.authenticated();
        let mut tasks = JoinSet::new();
        tasks.spawn(read(
            Arc::clone(&self.shared),
            conn,
            reader,
            Arc::clone(&round_trip),
        ));
        tasks.spawn(write(Arc::clone(&self.shared), conn, writer, bodies));

        let live = LiveConnection {
            writer: queue,
            round_trip,
            proven,
            _tasks: tasks,
        };
        self.live.insert(conn, live);
    }

    fn send_and_close(&mut self, conn: ConnId, body: Vec<u8>) {
        if let Some(connected) = self.unstarted.remove(&conn) {
            tokio::spawn(async move {
                timeout(LAST_MESSAGE_TIMEOUT, connected.send_and_close(&body)).await
            });
        }
    }

    /// Adds the latest round-trip times to a report.
    pub(crate) fn add_round_trips(&self, node: &mut NodeReport) {
        for (connection, path) in node.report.router.connections.iter_mut().zip(&node.paths) {
            let live = path.and_then(|path| self.live.get(&path.conn));
            if let Some((remote, live)) = connection.remote.as_mut().zip(live) {
                let micros = live.round_trip.load(Ordering::Relaxed);
                let of_connection = (micros > 0).then_some(u64::from(micros));
                remote.round_trip_micros = remote.round_trip_micros.or(of_connection);
            }
        }
    }
}

impl ConnectionContext {
    /// Queues an event, waiting while the queue is full. Does nothing after the loop has ended.
    async fn send(&self, event: impl Into<ConnectionTaskEvent>) {
        self.events.send_or_discard(event.into()).await;
    }

    /// Reports that a connection has failed.
    async fn closed(&self, conn: ConnId, error: weave_transport::TransportError) {
        let error = ConnectionError::other(error);
        self.send(MeshInput::Closed { conn, error }).await;
    }

    /// Returns the handshake configuration for one connection.
    fn handshake_config_for(&self, stream: &ByteStream, remote: SocketAddr) -> HandshakeConfig {
        let mut handshake_config = self.handshake_config.borrow().clone();
        handshake_config.features.conn_id = u64::from_ne_bytes(weave_mesh::secrets::fresh());
        handshake_config.features.trusted =
            matches!(stream, ByteStream::Tcp(_)) && self.trusted_subnets.contains(remote.ip());
        handshake_config
    }

    /// Converts a handshake failure to a connection error, and forwards any roster records that
    /// came with it to the node.
    async fn explain(&self, error: HandshakeFailure) -> ConnectionError {
        let reported = ConnectionError::new(error.kind(), &error);
        if let HandshakeFailure::Refused { records, .. }
        | HandshakeFailure::Unwelcome(_, _, records) = error
        {
            self.send(ConnectionTaskEvent::Refused(records)).await;
        }
        reported
    }
}

/// Returns the current password and the previous one.
fn both(passwords: Option<&Passwords>) -> (Option<&Password>, Option<&Password>) {
    passwords.map_or((None, None), |all| {
        (Some(&all.current), all.previous.as_ref())
    })
}

async fn read(
    shared: Arc<ConnectionContext>,
    conn: ConnId,
    mut reader: Reader,
    round_trip: Arc<AtomicU32>,
) {
    loop {
        let message = match reader.next().await {
            Ok(message) => message,
            Err(error) => return shared.closed(conn, error).await,
        };

        let micros = reader.round_trip().map_or(0, |time| time.as_micros());
        round_trip.store(u32::try_from(micros).unwrap_or(u32::MAX), Ordering::Relaxed);

        let input = MeshInput::Received { conn, message };
        shared
            .send(ConnectionTaskEvent::Mesh(input, reader.take_reservation()))
            .await;
    }
}

async fn write(
    shared: Arc<ConnectionContext>,
    conn: ConnId,
    mut writer: Writer,
    mut bodies: mpsc::UnboundedReceiver<Vec<u8>>,
) {
    while let Some(body) = bodies.recv().await {
        if let Err(error) = writer.send(&body).await {
            return shared.closed(conn, error).await;
        }
        shared.send(ConnectionTaskEvent::Sent(conn)).await;
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use tokio::io::AsyncWriteExt;
    use weave_mesh::handshake::{HEADER, PeerFeatures};
    use weave_types::name::PeerName;

    use super::*;

    fn features(number: u64) -> PeerFeatures {
        PeerFeatures {
            name: PeerName::from_u64(number).unwrap(),
            nickname: String::new(),
            uid: number,
            conn_id: 0,
            short_id: None,
            trusted: false,
            overlays: None,
            extra: BTreeMap::new(),
        }
    }

    /// Returns the connections of a host that accepts at the returned port of 127.0.0.1 until the
    /// tasks are dropped.
    fn host(
        passwords: Option<Passwords>,
        trusted: TrustedSubnets,
    ) -> (Connections, SocketAddr, JoinSet<()>) {
        let connections = Connections::new(
            HandshakeConfig {
                features: features(1),
                passwords,
                credentials: None,
                node_key: None,
            },
            trusted,
            None,
            0,
        );
        let (listener, mut tasks) = (weave_transport::listen(None, 0).unwrap(), JoinSet::new());
        let address = SocketAddr::from(([127, 0, 0, 1], listener.local_addr().unwrap().port()));
        tasks.spawn(accept(Arc::clone(&connections.shared), listener, None));
        (connections, address, tasks)
    }

    async fn next_handshake(connections: &mut Connections) -> NodeHandshake {
        loop {
            let event = connections.next(1).await.remove(0);
            if let Some((NodeInput::Connected(handshake), _)) =
                connections.register(event, |_, _| {})
            {
                return *handshake;
            }
        }
    }

    /// 18 sources occupy all handshake slots and send nothing after the header. An unknown peer and
    /// a known peer still connect, and so does a peer that shares an address with the silent
    /// sources.
    #[tokio::test]
    async fn silent_connections_do_not_block_new_peers() {
        let (mut connections, to_us, _tasks) = host(None, TrustedSubnets::default());
        connections.execute(ConnectionCommand::KnownPeers(vec![
            "127.0.0.3".parse().unwrap(),
        ]));

        let from = |host: String| weave_transport::dial(to_us, Some(host.parse().unwrap()));
        let mut silent = Vec::new();
        for n in 0..18 * 16 {
            let mut stream = from(format!("127.0.1.{}", n % 18)).await.unwrap();
            let _may_be_gone = stream.write_all(&HEADER).await;
            silent.push(stream);
        }

        for (uid, host) in [(2, "127.0.0.2"), (3, "127.0.0.3"), (4, "127.0.1.4")] {
            let stream = from(host.to_owned()).await.unwrap();
            weave_transport::perform_handshake(
                stream,
                &features(uid),
                None,
                weave_transport::Direction::Outbound,
            )
            .await
            .unwrap();
            assert_eq!(
                next_handshake(&mut connections).await.mesh.features.uid,
                uid
            );
        }
    }

    /// During a password change, a host without the new password is still reached.
    #[tokio::test]
    async fn a_peer_with_the_previous_password_is_reached() {
        let [old, new] = ["old", "new"].map(|text| text.parse::<Password>().unwrap());
        let passwords = Passwords {
            current: new,
            previous: Some(old.clone()),
        };
        let (mut connections, _, _tasks) = host(Some(passwords), TrustedSubnets::default());

        let listener = weave_transport::listen(Some([127, 0, 0, 1].into()), 0).unwrap();
        let target = listener.local_addr().unwrap();
        let accepting = tokio::spawn(async move {
            let mut refused = 0;
            loop {
                let (stream, _) = listener.accept().await.unwrap();
                match weave_transport::perform_handshake(
                    stream,
                    &features(2),
                    Some(&old),
                    weave_transport::Direction::Inbound,
                )
                .await
                {
                    Ok(handshake) => return (handshake, refused),
                    Err(_) => refused += 1,
                }
            }
        });

        connections.execute(ConnectionCommand::Dial {
            effort: DialEffort::Full,
            target,
            names: Vec::new(),
        });
        let handshake = next_handshake(&mut connections).await;
        assert_eq!(handshake.mesh.features.uid, 2);

        let ((other_end, _), refused) = accepting.await.unwrap();
        assert!(handshake.session == other_end.session && refused == 1);
    }

    /// The host has a password and trusts 127.0.0.2 only.
    #[tokio::test]
    async fn trust_depends_on_the_remote_address() {
        let password: Password = "p".parse().unwrap();
        let passwords = Passwords {
            current: password.clone(),
            previous: None,
        };
        let (mut connections, to_us, _tasks) =
            host(Some(passwords), "127.0.0.2/32".parse().unwrap());
        for (host, trusted) in [("127.0.0.2", true), ("127.0.0.3", false)] {
            let host: IpAddr = host.parse().unwrap();
            let stream = weave_transport::dial(to_us, Some(host)).await.unwrap();
            let (_kept, announced) = weave_transport::perform_handshake(
                stream,
                &features(2),
                Some(&password),
                weave_transport::Direction::Outbound,
            )
            .await
            .unwrap();
            assert_eq!(announced.trusted, trusted, "accepted from {host}");

            let remote_listener = weave_transport::listen(Some(host), 0).unwrap();
            connections.execute(ConnectionCommand::Dial {
                effort: DialEffort::Full,
                target: remote_listener.local_addr().unwrap(),
                names: Vec::new(),
            });
            let (stream, _) = remote_listener.accept().await.unwrap();
            let (_kept_too, announced) = weave_transport::perform_handshake(
                stream,
                &features(2),
                Some(&password),
                weave_transport::Direction::Inbound,
            )
            .await
            .unwrap();
            assert_eq!(announced.trusted, trusted, "dialled {host}");

            for _ in 0..2 {
                let handshake = next_handshake(&mut connections).await;
                assert_eq!(
                    (handshake.mesh.remote.ip(), handshake.is_trusted),
                    (host, trusted)
                );
                assert!(handshake.session.is_some());
            }
        }
    }
}
