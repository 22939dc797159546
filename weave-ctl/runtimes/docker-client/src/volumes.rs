//! Volumes.

use serde::Deserialize;

use crate::fields::nullable;
use crate::request::{self, segment};
use crate::{DockerError, EngineUrl, Filter, Labels};

/// Listed or inspected volume.
#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Volume {
    pub name: String,
    #[serde(deserialize_with = "nullable")]
    pub labels: Labels,
}

/// Lists the volumes that match a filter.
///
/// # Errors
/// If the engine could not tell.
pub async fn list(engine: &EngineUrl, filter: Filter<'_>) -> Result<Vec<Volume>, DockerError> {
    #[derive(Deserialize)]
    struct VolumeList {
        #[serde(rename = "Volumes", deserialize_with = "nullable")]
        volumes: Vec<Volume>,
    }

    let listed: VolumeList = request::get(engine, &format!("/volumes?{}", filter.query())).await?;

    Ok(listed.volumes)
}

/// Inspects a volume.
///
/// # Errors
/// If the engine could not tell.
pub async fn find(engine: &EngineUrl, name: &str) -> Result<Option<Volume>, DockerError> {
    request::find(engine, &format!("/volumes/{}", segment(name))).await
}
