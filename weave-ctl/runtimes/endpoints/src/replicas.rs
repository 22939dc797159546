//! The requests by which a deployment keeps a Compose service reachable while it replaces the
//! service's containers (control.md 4.14).
//!
//! [`HoldService`] and [`ReleaseService`] are carried out in `hold`, the others in `handover`.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;
use weave_api_types::operation;
use weave_api_types::v1::{Access, Done, Route, schema};
use weave_types::address::IpNetwork;

/// Service of a Compose project. Addresses pass only between containers of one service.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ComposeService {
    pub project: String,
    pub name: String,
}

/// Holds back new TCP connections to a service on this host for ten seconds, and keeps its addresses and names meanwhile.
/// Repeating the request renews that.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct HoldService {
    pub service: ComposeService,
    /// Whether connections are refused, so that clients try another replica. Otherwise they wait.
    pub refuses: bool,
}
operation!(HoldService => Done, Route::post("/v1/replicas/hold", Access::Operator));

/// Ends the hold of a service, if it has one.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ReleaseService {
    pub service: ComposeService,
}
operation!(ReleaseService => Done, Route::post("/v1/replicas/release", Access::Operator));

/// Sends the new connections of some containers to the other containers of their services. They keep those that they have.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct HandOver {
    /// Full IDs.
    pub containers: Vec<String>,
}
operation!(HandOver => HandedOver, Route::post("/v1/replicas/hand-over", Access::Operator));

/// Answer to [`HandOver`].
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct HandedOver {
    /// False if nothing has changed, because this host has no BPF.
    pub is_done: bool,
}

/// Lets the containers of a service on this host answer at these addresses too, which no other container may have. Those
/// outside the service's networks are ignored.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct InheritAddresses {
    pub service: ComposeService,
    #[schema(value_type = Vec<schema::Network>)]
    pub addresses: Vec<IpNetwork>,
}
operation!(InheritAddresses => Done, Route::post("/v1/replicas/inherit", Access::Operator));

/// Describes the clients of a project's containers on this host.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ListReplicas {
    pub project: String,
}
operation!(ListReplicas => Replicas, Route::post("/v1/replicas/list", Access::Operator));

/// Answer to [`ListReplicas`].
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct Replicas {
    /// Addresses by container ID, including those that are kept for a container that has ended.
    #[schema(value_type = BTreeMap<String, Vec<schema::Network>>)]
    pub addresses: BTreeMap<String, Vec<IpNetwork>>,
    /// Services that have a hold.
    pub held: Vec<String>,
    /// For each service whose hold has just ended, the milliseconds within which the clients that have waited will try again.
    pub retry_times: BTreeMap<String, u64>,
}
