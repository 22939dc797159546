//! Puts the target's networks on weave, and tells the daemon which services may start here.

use std::collections::BTreeSet;

use weave_docker::placement::SavedPlacement;

use super::Agent;
use super::process::{docker, run};
use crate::networks::{HostNetworking, NetworkPlan};
use crate::project::{Project, Services, join};
use crate::saved::SavedProject;
use crate::{Failure, Outcome, engine, host_networks};

impl Agent<'_> {
    fn outline(&self) -> Result<Project, Failure> {
        Project::parse(&self.target.outline.to_string())
    }

    /// Returns the services that belong on this server.
    fn placed_services(&self) -> Services {
        let present = self.containers.iter().map(|container| &container.service);
        let left_alone = present.filter(|name| self.target.left_alone.contains(*name));

        self.target
            .services
            .keys()
            .chain(left_alone)
            .cloned()
            .collect()
    }

    async fn host_networking(&self) -> Result<HostNetworking, Failure> {
        host_networks::describe_host(&host_networks::report(self.env).await?).await
    }

    /// Plans the target's networks. With `may_detach`, one that has to be created anew may still
    /// have containers that the rollout replaces.
    pub(super) async fn network_plan(&self, may_detach: bool) -> Result<NetworkPlan, Failure> {
        let outline = self.outline()?;
        let placed = self.placed_services();
        let mut host = self.host_networking().await?;

        let services = placed.iter().filter_map(|name| outline.services.get(name));
        let keys = services.flat_map(|service| service.networks.keys());
        let replaced = self
            .containers
            .iter()
            .filter(|container| !self.target.left_alone.contains(&container.service));
        let replaced: BTreeSet<String> = replaced.map(|container| container.id.clone()).collect();

        for network in keys
            .filter_map(|key| outline.networks.get(key))
            .filter(|_| may_detach)
        {
            if let Some(existing) = host.docker_networks.get_mut(&network.name) {
                existing.containers = &existing.containers - &replaced;
            }
        }

        let mut plan = NetworkPlan::new(&outline, &placed, &host)?;
        if !plan.preparations.is_empty() {
            bail!(
                "An external network is not on weave. Run this there, as root:\n  {}",
                join(&plan.preparations, "\n  ")
            );
        }

        // Networks that are merely unused go at the end.
        let used = plan.used_names();
        plan.outdated.retain(|name| used.contains(name));
        Ok(plan)
    }

    /// Removes the networks whose settings have changed. Their containers are only detached, so that
    /// Compose passes their anonymous volumes on.
    pub(super) async fn remove_networks(&mut self) -> Outcome {
        let plan = self.network_plan(true).await?;
        let containers = engine::containers(self.project).await?;

        for network in &plan.outdated {
            let attached: Vec<_> = containers
                .iter()
                .filter(|container| container.networks.contains(network))
                .collect();
            super::containers::stop(attached.iter().copied()).await?;

            for container in attached {
                run(docker([
                    "network",
                    "disconnect",
                    "--force",
                    network,
                    &container.id,
                ]))
                .await?;
            }
        }

        plan.remove_outdated(&BTreeSet::new(), self.env).await
    }

    pub(super) async fn create_networks(&self) -> Outcome {
        let outline = self.outline()?;
        let host = self.host_networking().await?;
        let mut plan = NetworkPlan::new(&outline, &self.placed_services(), &host)?;
        plan.outdated.clear();

        // What is about to leave must still be able to restart.
        let previous = SavedProject::read(self.project)?.unwrap_or_default();
        let present = self
            .containers
            .iter()
            .map(|container| container.service.clone());
        let allowed = present.chain(self.placed_services()).collect();
        self.save_placement(&outline, allowed, &previous.networks | &plan.used_names())?;

        for network in plan.used() {
            if let Some(warning) = plan
                .create(network, &outline, &host, self.env)
                .await?
                .warning
            {
                self.say(&format!("WARNING: {warning}"));
            }
        }
        Ok(())
    }

    /// Gives up the networks and the services that the target no longer has on this server.
    pub(super) async fn release_networks(&self) -> Outcome {
        let outline = self.outline()?;
        let placed = self.placed_services();
        let previous = SavedProject::read(self.project)?
            .unwrap_or_default()
            .networks;

        let host = self.host_networking().await?;
        let plan = NetworkPlan::new(&outline, &placed, &host)?;

        // A service that is left alone may be on a network that the project has since dropped.
        let has_containers = |name: &&String| {
            host.docker_networks
                .get(*name)
                .is_some_and(|network| !network.containers.is_empty())
        };
        let occupied: BTreeSet<String> = previous.iter().filter(has_containers).cloned().collect();

        plan.remove_outdated(&(&previous - &occupied), self.env)
            .await?;
        self.save_placement(&outline, placed, &occupied | &plan.used_names())
    }

    fn save_placement(
        &self,
        outline: &Project,
        allowed: Services,
        networks: BTreeSet<String>,
    ) -> Outcome {
        let record = SavedProject {
            host: Some(self.host.clone()),
            here: allowed.clone(),
            elsewhere: &outline.service_names() - &allowed,
            services: outline.service_names(),
            networks,
            placement: SavedPlacement {
                directory: self.directories.project.clone(),
                allowed,
                names: outline.dns_names(),
                // Each deployment creates the networks that are missing.
                network_requests: Vec::new(),
            },
            ..SavedProject::default()
        };

        record.write_record(self.project)
    }
}
