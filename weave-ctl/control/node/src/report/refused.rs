//! Lists the addresses, names and labels that other hosts refuse to accept from their publisher. If
//! the cluster has host keys but is not locked yet, these will be refused once it is.

use std::collections::BTreeMap;
use std::net::IpAddr;

use weave_api_types::hosts::RefusedResource;
use weave_ipam::operations::EXPOSE;
use weave_membership::roster::RosterHost;
use weave_names::authority::{NameAuthority, NameRefusal};
use weave_policy::workload::Workload;

use crate::parts::GossipParts;
use crate::trust::grants::remedy;

/// Maximum number of refusals in a list.
const MAX_LISTED: usize = 32;

/// Predicts refusals by running the checks that receiving hosts apply to containers and names.
pub(crate) struct RefusalCollector<'a> {
    parts: &'a GossipParts,
    authority: &'a NameAuthority,
    /// Refusals found so far, keyed by the command that fixes them and by what is refused.
    found: BTreeMap<(Option<String>, String), RefusedResource>,
}

impl<'a> RefusalCollector<'a> {
    /// Returns what the other hosts refuse from this one.
    pub(crate) fn of_this_host(
        parts: &'a GossipParts,
        authority: &'a NameAuthority,
    ) -> Vec<RefusedResource> {
        Self::list(parts, authority, false)
    }

    /// Returns what is refused from any host, based on the records that each has published.
    pub(crate) fn of_all_hosts(
        parts: &'a GossipParts,
        authority: &'a NameAuthority,
    ) -> Vec<RefusedResource> {
        Self::list(parts, authority, true)
    }

    fn list(
        parts: &'a GossipParts,
        authority: &'a NameAuthority,
        has_others: bool,
    ) -> Vec<RefusedResource> {
        let members = &authority.members;
        let Some(own) = members.credentials().own().filter(|own| own.is_member()) else {
            return Vec::new();
        };

        let found = BTreeMap::new();
        let mut refusals = Self {
            parts,
            authority,
            found,
        };

        refusals.check_ports(own);
        for (origin, endpoint) in parts.policy.remote_endpoints() {
            if has_others && let Some(host) = members.get(origin) {
                refusals.check_container(host, Some(&endpoint.workload), &endpoint.addresses);
            }
        }
        for host in members
            .all()
            .filter(|host| has_others || host.name == own.name)
        {
            refusals.check_names(host);
        }

        refusals.found.into_values().take(MAX_LISTED).collect()
    }

    fn add(
        &mut self,
        host: &RosterHost,
        what: String,
        refusal: &NameRefusal,
        addresses: &[IpAddr],
    ) -> &mut RefusedResource {
        let command = remedy(host, refusal);
        let entry = self.found.entry((command.clone(), what.clone()));
        let refused = entry.or_insert(RefusedResource {
            command,
            what,
            name: None,
            addresses: Vec::new(),
        });
        refused.addresses.extend(addresses);
        refused
    }

    fn check_ports(&mut self, own: &RosterHost) {
        for (_, port) in self.parts.policy.ports().iter() {
            self.check_container(own, port.workload(), &port.addresses());
            for prefix in port.further_sources() {
                if !self.authority.allowed.allows(own.name, prefix.ip()) {
                    self.add(
                        own,
                        format!("packets from {prefix}"),
                        &NameRefusal::Address(*prefix),
                        &port.addresses(),
                    );
                }
            }
        }
    }

    fn check_container(
        &mut self,
        host: &RosterHost,
        workload: Option<&Workload>,
        addresses: &[IpAddr],
    ) {
        let project = workload.map(|workload| &workload.namespace);
        if let Some(project) = project.filter(|project| !host.may_run(project)) {
            self.add(
                host,
                format!("the labels of the project {project}"),
                &NameRefusal::Project(project.clone()),
                addresses,
            );
        }

        for &address in addresses {
            if self.authority.allowed.allows(host.name, address) {
                continue;
            }

            let entry = self
                .parts
                .networks
                .as_ref()
                .and_then(|registry| registry.table().at(address));
            let network = entry.map(|entry| entry.network.name.to_string());
            let foreign = network.filter(|network| !host.may_use_network(network));
            let refusal =
                foreign.map_or(NameRefusal::Address(address.into()), NameRefusal::Network);
            self.add(host, format!("the address {address}"), &refusal, &[address]);
        }
    }

    fn check_names(&mut self, host: &RosterHost) {
        let tables = self.parts.names.iter();
        for (id, refusal) in
            tables.flat_map(|table| table.names().refused(self.authority, host.name))
        {
            let name = id.hostname().trim_end_matches('.');
            // Don't suggest a fix for the host's own name. Adding the project `default` to its
            // scope would let the host take the name of any container in that project.
            let is_of_host = id.container() == EXPOSE && matches!(refusal, NameRefusal::Project(_));
            let refusal = if is_of_host {
                NameRefusal::Never
            } else {
                refusal
            };

            let refused = self.add(host, format!("the name {name}"), &refusal, &[id.ip()]);
            refused.name = Some(name.to_owned());
        }
    }
}
