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
use weave_release::image::{Image, keep_tag};
use weave_release::share::Share;
use weave_release::tree::resolve;

use super::blobs::next_data;
use super::context::Agent;
use super::process::{docker, run, run_with};
use super::snapshots::unpack_to;
use crate::deploy::frames::Frame;
use crate::deploy::link::Link;
use crate::deploy::protocol::{Build, Logins};
use crate::deploy::references::entries;
use crate::project::escape;
use crate::{Failure, Outcome, cannot_change, engine};

async fn existing(reference: &str) -> Result<Image, Failure> {
    engine::image(reference)
        .await?
        .ok_or_else(|| failure!("Docker has no image {reference}."))
}

pub(super) async fn tag(id: &str, name: &str) -> Outcome {
    if engine::image(name)
        .await?
        .is_some_and(|image| image.id == id)
    {
        return Ok(());
    }

    run(docker(["tag", id, name])).await
}

/// Gives an image that has just arrived its tag, by which a later release can also remove it.
async fn keep(agent: &Agent<'_>, reference: &str) -> Result<Image, Failure> {
    let image = existing(reference).await?;

    tag(&image.id, &keep_tag(agent.project, &image.identity)).await?;
    Ok(image)
}

/// Gives each image of some shares its tag, if the engine still has the image.
pub(super) async fn keep_all(agent: &Agent<'_>, shares: &[Share]) -> Outcome {
    let tagged = engine::tags(&keep_tag(agent.project, "")).await?;
    let images = shares
        .iter()
        .flat_map(|share| share.services.values())
        .map(|service| {
            (
                keep_tag(agent.project, &service.image.identity),
                &service.image.id,
            )
        });

    for (name, id) in images.collect::<BTreeSet<_>>() {
        if !tagged.contains(&name) && engine::image(id).await?.is_some() {
            tag(id, &name).await?;
        }
    }
    Ok(())
}

/// Returns the reference by which Compose finds each service's image: its name if that means the
/// image, and otherwise its own tag. A name that is free, or that the project builds, is made to mean
/// it, unless the image was kept from another name. Any other name may be another project's, and stays as it is.
pub(super) async fn references(
    agent: &Agent<'_>,
    share: &Share,
) -> Result<BTreeMap<String, String>, Failure> {
    let mut meanings = BTreeMap::<&String, Option<String>>::new();
    let mut references = BTreeMap::new();

    for (service, own) in share.managed().chain(&share.services) {
        let (name, image) = (&own.definition().image, &own.image);

        if !meanings.contains_key(name) {
            let mut meaning = engine::image(name).await?.map(|image| image.id);
            let may_take = !share.left_alone.contains(service)
                && !name.contains('@')
                && own.named_image().name == *name
                && (meaning.is_none() || image.is_built);

            if may_take
                && meaning.as_ref() != Some(&image.id)
                && engine::image(&image.id).await?.is_some()
            {
                note_name(agent, name).await?;
                tag(&image.id, name).await?;
                meaning = Some(image.id.clone());
            }
            meanings.insert(name, meaning);
        }

        let is_meant = meanings[name].as_ref() == Some(&image.id);
        references.insert(
            service.clone(),
            if is_meant {
                name.clone()
            } else {
                keep_tag(agent.project, &image.identity)
            },
        );
    }

    Ok(references)
}

/// Notes a name that a deployment is about to introduce, so that a later one can remove it.
async fn note_name(agent: &Agent<'_>, name: &str) -> Outcome {
    if name.contains('@') || engine::image(name).await?.is_some() {
        return Ok(());
    }

    agent
        .store
        .change_state(|state| state.own_images.extend([name.to_owned()]))
}

pub(super) async fn pull(
    agent: &Agent<'_>,
    reference: &str,
    platform: Option<String>,
    logins: &Logins,
) -> Result<Image, Failure> {
    note_name(agent, reference).await?;

    let mut command = docker(["pull"]);
    command
        .args(platform.map(|platform| format!("--platform={platform}")))
        .args(["--", reference]);
    let _configuration = lend(agent, logins, &mut command)?;

    let mut layers = 0;
    let pulled = run_with(command, |line| {
        if line.ends_with("Pull complete") {
            layers += 1;
            agent.say(&format!("{reference}: layer {layers}"));
        }
    });

    pulled.await.map_err(|failure| {
        failure!("Cannot pull {reference}. If it is private, run 'docker login' on this machine or on the server. {}", failure.text)
    })?;
    keep(agent, reference).await
}

pub(super) async fn build(
    agent: &Agent<'_>,
    builds: Vec<Build>,
    logins: &Logins,
) -> Result<BTreeMap<String, Image>, Failure> {
    let workspace = agent.store.temporary_directory()?;
    let mut project = json!({"name": agent.project});
    let mut variables = BTreeMap::new();
    let mut inputs_by_name = BTreeMap::new();
    let mut trees_by_service = BTreeMap::new();

    for Build {
        service,
        inputs,
        mut model,
        variables: own,
        trees,
    } in builds
    {
        for (pointer, (hash, path)) in &trees {
            let root = workspace.path().join(hash.as_str());
            if !root.exists() {
                unpack_to(&agent.store, hash, &root)?;
            }
            if let Some(place) = model.pointer_mut(pointer) {
                *place = json!(escape(&resolve(&root, path).to_string_lossy()));
            }
        }

        for (key, secret) in entries(&model["secrets"]) {
            project["secrets"][key] = secret.clone();
        }
        if let Some(name) = model["service"]["image"].as_str() {
            note_name(agent, name).await?;
            inputs_by_name.insert(name.to_owned(), inputs);
        }
        project["services"][&service] = model["service"].take();

        variables.extend(own);
        trees_by_service.insert(service, trees.into_values().map(|(hash, _)| hash).collect());
    }

    agent
        .store
        .change_state(|state| state.build_inputs.extend(trees_by_service))?;

    let draft = agent.store.write_draft(&project)?;
    let mut command = agent.compose_for(draft.path(), &Share::default()).await?;
    // BuildKit asks before it reads outside the current directory.
    command
        .args(["--progress", "plain", "build"])
        .envs(variables)
        .current_dir(workspace.path());

    let _configuration = lend(agent, logins, &mut command)?;
    run_with(command, |line| agent.say(line))
        .await
        .map_err(|failure| failure!("The build has failed. {}", failure.text))?;

    let mut images = BTreeMap::new();
    let mut builds = BTreeMap::new();
    for (name, inputs) in inputs_by_name {
        let image = keep(agent, &name).await?;

        builds.insert(inputs, image.id.clone());
        images.insert(name, image);
    }

    agent
        .store
        .change_state(|state| state.builds.extend(builds))?;
    Ok(images)
}

/// Gives a command a temporary copy of the user's Docker configuration, with more logins.
fn lend(
    agent: &Agent<'_>,
    logins: &Logins,
    command: &mut Command,
) -> Result<Option<TempDir>, Failure> {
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

    let directory = agent.store.temporary_directory()?;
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

pub(super) async fn save_image(agent: &Agent<'_>, image: &Image, link: &mut Link) -> Outcome {
    let name = keep_tag(agent.project, &image.identity);
    tag(&image.id, &name).await?;

    let mut child = docker(["save", &name])
        .stdout(Stdio::piped())
        .spawn()
        .map_err(Failure::error)?;
    while let Some(archive) = child.stdout.as_mut()
        && let frame @ Frame::Data(_) = Frame::data_from(archive).await.map_err(Failure::error)?
    {
        if !link.send(frame).await {
            bail!("The connection is lost.");
        }
    }

    if !child.wait().await.map_err(Failure::error)?.success() {
        bail!("Docker cannot export the image {name}.");
    }
    Ok(())
}

pub(super) async fn load_image(agent: &Agent<'_>, identity: &str, link: &mut Link) -> Outcome {
    let mut command = docker(["load", "--quiet"]);
    let mut child = command
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .spawn()
        .map_err(Failure::error)?;

    // If Docker stops reading, its exit status tells.
    while let Some(part) = next_data(link).await?
        && let Some(archive) = child.stdin.as_mut()
        && archive.write_all(&part).await.is_ok()
    {}

    if !child.wait().await.map_err(Failure::error)?.success() {
        bail!("Docker cannot import an image. Check that its disk isn't full.");
    }
    existing(&keep_tag(agent.project, identity)).await.map(drop)
}

/// Removes the tags that deployments have added, and that neither these shares nor these identities
/// need. Docker keeps an image that a container uses, or that has another name.
pub(super) async fn remove_unneeded(
    agent: &Agent<'_>,
    shares: &[Share],
    identities: &BTreeSet<String>,
) -> Outcome {
    let services = || shares.iter().flat_map(|share| share.services.values());
    remove_tags(
        agent,
        services()
            .map(|service| &service.image.identity)
            .chain(identities),
    )
    .await?;

    // With its other tags gone, Docker refuses to take the name from an image that a container uses.
    let mut state = agent.store.state()?;
    let before = (state.own_images.len(), state.builds.len());
    for name in state.own_images.clone() {
        let meaning = engine::image(&name).await?;
        let is_needed = services().any(|service| service.definition().image == name)
            || meaning
                .as_ref()
                .is_some_and(|image| identities.contains(&image.identity));

        if !is_needed && (meaning.is_none() || run(docker(["rmi", "--", &name])).await.is_ok()) {
            state.own_images.remove(&name);
        }
    }

    state
        .builds
        .retain(|_, id| services().any(|service| service.image.id == *id));
    if before == (state.own_images.len(), state.builds.len()) {
        Ok(())
    } else {
        agent.store.write_state(&state)
    }
}

/// Removes the project's own tags, except those of some identities.
pub(super) async fn remove_tags<'a>(
    agent: &Agent<'_>,
    kept: impl Iterator<Item = &'a String>,
) -> Outcome {
    let kept: BTreeSet<String> = kept
        .map(|identity| keep_tag(agent.project, identity))
        .collect();

    for name in engine::tags(&keep_tag(agent.project, ""))
        .await?
        .difference(&kept)
    {
        #[expect(
            clippy::let_underscore_must_use,
            reason = "a container uses the image, and the next release tries again"
        )]
        let _ = run(docker(["rmi", "--", name])).await;
    }
    Ok(())
}
