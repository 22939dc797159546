//! Keeps each of [Docker's bridges for named networks](weave_host_net::named_bridge) working as a
//! gateway.
//!
//! All state is in the kernel: a bridge's device group marks it as a gateway, and its address
//! identifies the network. `Gateways` attaches the BPF programs to each such bridge, links it to
//! the weave bridge, and maintains the host's routes through it.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, Result, anyhow, bail};
use weave_common::networks::Gateway;
use weave_container_net::docker_veth;
use weave_firewall::expose;
use weave_host_net::named_bridge::routes::{self, HostRoute};
use weave_host_net::weave_link::WeaveLink;
use weave_host_net::{ipv6, named_bridge};
use weave_netlink::link::Link;
use weave_overlay::fastdp::attach::Hook;
use weave_overlay::fastdp::networks::{gateway_mac, id};
use weave_types::address::{Cidr, IpNetwork};
use weave_types::network::{NetworkEntry, NetworkStanding, Networks};

use crate::overlays::Overlays;
use crate::shared::SharedHost;

/// Gateways of this host.
#[derive(Default)]
pub(crate) struct Gateways {
    /// Devices that have this daemon's programs, by interface index.
    filtered: BTreeSet<u32>,
    /// Bridges that are the gateway of a named network, by interface index.
    bridges: BTreeMap<u32, NetworkBridge>,
    /// Whether the host is known to have no routes of [`Self::route`].
    is_unrouted: bool,
}

/// Docker's bridge for one network.
struct NetworkBridge {
    /// Subnets of both families.
    subnets: Vec<IpNetwork>,
    /// Whether the bridge is linked to the weave bridge, so that the host can reach the network's
    /// containers through it. The bridge of an internal network is not.
    has_link: bool,
}

/// The state that is needed to reconcile the gateways.
pub(crate) struct GatewayContext<'a> {
    pub(crate) host: &'a SharedHost,
    pub(crate) overlays: &'a mut Overlays,
    /// Complete table of the networks.
    pub(crate) networks: &'a Networks,
}

impl Gateways {
    /// Finds Docker's bridge with this address, sets it up as the gateway of its network, and
    /// returns it.
    pub(crate) async fn open(
        &mut self,
        around: &mut GatewayContext<'_>,
        gateway: Cidr,
    ) -> Result<Link> {
        let SharedHost { nl, config, .. } = around.host;
        let entry = around
            .networks
            .at(gateway.ip())
            .context("the network has just been removed")?;

        let found = named_bridge::find(nl, gateway, &config.options.weave_bridge).await?;
        let Some(bridge) = found else {
            bail!(
                "no bridge of Docker has the address {}; create the network without the option inhibit_ipv4 and the gateway \
                 mode isolated",
                gateway.ip()
            );
        };

        let mac = gateway_mac(entry);
        let is_taken_over = bridge.is_gateway() && bridge.mac == Some(mac);
        if !is_taken_over {
            named_bridge::take_over(nl, &bridge, mac).await?;
        }

        if is_taken_over && self.bridges.contains_key(&bridge.index) {
            self.filter_bridge(around, &bridge).await?;
        } else {
            self.reconcile(around).await?;
        }

        Ok(bridge)
    }

    /// Restores the programs, links, map entries and rules of all gateways, and removes those of
    /// bridges that are gone.
    pub(crate) async fn reconcile(&mut self, around: &mut GatewayContext<'_>) -> Result<()> {
        let SharedHost { nl, config, .. } = around.host;
        let devices = nl.links().await?;
        let weave_bridge = nl.link(&config.options.weave_bridge).await?;

        self.filtered
            .retain(|index| devices.iter().any(|device| device.index == *index));
        self.bridges.clear();

        let mut entries = BTreeMap::new();
        let mut result = Ok(());
        for bridge in devices.iter().filter(|device| device.is_gateway()) {
            match self.connect(around, bridge, &weave_bridge, &devices).await {
                Ok(entry) => entries.extend(entry),
                // Ignore the error if the bridge is gone, as Docker may just have removed its
                // network.
                Err(_) if nl.link_by_index(bridge.index).await?.is_none() => {}
                Err(error) => result = Err(error),
            }
        }

        if let Ok(programs) = around.overlays.port_programs() {
            programs.set_gateways(&entries)?;
        }

        for link in devices
            .iter()
            .filter(|device| named_bridge::is_link(device))
        {
            if entries.values().all(|gateway| gateway.link != link.index) {
                nl.delete(link).await?;
            }
        }

        let subnets = self.bridges.values().flat_map(|bridge| &bridge.subnets);
        let rules = &around.host.firewall.gateway_rules;
        rules.want(subnets.copied().collect());

        result.and(self.route(around.host).await)
    }

    /// Attaches the filters to a bridge, and links it to its network unless that is internal.
    /// Returns the entry for the BPF map if there is a link.
    async fn connect(
        &mut self,
        around: &mut GatewayContext<'_>,
        bridge: &Link,
        weave_bridge: &Link,
        devices: &[Link],
    ) -> Result<Option<(u32, Gateway)>> {
        let SharedHost { nl, config, .. } = around.host;
        self.filter_bridge(around, bridge).await?;

        let addresses = nl.addresses(bridge.index).await?;
        let Some(entry) = network_with_gateway(around.networks, &addresses) else {
            return Ok(None);
        };

        // A network manager may have given the bridge a MAC address of its own choice.
        let mac = gateway_mac(entry);
        if bridge.mac != Some(mac) {
            named_bridge::take_over(nl, bridge, mac).await?;
        }

        let mut gateway = None;
        if !entry.network.internal {
            let link = named_bridge::ensure_link(nl, bridge, weave_bridge, devices).await?;
            self.filter(around, &link, &[Hook::ToGateway]).await?;

            gateway = Some(Gateway {
                bridge: bridge.index,
                link: link.index,
            });
        }

        let connected = NetworkBridge {
            subnets: ipv6::complete(config.ipv6, &[entry.network.subnet.into()]),
            has_link: gateway.is_some(),
        };
        self.bridges.insert(bridge.index, connected);

        Ok(gateway.map(|gateway| (id(entry), gateway)))
    }

    async fn filter_bridge(
        &mut self,
        around: &mut GatewayContext<'_>,
        bridge: &Link,
    ) -> Result<()> {
        self.filter(around, bridge, &[Hook::Gate, Hook::FromGateway])
            .await
    }

    /// Attaches this daemon's programs to a device, unless they are attached already.
    async fn filter(
        &mut self,
        around: &mut GatewayContext<'_>,
        device: &Link,
        hooks: &[Hook],
    ) -> Result<()> {
        let nl = &around.host.nl;
        let programs = around.overlays.port_programs().map_err(|why| {
            anyhow!("this host cannot isolate a named network, because that needs BPF: {why}")
        })?;

        for &hook in hooks {
            let is_attached = self.filtered.contains(&device.index)
                && nl
                    .has_filter(device.index, hook.direction(), hook.priority())
                    .await?;
            if !is_attached {
                programs.attach_to_gateway(hook, &device.name)?;
            }
        }

        self.filtered.insert(device.index);
        Ok(())
    }

    /// Updates the [routes](routes) after a change of the ports, or of the addresses of the weave
    /// bridge.
    pub(crate) async fn route(&mut self, host: &SharedHost) -> Result<()> {
        if self.bridges.is_empty() && self.is_unrouted {
            return Ok(());
        }

        let nl = &host.nl;
        let weave_bridge = nl.link(&host.config.options.weave_bridge).await?;

        let mut wanted = BTreeSet::new();
        for own in expose::addresses(nl, &weave_bridge).await? {
            let Some((&index, bridge)) = self.bridge_with(own) else {
                continue;
            };

            wanted.extend(HostRoute::to_subnet(own, weave_bridge.index));
            if !bridge.has_link {
                continue;
            }

            let ports = nl
                .links_where(|port| docker_veth::is_adopted(&port.name))
                .await?;
            let addresses = ports
                .iter()
                .filter_map(Link::identity)
                .flat_map(|port| port.addrs);
            let neighbours = addresses.filter(|address| own.contains(*address));
            wanted.extend(neighbours.map(|address| HostRoute::to_container(address, index)));
        }

        if !wanted.is_empty() || !self.is_unrouted {
            self.is_unrouted = false;
            routes::replace(nl, &weave_bridge, &wanted).await?;
            self.is_unrouted = wanted.is_empty();
        }

        Ok(())
    }

    /// Returns the bridge whose network has this address, with its interface index.
    fn bridge_with(&self, address: IpNetwork) -> Option<(&u32, &NetworkBridge)> {
        self.bridges.iter().find(|(_, bridge)| {
            bridge
                .subnets
                .iter()
                .any(|subnet| subnet.contains(address.ip()))
        })
    }
}

/// Returns the network whose gateway has one of these addresses, unless it is blocked.
fn network_with_gateway<'a>(
    networks: &'a Networks,
    addresses: &[Cidr],
) -> Option<&'a NetworkEntry> {
    addresses.iter().find_map(|address| {
        let entry = networks.at(address.ip())?;
        let is_gateway = entry.network.gateway_address() == Some(*address);

        (is_gateway && entry.state != NetworkStanding::Blocked).then_some(entry)
    })
}
