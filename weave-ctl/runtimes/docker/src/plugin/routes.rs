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
pub(super) fn on_link() -> std::io::Result<Vec<Cidr>> {
    let mut all = weave_os::route_table::read()?;
    all.retain(|route| route.is_on_link);
    Ok(all.iter().map(|route| route.destination).collect())
}

/// Returns whether a container is known to have the multicast route. An earlier daemon or `weave
/// attach` may have added it.
pub(super) async fn has_multicast(ns: &Netns) -> bool {
    matches!(ns.run(on_link).await, Ok(Ok(routes)) if routes.contains(&MULTICAST))
}
