//! Kubernetes objects, with the fields that a migration from or to Weave Net reads.
//!
//! Types with a field `other` store all unknown fields there, so that objects can be changed and
//! written back without losing anything, whatever the version of Kubernetes.

use std::collections::BTreeMap;
use std::net::IpAddr;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use kube::core::{Selector, SelectorExt as _};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use weave_host_net::bandwidth::{BandwidthLimit, BandwidthLimits};
use weave_policy::Direction;

/// Name of the DaemonSet, which weave shares with Weave Net.
pub const DAEMON_SET: &str = "weave-net";
/// Name of the container with the daemon, in the pods of both weave and Weave Net.
pub const DAEMON_CONTAINER: &str = "weave";
/// Name of the container with Weave Net's policy controller.
pub const NPC_CONTAINER: &str = "weave-npc";
/// Name of the init container with which Weave Net installs its CNI plugin.
pub const INIT_CONTAINER: &str = "weave-init";
/// Program that weave's containers run.
const PROGRAM: &str = "weave-ctl";

/// Suffixes of a Kubernetes quantity with their multipliers, limited to those that make sense for a
/// rate.
const QUANTITY_SUFFIXES: [(&str, u64); 10] = [
    ("k", 1_000),
    ("M", 1_000_000),
    ("G", 1_000_000_000),
    ("T", 1_000_000_000_000),
    ("P", 1_000_000_000_000_000),
    ("Ki", 1 << 10),
    ("Mi", 1 << 20),
    ("Gi", 1 << 30),
    ("Ti", 1 << 40),
    ("Pi", 1 << 50),
];

/// Labels or annotations.
pub type StringMap = BTreeMap<String, String>;

/// Response to a list request.
#[derive(Debug, Deserialize)]
pub struct ObjectList<T> {
    pub items: Vec<T>,
}

/// Metadata of any object.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Metadata {
    pub name: String,
    pub namespace: String,
    pub labels: StringMap,
    pub annotations: StringMap,
    pub owner_references: Vec<OwnerReference>,
    /// Time by the API server's clock, in a format that sorts as text.
    pub creation_timestamp: String,
    /// Set once the object is being deleted.
    pub deletion_timestamp: Option<String>,
}

/// Object that has created another.
#[derive(Clone, Debug, Deserialize)]
pub struct OwnerReference {
    pub kind: String,
    pub name: String,
}

/// Pod, with its status.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct Pod {
    pub metadata: Metadata,
    pub spec: PodSpec,
    pub status: PodStatus,
}

/// Specification of a pod, or of the pods of a DaemonSet.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub struct PodSpec {
    #[serde(skip_serializing_if = "String::is_empty")]
    pub node_name: String,
    pub host_network: bool,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub init_containers: Vec<Container>,
    pub containers: Vec<Container>,
    pub volumes: Vec<Volume>,
    #[serde(flatten)]
    pub other: Map<String, Value>,
}

/// Container in the specification of a pod.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Container {
    pub name: String,
    pub image: String,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub command: Vec<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub args: Vec<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub env: Vec<EnvVar>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub volume_mounts: Vec<VolumeMount>,
    #[serde(flatten)]
    pub other: Map<String, Value>,
}

/// Environment variable of a container.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct EnvVar {
    pub name: String,
    /// `None` if the value is empty, or comes from another object.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub value: Option<String>,
    #[serde(flatten)]
    pub other: Map<String, Value>,
}

/// Place of a volume in a container.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct VolumeMount {
    pub name: String,
    pub mount_path: String,
    #[serde(flatten)]
    pub other: Map<String, Value>,
}

/// Volume of a pod.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct Volume {
    pub name: String,
    /// Kind of the volume, such as `hostPath`, with its settings.
    #[serde(flatten)]
    pub source: Map<String, Value>,
}

/// State of a pod.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct PodStatus {
    pub phase: String,
    #[serde(rename = "podIP")]
    pub pod_ip: Option<IpAddr>,
    pub conditions: Vec<Condition>,
    pub container_statuses: Vec<Value>,
}

/// Condition of a pod or a node.
#[derive(Clone, Debug, Deserialize)]
pub struct Condition {
    #[serde(rename = "type")]
    pub kind: String,
    pub status: String,
}

/// Node, with its status.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct Node {
    pub metadata: Metadata,
    pub status: NodeStatus,
}

/// State of a node.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct NodeStatus {
    pub conditions: Vec<Condition>,
    pub node_info: NodeSystemInfo,
}

/// Software and hardware of a node.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct NodeSystemInfo {
    /// Output of `uname -r`.
    pub kernel_version: String,
    /// Architecture by Go's name, such as `amd64`.
    pub architecture: String,
}

/// NetworkPolicy.
#[derive(Clone, Debug, Deserialize)]
pub struct NetworkPolicy {
    pub metadata: Metadata,
    pub spec: NetworkPolicySpec,
}

/// Subject and rules of a NetworkPolicy.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct NetworkPolicySpec {
    pod_selector: LabelSelector,
    /// `Ingress`, `Egress`, or both. The API server fills this in.
    policy_types: Vec<String>,
    pub ingress: Vec<Value>,
    pub egress: Vec<Value>,
}

fn is_ready(conditions: &[Condition]) -> bool {
    conditions
        .iter()
        .any(|condition| condition.kind == "Ready" && condition.status == "True")
}

/// Parses a quantity such as `10M`, `1.5Gi` or `1e6`, and rounds it up as Kubernetes does.
fn parse_quantity(text: &str) -> Option<u64> {
    let (number, factor) = QUANTITY_SUFFIXES
        .iter()
        .find_map(|(suffix, factor)| Some((text.strip_suffix(suffix)?, *factor)))
        .unwrap_or((text, 1));

    let number: f64 = number.parse().ok()?;
    Some((number * factor as f64).ceil() as u64)
}

impl Metadata {
    /// Returns `NAMESPACE/NAME`.
    #[must_use]
    pub fn full_name(&self) -> String {
        format!("{}/{}", self.namespace, self.name)
    }
}

impl Pod {
    /// Returns whether all containers of the pod run, and pass their probes.
    #[must_use]
    pub fn is_ready(&self) -> bool {
        is_ready(&self.status.conditions)
    }

    /// Returns whether the DaemonSet with this name owns the pod, and the pod isn't being deleted.
    #[must_use]
    pub fn belongs_to(&self, daemon_set: &str) -> bool {
        let is_owned = self
            .metadata
            .owner_references
            .iter()
            .any(|owner| owner.kind == "DaemonSet" && owner.name == daemon_set);

        is_owned && self.metadata.deletion_timestamp.is_none()
    }

    /// Returns the address of a pod that runs in the pod network; `None` for any other.
    #[must_use]
    pub fn address(&self) -> Option<IpAddr> {
        let has_ended = ["Succeeded", "Failed"].contains(&self.status.phase.as_str());
        self.status
            .pod_ip
            .filter(|_| !has_ended && !self.spec.host_network)
    }

    /// Returns the limits that the pod's annotations ask for. An invalid annotation sets no limit.
    #[must_use]
    pub fn bandwidth_limits(&self) -> BandwidthLimits {
        BandwidthLimits {
            ingress: self
                .limit("kubernetes.io/ingress-bandwidth")
                .unwrap_or_default(),
            egress: self
                .limit("kubernetes.io/egress-bandwidth")
                .unwrap_or_default(),
        }
    }

    fn limit(&self, annotation: &str) -> Option<BandwidthLimit> {
        let bits_per_second = parse_quantity(self.metadata.annotations.get(annotation)?)?;
        BandwidthLimit::new(bits_per_second, 0).ok()
    }
}

impl PodSpec {
    /// Returns the container with this name.
    #[must_use]
    pub fn container(&self, name: &str) -> Option<&Container> {
        self.containers
            .iter()
            .find(|container| container.name == name)
    }

    /// Returns whether a pod of [`DAEMON_SET`] runs Weave Net, as opposed to weave.
    #[must_use]
    pub fn runs_weave_net(&self) -> bool {
        let daemon = self.container(DAEMON_CONTAINER);
        daemon.is_some_and(|daemon| {
            daemon
                .command
                .first()
                .is_none_or(|program| program != PROGRAM)
        })
    }

    /// Returns whether a pod of [`DAEMON_SET`] still has to be migrated. This includes pods in
    /// which `kubectl apply` has left `weave-npc` beside weave, because weave cannot start in
    /// those.
    #[must_use]
    pub fn needs_migration(&self) -> bool {
        self.runs_weave_net() || self.container(NPC_CONTAINER).is_some()
    }
}

impl Container {
    /// Returns the value of a variable, if the specification contains it.
    #[must_use]
    pub fn variable(&self, name: &str) -> Option<&str> {
        let found = self.env.iter().rfind(|variable| variable.name == name);
        found?.value.as_deref()
    }

    /// Returns the options in `EXTRA_ARGS`, followed by the arguments. Weave Net's start scripts
    /// pass on both.
    #[must_use]
    pub fn options(&self) -> Vec<String> {
        let extra = self
            .variable("EXTRA_ARGS")
            .unwrap_or_default()
            .split_whitespace();
        extra.map(str::to_owned).chain(self.arguments()).collect()
    }

    /// Returns the arguments of the container's program, unless that is a shell.
    #[must_use]
    pub fn arguments(&self) -> Vec<String> {
        if self.runs_shell() {
            return Vec::new();
        }

        self.command
            .iter()
            .skip(1)
            .chain(&self.args)
            .cloned()
            .collect()
    }

    /// Returns whether the command has the form `sh -c SCRIPT`.
    #[must_use]
    pub fn runs_shell(&self) -> bool {
        let mut arguments = self.command.iter().skip(1).chain(&self.args);
        arguments.next().is_some_and(|first| first == "-c")
    }
}

impl Node {
    /// Returns whether the kubelet reports the node as healthy.
    #[must_use]
    pub fn is_ready(&self) -> bool {
        is_ready(&self.status.conditions)
    }
}

impl NetworkPolicy {
    /// Returns the items under `ports` in all rules.
    pub fn ports(&self) -> impl Iterator<Item = &Value> {
        let rules = self.spec.ingress.iter().chain(&self.spec.egress);
        rules.filter_map(|rule| rule["ports"].as_array()).flatten()
    }

    /// Returns whether a rule refers to a port by name instead of by number. `weave-npc` ignores
    /// such a policy entirely.
    #[must_use]
    pub fn has_named_port(&self) -> bool {
        self.ports().any(|port| port["port"].is_string())
    }

    /// Returns whether the policy limits the connections of a pod in one direction.
    #[must_use]
    pub fn isolates(&self, pod: &Pod, direction: Direction) -> bool {
        let has_direction = self
            .spec
            .policy_types
            .iter()
            .any(|name| name.eq_ignore_ascii_case(direction.name()));
        if !has_direction || self.metadata.namespace != pod.metadata.namespace {
            return false;
        }

        // The conversion shouldn't fail, because the API server rejects invalid selectors.
        let selector = Selector::try_from(self.spec.pod_selector.clone());
        selector.is_ok_and(|selector| selector.matches(&pod.metadata.labels))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bandwidth_annotations_are_quantities() {
        for (annotation, limits) in [
            ("10M", "egress-rate=10mbit"),
            ("1.5k", "egress-rate=1500bit"),
            ("1Mi", "egress-rate=1048576bit"),
            ("2e6", "egress-rate=2mbit"),
            ("-1M", ""),
            ("5", ""),
            ("fast", ""),
        ] {
            let mut pod = Pod::default();
            let name = "kubernetes.io/egress-bandwidth".to_owned();
            pod.metadata.annotations.insert(name, annotation.to_owned());

            assert_eq!(pod.bandwidth_limits().to_string(), limits, "{annotation}");
        }
    }
}
