//! Compares what a server runs with its share of a release.

use crate::container::{Container, ContainerState};
use crate::health::Lifetime;
use crate::ledger::{FORMER, ReleaseNumber};
use crate::share::Share;
use crate::snapshot::Survey;
use crate::step::Reason;

/// A way in which a service differs from its release.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Deviation<'a> {
    pub service: &'a str,
    /// `None` if containers are missing, or there are too many.
    pub container: Option<&'a Container>,
    pub reason: Reason,
}

/// Returns why a container is not what a share asks for. `revision` is its service's in that share.
#[must_use]
pub fn mismatch(
    container: &Container,
    share: &Share,
    revision: Option<&str>,
    number: ReleaseNumber,
) -> Option<Reason> {
    let Some(service) = share.services.get(&container.service) else {
        let is_elsewhere = share.outline["services"][&container.service].is_object();
        return Some(if is_elsewhere {
            Reason::Moved
        } else {
            Reason::Removed
        });
    };

    match container.revision.as_deref() {
        None if number != FORMER => Some(Reason::TakenOver),
        Some(own) if Some(own) != revision => Some(Reason::Unknown),
        // Tools that replace a container copy its labels.
        _ if container.image_id != service.image.id => Some(Reason::OtherImage),
        _ if service
            .model
            .networks()
            .any(|name| !container.networks.contains(name)) =>
        {
            Some(Reason::NetworkChanged)
        }
        _ if container.has_lost_files => Some(Reason::FilesLost),
        _ => None,
    }
}

/// Returns all that keeps a server from running exactly its share.
#[must_use]
pub fn deviations<'a>(
    survey: &'a Survey,
    share: &'a Share,
    number: ReleaseNumber,
) -> Vec<Deviation<'a>> {
    let mut found = Vec::new();

    for container in survey
        .containers
        .iter()
        .filter(|container| !share.places(&container.service))
    {
        let reason = mismatch(container, share, None, number);
        found.extend(reason.map(|reason| Deviation {
            service: &container.service,
            container: Some(container),
            reason,
        }));
    }

    for (name, service) in share.managed() {
        let revision = share.revision(name);
        let lifetime = service.lifetime(false);

        for container in survey.containers_of(name) {
            let has_ended = match container.state {
                ContainerState::Exited(0) => lifetime != Lifetime::Daemon,
                ContainerState::Exited(_) => service.is_job && service.is_optional,
                _ => false,
            };
            let is_down = !container.state.is_running() && !has_ended;

            let reason = mismatch(container, share, revision.as_deref(), number)
                .or(is_down.then_some(Reason::Stopped));
            found.extend(reason.map(|reason| Deviation {
                service: name,
                container: Some(container),
                reason,
            }));
        }

        let (from, to) = (
            survey.containers_of(name).count(),
            service.definition().replicas(),
        );
        if from != to {
            found.push(Deviation {
                service: name,
                container: None,
                reason: Reason::Replicas { from, to },
            });
        }
    }

    found
}
