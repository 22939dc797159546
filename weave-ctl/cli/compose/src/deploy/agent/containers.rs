//! Starts, stops, renames and removes the project's containers.

use tokio::process::Command;
use weave_docker::placement::UNLISTED_SUFFIX;
use weave_release::container::{Container, ContainerState};
use weave_release::model::Hook;
use weave_release::share::Share;
use weave_release::step::ContainerIds;

use super::context::Agent;
use super::process::{compose_without_model, docker, run};
use crate::project::{Services, unescape};
use crate::{Failure, Outcome, engine};

pub(super) async fn select(
    agent: &Agent<'_>,
    is_wanted: impl Fn(&Container) -> bool,
) -> Result<Vec<Container>, Failure> {
    let containers = engine::containers(agent.project).await?.into_iter();

    Ok(containers
        .map(|container| container.facts)
        .filter(is_wanted)
        .collect())
}

/// Returns the containers of some services that were made from the installed share, each with the name
/// that it should have.
async fn installed(
    agent: &Agent<'_>,
    services: &Services,
) -> Result<Vec<(Container, String)>, Failure> {
    let share = agent.store.installed()?;
    let containers = engine::containers_of(agent.project, |name| services.contains(name)).await?;
    let mut named = Vec::new();

    for (name, service) in (share.services.iter()).filter(|(name, _)| services.contains(*name)) {
        let revision = share.revision(name);
        let all = containers.iter().map(|container| &container.facts);
        let all = all.filter(|container| container.service == *name);

        // What ran before the first release has no revision, and only gets its name back.
        let has_release = all
            .clone()
            .any(|own| own.revision == revision && !own.is_unlisted);
        let (own, others): (Vec<_>, Vec<_>) = all.partition(|own| {
            own.revision == revision || (!has_release && own.revision.is_none() && own.is_unlisted)
        });

        let names = service.container_names(agent.project, own, &others);
        named.extend(names.into_iter().map(|(own, name)| (own.clone(), name)));
    }
    Ok(named)
}

/// Returns a Compose command for some services, or else for all. Without a model that has them, Compose
/// goes by the labels of their containers.
async fn compose(agent: &Agent<'_>, services: &Services) -> Result<Command, Failure> {
    let share = agent.store.installed()?;
    let has_model = !share.services.is_empty()
        && services
            .iter()
            .all(|name| share.services.contains_key(name));

    let mut command = if has_model {
        agent.compose_for(&agent.store.model_path(), &share).await?
    } else {
        compose_without_model(agent.compose().await?)
    };
    command.args(["--progress", "quiet"]);
    Ok(command)
}

/// Runs `docker compose up` for exactly these services.
async fn compose_up(agent: &Agent<'_>, options: &[&str], services: &Services) -> Outcome {
    let mut command = compose(agent, services).await?;
    command
        .args(["up", "--no-deps"])
        .args(options)
        .arg("--")
        .args(services);

    run(command).await
}

/// Compose also runs the services' `pre_stop` hooks.
pub(super) async fn stop_services(agent: &Agent<'_>, services: &Services) -> Outcome {
    let mut command = compose(agent, services).await?;
    command.args(["stop", "--"]).args(services);

    run(command).await
}

pub(super) async fn start(agent: &Agent<'_>, services: &Services, recreates: bool) -> Outcome {
    // Not every version of Compose runs the hooks of a container that it replaces.
    if recreates {
        let shares = agent.store.all_shares()?;
        let containers = engine::containers_of(agent.project, |name| services.contains(name));
        let mut containers = Vec::from_iter(containers.await?.into_iter().map(|own| own.facts));
        free_usual_names(agent.project, &mut containers).await?;

        containers.retain(|container| !pending_hooks(&shares, container).is_empty());
        stop(agent, &containers).await?;
    }

    compose_up(
        agent,
        &[
            "--detach",
            if recreates {
                "--force-recreate"
            } else {
                "--no-recreate"
            },
        ],
        services,
    )
    .await?;

    agent.keeper.note_started(services).await;
    list(agent, services).await
}

/// Compose names a successor after its number, so no other container may have that name.
async fn free_usual_names(project: &str, containers: &mut [Container]) -> Outcome {
    let usual = |own: &Container| format!("{project}-{}-{}", own.service, own.number);

    // The number in a name is never higher than the container's own.
    containers.sort_by_key(|container| std::cmp::Reverse(container.number));
    for container in &*containers {
        let is_in_the_way =
            |other: &Container| other.number != container.number && usual(other) == container.name;
        if containers.iter().any(is_in_the_way) {
            rename(&container.id, &usual(container)).await?;
        }
    }
    Ok(())
}

pub(super) async fn start_beside(agent: &Agent<'_>, service: String, total: usize) -> Outcome {
    let scale = format!("--scale={service}={total}");
    let services = Services::from([service]);
    compose_up(agent, &["--no-start", "--no-recreate", &scale], &services).await?;

    for (container, _) in installed(agent, &services)
        .await?
        .iter()
        .filter(|(container, _)| container.state == ContainerState::Created)
    {
        unlist(container).await?;
    }
    compose_up(agent, &["--detach", "--no-recreate", &scale], &services).await
}

pub(super) async fn list(agent: &Agent<'_>, services: &Services) -> Outcome {
    for (container, name) in installed(agent, services)
        .await?
        .iter()
        .filter(|(container, name)| container.name != *name)
    {
        rename(&container.id, name).await?;
    }

    Ok(())
}

pub(super) async fn rename(id: &str, name: &str) -> Outcome {
    run(docker(["rename", id, name])).await
}

async fn unlist(container: &Container) -> Outcome {
    if container.is_unlisted {
        return Ok(());
    }

    rename(
        &container.id,
        &format!("{}{UNLISTED_SUFFIX}", container.name),
    )
    .await
}

pub(super) async fn unlist_all(agent: &Agent<'_>, ids: &ContainerIds) -> Outcome {
    for container in select(agent, |container| ids.contains(&container.id)).await? {
        unlist(&container).await?;
    }
    Ok(())
}

/// Stops single containers, which Compose can't. Each runs the `pre_stop` hooks of its own release.
pub(super) async fn stop(agent: &Agent<'_>, containers: &[Container]) -> Outcome {
    if containers.is_empty() {
        return Ok(());
    }

    let shares = agent.store.all_shares()?;
    for container in containers {
        let name = &container.service;

        for hook in pending_hooks(&shares, container) {
            // The container has to go all the same, above all in a rollback.
            if let Err(failure) = run(hook_command(hook, &container.id)).await {
                agent.say(&format!(
                    "WARNING: A pre_stop hook of {name} has failed. {}",
                    failure.text
                ));
            }
        }
    }

    for_all(
        "stop",
        containers
            .iter()
            .filter(|container| !container.state.is_stopped()),
    )
    .await
}

/// Returns the `pre_stop` hooks that a container has yet to run.
fn pending_hooks<'a>(shares: &'a [Share], container: &Container) -> &'a [Hook] {
    let name = &container.service;
    let is_own =
        |share: &&Share| container.revision.is_some() && share.revision(name) == container.revision;

    match shares
        .iter()
        .find(is_own)
        .and_then(|share| share.services.get(name))
    {
        Some(version) if container.state.is_running() => &version.definition().pre_stop,
        _ => &[],
    }
}

fn hook_command(hook: &Hook, container: &str) -> Command {
    let mut command = docker(["exec"]);
    command.args(hook.privileged.then_some("--privileged"));
    command.args(
        hook.user
            .as_deref()
            .map(|user| format!("--user={}", unescape(user))),
    );
    command.args(
        hook.working_dir
            .as_deref()
            .map(|path| format!("--workdir={}", unescape(path))),
    );

    // Other users can read a command line.
    for (name, value) in hook
        .environment
        .iter()
        .filter_map(|(name, value)| Some((name, value.as_ref()?)))
    {
        command
            .arg(format!("--env={name}"))
            .env(name, unescape(value));
    }

    command
        .arg(container)
        .args(hook.command.iter().flatten().map(|word| unescape(word)));
    command
}

pub(super) async fn remove(agent: &Agent<'_>, ids: &ContainerIds) -> Outcome {
    let containers = select(agent, |container| ids.contains(&container.id)).await?;

    stop(agent, &containers).await?;
    for_all("rm", containers.iter()).await
}

async fn for_all(verb: &str, containers: impl Iterator<Item = &Container>) -> Outcome {
    let ids: Vec<&str> = containers.map(|container| container.id.as_str()).collect();
    if ids.is_empty() {
        return Ok(());
    }

    run(docker([&[verb], &ids[..]].concat())).await
}

pub(super) async fn down(agent: &Agent<'_>, services: &Services, options: &[String]) -> Outcome {
    let mut command = compose(agent, services).await?;
    command
        .arg("down")
        .args(services.is_empty().then_some("--remove-orphans"))
        .args(options)
        .arg("--")
        .args(services);

    run(command).await
}
