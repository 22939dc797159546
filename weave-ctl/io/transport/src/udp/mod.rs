//! Reliable byte streams over UDP, on sleeve's port, for peers that can't connect over TCP (wire.md
//! 14.8). The `Endpoint` dials and accepts streams, and passes each datagram to its `UdpStream`.
//!
//! # Invariants
//! - Nothing is stored for a source address until it has returned a cookie.
//! - A datagram for an unknown stream gets at most one reply, which is no longer than the datagram.
//! - A stream is identified by its remote address and a random ID, so only an on-path attacker can
//!   disturb it.

mod datagram;
mod stream;
mod tcp;
#[cfg(test)]
mod tests;

use std::collections::HashMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use ring::hmac;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};

use datagram::DatagramBody;
pub use datagram::PREFIX;
pub use stream::UdpStream;

/// Maximum number of new streams that wait to be accepted.
const BACKLOG: usize = 256;
/// Maximum number of datagrams that are queued for one stream. It leaves room for a full window of
/// data, plus the acknowledgements of a full window in the other direction.
const MAX_QUEUED: usize = 128;
/// Number of requests for a cookie in one dial.
const HELLOS: usize = 5;
const HELLO_INTERVAL: Duration = Duration::from_millis(300);
/// Interval at which cookies change. A cookie is valid in the period in which it was issued, and in
/// the next one.
const COOKIE_PERIOD: Duration = Duration::from_secs(30);
/// TTL with which a packet passes this host's NAT router, but expires before it reaches the peer's.
const LOW_TTL: u8 = 2;

/// Callback that sends a datagram without blocking. The last argument overrides the default TTL.
pub type SendDatagram = Box<dyn Fn(&[u8], SocketAddr, Option<u8>) + Send + Sync>;

/// Queue of each stream, by remote address and ID.
type Streams = HashMap<(SocketAddr, u64), mpsc::Sender<DatagramBody>>;

/// All streams of this host.
pub struct Endpoint {
    send: SendDatagram,
    /// Secret key from which cookies and stream IDs are derived.
    key: hmac::Key,
    started: Instant,
    dials: AtomicU64,
    streams: Mutex<Streams>,
    backlog: mpsc::Sender<IncomingUdpStream>,
}

/// Stream from a verified address, which has no buffers or task yet. Dropping it resets it.
pub struct IncomingUdpStream {
    registration: StreamRegistration,
    queue: mpsc::Receiver<DatagramBody>,
}

impl IncomingUdpStream {
    /// Returns the address of the remote end.
    #[must_use]
    pub fn remote(&self) -> SocketAddr {
        self.registration.0.remote
    }

    /// Starts the stream. Must be called within a tokio runtime.
    #[must_use]
    pub fn accept(self) -> UdpStream {
        UdpStream::start(self.registration, self.queue, None)
    }
}

/// Destination of the datagrams of one stream.
#[derive(Clone)]
struct DatagramRoute {
    endpoint: Arc<Endpoint>,
    remote: SocketAddr,
    id: u64,
}

impl DatagramRoute {
    fn send(&self, body: &DatagramBody) {
        (self.endpoint.send)(&body.encode(self.id), self.remote, None);
    }
}

/// Entry in the table of streams. Dropping it resets the stream, and ends its task.
struct StreamRegistration(DatagramRoute);

impl Drop for StreamRegistration {
    fn drop(&mut self) {
        let route = &self.0;
        route
            .endpoint
            .streams
            .lock()
            .remove(&(route.remote, route.id));
        route.send(&DatagramBody::Reset);
    }
}

impl Endpoint {
    /// Returns an endpoint, and the streams that other hosts open. `secret` must be random.
    #[must_use]
    pub fn new(
        secret: [u8; 32],
        send: SendDatagram,
    ) -> (Arc<Self>, mpsc::Receiver<IncomingUdpStream>) {
        let (backlog, incoming) = mpsc::channel(BACKLOG);
        let endpoint = Self {
            send,
            key: hmac::Key::new(hmac::HMAC_SHA256, &secret),
            started: Instant::now(),
            dials: AtomicU64::new(0),
            streams: Mutex::default(),
            backlog,
        };
        (Arc::new(endpoint), incoming)
    }

    /// Opens a stream.
    ///
    /// # Errors
    /// Fails if the remote does not answer within 1.5 s.
    pub async fn dial(self: &Arc<Self>, remote: SocketAddr) -> io::Result<UdpStream> {
        let serial = self.dials.fetch_add(1, Ordering::Relaxed);
        let route = self.route(remote, self.sign(&format!("stream {serial}")));
        let (sender, mut queue) = mpsc::channel(MAX_QUEUED);
        self.streams.lock().insert((remote, route.id), sender);
        let registration = StreamRegistration(route);

        for _ in 0..HELLOS {
            registration.0.send(&DatagramBody::Hello);
            if let Ok(Some(DatagramBody::Cookie(cookie))) =
                timeout(HELLO_INTERVAL, queue.recv()).await
            {
                return Ok(UdpStream::start(registration, queue, Some(cookie)));
            }
        }

        Err(io::ErrorKind::TimedOut.into())
    }

    /// Punches a hole in this host's NAT for datagrams from `remote`. The datagram that does so has
    /// a low TTL, so it never reaches the remote.
    pub fn open_nat(&self, remote: SocketAddr) {
        (self.send)(&DatagramBody::Reset.encode(0), remote, Some(LOW_TTL));
    }

    /// Resets all streams, as the kernel does with the TCP connections of a process that ends.
    pub fn reset_all(self: &Arc<Self>) {
        let streams = std::mem::take(&mut *self.streams.lock());
        for (remote, id) in streams.into_keys() {
            self.route(remote, id).send(&DatagramBody::Reset);
        }
    }

    /// Handles a received datagram. Never blocks, and may be called from any thread.
    pub fn receive(self: &Arc<Self>, from: SocketAddr, datagram: &[u8]) {
        let Some((id, body)) = DatagramBody::decode(datagram) else {
            return;
        };
        if let Some(queue) = self.streams.lock().get(&(from, id)) {
            #[expect(
                clippy::let_underscore_must_use,
                reason = "a full queue is ordinary packet loss"
            )]
            let _ = queue.try_send(body);
            return;
        }

        let route = self.route(from, id);
        let period = self.started.elapsed().as_secs() / COOKIE_PERIOD.as_secs();

        match body {
            DatagramBody::Hello => route.send(&DatagramBody::Cookie(self.cookie(period, from, id))),
            DatagramBody::Open(cookie, _) if self.is_valid_cookie(cookie, period, from, id) => {
                self.add_incoming(route, body)
            }
            DatagramBody::Open(..) | DatagramBody::Segment(_) | DatagramBody::Ping => {
                route.send(&DatagramBody::Reset)
            }
            // Replies get no reply, or two hosts could be made to answer each other for ever.
            DatagramBody::Cookie(_) | DatagramBody::Pong | DatagramBody::Reset => {}
        }
    }

    /// Returns the cookie that a remote address has to echo in order to open a stream.
    fn cookie(&self, period: u64, from: SocketAddr, id: u64) -> u64 {
        self.sign(&format!("cookie {period} {from} {id}"))
    }

    /// Returns whether a cookie was issued in this period or in the previous one.
    fn is_valid_cookie(&self, cookie: u64, period: u64, from: SocketAddr, id: u64) -> bool {
        cookie == self.cookie(period, from, id)
            || cookie == self.cookie(period.saturating_sub(1), from, id)
    }

    fn add_incoming(&self, route: DatagramRoute, first: DatagramBody) {
        // If the backlog is full, drop the datagram: the remote retransmits it.
        let Ok(slot) = self.backlog.try_reserve() else {
            return;
        };

        let (sender, queue) = mpsc::channel(MAX_QUEUED);
        #[expect(
            clippy::let_underscore_must_use,
            reason = "the queue is new, so it has room"
        )]
        let _ = sender.try_send(first);
        self.streams.lock().insert((route.remote, route.id), sender);
        let registration = StreamRegistration(route);
        slot.send(IncomingUdpStream {
            registration,
            queue,
        });
    }

    fn route(self: &Arc<Self>, remote: SocketAddr, id: u64) -> DatagramRoute {
        let endpoint = Arc::clone(self);
        DatagramRoute {
            endpoint,
            remote,
            id,
        }
    }

    fn sign(&self, text: &str) -> u64 {
        let tag = hmac::sign(&self.key, text.as_bytes());
        u64::from_be_bytes(std::array::from_fn(|index| tag.as_ref()[index]))
    }
}
