//! A reliable stream over UDP. `UdpStream` is the handle that callers read and write. A pipe
//! connects it to a `UdpStreamTask`, which runs TCP over the datagrams and sends keepalives.

use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use smoltcp::socket::tcp::{RecvError, State};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, DuplexStream, ReadBuf};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until};

use super::datagram::DatagramBody;
use super::tcp::Tcp;
use super::{DatagramRoute, StreamRegistration};

/// Capacity of the pipe between a stream and its task, in bytes for each direction.
const PIPE: usize = 8 << 10;
/// Maximum time that sent data may stay unacknowledged.
const ACK_TIMEOUT: Duration = Duration::from_secs(10);
/// Silence before the first keepalive.
const PING_AFTER: Duration = Duration::from_secs(10);
/// Interval between unanswered keepalives.
const PING_INTERVAL: Duration = Duration::from_secs(1);
/// Number of unanswered keepalives that end a stream.
const MAX_PINGS: u32 = 6;

/// Reliable byte stream. Dropping it resets it, and discards unsent data.
pub struct UdpStream {
    pipe: DuplexStream,
    /// Reason why the task has ended.
    error: Arc<OnceLock<ErrorKind>>,
    registration: StreamRegistration,
}

impl UdpStream {
    /// Starts the task of a stream. Only the dialling end has a cookie.
    pub(super) fn start(
        registration: StreamRegistration,
        queue: mpsc::Receiver<DatagramBody>,
        cookie: Option<u64>,
    ) -> Self {
        let (pipe, mut far_end) = tokio::io::duplex(PIPE);
        let task = UdpStreamTask {
            route: registration.0.clone(),
            tcp: if cookie.is_some() {
                Tcp::connect()
            } else {
                Tcp::listen()
            },
            cookie,
            // The accepting end waits a little longer. With equal delays both ends would send
            // keepalives at the same time, which doubles the traffic.
            ping_after: if cookie.is_some() {
                PING_AFTER
            } else {
                PING_AFTER + PING_INTERVAL
            },
            started: Instant::now(),
            heard_at: Duration::ZERO,
            pings: 0,
            ack_deadline: None,
        };

        let error = Arc::<OnceLock<ErrorKind>>::default();
        let reported = Arc::clone(&error);
        tokio::spawn(async move {
            if let Err(error) = task.run(queue, &mut far_end).await {
                #[expect(clippy::let_underscore_must_use, reason = "the first error stays")]
                let _ = reported.set(error.kind());
            }
        });

        Self {
            pipe,
            error,
            registration,
        }
    }

    /// Returns the address of the remote end.
    #[must_use]
    pub fn remote(&self) -> SocketAddr {
        self.registration.0.remote
    }
}

impl AsyncRead for UdpStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let room = buffer.remaining();
        ready!(Pin::new(&mut self.pipe).poll_read(context, buffer))?;
        Poll::Ready(match self.error.get() {
            Some(kind) if buffer.remaining() == room => Err((*kind).into()),
            _ => Ok(()),
        })
    }
}

impl AsyncWrite for UdpStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.pipe).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.pipe).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.pipe).poll_shutdown(context)
    }
}

/// State of the task. Times count from `started`.
struct UdpStreamTask {
    route: DatagramRoute,
    tcp: Tcp,
    /// Cookie to present until the remote has sent a segment.
    cookie: Option<u64>,
    ping_after: Duration,
    started: Instant,
    heard_at: Duration,
    /// Number of keepalives since `heard_at`.
    pings: u32,
    ack_deadline: Option<Duration>,
}

impl UdpStreamTask {
    /// Runs until the stream is dropped, is reset or times out.
    async fn run(
        mut self,
        mut queue: mpsc::Receiver<DatagramBody>,
        pipe: &mut DuplexStream,
    ) -> io::Result<()> {
        let (mut reader, mut writer) = tokio::io::split(pipe);
        let mut outgoing = vec![0; PIPE];

        loop {
            self.poll(None);
            let deadline = self.run_timers()?;

            let socket = self.tcp.socket();
            if socket.peek(1) == Err(RecvError::Finished) {
                writer.shutdown().await?;
            } else if socket.state() == State::Closed && !socket.can_recv() {
                return Err(ErrorKind::ConnectionReset.into());
            }

            let can_send = socket.can_send();
            let room = PIPE.min(socket.send_capacity() - socket.send_queue());
            #[expect(
                clippy::disallowed_methods,
                reason = "a socket that cannot receive has no data"
            )]
            let incoming = socket.peek(PIPE).unwrap_or_default();
            tokio::select! {
                // Poll in order: deliver received data before handling a reset, and process
                // queued datagrams before declaring a timeout.
                biased;
                written = writer.write(incoming), if !incoming.is_empty() => {
                    let length = written?;
                    socket.recv(|_| (length, ())).map_err(io::Error::other)?;
                }
                read = reader.read(&mut outgoing[..room]), if can_send => match read? {
                    0 => socket.close(),
                    length => drop(socket.send_slice(&outgoing[..length]).map_err(io::Error::other)?),
                },
                body = queue.recv() => self.receive(body.unwrap_or(DatagramBody::Reset))?,
                () = sleep_until(self.started + deadline) => {}
            }
        }
    }

    fn receive(&mut self, body: DatagramBody) -> io::Result<()> {
        self.heard_at = self.started.elapsed();
        self.pings = 0;

        match body {
            DatagramBody::Open(_, segment) | DatagramBody::Segment(segment) => {
                self.cookie = None;
                self.poll(Some(&segment));
            }
            DatagramBody::Reset => return Err(ErrorKind::ConnectionReset.into()),
            DatagramBody::Ping => self.route.send(&DatagramBody::Pong),
            DatagramBody::Hello | DatagramBody::Cookie(_) | DatagramBody::Pong => {}
        }
        Ok(())
    }

    fn poll(&mut self, received: Option<&[u8]>) {
        let now = self.started.elapsed();
        let before = self.tcp.socket().send_queue();
        for segment in self.tcp.poll(now, received) {
            self.route.send(&match self.cookie {
                Some(cookie) => DatagramBody::Open(cookie, segment),
                None => DatagramBody::Segment(segment),
            });
        }

        let unacknowledged = self.tcp.socket().send_queue();
        if unacknowledged < before || self.ack_deadline.is_none() {
            self.ack_deadline = (unacknowledged > 0).then_some(now + ACK_TIMEOUT);
        }
    }

    /// Sends a keepalive if one is due, and returns the next deadline.
    fn run_timers(&mut self) -> io::Result<Duration> {
        let now = self.started.elapsed();
        if self.ping_at() <= now {
            self.pings += 1;
            self.route.send(&DatagramBody::Ping);
        }
        if self.pings > MAX_PINGS || self.ack_deadline.is_some_and(|at| at <= now) {
            return Err(ErrorKind::TimedOut.into());
        }

        let deadlines = [self.tcp.next_deadline(now), self.ack_deadline];
        let earliest = deadlines
            .into_iter()
            .flatten()
            .fold(self.ping_at(), Duration::min);
        // Wait at least a millisecond, so that the remote can never make the task spin.
        Ok(earliest.max(now + Duration::from_millis(1)))
    }

    fn ping_at(&self) -> Duration {
        self.heard_at + self.ping_after + PING_INTERVAL * self.pings
    }
}
