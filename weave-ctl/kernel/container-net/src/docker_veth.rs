//! The veth that Docker makes for a container, and its move from Docker's bridge to the weave
//! bridge.

use std::net::Ipv4Addr;

use rtnetlink::LinkUnspec;
use weave_host_net::device_names::PLUGIN_HOST_END;
use weave_host_net::identity::PortIdentity;
use weave_host_net::weave_link::WeaveLink;
use weave_host_net::{bridge, ipv6, pair};
use weave_netlink::link::Link;
use weave_netlink::{NetError, Netlink, Netns};
use weave_types::address::Cidr;

/// First character of the IDs of [`endpoint_id`]. Docker's own IDs are hexadecimal.
const ID_PREFIX: &str = "n";

/// Returns what stands for the ID of the endpoint with this address, which Docker doesn't tell an
/// IPAM driver.
///
/// [`plugin_pair::port`] makes the name of the port from it.
#[must_use]
pub fn endpoint_id(address: Ipv4Addr) -> String {
    format!("{ID_PREFIX}{:08x}", address.to_bits())
}

/// Returns whether a port is the host end of a veth that Docker has made.
#[must_use]
pub fn is_adopted(port: &str) -> bool {
    port.strip_prefix(PLUGIN_HOST_END)
        .is_some_and(|id| id.starts_with(ID_PREFIX))
}

/// Returns the host ends of the veths that are still on Docker's bridge, oldest first.
///
/// # Errors
/// If the kernel does not list the devices.
pub async fn waiting(nl: &Netlink, bridge: u32) -> Result<Vec<Link>, NetError> {
    let mut ports = nl.ports(bridge).await?;
    ports.retain(|port| {
        port.is_pair()
            && !port
                .name
                .starts_with(weave_host_net::named_bridge::DOCKER_END)
    });

    Ok(ports)
}

/// Returns whether the host end of a veth reaches nothing yet, and may still become a port of the
/// weave bridge.
///
/// A veth waits on a bridge that weave has taken over, and also while it is down and on no bridge:
/// Docker 28 creates the other end inside the container, and only then adds this one to its bridge.
///
/// # Errors
/// If the kernel does not describe the bridge.
pub async fn is_waiting(nl: &Netlink, device: &Link) -> Result<bool, NetError> {
    let Some(master) = device.master else {
        return Ok(!device.up);
    };

    Ok(nl
        .link_by_index(master)
        .await?
        .is_some_and(|bridge| bridge.is_gateway()))
}

/// Returns the host end of a container's veth for the network of `address`, if that is still on
/// Docker's bridge.
///
/// # Errors
/// If the kernel does not list the devices or their addresses.
pub async fn waiting_for(
    nl: &Netlink,
    address: Cidr,
    container: &Netns,
) -> Result<Option<Link>, NetError> {
    for end in nl.links_into(container).await? {
        if let Some(bridge) = end.master
            && !bridge::is_port(&end.name)
            && nl
                .addresses(bridge)
                .await?
                .iter()
                .any(|own| own.network() == address.network())
        {
            return Ok(Some(end));
        }
    }

    Ok(None)
}

/// Sets a new veth down. Since release 28, Docker waits up to 200 ms for the port to forward before
/// it starts the container.
///
/// # Errors
/// If the kernel refuses.
pub async fn hold(nl: &Netlink, veth: &Link) -> Result<(), NetError> {
    nl.set_down(veth).await?;

    // If Docker is quicker to move the other end, `plugin_pair::set_up` sets the limit inside the
    // container.
    if let (Some(peer), None) = (veth.peer, veth.peer_nsid)
        && let Some(guest) = nl.link_by_index(peer).await?
    {
        let _may_have_moved = pair::limit_packet_size(nl, &guest).await;
    }

    Ok(())
}

/// Makes the host end of a veth the port `port` of the weave bridge. It stays down until [`open`].
///
/// # Errors
/// If the veth or the weave bridge is gone, or the kernel refuses.
pub async fn adopt(
    nl: &Netlink,
    veth: &Link,
    weave_bridge: &str,
    port: &str,
    identity: &PortIdentity,
) -> Result<(), NetError> {
    let weave_bridge = bridge::find(nl, weave_bridge).await?;

    // Whenever a daemon ends, the next one finds either Docker's veth or a port with an identity.
    nl.set_down(veth).await?;
    ipv6::disable(nl, &veth.name).await?;
    identity.write(nl, veth.index).await?;

    let moved = LinkUnspec::new_with_index(veth.index)
        .name(port)
        .mtu(bridge::MAX_MTU)
        .controller(weave_bridge.index)
        .build();
    nl.change_link(
        &format!("move {} to {}", veth.name, weave_bridge.name),
        moved,
    )
    .await
}

/// Sets an adopted port up.
///
/// # Errors
/// If the port is gone, or the kernel refuses.
pub async fn open(nl: &Netlink, port: &str) -> Result<(), NetError> {
    nl.set_up(&nl.link(port).await?).await
}
