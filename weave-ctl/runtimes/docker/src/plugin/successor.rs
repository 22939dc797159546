//! Works out which container Docker is requesting an address for, so that a recreated container
//! gets the address of the one it replaces.
//!
//! The IPAM request does not name the container. If several containers start at once, the requester
//! cannot be identified. Each then gets its predecessor's address as an additional one at its first
//! update (see [`weave_container_net::former_addresses`]).

use std::time::Duration;

use tokio::time::timeout;
use weave_endpoints::Endpoints;
use weave_types::address::{Address, Cidr};

use crate::{EngineUrl, internals};

/// Time limit for the search. It is needed because a starting engine requests addresses before it
/// answers API requests.
const LIMIT: Duration = Duration::from_millis(700);

/// Returns the address in `range` that is reserved for the container which the engine at `docker`
/// is starting.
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
