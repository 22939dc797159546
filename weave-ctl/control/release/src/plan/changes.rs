//! Decides what happens to each service's containers on one server, and when they count as ready.

use std::collections::{BTreeMap, BTreeSet};

use super::context::{Context, Server};
use super::data::Direction;
use crate::Services;
use crate::container::{Container, ContainerState};
use crate::data::Presence;
use crate::health::{Expectation, PROBATION, PortRule, is_steady};
use crate::image::Image;
use crate::ledger::{FORMER, ReleaseNumber};
use crate::model::{FailureAction, UpdateOrder};
use crate::share::{ServiceShare, Share};
use crate::status::mismatch;
use crate::step::{Change, HoldMode, Reason};

pub(super) struct ServiceChange<'a> {
    pub service: &'a ServiceShare,
    pub change: Change,
    pub reason: Reason,
    /// Containers that an interrupted command has left, and that go before anything else.
    pub leftovers: Vec<&'a Container>,
    /// All other containers.
    pub containers: Vec<&'a Container>,
    /// Containers that are not of the release.
    pub stale: Vec<&'a Container>,
    pub start: StartMode,
    pub hold: Option<HoldMode>,
    pub expectation: Expectation,
    pub on_failure: FailureAction,
    /// Whether a container runs now.
    pub is_running: bool,
    /// Whether a container serves now.
    pub is_serving: bool,
    /// Whether the service has a problem that the release is not to blame for.
    pub is_ailing: bool,
    /// Whether an undo has to try without the service's image, which is gone.
    pub lacks_image: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum StartMode {
    /// Compose starts the service in place of what it has.
    InPlace,
    /// New containers start beside the stale ones, up to this total.
    Beside(usize),
    /// Enough containers of the release run, so only the stale ones go.
    Needless,
}

impl ServiceChange<'_> {
    pub fn restart(&mut self, reason: Reason) {
        if self.is_running
            && matches!(self.change, Change::Keep | Change::Scale | Change::Start)
            && self.start == StartMode::InPlace
        {
            (self.change, self.reason) = (Change::Restart, reason);
            self.expectation.is_established = false;
        }
    }

    /// Returns whether the change needs the service's image.
    pub fn creates_containers(&self) -> bool {
        matches!(self.change, Change::Create | Change::Update)
            || matches!(self.reason, Reason::Replicas { from, to } if from < to)
    }

    /// Returns whether the change takes a serving replica away for a while, or replaces it.
    pub fn interrupts(&self) -> bool {
        self.is_serving && matches!(self.change, Change::Update | Change::Restart)
    }
}

/// Compares one server's containers with its share.
pub(super) struct Comparison<'a> {
    pub context: &'a Context<'a>,
    pub server: &'a Server<'a>,
    pub share: &'a Share,
    pub number: ReleaseNumber,
    pub direction: Direction,
    pub outdated_networks: &'a BTreeSet<String>,
}

impl<'a> Comparison<'a> {
    pub fn changes(&self) -> BTreeMap<&'a String, ServiceChange<'a>> {
        self.share
            .managed()
            .map(|(name, service)| (name, self.change_of(name, service)))
            .collect()
    }

    fn change_of(&self, name: &'a str, service: &'a ServiceShare) -> ServiceChange<'a> {
        let revision = self.share.revision(name);
        let (leftovers, containers) = self.sort_out(name);

        let (mut good, mut stale, mut cause) = (Vec::new(), Vec::new(), None);
        for container in containers.iter().copied() {
            match self.objection(container, service, revision.as_deref()) {
                Some(reason) => {
                    stale.push(container);
                    cause.get_or_insert(reason);
                }
                None => good.push(container),
            }
        }

        // Docker goes on stopping a container when the command that asked for it is gone.
        let is_being_stopped = good.iter().any(|container| {
            container.is_unlisted
                || leftovers
                    .iter()
                    .any(|other| other.is_unborn_successor_of(container))
        });
        let is_paused = good
            .iter()
            .any(|container| container.state == ContainerState::Paused);
        let is_running = containers
            .iter()
            .any(|container| container.state.is_running());
        let (from, to) = (containers.len(), service.definition().replicas());
        let is_complete = good.len() == to
            && good.iter().all(|container| container.state.is_running())
            && !is_being_stopped;

        let mut start = StartMode::InPlace;
        let (change, reason) = match cause {
            _ if containers.is_empty() => (Change::Create, Reason::New),
            Some(_) if is_complete => {
                start = StartMode::Needless;
                (Change::Scale, Reason::Interrupted)
            }
            Some(reason) => (Change::Update, reason),
            None if is_paused => (Change::Restart, Reason::Stopped),
            None if is_being_stopped && is_running => (Change::Restart, Reason::Interrupted),
            None if from != to => (Change::Scale, Reason::Replicas { from, to }),
            None if containers
                .iter()
                .any(|container| container.state.is_stopped()) =>
            {
                (Change::Start, Reason::Stopped)
            }
            None => (Change::Keep, Reason::Unchanged),
        };
        if change == Change::Update && is_running && self.may_start_first(name, service, &stale) {
            start = StartMode::Beside(from + to.saturating_sub(good.len()));
        }

        let is_released = self
            .context
            .current_share(self.server)
            .is_some_and(|share| share.revision(name) == revision);
        let is_ailing = is_released
            && !service.is_job
            && matches!(change, Change::Keep | Change::Start)
            && !containers.iter().all(|container| is_steady(container));
        let on_failure = match service.definition().deploy.update_config.failure_action() {
            Ok(action) if self.direction == Direction::Forward => action,
            _ => FailureAction::Rollback,
        };

        ServiceChange {
            expectation: Expectation {
                revision: revision.filter(|_| self.number != FORMER),
                ..self.expectation(name, service, change, &containers)
            },
            lacks_image: self.direction == Direction::Undo
                && matches!(change, Change::Create | Change::Update)
                && self.server.id_of(&service.named_image()).is_none(),
            is_serving: containers.iter().any(|container| is_steady(container)),
            hold: None,
            leftovers,
            containers,
            service,
            change,
            reason,
            stale,
            start,
            on_failure,
            is_running,
            is_ailing,
        }
    }

    /// Separates the containers that an interrupted command has left beside their twins from the others.
    fn sort_out(&self, name: &'a str) -> (Vec<&'a Container>, Vec<&'a Container>) {
        let all = self.server.containers_of(name);
        let is_unborn = |container: &Container| {
            all.clone()
                .any(|other| container.is_unborn_successor_of(other))
        };
        let has_listed = all
            .clone()
            .any(|container| !container.is_unlisted && !is_unborn(container));

        all.clone()
            .partition(|container| is_unborn(container) || (container.is_unlisted && has_listed))
    }

    fn objection(
        &self,
        container: &Container,
        service: &ServiceShare,
        revision: Option<&str>,
    ) -> Option<Reason> {
        match (
            mismatch(container, self.share, revision, self.number),
            self.server.version_of(container),
        ) {
            (Some(Reason::Unknown), Some(version)) => Some(match service.differences(version) {
                none if none.is_empty() && service.images().any(Image::is_future) => {
                    Reason::ImagePending
                }
                differences => Reason::Changed(differences),
            }),
            (None, _) if !container.networks.is_disjoint(self.outdated_networks) => {
                Some(Reason::NetworkChanged)
            }
            (reason, _) => reason,
        }
    }

    fn is_lender(&self, name: &str) -> bool {
        self.share
            .services
            .values()
            .any(|other| other.definition().lenders().any(|lender| lender == name))
    }

    fn may_start_first(&self, name: &str, service: &ServiceShare, stale: &[&Container]) -> bool {
        let definition = service.definition();
        let revision = self.share.revision(name);
        let is_told_apart = stale.iter().all(|container| {
            container.revision != revision && container.networks.is_disjoint(self.outdated_networks)
        });
        if definition.deploy.update_config.order != UpdateOrder::StartFirst
            || !is_told_apart
            || self.number == FORMER
            || self.direction.stops_first_on(self.server)
        {
            return false;
        }

        let mut places = stale
            .iter()
            .flat_map(|container| self.server.places_of(container));
        let obstacle = if self.is_lender(name) {
            "another service shares its container"
        } else if !definition.ignores_volumes()
            && places.any(|place| self.server.presence(name, &place) == Presence::Data)
        {
            // Two database servers on one directory destroy it.
            "two containers would write to its data. If they may, give it the label weave.volumes=ignore"
        } else if definition.network_mode.is_some() {
            "it has a network_mode"
        } else if !definition.host_ports().is_empty() {
            "it publishes a fixed port; put a proxy in front of it"
        } else if stale
            .iter()
            .any(|container| !container.host_ports.is_empty())
        {
            "its old container has a fixed port, which another service may need"
        } else if definition.container_name.is_some() {
            "it has a container_name"
        } else if definition.has_static_address() {
            "it has a static address"
        } else {
            return true;
        };

        self.context.note(format!("WARNING: {name} stops before it starts again, despite 'order: start-first': {obstacle}."));
        false
    }

    fn expectation(
        &self,
        name: &str,
        service: &ServiceShare,
        change: Change,
        containers: &[&Container],
    ) -> Expectation {
        let definition = service.definition();
        let is_forward = self.direction == Direction::Forward;

        // In a shared namespace, the ports may be another program's.
        let has_own_ports = definition.network_mode.is_none() && !self.is_lender(name);
        let predecessor = containers
            .iter()
            .find(|container| is_steady(container) && has_own_ports && change != Change::Keep);
        let published = definition.target_ports();

        let mut ports = predecessor
            .and_then(|container| self.server.listening(container).cloned())
            .unwrap_or_default();
        if let Some(version) = predecessor.and_then(|container| self.server.version_of(container)) {
            ports = &ports - &(&version.definition().target_ports() - &published);
        }

        let port_rule = match (is_forward, ports.is_disjoint(&published)) {
            // An earlier release owes nothing to the one that it replaces.
            (false, _) => PortRule::Optional,
            (true, true) => PortRule::Some,
            (true, false) => PortRule::Same,
        };

        Expectation {
            lifetime: service.lifetime(
                is_forward
                    && containers
                        .iter()
                        .any(|container| container.state.is_running()),
            ),
            ports,
            port_rule,
            monitor: definition
                .deploy
                .update_config
                .monitor
                .filter(|monitor| is_forward || *monitor <= PROBATION),
            is_established: change == Change::Keep && self.context.history.pending.is_none(),
            ..Expectation::default()
        }
    }
}

/// Restarts the services that ask for it if a dependency is replaced, and those to which an interrupted
/// command still `owed` that.
pub(super) fn add_restarts(changes: &mut [BTreeMap<&String, ServiceChange<'_>>], owed: &Services) {
    let all = changes.iter().flatten();
    let replaced: Services = all
        .filter(|(_, own)| own.change == Change::Update)
        .map(|(name, _)| (*name).clone())
        .collect();

    for (name, own) in changes.iter_mut().flatten() {
        let mut dependencies = own.service.depends_on.iter();

        if let Some((other, _)) =
            dependencies.find(|(other, edge)| edge.restart && replaced.contains(*other))
        {
            own.restart(Reason::Dependency(other.clone()));
        } else if owed.contains(*name) {
            own.restart(Reason::Interrupted);
        }
    }
}
