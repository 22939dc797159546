//! What happens to the servers without weave's doing.

use std::path::PathBuf;
use std::rc::Rc;

use crate::container::{Life, Maker, Place};
use crate::server::{File, Reach, Records};
use crate::simulation::Simulation;

/// Something that happens to one server, between two commands or between two steps of one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Incident {
    /// The connection ends before the next step reaches the server, or before its answer arrives.
    CutSsh,
    /// The user presses Ctrl-C, which ends all connections.
    Interrupt,
    CutPower,
    FillDisk,
    /// `docker system prune -af`.
    Prune,
    /// A tool such as Watchtower replaces a service's container with one of a newer image.
    Replace(String),
    LoseLedger,
    LoseRecords,
    BackUpRecords,
    RestoreRecords,
    StepClock(i64),
    GoAway,
    Partition,
    /// The server is reachable again, and its disk has room.
    Recover,
    Revoke,

    /// The tags of an image move, and somebody pulls it on the server.
    MoveTag(String),
    Stop(String),
    /// A service's container adds to its data.
    Write(String),
    /// A person edits or adds a file in a directory that a running container can write to.
    Hotfix(PathBuf),
}

impl Incident {
    /// Returns whether a command loses its connection to the server.
    pub(crate) fn disconnects(&self) -> bool {
        matches!(
            self,
            Self::CutSsh | Self::Interrupt | Self::CutPower | Self::GoAway
        )
    }
}

impl Simulation {
    /// Lets something happen to a server.
    pub fn suffer(&mut self, index: usize, incident: &Incident) {
        self.trace
            .add(|| format!("! host{}: {incident:?}", index + 1));
        self.coverage.count("incident", incident);
        self.oracle.note_incident(index, incident);

        let world = &mut self.world;
        let answering = world.servers.iter().filter(|other| other.answers()).count();
        let server = &mut world.servers[index];

        match incident {
            _ if server.reach == Reach::Revoked => {}
            Incident::CutSsh | Incident::Interrupt => {}
            Incident::CutPower => world.reboot(index),
            Incident::FillDisk => server.is_disk_full = true,
            Incident::Prune => {
                server.containers.retain(|own| own.is_up(world.now));
                server.tags.clear();
                server.build_cache.clear();
                server.drop_dangling_images();
            }
            Incident::Replace(service) => self.replace_container(index, service),
            Incident::StepClock(seconds) => {
                server.skew += seconds;
                self.skew -= seconds;
            }

            Incident::LoseLedger => {
                server.records = Records {
                    shares: std::mem::take(&mut server.records.shares),
                    ..Records::default()
                };
            }
            Incident::LoseRecords => server.records = Records::default(),
            Incident::BackUpRecords => {
                server.backup = Some(Rc::new((server.records.clone(), server.trees.clone())));
            }
            Incident::RestoreRecords => {
                if let Some((records, trees)) = server.backup.as_deref() {
                    server.records = records.clone();
                    server.trees.extend(trees.clone());
                }
            }

            Incident::GoAway if answering > 1 => server.reach = Reach::Away,
            Incident::Partition if server.answers() => server.reach = Reach::Partitioned,
            Incident::Revoke if server.reach == Reach::Away => self.revoke(index),
            Incident::GoAway | Incident::Partition | Incident::Revoke => {}
            Incident::Recover => (server.reach, server.is_disk_full) = (Reach::Present, false),

            Incident::MoveTag(name) => {
                world.registry.publish(name);
                if let Some(image) = world.registry.resolve(name) {
                    server.add_image(&image, name.clone());
                }
            }
            Incident::Stop(service) => world.stop(index, |own| own.service == *service),
            Incident::Write(service) => drop(self.write_data(index, service)),
            Incident::Hotfix(path) => drop(self.write_file(index, path.clone())),
        }

        self.watch();
    }

    fn replace_container(&mut self, index: usize, service: &str) {
        let world = &mut self.world;
        let mut containers = world.servers[index].containers.iter();
        let Some(position) =
            containers.position(|own| own.service == service && own.serves(world.now))
        else {
            return;
        };

        let id = world.next_id();
        let server = &mut world.servers[index];
        let name = server.containers[position].config.image.clone();
        world.registry.publish(&name);

        if let Some(image) = world.registry.resolve(&name) {
            server.add_image(&image, name);

            let container = &mut server.containers[position];
            if container.image.answers_to(&container.config.image) {
                (container.id, container.image) = (id, image);
                (container.maker, container.life) = (Maker::Updater, Life::StartedAt(world.now));
            }
        }
    }

    /// Removes a server for good, and its line from the project.
    fn revoke(&mut self, index: usize) {
        let servers = &mut self.world.servers;
        servers[index].reach = Reach::Revoked;
        servers[index].containers.clear();

        let heir = servers.iter().position(|other| other.answers());
        for service in self.project.services.values_mut() {
            if service.hosts.remove(&index) && service.hosts.is_empty() {
                service.hosts.extend(heir);
                service.config.port = None;
            }
        }
    }

    /// Returns what a service's container has written, if one serves and has a place for data.
    pub(crate) fn write_data(&mut self, index: usize, service: &str) -> Option<String> {
        let row = format!("row{}", self.world.next_serial());
        let server = &mut self.world.servers[index];
        let writer = server
            .containers_of(service)
            .find(|own| own.serves(self.world.now))?;

        match writer.place.clone()? {
            Place::Directory(root) => {
                let file = File {
                    content: row.clone(),
                    is_deployed: false,
                };
                server.files.insert(PathBuf::from(root).join(&row), file);
                self.oracle
                    .note_write(service, (index, Place::Directory(root)));
            }
            Place::Volume(name) => {
                server.volumes.get_mut(&name)?.push(row.clone());
                self.oracle
                    .note_write(service, (index, Place::Volume(name)));
            }
        }
        Some(row)
    }

    fn write_file(&mut self, index: usize, path: PathBuf) -> Option<()> {
        let content = format!("hotfix{}", self.world.next_serial());
        let server = &mut self.world.servers[index];
        let viewer = server.containers.iter().find(|own| {
            own.serves(self.world.now)
                && matches!(own.place, Some(Place::Directory(root)) if path.starts_with(root))
        })?;

        self.oracle
            .note_write(&viewer.service, (index, viewer.place.clone()?));
        let is_deployed = false;
        server.files.insert(
            path,
            File {
                content,
                is_deployed,
            },
        );
        Some(())
    }
}
