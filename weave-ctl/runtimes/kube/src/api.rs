//! Requests to the Kubernetes API server. Objects are plain JSON, so that one program works with
//! all versions of Kubernetes.
//!
//! `KubeApi` wraps the client of the `kube` crate with the few requests that weave needs: for the
//! peer list, for the status of its node, and for Events. Each request has a timeout.

use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use futures_util::stream::{BoxStream, StreamExt as _};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;
use kube::api::{GetParams, ListParams, Patch, PatchParams, PostParams, VersionMatch};
use kube::core::Request;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use weave_node::NodeIdentity;
use weave_policy::kubernetes::BRIDGE_ANNOTATION;

use crate::nodes::{IDENTITY_ANNOTATION, WEAVE_IS_UP};
use crate::objects::{NetworkPolicy, ObjectList, Pod};
use crate::peer_list::{CONFIG_MAP, PeerList};
use crate::watch::WatchedResource;

/// Time limit for one request.
const TIMEOUT: Duration = Duration::from_secs(30);
/// Number of objects in one response to a list request.
const PAGE_SIZE: u32 = 500;
/// Path of all nodes.
pub(crate) const NODES: &str = "/api/v1/nodes";
/// Path of the pods of all namespaces.
pub(crate) const PODS: &str = "/api/v1/pods";
/// Path of the NetworkPolicies of all namespaces.
pub(crate) const NETWORK_POLICIES: &str = "/apis/networking.k8s.io/v1/networkpolicies";
/// HTTP status for a request that the service account may not make.
pub(crate) const FORBIDDEN: u16 = 403;
/// HTTP status for an unknown object or kind.
pub(crate) const NOT_FOUND: u16 = 404;
/// HTTP status for an object that another client has created or changed first.
pub(crate) const CONFLICT: u16 = 409;

/// Object that an Event is about.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum KubeEventSubject {
    /// This node.
    Node,
    /// Pod with this namespace, name and UID.
    Pod([String; 3]),
}

/// Connection to the API server. Cheap to clone.
#[derive(Clone)]
pub struct KubeApi(pub(crate) kube::Client);

impl KubeApi {
    /// Creates a client from the service account of this pod, or from `KUBECONFIG`. No request is
    /// sent yet.
    ///
    /// # Errors
    /// If neither a service account nor a valid `KUBECONFIG` is available.
    pub async fn new() -> Result<Self> {
        let mut config = kube::Config::infer().await.ok().context(
            "cannot find the API server of Kubernetes: run this command in a pod with a service account, as \
             contrib/kubernetes/weave.yaml does, or set KUBECONFIG to a valid file",
        )?;

        // Time out quickly and retry, because a connection attempt that began before kube-proxy
        // installed its rules never succeeds.
        config.connect_timeout = Some(Duration::from_secs(3));
        Ok(Self(config.try_into()?))
    }

    /// Returns all objects at `path` that match a field selector, and the resource version of the
    /// list.
    pub(crate) async fn list(&self, path: &str, fields: &str) -> Result<(Vec<Value>, String)> {
        let mut params = ListParams::default().fields(fields).limit(PAGE_SIZE);
        let mut objects = Vec::new();

        loop {
            let mut page = with_timeout(self.0.request(Request::new(path).list(&params)?)).await?;
            if let Some(Value::Array(items)) = page.get_mut("items").map(Value::take) {
                objects.extend(items.into_iter().map(prune));
            }

            match metadata(&page, "continue") {
                "" => return Ok((objects, metadata(&page, "resourceVersion").to_owned())),
                token => params = params.continue_token(token),
            }
        }
    }

    /// Fails with the cause `ResourceVersionTooLarge` if the server hasn't reached a resource version.
    pub(crate) async fn check_version(
        &self,
        path: &str,
        fields: &str,
        version: &str,
    ) -> Result<()> {
        let params = ListParams::default().fields(fields).limit(1);
        let params = params.at(version).matching(VersionMatch::NotOlderThan);

        with_timeout(self.0.request(Request::new(path).list(&params)?))
            .await
            .map(drop)
    }

    /// Returns an object; `None` if it does not exist.
    pub(crate) async fn get(&self, path: &str, name: &str) -> Result<Option<Value>> {
        let request = Request::new(path).get(name, &GetParams::default())?;
        match with_timeout(self.0.request(request)).await {
            Err(error) if status(&error) == Some(NOT_FOUND) => Ok(None),
            found => found.map(Some),
        }
    }

    /// Returns whether the API server reports that it is ready, which implies that it knows all
    /// custom resource kinds.
    pub(crate) async fn has_started(&self) -> bool {
        let Ok(request) = Request::new("").get("readyz", &GetParams::default()) else {
            return false;
        };
        let response = async { self.0.request_text(request).await.map(Value::String) };
        with_timeout(response).await.is_ok()
    }

    /// Returns the path of the ConfigMaps in the namespace of this pod.
    pub(crate) fn config_maps(&self) -> String {
        format!(
            "/api/v1/namespaces/{}/configmaps",
            self.0.default_namespace()
        )
    }

    /// Reads the current peer list.
    pub(crate) async fn peer_list(&self) -> Result<PeerList> {
        Ok(PeerList::new(
            self.get(&self.config_maps(), CONFIG_MAP).await?,
        ))
    }

    /// Writes the peer list. Fails with [`CONFLICT`] if another node has changed the list since it
    /// was read.
    pub(crate) async fn save(&self, list: &PeerList) -> Result<PeerList> {
        match self.put(&self.config_maps(), &list.config_map()).await {
            // weave's manifest creates the ConfigMap and doesn't allow nodes to, so a missing one
            // ends up here. Only Weave Net's manifest grants that permission.
            Err(error) if status(&error) == Some(FORBIDDEN) => bail!(
                "cannot write the ConfigMap {CONFIG_MAP} ({}): apply weave's manifest or chart again",
                cause(&error)
            ),
            saved => Ok(PeerList::new(Some(saved?))),
        }
    }

    /// Creates an object at `path`. If the object has a resource version, replaces that version
    /// instead.
    pub(crate) async fn put(&self, path: &str, object: &Value) -> Result<Value> {
        let all = Request::new(path);
        let params = PostParams::default();
        let body = serde_json::to_vec(object)?;

        let request = match metadata(object, "resourceVersion") {
            "" => all.create(&params, body),
            _ => all.replace(metadata(object, "name"), &params, body),
        };
        with_timeout(self.0.request(request?)).await
    }

    /// Returns a node other than `own` on which both the kubelet and weave are ready.
    ///
    /// # Errors
    /// If the API server does not answer.
    pub async fn other_ready_node(&self, own: &str) -> Result<Option<String>> {
        let request =
            Request::new(self.own_pods()).list(&ListParams::default().labels("name=weave-net"))?;
        let pods = with_timeout(self.0.request(request)).await?;

        let nodes = pods["items"]
            .as_array()
            .into_iter()
            .flatten()
            .filter(|pod| is_ready(pod))
            .filter_map(|pod| pod["spec"]["nodeName"].as_str());
        for node in nodes.filter(|node| *node != own) {
            if self.get(NODES, node).await?.as_ref().is_some_and(is_ready) {
                return Ok(Some(node.to_owned()));
            }
        }

        Ok(None)
    }

    /// Creates an Event of type `Warning`. `id` identifies a finding of `weave doctor`, such as
    /// `path-broken`.
    ///
    /// # Errors
    /// If the API server refuses.
    pub async fn warn(
        &self,
        node: &str,
        subject: &KubeEventSubject,
        id: &str,
        text: &str,
    ) -> Result<()> {
        let (namespace, object) = match subject {
            // Use the node's name as its UID, as the kubelet does, so that `kubectl describe node`
            // finds the Event.
            KubeEventSubject::Node => (
                "default",
                json!({"kind": "Node", "name": node, "uid": node}),
            ),
            KubeEventSubject::Pod([namespace, name, uid]) => (
                namespace.as_str(),
                json!({"kind": "Pod", "namespace": namespace, "name": name, "uid": uid}),
            ),
        };

        let reason: String = id
            .split('-')
            .filter_map(|word| word.split_at_checked(1))
            .map(|(first, rest)| first.to_uppercase() + rest)
            .collect();
        let now = Time(Timestamp::now());
        let event = json!({
            "apiVersion": "v1", "kind": "Event", "metadata": {"generateName": "weave-"}, "involvedObject": object,
            "type": "Warning", "reason": format!("Weave{reason}"), "message": text, "count": 1,
            "firstTimestamp": now, "lastTimestamp": now, "source": {"component": "weave", "host": node},
        });

        let path = format!("/api/v1/namespaces/{namespace}/events");
        self.put(&path, &event).await.map(drop)
    }

    /// Sets the condition `NetworkUnavailable` of a node to false, so that pods are scheduled
    /// there, and records the addresses of its bridge.
    pub(crate) async fn set_network_available(&self, node: &str, bridge: &str) -> Result<()> {
        let now = Time(Timestamp::now());
        let patch = json!({"metadata": {"annotations": {BRIDGE_ANNOTATION: bridge}}, "status": {"conditions": [{
            "type": "NetworkUnavailable", "status": "False", "reason": WEAVE_IS_UP, "message": "Weave pod has set this",
            "lastHeartbeatTime": now, "lastTransitionTime": now,
        }]}});
        self.patch_node(node, patch).await
    }

    /// Publishes a node's peer name and key in an annotation. Other nodes refuse its connections
    /// until then.
    pub(crate) async fn set_identity(&self, node: &str, identity: NodeIdentity) -> Result<()> {
        let patch =
            json!({"metadata": {"annotations": {IDENTITY_ANNOTATION: identity.to_string()}}});
        self.patch_node(node, patch).await
    }

    /// Removes the peer name and key from the node's annotations. The other nodes then admit it by
    /// its address, as they do with Weave Net.
    ///
    /// # Errors
    /// If the API server does not answer, or refuses.
    pub async fn remove_identity(&self, node: &str) -> Result<()> {
        let patch = json!({"metadata": {"annotations": {IDENTITY_ANNOTATION: null}}});
        self.patch_node(node, patch).await
    }

    /// Returns the pods of a node, in all namespaces.
    ///
    /// # Errors
    /// If the API server does not answer, or refuses.
    pub async fn pods_on(&self, node: &str) -> Result<Vec<Pod>> {
        self.list_typed(PODS, &on_node(node)).await
    }

    /// Returns the NetworkPolicies of all namespaces.
    ///
    /// # Errors
    /// If the API server does not answer, or refuses.
    pub async fn network_policies(&self) -> Result<Vec<NetworkPolicy>> {
        self.list_typed(NETWORK_POLICIES, "").await
    }

    /// Returns a stream that yields once initially, and then whenever a pod in weave's namespace
    /// changes on this node.
    pub fn watch_own_pods(&self, node: &str) -> BoxStream<'static, ()> {
        let changes = self.watch(WatchedResource {
            fields: on_node(node),
            ..WatchedResource::at(&self.own_pods())
        });

        changes.map(drop).boxed()
    }

    /// Returns the path of the pods in the namespace of this pod.
    fn own_pods(&self) -> String {
        format!("/api/v1/namespaces/{}/pods", self.0.default_namespace())
    }

    /// Like [`Self::list`], but without paging or pruning, for short lists whose fields are all
    /// needed.
    async fn list_typed<T: DeserializeOwned>(&self, path: &str, fields: &str) -> Result<Vec<T>> {
        let request = Request::new(path).list(&ListParams::default().fields(fields))?;
        let response = with_timeout(self.0.request(request)).await?;

        Ok(serde_json::from_value::<ObjectList<T>>(response)?.items)
    }

    /// Changes the status or the annotations of a node.
    async fn patch_node(&self, node: &str, patch: Value) -> Result<()> {
        let patch = Patch::Strategic(patch);
        let request = Request::new(NODES).patch_subresource(
            "status",
            node,
            &PatchParams::default(),
            &patch,
        )?;
        with_timeout(self.0.request(request)).await.map(drop)
    }
}

/// Returns whether a pod or a node has the condition `Ready`.
fn is_ready(object: &Value) -> bool {
    object["status"]["conditions"]
        .as_array()
        .into_iter()
        .flatten()
        .any(|condition| condition["type"] == "Ready" && condition["status"] == "True")
}

/// Returns the field selector for the pods of a node.
fn on_node(node: &str) -> String {
    format!("spec.nodeName={node}")
}

async fn with_timeout(response: impl Future<Output = kube::Result<Value>>) -> Result<Value> {
    let response = weave_process::time_limit::within(TIMEOUT, "the API server", response).await;
    Ok(response??)
}

/// Returns the HTTP status with which the API server has refused a request.
pub(crate) fn status(error: &anyhow::Error) -> Option<u16> {
    match error.downcast_ref()? {
        kube::Error::Api(status) => Some(status.code),
        _ => None,
    }
}

/// Returns the cause of an error for the log. The whole chain of a `kube` error would repeat the
/// same text at each level.
#[must_use]
pub fn cause(error: &anyhow::Error) -> String {
    match error.downcast_ref() {
        Some(kube::Error::Api(status)) => status.message.clone(),
        Some(_) => format!("no connection to the API server: {}", error.root_cause()),
        None => format!("{error:#}"),
    }
}

/// Returns a text field of an object's metadata; empty if it is missing.
pub(crate) fn metadata<'a>(object: &'a Value, field: &str) -> &'a str {
    object["metadata"][field].as_str().unwrap_or_default()
}

/// Removes large fields that do not concern the network. They make up most of the memory of a list
/// of pods.
pub(crate) fn prune(mut object: Value) -> Value {
    let unused: [(&str, &[&str]); 3] = [
        ("metadata", &["managedFields"]),
        ("spec", &["affinity", "tolerations", "volumes"]),
        (
            "status",
            &["containerStatuses", "initContainerStatuses", "images"],
        ),
    ];

    for (part, fields) in unused {
        if let Some(Value::Object(part)) = object.get_mut(part) {
            part.retain(|field, _| !fields.contains(&field.as_str()));
        }
    }

    if let Some(Value::Array(containers)) = object.pointer_mut("/spec/containers") {
        for container in containers.iter_mut().filter_map(Value::as_object_mut) {
            container.retain(|field, _| field == "ports");
        }
    }

    object
}
