//! `weave compose setup`: writes the override file that puts the networks of a Compose project on weave, and keeps the services of
//! other hosts from starting on this one (docs/reference/compose.md).
//!
//! Each network becomes a bridge with weave's IPAM driver. Docker needs its subnet at once, so this host holds the network from `setup`
//! to `undo`, and the file has the subnet. It is therefore right only for one name of the project.

mod dotenv;
mod files;
mod placement;
mod plan;
mod program;
mod project;
mod render;
mod sharing;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::io::Write as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::Deserialize;
use tempfile::NamedTempFile;
use weave_api_types::Report;
use weave_api_types::network::NetworkState;
use weave_api_types::v1::networks::{CreateNetwork, ReleaseNetwork};
use weave_docker::plugin::options::STATIC_ADDRESSES;
use weave_types::hostname::strip_domain;
use weave_types::network::{self, NetworkName};

use self::files::Files;
pub use self::placement::Choice;
use self::placement::{Placement, Running};
use self::plan::{DockerNetwork, Host, Plan};
use self::program::Compose;
use self::project::Project;
pub use self::project::Services;
use crate::{Env, Failure, Outcome, note};

/// Time limit for each question to the daemon, to Docker and to Compose.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Options of Compose that select a project.
#[derive(Debug, Default)]
pub struct Selection {
    /// Values of `--file`.
    pub files: Vec<PathBuf>,
    /// Value of `--project-name`.
    pub name: Option<String>,
    /// Value of `--project-directory`.
    pub directory: Option<PathBuf>,
    /// Values of `--env-file`.
    pub env_files: Vec<PathBuf>,
}

/// Result of [`setup`].
#[derive(Debug, Default)]
pub struct Setup {
    /// File that was written; `None` if the project needs none.
    pub file: Option<PathBuf>,
    /// File with variables whose `COMPOSE_FILE` loads it.
    pub env_file: Option<PathBuf>,
    /// Names of the networks that the file puts on weave.
    pub networks: Vec<String>,
    /// Services that run on this host.
    pub here: Services,
    /// Services that the file keeps off this host.
    pub excluded: Services,
    /// Services that must share a host.
    pub groups: Vec<Services>,
    /// What will not work as it does on one host.
    pub warnings: Vec<String>,
    /// Words that run Compose for this project, with the file.
    pub compose: Vec<String>,
    /// Whether the project must be taken down first, because Docker has one of its networks with other settings.
    pub needs_down: bool,
    /// Commands that create the external networks.
    pub preparations: Vec<String>,
}

/// Reads the project, and writes its override file. Without a `choice`, that of the last run stays. Creates the project's networks
/// in the cluster, and changes nothing in Docker.
///
/// # Errors
/// If weave, Docker or Compose does not answer, the services cannot be placed like this, a network cannot be on weave, or a
/// file cannot be written.
pub async fn setup(selection: &Selection, mut choice: Option<Choice>, env: &Env) -> Result<Setup, Failure> {
    let compose = Compose::find(selection).await?;
    let files = Files::find(selection)?;
    if let Some((file, true)) = files.edited() {
        bail!(
            "{} was edited after weave wrote it. Keep only your own settings in it, and then run:\n  weave compose setup SERVICE...",
            file.display()
        );
    }
    let project = compose.read(&files.sources).await?;
    let described = tokio::time::timeout(TIMEOUT, describe_host(env)).await;
    let (report, host) =
        described.map_err(|_| failure!("weave or Docker does not answer. Run 'weave doctor'."))??;
    let host_name = &report.router.nick_name;
    if let (None, Some((_, text))) = (&choice, files.earlier().first()) {
        choice = Choice::recorded(text, host_name, &project)?;
    }

    let profiles = selection.variable("COMPOSE_PROFILES").unwrap_or_default();
    let mut placement = Placement::new(&project, choice.as_ref(), &profiles, |path| files.is_copied(path))?;
    let command = [
        vec!["weave compose setup".to_owned()],
        compose.options(&selection.files),
    ]
    .concat()
    .join(" ");
    placement.check_ties(&command)?;
    placement.check_doubles(&running(&report, &project), &command)?;

    // Without `-p`, another project's file may have come with a copy of the directory, and can be replaced.
    if selection.name.is_some() {
        check_project_name(&files, &project, &host)?;
    }

    let mut plan = Plan::new(&project, &placement.here, &host)?;
    plan.refuse_new_services(&project);
    hold_networks(&mut plan, &project, &host, env).await?;

    let section = render::Section {
        project: &project,
        excluded: &placement.excluded,
        moves: &plan.moves,
        host: &host,
    };
    let record = choice.map(|choice| choice.record(host_name)).unwrap_or_default();
    let services = record + &section.render();
    let mut done = Setup {
        networks: plan.moves.iter().map(|one| one.name.clone()).collect(),
        here: placement.here,
        excluded: placement.excluded,
        groups: placement.groups,
        warnings: [plan.warnings.clone(), placement.warnings].concat(),
        compose: compose.words(&selection.files),
        needs_down: plan.needs_down,
        preparations: plan.preparations.clone(),
        ..Setup::default()
    };
    if plan.moves.is_empty() && services.is_empty() && !files.is_listed && !files.target.exists() {
        return Ok(done);
    }

    let networks = render::project_line(&project.name) + &render::networks(&plan.moves, &host.driver);
    let draft =
        draft(&files.target, &files.marked(&(networks + &services))).map_err(cannot_change(&files.target))?;
    let merged = compose.read(&files.followed_by(draft.path())).await?;
    plan.verify(&merged, &host)?;
    let is_kept = |name: &&String| {
        merged
            .services
            .get(*name)
            .is_some_and(|service| service.replicas() > 0)
    };
    if let Some(name) = done.excluded.iter().find(is_kept) {
        bail!("This version of Compose cannot keep {name} off this host. Upgrade to 2.24.4 or later.");
    }
    let mut earlier = files.earlier();
    earlier.retain(|(_, text)| render::project_of(text) == Some(&project.name));
    draft
        .persist(&files.target)
        .map_err(|failed| cannot_change(&files.target)(failed.error))?;
    activate(&mut done, &files, selection, &compose)?;
    done.file = Some(files.target);

    let is_needed = |name: &NetworkName| {
        plan.moves
            .iter()
            .any(|one| one.is_held && one.request.name == *name)
    };
    let held_before = earlier.iter().flat_map(|(_, text)| render::held_networks(text));
    release_networks(held_before.filter(|name| !is_needed(name)).collect(), env).await;

    Ok(done)
}

/// Refuses to replace the file of a project with another name while Docker has its networks. Its next `up` would break it.
fn check_project_name(files: &Files, project: &Project, host: &Host) -> Outcome {
    for (_, text) in files.earlier() {
        let mut held = render::held_networks(&text);

        if let Some(other) = render::project_of(&text).filter(|name| *name != project.name)
            && held.any(|name| host.docker_networks.contains_key(name.as_str()))
        {
            bail!(
                "This directory is set up for the project {other}, which is still up. To run {} beside it, use a copy of the \
                 directory. To replace it, run 'docker compose -p {other} down' first.",
                project.name
            );
        }
    }

    Ok(())
}

/// Finds or creates the networks that this host has a use for, and completes the plan with their subnets.
async fn hold_networks(plan: &mut Plan, project: &Project, host: &Host, env: &Env) -> Outcome {
    let needed = plan.moves.iter().filter(|one| one.is_held);
    let requests: Vec<CreateNetwork> = needed.map(|one| one.request.clone()).collect();

    for request in requests {
        let name = &request.name;
        let created = env.client().send(&request).await?;

        if created.network.state != NetworkState::Active {
            bail!(
                "This host's network {name} is {}. 'weave doctor' says what to do.",
                created.network.state
            );
        }
        if created.network.gateway.is_none() {
            bail!(
                "The network {name} is in the style of Weave Net. Take the project down on all hosts, and repeat this command."
            );
        }

        plan.complete(project, &created, host);
    }

    Ok(())
}

/// Leaves networks to their other users. A failure is only a warning, because the project's files are right by then.
async fn release_networks(names: Vec<NetworkName>, env: &Env) {
    for name in names {
        let request = ReleaseNetwork { name };

        if let Err(error) = env.client().send(&request).await {
            let name = &request.name;
            note(&format!(
                "WARNING: the network {name} stays until you run 'weave network rm {name}': {}",
                error.text
            ));
        }
    }
}

/// Makes Compose load the written file, and warns of the commands that don't.
fn activate(done: &mut Setup, files: &Files, selection: &Selection, compose: &Compose<'_>) -> Outcome {
    if let Some(list) = files.list_for_env_file(selection) {
        let path = selection.env_file();
        dotenv::set_files(&path, selection.env_file_origin(), Some(&list)).map_err(cannot_change(&path))?;
        done.env_file = Some(path);
    }
    let is_loaded =
        files.is_automatic || files.is_listed || done.env_file.is_some() && selection.files.is_empty();
    if !is_loaded {
        done.compose = compose.words(&files.followed_by(&files.target));
        done.warnings.push(format!(
            "With -f, or COMPOSE_FILE in the environment, Compose loads only the files that you name. Always add {}, or it \
             starts all services here, without weave.",
            files.target.display()
        ));
    }
    Ok(())
}

/// Removes what [`setup`] has written, and returns a description of each part. Without the daemon, the project's networks
/// stay in the cluster.
///
/// # Errors
/// If the project is not found, the user has edited weave's file, or a file cannot be changed.
pub async fn undo(selection: &Selection, env: &Env) -> Result<Vec<String>, Failure> {
    let files = Files::find(selection)?;
    if let Some((file, _)) = files.edited() {
        bail!(
            "{} was edited after weave wrote it. Keep only your own settings in it, and try again.",
            file.display()
        );
    }
    let mut removed = Vec::new();
    let path = selection.env_file();
    if files.is_default_project(selection)
        && dotenv::set_files(&path, selection.env_file_origin(), None).map_err(cannot_change(&path))?
    {
        removed.push(format!("weave's line in {}", path.display()));
    }
    for (file, text) in files.earlier() {
        std::fs::remove_file(&file).map_err(cannot_change(&file))?;
        removed.push(file.display().to_string());

        release_networks(render::held_networks(&text).collect(), env).await;
    }
    Ok(removed)
}

fn cannot_change(path: &Path) -> impl Fn(std::io::Error) -> Failure {
    move |error| failure!("Cannot change {}: {error}", path.display())
}

/// Writes a temporary file that can replace `target`.
fn draft(target: &Path, text: &str) -> std::io::Result<NamedTempFile> {
    let target = std::path::absolute(target)?;
    let mut file = NamedTempFile::with_suffix_in(".yaml", target.parent().unwrap_or(&target))?;
    file.write_all(text.as_bytes())?;
    file.as_file()
        .set_permissions(std::fs::Permissions::from_mode(0o644))?;
    Ok(file)
}

async fn describe_host(env: &Env) -> Result<(Report, Host), Failure> {
    let report = env.client().report().await?;
    let driver = report.plugin.as_ref().map(|plugin| &plugin.driver_name);
    let Some(driver) = driver.filter(|name| !name.is_empty()) else {
        bail!("weave's Docker plugin does not run on this host. Check 'weave options' and 'weave doctor'.");
    };
    let Some(ipam) = &report.ipam else {
        bail!("Named networks need address allocation. Set the option ipalloc-range on every host.");
    };
    let Some((pool, _)) = report.network_pool() else {
        bail!(
            "This cluster needs host keys for named networks. docs/reference/hosts.md describes the switch."
        );
    };
    let mut space = network::Networks::new(Some(pool), None, Vec::new());
    if report.cluster.as_ref().is_some_and(|cluster| cluster.locked) {
        space = space.with_external(ipam.range.parse().map_err(Failure::error)?);
    }
    let mut subnets = vec![(
        network::DEFAULT.to_owned(),
        ipam.default_subnet.parse().map_err(Failure::error)?,
    )];
    subnets.extend(report.networks.iter().map(|one| (one.name.clone(), one.subnet)));

    let mut allocators = vec![driver];
    allocators.extend(report.plugin.as_ref().map(|plugin| &plugin.mesh_driver_name));
    let listed = docker_networks().await?.into_iter();

    let host = Host {
        driver: driver.clone(),
        subnets,
        space,
        docker_networks: listed.map(|one| one.describe(&allocators)).collect(),
    };
    Ok((report, host))
}

/// Finds the services of a project by their names in WeaveDNS.
fn running(report: &Report, project: &Project) -> Running {
    let mut running = Running::default();
    let Some(dns) = &report.dns else {
        return running;
    };
    let live = dns.entries.iter().filter(|entry| entry.tombstone == 0);
    for entry in live.filter(|entry| entry.namespace.as_ref() == Some(&project.name)) {
        let name = strip_domain(&entry.hostname, dns.domain.trim_end_matches('.')).unwrap_or_default();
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
        let peer = report.router.peers.iter().find(|peer| peer.name == entry.origin);
        let host = peer.map_or(&entry.origin, |peer| &peer.nick_name);
        running
            .elsewhere
            .entry(service.clone())
            .or_default()
            .insert(host.clone());
    }
    running
}

/// Network of the engine.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Listed {
    name: String,
    driver: String,
    options: Option<BTreeMap<String, String>>,
    #[serde(rename = "IPAM", default)]
    ipam: serde_json::Value,
}

impl Listed {
    /// `allocators` are the names of weave's IPAM drivers.
    fn describe(self, allocators: &[&String]) -> (String, DockerNetwork) {
        let allocator = self.ipam["Driver"].as_str();
        let mut subnets = self.ipam["Config"].as_array().into_iter().flatten();

        let described = DockerNetwork {
            is_on_weave: allocators.iter().any(|ours| allocator == Some(ours)),
            subnet: subnets.find_map(|entry| entry["Subnet"].as_str()?.parse().ok()),
            static_addresses: self
                .options
                .unwrap_or_default()
                .remove(STATIC_ADDRESSES)
                .unwrap_or_default(),
            driver: self.driver,
        };

        (self.name, described)
    }
}

async fn docker_networks() -> Result<Vec<Listed>, Failure> {
    let listed = weave_docker::get_from_default_host::<Vec<Listed>>("/networks").await;
    listed.map_err(|error| {
        failure!("Cannot list Docker's networks: {error}\nDocker must run, and you must be root or in the group docker.")
    })
}
