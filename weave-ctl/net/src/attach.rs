//! Attaches a container to the bridge with a pair of interfaces (control.md 4.5).

use std::net::Ipv4Addr;
use std::os::fd::AsFd;
use std::os::fd::AsRawFd;
use std::time::Duration;

use netlink_packet_route::RouteNetlinkMessage as Message;
use netlink_packet_route::link::LinkAttribute;
use netlink_packet_route::route::{RouteProtocol, RouteScope};
use rtnetlink::{LinkBridgePort, LinkUnspec, RouteMessageBuilder};
use weave_types::address::IpNetwork;

use super::bandwidth::{self, Limits};
use super::bridge::{self, HOST_END};
use super::container::Container;
use super::identity::Identity;
use super::link::{Link, check_name, ignore_errno};
use super::netlink::RequestKind;
use super::routes::{self, Route};
use super::{Mac, NetError, Netlink, Netns, arp, ipv6, multicast, pair, underlay};

/// Prefix of the temporary name that Weave Net gave the container end. Error messages still contain that name.
const GUEST_END: &str = "vethwepg";
/// Maximum size of a GSO packet from a container, in bytes: the maximum of IPv4 less 64 bytes for the outer headers,
/// rounded down to a multiple of 64.
pub(super) const GUEST_GSO_MAX: u32 = 65_408;
const MULTICAST: Ipv4Addr = Ipv4Addr::new(224, 0, 0, 0);
/// Maximum time to wait until a new interface carries traffic.
const PORT_TIMEOUT: Duration = Duration::from_secs(1);

/// Parameters of [`attach`].
#[derive(Clone, Debug)]
pub struct AttachRequest {
    /// Network namespace of the container.
    pub ns: Netns,
    /// Identifier of at most seven characters that makes the interface names unique on this host.
    pub id7: String,
    /// Name of the interface in the container: `ethwe` unless CNI requests another one.
    pub ifname: String,
    /// Addresses to add. The IPv6 addresses derived from them ([`ipv6`]) are added too. Addresses that the interface
    /// already has are kept.
    pub addrs: Vec<IpNetwork>,
    /// MTU of the container end, in bytes; 0 for the MTU of the bridge.
    pub mtu: u32,
    /// Name of the weave bridge.
    pub bridge: String,
    /// Whether to route 224.0.0.0/4 through the interface.
    pub multicast_route: bool,
    /// Whether the bridge may send frames of the container back to it.
    pub hairpin: bool,
    /// Bandwidth limits; `None` keeps those of an existing interface.
    pub bandwidth: Option<Limits>,
    /// Additional settings of an interface that CNI requests; `None` for other containers.
    pub pod: Option<PodInterface>,
}

/// Interface that CNI requests. It must not exist yet.
#[derive(Clone, Debug, Default)]
pub struct PodInterface {
    /// Ethernet address of the container end; `None` for a random one.
    pub mac: Option<Mac>,
    /// Routes through the interface.
    pub routes: Vec<Route>,
    /// Whether to accept multicast only from the subnets of the addresses, as in all other containers. Installing the
    /// filter is the slowest step of attaching.
    pub multicast_filter: bool,
}

/// Default name of the interface in containers.
pub(crate) const INTERFACE: &str = "ethwe";

impl AttachRequest {
    /// Creates a request with the default interface name and the MTU of the bridge.
    #[must_use]
    pub fn new(
        container: &Container,
        addrs: impl IntoIterator<Item = impl Into<IpNetwork>>,
        bridge: &str,
        multicast_route: bool,
    ) -> Self {
        Self {
            ns: container.ns.clone(),
            id7: container.id7.clone(),
            ifname: INTERFACE.to_owned(),
            addrs: addrs.into_iter().map(Into::into).collect(),
            mtu: 0,
            bridge: bridge.to_owned(),
            multicast_route,
            hairpin: true,
            bandwidth: None,
            pod: None,
        }
    }
}

/// Result of [`attach`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Attached {
    /// Ethernet address of the container end.
    pub mac: Mac,
    /// Whether this call created the interface.
    pub(crate) created: bool,
    /// Addresses added by this call.
    pub(crate) added: Vec<IpNetwork>,
}

/// Attaches a container without an admission check.
#[cfg(test)]
pub(crate) async fn attach(nl: &Netlink, request: &AttachRequest) -> Result<Attached, NetError> {
    attach_admitted(nl, request, |_| std::future::ready(Ok(()))).await
}

/// Attaches a container to the bridge. Idempotent. `admit` gets the container's port before the container can use its
/// new addresses, and may refuse it with a reason.
///
/// # Errors
/// If the bridge is missing or the kernel refuses a change. A pair created by this call is removed again.
pub async fn attach_admitted<F: Future<Output = Result<(), String>>>(
    nl: &Netlink,
    request: &AttachRequest,
    admit: impl FnOnce(Link) -> F,
) -> Result<Attached, NetError> {
    check_name(&request.ifname)?;
    if request.ns.id() == nl.ns().id() {
        return Err(NetError::HostNamespace);
    }
    let bridge = nl
        .find_link(&request.bridge)
        .await?
        .ok_or_else(|| NetError::NoBridge(request.bridge.clone()))?;
    bridge::check_kind(&bridge)?;
    // The command and the daemon may attach the same container at the same time.
    let _lock = request.ns.lock().await;
    let guest = Netlink::open(&request.ns).await?;
    let host_end = format!("{HOST_END}{}", request.id7);
    let found = match &request.pod {
        // The kernel refuses to create an interface whose name is in use.
        Some(_) => None,
        None => Pair::find(nl, &guest, request, &host_end).await?,
    };
    let created = found.is_none();
    if created {
        create_pair(nl, request, &bridge, &host_end).await?;
    }
    let configured = async {
        let pair = match found {
            Some(pair) => pair,
            None => Pair {
                host: nl.link(&host_end).await?,
                guest: guest.link(&request.ifname).await?,
            },
        };
        let range = ipv6::range_of(&bridge).filter(|_| ipv6::is_mtu_sufficient(request.mtu));
        let addrs = ipv6::complete(range, &request.addrs);
        configure(nl, &guest, request, &addrs, &pair, created, admit).await
    };
    let result = configured.await;
    if result.is_err()
        && created
        && let Ok(link) = nl.link(&host_end).await
    {
        // The alias is cleared first: the daemon restores a deleted interface if its alias still lists addresses.
        let no_alias = LinkUnspec::new_with_index(link.index)
            .down()
            .append_extra_attribute(LinkAttribute::IfAlias(String::new()));
        // The first error is reported; an error of the cleanup is ignored.
        let _ = nl.change_link("remove its alias", no_alias.build()).await;
        let _ = nl.delete(&link).await;
    }
    result
}

/// Both ends of the pair of a container.
struct Pair {
    host: Link,
    guest: Link,
}

impl Pair {
    /// Finds the existing pair of a container through the host end, because a container may rename its own end or give
    /// that name to another interface.
    async fn find(
        nl: &Netlink,
        guest: &Netlink,
        request: &AttachRequest,
        host_end: &str,
    ) -> Result<Option<Self>, NetError> {
        let Some(nsid) = nl.nsid_of(guest.ns()).await? else {
            return Ok(None);
        };
        let is_connected = |host: &Link| host.peer_nsid == Some(nsid) && host.name.starts_with(HOST_END);
        let mut found = nl.find_link(host_end).await?.filter(is_connected);
        if found.is_none()
            // Attached under another name of the container, for example `pid:` instead of `netns:`.
            && let Some(named) = guest.find_link(&request.ifname).await?
            && let Some(index) = named.peer
        {
            let host = nl.link_by_index(index).await?;
            found = host.filter(|host| is_connected(host) && host.peer == Some(named.index));
        }
        let Some((host, index)) = found.and_then(|host| host.peer.map(|index| (host, index))) else {
            return Ok(None);
        };
        let guest = guest.link_by_index(index).await?;
        Ok(guest.map(|guest| Self { host, guest }))
    }
}

/// Creates the pair. The container end is created in the container's namespace under its final name, so that a crash
/// leaves no partial state.
async fn create_pair(
    nl: &Netlink,
    request: &AttachRequest,
    bridge: &Link,
    host_end: &str,
) -> Result<(), NetError> {
    check_name(host_end)?;
    let mtu = if request.mtu == 0 { bridge.mtu } else { request.mtu };
    let mut guest = LinkUnspec::new_with_name(&request.ifname)
        .mtu(mtu)
        .append_extra_attribute(LinkAttribute::NetNsFd(request.ns.as_fd().as_raw_fd()));
    if let Some(mac) = request.pod.as_ref().and_then(|pod| pod.mac) {
        guest = guest.address(mac.to_vec());
    }
    pair::create(nl, bridge, host_end, guest)
        .await
        .map_err(|e| NetError::VethPair {
            host: host_end.to_owned(),
            guest: format!("{GUEST_END}{}", request.id7),
            source: Box::new(e),
        })
}

/// Configures both ends of the pair and adds the missing addresses and routes. `created`: whether the pair is new.
async fn configure<F: Future<Output = Result<(), String>>>(
    nl: &Netlink,
    guest: &Netlink,
    request: &AttachRequest,
    addrs: &[IpNetwork],
    Pair { host, guest: link }: &Pair,
    created: bool,
    admit: impl FnOnce(Link) -> F,
) -> Result<Attached, NetError> {
    if created {
        // The host end needs no IPv6. Its address and routes would make each further interface slower to add.
        let path = |(name, value)| (format!("net/ipv6/conf/{}/{name}", host.name), value);
        nl.ns()
            .sysctl([("accept_ra", "0"), ("disable_ipv6", "1")].map(path).into())
            .await?;
        let mut settings = [bridge::sysctls(&link.name), ipv6::settings(&link.name)].concat();
        if addrs.iter().any(IpNetwork::is_ipv6) {
            settings.push(ipv6::enable_setting(&link.name));
        }
        guest.ns().sysctl(settings).await?;
        let gso = LinkUnspec::new_with_index(link.index)
            .append_extra_attribute(LinkAttribute::GsoMaxSize(GUEST_GSO_MAX))
            .build();
        guest
            .change_link(&format!("limit the packet size of {}", link.name), gso)
            .await?;
        let hairpin = LinkBridgePort::new(host.index).hairpin(request.hairpin).build();
        nl.change_link(&format!("set hairpin mode of {}", host.name), hairpin)
            .await?;
    }
    if let Some(limits) = request.bandwidth {
        bandwidth::set(nl, host, limits).await?;
    }
    let known = host.alias.as_deref().and_then(Identity::from_alias);
    let mut current = match created {
        true => Vec::new(),
        false => guest.all_addresses_in(None, link.index).await?,
    };
    let mut added = Vec::new();
    for address in addrs {
        if !current.iter().any(|known| known.ip() == address.ip()) {
            current.push(*address);
            added.push(*address);
        }
    }
    let identity = match &known {
        // Addresses that are neither stored nor requested were added by the container itself, and are not permitted.
        Some(known) if known.addrs.is_some() => known.with(addrs.iter().map(IpNetwork::ip)),
        _ => Identity::new(link.mac.unwrap_or_default(), current.iter().map(IpNetwork::ip)),
    };
    current.retain(|address| identity.allows(address.ip()));
    // An interface without a stored identity, as Weave Net leaves it, gets one only together with a new address.
    let is_unrestricted = known.is_none() && !created && added.is_empty();
    if !is_unrestricted && known.as_ref() != Some(&identity) {
        identity.write(nl, host.index).await?;
    }
    let alias = (!is_unrestricted).then(|| identity.to_alias());
    admit(Link {
        alias,
        ..host.clone()
    })
    .await
    .map_err(NetError::NotAdmitted)?;
    let filters_multicast = request.pod.as_ref().is_none_or(|pod| pod.multicast_filter);
    if filters_multicast && (created || !added.is_empty()) {
        multicast::accept_only_from(guest.ns(), &link.name, &current).await;
    }
    if created {
        nl.set_up(host).await?;
        for address in &added {
            guest.add_address(link, *address).await?;
        }
    } else {
        ipv6::add(guest, link, &added).await?;
    }
    guest.set_up(link).await?;
    if !added.is_empty() {
        if created {
            // The bridge drops the announcement as long as the new port is not in the state "forwarding".
            wait_until(|| async { Ok(nl.link(&host.name).await?.port.is_none_or(|port| port.forwarding)) })
                .await?;
        }
        let addresses = added.iter().map(IpNetwork::ip).collect();
        arp::announce(guest.ns(), link, addresses).await?;
    }
    if let Some(pod) = &request.pod {
        for route in &pod.routes {
            routes::add(guest, link, *route).await?;
        }
        routes::add_by_source(guest, link, &added, &pod.routes).await?;
        // The kernel activates IPv6 addresses in the background, and drops packets to them until then.
        for address in added.iter().filter(|address| address.is_ipv6()) {
            wait_until(|| async { Ok(underlay::is_local(guest, address.ip()).await) }).await?;
        }
    }
    if request.multicast_route {
        // Added last, because programs that wait for the network wait for this route.
        add_multicast_route(guest, link).await?;
    }
    Ok(Attached {
        mac: link.mac.unwrap_or_default(),
        created,
        added,
    })
}

/// Waits until the kernel has completed a change of a new interface, or for [`PORT_TIMEOUT`].
async fn wait_until<F: Future<Output = Result<bool, NetError>>>(
    is_done: impl Fn() -> F,
) -> Result<(), NetError> {
    let waiting = async {
        loop {
            if is_done().await? {
                return Ok(());
            }
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    // A timeout is not an error: the administrator may have blocked the port on purpose.
    tokio::time::timeout(PORT_TIMEOUT, waiting)
        .await
        .unwrap_or(Ok(()))
}

async fn add_multicast_route(guest: &Netlink, link: &Link) -> Result<(), NetError> {
    let route = RouteMessageBuilder::<Ipv4Addr>::new()
        .destination_prefix(MULTICAST, 4)
        .output_interface(link.index)
        .scope(RouteScope::Link)
        .protocol(RouteProtocol::Boot)
        .build();
    let action = format!("add the multicast route through {}", link.name);
    ignore_errno(
        guest
            .request(&action, RequestKind::Create, Message::NewRoute(route))
            .await,
        libc::EEXIST,
    )
}

#[cfg(test)]
mod tests;
