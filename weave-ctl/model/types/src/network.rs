//! Named networks: groups of containers, on any hosts, that reach only each other (control.md 11).
//!
//! Each named network has a subnet, and an interface is on the networks whose subnets contain its
//! addresses. All other addresses are on the *default network*, `weave`.
//!
//! With host keys, a subnet can be *external*: outside the allocation range. Its addresses may mean
//! something else to hosts that don't use the network, so only the hosts that use it enforce it.
//!
//! `Network` describes one network, and `Networks` is a host's table of all of them.

use std::collections::BTreeSet;
use std::fmt;
use std::net::{IpAddr, Ipv4Addr};
use std::str::FromStr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::address::{Address, Cidr, Range};
use crate::ipv6_range::Ipv6Range;
use crate::name::PeerName;
use crate::usable;

/// Name of the default network, which no named network can have.
pub const DEFAULT: &str = "weave";
/// Maximum number of named networks in a cluster.
pub const MAX_NETWORKS: usize = 4096;
/// Addresses that a network can have: all below the multicast groups.
pub const UNICAST: Range = Range {
    start: 0,
    end: Ipv4Addr::new(224, 0, 0, 0).to_bits(),
};
/// Maximum length of a name, in bytes.
const MAX_NAME: usize = 128;

/// Addresses that mean something else on each link, such as a cloud's metadata service (RFC 3927).
const LINK_LOCAL: Cidr = Cidr {
    addr: Ipv4Addr::new(169, 254, 0, 0).to_bits(),
    prefix_len: 16,
};
/// Pool of subnets for named networks, used if the allocation range has no room for a pool.
const EXTERNAL_POOL: Cidr = Cidr {
    addr: Ipv4Addr::new(10, 48, 0, 0).to_bits(),
    prefix_len: 13,
};
/// External pool that is preferred if the allocation range is outside 10.0.0.0/8, which suggests
/// that the site uses that block itself. This one is reserved for benchmarks (RFC 2544), so no site
/// routes it.
const FALLBACK_POOL: Cidr = Cidr {
    addr: Ipv4Addr::new(198, 18, 0, 0).to_bits(),
    prefix_len: 15,
};

/// Returns the *pool* from which networks get their subnets, unless the user specifies one. This is
/// the `free_half` of the allocation range if there is one, and otherwise a block outside the
/// range. Such an external pool requires host keys, so without them the result is `None`.
#[must_use]
pub fn pool(range: Cidr, default_subnet: Cidr, has_host_keys: bool) -> Option<Cidr> {
    let inside = free_half(range, default_subnet);
    if inside.is_some() || !has_host_keys {
        return inside;
    }

    let candidates = match Ipv4Addr::from(range.addr).octets() {
        [10, ..] => [EXTERNAL_POOL, FALLBACK_POOL],
        _ => [FALLBACK_POOL, EXTERNAL_POOL],
    };
    candidates.into_iter().find(|pool| !pool.overlaps(range))
}

/// Returns the half of the allocation range that the default subnet is not in, if there is one.
#[must_use]
pub fn free_half(range: Cidr, default_subnet: Cidr) -> Option<Cidr> {
    halves(range)?
        .into_iter()
        .rfind(|half| !half.overlaps(default_subnet))
}

/// Returns the lower and the upper half of an allocation range; `None` if it is smaller than a /24.
#[must_use]
pub fn halves(range: Cidr) -> Option<[Cidr; 2]> {
    if range.prefix_len > 24 {
        return None;
    }

    let lower = Cidr {
        addr: range.network().addr,
        prefix_len: range.prefix_len + 1,
    };
    let upper = Cidr {
        addr: lower.range().end,
        ..lower
    };
    Some([lower, upper])
}

/// Name of a network, the same on all hosts. Letter case matters, as it does to Docker.
///
/// # Examples
/// ```
/// use weave_types::network::{self, NetworkName};
///
/// let name: NetworkName = "shop_backend".parse()?;
/// assert_eq!(name.as_str(), "shop_backend");
/// assert!(network::DEFAULT.parse::<NetworkName>().is_err());
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct NetworkName(Arc<str>);

/// Text that is not a [`NetworkName`], with the reason.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0:?} cannot be the name of a network: {1}")]
pub struct InvalidName(String, &'static str);

impl NetworkName {
    /// Returns the name as text.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl FromStr for NetworkName {
    type Err = InvalidName;

    fn from_str(text: &str) -> Result<Self, InvalidName> {
        let reason = if !text.starts_with(|c: char| c.is_ascii_alphanumeric()) {
            "it must begin with a letter or a digit"
        } else if !text
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c))
        {
            "it may have only letters, digits, '-', '_' and '.'"
        } else if text.len() > MAX_NAME {
            "it may have at most 128 characters"
        } else if text == DEFAULT {
            "that is the default network, which always exists"
        } else {
            return Ok(Self(text.into()));
        };

        Err(InvalidName(text.chars().take(MAX_NAME).collect(), reason))
    }
}

impl TryFrom<String> for NetworkName {
    type Error = InvalidName;

    fn try_from(text: String) -> Result<Self, InvalidName> {
        text.parse()
    }
}

impl From<NetworkName> for String {
    fn from(name: NetworkName) -> Self {
        name.as_str().to_owned()
    }
}

impl fmt::Display for NetworkName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.0)
    }
}

/// Properties of a named network. They never change.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Network {
    pub name: NetworkName,
    pub subnet: Cidr,
    /// Whether the network is closed: its containers can't reach anything outside the subnet
    /// through it.
    pub internal: bool,
    /// Address of the default gateway, which Docker provides on each host for the local containers.
    /// It is never allocated to a container.
    ///
    /// A network that was migrated from Weave Net has no gateway, because any of its addresses may
    /// already be assigned to a container.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gateway: Option<Address>,
}

impl Network {
    /// Returns the gateway's address with the subnet's prefix length. A gateway outside the subnet
    /// can only come from a forged record, and is ignored.
    #[must_use]
    pub fn gateway_address(&self) -> Option<Cidr> {
        let addr = self
            .gateway
            .filter(|gateway| self.subnet.host_range().contains(*gateway))?;

        Some(Cidr {
            addr,
            ..self.subnet
        })
    }
}

/// Gateway that a client expects of a network.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum GatewayChoice {
    /// Accept the gateway of the existing network. A new network uses the first address of its
    /// subnet.
    #[default]
    Automatic,
    /// Exactly this address.
    At(Address),
    /// Accept the gateway of the existing network. A new network gets no gateway.
    NoneIfNew,
}

impl GatewayChoice {
    /// Returns the gateway of a new network with this subnet.
    #[must_use]
    pub fn for_new(self, subnet: Cidr) -> Option<Address> {
        match self {
            Self::Automatic => Some(subnet.host_range().start),
            Self::At(address) => Some(address),
            Self::NoneIfNew => None,
        }
    }
}

/// Network that a client wants to use. A property that is `None` is taken from the existing
/// network; a new one gets a free subnet, and is not internal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NetworkSpec {
    pub name: NetworkName,
    pub subnet: Option<Cidr>,
    pub internal: Option<bool>,
    pub gateway: GatewayChoice,
}

impl From<NetworkName> for NetworkSpec {
    fn from(name: NetworkName) -> Self {
        Self {
            name,
            subnet: None,
            internal: None,
            gateway: GatewayChoice::Automatic,
        }
    }
}

/// Something on a host that uses a network. A network exists while it has a holder on any host.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum NetworkReference {
    /// `weave network create`, until `weave network rm`.
    User,
    /// A network of the host's Docker engine, with a key of up to 160 bytes by which the plugin
    /// knows it.
    Docker(String),
    /// Addresses in the network that are allocated on the host. The daemon adds and removes this
    /// holder automatically. A client can also request it, to keep a new network alive for a minute
    /// until it has allocated the first address.
    Addresses,
}

/// Whether a network conflicts with another network. Conflicts only arise when hosts create
/// networks while they can't reach each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NetworkStanding {
    Active,
    /// An older network has the same name. The containers still reach each other, but not those of
    /// the older network.
    Superseded,
    /// The subnet overlaps that of an older network. The containers are cut off, so that the two do
    /// not mix.
    Blocked,
}

/// Host that uses a network.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NetworkUser {
    pub peer: PeerName,
    pub nickname: String,
    pub holders: BTreeSet<NetworkReference>,
}

/// Network with what the cluster knows about it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NetworkEntry {
    pub network: Network,
    pub state: NetworkStanding,
    /// Time of creation by the creator's clock, in Unix seconds.
    pub created: i64,
    /// Hosts that use the network, including this one and those that are unreachable.
    pub users: Vec<NetworkUser>,
    /// Holders on this host.
    pub local: BTreeSet<NetworkReference>,
}

impl NetworkEntry {
    /// Returns whether the network is blocked, and this host uses it.
    fn is_blocked_here(&self) -> bool {
        self.state == NetworkStanding::Blocked && !self.local.is_empty()
    }
}

/// Named networks of the cluster, as one host knows them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Networks {
    pool: Option<Cidr>,
    /// Allocation range, if networks can be external.
    range: Option<Cidr>,
    ipv6: Option<Ipv6Range>,
    entries: Vec<NetworkEntry>,
    /// Subnets of [`Self::disjoint`] in ascending order, each with its position in `entries`.
    subnets: Vec<(Cidr, usize)>,
}

impl Networks {
    /// Creates the table. `ipv6` is the range of the IPv6 addresses that allocated addresses imply.
    #[must_use]
    pub fn new(
        pool: Option<Cidr>,
        ipv6: Option<Ipv6Range>,
        mut entries: Vec<NetworkEntry>,
    ) -> Self {
        entries.sort_by(|a, b| a.network.cmp(&b.network));

        let blocked: Vec<_> = entries
            .iter()
            .filter(|entry| entry.is_blocked_here())
            .collect();
        let mut subnets = Vec::new();
        for (position, entry) in entries.iter().enumerate() {
            let subnet = entry.network.subnet;
            let is_hidden = blocked
                .iter()
                .any(|own| own.network.subnet.range().overlaps(subnet.range()));
            if entry.is_blocked_here() || (entry.state != NetworkStanding::Blocked && !is_hidden) {
                subnets.push((subnet, position));
            }
        }
        subnets.sort_unstable();

        Self {
            pool,
            range: None,
            ipv6,
            entries,
            subnets,
        }
    }

    /// Lets networks be external, that is, outside this allocation range.
    #[must_use]
    pub fn with_external(mut self, range: Cidr) -> Self {
        self.range = Some(range);
        self
    }

    /// Returns whether the cluster has host keys, without which no network can be external.
    #[must_use]
    pub fn has_host_keys(&self) -> bool {
        self.range.is_some()
    }

    /// Returns whether a subnet is outside the allocation range. This is always false if the
    /// cluster doesn't allow external networks.
    #[must_use]
    pub fn is_external(&self, subnet: Cidr) -> bool {
        self.range.is_some_and(|range| !range.overlaps(subnet))
    }

    /// Returns whether a subnet lies within the [`pool`].
    #[must_use]
    pub fn is_in_pool(&self, subnet: Cidr) -> bool {
        self.pool.is_some_and(|pool| pool.includes(subnet))
    }

    /// Returns whether a subnet is *custom*: external and outside the pool, so that only a user can
    /// have chosen it.
    #[must_use]
    pub fn is_custom(&self, subnet: Cidr) -> bool {
        self.is_external(subnet) && !self.is_in_pool(subnet)
    }

    /// Returns whether a subnet is acceptable for a named network. Overlaps with existing networks
    /// are not checked.
    #[must_use]
    pub fn admits(&self, subnet: Cidr) -> bool {
        if self.is_in_pool(subnet) {
            return true;
        }

        let covers_pool = self.pool.is_some_and(|pool| subnet.includes(pool));
        let is_usable = subnet.prefix_len >= 8
            && subnet.addr < UNICAST.end
            && !subnet.overlaps(LINK_LOCAL)
            && usable::subnet(subnet.into()).is_ok();

        self.is_external(subnet) && !covers_pool && is_usable
    }

    /// Returns the [`pool`] of this host.
    #[must_use]
    pub fn pool(&self) -> Option<Cidr> {
        self.pool
    }

    /// Returns the range of the IPv6 addresses that allocated addresses imply.
    #[must_use]
    pub fn ipv6(&self) -> Option<Ipv6Range> {
        self.ipv6
    }

    /// Returns all networks, sorted by name.
    #[must_use]
    pub fn all(&self) -> &[NetworkEntry] {
        &self.entries
    }

    /// Returns the networks that this host enforces, in ascending order of their subnets.
    pub fn in_force(&self) -> impl Iterator<Item = &NetworkEntry> {
        self.disjoint().filter(|entry| self.applies(entry))
    }

    /// Returns the external networks that this host uses, ascending.
    pub fn external(&self) -> impl Iterator<Item = &NetworkEntry> {
        self.in_force()
            .filter(|entry| self.is_external(entry.network.subnet))
    }

    /// Returns the external networks that only other hosts use, ascending.
    pub fn unjoined(&self) -> impl Iterator<Item = &NetworkEntry> {
        self.disjoint().filter(|entry| !self.applies(entry))
    }

    /// Returns whether this host has to isolate a network. That is true for all networks except
    /// external ones that this host doesn't use.
    #[must_use]
    pub fn applies(&self, entry: &NetworkEntry) -> bool {
        !entry.local.is_empty() || !self.is_external(entry.network.subnet)
    }

    /// Returns a non-overlapping selection of the cluster's networks, in ascending order. A blocked
    /// network is only included if this host uses it, and then replaces the networks that it
    /// overlaps.
    pub fn disjoint(&self) -> impl Iterator<Item = &NetworkEntry> {
        self.subnets
            .iter()
            .filter_map(|(_, position)| self.entries.get(*position))
    }

    /// Returns the active network with this name.
    #[must_use]
    pub fn named(&self, name: &str) -> Option<&NetworkEntry> {
        self.entries.iter().find(|entry| {
            entry.state == NetworkStanding::Active && entry.network.name.as_str() == name
        })
    }

    /// Returns the named network that contains an address, or `None` for the default network. An
    /// IPv6 address is looked up by the IPv4 address from which it is derived.
    #[must_use]
    pub fn at(&self, ip: IpAddr) -> Option<&NetworkEntry> {
        let addr = self.to_ipv4(ip)?;
        let after = self
            .subnets
            .partition_point(|(subnet, _)| subnet.addr <= addr);
        let (subnet, position) = self.subnets.get(after.checked_sub(1)?)?;
        if !subnet.range().contains(addr) {
            return None;
        }

        self.entries
            .get(*position)
            .filter(|entry| self.applies(entry))
    }

    /// Returns whether an address of either family is that of a network's gateway.
    #[must_use]
    pub fn is_gateway(&self, ip: IpAddr) -> bool {
        self.at(ip)
            .is_some_and(|entry| entry.network.gateway == self.to_ipv4(ip))
    }

    /// Returns an IPv4 address unchanged, and maps an IPv6 address to the IPv4 address it derives
    /// from.
    fn to_ipv4(&self, ip: IpAddr) -> Option<Address> {
        match ip {
            IpAddr::V4(ip) => Some(ip.into()),
            IpAddr::V6(ip) => self.ipv6?.implied_by(ip),
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn entry(
        name: &str,
        subnet: &str,
        state: NetworkStanding,
        local: &[NetworkReference],
    ) -> NetworkEntry {
        NetworkEntry {
            network: Network {
                name: name.parse().unwrap(),
                subnet: subnet.parse().unwrap(),
                internal: false,
                gateway: None,
            },
            state,
            created: 0,
            users: Vec::new(),
            local: local.iter().cloned().collect(),
        }
    }

    #[test]
    fn the_pool_is_the_half_without_the_default_subnet() {
        for (default_subnet, expected) in [
            ("10.32.0.0/12", None),
            ("10.32.0.0/13", Some("10.40.0.0/13")),
            ("10.44.1.0/24", Some("10.32.0.0/13")),
        ] {
            let found = pool(
                "10.32.0.0/12".parse().unwrap(),
                default_subnet.parse().unwrap(),
                false,
            );
            assert_eq!(found.map(|pool| pool.to_string()).as_deref(), expected);
        }
    }

    #[test]
    fn invalid_names_are_refused() {
        assert!("Shop_back-end.2".parse::<NetworkName>().is_ok());
        for name in ["", "-a", "a b", "a#b", "weave", &"a".repeat(129)] {
            assert!(name.parse::<NetworkName>().is_err(), "{name}");
        }
    }

    #[test]
    fn a_blocked_network_is_in_force_only_on_its_own_hosts() {
        for (local, expected) in [
            (&[][..], "old"),
            (&[NetworkReference::Addresses][..], "new"),
        ] {
            let old = entry("old", "10.40.0.0/22", NetworkStanding::Active, &[]);
            let new = entry("new", "10.40.1.0/24", NetworkStanding::Blocked, local);
            let networks = Networks::new(None, None, vec![old, new]);
            let name_at = |ip: &str| Some(networks.at(ip.parse().unwrap())?.network.name.as_str());

            assert_eq!(name_at("10.40.1.7"), Some(expected));
            assert_eq!(name_at("10.40.4.0"), None);
            assert_eq!(name_at("10.39.255.255"), None);
        }
    }

    #[test]
    fn with_host_keys_a_full_range_has_an_external_pool() {
        for (range, expected) in [
            ("10.32.0.0/12", EXTERNAL_POOL),
            ("10.0.0.0/8", FALLBACK_POOL),
            ("172.30.0.0/16", FALLBACK_POOL),
            ("198.18.0.0/16", EXTERNAL_POOL),
        ] {
            let range = range.parse().unwrap();
            assert_eq!(pool(range, range, true), Some(expected), "{range}");
        }
    }
}
