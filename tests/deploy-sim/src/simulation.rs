//! Runs commands against the modelled servers.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::pin::pin;
use std::task::{Context, Poll, Waker};

use rand::SeedableRng as _;
use rand::rngs::Xoshiro256PlusPlus;
use weave_release::command::{CommandFailure, carry_out, preview};
use weave_release::goal::{Goal, ProjectIdentity, Removal, Request};
use weave_release::ledger::Ledger;
use weave_release::origin::Origin;
use weave_release::refusal::Refusal;
use weave_release::snapshot::{Snapshot, Survey};
use weave_release::tree::ContentHash;

use crate::agent::{Agents, Session};
use crate::config::{NEIGHBOURS_VOLUME, Storage, volume_name};
use crate::incident::Incident;
use crate::invocation::{Directory, Invocation, Verb};
use crate::oracle::{Oracle, Rule};
use crate::project::{NAME, Project};
use crate::report::{Coverage, Trace};
use crate::server::{Reach, Server, host_name};
use crate::world::World;

/// Seconds since 1970 at which each run starts.
const EPOCH: i64 = 1_800_000_000;
/// Seconds between two commands.
const PAUSE: u64 = 60;
/// Number of refusals in a row that a user may have to answer.
const MAX_REFUSALS: usize = 12;

pub type Outcome = Result<(), CommandFailure>;

/// An incident that strikes in the middle of a command.
#[derive(Clone, Debug)]
pub struct Hazard {
    /// Number of moments that pass first. There is one before and after each step, and some have more.
    pub delay: usize,
    pub server: usize,
    pub incident: Incident,
}

#[derive(Clone, Debug)]
pub struct Simulation {
    pub world: World,
    pub project: Project,
    pub oracle: Oracle,
    pub trace: Trace,
    pub coverage: Coverage,
    pub(crate) random: Xoshiro256PlusPlus,
    /// Seconds by which the deploying machine's clock is ahead.
    pub(crate) skew: i64,
}

impl Simulation {
    /// Returns empty servers, of which the last has another image store than the others.
    #[must_use]
    pub fn new(seed: u64, servers: usize, project: Project, trace: Trace) -> Self {
        let mut world = World::default();
        world.servers = (1..=servers)
            .map(|number| Server::new(if number == servers { "index" } else { "config" }))
            .collect();

        Self {
            world,
            project,
            oracle: Oracle::default(),
            trace,
            coverage: Coverage::default(),
            random: Xoshiro256PlusPlus::seed_from_u64(seed),
            skew: 0,
        }
    }

    /// Has plain Compose start the whole project on the first server.
    pub fn start_with_plain_compose(&mut self) {
        self.trace.add(|| "$ docker compose up".to_owned());
        self.world.start_with_plain_compose(&self.project);
        self.world.effects.clear();

        self.oracle.note_plain_compose(&self.world);
        self.wait();
    }

    /// Shows the oracles what has happened.
    pub(crate) fn watch(&mut self) {
        let effects = std::mem::take(&mut self.world.effects);

        self.oracle.watch(&self.world, &self.project, effects);
        if self.oracle.violation().is_some() {
            self.trace.close();
        }
    }

    /// Lets time pass.
    pub fn wait(&mut self) {
        self.world.now += PAUSE;
        self.watch();
    }

    /// Runs a command once, and has the oracles judge it.
    ///
    /// # Errors
    /// If the command fails, which need not break a rule.
    pub fn execute(&mut self, invocation: &Invocation, hazard: Option<Hazard>) -> Outcome {
        self.trace.add(|| format!("$ {invocation}"));
        let members: Vec<usize> = (0..self.world.servers.len())
            .filter(|index| {
                self.world.servers[*index].answers() && !invocation.without.contains(index)
            })
            .collect();
        self.oracle
            .begin(&self.world, &self.project, invocation, &members);

        let mut snapshots: Vec<Snapshot> = members
            .iter()
            .map(|index| self.snapshot(*index, invocation.directory))
            .collect();
        let history = Snapshot::history(&snapshots);
        let (request, goal) = (self.request(invocation), self.goal(invocation, &history));

        let listings = match &goal {
            Goal::Deploy(sources) => sources.listings.clone(),
            _ => [].into(),
        };
        let agents = Agents(RefCell::new(Session {
            simulation: self,
            members,
            directory: invocation.directory,
            listings,
            hazard,
            lost: BTreeSet::new(),
            requests: 0,
        }));
        let outcome = if invocation.is_dry_run {
            complete(preview(&agents, &request, &goal, &mut snapshots))
        } else {
            complete(carry_out(&agents, &request, &goal, &mut snapshots))
        }
        .map(drop);

        self.trace.add(|| format!("  -> {outcome:?}"));
        self.count(invocation, &outcome);
        self.oracle.end(&self.world, &self.project, &outcome);
        for server in &mut self.world.servers {
            server.holds.clear();
        }
        self.watch();
        outcome
    }

    /// Runs a command, and takes the way out of each refusal that has one.
    ///
    /// # Errors
    /// If the last attempt fails.
    pub fn insist(&mut self, invocation: &mut Invocation, hazard: Option<&Hazard>) -> Outcome {
        for _ in 0..MAX_REFUSALS {
            match self.execute(invocation, hazard.cloned()) {
                Err(CommandFailure::Refused(refusal)) if self.answer(&refusal, invocation) => {}
                outcome => return outcome,
            }
        }

        let text = "the ways out of its refusals lead to ever more of them".to_owned();
        self.oracle.fail(Rule::WayBack, text);
        Ok(())
    }

    /// Does what a refusal advises. Returns whether that allows another attempt.
    pub(crate) fn answer(&mut self, refusal: &Refusal, invocation: &mut Invocation) -> bool {
        let keeps = self.chance(50);
        let before = invocation.arguments();
        let consent = &mut invocation.consent;
        let index_of =
            |host: &str| (0..self.world.servers.len()).find(|own| host_name(*own) == host);

        match refusal {
            Refusal::LostSettings { names, .. } => consent.unset.extend(names.clone()),
            Refusal::Behind { .. } => consent.allows_behind = true,
            Refusal::Downgrade(services) if keeps => consent.keep.extend(services.clone()),
            Refusal::Downgrade(services) => consent.downgrade.extend(services.clone()),
            Refusal::Conflict { service, .. } if !keeps => {
                consent.overwrite.insert(service.clone());
            }
            Refusal::Conflict { service, .. }
            | Refusal::UntrackedBesideData { service, .. }
            | Refusal::ShareLost { service, .. }
            | Refusal::ImageRemoved { service, .. }
                if !consent.keep.contains(service) =>
            {
                consent.keep.insert(service.clone());
            }
            Refusal::DataLoss(losses) => {
                let services = losses.iter().map(|loss| loss.service.clone());
                consent.new_volumes.extend(services);
            }
            Refusal::DroppedServer { host, .. } | Refusal::Partitioned { other: host, .. } => {
                invocation.without.extend(index_of(host));

                let mut servers = self.world.servers.iter().enumerate();
                if !servers
                    .any(|(index, own)| own.answers() && !invocation.without.contains(&index))
                {
                    return false;
                }
            }
            Refusal::OutdatedCopy { service, .. } => {
                for server in 0..self.world.servers.len() {
                    self.suffer(server, &Incident::Stop(service.clone()));
                }
                return true;
            }
            // The image is gone for good, and the other way out is another command.
            Refusal::ImageRemoved { .. } if self.oracle.may_have_lost_images() => return false,
            Refusal::Conflict { .. }
            | Refusal::UntrackedBesideData { .. }
            | Refusal::ShareLost { .. }
            | Refusal::ImageRemoved { .. } => {}
            _ => return false,
        }

        let is_news = invocation.arguments() != before;
        if !is_news {
            let text = format!("the flag that this refusal names doesn't lift it: {refusal}");
            self.oracle.fail(Rule::WayBack, text);
        }
        is_news
    }

    fn count(&mut self, invocation: &Invocation, outcome: &Outcome) {
        match outcome {
            Ok(()) if invocation.is_dry_run => self.coverage.count("preview", &invocation.verb),
            Ok(()) => self.coverage.count("success", &invocation.verb),
            Err(CommandFailure::Refused(refusal)) => {
                self.coverage.count("refusal", refusal);
                if let Refusal::DataLoss(losses) = refusal {
                    for loss in losses {
                        self.coverage.count("loss", &loss.kind);
                    }
                }
            }
            Err(failure) => self.coverage.count("failure", failure),
        }
    }

    fn snapshot(&mut self, index: usize, directory: Directory) -> Snapshot {
        let mut survey = self.survey(index);
        if directory == Directory::RenamedClone {
            survey = Survey {
                machine: survey.machine,
                cluster: survey.cluster,
                ..Survey::default()
            };
        }

        Snapshot {
            host: host_name(index),
            survey,
            ..Snapshot::default()
        }
    }

    fn request(&self, invocation: &Invocation) -> Request {
        let (name, first_commit) = match invocation.directory {
            Directory::Own => (NAME, "own"),
            Directory::Namesake => (NAME, "other"),
            Directory::RenamedClone => ("shop-main", "own"),
        };

        Request {
            project: ProjectIdentity {
                name: name.to_owned(),
                has_own_name: false,
                origin: Some(Origin::Repository {
                    first_commit: Some(first_commit.to_owned()),
                    subdirectory: "".into(),
                }),
                services: self.project.selection(None),
            },
            user: "ann@laptop".to_owned(),
            now: EPOCH + self.world.now.cast_signed() + self.skew,
            without: invocation
                .without
                .iter()
                .map(|host| host_name(*host))
                .collect(),
            consent: invocation.consent.clone(),
        }
    }

    fn goal(&mut self, invocation: &Invocation, history: &Ledger) -> Goal {
        let servers = &self.world.servers;
        let hosts: Vec<usize> = (0..servers.len())
            .filter(|index| servers[*index].reach != Reach::Revoked)
            .collect();

        match &invocation.verb {
            Verb::Up(service) => {
                for content in self.project.files.values() {
                    let hash = ContentHash::of(content.as_bytes());
                    self.world.contents.insert(hash, content.clone());
                }
                Goal::Deploy(self.project.sources(service.as_deref(), &hosts, history))
            }
            Verb::Rollback(number) => Goal::Return(*number),
            Verb::Pull => Goal::Pull {
                sources: self.project.sources(None, &hosts, history),
                ignores_failures: false,
            },
            Verb::Down {
                service,
                has_volumes,
            } => {
                let mut removal = Removal {
                    services: service.iter().cloned().collect(),
                    has_volumes: *has_volumes,
                    declared_volumes: [(NEIGHBOURS_VOLUME.to_owned(), true)].into(),
                    options: Vec::new(),
                };
                for service in self.project.services.values() {
                    if let Some(Storage::Volume(key)) = service.config.storage {
                        removal.declared_volumes.insert(volume_name(key), false);
                    }
                }
                Goal::Remove(removal)
            }
        }
    }
}

/// Polls a future that waits for nothing outside itself.
fn complete<T>(future: impl Future<Output = T>) -> T {
    let mut future = pin!(future);

    loop {
        if let Poll::Ready(value) = future
            .as_mut()
            .poll(&mut Context::from_waker(Waker::noop()))
        {
            return value;
        }
    }
}
