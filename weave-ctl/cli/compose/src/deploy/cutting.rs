//! Cuts Compose's model of a project into its services. No I/O.

use std::collections::BTreeMap;

use serde_json::{Map, Value, json};
use weave_release::model::Model;
use weave_release::share::ServiceShare;

use super::references::{entries, items_mut};
use crate::project::{Project, Service};
use crate::{Failure, checksum, render};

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

/// A service whose model can still be changed.
pub(super) struct ServiceDraft {
    pub model: Value,
    /// So far without its model.
    pub share: ServiceShare,
}

impl ServiceDraft {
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

        // The source of an image volume may also be the service that builds the image.
        for mount in items_mut(&mut definition, "volumes").filter(|mount| mount["type"] == "image")
        {
            let source = mount["source"].as_str().unwrap_or_default();
            let builder = &whole.document["services"][source];

            if builder["build"].is_object() && builder["image"].is_null() {
                mount["source"] = json!(image_name(whole, source));
            }
        }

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

        let share = ServiceShare {
            depends_on: service.depends_on.clone(),
            is_job: whole.awaits_completion_of(name),
            is_optional: whole.is_optional(name),
            network_settings: checksum(&json!(network_settings).to_string()),
            ..ServiceShare::default()
        };
        Self { model, share }
    }

    pub fn finish(self, name: &str) -> Result<ServiceShare, Failure> {
        let model = Model::parse(self.model)
            .map_err(|error| failure!("Cannot read Compose's model of {name}: {error}"))?;

        Ok(ServiceShare {
            model,
            ..self.share
        })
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
fn own_copies(used: Option<&mut Value>, defined: &Value, service: &str, is_secret: bool) -> Value {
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
