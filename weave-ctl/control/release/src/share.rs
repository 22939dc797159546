//! A server's share of a release: its own services, with what they use.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::Services;
use crate::container::Container;
use crate::health::Lifetime;
use crate::image::Image;
use crate::model::{Definition, Dependency, Model};
use crate::text::checksum;
use crate::tree::{Access, ContentHash};

/// What one server runs of a release.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Share {
    /// Model with the names and networks of all services, wherever they run.
    pub outline: Value,
    pub services: BTreeMap<String, ServiceShare>,
    /// Services that the deployment neither changes nor removes.
    #[serde(default)]
    pub left_alone: Services,
    /// Hash of the share as the deploying machine has read it from the sources.
    #[serde(default)]
    pub digest: String,
    /// Time of its release. It tells two releases apart that have one number, because their servers
    /// didn't know of each other.
    #[serde(default)]
    pub created: Option<i64>,
}

impl Share {
    /// Returns the services that a rollout is responsible for.
    pub fn managed(&self) -> impl Iterator<Item = (&String, &ServiceShare)> {
        self.services
            .iter()
            .filter(|(name, _)| !self.left_alone.contains(*name))
    }

    /// Returns whether a service belongs on the server.
    #[must_use]
    pub fn places(&self, name: &str) -> bool {
        self.services.contains_key(name) || self.left_alone.contains(name)
    }

    #[must_use]
    pub fn placed(&self) -> Services {
        self.services
            .keys()
            .chain(&self.left_alone)
            .cloned()
            .collect()
    }

    /// Returns the hash of all that goes into a service's containers; `None` for an unknown service.
    #[must_use]
    pub fn revision(&self, name: &str) -> Option<String> {
        let service = self.services.get(name)?;

        let files = service.files.iter();
        let files: Vec<_> = files
            .map(|(path, mount)| (path, &mount.tree, mount.is_live))
            .collect();
        // A container must follow the one whose namespace it is in.
        let lenders: Vec<_> = service
            .definition()
            .lenders()
            .map(|lender| self.revision(lender))
            .collect();

        // Existing containers have this hash in a label, so its input is part of the stored format.
        let mut others = vec![
            json!(service.variables),
            json!(files),
            json!(service.network_settings),
            json!(service.image.identity),
            json!(lenders),
        ];
        others.extend(
            service
                .further_images
                .iter()
                .map(|image| json!(image.identity)),
        );

        Some(checksum(&format!(
            "[{},{}",
            service.model.essence(),
            &json!(others).to_string()[1..]
        )))
    }

    /// Returns whether two shares describe the same containers.
    #[must_use]
    pub fn is_equivalent(&self, other: &Self) -> bool {
        self.services.len() == other.services.len()
            && self.services.iter().zip(&other.services).all(
                |((name, own), (other_name, theirs))| {
                    name == other_name
                        && own.definition().replicas() == theirs.definition().replicas()
                        && own.depends_on == theirs.depends_on
                        && own.is_optional == theirs.is_optional
                        && self.revision(name) == other.revision(name)
                },
            )
    }

    pub fn trees(&self) -> impl Iterator<Item = &ContentHash> {
        self.services.values().flat_map(ServiceShare::trees)
    }
}

/// One service, independent of the others, so that a share can combine services of two releases.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct ServiceShare {
    pub model: Model,
    /// Values of the secrets and configs that come from variables.
    pub variables: BTreeMap<String, String>,
    /// What the service mounts of the project, by its path relative to the project's directory.
    pub files: BTreeMap<PathBuf, MountedTree>,
    pub depends_on: BTreeMap<String, Dependency>,
    /// Whether another service waits for this one to end.
    pub is_job: bool,
    /// Whether all services that wait for this one start even if it fails.
    #[serde(default)]
    pub is_optional: bool,
    /// Whether it was left alone by its release, and did not run then. It may be a job that must
    /// not run again.
    pub is_dormant: bool,
    /// End of the containers' names, which tells them from the replicas on other servers.
    pub name_suffix: String,
    /// Hash of the settings of the service's networks.
    pub network_settings: String,
    /// Chosen by the planner.
    pub image: Image,
    /// The images of its volumes and hooks, in the order of their names.
    #[serde(default)]
    pub further_images: Vec<Image>,
}

impl ServiceShare {
    #[must_use]
    pub fn definition(&self) -> &Definition {
        self.model.definition()
    }

    pub fn images(&self) -> impl Iterator<Item = &Image> {
        std::iter::once(&self.image).chain(&self.further_images)
    }

    /// Returns the service's image, under the name that the service has for it.
    #[must_use]
    pub fn named_image(&self) -> Image {
        let mut image = self.image.clone();
        if image.name.is_empty() {
            image.name.clone_from(&self.definition().image);
        }

        image
    }

    pub fn trees(&self) -> impl Iterator<Item = &ContentHash> {
        self.files.values().filter_map(|mount| mount.tree.as_ref())
    }

    /// Returns whether the service is meant to end. One that says nothing about it, and has been
    /// running so far, is meant to go on.
    #[must_use]
    pub fn lifetime(&self, was_running: bool) -> Lifetime {
        let definition = self.definition();

        if self.is_job {
            Lifetime::Job
        } else if definition.always_restarts()
            || definition.is_server()
            || (was_running && !definition.never_restarts())
        {
            Lifetime::Daemon
        } else {
            Lifetime::Any
        }
    }

    /// Returns the name that each of the service's containers should have, while the `others` keep theirs.
    ///
    /// The names have the lowest numbers that are free. Compose's own numbers grow whenever a container starts
    /// beside its predecessor.
    #[must_use]
    pub fn container_names<'c>(
        &self,
        project: &str,
        mut containers: Vec<&'c Container>,
        others: &[&Container],
    ) -> Vec<(&'c Container, String)> {
        containers.sort_by_key(|container| container.number);
        let Some(service) = containers.first().map(|container| &container.service) else {
            return Vec::new();
        };
        if let Some(name) = &self.definition().container_name {
            return Vec::from_iter(containers.into_iter().map(|own| (own, name.clone())));
        }

        let names: Vec<String> = (1..)
            .map(|number: u32| format!("{project}-{service}-{number}{}", self.name_suffix))
            .filter(|name| others.iter().all(|other| other.name != *name))
            .take(containers.len())
            .collect();
        let is_free = |name: &&String| containers.iter().all(|own| own.name != **name);
        let mut free = names.iter().filter(is_free);

        let named = containers.iter().filter_map(|own| {
            let kept = names.iter().find(|name| **name == own.name);
            Some((*own, kept.or_else(|| free.next())?.clone()))
        });
        named.collect()
    }

    /// Names what differs from an earlier version of the service, without any value.
    #[must_use]
    pub fn differences(&self, earlier: &Self) -> BTreeSet<String> {
        let mut differences = self.model.changed_keys(&earlier.model);

        let is_new =
            |image: &Image| !image.is_future() && earlier.images().all(|old| !old.is_same(image));
        let other_parts = [
            (
                "image",
                !self.image.is_future() && !self.image.is_same(&earlier.image),
            ),
            (
                "images of volumes or hooks",
                self.further_images.iter().any(is_new),
            ),
            ("secrets or configs", self.variables != earlier.variables),
            (
                "networks",
                self.network_settings != earlier.network_settings,
            ),
        ];
        differences.extend(
            other_parts
                .iter()
                .filter(|(_, differs)| *differs)
                .map(|(part, _)| (*part).to_owned()),
        );

        for (path, mount) in &self.files {
            let differs =
                |old: &MountedTree| (&old.tree, old.is_live) != (&mount.tree, mount.is_live);
            if earlier.files.get(path).is_some_and(differs) {
                differences.insert(crate::tree::spelled(path));
            }
        }

        differences
    }
}

/// File or directory of the project that a service mounts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct MountedTree {
    /// `None` if no content travels, because the deploying machine has none or withholds it.
    pub tree: Option<ContentHash>,
    /// Set for a directory that travels without content.
    pub empty: Option<Access>,
    /// Whether the server's copy has a life of its own, and so is updated in place. Otherwise each
    /// release mounts a snapshot that never changes.
    pub is_live: bool,
    /// Whether an empty directory cannot stand in for it.
    pub is_file: bool,
    /// Files that a container may write, and that Git doesn't track, relative to the project's directory.
    pub untracked: BTreeSet<PathBuf>,
    /// Files of the server's own copy of the path, as after a takeover, that snapshots have superseded.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub superseded: BTreeSet<PathBuf>,
    /// Mode and owner of the Compose file in the checkout that the tree was read from.
    pub checkout: Option<Access>,
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn a_share_of_format_1_has_the_revision_that_its_containers_have() {
        let model = json!({"networks": {}, "service": {"deploy": {"replicas": 2}, "image": "box"}});
        let stored = json!({"outline": {}, "services": {"web": {
            "model": model,
            "variables": {"A": "b"},
            "files": {"site": {"tree": "00", "empty": null, "is_live": true, "is_vetted": true, "is_file": false}},
            "depends_on": {},
            "is_job": false,
            "is_dormant": false,
            "name_suffix": "",
            "network_settings": "11",
            "image": {"id": "sha256:22", "identity": "33", "is_built": false},
        }}});

        let input = r#"[{"networks":{},"service":{"image":"box"}},{"A":"b"},[["site","00",true]],"11","33",[]]"#;
        assert_eq!(
            Share::deserialize(stored).unwrap().revision("web"),
            Some(checksum(input))
        );
    }
}
