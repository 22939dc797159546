//! The steps that create, start and watch containers, as Compose carries them out.

use std::collections::BTreeMap;
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use weave_release::Services;
use weave_release::health::{Expectation, Observation, Verdict};
use weave_release::share::Share;

use super::{Session, Trouble};
use crate::config::Config;
use crate::container::Container;
use crate::project::NAME;
use crate::world::Obstacle;

/// Seconds between two looks at the containers.
const POLL_PERIOD: u64 = 2;
/// Seconds after which a wait would never end.
const LONGEST_WAIT: u64 = 600;

impl Session<'_> {
    fn share(&mut self, index: usize) -> Result<Rc<Share>, Trouble> {
        self.server(index)
            .share
            .clone()
            .ok_or(Trouble::FilesMissing)
    }

    /// Returns a service's containers in the order in which Compose keeps them.
    fn containers(&mut self, index: usize, service: &str) -> Vec<Container> {
        let mut containers = Vec::from_iter(self.server(index).containers_of(service).cloned());

        containers.sort_by_key(|container| container.number);
        containers
    }

    /// Returns a container for a service of the installed share, which the server doesn't have yet.
    fn create(
        &mut self,
        index: usize,
        name: &str,
        predecessor: Option<&Container>,
    ) -> Result<Container, Trouble> {
        let share = self.share(index)?;
        let service = share.services.get(name).ok_or(Trouble::NoContainer)?;
        let config = Config::read(&service.model.document()["service"]);

        let world = &mut self.simulation.world;
        let server = &world.servers[index];
        let image = server.image(&service.image.id).cloned();
        let image = image.ok_or(Trouble::ImageMissing)?;
        let highest = server.containers_of(name).map(|own| own.number).max();
        let number = predecessor.map_or(highest.unwrap_or(0) + 1, |old| old.number);

        let mut container = world.create(index, (name, number), config, image, predecessor);
        container.revision = share.revision(name);

        for (root, _) in container.config.mounts() {
            let mount = service.files.get(Path::new(root));
            let Some((mount, hash)) = mount.and_then(|mount| Some((mount, mount.tree.as_ref()?)))
            else {
                continue;
            };

            let tree = world.servers[index].trees.get(hash);
            for (path, entry) in tree.ok_or(Trouble::FilesMissing)?.iter() {
                if let Some(hash) = entry.file_hash() {
                    let content = world.contents[hash].clone();
                    container.files.insert(Path::new(root).join(path), content);
                }
            }
            if !mount.is_live {
                container.snapshots.push((root, hash.clone()));
            }
        }
        Ok(container)
    }

    /// Adds a container, or replaces the one with its ID.
    fn put(&mut self, index: usize, container: Container) -> Result<(), Trouble> {
        let containers = &mut self.server(index).containers;
        let mut others = containers.iter().filter(|other| other.id != container.id);
        if others.any(|other| other.name == container.name) {
            return Err(Trouble::NameTaken);
        }

        match containers.iter_mut().find(|own| own.id == container.id) {
            Some(own) => *own = container,
            None => containers.push(container),
        }
        Ok(())
    }

    fn remove(&mut self, index: usize, id: &str) {
        self.server(index).remove(|own| own.id == id);
    }

    /// Compose names a successor after its number, so the agent renames a container that has that name.
    fn free_usual_name(&mut self, index: usize, old: &Container) {
        let usual = |own: &Container| format!("{NAME}-{}-{}", own.service, own.number);
        let server = self.server(index);

        if (server.containers.iter()).any(|other| other.id != old.id && other.name == usual(old)) {
            for own in (server.containers.iter_mut()).filter(|own| own.service == old.service) {
                own.name = usual(own);
            }
        }
    }

    fn recreate(&mut self, index: usize, old: &Container) -> Result<(), Trouble> {
        let successor = self.create(index, &old.service, Some(old))?;
        let name = format!("{}_{}", &old.id[..12], successor.name);
        self.put(
            index,
            Container {
                name,
                ..successor.clone()
            },
        )?;
        self.pass(index)?;

        self.simulation.world.stop(index, |own| own.id == old.id);
        self.pass(index)?;

        self.remove(index, &old.id);
        self.pass(index)?;

        // A prune may have removed the successor, which has never run.
        let mut containers = self.server(index).containers.iter();
        if !containers.any(|own| own.id == successor.id) {
            return Err(Trouble::NoContainer);
        }
        self.put(index, successor)
    }

    fn start_all(&mut self, index: usize, service: &str) -> Result<(), Trouble> {
        let share = self.share(index)?;
        let world = &mut self.simulation.world;

        for position in 0..world.servers[index].containers.len() {
            if world.servers[index].containers[position].service == service {
                world
                    .start(index, position)
                    .map_err(|obstacle| match obstacle {
                        Obstacle::Fenced => Trouble::Fenced,
                        Obstacle::Port(holder) if share.left_alone.contains(&holder) => {
                            Trouble::PortKept
                        }
                        Obstacle::Port(_) => Trouble::PortTaken,
                    })?;
            }
        }

        self.simulation.watch();
        Ok(())
    }

    pub(super) fn start(
        &mut self,
        index: usize,
        services: &Services,
        recreates: bool,
    ) -> Result<(), Trouble> {
        let share = self.share(index)?;

        for name in services {
            let service = share.services.get(name).ok_or(Trouble::NoContainer)?;
            let replicas = service.definition().replicas();
            let containers = self.containers(index, name);

            for surplus in containers.iter().skip(replicas) {
                self.remove(index, &surplus.id);
            }
            for old in containers.iter().take(replicas).filter(|_| recreates) {
                self.free_usual_name(index, old);
                self.recreate(index, old)?;
            }
            for _ in containers.len()..replicas {
                let container = self.create(index, name, None)?;
                self.put(index, container)?;
            }
        }

        for name in services {
            self.pass(index)?;
            self.start_all(index, name)?;
        }
        for (name, kept) in &mut self.server(index).holds {
            kept.is_started |= services.contains(name);
        }

        self.pass(index)?;
        self.list(index, services)
    }

    pub(super) fn start_beside(
        &mut self,
        index: usize,
        service: &str,
        total: usize,
    ) -> Result<(), Trouble> {
        for _ in self.containers(index, service).len()..total {
            let mut container = self.create(index, service, None)?;
            container.name = format!("{}-unlisted", container.id);
            container.is_unlisted = true;
            self.put(index, container)?;
        }

        self.pass(index)?;
        self.start_all(index, service)
    }

    pub(super) fn list(&mut self, index: usize, services: &Services) -> Result<(), Trouble> {
        let share = self.share(index)?;

        for (name, service) in &share.services {
            if !services.contains(name) {
                continue;
            }

            let revision = share.revision(name);
            let world = &self.simulation.world;
            let server = &world.servers[index];
            let seen = server
                .containers_of(name)
                .map(|own| own.describe(server, world.now));
            let seen = Vec::from_iter(seen);
            let (own, others): (Vec<_>, Vec<_>) =
                seen.iter().partition(|own| own.revision == revision);

            for (own, name) in service.container_names(NAME, own, &others) {
                let containers = &self.server(index).containers;
                let position = containers.iter().position(|other| other.id == own.id);
                let position = position.ok_or(Trouble::NoContainer)?;

                let container = Container {
                    is_unlisted: false,
                    name,
                    ..containers[position].clone()
                };
                self.put(index, container)?;
                if own.state.is_running() {
                    self.simulation.world.give_address(index, position);
                }
            }
        }
        Ok(())
    }

    pub(super) fn await_ready(
        &mut self,
        index: usize,
        expectations: &BTreeMap<String, Expectation>,
    ) -> Result<(), Trouble> {
        let mut first_restarts = BTreeMap::new();

        for elapsed in (0..LONGEST_WAIT).step_by(POLL_PERIOD as usize) {
            let world = &mut self.simulation.world;
            let server = &world.servers[index];
            let mut is_ready = true;

            for (service, expectation) in expectations {
                let all = server.containers_of(service);
                let mut watched = all
                    .map(|own| (own, own.describe(server, world.now)))
                    .filter(|(_, seen)| expectation.is_about(seen))
                    .peekable();
                watched.peek().ok_or(Trouble::NoContainer)?;

                for (own, seen) in watched {
                    let before = *first_restarts
                        .entry(seen.id.clone())
                        .or_insert(seen.restarts);
                    let observation = Observation {
                        elapsed: Duration::from_secs(elapsed),
                        restarts: seen.restarts - before,
                    };

                    match expectation.judge(&seen, observation) {
                        Verdict::Ready => {}
                        Verdict::Undecided => is_ready = false,
                        Verdict::Failed(_) if own.config.flaw.is_some() => {
                            return Err(Trouble::Broken);
                        }
                        Verdict::Failed(problem) => {
                            return Err(Trouble::NotReady(format!("{service} {problem}")));
                        }
                    }
                }
            }

            if is_ready {
                return Ok(());
            }
            world.now += POLL_PERIOD;
        }
        Err(Trouble::NotReady("the wait doesn't end".to_owned()))
    }
}
