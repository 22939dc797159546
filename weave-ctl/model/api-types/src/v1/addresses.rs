//! The host's own addresses on the network (control.md 7.4), and the address ring (control.md 1.8).

use std::fmt;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;
use weave_types::address::IpNetwork;

use super::{Access, Done, Route, schema};
use crate::operation;

/// Purpose of a host address. Each admits all traffic that those before it admit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum AddressUse {
    /// `weave service`.
    Service,
    /// Default gateway of CNI and podman containers.
    Gateway,
    /// `weave expose`, and a Kubernetes node.
    Expose,
}

/// Adds addresses to the bridge: all of them, or none. The caller allocates them first.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct AddHostAddresses {
    #[schema(value_type = Vec<schema::Network>)]
    pub addresses: Vec<IpNetwork>,
    pub purpose: AddressUse,
    /// Whether traffic between their subnets and other networks is masqueraded.
    pub masquerade: bool,
}
operation!(AddHostAddresses => Done, Route::post("/v1/host-addresses/add", Access::Operator));

/// Removes a use from addresses of the bridge. An address goes with its last use.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RemoveHostAddresses {
    #[schema(value_type = Vec<schema::Network>)]
    pub addresses: Vec<IpNetwork>,
    /// Defaults to `expose`, or to all uses if an address does not have that one.
    pub purpose: Option<AddressUse>,
}
operation!(RemoveHostAddresses => Done, Route::post("/v1/host-addresses/remove", Access::Operator));

/// Replaces this host's address ring with the conflicting ring of a peer.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct AdoptRing {
    /// Peer whose ring to adopt.
    pub peer: Option<String>,
}
operation!(AdoptRing => AdoptedRing, Route::post("/v1/ipam/adopt", Access::Operator));

/// What became of the addresses in use on this host.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct AdoptedRing {
    pub kept: Vec<OwnedAddress>,
    /// Addresses that are in use in the adopted ring.
    pub lost: Vec<OwnedAddress>,
    /// Addresses that another host has yet to hand over.
    pub waiting: Vec<OwnedAddress>,
}

/// Allocated address.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct OwnedAddress {
    /// Container ID, or another owner such as `weave:expose`.
    pub owner: String,
    #[schema(value_type = schema::Network)]
    pub address: IpNetwork,
}

impl fmt::Display for AdoptedRing {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut separator = "";
        for (state, list) in [
            ("kept", &self.kept),
            ("lost", &self.lost),
            ("waiting", &self.waiting),
        ] {
            for OwnedAddress { owner, address } in list {
                write!(f, "{separator}{state} {owner} {address}")?;
                separator = "; ";
            }
        }
        Ok(())
    }
}
