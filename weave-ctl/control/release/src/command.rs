//! Takes a command from its goal to its end: observes, plans, applies, and goes back after a failure.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::future::join_all;

use crate::Services;
use crate::goal::{Destination, Goal, Request};
use crate::image::Image;
use crate::ledger::{Ending, Ledger, ReleaseNumber};
use crate::model::FailureAction;
use crate::plan::{Halt, Plan, plan};
use crate::refusal::Refusal;
use crate::snapshot::{Findings, Query, Snapshot, Survey};
use crate::step::{Action, Step, Wave};

/// Images that a step has pulled or built, by name; `None` if the registry had none.
pub type MadeImages = BTreeMap<String, Option<Image>>;

/// The servers of a project, by the indexes of their snapshots.
pub trait Servers {
    fn survey(&self, server: usize) -> impl Future<Output = Result<Survey, Fault>>;
    fn inspect(
        &self,
        server: usize,
        query: &Query,
    ) -> impl Future<Output = Result<Findings, Fault>>;
    fn apply(&self, action: &Action) -> impl Future<Output = Result<MadeImages, Fault>>;
    /// Tells the user how the command is getting on.
    fn announce(&self, event: Event<'_>);
}

/// A server has not done what it was asked to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Fault {
    /// `None` if the text names the server.
    pub server: Option<usize>,
    pub text: String,
    /// Whether the connection is gone, so that the step may or may not have taken effect.
    pub is_lost: bool,
}

#[derive(Clone, Copy, Debug)]
pub enum Event<'a> {
    /// Nothing stands in the way of this plan.
    Planned(&'a Plan),
    /// From here on, an interruption leaves the command incomplete.
    Begun,
    /// These faults have ended the rollout, and the servers return to this release.
    Returning(&'a [Fault], ReleaseNumber),
    /// The servers run what they should, but some could not record that, or clean up.
    Untidy(&'a [Fault]),
}

#[derive(Clone, Debug)]
pub enum CommandFailure {
    Refused(Refusal),
    /// No container has changed.
    Unchanged(Vec<Fault>),
    /// A server was lost, or a step of `down` has failed.
    Incomplete(Vec<Fault>),
    /// The servers stay as they are: there is nothing to return to, or a service asks for that.
    Stuck(Vec<Fault>),
    /// The release is in place, but services that were allowed to fail have done so.
    Ailing(Vec<Fault>, ReleaseNumber),
    /// The servers have returned to this release, except for the `kept` services.
    Undone {
        number: ReleaseNumber,
        kept: Services,
    },
    /// The return to this release has failed too.
    NotUndone(Vec<Fault>, ReleaseNumber),
}

/// Returns what a command would do, and changes nothing.
///
/// # Errors
/// If the command would be refused, or a server doesn't answer.
pub async fn preview(
    servers: &impl Servers,
    request: &Request,
    goal: &Goal,
    snapshots: &mut [Snapshot],
) -> Result<Plan, CommandFailure> {
    Command {
        servers,
        request,
        snapshots,
        recorded: Ledger::default(),
    }
    .plan(goal)
    .await
}

/// Carries out a command, and returns its plan. The snapshots follow what happens.
///
/// # Errors
/// Unless each server ends up with exactly what the goal asks for.
pub async fn carry_out(
    servers: &impl Servers,
    request: &Request,
    goal: &Goal,
    snapshots: &mut [Snapshot],
) -> Result<Plan, CommandFailure> {
    let mut command = Command {
        servers,
        request,
        snapshots,
        recorded: Ledger::default(),
    };

    let plan = command.plan_with_images(goal).await?;
    servers.announce(Event::Planned(&plan));
    command.prepare(&plan).await?;

    servers.announce(Event::Begun);
    command.roll_out(&plan).await?;
    Ok(plan)
}

struct Command<'a, S> {
    servers: &'a S,
    request: &'a Request,
    snapshots: &'a mut [Snapshot],
    /// What the command has last had the servers record. It goes on from there, even if they lose it.
    recorded: Ledger,
}

/// The faults of some waves.
#[derive(Default)]
struct Faults {
    all: Vec<Fault>,
    /// What the faults that have ended the waves ask for.
    ending: Option<FailureAction>,
}

impl Faults {
    fn is_lost(&self) -> bool {
        self.all.iter().any(|fault| fault.is_lost)
    }
}

impl<S: Servers> Command<'_, S> {
    /// Plans, and answers the planner's questions until it has no more.
    async fn plan(&mut self, goal: &Goal) -> Result<Plan, CommandFailure> {
        let history = Ledger::merge([&self.recorded, &Snapshot::history(self.snapshots)]);

        loop {
            let queries = match plan(self.request, goal, &history, self.snapshots) {
                Ok(plan) => return Ok(plan),
                Err(Halt::Refuse(refusal)) => return Err(CommandFailure::Refused(*refusal)),
                Err(Halt::Ask(queries)) => queries,
            };

            let answers = queries
                .iter()
                .map(|(server, query)| self.servers.inspect(*server, query));
            let answers =
                all_or_faults(join_all(answers).await).map_err(CommandFailure::Unchanged)?;
            for (server, findings) in queries.keys().zip(answers) {
                self.snapshots[*server].findings.extend(findings);
            }
        }
    }

    async fn observe(&mut self) -> Result<(), CommandFailure> {
        let surveys =
            join_all((0..self.snapshots.len()).map(|server| self.servers.survey(server))).await;
        let surveys = all_or_faults(surveys).map_err(CommandFailure::Unchanged)?;

        for (snapshot, survey) in self.snapshots.iter_mut().zip(surveys) {
            (snapshot.survey, snapshot.findings) = (survey, Findings::default());
        }
        Ok(())
    }

    /// Plans until the servers have all images. What a pull or a build yields can change the plan.
    async fn plan_with_images(&mut self, goal: &Goal) -> Result<Plan, CommandFailure> {
        let mut plan = self.plan(goal).await?;
        let mut done = Wave::new();

        while !plan.supplies.is_empty() {
            match self.supply(goal, &plan.supplies, &mut done).await {
                Ok(next) => plan = next,
                Err(failure) => {
                    self.apply([&plan.clean_up]).await;
                    return Err(failure);
                }
            }
        }
        Ok(plan)
    }

    async fn supply(
        &mut self,
        goal: &Goal,
        supplies: &Wave,
        done: &mut Wave,
    ) -> Result<Plan, CommandFailure> {
        if supplies.iter().all(|action| done.contains(action)) {
            let text = "An image was removed as soon as it had arrived. Is a prune running there?"
                .to_owned();
            let faults = supplies.iter().take(1).map(|action| Fault {
                server: Some(action.server),
                text: text.clone(),
                is_lost: false,
            });
            return Err(CommandFailure::Unchanged(faults.collect()));
        }
        done.extend_from_slice(supplies);

        let faults = self.apply([supplies]).await;
        if faults.ending.is_some() {
            return Err(CommandFailure::Unchanged(faults.all));
        }

        self.observe().await?;
        self.plan(goal).await
    }

    async fn prepare(&mut self, plan: &Plan) -> Result<(), CommandFailure> {
        let faults = self.apply(&plan.preparation).await;
        if faults.ending.is_none() {
            return Ok(());
        }

        let mut actions = plan.preparation.iter().flatten();
        if actions.any(|action| matches!(action.step, Step::Stop(_))) {
            return Err(CommandFailure::Incomplete(faults.all));
        }

        // Whatever fails here only leaves files too many, or the record of an interrupted release.
        self.apply([&plan.clean_up]).await;
        self.apply([&plan.retreat]).await;
        Err(CommandFailure::Unchanged(faults.all))
    }

    async fn roll_out(&mut self, plan: &Plan) -> Result<(), CommandFailure> {
        let mut faults = self.apply(&plan.waves).await;
        let Some(destination) = plan.destination.as_ref().filter(|_| !faults.is_lost()) else {
            return if faults.all.is_empty() {
                Ok(())
            } else {
                Err(CommandFailure::Incomplete(faults.all))
            };
        };

        if faults.ending.is_none() {
            let ending = if faults.all.is_empty() {
                Ending::Succeeded
            } else {
                Ending::Failed
            };

            match self.conclude(destination, ending).await {
                Ok(()) if faults.all.is_empty() => return Ok(()),
                Ok(()) => {
                    return Err(CommandFailure::Ailing(
                        faults.all,
                        destination.release.number,
                    ));
                }
                Err(found) => faults.all.extend(found),
            }
        }

        match &plan.way_back {
            _ if faults.is_lost() => Err(CommandFailure::Incomplete(faults.all)),
            Some(way_back) if faults.ending != Some(FailureAction::Pause) => {
                let number = way_back.release.number;
                self.servers.announce(Event::Returning(&faults.all, number));

                let restored = self.restore(&plan.settling, way_back).await;
                Err(restored.map_or_else(
                    |faults| CommandFailure::NotUndone(faults, number),
                    |kept| CommandFailure::Undone { number, kept },
                ))
            }
            _ => {
                self.apply([&plan.surrender]).await;
                Err(CommandFailure::Stuck(faults.all))
            }
        }
    }

    /// Returns the services that were kept as they are, for the sake of their data.
    async fn restore(
        &mut self,
        settling: &Wave,
        way_back: &Destination,
    ) -> Result<Services, Vec<Fault>> {
        // A database may still be converting its data. How that ends decides whether it goes back.
        self.apply([settling]).await;

        self.observe().await.map_err(faults_of)?;
        let plan = self
            .plan_with_images(&Goal::Restore(way_back.clone()))
            .await
            .map_err(faults_of)?;

        let faults = self.apply(plan.preparation.iter().chain(&plan.waves)).await;
        if !faults.all.is_empty() {
            return Err(faults.all);
        }

        if let Some(destination) = &plan.destination {
            self.conclude(destination, Ending::Undone).await?;
        }
        Ok(plan.kept)
    }

    /// Checks that the servers have arrived, and records that.
    async fn conclude(
        &mut self,
        destination: &Destination,
        ending: Ending,
    ) -> Result<(), Vec<Fault>> {
        self.observe().await.map_err(faults_of)?;
        let plan = self
            .plan(&Goal::Conclude(destination.clone(), ending))
            .await
            .map_err(faults_of)?;

        // If this counted as a failure, a rollback that is repeated could go back twice.
        let faults = self.apply(&plan.waves).await;
        if !faults.all.is_empty() {
            self.servers.announce(Event::Untidy(&faults.all));
        }
        Ok(())
    }

    /// Applies one wave after the other, until a fault ends that. Each server finishes its part of a
    /// wave even if another fails.
    async fn apply<'w>(&mut self, waves: impl IntoIterator<Item = &'w Wave>) -> Faults {
        let mut faults = Faults::default();

        for wave in waves {
            let servers: BTreeSet<usize> = wave.iter().map(|action| action.server).collect();
            let lanes = servers.iter().map(|server| {
                apply_in_order(
                    self.servers,
                    wave.iter().filter(|action| action.server == *server),
                )
            });

            for (server, (made, own)) in servers.iter().zip(join_all(lanes).await) {
                self.snapshots[*server].made.extend(made);
                faults.all.extend(own.all);
                faults.ending = faults.ending.into_iter().chain(own.ending).min();
            }
            if faults.ending.is_some() {
                break;
            }

            if let Some(Step::Record(ledger)) = wave.first().map(|action| &action.step) {
                self.recorded.clone_from(ledger);
            }
        }

        faults
    }
}

async fn apply_in_order(
    servers: &impl Servers,
    actions: impl Iterator<Item = &Action>,
) -> (MadeImages, Faults) {
    let mut made = MadeImages::new();
    let mut faults = Faults::default();

    for action in actions {
        match servers.apply(action).await {
            Ok(images) => made.extend(images),
            Err(fault) => {
                let goes_on = action.on_failure == FailureAction::Continue && !fault.is_lost;
                faults.all.push(fault);

                if !goes_on {
                    faults.ending = Some(action.on_failure);
                    break;
                }
            }
        }
    }

    (made, faults)
}

fn all_or_faults<T>(results: Vec<Result<T, Fault>>) -> Result<Vec<T>, Vec<Fault>> {
    let faults: Vec<Fault> = results
        .iter()
        .filter_map(|result| result.as_ref().err().cloned())
        .collect();

    if faults.is_empty() {
        Ok(results.into_iter().flatten().collect())
    } else {
        Err(faults)
    }
}

/// Returns the faults that have kept a plan from being made, in the middle of a command.
fn faults_of(failure: CommandFailure) -> Vec<Fault> {
    match failure {
        CommandFailure::Refused(refusal) => vec![Fault {
            server: None,
            text: refusal.to_string(),
            is_lost: false,
        }],
        CommandFailure::Unchanged(faults)
        | CommandFailure::Incomplete(faults)
        | CommandFailure::Stuck(faults)
        | CommandFailure::Ailing(faults, _)
        | CommandFailure::NotUndone(faults, _) => faults,
        CommandFailure::Undone { .. } => Vec::new(),
    }
}
