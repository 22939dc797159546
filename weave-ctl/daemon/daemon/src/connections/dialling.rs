//! Connections that this host opens, up to the end of their handshake.

use std::net::SocketAddr;
use std::sync::Arc;

use weave_mesh::core::MeshInput;
use weave_mesh::targets::DialEffort;
use weave_node_handle::peer_names;
use weave_transport::udp::Endpoint;
use weave_transport::{ByteStream, HandshakeFailure};
use weave_types::connection::{ConnectionError, ErrorKind};

use super::{ConnectionContext, ConnectionTaskEvent, Dialler, both};

/// Stage at which a dial has failed.
enum DialStage {
    /// There was no TCP connection yet.
    Connect,
    Handshake,
}

/// Returns the event of a failed dial.
fn dial_failed(
    target: SocketAddr,
    error: ConnectionError,
    stage: DialStage,
) -> ConnectionTaskEvent {
    MeshInput::DialFailed {
        target,
        error,
        connected: matches!(stage, DialStage::Handshake),
    }
    .into()
}

impl ConnectionContext {
    /// Dials a target. `names` are the configured peers at this address, as the user wrote them.
    /// Host names are resolved again first, and the dial is skipped if all of them now point
    /// elsewhere.
    #[tracing::instrument(skip_all, fields(address = %target))]
    pub(super) async fn dial(
        self: Arc<Self>,
        target: SocketAddr,
        names: Vec<String>,
        effort: DialEffort,
    ) {
        if effort == DialEffort::Brief {
            // Skip the DNS lookup, which would cost more than the brief attempt itself.
            return self
                .send(self.connect(target, Dialler::Tcp(effort)).await)
                .await;
        }

        let mut moved = 0;
        for text in &names {
            if let Some(peer) = peer_names::resolve_again(text, target, self.port, self.host).await
            {
                tracing::info!(name = %text, new = %peer.addr.ip(), "a peer's host name has a new address");
                moved += 1;
                self.send(MeshInput::Resolved(peer)).await;
            }
        }

        if moved > 0 && moved == names.len() {
            let error =
                ConnectionError::other(format!("{} has another address now", names.join(", ")));
            return self
                .send(dial_failed(target, error, DialStage::Connect))
                .await;
        }

        self.send(self.connect(target, Dialler::Tcp(effort)).await)
            .await;
    }

    #[tracing::instrument(skip_all, fields(address = %target))]
    pub(super) async fn dial_udp(
        self: Arc<Self>,
        target: SocketAddr,
        endpoint: Option<Arc<Endpoint>>,
    ) {
        if let Some(endpoint) = &endpoint {
            match self.connect(target, Dialler::Udp(endpoint)).await {
                ConnectionTaskEvent::Mesh(MeshInput::DialFailed { error, .. }, _) => {
                    tracing::debug!(%error, "dial over UDP failed")
                }
                connected => return self.send(connected).await,
            }
        }

        self.send(MeshInput::UdpDialFailed { target }).await;
    }

    /// Connects and performs the handshake. If the peer refuses, dials again with other credentials
    /// that it may accept: the password while the cluster migrates to host keys, or the previous
    /// password during a password change.
    async fn connect(&self, target: SocketAddr, dialler: Dialler<'_>) -> ConnectionTaskEvent {
        let handshake_config = self.handshake_config.borrow().clone();
        let (mut password, mut previous) = both(handshake_config.passwords.as_ref());
        let mut credentials = handshake_config.credentials.as_deref();

        loop {
            let dialled = match dialler {
                Dialler::Udp(endpoint) => endpoint.dial(target).await.map(ByteStream::Udp),
                Dialler::Tcp(effort) => weave_transport::dial_with(target, self.host, effort)
                    .await
                    .map(ByteStream::Tcp),
            };
            let stream = match dialled {
                Ok(stream) => stream,
                Err(error) => {
                    let kind = match error.kind() {
                        std::io::ErrorKind::ConnectionRefused => ErrorKind::Refused,
                        _ => ErrorKind::Unreachable,
                    };
                    return dial_failed(
                        target,
                        ConnectionError::new(kind, error),
                        DialStage::Connect,
                    );
                }
            };

            let ours = self.handshake_config_for(&stream, target).features;
            let is_moving = password.is_some() && credentials.is_some_and(|ours| !ours.is_locked());
            match weave_transport::negotiate(
                stream,
                &ours,
                password,
                None,
                credentials,
                handshake_config.node_key.as_ref(),
                weave_transport::Direction::Outbound,
            )
            .await
            {
                Ok(done) => {
                    return ConnectionTaskEvent::Connected(
                        Box::new(done),
                        Some(target),
                        ours.conn_id,
                    );
                }
                Err(HandshakeFailure::Password { .. }) if previous.is_some() => {
                    password = previous.take()
                }
                Err(HandshakeFailure::Unwelcome(..)) if is_moving => credentials = None,
                Err(error) => {
                    return dial_failed(target, self.explain(error).await, DialStage::Handshake);
                }
            }
        }
    }

    /// Looks up the host name of a configured peer.
    pub(super) async fn resolve(self: Arc<Self>, name: String) {
        let input = match peer_names::resolve(&name, self.port, self.host).await {
            Ok(peer) => MeshInput::Resolved(peer),
            Err(error) => {
                let error = error.to_string();
                MeshInput::ResolveFailed { name, error }
            }
        };
        self.send(input).await;
    }
}
