//! The project on the deploying machine.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use serde_json::{Value, json};
use weave_release::Services;
use weave_release::model::{Dependency, FailureAction, StartCondition};

use crate::config::{Config, Restart, Storage};
use crate::server::host_name;

pub const NAME: &str = "shop";

/// Contents of files, by their paths in the project's directory.
pub type Files = BTreeMap<PathBuf, String>;

#[derive(Clone, Debug, Default)]
pub struct Project {
    pub services: BTreeMap<String, Service>,
    pub files: Files,
    /// Files that Git neither tracks nor ignores.
    pub untracked: BTreeSet<PathBuf>,
    /// Files and directories in `.gitignore`.
    pub ignored: BTreeSet<PathBuf>,
    pub umask: u32,
    pub owner: u32,
    /// Position of the checked-out commit in a history without branches.
    pub commit: u32,
    pub has_ignored_override: bool,
}

#[derive(Clone, Debug)]
pub struct Service {
    pub config: Config,
    pub hosts: BTreeSet<usize>,
    pub replicas: usize,
    pub depends_on: BTreeMap<String, Dependency>,
    /// Version of the sources from which the project builds the image.
    pub build: Option<u32>,
    pub pulls_always: bool,
}

impl Service {
    #[must_use]
    pub fn new(image: &str, storage: Option<Storage>, host: usize) -> Self {
        Self {
            config: Config {
                image: image.to_owned(),
                stamp: 0,
                flaw: None,
                password: None,
                storage,
                reads_conf: false,
                reads_neighbour: false,
                port: None,
                restart: Restart::Always,
                has_health_check: false,
                starts_first: false,
                on_failure: FailureAction::Rollback,
            },
            hosts: [host].into(),
            replicas: 1,
            depends_on: BTreeMap::new(),
            build: None,
            pulls_always: false,
        }
    }
}

impl Project {
    #[must_use]
    pub fn is_ignored(&self, path: &Path) -> bool {
        self.ignored.iter().any(|outer| path.starts_with(outer))
    }

    /// Returns the files that a service is meant to get.
    #[must_use]
    pub fn files_of(&self, config: &Config) -> Files {
        let travels = |path: &Path| {
            config.mounts().any(|(root, is_writable)| {
                path.starts_with(root) && !(is_writable && self.is_ignored(path))
            })
        };

        let files = self.files.iter().filter(|(path, _)| travels(path));
        files
            .map(|(path, content)| (path.clone(), content.clone()))
            .collect()
    }

    /// Returns whether another service waits for this one to end.
    #[must_use]
    pub fn is_job(&self, name: &str) -> bool {
        let mut edges = self
            .services
            .values()
            .filter_map(|service| service.depends_on.get(name));

        edges.any(|edge| edge.condition == StartCondition::Completed)
    }

    /// Returns a service with all that it depends on, or else all services.
    #[must_use]
    pub fn selection(&self, name: Option<&str>) -> Services {
        let Some((name, service)) = name.and_then(|name| self.services.get_key_value(name)) else {
            return self.services.keys().cloned().collect();
        };

        let others = service.depends_on.keys();
        others
            .flat_map(|other| self.selection(Some(other)))
            .chain([name.clone()])
            .collect()
    }

    /// Returns whether the project would run on servers that have nothing else.
    #[must_use]
    pub fn is_valid(&self) -> bool {
        let mut ports = BTreeSet::new();

        !self.services.is_empty()
            && self.services.values().all(|service| {
                let Config { port, storage, .. } = service.config;
                let mut wanted = service.hosts.iter().filter_map(|host| Some((host, port?)));
                let mut dependencies = service.depends_on.keys();

                !service.hosts.is_empty()
                    && (service.replicas == 1 || (port.is_none() && storage.is_none()))
                    && wanted.all(|port| ports.insert(port))
                    && dependencies.all(|other| self.services.contains_key(other))
            })
    }

    /// Returns the Compose file.
    #[must_use]
    pub fn compose_file(&self, servers: usize) -> Value {
        let mut file = json!({"name": NAME, "services": {}, "volumes": {}});

        for (name, service) in &self.services {
            file["services"][name] = service.config.definition(service.replicas);
            if !service.depends_on.is_empty() {
                file["services"][name]["depends_on"] = json!(service.depends_on);
            }
            if let Some(Storage::Volume(key)) = service.config.storage {
                file["volumes"][key] = json!({});
            }
        }

        for server in 0..servers {
            let placed = self
                .services
                .iter()
                .filter(|(_, service)| service.hosts.contains(&server));
            file["x-weave"]["hosts"][host_name(server)] =
                placed.map(|(name, _)| name.as_str()).collect();
        }
        file
    }
}
