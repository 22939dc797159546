//! Random projects, and random changes to them.

use std::path::PathBuf;

use rand::RngExt as _;
use rand::seq::IteratorRandom as _;
use weave_release::model::{Dependency, FailureAction, StartCondition};

use crate::config::{Flaw, PASSWORD, Restart, Storage};
use crate::project::{Project, Service};
use crate::server::Reach;
use crate::simulation::Simulation;

/// A service depends only on those before it.
pub const SERVICES: [&str; 5] = ["db", "migrate", "cms", "web", "worker"];
pub const PATHS: [&str; 7] = [
    "conf/a", "conf/b", "site/a", "site/b", "site/c", "state/a", "state/b",
];

#[derive(Clone, Copy, Debug)]
pub enum Edit {
    Environment,
    Image,
    Build,
    PullPolicy,
    Break,
    Repair,
    Password,
    Storage,
    Mounts,
    Move,
    Spread,
    Replicas,
    Port,
    Dependency,
    Policies,
    AddOrRemove,

    File,
    UntrackedFile,
    DeleteFile,
    Track,
    Ignore,
    OtherClone,
    OldCheckout,
    Override,
}

/// Each edit with its weight.
const EDITS: [(Edit, u32); 24] = [
    (Edit::Environment, 10),
    (Edit::Image, 10),
    (Edit::Build, 4),
    (Edit::PullPolicy, 1),
    (Edit::Break, 7),
    (Edit::Repair, 3),
    (Edit::Password, 2),
    (Edit::Storage, 3),
    (Edit::Mounts, 2),
    (Edit::Move, 6),
    (Edit::Spread, 4),
    (Edit::Replicas, 3),
    (Edit::Port, 3),
    (Edit::Dependency, 3),
    (Edit::Policies, 5),
    (Edit::AddOrRemove, 4),
    (Edit::File, 9),
    (Edit::UntrackedFile, 3),
    (Edit::DeleteFile, 3),
    (Edit::Track, 1),
    (Edit::Ignore, 3),
    (Edit::OtherClone, 3),
    (Edit::OldCheckout, 1),
    (Edit::Override, 1),
];

impl Simulation {
    pub(crate) fn chance(&mut self, percent: u32) -> bool {
        self.random.random_ratio(percent, 100)
    }

    pub(crate) fn pick<T: Clone>(&mut self, choices: &[T]) -> T {
        choices[self.random.random_range(..choices.len())].clone()
    }

    pub(crate) fn pick_weighted<T: Clone>(&mut self, choices: &[(T, u32)]) -> T {
        let repeated = choices
            .iter()
            .flat_map(|(choice, weight)| (0..*weight).map(move |_| choice));

        self.pick(&repeated.collect::<Vec<_>>()).clone()
    }

    /// Returns a server that has not been revoked.
    pub(crate) fn any_server(&mut self) -> usize {
        let servers = &self.world.servers;
        let members = (0..servers.len()).filter(|index| servers[*index].reach != Reach::Revoked);

        members.choose(&mut self.random).unwrap_or_default()
    }

    pub(crate) fn any_service(&mut self) -> String {
        let names = self.project.services.keys();

        names.choose(&mut self.random).cloned().unwrap_or_default()
    }

    pub(crate) fn invent_project(&mut self) {
        self.project = Project {
            umask: 0o022,
            commit: 10,
            ..Project::default()
        };

        for path in PATHS {
            if path.ends_with('a') || self.chance(50) {
                self.project
                    .files
                    .insert(path.into(), format!("first {path}"));
            }
        }
        if self.chance(70) {
            self.project.ignored.insert("state".into());
        }

        for name in SERVICES {
            if self.chance(if name == "db" { 85 } else { 45 })
                || (name == "web" && self.project.services.is_empty())
            {
                let service = self.invent_service(name);
                self.project.services.insert(name.to_owned(), service);
            }
        }
    }

    fn invent_service(&mut self, name: &str) -> Service {
        let tag = self.pick(&["1", "1", "latest"]);
        let repository = if name == "migrate" { "web" } else { name };
        let mut service = Service::new(&format!("{repository}:{tag}"), None, self.any_server());

        if name != "db" && self.chance(35) {
            (service.config.image, service.build) =
                (format!("shop-{name}"), Some(self.project.commit));
        }
        service.config.has_health_check = name != "migrate" && self.chance(50);
        service.config.reads_conf = name != "db" && self.chance(40);
        service.config.storage = self.any_storage(name);
        service.config.restart = match name {
            "migrate" => Restart::No,
            _ => self.pick(&[
                Restart::Always,
                Restart::Always,
                Restart::UnlessStopped,
                Restart::Unspecified,
            ]),
        };

        if name == "db" && self.chance(50) {
            service.config.password = Some(PASSWORD.to_owned());
        }
        if matches!(name, "web" | "worker") {
            service.config.starts_first = self.chance(40);
            service.config.reads_neighbour = self.chance(20);
        }
        if self.chance(if name == "web" { 50 } else { 8 }) {
            service.hosts.insert(self.any_server());
        }

        for other in SERVICES.into_iter().take_while(|other| *other != name) {
            if self.project.services.contains_key(other) && self.chance(50) {
                let edge = self.any_dependency(other);
                service.depends_on.insert(other.to_owned(), edge);
            }
        }
        service
    }

    fn any_storage(&mut self, name: &str) -> Option<Storage> {
        match name {
            "db" => Some(self.pick_weighted(&[
                (Storage::Volume("data"), 6),
                (Storage::Volume("data2"), 1),
                (Storage::Anonymous, 1),
                (Storage::Directory("state"), 2),
            ])),
            "cms" => self.chance(90).then_some(Storage::Directory("site")),
            _ => None,
        }
    }

    fn any_dependency(&mut self, other: &str) -> Dependency {
        Dependency {
            condition: match other {
                "migrate" => StartCondition::Completed,
                _ => self.pick(&[StartCondition::Started, StartCondition::Healthy]),
            },
            restart: other != "migrate" && self.chance(25),
        }
    }

    pub(crate) fn edit_at_random(&mut self) {
        let edit = self.pick_weighted(&EDITS);
        let name = match edit {
            Edit::AddOrRemove => self.pick(&SERVICES).to_owned(),
            Edit::Image | Edit::Move | Edit::Storage if self.chance(50) => "db".to_owned(),
            _ => self.any_service(),
        };

        self.edit(edit, &name);
    }

    /// Commits an edit of a service or of some file, unless that would make the project invalid.
    pub(crate) fn edit(&mut self, edit: Edit, name: &str) {
        let before = self.project.clone();
        self.project.commit = self.oracle.newest_commit().max(before.commit) + 1;
        self.project.has_ignored_override = false;

        match (edit, before.services.get(name)) {
            (Edit::AddOrRemove, None) => {
                let service = self.invent_service(name);
                self.project.services.insert(name.to_owned(), service);
            }
            (Edit::AddOrRemove, Some(_)) => {
                self.project.services.remove(name);
                for service in self.project.services.values_mut() {
                    service.depends_on.remove(name);
                }
            }
            (_, Some(service)) => {
                let service = self.edit_service(edit, name, service.clone());
                self.project.services.insert(name.to_owned(), service);
                self.edit_checkout(edit);
            }
            (_, None) => {}
        }

        if !self.project.is_valid() {
            self.project = before;
        } else {
            self.trace_changes(&before);
        }
    }

    fn edit_service(&mut self, edit: Edit, name: &str, mut service: Service) -> Service {
        let config = &mut service.config;
        let is_job = name == "migrate";

        match edit {
            Edit::Environment => config.stamp += 1,
            Edit::Image | Edit::Build if service.build.is_some() => {
                // Nobody could tell an edit that goes back from one that goes on.
                service.build = service.build.map(|last| self.project.commit.max(last + 1));
            }
            Edit::Image => {
                let repository = config.image.split(':').next().unwrap_or_default();
                config.image = format!("{repository}:{}", self.pick(&["1", "2", "2", "latest"]));
            }
            Edit::PullPolicy => service.pulls_always ^= true,
            Edit::Break => config.flaw = Some(self.pick(&[Flaw::Crashes, Flaw::Hangs])),
            Edit::Repair => config.flaw = None,
            Edit::Password => {
                let is_set = config.password.as_deref() == Some(PASSWORD);
                config.password = Some(if is_set { "" } else { PASSWORD }.to_owned());
            }
            Edit::Storage => config.storage = self.any_storage(name).filter(|_| self.chance(90)),
            Edit::Mounts => config.reads_conf ^= true,
            Edit::Move => service.hosts = [self.any_server()].into(),
            Edit::Spread => drop(service.hosts.insert(self.any_server())),
            Edit::Replicas if !is_job => service.replicas = self.random.random_range(1..=3),
            Edit::Port if !is_job => {
                config.port = self.pick(&[None, Some(80), Some(80), Some(81)]);

                // The service takes the port from whichever has it.
                for other in self.project.services.values_mut() {
                    other.config.port.take_if(|port| Some(*port) == config.port);
                }
            }
            Edit::Dependency => {
                let earlier = SERVICES.into_iter().take_while(|other| *other != name);
                if let Some(other) = earlier.choose(&mut self.random)
                    && service.depends_on.remove(other).is_none()
                {
                    let edge = self.any_dependency(other);
                    service.depends_on.insert(other.to_owned(), edge);
                }
            }
            Edit::Policies => {
                config.starts_first = !is_job && self.chance(50);
                config.on_failure = self.pick(&[
                    FailureAction::Rollback,
                    FailureAction::Pause,
                    FailureAction::Continue,
                ]);
            }
            _ => {}
        }
        service
    }

    fn edit_checkout(&mut self, edit: Edit) {
        let path = PathBuf::from(self.pick(&PATHS));
        let (is_whole, umask) = (self.chance(30), self.pick(&[0o022, 0o002, 0o077]));
        let project = &mut self.project;
        let content = format!("edit{}", self.world.next_serial());

        match edit {
            Edit::File => drop(project.files.insert(path, content)),
            Edit::UntrackedFile => {
                if project.files.insert(path.clone(), content).is_none() {
                    project.untracked.insert(path);
                }
            }
            Edit::DeleteFile => {
                project.files.remove(&path);
                project.untracked.remove(&path);
            }
            Edit::Track => project.untracked.clear(),
            Edit::Ignore => {
                let path = path.parent().filter(|_| is_whole).unwrap_or(&path);
                if !project.ignored.remove(path) {
                    project.ignored.insert(path.to_owned());
                }
            }
            Edit::OtherClone => (project.umask, project.owner) = (umask, 1000 - project.owner),
            Edit::OldCheckout => project.commit = project.commit.saturating_sub(4),
            Edit::Override => project.has_ignored_override = true,
            _ => {}
        }
    }

    pub(crate) fn trace_changes(&mut self, before: &Project) {
        let project = &self.project;

        self.trace.add(|| {
            let (old, new) = (lines_of(before), lines_of(project));
            let removed = old.iter().filter(|line| !new.contains(line));
            let added = new.iter().filter(|line| !old.contains(line));

            let lines = (removed.map(|line| format!("- {line}")))
                .chain(added.map(|line| format!("+ {line}")));
            lines.collect::<Vec<_>>().join("\n")
        });
    }
}

fn lines_of(project: &Project) -> Vec<String> {
    let services = project.services.iter().map(|(name, service)| {
        let hosts: Vec<usize> = service.hosts.iter().map(|host| host + 1).collect();
        let build = service.build.map(|version| format!(", build {version}"));
        let policy = if service.pulls_always {
            ", pulls always"
        } else {
            ""
        };

        format!(
            "{name} on {hosts:?}{}{policy}, after {:?}: {}",
            build.unwrap_or_default(),
            service.depends_on.keys(),
            service.config.definition(service.replicas)
        )
    });

    let files = project.files.iter().map(|(path, content)| {
        let status = match path {
            _ if project.is_ignored(path) => "ignored",
            _ if project.untracked.contains(path) => "untracked",
            _ => "tracked",
        };
        format!("{} ({status}): {content}", path.display())
    });

    let checkout = format!("umask {:o}, owner {}", project.umask, project.owner);
    services.chain(files).chain([checkout]).collect()
}
