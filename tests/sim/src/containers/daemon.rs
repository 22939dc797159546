//! Model of the daemon around the tracker: executes its actions against the simulated kernel and
//! engine.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::Duration;

use rand::RngExt as _;
use weave_containers::{
    CallAnswer, CallId, ContainerChange, ContainerId, ContainerNetwork, ContainerStatus,
    ContainerTracker, EndpointId, FailureKind, JoiningContainer, Restriction, RunningContainer,
    StartOutcome, StartStep, TrackerAction, TrackerConfig, TrackerEvent, UpdateFailure,
    UpdateOutcome, UpdateStep,
};
use weave_names::containers;
use weave_names::entry::{EntryTags, NameScope};
use weave_names::zone::{self, Zone};
use weave_ports::{AttemptId, Occupant, PortId, StepResult};
use weave_types::Now;

use super::engine::{Attachment, Container, EngineGeneration, POLL, Port, RunPhase};
use super::ports::{Admissions, PortChange};
use super::{Host, ScheduledEvent};

/// Time limit of a request to the engine's API.
const API_TIMEOUT: Duration = Duration::from_secs(30);

/// State that a crash destroys.
pub(super) struct Daemon {
    pub(super) tracker: ContainerTracker,
    pub(super) admissions: Admissions,
    pub(super) zone: Zone,
    is_connected: bool,
    /// Time at which the latest event arrives. Later ones cannot overtake it.
    last_delivery: Now,
    /// Calls that wait for their answer.
    pub(super) calls: BTreeSet<CallId>,
    /// Endpoints for which the engine is delayed.
    pub(super) leases: BTreeSet<EndpointId>,
    /// Main process that the update of each container has inspected.
    pub(super) inspected: BTreeMap<ContainerId, u32>,
    /// Containers that WeaveDNS knows as clients.
    pub(super) dns_clients: BTreeSet<ContainerId>,
    /// Runs, by their main process, whose DNS servers have been told their container.
    pub(super) identified_servers: BTreeSet<u32>,
    /// Main process of each container at the previous scan of the files.
    scanned: BTreeMap<ContainerId, u32>,
    pub(super) shown_problems: BTreeSet<ContainerId>,
    pub(super) shown_failures: BTreeSet<ContainerId>,
}

/// Step in progress.
pub(super) struct PendingStep {
    work: StepWork,
    began: Now,
}

#[derive(Clone)]
pub(super) enum StepWork {
    Start(EndpointId, StartStep),
    Update(ContainerId, UpdateStep),
    List,
    Scan(Vec<ContainerId>),
    /// Answers Docker's call `CreateEndpoint` for the container with this index.
    CreatePort(usize),
    /// Asks for a port that the previous daemon has left unfinished.
    RecoverPort(PortId),
    Port(AttemptId, PortId, PortChange),
}

/// Result of a step, with the part of the daemon or the engine that waits for it.
enum StepEnd {
    Tracker(TrackerEvent),
    PortOwner(AttemptId, StepResult),
    /// Whether the endpoint of the container with this index has been created.
    Engine(usize, bool),
    Nobody,
}

fn failed_update(kind: FailureKind) -> UpdateOutcome {
    let reason = "injected".to_owned();

    UpdateOutcome::Failed(UpdateFailure { kind, reason })
}

pub(super) fn directory_of(id: &ContainerId) -> Option<PathBuf> {
    Some(PathBuf::from(format!("/docker/containers/{id}")))
}

impl Host {
    pub(super) fn daemon(&mut self) -> &mut Daemon {
        self.daemon.as_mut().expect("only a running daemon acts")
    }

    pub(super) fn start_daemon(&mut self) {
        let config = TrackerConfig {
            follows_engine: true,
            epoch: Duration::from_secs(1_800_000_000),
        };

        let mut zone = Zone::default();
        zone.awaits_docker = true;

        self.daemon = Some(Daemon {
            tracker: ContainerTracker::new(self.now, config, self.disk.clone()),
            admissions: Admissions::default(),
            zone,
            is_connected: false,
            last_delivery: self.now,
            calls: BTreeSet::new(),
            leases: BTreeSet::new(),
            inspected: BTreeMap::new(),
            dns_clients: BTreeSet::new(),
            identified_servers: BTreeSet::new(),
            scanned: BTreeMap::new(),
            shown_problems: BTreeSet::new(),
            shown_failures: BTreeSet::new(),
        });

        for index in 0..self.containers.len() {
            self.await_description(index);
        }
        self.publish_names();
        self.connect();

        self.recover_ports();
        let delay = self.delay();
        self.schedule(delay, ScheduledEvent::Review(self.daemon_number));
    }

    /// Ends the daemon. The kernel keeps its filters, and the standby process its DNS sockets. The
    /// disk may lose the labels of the ports.
    fn crash(&mut self) {
        self.log(format_args!("the daemon crashes"));
        self.daemon = None;
        self.daemon_number += 1;
        self.steps.clear();

        if self.rng.random_bool(0.5) {
            for port in self.containers.iter_mut().filter_map(Container::port_mut) {
                port.has_saved_labels = false;
            }
        }

        for index in 0..self.containers.len() {
            self.containers[index].proxy_call = None;
            let Some(run) = &mut self.containers[index].run else {
                continue;
            };

            run.is_disturbed |= run.phase != RunPhase::Running;
            match (run.call, run.phase) {
                (Some(_), RunPhase::CreateEndpoint | RunPhase::Join | RunPhase::RequestAddress) => {
                    self.end_run(index)
                }
                // Docker ignores the failure of any other call.
                (Some(_), _) => self.next_phase(index),
                (None, _) => {}
            }
        }

        let pause = Duration::from_millis(self.rng.random_range(1..4000));
        self.schedule(pause, ScheduledEvent::StartDaemon);
    }

    pub(super) fn connect(&mut self) {
        if self.is_api_silent() {
            self.schedule(
                Duration::from_secs(1),
                ScheduledEvent::Connect(self.daemon_number),
            );
            return;
        }

        self.daemon().is_connected = true;
        let running = self.running_ids();
        self.deliver(TrackerEvent::EngineConnected { running });
    }

    pub(super) fn disconnect(&mut self) {
        if self
            .daemon
            .as_ref()
            .is_some_and(|daemon| daemon.is_connected)
        {
            self.deliver(TrackerEvent::EngineDisconnected);
            self.daemon().is_connected = false;
            self.schedule(
                Duration::from_secs(1),
                ScheduledEvent::Connect(self.daemon_number),
            );
        }
    }

    /// Sends an event of the engine, unless it is lost.
    pub(super) fn emit(&mut self, index: usize, change: ContainerChange) {
        let is_connected = self
            .daemon
            .as_ref()
            .is_some_and(|daemon| daemon.is_connected);

        if is_connected && !self.rng.random_bool(self.faults.lost_event) {
            let id = self.containers[index].id.clone();
            self.deliver(TrackerEvent::Container { id, change });
        }
    }

    fn deliver(&mut self, event: TrackerEvent) {
        let arrival = self.now + self.delay();
        let daemon = self.daemon();
        daemon.last_delivery = daemon.last_delivery.max(arrival);

        let delay = daemon.last_delivery - self.now;
        self.schedule(delay, ScheduledEvent::Deliver(self.daemon_number, event));
    }

    pub(super) fn call(&mut self, call: CallId, event: TrackerEvent) {
        self.daemon().calls.insert(call);
        self.tell(event);
    }

    pub(super) fn announce_proxy_start(&mut self, index: usize) {
        if self.daemon.is_none() {
            return;
        }

        let call = CallId(self.number());
        let container = self.containers[index].id.clone();
        self.containers[index].proxy_call = Some(call);

        self.call(call, TrackerEvent::ProxyStart { call, container });
    }

    pub(super) fn is_engine_delayed(&self, index: usize) -> bool {
        let both = self.daemon.as_ref().zip(self.containers[index].port());

        both.is_some_and(|(daemon, port)| daemon.leases.contains(&port.endpoint))
    }

    /// Tells WeaveDNS of a port whose container is not described yet, as `weave-endpoints` does.
    pub(super) fn await_description(&mut self, index: usize) {
        let container = &self.containers[index];

        if let Some(daemon) = &mut self.daemon
            && let Some(port) = container
                .port()
                .filter(|port| port.is_on_weave() && !port.is_described)
        {
            let clients = &mut daemon.zone.containers;
            clients.await_description(port.endpoint.as_str(), container.address.into());
        }
    }

    pub(super) fn delete_endpoint(&mut self, endpoint: EndpointId) {
        if let Some(daemon) = &mut self.daemon {
            daemon.zone.containers.set(endpoint.as_str(), None);
            self.publish_names();
            self.tell(TrackerEvent::EndpointLeft(endpoint));
        }
    }

    fn publish_names(&mut self) {
        let named = self
            .containers
            .iter()
            .filter(|container| container.port().is_some_and(|port| port.has_name));
        let answers = named
            .map(|container| zone::ZoneAnswer {
                addr: Some(container.address),
                ipv6: None,
                origin: crate::name(0),
                local: true,
                reachable: true,
                scope: NameScope::of(container.project),
                tags: EntryTags::default(),
            })
            .collect();

        self.daemon().zone.set("db.weave.local.", answers);
    }

    /// Passes an event to the tracker, if the daemon runs, and performs the actions.
    pub(super) fn tell(&mut self, event: TrackerEvent) {
        self.log(format_args!("  <- {event:?}"));
        let Some(daemon) = &mut self.daemon else {
            return;
        };

        daemon.tracker.handle(self.now, event);
        let (answers, others): (Vec<TrackerAction>, Vec<TrackerAction>) = daemon
            .tracker
            .take_actions()
            .into_iter()
            .partition(|action| matches!(action, TrackerAction::Answer { .. }));

        // An answer makes the engine go on, which leads to further events.
        for action in others.into_iter().chain(answers) {
            self.log(format_args!("  -> {action:?}"));
            self.perform(action);
        }
    }

    fn perform(&mut self, action: TrackerAction) {
        match action {
            TrackerAction::Start { endpoint, step } => self.begin(StepWork::Start(endpoint, step)),
            TrackerAction::Update { container, step } => {
                self.begin(StepWork::Update(container, step))
            }
            TrackerAction::ListContainers => self.begin(StepWork::List),
            TrackerAction::ScanFiles(directories) => {
                self.begin(StepWork::Scan(directories.into_keys().collect()))
            }
            TrackerAction::EndStart(ended) => {
                self.daemon().leases.remove(&ended);
                self.steps.retain(
                    |_, step| !matches!(&step.work, StepWork::Start(endpoint, _) if *endpoint == ended),
                );
            }
            TrackerAction::EndUpdate(ended) => {
                self.daemon().inspected.remove(&ended);
                self.steps.retain(
                    |_, step| !matches!(&step.work, StepWork::Update(id, _) if *id == ended),
                );
            }
            TrackerAction::Save {
                container,
                saved: Some(saved),
            } => drop(self.disk.insert(container, saved)),
            TrackerAction::Save {
                container,
                saved: None,
            } => drop(self.disk.remove(&container)),
            TrackerAction::ReleaseQueries => self.daemon().zone.awaits_docker = false,
            TrackerAction::ShowRuleProblem { container, problem } => {
                include(
                    &mut self.daemon().shown_problems,
                    container,
                    problem.is_some(),
                );
            }
            TrackerAction::ShowFailure { container, failure } => {
                include(
                    &mut self.daemon().shown_failures,
                    container,
                    failure.is_some(),
                );
            }
            TrackerAction::Answer { call, answer } => self.on_answer(call, &answer),
            TrackerAction::BeginStart(_)
            | TrackerAction::BeginAdoption(_)
            | TrackerAction::ConnectNow
            | TrackerAction::SetReady { .. } => {}
        }
    }

    fn on_answer(&mut self, call: CallId, answer: &CallAnswer) {
        assert!(
            self.daemon().calls.remove(&call),
            "{call:?} was answered twice"
        );

        for index in 0..self.containers.len() {
            let container = &mut self.containers[index];
            container.proxy_call.take_if(|own| *own == call);

            if container
                .run
                .as_ref()
                .is_some_and(|run| run.call == Some(call))
            {
                match answer {
                    CallAnswer::Join(Err(_)) => self.end_run(index),
                    _ => self.next_phase(index),
                }
            }
        }
    }

    pub(super) fn begin(&mut self, work: StepWork) {
        let number = self.number();
        self.steps.insert(
            number,
            PendingStep {
                work,
                began: self.now,
            },
        );

        let delay = self.delay();
        self.schedule(delay, ScheduledEvent::Execute(number));
    }

    /// Ends a step, unless it has been cancelled or has to wait. The daemon may crash just before
    /// or after its effect.
    pub(super) fn execute(&mut self, number: u64) {
        let Some(step) = self.steps.remove(&number) else {
            return;
        };

        let crashes = self.steps_until_crash == Some(0);
        if crashes {
            self.steps_until_crash = None;

            if self.rng.random_bool(0.5) {
                self.crash();
                return;
            }
        }

        let has_timed_out = self.now > step.began + API_TIMEOUT;
        self.running_step = number;
        let end = self.attempt(step.work.clone(), has_timed_out);

        match end {
            _ if crashes => self.crash(),
            Some(end) => {
                self.steps_until_crash = self.steps_until_crash.map(|steps| steps - 1);
                match end {
                    StepEnd::Tracker(event) => self.tell(event),
                    StepEnd::PortOwner(attempt, result) => self.on_port_changed(attempt, result),
                    StepEnd::Engine(index, true) => self.next_phase(index),
                    StepEnd::Engine(index, false) => self.end_run(index),
                    StepEnd::Nobody => {}
                }
            }
            None => {
                let pause = if self.is_api_silent() {
                    POLL * 10
                } else {
                    POLL
                };
                self.steps.insert(number, step);
                self.schedule(pause, ScheduledEvent::Execute(number));
            }
        }
    }

    /// Returns the result of a step; `None` if it has to wait.
    fn attempt(&mut self, work: StepWork, has_timed_out: bool) -> Option<StepEnd> {
        let event = match work {
            StepWork::Start(endpoint, step) => {
                let outcome = self.start_step(&endpoint, &step)?;
                TrackerEvent::StartStepFinished { endpoint, outcome }
            }
            StepWork::Update(container, step) => {
                let timed_out = has_timed_out.then(|| failed_update(FailureKind::EngineSilent));
                let outcome = self.update_step(&container, &step).or(timed_out)?;
                TrackerEvent::UpdateStepFinished { container, outcome }
            }
            StepWork::List if self.is_api_silent() => {
                has_timed_out.then_some(TrackerEvent::Listed(None))?
            }
            StepWork::List => TrackerEvent::Listed(Some(self.list())),
            StepWork::Scan(ids) => TrackerEvent::FilesScanned(self.scan(ids)),

            StepWork::CreatePort(index) => {
                let is_open = self.admit(index, Occupant::Expected)?;
                return Some(StepEnd::Engine(index, is_open));
            }
            StepWork::RecoverPort(port) => return self.recover_port(port),
            StepWork::Port(attempt, port, change) => {
                let result = self.change_port(attempt, port, change);
                return Some(StepEnd::PortOwner(attempt, result));
            }
        };

        Some(StepEnd::Tracker(event))
    }

    fn recover_port(&mut self, port: PortId) -> Option<StepEnd> {
        if let Some(index) = self.index_behind(port) {
            let occupant = if self.containers[index].port()?.has_saved_labels {
                Occupant::Described
            } else {
                Occupant::Unknown
            };
            self.admit(index, occupant)?;
        }

        Some(StepEnd::Nobody)
    }

    /// Returns whether the running step fails before it has any effect.
    fn fails_at_once(&mut self) -> bool {
        let step = self.running_step;

        !self.daemon().admissions.is_awaited_by(step)
            && self.rng.random_bool(self.faults.failed_step)
    }

    fn scan(&mut self, ids: Vec<ContainerId>) -> Vec<ContainerId> {
        let mut changed = Vec::new();

        for id in ids {
            if let Some(pid) = self.running_pid(&id)
                && self.daemon().scanned.insert(id.clone(), pid) != Some(pid)
            {
                changed.push(id);
            }
        }

        changed
    }

    fn running_pid(&self, id: &ContainerId) -> Option<u32> {
        let run = self.containers[self.index_of(id)?].run.as_ref()?;

        (run.phase == RunPhase::Running).then_some(run.pid)
    }

    fn start_step(&mut self, endpoint: &EndpointId, step: &StartStep) -> Option<StartOutcome> {
        let failure = Some(StartOutcome::Failed("injected".to_owned()));
        let index = self
            .containers
            .iter()
            .position(|container| {
                container
                    .port()
                    .is_some_and(|port| port.endpoint == *endpoint)
            })
            .expect("a start has outlived its endpoint");

        // Releasing the lease cannot fail.
        let fails = *step != StartStep::ResumeEngine && self.fails_at_once();
        let needs_api = matches!(
            step,
            StartStep::ListStopped
                | StartStep::Label { saved: None }
                | StartStep::Adopt { saved: None }
        );

        if fails || (needs_api && self.is_api_silent()) {
            self.note_failure(index, step);
            return failure;
        }

        let has_sandbox = self
            .containers
            .iter()
            .any(|other| other.is_sandbox && !other.is_reported_running());
        let container = &mut self.containers[index];
        let obstacle = container.obstacle();
        let run = container.run.as_mut().unwrap();
        let port = run.port.as_mut().unwrap();
        let daemon = self.daemon.as_mut().unwrap();

        match step {
            StartStep::Identify { .. } => {
                return Some(StartOutcome::Identified(JoiningContainer {
                    id: container.id.clone(),
                    directory: directory_of(&container.id),
                    is_sandbox: container.is_sandbox,
                    obstacle,
                    has_rate: container.has_rate,
                    is_running: false,
                    has_namespace: run.has_namespace,
                }));
            }
            StartStep::ListStopped => return Some(StartOutcome::StoppedSandboxes(has_sandbox)),
            StartStep::Label { .. } => return self.label(index, step),
            StartStep::Guard if !run.has_namespace => return failure,
            StartStep::Guard => run.has_guard = true,
            StartStep::DelayEngine => drop(daemon.leases.insert(endpoint.clone())),
            StartStep::ResumeEngine => drop(daemon.leases.remove(endpoint)),
            StartStep::HideInterface => port.is_hidden = true,
            StartStep::RevealInterface => port.is_hidden = false,
            StartStep::WaitForEngine
                if run.phase != RunPhase::OpenNamespaceFile && !port.has_arrived =>
            {
                return None;
            }
            StartStep::WaitForInterfaces if !port.has_arrived => return None,
            StartStep::FilterPendingInterfaces | StartStep::AdmitOtherInterfaces => {
                let is_open = self.admit(index, Occupant::Unknown)?;
                return Some(self.start_outcome(index, step, is_open));
            }
            StartStep::ServeDns => run.has_dns_redirect |= run.has_namespace,
            _ => return self.bridge_step(index, step),
        }

        Some(StartOutcome::Done)
    }

    fn label(&mut self, index: usize, step: &StartStep) -> Option<StartOutcome> {
        if !self.admit(index, Occupant::Described)? {
            return Some(self.start_outcome(index, step, false));
        }

        let container = &mut self.containers[index];
        let is_restricted = container.is_sandbox || (container.is_selected && self.has_policy);
        container.run.as_mut()?.needs_protection = is_restricted;

        Some(StartOutcome::Labelled(if is_restricted {
            Restriction::Restricted
        } else {
            Restriction::Open
        }))
    }

    /// Returns the outcome of a step that has asked for a port.
    pub(super) fn start_outcome(
        &mut self,
        index: usize,
        step: &StartStep,
        is_open: bool,
    ) -> StartOutcome {
        if is_open {
            return StartOutcome::Done;
        }

        self.note_failure(index, step);
        StartOutcome::Failed("injected".to_owned())
    }

    fn note_failure(&mut self, index: usize, step: &StartStep) {
        let run = self.containers[index].run.as_mut().unwrap();
        run.is_disturbed = true;

        // A container without labels may be one that a policy selects. An older engine hides the
        // namespace of a container that it doesn't name, which `weave doctor` reports.
        match step {
            StartStep::Label { .. } => run.needs_protection = run.joined_with_rules,
            StartStep::Identify { .. } => {
                run.needs_protection =
                    run.joined_with_rules && self.generation == EngineGeneration::Docker28;
            }
            _ => {}
        }
    }

    fn update_step(&mut self, id: &ContainerId, step: &UpdateStep) -> Option<UpdateOutcome> {
        // The other steps only change the daemon's memory.
        let can_fail = !matches!(
            step,
            UpdateStep::Report(_)
                | UpdateStep::EndRun
                | UpdateStep::Forget
                | UpdateStep::DescribeDnsClient
        );

        if can_fail && self.fails_at_once() {
            let kind = if *step == UpdateStep::Attach {
                FailureKind::Stranded
            } else {
                FailureKind::Other
            };
            return Some(failed_update(kind));
        }

        match step {
            UpdateStep::Inspect { saved, .. } => return self.inspect(id, saved.is_some()),
            UpdateStep::CheckRun => return self.check_run(id),
            UpdateStep::Report(ContainerStatus::Running) | UpdateStep::Forget => {}
            UpdateStep::Report(_) => self.remove_names(id),
            UpdateStep::EndRun => self.set_dns_client(id, false),
            UpdateStep::DescribeDnsClient => self.set_dns_client(id, true),
            _ => match self.inspected_run(id) {
                Some(index) if self.change_run(index, step)? => {}
                _ => return Some(failed_update(FailureKind::Other)),
            },
        }

        Some(UpdateOutcome::Done)
    }

    /// Returns the index of a container if the run that its update has inspected still goes on.
    fn inspected_run(&mut self, id: &ContainerId) -> Option<usize> {
        let pid = self.running_pid(id)?;

        self.index_of(id)
            .filter(|_| self.daemon().inspected.get(id) == Some(&pid))
    }

    fn inspect(&mut self, id: &ContainerId, reads_files: bool) -> Option<UpdateOutcome> {
        let is_in_files = reads_files && self.running_pid(id).is_some();
        if self.is_api_silent() && !is_in_files {
            return None;
        }

        let Some(index) = self.index_of(id) else {
            return Some(UpdateOutcome::Missing);
        };

        let container = &self.containers[index];
        let run = match &container.run {
            Some(_) if container.is_locked() => return None,
            Some(run) => run,
            None => return Some(UpdateOutcome::Stopped),
        };

        let unadopted = run.port.iter().filter(|port| !port.is_on_weave());
        let network = ContainerNetwork {
            endpoints: run.port.iter().map(|port| port.endpoint.clone()).collect(),
            unadopted: unadopted.map(|port| port.endpoint.clone()).collect(),
            has_docker_network: true,
            has_attachment: run.is_attached,
            has_abandoned_guard: run.has_guard && run.port.is_none(),
            is_unguarded_sandbox: container.is_sandbox && !run.has_guard,
            ..ContainerNetwork::default()
        };
        let found = RunningContainer {
            name: id.to_string(),
            pid: run.pid,
            directory: directory_of(id),
            is_sandbox: container.is_sandbox,
            obstacle: container.obstacle(),
            waits_for_weave: run.attachment == Attachment::Proxy,
            network: (run.phase == RunPhase::Running).then_some(network),
            ..RunningContainer::default()
        };

        self.daemon().inspected.insert(id.clone(), found.pid);
        Some(UpdateOutcome::Running(Box::new(found)))
    }

    fn check_run(&mut self, id: &ContainerId) -> Option<UpdateOutcome> {
        let pid = self.running_pid(id);
        let inspected = self.daemon().inspected.get(id).copied();

        if inspected.is_some() && inspected != pid {
            return Some(UpdateOutcome::Stopped);
        }

        if self.is_api_silent() {
            return None;
        }

        Some(pid.map_or(UpdateOutcome::Stopped, |_| UpdateOutcome::Done))
    }

    fn remove_names(&mut self, id: &ContainerId) {
        if let Some(index) = self.index_of(id)
            && let Some(port) = self.containers[index]
                .run
                .as_mut()
                .and_then(|run| run.port.as_mut())
        {
            port.has_name = false;
            self.publish_names();
        }
    }

    fn set_dns_client(&mut self, id: &ContainerId, is_known: bool) {
        let project = self
            .index_of(id)
            .map_or("", |index| self.containers[index].project);
        let client = is_known.then(|| containers::Container {
            id: id.to_string(),
            scope: NameScope::of(project),
            ..containers::Container::default()
        });

        let daemon = self.daemon();
        daemon.zone.containers.set(id.as_str(), client);
        include(&mut daemon.dns_clients, id.clone(), is_known);
    }

    /// Returns whether a step has succeeded; `None` if it has to wait.
    fn change_run(&mut self, index: usize, step: &UpdateStep) -> Option<bool> {
        let container = &mut self.containers[index];
        let is_on_weave = container.port().is_some_and(Port::is_on_weave);
        let run = container.run.as_mut().unwrap();
        let daemon = self.daemon.as_mut().unwrap();

        match step {
            UpdateStep::CloseInterfaces => run.has_guard = true,
            UpdateStep::Attach => run.is_attached = true,
            // An endpoint has no record until it is adopted, and these steps do nothing without
            // one.
            UpdateStep::ServeDns(_) | UpdateStep::DescribeEndpoint(_) if !is_on_weave => {}
            UpdateStep::ServeDns(_) => {
                run.has_dns_redirect = true;
                daemon.identified_servers.insert(run.pid);
            }
            UpdateStep::DescribeEndpoint(endpoint) => return self.describe(index, endpoint),
            UpdateStep::Adopt(_) => return self.adopt(index),
            UpdateStep::Kill { .. } => self.kill(index),
            _ => {}
        }

        Some(true)
    }

    fn describe(&mut self, index: usize, endpoint: &EndpointId) -> Option<bool> {
        if !self.admit(index, Occupant::Described)? {
            return Some(false);
        }

        let port = self.containers[index].port_mut()?;
        port.has_saved_labels = true;
        port.is_described = true;
        port.has_name = true;

        let clients = &mut self.daemon().zone.containers;
        clients.mark_described(endpoint.as_str());
        self.publish_names();

        Some(true)
    }
}

fn include(set: &mut BTreeSet<ContainerId>, id: ContainerId, is_included: bool) {
    if is_included {
        set.insert(id);
    } else {
        set.remove(&id);
    }
}
