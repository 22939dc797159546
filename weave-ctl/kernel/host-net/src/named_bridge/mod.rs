//! Docker's bridge for a named network (control.md 4.12).
//!
//! Docker creates the bridge, its address, its firewall rules and each container's veth. weave
//! moves the host end of each veth to the weave bridge, so Docker's bridge is only the
//! network's gateway on this host. BPF programs carry frames between the two bridges
//! (`weave-ebpf/src/gateway.rs`).
//!
//! In this module, a *link* is a veth pair with one end in each bridge. The end in the weave bridge
//! receives the network's flooded frames. The other end passes no frames, and only keeps Docker's
//! bridge from losing its carrier.

pub mod routes;

use netlink_packet_route::link::{InfoKind, LinkAttribute};
use rtnetlink::{LinkBridgePort, LinkVeth};
use weave_netlink::link::{Link, check_name};
use weave_netlink::{Mac, NetError, Netlink};
use weave_types::address::Cidr;

use crate::bridge::{self, PortFlags};

/// Interface group of the Docker bridges that weave has taken over. Firewall rules match on this
/// group, so they don't have to list the bridges by name.
pub const GROUP: u32 = 0x7768;
/// Name prefix of the veth end in the weave bridge, followed by the index of Docker's bridge.
const WEAVE_END: &str = "vethwegw";
/// Name prefix of the veth end in Docker's bridge.
pub const DOCKER_END: &str = "vethwegb";

/// Returns the bridge that has the address `gateway`, ignoring the weave bridge.
///
/// # Errors
/// If the kernel does not list the devices or their addresses.
pub async fn find(
    nl: &Netlink,
    gateway: Cidr,
    weave_bridge: &str,
) -> Result<Option<Link>, NetError> {
    for (index, address) in weave_netlink::underlay::addresses(nl).await? {
        if address == gateway.ip()
            && let Some(link) = nl.link_by_index(index).await?
            && link.is(&InfoKind::Bridge)
            && link.name != weave_bridge
        {
            return Ok(Some(link));
        }
    }

    Ok(None)
}

/// Configures Docker's bridge as the gateway of a named network, with the given MAC address.
/// Afterwards `WeaveLink::is_gateway` is true for the bridge.
///
/// # Errors
/// If the bridge is gone, or the kernel refuses a setting.
pub async fn take_over(nl: &Netlink, bridge: &Link, mac: Mac) -> Result<(), NetError> {
    check_name(&bridge.name)?;

    // The host may have another address of this network on the weave bridge. Keep Docker's bridge
    // from answering ARP requests for that address, or using it in its own requests.
    let directory = format!("net/ipv4/conf/{}", bridge.name);
    let settings = vec![
        (format!("{directory}/arp_ignore"), "1"),
        (format!("{directory}/arp_announce"), "2"),
    ];
    nl.ns().sysctl(settings).await?;

    nl.set_mac(bridge, mac).await?;

    let action = format!("set the group of {}", bridge.name);
    nl.set(&action, bridge.index, LinkAttribute::Group(GROUP))
        .await
}

/// Returns the name of the weave bridge's end of the veth pair that leads to `bridge`.
fn link_name(bridge: &Link) -> String {
    format!("{WEAVE_END}{:x}", bridge.index)
}

/// Returns whether a device is the weave bridge's end of a veth pair to a gateway bridge.
#[must_use]
pub fn is_link(device: &Link) -> bool {
    device.is_pair() && device.name.starts_with(WEAVE_END)
}

/// Creates the veth pair between a gateway bridge and the weave bridge, or replaces a damaged
/// one. Returns the end in the weave bridge.
///
/// `devices` are all devices of the host.
///
/// # Errors
/// If a bridge is gone, or the kernel refuses a setting.
pub async fn ensure_link(
    nl: &Netlink,
    bridge: &Link,
    weave_bridge: &Link,
    devices: &[Link],
) -> Result<Link, NetError> {
    let name = link_name(bridge);

    match devices.iter().find(|device| device.name == name) {
        Some(link) if is_intact(link, bridge, weave_bridge, devices) => return Ok(link.clone()),
        Some(damaged) => nl.delete(damaged).await?,
        None => {}
    }

    create_link(nl, bridge, weave_bridge).await
}

/// Returns whether the veth pair still has the settings that [`create_link`] gave it.
fn is_intact(link: &Link, bridge: &Link, weave_bridge: &Link, devices: &[Link]) -> bool {
    let is_isolated = link.port.is_some_and(|port| port.isolated);
    let other_end = devices
        .iter()
        .find(|device| Some(device.index) == link.peer);

    link.up
        && link.master == Some(weave_bridge.index)
        && is_isolated
        && other_end.is_some_and(|end| end.up && end.master == Some(bridge.index))
}

async fn create_link(nl: &Netlink, bridge: &Link, weave_bridge: &Link) -> Result<Link, NetError> {
    let name = link_name(bridge);
    let other_name = name.replacen(WEAVE_END, DOCKER_END, 1);
    let pair = LinkVeth::new(&name, &other_name).build();
    nl.create_link(&format!("create {name}"), pair).await?;

    // Docker 26 and earlier set no MTU on their bridge, which then takes that of this end, its only
    // lasting port. With a larger one, the host would send packets that the containers drop.
    let other_end = nl.link(&other_name).await?;
    nl.set_mtu(&other_end, weave_bridge.mtu).await?;

    // Turn off learning and flooding on this end, so that no frames enter the pair from interfaces
    // that are still on Docker's bridge.
    bridge::add_port(nl, &other_end, bridge).await?;
    let closed = LinkBridgePort::new(other_end.index)
        .learning(false)
        .flood(false)
        .mcast_flood(false)
        .bcast_flood(false)
        .build();
    nl.change_link(&format!("set bridge port options of {other_name}"), closed)
        .await?;

    // Isolate the port. The overlay's ports are isolated too, so the bridge forwards no frames
    // between this pair and other hosts.
    let flags = PortFlags {
        isolated: true,
        flood: true,
    };
    let link = bridge::add_overlay_port(nl, &nl.link(&name).await?, weave_bridge, flags).await?;
    bridge::pin_mac(nl, &link, None, bridge.mac).await?;

    // Bring this end up last. If we are interrupted earlier, `is_intact` sees that it is down, and
    // the incomplete pair gets replaced.
    bridge::bring_up(nl, &other_end).await?;

    Ok(link)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use weave_net_testkit::{ip, new_host};

    #[tokio::test]
    #[ignore = "needs root"]
    async fn a_bridge_without_an_mtu_of_its_own_gets_that_of_the_containers() {
        let nl = new_host().await;
        ip(nl.ns(), "link add weave up mtu 1376 type bridge").await;
        ip(nl.ns(), "link add br-shop up type bridge").await;
        let weave_bridge = nl.link("weave").await.unwrap();
        let bridge = nl.link("br-shop").await.unwrap();

        ensure_link(&nl, &bridge, &weave_bridge, &[]).await.unwrap();

        assert_eq!(nl.link("br-shop").await.unwrap().mtu, 1376);
    }
}
