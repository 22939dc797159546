//! Watches of the Kubernetes objects that network policy depends on (control.md 6.6).

use futures_util::stream::{self, BoxStream, StreamExt as _};
use weave_policy::kubernetes::{KubeObjectKind, WatchChange};

use crate::api::{KubeApi, NETWORK_POLICIES, NODES, PODS};
use crate::watch::WatchedResource;

/// Returns the changes to objects of all kinds. Each kind begins with a complete list, and the
/// stream never ends.
pub fn changes(api: &KubeApi) -> BoxStream<'static, (KubeObjectKind, WatchChange)> {
    let watches =
        KubeObjectKind::ALL.map(|kind| api.watch(resource(kind)).map(move |change| (kind, change)));

    stream::select_all(watches).boxed()
}

fn resource(kind: KubeObjectKind) -> WatchedResource {
    match kind {
        KubeObjectKind::Namespace => WatchedResource::at("/api/v1/namespaces"),
        KubeObjectKind::Node => WatchedResource::at(NODES),
        KubeObjectKind::Pod => WatchedResource::at(PODS),
        KubeObjectKind::Service => WatchedResource::at("/api/v1/services"),
        KubeObjectKind::NetworkPolicy => WatchedResource::at(NETWORK_POLICIES),
        KubeObjectKind::ClusterNetworkPolicy => WatchedResource {
            optional: true,
            ..WatchedResource::at("/apis/policy.networking.k8s.io/v1alpha2/clusternetworkpolicies")
        },
        KubeObjectKind::EndpointSlice => WatchedResource {
            // Kubernetes 1.20 has only the beta version.
            paths: ["v1", "v1beta1"]
                .map(|version| format!("/apis/discovery.k8s.io/{version}/endpointslices"))
                .into(),
            ..WatchedResource::default()
        },
    }
}
