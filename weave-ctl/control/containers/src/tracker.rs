//! The state of all containers and endpoints, and the distribution of events to them.
//!
//! `ContainerTracker` keeps a state for each container and for each endpoint that is starting. It
//! routes events to them, collects their actions, and polls the engine for changes that no event
//! has reported.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::Duration;

use weave_types::Now;

use crate::container::{ContainerState, TrackerContext};
use crate::engine::EngineState;
use crate::start::EndpointStart;
use crate::{
    AddressRequest, CallAnswer, CallId, ContainerChange, ContainerId, ContainerList, EndpointId,
    JoinRequest, SavedContainer, StartOutcome, StartRefusal, TrackerAction, TrackerEvent,
};

/// How long DNS queries are delayed after the daemon's start, at most, while the running containers
/// are inspected.
const DESCRIPTION_TIMEOUT: Duration = Duration::from_secs(5);

/// Settings of a [`ContainerTracker`].
#[derive(Clone, Copy, Debug)]
pub struct TrackerConfig {
    /// Whether the daemon may use the engine's API and files. Otherwise it only answers the
    /// engine's calls.
    pub follows_engine: bool,
    /// Wall-clock time at which [`Now`] is zero, since the Unix epoch.
    pub epoch: Duration,
}

/// Delay of all DNS queries until the containers that were running at the daemon's start have been
/// inspected.
struct QueryDelay {
    until: Now,
    /// Whether the engine has listed those containers.
    is_listed: bool,
}

/// Decides what has to happen to the containers of one Docker engine.
///
/// ```
/// use std::time::Duration;
/// use weave_containers::{ContainerChange, ContainerId, ContainerTracker, TrackerAction, TrackerConfig, TrackerEvent, UpdateStep};
///
/// let config = TrackerConfig { follows_engine: true, epoch: Duration::ZERO };
/// let mut tracker = ContainerTracker::new(Duration::ZERO, config, Default::default());
///
/// let id = ContainerId::new("4c01db0b339c");
/// let change = ContainerChange::Started;
/// tracker.handle(Duration::ZERO, TrackerEvent::Container { id: id.clone(), change });
///
/// let step = UpdateStep::Inspect { saved: None, image: None };
/// assert_eq!(tracker.take_actions(), [TrackerAction::Update { container: id, step }]);
/// ```
pub struct ContainerTracker {
    config: TrackerConfig,
    engine: EngineState,
    containers: BTreeMap<ContainerId, ContainerState>,
    /// Endpoint starts in progress. They are kept apart from `containers`, because Docker doesn't
    /// say which container an endpoint belongs to.
    starts: BTreeMap<EndpointId, EndpointStart>,
    /// The endpoints that have added a multicast route, each with the path of its container's
    /// namespace. This prevents a second endpoint from adding the same route.
    multicast_routes: BTreeMap<EndpointId, String>,
    query_delay: Option<QueryDelay>,
    is_stopping: bool,
    /// Calls of [`TrackerEvent::AwaitStarts`].
    start_waiters: Vec<CallId>,
    actions: Vec<TrackerAction>,
}

impl ContainerTracker {
    /// Creates a tracker from the state that an earlier daemon has saved with
    /// [`TrackerAction::Save`].
    #[must_use]
    pub fn new(
        now: Now,
        config: TrackerConfig,
        saved: BTreeMap<ContainerId, SavedContainer>,
    ) -> Self {
        let mut engine = EngineState::new(now);
        let mut containers = BTreeMap::new();

        for (id, saved) in saved {
            engine.note_directory(saved.directory.as_deref());
            containers.insert(id.clone(), ContainerState::new(id, Some(saved)));
        }

        let query_delay = config.follows_engine.then_some(QueryDelay {
            until: now + DESCRIPTION_TIMEOUT,
            is_listed: false,
        });

        Self {
            config,
            engine,
            containers,
            starts: BTreeMap::new(),
            multicast_routes: BTreeMap::new(),
            query_delay,
            is_stopping: false,
            start_waiters: Vec::new(),
            actions: Vec::new(),
        }
    }

    /// Handles one event. The actions that result are queued for [`Self::take_actions`].
    pub fn handle(&mut self, now: Now, event: TrackerEvent) {
        match event {
            TrackerEvent::EngineConnected { running } => self.on_connected(now, &running),
            TrackerEvent::EngineDisconnected => self.engine.on_disconnected(),
            TrackerEvent::EngineAbsent => self.release_queries(),
            TrackerEvent::Listed(list) => self.on_listed(now, list),
            TrackerEvent::FilesScanned(running) => self.on_scanned(now, &running),
            TrackerEvent::Container { id, change } => {
                self.change(now, &id, |container, context| {
                    container.on_change(change, context)
                });
            }

            TrackerEvent::Join { call, request } => self.on_join(now, call, request),
            TrackerEvent::RequestAddress { call, request } => {
                self.on_address_request(now, call, request)
            }
            TrackerEvent::EndpointInfo { call, endpoint } => self.on_info_call(now, call, endpoint),
            TrackerEvent::EndpointLeft(endpoint) => self.on_endpoint_left(now, &endpoint),

            TrackerEvent::ProxyStart { call, container } => {
                self.actions.push(TrackerAction::ConnectNow);
                self.change(now, &container, |container, _| container.add_client(call));
            }
            TrackerEvent::ProxyStartConfirmed { call, container } => {
                self.change(now, &container, |container, _| {
                    container.confirm_start(now, call)
                });
            }
            TrackerEvent::AwaitIdle { call, container } => {
                self.change(now, &container, |container, _| {
                    container.add_idle_waiter(call)
                });
            }
            TrackerEvent::CallWithdrawn { call, container } => {
                self.change(now, &container, |container, _| container.withdraw(call));
            }

            TrackerEvent::StartStepFinished { endpoint, outcome } => {
                self.on_start_outcome(now, &endpoint, outcome)
            }
            TrackerEvent::UpdateStepFinished { container, outcome } => {
                self.change(now, &container, |container, context| {
                    container.on_outcome(outcome, context)
                });
            }

            TrackerEvent::Stopping => self.on_stopping(),
            TrackerEvent::AwaitStarts(call) => self.start_waiters.push(call),
            TrackerEvent::Timeout => self.on_timeout(now),
        }

        self.starts.retain(|_, start| !start.is_over());
        self.answer_start_waiters();
        self.check_query_delay(now);
    }

    /// Returns the actions that have been queued since the last call.
    pub fn take_actions(&mut self) -> Vec<TrackerAction> {
        std::mem::take(&mut self.actions)
    }

    /// Returns the time at which the tracker needs [`TrackerEvent::Timeout`].
    #[must_use]
    pub fn next_deadline(&self) -> Option<Now> {
        let starts = self.starts.values().map(EndpointStart::deadline).min();
        if !self.is_following() {
            return starts;
        }

        let poll = if self.engine.is_connected {
            self.engine.list.deadline()
        } else {
            self.engine
                .scan
                .deadline()
                .filter(|_| self.knows_directories())
        };
        let query_delay = self.query_delay.as_ref().map(|delay| delay.until);
        let containers = self
            .containers
            .values()
            .filter_map(ContainerState::next_deadline);

        containers
            .chain(starts)
            .chain(poll)
            .chain(query_delay)
            .min()
    }

    /// Returns whether the tracker knows no container and no endpoint.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.containers.is_empty() && self.starts.is_empty() && self.multicast_routes.is_empty()
    }

    fn is_following(&self) -> bool {
        self.config.follows_engine && !self.is_stopping
    }

    /// Applies a change to one container's state, and then advances its update. The state is
    /// created if necessary, and dropped if nothing is left in it.
    fn change(
        &mut self,
        now: Now,
        id: &ContainerId,
        apply: impl FnOnce(&mut ContainerState, &mut TrackerContext<'_>),
    ) {
        let is_following = self.is_following();
        let container = self
            .containers
            .entry(id.clone())
            .or_insert_with(|| ContainerState::new(id.clone(), None));

        let mut context = TrackerContext {
            now,
            unix_seconds: (self.config.epoch + now).as_secs(),
            engine: &mut self.engine,
            actions: &mut self.actions,
        };

        apply(container, &mut context);
        if is_following {
            container.advance(&mut context);
        }

        if container.is_vacant() {
            self.containers.remove(id);
        }
    }

    fn ids_where(
        &self,
        is_wanted: impl Fn(&ContainerId, &ContainerState) -> bool,
    ) -> Vec<ContainerId> {
        self.containers
            .iter()
            .filter(|(id, container)| is_wanted(id, container))
            .map(|(id, _)| id.clone())
            .collect()
    }

    fn on_connected(&mut self, now: Now, running: &BTreeSet<ContainerId>) {
        self.engine.on_connected(now);

        for id in self.ids_where(|id, container| container.is_running() && !running.contains(id)) {
            self.change(now, &id, |container, context| {
                container.on_change(ContainerChange::Died, context);
            });
        }

        let is_first_list = self
            .query_delay
            .as_ref()
            .is_some_and(|delay| !delay.is_listed);
        for id in running {
            self.change(now, id, |container, _| {
                container.blocks_queries |= is_first_list;
                container.on_found_running();
            });
        }

        if let Some(delay) = &mut self.query_delay {
            delay.is_listed = true;
        }
    }

    /// Inspects the containers whose state differs from the engine's list. The list is not applied
    /// directly, because it may already be outdated.
    fn on_listed(&mut self, now: Now, list: Option<ContainerList>) {
        self.engine.on_listed(now);
        let Some(list) = list else {
            return;
        };

        let mut outdated = self.ids_where(|id, container| {
            !list.running.contains(id) && (container.is_running() || !list.stopped.contains(id))
        });

        let inspects_all = std::mem::take(&mut self.engine.has_unidentified_start);
        for id in list.running {
            let is_known = self
                .containers
                .get(&id)
                .is_some_and(ContainerState::is_running);
            if inspects_all || !is_known {
                outdated.push(id);
            }
        }

        for id in outdated {
            self.change(now, &id, |container, _| container.inspect());
        }
    }

    fn on_scanned(&mut self, now: Now, running: &[ContainerId]) {
        self.engine.on_scanned(now);

        for id in running {
            self.change(now, id, |container, _| container.on_found_running());
        }

        // The engine is restarting its containers, and its API answers as soon as that is done, so
        // try to connect.
        if !running.is_empty() {
            self.actions.push(TrackerAction::ConnectNow);
        }
    }

    fn knows_directories(&self) -> bool {
        self.containers
            .values()
            .any(|container| directory_of(container).is_some())
    }

    fn on_join(&mut self, now: Now, call: CallId, mut request: JoinRequest) {
        self.on_endpoint_left(now, &request.endpoint);

        let has_route = self
            .multicast_routes
            .values()
            .any(|path| *path == request.namespace_path);
        request.wants_multicast_route &= !has_route;
        if request.wants_multicast_route {
            self.multicast_routes
                .insert(request.endpoint.clone(), request.namespace_path.clone());
        }

        let data_roots = self
            .config
            .follows_engine
            .then_some(&self.engine.data_roots);
        let start = EndpointStart::join(now, call, &request, data_roots, &mut self.actions);
        self.starts.insert(request.endpoint, start);
    }

    fn on_address_request(&mut self, now: Now, call: CallId, request: AddressRequest) {
        self.on_endpoint_left(now, &request.endpoint);

        let endpoint = request.endpoint.clone();
        let start =
            EndpointStart::request_address(now, call, request, &self.engine, &mut self.actions);
        self.starts.insert(endpoint, start);
    }

    fn on_info_call(&mut self, now: Now, call: CallId, endpoint: EndpointId) {
        match self.starts.get_mut(&endpoint) {
            Some(start) => start.on_info_call(call, &mut self.actions),
            None => {
                let start = EndpointStart::revisit(now, call, endpoint.clone(), &mut self.actions);
                self.starts.insert(endpoint, start);
            }
        }
    }

    fn on_endpoint_left(&mut self, now: Now, endpoint: &EndpointId) {
        self.multicast_routes.remove(endpoint);

        if let Some(mut start) = self.starts.remove(endpoint) {
            start.abort(StartRefusal::Abandoned, &mut self.actions);
        }

        for id in self.ids_where(|_, container| container.has_endpoint(endpoint)) {
            self.change(now, &id, |container, _| {
                container.on_endpoint_left(now, endpoint)
            });
        }
    }

    fn on_start_outcome(&mut self, now: Now, endpoint: &EndpointId, outcome: StartOutcome) {
        // Schedule an update for each of these containers. Each is about to get a DNS server, which
        // the update removes again if the container never runs.
        if let StartOutcome::Starting(containers) = &outcome {
            for starting in containers {
                self.change(now, &starting.id, |container, _| {
                    container.expect_event(now)
                });
            }
        }

        let identified = match &outcome {
            StartOutcome::Identified(container) => {
                self.engine.note_directory(container.directory.as_deref());
                Some(container.id.clone())
            }
            _ => None,
        };

        let Some(start) = self.starts.get_mut(endpoint) else {
            return;
        };

        let known = identified.as_ref().and_then(|id| self.containers.get(id));
        let saved = known.and_then(ContainerState::saved);
        start.on_outcome(outcome, saved, &self.engine, &mut self.actions);

        if !start.is_over() {
            return;
        }

        // Make sure that an update follows even if Docker drops the start event, because the
        // container's first DNS queries wait for it.
        match start.container_id().cloned() {
            Some(id) => self.change(now, &id, |container, _| container.expect_event(now)),
            None => self.engine.has_unidentified_start |= start.is_unidentified(),
        }
    }

    fn on_stopping(&mut self) {
        self.is_stopping = true;

        for container in self.containers.values_mut() {
            container.cancel_update(&mut self.actions);
        }
    }

    fn on_timeout(&mut self, now: Now) {
        for start in self
            .starts
            .values_mut()
            .filter(|start| start.deadline() <= now)
        {
            start.abort(StartRefusal::Abandoned, &mut self.actions);
        }

        if !self.is_following() {
            return;
        }

        let due = self.ids_where(|_, container| {
            container
                .next_deadline()
                .is_some_and(|deadline| deadline <= now)
        });
        for id in due {
            self.change(now, &id, |_, _| {});
        }

        self.poll_engine(now);
    }

    /// Looks for changes that no event has reported: through the API if it answers, and otherwise
    /// in the engine's files.
    fn poll_engine(&mut self, now: Now) {
        if self.engine.is_connected {
            if self.engine.list.begin_if_due(now) {
                self.actions.push(TrackerAction::ListContainers);
            }
            return;
        }

        if self.knows_directories() && self.engine.scan.begin_if_due(now) {
            let directories = self
                .containers
                .iter()
                .filter_map(|(id, container)| Some((id.clone(), directory_of(container)?.clone())))
                .collect();

            self.actions.push(TrackerAction::ScanFiles(directories));
        }
    }

    fn answer_start_waiters(&mut self) {
        if self.start_waiters.is_empty() || self.starts.values().any(EndpointStart::needs_daemon) {
            return;
        }

        for call in self.start_waiters.drain(..) {
            self.actions.push(TrackerAction::Answer {
                call,
                answer: CallAnswer::Done,
            });
        }
    }

    fn check_query_delay(&mut self, now: Now) {
        let Some(delay) = &self.query_delay else {
            return;
        };

        let is_described = delay.is_listed
            && !self
                .containers
                .values()
                .any(|container| container.blocks_queries);
        if is_described || delay.until <= now {
            self.release_queries();
        }
    }

    fn release_queries(&mut self) {
        if self.query_delay.take().is_some() {
            self.actions.push(TrackerAction::ReleaseQueries);
        }
    }
}

fn directory_of(container: &ContainerState) -> Option<&PathBuf> {
    container.saved()?.directory.as_ref()
}
