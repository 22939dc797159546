//! The life of a random project.

use rand::RngExt as _;
use weave_release::command::CommandFailure;

use crate::edits::PATHS;
use crate::incident::Incident;
use crate::invocation::{Directory, Invocation, Verb};
use crate::project::Project;
use crate::report::Trace;
use crate::server::Reach;
use crate::simulation::{Hazard, Simulation};

/// Number of times that a run edits the project, waits for incidents, and gives a command.
const ROUNDS: usize = 7;

/// Runs the sequence of a seed, up to its end or the first broken rule.
#[must_use]
pub fn run(seed: u64, trace: Trace) -> Simulation {
    let servers = [2, 1, 2, 3][(seed % 4) as usize];
    let mut simulation = Simulation::new(seed, servers, Project::default(), trace);
    simulation.set_up();

    for round in 0..ROUNDS {
        simulation.play_round(round == 0);
        if simulation.oracle.violation().is_some() {
            break;
        }
    }
    simulation
}

impl Simulation {
    fn set_up(&mut self) {
        self.invent_project();

        let is_takeover = self.chance(20);
        for service in self.project.services.values_mut().filter(|_| is_takeover) {
            service.hosts = [0].into();
        }
        self.trace_changes(&Project::default());

        if is_takeover {
            self.start_with_plain_compose();
        }
    }

    fn play_round(&mut self, is_first: bool) {
        self.live();

        let mut invocation = self.any_invocation(is_first);
        if matches!(invocation.verb, Verb::Up(_)) {
            for _ in 0..self.random.random_range(0..=3) {
                self.edit_at_random();
            }
        }

        let hazard = self
            .chance(if is_first { 20 } else { 40 })
            .then(|| self.any_hazard());
        let outcome = if self.chance(80) {
            self.insist(&mut invocation, hazard.as_ref())
        } else {
            self.execute(&invocation, hazard)
        };

        if outcome.is_err_and(|failure| !matches!(failure, CommandFailure::Refused(_))) {
            self.recover_from(&invocation);
        }

        // Most mistakes are noticed at once.
        if self.chance(75) {
            let before = self.project.clone();
            for service in self.project.services.values_mut() {
                service.config.flaw = None;
            }
            self.trace_changes(&before);
        }
    }

    /// Lets containers write, and things happen to the servers.
    fn live(&mut self) {
        if self.chance(85) {
            self.wait();
        }

        for server in 0..self.world.servers.len() {
            let own = &self.world.servers[server];
            let is_ill = own.is_disk_full || matches!(own.reach, Reach::Away | Reach::Partitioned);
            let is_away = own.reach == Reach::Away;
            let keepers = own.containers.iter().filter(|own| own.place.is_some());

            for service in keepers.map(|own| own.service.clone()).collect::<Vec<_>>() {
                if self.chance(55) {
                    self.suffer(server, &Incident::Write(service));
                }
            }

            if is_away && self.chance(15) {
                self.suffer(server, &Incident::Revoke);
            } else if is_ill && self.chance(55) {
                self.suffer(server, &Incident::Recover);
                if is_away && self.chance(60) {
                    self.suffer(server, &Incident::CutPower);
                }
            } else if self.chance(15) {
                self.suffer(server, &Incident::BackUpRecords);
            }
        }

        while self.chance(45) {
            let (server, incident) = (self.any_server(), self.any_incident());
            self.suffer(server, &incident);
            self.world.now += self.pick(&[0, 30]);
            self.watch();
        }
    }

    fn any_incident(&mut self) -> Incident {
        let service = self.any_service();
        let image = self.project.services[&service].config.image.clone();
        let (path, step) = (self.pick(&PATHS[2..]), self.pick(&[-86_413, 86_413]));

        self.pick_weighted(&[
            (Incident::CutPower, 3),
            (Incident::FillDisk, 2),
            (Incident::Prune, 4),
            (Incident::Replace(service.clone()), 3),
            (Incident::LoseLedger, 1),
            (Incident::LoseRecords, 1),
            (Incident::RestoreRecords, 3),
            (Incident::StepClock(step), 2),
            (Incident::GoAway, 4),
            (Incident::Partition, 1),
            (Incident::MoveTag(image), 6),
            (Incident::Stop(service), 4),
            (Incident::Hotfix(path.into()), 9),
        ])
    }

    fn any_hazard(&mut self) -> Hazard {
        let incident = match self.random.random_range(0..10) {
            0..2 => Incident::CutSsh,
            2..5 => Incident::Interrupt,
            5 => Incident::CutPower,
            _ => self.any_incident(),
        };

        Hazard {
            delay: self
                .random
                .random_range(..20 + 25 * self.world.servers.len()),
            server: self.any_server(),
            incident,
        }
    }

    fn any_invocation(&mut self, is_first: bool) -> Invocation {
        let service = self.any_service();
        let number = self.random.random_range(1..=4);
        let down = |service: Option<&String>, has_volumes| Verb::Down {
            service: service.cloned(),
            has_volumes,
        };

        let mut invocation = Invocation::from(self.pick_weighted(&[
            (Verb::Up(None), if is_first { 500 } else { 54 }),
            (Verb::Up(Some(service.clone())), 10),
            (Verb::Rollback(None), 16),
            (Verb::Rollback(Some(number)), 5),
            (down(None, false), 4),
            (down(None, true), 2),
            (down(Some(&service), false), 2),
            (down(Some(&service), true), 1),
            (Verb::Pull, 6),
        ]));
        invocation.is_dry_run = self.chance(4);
        self.leave_out_absent_servers(&mut invocation);

        if self.chance(6) && self.oracle.is_known_on_all(&self.world) {
            invocation.directory = match invocation.verb {
                Verb::Up(_) => self.pick(&[Directory::Namesake, Directory::RenamedClone]),
                _ => Directory::Namesake,
            };
        }
        // A user who has deleted a dead server's line has no reason to name it.
        if matches!(invocation.verb, Verb::Rollback(_) | Verb::Down { .. }) && self.chance(20) {
            invocation.without.clear();
        }

        if matches!(invocation.verb, Verb::Up(_) | Verb::Rollback(_)) && self.chance(8) {
            let consent = &mut invocation.consent;
            let flags = [
                &mut consent.keep,
                &mut consent.downgrade,
                &mut consent.overwrite,
                &mut consent.new_volumes,
            ];
            flags[self.random.random_range(..flags.len())].insert(service);
        }
        invocation
    }

    fn leave_out_absent_servers(&self, invocation: &mut Invocation) {
        let servers = &self.world.servers;

        invocation.without = (0..servers.len())
            .filter(|index| servers[*index].reach == Reach::Away)
            .collect();
    }

    /// Tries both `rollback` and the same command again, and goes on with one of them or with neither.
    fn recover_from(&mut self, failed: &Invocation) {
        let mut futures = Vec::new();

        for mut invocation in [Verb::Rollback(None).into(), failed.clone()] {
            let mut future = self.clone();
            future.trace.add(|| "The way back:".to_owned());

            // A rollback must work even if the disk stays full.
            let mends_disk = invocation.verb != Verb::Rollback(None);
            for index in 0..future.world.servers.len() {
                let server = &future.world.servers[index];
                let is_away = server.reach == Reach::Away;

                if (server.is_disk_full && mends_disk) || (is_away && future.chance(50)) {
                    future.suffer(index, &Incident::Recover);
                }
            }
            if future.chance(50) {
                future.wait();
            }

            future.leave_out_absent_servers(&mut invocation);
            if future.insist(&mut invocation, None).is_ok() {
                future.coverage.count("recovery", &invocation.verb);
            }
            if future.oracle.violation().is_some() {
                *self = future;
                return;
            }
            futures.push(future);
        }

        let choice = self.random.random_range(..4_usize);
        if let Some(future) = futures.into_iter().nth(choice) {
            *self = future;
        }
    }
}
