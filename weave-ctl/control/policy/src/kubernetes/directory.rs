//! Services and nodes, for the commands that explain traffic, and for the rules of
//! [`super::node_ports`].

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};

use crate::workload::Port;

/// Services and nodes of a cluster.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct ClusterDirectory {
    pub services: Vec<Service>,
    pub nodes: Vec<Node>,
    #[serde(default)]
    pub node_ports: Vec<NodePort>,
    /// Names of the nodes of pods, by the pods' addresses.
    #[serde(skip)]
    pub placement: BTreeMap<IpAddr, String>,
}

/// Port at which nodes pass connections on: the NodePort of a Service, or the `hostPort` of a pod.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct NodePort {
    /// Addresses at which the port is open; `None` means the addresses of all nodes.
    pub addresses: Option<Vec<IpAddr>>,
    pub port: Port,
    /// Destinations after translation.
    pub backends: Vec<SocketAddr>,
    /// Destinations that are not ready, but may get connections at any moment.
    pub unready: Vec<SocketAddr>,
    /// Whether a node sends external clients only to its own backends, without masquerading them.
    pub is_local: bool,
    /// Namespace of the Service or the pod.
    pub namespace: String,
    /// Whether the owner writes the backends by hand, and so can name any address.
    pub is_manual: bool,
}

/// Service, with the endpoints that are ready.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Service {
    pub namespace: String,
    pub name: String,
    /// The Service's ClusterIPs.
    pub addresses: Vec<IpAddr>,
    /// Ports that kube-proxy translates; none if the Service is headless, or only a name.
    pub ports: Vec<ServicePort>,
    /// Addresses of its endpoints.
    pub endpoints: Vec<IpAddr>,
    /// Whether its ClusterIPs lead only to endpoints on the client's node (`internalTrafficPolicy:
    /// Local`).
    #[serde(default)]
    pub is_node_local: bool,
    /// Domain name that a Service of type `ExternalName` is an alias for.
    pub external_name: Option<String>,
}

/// Port of a [`Service`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ServicePort {
    pub port: Port,
    pub node_port: Option<u16>,
    /// Destinations after translation. Network policy applies to these, not to the ClusterIP.
    pub backends: Vec<SocketAddr>,
}

/// Node of the cluster.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Node {
    pub name: String,
    /// Addresses in its status.
    pub addresses: Vec<IpAddr>,
    /// The subset of `addresses` that are of type `InternalIP`.
    pub internal: Vec<IpAddr>,
    /// Addresses of its bridge, which change when its data is reset.
    pub bridge: Vec<IpAddr>,
}

impl ClusterDirectory {
    /// Finds a Service by namespace and name.
    #[must_use]
    pub fn service(&self, namespace: &str, name: &str) -> Option<&Service> {
        self.services
            .iter()
            .find(|service| service.namespace == namespace && service.name == name)
    }

    /// Finds a Service as a pod in the namespace `near` would refer to it: by ClusterIP, by its
    /// name in the cluster's DNS, or by `NAMESPACE/NAME`.
    #[must_use]
    pub fn resolve(&self, text: &str, near: &str) -> Option<&Service> {
        if let Ok(address) = text.parse() {
            return self
                .services
                .iter()
                .find(|service| service.addresses.contains(&address));
        }

        let text = text.to_ascii_lowercase();
        if let Some((namespace, name)) = text.split_once('/') {
            return self.service(namespace, name);
        }
        let labels: Vec<_> = text.split('.').collect();
        match labels[..] {
            [name] => self.service(near, name),
            [name, namespace] | [name, namespace, "svc", ..] => self.service(namespace, name),
            _ => None,
        }
    }

    /// Returns the NodePorts and host ports that take connections to an address and port.
    pub fn node_ports_at(&self, address: IpAddr, port: Port) -> impl Iterator<Item = &NodePort> {
        self.node_ports
            .iter()
            .filter(move |node_port| node_port.port == port)
            .filter(move |node_port| match &node_port.addresses {
                Some(addresses) => addresses.contains(&address),
                None => self.node(address).is_some(),
            })
    }

    /// Returns the node that has `address`, together with the best address for naming that node in
    /// an `ipBlock`.
    #[must_use]
    pub fn node(&self, address: IpAddr) -> Option<(&Node, IpAddr)> {
        self.nodes.iter().find_map(|node| {
            if !node.bridge.contains(&address) {
                return node.addresses.contains(&address).then_some((node, address));
            }
            let internal = node
                .internal
                .iter()
                .find(|own| own.is_ipv4() == address.is_ipv4());
            Some((node, *internal.unwrap_or(&address)))
        })
    }
}

impl Service {
    /// Returns the port of its ClusterIPs with this number.
    #[must_use]
    pub fn port(&self, port: Port) -> Option<&ServicePort> {
        self.ports.iter().find(|own| own.port == port)
    }

    /// As [`Self::port`], but the number may also be that of a node port.
    #[must_use]
    pub fn any_port(&self, port: Port) -> Option<&ServicePort> {
        self.port(port).or_else(|| {
            self.ports.iter().find(|own| {
                own.port.protocol == port.protocol && own.node_port == Some(port.number)
            })
        })
    }
}
