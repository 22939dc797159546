//! Named networks (docs/reference/networks.md).

use std::sync::Arc;

use weave_api_types::v1::networks::{CreateNetwork, ListNetworks, NetworkInfo, NetworkList, RemoveNetwork};
use weave_api_types::v1::{Done, Error};
use weave_types::network::{Holder, NetworkSpec};

use super::host::Host;
use super::rejected;

pub(super) async fn list(host: Arc<Host>, _: ListNetworks) -> Result<NetworkList, Error> {
    host.node.started().await?;
    let table = host.node.networks();
    let mut networks = vec![NetworkInfo::of_default(host.endpoints.settings().default_subnet)];
    networks.extend(table.all().iter().map(NetworkInfo::from));
    Ok(NetworkList {
        pool: table.pool(),
        networks,
    })
}

pub(super) async fn create(host: Arc<Host>, request: CreateNetwork) -> Result<NetworkInfo, Error> {
    let CreateNetwork {
        name,
        subnet,
        internal,
    } = request;
    let spec = NetworkSpec {
        name,
        subnet,
        internal,
    };
    let network = host.node.hold_network(spec, Holder::User).await?;
    let table = host.node.networks();
    match table.all().iter().find(|entry| entry.network == network) {
        Some(entry) => Ok(entry.into()),
        None => Err(rejected(format!(
            "the network {} was removed at the same time: try again",
            network.name
        ))),
    }
}

pub(super) async fn remove(host: Arc<Host>, request: RemoveNetwork) -> Result<Done, Error> {
    host.node.remove_network(request.name).await?;
    Ok(Done {})
}
