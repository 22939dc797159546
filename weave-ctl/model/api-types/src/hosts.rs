//! Hosts of a cluster with host keys, as `weave hosts` shows them.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};

use crate::Report;
use crate::v1::cluster::Grants;

impl Report {
    /// Returns the addresses at which this host reaches other hosts, or expects those that are
    /// down.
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
    /// Whether only keys count. Until then the password does too.
    pub locked: bool,
    /// Reason why this host takes no part, with the remedy.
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

/// Address, name or project of this host that lacks a grant, or is outside its scope.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct RefusedResource {
    /// Command with which an admin allows it; `None` if nothing does.
    pub command: Option<String>,
    /// What is refused, such as `the name a.b.weave.local`.
    pub what: String,
    /// DNS name without its final dot; `None` if something of containers is refused.
    pub name: Option<String>,
    /// Addresses of that name, or of those containers.
    #[serde(default)]
    pub addresses: Vec<IpAddr>,
}

/// Permission of an ephemeral host to use its addresses.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct LeaseStatus {
    /// Nickname of the admin that renews the lease.
    pub lease_server: String,
    /// Absence after which the host is removed.
    pub absence_seconds: u64,
    /// Time until the host's containers are disconnected; 0 while they are.
    pub seconds_left: u64,
}

/// Host that is or has been in the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Host {
    pub nick_name: String,
    /// Peer name.
    pub name: String,
    /// Public key in hexadecimal digits; empty if it is not enrolled.
    pub key: String,
    pub role: Role,
    /// Key of the admin that renews its lease, if it is an ephemeral member.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lease_server: Option<String>,
    /// Projects to which it is limited; empty for no limit.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub projects: Vec<String>,
    #[serde(default, skip_serializing_if = "Grants::is_empty")]
    pub grants: Grants,
    /// Addresses at which it has listened, the latest first.
    pub addresses: Vec<String>,
    /// Time since it was reachable: 0 while it is, `None` if that is unknown.
    pub last_seen_seconds: Option<u64>,
}

/// Standing of a host in a cluster with host keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// Member that may invite and revoke hosts.
    Admin,
    Member,
    /// Member that the cluster removes when it has been absent.
    Ephemeral,
    Revoked,
    /// The admission of the host does not count, because its admin was revoked.
    Void,
    /// The host has only the password, while the cluster moves to host keys.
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
