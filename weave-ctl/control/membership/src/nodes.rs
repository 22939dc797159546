//! Membership in Kubernetes, where the Node objects decide who belongs to the cluster (control.md
//! 5.6). The password is not enough, because a deleted node still knows it. Each node therefore has
//! its own key, and publishes the public half on its Node object.

use std::collections::BTreeSet;
use std::fmt;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};
use weave_types::address::IpNetwork;
use weave_types::name::PeerName;

use crate::roster::PublicKey;

/// Feature of the handshake with which a node proves its key (wire.md 2.5).
pub const FEATURE: &str = "NodeKey";

/// Peer name of a node with its key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct NodeIdentity {
    pub name: PeerName,
    pub key: PublicKey,
}

impl NodeIdentity {
    /// Parses `NAME KEY`.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let (name, key) = text.split_once(' ')?;
        Some(Self {
            name: name.parse().ok()?,
            key: key.parse().ok()?,
        })
    }
}

impl fmt::Display for NodeIdentity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.name, self.key)
    }
}

/// Peers that belong to a Kubernetes cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeList {
    /// Identities published on the Node objects. Cloned machines share a peer name until one of
    /// them picks a new one.
    pub identities: BTreeSet<NodeIdentity>,
    /// Addresses of the peers that have no key: nodes with Weave Net, and hosts outside Kubernetes.
    pub keyless: BTreeSet<IpNetwork>,
}

impl NodeList {
    /// Returns whether a node has this peer name.
    #[must_use]
    pub fn has_name(&self, name: PeerName) -> bool {
        let [first, last] = [0, u8::MAX].map(|byte| NodeIdentity {
            name,
            key: PublicKey::from_bytes([byte; 32]),
        });
        self.identities.range(first..=last).next().is_some()
    }

    /// Returns whether a node has this peer name and key.
    #[must_use]
    pub fn has_identity(&self, name: PeerName, key: Option<PublicKey>) -> bool {
        key.is_some_and(|key| self.identities.contains(&NodeIdentity { name, key }))
    }

    /// Returns whether a peer at this address needs no key.
    #[must_use]
    pub fn is_keyless(&self, address: IpAddr) -> bool {
        let address = address.to_canonical();
        self.keyless.iter().any(|network| network.contains(address))
    }

    /// Returns whether a peer that has proved `key` may have an encrypted session with this host.
    /// The peer's address may be unknown here, so a peer that is not a node is accepted whenever
    /// keyless peers are allowed at all. Its neighbours check its address.
    #[must_use]
    pub fn allows_session(&self, name: PeerName, key: Option<PublicKey>) -> bool {
        if self.has_name(name) {
            self.has_identity(name, key)
        } else {
            !self.keyless.is_empty()
        }
    }
}
