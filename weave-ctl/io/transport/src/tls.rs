//! Protocol version 3: TLS 1.3 with raw public keys (RFC 7250), and the messages by which hosts
//! then show that they are members, or ask to join (wire.md 13.3, 13.4).
//!
//! Each end first sends a `Hello`. `authenticate` runs this exchange between hosts of a cluster,
//! and `IssuerConnection` runs it for a new host that joins with a token.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use serde::{Deserialize, Serialize};
use tokio_rustls::rustls::{ConnectionCommon, Error};
use tokio_rustls::{TlsAcceptor, TlsConnector, TlsStream};

use super::establish::{Direction, EstablishedConnection, HandshakeFailure, exchange_headers};
use super::{Reader, TransportError, Writer};
use weave_membership::roster::token::JoinToken;
use weave_membership::roster::{
    AdmissionRefusal, Applicant, Credentials, Fingerprint, Hex, HostRole, PublicKey, Roster,
    SecretKey, SignaturePurpose,
};
use weave_membership::tls::{client_config, peer_key, provider, server_config};
use weave_mesh::crypto::SessionKey;
use weave_mesh::handshake::{KEYS, MAX_FEATURES};
use weave_mesh::message::MAX_BODY;
use weave_mesh::secrets::with_wiped_stack;

/// Label of the exporter (RFC 8446 section 7.5) from which the keys of sleeve and ESP are derived.
const EXPORTER: &[u8] = b"EXPORTER-weave-overlays";

/// First message of each end inside TLS, as JSON.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Hello {
    /// The sender claims to be a member. The list contains the admission records that prove this,
    /// followed by any revocations that the recovery key has signed.
    Member(Vec<String>),
    /// The dialling host wants to join, with the secret of a token.
    Join(Hex<16>, Applicant),
    /// Admits the receiver. This answers `Join`, or a `Member` message whose admission has expired
    /// and is being renewed.
    Joined(Vec<String>),
    /// The sender refuses the receiver. The records prove a revocation.
    Refused(AdmissionRefusal, Vec<String>),
}

impl Hello {
    fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(self)
            .unwrap_or_else(|error| unreachable!("a hello has a JSON form: {error}"))
    }
}

/// Encodes the answer to a `Hello::Join`.
#[must_use]
pub fn join_answer(result: Result<Vec<String>, AdmissionRefusal>) -> Vec<u8> {
    let hello = result.map_or_else(|why| Hello::Refused(why, Vec::new()), Hello::Joined);
    hello.encode()
}

/// Derives the session key for the overlays (sleeve and ESP) from the TLS session.
fn export_key<Side>(tls: &ConnectionCommon<Side>) -> Result<SessionKey, Error> {
    with_wiped_stack(|| {
        tls.export_keying_material([0; 32], EXPORTER, None)
            .map(SessionKey::new)
    })
}

/// Runs the handshake of TLS. Returns the remote's key and the key of the overlays.
async fn start_tls(
    link: &mut EstablishedConnection,
    key: &SecretKey,
    direction: Direction,
) -> Result<(PublicKey, SessionKey), Box<dyn std::error::Error + Send + Sync>> {
    let tcp = tokio::io::join(
        std::mem::replace(&mut link.reader.half, Box::new(tokio::io::empty())),
        std::mem::replace(&mut link.writer.half, Box::new(tokio::io::sink())),
    );

    let (secret, tls): (_, TlsStream<_>) = if direction == Direction::Outbound {
        let config = client_config(key, provider())?;
        let tls = TlsConnector::from(Arc::new(config))
            .connect(link.remote.ip().into(), tcp)
            .await?;
        let secret = export_key(tls.get_ref().1)?;
        (secret, tls.into())
    } else {
        let config = server_config(key, provider())?;
        let tls = TlsAcceptor::from(Arc::new(config)).accept(tcp).await?;
        let secret = export_key(tls.get_ref().1)?;
        (secret, tls.into())
    };

    let theirs = peer_key(tls.get_ref().1);
    let (read, write) = tokio::io::split(tls);
    link.reader.half = Box::new(read);
    link.writer.half = Box::new(write);

    let theirs = theirs.ok_or("its key is not Ed25519")?;
    Ok((theirs, secret))
}

/// Encrypts a connection after the headers, within the reader's deadline. Returns the remote's key.
pub(crate) async fn encrypt(
    link: &mut EstablishedConnection,
    key: &SecretKey,
    direction: Direction,
) -> Result<PublicKey, HandshakeFailure> {
    let deadline = link
        .reader
        .deadline
        .unwrap_or_else(tokio::time::Instant::now);
    let result = tokio::time::timeout_at(deadline, start_tls(link, key, direction)).await;
    let result = result.unwrap_or_else(|_| Err(super::socket::TIMEOUT.into()));
    let (theirs, session) =
        result.map_err(|error| TransportError::Io(format!("TLS with {}: {error}", link.remote)))?;

    link.session = Some(session);
    Ok(theirs)
}

async fn send(writer: &mut Writer, hello: &Hello) -> Result<(), TransportError> {
    writer.send(&hello.encode()).await
}

async fn receive(reader: &mut Reader, max: usize) -> Result<Hello, HandshakeFailure> {
    let frame = reader.frame(max).await?;
    // Discard the parser's error, which could quote a secret.
    serde_json::from_slice(frame.body()).map_err(|_| HandshakeFailure::Hello)
}

/// Role of the remote, as the handshake has shown it.
pub(crate) enum RemoteRole {
    /// Member, with its key and its admissions.
    Member(PublicKey, Vec<String>),
    /// Host that wants to join, with its key and the ID of its token.
    Applicant(PublicKey, Fingerprint, Applicant),
}

/// Encrypts a connection, and checks that both ends are members. The listener reveals nothing about
/// itself until it has checked the remote.
pub(crate) async fn authenticate(
    link: &mut EstablishedConnection,
    ours: &Credentials,
    direction: Direction,
) -> Result<RemoteRole, HandshakeFailure> {
    let key = encrypt(link, &ours.key, direction).await?;
    let remote = link.remote;
    let EstablishedConnection { reader, writer, .. } = link;

    let roster = &ours.roster;
    let hello =
        Hello::Member([roster.chain(ours.key.public()), roster.root_revocations()].concat());
    let mut root_revocations = Vec::new();
    let is_known = roster.member(key).is_some();
    let role = roster.hosts().get(&key).map(|host| host.role);

    let verdict = if role == Some(HostRole::Revoked) {
        if direction == Direction::Inbound {
            root_revocations = receive_root_revocations(reader, roster).await;
        }
        Err(AdmissionRefusal::Revoked)
    } else {
        if direction == Direction::Outbound {
            send(writer, &hello).await?;
        }
        match receive(reader, if is_known { MAX_BODY } else { MAX_FEATURES }).await? {
            Hello::Member(chain) => match roster.check(key, &chain) {
                // If this host signed the expired admission, treat the remote as an applicant: the
                // old admission takes the place of a join token.
                Err(AdmissionRefusal::Expired)
                    if direction == Direction::Inbound
                        && let Some((lease_server, token, host)) =
                            roster.expired_admission(key, &chain)
                        && lease_server == ours.key.public() =>
                {
                    return Ok(RemoteRole::Applicant(key, token, host));
                }
                checked => checked.map(|_| chain),
            },
            Hello::Joined(records) if is_known => {
                let why = AdmissionRefusal::Expired;
                return Err(HandshakeFailure::Refused {
                    remote,
                    why,
                    records,
                });
            }
            Hello::Join(secret, host) if direction == Direction::Inbound => {
                return Ok(RemoteRole::Applicant(key, secret.fingerprint(), host));
            }
            // Anybody can send a refusal, so it only counts if it comes from a known member.
            Hello::Refused(why, records) if is_known => {
                return Err(HandshakeFailure::Refused {
                    remote,
                    why,
                    records,
                });
            }
            _ => Err(AdmissionRefusal::NotMember),
        }
    };

    match verdict {
        Ok(chain) => {
            if direction == Direction::Inbound {
                send(writer, &hello).await?;
            }
            reader.authenticated().store(true, Ordering::Relaxed);
            Ok(RemoteRole::Member(key, chain))
        }
        Err(why) => {
            refuse(link, roster, key, why).await;
            Err(HandshakeFailure::Unwelcome(remote, why, root_revocations))
        }
    }
}

/// Reads the `Hello` of a revoked host, and returns only the records that the recovery key has
/// signed. Those can be trusted whoever sends them, and may show that the revocation is void.
async fn receive_root_revocations(reader: &mut Reader, roster: &Roster) -> Vec<String> {
    let Ok(Hello::Member(mut lines)) = receive(reader, MAX_FEATURES).await else {
        return Vec::new();
    };
    lines.retain(|line| SignaturePurpose::Roster.signer(line) == Some(roster.root()));
    lines
}

/// Tells the remote why it is refused, with the proof if it was revoked, and closes the connection.
async fn refuse(
    link: &mut EstablishedConnection,
    roster: &Roster,
    key: PublicKey,
    why: AdmissionRefusal,
) {
    let proof = roster.proof_of_revocation(key).map(|proof| proof.lines);
    #[expect(
        clippy::let_underscore_must_use,
        reason = "the refusal is the error to report"
    )]
    let _ = send(
        &mut link.writer,
        &Hello::Refused(why, proof.unwrap_or_default()),
    )
    .await;
    link.close_gracefully().await;
}

/// Connection to the issuer of a token, which has proved its key.
pub struct IssuerConnection(EstablishedConnection);

impl IssuerConnection {
    /// Checks that the host at the other end has issued the token. Nothing secret is sent.
    ///
    /// # Errors
    /// [`HandshakeFailure::Impostor`] if the host is not the issuer. Other errors if the connection
    /// or the handshake fails.
    pub async fn meet(
        stream: tokio::net::TcpStream,
        token: &JoinToken,
        key: &SecretKey,
    ) -> Result<Self, HandshakeFailure> {
        let mut link = EstablishedConnection::new(stream, super::establish::HEADER_TIMEOUT)?;
        let remote = link.remote;

        match exchange_headers(&mut link, KEYS..=KEYS, Direction::Outbound).await {
            Err(HandshakeFailure::Header(weave_mesh::handshake::HeaderError::Incompatible {
                ..
            })) => {}
            Err(error) => return Err(error),
            Ok(_) => {
                let theirs = encrypt(&mut link, key, Direction::Outbound).await?;
                if theirs.fingerprint() == token.issuer {
                    return Ok(Self(link));
                }
            }
        }

        Err(HandshakeFailure::Impostor(remote))
    }

    /// Uses the token, and returns the roster in which this host is a member.
    ///
    /// # Errors
    /// If the issuer refuses, the connection fails, or the answer is not a roster of the token's
    /// cluster with this host.
    pub async fn join(
        self,
        token: &JoinToken,
        key: &SecretKey,
        host: Applicant,
    ) -> Result<Roster, HandshakeFailure> {
        let EstablishedConnection {
            mut reader,
            mut writer,
            remote,
            ..
        } = self.0;

        reader.deadline = None;
        reader.authenticated().store(true, Ordering::Relaxed);
        send(&mut writer, &Hello::Join(token.proof(), host)).await?;

        match receive(&mut reader, MAX_BODY).await? {
            Hello::Refused(why, records) => Err(HandshakeFailure::Refused {
                remote,
                why,
                records,
            }),
            Hello::Joined(lines) => Roster::try_from(lines)
                .ok()
                .filter(|roster| {
                    roster.root().fingerprint() == token.cluster
                        && roster.member(key.public()).is_some()
                })
                .ok_or(HandshakeFailure::Hello),
            _ => Err(HandshakeFailure::Hello),
        }
    }
}

/// Decodes the first message of a peer, for `tests/fuzz/`. Takes any bytes, and must not panic.
#[doc(hidden)]
pub fn fuzz_hello(data: &[u8]) {
    drop(serde_json::from_slice::<Hello>(data));
}
