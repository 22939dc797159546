//! Text of the override file. Values are written as JSON, which is also YAML. No I/O.

use std::collections::BTreeSet;

use serde_json::json;
use weave_docker::container::service_link;

use super::plan::Move;
use super::project::{Definitions, Project};

/// Warning that goes with [`replacing`].
pub(super) const COPIES: &str = "Compose 1 cannot merge networks, so the file has copies of yours. A change to a network, \
     such as its name or 'internal', has no effect until you run 'weave compose setup' again.";

/// Returns the file for Compose 2, which merges it into the user's definitions.
pub(super) fn merging(moves: &[Move], driver: &str) -> String {
    let mut text = heading(moves);
    for network in moves {
        text += &format!("  {}:\n", json!(network.key));
        if network.is_internal {
            text += "    # Compose 1 would lose 'internal'. The tag makes it refuse this file.\n";
            text += &format!("    driver: !override {driver}\n");
        } else {
            text += &format!("    driver: {driver}\n");
        }
        if network.disables_ipv6 {
            text += "    enable_ipv6: false\n";
        }
        text += &format!("    ipam:\n      driver: {driver}\n");
        if let Some(subnets) = &network.subnets {
            let tag = if subnets.is_empty() { "!reset" } else { "!override" };
            text += &format!("      config: {tag} {}\n", json!(subnets));
        }
    }
    text
}

/// Returns the file for Compose 1, in which the last definition of a network replaces the others. Variables stay
/// unexpanded, so that a name such as `${STAGE}_back` still differs between projects.
pub(super) fn replacing(moves: &[Move], driver: &str, definitions: &Definitions) -> String {
    let mut text = heading(moves);
    if moves.is_empty() {
        // Compose 1 would take an empty file for its oldest format, and refuse to merge it.
        text += "version: \"3.9\"\n";
    }
    for network in moves {
        let mut fields = definitions
            .get(&network.key)
            .cloned()
            .flatten()
            .unwrap_or_default();
        let mut ipam = json!({"driver": driver});
        let given = fields.get("ipam").and_then(|ipam| ipam["config"].as_array());
        if let Some(subnets) = network.subnets.as_ref().or(given) {
            ipam["config"] = json!(subnets);
        }
        fields.insert("driver".to_owned(), json!(driver));
        fields.insert("ipam".to_owned(), ipam);
        if network.disables_ipv6 {
            fields.insert("enable_ipv6".to_owned(), json!(false));
        }
        text += &format!("  {}:\n", json!(network.key));
        text.extend(fields.iter().map(|(key, value)| format!("    {key}: {value}\n")));
    }
    text
}

/// Returns the section that repeats `links` as `external_links`; empty if there are none. Compose tells Docker of the former
/// only for containers on this host, and of the latter always.
pub(super) fn links(project: &Project) -> String {
    let mut text = String::new();
    for (name, service) in &project.services {
        let mut links = BTreeSet::from_iter(service.links.iter().cloned());
        let targets = service.links.iter().filter_map(|link| link.split(':').next());
        links.extend(targets.map(service_link));
        links.retain(|link| !service.external_links.contains(link));
        // On its default bridge, Docker refuses a link to anything but a container.
        if !links.is_empty() && service.network_mode.is_empty() {
            text += &format!("  {}:\n    external_links: {}\n", json!(name), json!(links));
        }
    }
    if !text.is_empty() {
        text.insert_str(0, "services:\n");
    }
    text
}

fn heading(moves: &[Move]) -> String {
    let heading = if moves.is_empty() {
        "networks: {}\n"
    } else {
        "networks:\n"
    };
    heading.to_owned()
}
