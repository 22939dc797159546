//! Watches of the Kubernetes objects that network policy depends on (control.md 6.6).

use futures_util::stream::{self, BoxStream, StreamExt as _};
use weave_policy::kubernetes::{Change, Kind};

use crate::api::{Api, NETWORK_POLICIES, NODES, PODS};
use crate::watch::Resource;

/// Returns the changes to objects of all kinds. Each kind begins with a complete list, and the stream never ends.
#[must_use]
pub fn changes(api: &Api) -> BoxStream<'static, (Kind, Change)> {
    let watches = Kind::ALL.map(|kind| api.watch(resource(kind)).map(move |change| (kind, change)));

    stream::select_all(watches).boxed()
}

fn resource(kind: Kind) -> Resource {
    match kind {
        Kind::Namespace => Resource::at("/api/v1/namespaces"),
        Kind::Node => Resource::at(NODES),
        Kind::Pod => Resource::at(PODS),
        Kind::Service => Resource::at("/api/v1/services"),
        Kind::NetworkPolicy => Resource::at(NETWORK_POLICIES),
        Kind::ClusterNetworkPolicy => Resource {
            optional: true,
            ..Resource::at("/apis/policy.networking.k8s.io/v1alpha2/clusternetworkpolicies")
        },
        Kind::EndpointSlice => Resource {
            // Kubernetes 1.20 has only the beta version.
            paths: ["v1", "v1beta1"]
                .map(|version| format!("/apis/discovery.k8s.io/{version}/endpointslices"))
                .into(),
            ..Resource::default()
        },
    }
}
