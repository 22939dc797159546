//! Interfaces of Docker's network plugin (control.md 4.9). Weave creates the pair of interfaces; Docker moves one end
//! into the container, renames it to `ethwe0`, `ethwe1`, … and sets its address.

use netlink_packet_route::link::LinkAttribute;
use rtnetlink::LinkUnspec;
use weave_types::address::IpNetwork;
use weave_types::ipv6_range::Ipv6Range;

use super::attach::GUEST_GSO_MAX;
use super::bandwidth::{self, Limits};
use super::bridge;
use super::identity::Identity;
use super::link::check_name;
use super::{Mac, NetError, Netlink, Netns, arp, ipv6, pair};

/// Name prefix of the host ends.
pub(crate) const HOST_END: &str = "vethwl";
/// Name prefix of the container ends before Docker renames them.
const GUEST_END: &str = "vethwg";
/// Name prefix of the interfaces in containers; Docker appends a number.
pub const GUEST_PREFIX: &str = "ethwe";
/// Number of characters of the endpoint ID in interface names: in this release, and in releases before 1.0.
const ID_LENGTHS: [usize; 2] = [9, 5];

/// Returns the names of the host end and of the container end for an endpoint ID.
#[must_use]
pub fn names(endpoint: &str) -> (String, String) {
    let id: String = endpoint.chars().take(ID_LENGTHS[0]).collect();
    (format!("{HOST_END}{id}"), format!("{GUEST_END}{id}"))
}

/// Creates the pair of an endpoint and adds the host end to the bridge. Returns the Ethernet address of the
/// container end, which is `mac` if given. `addrs`: addresses that Docker will set; the container may use only these
/// and the IPv6 addresses that they imply.
///
/// # Errors
/// If the bridge is missing, the names are in use, or the kernel refuses. The pair is then removed again.
pub async fn create(
    nl: &Netlink,
    bridge_name: &str,
    endpoint: &str,
    mac: Option<Mac>,
    addrs: &[IpNetwork],
) -> Result<Mac, NetError> {
    let bridge = nl.find_link(bridge_name).await?;
    let bridge = bridge.ok_or_else(|| NetError::NoBridge(bridge_name.to_owned()))?;
    bridge::check_kind(&bridge)?;
    let (host_end, guest_end) = names(endpoint);
    check_name(&host_end)?;
    let mut guest = LinkUnspec::new_with_name(&guest_end).mtu(bridge.mtu);
    if let Some(mac) = mac {
        guest = guest.address(mac.to_vec());
    }
    pair::create(nl, &bridge, &host_end, guest)
        .await
        .map_err(|e| NetError::VethPair {
            host: host_end.clone(),
            guest: guest_end.clone(),
            source: Box::new(e),
        })?;
    let addrs = ipv6::complete(ipv6::range_of(&bridge), addrs);
    let prepared = prepare(nl, &host_end, &guest_end, &addrs).await;
    if prepared.is_err() {
        // The first error is reported; an error of the cleanup is ignored.
        let _ = delete(nl, endpoint).await;
    }
    prepared
}

async fn prepare(
    nl: &Netlink,
    host_end: &str,
    guest_end: &str,
    addrs: &[IpNetwork],
) -> Result<Mac, NetError> {
    nl.ns()
        .sysctl(vec![(format!("net/ipv6/conf/{host_end}/accept_ra"), "0")])
        .await?;
    let guest = nl.link(guest_end).await?;
    let gso = LinkUnspec::new_with_index(guest.index)
        .append_extra_attribute(LinkAttribute::GsoMaxSize(GUEST_GSO_MAX))
        .build();
    nl.change_link(&format!("limit the packet size of {guest_end}"), gso)
        .await?;
    let mac = guest
        .mac
        .ok_or_else(|| NetError::NoDevice(guest_end.to_owned()))?;
    let host = nl.link(host_end).await?;
    let identity = Identity::new(mac, addrs.iter().map(IpNetwork::ip));
    identity.write(nl, host.index).await?;
    nl.set_up(&host).await?;
    Ok(mac)
}

/// Sets the bandwidth limits of an endpoint.
///
/// # Errors
/// If the endpoint is missing, or the kernel refuses.
pub async fn limit(nl: &Netlink, endpoint: &str, limits: Limits) -> Result<(), NetError> {
    let (host_end, _) = names(endpoint);
    bandwidth::set(nl, &nl.link(&host_end).await?, limits).await
}

/// Removes the pair of an endpoint. Returns whether it existed.
///
/// # Errors
/// If the kernel refuses.
pub async fn delete(nl: &Netlink, endpoint: &str) -> Result<bool, NetError> {
    for length in ID_LENGTHS {
        let id: String = endpoint.chars().take(length).collect();
        if let Some(link) = nl.find_link(&format!("{HOST_END}{id}")).await? {
            nl.delete(&link).await?;
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns whether the pair of an endpoint exists.
///
/// # Errors
/// If the kernel refuses.
pub async fn exists(nl: &Netlink, endpoint: &str) -> Result<bool, NetError> {
    let (host_end, _) = names(endpoint);
    match check_name(&host_end) {
        Ok(()) => Ok(nl.find_link(&host_end).await?.is_some()),
        Err(_) => Ok(false),
    }
}

/// Adds the IPv6 addresses that a container lacks after its start, announces all addresses, and sets short timeouts for
/// neighbours (control.md 4.5, step 5). `range` determines the IPv6 addresses.
///
/// # Errors
/// If the container has ended, or the kernel refuses.
pub async fn set_up(ns: &Netns, range: Option<Ipv6Range>) -> Result<(), NetError> {
    let guest = Netlink::open(ns).await?;
    for link in guest.links().await? {
        if !link.name.starts_with(GUEST_PREFIX) {
            continue;
        }
        bridge::apply_sysctls(&guest, &link.name).await?;
        let addresses = ipv6::add_implied(&guest, &link, range).await?;
        arp::announce(ns, &link, addresses.iter().map(IpNetwork::ip).collect()).await?;
    }
    Ok(())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::testing::{ip, new_host};

    const ENDPOINT: &str = "0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef";

    #[tokio::test]
    async fn a_pair_is_created_and_deleted() {
        let Some(nl) = new_host().await else { return };
        let error = create(&nl, "weave", ENDPOINT, None, &[]).await.unwrap_err();
        assert_eq!(
            error.to_string(),
            "bridge \"weave\" not present; did you launch weave?"
        );
        ip(nl.ns(), "link add weave mtu 1376 type bridge").await;
        ip(nl.ns(), "link set weave mtu 1376 up").await;
        let bridge = nl.link("weave").await.unwrap();

        let mac = create(&nl, "weave", ENDPOINT, None, &[]).await.unwrap();
        let (host, guest) = (
            nl.link("vethwl012345678").await.unwrap(),
            nl.link("vethwg012345678").await.unwrap(),
        );
        assert_eq!(
            (host.master, host.mtu, host.up),
            (Some(bridge.index), bridge::MAX_MTU, true)
        );
        assert_eq!((guest.mac, guest.mtu, guest.up), (Some(mac), 1376, false));
        assert!(exists(&nl, ENDPOINT).await.unwrap());
        assert!(!exists(&nl, "a/b").await.unwrap());
        assert!(create(&nl, "weave", ENDPOINT, None, &[]).await.is_err(), "twice");
        assert!(delete(&nl, ENDPOINT).await.unwrap());
        assert!(!delete(&nl, ENDPOINT).await.unwrap());
        assert!(nl.find_link("vethwg012345678").await.unwrap().is_none());

        let wanted = [2, 0, 0, 0, 0, 7];
        assert_eq!(
            create(&nl, "weave", ENDPOINT, Some(wanted), &[]).await.unwrap(),
            wanted
        );
        // As a release before 1.0 named it.
        ip(nl.ns(), "link set vethwl012345678 name vethwl01234").await;
        assert!(delete(&nl, ENDPOINT).await.unwrap());
    }
}
