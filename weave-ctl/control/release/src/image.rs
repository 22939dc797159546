//! Images, and which of two is the older.

use std::cmp::Ordering;
use std::collections::BTreeSet;

use oci_spec::distribution::Reference;
use serde::{Deserialize, Serialize};

use crate::data::MachineId;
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
    /// The server on which the project has built it, and which so has the build's cache.
    pub builder: Option<MachineId>,
    /// Like the identity, but without the labels in which Compose notes its version and the service.
    pub content: String,
    /// Such as `amd64` or `arm/v7`.
    pub architecture: String,
    /// Time of the build, in seconds since 1970.
    pub created: i64,
    /// References of the form `NAME@DIGEST` by which a registry has had it.
    pub digests: Vec<String>,
    /// Paths at which it declares volumes.
    pub volumes: BTreeSet<String>,
}

impl Image {
    /// Returns whether this only stands for an image that has yet to be pulled or built.
    #[must_use]
    pub fn is_future(&self) -> bool {
        self.identity.is_empty()
    }

    #[must_use]
    pub fn is_same(&self, other: &Self) -> bool {
        self.identity == other.identity || (self.id == other.id && !self.id.is_empty())
    }

    /// Returns whether the image is for a platform such as `linux/arm64`.
    #[must_use]
    pub fn suits(&self, platform: &str) -> bool {
        let wanted = platform.to_lowercase();
        let wanted = wanted.trim_start_matches("linux").split('/');
        let wanted = wanted
            .filter(|part| !part.is_empty())
            .map(|part| match part {
                "x86_64" | "x86-64" => "amd64",
                "aarch64" => "arm64",
                "i386" => "386",
                part => part,
            });

        // Either may leave out the variant.
        wanted
            .zip(self.architecture.split('/'))
            .all(|(one, other)| one == other)
    }

    /// Returns the reference by which a registry has exactly this image.
    #[must_use]
    pub fn digest(&self) -> Option<&String> {
        let mut digests = self.digests.iter().filter(|_| !self.is_built);

        digests.find(|digest| is_same_repository(&self.name, digest))
    }

    /// Compares the versions in the tags of two images of one repository, as in `postgres:16.4-alpine`.
    #[must_use]
    pub fn compare_tags(&self, other: &Self) -> Option<Ordering> {
        if self.name == other.name || !is_same_repository(&self.name, &other.name) {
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

/// Returns a reference with the parts that Docker implies. An invalid one is left for Docker to refuse.
///
/// The first call takes as long as a tenth of an unchanged deployment, so compare equal texts without it.
fn parse(reference: &str) -> Option<Reference> {
    reference.parse().ok()
}

#[must_use]
pub fn is_same_repository(one: &str, other: &str) -> bool {
    one == other
        || parse(one).zip(parse(other)).is_some_and(|(one, other)| {
            one.registry() == other.registry() && one.repository() == other.repository()
        })
}

/// Returns the host of the registry that has an image.
#[must_use]
pub fn registry_of(reference: &str) -> Option<String> {
    Some(parse(reference)?.resolve_registry().to_owned())
}

#[must_use]
pub fn has_digest(reference: &str) -> bool {
    reference.contains('@')
}

fn version_of(reference: &str) -> Option<Vec<u64>> {
    let reference = parse(reference)?;
    let version = reference.tag()?.trim_start_matches('v').split('-').next()?;

    version
        .split('.')
        .map(|number| number.parse().ok())
        .collect()
}

/// Returns a reference with the registry and the tag that it implies.
#[must_use]
pub fn in_full(reference: &str) -> String {
    parse(reference).map_or_else(|| reference.to_owned(), |parsed| parsed.whole())
}

/// Returns whether two names differ at most in the parts that Docker implies.
#[must_use]
pub fn is_same_name(one: &str, other: &str) -> bool {
    one == other || in_full(one) == in_full(other)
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
    fn an_image_suits_each_spelling_of_its_platform_and_no_other() {
        for (architecture, platform, expected) in [
            ("amd64", "linux/x86_64", true),
            ("amd64", "linux", true),
            ("amd64", "linux/386", false),
            ("arm64/v8", "aarch64", true),
            ("arm64", "linux/arm64/v8", true),
            ("arm/v6", "linux/arm/v7", false),
        ] {
            let image = Image {
                architecture: architecture.to_owned(),
                ..Image::default()
            };
            assert_eq!(image.suits(platform), expected, "{architecture} {platform}");
        }
    }

    #[test]
    fn names_differ_only_in_what_docker_does_not_imply() {
        assert!(is_same_name("db", "docker.io/library/db:latest"));
        assert!(is_same_name("hub:5000/db", "hub:5000/db:latest"));
        assert!(!is_same_name("db", "hub:5000/db"));
        assert!(!is_same_repository("ghcr.io/other/db:1", "db:1"));
    }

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
                &format!("hub:5000/db:2.9@sha256:{:064}", 0),
                Some(Ordering::Greater),
            ),
            (
                "docker.io/library/postgres:15",
                "postgres:16",
                Some(Ordering::Less),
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
