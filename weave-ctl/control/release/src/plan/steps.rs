//! Turns the changes of services into waves of steps.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::changes::{ServiceChange, StartMode};
use super::context::Server;
use super::order::{Level, Replica};
use super::traffic::{self, Transfer, addresses_of};
use crate::Services;
use crate::container::Container;
use crate::health::{Expectation, PROBATION};
use crate::manifest::FileChanges;
use crate::model::FailureAction;
use crate::share::Share;
use crate::snapshot::NetworkQuery;
use crate::step::{Action, Change, ContainerIds, Hold, Reason, Step, Wave};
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
pub(super) fn waves(
    servers: &mut [ServerChanges<'_>],
    levels: &[Level<'_>],
    transfers: &[Transfer<'_>],
) -> Vec<Wave> {
    let mut waves: Vec<Wave> = vec![
        servers
            .iter()
            .flat_map(|own| own.stop_exclusive(transfers))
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
        let ready = await_ready(servers, awaited, is_dependency);
        if let Some((server, time)) = level.pause {
            let pause = Action::new(server, Step::Pause(time), Reason::Bookkeeping);
            waves.extend([ready.clone(), vec![pause]]);
        }
        waves.push(ready);

        let starts = servers.iter_mut().flat_map(|own| {
            let names = level
                .started
                .iter()
                .filter(|(server, _)| *server == own.server.index);
            own.start(&names.map(|(_, name)| (*name).clone()).collect())
        });
        waves.push(starts.collect());

        let is_due = |own: &&Transfer<'_>| level.started.contains(&(own.heir, own.service));
        waves.extend(transfer(
            servers,
            &Vec::from_iter(transfers.iter().filter(is_due)),
        ));
    }

    let has_old_heir =
        |own: &&Transfer<'_>| servers[own.heir].services[own.service].change == Change::Keep;
    waves.extend(transfer(
        servers,
        &Vec::from_iter(transfers.iter().filter(has_old_heir)),
    ));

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

/// Returns the waves that move addresses to other servers. An address can only be on one, so its
/// connections wait from the moment that the heir is ready until the old container has ended.
fn transfer(servers: &[ServerChanges<'_>], transfers: &[&Transfer<'_>]) -> [Wave; 4] {
    let heirs = transfers
        .iter()
        .map(|own| ((own.heir, own.service), Duration::ZERO));
    let (mut leaving, mut arriving, mut listing) = (Wave::new(), Wave::new(), Wave::new());

    for own in transfers {
        let (name, containers) = (own.service, own.containers.iter().copied());
        let action = |server, step| Action::new(server, step, Reason::Moved);

        if !own.is_exclusive {
            let steps = [
                Step::Hold([(name.clone(), Hold::UNTIL_RELEASED)].into()),
                Step::Drain(ids(containers.clone())),
                Step::Remove(ids(containers.clone())),
            ];
            leaving.extend(steps.map(|step| action(own.source, step)));
        }
        leaving.push(action(own.source, Step::Release([name.clone()].into())));

        arriving.extend(servers[own.heir].inherit(name, containers, &Reason::Moved));
        listing.push(action(own.heir, Step::List([name.clone()].into())));
    }

    // Going on after a failure would remove the only containers that work.
    let ready = await_ready(servers, heirs, |_| false).into_iter();
    let ready = ready.map(|action| Action {
        on_failure: action.on_failure.min(FailureAction::Pause),
        ..action
    });
    [ready.collect(), leaving, arriving, listing]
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
    /// go once their successors are ready, so that clients always find a replica.
    fn exclusive(&self) -> Services {
        let exclusive = self
            .leaving()
            .filter(|container| traffic::is_exclusive(self.server, container));

        exclusive
            .map(|container| container.service.clone())
            .collect()
    }

    /// Passes the addresses of some containers that are gone to their service.
    fn inherit<'c>(
        &self,
        name: &str,
        containers: impl IntoIterator<Item = &'c Container>,
        reason: &Reason,
    ) -> Option<Action> {
        let addresses = Some(addresses_of(containers)).filter(|all| !all.is_empty())?;
        let service = name.to_owned();

        // Undoing the release would not bring a lost address back.
        let action = self.action(Step::Inherit { service, addresses }, reason);
        Some(action.with(FailureAction::Continue))
    }

    /// Holds back the connections of those of some services that need it.
    fn hold(&self, names: &Services, reason: &Reason) -> Option<Action> {
        let holds = names.iter().filter_map(|name| {
            let own = &self.services[name];
            let until = Some(own.expectation.clone());
            Some((
                name.clone(),
                Hold {
                    mode: own.hold?,
                    is_serving: own.is_serving,
                    until,
                },
            ))
        });

        let holds = BTreeMap::from_iter(holds);
        (!holds.is_empty()).then(|| self.action(Step::Hold(holds), reason))
    }

    fn stop_exclusive(&self, transfers: &[Transfer<'_>]) -> Wave {
        let services = self.exclusive();
        let Some(reason) = self
            .leaving()
            .find(|container| services.contains(&container.service))
            .map(|container| self.reason_to_leave(container))
        else {
            return Wave::new();
        };

        let mut wave = vec![self.action(Step::Fence(services.clone()), &reason)];
        let moving = transfers
            .iter()
            .filter(|own| own.source == self.server.index && own.is_exclusive);
        wave.extend(moving.map(|own| {
            let holds = [(own.service.clone(), Hold::UNTIL_RELEASED)];
            self.action(Step::Hold(holds.into()), &reason)
        }));
        wave.push(self.action(Step::Stop(services), &reason));
        wave
    }

    fn clear(&self) -> Wave {
        let leftovers = self
            .services
            .values()
            .flat_map(|own| &own.leftovers)
            .copied();
        let running = ids(leftovers.clone().filter(|own| own.state.is_running()));
        let mut wave = Wave::new();

        // One that the interrupted command has started may already get the new connections.
        if !running.is_empty() {
            let steps = [Step::HandOver(running.clone()), Step::Drain(running)];
            wave.extend(steps.map(|step| self.action(step, &Reason::Interrupted)));
        }
        if leftovers.clone().next().is_some() {
            wave.push(self.action(Step::Remove(ids(leftovers)), &Reason::Interrupted));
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
            let services = Services::from([name.clone()]);
            wave.extend(self.hold(&services, &own.reason));
            wave.push(self.action(Step::Stop(services), &own.reason));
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
            wave.extend(self.hold(&services, reason));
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

        for (name, own) in changes() {
            if own.start != StartMode::InPlace {
                wave.extend(self.switch_over(name, own));
            }

            // A successor takes one predecessor's addresses by itself, if that has ended first.
            let has_fewer = own.containers.len() > own.service.definition().replicas();
            if has_fewer || own.start != StartMode::InPlace {
                wave.extend(self.inherit(name, own.containers.iter().copied(), &own.reason));
            }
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

        // A service that moves here is listed once it has got its addresses.
        let (stale, list) = (
            ids(own.stale.iter().copied()),
            Step::List([name.to_owned()].into()),
        );
        if !stale.is_empty() {
            steps.extend([
                Step::HandOver(stale.clone()),
                list.clone(),
                awaiting(own.expectation.clone()),
                Step::Unlist(stale.clone()),
                list,
                Step::Drain(stale.clone()),
                Step::Remove(stale),
            ]);
        }

        // Going on after a failure would remove the only containers that work.
        let on_failure = own.on_failure.min(FailureAction::Pause);
        steps
            .into_iter()
            .map(|step| self.action(step, &own.reason).with(on_failure))
            .collect()
    }

    fn finish(&mut self) -> Wave {
        let all = &self.server.services() | &self.networks.placed;
        let mut wave = vec![self.action(Step::Release(all), &Reason::Bookkeeping)];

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
