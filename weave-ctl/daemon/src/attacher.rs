//! Attaches Docker containers when they start (control.md 4.3, "Attachment"): containers whose command is held back by
//! weave's entry point `/w/w`, and containers that were attached with `weave attach` before a restart.
//!
//! Each started container has its own task. The number of tasks that work on the host is limited; tasks that wait for
//! an address do not count, so that they cannot block others.

use std::collections::{BTreeSet, HashMap};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tokio::sync::{Notify, Semaphore};
use weave_api::http::addresses::AddressCalls as _;
use weave_api::http::names::NameCalls as _;
use weave_docker::attach_tracker::Clients;
use weave_docker::attach_tracker::{AttachTracker, Outcome};
use weave_docker::attachment::{AttachedAddress, Attachment};
use weave_docker::container::{self, Resolved};
use weave_docker::events::ContainerEvent;
use weave_docker::hosts::Hosts;
use weave_docker::proxy::rules::{self, AddressRequest, WeaveCidr};
use weave_docker::resolver::{self, WeaveDns};
use weave_docker::{ContainerState, DockerContainer, process};
use weave_net::attach::AttachRequest;
use weave_net::container::Container;
use weave_net::{NetError, Netlink, ipv6, ps};
use weave_types::address::{Cidr, IpNetwork, ipv4};

use super::attachments::Attachments;
use super::event::{Event, Events};
use super::handle::Handle;
use super::policy::{self, Description};

/// Maximum number of containers processed at the same time.
const MAX_CONCURRENT: usize = 16;
/// First and longest delay between attempts to attach a container.
const FIRST_DELAY: Duration = Duration::from_secs(2);
const MAX_DELAY: Duration = Duration::from_secs(60);

/// Options for containers that wait in `/w/w`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct AttachOptions {
    /// Attach containers without `WEAVE_CIDR` too.
    pub(crate) default_ipalloc: bool,
    /// Write the addresses into the container's hosts file.
    pub(crate) rewrite_hosts: bool,
    /// Route 224.0.0.0/4 through the weave interface.
    pub(crate) multicast_route: bool,
    /// Register the container's name in WeaveDNS.
    pub(crate) dns: bool,
}

/// Attaches containers. Clones share the same state.
#[derive(Clone)]
pub(crate) struct Attacher {
    context: Arc<AttacherContext>,
    /// Limits the number of containers processed at the same time.
    permits: Arc<Semaphore>,
    /// IPv4 addresses of each container's latest attachment, which are claimed again at its next start.
    last_addresses: Arc<Mutex<HashMap<String, Vec<Cidr>>>>,
}

/// Parts of the daemon that [`Attacher`] uses.
pub(crate) struct AttacherContext {
    /// Containers whose command waits to be attached.
    pub(crate) tracker: AttachTracker,
    /// Docker's API endpoint.
    pub(crate) docker: String,
    /// Netlink socket in the host's network namespace.
    pub(crate) nl: Netlink,
    /// Name of the weave bridge.
    pub(crate) bridge: String,
    /// Access to address allocation and WeaveDNS.
    pub(crate) handle: Handle,
    pub(crate) events: Events,
    /// Containers that were attached with `weave attach`.
    pub(crate) attachments: Attachments,
    /// Options for waiting containers.
    pub(crate) options: AttachOptions,
}

/// Container to attach, with its requested and recorded addresses.
struct Job {
    resolved: Resolved,
    requested: Option<WeaveCidr>,
    recorded: Option<Attachment>,
}

/// Result of an attempt to attach a container.
enum Attempt {
    /// The container has ended or needs no attachment.
    Skipped,
    Attached,
    Failed(Failed),
}

struct Failed {
    why: String,
    /// Main process, if it waits to be attached.
    pid: Option<u32>,
    /// Whether Docker did not answer, in which case it is unknown whether the container needs to be attached.
    docker_unreachable: bool,
}

/// Retry policy.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Mode {
    /// The container has just started: retry only while Docker does not answer or the container's state is unknown.
    Started,
    /// The container was running when the daemon started: retry while it runs.
    AlreadyRunning,
}

impl Attacher {
    #[must_use]
    pub(crate) fn new(context: AttacherContext) -> Self {
        Self {
            context: Arc::new(context),
            permits: Arc::new(Semaphore::new(MAX_CONCURRENT)),
            last_addresses: Arc::default(),
        }
    }

    /// Starts the work for a container event in the background. The event loop must have received the event
    /// first, so that the allocator treats the container as alive.
    pub(crate) fn on_event(&self, event: &ContainerEvent) {
        match event {
            ContainerEvent::Started(id) => self.start_task(id, Mode::Started),
            ContainerEvent::Died(_) => {}
            ContainerEvent::Destroyed(id) => {
                self.last_addresses().remove(id);
                let (attacher, id) = (self.clone(), id.clone());
                tokio::spawn(async move {
                    if let Err(error) = attacher.context.attachments.forget(&id).await {
                        tracing::warn!(
                            "cannot remove container {id} from the record of attached containers: {error}"
                        );
                    }
                });
            }
            ContainerEvent::Running { ids, .. } => {
                for id in ids {
                    self.start_task(id, Mode::AlreadyRunning);
                }
                // Clients of the proxy still wait for these containers, whose start events (and perhaps exits) were
                // missed.
                for id in self.context.tracker.started_with_clients() {
                    self.start_task(&id, Mode::Started);
                }
                tokio::spawn(self.clone().forget_removed());
            }
        }
    }

    /// Attaches containers that were started through the proxy, but whose start event does not arrive. Under load,
    /// Docker drops events that it cannot pass on in time. Never returns.
    pub(crate) async fn recover_lost_starts(&self) {
        loop {
            let id = self.context.tracker.next_overdue_start().await;
            self.report_state(&id).await;
            // The event may have arrived meanwhile.
            if self.context.tracker.started_with_clients().contains(&id) {
                tracing::info!("Attaching container {id} without a start event from Docker");
                self.start_task(&id, Mode::Started);
            }
        }
    }

    /// Forgets containers that were removed while no events were received.
    async fn forget_removed(self) {
        let all = match weave_docker::list_all_at(&self.context.docker).await {
            Ok(all) => all,
            Err(error) => return tracing::info!("cannot list the containers: {error}"),
        };
        let ids: BTreeSet<&str> = all.iter().map(String::as_str).collect();
        self.last_addresses().retain(|id, _| ids.contains(id.as_str()));
        if let Err(error) = self.context.attachments.retain(&ids).await {
            tracing::warn!(
                "cannot remove deleted containers from the record of attached containers: {error}"
            );
        }
    }

    fn start_task(&self, id: &str, mode: Mode) {
        if let Some(wake) = self.context.tracker.begin(id) {
            tokio::spawn(self.clone().run(id.to_owned(), wake, mode));
        }
    }

    /// Attaches a container, and again for each start that is reported meanwhile.
    async fn run(self, id: String, wake: Arc<Notify>, mut mode: Mode) {
        let mut clients = self.context.tracker.take_clients(&id);
        loop {
            match self.attach(&id, &clients, &wake, mode).await {
                Some(outcome) => {
                    if !self.context.tracker.end(&id, clients, &outcome) {
                        return;
                    }
                    clients = self.context.tracker.take_clients(&id);
                }
                // Clients that have waited so far wait for the new start.
                None => clients.extend(self.context.tracker.take_clients(&id)),
            }
            mode = Mode::Started;
        }
    }

    /// Tries to attach a container until that succeeds or is impossible. Kills a container that has just started and
    /// waits in `/w/w`, but cannot be attached. Returns `None` if the container was started again during a delay.
    async fn attach(&self, id: &str, clients: &Clients, wake: &Notify, mode: Mode) -> Option<Outcome> {
        let mut delay = FIRST_DELAY;
        loop {
            let failed = match self.attempt(id, !clients.is_empty()).await {
                Attempt::Skipped => return Some(Ok(())),
                Attempt::Attached => {
                    // No client waits for this update.
                    let (attacher, id) = (self.clone(), id.to_owned());
                    tokio::spawn(async move { attacher.report_state(&id).await });
                    return Some(Ok(()));
                }
                Attempt::Failed(failed) => failed,
            };
            let why = failed.why;
            match self.report_state(id).await {
                // The container has ended, which explains the failure.
                ContainerState::Stopped | ContainerState::Missing => return Some(Ok(())),
                // The container was started again, which is reported as a new event.
                ContainerState::Running(current) if failed.pid.is_some_and(|pid| pid != current) => {
                    return Some(Ok(()));
                }
                ContainerState::Running(_) if mode == Mode::Started && !failed.docker_unreachable => {
                    tracing::warn!("cannot attach container {id}: {why}");
                    // The container does not wait for its interface and can go on without it.
                    let Some(pid) = failed.pid else {
                        return Some(Ok(()));
                    };
                    self.kill(id, pid, !clients.is_empty()).await;
                    return Some(Err(why));
                }
                ContainerState::Running(_) | ContainerState::Unknown => {}
            }
            let after = delay.as_secs();
            tracing::warn!("cannot attach container {id}, trying again in {after} s: {why}");
            self.context.tracker.pause(id);
            if tokio::time::timeout(delay, wake.notified()).await.is_ok() {
                return None;
            }
            delay = (delay * 3 / 2).min(MAX_DELAY);
        }
    }

    /// Asks Docker for the state of a container and reports it to the event loop. A container may have exited before
    /// its addresses and names were registered, in which case its exit did not release them.
    async fn report_state(&self, id: &str) -> ContainerState {
        let mut state = weave_docker::container_state(&self.context.docker, id).await;
        loop {
            let owned = || id.to_owned();
            let events = match state {
                ContainerState::Running(_) => vec![ContainerEvent::Started(owned())],
                ContainerState::Stopped => vec![ContainerEvent::Died(owned())],
                ContainerState::Missing => {
                    self.last_addresses().remove(id);
                    vec![ContainerEvent::Died(owned()), ContainerEvent::Destroyed(owned())]
                }
                ContainerState::Unknown => Vec::new(),
            };
            for event in events {
                self.context.events.send(Event::Container(event)).await;
            }
            // Ask again, as the state may have changed before the report. Any later change arrives as a Docker event.
            let latest = weave_docker::container_state(&self.context.docker, id).await;
            if latest == state || latest == ContainerState::Unknown {
                return latest;
            }
            state = latest;
        }
    }

    /// Kills a container that cannot be attached. If a client is waiting for the result, Docker must not restart the
    /// container automatically; otherwise it may.
    async fn kill(&self, id: &str, pid: u32, has_clients: bool) {
        let docker = &self.context.docker;
        let killed = if has_clients {
            weave_docker::kill(docker, id).await
        } else {
            // `kill_if` opens the process before it asks Docker, so it never kills another process that reuses the PID.
            let is_still_running =
                || async { weave_docker::container_state(docker, id).await == ContainerState::Running(pid) };
            let killed = process::kill_if(pid, is_still_running).await;
            killed.map_err(|e| NetError::kernel("kill the container's first process", e))
        };
        if let Err(error) = killed {
            tracing::warn!("cannot kill container {id}: {error}");
        }
    }

    async fn attempt(&self, id: &str, has_clients: bool) -> Attempt {
        let permit = self.permits.acquire().await;
        let resolved = match weave_docker::find_at(&self.context.docker, id).await {
            Ok(Some(resolved)) if resolved.running => resolved,
            Ok(_) => return Attempt::Skipped,
            Err(error) => {
                return Attempt::Failed(Failed {
                    why: error.to_string(),
                    pid: None,
                    docker_unreachable: true,
                });
            }
        };
        let recorded = self.context.attachments.get(id).await;
        let requested = resolved.waits_for_weave().then(|| {
            rules::requested_addresses(
                &resolved.network_mode,
                &resolved.env,
                self.context.options.default_ipalloc,
            )
        });
        let requested = match requested.transpose() {
            Ok(requested) => requested,
            Err(why) => {
                tracing::info!("Not attaching container {id} because {why}");
                None
            }
        };
        if requested.is_none() && recorded.is_none() {
            return Attempt::Skipped;
        }
        let pid = resolved.pid.filter(|_| requested.is_some());
        let failed = |why| {
            Attempt::Failed(Failed {
                why,
                pid,
                docker_unreachable: false,
            })
        };
        let resolved = match container::from_docker(id, resolved) {
            Ok(resolved) => resolved,
            Err(NetError::Died(_) | NetError::NotRunning(_)) => return Attempt::Skipped,
            Err(error @ NetError::OtherHost { .. }) => {
                tracing::info!("{error}");
                return Attempt::Skipped;
            }
            Err(error) => {
                return failed(error.to_string());
            }
        };
        // Waiting for an address needs no permit.
        drop(permit);
        let job = Job {
            resolved,
            requested,
            recorded,
        };
        match self.attach_container(id, &job, has_clients).await {
            Ok(()) => Attempt::Attached,
            Err(why) => failed(why),
        }
    }

    /// Attaches a container. The wait for its addresses is limited if a client waits for the result.
    async fn attach_container(&self, id: &str, job: &Job, has_clients: bool) -> Result<(), String> {
        let previous = self.previous_addresses(id, &job.resolved.container).await;
        let mut addrs = Vec::new();
        if let Some(requested) = &job.requested {
            for (word, request) in requested.requests().map_err(|e| e.to_string())? {
                let acquired = self.acquire_address(id, request, &previous);
                let taken = match self.check_request_of_image(&job.resolved, request).await {
                    Ok(()) if has_clients => self.context.handle.within_patience_of_docker(acquired).await,
                    Ok(()) => acquired.await,
                    Err(why) => Err(why),
                };
                addrs.push(taken.map_err(|why| format!("for \"{word}\": {}", why.trim_end()))?);
            }
        }
        let recorded = job.recorded.as_ref();
        for recorded in recorded.iter().flat_map(|recorded| &recorded.addresses) {
            if addrs
                .iter()
                .any(|given: &IpNetwork| given.ip() == recorded.cidr.ip())
            {
                continue;
            }
            match self.reclaim_address(id, *recorded).await {
                Ok(cidr) if addrs.contains(&cidr) => {}
                Ok(cidr) => addrs.push(cidr),
                Err(why) => tracing::warn!(
                    "container {id} cannot reclaim its address {}: {}",
                    recorded.cidr,
                    why.trim_end()
                ),
            }
        }
        self.last_addresses()
            .insert(id.to_owned(), ipv4(&addrs).collect());
        let _permit = self.permits.acquire().await;
        self.connect(job, &addrs).await
    }

    /// Creates the interface of a container, and updates its hosts file, DNS name and nameserver.
    async fn connect(&self, job: &Job, addrs: &[IpNetwork]) -> Result<(), String> {
        let AttacherContext {
            nl, bridge, options, ..
        } = &*self.context;
        let (resolved, recorded) = (&job.resolved, job.recorded.as_ref());
        let Resolved { container, docker } = resolved;
        let waits = job.requested.is_some();
        let is_enabled = |in_options: bool, in_record: fn(&Attachment) -> bool| {
            (waits && in_options) || recorded.is_some_and(in_record)
        };
        if is_enabled(options.rewrite_hosts, |recorded| recorded.rewrite_hosts)
            && let Some(hosts) = Hosts::for_container(
                resolved,
                &recorded.map(Attachment::static_hosts).unwrap_or_default(),
            )
            && let Err(error) = hosts.rewrite(&ipv6::complete(self.context.handle.ipv6, addrs))
        {
            tracing::warn!("{error}");
        }
        let mut request = AttachRequest::new(
            container,
            addrs.iter().copied(),
            bridge,
            is_enabled(options.multicast_route, |recorded| recorded.multicast_route),
        );
        request.bandwidth = resolved.bandwidth(recorded.and_then(|recorded| recorded.bandwidth))?;
        let description = docker
            .as_ref()
            .map_or(Ok(Description::Unknown), Description::of_docker)?;
        policy::attach(nl, &self.context.events, &request, description)
            .await
            .map_err(|e| e.to_string())?;
        let Some(dns) = self.context.handle.dns() else {
            return Ok(());
        };
        let wants_dns = docker
            .as_ref()
            .is_some_and(|docker| rules::wants_dns(&docker.env));
        if is_enabled(options.dns && wants_dns, |recorded| recorded.dns)
            && let Some(name) = docker.as_ref().and_then(DockerContainer::fqdn)
        {
            for address in addrs {
                let id = container.id.clone();
                let added = self
                    .context
                    .handle
                    .add_name(id, address.ip(), name.clone(), false);
                if let Err(error) = added.await {
                    tracing::warn!("cannot register {name}: {error}");
                }
            }
        }
        // Waiting containers received their nameserver when they were created.
        if !waits
            && recorded.is_some_and(|recorded| recorded.nameserver)
            && let Some(std::net::SocketAddr::V4(address)) = dns.address
        {
            let weave_dns = WeaveDns {
                address: *address.ip(),
                domain: dns.domain.clone(),
            };
            if let Some(note) = resolver::add(nl, bridge, resolved, addrs, &weave_dns).await {
                tracing::info!("{note}");
            }
        }
        Ok(())
    }

    /// Refuses an address that is in use, if the container's image has chosen it.
    async fn check_request_of_image(&self, found: &Resolved, request: AddressRequest) -> Result<(), String> {
        match (request, &found.docker) {
            (AddressRequest::Exact(address), Some(docker)) if docker.inherits_addresses() => {
                let own = (docker.name.clone(), docker.id.clone());
                policy::check_unused(&self.context.nl, &self.context.events, own, address.ip()).await
            }
            _ => Ok(()),
        }
    }

    /// Claims the requested address, or allocates one. An address in `previous` is preferred to a new one.
    async fn acquire_address(
        &self,
        id: &str,
        request: AddressRequest,
        previous: &[Cidr],
    ) -> Result<IpNetwork, String> {
        let handle = &self.context.handle;
        match request {
            AddressRequest::Exact(cidr) => self.claim(id, cidr).await.map(|()| cidr),
            AddressRequest::FromSubnet(_) if !handle.ipam_enabled() => {
                Err("IP address allocation must be enabled to use 'net:'".to_owned())
            }
            AddressRequest::FromSubnet(subnet) => {
                let within = subnet.or(handle.default_subnet());
                let previous = previous.iter().find(|cidr| Some(cidr.network()) == within);
                if let Some(cidr) = previous
                    && self.claim(id, (*cidr).into()).await.is_ok()
                {
                    return Ok((*cidr).into());
                }
                let allocated = handle.allocate(id.to_owned(), subnet, true).await;
                allocated.map(IpNetwork::from).map_err(|e| e.to_string())
            }
        }
    }

    /// Claims a recorded address again. If that fails, and weave rather than the user had chosen the address, allocates
    /// another one from the same subnet.
    async fn reclaim_address(&self, id: &str, recorded: AttachedAddress) -> Result<IpNetwork, String> {
        match self.claim(id, recorded.cidr).await {
            Ok(()) => Ok(recorded.cidr),
            Err(_) if recorded.allocated => {
                let subnet = ipv4(&[recorded.cidr]).next().map(Cidr::network);
                self.acquire_address(id, AddressRequest::FromSubnet(subnet), &[])
                    .await
            }
            Err(why) => Err(why),
        }
    }

    /// Returns the addresses that the container has now, and those of its last run.
    async fn previous_addresses(&self, id: &str, container: &Container) -> Vec<Cidr> {
        let current = ps::attached(&self.context.nl, &self.context.bridge, &container.ns).await;
        let current = current.unwrap_or_default().into_iter();
        let mut previous: Vec<Cidr> = current.flat_map(|interface| interface.cidrs).collect();
        previous.extend(self.last_addresses().get(id).into_iter().flatten());
        previous
    }

    /// Claims an IPv4 address. For an IPv6 address, only checks that it is not one that weave derives from an IPv4
    /// address, which another container may have. Does nothing if address allocation is off.
    async fn claim(&self, id: &str, address: IpNetwork) -> Result<(), String> {
        let handle = &self.context.handle;
        if !handle.ipam_enabled() {
            return Ok(());
        }
        if let Some(range) = handle.ipv6 {
            range.check_given(address).map_err(|e| e.to_string())?;
        }
        for cidr in ipv4(&[address]) {
            let claimed = handle.claim(id.to_owned(), cidr, true, false).await;
            claimed.map_err(|e| format!("Unable to claim: {e}"))?;
        }
        Ok(())
    }

    fn last_addresses(&self) -> std::sync::MutexGuard<'_, HashMap<String, Vec<Cidr>>> {
        self.last_addresses.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
