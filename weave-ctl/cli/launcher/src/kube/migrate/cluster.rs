//! Snapshot of the Kubernetes objects on which a migration depends.
//!
//! `LiveCluster` reads Weave Net's `DaemonSet`, the nodes, the pods and the network policies once,
//! before anything is changed. It then tells which nodes still run Weave Net, and whether weave can
//! run on them.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use weave_kube::objects::{
    Container, DAEMON_CONTAINER, DAEMON_SET, NetworkPolicy, Node, Pod, PodSpec, StringMap,
};

use super::NAMESPACE;
use super::kubectl::Kubectl;
use crate::{Failure, Outcome};

/// Oldest kernel on which weave runs, as major and minor version (docs/reference/kernels.md).
const MIN_KERNEL: [u32; 2] = [5, 10];
/// Architectures for which weave has an image.
const ARCHITECTURES: [&str; 2] = ["amd64", "arm64"];
/// Kind of the object that limits what weave may change in nodes. Kubernetes has it since 1.30.
pub(super) const ADMISSION_POLICY: &str = "ValidatingAdmissionPolicy";
/// Annotation in which `kubectl apply` keeps the manifest that it has applied.
pub(super) const LAST_APPLIED: &str = "kubectl.kubernetes.io/last-applied-configuration";

/// DaemonSet, without the fields that the API server maintains.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct DaemonSet {
    api_version: String,
    kind: String,
    pub(super) metadata: WritableMetadata,
    pub(super) spec: DaemonSetSpec,
}

/// The part of an object's metadata that belongs in a manifest.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub(super) struct WritableMetadata {
    #[serde(skip_serializing_if = "String::is_empty")]
    name: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    namespace: String,
    pub(super) labels: StringMap,
    #[serde(skip_serializing_if = "StringMap::is_empty")]
    pub(super) annotations: StringMap,
}

/// Specification of a [`DaemonSet`].
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct DaemonSetSpec {
    #[serde(flatten)]
    pub(super) other: Map<String, Value>,
    #[serde(default)]
    pub(super) update_strategy: Value,
    pub(super) template: PodTemplate,
}

/// Pods of a [`DaemonSet`].
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(super) struct PodTemplate {
    pub(super) metadata: WritableMetadata,
    pub(super) spec: PodSpec,
}

impl DaemonSet {
    pub(super) fn pod_spec(&self) -> &PodSpec {
        &self.spec.template.spec
    }

    /// Returns whether `kubectl apply` would remove Weave Net's containers. That command only
    /// removes fields that an earlier `kubectl apply` has added.
    pub(super) fn can_be_replaced_by_apply(&self) -> bool {
        let manifest = self.metadata.annotations.get(LAST_APPLIED);
        let applied = manifest.and_then(|text| serde_json::from_str::<Self>(text).ok());

        !self.pod_spec().needs_migration()
            || applied.is_some_and(|applied| applied.pod_spec().runs_weave_net())
    }

    /// Returns the container that runs the daemon.
    pub(super) fn daemon(&self) -> Result<&Container, Failure> {
        let found = self.pod_spec().container(DAEMON_CONTAINER);
        found.ok_or_else(|| {
            failure!(
                "The DaemonSet {DAEMON_SET} has no container '{DAEMON_CONTAINER}', so it is not Weave Net's."
            )
        })
    }
}

/// The cluster before the command changes it.
pub(super) struct LiveCluster {
    pub(super) daemon_set: DaemonSet,
    pub(super) nodes: Vec<Node>,
    /// Pods of all namespaces.
    pub(super) pods: Vec<Pod>,
    pub(super) policies: Vec<NetworkPolicy>,
    /// Kinds, such as `Secret`, of the existing objects that have the same name as the DaemonSet.
    pub(super) existing_kinds: BTreeSet<String>,
    pub(super) has_admission_policies: bool,
    /// Whether kube-proxy is known to use IPVS.
    pub(super) has_ipvs: bool,
}

impl LiveCluster {
    pub(super) fn read(kubectl: &Kubectl) -> Result<Self, Failure> {
        let Some(daemon_set) = kubectl.get::<DaemonSet>(&["daemonset", DAEMON_SET])? else {
            bail!(
                "There is no DaemonSet {DAEMON_SET} in {NAMESPACE}, so there is nothing to migrate. Is this the right cluster?"
            );
        };
        daemon_set.daemon()?;

        let pods: Vec<Pod> = kubectl.list(&["pods", "--all-namespaces"])?;
        let proxy_config: Option<Value> = kubectl.get(&["configmap", "kube-proxy"])?;
        let has_ipvs = proxy_config.is_some_and(|config| selects_ipvs(&config))
            || pods.iter().any(has_ipvs_option);

        let existing = kubectl.run(&[
            "get",
            "serviceaccount,secret,configmap",
            DAEMON_SET,
            "--ignore-not-found",
            "--no-headers",
            "--output=custom-columns=:kind",
        ])?;
        let admission_kinds =
            kubectl.run(&["get", "--raw=/apis/admissionregistration.k8s.io/v1"])?;

        Ok(Self {
            daemon_set,
            nodes: kubectl.list(&["nodes"])?,
            pods,
            policies: kubectl.list(&["networkpolicies.networking.k8s.io", "--all-namespaces"])?,
            existing_kinds: existing.split_whitespace().map(str::to_owned).collect(),
            has_admission_policies: admission_kinds.contains(ADMISSION_POLICY),
            has_ipvs,
        })
    }

    /// Returns the pods of the DaemonSet, whether they run Weave Net or weave.
    pub(super) fn daemon_pods(&self) -> impl Iterator<Item = &Pod> {
        self.pods
            .iter()
            .filter(|pod| pod.metadata.namespace == NAMESPACE)
            .filter(|pod| pod.belongs_to(DAEMON_SET) && !pod.spec.node_name.is_empty())
    }

    /// Returns the names of the nodes that still run Weave Net, in the order in which to migrate
    /// them. Nodes whose pod is not ready come first, because they may already be cut off.
    pub(super) fn nodes_with_weave_net(&self) -> Vec<&str> {
        let mut old_pods: Vec<&Pod> = self
            .daemon_pods()
            .filter(|pod| pod.spec.needs_migration())
            .collect();
        old_pods.sort_by_key(|pod| (pod.is_ready(), &pod.spec.node_name));

        old_pods
            .iter()
            .map(|pod| pod.spec.node_name.as_str())
            .collect()
    }

    /// Checks that weave can run on every node that runs Weave Net. A single unsuitable node blocks
    /// the whole migration: all nodes share one DaemonSet, so that node would get weave as soon as
    /// anything deletes its pod.
    pub(super) fn check_nodes(&self) -> Outcome {
        let remaining = self.nodes_with_weave_net();

        let mut lines = String::new();
        for node in &self.nodes {
            let name = node.metadata.name.as_str();
            if let Some(why) = obstacle(node).filter(|_| remaining.contains(&name)) {
                lines += &format!("\n  {name}: {why}");
            }
        }

        if !lines.is_empty() {
            bail!(
                "Nothing was changed, because weave cannot run on these nodes. Repair, upgrade or remove them:{lines}"
            );
        }
        Ok(())
    }
}

/// Returns the reason why a node cannot be moved.
fn obstacle(node: &Node) -> Option<String> {
    let system = &node.status.node_info;

    if !ARCHITECTURES.contains(&system.architecture.as_str()) {
        let supported = ARCHITECTURES.join(" or ");
        return Some(format!(
            "it is {}, and weave needs {supported}",
            system.architecture
        ));
    }

    if kernel_version(&system.kernel_version).is_none_or(|version| version < MIN_KERNEL) {
        let [major, minor] = MIN_KERNEL;
        return Some(format!(
            "it has Linux {}, and weave needs {major}.{minor} or later",
            system.kernel_version
        ));
    }

    (!node.is_ready()).then(|| "it is not ready".to_owned())
}

/// Returns the major and minor version in the output of `uname -r`.
fn kernel_version(release: &str) -> Option<[u32; 2]> {
    let mut numbers = release.split(|c: char| !c.is_ascii_digit());
    Some([numbers.next()?.parse().ok()?, numbers.next()?.parse().ok()?])
}

/// Returns whether the ConfigMap of kubeadm's kube-proxy selects IPVS.
fn selects_ipvs(config_map: &Value) -> bool {
    let config = config_map["data"]["config.conf"]
        .as_str()
        .unwrap_or_default();
    config
        .lines()
        .any(|line| line.starts_with("mode:") && line.contains("ipvs"))
}

/// Returns whether a pod is a kube-proxy with the option for IPVS.
fn has_ipvs_option(pod: &Pod) -> bool {
    pod.spec
        .containers
        .iter()
        .flat_map(|container| container.command.iter().chain(&container.args))
        .any(|word| word.contains("--proxy-mode=ipvs"))
}
