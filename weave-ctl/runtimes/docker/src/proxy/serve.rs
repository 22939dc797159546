//! Accepts connections to the Docker API proxy and serves HTTP on them.

use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use hyper::Request;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio_rustls::TlsAcceptor;
use weave_os::stream::Stream;

use super::Proxy;
use super::forward::ProxyClient;
use super::listen::{ProxyListener, ProxyListeners};
use super::shared::SharedStream;

/// Time limit for a TLS handshake.
const HANDSHAKE_TIME: Duration = Duration::from_secs(30);
/// Time limit for pending requests after the stop signal.
const GRACE: Duration = Duration::from_secs(1);
/// Pause after a failed accept, which prevents a busy loop when the process is out of file
/// descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

impl Proxy {
    /// Serves until `stop` completes, then waits up to a second for pending requests. TCP
    /// connections use TLS if there is an acceptor.
    pub async fn serve(
        self: Arc<Self>,
        mut listening: ProxyListeners,
        tls: Option<TlsAcceptor>,
        stop: impl Future<Output = ()> + Send,
    ) {
        let (stopping, stopped) = watch::channel(());
        let mut accepting = JoinSet::new();
        for listener in std::mem::take(&mut listening.listeners) {
            accepting.spawn(accept_loop(
                self.clone(),
                listener,
                tls.clone(),
                stopped.clone(),
            ));
        }

        stop.await;

        // Removes the socket files; the accept loops close the sockets themselves.
        drop(listening);
        stopping.send_replace(());
        while accepting.join_next().await.is_some() {}
    }
}

async fn accept_loop(
    proxy: Arc<Proxy>,
    listener: ProxyListener,
    tls: Option<TlsAcceptor>,
    stopped: watch::Receiver<()>,
) {
    let tls = match listener {
        ProxyListener::Tcp(_) => tls,
        ProxyListener::Unix(_) => None,
    };

    let mut connections = JoinSet::new();
    let mut stop = stopped.clone();

    loop {
        tokio::select! {
            _ = stop.changed() => break,
            Some(_) = connections.join_next() => {}
            accepted = listener.accept() => match accepted {
                Ok(stream) => {
                    connections.spawn(connection(proxy.clone(), stream, tls.clone(), stopped.clone()));
                }
                Err(error) => {
                    tracing::warn!(%error, "cannot accept a connection to the Docker proxy");
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                }
            }
        }
    }

    drop(listener);
    let all_ended = async { while connections.join_next().await.is_some() {} };
    if tokio::time::timeout(GRACE, all_ended).await.is_err() {
        tracing::debug!("closing the proxy's remaining connections");
    }
}

async fn connection(
    proxy: Arc<Proxy>,
    stream: Box<dyn Stream>,
    tls: Option<TlsAcceptor>,
    stopped: watch::Receiver<()>,
) {
    let stream: Box<dyn Stream> = match tls {
        None => stream,
        Some(tls) => match tokio::time::timeout(HANDSHAKE_TIME, tls.accept(stream)).await {
            Ok(Ok(stream)) => Box::new(stream),
            Ok(Err(error)) => {
                return tracing::info!(%error, "TLS handshake with a client of the proxy");
            }
            Err(_) => return,
        },
    };

    if let Err(error) = serve_http(proxy, SharedStream::new(stream), stopped).await {
        tracing::debug!(%error, "connection to the Docker proxy");
    }
}

/// Serves HTTP until the connection ends or becomes a stream.
async fn serve_http(
    proxy: Arc<Proxy>,
    stream: SharedStream,
    mut stopped: watch::Receiver<()>,
) -> io::Result<()> {
    let (hijacks, mut hijacked) = mpsc::channel(1);
    let client = ProxyClient {
        stream: stream.clone(),
        hijacks,
    };

    let service = service_fn(move |request: Request<Incoming>| {
        let response = proxy.clone().respond(client.clone(), request);
        async move { Ok::<_, Infallible>(response.await) }
    });

    let mut connection = http1::Builder::new()
        .half_close(true)
        .preserve_header_case(true)
        .title_case_headers(true)
        .auto_date_header(false)
        .serve_connection(TokioIo::new(stream.clone()), service);

    let hijack = {
        let mut connection = std::pin::Pin::new(&mut connection);
        let mut stopping = false;
        loop {
            tokio::select! {
                ended = &mut connection => return ended.map_err(io::Error::other),
                Some(hijack) = hijacked.recv() => break hijack,
                _ = stopped.changed(), if !stopping => {
                    stopping = true;
                    connection.as_mut().graceful_shutdown();
                }
            }
        }
    };

    // Data that hyper has read ahead is the beginning of the stream.
    let parts = connection.into_parts();
    stream.unread(parts.read_buf);
    // Drop the rest of hyper's state now. The service still owns a sender of the hijack channel.
    drop((parts.service, parts.io));

    hijack.run(stream).await
}
