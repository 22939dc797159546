//! Collects what the container runtimes know about this host's containers, to answer cluster
//! queries (control.md 9.1).

use std::path::PathBuf;
use std::time::Duration;

use futures_util::FutureExt as _;
use tokio::time::timeout;
use weave_docker_client::containers::{self, Selection};
use weave_docker_client::{EngineUrl, Filter};
use weave_endpoints::{Endpoints, Record};
use weave_inspect::messages::{ContainerState, Wanted};
use weave_inspect::{Attachment, Attachments};
use weave_policy::workload::Workload;
use weave_types::address::IpNetwork;

/// Time limit for each source. A hung Docker must not make this host look down.
const TIMEOUT: Duration = Duration::from_secs(1);

/// Returns the inspector's source. `docker` is the address of the engine, if there is one.
pub(crate) fn source(
    endpoints: Endpoints,
    docker: Option<EngineUrl>,
    data_dir: PathBuf,
) -> Attachments {
    Box::new(move |wanted| {
        list(endpoints.clone(), docker.clone(), data_dir.clone(), wanted).boxed()
    })
}

async fn list(
    endpoints: Endpoints,
    docker: Option<EngineUrl>,
    data_dir: PathBuf,
    wanted: Wanted,
) -> Vec<Attachment> {
    let records = timeout(
        TIMEOUT,
        endpoints.records(|record| wanted.states || !record.is_stopped()),
    );
    let stopped = async {
        let Some(docker) = docker.as_ref().filter(|_| wanted.states) else {
            return Vec::new();
        };
        let listed = timeout(
            TIMEOUT,
            weave_docker::plugin::stopped::list(docker, &data_dir),
        )
        .await;
        listed.ok().and_then(Result::ok).unwrap_or_default()
    };

    let (records, stopped, paused, unhealthy) = tokio::join!(
        records,
        stopped,
        ids_matching(docker.as_ref(), &wanted, "status", "paused"),
        ids_matching(docker.as_ref(), &wanted, "health", "unhealthy")
    );

    let mut records = records.unwrap_or_else(|_| { tracing::warn!("the answer to a cluster query lacks this host's containers, which were not listed in time"); Vec::new() });
    // Add Docker's stopped containers as records without a port. They go last, so that a container
    // that already has a record is listed only once.
    records.extend(stopped.into_iter().map(|container| Record {
        container,
        ..Record::default()
    }));
    records
        .iter()
        .map(|record| describe(&endpoints, record, &paused, &unhealthy))
        .collect()
}

/// Returns the IDs of Docker's containers that match a filter. The list is empty if the query does
/// not ask for states, or if Docker does not answer in time.
async fn ids_matching(
    docker: Option<&EngineUrl>,
    wanted: &Wanted,
    key: &'static str,
    value: &'static str,
) -> Vec<String> {
    let Some(docker) = docker.filter(|_| wanted.states) else {
        return Vec::new();
    };

    let selection = Selection::Matching(Filter { key, value });
    match timeout(TIMEOUT, containers::ids(docker, selection)).await {
        Ok(Ok(ids)) => ids.iter().map(ToString::to_string).collect(),
        _ => Vec::new(),
    }
}

/// Describes a container. `paused` and `unhealthy` list the IDs that Docker reports in these
/// states.
fn describe(
    endpoints: &Endpoints,
    record: &Record,
    paused: &[String],
    unhealthy: &[String],
) -> Attachment {
    let container = &record.container;
    let state = if record.is_stopped() {
        ContainerState::Stopped
    } else if paused.contains(&container.id) {
        ContainerState::Paused
    } else if unhealthy.contains(&container.id) {
        ContainerState::Unhealthy
    } else {
        ContainerState::Running
    };
    let workload = match &container.labels {
        Some(labels) => Workload::clone(&labels.workload),
        None => Workload {
            name: container.name.clone(),
            ..Workload::default()
        },
    };

    let mut unnamed = record.networks();
    unnamed.retain(|address| record.named_addresses().all(|named| named.cidr != *address));

    Attachment {
        id: container.id.clone(),
        workload,
        aliases: container.aliases.clone(),
        state,
        addresses: with_implied_ipv6(endpoints, &record.networks()),
        inherited: with_implied_ipv6(endpoints, &unnamed),
    }
}

/// Returns the addresses of `networks`, together with the IPv6 addresses that they imply.
fn with_implied_ipv6(endpoints: &Endpoints, networks: &[IpNetwork]) -> Vec<std::net::IpAddr> {
    let all = weave_host_net::ipv6::complete(endpoints.settings().ipv6, networks);
    all.iter().map(IpNetwork::ip).collect()
}
