//! Lists the attached containers with their interfaces and addresses (`weave ps`, cli.md 4.14).
//!
//! The information comes from the kernel, so no daemon is needed. `AttachedInterface` describes one
//! interface, and `AttachedContainer` adds the container that it belongs to. This module can also
//! change the MTU of all these interfaces.

use std::collections::BTreeSet;
use std::net::Ipv6Addr;

use weave_host_net::identity::PortIdentity;
use weave_host_net::weave_link::WeaveLink;
use weave_host_net::{bridge, ipv6};
use weave_netlink::link::Link;
use weave_netlink::{Mac, NetError, Netlink, Netns};
use weave_types::address::{Cidr, IpNetwork, Ipv6Network, ipv4, ipv6};

use crate::namespaces;
use crate::range_change::RangeChange;

/// Container interface whose host end is a port of the bridge.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AttachedInterface {
    /// Name of the interface in the container.
    pub ifname: String,
    /// MTU in bytes.
    pub mtu: u32,
    /// Ethernet address.
    pub mac: Mac,
    /// IPv4 addresses.
    pub cidrs: Vec<Cidr>,
    /// IPv6 addresses, without link-local ones.
    pub ipv6: Vec<Ipv6Network>,
}

impl AttachedInterface {
    /// Returns all addresses, IPv4 first.
    #[must_use]
    pub fn addresses(&self) -> Vec<IpNetwork> {
        all_addresses(&self.cidrs, &self.ipv6)
    }
}

fn all_addresses(cidrs: &[Cidr], ipv6: &[Ipv6Network]) -> Vec<IpNetwork> {
    cidrs
        .iter()
        .copied()
        .map(IpNetwork::from)
        .chain(ipv6.iter().copied().map(IpNetwork::V6))
        .collect()
}

/// Container interface together with its container.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AttachedContainer {
    /// Identifier of the container in IPAM (see [`crate::container::Container::id`]).
    pub id: String,
    /// Name of the container that commands accept as an argument: twelve digits of a Docker ID,
    /// `netns:NAME` or `pid:N`.
    pub display: String,
    /// The ID that the host's namespace has assigned to the container's network namespace.
    pub netns_id: i32,

    /// Ethernet address.
    pub mac: Mac,
    /// IPv4 addresses.
    pub cidrs: Vec<Cidr>,
    /// IPv6 addresses, without link-local ones.
    pub ipv6: Vec<Ipv6Network>,
}

impl AttachedContainer {
    /// Returns all addresses, IPv4 first.
    #[must_use]
    pub fn addresses(&self) -> Vec<IpNetwork> {
        all_addresses(&self.cidrs, &self.ipv6)
    }
}

/// A bridge port that leads into a container.
struct GuestPort {
    /// The ID of the container's network namespace.
    nsid: i32,
    /// The interface index of the container end, within that namespace.
    peer: u32,
    /// The permitted source addresses, if they are recorded on the port.
    identity: Option<PortIdentity>,
}

/// Returns the weave interfaces of one container (cli.md 4.14).
///
/// # Errors
/// [`NetError::NotAttached`] if the bridge is missing. Also fails if devices or addresses cannot be
/// read.
pub async fn attached(
    nl: &Netlink,
    bridge: &str,
    ns: &Netns,
) -> Result<Vec<AttachedInterface>, NetError> {
    let ports = guest_ports(nl, bridge).await?;
    let Some(wanted) = nl.nsid_of(ns).await? else {
        return Ok(Vec::new());
    };

    let mut found = Vec::new();
    for GuestPort {
        nsid,
        peer,
        identity,
    } in ports
    {
        if nsid == wanted {
            found.extend(interface(nl, nsid, peer, identity.as_ref()).await?);
        }
    }

    Ok(found)
}

/// Returns the host ends of the weave interfaces of one container.
///
/// # Errors
/// If the namespace's ID or the devices cannot be read.
pub async fn host_ends(nl: &Netlink, ns: &Netns) -> Result<Vec<Link>, NetError> {
    let nsid = nl.nsid_of(ns).await?;
    let mut links = nl.links().await?;
    links.retain(|link| bridge::is_port(&link.name) && nsid.is_some() && link.peer_nsid == nsid);
    Ok(links)
}

/// Returns the weave interfaces of all containers that have a process or a named namespace, with
/// and without Docker.
///
/// # Errors
/// [`NetError::NotAttached`] if the bridge is missing. Also fails if devices or addresses cannot be
/// read.
pub async fn list_attached(nl: &Netlink, bridge: &str) -> Result<Vec<AttachedContainer>, NetError> {
    let ports = guest_ports(nl, bridge).await?;
    if ports.is_empty() {
        return Ok(Vec::new());
    }

    let known = namespaces::by_nsid(nl).await?;
    let mut all = Vec::new();
    for GuestPort {
        nsid,
        peer,
        identity,
    } in ports
    {
        let Some(owner) = known.open(Some(nsid)).await? else {
            continue;
        };

        if let Some(interface) = interface(nl, nsid, peer, identity.as_ref()).await? {
            all.push(AttachedContainer {
                id: owner.id,
                display: owner.display,
                netns_id: nsid,
                mac: interface.mac,
                cidrs: interface.cidrs,
                ipv6: interface.ipv6,
            });
        }
    }

    Ok(all)
}

/// Returns the IPv6 addresses that the bridge and the interfaces of its containers have now.
///
/// # Errors
/// If the bridge is missing, or its ports or their addresses cannot be listed.
pub async fn ipv6_addresses(nl: &Netlink, bridge: &str) -> Result<BTreeSet<Ipv6Addr>, NetError> {
    let mut found = nl
        .ipv6_addresses_in(None, nl.link(bridge).await?.index)
        .await?;
    for GuestPort { nsid, peer, .. } in guest_ports(nl, bridge).await? {
        match nl.ipv6_addresses_in(Some(nsid), peer).await {
            // The container has ended since the ports were listed, so skip it.
            Err(e) if e.errno() == Some(libc::EINVAL) => {}
            addresses => found.extend(addresses?),
        }
    }

    Ok(found.iter().map(Ipv6Network::ip).collect())
}

/// Sets the MTU, in bytes, of the interfaces in all attached containers. Returns the number of
/// changed interfaces.
///
/// # Errors
/// If interfaces cannot be changed. All others are changed nevertheless.
pub async fn set_guest_mtu(nl: &Netlink, bridge: &str, mtu: u32) -> Result<usize, NetError> {
    let ports = guest_ports(nl, bridge).await?;
    if ports.is_empty() {
        return Ok(0);
    }

    let known = namespaces::by_nsid(nl).await?;
    let mut old_mtus = Vec::new();
    let mut errors = Vec::new();
    for GuestPort { nsid, peer, .. } in ports {
        // Skip a namespace that has neither a process nor a name. It can't be opened, and it sends
        // no packets anyway.
        let Some(owner) = known.open(Some(nsid)).await? else {
            continue;
        };
        match set_mtu_in(&owner.ns, peer, mtu).await {
            Ok(old) => old_mtus.extend(old),
            Err(e) => errors.push(e),
        }
    }

    if mtu >= ipv6::MIN_MTU && old_mtus.iter().any(|old| *old < ipv6::MIN_MTU) {
        // The old MTU was too small for IPv6, so the kernel had removed or refused the IPv6
        // addresses: add them now.
        let new = ipv6::range(nl, bridge).await?;
        errors.extend(RangeChange { old: None, new }.apply(nl, bridge).await.err());
    }

    NetError::all(errors).map(|()| old_mtus.len())
}

/// Sets the MTU of an interface. Returns the previous MTU if it was different.
async fn set_mtu_in(ns: &Netns, index: u32, mtu: u32) -> Result<Option<u32>, NetError> {
    let guest = Netlink::open(ns).await?;
    let Some(link) = guest
        .link_by_index(index)
        .await?
        .filter(|link| link.mtu != mtu)
    else {
        return Ok(None);
    };

    guest.set_mtu(&link, mtu).await?;
    Ok(Some(link.mtu))
}

/// Returns the ports of the bridge that lead into containers.
async fn guest_ports(nl: &Netlink, bridge: &str) -> Result<Vec<GuestPort>, NetError> {
    let bridge = nl.find_link(bridge).await?.ok_or(NetError::NotAttached)?;
    let ports = nl.ports(bridge.index).await?;

    Ok(ports
        .into_iter()
        .filter(|port| port.is_pair())
        .filter_map(|port| {
            let (nsid, peer) = port.peer_nsid.zip(port.peer)?;
            Some(GuestPort {
                nsid,
                peer,
                identity: port.identity(),
            })
        })
        .collect())
}

/// Returns the container interface behind a port, or `None` if the port leads into no container.
///
/// # Errors
/// If the interface or its addresses cannot be read.
pub async fn behind(nl: &Netlink, port: &Link) -> Result<Option<AttachedInterface>, NetError> {
    let Some((nsid, peer)) = port.peer_nsid.zip(port.peer) else {
        return Ok(None);
    };
    interface(nl, nsid, peer, port.identity().as_ref()).await
}

/// Returns a container interface, without addresses that the container has added itself.
async fn interface(
    nl: &Netlink,
    nsid: i32,
    index: u32,
    identity: Option<&PortIdentity>,
) -> Result<Option<AttachedInterface>, NetError> {
    // The container may end before or between these requests, so a missing interface is no error.
    let Some(link) = nl.link_in(nsid, index).await? else {
        return Ok(None);
    };

    let all = match nl.all_addresses_in(Some(nsid), index).await {
        Err(e) if matches!(e.errno(), Some(libc::ENODEV | libc::EINVAL)) => return Ok(None),
        answer => answer?,
    };
    let ours: Vec<IpNetwork> = all
        .into_iter()
        .filter(|addr| identity.is_none_or(|identity| identity.has(addr.ip())))
        .collect();

    Ok(Some(AttachedInterface {
        ifname: link.name,
        mtu: link.mtu,
        mac: link.mac.unwrap_or_default(),
        cidrs: ipv4(&ours).collect(),
        ipv6: ipv6(&ours).collect(),
    }))
}
