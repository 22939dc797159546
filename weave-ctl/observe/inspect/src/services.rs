//! Translates Kubernetes Services into the pods and nodes behind them. Network policy only sees a
//! connection after kube-proxy has translated it, so checks and suggested rules must do the same.
//! `ClusterView::call` resolves one call to a `ServiceCall`, and `ClusterView::judged` translates
//! recorded traffic. This module does no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use weave_policy::kubernetes::directory::{ClusterDirectory, NodePort, Service};
use weave_policy::workload::{Port, has_ports};

use crate::messages::{ClusterView, Container, End, FlowAggregate, Kind};

/// Longest chain of Services of the type `ExternalName` that is followed.
const MAX_ALIASES: usize = 8;

/// Where a pod's connection to a Service goes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServiceCall {
    /// `NAMESPACE/NAME` of the Service.
    pub service: String,
    /// ClusterIPs to which the pod connects; none if the Service is headless.
    pub frontends: Vec<IpAddr>,
    /// Whether the pod connects by name, and so has to look the Service up in DNS.
    pub is_by_name: bool,
    /// Addresses and ports of the Service's ready endpoints. Never empty.
    backends: Vec<SocketAddr>,
    /// Whether a pod reaches only the backends on its own node.
    is_node_local: bool,
}

/// Reason why no connection to a Service can work.
#[derive(Debug, PartialEq, Eq)]
pub struct BrokenService {
    pub what: String,
    /// Command that shows more.
    pub run: String,
}

impl ClusterView {
    /// Returns the call that a pod in the namespace `near` makes when it connects to a name or
    /// address. Returns `None` if `text` doesn't refer to a Service.
    #[must_use]
    pub fn call(
        &self,
        text: &str,
        near: &str,
        port: Port,
    ) -> Option<Result<ServiceCall, BrokenService>> {
        let Some(service) = self.kubernetes.as_ref()?.resolve(text, near) else {
            return self.in_other_namespace(text, near, port).map(Err);
        };

        // A ClusterIP doesn't answer ICMP. So if pods have this name too, assume that the user
        // means them.
        if !has_ports(port.protocol) && self.resolve(text, Some(near)).is_ok() {
            return None;
        }
        Some(call(service, text.parse().ok(), port))
    }

    /// Returns an explanation if a short name only matches a Service in another namespace, which
    /// the pod's resolver would not find.
    fn in_other_namespace(&self, text: &str, near: &str, port: Port) -> Option<BrokenService> {
        let mut services = self.kubernetes.as_ref()?.services.iter();
        let Service { namespace, .. } = services.find(|service| service.name == text)?;

        #[expect(
            clippy::disallowed_methods,
            reason = "an unknown name has no containers"
        )]
        let found = self.resolve(text, Some(near)).unwrap_or_default();
        let is_near = found
            .iter()
            .any(|container| container.end.kind == Kind::Host || container.end.namespace == near);
        if is_near || near.is_empty() || !has_ports(port.protocol) {
            return None;
        }

        Some(BrokenService {
            what: format!(
                "the namespace {near} has no Service {text}; its pods must write {text}.{namespace}"
            ),
            run: format!(
                "kubectl get services --all-namespaces --field-selector metadata.name={text}"
            ),
        })
    }

    /// Follows Services of the type `ExternalName`, and returns the name that they finally point
    /// to. Any other text is returned unchanged.
    #[must_use]
    pub fn follow_aliases<'a>(&'a self, text: &'a str, near: &str) -> &'a str {
        std::iter::successors(Some(text), |name| {
            self.kubernetes
                .as_ref()?
                .resolve(name, near)?
                .external_name
                .as_deref()
        })
        .take(MAX_ALIASES)
        .last()
        .unwrap_or(text)
    }

    /// Returns the backends to which the calls of one pod can go.
    ///
    /// # Errors
    /// If there is none.
    pub fn backends_for(
        &self,
        call: &ServiceCall,
        client: &Container,
    ) -> Result<Vec<SocketAddr>, BrokenService> {
        let node_of = |address| match self.owner(address) {
            Some(pod) => Some(&pod.host),
            None => Some(&self.kubernetes.as_ref()?.node(address)?.0.name),
        };

        let mut backends = call.backends.clone();
        if call.is_node_local
            && let Some(home) = client.addresses.iter().find_map(|own| node_of(*own))
        {
            backends.retain(|backend| node_of(backend.ip()).is_none_or(|node| node == home));
            if backends.is_empty() {
                return Err(BrokenService {
                    what: format!(
                        "the Service {} has internalTrafficPolicy: Local, and no ready endpoint on {home}",
                        call.service
                    ),
                    run: format!(
                        "kubectl get pods --all-namespaces --field-selector spec.nodeName={home}"
                    ),
                });
            }
        }

        Ok(backends)
    }

    /// Returns the aggregates with the ends that network policy sees. A call to a Service counts as
    /// a call to each of its backends, since the next call may go to any of them. Also returns a
    /// warning, paired with the caller, for each call that can't be translated.
    #[must_use]
    pub fn judged(&self) -> (Vec<FlowAggregate>, BTreeSet<(End, String)>) {
        let mut warnings = BTreeSet::new();
        let Some(directory) = &self.kubernetes else {
            return (self.merged(), warnings);
        };

        let mut direct = Vec::new();
        let mut translated = BTreeMap::new();
        let merged = self.merged();
        for mut aggregate in merged.iter().cloned() {
            if aggregate.from.kind == Kind::Outside
                || self.may_be_masqueraded(directory, &aggregate, &merged)
            {
                aggregate.from = node_or_address(directory, aggregate.from);
            }

            let Some(backends) = backends(directory, &aggregate) else {
                direct.extend(self.passed_on(directory, &aggregate));
                aggregate.to = node_or_address(directory, aggregate.to);
                direct.push(aggregate);
                continue;
            };
            if backends.is_empty() && aggregate.answered {
                let warning = format!(
                    "{aggregate} may not be allowed: the Service has no ready endpoint now"
                );
                warnings.insert((aggregate.from.clone(), warning));
            }

            for backend in backends {
                let redirected = self.redirected(directory, &aggregate, backend);
                if is_own_backend(directory, &aggregate, &redirected.to) {
                    translated.insert((redirected.key(), aggregate.key()), redirected);
                } else {
                    let warning = format!(
                        "{aggregate} leads into another namespace, where only the pods that have answered it are allowed"
                    );
                    warnings.insert((aggregate.from.clone(), warning));
                }
            }
        }

        // A backend also counts the probes that `weave ping` sent to its Service. Mark them as
        // probes there too, so that they aren't mistaken for real traffic.
        let mut probes = BTreeMap::<_, u64>::new();
        for ((key, _), aggregate) in &translated {
            let sum = probes.entry(key).or_default();
            *sum = sum.saturating_add(aggregate.probes);
        }
        for aggregate in &mut direct {
            aggregate.probes = aggregate
                .probes
                .saturating_add(probes.get(&aggregate.key()).copied().unwrap_or(0));
        }

        direct.extend(translated.into_values());
        (direct, warnings)
    }

    /// Returns whether connections that seem to come from a pod's own node may really come from
    /// outside clients of a NodePort. The node masquerades those, and they need a rule. Calls from
    /// pods to the NodePort look the same, so they are subtracted using the counts at the calling
    /// pods.
    fn may_be_masqueraded(
        &self,
        directory: &ClusterDirectory,
        aggregate: &FlowAggregate,
        all: &[FlowAggregate],
    ) -> bool {
        if aggregate.from.kind != Kind::Host {
            return false;
        }

        let is_server = |backend: &SocketAddr| {
            backend.port() == aggregate.port.number
                && self
                    .owner(backend.ip())
                    .is_some_and(|pod| pod.end == aggregate.to)
        };
        let leads_there = |node_port: &NodePort| {
            !node_port.is_local
                && node_port.port.protocol == aggregate.port.protocol
                && node_port.backends.iter().any(is_server)
        };
        if !directory.node_ports.iter().any(leads_there) {
            return false;
        }

        let by_pods = all
            .iter()
            .filter(|call| call.answered && node_port(directory, call).is_some_and(leads_there))
            .map(|call| call.connections)
            .fold(0, u64::saturating_add);
        aggregate.connections > by_pods
    }

    /// Returns the connections that another node opens to backends on behalf of a client of its
    /// NodePort. A backend on that node records them as coming from its own host, but they still
    /// need a rule.
    fn passed_on(
        &self,
        directory: &ClusterDirectory,
        aggregate: &FlowAggregate,
    ) -> Vec<FlowAggregate> {
        let Some(node_port) = node_port(directory, aggregate).filter(|port| !port.is_local) else {
            return Vec::new();
        };

        node_port
            .backends
            .iter()
            .map(|backend| FlowAggregate {
                from: node_or_address(directory, aggregate.to.clone()),
                ..self.redirected(directory, aggregate, backend)
            })
            .filter(|onward| is_own_backend(directory, aggregate, &onward.to))
            .collect()
    }

    /// Returns an aggregate with a backend as its server.
    fn redirected(
        &self,
        directory: &ClusterDirectory,
        aggregate: &FlowAggregate,
        backend: &SocketAddr,
    ) -> FlowAggregate {
        FlowAggregate {
            to: self.end_at(directory, backend.ip()),
            port: Port {
                number: backend.port(),
                ..aggregate.port
            },
            ..aggregate.clone()
        }
    }

    /// Returns the end of an aggregate that has this address now.
    fn end_at(&self, directory: &ClusterDirectory, address: IpAddr) -> End {
        let end = self.owner(address).map_or_else(
            || End::named(Kind::Outside, &address),
            |pod| pod.end.clone(),
        );
        let address = end.selector.is_empty().then_some(address);
        node_or_address(directory, End { address, ..end })
    }
}

/// Returns where a connection to a port of a Service goes. `address` is the ClusterIP, if the user
/// has chosen one.
fn call(
    service: &Service,
    address: Option<IpAddr>,
    port: Port,
) -> Result<ServiceCall, BrokenService> {
    let Service {
        namespace, name, ..
    } = service;
    let broken = |why: &str| BrokenService {
        what: format!("the Service {namespace}/{name} {why}"),
        run: format!("kubectl -n {namespace} describe service {name}"),
    };

    let frontends = address.map_or_else(|| service.addresses.clone(), |address| vec![address]);
    let mut backends = match service.port(port) {
        Some(own) => own.backends.clone(),
        // The name of a headless Service has the addresses of its endpoints.
        None if service.ports.is_empty() => service
            .endpoints
            .iter()
            .map(|address| SocketAddr::new(*address, port.number))
            .collect(),
        None => {
            let ports: Vec<_> = service
                .ports
                .iter()
                .map(|own| own.port.to_string())
                .collect();
            return Err(broken(&format!(
                "has no port {port}, only {}",
                ports.join(", ")
            )));
        }
    };

    backends.retain(|backend| address.is_none_or(|address| address.is_ipv4() == backend.is_ipv4()));
    if backends.is_empty() {
        return Err(broken("has no ready endpoint"));
    }

    Ok(ServiceCall {
        service: format!("{namespace}/{name}"),
        frontends,
        is_by_name: address.is_none(),
        is_node_local: service.is_node_local && !service.ports.is_empty(),
        backends,
    })
}

fn node_port<'a>(
    directory: &'a ClusterDirectory,
    aggregate: &FlowAggregate,
) -> Option<&'a NodePort> {
    directory
        .node_ports_at(aggregate.to.address?, aggregate.port)
        .next()
}

/// Returns false for a pod outside the namespace of the aggregate's Service. A tenant could
/// otherwise get a rule for any pod, by making it a backend after the call.
fn is_own_backend(directory: &ClusterDirectory, aggregate: &FlowAggregate, backend: &End) -> bool {
    let to = &aggregate.to;
    let namespace = match node_port(directory, aggregate) {
        _ if to.kind == Kind::Service => Some(&to.namespace),
        Some(node_port) => Some(&node_port.namespace),
        None => directory
            .resolve(&to.name, "")
            .map(|service| &service.namespace),
    };
    backend.kind != Kind::Container || namespace == Some(&backend.namespace)
}

/// Returns the current backends of the aggregate's server, or `None` if the client's node doesn't
/// translate connections to that server.
fn backends<'a>(
    directory: &'a ClusterDirectory,
    aggregate: &FlowAggregate,
) -> Option<&'a [SocketAddr]> {
    let to = &aggregate.to;
    let service = match to.kind {
        Kind::Service => directory.service(&to.namespace, &to.name),
        Kind::Host => return Some(&node_port(directory, aggregate)?.backends),
        // The host may have counted the call before it knew the Service.
        Kind::Outside => Some(directory.resolve(&to.address?.to_string(), "")?),
        _ => return None,
    };

    let port = service.and_then(|service| service.any_port(aggregate.port));
    Some(port.map_or(&[], |port| port.backends.as_slice()))
}

/// Names an end that isn't a pod, as either a node or a plain address. A pod's own node gets no
/// special treatment, because the pod may later be scheduled elsewhere.
fn node_or_address(directory: &ClusterDirectory, end: End) -> End {
    let address = match end.address {
        Some(address) if end.kind != Kind::Container => address,
        _ => return end,
    };

    let (end, address) = match directory.node(address) {
        Some((node, lasting)) => (End::named(Kind::Node, &node.name), lasting),
        None => (End::named(Kind::Outside, &address), address),
    };
    End {
        address: Some(address),
        ..end
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::history::tests::aggregate;
    use crate::messages::Host;

    fn tcp(number: u16) -> Port {
        Port {
            protocol: 6,
            number,
        }
    }

    /// Returns a cluster with the API server on the node h1, and with the pods `web-1` and
    /// `canary-1`.
    fn cluster(aggregates: Vec<FlowAggregate>) -> ClusterView {
        let service = |namespace: &str, name: &str, address: &str, number, backends: &[&str]| {
            let ports = json!([{"port": tcp(number), "node_port": 30000, "backends": backends}]);
            json!({"namespace": namespace, "name": name, "addresses": [address], "ports": ports, "endpoints": []})
        };
        let directory = json!({
            "services": [
                service("default", "kubernetes", "10.96.0.1", 443, &["192.0.2.1:6443"]),
                service("shop", "web", "10.96.0.2", 80, &["10.32.0.1:8080", "10.32.0.2:8080"]),
                service("shop", "idle", "10.96.0.3", 80, &[]),
                {"namespace": "shop", "name": "headless", "addresses": [], "ports": [], "endpoints": ["10.32.0.1"]},
            ],
            "nodes": [{"name": "h1", "addresses": ["192.0.2.1"], "internal": ["192.0.2.1"], "bridge": ["10.32.0.9"]}],
        });

        let pod = |name, last| Container {
            end: aggregate(name, name, 0).to,
            addresses: vec![[10, 32, 0, last].into()],
            ..Container::default()
        };
        let host = Host {
            containers: vec![pod("web-1", 1), pod("canary-1", 2)],
            aggregates,
            ..Host::default()
        };
        ClusterView {
            hosts: vec![host],
            kubernetes: Some(serde_json::from_value(directory).unwrap()),
            ..ClusterView::default()
        }
    }

    fn call_to(namespace: &str, name: &str, number: u16) -> FlowAggregate {
        FlowAggregate {
            to: End {
                namespace: namespace.to_owned(),
                ..End::named(Kind::Service, &name)
            },
            at_client: true,
            ..aggregate("client", "", number)
        }
    }

    #[test]
    fn a_service_is_found_as_a_pod_would_find_it() {
        let view = cluster(Vec::new());
        let backends = |text, near, port| {
            let call = view.call(text, near, port)?;
            Some(call.map_or_else(|broken| broken.what, |call| format!("{:?}", call.backends)))
        };

        for text in [
            "web",
            "shop/web",
            "web.shop",
            "Web.shop.svc.cluster.local.",
            "10.96.0.2",
        ] {
            assert_eq!(
                backends(text, "shop", tcp(80)).unwrap(),
                "[10.32.0.1:8080, 10.32.0.2:8080]"
            );
        }

        assert_eq!(
            backends("headless", "shop", tcp(5)).unwrap(),
            "[10.32.0.1:5]"
        );
        assert!(
            backends("web", "shop", tcp(8080))
                .unwrap()
                .ends_with("only 80/tcp")
        );
        assert!(
            backends("idle", "shop", tcp(80))
                .unwrap()
                .ends_with("no ready endpoint")
        );
        assert!(
            backends("web", "blog", tcp(80))
                .unwrap()
                .ends_with("must write web.shop")
        );
        assert_eq!(backends("web-1", "blog", tcp(80)), None);
        assert_eq!(
            backends(
                "web",
                "shop",
                Port {
                    protocol: 1,
                    number: 0
                }
            ),
            None
        );
    }

    #[test]
    fn a_service_gives_no_claim_to_the_pods_of_another_namespace() {
        let mut view = cluster(vec![call_to("shop", "web", 80)]);
        view.hosts[0].containers[1].end.namespace = "vault".to_owned();

        let (judged, warnings) = view.judged();
        assert_eq!(
            judged.iter().map(|flow| &flow.to.name).collect::<Vec<_>>(),
            ["web-1"]
        );
        assert_eq!(warnings.len(), 1);
    }

    #[test]
    fn calls_are_judged_by_all_backends_and_nodes_by_their_own_address() {
        let bridge = IpAddr::from([10, 32, 0, 9]);
        let view = cluster(vec![
            call_to("default", "kubernetes", 443),
            FlowAggregate {
                is_counted_by_pods: true,
                ..call_to("shop", "web", 30000)
            },
            call_to("shop", "idle", 80),
            FlowAggregate {
                from: End {
                    address: Some(bridge),
                    ..End::named(Kind::Outside, &bridge)
                },
                ..aggregate("", "web-1", 9443)
            },
        ]);

        assert_eq!(view.aggregates().len(), 3);

        let (judged, warnings) = view.judged();
        let expected = [
            "node h1 -> shop/web-1 9443/tcp",
            "shop/client -> shop/canary-1 8080/tcp",
            "shop/client -> shop/web-1 8080/tcp",
            "shop/client -> node h1 6443/tcp",
        ];
        assert_eq!(
            judged.iter().map(ToString::to_string).collect::<Vec<_>>(),
            expected
        );
        assert_eq!(judged[0].from.address, Some([192, 0, 2, 1].into()));
        assert!(warnings.first().unwrap().1.contains("Service shop/idle"));
    }

    #[test]
    fn flows_call_a_node_by_its_name_at_each_of_its_addresses() {
        let view = cluster(Vec::new());
        let from = |address: &str| FlowAggregate {
            from: End::named(Kind::Outside, &address),
            ..aggregate("", "web-1", 80)
        };
        let folded = view.folded(["192.0.2.1", "10.32.0.9", "192.0.2.2"].map(from));

        let clients: Vec<_> = folded.values().map(|flow| flow.from.to_string()).collect();
        assert_eq!(clients.len(), 2, "{clients:?}");
        assert!(clients.contains(&"host h1".to_owned()), "{clients:?}");
    }

    #[test]
    fn a_node_needs_a_rule_for_the_outside_clients_of_its_node_port() {
        let host = End {
            address: Some([10, 32, 0, 9].into()),
            ..End::named(Kind::Host, &"h1")
        };
        let from_host = |number| FlowAggregate {
            from: host.clone(),
            ..aggregate("", "web-1", number)
        };
        let by_pod = FlowAggregate {
            to: host.clone(),
            at_client: true,
            ..aggregate("client", "", 30000)
        };

        let has_rule_for_node = |aggregates| {
            let mut view = cluster(aggregates);
            view.kubernetes.as_mut().unwrap().node_ports.push(NodePort {
                addresses: None,
                port: tcp(30000),
                backends: vec![([10, 32, 0, 1], 8080).into()],
                unready: Vec::new(),
                is_local: false,
                namespace: "shop".to_owned(),
                is_manual: false,
            });
            view.judged()
                .0
                .iter()
                .any(|flow| flow.from.kind == Kind::Node)
        };

        assert!(has_rule_for_node(vec![from_host(8080)]));
        assert!(!has_rule_for_node(vec![from_host(9090)]));
        assert!(!has_rule_for_node(vec![from_host(8080), by_pod]));
    }

    #[test]
    fn a_ping_of_a_service_is_no_use_of_its_pods() {
        let probe = FlowAggregate {
            probes: 1,
            ..call_to("shop", "web", 80)
        };
        let (judged, _) = cluster(vec![probe, aggregate("client", "web-1", 8080)]).judged();
        assert!(
            judged.iter().all(|flow| flow.probes >= flow.connections),
            "{judged:?}"
        );
    }
}
