//! Docker network plugins (control.md 4.9, 4.10): libnetwork's remote driver protocol, JSON over
//! HTTP on Unix sockets.
//!
//! `server` decodes requests and encodes responses. `driver` implements the network driver, `ipam`
//! its IPAM driver, and `bridge_ipam` the IPAM driver for named networks. `named` maps Docker's
//! networks to weave's named networks, with what `listing` reads in Docker's list. [`record`] is a
//! state file. `standby` answers Docker while the daemon is unavailable, and records deferred work
//! in the `backlog`.

pub(crate) mod backend;
pub(crate) mod backlog;
mod bridge_ipam;
pub(crate) mod driver;
pub(crate) mod ipam;
mod leaks;
mod listing;
mod named;
pub mod record;
mod routes;
pub(crate) mod server;
pub(crate) mod standby;
pub mod stopped;
mod strays;

use std::net::IpAddr;

use weave_node::RequestError;
use weave_types::address::{Cidr, CidrError};
use weave_types::ipv6_range::PrefixError;
use weave_types::network::{InvalidName, Network};

/// Marker in the text of refusals that are caused by the daemon, or a host that it needs, being
/// unavailable. Docker saves only the text of an error, so this is how the daemon later finds the
/// containers that it should start again.
const UNAVAILABLE_CODE: &str = "[weave-unavailable]";

/// Reason why a request from Docker is refused. Docker shows the text to the user.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PluginRefusal {
    #[error("weave is not running on this host; run 'weave doctor' to see why {UNAVAILABLE_CODE}")]
    NotRunning,
    #[error("weave did not respond in time; run 'weave doctor' to see why {UNAVAILABLE_CODE}")]
    TimedOut,
    #[error("Docker has not told weave the name of this network yet; try again {UNAVAILABLE_CODE}")]
    Undescribed,
    /// A removal that is still pending could later release the requested address.
    #[error("weave cannot read the addresses that Docker has released: {0} {UNAVAILABLE_CODE}")]
    Backlog(std::io::Error),
    /// This host can allocate no address until it reaches another one, or has room on its disk.
    #[error("{0} {UNAVAILABLE_CODE}")]
    NotNow(weave_endpoints::Error),
    /// The Docker network with this name uses Docker's own allocator on a subnet that Docker chose.
    #[error(
        "Docker's own allocator would give the same addresses on each host. Remove the network, and run\n  \
         weave network create {0}\n\
         or, for a Compose project, 'weave compose setup'. To plan the addresses yourself, give --subnet, and either \
         --ip-range or no --gateway"
    )]
    DockerAllocator(String),
    #[error(
        "a named network needs its subnet: run 'weave network create NAME', or 'weave compose setup' for a Compose project"
    )]
    NoSubnet,
    #[error(
        "a named network needs Docker's driver bridge and the IPAM driver weave: run 'weave network create NAME'"
    )]
    NotBridge,
    #[error(
        "no named network can have the subnet {0}: see docs/reference/networks.md, or run 'weave network create NAME'"
    )]
    UnfitSubnet(Cidr),
    /// Subnet, and the name of the network that has it.
    #[error(
        "the subnet {0} belongs to the network {1}. A Compose project with another name needs its own 'weave compose setup', in \
         a copy of the directory; for other networks, run 'weave network create NAME'"
    )]
    SubnetOf(Cidr, String),
    #[error("the subnet {} belongs to the network {}: create this Docker network anew, with another subnet or none", .0.subnet, .0.name)]
    Overlap(Network),
    #[error("{0} is outside the network's subnet, which 'weave network ls' shows")]
    Outside(IpAddr),
    #[error(
        "a named network has only the IPv6 addresses that its IPv4 addresses imply: run weave with --ipv6, and create the network \
         with 'weave network create' or 'weave compose setup'"
    )]
    NamedIpv6,
    #[error(
        "on a named network, the IPv6 address follows from the IPv4 address: omit --ip6, and choose it with --ip"
    )]
    ChosenIpv6,
    #[error("every named network has IPv4: create the network again without --ipv4=false")]
    NoIpv4,
    #[error("a named network has one subnet: give --subnet at most once")]
    SeveralSubnets,
    #[error(
        "this network would be a part of the default network, so --internal would not isolate it: run 'weave network create \
         --internal NAME' instead, or omit --internal"
    )]
    NotInternal,
    #[error(
        "Docker accepts no subnet for this network, because a route or nameserver of this host overlaps weave's \
         allocation range: remove that (see 'ip route'), or give --subnet"
    )]
    Routed,
    #[error("cannot read this host's routes: {0}")]
    Routes(std::io::Error),
    #[error("{0}, and create the network again")]
    Unsupported(crate::bridge_options::UnsupportedOption),
    #[error(
        "the option {0} has no effect with this network driver: remove it, or use a named network (docs/reference/docker.md)"
    )]
    BridgeOption(String),
    #[error("the address {0} is already in use: choose another one")]
    InUse(IpAddr),
    #[error(transparent)]
    Name(#[from] InvalidName),
    /// The cluster has refused a named network.
    #[error(transparent)]
    Named(RequestError),
    #[error(
        "all addresses of the range {0} are in use: remove a container, or choose a larger subnet or ip_range"
    )]
    RangeFull(Cidr),
    #[error("IP address allocation is disabled")]
    NoAllocation,
    #[error("Not supported: creating an interface from within CreateEndpoint")]
    NoInterface,
    #[error(transparent)]
    Start(weave_containers::StartRefusal),
    /// A later attempt to start the container may succeed.
    #[error("{0} {UNAVAILABLE_CODE}")]
    StartLater(weave_containers::StartRefusal),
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
    /// The allocator refused a user-chosen address on a named network. Unlike `Allocator`, this
    /// need not keep Weave Net's wording, because no script depends on it.
    #[error(
        "{0}. If 'weave ls' shows a container with this address, remove that one first, or choose another address"
    )]
    Unclaimed(weave_endpoints::Error),
    /// Docker repeats a call whose connection has broken, but without its body.
    #[error("weave has restarted during this request; try again {UNAVAILABLE_CODE}")]
    Interrupted,
    #[error("Unable to decode JSON payload: {0}")]
    Json(#[from] serde_json::Error),
    #[error(transparent)]
    Subnet(#[from] CidrError),
    #[error(transparent)]
    Unusable(#[from] weave_types::usable::UnusableValue),
    #[error(transparent)]
    Prefix(#[from] PrefixError),
    #[error(transparent)]
    Option(#[from] crate::network_records::InvalidOption),
    #[error(transparent)]
    Interface(weave_endpoints::Error),
}

impl PluginRefusal {
    /// Returns whether a later attempt may succeed. The text of such a refusal has the
    /// [`UNAVAILABLE_CODE`].
    fn is_temporary(&self) -> bool {
        matches!(
            self,
            Self::NotRunning
                | Self::TimedOut
                | Self::Interrupted
                | Self::Undescribed
                | Self::Backlog(_)
                | Self::NotNow(_)
                | Self::StartLater(_)
        )
    }
}

impl From<weave_containers::StartRefusal> for PluginRefusal {
    fn from(refusal: weave_containers::StartRefusal) -> Self {
        match refusal {
            weave_containers::StartRefusal::UnknownLabels => Self::StartLater(refusal),
            _ => Self::Start(refusal),
        }
    }
}

impl From<weave_endpoints::Error> for PluginRefusal {
    fn from(error: weave_endpoints::Error) -> Self {
        use weave_endpoints::Error::{Claim, Control, NoAddress};
        match error {
            _ if error.is_stopping() => Self::NotRunning,
            NoAddress {
                needs_peer: true, ..
            } => Self::NotNow(error),
            _ if error.is_not_saved() => Self::NotNow(error),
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
            let refusal = PluginRefusal::from(weave_endpoints::Error::NoAddress {
                waited: std::time::Duration::ZERO,
                reason: String::new(),
                needs_peer,
            });
            assert_eq!(refusal.to_string().contains(UNAVAILABLE_CODE), needs_peer);
            assert_eq!(refusal.is_temporary(), needs_peer);
        }
    }
}
