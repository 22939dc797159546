//! Routes by which a deployment replaces the containers of a service.

use std::sync::Arc;

use weave_api_types::v1::{Done, Error};
use weave_endpoints::replicas::{
    HandOver, HandedOver, HoldService, InheritAddresses, ListReplicas, ReleaseService, Replicas,
};

use super::host::HostApiState;

/// Runs a change to its end, even if the client goes away.
async fn complete<T: Send + 'static>(
    change: impl Future<Output = Result<T, weave_endpoints::Error>> + Send + 'static,
) -> Result<T, Error> {
    let result = tokio::spawn(change).await;

    Ok(result.unwrap_or(Err(weave_node::RequestError::Stopping.into()))?)
}

pub(super) async fn list(
    host: Arc<HostApiState>,
    request: ListReplicas,
) -> Result<Replicas, Error> {
    Ok(host.endpoints.replicas(&request.project).await)
}

pub(super) async fn hold(host: Arc<HostApiState>, request: HoldService) -> Result<Done, Error> {
    complete(async move { host.endpoints.hold_service(request).await }).await?;
    Ok(Done {})
}

pub(super) async fn release(
    host: Arc<HostApiState>,
    request: ReleaseService,
) -> Result<Done, Error> {
    complete(async move { host.endpoints.release_service(&request.service).await }).await?;
    Ok(Done {})
}

pub(super) async fn hand_over(
    host: Arc<HostApiState>,
    request: HandOver,
) -> Result<HandedOver, Error> {
    complete(async move { host.endpoints.hand_over(request).await }).await
}

pub(super) async fn inherit(
    host: Arc<HostApiState>,
    request: InheritAddresses,
) -> Result<Done, Error> {
    complete(async move { host.endpoints.inherit(request).await }).await?;
    Ok(Done {})
}
