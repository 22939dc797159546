//! Addresses and interfaces for the plugins: from the daemon, or from the standby process.
//!
//! The drivers are generic over `PluginBackend`. The daemon implements it with `Endpoints`. The
//! default methods are those of the standby process, which refuses everything that needs the
//! daemon.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Duration;

use futures_util::TryFutureExt as _;
use weave_container_net::plugin_pair;
use weave_containers::EndpointId;
use weave_endpoints::control::{ANONYMOUS, AddressLifetime, AddressPreference};
use weave_endpoints::{Endpoints, Error, InterfaceRequest, Record, Runtime, WantedAddress};
use weave_netlink::Mac;
use weave_node::{ReportDetail, RequestError};
use weave_types::address::{Address, Cidr, IpNetwork};
use weave_types::ipv6_range::Ipv6Range;
use weave_types::network::{Network, NetworkReference, NetworkSpec, Networks};
use weave_types::owner::OwnerId;

use super::PluginRefusal;

/// Time limit for allocating or claiming an address. Docker doesn't wait much longer for a plugin.
const ADDRESS_TIMEOUT: Option<Duration> = Some(Duration::from_secs(60));

/// Source of addresses and interfaces.
pub(crate) trait PluginBackend: Clone + Send + Sync + 'static {
    /// True in the standby process, which answers Docker while the daemon does not run. That
    /// process neither allocates addresses nor creates interfaces.
    const STANDBY: bool = false;

    /// Returns the subnet of networks that do not name one, or `None` if address allocation is off.
    fn default_subnet(&self) -> Option<Cidr>;

    /// Returns the IPv6 range in which each allocated IPv4 address has a counterpart, or `None` if
    /// the network is IPv4 only.
    fn ipv6_range(&self) -> Option<Ipv6Range> {
        None
    }

    /// Completes once the daemon's event loop has answered a request, which shows that it is alive.
    fn ping(&self) -> impl Future<Output = ()> + Send {
        std::future::pending()
    }

    /// Returns the named networks of the cluster.
    fn networks(&self) -> Arc<Networks> {
        Arc::default()
    }

    /// Finds or creates a named network, and registers Docker as a user of it. The registration is
    /// keyed by the network's name.
    fn hold(&self, _: NetworkSpec) -> impl Future<Output = Result<Network, PluginRefusal>> + Send {
        std::future::ready(Err(PluginRefusal::NotRunning))
    }

    /// Undoes [`Self::hold`] for the network with this name.
    fn release_network(&self, _: &str) -> impl Future<Output = Result<(), PluginRefusal>> + Send {
        std::future::ready(Err(PluginRefusal::NotRunning))
    }

    /// Returns whether a subnet has containers, on any host, other than those of this plugin.
    fn is_shared(&self, _: Cidr) -> impl Future<Output = Result<bool, PluginRefusal>> + Send {
        std::future::ready(Ok(false))
    }

    /// Returns whether the address is already assigned to an interface or another owner on this
    /// host. [`Self::claim`] only detects conflicts with other hosts.
    fn is_in_use(&self, _: Address) -> impl Future<Output = Result<bool, PluginRefusal>> + Send {
        std::future::ready(Ok(false))
    }

    /// Claims a specific address.
    fn claim(&self, _: Cidr) -> impl Future<Output = Result<(), PluginRefusal>> + Send {
        std::future::ready(Err(PluginRefusal::NotRunning))
    }

    /// Allocates an address for the container that Docker is starting. The arguments are the range
    /// to allocate from, and the addresses to skip.
    fn allocate(
        &self,
        _: Cidr,
        _: BTreeSet<Address>,
    ) -> impl Future<Output = Result<Cidr, PluginRefusal>> + Send {
        std::future::ready(Err(PluginRefusal::NotRunning))
    }

    /// Releases an address.
    fn release(&self, addr: Address) -> impl Future<Output = Result<(), PluginRefusal>> + Send;

    /// Creates a container interface and returns its MAC address. The arguments are the name of its
    /// host end, the MAC address if one was requested, and the IP addresses that Docker will
    /// assign.
    fn create_port(
        &self,
        _: String,
        _: Option<Mac>,
        _: &[IpNetwork],
    ) -> impl Future<Output = Result<Mac, PluginRefusal>> + Send {
        std::future::ready(Err(PluginRefusal::NotRunning))
    }

    /// Deletes the interface of an endpoint, if it exists.
    fn delete_endpoint(&self, id: &EndpointId) -> impl Future<Output = Result<(), Error>> + Send;
}

/// Returns the addresses of the plugin's interfaces.
pub(super) async fn plugin_addresses(endpoints: &Endpoints) -> Vec<IpAddr> {
    endpoints
        .records(|record: &Record| record.runtime == Runtime::Plugin && !record.port.is_empty())
        .await
        .into_iter()
        .flat_map(|record| [record.networks(), record.inherited].concat())
        .map(|address| address.ip())
        .collect()
}

/// Completes once every address of `range` is in use or excluded. This lets an allocation fail
/// early, where the allocator would keep asking other hosts for a free address.
async fn until_full(endpoints: &Endpoints, range: Cidr, excluded: &BTreeSet<Address>) {
    /// Time between checks. It is long enough for an ordinary allocation to finish, and for a
    /// container that is being removed to release its address.
    const INTERVAL: Duration = Duration::from_secs(1);

    loop {
        tokio::time::sleep(INTERVAL).await;

        let Ok(report) = endpoints.control().node.report(ReportDetail::All).await else {
            continue;
        };

        let mut taken = excluded.clone();
        for address in report
            .owners
            .into_keys()
            .chain(plugin_addresses(endpoints).await)
        {
            if let IpAddr::V4(address) = address {
                taken.insert(address.into());
            }
        }

        let usable = range.host_range();
        if (usable.start..usable.end).all(|address| taken.contains(&address)) {
            return;
        }
    }
}

impl PluginBackend for Endpoints {
    fn default_subnet(&self) -> Option<Cidr> {
        self.settings().default_subnet
    }

    fn ipv6_range(&self) -> Option<Ipv6Range> {
        self.settings().ipv6
    }

    async fn ping(&self) {
        // The node answers this request at once, also while it starts.
        #[expect(
            clippy::let_underscore_must_use,
            reason = "any answer shows that the loop is alive"
        )]
        let _ = self.control().node.has_synced_policies().await;
    }

    fn networks(&self) -> Arc<Networks> {
        self.control().node.networks()
    }

    async fn hold(&self, spec: NetworkSpec) -> Result<Network, PluginRefusal> {
        let holder = NetworkReference::Docker(spec.name.to_string());
        match self.control().node.acquire_network(spec, holder).await {
            Err(RequestError::Stopping) => Err(PluginRefusal::NotRunning),
            result => result.map_err(PluginRefusal::Named),
        }
    }

    async fn release_network(&self, name: &str) -> Result<(), PluginRefusal> {
        let released = self
            .control()
            .node
            .release_network(NetworkReference::Docker(name.to_owned()));
        released.await.map_err(PluginRefusal::Named)
    }

    async fn is_shared(&self, subnet: Cidr) -> Result<bool, PluginRefusal> {
        let own = plugin_addresses(self).await;
        let report = self
            .control()
            .node
            .report(ReportDetail::All)
            .await
            .map_err(Error::from)?;

        let subnet = IpNetwork::from(subnet);
        Ok(report
            .owners
            .keys()
            .any(|ip| subnet.contains(*ip) && !own.contains(ip)))
    }

    async fn is_in_use(&self, addr: Address) -> Result<bool, PluginRefusal> {
        self.give_up_former_addresses(weave_types::address::Range {
            start: addr,
            end: addr + 1,
        })
        .await;

        let ip = IpAddr::V4(Ipv4Addr::from(addr));
        if plugin_addresses(self).await.contains(&ip) {
            return Ok(true);
        }

        // An address that was allocated without a container ID is recorded with itself as the
        // owner. If no interface has it, it is left over from a crash of Docker and counts as free.
        let anonymous = OwnerId::from(ip.to_string());
        let owners = self.control().owners().await.map_err(Error::from)?;
        let mut others = owners.iter().filter(|(owner, _)| *owner != anonymous);
        Ok(others.any(|(_, owned)| owned.iter().any(|cidr| cidr.addr == addr)))
    }

    async fn claim(&self, cidr: Cidr) -> Result<(), PluginRefusal> {
        let owner = OwnerId::from(ANONYMOUS);
        let claimed = self
            .control()
            .claim(&owner, cidr, AddressLifetime::UntilReleased);
        Ok(self
            .within(ADDRESS_TIMEOUT, claimed.map_err(Error::Claim))
            .await?)
    }

    async fn allocate(
        &self,
        range: Cidr,
        excluded: BTreeSet<Address>,
    ) -> Result<Cidr, PluginRefusal> {
        let mut preference = AddressPreference::default();
        preference.excluded.clone_from(&excluded);

        let owner = OwnerId::from(ANONYMOUS);
        let allocated =
            self.control()
                .allocate(&owner, range, preference, AddressLifetime::UntilReleased);
        let saved =
            allocated.and_then(|allocated| allocated.saved.map_ok(move |()| allocated.cidr));

        tokio::select! {
            biased;
            saved = self.within(ADDRESS_TIMEOUT, saved) => Ok(saved?),
            () = until_full(self, range, &excluded) => Err(PluginRefusal::RangeFull(range)),
        }
    }

    async fn release(&self, addr: Address) -> Result<(), PluginRefusal> {
        self.refute_docker_address(Ipv4Addr::from(addr).into())
            .await?;
        Ok(self.release_for_docker(addr).await?)
    }

    async fn create_port(
        &self,
        port: String,
        mac: Option<Mac>,
        addresses: &[IpNetwork],
    ) -> Result<Mac, PluginRefusal> {
        let mut request = InterfaceRequest::from(Record {
            runtime: Runtime::Plugin,
            port,
            ..Record::default()
        });

        request.record.interface.mac = mac;
        request.wanted = addresses
            .iter()
            .copied()
            .map(WantedAddress::Exact)
            .collect();

        let attached = self
            .lock(request.record.key())
            .await
            .attach(request)
            .await?;
        Ok(attached.log().interface.mac.unwrap_or_default())
    }

    async fn delete_endpoint(&self, id: &EndpointId) -> Result<(), Error> {
        self.lock(&plugin_pair::port(id.as_str()))
            .await
            .detach(None)
            .await
            .map(drop)
    }
}
