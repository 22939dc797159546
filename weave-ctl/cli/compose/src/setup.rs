//! `weave compose setup` and `undo`.
//!
//! A [`ProjectInspection`] reads the project and the state of the host, and decides which services
//! run here and which networks are needed. Nothing is changed until `apply` is called.

use std::collections::BTreeSet;
use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use nix::unistd::geteuid;
use weave_api_types::Report;
use weave_client::output::note;
use weave_client::presence;
use weave_docker::placement::SavedPlacement;
use weave_types::hostname::strip_domain;

use crate::files::{self, ComposeFiles, PlacementLoading};
use crate::guard::NetworkGuard;
use crate::host_map::HostMap;
use crate::host_networks::{self, release_network};
use crate::networks::{HostNetworking, NetworkPlan};
use crate::placement::{Placement, PlacementHistory, RunningServices, ServiceChoice};
use crate::program::Compose;
use crate::project::{Project, Services, join, quoted};
use crate::saved::{self, HOST_FILE, SavedProject};
use crate::{Env, Failure, Outcome, ProjectSelection, cannot_change, dotenv, engine, render};

/// What the user asks of [`setup`].
#[derive(Clone, Debug, Default)]
pub struct SetupRequest {
    /// Services named on the command line. If there are none, `x-weave.hosts` decides or, failing
    /// that, the choice of the previous setup.
    pub choice: Option<ServiceChoice>,
    /// This host's key in `x-weave.hosts`, for when it cannot be derived from the host name.
    pub host: Option<String>,
    /// Services that the user allows to move or gain a replica, even though their volumes stay
    /// behind.
    pub new_volumes: Services,
}

/// Result of [`setup`].
#[derive(Debug, Default)]
pub struct SetupSummary {
    /// File in the project that makes Compose load this host's placement; `None` if the user has to
    /// pass the placement file on the command line.
    pub file: Option<PathBuf>,
    /// Whether `file` is an env file. Compose only reads those when it runs in the project's
    /// directory.
    pub is_env_file: bool,
    /// Names of the project's networks on weave.
    pub networks: Vec<String>,
    /// Services that run on this host.
    pub here: Services,
    /// Services that are kept off this host.
    pub excluded: Services,
    /// Services that must share a host.
    pub groups: Vec<Services>,
    /// Warnings about behaviour that will differ from running the project on a single host.
    pub warnings: Vec<String>,
    /// Command line that runs Compose for this project.
    pub compose: Vec<String>,
    /// Commands that create the external networks.
    pub preparations: Vec<String>,
}

/// Puts a project's networks on weave, and keeps the services of other hosts from starting on this
/// one. Starts no container.
///
/// # Errors
/// If weave, Docker or Compose does not answer, the services cannot be placed like this, a network
/// cannot be on weave, or a file cannot be written.
pub async fn setup(
    selection: &ProjectSelection,
    request: SetupRequest,
    env: &Env,
) -> Result<SetupSummary, Failure> {
    let inspection = ProjectInspection::new(selection, request, env).await?;

    inspection.apply(env).await
}

/// Project, with the decisions for this host.
struct ProjectInspection {
    compose: Compose,
    files: ComposeFiles,
    project: Project,
    placement: Placement,
    networks: NetworkPlan,
    /// Record that replaces the host's earlier one.
    record: SavedProject,
    /// Services that have running containers on this host.
    running_here: Services,
    /// Networks that the earlier record lists.
    previous_networks: BTreeSet<String>,
    host: HostNetworking,
}

impl ProjectInspection {
    async fn new(
        selection: &ProjectSelection,
        request: SetupRequest,
        env: &Env,
    ) -> Result<Self, Failure> {
        let mut compose = Compose::find(selection).await?;
        compose.load_settings().await?;
        let selection = &compose.selection.clone();
        let files = ComposeFiles::find(selection)?;
        engine::check_is_served().await?;

        let (project, host_map) =
            HostMap::read_with(&files, async |list| compose.read(list).await).await?;

        let report = host_networks::report(env).await?;
        let host = host_networks::describe_host(&report).await?;

        let previous = SavedProject::read(&project.name)?;
        let HostChoice { line, choice } = choose(
            &request,
            host_map.as_ref(),
            previous.as_ref(),
            &project,
            &report,
        )?;

        let mut placement = place_services(&project, choice.as_ref(), selection, &files).await?;

        let directory = selection.project_root()?;
        placement.shorten_paths(&directory);

        let mut history = read_history(previous.as_ref(), &project, &report).await?;
        let traces =
            services_with_local_data(previous.as_ref(), &project, &placement, &directory).await?;
        history.traces_here.extend(traces);

        let command = format!("{} setup", selection.command());

        if let Some(host_map) = &host_map {
            history.listed_elsewhere = host_map.services(|host| Some(host) != line.as_deref());
            placement.check_host_map(&project, host_map)?;
        } else {
            placement.warn_of_unplaced(&history);
        }

        placement.check_ties(host_map.is_none().then_some(&command))?;
        placement.check_volumes(&history, &request.new_volumes, &command)?;

        let networks = NetworkPlan::new(&project, &placement.here, &host)?;
        check_shared_env_file(&files, &project, &directory)?;

        let record = SavedProject {
            placement: SavedPlacement {
                taken_over: Services::new(),
                directory,
                allowed: &project.service_names() - &placement.excluded,
                names: project.dns_names(),
                network_requests: Vec::new(),
            },
            choice,
            host: line,
            here: placement.here.clone(),
            elsewhere: &history.elsewhere() - &placement.here,
            services: project.service_names(),
            volumes: placement.local_volumes(),
            networks: networks.used_names(),
            guard: NetworkGuard::new(
                selection,
                &project,
                networks.used().map(|network| &network.key),
            ),
        };

        Ok(Self {
            compose,
            files,
            project,
            placement,
            networks,
            record,
            running_here: history.running.here,
            previous_networks: previous.map(|saved| saved.networks).unwrap_or_default(),
            host,
        })
    }

    /// Returns the text of this host's Compose file.
    async fn host_file(&self) -> Result<String, Failure> {
        let guard = self
            .record
            .guard
            .install(
                &self.project,
                &self.networks.planned,
                &self.compose,
                &self.files,
            )
            .await?;

        Ok(render::host_file(
            &self.project,
            &self.placement.excluded,
            &self.networks.planned,
            &guard,
        ))
    }

    /// Returns warnings about behaviour that will differ from running the project on a single host.
    fn warnings(&self) -> Vec<String> {
        [self.networks.warnings.as_slice(), &self.placement.warnings].concat()
    }

    /// Warns about each service that leaves this host and so loses its address, and lists the
    /// clients that may have cached that address.
    fn warnings_of_lost_addresses(&self) -> Vec<String> {
        let mut warnings = Vec::new();

        for name in self.running_here.intersection(&self.placement.excluded) {
            let clients = self.project.possible_clients_of(name);

            if !clients.is_empty() {
                warnings.push(format!(
                    "{name} loses its address. Afterwards, restart those of its clients that look a name up only once, as nginx \
                     does: {}",
                    join(&clients, ", ")
                ));
            }
        }

        warnings
    }

    /// Replaces the networks, and writes the files.
    async fn apply(mut self, env: &Env) -> Result<SetupSummary, Failure> {
        let name = &self.project.name;
        let host_file = saved::create_directory(name)?.join(HOST_FILE);
        self.files.check_writable()?;

        let mut warnings = self.warnings();
        warnings.extend(self.warnings_of_lost_addresses());

        if let Some(previous) = SavedProject::read(name)?
            && previous.placement.directory != self.record.placement.directory
        {
            warnings.push(format!(
                "This replaces the placement of the project {name} in {}. If that is another project, give one of them another \
                 name, and set up both again.",
                quoted(&previous.placement.directory.to_string_lossy())
            ));
        }

        self.networks
            .remove_outdated(&self.previous_networks, env)
            .await?;
        for network in self.networks.used() {
            let ready = self
                .networks
                .create(network, &self.project, &self.host, env)
                .await?;
            warnings.extend(ready.warning);
            self.record.placement.network_requests.push(ready.request);
        }

        self.record.write(name, &self.host_file().await?)?;
        let file = self.files.refer_to_placement(name)?;

        let mut compose = self.compose.words(&self.compose.selection.files);
        let is_loaded = file.is_some() && self.compose.selection.files.is_empty();

        if is_loaded {
            self.verify(&[]).await?;
        } else {
            let all = self.files.followed_by(&host_file);
            self.verify(&all).await?;

            compose = self.compose.words(&all);
            warnings.push(format!(
                "With -f, or COMPOSE_FILE in the environment, Compose loads only the files that you name. Add {} to start \
                 just this host's services.",
                host_file.display()
            ));
        }

        Ok(SetupSummary {
            file,
            is_env_file: matches!(self.files.loading, PlacementLoading::EnvFile(_)),
            networks: self
                .networks
                .planned
                .iter()
                .map(|network| network.name.clone())
                .collect(),
            here: self.placement.here,
            excluded: self.placement.excluded,
            groups: self.placement.groups,
            warnings,
            compose,
            preparations: self.networks.preparations,
        })
    }

    /// Checks that Compose really applies the placement when it reads `files`, because versions of
    /// Compose merge files differently.
    async fn verify(&self, files: &[PathBuf]) -> Outcome {
        let merged = self.compose.read_active(files).await?;

        let mut excluded = self
            .placement
            .excluded
            .iter()
            .filter_map(|name| merged.services.get(name));
        let mut networks = self
            .networks
            .planned
            .iter()
            .filter_map(|planned| merged.networks.get(&planned.key));

        if excluded.any(|service| service.replicas() > 0)
            || networks.any(|network| !network.external)
        {
            bail!(
                "Compose ignores this host's placement, and would start all services. Upgrade it to 2.24.4 or later."
            );
        }

        Ok(())
    }
}

/// Divides the project's services into this host's and the others, and finds those with local data.
async fn place_services(
    project: &Project,
    choice: Option<&ServiceChoice>,
    selection: &ProjectSelection,
    files: &ComposeFiles,
) -> Result<Placement, Failure> {
    let profiles = if selection.profiles.is_empty() {
        selection.variable("COMPOSE_PROFILES").unwrap_or_default()
    } else {
        selection.profiles.join(",")
    };
    let mut placement = Placement::new(project, choice, &profiles, |path| files.is_copied(path))?;

    placement
        .stateful
        .extend(services_with_image_volumes(project).await?);

    Ok(placement)
}

/// Returns the services that are excluded from this host, although their volumes have data here.
async fn services_with_local_data(
    previous: Option<&SavedProject>,
    project: &Project,
    placement: &Placement,
    directory: &Path,
) -> Result<Services, Failure> {
    if let Some(previous) = previous {
        return Ok(placement.excluded_users_of(&previous.volumes));
    }

    let volumes = volumes_with_data(project, placement, directory).await?;
    Ok(placement.excluded_users_of(&volumes))
}

/// The services that are chosen for this host.
struct HostChoice {
    /// This host's key in `x-weave.hosts`; `None` if the project has no such map.
    line: Option<String>,
    /// `None` if neither the user nor the project has ever made a choice.
    choice: Option<ServiceChoice>,
}

/// Determines this host's services from `x-weave.hosts`, the command line or the previous setup.
fn choose(
    request: &SetupRequest,
    host_map: Option<&HostMap>,
    previous: Option<&SavedProject>,
    project: &Project,
    report: &Report,
) -> Result<HostChoice, Failure> {
    let Some(host_map) = host_map else {
        if request.host.is_some() {
            bail!("--host needs the key x-weave.hosts, which the project lacks.");
        }

        let remembered = previous
            .and_then(|saved| saved.choice.clone())
            .map(|choice| choice.within(project));
        return Ok(HostChoice {
            line: None,
            choice: request.choice.clone().or(remembered),
        });
    };

    if request.choice.is_some() {
        bail!(
            "The project's x-weave.hosts decides which services run here. Edit that, and run 'weave compose setup'."
        );
    }

    let hostname = nix::unistd::gethostname().map_err(Failure::error)?;
    let hostname = hostname.to_string_lossy();
    let remembered = previous.and_then(|saved| saved.host.as_deref());

    let names: Vec<&str> = match &request.host {
        Some(given) => vec![given],
        None => remembered
            .into_iter()
            .chain([&*hostname, &report.router.nick_name])
            .collect(),
    };
    let line = host_map.line_of(&names)?;

    Ok(HostChoice {
        line: Some(line.clone()),
        choice: Some(ServiceChoice::Only(host_map.services(|host| host == line))),
    })
}

/// Fails if the directory is already set up under another project name and uses `.env` to load the
/// placement. That file can only refer to the placement of one project.
fn check_shared_env_file(files: &ComposeFiles, project: &Project, directory: &Path) -> Outcome {
    let others = SavedProject::all_in(directory)?;

    if let PlacementLoading::EnvFile(_) = files.loading
        && let Some(other) = others.keys().find(|name| **name != project.name)
    {
        bail!(
            "This directory is set up for the project {other}. To run {} beside it, use a copy of the directory. To replace \
             it, run 'docker compose -p {other} down' and 'weave compose undo' first.",
            project.name
        );
    }

    Ok(())
}

/// Returns the services whose image declares an anonymous volume. Images that are not on this host
/// cannot be checked.
async fn services_with_image_volumes(project: &Project) -> Result<Services, Failure> {
    let mut found = Services::new();

    for (name, service) in &project.services {
        let image = engine::image(&service.image).await?;
        let mut declared = image.map(|image| image.volumes).unwrap_or_default();
        declared.retain(|path| service.volumes.iter().all(|mount| mount.target() != path));

        if !declared.is_empty() && !service.ignores_volumes() {
            found.insert(name.clone());
        }
    }

    Ok(found)
}

/// Returns the volumes that contain data from before the project's first setup, named as in
/// [`Placement::volumes`].
async fn volumes_with_data(
    project: &Project,
    placement: &Placement,
    directory: &Path,
) -> Result<BTreeSet<String>, Failure> {
    let mut found: BTreeSet<String> = engine::volumes(&project.name)
        .await?
        .into_values()
        .collect();

    for source in placement.volumes.values().flatten() {
        if !project.volumes.contains_key(source)
            && has_foreign_files(&directory.join(source), directory)
        {
            found.insert(source.clone());
        }
    }

    Ok(found)
}

/// Returns whether a mounted directory contains files that did not come with the project. A file
/// counts as such if it belongs to neither the project's owner nor the current user, or if that
/// is unknown.
fn has_foreign_files(mounted: &Path, project: &Path) -> bool {
    let entries = match fs::read_dir(mounted) {
        Ok(entries) => entries,
        Err(error) => {
            return !matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory);
        }
    };

    let own_users = [
        project.metadata().map(|metadata| metadata.uid()).ok(),
        Some(geteuid().as_raw()),
    ];
    let mut files = entries.map(|entry| entry?.metadata());

    files.any(|file| !file.is_ok_and(|file| own_users.contains(&Some(file.uid()))))
}

/// Finds out where the project's services are, and have been.
async fn read_history(
    previous: Option<&SavedProject>,
    project: &Project,
    report: &Report,
) -> Result<PlacementHistory, Failure> {
    let mut history = PlacementHistory {
        running: running(report, project),
        ..PlacementHistory::default()
    };

    if let Some(previous) = previous {
        history.placed_here.clone_from(&previous.here);
        history.placed_elsewhere.clone_from(&previous.elsewhere);
        history.known = Some(previous.services.clone());

        return Ok(history);
    }

    // This is the first setup, but the project may already have run here without weave.
    let containers = engine::containers(&project.name).await?;
    history.traces_here = containers
        .into_iter()
        .map(|container| container.facts.service)
        .collect();

    Ok(history)
}

/// Finds the services of a project by their names in WeaveDNS.
fn running(report: &Report, project: &Project) -> RunningServices {
    let mut running = RunningServices::default();
    let Some(dns) = &report.dns else {
        return running;
    };

    let live = dns.entries.iter().filter(|entry| entry.tombstone == 0);
    for entry in live.filter(|entry| entry.namespace.as_ref() == Some(&project.name)) {
        let name =
            strip_domain(&entry.hostname, dns.domain.trim_end_matches('.')).unwrap_or_default();
        let Some(service) = project
            .services
            .keys()
            .find(|service| service.eq_ignore_ascii_case(name))
        else {
            continue;
        };

        if entry.origin == report.router.name {
            running.here.insert(service.clone());
            continue;
        }

        let peer = report
            .router
            .peers
            .iter()
            .find(|peer| peer.name == entry.origin);
        let host = peer.map_or(&entry.origin, |peer| &peer.nick_name);
        running
            .elsewhere
            .entry(service.clone())
            .or_default()
            .insert(host.clone());
    }

    running
}

/// Removes what [`setup`] has made for the project in a directory, and returns a description of
/// each part. Networks with containers stay, for `docker compose down` to remove.
///
/// # Errors
/// If the project is not found, the user has edited weave's file, or a file cannot be changed.
pub async fn undo(selection: &ProjectSelection, env: &Env) -> Result<Vec<String>, Failure> {
    // `undo` must also work if Compose is uninstalled. Its settings then no longer matter.
    let mut selection = selection.clone();
    if let Ok(mut compose) = Compose::find(&selection).await {
        compose.load_settings().await?;
        selection = compose.selection;
    }

    let selection = &selection;
    let files = ComposeFiles::find(selection)?;
    let mut removed = Vec::new();

    let (projects, others): (Vec<String>, Vec<String>) =
        SavedProject::all_in(&selection.project_root()?)?
            .into_keys()
            .partition(|name| {
                selection
                    .name
                    .as_ref()
                    .is_none_or(|selected| selected == name)
            });

    for project in projects {
        // `undo` must also work if Docker is stopped or uninstalled.
        if engine::is_listening() {
            removed.extend(remove_networks_of(&project).await?);
        }

        // weave may be stopped too. The record goes, so only the user can still release a network.
        for name in SavedProject::read(&project)?.unwrap_or_default().networks {
            if release_network(&name, env).await.is_err()
                && !matches!(presence::has_data(&env.paths), Ok(false))
            {
                note(&format!(
                    "WARNING: this host still uses the network {name}. Once weave runs, run 'weave network rm {name}'."
                ));
            }
        }

        SavedProject::remove(&project)?;
        removed.push(format!("this host's placement of {project}"));
    }

    if !others.is_empty() {
        return Ok(removed);
    }

    let env_file = selection.env_file();
    let has_removed_line = files.is_default_project(selection)
        && dotenv::set_files(&env_file, selection.env_file_origin(), None)
            .map_err(cannot_change(&env_file))?;
    if has_removed_line {
        removed.push(format!("weave's line in {}", env_file.display()));
    }

    for file in files::generated_overrides(&files.sources) {
        fs::remove_file(&file).map_err(cannot_change(&file))?;
        removed.push(file.display().to_string());
    }

    Ok(removed)
}

/// Removes the Docker networks that [`setup`] has created for a project, and returns a description
/// of each.
async fn remove_networks_of(project: &str) -> Result<Vec<String>, Failure> {
    if !engine::containers(project).await?.is_empty() {
        bail!(
            "The project still has containers. Run 'docker compose -p {project} down' first, which keeps named volumes."
        );
    }

    let mut removed = Vec::new();
    for (name, network) in engine::networks(&[]).await? {
        // Keep networks that still have containers, as another project may be sharing them.
        if network.project == project
            && !network.settings.is_empty()
            && network.containers.is_empty()
        {
            engine::remove_network(&name).await?;
            removed.push(format!("the network {name}"));
        }
    }

    Ok(removed)
}
