//! Refusals that concern the project, its cluster or its checkout as a whole.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use super::context::{Context, Server};
use crate::Services;
use crate::goal::{Checkout, Sources};
use crate::ledger::Release;
use crate::refusal::Refusal;
use crate::share::Share;
use crate::text::join;
use crate::tree::{ContentHash, resolve};

type Checked = Result<(), Refusal>;

/// Fails if the servers run another project that has its name from a directory of the same name.
pub(super) fn is_own_project(context: &Context<'_>) -> Checked {
    let (project, history) = (&context.request.project, context.history);
    let latest = history
        .latest()
        .filter(|_| !history.is_down || !history.data.is_empty());

    let services: Services = match latest {
        Some(release) => release.services(),
        None => context
            .servers
            .iter()
            .flat_map(|server| server.services())
            .collect(),
    };
    let origins = latest
        .and_then(|release| release.origin.as_ref())
        .zip(project.origin.as_ref());

    let is_other = match origins.and_then(|(known, own)| known.is_same(own)) {
        Some(is_same) => !is_same,
        None => !services.is_empty() && services.is_disjoint(&project.services),
    };
    if is_other && !project.has_own_name {
        return Err(Refusal::OtherProject {
            name: project.name.clone(),
            services,
        });
    }
    Ok(())
}

/// Fails if a project is new to its servers only because its directory has another name.
pub(super) fn is_no_second_copy(context: &Context<'_>) -> Checked {
    let project = &context.request.project;
    let is_new = context.history.latest().is_none()
        && context
            .servers
            .iter()
            .all(|server| server.containers.is_empty());
    let Some(origin) = project
        .origin
        .as_ref()
        .filter(|origin| origin.is_repository() && is_new && !project.has_own_name)
    else {
        return Ok(());
    };

    for server in &context.servers {
        for (other, release) in server
            .other_projects()
            .filter(|(_, release)| !release.has_own_name)
        {
            let known = release
                .origin
                .as_ref()
                .filter(|known| known.is_repository());
            let is_same = known.is_some_and(|known| {
                known
                    .is_same(origin)
                    .unwrap_or_else(|| release.services().is_subset(&project.services))
            });

            if is_same {
                return Err(Refusal::SecondCopy {
                    host: server.host.to_owned(),
                    name: project.name.clone(),
                    other: other.clone(),
                });
            }
        }
    }
    Ok(())
}

pub(super) fn daemons_answer(context: &Context<'_>) -> Checked {
    for server in &context.servers {
        if let Some(problem) = &server.cluster.problem {
            return Err(Refusal::Unusable {
                host: server.host.to_owned(),
                problem: problem.clone(),
            });
        }
    }
    Ok(())
}

/// Fails if the project runs, or may come back, on a server that the command neither reaches nor
/// leaves out on purpose.
pub(super) fn no_server_is_dropped(context: &Context<'_>) -> Checked {
    let mut hosts = BTreeMap::new();

    for server in &context.servers {
        hosts.extend(&server.cluster.peers_with_containers);
    }
    for (machine, record) in context
        .history
        .active()
        .flat_map(|release| &release.servers)
    {
        if !record.services.is_empty() || record.is_behind || hosts.contains_key(machine) {
            hosts.insert(machine, &record.host);
        }
    }

    let is_dropped = |machine, host: &String| {
        context.is_away(machine) && !context.request.without.contains(host)
    };
    match hosts
        .into_iter()
        .find(|(machine, host)| is_dropped(machine, host))
    {
        Some((_, host)) => Err(Refusal::DroppedServer {
            name: context.request.project.name.clone(),
            host: host.clone(),
        }),
        None => Ok(()),
    }
}

/// Fails unless the servers that get services reach each other.
pub(super) fn servers_are_connected(context: &Context<'_>, shares: &[Share]) -> Checked {
    let servers = context.servers.iter().zip(shares);
    let used: Vec<&Server<'_>> = servers
        .filter(|(_, share)| !share.services.is_empty())
        .map(|(server, _)| server)
        .collect();

    for one in &used {
        if !one.cluster.members.contains(&one.machine) {
            return Err(Refusal::Unusable {
                host: one.host.to_owned(),
                problem: "It has been revoked.".to_owned(),
            });
        }

        for other in used.iter().filter(|other| other.index != one.index) {
            let hosts = || (one.host.to_owned(), other.host.to_owned());

            if !one.cluster.members.contains(&other.machine) {
                let (one, other) = hosts();
                return Err(Refusal::OtherCluster { one, other });
            }
            if !one.cluster.reachable.contains(&other.machine) {
                let (one, other) = hosts();
                return Err(Refusal::Partitioned { one, other });
            }
        }
    }
    Ok(())
}

/// Fails if deploying from this checkout would change something that the user has not asked for.
pub(super) fn checkout_is_complete(
    context: &Context<'_>,
    sources: &Sources,
    shares: &[Share],
) -> Checked {
    let checkout = &sources.checkout;
    if !checkout.ignored_overrides.is_empty() {
        return Err(Refusal::IgnoredOverride(checkout.ignored_overrides.clone()));
    }

    let history = context.history;
    let Some(latest) = history
        .latest()
        .filter(|_| !history.is_down || !history.data.is_empty())
    else {
        return Ok(());
    };
    is_not_behind(context, checkout, latest)?;

    let mut lost = checkout
        .settings
        .as_ref()
        .map(|settings| &latest.settings & &settings.absent)
        .unwrap_or_default();
    if lost.is_empty() {
        // A variable of an `env_file` shows only in the services.
        lost = emptied_variables(context, shares);
        if let Some(settings) = &checkout.settings {
            lost.retain(|name| !settings.written.contains(name));
        }
    }

    let names = &lost - &context.request.consent.unset;
    if names.is_empty() {
        Ok(())
    } else {
        Err(Refusal::LostSettings {
            number: latest.number,
            names,
        })
    }
}

fn is_not_behind(context: &Context<'_>, checkout: &Checkout, latest: &Release) -> Checked {
    let Some((own, deployed)) = checkout.commit.as_ref().zip(latest.commit.as_ref()) else {
        return Ok(());
    };
    if checkout
        .has_deployed_commit
        .unwrap_or(own.time >= deployed.time)
        || context.request.consent.allows_behind
    {
        return Ok(());
    }

    Err(Refusal::Behind {
        number: latest.number,
        commit: deployed.short_id().to_owned(),
        user: latest.user.clone(),
    })
}

fn emptied_variables(context: &Context<'_>, shares: &[Share]) -> BTreeSet<String> {
    let has_value = |value: &Option<String>| value.as_ref().is_some_and(|value| !value.is_empty());
    let mut names = BTreeSet::new();

    for (name, service) in shares.iter().flat_map(Share::managed) {
        let earlier = context
            .servers
            .iter()
            .filter_map(|server| context.current_share(server)?.services.get(name));

        for (variable, before) in earlier.flat_map(|earlier| &earlier.definition().environment) {
            if has_value(before)
                && service
                    .definition()
                    .environment
                    .get(variable)
                    .is_some_and(|now| !has_value(now))
            {
                names.insert(variable.clone());
            }
        }
    }
    names
}

/// Fails if a server has its own `.env` or secret, which this machine's would silently replace.
/// Otherwise returns those of its files that no deployment has seen yet.
pub(super) fn own_files(
    server: &Server<'_>,
    checkout: &Checkout,
) -> Result<BTreeMap<PathBuf, ContentHash>, Refusal> {
    let mut own = BTreeMap::new();

    for (path, acceptable) in &checkout.private_files {
        match server.private_file(path) {
            Some(hash) if acceptable.contains(hash) => drop(own.insert(path.clone(), hash.clone())),
            Some(_) => {
                return Err(Refusal::OwnSecret {
                    host: server.host.to_owned(),
                    path: resolve(&server.directories.project, path),
                });
            }
            None => {}
        }
    }
    Ok(own)
}

/// Fails if a server runs the project with a Compose file of its own, whose settings a takeover would drop.
pub(super) fn no_override_is_dropped(server: &Server<'_>, checkout: &Checkout) -> Checked {
    for path in server
        .containers
        .iter()
        .flat_map(|container| &container.override_files)
    {
        let relative = path
            .strip_prefix(&server.directories.project)
            .unwrap_or(path);

        if !checkout.compose_files.contains(relative) {
            return Err(Refusal::OwnOverride {
                host: server.host.to_owned(),
                path: path.clone(),
            });
        }
    }
    Ok(())
}

/// Fails if a key under `deploy` has a value that weave doesn't know, and names those without effect.
pub(super) fn deploy_keys_are_understood(context: &Context<'_>, shares: &[Share]) -> Checked {
    for (name, service) in shares.iter().flat_map(Share::managed) {
        if let Err(value) = service.definition().deploy.update_config.failure_action() {
            return Err(Refusal::UnknownFailureAction {
                service: name.clone(),
                value: value.to_owned(),
            });
        }

        let ignored: Vec<String> = service
            .model
            .ignored_deploy_keys()
            .iter()
            .map(|key| crate::text::quoted(key))
            .collect();
        if !ignored.is_empty() {
            context.note(format!(
                "WARNING: {name}: weave doesn't act on {}.",
                join(&ignored, ", ")
            ));
        }
    }
    Ok(())
}
