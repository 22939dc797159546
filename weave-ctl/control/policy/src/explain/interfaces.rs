//! Explains connections that use a container's interfaces on networks other than weave's
//! (control.md 6.9).

use std::net::IpAddr;

use super::{later_objection, name_of, objection};
use crate::Direction;
use crate::workload::Port;
use crate::world::World;

/// Bridge of the `eth0` interface that Docker adds for outbound traffic. Containers can't reach
/// each other over this bridge.
const GATEWAY_BRIDGE: &str = "docker_gwbridge";

/// Returns the addresses that the container with this address has on secondary ports.
pub(super) fn secondary_addresses(world: &World, address: IpAddr) -> Vec<IpAddr> {
    let mut all = world.addresses_beside(address);
    all.retain(|own| world.secondary.contains_key(own));
    all
}

/// Returns the bridge on which two addresses of secondary ports are neighbours.
pub(super) fn shared_bridge(world: &World, ends: [IpAddr; 2]) -> Option<&str> {
    let [first, second] = ends.map(|address| bridge_of(world, address));
    if first == second { first } else { None }
}

/// Returns the bridge of the secondary port that has this address.
fn bridge_of(world: &World, address: IpAddr) -> Option<&str> {
    let port = world.ports.get(&world.port_of(address)?)?;
    port.secondary.as_ref()?.bridge.as_deref()
}

/// Returns the shared bridge of two addresses if containers can reach each other over it.
fn open_bridge(world: &World, ends: [IpAddr; 2]) -> Option<&str> {
    shared_bridge(world, ends).filter(|bridge| *bridge != GATEWAY_BRIDGE)
}

fn is_allowed(world: &World, ends: [IpAddr; 2], port: Port) -> bool {
    let objections = [
        objection(world, Direction::Egress, ends, port),
        later_objection(world, ends, port),
    ];
    objections.iter().flatten().all(super::Ruling::is_audit)
}

/// Returns warnings about cases where real packets may be treated differently from the verdict.
pub(super) fn warnings(
    world: &World,
    [source, destination]: [IpAddr; 2],
    port: Port,
    is_denied: bool,
) -> Vec<String> {
    let mut warnings = Vec::new();
    for end in [source, destination] {
        let own = world.addresses_beside(end);
        if let Some(names) = own.iter().find_map(|address| world.unfiltered.get(address)) {
            let name = name_of(world, end);
            warnings.push(format!(
                "no rule is enforced on the interface {} of {name}, which has no port on its host",
                names.join(" and ")
            ));
        }
    }

    if world.secondary.contains_key(&destination)
        && !world.host.contains(&source)
        && open_bridge(world, [source, destination]).is_none()
    {
        warnings.push(format!(
            "{destination} is not a weave address, and Docker's firewall normally blocks this client from it"
        ));
    }

    if is_denied && !world.secondary.contains_key(&destination) {
        for target in secondary_addresses(world, destination) {
            if let Some(bridge) = secondary_addresses(world, source)
                .into_iter()
                .filter(|own| {
                    own.is_ipv4() == target.is_ipv4() && is_allowed(world, [*own, target], port)
                })
                .find_map(|own| open_bridge(world, [own, target]))
            {
                warnings.push(format!(
                    "both containers are also on the bridge {bridge}, where a connection to {target} is allowed"
                ));
            }
        }
    }

    warnings
}
