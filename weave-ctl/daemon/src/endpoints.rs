//! Border to the interfaces of containers (`weave-endpoints`): gives them the control plane, and starts their tasks.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddrV4};
use std::sync::Arc;

use futures_util::{FutureExt as _, TryFutureExt as _};
use serde_json::Value;
use tokio::task::JoinSet;
use weave_api::backend::BackendError;
use weave_api::http::addresses::AddressCalls as _;
use weave_api::http::expose::ExposeCalls as _;
use weave_api::http::names::NameCalls as _;
use weave_api::http::status::Detail;
use weave_cni::execute::Cni;
use weave_dns::names::Filter;
use weave_docker::service::{Prepared, Running};
use weave_endpoints::control::{Allocated, ControlError, ControlPlane, Labelling, Life, Pending};
use weave_endpoints::{Endpoints, Settings};
use weave_net::Netlink;
use weave_net::gateway::Use;
use weave_net::link::Link;
use weave_policy::records::Endpoint;
use weave_report::waiting::Wait;
use weave_types::address::{Address, Cidr, IpNetwork};

use crate::calls::send;
use crate::core::Daemon;
use crate::event::{Answer, CallPhase, Event};
use crate::handle::Handle;
use crate::options::LaunchOptions;
use crate::pending_writes::check_disk;
use crate::repairs::Repairs;
use crate::store;

/// Interfaces of containers, and the adapters of their runtimes.
pub(crate) struct Containers {
    pub(crate) endpoints: Endpoints,
    pub(crate) cni: Cni,
    docker: Prepared,
    dns: Option<weave_dns::server::Handle>,
}

/// Returns the launch options that concern Docker.
pub(crate) fn docker_settings(options: &LaunchOptions) -> weave_docker::service::Settings {
    weave_docker::service::Settings {
        api: options.docker_api.clone(),
        plugin: options.plugin.clone(),
        proxy: options.proxy.clone(),
        bridge: options.docker_bridge.clone(),
        managed: options.managed,
        standby: options.standby,
        paths: options.paths.clone(),
    }
}

impl Containers {
    /// Starts with the records that an earlier daemon has `saved`. Requests wait for [`Self::start`].
    pub(crate) fn new(
        options: &LaunchOptions,
        nl: Netlink,
        handle: &Handle,
        saved: BTreeMap<String, Value>,
        docker: Prepared,
    ) -> Self {
        let settings = Settings {
            bridge: options.bridge.clone(),
            default_subnet: handle.default_subnet,
            ipv6: options.ipv6(),
            domain: options.dns.as_ref().map(|dns| dns.domain.clone()),
            is_dns_address_chosen: options.dns.as_ref().is_some_and(|dns| dns.listen.is_some()),
            is_kubernetes: options.policy.kubernetes,
            follows_docker: !options.docker_api.is_empty(),
        };
        let endpoints = Endpoints::new(settings, nl, Arc::new(Border(handle.clone())), saved);
        let (cni, dns) = (
            Cni::new(endpoints.clone(), options.paths.saved_requests()),
            handle.dns.as_ref().and_then(|dns| dns.server.clone()),
        );
        Self {
            endpoints,
            cni,
            docker,
            dns,
        }
    }

    /// Starts all tasks, once the loop answers requests. Those in the set end when it is dropped.
    pub(crate) async fn start(self) -> anyhow::Result<(Running, JoinSet<()>)> {
        let mut tasks = JoinSet::new();
        tasks.spawn(self.endpoints.clone().run());
        tasks.spawn(self.cni.detach_pending());
        Ok((self.docker.start(self.endpoints, self.dns).await?, tasks))
    }
}

/// Control plane, as the interfaces of containers see it.
struct Border(Handle);

fn translate(error: BackendError) -> ControlError {
    match error {
        BackendError::BadRequest(why) => ControlError::Refused(why),
        BackendError::Internal(why) => ControlError::Failed(why),
        BackendError::NotSaved(why) => ControlError::NotSaved(why),
        BackendError::Cancelled => ControlError::Cancelled,
        BackendError::Stopping => ControlError::Stopping,
    }
}

fn pending<'a, T>(call: impl Future<Output = Result<T, BackendError>> + Send + 'a) -> Pending<'a, T> {
    call.map_err(translate).boxed()
}

impl Border {
    /// Runs a call in the loop.
    fn ask<T: Send + 'static>(
        &self,
        call: impl FnOnce(&mut Daemon, Answer<T>) + Send + 'static,
    ) -> Pending<'_, T> {
        pending(self.0.events.ask(CallPhase::Started, call))
    }

    /// Runs a call in the loop that needs no disk.
    fn read<T: Send + 'static>(
        &self,
        read: impl FnOnce(&mut Daemon) -> T + Send + 'static,
    ) -> Pending<'_, T> {
        self.ask(|daemon, answer| send(answer, Ok(read(daemon))))
    }
}

impl ControlPlane for Border {
    fn allocate(&self, owner: &str, subnet: Cidr, is_container: bool) -> Pending<'_, Allocated> {
        let allocated = self.0.allocate_early(owner.to_owned(), subnet, is_container);
        pending(allocated.map_ok(|early| {
            Allocated {
                cidr: early.cidr,
                saved: pending(
                    early
                        .saved
                        .map(|saved| saved.unwrap_or(Err(BackendError::Stopping))),
                ),
            }
        }))
    }

    fn claim(&self, owner: &str, cidr: Cidr, is_container: bool) -> Pending<'_, ()> {
        pending(self.0.claim_for(owner.to_owned(), cidr, is_container, false))
    }

    fn lookup(&self, owner: &str) -> Pending<'_, Vec<Cidr>> {
        let owner = owner.to_owned();
        self.read(move |daemon| daemon.addresses_of(&owner))
    }

    fn owners(&self) -> Pending<'_, Vec<(String, Vec<Cidr>)>> {
        self.read(|daemon| {
            daemon
                .channels
                .ipam
                .iter()
                .flat_map(|ipam| ipam.owned())
                .collect()
        })
    }

    fn release(&self, owner: &str, addr: Option<Address>) -> Pending<'_, ()> {
        pending(self.0.release(owner.to_owned(), addr))
    }

    fn prime(&self) -> Pending<'_, ()> {
        pending(self.0.prime())
    }

    fn address_wait(&self) -> Pending<'_, Wait> {
        pending(
            self.0
                .with_daemon(|daemon| daemon.report(Detail::All).address_wait()),
        )
    }

    fn add_name(&self, owner: &str, addr: IpAddr, name: &str, unless_removed: bool) -> Pending<'_, ()> {
        pending(
            self.0
                .register(owner.to_owned(), addr, name.to_owned(), unless_removed),
        )
    }

    fn remove_names(&self, owner: &str, addr: Option<IpAddr>, name: Option<&str>) -> Pending<'_, ()> {
        let (container, name) = (Some(owner.to_owned()), name.map(str::to_owned));
        pending(self.0.remove_names(Filter {
            container,
            addr,
            name,
        }))
    }

    fn admit(&self, port: Link, labels: Labelling) -> Pending<'_, Vec<String>> {
        self.ask(move |daemon, answer| daemon.admit_port(&port, labels, answer))
    }

    fn labels(&self, ifindex: u32) -> Pending<'_, Option<Endpoint>> {
        self.read(move |daemon| daemon.policy.ports.labels(ifindex))
    }

    fn is_used_remotely(&self, addr: IpAddr) -> Pending<'_, bool> {
        self.read(move |daemon| {
            daemon
                .channels
                .policy
                .records
                .remote_endpoints()
                .any(|(_, other)| other.addresses.contains(&addr))
        })
    }

    fn add_gateway(&self, cidr: Cidr) -> Pending<'_, ()> {
        pending(self.0.expose(vec![cidr.into()], Use::Gateway, true))
    }

    fn host_addresses(&self, purpose: Use) -> Vec<IpNetwork> {
        self.0.exposure.addresses(purpose)
    }

    fn tell(&self, life: Life) -> Pending<'_, ()> {
        self.read(|daemon| daemon.on_container(life))
    }

    fn repaired(&self, fault: String, error: Option<String>) {
        let mut repairs = Repairs::default();
        repairs.add("container", fault, error.map_or(Ok(()), Err));
        self.0.events.send_later(Event::Repaired(repairs));
    }

    fn save(&self, key: &str, record: Option<Value>) -> Pending<'_, ()> {
        let key = store::attached_key(key);
        self.ask(move |daemon, answer| {
            daemon.storage.pending.updates.insert(key, record);
            daemon.answer_when_written(answer);
        })
    }

    fn check_disk(&self) -> Result<(), ControlError> {
        check_disk(&self.0.store).map_err(translate)
    }

    fn dns_address(&self) -> Option<SocketAddrV4> {
        Some(self.0.dns.as_ref()?.server.as_ref()?.address())
    }
}
