//! Compares the target with what runs on the server.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::Agent;
use crate::deploy::data::Presence;
use crate::deploy::health::{Observation, Verdict, judge};
use crate::deploy::protocol::{Change, Departure, ServerPlan, ServicePlan};
use crate::deploy::share::{
    Lifetime, MountedTree, PinnedImage, REVISION_LABEL, ServiceShare, entries,
};
use crate::deploy::summary::list_paths;
use crate::deploy::tree::spelled;
use crate::engine::{self, ContainerState, Image, ServiceContainer};
use crate::project::quoted;
use crate::{Failure, Outcome};

impl Agent<'_> {
    pub(super) async fn plan(
        &mut self,
        images: &BTreeMap<String, Image>,
    ) -> Result<ServerPlan, Failure> {
        let mut plan = ServerPlan::default();

        if self.is_target_recalled {
            self.check_images().await?;
        } else {
            self.pin_images(images);
            self.settle_mounts(&mut plan)?;
        }
        let has_file_changes = self.plan_live_files(&mut plan)?;

        let networks = self.network_plan(true).await?;
        plan.has_outdated_networks = !networks.outdated.is_empty();

        for (name, service) in self.target.managed() {
            let planned = self
                .plan_service(name, service, &networks.outdated, &mut plan.warnings)
                .await?;
            plan.services.insert(name.clone(), planned);
        }
        self.plan_departures(&mut plan);

        plan.left_alone = self
            .target
            .services
            .keys()
            .filter(|name| self.target.left_alone.contains(*name))
            .cloned()
            .collect();
        plan.missing = self.store.missing(self.target.trees())?;
        plan.is_new = !self.target.is_equivalent(&self.current);
        plan.is_settled = !plan.is_new
            && !has_file_changes
            && plan.leaving.is_empty()
            && self.target.outline == self.current.outline
            && self.containers.iter().all(|container| {
                self.proper_name(container)
                    .is_none_or(|name| name == container.name)
            })
            && plan
                .services
                .values()
                .all(|service| service.change == Change::Keep && service.is_serving);

        if self.ledger.releases.is_empty()
            && !self.directories.is_in_store
            && !self.is_target_recalled
        {
            plan.warnings.push(format!("The project is taken over in {}. From now on, don't run 'docker compose up' there.", self.directories.project.display()));
        }

        plan.warnings.extend(networks.warnings);
        Ok(plan)
    }

    fn pin_images(&mut self, images: &BTreeMap<String, Image>) {
        for (name, service) in &mut self.target.services {
            if let Some(image) = images
                .get(service.image_name())
                .filter(|_| !self.target.left_alone.contains(name))
            {
                service.image = PinnedImage {
                    id: image.id.clone(),
                    identity: image.identity.clone(),
                    is_built: self.state.builds.values().any(|id| *id == image.id),
                };
            }
        }
    }

    async fn check_images(&self) -> Outcome {
        for (name, service) in self.target.managed() {
            if engine::image(&service.image.id).await?.is_none() {
                bail!(
                    "The image that {name} had in that release has been removed. Deploy its sources instead."
                );
            }
        }

        Ok(())
    }

    /// Adapts the target's mounts to what the server already has at their paths.
    fn settle_mounts(&mut self, plan: &mut ServerPlan) -> Outcome {
        let mounts: BTreeMap<PathBuf, MountedTree> = self
            .target
            .managed()
            .flat_map(|(_, service)| service.files.clone())
            .collect();

        for (relative, mut mount) in mounts {
            self.check_complete(&relative, &mount)?;

            // A snapshot would hide what, say, a job on the server puts there.
            if let Some(tree) = mount
                .tree
                .as_ref()
                .filter(|_| !mount.is_live && !mount.is_file)
            {
                let path = self.directories.live(&relative);
                mount.is_live = path
                    .metadata()
                    .map_or_else(|_| !crate::files::is_missing(&path), |found| found.is_dir())
                    && self.state.manifest.has_extra_files(
                        &path,
                        &relative,
                        &self.store.tree(tree)?,
                    );
            }

            // Files of a developer's database must not get among those of the server's.
            let may_be_data = mount.is_live && !mount.is_vetted && !mount.is_file;
            if may_be_data
                && self
                    .live_changes(&relative, &mount)?
                    .is_some_and(|changes| !changes.kept.is_empty())
            {
                plan.warnings.push(format!(
                    "Nothing in {} is updated: it has changed on the server, and without Git, weave cannot tell code from data. \
                     If it is code, mount it with ':ro', or put the project into Git.",
                    quoted(&spelled(&relative))
                ));
                mount.tree = None;
            }

            for (name, service) in &mut self.target.services {
                if let Some(own) = service
                    .files
                    .get_mut(&relative)
                    .filter(|_| !self.target.left_alone.contains(name))
                {
                    own.clone_from(&mount);
                }
            }
        }

        Ok(())
    }

    fn earlier_mount(&self, relative: &Path) -> Option<&MountedTree> {
        self.current
            .services
            .values()
            .find_map(|service| service.files.get(relative))
    }

    /// Fails if the deploying machine lacks a path that has to come from there.
    fn check_complete(&self, relative: &Path, mount: &MountedTree) -> Outcome {
        if mount.tree.is_some() || mount.empty.is_some() {
            return Ok(());
        }

        let path = self.directories.live(relative);
        let name = quoted(&spelled(relative));

        if mount.is_file && !path.exists() {
            bail!(
                "{name} is missing, or doesn't travel because it is mounted writable and Git ignores it. Create it, mount it with \
                 ':ro', or put it at {} on the server.",
                path.display()
            );
        }
        if !mount.is_file
            && self
                .earlier_mount(relative)
                .is_some_and(|earlier| earlier.tree.is_some())
        {
            bail!(
                "The last release had {name}, which this machine lacks. Restore it, create it empty, or remove its mount."
            );
        }

        Ok(())
    }

    /// Returns whether any live path has to be updated.
    fn plan_live_files(&self, plan: &mut ServerPlan) -> Result<bool, Failure> {
        let mut has_changes = false;
        let mut kept = BTreeSet::new();

        for (root, mount) in self.live_mounts() {
            if let Some(changes) = self.live_changes(&root, &mount)? {
                has_changes = true;
                kept.extend(changes.kept);
            }
            if mount.tree.is_none()
                && matches!(self.directories.live(&root).try_exists(), Ok(false))
            {
                plan.empty_directories.insert(root);
            }
        }

        if !kept.is_empty() {
            plan.warnings.push(format!(
                "The server keeps its own version of {}. To deploy yours, remove those below {}.",
                list_paths(&kept),
                self.directories.project.display()
            ));
        }
        Ok(has_changes)
    }

    /// Returns whether a container was made from the target.
    pub(super) fn is_up_to_date(&self, container: &ServiceContainer) -> bool {
        match container.label(REVISION_LABEL) {
            Some(revision) => self
                .target
                .revision(&container.service)
                .is_some_and(|own| own == revision),
            None => self.is_target_former && self.target.services.contains_key(&container.service),
        }
    }

    pub(super) fn lifetime(&self, name: &str) -> Lifetime {
        let service = self.target.services.get(name);

        service.map_or(Lifetime::Any, |service| {
            service.lifetime(self.was_running.contains(name))
        })
    }

    async fn plan_service(
        &self,
        name: &str,
        service: &ServiceShare,
        outdated_networks: &[String],
        warnings: &mut Vec<String>,
    ) -> Result<ServicePlan, Failure> {
        let own = self
            .containers
            .iter()
            .filter(|container| container.service == name);
        let (unlisted, containers): (Vec<_>, Vec<_>) =
            own.cloned().partition(ServiceContainer::is_unlisted);

        let loses_network = containers.iter().any(|container| {
            is_detached(container, service)
                || outdated_networks
                    .iter()
                    .any(|network| container.networks.contains(network))
        });
        let is_stopped = |container: &ServiceContainer| {
            matches!(
                container.state,
                ContainerState::Idle | ContainerState::Exited(_)
            )
        };

        let change = if containers.is_empty() {
            Change::Create
        } else if loses_network
            || !containers
                .iter()
                .all(|container| self.is_up_to_date(container))
        {
            Change::Update
        } else if containers.len() != service.replicas() || !unlisted.is_empty() {
            Change::Scale
        } else if containers.iter().any(is_stopped) {
            Change::Start
        } else {
            Change::Keep
        };

        let is_running = containers
            .iter()
            .any(|container| container.state.is_running());
        let is_serving = |container: &ServiceContainer| {
            container.state.is_serving()
                && judge(
                    container,
                    self.lifetime(name),
                    Duration::ZERO,
                    Observation::default(),
                ) == Verdict::Ready
        };

        let mut data = BTreeSet::new();
        if change == Change::Update && !service.ignores_volumes() {
            for record in self.data_in_use(&containers) {
                if self.presence(&record.place).await? == Presence::Data {
                    data.insert(record.place);
                }
            }
        }
        let has_other_image = containers
            .iter()
            .any(|container| container.image != service.image.id);

        let mut starts_first = service.asks_to_start_first()
            && change == Change::Update
            && is_running
            && !loses_network;
        if let Some(obstacle) = self
            .obstacle_to_overlap(name, service, !data.is_empty())
            .filter(|_| starts_first)
        {
            warnings.push(format!(
                "{name} stops before it starts again, despite 'order: start-first': {obstacle}."
            ));
            starts_first = false;
        }

        Ok(ServicePlan {
            change,
            depends_on: service.depends_on.clone(),
            is_unchanged: self.current.revision(name) == self.target.revision(name),
            is_job: service.is_job,
            is_built: service.image.is_built,
            starts_first,
            is_running,
            is_serving: !containers.is_empty() && containers.iter().all(is_serving),
            exposed_data: if has_other_image {
                data
            } else {
                BTreeSet::new()
            },
        })
    }

    fn obstacle_to_overlap(
        &self,
        name: &str,
        service: &ServiceShare,
        has_data: bool,
    ) -> Option<&'static str> {
        if self
            .target
            .services
            .values()
            .any(|other| other.lenders().any(|lender| lender == name))
        {
            Some("another service shares its container")
        } else if has_data {
            // Two database servers on one directory destroy it.
            Some(
                "two containers would write to its data. If they may, give it the label weave.volumes=ignore",
            )
        } else {
            service.obstacle_to_overlap()
        }
    }

    /// Returns whether a container's service no longer belongs on this server.
    pub(super) fn is_leaving(&self, container: &ServiceContainer) -> bool {
        !self.target.services.contains_key(&container.service)
            && !self.target.left_alone.contains(&container.service)
    }

    fn plan_departures(&self, plan: &mut ServerPlan) {
        for container in &self.containers {
            let name = &container.service;
            if container.state.is_running() {
                plan.addresses
                    .entry(name.clone())
                    .or_default()
                    .extend(container.addresses.clone());
            }
            if !self.is_leaving(container) {
                continue;
            }

            let earlier = self.current.services.get(name);
            let has_data = !earlier.is_some_and(ServiceShare::ignores_volumes)
                && !self.data_in_use(std::slice::from_ref(container)).is_empty();
            let is_exclusive = has_data || earlier.is_none_or(ServiceShare::has_static_address);
            plan.leaving.insert(
                name.clone(),
                if is_exclusive {
                    Departure::First
                } else {
                    Departure::Last
                },
            );

            if has_data
                && container.state.is_running()
                && self.target.outline["services"][name].is_object()
            {
                plan.warnings.push(format!(
                    "{name} still runs here. If you have copied its data, that copy is out of date."
                ));
            }
        }
    }
}

/// Returns whether a container lacks one of its service's networks.
pub(super) fn is_detached(container: &ServiceContainer, service: &ServiceShare) -> bool {
    let mut names =
        entries(&service.model["networks"]).filter_map(|(_, network)| network["name"].as_str());

    names.any(|name| !container.networks.contains(name))
}
