//! Keeps a [guard](weave_container_net::container_guard) in each container with enforced rules.

use std::collections::{BTreeMap, BTreeSet};

use weave_container_net::container_guard::{self, ContainerGuard};
use weave_container_net::namespaces::NamespaceFinder;
use weave_netlink::{NetError, Netlink, Netns};
use weave_node::policy::ContainerInterfaces;
use weave_policy::world::World;

/// Guard of one container.
#[derive(Clone, PartialEq)]
struct GuardEntry {
    /// Interface index of one of the container's ports. Namespace IDs are reused, so this
    /// distinguishes the container from an earlier one with the same ID.
    port: u32,
    guard: ContainerGuard,
}

impl GuardEntry {
    /// Returns the guard, extended by the current container-side interfaces of all filtered ports.
    /// The snapshot can lag behind a starting container, which would otherwise lose its first
    /// packets. Returns `None` if the namespace ID now belongs to another container.
    async fn current_guard(
        &self,
        nl: &Netlink,
        world: &World,
        nsid: i32,
    ) -> Result<Option<ContainerGuard>, NetError> {
        let mut guard = self.guard.clone();
        let mut is_same_container = false;
        for (ifindex, _) in world.ports_beside(self.port) {
            let Some(link) = nl.link_by_index(ifindex).await? else {
                continue;
            };
            is_same_container |= ifindex == self.port && link.peer_nsid == Some(nsid);
            guard.interfaces.extend(link.peer);
        }

        Ok(is_same_container.then_some(guard))
    }
}

/// Guards by the ID of their network namespace. `None` marks a namespace in which the previous
/// daemon may have left a guard.
#[derive(Default)]
pub(super) struct ContainerGuards(BTreeMap<i32, Option<GuardEntry>>);

impl ContainerGuards {
    /// Assumes that all containers have a guard of an earlier daemon.
    pub(super) fn adopt(world: &World) -> Self {
        Self(
            world
                .ports
                .values()
                .filter_map(|port| Some((port.netns_id?, None)))
                .collect(),
        )
    }

    /// Updates the guards to match a snapshot whose ports already have their filters. Returns the
    /// ports of the sandboxes whose guard could not be installed, with the reason. The next update
    /// repeats each change that has failed.
    pub(super) async fn update(
        &mut self,
        nl: &Netlink,
        world: &World,
        interfaces: &BTreeMap<i32, ContainerInterfaces>,
    ) -> BTreeMap<u32, String> {
        let mut failed = BTreeMap::new();

        // Forget containers that have lost all their ports, but leave their guards in place, so
        // that any interface which they get later is blocked.
        let in_use: BTreeSet<_> = world
            .ports
            .values()
            .filter_map(|port| port.netns_id)
            .collect();
        self.0.retain(|nsid, _| in_use.contains(nsid));

        let changes = self.changes(world, interfaces);
        let mut containers = NamespaceFinder::default();
        for (nsid, wanted) in changes {
            let changed = self.change(nl, &mut containers, world, nsid, wanted.clone());
            match (changed.await, wanted) {
                (Err(error), Some(entry)) if entry.guard.limits_lookups => {
                    failed.insert(entry.port, error.to_string());
                }
                (changed, _) => record(world, nsid, &changed),
            }
        }

        failed
    }

    /// Writes or removes the guard of one container.
    async fn change(
        &mut self,
        nl: &Netlink,
        containers: &mut NamespaceFinder,
        world: &World,
        nsid: i32,
        wanted: Option<GuardEntry>,
    ) -> Result<(), NetError> {
        match (containers.open(nl, nsid).await?, wanted) {
            (container, None) => {
                if let Some(container) = container {
                    self.lift(&container).await?;
                }
                self.0.remove(&nsid);
            }
            // The container has ended, or has no process yet.
            (None, Some(_)) => {}
            (Some(container), Some(entry)) => {
                if let Some(guard) = entry.current_guard(nl, world, nsid).await? {
                    guard.replace(&container).await?;
                    self.0.insert(nsid, Some(entry));
                }
            }
        }

        Ok(())
    }

    /// Removes the guard of a container, if it has one. Having `self` shows that no update is in
    /// progress.
    #[expect(
        clippy::disallowed_methods,
        reason = "the one place that lifts a guard"
    )]
    pub(super) async fn lift(&self, ns: &Netns) -> Result<(), NetError> {
        container_guard::remove(ns).await
    }

    /// Returns the changes by namespace ID: the guard to write, or `None` to remove it.
    fn changes(
        &self,
        world: &World,
        interfaces: &BTreeMap<i32, ContainerInterfaces>,
    ) -> BTreeMap<i32, Option<GuardEntry>> {
        let mut removed: BTreeMap<_, _> = self.0.keys().map(|nsid| (*nsid, None)).collect();
        let mut wanted = BTreeMap::new();

        for (&ifindex, port) in &world.ports {
            let Some(nsid) = port.netns_id else { continue };
            let workload = port.workload.as_deref();
            if !world.restricts_port(ifindex) {
                // If an earlier port has the same namespace ID, its container has ended, so drop
                // its guard.
                wanted.remove(&nsid);
                continue;
            }

            removed.remove(&nsid);
            let Some((workload, interfaces)) = workload.zip(interfaces.get(&nsid)) else {
                continue;
            };

            let is_sandbox = workload.egress.is_some();
            let mut open = interfaces.filtered.clone();
            if !is_sandbox {
                open.extend(interfaces.unfiltered.keys());
            }
            let guard = ContainerGuard {
                interfaces: open,
                is_sandbox,
                limits_lookups: world.limits_lookups(ifindex),
            };
            wanted.insert(
                nsid,
                Some(GuardEntry {
                    port: ifindex,
                    guard,
                }),
            );
        }

        wanted.retain(|nsid, entry| self.0.get(nsid) != Some(entry));
        wanted.extend(removed);
        wanted
    }
}

/// Records the outcome of a change at all ports of a container.
fn record(world: &World, nsid: i32, outcome: &Result<(), NetError>) {
    for (&ifindex, port) in &world.ports {
        if port.netns_id == Some(nsid) {
            container_guard::FEATURE.record_at(ifindex, outcome.as_ref().copied());
        }
    }
}
