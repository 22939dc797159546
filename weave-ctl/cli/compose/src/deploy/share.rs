//! A server's share of a release: its own services, with what they use. No I/O.
//!
//! Definitions are parts of Compose's model, so a `$` in them is doubled. Paths don't depend on any
//! machine: they are relative to the project's directory, start with `~`, or are the server's.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use weave_types::paths::is_part_of_host;

use super::data::{DataPlace, ServiceData};
use super::tree::{Access, ContentHash, resolve};
use crate::project::{Dependency, Project, Service, Services, Volume, escape, unescape};
use crate::{checksum, render};

/// Label of a container with the hash of everything that went into it.
pub(super) const REVISION_LABEL: &str = "works.weave.revision";
/// Variables by which a definition refers to directories of its server.
pub(super) const DIRECTORY_VARIABLE: &str = "WEAVE_PROJECT_DIRECTORY";
pub(super) const HOME_VARIABLE: &str = "WEAVE_HOME";

/// Keys of a service that the deploying machine has already acted on.
const SETTLED_KEYS: [&str; 7] = [
    "build",
    "depends_on",
    "develop",
    "env_file",
    "label_file",
    "profiles",
    "pull_policy",
];
/// Keys of a service that all servers may know.
const OUTLINE_KEYS: [&str; 4] = ["container_name", "hostname", "network_mode", "networks"];

/// What one server runs of a release.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Share {
    /// Model with the names and networks of all services, wherever they run.
    pub outline: Value,
    pub services: BTreeMap<String, ServiceShare>,
    /// Services that the deployment neither changes nor removes.
    #[serde(default)]
    pub left_alone: Services,
    /// Hash of the share as the deploying machine has sent it.
    #[serde(default)]
    pub digest: String,
}

impl Share {
    /// Returns the services that a rollout is responsible for.
    pub fn managed(&self) -> impl Iterator<Item = (&String, &ServiceShare)> {
        let services = self.services.iter();

        services.filter(|(name, _)| !self.left_alone.contains(*name))
    }

    /// Returns the hash of all that goes into a service's containers; `None` for an unknown service.
    pub fn revision(&self, name: &str) -> Option<String> {
        let service = self.services.get(name)?;

        let mut model = service.model.clone();
        let definition = model["service"].as_object_mut()?;
        definition.remove("scale");
        if let Some(Value::Object(mut deploy)) = definition.remove("deploy") {
            deploy.remove("replicas");
            definition.extend((!deploy.is_empty()).then(|| ("deploy".to_owned(), deploy.into())));
        }

        let files = service.files.iter();
        let files: Vec<_> = files
            .map(|(path, mount)| (path, &mount.tree, mount.is_live))
            .collect();
        // A container must follow the one whose namespace it is in.
        let lenders: Vec<_> = service
            .lenders()
            .map(|lender| self.revision(lender))
            .collect();

        let inputs = json!([
            model,
            service.variables,
            files,
            service.network_settings,
            service.image.identity,
            lenders
        ]);
        Some(checksum(&inputs.to_string()))
    }

    /// Returns whether two shares describe the same containers.
    pub fn is_equivalent(&self, other: &Self) -> bool {
        let essence = |share: &Self| -> Vec<Value> {
            let services = share.services.iter();

            services
                .map(|(name, service)| {
                    json!([
                        name,
                        share.revision(name),
                        service.replicas(),
                        service.depends_on
                    ])
                })
                .collect()
        };

        essence(self) == essence(other)
    }

    pub fn trees(&self) -> impl Iterator<Item = &ContentHash> {
        let mounts = self
            .services
            .values()
            .flat_map(|service| service.files.values());

        mounts.filter_map(|mount| mount.tree.as_ref())
    }
}

/// One service, independent of the others, so that a share can combine services of two releases.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct ServiceShare {
    /// The service's entry under `service`, and the networks, volumes, secrets and configs that it
    /// uses under their usual keys.
    pub model: Value,
    /// Values of the secrets and configs that come from variables.
    pub variables: BTreeMap<String, String>,
    /// What the service mounts of the project, by its path relative to the project's directory.
    pub files: BTreeMap<PathBuf, MountedTree>,
    pub depends_on: BTreeMap<String, Dependency>,
    /// Whether another service waits for this one to end.
    pub is_job: bool,
    /// Whether it was left alone by its release, and did not run then. It may be a job that must
    /// not run again.
    pub is_dormant: bool,
    /// End of the containers' names, which tells them from the replicas on other servers.
    pub name_suffix: String,
    /// Hash of the settings of the service's networks.
    pub network_settings: String,
    /// Set by the server, once it has the image.
    pub image: PinnedImage,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct PinnedImage {
    pub id: String,
    pub identity: String,
    /// Whether the project has built it.
    pub is_built: bool,
}

/// File or directory of the project that a service mounts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct MountedTree {
    /// `None` if no content travels, because the deploying machine has none or withholds it.
    pub tree: Option<ContentHash>,
    /// Set for a directory that travels without content.
    pub empty: Option<Access>,
    /// Whether the server's copy has a life of its own, and so is updated in place. Otherwise each
    /// release mounts a snapshot that never changes.
    pub is_live: bool,
    /// Whether Git has told the project's files from a developer's data.
    pub is_vetted: bool,
    /// Whether an empty directory cannot stand in for it.
    pub is_file: bool,
}

/// Place in a service's model that names a path of the host.
pub(super) struct PathReference {
    /// JSON pointer of the string.
    pointer: String,
    /// Text that precedes the path in that string.
    prefix: &'static str,
    pub path: String,
    pub is_file: bool,
}

impl PathReference {
    pub fn in_project(&self) -> Option<PathBuf> {
        in_project(&self.path)
    }

    pub fn redirect(&self, model: &mut Value, path: &str) {
        if let Some(text) = model.pointer_mut(&self.pointer) {
            *text = json!(format!("{}{}", self.prefix, escape(path)));
        }
    }
}

/// Returns a path of a share relative to the project's directory; `None` if it is the server's.
pub(super) fn in_project(path: &str) -> Option<PathBuf> {
    (!path.starts_with(['/', '~'])).then(|| resolve(Path::new(""), path))
}

/// Whether a service is meant to end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Lifetime {
    /// It must end with status 0.
    Job,
    /// It may run, or end with status 0.
    Any,
    /// It must keep running.
    Daemon,
}

impl ServiceShare {
    /// Cuts a service out of a project, without its files and variables. `whole` also has the
    /// services that are not being deployed.
    pub fn of(project: &Project, whole: &Project, name: &str, service: &Service) -> Self {
        let document = &project.document;
        let mut definition = document["services"][name].clone();

        if let Some(keys) = definition.as_object_mut() {
            keys.retain(|key, _| !SETTLED_KEYS.contains(&key.as_str()) && !key.starts_with("x-"));

            // Compose passes `links` to Docker only if their target is on the same server.
            let links = render::external_links(service);
            if !links.is_empty() {
                let all: Vec<_> = service.external_links.iter().chain(&links).collect();
                keys.insert("external_links".to_owned(), json!(all));
                keys.remove("links");
            }
        }
        definition["image"] = json!(image_name(project, name));

        let mut model = json!({"service": definition, "networks": {}, "volumes": {}});
        let mut network_settings = Vec::new();

        for (key, network) in &project.networks {
            if service.networks.contains_key(key) {
                model["networks"][key] = document["networks"][key].clone();
                model["networks"][key]["name"] = json!(network.name);
                network_settings.push(json!([network, whole.static_addresses(key)]));
            }
        }

        for source in service.volumes.iter().filter_map(|mount| mount.source()) {
            if let Some(volume) = document["volumes"].get(source) {
                model["volumes"][source] = volume.clone();
            }
        }

        for section in ["secrets", "configs"] {
            let used = model["service"].get_mut(section);
            model[section] = own_copies(used, &document[section], name, section == "secrets");
        }

        Self {
            model,
            depends_on: service.depends_on.clone(),
            is_job: whole.awaits_completion_of(name),
            network_settings: checksum(&json!(network_settings).to_string()),
            ..Self::default()
        }
    }

    pub fn definition(&self) -> &Value {
        &self.model["service"]
    }

    pub fn image_name(&self) -> &str {
        self.definition()["image"].as_str().unwrap_or_default()
    }

    pub fn container_name(&self) -> Option<&str> {
        self.definition()["container_name"].as_str()
    }

    pub fn replicas(&self) -> usize {
        let definition = self.definition();
        let count = definition["scale"]
            .as_u64()
            .or(definition["deploy"]["replicas"].as_u64());

        count.map_or(1, |count| count as usize)
    }

    /// Returns whether the service is meant to end. One that says nothing about it, and has been
    /// running so far, is meant to go on.
    pub fn lifetime(&self, was_running: bool) -> Lifetime {
        let definition = self.definition();
        let policy = definition["restart"]
            .as_str()
            .or(definition["deploy"]["restart_policy"]["condition"].as_str());

        let check = &definition["healthcheck"];
        let has_check = check.is_object() && check["disable"] != true && check["test"][0] != "NONE";
        let is_server = has_check || definition["ports"].is_array();

        match policy {
            _ if self.is_job => Lifetime::Job,
            Some("always" | "unless-stopped" | "any") => Lifetime::Daemon,
            Some("no" | "none") if !is_server => Lifetime::Any,
            _ if is_server || was_running => Lifetime::Daemon,
            _ => Lifetime::Any,
        }
    }

    /// Returns the ports of the host that the service needs.
    pub fn host_ports(&self) -> Vec<RangeInclusive<u16>> {
        if self.definition()["network_mode"] == "host" {
            return vec![RangeInclusive::new(1, u16::MAX)];
        }

        let ports = items(&self.definition()["ports"]);
        ports
            .filter_map(|port| port_range(port["published"].as_str()?))
            .collect()
    }

    pub fn has_static_address(&self) -> bool {
        entries(&self.definition()["networks"])
            .any(|(_, network)| network["ipv4_address"].is_string())
    }

    pub fn asks_to_start_first(&self) -> bool {
        self.definition()["deploy"]["update_config"]["order"] == "start-first"
    }

    /// Returns why two containers of the service cannot run side by side.
    pub fn obstacle_to_overlap(&self) -> Option<&'static str> {
        if self.definition()["network_mode"].is_string() {
            Some("it has a network_mode")
        } else if !self.host_ports().is_empty() {
            Some("it publishes a fixed port; put a proxy in front of it")
        } else if self.container_name().is_some() {
            Some("it has a container_name")
        } else if self.has_static_address() {
            Some("it has a static address")
        } else {
            None
        }
    }

    /// Returns the services whose containers lend this one a namespace or their volumes.
    pub fn lenders(&self) -> impl Iterator<Item = &str> {
        let definition = self.definition();
        let namespaces = ["network_mode", "ipc", "pid"].into_iter();
        let namespaces =
            namespaces.filter_map(|key| definition[key].as_str()?.strip_prefix("service:"));

        let volumes =
            items(&definition["volumes_from"]).filter_map(|from| from.as_str()?.split(':').next());
        namespaces.chain(volumes.filter(|name| *name != "container"))
    }

    pub fn ignores_volumes(&self) -> bool {
        self.definition()["labels"]["weave.volumes"] == "ignore"
    }

    /// Returns each mount of the service: where its content lies, and its entry in the model.
    pub fn mounts(&self) -> impl Iterator<Item = (DataPlace, &Value)> {
        items(&self.definition()["volumes"]).filter_map(|mount| {
            let source = mount["source"].as_str().map(unescape);

            let place = match (mount["type"].as_str()?, source) {
                ("bind", Some(path)) => DataPlace::Path(path),
                ("volume", Some(key)) => {
                    DataPlace::Volume(self.model["volumes"][key]["name"].as_str()?.to_owned())
                }
                ("volume", None) => DataPlace::Anonymous(unescape(mount["target"].as_str()?)),
                _ => return None,
            };
            Some((place, mount))
        })
    }
}

impl ServiceData {
    pub fn of(service: &ServiceShare) -> Self {
        let mut data = Self {
            is_exempt: service.ignores_volumes(),
            ..Self::default()
        };

        for (place, mount) in service.mounts() {
            let is_local = match &place {
                DataPlace::Path(path) => !is_part_of_host(path),
                DataPlace::Volume(_) => {
                    let volume =
                        &service.model["volumes"][mount["source"].as_str().unwrap_or_default()];
                    !Volume::deserialize(volume).is_ok_and(|volume| volume.is_shared_storage())
                }
                DataPlace::Anonymous(_) => continue,
            };

            if is_local && mount["read_only"] != true {
                data.local.insert(place.clone());
            }
            data.mounted.insert(place);
            data.named_targets
                .extend(mount["target"].as_str().map(unescape));
        }

        data
    }
}

/// Returns the name of a service's image, which Compose derives for a build that has none.
pub(super) fn image_name(project: &Project, service: &str) -> String {
    match project.document["services"][service]["image"].as_str() {
        Some(name) => name.to_owned(),
        None => format!("{}-{service}", project.name).to_lowercase(),
    }
}

/// Returns the definitions of the secrets or configs in the list `used`, and makes the list refer to
/// them by keys that no other service has.
pub(super) fn own_copies(
    used: Option<&mut Value>,
    defined: &Value,
    service: &str,
    is_secret: bool,
) -> Value {
    let mut copies = Map::new();

    for entry in used.and_then(Value::as_array_mut).into_iter().flatten() {
        let key = entry["source"].as_str().unwrap_or_default().to_owned();
        let own_key = format!("{key}-{}", checksum(service));

        if !entry["target"].is_string() {
            entry["target"] = json!(if is_secret {
                key.clone()
            } else {
                format!("/{key}")
            });
        }
        entry["source"] = json!(own_key);
        copies.insert(own_key, defined[key].clone());
    }

    Value::Object(copies)
}

/// Gives each secret and config of a model that comes from a variable a variable of its own, and
/// returns the original name for each new one.
pub(super) fn rename_variables(model: &mut Value) -> BTreeMap<String, String> {
    let mut originals = BTreeMap::new();

    for section in ["secrets", "configs"] {
        let definitions = model.get_mut(section).and_then(Value::as_object_mut);

        for (key, definition) in definitions.into_iter().flatten() {
            if let Some(original) = definition["environment"].as_str() {
                let own = format!("WEAVE_VALUE_{}", checksum(&format!("{section}{key}")));
                originals.insert(own.clone(), original.to_owned());

                // Some versions of Compose print the value as `content`, which they then refuse.
                *definition = json!({"environment": own});
            }
        }
    }

    originals
}

/// Finds the paths of the host in the model of a service or a build.
pub(super) fn path_references(model: &Value) -> Vec<PathReference> {
    let mut found = Vec::new();
    let mut add = |pointer: String, prefix: &'static str, is_file: bool| {
        let text = model.pointer(&pointer).and_then(Value::as_str);

        if let Some(path) = text.and_then(|text| text.strip_prefix(prefix)) {
            found.push(PathReference {
                path: unescape(path),
                is_file,
                pointer,
                prefix,
            });
        }
    };

    for (index, mount) in items(&model["service"]["volumes"]).enumerate() {
        if mount["type"] == "bind" {
            add(format!("/service/volumes/{index}/source"), "", false);
        }
    }

    for section in ["secrets", "configs"] {
        for (key, _) in entries(&model[section]) {
            add(format!("/{section}/{key}/file"), "", true);
        }
    }

    for (index, option) in items(&model["service"]["security_opt"]).enumerate() {
        let is_built_in = option
            .as_str()
            .is_some_and(|text| text.ends_with("unconfined") || text.ends_with("builtin"));

        for prefix in ["seccomp:", "seccomp="]
            .into_iter()
            .filter(|_| !is_built_in)
        {
            add(format!("/service/security_opt/{index}"), prefix, true);
        }
    }

    found
}

/// Returns the part of a project that all its servers may know.
pub(super) fn outline(project: &Project) -> Value {
    let mut services = Map::new();

    for name in project.services.keys() {
        let public = entries(&project.document["services"][name])
            .filter(|(key, _)| OUTLINE_KEYS.contains(&key.as_str()));
        let public = public.map(|(key, value)| (key.clone(), value.clone()));
        services.insert(name.clone(), public.collect());
    }

    json!({"name": project.name, "services": services, "networks": project.networks})
}

/// Parses `80` or `80-89`. Port 0, for which Docker chooses a free one, gives `None`.
pub(super) fn port_range(text: &str) -> Option<RangeInclusive<u16>> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    let range = first.parse().ok()?..=last.parse().ok()?;

    (*range.end() > 0).then_some(range)
}

/// Returns the items of a list, which may be absent.
pub(super) fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

/// Returns the entries of a mapping, which may be absent.
pub(super) fn entries(mapping: &Value) -> impl Iterator<Item = (&String, &Value)> {
    mapping.as_object().into_iter().flatten()
}
