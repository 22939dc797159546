//! Images.

use std::collections::BTreeMap;

use percent_encoding::{AsciiSet, utf8_percent_encode};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::fields::nullable;
use crate::request::{self, SEGMENT};
use crate::{DockerError, EngineUrl, Filter, Labels};

/// Characters that are escaped in the name of an image.
pub(crate) const REFERENCE: &AsciiSet = &SEGMENT.remove(b'/').remove(b':').remove(b'@');

/// Inspected image. `C` is the part of its settings that the caller reads.
#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "PascalCase", bound = "C: Deserialize<'de> + Default")]
pub struct ImageDetails<C = ImageSettings> {
    pub id: String,
    /// Settings that the image passes on to its containers.
    #[serde(deserialize_with = "nullable")]
    pub config: C,
    pub architecture: Option<String>,
    pub variant: Option<String>,
    /// Time of the build, in the format of RFC 3339. A reproducible build may have none.
    pub created: Option<String>,
    /// References of the form `NAME@DIGEST` by which a registry has had it.
    #[serde(default, deserialize_with = "nullable")]
    pub repo_digests: Vec<String>,
    #[serde(rename = "RootFS", default)]
    pub root_fs: RootFs,
    #[serde(default, deserialize_with = "nullable")]
    pub metadata: ImageMetadata,
}

/// An engine's own metadata about an image.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct ImageMetadata {
    /// In the format of RFC 3339.
    pub last_tag_time: Option<String>,
}

/// Files of an image.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct RootFs {
    /// Digests of the layers; `None` for an image without files.
    pub layers: Option<Vec<String>>,
}

/// All settings of an image. Docker leaves out what is not set.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ImageSettings {
    #[serde(deserialize_with = "nullable")]
    pub labels: Labels,
    /// The keys are the paths at which the image declares volumes.
    #[serde(deserialize_with = "nullable")]
    pub volumes: BTreeMap<String, Value>,
    /// The other settings by their names, for comparing images.
    #[serde(flatten)]
    pub others: BTreeMap<String, Value>,
}

/// Inspects the image with this name or ID.
///
/// # Errors
/// If the engine could not tell.
pub async fn find<C: DeserializeOwned + Default>(
    engine: &EngineUrl,
    reference: &str,
) -> Result<Option<ImageDetails<C>>, DockerError> {
    if reference.is_empty() {
        return Ok(None);
    }

    let reference = utf8_percent_encode(reference, REFERENCE);
    request::find(engine, &format!("/images/{reference}/json")).await
}

/// Returns the IDs of all images.
///
/// # Errors
/// If the engine could not tell.
pub async fn ids(engine: &EngineUrl) -> Result<Vec<String>, DockerError> {
    #[derive(Deserialize)]
    struct ImageSummary {
        #[serde(rename = "Id")]
        id: String,
    }

    let listed: Vec<ImageSummary> = request::get(engine, "/images/json").await?;
    Ok(listed.into_iter().map(|image| image.id).collect())
}

/// Returns all names of the images that have a name which matches a pattern, such as `shop-*`.
///
/// # Errors
/// If the engine could not tell.
pub async fn tags(engine: &EngineUrl, pattern: &str) -> Result<Vec<String>, DockerError> {
    #[derive(Deserialize)]
    struct ImageSummary {
        #[serde(rename = "RepoTags", deserialize_with = "nullable")]
        tags: Vec<String>,
    }

    let filter = Filter {
        key: "reference",
        value: pattern,
    };
    let path = format!("/images/json?{}", filter.query());
    let listed: Vec<ImageSummary> = request::get(engine, &path).await?;

    Ok(listed.into_iter().flat_map(|image| image.tags).collect())
}
