//! The images on this host.

use std::collections::BTreeSet;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use weave_docker::http::percent_encode;
use weave_docker::placement::PROJECT_LABEL;

use super::{find, get, text};
use crate::{Failure, checksum};

/// Settings of an image that affect its containers.
const SETTINGS: [&str; 10] = [
    "Cmd",
    "Entrypoint",
    "Env",
    "ExposedPorts",
    "Healthcheck",
    "Labels",
    "StopSignal",
    "User",
    "Volumes",
    "WorkingDir",
];

/// Image in one engine.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Image {
    pub id: String,
    /// Hash of the layers and settings. Unlike the ID, it doesn't depend on the engine's image store.
    pub identity: String,
    /// Time of the build, in seconds since 1970.
    pub created: i64,
    /// References of the form `NAME@DIGEST` by which a registry has had it.
    pub digests: Vec<String>,
    /// Project for which Compose has built it, if it has.
    pub built_for: Option<String>,
    /// Paths at which it declares volumes.
    pub volumes: BTreeSet<String>,
}

/// Returns the image with this name or ID; `None` if it is not on this host.
pub(crate) async fn image(reference: &str) -> Result<Option<Image>, Failure> {
    if reference.is_empty() {
        return Ok(None);
    }

    let path = format!("/images/{}/json", percent_encode(reference, b"-._/:@"));
    Ok(find(&path).await?.as_ref().map(describe))
}

fn describe(details: &Value) -> Image {
    // Versions of Docker differ in how they spell a setting that is absent.
    let absent = [Value::Null, json!(""), json!([]), json!({})];
    let settings =
        SETTINGS.map(|key| Some(&details["Config"][key]).filter(|value| !absent.contains(value)));
    let content = json!([
        details["Architecture"],
        details["RootFS"]["Layers"],
        settings
    ]);

    let created = text(&details["Created"]).parse::<Timestamp>();
    let digests = details["RepoDigests"].as_array().into_iter().flatten();
    let volumes = details["Config"]["Volumes"]
        .as_object()
        .into_iter()
        .flatten();

    Image {
        id: text(&details["Id"]),
        identity: checksum(&content.to_string()),
        built_for: details["Config"]["Labels"][PROJECT_LABEL]
            .as_str()
            .map(str::to_owned),
        created: created.map_or(0, Timestamp::as_second),
        digests: digests.map(text).collect(),
        volumes: volumes.map(|(path, _)| path.clone()).collect(),
    }
}

/// Returns the engine's processor architecture, such as `amd64`.
pub(crate) async fn architecture() -> Result<String, Failure> {
    let version: Value = get("/version").await?;

    Ok(text(&version["Arch"]))
}

/// Returns the names of images that start with `prefix`.
pub(crate) async fn tags(prefix: &str) -> Result<BTreeSet<String>, Failure> {
    let filters = json!({"reference": [format!("{prefix}*")]}).to_string();
    let listed: Vec<Value> = get(&format!(
        "/images/json?filters={}",
        percent_encode(&filters, b"")
    ))
    .await?;

    let names = listed
        .iter()
        .filter_map(|image| image["RepoTags"].as_array())
        .flatten();
    Ok(names
        .map(text)
        .filter(|name| name.starts_with(prefix))
        .collect())
}
