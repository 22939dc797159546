//! Moves the veth that Docker creates for a container from Docker's bridge to the weave bridge.

use std::net::Ipv4Addr;

use netlink_packet_route::link::LinkAttribute;
use rtnetlink::LinkUnspec;
use weave_host_net::device_names::PLUGIN_HOST_END;
use weave_host_net::identity::PortIdentity;
use weave_host_net::weave_link::{UNFINISHED_GROUP, WeaveLink};
use weave_host_net::{bridge, ipv6, pair};
use weave_netlink::link::Link;
use weave_netlink::{NetError, Netlink, Netns};
use weave_types::address::Cidr;

/// Prefix of the IDs that [`endpoint_id`] makes up. It can't clash with Docker's hexadecimal IDs.
const ID_PREFIX: &str = "n";

/// Returns a made-up ID for the Docker endpoint with this address. Docker doesn't pass the real
/// endpoint ID to an IPAM driver.
///
/// `plugin_pair::port` derives the name of the bridge port from this ID.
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

/// Returns whether the host end of a veth is not connected to anything yet, and may still be moved
/// to the weave bridge.
///
/// That is the case while it is on a Docker bridge that weave has taken over. It is also the case
/// while it is down and on no bridge, because Docker 28 first creates the veth with one end in the
/// container, and only then adds the host end to its bridge.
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

/// Sets a new veth down, which delays the start of its container: since release 28, Docker waits
/// up to 200 ms for the port to forward.
///
/// # Errors
/// Fails if the veth is gone, or the kernel refuses to set it down.
pub async fn hold(nl: &Netlink, veth: &Link) -> Result<(), NetError> {
    nl.set_down(veth).await?;

    // Limit the packet size while the container end is still in the host's namespace. If Docker
    // has already moved it, `plugin_pair::set_up` sets the limit inside the container later.
    if let (Some(peer), None) = (veth.peer, veth.peer_nsid)
        && let Some(guest) = nl.link_by_index(peer).await?
    {
        let _may_have_moved = pair::limit_packet_size(nl, &guest).await;
    }

    Ok(())
}

/// Moves the host end of a veth to the weave bridge, and renames it to `port`. It is down afterwards,
/// and marked as unfinished, so that only a request with its container's labels opens it.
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

    // Store the identity before moving the veth. If the daemon dies in between, its successor
    // then finds either Docker's veth or a port with an identity, never a port without one.
    nl.set_down(veth).await?;
    ipv6::disable(nl, &veth.name).await?;
    identity.write(nl, veth.index).await?;

    let moved = LinkUnspec::new_with_ifindex(veth.index)
        .name(port)
        .mtu(bridge::MAX_MTU)
        .append_attribute(LinkAttribute::Group(UNFINISHED_GROUP))
        .controller(weave_bridge.index)
        .build();
    nl.change_link(
        &format!("move {} to {}", veth.name, weave_bridge.name),
        moved,
    )
    .await
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use weave_net_testkit::{ip, new_host};

    #[tokio::test]
    #[ignore = "needs root"]
    async fn an_adopted_veth_is_down_and_unfinished() {
        let nl = new_host().await;
        ip(nl.ns(), "link add weave type bridge").await;
        ip(nl.ns(), "link add veth1 up type veth peer name veth2").await;
        let veth = nl.link("veth1").await.unwrap();
        let identity = PortIdentity::new([2, 0, 0, 0, 0, 1], [[10, 32, 0, 1].into()]);

        adopt(&nl, &veth, "weave", "vethwln1", &identity)
            .await
            .unwrap();
        let port = nl.link("vethwln1").await.unwrap();
        assert!(port.is_unfinished() && !port.up, "{port:?}");
    }
}
