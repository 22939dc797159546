//! Port forwarding of `weave service`, as installed on this host. Reads the host's network state
//! for the planner, then applies its plans: sets up NAT rules, userspace proxies and reply routes
//! in containers, and deletes stale connection tracking entries.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use tokio::sync::watch;
use weave_container_net::reply_route;
use weave_firewall::managed::ManagedTable;
use weave_firewall::mesh_ports;
use weave_firewall::service::conntrack::{self, TrackedFlow};
use weave_firewall::service::rules::{self, Frontend, PortForward};
use weave_firewall::service::{self, Protocol, Service, ServiceDirection};
use weave_host_net::ipv6;
use weave_host_net::weave_link::WeaveLink;
use weave_netlink::link::Link;
use weave_netlink::{NetError, Netlink, underlay};
use weave_node_handle::NodeHandle;
use weave_policy::explain::ForwardedConnection;
use weave_reconciler::policy::Enforced;
use weave_reconciler::{HostHandle, TrafficRules};
use weave_types::address::IpNetwork;

use super::plan::{HostState, ServicePlan, ServicePlanner, TargetRoute};
use super::relay::Relay;
use super::targets::TargetFindings;

/// Time after which the routes in a container are written again, as the container may have changed
/// them.
const ROUTE_AGE: Duration = Duration::from_secs(30);

/// Result of [`reply_route::ensure`], with its time.
#[derive(Clone, Copy, Debug)]
struct ReplyRoute {
    is_routed: bool,
    written: Instant,
}

/// State of all services in the kernel.
pub(super) struct InstalledServices {
    nl: Netlink,
    node: NodeHandle,
    traffic_rules: TrafficRules,
    policy: Enforced,
    bridge: String,
    /// Ranges from which containers get their addresses.
    ranges: Vec<IpNetwork>,
    /// Interfaces as of the latest [`InstalledServices::read_host`].
    links: Vec<Link>,
    relays: BTreeMap<Frontend, Relay>,
    /// Cached results of [`reply_route::ensure`], keyed by interface index, target and protocol.
    reply_routes: BTreeMap<(u32, SocketAddr, Protocol), ReplyRoute>,
    /// Addresses from which this host reaches the targets.
    sources: BTreeMap<IpAddr, IpAddr>,
    /// Targets of all frontends, for `weave policy check`.
    pub(super) forwarded: watch::Sender<Vec<ForwardedConnection>>,
    forwards: Vec<PortForward>,
    table: ManagedTable,
}

impl InstalledServices {
    pub(super) fn new(node: &NodeHandle, host: &HostHandle) -> Self {
        let range: Vec<IpNetwork> = host.config().range.into_iter().map(Into::into).collect();
        Self {
            nl: host.netlink().clone(),
            node: node.clone(),
            traffic_rules: host.traffic_rules().clone(),
            policy: host.policy().enforced().clone(),
            bridge: host.config().options.weave_bridge.clone(),
            ranges: ipv6::complete(host.config().ipv6, &range),
            links: Vec::new(),
            relays: BTreeMap::new(),
            reply_routes: BTreeMap::new(),
            sources: BTreeMap::new(),
            forwarded: watch::Sender::default(),
            forwards: Vec::new(),
            table: ManagedTable::new(rules::TABLES),
        }
    }

    /// Takes over the rules of the previous daemon. Returns whether there are any.
    pub(super) async fn adopt(&mut self) -> bool {
        self.table.adopt(self.nl.ns()).await
    }

    /// Returns whether another program has changed the rules. If so, they are marked as not
    /// installed, so that the next [`InstalledServices::apply`] restores them.
    pub(super) async fn forget_if_changed(&mut self) -> bool {
        self.table.was_changed(self.nl.ns()).await
    }

    /// Returns whether an address is on an internal network.
    fn is_internal(&self, ip: IpAddr) -> bool {
        self.node
            .networks()
            .at(ip)
            .is_some_and(|entry| entry.network.internal)
    }

    pub(super) async fn read_host(&mut self) -> Result<HostState, NetError> {
        if self.node.started().await.is_err() {
            // The daemon is stopping and may never have loaded the networks. Never return, so that
            // the rules stay as they are.
            return std::future::pending().await;
        }

        self.links = self.nl.links().await?;
        let mut addresses = underlay::addresses(&self.nl).await?;
        // Leave out addresses on internal networks. A service listening there would let their
        // containers reach the outside.
        addresses.retain(|(_, ip)| !self.is_internal(*ip));

        Ok(HostState {
            bridge: self.bridge.clone(),
            addresses: addresses
                .into_iter()
                .filter_map(|(index, ip)| Some((self.link_name(index)?, ip)))
                .collect(),
            external: mesh_ports::external_devices(&self.nl, &self.links, &self.bridge).await,
            forwarding: service::forwarding(self.nl.ns()).await,
        })
    }

    fn link_name(&self, index: u32) -> Option<String> {
        let link = self.links.iter().find(|link| link.index == index)?;
        Some(link.name.clone())
    }

    /// Returns the plans of the services, after adding the routes that they need in containers.
    pub(super) async fn plan(
        &mut self,
        services: &[(&Service, TargetFindings)],
    ) -> Result<Vec<ServicePlan>, NetError> {
        let mut plans = Vec::new();
        self.sources.clear();
        self.reply_routes
            .retain(|_, route| !services.is_empty() && route.written.elapsed() < ROUTE_AGE);
        if services.is_empty() {
            return Ok(plans);
        }

        let host = &self.read_host().await?;
        for (service, findings) in services {
            let mut routes = BTreeMap::new();
            for address in findings.addresses() {
                routes.insert(address, self.route(service, host, address).await);
            }
            let planner = ServicePlanner {
                service,
                host,
                findings,
                routes,
            };
            plans.push(planner.plan());
        }

        Ok(plans)
    }

    async fn route(
        &mut self,
        service: &Service,
        host: &HostState,
        target: SocketAddr,
    ) -> TargetRoute {
        let frontends = host.frontends(&service.listen);
        if frontends.iter().any(|(address, _)| *address == target) {
            return TargetRoute::Unusable("the target is the service itself".to_owned());
        }

        let path = underlay::path_to(&self.nl, target.ip()).await;
        self.sources
            .extend(path.iter().map(|path| (target.ip(), path.source)));
        let networks = self.node.networks();
        if let Some(entry) = networks.at(target.ip())
            && !path.as_ref().is_ok_and(|path| {
                networks.at(path.source) == Some(entry)
                    && (path.local || self.leads_to(path, target.ip()))
            })
        {
            let name = &entry.network.name;
            return TargetRoute::Unusable(format!(
                "this host has no address on its network: run 'weave expose --for-services --network {name}'"
            ));
        }

        match path {
            Ok(path) if path.local => TargetRoute::Local,
            Ok(path) if self.leads_to(&path, target.ip()) => {
                TargetRoute::Overlay(self.route_replies(service, target).await)
            }
            _ if self.ranges.iter().any(|range| range.contains(target.ip())) => TargetRoute::Unusable(
                "this host has no address in its subnet: run 'weave expose --for-services net:SUBNET'"
                    .to_owned(),
            ),
            Ok(_) => TargetRoute::External,
            Err(_) => TargetRoute::Unusable("no route".to_owned()),
        }
    }

    /// Returns whether a route leads to the target container, either through the weave bridge or
    /// through the gateway of a named network. A gateway only reaches containers on this host.
    fn leads_to(&self, path: &underlay::UnderlayPath, target: IpAddr) -> bool {
        let is_gateway = self
            .links
            .iter()
            .any(|link| link.is_gateway() && link.index == path.oif);
        let mut identities = self.links.iter().filter_map(Link::identity);

        path.device == self.bridge || (is_gateway && identities.any(|port| port.has(target)))
    }

    /// Routes the replies of a container on this host through the bridge. Returns the protocols for
    /// which that worked.
    async fn route_replies(&mut self, service: &Service, target: SocketAddr) -> Vec<Protocol> {
        let port = self
            .links
            .iter()
            .find(|link| has_address(link, target.ip()));
        let mut routed = Vec::new();

        // These connections are masqueraded, so they need no reply route. On an internal network
        // they have to be, because it drops replies to addresses outside its subnet.
        if service.kind == ServiceDirection::Import
            || service.masquerade
            || self.is_internal(target.ip())
        {
            return routed;
        }
        let Some(port) = port else {
            return routed;
        };

        for protocol in service.listen.protocols() {
            let ReplyRoute { is_routed, .. } =
                match self.reply_routes.entry((port.index, target, protocol)) {
                    Entry::Occupied(known) => *known.get(),
                    Entry::Vacant(new) => {
                        let result = reply_route::ensure(&self.nl, port, target, protocol).await;
                        if let Err(error) = &result {
                            tracing::debug!(%error, "a service's target has no reply route");
                        }
                        *new.insert(ReplyRoute {
                            is_routed: result.unwrap_or(false),
                            written: Instant::now(),
                        })
                    }
                };
            routed.extend(is_routed.then_some(protocol));
        }

        routed
    }

    /// Carries out the plans, and records the failures of individual services in their status. With
    /// `keep_rules`, the NAT rules of the previous daemon are left in place.
    pub(super) async fn apply(
        &mut self,
        plans: &mut [ServicePlan],
        keep_rules: bool,
    ) -> Result<(), NetError> {
        let forwards = self.update_relays(plans).await;

        let mut forwarded = Vec::new();
        for (&(frontend, protocol), choice) in plans.iter().flat_map(|plan| &plan.frontends) {
            forwarded.extend(choice.targets.iter().map(|target| ForwardedConnection {
                frontend,
                protocol: protocol as u8,
                target: *target,
                source: *self.sources.get(&target.ip()).unwrap_or(&frontend.ip()),
            }));
        }
        self.forwarded.send_replace(forwarded);

        let frontends: BTreeSet<Frontend> = self.relays.keys().copied().collect();
        self.traffic_rules.admit_services(frontends).await;
        if keep_rules {
            return Ok(());
        }

        let ns = self.nl.ns();
        let had_rules = self.table.is_installed() || !self.forwards.is_empty();
        let script = (!plans.is_empty()).then(|| rules::script(&forwards));
        if had_rules && script.is_none() {
            reply_route::clear_services(&self.nl).await?;
        }
        let is_written = self.table.set(ns, script).await?;
        if !is_written || (self.forwards.is_empty() && forwards.is_empty()) {
            return Ok(());
        }

        let old = std::mem::replace(&mut self.forwards, forwards.clone());
        if let Err(error) = conntrack::delete(ns, move |flow| is_stale(flow, &old, &forwards)).await
        {
            tracing::warn!(%error, "UDP clients of services may stay with their previous targets");
        }

        Ok(())
    }

    /// Gives each frontend (listen address and protocol) a relay with the current targets, and
    /// stops all other relays. Returns the NAT rules of the frontends.
    async fn update_relays(&mut self, plans: &mut [ServicePlan]) -> Vec<PortForward> {
        let mut running = std::mem::take(&mut self.relays);
        let mut forwards = Vec::new();

        for plan in plans {
            for (frontend, choice) in &plan.frontends {
                let relay = match running.remove(frontend) {
                    Some(relay) => Ok(relay),
                    // An address has moved to the interface of another service with the same port.
                    None if self.relays.contains_key(frontend) => {
                        Err(std::io::ErrorKind::AddrInUse.into())
                    }
                    None => Relay::start(*frontend, &self.policy),
                };

                let (address, protocol) = frontend;
                let relay = match relay {
                    Ok(relay) => relay,
                    Err(error) => {
                        plan.status
                            .errors
                            .push(format!("cannot listen at {address}/{protocol}: {error}"));
                        continue;
                    }
                };

                relay.targets.send_replace(choice.targets.clone());
                forwards.push(PortForward {
                    frontend: *frontend,
                    interfaces: plan.interfaces.clone(),
                    is_public: plan.is_public,
                    shut_interfaces: plan.shut_interfaces.clone(),
                    destinations: choice.in_kernel.clone(),
                    relay: relay.address,
                    refuses: choice.targets.is_empty(),
                });
                self.relays.insert(*frontend, relay);
            }
        }

        forwards
    }
}

/// Returns whether a port of the bridge leads to the container with this address.
fn has_address(link: &Link, ip: IpAddr) -> bool {
    link.identity()
        .is_some_and(|identity| identity.addrs.contains(&ip))
}

/// Returns whether a flow must end after the rules have changed from `old` to `new`: all flows of a
/// removed service, and UDP flows that the new rules would not create. TCP connections stay with
/// their server.
fn is_stale(flow: TrackedFlow, old: &[PortForward], new: &[PortForward]) -> bool {
    let Some(forward) = new.iter().find(|forward| forward.frontend == flow.frontend) else {
        return old.iter().any(|forward| forward.frontend == flow.frontend);
    };

    let mut destinations = forward.destinations.iter();
    let is_valid = destinations.any(|to| {
        to.address == flow.destination && (to.keeps_client || flow.seen_as.ip() != flow.client.ip())
    });
    flow.frontend.1 == Protocol::Udp && !is_valid && flow.destination != forward.relay
}
