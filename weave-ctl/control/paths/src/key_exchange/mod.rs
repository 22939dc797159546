//! Key exchange between two weave peers, using TLS 1.3 over a channel that may lose, repeat and
//! reorder messages (wire.md 14.2). Each message is a `Flight`: the TLS records that one end sends
//! in a row. `KeyExchange` is the state machine for one peer, and does no I/O.
//!
//! Random bytes come from the operating system. They affect neither the sequence of steps nor the
//! length of any message, so simulations remain deterministic.
//!
//! # States
//! As the *initiator*, a host has sent `hello`, has sent `proof`, or pauses after a failure. As the
//! *responder*, it has sent `reply`. Only the host with the higher name can be in both roles at
//! once. It keeps its own attempt until the peer's has succeeded, because the peer's `hello` may be
//! stale.
//!
//! # Invariants
//! - An attempt gives each end at most one agreement, the responder first.
//! - An initiator repeats its flight, and begins again only after a failure, so slow round trips
//!   cause no livelock.
//! - No secret outlives its attempt.

mod handshake;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use weave_membership::nodes::NodeList;
use weave_membership::passwords::Passwords;
use weave_membership::roster::{self, Hex, SecretKey};
use weave_mesh::crypto::SessionKey;
use weave_mesh::secrets::{fresh, with_wiped_tls_stack};
use weave_types::Now;
use weave_types::name::PeerName;

use self::handshake::{ExchangeHandshake, ExchangeNames, KeyExchangeFailure};

/// Time after which the initiator first repeats a flight. It doubles with each repetition.
const FIRST_RETRY: Duration = Duration::from_millis(250);
/// Longest interval between retransmissions. The responder always retransmits at this interval, to
/// learn whether the initiator is still there.
const MAX_RETRY: Duration = Duration::from_secs(4);
/// Time after the latest `hello` at which a responder gives up.
const RESPONDER_TIMEOUT: Duration = Duration::from_secs(60);
/// Minimum interval between the handshakes that a peer can cause.
const HANDSHAKE_INTERVAL: Duration = Duration::from_millis(100);

/// Credentials with which this host authenticates itself and its peers. The default value rejects
/// every peer.
#[derive(Clone, Default)]
pub struct ExchangeCredentials {
    /// `None` once the roster is locked.
    passwords: Option<Passwords>,
    host: Option<Arc<roster::Credentials>>,
    /// Key of a Kubernetes node.
    node_key: Option<SecretKey>,
    /// Nodes of the Kubernetes cluster, once they are known.
    nodes: Option<Arc<NodeList>>,
}

impl ExchangeCredentials {
    /// Creates the credentials of a host from its passwords, and from its key and roster.
    #[must_use]
    pub fn new(passwords: Option<Passwords>, host: Option<Arc<roster::Credentials>>) -> Self {
        let mut credentials = Self {
            passwords,
            host,
            ..Self::default()
        };
        if credentials.has_host_keys() {
            credentials.passwords = None;
        }
        credentials
    }

    /// Adds this Kubernetes node's key and the list of nodes. Peers must then be on that list, in
    /// addition to knowing the password.
    #[must_use]
    pub fn with_nodes(self, key: SecretKey, nodes: Option<Arc<NodeList>>) -> Self {
        Self {
            node_key: Some(key),
            nodes,
            ..self
        }
    }

    /// Returns whether the roster is locked, so that only host keys authenticate peers.
    #[must_use]
    pub fn has_host_keys(&self) -> bool {
        self.host.as_ref().is_some_and(|host| host.is_locked())
    }
}

/// Message of the key exchange.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Flight {
    /// Random ID, chosen by the initiator.
    attempt: Hex<8>,
    kind: FlightKind,
    /// TLS records, in Base64.
    records: String,
}

impl Flight {
    /// Returns another flight of the same attempt.
    fn next(&self, kind: FlightKind, records: String) -> Self {
        Self {
            attempt: self.attempt,
            kind,
            records,
        }
    }

    fn abort(&self) -> Vec<KeyExchangeStep> {
        vec![KeyExchangeStep::Send(
            self.next(FlightKind::Abort, String::new()),
        )]
    }
}

/// The four flights of a handshake, in order, and the message that aborts it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum FlightKind {
    Hello,
    Reply,
    Proof,
    Accept,
    /// The sender's side of the attempt has failed, or the sender does not know the attempt.
    Abort,
}

/// Properties of one end, which it sends inside TLS.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct SessionParameters {
    /// UID of the daemon.
    pub uid: u64,
    /// Whether the processor has instructions for AES.
    pub aes: bool,
    /// Overlay MTU, in bytes.
    pub mtu: u16,
    /// Port of the mesh and of sleeve.
    pub port: u16,
    pub has_fast_path: bool,
    pub has_sleeve: bool,
}

/// Result of a key exchange.
pub(crate) struct KeyAgreement {
    pub(crate) is_initiator: bool,
    pub(crate) theirs: SessionParameters,
    pub(crate) sleeve_key: SessionKey,
    pub(crate) esp_secret: SessionKey,
    /// Session IDs for outgoing and incoming packets, in that order. The top bit of each is clear,
    /// which distinguishes the packets from ESP.
    pub(crate) session_ids: (PeerName, PeerName),
    /// Number by which both ends know the session.
    pub(crate) tag: u32,
}

/// Action that the caller must carry out, in order.
pub(crate) enum KeyExchangeStep {
    Send(Flight),
    Agreed(KeyAgreement),
}

/// One end of a handshake in progress, with its latest flight.
struct HandshakeAttempt {
    handshake: ExchangeHandshake,
    sent: Flight,
}

struct Initiator {
    /// `None` after a failure.
    attempt: Option<HandshakeAttempt>,
    retry_at: Now,
    interval: Duration,
}

struct Responder {
    attempt: HandshakeAttempt,
    retry_at: Now,
    expires_at: Now,
}

/// Key exchanges with one peer.
pub(crate) struct KeyExchange {
    names: ExchangeNames,
    initiator: Option<Initiator>,
    responder: Option<Responder>,
    /// Final flight of the latest attempt that this host has accepted. It is kept for
    /// retransmission, in case it was lost.
    accepted: Option<Flight>,
    /// Earliest time at which a `hello` causes another handshake.
    next_handshake: Now,
}

impl KeyExchange {
    pub(crate) fn new(own: PeerName, peer: PeerName) -> Self {
        Self {
            names: ExchangeNames { own, peer },
            initiator: None,
            responder: None,
            accepted: None,
            next_handshake: Now::ZERO,
        }
    }

    /// Returns whether an exchange is in progress. An exchange that the peer has started may end
    /// without an agreement.
    pub(crate) fn is_running(&self) -> bool {
        self.initiator.is_some() || self.responder.is_some()
    }

    /// Returns whether an exchange that the peer has begun is in progress.
    pub(crate) fn is_responding(&self) -> bool {
        self.responder.is_some()
    }

    /// Returns the time at which [`Self::tick`] has to be called.
    pub(crate) fn next_deadline(&self) -> Option<Now> {
        let initiator = self.initiator.iter().map(|initiator| initiator.retry_at);
        let responder = self.responder.iter().map(|responder| responder.retry_at);
        initiator.chain(responder).min()
    }

    /// Begins an exchange, unless one is running.
    pub(crate) fn start(
        &mut self,
        now: Now,
        credentials: &ExchangeCredentials,
    ) -> Vec<KeyExchangeStep> {
        if self.is_running() {
            return Vec::new();
        }

        self.initiator = Some(Initiator {
            attempt: None,
            retry_at: now,
            interval: FIRST_RETRY,
        });
        self.tick(now, credentials)
    }

    /// Handles expired timers.
    pub(crate) fn tick(
        &mut self,
        now: Now,
        credentials: &ExchangeCredentials,
    ) -> Vec<KeyExchangeStep> {
        let mut steps = Vec::new();
        if let Some(initiator) = &mut self.initiator
            && initiator.retry_at <= now
        {
            initiator.retry_at = now + initiator.interval;
            initiator.interval = MAX_RETRY.min(initiator.interval * 2);
            steps.extend(self.initiate(credentials));
        }

        self.responder
            .take_if(|responder| responder.expires_at <= now);
        if let Some(responder) = &mut self.responder
            && responder.retry_at <= now
        {
            responder.retry_at = now + MAX_RETRY;
            steps.push(KeyExchangeStep::Send(responder.attempt.sent.clone()));
        }

        steps
    }

    /// Handles a flight of the peer.
    pub(crate) fn on_flight(
        &mut self,
        now: Now,
        credentials: &ExchangeCredentials,
        ours: SessionParameters,
        flight: Flight,
    ) -> Vec<KeyExchangeStep> {
        let result = with_wiped_tls_stack(|| match flight.kind {
            FlightKind::Hello => self.on_hello(now, credentials, &flight),
            FlightKind::Reply => self.on_reply(credentials, ours, &flight),
            FlightKind::Proof => self.on_proof(credentials, ours, &flight),
            FlightKind::Accept => self.on_accept(credentials, &flight),
            FlightKind::Abort => {
                self.abandon(&flight);
                Ok(Vec::new())
            }
        });

        match result {
            Ok(steps) => steps,
            Err(error) => {
                tracing::debug!(peer = %self.names.peer, %error, "a key exchange has failed");
                self.abandon(&flight);
                flight.abort()
            }
        }
    }

    /// Repeats the initiator's flight, or begins its next attempt.
    fn initiate(&mut self, credentials: &ExchangeCredentials) -> Option<KeyExchangeStep> {
        let names = self.names;
        let initiator = self.initiator.as_mut()?;

        if initiator.attempt.is_none() {
            match with_wiped_tls_stack(|| ExchangeHandshake::initiate(names, credentials)) {
                Ok((handshake, records)) => {
                    let sent = Flight {
                        attempt: Hex(fresh()),
                        kind: FlightKind::Hello,
                        records,
                    };
                    initiator.attempt = Some(HandshakeAttempt { handshake, sent });
                }
                Err(error) => {
                    tracing::warn!(peer = %names.peer, %error, "cannot begin a key exchange")
                }
            }
        }

        Some(KeyExchangeStep::Send(
            initiator.attempt.as_ref()?.sent.clone(),
        ))
    }

    /// Returns this host's own attempt, if the flight belongs to it.
    fn initiated(&mut self, flight: &Flight) -> Option<&mut HandshakeAttempt> {
        let attempt = self.initiator.as_mut()?.attempt.as_mut();
        attempt.filter(|attempt| attempt.sent.attempt == flight.attempt)
    }

    /// Drops the attempt to which a flight belongs.
    fn abandon(&mut self, flight: &Flight) {
        if let Some(initiator) = &mut self.initiator {
            initiator
                .attempt
                .take_if(|attempt| attempt.sent.attempt == flight.attempt);
        }
        self.responder
            .take_if(|responder| responder.attempt.sent.attempt == flight.attempt);
    }

    fn on_hello(
        &mut self,
        now: Now,
        credentials: &ExchangeCredentials,
        hello: &Flight,
    ) -> Result<Vec<KeyExchangeStep>, KeyExchangeFailure> {
        if let Some(responder) = &mut self.responder
            && responder.attempt.sent.attempt == hello.attempt
        {
            responder.expires_at = now + RESPONDER_TIMEOUT;
            return Ok(vec![KeyExchangeStep::Send(responder.attempt.sent.clone())]);
        }

        let is_accepted = self
            .accepted
            .as_ref()
            .is_some_and(|accept| accept.attempt == hello.attempt);
        if is_accepted || now < self.next_handshake {
            return Ok(Vec::new());
        }

        self.next_handshake = now + HANDSHAKE_INTERVAL;
        if self.initiator.is_some() && self.names.own < self.names.peer {
            // Both ends have started an attempt, and this host wins because it has the lower name.
            // Resend its flight, which the peer may have missed.
            return Ok(self.initiate(credentials).into_iter().collect());
        }

        let (handshake, records) =
            ExchangeHandshake::respond(self.names, credentials, &hello.records)?;
        let reply = hello.next(FlightKind::Reply, records);
        self.responder = Some(Responder {
            attempt: HandshakeAttempt {
                handshake,
                sent: reply.clone(),
            },
            retry_at: now + MAX_RETRY,
            expires_at: now + RESPONDER_TIMEOUT,
        });
        Ok(vec![KeyExchangeStep::Send(reply)])
    }

    fn on_reply(
        &mut self,
        credentials: &ExchangeCredentials,
        ours: SessionParameters,
        reply: &Flight,
    ) -> Result<Vec<KeyExchangeStep>, KeyExchangeFailure> {
        let Some(attempt) = self.initiated(reply) else {
            return Ok(reply.abort());
        };
        if attempt.sent.kind != FlightKind::Hello {
            return Ok(Vec::new());
        }

        let records = attempt.handshake.prove(credentials, ours, &reply.records)?;
        attempt.sent = reply.next(FlightKind::Proof, records);
        Ok(vec![KeyExchangeStep::Send(attempt.sent.clone())])
    }

    fn on_proof(
        &mut self,
        credentials: &ExchangeCredentials,
        ours: SessionParameters,
        proof: &Flight,
    ) -> Result<Vec<KeyExchangeStep>, KeyExchangeFailure> {
        if let Some(accept) = &self.accepted
            && accept.attempt == proof.attempt
        {
            return Ok(vec![KeyExchangeStep::Send(accept.clone())]);
        }

        let responder = self
            .responder
            .take_if(|responder| responder.attempt.sent.attempt == proof.attempt);
        let Some(Responder { mut attempt, .. }) = responder else {
            return Ok(proof.abort());
        };

        let (agreement, records) = attempt
            .handshake
            .accept(credentials, ours, &proof.records)?;
        let accept = proof.next(FlightKind::Accept, records);

        self.accepted = Some(accept.clone());
        self.initiator = None;
        Ok(vec![
            KeyExchangeStep::Agreed(agreement),
            KeyExchangeStep::Send(accept),
        ])
    }

    fn on_accept(
        &mut self,
        credentials: &ExchangeCredentials,
        accept: &Flight,
    ) -> Result<Vec<KeyExchangeStep>, KeyExchangeFailure> {
        let Some(attempt) = self
            .initiated(accept)
            .filter(|attempt| attempt.sent.kind == FlightKind::Proof)
        else {
            return Ok(Vec::new());
        };

        let agreement = attempt.handshake.finish(credentials, &accept.records)?;
        self.initiator = None;
        Ok(vec![KeyExchangeStep::Agreed(agreement)])
    }
}
