//! The former addresses of containers: how they are applied, released, and taken away when another
//! container needs them (control.md 4.11).
//!
//! A container that answers at its predecessor's address spares its clients a new lookup. That must
//! not keep another container from finding an address.

use std::net::{IpAddr, Ipv4Addr};

use tokio::sync::broadcast::error::RecvError;
use weave_container_net::former_addresses::{self, FormerAddresses};
use weave_host_net::ipv6;
use weave_netlink::Netns;
use weave_types::address::{Address, IpNetwork, Range, ipv4};

use crate::degraded::TRANSLATION;
use crate::{EndpointSlot, Endpoints, EndpointsState, Error, Record};

/// Returns whether a container that asks for one of a record's former addresses gets it. The proxy
/// of a service would then send its requests to a stranger.
pub(crate) fn yields_to_claims(record: &Record) -> bool {
    record.container.replica_of.is_none()
}

/// Returns the former addresses that a record gives up to a request in a range. A range of one address
/// is a claim.
fn former_in(record: &Record, range: Range) -> Vec<IpNetwork> {
    ipv4(&record.inherited)
        .filter(|former| range.contains(former.addr))
        .filter(|_| range.size() > 1 || yields_to_claims(record))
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
        for record in self.0.select(yields_to_claims) {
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
                && let Err(error) = slot.give_up_former(&former_in(&record, range)).await
            {
                tracing::warn!(%error, container = %record.container.name, "cannot free a former address");
            }
        }
    }

    /// Releases an address that Docker no longer uses, unless it has passed to another container or
    /// a hold keeps it for one.
    ///
    /// # Errors
    /// If the change cannot be saved, or the daemon is stopping.
    pub async fn release_for_docker(&self, addr: Address) -> Result<(), Error> {
        let ip = IpAddr::V4(addr.into());
        let heirs = self.records(|record| record.inherited.iter().any(|own| own.ip() == ip));

        if heirs.await.is_empty() && self.0.holder_of(ip).is_none() {
            self.control().release_anonymous(addr).await?;
        }
        Ok(())
    }
}

impl EndpointsState {
    /// Releases a former address, unless a hold keeps it, or a record has it whose key isn't `except`.
    pub(crate) async fn release_unless_kept(
        &self,
        addr: Address,
        except: &str,
    ) -> Result<(), Error> {
        let ip = IpAddr::V4(Ipv4Addr::from(addr));
        let owners = self.select(|record| {
            record.key() != except && !record.port.is_empty() && record.has_address(ip)
        });

        if owners.is_empty() && self.holder_of(ip).is_none() {
            self.control.release_anonymous(addr).await?;
        }
        Ok(())
    }

    /// Returns the former addresses of a record, with the IPv6 addresses that they imply.
    fn all_former(&self, record: &Record) -> Vec<IpNetwork> {
        ipv6::complete(self.ipv6_range_of(record), &record.inherited)
    }

    /// Lets a container send from its former addresses, once its port is admitted again.
    pub(crate) async fn allow_former(&self, record: &Record) -> Result<(), Error> {
        let former = Vec::from_iter(self.all_former(record).iter().map(IpNetwork::ip));

        Ok(former_addresses::allow(&self.nl, &record.port, &former).await?)
    }

    /// Makes the container in `ns` answer at its former addresses.
    pub(crate) async fn add_former(&self, record: &Record, ns: &Netns) -> Result<(), Error> {
        let Some(own) = record.own_ipv4().filter(|_| !record.inherited.is_empty()) else {
            return Ok(());
        };

        let addresses = FormerAddresses {
            own,
            former: self.all_former(record),
            named: record.lasting.unwrap_or(own).ip(),
        };
        let port = self.nl.link(&record.port).await?;
        if let Some(translated) = former_addresses::add(ns, &port, &addresses).await? {
            TRANSLATION.record(&record.port, translated);
        }
        Ok(())
    }
}

impl EndpointSlot {
    pub(crate) async fn give_up_former(&self, gone: &[IpNetwork]) -> Result<(), Error> {
        let state = &self.state;
        let Some(before) = self.record() else {
            return Ok(());
        };

        let mut after = before.clone();
        after.inherited.retain(|former| !gone.contains(former));
        after.addresses.retain(|own| !gone.contains(&own.cidr));
        after.lasting.take_if(|lasting| gone.contains(lasting));
        after
            .network_names
            .retain(|ip, _| gone.iter().all(|former| former.ip() != *ip));

        // Stop the container from using the addresses before anyone else can get them.
        if let Some((port, own)) = self.port().await?.zip(before.own_ipv4())
            && let Some(namespace) = &before.container.namespace
            && let Some(ns) = namespace.open().await?
        {
            former_addresses::remove(&state.nl, &ns, &port, own, state.settings.ipv6).await?;
            state.allow_former(&after).await?;
            state.add_former(&after, &ns).await?;
        }
        self.unplug(&before, Some(&after)).await?;

        for warning in state.register(Some(&before), &after, false).await {
            tracing::warn!(%warning, "a name has not moved to its container's own address");
        }
        self.store(Some(after)).await?;
        for former in ipv4(gone).collect::<Vec<_>>() {
            state.release_unless_kept(former.addr, "").await?;
        }
        Ok(())
    }
}
