//! The members of a cluster with host keys, by peer name. Other parts of the control plane ask here
//! who has signed a record, and what that host may do.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use weave_mesh::signing::{MemberKeys, Signature, SignedSubject};
use weave_types::name::PeerName;

use crate::roster::{Credentials, HostRole, PublicKey, Roster, RosterHost};

/// Credentials of this host, with an index of the members.
#[derive(Debug)]
pub struct Members {
    credentials: Arc<Credentials>,
    /// Keys of the members by peer name. A name can have several keys if two admins admitted hosts
    /// with that name at the same time.
    keys: BTreeMap<PeerName, Vec<PublicKey>>,
    /// Result of [`Self::get`] for each of these names.
    hosts: BTreeMap<PeerName, RosterHost>,
    /// Names of the hosts that were revoked, or whose admission is void.
    evicted: BTreeSet<PeerName>,
}

impl Members {
    /// Builds the index.
    #[must_use]
    pub fn new(credentials: Arc<Credentials>) -> Self {
        let mut keys = BTreeMap::<_, Vec<_>>::new();
        for (key, host) in credentials.roster.hosts() {
            if host.is_member() {
                keys.entry(host.name).or_default().push(*key);
            }
        }

        let hosts = keys.iter().filter_map(|(name, keys)| {
            let hosts = keys
                .iter()
                .filter_map(|key| credentials.roster.member(*key));
            let weakest =
                hosts.min_by_key(|host| (!host.has_scope(), host.role == HostRole::Admin));
            Some((*name, weakest?.clone()))
        });
        let hosts = hosts.collect();

        let evicted = credentials.roster.evicted();
        Self {
            credentials,
            keys,
            hosts,
            evicted,
        }
    }

    /// Returns this host's key and the roster.
    #[must_use]
    pub fn credentials(&self) -> &Arc<Credentials> {
        &self.credentials
    }

    /// Returns the roster.
    #[must_use]
    pub fn roster(&self) -> &Roster {
        &self.credentials.roster
    }

    /// Returns the member or admin with this name. Admins in different partitions can admit two
    /// hosts with the same name, in which case the one with fewer rights is returned.
    #[must_use]
    pub fn get(&self, peer: PeerName) -> Option<&RosterHost> {
        self.hosts.get(&peer)
    }

    /// Returns whether the roster has a host with this name, even a revoked one. Ephemeral hosts
    /// that were removed are not listed.
    #[must_use]
    pub fn is_listed(&self, peer: PeerName) -> bool {
        self.keys.contains_key(&peer) || self.evicted.contains(&peer)
    }

    /// Returns all members and admins.
    pub fn all(&self) -> impl Iterator<Item = &RosterHost> {
        self.hosts.values()
    }
}

fn message(subject: SignedSubject, bytes: &[u8]) -> Vec<u8> {
    let name = match subject {
        SignedSubject::Topology => "topology",
        SignedSubject::Unicast => "unicast",
        SignedSubject::Name => "name",
        SignedSubject::Networks => "networks",
        SignedSubject::Multicast => "multicast",
    };
    [b"weave ", name.as_bytes(), b"\n", bytes].concat()
}

impl MemberKeys for Members {
    fn is_locked(&self) -> bool {
        self.credentials.is_locked()
    }

    fn is_member(&self, peer: PeerName) -> bool {
        self.keys.contains_key(&peer)
    }

    fn is_admin(&self, peer: PeerName) -> bool {
        self.get(peer)
            .is_some_and(|host| host.role == HostRole::Admin)
    }

    fn sign(&self, subject: SignedSubject, bytes: &[u8]) -> Signature {
        self.credentials.key.sign_bytes(&message(subject, bytes))
    }

    fn is_signed_by(
        &self,
        peer: PeerName,
        subject: SignedSubject,
        bytes: &[u8],
        signature: &Signature,
    ) -> bool {
        let message = message(subject, bytes);
        let mut keys = self.keys.get(&peer).into_iter().flatten();
        keys.any(|key| key.verifies(&message, signature))
    }
}
