//! Follows the Docker engine: passes its events to the container tracker, and makes sure that the
//! Docker network `weave` exists.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Notify, oneshot};
use weave_api_types::Notice;
use weave_containers::{ContainerId, TrackerEvent};
use weave_docker_client::events::{self, EngineEvent};
use weave_endpoints::{Record, Runtime};
use weave_node::ContainerLife;
use weave_os::channel::SendOrDiscard as _;
use weave_process::problems;
use weave_types::owner::OwnerId;

use super::{DockerHost, LifecycleHandle};
use crate::network::{self, WeaveNetworkKeeper, WeaveNetworkProblem};
use crate::{DockerError, EngineUrl, availability, placement};

/// Pause between checks whether the engine answers, and has the network `weave`.
const CHECK_INTERVAL: Duration = Duration::from_secs(20);

/// Reader of one engine's events.
pub(crate) struct EngineFollower {
    host: Arc<DockerHost>,
    docker: EngineUrl,
    lifecycle: LifecycleHandle,
    /// Triggers an immediate check of the network `weave`.
    check_now: Notify,
}

impl EngineFollower {
    pub(crate) fn new(
        host: Arc<DockerHost>,
        docker: EngineUrl,
        lifecycle: LifecycleHandle,
    ) -> Self {
        Self {
            host,
            docker,
            lifecycle,
            check_now: Notify::new(),
        }
    }

    /// Runs until it is dropped. `first_check` is notified when the network has been checked for
    /// the first time.
    pub(crate) async fn run(
        self,
        keeper: Option<WeaveNetworkKeeper>,
        first_check: oneshot::Sender<()>,
    ) {
        let host = &self.host;
        let events = events::watch(
            &self.docker,
            &host.connect_now,
            events::FIRST_PAUSE,
            |event| self.on_event(event),
        );

        tokio::join!(events, self.keep_network(keeper, first_check));
    }

    async fn on_event(&self, event: EngineEvent) {
        match event {
            EngineEvent::Connected { running, is_first } => {
                self.on_connected(running, is_first).await
            }
            EngineEvent::Container { id, change } => {
                self.lifecycle.send(TrackerEvent::Container { id, change })
            }
            EngineEvent::NetworkCreated => self.host.networks.list_changed.notify_one(),
            EngineEvent::NetworkRemoved => {
                self.host.networks.list_changed.notify_one();
                self.check_now.notify_one();
            }
            EngineEvent::NetworksPruned => {
                tokio::spawn(placement::restore_networks(self.docker.clone()));
            }
            EngineEvent::Disconnected => {
                availability::set_serving(false);
                self.lifecycle.send(TrackerEvent::EngineDisconnected);
                self.check_now.notify_one();
            }
        }
    }

    async fn on_connected(&self, running: Vec<ContainerId>, first: bool) {
        let ids = running.iter().map(OwnerId::from).collect();
        let running = running.into_iter().collect();

        // The node releases the resources of all containers that are not listed.
        let control = self.host.endpoints.control();
        if let Err(error) = control.tell(ContainerLife::Running { ids, first }).await {
            tracing::debug!(%error, "cannot tell the node which containers run");
        }

        availability::set_serving(true);
        control.host.policy().preload();

        self.lifecycle
            .send(TrackerEvent::EngineConnected { running });
        self.host.networks.list_changed.notify_one();
        self.check_now.notify_one();
    }

    /// Periodically checks the engine and its network `weave`. This also detects a hanging engine:
    /// an idle event stream looks normal, but a request runs into its time limit.
    async fn keep_network(
        &self,
        mut keeper: Option<WeaveNetworkKeeper>,
        first_check: oneshot::Sender<()>,
    ) {
        let mut outcome = self.check(keeper.as_mut()).await;
        if outcome.is_err() {
            self.lifecycle.send(TrackerEvent::EngineAbsent);
        }

        first_check.send_or_discard(());

        loop {
            self.report_engine(outcome).await;

            tokio::select! {
                () = self.check_now.notified() => {}
                () = tokio::time::sleep(CHECK_INTERVAL) => {}
            }
            outcome = self.check(keeper.as_mut()).await;
        }
    }

    /// Tells `doctor` that the engine doesn't answer. A stopped engine is a fault only while
    /// containers of it are attached, as with `live-restore`.
    async fn report_engine(&self, outcome: Result<(), DockerError>) {
        const SUBJECT: &str =
            "cannot ask Docker about its containers, which keep their last known names and rules";

        let is_of_docker = |record: &Record| {
            (record.runtime == Runtime::Plugin || record.runtime.follows_docker())
                && !record.port.is_empty()
        };

        match outcome {
            Err(DockerError::Unreachable(_))
                if self.host.endpoints.records(is_of_docker).await.is_empty() =>
            {
                problems::end_failure(SUBJECT)
            }
            outcome => problems::record_failure(SUBJECT, outcome),
        }
    }

    /// Checks that the engine answers, and brings the network up to date if so.
    async fn check(&self, keeper: Option<&mut WeaveNetworkKeeper>) -> Result<(), DockerError> {
        network::check(&self.docker).await?;

        if let Some(keeper) = keeper {
            report(keeper.reconcile().await);
        }

        Ok(())
    }
}

fn report(outcome: Result<(), WeaveNetworkProblem>) {
    match outcome {
        Ok(()) => drop(problems::set_notice(network::NAME, None)),
        Err(WeaveNetworkProblem::Docker(DockerError::Unreachable(error))) => {
            tracing::debug!(%error, "Docker is unreachable")
        }
        Err(problem) => {
            let notice = Notice::DockerNetwork(problem.to_string());
            if problems::set_notice(network::NAME, Some(notice)) {
                tracing::warn!(error = %problem, "Docker's network does not match the options");
            }
        }
    }
}
