//! Follows Docker's events, and keeps the interfaces of its containers up to date (control.md 4.3, 4.7, 4.9): those of
//! the network plugin, those for which a container waits in `/w/w`, and those that `weave attach` has asked for.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::sync::{Mutex, Notify, Semaphore, watch};
use weave_api_types::Notice;
use weave_endpoints::{Endpoints, Error, Record, Request, Runtime, Slot, Wanted, qualify};
use weave_linux::container::{Container, may_configure_network, may_use_raw_sockets};
use weave_linux::omissions::Function;
use weave_linux::{NetError, Netns, container_guard, own_address, plugin_pair};
use weave_names::containers::{self, Asker};
use weave_node::{ContainerLife, RequestError};

use crate::events::{self, ContainerEvent};
use crate::inspect::{DockerContainer, NetworkEndpoint};
use crate::known::Known;
use crate::lookup::{self, ContainerState};
use crate::options::ProxyOptions;
use crate::plugin::container_dns::RESOLVER;
use crate::plugin::finishing::Finisher;
use crate::plugin::gateway_bridge;
use crate::plugin::network::{self, Keeper, Problem};
use crate::proxy::rules::{WeaveCidr, WeaveCidrError};
use crate::service::Settings;
use crate::tracker::{Tracker, Turn};
use crate::{DockerError, availability, internals};

/// Maximum number of containers that are inspected at the same time.
const MAX_CONCURRENT: usize = 16;
/// Time that a turn may go on after a further event: it may wait for an address for a container that has ended.
const OVERTIME: Duration = Duration::from_secs(1);
/// First and longest delay before containers are tried again.
const FIRST_DELAY: Duration = Duration::from_secs(2);
const MAX_DELAY: Duration = Duration::from_secs(60);
/// Pause between checks whether the engine answers, and has the network `weave`.
const PING_INTERVAL: Duration = Duration::from_secs(20);
/// Time for which DNS queries wait after a start until Docker has described its containers.
const DESCRIPTION_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval at which the engine's files are checked while its API is silent.
const FILE_INTERVAL: Duration = Duration::from_millis(200);

const BANDWIDTH_LIMIT: Function = Function {
    effect: "the bandwidth is not limited",
    advice: "correct the label, and create the container again",
};
const ALLOWED_SOURCES: Function = Function {
    effect: "packets from additional source addresses are dropped",
    ..BANDWIDTH_LIMIT
};

/// Watcher of one Docker engine.
pub(crate) struct Watcher {
    endpoints: Endpoints,
    /// Address of the engine.
    docker: String,
    proxy: ProxyOptions,
    pub(crate) tracker: Tracker,
    finisher: Arc<Finisher>,
    /// Keeper of the Docker network `weave`; `None` if that is not to be created.
    network: Option<Mutex<Keeper>>,
    network_removed: Notify,
    known: Arc<Known>,
    /// Whether the engine sends events.
    is_connected: watch::Sender<bool>,
    /// Whether [`internals::verify`] has succeeded since the engine has connected.
    is_verified: AtomicBool,
    permits: Semaphore,
    /// Containers to try again.
    failed: Mutex<BTreeSet<String>>,
    /// Containers that have had rules, and have lost their last weave interface.
    cut_off: Mutex<BTreeSet<String>>,
    /// Main processes of the containers that could delete the table for their own address.
    net_admins: Mutex<BTreeMap<String, u32>>,
    /// Containers that run.
    running: Mutex<BTreeSet<String>>,
    /// Containers of Docker's first list that WeaveDNS does not know yet; `None` before that list.
    undescribed: watch::Sender<Option<BTreeSet<String>>>,
}

/// Reason why a container's interfaces are not up to date.
#[derive(Debug, thiserror::Error)]
enum UpdateError {
    #[error(transparent)]
    Interface(#[from] Error),
    #[error(transparent)]
    Word(#[from] WeaveCidrError),
}

impl Watcher {
    pub(crate) fn new(
        endpoints: Endpoints,
        settings: &Settings,
        finisher: Arc<Finisher>,
        driver: String,
    ) -> Self {
        let network = match endpoints.settings().default_subnet {
            Some(subnet) if !driver.is_empty() => {
                let run_dir = settings.paths.run_dir.clone();
                Some(Keeper::new(settings.api.clone(), driver, subnet, run_dir))
            }
            _ => None,
        };
        Self {
            known: Arc::clone(&finisher.containers),
            is_connected: watch::Sender::default(),
            endpoints,
            docker: settings.api.clone(),
            proxy: settings.proxy.clone(),
            tracker: Tracker::default(),
            finisher,
            net_admins: Mutex::default(),
            network: network.map(Mutex::new),
            network_removed: Notify::new(),
            is_verified: AtomicBool::new(false),
            permits: Semaphore::new(MAX_CONCURRENT),
            failed: Mutex::default(),
            cut_off: Mutex::default(),
            running: Mutex::default(),
            undescribed: watch::Sender::default(),
        }
    }

    /// Follows the engine. Never returns.
    pub(crate) async fn run(self: Arc<Self>) {
        let turns = async {
            loop {
                tokio::spawn(self.clone().take_turn(self.tracker.next().await));
            }
        };
        let retries = async {
            let mut delay = FIRST_DELAY;
            loop {
                tokio::time::sleep(delay).await;
                let failed = std::mem::take(&mut *self.failed.lock().await);
                for id in &failed {
                    self.tracker.ask(id);
                }
                // Docker has no event for `weave detach`.
                for id in self.cut_off.lock().await.iter() {
                    self.tracker.ask(id);
                }
                self.find_flushed().await;
                for id in self.known.signalled_long_ago().await {
                    self.ask_if_running(&id).await;
                }
                delay = if failed.is_empty() {
                    FIRST_DELAY
                } else {
                    (delay * 3 / 2).min(MAX_DELAY)
                };
            }
        };
        let on_event = |event| self.clone().on_event(event);
        let needed = &self.tracker.events_needed;
        let events = events::watch(&self.docker, needed, events::FIRST_PAUSE, on_event);
        // A silent stream of events does not show that Docker hangs, but the time limit of a request does.
        let pings = async {
            loop {
                let _ = tokio::time::timeout(PING_INTERVAL, self.network_removed.notified()).await;
                self.ensure_network().await;
            }
        };
        tokio::join!(
            events,
            turns,
            retries,
            pings,
            self.release_queries(),
            self.follow_files()
        );
    }

    /// Gives a turn to the containers that have run `nft flush ruleset`, and so have lost their outbound traffic.
    async fn find_flushed(&self) {
        let all = self.net_admins.lock().await.clone();
        for (id, pid) in all {
            if let Ok(ns) = Netns::of_pid(pid)
                && !own_address::has_table(&ns).await
            {
                self.net_admins.lock().await.remove(&id);
                self.tracker.ask(&id);
            }
        }
    }

    /// Finds the containers that the engine starts before its API answers. Never returns.
    async fn follow_files(&self) {
        let mut is_connected = self.is_connected.subscribe();
        let mut seen = BTreeMap::new();
        loop {
            tokio::time::sleep(FILE_INTERVAL).await;
            // Only the API makes containers known.
            if *is_connected.borrow_and_update() || self.known.ids().await.is_empty() {
                // The sender lives as long as `self`.
                let _ = is_connected.changed().await;
                continue;
            }
            let times = self.known.write_times().await;
            for (id, time) in &times {
                if seen.get(id) != Some(time) && self.known.read_running(id).await.is_some() {
                    self.running.lock().await.insert(id.clone());
                    self.tracker.ask(id);
                    self.tracker.events_needed.notify_one();
                }
            }
            seen = times;
        }
    }

    /// Describes a container; `None` if it does not exist.
    async fn find(&self, id: &str) -> Result<Option<DockerContainer>, NetError> {
        let is_connected = *self.is_connected.borrow();
        if !is_connected && let Some(found) = self.known.read_running(id).await {
            return Ok(Some(found));
        }
        let _permit = self.permits.acquire().await;
        lookup::find_at(&self.docker, id).await
    }

    async fn ask_if_running(&self, id: &str) {
        if self.running.lock().await.contains(id) {
            self.tracker.ask(id);
        }
    }

    /// Forgets the containers that were removed while no events arrived.
    async fn forget_removed(&self) -> Result<(), DockerError> {
        let known = self.known.ids().await;
        let all = lookup::list(&self.docker, lookup::Selection::All).await?;
        self.endpoints.docker_has(&all).await;
        for id in known {
            if !all.contains(&id) {
                self.known.forget(&id).await;
            }
        }
        Ok(())
    }

    /// Lets WeaveDNS answer once it knows the running containers, or Docker turns out to be away.
    async fn release_queries(&self) {
        let described = async {
            if network::check(&self.docker).await.is_ok() {
                let mut undescribed = self.undescribed.subscribe();
                let _ = undescribed
                    .wait_for(|ids| ids.as_ref().is_some_and(BTreeSet::is_empty))
                    .await;
            }
        };
        let _ = tokio::time::timeout(DESCRIPTION_TIMEOUT, described).await;
        self.endpoints.control().node.zone().write().awaits_docker = false;
    }

    async fn on_event(self: Arc<Self>, event: ContainerEvent) {
        let life = match event {
            ContainerEvent::Changed(id) => return self.tracker.ask(&id),
            ContainerEvent::Rewired(id) | ContainerEvent::Health(id) => {
                return self.ask_if_running(&id).await;
            }
            ContainerEvent::Signalled(id, signal) => {
                // The event may come after that of the container's end.
                let is_running = self.running.lock().await.contains(&id);
                if is_running {
                    self.known.on_signal(&id, signal).await;
                }
                return;
            }
            ContainerEvent::Disconnected => {
                self.is_connected.send_replace(false);
                self.is_verified.store(false, Ordering::Relaxed);
                availability::set_serving(false);
                return self.finisher.on_engine_stopped().await;
            }
            ContainerEvent::NetworkCreated => return self.finisher.networks.list_changed.notify_one(),
            ContainerEvent::NetworkRemoved => {
                self.finisher.networks.list_changed.notify_one();
                return self.network_removed.notify_one();
            }
            ContainerEvent::ContainerLife(life) => life,
        };
        self.follow_running(&life).await;
        // The allocator is told first, so that it treats a started container as alive. Only a stopping daemon refuses.
        let _ = self.endpoints.control().tell(life.clone()).await;
        match life {
            ContainerLife::Started(id) => self.tracker.ask_after_start(&id),
            ContainerLife::Died(id) => self.tracker.ask_if_busy(&id),
            ContainerLife::Destroyed(id) => {
                self.tracker.ask_if_busy(&id);
                self.known.forget(&id).await;
                tokio::spawn(async move { self.endpoints.lock(&id).await.forget().await });
            }
            ContainerLife::Running { ids, first } => {
                self.is_connected.send_replace(true);
                availability::set_serving(true);
                self.endpoints.control().host.policy().preload();
                if first {
                    self.undescribed.send_replace(Some(ids.iter().cloned().collect()));
                }
                for id in &ids {
                    self.tracker.ask(id);
                }
                tokio::spawn(async move {
                    self.ensure_network().await;
                    if let Err(error) = self.forget_removed().await {
                        tracing::info!(%error, "cannot list the containers");
                    }
                });
            }
        }
    }

    /// Updates the list of running containers, and tells WeaveDNS of those that have ended.
    async fn follow_running(&self, life: &ContainerLife) {
        let mut running = self.running.lock().await;
        let ended = match life {
            ContainerLife::Started(id) => return running.extend([id.clone()]),
            ContainerLife::Died(id) | ContainerLife::Destroyed(id) => BTreeSet::from_iter(running.take(id)),
            ContainerLife::Running { ids, .. } => {
                &std::mem::replace(&mut *running, ids.iter().cloned().collect()) - &running
            }
        };
        for id in &ended {
            self.on_end(id).await;
        }
    }

    /// Forgets what belongs to one run of a container.
    async fn on_end(&self, id: &str) {
        self.set_client(id, None);
        self.net_admins.lock().await.remove(id);
        self.cut_off.lock().await.remove(id);
        crate::notices::set(&sandbox_key(id), None);
        self.finisher.dns.leave(&sandbox_key(id)).await;
    }

    fn set_client(&self, id: &str, client: Option<containers::Container>) {
        let zone = self.endpoints.control().node.zone();
        zone.write().containers.set(&client_key(id), client);
        self.undescribed.send_modify(|ids| {
            if let Some(ids) = ids {
                ids.remove(id);
            }
        });
    }

    /// Checks that the engine answers, and brings the Docker network `weave` up to date if so.
    pub(crate) async fn ensure_network(&self) {
        if network::check(&self.docker).await.is_err() {
            return;
        }
        let Some(keeper) = &self.network else {
            return;
        };
        let mut keeper = keeper.lock().await;
        match keeper.reconcile().await {
            Ok(()) => crate::notices::set(network::NAME, None),
            Err(Problem::Docker(DockerError::Unreachable(error))) => tracing::debug!(
                %error,
                "Docker is unreachable"
            ),
            Err(problem) => {
                let notice = Notice::DockerNetwork(problem.to_string());
                if !crate::notices::all().contains(&notice) {
                    tracing::warn!(error = %problem, "Docker's network does not match the options");
                }
                crate::notices::set(network::NAME, Some(notice));
            }
        }
    }

    #[tracing::instrument(name = "turn", skip_all, fields(container = %turn.id))]
    async fn take_turn(self: Arc<Self>, turn: Turn) {
        let id = &turn.id;
        let mut waiting = None;
        let overtime = async {
            turn.outdated().await;
            tokio::time::sleep(OVERTIME).await;
        };
        let failure = tokio::select! {
            updated = self.update(&turn, &mut waiting) => updated.err(),
            () = overtime => return,
        };
        crate::notices::set(id, None);
        let Some(failure) = failure else {
            return turn.finish(None);
        };
        let is_cancelled = matches!(&failure, UpdateError::Interface(error) if error.is_cancelled());
        let is_interrupted =
            is_cancelled || matches!(&failure, UpdateError::Interface(error) if error.is_stopping());
        match (lookup::container_state(&self.docker, id).await, waiting) {
            // The container has ended, which explains the failure.
            (ContainerState::Stopped | ContainerState::Missing, _) => return turn.finish(None),
            (ContainerState::Running(pid), Some(waiting)) if pid != waiting => return turn.finish(None),
            (ContainerState::Running(pid), Some(_)) if turn.is_start && !is_interrupted => {
                tracing::warn!(error = %failure, container = %id, "cannot attach container");
                self.kill(id, pid, turn.has_clients).await;
            }
            // The end of its previous run was reported late, and has cancelled the request.
            (ContainerState::Running(_), _) if is_cancelled => return,
            _ => {
                // Docker describes no container during a slow start, or its own shutdown.
                let text = if let UpdateError::Interface(Error::Net(NetError::NoDocker { reason, .. })) =
                    &failure
                {
                    tracing::info!(container = %id, "Docker has not described a container; asking again later");
                    format!("cannot inspect container {id:.12}, which may still be starting: {reason}")
                } else {
                    tracing::warn!(error = %failure, container = %id, "cannot attach container, trying again later");
                    format!("cannot attach container {id:.12}: {failure}")
                };
                crate::notices::set(id, Some(Notice::NotAttached(text)));
                self.failed.lock().await.insert(id.clone());
            }
        }
        turn.finish(Some(failure.to_string()));
    }

    /// Kills a container that waits for an interface in vain. If a client is waiting for the result, Docker must not
    /// restart the container automatically; otherwise it may.
    async fn kill(&self, id: &str, pid: u32, has_clients: bool) {
        let killed = if has_clients {
            lookup::kill(&self.docker, id).await
        } else {
            // `kill_if` opens the process before it asks Docker, so it never kills another process that reuses the PID.
            let is_same =
                || async { lookup::container_state(&self.docker, id).await == ContainerState::Running(pid) };
            let killed = weave_linux::process::kill::kill_if(pid, is_same).await;
            killed.map_err(|e| NetError::kernel("kill the container's first process", e))
        };
        if let Err(error) = killed {
            tracing::warn!(%error, container = id, "cannot kill container");
        }
    }

    /// Brings the interfaces of a container up to date. Sets `waiting` to its main process if that waits in `/w/w`.
    async fn update(&self, turn: &Turn, waiting: &mut Option<u32>) -> Result<(), UpdateError> {
        let id = &turn.id;
        let control = self.endpoints.control();
        let found = self.find(id).await.map_err(Error::from)?;
        let gateway_port = format!("gwbridge:{id}");
        crate::notices::set(&gateway_port, None);
        let label = sandbox_key(id);
        match &found {
            Some(found) if found.running => self.known.update(found).await,
            Some(_) => {}
            None => self.known.forget(id).await,
        }
        // An earlier turn may have added addresses and names after the container's end was reported.
        let life = match &found {
            Some(found) if found.running => ContainerLife::Started(id.clone()),
            _ => ContainerLife::Died(id.clone()),
        };
        let destroyed = found.is_none().then(|| ContainerLife::Destroyed(id.clone()));
        for life in [life].into_iter().chain(destroyed) {
            control.tell(life).await.map_err(Error::from)?;
        }
        let Some(found) = found.filter(|found| found.running) else {
            self.on_end(id).await;
            return Ok(());
        };
        let ports = Vec::from_iter(found.endpoints.iter().map(|one| plugin_pair::port(&one.id)));
        let has_port = |record: &Record| ports.contains(&record.port);
        let ours = self.endpoints.records(has_port).await;
        let ours = Vec::from_iter(ours.into_iter().map(|record| record.port));
        let is_ours = |one: &NetworkEndpoint| ours.contains(&plugin_pair::port(&one.id));
        self.set_client(id, Some(found.as_client(is_ours)));
        let is_sandbox = found.labels.contains_key(weave_policy::sandbox::LABEL);
        let is_sandbox_without_plugin = is_sandbox && ours.is_empty();
        let opened = match found.open(id) {
            Err(error @ (NetError::Died(_) | NetError::NotRunning(_) | NetError::OtherHost { .. })) => {
                tracing::debug!(%error, "skipping container");
                return Ok(());
            }
            opened => opened.map_err(Error::from)?,
        };
        let is_cut_off = ours.is_empty() && self.follow_cut_off(&found, &opened).await?;
        let is_restricted = is_cut_off || is_sandbox && !ours.is_empty();
        self.known.set_restricted(&found, is_restricted).await;
        if is_cut_off {
            self.cut_off.lock().await.insert(id.clone());
        } else {
            self.cut_off.lock().await.remove(id);
        }
        let mut notice = rules_notice(&found, !ours.is_empty(), is_cut_off);
        for endpoint in found.endpoints.iter().filter(|one| !is_cut_off && !is_ours(one)) {
            if self.has_lost_interface(endpoint).await {
                notice = Some(Notice::InterfaceLost(found.name.clone()));
            }
        }
        crate::notices::set(&label, notice);
        let requested = || found.requested_addresses(self.proxy.default_ipalloc);
        let requested = found.waits_for_weave().then(requested).transpose();
        if let Err(why) = &requested {
            tracing::info!(reason = %why, "not attaching container");
        }
        let requested = requested.unwrap_or_default();
        *waiting = if requested.is_some() { found.pid } else { None };
        let mut result = self.update_own(&found, &opened, requested).await;
        // Any network of Docker would point the sandbox at Docker's DNS server, which it must not reach.
        if is_sandbox_without_plugin && let Some(record) = self.endpoints.lock(id).await.record() {
            self.finisher.dns.leave_except(&label, Some(opened.ns.id())).await;
            self.serve_dns(&label, &record.port, &found, &opened).await;
        }
        // Each container gets another turn when the API begins to answer.
        let may_finish = *self.is_connected.borrow() && !ours.is_empty();
        if may_finish {
            result = result.and(self.finish(&found, &opened).await);
        }
        for (endpoint, port) in found.endpoints.iter().zip(&ports) {
            let slot = self.endpoints.lock(port).await;
            if slot.record().is_some() {
                self.serve_dns(&endpoint.id, port, &found, &opened).await;
                let described = self.describe(slot, &found, &opened, endpoint).await;
                control.node.zone().write().containers.mark_described(port);
                result = result.and(described.map_err(UpdateError::from));
            }
        }
        // An exit explains any failure, and Docker reports it only after a while.
        let has_exited = || matches!(found.open(id), Err(NetError::Died(_)));
        if may_finish
            && let Err(error) =
                gateway_bridge::confine(self.endpoints.netlink(), &self.docker, &found.id, &opened.ns).await
            && !has_exited()
        {
            tracing::warn!(%error, "cannot confine a container on docker_gwbridge, trying again later");
            // Neither a silent engine nor the end of the container closes the port.
            if error.errno().is_some_and(|errno| errno != libc::ENODEV) {
                let text = format!("container {id:.12} has no outbound traffic or published ports: {error}");
                crate::notices::set(&gateway_port, Some(Notice::NotAttached(text)));
            }
            self.failed.lock().await.insert(id.clone());
        }
        if result.is_err() && has_exited() {
            return Ok(());
        }
        if may_finish && let Some(port) = ours.first() {
            self.verify_engine(&found, port).await;
        }
        result
    }

    /// Returns whether an endpoint is on a weave network, and its port is gone.
    async fn has_lost_interface(&self, endpoint: &NetworkEndpoint) -> bool {
        // An endpoint has no ID until Docker has created it.
        if endpoint.id.is_empty() || !self.finisher.networks.contains(&endpoint.network_id) {
            return false;
        }
        let port = plugin_pair::port(&endpoint.id);
        matches!(self.endpoints.netlink().find_link(&port).await, Ok(None))
    }

    async fn verify_engine(&self, found: &DockerContainer, port: &str) {
        let verified = if self.is_verified.load(Ordering::Relaxed) {
            Ok(())
        } else {
            internals::verify(&self.known, &self.docker, found).await
        };
        self.is_verified.fetch_or(verified.is_ok(), Ordering::Relaxed);
        internals::EARLY_RULES.record(port, verified);
    }

    async fn serve_dns(&self, endpoint: &str, port: &str, found: &DockerContainer, opened: &Container) {
        let asker = Asker::container(&client_key(&found.id));
        let served = self.finisher.dns.serve(endpoint, opened.ns.clone(), asker).await;
        let on_host = self.endpoints.control().dns_address();
        let asks_host = on_host.is_some_and(|server| found.dns.contains(&server.ip().to_string()));
        RESOLVER.record(port, if asks_host { Ok(()) } else { served });
    }

    async fn finish(&self, found: &DockerContainer, opened: &Container) -> Result<(), UpdateError> {
        let own = self
            .finisher
            .update(found, &opened.ns)
            .await
            .map_err(Error::from)?;
        if own.is_some()
            && let Some(pid) = found.pid.filter(|pid| may_configure_network(*pid))
        {
            self.net_admins.lock().await.insert(found.id.clone(), pid);
        }
        Ok(())
    }

    /// Returns whether a container without an interface of the plugin is cut off, because it has had rules.
    async fn follow_cut_off(&self, found: &DockerContainer, opened: &Container) -> Result<bool, Error> {
        // Docker doesn't call weave when it starts a container that is only on other networks.
        if self.known.inherits_restriction(found).await
            && !found.waits_for_weave()
            && self.endpoints.lock(&found.id).await.record().is_none()
        {
            container_guard::Guard::CLOSED.create(&opened.ns).await?;
        }
        if !container_guard::is_left_behind(self.endpoints.netlink(), &opened.ns).await? {
            return Ok(false);
        }
        let is_sandbox = found.labels.contains_key(weave_policy::sandbox::LABEL);
        let has_other_network = found.endpoints.iter().any(|one| one.network != "none");
        // By exiting, the sandbox would get a start on its other networks, without weave.
        if is_sandbox && has_other_network && found.has_restart_policy && !found.waits_for_weave() {
            lookup::disable_restarts(&self.docker, &found.id).await?;
            tracing::warn!(container = %found.name, "a sandbox has left its last weave network, so Docker no longer restarts it");
        }
        Ok(true)
    }

    /// Attaches a container that asks for the addresses `requested`, or that was attached before.
    async fn update_own(
        &self,
        found: &DockerContainer,
        opened: &Container,
        requested: Option<WeaveCidr>,
    ) -> Result<(), UpdateError> {
        let slot = self.endpoints.lock(&found.id).await;
        let has_port = slot.port().await.map_err(Error::from)?.is_some();
        let is_kept =
            |earlier: &Record| earlier.runtime == Runtime::Docker || has_port && requested.is_none();
        let earlier = slot.record().filter(is_kept);
        if requested.is_none() && earlier.is_none() {
            return Ok(());
        }
        let mut record = found.record(opened).await?;
        match earlier {
            Some(earlier) => record.options = earlier.options,
            None => record.runtime = Runtime::Proxy,
        }
        if record.options.bandwidth.is_none() {
            record.container.limits = found.bandwidth().map_err(Error::from)?;
        }
        record.container.sources = found.sources().map_err(Error::from)?;
        let words = requested.as_ref().map_or(Ok(Vec::new()), WeaveCidr::requests)?;
        let for_word = |position: usize, error: Error| match words.get(position) {
            Some((word, _)) if !error.is_stopping() && !error.is_cancelled() => {
                UpdateError::Word(WeaveCidrError {
                    word: (*word).to_owned(),
                    reason: error.to_string(),
                })
            }
            _ => error.into(),
        };
        for (position, (_, wanted)) in words.iter().enumerate() {
            if let Wanted::Exact(address) = wanted
                && found.inherits_addresses()
            {
                let checked = self.endpoints.check_unused(&found.id, address.ip()).await;
                checked.map_err(|error| for_word(position, error))?;
            }
        }
        if requested.is_some() {
            record.options.multicast_route |= self.proxy.multicast_route;
            record.options.rewrite_hosts |= self.proxy.rewrite_hosts;
            record.options.dns |= self.proxy.dns && found.wants_dns();
        }
        let request = Request {
            wanted: words.iter().map(|(_, wanted)| wanted.clone()).collect(),
            is_from_image: found.inherits_addresses(),
            // Scripts for Weave Net start containers before the other hosts are up.
            timeout: None,
            ..record.into()
        };
        match slot.attach(request).await {
            Err(Error::Address { position, source }) => Err(for_word(position, *source)),
            attached => {
                attached?.log();
                Ok(())
            }
        }
    }

    fn is_on_named_network(&self, endpoint: &NetworkEndpoint) -> bool {
        let networks = self.endpoints.control().node.networks();
        let address = endpoint.address.as_deref().unwrap_or_default();
        address
            .parse()
            .is_ok_and(|address| networks.at(address).is_some())
    }

    /// Completes the record of an interface of the plugin, which Docker has not told whose it is.
    async fn describe(
        &self,
        slot: Slot,
        found: &DockerContainer,
        opened: &Container,
        endpoint: &NetworkEndpoint,
    ) -> Result<(), Error> {
        let mut record = found.record(opened).await?;
        record.runtime = Runtime::Plugin;
        record.options.dns = true;
        // Docker has started the container, so an invalid limit cannot refuse it any more.
        let port = plugin_pair::port(&endpoint.id);
        BANDWIDTH_LIMIT.record(
            &port,
            found.bandwidth().map(|limits| record.container.limits = limits),
        );
        ALLOWED_SOURCES.record(
            &port,
            found.sources().map(|sources| record.container.sources = sources),
        );
        let given = endpoint.given.as_ref().and_then(|given| given.ipv4.as_ref());
        record.container.has_fixed_address = given.is_some_and(|address| !address.is_empty());
        if let Some(domain) = &self.endpoints.settings().domain {
            record.container.dns_names.extend(names(found, endpoint, domain));
            // On the default network, a host name with a domain counts only if that is the local one.
            if let Some(hostname) = &found.hostname
                && self.is_on_named_network(endpoint)
            {
                record.container.dns_names.push(qualify(hostname, domain));
            }
        }
        match slot.attach(record.into()).await {
            // Docker has taken the interface back, and is about to remove it.
            Err(Error::Net(NetError::NotAttached) | Error::Control(RequestError::Stopping)) => Ok(()),
            attached => {
                attached?.log();
                Ok(())
            }
        }
    }
}

/// Returns what `weave doctor` has to say about the rules of a running container.
fn rules_notice(found: &DockerContainer, uses_plugin: bool, is_cut_off: bool) -> Option<Notice> {
    let name = found.name.clone();
    let starts_confined = uses_plugin || found.network_mode == "none" || found.waits_for_weave();
    if is_cut_off {
        Some(Notice::CutOff(name))
    } else if !found.labels.contains_key(weave_policy::sandbox::LABEL) {
        None
    } else if !starts_confined {
        Some(Notice::LabelIgnored(name))
    } else {
        found
            .pid
            .is_some_and(may_use_raw_sockets)
            .then_some(Notice::RawSockets(name))
    }
}

/// Returns the key of a container among the clients of WeaveDNS. The ID alone is that of one of its interfaces.
fn client_key(id: &str) -> String {
    format!("docker:{id}")
}

/// Returns the key of the notice and of the DNS server for a sandbox that does not use the plugin.
fn sandbox_key(id: &str) -> String {
    format!("sandbox:{id}")
}

/// Returns the names of a container on one network in the local domain: its name, its host name and its aliases.
fn names(container: &DockerContainer, endpoint: &NetworkEndpoint, domain: &str) -> BTreeSet<String> {
    let hostname = if container.fqdn().is_none() {
        container.hostname.as_ref()
    } else {
        None
    };
    // Docker makes the short ID the host name and an alias; users did not ask for that name.
    let is_chosen = |name: &&String| !name.is_empty() && container.id.get(..12) != Some(name);
    let aliases = endpoint.aliases.iter().flatten();
    let all = aliases.chain(hostname).chain([&container.name]);
    all.filter(is_chosen).map(|name| qualify(name, domain)).collect()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Docker 26 no longer lists the host name among the aliases.
    #[test]
    fn names_come_from_name_hostname_and_aliases() {
        let id = "db23456789abcdef".repeat(4);
        let container: DockerContainer = serde_json::from_value(json!({
            "Id": id, "Name": "/web", "Config": {"Hostname": "front", "Domainname": ""},
            "NetworkSettings": {"Networks": {"gone": null, "weave": {
                "Aliases": ["db", "a.sub.Weave.local", "db.example.com", &id[..12]], "EndpointID": "e"}}}}))
        .unwrap();
        let expected = [
            "a.sub.Weave.local",
            "db.example.com.weave.local.",
            "db.weave.local.",
            "front.weave.local.",
            "web.weave.local.",
        ];
        assert_eq!(
            Vec::from_iter(names(&container, &container.endpoints[0], "weave.local.")),
            expected
        );
    }
}
