//! Stopped containers on the plugin's networks. Docker has deleted their endpoints, so weave has no
//! record of them.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use weave_docker_client::networks;
use weave_endpoints::EndpointContainer;
use weave_types::file_names;

use crate::network_records::DockerNetworkStore;
use crate::{DockerError, EngineUrl, lookup};

/// Returns the ID, name and labels of each stopped container on the plugin's networks. `host` is
/// the address of the Docker engine.
///
/// # Errors
/// If the engine refuses a request or is unreachable.
pub async fn list(
    host: &EngineUrl,
    data_dir: &Path,
) -> Result<Vec<EndpointContainer>, DockerError> {
    let ours = DockerNetworkStore::load(data_dir.join(file_names::DOCKER_NETWORKS)).ids();
    if ours.is_empty() {
        return Ok(Vec::new());
    }

    let mut networks = networks::list(host).await?;
    networks.retain(|network| ours.contains(&network.id));
    let stopped = lookup::list_stopped_if(host, |container| {
        networks
            .iter()
            .any(|network| container.endpoints.contains_key(&network.name))
    })
    .await?;

    // Fetch the images too, because they determine which of a container's labels may choose its
    // policy namespace.
    let image_ids: BTreeSet<_> = stopped.iter().map(|found| found.image_id.clone()).collect();
    let mut images = BTreeMap::new();
    for id in image_ids {
        match lookup::image_config(host, &id).await {
            Ok(image) => images.extend(image.map(|image| (id, image))),
            Err(DockerError::Refused(error)) => {
                tracing::debug!(%error, image = id, "the labels of an image's containers grant nothing");
            }
            Err(error) => return Err(error),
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

        #[expect(
            clippy::let_underscore_must_use,
            reason = "a container with invalid labels is listed without them"
        )]
        let _ = found.label(&mut container);
        containers.push(container);
    }

    Ok(containers)
}
