//! IPAM driver for the bridges that stand for named networks (control.md 4.12).
//!
//! A network is named as Docker names it, which only Docker's API tells. So any subnet that a named
//! network can have is accepted as a pool, and a network that disagrees with the cluster is refused
//! when a container asks for an address.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::{Mutex, MutexGuard, PoisonError};

use serde_json::{Value, json};
use weave_container_net::docker_veth;
use weave_containers::{AddressRequest, DockerNetworkId, EndpointId};
use weave_netlink::Mac;
use weave_types::address::{Address, Cidr, IpNetwork, ipv4};

use super::PluginRefusal;
use super::backend::PluginBackend;
use super::driver::{ContainerServices, Plugin};
use super::ipam::{AddressPool, parse_address};
use super::options::DockerNetworkKind;
use super::server::PluginRequest;

/// Option of `RequestAddress` with the MAC address of the endpoint. A gateway or an auxiliary
/// address has none.
const MAC_OPTION: &str = "com.docker.network.endpoint.macaddress";
/// Beginning of the ID of an IPv6 pool. The IPv4 subnet that implies it follows.
const IPV6_POOL: &str = "weaveimplied-";

/// IPv4 address, with the pool that it is from.
struct PoolAddress {
    pool: AddressPool,
    addr: Address,
}

/// Latest address that Docker has got in each subnet. It asks for the same endpoint's IPv6 address
/// next.
#[derive(Default)]
pub(crate) struct LatestAddresses(Mutex<BTreeMap<Cidr, PoolAddress>>);

impl LatestAddresses {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<Cidr, PoolAddress>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl<B: PluginBackend> Plugin<B> {
    /// Executes a call of the IPAM driver, and returns its answer; `None` if there is no such call.
    pub(super) async fn call_bridge_ipam(
        &self,
        call: &str,
        body: &[u8],
    ) -> Result<Option<Value>, PluginRefusal> {
        let request = || serde_json::from_slice::<PluginRequest>(body);

        Ok(Some(match call {
            "GetCapabilities" => {
                json!({"RequiresMACAddress": true, "RequiresRequestReplay": false})
            }
            "RequestPool" | "RequestAddress" if B::STANDBY => {
                return Err(PluginRefusal::NotRunning);
            }
            "RequestPool" => self.request_bridge_pool(&request()?).await?,
            "RequestAddress" => {
                let address = self.request_bridge_address(&request()?).await?;
                json!({"Error": "", "Address": address.to_string(), "Data": null})
            }
            "ReleaseAddress" => {
                self.release_bridge_address(&request()?).await?;
                json!({})
            }
            "ReleasePool" => {
                self.release_bridge_pool(&request()?.pool_id).await;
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

        // The saved network may be one whose removal has been missed.
        if !self.networks.with_pool(pool).is_empty() {
            self.forget_removed().await;
        }
        if let Some(known) = self.networks.with_pool(pool).into_values().next() {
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
            // Each host asks for the same gateway and auxiliary addresses, so they are avoided
            // instead of claimed.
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
        let PoolAddress { pool, addr } = latest.ok_or(PluginRefusal::NotRunning)?;

        let refusal = match self.implied(Cidr { addr, ..subnet }) {
            Ok(implied) if wanted.is_none_or(|wanted| wanted == implied.ip()) => {
                return Ok(implied);
            }
            Ok(_) => PluginRefusal::ChosenIpv6,
            Err(refusal) => refusal,
        };

        // Docker gives up the endpoint without releasing its IPv4 address, and the network's next
        // endpoint would wait for its veth.
        let _ = self.end_endpoint(pool, addr.into()).await;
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

        // Docker releases only the addresses that it has got. The first error is the one to report.
        let _ = self.release_address(pool, address.ip()).await;
        Err(refusal)
    }

    /// Returns Docker's ID of the bridge network with this pool.
    async fn bridge_with(&self, pool: AddressPool) -> Result<DockerNetworkId, PluginRefusal> {
        if self.networks.with_pool(pool).is_empty() {
            self.look_up().await?;
        }

        self.networks
            .with_pool(pool)
            .into_iter()
            .find(|(_, known)| known.kind == DockerNetworkKind::Bridge)
            .map(|(id, _)| id)
            .ok_or(PluginRefusal::NotBridge)
    }

    async fn release_bridge_address(&self, request: &PluginRequest) -> Result<(), PluginRefusal> {
        let Some(IpAddr::V4(address)) = parse_address(&request.address)? else {
            return Ok(());
        };

        // Docker has deleted the veth. It sends no other notice of the endpoint's end.
        self.end_endpoint(self.bridge_pool(&request.pool_id)?, address)
            .await
    }

    /// Removes all that weave has for the endpoint with this address, and releases the address.
    async fn end_endpoint(
        &self,
        pool: AddressPool,
        address: Ipv4Addr,
    ) -> Result<(), PluginRefusal> {
        let endpoint = EndpointId::new(docker_veth::endpoint_id(address));
        self.leave(&endpoint).await;
        self.delete_endpoint(&endpoint).await;

        // The gateway and the auxiliary addresses of a network that Docker has failed to create
        // were never allocated.
        match self.release_address(pool, address.into()).await {
            Err(PluginRefusal::Allocator(_)) => Ok(()),
            released => released,
        }
    }

    async fn release_bridge_pool(&self, id: &str) {
        let Ok(pool) = self.bridge_pool(id) else {
            return;
        };

        for (id, known) in self.networks.with_pool(pool) {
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

/// Returns an address with the prefix length of its subnet.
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
