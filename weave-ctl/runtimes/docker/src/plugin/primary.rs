//! Chooses the network whose address is a container's [own](weave_linux::own_address) (control.md 4.12).

use std::cmp::Reverse;
use std::collections::BTreeMap;

use weave_linux::own_address::Translation;
use weave_linux::plugin_pair::{GUEST_PREFIX, Interface, RUNTIME_PREFIX};
use weave_types::network::{self, Networks};

use super::options::Known;
use crate::DockerContainer;

/// Label whose value `ethwe` gives a container the same interfaces on named networks as on the default one.
const LABEL: &str = "weave.interface";

/// Returns the beginning of the name that a container's interface gets on a network.
pub(super) fn interface_prefix(network: &Known, labels: &BTreeMap<String, String>) -> &'static str {
    let label = labels.get(LABEL);
    if network.is_named() && label.is_none_or(|value| value != GUEST_PREFIX) {
        RUNTIME_PREFIX
    } else {
        GUEST_PREFIX
    }
}

/// Returns the interface with the container's own address; `None` if it keeps Docker's.
///
/// The `current` one stays, because programs may have advertised it. Otherwise the order is that in which Docker chooses
/// the bridge for the default route and published ports.
pub(super) fn choose<'a>(
    interfaces: &'a [Interface],
    current: Option<&Translation>,
    container: &DockerContainer,
    networks: &Networks,
) -> Option<&'a Interface> {
    if current.is_none()
        && interfaces
            .iter()
            .all(|one| one.link.name.starts_with(GUEST_PREFIX))
    {
        return None;
    }
    let ranked = interfaces.iter().filter_map(|interface| {
        let address = interface.addresses.first()?.ip();
        let is_current = current.is_some_and(|current| current.own.contains(&address));
        let named = networks.at(address).map(|entry| &entry.network);
        let is_internal = named.is_some_and(|network| network.internal);
        let name = named.map_or(network::DEFAULT, |network| network.name.as_str());
        let endpoint = container.endpoints.iter().find(|one| one.network == name);
        let priority = endpoint.and_then(|one| one.gw_priority).unwrap_or(0);
        Some(((!is_current, is_internal, Reverse(priority), name), interface))
    });
    ranked
        .min_by_key(|(rank, _)| *rank)
        .map(|(_, interface)| interface)
}
