//! Interface to the rest of the daemon: addresses, names, network policy and the disk.
//!
//! `ControlPlane` wraps the handles of the node, the host and the store, and turns their messages
//! into the requests that attaching and detaching need.

use std::net::{IpAddr, Ipv4Addr, SocketAddrV4};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use serde_json::Value;
use weave_api_types::waiting::AddressWait;
pub use weave_ipam::operations::ANONYMOUS;
pub use weave_ipam::operations::AddressPreference;
use weave_ipam::operations::ClaimOptions;
use weave_names::containers::{self, LastingAddress};
use weave_names::names::NameFilter;
use weave_node::{ContainerLife, NodeInput, ReportDetail, RequestError};
use weave_node_handle::{AllocateOptions, NodeHandle};
use weave_reconciler::HostHandle;
use weave_store::Store;
use weave_types::address::{Address, Cidr, IpNetwork, ipv4};
use weave_types::network::{NetworkName, NetworkReference, NetworkSpec};
use weave_types::owner::OwnerId;

use crate::{Endpoints, EndpointsState, Error, Record};

/// Time after which a time-limited address request fails early, if it needs another host that is
/// unreachable.
const WAIT_FOR_PEER: Duration = Duration::from_secs(15);

/// Request that has been started, and whose result the caller must still await.
pub type Pending = BoxFuture<'static, Result<(), RequestError>>;

/// How long an owner keeps an address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AddressLifetime {
    /// Until a request releases it.
    UntilReleased,
    /// Until a request releases it, or Docker reports that the owning container has ended.
    UntilContainerEnds,
}

/// Address that was allocated, but may not have been saved to disk yet.
pub struct AllocatedAddress {
    /// Address with the prefix length of its subnet.
    pub cidr: Cidr,
    /// Completes when the address is saved. Until then another container could get it after a
    /// crash.
    pub saved: Pending,
}

/// Handles to the other parts of the daemon. Requests wait until the daemon has started, and
/// dropping a request's future cancels it.
pub struct ControlPlane {
    pub node: NodeHandle,
    pub host: HostHandle,
    pub store: Arc<Store>,
    /// Server of WeaveDNS; `None` if disabled.
    pub dns: Option<weave_dns_server::server::DnsServerHandle>,
}

impl ControlPlane {
    /// Claims an address, and waits until that is saved.
    ///
    /// # Errors
    /// If the address belongs to another owner or host, the claim cannot be saved or is cancelled,
    /// or the daemon is stopping.
    pub async fn claim(
        &self,
        owner: &OwnerId,
        cidr: Cidr,
        lifetime: AddressLifetime,
    ) -> Result<(), RequestError> {
        let options = ClaimOptions {
            is_container: lifetime == AddressLifetime::UntilContainerEnds,
            no_error_on_unknown: false,
        };
        self.node.claim(owner, cidr, options).await
    }

    /// Allocates an address, unless the owner has one in the subnet.
    ///
    /// # Errors
    /// If the allocator refuses the subnet, the disk fails, the end of the container cancels the
    /// request, or the daemon is stopping.
    pub async fn allocate(
        &self,
        owner: &OwnerId,
        subnet: Cidr,
        preference: AddressPreference,
        lifetime: AddressLifetime,
    ) -> Result<AllocatedAddress, RequestError> {
        let node = self.node.clone();
        let allocation = AllocateOptions {
            subnet: Some(subnet),
            preference,
            is_container: lifetime == AddressLifetime::UntilContainerEnds,
            early: true,
        };
        let cidr = node.allocate(owner, allocation).await?;

        let owner = owner.clone();
        let saved = Box::pin(async move { node.confirm(&owner, cidr).await });
        Ok(AllocatedAddress { cidr, saved })
    }

    /// Returns the addresses of an owner, including those that it has lost to another host.
    ///
    /// # Errors
    /// If the daemon is stopping.
    pub async fn lookup(&self, owner: &str) -> Result<Vec<Cidr>, RequestError> {
        self.node.addresses_of(owner).await
    }

    /// Returns the subnet of the active network with this name. A network that has lost its subnet
    /// to another one gets a new subnet. A network outside the allocation range is activated first.
    pub(crate) async fn subnet_of(&self, name: &NetworkName) -> Result<Cidr, Error> {
        let node = &self.node;
        let networks = node.networks();
        let active = networks.named(name.as_str());
        if let Some(active) = active.filter(|active| !networks.is_external(active.network.subnet)) {
            return Ok(active.network.subnet);
        }

        let known = active.or_else(|| {
            networks
                .all()
                .iter()
                .find(|entry| entry.network.name == *name)
        });
        let known = known.ok_or_else(|| Error::NoNetwork(name.clone()))?;

        let spec = NetworkSpec {
            internal: Some(known.network.internal),
            ..NetworkSpec::from(name.clone())
        };
        Ok(node
            .acquire_network(spec, NetworkReference::Addresses)
            .await?
            .subnet)
    }

    /// Returns all owners with their addresses.
    ///
    /// # Errors
    /// If the daemon is stopping, or changes to the addresses cannot be saved.
    pub async fn owners(&self) -> Result<Vec<(OwnerId, Vec<Cidr>)>, RequestError> {
        if self.host.config().range.is_some() {
            self.node.owners().await
        } else {
            Ok(Vec::new())
        }
    }

    /// Releases one address of an owner, or all. Succeeds if there is none.
    ///
    /// # Errors
    /// If the change cannot be saved, or the daemon is stopping.
    pub async fn release(&self, owner: &str, addr: Option<Address>) -> Result<(), RequestError> {
        self.node.release_owned(owner, addr).await
    }

    /// Releases an address that was allocated or claimed for [`ANONYMOUS`].
    ///
    /// # Errors
    /// If the change cannot be saved, or the daemon is stopping.
    pub async fn release_anonymous(&self, addr: Address) -> Result<(), RequestError> {
        self.release(&Ipv4Addr::from(addr).to_string(), None).await
    }

    /// Returns the reason why a request for an address waits.
    ///
    /// # Errors
    /// If the daemon is stopping.
    pub async fn address_wait(&self) -> Result<AddressWait, RequestError> {
        Ok(self
            .node
            .report(ReportDetail::All)
            .await?
            .report
            .address_wait())
    }

    /// Tells WeaveDNS the scope and the networks of the queries from an interface.
    pub(crate) fn set_client(&self, key: &str, record: Option<&Record>) {
        let attached = record.filter(|record| !record.port.is_empty());
        let client = attached.map(|record| containers::Container {
            id: record.container.id.clone(),
            scope: record.scope(),
            attached: record.addresses.iter().map(|own| own.cidr.ip()).collect(),
            lasting: ipv4(record.lasting.as_slice())
                .zip(ipv4(record.own_ipv4().as_slice()))
                .map(|(named, own)| LastingAddress {
                    named: named.addr.into(),
                    own: own.addr.into(),
                })
                .next(),
            ..containers::Container::default()
        });

        self.node.zone().write().containers.set(key, client);
    }

    /// Makes WeaveDNS forget past lookups from the addresses that a record has just gained, because
    /// another container made those lookups.
    pub(crate) fn forget_lookups(&self, before: Option<&Record>, after: Option<&Record>) {
        let Some(dns) = &self.dns else { return };

        let [old, new] = [before, after].map(|record| {
            record
                .iter()
                .flat_map(|record| &record.addresses)
                .map(|own| own.cidr.ip())
                .collect::<Vec<_>>()
        });

        for address in new.into_iter().filter(|address| !old.contains(address)) {
            dns.lookups().forget(address);
        }
    }

    /// Removes the names of an owner that match; `None` matches all.
    ///
    /// # Errors
    /// If the change cannot be saved, or the daemon is stopping.
    pub async fn remove_names(
        &self,
        owner: &str,
        addr: Option<IpAddr>,
        name: Option<&str>,
    ) -> Result<(), RequestError> {
        let filter = NameFilter {
            container: Some(owner.into()),
            addr,
            name: name.map(str::to_owned),
        };
        self.node.remove_names(filter).await
    }

    /// Forwards a container event from Docker to the node, which releases addresses and names in
    /// response. Lets the reconciler settle first, so that the node knows which interfaces are
    /// gone.
    ///
    /// # Errors
    /// If the daemon is stopping.
    pub async fn tell(&self, life: ContainerLife) -> Result<(), RequestError> {
        self.host.settle().await?;
        self.node.tell(NodeInput::Container(life)).await;
        Ok(())
    }

    /// Saves a record, or removes it.
    pub(crate) async fn save(&self, key: &str, value: Option<Value>) -> Result<(), RequestError> {
        let key = weave_store::attached_key(key);
        self.node.save(key, value).await
    }

    /// Checks that the store can currently save changes.
    ///
    /// # Errors
    /// [`RequestError::NotSaved`] after a failed write, until the disk works again.
    pub fn check_disk(&self) -> Result<(), RequestError> {
        let failure = self.store.write_failure();
        failure.map_or(Ok(()), |why| Err(RequestError::NotSaved(why)))
    }

    /// Returns the address of WeaveDNS. 0.0.0.0 means that it answers on all addresses of the
    /// bridge.
    #[must_use]
    pub fn dns_address(&self) -> Option<SocketAddrV4> {
        Some(self.dns.as_ref()?.address())
    }
}

impl EndpointsState {
    /// Claims an IPv4 address. IPv6 addresses aren't allocated, so for those it only checks that
    /// the address isn't one that weave derives from an IPv4 address.
    pub(crate) async fn claim(
        &self,
        owner: &OwnerId,
        address: IpNetwork,
        lifetime: AddressLifetime,
    ) -> Result<(), Error> {
        if self.settings.default_subnet.is_none() {
            return Ok(());
        }

        self.settings
            .ipv6
            .map_or(Ok(()), |range| range.check_given(address))?;

        for cidr in ipv4(&[address]) {
            self.control
                .claim(owner, cidr, lifetime)
                .await
                .map_err(Error::Claim)?;
        }

        Ok(())
    }
}

impl Endpoints {
    /// Waits at most `limit` for an address request. If the request depends on an unreachable host,
    /// it fails sooner, because container runtimes give the user no feedback while they wait.
    ///
    /// # Errors
    /// The error of the request, or [`Error::NoAddress`].
    pub async fn within<T, E: Into<Error>>(
        &self,
        limit: Option<Duration>,
        request: impl Future<Output = Result<T, E>>,
    ) -> Result<T, Error> {
        let mut request = std::pin::pin!(request);
        let mut waited = Duration::ZERO;

        loop {
            let step = limit.map_or(Duration::MAX, |limit| WAIT_FOR_PEER.min(limit - waited));
            if let Ok(answer) = tokio::time::timeout(step, &mut request).await {
                return answer.map_err(Into::into);
            }

            waited += step;
            let AddressWait { reason, needs_peer } = self.control().address_wait().await?;
            if needs_peer || Some(waited) == limit {
                return Err(Error::NoAddress {
                    waited,
                    reason,
                    needs_peer,
                });
            }
        }
    }
}
