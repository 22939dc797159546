//! An update loses no request: a new connection is answered or waits, and an address that a client
//! has looked up stays good.

use std::collections::BTreeMap;

use weave_release::command::CommandFailure;
use weave_release::plan::Plan;
use weave_release::step::{Addresses, Change, HoldMode, Reason, Step};

use super::{Command, Finding, Rule};
use crate::config::Restart;
use crate::simulation::Outcome;
use crate::world::World;

const RULE: Rule = Rule::NoRequestIsLost;

/// The services whose clients must not notice a command, each with the addresses that they know.
#[derive(Clone, Debug, Default)]
pub(super) struct Clients(BTreeMap<String, Addresses>);

impl Clients {
    pub fn of(world: &World, command: &Command, plan: &Plan) -> Self {
        let mut known = BTreeMap::<String, Addresses>::new();
        let present = world
            .containers()
            .filter(|(server, _)| command.members.contains(server));

        for (_, own) in present.clone().filter(|(_, own)| own.serves(world.now)) {
            let addresses = known.entry(own.service.clone()).or_default();
            addresses.extend(&own.addresses);
        }

        let shares = plan.destination.iter().flat_map(|own| &own.shares);
        let versions = shares.flat_map(|share| &share.services);
        let actions = plan.preparation.iter().chain(&plan.waves).flatten();
        known.retain(|name, addresses| {
            let mut own = versions.clone().filter(|(own, _)| *own == name).peekable();
            let stays = own.peek().is_some() && own.all(|(_, version)| !version.is_job);

            // Its port, or the disk space that it may take, is needed at once.
            let is_displaced = actions.clone().any(|action| {
                matches!(action.reason, Reason::Displaced(_) | Reason::DiskFull)
                    && matches!(&action.step, Step::Stop(services) if services.contains(name))
            });
            // Nothing is promised for a service that is already in trouble somewhere.
            let is_sound = present.clone().all(|(_, own)| {
                own.service != *name || (own.serves(world.now) && own.config.restart != Restart::No)
            });
            let is_managed = plan.summaries.iter().any(|summary| {
                (summary.services.get(name)).is_some_and(|own| own.change != Change::Remove)
            });
            !addresses.is_empty() && stays && is_sound && is_managed && !is_displaced
        });

        let keeps_networks = plan.summaries.iter().all(|own| !own.replaces_networks);
        Self(known.into_iter().filter(|_| keeps_networks).collect())
    }

    /// Checks that each service answers, or lets its clients wait.
    pub fn check_moment(&self, world: &World, command: &Command) -> Finding {
        // A service may ask to be left as it is after a failure. And the return also undoes what an
        // earlier command has left incomplete.
        let is_returning =
            command.return_after == Some(command.troubles.len()) && command.promises.was_settled;
        if command.incident.is_some() || !(command.troubles.is_empty() || is_returning) {
            return Ok(());
        }

        for (name, addresses) in &self.0 {
            let mut servers = world.servers.iter();
            let is_reachable = servers.any(|server| match server.hold_of(name, world.now) {
                Some(HoldMode::Wait) => {
                    let vacant = server.vacant.iter().map(|(_, kept)| kept);
                    let own = server.containers_of(name).map(|own| &own.addresses);
                    vacant.chain(own).any(|kept| !kept.is_disjoint(addresses))
                }
                Some(HoldMode::Refuse) => false,
                None => server.containers_of(name).any(|own| own.is_well(world.now)),
            });

            RULE.demand(is_reachable, || format!("{name} refuses its clients"))?;
        }
        Ok(())
    }

    /// Checks that each address still leads to its service, and that no connection waits any more.
    pub fn check_end(&self, world: &World, command: &Command, outcome: &Outcome) -> Finding {
        let has_arrived = match outcome {
            Ok(_) => true,
            Err(CommandFailure::Undone { kept, .. }) => {
                kept.is_empty() && command.promises.was_settled
            }
            Err(_) => false,
        };
        if command.incident.is_some() || !has_arrived {
            return Ok(());
        }

        for (name, addresses) in &self.0 {
            let replicas = world.containers().filter(|(_, own)| own.service == *name);
            if replicas.clone().all(|(_, own)| !own.is_up(world.now)) {
                continue;
            }

            let answering = replicas.filter(|(server, own)| {
                own.is_up(world.now) && world.servers[*server].hold_of(name, world.now).is_none()
            });
            let good: Addresses = answering
                .flat_map(|(_, own)| own.addresses.clone())
                .collect();
            RULE.demand(addresses.is_subset(&good), || {
                format!("{name} has lost {:?}", addresses - &good)
            })?;
        }
        Ok(())
    }
}
