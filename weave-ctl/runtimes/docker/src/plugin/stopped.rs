//! Stopped containers on the plugin's networks. Docker has deleted their endpoints, so weave has no
//! record of them.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use serde_json::Value;
use weave_endpoints::EndpointContainer;

use super::listing;
use super::options::{DockerNetworkStore, FILE_NAME};
use crate::image::{BoundedImageConfig, ImageResponse};
use crate::{DockerError, EngineUrl, client, lookup};

/// Returns the ID, name and labels of each stopped container on the plugin's networks. `host` is
/// the address of the Docker engine.
///
/// # Errors
/// If the engine refuses a request or is unreachable.
pub async fn list(
    host: &EngineUrl,
    data_dir: &Path,
) -> Result<Vec<EndpointContainer>, DockerError> {
    let ours = DockerNetworkStore::load(data_dir.join(FILE_NAME)).ids();
    if ours.is_empty() {
        return Ok(Vec::new());
    }

    let mut networks = listing::list(host).await?;
    networks.retain(|network| ours.contains(&network.id));
    let stopped = lookup::list_stopped_on(host, |joined: &Value| {
        networks
            .iter()
            .any(|network| joined.get(&network.name).is_some())
    })
    .await?;

    // Fetch the images too, because they determine which of a container's labels may choose its
    // policy namespace.
    let image_ids: BTreeSet<_> = stopped.iter().map(|found| found.image_id.clone()).collect();
    let mut images = BTreeMap::new();
    for id in image_ids {
        let image =
            client::get::<ImageResponse<BoundedImageConfig>>(host, &format!("/images/{id}/json"))
                .await;
        if let Ok(image) = image {
            images.insert(id, image.config.unwrap_or_default().into());
        }
    }

    let mut containers = Vec::new();
    for mut found in stopped {
        found.image = images.get(&found.image_id).cloned();
        let mut container = EndpointContainer {
            id: found.id.to_string(),
            name: found.name.clone(),
            ..EndpointContainer::default()
        };

        // If the labels are invalid, list the container without them.
        let _ = found.label(&mut container);
        containers.push(container);
    }

    Ok(containers)
}
