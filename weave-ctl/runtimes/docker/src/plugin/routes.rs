//! Checks for routes that would make Docker reject the plugin's answers. Docker skips a pool that
//! overlaps a route of the host, and fails to connect a container that already has a route which
//! the plugin asks it to add.

use weave_netlink::Netns;
use weave_types::address::Cidr;

/// 224.0.0.0/4.
const MULTICAST: Cidr = Cidr {
    addr: 0xe000_0000,
    prefix_len: 4,
};

/// Returns the IPv4 subnets that the calling thread reaches without a gateway.
pub(super) fn on_link() -> Vec<Cidr> {
    let mut all = weave_os::route_table::read().unwrap_or_default();
    all.retain(|route| route.is_on_link);
    all.iter().map(|route| route.destination).collect()
}

/// Returns whether a container already has the multicast route. An earlier daemon or `weave attach`
/// may have added it.
pub(super) async fn has_multicast(ns: &Netns) -> bool {
    ns.run(on_link)
        .await
        .is_ok_and(|routes| routes.contains(&MULTICAST))
}
