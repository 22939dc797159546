//! IPAM driver: address pools of Docker networks, backed by the weave allocator (control.md 4.9).
//!
//! The allocator knows only IPv4 addresses. For an IPv6 pool (`docker network create --ipv6`), the
//! driver allocates an IPv4 address and hands out the IPv6 address at the same offset, so that no
//! two hosts use the same address.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use weave_containers::DockerNetworkId;
use weave_types::address::{Address, Cidr, CidrError, IpNetwork};
use weave_types::ipv6_range::Ipv6Range;

use super::PluginRefusal;
use super::backend::PluginBackend;
use super::driver::Plugin;
use super::server::PluginRequest;
use crate::network_records::DockerNetworkRecord;

/// Time within which Docker creates the endpoint for an address that it has asked for.
const UNTIL_ENDPOINT: Duration = Duration::from_secs(60);
/// An `ip_range` with at least this prefix length is too small to waste its first and last address,
/// so those are handed out first.
const SMALL_RANGE: u8 = 28;

/// Addresses that Docker has asked for, but that no interface has yet.
#[derive(Default)]
pub(crate) struct PromisedAddresses(Mutex<BTreeMap<IpAddr, Instant>>);

impl PromisedAddresses {
    fn current(&self) -> MutexGuard<'_, BTreeMap<IpAddr, Instant>> {
        let mut all = self.0.lock();
        all.retain(|_, since| since.elapsed() < UNTIL_ENDPOINT);
        all
    }

    /// Adds an address. Returns whether it is new.
    fn add(&self, ip: IpAddr) -> bool {
        let mut all = self.current();
        let is_new = !all.contains_key(&ip);
        all.entry(ip).or_insert_with(Instant::now);
        is_new
    }

    pub(super) fn contains(&self, ip: IpAddr) -> bool {
        self.current().contains_key(&ip)
    }

    pub(super) fn remove(&self, ip: IpAddr) {
        self.current().remove(&ip);
    }
}

/// Addresses that Docker has returned, but that are still saved as this host's, because the disk is
/// full. Containers can have them again without another write.
#[derive(Default)]
pub(crate) struct UnreleasedAddresses(Mutex<BTreeSet<Address>>);

/// Address that Docker asks for.
#[derive(Clone, Copy)]
enum AddressChoice<'a> {
    Exact(IpAddr),
    AnyBut(&'a BTreeSet<Address>),
}

/// Address pool of a Docker network. Its `Display` form is the pool ID that Docker uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum AddressPool {
    /// Subnet, and the range within it to allocate from.
    V4(Cidr, Cidr),
    V6(Ipv6Range),
}

impl fmt::Display for AddressPool {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::V4(subnet, range) => write!(f, "weave-{subnet}-{range}"),
            Self::V6(range) => write!(f, "weave6-{}-{}", range.range(), range.prefix()),
        }
    }
}

impl AddressPool {
    /// Parses the pool in a `RequestPool` call. Uses `default` or `default6` if the request names
    /// no subnet.
    pub(super) fn from_request(
        request: &PluginRequest,
        default: Cidr,
        default6: Option<Ipv6Range>,
    ) -> Result<Self, PluginRefusal> {
        let pool = request.pool.as_str();
        if !request.v6 {
            let subnet = parse_subnet_or(pool, default)?;
            let range = match parse_subnet_or(&request.sub_pool, subnet) {
                Err(CidrError::TooSmall(range)) => range.network(),
                range => range?,
            };
            return Ok(Self::V4(subnet, range));
        }

        if !request.sub_pool.is_empty() {
            return Err(PluginRefusal::Ipv6Range);
        }
        if pool.is_empty() {
            return default6.map(Self::V6).ok_or(PluginRefusal::NoIpv6Subnet);
        }

        let range = default6.map_or(default, |all| all.range());
        Ok(Self::V6(Ipv6Range::new(range, pool)?))
    }

    /// Parses the ID of a pool.
    pub(super) fn from_id(id: &str, default: Cidr) -> Result<Self, PluginRefusal> {
        Self::parse_id(id, default).ok_or_else(|| PluginRefusal::Pool(id.to_owned()))
    }

    fn parse_id(id: &str, default: Cidr) -> Option<Self> {
        let parts: Vec<_> = id.split('-').collect();

        match parts[..] {
            // The only pool before Weave Net 1.2.
            ["weavepool"] => Some(Self::V4(default, default)),
            ["weave", subnet, range] => Some(Self::V4(subnet.parse().ok()?, range.parse().ok()?)),
            ["weave6", range, prefix] => Ipv6Range::new(range.parse().ok()?, prefix)
                .ok()
                .map(Self::V6),
            _ => None,
        }
    }

    /// Returns whether a Docker network has this pool, and is meant to be a named network.
    pub(super) fn is_of(self, network: &DockerNetworkRecord) -> bool {
        network.is_named()
            && matches!(self, Self::V4(subnet, _) if network.subnets.contains(&subnet))
    }

    /// Returns the subnet that Docker shows.
    pub(super) fn subnet(self) -> IpNetwork {
        match self {
            Self::V4(subnet, _) => subnet.into(),
            Self::V6(range) => IpNetwork::V6(range.prefix()),
        }
    }

    /// Converts an address of the pool to the IPv4 address that the allocator tracks for it, if
    /// there is one.
    fn to_allocator(self, ip: IpAddr) -> Option<Address> {
        match (self, ip) {
            (Self::V4(..), IpAddr::V4(ip)) => Some(ip.into()),
            (Self::V6(range), IpAddr::V6(ip)) => range
                .implied_by(ip)
                .filter(|addr| range.range().range().contains(*addr)),
            _ => None,
        }
    }

    /// Converts an address from the allocator to the corresponding address of the pool.
    fn to_docker(self, addr: Address) -> Option<IpNetwork> {
        match self {
            Self::V4(subnet, _) => Some(Cidr { addr, ..subnet }.into()),
            Self::V6(range) => range
                .implied(Cidr {
                    addr,
                    ..range.range()
                })
                .map(IpNetwork::V6),
        }
    }

    /// Claims or allocates an address.
    async fn take(
        self,
        backend: &impl PluginBackend,
        wanted: AddressChoice<'_>,
    ) -> Result<IpNetwork, PluginRefusal> {
        let (subnet, range) = match self {
            Self::V4(subnet, range) => (subnet, range),
            Self::V6(range) => (range.range(), range.range()),
        };

        let addr = match wanted {
            AddressChoice::Exact(ip) => {
                let last = self
                    .to_docker(subnet.range().end - 1)
                    .unwrap_or(self.subnet());
                let addr = self
                    .to_allocator(ip)
                    .ok_or(PluginRefusal::Beyond(ip, last.ip()))?;
                backend
                    .claim(Cidr { addr, ..subnet })
                    .await
                    .map(|()| addr)?
            }
            AddressChoice::AnyBut(excluded) => {
                backend.allocate(range, excluded.clone()).await?.addr
            }
        };

        self.to_docker(addr)
            .ok_or_else(|| PluginRefusal::Pool(self.to_string()))
    }
}

impl<B: PluginBackend> Plugin<B> {
    /// Returns the networks for which [`AddressPool::is_of`] is true.
    pub(super) fn networks_with(
        &self,
        pool: AddressPool,
    ) -> BTreeMap<DockerNetworkId, DockerNetworkRecord> {
        self.networks.matching(|network| pool.is_of(network))
    }

    /// Handles `RequestAddress`.
    pub(super) async fn request_address(
        &self,
        pool: AddressPool,
        wanted: &str,
    ) -> Result<IpNetwork, PluginRefusal> {
        if B::STANDBY {
            return Err(PluginRefusal::NotRunning);
        }

        let wanted = parse_address(wanted)?;
        // While Docker creates the network, it requests the gateway and auxiliary addresses. All
        // hosts request the same ones, so don't claim them; allocations skip them instead.
        if let Some(IpAddr::V4(ip)) = wanted
            && self.is_creating(pool)
        {
            return pool
                .to_docker(ip.into())
                .ok_or(PluginRefusal::Outside(ip.into()));
        }

        self.hold_pool(pool).await?;
        let Some(ip) = wanted else {
            let networks = self.networks_with(pool).into_values();
            let mut excluded = self.reserved(pool);
            excluded.extend(networks.flat_map(|known| known.static_addresses));

            return self.take_any(pool, &excluded).await;
        };

        if self.is_reserved(pool, ip) {
            return Err(PluginRefusal::InUse(ip));
        }
        self.promise(pool, ip).await
    }

    /// Takes any free address of a pool. The allocator treats an `ip_range` as a subnet and never
    /// hands out its first or last address, so this method claims those two explicitly.
    async fn take_any(
        &self,
        pool: AddressPool,
        excluded: &BTreeSet<Address>,
    ) -> Result<IpNetwork, PluginRefusal> {
        if let AddressPool::V4(_, range) = pool
            && range.prefix_len >= SMALL_RANGE
        {
            if let Some(claimed) = self.claim_end_of_range(pool, excluded).await {
                return Ok(claimed);
            }
            if range.size() <= 2 {
                return Err(PluginRefusal::RangeFull(range));
            }
        }

        match self.allocate(pool, excluded).await {
            Err(full @ PluginRefusal::RangeFull(_)) => {
                self.claim_end_of_range(pool, excluded).await.ok_or(full)
            }
            Err(not_now @ PluginRefusal::NotNow(_)) => {
                self.reuse_unreleased(pool, excluded).await.ok_or(not_now)
            }
            allocated => allocated,
        }
    }

    async fn reuse_unreleased(
        &self,
        pool: AddressPool,
        excluded: &BTreeSet<Address>,
    ) -> Option<IpNetwork> {
        let AddressPool::V4(_, range) = pool else {
            return None;
        };

        let unreleased = self.unreleased.0.lock().clone();
        for &addr in unreleased.difference(excluded) {
            if range.range().contains(addr)
                && let Ok(claimed) = self.promise(pool, IpAddr::V4(addr.into())).await
            {
                self.unreleased.0.lock().remove(&addr);
                return Some(claimed);
            }
        }

        None
    }

    /// Claims the first or last address of a named network's `ip_range`.
    async fn claim_end_of_range(
        &self,
        pool: AddressPool,
        excluded: &BTreeSet<Address>,
    ) -> Option<IpNetwork> {
        let AddressPool::V4(subnet, range) = pool else {
            return None;
        };
        if !self.backend.networks().admits(subnet) {
            return None;
        }

        for end in [range.range().start, range.range().end - 1] {
            if subnet.host_range().contains(end)
                && !excluded.contains(&end)
                && let Ok(claimed) = self.promise(pool, IpAddr::V4(end.into())).await
            {
                return Some(claimed);
            }
        }

        None
    }

    /// Claims an address, unless another request has just done so.
    async fn promise(&self, pool: AddressPool, ip: IpAddr) -> Result<IpNetwork, PluginRefusal> {
        if !self.promised.add(ip) {
            return Err(PluginRefusal::InUse(ip));
        }

        let claimed = self.claim(pool, ip).await;
        if claimed.is_err() {
            self.promised.remove(ip);
        }

        claimed
    }

    /// Registers this host as a user of the named network that the pool belongs to, if there is
    /// one.
    async fn hold_pool(&self, pool: AddressPool) -> Result<(), PluginRefusal> {
        let is_named =
            matches!(pool, AddressPool::V4(subnet, _) if self.backend.networks().admits(subnet));
        if is_named && self.networks_with(pool).is_empty() {
            // `CreateEndpoint` repeats the lookup and reports the error.
            if let Err(error) = self.look_up().await {
                tracing::debug!(%error, "cannot look up the network of a pool");
            }
        }

        // Several Docker networks can share this pool, and one success is enough. `CreateEndpoint`
        // later refuses endpoints on the networks that aren't entitled to the subnet.
        let mut outcome = Ok(());
        for id in self.networks_with(pool).into_keys() {
            outcome = self.settle(&id).await.map(drop);
            if outcome.is_ok() {
                break;
            }
        }

        outcome
    }

    /// Returns the pool's gateway and auxiliary addresses. No container may get them, and the
    /// allocator has no record of them.
    fn reserved(&self, pool: AddressPool) -> BTreeSet<Address> {
        let networks = self.networks_with(pool).into_values();

        networks.flat_map(|known| known.reserved).collect()
    }

    fn is_reserved(&self, pool: AddressPool, ip: IpAddr) -> bool {
        matches!(ip, IpAddr::V4(ip) if self.reserved(pool).contains(&ip.into()))
    }

    async fn claim(&self, pool: AddressPool, ip: IpAddr) -> Result<IpNetwork, PluginRefusal> {
        if let IpAddr::V4(v4) = ip
            && self.backend.is_in_use(v4.into()).await?
        {
            return Err(PluginRefusal::InUse(ip));
        }
        pool.take(&self.backend, AddressChoice::Exact(ip)).await
    }

    async fn allocate(
        &self,
        pool: AddressPool,
        excluded: &BTreeSet<Address>,
    ) -> Result<IpNetwork, PluginRefusal> {
        loop {
            let address = pool
                .take(&self.backend, AddressChoice::AnyBut(excluded))
                .await?;
            // Another request may be about to claim this address without the allocator knowing yet.
            // In that case, allocate again.
            if self.promised.add(address.ip()) {
                return Ok(address);
            }
        }
    }

    /// Handles `ReleaseAddress`.
    pub(super) async fn release_address(
        &self,
        pool: AddressPool,
        ip: IpAddr,
    ) -> Result<(), PluginRefusal> {
        if ip == pool.subnet().ip() || self.is_creating(pool) || self.is_reserved(pool, ip) {
            return Ok(());
        }

        self.promised.remove(ip);
        let Some(addr) = pool.to_allocator(ip) else {
            return Ok(());
        };

        let released = self.backend.release(addr).await;
        if matches!(released, Err(PluginRefusal::NotNow(_))) {
            self.unreleased.0.lock().insert(addr);
        }
        released
    }
}

/// Parses a subnet, or returns `default` if the text is empty.
fn parse_subnet_or(text: &str, default: Cidr) -> Result<Cidr, CidrError> {
    match text {
        "" => Ok(default),
        text => Cidr::parse_subnet(text),
    }
}

/// Parses an address, to which Docker may append a prefix length.
pub(super) fn parse_address(text: &str) -> Result<Option<IpAddr>, PluginRefusal> {
    text.split('/')
        .next()
        .filter(|bare| !bare.is_empty())
        .map(str::parse)
        .transpose()
        .map_err(|_| PluginRefusal::Address("IP", text.to_owned()))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn default() -> Cidr {
        "10.32.0.0/12".parse().unwrap()
    }

    fn pool(pool: &str, sub_pool: &str, v6: bool, has_default6: bool) -> Result<String, String> {
        let request = PluginRequest {
            pool: pool.to_owned(),
            sub_pool: sub_pool.to_owned(),
            v6,
            ..PluginRequest::default()
        };
        let default6 = has_default6.then(|| Ipv6Range::new(default(), "fd77::/64").unwrap());

        let pool = AddressPool::from_request(&request, default(), default6);
        pool.map(|pool| pool.to_string())
            .map_err(|error| error.to_string())
    }

    #[test]
    fn pools_survive_the_way_through_their_id() {
        for (given, sub, v6, id) in [
            ("", "", false, "weave-10.32.0.0/12-10.32.0.0/12"),
            ("10.40.0.0/24", "", false, "weave-10.40.0.0/24-10.40.0.0/24"),
            (
                "10.40.0.0/24",
                "10.40.0.128/25",
                false,
                "weave-10.40.0.0/24-10.40.0.128/25",
            ),
            ("", "", true, "weave6-10.32.0.0/12-fd77::/64"),
            ("fd00:2::/64", "", true, "weave6-10.32.0.0/12-fd00:2::/64"),
        ] {
            assert_eq!(pool(given, sub, v6, true).unwrap(), id);
            assert_eq!(
                AddressPool::from_id(id, "10.0.0.0/8".parse().unwrap())
                    .unwrap()
                    .to_string(),
                id
            );
        }

        assert_eq!(
            AddressPool::from_id("weavepool", default()).unwrap(),
            AddressPool::V4(default(), default())
        );
    }

    #[test]
    fn invalid_pools_are_refused() {
        assert!(pool("10.40.0.1/24", "", false, false).is_err());
        assert!(pool("fd00::/64", "", false, false).is_err());
        assert!(pool("fd00:2::/64", "", true, false).is_ok());
        assert!(pool("", "", true, false).unwrap_err().contains("--subnet"));
        assert!(
            pool("fd00:2::/120", "", true, true)
                .unwrap_err()
                .contains("too small")
        );

        for bad in [
            "",
            "weave-",
            "weave-10.0.0.0/8",
            "weave-x-10.0.0.0/8",
            "weave6-x-fd77::/64",
            "other",
        ] {
            let error = AddressPool::from_id(bad, default()).unwrap_err();
            assert_eq!(error.to_string(), format!("Unrecognized pool ID: {bad}"));
        }
    }
}
