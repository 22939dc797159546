//! The reference model: who may reach what in a configuration. It is written from the documents,
//! and must use no code of weave. It follows a connection from host to host.
//!
//! Password, host keys, trusted subnets, fast path, bandwidth limits, restarts and the address
//! family do not appear here: they must change nothing. A scope changes which labels the admin
//! believes.

use std::net::{Ipv4Addr, SocketAddrV4};

use super::config::{
    ADMIN, BRIDGED, Config, Container, DOCKER0, Firewall, GROUP, HOSTS, LINK_LOCAL, Membership,
    Node, ON_EVERY_LINK, PORTS, Service, ServiceKind, docker_gateway, is_internal, is_named,
    is_on_docker_bridge, machine_at, network_of, subnet_of, uplink,
};
use super::probes::{Probe, ProbeKind};
use super::rules::{Action, Decision, Direction, SelectedPolicies};

/// Expected outcome of a probe.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ExpectedOutcome {
    /// The probe arrives at this node, and the answer returns.
    Answered(Node),
    /// The probe arrives at this node; there need not be a return path.
    Arrives(Node),
    Blocked,
    /// The documents promise nothing.
    Unspecified,
}
use ExpectedOutcome::{Answered, Arrives, Blocked, Unspecified};

impl ExpectedOutcome {
    fn only_if(self, condition: bool) -> Self {
        if condition { self } else { Blocked }
    }

    /// Keeps a prohibition, but promises no delivery, unless `is_promised`.
    fn promised_if(self, is_promised: bool) -> Self {
        if is_promised {
            self
        } else {
            Unspecified.only_if(self != Blocked)
        }
    }

    fn answered_if(self, has_return_path: bool) -> Self {
        match self {
            Answered(node) if !has_return_path => Arrives(node),
            other => other,
        }
    }
}

/// Where a connection enters a host, and the source address that it has there.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ClientOrigin {
    Process,
    Weave(Ipv4Addr),
    Uplink(Ipv4Addr),
    Docker(Ipv4Addr),
}

impl ClientOrigin {
    fn address(self) -> Option<Ipv4Addr> {
        match self {
            Self::Process => None,
            Self::Weave(ip) | Self::Uplink(ip) | Self::Docker(ip) => Some(ip),
        }
    }
}

/// A run of `policy check`: host, FROM and TO.
pub(super) type Question = (usize, Ipv4Addr, SocketAddrV4);

/// Returns whether networks keep a packet from an address: it is on another network, or outside an
/// internal one.
fn are_apart(source: Ipv4Addr, destination: Ipv4Addr) -> bool {
    match network_of(destination) {
        Some(network) => network_of(source) != Some(network),
        None => {
            is_internal(source)
                && !destination.is_multicast()
                && !ON_EVERY_LINK.contains(&destination)
        }
    }
}

impl Config {
    pub fn expect(&self, probe: &Probe) -> ExpectedOutcome {
        // The documents don't say how one host judges on behalf of the other, if they disagree
        // about a container's labels.
        if self.scope.is_some() && !self.policies.is_empty() && !self.is_direct(probe) {
            let open = self.without_rules().follow(probe);
            if matches!(open, Answered(to) | Arrives(to) if self.is_disputed(to) || self.is_disputed(probe.from))
            {
                return Unspecified;
            }
        }

        self.follow(probe)
    }

    /// Returns whether a probe between two containers must be blocked while the member's daemon is
    /// away. Each end applies the policies and labels that its host knows, but always to the present
    /// holder of an address.
    pub fn blocks_during_absence(&self, probe: &Probe, before: &Self) -> bool {
        let Some(target) = self.container_at(*probe.to.ip()) else {
            return false;
        };

        [
            (self.host_of(probe.from), Direction::Egress),
            (target.host, Direction::Ingress),
        ]
        .into_iter()
        .any(|(host, direction)| {
            let mut known = self.clone();
            if host != ADMIN {
                known.policies.clone_from(&before.policies);
                for (number, container) in &mut known.containers {
                    container.app = before
                        .containers
                        .get(number)
                        .map_or(container.app, |old| old.app);
                }
            }

            known
                .policies
                .retain(|_, policy| policy.direction == direction);
            known.expect(probe) == Blocked
        })
    }

    /// Returns whether a node is a container whose labels the admin does not accept.
    fn is_disputed(&self, node: Node) -> bool {
        match node {
            Node::Container(number) => !self.believes(ADMIN, &self.containers[&number]),
            _ => false,
        }
    }

    fn is_container_on_admin(&self, node: Node) -> bool {
        matches!(node, Node::Container(number) if self.containers[&number].host == ADMIN)
    }

    /// Returns whether a probe is addressed to containers that its sender reaches without the help
    /// of a host.
    fn is_direct(&self, probe: &Probe) -> bool {
        let is_for_containers = self.container_at(*probe.to.ip()).is_some()
            || matches!(probe.kind, ProbeKind::Broadcast(_));
        matches!(probe.from, Node::Container(_)) && is_for_containers
    }

    fn follow(&self, probe: &Probe) -> ExpectedOutcome {
        let (source, to) = (probe.source, probe.to);
        let expected = match (probe.from, probe.kind) {
            // No command opens a host to link-local senders, or at the ports of its bridge
            // (docs/reference/isolation.md).
            _ if source == LINK_LOCAL => Blocked,
            (_, ProbeKind::PortFrame(_)) => Blocked,
            (Node::Container(_), _) if is_on_docker_bridge(source) => {
                self.enter_docker_bridge(self.host_of(probe.from), source, to)
            }
            (Node::Container(number), _) => self.leave_container(&self.containers[&number], probe),
            (Node::Host(host), _) => self.at_host(host, ClientOrigin::Process, to),
            (Node::Bridged(host), _) => self.enter_docker_bridge(host, source, to),
            (Node::Lan(_), ProbeKind::Frame(_)) if subnet_of(source).is_some() => Blocked,
            (Node::Lan(router), _) => {
                let neighbour = HOSTS.into_iter().find(|host| uplink(*host) == *to.ip());
                self.at_host(
                    neighbour.unwrap_or(router),
                    ClientOrigin::Uplink(source),
                    to,
                )
            }
        };

        // Nothing is promised to a revoked host.
        let is_promised = !self.is_revoked
            || matches!(expected, Answered(to) | Arrives(to) if self.is_container_on_admin(to) && self.is_container_on_admin(probe.from));
        expected
            .promised_if(is_promised)
            .promised_if(probe.kind != ProbeKind::Tcp || matches!(expected, Answered(_)))
    }

    fn leave_container(&self, sender: &Container, probe: &Probe) -> ExpectedOutcome {
        let (source, to) = (probe.source, probe.to);
        let enter = |host| {
            self.at_host(host, ClientOrigin::Weave(source), to)
                .only_if(self.are_joined(sender.host, host))
        };
        let is_on_link = subnet_of(source) == subnet_of(*to.ip());

        match probe.kind {
            // Networks hold even where source addresses are not checked.
            _ if !sender.shares_network(source) || are_apart(source, *to.ip()) => Blocked,
            // The addresses of a revoked host's containers are free.
            _ if self.is_revoked && sender.may_float && !sender.addresses.contains(&source) => {
                Unspecified
            }
            // Only the fast path checks source addresses (docs/reference/isolation.md).
            _ if !self.may_use(sender, source) => {
                Unspecified.only_if(self.hosts[sender.host].no_fastdp)
            }
            // An IPv4 network allows no IPv6 address.
            _ if probe.ipv6 && !sender.addresses.contains(&source) => {
                Unspecified.only_if(self.hosts[sender.host].no_fastdp)
            }
            ProbeKind::Broadcast(receiver) => self.broadcast(sender, probe, receiver),
            ProbeKind::Frame(Node::Host(_)) if to.ip().is_loopback() => Blocked,
            ProbeKind::Frame(Node::Host(host)) if ON_EVERY_LINK.contains(to.ip()) => {
                Unspecified.only_if(self.presence(host, source).is_open())
            }
            ProbeKind::Frame(Node::Host(host)) => enter(host).promised_if(false),
            ProbeKind::Frame(receiver) if to.ip().is_multicast() => {
                let mut ways: Vec<_> = self
                    .addresses(receiver)
                    .into_iter()
                    .filter(|ip| !is_on_docker_bridge(*ip))
                    .map(|ip| self.direct(sender, source, SocketAddrV4::new(ip, to.port())))
                    .collect();
                ways.push(self.broadcast(sender, probe, receiver));
                Unspecified.only_if(ways.iter().any(|way| *way != Blocked))
            }
            ProbeKind::Frame(_) => self
                .direct(sender, source, to)
                .answered_if(false)
                .promised_if(is_on_link),
            _ if is_on_link => self
                .host_at(*to.ip())
                .map_or_else(|| self.direct(sender, source, to), enter),
            _ if sender.uses_gateway() => {
                self.at_host(sender.host, ClientOrigin::Docker(source), to)
            }
            _ => enter(sender.host).only_if(self.router(sender).is_some()),
        }
    }

    /// Follows a connection from an `eth0` on a bridge of Docker. On `docker0`, rules hold as on
    /// weave, but networks don't.
    fn enter_docker_bridge(
        &self,
        host: usize,
        source: Ipv4Addr,
        to: SocketAddrV4,
    ) -> ExpectedOutcome {
        if docker_gateway(*to.ip()).is_none_or(|gateway| gateway == *to.ip()) {
            return self.at_host(host, ClientOrigin::Docker(source), to);
        }
        // On `docker_gwbridge` a container talks only to the host, and Docker routes nothing
        // between its bridges.
        if [source, *to.ip()].map(docker_gateway) != [Some(DOCKER0); 2] {
            return Blocked;
        }

        let may_send = self
            .container_at(source)
            .is_none_or(|sender| self.may_send(sender, to));
        // Nothing vouches for the address of a sender with further sources
        // (docs/reference/policy.md).
        let is_unchecked = self
            .container_at(source)
            .is_some_and(|sender| sender.may_float);
        let needs_proof = self
            .container_at(*to.ip())
            .is_some_and(|target| !self.selected(target, Direction::Ingress).0.is_empty());

        self.leave_docker_bridge(host, Some(source), to)
            .only_if(may_send)
            .promised_if(!(is_unchecked && needs_proof))
    }

    /// Follows a connection to an `eth0` on a bridge of Docker. `client` is as in
    /// [`Self::send_on`].
    fn leave_docker_bridge(
        &self,
        host: usize,
        client: Option<Ipv4Addr>,
        to: SocketAddrV4,
    ) -> ExpectedOutcome {
        let Some(target) = self.container_at(*to.ip()) else {
            return Answered(Node::Bridged(host)).only_if(*to.ip() == BRIDGED);
        };
        Answered(Node::Container(target.number))
            .only_if(client.is_none_or(|client| self.admits(target, client, to.port())))
    }

    /// Returns whether frames pass between two hosts.
    fn are_joined(&self, host: usize, other: usize) -> bool {
        host == other || !self.is_revoked
    }

    /// Returns whether a container may send from an address: its own, or a free one in the network
    /// that it is allowed.
    fn may_use(&self, sender: &Container, source: Ipv4Addr) -> bool {
        let is_allowed = sender.may_float && subnet_of(source) == Some(sender.subnets[0]);
        sender.addresses.contains(&source) || (is_allowed && self.container_at(source).is_none())
    }

    fn direct(&self, sender: &Container, source: Ipv4Addr, to: SocketAddrV4) -> ExpectedOutcome {
        self.container_at(*to.ip()).map_or(Blocked, |target| {
            Answered(Node::Container(target.number))
                .only_if(!are_apart(source, *to.ip()))
                .only_if(self.are_joined(sender.host, target.host))
                .only_if(self.may_send(sender, to) && self.admits(target, source, to.port()))
        })
    }

    fn at_host(&self, host: usize, client: ClientOrigin, to: SocketAddrV4) -> ExpectedOutcome {
        let this = &self.hosts[host];
        let is_local = self.addresses(Node::Host(host)).contains(to.ip());
        let (sender, origin) = match client {
            ClientOrigin::Weave(ip) => (self.container_at(ip), Some(self.presence(host, ip))),
            ClientOrigin::Docker(ip) => (self.container_at(ip), None),
            _ => (None, None),
        };

        // A container's own host is a destination like any other.
        if sender.is_some_and(|sender| !self.may_send(sender, to)) {
            return Blocked;
        }

        if let Some(service) = self.service_at(host, to) {
            let target = service.target;
            let may_send = sender.is_none_or(|sender| self.may_be_passed_on(sender, target));
            // Policy cannot keep a container from itself.
            let is_itself = sender.is_some_and(|sender| sender.addresses.contains(target.ip()));
            return match self
                .serve(host, client, service, *to.ip())
                .only_if(may_send)
            {
                Blocked if is_itself => Unspecified,
                served => served,
            };
        }

        if origin.is_some_and(|origin| !origin.is_open()) {
            return Blocked;
        }

        if is_local {
            // Which of its addresses a host answers at is up to its kernel.
            let is_usual = match client {
                ClientOrigin::Weave(ip) => {
                    subnet_of(*to.ip()).is_none_or(|subnet| Some(subnet) == subnet_of(ip))
                }
                _ => subnet_of(*to.ip()).is_none(),
            };
            return Answered(Node::Host(host))
                .only_if(PORTS.contains(&to.port()))
                .only_if(client == ClientOrigin::Process || this.firewall != Firewall::Ufw)
                .promised_if(is_usual);
        }

        let destination = self.presence(host, *to.ip());
        let is_inwards = subnet_of(*to.ip()).is_some();
        let own_container = self
            .container_at(*to.ip())
            .filter(|target| target.host == host);
        let behind_gateway = own_container.filter(|_| self.may_be_gateway_for(host, *to.ip()));
        if let (ClientOrigin::Process, Some(target)) = (client, behind_gateway) {
            return Answered(Node::Container(target.number))
                .only_if(PORTS.contains(&to.port()))
                .promised_if(target.uses_gateway() || destination.is_open());
        }

        match client {
            ClientOrigin::Process => self
                .send_on(host, None, to)
                .only_if(!is_inwards || destination.is_open()),
            _ if !this.forwards => Blocked,
            // No interface of either end gets a container into another network.
            ClientOrigin::Weave(_) | ClientOrigin::Docker(_)
                if is_inwards || is_on_docker_bridge(*to.ip()) =>
            {
                Blocked
            }
            ClientOrigin::Weave(_) if origin.is_some_and(|origin| origin.without_masquerade) => {
                machine_at(host, *to.ip()).map_or(Unspecified, |other| {
                    Answered(Node::Lan(other)).answered_if(other == host)
                })
            }
            ClientOrigin::Weave(_) | ClientOrigin::Docker(_) => self.send_on(host, None, to),
            ClientOrigin::Uplink(_)
                if !destination.is_exposed || subnet_of(*to.ip()).is_some_and(is_named) =>
            {
                Blocked
            }
            ClientOrigin::Uplink(source) if destination.without_masquerade => {
                self.container_at(*to.ip()).map_or(Unspecified, |target| {
                    Answered(Node::Container(target.number))
                        .only_if(self.admits(target, source, to.port()))
                        .answered_if(target.host == host)
                        .promised_if(self.faces_outside(*to.ip()))
                })
            }
            ClientOrigin::Uplink(source) => self.send_on(host, Some(source), to),
        }
    }

    /// Returns whether a container's address can serve clients outside weave that keep their own
    /// addresses: it has an exit, and no default route leads through another interface.
    fn faces_outside(&self, ip: Ipv4Addr) -> bool {
        !is_internal(ip)
            && self
                .container_at(ip)
                .is_none_or(|target| self.replies_through(target, ip))
    }

    /// Returns whether a container's default route, if it has one, leads through the interface with
    /// this address.
    fn replies_through(&self, target: &Container, ip: Ipv4Addr) -> bool {
        self.router(target).is_none_or(|router| {
            target.eth0.is_none()
                && !target.uses_gateway()
                && target.has_one_interface_for(ip, router)
        })
    }

    /// Returns the service that listens at an address and port of a host.
    fn service_at(&self, host: usize, to: SocketAddrV4) -> Option<&Service> {
        self.hosts[host].services.iter().find(|service| {
            let address = match service.kind {
                ServiceKind::Import if is_internal(*to.ip()) => None,
                ServiceKind::Import => self.presence(host, *to.ip()).address,
                _ => Some(uplink(host)),
            };
            address == Some(*to.ip()) && service.port == to.port()
        })
    }

    /// Returns the target of the service that listens at an address and port, on whichever host.
    pub fn service_target(&self, to: SocketAddrV4) -> Option<SocketAddrV4> {
        let host = self.host_at(*to.ip())?;
        Some(self.service_at(host, to)?.target)
    }

    fn serve(
        &self,
        host: usize,
        client: ClientOrigin,
        service: &Service,
        address: Ipv4Addr,
    ) -> ExpectedOutcome {
        let served = self.send_on(host, client.address(), service.target);
        match (service.kind, client) {
            (ServiceKind::Export | ServiceKind::Route, _)
            | (ServiceKind::Import, ClientOrigin::Process) => served,
            (ServiceKind::Import, ClientOrigin::Weave(ip)) => {
                served.promised_if(subnet_of(ip) == subnet_of(address))
            }
            (ServiceKind::Published, ClientOrigin::Uplink(_)) => served
                .only_if(
                    self.hosts[host].forwards
                        && self.presence(host, *service.target.ip()).is_open(),
                )
                .only_if(!is_internal(*service.target.ip()))
                .promised_if(self.faces_outside(*service.target.ip())),
            (ServiceKind::Import | ServiceKind::Published, _) => Blocked,
        }
    }

    /// Follows a connection that leaves a host with the host's address. `client` is its real
    /// sender, unless that is a process of the host.
    fn send_on(&self, host: usize, client: Option<Ipv4Addr>, to: SocketAddrV4) -> ExpectedOutcome {
        let ip = *to.ip();
        if ip.is_loopback() {
            return Answered(Node::Host(host));
        }
        if is_on_docker_bridge(ip) {
            return self.leave_docker_bridge(host, client, to);
        }
        if subnet_of(ip).is_none() {
            return match (machine_at(host, ip), self.host_at(ip)) {
                (Some(other), _) => Answered(Node::Lan(other)),
                (_, Some(other)) => self.at_host(other, ClientOrigin::Uplink(uplink(host)), to),
                _ => Unspecified,
            };
        }

        let Some(own) = self.presence(host, ip).address else {
            return Blocked;
        };
        match (self.container_at(ip), self.host_at(ip)) {
            (Some(target), _) => Answered(Node::Container(target.number))
                .only_if(self.are_joined(host, target.host))
                .only_if(PORTS.contains(&to.port()))
                .only_if(client.is_none_or(|client| self.admits(target, client, to.port())))
                .only_if(target.host == host || self.admits(target, own, to.port())),
            (_, Some(other)) if other != host && !self.is_revoked => {
                self.at_host(other, ClientOrigin::Weave(own), to)
            }
            _ => Blocked,
        }
    }

    fn broadcast(&self, sender: &Container, probe: &Probe, receiver: Node) -> ExpectedOutcome {
        let (source, address, port) = (probe.source, *probe.to.ip(), probe.to.port());
        let needs_rule = address != GROUP || self.membership == Membership::Keys;
        let target = match receiver {
            // The labels of the other host's containers no longer shut a frame out.
            Node::Container(number) if self.is_revoked => {
                return Unspecified.only_if(self.containers[&number].host == sender.host);
            }
            Node::Host(host) if !self.are_joined(host, sender.host) => return Blocked,
            Node::Container(number) => &self.containers[&number],
            Node::Host(host) => {
                let is_gateway = host == sender.host && self.may_be_gateway_for(host, source);
                return Unspecified
                    .only_if(is_gateway || self.presence(host, source).is_open())
                    .only_if(!needs_rule || self.may_send(sender, probe.to));
            }
            Node::Lan(_) | Node::Bridged(_) => return Blocked,
        };

        let passes = |decision| {
            decision == Decision::Allowed || (decision == Decision::Isolated && !needs_rule)
        };
        let [egress, ingress] = [(sender, Direction::Egress), (target, Direction::Ingress)]
            .map(|(container, direction)| self.selected(container, direction));

        // One frame reaches all containers, so a rule that shuts out one of them stops it.
        let attached: Vec<_> = self
            .containers
            .values()
            .flat_map(|other| other.addresses.clone())
            .collect();
        let is_excepted = |ip| egress.rules().any(|rule| rule.excepts(ip, port));
        let is_excluded = |ip: &Ipv4Addr| match egress.decide(self.end(sender.host, *ip), port) {
            Decision::Allowed => false,
            Decision::Isolated => needs_rule && is_excepted(*ip),
            Decision::Denied => true,
        };

        // Whether a Deny or an `except` that an earlier rule overrides stops the frame is not
        // specified.
        let hosts = HOSTS.map(|host| self.addresses(Node::Host(host))).concat();
        let secondary = self.containers.values().flat_map(|other| &other.eth0);
        let is_named = (attached
            .iter()
            .chain(secondary)
            .chain(&hosts)
            .chain([&address]))
        .any(|ip| self.has_denial(&egress, sender.host, *ip, port) || is_excepted(*ip));

        let is_neighbour = target.address_in(subnet_of(source)).is_some();
        // The servers join the group on the first interface.
        let is_listening =
            address != GROUP || target.has_one_interface_for(source, target.addresses[0]);

        Arrives(receiver)
            .only_if(target.shares_network(source))
            .promised_if(is_listening)
            .only_if(passes(egress.decide(self.end(sender.host, address), port)))
            .only_if(passes(ingress.decide(self.end(target.host, source), port)))
            .only_if(!attached.iter().any(is_excluded))
            .only_if(is_neighbour || address.is_multicast())
            .promised_if(
                is_neighbour
                    && !is_named
                    && (needs_rule || !self.has_denial(&ingress, target.host, source, port)),
            )
    }

    /// Returns whether any `Deny` matches an address and port on a host, even if an earlier rule
    /// overrides it.
    fn has_denial(
        &self,
        selected: &SelectedPolicies,
        host: usize,
        ip: Ipv4Addr,
        port: u16,
    ) -> bool {
        selected
            .rules()
            .any(|rule| rule.action == Action::Deny && rule.matches(self.end(host, ip), port))
    }

    /// Returns the runs of `policy check` that must all say "allowed" exactly if the probe arrives,
    /// provided that it would arrive without policies. `any_host` is asked where every host knows
    /// the answer.
    pub fn questions(&self, probe: &Probe, any_host: usize) -> Vec<Question> {
        let (source, to) = (probe.source, probe.to);
        let (target, owner) = (self.container_at(*to.ip()), self.host_at(*to.ip()));
        let service = owner.and_then(|host| self.service_at(host, to));
        let bridge = |host| self.presence(host, *to.ip()).address;
        let ask = |host| vec![(host, source, to)];

        match (probe.from, target, owner) {
            // No host knows where another one sends a connection on to.
            _ if service.is_some_and(|it| {
                matches!(it.kind, ServiceKind::Route | ServiceKind::Published)
            }) =>
            {
                vec![]
            }
            // Only its own host knows an address on a bridge of Docker.
            (Node::Container(_) | Node::Bridged(_), ..) if is_on_docker_bridge(*to.ip()) => {
                ask(self.host_of(probe.from))
            }
            (Node::Bridged(own), None, _) if owner != Some(1 - own) => ask(own),
            (Node::Container(_), Some(_), _) => ask(any_host),
            (Node::Container(number), None, _) => {
                let own = self.containers[&number].host;
                match owner {
                    Some(host) if subnet_of(*to.ip()).is_some() && service.is_some() => ask(host),
                    Some(host) if host != own && service.is_some() => vec![],
                    _ => ask(own),
                }
            }
            (Node::Host(host), Some(_), _) => bridge(host)
                .map(|own| (host, own, to))
                .into_iter()
                .collect(),
            (Node::Lan(host), Some(target), _) => {
                let is_masqueraded =
                    target.host != host && !self.presence(host, *to.ip()).without_masquerade;
                let second = if is_masqueraded {
                    bridge(host).map(|own| (host, own, to))
                } else {
                    None
                };
                ask(host).into_iter().chain(second).collect()
            }
            (Node::Lan(_), None, Some(host)) if *to.ip() == uplink(host) => ask(host),
            _ => vec![],
        }
    }

    fn selected<'a>(
        &'a self,
        container: &'a Container,
        direction: Direction,
    ) -> SelectedPolicies<'a> {
        let all = container.sandbox.iter().chain(self.policies.values());
        let selected = all.filter(|policy| {
            policy.direction == direction && policy.subject.is_none_or(|app| app == container.app)
        });
        SelectedPolicies(selected.collect())
    }

    fn decide(
        &self,
        container: &Container,
        direction: Direction,
        other: Ipv4Addr,
        port: u16,
    ) -> Decision {
        let holder = self
            .containers
            .values()
            .find(|candidate| candidate.eth0 == Some(other));
        let primary = holder.map_or(&[][..], |holder| &holder.addresses);
        self.selected(container, direction).decide_with(
            self.end(container.host, other),
            primary,
            port,
        )
    }

    /// Returns whether a container's egress rules allow a connection.
    pub fn may_send(&self, sender: &Container, to: SocketAddrV4) -> bool {
        self.decide(sender, Direction::Egress, *to.ip(), to.port()) == Decision::Allowed
    }

    /// As [`Self::may_send`], for the target of a service, which a sandbox need not list
    /// (docs/reference/sandbox.md).
    fn may_be_passed_on(&self, sender: &Container, target: SocketAddrV4) -> bool {
        let unlabelled = Container {
            sandbox: None,
            ..sender.clone()
        };
        self.may_send(&unlabelled, target)
    }

    /// Returns whether a container's ingress rules allow a connection.
    pub fn admits(&self, target: &Container, source: Ipv4Addr, port: u16) -> bool {
        self.decide(target, Direction::Ingress, source, port) == Decision::Allowed
    }
}
