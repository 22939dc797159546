//! Describes a rollout to the user. No I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use super::order;
use super::protocol::{Change, ServerPlan, ServerState};
use super::tree::spelled;
use crate::project::{Services, join, quoted};

/// Number of paths that a message names.
const LISTED_PATHS: usize = 8;

/// Returns what will change on a server, in one line.
pub(super) fn describe(plan: &ServerPlan) -> String {
    let mut by_change = BTreeMap::<Change, Vec<&String>>::new();
    for (name, service) in &plan.services {
        by_change.entry(service.change).or_default().push(name);
    }

    let mut parts = Vec::new();
    if plan.has_outdated_networks {
        parts.push("replace networks".to_owned());
    }
    if !plan.leaving.is_empty() {
        parts.push(format!("remove {}", join(plan.leaving.keys(), ", ")));
    }

    for (change, names) in by_change {
        let verb = match change {
            Change::Create => "create",
            Change::Update => "update",
            Change::Scale => "scale",
            Change::Restart => "restart",
            Change::Start => "start",
            Change::Keep => "keep",
        };
        parts.push(format!("{verb} {}", join(names, ", ")));
    }

    if !plan.empty_directories.is_empty() {
        let paths = plan
            .empty_directories
            .iter()
            .map(|path| quoted(&spelled(path)));
        parts.push(format!(
            "start with an empty {}",
            paths.collect::<Vec<_>>().join(", ")
        ));
    }

    if parts.is_empty() {
        return "nothing".to_owned();
    }
    parts.join("; ")
}

/// Names the first few of some paths in the project.
pub(super) fn list_paths(paths: &BTreeSet<PathBuf>) -> String {
    let names: Vec<String> = paths
        .iter()
        .take(LISTED_PATHS)
        .map(|path| quoted(&spelled(path)))
        .collect();

    match paths.len() - names.len() {
        0 => names.join(", "),
        more => format!("{} and {more} more", names.join(", ")),
    }
}

/// Returns the services that have lost an address, each with those of its possible clients that have
/// been running since before that, and so may have cached it.
pub(super) fn stale_clients(
    plans: &[ServerPlan],
    states: &[ServerState],
    clients_of: impl Fn(&str) -> Services,
) -> BTreeMap<String, Services> {
    let mut waves = BTreeMap::new();
    for (number, wave) in order::waves(plans).into_iter().enumerate() {
        waves.extend(
            wave.services
                .into_values()
                .flatten()
                .map(|name| (name, number)),
        );
    }

    let mut addresses = BTreeMap::<&String, BTreeSet<&String>>::new();
    for (name, present) in states.iter().flat_map(|state| &state.addresses) {
        addresses.entry(name).or_default().extend(present);
    }

    let mut stale = BTreeMap::new();
    for (server, present) in &addresses {
        let losing = plans.iter().filter(|plan| !keeps_addresses(plan, server));
        let mut former = losing
            .filter_map(|plan| plan.addresses.get(*server))
            .flatten();
        if former.all(|address| present.contains(address)) {
            continue;
        }

        let mut clients = clients_of(server);
        clients.retain(|name| {
            addresses.contains_key(name) && waves.get(name) < waves.get(*server).or(Some(&0))
        });
        if !clients.is_empty() {
            stale.insert((*server).clone(), clients);
        }
    }

    stale
}

/// A container that is recreated in place also answers at its predecessor's address.
fn keeps_addresses(plan: &ServerPlan, name: &str) -> bool {
    let service = plan.services.get(name);

    !plan.has_outdated_networks
        && service.is_some_and(|service| !service.starts_first && service.change != Change::Scale)
}
