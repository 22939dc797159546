//! Implementation of the HTTP API's backend: forwards requests to the daemon's loop.

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use weave_api::backend::{Backend, BackendError, Detail, DnsFacts, OwnedList, ServiceChange};
use weave_dns::entry::{Id, State};
use weave_dns::names::Filter;
use weave_dns::server;
use weave_docker::attachment::Attachment;
use weave_ipam::adopt::Adopted;
use weave_ipam::operations::{ClaimOptions, RequestId};
use weave_mesh::crypto::Password;
use weave_net::expose::Exposed;
use weave_policy::request as policy;
use weave_report::{Proxy, Report};
use weave_types::address::{Address, Cidr, IpNetwork};
use weave_types::ipv6_range::Ipv6Range;

use super::attachments::Attachments;
use super::border::Border;
use super::cni::Cni;
use super::core::Daemon;
use super::event::{Answer, Call, Event, Events, When};
use super::exposure::Exposure;
use super::peer_names::ParsedPeers;
use super::proxy::Addresses;
use super::requests::{UnsavedAddress, is_docker_id, send};
use crate::options::LaunchOptions;
use crate::store::Store;

/// Interval at which a container that waits for an address is checked to be alive.
const LIFE_CHECK: Duration = Duration::from_secs(5);

/// Handle of the running daemon. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Handle {
    pub(super) events: Events,
    /// Default subnet of address allocation; `None` if disabled.
    default_subnet: Option<Cidr>,
    /// Range of the containers' IPv6 addresses.
    pub(super) ipv6: Option<Ipv6Range>,
    /// Default port of peers.
    port: u16,
    next_request: Arc<AtomicU64>,
    ready: Arc<AtomicBool>,
    /// Docker's API endpoint, used to check that containers are alive (control.md 1.10).
    docker: Option<Arc<str>>,
    pub(super) exposure: Exposure,
    /// Exported, imported and routed ports.
    pub(super) border: Border,
    attachments: Attachments,
    /// Plugin of container runtimes.
    pub(super) cni: Arc<Cni>,
    dns: Option<Arc<NameService>>,
    proxy: Addresses,
    store: Arc<Store>,
}

/// State that a [`Handle`] shares with other parts of the daemon.
pub(crate) struct Shared {
    pub(crate) events: Events,
    /// Whether the daemon has started completely.
    pub(crate) ready: Arc<AtomicBool>,
    pub(crate) exposure: Exposure,
    pub(crate) border: Border,
    pub(crate) attachments: Attachments,
    pub(crate) cni: Cni,
    /// Server of WeaveDNS; `None` if disabled.
    pub(crate) dns_server: Option<server::Handle>,
    /// Listen addresses of the Docker API proxy.
    pub(crate) proxy: Addresses,
    pub(crate) store: Arc<Store>,
}

/// Constant properties of WeaveDNS.
struct NameService {
    domain: String,
    server: Option<server::Handle>,
}

/// Cancels a request when its future is dropped because the client has disconnected.
struct CancelOnDrop<'a> {
    events: &'a Events,
    request: RequestId,
    armed: bool,
}

impl Drop for CancelOnDrop<'_> {
    fn drop(&mut self) {
        if self.armed {
            let request = self.request;
            let cancel: Call = Box::new(move |daemon| daemon.cancel(request));
            self.events.send_later(Event::Call(When::Started, cancel));
        }
    }
}

impl Handle {
    /// Creates a handle of the daemon that runs with these options.
    #[must_use]
    pub(crate) fn new(options: &LaunchOptions, shared: Shared) -> Self {
        let dns = options.dns.as_ref().map(|dns| NameService {
            domain: dns.domain.clone(),
            server: shared.dns_server,
        });
        Self {
            events: shared.events,
            default_subnet: options.ipam.as_ref().map(|ipam| ipam.default_subnet),
            ipv6: options.ipv6(),
            port: options.port,
            next_request: Arc::new(AtomicU64::new(1)),
            ready: shared.ready,
            docker: (!options.docker_api.is_empty()).then(|| options.docker_api.as_str().into()),
            exposure: shared.exposure,
            border: shared.border,
            attachments: shared.attachments,
            cni: Arc::new(shared.cni),
            dns: dns.map(Arc::new),
            proxy: shared.proxy,
            store: shared.store,
        }
    }

    /// Fails if `check` is set and Docker has no such running container.
    async fn ensure_alive(&self, id: &str, check: bool) -> Result<(), BackendError> {
        match &self.docker {
            Some(host) if check && weave_docker::has_ended(host, id).await => Err(BackendError::Cancelled),
            _ => Ok(()),
        }
    }

    /// Waits for a request while its container is alive. The container's end may be reported before the request
    /// arrives, so the container is checked periodically.
    async fn while_it_lives<T>(
        &self,
        id: &str,
        check: bool,
        asked: impl Future<Output = Result<T, BackendError>>,
    ) -> Result<T, BackendError> {
        self.ensure_alive(id, check).await?;
        let mut asked = std::pin::pin!(asked);
        loop {
            if let Ok(answer) = tokio::time::timeout(LIFE_CHECK, &mut asked).await {
                return answer;
            }
            self.ensure_alive(id, check).await?;
        }
    }

    async fn register(
        &self,
        id: &str,
        addr: IpAddr,
        name: &str,
        unless_removed: bool,
    ) -> Result<(), BackendError> {
        let (id, name) = (id.to_owned(), name.to_owned());
        self.ask(move |daemon, answer| daemon.register_name(&id, addr, &name, unless_removed, answer))
            .await
    }

    /// Registers the name of a running container, unless the user has removed that name.
    pub(super) async fn add_name_again(
        &self,
        id: &str,
        addr: IpAddr,
        name: &str,
    ) -> Result<(), BackendError> {
        self.register(id, addr, name, true).await?;
        self.drop_name_of_dead(id, addr, name, true).await
    }

    /// Removes a name just registered if its container has ended, as the end may have been reported before the
    /// registration.
    async fn drop_name_of_dead(
        &self,
        id: &str,
        addr: IpAddr,
        name: &str,
        check: bool,
    ) -> Result<(), BackendError> {
        if self.ensure_alive(id, check).await.is_ok() {
            return Ok(());
        }
        let filter = Filter {
            container: Some(id.to_owned()),
            addr: Some(addr),
            name: Some(name.to_owned()),
        };
        self.remove_names(filter).await
    }

    /// Allocates an address, and returns while it is being saved.
    pub(super) async fn allocate_early(
        &self,
        owner: String,
        subnet: Cidr,
    ) -> Result<UnsavedAddress, BackendError> {
        self.ask_cancellable(move |daemon, request, answer| {
            daemon.allocate_early(request, &owner, subnet, answer);
        })
        .await
    }

    /// Completes when the daemon answers requests about addresses and names.
    pub(super) async fn started(&self) -> Result<(), BackendError> {
        self.ask(|_, answer| send(answer, Ok(()))).await
    }

    /// Runs a call in the loop. If the disk fails, all pending calls are refused, also those that need no disk. The
    /// call is therefore repeated after an attempt to recover the store.
    async fn ask<T: Send + 'static>(
        &self,
        call: impl FnOnce(&mut Daemon, Answer<T>) + Clone + Send + 'static,
    ) -> Result<T, BackendError> {
        self.ask_at(When::Started, call).await
    }

    async fn ask_at<T: Send + 'static>(
        &self,
        when: When,
        call: impl FnOnce(&mut Daemon, Answer<T>) + Clone + Send + 'static,
    ) -> Result<T, BackendError> {
        let mut tries = 0;
        loop {
            let result = self.events.ask(when, call.clone()).await;
            if !matches!(result, Err(BackendError::NotSaved(_))) {
                return result;
            }
            let store = Arc::clone(&self.store);
            let recovered = tokio::task::spawn_blocking(move || store.recover()).await;
            match recovered {
                Ok(Err(trouble)) if tries > 0 => return Err(BackendError::NotSaved(trouble.why)),
                _ if tries > 2 => return result,
                _ => tries += 1,
            }
        }
    }

    /// Runs a call that may take long; the request is cancelled if the client disconnects.
    async fn ask_cancellable<T: Send + 'static>(
        &self,
        call: impl FnOnce(&mut Daemon, RequestId, Answer<T>) + Clone + Send + 'static,
    ) -> Result<T, BackendError> {
        let number = self.next_request.fetch_add(1, Ordering::Relaxed);
        let mut guard = CancelOnDrop {
            events: &self.events,
            request: number,
            armed: true,
        };
        let result = self.ask(move |daemon, answer| call(daemon, number, answer)).await;
        guard.armed = false;
        result
    }
}

impl Backend for Handle {
    fn ipam_enabled(&self) -> bool {
        self.default_subnet.is_some()
    }

    async fn attaching(&self, id: &str, pid: u32) {
        self.events.send(Event::Attaching(id.to_owned(), pid)).await;
    }

    async fn allocate(
        &self,
        id: String,
        subnet: Option<Cidr>,
        check_alive: bool,
    ) -> Result<Cidr, BackendError> {
        let owner = id.clone();
        let asked = self.ask_cancellable(move |daemon, request, answer| {
            daemon.allocate(request, &owner, subnet, check_alive, answer);
        });
        self.while_it_lives(&id, check_alive, asked).await
    }

    async fn claim(
        &self,
        id: String,
        cidr: Cidr,
        check_alive: bool,
        no_error_on_unknown: bool,
    ) -> Result<(), BackendError> {
        let owner = id.clone();
        let options = ClaimOptions {
            is_container: check_alive,
            no_error_on_unknown,
        };
        let asked = self.ask_cancellable(move |daemon, request, answer| {
            daemon.claim_address(request, &owner, cidr, options, answer);
        });
        self.while_it_lives(&id, check_alive, asked).await
    }

    async fn lookup(&self, id: String, subnet: Option<Cidr>) -> Result<Vec<Cidr>, BackendError> {
        self.ask(move |daemon, answer| daemon.lookup(&id, subnet, answer))
            .await
    }

    async fn owned(&self) -> Result<OwnedList, BackendError> {
        self.ask(Daemon::owned).await
    }

    async fn free(&self, id: String, addr: Address) -> Result<(), BackendError> {
        self.ask(move |daemon, answer| daemon.free(&id, addr, answer))
            .await
    }

    async fn free_all(&self, id: String) -> Result<(), BackendError> {
        self.ask(move |daemon, answer| daemon.free_all(&id, answer)).await
    }

    async fn prime(&self) -> Result<(), BackendError> {
        self.ask_cancellable(Daemon::prime).await
    }

    async fn adopt(&self, peer: Option<String>) -> Result<Adopted, BackendError> {
        self.ask_cancellable(move |daemon, request, answer| daemon.adopt(request, peer.as_deref(), answer))
            .await
    }

    fn default_subnet(&self) -> Option<Cidr> {
        self.default_subnet
    }

    fn dns(&self) -> Option<DnsFacts> {
        self.dns.as_ref().map(|dns| DnsFacts {
            domain: dns.domain.clone(),
            address: dns.server.as_ref().map(|server| server.address().into()),
        })
    }

    async fn add_name(
        &self,
        id: String,
        addr: IpAddr,
        name: String,
        check_alive: bool,
    ) -> Result<(), BackendError> {
        self.register(&id, addr, &name, false).await?;
        self.drop_name_of_dead(&id, addr, &name, check_alive).await
    }

    async fn remove_names(&self, filter: Filter) -> Result<(), BackendError> {
        self.ask(move |daemon, answer| daemon.delete_names(&filter, answer))
            .await
    }

    async fn names(&self) -> Result<Vec<(Id, State)>, BackendError> {
        self.ask(Daemon::all_names).await
    }

    async fn connect(&self, peers: Vec<String>, replace: bool) -> Result<(), BackendError> {
        // Host names are resolved later: the name server may be slow or not available yet.
        let mut given = ParsedPeers::new(&peers, self.port);
        let bad = std::mem::take(&mut given.errors);
        self.ask_at(When::AtOnce, move |daemon, answer| {
            daemon.connect(given, replace, answer);
        })
        .await?;
        if bad.is_empty() {
            Ok(())
        } else {
            Err(BackendError::BadRequest(bad.join("\n")))
        }
    }

    async fn forget(&self, peers: Vec<String>) -> Result<(), BackendError> {
        self.ask_at(When::AtOnce, move |daemon, answer| daemon.forget(peers, answer))
            .await
    }

    async fn depart(&self) -> Result<(), BackendError> {
        self.ask(Daemon::depart).await
    }

    async fn change_password(&self, new: Password) -> Result<String, BackendError> {
        self.ask(move |daemon, answer| send(answer, daemon.change_password(new)))
            .await
    }

    async fn finish_password(&self, force: bool) -> Result<String, BackendError> {
        self.ask(move |daemon, answer| send(answer, daemon.finish_password(force)))
            .await
    }

    async fn remove_peer(&self, peer: String, force: bool) -> Result<Option<u32>, BackendError> {
        self.ask_cancellable(move |daemon, request, answer| {
            daemon.remove_peer(request, &peer, force, answer);
        })
        .await
    }

    async fn expose(&self, cidr: IpNetwork, masquerade: bool) -> Result<(), BackendError> {
        self.exposure
            .expose(Exposed { cidr, masquerade }, &self.events)
            .await
    }

    async fn change_service(&self, change: ServiceChange) -> Result<(), BackendError> {
        self.border.change(change).await
    }

    async fn hide(&self, cidr: IpNetwork) -> Result<(), BackendError> {
        self.exposure.hide(cidr, &self.events).await
    }

    async fn attached(&self, id: String, attachment: Attachment) -> Result<(), BackendError> {
        if !is_docker_id(&id) || attachment.addresses.is_empty() {
            let text = format!("not the full ID of a container of Docker, or no address: {id}");
            return Err(BackendError::BadRequest(text));
        }
        self.attachments.remember(id, attachment).await
    }

    async fn detached(&self, id: String, addrs: Vec<IpAddr>) -> Result<(), BackendError> {
        self.attachments.detached(&id, &addrs).await
    }

    async fn vanished(&self, name: String) -> Result<Option<String>, BackendError> {
        self.ask(move |daemon, answer| daemon.vanished_id(&name, answer))
            .await
    }

    async fn run_plugin(&self, call: Vec<u8>, process: Option<u32>) -> Result<String, String> {
        self.run_plugin_call(&call, process).await
    }

    async fn policy(&self, request: policy::Request) -> Result<policy::Reply, BackendError> {
        self.run_policy_request(request).await
    }

    async fn report(&self, detail: Detail) -> Result<Report, BackendError> {
        let asked = self.ask_at(When::AtOnce, move |daemon, answer| {
            send(answer, Ok(daemon.report(detail)))
        });
        let proxy = self.proxy_addresses().map(|addresses| Proxy { addresses });
        let policy = self.policy_report().await?;
        asked.await.map(|report| Report {
            proxy,
            policy,
            services: self.border.status(),
            ..report
        })
    }

    fn proxy_addresses(&self) -> Option<Vec<String>> {
        self.proxy.get()
    }

    fn ready(&self) -> bool {
        self.ready.load(Ordering::Acquire)
    }
}
