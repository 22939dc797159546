//! Docker network plugins (control.md 4.9, 4.10): libnetwork's remote driver protocol, JSON over HTTP on Unix sockets.
//!
//! `server` decodes requests and encodes responses; `driver` implements the network driver, `ipam` the IPAM
//! driver. `finishing` completes the network of a container, and `container_dns` answers its DNS queries.
//! `named` ties Docker's networks to named networks, with the help of Docker's `listing`.
//! [`network`] manages the Docker network `weave`. [`options`] and [`record`] are state files. `standby` answers
//! Docker while the daemon does not, and leaves it a `backlog`.

pub(crate) mod backend;
pub(crate) mod backlog;
pub(crate) mod container_dns;
pub(crate) mod driver;
pub(crate) mod finishing;
pub(crate) mod gateway_bridge;
pub(crate) mod ipam;
mod listing;
mod named;
pub mod network;
pub mod options;
mod primary;
pub mod record;
mod routes;
pub(crate) mod server;
pub(crate) mod standby;
pub mod stopped;
mod strays;
mod successor;

use std::net::IpAddr;

use weave_node::RequestError;
use weave_types::address::{Cidr, CidrError};
use weave_types::ipv6_range::PrefixError;
use weave_types::network::{InvalidName, Network};

/// Code in the refusals whose cause is that the daemon, or a host that it needs, is unavailable. Docker saves only the text of an error.
const UNAVAILABLE_CODE: &str = "[weave-unavailable]";

/// Reason why a request of Docker is refused. Docker shows the text to the user.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Refusal {
    #[error("weave is not running on this host; run 'weave doctor' to see why {UNAVAILABLE_CODE}")]
    NotRunning,
    #[error("weave did not respond in time; run 'weave doctor' to see why {UNAVAILABLE_CODE}")]
    TimedOut,
    #[error(
        "Docker has not told weave the name of this network yet; check that its driver is weavemesh, and try again {UNAVAILABLE_CODE}"
    )]
    Undescribed,
    /// This host can allocate no address until it reaches another one.
    #[error("{0} {UNAVAILABLE_CODE}")]
    CutOff(weave_endpoints::Error),
    /// Name of the Docker network.
    #[error(
        "Docker's own allocator would give the same addresses on each host. Remove the network, and run\n  \
         docker network create --driver weavemesh --ipam-driver weavemesh {0}\n\
         or give it these lines in the Compose file:\n  driver: weavemesh\n  ipam: {{driver: weavemesh}}\n\
         To plan the addresses yourself, give --subnet, and either --ip-range or no --gateway"
    )]
    DockerAllocator(String),
    #[error("the subnet {} belongs to the network {}: create this Docker network anew, with another subnet or none", .0.subnet, .0.name)]
    Overlap(Network),
    #[error("{0} is outside the network's subnet, which 'weave network ls' shows")]
    Outside(IpAddr),
    #[error("the network {} has internal={}: --internal and --ipam-opt internal=true go together, on all hosts", .0.name, .0.internal)]
    Internal(Network),
    #[error("the IPAM option {0} must be true or false, not {1:?}")]
    NotBoolean(&'static str, String),
    #[error(
        "a named network has no IPv6 subnet of its own: omit --ipv6 or enable_ipv6. If weave runs with --ipv6, each \
         container gets an IPv6 address anyway"
    )]
    NamedIpv6,
    #[error("a named network has one subnet: give --subnet at most once")]
    SeveralSubnets,
    #[error(
        "Docker accepts no subnet for this network, because a route or nameserver of this host overlaps weave's \
         allocation range: remove that (see 'ip route'), or give --subnet"
    )]
    Routed,
    #[error("the address {0} is already in use: choose another one")]
    InUse(IpAddr),
    #[error(transparent)]
    Name(#[from] InvalidName),
    /// The cluster has refused a named network.
    #[error(transparent)]
    Named(RequestError),
    /// Name of a Compose service.
    #[error(
        "the service {0:?} is new, and would start on every host. Run 'weave compose setup' to keep your choice of services, or \
         'weave compose setup SERVICE...' with all services that belong here"
    )]
    Unplaced(String),
    #[error("all addresses of the range {0} are in use: choose a larger ip_range")]
    RangeFull(Cidr),
    #[error("IP address allocation is disabled")]
    NoAllocation,
    #[error("Not supported: creating an interface from within CreateEndpoint")]
    NoInterface,
    #[error(transparent)]
    Start(weave_containers::Refusal),
    /// A later attempt to start the container may succeed.
    #[error("{0} {UNAVAILABLE_CODE}")]
    StartLater(weave_containers::Refusal),
    #[error("weave allocates IPv6 addresses of the whole subnet: omit --ip-range for IPv6")]
    Ipv6Range,
    #[error("name the IPv6 subnet with --subnet: weave was launched without --ipalloc-range6")]
    NoIpv6Subnet,
    #[error("Unrecognized pool ID: {0}")]
    Pool(String),
    /// Kind of address, and its text.
    #[error("invalid {0} address: {1}")]
    Address(&'static str, String),
    #[error("{0} cannot be allocated: the last address of the subnet that can is {1}")]
    Beyond(IpAddr, IpAddr),
    #[error("unable to find network info: {0}")]
    Network(#[from] crate::DockerError),
    /// Refusal of the allocator, worded as by Weave Net's plugin, which calls its daemon over HTTP.
    #[error("400 Bad Request: {0}\n")]
    Allocator(weave_endpoints::Error),
    #[error("Unable to decode JSON payload: {0}")]
    Json(#[from] serde_json::Error),
    #[error(transparent)]
    Subnet(#[from] CidrError),
    #[error(transparent)]
    Unusable(#[from] weave_types::usable::Unusable),
    #[error(transparent)]
    Prefix(#[from] PrefixError),
    #[error(transparent)]
    Option(#[from] options::InvalidOption),
    #[error(transparent)]
    Interface(weave_endpoints::Error),
}

impl From<weave_containers::Refusal> for Refusal {
    fn from(refusal: weave_containers::Refusal) -> Self {
        match refusal {
            weave_containers::Refusal::UnknownLabels => Self::StartLater(refusal),
            _ => Self::Start(refusal),
        }
    }
}

impl From<weave_endpoints::Error> for Refusal {
    fn from(error: weave_endpoints::Error) -> Self {
        use weave_endpoints::Error::{Claim, Control, NoAddress};
        match error {
            _ if error.is_stopping() => Self::NotRunning,
            NoAddress { needs_peer: true, .. } => Self::CutOff(error),
            Claim(RequestError::BadRequest(_)) | Control(RequestError::BadRequest(_)) => {
                Self::Allocator(error)
            }
            other => Self::Interface(other),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_container_is_started_again_if_its_address_has_waited_for_another_host() {
        for needs_peer in [true, false] {
            let refusal = Refusal::from(weave_endpoints::Error::NoAddress {
                waited: std::time::Duration::ZERO,
                reason: String::new(),
                needs_peer,
            });
            assert_eq!(refusal.to_string().contains(UNAVAILABLE_CODE), needs_peer);
        }
    }
}
