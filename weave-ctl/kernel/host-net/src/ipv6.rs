//! IPv6 addresses of containers and of the bridge, derived from ("implied by") their IPv4 addresses
//! ([`Ipv6Range`]).
//!
//! The range is stored as the alias of the weave bridge, so that commands, the daemon and Docker's
//! plugin attach containers in the same way, even while the daemon is not running:
//!
//! ```text
//! weave ipv6 10.32.0.0/12 fd77:6561:7665::/64
//! ```

use std::net::IpAddr;
use std::path::Path;

use weave_netlink::link::Link;
use weave_netlink::{NetError, Netlink, Netns};
use weave_types::address::IpNetwork;
use weave_types::ipv6_range::Ipv6Range;

/// Start of the bridge's alias.
const ALIAS_PREFIX: &str = "weave ipv6 ";

/// Minimum MTU of an interface with IPv6 addresses, in bytes (RFC 8200 section 5). The kernel
/// refuses to add IPv6 addresses to an interface with a smaller MTU.
pub const MIN_MTU: u32 = weave_common::IPV6_MIN_MTU;

/// Returns whether a requested MTU, in bytes, is large enough for IPv6. A value of 0 means "use
/// the MTU of the bridge", and is accepted.
#[must_use]
pub fn is_mtu_sufficient(mtu: u32) -> bool {
    mtu == 0 || mtu >= MIN_MTU
}

/// Returns the range that is stored in the alias of the bridge.
#[must_use]
pub fn stored_range(bridge: &Link) -> Option<Ipv6Range> {
    bridge
        .alias
        .as_deref()?
        .strip_prefix(ALIAS_PREFIX)?
        .parse()
        .ok()
}

/// Returns the range from which containers get IPv6 addresses. They get none while the MTU of the
/// bridge, which they inherit, is too small.
#[must_use]
pub fn range_of(bridge: &Link) -> Option<Ipv6Range> {
    if bridge.mtu >= MIN_MTU {
        stored_range(bridge)
    } else {
        None
    }
}

/// Returns the IPv6 range of the named bridge, or `None` if it has no range or doesn't exist.
///
/// # Errors
/// If the kernel does not list the bridge.
pub async fn range(nl: &Netlink, bridge: &str) -> Result<Option<Ipv6Range>, NetError> {
    Ok(nl.find_link(bridge).await?.as_ref().and_then(range_of))
}

/// Returns the given addresses, followed by the IPv6 addresses derived from them.
#[must_use]
pub fn complete(range: Option<Ipv6Range>, given: &[IpNetwork]) -> Vec<IpNetwork> {
    range.map_or_else(|| given.to_vec(), |range| range.complete(given))
}

/// Returns whether `address` is an IPv6 address that `range` derives from an IPv4 address.
pub fn is_implied(range: Option<Ipv6Range>, address: IpAddr) -> bool {
    matches!(address, IpAddr::V6(address) if range.is_some_and(|range| range.implied_by(address).is_some()))
}

/// Stores the range in the alias of the bridge; `None` removes it. An alias that other programs
/// have set is kept if there is no range.
///
/// # Errors
/// Fails if the kernel rejects the alias.
pub async fn store_range(
    nl: &Netlink,
    bridge: &Link,
    range: Option<Ipv6Range>,
) -> Result<(), NetError> {
    if stored_range(bridge) == range {
        return Ok(());
    }
    let alias = range.map_or_else(String::new, |range| format!("{ALIAS_PREFIX}{range}"));

    let action = format!("store the IPv6 range at {}", bridge.name);
    nl.set_alias(&action, bridge.index, alias).await
}

/// Returns whether the kernel supports IPv6. It may have been built without IPv6, or booted with
/// `ipv6.disable=1`. In doubt it does, so that no rules for IPv6 are left out.
pub async fn is_supported(ns: &Netns) -> bool {
    let found = ns.run(|| Path::new("/proc/sys/net/ipv6/conf").try_exists());
    !matches!(found.await, Ok(Ok(false)))
}

/// Returns the IPv6 sysctls to apply to a container's interface before it is brought up. They
/// suppress the link-local address, through which containers of different subnets could reach each
/// other. They also ignore router advertisements, since any container could send those.
pub fn settings(ifname: &str) -> Vec<(String, &'static str)> {
    [
        ("addr_gen_mode", "1"),
        ("accept_ra", "0"),
        ("autoconf", "0"),
    ]
    .into_iter()
    .map(|(name, value)| (format!("net/ipv6/conf/{ifname}/{name}"), value))
    .collect()
}

/// Adds addresses to a container's interface, and first enables IPv6 on it if any of them is an
/// IPv6 address.
///
/// # Errors
/// Fails if IPv6 cannot be enabled, or the kernel rejects an address.
pub async fn add(guest: &Netlink, link: &Link, addresses: &[IpNetwork]) -> Result<(), NetError> {
    if addresses.iter().any(IpNetwork::is_ipv6) {
        enable(guest, link).await?;
    }
    for address in addresses {
        guest.add_address(link, *address).await?;
    }
    Ok(())
}

/// Returns the setting that enables IPv6 on a container's interface: Docker turns it off in
/// containers whose Docker networks have none.
pub fn enable_setting(ifname: &str) -> (String, &'static str) {
    (format!("net/ipv6/conf/{ifname}/disable_ipv6"), "0")
}

/// Disables IPv6 on a device of the host.
///
/// # Errors
/// Fails if the sysctl cannot be written.
pub async fn disable(nl: &Netlink, ifname: &str) -> Result<(), NetError> {
    let setting = (format!("net/ipv6/conf/{ifname}/disable_ipv6"), "1");
    nl.ns().sysctl(vec![setting]).await
}

/// Enables IPv6 on an existing interface, without a link-local address.
async fn enable(guest: &Netlink, link: &Link) -> Result<(), NetError> {
    let mut settings = settings(&link.name);
    settings.push(enable_setting(&link.name));
    guest.ns().sysctl(settings).await?;

    for address in guest.link_local_addresses(link.index).await? {
        guest.remove_address(link, IpNetwork::V6(address)).await?;
    }
    Ok(())
}

/// Adds any missing IPv6 addresses that are derived from the addresses assigned to a container's
/// interface. Returns the assigned addresses, followed by the added ones.
///
/// `is_given` tells whether weave has assigned an address. Addresses that the container has added
/// itself, such as floating ones, are ignored.
///
/// # Errors
/// Fails if the addresses cannot be listed or added.
pub async fn add_implied(
    guest: &Netlink,
    link: &Link,
    range: Option<Ipv6Range>,
    is_given: impl Fn(IpAddr) -> bool,
) -> Result<Vec<IpNetwork>, NetError> {
    let mut present = guest.all_addresses_in(None, link.index).await?;
    present.retain(|address| is_given(address.ip()));

    let range = if link.mtu >= MIN_MTU { range } else { None };
    let addresses = complete(range, &present);
    add(
        guest,
        link,
        addresses.get(present.len()..).unwrap_or_default(),
    )
    .await?;
    Ok(addresses)
}
