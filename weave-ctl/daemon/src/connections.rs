//! Tokio tasks that dial, accept, read and write the TCP control connections. The event loop makes all decisions.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio::task::{AbortHandle, JoinHandle, JoinSet};
use tokio::time::timeout;
use weave_mesh::ConnId;
use weave_mesh::crypto::SessionKey;
use weave_mesh::handshake::Features;
use weave_mesh::passwords::Proofs;
use weave_mesh::transport::{self, Connected, HandshakeFailure, Reader, Writer};

use super::admission::{Admission, Admitted, Ticket};
use super::encryption::Encryption;
use super::event::{Event, Events};
use super::known_addresses::KnownAddresses;
use super::peer_names;

/// Delay after an error of the listening socket.
const ERROR_DELAY: Duration = Duration::from_millis(50);
/// Minimum interval between log lines about rejected connections.
const LOG_INTERVAL: Duration = Duration::from_secs(10);
/// Time limit for sending the last message of a connection.
const LAST_MESSAGE_TIMEOUT: Duration = Duration::from_secs(5);
/// Capacity of a writer's queue: one message being written, one waiting.
const WRITER_DEPTH: usize = 2;

/// Features that this host sends in handshakes. `conn_id` and `trusted` are set for each connection.
pub(crate) type LocalFeatures = Arc<Mutex<Features>>;

/// All TCP control connections of this host.
pub(crate) struct Connections {
    next: ConnId,
    unstarted: BTreeMap<ConnId, Connected>,
    live: BTreeMap<ConnId, ActiveConnection>,
    events: Events,
    local_features: LocalFeatures,
    encryption: Arc<Encryption>,
    host: Option<IpAddr>,
}

/// Properties of a connection whose reader and writer have started.
pub(crate) struct Started {
    /// Local and remote address.
    pub(crate) addrs: (SocketAddr, SocketAddr),
    /// Session key; `None` if the connection is not encrypted.
    pub(crate) session: Option<SessionKey>,
    /// Whether the remote address is in one of this host's trusted subnets.
    pub(crate) trusted_by_us: bool,
}

struct ActiveConnection {
    writer: mpsc::Sender<Vec<u8>>,
    /// Round-trip time in microseconds; 0 until measured.
    round_trip: Arc<AtomicU32>,
    /// Password proofs; `None` if the connection is not encrypted.
    proofs: Option<Proofs>,
    /// Whether the peer has proven itself: frames flow over an overlay of this connection.
    proven: Arc<AtomicBool>,
    tasks: [JoinHandle<()>; 2],
}

impl Drop for ActiveConnection {
    fn drop(&mut self) {
        // Dropping both halves resets the connection, as Weave Net does.
        for task in &self.tasks {
            task.abort();
        }
    }
}

/// New connection, the peer's features, and the ID that this host chose for the connection (wire.md 1.6).
type HandshakeDone = (Connected, Features, u64);

/// Returns the features to send to `remote`.
fn features_for(remote: SocketAddr, local_features: &LocalFeatures, encryption: &Encryption) -> Features {
    let local_features = local_features
        .lock()
        .unwrap_or_else(PoisonError::into_inner)
        .clone();
    Features {
        conn_id: rand::random(),
        trusted: encryption.trusted_subnets.contains(remote.ip()),
        ..local_features
    }
}

/// Dials a target and performs the handshake. During a password change, a peer that refuses the new password is dialled
/// again with the previous one. The error includes whether the TCP connection was established.
async fn dial_and_handshake(
    target: SocketAddr,
    host: Option<IpAddr>,
    local_features: &LocalFeatures,
    encryption: &Encryption,
) -> Result<HandshakeDone, (String, bool)> {
    let passwords = encryption.passwords();
    let mut password = passwords.as_ref().map(|passwords| &passwords.current);
    let mut previous = passwords
        .as_ref()
        .and_then(|passwords| passwords.previous.as_ref());
    loop {
        let stream = transport::dial(target, host).await;
        let stream = stream.map_err(|error| (error.to_string(), false))?;
        let local_features = features_for(target, local_features, encryption);
        match transport::perform_handshake(stream, &local_features, password, true).await {
            Ok((connected, remote_features)) => {
                return Ok((connected, remote_features, local_features.conn_id));
            }
            Err(HandshakeFailure::Password { .. }) if previous.is_some() => password = previous.take(),
            Err(error) => return Err((error.to_string(), true)),
        }
    }
}

impl Connections {
    #[must_use]
    pub(crate) fn new(
        events: Events,
        local_features: LocalFeatures,
        encryption: Arc<Encryption>,
        host: Option<IpAddr>,
    ) -> Self {
        Self {
            next: 1 << 32,
            unstarted: BTreeMap::new(),
            live: BTreeMap::new(),
            events,
            local_features,
            encryption,
            // `--host ::` stands for all addresses, including IPv4, so it does not restrict the source address.
            host: host.filter(|host| *host != Ipv6Addr::UNSPECIFIED),
        }
    }

    /// Dials a target in the background and reports the result as an event. `direct_peers` are the configured peers
    /// at this address, as the user wrote them. Host names are looked up first, and an address that none of them has
    /// any more is not dialled. `port` is this host's mesh port.
    pub(crate) fn dial(&mut self, target: SocketAddr, direct_peers: Vec<String>, port: u16) {
        let (events, host) = (self.events.clone(), self.host);
        let (local_features, encryption) = (self.local_features.clone(), self.encryption.clone());
        tokio::spawn(async move {
            let failed = |error: String, connected| Event::DialFailed {
                target,
                error,
                connected,
            };
            let mut moved = 0;
            for text in &direct_peers {
                if let Some(peer) = peer_names::resolve_again(text, target, port, host).await {
                    tracing::info!("{text} is at {} now, no longer at {target}", peer.addr.ip());
                    moved += 1;
                    events.send(Event::Resolved(peer)).await;
                }
            }
            if moved > 0 && moved == direct_peers.len() {
                let error = format!("{} has another address now", direct_peers.join(", "));
                return events.send(failed(error, false)).await;
            }
            let event = match dial_and_handshake(target, host, &local_features, &encryption).await {
                Err((error, connected)) => failed(error, connected),
                Ok((connected, features, our_conn_id)) => Event::HandshakeDone {
                    dialled: Some(target),
                    connected: Box::new(connected),
                    features: Box::new(features),
                    our_conn_id,
                },
            };
            events.send(event).await;
        });
    }

    /// Looks up the host name of a direct peer in the background and reports the result as an event.
    pub(crate) fn resolve(&self, name: String, port: u16) {
        let (events, host) = (self.events.clone(), self.host);
        tokio::spawn(async move {
            let event = match peer_names::resolve(&name, port, host).await {
                Ok(peer) => Event::Resolved(peer),
                Err(error) => Event::ResolveFailed { name, error },
            };
            events.send(event).await;
        });
    }

    /// Stores a connection after its handshake until the mesh accepts or rejects it.
    pub(crate) fn add(&mut self, connected: Connected) -> ConnId {
        self.next += 1;
        self.unstarted.insert(self.next, connected);
        self.next
    }

    /// Starts the reader and writer of a connection that the mesh has accepted.
    pub(crate) fn start(&mut self, conn: ConnId) -> Option<Started> {
        let Connected {
            reader,
            writer,
            local,
            remote,
            session,
            proofs,
            trusted_by_us,
        } = self.unstarted.remove(&conn)?;
        let (queue, bodies) = mpsc::channel(WRITER_DEPTH);
        let round_trip = Arc::new(AtomicU32::new(0));
        let proven = reader.authenticated();
        let tasks = [
            tokio::spawn(read(conn, reader, self.events.clone(), round_trip.clone())),
            tokio::spawn(write(conn, writer, bodies, self.events.clone())),
        ];
        let live = ActiveConnection {
            writer: queue,
            round_trip,
            proofs,
            proven,
            tasks,
        };
        self.live.insert(conn, live);
        Some(Started {
            addrs: (local, remote),
            session,
            trusted_by_us,
        })
    }

    /// Sends a last message on a connection that has not been started, then closes it.
    pub(crate) fn send_and_close(&mut self, conn: ConnId, body: Vec<u8>) {
        if let Some(connected) = self.unstarted.remove(&conn) {
            tokio::spawn(async move {
                let _best_effort = timeout(LAST_MESSAGE_TIMEOUT, connected.send_and_close(&body)).await;
            });
        }
    }

    /// Closes a connection, started or not.
    pub(crate) fn close(&mut self, conn: ConnId) {
        self.unstarted.remove(&conn);
        self.live.remove(&conn);
    }

    /// Records that an overlay of the connection works, which raises the memory limit for the messages of its peer.
    pub(crate) fn mark_proven(&self, conn: ConnId) {
        if let Some(live) = self.live.get(&conn) {
            live.proven.store(true, Ordering::Relaxed);
        }
    }

    /// Returns whether the connection is open, but none of its overlays has carried frames yet.
    pub(crate) fn is_unproven(&self, conn: ConnId) -> bool {
        let live = self.live.get(&conn);
        live.is_some_and(|live| !live.proven.load(Ordering::Relaxed))
    }

    /// Returns how many messages the writer can take now; 0 for a closed connection.
    pub(crate) fn free_slots(&self, conn: ConnId) -> usize {
        self.live.get(&conn).map_or(0, |live| live.writer.capacity())
    }

    /// Returns the latest round-trip time.
    pub(crate) fn round_trip(&self, conn: ConnId) -> Option<Duration> {
        let micros = self.live.get(&conn)?.round_trip.load(Ordering::Relaxed);
        (micros > 0).then(|| Duration::from_micros(micros.into()))
    }

    /// Returns the password proofs of an encrypted connection.
    pub(crate) fn proofs(&self, conn: ConnId) -> Option<&Proofs> {
        self.live.get(&conn)?.proofs.as_ref()
    }

    /// Returns the password proofs of an encrypted connection for modification.
    pub(crate) fn proofs_mut(&mut self, conn: ConnId) -> Option<&mut Proofs> {
        self.live.get_mut(&conn)?.proofs.as_mut()
    }

    /// Queues a message; the caller has checked [`Self::free_slots`]. Does nothing on a closed connection.
    pub(crate) fn send(&self, conn: ConnId, body: Vec<u8>) {
        if let Some(live) = self.live.get(&conn) {
            let _ = live.writer.try_send(body);
        }
    }
}

async fn read(conn: ConnId, mut reader: Reader, events: Events, round_trip: Arc<AtomicU32>) {
    loop {
        match reader.next().await {
            Ok(message) => {
                let micros = reader.round_trip().map_or(0, |time| time.as_micros());
                round_trip.store(u32::try_from(micros).unwrap_or(u32::MAX), Ordering::Relaxed);
                let reservation = reader.take_reservation();
                events
                    .send(Event::Received {
                        conn,
                        message,
                        reservation,
                    })
                    .await;
            }
            Err(error) => {
                return events
                    .send(Event::Closed {
                        conn,
                        error: error.to_string(),
                    })
                    .await;
            }
        }
    }
}

async fn write(conn: ConnId, mut writer: Writer, mut bodies: mpsc::Receiver<Vec<u8>>, events: Events) {
    while let Some(body) = bodies.recv().await {
        if let Err(error) = writer.send(&body).await {
            return events
                .send(Event::Closed {
                    conn,
                    error: error.to_string(),
                })
                .await;
        }
        events.send(Event::WriterFree { conn }).await;
    }
}

/// Accepts connections and performs their handshakes. A source that connects too often is disconnected at once. When
/// too many handshakes are in progress, a new one replaces the oldest.
pub(crate) async fn accept(
    listener: TcpListener,
    events: Events,
    local_features: LocalFeatures,
    encryption: Arc<Encryption>,
    known: Arc<KnownAddresses>,
) {
    let started = Instant::now();
    let mut admission = Admission::default();
    let mut logged_at = None::<Instant>;
    let mut handshakes = JoinSet::new();
    let mut active = BTreeMap::<Ticket, AbortHandle>::new();
    loop {
        tokio::select! {
            Some(ended) = handshakes.join_next() => {
                active.retain(|ticket, handshake| {
                    let is_active = !handshake.is_finished();
                    if !is_active {
                        admission.done(*ticket);
                    }
                    is_active
                });
                if let Ok(event) = ended {
                    events.send(event).await;
                }
            }
            accepted = listener.accept() => match accepted {
                Ok((stream, remote)) => {
                    let source = remote.ip().to_canonical();
                    let admitted = admission.admit(started.elapsed(), source, known.contains(source));
                    let evicted = admitted.and_then(|admitted| admitted.evicted);
                    if let Some(handshake) = evicted.and_then(|ticket| active.remove(&ticket)) {
                        handshake.abort();
                    }
                    if (admitted.is_none() || evicted.is_some())
                        && logged_at.is_none_or(|at| at.elapsed() > LOG_INTERVAL)
                    {
                        logged_at = Some(Instant::now());
                        let count = admission.take_rejected();
                        tracing::warn!("too many connection attempts: rejected {count}; the latest attempt came from {source}");
                    }
                    let Some(Admitted { ticket, .. }) = admitted else { continue };
                    let (local_features, encryption) = (local_features.clone(), encryption.clone());
                    let handshake = handshakes.spawn(async move {
                        let (local_features, passwords) = (features_for(remote, &local_features, &encryption), encryption.passwords());
                        let handshake = transport::accept(stream, &local_features, passwords.as_deref()).await;
                        let handshake = handshake.map(|(connected, remote_features)| (connected, remote_features, local_features.conn_id));
                        accepted_event(remote, handshake)
                    });
                    active.insert(ticket, handshake);
                }
                Err(error) => {
                    // Out of file descriptors, or the connection has already ended.
                    tracing::warn!("cannot accept a connection: {error}");
                    tokio::time::sleep(ERROR_DELAY).await;
                }
            },
        }
    }
}

fn accepted_event(remote: SocketAddr, handshake: Result<HandshakeDone, HandshakeFailure>) -> Event {
    match handshake {
        Err(error) => Event::AcceptFailed {
            remote: transport::canonical(remote),
            error: error.to_string(),
        },
        Ok((connected, features, our_conn_id)) => Event::HandshakeDone {
            dialled: None,
            connected: Box::new(connected),
            features: Box::new(features),
            our_conn_id,
        },
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::collections::BTreeMap;

    use tokio::io::AsyncWriteExt;
    use weave_mesh::crypto::Password;
    use weave_mesh::handshake::HEADER;
    use weave_types::name::PeerName;
    use weave_types::trusted::TrustedSubnets;

    use super::*;

    fn features(number: u64) -> Features {
        Features {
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

    /// 18 sources occupy all handshake slots and send nothing after the header. An unknown peer and a known peer still
    /// connect, and so does a peer that shares an address with the silent sources.
    #[tokio::test]
    async fn silent_connections_do_not_block_new_peers() {
        let (events, mut inbox) = Events::new();
        let listener = transport::listen(None, 0).unwrap();
        let to_us = SocketAddr::from(([127, 0, 0, 1], listener.local_addr().unwrap().port()));
        let local_features = Arc::new(Mutex::new(features(1)));
        let known = Arc::new(KnownAddresses::default());
        known.remember(["127.0.0.3".parse().unwrap()]);
        let accepting = tokio::spawn(accept(listener, events, local_features, Arc::default(), known));
        let from = |host: String| transport::dial(to_us, Some(host.parse().unwrap()));
        let mut silent = Vec::new();
        for n in 0..18 * 16 {
            let mut stream = from(format!("127.0.1.{}", n % 18)).await.unwrap();
            let _may_be_gone = stream.write_all(&HEADER).await;
            silent.push(stream);
        }
        for (uid, host) in [(2, "127.0.0.2"), (3, "127.0.0.3"), (4, "127.0.1.4")] {
            let stream = from(host.to_owned()).await.unwrap();
            transport::perform_handshake(stream, &features(uid), None, true)
                .await
                .unwrap();
            let handshake = async {
                loop {
                    if let Some(Event::HandshakeDone { features, .. }) = inbox.recv().await {
                        return features.uid;
                    }
                }
            };
            assert_eq!(handshake.await, uid);
        }
        accepting.abort();
    }

    /// During a password change, a host without the new password is still reached.
    #[tokio::test]
    async fn a_peer_with_the_previous_password_is_reached() {
        let [old, new] = ["old", "new"].map(|text| text.parse::<Password>().unwrap());
        let encryption = Encryption::new(Some(old.clone()), TrustedSubnets::default());
        encryption.replace(encryption.passwords().unwrap().change_to(new));
        let listener = transport::listen(Some([127, 0, 0, 1].into()), 0).unwrap();
        let target = listener.local_addr().unwrap();
        let accepting = tokio::spawn(async move {
            let mut refused = 0;
            loop {
                let (stream, _) = listener.accept().await.unwrap();
                match transport::perform_handshake(stream, &features(2), Some(&old), false).await {
                    Ok(handshake) => return (handshake, refused),
                    Err(_) => refused += 1,
                }
            }
        });
        let local_features = Arc::new(Mutex::new(features(1)));
        let (connected, remote_features, _) = dial_and_handshake(target, None, &local_features, &encryption)
            .await
            .unwrap();
        assert_eq!(remote_features.uid, 2);
        let ((other_end, _), refused) = accepting.await.unwrap();
        assert!(connected.session == other_end.session && refused == 1);
    }

    /// The host has a password and trusts 127.0.0.2 only.
    #[tokio::test]
    async fn trust_depends_on_the_remote_address() {
        let (events, mut inbox) = Events::new();
        let local_features = Arc::new(Mutex::new(features(1)));
        let encryption = Arc::new(Encryption::new(
            Some("p".parse().unwrap()),
            "127.0.0.2/32".parse().unwrap(),
        ));
        let mut connections =
            Connections::new(events.clone(), local_features.clone(), encryption.clone(), None);
        let listener = transport::listen(None, 0).unwrap();
        let port = listener.local_addr().unwrap().port();
        let accepting = tokio::spawn(accept(
            listener,
            events,
            local_features,
            encryption,
            Arc::default(),
        ));
        let password: Password = "p".parse().unwrap();
        for (host, trusted) in [("127.0.0.2", true), ("127.0.0.3", false)] {
            let host: IpAddr = host.parse().unwrap();
            let to_us = SocketAddr::from(([127, 0, 0, 1], port));
            let stream = transport::dial(to_us, Some(host)).await.unwrap();
            let (_kept, announced) =
                transport::perform_handshake(stream, &features(2), Some(&password), true)
                    .await
                    .unwrap();
            assert_eq!(announced.trusted, trusted, "accepted from {host}");

            let remote_listener = transport::listen(Some(host), 0).unwrap();
            connections.dial(remote_listener.local_addr().unwrap(), Vec::new(), 0);
            let (stream, _) = remote_listener.accept().await.unwrap();
            let (_kept_too, announced) =
                transport::perform_handshake(stream, &features(2), Some(&password), false)
                    .await
                    .unwrap();
            assert_eq!(announced.trusted, trusted, "dialled {host}");

            for _ in 0..2 {
                let Some(Event::HandshakeDone { connected, .. }) = inbox.recv().await else {
                    panic!("the handshake has failed");
                };
                assert_eq!((connected.remote.ip(), connected.trusted_by_us), (host, trusted));
                assert!(connected.session.is_some());
            }
        }
        accepting.abort();
    }
}
