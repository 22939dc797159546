//! Model of Docker: its containers, their start sequences, and the commands of its users.
//!
//! Each run of a `Container` goes through a sequence of phases that depends on the engine's
//! generation and on how the container is attached. The engine calls the daemon in some of these
//! phases, and waits for its answer.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::time::Duration;

use rand::RngExt as _;
use rand::rngs::StdRng;
use weave_containers::{
    CallId, ContainerChange, ContainerId, ContainerList, DockerNetworkId, EndpointId, JoinRequest,
    SandboxObstacle, TrackerEvent,
};
use weave_ports::PortId;

use super::daemon::StepWork;
use super::{Host, ScheduledEvent};

/// Interval at which something that has to wait is looked at again.
pub(super) const POLL: Duration = Duration::from_millis(50);

/// Generation of the engine, which decides the order of a start.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum EngineGeneration {
    /// Creates the interfaces first, and makes no call after the namespace exists.
    Docker20,
    Docker28,
}

/// Way in which a container gets its network.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Attachment {
    Plugin,
    /// It is on a named network, whose veth Docker makes.
    Bridge,
    Proxy,
    /// It is only on one of Docker's bridges.
    None,
}

/// Next thing that the engine does in a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RunPhase {
    CreateNamespace,
    CreateEndpoint,
    Join,
    RequestAddress,
    CreateVeth,
    CreateOtherInterface,
    AskForInfo,
    /// Waits for as long as the daemon has a lease on the file.
    OpenNamespaceFile,
    MoveInterfaces,
    StartProcess,
    /// The process runs, but the API doesn't say so yet.
    ReportStart,
    Running,
    /// The process has ended, but the API doesn't say so yet.
    CleanUp,
}

impl EngineGeneration {
    fn sequence(self, attachment: Attachment) -> &'static [RunPhase] {
        use RunPhase::*;

        match (self, attachment) {
            (Self::Docker28, Attachment::Plugin) => &[
                CreateNamespace,
                CreateEndpoint,
                Join,
                MoveInterfaces,
                CreateOtherInterface,
                AskForInfo,
                StartProcess,
                ReportStart,
                Running,
            ],
            (Self::Docker20, Attachment::Plugin) => &[
                CreateEndpoint,
                Join,
                CreateOtherInterface,
                AskForInfo,
                CreateNamespace,
                OpenNamespaceFile,
                MoveInterfaces,
                StartProcess,
                ReportStart,
                Running,
            ],
            // Docker 28 waits for the veth's port to forward, but only briefly. So nothing may
            // depend on that.
            (Self::Docker28, Attachment::Bridge) => &[
                CreateNamespace,
                RequestAddress,
                CreateVeth,
                MoveInterfaces,
                CreateOtherInterface,
                StartProcess,
                ReportStart,
                Running,
            ],
            (Self::Docker20, Attachment::Bridge) => &[
                RequestAddress,
                CreateVeth,
                CreateOtherInterface,
                CreateNamespace,
                OpenNamespaceFile,
                MoveInterfaces,
                StartProcess,
                ReportStart,
                Running,
            ],
            _ => &[
                CreateNamespace,
                CreateOtherInterface,
                StartProcess,
                ReportStart,
                Running,
            ],
        }
    }
}

/// Container, which exists until it is removed. Its place is then taken by one with a new ID.
pub(super) struct Container {
    pub(super) id: ContainerId,
    pub(super) address: Ipv4Addr,
    /// Compose project. Each container has the service name `db`.
    pub(super) project: &'static str,
    pub(super) is_sandbox: bool,
    pub(super) has_rate: bool,
    /// Whether the host's policy selects it.
    pub(super) is_selected: bool,
    /// Whether it is on one of Docker's own networks too, while it is on a named network.
    pub(super) has_other_network: bool,
    pub(super) attachment: Attachment,
    pub(super) run: Option<ContainerRun>,
    has_raw_sockets: bool,
    /// Whether it is removed as soon as it has stopped.
    is_doomed: bool,
    /// Call of the client that starts it through the API proxy.
    pub(super) proxy_call: Option<CallId>,
}

/// One run of a container, with what the kernel has for it.
pub(super) struct ContainerRun {
    pub(super) pid: u32,
    pub(super) attachment: Attachment,
    pub(super) phase: RunPhase,
    /// Plugin call for which the engine waits.
    pub(super) call: Option<CallId>,
    pub(super) port: Option<Port>,
    pub(super) has_namespace: bool,
    pub(super) has_guard: bool,
    /// Whether the interface that Docker itself has made exists, and whether it has weave's
    /// filters.
    pub(super) has_other_interface: bool,
    pub(super) is_other_filtered: bool,
    /// Whether queries are redirected to WeaveDNS.
    pub(super) has_dns_redirect: bool,
    /// Whether the proxy's interface has been created.
    pub(super) is_attached: bool,
    /// Whether the host had rules when Docker called `Join`.
    pub(super) joined_with_rules: bool,
    /// Whether the container had to be, or could not be, told from a restricted one at its start.
    pub(super) needs_protection: bool,
    /// Whether the daemon has crashed, or a step has failed, during the start.
    pub(super) is_disturbed: bool,
}

/// Place of an interface's host end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PortPlace {
    /// Docker has asked for its address, and has yet to create it.
    Promised,
    /// The veth is on Docker's bridge, where it cannot reach anything.
    DockerBridge,
    WeaveBridge,
}

/// Host end of an interface on a network of weave.
pub(super) struct Port {
    pub(super) endpoint: EndpointId,
    pub(super) id: PortId,
    pub(super) place: PortPlace,
    /// Whether it is up in the weave bridge.
    pub(super) is_up: bool,
    pub(super) is_unfinished: bool,
    pub(super) has_source_check: bool,
    pub(super) has_isolation: bool,
    pub(super) has_bandwidth_limit: bool,
    /// Whether it has the filter of network policy.
    pub(super) has_filter: bool,
    /// Whether the rules in the kernel follow its container's labels.
    pub(super) is_labelled: bool,
    /// Whether the disk has a record with those labels.
    pub(super) has_saved_labels: bool,
    pub(super) is_hidden: bool,
    pub(super) has_arrived: bool,
    /// Whether its record names the container.
    pub(super) is_described: bool,
    /// Whether WeaveDNS has the container's name.
    pub(super) has_name: bool,
}

impl Port {
    pub(super) fn new(id: PortId, endpoint: EndpointId, place: PortPlace) -> Self {
        Self {
            endpoint,
            id,
            place,
            is_up: false,
            is_unfinished: place == PortPlace::WeaveBridge,
            has_source_check: false,
            has_isolation: false,
            has_bandwidth_limit: false,
            has_filter: false,
            has_saved_labels: false,
            is_labelled: false,
            is_hidden: false,
            has_arrived: false,
            is_described: false,
            has_name: false,
        }
    }

    pub(super) fn is_on_weave(&self) -> bool {
        self.place == PortPlace::WeaveBridge
    }
}

impl Container {
    pub(super) fn random(index: usize, rng: &mut StdRng) -> Self {
        let attachment = match rng.random_range(0..5) {
            0 => Attachment::Proxy,
            1 | 2 => Attachment::Bridge,
            _ => Attachment::Plugin,
        };

        Self {
            id: ContainerId::new(format!("c{index}-{:08x}", rng.random::<u32>())),
            address: Ipv4Addr::new(10, 32, 0, index as u8 + 1),
            project: ["shop", "wiki"][index % 2],
            is_sandbox: attachment != Attachment::Proxy && rng.random_bool(0.3),
            has_rate: rng.random_bool(0.2),
            is_selected: rng.random_bool(0.5),
            has_other_network: rng.random_bool(0.5),
            attachment,
            run: None,
            has_raw_sockets: rng.random_bool(0.2),
            is_doomed: false,
            proxy_call: None,
        }
    }

    pub(super) fn obstacle(&self) -> Option<SandboxObstacle> {
        (self.is_sandbox && self.has_raw_sockets)
            .then(|| SandboxObstacle::Capabilities(vec!["NET_RAW"]))
    }

    pub(super) fn port(&self) -> Option<&Port> {
        self.run.as_ref()?.port.as_ref()
    }

    pub(super) fn port_mut(&mut self) -> Option<&mut Port> {
        self.run.as_mut()?.port.as_mut()
    }

    pub(super) fn is_labelled(&self) -> bool {
        self.port().is_some_and(|port| port.is_labelled)
    }

    /// Returns the run if its process can send packets.
    pub(super) fn live_run(&self) -> Option<&ContainerRun> {
        self.run
            .as_ref()
            .filter(|run| matches!(run.phase, RunPhase::ReportStart | RunPhase::Running))
    }

    /// Returns whether the API says that it runs.
    pub(super) fn is_reported_running(&self) -> bool {
        self.run
            .as_ref()
            .is_some_and(|run| matches!(run.phase, RunPhase::Running | RunPhase::CleanUp))
    }

    /// Returns whether the engine is starting it, and so doesn't answer an inspection.
    pub(super) fn is_locked(&self) -> bool {
        self.run.is_some() && !self.is_reported_running()
    }
}

impl Host {
    pub(super) fn index_of(&self, id: &ContainerId) -> Option<usize> {
        self.containers
            .iter()
            .position(|container| container.id == *id)
    }

    pub(super) fn is_api_silent(&self) -> bool {
        !self.is_engine_ready || self.now < self.silent_until
    }

    pub(super) fn list(&self) -> ContainerList {
        let mut list = ContainerList::default();

        for container in &self.containers {
            let ids = if container.is_reported_running() {
                &mut list.running
            } else {
                &mut list.stopped
            };
            ids.insert(container.id.clone());
        }

        list
    }

    pub(super) fn running_ids(&self) -> BTreeSet<ContainerId> {
        self.list().running
    }

    /// Gives a random command.
    pub(super) fn command(&mut self) {
        if !self.is_engine_ready {
            return;
        }

        let index = self.rng.random_range(0..self.containers.len());
        match self.rng.random_range(0..40) {
            0 => self.restart_engine(),
            1 => self.silent_until = self.now + Duration::from_secs(self.rng.random_range(1..45)),
            2..5 => self.remove(index),
            5..11 => self.reconnect(index),
            11..20 => self.kill(index),
            20..22 => self.take_port_down(index),
            _ => self.start(index),
        }
    }

    /// Plays another program on the host.
    fn take_port_down(&mut self, index: usize) {
        if let Some(port) = self.containers[index].port_mut() {
            port.is_up = false;
        }
    }

    /// Moves a stopped container between weave's network and a bridge, and starts it.
    fn reconnect(&mut self, index: usize) {
        let container = &mut self.containers[index];

        container.attachment = match container.attachment {
            Attachment::Plugin | Attachment::Bridge => Attachment::None,
            Attachment::None if container.has_rate => Attachment::Bridge,
            Attachment::None => Attachment::Plugin,
            Attachment::Proxy => Attachment::Proxy,
        };

        self.start(index);
    }

    fn start(&mut self, index: usize) {
        let pid = self.number() as u32;
        let container = &mut self.containers[index];
        if container.run.is_some() {
            return;
        }

        let attachment = container.attachment;
        container.run = Some(ContainerRun {
            pid,
            attachment,
            phase: self.generation.sequence(attachment)[0],
            call: None,
            port: None,
            has_namespace: false,
            has_guard: false,
            has_other_interface: false,
            is_other_filtered: false,
            has_dns_redirect: false,
            is_attached: false,
            joined_with_rules: false,
            needs_protection: false,
            is_disturbed: false,
        });

        if attachment == Attachment::Proxy && self.is_engine_ready {
            self.announce_proxy_start(index);
        }
        self.schedule_progress(index);
    }

    pub(super) fn kill(&mut self, index: usize) {
        if let Some(run) = &mut self.containers[index].run
            && run.phase == RunPhase::Running
        {
            run.phase = RunPhase::CleanUp;
            self.emit(index, ContainerChange::Signalled(9));
            self.schedule_progress(index);
        }
    }

    pub(super) fn remove(&mut self, index: usize) {
        if self.containers[index].run.is_some() {
            self.containers[index].is_doomed = true;
            self.kill(index);
            return;
        }

        self.emit(index, ContainerChange::Removed);
        self.containers[index] = Container::random(index, &mut self.rng);
    }

    /// Stops the engine with its containers. The next engine starts them again before its API
    /// answers.
    fn restart_engine(&mut self) {
        self.log(format_args!("the engine restarts"));
        self.disconnect();
        self.is_engine_ready = false;

        if self.containers.iter().any(|container| {
            container
                .run
                .as_ref()
                .is_some_and(|run| run.phase != RunPhase::Running)
        }) {
            // The engine waits for the starts and ends in progress, and this run does without the
            // restart.
            self.schedule(POLL, ScheduledEvent::EngineReady);
            return;
        }

        for index in 0..self.containers.len() {
            if self.containers[index].run.is_some() {
                self.end_run(index);
                self.start(index);
            }
        }

        self.schedule(Duration::from_secs(2), ScheduledEvent::EngineReady);
    }

    pub(super) fn finish_engine_start(&mut self) {
        if self.containers.iter().any(Container::is_locked) {
            self.schedule(POLL, ScheduledEvent::EngineReady);
        } else {
            self.is_engine_ready = true;
        }
    }

    fn schedule_progress(&mut self, index: usize) {
        let delay = self.delay();
        self.schedule(delay, ScheduledEvent::Progress(index));
    }

    /// Takes the next step of a container.
    pub(super) fn progress(&mut self, index: usize) {
        let is_delayed = self.is_engine_delayed(index);
        let is_daemon_up = self.daemon.is_some();
        let is_network_busy = self.is_network_busy();
        let id = self.containers[index].id.clone();
        let Some(phase) = self.containers[index].run.as_ref().map(|run| run.phase) else {
            return;
        };
        self.log(format_args!("{id}: {phase:?}"));

        let Some(run) = &mut self.containers[index].run else {
            return;
        };

        match phase {
            RunPhase::CreateNamespace => run.has_namespace = true,
            RunPhase::CreateEndpoint | RunPhase::Join | RunPhase::RequestAddress
                if !is_daemon_up =>
            {
                return self.end_run(index);
            }
            RunPhase::RequestAddress if is_network_busy => {
                return self.schedule(POLL, ScheduledEvent::Progress(index));
            }
            RunPhase::RequestAddress => return self.call_request_address(index),
            RunPhase::CreateVeth => run.port.as_mut().unwrap().place = PortPlace::DockerBridge,
            RunPhase::CreateEndpoint => return self.create_endpoint(index),
            RunPhase::Join => return self.call_join(index),
            RunPhase::CreateOtherInterface => run.has_other_interface = true,
            RunPhase::AskForInfo if is_daemon_up => return self.call_info(index),
            RunPhase::OpenNamespaceFile if is_delayed => {
                return self.schedule(POLL, ScheduledEvent::Progress(index));
            }
            RunPhase::MoveInterfaces => match &mut run.port {
                Some(port) if !port.is_hidden => port.has_arrived = true,
                _ => return self.end_run(index),
            },
            RunPhase::AskForInfo | RunPhase::OpenNamespaceFile | RunPhase::StartProcess => {}
            RunPhase::ReportStart => return self.report_start(index),
            RunPhase::Running => return,
            RunPhase::CleanUp => return self.clean_up(index),
        }

        self.next_phase(index);
    }

    pub(super) fn next_phase(&mut self, index: usize) {
        let Some(run) = &mut self.containers[index].run else {
            return;
        };

        let sequence = self.generation.sequence(run.attachment);
        let position = sequence
            .iter()
            .position(|phase| *phase == run.phase)
            .unwrap();
        run.phase = sequence[position + 1];
        run.call = None;

        self.schedule_progress(index);
    }

    fn create_endpoint(&mut self, index: usize) {
        let call = CallId(self.number());
        let run = self.containers[index].run.as_mut().unwrap();
        run.call = Some(call);

        let (id, endpoint) = (PortId(run.pid), EndpointId::new(format!("e{}", run.pid)));
        run.port = Some(Port::new(id, endpoint, PortPlace::WeaveBridge));

        self.await_description(index);
        self.begin(StepWork::CreatePort(index));
    }

    fn call_join(&mut self, index: usize) {
        let call = CallId(self.number());
        let host_has_rules = self.has_rules();
        let run = self.containers[index].run.as_mut().unwrap();
        run.call = Some(call);
        run.joined_with_rules = host_has_rules;

        let request = JoinRequest {
            endpoint: run.port.as_ref().unwrap().endpoint.clone(),
            network_id: DockerNetworkId::new("weave"),
            namespace_path: format!("netns/{}", run.pid),
            has_namespace: run.has_namespace,
            wants_multicast_route: true,
            host_has_rules,
        };

        self.call(call, TrackerEvent::Join { call, request });
    }

    fn call_info(&mut self, index: usize) {
        let call = CallId(self.number());
        let run = self.containers[index].run.as_mut().unwrap();
        run.call = Some(call);

        let endpoint = run.port.as_ref().unwrap().endpoint.clone();
        self.call(call, TrackerEvent::EndpointInfo { call, endpoint });
    }

    fn report_start(&mut self, index: usize) {
        let container = &mut self.containers[index];
        container.run.as_mut().unwrap().phase = RunPhase::Running;

        if let Some(call) = container.proxy_call {
            let container = container.id.clone();
            self.tell(TrackerEvent::ProxyStartConfirmed { call, container });
        }
        self.emit(index, ContainerChange::Started);

        if self.containers[index].is_doomed {
            self.kill(index);
        }
    }

    fn clean_up(&mut self, index: usize) {
        let is_doomed = self.containers[index].is_doomed;
        self.containers[index].is_doomed = false;

        self.end_run(index);
        self.emit(index, ContainerChange::Died);

        if is_doomed {
            self.remove(index);
        } else if self.containers[index].attachment != Attachment::Proxy
            && self.rng.random_bool(0.3)
        {
            // Its restart policy starts it again.
            self.start(index);
        }
    }

    /// Releases all that a run has, after its end or after a failure to start.
    pub(super) fn end_run(&mut self, index: usize) {
        let run = self.containers[index].run.take();

        if let Some(port) = run.and_then(|run| run.port) {
            self.delete_endpoint(port.endpoint);
        }
    }
}
