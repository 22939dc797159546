//! Decides where the connections of a service go, and describes the result for the status. No I/O.
//!
//! A [`ServicePlanner`] combines a service with the host's state and with what is known about its
//! targets. The resulting [`ServicePlan`] lists the targets of each listener, and whether the
//! kernel or the relay forwards to them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use weave_api_types::service::{ServiceStatus, TargetStatus};
use weave_api_types::v1::services::ServiceKind;
use weave_firewall::service::rules::{Audience, Frontend, Listener, NatDestination};
use weave_firewall::service::{ListenScope, ListenSpec, Protocol, Service, ServiceDirection};

use super::targets::TargetFindings;

/// Settings that enable forwarding of IPv4 and of IPv6.
const FORWARDING: [(&str, &str); 2] = [
    ("IPv4", "net.ipv4.ip_forward"),
    ("IPv6", "net.ipv6.conf.all.forwarding"),
];

/// Network configuration of this host.
pub(super) struct HostState {
    /// Name of the weave bridge.
    pub(super) bridge: String,
    /// Addresses with the name of their interface, without link-local ones.
    pub(super) addresses: Vec<(String, IpAddr)>,
    /// Interfaces that lead to other machines.
    pub(super) external: BTreeSet<String>,
    /// Whether the kernel forwards IPv4 and IPv6.
    pub(super) forwarding: [bool; 2],
}

impl HostState {
    /// Returns the frontends of a service: each address and protocol at which it listens now.
    pub(super) fn frontends(&self, listen: &ListenSpec) -> BTreeSet<Frontend> {
        self.addresses_in(&listen.place)
            .map(|ip| SocketAddr::new(ip, listen.port))
            .flat_map(|address| listen.protocols().map(move |protocol| (address, protocol)))
            .collect()
    }

    /// Returns the same frontends, grouped by address family and protocol.
    fn listeners(&self, listen: &ListenSpec) -> impl Iterator<Item = Listener> {
        let (ipv4, ipv6): (BTreeSet<IpAddr>, _) =
            self.addresses_in(&listen.place).partition(IpAddr::is_ipv4);
        let families = [ipv4, ipv6].into_iter().filter(|all| !all.is_empty());

        families.flat_map(move |addresses| {
            listen.protocols().map(move |protocol| Listener {
                addresses: addresses.clone(),
                port: listen.port,
                protocol,
            })
        })
    }

    /// Returns the addresses at which a service with this scope listens now.
    pub(super) fn addresses_in(&self, scope: &ListenScope) -> impl Iterator<Item = IpAddr> {
        self.addresses
            .iter()
            .filter(|(interface, ip)| self.is_in_scope(scope, interface, *ip))
            .map(|(_, ip)| *ip)
    }

    /// Returns whether a service with this scope listens at an address of the given interface.
    fn is_in_scope(&self, scope: &ListenScope, interface: &str, ip: IpAddr) -> bool {
        match scope {
            ListenScope::Bridge => interface == self.bridge,
            ListenScope::Everywhere => interface != self.bridge,
            ListenScope::Interface(name) => interface == name,
            ListenScope::Address(any) if any.is_unspecified() => {
                interface != self.bridge && any.is_ipv4() == ip.is_ipv4()
            }
            ListenScope::Address(address) => *address == ip,
        }
    }

    /// Returns the interfaces whose clients the kernel forwards.
    fn interfaces(&self, service: &Service) -> BTreeSet<String> {
        match service.kind {
            ServiceDirection::Import => BTreeSet::from([self.bridge.clone()]),
            ServiceDirection::Export | ServiceDirection::Route => {
                &self.external - &self.shut_interfaces(service)
            }
        }
    }

    /// Returns the external interfaces on which a service must not accept clients. For a service
    /// that is bound to one interface, these are all the others; otherwise there are none.
    fn shut_interfaces(&self, service: &Service) -> BTreeSet<String> {
        let ListenScope::Interface(named) = &service.listen.place else {
            return BTreeSet::new();
        };

        self.external
            .iter()
            .filter(|name| *name != named && *name != "lo")
            .cloned()
            .collect()
    }
}

/// Route from this host to an address of a target.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum TargetRoute {
    /// The address belongs to this host.
    Local,
    /// Through the bridge. For the listed protocols the target routes all its replies through this
    /// host, so the address of the client need not be masqueraded.
    Overlay(Vec<Protocol>),
    /// Through another interface.
    External,
    /// The address cannot be used, for this reason.
    Unusable(String),
}

/// Decisions for one service.
pub(super) struct ServicePlan {
    pub(super) listen: ListenSpec,
    pub(super) audience: Audience,
    pub(super) listeners: Vec<ListenerTargets>,
    pub(super) status: ServiceStatus,
}

/// Targets of one listener.
#[derive(Clone)]
pub(super) struct ListenerTargets {
    pub(super) listener: Listener,
    pub(super) targets: Vec<SocketAddr>,
    /// The same targets if the kernel can forward to all of them; otherwise empty.
    pub(super) in_kernel: Vec<NatDestination>,
}

/// Input of the decisions for one service.
pub(super) struct ServicePlanner<'a> {
    pub(super) service: &'a Service,
    pub(super) host: &'a HostState,
    pub(super) findings: &'a TargetFindings,
    pub(super) routes: BTreeMap<SocketAddr, TargetRoute>,
}

impl ServicePlanner<'_> {
    pub(super) fn plan(&self) -> ServicePlan {
        let Self { service, host, .. } = self;
        let mut listeners = Vec::new();
        let mut notes = BTreeSet::new();

        for listener in host.listeners(&service.listen) {
            let targets = self.choose(&listener);
            let mut in_kernel = targets
                .iter()
                .map(|target| self.destination(&listener, *target))
                .collect::<Option<Vec<_>>>()
                .unwrap_or_default();

            let family = usize::from(listener.is_ipv6());
            if !in_kernel.is_empty() && !host.forwarding[family] {
                in_kernel.clear();
                let (name, setting) = FORWARDING[family];
                notes.insert(format!(
                    "the daemon relays {name}; the kernel is faster: sysctl {setting}=1"
                ));
            }
            listeners.push(ListenerTargets {
                listener,
                targets,
                in_kernel,
            });
        }

        let no_address = match service.kind {
            ServiceDirection::Import => {
                "this host has no address on the weave network: run 'weave expose --for-services', \
                 unless 'weave doctor' says that the host is on hold or has no lease"
            }
            ServiceDirection::Export | ServiceDirection::Route => {
                "this host has no such address or interface at present"
            }
        };
        let status = ServiceStatus {
            kind: match service.kind {
                ServiceDirection::Export => ServiceKind::Export,
                ServiceDirection::Import => ServiceKind::Import,
                ServiceDirection::Route => ServiceKind::Route,
            },
            listen: service.listen.to_string(),
            targets: self.describe_targets(&listeners),
            errors: listeners
                .is_empty()
                .then(|| no_address.to_owned())
                .into_iter()
                .collect(),
            notes: notes.into_iter().collect(),
        };

        ServicePlan {
            listen: service.listen.clone(),
            audience: Audience {
                interfaces: host.interfaces(service),
                is_public: service.kind != ServiceDirection::Import,
                shut_interfaces: host.shut_interfaces(service),
            },
            listeners,
            status,
        }
    }

    /// Returns the targets of a listener: preferably those that are up, and among them those of the
    /// same address family. If all are down, all are tried, so that the first one to return serves
    /// its clients before the next probe.
    fn choose(&self, listener: &Listener) -> Vec<SocketAddr> {
        let usable = self
            .routes
            .iter()
            .filter(|(_, route)| !matches!(route, TargetRoute::Unusable(_)))
            .map(|(target, _)| *target);
        let best = usable
            .clone()
            .map(|target| self.rank(listener, target))
            .min();

        usable
            .filter(|target| Some(self.rank(listener, *target)) == best)
            .collect()
    }

    /// Returns the sort key of a target; lower is better.
    fn rank(&self, listener: &Listener, target: SocketAddr) -> (bool, bool) {
        let is_down = self.failure(target, listener.protocol).is_some();
        (is_down, target.is_ipv6() != listener.is_ipv6())
    }

    fn failure(&self, target: SocketAddr, protocol: Protocol) -> Option<String> {
        match self.routes.get(&target)? {
            TargetRoute::Unusable(why) => Some(why.clone()),
            _ => Some(
                self.findings
                    .health
                    .get(&target)?
                    .failure(protocol)?
                    .to_string(),
            ),
        }
    }

    /// Returns how the kernel forwards to a target; `None` if only the relay can.
    fn destination(&self, listener: &Listener, address: SocketAddr) -> Option<NatDestination> {
        let keeps_client = match self.routes.get(&address)? {
            // An import's clients arrive on the bridge, which never forwards a frame from the
            // overlay back to the overlay. Only the relay can serve them.
            TargetRoute::Overlay(_) if self.service.kind == ServiceDirection::Import => {
                return None;
            }
            TargetRoute::Overlay(returning) => returning.contains(&listener.protocol),
            TargetRoute::External => false,
            TargetRoute::Local | TargetRoute::Unusable(_) => return None,
        };

        let is_translatable = listener.is_ipv6() == address.is_ipv6()
            && !listener.addresses.iter().all(IpAddr::is_loopback);
        is_translatable.then_some(NatDestination {
            address,
            keeps_client,
        })
    }

    fn describe_targets(&self, listeners: &[ListenerTargets]) -> Vec<TargetStatus> {
        let mut all = Vec::new();
        for (position, target) in self.service.targets.iter().enumerate() {
            let named = TargetStatus {
                name: target.to_string(),
                ..TargetStatus::default()
            };
            let addresses = match self.findings.lookups.get(&position) {
                Some(Ok(addresses)) => addresses,
                other => {
                    let down = other.and_then(|lookup| lookup.clone().err());
                    all.push(TargetStatus { down, ..named });
                    continue;
                }
            };

            for address in addresses {
                // Many servers listen on one address family only, which is no fault, so the other
                // family is not shown.
                if !self.is_family_up(addresses, address.is_ipv4())
                    && self.is_family_up(addresses, address.is_ipv6())
                {
                    continue;
                }

                let kept = NatDestination {
                    address: *address,
                    keeps_client: true,
                };
                let keeping = listeners
                    .iter()
                    .filter(|choice| choice.in_kernel.contains(&kept));
                all.push(TargetStatus {
                    address: Some(*address),
                    checked: self.findings.health.contains_key(address),
                    down: self.down(*address),
                    sees_client: keeping
                        .map(|choice| choice.listener.protocol.to_string())
                        .collect(),
                    ..named.clone()
                });
            }
        }

        all
    }

    /// Returns whether any of the addresses in the family selected by `is_ipv4` is up.
    fn is_family_up(&self, addresses: &BTreeSet<SocketAddr>, is_ipv4: bool) -> bool {
        addresses
            .iter()
            .filter(|address| address.is_ipv4() == is_ipv4)
            .any(|address| self.down(*address).is_none())
    }

    /// Returns why an address is down; `None` if it is up. If only one of the two protocols fails,
    /// the text names it.
    fn down(&self, address: SocketAddr) -> Option<String> {
        let protocols = self.service.listen.protocols();
        let mut failures =
            protocols.map(|protocol| Some((protocol, self.failure(address, protocol)?)));
        let (protocol, why) = failures.clone().flatten().next()?;

        if failures.all(|failure| failure.is_some()) {
            Some(why)
        } else {
            Some(format!("{protocol}: {why}"))
        }
    }
}
