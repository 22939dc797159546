//! Enforces egress rules that name domains (control.md 6.10).
//!
//! Before WeaveDNS answers a container, the addresses in the answer are *opened*: added to the BPF
//! maps as allowed for that container. They are closed again once they have expired and are unused.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::Context as _;
use tokio::task::block_in_place;
use weave_dns_server::egress::EgressOpening;
use weave_netlink::{Netlink, underlay};
use weave_overlay::policy::{Enforcer, UseEvidence};
use weave_policy::compile::PolicyTables;
use weave_policy::domains::NameResolution;
use weave_policy::world::World;

use super::{EnforcementState, KernelPolicy, connections};

/// Maximum number of a container's sockets that a sweep lists. A container can trigger sweeps as
/// often as it likes, and the DNS answers of all other containers wait for them.
const MAX_SWEPT_SOCKETS: usize = 8192;

/// Filters out the external names that resolve to this host, or to a container on one of Docker's
/// bridges. This is decided by a route lookup, because a `local` route gives the host addresses
/// that no interface has, and a bridge can have a public subnet.
pub async fn without_this_host(
    nl: &Netlink,
    world: &World,
    resolved: &[NameResolution],
) -> Vec<NameResolution> {
    let bridges: BTreeSet<_> = world
        .ports
        .values()
        .flat_map(|port| &port.secondary)
        .filter_map(|port| port.bridge.as_deref())
        .collect();

    let mut kept = Vec::new();
    for resolution in resolved {
        // If the route lookup fails, leave the address out, so that it stays blocked.
        if resolution.is_local
            || matches!(
                underlay::stays_on_host(nl, resolution.address, &bridges).await,
                Ok(false)
            )
        {
            kept.push(resolution.clone());
        }
    }

    kept
}

impl KernelPolicy {
    /// Adds to `world` the names that this host's containers have resolved, so that an explanation
    /// of a verdict can take rules for domain names into account.
    pub async fn add_resolutions(&self, world: &mut World) {
        let state = self.state.lock().await;
        let Some(enforcer) = &state.enforcer else {
            return;
        };

        for (ifindex, port) in &state.world.ports {
            for resolution in enforcer.names.of_port(*ifindex) {
                for own in &port.addresses {
                    world.add_resolution(*own, resolution.clone());
                }
            }
        }
    }
}

impl EnforcementState {
    /// Opens the addresses of one answer at all ports of its container.
    pub(super) async fn open(
        &mut self,
        nl: &Netlink,
        opening: &EgressOpening,
    ) -> anyhow::Result<()> {
        let own = self
            .world
            .port_of(opening.client)
            .context("the container has no rules")?;
        let ports: Vec<_> = self
            .world
            .ports_beside(own)
            .map(|(ifindex, _)| ifindex)
            .collect();
        let enforcer = self
            .enforcer
            .as_mut()
            .context("the BPF programs are not loaded")?;
        let world = &*self.world;
        let tables = &self.tables;

        let full = ports
            .iter()
            .copied()
            .filter(|ifindex| enforcer.names.is_almost_full(*ifindex))
            .collect();
        sweep(nl, enforcer, world, tables, full).await?;
        open_at(
            nl,
            enforcer,
            world,
            tables,
            &ports,
            &opening.resolved,
            opening.ttl,
        )
        .await
    }

    /// Closes the addresses that have expired and are not in use.
    pub(super) async fn expire_names(&mut self, nl: &Netlink) {
        let Some(enforcer) = &mut self.enforcer else {
            return;
        };

        let ports: Vec<_> = enforcer.names.ports_to_sweep().into_iter().collect();
        if let Err(error) = sweep(nl, enforcer, &self.world, &self.tables, ports).await {
            tracing::warn!(%error, "addresses that a container has resolved stay open for now");
        }
    }

    /// Tells WeaveDNS the external names that containers resolved before this daemon started. Only
    /// the BPF maps still have them, and they are needed to label flows.
    pub(super) fn restore_lookups(&self, enforcer: &Enforcer, world: &World) {
        let Some(dns) = &self.dns else { return };
        for (ifindex, port) in &world.ports {
            if self.tables.ports.contains_key(ifindex) {
                continue;
            }

            let outside: Vec<_> = enforcer
                .names
                .of_port(*ifindex)
                .filter(|resolution| !resolution.is_local)
                .collect();
            if let Some(own) = port.addresses.first()
                && !outside.is_empty()
            {
                dns.lookups().add(*own, outside);
            }
        }
    }

    /// Gives ports with new rules the names that their containers have resolved before, so that
    /// connections which the rules allow survive the change.
    pub(super) async fn recall_names(
        &self,
        nl: &Netlink,
        enforcer: &mut Enforcer,
        world: &World,
        tables: &PolicyTables,
    ) -> anyhow::Result<()> {
        let Some(dns) = &self.dns else { return Ok(()) };

        let rules_in = |world: &World, ifindex| {
            world.name_rules(world.ports.get(ifindex)?.workload.as_deref()?)
        };
        let has_changed = world.may_forbid_more_than(&self.world);

        for ifindex in world.ports.keys() {
            let is_new = !self.tables.ports.contains_key(ifindex);
            if !is_new && !has_changed {
                continue;
            }
            let Some(rules) = rules_in(world, ifindex) else {
                continue;
            };
            if rules_in(&self.world, ifindex).as_ref() == Some(&rules) {
                continue;
            }

            let mut resolved = BTreeSet::<NameResolution>::new();
            for (other, port) in world.ports_beside(*ifindex) {
                resolved.extend(enforcer.names.of_port(other));
                // Skip WeaveDNS's history for a sandbox. It has had rules from the start, so any
                // other lookups from its addresses were made by an earlier container.
                if !rules.is_sandbox() {
                    resolved.extend(
                        port.addresses
                            .iter()
                            .flat_map(|own| dns.lookups().resolved_by(*own)),
                    );
                }
            }

            let resolved: Vec<_> = resolved
                .into_iter()
                .filter(|resolution| rules.has(&resolution.name))
                .collect();
            open_at(
                nl,
                enforcer,
                world,
                tables,
                &[*ifindex],
                &resolved,
                Duration::ZERO,
            )
            .await?;
        }

        Ok(())
    }
}

/// Opens resolved addresses at the given ports, except those that `without_this_host` filters out.
async fn open_at(
    nl: &Netlink,
    enforcer: &mut Enforcer,
    world: &World,
    tables: &PolicyTables,
    ports: &[u32],
    resolved: &[NameResolution],
    ttl: Duration,
) -> anyhow::Result<()> {
    let resolved = without_this_host(nl, world, resolved).await;
    for ifindex in ports {
        enforcer
            .names
            .add(world, tables, *ifindex, &resolved, ttl)?;
    }
    Ok(())
}

/// Closes the addresses of these ports that have expired and have no flow or socket.
async fn sweep(
    nl: &Netlink,
    enforcer: &mut Enforcer,
    world: &World,
    tables: &PolicyTables,
    ports: Vec<u32>,
) -> anyhow::Result<()> {
    let containers = connections::containers(nl, world, ports.clone()).await?;
    for ifindex in ports {
        let flows = block_in_place(|| enforcer.flows.destinations(ifindex))?;
        let mut used: BTreeMap<_, _> = flows
            .into_iter()
            .map(|address| (address, UseEvidence::Flow))
            .collect();

        if let Some(container) = containers
            .iter()
            .find(|container| container.ifindex == ifindex)
        {
            // Sweep without the sockets too, or a container could keep addresses open by having
            // too many. The flows still show what it has used recently.
            let sockets = container.connections(MAX_SWEPT_SOCKETS).await;
            let sockets = sockets.unwrap_or_else(|error| {
                tracing::debug!(%error, "idle connections to expired addresses may be closed");
                Vec::new()
            });
            used.extend(
                sockets
                    .iter()
                    .map(|socket| (socket.remote.ip(), UseEvidence::Socket)),
            );
        }

        block_in_place(|| enforcer.names.sweep(world, tables, ifindex, &used))?;
    }
    Ok(())
}
