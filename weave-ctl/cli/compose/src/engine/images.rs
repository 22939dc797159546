//! The images on this host.

use std::collections::BTreeSet;
use std::time::Duration;

use jiff::Timestamp;
use serde_json::{Value, json};
use weave_docker::placement::PROJECT_LABEL;
use weave_docker_client::images::{self, ImageDetails};
use weave_docker_client::{Labels, system};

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

async fn details(reference: &str) -> Result<Option<ImageDetails>, Failure> {
    images::find(&url(), reference).await.map_err(unanswered)
}

/// Returns the image with this name or ID; `None` if it is not on this host.
pub(crate) async fn image(reference: &str) -> Result<Option<Image>, Failure> {
    Ok(details(reference).await?.map(describe))
}

/// Returns the time since an image was last tagged.
pub(crate) async fn tag_age(name: &str) -> Result<Option<Duration>, Failure> {
    let tagged = details(name)
        .await?
        .and_then(|details| details.metadata.last_tag_time?.parse().ok());

    Ok(tagged.and_then(|time| Timestamp::now().duration_since(time).try_into().ok()))
}

/// Returns the digests of an image's layers, from the lowest. An image that is gone has none.
pub(crate) async fn layers(reference: &str) -> Result<Vec<String>, Failure> {
    Ok(details(reference)
        .await?
        .and_then(|details| details.root_fs.layers)
        .unwrap_or_default())
}

/// Returns how many of these layers some image on this host starts with.
pub(crate) async fn common_layers(wanted: &[String]) -> Result<usize, Failure> {
    let mut most = 0;

    for id in images::ids(&url()).await.map_err(unanswered)? {
        let held = layers(&id).await?;
        most = most.max(
            held.iter()
                .zip(wanted)
                .take_while(|(one, other)| one == other)
                .count(),
        );
    }
    Ok(most)
}

/// Returns the hash of an image as it would be with these labels.
fn fingerprint(details: &ImageDetails, labels: &Labels) -> String {
    let config = &details.config;
    let mut all = config.others.clone();
    all.insert("Labels".to_owned(), json!(labels));
    all.insert("Volumes".to_owned(), json!(config.volumes));

    // Versions of Docker differ in how they spell a setting that is absent.
    let absent = [Value::Null, json!(""), json!([]), json!({})];
    let settings = SETTINGS.map(|key| all.get(key).filter(|value| !absent.contains(value)));

    checksum(&json!([details.architecture, details.root_fs.layers, settings]).to_string())
}

fn describe(details: ImageDetails) -> Image {
    let created = details.created.as_ref().and_then(|time| time.parse().ok());

    let mut own_labels = details.config.labels.clone();
    own_labels.retain(|key, _| !key.starts_with("com.docker.compose."));
    let architecture = details
        .architecture
        .iter()
        .chain(&details.variant)
        .filter(|part| !part.is_empty());

    Image {
        identity: fingerprint(&details, &details.config.labels),
        content: fingerprint(&details, &own_labels),
        architecture: Vec::from_iter(architecture.map(String::as_str)).join("/"),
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
