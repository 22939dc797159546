//! One TLS handshake: authentication by host key or password, and the derivation of a session's keys (wire.md 14.2).
//!
//! A `Handshake` wraps one end of a rustls connection. Inside TLS each end sends one `Greeting`, with its parameters and its proofs
//! of the password. The session's keys come from the TLS exporter.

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

use super::{Agreement, Credentials, Parameters};
use crate::mtu::MIN_MTU;

/// Maximum length of the records of a flight in Base64, in bytes.
pub(super) const MAX_RECORDS: usize = 2048;

/// Reason why an attempt has ended.
#[derive(Debug, thiserror::Error)]
pub(super) enum Failure {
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
pub(super) struct Names {
    pub(super) own: PeerName,
    pub(super) peer: PeerName,
}

/// The only message of each end inside TLS, as JSON.
#[derive(Serialize, Deserialize)]
struct Greeting {
    from: PeerName,
    to: PeerName,
    parameters: Parameters,
    /// Whether the sender's roster has the receiver's key, so that it needs no proof of a password.
    knows_key: bool,
    proofs: Vec<Hex<32>>,
}

impl Credentials {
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

/// Returns the crypto provider, limited to X25519. That is the cheapest group, and a single one never needs a further round trip.
fn provider() -> CryptoProvider {
    let mut provider = tls::provider();
    provider
        .kx_groups
        .retain(|group| group.name() == NamedGroup::X25519);
    provider
}

/// One end of a handshake. Its methods take and return the records of flights, and leave secrets on the stack.
pub(super) struct Handshake {
    names: Names,
    /// On the heap, because each move would leave a copy of its secrets behind.
    tls: Box<Connection>,
}

impl Handshake {
    /// Begins as the initiator. Returns `hello`.
    pub(super) fn initiate(
        names: Names,
        credentials: &Credentials,
    ) -> Result<(Self, String), Failure> {
        let config = tls::client_config(&credentials.key(), provider())?;
        // TLS sends no server name that is an address.
        let client = ClientConnection::new(Arc::new(config), Ipv4Addr::UNSPECIFIED.into())?;
        let mut handshake = Self {
            names,
            tls: Box::new(client.into()),
        };

        let hello = handshake.take_records()?;
        Ok((handshake, hello))
    }

    /// Begins as the responder. Returns `reply`.
    pub(super) fn respond(
        names: Names,
        credentials: &Credentials,
        hello: &str,
    ) -> Result<(Self, String), Failure> {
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

    /// Returns the initiator's `proof`.
    pub(super) fn prove(
        &mut self,
        credentials: &Credentials,
        ours: Parameters,
        reply: &str,
    ) -> Result<String, Failure> {
        self.receive(reply)?;
        self.greet(credentials, ours, credentials.passwords())
    }

    /// Authenticates the initiator. Returns `accept`, which proves no password that the initiator has not proved.
    pub(super) fn accept(
        &mut self,
        credentials: &Credentials,
        ours: Parameters,
        proof: &str,
    ) -> Result<(Agreement, String), Failure> {
        let (theirs, password) = self.authenticate(credentials, proof)?;
        let accept = self.greet(credentials, ours, password.into_iter())?;
        Ok((self.agreement(theirs)?, accept))
    }

    /// Authenticates the responder.
    pub(super) fn finish(
        &mut self,
        credentials: &Credentials,
        accept: &str,
    ) -> Result<Agreement, Failure> {
        let (theirs, _) = self.authenticate(credentials, accept)?;
        self.agreement(theirs)
    }

    /// Passes records to TLS. Returns their application data.
    fn receive(&mut self, records: &str) -> Result<Vec<u8>, Failure> {
        if records.len() > MAX_RECORDS {
            return Err(Failure::Invalid);
        }

        let records = BASE64
            .decode(records.as_bytes())
            .map_err(|_| Failure::Invalid)?;
        // The TLS buffer is larger than any flight, so one read must consume all records.
        if self.tls.read_tls(&mut records.as_slice())? != records.len() {
            return Err(Failure::Invalid);
        }

        let state = self.tls.process_new_packets()?;
        let mut data = vec![0; state.plaintext_bytes_to_read()];
        self.tls.reader().read_exact(&mut data)?;
        Ok(data)
    }

    fn take_records(&mut self) -> Result<String, Failure> {
        let mut records = Vec::<u8>::new();
        while self.tls.wants_write() {
            self.tls.write_tls(&mut records)?;
        }
        Ok(BASE64.encode(&records))
    }

    /// Returns whether the peer has presented the key of the member with its name.
    fn knows_key(&self, credentials: &Credentials) -> bool {
        let both = credentials.host.as_ref().zip(tls::peer_key(&self.tls));
        let member = both.and_then(|(host, key)| host.roster.member(key));
        member.is_some_and(|member| member.name == self.names.peer)
    }

    fn greet<'a>(
        &mut self,
        credentials: &Credentials,
        parameters: Parameters,
        passwords: impl Iterator<Item = &'a Password>,
    ) -> Result<String, Failure> {
        let Names { own, peer } = self.names;
        let binding: [u8; 32] = self.export("password", [own, peer])?;
        let greeting = Greeting {
            from: own,
            to: peer,
            parameters,
            knows_key: self.knows_key(credentials),
            proofs: passwords
                .map(|password| exchange_proof(password, &binding))
                .collect(),
        };

        let text = serde_json::to_vec(&greeting).unwrap_or_default();
        self.tls.writer().write_all(&text)?;
        self.take_records()
    }

    /// Checks the peer's greeting. Returns its parameters, and the password that it has proved.
    fn authenticate<'a>(
        &mut self,
        credentials: &'a Credentials,
        records: &str,
    ) -> Result<(Parameters, Option<&'a Password>), Failure> {
        let Names { own, peer } = self.names;
        let text = self.receive(records)?;
        let greeting: Greeting = serde_json::from_slice(&text).map_err(|_| Failure::Invalid)?;

        // With equal names, a proof could be reflected.
        let has_names = greeting.from == peer && greeting.to == own && own != peer;
        if !has_names || greeting.proofs.len() > 2 || u32::from(greeting.parameters.mtu) < MIN_MTU {
            return Err(Failure::Invalid);
        }

        // A binding is tried only once, so the time of the comparison gives nothing away.
        let binding: [u8; 32] = self.export("password", [peer, own])?;
        let password = credentials.passwords().find(|password| {
            greeting
                .proofs
                .contains(&exchange_proof(password, &binding))
        });

        // Keys count only if both ends know them: a responder must not agree to what the initiator will refuse.
        let has_keys = greeting.knows_key && self.knows_key(credentials);
        if password.is_none() && !has_keys {
            return Err(Failure::Unauthenticated);
        }

        if let Some(nodes) = &credentials.nodes
            && !nodes.allows_session(peer, tls::peer_key(&self.tls))
        {
            return Err(Failure::NoNode);
        }

        Ok((greeting.parameters, password))
    }

    /// Derives bytes that are bound to this handshake, and to the names in this order (RFC 8446 section 7.5).
    fn export<const N: usize>(
        &self,
        purpose: &str,
        names: [PeerName; 2],
    ) -> Result<[u8; N], Failure> {
        let label = format!("EXPORTER-weave-{purpose}");
        let context = names.map(PeerName::to_bytes);
        Ok(self.tls.export_keying_material(
            [0_u8; N],
            label.as_bytes(),
            Some(context.as_flattened()),
        )?)
    }

    fn session_id(&self, from: PeerName, to: PeerName) -> Result<PeerName, Failure> {
        let mut id: [u8; 6] = self.export("session", [from, to])?;
        // No session ID may look like ESP.
        id[0] &= 0x7f;
        PeerName::from_bytes(&id).ok_or(Failure::Invalid)
    }

    fn agreement(&self, theirs: Parameters) -> Result<Agreement, Failure> {
        let Names { own, peer } = self.names;
        let is_initiator = matches!(*self.tls, Connection::Client(_));
        let names = if is_initiator {
            [own, peer]
        } else {
            [peer, own]
        };

        Ok(Agreement {
            is_initiator,
            theirs,
            sleeve_key: SessionKey::new(self.export("sleeve", names)?),
            esp_secret: SessionKey::new(self.export("esp", names)?),
            session_ids: (self.session_id(own, peer)?, self.session_id(peer, own)?),
            tag: u32::from_be_bytes(self.export("tag", names)?),
        })
    }
}
