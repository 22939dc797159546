//! Connections that other hosts open, up to the end of their handshake.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::task::{AbortHandle, JoinSet};
use weave_mesh::core::MeshInput;
use weave_mesh::sanitize::STRANGER;
use weave_transport::ByteStream;
use weave_transport::udp::IncomingUdpStream;

use super::{ConnectionContext, ConnectionTaskEvent, both};
use crate::admission::{HandshakeAdmission, HandshakePermit, SourceClass, Ticket};

/// Delay after an error of the listening socket.
const ERROR_DELAY: Duration = Duration::from_millis(50);

/// Minimum interval between log lines about rejected connections.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// Connection that has not been admitted yet.
enum IncomingConnection {
    Tcp(TcpStream),
    Udp(IncomingUdpStream),
}

/// Waits for a connection of either kind. Cancel-safe.
async fn next_arrival(
    listener: &TcpListener,
    udp: Option<&mut mpsc::Receiver<IncomingUdpStream>>,
) -> std::io::Result<(IncomingConnection, SocketAddr)> {
    tokio::select! {
        accepted = listener.accept() => accepted.map(|(stream, remote)| (IncomingConnection::Tcp(stream), remote)),
        Some(incoming) = async move { udp?.recv().await } => {
            let remote = incoming.remote();
            Ok((IncomingConnection::Udp(incoming), remote))
        }
    }
}

/// Accepts connections and performs their handshakes. A source that connects too often is
/// disconnected at once. When too many handshakes are in progress, a new one replaces the oldest.
pub(super) async fn accept(
    shared: Arc<ConnectionContext>,
    listener: TcpListener,
    mut udp: Option<mpsc::Receiver<IncomingUdpStream>>,
) {
    let started = Instant::now();
    let mut admission = HandshakeAdmission::default();
    let mut logged_at = None::<Instant>;
    let mut handshakes = JoinSet::new();
    let mut active = BTreeMap::<Ticket, AbortHandle>::new();

    loop {
        tokio::select! {
            Some(ended) = handshakes.join_next() => {
                for (ticket, _) in active.extract_if(.., |_, handshake| handshake.is_finished()) {
                    admission.done(ticket);
                }
                if let Ok(event) = ended {
                    shared.send(event).await;
                }
            }
            accepted = next_arrival(&listener, udp.as_mut()) => match accepted {
                Ok((arrival, remote)) => {
                    let source = remote.ip().to_canonical();
                    let class = if shared.known.contains(source) { SourceClass::Known } else { SourceClass::Unknown };
                    let admitted = admission.admit(started.elapsed(), source, class);
                    let evicted = admitted.and_then(|admitted| admitted.evicted);
                    if let Some(ticket) = evicted
                        && let Some(handshake) = active.remove(&ticket)
                    {
                        handshake.abort();
                    }

                    if (admitted.is_none() || evicted.is_some())
                        && logged_at.is_none_or(|at| at.elapsed() > LOG_INTERVAL)
                    {
                        logged_at = Some(Instant::now());
                        let count = admission.take_rejected();
                        tracing::warn!(
                            target: STRANGER,
                            rejected = count,
                            latest = %source,
                            "too many connection attempts"
                        );
                    }

                    let Some(HandshakePermit { ticket, .. }) = admitted else { continue };
                    let stream = match arrival {
                        IncomingConnection::Tcp(stream) => ByteStream::Tcp(stream),
                        IncomingConnection::Udp(incoming) => ByteStream::Udp(incoming.accept()),
                    };
                    active.insert(ticket, handshakes.spawn(Arc::clone(&shared).answer(stream, remote)));
                }
                Err(error) => {
                    // The process is out of file descriptors, or the connection has already ended.
                    // Pause to avoid a busy loop.
                    tracing::warn!(%error, "cannot accept a connection");
                    tokio::time::sleep(ERROR_DELAY).await;
                }
            },
        }
    }
}

impl ConnectionContext {
    /// Performs the handshake of an accepted connection.
    #[tracing::instrument(skip_all, fields(address = %remote))]
    async fn answer(
        self: Arc<Self>,
        stream: ByteStream,
        remote: SocketAddr,
    ) -> ConnectionTaskEvent {
        let ours = self.handshake_config_for(&stream, remote);
        let (password, previous) = both(ours.passwords.as_ref());
        let credentials = ours.credentials.as_deref();

        match weave_transport::negotiate(
            stream,
            &ours.features,
            password,
            previous,
            credentials,
            ours.node_key.as_ref(),
            weave_transport::Direction::Inbound,
        )
        .await
        {
            Ok(done) => ConnectionTaskEvent::Connected(Box::new(done), None, ours.features.conn_id),
            Err(error) => MeshInput::AcceptFailed {
                remote: weave_transport::canonical(remote),
                error: self.explain(error).await,
            }
            .into(),
        }
    }
}
