//! Rules for the DNS names that each member may register in a cluster with host keys (control.md
//! 2.10). Every host stores and relays all signed entries, but answers queries only with the
//! authorized ones. That way, the order in which entries and grants arrive does not matter.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use weave_membership::members::Members;
use weave_membership::roster::HostRole;
use weave_types::DEFAULT_NAMESPACE;
use weave_types::address::IpNetwork;
use weave_types::allowed::AllowedAddresses;
use weave_types::hostname::strip_domain;
use weave_types::name::PeerName;

use crate::entry::{DnsEntryId, NameScope};

/// Generic top-level domains that no project is likely to be named after. Newer ones, such as
/// `shop`, are common project names.
const TOP_LEVEL_DOMAINS: [&str; 13] = [
    "arpa", "biz", "com", "corp", "edu", "gov", "info", "int", "internal", "lan", "local", "net",
    "org",
];

/// Reason why a host's name or address is not authorized, with the grant that the host would need.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NameRefusal {
    Address(IpNetwork),
    /// The name is on the default network and contains dots. The value omits the local domain.
    Domain(String),
    Network(String),
    Project(String),
    /// No grant could authorize it.
    Never,
}

/// Members, and the addresses that they may use.
#[derive(Clone, Debug)]
pub struct NameAuthority {
    pub members: Arc<Members>,
    pub allowed: Arc<AllowedAddresses>,
}

/// Returns whether `NAME.SUFFIX` is likely to be an Internet or corporate DNS name. `suffix` is in
/// lower case.
pub(crate) fn is_public_suffix(suffix: &str) -> bool {
    let is_country = suffix.len() == 2 && suffix.bytes().all(|byte| byte.is_ascii_alphabetic());
    is_country || suffix.contains('.') || TOP_LEVEL_DOMAINS.contains(&suffix)
}

/// Returns whether an address is unspecified, loopback, link-local, multicast or broadcast. Such an
/// address does not identify one particular container.
fn is_special(address: IpAddr) -> bool {
    match address.to_canonical() {
        IpAddr::V4(ip) => {
            ip.octets()[0] == 0
                || ip.is_loopback()
                || ip.is_link_local()
                || ip.is_multicast()
                || ip.is_broadcast()
        }
        IpAddr::V6(ip) => {
            ip.is_unspecified()
                || ip.is_loopback()
                || ip.is_unicast_link_local()
                || ip.is_multicast()
        }
    }
}

impl NameAuthority {
    /// Checks that the host `origin` may register names that resolve to `address`. An admin may use
    /// any address.
    ///
    /// # Errors
    /// If the address is not the host's.
    pub fn check_address(&self, origin: PeerName, address: IpAddr) -> Result<(), NameRefusal> {
        let host = self.members.get(origin).ok_or(NameRefusal::Never)?;
        if host.role == HostRole::Admin {
            return Ok(());
        }

        // Refuse special addresses even for a router that was granted 0.0.0.0/0.
        if is_special(address) {
            return Err(NameRefusal::Never);
        }
        if !self.allowed.allows(origin, address.to_canonical()) {
            return Err(NameRefusal::Address(address.to_canonical().into()));
        }
        Ok(())
    }

    /// Checks that an entry is authorized. `domain` is the local domain.
    ///
    /// # Errors
    /// If the entry is outside its origin's scope, could shadow an Internet name, or resolves to
    /// another host's address.
    pub fn check(&self, id: &DnsEntryId, domain: &str) -> Result<(), NameRefusal> {
        let host = self.members.get(id.origin()).ok_or(NameRefusal::Never)?;
        let scope = id.scope();
        // Refuse entries in Weave Net's format, which carry no project and would be visible to
        // every project.
        if scope == NameScope::WeaveNet {
            return Err(NameRefusal::Never);
        }

        let Some(head) = strip_domain(id.lower(), domain) else {
            // Refuse names outside the local domain, because reverse lookups would return them.
            // Only an admin may register the domain itself.
            if !id.lower().eq_ignore_ascii_case(domain) || host.role != HostRole::Admin {
                return Err(NameRefusal::Never);
            }
            return Ok(());
        };

        let project = scope.project().unwrap_or(DEFAULT_NAMESPACE);
        if !host.may_run(project) {
            return Err(NameRefusal::Project(project.to_owned()));
        }
        if let Some(network) = id.tags().network
            && !host.may_use_network(network.name.as_str())
        {
            return Err(NameRefusal::Network(network.name.to_string()));
        }

        // A dotted name on the default network needs a grant, because a resolver's search list
        // turns a query for `example.com` into `example.com.weave.local`. On a named network, this
        // is checked at lookup time instead.
        if let (None, Some((_, suffix))) = (id.tags().network, head.split_once('.')) {
            let is_full_name = scope.project() == Some(suffix) && !is_public_suffix(suffix);
            if !is_full_name && !host.may_shadow(head) {
                return Err(NameRefusal::Domain(head.to_owned()));
            }
        }

        self.check_address(id.origin(), id.ip())
    }

    /// Returns the hosts whose entries may be authorized differently than under `earlier`.
    pub(crate) fn changed_since(&self, earlier: &Self) -> BTreeSet<PeerName> {
        let mut changed = BTreeSet::new();
        for (side, other) in [(self, earlier), (earlier, self)] {
            let owners = side.allowed.owners.iter();
            let moved =
                owners.filter(|(prefix, owner)| other.allowed.owners.get(prefix) != Some(owner));
            changed.extend(moved.map(|(_, owner)| *owner));

            if Arc::ptr_eq(&side.members, &other.members) {
                continue;
            }
            for host in side.members.all() {
                let same = other.members.get(host.name);
                if same.is_none_or(|same| same.role != host.role || same.grants != host.grants) {
                    changed.insert(host.name);
                }
            }
        }
        changed
    }
}
