//! Replaces the project's containers with those of the target.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use weave_docker::placement::UNLISTED_SUFFIX;

use super::Agent;
use super::plan::is_detached;
use super::process::{docker, run};
use crate::deploy::protocol::ServerState;
use crate::deploy::share::{REVISION_LABEL, ServiceShare, port_range};
use crate::engine::{self, ContainerState, ServiceContainer};
use crate::project::{Services, quoted};
use crate::{Failure, Outcome};

/// Label with the number of a container among its service's replicas.
const NUMBER_LABEL: &str = "com.docker.compose.container-number";
/// Time in which the clients on all servers learn that a container has left its service, and finish
/// their requests to it.
const DRAIN_TIME: Duration = Duration::from_secs(3);

impl Agent<'_> {
    pub(super) async fn containers_of(
        &self,
        services: &Services,
    ) -> Result<Vec<ServiceContainer>, Failure> {
        engine::containers_of(self.project, |name| services.contains(name)).await
    }

    fn services<'a>(
        &'a self,
        names: &'a Services,
    ) -> impl Iterator<Item = &'a ServiceShare> + Clone {
        names
            .iter()
            .filter_map(|name| self.target.services.get(name))
    }

    pub(super) async fn stop(&self, services: &Services) -> Outcome {
        stop(&self.containers_of(services).await?).await
    }

    /// Removes the containers that an interrupted deployment has left beside their twins.
    pub(super) async fn remove_leftovers(&self) -> Outcome {
        let containers = engine::containers(self.project).await?;

        let leftovers = containers.iter().filter(|container| {
            // Compose creates a successor, under a temporary name, before it removes the original.
            let is_unborn = container.state == ContainerState::Idle
                && containers.iter().any(|other| {
                    other
                        .id
                        .get(..12)
                        .is_some_and(|id| container.name.starts_with(&format!("{id}_")))
                });

            is_unborn || container.is_unlisted()
        });
        remove(leftovers).await
    }

    pub(super) async fn start(&mut self, services: &Services, restarted: &Services) -> Outcome {
        let containers = engine::containers(self.project).await?;
        self.make_room(services, &containers).await?;

        stop(
            containers
                .iter()
                .filter(|container| restarted.contains(&container.service)),
        )
        .await?;
        self.update_live_files(services)?;

        // Compose would start a container that has lost a network as it is.
        let mut own = containers.iter().filter(|container| {
            services.contains(&container.service) && self.is_up_to_date(container)
        });
        let is_forced =
            own.any(|container| is_detached(container, &self.target.services[&container.service]));
        let options: &[&str] = if is_forced {
            &["--detach", "--force-recreate"]
        } else {
            &["--detach"]
        };

        if let Err(failure) = self.compose_up(options, services).await {
            return Err(self.with_last_lines(failure, services).await);
        }
        self.settle_names(&self.containers_of(services).await?)
            .await
    }

    /// Frees the ports and names that some services take over from others, which leave or change later.
    async fn make_room(&self, names: &Services, containers: &[ServiceContainer]) -> Outcome {
        let ports: Vec<_> = self
            .services(names)
            .flat_map(ServiceShare::host_ports)
            .collect();

        let outdated = containers.iter().filter(|container| {
            let service = &container.service;
            !names.contains(service)
                && !self.target.left_alone.contains(service)
                && !self.is_up_to_date(container)
        });

        let holders = outdated.clone().filter(|container| {
            let mut held = container
                .host_ports
                .iter()
                .filter_map(|port| port_range(port));
            let is_on_host = container.networks.contains("host") && !ports.is_empty();

            is_on_host
                || held.any(|held| {
                    ports
                        .iter()
                        .any(|port| port.start() <= held.end() && held.start() <= port.end())
                })
        });
        stop(holders).await?;

        for container in outdated {
            if self
                .services(names)
                .any(|service| service.container_name() == Some(&container.name))
            {
                stop([container]).await?;
                rename(container, &format!("{}-replaced", container.name)).await?;
            }
        }
        Ok(())
    }

    /// Runs `docker compose up` for exactly these services.
    async fn compose_up(&mut self, options: &[&str], services: &Services) -> Outcome {
        let mut command = self.compose_command(&self.store.model_path()).await?;
        command
            .args(["--progress", "quiet", "up", "--no-deps"])
            .args(options)
            .arg("--")
            .args(services);

        let moved = self.point_names_at_target(self.services(services)).await?;
        let outcome = self.while_reporting(services, run(command)).await;

        outcome.and(super::images::restore_names(moved).await)
    }

    /// Starts new containers beside the old ones. They only get traffic once they are ready, and the
    /// old ones only stop once they get none.
    pub(super) async fn start_first(&mut self, name: &str) -> Outcome {
        let services = Services::from([name.to_owned()]);
        let replicas: usize = self.services(&services).map(ServiceShare::replicas).sum();
        self.update_live_files(&services)?;

        let mut old = self.containers_of(&services).await?;
        old.retain(|container| !self.is_up_to_date(container));
        let scale = format!("--scale={name}={}", old.len() + replicas);

        self.compose_up(&["--no-start", "--no-recreate", &scale], &services)
            .await?;
        let mut new = self.containers_of(&services).await?;
        new.retain(|container| {
            self.is_up_to_date(container) && container.state == ContainerState::Idle
        });
        for container in &new {
            unlist(container).await?;
        }

        let started = match self
            .compose_up(&["--detach", "--no-recreate", &scale], &services)
            .await
        {
            Ok(()) => self.await_ready(&services, Duration::ZERO).await,
            Err(failure) => Err(failure),
        };
        if started.is_err() {
            return started.and(remove(&new).await);
        }

        let mut all = self.containers_of(&services).await?;
        all.retain(|container| self.is_up_to_date(container));
        self.settle_names(&all).await?;

        drain(&old).await?;
        remove(&old).await
    }

    /// Returns the name that a container of the target should have.
    pub(super) fn proper_name(&self, container: &ServiceContainer) -> Option<String> {
        container
            .label(REVISION_LABEL)
            .filter(|_| self.is_up_to_date(container))?;
        let service = self.target.services.get(&container.service)?;

        let number = container.label(NUMBER_LABEL)?;
        let usual = format!(
            "{}-{}-{number}{}",
            self.project, container.service, service.name_suffix
        );
        Some(service.container_name().map_or(usual, str::to_owned))
    }

    async fn settle_names(&self, containers: &[ServiceContainer]) -> Outcome {
        for container in containers {
            if let Some(name) = self
                .proper_name(container)
                .filter(|name| *name != container.name)
            {
                rename(container, &name).await?;
            }
        }

        Ok(())
    }

    /// Removes what the target doesn't have, and fails unless all that it has is there.
    pub(super) async fn finish(&mut self, skipped: &Services) -> Result<ServerState, Failure> {
        let mut leaving = engine::containers(self.project).await?;
        leaving.retain(|container| self.is_leaving(container));

        let moved = leaving
            .iter()
            .filter(|container| self.target.outline["services"][&container.service].is_object());
        drain(moved).await?;
        remove(&leaving).await?;

        self.update_live_files(&self.target.services.keys().cloned().collect())?;
        self.containers = engine::containers(self.project).await?;
        self.settle_names(&self.containers).await?;
        let built = self
            .target
            .managed()
            .map(|(_, service)| service)
            .filter(|service| service.image.is_built);
        self.point_names_at_target(built).await?;
        self.release_networks().await?;
        self.verify(skipped)?;

        let mut addresses = BTreeMap::new();
        for container in self
            .containers
            .iter()
            .filter(|container| container.state.is_running())
        {
            let all: &mut BTreeSet<String> =
                addresses.entry(container.service.clone()).or_default();
            all.extend(container.addresses.clone());
        }
        Ok(ServerState {
            in_use: self.data_in_use(&self.containers),
            addresses,
        })
    }

    fn verify(&self, skipped: &Services) -> Outcome {
        let is_exempt =
            |name: &String| skipped.contains(name) || self.target.left_alone.contains(name);

        let mut checked = self
            .containers
            .iter()
            .filter(|container| !is_exempt(&container.service));
        if let Some(stray) = checked.find(|container| !self.is_up_to_date(container)) {
            bail!(
                "The container {} is not of this release.",
                quoted(&stray.name)
            );
        }

        for (name, service) in self
            .target
            .services
            .iter()
            .filter(|(name, _)| !is_exempt(name))
        {
            let count = self
                .containers
                .iter()
                .filter(|container| container.service == *name)
                .count();
            if count != service.replicas() {
                bail!(
                    "{name} has {count} containers instead of {}.",
                    service.replicas()
                );
            }
        }

        Ok(())
    }
}

pub(super) async fn stop<'a>(
    containers: impl IntoIterator<Item = &'a ServiceContainer>,
) -> Outcome {
    let alive = containers
        .into_iter()
        .filter(|container| !matches!(container.state, ContainerState::Exited(_)));

    for_all("stop", alive).await
}

/// Stops and removes containers, but not their volumes.
async fn remove<'a>(containers: impl IntoIterator<Item = &'a ServiceContainer>) -> Outcome {
    let containers: Vec<_> = containers.into_iter().collect();

    stop(containers.iter().copied()).await?;
    for_all("rm", containers).await
}

async fn for_all<'a>(
    verb: &str,
    containers: impl IntoIterator<Item = &'a ServiceContainer>,
) -> Outcome {
    let ids: Vec<&str> = containers
        .into_iter()
        .map(|container| container.id.as_str())
        .collect();
    if ids.is_empty() {
        return Ok(());
    }

    run(docker([&[verb], &ids[..]].concat())).await
}

async fn rename(container: &ServiceContainer, name: &str) -> Outcome {
    run(docker(["rename", &container.id, name])).await
}

async fn unlist(container: &ServiceContainer) -> Outcome {
    rename(container, &format!("{}{UNLISTED_SUFFIX}", container.name)).await
}

/// Takes running containers out of their service, and waits until they get no more requests.
async fn drain<'a>(containers: impl IntoIterator<Item = &'a ServiceContainer>) -> Outcome {
    let running: Vec<_> = containers
        .into_iter()
        .filter(|container| container.state.is_running())
        .collect();

    for container in &running {
        unlist(container).await?;
    }
    if !running.is_empty() {
        tokio::time::sleep(DRAIN_TIME).await;
    }
    Ok(())
}
