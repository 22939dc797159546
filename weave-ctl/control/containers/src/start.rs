//! The start of an endpoint: all that has to happen between Docker's call `Join` and the
//! container's first packet (control.md 6.9).
//!
//! `Join` is the last call that can refuse a container, but Docker adds the container's other
//! interfaces only afterwards. How weave filters those before their first packet depends on the
//! engine's [`StartOrder`]. An `EndpointStart` works through a plan of `StartStage`s for that
//! order, one step at a time. Named networks have no `Join` call; their plans are in the module
//! `adoption`.

use std::collections::{BTreeSet, VecDeque};
use std::path::PathBuf;
use std::time::Duration;

use weave_types::Now;

use crate::engine::EngineState;
use crate::{
    AddressRequest, CallAnswer, CallId, ContainerId, EndpointId, JoinAdmission, JoinRequest,
    SandboxObstacle, SavedContainer, StartRefusal, StartingContainer, TrackerAction, adoption,
};

/// Time after which Docker is taken to have abandoned a start.
const START_TIMEOUT: Duration = Duration::from_secs(300);

/// Step of a start. Unless noted otherwise, its outcome is [`StartOutcome::Done`] or
/// [`StartOutcome::Failed`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StartStep {
    /// Finds the container in the engine's files, because the API doesn't describe one that is
    /// starting.
    ///
    /// Succeeds with [`StartOutcome::Identified`].
    Identify {
        data_roots: BTreeSet<PathBuf>,
    },
    /// Asks the API whether any stopped container is a sandbox. Succeeds with
    /// [`StartOutcome::StoppedSandboxes`].
    ListStopped,
    /// Gives the port the labels and the bandwidth limit of its container, and waits until they are
    /// enforced.
    ///
    /// Without `saved`, the image comes from the API. Succeeds with [`StartOutcome::Labelled`].
    Label {
        saved: Option<SavedContainer>,
    },
    /// Closes all interfaces inside the container that have no filter yet.
    Guard,
    /// Arranges for the engine to block when it opens the file on which it mounts the container's
    /// namespace. It stays blocked until [`Self::ResumeEngine`], or until the daemon exits.
    DelayEngine,
    /// Renames the container's end of the interface, so that the start fails unless
    /// [`Self::RevealInterface`] follows.
    HideInterface,
    /// Waits until the engine is blocked by [`Self::DelayEngine`].
    WaitForEngine,
    /// Filters the interfaces that Docker has created for the container, but not yet moved into it.
    FilterPendingInterfaces,
    /// Redirects the container's DNS queries to WeaveDNS, which delays them until an update has
    /// described the container.
    ServeDns,
    RevealInterface,
    ResumeEngine,
    /// Waits until Docker has set up the container's interfaces.
    WaitForInterfaces,
    /// Attaches policy filters to the container's other interfaces, and then lets them through its
    /// guard: the nftables table in the container that blocks unfiltered interfaces.
    AdmitOtherInterfaces,
    /// Filters the container's interface on `docker_gwbridge`, and completes its hosts file.
    Configure,

    /// Waits until no other endpoint of the named network is looking for its veth. Then turns
    /// Docker's bridge into the network's gateway, closed to the veths that Docker attaches to it.
    OpenGateway,
    /// Finds the network's containers that have a namespace, but don't run yet. Succeeds with
    /// [`StartOutcome::Starting`].
    FindStarting {
        data_roots: BTreeSet<PathBuf>,
    },
    /// Finds the network's containers that Docker is starting, but that have no namespace yet.
    /// Succeeds with [`StartOutcome::Hidden`].
    ///
    /// If the API is unavailable, every stopped container with a restart policy is assumed to be
    /// starting.
    FindHidden {
        is_api_serving: bool,
    },
    /// Gives a guard to each restricted container that [`Self::FindStarting`] has found.
    GuardStarting,
    /// Redirects the DNS queries of all containers that `FindStarting` has found to WeaveDNS.
    ServeStarting,
    /// Waits for the next veth on Docker's bridge, and sets it down. Docker 28 waits briefly for it
    /// to come up.
    ClaimVeth,
    /// Finds the container that gets the veth. Succeeds with [`StartOutcome::Identified`].
    FindOwner,
    /// Moves the veth to the weave bridge, gives it its container's labels and limit, and sets it
    /// up once they are enforced.
    Adopt {
        saved: Option<SavedContainer>,
    },
    /// Tells the neighbours that the address has a new owner.
    Announce,
}

/// Result of a [`StartStep`].
#[derive(Clone, Debug)]
pub enum StartOutcome {
    Done,
    /// The step has failed for this reason.
    Failed(String),
    Identified(JoiningContainer),
    /// Whether any stopped container is a sandbox.
    StoppedSandboxes(bool),
    Labelled(Restriction),
    Starting(Vec<StartingContainer>),
    Hidden(Vec<StartingContainer>),
}

/// Container that joins a network, as the engine's files describe it.
#[derive(Clone, Debug)]
pub struct JoiningContainer {
    pub id: ContainerId,
    /// The engine's directory for this container.
    pub directory: Option<PathBuf>,
    /// Whether it has the label `weave.egress`.
    pub is_sandbox: bool,
    /// Why it must not run, if it is a sandbox.
    pub obstacle: Option<SandboxObstacle>,
    /// Whether it has the label `weave.rate`.
    pub has_rate: bool,
    /// Whether its main process runs, as with `docker network connect`.
    pub is_running: bool,
    /// Whether its network namespace exists, mounted or not.
    pub has_namespace: bool,
}

/// Whether network policy limits a container.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Restriction {
    Open,
    Restricted,
    /// The host has rules, but doesn't know the container's labels. This counts as restricted.
    Unknown,
}

/// Order in which the engine builds the network of a container.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum StartOrder {
    /// The namespace already exists at `Join`, so weave can block its interfaces right away. The
    /// engine calls `EndpointOperInfo` after adding the last interface. Docker 28 and later start
    /// all containers in this order, and all versions use it to connect a running container.
    NamespaceFirst,
    /// Older engines create all interfaces on the host, then create the namespace, and move the
    /// interfaces into it without another call. To get in between, weave blocks the engine when it
    /// opens the file on which it mounts the namespace.
    InterfacesFirst,
    /// The endpoint is on a named network. Docker creates the interface itself, in either order,
    /// and calls weave only as its IPAM driver.
    Bridge,
}

/// Entry in the plan of a start.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum StartStage {
    /// A step that is needed to enforce a container's rules. If it fails, the container is refused.
    Required(StartStep),
    /// A step that the container can start without. If it fails, the next update repeats it and
    /// reports any error.
    Optional(StartStep),
    AnswerJoin,
    AwaitInfoCall,
}

/// Start of one endpoint.
pub(crate) struct EndpointStart {
    endpoint: EndpointId,
    /// The call `Join`, until it is answered.
    join_call: Option<CallId>,
    /// Pending `EndpointOperInfo` calls, which are answered when the start is over.
    info_calls: Vec<CallId>,
    container: Option<JoiningContainer>,
    /// Why the container could not be identified.
    identify_error: String,
    order: StartOrder,
    host_has_rules: bool,
    has_multicast_route: bool,
    /// Stage in progress; `None` once the start is over.
    current: Option<StartStage>,
    plan: VecDeque<StartStage>,
    deadline: Now,
}

impl EndpointStart {
    fn new(now: Now, endpoint: EndpointId) -> Self {
        Self {
            endpoint,
            join_call: None,
            info_calls: Vec::new(),
            container: None,
            identify_error: String::new(),
            order: StartOrder::NamespaceFirst,
            host_has_rules: false,
            has_multicast_route: false,
            current: None,
            plan: VecDeque::new(),
            deadline: now + START_TIMEOUT,
        }
    }

    /// Begins a start for Docker's call `Join`. `data_roots` is `None` if the daemon has no access
    /// to the engine, in which case the container cannot be identified.
    pub(crate) fn join(
        now: Now,
        call: CallId,
        request: &JoinRequest,
        data_roots: Option<&BTreeSet<PathBuf>>,
        actions: &mut Vec<TrackerAction>,
    ) -> Self {
        actions.push(TrackerAction::BeginStart(request.clone()));

        let mut start = Self::new(now, request.endpoint.clone());
        start.join_call = Some(call);
        start.host_has_rules = request.host_has_rules;
        start.has_multicast_route = request.wants_multicast_route;

        if !request.has_namespace {
            start.order = StartOrder::InterfacesFirst;
        }

        match data_roots.cloned() {
            Some(data_roots) => start
                .plan
                .push_back(StartStage::Optional(StartStep::Identify { data_roots })),
            None => start.plan_for(Restriction::Open),
        }

        start.advance(actions);
        start
    }

    /// Begins a start for Docker's call `RequestAddress` on a named network.
    pub(crate) fn request_address(
        now: Now,
        call: CallId,
        request: AddressRequest,
        engine: &EngineState,
        actions: &mut Vec<TrackerAction>,
    ) -> Self {
        let mut start = Self::new(now, request.endpoint.clone());
        start.join_call = Some(call);
        start.order = StartOrder::Bridge;
        start.host_has_rules = request.host_has_rules;

        let data_roots = engine.data_roots.clone();
        start.plan.extend([
            StartStage::Required(StartStep::OpenGateway),
            StartStage::Optional(StartStep::FindStarting { data_roots }),
        ]);

        actions.push(TrackerAction::BeginAdoption(request));
        start.advance(actions);
        start
    }

    /// Handles the call `EndpointOperInfo` for an endpoint whose start is already over.
    ///
    /// Docker repeats this call whenever the container joins another network. That network may not
    /// be weave's, so its new interface has to be filtered and admitted.
    pub(crate) fn revisit(
        now: Now,
        call: CallId,
        endpoint: EndpointId,
        actions: &mut Vec<TrackerAction>,
    ) -> Self {
        let mut start = Self::new(now, endpoint);
        start.info_calls.push(call);
        start
            .plan
            .push_back(StartStage::Optional(StartStep::AdmitOtherInterfaces));

        start.advance(actions);
        start
    }

    pub(crate) fn is_over(&self) -> bool {
        self.current.is_none()
    }

    /// Returns whether the container would fail to start, or lose packets, if the daemon ended now.
    pub(crate) fn needs_daemon(&self) -> bool {
        let mut remaining = self.current.iter().chain(&self.plan);

        self.join_call.is_some() || remaining.any(is_awaited)
    }

    /// Returns the container, once it has been identified.
    pub(crate) fn container_id(&self) -> Option<&ContainerId> {
        self.container.as_ref().map(|container| &container.id)
    }

    /// Returns whether the container could not be identified from the engine's files.
    pub(crate) fn is_unidentified(&self) -> bool {
        self.container.is_none()
            && (self.order == StartOrder::Bridge || !self.identify_error.is_empty())
    }

    pub(crate) fn deadline(&self) -> Now {
        self.deadline
    }

    pub(crate) fn on_info_call(&mut self, call: CallId, actions: &mut Vec<TrackerAction>) {
        // Answer immediately on older engines. They make this call before creating the namespace,
        // so delaying it would gain nothing.
        if self.order == StartOrder::InterfacesFirst {
            actions.push(done(call));
            return;
        }

        self.info_calls.push(call);

        if self.current == Some(StartStage::AwaitInfoCall) {
            self.advance(actions);
            return;
        }

        // Admit the other interfaces once more, because the step in progress may have missed the
        // new one.
        let admit = StartStage::Optional(StartStep::AdmitOtherInterfaces);
        if !self.plan.contains(&admit) {
            self.plan.push_back(admit);
        }
    }

    /// Handles the outcome of the current step, and moves on. If `outcome` identifies a container
    /// that has run before, `saved` is what the daemon has saved about it.
    pub(crate) fn on_outcome(
        &mut self,
        outcome: StartOutcome,
        saved: Option<&SavedContainer>,
        engine: &EngineState,
        actions: &mut Vec<TrackerAction>,
    ) {
        let Some(stage) = self.current.take() else {
            return;
        };

        if let Err(refusal) = self.evaluate(stage, outcome, saved, engine) {
            self.abort(refusal, actions);
            return;
        }

        self.advance(actions);
    }

    /// Ends the start, and refuses the container if that is still possible.
    pub(crate) fn abort(&mut self, refusal: StartRefusal, actions: &mut Vec<TrackerAction>) {
        match self.join_call.take() {
            Some(call) => actions.push(TrackerAction::Answer {
                call,
                answer: CallAnswer::Join(Err(refusal)),
            }),
            None if refusal == StartRefusal::Abandoned => {}
            None => {
                tracing::warn!(error = %refusal, endpoint = %self.endpoint, "a container will fail to start")
            }
        }

        self.plan.clear();
        self.advance(actions);
    }

    /// Extends the plan according to the outcome of a stage, or returns the reason to refuse the
    /// container.
    fn evaluate(
        &mut self,
        stage: StartStage,
        outcome: StartOutcome,
        saved: Option<&SavedContainer>,
        engine: &EngineState,
    ) -> Result<(), StartRefusal> {
        match (stage, outcome) {
            (_, StartOutcome::Identified(container)) => self.on_identified(container, saved)?,
            (_, StartOutcome::StoppedSandboxes(true)) => {
                return Err(StartRefusal::Unconfined(self.identify_error.clone()));
            }
            // No sandbox can be starting, so let Docker continue. The container's first update will
            // identify it through the API, and adopt its veth.
            (_, StartOutcome::StoppedSandboxes(false)) if self.order == StartOrder::Bridge => {
                self.plan.push_back(StartStage::AnswerJoin);
            }
            (_, StartOutcome::StoppedSandboxes(false)) => self.plan_without_labels(),
            (_, StartOutcome::Starting(containers)) => {
                self.on_found_starting(&containers, engine)?
            }
            (_, StartOutcome::Hidden(containers)) => adoption::check_hidden(&containers)?,
            (StartStage::Required(StartStep::OpenGateway), StartOutcome::Failed(error)) => {
                return Err(StartRefusal::NoGateway(error));
            }
            (_, StartOutcome::Labelled(restriction)) => self.plan_for(restriction),
            (StartStage::Required(_), StartOutcome::Failed(error)) => {
                return Err(self.refusal_for(error));
            }
            (StartStage::Optional(step), StartOutcome::Failed(error)) => {
                self.on_failure(&step, error)?
            }
            _ => {}
        }

        Ok(())
    }

    fn on_found_starting(
        &mut self,
        containers: &[StartingContainer],
        engine: &EngineState,
    ) -> Result<(), StartRefusal> {
        adoption::check_visible(containers)?;

        // On engines before Docker 28, also look for containers without a namespace. Any namespace
        // that was found there may belong to an earlier request.
        let is_requester_visible = containers
            .iter()
            .any(|container| container.gets_namespace_first);
        if !is_requester_visible {
            let is_api_serving = engine.is_connected;
            self.plan
                .push_back(StartStage::Required(StartStep::FindHidden {
                    is_api_serving,
                }));
        }

        self.plan.extend(adoption::plan_for_answer());
        Ok(())
    }

    fn on_identified(
        &mut self,
        container: JoiningContainer,
        saved: Option<&SavedContainer>,
    ) -> Result<(), StartRefusal> {
        if let Some(obstacle) = container.obstacle.clone() {
            self.container = Some(container);
            return Err(StartRefusal::Obstacle(obstacle));
        }

        if self.order == StartOrder::Bridge {
            self.plan.extend(adoption::plan_for_owner(
                container.has_namespace,
                saved.cloned(),
            ));
            self.container = Some(container);
            return Ok(());
        }

        if container.has_namespace {
            self.order = StartOrder::NamespaceFirst;
        }
        self.container = Some(container);

        // Label the port even if this host has no rules yet. A first policy or sandbox may arrive
        // at any moment, and would block every unlabelled port.
        let saved = saved.cloned();
        self.plan
            .push_back(StartStage::Optional(StartStep::Label { saved }));

        Ok(())
    }

    fn on_failure(&mut self, step: &StartStep, error: String) -> Result<(), StartRefusal> {
        match step {
            // Refuse the container. Without finding its namespace, we could not block its other
            // interfaces if it turned out to be restricted.
            StartStep::FindStarting { .. } if self.host_has_rules => {
                return Err(StartRefusal::Unprotected(error));
            }
            StartStep::Identify { .. } | StartStep::FindStarting { .. } => {
                self.identify_error = error;
                self.plan
                    .push_back(StartStage::Optional(StartStep::ListStopped));
            }
            StartStep::ListStopped => return Err(StartRefusal::UnknownLabels),
            StartStep::Label { .. } if self.is_sandbox() => {
                return Err(StartRefusal::Unconfined(error));
            }
            StartStep::Label { .. } if self.has_rate() => {
                return Err(StartRefusal::Unlimited(error));
            }
            StartStep::Label { .. } => {
                self.identify_error = error;
                self.plan_without_labels();
            }
            // The engine won't be paused, so drop the steps that depend on the pause.
            StartStep::DelayEngine => self.plan.retain(|stage| !is_part_of_delay(stage)),
            _ => {
                tracing::info!(%error, endpoint = %self.endpoint, ?step, "a container starts without a step")
            }
        }

        Ok(())
    }

    fn is_sandbox(&self) -> bool {
        self.container
            .as_ref()
            .is_some_and(|container| container.is_sandbox)
    }

    fn has_rate(&self) -> bool {
        self.container
            .as_ref()
            .is_some_and(|container| container.has_rate)
    }

    fn refusal_for(&self, error: String) -> StartRefusal {
        if self.is_sandbox() {
            StartRefusal::Unconfined(error)
        } else {
            StartRefusal::Unprotected(error)
        }
    }

    /// Plans the start of a container whose labels are unknown, but which is known not to be a
    /// sandbox. Its port gets the labels in its first update.
    fn plan_without_labels(&mut self) {
        if !self.host_has_rules {
            self.plan_for(Restriction::Open);
            return;
        }

        tracing::warn!(
            error = %self.identify_error,
            endpoint = %self.endpoint,
            "network policy may miss or drop the first packets of a container"
        );
        self.plan_for(Restriction::Unknown);
    }

    fn plan_for(&mut self, restriction: Restriction) {
        let is_restricted = self.is_sandbox() || restriction != Restriction::Open;

        let stages = match (self.order, &self.container) {
            (StartOrder::NamespaceFirst | StartOrder::Bridge, container) => {
                // Don't add a guard to a running container unless it is a sandbox. Its interfaces
                // are in use, and the guard would drop allowed packets.
                let is_running = container
                    .as_ref()
                    .is_some_and(|container| container.is_running);
                plan_with_namespace(self.is_sandbox() || (is_restricted && !is_running))
            }
            (StartOrder::InterfacesFirst, Some(_)) => plan_with_delay(is_restricted),
            // Don't pause the engine for an unidentified container. Until the namespace is mounted,
            // it can only be found through the container's ID.
            (StartOrder::InterfacesFirst, None) => plan_with_delay(false)
                .into_iter()
                .filter(|stage| !is_part_of_delay(stage))
                .collect(),
        };

        self.plan.extend(stages);
    }

    /// Runs the plan up to the next stage that has to wait for an event, or ends the start if there
    /// is none.
    fn advance(&mut self, actions: &mut Vec<TrackerAction>) {
        self.current = None;

        while self.current.is_none()
            && let Some(stage) = self.plan.pop_front()
        {
            match &stage {
                StartStage::AnswerJoin => self.answer_join(actions),
                StartStage::AwaitInfoCall if !self.info_calls.is_empty() => {}
                StartStage::AwaitInfoCall => self.current = Some(stage),
                StartStage::Required(step) | StartStage::Optional(step) => {
                    actions.push(TrackerAction::Start {
                        endpoint: self.endpoint.clone(),
                        step: step.clone(),
                    });
                    self.current = Some(stage);
                }
            }
        }

        if self.is_over() {
            actions.push(TrackerAction::EndStart(self.endpoint.clone()));
            actions.extend(self.info_calls.drain(..).map(done));
        }
    }

    fn answer_join(&mut self, actions: &mut Vec<TrackerAction>) {
        let Some(call) = self.join_call.take() else {
            return;
        };

        let admission = JoinAdmission {
            has_multicast_route: self.has_multicast_route,
        };

        actions.push(TrackerAction::Answer {
            call,
            answer: CallAnswer::Join(Ok(admission)),
        });
    }
}

/// Returns the plan for [`StartOrder::NamespaceFirst`].
fn plan_with_namespace(needs_guard: bool) -> Vec<StartStage> {
    let mut plan = Vec::new();

    if needs_guard {
        plan.push(StartStage::Required(StartStep::Guard));
    }

    plan.extend([
        StartStage::AnswerJoin,
        StartStage::Optional(StartStep::ServeDns),
        StartStage::AwaitInfoCall,
        StartStage::Optional(StartStep::AdmitOtherInterfaces),
        StartStage::Optional(StartStep::Configure),
    ]);

    plan
}

/// Returns the plan for [`StartOrder::InterfacesFirst`].
///
/// The engine is paused for every container, so that DNS queries are redirected first: Docker's own
/// server knows neither projects nor other hosts. A restricted container also has its interface
/// hidden. If the daemon dies, the pause ends, and the hidden interface then makes the start fail
/// instead of running without rules.
fn plan_with_delay(is_restricted: bool) -> Vec<StartStage> {
    let before_arrival = if is_restricted {
        vec![
            StartStage::Required(StartStep::DelayEngine),
            StartStage::Required(StartStep::HideInterface),
            StartStage::AnswerJoin,
            StartStage::Required(StartStep::WaitForEngine),
            StartStage::Required(StartStep::FilterPendingInterfaces),
            StartStage::Required(StartStep::Guard),
            StartStage::Optional(StartStep::ServeDns),
            StartStage::Required(StartStep::RevealInterface),
            StartStage::Optional(StartStep::ResumeEngine),
        ]
    } else {
        vec![
            StartStage::Optional(StartStep::DelayEngine),
            StartStage::AnswerJoin,
            StartStage::Optional(StartStep::WaitForEngine),
            StartStage::Optional(StartStep::FilterPendingInterfaces),
            StartStage::Optional(StartStep::ServeDns),
            StartStage::Optional(StartStep::ResumeEngine),
        ]
    };

    let after_arrival = [
        StartStage::Optional(StartStep::WaitForInterfaces),
        StartStage::Optional(StartStep::ServeDns),
        StartStage::Optional(StartStep::AdmitOtherInterfaces),
        StartStage::Optional(StartStep::Configure),
    ];

    before_arrival.into_iter().chain(after_arrival).collect()
}

/// Returns whether the container cannot start properly until the daemon has run this stage.
fn is_awaited(stage: &StartStage) -> bool {
    matches!(
        stage,
        StartStage::Optional(StartStep::ResumeEngine)
            | StartStage::Required(StartStep::FindOwner | StartStep::Adopt { .. })
    )
}

/// Returns whether a stage makes sense only while the engine is delayed.
fn is_part_of_delay(stage: &StartStage) -> bool {
    matches!(
        stage,
        StartStage::Optional(
            StartStep::DelayEngine
                | StartStep::WaitForEngine
                | StartStep::FilterPendingInterfaces
                | StartStep::ResumeEngine
        )
    )
}

fn done(call: CallId) -> TrackerAction {
    TrackerAction::Answer {
        call,
        answer: CallAnswer::Done,
    }
}
