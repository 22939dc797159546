//! Handshake on a new connection (wire.md 2.2 to 2.5).
//!
//! The protocol has no message for a failed handshake. A peer that detects different passwords
//! therefore waits until the remote can detect this as well: closing at once would discard the data
//! that the remote needs for that.
//!
//! The handshake first exchanges *headers*, which settle the protocol version. Unless the
//! connection is unencrypted, it then agrees on *keys*, using the password or TLS. Finally it
//! exchanges *features*, and yields an `EstablishedConnection`. Two kinds of connection finish
//! early: a stream for data frames after the headers, and a host that wants to join after TLS.
//!
//! Invariants: no state is entered twice, every read has a deadline, and the caller gets no
//! connection after a failure.

use std::io;
use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout};

use weave_types::connection::ErrorKind;

use super::budget::MessageMemory;
use super::byte_stream::{ByteStream, ByteStreamParts};
use super::tls::{self, RemoteRole};
use super::{Reader, TransportError, Writer, socket};
use weave_membership::nodes;
use weave_membership::passwords::PasswordProofs;
use weave_membership::roster::{
    AdmissionRefusal, Applicant, Credentials, Fingerprint, PublicKey, SecretKey,
};
use weave_mesh::crypto::{KeyPair, LowOrderKey, PUBLIC_KEY, Password, SessionKey, TcpCipher};
use weave_mesh::handshake::{
    CLASSIC, FLAG_ENCRYPTED, FLAG_PLAIN, FeaturesError, FlagError, HEADER, HeaderError, KEYS,
    MAX_FEATURES, PeerFeatures, STREAM, check_flag, check_header, header,
};
use weave_mesh::secrets::SecretSource;

/// Timeout of the header exchange.
pub(crate) const HEADER_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for the rest of the handshake if the remote dialled.
const INBOUND_TIMEOUT: Duration = Duration::from_secs(20);
/// Timeout for the rest of the handshake if this peer dialled, and for each later message.
const READ_TIMEOUT: Duration = Duration::from_secs(60);
/// Time to wait before closing, so that the remote can read why the connection is ending.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
/// Plaintext reply that a listener sends if it can't decrypt the first message. It is shorter than
/// any encrypted message, so the remote reports `Unable to decrypt TCP msg`: the same error that it
/// would report for a message encrypted with a different password.
const REFUSAL: &[u8] = b"wrong password";

/// Which end has opened a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    /// This host dialled.
    Outbound,
    /// The remote dialled.
    Inbound,
}

/// Error that ends a handshake.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum HandshakeFailure {
    /// Invalid header (wire.md 2.2).
    #[error(transparent)]
    Header(#[from] HeaderError),
    /// Invalid flag byte (wire.md 2.3).
    #[error(transparent)]
    Flag(FlagError),
    /// The passwords certainly or probably differ, or only one end has a password.
    #[error(
        "{cause}: the peer at {remote} {theirs} (WEAVE_PASSWORD or --password must be the same on all hosts)"
    )]
    Password {
        kind: ErrorKind,
        cause: String,
        remote: SocketAddr,
        /// Comparison of the remote's password with the local one.
        theirs: &'static str,
    },
    /// The remote's public key is unusable.
    #[error("the peer at {remote} failed the key exchange: {error}")]
    Key {
        error: LowOrderKey,
        remote: SocketAddr,
    },
    /// Invalid features (wire.md 2.5).
    #[error(transparent)]
    Features(#[from] FeaturesError),
    /// The remote has refused this host. `records` contains either the proof that this host was
    /// revoked, or a new admission that replaces its expired one.
    #[error("the host at {remote} refuses: {why}")]
    Refused {
        remote: SocketAddr,
        why: AdmissionRefusal,
        records: Vec<String>,
    },
    /// This host has refused the remote's key. The last field contains the roster records that the
    /// remote presented and that are signed by the recovery key.
    #[error("the host at {0} {text}", text = if *.1 == AdmissionRefusal::Revoked { "was revoked" } else { "is not a member of this cluster" })]
    Unwelcome(SocketAddr, AdmissionRefusal, Vec<String>),
    /// The remote's key is not the one that the join token names as its issuer.
    #[error("the host at {0} is not the one that issued the token, so the secret was not sent")]
    Impostor(SocketAddr),
    /// Invalid first message inside TLS (wire.md 13.3).
    #[error("the remote has sent an invalid handshake message")]
    Hello,
    /// The connection itself has failed.
    #[error(transparent)]
    Transport(#[from] TransportError),
}

impl HandshakeFailure {
    /// Returns the code of this failure in the report.
    #[must_use]
    pub fn kind(&self) -> ErrorKind {
        match self {
            Self::Password { kind, .. } => *kind,
            _ => ErrorKind::Other,
        }
    }
}

/// Connection that has completed its handshake. Dropping both halves closes it with RST and
/// discards unsent data. Dropping only the writer tells the remote that no more messages will
/// follow.
pub struct EstablishedConnection {
    /// Receiving half of the connection.
    pub reader: Reader,
    /// Sending half of the connection.
    pub writer: Writer,
    /// Local address; IPv4 addresses are never IPv4-mapped.
    pub local: SocketAddr,
    /// Remote address; IPv4 addresses are never IPv4-mapped.
    pub remote: SocketAddr,
    /// Session key, if the messages are encrypted. Messages are always encrypted when there is a
    /// password, even between peers that trust each other.
    pub session: Option<SessionKey>,
    /// Proofs that are bound to this session, if the connection was authenticated with a password.
    pub proofs: Option<PasswordProofs>,
    /// Key of the remote and the admissions that it has presented, on a connection that was made
    /// with host keys.
    pub key: Option<(PublicKey, Vec<String>)>,
    /// True if this peer has declared that it trusts the remote. If the remote has done the same
    /// (`trusted` in its features), data frames are not encrypted (wire.md 2.7).
    pub trusted_by_us: bool,
}

impl std::fmt::Debug for EstablishedConnection {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.reader.endpoints)
    }
}

/// Result of a handshake.
#[derive(Debug)]
pub enum HandshakeOutcome {
    Peer(PeerFeatures),
    /// Host that has dialled in order to join: its key, the ID of its token, and its names.
    Applicant(PublicKey, Fingerprint, Applicant),
    /// Neighbour that opens a [`Stream`](super::Stream) with this ticket.
    Stream(u64),
}

impl EstablishedConnection {
    /// Wraps a new stream. The first read fails if it takes longer than `timeout`.
    pub(crate) fn new(
        stream: impl Into<ByteStream>,
        timeout: Duration,
    ) -> Result<Self, TransportError> {
        let ByteStreamParts {
            read,
            write,
            socket,
            local,
            remote,
        } = stream
            .into()
            .into_parts()
            .map_err(|error: io::Error| TransportError::Io(socket::reason(&error)))?;
        let protocol = if socket.is_some() { "tcp" } else { "udp" };
        let endpoints = format!("{protocol} {local}->{remote}");

        Ok(Self {
            writer: Writer {
                half: write,
                endpoints: endpoints.clone(),
                sealer: None,
            },
            reader: Reader {
                half: read,
                socket,
                endpoints,
                buffer: Vec::new(),
                timeout: READ_TIMEOUT,
                deadline: Some(Instant::now() + timeout),
                skipped: 0,
                opener: None,
                memory: MessageMemory::new(),
                reservation: None,
            },
            local,
            remote,
            session: None,
            proofs: None,
            key: None,
            trusted_by_us: false,
        })
    }

    /// Returns whether the connection runs in UDP (wire.md 14.8).
    #[must_use]
    pub fn is_over_udp(&self) -> bool {
        self.reader.socket.is_none()
    }

    /// Sends a final message and waits until the remote has had time to read it.
    pub async fn send_and_close(mut self, body: &[u8]) {
        if self.writer.send(body).await.is_ok() {
            self.close_gracefully().await;
        }
    }

    /// Closes the sending half and waits, at most [`CLOSE_TIMEOUT`], until the remote has closed
    /// the connection as well.
    pub(crate) async fn close_gracefully(&mut self) {
        #[expect(
            clippy::let_underscore_must_use,
            reason = "the connection is closed anyway"
        )]
        let _ = self.writer.half.shutdown().await;
        let mut rest = (&mut self.reader.half).take(MAX_FEATURES as u64);
        #[expect(
            clippy::let_underscore_must_use,
            reason = "the connection is closed anyway"
        )]
        let _ = timeout(
            CLOSE_TIMEOUT,
            tokio::io::copy(&mut rest, &mut tokio::io::sink()),
        )
        .await;
    }
}

/// Performs the handshake on a new connection (wire.md 2.2 to 2.5): the header within 10 s, the
/// rest within 60 s, or 20 s if the remote dialled. Messages are encrypted if there is a
/// `password`, which must not be empty. Not cancel safe: drop the connection after a cancelled
/// call.
///
/// # Errors
/// If the connection fails or times out, the remote speaks another protocol, or the passwords do
/// not match.
pub async fn perform_handshake(
    stream: TcpStream,
    ours: &PeerFeatures,
    password: Option<&Password>,
    direction: Direction,
) -> Result<(EstablishedConnection, PeerFeatures), HandshakeFailure> {
    HandshakeParameters::new(ours, password, direction)
        .perform(stream)
        .await
}

/// Like `perform_handshake`, but also offers protocol version 3 (TLS) if this host has a key
/// (wire.md 13.3). `password` is the current password, and `previous` is an older one that a
/// dialling peer may still use. `node_key` is this host's key if it is a Kubernetes node.
///
/// # Errors
/// As [`perform_handshake`], and if either end refuses the other's key.
pub async fn negotiate(
    stream: impl Into<ByteStream>,
    ours: &PeerFeatures,
    password: Option<&Password>,
    previous: Option<&Password>,
    credentials: Option<&Credentials>,
    node_key: Option<&SecretKey>,
    direction: Direction,
) -> Result<(EstablishedConnection, HandshakeOutcome), HandshakeFailure> {
    let parameters = HandshakeParameters {
        previous,
        node_key,
        ..HandshakeParameters::new(ours, password, direction)
    };
    let min = match credentials {
        Some(credentials) if credentials.is_locked() || password.is_none() => KEYS,
        _ => CLASSIC,
    };
    let max = credentials.and_then(Credentials::own).map_or(min, |_| KEYS);
    let (mut link, version) = parameters.open(stream, min..=max).await?;

    if version == STREAM {
        let ticket = link.reader.peek_in_time().await?;
        return Ok((link, HandshakeOutcome::Stream(u64::from_be_bytes(ticket))));
    }

    let (Some(credentials), KEYS) = (credentials, version) else {
        let theirs = parameters.finish_classic(&mut link).await?;
        return Ok((link, HandshakeOutcome::Peer(theirs)));
    };

    match tls::authenticate(&mut link, credentials, direction).await? {
        RemoteRole::Applicant(key, token, host) => {
            return Ok((link, HandshakeOutcome::Applicant(key, token, host)));
        }
        RemoteRole::Member(key, chain) => link.key = Some((key, chain)),
    }

    link.writer.send(&ours.encode()).await?;
    let theirs = PeerFeatures::decode(link.reader.frame(MAX_FEATURES).await?.body())?;
    Ok((link, HandshakeOutcome::Peer(theirs)))
}

/// Local parameters of a handshake.
pub(crate) struct HandshakeParameters<'a> {
    pub(crate) ours: &'a PeerFeatures,
    pub(crate) secret: Option<(KeyPair, &'a Password)>,
    /// Previous password, which the dialling peer may still use.
    pub(crate) previous: Option<&'a Password>,
    /// Key of a Kubernetes node. The features message includes a proof that this host has the key.
    pub(crate) node_key: Option<&'a SecretKey>,
    pub(crate) direction: Direction,
    pub(crate) header_timeout: Duration,
    pub(crate) read_timeout: Duration,
}

impl<'a> HandshakeParameters<'a> {
    fn new(ours: &'a PeerFeatures, password: Option<&'a Password>, direction: Direction) -> Self {
        Self {
            ours,
            secret: password
                .map(|password| (KeyPair::generate(&mut SecretSource::System), password)),
            previous: None,
            node_key: None,
            direction,
            header_timeout: HEADER_TIMEOUT,
            read_timeout: READ_TIMEOUT,
        }
    }

    fn is_outbound(&self) -> bool {
        self.direction == Direction::Outbound
    }

    pub(crate) async fn perform(
        &self,
        stream: TcpStream,
    ) -> Result<(EstablishedConnection, PeerFeatures), HandshakeFailure> {
        let (mut link, _) = self.open(stream, CLASSIC..=CLASSIC).await?;
        let theirs = self.finish_classic(&mut link).await?;
        Ok((link, theirs))
    }

    /// Exchanges the headers, and returns the version of the protocol.
    async fn open(
        &self,
        stream: impl Into<ByteStream>,
        versions: RangeInclusive<u8>,
    ) -> Result<(EstablishedConnection, u8), HandshakeFailure> {
        let mut link = EstablishedConnection::new(stream, self.header_timeout)?;
        link.reader.timeout = self.read_timeout;
        link.trusted_by_us = self.ours.trusted;
        let version = exchange_headers(&mut link, versions, self.direction).await?;

        let rest = if self.is_outbound() {
            self.read_timeout
        } else {
            self.read_timeout.min(INBOUND_TIMEOUT)
        };
        link.reader.deadline = Some(Instant::now() + rest);
        Ok((link, version))
    }

    /// Performs the rest of the handshake of version 2.
    async fn finish_classic(
        &self,
        link: &mut EstablishedConnection,
    ) -> Result<PeerFeatures, HandshakeFailure> {
        let theirs = async {
            let (session, proofs) = self.exchange_keys(link).await?.unzip();
            link.session = session;
            link.proofs = proofs;
            self.exchange_features(link).await
        };
        let theirs = theirs.await;
        if matches!(theirs, Err(HandshakeFailure::Password { .. })) {
            link.close_gracefully().await;
        }
        theirs
    }

    /// Exchanges flags, and public keys if both ends have a password (wire.md 2.3, 2.4). All later
    /// messages are encrypted.
    async fn exchange_keys(
        &self,
        link: &mut EstablishedConnection,
    ) -> Result<Option<(SessionKey, PasswordProofs)>, HandshakeFailure> {
        let remote = link.remote;
        let EstablishedConnection { reader, writer, .. } = link;

        let flag_and_key = match &self.secret {
            None => vec![FLAG_PLAIN],
            Some((pair, _)) => [[FLAG_ENCRYPTED].as_slice(), &pair.public()].concat(),
        };
        writer
            .write(&flag_and_key)
            .await
            .map_err(|error| self.flag_exchange_failure(remote, error))?;
        let [flag] = reader
            .peek_in_time()
            .await
            .map_err(|error| self.flag_exchange_failure(remote, error))?;
        reader.buffer.clear();

        check_flag(flag, self.secret.is_some()).map_err(|error| match error {
            FlagError::Plain => {
                self.one_sided_password(remote, &error, "has no password, but this host has one")
            }
            FlagError::Encrypted => {
                self.one_sided_password(remote, &error, "has a password, but this host has none")
            }
            FlagError::Bad(_) => HandshakeFailure::Flag(error),
        })?;

        let Some((pair, password)) = &self.secret else {
            return Ok(None);
        };

        let theirs = reader.peek_in_time::<PUBLIC_KEY>().await?;
        reader.buffer.clear();

        let derive = |password| {
            SessionKey::derive(pair, theirs, password)
                .map_err(|error| HandshakeFailure::Key { error, remote })
        };
        let mut session = derive(password)?;
        let mut password = *password;
        if let Some(previous) = self.previous {
            let other = derive(previous)?;
            // The first encrypted message shows which password the dialling peer uses. Waiting for
            // it can't deadlock, because that peer sends first. If nothing arrives, the exchange of
            // features reports the reason.
            let opener = TcpCipher::new(&other, !self.is_outbound());
            if reader.can_decrypt_next(MAX_FEATURES, opener).await == Ok(true) {
                session = other;
                password = previous;
            }
        }

        writer.sealer = Some(TcpCipher::new(&session, self.is_outbound()));
        reader.opener = Some(TcpCipher::new(&session, !self.is_outbound()));
        let proofs = PasswordProofs::new(&session, self.is_outbound(), password);
        Ok(Some((session, proofs)))
    }

    /// Builds the error for a connection on which only one end has a password.
    fn one_sided_password(
        &self,
        remote: SocketAddr,
        cause: &dyn ToString,
        theirs: &'static str,
    ) -> HandshakeFailure {
        let kind = match self.secret {
            Some(_) => ErrorKind::PeerHasNoPassword,
            None => ErrorKind::PeerNeedsPassword,
        };
        HandshakeFailure::Password {
            kind,
            cause: cause.to_string(),
            remote,
            theirs,
        }
    }

    /// Interprets an error during the exchange of encryption flags. When Weave Net reads a flag
    /// that differs from its own, it resets the connection without replying. So a closed connection
    /// probably means that only one end has a password.
    fn flag_exchange_failure(&self, remote: SocketAddr, error: TransportError) -> HandshakeFailure {
        let likely = match self.secret {
            Some(_) => "probably has no password, but this host has one",
            None => "probably has a password, but this host has none",
        };
        match error {
            TransportError::Ended(cause) => self.one_sided_password(remote, &cause, likely),
            other => other.into(),
        }
    }

    /// Interprets an error during the exchange of features, which may be due to a wrong password.
    fn feature_exchange_failure(
        &self,
        remote: SocketAddr,
        error: TransportError,
    ) -> HandshakeFailure {
        let theirs = match &error {
            TransportError::Undecryptable(_) => "has another password",
            TransportError::Ended(_) if self.secret.is_some() => "probably has another password",
            _ => return error.into(),
        };
        HandshakeFailure::Password {
            kind: ErrorKind::WrongPassword,
            cause: error.to_string(),
            remote,
            theirs,
        }
    }

    /// Exchanges the first messages, which also reveal whether the passwords are equal.
    async fn exchange_features(
        &self,
        link: &mut EstablishedConnection,
    ) -> Result<PeerFeatures, HandshakeFailure> {
        let remote = link.remote;
        let mut ours = self.ours.clone();
        if let Some((proofs, key)) = link.proofs.as_ref().zip(self.node_key) {
            ours.extra
                .insert(nodes::FEATURE.to_owned(), proofs.prove_key(key));
        }

        let EstablishedConnection { reader, writer, .. } = link;
        let differs = |error| self.feature_exchange_failure(remote, error);

        // Any encrypted message lets its receiver guess passwords offline, so the listener sends
        // none until the remote has proved that it knows the password. The dialling peer always
        // sends first, as it does in Weave Net.
        let waits = self.secret.is_some() && !self.is_outbound();
        let ours = ours.encode();
        if !waits {
            writer.send(&ours).await.map_err(differs)?;
        }

        let frame = reader.frame(MAX_FEATURES).await;
        if waits && matches!(frame, Err(TransportError::Undecryptable(_))) {
            writer.sealer = None;
            #[expect(
                clippy::let_underscore_must_use,
                reason = "the decryption error is the one to report"
            )]
            let _ = writer.send(REFUSAL).await;
        }
        let frame = frame.map_err(differs)?;
        if waits {
            writer.send(&ours).await.map_err(differs)?;
        }

        // A remote that has encrypted this message knows the password.
        reader
            .authenticated()
            .store(self.secret.is_some(), Ordering::Relaxed);
        Ok(PeerFeatures::decode(frame.body())?)
    }
}

/// Exchanges the protocol headers, and returns the version that both ends will speak.
pub(crate) async fn exchange_headers(
    link: &mut EstablishedConnection,
    versions: RangeInclusive<u8>,
    direction: Direction,
) -> Result<u8, HandshakeFailure> {
    let EstablishedConnection { reader, writer, .. } = link;
    writer.write(&header(&versions)).await?;
    let header = reader.fill_in_time(HEADER.len()).await;
    let got = std::mem::take(&mut reader.buffer);

    match (header, <[u8; 7]>::try_from(got.as_slice())) {
        (Ok(()), Ok(theirs))
            if direction == Direction::Inbound && theirs == self::header(&(STREAM..=STREAM)) =>
        {
            Ok(STREAM)
        }
        (Ok(()), Ok(header)) => {
            let version = check_header(header, versions);
            if matches!(version, Err(HeaderError::Incompatible { .. })) {
                link.close_gracefully().await;
            }
            Ok(version?)
        }
        (result, _) => {
            let cause = result.err().map_or_else(String::new, |e| e.to_string());
            Err(if got.is_empty() {
                HeaderError::Nothing(cause)
            } else {
                HeaderError::Incomplete { got, cause }
            }
            .into())
        }
    }
}
