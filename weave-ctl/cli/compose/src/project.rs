//! A project as `docker compose config` prints it. No I/O.
//!
//! `Project` has only the parts of the services, networks and volumes that weave needs. Its methods
//! answer questions that span services, such as which ones share a network.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use serde_json::Value;
use weave_types::paths::is_part_of_host;

pub use weave_release::Services;
use weave_release::model::{Dependency, StartCondition, Volume};
pub(crate) use weave_release::text::{escape, join, quoted, unescape};

use crate::Failure;

/// Key of the network that services join if they list no networks.
const DEFAULT: &str = "default";

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Project {
    pub name: String,
    pub services: BTreeMap<String, Service>,
    /// Networks that services use, by their keys in the file.
    pub networks: BTreeMap<String, Network>,
    pub volumes: BTreeMap<String, Option<Volume>>,
    /// The whole output of `config`.
    #[serde(skip)]
    pub document: Value,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Service {
    pub image: String,
    pub build: Option<Value>,
    /// Set if the service is a program that Compose runs, and has no container.
    pub provider: Option<Value>,
    pub container_name: String,
    pub hostname: String,
    pub depends_on: BTreeMap<String, Dependency>,
    pub labels: BTreeMap<String, String>,
    pub profiles: BTreeSet<String>,
    pub scale: Option<u64>,
    pub deploy: Value,
    pub networks: BTreeMap<String, Option<ServiceNetwork>>,
    pub network_mode: String,
    /// `SERVICE[:ALIAS]`.
    pub links: Vec<String>,
    pub external_links: Vec<String>,
    pub ipc: String,
    pub pid: Option<String>,
    pub volumes: Vec<Mount>,
    pub volumes_from: Vec<String>,
}

impl Service {
    pub fn replicas(&self) -> u64 {
        self.scale.or(self.deploy["replicas"].as_u64()).unwrap_or(1)
    }

    /// Returns whether `up` starts the service with this value of `COMPOSE_PROFILES`.
    pub fn is_active(&self, profiles: &str) -> bool {
        let mut enabled = profiles.split(',').map(str::trim);
        let has_profile = enabled.any(|profile| profile == "*" || self.profiles.contains(profile));

        self.replicas() > 0 && (self.profiles.is_empty() || has_profile)
    }

    /// Returns whether the user has declared that the service needs none of the data in its
    /// volumes.
    pub fn ignores_volumes(&self) -> bool {
        self.labels
            .get("weave.volumes")
            .is_some_and(|value| value == "ignore")
    }

    /// Returns whether this service needs the image that the service `name` builds.
    pub fn needs_image_of(&self, name: &str, builder: &Self) -> bool {
        let Some(build) = &self.build else {
            return self.image == builder.image;
        };

        let mut contexts = build["additional_contexts"]
            .as_object()
            .into_iter()
            .flatten();
        contexts.any(|(_, context)| *context == format!("service:{name}"))
    }
}

/// Settings of a service on one of its networks.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct ServiceNetwork {
    pub aliases: Vec<String>,
    pub ipv4_address: String,
    pub ipv6_address: String,
}

#[derive(Debug, Deserialize)]
#[serde(untagged)]
pub(crate) enum Mount {
    /// `[SOURCE:]TARGET[:MODE]`.
    Short(String),
    Long {
        source: Option<String>,
        #[serde(default)]
        target: String,
        #[serde(default)]
        read_only: bool,
    },
}

impl Mount {
    /// Returns the volume's name or the host's path; `None` for an anonymous volume.
    pub fn source(&self) -> Option<&str> {
        match self {
            Self::Short(text) => text.split_once(':').map(|(source, _)| source),
            Self::Long { source, .. } => source.as_deref(),
        }
    }

    /// Returns the path in the container.
    pub fn target(&self) -> &str {
        match self {
            Self::Short(text) => text.split(':').nth(1).unwrap_or(text),
            Self::Long { target, .. } => target,
        }
    }

    pub fn is_writable(&self) -> bool {
        match self {
            Self::Short(text) => !text.split([':', ',']).skip(2).any(|mode| mode == "ro"),
            Self::Long { read_only, .. } => !read_only,
        }
    }
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Network {
    /// Name in Docker.
    pub name: String,
    pub driver: String,
    pub driver_opts: BTreeMap<String, String>,
    pub external: bool,
    pub internal: bool,
    pub enable_ipv4: Option<bool>,
    pub enable_ipv6: bool,
    pub ipam: Ipam,
    pub labels: BTreeMap<String, String>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Ipam {
    pub driver: String,
    /// Objects with `subnet`, `gateway`, `ip_range` and `aux_addresses`.
    pub config: Vec<Value>,
}

impl Project {
    /// Parses the output of `config`, and adds what Compose leaves implicit.
    pub fn parse(text: &str) -> Result<Self, Failure> {
        let unreadable = |error| failure!("Cannot read Compose's model of the project: {error}");
        let mut project: Self = serde_json::from_str(&unescape(text)).map_err(unreadable)?;
        project.document = serde_json::from_str(text).map_err(unreadable)?;

        // Service names appear in commands that weave suggests, so they must not look like options.
        if let Some(name) = project.services.keys().find(|name| name.starts_with('-')) {
            bail!(
                "The service {} has a name that looks like an option. Rename it.",
                quoted(name)
            );
        }

        let Self {
            name,
            services,
            networks,
            ..
        } = &mut project;
        for service in services.values_mut() {
            if service.networks.is_empty()
                && service.network_mode.is_empty()
                && service.provider.is_none()
            {
                service.networks.insert(DEFAULT.to_owned(), None);
            }
        }

        networks.entry(DEFAULT.to_owned()).or_default();
        networks.retain(|key, _| {
            services
                .values()
                .any(|service| service.networks.contains_key(key))
        });

        for (key, network) in networks {
            if network.name.is_empty() {
                network.name = format!("{name}_{key}");
            }
        }

        Ok(project)
    }

    pub fn service_names(&self) -> Services {
        self.services.keys().cloned().collect()
    }

    /// Returns the other services that share a network with this one, apart from those that it
    /// depends on.
    pub fn possible_clients_of(&self, name: &str) -> Services {
        let mut clients = Services::new();
        let Some(server) = self.services.get(name) else {
            return clients;
        };

        for (other, service) in &self.services {
            let shares_network = service
                .networks
                .keys()
                .any(|key| server.networks.contains_key(key));

            if shares_network && other != name && !server.depends_on.contains_key(other) {
                clients.insert(other.clone());
            }
        }

        clients
    }

    /// Returns whether another service starts only after this one has ended.
    pub fn awaits_completion_of(&self, name: &str) -> bool {
        let mut dependencies = self
            .services
            .values()
            .filter_map(|service| service.depends_on.get(name));

        dependencies.any(|dependency| dependency.condition == StartCondition::Completed)
    }

    /// Returns whether services wait for this one, but all of them start even if it fails.
    pub fn is_optional(&self, name: &str) -> bool {
        let waiting = self.services.iter().filter(|(_, service)| {
            service
                .depends_on
                .get(name)
                .is_some_and(|dependency| dependency.condition != StartCondition::Started)
        });
        let mut edges = waiting
            .map(|(other, _)| &self.document["services"][other]["depends_on"][name])
            .peekable();

        edges.peek().is_some() && edges.all(|edge| edge["required"] == false)
    }

    /// Returns the names by which the services can be looked up.
    pub fn dns_names(&self) -> Vec<String> {
        let mut names = self.service_names();

        for service in self.services.values() {
            names.extend([service.container_name.clone(), service.hostname.clone()]);
            names.extend(
                service
                    .networks
                    .values()
                    .flatten()
                    .flat_map(|network| network.aliases.clone()),
            );
        }

        names.into_iter().filter(|name| !name.is_empty()).collect()
    }

    /// Returns the static IPv4 addresses of all services on a network, wherever they run.
    pub fn static_addresses(&self, network: &str) -> BTreeSet<&String> {
        self.services
            .values()
            .filter_map(|service| service.networks.get(network)?.as_ref())
            .map(|settings| &settings.ipv4_address)
            .filter(|address| !address.is_empty())
            .collect()
    }

    /// Returns the mounts of a service whose data is local to one host. Each is paired with its
    /// source: the volume's name or the host path.
    pub fn local_mounts<'a>(&self, service: &'a Service) -> Vec<(&'a str, &'a Mount)> {
        if service.ignores_volumes() {
            return Vec::new();
        }

        service
            .volumes
            .iter()
            .filter_map(|mount| Some((mount.source()?, mount)))
            .filter(|(source, _)| !is_part_of_host(source) && !self.is_shared_volume(source))
            .collect()
    }

    /// Returns whether `name` is a volume of the project in which all hosts see the same data.
    fn is_shared_volume(&self, name: &str) -> bool {
        matches!(self.volumes.get(name), Some(Some(volume)) if volume.is_shared_storage())
    }
}
