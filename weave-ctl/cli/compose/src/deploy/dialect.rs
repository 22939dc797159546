//! Translates between the models that versions of Compose print, and the one that all of them read.
//!
//! Compose can't read all that `config` prints, and versions read some of it differently. A share has each
//! service in one spelling, that of Compose 2.40, so that another deploying machine changes nothing.
//! Every key that isn't named here, or in [`super::cutting`], passes on untouched.

use serde_json::{Value, json};

use super::references::{entries, items, items_mut, values_mut};
use crate::program::{AS_JSON, Compose, draft, output};
use crate::project::quoted;
use crate::{Failure, Outcome};

const SECTIONS: [&str; 7] = [
    "name", "version", "services", "networks", "volumes", "secrets", "configs",
];
/// Keys of a `pre_start` hook that refer to no file, and to no other part of the project.
const HOOK_KEYS: [&str; 7] = [
    "command",
    "environment",
    "image",
    "per_replica",
    "privileged",
    "user",
    "working_dir",
];
const CREATE_HOST_PATH: &str = "create_host_path";
const DEFAULT_PERMISSIONS: &str = "rwm";

/// Fails if a project has something that a release can't.
pub(super) fn check_keys(document: &Value) -> Outcome {
    let sections = entries(document)
        .map(|(key, _)| key)
        .filter(|key| !SECTIONS.contains(&key.as_str()) && !key.starts_with("x-"));
    let mut unknown: Vec<String> = sections.cloned().collect();

    for (name, service) in entries(&document["services"]) {
        unknown.extend(
            service
                .get("models")
                .map(|_| format!("services.{name}.models")),
        );

        let keys = items(&service["pre_start"])
            .flat_map(entries)
            .filter(|(key, _)| !HOOK_KEYS.contains(&key.as_str()));
        unknown.extend(keys.map(|(key, _)| format!("services.{name}.pre_start.{key}")));
    }

    match unknown.first() {
        None => Ok(()),
        Some(key) => bail!(
            "weave {} cannot deploy the key {}. Remove it, or use 'weave compose setup'.",
            env!("CARGO_PKG_VERSION"),
            quoted(key)
        ),
    }
}

/// The conventions of one version of Compose that its model doesn't reveal.
#[derive(Clone, Copy)]
pub(super) struct Dialect {
    /// The value of `bind.create_host_path` that it leaves out: false in Compose 2, and true in 5.
    implied_create_host_path: bool,
}

impl Dialect {
    /// Asks Compose, if that matters for a project. Some builds of it have no version number.
    pub async fn of(compose: &Compose, document: &Value) -> Result<Self, Failure> {
        let is_implied = |document: &Value| {
            let mut mounts =
                entries(&document["services"]).flat_map(|(_, service)| items(&service["volumes"]));
            mounts
                .any(|mount| mount["bind"].is_object() && mount["bind"][CREATE_HOST_PATH].is_null())
        };
        if !is_implied(document) {
            return Ok(Self {
                implied_create_host_path: false,
            });
        }

        let probe = draft("services: {probe: {image: probe, volumes: ['/created:/probe']}}")?;
        let mut command = compose.bare_command();
        command
            .args(["-p", "probe", "--env-file", "/dev/null", "-f"])
            .arg(probe.path())
            .arg("config")
            .args(AS_JSON);

        let probed = serde_json::from_str(&output(command).await?.text).map_err(Failure::error)?;
        Ok(Self {
            implied_create_host_path: is_implied(&probed),
        })
    }

    /// Gives a service's model, as this version has printed it, the spelling of a share.
    pub fn normalise(self, model: &mut Value) {
        let service = &mut model["service"];

        for bind in
            items_mut(service, "volumes").filter_map(|mount| mount.get_mut("bind")?.as_object_mut())
        {
            if bind
                .remove(CREATE_HOST_PATH)
                .map_or(self.implied_create_host_path, |value| value == true)
            {
                bind.insert(CREATE_HOST_PATH.to_owned(), json!(true));
            }
        }

        for section in ["secrets", "configs"] {
            for entry in items_mut(service, section) {
                if let Some(mode) = entry["mode"].as_u64() {
                    entry["mode"] = json!(format!("0{mode:o}"));
                }
            }
        }

        for device in items_mut(service, "devices") {
            if let Some(text) = device.as_str() {
                let mut parts = text.split(':');
                let source = parts.next();
                *device = json!({"source": source, "target": parts.next().or(source), "permissions": parts.next().unwrap_or(DEFAULT_PERMISSIONS)});
            }
        }

        for port in items_mut(service, "ports").filter_map(Value::as_object_mut) {
            port.entry("protocol").or_insert(json!("tcp"));
            port.entry("mode").or_insert(json!("ingress"));
        }
    }
}

/// Gives the model in a share a spelling that all versions of Compose read, and read alike.
pub(super) fn make_readable(model: &mut Value) {
    // Compose leaves out an empty text. Given one, it would mount its working directory instead.
    for config in values_mut(model, "configs") {
        if ["content", "environment", "external", "file"]
            .iter()
            .all(|key| config[key].is_null())
        {
            config["file"] = json!("/dev/null");
        }
    }
    let service = &mut model["service"];

    for bind in
        items_mut(service, "volumes").filter_map(|mount| mount.get_mut("bind")?.as_object_mut())
    {
        bind.entry(CREATE_HOST_PATH).or_insert(json!(false));
    }

    // Older versions take the text "0440" for a decimal number.
    for section in ["secrets", "configs"] {
        for entry in items_mut(service, section) {
            if let Some(mode) = entry["mode"]
                .as_str()
                .and_then(|mode| u32::from_str_radix(mode, 8).ok())
            {
                entry["mode"] = json!(mode);
            }
        }
    }

    for device in items_mut(service, "devices").filter(|device| device.is_object()) {
        *device = json!(short_device(device));
    }

    // Of two entries `NAME=ADDRESS` for one name, older versions keep only the last.
    for host in items_mut(service, "extra_hosts") {
        *host = json!(host.as_str().map(|text| text.replacen('=', ":", 1)));
    }
    spell_limits(service);
}

/// Returns `SOURCE:TARGET:PERMISSIONS`, or only the source if that says it all, as for a CDI device.
fn short_device(device: &Value) -> String {
    let source = device["source"].as_str().unwrap_or_default();
    let target = device["target"].as_str().unwrap_or(source);
    let permissions = device["permissions"]
        .as_str()
        .unwrap_or(DEFAULT_PERMISSIONS);

    if (target, permissions) == (source, DEFAULT_PERMISSIONS) {
        source.to_owned()
    } else {
        format!("{source}:{target}:{permissions}")
    }
}

/// Compose prints a limit of 0 as nothing, numbers as texts that it reads as sizes, and some keys with capitals.
fn spell_limits(service: &mut Value) {
    for limit in values_mut(service, "ulimits").filter_map(Value::as_object_mut) {
        for key in ["soft", "hard"] {
            limit.entry(key).or_insert(json!(0));
        }
    }

    for key in ["mem_limit", "mem_swappiness", "memswap_limit"] {
        if let Some(number) = service[key]
            .as_str()
            .and_then(|text| text.parse::<i64>().ok())
        {
            service[key] = json!(number);
        }
    }

    for device in values_mut(service, "blkio_config")
        .filter_map(Value::as_array_mut)
        .flatten()
    {
        *device = entries(device)
            .map(|(key, value)| (key.to_lowercase(), value.clone()))
            .collect();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_section_or_a_hook_that_weave_does_not_know_is_refused_by_name() {
        let problem = |document: Value| {
            check_keys(&document)
                .err()
                .map(|failure| failure.text)
                .unwrap_or_default()
        };

        assert_eq!(
            problem(json!({"x-own": 1, "services": {"web": {"pre_start": [{"image": "tool"}]}}})),
            ""
        );
        assert!(problem(json!({"jobs": {}})).contains("jobs"));
        assert!(
            problem(json!({"services": {"web": {"pre_start": [{"volumes": []}]}}}))
                .contains("services.web.pre_start.volumes")
        );
    }
}
