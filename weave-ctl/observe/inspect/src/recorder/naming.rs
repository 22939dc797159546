//! Turns the kernel's counts, which only have addresses, into `FlowAggregate`s. `NamingContext`
//! names both ends, and finds the policy rule that explains a denial. This module does no I/O.

use std::net::IpAddr;

use weave_common::aggregates::AggregateKey;
use weave_common::ip_addr;
use weave_common::policy::UDP;
use weave_dns_server::lookups::{QueryFate, UnreportedQueries};
use weave_policy::domains::NameResolution;
use weave_policy::explain::{self, Ruling};
use weave_policy::workload::Port;
use weave_policy::world::{ServiceFrontend, World};
use weave_policy::{Direction, sandbox};

use super::{ProbeSender, UnnamedCounts};
use crate::messages::{End, FlowAggregate, Kind};

const NO_RULE: &str = "no rule denies it now; the policy has changed, or one end had just started and its labels were not known yet";
const EXPIRED: &str = "no rule denies its name now; the policy has changed, or the client has used an address that has expired";

/// The information that is needed to name addresses.
pub(super) struct NamingContext<'a> {
    /// The current containers, and those as of the previous reading. The latter are needed to name
    /// containers that have just stopped.
    pub(super) worlds: [&'a World; 2],
    /// Nickname of this host.
    pub(super) host: &'a str,
}

impl UnnamedCounts {
    pub(super) fn remote(&self) -> IpAddr {
        ip_addr(self.key.remote)
    }

    pub(super) fn port(&self) -> Port {
        Port {
            protocol: self.key.protocol,
            number: self.key.port,
        }
    }

    pub(super) fn is_at_client(&self) -> bool {
        self.key.flags & AggregateKey::OUTBOUND != 0
    }

    pub(super) fn is_denied(&self) -> bool {
        self.key.flags & AggregateKey::DENIED != 0
    }
}

impl NamingContext<'_> {
    /// Returns the aggregates of an entry: one for each name that has led the client to the server.
    pub(super) fn aggregates(&self, counted: &UnnamedCounts) -> Vec<FlowAggregate> {
        let mut aggregate = self.aggregate(counted);
        if aggregate.to.kind != Kind::Outside || counted.names.is_empty() {
            return vec![aggregate];
        }

        // The kernel can't tell sites at one address apart, so the names get equal shares of the
        // counts.
        let shares = counted.names.len() as u64;
        aggregate.connections = aggregate.connections.div_ceil(shares);
        aggregate.bytes /= shares;

        let [world, _] = self.worlds;
        counted
            .names
            .iter()
            .map(|resolution: &NameResolution| {
                let own = aggregate.rule.as_ref().and(self.own_address(counted));
                let hint =
                    own.and_then(|own| world.private_address_hint(own, resolution, counted.port()));
                FlowAggregate {
                    to: End {
                        address: (!world.accepts(resolution)).then_some(resolution.address),
                        ..End::named(Kind::Domain, &resolution.name)
                    },
                    near_miss: hint.or_else(|| aggregate.near_miss.clone()),
                    ..aggregate.clone()
                }
            })
            .collect()
    }

    /// Returns an aggregate for DNS queries that aren't reflected in any connection.
    pub(super) fn queries(&self, queries: &UnreportedQueries) -> FlowAggregate {
        let workload = self
            .worlds
            .iter()
            .find_map(|world| world.workload(queries.client));
        let denied = queries.fate == QueryFate::Refused;
        let from = workload.map_or_else(|| End::named(Kind::Container, &queries.client), End::of);

        FlowAggregate {
            from,
            to: End::named(Kind::Domain, &queries.name),
            port: Port {
                protocol: UDP,
                number: weave_dns_server::server::PORT,
            },
            denied,
            at_client: true,
            connections: queries.count,
            probes: 0,
            answered: !denied,
            is_counted_by_pods: false,
            bytes: 0,
            idle_seconds: 0,
            rule: denied.then(|| sandbox::refusal(workload)),
            is_audit: false,
            near_miss: None,
        }
    }

    fn aggregate(&self, counted: &UnnamedCounts) -> FlowAggregate {
        let [world, _] = self.worlds;
        let remote = self.remote_end(counted);
        let local = self.local_end(counted, remote.kind);
        let why = self.objection(counted);
        let is_audit = why.as_ref().is_some_and(Ruling::is_audit);

        // In front of a published port or behind a service, the host drops packets where no
        // container's port counts them. So infer the drop: a rule denies the traffic, and nothing
        // was ever accepted.
        let is_judged_by_host = counted.is_forwarded
            || remote.kind == Kind::Host
            || (counted.is_at_client()
                && world
                    .published_elsewhere
                    .contains_key(&(counted.remote(), counted.port())));
        let is_dropped =
            is_judged_by_host && why.is_some() && !is_audit && counted.counts.accepted == 0;

        let (rule, near_miss) = match why {
            Some(ruling) => (Some(ruling.reason), ruling.near_miss),
            None if counted.is_denied() && !counted.names.is_empty() => {
                (Some(EXPIRED.to_owned()), None)
            }
            None => (counted.is_denied().then(|| NO_RULE.to_owned()), None),
        };

        let (from, mut to) = if counted.is_at_client() {
            (local, remote)
        } else {
            (remote, local)
        };
        let mut port = counted.port();

        // If the client was dropped in front of a published port, the server's port counted
        // nothing. Name the server here, so that the denial is shown against it.
        if is_dropped
            && !counted.is_denied()
            && let Some((server, target)) = world.published_at(counted.remote(), port)
            && let Some(workload) = world.workload(server)
        {
            to = End::of(workload);
            port = target;
        }

        FlowAggregate {
            is_counted_by_pods: to.kind == Kind::Service
                && world.is_service_of_pods(counted.remote(), counted.port()),
            from,
            to,
            port,
            denied: counted.is_denied() || is_dropped,
            at_client: counted.is_at_client(),
            connections: counted.counts.connections,
            probes: counted.probe.is_some().into(),
            answered: counted.counts.accepted > 0,
            bytes: counted.counts.bytes,
            idle_seconds: 0,
            rule,
            is_audit,
            near_miss,
        }
    }

    /// Returns the Kubernetes Service that a client has called. Only allowed packets can match,
    /// because they are counted before kube-proxy translates them, and denied ones afterwards.
    fn service(&self, counted: &UnnamedCounts) -> Option<&ServiceFrontend> {
        let [world, _] = self.worlds;
        if !counted.is_at_client() || counted.is_denied() {
            return None;
        }
        world.services.get(&(counted.remote(), counted.port()))
    }

    fn own_address(&self, counted: &UnnamedCounts) -> Option<IpAddr> {
        self.worlds
            .iter()
            .filter_map(|world| world.ports.get(&counted.key.ifindex))
            .flat_map(|port| &port.addresses)
            .copied()
            .find(|own| own.is_ipv4() == counted.remote().is_ipv4())
    }

    fn local_end(&self, counted: &UnnamedCounts, other: Kind) -> End {
        if let Some(ProbeSender::Host(address)) = counted.probe {
            // Name the sender as the server's host will, so that the two counts merge. That host
            // recognises only its own addresses as a host's, and shows any other as an outside
            // address.
            let [world, _] = self.worlds;
            let end = match world.port_of(counted.remote()) {
                Some(_) => End::named(Kind::Host, &self.host),
                None => End::named(Kind::Outside, &address),
            };
            return End {
                address: Some(address),
                ..end
            };
        }

        let ifindex = counted.key.ifindex;
        let primary = self.worlds.iter().find_map(|world| {
            let primary = world.ports.get(&ifindex)?.secondary.as_ref()?.primary?;
            world.ports.get(&primary)?.addresses.first().copied()
        });
        // Normally identify a container by its primary address. But if the other end is a container
        // too, use this interface's address, because that is what the other end's count has.
        let address = match primary {
            Some(_) if other != Kind::Container => primary,
            _ => self.own_address(counted),
        };

        let workload = self
            .worlds
            .iter()
            .find_map(|world| world.ports.get(&ifindex)?.workload.as_deref());
        let end = match (workload, address) {
            (Some(workload), _) => End::of(workload),
            (None, Some(address)) => End::named(Kind::Container, &address),
            (None, None) => End::named(Kind::Container, &"(ended)"),
        };

        End {
            address: if end.selector.is_empty() {
                address
            } else {
                None
            },
            ..end
        }
    }

    fn remote_end(&self, counted: &UnnamedCounts) -> End {
        let [world, _] = self.worlds;
        let address = counted.remote();
        let end = match (
            self.service(counted),
            self.worlds.iter().find_map(|world| world.workload(address)),
        ) {
            (Some(service), _) => End {
                namespace: service.namespace.clone(),
                ..End::named(Kind::Service, &service.name)
            },
            (None, Some(workload)) => End::of(workload),
            (None, None) if world.host.contains(&address) => End::named(Kind::Host, &self.host),
            (None, None) => End::named(Kind::Outside, &address),
        };

        let needs_no_rule = counted.is_forwarded_query
            || (end.kind == Kind::Host
                && counted.is_at_client()
                && world.is_exempt(address, counted.port()));
        End {
            address: (end.selector.is_empty() && !needs_no_rule).then_some(address),
            ..end
        }
    }

    /// Returns the rule that denies the traffic, or would without audit mode.
    fn objection(&self, counted: &UnnamedCounts) -> Option<Ruling> {
        let own = self.own_address(counted)?;
        let world = self
            .worlds
            .into_iter()
            .find(|world| world.ports.contains_key(&counted.key.ifindex))?;

        if let Some(service) = self.service(counted) {
            let mut backends = service.backends.iter();
            return backends.find_map(|(to, port)| {
                explain::objection(world, Direction::Egress, [own, *to], *port)
            });
        }

        let ends = [own, counted.remote()];
        let direction = if counted.is_at_client() {
            Direction::Egress
        } else {
            Direction::Ingress
        };
        let own_objection = if counted.is_forwarded {
            explain::objection_to_target(world, ends, counted.port())
        } else {
            explain::objection(world, direction, ends, counted.port())
                .filter(|ruling| counted.is_denied() != ruling.is_audit())
        };

        match own_objection {
            // The client's rules allow the traffic, so look for a rule of the server that denies
            // it. That is used if the server's host doesn't report this aggregate itself.
            None if counted.is_at_client() && !counted.is_denied() => {
                explain::later_objection(world, ends, counted.port())
            }
            found => found,
        }
    }
}
