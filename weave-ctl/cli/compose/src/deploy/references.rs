//! The places in Compose's model that refer to a machine, and that differ between the deploying one
//! and a server.

use std::path::PathBuf;

use serde_json::{Value, json};
use weave_release::tree::in_project;

use crate::project::{escape, unescape};

/// Variables by which a definition refers to directories of its server.
pub(super) const DIRECTORY_VARIABLE: &str = "WEAVE_PROJECT_DIRECTORY";
pub(super) const HOME_VARIABLE: &str = "WEAVE_HOME";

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

/// Finds the paths of the host in the model of a service.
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

    // Any other device is the server's, or on the network.
    for (key, volume) in entries(&model["volumes"]) {
        if volume["driver_opts"]["device"]
            .as_str()
            .is_some_and(|device| device.starts_with(['.', '~']))
        {
            add(format!("/volumes/{key}/driver_opts/device"), "", false);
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

/// Returns the items of a list, which may be absent.
pub(super) fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

/// Returns the items of the list that a mapping may have under a key.
pub(super) fn items_mut<'a>(
    mapping: &'a mut Value,
    key: &str,
) -> impl Iterator<Item = &'a mut Value> + use<'a> {
    mapping
        .get_mut(key)
        .and_then(Value::as_array_mut)
        .into_iter()
        .flatten()
}

/// Returns the entries of a mapping, which may be absent.
pub(super) fn entries(mapping: &Value) -> impl Iterator<Item = (&String, &Value)> {
    mapping.as_object().into_iter().flatten()
}

/// Returns the values of the mapping that another may have under a key.
pub(super) fn values_mut<'a>(
    parent: &'a mut Value,
    key: &str,
) -> impl Iterator<Item = &'a mut Value> + use<'a> {
    parent
        .get_mut(key)
        .and_then(Value::as_object_mut)
        .into_iter()
        .flat_map(|mapping| mapping.values_mut())
}
