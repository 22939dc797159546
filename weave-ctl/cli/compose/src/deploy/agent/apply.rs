//! Takes one of the planner's steps.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use weave_release::image::keep_tag;
use weave_release::share::Share;
use weave_release::step::Step;
use weave_release::tree::spelled;

use super::context::Agent;
use super::model::render;
use super::process::{docker, run};
use super::store::INSTALLED;
use super::{
    blobs, containers, former, garbage, images, live, networks, snapshots, traffic, waiting,
};
use crate::Outcome;
use crate::project::{Services, quoted};

pub(super) async fn apply(agent: &Agent<'_>, step: Step) -> Outcome {
    let store = &agent.store;

    match step {
        Step::Supply(_) => bail!("Only the deploying machine can get an image."),
        Step::Stage { share, services } => stage(agent, &share, &services).await,
        Step::FreeReserve => garbage::free_reserve(store),

        Step::SaveShare { number, share } => {
            store.write_share(&number.to_string(), &share)?;
            images::keep_all(agent, &store.all_shares()?).await
        }
        Step::Record(ledger) => store.write_ledger(&ledger),
        Step::Acknowledge(files) => store.change_state(|state| {
            for (path, hash) in files {
                state.manifest.entry(path).or_default().hashes.insert(hash);
            }
        }),

        Step::Fence(services) => networks::fence(agent, &services).await,
        Step::RemoveNetworks(names) => networks::remove(agent, &names).await,
        Step::CreateNetworks { networks, allowed } => {
            networks::create(agent, &networks, allowed).await
        }
        Step::Install(share) => {
            images::keep_all(agent, std::slice::from_ref(&share)).await?;
            let references = images::references(agent, &share).await?;
            store.write_model(&render(agent, &share, &references, &BTreeMap::new()).await?)?;
            store.write_share(INSTALLED, &share)
        }
        Step::WriteFiles(changes) => live::update(store, agent.directories().await?, &changes),
        Step::RestoreSnapshot(tree) => snapshots::restore(store, &tree),

        Step::Stop(services) => containers::stop_services(agent, &services).await,
        Step::Start {
            services,
            recreates,
        } => containers::start(agent, &services, recreates).await,
        Step::StartBeside { service, total } => {
            containers::start_beside(agent, service, total).await
        }
        Step::Await(expectations) => waiting::await_ready(agent, &expectations).await,
        Step::List(services) => containers::list(agent, &services).await,
        Step::Rename { id, name } => containers::rename(&id, &name).await,
        Step::Unlist(ids) => containers::unlist_all(agent, &ids).await,
        Step::Remove(ids) => containers::remove(agent, &ids).await,

        Step::Hold(holds) => traffic::hold(agent, holds).await,
        Step::Release(services) => agent.keeper.release(&services).await,
        Step::HandOver(ids) => traffic::hand_over(agent, &ids).await,
        Step::Drain(ids) => traffic::drain(agent, &ids).await,
        Step::Inherit { service, addresses } => traffic::inherit(agent, &service, addresses).await,
        Step::Pause(time) => {
            tokio::time::sleep(time).await;
            Ok(())
        }

        Step::Finish {
            networks,
            fences_directory,
        } => networks::finish(agent, &networks, fences_directory).await,
        Step::Clean { shares, images } => garbage::clean(agent, &shares, &images).await,

        Step::PrepareRun {
            name,
            share,
            copies,
        } => prepare_run(agent, &name, &share, &copies).await,
        Step::Down { services, options } => containers::down(agent, &services, &options).await,
        Step::RemoveVolumes(names) => {
            run(docker(
                ["volume", "rm", "--force", "--"]
                    .into_iter()
                    .chain(names.iter().map(String::as_str)),
            ))
            .await
        }
        Step::Forget => garbage::forget(agent).await,
    }
}

/// Does all that could fail without touching a container.
async fn stage(agent: &Agent<'_>, share: &Share, services: &Services) -> Outcome {
    let store = &agent.store;
    let directories = agent.directories().await?;
    if store.state()?.directories.is_none() {
        let env_files = former::env_files(agent).await?;
        store.change_state(|state| {
            (state.directories, state.env_files) = (Some(directories.clone()), env_files)
        })?;
    }
    if services.is_empty() {
        return Ok(());
    }

    for (path, mount) in services
        .iter()
        .filter_map(|name| share.services.get(name))
        .flat_map(|service| &service.files)
    {
        let Some(tree) = mount
            .tree
            .as_ref()
            .filter(|tree| mount.is_live || !store.snapshot(tree).exists())
        else {
            continue;
        };

        if !blobs::missing(store, [tree])?.is_empty() {
            bail!(
                "The files that the release has in {} are gone. Deploy its sources instead.",
                quoted(&spelled(path))
            );
        }
        if !mount.is_live {
            snapshots::unpack(store, tree)?;
        }
    }

    let draft =
        store.write_draft(&render(agent, share, &BTreeMap::new(), &BTreeMap::new()).await?)?;
    let mut command = agent.compose_for(draft.path(), share).await?;
    command.args(["config", "--quiet"]);
    let Err(failure) = crate::program::output(command).await else {
        return Ok(());
    };

    bail!(
        "{}\nThat server has Compose {}. If it doesn't know a key, upgrade it.",
        failure.text,
        agent.compose().await?.version().await?
    )
}

async fn prepare_run(
    agent: &Agent<'_>,
    name: &str,
    share: &Share,
    copied: &BTreeSet<PathBuf>,
) -> Outcome {
    let store = &agent.store;
    let mut copies = BTreeMap::new();

    let mounts = share
        .managed()
        .flat_map(|(_, service)| &service.files)
        .filter(|(root, _)| copied.contains(*root));
    for (root, tree) in mounts.filter_map(|(root, mount)| Some((root, mount.tree.as_ref()?))) {
        let copy = store.root.join(format!("shares/{name}.{}", copies.len()));
        snapshots::unpack_to(store, tree, &copy)?;

        agent.say(&format!(
            "The command gets its own copy of {}, which is kept for a day: {}",
            quoted(&spelled(root)),
            copy.display()
        ));
        copies.insert(root.clone(), copy);
    }

    // The command runs without the lock, so its images go by tags that no deployment moves.
    let references = share
        .services
        .iter()
        .map(|(name, service)| {
            (
                name.clone(),
                keep_tag(agent.project, &service.image.identity),
            )
        })
        .collect();
    store.write_share(name, share)?;
    images::keep_all(agent, std::slice::from_ref(share)).await?;
    store.write_run_model(name, &render(agent, share, &references, &copies).await?)
}
