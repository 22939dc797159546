//! What an agent does for each step.

use std::collections::BTreeSet;
use std::rc::Rc;

use weave_release::Services;
use weave_release::command::MadeImages;
use weave_release::image::keep_tag;
use weave_release::ledger::ReleaseNumber;
use weave_release::manifest::{FileChanges, Found};
use weave_release::share::Share;
use weave_release::step::{Step, Supply};

use super::{Session, Trouble};
use crate::container::Place;
use crate::project::NAME;
use crate::registry::Artifact;
use crate::server::{File, Network, Server};
use crate::traffic::KeptHold;
use crate::world::Effect;

impl Session<'_> {
    pub(super) fn server(&mut self, index: usize) -> &mut Server {
        &mut self.simulation.world.servers[index]
    }

    pub(super) fn apply(&mut self, index: usize, step: &Step) -> Result<MadeImages, Trouble> {
        let world = &mut self.simulation.world;
        let server = &mut world.servers[index];
        if writes_to_disk(step) && server.is_disk_full && !server.is_reserve_free {
            return Err(Trouble::DiskFull);
        }

        match step {
            Step::Supply(supply) => return self.supply(index, supply),
            Step::Stage { share, services } => self.stage(index, share, services)?,
            Step::FreeReserve => server.is_reserve_free = true,
            Step::SaveShare { number, share } => server.save(*number, share),
            Step::Record(ledger) => server.records.ledger.clone_from(ledger),

            Step::Fence(services) => server.allowed = &server.allowed - services,
            Step::RemoveNetworks(_) => {
                server.network = None;
                for container in &mut server.containers {
                    container.stop(world.now);
                    container.is_attached = false;
                    container.addresses.clear();
                }
                server.vacant.clear();
            }
            Step::CreateNetworks { networks, allowed } => {
                let is_fenced = networks.is_fenced;
                if !networks.placed.is_empty() {
                    server.network.get_or_insert(Network::Weave { is_fenced });
                }
                server.allowed.clone_from(allowed);
            }
            Step::Install(share) => server.share = Some(Rc::new(share.clone())),
            Step::WriteFiles(changes) => self.write_files(index, changes)?,

            Step::Stop(services) => world.stop(index, |own| services.contains(&own.service)),
            Step::Start {
                services,
                recreates,
            } => self.start(index, services, *recreates)?,
            Step::StartBeside { service, total } => self.start_beside(index, service, *total)?,
            Step::Await(expectations) => self.await_ready(index, expectations)?,
            Step::List(services) => self.list(index, services)?,
            Step::Unlist(ids) => {
                for container in &mut server.containers {
                    if ids.contains(&container.id) {
                        container.is_unlisted = true;
                        container.name = format!("{}-unlisted", container.id);
                    }
                }
            }
            Step::Remove(ids) => server.remove(|own| ids.contains(&own.id)),

            Step::Hold(holds) => server.holds.extend(holds.iter().map(|(name, hold)| {
                let (hold, is_started) = (hold.clone(), false);
                (name.clone(), KeptHold { hold, is_started })
            })),
            Step::Release(services) => server.holds.retain(|name, _| !services.contains(name)),
            Step::HandOver(ids) => server.hand_over(ids, world.now),
            Step::Drain(_) => {}
            Step::Inherit { service, addresses } => {
                if !world.inherit(index, service, addresses) {
                    return Err(Trouble::AddressTaken);
                }
            }
            Step::Pause(time) => world.now += time.as_secs(),

            Step::Finish { networks, .. } => {
                server.allowed.clone_from(&networks.placed);
                server.network.take_if(|_| networks.placed.is_empty());
            }
            Step::Clean { shares, images } => server.clean(shares, images),
            Step::Down { services, .. } => {
                let stays = |name| !services.is_empty() && !services.contains(&name);
                server.containers.retain(|own| stays(own.service.clone()));
                server.network.take_if(|_| server.containers.is_empty());
            }
            Step::RemoveVolumes(names) => self.remove_volumes(index, names)?,
            Step::Forget => {
                server.share = None;
                server.clean(&BTreeSet::new(), &BTreeSet::new());
                server.is_reserve_free = true;
            }

            Step::Acknowledge(_)
            | Step::RestoreSnapshot(_)
            | Step::Rename { .. }
            | Step::PrepareRun { .. } => panic!("no modelled project needs {step:?}"),
        }
        Ok(MadeImages::new())
    }

    fn supply(&mut self, index: usize, supply: &Supply) -> Result<MadeImages, Trouble> {
        let (world, project) = (&mut self.simulation.world, &self.simulation.project);
        let mut arrivals = Vec::new();

        match supply {
            Supply::Pull {
                name,
                digest,
                is_optional,
                ..
            } => {
                let image = match digest {
                    Some(digest) => Artifact::by_digest(digest),
                    None => world.registry.resolve(name),
                };
                if image.is_none() && *is_optional {
                    return Ok([(name.clone(), None)].into());
                }
                arrivals.push((Some(name), image));
            }
            Supply::Build(names) => {
                for name in names {
                    let mut services = project.services.values();
                    let version =
                        services.find_map(|own| own.build.filter(|_| own.config.image == *name));
                    let image = version.map(|version| world.build(index, name, version));
                    arrivals.push((Some(name), image));
                }
            }
            Supply::Fetch { image, holder, .. } => {
                let held = || {
                    world.servers[self.members[(*holder)?]]
                        .image(&image.id)
                        .cloned()
                };
                let published = image
                    .digest()
                    .and_then(|digest| Artifact::by_digest(digest));
                arrivals.push((None, published.or_else(held)));
            }
        }

        let server = &mut world.servers[index];
        let mut made = MadeImages::new();
        for (name, image) in arrivals {
            let image = image.ok_or(Trouble::ImageMissing)?;
            if server.is_disk_full && !server.images.contains(&image) {
                return Err(Trouble::NoRoomForImage);
            }

            server.add_image(&image, keep_tag(NAME, &image.identity()));
            if let Some(name) = name {
                server.add_image(&image, name.clone());
                made.insert(name.clone(), Some(server.describe(&image)));
            }
        }
        Ok(made)
    }

    fn stage(&mut self, index: usize, share: &Share, services: &Services) -> Result<(), Trouble> {
        let server = &mut self.simulation.world.servers[index];

        for service in services.iter().filter_map(|name| share.services.get(name)) {
            for hash in service.trees() {
                if server.trees.contains_key(hash) {
                    continue;
                }

                let tree = self.listings.get(hash).ok_or(Trouble::FilesMissing)?;
                if server.is_disk_full {
                    return Err(Trouble::DiskFull);
                }
                server.trees.insert(hash.clone(), Rc::new(tree.clone()));
            }
        }
        Ok(())
    }

    fn write_files(&mut self, index: usize, changes: &FileChanges) -> Result<(), Trouble> {
        changes.announce(&mut self.server(index).records.manifest);

        for (path, hash) in &changes.deletions {
            let server = self.server(index);
            if server.found(path) == Found::Content(hash.clone())
                && let Some(file) = server.files.remove(path)
            {
                let effect = Effect::Deleted(path.clone(), file);
                self.simulation.world.effects.push((index, effect));
            }
        }

        for (path, (entry, expected)) in &changes.writes {
            self.pass(index)?;
            let world = &mut self.simulation.world;
            let server = &mut world.servers[index];

            let Some(hash) = entry.file_hash() else {
                server.roots.insert(path.clone());
                continue;
            };
            let found = server.found(path);
            if expected.as_ref().is_some_and(|expected| *expected != found) {
                return Err(Trouble::FileChanged);
            }

            // The content comes from the server's copy of the tree.
            let is_staged = (changes.tree.iter()).any(|tree| server.trees.contains_key(tree));
            if !is_staged && found != Found::Content(hash.clone()) {
                return Err(Trouble::FilesMissing);
            }

            let (path, content) = (path.clone(), world.contents[hash].clone());
            let file = File {
                content: content.clone(),
                is_deployed: true,
            };
            let old = server.files.insert(path.clone(), file);
            world
                .effects
                .push((index, Effect::Wrote { path, old, content }));
        }

        let records = &mut self.server(index).records;
        changes.settle(&mut records.manifest);
        records
            .installed
            .insert(changes.root.clone(), changes.tree.clone());
        Ok(())
    }

    fn remove_volumes(&mut self, index: usize, names: &BTreeSet<String>) -> Result<(), Trouble> {
        let world = &mut self.simulation.world;
        let server = &mut world.servers[index];

        for name in names {
            let place = Some(Place::Volume(name.clone()));
            if server.containers.iter().any(|user| user.place == place) {
                return Err(Trouble::VolumeInUse);
            }

            server.volumes.remove(name);
            world
                .effects
                .push((index, Effect::RemovedVolume(name.clone())));
        }
        Ok(())
    }
}

/// Returns whether a step needs some room, though no more than the reserve has.
fn writes_to_disk(step: &Step) -> bool {
    matches!(
        step,
        Step::Stage { .. }
            | Step::SaveShare { .. }
            | Step::Record(_)
            | Step::Install(_)
            | Step::WriteFiles(_)
            | Step::Start { .. }
            | Step::StartBeside { .. }
    )
}

impl Server {
    fn save(&mut self, number: ReleaseNumber, share: &Share) {
        self.records.shares.insert(number, Rc::new(share.clone()));

        let shares = self.records.shares.values();
        let images: Vec<Artifact> = shares
            .flat_map(|share| share.services.values())
            .filter_map(|service| self.image(&service.image.id).cloned())
            .collect();
        for image in images {
            self.add_image(&image, keep_tag(NAME, &image.identity()));
        }
    }

    fn clean(&mut self, numbers: &BTreeSet<ReleaseNumber>, images: &BTreeSet<String>) {
        self.records
            .shares
            .retain(|number, _| numbers.contains(number));
        let shares = || self.records.shares.values().chain(&self.share);

        self.trees.retain(|hash, _| {
            let mut mounted = self.containers.iter().flat_map(|own| &own.snapshots);
            shares().any(|share| share.trees().any(|tree| tree == hash))
                || mounted.any(|(_, tree)| tree == hash)
        });
        self.tags.retain(|tag, image| {
            let identity = image.identity();
            let mut services = shares().flat_map(|share| share.services.values());

            *tag != keep_tag(NAME, &identity)
                || images.contains(&identity)
                || services.any(|service| service.image.identity == identity)
                || self.containers.iter().any(|user| user.image == *image)
        });

        self.drop_dangling_images();
        self.is_reserve_free = false;
    }
}
