//! Calm sequences as plain data, for replaying on real engines. That keeps the model honest.
//!
//! A replay needs two servers, `host1` and `host2`, and the images `db:1` and `db:2` in a registry or on
//! both. Their program must exit with status 1 at once if `BROKEN` is set, and otherwise keep running.
//! Each service has `restart: always`, and keeps its data, if it has any, in `/data`.

use std::collections::BTreeMap;
use std::path::Path;

use serde_json::Value;
use weave_release::command::CommandFailure;
use weave_release::refusal::Refusal;

use crate::config::{DATA_TARGET, Flaw, Storage};
use crate::container::{Container, Place};
use crate::invocation::{Invocation, Verb};
use crate::oracle::Violation;
pub use crate::project::Files;
use crate::project::{Project, Service};
use crate::report::Trace;
use crate::server::{Server, host_name};
use crate::simulation::Simulation;

const SERVERS: usize = 2;
/// Number of commands in a script.
const COMMANDS: usize = 7;
const SERVICES: [&str; 3] = ["cms", "db", "web"];

/// One thing to do on the real servers.
#[derive(Clone, Debug, PartialEq)]
pub enum Operation {
    /// A service's container writes a file into `/data`.
    Write {
        host: String,
        service: String,
        name: String,
        content: String,
    },
    Command(Command),
}

/// A run of `weave compose`, and what the model expects of it.
#[derive(Clone, Debug, PartialEq)]
pub struct Command {
    /// The Compose file, with `name` and `x-weave.hosts`.
    pub project: Value,
    /// All other files of the project. They are committed to Git.
    pub files: Files,
    /// What follows `weave compose`.
    pub arguments: Vec<String>,
    /// Whether it exits with status 0.
    pub succeeds: bool,
    /// For each host, the services that have a container there afterwards.
    pub servers: BTreeMap<String, BTreeMap<String, ServiceState>>,
}

/// The only container of a service on one server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServiceState {
    /// A container that keeps restarting doesn't run.
    pub is_running: bool,
    /// Value of the variable `RELEASE`.
    pub release: String,
    /// The name of the image that it really runs: `db:1` or `db:2`.
    pub image: String,
    /// Whether its ID is one that the server didn't have before the command.
    pub is_replaced: bool,
    /// The files that it sees in `/data` and `/conf`, by their absolute paths.
    pub files: Files,
}

/// Returns the sequence of a seed, which has no incidents. It begins with a deployment that succeeds.
///
/// # Errors
/// If the sequence breaks a rule in the model.
pub fn calm(seed: u64) -> Result<Vec<Operation>, Violation> {
    let mut simulation = Simulation::new(seed, SERVERS, Project::default(), Trace::default());
    simulation.project = simulation.calm_project();

    let mut operations = Vec::new();
    let mut retry = Some(Invocation::from(Verb::Up(None)));

    for _ in 0..COMMANDS {
        let mut invocation = retry.take().unwrap_or_else(|| {
            operations.extend(simulation.calm_writes());
            simulation.calm_invocation()
        });

        let before: Vec<String> = (simulation.world.containers())
            .map(|(_, container)| container.id.clone())
            .collect();
        let outcome = simulation.execute(&invocation, None);
        simulation.wait();
        operations.push(Operation::Command(simulation.describe(
            &invocation,
            outcome.is_ok(),
            &before,
        )));

        // The advice for an outdated copy is no flag.
        if let Err(CommandFailure::Refused(refusal)) = &outcome
            && !matches!(refusal, Refusal::OutdatedCopy { .. })
            && simulation.answer(refusal, &mut invocation)
        {
            retry = Some(invocation);
        }
    }

    simulation
        .oracle
        .violation()
        .cloned()
        .map_or(Ok(operations), Err)
}

impl Simulation {
    fn calm_project(&mut self) -> Project {
        let db = Service::new("db:1", Some(Storage::Volume("data")), self.any_server());
        let cms = Service::new("db:1", Some(Storage::Directory("site")), self.any_server());
        let mut web = Service::new("db:1", None, self.any_server());
        web.config.reads_conf = true;

        Project {
            services: SERVICES
                .map(str::to_owned)
                .into_iter()
                .zip([cms, db, web])
                .collect(),
            files: ["conf/a", "site/a"]
                .map(|path| (path.into(), "first".to_owned()))
                .into(),
            umask: 0o022,
            ..Project::default()
        }
    }

    fn calm_writes(&mut self) -> Vec<Operation> {
        let mut writes = Vec::new();

        for (server, service) in (0..SERVERS).flat_map(|server| SERVICES.map(|name| (server, name)))
        {
            if self.chance(50)
                && let Some(row) = self.write_data(server, service)
            {
                writes.push(Operation::Write {
                    host: host_name(server),
                    service: service.to_owned(),
                    name: row.clone(),
                    content: row,
                });
            }
        }
        writes
    }

    /// Chooses a command, and edits the project for a deployment.
    fn calm_invocation(&mut self) -> Invocation {
        let down = |has_volumes| Verb::Down {
            service: None,
            has_volumes,
        };
        let verb = self.pick_weighted(&[
            (Verb::Up(None), 13),
            (Verb::Rollback(None), 5),
            (down(false), 1),
            (down(true), 1),
        ]);

        if verb == Verb::Up(None) {
            for service in self.project.services.values_mut() {
                service.config.flaw = None;
            }
            self.calm_edit();
            self.calm_edit();
        }
        verb.into()
    }

    fn calm_edit(&mut self) {
        let (name, kind) = (self.pick(&SERVICES), self.pick(&[0, 1, 2, 3, 4, 5, 6]));
        let (server, path) = (
            self.any_server(),
            self.pick(&["conf/a", "conf/b", "site/a", "site/b"]),
        );
        let content = format!("edit{}", self.world.next_serial());
        let Some(service) = self.project.services.get_mut(name) else {
            return;
        };

        match kind {
            0 => service.config.stamp += 1,
            1 | 2 if service.config.image == "db:1" => service.config.image = "db:2".to_owned(),
            1 | 2 => service.config.image = "db:1".to_owned(),
            3 => service.hosts = [server].into(),
            4 => service.config.flaw = Some(Flaw::Crashes),
            _ => {
                self.project.files.insert(path.into(), content);
            }
        }
    }

    fn describe(&self, invocation: &Invocation, succeeds: bool, before: &[String]) -> Command {
        let servers = self
            .world
            .servers
            .iter()
            .enumerate()
            .map(|(index, server)| {
                let states = server.containers.iter().map(|container| {
                    let is_first = container.image.answers_to("db:1");
                    let state = ServiceState {
                        is_running: container.is_well(self.world.now),
                        release: container.config.stamp.to_string(),
                        image: if is_first { "db:1" } else { "db:2" }.to_owned(),
                        is_replaced: !before.contains(&container.id),
                        files: visible_files(server, container),
                    };
                    (container.service.clone(), state)
                });
                (host_name(index), states.collect())
            });

        Command {
            project: self.project.compose_file(SERVERS),
            files: self.project.files.clone(),
            arguments: invocation.arguments(),
            succeeds,
            servers: servers.collect(),
        }
    }
}

fn visible_files(server: &Server, container: &Container) -> Files {
    let data = Path::new(DATA_TARGET);
    let mut files = Files::new();

    match &container.place {
        Some(Place::Volume(name)) => {
            let rows = server.volumes.get(name).into_iter().flatten();
            files.extend(rows.map(|row| (data.join(row), row.clone())));
        }
        Some(Place::Directory(root)) => {
            for (path, file) in server.files_in(Path::new(root)) {
                let relative = path.strip_prefix(root).unwrap_or(path);
                files.insert(data.join(relative), file.content.clone());
            }
        }
        None => {}
    }

    // The read-only directory has the same name in the container as in the project.
    for (path, content) in &container.files {
        if container
            .snapshots
            .iter()
            .any(|(root, _)| path.starts_with(root))
        {
            files.insert(Path::new("/").join(path), content.clone());
        }
    }
    files
}
