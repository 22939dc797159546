//! Generates the text of the Compose files that weave writes. This module does no I/O.
//!
//! `host_file` renders this host's placement, which disables the services of other hosts and marks
//! the networks as external. `override_file` renders the file in the project that loads it. Values
//! are written as JSON, which is also valid YAML.

use std::collections::BTreeSet;

use serde_json::json;
use weave_docker::container::service_link;
use weave_docker::placement::ROOT_EXPRESSION;

use crate::networks::PlannedNetwork;
use crate::project::{Project, Service, Services};
use crate::saved::{EMPTY_FILE, HOST_FILE};

/// Keys for which Compose needs a container, a volume or a file on this host, even if the service
/// has no replicas.
const LOCAL_KEYS: [&str; 7] = [
    "volumes",
    "volumes_from",
    "ipc",
    "pid",
    "env_file",
    "secrets",
    "configs",
];
/// Keys that are reset on an excluded service with a profile. With `profiles`, `up` would ignore
/// the service instead of removing its containers. The other keys may only be valid under that
/// profile.
const PROFILE_KEYS: [&str; 4] = ["profiles", "depends_on", "links", "container_name"];

/// Returns the override file for a project whose main file is called `main`. The text is the same
/// on every host and for any set of services.
///
/// An override file cannot load a further override, and `extends` cannot remove the user's keys.
/// The file therefore discards everything that Compose has read so far, and includes the main file
/// again, followed by this host's file. The list starts with an empty file, because older versions
/// of Compose, such as 2.27, report a cycle if the main file comes first.
pub(crate) fn override_file(main: &str) -> String {
    format!(
        r#"# Loads this host's placement. The file is the same on all hosts, so you can copy and commit it.
# Where 'weave compose setup' has not run, Compose starts nothing. To run without weave, use '-f {main}'.
include:
  - project_directory: .
    env_file: /dev/null # Compose has already read the variables, perhaps from another file than .env.
    path:
      - "{ROOT_EXPRESSION}/${{COMPOSE_PROJECT_NAME}}/{EMPTY_FILE}"
      - "{main}"
      - "{ROOT_EXPRESSION}/${{COMPOSE_PROJECT_NAME}}/{HOST_FILE}"
services: !override {{}}
networks: !override {{}}
volumes: !override {{}}
secrets: !override {{}}
configs: !override {{}}
"#
    )
}

/// Returns the host-specific file that Compose loads after the user's files. `guard` is a
/// further entry of `services`.
pub(crate) fn host_file(
    project: &Project,
    excluded: &Services,
    networks: &[PlannedNetwork],
    guard: Option<&str>,
) -> String {
    let services = ServicesSection {
        project,
        excluded,
        networks,
    };

    services.render(guard) + &networks_section(project, networks)
}

/// Declares the networks as external, so that Compose never recreates them. It then leaves them
/// alone even in a command whose `-f` options omit this file.
fn networks_section(project: &Project, networks: &[PlannedNetwork]) -> String {
    if networks.is_empty() {
        return "networks: {}\n".to_owned();
    }

    let mut text = "networks:\n".to_owned();
    for network in networks {
        // Keep the project's name as a variable, so that running it under another name does not
        // join these networks.
        let name = if network.name == format!("{}_{}", project.name, network.key) {
            format!("${{COMPOSE_PROJECT_NAME}}_{}", network.key)
        } else {
            network.name.clone()
        };

        text += &format!(
            "  {}: !override {}\n",
            json!(network.key),
            json!({"name": name, "external": true})
        );
    }

    text
}

/// Inputs of the section `services`.
struct ServicesSection<'a> {
    project: &'a Project,
    /// Services that must not start on this host.
    excluded: &'a Services,
    networks: &'a [PlannedNetwork],
}

impl ServicesSection<'_> {
    /// Returns the section; empty if no service changes.
    ///
    /// Services that run on this host are left unchanged wherever possible. That way, a command
    /// whose `-f` options omit this file does not recreate their containers.
    fn render(&self, guard: Option<&str>) -> String {
        let mut text = guard.unwrap_or_default().to_owned();

        for (name, service) in &self.project.services {
            let lines = if self.excluded.contains(name) {
                self.exclusion(name, service)
            } else {
                links(service)
                    .into_iter()
                    .chain(self.without_ipv6(service))
                    .collect()
            };

            if !lines.is_empty() {
                text += &format!("  {}:\n    {}\n", json!(name), lines.join("\n    "));
            }
        }

        if !text.is_empty() {
            text.insert_str(0, "services:\n");
        }

        text
    }

    /// Returns the lines that keep a service off this host by setting its replicas to zero. Unlike
    /// a profile, this still satisfies `depends_on`, and makes `up` remove a moved service's
    /// containers.
    fn exclusion(&self, name: &str, service: &Service) -> Vec<String> {
        // `run` and `--scale` override the number of replicas. Use this message as the entrypoint,
        // so that they fail and show it as the name of the missing program.
        let refusal = format!("{name} does not run on this host; see 'weave compose setup --help'");
        let mut lines = vec![format!("entrypoint: {}", json!([refusal]))];
        if service.scale.is_some() {
            lines.push("scale: 0".to_owned());
        }
        if service.scale.is_none() || !service.deploy["replicas"].is_null() {
            lines.push("deploy: {replicas: 0}".to_owned());
        }

        lines.extend(self.without_image(name, service));
        lines.extend(["networks: !reset null", "network_mode: none"].map(str::to_owned));
        lines.extend(LOCAL_KEYS.map(|key| format!("{key}: !reset null")));
        if !service.profiles.is_empty() {
            lines.extend(PROFILE_KEYS.map(|key| format!("{key}: !reset null")));
        }

        lines
    }

    /// Returns the lines that keep Compose from pulling or building an image, unless this host
    /// needs it.
    fn without_image(&self, name: &str, service: &Service) -> Vec<String> {
        let mut lines = vec!["pull_policy: never".to_owned()];
        if service.build.is_none() {
            return lines;
        }
        if self.needed_builders().contains(name) {
            return Vec::new();
        }

        // Every service must name an image, and `up --pull always` fails unless a registry has it.
        // So borrow an image that is pulled anyway, preferably one that this host needs.
        let nearest = self
            .project
            .services
            .iter()
            .filter(|(_, other)| !self.is_built_image(&other.image))
            .min_by_key(|(other, _)| self.excluded.contains(*other));
        let image = nearest.map_or("busybox", |(_, other)| &other.image);

        lines.push(format!("image: {} # placeholder", json!(image)));
        lines.extend(["build", "develop"].map(|key| format!("{key}: !reset null")));
        lines
    }

    /// Returns whether any service of the project builds this image.
    fn is_built_image(&self, image: &str) -> bool {
        self.project
            .services
            .values()
            .any(|service| service.build.is_some() && service.image == image)
    }

    /// Returns the services of this host, and those that build images for them.
    fn needed_builders(&self) -> BTreeSet<&str> {
        let all = &self.project.services;
        let mut needed = BTreeSet::new();
        let mut pending: Vec<_> = all
            .iter()
            .filter(|(name, _)| !self.excluded.contains(*name))
            .collect();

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

    /// Returns the line that removes a service's static IPv6 addresses on weave's networks.
    fn without_ipv6(&self, service: &Service) -> Option<String> {
        let mut networks = serde_json::Map::new();

        for network in self.networks {
            if matches!(service.networks.get(&network.key), Some(Some(given)) if !given.ipv6_address.is_empty())
            {
                networks.insert(network.key.clone(), json!({"ipv6_address": ""}));
            }
        }

        (!networks.is_empty()).then(|| format!("networks: {}", json!(networks)))
    }
}

/// Returns a line that repeats `links` as `external_links`. Compose passes `links` to Docker only
/// if the target runs on this host, but always passes `external_links`.
fn links(service: &Service) -> Option<String> {
    let links = external_links(service);

    (!links.is_empty()).then(|| format!("external_links: {}", json!(links)))
}

/// Returns the entries that `external_links` needs to stand for a service's `links`.
pub(crate) fn external_links(service: &Service) -> BTreeSet<String> {
    // On its default bridge, Docker only accepts links to existing containers.
    if !service.network_mode.is_empty() {
        return BTreeSet::new();
    }

    let mut links: BTreeSet<_> = service.links.iter().cloned().collect();
    let targets = service
        .links
        .iter()
        .filter_map(|link| link.split(':').next());
    links.extend(targets.map(service_link));
    links.retain(|link| !service.external_links.contains(link));

    links
}

/// Returns a file that removes `env_file` from these services.
pub(crate) fn without_env_files<'a>(services: impl Iterator<Item = &'a str>) -> String {
    let mut text = "services:\n".to_owned();
    text.extend(services.map(|name| format!("  {}:\n    env_file: !reset null\n", json!(name))));
    text
}
