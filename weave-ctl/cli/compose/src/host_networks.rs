//! Reads this host's networks, and carries out a [`NetworkPlan`] in the cluster and in Docker.

use std::collections::BTreeSet;

use weave_api_types::Report;
use weave_api_types::network::NetworkState;
use weave_api_types::v1::networks::ReleaseNetwork;
use weave_docker_client::networks::NewNetwork;
use weave_types::network;

use crate::networks::{HostNetworking, NetworkPlan, PlannedNetwork};
use crate::project::Project;
use crate::{Env, Failure, Outcome, TIMEOUT, engine};

/// Returns the daemon's report.
pub(crate) async fn report(env: &Env) -> Result<Report, Failure> {
    let answer = tokio::time::timeout(TIMEOUT, env.client().report()).await;

    answer.map_err(|_| failure!("weave does not answer. Run 'weave doctor'."))?
}

pub(crate) async fn describe_host(report: &Report) -> Result<HostNetworking, Failure> {
    let Some(plugin) = report
        .plugin
        .as_ref()
        .filter(|plugin| !plugin.driver_name.is_empty())
    else {
        bail!(
            "weave's Docker plugin does not run on this host. Check 'weave options' and 'weave doctor'."
        );
    };
    let Some(ipam) = &report.ipam else {
        bail!(
            "Named networks need address allocation. Set the option ipalloc-range on every host."
        );
    };
    let Some((pool, _)) = report.network_pool() else {
        bail!(
            "This cluster needs host keys for named networks. docs/reference/hosts.md describes the switch."
        );
    };

    let mut space = network::Networks::new(Some(pool), None, Vec::new());
    if report
        .cluster
        .as_ref()
        .is_some_and(|cluster| cluster.locked)
    {
        space = space.with_external(ipam.range.parse().map_err(Failure::error)?);
    }

    let default_subnet = ipam.default_subnet.parse().map_err(Failure::error)?;
    let mut subnets = vec![(network::DEFAULT.to_owned(), default_subnet)];
    subnets.extend(
        report
            .networks
            .iter()
            .map(|network| (network.name.clone(), network.subnet)),
    );

    Ok(HostNetworking {
        driver: plugin.driver_name.clone(),
        subnets,
        space,
        fences: false,
        docker_networks: engine::networks(&[&plugin.driver_name, &plugin.mesh_driver_name]).await?,
    })
}

/// A network that exists in the cluster and in Docker.
pub(crate) struct ReadyNetwork {
    /// Request that creates it in Docker.
    pub request: NewNetwork,
    pub warning: Option<String>,
}

impl NetworkPlan {
    /// Removes the networks that the project no longer uses on this host, or whose settings have
    /// changed. `previous` are the networks that it has used so far.
    pub async fn remove_outdated(&self, previous: &BTreeSet<String>, env: &Env) -> Outcome {
        for name in &self.outdated {
            engine::remove_network(name).await?;
        }

        let unused = previous - &self.used_names();
        for name in unused.iter().chain(&self.outdated) {
            release_network(name, env).await?;
        }

        Ok(())
    }

    /// Finds or creates a network in the cluster, and then in Docker.
    pub async fn create(
        &self,
        planned: &PlannedNetwork,
        project: &Project,
        host: &HostNetworking,
        env: &Env,
    ) -> Result<ReadyNetwork, Failure> {
        let name = &planned.name;

        let created = env.client().send(&planned.request).await?;
        let request = planned.docker_request(project, &created, host);
        let existing = host
            .docker_networks
            .get(name)
            .filter(|_| !self.outdated.contains(name));

        let result = match (&created.network, existing) {
            (network, _) if network.state != NetworkState::Active => Err(failure!(
                "This host's network {name} is {}. 'weave doctor' says what to do.",
                network.state
            )),
            (network, _) if network.gateway.is_none() => Err(failure!(
                "The network {name} is in the style of Weave Net. Take the project down on all hosts, and repeat this command \
                 once 'weave network ls' no longer lists it."
            )),
            (network, Some(existing)) if existing.subnet != network.subnet => Err(failure!(
                "Docker's network {name} has another subnet than the cluster's. Run 'docker compose down' and \
                 'docker network rm {name}', and repeat this command."
            )),
            (_, Some(_)) => Ok(()),
            (_, None) => engine::create_network(&request).await,
        };

        result.map(|()| ReadyNetwork {
            request,
            warning: planned.warning_about(&created),
        })
    }
}

/// Gives up this host's use of a cluster network, which is deleted once nothing else uses it.
pub(crate) async fn release_network(name: &str, env: &Env) -> Outcome {
    let name = name.parse().map_err(Failure::error)?;
    env.client().send(&ReleaseNetwork { name }).await?;

    Ok(())
}
