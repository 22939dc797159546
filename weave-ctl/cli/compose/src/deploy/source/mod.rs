//! The project on the deploying machine, as Compose resolves it.
//!
//! weave reads no Compose file and no `.env`. It only takes Compose's model apart: into a share for
//! each server, the files that services mount ([`mounts`]), and the inputs of [`builds`].

mod builds;
mod contents;
mod dockerignore;
mod git;
mod mounts;
mod paths;
mod settings;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

pub(super) use self::builds::Recipe;
pub(super) use self::contents::{Content, Contents};
use self::mounts::MountReader;
use self::paths::LocalPaths;
pub(super) use self::settings::{Settings, private_hash};
use super::images::{ImageNeed, Renewal};
use super::ledger::Origin;
use super::share::{self, ServiceShare, Share, image_name, rename_variables};
use super::tree::resolve;
use crate::files::ComposeFiles;
use crate::host_map::{HostMap, short_name};
use crate::placement::{Placement, ServiceChoice};
use crate::program::{AS_JSON, Compose};
use crate::project::{Project, Services, join};
use crate::{Failure, Outcome, ProjectSelection};

/// Compose, set up to read a project on this machine.
struct ProjectReader {
    compose: Compose,
    files: ComposeFiles,
    paths: LocalPaths,
}

impl ProjectReader {
    /// Runs `read` with Docker's plugin. Looking for another Compose takes as long as reading a
    /// project, so that only happens after a failure.
    async fn with<T>(
        selection: &ProjectSelection,
        read: impl AsyncFn(Self) -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        let attempt = async |compose| read(Self::new(compose).await?).await;

        match attempt(Compose::plugin(selection)).await {
            Ok(result) => Ok(result),
            Err(failure) => match Compose::find(selection).await? {
                compose if compose.is_plugin() => Err(paths::unmarked(failure)),
                compose => attempt(compose).await.map_err(paths::unmarked),
            },
        }
    }

    async fn new(mut compose: Compose) -> Result<Self, Failure> {
        compose.load_settings().await?;
        let mut files = ComposeFiles::find(&compose.selection)?;
        let paths = LocalPaths::mark(&mut compose, &mut files)?;

        Ok(Self {
            compose,
            files,
            paths,
        })
    }

    async fn read_with_hosts(
        &self,
        read: impl AsyncFn(&[PathBuf]) -> Result<Project, Failure>,
    ) -> Result<(Project, HostMap), Failure> {
        let (project, Some(hosts)) = HostMap::read_with(&self.files, read).await? else {
            bail!(
                "The project doesn't say where its services run. Add this to its Compose file, or save it as weave.yaml:\n  \
                 x-weave:\n    hosts:\n      host1: [SERVICE, SERVICE]\n      host2: [SERVICE]"
            );
        };

        Ok((self.paths.portable(project)?, hosts))
    }
}

/// Returns a project's name and servers. Unlike a deployment, this works without its secrets.
pub(super) async fn identify(selection: &ProjectSelection) -> Result<(String, HostMap), Failure> {
    ProjectReader::with(selection, async |mut reader| {
        loop {
            let failure = match reader
                .read_with_hosts(async |list| reader.compose.read(list).await)
                .await
            {
                Ok((project, hosts)) => return Ok((project.name, hosts)),
                Err(failure) => failure,
            };

            // A number is valid in most places, such as ports.
            let environment = &mut reader.compose.environment;
            match required_variable(&failure.text) {
                Some(name) if environment.iter().all(|(other, _)| other != name) => {
                    environment.push((name.to_owned(), "1".into()));
                }
                _ => return Err(failure),
            }
        }
    })
    .await
}

/// Returns the variable whose absence Compose reports.
fn required_variable(message: &str) -> Option<&str> {
    let (_, rest) = message.split_once("required variable ")?;

    Some(rest.split_once(" is missing")?.0)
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

/// The shares of all servers, and the files that go with them.
#[derive(Default)]
pub(super) struct Bundle {
    /// In the order of the servers.
    pub shares: Vec<Share>,
    /// How to build each image that the project builds, by its name.
    pub recipes: BTreeMap<String, Recipe>,
    pub contents: Contents,
    /// Mounted files that Git doesn't track, relative to the project's directory.
    pub untracked: BTreeSet<PathBuf>,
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

    pub fn host_names(&self) -> Vec<String> {
        self.hosts.0.keys().cloned().collect()
    }

    /// Returns the services that may connect to this one.
    pub fn possible_clients_of(&self, name: &str) -> Services {
        self.whole.possible_clients_of(name)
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

    /// Reads the files of the services that `is_wanted` accepts, and divides those services among
    /// the servers.
    pub async fn bundle(
        &self,
        is_wanted: impl Fn(&str, &ServiceShare) -> bool,
    ) -> Result<Bundle, Failure> {
        let mut bundle = Bundle::default();
        let mut services = BTreeMap::new();

        let mut mounts = MountReader::new(self.directory(), &self.whole, &mut bundle)?;
        for (name, service) in &self.selected.services {
            let mut share = ServiceShare::of(&self.selected, &self.whole, name, service);

            if is_wanted(name, &share) {
                share.files = mounts.read_all(&share.model)?;
                share.variables = self.variables_of(&mut share.model).await?;
                services.insert(name, share);
            }
        }

        for share in services.values() {
            self.add_recipe(share.image_name(), &mut bundle, &[])
                .await?;
        }

        let outline = share::outline(&self.whole);
        for (host, listed) in &self.hosts.0 {
            let mut share = Share {
                outline: outline.clone(),
                ..Share::default()
            };

            for (name, service) in services.iter().filter(|(name, _)| listed.contains(**name)) {
                let name_suffix = self.name_suffix(host, name);
                share.services.insert(
                    (*name).clone(),
                    ServiceShare {
                        name_suffix,
                        ..service.clone()
                    },
                );
            }

            share.left_alone = listed - &self.selected.service_names();
            bundle.shares.push(share);
        }

        Ok(bundle)
    }

    /// Returns those of a server's present services that the deployment must not remove, although
    /// they aren't selected.
    pub fn unselected(&self, present: &Services) -> Services {
        if self.is_partial {
            present - &self.selected.service_names()
        } else {
            Services::new()
        }
    }

    /// Returns the values of the secrets and configs in a model that come from variables.
    async fn variables_of(
        &self,
        model: &mut serde_json::Value,
    ) -> Result<BTreeMap<String, String>, Failure> {
        let originals = rename_variables(model);
        if originals.is_empty() {
            return Ok(originals);
        }

        let ProjectReader { compose, files, .. } = &self.reader;
        let values = compose
            .variables(&files.sources, originals.values().map(String::as_str))
            .await?;

        let pairs = originals.into_iter().map(|(own, original)| match values.get(&original) {
            Some(value) => Ok((own, paths::without_marks(value))),
            None => Err(failure!("A secret or config needs the variable {original}. Set it in your shell or in .env.")),
        });
        pairs.collect()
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

    /// Describes the image of a selected service, as if it came from a registry and no server needed it.
    pub fn image_need(&self, service: &str) -> ImageNeed<'static> {
        let definition = &self.selected.document["services"][service];

        ImageNeed {
            name: image_name(&self.selected, service),
            platform: definition["platform"].as_str().map(str::to_owned),
            recipe: None,
            renewal: Renewal::of_policy(definition["pull_policy"].as_str().unwrap_or_default()),
            servers: BTreeSet::new(),
        }
    }

    /// Returns the images from registries that the `named` services use, or else all selected ones.
    pub fn pulled_images(&self, named: &[String]) -> Vec<ImageNeed<'static>> {
        let mut needs = BTreeMap::new();

        for (index, listed) in self.hosts.0.values().enumerate() {
            let selected = self
                .selected
                .services
                .keys()
                .filter(|name| listed.contains(*name));

            for name in selected.filter(|name| named.is_empty() || named.contains(name)) {
                let need = self.image_need(name);
                if self.selected.document["services"][name]["image"].is_string() {
                    needs
                        .entry(need.name.clone())
                        .or_insert(need)
                        .servers
                        .insert(index);
                }
            }
        }

        needs.into_values().collect()
    }

    pub fn builds(&self, image: &str) -> bool {
        self.builder_of(image).is_some()
    }

    /// Returns the project and the service that build an image.
    fn builder_of(&self, image: &str) -> Option<(&Project, &String)> {
        [&self.selected, &self.whole]
            .into_iter()
            .find_map(|project| {
                let mut services = share::entries(&project.document["services"]);
                let (name, _) = services.find(|(name, service)| {
                    service["build"].is_object()
                        && builds::is_same_image(&image_name(project, name), image)
                })?;

                Some((project, name))
            })
    }

    pub fn origin(&self) -> Result<Origin, Failure> {
        if let Some(origin) = git::origin(self.directory())? {
            return Ok(origin);
        }

        let machine = nix::unistd::gethostname().map_err(Failure::error)?;
        Ok(Origin::Directory {
            machine: machine.to_string_lossy().into_owned(),
            path: self.directory().to_owned(),
        })
    }

    /// Returns whether the project may have its name only from its directory.
    pub fn is_named_after_directory(&self) -> bool {
        let letters = |name: &str| {
            name.to_lowercase()
                .replace(|c: char| !c.is_ascii_alphanumeric(), "")
        };
        let directory = self.directory().file_name().unwrap_or_default();

        self.reader.compose.selection.name.is_none()
            && letters(&directory.to_string_lossy()) == letters(self.name())
    }
}
