//! `weave compose agent`: the part of a deployment that runs on a host, as the user who has logged
//! in with SSH.
//!
//! `serve` reads the deploying machine's requests from standard input, and the agent carries them
//! out. Each deployment is first checked in a temporary copy of the project. `DeployedState`
//! records what earlier deployments have installed.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};
use std::time::Duration;

use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::sync::mpsc;
use weave_client::output::note;

use super::forward;
use super::protocol::{
    AgentRequest, Deployment, HostPlan, RESPONSE_PREFIX, RemovalTime, Response, ServiceChange,
    ServiceRelations, Upload, VERSION,
};
use super::services::{self, LocalService, ServiceGoal};
use super::sync::{self, FileChanges, Manifest};
use crate::program::{ALL_PROFILES, Compose};
use crate::project::{Project, Services, join, quoted};
use crate::saved::{self, SavedProject};
use crate::setup::ProjectInspection;
use crate::{
    Env, Failure, Outcome, ProjectSelection, SetupRequest, cannot_change, checksum, engine, setup,
};

/// Time without a heartbeat after which the client counts as gone.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(60);
const LOCK_INTERVAL: Duration = Duration::from_millis(200);
/// Name of the file with a [`DeployedState`], in the project's records.
const STATE_FILE: &str = "deployed.json";

/// Record of a project's deployments on this host.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct DeployedState {
    /// Directory of the project; `None` before its first copy.
    directory: Option<PathBuf>,
    manifest: Manifest,
    /// Command line that runs Compose for the project.
    compose: Vec<String>,
    /// Inputs with which each service was last started.
    services: BTreeMap<String, ServiceInputs>,
}

/// Hashes of the inputs of a service, used to detect whether it has to be recreated.
#[derive(Clone, Serialize, Deserialize)]
struct ServiceInputs {
    /// Hash of the service's definition and of the files in its build context.
    settings: String,
    /// Hashes of the mounted files. Compose doesn't notice when these change, so weave has to.
    mounted_files: BTreeMap<PathBuf, String>,
}

impl ServiceInputs {
    /// Returns whether a mounted file was added, changed or removed since `old`. The paths are
    /// relative, so the current directory must be the project's directory or its temporary preview.
    fn has_other_files_than(&self, old: &Self) -> bool {
        let mut files = self.mounted_files.iter();
        let is_changed = files.any(|(path, hash)| old.mounted_files.get(path) != Some(hash));

        is_changed || old.mounted_files.keys().any(|path| !path.exists())
    }
}

impl DeployedState {
    fn read(project: &str) -> Result<Self, Failure> {
        Ok(saved::read_record(project, STATE_FILE)?.unwrap_or_default())
    }

    fn write(&self, project: &str) -> Outcome {
        let text = serde_json::to_string(self).map_err(Failure::error)?;

        saved::write_private_file(&saved::directory_of(project)?.join(STATE_FILE), &text)
    }

    /// Returns the directory of an earlier `setup` or deployment.
    fn known_directory(&self, project: &str) -> Result<Option<PathBuf>, Failure> {
        let set_up = SavedProject::read(project)?.map(|saved| saved.placement.directory);

        Ok(set_up.or(self.directory.clone()))
    }
}

/// Returns whether `directory` is a copy of the project that an earlier deployment created on this
/// machine, judging by who created the Compose files in `definitions`.
pub(super) fn is_deployed_copy(
    project: &str,
    directory: &Path,
    definitions: &BTreeSet<PathBuf>,
) -> Result<bool, Failure> {
    let state = DeployedState::read(project)?;

    Ok(state.directory.as_deref() == Some(directory)
        && sync::has_created(&state.manifest, definitions))
}

/// Serves the requests that `weave compose up` sends on standard input, until the input is closed.
///
/// # Errors
/// If the client has gone silent.
pub async fn serve(project: &str, env: &Env) -> Outcome {
    let mut agent = DeployAgent {
        project,
        env,
        lock: None,
        checked: None,
        fresh: Services::new(),
    };

    let (sender, mut lines) = mpsc::channel(1);
    std::thread::spawn(move || {
        for line in io::stdin().lines().map_while(Result::ok) {
            if sender.blocking_send(line).is_err() {
                return;
            }
        }
    });

    while let Some(line) = next_request(&mut lines).await? {
        // A step may take a long time, so keep reading to notice a disconnect. A waiting client
        // sends only heartbeats, so any other result means that it is gone and the step should be
        // abandoned.
        let result = tokio::select! {
            result = agent.handle(&line) => result,
            _ = next_request(&mut lines) => return Ok(()),
        };

        let response: Response<Value> = result.map_err(|failure| failure.text);
        writeln!(io::stdout(), "{RESPONSE_PREFIX}{}", json!(response)).map_err(Failure::error)?;
    }

    Ok(())
}

/// Returns the next request, skipping heartbeats, or `None` at the end of the input.
async fn next_request(lines: &mut mpsc::Receiver<String>) -> Result<Option<String>, Failure> {
    loop {
        match tokio::time::timeout(SILENCE_TIMEOUT, lines.recv()).await {
            Err(_) => bail!("The deploying machine has gone silent."),
            Ok(Some(line)) if line.is_empty() => {}
            Ok(line) => return Ok(line),
        }
    }
}

/// Runs Compose for a deployed project, with `arguments` after the options that select the project.
///
/// # Errors
/// If the project was never deployed or set up on this host, or Compose is missing.
pub async fn run_compose(project: &str, arguments: &[String]) -> Outcome {
    let state = DeployedState::read(project)?;
    let verb = arguments.first().map_or("", String::as_str);

    let Some(saved) = SavedProject::read(project)? else {
        if forward::ends_containers(verb) {
            return Ok(());
        }
        bail!("The project {project} is not on this host yet. Run 'weave compose up'.");
    };

    let changes_containers = forward::ends_containers(verb) || verb == "restart";
    let _lock = if changes_containers {
        Some(lock(project).await?)
    } else {
        None
    };

    let mut words = state.compose;
    if words.is_empty() {
        let selection = ProjectSelection {
            name: Some(project.to_owned()),
            ..ProjectSelection::default()
        };
        words = Compose::find(&selection).await?.words(&[]);
    }

    if forward::ends_containers(verb) {
        words.extend(ALL_PROFILES.map(str::to_owned));
    }
    words.extend_from_slice(arguments);

    let directory = &saved.placement.directory;
    let mut command = Command::new(&words[0]);
    command
        .args(&words[1..])
        .current_dir(directory)
        .env("PWD", directory);

    let error = if verb == "logs" {
        match run_until_input_ends(command) {
            Ok(status) => return forward::exit_with(status.code()),
            Err(error) => error,
        }
    } else {
        command.exec()
    };

    bail!("Cannot run Compose in {}: {error}", directory.display())
}

/// Runs a program, and terminates it when the client disconnects. Without a terminal, SSH signals a
/// disconnect only by closing standard input, which a program that prints nothing would not notice.
fn run_until_input_ends(mut command: Command) -> io::Result<ExitStatus> {
    let mut child = command.stdin(Stdio::null()).process_group(0).spawn()?;
    let group = Pid::from_raw(child.id().cast_signed());

    std::thread::spawn(move || {
        let _ = io::copy(&mut io::stdin(), &mut io::sink());
        let _ = killpg(group, Signal::SIGTERM);
    });

    child.wait()
}

/// Acquires the lock of a project, waiting if necessary. Child processes inherit the lock, so it
/// stays held if Compose keeps running after the agent has exited.
async fn lock(project: &str) -> Result<File, Failure> {
    let directory = saved::create_directory(project)?;
    let file = File::open(&directory).map_err(cannot_change(&directory))?;

    if file.try_lock().is_err() {
        note(&format!(
            "Waiting for another command that works on {project}"
        ));

        while let Err(error) = file.try_lock() {
            if let fs::TryLockError::Error(error) = error {
                return Err(cannot_change(&directory)(error));
            }
            tokio::time::sleep(LOCK_INTERVAL).await;
        }
    }

    let inherit = nix::fcntl::FcntlArg::F_SETFD(nix::fcntl::FdFlag::empty());
    nix::fcntl::fcntl(&file, inherit).map_err(Failure::error)?;

    Ok(file)
}

/// State of the agent during one deployment.
struct DeployAgent<'a> {
    project: &'a str,
    env: &'a Env,
    lock: Option<File>,
    checked: Option<CheckedDeployment>,
    /// Services that this deployment has given new containers.
    fresh: Services,
}

/// Deployment that has passed its check.
struct CheckedDeployment {
    directory: PathBuf,
    selection: ProjectSelection,
    request: SetupRequest,
    files: FileChanges,
    inspection: ProjectInspection,
    inputs: BTreeMap<String, ServiceInputs>,
}

impl DeployAgent<'_> {
    async fn handle(&mut self, line: &str) -> Result<Value, Failure> {
        match (serde_json::from_str(line), &self.checked) {
            (Ok(AgentRequest::Lock { version: VERSION }), _) => {
                self.lock = Some(lock(self.project).await?);
                Ok(Value::Null)
            }
            (Ok(AgentRequest::Check(deployment)), _) if self.lock.is_some() => {
                Ok(json!(self.check(*deployment).await?))
            }
            (Ok(AgentRequest::RemoveNetworks), Some(checked)) => Ok(json!(
                checked.inspection.remove_old_networks(self.env).await?
            )),
            (Ok(AgentRequest::Install), Some(checked)) => Ok(json!(self.install(checked).await?)),
            (Ok(AgentRequest::Start { service }), Some(checked)) => {
                let is_fresh = self.start(checked, &service).await?;
                self.fresh.extend(is_fresh.then_some(service));
                Ok(json!(is_fresh))
            }
            (Ok(AgentRequest::Await { service, probation }), Some(checked)) => Ok(json!(
                self.await_service(checked, &service, probation).await?
            )),
            (Ok(AgentRequest::Remove { service }), Some(_)) => {
                Ok(json!(self.service(&service).remove().await?))
            }
            _ => bail!("weave has another version there than here. Install the same on both."),
        }
    }

    fn service<'a>(&'a self, name: &'a str) -> LocalService<'a> {
        LocalService {
            project: self.project,
            name,
        }
    }

    async fn check(&mut self, deployment: Deployment) -> Result<HostPlan, Failure> {
        let state = DeployedState::read(self.project)?;
        let directory = match state.known_directory(self.project)? {
            Some(directory) => directory,
            None => home_directory()?.join(self.project),
        };

        let files = FileChanges::new(&directory, &deployment.upload, &state.manifest)?;
        if let Some(path) = files
            .kept
            .intersection(&deployment.upload.definitions)
            .next()
        {
            bail!(
                "{} differs from yours, and no deployment has written it. Move it away on that host.",
                directory.join(path).display()
            );
        }

        let temporary = tempfile::tempdir().map_err(Failure::error)?;
        let stage = temporary.path().canonicalize().map_err(Failure::error)?;
        files.preview(&stage).map_err(cannot_change(&stage))?;
        enter(&stage)?;

        let preview = ProjectPreview {
            stage: &stage,
            directory: &directory,
        };
        let (checked, plan) = preview
            .check(deployment, files, &state, self.env)
            .await
            .map_err(|failure| Failure::error(preview.with_real_paths(&failure.text)))?;

        self.checked = Some(checked);
        Ok(plan)
    }

    async fn install(&self, checked: &CheckedDeployment) -> Outcome {
        let mut state = DeployedState::read(self.project)?;

        state.directory = Some(checked.directory.clone());
        state.manifest = checked.files.interim_manifest(&state.manifest);
        state.write(self.project)?;

        checked.files.apply()?;
        enter(&checked.directory)?;
        let done = setup(&checked.selection, checked.request.clone(), self.env).await?;

        state.manifest = checked.files.manifest();
        state.compose = done.compose;
        state.write(self.project)
    }

    /// Starts a service with Compose. Returns whether any of its containers was created or started.
    async fn start(&self, checked: &CheckedDeployment, name: &str) -> Result<bool, Failure> {
        let mut state = DeployedState::read(self.project)?;
        let (Some(service), Some(inputs)) = (
            checked.inspection.project.services.get(name),
            checked.inputs.get(name),
        ) else {
            bail!("The service {} doesn't run on this host.", quoted(name));
        };

        let mut command = state.compose.clone();
        command.extend(["up", "--detach", "--no-deps"].map(str::to_owned));
        if service.build.is_some() {
            command.push("--build".to_owned());
        }

        if state
            .services
            .get(name)
            .is_some_and(|old| inputs.has_other_files_than(old))
        {
            command.push("--force-recreate".to_owned());
        }

        command.push(name.to_owned());

        let is_fresh = self.service(name).start(&command).await?;

        state.services.insert(name.to_owned(), inputs.clone());
        state.write(self.project)?;

        Ok(is_fresh)
    }

    async fn await_service(
        &self,
        checked: &CheckedDeployment,
        name: &str,
        probation: Duration,
    ) -> Result<BTreeSet<String>, Failure> {
        let goal = if checked.inspection.project.awaits_completion_of(name) {
            ServiceGoal::Completed
        } else {
            ServiceGoal::Ready
        };
        let probation = if self.fresh.contains(name) {
            probation
        } else {
            Duration::ZERO
        };

        self.service(name).await_goal(goal, probation).await
    }
}

/// Temporary copy of the project's directory as it will look after the deployment.
struct ProjectPreview<'a> {
    stage: &'a Path,
    /// The project's real directory.
    directory: &'a Path,
}

impl ProjectPreview<'_> {
    fn with_real_paths(&self, text: &str) -> String {
        text.replace(
            &*self.stage.to_string_lossy(),
            &self.directory.to_string_lossy(),
        )
    }

    /// Makes a path in the preview relative to the project's root. Returns `None` for a path
    /// outside the project.
    fn relative(&self, path: &str) -> Option<PathBuf> {
        Path::new(path)
            .strip_prefix(self.stage)
            .ok()
            .map(Path::to_owned)
    }

    async fn check(
        &self,
        deployment: Deployment,
        mut files: FileChanges,
        state: &DeployedState,
        env: &Env,
    ) -> Result<(CheckedDeployment, HostPlan), Failure> {
        let Deployment {
            selection, upload, ..
        } = &deployment;

        let mut variables = selection.env_files.clone();
        if variables.is_empty() {
            variables.push(".env".into());
        }
        self.check_present(variables.into_iter().collect(), &deployment)?;

        let request = SetupRequest {
            choice: None,
            host: Some(deployment.host.clone()),
            new_volumes: deployment.new_volumes.clone(),
        };
        let inspection = ProjectInspection::new(selection, request.clone(), env).await?;
        if !inspection.networks.preparations.is_empty() {
            bail!(
                "An external network is not on weave. Run this there, as root:\n  {}",
                join(&inspection.networks.preparations, "\n  ")
            );
        }

        let placed = self.read_placed(&inspection, &deployment).await?;

        if upload.untracked.is_none() {
            self.leave_out_data(&inspection, &mut files, &state.manifest);
        }

        let here = &inspection.placement.here;
        let needed = here
            .iter()
            .flat_map(|name| self.needed_files(&placed, name, upload));
        self.check_present(needed.collect(), &deployment)?;

        // Only services in an active profile are started. The others exist for `compose run`.
        let profiles = selection.variable("COMPOSE_PROFILES").unwrap_or_default();
        let mut inputs = BTreeMap::new();
        for (name, service) in &placed.services {
            if here.contains(name) && service.is_active(&profiles) {
                inputs.insert(name.clone(), self.inputs_of(&placed, name, &files));
            }
        }

        let plan = self.plan(&inspection, &files, &inputs, state).await?;
        let checked = CheckedDeployment {
            directory: self.directory.to_owned(),
            selection: deployment.selection,
            request,
            files,
            inspection,
            inputs,
        };

        Ok((checked, plan))
    }

    /// Reads the project as Compose will see it on this host. If that fails because an untracked
    /// `env_file` was not copied, the error says so.
    async fn read_placed(
        &self,
        inspection: &ProjectInspection,
        deployment: &Deployment,
    ) -> Result<Project, Failure> {
        let failure = match inspection.read_placed().await {
            Ok(placed) => return Ok(placed),
            Err(failure) => failure,
        };

        // Compose only reveals the path of an `env_file` when it reports the file as missing, so
        // search its error message for the untracked files.
        let mut missed = deployment.upload.untracked.clone().unwrap_or_default();
        missed.retain(|path| {
            failure
                .text
                .contains(&format!("{} not found", self.stage.join(path).display()))
        });

        self.check_present(missed, deployment).and(Err(failure))
    }

    fn inputs_of(&self, project: &Project, service: &str, files: &FileChanges) -> ServiceInputs {
        let settings = &project.document["services"][service];
        let context = settings["build"]["context"]
            .as_str()
            .and_then(|path| self.relative(path));
        let sources = files.hashes_below(&context.into_iter().collect());

        let mounted = project
            .mounted_paths(service)
            .filter_map(|mount| self.relative(mount.path));

        ServiceInputs {
            settings: checksum(&self.with_real_paths(&format!("{settings}{sources:?}"))),
            mounted_files: files.hashes_below(&mounted.collect()),
        }
    }

    /// Returns the project's paths that must exist for a service to mount them. Writable
    /// directories are left out, because the service may create their contents itself.
    fn needed_files(&self, project: &Project, service: &str, upload: &Upload) -> Vec<PathBuf> {
        let mut needed = Vec::new();

        for mount in project.mounted_paths(service) {
            let Some(path) = self.relative(mount.path) else {
                continue;
            };

            // Git lists directories with a trailing slash, which tells them from files.
            let untracked = upload.untracked.as_ref().and_then(|all| all.get(&path));
            let is_file = untracked.is_some_and(|listed| !listed.to_string_lossy().ends_with('/'));
            if is_file || !mount.is_writable {
                needed.push(path);
            }
        }

        needed
    }

    /// Fails if one of `paths` is missing on this host because Git doesn't track it, and so the
    /// deploying machine did not upload it.
    fn check_present(&self, mut paths: BTreeSet<PathBuf>, deployment: &Deployment) -> Outcome {
        paths.retain(|path| {
            sync::is_untracked(&deployment.upload, path) && !self.stage.join(path).exists()
        });

        if paths.is_empty() {
            return Ok(());
        }

        let names: Vec<String> = paths
            .iter()
            .map(|path| quoted(&path.to_string_lossy()))
            .collect();
        bail!(
            "The host lacks {}, which Git doesn't track. Put each into {} there, or add it to Git.",
            names.join(", "),
            quoted(&self.directory.to_string_lossy())
        );
    }

    /// Excludes writable bind mounts from the upload where they could do harm.
    ///
    /// Without Git to tell source from data, such a directory may contain data from a local run.
    /// That data must not be mixed with the host's own, or copied to hosts that don't run the
    /// service.
    fn leave_out_data(
        &self,
        inspection: &ProjectInspection,
        files: &mut FileChanges,
        manifest: &Manifest,
    ) {
        let project = &inspection.project;
        let local_mounts = inspection
            .placement
            .here
            .iter()
            .flat_map(|name| project.mounted_paths(name));
        let used_here: BTreeSet<&str> = local_mounts.map(|mount| mount.path).collect();

        for mount in project
            .services
            .keys()
            .flat_map(|name| project.mounted_paths(name))
        {
            let Some(path) = self.relative(mount.path) else {
                continue;
            };

            if !mount.is_writable || path.as_os_str().is_empty() {
                continue;
            }

            files.preserve(&path);

            let is_wanted = used_here.contains(mount.path)
                && !sync::has_own_files(self.directory, &path, manifest);
            if Path::new(mount.path).is_dir() && !is_wanted {
                files.leave_out(&path);
            }
        }
    }

    /// Describes what the deployment will change on this host.
    async fn plan(
        &self,
        inspection: &ProjectInspection,
        files: &FileChanges,
        inputs: &BTreeMap<String, ServiceInputs>,
        state: &DeployedState,
    ) -> Result<HostPlan, Failure> {
        let project = &inspection.project;
        let mut plan = HostPlan {
            directory: self.directory.to_owned(),
            changed_files: files.count(),
            has_outdated_networks: !inspection.networks.outdated.is_empty(),
            warnings: inspection
                .warnings()
                .iter()
                .map(|text| self.with_real_paths(text))
                .collect(),
            ..HostPlan::default()
        };

        for path in &files.kept {
            let path = quoted(&path.to_string_lossy());
            plan.warnings
                .push(format!("The host keeps its own version of {path}."));
        }

        let containers = engine::containers(&project.name).await?;
        add_existing_containers(&mut plan, inspection, &containers);

        for (name, new) in inputs {
            let has_container = containers
                .iter()
                .any(|container| container.service == *name);
            let change =
                if !has_container {
                    ServiceChange::Create
                } else if state.services.get(name).is_some_and(|old| {
                    old.settings == new.settings && !new.has_other_files_than(old)
                }) {
                    ServiceChange::Keep
                } else {
                    ServiceChange::Update
                };

            plan.services.insert(name.clone(), change);
        }

        for (name, service) in &project.services {
            let relations = ServiceRelations {
                depends_on: service.depends_on.keys().cloned().collect(),
                clients: project.possible_clients_of(name),
            };
            plan.relations.insert(name.clone(), relations);
        }

        Ok(plan)
    }
}

/// Records in `plan` the addresses of the existing containers, and which of their services have to
/// leave this host.
fn add_existing_containers(
    plan: &mut HostPlan,
    inspection: &ProjectInspection,
    containers: &[engine::ServiceContainer],
) {
    let ProjectInspection {
        project, placement, ..
    } = inspection;

    for container in containers {
        let name = &container.service;

        if container.state.is_running() {
            let addresses = plan.addresses.entry(name.clone()).or_default();
            addresses.extend(services::addresses(std::slice::from_ref(container)));
        }

        if placement.here.contains(name) {
            continue;
        }

        // Remove a service last only if it can safely run alongside its replacement. A service that
        // was deleted from the project cannot, because it may occupy its successor's ports.
        let can_overlap = !placement.stateful.contains(name)
            && project
                .services
                .get(name)
                .is_some_and(|service| !service.has_static_address());
        let departure = if can_overlap {
            RemovalTime::Last
        } else {
            RemovalTime::First
        };
        plan.leaving.insert(name.clone(), departure);

        if container.state.is_running() && placement.stateful.contains(name) {
            plan.warnings.push(format!(
                "{name} still runs here, so a copy of its data would be out of date."
            ));
        }
    }
}

fn home_directory() -> Result<PathBuf, Failure> {
    let home = std::env::home_dir().and_then(|home| home.canonicalize().ok());

    home.ok_or_else(|| {
        failure!("Your user has no home directory there, in which the project could be.")
    })
}

fn enter(directory: &Path) -> Outcome {
    std::env::set_current_dir(directory).map_err(cannot_change(directory))
}
