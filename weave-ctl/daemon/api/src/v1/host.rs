//! Routes that need the kernel.

use std::sync::Arc;

use weave_api_types::v1::services::{AddService, BindService, RemoveService, ServiceKind};
use weave_api_types::v1::{Done, Error};
use weave_cni::execute::Cni;
use weave_endpoints::Endpoints;
use weave_endpoints::host::{AddHostAddresses, HostAddresses, RemoveHostAddresses};
use weave_endpoints::reconnect::{ReconnectPort, ReconnectedPort};
use weave_firewall::service::{Service, ServiceDirection, ServiceTarget};
use weave_inspect::Inspector;
use weave_inspect::messages::{ClusterView, Outcome, RunProbe, Wanted};
use weave_node_handle::NodeHandle;
use weave_reconciler::HostHandle;
use weave_services::{ServiceChange, Services};

use super::{ApiRoutes, endpoints, networks, policy, rejected, replicas};

/// Parts of the daemon that change or inspect the host.
#[derive(Clone)]
pub struct HostApiState {
    pub node: NodeHandle,
    pub kernel: HostHandle,
    pub services: Services,
    pub inspector: Inspector,
    pub endpoints: Endpoints,
    pub cni: Cni,
}

/// Returns the routes for `kubectl weave`. They change nothing, and reveal no secrets.
pub(crate) fn reader_routes() -> ApiRoutes<Arc<HostApiState>> {
    ApiRoutes::new()
        .with(query)
        .with(probe)
        .with(policy::list)
        .with(policy::show)
        .with(policy::check)
}

pub(crate) fn routes() -> ApiRoutes<Arc<HostApiState>> {
    reader_routes()
        .with(add_addresses)
        .with(remove_addresses)
        .with(add_service)
        .with(bind_service)
        .with(remove_service)
        .with(networks::list)
        .with(networks::create)
        .with(networks::release)
        .with(networks::remove)
        .with(policy::apply)
        .with(policy::delete)
        .with(policy::denials)
        .with(endpoints::find)
        .with(endpoints::attach)
        .with(endpoints::detach)
        .with(endpoints::name)
        .with(replicas::list)
        .with(replicas::hold)
        .with(replicas::release)
        .with(replicas::hand_over)
        .with(replicas::inherit)
        .with(reconnect)
        .with_raw(endpoints::CNI, endpoints::describe_cni, endpoints::run_cni)
}

async fn add_addresses(
    host: Arc<HostApiState>,
    request: AddHostAddresses,
) -> Result<HostAddresses, Error> {
    match host.endpoints.add_host_addresses(request, None).await {
        Err(weave_endpoints::Error::Control(error)) => {
            Err(weave_compat::http::expose_error(error).into())
        }
        added => Ok(added?),
    }
}

async fn remove_addresses(
    host: Arc<HostApiState>,
    request: RemoveHostAddresses,
) -> Result<HostAddresses, Error> {
    Ok(host.endpoints.remove_host_addresses(request).await?)
}

async fn reconnect(
    host: Arc<HostApiState>,
    request: ReconnectPort,
) -> Result<ReconnectedPort, Error> {
    Ok(host.endpoints.reconnect(request).await?)
}

fn targets(texts: &[String]) -> Result<Vec<ServiceTarget>, Error> {
    texts
        .iter()
        .map(|text| text.parse().map_err(rejected))
        .collect()
}

async fn add_service(host: Arc<HostApiState>, request: AddService) -> Result<Done, Error> {
    let service = Service {
        kind: match request.kind {
            ServiceKind::Export => ServiceDirection::Export,
            ServiceKind::Import => ServiceDirection::Import,
            ServiceKind::Route => ServiceDirection::Route,
        },
        listen: request.listen.parse().map_err(rejected)?,
        check: request.check,
        masquerade: request.masquerade,
        targets: targets(&request.targets)?,
    };
    host.services.change(ServiceChange::Add(service)).await?;
    Ok(Done {})
}

async fn bind_service(host: Arc<HostApiState>, request: BindService) -> Result<Done, Error> {
    let listen = request.listen.parse().map_err(rejected)?;
    let change = ServiceChange::Bind(listen, targets(&request.targets)?);
    host.services.change(change).await?;
    Ok(Done {})
}

async fn remove_service(host: Arc<HostApiState>, request: RemoveService) -> Result<Done, Error> {
    let listen = request.listen.parse().map_err(rejected)?;
    host.services.change(ServiceChange::Remove(listen)).await?;
    Ok(Done {})
}

async fn query(host: Arc<HostApiState>, wanted: Wanted) -> Result<ClusterView, Error> {
    Ok(host.inspector.query_cluster(wanted).await?)
}

async fn probe(host: Arc<HostApiState>, request: RunProbe) -> Result<Outcome, Error> {
    Ok(host.inspector.run_probe(request).await?)
}
