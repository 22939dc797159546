//! The planner's view of its inputs.
//!
//! A fact that a snapshot lacks is noted as a question, and has a stand-in until it is answered. So the
//! rules read as if everything were known, and a server is asked only what they use.

use std::cell::{OnceCell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Deref;
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::container::{Container, WritableMount};
use crate::data::{DataPlace, MachineId, Presence};
use crate::goal::Request;
use crate::image::{Image, keep_tag};
use crate::ledger::{FORMER, Ledger, Release, ReleaseNumber};
use crate::manifest::Scan;
use crate::share::{ServiceShare, Share};
use crate::snapshot::{Findings, NetworkQuery, Query, Snapshot, Survey};
use crate::step::{Action, Reason, Step, Wave};
use crate::text::checksum;
use crate::tree::{ContentHash, Tree};

pub(super) struct Context<'a> {
    pub request: &'a Request,
    pub history: &'a Ledger,
    pub servers: Vec<Server<'a>>,
    pub notes: RefCell<BTreeSet<String>>,
}

impl<'a> Context<'a> {
    pub fn new(request: &'a Request, history: &'a Ledger, snapshots: &'a [Snapshot]) -> Self {
        let servers = snapshots
            .iter()
            .enumerate()
            .map(|(index, snapshot)| Server {
                index,
                host: &snapshot.host,
                project: &request.project.name,
                snapshot,
                query: RefCell::default(),
                sources: OnceCell::new(),
            });

        Self {
            request,
            history,
            servers: servers.collect(),
            notes: RefCell::default(),
        }
    }

    pub fn into_queries(self) -> BTreeMap<usize, Query> {
        let queries = self
            .servers
            .into_iter()
            .map(|server| (server.index, server.query.into_inner()));

        queries
            .filter(|(_, query)| *query != Query::default())
            .collect()
    }

    /// Returns whether a fact is lacking, so that the plan will be made again.
    pub fn has_questions(&self) -> bool {
        self.servers
            .iter()
            .any(|server| *server.query.borrow() != Query::default())
    }

    pub fn note(&self, text: String) {
        self.notes.borrow_mut().insert(text);
    }

    pub fn server(&self, machine: &MachineId) -> Option<&Server<'a>> {
        self.servers
            .iter()
            .find(|server| server.machine == *machine)
    }

    /// Returns whether a machine takes no part in the command, but still belongs to the cluster.
    pub fn is_away(&self, machine: &MachineId) -> bool {
        self.server(machine).is_none()
            && self
                .servers
                .iter()
                .any(|server| server.cluster.members.contains(machine))
    }

    /// Returns a server's share of the current release, unless it has missed or lost that.
    pub fn current_share(&self, server: &Server<'a>) -> Option<&'a Share> {
        let current = self
            .history
            .current()
            .filter(|release| !release.is_behind_on(&server.machine))?;

        server.snapshot.survey.share_of(current)
    }

    /// Returns a wave in which each server takes one step for the records.
    pub fn on_all(&self, step: impl Fn(&Server<'a>) -> Step) -> Wave {
        self.servers
            .iter()
            .map(|server| Action::new(server.index, step(server), Reason::Bookkeeping))
            .collect()
    }

    pub fn record(&self, ledger: &Ledger) -> Wave {
        self.on_all(|_| Step::Record(Box::new(ledger.clone())))
    }

    /// Returns the wave that removes what neither a ledger nor a container needs.
    pub fn clean(&self, ledger: &Ledger) -> Wave {
        self.on_all(|server| {
            let releases = ledger.releases.iter().chain(&ledger.pending);
            let mut shares: BTreeSet<_> = releases.map(|release| release.number).collect();
            shares.extend(ledger.releases.is_empty().then_some(FORMER));

            // A server that has missed a release has its services only in the share before it.
            let earlier = shares
                .iter()
                .filter_map(|number| server.shares.range(..=*number).next_back());
            shares.extend(earlier.map(|(number, _)| *number).collect::<Vec<_>>());
            shares.extend(
                server
                    .containers
                    .iter()
                    .filter_map(|container| server.source_of(container)),
            );

            let images = ledger
                .pulled
                .iter()
                .map(|(_, image)| image.identity.clone())
                .collect();
            Step::Clean { shares, images }
        })
    }
}

pub(super) struct Server<'a> {
    pub index: usize,
    pub host: &'a str,
    project: &'a str,
    snapshot: &'a Snapshot,
    query: RefCell<Query>,
    /// The result of [`Self::source_of`] for each container's ID.
    sources: OnceCell<BTreeMap<String, ReleaseNumber>>,
}

impl Deref for Server<'_> {
    type Target = Survey;

    fn deref(&self) -> &Survey {
        &self.snapshot.survey
    }
}

impl<'a> Server<'a> {
    /// Returns a finding, or else adds a question to the query.
    fn known<T, R>(
        &self,
        find: impl FnOnce(&'a Findings) -> Option<T>,
        ask: impl FnOnce(&mut Query) -> R,
    ) -> Option<T> {
        let found = find(&self.snapshot.findings);
        if found.is_none() {
            ask(&mut self.query.borrow_mut());
        }

        found
    }

    pub fn image(&self, reference: &str) -> Option<&'a Image> {
        self.known(
            |findings| findings.images.get(reference),
            |query| query.images.insert(reference.to_owned()),
        )?
        .as_ref()
    }

    pub fn tag_age(&self, name: &str) -> Option<Duration> {
        *self.known(
            |findings| findings.tag_ages.get(name),
            |query| query.tag_ages.insert(name.to_owned()),
        )?
    }

    pub fn listening(&self, container: &Container) -> Option<&'a BTreeSet<u16>> {
        self.known(
            |findings| findings.listening.get(&container.id),
            |query| query.listening.insert(container.id.clone()),
        )
    }

    /// Returns the result of this command's pull or build of an image there.
    pub fn made(&self, name: &str) -> Option<Option<&'a Image>> {
        self.snapshot.made.get(name).map(Option::as_ref)
    }

    pub fn listing(&self, hash: &ContentHash) -> Option<&'a Tree> {
        self.known(
            |findings| findings.listings.get(hash),
            |query| query.listings.insert(hash.clone()),
        )?
        .as_ref()
    }

    /// Returns what lies at and below `root`. The scan covers at least `paths`.
    pub fn scan<'p>(
        &self,
        root: &Path,
        paths: impl Iterator<Item = &'p PathBuf> + Clone,
    ) -> Option<&'a Scan> {
        self.known(
            |findings| {
                findings
                    .scans
                    .get(root)
                    .filter(|scan| paths.clone().all(|path| scan.found.contains_key(path)))
            },
            |query| {
                let earlier = self
                    .snapshot
                    .findings
                    .scans
                    .get(root)
                    .into_iter()
                    .flat_map(|scan| scan.found.keys());
                query
                    .scans
                    .entry(root.to_owned())
                    .or_default()
                    .extend(paths.clone().cloned().chain(earlier.cloned()));
            },
        )
    }

    pub fn private_file(&self, path: &Path) -> Option<&'a ContentHash> {
        self.known(
            |findings| findings.private_files.get(path),
            |query| query.private_files.insert(path.to_owned()),
        )?
        .as_ref()
    }

    /// Returns whether Git on the deploying machine ignores a path.
    pub fn is_ignored(&self, path: &Path) -> bool {
        self.known(
            |findings| findings.ignored.get(path),
            |query| query.ignored.insert(path.to_owned()),
        ) == Some(&true)
    }

    pub fn outdated_networks(&self, networks: &NetworkQuery) -> BTreeSet<String> {
        let outdated = self.known(
            |findings| findings.outdated_networks.clone(),
            |query| query.outdated_networks = Some(networks.clone()),
        );

        outdated.unwrap_or_default()
    }

    pub fn former(&self) -> Option<&'a Result<Share, String>> {
        self.known(
            |findings| findings.former.as_ref(),
            |query| query.former = true,
        )
    }

    pub fn other_projects(&self) -> impl Iterator<Item = (&'a String, &'a Release)> + use<'a> {
        self.known(
            |findings| findings.other_projects.as_ref(),
            |query| query.other_projects = true,
        )
        .into_iter()
        .flatten()
    }

    pub fn volumes(&self) -> impl Iterator<Item = &'a String> + use<'a> {
        self.known(
            |findings| findings.volumes.as_ref(),
            |query| query.volumes = true,
        )
        .into_iter()
        .flatten()
    }

    pub fn presence(&self, service: &str, place: &DataPlace) -> Presence {
        if place.is_anonymous() {
            // Only a container ties an anonymous volume to its service.
            let mut places = self
                .containers_of(service)
                .flat_map(|container| self.places_of(container));
            return if places.any(|own| own == *place) {
                Presence::Data
            } else {
                Presence::Missing
            };
        }

        let found = self.known(
            |findings| findings.presence.iter().find(|(known, _)| known == place),
            |query| query.presence.insert(place.clone()),
        );
        found.map_or(Presence::Unused, |(_, presence)| *presence)
    }

    /// Returns the place of a path that is spelled as in a share.
    pub fn place(&self, path: &str) -> DataPlace {
        DataPlace::Path(self.directories.spell(&self.directories.locate(path)))
    }

    /// Returns the places that a container can write to.
    pub fn places_of<'c>(
        &'c self,
        container: &'c Container,
    ) -> impl Iterator<Item = DataPlace> + use<'a, 'c> {
        container.mounts.iter().filter_map(|mount| match mount {
            WritableMount::Volume(name) => Some(DataPlace::Volume(name.clone())),
            WritableMount::Anonymous { target, .. } => Some(DataPlace::Anonymous(target.clone())),
            WritableMount::Path(path)
                if weave_types::paths::is_part_of_host(&path.to_string_lossy()) =>
            {
                None
            }
            WritableMount::Path(path) => Some(DataPlace::Path(self.directories.spell(path))),
        })
    }

    /// Returns the number of the newest share that a container could have been made from.
    fn source_of(&self, container: &Container) -> Option<ReleaseNumber> {
        let sources = self.sources.get_or_init(|| {
            let sources = self.containers.iter().filter_map(|container| {
                let name = &container.service;
                let candidates =
                    self.shares
                        .iter()
                        .filter(|(number, share)| match &container.revision {
                            Some(_) => share.revision(name) == container.revision,
                            None => **number == FORMER,
                        });

                // The revision doesn't cover the number of containers.
                let count = self.containers_of(name).count();
                let has_count = |share: &Share| {
                    share
                        .services
                        .get(name)
                        .is_some_and(|service| service.definition().replicas() == count)
                };
                let (number, _) = candidates.max_by_key(|(_, share)| has_count(share))?;
                Some((container.id.clone(), *number))
            });
            sources.collect()
        });

        sources.get(&container.id).copied()
    }

    /// Returns a container's service as it is in the share from which the container was made.
    pub fn version_of(&self, container: &Container) -> Option<&'a ServiceShare> {
        self.snapshot
            .survey
            .shares
            .get(&self.source_of(container)?)?
            .services
            .get(&container.service)
    }

    /// Returns the version from which a service's containers were made.
    pub fn running_version(&self, service: &str) -> Option<&'a ServiceShare> {
        let containers = self.containers_of(service);
        let serving = containers
            .clone()
            .filter(|container| container.state.is_running() && !container.is_unlisted);

        serving
            .chain(containers)
            .find_map(|container| self.version_of(container))
    }

    /// Returns a service's image with all that is known about it. A release of an earlier build has only
    /// its ID and its identity.
    pub fn pinned_image(&self, service: &ServiceShare) -> Image {
        let pinned = service.named_image();
        let described = service
            .image
            .name
            .is_empty()
            .then(|| self.image(&pinned.id))
            .flatten();

        match described {
            Some(image) => Image {
                name: pinned.name,
                is_built: pinned.is_built,
                ..image.clone()
            },
            None => pinned,
        }
    }

    /// Returns the image that a container really runs.
    pub fn image_of(&self, container: &Container) -> Image {
        let version = self.version_of(container);
        if let Some(version) = version.filter(|version| version.image.id == container.image_id) {
            return self.pinned_image(version);
        }

        let id = container.image_id.clone();
        let image = self.image(&id).cloned().unwrap_or_else(|| Image {
            identity: checksum(&id),
            id: id.clone(),
            ..Image::default()
        });
        match version.filter(|version| version.image.is_same(&image)) {
            Some(version) => Image {
                id,
                ..self.pinned_image(version)
            },
            None => Image {
                name: container.image_name.clone(),
                ..image
            },
        }
    }

    /// Returns the ID under which the server's engine has an image.
    pub fn id_of(&self, image: &Image) -> Option<String> {
        let references = [
            image.id.clone(),
            keep_tag(self.project, &image.identity),
            image.name.clone(),
        ];
        let mut candidates = references
            .iter()
            .filter(|reference| !reference.is_empty())
            .filter_map(|reference| self.image(reference));

        candidates
            .find(|candidate| candidate.is_same(image))
            .map(|found| found.id.clone())
    }
}
