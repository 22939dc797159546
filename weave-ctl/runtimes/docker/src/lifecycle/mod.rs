//! Carries out what the [`ContainerTracker`] decides about Docker's containers.
//!
//! One task, `Lifecycle`, owns the tracker. The engine's events (`follow`), the plugin's calls and
//! the API proxy reach it through a `LifecycleHandle`. A *start* sets up a new endpoint's network
//! before the container runs, and an *update* reconciles a container with what Docker reports. Each
//! of their steps runs in its own task, so a slow container doesn't delay the others.

mod adoption;
pub(crate) mod finishing;
mod follow;
mod handle;
mod start;
mod update;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::Context as _;
use tokio::sync::{Notify, Semaphore, oneshot};
use tokio::task::{AbortHandle, JoinError, JoinSet, spawn_blocking};
use weave_api_types::Notice;
use weave_containers::{
    CallAnswer, CallId, ContainerId, ContainerTracker, EndpointId, FailureKind, RuleProblem,
    SavedContainer, StartOutcome, StartStep, TrackerAction, TrackerConfig, TrackerEvent,
    UpdateFailure, UpdateOutcome, UpdateStep,
};
use weave_endpoints::Endpoints;
use weave_names::entry::Readiness;
use weave_netlink::link::Link;
use weave_node::NodeInput;
use weave_os::channel::SendOrDiscard as _;
use weave_policy::world::World;
use weave_process::{problems, ticks};
use weave_types::address::Cidr;
use weave_types::owner::OwnerId;
use weave_types::{Now, file_names};

pub(crate) use self::follow::EngineFollower;
pub(crate) use self::handle::{Inbox, LifecycleHandle, PendingStart, TrackerMessage};
use self::start::StartJob;
use self::update::UpdateJob;
use crate::container_dns::ContainerDns;
use crate::inspect::NetworkEndpoint;
use crate::network_records::DockerNetworkStore;
use crate::options::{DockerSettings, ProxyOptions};
use crate::{EngineUrl, NoEngine, internals, lookup};

/// Prefix of the keys in the store. It is followed by the container's ID.
const STORE_PREFIX: &str = "docker-container:";
/// Maximum number of containers that are inspected at the same time.
const MAX_INSPECTIONS: usize = 16;

/// The parts of the daemon that the steps of starts and updates use.
pub(crate) struct DockerHost {
    pub(crate) endpoints: Endpoints,
    pub(crate) networks: Arc<DockerNetworkStore>,
    pub(crate) dns: ContainerDns,
    /// Address of the engine; `None` if the daemon follows none.
    pub(crate) docker: Option<EngineUrl>,
    proxy: ProxyOptions,
    inspections: Semaphore,
    descriptions: parking_lot::Mutex<internals::DescriptionCache>,
    /// Ends the pause before the next connection to the engine.
    connect_now: Notify,
}

impl DockerHost {
    pub(crate) fn new(endpoints: Endpoints, settings: &DockerSettings, dns: ContainerDns) -> Self {
        Self {
            endpoints,
            networks: Arc::new(DockerNetworkStore::load(
                settings.paths.data_dir.join(file_names::DOCKER_NETWORKS),
            )),
            dns,
            docker: settings.api.clone(),
            proxy: settings.proxy.clone(),
            inspections: Semaphore::new(MAX_INSPECTIONS),
            descriptions: Default::default(),
            connect_now: Notify::new(),
        }
    }

    /// Returns the address of the engine, for a request that needs one.
    pub(crate) fn engine(&self) -> Result<&EngineUrl, NoEngine> {
        self.docker.as_ref().ok_or(NoEngine)
    }

    /// Returns the policy in force; `None` until the daemon knows it.
    fn policy(&self) -> Option<Arc<World>> {
        self.endpoints
            .control()
            .host
            .policy()
            .enforced()
            .borrow()
            .clone()
    }

    /// Makes Docker's bridge the gateway of the named network with this address, and returns the
    /// bridge.
    async fn open_gateway(&self, address: Cidr) -> anyhow::Result<Link> {
        let control = self.endpoints.control();
        let networks = control.node.networks();

        let network = networks.at(address.ip()).map(|entry| &entry.network);
        let gateway = network.and_then(|network| network.gateway_address());

        Ok(control
            .host
            .open_gateway(gateway.context("it has no gateway")?)
            .await?)
    }

    fn is_weave_network(&self, endpoint: &NetworkEndpoint) -> bool {
        let networks = self.networks.all();

        networks
            .iter()
            .any(|(id, known)| endpoint.is_on(id, known.name.as_deref().unwrap_or_default()))
    }

    /// Returns whether network policy has, or may have, any rule on this host.
    pub(crate) fn may_have_rules(&self) -> bool {
        self.endpoints.control().host.policy().may_have_rules()
    }
}

/// Start or update, with what its steps have found so far.
struct LifecycleJob<T> {
    state: T,
    /// Task of the step in progress.
    step: Option<AbortHandle>,
}

impl<T> LifecycleJob<T> {
    fn new(state: T) -> Self {
        Self { state, step: None }
    }

    fn is_running(&self, task: tokio::task::Id) -> bool {
        self.step.as_ref().is_some_and(|step| step.id() == task)
    }
}

impl<T> Drop for LifecycleJob<T> {
    fn drop(&mut self) {
        if let Some(step) = &self.step {
            step.abort();
        }
    }
}

/// Result of a background task.
enum FinishedTask {
    StartStep {
        job: Box<StartJob>,
        outcome: StartOutcome,
    },
    UpdateStep {
        job: UpdateJob,
        outcome: UpdateOutcome,
    },
    Scan {
        write_times: WriteTimes,
        running: Vec<ContainerId>,
    },
    Other(TrackerEvent),
}

/// Time at which the engine last wrote the description of each container.
type WriteTimes = BTreeMap<ContainerId, SystemTime>;

/// Owner of the tracker.
pub(crate) struct Lifecycle {
    host: Arc<DockerHost>,
    tracker: ContainerTracker,
    replies: BTreeMap<CallId, oneshot::Sender<CallAnswer>>,
    starts: BTreeMap<EndpointId, LifecycleJob<StartJob>>,
    updates: BTreeMap<ContainerId, LifecycleJob<UpdateJob>>,
    write_times: WriteTimes,
    tasks: JoinSet<FinishedTask>,
}

impl Lifecycle {
    pub(crate) fn new(host: Arc<DockerHost>) -> Self {
        let saved = load_saved(&host.endpoints);
        let config = TrackerConfig {
            follows_engine: host.docker.is_some(),
            epoch: UNIX_EPOCH
                .elapsed()
                .unwrap_or(Duration::ZERO)
                .saturating_sub(now()),
        };

        Self {
            tracker: ContainerTracker::new(now(), config, saved),
            host,
            replies: BTreeMap::new(),
            starts: BTreeMap::new(),
            updates: BTreeMap::new(),
            write_times: WriteTimes::new(),
            tasks: JoinSet::new(),
        }
    }

    /// Runs until all handles are dropped.
    pub(crate) async fn run(mut self, mut inbox: Inbox) {
        loop {
            let event = tokio::select! {
                message = inbox.recv() => match message {
                    Some(message) => Some(self.accept(message)),
                    None => return,
                },
                Some(joined) = self.tasks.join_next_with_id() => match joined {
                    Ok((task, finished)) => self.collect(task, finished),
                    Err(error) => self.fail_step(&error),
                },
                () = sleep_until(self.tracker.next_deadline()) => Some(TrackerEvent::Timeout),
            };

            if let Some(event) = event {
                self.tracker.handle(now(), event);
            }

            for action in self.tracker.take_actions() {
                self.perform(action).await;
            }
        }
    }

    fn accept(&mut self, message: TrackerMessage) -> TrackerEvent {
        if let Some((call, reply)) = message.reply {
            self.replies.insert(call, reply);
        }

        if let TrackerEvent::CallWithdrawn { call, .. } = &message.event {
            self.replies.remove(call);
        }

        message.event
    }

    /// Turns the result of a task into an event. Returns `None` for a step whose job has been ended
    /// in the meantime.
    fn collect(&mut self, task: tokio::task::Id, finished: FinishedTask) -> Option<TrackerEvent> {
        match finished {
            FinishedTask::StartStep { job, outcome } => {
                let endpoint = job.endpoint.clone();
                let current = self
                    .starts
                    .get_mut(&endpoint)
                    .filter(|current| current.is_running(task))?;
                current.state = *job;

                Some(TrackerEvent::StartStepFinished { endpoint, outcome })
            }
            FinishedTask::UpdateStep { job, outcome } => {
                let container = job.id.clone();
                let current = self
                    .updates
                    .get_mut(&container)
                    .filter(|current| current.is_running(task))?;
                current.state = job;

                Some(TrackerEvent::UpdateStepFinished { container, outcome })
            }
            FinishedTask::Scan {
                write_times,
                running,
            } => {
                self.write_times = write_times;

                Some(TrackerEvent::FilesScanned(running))
            }
            FinishedTask::Other(event) => Some(event),
        }
    }

    /// Turns the panic of a step into its failure. Returns `None` for a step that was cancelled,
    /// because its job has ended.
    fn fail_step(&self, error: &JoinError) -> Option<TrackerEvent> {
        let reason = error.to_string();

        if let Some((endpoint, _)) = self
            .starts
            .iter()
            .find(|(_, job)| job.is_running(error.id()))
        {
            return Some(TrackerEvent::StartStepFinished {
                endpoint: endpoint.clone(),
                outcome: StartOutcome::Failed(reason),
            });
        }

        let (container, _) = self
            .updates
            .iter()
            .find(|(_, job)| job.is_running(error.id()))?;
        let kind = FailureKind::Other;
        Some(TrackerEvent::UpdateStepFinished {
            container: container.clone(),
            outcome: UpdateOutcome::Failed(UpdateFailure { kind, reason }),
        })
    }

    async fn perform(&mut self, action: TrackerAction) {
        let node = &self.host.endpoints.control().node;

        tracing::trace!(?action, "life cycle of a container");

        match action {
            TrackerAction::BeginAdoption(request) => {
                let endpoint = request.endpoint.clone();
                let job = StartJob::of_address_request(Arc::clone(&self.host), request);
                self.starts.insert(endpoint, LifecycleJob::new(job));
            }
            TrackerAction::BeginStart(request) => {
                let job = StartJob::of_join(Arc::clone(&self.host), &request);
                self.starts.insert(request.endpoint, LifecycleJob::new(job));
            }
            TrackerAction::Start { endpoint, step } => self.spawn_start_step(endpoint, step),
            TrackerAction::EndStart(endpoint) => drop(self.starts.remove(&endpoint)),
            TrackerAction::Update { container, step } => self.spawn_update_step(container, step),
            TrackerAction::EndUpdate(container) => drop(self.updates.remove(&container)),

            TrackerAction::ListContainers => {
                self.tasks.spawn(list_containers(Arc::clone(&self.host)));
            }
            TrackerAction::ScanFiles(directories) => {
                let earlier = std::mem::take(&mut self.write_times);
                self.tasks
                    .spawn_blocking(move || scan_files(directories, &earlier));
            }
            TrackerAction::ConnectNow => self.host.connect_now.notify_one(),

            TrackerAction::Save { container, saved } => {
                match saved.map(serde_json::to_value).transpose() {
                    Ok(value) => {
                        problems::end_failure(&damaged_record(&container));
                        node.tell(NodeInput::Save(format!("{STORE_PREFIX}{container}"), value))
                            .await;
                    }
                    Err(error) => {
                        tracing::warn!(%error, %container, "cannot save a container's state")
                    }
                }
            }
            TrackerAction::SetReady {
                container,
                is_ready,
            } => {
                let readiness = if is_ready {
                    Readiness::Ready
                } else {
                    Readiness::Unready
                };
                node.tell(NodeInput::Readiness(OwnerId::from(&container), readiness))
                    .await;
            }
            TrackerAction::ReleaseQueries => node.zone().write().awaits_docker = false,

            TrackerAction::ShowRuleProblem { container, problem } => {
                problems::set_notice(&format!("rules:{container}"), problem.map(rule_notice));
            }
            TrackerAction::ShowFailure { container, failure } => {
                let notice = failure.map(|failure| failure_notice(&container, &failure));
                problems::set_notice(container.as_str(), notice);
            }

            TrackerAction::Answer { call, answer } => {
                if let Some(reply) = self.replies.remove(&call) {
                    reply.send_or_discard(answer);
                }
            }
        }
    }

    fn spawn_start_step(&mut self, endpoint: EndpointId, step: StartStep) {
        let entry = self
            .starts
            .entry(endpoint.clone())
            .or_insert_with(|| LifecycleJob::new(StartJob::new(Arc::clone(&self.host), endpoint)));

        let mut job = Box::new(entry.state.clone());
        entry.step = Some(self.tasks.spawn(async move {
            let outcome = job.run(step).await;
            FinishedTask::StartStep { job, outcome }
        }));
    }

    fn spawn_update_step(&mut self, container: ContainerId, step: UpdateStep) {
        let entry = self.updates.entry(container.clone()).or_insert_with(|| {
            LifecycleJob::new(UpdateJob::new(Arc::clone(&self.host), container))
        });

        let mut job = entry.state.clone();
        entry.step = Some(self.tasks.spawn(async move {
            let outcome = job.run(step).await;
            FinishedTask::UpdateStep { job, outcome }
        }));
    }
}

/// Reads the saved containers. Each is parsed by itself, so that a damaged one doesn't make the
/// tracker forget which of the others are restricted.
fn load_saved(endpoints: &Endpoints) -> BTreeMap<ContainerId, SavedContainer> {
    let mut all = BTreeMap::new();

    for (id, saved) in endpoints.control().store.load_each(STORE_PREFIX) {
        let id = ContainerId::new(id);
        match saved {
            Ok(saved) => drop(all.insert(id, saved)),
            Err(error) => problems::record_failure(&damaged_record(&id), Err(error)),
        }
    }

    all
}

fn damaged_record(id: &ContainerId) -> String {
    format!("the saved state of container {id:.12} is lost")
}

fn now() -> Now {
    ticks::origin().elapsed()
}

async fn sleep_until(deadline: Option<Now>) {
    match deadline {
        Some(deadline) => tokio::time::sleep_until((ticks::origin() + deadline).into()).await,
        None => std::future::pending().await,
    }
}

async fn list_containers(host: Arc<DockerHost>) -> FinishedTask {
    let listed = async { lookup::list_by_state(host.engine()?).await };
    let list = match listed.await {
        Ok(list) => list,
        Err(error) => {
            tracing::info!(%error, "cannot list the containers");
            return FinishedTask::Other(TrackerEvent::Listed(None));
        }
    };

    let all: Vec<OwnerId> = list
        .running
        .union(&list.stopped)
        .map(OwnerId::from)
        .collect();
    host.endpoints.docker_has(&all).await;

    FinishedTask::Other(TrackerEvent::Listed(Some(list)))
}

/// Finds the running containers whose descriptions the engine has written since the `earlier` scan.
fn scan_files(directories: BTreeMap<ContainerId, PathBuf>, earlier: &WriteTimes) -> FinishedTask {
    let mut write_times = WriteTimes::new();
    let mut running = Vec::new();

    for (id, directory) in directories {
        let mut scan = || -> anyhow::Result<()> {
            let Some(time) = internals::write_time(&directory)? else {
                return Ok(());
            };
            if earlier.get(&id) != Some(&time)
                && internals::running_container(&id, &directory)?.is_some()
            {
                running.push(id.clone());
            }

            write_times.insert(id.clone(), time);
            Ok(())
        };

        // Without its time, the next scan reads the description again.
        if let Err(error) = scan() {
            tracing::debug!(error = %format_args!("{error:#}"), container = %id, "cannot scan container");
        }
    }

    FinishedTask::Scan {
        write_times,
        running,
    }
}

/// Describes a running container from the engine's files instead of the API. The files don't
/// include the image's settings, so those are taken from `saved`. After `None`, only the API can
/// tell whether the container runs.
async fn read_running(id: ContainerId, saved: SavedContainer) -> Option<crate::DockerContainer> {
    let directory = saved.directory?;
    let read = spawn_blocking(move || internals::running_container(&id, &directory));

    let mut container = read.await.ok()?.ok()??;
    container.image = saved.image;

    Some(container)
}

fn rule_notice(problem: RuleProblem) -> Notice {
    match problem {
        RuleProblem::CutOff(name) => Notice::CutOff(name),
        RuleProblem::SandboxCutOff(name) => Notice::SandboxCutOff(name),
        RuleProblem::SandboxStopped(name, obstacle) => Notice::SandboxStopped {
            name,
            advice: obstacle.to_string(),
        },
        RuleProblem::InterfaceLost(name) => Notice::InterfaceLost(name),
    }
}

fn failure_notice(id: &ContainerId, failure: &UpdateFailure) -> Notice {
    let reason = &failure.reason;

    Notice::NotAttached(if failure.kind == FailureKind::EngineSilent {
        format!("cannot inspect container {id:.12}, which may still be starting: {reason}")
    } else {
        format!("cannot attach container {id:.12}: {reason}")
    })
}
