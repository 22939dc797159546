//! Session with an indirect peer: a key that no relay knows, and the connection of sleeve that uses it (wire.md 14.2).

use std::net::{Ipv4Addr, Ipv6Addr};

use weave_membership::roster::Hex;
use weave_mesh::ConnId;
use weave_mesh::crypto::{KeyPair, Password, SessionKey};
use weave_types::name::PeerName;

use super::direct::ValidatedPath;
use super::message::{Public, SessionParams};
use crate::mtu::MIN_MTU;
use crate::sleeve::headers::Headers;
use crate::sleeve::{self, Limits, PathState, SleeveConnection, Transport};

/// UDP payload that fits every path that carries IPv6, in bytes.
const MTU_LIMITED_PAYLOAD: u16 = 1232;

/// This host's part in the key exchange.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Role {
    /// It has sent the offer.
    Offerer,
    /// It has answered the peer's offer.
    Answerer,
}

pub(super) struct Session {
    pub(super) conn: ConnId,
    pub(super) ours: SessionParams,
    pub(super) theirs: SessionParams,
}

/// Returns the session ID, which replaces the sender's name in the packets of one direction.
fn session_id(from: Public, to: Public) -> Option<PeerName> {
    let mut hash = Hex::<6>::hash_of(&[from.0, to.0].concat()).0;
    // No session ID may look like ESP.
    hash[0] &= 0x7f;
    PeerName::from_bytes(&hash)
}

impl Session {
    /// Derives the key. `pair` is that of [`Self::ours`]. Returns `None` if the peer's parameters are unusable.
    pub(super) fn connection(
        &self,
        remote: PeerName,
        pair: &KeyPair,
        role: Role,
    ) -> Option<SleeveConnection> {
        let Self { conn, ours, theirs } = *self;
        if u32::from(theirs.mtu) < MIN_MTU {
            return None;
        }
        // Whoever can send gossip knows the password, so it would add nothing.
        let key = SessionKey::derive(pair, theirs.key.0, &Password::default()).ok()?;
        Some(SleeveConnection {
            conn,
            remote,
            session: Some(sleeve::Session {
                key,
                outbound: role == Role::Offerer,
                aes_gcm: ours.aes && theirs.aes,
            }),
            session_ids: Some((
                session_id(ours.key, theirs.key)?,
                session_id(theirs.key, ours.key)?,
            )),
            strict_source: true,
            ecn: true,
        })
    }

    /// Returns the overlay MTU of the pair, in bytes.
    pub(super) fn mtu(&self) -> u16 {
        self.ours.mtu.min(self.theirs.mtu)
    }

    /// Returns what sleeve's threads need. Containers have the same MTU on every transport.
    pub(super) fn state(&self, path: Option<ValidatedPath>) -> PathState {
        let headers = Headers {
            ipv6: path.is_some_and(|path| path.address.is_ipv6()),
            sealed: true,
        };
        let full = self
            .mtu()
            .saturating_add(headers.mtu_overhead() - headers.ip_udp());
        let (transport, max_payload) = match path {
            Some(path) if path.carries_full_size => (Transport::Udp, full),
            Some(_) => (Transport::MtuLimited, full.min(MTU_LIMITED_PAYLOAD)),
            None => (Transport::Relay, full),
        };
        PathState {
            local: if headers.ipv6 {
                Ipv6Addr::UNSPECIFIED.into()
            } else {
                Ipv4Addr::UNSPECIFIED.into()
            },
            remote: path.map(|path| path.address),
            limits: Limits {
                mtu: self.mtu(),
                max_payload,
                fragmentation: false,
            },
            transport,
        }
    }
}
