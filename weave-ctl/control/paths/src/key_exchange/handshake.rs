//! One TLS handshake: authentication by host key or password, and the derivation of a session's
//! keys (wire.md 14.2).
//!
//! An `ExchangeHandshake` wraps one end of a rustls connection. Inside TLS each end sends one
//! `ExchangeGreeting`, with its parameters and its proofs of the password. The session's keys come
//! from the TLS exporter.

use std::io::{Read as _, Write as _};
use std::net::Ipv4Addr;
use std::sync::Arc;

use data_encoding::BASE64;
use rustls::crypto::CryptoProvider;
use rustls::{ClientConnection, Connection, NamedGroup, ServerConnection};
use serde::{Deserialize, Serialize};
use weave_membership::passwords::exchange_proof;
use weave_membership::roster::{Hex, SecretKey};
use weave_membership::tls;
use weave_mesh::crypto::{Password, SessionKey};
use weave_types::name::PeerName;

use super::{ExchangeCredentials, KeyAgreement, SessionParameters};
use crate::mtu::MIN_MTU;

/// Maximum length of one flight (the TLS records that one end sends in a row), in bytes of Base64.
pub(super) const MAX_RECORDS: usize = 2048;

/// Reason why an attempt has ended.
#[derive(Debug, thiserror::Error)]
pub(super) enum KeyExchangeFailure {
    #[error(transparent)]
    Tls(#[from] rustls::Error),
    #[error(transparent)]
    Buffer(#[from] std::io::Error),
    #[error("the peer's message is invalid")]
    Invalid,
    #[error("the hosts neither know each other's keys nor share a password")]
    Unauthenticated,
    #[error("no Node object has the peer's name and key")]
    NoNode,
}

/// The two ends of an exchange.
#[derive(Clone, Copy)]
pub(super) struct ExchangeNames {
    pub(super) own: PeerName,
    pub(super) peer: PeerName,
}

/// The only message of each end inside TLS, as JSON.
#[derive(Serialize, Deserialize)]
struct ExchangeGreeting {
    from: PeerName,
    to: PeerName,
    parameters: SessionParameters,
    /// Whether the sender's roster contains the receiver's key. If so, the sender needs no proof of
    /// a password.
    knows_key: bool,
    proofs: Vec<Hex<32>>,
}

impl ExchangeCredentials {
    /// Returns the key of the host or node, or else a throw-away key.
    fn key(&self) -> SecretKey {
        self.host
            .as_ref()
            .map(|host| &host.key)
            .or(self.node_key.as_ref())
            .cloned()
            .unwrap_or_else(SecretKey::generate)
    }

    /// Returns the accepted passwords, the current one first.
    fn passwords(&self) -> impl Iterator<Item = &Password> {
        self.passwords
            .iter()
            .flat_map(|both| std::iter::once(&both.current).chain(&both.previous))
    }
}

/// Returns the crypto provider, limited to X25519. That is the cheapest group, and a single one
/// never needs a further round trip.
fn provider() -> CryptoProvider {
    let mut provider = tls::provider();
    provider
        .kx_groups
        .retain(|group| group.name() == NamedGroup::X25519);
    provider
}

/// One end of a handshake. Its methods take and return flights of TLS records. They leave secrets
/// on the stack, which the caller has to wipe.
pub(super) struct ExchangeHandshake {
    names: ExchangeNames,
    /// On the heap, because each move would leave a copy of its secrets behind.
    tls: Box<Connection>,
}

impl ExchangeHandshake {
    /// Starts a handshake as the initiator. Also returns the records of the `hello` message.
    pub(super) fn initiate(
        names: ExchangeNames,
        credentials: &ExchangeCredentials,
    ) -> Result<(Self, String), KeyExchangeFailure> {
        let config = tls::client_config(&credentials.key(), provider())?;
        // Use an IP address as the server name, so that TLS sends no SNI.
        let client = ClientConnection::new(Arc::new(config), Ipv4Addr::UNSPECIFIED.into())?;
        let mut handshake = Self {
            names,
            tls: Box::new(client.into()),
        };

        let hello = handshake.take_records()?;
        Ok((handshake, hello))
    }

    /// Starts a handshake as the responder. Also returns the records of the `reply` message.
    pub(super) fn respond(
        names: ExchangeNames,
        credentials: &ExchangeCredentials,
        hello: &str,
    ) -> Result<(Self, String), KeyExchangeFailure> {
        let config = tls::server_config(&credentials.key(), provider())?;
        let server = ServerConnection::new(Arc::new(config))?;
        let mut handshake = Self {
            names,
            tls: Box::new(server.into()),
        };

        handshake.receive(hello)?;
        let reply = handshake.take_records()?;
        Ok((handshake, reply))
    }

    /// Processes the responder's `reply`, and returns the records of the `proof` message.
    pub(super) fn prove(
        &mut self,
        credentials: &ExchangeCredentials,
        ours: SessionParameters,
        reply: &str,
    ) -> Result<String, KeyExchangeFailure> {
        self.receive(reply)?;
        self.greet(credentials, ours, credentials.passwords())
    }

    /// Authenticates the initiator, and returns the records of the `accept` message. That message
    /// only proves a password that the initiator has proved first.
    pub(super) fn accept(
        &mut self,
        credentials: &ExchangeCredentials,
        ours: SessionParameters,
        proof: &str,
    ) -> Result<(KeyAgreement, String), KeyExchangeFailure> {
        let (theirs, password) = self.authenticate(credentials, proof)?;
        let accept = self.greet(credentials, ours, password.into_iter())?;
        Ok((self.agreement(theirs)?, accept))
    }

    /// Authenticates the responder.
    pub(super) fn finish(
        &mut self,
        credentials: &ExchangeCredentials,
        accept: &str,
    ) -> Result<KeyAgreement, KeyExchangeFailure> {
        let (theirs, _) = self.authenticate(credentials, accept)?;
        self.agreement(theirs)
    }

    /// Passes records to TLS. Returns their application data.
    fn receive(&mut self, records: &str) -> Result<Vec<u8>, KeyExchangeFailure> {
        if records.len() > MAX_RECORDS {
            return Err(KeyExchangeFailure::Invalid);
        }

        let records = BASE64
            .decode(records.as_bytes())
            .map_err(|_| KeyExchangeFailure::Invalid)?;
        // The TLS buffer is larger than any flight, so one read must consume all records.
        if self.tls.read_tls(&mut records.as_slice())? != records.len() {
            return Err(KeyExchangeFailure::Invalid);
        }

        let state = self.tls.process_new_packets()?;
        let mut data = vec![0; state.plaintext_bytes_to_read()];
        self.tls.reader().read_exact(&mut data)?;
        Ok(data)
    }

    fn take_records(&mut self) -> Result<String, KeyExchangeFailure> {
        let mut records = Vec::<u8>::new();
        while self.tls.wants_write() {
            self.tls.write_tls(&mut records)?;
        }
        Ok(BASE64.encode(&records))
    }

    /// Returns whether the peer has presented the key of the member with its name.
    fn knows_key(&self, credentials: &ExchangeCredentials) -> bool {
        let both = credentials.host.as_ref().zip(tls::peer_key(&self.tls));
        let member = both.and_then(|(host, key)| host.roster.member(key));
        member.is_some_and(|member| member.name == self.names.peer)
    }

    fn greet<'a>(
        &mut self,
        credentials: &ExchangeCredentials,
        parameters: SessionParameters,
        passwords: impl Iterator<Item = &'a Password>,
    ) -> Result<String, KeyExchangeFailure> {
        let ExchangeNames { own, peer } = self.names;
        let binding: [u8; 32] = self.export("password", [own, peer])?;
        let greeting = ExchangeGreeting {
            from: own,
            to: peer,
            parameters,
            knows_key: self.knows_key(credentials),
            proofs: passwords
                .map(|password| exchange_proof(password, &binding))
                .collect(),
        };

        let text = serde_json::to_vec(&greeting).map_err(|_| KeyExchangeFailure::Invalid)?;
        self.tls.writer().write_all(&text)?;
        self.take_records()
    }

    /// Checks the peer's greeting. Returns its parameters, and the password that it has proved.
    fn authenticate<'a>(
        &mut self,
        credentials: &'a ExchangeCredentials,
        records: &str,
    ) -> Result<(SessionParameters, Option<&'a Password>), KeyExchangeFailure> {
        let ExchangeNames { own, peer } = self.names;
        let text = self.receive(records)?;
        let greeting: ExchangeGreeting =
            serde_json::from_slice(&text).map_err(|_| KeyExchangeFailure::Invalid)?;

        // Reject equal names, which would let an attacker reflect this host's own proof back to it.
        let has_names = greeting.from == peer && greeting.to == own && own != peer;
        if !has_names || greeting.proofs.len() > 2 || u32::from(greeting.parameters.mtu) < MIN_MTU {
            return Err(KeyExchangeFailure::Invalid);
        }

        // The comparison need not take constant time, because each binding is only tried once.
        let binding: [u8; 32] = self.export("password", [peer, own])?;
        let password = credentials.passwords().find(|password| {
            greeting
                .proofs
                .contains(&exchange_proof(password, &binding))
        });

        // Authenticate by host keys only if both ends know the other's key. Otherwise the responder
        // could accept a session that the initiator then refuses.
        let has_keys = greeting.knows_key && self.knows_key(credentials);
        if password.is_none() && !has_keys {
            return Err(KeyExchangeFailure::Unauthenticated);
        }

        if let Some(nodes) = &credentials.nodes
            && !nodes.allows_session(peer, tls::peer_key(&self.tls))
        {
            return Err(KeyExchangeFailure::NoNode);
        }

        Ok((greeting.parameters, password))
    }

    /// Derives bytes that are bound to this handshake, and to the names in this order (RFC 8446
    /// section 7.5).
    fn export<const N: usize>(
        &self,
        purpose: &str,
        names: [PeerName; 2],
    ) -> Result<[u8; N], KeyExchangeFailure> {
        let label = format!("EXPORTER-weave-{purpose}");
        let context = names.map(PeerName::to_bytes);
        Ok(self.tls.export_keying_material(
            [0_u8; N],
            label.as_bytes(),
            Some(context.as_flattened()),
        )?)
    }

    fn session_id(&self, from: PeerName, to: PeerName) -> Result<PeerName, KeyExchangeFailure> {
        let mut id: [u8; 6] = self.export("session", [from, to])?;
        // Clear the top bit, so that a session ID is never mistaken for the SPI of an ESP packet.
        id[0] &= 0x7f;
        PeerName::from_bytes(&id).ok_or(KeyExchangeFailure::Invalid)
    }

    fn agreement(&self, theirs: SessionParameters) -> Result<KeyAgreement, KeyExchangeFailure> {
        let ExchangeNames { own, peer } = self.names;
        let is_initiator = matches!(*self.tls, Connection::Client(_));
        let names = if is_initiator {
            [own, peer]
        } else {
            [peer, own]
        };

        Ok(KeyAgreement {
            is_initiator,
            theirs,
            sleeve_key: SessionKey::new(self.export("sleeve", names)?),
            esp_secret: SessionKey::new(self.export("esp", names)?),
            session_ids: (self.session_id(own, peer)?, self.session_id(peer, own)?),
            tag: u32::from_be_bytes(self.export("tag", names)?),
        })
    }
}
