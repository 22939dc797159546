//! TCP control connection: handshake, then length-prefixed messages (wire.md 2.1 to 2.6).
//!
//! `dial` and `listen` open the sockets, and `negotiate` performs the handshake. The resulting
//! `EstablishedConnection` has a `Reader` and a `Writer`, which frame and encrypt the messages.
//!
//! Error texts match those of Weave Net, because `weave status connections` shows them.
#![cfg_attr(not(test), forbid(unsafe_code))]

mod budget;
mod byte_stream;
mod establish;
#[cfg(test)]
mod sample_tests;
#[cfg(test)]
mod sealed_tests;
mod socket;
mod stream;
#[cfg(test)]
mod tests;
pub(crate) mod tls;
pub mod udp;

use std::io;
use std::os::fd::RawFd;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use budget::MessageMemory;
pub use budget::Reservation;
pub use byte_stream::ByteStream;
pub use establish::{
    Direction, EstablishedConnection, HandshakeFailure, HandshakeOutcome, negotiate,
    perform_handshake,
};
pub use socket::{canonical, dial, dial_with, listen};
pub use stream::Stream;
pub use tls::fuzz_hello;
pub use tls::{IssuerConnection, join_answer};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::time::{Instant, timeout_at};

use weave_mesh::crypto::{NoncesExhausted, TAG, TcpCipher, Undecryptable};
use weave_mesh::gob::GobError;
use weave_mesh::message::{MAX_BODY, MeshMessage};

/// Maximum buffer space allocated ahead of the received data, in bytes.
const CHUNK: usize = 16 * 1024;

/// Error that ends a control connection.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TransportError {
    /// The remote has closed or reset the connection.
    #[error("{0}")]
    Ended(String),
    /// The connection broke, or a message did not arrive in time.
    #[error("{0}")]
    Io(String),
    /// An incoming message exceeds the limit.
    #[error("incoming message exceeds maximum size: {size} > {max}")]
    Incoming {
        /// Announced size, in bytes.
        size: usize,
        /// Maximum size, in bytes.
        max: usize,
    },
    /// An outgoing message exceeds the limit.
    #[error("outgoing message exceeds maximum size: {0} > {MAX_BODY}")]
    Outgoing(usize),
    /// A message could not be decrypted.
    #[error(transparent)]
    Undecryptable(#[from] Undecryptable),
    /// No further messages can be encrypted.
    #[error(transparent)]
    Exhausted(#[from] NoncesExhausted),
    /// A message could not be decoded.
    #[error(transparent)]
    Message(#[from] GobError),
}

impl TransportError {
    /// Returns `Ended` if the remote has closed the connection, otherwise `Io`. `text` must already
    /// include the cause.
    fn new(cause: &io::Error, text: String) -> Self {
        use io::ErrorKind::{BrokenPipe, ConnectionReset};
        match cause.kind() {
            BrokenPipe | ConnectionReset => Self::Ended(text),
            _ => Self::Io(text),
        }
    }
}

/// Receiving half of a connection.
pub struct Reader {
    /// Receiving half of the underlying stream, which may be wrapped in TLS.
    half: Box<dyn AsyncRead + Send + Sync + Unpin>,
    /// Socket that `half` owns; `None` over UDP.
    socket: Option<RawFd>,
    endpoints: String,
    /// Received part of the current message, including its length.
    buffer: Vec<u8>,
    timeout: Duration,
    /// Deadline of the current message; set when reading starts.
    deadline: Option<Instant>,
    skipped: u64,
    /// Cipher of an encrypted connection, set after the key exchange.
    opener: Option<TcpCipher>,
    /// Memory reserved for the current message.
    memory: MessageMemory,
    /// Memory reserved for the latest complete message.
    reservation: Option<Reservation>,
}

impl Reader {
    /// Returns the next message, which must arrive completely within 60 s. Messages to be skipped
    /// (see [`MeshMessage::decode`]) only increase `Self::skipped`. After an error nothing more can
    /// be read.
    ///
    /// Cancel safe: the next call continues where a cancelled one stopped, with the same deadline.
    ///
    /// # Errors
    /// If the connection ends, fails or times out, or the message is too long, malformed or cannot
    /// be decrypted.
    pub async fn next(&mut self) -> Result<MeshMessage, TransportError> {
        loop {
            let frame = self.frame(MAX_BODY).await?;
            match MeshMessage::decode(frame.body())? {
                Some(message) => return Ok(message),
                None => self.skipped += 1,
            }
        }
    }

    /// Round-trip time as measured by the kernel.
    #[must_use]
    pub fn round_trip(&self) -> Option<Duration> {
        socket::round_trip(&self.socket?)
    }

    /// Delays TCP's keepalive probes until a heartbeat of a weave peer is overdue.
    pub fn rely_on_heartbeats(&self) {
        if let Some(socket) = &self.socket {
            #[expect(
                clippy::let_underscore_must_use,
                reason = "more frequent probes only cost some traffic"
            )]
            let _ = socket::delay_probes(socket);
        }
    }

    /// Takes the memory reservation of the latest message, which ends when the result is dropped.
    /// Small messages have none.
    pub fn take_reservation(&mut self) -> Option<Reservation> {
        self.reservation.take()
    }

    /// Flag to set once the remote is authenticated: its messages may then use more memory.
    #[must_use]
    pub fn authenticated(&self) -> Arc<AtomicBool> {
        Arc::clone(self.memory.is_authenticated())
    }

    /// Reads a length-prefixed message of at most `max` bytes, and decrypts it if necessary.
    async fn frame(&mut self, max: usize) -> Result<Frame, TransportError> {
        self.fill_frame(max).await?;
        self.deadline = None;
        self.reservation = self.memory.finish();

        let mut bytes = std::mem::take(&mut self.buffer);
        let mut start = LENGTH;
        if let Some(opener) = &mut self.opener {
            open(opener, &mut bytes)?;
            start += TAG;
        }
        Ok(Frame { bytes, start })
    }

    /// Returns whether `opener` can decrypt the next message. The message is not consumed.
    async fn can_decrypt_next(
        &mut self,
        max: usize,
        mut opener: TcpCipher,
    ) -> Result<bool, TransportError> {
        self.fill_frame(max).await?;
        Ok(open(&mut opener, &mut self.buffer.clone()).is_ok())
    }

    /// Reads until `buffer` contains the whole message.
    async fn fill_frame(&mut self, max: usize) -> Result<(), TransportError> {
        self.fill_in_time(LENGTH).await?;

        let size = self
            .buffer
            .first_chunk()
            .copied()
            .map_or(0, u32::from_be_bytes) as usize;
        if size > max {
            return Err(TransportError::Incoming { size, max });
        }
        self.fill_in_time(LENGTH + size).await
    }

    /// Reads until `buffer` contains `length` bytes.
    async fn fill_in_time(&mut self, length: usize) -> Result<(), TransportError> {
        let deadline = *self
            .deadline
            .get_or_insert_with(|| Instant::now() + self.timeout);
        let result = timeout_at(deadline, self.fill(length)).await;
        Err(match result {
            Ok(Ok(true)) => return Ok(()),
            Ok(Ok(false)) if self.buffer.is_empty() => TransportError::Ended("EOF".to_owned()),
            Ok(Ok(false)) => TransportError::Ended("unexpected EOF".to_owned()),
            Ok(Err(error)) => {
                let text = format!("read {}: read: {}", self.endpoints, socket::reason(&error));
                TransportError::new(&error, text)
            }
            Err(_) => TransportError::Io(format!("read {}: {}", self.endpoints, socket::TIMEOUT)),
        })
    }

    /// Like [`Self::fill_in_time`], but returns the first `N` bytes. They stay in `buffer`.
    async fn peek_in_time<const N: usize>(&mut self) -> Result<[u8; N], TransportError> {
        self.fill_in_time(N).await?;
        let bytes = self.buffer.first_chunk().copied();
        bytes.ok_or_else(|| TransportError::Ended("unexpected EOF".to_owned()))
    }

    /// Reads without a deadline until `buffer` contains `length` bytes. Returns false if the stream
    /// ends first.
    async fn fill(&mut self, length: usize) -> io::Result<bool> {
        self.memory
            .reserve(length)
            .await
            .map_err(io::Error::other)?;

        while let Some(missing) = length.checked_sub(self.buffer.len()).filter(|n| *n > 0) {
            // The buffer grows with the received data, so an announced length alone allocates
            // hardly any memory.
            let room = missing.min(self.buffer.len().max(CHUNK));
            if self.buffer.capacity() == self.buffer.len() {
                self.buffer.reserve_exact(room);
            }

            let mut half = (&mut self.half).take(missing as u64);
            let read = self
                .memory
                .unless_reclaimed(half.read_buf(&mut self.buffer));
            match read.await.map_err(io::Error::other)? {
                Ok(0) => return Ok(false),
                // TLS reports this error when the TCP stream ends. Treat it as a normal end of
                // stream: messages are length-prefixed, so a truncated one is still detected.
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(false),
                other => drop(other?),
            }
        }
        Ok(true)
    }
}

/// Size of the length prefix, in bytes.
const LENGTH: usize = 4;

/// Decrypts a message in place. `bytes` starts with the length prefix and the authentication tag.
fn open(opener: &mut TcpCipher, bytes: &mut [u8]) -> Result<(), Undecryptable> {
    let sealed = bytes
        .get_mut(LENGTH..)
        .and_then(<[u8]>::split_first_chunk_mut);
    let (tag, message) = sealed.ok_or(Undecryptable)?;
    opener.open(tag, message)
}

/// Received message, decrypted in place.
struct Frame {
    bytes: Vec<u8>,
    /// Start of the body, after the length and the tag.
    start: usize,
}

impl Frame {
    fn body(&self) -> &[u8] {
        self.bytes.get(self.start..).unwrap_or_default()
    }
}

/// Sending half of a connection.
pub struct Writer {
    half: Box<dyn AsyncWrite + Send + Sync + Unpin>,
    endpoints: String,
    /// Cipher of an encrypted connection, set after the key exchange.
    sealer: Option<TcpCipher>,
}

impl Writer {
    /// Sends a length-prefixed body, encrypted if necessary, in a single write unless the socket
    /// buffer is full. The only deadline is the kernel's (`TCP_USER_TIMEOUT`, 10 s without
    /// acknowledgement). Not cancel safe.
    ///
    /// # Errors
    /// If the body is too long or cannot be encrypted, or the connection fails.
    pub async fn send(&mut self, body: &[u8]) -> Result<(), TransportError> {
        let tag = if self.sealer.is_some() { TAG } else { 0 };
        let size = body.len().saturating_add(tag);
        let length = match u32::try_from(size) {
            Ok(length) if size <= MAX_BODY => length,
            _ => return Err(TransportError::Outgoing(size)),
        };

        let mut frame = Vec::with_capacity(LENGTH + size);
        frame.extend_from_slice(&length.to_be_bytes());
        frame.resize(LENGTH + tag, 0);
        frame.extend_from_slice(body);

        if let Some(sealer) = &mut self.sealer
            && let Some((tag, message)) = frame
                .get_mut(LENGTH..)
                .and_then(<[u8]>::split_first_chunk_mut)
        {
            *tag = sealer.seal(message)?;
        }

        self.write(&frame).await
    }

    async fn write(&mut self, bytes: &[u8]) -> Result<(), TransportError> {
        let written = async {
            self.half.write_all(bytes).await?;
            self.half.flush().await
        };
        written.await.map_err(|error| {
            let text = format!(
                "write {}: write: {}",
                self.endpoints,
                socket::reason(&error)
            );
            TransportError::new(&error, text)
        })
    }
}
