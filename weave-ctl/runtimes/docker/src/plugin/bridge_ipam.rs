//! IPAM driver for the Docker bridge networks that represent weave's named networks (control.md
//! 4.12).
//!
//! A named network takes its name from the Docker network. IPAM calls don't include that name; it
//! is only available from Docker's API. The driver therefore accepts any subnet that is valid for a
//! named network as a pool. If the network turns out to conflict with the cluster's definition, the
//! driver refuses it later, when a container asks for an address.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use parking_lot::{Mutex, MutexGuard};
use serde_json::{Value, json};
use weave_container_net::docker_veth;
use weave_containers::{AddressRequest, DockerNetworkId, EndpointId};
use weave_netlink::Mac;
use weave_types::address::{Address, Cidr, IpNetwork, ipv4};

use super::PluginRefusal;
use super::backend::PluginBackend;
use super::driver::{ContainerServices, Plugin};
use super::ipam::{AddressPool, parse_address};
use super::server::PluginRequest;
use crate::network_records::DockerNetworkKind;

/// Option of `RequestAddress` that contains the endpoint's MAC address. It is absent when Docker
/// requests a gateway or an auxiliary address.
const MAC_OPTION: &str = "com.docker.network.endpoint.macaddress";
/// Prefix of an IPv6 pool's ID. The rest of the ID is the IPv4 subnet that the pool is derived
/// from.
const IPV6_POOL: &str = "weaveimplied-";

/// IPv4 address, with the pool that it is from.
struct PoolAddress {
    pool: AddressPool,
    addr: Address,
}

/// The IPv4 address most recently given to Docker in each subnet. Docker requests the same
/// endpoint's IPv6 address next, and that is derived from the IPv4 address.
#[derive(Default)]
pub(crate) struct LatestAddresses(Mutex<BTreeMap<Cidr, PoolAddress>>);

impl LatestAddresses {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<Cidr, PoolAddress>> {
        self.0.lock()
    }
}

impl<B: PluginBackend> Plugin<B> {
    /// Executes a call of the IPAM driver, and returns its answer; `None` if there is no such call.
    pub(super) async fn call_bridge_ipam(
        &self,
        call: &str,
        body: &[u8],
    ) -> Result<Option<Value>, PluginRefusal> {
        Ok(Some(match call {
            "GetCapabilities" => {
                json!({"RequiresMACAddress": true, "RequiresRequestReplay": false})
            }
            "RequestPool" | "RequestAddress" if B::STANDBY => {
                return Err(PluginRefusal::NotRunning);
            }
            "RequestPool" => {
                self.request_bridge_pool(&PluginRequest::decode(body)?)
                    .await?
            }
            "RequestAddress" => {
                let address = self
                    .request_bridge_address(&PluginRequest::decode(body)?)
                    .await?;
                json!({"Error": "", "Address": address.to_string(), "Data": null})
            }
            "ReleaseAddress" => {
                self.release_bridge_address(&PluginRequest::decode(body)?)
                    .await?;
                json!({})
            }
            "ReleasePool" => {
                self.release_bridge_pool(&PluginRequest::decode(body)?.pool_id)
                    .await;
                json!({})
            }
            _ => return Ok(None),
        }))
    }

    async fn request_bridge_pool(&self, request: &PluginRequest) -> Result<Value, PluginRefusal> {
        if request.v6 {
            return self.request_ipv6_pool(request);
        }
        if request.pool.is_empty() {
            return Err(PluginRefusal::NoSubnet);
        }

        let default = self
            .backend
            .default_subnet()
            .ok_or(PluginRefusal::NoAllocation)?;
        let pool = AddressPool::from_request(request, default, None)?;
        let subnet = Cidr::parse_subnet(&request.pool)?;
        if !self.backend.networks().admits(subnet) {
            return Err(PluginRefusal::UnfitSubnet(subnet));
        }

        // A saved network with this pool may no longer exist, if weave missed its removal. Check
        // with Docker before reporting a conflict.
        if !self.networks_with(pool).is_empty() {
            self.forget_removed().await;
        }
        if let Some(known) = self.networks_with(pool).into_values().next() {
            return Err(PluginRefusal::SubnetOf(
                subnet,
                known.name.unwrap_or_default(),
            ));
        }

        Ok(pool_answer(
            &pool.to_string(),
            self.gateway_in(subnet).into(),
        ))
    }

    /// Returns the gateway of the network with this subnet, or the one that a new network would
    /// get.
    pub(super) fn gateway_in(&self, subnet: Cidr) -> Cidr {
        let table = self.backend.networks();
        let existing = table
            .disjoint()
            .find(|entry| entry.network.subnet == subnet);

        existing
            .and_then(|entry| entry.network.gateway_address())
            .unwrap_or(Cidr {
                addr: subnet.host_range().start,
                ..subnet
            })
    }

    fn request_ipv6_pool(&self, request: &PluginRequest) -> Result<Value, PluginRefusal> {
        let subnet = self
            .subnet_that_implies(&request.pool)
            .ok_or(PluginRefusal::NamedIpv6)?;
        let gateway = self.implied(self.gateway_in(subnet))?;

        Ok(pool_answer(&format!("{IPV6_POOL}{subnet}"), gateway))
    }

    fn subnet_that_implies(&self, ipv6_subnet: &str) -> Option<Cidr> {
        let IpNetwork::V6(wanted) = ipv6_subnet.parse().ok()? else {
            return None;
        };
        let range = self.backend.ipv6_range()?;

        let host_bits = u8::try_from(Ipv6Addr::BITS).ok()? - wanted.prefix();
        let subnet = Cidr {
            addr: range.implied_by(wanted.network())?,
            prefix_len: 32u8.checked_sub(host_bits)?,
        };

        (range.implied(subnet) == Some(wanted)).then_some(subnet)
    }

    fn implied(&self, address: Cidr) -> Result<IpNetwork, PluginRefusal> {
        let implied = self
            .backend
            .ipv6_range()
            .and_then(|range| range.implied(address));

        implied.map(IpNetwork::V6).ok_or(PluginRefusal::NamedIpv6)
    }

    async fn request_bridge_address(
        &self,
        request: &PluginRequest,
    ) -> Result<IpNetwork, PluginRefusal> {
        let wanted = parse_address(&request.address)?;
        let mac = mac_of(request)?;

        if let Some(subnet) = request.pool_id.strip_prefix(IPV6_POOL) {
            return self
                .request_ipv6_address(subnet.parse()?, wanted, mac.is_some())
                .await;
        }

        let pool = self.bridge_pool(&request.pool_id)?;
        match mac {
            Some(mac) => self.request_for_endpoint(pool, &request.address, mac).await,
            // Without a MAC address, this is a request for the gateway or an auxiliary address. All
            // hosts request the same ones, so don't claim them; allocations skip them instead.
            None => within(pool.subnet(), wanted),
        }
    }

    async fn request_ipv6_address(
        &self,
        subnet: Cidr,
        wanted: Option<IpAddr>,
        is_for_endpoint: bool,
    ) -> Result<IpNetwork, PluginRefusal> {
        if !is_for_endpoint {
            return within(self.implied(subnet)?, wanted);
        }

        let latest = self.latest.lock().remove(&subnet);
        let Some(PoolAddress { pool, addr }) = latest else {
            // Docker has asked an earlier daemon for the IPv4 address, or wants none.
            let with_ipv4 = self
                .networks
                .matching(|network| network.subnets.contains(&subnet));
            return Err(if with_ipv4.is_empty() {
                PluginRefusal::NoIpv4
            } else {
                PluginRefusal::NotRunning
            });
        };

        let refusal = match self.implied(Cidr { addr, ..subnet }) {
            Ok(implied) if wanted.is_none_or(|wanted| wanted == implied.ip()) => {
                return Ok(implied);
            }
            Ok(_) => PluginRefusal::ChosenIpv6,
            Err(refusal) => refusal,
        };

        // After this error Docker abandons the endpoint without releasing its IPv4 address. Clean
        // up here, or the network's next endpoint would wait for a veth that never appears.
        if let Err(error) = self.end_endpoint(pool, addr.into()).await {
            tracing::warn!(%error, "cannot release the address of a refused endpoint");
        }
        Err(refusal)
    }

    async fn request_for_endpoint(
        &self,
        pool: AddressPool,
        wanted: &str,
        mac: Mac,
    ) -> Result<IpNetwork, PluginRefusal> {
        let ContainerServices { host, lifecycle } =
            self.containers.as_ref().ok_or(PluginRefusal::NotRunning)?;
        let network_id = self.bridge_with(pool).await?;

        let taken = match self.request_address(pool, wanted).await {
            Err(PluginRefusal::Allocator(error @ weave_endpoints::Error::Claim(_))) => {
                return Err(PluginRefusal::Unclaimed(error));
            }
            taken => taken?,
        };
        let address = ipv4(&[taken])
            .next()
            .ok_or(PluginRefusal::Outside(taken.ip()))?;

        let request = AddressRequest {
            endpoint: EndpointId::new(docker_veth::endpoint_id(address.addr.into())),
            network_id,
            address,
            mac,
            host_has_rules: host.may_have_rules(),
        };

        let refusal = match lifecycle.request_address(request).await {
            Some(Ok(_)) => {
                let addr = address.addr;
                self.latest
                    .lock()
                    .insert(address.network(), PoolAddress { pool, addr });
                return Ok(taken);
            }
            Some(Err(refusal)) => refusal.into(),
            None => PluginRefusal::NotRunning,
        };

        // Docker never received this address, so it won't release it. Release it here, and report
        // the original error even if that fails.
        if let Err(error) = self.release_address(pool, address.ip()).await {
            tracing::warn!(%error, "cannot release the address of a refused endpoint");
        }
        Err(refusal)
    }

    /// Returns Docker's ID of the bridge network with this pool.
    async fn bridge_with(&self, pool: AddressPool) -> Result<DockerNetworkId, PluginRefusal> {
        if self.networks_with(pool).is_empty() {
            self.look_up().await?;
        }

        self.networks_with(pool)
            .into_iter()
            .find(|(_, known)| known.kind == DockerNetworkKind::Bridge)
            .map(|(id, _)| id)
            .ok_or(PluginRefusal::NotBridge)
    }

    async fn release_bridge_address(&self, request: &PluginRequest) -> Result<(), PluginRefusal> {
        let Some(IpAddr::V4(address)) = parse_address(&request.address)? else {
            return Ok(());
        };

        // Docker has already deleted the veth. This call is the only notice that the endpoint is
        // gone, so clean up the whole endpoint.
        self.end_endpoint(self.bridge_pool(&request.pool_id)?, address)
            .await
    }

    /// Removes weave's state for the endpoint with this address, and releases the address.
    async fn end_endpoint(
        &self,
        pool: AddressPool,
        address: Ipv4Addr,
    ) -> Result<(), PluginRefusal> {
        let endpoint = EndpointId::new(docker_veth::endpoint_id(address));
        self.leave(&endpoint).await;
        self.delete_endpoint(&endpoint).await;

        // Ignore the allocator's errors: when Docker fails to create a network, it also releases
        // the gateway and auxiliary addresses, which were never allocated.
        match self.release_address(pool, address.into()).await {
            Err(PluginRefusal::Allocator(_)) => Ok(()),
            released => released,
        }
    }

    async fn release_bridge_pool(&self, id: &str) {
        let Ok(pool) = self.bridge_pool(id) else {
            return;
        };

        for (id, known) in self.networks_with(pool) {
            if known.kind == DockerNetworkKind::Bridge {
                self.delete_network(&id).await;
            }
        }
    }

    fn bridge_pool(&self, id: &str) -> Result<AddressPool, PluginRefusal> {
        AddressPool::from_id(
            id,
            self.backend
                .default_subnet()
                .ok_or(PluginRefusal::NoAllocation)?,
        )
    }
}

/// Returns the answer to `RequestPool` for the subnet of this gateway.
fn pool_answer(id: &str, gateway: IpNetwork) -> Value {
    let subnet = format!("{}/{}", gateway.network(), gateway.prefix());

    json!({"Error": "", "PoolID": id, "Pool": subnet, "Data": {"com.docker.network.gateway": gateway.to_string()}})
}

/// Combines `address` with the prefix length of `subnet`. Fails if it is missing or outside the
/// subnet.
fn within(subnet: IpNetwork, address: Option<IpAddr>) -> Result<IpNetwork, PluginRefusal> {
    let address = address.ok_or(PluginRefusal::NotBridge)?;
    let inside = IpNetwork::new(address, subnet.prefix()).ok();

    inside
        .filter(|_| subnet.contains(address))
        .ok_or(PluginRefusal::Outside(address))
}

fn mac_of(request: &PluginRequest) -> Result<Option<Mac>, PluginRefusal> {
    let Some(text) = request.option(MAC_OPTION).and_then(Value::as_str) else {
        return Ok(None);
    };
    let mac = weave_netlink::parse_mac(text)
        .ok_or_else(|| PluginRefusal::Address("MAC", text.to_owned()))?;

    Ok(Some(mac))
}
