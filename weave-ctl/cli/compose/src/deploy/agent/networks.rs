//! Puts a share's networks on weave, and tells the daemon which services may start here.

use std::collections::BTreeSet;

use weave_release::snapshot::NetworkQuery;

use super::context::Agent;
use super::process::{docker, run};
use super::{containers, former};
use crate::networks::{HostNetworking, NetworkPlan};
use crate::project::{Project, Services, join};
use crate::saved::SavedProject;
use crate::{Failure, Outcome, engine, host_networks};

async fn describe(
    agent: &Agent<'_>,
    query: &NetworkQuery,
) -> Result<(Project, HostNetworking), Failure> {
    let host = host_networks::describe_host(&host_networks::report(agent.env).await?).await?;

    Ok((
        Project::parse(&query.outline.to_string())?,
        HostNetworking {
            fences: query.is_fenced,
            ..host
        },
    ))
}

/// Returns the networks that have to be created anew. Fails if one cannot be on weave.
pub(super) async fn outdated(
    agent: &Agent<'_>,
    query: &NetworkQuery,
) -> Result<BTreeSet<String>, Failure> {
    let (outline, mut host) = describe(agent, query).await?;

    // Such a network may still have containers that the rollout replaces.
    let services = query
        .placed
        .iter()
        .filter_map(|name| outline.services.get(name));
    let used: BTreeSet<&String> = services
        .flat_map(|service| service.networks.keys())
        .filter_map(|key| Some(&outline.networks.get(key)?.name))
        .collect();
    let replaced =
        engine::container_ids(agent.project, |service| !query.left_alone.contains(service)).await?;

    for (_, network) in host
        .docker_networks
        .iter_mut()
        .filter(|(name, _)| used.contains(name))
    {
        network.containers = &network.containers - &replaced;
    }

    let plan = NetworkPlan::new(&outline, &query.placed, &host)?;
    if !plan.preparations.is_empty() {
        bail!(
            "An external network is not on weave. Run this there, as root:\n  {}",
            join(&plan.preparations, "\n  ")
        );
    }

    // Networks that are merely unused go at the end. If a takeover is undone, plain Compose must work again.
    let is_wrongly_fenced = |name: &String| {
        host.docker_networks.get(name).is_some_and(|network| {
            let is_wrong = if network.is_fenced {
                !query.is_fenced
            } else {
                query.fences_anew
            };
            is_wrong && network.project == outline.name && network.containers.is_empty()
        })
    };
    Ok(plan
        .used_names()
        .into_iter()
        .filter(|name| plan.outdated.contains(name) || is_wrongly_fenced(name))
        .collect())
}

/// Containers are only detached, so that Compose passes their anonymous volumes on.
pub(super) async fn remove(agent: &Agent<'_>, names: &BTreeSet<String>) -> Outcome {
    for network in names {
        let attached =
            containers::select(agent, |container| container.networks.contains(network)).await?;
        containers::stop(agent, &attached).await?;

        for container in attached {
            run(docker([
                "network",
                "disconnect",
                "--force",
                network,
                &container.id,
            ]))
            .await?;
        }
        engine::remove_network(network).await?;
        host_networks::release_network(network, agent.env).await?;
    }

    Ok(())
}

/// Returns the record of a project on this server, changed for a deployment.
async fn placement(
    agent: &Agent<'_>,
    outline: &Project,
    allowed: Services,
) -> Result<SavedProject, Failure> {
    let previous = SavedProject::read(agent.project)?.unwrap_or_default();
    let mut record = SavedProject {
        host: Some(agent.host.clone()),
        here: allowed.clone(),
        elsewhere: &outline.service_names() - &allowed,
        services: outline.service_names(),
        networks: previous.networks,
        ..SavedProject::default()
    };

    // No request for a network is saved, because each deployment creates those that are missing.
    record
        .placement
        .directory
        .clone_from(&agent.directories().await?.project);
    (record.placement.allowed, record.placement.names) = (allowed, outline.dns_names());
    record.placement.taken_over = previous.placement.taken_over;
    Ok(record)
}

pub(super) async fn fence(agent: &Agent<'_>, services: &Services) -> Outcome {
    let mut record = match SavedProject::read(agent.project)? {
        Some(record) => record,
        None => {
            let present = containers::select(agent, |_| true)
                .await?
                .into_iter()
                .map(|container| container.service);
            placement(agent, &Project::default(), present.collect()).await?
        }
    };

    record
        .placement
        .allowed
        .retain(|name| !services.contains(name));
    record.write_record(agent.project)
}

pub(super) async fn create(agent: &Agent<'_>, query: &NetworkQuery, allowed: Services) -> Outcome {
    let (outline, host) = describe(agent, query).await?;
    let mut plan = NetworkPlan::new(&outline, &query.placed, &host)?;
    plan.outdated.clear();

    let mut record = placement(agent, &outline, allowed).await?;
    let is_new = !record.networks.is_superset(&plan.used_names()) || record.networks.is_empty();
    record.networks.extend(plan.used_names());
    record.write_record(agent.project)?;

    let mut warnings = if is_new {
        plan.warnings.clone()
    } else {
        Vec::new()
    };
    for network in plan.used() {
        warnings.extend(
            plan.create(network, &outline, &host, agent.env)
                .await?
                .warning,
        );
    }
    for warning in warnings {
        agent.say(&format!("WARNING: {warning}"));
    }
    Ok(())
}

/// Gives up the networks and the services that the server no longer has.
pub(super) async fn finish(
    agent: &Agent<'_>,
    query: &NetworkQuery,
    fences_directory: bool,
) -> Outcome {
    let (outline, host) = describe(agent, query).await?;
    let plan = NetworkPlan::new(&outline, &query.placed, &host)?;
    let mut record = placement(agent, &outline, query.placed.clone()).await?;

    // A service that is left alone may be on a network that the project has since dropped.
    let has_containers = |name: &&String| {
        host.docker_networks
            .get(*name)
            .is_some_and(|network| !network.containers.is_empty())
    };
    let occupied: BTreeSet<String> = record
        .networks
        .iter()
        .filter(has_containers)
        .cloned()
        .collect();
    plan.remove_outdated(&(&record.networks - &occupied), agent.env)
        .await?;
    record.networks = &occupied | &plan.used_names();

    if query.is_fenced {
        record
            .placement
            .taken_over
            .extend(&query.placed - &query.left_alone);
    }
    record.write_record(agent.project)?;

    // The daemon and the networks still keep the old version from starting.
    if fences_directory
        && let Err(failure) = former::fence_directory(agent, &record.placement.directory)
    {
        agent.say(&format!("WARNING: {}", failure.text));
    }
    Ok(())
}
