//! Builds snapshots of policies and containers, and asks the kernel to enforce them.
//!
//! A `World` is a snapshot of everything that verdicts depend on. The node outputs it inside a
//! `PolicySnapshot`, and tracks the result in an `EnforcementAttempt`. Once an attempt has
//! finished, the hosts that are waiting for it receive their receipts.

use std::sync::Arc;

use weave_ipam::allocator::Allocator;
use weave_policy::document::Document;
use weave_policy::gossip::PolicyReceipts;
use weave_policy::world::{LocalPort, World};
use weave_types::address::IpNetwork;

use super::{
    DOCUMENTS_LOST, DOCUMENTS_TIMEOUT, DueReceipts, EnforcementAttempt, LABELS_TIMEOUT, Policy,
    PolicyContext, PolicyOutput, PolicySnapshot, members,
};
use crate::NodeOutput;

impl Policy {
    /// Returns the documents that hosts have published through gossip. In Kubernetes there are
    /// none, because such documents would bypass the API server's access control.
    fn published(&self) -> impl Iterator<Item = &Arc<Document>> {
        let all = if self.is_kubernetes {
            None
        } else {
            Some(self.channel.records.documents())
        };
        all.into_iter()
            .flatten()
            .map(|published| published.document)
    }

    /// Returns the documents with rules, from all sources.
    pub(super) fn policies(&self) -> impl Iterator<Item = &Arc<Document>> {
        let all = self.cluster.documents().chain(self.published());
        all.filter(|document| document.is_policy())
    }

    pub(super) fn has_policies(&self) -> bool {
        self.policies().next().is_some()
    }

    /// Returns whether there is a policy, or a sandbox on this host.
    pub(super) fn has_rules(&self) -> bool {
        let mut local = self.ports.iter().filter_map(|(_, port)| port.workload());
        self.has_policies() || local.any(|workload| workload.egress.is_some())
    }

    /// Returns whether the policy directory, the API server and the other hosts have delivered
    /// their initial documents and labels. Until then, the kernel keeps its current rules.
    pub(super) fn knows_sources(&mut self, context: &PolicyContext<'_>) -> bool {
        if self.directory.is_none()
            || !self.ports.is_scanned()
            || (self.is_kubernetes && !self.cluster.is_known())
        {
            return false;
        }

        let now = context.time.now;
        let known_from = *self.known_from.get_or_insert_with(|| {
            if context.mesh.membership(now).neighbours.is_empty() {
                now
            } else {
                now + DOCUMENTS_TIMEOUT
            }
        });

        let awaits_labels = now < known_from + LABELS_TIMEOUT
            && !self.last.result.is_enabled
            && self.has_policies()
            && self.ports.iter().any(|(_, port)| port.is_unasked());
        (self.channel.has_received || known_from <= now) && !awaits_labels
    }

    /// Returns a snapshot of everything that verdicts depend on.
    pub(super) fn world(&self, context: &PolicyContext<'_>) -> World {
        let cluster = &self.cluster;
        let records = &self.channel.records;
        let mut world = World::default();
        world.host.clone_from(&self.host_addresses);
        world.exempt.clone_from(&self.exemptions);
        world.ipv6 = self.members.ipv6();
        let managed = context.allocator.into_iter().flat_map(Allocator::managed);
        world.subnets = managed.map(Into::into).collect();
        world
            .subnets
            .extend(world.ipv6.map(|range| IpNetwork::V6(range.prefix())));
        world.documents.extend(self.published().cloned());

        let settled = cluster.fill(&mut world);
        // A node gossips a new pod before the API server reports it, so use the gossiped pods too.
        // Skip those that contradict the API server.
        let remote = self
            .members
            .remote_containers(context, records, |endpoint| {
                !settled.is_claimed_by(endpoint) && !cluster.has_addresses(endpoint)
            });
        for endpoint in remote {
            world.set_owner(&endpoint.addresses, cluster.owner(&endpoint).as_ref());
            world.set_unfiltered(&endpoint.addresses, &endpoint.unfiltered);
        }

        self.members.add_unjoined(context, records, &mut world);
        self.members
            .add_limited_hosts(self.own, records, &mut world);

        for (ifindex, port) in self.ports.iter() {
            let holder = self.enforced_owner(ifindex);
            let addresses = port.addresses();
            world.set_owner(&addresses, holder.as_ref());
            world.set_unfiltered(&addresses, &self.others.unfiltered(&port.info));
            if let Some((endpoint, address)) = port.endpoint.as_ref().zip(addresses.first()) {
                let bound = endpoint
                    .published
                    .iter()
                    .filter(|published| !published.is_pending());
                world
                    .published
                    .extend(bound.map(|published| (*published, *address)));
            }

            let local = LocalPort {
                workload: holder.map(|holder| holder.workload),
                addresses,
                netns_id: port.info.netns_id,
                secondary: None,
            };
            world.ports.insert(ifindex, local);
        }

        self.add_secondary_ports(&mut world);
        members::add_published_ports(context, records, &mut world);

        // Note whether a restricted container has lost its labels, or the interface that carried
        // them. It must not escape its rules that way.
        let primary = self.ports.iter().map(|(_, port)| &port.info);
        let mut all = primary.chain(self.others.ports.values().map(|(info, _)| info));
        world.has_lost_labels = all.any(|info| {
            info.was_restricted
                && world
                    .ports
                    .get(&info.ifindex)
                    .is_some_and(|port| port.workload.is_none())
        });

        world.finish()
    }

    /// Starts enforcing the current revision. The attempt finishes at once if there is nothing to
    /// write to the kernel.
    pub(super) fn enforce(&mut self, context: &PolicyContext<'_>, out: &mut Vec<NodeOutput>) {
        let mut attempt = EnforcementAttempt {
            revision: self.revision,
            at: context.time.now,
            ..EnforcementAttempt::default()
        };
        let receipts = self.channel.take_receipts();

        if self.documents_lost {
            attempt.result.is_enabled = true;
            attempt.result.failure = Some(DOCUMENTS_LOST.to_owned());
        } else if self.last.result.is_enabled || self.has_rules() {
            let mut world = self.world(context);
            self.follow_owners(context, &world);
            attempt.quarantined = self.add_quarantines(context, &mut world);
            attempt.world = Arc::new(world);
            self.earlier = Arc::clone(&attempt.world);

            out.push(NodeOutput::Policy(PolicyOutput::Enforce(PolicySnapshot {
                world: Arc::clone(&attempt.world),
                ports: self.filtered_ports(),
                interfaces: self.others.containers.clone(),
                sources: self.sources.clone().unwrap_or_default().1,
                is_first: !self.last.result.is_enabled,
            })));
            self.enforcing = Some((attempt, receipts));
            return;
        } else {
            self.earlier = Arc::default();
            self.follow_owners(context, &World::default());
            if self.last.revision == 0 {
                out.push(NodeOutput::Policy(PolicyOutput::Unused));
            }
        }

        self.finish(attempt, receipts);
    }

    pub(super) fn finish(&mut self, attempt: EnforcementAttempt, receipts: PolicyReceipts) {
        let error = attempt.result.first_error();
        if let Some(why) = error {
            self.errors += 1;
            if self.last.result.first_error() != error {
                tracing::error!(error = %why, "cannot enforce network policy");
            }
        }

        self.last = attempt;
        self.confirm(receipts);
    }

    /// Queues receipts that tell other hosts whether the latest attempt has enforced their records.
    pub(super) fn confirm(&mut self, mut receipts: PolicyReceipts) {
        if !receipts.is_empty() {
            receipts.retain_claims(|claim| self.last.world.agrees_with(claim));
            self.receipts.push(DueReceipts {
                receipts,
                is_enforced: self.last.result.first_error().is_none(),
            });
        }
    }
}
