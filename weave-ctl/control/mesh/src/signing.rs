//! Signatures of records and unicasts in a cluster with host keys (wire.md 13.10). The mesh and its
//! channels say what is signed; `weave-membership` has the keys.

use std::fmt::Debug;

use serde::{Deserialize, Deserializer, Serialize, Serializer};
use weave_types::name::PeerName;

/// Ed25519 signature (RFC 8032). In JSON it is a text of hexadecimal digits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Signature(pub [u8; Self::SIZE]);

impl Signature {
    /// Length of a signature, in bytes.
    pub const SIZE: usize = 64;
}

impl Serialize for Signature {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&data_encoding::HEXLOWER.encode(&self.0))
    }
}

impl<'de> Deserialize<'de> for Signature {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;
        let bytes = data_encoding::HEXLOWER
            .decode(text.as_bytes())
            .ok()
            .and_then(|bytes| bytes.try_into().ok())
            .ok_or_else(|| serde::de::Error::custom("not a signature"))?;
        Ok(Self(bytes))
    }
}

/// Kind of data being signed. It is part of the signed message, so that a signature cannot be
/// reused for another kind.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SignedSubject {
    /// Record of the topology.
    Topology,
    /// Unicast that other peers relay.
    Unicast,
    /// DNS entry.
    Name,
    /// Record of a host's named networks.
    Networks,
    /// Record of a host's multicast groups.
    Multicast,
}

/// Access to this host's private key and to the public keys of the cluster's members.
pub trait MemberKeys: Debug + Send + Sync {
    /// Returns whether the cluster is *locked*, meaning that only signed records are accepted.
    /// Hosts start signing before the lock, so that locking causes no interruption.
    fn is_locked(&self) -> bool;
    /// Returns whether a member or an admin has this name.
    fn is_member(&self, peer: PeerName) -> bool;
    /// Returns whether an admin has this name.
    fn is_admin(&self, peer: PeerName) -> bool;
    /// Signs bytes with this host's key.
    fn sign(&self, subject: SignedSubject, bytes: &[u8]) -> Signature;
    /// Returns whether the member with this name has signed the bytes.
    fn is_signed_by(
        &self,
        peer: PeerName,
        subject: SignedSubject,
        bytes: &[u8],
        signature: &Signature,
    ) -> bool;

    /// Returns whether bytes are accepted as coming from a peer. Once the cluster is locked, that
    /// requires the peer's signature.
    fn accepts(
        &self,
        peer: PeerName,
        subject: SignedSubject,
        bytes: &[u8],
        signature: Option<&Signature>,
    ) -> bool {
        !self.is_locked()
            || signature.is_some_and(|signature| self.is_signed_by(peer, subject, bytes, signature))
    }
}
