//! Connections that named networks forbid, whatever the policies say.

use std::net::IpAddr;

use weave_types::network::{DEFAULT, NetworkEntry, NetworkStanding, Networks};

use crate::world::World;

/// Returns the reason why networks keep two addresses apart; `None` if they don't.
pub(super) fn explain(
    world: &World,
    networks: &Networks,
    source: IpAddr,
    destination: IpAddr,
) -> Option<String> {
    let from = networks.at(source);
    let to = networks.at(destination);
    if let Some(blocked) = from
        .into_iter()
        .chain(to)
        .find(|entry| entry.state == NetworkStanding::Blocked)
    {
        return Some(format!(
            "the network {} is blocked: run 'weave doctor'",
            title(blocked)
        ));
    }
    if from == to {
        return None;
    }

    let are_both_inside = [source, destination]
        .into_iter()
        .all(|address| networks.at(address).is_some() || world.workload(address).is_some());
    if are_both_inside {
        let [from, to] = [from, to].map(|entry| entry.map_or_else(|| DEFAULT.to_owned(), title));
        return Some(format!(
            "they share no network: {source} is on {from}, and {destination} is on {to}"
        ));
    }

    let internal = from.filter(|entry| entry.network.internal)?;
    Some(format!(
        "the network {} is internal, so it has no exit",
        title(internal)
    ))
}

fn title(entry: &NetworkEntry) -> String {
    format!("{} ({})", entry.network.name, entry.network.subnet)
}
