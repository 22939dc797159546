//! The servers and the registry, and what an engine does to containers.

use std::collections::BTreeMap;
use std::path::PathBuf;

use weave_release::container::ContainerState;
use weave_release::step::Addresses;
use weave_release::tree::ContentHash;

use crate::config::{Config, Restart, Storage, volume_name};
use crate::container::{Container, Life, Maker, Place};
use crate::project::{Files, NAME, Project};
use crate::registry::{Artifact, Registry};
use crate::server::{File, Network, Server};

/// Status of a container that was running when the power went.
const POWER_CUT: i64 = 255;

/// Something that has happened on a server, and that the oracles judge.
#[derive(Clone, Debug)]
pub enum Effect {
    Started(Box<Container>),
    Wrote {
        path: PathBuf,
        old: Option<File>,
        content: String,
    },
    Deleted(PathBuf, File),
    RemovedVolume(String),
}

#[derive(Clone, Debug, Default)]
pub struct World {
    pub servers: Vec<Server>,
    pub registry: Registry,
    /// Seconds since the start. No stepped clock changes them.
    pub now: u64,
    /// The content for each hash that a tree may have.
    pub(crate) contents: BTreeMap<ContentHash, String>,
    /// The effects that the oracles have yet to see, each with its server.
    pub(crate) effects: Vec<(usize, Effect)>,
    serial: u64,
}

/// Why an engine doesn't start a container.
#[derive(Debug)]
pub enum Obstacle {
    Fenced,
    /// This service has the port.
    Port(String),
}

impl World {
    pub(crate) fn next_serial(&mut self) -> u64 {
        self.serial += 1;
        self.serial
    }

    pub(crate) fn next_id(&mut self) -> String {
        format!("{:012}f", self.next_serial())
    }

    /// Returns all containers, each with its server.
    pub fn containers(&self) -> impl Iterator<Item = (usize, &Container)> + Clone {
        self.servers
            .iter()
            .enumerate()
            .flat_map(|(index, server)| server.containers.iter().map(move |own| (index, own)))
    }

    pub(crate) fn build(&mut self, server: usize, name: &str, version: u32) -> Artifact {
        let time = self.now.cast_signed() + self.servers[server].skew;
        let fresh = Artifact {
            repository: name.to_owned(),
            version,
            build: Some((time, self.next_serial())),
        };

        let cached = self.servers[server]
            .build_cache
            .entry((name.to_owned(), version));
        cached.or_insert(fresh).clone()
    }

    /// Returns a container that its server doesn't have yet, and creates its volume or its directory.
    pub(crate) fn create(
        &mut self,
        server: usize,
        (service, number): (&str, u32),
        config: Config,
        image: Artifact,
        predecessor: Option<&Container>,
    ) -> Container {
        let id = self.next_id();
        let inherited = predecessor
            .filter(|old| old.config.storage == Some(Storage::Anonymous))
            .and_then(|old| old.place.clone());
        let place = config.storage.map(|storage| match storage {
            Storage::Volume(key) => Place::Volume(volume_name(key)),
            Storage::Anonymous => inherited.unwrap_or_else(|| Place::Volume(id.clone())),
            Storage::Directory(path) => Place::Directory(path),
        });

        let server = &mut self.servers[server];
        match &place {
            Some(Place::Volume(name)) => drop(server.volumes.entry(name.clone()).or_default()),
            Some(Place::Directory(path)) => drop(server.roots.insert(path.into())),
            None => {}
        }

        Container {
            id,
            name: format!("{NAME}-{service}-{number}"),
            service: service.to_owned(),
            number,
            revision: None,
            maker: Maker::Weave,
            config,
            image,
            files: Files::new(),
            snapshots: Vec::new(),
            place,
            life: Life::Created,
            is_unlisted: false,
            is_attached: true,
            addresses: Addresses::new(),
        }
    }

    /// Starts the container at a position in its server's list, unless it runs.
    pub(crate) fn start(&mut self, index: usize, position: usize) -> Result<(), Obstacle> {
        let (server, now) = (&mut self.servers[index], self.now);
        let container = &server.containers[position];
        if container.is_up(now) {
            return Ok(());
        }

        if server.network != Some(Network::Bridge) && !server.allowed.contains(&container.service) {
            return Err(Obstacle::Fenced);
        }
        let port = container.config.port;
        let mut others = server.containers.iter().filter(|other| other.is_up(now));
        if let Some(holder) = others.find(|other| port.is_some() && other.config.port == port) {
            return Err(Obstacle::Port(holder.service.clone()));
        }

        if server.network != Some(Network::Bridge) {
            self.give_address(index, position);
        }
        let container = &mut self.servers[index].containers[position];
        container.life = Life::StartedAt(now);
        self.effects
            .push((index, Effect::Started(Box::new(container.clone()))));
        Ok(())
    }

    pub(crate) fn stop(&mut self, server: usize, is_meant: impl Fn(&Container) -> bool) {
        for container in &mut self.servers[server].containers {
            if is_meant(container) {
                container.stop(self.now);
            }
        }
    }

    /// Cuts the power, and lets the engine start what the restart policies ask for.
    pub(crate) fn reboot(&mut self, server: usize) {
        let mut returning = Vec::new();

        for (position, container) in self.servers[server].containers.iter_mut().enumerate() {
            let state = container.state(self.now);
            let returns = match container.config.restart {
                Restart::Always => state != ContainerState::Created,
                Restart::UnlessStopped => !state.is_stopped(),
                Restart::Unspecified | Restart::No => false,
            };
            returning.extend((returns && container.is_attached).then_some(position));

            container.stop(self.now);
            if state.is_running() {
                container.life = Life::Ended(POWER_CUT);
            }
        }

        for position in returning {
            // A container that meets an obstacle stays down.
            drop(self.start(server, position));
        }
    }

    /// Runs `docker compose up` in a clone of the project on the first server.
    pub(crate) fn start_with_plain_compose(&mut self, project: &Project) {
        let server = &mut self.servers[0];
        server.network = Some(Network::Bridge);
        server.directories.project = "/srv/shop".into();
        server.directories.is_in_store = false;

        for (name, service) in &project.services {
            let config = &service.config;
            let image = match self.registry.resolve(&config.image) {
                Some(image) => image,
                None => self.build(0, &config.image, service.build.unwrap_or_default()),
            };

            let server = &mut self.servers[0];
            server.add_image(&image, config.image.clone());
            server
                .roots
                .extend(config.mounts().map(|(root, _)| root.into()));
            for (path, content) in project.files_of(config) {
                let is_deployed = false;
                server.files.insert(
                    path,
                    File {
                        content,
                        is_deployed,
                    },
                );
            }

            let mut container = self.create(0, (name, 1), config.clone(), image, None);
            container.maker = Maker::PlainCompose;
            self.servers[0].containers.push(container);
            drop(self.start(0, self.servers[0].containers.len() - 1));
        }
    }
}
