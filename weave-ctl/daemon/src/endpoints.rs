//! Border to the interfaces of containers (`weave-endpoints`): gives them the control plane, and starts their tasks.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddrV4};
use std::sync::Arc;

use futures_util::{FutureExt as _, TryFutureExt as _};
use serde_json::Value;
use tokio::task::JoinSet;
use weave_cni::execute::Cni;
use weave_dns::names::Filter;
use weave_docker::service::{Prepared, Running};
use weave_endpoints::control::{Allocated, ControlError, ControlPlane, Labelling, Life, Pending};
use weave_endpoints::{Endpoints, Settings};
use weave_handle::NodeHandle;
use weave_host::HostHandle;
use weave_ipam::operations::ClaimOptions;
use weave_net::gateway::Use;
use weave_net::link::Link;
use weave_node::policy::PolicyRequest;
use weave_node::{Detail, Input, Request, RequestError};
use weave_policy::records::Endpoint;
use weave_report::waiting::Wait;
use weave_store::Store;
use weave_types::address::{Address, Cidr, IpNetwork};

use crate::options::LaunchOptions;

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
        (node, host, store): (&NodeHandle, &HostHandle, &Arc<Store>),
        dns: Option<weave_dns::server::Handle>,
        saved: BTreeMap<String, Value>,
        docker: Prepared,
    ) -> Self {
        let settings = Settings {
            bridge: options.bridge.clone(),
            default_subnet: options.ipam.as_ref().map(|ipam| ipam.default_subnet),
            ipv6: options.ipv6(),
            domain: options.dns.as_ref().map(|dns| dns.domain.clone()),
            is_dns_address_chosen: options.dns.as_ref().is_some_and(|dns| dns.listen.is_some()),
            is_kubernetes: options.policy.kubernetes,
            follows_docker: !options.docker_api.is_empty(),
        };
        let border = Border {
            node: node.clone(),
            host: host.clone(),
            store: Arc::clone(store),
            dns: dns.clone(),
            has_allocator: options.ipam.is_some(),
        };
        let endpoints = Endpoints::new(settings, host.netlink().clone(), Arc::new(border), saved);
        let cni = Cni::new(endpoints.clone(), options.paths.saved_requests());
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

/// Control plane of the endpoints.
struct Border {
    node: NodeHandle,
    host: HostHandle,
    store: Arc<Store>,
    dns: Option<weave_dns::server::Handle>,
    has_allocator: bool,
}

fn translate(error: RequestError) -> ControlError {
    match error {
        RequestError::BadRequest(why) => ControlError::Refused(why),
        RequestError::Internal(why) => ControlError::Failed(why),
        RequestError::NotSaved(why) => ControlError::NotSaved(why),
        RequestError::Cancelled => ControlError::Cancelled,
        RequestError::Stopping => ControlError::Stopping,
    }
}

fn pending<'a, T>(call: impl Future<Output = Result<T, RequestError>> + Send + 'a) -> Pending<'a, T> {
    call.map_err(translate).boxed()
}

impl ControlPlane for Border {
    fn allocate(&self, owner: &str, subnet: Cidr, is_container: bool) -> Pending<'_, Allocated> {
        let (node, owner) = (self.node.clone(), owner.to_owned());
        pending(async move {
            let cidr = node.allocate(&owner, Some(subnet), is_container, true).await?;
            let saved = pending(async move {
                node.insist(|| Request::Confirm {
                    owner: owner.clone(),
                    cidr,
                })
                .await
            });
            Ok(Allocated { cidr, saved })
        })
    }

    fn claim(&self, owner: &str, cidr: Cidr, is_container: bool) -> Pending<'_, ()> {
        let (owner, options) = (
            owner.to_owned(),
            ClaimOptions {
                is_container,
                no_error_on_unknown: false,
            },
        );
        pending(async move { self.node.claim(&owner, cidr, options).await })
    }

    fn lookup(&self, owner: &str) -> Pending<'_, Vec<Cidr>> {
        pending(self.node.ask(Request::AddressesOf(owner.to_owned())))
    }

    fn owners(&self) -> Pending<'_, Vec<(String, Vec<Cidr>)>> {
        pending(async {
            if self.has_allocator {
                self.node.insist(|| Request::Owners).await
            } else {
                Ok(Vec::new())
            }
        })
    }

    fn release(&self, owner: &str, addr: Option<Address>) -> Pending<'_, ()> {
        let owner = owner.to_owned();
        pending(self.node.insist(move || Request::ReleaseOwned {
            owner: owner.clone(),
            addr,
        }))
    }

    fn prime(&self) -> Pending<'_, ()> {
        pending(self.node.insist(|| Request::Prime))
    }

    fn address_wait(&self) -> Pending<'_, Wait> {
        pending(
            self.node
                .report(Detail::All)
                .map_ok(|node| node.report.address_wait()),
        )
    }

    fn add_name(&self, owner: &str, addr: IpAddr, name: &str, unless_removed: bool) -> Pending<'_, ()> {
        let (owner, name) = (owner.to_owned(), name.to_owned());
        pending(async move { self.node.add_name(&owner, addr, &name, unless_removed).await })
    }

    fn remove_names(&self, owner: &str, addr: Option<IpAddr>, name: Option<&str>) -> Pending<'_, ()> {
        pending(self.node.remove_names(Filter {
            container: Some(owner.to_owned()),
            addr,
            name: name.map(str::to_owned),
        }))
    }

    fn admit(&self, port: Link, labels: Labelling) -> Pending<'_, Vec<String>> {
        pending(async move {
            let request = PolicyRequest::Admit(port.index, labels);
            let _stays_down = self.host.admit(port).await?;
            self.node.policy(request).await
        })
    }

    fn labels(&self, ifindex: u32) -> Pending<'_, Option<Endpoint>> {
        pending(self.node.policy(PolicyRequest::Labels(ifindex)))
    }

    fn is_used_remotely(&self, addr: IpAddr) -> Pending<'_, bool> {
        pending(self.node.policy(PolicyRequest::IsUsedRemotely(addr)))
    }

    fn add_gateway(&self, cidr: Cidr) -> Pending<'_, ()> {
        pending(async move { self.host.expose(&[cidr.into()], Use::Gateway, true).await })
    }

    fn host_addresses(&self, purpose: Use) -> Vec<IpNetwork> {
        self.host.addresses(purpose)
    }

    fn tell(&self, life: Life) -> Pending<'_, ()> {
        pending(async {
            self.host.settle().await?;
            self.node.tell(Input::Container(life)).await;
            Ok(())
        })
    }

    fn repaired(&self, fault: String, error: Option<String>) {
        self.host
            .repairs()
            .add("container", &fault, error.map_or(Ok(()), Err));
    }

    fn save(&self, key: &str, value: Option<Value>) -> Pending<'_, ()> {
        pending(self.node.ask(Request::Save {
            key: weave_store::attached_key(key),
            value,
        }))
    }

    fn check_disk(&self) -> Result<(), ControlError> {
        self.store
            .write_failure()
            .map_or(Ok(()), |why| Err(ControlError::NotSaved(why)))
    }

    fn dns_address(&self) -> Option<SocketAddrV4> {
        Some(self.dns.as_ref()?.address())
    }
}
