//! weave's own firewall rules, and its integration with the host's other firewalls.
//!
//! Each module generates the nftables script of one table, which [`managed`] installs in one
//! transaction and restores after a flush. [`gateway`] decides what passes between the weave
//! network and the host, [`mesh_ports`] protects the daemon's ports, and [`service`] forwards
//! ports.
//!
//! A packet that one firewall table drops cannot be accepted by another. Firewalls with a default
//! policy of "drop", as set up by Docker and ufw, must therefore accept weave traffic themselves:
//! - iptables, with either back end: weave adds its own chains and jumps to them ([`iptables`]);
//! - firewalld: weave adds its bridge to a zone that accepts all traffic ([`firewalld`]);
//! - other nftables tables: weave does not change them, but reports the missing rule
//!   ([`blocking_chains`]).

pub mod barrier;
pub mod blocking_chains;
pub mod clear_vxlan;
pub mod dns_redirect;
pub mod expose;
mod fingerprint;
pub mod firewalld;
pub mod former_addresses;
pub mod gateway;
pub mod hold;
pub mod iptables;
pub mod joined_bridges;
pub mod managed;
pub mod mesh_ports;
pub mod multicast;
pub mod named_gateways;
pub mod nft;
pub mod policy_table;
pub mod redirect;
pub mod refused;
pub mod segment_size;
pub mod service;
pub mod subscription;
pub mod weave_net_rules;
pub mod weave_npc;

use std::collections::BTreeSet;

use weave_host_net::device_names::GWBRIDGE;
use weave_host_net::weave_link::{WeaveLink, secondary_devices};
use weave_netlink::link::{Link, container_bridges};
use weave_netlink::{NetError, Netns};

use crate::gateway::{GatewaySubnet, Use};
use crate::service::rules::Listener;

/// Traffic that the host's firewall must accept.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AcceptedTraffic {
    /// Name of the weave bridge. Traffic between its ports is always accepted.
    pub bridge: String,
    /// Port of WeaveDNS; `None` if disabled.
    pub dns: Option<u16>,
    /// Bridges from which containers send queries to WeaveDNS.
    pub dns_bridges: BTreeSet<String>,
    /// Subnets in which the bridge has an address.
    pub subnets: Vec<GatewaySubnet>,
    /// Addresses and ports of services, whose translated connections are accepted.
    pub services: Vec<Listener>,
}

impl AcceptedTraffic {
    /// Returns the subnets to which the host routes traffic, leaving out those in which it only
    /// runs services.
    fn routed(&self) -> impl Iterator<Item = &GatewaySubnet> {
        self.subnets
            .iter()
            .filter(|subnet| subnet.access != Use::Service)
    }

    /// Returns the port of WeaveDNS paired with each bridge from which containers send queries.
    /// Returns nothing if WeaveDNS is disabled.
    fn dns_sources(&self) -> impl Iterator<Item = (u16, &str)> {
        let bridges = self.dns_bridges.iter();
        bridges.filter_map(|bridge| Some((self.dns?, bridge.as_str())))
    }

    /// Allows DNS queries from the bridges on which WeaveDNS has clients: weave's own, Docker's
    /// default bridge, and those with an attached container.
    pub fn set_dns_bridges(&mut self, links: &[Link], docker: &str) {
        let with_attached = secondary_devices(links, docker);

        // Names that are unsafe in a script are ignored; they do not occur in practice.
        self.dns_bridges = container_bridges(links, docker)
            .filter(|bridge| {
                bridge.is_gateway()
                    || [docker, GWBRIDGE].contains(&bridge.name.as_str())
                    || with_attached.contains(&bridge.name)
            })
            .map(|bridge| bridge.name.as_str())
            .chain([self.bridge.as_str()])
            .filter(|name| nft::is_safe_name(name))
            .map(str::to_owned)
            .collect();
    }
}

/// Removes the tables of [`mesh_ports`], [`dns_redirect`], [`hold`], [`policy_table`] and
/// [`crate::named_gateways`], the chains of [`iptables`] and the zone of [`firewalld`]. The
/// rules of other modules, such as [`crate::gateway`] and [`crate::service`], stay.
///
/// # Errors
/// The first error. A failure doesn't stop the removal of the other rules.
pub async fn clear(ns: &Netns, bridge: &str) -> Result<(), NetError> {
    let mesh_ports = mesh_ports::clear(ns).await;
    let chains = iptables::clear(ns).await;
    let zone = firewalld::remove_bridge(ns, bridge).await;
    let policy = policy_table::TABLES.remove(ns).await;
    let dns = dns_redirect::clear(ns).await;
    let gateways = named_gateways::TABLES.remove(ns).await;
    let held = hold::clear(ns).await;

    mesh_ports
        .and(held)
        .and(gateways)
        .and(policy)
        .and(dns)
        .and(chains)
        .and(zone)
}
