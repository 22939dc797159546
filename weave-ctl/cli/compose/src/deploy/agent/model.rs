//! Turns a share into the model that Compose reads on this server.

use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::Agent;
use super::images::keep_tag;
use crate::Failure;
use crate::deploy::share::{
    REVISION_LABEL, ServiceShare, Share, entries, in_project, path_references,
};
use crate::deploy::tree::resolve;
use crate::networks::foreign_driver;
use crate::project::{Network, escape};

/// Where the paths of a share lead on this server. The first deployment fixes that for all users.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Directories {
    pub project: PathBuf,
    /// Whether the project's directory is weave's, and so has no parent to speak of.
    pub is_in_store: bool,
    pub home: PathBuf,
}

impl Directories {
    /// Locates a path that is relative to the project's directory.
    pub fn live(&self, relative: &Path) -> PathBuf {
        let (base, rest) = self.split(relative);

        resolve(&base, rest)
    }

    /// Returns the directory from which a relative path only descends, and the rest of the path.
    pub fn split(&self, relative: &Path) -> (PathBuf, PathBuf) {
        let depth = relative.iter().take_while(|name| *name == "..").count();

        let base = if depth > 0 && self.is_in_store {
            self.project.with_file_name(format!("above-{depth}"))
        } else {
            resolve(
                &self.project,
                relative.iter().take(depth).collect::<PathBuf>(),
            )
        };
        (base, relative.iter().skip(depth).collect())
    }

    /// Locates any path of a share.
    pub fn locate(&self, path: &str) -> PathBuf {
        match (in_project(path), path.strip_prefix("~/")) {
            (Some(relative), _) => self.live(&relative),
            (None, Some(rest)) => resolve(&self.home, rest),
            (None, None) => path.into(),
        }
    }
}

impl Agent<'_> {
    /// Returns the model of a share. For `run`, it names images by tags that never move.
    pub(super) fn render(&self, share: &Share, is_for_run: bool) -> Result<Value, Failure> {
        let mut project = json!({"name": self.project, "services": {}});

        for (name, service) in &share.services {
            let mut model = self.localize(service, share)?;
            let definition = &mut model["service"];

            definition["pull_policy"] = json!("never");
            if is_for_run {
                definition["image"] = json!(keep_tag(self.project, &service.image.identity));
            }
            definition["labels"][REVISION_LABEL] = json!(share.revision(name));

            // The deploying machine waits for dependencies elsewhere, and restarts dependents.
            for (other, edge) in service
                .depends_on
                .iter()
                .filter(|(other, _)| share.services.contains_key(*other))
            {
                definition["depends_on"][other] = json!({"condition": edge.condition});
            }

            project["services"][name] = definition.take();
            for section in ["networks", "volumes", "secrets", "configs"] {
                for (key, value) in entries(&model[section]) {
                    // A service that is left alone may have an older definition of a volume.
                    if project[section][key].is_null() || !share.left_alone.contains(name) {
                        project[section][key] = value.clone();
                    }
                }
            }
        }

        Ok(project)
    }

    /// Returns a service's model with this server's paths, and with weave's networks as external.
    fn localize(&self, service: &ServiceShare, share: &Share) -> Result<Value, Failure> {
        let mut model = service.model.clone();

        for reference in path_references(&service.model) {
            let mount = reference
                .in_project()
                .and_then(|relative| service.files.get(&relative));
            let path = match mount
                .filter(|mount| !mount.is_live)
                .and_then(|mount| mount.tree.as_ref())
            {
                Some(tree) => self.store.snapshot(tree),
                None => self.directories.locate(&reference.path),
            };

            let copy = reference
                .in_project()
                .and_then(|relative| self.private_copies.get(&relative));
            reference.redirect(&mut model, &copy.unwrap_or(&path).to_string_lossy());
        }

        for (key, definition) in entries(&service.model["networks"]) {
            let network = Network::deserialize(definition).map_err(Failure::error)?;
            let is_foreign =
                network.external || foreign_driver(&network, &self.ipam_driver).is_some();
            if is_foreign || share.outline["networks"][key].is_null() {
                continue;
            }

            model["networks"][key] = json!({"name": escape(&network.name), "external": true});
            let settings = model["service"]["networks"]
                .get_mut(key)
                .and_then(Value::as_object_mut);
            settings.map(|settings| settings.remove("ipv6_address"));
        }

        Ok(model)
    }
}
