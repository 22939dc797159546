//! Pulls, names and removes images on a server, and lets the deploying machine build them.
//!
//! Each image of a kept release has a tag of its own, so that it survives when its name moves on, and
//! `docker image prune`.

use std::collections::{BTreeMap, BTreeSet};

use weave_docker_client::EngineAddress;
use weave_docker_client::registry::{self, Login};
use weave_release::image::{Image, has_digest, in_full, keep_tag};
use weave_release::share::{ServiceShare, Share};

use super::context::Agent;
use super::process::{docker, run};
use crate::deploy::frames::Frame;
use crate::deploy::link::Link;
use crate::deploy::logins::login_for;
use crate::deploy::protocol::{Pulled, Report, Response};
use crate::deploy::tunnel;
use crate::{Failure, Outcome, engine};

pub(super) async fn existing(reference: &str) -> Result<Image, Failure> {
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

/// Gives each image of some shares its tag, if the engine still has the image.
pub(super) async fn keep_all(agent: &Agent<'_>, shares: &[Share]) -> Outcome {
    let tagged = engine::tags(&keep_tag(agent.project, "")).await?;
    let images = shares
        .iter()
        .flat_map(|share| share.services.values())
        .flat_map(ServiceShare::images)
        .map(|image| (keep_tag(agent.project, &image.identity), &image.id));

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
                && !has_digest(name)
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
    if has_digest(name) || engine::image(name).await?.is_some() {
        return Ok(());
    }

    agent
        .store
        .change_state(|state| state.own_images.extend([name.to_owned()]))
}

pub(super) async fn pull(
    agent: &Agent<'_>,
    reference: &str,
    platform: Option<&str>,
    login: Option<Login>,
) -> Result<Pulled, Failure> {
    note_name(agent, reference).await?;
    let (url, tagged) = (engine::url(), in_full(reference));
    let login = login.or_else(|| login_for(reference)).unwrap_or_default();

    let report = |done, total| agent.reporter.send(&Report::Bytes { done, total });
    if let Err(error) = registry::pull(&url, &tagged, platform, &login, report).await {
        let text = format!(
            "Cannot pull {reference}. Docker reports an error:\n> {}",
            error.to_string().replace('\n', "\n> ")
        );
        let is_refused = registry::refuses(&url, &tagged, &login)
            .await
            .unwrap_or(false);

        return if is_refused {
            Ok(Pulled::Refused(text))
        } else {
            Err(Failure::error(text))
        };
    }

    // The tag lets a later release remove the image. Even if it is there, this notes the time of the pull.
    let image = existing(reference).await?;
    run(docker([
        "tag",
        &image.id,
        &keep_tag(agent.project, &image.identity),
    ]))
    .await?;
    Ok(Pulled::Image(Box::new(image)))
}

/// Lets the deploying machine use the engine, until it closes the tunnel.
pub(super) async fn open_engine(
    agent: &Agent<'_>,
    names: &BTreeSet<String>,
    link: &mut Link,
) -> Outcome {
    let Some(address) = EngineAddress::parse(engine::url().as_str()) else {
        bail!("DOCKER_HOST must begin with unix:// or tcp:// there.");
    };
    for name in names {
        note_name(agent, name).await?;
    }

    let (end, carried) = tunnel::pair();
    if link
        .send(Frame::message(&Response::Ok(())).map_err(Failure::error)?)
        .await
    {
        tokio::join!(tunnel::serve(&address, end), link.carry(carried));
    }
    Ok(())
}

pub(super) async fn keep_built(
    agent: &Agent<'_>,
    names: BTreeSet<String>,
) -> Result<BTreeMap<String, Image>, Failure> {
    let mut images = BTreeMap::new();

    for name in names {
        let image = existing(&name).await?;
        tag(&image.id, &keep_tag(agent.project, &image.identity)).await?;
        images.insert(
            name,
            Image {
                is_built: true,
                ..image
            },
        );
    }

    let builds = images
        .iter()
        .map(|(name, image)| (name.clone(), image.id.clone()));
    agent
        .store
        .change_state(|state| state.builds.extend(builds))?;
    Ok(images)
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
            .flat_map(ServiceShare::images)
            .map(|image| &image.identity)
            .chain(identities),
    )
    .await?;

    // With its other tags gone, Docker refuses to take the name from an image that a container uses.
    let mut state = agent.store.state()?;
    let before = (state.own_images.len(), state.builds.len());
    for name in state.own_images.clone() {
        let meaning = engine::image(&name).await?;
        let is_needed = services().any(|service| {
            service.definition().image == name
                || service
                    .further_images
                    .iter()
                    .any(|image| image.name == name)
        }) || meaning
            .as_ref()
            .is_some_and(|image| identities.contains(&image.identity));

        if !is_needed && (meaning.is_none() || run(docker(["rmi", "--", &name])).await.is_ok()) {
            state.own_images.remove(&name);
        }
    }

    state.builds.retain(|_, id| {
        services()
            .flat_map(ServiceShare::images)
            .any(|image| image.id == *id)
    });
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
