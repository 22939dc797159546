//! Isolation of named networks: tells the BPF programs the subnets, and the networks of each port.
//!
//! `Isolation` keeps a copy of the node's networks and of this host's container ports, and writes
//! both into the BPF maps. The programs then drop frames between different networks.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use anyhow::{Context as _, Result};
use weave_node::policy::PortInfo;
use weave_overlay::fastdp::networks::{entries, memberships, subnets};
use weave_types::network::{NetworkEntry, Networks};

use crate::Config;
use crate::overlays::Overlays;
use crate::shared::SharedHost;

/// The networks and ports that the BPF maps should describe.
#[derive(Default)]
pub(crate) struct Isolation {
    /// `None` until the node has loaded all networks. Until then the maps keep the previous
    /// daemon's entries.
    networks: Option<Arc<Networks>>,
    /// Networks of an earlier daemon that still have ports here although the node doesn't know
    /// them, as after a loss of data.
    forgotten: Vec<NetworkEntry>,
    /// Whether the BPF maps are up to date with `networks`.
    is_written: bool,
    /// Interface index of the bridge.
    bridge: u32,
    /// Ports by interface index.
    ports: BTreeMap<u32, PortInfo>,
}

fn addresses(port: &PortInfo) -> &[IpAddr] {
    port.sender
        .as_ref()
        .map_or(&[], |sender| sender.addresses.as_slice())
}

impl Isolation {
    /// Applies the node's current table, which must be complete.
    pub(crate) fn refresh(&mut self, host: &SharedHost, overlays: &mut Overlays) -> Result<()> {
        if self.networks.is_none()
            && let Ok(datapath) = overlays.port_programs()
        {
            self.forgotten = entries(datapath.maps().subnets()).collect();
        }

        let networks = self.with_forgotten(host.node.networks());
        if self.is_written && self.networks.as_ref() == Some(&networks) {
            return Ok(());
        }

        self.networks = Some(networks);
        self.write(&host.config, overlays)
    }

    /// Returns the node's networks plus the forgotten ones. A forgotten network is dropped once the
    /// node knows its subnet again, or when its last port is gone.
    fn with_forgotten(&mut self, known: Arc<Networks>) -> Arc<Networks> {
        self.forgotten.retain(|entry| {
            let range = entry.network.subnet.range();
            let is_known = known
                .in_force()
                .any(|other| other.network.subnet.range().overlaps(range));
            !is_known
                && self
                    .ports
                    .values()
                    .flat_map(addresses)
                    .any(|ip| matches!(ip, IpAddr::V4(ip) if range.contains(ip.to_bits())))
        });

        if self.forgotten.is_empty() {
            return known;
        }

        let all = known.in_force().chain(&self.forgotten).cloned().collect();
        Arc::new(Networks::new(known.pool(), known.ipv6(), all))
    }

    /// Returns the networks that are kept apart; `None` until the node's table is complete.
    pub(crate) fn networks(&self) -> Option<Arc<Networks>> {
        self.networks.clone()
    }

    /// Replaces all ports; [`Self::write`] applies them.
    pub(crate) fn set_ports(&mut self, bridge: u32, ports: &[PortInfo]) {
        self.bridge = bridge;
        self.ports = ports
            .iter()
            .map(|port| (port.ifindex, port.clone()))
            .collect();
    }

    /// Applies the addresses of a new or changed port.
    pub(crate) fn update(&mut self, overlays: &mut Overlays, port: &PortInfo) {
        self.ports.insert(port.ifindex, port.clone());
        if let Err(error) = self.write_port(overlays, port) {
            // Only log at debug level. The port's admission, or the next reconciliation, reports
            // the error.
            tracing::debug!(%error, "a port is not isolated");
        }
    }

    /// Returns whether a port is on a named network; `None` until the node's table is complete.
    pub(crate) fn is_needed_for(&self, port: &PortInfo) -> Option<bool> {
        let networks = self.networks.as_ref()?;
        Some(addresses(port).iter().any(|ip| networks.at(*ip).is_some()))
    }

    /// Forgets a deleted port.
    pub(crate) fn remove(&mut self, ifindex: u32) {
        self.ports.remove(&ifindex);
    }

    /// Makes sure that the BPF maps contain the node's current networks and this port. Errors that
    /// only concern other ports are ignored.
    pub(crate) fn confirm(
        &mut self,
        host: &SharedHost,
        overlays: &mut Overlays,
        ifindex: u32,
    ) -> Result<()> {
        let refreshed = self.refresh(host, overlays);
        if !self.is_written {
            return refreshed;
        }

        let port = self.ports.get(&ifindex);
        port.map_or(Ok(()), |port| self.write_port(overlays, port))
    }

    /// Writes all ports, and then the subnets.
    pub(crate) fn write(&mut self, config: &Config, overlays: &mut Overlays) -> Result<()> {
        let Some(networks) = &self.networks else {
            return Ok(());
        };

        self.is_written = false;
        let subnets = subnets(networks, config.range);
        if !subnets.is_empty() {
            overlays.load_port_programs(config);
        }

        let mut result = Ok(());
        for port in self.ports.values() {
            result = result.and(self.write_port(overlays, port));
        }

        if let Ok(datapath) = overlays.port_programs() {
            datapath.set_networks(self.bridge, subnets)?;
        }

        self.is_written = true;
        result
    }

    fn write_port(&self, overlays: &mut Overlays, port: &PortInfo) -> Result<()> {
        let Some(networks) = &self.networks else {
            return Ok(());
        };

        let PortInfo { ifindex, name, .. } = port;
        let datapath = match overlays.port_programs() {
            Ok(datapath) => datapath,
            Err(why) => match addresses(port).iter().find_map(|ip| networks.at(*ip)) {
                None => return Ok(()),
                Some(entry) => anyhow::bail!(
                    "this host cannot isolate the network {}, because that needs BPF: {why}. Use another host, or the \
                     default network",
                    entry.network.name
                ),
            },
        };

        datapath.set_memberships(*ifindex, &memberships(networks, addresses(port)))?;
        if networks.all().is_empty() {
            return Ok(());
        }

        match datapath.isolate_port(name, *ifindex) {
            // A short-lived container may be gone already.
            Err(_) if nix::net::if_::if_nametoindex(name.as_str()) != Ok(*ifindex) => Ok(()),
            result => result.context("cannot keep a container apart from other networks"),
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::collections::BTreeSet;

    use weave_node::policy::SenderAddresses;
    use weave_types::network::{Network, NetworkStanding};
    use weave_types::sources::Sources;

    use super::*;

    fn port(addresses: &[&str]) -> PortInfo {
        let sender = SenderAddresses {
            chosen_mac: None,
            mac: [2, 0, 0, 0, 0, 7],
            addresses: addresses.iter().map(|text| text.parse().unwrap()).collect(),
            sources: Sources::None,
        };
        PortInfo {
            sender: Some(sender),
            ..PortInfo::default()
        }
    }

    #[test]
    fn one_address_on_a_named_network_needs_isolation() {
        let on_both = port(&["10.32.0.1", "10.40.0.1"]);
        assert_eq!(Isolation::default().is_needed_for(&on_both), None);

        let shop = NetworkEntry {
            network: Network {
                name: "shop".parse().unwrap(),
                subnet: "10.40.0.0/22".parse().unwrap(),
                internal: false,
                gateway: None,
            },
            state: NetworkStanding::Active,
            created: 0,
            users: Vec::new(),
            local: BTreeSet::new(),
        };
        let isolation = Isolation {
            networks: Some(Arc::new(Networks::new(None, None, vec![shop]))),
            ..Isolation::default()
        };

        assert_eq!(isolation.is_needed_for(&on_both), Some(true));
        assert_eq!(isolation.is_needed_for(&port(&["10.32.0.1"])), Some(false));
    }
}
