//! Hosts of a cluster with host keys, as `weave hosts` shows them.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};

use crate::Report;
use crate::v1::cluster::Grants;

impl Report {
    /// Returns the IP addresses of all other hosts: the addresses in use for hosts that are
    /// reachable, and the last known addresses for hosts that are down.
    #[must_use]
    pub fn peer_addresses(&self) -> BTreeSet<IpAddr> {
        let connected = self
            .router
            .remotes()
            .map(|(connection, _)| &connection.address);
        let latest = self
            .cluster
            .iter()
            .flat_map(|cluster| &cluster.hosts)
            .filter(|host| matches!(host.role, Role::Admin | Role::Member | Role::Ephemeral))
            .filter_map(|host| host.addresses.first());

        let direct = self
            .router
            .indirect_peers
            .iter()
            .filter_map(|peer| Some(peer.address?.ip()));
        let others = self
            .router
            .remotes()
            .filter_map(|(_, remote)| Some(remote.path_address?.ip()));

        connected
            .chain(&self.router.targets)
            .chain(latest)
            .flat_map(|text| text.split(','))
            .filter_map(parse_ip)
            .chain(direct)
            .chain(others)
            .collect()
    }
}

/// Parses an IP address that may be followed by a port.
fn parse_ip(text: &str) -> Option<IpAddr> {
    match text.parse::<SocketAddr>() {
        Ok(address) => Some(address.ip()),
        Err(_) => text.parse().ok(),
    }
}

/// Cluster with host keys, as one host knows it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Cluster {
    /// Fingerprint of the recovery key, in hexadecimal digits.
    pub fingerprint: String,
    /// Public key of this host, in hexadecimal digits.
    pub key: String,
    /// Whether hosts must authenticate with a key. Until the cluster is locked, the password is
    /// also accepted.
    pub locked: bool,
    /// If this host is excluded from the cluster, the reason and the remedy.
    #[serde(rename = "ShutOut")]
    pub exclusion: Option<String>,
    /// Lease of this host, if it is ephemeral.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lease: Option<LeaseStatus>,
    /// Problems that need an admin's attention.
    pub warnings: Vec<String>,
    /// Addresses, names and projects of this host that the other hosts refuse.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub refused: Vec<RefusedResource>,
    /// Hosts by nickname.
    pub hosts: Vec<Host>,
}

impl Cluster {
    /// Returns the nicknames of the ephemeral hosts whose leases the admin with this key renews.
    #[must_use]
    pub fn lessees_of(&self, key: &str) -> Vec<String> {
        self.hosts
            .iter()
            .filter(|host| host.lease_server.as_deref() == Some(key))
            .map(|host| host.nick_name.clone())
            .collect()
    }
}

/// Address, name or project that other hosts refuse to accept from this host, because it needs a
/// grant or is outside this host's scope.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct RefusedResource {
    /// Command with which an admin can allow the resource, or `None` if it can't be allowed.
    pub command: Option<String>,
    /// What is refused, such as `the name a.b.weave.local`.
    pub what: String,
    /// The refused DNS name without its final dot, or `None` if the refusal concerns containers.
    pub name: Option<String>,
    /// Addresses of the refused name or containers.
    #[serde(default)]
    pub addresses: Vec<IpAddr>,
}

/// Permission of an ephemeral host to use its addresses.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct LeaseStatus {
    /// Nickname of the admin that renews the lease.
    #[serde(rename = "Lessor")]
    pub lease_server: String,
    /// How long the host may be absent before the cluster removes it.
    pub absence_seconds: u64,
    /// Time until the host's containers are disconnected, or 0 if they already are.
    pub seconds_left: u64,
}

/// Host that is or has been in the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Host {
    pub nick_name: String,
    /// Peer name.
    pub name: String,
    /// Public key in hexadecimal digits; empty if the host is not enrolled.
    pub key: String,
    pub role: Role,
    /// Key of the admin that renews the host's lease, if the host is an ephemeral member.
    #[serde(rename = "Lessor", default, skip_serializing_if = "Option::is_none")]
    pub lease_server: Option<String>,
    /// Projects to which the host is limited; empty for no limit.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub projects: Vec<String>,
    #[serde(default, skip_serializing_if = "Grants::is_empty")]
    pub grants: Grants,
    /// Addresses at which the host has listened, the latest first.
    pub addresses: Vec<String>,
    /// Time since the host was last reachable: 0 if it is reachable now, and `None` if unknown.
    pub last_seen_seconds: Option<u64>,
}

/// Role of a host in a cluster with host keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// Member that may invite and revoke hosts.
    Admin,
    Member,
    /// Member that the cluster removes automatically once it has been absent for too long.
    Ephemeral,
    Revoked,
    /// The host's admission is no longer valid, because the admin that admitted it was revoked.
    Void,
    /// The cluster is moving from a password to host keys, and this host has no key yet.
    #[serde(rename = "not enrolled")]
    NotEnrolled,
}

impl Role {
    /// Returns whether the host is no longer a member.
    #[must_use]
    pub fn is_excluded(self) -> bool {
        matches!(self, Self::Revoked | Self::Void)
    }
}

impl std::fmt::Display for Role {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.pad(match self {
            Self::Admin => "admin",
            Self::Member => "member",
            Self::Ephemeral => "ephemeral",
            Self::Revoked => "revoked",
            Self::Void => "void",
            Self::NotEnrolled => "not enrolled",
        })
    }
}
