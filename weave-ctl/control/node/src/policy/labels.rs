//! Labels of this host's containers and pods.

use std::collections::BTreeSet;
use std::net::IpAddr;

use weave_ipam::operations::EXPOSE;
use weave_mesh::records::OriginStanding;
use weave_names::entry::NameScope;
use weave_names::names::Names;
use weave_policy::world::AddressOwner;

use super::{Labelling, Policy, PolicyContext, ports};
use crate::Time;

impl Policy {
    pub(super) fn publish_containers(&mut self, time: Time) {
        let records = &mut self.channel.records;
        let published = if self.has_left {
            records.forwards = false;
            records.set_endpoints(time.unix_ms, std::iter::empty())
        } else {
            records.set_endpoints(time.unix_ms, self.ports.endpoints(&self.others))
        };
        if let Err(why) = published {
            self.errors += 1;
            tracing::warn!(error = %why, "cannot publish the labels of this host's containers");
        }

        let endpoints = self.ports.endpoints(&self.others);
        let missing = endpoints.filter(|(ifindex, endpoint)| {
            !self.has_left && !records.has_published(*ifindex, endpoint)
        });
        let unpublished = missing.map(|(ifindex, _)| ifindex).collect();

        self.revision += u64::from(self.unpublished != unpublished);
        self.unpublished = unpublished;
    }

    /// Returns the container behind a port, as the local rules should see it.
    ///
    /// Returns `None` if policies exist and the container's labels could not be published, which
    /// closes the port. Otherwise other hosts would apply no deny rule to the container.
    pub(super) fn enforced_owner(&self, ifindex: u32) -> Option<AddressOwner> {
        if self.unpublished.contains(&ifindex) && self.has_policies() {
            return None;
        }

        self.cluster
            .owner(self.ports.get(ifindex)?.endpoint.as_ref()?)
    }

    pub(super) fn label(
        &mut self,
        context: &PolicyContext<'_>,
        ifindex: u32,
        labelling: Labelling,
    ) {
        // When two containers claim an address, the one with the later `since` wins. Choose a value
        // above all earlier claims, even if their hosts' clocks are ahead. Claims of unreachable
        // hosts can be ignored, because they lose anyway.
        let port = self.ports.get(ifindex);
        let addresses = port.map(ports::LabelledPort::addresses).unwrap_or_default();
        let earlier = self
            .channel
            .records
            .remote_endpoints()
            .filter(|(host, other)| {
                other
                    .addresses
                    .iter()
                    .any(|address| addresses.contains(address))
                    && context.mesh.peer(*host).is_some()
            });
        let since = earlier
            .map(|(_, other)| other.since.saturating_add(1))
            .fold(context.time.unix_ms, u64::max);

        self.ports.label(ifindex, labelling, since);
        self.remember_port(ifindex);
    }

    /// Labels the ports of pods that are known by their addresses only.
    pub(super) fn find_pods(&mut self, context: &PolicyContext<'_>) {
        let found: Vec<_> = self
            .ports
            .unlabelled()
            .filter_map(|(ifindex, _, labelling)| {
                let Labelling::PodAt(addresses) = labelling else {
                    return None;
                };
                let mut pod = self.cluster.endpoint_with(addresses)?;
                pod.addresses.clone_from(addresses);
                Some((ifindex, pod))
            })
            .collect();

        for (ifindex, pod) in found {
            self.label(context, ifindex, Labelling::Known(pod));
        }
    }

    /// Returns the addresses assigned to this host itself and to containers on other hosts. Weave
    /// Net hosts publish no containers, so their addresses are taken from their DNS entries.
    pub(super) fn given_elsewhere(&self, context: &PolicyContext<'_>) -> BTreeSet<IpAddr> {
        let mut given = self.host_addresses.clone();
        if self.has_policies() {
            given.extend(self.history.doubtful());
        }

        let standing = self.members.standing(context);
        for (host, address) in self.members.remote_addresses(&self.channel.records) {
            if standing(host) != OriginStanding::Stranger {
                given.insert(address);
            }
        }

        for (id, state) in context.names.into_iter().flat_map(Names::names) {
            let is_of_container =
                id.scope() == NameScope::WeaveNet && id.container() != "weave:extern";
            if state.is_live() && (is_of_container || id.container() == EXPOSE) {
                given.insert(id.ip());
            }
        }

        given
    }
}
