//! Named networks in CNI: created by the first ADD, and given up after the last DEL (control.md
//! 5.4).

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use weave_endpoints::{Error, Record, Runtime};
use weave_firewall::expose::OWNER;
use weave_firewall::gateway::Use;
use weave_types::address::{Cidr, IpNetwork};
use weave_types::network::{Network, NetworkReference};

use super::Cni;
use crate::error::{CniError, CniErrorCode};
use crate::request::CniRequest;

/// Interval between checks for gateways without containers. A gateway is removed by the second
/// check that finds it unused.
const INTERVAL: Duration = Duration::from_secs(3);
/// Time after which an address of the host that isn't on the bridge is released. Until then, `weave
/// expose` may be about to add it.
const UNEXPOSED_LIMIT: Duration = Duration::from_secs(600);

impl Cni {
    /// Finds or creates the named network of a request; `None` for the default network.
    pub(super) async fn acquire_network(
        &self,
        request: &CniRequest,
    ) -> Result<Option<Network>, CniError> {
        let node = &self.endpoints.control().node;
        node.started().await?;

        // Ignore the network options for `weave-ipam`, because they belong to the plugin that calls
        // it.
        if request.only_address {
            return Ok(None);
        }
        let Some(mut spec) = request.config.network_spec()? else {
            return Ok(None);
        };

        // Ask for the active network's subnet explicitly. Otherwise a host that still uses a
        // superseded network of the same name would get that one again.
        let active = node
            .networks()
            .named(spec.name.as_str())
            .map(|entry| entry.network.subnet);
        spec.subnet = spec.subnet.or(active);

        match node
            .acquire_network(spec, NetworkReference::Addresses)
            .await
        {
            Err(weave_node::RequestError::BadRequest(why)) => Err(CniErrorCode::Config.error(why)),
            network => Ok(Some(network?)),
        }
    }

    /// Periodically removes the gateways of named networks that no longer have a container on this
    /// host. A gateway's address would otherwise keep its network in existence. Never returns.
    pub async fn collect_gateways(self) {
        let mut unused = BTreeMap::new();
        loop {
            tokio::time::sleep(INTERVAL).await;
            match self.check_gateways(&unused).await {
                Ok(found) => unused = found,
                Err(error) => tracing::info!(%error, "cannot remove unused gateways"),
            }
        }
    }

    /// Removes this host's addresses on named networks that have been without containers for long
    /// enough. Returns the other unused addresses, each with the time since when it has been
    /// unused.
    async fn check_gateways(
        &self,
        earlier: &BTreeMap<Cidr, Instant>,
    ) -> Result<BTreeMap<Cidr, Instant>, Error> {
        let control = self.endpoints.control();
        let networks = control.node.networks();
        let mut unused = BTreeMap::new();
        if networks.all().is_empty() {
            return Ok(unused);
        }
        let Ok(_no_add_runs) = self.adding.try_write() else {
            return Ok(earlier.clone());
        };

        let records = self
            .endpoints
            .records(|record| record.runtime == Runtime::Cni)
            .await;
        let clients: Vec<_> = records.iter().flat_map(Record::networks).collect();

        for cidr in control.lookup(OWNER).await? {
            let has_clients = clients.iter().any(|client| client.contains(cidr.ip()));
            if has_clients || networks.at(cidr.ip()).is_none() {
                continue;
            }

            let since = earlier.get(&cidr).copied().unwrap_or_else(Instant::now);
            let limit = if self.is_on_bridge(cidr) {
                INTERVAL
            } else {
                UNEXPOSED_LIMIT
            };
            if since.elapsed() < limit {
                unused.insert(cidr, since);
            } else {
                self.remove_gateway(cidr).await?;
            }
        }

        Ok(unused)
    }

    fn is_on_bridge(&self, cidr: Cidr) -> bool {
        let present = self.endpoints.control().host.addresses(Use::Service);
        present.iter().any(|address| address.ip() == cidr.ip())
    }

    /// Ends the use of an address as a gateway, and releases the address unless it has another use.
    async fn remove_gateway(&self, cidr: Cidr) -> Result<(), Error> {
        let control = self.endpoints.control();
        control
            .host
            .hide(&[IpNetwork::from(cidr)], Some(Use::Gateway))
            .await?;

        if !self.is_on_bridge(cidr) {
            control.remove_names(OWNER, Some(cidr.ip()), None).await?;
            control.release(OWNER, Some(cidr.addr)).await?;
        }
        Ok(())
    }
}
