//! Project as `config` of Compose 1.29 and 2 prints it. No I/O.

use std::collections::BTreeMap;

use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};

use crate::Failure;

/// Key of the network of services that name none.
const DEFAULT: &str = "default";

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Project {
    pub services: BTreeMap<String, Service>,
    /// Networks that services use, by their keys in the file.
    pub networks: BTreeMap<String, Network>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Service {
    pub networks: BTreeMap<String, Option<StaticAddresses>>,
    pub network_mode: String,
    /// `SERVICE[:ALIAS]`.
    pub links: Vec<String>,
    pub external_links: Vec<String>,
    pub ipc: String,
    pub pid: Option<String>,
    pub volumes: Vec<Mount>,
    pub volumes_from: Vec<String>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct StaticAddresses {
    pub ipv4_address: String,
    pub ipv6_address: String,
}

#[derive(Debug, Deserialize)]
#[serde(untagged)]
pub(super) enum Mount {
    /// `[SOURCE:]TARGET[:MODE]`.
    Short(String),
    Long {
        source: Option<String>,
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

    pub fn is_writable(&self) -> bool {
        match self {
            Self::Short(text) => !text.split([':', ',']).skip(2).any(|mode| mode == "ro"),
            Self::Long { read_only, .. } => !read_only,
        }
    }
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Network {
    /// Name in Docker.
    pub name: String,
    pub driver: String,
    pub driver_opts: BTreeMap<String, String>,
    pub external: bool,
    pub internal: bool,
    pub enable_ipv4: Option<bool>,
    pub enable_ipv6: bool,
    pub ipam: Ipam,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Ipam {
    pub driver: String,
    /// Objects with `subnet`, `gateway`, `ip_range` and `aux_addresses`.
    pub config: Vec<Value>,
}

/// Networks of a Compose file as its author wrote them, with variables, by their keys.
pub(super) type Definitions = BTreeMap<String, Option<Map<String, Value>>>;

/// Parses a document of YAML.
pub(super) fn from_yaml<T: DeserializeOwned>(text: &str) -> Result<T, Failure> {
    serde_saphyr::from_str(text).map_err(|error| failure!("Cannot read the Compose project: {error}"))
}

impl Project {
    /// Parses the output of `config`, and adds what Compose 1 leaves implicit. `name` is the project's name.
    pub fn parse(text: &str, name: &str) -> Result<Self, Failure> {
        let Self {
            mut services,
            mut networks,
        } = from_yaml::<Self>(text)?;
        for service in services.values_mut() {
            if service.networks.is_empty() && service.network_mode.is_empty() {
                service.networks.insert(DEFAULT.to_owned(), None);
            }
        }
        networks.entry(DEFAULT.to_owned()).or_default();
        networks.retain(|key, _| {
            services
                .values()
                .any(|service| service.networks.contains_key(key))
        });
        for (key, network) in &mut networks {
            if network.name.is_empty() {
                network.name = format!("{name}_{key}");
            }
        }
        Ok(Self { services, networks })
    }

    /// Returns the static addresses on a network, each after the name of its service.
    pub fn static_addresses(&self, key: &str) -> Vec<(&str, &str)> {
        let mut found = Vec::new();
        for (name, service) in &self.services {
            if let Some(Some(given)) = service.networks.get(key) {
                found.push((name.as_str(), given.ipv4_address.as_str()));
                found.push((name.as_str(), given.ipv6_address.as_str()));
            }
        }
        found.retain(|(_, address)| !address.is_empty());
        found
    }
}
