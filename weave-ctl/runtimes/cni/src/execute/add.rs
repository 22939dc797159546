//! The CNI command ADD, which attaches a container (control.md 5.4). It validates the requested
//! subnet and addresses, gives the bridge a gateway address if needed, has the container's
//! interface created with its routes, and returns an `AddResult`.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;
use std::time::Duration;

use serde_json::json;
use weave_api_types::v1::addresses::AddressUse;
use weave_container_net::attach;
use weave_endpoints::control::{AddressLifetime, AddressPreference};
use weave_endpoints::host::AddHostAddresses;
use weave_endpoints::{
    EndpointContainer, EndpointSlot, Error, Options, Record, Runtime, SavedNamespace,
    WantedAddress, check_network, qualify,
};
use weave_firewall::gateway::Use;
use weave_host_net::bandwidth::{BandwidthLimit, BandwidthLimits};
use weave_host_net::ipv6;
use weave_netlink::{Netns, mac_text, parse_mac};
use weave_policy::records::Endpoint;
use weave_policy::workload::check_name;
use weave_process::problems::ContainerFeature;
use weave_types::address::{Cidr, IpNetwork, ipv4};
use weave_types::network::NetworkName;
use weave_types::owner::OwnerId;
use weave_types::sources;
use weave_types::usable;

use super::Cni;
use crate::config::{Ipam, Route};
use crate::error::{CniError, CniErrorCode};
use crate::request::{ANNOTATION, ChosenAddress, CniRequest, PodIdentity};
use crate::result::{AddResult, ResultAddress, ResultInterface};
use crate::routes;
use crate::version::CniVersion;

/// Time limit for the allocation of an address, which waits until the address range is divided.
const ADDRESS_TIMEOUT: Option<Duration> = Some(Duration::from_secs(20));
/// Prefix length of an IPv6 address that the runtime requests without one.
const IPV6_PREFIX: u8 = 64;
/// Port of name servers; `resolv.conf` cannot name another one.
const DNS_PORT: u16 = 53;

const CHOSEN_ADDRESS: ContainerFeature = ContainerFeature {
    effect: "the address is not the requested one",
    advice: "remove the annotation, or launch weave with --ip-annotation and create the pod again",
};

fn invalid(text: String) -> CniError {
    CniErrorCode::Config.error(text)
}

/// Checks that the request's subnet, addresses and gateways are usable. This must happen before the
/// bridge is given an address for the request.
fn check_values(
    ipam: Option<&Ipam>,
    subnet: Option<Cidr>,
    chosen: &[IpNetwork],
) -> usable::Checked {
    WantedAddress::Any(subnet).check()?;
    chosen
        .iter()
        .copied()
        .try_for_each(usable::interface_address)?;

    let routes = ipam.iter().flat_map(|ipam| ipam.routes.iter().flatten());
    // Allow the unspecified address as a gateway: to the kernel it means a route without one.
    let gateway = ipam.and_then(|ipam| ipam.gateway);
    let mut gateways = routes.filter_map(|route| route.gw).chain(gateway);
    gateways.try_for_each(usable::host_or_all)
}

impl Cni {
    /// Attaches a container to the network of its configuration.
    pub(super) async fn add(
        &self,
        request: &CniRequest,
        root: &Path,
    ) -> Result<AddResult, CniError> {
        let _keeps_gateways = self.adding.read().await;
        let network = self.acquire_network(request).await?;

        let mut request = request.clone();
        if let Some(network) = &network {
            request.config.adapt_to(network);
        }

        let name = network.as_ref().map(|network| &network.name);
        let mut result = self.attach(&request, name, root).await?;

        // Add WeaveDNS to the result, because the author of the configuration cannot know the
        // address of the gateway.
        if request.config.dns.is_none()
            && !request.only_address
            && routes::needs_gateway(request.config.ipam.as_ref())
            && let Some((server, domain)) = self.nameserver(&result)
        {
            result.dns.insert("nameservers".to_owned(), json!([server]));
            result.dns.insert("search".to_owned(), json!([domain]));
        }

        Ok(result)
    }

    /// Returns the pool of named networks, if it is only a part of `subnet`.
    fn pool_within(&self, subnet: Cidr) -> Option<Cidr> {
        let pool = self.endpoints.control().node.networks().pool();
        pool.filter(|pool| {
            subnet.prefix_len < pool.prefix_len && subnet.range().contains(pool.addr)
        })
    }

    /// Checks that neither the subnet nor a chosen address leads to another network than the
    /// configured one.
    fn check_membership(
        &self,
        subnet: Cidr,
        chosen: &[IpNetwork],
        network: Option<&NetworkName>,
    ) -> Result<(), CniError> {
        let networks = self.endpoints.control().node.networks();
        // If the subnet contains the whole pool, addresses are allocated from the default subnet
        // instead, so the subnet itself needs no check.
        let spanned = self.pool_within(subnet);
        let mut all: Vec<_> = chosen.iter().map(IpNetwork::ip).collect();
        if spanned.is_none() {
            all.push(subnet.ip());
        }

        for ip in all {
            check_network(&networks, ip, network).map_err(|why| invalid(why.to_string()))?;
        }

        Ok(())
    }

    /// Allocates addresses for a container and attaches it.
    async fn attach(
        &self,
        request: &CniRequest,
        network: Option<&NetworkName>,
        root: &Path,
    ) -> Result<AddResult, CniError> {
        let settings = self.endpoints.settings();
        let ipam = request.config.ipam.as_ref();
        let (subnet, chosen) = self.validate(request, network)?;

        let mtu = request.config.mtu.unwrap_or(0);
        let range = if ipv6::is_mtu_sufficient(mtu) {
            settings.ipv6
        } else {
            None
        };

        let slot = self.endpoints.lock(&request.attachment.to_string()).await;
        let mut gateways: Vec<_> = ipam.and_then(|ipam| ipam.gateway).into_iter().collect();
        if request.only_address {
            let addresses = self.take_addresses(slot, request, chosen, subnet).await?;
            let addresses = ipv6::complete(range, &addresses);
            return Ok(result(request, &addresses, &gateways, None));
        }

        if slot.port().await?.is_some() {
            let container = &request.attachment.container;
            let ifname = &request.attachment.ifname;
            let text = format!("container {container} already has the interface {ifname}");
            return Err(CniErrorCode::Other.error(text));
        }

        let ns = self.open_namespace(root, &request.netns)?;
        let mut record = self.describe(request, &ns).await?;

        // Keep the port's name locked until the end, so that concurrent calls can't choose it too.
        let name_lock = self.endpoints.try_lock(&record.port);
        if self
            .is_port_name_taken(&record, name_lock.is_some())
            .await?
        {
            record.port = request.attachment.other_port();
        }

        // The bridge gets its address before the container does, so that the gateway is the same on
        // every start.
        if routes::needs_gateway(ipam) {
            gateways = self.bridge_addresses(subnet, network).await?;
        }

        let mut wanted: Vec<_> = chosen.into_iter().map(WantedAddress::Exact).collect();
        if wanted.is_empty() {
            wanted.push(WantedAddress::Any(Some(subnet)));
        }
        let ipam = ipam.cloned();
        let through = gateways.clone();
        let plan = move |addresses: &[IpNetwork]| {
            kernel_routes(ipam.as_ref(), &ipv6::complete(range, addresses), &through)
        };

        let attaching = slot.attach(weave_endpoints::InterfaceRequest {
            wanted,
            ns: Some(ns),
            routes: Some(Box::new(plan)),
            timeout: ADDRESS_TIMEOUT,
            ..record.into()
        });
        let record = attaching.await?.log();
        self.report_ignored_annotation(request, &record.port);

        let interface = ResultInterface {
            host_end: record.port.clone(),
            name: record.interface.name.clone(),
            mac: mac_text(record.interface.mac.unwrap_or_default()),
            netns: request.netns.clone(),
        };
        let addresses = ipv6::complete(range, &record.networks());
        Ok(result(request, &addresses, &gateways, Some(interface)))
    }

    /// Validates a request, and returns its subnet and the addresses that were chosen explicitly.
    fn validate(
        &self,
        request: &CniRequest,
        network: Option<&NetworkName>,
    ) -> Result<(Cidr, Vec<IpNetwork>), CniError> {
        let default = self.endpoints.settings().default_subnet.ok_or_else(|| {
            CniErrorCode::Other
                .error("address allocation is disabled (launch --ipalloc-range=\"\")")
        })?;
        let subnet = request.config.subnet()?.unwrap_or(default);
        let chosen = self.chosen_addresses(request, subnet)?;

        let ipam = request.config.ipam.as_ref();
        check_values(ipam, Some(subnet).filter(|own| *own != default), &chosen)
            .map_err(|why| invalid(why.to_string()))?;
        self.check_membership(subnet, &chosen, network)?;

        Ok((subnet, chosen))
    }

    /// Returns whether the name of a record's port is in use. It may belong to another interface of
    /// the container, or to a container with a similar ID. `has_lock` is whether the caller could
    /// lock it.
    async fn is_port_name_taken(&self, record: &Record, has_lock: bool) -> Result<bool, CniError> {
        let others = self
            .endpoints
            .records(|other: &Record| other.port == record.port && other.owner != record.owner)
            .await;
        if !has_lock || !others.is_empty() {
            return Ok(true);
        }

        let link = self.endpoints.netlink().find_link(&record.port).await?;
        Ok(link.is_some())
    }

    /// Records a problem if the pod asks for an address with an annotation, but this host doesn't
    /// allow that.
    fn report_ignored_annotation(&self, request: &CniRequest, port: &str) {
        if request.addresses.is_empty()
            && request.annotated().is_some()
            && !self.endpoints.settings().allows_ip_annotation
        {
            let reason = format!("the annotation {ANNOTATION} is ignored without --ip-annotation");
            CHOSEN_ADDRESS.record(port, Err(reason));
        }
    }

    /// Returns the addresses that the runtime or the pod has chosen. Network policy identifies pods
    /// by their addresses, so a pod's author may only choose one if the operator allows it, and
    /// only within `subnet`.
    fn chosen_addresses(
        &self,
        request: &CniRequest,
        subnet: Cidr,
    ) -> Result<Vec<IpNetwork>, CniError> {
        if !request.addresses.is_empty() {
            return self.with_prefixes(&request.addresses, subnet);
        }
        let Some(annotated) = request.annotated() else {
            return Ok(Vec::new());
        };
        if !self.endpoints.settings().allows_ip_annotation {
            return Ok(Vec::new());
        }

        let chosen: Vec<IpNetwork> = self.with_prefixes(&annotated?, subnet)?;
        // Keep annotated addresses out of the pool, because a named network could later be created
        // around them.
        let subnet = match self.pool_within(subnet) {
            Some(_) => self.endpoints.settings().default_subnet.unwrap_or(subnet),
            None => subnet,
        };

        let outside = chosen
            .iter()
            .map(IpNetwork::ip)
            .find(|ip| !matches!(*ip, IpAddr::V4(ip) if subnet.range().contains(ip.into())));
        match outside {
            Some(outside) => Err(invalid(format!(
                "{ANNOTATION}: {outside} is outside {subnet}"
            ))),
            None => Ok(chosen),
        }
    }

    /// Translates a request into the record of its interface. Outside Kubernetes, the labels are
    /// those in the network's configuration.
    async fn describe(&self, request: &CniRequest, ns: &Netns) -> Result<Record, CniError> {
        let settings = self.endpoints.settings();
        let config = &request.config;
        let id = &request.attachment.container;
        let PodIdentity {
            namespace,
            name,
            uid,
        } = &request.pod;

        let [ingress, egress] = config.bandwidth().map(|(rate, burst)| {
            BandwidthLimit::new(rate, burst).map_err(|why| invalid(format!("bandwidth: {why}")))
        });

        let mut container = EndpointContainer {
            id: id.clone(),
            name: name.clone().unwrap_or_else(|| format!("{id:.12}")),
            aliases: chosen_aliases(request),
            namespace: Some(SavedNamespace::of(ns, &request.netns).await?),
            limits: Some(BandwidthLimits {
                ingress: ingress?,
                egress: egress?,
            }),
            ..EndpointContainer::default()
        };

        if settings.is_kubernetes
            && let Some(namespace) = namespace
            && let Some(name) = name
        {
            check_name(namespace).map_err(Error::Labels)?;
            check_name(name).map_err(Error::Labels)?;
            let uid = uid.as_deref().unwrap_or_default();
            container.labels = Some(Endpoint::of_pod(namespace, name, uid));
        } else {
            container.set_labels(config.labels(), &BTreeSet::new())?;
        }

        let is_podman = uid.is_none() && (namespace.is_none() || namespace == name);
        // Only honour this label for podman. In Kubernetes, a pod's author can pass labels to the
        // plugin, and must not be able to widen the pod's own source addresses.
        if is_podman
            && !settings.is_kubernetes
            && let Some(sources) = config.labels().get(sources::LABEL)
        {
            container.sources = sources.parse().map_err(Error::from)?;
        }

        if let Some(name) = name
            && !is_podman
        {
            let namespace = namespace.as_deref().unwrap_or_default();
            container.name = format!("{namespace}/{name}");
        } else if let Some(domain) = &settings.domain
            && let Some(name) = name
        {
            let names = container.aliases.iter().chain([name]);
            container.dns_names = names.map(|name| qualify(name, domain)).collect();
        }

        Ok(Record {
            owner: request.attachment.to_string().into(),
            runtime: Runtime::Cni,
            port: request.attachment.port(),
            container,
            interface: attach::Interface {
                name: request.attachment.ifname.clone(),
                mac: request.mac.as_deref().map(parse_chosen_mac).transpose()?,
                substitute_mac: None,
                mtu: config.mtu.unwrap_or(0),
                hairpin: config.hairpin_mode.unwrap_or(true),
                // Containers without a subnet of their own share the default subnet and need no
                // filter.
                multicast_filter: config
                    .ipam
                    .as_ref()
                    .is_some_and(|ipam| ipam.subnet.is_some()),
                routes: Vec::new(),
            },
            options: Options {
                dns: true,
                ..Options::default()
            },
            ..Record::default()
        })
    }

    /// Allocates or claims the addresses for an interface that another plugin creates.
    async fn take_addresses(
        &self,
        slot: EndpointSlot,
        request: &CniRequest,
        chosen: Vec<IpNetwork>,
        subnet: Cidr,
    ) -> Result<Vec<IpNetwork>, Error> {
        let control = self.endpoints.control();
        let owner = OwnerId::from(request.attachment.to_string());

        let take = async {
            if chosen.is_empty() {
                let allocated = control
                    .allocate(
                        &owner,
                        subnet,
                        AddressPreference::default(),
                        AddressLifetime::UntilReleased,
                    )
                    .await?;
                return allocated.saved.await.map(|()| vec![allocated.cidr.into()]);
            }

            let claimed: Vec<_> = ipv4(&chosen).collect();
            for cidr in claimed {
                control
                    .claim(&owner, cidr, AddressLifetime::UntilReleased)
                    .await?;
            }
            Ok(chosen)
        };

        let taken = self.endpoints.within(ADDRESS_TIMEOUT, take).await;
        if taken.is_err() {
            slot.detach(None).await?;
        }
        taken
    }

    fn with_prefixes(
        &self,
        chosen: &[ChosenAddress],
        subnet: Cidr,
    ) -> Result<Vec<IpNetwork>, CniError> {
        chosen
            .iter()
            .map(|address| self.with_prefix(*address, subnet))
            .collect()
    }

    /// Adds the prefix length to a chosen address. An IPv6 address that is derived from an IPv4
    /// address is replaced by that IPv4 address.
    fn with_prefix(&self, chosen: ChosenAddress, subnet: Cidr) -> Result<IpNetwork, CniError> {
        let range = self.endpoints.settings().ipv6;
        let (ip, prefix) = match chosen.ip {
            IpAddr::V6(ip) => match range.and_then(|range| range.implied_by(ip)) {
                Some(addr) => (Ipv4Addr::from(addr).into(), subnet.prefix_len),
                None => (ip.into(), chosen.prefix.unwrap_or(IPV6_PREFIX)),
            },
            ip => (ip, chosen.prefix.unwrap_or(subnet.prefix_len)),
        };
        IpNetwork::new(ip, prefix).map_err(|error| invalid(error.to_string()))
    }

    /// Returns an address of the bridge that serves the subnet of a container, and the IPv6 address
    /// that it implies. Allocates an address if the bridge has none, and makes it a gateway.
    async fn bridge_addresses(
        &self,
        subnet: Cidr,
        network: Option<&NetworkName>,
    ) -> Result<Vec<IpAddr>, Error> {
        let control = self.endpoints.control();
        let _exposing = self.exposing.lock().await;
        let networks = control.node.networks();

        let on_network = |purpose| {
            let mut all: Vec<_> = ipv4(&control.host.addresses(purpose)).collect();
            all.retain(|cidr| check_network(&networks, cidr.ip(), network).is_ok());
            all.into_iter()
        };
        let inside = on_network(Use::Service).find(|cidr| subnet.range().contains(cidr.addr));
        let around = on_network(Use::Gateway).find(|cidr| cidr.range().contains(subnet.addr));
        let existing = inside
            .or(around)
            .map(|found| WantedAddress::Exact(found.into()));

        let adding = self.endpoints.add_host_addresses(
            AddHostAddresses {
                wanted: vec![existing.unwrap_or(WantedAddress::Any(Some(subnet)))],
                purpose: AddressUse::Gateway,
                masquerade: true,
                route: false,
                name: None,
                with_dns: false,
            },
            ADDRESS_TIMEOUT,
        );

        let all = ipv6::complete(self.endpoints.settings().ipv6, &adding.await?.addresses);
        Ok(all.iter().map(IpNetwork::ip).collect())
    }

    /// Returns the address at which a new container reaches WeaveDNS, and the domain. Unless the
    /// user has chosen an address, WeaveDNS answers at the gateway.
    pub(super) fn nameserver(&self, result: &AddResult) -> Option<(IpAddr, &str)> {
        let settings = self.endpoints.settings();
        let server = self
            .endpoints
            .control()
            .dns_address()
            .filter(|server| server.port() == DNS_PORT)?;

        let address = if settings.is_dns_address_chosen && !server.ip().is_unspecified() {
            Some(IpAddr::V4(*server.ip())).filter(|address| !address.is_loopback())
        } else {
            result.addresses.first()?.gateway
        };
        Some((address?, settings.domain.as_deref()?.trim_end_matches('.')))
    }
}

/// Returns the container's aliases, except for its short ID, which podman adds without being asked.
fn chosen_aliases(request: &CniRequest) -> Vec<String> {
    let id = &request.attachment.container;
    request
        .aliases
        .iter()
        .filter(|alias| alias.len() != 12 || !id.starts_with(*alias))
        .cloned()
        .collect()
}

fn parse_chosen_mac(text: &str) -> Result<[u8; 6], CniError> {
    parse_mac(text).ok_or_else(|| invalid(format!("invalid MAC address {text:?}")))
}

/// Returns the gateway of the same family as an address.
fn gateway_of(gateways: &[IpAddr], address: IpNetwork) -> Option<IpAddr> {
    let mut all = gateways.iter().copied();
    all.find(|gateway| gateway.is_ipv4() == address.is_ipv4())
}

/// Returns the routes of both families.
fn plan_routes(ipam: Option<&Ipam>, addresses: &[IpNetwork], gateways: &[IpAddr]) -> Vec<Route> {
    let first_ipv4 = addresses.iter().find(|address| address.is_ipv4());
    let first_ipv6 = addresses.iter().find(|address| address.is_ipv6());
    let families = [first_ipv4, first_ipv6].into_iter().flatten();
    families
        .flat_map(|first| routes::plan(ipam, *first, gateway_of(gateways, *first)))
        .collect()
}

/// Returns the result of `plan_routes` in the form that is installed in the kernel.
fn kernel_routes(
    ipam: Option<&Ipam>,
    addresses: &[IpNetwork],
    gateways: &[IpAddr],
) -> Vec<weave_netlink::routes::Route> {
    plan_routes(ipam, addresses, gateways)
        .into_iter()
        .map(|route| weave_netlink::routes::Route {
            destination: (route.dst.network(), route.dst.prefix()),
            gateway: route.gw,
        })
        .collect()
}

fn result(
    request: &CniRequest,
    addresses: &[IpNetwork],
    gateways: &[IpAddr],
    interface: Option<ResultInterface>,
) -> AddResult {
    let config = &request.config;
    let ipam = request.config.ipam.as_ref();
    // Up to CNI 0.3.0, only report routes that were configured explicitly. This matches Weave Net,
    // which didn't report the default route that it added.
    let shows_routes = ipam.is_some_and(|ipam| ipam.routes.is_some())
        || (interface.is_some() && request.version > CniVersion::V0_3_0);
    let previous = if request.only_address {
        None
    } else {
        config.prev_result.clone()
    };

    AddResult {
        addresses: addresses
            .iter()
            .map(|address| ResultAddress {
                address: *address,
                gateway: gateway_of(gateways, *address),
            })
            .collect(),
        routes: plan_routes(ipam, if shows_routes { addresses } else { &[] }, gateways),
        previous: previous.unwrap_or_default(),
        interface,
        dns: config.dns.clone().unwrap_or_default(),
    }
}
