//! Checks a requested change, and applies it to the list of services.

use std::io::ErrorKind;
use std::net::{TcpListener, UdpSocket};

use crate::ServiceChange;
use weave_firewall::service::{
    ListenScope, ListenSpec, Protocol, Service, ServiceDirection, ServiceTarget,
};
use weave_node::RequestError::{self, BadRequest};

use super::plan::HostState;

/// Maximum number of services of one host.
const MAX_SERVICES: usize = 2048;
/// Maximum number of targets of one service.
const MAX_TARGETS: usize = 64;

/// Applies a change. Fails with a message for the user if the change is refused.
pub(super) fn apply(
    list: &mut Vec<Service>,
    change: ServiceChange,
    host: &HostState,
    mesh_port: u16,
) -> Result<(), RequestError> {
    match change {
        ServiceChange::Add(mut service) => {
            match (service.kind, &service.listen.place) {
                (ServiceDirection::Import, ListenScope::Bridge) => {}
                (ServiceDirection::Import, _) => {
                    return Err(BadRequest(format!(
                        "an import is at this host's address on the weave network: give only the port, {}",
                        service.listen.port
                    )));
                }
                (_, ListenScope::Bridge) => service.listen.place = ListenScope::Everywhere,
                _ => {}
            }

            if list.contains(&service) {
                return Ok(());
            }
            if list.len() >= MAX_SERVICES {
                return Err(BadRequest(format!(
                    "a host can have at most {MAX_SERVICES} services"
                )));
            }

            check_port(service.listen.port, mesh_port)?;
            check_targets(&service.targets, mesh_port)?;
            check_free(list, &service.listen, host)?;
            list.push(service);
        }
        ServiceChange::Bind(listen, targets) => {
            check_targets(&targets, mesh_port)?;
            let listen = find(list, &listen)?;
            if let Some(service) = list.iter_mut().find(|service| service.listen == listen) {
                service.targets = targets;
            }
        }
        ServiceChange::Remove(listen) => {
            let listen = find(list, &listen)?;
            list.retain(|service| service.listen != listen);
        }
    }

    Ok(())
}

/// Finds the service that the user means. Address and protocol may be omitted if only one service
/// matches.
fn find(list: &[Service], wanted: &ListenSpec) -> Result<ListenSpec, RequestError> {
    // `ListenScope::Bridge` in `wanted` means that the user gave no address.
    let found: Vec<_> = list
        .iter()
        .map(|service| &service.listen)
        .filter(|listen| {
            listen.port == wanted.port
                && [&listen.place, &ListenScope::Bridge].contains(&&wanted.place)
                && [listen.protocol, None].contains(&wanted.protocol)
        })
        .collect();

    match found[..] {
        _ if found.contains(&wanted) => Ok(wanted.clone()),
        [only] => Ok(only.clone()),
        [] => Err(BadRequest(format!(
            "this host has no service {wanted}; see 'weave service list'"
        ))),
        [first, other, ..] => Err(BadRequest(format!(
            "{wanted} matches several services; name one, such as {first} or {other}"
        ))),
    }
}

/// Refuses weave's own ports, through which clients could act as this host, or as its root user.
fn check_port(port: u16, mesh_port: u16) -> Result<(), RequestError> {
    if [mesh_port, mesh_port.saturating_add(1)].contains(&port) {
        return Err(BadRequest(format!(
            "port {port} belongs to weave itself; choose another one"
        )));
    }
    Ok(())
}

fn check_targets(targets: &[ServiceTarget], mesh_port: u16) -> Result<(), RequestError> {
    if !(1..=MAX_TARGETS).contains(&targets.len()) {
        return Err(BadRequest(format!(
            "a service needs 1 to {MAX_TARGETS} targets"
        )));
    }

    targets
        .iter()
        .try_for_each(|target| check_port(target.port, mesh_port))
}

/// Checks that the address or interface exists, and that no other service or program uses the port
/// there.
fn check_free(list: &[Service], listen: &ListenSpec, host: &HostState) -> Result<(), RequestError> {
    let frontends = host.frontends(listen);
    let needs_address = !matches!(listen.place, ListenScope::Bridge | ListenScope::Everywhere);
    if frontends.is_empty() && needs_address {
        return Err(BadRequest(format!(
            "this host has no address for {listen}; see 'ip address'"
        )));
    }

    let others = list.iter().map(|service| &service.listen);
    for other in others.filter(|other| other.shares_port(listen)) {
        if other.place == listen.place || !host.frontends(other).is_disjoint(&frontends) {
            return Err(BadRequest(format!(
                "the service {other} exists already; set all its targets with 'weave service bind {other} TARGET ...', or remove it"
            )));
        }
    }

    for (address, protocol) in frontends {
        let error = match protocol {
            Protocol::Tcp => TcpListener::bind(address).err(),
            Protocol::Udp => UdpSocket::bind(address).err(),
        };
        if error.is_some_and(|error| error.kind() == ErrorKind::AddrInUse) {
            return Err(BadRequest(format!(
                "a program on this host uses {address}/{protocol} and would lose its clients; choose another port"
            )));
        }
    }

    Ok(())
}
