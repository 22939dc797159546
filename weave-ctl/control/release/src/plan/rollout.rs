//! Plans the way from what runs to a release whose shares are settled.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::Duration;

use super::changes::{Comparison, ServiceChange, add_restarts};
use super::context::{Context, Server};
use super::data::Direction;
use super::files::FileUpdates;
use super::images::Supplies;
use super::mounts;
use super::order;
use super::output::{Plan, ServerSummary, ServiceSummary};
use super::steps::{self, ServerChanges};
use super::traffic::Traffic;
use crate::Services;
use crate::container::Container;
use crate::data::DataRecord;
use crate::goal::Destination;
use crate::health::is_steady;
use crate::ledger::{FORMER, Release, ReleaseNumber};
use crate::manifest::FileChanges;
use crate::refusal::Refusal;
use crate::share::Share;
use crate::snapshot::NetworkQuery;
use crate::step::{Change, Reason, Wave};
use crate::tree::{ContentHash, Tree, spelled};

/// Time for which the latest crash of a container is worth a word.
const RECENT_CRASH: Duration = Duration::from_mins(10);

pub(super) type Changes<'a> = BTreeMap<&'a String, ServiceChange<'a>>;

pub(super) struct Rollout<'a> {
    pub context: &'a Context<'a>,
    pub direction: Direction,
    /// Its `ailing` services are those that an undo need not bring back to health.
    pub destination: Destination,
    pub way_back: Option<Destination>,
    pub holdings: &'a [DataRecord],
    /// Trees that the servers may not have yet.
    pub listings: &'a BTreeMap<ContentHash, Tree>,
    /// Further steps of the preparation.
    pub preparation: Wave,
    /// The server whose project directory holds the sources themselves.
    pub source_server: Option<usize>,
}

/// Returns the networks that a server needs for a share.
pub(super) fn networks_of(
    server: &Server<'_>,
    share: &Share,
    number: ReleaseNumber,
) -> NetworkQuery {
    let left_alone = &share.left_alone & &server.services();
    let is_fenced = !server.directories.is_in_store && number != FORMER;

    NetworkQuery {
        outline: share.outline.clone(),
        placed: share.services.keys().chain(&left_alone).cloned().collect(),
        left_alone,
        is_fenced,
        fences_anew: is_fenced
            && server.ledger.releases.is_empty()
            && server.shares.contains_key(&FORMER),
    }
}

impl Rollout<'_> {
    pub fn plan(mut self, mut supplies: Supplies) -> Result<Plan, Refusal> {
        let context = self.context;
        let number = self.destination.release.number;
        self.adopt_image_ids();

        let servers = || context.servers.iter().zip(&self.destination.shares);
        let networks: Vec<NetworkQuery> = servers()
            .map(|(server, share)| networks_of(server, share, number))
            .collect();
        let outdated: Vec<_> = context
            .servers
            .iter()
            .zip(&networks)
            .map(|(server, networks)| server.outdated_networks(networks))
            .collect();

        self.check_networks(&outdated)?;
        self.provide_images(&outdated, &mut supplies)?;
        let files = self.file_updates()?;
        let edited = self.edited_snapshots()?;
        let mut changes = self.changes(&outdated, &files);
        self.check_trees(&changes)?;
        if context.has_questions() {
            return Ok(Plan::default());
        }

        let traffic = Traffic {
            servers: &context.servers,
            shares: &self.destination.shares,
            outdated: &outdated,
            direction: self.direction,
        };
        let transfers = traffic.plan(&mut changes);
        let levels = order::levels(&changes);

        let mut servers = Vec::new();
        for (((server, files), networks), outdated_networks) in context
            .servers
            .iter()
            .zip(files)
            .zip(networks)
            .zip(&outdated)
        {
            servers.push(ServerChanges {
                fences_directory: networks.is_fenced && self.source_server != Some(server.index),
                share: &self.destination.shares[server.index],
                services: &changes[server.index],
                outdated_networks: outdated_networks.clone(),
                edited_snapshots: edited[server.index].clone(),
                abandoned_jobs: self.abandoned_jobs(server),
                started: Services::new(),
                server,
                files,
                networks,
            });
        }

        let mut plan = Plan {
            supplies: supplies.into_wave(),
            clean_up: context.clean(context.history),
            summaries: servers.iter().map(summarize).collect(),
            ..Plan::default()
        };
        self.note_crashes();

        if !self.is_settled(&servers) {
            plan.waves = steps::waves(&mut servers, &levels, &transfers);
            self.add_records(&mut plan, &changes);
            self.add_way_back(&mut plan, &changes);
        }

        plan.notes = context.notes.take();
        Ok(plan)
    }

    /// Engines differ in the ID that they give an image, so a running one keeps its own.
    fn adopt_image_ids(&mut self) {
        for (server, share) in self
            .context
            .servers
            .iter()
            .zip(&mut self.destination.shares)
        {
            for (name, service) in share
                .services
                .iter_mut()
                .filter(|(name, _)| !share.left_alone.contains(*name))
            {
                let mut containers = server.containers_of(name);

                if let Some(container) =
                    containers.find(|container| server.image_of(container).is_same(&service.image))
                {
                    service.image.id.clone_from(&container.image_id);
                }
            }
        }
    }

    fn comparison<'c>(
        &'c self,
        server: &'c Server<'c>,
        outdated: &'c [BTreeSet<String>],
    ) -> Comparison<'c> {
        Comparison {
            context: self.context,
            server,
            share: &self.destination.shares[server.index],
            number: self.destination.release.number,
            direction: self.direction,
            outdated_networks: &outdated[server.index],
        }
    }

    /// Fails if a network has to be replaced under a service that a deployment leaves running.
    fn check_networks(&self, outdated: &[BTreeSet<String>]) -> Result<(), Refusal> {
        let mut servers = self
            .context
            .servers
            .iter()
            .zip(&self.destination.shares)
            .zip(outdated);
        let is_in_the_way = servers.any(|((server, share), outdated)| {
            server.containers.iter().any(|container| {
                share.left_alone.contains(&container.service)
                    && container.state.is_running()
                    && !container.networks.is_disjoint(outdated)
            })
        });

        if is_in_the_way && self.direction == Direction::Forward {
            Err(Refusal::NetworkChanged)
        } else {
            Ok(())
        }
    }

    /// Makes sure of the images from which containers are created, and of no others.
    fn provide_images(
        &mut self,
        outdated: &[BTreeSet<String>],
        supplies: &mut Supplies,
    ) -> Result<(), Refusal> {
        for server in &self.context.servers {
            let changes = self.comparison(server, outdated).changes();
            let starting = changes.iter().filter(|(_, own)| own.change != Change::Keep);
            let starting: Vec<_> = starting
                .map(|(name, own)| ((*name).clone(), own.creates_containers()))
                .collect();

            for (name, creates_containers) in starting {
                let service = self.destination.shares[server.index]
                    .services
                    .get_mut(&name);
                let is_complete = service.is_none_or(|service| {
                    supplies.provide(self.context, server, service, creates_containers)
                });

                // In an undo, the other services can still go back, and the check at the end names this one.
                if !is_complete && self.direction != Direction::Undo {
                    return Err(Refusal::ImageRemoved {
                        host: server.host.to_owned(),
                        service: name,
                    });
                }
            }
        }
        Ok(())
    }

    /// Fails if a rollback needs files that a server lacks. The deploying machine doesn't have them either.
    fn check_trees(&self, changes: &[Changes<'_>]) -> Result<(), Refusal> {
        for (server, changes) in self
            .context
            .servers
            .iter()
            .zip(changes)
            .filter(|_| self.direction == Direction::Back)
        {
            let changing = changes.values().filter(|own| own.change != Change::Keep);

            for (path, mount) in changing.flat_map(|own| &own.service.files) {
                if mount
                    .tree
                    .as_ref()
                    .is_some_and(|tree| server.listing(tree).is_none())
                {
                    return Err(Refusal::FilesRemoved {
                        host: server.host.to_owned(),
                        path: path.clone(),
                    });
                }
            }
        }
        Ok(())
    }

    fn file_updates(&self) -> Result<Vec<Vec<FileChanges>>, Refusal> {
        let servers = self.context.servers.iter().zip(&self.destination.shares);
        let always_keeps = self.direction == Direction::Undo;

        servers
            .map(|(server, share)| {
                FileUpdates {
                    context: self.context,
                    server,
                    share,
                    listings: self.listings,
                    always_keeps,
                }
                .plan()
            })
            .collect()
    }

    /// An undo leaves edits where they are.
    fn edited_snapshots(&self) -> Result<Vec<BTreeSet<ContentHash>>, Refusal> {
        let servers = self.context.servers.iter().zip(&self.destination.shares);

        servers
            .map(|(server, share)| match self.direction {
                Direction::Undo => Ok(BTreeSet::new()),
                _ => mounts::edited_snapshots(self.context, server, share),
            })
            .collect()
    }

    /// Returns the jobs that a return leaves alone, but that still run for the release that it undoes.
    fn abandoned_jobs(&self, server: &Server<'_>) -> Services {
        let share = &self.destination.shares[server.index];
        let is_abandoned = |container: &&Container| {
            let name = &container.service;
            self.direction != Direction::Forward
                && self.context.history.pending.is_some()
                && container.state.is_running()
                && container.revision.is_some()
                && container.revision != share.revision(name)
                && share.left_alone.contains(name)
                && share
                    .services
                    .get(name)
                    .is_some_and(|service| service.is_job)
        };

        server
            .containers
            .iter()
            .filter(is_abandoned)
            .map(|container| container.service.clone())
            .collect()
    }

    fn changes<'c>(
        &'c self,
        outdated: &'c [BTreeSet<String>],
        files: &[Vec<FileChanges>],
    ) -> Vec<Changes<'c>> {
        let mut changes: Vec<Changes<'c>> = self
            .context
            .servers
            .iter()
            .map(|server| self.comparison(server, outdated).changes())
            .collect();

        if self.direction == Direction::Undo {
            // Dependents only restart again if their dependency really goes back.
            add_restarts(&mut changes, &Services::new());

            // A service that the failed release has disturbed must be serving again, changed or not.
            for (changes, ailing) in changes.iter_mut().zip(&self.destination.ailing) {
                changes
                    .iter_mut()
                    .for_each(|(name, own)| own.is_ailing = ailing.contains(*name));
                changes.retain(|_, own| {
                    !own.is_ailing || !matches!(own.change, Change::Keep | Change::Start)
                });
            }
            return changes;
        }

        // A container goes on seeing what was at the path of its mount when it started, and may have
        // loaded the server's version of a file.
        for ((server, changes), updates) in self.context.servers.iter().zip(&mut changes).zip(files)
        {
            let replaced = updates
                .iter()
                .filter(|update| update.replaces_root() || update.overwrites());

            for own in changes.values_mut() {
                let live = replaced
                    .clone()
                    .map(|update| update.root.clone())
                    .filter(|root| own.service.files.contains_key(root));
                let paths: BTreeSet<String> = live
                    .chain(server.edits_of(own.service).map(|(_, path)| path))
                    .map(|path| spelled(&path))
                    .collect();

                if !paths.is_empty() {
                    own.restart(Reason::Changed(paths));
                }
            }
        }

        add_restarts(&mut changes, &self.context.history.owed_restarts);
        changes
    }

    fn note_crashes(&self) {
        for server in self
            .context
            .servers
            .iter()
            .filter(|_| self.direction == Direction::Forward)
        {
            for container in server
                .containers
                .iter()
                .filter(|container| container.restarts > 0 && container.uptime < RECENT_CRASH)
            {
                let (service, host, count) = (&container.service, server.host, container.restarts);
                self.context.note(format!("NOTE: {service} on {host} has crashed and restarted lately ({count} times in all)."));
            }
        }
    }

    /// Returns whether the servers run the release and know it, so that there is nothing to do.
    fn is_settled(&self, servers: &[ServerChanges<'_>]) -> bool {
        let history = self.context.history;
        let release = &self.destination.release;

        let is_recorded = history.current() == Some(release)
            && history.pending.is_none()
            && !history.is_down
            && history.data == self.holdings;
        let is_quiet = |own: &ServerChanges<'_>| {
            let is_in_order = |change: &ServiceChange<'_>| {
                let project = &self.context.request.project.name;
                let names =
                    (change.service).container_names(project, change.containers.clone(), &[]);

                change.change == Change::Keep
                    && change.leftovers.is_empty()
                    && (names.iter()).all(|(own, name)| is_steady(own) && own.name == *name)
            };

            own.server.ledger == *history
                && own.server.share_of(release) == Some(own.share)
                && own.files.is_empty()
                && own.edited_snapshots.is_empty()
                && own.leaving().next().is_none()
                && own.services.values().all(is_in_order)
        };

        is_recorded && self.preparation.is_empty() && servers.iter().all(is_quiet)
    }
}

fn summarize(own: &ServerChanges<'_>) -> ServerSummary {
    let mut services = BTreeMap::new();

    for (name, change) in own.services {
        services.insert(
            (*name).clone(),
            ServiceSummary {
                change: change.change,
                reason: change.reason.clone(),
            },
        );
    }
    for name in &own.abandoned_jobs {
        let summary = ServiceSummary {
            change: Change::Stop,
            reason: Reason::Abandoned,
        };
        services.insert(name.clone(), summary);
    }
    for container in own.leaving() {
        let summary = ServiceSummary {
            change: Change::Remove,
            reason: own.reason_to_leave(container),
        };
        services.insert(container.service.clone(), summary);
    }

    let empty = own
        .files
        .iter()
        .filter(|update| update.tree.is_none() && update.replaces_root());
    let empty_directories: BTreeSet<PathBuf> = empty.map(|update| update.root.clone()).collect();
    ServerSummary {
        services,
        replaces_networks: !own.outdated_networks.is_empty(),
        empty_directories,
    }
}

/// Returns whether a server's share counts as that of the release. After a failure, a server that has
/// missed or lost the release returns to what it ran, which says nothing about the release.
pub(super) fn gets_release(server: &Server<'_>, release: &Release, direction: Direction) -> bool {
    direction != Direction::Undo
        || (!release.is_behind_on(&server.machine) && server.share_of(release).is_some())
}

/// Notes in a release what each server that takes part has of it.
pub(super) fn record_servers(context: &Context<'_>, release: &mut Release, shares: &mut [Share]) {
    for (server, share) in context.servers.iter().zip(shares) {
        let record = release.servers.entry(server.machine.clone()).or_default();

        server.host.clone_into(&mut record.host);
        record.services = share.placed();
        share.created = Some(release.created);
    }
}
