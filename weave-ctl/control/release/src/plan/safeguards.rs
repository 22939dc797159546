//! Adds to a rollout what makes it safe to interrupt: its records, and its way back.

use std::path::PathBuf;

use super::changes::ServiceChange;
use super::context::Context;
use super::data::Direction;
use super::holdings::{self, Hindsight};
use super::output::Plan;
use super::rollout::{Changes, Rollout, gets_release};
use crate::data::DataRecord;
use crate::goal::Destination;
use crate::health::is_steady;
use crate::ledger::{Ending, Ledger, LogEntry, Verb};
use crate::model::FailureAction;
use crate::step::{Action, Change, Reason, Step, Wave};

impl Rollout<'_> {
    /// Returns the ledger that says what is about to happen.
    fn begun_ledger(&self, changes: &[Changes<'_>]) -> Ledger {
        let Context {
            history, request, ..
        } = self.context;
        let release = &self.destination.release;

        let mut ledger = history.next();
        ledger.begin(release);
        ledger.claims = holdings::claims(self.context, &self.destination.shares, self.holdings);

        // A claim that this release repeats stays a claim until its container is seen to be ready. If that
        // container is replaced, it has to be judged now.
        let is_open = |claim: &DataRecord| {
            let is_decided = self.context.server(&claim.machine).is_some_and(|server| {
                let change = changes[server.index].get(&claim.service);
                server.containers_of(&claim.service).any(is_steady)
                    || change.is_some_and(|own| own.change == Change::Update)
            });
            !is_decided
                && ledger.claims.iter().any(|new| {
                    new.is_about(claim)
                        && new
                            .image
                            .as_ref()
                            .zip(claim.image.as_ref())
                            .is_some_and(|(new, old)| new.is_same(old))
                })
        };
        let data = match self.direction {
            Direction::Undo => self.holdings.to_vec(),
            _ => holdings::holdings(self.context, Hindsight::Unwatched, |claim| !is_open(claim)),
        };
        ledger.set_data(data);

        // Until a service has stopped on a server that it leaves, a command without that server must know of it.
        let is_leaving = |claim: &&DataRecord| {
            self.context.server(&claim.machine).is_some_and(|server| {
                server.runs(&claim.service)
                    && !self.destination.shares[server.index].places(&claim.service)
            }) && !ledger.data.iter().any(|record| record.is_about(claim))
        };
        let leaving = Vec::from_iter(history.claims.iter().filter(is_leaving).cloned());
        ledger.claims.extend(leaving);

        let restarted = changes
            .iter()
            .flatten()
            .filter(|(_, own)| own.change == Change::Restart);
        ledger.owed_restarts = restarted.map(|(name, _)| (*name).clone()).collect();

        let verb = match self.direction {
            Direction::Forward => Verb::Up,
            Direction::Back => Verb::Rollback,
            Direction::Undo => {
                ledger.end_log_entry(Ending::Failed);
                return ledger;
            }
        };
        let (number, commit) = (release.number, release.commit.clone());
        ledger.add_to_log(LogEntry {
            number,
            time: request.now,
            user: request.user.clone(),
            commit,
            verb,
            ending: Ending::Incomplete,
        });
        ledger
    }

    /// Adds the steps that come before the first change of a container, and those that withdraw them.
    pub(super) fn add_records(&self, plan: &mut Plan, changes: &[Changes<'_>]) {
        let context = self.context;
        let Destination {
            release, shares, ..
        } = &self.destination;
        let (mut staging, mut saving) = (self.preparation.clone(), Wave::new());

        for ((server, share), changes) in context.servers.iter().zip(shares).zip(changes) {
            // Files may be written for a service whose containers stay.
            let own_actions = plan
                .waves
                .iter()
                .flatten()
                .filter(|action| action.server == server.index);
            let written: Vec<&PathBuf> = own_actions
                .filter_map(|action| match &action.step {
                    Step::WriteFiles(update) if update.has_new_content() => Some(&update.root),
                    _ => None,
                })
                .collect();
            let changing = changes.iter().filter(|(_, own)| {
                own.change != Change::Keep
                    || own.service.files.keys().any(|root| written.contains(&root))
            });
            let action = |step| Action::new(server.index, step, Reason::Bookkeeping);

            if self.direction.stops_first_on(server) {
                let mut writers = server.services();
                writers.retain(|name| {
                    server.runs(name)
                        && changes
                            .get(name)
                            .map_or(!share.places(name), |own| own.change == Change::Update)
                });
                staging.extend(
                    (!writers.is_empty())
                        .then(|| Action::new(server.index, Step::Stop(writers), Reason::DiskFull)),
                );
            }
            if self.direction != Direction::Forward {
                staging.push(action(Step::FreeReserve));
            }
            staging.push(action(Step::Stage {
                share: share.clone(),
                services: changing.map(|(name, _)| (*name).clone()).collect(),
            }));
            if gets_release(server, release, self.direction) {
                saving.push(action(Step::SaveShare {
                    number: release.number,
                    share: share.clone(),
                }));
            }
        }

        let mut ledger = self.begun_ledger(changes);
        plan.preparation = vec![staging, saving, context.record(&ledger)];
        plan.retreat = context.record(&Ledger {
            last_number: ledger.last_number,
            data: ledger.data.clone(),
            retired: ledger.retired.clone(),
            ..context.history.next().next()
        });

        ledger.end_log_entry(Ending::Failed);
        plan.surrender = context.record(&ledger.next());
        plan.destination = Some(self.destination.clone());
    }

    pub(super) fn add_way_back(&self, plan: &mut Plan, changes: &[Changes<'_>]) {
        if self.direction == Direction::Undo {
            return persist(plan.preparation.iter_mut().chain(&mut plan.waves).flatten());
        }
        let Some(way_back) = &self.way_back else {
            return;
        };

        let mut shares = way_back.shares.iter().zip(&self.destination.shares);
        let is_repair = way_back.release.number == self.destination.release.number
            && shares.all(|(one, other)| one.is_equivalent(other));
        if is_repair {
            // Going back would be the same again. A failure is only reported, unless it has been pending before.
            if self.context.history.pending.is_none() {
                persist(plan.waves.iter_mut().flatten());
            }
            return;
        }

        for (server, changes) in self.context.servers.iter().zip(changes) {
            let has_data = |own: &ServiceChange<'_>| {
                !holdings::Mounts::of(server, own.service).local.is_empty()
                    && !own.service.definition().ignores_volumes()
                    && !own.is_ailing
            };

            for (name, own) in changes
                .iter()
                .filter(|(_, own)| own.change != Change::Keep && has_data(own))
            {
                let step = Step::Await([((*name).clone(), own.expectation.clone())].into());
                plan.settling.push(
                    Action::new(server.index, step, Reason::Bookkeeping)
                        .with(FailureAction::Continue),
                );
            }
        }

        let ailing = changes.iter().map(|changes| {
            changes
                .iter()
                .filter(|(_, own)| own.is_ailing)
                .map(|(name, _)| (*name).clone())
                .collect()
        });
        plan.way_back = Some(Destination {
            ailing: ailing.collect(),
            ..way_back.clone()
        });
    }
}

/// Lets a command go on after a service has failed, so that as much as possible runs.
fn persist<'a>(actions: impl Iterator<Item = &'a mut Action>) {
    let mut is_switching = false;

    for action in actions {
        // The old containers of a switch-over must not go if the new ones have failed.
        match action.step {
            Step::StartBeside { .. } => is_switching = true,
            Step::Remove(_) => is_switching = false,
            _ => {}
        }

        let is_for_service = matches!(
            action.step,
            Step::Start { .. } | Step::Await(_) | Step::WriteFiles(_) | Step::Stage { .. }
        );
        if is_for_service && !is_switching {
            action.on_failure = FailureAction::Continue;
        }
    }
}
