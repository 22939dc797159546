//! Containers of this host as clients of WeaveDNS: their scopes, and the names on their other Docker networks.

use std::collections::HashMap;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use weave_mesh::reconcile::hash;

use crate::entry::Scope;
use crate::zone::wire;

/// Time for which the names of an ended container stay private on its networks.
const HOLD: Duration = Duration::from_secs(600);

/// Sender of a query.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Asker {
    /// Whoever has this source address.
    Address(IpAddr),
    /// Container in which the server runs, see [`Asker::container`].
    Container(u64),
    /// Container in which the server runs, and which Docker has not described yet.
    Unknown,
}

impl Asker {
    /// Returns the container that was given to [`Containers::set`] under this key.
    #[must_use]
    pub fn container(key: &str) -> Self {
        Self::Container(hash(key.as_bytes()))
    }
}

/// Container of this host.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Container {
    pub scope: Scope,
    /// Addresses from which its queries may come.
    pub addresses: Vec<IpAddr>,
    /// Docker networks of other drivers than weave's.
    pub networks: Vec<Membership>,
    /// Names of `docker run --link`, which only Docker can resolve.
    pub links: Vec<String>,
}

/// Place of a container on one Docker network.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Membership {
    /// Name of the network.
    pub network: String,
    /// Names that the other members know it by.
    pub names: Vec<String>,
    pub addresses: Vec<IpAddr>,
}

/// Containers of this host, with indices for queries.
#[derive(Debug, Default)]
pub struct Containers {
    all: HashMap<u64, Container>,
    by_address: HashMap<IpAddr, Vec<u64>>,
    /// Containers with the position of the membership, by lower-cased name in wire format.
    by_name: HashMap<Box<[u8]>, Vec<(u64, usize)>>,
    /// Networks on which a container with this name has ended, each with the time.
    ended: HashMap<Box<[u8]>, HashMap<String, Instant>>,
}

fn lower_wire(name: &str) -> Option<Box<[u8]>> {
    wire(&name.to_ascii_lowercase())
}

impl Container {
    fn names(&self) -> impl Iterator<Item = (Box<[u8]>, usize)> {
        let networks = self.networks.iter().enumerate();
        networks.flat_map(|(at, one)| {
            one.names
                .iter()
                .filter_map(move |name| Some((lower_wire(name)?, at)))
        })
    }

    /// Returns whether a lower-cased name in wire format is one of the container's links.
    pub fn has_link(&self, name: &[u8]) -> bool {
        self.links
            .iter()
            .any(|link| lower_wire(link).is_some_and(|link| *link == *name))
    }
}

/// Removes the values of a key that `is_gone` selects, and with the last one the key.
fn unlist<K: std::hash::Hash + Eq, V>(index: &mut HashMap<K, Vec<V>>, key: &K, is_gone: impl Fn(&V) -> bool) {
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
            for address in &old.addresses {
                unlist(&mut self.by_address, address, |other| *other == key);
            }
            self.ended.retain(|_, networks| {
                networks.retain(|_, at| at.elapsed() < HOLD);
                !networks.is_empty()
            });
            for (name, at) in old.names() {
                unlist(&mut self.by_name, &name, |(other, _)| *other == key);
                if container.is_none()
                    && let Some(one) = old.networks.get(at)
                {
                    self.ended
                        .entry(name)
                        .or_default()
                        .insert(one.network.clone(), Instant::now());
                }
            }
        }
        let Some(container) = container else { return };
        for address in &container.addresses {
            self.by_address.entry(*address).or_default().push(key);
        }
        for (name, at) in container.names() {
            self.by_name.entry(name).or_default().push((key, at));
        }
        self.all.insert(key, container);
    }

    /// Returns the container that has sent a query. Of two with one address, the later one has it.
    pub fn find(&self, asker: Asker) -> Option<&Container> {
        match asker {
            Asker::Address(address) => self.all.get(self.by_address.get(&address)?.last()?),
            Asker::Container(key) => self.all.get(&key),
            Asker::Unknown => None,
        }
    }

    /// Returns whether a lower-cased name in wire format belonged to a container on one of the asker's networks that has
    /// ended lately.
    pub fn was_private(&self, asker: &Container, name: &[u8]) -> bool {
        let ended_on = |own: &Membership| self.ended.get(name)?.get(&own.network);
        asker
            .networks
            .iter()
            .filter_map(ended_on)
            .any(|at| at.elapsed() < HOLD)
    }

    /// Returns the addresses of a lower-cased name in wire format, on the first of the asker's networks that has it.
    pub fn private_addresses(&self, asker: &Container, name: &[u8]) -> Option<Vec<IpAddr>> {
        let named = self.by_name.get(name)?.iter();
        let named = named.filter_map(|(key, at)| self.all.get(key)?.networks.get(*at));
        asker.networks.iter().find_map(|own| {
            let members = named.clone().filter(|other| other.network == own.network);
            let mut addresses = Vec::from_iter(members.flat_map(|other| &other.addresses).copied());
            addresses.sort_unstable();
            addresses.dedup();
            Some(addresses).filter(|addresses| !addresses.is_empty())
        })
    }
}
