//! Renumbers attached containers and the bridge when the IPv6 range (`--ipalloc-range6`) is set,
//! changed or removed: addresses of the old range are replaced by those of the new one.

use std::net::IpAddr;

use weave_firewall::multicast;
use weave_host_net::bridge::is_port;
use weave_host_net::ipv6;
use weave_host_net::marks::DeviceMark;
use weave_host_net::weave_link::WeaveLink;
use weave_netlink::link::Link;
use weave_netlink::{NetError, Netlink, Netns, arp};
use weave_types::address::IpNetwork;
use weave_types::ipv6_range::Ipv6Range;

use crate::namespaces;

/// A change of the IPv6 range. `None` means that containers get no IPv6 addresses.
#[derive(Clone, Copy, Debug)]
pub struct RangeChange {
    /// IPv6 range before the change, if any.
    pub old: Option<Ipv6Range>,
    /// IPv6 range after the change, if any.
    pub new: Option<Ipv6Range>,
}

impl RangeChange {
    /// Renumbers all containers, and removes the old addresses from the bridge.
    ///
    /// # Errors
    /// Fails if some addresses cannot be changed. The remaining containers are still renumbered.
    pub async fn apply(self, nl: &Netlink, bridge: &str) -> Result<(), NetError> {
        if self.old == self.new {
            return Ok(());
        }

        let mut errors = Vec::new();
        // Only remove the bridge's old addresses here. The caller adds the new ones.
        let bridge = nl.link(bridge).await?;
        for address in nl.all_addresses_in(None, bridge.index).await? {
            if self.is_old(address.ip()) {
                errors.extend(nl.remove_address(&bridge, address).await.err());
            }
        }

        let known = namespaces::by_nsid(nl).await?;
        for port in nl.links().await? {
            if port.is_pair()
                && is_port(&port.name)
                && let Some(container) = known.open(port.peer_nsid).await?
            {
                errors.extend(self.apply_to(nl, &port, &container.ns).await.err());
            }
        }

        NetError::all(errors)
    }

    async fn apply_to(self, nl: &Netlink, port: &Link, ns: &Netns) -> Result<(), NetError> {
        let guest = Netlink::open(ns).await?;
        let Some(link) = guest.link_by_index(port.peer.unwrap_or_default()).await? else {
            return Ok(());
        };

        let identity = port.identity();
        let present = guest.all_addresses_in(None, link.index).await?;
        // Addresses that the identity does not list were added by the container itself, and are
        // left alone.
        let (old, kept): (Vec<IpNetwork>, Vec<IpNetwork>) = present
            .into_iter()
            .filter(|address| {
                identity
                    .as_ref()
                    .is_none_or(|identity| identity.has(address.ip()))
            })
            .partition(|address| self.is_old(address.ip()));

        let has_ipv6 = link.mtu >= ipv6::MIN_MTU && !port.has_mark(DeviceMark::Ipv6Off);
        let range = self.new.filter(|_| has_ipv6);
        let all = ipv6::complete(range, &kept);

        if let Some(mut identity) = identity {
            identity.addrs.retain(|address| !self.is_old(*address));
            let changed = identity.with(all.iter().map(IpNetwork::ip));
            changed.write(nl, port.index).await?;
        }

        for address in old.iter().filter(|old| !all.contains(old)) {
            guest.remove_address(&link, *address).await?;
        }
        multicast::update(ns, &link.name, &all).await;

        let new = all.get(kept.len()..).unwrap_or_default();
        if new.is_empty() {
            return Ok(());
        }

        ipv6::add(&guest, &link, new).await?;
        arp::announce(ns, &link, new.iter().map(IpNetwork::ip).collect()).await
    }

    fn is_old(self, address: IpAddr) -> bool {
        ipv6::is_implied(self.old, address)
    }
}
