//! Releases addresses and names of containers that ended without `weave detach`.
//!
//! Only Docker reports the end of its containers, and Docker may be unavailable. The kernel, however, deletes the
//! host's interface together with the container's network namespace. A container without an interface for 30 s has
//! vanished. Owners that never had an interface keep their addresses.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;
use std::time::Duration;

use weave_ipam::operations::IpamError;
use weave_net::bridge::HOST_END;
use weave_net::identity::Identity;
use weave_net::{NetError, Netns, container, ps};
use weave_types::Now;
use weave_types::address::Address;

use super::calls::is_docker_id;
use super::core::Daemon;
use super::event::Event;

/// Delay before addresses are released, so that a restarted container gets the same ones.
const GRACE: Duration = Duration::from_secs(30);
/// Interval between checks of the same container.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Host's interface of a container.
#[derive(Debug, Default, PartialEq, Eq)]
struct Port {
    name: String,
    /// Addresses in the interface alias.
    addrs: Vec<Address>,
}

/// Container without an interface.
#[derive(Debug, PartialEq, Eq)]
struct ContainerWithoutInterface {
    /// Time of the next check, after which the addresses are released.
    due: Now,
    /// Name of the deleted interface; `None` if it was already missing when the daemon started.
    port: Option<String>,
}

/// Containers with an interface, and containers that have lost theirs.
#[derive(Debug, Default)]
pub(super) struct Vanished {
    ports: BTreeMap<u32, Port>,
    /// Containers without an interface, by ID.
    missing: BTreeMap<String, ContainerWithoutInterface>,
    /// Whether Docker has reported its running containers.
    pub(crate) docker_has_reported: bool,
}

impl Vanished {
    /// Records an existing interface. Without a readable alias, its known addresses are kept.
    pub(crate) fn seen(&mut self, index: u32, name: &str, alias: Option<&str>) {
        let port = self.ports.entry(index).or_default();
        name.clone_into(&mut port.name);
        let identity = alias.and_then(Identity::from_alias);
        if let Some(identity) = identity.filter(|identity| identity.addrs.is_some()) {
            port.addrs = identity.ipv4().collect();
        }
    }

    /// Removes a deleted interface. Returns its addresses and its name.
    fn remove_port(&mut self, index: u32) -> Option<(Vec<Address>, String)> {
        let port = self.ports.remove(&index)?;
        Some((port.addrs, port.name))
    }

    /// Returns the addresses of all container interfaces.
    pub(crate) fn attached_addresses(&self) -> HashSet<Address> {
        let addrs = self.ports.values().flat_map(|port| &port.addrs);
        addrs.copied().collect()
    }

    fn is_on_interface(&self, addr: Address) -> bool {
        self.ports.values().any(|port| port.addrs.contains(&addr))
    }

    /// Cancels the release, as the container is being attached again.
    pub(crate) fn cancel_release(&mut self, id: &str) {
        self.missing.remove(id);
    }

    /// Returns the container that had the interface of this process (`pid:N`).
    pub(crate) fn container_of_process(&self, pid: &str) -> Option<&str> {
        let port = format!("{HOST_END}{pid}");
        let found = self
            .missing
            .iter()
            .find(|(_, missing)| missing.port.as_ref() == Some(&port));
        found.map(|(id, _)| id.as_str())
    }

    pub(crate) fn next_deadline(&self) -> Option<Now> {
        self.missing.values().map(|missing| missing.due).min()
    }
}

/// Returns whether an owner gets its addresses from `weave attach`: a named (`netns:`) or nameless (`netns-`) network
/// namespace, or a Docker container.
fn is_attachable(id: &str, is_container: bool) -> bool {
    id.starts_with("netns:") || id.starts_with("netns-") || is_container && is_docker_id(id)
}

/// Returns whether the network namespace in the ID still exists.
fn has_namespace(id: &str) -> bool {
    match id.strip_prefix("netns:") {
        Some(path) if path.starts_with('/') => Path::new(path).exists(),
        Some(name) => Netns::named(name).is_ok(),
        None => false,
    }
}

impl Daemon {
    /// Tells the allocator which addresses are still on interfaces, so that it does not reuse them: a process may keep
    /// the namespace of an ended container.
    pub(super) fn update_attached_addresses(&mut self) {
        if let Some(ipam) = &mut self.channels.ipam {
            ipam.set_attached_addresses(self.containers.vanished.attached_addresses());
        }
    }

    /// Returns the containers that own an address or have a name at it.
    fn containers_at(&self, addr: Address) -> BTreeSet<String> {
        let owner = self.channels.ipam.as_ref().and_then(|ipam| ipam.owner_of(addr));
        let names = self
            .channels
            .names
            .as_ref()
            .and_then(|names| names.reverse(Ipv4Addr::from(addr).into()));
        let named = names.filter(|id| id.origin() == self.local.name);
        let owner = owner.map(|record| (record.id.as_str(), record.is_container));
        let all = owner.into_iter().chain(named.map(|id| (id.container(), true)));
        let containers = all.filter(|(id, is_container)| is_attachable(id, *is_container));
        containers.map(|(id, _)| id.to_owned()).collect()
    }

    /// Returns the addresses that a container owns or has names at.
    fn addresses_held_by(&self, id: &str) -> Vec<Address> {
        let owned = self.channels.ipam.iter().flat_map(|ipam| ipam.addresses_of(id));
        let names = self.channels.names.iter().flat_map(|names| names.entries());
        let named = names.filter(|(name, state)| {
            name.container() == id && name.origin() == self.local.name && state.is_live()
        });
        let named = named.filter_map(|(name, _)| match name.ip() {
            IpAddr::V4(addr) => Some(addr.into()),
            IpAddr::V6(_) => None,
        });
        owned.map(|cidr| cidr.addr).chain(named).collect()
    }

    /// Handles the deletion of a container's interface.
    pub(super) fn on_port_deleted(&mut self, index: u32) {
        let Some((addrs, port)) = self.containers.vanished.remove_port(index) else {
            return;
        };
        if addrs.is_empty() {
            // The alias was missing, or too short for all addresses.
            return self.find_vanished(false);
        }
        let due = self.now() + GRACE;
        let ids: BTreeSet<String> = addrs.iter().flat_map(|addr| self.containers_at(*addr)).collect();
        for id in ids {
            let mut owned = self.channels.ipam.iter().flat_map(|ipam| ipam.addresses_of(&id));
            if !owned.any(|cidr| self.containers.vanished.is_on_interface(cidr.addr)) {
                let port = Some(port.clone());
                self.containers
                    .vanished
                    .missing
                    .insert(id, ContainerWithoutInterface { due, port });
            }
        }
    }

    /// Handles the deletion of all interfaces that are not in `present`.
    pub(super) fn retain_ports(&mut self, present: &BTreeSet<u32>) {
        let ports = self.containers.vanished.ports.keys();
        let deleted = ports.filter(|index| !present.contains(index));
        for index in deleted.copied().collect::<Vec<_>>() {
            self.on_port_deleted(index);
        }
    }

    /// Finds containers without an interface: those that vanished before the start, and those whose `attach` was
    /// interrupted. A container with an existing network namespace is skipped, as it may be about to be attached.
    /// Docker's containers are checked at start only, as Docker reports their end.
    pub(super) fn find_vanished(&mut self, at_start: bool) {
        let due = self.now() + GRACE;
        let Some(ipam) = &self.channels.ipam else { return };
        let containers = ipam.owners().filter(|r| is_attachable(&r.id, r.is_container));
        let containers = containers.filter(|r| at_start || !is_docker_id(&r.id));
        let attached = self.containers.vanished.attached_addresses();
        let missing = containers.filter(|record| {
            let mut addrs = record.cidrs.iter().map(|cidr| cidr.addr);
            !addrs.any(|addr| attached.contains(&addr)) && !has_namespace(&record.id)
        });
        let missing: Vec<String> = missing.map(|record| record.id.clone()).collect();
        for id in missing {
            let entry = self.containers.vanished.missing.entry(id);
            entry.or_insert(ContainerWithoutInterface { due, port: None });
        }
    }

    /// Checks the kernel's interfaces before anything is released, as the recorded ones may be incomplete.
    pub(super) fn check_vanished(&mut self) {
        let now = self.now();
        let vanished = &mut self.containers.vanished;
        if vanished.next_deadline().is_none_or(|due| due > now) {
            return;
        }
        let mut ids = BTreeSet::new();
        let due = vanished
            .missing
            .iter_mut()
            .filter(|(_, missing)| missing.due <= now);
        for (id, missing) in due {
            missing.due = now + CHECK_INTERVAL;
            ids.insert(id.clone());
        }
        let (nl, events) = (self.host.nl.clone(), self.events.clone());
        tokio::spawn(async move {
            let found = async {
                Ok::<_, NetError>((
                    ps::container_addresses(&nl).await?,
                    container::with_processes(&ids).await,
                ))
            };
            match found.await {
                Ok((attached, alive)) => events.send(Event::VanishedChecked { ids, attached, alive }).await,
                Err(error) => {
                    tracing::warn!("cannot check for containers that ended without being detached: {error}")
                }
            }
        });
    }

    /// Releases the addresses and names of those containers in `ids` that have really vanished. `attached` are the
    /// addresses of all container interfaces, `alive` the containers that still have a process.
    pub(super) fn release_vanished(
        &mut self,
        ids: &BTreeSet<String>,
        attached: &BTreeSet<Address>,
        alive: &BTreeSet<String>,
    ) {
        for id in ids {
            let missing = self.containers.vanished.missing.get(id);
            // A Docker container that had no interface at the daemon's start may be about to be attached. It keeps its
            // addresses, as Docker will report its end.
            let docker_knows = missing.is_some_and(|missing| missing.port.is_none())
                && is_docker_id(id)
                && self.containers.vanished.docker_has_reported;
            let held = self.addresses_held_by(id);
            // A container that lost its interface and has no other has vanished, even if a process is left.
            let is_alive = alive.contains(id) && missing.is_some_and(|missing| missing.port.is_none());
            if docker_knows || is_alive || held.is_empty() || held.iter().any(|addr| attached.contains(addr))
            {
                self.containers.vanished.missing.remove(id);
                continue;
            }
            // A container that cannot be released now stays recorded and is tried again.
            if self.containers.vanished.missing.contains_key(id) && self.release_all(id) {
                tracing::info!("{id} ended without being detached; released its addresses and names");
            }
        }
    }

    /// Releases the addresses and names of a container. Returns `false` if the disk does not accept the change.
    fn release_all(&mut self, id: &str) -> bool {
        let freed = self.with_ipam(|ipam, _| ipam.free_all(id));
        if freed == Some(Err(IpamError::NotSaved)) {
            return false;
        }
        self.with_names(|names, out| names.remove_container(out, id));
        true
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn interfaces_keep_their_last_known_addresses() {
        let mut vanished = Vanished::default();
        let (one, two) = (0x0a20_0001, 0x0a20_0002);
        vanished.seen(7, "vethwepl12", None);
        vanished.seen(
            7,
            "vethwepl12",
            Some("weave 0a:1b:2c:3d:4e:5f 10.32.0.1 10.32.0.2"),
        );
        vanished.seen(8, "vethwepl13", Some("weave 0a:1b:2c:3d:4e:60 10.32.0.2"));
        // An administrator has disabled source validation; the addresses stay known.
        vanished.seen(7, "vethwepl12", Some(""));
        assert!(vanished.is_on_interface(one) && vanished.is_on_interface(two));
        assert_eq!(
            vanished.remove_port(7),
            Some((vec![one, two], "vethwepl12".to_owned()))
        );
        assert_eq!(vanished.remove_port(7), None);
        assert!(!vanished.is_on_interface(one) && vanished.is_on_interface(two));
        assert_eq!(
            vanished.remove_port(8),
            Some((vec![two], "vethwepl13".to_owned()))
        );
    }

    #[test]
    fn an_ended_process_is_found_by_its_interface() {
        let mut vanished = Vanished::default();
        let port = Some("vethwepl4711".to_owned());
        let due = Duration::from_secs(30);
        vanished
            .missing
            .insert("netns-1".to_owned(), ContainerWithoutInterface { due, port });
        assert_eq!(vanished.container_of_process("4711"), Some("netns-1"));
        assert_eq!(vanished.container_of_process("471"), None);
        assert_eq!(vanished.next_deadline(), Some(due));
        vanished.cancel_release("netns-1");
        assert_eq!(
            (vanished.container_of_process("4711"), vanished.next_deadline()),
            (None, None)
        );
    }
}
