//! Finds the container for which Docker asks the IPAM driver for an address, so that it gets that
//! of its predecessor.
//!
//! The request does not name the container. If several start at once, it stays unknown, and their
//! first update gives them their predecessors' addresses as well (see
//! [`weave_container_net::former_addresses`]).

use std::time::Duration;

use tokio::time::timeout;
use weave_endpoints::Endpoints;
use weave_types::address::{Address, Cidr};

use crate::{EngineUrl, internals};

/// Time limit for the search. An engine that is starting answers no requests, but asks for
/// addresses.
const LIMIT: Duration = Duration::from_millis(700);

/// Returns the address in `range` that waits for the container which the engine at `docker` is
/// starting.
pub(super) async fn address(
    endpoints: &Endpoints,
    docker: Option<&EngineUrl>,
    range: Cidr,
) -> Option<Address> {
    let docker = docker?;
    let awaited = endpoints.awaited_names(range);
    if awaited.is_empty() {
        return None;
    }

    let found = timeout(LIMIT, internals::locked_container(docker, &awaited))
        .await
        .ok()??;
    let mut container = weave_endpoints::EndpointContainer {
        name: found.name.clone(),
        ..Default::default()
    };
    found.label(&mut container).ok()?;

    let workload = container.labels?.workload;
    let inherited = endpoints.inherited_addresses(&workload, range).await;
    inherited.ok()?.first().copied()
}
