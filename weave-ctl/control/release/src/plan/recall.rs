//! Plans the return to an earlier release, from the shares that the servers have kept.

use std::collections::BTreeMap;

use serde_json::json;

use super::checks;
use super::context::{Context, Server};
use super::data::{DataGuard, Direction};
use super::holdings::{Hindsight, holdings};
use super::images::{Supplies, Wish};
use super::output::Plan;
use super::rollout::{Rollout, gets_release, record_servers};
use crate::Services;
use crate::container::ContainerState;
use crate::goal::Destination;
use crate::ledger::{FORMER, Release, ReleaseNumber, ServerRecord};
use crate::refusal::Refusal;
use crate::share::{ServiceShare, Share};

pub(super) fn plan_return(
    context: &Context<'_>,
    number: Option<ReleaseNumber>,
) -> Result<Plan, Refusal> {
    let history = context.history;
    checks::daemons_answer(context)?;
    checks::is_own_project(context)?;
    checks::no_server_is_dropped(context)?;

    let mut release = match (number, history.previous()) {
        (Some(number), _) | (None, Some(number @ 1..)) => history
            .kept(number)
            .cloned()
            .ok_or(Refusal::NotKept(number))?,
        (None, Some(FORMER)) => Release::default(),
        (None, None) => {
            return Err(Refusal::NoEarlierRelease(
                context.request.project.name.clone(),
            ));
        }
    };

    let shares: Result<Vec<Share>, Refusal> = context
        .servers
        .iter()
        .map(|server| share_of(context, server, &release))
        .collect();
    let shares = shares?;
    checks::servers_are_connected(context, &shares)?;
    note_absent_servers(context, &mut release)?;

    let way_back = way_back(context, &[]);
    plan(
        context,
        Destination {
            release,
            shares,
            ailing: Vec::new(),
        },
        Direction::Back,
        way_back,
    )
}

pub(super) fn plan_restore(
    context: &Context<'_>,
    destination: &Destination,
) -> Result<Plan, Refusal> {
    plan(context, destination.clone(), Direction::Undo, None)
}

fn plan(
    context: &Context<'_>,
    mut destination: Destination,
    direction: Direction,
    way_back: Option<Destination>,
) -> Result<Plan, Refusal> {
    let Destination {
        release, shares, ..
    } = &mut destination;

    for (server, share) in context.servers.iter().zip(&mut *shares) {
        for service in share.services.values_mut() {
            service.image = server.pinned_image(service);
        }
    }

    let hindsight = if direction == Direction::Undo {
        Hindsight::Awaited
    } else {
        Hindsight::Unwatched
    };
    let holdings = holdings(context, hindsight, |_| true);
    let mut kept = stranded(context, shares, direction, release.number)?;
    kept.extend(
        DataGuard {
            context,
            holdings: &holdings,
            direction,
            release,
        }
        .protect(shares)?,
    );

    let mut unchanged = release.servers.clone();
    unchanged.retain(|machine, _| {
        context
            .server(machine)
            .is_none_or(|server| !gets_release(server, release, direction))
    });
    record_servers(context, release, shares);
    release.servers.extend(unchanged);

    if !kept.is_empty() {
        shares.iter_mut().for_each(|share| share.digest.clear());
    }

    let listings = BTreeMap::new();
    let rollout = Rollout {
        context,
        direction,
        destination,
        way_back,
        holdings: &holdings,
        listings: &listings,
        preparation: Vec::new(),
        source_server: None,
    };
    Ok(Plan {
        kept,
        ..rollout.plan(Supplies::default())?
    })
}

/// Returns the services that can't go back, because nothing says what they were in the release. Fails
/// unless they may stay as they are.
fn stranded(
    context: &Context<'_>,
    shares: &[Share],
    direction: Direction,
    number: ReleaseNumber,
) -> Result<Services, Refusal> {
    let mut stranded = Services::new();

    for (server, share) in context.servers.iter().zip(shares) {
        for service in share
            .left_alone
            .iter()
            .filter(|name| !share.services.contains_key(*name))
        {
            // A container whose version is known has been deployed since then.
            let mut containers = server.containers_of(service).peekable();
            let has_changed = containers.peek().is_none()
                || containers.any(|container| {
                    container.is_unlisted
                        || (container.revision.is_some() && server.version_of(container).is_some())
                });

            if context.request.consent.keep.contains(service)
                || (has_changed && direction == Direction::Undo)
            {
                stranded.insert(service.clone());
            } else if has_changed {
                return Err(Refusal::ShareLost {
                    host: server.host.to_owned(),
                    number,
                    service: service.clone(),
                });
            }
        }
    }
    Ok(stranded)
}

/// Marks the servers that are left out as behind, and the others as not.
fn note_absent_servers(context: &Context<'_>, release: &mut Release) -> Result<(), Refusal> {
    for (machine, record) in context
        .history
        .active()
        .flat_map(|active| &active.servers)
        .filter(|(machine, _)| context.is_away(machine))
    {
        if context.request.without.contains(&record.host) {
            release
                .servers
                .entry(machine.clone())
                .or_insert_with(|| ServerRecord {
                    host: record.host.clone(),
                    ..ServerRecord::default()
                });
        }
    }

    for (machine, record) in &mut release.servers {
        let is_absent = context.server(machine).is_none();
        record.is_behind = is_absent && context.request.without.contains(&record.host);

        if is_absent && !record.is_behind && !record.services.is_empty() {
            let (host, number) = (record.host.clone(), release.number);
            let name = context.request.project.name.clone();

            return Err(if context.is_away(machine) {
                Refusal::DroppedServer { name, host }
            } else {
                Refusal::OtherMachine { host, number }
            });
        }
    }
    Ok(())
}

/// Returns a server's share of a release. If it has missed or lost that, the share is put together from
/// those of the other servers.
fn share_of(
    context: &Context<'_>,
    server: &Server<'_>,
    release: &Release,
) -> Result<Share, Refusal> {
    let mut share = match server.share_of(release) {
        Some(share) => share.clone(),
        None => reconstruct(context, server, release)?,
    };

    leave_alone(server, &mut share, release.number);
    Ok(share)
}

fn reconstruct(
    context: &Context<'_>,
    server: &Server<'_>,
    release: &Release,
) -> Result<Share, Refusal> {
    let others: Vec<(&Server<'_>, &Share)> = context
        .servers
        .iter()
        .filter_map(|other| Some((other, other.share_of(release)?)))
        .collect();
    let outline = others.first().map_or_else(
        || json!({"name": context.request.project.name}),
        |(_, share)| share.outline.clone(),
    );
    let mut share = Share {
        outline,
        ..Share::default()
    };

    let lost = |service: &String| Refusal::ShareLost {
        host: server.host.to_owned(),
        number: release.number,
        service: service.clone(),
    };
    let mut names = release
        .servers
        .get(&server.machine)
        .map(|record| record.services.clone())
        .unwrap_or_default();
    if release.number == FORMER && !server.directories.is_in_store {
        // Any container of a release may have replaced one of the project that was taken over.
        let released = server
            .containers
            .iter()
            .filter(|container| container.revision.is_some());
        names.extend(released.map(|container| container.service.clone()));
    }

    for name in &names {
        let own = server
            .shares
            .range(..release.number)
            .rev()
            .find_map(|(_, share)| share.services.get(name));
        let replica = others.iter().find_map(|(other, share)| {
            share.services.get(name).filter(|service| {
                Wish::all_of(service).all(|wish| wish.group_of(other) == wish.group_of(server))
            })
        });

        // What only this server runs can't have changed while it was left out.
        let service = match (replica, own) {
            (Some(replica), Some(own)) => ServiceShare {
                name_suffix: own.name_suffix.clone(),
                ..replica.clone()
            },
            (Some(replica), None) => replica.clone(),
            (None, Some(own)) if release.is_behind_on(&server.machine) => own.clone(),
            (None, _) if context.request.consent.keep.contains(name) => {
                share.left_alone.insert(name.clone());
                continue;
            }
            (None, _) => return Err(lost(name)),
        };
        share.services.insert(name.clone(), service);
    }

    Ok(share)
}

/// Decides which services a return leaves as they are.
pub(super) fn leave_alone(server: &Server<'_>, share: &mut Share, number: ReleaseNumber) {
    // Containers without a revision were never weave's to remove. Nor are those that the release has
    // left alone without knowing their version.
    let foreign = server
        .containers
        .iter()
        .filter(|container| container.revision.is_none());
    let mut services: Services = foreign
        .map(|container| container.service.clone())
        .chain(std::mem::take(&mut share.left_alone))
        .filter(|name| !share.services.contains_key(name))
        .collect();

    // An old migration doesn't undo a new one. A service that had stopped goes back only if another
    // version runs now, or has taken it over.
    for (name, service) in &share.services {
        let is_replaced = || {
            server.containers_of(name).any(|container| {
                container.revision.is_some()
                    && container.revision != share.revision(name)
                    && (number == FORMER || !container.state.is_stopped())
            })
        };

        if service.is_job || (service.is_dormant && !is_replaced()) {
            services.insert(name.clone());
        }
    }
    share.left_alone = services;
}

/// Returns what the servers run now, as the place to return to if the rollout of `targets` fails.
pub(super) fn way_back(context: &Context<'_>, targets: &[Share]) -> Option<Destination> {
    let release = context
        .history
        .current()
        .filter(|_| !context.history.is_down)?
        .clone();
    let mut shares = Vec::new();

    for server in &context.servers {
        let mut share = context
            .current_share(server)
            .cloned()
            .unwrap_or_else(|| what_runs(context, server, &release));

        leave_alone(server, &mut share, release.number);

        // What the rollout doesn't touch needs no return.
        let untouched = targets
            .get(server.index)
            .filter(|_| context.history.pending.is_none())
            .into_iter()
            .flat_map(|target| &target.left_alone);
        share.left_alone.extend(untouched.cloned());

        shares.push(share);
    }

    Some(Destination {
        release,
        shares,
        ailing: Vec::new(),
    })
}

/// Returns the share that a server's containers make up.
fn what_runs(context: &Context<'_>, server: &Server<'_>, release: &Release) -> Share {
    let known = server.shares.values().next_back().or_else(|| {
        context
            .servers
            .iter()
            .find_map(|other| other.share_of(release))
    });
    let outline = known.map_or_else(
        || json!({"name": context.request.project.name}),
        |share| share.outline.clone(),
    );
    let mut share = Share {
        outline,
        ..Share::default()
    };

    add_what_runs(server, &mut share, server.services());
    share
}

/// Adds the versions that some services run to a share, which leaves alone those of unknown origin.
pub(super) fn add_what_runs(server: &Server<'_>, share: &mut Share, services: Services) {
    for name in services {
        match server.running_version(&name) {
            Some(version) => {
                // The share that matches the containers may be one with another number of them.
                let listed = server.containers_of(&name).filter(|container| {
                    !container.is_unlisted && container.state != ContainerState::Created
                });
                let model = version.model.with_replicas(listed.count().max(1));
                share.services.insert(
                    name,
                    ServiceShare {
                        model,
                        ..version.clone()
                    },
                );
            }
            None => {
                share.left_alone.insert(name);
            }
        }
    }
}
