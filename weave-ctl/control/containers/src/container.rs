//! The state of one container, and the course of its updates.
//!
//! A container has one update at a time. Events that arrive meanwhile share the next one.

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

/// Time for which an update may go on after a further event. It may be waiting for an address for a
/// run that has ended.
const OVERTIME: Duration = Duration::from_secs(1);
/// Time after which a change that Docker has announced by a call is inspected, if no event has
/// reported it.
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

/// What events have asked of an update.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct RequestedWork {
    /// A run has ended.
    ends_run: bool,
    /// The container's present state has to be inspected.
    inspects: bool,
    /// A run has just begun.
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
    /// What it was begun for. That is pending again if it is cancelled.
    work: RequestedWork,
    current: UpdateStep,
    plan: VecDeque<UpdateStep>,
    /// First failure of a step.
    failure: Option<UpdateFailure>,
    /// Time at which it is cancelled, because newer events wait.
    cancel_at: Option<Now>,
}

impl ActiveUpdate {
    fn on_step_failed(&mut self, failure: UpdateFailure) {
        match self.current {
            // The container runs anyway, and `weave doctor` reports the function that it lacks.
            UpdateStep::VerifyFiles { .. } => return,
            // The later steps build on these.
            UpdateStep::Inspect { .. }
            | UpdateStep::CloseInterfaces
            | UpdateStep::Report(ContainerStatus::Running) => {
                self.plan.clear();
            }
            _ => {}
        }

        self.failure.get_or_insert(failure);
    }

    /// Returns whether a container that has just started waits for an interface in vain.
    fn has_stranded_start(&self) -> bool {
        let kind = self.failure.as_ref().map(|failure| failure.kind);

        self.work.is_start && kind == Some(FailureKind::Stranded)
    }
}

/// Current run of a container.
#[derive(Default)]
struct ContainerRun {
    /// Its endpoints on weave's networks, as of the latest inspection.
    endpoints: Vec<EndpointId>,
}

/// Client of the API proxy that starts the container.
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
    /// Returns the time at which the event for the start counts as lost.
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
    /// Whether WeaveDNS holds all queries until it knows this container, which ran when the daemon
    /// started.
    pub(crate) blocks_queries: bool,

    pending: RequestedWork,
    update: Option<ActiveUpdate>,
    /// Time of the next inspection that no event asks for.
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
            // The event for a signal may come after that for the container's end.
            ContainerChange::Signalled(signal) if self.is_running() => {
                self.on_signal(signal, context)
            }
            ContainerChange::StatusChanged | ContainerChange::Signalled(_) => {}
        }
    }

    /// Handles the news that the container runs, from a list or from the engine's files.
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
        // Docker takes a container's endpoints before it reports its end. If they are still there,
        // the event may be about an earlier run, and this one must keep its names.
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

    /// Does all that is due after an event or at a deadline.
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

        // Only events cancel an update. A periodic inspection waits for its end.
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

            // The API is preferred, because the files lack the image and may be outdated.
            let saved = self.saved.clone().filter(|_| !context.engine.is_connected);
            plan.push_back(UpdateStep::Inspect { saved });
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

    fn request(&self, step: UpdateStep, context: &mut TrackerContext<'_>) {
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

                // The end of a container explains any failure, and Docker reports it only after a
                // while.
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
        // An event that arrived during the inspection may be newer than its result.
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
            // The process has ended. If the next run has to be restricted, it must not depend on
            // Docker's events.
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

        // Docker has no event for `weave attach` or `weave detach`, which end the first state. A
        // kill may fail.
        if assessment.is_cut_off() || container.obstacle.is_some() {
            self.recheck_by(context.now + RECHECK_INTERVAL);
        }

        // Until the interfaces are really closed, the next inspection must find that it has to
        // close them.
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
            image: container.image.clone(),
            pid: Some(container.pid),
            restricted_pid: earlier.restricted_pid,
            stop: container.stop,
            signalled: earlier.signalled.filter(|_| is_stopping),
        }
    }

    /// Tells WeaveDNS whether the container is ready. One that has got its stop signal is not,
    /// unless it survives that.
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
            UpdateStep::DisableRestarts => tracing::warn!(
                container = %self.id,
                "a sandbox would start without its rules, so Docker no longer restarts it"
            ),
            UpdateStep::VerifyFiles { .. } => context.engine.is_verified = true,
            UpdateStep::EndRun => {
                self.blocks_queries = false;

                if !matches!(self.rule_problem, Some(RuleProblem::SandboxStopped(..))) {
                    self.show_rule_problem(None, context);
                }
            }
            UpdateStep::Forget => {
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

                // The failed steps may have been meant to clean up after the run, or a new run may
                // have begun.
                self.expect_event(now);
            }
            UpdateOutcome::Done if update.has_stranded_start() => {
                // A client that waits is told of the failure, so Docker must not start the
                // container behind its back.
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

        // After a kill, this inspection finds out whether that has worked.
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
