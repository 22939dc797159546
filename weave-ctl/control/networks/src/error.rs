//! Errors for refused network requests, and the checks of a request or an address against existing
//! networks.
//!
//! The texts of `NetworkError` are shown to users, so each one says what to do next.

use std::net::Ipv4Addr;

use weave_types::address::Cidr;
use weave_types::network::{
    GatewayChoice, MAX_NETWORKS, Network, NetworkEntry, NetworkName, NetworkSpec, NetworkStanding,
    Networks,
};
use weave_types::routes::Route;

/// Advice for a cluster without host keys.
const HOST_KEYS: &str = "switch to host keys, as docs/reference/hosts.md describes";

/// Reason why a request about a network is refused. Users see the text.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NetworkError {
    /// The default subnet fills this allocation range.
    #[error(
        "the default network has all addresses of {0}, and a named network outside them needs host keys; {HOST_KEYS}"
    )]
    NoPool(Cidr),
    #[error(
        "{subnet} is outside {pool}, which needs host keys; choose a subnet in there, omit it, or {HOST_KEYS}"
    )]
    OutsidePool { subnet: Cidr, pool: Cidr },
    #[error(
        "{subnet} overlaps {range}, the allocation range of the default network; choose a subnet outside that or within {pool}, or omit it"
    )]
    OverlapsDefault {
        subnet: Cidr,
        range: Cidr,
        pool: Cidr,
    },
    #[error(
        "{0} includes reserved addresses, or those for automatic subnets; choose a smaller private subnet, or omit it"
    )]
    Reserved(Cidr),
    #[error("{subnet} overlaps this host's route to {} through {}, which containers would no longer reach; choose another subnet, or remove that route or its Docker network", .route.destination, .route.device)]
    Routed { subnet: Cidr, route: Route },
    #[error("the network {name} has the subnet {subnet}, which this host doesn't use yet; to accept it, run 'weave network create {name} --subnet {subnet}{gateway}'", name = .0.name, subnet = .0.subnet, gateway = gateway_option(.0))]
    NotAccepted(Network),
    #[error("{0} is not a subnet: clear its host bits, and use a prefix of at most 30 bits")]
    InvalidSubnet(Cidr),
    #[error("{subnet} overlaps {}, the subnet of the network {}; use that network, or another subnet", .network.subnet, .network.name)]
    Overlap { subnet: Cidr, network: Network },
    #[error(
        "{0} is already in use, for example through WEAVE_CIDR; choose another subnet, or omit it"
    )]
    Occupied(Cidr),
    #[error("the network {} already exists with the subnet {}; use that subnet, or another name; {}", .0.name, .0.subnet, change_advice(.0))]
    OtherSubnet(Network),
    #[error("the network {} already exists, and is {}; use it as it is, or another name; {}", .0.name, if .0.internal { "internal" } else { "not internal" }, change_advice(.0))]
    OtherKind(Network),
    #[error("the network {} already exists, with {}; use it as it is, or another name; {}", .0.name, describe_gateway(.0), change_advice(.0))]
    OtherGateway(Network),
    #[error(
        "the gateway must be an address in {0}, other than the first and the last; choose another one, or omit it"
    )]
    InvalidGateway(Cidr),
    #[error("the network {} has this address as {}; choose another address", .0.name, describe_gateway(.0))]
    IsGateway(Network),
    #[error("the network {} on this host is blocked, because an older network overlaps its subnet {}; 'weave doctor' lists what to recreate", .0.name, .0.subnet)]
    Blocked(Network),
    /// `hosts` names the owners that don't respond.
    #[error(
        "the subnet {subnet} needs {hosts}, which doesn't respond; start weave there, or omit the subnet to get a free one"
    )]
    Unconfirmed { subnet: Cidr, hosts: String },
    #[error(
        "the remaining subnets for new networks belong to {0}, which doesn't respond; start weave there, or remove unused networks ('weave network ls')"
    )]
    ReserveUsedUp(String),
    #[error("there is no free subnet in {0}; remove unused networks ('weave network ls')")]
    Exhausted(Cidr),
    #[error("the hosts have not agreed on their addresses yet; run 'weave doctor' to see why")]
    NoRing,
    #[error(
        "there are too many networks, or requests for them (the limit is {MAX_NETWORKS}); remove unused ones"
    )]
    TooMany,
    #[error(
        "the network {name} is outside the scope of {host}; on an admin, run 'weave scope {host} --add PROJECT' to let it run the network's project, or 'weave grant {host} --network {name}' for only the network"
    )]
    OutOfScope { host: String, name: NetworkName },
    #[error(
        "the networks of {host} would have more than {share}; remove unused ones, choose a smaller subnet, or run 'weave grant {host} --no-quota' on an admin"
    )]
    Quota { host: String, share: String },
    #[error(
        "another host has created the network {0}, so only an admin can remove it: see 'weave hosts'"
    )]
    NotAdmin(NetworkName),
    #[error("there is no network {0}; 'weave network ls' lists them")]
    Unknown(NetworkName),
    /// `users` says what each host has on the network.
    #[error("the network {name} is in use: {}; remove those first", .users.join(", "))]
    InUse {
        name: NetworkName,
        users: Vec<String>,
    },
    #[error("the network {name} remains until these hosts respond: {}; repeat the command then, or see 'weave rmpeer --help'", .hosts.join(", "))]
    NotRemoved {
        name: NetworkName,
        hosts: Vec<String>,
    },
}

fn describe_gateway(network: &Network) -> String {
    match network.gateway_address() {
        Some(gateway) => format!("the gateway {}", gateway.ip()),
        None => "no gateway, in the style of Weave Net".to_owned(),
    }
}

fn change_advice(network: &Network) -> String {
    let name = &network.name;
    format!(
        "to change it, first remove it on all hosts that 'weave network inspect {name}' lists, \
         with 'weave network rm {name}', or in a project with 'docker compose down' and 'weave compose undo'"
    )
}

/// Checks that an existing network has the properties that a client asks for.
pub(crate) fn check_spec(spec: &NetworkSpec, network: &Network) -> Result<(), NetworkError> {
    if spec.subnet.is_some_and(|subnet| subnet != network.subnet) {
        return Err(NetworkError::OtherSubnet(network.clone()));
    }
    if spec
        .internal
        .is_some_and(|internal| internal != network.internal)
    {
        return Err(NetworkError::OtherKind(network.clone()));
    }
    if matches!(spec.gateway, GatewayChoice::At(gateway) if Some(gateway) != network.gateway) {
        return Err(NetworkError::OtherGateway(network.clone()));
    }

    Ok(())
}

/// Returns the option of `weave network create` for a network's gateway; empty if that is the
/// default.
fn gateway_option(network: &Network) -> String {
    match network.gateway {
        Some(gateway) if network.gateway != GatewayChoice::Automatic.for_new(network.subnet) => {
            format!(" --gateway {}", Ipv4Addr::from(gateway))
        }
        _ => String::new(),
    }
}

/// Checks that an address from `subnet` cannot put its owner on a network by accident. `range` is
/// the allocation range.
///
/// # Errors
/// If the subnet overlaps a blocked network, or contains a network and more.
pub fn check_allocation(
    networks: &Networks,
    range: Cidr,
    subnet: Cidr,
) -> Result<(), NetworkError> {
    // A subnet that covers the whole allocation range is safe, because the allocator then uses only
    // the half of the range that has no named networks.
    if subnet.includes(range) {
        return Ok(());
    }

    match networks
        .disjoint()
        .find(|entry| entry.network.subnet.overlaps(subnet))
    {
        Some(entry) if networks.applies(entry) => check_member(entry, subnet),
        Some(entry) => Err(NetworkError::NotAccepted(entry.network.clone())),
        None => Ok(()),
    }
}

/// Like [`check_allocation`], but for a specific address that a client claims.
///
/// # Errors
/// If the address is a gateway or on a blocked network, or its prefix is shorter than that of its
/// network.
pub fn check_claim(networks: &Networks, cidr: Cidr) -> Result<(), NetworkError> {
    let Some(entry) = networks.at(cidr.ip()) else {
        return Ok(());
    };

    if entry.network.gateway == Some(cidr.addr) {
        return Err(NetworkError::IsGateway(entry.network.clone()));
    }

    check_member(entry, cidr)
}

fn check_member(entry: &NetworkEntry, subnet: Cidr) -> Result<(), NetworkError> {
    let network = entry.network.clone();
    if entry.state == NetworkStanding::Blocked {
        return Err(NetworkError::Blocked(network));
    }
    if subnet.prefix_len < network.subnet.prefix_len {
        return Err(NetworkError::Overlap { subnet, network });
    }
    Ok(())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn a_change_needs_removal_on_all_hosts() {
        let network = Network {
            name: "shop".parse().unwrap(),
            subnet: "10.40.0.0/22".parse().unwrap(),
            internal: false,
            gateway: None,
        };

        for error in [
            NetworkError::OtherKind(network.clone()),
            NetworkError::OtherSubnet(network),
        ] {
            let text = error.to_string();
            assert!(
                text.contains("all hosts that 'weave network inspect shop' lists"),
                "{text}"
            );
        }
    }
}
