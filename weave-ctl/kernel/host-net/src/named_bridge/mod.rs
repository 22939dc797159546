//! Docker's bridge for a named network (control.md 4.12).
//!
//! Docker creates the bridge, its address, its firewall rules and each container's veth. weave
//! moves the host end of each veth to the weave bridge, so Docker's bridge is only the
//! network's gateway on this host. BPF programs carry frames between the two bridges
//! (`weave-ebpf/src/gateway.rs`).
//!
//! A *link*, which is a veth too, has one end in each bridge. The end in the weave bridge gets the
//! network's floods. The other end passes no frames, and only keeps Docker's bridge from losing its
//! carrier.

pub mod routes;

use netlink_packet_route::link::{InfoKind, LinkAttribute};
use rtnetlink::{LinkBridgePort, LinkVeth};
use weave_netlink::link::{Link, check_name};
use weave_netlink::{Mac, NetError, Netlink};
use weave_types::address::Cidr;

use crate::bridge::{self, PortFlags};

/// Link group of the bridges that weave has taken over. Firewall rules match it, so they need no
/// names.
pub const GROUP: u32 = 0x7768;
/// Name prefix of a link's end in the weave bridge. The index of Docker's bridge follows.
const WEAVE_END: &str = "vethwegw";
/// Name prefix of a link's end in Docker's bridge.
pub const DOCKER_END: &str = "vethwegb";

/// Returns the bridge that has the address of a gateway, other than the weave bridge.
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

/// Makes a bridge the gateway with this MAC address, and marks it as [`Link::is_gateway`].
///
/// # Errors
/// If the bridge is gone, or the kernel refuses a setting.
pub async fn take_over(nl: &Netlink, bridge: &Link, mac: Mac) -> Result<(), NetError> {
    check_name(&bridge.name)?;

    // The host may have a further address of the network on the weave bridge, which this one must
    // neither answer for nor use.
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

/// Returns the name of the link's end in the weave bridge.
fn link_name(bridge: &Link) -> String {
    format!("{WEAVE_END}{:x}", bridge.index)
}

/// Returns whether a device is the end of a link that belongs in the weave bridge.
#[must_use]
pub fn is_link(device: &Link) -> bool {
    device.is_pair() && device.name.starts_with(WEAVE_END)
}

/// Creates the link between a gateway and the weave bridge, or replaces a damaged one. Returns its
/// end in the weave bridge.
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

/// Returns whether a link is as [`create_link`] has left it.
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

    // No frame may pass from an interface that is still on Docker's bridge into the link.
    let other_end = nl.link(&other_name).await?;
    bridge::set_max_mtu(nl, &other_end).await?;
    bridge::add_port(nl, &other_end, bridge).await?;
    let closed = LinkBridgePort::new(other_end.index)
        .learning(false)
        .flood(false)
        .mcast_flood(false)
        .bcast_flood(false)
        .build();
    nl.change_link(&format!("set bridge port options of {other_name}"), closed)
        .await?;

    // The ports of the overlay are isolated too, so the link exchanges no frame with another host.
    let flags = PortFlags {
        isolated: true,
        flood: true,
    };
    let link = bridge::add_overlay_port(nl, &nl.link(&name).await?, weave_bridge, flags).await?;
    bridge::pin_mac(nl, &link, None, bridge.mac).await?;

    // This comes last, so that a link that an interruption has left incomplete is not intact.
    bridge::bring_up(nl, &other_end).await?;

    Ok(link)
}
