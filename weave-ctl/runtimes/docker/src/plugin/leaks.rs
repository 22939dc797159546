//! Releases the addresses that Docker has given up without telling the daemon.
//!
//! Docker releases an address only once, and that call is lost if no daemon runs, as when Docker
//! starts first after a power cut.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::time::{Duration, Instant};

use serde::de::IgnoredAny;
use weave_docker_client::containers::ContainerSummary;
use weave_docker_client::networks::{self, Subnet};
use weave_endpoints::{Endpoints, Error};
use weave_types::address::Cidr;
use weave_types::ipv6_range::Ipv6Range;

use super::PluginRefusal;
use super::backend::{PluginBackend as _, plugin_addresses};
use super::driver::Plugin;

/// Time for which an address must be unused before it is released. Docker lists the address of a
/// starting container only after a while.
const GRACE: Duration = Duration::from_secs(30);

/// Addresses that appear to be unused, each with the time at which that was first noticed.
#[derive(Default)]
pub(super) struct UnusedAddresses(BTreeMap<Ipv4Addr, Instant>);

impl UnusedAddresses {
    /// Updates the set to `unused`, then removes and returns the addresses that have been unused
    /// for the whole grace period.
    fn update(&mut self, unused: BTreeSet<Ipv4Addr>, now: Instant) -> Vec<Ipv4Addr> {
        self.0.retain(|address, _| unused.contains(address));
        for address in unused {
            self.0.entry(address).or_insert(now);
        }

        let expired = self.0.extract_if(.., |_, since| now >= *since + GRACE);
        expired.map(|(address, _)| address).collect()
    }
}

impl Plugin<Endpoints> {
    /// Releases addresses that were allocated for Docker, but that neither its running `containers`
    /// nor its networks have used during the grace period.
    pub(super) async fn release_leaked(
        &self,
        containers: &[ContainerSummary<IgnoredAny>],
        unused: &mut UnusedAddresses,
    ) -> Result<(), PluginRefusal> {
        // The allocator records Docker's addresses with the address itself as the owner's name.
        let owners = self.backend.control().owners().await.map_err(Error::from)?;
        let mut candidates: BTreeSet<Ipv4Addr> = owners
            .iter()
            .filter_map(|(owner, _)| owner.parse().ok())
            .collect();

        let mut used: BTreeSet<IpAddr> =
            plugin_addresses(&self.backend).await.into_iter().collect();
        used.extend(containers.iter().flat_map(addresses_of_container));
        candidates.retain(|address| {
            !used.contains(&(*address).into()) && !self.promised.contains((*address).into())
        });

        if !candidates.is_empty() {
            let networks = networks::list(self.engine()?).await?;
            let ipv4_range = self
                .backend
                .ipv6_range()
                .map(|all| all.range())
                .or(self.backend.default_subnet());

            for config in networks.iter().flat_map(|network| &network.ipam.subnets) {
                for address in in_use_by_subnet(config, &used, ipv4_range) {
                    candidates.remove(&address);
                }
            }
        }

        for address in unused.update(candidates, Instant::now()) {
            tracing::info!(%address, "released an address that Docker no longer uses");
            self.backend.release(address.into()).await?;
        }

        Ok(())
    }
}

fn addresses_of_container(
    container: &ContainerSummary<IgnoredAny>,
) -> impl Iterator<Item = IpAddr> {
    let endpoints = container.endpoints.values();

    endpoints
        .flat_map(|endpoint| [endpoint.address.map(IpAddr::V4), endpoint.ipv6_address])
        .flatten()
}

/// Returns the allocated addresses that one IPAM configuration of a network keeps in use: its
/// gateway and auxiliary addresses. For an IPv6 subnet, the result also includes the IPv4 addresses
/// in `ipv4_range` that back the `used` IPv6 addresses (see [`super::ipam`]).
fn in_use_by_subnet(
    config: &Subnet,
    used: &BTreeSet<IpAddr>,
    ipv4_range: Option<Cidr>,
) -> Vec<Ipv4Addr> {
    let reserved = config.auxiliary.iter().copied().chain(config.gateway);
    let ipv6 = ipv4_range
        .zip(config.subnet)
        .and_then(|(range, subnet)| Ipv6Range::new(range, &subnet.to_string()).ok());

    reserved
        .chain(used.iter().copied().filter(IpAddr::is_ipv6))
        .filter_map(|ip| match ip {
            IpAddr::V4(ip) => Some(ip),
            IpAddr::V6(ip) => ipv6?.implied_by(ip).map(Ipv4Addr::from),
        })
        .collect()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn an_address_is_released_only_if_it_stays_unused() {
        let [leaked, starting] = [1, 2].map(|last| Ipv4Addr::new(10, 32, 0, last));
        let start = Instant::now();
        let mut unused = UnusedAddresses::default();

        assert!(unused.update([leaked, starting].into(), start).is_empty());
        assert!(unused.update([leaked].into(), start + GRACE / 2).is_empty());
        assert_eq!(
            unused.update([leaked, starting].into(), start + GRACE),
            [leaked]
        );
    }

    #[test]
    fn an_ipv6_address_keeps_the_one_that_stands_for_it() {
        let config = json!({"Subnet": "fd07::/64", "Gateway": "fd07::1"});
        let config = serde_json::from_value(config).unwrap();
        let used = ["fd07::5".parse().unwrap()].into();

        let in_use = in_use_by_subnet(&config, &used, "10.32.0.0/12".parse().ok());
        assert_eq!(in_use, [1, 5].map(|last| Ipv4Addr::new(10, 32, 0, last)));
    }
}
