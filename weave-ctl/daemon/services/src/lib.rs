//! Exported, imported and routed ports (`weave service`, docs/reference/services.md).
//!
//! One task owns the list of services, and `Services` is its handle. Each service has further tasks
//! that look up its targets (`targets`) and check their health (`probe`). Without services, no task
//! wakes up.
//!
//! # Design
//!
//! From the results of those tasks, a pure function (`plan`) decides for each address family and
//! protocol whether connections are forwarded by the kernel's NAT or by a proxy in the daemon
//! (`relay`). After each change, `installed` updates the nftables table, and deletes UDP flows to
//! former targets from connection tracking.
#![forbid(unsafe_code)]

mod datagrams;
mod installed;
mod plan;
mod probe;
mod relay;
mod requests;
mod sessions;
mod targets;

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::{mpsc, oneshot, watch};
use weave_api_types::service::ServiceStatus;
use weave_endpoints::Endpoints;
use weave_firewall::service::{ListenSpec, Service, ServiceTarget};
use weave_netlink::NetError;
use weave_node::RequestError;
use weave_node_handle::NodeHandle;
use weave_os::channel::QueueOrDiscard as _;
use weave_policy::explain::ForwardedConnection;
use weave_reconciler::HostHandle;
use weave_store::Store;

use self::installed::{Forwarding, InstalledServices};
use self::targets::{TargetResolver, WatchedService};

/// Interval at which the addresses, routes and settings of the host are read again.
const INTERVAL: Duration = Duration::from_secs(2);
/// Time after startup during which the previous daemon's rules are kept while any target is
/// unresolved. The names of containers on other hosts only arrive once the peers have connected.
const START_GRACE: Duration = Duration::from_secs(20);
/// Maximum time for which a command waits for the first lookup of its targets.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);

type Answer = oneshot::Sender<Result<(), RequestError>>;

/// Change of the services of this host (control.md 7.6).
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ServiceChange {
    /// Adds a service; adding an identical one again is not an error.
    Add(Service),
    /// Replaces the targets of a service.
    Bind(ListenSpec, Vec<ServiceTarget>),
    Remove(ListenSpec),
}

/// Handle of the task that owns the services. Cheap to clone.
#[derive(Clone)]
pub struct Services {
    changes: mpsc::Sender<(ServiceChange, Answer)>,
    status: watch::Receiver<Vec<ServiceStatus>>,
    forwarding: watch::Receiver<Forwarding>,
}

impl Services {
    /// Returns the handle, and the task, which restores the saved services and runs until aborted.
    /// `domain` is the WeaveDNS domain.
    pub fn new(
        node: &NodeHandle,
        host: &HostHandle,
        store: &Arc<Store>,
        endpoints: Endpoints,
        domain: Option<&str>,
        saved: Vec<Service>,
    ) -> (Self, impl Future<Output = ()> + Send + use<>) {
        let (changes, requests) = mpsc::channel(1);
        let worker = ServiceWorker {
            services: Vec::new(),
            resolver: Arc::new(TargetResolver::new(
                node.clone(),
                host.clone(),
                endpoints,
                domain,
            )),
            installed: InstalledServices::new(node, host),
            host: host.clone(),
            store: Arc::clone(store),
            status: watch::Sender::default(),
            grace: None,
        };

        let services = Self {
            changes,
            status: worker.status.subscribe(),
            forwarding: worker.installed.forwarding.subscribe(),
        };
        let task = worker.run(saved, requests);
        (services, task)
    }

    /// Adds, changes or removes a service. The change is in effect and saved when this returns.
    ///
    /// # Errors
    /// If the change is invalid, cannot be applied or saved, or the daemon is stopping.
    pub async fn change(&self, change: ServiceChange) -> Result<(), RequestError> {
        let (answer, result) = oneshot::channel();
        self.changes.send_or_discard((change, answer)).await;
        result.await.unwrap_or(Err(RequestError::Stopping))
    }

    /// Returns where the connections of all services go.
    pub fn forwarded(&self) -> Vec<ForwardedConnection> {
        self.forwarding.borrow().connections()
    }

    /// Returns the state of all services.
    pub fn status(&self) -> Vec<ServiceStatus> {
        self.status.borrow().clone()
    }
}

struct ServiceWorker {
    services: Vec<Arc<WatchedService>>,
    resolver: Arc<TargetResolver>,
    installed: InstalledServices,
    host: HostHandle,
    store: Arc<Store>,
    status: watch::Sender<Vec<ServiceStatus>>,
    /// End of [`START_GRACE`], while the rules of the previous daemon are in place.
    grace: Option<Instant>,
}

impl ServiceWorker {
    async fn run(
        mut self,
        saved: Vec<Service>,
        mut requests: mpsc::Receiver<(ServiceChange, Answer)>,
    ) {
        let mut firewall = self.host.firewall_changes();
        self.services = self.watch(&saved);
        self.grace = self
            .installed
            .adopt()
            .await
            .then(|| Instant::now() + START_GRACE);

        loop {
            #[expect(
                clippy::let_underscore_must_use,
                reason = "the status shows the error, and the next iteration tries again"
            )]
            let _ = self.refresh().await;
            let is_used = !self.services.is_empty();
            tokio::select! {
                request = requests.recv() => match request {
                    Some((change, answer)) => drop(answer.send(self.change(change).await)),
                    None => return,
                },
                Ok(()) = firewall.changed(), if is_used => self.repair().await,
                () = self.resolver.found.notified() => {}
                () = tokio::time::sleep(INTERVAL), if is_used => {}
            }
        }
    }

    /// Returns the running watcher of each unchanged service, and starts the others.
    fn watch(&self, services: &[Service]) -> Vec<Arc<WatchedService>> {
        let running = self.services.iter();
        let running: HashMap<_, _> = running.map(|one| (&one.service.listen, one)).collect();

        let watch = |service: &Service| match running.get(&service.listen) {
            Some(watched) if watched.service == *service => Arc::clone(watched),
            _ => Arc::new(WatchedService::start(
                service.clone(),
                self.resolver.clone(),
            )),
        };
        services.iter().map(watch).collect()
    }

    async fn change(&mut self, change: ServiceChange) -> Result<(), RequestError> {
        let host = self
            .installed
            .read_host()
            .await
            .map_err(RequestError::internal)?;
        let mut list: Vec<_> = self
            .services
            .iter()
            .map(|watched| watched.service.clone())
            .collect();
        requests::apply(&mut list, change, &host, self.host.config().options.port)?;

        let new = self.watch(&list);

        // The old targets serve the clients until the new ones are known.
        let looked_up =
            futures_util::future::join_all(new.iter().map(|watched| watched.first_findings()));
        #[expect(
            clippy::let_underscore_must_use,
            reason = "a slow lookup goes on in the background"
        )]
        let _ = tokio::time::timeout(LOOKUP_TIMEOUT, looked_up).await;

        let old = std::mem::replace(&mut self.services, new);
        self.grace = None;
        let mut done = self.refresh().await.map_err(RequestError::internal);
        if done.is_ok() {
            let saved = self
                .store
                .write(move |store| store.save_services(&list))
                .await;
            done = saved.map_err(|error| RequestError::NotSaved(error.to_string()));
        }

        if done.is_err() {
            self.services = old;
            if let Err(error) = self.refresh().await {
                tracing::warn!(%error, "cannot restore the previous services");
            }
        }

        done
    }

    async fn repair(&mut self) {
        if self.installed.forget_if_changed().await {
            self.grace = None;
            let repaired = self.refresh().await;
            let fault = "the firewall rules of services had been changed";
            self.host.repairs().add("rules", fault, repaired);
        }
    }

    /// Brings kernel, relays and status in line with the services and with what is known about
    /// their targets.
    async fn refresh(&mut self) -> Result<(), NetError> {
        let services: Vec<_> = self
            .services
            .iter()
            .map(|watched| (&watched.service, watched.findings()))
            .collect();
        let is_incomplete = services
            .iter()
            .any(|(_, found)| found.addresses().is_empty());
        self.grace = self
            .grace
            .filter(|end| is_incomplete && Instant::now() < *end);

        let mut plans = self.installed.plan(&services).await?;
        let applied = self.installed.apply(&mut plans, self.grace.is_some()).await;

        let mut status: Vec<ServiceStatus> = plans.into_iter().map(|plan| plan.status).collect();
        for service in &mut status {
            let error = applied.as_ref().err();
            service.errors.extend(error.map(ToString::to_string));
        }

        let before = self.status.send_replace(status.clone());
        let known: HashSet<String> = before.iter().flat_map(ServiceStatus::problems).collect();
        for problem in status.iter().flat_map(ServiceStatus::problems) {
            if !known.contains(&problem) {
                tracing::info!(%problem, "a service has a problem");
            }
        }

        applied
    }
}
