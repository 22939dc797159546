//! Text of the override file. Values are written as JSON, which is also YAML. No I/O.

use std::collections::BTreeSet;

use serde_json::json;
use weave_docker::container::service_link;
use weave_docker::plugin::options::SETUP_LABEL;
use weave_types::network::NetworkName;

use super::files::checksum;
use super::plan::{BRIDGE, Host, Move};
use super::project::{Project, Service, Services};

/// Beginning of the comment with the names of the networks that this host holds for the project.
const HELD: &str = "# This host keeps these networks until 'weave compose undo':";

/// Beginning of the comment with the name of the project.
const PROJECT: &str = "# The subnets below belong to the project ";

/// Keys for which Compose needs a container, a volume or a file on this host, even if the service has no replicas.
const LOCAL_KEYS: [&str; 5] = ["volumes", "volumes_from", "ipc", "pid", "env_file"];
/// Keys that a service with a profile loses, because `up` would otherwise ignore its containers. The others may be valid only
/// with that profile.
const PROFILE_KEYS: [&str; 4] = ["profiles", "depends_on", "links", "container_name"];

/// Returns the section `networks`, which Compose merges into the user's definitions. `driver` is weave's IPAM driver.
pub(super) fn networks(moves: &[Move], driver: &str) -> String {
    if moves.is_empty() {
        return "networks: {}\n".to_owned();
    }

    let mut text = HELD.to_owned();
    for network in moves.iter().filter(|network| network.is_held) {
        text += &format!(" {}", network.name);
    }
    text += "\nnetworks:\n";

    for network in moves {
        text += &format!("  {}:\n    driver: {BRIDGE}\n", json!(network.key));
        text += &format!("    enable_ipv6: {}\n", network.has_ipv6);
        if !network.options.is_empty() {
            text += &format!("    driver_opts: {}\n", json!(network.options));
        }

        // Without the tag, Compose would keep the user's entries beside these.
        let tag = if network.replaces_subnets {
            "!override "
        } else {
            ""
        };
        text += &format!("    ipam:\n      driver: {driver}\n");
        text += &format!("      config: {tag}{}\n", json!(network.subnets));
    }

    text
}

/// Returns the comment that ties a file to the name of its project.
pub(super) fn project_line(name: &str) -> String {
    format!("{PROJECT}{name}\n")
}

/// Returns the name of the project for which a file was written.
pub(super) fn project_of(text: &str) -> Option<&str> {
    text.lines().find_map(|line| line.strip_prefix(PROJECT))
}

/// Returns the names of the networks that this host has held for a file.
pub(super) fn held_networks(text: &str) -> impl Iterator<Item = NetworkName> {
    let line = text.lines().find_map(|line| line.strip_prefix(HELD));

    line.unwrap_or_default().split_whitespace().flat_map(str::parse)
}

/// Inputs of the section `services`.
pub(super) struct Section<'a> {
    pub project: &'a Project,
    /// Services that must not start on this host.
    pub excluded: &'a Services,
    pub moves: &'a [Move],
    pub host: &'a Host,
}

impl Section<'_> {
    /// Returns the section; empty if no service changes.
    pub fn render(&self) -> String {
        let mut text = String::new();
        for (name, service) in &self.project.services {
            let mut lines = if self.excluded.contains(name) {
                self.exclusion(name, service)
            } else {
                Vec::from_iter(links(service).into_iter().chain(self.without_ipv6(service)))
            };
            lines.extend(self.label(service));
            if !lines.is_empty() {
                text += &format!("  {}:\n    {}\n", json!(name), lines.join("\n    "));
            }
        }
        if !text.is_empty() {
            text.insert_str(0, "services:\n");
        }
        text
    }

    /// Returns the line with the [`SETUP_LABEL`]. Its value changes with weave's settings for the service's networks, so that
    /// Compose recreates the containers along with those. If it only reconnects them, they lose their aliases.
    fn label(&self, service: &Service) -> Option<String> {
        let used = self
            .moves
            .iter()
            .filter(|one| service.networks.contains_key(&one.key));
        let settings = Vec::from_iter(used.map(|one| json!([one.key, one.options, one.subnets])));
        if settings.is_empty() {
            return None;
        }
        let labels = json!({SETUP_LABEL: checksum(&json!(settings).to_string())});
        Some(format!("labels: {labels}"))
    }

    /// Returns the lines that keep a service off this host. Unlike a profile, zero replicas satisfy `depends_on`, and make
    /// `up` remove the containers of a service that has moved.
    fn exclusion(&self, name: &str, service: &Service) -> Vec<String> {
        // `run` and `--scale` overrule the replicas. They then fail, with this text as the name of a missing program.
        let refusal = format!("{name} does not run on this host; see 'weave compose setup --help'");
        let mut lines = vec![format!("entrypoint: {}", json!([refusal]))];
        if service.scale.is_some() {
            lines.push("scale: 0".to_owned());
        }
        if service.scale.is_none() || !service.deploy["replicas"].is_null() {
            lines.push("deploy: {replicas: 0}".to_owned());
        }

        lines.extend(self.without_image(name, service));
        lines.extend(self.without_networks(service));
        lines.extend(LOCAL_KEYS.map(|key| format!("{key}: !reset null")));
        if !service.profiles.is_empty() {
            lines.extend(PROFILE_KEYS.map(|key| format!("{key}: !reset null")));
        }

        lines
    }

    /// Returns the lines that keep Compose from pulling or building an image, unless this host needs it.
    fn without_image(&self, name: &str, service: &Service) -> Vec<String> {
        let mut lines = vec!["pull_policy: never".to_owned()];
        if service.build.is_none() {
            return lines;
        }
        if self.needed_builders().contains(name) {
            return Vec::new();
        }
        // Every service must name an image, and `up --pull always` fails unless a registry has that.
        let all = &self.project.services;
        let is_built = |image: &str| {
            all.values()
                .any(|other| other.build.is_some() && other.image == image)
        };
        let pulled = all.iter().filter(|(_, other)| !is_built(&other.image));
        let nearest = pulled.min_by_key(|(other, _)| self.excluded.contains(*other));
        let image = nearest.map_or("busybox", |(_, other)| &other.image);
        lines.push(format!("image: {} # placeholder", json!(image)));
        lines.extend(["build", "develop"].map(|key| format!("{key}: !reset null")));
        lines
    }

    /// Returns the services of this host, and those that build images for them.
    fn needed_builders(&self) -> BTreeSet<&str> {
        let all = &self.project.services;
        let mut needed = BTreeSet::new();
        let mut pending = Vec::from_iter(all.iter().filter(|(name, _)| !self.excluded.contains(*name)));
        while let Some((name, service)) = pending.pop() {
            if needed.insert(name.as_str()) {
                pending.extend(
                    all.iter()
                        .filter(|(name, other)| service.needs_image_of(name, other)),
                );
            }
        }
        needed
    }

    /// Returns the lines that keep this host off the networks of a service. Those that Docker already has stay in the
    /// project, so that `down` removes them.
    fn without_networks(&self, service: &Service) -> Vec<String> {
        let exists = |key: &&String| {
            let network = self.project.networks.get(*key);
            network.is_some_and(|network| {
                !network.external && self.host.docker_networks.contains_key(&network.name)
            })
        };
        let kept = Vec::from_iter(service.networks.keys().filter(exists));
        if kept.is_empty() {
            return vec![
                "networks: !reset null".to_owned(),
                "network_mode: none".to_owned(),
            ];
        }
        vec![format!("networks: !override {}", json!(kept))]
    }

    /// Returns the line that removes a service's static IPv6 addresses on weave's networks.
    fn without_ipv6(&self, service: &Service) -> Option<String> {
        let mut networks = serde_json::Map::new();
        for network in self.moves {
            if matches!(service.networks.get(&network.key), Some(Some(given)) if !given.ipv6_address.is_empty())
            {
                networks.insert(network.key.clone(), json!({"ipv6_address": ""}));
            }
        }
        (!networks.is_empty()).then(|| format!("networks: {}", json!(networks)))
    }
}

/// Returns the line that repeats `links` as `external_links`. Compose tells Docker of the former only for containers on this
/// host, and of the latter always.
fn links(service: &Service) -> Option<String> {
    let mut links = BTreeSet::from_iter(service.links.iter().cloned());
    let targets = service.links.iter().filter_map(|link| link.split(':').next());
    links.extend(targets.map(service_link));
    links.retain(|link| !service.external_links.contains(link));
    // On its default bridge, Docker refuses a link to anything but a container.
    (!links.is_empty() && service.network_mode.is_empty())
        .then(|| format!("external_links: {}", json!(links)))
}

/// Returns a file that removes `env_file` from these services.
pub(super) fn without_env_files<'a>(services: impl Iterator<Item = &'a str>) -> String {
    let mut text = "services:\n".to_owned();
    text.extend(services.map(|name| format!("  {}:\n    env_file: !reset null\n", json!(name))));
    text
}
