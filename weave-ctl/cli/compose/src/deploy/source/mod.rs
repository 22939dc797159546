//! The project on the deploying machine, as Compose resolves it.
//!
//! weave reads no Compose file and no `.env`. It only takes Compose's model apart: into a share for
//! each server, and the files that services mount ([`mounts`]).

mod builds;
mod contents;
mod git;
mod mounts;
mod paths;
mod reader;
mod settings;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use weave_release::goal::{Checkout, ProjectIdentity, Sources};
use weave_release::share::{ServiceShare, Share};
use weave_release::snapshot::Snapshot;
use weave_release::tree::resolve;

use self::builds::Builders;
pub(super) use self::builds::Builds;
pub(super) use self::contents::{Content, Contents, cannot_read};
pub(super) use self::git::ignored;
use self::mounts::MountReader;
use self::reader::ProjectReader;
use super::cutting::{self, ServiceDraft, rename_variables};
use super::dialect::{self, Dialect};
use super::disk::{is_this_machine, private_hash};
use crate::host_map::{HostMap, short_name};
use crate::placement::{Placement, ServiceChoice};
use crate::program::AS_JSON;
use crate::project::{Project, Service, join};
use crate::{Failure, Outcome, ProjectSelection, checksum};

/// What the commands that deploy nothing need to know of a project.
pub(super) struct Outline {
    pub identity: ProjectIdentity,
    pub hosts: HostMap,
    /// The project's directory, as the user has reached it.
    pub directory: PathBuf,
    /// Docker's names of the project's volumes, each with whether it is external.
    pub volumes: BTreeMap<String, bool>,
}

impl Outline {
    /// Unlike a deployment, this works without the project's secrets.
    pub async fn read(selection: &ProjectSelection) -> Result<Self, Failure> {
        ProjectReader::with(selection, async |mut reader| {
            let (project, hosts) = reader.read_without_secrets().await?;
            let volumes = project.volumes.into_values().flatten();

            Ok(Self {
                identity: reader.identity(&project.name, &hosts)?,
                volumes: volumes
                    .map(|volume| (volume.name, volume.external))
                    .collect(),
                directory: reader.paths.directory,
                hosts,
            })
        })
        .await
    }
}

/// A project that is about to be deployed.
pub(super) struct Source {
    reader: ProjectReader,
    pub hosts: HostMap,
    /// The services that are being deployed.
    pub selected: Project,
    /// All services that have a server.
    whole: Project,
    /// Whether the user has named the selected services.
    is_partial: bool,
    pub warnings: Vec<String>,
}

/// The files and the builds that go with a release.
#[derive(Default)]
pub(super) struct Bundle {
    pub builds: Builds,
    pub contents: Contents,
    /// Read-only files that Git doesn't track, relative to the project's directory.
    private: BTreeSet<PathBuf>,
    /// Paths that don't travel, because they are a developer's data.
    pub withheld: BTreeSet<PathBuf>,
}

impl Source {
    /// Resolves the `named` services and their dependencies, or else all that `up` would start.
    pub async fn resolve(selection: &ProjectSelection, named: &[String]) -> Result<Self, Failure> {
        let mut options = [&AS_JSON[..], &["--"]].concat();
        options.extend(named.iter().map(String::as_str));

        let mut source = ProjectReader::with(selection, async |reader| {
            let remarks = std::cell::RefCell::new(String::new());
            let (selected, hosts) = reader
                .read_with_hosts(async |list| {
                    let model = reader.compose.config(list, &[], &options).await?;
                    remarks.replace(model.warnings);
                    Project::parse(&model.text)
                })
                .await?;

            let whole = if hosts.services(|_| true) == selected.service_names() {
                Project::parse(&selected.document.to_string())?
            } else {
                reader
                    .paths
                    .portable(reader.compose.read(&reader.files.sources).await?)?
            };

            let remarks =
                Some(paths::without_marks(&remarks.take())).filter(|text| !text.is_empty());
            Ok(Self {
                warnings: remarks
                    .map(|text| format!("Compose says:{text}"))
                    .into_iter()
                    .collect(),
                is_partial: !named.is_empty(),
                reader,
                hosts,
                selected,
                whole,
            })
        })
        .await?;

        source.check_placement()?;
        dialect::check_keys(&source.selected.document)?;

        let listed = source.hosts.services(|_| true);
        source
            .whole
            .services
            .retain(|name, _| listed.contains(name));
        Ok(source)
    }

    pub fn name(&self) -> &str {
        &self.selected.name
    }

    /// Returns the project's directory, as the user has reached it.
    pub fn directory(&self) -> &Path {
        &self.reader.paths.directory
    }

    pub fn identity(&self) -> Result<ProjectIdentity, Failure> {
        self.reader.identity(self.name(), &self.hosts)
    }

    fn check_placement(&mut self) -> Outcome {
        let is_copied = |path: &Path| {
            path.to_str().is_some_and(|text| text.starts_with('.')) && {
                let path = resolve(self.directory(), path);
                path.is_file() || self.directory().starts_with(path)
            }
        };

        let mut warnings = BTreeSet::new();
        for services in self.hosts.0.values() {
            let choice = ServiceChoice::Only(services & &self.whole.service_names());
            let placement = Placement::new(&self.whole, Some(&choice), "", is_copied)?;

            placement.check_host_map(&self.whole, &self.hosts)?;
            placement.check_ties(None)?;
            warnings.extend(placement.warnings);
        }

        let mut unplaced = &self.selected.service_names() - &self.hosts.services(|_| true);
        unplaced.retain(|name| self.selected.services[name].replicas() > 0);
        if !unplaced.is_empty() {
            bail!(
                "No host would run {}. Add each to a line of x-weave.hosts.",
                join(&unplaced, ", ")
            );
        }

        if let Some((name, _)) = self
            .selected
            .services
            .iter()
            .find(|(_, service)| service.provider.is_some())
        {
            bail!(
                "{name} has a provider, and a release can only consist of containers. Give it a profile, or use 'weave compose setup'."
            );
        }

        self.warnings.extend(warnings);
        Ok(())
    }

    /// Reads the files of the selected services that `is_wanted` accepts, and divides those
    /// services among the servers.
    pub async fn read(
        &self,
        is_wanted: impl Fn(&str, &Service) -> bool,
    ) -> Result<(Sources, Bundle), Failure> {
        let checkout = self.reader.checkout_access()?;
        let mut contents = Contents::default();
        let dialect = Dialect::of(&self.reader.compose, &self.selected.document).await?;

        let mut mounts = MountReader::new(self.directory(), &self.whole, checkout, &mut contents)?;
        let mut drafts = Vec::new();
        for (name, service) in self
            .selected
            .services
            .iter()
            .filter(|(name, service)| is_wanted(name, service))
        {
            let mut draft = ServiceDraft::of(&self.selected, &self.whole, name, service);

            dialect.normalise(&mut draft.model);
            draft.share.files = mounts.read_all(&draft.model)?;
            drafts.push((name, rename_variables(&mut draft.model), draft));
        }
        let mounted = mounts.found;

        let originals = drafts.iter().flat_map(|(_, renamed, _)| renamed.values());
        let values = self
            .reader
            .secret_variables(originals.map(String::as_str).collect())
            .await?;
        let mut services = BTreeMap::new();
        for (name, renamed, mut draft) in drafts {
            draft.share.variables = renamed
                .into_iter()
                .filter_map(|(own, original)| Some((own, values.get(&original)?.clone())))
                .collect();
            services.insert(name, draft.finish(name)?);
        }

        let mut sources = Sources {
            listings: mounted.listings,
            ..self.divide(&services)?
        };
        let builds = self
            .builders()
            .builds(&self.reader, sources.images.keys())?;
        sources.checkout.commit = git::head(self.directory())?;
        sources.checkout.compose_files = self.reader.compose_files();
        sources.checkout.ignored_overrides = self.reader.ignored_overrides()?;

        Ok((
            sources,
            Bundle {
                builds,
                contents,
                private: mounted.private,
                withheld: mounted.withheld,
            },
        ))
    }

    /// Returns the `named` services, or else all selected ones, as far as they name an image. Reads no file.
    pub fn read_for_pull(&self, named: &[String]) -> Result<Sources, Failure> {
        let mut services = BTreeMap::new();

        for (name, service) in self
            .selected
            .services
            .iter()
            .filter(|(name, _)| named.is_empty() || named.contains(name))
        {
            if !service.image.is_empty() {
                services.insert(
                    name,
                    ServiceDraft::of(&self.selected, &self.whole, name, service).finish(name)?,
                );
            }
        }

        self.divide(&services)
    }

    fn builders(&self) -> Builders<'_> {
        Builders::of(&self.selected, &self.whole)
    }

    fn divide(&self, services: &BTreeMap<&String, ServiceShare>) -> Result<Sources, Failure> {
        let selected = self.selected.service_names();
        let outline = cutting::outline(&self.whole);
        let mut sources = Sources {
            selection: self.is_partial.then(|| selected.clone()),
            images: self.builders().image_sources(&self.selected, services)?,
            ..Sources::default()
        };

        for (host, listed) in &self.hosts.0 {
            let mut share = Share {
                outline: outline.clone(),
                left_alone: listed - &selected,
                ..Share::default()
            };

            for (name, service) in services.iter().filter(|(name, _)| listed.contains(**name)) {
                share.services.insert(
                    (*name).clone(),
                    ServiceShare {
                        name_suffix: self.name_suffix(host, name),
                        ..service.clone()
                    },
                );
            }
            share.digest = checksum(&serde_json::to_string(&share).map_err(Failure::error)?);
            sources.shares.insert(host.clone(), share);
        }

        Ok(sources)
    }

    /// Adds the facts about the checkout that depend on what the servers have.
    pub async fn examine_checkout(
        &self,
        sources: &mut Sources,
        bundle: &Bundle,
        snapshots: &[Snapshot],
    ) -> Outcome {
        let history = Snapshot::history(snapshots);
        let is_deployed = snapshots.iter().all(|snapshot| {
            let deployed = history
                .current()
                .and_then(|current| snapshot.survey.share_of(current));
            deployed
                .zip(sources.shares.get(&snapshot.host))
                .is_some_and(|(deployed, own)| deployed.digest == own.digest)
        });
        let checkout = &mut sources.checkout;

        // Only before the first release can a server have secrets of its own, apart from a `.env` that
        // somebody puts there out of habit.
        let mut private = BTreeSet::from([PathBuf::from(".env")]);

        // Asking Compose takes as long as the rest of a deployment that changes nothing.
        if !is_deployed {
            let (settings, env_files) =
                self.reader.settings(&self.selected.service_names()).await?;
            checkout.settings = Some(settings);

            if history.current().is_none() {
                private.extend(env_files.into_iter().chain(bundle.private.iter().cloned()));
            }
        }
        self.hash_private_files(private, checkout)?;

        if let Some((own, deployed)) = checkout
            .commit
            .as_ref()
            .zip(history.latest().and_then(|release| release.commit.as_ref()))
        {
            checkout.has_deployed_commit = if own.id == deployed.id {
                Some(true)
            } else {
                git::contains(self.directory(), deployed)?
            };
        }
        if let Some(host) = self.hosts.0.keys().find(|host| is_this_machine(host)) {
            checkout.on_server = Some((
                host.clone(),
                self.directory().canonicalize().map_err(Failure::error)?,
            ));
        }
        Ok(())
    }

    fn hash_private_files(&self, paths: BTreeSet<PathBuf>, checkout: &mut Checkout) -> Outcome {
        for path in paths {
            let own = resolve(self.directory(), &path);
            let hashes = checkout.private_files.entry(path).or_default();

            for file in self.reader.compose.selection.env_files.iter().chain([&own]) {
                hashes.extend(private_hash(file)?);
            }
        }
        Ok(())
    }

    /// Replicas on a service's first server keep the names that Compose gives them.
    fn name_suffix(&self, host: &str, service: &str) -> String {
        let lines = self
            .hosts
            .0
            .iter()
            .filter(|(_, services)| services.contains(service));
        let earlier: Vec<&String> = lines
            .map(|(other, _)| other)
            .take_while(|other| *other != host)
            .collect();
        if earlier.is_empty() {
            return String::new();
        }

        let is_ambiguous = earlier
            .iter()
            .any(|other| short_name(other) == short_name(host));
        let name = if is_ambiguous { host } else { short_name(host) };
        format!(
            "-{}",
            name.replace(|c: char| !c.is_ascii_alphanumeric(), "-")
        )
    }
}
