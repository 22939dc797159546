//! Secondary ports: the host ends of the interfaces that other programs have given an attached
//! container, such as Docker's `eth0` (control.md 6.9).
//!
//! Such a port keeps [`DeviceMark::Secondary`] until its container is detached, whatever the
//! container does to its weave interface. Its alias records the interface's initial addresses, so
//! that the container cannot switch to others later.

use std::collections::BTreeSet;

use weave_host_net::bridge;
use weave_host_net::identity::PortIdentity;
use weave_host_net::marks::DeviceMark;
use weave_host_net::weave_link::WeaveLink;
use weave_netlink::link::Link;
use weave_netlink::{NetError, Netlink, Netns};

use crate::docker_veth;
use weave_types::address::IpNetwork;

/// An interface inside a container, together with what it is connected to.
#[derive(Debug)]
pub struct GuestInterface {
    /// The device, as the container sees it.
    pub link: Link,
    /// What the interface is connected to.
    pub end: OtherEnd,
}

/// What a container's interface is connected to.
#[derive(Debug)]
pub enum OtherEnd {
    /// The interface stays inside the container: it is the loopback device, a tunnel over another
    /// interface, or a device of nested containers.
    Inside,
    /// The other end is a port of the weave bridge.
    Weave,
    /// The other end is a veth that is not connected to anything yet, for example because it is
    /// still on Docker's bridge for a named network.
    Gated,
    /// The other end is this device of the host, which weave can filter as a secondary port.
    Host(Box<Link>),
    /// The interface is a network card, a macvlan device, or a pair into another namespace. weave
    /// can't filter it, because no device of the host carries only its frames.
    Elsewhere,
}

/// Returns the interfaces of the container with the namespace ID `nsid`, or `None` if it has no
/// weave interface.
///
/// # Errors
/// If the kernel does not list the devices.
pub async fn interfaces(nl: &Netlink, nsid: i32) -> Result<Option<Vec<GuestInterface>>, NetError> {
    let mut all = Vec::new();
    for link in nl.links_in(nsid).await? {
        let end = end_of(nl, nsid, &link).await?;
        all.push(GuestInterface { link, end });
    }

    let is_attached = all
        .iter()
        .any(|interface| matches!(interface.end, OtherEnd::Weave));
    Ok(is_attached.then_some(all))
}

async fn end_of(nl: &Netlink, nsid: i32, link: &Link) -> Result<OtherEnd, NetError> {
    const LOOPBACK: u32 = 1;

    if link.index == LOOPBACK || (link.kind.is_some() && link.peer_nsid.is_none()) {
        return Ok(OtherEnd::Inside);
    }

    let candidate = match link.peer {
        Some(index) if link.is_pair() => nl.link_by_index(index).await?,
        _ => None,
    };

    Ok(match candidate {
        Some(port) if (port.peer_nsid, port.peer) != (Some(nsid), Some(link.index)) => {
            OtherEnd::Elsewhere
        }
        Some(port) if bridge::is_port(&port.name) => OtherEnd::Weave,
        Some(port) if docker_veth::is_waiting(nl, &port).await? => OtherEnd::Gated,
        Some(port) => OtherEnd::Host(Box::new(port)),
        None => OtherEnd::Elsewhere,
    })
}

/// Returns the current MAC and IP addresses of an interface in the namespace `nsid`, or `None` if
/// its runtime has not set it up yet.
///
/// # Errors
/// If the kernel does not list the addresses.
pub async fn identity(
    nl: &Netlink,
    nsid: i32,
    interface: &Link,
) -> Result<Option<PortIdentity>, NetError> {
    let addresses = nl.all_addresses_in(Some(nsid), interface.index).await?;
    if !interface.up || addresses.is_empty() {
        return Ok(None);
    }

    Ok(interface
        .mac
        .map(|mac| PortIdentity::new(mac, addresses.iter().map(IpNetwork::ip))))
}

/// Marks a device as a secondary port, and returns its new state. `identity` is stored only if the
/// device has no alias yet.
///
/// # Errors
/// If the device is gone, or the kernel refuses.
pub async fn adopt(
    nl: &Netlink,
    port: &Link,
    identity: Option<PortIdentity>,
) -> Result<Link, NetError> {
    DeviceMark::Secondary.set(nl, port, true).await?;
    if let (Some(identity), None) = (identity, &port.alias) {
        identity.write(nl, port.index).await?;
    }
    nl.link(&port.name).await
}

/// Undoes [`adopt`]. Does nothing if the device is not a secondary port.
///
/// # Errors
/// If the device is gone, or the kernel refuses.
pub async fn release(nl: &Netlink, port: &Link) -> Result<(), NetError> {
    if port.has_mark(DeviceMark::Secondary) && port.identity().is_some() {
        nl.set_alias("remove an alias", port.index, String::new())
            .await?;
    }

    DeviceMark::Restricted.set(nl, port, false).await?;
    DeviceMark::Secondary.set(nl, port, false).await
}

/// Returns the secondary ports that lead into a container without a weave interface. `links` must
/// list all devices of the host.
#[must_use]
pub fn orphans(links: &[Link]) -> Vec<&Link> {
    let attached: BTreeSet<_> = links
        .iter()
        .filter(|link| bridge::is_port(&link.name))
        .filter_map(|port| port.peer_nsid)
        .collect();

    links
        .iter()
        .filter(|link| {
            link.has_mark(DeviceMark::Secondary)
                && link.peer_nsid.is_some_and(|nsid| !attached.contains(&nsid))
        })
        .collect()
}

/// Returns whether the other end of `port` is in the namespace `ns`.
///
/// # Errors
/// Fails if the ID of the namespace cannot be read.
pub async fn leads_into(nl: &Netlink, port: &Link, ns: &Netns) -> Result<bool, NetError> {
    Ok(nl.nsid_of(ns).await? == port.peer_nsid)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use weave_net_testkit::{Sleeper, ip, new_host, new_netns};

    /// Follows the steps by which Docker 28 gives a container a further interface.
    #[tokio::test]
    #[ignore = "needs root"]
    async fn a_veth_for_a_named_network_is_never_a_secondary_port() {
        let nl = new_host().await;
        let container = new_netns();
        let process = Sleeper::in_ns(&container).await;
        let create = |name: &str| format!("link add {name} type veth peer netns {}", process.pid());

        ip(nl.ns(), &create("vethwln0a280001")).await;
        ip(nl.ns(), "link add other type bridge").await;
        ip(nl.ns(), "link add gateway group 0x7768 type bridge").await;

        for (step, is_secondary) in [
            (create("veth0123456").as_str(), false),
            ("link set veth0123456 master gateway", false),
            ("link set veth0123456 up", false),
            ("link set veth0123456 nomaster", true),
            ("link set veth0123456 down master other", true),
        ] {
            ip(nl.ns(), step).await;

            let nsid = nl.link("veth0123456").await.unwrap().peer_nsid.unwrap();
            let all = interfaces(&nl, nsid).await.unwrap().unwrap();
            let has_port = all
                .iter()
                .any(|interface| matches!(interface.end, OtherEnd::Host(_)));

            assert_eq!(has_port, is_secondary, "{step}");
        }
    }
}
