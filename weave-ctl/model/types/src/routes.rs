//! A host's IPv4 routes, which the subnets of named networks must avoid.

use crate::address::Cidr;

/// Route other than the default one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Route {
    pub destination: Cidr,
    /// Name of the outgoing interface.
    pub device: String,
    /// Whether the route has no gateway.
    pub is_on_link: bool,
}
