//! The images on this host.

use std::collections::BTreeSet;

use jiff::Timestamp;
use serde_json::{Value, json};
use weave_docker::placement::PROJECT_LABEL;
use weave_docker_client::images::{self, ImageDetails};
use weave_docker_client::system;

use weave_release::image::Image;

use super::{unanswered, url};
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

/// Returns the image with this name or ID; `None` if it is not on this host.
pub(crate) async fn image(reference: &str) -> Result<Option<Image>, Failure> {
    let found = images::find(&url(), reference).await.map_err(unanswered)?;

    Ok(found.map(describe))
}

fn identity(details: &ImageDetails) -> String {
    let config = &details.config;
    let mut all = config.others.clone();
    all.insert("Labels".to_owned(), json!(config.labels));
    all.insert("Volumes".to_owned(), json!(config.volumes));

    // Versions of Docker differ in how they spell a setting that is absent.
    let absent = [Value::Null, json!(""), json!([]), json!({})];
    let settings = SETTINGS.map(|key| all.get(key).filter(|value| !absent.contains(value)));

    checksum(&json!([details.architecture, details.root_fs.layers, settings]).to_string())
}

fn describe(details: ImageDetails) -> Image {
    let created = details.created.as_ref().and_then(|time| time.parse().ok());

    Image {
        identity: identity(&details),
        id: details.id,
        is_built: details.config.labels.contains_key(PROJECT_LABEL),
        created: created.map_or(0, Timestamp::as_second),
        digests: details.repo_digests,
        volumes: details.config.volumes.into_keys().collect(),
        ..Image::default()
    }
}

/// Returns the engine's processor architecture, such as `amd64`.
pub(crate) async fn architecture() -> Result<String, Failure> {
    let version = system::version(&url()).await.map_err(unanswered)?;

    Ok(version.architecture)
}

/// Returns the names of images that start with `prefix`.
pub(crate) async fn tags(prefix: &str) -> Result<BTreeSet<String>, Failure> {
    let names = images::tags(&url(), &format!("{prefix}*")).await;

    Ok(names
        .map_err(unanswered)?
        .into_iter()
        .filter(|name| name.starts_with(prefix))
        .collect())
}
