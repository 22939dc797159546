//! Turns the changes of services into waves of steps.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::changes::{ServiceChange, StartMode};
use super::context::Server;
use super::order::{Level, Replica};
use crate::Services;
use crate::container::Container;
use crate::health::{Expectation, PROBATION};
use crate::manifest::FileChanges;
use crate::model::FailureAction;
use crate::share::Share;
use crate::snapshot::NetworkQuery;
use crate::step::{Action, Change, ContainerIds, Reason, Step, Wave};
use crate::tree::{ContentHash, is_within};

/// All that changes on one server.
pub(super) struct ServerChanges<'a> {
    pub server: &'a Server<'a>,
    pub share: &'a Share,
    pub services: &'a BTreeMap<&'a String, ServiceChange<'a>>,
    /// Updates that have no step yet.
    pub files: Vec<FileChanges>,
    pub networks: NetworkQuery,
    pub outdated_networks: BTreeSet<String>,
    pub fences_directory: bool,
    pub edited_snapshots: BTreeSet<ContentHash>,
    pub abandoned_jobs: Services,
    /// Services that have their steps.
    pub started: Services,
}

/// Returns the waves that take the servers to their shares.
pub(super) fn waves(servers: &mut [ServerChanges<'_>], levels: &[Level<'_>]) -> Vec<Wave> {
    let mut waves: Vec<Wave> = vec![
        servers
            .iter()
            .flat_map(ServerChanges::stop_exclusive)
            .collect(),
        // A network must be gone from all servers before one creates it anew.
        servers.iter().flat_map(ServerChanges::clear).collect(),
    ];
    // Servers that create one network at the same time would each choose a subnet for it.
    waves.extend(servers.iter().map(ServerChanges::install));

    for level in levels {
        let awaited = level
            .awaited
            .iter()
            .map(|(replica, pause)| (*replica, *pause));
        // A replica must not be replaced after its twin has failed, however optional they are to others.
        let is_dependency =
            |name: &String| level.started.iter().all(|(_, started)| *started != name);
        waves.push(await_ready(servers, awaited, is_dependency));

        let starts = servers.iter_mut().flat_map(|own| {
            let names = level
                .started
                .iter()
                .filter(|(server, _)| *server == own.server.index);
            own.start(&names.map(|(_, name)| (*name).clone()).collect())
        });
        waves.push(starts.collect());
    }

    let replicas = |is_ailing: bool| {
        let all = servers.iter().flat_map(|own| {
            own.services
                .iter()
                .map(|(name, change)| ((own.server.index, *name), change))
        });
        all.filter(move |(_, change)| change.is_ailing == is_ailing)
            .map(|(replica, _)| (replica, Duration::ZERO))
    };
    waves.push(await_ready(servers, replicas(false), |_| false));
    let ailing = await_ready(servers, replicas(true), |_| false);

    waves.push(servers.iter_mut().flat_map(ServerChanges::finish).collect());
    waves.push(
        ailing
            .into_iter()
            .map(|action| action.with(FailureAction::Continue))
            .collect(),
    );

    waves.retain(|wave| !wave.is_empty());
    waves
}

/// `is_dependency` says whether a service is only awaited for the sake of those that depend on it.
fn await_ready<'r>(
    servers: &[ServerChanges<'_>],
    replicas: impl Iterator<Item = (Replica<'r>, Duration)>,
    is_dependency: impl Fn(&String) -> bool,
) -> Wave {
    let mut grouped = BTreeMap::<_, BTreeMap<String, Expectation>>::new();

    for ((server, name), pause) in replicas {
        let own = &servers[server].services[name];
        let expectation = Expectation {
            pause,
            may_fail: own.service.is_optional && (own.service.is_job || is_dependency(name)),
            ..own.expectation.clone()
        };
        grouped
            .entry((server, own.on_failure))
            .or_default()
            .insert(name.clone(), expectation);
    }

    let actions = grouped.into_iter().map(|((server, on_failure), all)| {
        Action::new(server, Step::Await(all), Reason::Bookkeeping).with(on_failure)
    });
    actions.collect()
}

fn ids<'c>(containers: impl IntoIterator<Item = &'c Container>) -> ContainerIds {
    containers
        .into_iter()
        .map(|container| container.id.clone())
        .collect()
}

impl<'a> ServerChanges<'a> {
    fn action(&self, step: Step, reason: &Reason) -> Action {
        Action::new(self.server.index, step, reason.clone())
    }

    /// Returns the containers of the services that no longer belong on the server.
    pub fn leaving(&self) -> impl Iterator<Item = &'a Container> + Clone + use<'a> {
        let share = self.share;

        self.server
            .containers
            .iter()
            .filter(move |container| !share.places(&container.service))
    }

    pub fn reason_to_leave(&self, container: &Container) -> Reason {
        if self.share.outline["services"][&container.service].is_object() {
            Reason::Moved
        } else {
            Reason::Removed
        }
    }

    /// Returns the leaving services whose successors may need their data or their address. The others
    /// go last, so that clients always find a replica.
    fn exclusive(&self) -> Services {
        let exclusive = self.leaving().filter(|container| {
            self.server.version_of(container).is_none_or(|version| {
                let definition = version.definition();
                definition.has_static_address()
                    || (!definition.ignores_volumes()
                        && self.server.places_of(container).next().is_some())
            })
        });

        exclusive
            .map(|container| container.service.clone())
            .collect()
    }

    /// Takes the containers that get requests out of their services.
    fn drain<'c>(
        &self,
        containers: impl Iterator<Item = &'c Container>,
        reason: &Reason,
    ) -> Option<Action> {
        let listed =
            ids(containers
                .filter(|container| container.state.is_running() && !container.is_unlisted));

        (!listed.is_empty()).then(|| self.action(Step::Drain(listed), reason))
    }

    fn stop_exclusive(&self) -> Wave {
        let services = self.exclusive();
        let containers = self
            .leaving()
            .filter(|container| services.contains(&container.service));
        let Some(reason) = containers
            .clone()
            .next()
            .map(|container| self.reason_to_leave(container))
        else {
            return Wave::new();
        };

        let mut wave = vec![self.action(Step::Fence(services.clone()), &reason)];
        wave.extend(self.drain(containers, &reason));
        wave.push(self.action(Step::Stop(services), &reason));
        wave
    }

    fn clear(&self) -> Wave {
        let leftovers: ContainerIds = self
            .services
            .values()
            .flat_map(|own| own.leftovers.iter().cloned())
            .collect();
        let mut wave = Wave::new();

        if !leftovers.is_empty() {
            wave.push(self.action(Step::Remove(leftovers), &Reason::Interrupted));
        }
        if !self.abandoned_jobs.is_empty() {
            wave.push(self.action(Step::Stop(self.abandoned_jobs.clone()), &Reason::Abandoned));
        }
        for tree in &self.edited_snapshots {
            wave.push(self.action(Step::RestoreSnapshot(tree.clone()), &Reason::Requested));
        }
        if !self.outdated_networks.is_empty() {
            wave.push(self.action(
                Step::RemoveNetworks(self.outdated_networks.clone()),
                &Reason::NetworkChanged,
            ));
        }
        wave
    }

    fn install(&self) -> Wave {
        // What is about to leave must still be able to restart.
        let allowed = &(&self.server.services() - &self.exclusive()) | &self.networks.placed;
        let steps = [
            Step::CreateNetworks {
                networks: self.networks.clone(),
                allowed,
            },
            Step::Install(self.share.clone()),
        ];

        steps
            .into_iter()
            .map(|step| self.action(step, &Reason::Bookkeeping))
            .collect()
    }

    /// Returns the steps that start some services of one level.
    fn start(&mut self, names: &Services) -> Wave {
        let services = self.services;
        let changes = || names.iter().map(|name| (name, &services[name]));
        let mut wave = self.make_room(names);

        for (name, own) in changes().filter(|(_, own)| own.change == Change::Restart) {
            wave.push(self.action(Step::Stop([name.clone()].into()), &own.reason));
        }

        // The old containers see the new files at once, so those come as late as possible.
        let is_seen = |update: &mut FileChanges| {
            changes()
                .flat_map(|(_, own)| own.service.files.keys())
                .any(|path| is_within(&update.root, path))
        };
        let updates: Vec<FileChanges> = self.files.extract_if(.., is_seen).collect();
        wave.extend(
            updates
                .into_iter()
                .map(|update| self.action(Step::WriteFiles(update), &Reason::Missing)),
        );

        // One run of Compose starts all that it can treat alike. It starts none if an image is missing.
        let mut batches = BTreeMap::<_, (Services, &Reason)>::new();
        for (name, own) in changes().filter(|(_, own)| own.start == StartMode::InPlace) {
            let batch = batches
                .entry((
                    own.lacks_image,
                    own.change == Change::Update,
                    own.on_failure,
                ))
                .or_insert((Services::new(), &own.reason));
            batch.0.insert(name.clone());
        }
        for ((_, recreates, on_failure), (services, reason)) in batches {
            wave.push(
                self.action(
                    Step::Start {
                        services,
                        recreates,
                    },
                    reason,
                )
                .with(on_failure),
            );
        }

        for (name, own) in changes().filter(|(_, own)| own.start != StartMode::InPlace) {
            wave.extend(self.switch_over(name, own));
        }

        self.started.extend(names.iter().cloned());
        wave
    }

    /// Frees the ports and names that some services take over from others, which leave or change later.
    fn make_room(&self, names: &Services) -> Wave {
        let waiting = self
            .services
            .iter()
            .filter(|(name, _)| !self.started.contains(**name));
        let outdated: Vec<&Container> = waiting
            .flat_map(|(_, own)| own.stale.iter().copied())
            .chain(self.leaving())
            .collect();
        let mut wave = Wave::new();

        for name in names {
            let definition = self.services[name].service.definition();
            let (ports, reason) = (definition.host_ports(), Reason::Displaced(name.clone()));

            for holder in outdated
                .iter()
                .filter(|container| container.service != *name)
            {
                let overlaps = |held: &std::ops::RangeInclusive<u16>| {
                    ports
                        .iter()
                        .any(|port| port.start() <= held.end() && held.start() <= port.end())
                };
                let has_port = holder.host_ports.iter().any(overlaps)
                    || (holder.networks.contains("host") && !ports.is_empty());
                let has_name = definition.container_name.as_ref() == Some(&holder.name);

                if has_port || has_name {
                    wave.push(self.action(Step::Stop([holder.service.clone()].into()), &reason));
                }
                if has_name {
                    wave.push(self.action(
                        Step::Rename {
                            id: holder.id.clone(),
                            name: format!("{}-replaced", holder.name),
                        },
                        &reason,
                    ));
                }
            }
        }

        wave
    }

    /// New containers only get traffic once they are ready, and the old ones only stop once they get none.
    fn switch_over(&self, name: &str, own: &ServiceChange<'_>) -> Wave {
        let awaiting =
            |expectation: Expectation| Step::Await([(name.to_owned(), expectation)].into());
        let mut steps = Vec::new();

        if let StartMode::Beside(total) = own.start {
            let monitor = own
                .expectation
                .monitor
                .filter(|monitor| *monitor <= PROBATION);

            steps.push(Step::StartBeside {
                service: name.to_owned(),
                total,
            });
            steps.push(awaiting(Expectation {
                monitor,
                ..own.expectation.clone()
            }));
        }
        steps.push(Step::List([name.to_owned()].into()));
        steps.push(awaiting(own.expectation.clone()));

        // Going on after a failure would remove the only containers that work.
        let on_failure = own.on_failure.min(FailureAction::Pause);
        let mut wave: Wave = steps
            .into_iter()
            .map(|step| self.action(step, &own.reason).with(on_failure))
            .collect();

        wave.extend(self.drain(own.stale.iter().copied(), &own.reason));
        wave.push(self.action(Step::Remove(ids(own.stale.iter().copied())), &own.reason));
        wave
    }

    fn finish(&mut self) -> Wave {
        let exclusive = self.exclusive();
        let moved = self.leaving().filter(|container| {
            !exclusive.contains(&container.service)
                && self.reason_to_leave(container) == Reason::Moved
        });
        let mut wave = Wave::from_iter(self.drain(moved, &Reason::Moved));

        if let Some(container) = self.leaving().next() {
            wave.push(self.action(
                Step::Remove(ids(self.leaving())),
                &self.reason_to_leave(container),
            ));
        }

        let updates = std::mem::take(&mut self.files)
            .into_iter()
            .map(Step::WriteFiles);
        let managed = self.services.keys().map(|name| (*name).clone()).collect();
        let last = [
            Step::List(managed),
            Step::Finish {
                networks: self.networks.clone(),
                fences_directory: self.fences_directory,
            },
        ];

        wave.extend(
            updates
                .chain(last)
                .map(|step| self.action(step, &Reason::Bookkeeping)),
        );
        wave
    }
}
