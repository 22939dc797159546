//! The host's own addresses on the network (control.md 7.4), and the address ring (control.md 1.8).

use std::fmt;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;
use weave_types::address::IpNetwork;

use super::{Access, Route, schema};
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
