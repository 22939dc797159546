//! The addresses, names and projects of this host that the other hosts of a cluster with host keys refuse.

use std::collections::BTreeSet;
use std::sync::Arc;

use weave_api_types::hosts::Refused;
use weave_membership::members::Members;
use weave_names::authority::Refusal;
use weave_types::allowed::AllowedAddresses;

use crate::parts::Parts;
use crate::trust::grants::remedy;

/// Maximum number of things that are listed.
const MAX_LISTED: usize = 32;

/// Applies the other hosts' checks to this host's containers and names.
pub(super) fn list(parts: &Parts, members: &Members, allowed: &AllowedAddresses) -> Vec<Refused> {
    let Some(own) = members.credentials().own().filter(|own| own.is_member()) else {
        return Vec::new();
    };
    let networks = parts
        .networks
        .as_ref()
        .map(|registry| Arc::clone(registry.table()))
        .unwrap_or_default();
    let mut all = BTreeSet::new();
    let mut add = |what, refusal| {
        all.insert(Refused {
            command: remedy(own, &refusal),
            what,
        })
    };
    for (_, port) in parts.policy.ports().iter() {
        let project = port.workload().map(|workload| workload.namespace.clone());
        if let Some(project) = project.filter(|project| !own.may_run(project)) {
            add(
                format!("the labels of the project {project}"),
                Refusal::Project(project),
            );
        }
        for prefix in port
            .further_sources()
            .iter()
            .filter(|prefix| !allowed.allows(own.name, prefix.ip()))
        {
            add(format!("packets from {prefix}"), Refusal::Address(*prefix));
        }
        for address in port.addresses() {
            if !allowed.allows(own.name, address) {
                let network = networks.at(address).map(|entry| entry.network.name.to_string());
                let foreign = network.filter(|network| !own.may_use_network(network));
                add(
                    format!("the address {address}"),
                    foreign.map_or(Refusal::Address(address.into()), Refusal::Network),
                );
            }
        }
    }
    for (id, refusal) in parts.names.iter().flat_map(|table| table.names().refused()) {
        add(
            format!("the name {}", id.hostname().trim_end_matches('.')),
            refusal,
        );
    }
    all.into_iter().take(MAX_LISTED).collect()
}
