//! Interfaces of Docker's network plugin (control.md 4.9). Weave creates the pair of interfaces;
//! Docker moves one end into the container, renames it to `ethwe0`, and sets its address.
//!
//! `create` makes the pair before the container starts, and `set_up` completes its configuration
//! once Docker has moved it. `interfaces` lists the resulting `PluginInterface`s of a container.

use netlink_packet_route::link::LinkAttribute;
use rtnetlink::LinkUnspec;
use weave_host_net::device_names::PLUGIN_HOST_END;
use weave_host_net::identity::PortIdentity;
use weave_host_net::weave_link::WeaveLink;
use weave_host_net::{bridge, ipv6, pair};
use weave_netlink::link::Link;
use weave_netlink::{Mac, NetError, Netlink, Netns, arp};
use weave_types::address::IpNetwork;
use weave_types::ipv6_range::Ipv6Range;

/// Name prefix of the container ends before Docker renames them.
pub const GUEST_END: &str = "vethwg";
/// Name prefix of container ends that are hidden from Docker to keep their containers from
/// starting.
const HIDDEN_END: &str = "vethwh";
/// Name prefix of the interfaces in containers on the default network; Docker appends a number.
pub const GUEST_PREFIX: &str = "ethwe";
/// Name prefix that runtimes use for their own interfaces.
pub const RUNTIME_PREFIX: &str = "eth";
/// Interface group of the container ends. It identifies them reliably, because unlike the name and
/// the index it stays the same when Docker moves an interface into a container.
pub(crate) const GUEST_GROUP: u32 = 0x7767;
/// Number of characters of Docker's endpoint ID in interface names.
const ID_LENGTH: usize = 9;

/// Pair that Docker has set up in a container.
#[derive(Debug)]
pub struct PluginInterface {
    /// Host end.
    pub port: Link,
    /// Container end.
    pub link: Link,
    /// Addresses of the container end, IPv4 first.
    pub addresses: Vec<IpNetwork>,
}

/// Returns the plugin's interfaces that are up in a container.
///
/// # Errors
/// Fails if the devices or their addresses cannot be listed.
pub async fn interfaces(host: &Netlink, guest: &Netlink) -> Result<Vec<PluginInterface>, NetError> {
    let mut all = Vec::new();
    for port in host.links_into(guest.ns()).await? {
        if port.name.starts_with(PLUGIN_HOST_END)
            && let Some(peer) = port.peer
            && let Some(link) = guest.link_by_index(peer).await?
            && link.up
            && link.peer == Some(port.index)
        {
            let addresses = guest.all_addresses_in(None, link.index).await?;
            all.push(PluginInterface {
                port,
                link,
                addresses,
            });
        }
    }

    Ok(all)
}

/// Returns the name of the host end for the ID of a Docker endpoint.
#[must_use]
pub fn port(endpoint: &str) -> String {
    format!("{PLUGIN_HOST_END}{endpoint:.ID_LENGTH$}")
}

/// Returns the name that the container end has until Docker renames it.
#[must_use]
pub fn guest_end(port: &str) -> String {
    port.replacen(PLUGIN_HOST_END, GUEST_END, 1)
}

fn hidden_end(port: &str) -> String {
    port.replacen(PLUGIN_HOST_END, HIDDEN_END, 1)
}

/// Renames the container end of `port`, so that Docker can't find it and can't start the container.
///
/// # Errors
/// Fails if the kernel refuses to rename the device.
pub async fn hide(nl: &Netlink, port: &str) -> Result<(), NetError> {
    rename(nl, &guest_end(port), &hidden_end(port)).await
}

/// Undoes [`hide`]. Does nothing if the port's container end is not hidden.
///
/// # Errors
/// Fails if the kernel refuses to rename the device.
pub async fn reveal(nl: &Netlink, port: &str) -> Result<(), NetError> {
    rename(nl, &hidden_end(port), &guest_end(port)).await
}

/// Renames a device, if it exists. The device stays down, so that the host does not use it.
async fn rename(nl: &Netlink, from: &str, to: &str) -> Result<(), NetError> {
    let Some(link) = nl.find_link(from).await? else {
        return Ok(());
    };

    let change = LinkUnspec::new_with_ifindex(link.index).name(to).build();
    nl.change_link(&format!("rename {from} to {to}"), change)
        .await
}

/// Creates a pair and adds the host end `port` to the bridge, down and unfinished. `addrs` are the
/// addresses that Docker will set. The container may use only these, and the IPv6 addresses derived
/// from them.
///
/// # Errors
/// If the bridge is missing, the names are in use, or the kernel refuses. The pair is then removed
/// again.
pub async fn create(
    nl: &Netlink,
    bridge: &str,
    port: &str,
    mac: Mac,
    substitute_mac: Option<Mac>,
    addrs: &[IpNetwork],
) -> Result<(), NetError> {
    let bridge = bridge::find(nl, bridge).await?;
    let guest_end = guest_end(port);
    let guest = LinkUnspec::new_with_name(&guest_end).mtu(bridge.mtu);
    pair::create(nl, &bridge, port, &guest_end, guest, Some(mac)).await?;

    let host = nl.link(port).await?;
    let addrs = ipv6::complete(ipv6::range_of(&bridge), addrs);
    let prepare = async {
        ipv6::disable(nl, port).await?;
        let guest = nl.link(&guest_end).await?;
        pair::limit_packet_size(nl, &guest).await?;

        nl.set(
            "set the group of an interface",
            guest.index,
            LinkAttribute::Group(GUEST_GROUP),
        )
        .await?;

        PortIdentity::new(mac, addrs.iter().map(IpNetwork::ip))
            .seen_as(substitute_mac)
            .write(nl, host.index)
            .await
    };

    let prepared = prepare.await;
    if prepared.is_err() {
        pair::discard(nl, &host).await;
    }

    prepared
}

/// Completes the container end of `port` after Docker has set it up (control.md 4.5, step 5). Sets
/// short neighbour timeouts, adds any missing IPv6 addresses from `range`, and announces all
/// addresses.
///
/// # Errors
/// If the container has ended, or the kernel refuses.
pub async fn set_up(ns: &Netns, port: &Link, range: Option<Ipv6Range>) -> Result<(), NetError> {
    let guest = Netlink::open(ns).await?;
    let link = guest.link_by_index(port.peer.unwrap_or_default()).await?;
    let link = link
        .filter(|link| link.peer == Some(port.index))
        .ok_or(NetError::NotAttached)?;
    weave_netlink::link::check_name(&link.name)?;

    ns.sysctl(bridge::sysctls(&link.name)).await?;
    pair::limit_packet_size(&guest, &link).await?;

    let identity = port.identity();
    let addresses = ipv6::add_implied(&guest, &link, range, |address| {
        identity
            .as_ref()
            .is_none_or(|identity| identity.has(address))
    })
    .await?;
    arp::announce(ns, &link, addresses.iter().map(IpNetwork::ip).collect()).await
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use weave_net_testkit::{ip, new_host};

    const MAC: Mac = [2, 0, 0, 0, 0, 7];

    #[tokio::test]
    #[ignore = "needs root"]
    async fn a_pair_is_created_once() {
        let nl = new_host().await;
        let port = port("0123456789abcdef");

        let error = create(&nl, "weave", &port, MAC, None, &[])
            .await
            .unwrap_err();
        assert_eq!(
            error.to_string(),
            "bridge \"weave\" not present; did you launch weave?"
        );

        ip(nl.ns(), "link add weave mtu 1376 type bridge").await;
        ip(nl.ns(), "link set weave mtu 1376 up").await;
        let bridge = nl.link("weave").await.unwrap();

        create(&nl, "weave", &port, MAC, None, &[]).await.unwrap();
        assert!(
            create(&nl, "weave", &port, MAC, None, &[]).await.is_err(),
            "twice"
        );

        let host = nl.link("vethwl012345678").await.unwrap();
        let guest = nl.link("vethwg012345678").await.unwrap();
        assert_eq!(
            (host.master, host.mtu, host.up),
            (Some(bridge.index), bridge::MAX_MTU, false)
        );
        assert_eq!((guest.mac, guest.mtu, guest.up), (Some(MAC), 1376, false));
    }
}
