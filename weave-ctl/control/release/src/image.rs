//! Images, and which of two is the older.

use std::cmp::Ordering;
use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::text::checksum;

const KEPT_REPOSITORY: &str = "weave-release";
/// Length of the longest project name that fits into a tag.
const MAX_NAME_IN_TAG: usize = 100;

/// Image in one engine.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Image {
    pub id: String,
    /// Hash of the layers and settings. Unlike the ID, it doesn't depend on the engine's image store.
    pub identity: String,
    /// Name by which a service has asked for it.
    pub name: String,
    /// Whether Compose has built it. In a release: whether the project has.
    pub is_built: bool,
    /// Hash of the inputs from which the project has built it.
    pub inputs: Option<String>,
    /// Time of the build, in seconds since 1970.
    pub created: i64,
    /// References of the form `NAME@DIGEST` by which a registry has had it.
    pub digests: Vec<String>,
    /// Paths at which it declares volumes.
    pub volumes: BTreeSet<String>,
}

impl Image {
    /// Returns what stands for an image that has yet to be pulled or built.
    #[must_use]
    pub fn future(name: &str) -> Self {
        Self {
            name: name.to_owned(),
            ..Self::default()
        }
    }

    #[must_use]
    pub fn is_future(&self) -> bool {
        self.identity.is_empty()
    }

    #[must_use]
    pub fn is_same(&self, other: &Self) -> bool {
        self.identity == other.identity || (self.id == other.id && !self.id.is_empty())
    }

    /// Returns the reference by which a registry has exactly this image.
    #[must_use]
    pub fn digest(&self) -> Option<&String> {
        let repository = repository_of(&self.name);
        let mut digests = self.digests.iter().filter(|_| !self.is_built);

        digests.find(|digest| repository.ends_with(repository_of(digest)))
    }

    /// Compares the versions in the tags of two images of one repository, as in `postgres:16.4-alpine`.
    #[must_use]
    pub fn compare_tags(&self, other: &Self) -> Option<Ordering> {
        if repository_of(&self.name) != repository_of(&other.name) {
            return None;
        }

        // `16` may stand for any `16.N`.
        let pairs = version_of(&self.name)?
            .into_iter()
            .zip(version_of(&other.name)?);
        pairs
            .map(|(own, other)| own.cmp(&other))
            .find(|order| order.is_ne())
    }
}

/// Splits a reference into its repository and its tag, and drops its digest.
fn split(reference: &str) -> (&str, Option<&str>) {
    let name = reference
        .split_once('@')
        .map_or(reference, |(name, _)| name);

    match name.rsplit_once(':') {
        Some((repository, tag)) if !tag.contains('/') => (repository, Some(tag)),
        _ => (name, None),
    }
}

#[must_use]
pub fn repository_of(reference: &str) -> &str {
    split(reference).0
}

fn version_of(reference: &str) -> Option<Vec<u64>> {
    let version = split(reference)
        .1?
        .trim_start_matches('v')
        .split('-')
        .next()?;

    version
        .split('.')
        .map(|number| number.parse().ok())
        .collect()
}

/// Returns whether two names differ at most in an explicit `:latest`.
#[must_use]
pub fn is_same_name(one: &str, other: &str) -> bool {
    one.trim_end_matches(":latest") == other.trim_end_matches(":latest")
}

/// Returns the tag that keeps an image for a project when its name moves on.
#[must_use]
pub fn keep_tag(project: &str, identity: &str) -> String {
    let name = if project.len() > MAX_NAME_IN_TAG {
        &checksum(project)
    } else {
        project
    };

    format!("{KEPT_REPOSITORY}:{name}.{identity}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_versions_of_one_repository_are_compared() {
        let image = |name: &str| Image {
            name: name.to_owned(),
            ..Image::default()
        };

        for (one, other, expected) in [
            ("postgres:9.6", "postgres:16", Some(Ordering::Less)),
            (
                "hub:5000/db:v2.10-alpine",
                "hub:5000/db:2.9@sha256:0",
                Some(Ordering::Greater),
            ),
            ("postgres:16", "postgres:16.4", None),
            ("postgres:16", "postgres", None),
            ("mariadb:11", "mysql:8", None),
            ("app:1a2b3c4", "app:9f8e7d6", None),
        ] {
            assert_eq!(
                image(one).compare_tags(&image(other)),
                expected,
                "{one} {other}"
            );
        }
    }
}
