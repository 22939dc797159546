//! Builds, pulls, copies and removes images on a server.
//!
//! Each image of a kept release has a tag of its own, so that it survives when its name moves on, and
//! `docker image prune`.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::symlink;
use std::path::PathBuf;
use std::process::Stdio;

use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::io::AsyncWriteExt as _;
use tokio::process::Command;

use super::process::{compose_with_model, docker, run, run_with};
use super::{Agent, Link};
use crate::deploy::frames::Frame;
use crate::deploy::protocol::{Build, Logins};
use crate::deploy::share::{ServiceShare, Share, entries};
use crate::deploy::tree::resolve;
use crate::engine::{self, Image};
use crate::project::escape;
use crate::{Failure, Outcome, cannot_change, checksum};

const KEPT_REPOSITORY: &str = "weave-release";
/// Length of the longest project name that fits into a tag.
const MAX_NAME_IN_TAG: usize = 100;

/// Returns the tag that keeps an image for a project.
pub(super) fn keep_tag(project: &str, identity: &str) -> String {
    let name = if project.len() > MAX_NAME_IN_TAG {
        &checksum(project)
    } else {
        project
    };

    format!("{KEPT_REPOSITORY}:{name}.{identity}")
}

async fn existing(reference: &str) -> Result<Image, Failure> {
    engine::image(reference)
        .await?
        .ok_or_else(|| failure!("Docker has no image {reference}."))
}

/// Points a name at an image. Returns the ID at which it pointed before, if that was another.
async fn tag(id: &str, name: &str) -> Result<Option<String>, Failure> {
    let before = engine::image(name).await?.map(|image| image.id);
    if before.as_deref() == Some(id) || name.contains('@') {
        return Ok(None);
    }

    run(docker(["tag", id, name])).await?;
    Ok(before)
}

/// Undoes [`Agent::point_names_at_target`].
pub(super) async fn restore_names(moved: BTreeMap<String, String>) -> Outcome {
    for (name, id) in moved {
        tag(&id, &name).await?;
    }

    Ok(())
}

impl Agent<'_> {
    pub(super) async fn find_image(&self, identity: &str) -> Result<Option<Image>, Failure> {
        engine::image(&keep_tag(self.project, identity)).await
    }

    pub(super) async fn keep_images(&self, share: &Share) -> Outcome {
        let pinned = share
            .managed()
            .map(|(_, service)| (&service.image.identity, &service.image.id));

        for (identity, id) in pinned.collect::<BTreeMap<_, _>>() {
            tag(id, &keep_tag(self.project, identity)).await?;
        }
        Ok(())
    }

    /// Makes the names of some services' images mean the pinned ones, for a run of Compose. Returns
    /// the names that have to move back, so that an image that the user has pulled isn't forgotten.
    pub(super) async fn point_names_at_target(
        &self,
        services: impl Iterator<Item = &ServiceShare>,
    ) -> Result<BTreeMap<String, String>, Failure> {
        let by_name: BTreeMap<&str, &ServiceShare> = services
            .map(|service| (service.image_name(), service))
            .collect();
        let mut moved = BTreeMap::new();

        for (name, service) in by_name {
            if let Some(before) = tag(&service.image.id, name)
                .await?
                .filter(|_| !service.image.is_built)
            {
                moved.insert(name.to_owned(), before);
            }
        }

        Ok(moved)
    }

    pub(super) async fn name_image(
        &mut self,
        name: String,
        id: String,
        inputs: Option<String>,
    ) -> Outcome {
        tag(&id, &name).await?;

        // The tag lets a later release remove the image, even if this one never begins.
        let image = existing(&id).await?;
        tag(&id, &keep_tag(self.project, &image.identity)).await?;

        self.state.builds.extend(inputs.map(|inputs| (inputs, id)));
        if !self.given_images.contains(&name) {
            self.state.own_images.insert(name);
        }
        self.store.write_state(&self.state)
    }

    pub(super) async fn pull(
        &self,
        reference: &str,
        platform: Option<String>,
        logins: &Logins,
    ) -> Result<Image, Failure> {
        let mut command = docker(["pull"]);
        command
            .args(platform.map(|platform| format!("--platform={platform}")))
            .args(["--", reference]);
        let _configuration = self.lend(logins, &mut command)?;

        let mut layers = 0;
        let pulled = run_with(command, |line| {
            if line.ends_with("Pull complete") {
                layers += 1;
                self.say(&format!("{reference}: layer {layers}"));
            }
        });

        pulled.await.map_err(|failure| {
            failure!("Cannot pull {reference}. If it is private, run 'docker login' on this machine or on the server. {}", failure.text)
        })?;
        existing(reference).await
    }

    pub(super) async fn build(
        &mut self,
        builds: Vec<Build>,
        logins: &Logins,
    ) -> Result<BTreeMap<String, Image>, Failure> {
        let workspace = self.store.temporary_directory()?;
        let mut project = json!({"name": self.project});
        let mut variables = BTreeMap::new();
        let mut names = Vec::new();

        for Build {
            service,
            mut model,
            variables: own,
            trees,
        } in builds
        {
            for (pointer, (hash, path)) in &trees {
                let root = workspace.path().join(hash.as_str());
                if !root.exists() {
                    self.store.unpack_to(hash, &root)?;
                }
                if let Some(place) = model.pointer_mut(pointer) {
                    *place = json!(escape(&resolve(&root, path).to_string_lossy()));
                }
            }

            for (key, secret) in entries(&model["secrets"]) {
                project["secrets"][key] = secret.clone();
            }
            names.extend(model["service"]["image"].as_str().map(str::to_owned));
            project["services"][&service] = model["service"].take();

            variables.extend(own);
            self.state
                .build_inputs
                .insert(service, trees.into_values().map(|(hash, _)| hash).collect());
        }

        let draft = self.store.write_draft(&project)?;
        let mut command = compose_with_model(
            &self.compose().await?,
            draft.path(),
            &Share::default(),
            &self.directories,
        );
        // BuildKit asks before it reads outside the current directory.
        command
            .args(["--progress", "plain", "build"])
            .envs(variables)
            .current_dir(workspace.path());

        let _configuration = self.lend(logins, &mut command)?;
        self.run_shown(command)
            .await
            .map_err(|failure| failure!("The build has failed. {}", failure.text))?;

        let mut images = BTreeMap::new();
        for name in names {
            images.insert(name.clone(), existing(&name).await?);
        }
        Ok(images)
    }

    /// Gives a command a temporary copy of the user's Docker configuration, with more logins.
    fn lend(&self, logins: &Logins, command: &mut Command) -> Result<Option<TempDir>, Failure> {
        if logins.is_empty() {
            return Ok(None);
        }

        let own = std::env::var_os("DOCKER_CONFIG").map(PathBuf::from);
        let own = own.unwrap_or_else(|| std::env::home_dir().unwrap_or_default().join(".docker"));

        let mut configuration: Value =
            crate::saved::read_json(&own.join("config.json"))?.unwrap_or_default();
        for (registry, login) in logins {
            configuration["auths"][registry] = login.clone();
            // An empty name keeps Docker from asking a credential helper instead.
            configuration["credHelpers"][registry] = json!("");
        }

        let directory = self.store.temporary_directory()?;
        let path = directory.path();
        weave_os::file::replace_private(
            &path.join("config.json"),
            configuration.to_string().as_bytes(),
        )
        .map_err(cannot_change(path))?;

        for entry in fs::read_dir(&own)
            .into_iter()
            .flatten()
            .flatten()
            .filter(|entry| entry.path().is_dir())
        {
            symlink(entry.path(), path.join(entry.file_name())).map_err(cannot_change(path))?;
        }

        command.env("DOCKER_CONFIG", path);
        Ok(Some(directory))
    }

    pub(super) async fn save_image(&self, image: &Image, link: &mut Link) -> Outcome {
        let name = keep_tag(self.project, &image.identity);
        tag(&image.id, &name).await?;

        let mut child = docker(["save", &name])
            .stdout(Stdio::piped())
            .spawn()
            .map_err(Failure::error)?;
        while let Some(archive) = child.stdout.as_mut()
            && let frame @ Frame::Data(_) =
                Frame::data_from(archive).await.map_err(Failure::error)?
        {
            link.send(&frame).await?;
        }

        if !child.wait().await.map_err(Failure::error)?.success() {
            bail!("Docker cannot export the image {name}.");
        }
        Ok(())
    }

    pub(super) async fn load_image(
        &self,
        identity: &str,
        link: &mut Link,
    ) -> Result<Image, Failure> {
        let mut command = docker(["load", "--quiet"]);
        let mut child = command
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .spawn()
            .map_err(Failure::error)?;

        // If Docker stops reading, its exit status tells.
        while let Some(part) = link.next_data().await?
            && let Some(archive) = child.stdin.as_mut()
            && archive.write_all(&part).await.is_ok()
        {}

        if !child.wait().await.map_err(Failure::error)?.success() {
            bail!("Docker cannot import an image. Check that its disk isn't full.");
        }
        existing(&keep_tag(self.project, identity)).await
    }

    /// Removes the tags that deployments have added, and that none of these shares needs. Docker
    /// keeps an image that a container uses, or that has another name.
    pub(super) async fn remove_old_images(&mut self, shares: &[Share]) -> Outcome {
        let services = || shares.iter().flat_map(|share| share.services.values());

        let needed: BTreeSet<String> = services()
            .flat_map(|service| {
                [
                    keep_tag(self.project, &service.image.identity),
                    service.image_name().to_owned(),
                ]
            })
            .collect();

        let mut tags = engine::tags(&keep_tag(self.project, "")).await?;
        tags.extend(self.state.own_images.clone());

        for name in tags.difference(&needed) {
            let is_gone = run(docker(["rmi", "--", name])).await.is_ok()
                || engine::image(name).await?.is_none();
            if is_gone {
                self.state.own_images.remove(name);
            }
        }

        self.state
            .builds
            .retain(|_, id| services().any(|service| service.image.id == *id));
        Ok(())
    }
}
