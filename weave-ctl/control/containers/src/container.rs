//! The state of one container, and the progress of its updates.
//!
//! `ContainerState` collects what events ask for as `RequestedWork`, and turns it into an
//! `ActiveUpdate`: a sequence of steps that inspects the container and brings its interfaces and
//! names up to date. A container runs one update at a time. Events that arrive meanwhile are all
//! handled by the next one.
//!
//! A *run* is the time from one start of a container until it exits.

use std::collections::VecDeque;
use std::time::Duration;

use weave_types::Now;

use crate::engine::EngineState;
use crate::update::ContainerAssessment;
use crate::{
    CallAnswer, CallId, ContainerChange, ContainerId, ContainerStatus, EndpointId, FailureKind,
    RuleProblem, RunningContainer, SavedContainer, TrackerAction, UpdateFailure, UpdateOutcome,
    UpdateStep,
};

/// How long an update may continue after a newer event has arrived. It is then cancelled, because
/// it may be stuck waiting for an address for a container that has already exited.
const OVERTIME: Duration = Duration::from_secs(1);
/// How long to wait for an event that Docker should send soon. If it doesn't arrive, the container
/// is inspected anyway.
const EVENT_TIMEOUT: Duration = Duration::from_secs(1);
/// Interval at which a container is inspected if it can change without an event.
const RECHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Longest delay before a failed update is repeated.
const MAX_RETRY_DELAY: Duration = Duration::from_secs(60);

/// Steps for a container that has stopped.
const END_OF_RUN: [UpdateStep; 2] = [
    UpdateStep::Report(ContainerStatus::Stopped),
    UpdateStep::EndRun,
];
/// Steps for a container that Docker has removed.
const REMOVAL: [UpdateStep; 3] = [
    UpdateStep::Report(ContainerStatus::Removed),
    UpdateStep::EndRun,
    UpdateStep::Forget,
];

/// What a container needs from the rest of the tracker.
pub(crate) struct TrackerContext<'a> {
    pub(crate) now: Now,
    /// Wall-clock time.
    pub(crate) unix_seconds: u64,
    pub(crate) engine: &'a mut EngineState,
    pub(crate) actions: &'a mut Vec<TrackerAction>,
}

/// The work that events have requested from the next update.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct RequestedWork {
    /// The container has exited, and needs cleaning up.
    ends_run: bool,
    /// The container's present state has to be inspected.
    inspects: bool,
    /// The container has just started.
    is_start: bool,
    /// Docker has removed the container.
    removes: bool,
}

impl RequestedWork {
    fn is_empty(self) -> bool {
        self == Self::default()
    }

    fn merge(&mut self, other: Self) {
        self.ends_run |= other.ends_run;
        self.inspects |= other.inspects;
        self.is_start |= other.is_start;
        self.removes |= other.removes;
    }
}

/// Update in progress.
struct ActiveUpdate {
    /// The work that this update performs. It becomes pending again if the update is cancelled.
    work: RequestedWork,
    current: UpdateStep,
    plan: VecDeque<UpdateStep>,
    /// First failure of a step.
    failure: Option<UpdateFailure>,
    /// Time at which this update is cancelled in favour of newer events.
    cancel_at: Option<Now>,
}

impl ActiveUpdate {
    fn on_step_failed(&mut self, failure: UpdateFailure) {
        match self.current {
            // Ignore this failure. The container runs anyway, and `weave doctor` reports what won't
            // work.
            UpdateStep::VerifyFiles { .. } => return,
            // Skip the rest of the plan, because the later steps depend on these.
            UpdateStep::Inspect { .. }
            | UpdateStep::CloseInterfaces
            | UpdateStep::Report(ContainerStatus::Running) => {
                self.plan.clear();
            }
            _ => {}
        }

        self.failure.get_or_insert(failure);
    }

    /// Returns whether a container that has just started is waiting for an interface that it will
    /// never get.
    fn has_stranded_start(&self) -> bool {
        let kind = self.failure.as_ref().map(|failure| failure.kind);

        self.work.is_start && kind == Some(FailureKind::Stranded)
    }
}

/// Current run of a container.
#[derive(Default)]
struct ContainerRun {
    /// The container's endpoints on weave's networks, as of the latest inspection.
    endpoints: Vec<EndpointId>,
}

/// A client that is starting this container through the API proxy, and waits for it to be attached.
struct ProxyClient {
    call: CallId,
    /// Time at which Docker confirmed the start to the client.
    confirmed_at: Option<Now>,
    /// Whether an update for this start has been requested.
    has_seen_start: bool,
    /// Why the container could not be attached.
    failure: Option<String>,
}

impl ProxyClient {
    /// Returns the time after which we assume that Docker has dropped the start event.
    fn deadline(&self) -> Option<Now> {
        if self.has_seen_start {
            return None;
        }

        Some(self.confirmed_at? + EVENT_TIMEOUT)
    }
}

/// State of one container.
pub(crate) struct ContainerState {
    id: ContainerId,
    /// `None` until an inspection has found the container running.
    saved: Option<SavedContainer>,
    /// `None` unless the container runs, as far as events and inspections have told.
    run: Option<ContainerRun>,
    /// Whether WeaveDNS is delaying all queries until it has this container's details. This is set
    /// for containers that were already running when the daemon started.
    pub(crate) blocks_queries: bool,

    /// Whether an attempt to disable the container's restarts has not succeeded yet. Docker refuses
    /// that while a process is exiting. It then leaves the container stopped, but would start it
    /// again at the next boot.
    must_disable_restarts: bool,

    pending: RequestedWork,
    update: Option<ActiveUpdate>,
    /// Time at which to inspect the container even if no event arrives.
    recheck_at: Option<Now>,
    retry_delay: Duration,

    clients: Vec<ProxyClient>,
    idle_waiters: Vec<CallId>,

    rule_problem: Option<RuleProblem>,
    failure: Option<UpdateFailure>,
}

impl ContainerState {
    pub(crate) fn new(id: ContainerId, saved: Option<SavedContainer>) -> Self {
        Self {
            id,
            saved,
            run: None,
            blocks_queries: false,
            must_disable_restarts: false,
            pending: RequestedWork::default(),
            update: None,
            recheck_at: None,
            retry_delay: RECHECK_INTERVAL,
            clients: Vec::new(),
            idle_waiters: Vec::new(),
            rule_problem: None,
            failure: None,
        }
    }

    pub(crate) fn saved(&self) -> Option<&SavedContainer> {
        self.saved.as_ref()
    }

    pub(crate) fn is_running(&self) -> bool {
        self.run.is_some()
    }

    pub(crate) fn has_endpoint(&self, endpoint: &EndpointId) -> bool {
        self.run
            .as_ref()
            .is_some_and(|run| run.endpoints.contains(endpoint))
    }

    fn is_idle(&self) -> bool {
        self.update.is_none() && self.pending.is_empty() && self.clients.is_empty()
    }

    /// Returns whether there is nothing to remember about the container.
    pub(crate) fn is_vacant(&self) -> bool {
        self.is_idle() && self.saved.is_none() && self.run.is_none() && self.recheck_at.is_none()
    }

    pub(crate) fn next_deadline(&self) -> Option<Now> {
        let cancellation = self.update.as_ref().and_then(|update| update.cancel_at);
        let lost_events = self.clients.iter().filter_map(ProxyClient::deadline);

        lost_events.chain(cancellation).chain(self.recheck_at).min()
    }

    pub(crate) fn on_change(&mut self, change: ContainerChange, context: &mut TrackerContext<'_>) {
        match change {
            ContainerChange::Started => self.on_started(),
            ContainerChange::Died => self.on_died(),
            ContainerChange::Removed => {
                self.run = None;
                self.pending.removes = true;
            }
            ContainerChange::Reconfigured => self.inspect(),
            ContainerChange::StatusChanged if self.is_running() => self.inspect(),
            // Ignore signals to a stopped container, as their event may arrive after the event for
            // its exit.
            ContainerChange::Signalled(signal) if self.is_running() => {
                self.on_signal(signal, context)
            }
            ContainerChange::StatusChanged | ContainerChange::Signalled(_) => {}
        }
    }

    /// Records that the container is running, according to Docker's list of containers or its
    /// files.
    pub(crate) fn on_found_running(&mut self) {
        self.run.get_or_insert_default();
        self.inspect();
    }

    pub(crate) fn inspect(&mut self) {
        self.pending.inspects = true;
    }

    /// Schedules an inspection in case Docker drops an event that it should send soon.
    pub(crate) fn expect_event(&mut self, now: Now) {
        self.recheck_by(now + EVENT_TIMEOUT);
    }

    fn recheck_by(&mut self, time: Now) {
        self.recheck_at = Some(self.recheck_at.map_or(time, |earlier| earlier.min(time)));
    }

    fn on_started(&mut self) {
        self.on_found_running();
        self.pending.is_start = true;

        for client in &mut self.clients {
            client.has_seen_start = true;
        }
    }

    fn on_died(&mut self) {
        // Docker removes a container's endpoints before it reports the exit. If endpoints still
        // exist, the event may be about an earlier run, so inspect the container instead of
        // removing its names.
        if self
            .run
            .as_ref()
            .is_some_and(|run| !run.endpoints.is_empty())
        {
            self.inspect();
            return;
        }

        self.run = None;
        self.pending.ends_run = true;
    }

    pub(crate) fn on_endpoint_left(&mut self, now: Now, endpoint: &EndpointId) {
        if let Some(run) = &mut self.run {
            run.endpoints.retain(|own| own != endpoint);
        }

        self.expect_event(now);
    }

    /// Takes the container out of the DNS answers if the signal stops it.
    fn on_signal(&mut self, signal: i32, context: &mut TrackerContext<'_>) {
        let Some(mut saved) = self
            .saved
            .clone()
            .filter(|saved| saved.stop.is_stopped_by(signal))
        else {
            return;
        };

        saved.signalled = Some(context.unix_seconds);
        self.set_readiness(true, &saved, context);
        self.save(Some(saved), context);
    }

    pub(crate) fn add_client(&mut self, call: CallId) {
        self.clients.push(ProxyClient {
            call,
            confirmed_at: None,
            has_seen_start: false,
            failure: None,
        });
    }

    pub(crate) fn confirm_start(&mut self, now: Now, call: CallId) {
        for client in self.clients.iter_mut().filter(|client| client.call == call) {
            client.confirmed_at = Some(now);
        }
    }

    pub(crate) fn add_idle_waiter(&mut self, call: CallId) {
        self.idle_waiters.push(call);
    }

    pub(crate) fn withdraw(&mut self, call: CallId) {
        self.clients.retain(|client| client.call != call);
        self.idle_waiters.retain(|waiter| *waiter != call);
    }

    /// Cancels the update in progress, and leaves its work to the next one.
    pub(crate) fn cancel_update(&mut self, actions: &mut Vec<TrackerAction>) {
        if let Some(update) = self.update.take() {
            self.pending.merge(update.work);
            actions.push(TrackerAction::EndUpdate(self.id.clone()));
        }
    }

    /// Acts on pending work and expired deadlines. Called after every event and at each deadline.
    pub(crate) fn advance(&mut self, context: &mut TrackerContext<'_>) {
        let now = context.now;

        if self
            .clients
            .iter()
            .any(|client| is_due(client.deadline(), now))
        {
            tracing::info!(container = %self.id, "attaching a container without a start event from Docker");
            self.on_started();
        }

        if is_due(
            self.update.as_ref().and_then(|update| update.cancel_at),
            now,
        ) {
            self.cancel_update(context.actions);
        }

        // If newer events are waiting, limit how long the current update may go on. A periodic
        // inspection does not count as an event, and simply waits.
        if let Some(update) = &mut self.update
            && !self.pending.is_empty()
        {
            update.cancel_at.get_or_insert(now + OVERTIME);
        }

        if is_due(self.recheck_at, now) {
            if self.update.is_some() {
                self.recheck_at = Some(now + RECHECK_INTERVAL);
            } else {
                self.inspect();
            }
        }

        if self.update.is_none() {
            self.begin_update(context);
        }

        self.answer_waiters(context.actions);
    }

    fn answer_waiters(&mut self, actions: &mut Vec<TrackerAction>) {
        let is_updating_start = self
            .update
            .as_ref()
            .is_some_and(|update| update.work.is_start);
        let is_starting = self.pending.is_start || is_updating_start;

        let served = self.clients.extract_if(.., |client| {
            !is_starting && client.has_seen_start && client.confirmed_at.is_some()
        });
        for client in served {
            actions.push(TrackerAction::Answer {
                call: client.call,
                answer: CallAnswer::Attachment(client.failure.map_or(Ok(()), Err)),
            });
        }

        if self.is_idle() {
            for call in self.idle_waiters.drain(..) {
                actions.push(TrackerAction::Answer {
                    call,
                    answer: CallAnswer::Done,
                });
            }
        }
    }

    fn begin_update(&mut self, context: &mut TrackerContext<'_>) {
        let work = std::mem::take(&mut self.pending);
        let mut plan = VecDeque::new();

        if work.removes {
            plan.extend(REMOVAL);
        } else if work.ends_run {
            plan.extend(END_OF_RUN);
        }

        if work.inspects && !work.removes {
            self.recheck_at = None;

            // Read Docker's files only while its API is unavailable, because they omit the image
            // and may be outdated.
            let saved = self.saved.clone().filter(|_| !context.engine.is_connected);
            let image = self.saved.as_ref().and_then(|saved| saved.image.clone());
            plan.push_back(UpdateStep::Inspect { saved, image });
        }

        let Some(current) = plan.pop_front() else {
            return;
        };

        self.request(current.clone(), context);
        self.update = Some(ActiveUpdate {
            work,
            current,
            plan,
            failure: None,
            cancel_at: None,
        });
    }

    fn request(&mut self, step: UpdateStep, context: &mut TrackerContext<'_>) {
        self.must_disable_restarts |= step == UpdateStep::DisableRestarts;

        context.actions.push(TrackerAction::Update {
            container: self.id.clone(),
            step,
        });
    }

    pub(crate) fn on_outcome(&mut self, outcome: UpdateOutcome, context: &mut TrackerContext<'_>) {
        let Some(mut update) = self.update.take() else {
            return;
        };

        match update.current {
            UpdateStep::CheckRun => self.on_run_checked(context.now, &mut update, &outcome),
            UpdateStep::Kill { .. } => {}
            _ => {
                self.evaluate(&mut update, outcome, context);

                // After a failure, check whether the container has exited. That would explain the
                // failure, and Docker's event for it arrives only later.
                if update.plan.is_empty() && update.failure.is_some() {
                    update.plan.push_back(UpdateStep::CheckRun);
                }
            }
        }

        match update.plan.pop_front() {
            Some(step) => {
                self.request(step.clone(), context);
                update.current = step;
                self.update = Some(update);
            }
            None => self.finish(update, context),
        }
    }

    fn evaluate(
        &mut self,
        update: &mut ActiveUpdate,
        outcome: UpdateOutcome,
        context: &mut TrackerContext<'_>,
    ) {
        match outcome {
            UpdateOutcome::Running(container) => {
                let plan = self.on_inspected(&container, context);
                update.plan.extend(plan);
            }
            UpdateOutcome::Stopped => {
                self.on_found_stopped();
                if self.must_disable_restarts {
                    update.plan.push_back(UpdateStep::DisableRestarts);
                }
                update.plan.extend(END_OF_RUN);
            }
            UpdateOutcome::Escaping => {
                self.on_found_stopped();
                update.plan.push_back(UpdateStep::DisableRestarts);
                update.plan.extend(END_OF_RUN);
            }
            UpdateOutcome::Missing => {
                self.on_found_stopped();
                update.plan.extend(REMOVAL);
            }
            UpdateOutcome::Failed(failure) => update.on_step_failed(failure),
            UpdateOutcome::Done => self.on_step_done(&update.current, context),
        }
    }

    fn on_found_stopped(&mut self) {
        // Keep the run if an event has arrived during the inspection, because the container may
        // have restarted.
        if !self.pending.inspects {
            self.run = None;
        }
    }

    /// Saves what an inspection has found, and returns the steps that follow from it.
    fn on_inspected(
        &mut self,
        container: &RunningContainer,
        context: &mut TrackerContext<'_>,
    ) -> Vec<UpdateStep> {
        let mut saved = self.saved_for(container, context.unix_seconds);
        context.engine.note_directory(saved.directory.as_deref());
        self.set_readiness(container.is_unready, &saved, context);

        let Some(network) = &container.network else {
            // The process has just exited. If the container was cut off, its next run must be too,
            // so schedule an inspection rather than relying on Docker's events.
            if saved.restricted_pid.is_some() {
                self.expect_event(context.now);
            }

            self.save(Some(saved), context);
            return vec![
                UpdateStep::Report(ContainerStatus::Running),
                UpdateStep::DescribeDnsClient,
            ];
        };

        if !self.pending.ends_run {
            let endpoints = network.endpoints.clone();
            self.run = Some(ContainerRun { endpoints });
        }

        let assessment = ContainerAssessment::new(container, network, &saved);
        let plan = assessment.plan(context.engine);
        self.show_rule_problem(assessment.problem(), context);

        // Poll in two cases. A cut-off container may be reconnected by `weave attach`, for which
        // Docker sends no event. And killing a container that cannot be confined may fail.
        if assessment.is_cut_off() || container.obstacle.is_some() {
            self.recheck_by(context.now + RECHECK_INTERVAL);
        }

        // No event tells when the engine describes an image again.
        if container.lacks_image {
            self.recheck_by(context.now + MAX_RETRY_DELAY);
        }

        // Record this run as restricted only after its interfaces are really closed. Until then,
        // keep the old PID, so that the next inspection tries to close them again.
        if !assessment.needs_closing {
            saved.restricted_pid = assessment.is_cut_off().then_some(container.pid);
        }
        self.save(Some(saved), context);

        plan
    }

    /// Returns the facts to save about a running container, with what carries over from earlier
    /// inspections.
    fn saved_for(&self, container: &RunningContainer, unix_seconds: u64) -> SavedContainer {
        let earlier = self.saved.clone().unwrap_or_default();
        let is_same_run = earlier.pid == Some(container.pid);
        let is_stopping = is_same_run && earlier.remaining_stop_time(unix_seconds).is_some();

        SavedContainer {
            directory: container.directory.clone(),
            image: container.image.clone().or(earlier.image),
            pid: Some(container.pid),
            restricted_pid: earlier.restricted_pid,
            stop: container.stop,
            signalled: earlier.signalled.filter(|_| is_stopping),
        }
    }

    /// Tells WeaveDNS whether the container is ready for clients. After its stop signal it counts
    /// as not ready, until it has survived long enough to have evidently ignored the signal.
    fn set_readiness(
        &mut self,
        is_unready: bool,
        saved: &SavedContainer,
        context: &mut TrackerContext<'_>,
    ) {
        let remaining = saved.remaining_stop_time(context.unix_seconds);
        if let Some(remaining) = remaining {
            self.recheck_by(context.now + remaining.min(MAX_RETRY_DELAY));
        }

        context.actions.push(TrackerAction::SetReady {
            container: self.id.clone(),
            is_ready: !is_unready && remaining.is_none(),
        });
    }

    fn on_step_done(&mut self, step: &UpdateStep, context: &mut TrackerContext<'_>) {
        match step {
            UpdateStep::CloseInterfaces => {
                let closed = self.saved.clone().map(|saved| SavedContainer {
                    restricted_pid: saved.pid,
                    ..saved
                });
                self.save(closed, context);
            }
            UpdateStep::DescribeDnsClient => self.blocks_queries = false,
            UpdateStep::DisableRestarts => {
                self.must_disable_restarts = false;
                tracing::warn!(
                    container = %self.id,
                    "a sandbox would start without its rules, so Docker no longer restarts it"
                );
            }
            UpdateStep::VerifyFiles { .. } => context.engine.is_verified = true,
            UpdateStep::EndRun => {
                self.blocks_queries = false;

                if !matches!(self.rule_problem, Some(RuleProblem::SandboxStopped(..))) {
                    self.show_rule_problem(None, context);
                }
            }
            UpdateStep::Forget => {
                self.must_disable_restarts = false;
                self.recheck_at = None;
                self.save(None, context);
                self.show_rule_problem(None, context);
                self.show_failure(None, context);
            }
            _ => {}
        }
    }

    fn on_run_checked(&mut self, now: Now, update: &mut ActiveUpdate, outcome: &UpdateOutcome) {
        match outcome {
            UpdateOutcome::Stopped => {
                update.failure = None;

                // Inspect the container again soon, because the failed steps may have been its
                // cleanup, or it may have restarted.
                self.expect_event(now);
            }
            UpdateOutcome::Done if update.has_stranded_start() => {
                // If a proxy client is waiting, it will be told that the start failed. Docker must
                // then not restart the container without the client's knowledge.
                let prevents_restart = !self.clients.is_empty();
                update.plan.push_back(UpdateStep::Kill { prevents_restart });
            }
            _ => {}
        }
    }

    fn finish(&mut self, update: ActiveUpdate, context: &mut TrackerContext<'_>) {
        context
            .actions
            .push(TrackerAction::EndUpdate(self.id.clone()));

        let Some(failure) = update.failure else {
            if update.work.inspects {
                self.retry_delay = RECHECK_INTERVAL;
                self.show_failure(None, context);
            }
            return;
        };

        for client in &mut self.clients {
            client.failure = Some(failure.reason.clone());
        }

        // Retry with backoff. If the container was killed, this inspection checks that the kill
        // worked.
        self.recheck_by(context.now + self.retry_delay);
        self.retry_delay = (self.retry_delay * 3 / 2).min(MAX_RETRY_DELAY);

        if matches!(update.current, UpdateStep::Kill { .. }) {
            tracing::warn!(error = %failure.reason, container = %self.id, "cannot attach container");
            return;
        }

        if failure.kind == FailureKind::EngineSilent {
            tracing::info!(container = %self.id, "Docker has not described a container; asking again later");
        } else {
            tracing::warn!(error = %failure.reason, container = %self.id, "cannot attach container, trying again later");
        }
        self.show_failure(Some(failure), context);
    }

    fn save(&mut self, saved: Option<SavedContainer>, context: &mut TrackerContext<'_>) {
        if self.saved == saved {
            return;
        }

        self.saved.clone_from(&saved);
        context.actions.push(TrackerAction::Save {
            container: self.id.clone(),
            saved,
        });
    }

    fn show_rule_problem(
        &mut self,
        problem: Option<RuleProblem>,
        context: &mut TrackerContext<'_>,
    ) {
        if self.rule_problem == problem {
            return;
        }

        self.rule_problem.clone_from(&problem);
        context.actions.push(TrackerAction::ShowRuleProblem {
            container: self.id.clone(),
            problem,
        });
    }

    fn show_failure(&mut self, failure: Option<UpdateFailure>, context: &mut TrackerContext<'_>) {
        if self.failure == failure {
            return;
        }

        self.failure.clone_from(&failure);
        context.actions.push(TrackerAction::ShowFailure {
            container: self.id.clone(),
            failure,
        });
    }
}

fn is_due(deadline: Option<Now>, now: Now) -> bool {
    deadline.is_some_and(|time| time <= now)
}
