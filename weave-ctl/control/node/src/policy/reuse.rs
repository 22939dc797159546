//! Handles addresses that pass from one container to another (control.md 6.4).
//!
//! A host whose gossip is late would give the new container the rights of the previous one. This
//! module therefore quarantines the new container: its traffic with such a host is blocked until
//! that host has confirmed the new assignment.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use weave_ipam::operations::EXPOSE;
use weave_mesh::records::OriginStanding;
use weave_policy::document::Document;
use weave_policy::kubernetes::ClusterObjects;
use weave_policy::quarantine::{OwnerClaim, UnconfirmedHost};
use weave_policy::records::PolicyRecords;
use weave_policy::workload::Workload;
use weave_policy::world::{LocalPort, World};
use weave_types::address::{Address, IpNetwork};
use weave_types::name::PeerName;

use super::{Policy, PolicyContext};

/// Time for which a host that has stopped listening may still count as present: the timeout of a
/// connection, and time for the news to spread.
const UNNOTICED_STALL: Duration = Duration::from_secs(90);

/// Hosts that each container in quarantine cannot reach, by the interface index of its port.
pub(super) type Quarantined = BTreeMap<u32, BTreeSet<PeerName>>;

/// Returns the containers of other hosts that an earlier daemon has saved.
pub(super) fn saved_owners(cluster: &ClusterObjects, records: &PolicyRecords) -> Arc<World> {
    let mut world = World::default();
    cluster.fill(&mut world);
    for (_, endpoint) in records.remote_endpoints() {
        world.set_owner(&endpoint.addresses, cluster.owner(endpoint).as_ref());
    }
    Arc::new(world)
}

impl Policy {
    /// Returns the addresses that the bridge may get only after other hosts have confirmed the
    /// change.
    pub(crate) fn unfit_for_bridge(&self) -> BTreeSet<Address> {
        if !self.has_policies() {
            return BTreeSet::new();
        }

        self.history
            .doubtful()
            .filter_map(|address| match address {
                IpAddr::V4(address) => Some(address.into()),
                IpAddr::V6(address) => self.members.ipv6()?.implied_by(address),
            })
            .collect()
    }

    /// Tells the other hosts whether this host can forward their containers' connections. If so, it
    /// filters those connections by the labels that it knows. A Kubernetes node never announces
    /// this, because the destination's node does the filtering.
    pub(super) fn publish_forwarding(&mut self, context: &PolicyContext<'_>) {
        let has_address = context
            .allocator
            .is_some_and(|allocator| !allocator.addresses_of(EXPOSE).is_empty());
        let forwards = has_address && !self.is_kubernetes && !self.has_left;

        let has_changed =
            std::mem::replace(&mut self.channel.records.forwards, forwards) != forwards;
        if has_changed && self.ports.is_scanned() {
            self.publish_containers(context.time);
        }
    }

    /// Returns the addresses of this host's containers that the history does not attribute to them
    /// yet.
    fn new_holders(&self) -> Vec<(OwnerClaim, Arc<Workload>)> {
        let mut new = Vec::new();
        for (ifindex, port) in self.ports.iter() {
            let Some(holder) = port
                .endpoint
                .as_ref()
                .and_then(|own| self.cluster.owner(own))
            else {
                continue;
            };

            for address in port.addresses() {
                let instance = holder.instance;
                let claim = OwnerClaim { address, instance };
                // If two ports have the same address, it belongs to the newer port.
                if !self.history.is_assigned(claim) && self.ports.port_of(address) == Some(ifindex)
                {
                    new.push((claim, Arc::clone(&holder.workload)));
                }
            }
        }

        new
    }

    /// Adds new local containers to the history right away, because they may exit before any rules
    /// are generated for them.
    pub(super) fn remember_new_owners(&mut self, context: &PolicyContext<'_>) {
        for (claim, workload) in self.new_holders() {
            self.history
                .remember(context.time.unix_ms, claim.address, &workload);
        }
    }

    /// Brings the history up to date with a snapshot, and asks for the confirmations that new
    /// containers need.
    pub(super) fn follow_owners(&mut self, context: &PolicyContext<'_>, world: &World) {
        let mut earlier = self.earlier.documents.iter();
        let is_kept = |old: &Arc<Document>| {
            let at = world.documents.binary_search_by(|new| new.id.cmp(&old.id));
            at.is_ok_and(|at| Arc::ptr_eq(&world.documents[at], old))
        };
        if self.last.revision == 0 || !earlier.all(is_kept) {
            self.replaced_until = context.time.now + UNNOTICED_STALL;
        }

        for (address, former) in world.vacated_since(&self.earlier) {
            self.history.remember(context.time.unix_ms, address, former);
            // Also remember the current labels of a relabelled local container, because it may exit
            // while no daemon is running.
            if let Some(present) = world.port_of(address).and(world.workload(address)) {
                self.history
                    .remember(context.time.unix_ms, address, present);
            }
        }

        for (claim, workload) in self.new_holders() {
            self.assign(context, world, claim, Some(&workload));
        }
        self.release_further_sources(context, world);

        let in_use = self.ports.iter().flat_map(|(_, port)| port.addresses());
        self.history.limit(&in_use.collect());
    }

    /// Asks other hosts to confirm that freed addresses within a container's extra source networks
    /// no longer belong to anyone. Until they do, no container may send from those addresses.
    fn release_further_sources(&mut self, context: &PolicyContext<'_>, world: &World) {
        let networks: Vec<_> = self
            .ports
            .iter()
            .flat_map(|(_, port)| port.further_sources())
            .collect();
        let vacated: Vec<_> = self
            .history
            .ever_owned()
            .filter(|address| {
                networks.iter().any(|network| network.contains(*address))
                    && world.workload(*address).is_none()
                    && world.port_of(*address).is_none()
            })
            .collect();

        let instance = context.time.unix_ms;
        for address in vacated {
            self.assign(context, world, OwnerClaim { address, instance }, None);
            self.revision += 1;
        }
    }

    /// Assigns an address to a local container, or to the host itself if `workload` is `None`, and
    /// asks the affected hosts to confirm that.
    pub(super) fn assign(
        &mut self,
        context: &PolicyContext<'_>,
        world: &World,
        claim: OwnerClaim,
        workload: Option<&Workload>,
    ) {
        let mut policies = Vec::new();
        let mut is_selected = false;
        let former_owners = self.history.other_owners(claim.address, workload);
        let mut concerned = if former_owners.is_empty() {
            BTreeSet::new()
        } else {
            self.doubtful_enforcers(context, world)
        };

        for identity in former_owners {
            let mut both = identity.iter().chain(workload);
            is_selected |= both.any(|holder| world.enforced_on(Some(holder)).is_some());
            let former = LocalPort {
                workload: identity.map(Arc::new),
                addresses: vec![claim.address],
                ..LocalPort::default()
            };
            let enforced = world
                .policies_about(&former)
                .filter(|policy| !policy.is_audit);
            policies.extend(enforced.cloned());
        }

        concerned.extend(self.subject_hosts(context, world, &policies));
        // A host that forwards a connection applies the rules of both endpoints, so every
        // forwarding host has to confirm as well.
        if is_selected || !policies.is_empty() {
            let standing = self.members.standing(context);
            let forwarders = self.channel.records.forwarders();
            concerned.extend(forwarders.filter(|host| standing(*host) != OriginStanding::Stranger));
        }

        self.history
            .assign(context.time.unix_ms, claim, workload, concerned);
        let hosts: BTreeSet<_> = self.history.unconfirmed(claim.address).collect();
        if !hosts.is_empty() {
            self.channel.claims = self.history.claims();
            self.channel.ask(hosts);
        }
    }

    /// Returns the hosts that have a policy to enforce, and may have missed the end of another. Their
    /// rules may admit any former owner of an address.
    fn doubtful_enforcers(&self, context: &PolicyContext<'_>, world: &World) -> BTreeSet<PeerName> {
        if world.enforced_on(None).is_none() {
            return BTreeSet::new();
        }

        let standing = self.members.standing(context);
        let is_doubtful = |host: PeerName| match standing(host) {
            OriginStanding::Stranger => false,
            OriginStanding::Absent => true,
            _ => context.time.now < self.replaced_until,
        };
        let records = &self.channel.records;

        let mut hosts: BTreeSet<_> = records
            .forwarders()
            .filter(|host| is_doubtful(*host))
            .collect();
        for (host, endpoint) in records.remote_endpoints() {
            if is_doubtful(host) && !hosts.contains(&host) {
                let holder = self.cluster.owner(endpoint);
                let workload = holder.as_ref().map(|holder| &*holder.workload);
                hosts.extend(world.enforced_on(workload).map(|_| host));
            }
        }
        hosts
    }

    /// Records the confirmations that have arrived from other hosts.
    pub(super) fn collect_confirmations(&mut self) {
        let confirmed = self.channel.take_confirmed_claims();
        if confirmed.is_empty() {
            return;
        }

        for (host, claim) in confirmed {
            self.revision += u64::from(self.history.confirm(host, claim));
        }
        self.channel.claims = self.history.claims();
    }

    /// Asks again for outstanding confirmations. Stops waiting for hosts that no longer publish any
    /// records, such as removed hosts.
    pub(super) fn repeat_questions(&mut self, context: &PolicyContext<'_>) {
        let hosts = self.channel.records.hosts();
        self.revision += u64::from(self.history.retain_hosts(|host| hosts.contains_key(host)));
        self.channel.claims = self.history.claims();

        let unconfirmed = self.channel.claims.keys().copied();
        let present = unconfirmed
            .filter(|host| context.can_confirm(*host))
            .collect();
        self.channel.ask(present);
    }

    /// Adds the rules for the containers in quarantine to a snapshot.
    pub(super) fn add_quarantines(
        &self,
        context: &PolicyContext<'_>,
        world: &mut World,
    ) -> Quarantined {
        let mut quarantined = Quarantined::new();
        if world.enforced_on(None).is_none() {
            return quarantined;
        }

        for (ifindex, port) in self.ports.iter() {
            for address in port.addresses() {
                let hosts: Vec<_> = self
                    .history
                    .unconfirmed(address)
                    .map(|host| UnconfirmedHost {
                        name: context.nickname(host),
                        networks: self.networks_of(context, world, host),
                    })
                    .collect();
                if !hosts.is_empty() {
                    world.quarantine(address, &hosts);
                    let all = quarantined.entry(ifindex).or_default();
                    all.extend(self.history.unconfirmed(address));
                }
            }
        }

        quarantined
    }

    /// Returns the address space that `host` owns, plus the addresses of its containers outside
    /// that space.
    fn networks_of(
        &self,
        context: &PolicyContext<'_>,
        world: &World,
        host: PeerName,
    ) -> Vec<IpNetwork> {
        let mut networks = Vec::new();
        if let Some(allocator) = context.allocator {
            let owned = allocator
                .owned_ranges()
                .into_iter()
                .filter(|(_, owner)| *owner == host);
            for cidr in owned.flat_map(|(range, _)| range.cidrs()) {
                networks.push(cidr.into());
                networks.extend(
                    self.members
                        .ipv6()
                        .and_then(|range| range.implied(cidr))
                        .map(IpNetwork::V6),
                );
            }
        }

        let records = &self.channel.records;
        for (_, endpoint) in records
            .remote_endpoints()
            .filter(|(origin, _)| *origin == host)
        {
            let holder = self.cluster.owner(endpoint);
            // A host must not get the containers of others blocked by claiming their addresses.
            let outside = endpoint.addresses.iter().filter(|address| {
                match self.members.owner(context, **address) {
                    Some(owner) if owner == host || records.locked().is_some() => false,
                    _ => world.owners.get(address) == holder.as_ref(),
                }
            });
            networks.extend(outside.map(|address| IpNetwork::from(*address)));
        }

        networks
    }

    /// Returns the other hosts, present or absent, with a container to which one of these policies
    /// may apply.
    pub(super) fn subject_hosts(
        &self,
        context: &PolicyContext<'_>,
        world: &World,
        policies: &[Arc<Document>],
    ) -> BTreeSet<PeerName> {
        let mut hosts = BTreeSet::new();
        if policies.is_empty() {
            return hosts;
        }

        let standing = self.members.standing(context);
        for (host, endpoint) in self.channel.records.remote_endpoints() {
            if hosts.contains(&host) || standing(host) == OriginStanding::Stranger {
                continue;
            }

            // If the container's labels are unknown here, assume that the policies apply. Its own
            // host may know the labels.
            let holder = self.cluster.owner(endpoint);
            let is_subject = policies.iter().any(|policy| {
                holder
                    .as_ref()
                    .is_none_or(|holder| world.is_subject(policy, &holder.workload))
            });
            if is_subject {
                hosts.insert(host);
            }
        }

        hosts
    }
}
