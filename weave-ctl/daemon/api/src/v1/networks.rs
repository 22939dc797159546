//! Named networks (docs/reference/networks.md).

use std::sync::Arc;

use weave_api_types::v1::networks::{
    CreateNetwork, CreatedNetwork, ListNetworks, NetworkInfo, NetworkList, ReleaseNetwork,
    RemoveNetwork,
};
use weave_api_types::v1::{Done, Error};
use weave_types::network::{GatewayChoice, NetworkReference, NetworkSpec};

use super::host::HostApiState;
use super::rejected;

pub(super) async fn list(host: Arc<HostApiState>, _: ListNetworks) -> Result<NetworkList, Error> {
    host.node.started().await?;
    let table = host.node.networks();
    let mut networks = vec![NetworkInfo::of_default(
        host.endpoints.settings().default_subnet,
    )];
    networks.extend(table.all().iter().map(NetworkInfo::from));
    Ok(NetworkList {
        pool: table.pool(),
        networks,
    })
}

pub(super) async fn create(
    host: Arc<HostApiState>,
    request: CreateNetwork,
) -> Result<CreatedNetwork, Error> {
    let CreateNetwork {
        name,
        subnet,
        internal,
        gateway,
    } = request;
    let spec = NetworkSpec {
        name,
        subnet,
        internal,
        gateway: gateway.map_or(GatewayChoice::Automatic, |gateway| {
            GatewayChoice::At(gateway.into())
        }),
    };

    host.endpoints.control().host.check_isolation().await?;
    let network = host
        .node
        .acquire_network(spec, NetworkReference::User)
        .await?;
    let table = host.node.networks();
    let Some(entry) = table.all().iter().find(|entry| entry.network == network) else {
        return Err(rejected(format!(
            "the network {} was removed at the same time: try again",
            network.name
        )));
    };

    let settings = host.endpoints.settings();
    let bridge = host.endpoints.netlink().link(&settings.bridge).await;
    let bridge = bridge.map_err(|error| rejected(error.to_string()))?;
    let ipv6_subnet = settings
        .ipv6
        .and_then(|range| range.implied(network.subnet));

    Ok(CreatedNetwork {
        network: entry.into(),
        ipv6_subnet: ipv6_subnet.map(|subnet| subnet.to_string()),
        mtu: bridge.mtu,
        weave_bridge: bridge.name,
    })
}

pub(super) async fn release(
    host: Arc<HostApiState>,
    request: ReleaseNetwork,
) -> Result<Done, Error> {
    host.node.withdraw_network(request.name).await?;
    Ok(Done {})
}

pub(super) async fn remove(host: Arc<HostApiState>, request: RemoveNetwork) -> Result<Done, Error> {
    host.node.remove_network(request.name).await?;
    Ok(Done {})
}
