//! Plans `down`.

use std::collections::{BTreeMap, BTreeSet};

use super::checks;
use super::context::{Context, Server};
use super::holdings::{Hindsight, holdings};
use super::output::{Plan, ServerSummary, ServiceSummary};
use crate::container::WritableMount;
use crate::data::{DataPlace, DataRecord, Presence};
use crate::goal::Removal;
use crate::ledger::{Ending, Ledger, LogEntry, Verb};
use crate::refusal::Refusal;
use crate::step::{Action, Change, Reason, Step, Wave};
use crate::text::{join, quoted};

pub(super) fn plan(context: &Context<'_>, removal: &Removal) -> Result<Plan, Refusal> {
    checks::is_own_project(context)?;
    checks::no_server_is_dropped(context)?;

    let mut plan = Plan::default();
    let (mut stopping, mut erasing) = (Wave::new(), Wave::new());
    let mut erased = Vec::new();

    for server in &context.servers {
        let action = |step| Action::new(server.index, step, Reason::Requested);
        let mut services = server.services();
        services.retain(|name| concerns(removal, name));

        let summary = ServiceSummary {
            change: Change::Remove,
            reason: Reason::Requested,
        };
        let summaries: BTreeMap<_, _> = services
            .iter()
            .map(|name| (name.clone(), summary.clone()))
            .collect();
        plan.summaries.push(ServerSummary {
            services: summaries,
            ..ServerSummary::default()
        });

        if !services.is_empty() {
            services.retain(|_| !removal.services.is_empty());
            stopping.push(action(Step::Down {
                services,
                options: removal.options.clone(),
            }));
        }

        let volumes = if removal.has_volumes {
            own_volumes(context, server, removal)
        } else {
            plan.notes.extend(unnamed_volumes(server, removal).map(|(service, name, target)| {
                format!("NOTE: {service} on {} lets go of its unnamed volume at {}, and will start without it. The data stays in the volume {name}.", server.host, quoted(target))
            }));
            BTreeSet::new()
        };
        if !volumes.is_empty() {
            plan.notes.insert(format!(
                "{}: delete the volumes {}",
                server.host,
                join(&volumes, ", ")
            ));
            erasing.push(action(Step::RemoveVolumes(volumes.clone())));
        }
        if removal.has_volumes && removal.services.is_empty() {
            erasing.push(action(Step::Forget));
        }
        erased.push(volumes);
    }

    // The record comes first: containers that are gone can't tell which image has run on their data.
    if context.history.sequence > 0 {
        let ledger = ledger_after(context, removal, &erased);
        let mut before = context.history.next();
        before.set_data(holdings(context, Hindsight::Unwatched, |_| true));
        before.claims.clear();

        plan.preparation = vec![
            context.on_all(|_| Step::FreeReserve),
            context.record(&before),
        ];
        plan.waves = vec![
            stopping,
            erasing,
            context.record(&Ledger {
                sequence: before.sequence + 1,
                ..ledger
            }),
        ];
    } else {
        plan.waves = vec![stopping, erasing];
    }

    plan.notes.extend(context.notes.take());
    Ok(plan)
}

fn concerns(removal: &Removal, service: &str) -> bool {
    removal.services.is_empty() || removal.services.contains(service)
}

/// Returns the volumes that are the project's own, and that only the services to be removed use.
fn own_volumes(context: &Context<'_>, server: &Server<'_>, removal: &Removal) -> BTreeSet<String> {
    let shares = server.shares.values().flat_map(|share| &share.services);
    let mut users: Vec<(&String, &String)> = Vec::new();
    let mut external = BTreeMap::new();

    for (name, service) in shares {
        for volume in service.model.volumes().values() {
            users.push((&volume.name, name));
            external.insert(&volume.name, volume.external);
        }
    }
    for record in context
        .history
        .data
        .iter()
        .filter(|record| record.machine == server.machine)
    {
        if let DataPlace::Volume(volume) = &record.place {
            users.push((volume, &record.service));
        }
    }
    external.extend(
        removal
            .declared_volumes
            .iter()
            .map(|(name, is_external)| (name, *is_external)),
    );

    for container in &server.containers {
        for mount in &container.mounts {
            if let WritableMount::Volume(volume) = mount {
                users.push((volume, &container.service));
            }
        }
    }

    // Another project of the same name may have left volumes with the same label.
    let named = server.volumes().filter(|volume| {
        let mut own = users.iter().filter(|(used, _)| used == volume).peekable();
        let is_known = own.peek().is_some()
            || (removal.services.is_empty() && removal.declared_volumes.contains_key(*volume));

        let (leaving, staying): (Vec<_>, Vec<_>) =
            own.partition(|(_, service)| concerns(removal, service));
        if let Some((_, user)) = staying.first().filter(|_| !leaving.is_empty()) {
            context.note(format!(
                "NOTE: The volume {volume} stays on {}, because {user} uses it too.",
                server.host
            ));
        }

        is_known && external.get(volume) != Some(&true) && staying.is_empty()
    });
    named
        .chain(unnamed_volumes(server, removal).map(|(_, name, _)| name))
        .cloned()
        .collect()
}

/// Returns the service, the name and the path of each anonymous volume of the containers to be removed.
fn unnamed_volumes<'a>(
    server: &'a Server<'_>,
    removal: &'a Removal,
) -> impl Iterator<Item = (&'a String, &'a String, &'a String)> {
    let containers = server
        .containers
        .iter()
        .filter(|container| concerns(removal, &container.service));

    containers.flat_map(|container| {
        container.mounts.iter().filter_map(|mount| match mount {
            WritableMount::Anonymous { name, target } => Some((&container.service, name, target)),
            _ => None,
        })
    })
}

fn ledger_after(context: &Context<'_>, removal: &Removal, erased: &[BTreeSet<String>]) -> Ledger {
    let mut ledger = context.history.next();
    let is_complete = context
        .history
        .active()
        .flat_map(|release| release.servers.keys())
        .all(|machine| !context.is_away(machine) || context.request.without.is_empty());

    // What the user has removed on purpose is not missed.
    let is_removed = |record: &DataRecord| match (&record.place, context.server(&record.machine)) {
        (DataPlace::Path(_), _) => false,
        (_, None) => {
            removal.has_volumes
                && concerns(removal, &record.service)
                && !context.is_away(&record.machine)
        }
        (DataPlace::Anonymous(_), Some(_)) => concerns(removal, &record.service),
        (DataPlace::Volume(name), Some(server)) => {
            erased[server.index].contains(name)
                || (removal.has_volumes
                    && concerns(removal, &record.service)
                    && server.presence(&record.service, &record.place) == Presence::Missing)
        }
    };
    ledger.set_data(holdings(context, Hindsight::Unwatched, |_| true));
    ledger.data.retain(|record| !is_removed(record));
    ledger.retired.retain(|record| !is_removed(record));
    ledger.claims.clear();

    if removal.services.is_empty() {
        let number = ledger.latest().map_or(0, |release| release.number);
        ledger.add_to_log(LogEntry {
            number,
            time: context.request.now,
            user: context.request.user.clone(),
            commit: None,
            verb: Verb::Down,
            ending: Ending::Succeeded,
        });

        // As long as a server that was left out may run the project, it is not down.
        ledger.is_down = is_complete;
        if is_complete {
            ledger.abandon();
        }
        if is_complete && removal.has_volumes {
            ledger.releases.clear();
            ledger.pulled.clear();
        }
    }
    ledger
}
