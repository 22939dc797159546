//! Port forwarding of `weave service`, as installed on this host. Reads the host's network state
//! for the planner, then applies its plans: sets up NAT rules, userspace proxies and reply routes
//! in containers, and deletes stale connection tracking entries.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::watch;
use weave_container_net::reply_route;
use weave_firewall::managed::IncrementalTable;
use weave_firewall::mesh_ports;
use weave_firewall::service::conntrack::{self, TrackedFlow};
use weave_firewall::service::rules::{self, Frontend, Listener, PortForward};
use weave_firewall::service::{self, ListenSpec, Protocol, Service, ServiceDirection};
use weave_host_net::ipv6;
use weave_host_net::weave_link::WeaveLink;
use weave_netlink::link::Link;
use weave_netlink::{NetError, Netlink, underlay};
use weave_node_handle::NodeHandle;
use weave_policy::explain::ForwardedConnection;
use weave_reconciler::policy::Enforced;
use weave_reconciler::{HostHandle, TrafficRules};
use weave_types::address::IpNetwork;

use super::plan::{HostState, ListenerTargets, ServicePlan, ServicePlanner, TargetRoute};
use super::relay::{Relay, RelayRoute};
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

/// Where the connections of all services go.
#[derive(Default)]
pub(super) struct Forwarding {
    listeners: Vec<ListenerTargets>,
    /// Addresses from which this host reaches the targets.
    sources: BTreeMap<IpAddr, IpAddr>,
}

impl Forwarding {
    /// Returns each pair of a frontend and a target.
    pub(super) fn connections(&self) -> Vec<ForwardedConnection> {
        let mut all = Vec::new();
        for ListenerTargets {
            listener, targets, ..
        } in &self.listeners
        {
            for ip in &listener.addresses {
                all.extend(targets.iter().map(|target| ForwardedConnection {
                    frontend: SocketAddr::new(*ip, listener.port),
                    protocol: listener.protocol as u8,
                    target: *target,
                    source: *self.sources.get(&target.ip()).unwrap_or(ip),
                }));
            }
        }

        all
    }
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
    /// Addresses of this host's containers, each with the position of its port in `links`.
    ports: BTreeMap<IpAddr, usize>,
    /// Relays by service, protocol, and whether they serve IPv6.
    relays: HashMap<(ListenSpec, Protocol, bool), Relay>,
    /// Cached results of [`reply_route::ensure`], keyed by interface index, target and protocol.
    reply_routes: BTreeMap<(u32, SocketAddr, Protocol), ReplyRoute>,
    /// Routes to the targets as of the latest plans; `None` if there is none.
    paths: BTreeMap<IpAddr, Option<underlay::UnderlayPath>>,
    /// For `weave policy check`.
    pub(super) forwarding: watch::Sender<Forwarding>,
    forwards: Arc<ForwardIndex>,
    table: IncrementalTable,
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
            ports: BTreeMap::new(),
            relays: HashMap::new(),
            reply_routes: BTreeMap::new(),
            paths: BTreeMap::new(),
            forwarding: watch::Sender::default(),
            forwards: Arc::default(),
            table: IncrementalTable::new(rules::TABLES),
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
        self.ports.clear();
        for (position, link) in self.links.iter().enumerate().rev() {
            let addresses = link
                .identity()
                .into_iter()
                .flat_map(|identity| identity.addrs);
            self.ports.extend(addresses.map(|ip| (ip, position)));
        }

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
        self.paths.clear();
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
        let mut own = host.addresses_in(&service.listen.place);
        if target.port() == service.listen.port && own.any(|ip| ip == target.ip()) {
            return TargetRoute::Unusable("the target is the service itself".to_owned());
        }

        let path = match self.paths.entry(target.ip()) {
            Entry::Occupied(known) => known.get().clone(),
            Entry::Vacant(new) => new
                .insert(underlay::path_to(&self.nl, target.ip()).await.ok())
                .clone(),
        };
        let networks = self.node.networks();
        if let Some(entry) = networks.at(target.ip())
            && !path.as_ref().is_some_and(|path| {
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
            Some(path) if path.local => TargetRoute::Local,
            Some(path) if self.leads_to(&path, target.ip()) => {
                TargetRoute::Overlay(self.route_replies(service, target).await)
            }
            _ if self.ranges.iter().any(|range| range.contains(target.ip())) => TargetRoute::Unusable(
                "this host has no address in its subnet: run 'weave expose --for-services net:SUBNET'"
                    .to_owned(),
            ),
            Some(_) => TargetRoute::External,
            None => TargetRoute::Unusable("no route".to_owned()),
        }
    }

    /// Returns whether a route leads to the target container, either through the weave bridge or
    /// through the gateway of a named network. A gateway only reaches containers on this host.
    fn leads_to(&self, path: &underlay::UnderlayPath, target: IpAddr) -> bool {
        let is_gateway = self
            .links
            .iter()
            .any(|link| link.is_gateway() && link.index == path.oif);

        path.device == self.bridge || (is_gateway && self.ports.contains_key(&target))
    }

    /// Routes the replies of a container on this host through the bridge. Returns the protocols for
    /// which that worked.
    async fn route_replies(&mut self, service: &Service, target: SocketAddr) -> Vec<Protocol> {
        let port = self
            .ports
            .get(&target.ip())
            .map(|position| &self.links[*position]);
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
        let forwards = self.update_relays(plans);

        let paths = self.paths.iter();
        self.forwarding.send_replace(Forwarding {
            listeners: plans
                .iter_mut()
                .flat_map(|plan| plan.listeners.drain(..))
                .collect(),
            sources: paths
                .filter_map(|(ip, path)| Some((*ip, path.as_ref()?.source)))
                .collect(),
        });

        let listeners = forwards.iter().map(|forward| forward.listener.clone());
        self.traffic_rules.admit_services(listeners.collect()).await;
        if keep_rules {
            return Ok(());
        }

        let ns = self.nl.ns();
        if self.table.is_installed() && !forwards.is_empty() && self.forwards.all == forwards {
            return Ok(());
        }

        let had_rules = self.table.is_installed() || !self.forwards.all.is_empty();
        let mut content = self.table.draft();
        if !plans.is_empty() {
            rules::write(&mut content, &forwards);
        } else if had_rules {
            reply_route::clear_services(&self.nl).await?;
        }
        let is_written = self.table.set(ns, content).await?;
        if !is_written || (self.forwards.all.is_empty() && forwards.is_empty()) {
            return Ok(());
        }

        let forwards = Arc::new(ForwardIndex::new(forwards));
        let old = std::mem::replace(&mut self.forwards, Arc::clone(&forwards));
        if let Err(error) = conntrack::delete(ns, move |flow| is_stale(flow, &old, &forwards)).await
        {
            tracing::warn!(%error, "UDP clients of services may stay with their previous targets");
        }

        Ok(())
    }

    /// Gives each listener a relay with the current targets, and stops all other relays. Returns
    /// the NAT rules of the listeners.
    fn update_relays(&mut self, plans: &mut [ServicePlan]) -> Vec<PortForward> {
        let mut running = std::mem::take(&mut self.relays);
        let mut taken = BTreeMap::<_, BTreeSet<IpAddr>>::new();
        let mut forwards = Vec::new();

        for plan in plans {
            for choice in &plan.listeners {
                let mut listener = choice.listener.clone();
                let Listener { port, protocol, .. } = listener;
                let mut fail = |ip: IpAddr, error: &std::io::Error| {
                    let address = SocketAddr::new(ip, port);
                    let text = format!("cannot listen at {address}/{protocol}: {error}");
                    plan.status.errors.push(text);
                };

                // An address can move to the interface of another service with the same port.
                let taken = taken.entry((port, protocol)).or_default();
                for ip in listener.addresses.extract_if(.., |ip| !taken.insert(*ip)) {
                    fail(ip, &std::io::ErrorKind::AddrInUse.into());
                }
                let Some(&first) = listener.addresses.first() else {
                    continue;
                };

                let key = (plan.listen.clone(), protocol, listener.is_ipv6());
                let start = || Relay::start(&listener, &self.policy);
                let relay = match running.remove(&key).map_or_else(start, Ok) {
                    Ok(relay) => relay,
                    Err(error) => {
                        fail(first, &error);
                        continue;
                    }
                };

                relay.route.send_replace(RelayRoute {
                    addresses: listener.addresses.clone(),
                    targets: choice.targets.clone(),
                });
                forwards.push(PortForward {
                    listener,
                    audience: plan.audience.clone(),
                    destinations: choice.in_kernel.clone(),
                    relay_port: relay.port,
                    refuses: choice.targets.is_empty(),
                });
                self.relays.insert(key, relay);
            }
        }

        forwards
    }
}

/// Forwards that can be looked up by a frontend.
#[derive(Default)]
struct ForwardIndex {
    all: Vec<PortForward>,
    /// Positions in `all`, by port.
    by_port: BTreeMap<u16, Vec<usize>>,
}

impl ForwardIndex {
    fn new(all: Vec<PortForward>) -> Self {
        let mut by_port = BTreeMap::<_, Vec<_>>::new();
        for (position, forward) in all.iter().enumerate() {
            by_port
                .entry(forward.listener.port)
                .or_default()
                .push(position);
        }

        Self { all, by_port }
    }

    fn at(&self, (address, protocol): Frontend) -> Option<&PortForward> {
        let positions = self.by_port.get(&address.port())?.iter();

        positions
            .map(|position| &self.all[*position])
            .find(|forward| {
                forward.listener.protocol == protocol
                    && forward.listener.addresses.contains(&address.ip())
            })
    }
}

/// Returns whether a flow must end after the rules have changed from `old` to `new`: all flows of a
/// removed service, and UDP flows that the new rules would not create. TCP connections stay with
/// their server.
fn is_stale(flow: TrackedFlow, old: &ForwardIndex, new: &ForwardIndex) -> bool {
    let Some(forward) = new.at(flow.frontend) else {
        return old.at(flow.frontend).is_some();
    };

    let relay = SocketAddr::new(flow.frontend.0.ip(), forward.relay_port);
    let mut destinations = forward.destinations.iter();
    let is_valid = destinations.any(|to| {
        to.address == flow.destination && (to.keeps_client || flow.seen_as.ip() != flow.client.ip())
    });
    flow.frontend.1 == Protocol::Udp && !is_valid && flow.destination != relay
}
