//! The addresses, names and projects of this host that the other hosts of a cluster with host keys refuse.

use std::collections::BTreeSet;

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
    let mut all = BTreeSet::new();
    let mut add = |what, refusal| {
        all.insert(Refused {
            command: remedy(own, &refusal),
            what,
        })
    };
    for (_, port) in parts.policy.ports().iter() {
        let project = port
            .workload()
            .map(|workload| workload.namespace.to_ascii_lowercase());
        if let Some(project) = project.filter(|project| !own.may_run(project)) {
            add(
                format!("the labels of the project {project}"),
                Refusal::Project(project),
            );
        }
        for address in port.addresses() {
            if !allowed.allows(own.name, address) {
                add(format!("the address {address}"), Refusal::Address(address));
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
