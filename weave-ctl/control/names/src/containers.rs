//! Containers of this host as clients of WeaveDNS: their scopes and networks, and the names on
//! their other Docker networks.
//!
//! `Containers` stores Docker's description of each container, indexed by address, name and ID. The
//! resolver uses it to find out which container has sent a query, and therefore which names that
//! container may see.

use std::collections::{BTreeSet, HashMap};
use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use weave_mesh::reconcile::hash;
use weave_types::Now;

use crate::clock::ZoneClock;
use crate::entry::NameScope;
use crate::former::FormerNames;
use crate::resolve::{spells, splits};
use crate::search::SearchList;
use crate::zone::wire;

/// How long queries wait for the names of a new interface. Docker never describes some interfaces,
/// such as those of Swarm's load balancers.
const DESCRIPTION_TIMEOUT: Duration = Duration::from_secs(20);

/// Sender of a query.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DnsClient {
    /// This host.
    Host,
    /// Client identified only by the source address of its query.
    Address(IpAddr),
    /// Container in whose network namespace the DNS server listens; see [`DnsClient::container`].
    Container(u64),
    /// Container in whose network namespace the DNS server listens, but which Docker has not
    /// described yet.
    Unknown,
}

impl DnsClient {
    /// Returns the container that was given to [`Containers::set`] under this key.
    #[must_use]
    pub fn container(key: &str) -> Self {
        Self::Container(hash(key.as_bytes()))
    }
}

/// Container of this host as Docker describes it, or one of its interfaces.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Container {
    /// ID that all descriptions of one container share; empty if it is unknown.
    pub id: String,
    pub scope: NameScope,
    /// Names and aliases of its project's services, whether or not they run.
    pub project_names: Vec<String>,
    /// Addresses of the interface.
    pub attached: Vec<IpAddr>,
    pub lasting: Option<LastingAddress>,
    /// Docker networks.
    pub networks: Vec<NetworkMembership>,
    /// Search list of its resolver, if that is known.
    pub search: Option<SearchList>,
    /// DNS servers that the user has chosen for it (`docker run --dns`).
    pub nameservers: Vec<IpAddr>,
    /// Upstream servers to which Docker forwards this container's queries for external names; empty
    /// if unknown.
    pub forwarders: Vec<IpAddr>,
}

/// Address of a predecessor that has a container's names, although its interface has another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LastingAddress {
    pub named: Ipv4Addr,
    pub own: Ipv4Addr,
}

/// Alias by which one container refers to another (`docker run --link`).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ContainerLink {
    pub alias: String,
    pub target: String,
    /// Whether `target` must be a service of the container's own project, rather than any container
    /// with that name.
    pub is_service: bool,
}

/// A container's membership in one Docker network.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NetworkMembership {
    /// Name of the network.
    pub network: String,
    /// Names by which other containers on the network know this container. The first is the
    /// container's name.
    pub names: Vec<String>,
    pub addresses: Vec<IpAddr>,
    pub links: Vec<ContainerLink>,
    /// Whether the network has one of weave's drivers.
    pub is_weave: bool,
    /// Whether Docker reports a gateway. Internal networks have none.
    pub has_gateway: bool,
    /// Value of `gw-priority`. Networks with a higher one are searched first.
    pub priority: i64,
}

/// Containers of this host, with indices for queries.
#[derive(Debug, Default)]
pub struct Containers {
    all: HashMap<u64, Container>,
    by_address: HashMap<IpAddr, Vec<u64>>,
    /// Maps each lower-case name in wire format to the keys of the containers that have it, each
    /// with an index into that container's `networks`.
    by_name: HashMap<Box<[u8]>, Vec<(u64, usize)>>,
    by_id: HashMap<String, Vec<u64>>,
    /// Names that containers have had on Docker's networks.
    pub(crate) former_names: FormerNames,
    /// Interfaces whose names are not registered yet, each with an address and the time of its
    /// creation.
    undescribed: HashMap<u64, (IpAddr, Now)>,
    pub(crate) clock: ZoneClock,
}

fn lower_wire(name: &str) -> Option<Box<[u8]>> {
    wire(&name.to_ascii_lowercase())
}

impl Container {
    fn names(&self) -> impl Iterator<Item = (Box<[u8]>, usize)> {
        self.networks
            .iter()
            .enumerate()
            .flat_map(|(at, membership)| {
                membership
                    .names
                    .iter()
                    .filter_map(move |name| Some((lower_wire(name)?, at)))
            })
    }

    /// Returns the addresses from which its queries may come.
    fn addresses(&self) -> impl Iterator<Item = &IpAddr> {
        let of_docker = self
            .networks
            .iter()
            .flat_map(|membership| &membership.addresses);
        self.attached.iter().chain(of_docker)
    }
}

/// Removes the values under `key` for which `is_gone` returns true, and removes the key if none are
/// left.
fn unlist<K: std::hash::Hash + Eq, V>(
    index: &mut HashMap<K, Vec<V>>,
    key: &K,
    is_gone: impl Fn(&V) -> bool,
) {
    if let Some(list) = index.get_mut(key) {
        list.retain(|value| !is_gone(value));
        if list.is_empty() {
            index.remove(key);
        }
    }
}

impl Containers {
    /// Adds, replaces or removes the container with this key.
    pub fn set(&mut self, key: &str, container: Option<Container>) {
        let key = hash(key.as_bytes());
        if let Some(old) = self.all.remove(&key) {
            for address in old.addresses() {
                unlist(&mut self.by_address, address, |other| *other == key);
            }
            for (name, _) in old.names() {
                unlist(&mut self.by_name, &name, |(other, _)| *other == key);
                self.former_names
                    .insert(self.clock.now(), &old.scope, &name);
            }
            unlist(&mut self.by_id, &old.id, |other| *other == key);
        }

        let Some(container) = container else {
            self.undescribed.remove(&key);
            return;
        };

        if !container.id.is_empty() {
            self.by_id
                .entry(container.id.clone())
                .or_default()
                .push(key);
        }
        for address in container.addresses() {
            self.by_address.entry(*address).or_default().push(key);
        }
        for (name, at) in container.names() {
            self.by_name.entry(name).or_default().push((key, at));
        }

        self.all.insert(key, container);
    }

    /// Returns the container that sent a query. If two containers have the same address, the newer
    /// one is returned.
    pub fn find(&self, querier: DnsClient) -> Option<&Container> {
        match querier {
            DnsClient::Address(address) => self.all.get(self.by_address.get(&address)?.last()?),
            DnsClient::Container(key) => self.all.get(&key),
            DnsClient::Host | DnsClient::Unknown => None,
        }
    }

    /// Returns whether a query comes from inside a container whose project and networks are not
    /// known.
    #[must_use]
    pub fn is_unknown(&self, querier: DnsClient) -> bool {
        match querier {
            DnsClient::Container(key) => !self.all.contains_key(&key),
            DnsClient::Unknown => true,
            DnsClient::Host | DnsClient::Address(_) => false,
        }
    }

    /// Returns the first weave address of the querying container, regardless of the query's source
    /// address.
    #[must_use]
    pub fn weave_address_of(&self, querier: DnsClient) -> Option<IpAddr> {
        self.parts(self.find(querier)?)
            .into_iter()
            .find_map(|part| {
                let on_weave = part
                    .networks
                    .iter()
                    .filter(|membership| membership.is_weave)
                    .flat_map(|membership| &membership.addresses);
                part.attached.iter().chain(on_weave).next().copied()
            })
    }

    /// Returns the address of the querier's interface, if its names have this other one. Programs
    /// bind to the address of their name, or look for it among their interfaces.
    pub(crate) fn own_address(&self, querier: DnsClient, named: Ipv4Addr) -> Option<Ipv4Addr> {
        let owners = self.by_address.get(&named.into())?.iter();

        owners
            .filter_map(|key| self.all.get(key))
            .find_map(|owner| {
                let lasting = owner.lasting.filter(|lasting| lasting.named == named)?;
                (self.find(querier)?.id == owner.id).then_some(lasting.own)
            })
    }

    /// Returns the search list of a querier, if that is known.
    #[must_use]
    pub fn search_list(&self, querier: DnsClient) -> Option<&SearchList> {
        let parts = self.parts(self.find(querier)?);
        parts.into_iter().find_map(|part| part.search.as_ref())
    }

    /// Returns the DNS servers that the user has chosen for a querier.
    #[must_use]
    pub fn nameservers(&self, querier: DnsClient) -> &[IpAddr] {
        let parts = self
            .find(querier)
            .map(|container| self.parts(container))
            .unwrap_or_default();
        parts
            .into_iter()
            .map(|part| part.nameservers.as_slice())
            .find(|all| !all.is_empty())
            .unwrap_or_default()
    }

    /// Returns whether a querier is on a Docker network of weave, and has no DNS servers of its
    /// own.
    #[must_use]
    pub fn uses_hosts_servers(&self, querier: DnsClient) -> bool {
        // A container that has ended uses the default servers.
        let Some(container) = self.find(querier) else {
            return true;
        };

        let mut networks = self
            .parts(container)
            .into_iter()
            .flat_map(|part| &part.networks);
        networks.any(|membership| membership.is_weave) && self.nameservers(querier).is_empty()
    }

    /// Returns all descriptions of a container.
    pub(crate) fn parts<'a>(&'a self, container: &'a Container) -> Vec<&'a Container> {
        match self.by_id.get(&container.id) {
            Some(keys) => keys.iter().filter_map(|key| self.all.get(key)).collect(),
            None => vec![container],
        }
    }

    /// Records that the interface with this key and address is about to get its names. Queries for
    /// unknown names on its network are delayed until [`Self::mark_described`] is called or the
    /// interface is removed.
    pub fn await_description(&mut self, key: &str, address: IpAddr) {
        self.undescribed
            .insert(hash(key.as_bytes()), (address, self.clock.now()));
    }

    /// Notes that the interface with this key has its names.
    pub fn mark_described(&mut self, key: &str) {
        self.undescribed.remove(&hash(key.as_bytes()));
    }

    /// Returns the addresses of new interfaces whose names are not registered yet.
    pub(crate) fn undescribed(&self) -> impl Iterator<Item = IpAddr> {
        self.undescribed
            .values()
            .filter(|(_, since)| self.clock.now().saturating_sub(*since) < DESCRIPTION_TIMEOUT)
            .map(|(address, _)| *address)
    }

    /// Returns whether Docker knows any container by a lower-cased name, in wire format without the
    /// final zero. Docker also accepts the form `NAME.NETWORK`.
    #[must_use]
    pub fn has_name(&self, head: &[u8]) -> bool {
        let is_qualified_name = splits(head).into_iter().any(|(name, suffix)| {
            self.networks_with(name)
                .any(|network| spells(suffix, network))
        });

        is_qualified_name || self.networks_with(head).next().is_some()
    }

    /// Returns the Docker networks on which a container has a name, which is given as for
    /// [`Self::has_name`].
    fn networks_with(&self, head: &[u8]) -> impl Iterator<Item = &str> {
        let owners = self.by_name.get([head, &[0]].concat().as_slice());

        owners.into_iter().flatten().filter_map(|(key, position)| {
            let membership = self.all.get(key)?.networks.get(*position)?;
            Some(membership.network.as_str())
        })
    }

    /// Returns the addresses that the name `head` has on a Docker network that does not use weave's
    /// driver. `head` is in lower-case wire format, without the final zero. If `scope` is given,
    /// only that project's containers count.
    pub(crate) fn addresses_on(
        &self,
        network: &str,
        head: &[u8],
        scope: Option<&NameScope>,
    ) -> BTreeSet<IpAddr> {
        let name = [head, &[0]].concat();
        let mut addresses = BTreeSet::new();

        for (key, position) in self.by_name.get(name.as_slice()).into_iter().flatten() {
            if let Some(container) = self.all.get(key)
                && scope.is_none_or(|scope| *scope == container.scope)
                && let Some(membership) = container.networks.get(*position)
                && membership.network == network
            {
                addresses.extend(&membership.addresses);
            }
        }

        addresses
    }

    /// Returns `NAME.NETWORK` in wire format for an address on a Docker network.
    pub(crate) fn name_on(&self, network: &str, address: IpAddr) -> Option<Vec<u8>> {
        let mut all = self.find(DnsClient::Address(address))?.networks.iter();
        let member = all.find(|membership| {
            membership.network == network && membership.addresses.contains(&address)
        })?;
        wire(&format!("{}.{network}", member.names.first()?)).map(Vec::from)
    }
}
