//! Addresses and interfaces for the plugins: from the daemon, or from the standby process.

use futures_util::TryFutureExt as _;
use weave_endpoints::control::{ANONYMOUS, Lease};
use weave_endpoints::{Endpoints, Error, Record, Request, Runtime, Wanted};
use weave_linux::{Mac, plugin_pair};
use weave_types::address::{Address, Cidr, IpNetwork};
use weave_types::ipv6_range::Ipv6Range;

use super::{Refusal, joining, successor};
use crate::watcher::ADDRESS_TIMEOUT;

/// Source of addresses and interfaces.
pub(crate) trait Backend: Clone + Send + Sync + 'static {
    /// True in the standby process, which answers Docker while the daemon does not run. That process neither allocates
    /// addresses nor creates interfaces.
    const STANDBY: bool = false;

    /// Returns the subnet of networks that do not name one, or `None` if address allocation is off.
    fn default_subnet(&self) -> Option<Cidr>;

    /// Returns the range of the IPv6 addresses that the allocated addresses imply; `None` for IPv4 only.
    fn ipv6_range(&self) -> Option<Ipv6Range> {
        None
    }

    /// Claims a specific address.
    fn claim(&self, _: Cidr) -> impl Future<Output = Result<(), Refusal>> + Send {
        std::future::ready(Err(Refusal::NotRunning))
    }

    /// Allocates an address of a range, for the container that the engine at this address is starting.
    fn allocate(&self, _: Cidr, _: &str) -> impl Future<Output = Result<Cidr, Refusal>> + Send {
        std::future::ready(Err(Refusal::NotRunning))
    }

    /// Releases an address.
    fn release(&self, addr: Address) -> impl Future<Output = Result<(), Refusal>> + Send;

    /// Creates the interface with this host end, for the addresses that Docker will set. Returns its MAC address.
    fn create_port(
        &self,
        _: String,
        _: Option<Mac>,
        _: &[IpNetwork],
    ) -> impl Future<Output = Result<Mac, Refusal>> + Send {
        std::future::ready(Err(Refusal::NotRunning))
    }

    /// Applies network policy to an endpoint that joins a sandbox, if its container can be found.
    fn admit(&self, _docker: &str, _endpoint: &str, _sandbox: &str) -> impl Future<Output = ()> + Send {
        std::future::ready(())
    }

    /// Deletes the interface of an endpoint, if it exists.
    fn delete_endpoint(&self, id: &str) -> impl Future<Output = Result<(), Error>> + Send;
}

impl Backend for Endpoints {
    fn default_subnet(&self) -> Option<Cidr> {
        self.settings().default_subnet
    }

    fn ipv6_range(&self) -> Option<Ipv6Range> {
        self.settings().ipv6
    }

    async fn claim(&self, cidr: Cidr) -> Result<(), Refusal> {
        let claimed = self.control().claim(ANONYMOUS, cidr, Lease::UntilReleased);
        Ok(self
            .within(ADDRESS_TIMEOUT, claimed.map_err(Error::Claim))
            .await?)
    }

    async fn allocate(&self, range: Cidr, docker: &str) -> Result<Cidr, Refusal> {
        let preferred = successor::address(self, docker, range).await;
        let allocated = self
            .control()
            .allocate(ANONYMOUS, range, preferred, Lease::UntilReleased);
        let saved = allocated.and_then(|allocated| allocated.saved.map_ok(move |()| allocated.cidr));
        Ok(self.within(ADDRESS_TIMEOUT, saved).await?)
    }

    async fn release(&self, addr: Address) -> Result<(), Refusal> {
        let released = self.control().release_anonymous(addr);
        Ok(released.await.map_err(Error::from)?)
    }

    async fn create_port(
        &self,
        port: String,
        mac: Option<Mac>,
        addresses: &[IpNetwork],
    ) -> Result<Mac, Refusal> {
        let mut request = Request::from(Record {
            runtime: Runtime::Plugin,
            port,
            ..Record::default()
        });
        request.record.interface.mac = mac;
        request.wanted = addresses.iter().copied().map(Wanted::Exact).collect();
        let attached = self.lock(request.record.key()).await.attach(request).await?;
        Ok(attached.log().interface.mac.unwrap_or_default())
    }

    async fn admit(&self, docker: &str, endpoint: &str, sandbox: &str) {
        joining::admit(self, docker, endpoint, sandbox).await;
    }

    async fn delete_endpoint(&self, id: &str) -> Result<(), Error> {
        self.lock(&plugin_pair::port(id))
            .await
            .detach(None)
            .await
            .map(drop)
    }
}
