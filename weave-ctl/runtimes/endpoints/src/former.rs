//! Takes former addresses away from containers when another container needs them (control.md 4.11).
//!
//! A container that answers at its predecessor's address only spares its clients a new lookup. That
//! must never keep another container from starting.

use std::net::IpAddr;

use tokio::sync::broadcast::error::RecvError;
use weave_container_net::former_addresses;
use weave_types::address::{IpNetwork, Range, ipv4};

use crate::{EndpointSlot, Endpoints, Error, Record};

/// Returns the former addresses of a record that lie in a range.
fn former_in(record: &Record, range: Range) -> Vec<IpNetwork> {
    ipv4(&record.inherited)
        .filter(|former| range.contains(former.addr))
        .map(IpNetwork::from)
        .collect()
}

impl Endpoints {
    /// Gives up the former addresses in each range that the allocator finds exhausted. Never returns
    /// while the node runs.
    pub(crate) async fn follow_shortages(self) {
        let node = &self.control().node;
        let mut shortages = node.shortages();

        // The allocator doesn't save which of its addresses are former ones.
        for record in self.0.select(|record| !record.inherited.is_empty()) {
            for former in ipv4(&record.inherited).collect::<Vec<_>>() {
                if let Err(error) = node.mark_yielding(former.addr).await {
                    tracing::debug!(%error, "the allocator does not know a former address");
                }
            }
        }

        loop {
            match shortages.recv().await {
                Ok(range) => self.give_up_former_addresses(range).await,
                // A request that still waits reports its range again.
                Err(RecvError::Lagged(_)) => {}
                Err(RecvError::Closed) => return,
            }
        }
    }

    /// Frees the former addresses that containers of this host have in a range. A container that a
    /// request is working on is left out, because that request may be the one that waits.
    pub async fn give_up_former_addresses(&self, range: Range) {
        for record in self.0.select(|record| !former_in(record, range).is_empty()) {
            if let Some(slot) = self.try_lock(record.key())
                && let Err(error) = slot.give_up_former(range).await
            {
                tracing::warn!(%error, container = %record.container.name, "cannot free a former address");
            }
        }
    }
}

impl EndpointSlot {
    async fn give_up_former(&self, range: Range) -> Result<(), Error> {
        let Some(before) = self.record() else {
            return Ok(());
        };
        let gone = former_in(&before, range);
        let ips: Vec<IpAddr> = gone.iter().map(IpNetwork::ip).collect();

        let mut after = before.clone();
        after.inherited.retain(|former| !gone.contains(former));
        after.addresses.retain(|own| !gone.contains(&own.cidr));
        after.network_names.retain(|ip, _| !ips.contains(ip));

        // Stop the container from using the addresses before anyone else can get them.
        if let Some(port) = self.port().await?
            && let Some(namespace) = &before.container.namespace
            && let Some(ns) = namespace.open().await?
        {
            former_addresses::remove(&self.state.nl, &ns, &port, |ip| ips.contains(&ip)).await?;
        }
        self.unplug(&before, Some(&after)).await?;

        self.store(Some(after)).await?;
        for former in ipv4(&gone).collect::<Vec<_>>() {
            self.state.control.release_anonymous(former.addr).await?;
        }
        Ok(())
    }
}
