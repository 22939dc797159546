//! Lets programs on the deploying machine use a server's engine, through the agent's connection.
//!
//! SSH could forward a socket too, but sshd may forbid that, and a second login may need a password.

use std::future::poll_fn;
use std::task::Poll;

use tokio::io::{AsyncRead, AsyncWrite, DuplexStream};
use tokio::net::UnixListener;
use tokio::task::JoinSet;
use tokio_util::compat::{FuturesAsyncReadCompatExt as _, TokioAsyncReadCompatExt as _};
use weave_docker_client::EngineAddress;
use yamux::{Config, Connection, Mode, Stream};

use super::frames::DATA_SIZE;

/// Returns a tunnel's end, and the stream that a link has to carry for it.
pub(super) fn pair() -> (DuplexStream, DuplexStream) {
    tokio::io::duplex(DATA_SIZE as usize)
}

/// Sends each connection to a socket through the tunnel, until the other end closes that.
pub(super) async fn forward(listener: &UnixListener, end: DuplexStream) {
    let mut tunnel = Connection::new(end.compat(), Config::default(), Mode::Client);
    let mut connections = JoinSet::new();
    let mut waiting = None;

    poll_fn(|context| {
        loop {
            if waiting.is_none()
                && let Poll::Ready(accepted) = listener.poll_accept(context)
            {
                let Ok((client, _)) = accepted else {
                    return Poll::Ready(());
                };
                waiting = Some(client);
            }

            if waiting.is_some()
                && let Poll::Ready(Ok(stream)) = tunnel.poll_new_outbound(context)
                && let Some(client) = waiting.take()
            {
                connections.spawn(splice(client, stream));
                continue;
            }

            // This also moves the data. The server opens no stream.
            return tunnel.poll_next_inbound(context).map(drop);
        }
    })
    .await;
}

/// Connects each stream in the tunnel to an engine, until the other end closes the tunnel.
pub(super) async fn serve(engine: &EngineAddress, end: DuplexStream) {
    let mut tunnel = Connection::new(end.compat(), Config::default(), Mode::Server);
    let mut connections = JoinSet::new();

    while let Some(Ok(stream)) = poll_fn(|context| tunnel.poll_next_inbound(context)).await {
        let engine = engine.clone();

        connections.spawn(async move {
            if let Ok(socket) = engine.connect().await {
                splice(socket, stream).await;
            }
        });
    }
}

async fn splice(mut socket: impl AsyncRead + AsyncWrite + Unpin, stream: Stream) {
    let size = DATA_SIZE as usize;

    #[expect(
        clippy::let_underscore_must_use,
        reason = "both programs notice a connection that breaks"
    )]
    let _ = tokio::io::copy_bidirectional_with_sizes(&mut socket, &mut stream.compat(), size, size)
        .await;
}
