//! Detaches a container from the bridge (control.md 4.5).
//!
//! The host ends of the container's interfaces and their aliases ([`Identity`]) determine its addresses. The container
//! ends are not trusted: a container may rename them, move them to another namespace or change their addresses.

use std::collections::BTreeSet;
use std::net::IpAddr;

use weave_types::address::{Address, IpNetwork};

use super::bridge::HOST_END;
use super::container::Container;
use super::identity::Identity;
use super::link::Link;
use super::{NetError, Netlink, Netns, ipv6, multicast};

/// Parameters of [`detach`].
#[derive(Clone, Debug)]
pub struct DetachRequest {
    /// Network namespace of the container.
    pub(crate) ns: Netns,
    /// Identifier used for attaching; see [`super::attach::AttachRequest::id7`].
    pub(crate) id7: String,
    /// Addresses to remove. The IPv6 addresses derived from them ([`ipv6`]) are removed too.
    pub(crate) addrs: Vec<IpNetwork>,
    /// Addresses that IPAM has allocated to the container; `None` if IPAM is disabled or unavailable.
    pub(crate) owned: Option<BTreeSet<Address>>,
}

impl DetachRequest {
    /// Creates a request that removes these addresses from the container.
    #[must_use]
    pub fn new(
        container: &Container,
        addrs: impl IntoIterator<Item = impl Into<IpNetwork>>,
        owned: Option<BTreeSet<Address>>,
    ) -> Self {
        Self {
            ns: container.ns.clone(),
            id7: container.id7.clone(),
            addrs: addrs.into_iter().map(Into::into).collect(),
            owned,
        }
    }

    /// Returns whether the request removes this address.
    fn removes(&self, addr: IpAddr) -> bool {
        self.addrs.iter().any(|requested| requested.ip() == addr)
    }

    fn is_owned(&self, addr: IpAddr) -> bool {
        let owned = self.owned.as_ref();
        matches!(addr, IpAddr::V4(addr) if owned.is_some_and(|owned| owned.contains(&addr.into())))
    }

    /// Returns whether `port` is the host end of an interface of this container. `nsid`: ID of the container's
    /// namespace.
    fn applies_to(&self, port: &Link, identity: Option<&Identity>, nsid: Option<i32>) -> bool {
        if !port.is_pair() || !port.name.starts_with(HOST_END) {
            return false;
        }
        if nsid.is_some() && port.peer_nsid == nsid {
            return true;
        }
        // The container may have moved its end to another namespace, so the port is recognised by the addresses in its
        // alias. The name alone is not sufficient: the port may belong to an earlier process with the same process ID.
        let stored = identity.and_then(|identity| identity.addrs.as_ref());
        let named = port.name.strip_prefix(HOST_END) == Some(&self.id7);
        stored
            .into_iter()
            .flatten()
            .any(|addr| self.is_owned(*addr) || named && self.removes(*addr))
    }
}

/// Result of [`detach`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Detached {
    /// Requested addresses that the container had.
    pub(crate) removed: Vec<IpNetwork>,
    /// Whether the container still has an interface with other addresses.
    pub is_attached: bool,
}

/// Removes addresses from a container, and each interface together with its last address. Addresses that the container
/// does not have are ignored.
///
/// # Errors
/// [`NetError::NotAttached`] if the container has no interface of weave. If the kernel refuses a change, the container
/// may still have the addresses.
pub async fn detach(nl: &Netlink, request: &DetachRequest) -> Result<Detached, NetError> {
    let _lock = request.ns.lock().await;
    let nsid = nl.nsid_of(&request.ns).await?;
    let links = nl.links().await?;
    let range = links.iter().find_map(ipv6::range_of);
    let request = &DetachRequest {
        addrs: ipv6::complete(range, &request.addrs),
        ..request.clone()
    };
    let mut detached: Option<Detached> = None;
    for port in links {
        let identity = port.alias.as_deref().and_then(Identity::from_alias);
        if request.applies_to(&port, identity.as_ref(), nsid) {
            let detached = detached.get_or_insert_default();
            let is_in_container = nsid.is_some() && port.peer_nsid == nsid;
            detach_interface(nl, request, &port, is_in_container, identity, detached).await?;
        }
    }
    detached.ok_or(NetError::NotAttached)
}

/// Removes the requested addresses from one interface. `is_in_container`: whether the container end is still in the
/// container's namespace.
async fn detach_interface(
    nl: &Netlink,
    request: &DetachRequest,
    port: &Link,
    is_in_container: bool,
    identity: Option<Identity>,
    detached: &mut Detached,
) -> Result<(), NetError> {
    let (inside, present) = other_end(nl, port).await?;
    let stored = identity.as_ref().and_then(|identity| identity.addrs.clone());
    let current: Vec<IpAddr> = match stored {
        Some(stored) => stored,
        // Attached by Weave Net, or allowed to use any address.
        None => {
            let current = present.iter().map(IpNetwork::ip);
            let given = current.filter(|addr| request.owned.is_none() || request.is_owned(*addr));
            given.collect()
        }
    };
    let removed = request.addrs.iter().copied();
    let removed: Vec<IpNetwork> = removed.filter(|addr| current.contains(&addr.ip())).collect();
    let remaining_addrs: Vec<IpAddr> = current
        .into_iter()
        .filter(|addr| !request.removes(*addr))
        .collect();
    let is_last = remaining_addrs.is_empty();
    detached.is_attached |= !is_last;
    if removed.is_empty() && !is_last {
        return Ok(());
    }
    detached.removed.extend(removed);
    let mac = identity.map(|identity| identity.mac);
    let mac = mac
        .or(inside.as_ref().and_then(|link| link.mac))
        .unwrap_or_default();
    // The alias is written first: from then on the overlay drops packets from the removed addresses. An alias without
    // addresses also marks the interface as deleted by weave, not by another program.
    Identity::new(mac, remaining_addrs).write(nl, port.index).await?;
    if is_last {
        nl.delete(port).await?;
    }
    // An interface that was moved to another namespace cannot be changed from here.
    let Some(inside) = inside.filter(|_| is_in_container) else {
        return Ok(());
    };
    if is_last {
        multicast::clear(&request.ns, &inside.name).await;
        return Ok(());
    }
    let guest = Netlink::open(&request.ns).await?;
    let (requested, remaining): (Vec<IpNetwork>, Vec<IpNetwork>) =
        present.into_iter().partition(|addr| request.removes(addr.ip()));
    for addr in requested {
        guest.remove_address(&inside, addr).await?;
    }
    multicast::accept_only_from(&request.ns, &inside.name, &remaining).await;
    Ok(())
}

/// Returns the container end in whatever namespace it is, and its addresses.
async fn other_end(nl: &Netlink, port: &Link) -> Result<(Option<Link>, Vec<IpNetwork>), NetError> {
    let Some((nsid, peer)) = port.peer_nsid.zip(port.peer) else {
        return Ok((None, Vec::new()));
    };
    match nl.link_in(nsid, peer).await? {
        Some(link) => Ok((Some(link), nl.all_addresses_in(Some(nsid), peer).await?)),
        None => Ok((None, Vec::new())),
    }
}
