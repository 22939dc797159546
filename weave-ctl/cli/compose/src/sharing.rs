//! Finds services that must run on the same host, because they share something that a network
//! cannot carry, such as a volume or a namespace. This module does no I/O.

use std::path::Path;

use crate::project::{Project, Service, Services, join, quoted};

/// A pair of services that must run on the same host, and the resource that they share.
#[derive(Debug)]
pub(crate) struct ServiceTie {
    pub services: [String; 2],
    /// The shared resource, for messages.
    pub shared: String,
    pub is_volume: bool,
}

impl ServiceTie {
    /// Returns whether either of the two tied services is in `services`.
    pub fn touches(&self, services: &Services) -> bool {
        self.services.iter().any(|name| services.contains(name))
    }
}

/// Returns the ties of the `active` services. `is_copied` tells whether a path is copied to every
/// host along with the project, in which case sharing it is no tie.
pub(crate) fn ties(
    project: &Project,
    active: &Services,
    is_copied: impl Fn(&Path) -> bool,
) -> Vec<ServiceTie> {
    let mut ties = Vec::new();

    for (name, service) in project
        .services
        .iter()
        .filter(|(name, _)| active.contains(*name))
    {
        for (other_name, other) in project.services.iter().filter(|(other, _)| *other != name) {
            let services = [name.clone(), other_name.clone()];
            let run_together =
                active.contains(other_name) || !service.profiles.is_disjoint(&other.profiles);

            if let Some(key) = reference(service, other_name, other) {
                ties.push(ServiceTie {
                    services,
                    shared: format!("a container, through {key}"),
                    is_volume: false,
                });
            } else if run_together
                && let Some(source) = shared_volume(project, [service, other], &is_copied)
            {
                ties.push(ServiceTie {
                    services,
                    shared: format!("the volume {}", quoted(source)),
                    is_volume: true,
                });
            }
        }
    }

    ties
}

/// Returns the Compose key, such as `volumes_from`, by which `service` uses the volumes or a
/// namespace of `target`, whose name is `name`.
fn reference(service: &Service, name: &str, target: &Service) -> Option<&'static str> {
    let mut volume_sources = service.volumes_from.iter();
    if volume_sources
        .any(|value| refers_to(value, name, target) || value.split(':').next() == Some(name))
    {
        return Some("volumes_from");
    }

    let namespaces = [
        ("network_mode", service.network_mode.as_str()),
        ("ipc", service.ipc.as_str()),
        ("pid", service.pid.as_deref().unwrap_or_default()),
    ];
    namespaces
        .into_iter()
        .find(|(_, value)| refers_to(value, name, target))
        .map(|(key, _)| key)
}

/// Returns whether a value of the form `service:NAME` or `container:NAME` means the service
/// `target`, whose key is `name`.
fn refers_to(value: &str, name: &str, target: &Service) -> bool {
    let mut parts = value.split(':');

    match parts.next() {
        Some("service") => parts.next() == Some(name),
        Some("container") => parts.next() == Some(&target.container_name),
        _ => false,
    }
}

/// Returns a volume or directory that both services mount, and that at least one of them can write.
fn shared_volume<'a>(
    project: &Project,
    pair: [&'a Service; 2],
    is_copied: impl Fn(&Path) -> bool,
) -> Option<&'a str> {
    let [first, second] = pair.map(|service| project.local_mounts(service));

    for (source, mount) in &first {
        for (other_source, other_mount) in &second {
            let a = Path::new(source);
            let b = Path::new(other_source);
            let is_written = mount.is_writable() || other_mount.is_writable();
            let is_nested = a.starts_with(b) || b.starts_with(a);

            if is_written && is_nested && !is_copied(a) && !is_copied(b) {
                return Some(source.max(other_source));
            }
        }
    }

    None
}

/// Groups the services that are tied to each other, directly or through other services.
pub(crate) fn groups(ties: &[ServiceTie]) -> Vec<Services> {
    let mut groups = Vec::<Services>::new();

    for tie in ties {
        let mut merged = Services::from(tie.services.clone());
        let touched = groups.extract_if(.., |group| {
            tie.services.iter().any(|name| group.contains(name))
        });
        merged.extend(touched.flatten());
        groups.push(merged);
    }

    groups.sort();
    groups
}

/// Returns warnings about `active` services whose settings limit them to their own host.
pub(crate) fn warnings(project: &Project, active: &Services) -> Vec<String> {
    let warnings = [
        warning(
            project,
            active,
            |service| ["host", "bridge", "default"].contains(&service.network_mode.as_str()),
            "network_mode keeps a service off weave, so it reaches the others only at their hosts' published ports.",
        ),
        warning(
            project,
            active,
            uses_traefiks_provider,
            "Traefik's Docker provider sees only the containers of its own host. Run labelled services on Traefik's host, or \
             route to them by name (docs/guides/reverse-proxy.md).",
        ),
        warning(
            project,
            active,
            |service| has_dockers_socket(service) && !is_traefik(service),
            "Docker's socket shows only the containers of one host. Run such a service beside those that it manages.",
        ),
    ];

    warnings.into_iter().flatten().collect()
}

/// Returns `text` after the names of the `active` services to which it `applies`, if there are any.
fn warning(
    project: &Project,
    active: &Services,
    applies: fn(&Service) -> bool,
    text: &str,
) -> Option<String> {
    let found = active
        .iter()
        .filter(|name| project.services.get(*name).is_some_and(applies));
    let names = join(found, ", ");

    (!names.is_empty()).then(|| format!("{names}: {text}"))
}

fn has_dockers_socket(service: &Service) -> bool {
    let mut sources = service.volumes.iter().filter_map(|mount| mount.source());
    sources.any(|source| source.ends_with("docker.sock"))
}

fn is_traefik(service: &Service) -> bool {
    service
        .image
        .rsplit('/')
        .next()
        .is_some_and(|name| name.starts_with("traefik"))
}

fn uses_traefiks_provider(service: &Service) -> bool {
    let has_labels = service.labels.keys().any(|key| key.starts_with("traefik."));
    let is_disabled = service
        .labels
        .get("traefik.enable")
        .is_some_and(|value| value == "false");

    (has_labels && !is_disabled) || (is_traefik(service) && has_dockers_socket(service))
}
