//! Finds what services share that no network carries between hosts. No I/O.

use std::collections::BTreeSet;
use std::path::Path;

use weave_docker::container::is_part_of_host;

use super::project::{Project, Service};

/// Returns a sentence for each thing that ties a service to a host, or to another service.
pub(super) fn warnings(project: &Project) -> Vec<String> {
    let mut warnings = shared_volumes(project);
    for (name, service) in &project.services {
        warnings.extend(ties(name, service));
    }
    warnings
}

/// One service's use of a volume, or of a path of the host.
struct Use<'a> {
    service: &'a str,
    source: &'a str,
    is_writable: bool,
}

fn shared_volumes(project: &Project) -> Vec<String> {
    let mut uses = Vec::new();
    for (name, service) in &project.services {
        for mount in &service.volumes {
            if let Some(source) = mount.source().filter(|source| !is_part_of_host(source)) {
                uses.push(Use {
                    service: name,
                    source,
                    is_writable: mount.is_writable(),
                });
            }
        }
    }
    let mut warnings = Vec::new();
    for source in BTreeSet::from_iter(uses.iter().map(|one| one.source)) {
        let within = Vec::from_iter(
            uses.iter()
                .filter(|one| Path::new(one.source).starts_with(source)),
        );
        let services = BTreeSet::from_iter(within.iter().map(|one| one.service));
        if services.len() < 2 {
            continue;
        }
        let services = Vec::from_iter(services).join(", ");
        let advice = if within.iter().any(|one| one.is_writable) {
            "Run them on the same host, or use shared storage."
        } else {
            "They only read it, so a copy on each host is enough."
        };
        warnings.push(format!(
            "The services {services} share the volume {source}, which does not cross hosts. {advice}"
        ));
    }
    warnings
}

fn ties(name: &str, service: &Service) -> Vec<String> {
    let mut shared = vec![
        ("network_mode", service.network_mode.as_str()),
        ("ipc", service.ipc.as_str()),
        ("pid", service.pid.as_deref().unwrap_or_default()),
    ];
    shared.retain(|(_, value)| value.starts_with("service:") || value.starts_with("container:"));
    shared.extend(
        service
            .volumes_from
            .iter()
            .map(|other| ("volumes_from", other.as_str())),
    );
    let mut warnings = Vec::new();
    for (key, value) in shared {
        warnings.push(format!(
            "The service {name} has '{key}: {value}', so both must run on the same host."
        ));
    }
    let mode = service.network_mode.as_str();
    if ["host", "bridge", "default"].contains(&mode) {
        warnings.push(format!(
            "The service {name} has 'network_mode: {mode}', so it is not on weave, and reaches other services only at \
             published ports."
        ));
    }
    warnings
}
