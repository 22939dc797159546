//! Keeps each of [Docker's bridges for named networks](weave_linux::named_bridge) working as a gateway.
//!
//! The kernel has all state: a bridge's group says that it is a gateway, and its MAC address says of which network.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, Result, anyhow};
use weave_common::networks::Gateway;
use weave_linux::link::Link;
use weave_linux::named_bridge::routes::{self, HostRoute};
use weave_linux::named_bridge::{self, veth};
use weave_linux::{expose, ipv6};
use weave_overlay::fastdp::attach::Hook;
use weave_overlay::fastdp::networks::{gateway_mac, id};
use weave_types::address::{Cidr, IpNetwork};
use weave_types::network::{Entry, Networks, State};

use crate::handle::Shared;
use crate::overlays::Overlays;

/// Gateways of this host.
#[derive(Default)]
pub(crate) struct Gateways {
    /// Devices that have this daemon's programs, by interface index.
    filtered: BTreeSet<u32>,
    /// Subnets of both families, by the interface index of each bridge that has a link.
    subnets: BTreeMap<u32, Vec<IpNetwork>>,
    /// Whether the host is known to have no routes of [`Self::route`].
    is_unrouted: bool,
}

/// What a reconciliation works with.
pub(crate) struct Surroundings<'a> {
    pub(crate) host: &'a Shared,
    pub(crate) overlays: &'a mut Overlays,
    /// Complete table of the networks.
    pub(crate) networks: &'a Networks,
}

impl Gateways {
    /// Makes the bridge with the address of a gateway work as that, and returns it.
    pub(crate) async fn open(&mut self, around: &mut Surroundings<'_>, gateway: Cidr) -> Result<Link> {
        let Shared { nl, config, .. } = around.host;
        let entry = around
            .networks
            .at(gateway.ip())
            .context("the network has just been removed")?;

        let found = named_bridge::find(nl, gateway, &config.options.weave_bridge).await?;
        let bridge =
            found.with_context(|| format!("no bridge of Docker has the address {}", gateway.ip()))?;

        let mac = gateway_mac(entry);
        let is_taken_over = bridge.is_gateway && bridge.mac == Some(mac);
        if !is_taken_over {
            named_bridge::take_over(nl, &bridge, mac).await?;
        }

        let is_working = entry.network.internal || self.subnets.contains_key(&bridge.index);
        if is_taken_over && is_working {
            self.filter_bridge(around, &bridge).await?;
        } else {
            self.reconcile(around).await?;
        }

        Ok(bridge)
    }

    /// Restores the programs, links, map entries and rules of all gateways, and removes those of bridges that are gone.
    pub(crate) async fn reconcile(&mut self, around: &mut Surroundings<'_>) -> Result<()> {
        let Shared { nl, config, .. } = around.host;
        let devices = nl.links().await?;
        let weave_bridge = nl.link(&config.options.weave_bridge).await?;

        self.filtered
            .retain(|index| devices.iter().any(|device| device.index == *index));
        self.subnets.clear();

        let mut entries = BTreeMap::new();
        let mut result = Ok(());
        for bridge in devices.iter().filter(|device| device.is_gateway) {
            match self.connect(around, bridge, &weave_bridge, &devices).await {
                Ok(entry) => entries.extend(entry),
                // Docker may just have removed its network.
                Err(_) if nl.link_by_index(bridge.index).await?.is_none() => {}
                Err(error) => result = Err(error),
            }
        }

        if let Ok(programs) = around.overlays.port_programs() {
            programs.set_gateways(&entries)?;
        }

        for link in devices.iter().filter(|device| named_bridge::is_link(device)) {
            if entries.values().all(|gateway| gateway.link != link.index) {
                nl.delete(link).await?;
            }
        }

        let subnets = self.subnets.values().flatten().copied().collect();
        around.host.firewall.gateway_rules.want(subnets);

        result.and(self.route(around.host).await)
    }

    /// Closes a bridge, and links it to its network if that has a way out. Returns the entry for the BPF map then.
    async fn connect(
        &mut self,
        around: &mut Surroundings<'_>,
        bridge: &Link,
        weave_bridge: &Link,
        devices: &[Link],
    ) -> Result<Option<(u32, Gateway)>> {
        let Shared { nl, config, .. } = around.host;
        self.filter_bridge(around, bridge).await?;

        let addresses = nl.addresses(bridge.index).await?;
        let Some(entry) = network_with_exit(around.networks, bridge, &addresses) else {
            return Ok(None);
        };

        let name = named_bridge::link_name(bridge);
        let link = match devices.iter().find(|device| device.name == name) {
            Some(link) if named_bridge::is_intact(link, bridge, weave_bridge, devices) => link.clone(),
            damaged => {
                if let Some(link) = damaged {
                    nl.delete(link).await?;
                }
                named_bridge::create_link(nl, bridge, weave_bridge).await?
            }
        };
        self.filter(around, &link, &[Hook::ToGateway]).await?;

        let subnets = ipv6::complete(config.ipv6, &[entry.network.subnet.into()]);
        self.subnets.insert(bridge.index, subnets);

        let gateway = Gateway {
            bridge: bridge.index,
            link: link.index,
        };
        Ok(Some((id(entry), gateway)))
    }

    async fn filter_bridge(&mut self, around: &mut Surroundings<'_>, bridge: &Link) -> Result<()> {
        self.filter(around, bridge, &[Hook::Gate, Hook::FromGateway])
            .await
    }

    /// Attaches programs to a device, unless it has those of this daemon.
    async fn filter(&mut self, around: &mut Surroundings<'_>, device: &Link, hooks: &[Hook]) -> Result<()> {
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

    /// Updates the [routes](routes) after a change of the ports, or of the addresses of the weave bridge.
    pub(crate) async fn route(&mut self, host: &Shared) -> Result<()> {
        if self.subnets.is_empty() && self.is_unrouted {
            return Ok(());
        }

        let nl = &host.nl;
        let weave_bridge = nl.link(&host.config.options.weave_bridge).await?;

        let mut wanted = BTreeSet::new();
        for own in expose::addresses(nl, &weave_bridge).await? {
            let Some(bridge) = self.bridge_with(own) else {
                continue;
            };

            wanted.extend(HostRoute::to_subnet(own, weave_bridge.index));

            let ports = nl.links_where(|port| veth::is_adopted(&port.name)).await?;
            let addresses = ports
                .iter()
                .filter_map(Link::identity)
                .flat_map(|port| port.addrs);
            let neighbours = addresses.filter(|address| own.contains(*address));
            wanted.extend(neighbours.map(|address| HostRoute::to_container(address, bridge)));
        }

        if !wanted.is_empty() || !self.is_unrouted {
            self.is_unrouted = false;
            routes::replace(nl, &weave_bridge, &wanted).await?;
            self.is_unrouted = wanted.is_empty();
        }

        Ok(())
    }

    /// Returns the interface index of the bridge whose network has this address.
    fn bridge_with(&self, address: IpNetwork) -> Option<u32> {
        let has_address = |subnet: &IpNetwork| subnet.contains(address.ip());

        self.subnets
            .iter()
            .find(|(_, subnets)| subnets.iter().any(has_address))
            .map(|(bridge, _)| *bridge)
    }
}

/// Returns the network whose gateway a bridge with these addresses is, unless its containers may not use one.
fn network_with_exit<'a>(networks: &'a Networks, bridge: &Link, addresses: &[Cidr]) -> Option<&'a Entry> {
    addresses.iter().find_map(|address| {
        let entry = networks.at(address.ip())?;
        let is_gateway =
            entry.network.gateway == Some(address.addr) && bridge.mac == Some(gateway_mac(entry));

        (is_gateway && !entry.network.internal && entry.state != State::Blocked).then_some(entry)
    })
}
