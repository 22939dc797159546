//! Judges what commands do by the six rules of a deployment, from what has really happened.
//!
//! | Rule | Module |
//! |---|---|
//! | data is safe | `data`, `lineage` |
//! | nothing changes unasked | `stability` |
//! | status 0 means that each server runs exactly the release | `arrival`, `releases` |
//! | the way back works | `failures` |
//! | an update loses no request | `clients` |
//! | a command touches only its own project | this one |

mod arrival;
mod clients;
mod data;
mod failures;
mod lineage;
mod releases;
mod stability;

use std::collections::{BTreeMap, BTreeSet};

use weave_release::Services;
use weave_release::command::{CommandFailure, Event};
use weave_release::ledger::{Release, ReleaseNumber};
use weave_release::step::Step;

use self::clients::Clients;
use self::lineage::{DataHistory, Store};
use self::releases::ReleaseHistory;
use self::stability::Promises;
use crate::agent::Trouble;
use crate::config::{Config, NEIGHBOURS_VOLUME, PASSWORD, Storage};
use crate::incident::Incident;
use crate::invocation::{Directory, Invocation, Verb};
use crate::project::Project;
use crate::server::{Commands, NAMESAKES_VOLUME};
use crate::simulation::Outcome;
use crate::world::{Effect, World};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Rule {
    DataIsSafe,
    NothingUnasked,
    ExactlyTheRelease,
    WayBack,
    NoRequestIsLost,
    OwnProjectOnly,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    pub rule: Rule,
    pub text: String,
}

/// The result of one check.
type Finding = Result<(), Violation>;

impl Rule {
    fn broken(self, text: String) -> Finding {
        Err(Violation { rule: self, text })
    }

    fn demand(self, holds: bool, text: impl FnOnce() -> String) -> Finding {
        if holds { Ok(()) } else { self.broken(text()) }
    }
}

#[derive(Clone, Debug, Default)]
pub struct Oracle {
    violation: Option<Violation>,
    /// The command that is running.
    command: Option<Command>,
    data: DataHistory,
    releases: ReleaseHistory,

    /// The commands that have written a record anywhere.
    recorded: Commands,
    /// Whether a command has ever lacked the record of an earlier one.
    has_amnesia: bool,
    /// Servers that have lost records, or have missed a command.
    gaps: BTreeSet<usize>,
    /// Services that have been told to keep their images.
    kept: Services,
    has_pruned: bool,
    /// Whether `pull` has asked for newer images, which no `up` has deployed everywhere yet.
    has_pulled: bool,
    newest_commit: u32,
}

/// What is known of the running command.
#[derive(Clone, Debug)]
struct Command {
    invocation: Invocation,
    members: Vec<usize>,
    /// The set of this command alone.
    own: Commands,
    /// The earlier commands of which its servers have a record.
    known: Commands,
    promises: Promises,
    clients: Clients,
    /// The release that its plan leads to.
    target: Option<Release>,
    /// The services that its plan keeps as they are.
    kept: Services,
    /// The services to which its plan gives a writable directory of the project's files.
    with_directories: Services,
    /// The release to which it has returned after a failure.
    way_back: Option<ReleaseNumber>,
    /// The number of troubles that preceded the return to what ran before.
    return_after: Option<usize>,
    troubles: Vec<Trouble>,
    /// The incident that has struck since it began.
    incident: Option<Incident>,
    is_settling: bool,
    has_forgotten: bool,
    has_lost_records: bool,
    is_untidy: bool,
    has_begun_to_change: bool,
    /// The containers that were serving without a twin when it began.
    found: BTreeSet<String>,
    /// The servers that lacked their share of the current release when it began.
    without_current: BTreeSet<usize>,
    /// The directories that had no data when it began. It can't know what is written there after its look.
    unused: BTreeSet<Store>,
    /// The containers that its latest surveys have shown.
    surveyed: BTreeMap<usize, BTreeSet<String>>,
}

impl Oracle {
    /// Returns the first rule that was broken.
    #[must_use]
    pub fn violation(&self) -> Option<&Violation> {
        self.violation.as_ref()
    }

    pub(crate) fn fail(&mut self, rule: Rule, text: String) {
        self.judge(rule.broken(text));
    }

    fn judge(&mut self, finding: Finding) {
        self.violation = self.violation.take().or(finding.err());
    }

    pub(crate) fn newest_commit(&self) -> u32 {
        self.newest_commit
    }

    pub(crate) fn may_have_lost_images(&self) -> bool {
        self.has_pruned || !self.gaps.is_empty()
    }

    /// Returns whether each server has a record of a release that is up.
    pub(crate) fn is_known_on_all(&self, world: &World) -> bool {
        let mut ledgers = world.servers.iter().map(|server| &server.records.ledger);

        ledgers.all(|ledger| !ledger.is_down && !ledger.releases.is_empty())
    }

    pub(crate) fn begin(
        &mut self,
        world: &World,
        project: &Project,
        invocation: &Invocation,
        members: &[usize],
    ) {
        let known = members.iter().fold(0, |known, index| {
            known | world.servers[*index].records.witnessed
        });
        self.kept.extend(invocation.consent.keep.iter().cloned());
        self.has_amnesia |= known != self.recorded;
        self.newest_commit = self.newest_commit.max(project.commit);

        let mut command = Command {
            invocation: invocation.clone(),
            members: members.to_vec(),
            own: 1 << (Commands::BITS - self.recorded.leading_zeros()),
            known,
            promises: Promises::default(),
            clients: Clients::default(),
            target: None,
            kept: Services::new(),
            with_directories: Services::new(),
            return_after: None,
            troubles: Vec::new(),
            incident: None,
            is_settling: false,
            has_forgotten: false,
            has_lost_records: false,
            way_back: None,
            is_untidy: false,
            found: world
                .containers()
                .filter(|(server, own)| {
                    own.serves(world.now)
                        && world.servers[*server].containers_of(&own.service).count() == 1
                })
                .map(|(_, own)| own.id.clone())
                .collect(),
            has_begun_to_change: false,
            without_current: self
                .gaps
                .iter()
                .copied()
                .filter(|index| {
                    let shares = &world.servers[*index].records.shares;
                    self.releases.current().is_none_or(|current| {
                        shares
                            .get(&current.number)
                            .is_none_or(|share| share.created != Some(current.created))
                    })
                })
                .collect(),
            unused: self.data.unused_directories(world),
            surveyed: BTreeMap::new(),
        };
        self.releases.note_former(world, &command);
        command.promises = self.promises(world, project, &command);
        self.data.begin(world, &command);
        self.command = Some(command);
    }

    pub(crate) fn end(&mut self, world: &World, project: &Project, outcome: &Outcome) {
        let Some(command) = self.command.take() else {
            return;
        };

        let invocation = &command.invocation;
        if invocation.directory != Directory::Own {
            let is_stopped = matches!(outcome, Err(CommandFailure::Refused(_)));
            let finding = Rule::OwnProjectOnly
                .demand(is_stopped || command.incident.is_some(), || {
                    format!("{invocation} was not refused")
                });
            return self.judge(finding);
        }

        self.judge(self.check_failure(world, project, &command, outcome));
        self.judge(self.check_checkout(project, &command, outcome));
        if !invocation.is_dry_run {
            self.judge(self.check_arrival(world, project, &command, outcome));
            self.judge(command.clients.check_end(world, &command, outcome));
            self.judge(check_secrets(world, &command, outcome));

            self.releases.note_end(world, project, &command, outcome);
            self.data.end(world, &command, outcome);

            let is_complete = command.members.len() == world.servers.len() && !command.is_untidy;
            self.has_pulled &= !(outcome.is_ok()
                && invocation.verb == Verb::Up(None)
                && is_complete
                && invocation.consent.keep.is_empty());
            self.has_pulled |= invocation.verb == Verb::Pull;

            if command.has_forgotten && !(outcome.is_ok() && is_complete) {
                for server in &command.members {
                    self.gaps.insert(*server);
                    self.releases.note_loss(*server);
                }
            }
        }
        if self.recorded & command.own == 0 {
            self.data.forget_witness(command.own);
        }
    }

    pub(crate) fn note_plain_compose(&mut self, world: &World) {
        self.data.adopt(world);
    }

    pub(crate) fn note_incident(&mut self, server: usize, incident: &Incident) {
        self.has_pruned |= *incident == Incident::Prune;
        if let Incident::LoseLedger | Incident::LoseRecords | Incident::RestoreRecords = incident {
            self.gaps.insert(server);
            self.releases.note_loss(server);

            // A command reads the records again before it concludes.
            if let Some(command) = &mut self.command {
                command.has_lost_records = true;
            }
        }

        if let Some(command) = &mut self.command {
            command.incident = Some(incident.clone());
        }
    }

    pub(crate) fn note_trouble(&mut self, trouble: Trouble) {
        if let Some(command) = &mut self.command {
            command.troubles.push(trouble);
        }
    }

    pub(crate) fn note_survey(&mut self, world: &World, server: usize) {
        if let Some(command) = &mut self.command {
            let containers = world.servers[server].containers.iter();
            let ids = containers.map(|container| container.id.clone());

            command.surveyed.insert(server, ids.collect());

            // The wait before a return is only for seeing how containers end, so it can't fail.
            if std::mem::take(&mut command.is_settling) {
                command.troubles.truncate(command.return_after.unwrap_or(0));
            }
        }
    }

    pub(crate) fn note_event(&mut self, world: &World, event: Event<'_>) {
        let Some(command) = &mut self.command else {
            return;
        };

        match event {
            Event::Planned(plan) => {
                command.target = plan.destination.as_ref().map(|own| own.release.clone());
                command.kept.clone_from(&plan.kept);
                command.clients = Clients::of(world, command, plan);

                let shares = plan.destination.iter().flat_map(|own| &own.shares);
                for (name, service) in shares.flat_map(|share| &share.services) {
                    let config = Config::read(&service.model.document()["service"]);
                    if matches!(config.storage, Some(Storage::Directory(_))) {
                        command.with_directories.insert(name.clone());
                    }

                    let mut images = world.servers.iter().flat_map(|server| &server.images);
                    let image = images.find(|image| image.identity() == service.image.identity);
                    let lineage = self.data.lineages.entry(name.clone()).or_default();
                    lineage.claimed.extend(image.cloned());
                }
                self.data.note_plan(world, command);
            }
            Event::Begun => {}
            Event::Returning(_, number) => {
                command.way_back = Some(number);
                command.return_after = Some(command.troubles.len());
                command.is_settling = true;
            }
            Event::Untidy(_) => command.is_untidy = true,
        }
    }

    pub(crate) fn note_step(
        &mut self,
        world: &mut World,
        server: usize,
        step: &Step,
        is_done: bool,
    ) {
        let Some(command) = &mut self.command else {
            return;
        };
        command.has_forgotten |= *step == Step::Forget;
        command.has_begun_to_change |= matches!(step, Step::Install(_) | Step::Down { .. });

        let invocation = &command.invocation;
        // Only the records tell whose project it is.
        let has_lost_records = matches!(
            command.incident,
            Some(Incident::LoseLedger | Incident::LoseRecords | Incident::RestoreRecords)
        );
        let may_write =
            !invocation.is_dry_run && (invocation.directory == Directory::Own || has_lost_records);
        let mut finding =
            Rule::OwnProjectOnly.demand(may_write, || format!("{invocation} has taken a step"));

        if let Step::Record(ledger) = step
            && is_done
        {
            let still_known = command.members.iter().fold(0, |known, index| {
                known | world.servers[*index].records.witnessed
            });
            let known = if command.has_lost_records {
                command.known & still_known
            } else {
                command.known
            };
            world.servers[server].records.witnessed = known | command.own;
            self.recorded |= command.own;
            self.gaps
                .extend((0..world.servers.len()).filter(|index| !command.members.contains(index)));

            if server == command.members[0] && ledger.pending.is_none() {
                let is_secret =
                    serde_json::to_string(ledger).is_ok_and(|text| !text.contains(PASSWORD));
                finding = finding.and(
                    Rule::OwnProjectOnly
                        .demand(is_secret, || "the ledger has a password".to_owned()),
                );
            }
        }
        self.judge(finding);
    }

    /// Checks all that must hold at any moment.
    pub(crate) fn watch(
        &mut self,
        world: &World,
        project: &Project,
        effects: Vec<(usize, Effect)>,
    ) {
        for (server, effect) in effects {
            if let Effect::RemovedVolume(name) = &effect
                && [NEIGHBOURS_VOLUME, NAMESAKES_VOLUME].contains(&name.as_str())
            {
                self.fail(Rule::OwnProjectOnly, format!("{name} was deleted"));
            }

            let finding = self
                .data
                .check(world, project, self.command.as_ref(), server, &effect);
            self.judge(finding);
        }

        self.data.observe(world);
        if let Some(command) = &self.command {
            let finding = stability::check_promises(world, command);
            self.judge(finding.and(command.clients.check_moment(world, command)));
        }
    }

    pub(crate) fn note_write(&mut self, service: &str, store: Store) {
        self.data.note_write(service, store);
    }
}

/// After `down --volumes`, no share may be left, since shares have the values of variables.
fn check_secrets(world: &World, command: &Command, outcome: &Outcome) -> Finding {
    let erases = command.invocation.verb
        == Verb::Down {
            service: None,
            has_volumes: true,
        };
    let mut servers = command.members.iter().map(|index| &world.servers[*index]);
    let is_clean = servers.all(|server| server.records.shares.is_empty() && server.share.is_none());

    Rule::OwnProjectOnly.demand(
        !erases
            || outcome.is_err()
            || is_clean
            || command.incident == Some(Incident::RestoreRecords),
        || "a share has survived 'down --volumes'".to_owned(),
    )
}
