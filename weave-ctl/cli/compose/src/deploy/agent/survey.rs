//! Finds out what a server has of a project, and chooses the agent's target.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use serde_json::json;
use weave_api_types::Report;
use weave_types::paths::is_part_of_host;

use super::model::Directories;
use super::{Agent, former};
use crate::deploy::data::{DataPlace, DataRecord, Presence, ServiceData};
use crate::deploy::ledger::{FORMER, MachineId, ReleaseNumber};
use crate::deploy::protocol::{CheckRequest, Findings, Opening, Survey};
use crate::deploy::share::{REVISION_LABEL, ServiceShare, Share, in_project};
use crate::deploy::source::private_hash;
use crate::deploy::tree::spelled;
use crate::engine::{self, ServiceContainer};
use crate::project::Services;
use crate::{Failure, Outcome, checksum, host_networks};

/// Number of hexadecimal digits in a name that Docker makes up for a volume.
const ANONYMOUS_NAME_LENGTH: usize = 64;

impl Agent<'_> {
    pub(super) async fn open(&mut self, host: String, waits: bool) -> Result<Opening, Failure> {
        if self.env.client().is_read_only() {
            bail!("Your user there may not change weave's networks. Add it to the group weave.");
        }

        self.host = host;
        self.lock = self.store.lock(waits).await?;

        let report = host_networks::report(self.env).await?;
        self.machine = MachineId(report.router.name.clone());
        self.ipam_driver = report
            .plugin
            .as_ref()
            .map(|plugin| plugin.driver_name.clone())
            .unwrap_or_default();
        if self.lock.is_none() {
            return Ok(Opening::Busy(self.machine.clone()));
        }

        let (containers, architecture) =
            tokio::try_join!(engine::containers(self.project), engine::architecture())?;
        self.containers = containers;
        self.load()?;

        let running = self
            .containers
            .iter()
            .filter(|container| container.state.is_running());
        self.was_running = running.map(|container| container.service.clone()).collect();

        Ok(Opening::Open(Box::new(Survey {
            machine: self.machine.clone(),
            architecture,
            ledger: self.ledger.clone(),
            members: members(&report),
            reachable: report
                .router
                .peers
                .iter()
                .map(|peer| MachineId(peer.name.clone()))
                .collect(),
            peers_with_containers: peers_with_containers(&report, self.project),
            services: self
                .containers
                .iter()
                .map(|container| container.service.clone())
                .collect(),
            running: self.was_running.clone(),
        })))
    }

    fn load(&mut self) -> Outcome {
        self.ledger = self.store.ledger()?;
        self.state = match self.store.state()? {
            Some(state) => state,
            None => former::state(self.project)?,
        };

        self.directories = match self.state.directories.clone() {
            Some(directories) => directories,
            None => {
                let former = former::directory(self.project, &self.containers)?;
                Directories {
                    is_in_store: former.is_none(),
                    project: former.unwrap_or_else(|| self.store.root.join("project")),
                    home: std::env::home_dir().unwrap_or_else(|| "/".into()),
                }
            }
        };

        let number = self
            .ledger
            .current()
            .map_or(FORMER, |release| release.number);
        self.current = self.store.share(&number.to_string())?.unwrap_or_default();
        Ok(())
    }

    pub(super) async fn check(&mut self, request: CheckRequest) -> Result<Findings, Failure> {
        let mut share = request.share;
        share.digest = checksum(&serde_json::to_string(&share).map_err(Failure::error)?);

        // If the sources are the server's own directory, what containers write is already in place.
        if request.local_sources.is_some_and(|sources| {
            sources
                .canonicalize()
                .is_ok_and(|path| path == self.directories.project)
        }) {
            let mounts = share
                .services
                .values_mut()
                .flat_map(|service| service.files.values_mut());
            mounts
                .filter(|mount| mount.is_live && !mount.is_vetted)
                .for_each(|mount| mount.tree = None);
        }

        // Only what has containers can be left alone.
        share.left_alone.retain(|name| {
            self.containers
                .iter()
                .any(|container| container.service == *name)
        });
        for name in &share.left_alone {
            let carried = self
                .running_version(name)?
                .or_else(|| self.current.services.get(name).cloned());
            let is_dormant = !self.was_running.contains(name);
            share.services.extend(carried.map(|service| {
                (
                    name.clone(),
                    ServiceShare {
                        is_dormant,
                        ..service
                    },
                )
            }));
        }
        self.target = share;

        let mut findings = self.find_data(request.places).await?;
        findings.is_current = self.target.digest == self.current.digest;
        findings.missing = self
            .target
            .trees()
            .filter(|tree| !self.store.blob(tree).exists())
            .cloned()
            .collect();

        for name in request.images {
            findings
                .images
                .extend(engine::image(&name).await?.map(|image| (name, image)));
        }
        // Not every builder labels its images.
        for image in findings
            .images
            .values_mut()
            .filter(|image| self.state.builds.values().any(|id| *id == image.id))
        {
            image.built_for = Some(self.project.to_owned());
        }
        for (inputs, id) in self
            .state
            .builds
            .iter()
            .filter(|(inputs, _)| request.builds.contains(*inputs))
        {
            findings.builds.extend(
                engine::image(id)
                    .await?
                    .map(|image| (inputs.clone(), image)),
            );
        }

        for relative in request.private_files {
            let path = self.directories.live(&relative);
            let hash = private_hash(&path)
                .map_err(|error| failure!("Cannot read {}: {error}", path.display()))?;

            // The deployment only goes on, and saves the manifest, if its own file is the same.
            if let Some(hash) = hash.filter(|hash| self.state.manifest.acknowledge(&relative, hash))
            {
                findings.own_files.insert(relative, hash);
            }
        }

        self.given_images = findings.images.keys().cloned().collect();
        Ok(findings)
    }

    pub(super) async fn recall(
        &mut self,
        number: ReleaseNumber,
        spared: &Services,
        places: BTreeSet<DataPlace>,
    ) -> Result<Findings, Failure> {
        self.containers = engine::containers(self.project).await?;

        let mut releases = self
            .ledger
            .releases
            .iter()
            .filter(|release| release.number == number);
        let record = releases.find_map(|release| release.servers.get(&self.machine));

        let mut share = match self.store.share(&number.to_string())? {
            Some(share) => share,
            None if record.is_some_and(|record| !record.services.is_empty()) => {
                bail!(
                    "The server has lost its share of release {number}. Deploy the sources instead."
                )
            }
            None => Share {
                outline: json!({"name": self.project}),
                ..Share::default()
            },
        };

        // What a release had found running is part of it. Containers without a revision were never
        // weave's to change.
        let foreign = self
            .containers
            .iter()
            .filter(|container| container.label(REVISION_LABEL).is_none());
        let foreign: Services = foreign.map(|container| container.service.clone()).collect();
        share.left_alone = foreign;
        share
            .left_alone
            .retain(|name| !share.services.contains_key(name));

        let dormant = share
            .services
            .iter()
            .filter(|(_, service)| service.is_dormant);
        share
            .left_alone
            .extend(dormant.map(|(name, _)| name.clone()));

        for name in spared {
            share.services.extend(
                self.running_version(name)?
                    .map(|service| (name.clone(), service)),
            );
            share.digest.clear();
        }

        self.is_target_recalled = true;
        self.is_target_former = number == FORMER;
        self.target = share;
        self.find_data(places).await
    }

    /// Returns a service as it is in the share from which its containers were made.
    fn running_version(&self, name: &str) -> Result<Option<ServiceShare>, Failure> {
        let mut containers = self
            .containers
            .iter()
            .filter(|container| container.service == name);
        let Some(revision) = containers.find_map(|container| container.label(REVISION_LABEL))
        else {
            return Ok(None);
        };

        let is_source = |share: &Share| share.revision(name).is_some_and(|own| own == revision);
        if is_source(&self.current) {
            return Ok(self.current.services.get(name).cloned());
        }

        let source = self.store.shares()?.into_values().find(is_source);
        Ok(source.and_then(|mut share| share.services.remove(name)))
    }

    async fn find_data(&self, mut places: BTreeSet<DataPlace>) -> Result<Findings, Failure> {
        let in_use = self.data_in_use(&self.containers);
        let services = self.target.managed();
        let services: BTreeMap<_, _> = services
            .map(|(name, service)| (name.clone(), self.data_of(service)))
            .collect();

        places.extend(in_use.iter().map(|record| record.place.clone()));
        places.extend(services.values().flat_map(|data| data.local.clone()));

        let mut presence = Vec::new();
        for place in places {
            presence.push((place.clone(), self.presence(&place).await?));
        }

        Ok(Findings {
            directory: self.directories.project.clone(),
            services,
            presence,
            in_use,
            ..Findings::default()
        })
    }

    fn data_of(&self, service: &ServiceShare) -> ServiceData {
        let mut data = ServiceData::of(service);

        // What ran before the first release is on record with absolute paths.
        for (place, _) in service.mounts() {
            if let DataPlace::Path(path) = place {
                let located = self.directories.locate(&path);
                data.mounted
                    .insert(DataPlace::Path(located.display().to_string()));
            }
        }

        data
    }

    pub(super) async fn presence(&self, place: &DataPlace) -> Result<Presence, Failure> {
        Ok(match place {
            DataPlace::Volume(name) if !engine::has_volume(name).await? => Presence::Missing,
            DataPlace::Volume(_) | DataPlace::Anonymous(_) => Presence::Data,
            DataPlace::Path(path) => {
                let relative = in_project(path).unwrap_or_else(|| PathBuf::from(path));
                self.state
                    .manifest
                    .presence(&self.directories.locate(path), &relative)
            }
        })
    }

    /// Returns the writable places of some containers.
    pub(super) fn data_in_use(&self, containers: &[ServiceContainer]) -> BTreeSet<DataRecord> {
        let mut records = BTreeSet::new();

        for container in containers {
            for mount in container.mounts.iter().filter(|mount| mount.is_writable) {
                let place = match &mount.volume {
                    Some(name) if is_anonymous(name) => {
                        DataPlace::Anonymous(mount.destination.clone())
                    }
                    Some(name) => DataPlace::Volume(name.clone()),
                    None if !mount.source.is_absolute()
                        || is_part_of_host(&mount.source.to_string_lossy()) =>
                    {
                        continue;
                    }
                    None => DataPlace::Path(self.spelling_of(&mount.source)),
                };

                // What a container borrows with `volumes_from` is its lender's data.
                let service = self.target.services.get(&container.service);
                let borrows =
                    service.is_some_and(|service| service.definition()["volumes_from"].is_array());
                if borrows
                    && service.is_some_and(|service| service.mounts().all(|(own, _)| own != place))
                {
                    continue;
                }

                records.insert(DataRecord {
                    service: container.service.clone(),
                    place,
                    machine: self.machine.clone(),
                    host: self.host.clone(),
                });
            }
        }

        records
    }

    /// Returns how a share spells a path of this server.
    fn spelling_of(&self, path: &Path) -> String {
        let services = self
            .target
            .services
            .values()
            .chain(self.current.services.values());
        let known =
            services
                .flat_map(|service| service.mounts())
                .find_map(|(place, _)| match place {
                    DataPlace::Path(spelling) if self.directories.locate(&spelling) == path => {
                        Some(spelling)
                    }
                    _ => None,
                });

        known.unwrap_or_else(|| {
            spelled(path.strip_prefix(&self.directories.project).unwrap_or(path))
        })
    }
}

/// Returns whether Docker has made up a volume's name.
fn is_anonymous(name: &str) -> bool {
    name.len() == ANONYMOUS_NAME_LENGTH && name.bytes().all(|byte| byte.is_ascii_hexdigit())
}

fn members(report: &Report) -> BTreeSet<MachineId> {
    let names: Vec<&String> = match &report.cluster {
        Some(cluster) => cluster
            .hosts
            .iter()
            .filter(|host| !host.role.is_excluded())
            .map(|host| &host.name)
            .collect(),
        None => report.router.peers.iter().map(|peer| &peer.name).collect(),
    };

    names.into_iter().cloned().map(MachineId).collect()
}

/// Finds the reachable peers that have names of a project in WeaveDNS.
fn peers_with_containers(report: &Report, project: &str) -> BTreeMap<MachineId, String> {
    let entries = report.dns.iter().flat_map(|dns| &dns.entries);
    let live =
        entries.filter(|entry| entry.tombstone == 0 && entry.namespace.as_deref() == Some(project));
    let origins: BTreeSet<&String> = live.map(|entry| &entry.origin).collect();

    let members = members(report);
    let peers = report
        .router
        .peers
        .iter()
        .filter(|peer| origins.contains(&peer.name));
    peers
        .map(|peer| (MachineId(peer.name.clone()), peer.nick_name.clone()))
        .filter(|(machine, _)| members.contains(machine))
        .collect()
}
