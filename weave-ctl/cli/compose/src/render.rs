//! Generates the text of the Compose files that weave writes. This module does no I/O.
//!
//! `host_file` renders this host's placement, which disables the services of other hosts and marks
//! the networks as external. `override_file` renders the file in the project that loads it. Values
//! are written as JSON, which is also valid YAML.

use std::collections::BTreeSet;

use serde_json::{Value, json};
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
/// Keys that a network may get later, without a failure of [`comparison_files`].
const NETWORK_KEYS: [&str; 6] = [
    "driver",
    "driver_opts",
    "enable_ipv4",
    "enable_ipv6",
    "ipam",
    "labels",
];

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

/// Part of the host's file that makes Compose fail if a network has changed.
#[derive(Default)]
pub(crate) enum RenderedGuard {
    #[default]
    None,
    /// A further entry of `services`.
    Provider(String),
    /// The section `include`.
    Comparison(String),
}

/// Returns the host-specific file that Compose loads after the user's files.
pub(crate) fn host_file(
    project: &Project,
    excluded: &Services,
    networks: &[PlannedNetwork],
    guard: &RenderedGuard,
) -> String {
    let services = ServicesSection {
        project,
        excluded,
        networks,
    };

    match guard {
        RenderedGuard::None => services.render("") + &networks_section(project, networks, false),
        RenderedGuard::Provider(entry) => {
            services.render(entry) + &networks_section(project, networks, false)
        }
        RenderedGuard::Comparison(section) => [
            section.clone(),
            services.render(""),
            networks_section(project, networks, true),
        ]
        .concat(),
    }
}

/// Returns the files that go before and after the user's, so that all that remains of the project is
/// [`networks_section`], with the present values of `internal`. `written` is the project's section
/// `networks` with all its keys.
pub(crate) fn comparison_files(
    project: &Project,
    networks: &[PlannedNetwork],
    written: &Value,
) -> [String; 2] {
    let mut before = "networks:\n".to_owned();
    let mut after: String = ["services", "volumes", "secrets", "configs"]
        .map(|section| format!("{section}: !reset null\n"))
        .concat();
    after += "networks:\n";

    for key in project.networks.keys() {
        let Some(network) = networks.iter().find(|network| network.key == *key) else {
            after += &format!("  {}: !reset null\n", json!(key));
            continue;
        };

        before += &format!("  {}: {{internal: false}}\n", json!(key));
        after += &format!(
            "  {}:\n    name: {}\n    external: true\n",
            json!(key),
            json!(name_of(project, network))
        );
        let present = written[key].as_object().into_iter().flatten();
        let others: BTreeSet<&str> = present
            .map(|(key, _)| key.as_str())
            .chain(NETWORK_KEYS)
            .collect();
        for other in &others - &["name", "internal", "external"].into() {
            after += &format!("    {}: !reset null\n", json!(other));
        }
    }

    [before, after]
}

fn name_of(project: &Project, network: &PlannedNetwork) -> String {
    // Keep the project's name as a variable, so that running it under another name does not join
    // these networks.
    if network.name == format!("{}_{}", project.name, network.key) {
        format!("${{COMPOSE_PROJECT_NAME}}_{}", network.key)
    } else {
        network.name.clone()
    }
}

/// Declares the networks as external, so that Compose never recreates them. It then leaves them
/// alone even in a command whose `-f` options omit this file.
fn networks_section(project: &Project, networks: &[PlannedNetwork], has_internal: bool) -> String {
    if networks.is_empty() {
        return "networks: {}\n".to_owned();
    }

    let mut text = "networks:\n".to_owned();
    for network in networks {
        let mut definition = json!({"name": name_of(project, network), "external": true});
        if has_internal {
            definition["internal"] = project
                .networks
                .get(&network.key)
                .is_some_and(|own| own.internal)
                .into();
        }

        text += &format!("  {}: !override {definition}\n", json!(network.key));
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
    fn render(&self, provider: &str) -> String {
        let mut text = provider.to_owned();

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
