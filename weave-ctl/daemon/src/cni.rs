//! Attaches containers for runtimes that call weave's plugin: CNI and netavark (control.md 5).

mod check;
mod locks;
mod saved;

use std::net::{IpAddr, Ipv4Addr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::sync::{Mutex, oneshot};
use weave_api::backend::BackendError;
use weave_api::http::addresses::AddressCalls as _;
use weave_api::http::cni::CniCalls;
use weave_api::http::expose::ExposeCalls as _;
use weave_cni::attachment::Attachment;
use weave_cni::call::Call;
use weave_cni::config::{Ipam, Route};
use weave_cni::error::{CniError, Code};
use weave_cni::netavark::{self, NetavarkCall};
use weave_cni::outcome::{Address, Interface, Outcome};
use weave_cni::request::{ChosenAddress, Command, Request};
use weave_cni::routes;
use weave_cni::version::Version;
use weave_ipam::operations::{EXPOSE, IpamError};
use weave_net::attach::{AttachRequest, PodInterface};
use weave_net::bandwidth::{Limit, Limits};
use weave_net::gateway::Use;
use weave_net::{NetError, Netlink, Netns, ipv6, mac_text, parse_mac, pod, restore_guard};
use weave_types::address::{Cidr, IpNetwork, ipv4};

use super::handle::Handle;
use super::policy::{self, Description};
use crate::options::LaunchOptions;

/// Time limit for the allocation of an address, which waits until the address range is divided.
const ALLOCATION_TIMEOUT: Duration = Duration::from_secs(20);
/// Prefix length of an IPv6 address that the runtime requests without one.
const IPV6_PREFIX: u8 = 64;
/// Time limit for the check whether addresses can be allocated.
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);

/// State of the plugin, shared by all requests.
pub(crate) struct Cni {
    nl: Netlink,
    deleter: pod::Deleter,
    bridge: String,
    /// Whether the labels of pods come from the API server.
    is_kubernetes: bool,
    /// Directory with the detach requests that the plugin saved while the daemon was not running.
    saved_dir: PathBuf,
    /// Held while saved requests are executed.
    replaying: Mutex<()>,
    locks: locks::AttachmentLocks,
    /// Held while the bridge gets its first address.
    exposing: Mutex<()>,
}

impl Cni {
    pub(crate) fn new(options: &LaunchOptions, nl: Netlink) -> Self {
        Self {
            deleter: pod::Deleter::new(nl.clone()),
            nl,
            bridge: options.bridge.clone(),
            is_kubernetes: options.policy.kubernetes,
            saved_dir: options.paths.saved_requests(),
            replaying: Mutex::default(),
            locks: locks::AttachmentLocks::default(),
            exposing: Mutex::default(),
        }
    }
}

/// Returns the limits of the capability `bandwidth`.
fn bandwidth(request: &Request) -> Result<Limits, CniError> {
    let invalid = |why| CniError::new(Code::Config, format!("bandwidth: {why}"));
    let [ingress, egress] = request
        .config
        .bandwidth()
        .map(|(rate, burst)| Limit::new(rate, burst).map_err(invalid));
    Ok(Limits {
        ingress: ingress?,
        egress: egress?,
    })
}

impl CniCalls for Handle {
    async fn run_plugin(&self, call: Vec<u8>, process: Option<u32>) -> Result<String, String> {
        self.detach_pending().await;
        // The runtime may be in a container, where paths refer to another file system.
        let root = process.map_or_else(|| "/".into(), |pid| PathBuf::from(format!("/proc/{pid}/root")));
        self.execute(&call, &root).await
    }
}

impl Handle {
    /// Executes a CNI or netavark call, and returns the JSON that the plugin prints, also for an error. `root` is the
    /// root directory of the plugin's process.
    async fn execute(&self, body: &[u8], root: &Path) -> Result<String, String> {
        let Some(call) = Call::parse(body) else {
            let error = CniError::new(Code::Decode, "the plugin's request is malformed");
            return Err(error.to_json(Version::default()));
        };
        match netavark::parse(&call, weave_types::VERSION) {
            Some(Ok(NetavarkCall::Answer(text))) => return Ok(text),
            Some(Ok(NetavarkCall::Request(request))) => {
                let done = self.run_request(&request, root).await;
                let print = |outcome: Option<Outcome>| outcome.as_ref().map(netavark::status_block);
                return done
                    .map(print)
                    .map(Option::unwrap_or_default)
                    .map_err(|e| netavark::error(&e));
            }
            Some(Err(error)) => return Err(netavark::error(&error)),
            None => {}
        }
        let request = match Request::parse(&call) {
            Ok(request) => request,
            Err((error, _)) if error.code == Code::Decode && call.variable("CNI_COMMAND") == "DEL" => {
                // The configuration is unreadable, so the network to release from is unknown.
                tracing::warn!("ignored a CNI request to detach a container: {error}");
                return Ok(String::new());
            }
            Err((error, version)) => return Err(error.to_json(version)),
        };
        let done = self.run_request(&request, root).await;
        let print = |outcome: Option<Outcome>| outcome.map(|outcome| outcome.to_json(request.version));
        done.map(print)
            .map(Option::unwrap_or_default)
            .map_err(|error| error.to_json(request.version))
    }

    async fn run_request(&self, request: &Request, root: &Path) -> Result<Option<Outcome>, CniError> {
        match request.command {
            Command::Add => return self.add(request, root).await.map(Some),
            Command::Del => self.del(request, root).await,
            Command::Check => self.check(request, root).await,
            Command::Gc => self.collect_garbage(request).await,
            Command::Status => self.can_attach().await,
        }
        .map(|()| None)
    }

    /// Allocates addresses for a container and attaches it.
    async fn add(&self, request: &Request, root: &Path) -> Result<Outcome, CniError> {
        if !self.ipam_enabled() {
            return Err(other_error(
                "address allocation is disabled (launch --ipalloc-range=\"\")",
            ));
        }
        let lock = self.cni.locks.wait(&request.attachment).await;
        let port = pod::host_end(&request.attachment.port_id());
        let ns = if request.only_address {
            None
        } else {
            if pod::exists(&self.cni.nl, &port).await.map_err(other_error)? {
                let Attachment {
                    container, ifname, ..
                } = &request.attachment;
                return Err(other_error(format!(
                    "container {container} already has the interface {ifname}"
                )));
            }
            Some(self.open_namespace(root, &request.netns)?)
        };
        let subnet = self.subnet(request.config.ipam.as_ref())?;
        let ipam = request.config.ipam.as_ref();
        // The bridge gets its address before the container does, so that the gateway is the same on every start.
        let gateways = match ipam.and_then(|ipam| ipam.gateway) {
            None if ns.is_some() && routes::needs_gateway(ipam) => self.bridge_addresses(subnet).await?,
            configured => configured.into_iter().collect(),
        };
        if let Some(ns) = ns.as_ref().filter(|_| !request.addresses.is_empty()) {
            self.receive_moved(&request.attachment.container, ns).await?;
        }
        let assigned = tokio::time::timeout(ALLOCATION_TIMEOUT, self.assign_addresses(request, subnet)).await;
        let assigned = match assigned {
            Ok(assigned) => assigned,
            Err(_) => Err(CniError::new(Code::TryAgain, self.no_address_yet().await)),
        };
        let assigned = match assigned {
            Ok(assigned) => assigned,
            Err(error) => {
                self.undo(&request.attachment).await;
                return Err(error);
            }
        };
        // Runs to completion even if the runtime gives up, so that nothing remains half done.
        let (handle, request) = (self.clone(), request.clone());
        let attaching = tokio::spawn(async move {
            let attached = handle.attach_with(&request, assigned, gateways, ns).await;
            if attached.is_err() {
                handle.undo(&request.attachment).await;
            }
            drop(lock);
            attached
        });
        attaching.await.unwrap_or_else(|error| Err(other_error(error)))
    }

    /// Frees the addresses that `weave move` has reserved for a container, so that the runtime can claim them, and
    /// drops the incoming TCP and UDP packets of the container while it is restored. Does nothing for other containers.
    async fn receive_moved(&self, container: &str, ns: &Netns) -> Result<(), CniError> {
        let reservation = restore_guard::owner(container);
        if self
            .owned()
            .await
            .map_err(other_error)?
            .iter()
            .any(|(id, _)| *id == reservation)
        {
            restore_guard::block(ns).await.map_err(other_error)?;
            self.free_all(reservation).await.map_err(other_error)?;
        }
        Ok(())
    }

    /// Attaches a container while its addresses are being saved. `ns` is `None` if only an address is wanted.
    async fn attach_with(
        &self,
        request: &Request,
        assigned: AssignedAddresses,
        gateways: Vec<IpAddr>,
        ns: Option<Netns>,
    ) -> Result<Outcome, CniError> {
        let range = ipv6::range(&self.cni.nl, &self.cni.bridge).await;
        let range = range.filter(|_| ipv6::is_mtu_sufficient(request.config.mtu.unwrap_or(0)));
        let addresses = ipv6::complete(range, &assigned.addresses);
        let plan = Plan::new(request, addresses, gateways)?;
        let interface = match ns {
            Some(ns) => Some(self.attach(request, &plan, ns).await?),
            None => None,
        };
        assigned.saved().await?;
        Ok(plan.outcome(interface, request))
    }

    fn open_namespace(&self, root: &Path, path: &str) -> Result<Netns, CniError> {
        let ns = Netns::open_below(root, path);
        let ns = ns.map_err(|error| other_error(format!("error accessing namespace {path:?}: {error}")))?;
        if ns.id() == self.cni.nl.ns().id() {
            let text = "can not specify host network namespace as network namespace to which container should be added";
            return Err(other_error(text));
        }
        Ok(ns)
    }

    /// Returns the subnet from which addresses are allocated.
    fn subnet(&self, ipam: Option<&Ipam>) -> Result<Cidr, CniError> {
        let given = ipam
            .and_then(|ipam| ipam.subnet.as_deref())
            .filter(|text| !text.is_empty());
        match given {
            Some(text) => Cidr::parse_subnet(text)
                .map_err(|error| CniError::new(Code::Config, format!("ipam.subnet: {error}"))),
            None => self
                .default_subnet()
                .ok_or_else(|| other_error("there is no default subnet")),
        }
    }

    /// Claims the addresses that the runtime requests, or allocates one.
    async fn assign_addresses(&self, request: &Request, subnet: Cidr) -> Result<AssignedAddresses, CniError> {
        let owner = request.attachment.to_string();
        let refused = |error: BackendError| failed("unable to allocate IP address", &error);
        if request.addresses.is_empty() {
            let allocated = self.allocate_early(owner, subnet).await.map_err(refused)?;
            return Ok(AssignedAddresses {
                addresses: vec![allocated.cidr.into()],
                saved: Some(allocated.saved),
            });
        }
        let mut addresses = Vec::new();
        for chosen in &request.addresses {
            let address = self.chosen_address(*chosen, subnet)?;
            for cidr in ipv4(&[address]) {
                self.claim(owner.clone(), cidr, false, false)
                    .await
                    .map_err(refused)?;
            }
            if !addresses.contains(&address) {
                addresses.push(address);
            }
        }
        Ok(AssignedAddresses {
            addresses,
            saved: None,
        })
    }

    /// Adds the prefix length to a chosen address. An IPv6 address that is derived from an IPv4 address is
    /// replaced by that IPv4 address.
    fn chosen_address(&self, chosen: ChosenAddress, subnet: Cidr) -> Result<IpNetwork, CniError> {
        let (ip, prefix) = match chosen.ip {
            IpAddr::V6(ip) => match self.ipv6.and_then(|range| range.implied_by(ip)) {
                Some(addr) => (Ipv4Addr::from(addr).into(), subnet.prefix_len),
                None => (ip.into(), chosen.prefix.unwrap_or(IPV6_PREFIX)),
            },
            ip => (ip, chosen.prefix.unwrap_or(subnet.prefix_len)),
        };
        IpNetwork::new(ip, prefix).map_err(|error| CniError::new(Code::Config, error.to_string()))
    }

    /// Returns an address of the bridge, preferably in the subnet of a container, and the IPv6 address that it implies.
    /// Allocates an address if the bridge has none, and makes it a gateway.
    async fn bridge_addresses(&self, subnet: Cidr) -> Result<Vec<IpAddr>, CniError> {
        let _exposing = self.cni.exposing.lock().await;
        let with_use = |purpose| Vec::from_iter(ipv4(&self.exposure.addresses(purpose)));
        let (any, routing) = (with_use(Use::Service), with_use(Use::Gateway));
        let inside = any.iter().find(|cidr| subnet.range().contains(cidr.addr));
        let cidr = match inside.or(routing.first()) {
            Some(found) => *found,
            None => self.allocate_for_bridge(subnet).await?,
        };
        let exposed = self.expose(cidr.into(), Use::Gateway, true).await;
        let action = format!("unable to expose bridge {:?}", self.cni.bridge);
        exposed.map_err(|error| failed(&action, &error))?;
        let all = ipv6::complete(self.ipv6, &[cidr.into()]);
        Ok(all.iter().map(IpNetwork::ip).collect())
    }

    async fn no_address_yet(&self) -> String {
        format!(
            "no address is available yet: {}",
            self.address_wait().await.reason
        )
    }

    async fn allocate_for_bridge(&self, subnet: Cidr) -> Result<Cidr, CniError> {
        let allocated = self.allocate(EXPOSE.to_owned(), Some(subnet), false);
        let cidr = match tokio::time::timeout(ALLOCATION_TIMEOUT, allocated).await {
            Ok(cidr) => cidr,
            Err(_) => Err(BackendError::Internal(self.no_address_yet().await)),
        };
        cidr.map_err(|error| failed("unable to allocate IP address for bridge", &error))
    }

    async fn attach(&self, request: &Request, plan: &Plan, ns: Netns) -> Result<Interface, CniError> {
        let Attachment { ifname, .. } = &request.attachment;
        let wanted = AttachRequest {
            ns,
            id7: request.attachment.port_id(),
            ifname: ifname.clone(),
            addrs: plan.addresses.clone(),
            mtu: request.config.mtu.unwrap_or(0),
            bridge: self.cni.bridge.clone(),
            multicast_route: false,
            hairpin: request.config.hairpin_mode.unwrap_or(true),
            bandwidth: Some(bandwidth(request)?),
            pod: Some(PodInterface {
                mac: plan.mac,
                routes: plan.routes.iter().map(kernel_route).collect(),
                // Containers without a subnet of their own share the default subnet and need no filter.
                multicast_filter: plan.has_own_subnet,
            }),
        };
        let description = Description::of_cni(request, self.cni.is_kubernetes).map_err(other_error)?;
        let attached = policy::attach(&self.cni.nl, &self.events, &wanted, description)
            .await
            .map_err(other_error)?;
        Ok(Interface {
            host_end: pod::host_end(&request.attachment.port_id()),
            name: ifname.clone(),
            mac: mac_text(attached.mac),
            netns: request.netns.clone(),
        })
    }

    /// Removes what a failed request has created.
    async fn undo(&self, attachment: &Attachment) {
        let port = pod::host_end(&attachment.port_id());
        if let Err(error) = self.cni.deleter.delete(&port).await {
            tracing::warn!("cannot delete the interface of {attachment}: {error}");
        }
        if let Err(error) = self.release(attachment).await {
            tracing::warn!("cannot release the addresses of {attachment}: {error}");
        }
    }

    /// Detaches a container and releases its addresses. Succeeds if there is nothing to do. A failure to delete the
    /// interface is only logged.
    async fn del(&self, request: &Request, root: &Path) -> Result<(), CniError> {
        let _lock = self.cni.locks.wait(&request.attachment).await;
        if !request.only_address
            && let Err(error) = self.delete_interface(request, root).await
        {
            tracing::warn!("cannot delete the interface of {}: {error}", request.attachment);
        }
        self.release(&request.attachment).await
    }

    async fn delete_interface(&self, request: &Request, root: &Path) -> Result<(), NetError> {
        let port = pod::host_end(&request.attachment.port_id());
        if self.cni.deleter.delete(&port).await? || request.netns.is_empty() {
            return Ok(());
        }
        match Netns::open_below(root, &request.netns) {
            Ok(ns) if ns.id() != self.cni.nl.ns().id() => {
                self.cni
                    .deleter
                    .delete_inside(&ns, &request.attachment.ifname)
                    .await
            }
            // The interface has vanished with the namespace.
            _ => Ok(()),
        }
    }

    async fn release(&self, attachment: &Attachment) -> Result<(), CniError> {
        // Weave Net 2 used the container ID alone as the owner, and named the interface after its first 7 characters.
        // While that interface exists, its addresses are kept: the request is about another interface of the same
        // container.
        let old_port = pod::host_end(attachment.container.get(..7).unwrap_or(&attachment.container));
        for owner in [attachment.to_string(), attachment.container.clone()] {
            if owner == attachment.container && pod::exists(&self.cni.nl, &old_port).await.unwrap_or(false) {
                break;
            }
            let nothing = IpamError::NothingOwned(owner.clone()).to_string();
            match self.free_all(owner).await {
                Err(BackendError::BadRequest(text)) if text == nothing => {}
                Err(error) => {
                    let error = failed("unable to release IP address", &error);
                    return Err(CniError {
                        code: Code::TryAgain,
                        ..error
                    });
                }
                Ok(()) => break,
            }
        }
        Ok(())
    }

    /// Releases everything in a network that the runtime does not know any more.
    async fn collect_garbage(&self, request: &Request) -> Result<(), CniError> {
        let valid = request.config.valid_attachments();
        let owned = self.owned().await;
        let owned = owned.map_err(|error| failed("unable to list IP addresses", &error))?;
        let attachments = owned
            .iter()
            .filter_map(|(owner, _)| Attachment::from_owner(owner));
        let network = &request.attachment.network;
        let left_over = attachments.filter(|found| found.is_left_over(network, valid.unwrap_or_default()));
        let collections: Vec<_> = left_over
            .map(|attachment| self.release_stale(attachment, request))
            .collect();
        // An error does not stop the others.
        futures_util::future::join_all(collections)
            .await
            .into_iter()
            .collect()
    }

    /// Releases an attachment that a GC request does not list.
    async fn release_stale(&self, attachment: Attachment, request: &Request) -> Result<(), CniError> {
        let _lock = self.cni.locks.wait(&attachment).await;
        let port = pod::host_end(&attachment.port_id());
        // `cnitool gc` sends no list at all. Only a vanished interface then shows that a container has ended.
        if request.config.valid_attachments().is_none()
            && (request.only_address || pod::exists(&self.cni.nl, &port).await.map_err(other_error)?)
        {
            return Ok(());
        }
        tracing::info!("releasing {attachment}, which its container runtime does not know any more");
        self.cni.deleter.delete(&port).await.map_err(other_error)?;
        self.release(&attachment).await
    }

    /// Checks that containers can be attached.
    async fn can_attach(&self) -> Result<(), CniError> {
        let not_available = |text: String| Err(CniError::new(Code::NotAvailable, text));
        if !self.ipam_enabled() {
            return not_available("address allocation is disabled".to_owned());
        }
        match tokio::time::timeout(STATUS_TIMEOUT, self.prime()).await {
            Ok(Ok(())) => Ok(()),
            Ok(Err(error)) => not_available(error.to_string()),
            Err(_) => {
                not_available("the address range is not divided yet; see 'weave status ipam'".to_owned())
            }
        }
    }
}

/// Addresses of a container, without the IPv6 addresses that are derived from them.
struct AssignedAddresses {
    addresses: Vec<IpNetwork>,
    /// Receives the result if the addresses are still being saved.
    saved: Option<oneshot::Receiver<Result<(), BackendError>>>,
}

impl AssignedAddresses {
    /// Waits until the addresses are saved: until then, another container could get them after a crash.
    async fn saved(self) -> Result<(), CniError> {
        let Some(saved) = self.saved else { return Ok(()) };
        let saved = saved.await.unwrap_or(Err(BackendError::Stopping));
        saved.map_err(|error| failed("unable to allocate IP address", &error))
    }
}

/// Configuration of a container's interface.
struct Plan {
    addresses: Vec<IpNetwork>,
    /// At most one of each family.
    gateways: Vec<IpAddr>,
    routes: Vec<Route>,
    mac: Option<weave_net::Mac>,
    has_own_subnet: bool,
}

impl Plan {
    fn new(request: &Request, addresses: Vec<IpNetwork>, gateways: Vec<IpAddr>) -> Result<Self, CniError> {
        let ipam = request.config.ipam.as_ref();
        let mac = request.mac.as_deref().map(|text| {
            parse_mac(text)
                .ok_or_else(|| CniError::new(Code::Config, format!("invalid MAC address {text:?}")))
        });
        let first = |is_ipv4| addresses.iter().find(|address| address.is_ipv4() == is_ipv4);
        let families = [first(true), first(false)].into_iter().flatten();
        let routes = families.flat_map(|first| routes::plan(ipam, *first, gateway_of(&gateways, *first)));
        Ok(Self {
            routes: routes.collect(),
            mac: mac.transpose()?,
            has_own_subnet: ipam.is_some_and(|ipam| ipam.subnet.is_some()),
            addresses,
            gateways,
        })
    }

    fn outcome(&self, interface: Option<Interface>, request: &Request) -> Outcome {
        let address = |address: &IpNetwork| Address {
            address: *address,
            gateway: gateway_of(&self.gateways, *address),
        };
        let lists_routes = request
            .config
            .ipam
            .as_ref()
            .is_some_and(|ipam| ipam.routes.is_some());
        // Weave Net did not report the default route that it added itself.
        let routes = if lists_routes || request.version > Version::V0_3_0 {
            self.routes.clone()
        } else {
            Vec::new()
        };
        Outcome {
            addresses: self.addresses.iter().map(address).collect(),
            routes: if interface.is_some() || lists_routes {
                routes
            } else {
                Vec::new()
            },
            previous: request
                .config
                .prev_result
                .clone()
                .filter(|_| !request.only_address)
                .unwrap_or_default(),
            interface,
            dns: request.config.dns.clone().unwrap_or_default(),
        }
    }
}

/// Returns the gateway of the same family as an address.
fn gateway_of(gateways: &[IpAddr], address: IpNetwork) -> Option<IpAddr> {
    let mut gateways = gateways.iter().copied();
    gateways.find(|gateway| gateway.is_ipv4() == address.is_ipv4())
}

fn kernel_route(route: &Route) -> weave_net::routes::Route {
    weave_net::routes::Route {
        destination: (route.dst.network(), route.dst.prefix()),
        gateway: route.gw,
    }
}

fn other_error(error: impl std::fmt::Display) -> CniError {
    CniError::new(Code::Other, error.to_string())
}

fn failed(action: &str, error: &BackendError) -> CniError {
    let code = match error {
        BackendError::NotSaved(_) | BackendError::Stopping => Code::TryAgain,
        _ => Code::Other,
    };
    CniError::new(code, format!("{action}: {}", error.to_string().trim_end()))
}
