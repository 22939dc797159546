//! Checks that the servers run what a rollout was for, and records that.

use super::context::Context;
use super::holdings::{Hindsight, holdings};
use super::output::Plan;
use crate::data::DataRecord;
use crate::goal::Destination;
use crate::ledger::Ending;
use crate::refusal::Refusal;
use crate::share::Share;
use crate::status::deviations;
use crate::step::Reason;

pub(super) fn plan(
    context: &Context<'_>,
    destination: &Destination,
    ending: Ending,
) -> Result<Plan, Refusal> {
    let Destination {
        release, shares, ..
    } = destination;
    if ending != Ending::Failed {
        verify(context, destination)?;
    }

    let mut ledger = context.history.next();
    let mut data = holdings(context, Hindsight::Awaited, |_| true);
    ledger.set_data(data.clone());
    data.retain(|record| ending == Ending::Failed || !is_given_up(context, shares, record));
    ledger.set_data(data);

    if ending == Ending::Succeeded {
        // A pulled image waits until each service that has its name has been deployed.
        ledger.pulled.retain(|(_, image)| {
            let mut waiting = shares.iter().flat_map(|share| {
                share
                    .left_alone
                    .iter()
                    .filter_map(|name| share.services.get(name))
            });
            waiting.any(|service| {
                service.definition().image == image.name && !service.image.is_same(image)
            })
        });
    }

    ledger.complete(release);
    ledger.end_log_entry(ending);

    // Each server cleans up only once it has the record that makes its old shares needless.
    let mut wave = context.record(&ledger);
    wave.extend(context.clean(&ledger));
    Ok(Plan {
        waves: vec![wave],
        ..Plan::default()
    })
}

fn verify(context: &Context<'_>, destination: &Destination) -> Result<(), Refusal> {
    for (server, share) in context.servers.iter().zip(&destination.shares) {
        let ailing = destination.ailing.get(server.index);
        let mut found = deviations(server, share, destination.release.number).into_iter();

        if let Some(found) = found.find(|found| {
            found.reason != Reason::Stopped
                || !ailing.is_some_and(|ailing| ailing.contains(found.service))
        }) {
            return Err(Refusal::NotArrived {
                host: server.host.to_owned(),
                service: found.service.to_owned(),
                reason: found.reason,
            });
        }
    }
    Ok(())
}

/// Returns whether a service has been allowed to go on without some data.
fn is_given_up(context: &Context<'_>, shares: &[Share], record: &DataRecord) -> bool {
    let holder = context.server(&record.machine);
    let is_removed = holder.is_some_and(|server| !shares[server.index].places(&record.service));
    let is_left_alone =
        holder.is_some_and(|server| shares[server.index].left_alone.contains(&record.service));

    let is_deployed = shares
        .iter()
        .flat_map(Share::managed)
        .any(|(name, _)| *name == record.service);
    let is_claimed = context
        .history
        .claims
        .iter()
        .any(|claim| claim.is_about(record));
    let is_mounted = holder.is_some_and(|server| {
        server
            .containers_of(&record.service)
            .flat_map(|container| server.places_of(container))
            .any(|place| place == record.place)
    });

    !context.is_away(&record.machine)
        && !is_left_alone
        && !is_claimed
        && !is_mounted
        && (is_deployed || (record.place.is_anonymous() && is_removed))
}
