//! Tracks the subnets of named networks that lie outside weave's allocation range. Nothing else on
//! the host knows that they are in use, so they need routes that keep Docker from choosing them.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use weave_host_net::ipv6;
use weave_netlink::{NetError, Netlink, routes};
use weave_types::Now;
use weave_types::address::Cidr;
use weave_types::network::{MAX_NETWORKS, Networks};

/// Time for which packets of a network may still arrive after this host has left it.
const IN_FLIGHT: Duration = Duration::from_secs(5);

/// External subnets, past and present.
#[derive(Default)]
pub(crate) struct ExternalSubnets {
    table: Arc<Networks>,
    /// Subnets that have a route of [`routes::reserve_subnet`].
    reserved: Vec<Cidr>,
    /// Time at which each subnet was last dropped from this host's networks.
    ended: BTreeMap<Cidr, Now>,
}

impl ExternalSubnets {
    /// Takes the latest table of networks.
    pub(crate) fn set(&mut self, now: Now, table: Arc<Networks>) {
        let earlier = std::mem::replace(&mut self.table, table);
        for subnet in earlier.disjoint().map(|entry| entry.network.subnet) {
            if earlier.is_external(subnet) && self.table.at(subnet.ip()).is_none() {
                self.ended.insert(subnet, now);
            }
        }

        while self.ended.len() > MAX_NETWORKS {
            self.ended.pop_first();
        }
    }

    /// Adds a route for each user-chosen subnet that this host uses, so that Docker does not
    /// allocate it, and removes the routes that are no longer needed. `bridge` is an interface
    /// index.
    pub(crate) async fn reserve(&mut self, nl: &Netlink, bridge: u32) -> Result<(), NetError> {
        let wanted: Vec<_> = self
            .table
            .external()
            .map(|entry| entry.network.subnet)
            .filter(|subnet| self.table.is_custom(*subnet))
            .collect();

        for &subnet in self
            .reserved
            .iter()
            .filter(|subnet| !wanted.contains(subnet))
        {
            routes::release_subnet(nl, bridge, subnet.into()).await?;
        }

        self.reserved = wanted;
        for &subnet in &self.reserved {
            routes::reserve_subnet(nl, bridge, subnet.into()).await?;
        }

        Ok(())
    }

    /// Returns whether an address that was refused at `refused_at` belongs to a network of other
    /// hosts, and so was not forged. Such packets arrive just after this host has left the network,
    /// and as floods in a partial mesh.
    pub(crate) fn explains(&self, address: IpAddr, refused_at: Now) -> bool {
        let unjoined = self.table.unjoined().map(|entry| entry.network.subnet);
        let former = self
            .ended
            .iter()
            .filter(|(_, end)| refused_at <= **end + IN_FLIGHT);
        let mut all = unjoined.chain(former.map(|(subnet, _)| *subnet));

        all.any(|subnet| {
            let both = ipv6::complete(self.table.ipv6(), &[subnet.into()]);
            both.iter().any(|subnet| subnet.contains(address))
        })
    }
}
