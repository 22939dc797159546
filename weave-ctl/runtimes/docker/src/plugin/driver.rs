//! Docker network driver: creates networks and endpoints, and connects containers to them
//! (control.md 4.9, 4.10).
//!
//! `Plugin` contains the state that all drivers share, and has one method for each call of the
//! driver protocol. A `NetworkDriver` describes one of the sockets at which Docker finds the
//! plugin.

use std::path::Path;
use std::sync::Arc;

use serde_json::{Value, json};
use weave_container_net::plugin_pair;
use weave_containers::{DockerNetworkId, EndpointId, JoinAdmission, JoinRequest, TrackerEvent};
use weave_netlink::{Mac, mac_text};
use weave_types::address::{IpNetwork, ipv4, network};
use weave_types::usable;

use super::backend::PluginBackend;
use super::backlog::{Backlog, PendingRemoval};
use super::bridge_ipam::LatestAddresses;
use super::ipam::{PromisedAddresses, UnreleasedAddresses};
use super::named::PendingNetworkChanges;
use super::server::PluginRequest;
use super::{PluginRefusal, routes};
use crate::lifecycle::{DockerHost, LifecycleHandle, finishing};
use crate::network_records::{
    self, DockerNetworkKind, DockerNetworkRecord, DockerNetworkStore, GENERIC,
};
use crate::{DockerError, EngineUrl, NoEngine, bridge_options, internals};

/// Option of an endpoint that names its interface in the container.
const INTERFACE_NAME: &str = "com.docker.network.endpoint.ifname";

/// Network driver, as registered at Docker.
#[derive(Clone, Debug)]
pub struct NetworkDriver {
    /// Name of the driver's socket, without `.sock`.
    pub name: String,
    /// Scope of the driver's networks.
    pub scope: DriverScope,
    /// IPAM driver at the same socket, if there is one.
    pub ipam: Option<IpamDriver>,
}

/// Kind of an IPAM driver.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IpamDriver {
    /// Weave Net's IPAM driver, for networks that use weave's own network drivers.
    Mesh,
    /// IPAM driver for the Docker bridge networks that represent named networks.
    Bridge,
}

impl NetworkDriver {
    /// Describes the driver whose socket is at `path`.
    pub(crate) fn at(path: &Path, is_mesh: bool) -> Self {
        Self {
            name: crate::options::driver_name(Some(path)),
            scope: if is_mesh {
                DriverScope::Local
            } else {
                DriverScope::GlobalIfClusterStore
            },
            ipam: Some(if is_mesh {
                IpamDriver::Mesh
            } else {
                IpamDriver::Bridge
            }),
        }
    }
}

/// Scope of a driver's networks, as Docker defines it.
#[derive(Clone, Copy, Debug)]
pub enum DriverScope {
    /// Network exists on all hosts of a cluster store or swarm.
    Global,
    /// Network exists on one host.
    Local,
    /// Global if the engine has a cluster store, else local: an engine without a store cannot keep
    /// global networks.
    GlobalIfClusterStore,
}

impl DriverScope {
    /// Returns Docker's name of the scope.
    #[must_use]
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::GlobalIfClusterStore if !has_cluster_store() => "local",
            Self::Global | Self::GlobalIfClusterStore => "global",
            Self::Local => "local",
        }
    }
}

/// Returns whether this host's engine is known to use a cluster store. It may still be starting, so
/// it can't be asked, and an error in place of a scope would make it drop the driver.
fn has_cluster_store() -> bool {
    internals::has_cluster_store(Path::new("/")).unwrap_or_else(|error| {
        tracing::warn!(%error, "cannot tell whether Docker has a cluster store; its networks are local");
        false
    })
}

/// Network plugin for all drivers.
pub struct Plugin<B> {
    /// Source of addresses and interfaces.
    pub backend: B,
    /// Work that was deferred while the daemon was unavailable.
    pub(crate) backlog: Backlog,
    /// Address of the Docker engine; `None` if there is none.
    pub docker: Option<EngineUrl>,
    /// Names of weave's drivers: first the one with [`IpamDriver::Bridge`], then the one with
    /// [`IpamDriver::Mesh`].
    pub drivers: Vec<String>,
    /// Networks with their options.
    pub networks: Arc<DockerNetworkStore>,
    /// Set if Docker itself runs this plugin (a managed or "v2" plugin), in which case it decides
    /// for all networks whether they get a multicast route. If `None`, each network has its own
    /// option.
    pub v2_multicast: Option<bool>,
    /// Access to container management in the daemon; `None` in the standby process.
    pub(crate) containers: Option<ContainerServices>,
    pub(crate) changes: PendingNetworkChanges,
    pub(crate) promised: PromisedAddresses,
    pub(crate) unreleased: UnreleasedAddresses,
    pub(crate) latest: LatestAddresses,
}

/// The parts of the daemon that manage the containers behind the endpoints.
pub(crate) struct ContainerServices {
    pub(crate) host: Arc<DockerHost>,
    pub(crate) lifecycle: LifecycleHandle,
}

impl<B: PluginBackend> Plugin<B> {
    /// Returns the address of the engine, for a request that needs one.
    pub(super) fn engine(&self) -> Result<&EngineUrl, DockerError> {
        Ok(self.docker.as_ref().ok_or(NoEngine)?)
    }

    /// Carries out the removals that the standby process reported to Docker as done while the
    /// daemon was unavailable. After an error they are still pending.
    pub(crate) async fn catch_up(&self) -> Result<(), PluginRefusal> {
        if B::STANDBY {
            return Ok(());
        }

        for removal in self
            .backlog
            .take_removals()
            .await
            .map_err(PluginRefusal::Backlog)?
        {
            match removal {
                PendingRemoval::Endpoint(id) => self.delete_endpoint(&id).await,
                PendingRemoval::Address(address) => {
                    self.promised.remove(address.into());
                    if let Err(error) = self.backend.release(address.into()).await {
                        tracing::info!(
                            %error,
                            %address,
                            "cannot release an address that Docker returned while weave was unavailable"
                        );
                    }
                }
            }
        }

        Ok(())
    }

    /// Handles `CreateNetwork`.
    pub(super) fn create_network(&self, request: &PluginRequest) -> Result<(), PluginRefusal> {
        // A managed plugin receives this request for every network on every node. It uses its own
        // multicast setting instead of the request's options.
        let multicast = match self.v2_multicast {
            Some(multicast) => Some(multicast),
            None => {
                check_no_bridge_option(request)?;
                network_records::multicast_of_request(request.options.as_ref())?
            }
        };

        // Skip subnets from Docker's `null` IPAM driver. It assigns no addresses, and reports
        // 0.0.0.0/0 as a placeholder.
        let subnets: Vec<_> = request
            .ipv4_data
            .iter()
            .chain(&request.ipv6_data)
            .flatten()
            .filter(|subnet| subnet.address_space != "null")
            .filter_map(|subnet| network(&subnet.pool))
            .collect();
        subnets.iter().copied().try_for_each(usable::subnet)?;

        let mut known = DockerNetworkRecord {
            multicast,
            internal: request.option("com.docker.network.internal") == Some(&Value::Bool(true)),
            ..DockerNetworkRecord::with_options(|name| request.option(GENERIC)?.get(name)?.as_str())
        };
        for subnet in request
            .ipv4_data
            .iter()
            .flatten()
            .filter(|subnet| subnet.address_space != "null")
        {
            known.add_subnet(&subnet.into());
            known.kind = match subnet.address_space.as_str() {
                "weavelocal" | "weaveglobal" => known.kind_in(&self.backend.networks()),
                "LocalDefault" if self.can_look_up() => DockerNetworkKind::Unchecked,
                _ => DockerNetworkKind::Foreign,
            };
        }

        if known.is_named() && subnets.iter().any(IpNetwork::is_ipv6) {
            return Err(PluginRefusal::NamedIpv6);
        }
        if known.is_named() && subnets.len() > 1 {
            return Err(PluginRefusal::SeveralSubnets);
        }
        if known.internal && !known.is_named() {
            return Err(PluginRefusal::NotInternal);
        }

        self.add_network(&request.network_id, known)
    }

    /// Handles `CreateEndpoint`. The response contains only the addresses that Docker left unset,
    /// because Docker rejects a response that includes any others.
    pub(super) async fn create_endpoint(
        &self,
        request: &PluginRequest,
    ) -> Result<Value, PluginRefusal> {
        if request.option(INTERFACE_NAME).is_some() {
            return Err(PluginRefusal::BridgeOption(INTERFACE_NAME.to_owned()));
        }

        let interface = request
            .interface
            .as_ref()
            .ok_or(PluginRefusal::NoInterface)?;
        let given = match interface.mac_address.as_str() {
            "" => None,
            text => Some(
                parse_mac(text).ok_or_else(|| PluginRefusal::Address("MAC", text.to_owned()))?,
            ),
        };

        let given_addrs = [&interface.address, &interface.address_ipv6];
        let addrs: Vec<IpNetwork> = given_addrs
            .into_iter()
            .filter_map(|text| network(text))
            .collect();
        let cidrs: Vec<_> = ipv4(&addrs).collect();
        self.check_endpoint(&request.network_id, &cidrs).await?;

        let range = if interface.address_ipv6.is_empty() {
            self.backend.ipv6_range()
        } else {
            None
        };
        let implied = ipv4(&addrs)
            .find_map(|cidr| range?.implied(cidr))
            .map(|address| address.to_string())
            .unwrap_or_default();

        let port = plugin_pair::port(request.endpoint_id.as_str());
        let mac = self.backend.create_port(port, given, &addrs).await?;
        for address in &addrs {
            self.promised.remove(address.ip());
        }

        let mac = given.map_or_else(|| mac_text(mac), |_| String::new());
        Ok(
            json!({"Err": "", "Interface": {"Address": "", "AddressIPv6": implied, "MacAddress": mac}}),
        )
    }

    /// Handles `DeleteEndpoint`.
    pub(super) async fn delete_endpoint(&self, id: &EndpointId) {
        if let Err(error) = self.backend.delete_endpoint(id).await {
            tracing::warn!(%error, endpoint = id.as_str(), "cannot remove the interface of a Docker endpoint");
        }

        // Stop the DNS server last. While the endpoint's record exists, a new server could still be
        // started for it.
        self.end_services(id).await;
    }

    pub(super) async fn end_services(&self, id: &EndpointId) {
        if let Some(ContainerServices { host, lifecycle }) = &self.containers {
            lifecycle.send(TrackerEvent::EndpointLeft(id.clone()));
            host.dns.leave(id.as_str()).await;
        }
    }

    /// Asks the container tracker whether the container may join the endpoint, and waits for the
    /// decision.
    async fn admit(&self, request: &PluginRequest) -> Result<JoinAdmission, PluginRefusal> {
        let mut wants_multicast_route = self.multicast(&request.network_id).await?;

        let Some(ContainerServices { host, lifecycle }) = &self.containers else {
            return Ok(JoinAdmission {
                has_multicast_route: wants_multicast_route,
            });
        };

        let namespace = internals::mounts::namespace_at(&request.sandbox_key)
            .ok()
            .flatten();
        if wants_multicast_route && let Some(namespace) = &namespace {
            wants_multicast_route = !routes::has_multicast(namespace).await;
        }

        let answer = lifecycle.join(JoinRequest {
            endpoint: request.endpoint_id.clone(),
            network_id: request.network_id.clone(),
            namespace_path: request.sandbox_key.clone(),
            has_namespace: namespace.is_some(),
            wants_multicast_route,
            host_has_rules: host.may_have_rules(),
        });

        Ok(answer.await.ok_or(PluginRefusal::NotRunning)??)
    }

    /// Handles `Join`. Docker names the interface by appending a number to `DstPrefix`. As the
    /// response has no gateway, Docker also adds an interface of its own for the default route.
    pub(super) async fn join(&self, request: &PluginRequest) -> Result<Value, PluginRefusal> {
        let admission = self.admit(request).await?;

        // Type 1: directly connected, without a gateway.
        let routes = json!([{"Destination": "224.0.0.0/4", "RouteType": 1, "NextHop": ""}]);
        let routes = admission.has_multicast_route.then_some(routes);
        let name = plugin_pair::guest_end(&plugin_pair::port(request.endpoint_id.as_str()));

        Ok(json!({
            "Err": "",
            "InterfaceName": {"SrcName": name, "DstName": "", "DstPrefix": plugin_pair::GUEST_PREFIX},
            "Gateway": "",
            "GatewayIPv6": "",
            "StaticRoutes": routes,
            "DisableGatewayService": false,
        }))
    }

    /// Handles `EndpointOperInfo`. Returns no error, because Docker would ignore it.
    pub(super) async fn finish_endpoint(&self, id: &EndpointId) {
        if let Some(containers) = &self.containers {
            containers.lifecycle.endpoint_info(id.clone()).await;
        }
    }

    /// Handles `Leave`.
    pub(super) async fn leave(&self, id: &EndpointId) {
        self.end_services(id).await;

        if let Some(containers) = &self.containers {
            finishing::remove_from_hosts(&containers.host, id).await;
        }
    }

    /// Returns whether a network needs a multicast route. Looks up unknown networks in Docker's
    /// API.
    async fn multicast(&self, network: &DockerNetworkId) -> Result<bool, PluginRefusal> {
        if let Some(multicast) = self.v2_multicast {
            return Ok(multicast);
        }

        if self.networks.get(network).is_none() {
            match self.look_up().await {
                Ok(()) | Err(PluginRefusal::Undescribed) => {}
                Err(refusal) => return Err(refusal),
            }
        }

        // The network may still be unknown, because Docker's API doesn't answer while Docker
        // starts. Add the route in that case: a needless route does less harm than failing the
        // container.
        let known = self.networks.get(network);
        Ok(known.is_none_or(|known| known.multicast.unwrap_or(known.held.is_some())))
    }
}

/// Refuses a network that is meant to behave as an option of Docker's bridge driver says.
fn check_no_bridge_option(request: &PluginRequest) -> Result<(), PluginRefusal> {
    let given = request.option(GENERIC).and_then(Value::as_object);
    let mut names = given.into_iter().flat_map(|options| options.keys());

    match names.find(|name| bridge_options::is_of_bridge(name)) {
        Some(name) => Err(PluginRefusal::BridgeOption(name.clone())),
        None => Ok(()),
    }
}

/// Parses a MAC address with colons or hyphens.
fn parse_mac(text: &str) -> Option<Mac> {
    weave_netlink::parse_mac(&text.replace('-', ":"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mac_addresses_are_parsed() {
        assert_eq!(parse_mac("02:42:0A:00:00:01"), Some([2, 0x42, 10, 0, 0, 1]));

        for bad in [
            "",
            "02:42:0a:00:00",
            "02:42:0a:00:00:01:02",
            "02:42:0a:00:00:0g",
        ] {
            assert_eq!(parse_mac(bad), None, "{bad}");
        }
    }
}
