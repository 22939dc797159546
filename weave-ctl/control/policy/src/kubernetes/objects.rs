//! Kubernetes objects, reduced to the fields that network policy needs.
//!
//! `ReducedObject::read` extracts those fields from the API server's JSON. The reduced objects are
//! compared to detect relevant changes, and are saved to disk.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::Value;
use weave_common::policy::TCP;

use super::{BRIDGE_ANNOTATION, KubeObjectKind};
use crate::document::{Document, DocumentKind};
use crate::field::{Field, InvalidField};
use crate::parse::PROTOCOLS;
use crate::workload::{Labels, Port, Workload};

#[derive(PartialEq, Serialize, Deserialize)]
pub(super) enum ReducedObject {
    #[serde(serialize_with = "save", deserialize_with = "load")]
    Document(Arc<Document>),
    Pod(Pod),
    Node {
        addresses: Vec<IpAddr>,
        labels: Labels,
        /// The subset of `addresses` that are of type `InternalIP`.
        #[serde(default)]
        internal: Vec<IpAddr>,
        /// Addresses from [`BRIDGE_ANNOTATION`].
        #[serde(default)]
        bridge: Vec<IpAddr>,
    },
    Service(Service),
    Slice(EndpointSliceInfo),
}

#[derive(PartialEq, Serialize, Deserialize)]
pub(super) struct Pod {
    #[serde(with = "crate::workload::shared")]
    pub(super) workload: Arc<Workload>,
    /// UID by which the kubelet knows the pod.
    pub(super) uid: String,
    /// Time of creation (RFC 3339, UTC).
    pub(super) created: String,
    pub(super) addresses: Vec<IpAddr>,
    /// Whether the pod is being deleted, in which case another pod may already have its addresses.
    #[serde(default)]
    pub(super) is_ending: bool,
    /// Name of its node; empty until it is scheduled.
    #[serde(default)]
    pub(super) node: String,
    #[serde(default)]
    pub(super) host_ports: Vec<HostPort>,
}

#[derive(PartialEq, Serialize, Deserialize)]
pub(super) struct HostPort {
    /// `None` for all addresses of the node.
    pub(super) address: Option<IpAddr>,
    pub(super) port: Port,
    /// Port of the pod.
    pub(super) target: u16,
}

#[derive(PartialEq, Serialize, Deserialize)]
pub(super) struct Service {
    /// Cluster addresses.
    pub(super) addresses: Vec<IpAddr>,
    /// External and load balancer addresses.
    pub(super) external: Vec<IpAddr>,
    /// Name, port and node port.
    pub(super) ports: Vec<(String, Port, Option<u16>)>,
    /// Whether its `externalTrafficPolicy` is `Local`.
    pub(super) is_local: bool,
    /// Whether the Service has no selector, so that its endpoints are written by hand.
    pub(super) is_manual: bool,
    /// Whether its `internalTrafficPolicy` is `Local`.
    #[serde(default)]
    pub(super) is_node_local: bool,
    pub(super) external_name: Option<String>,
}

/// EndpointSlice.
#[derive(PartialEq, Serialize, Deserialize)]
pub(super) struct EndpointSliceInfo {
    pub(super) service: String,
    /// Target ports by the name of the Service's port.
    pub(super) ports: BTreeMap<String, u16>,
    /// Addresses that are ready for connections.
    pub(super) ready: Vec<IpAddr>,
    /// Addresses that are starting or ending.
    pub(super) unready: Vec<IpAddr>,
}

impl ReducedObject {
    /// Returns `None` for pods that have ended or use the host's network.
    pub(super) fn read(kind: KubeObjectKind, value: &Value) -> Result<Option<Self>, InvalidField> {
        Ok(Some(match kind {
            KubeObjectKind::NetworkPolicy => document(DocumentKind::NetworkPolicy, value)?,
            KubeObjectKind::ClusterNetworkPolicy => {
                document(DocumentKind::ClusterNetworkPolicy, value)?
            }
            KubeObjectKind::Namespace => document(DocumentKind::Namespace, value)?,
            KubeObjectKind::Pod => return Ok(pod(value).map(Self::Pod)),
            KubeObjectKind::Node => node(value),
            KubeObjectKind::Service => Self::Service(service(value)),
            KubeObjectKind::EndpointSlice => Self::Slice(slice(value)),
        }))
    }
}

fn document(kind: DocumentKind, value: &Value) -> Result<ReducedObject, InvalidField> {
    let document = Document::read_as(kind, &Field::lenient(value))?;
    Ok(ReducedObject::Document(Arc::new(document)))
}

/// Returns whether a document has rules by domain name. These cannot work in Kubernetes, because
/// weave does not see the DNS queries of pods.
pub(super) fn has_domain_names(document: &Document) -> bool {
    items(&document.source["spec"]["egress"])
        .flat_map(|rule| items(&rule["to"]))
        .any(|peer| !peer["domainNames"].is_null())
}

fn node(value: &Value) -> ReducedObject {
    let listed = &value["status"]["addresses"];
    let bridge = text(&value["metadata"]["annotations"][BRIDGE_ANNOTATION]);
    let internal = items(listed).filter(|item| item["type"] == "InternalIP");
    ReducedObject::Node {
        addresses: addresses(items(listed).map(|item| &item["address"])),
        labels: labels(value),
        internal: addresses(internal.map(|item| &item["address"])),
        bridge: bridge.split(',').filter_map(|ip| ip.parse().ok()).collect(),
    }
}

fn pod(value: &Value) -> Option<Pod> {
    let metadata = &value["metadata"];
    let spec = &value["spec"];
    let status = &value["status"];
    if spec["hostNetwork"] == true
        || matches!(status["phase"].as_str(), Some("Succeeded" | "Failed"))
    {
        return None;
    }

    let containers = items(&spec["containers"]).chain(items(&spec["initContainers"]));
    let ports: Vec<_> = containers
        .flat_map(|container| items(&container["ports"]))
        .collect();
    let workload = Workload {
        name: text(&metadata["name"]),
        namespace: text(&metadata["namespace"]),
        labels: labels(value),
        ports: ports.iter().copied().filter_map(named_port).collect(),
        ..Workload::default()
    };

    // For a static pod, the API server has only a mirror with a different UID. Use the kubelet's
    // UID from the annotation.
    let mirrored = &metadata["annotations"]["kubernetes.io/config.mirror"];
    let uid = mirrored.as_str().or(metadata["uid"].as_str());
    let listed = items(&status["podIPs"]).map(|item| &item["ip"]);

    Some(Pod {
        workload: Arc::new(workload),
        uid: uid.unwrap_or_default().to_owned(),
        is_ending: metadata["deletionTimestamp"].is_string(),
        created: text(&metadata["creationTimestamp"]),
        addresses: addresses(listed.chain([&status["podIP"]])),
        node: text(&spec["nodeName"]),
        host_ports: ports.into_iter().filter_map(host_port).collect(),
    })
}

fn named_port(item: &Value) -> Option<(String, Port)> {
    Some((
        item["name"].as_str()?.to_owned(),
        port(item, "containerPort")?,
    ))
}

fn host_port(item: &Value) -> Option<HostPort> {
    let address = text(&item["hostIP"]).parse::<IpAddr>().ok();
    Some(HostPort {
        port: port(item, "hostPort")?,
        target: number(&item["containerPort"])?,
        address: address.filter(|address| !address.is_unspecified()),
    })
}

fn service(value: &Value) -> Service {
    let spec = &value["spec"];
    let balancers =
        items(&value["status"]["loadBalancer"]["ingress"]).filter(|item| item["ipMode"] != "Proxy");
    let ports = items(&spec["ports"]).filter_map(|item| {
        Some((
            text(&item["name"]),
            port(item, "port")?,
            number(&item["nodePort"]),
        ))
    });

    let labels = &value["metadata"]["labels"];
    let is_proxied = labels["service.kubernetes.io/service-proxy-name"].is_null()
        && labels["service.kubernetes.io/headless"].is_null()
        && spec["clusterIP"] != "None"
        && spec["type"] != "ExternalName";

    Service {
        addresses: addresses(items(&spec["clusterIPs"]).chain([&spec["clusterIP"]])),
        external: addresses(items(&spec["externalIPs"]).chain(balancers.map(|item| &item["ip"]))),
        is_local: spec["externalTrafficPolicy"] == "Local",
        is_manual: spec["selector"]
            .as_object()
            .is_none_or(serde_json::Map::is_empty),
        is_node_local: spec["internalTrafficPolicy"] == "Local",
        external_name: (spec["type"] == "ExternalName").then(|| text(&spec["externalName"])),
        ports: if is_proxied {
            ports.collect()
        } else {
            Default::default()
        },
    }
}

fn slice(value: &Value) -> EndpointSliceInfo {
    let (ready, unready): (Vec<_>, Vec<_>) =
        items(&value["endpoints"]).partition(|item| item["conditions"]["ready"] != false);
    EndpointSliceInfo {
        service: text(&value["metadata"]["labels"]["kubernetes.io/service-name"]),
        ports: items(&value["ports"])
            .filter_map(|item| Some((text(&item["name"]), number(&item["port"])?)))
            .collect(),
        ready: ready.into_iter().filter_map(endpoint_address).collect(),
        unready: unready.into_iter().filter_map(endpoint_address).collect(),
    }
}

fn endpoint_address(item: &Value) -> Option<IpAddr> {
    item["addresses"][0].as_str()?.parse().ok()
}

pub(super) fn text(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}

fn items(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

#[expect(
    clippy::disallowed_methods,
    reason = "the API server validates labels, and an object may have none"
)]
fn labels(object: &Value) -> Labels {
    Labels::deserialize(&object["metadata"]["labels"]).unwrap_or_default()
}

fn number(value: &Value) -> Option<u16> {
    value.as_u64()?.try_into().ok()
}

fn port(item: &Value, field: &str) -> Option<Port> {
    let protocol = PROTOCOLS.iter().find(|(name, _)| item["protocol"] == *name);
    Some(Port {
        protocol: protocol.map_or(TCP, |(_, protocol)| *protocol),
        number: number(&item[field])?,
    })
}

fn addresses<'a>(values: impl Iterator<Item = &'a Value>) -> Vec<IpAddr> {
    let mut all: Vec<IpAddr> = values
        .filter_map(|value| value.as_str()?.parse().ok())
        .collect();
    all.sort();
    all.dedup();
    all
}

fn save<S: Serializer>(document: &Arc<Document>, serializer: S) -> Result<S::Ok, S::Error> {
    document.source.serialize(serializer)
}

fn load<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Arc<Document>, D::Error> {
    let source = Value::deserialize(deserializer)?;
    Document::read(&Field::lenient(&source))
        .map(Arc::new)
        .map_err(serde::de::Error::custom)
}
