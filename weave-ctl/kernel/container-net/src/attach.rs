//! Attaches a container to the bridge with a pair of interfaces (control.md 4.5).
//!
//! [`prepare`] takes an [`AttachRequest`], creates the pair if it is missing, and records the
//! permitted addresses on its bridge port. The caller then has the port's rules enforced, which
//! opens it. Only afterwards does [`PreparedPair::configure`] add the addresses and routes.

use std::os::fd::AsFd;
use std::os::fd::AsRawFd;
use std::time::Duration;

use netlink_packet_route::link::LinkAttribute;
use rtnetlink::LinkUnspec;
use serde::{Deserialize, Serialize};
use weave_firewall::multicast;
use weave_host_net::bridge::{self, HOST_END};
use weave_host_net::identity::PortIdentity;
use weave_host_net::weave_link::WeaveLink;
use weave_host_net::{ipv6, pair};
use weave_netlink::link::{Link, check_name};
use weave_netlink::routes::{self, Route};
use weave_netlink::{Mac, NetError, Netlink, Netns, arp, driver, underlay};
use weave_types::address::IpNetwork;
use weave_types::sources::Sources;

/// Prefix of the temporary name that Weave Net gave the container end. weave creates no device with
/// this name, and only uses it in error messages.
const GUEST_END: &str = "vethwepg";
/// Maximum time to wait until a new interface carries traffic.
const PORT_TIMEOUT: Duration = Duration::from_secs(1);

/// Default name of the interface in containers.
const INTERFACE: &str = "ethwe";

/// Settings of a container's interface that are fixed when it is created.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Interface {
    /// Name of the interface in the container.
    pub name: String,
    /// Ethernet address of the container end; `None` for a random one.
    pub mac: Option<Mac>,
    /// Ethernet address that replaces `mac` on the bridge, if the port translates addresses.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub substitute_mac: Option<Mac>,
    /// MTU of the container end, in bytes; 0 for the MTU of the bridge.
    pub mtu: u32,
    /// Whether the bridge may send frames of the container back to it.
    pub hairpin: bool,
    /// Whether to accept multicast only from the interface's own subnets. Installing this filter is
    /// the slowest step of attaching.
    pub multicast_filter: bool,
    /// Routes through the interface.
    pub routes: Vec<Route>,
}

impl Default for Interface {
    fn default() -> Self {
        Self {
            name: INTERFACE.to_owned(),
            mac: None,
            substitute_mac: None,
            mtu: 0,
            hairpin: true,
            multicast_filter: true,
            routes: Vec::new(),
        }
    }
}

/// Parameters of [`prepare`].
#[derive(Clone, Debug)]
pub struct AttachRequest<'a> {
    /// Network namespace of the container.
    pub ns: &'a Netns,
    /// Name of the pair's host end, which becomes a port of the bridge.
    pub port: &'a str,
    /// Settings of the pair's container end.
    pub interface: Interface,
    /// Addresses to add. The IPv6 addresses derived from them ([`ipv6`]) are added too. Addresses
    /// that the interface already has are kept.
    pub addrs: Vec<IpNetwork>,
    /// False if the container must not get the derived addresses.
    pub has_ipv6: bool,
    /// Name of the weave bridge.
    pub bridge: &'a str,
    /// Whether to route 224.0.0.0/4 through the interface.
    pub multicast_route: bool,
    /// Source addresses that the container may use besides its own.
    pub sources: Sources,
}

/// A container's pair whose port permits the new addresses, which the container doesn't have yet.
pub struct PreparedPair<'a> {
    nl: &'a Netlink,
    guest: Netlink,
    request: &'a AttachRequest<'a>,
    ends: ContainerPair,
    plan: AddressPlan,
    /// Whether the pair was created for this request.
    is_new: bool,
}

/// Begins to attach a container to the bridge. Repeating the call is harmless. A new port is down
/// and unfinished, and the caller has to delete it if it cannot be opened.
///
/// # Errors
/// If the bridge is missing or the kernel refuses a change. A pair created by this call is removed
/// again.
pub async fn prepare<'a>(
    nl: &'a Netlink,
    request: &'a AttachRequest<'a>,
) -> Result<PreparedPair<'a>, NetError> {
    check_name(&request.interface.name)?;
    let bridge = bridge::find(nl, request.bridge).await?;
    let guest = Netlink::open(request.ns).await?;

    if let Some(ends) = ContainerPair::find(nl, &guest, request.port).await? {
        return PreparedPair::of_existing(nl, guest, request, &bridge, ends).await;
    }

    create_pair(nl, request, &bridge).await?;
    let host = nl.link(request.port).await?;
    let prepared = PreparedPair::of_new(nl, guest, request, &bridge, host.clone()).await;
    if prepared.is_err() {
        pair::discard(nl, &host).await;
    }

    prepared
}

/// Works like [`prepare`], but never creates a pair. This is for pairs that a container runtime
/// owns.
///
/// # Errors
/// [`NetError::NotAttached`] if the container end is missing. Otherwise fails like [`prepare`].
pub async fn prepare_existing<'a>(
    nl: &'a Netlink,
    request: &'a AttachRequest<'a>,
) -> Result<PreparedPair<'a>, NetError> {
    let bridge = bridge::find(nl, request.bridge).await?;
    let guest = Netlink::open(request.ns).await?;
    let found = ContainerPair::find(nl, &guest, request.port).await?;
    let ends = found.ok_or(NetError::NotAttached)?;

    PreparedPair::of_existing(nl, guest, request, &bridge, ends).await
}

/// Both ends of the pair of a container.
struct ContainerPair {
    host: Link,
    guest: Link,
}

impl ContainerPair {
    /// Finds the existing pair of a container through the host end, because a container may rename
    /// its own end or give that name to another interface.
    async fn find(nl: &Netlink, guest: &Netlink, port: &str) -> Result<Option<Self>, NetError> {
        let Some(host) = nl.find_link(port).await? else {
            return Ok(None);
        };

        let nsid = nl.nsid_of(guest.ns()).await?;
        if nsid.is_none() || host.peer_nsid != nsid {
            return Ok(None);
        }

        let Some(index) = host.peer else {
            return Ok(None);
        };
        let found = guest.link_by_index(index).await?;
        Ok(found.map(|guest| Self { host, guest }))
    }
}

/// Creates the pair, with the container end in its namespace under its final name.
async fn create_pair(
    nl: &Netlink,
    request: &AttachRequest<'_>,
    bridge: &Link,
) -> Result<(), NetError> {
    let port = request.port;
    let Interface { name, mac, mtu, .. } = &request.interface;
    let guest = LinkUnspec::new_with_name(name)
        .mtu(if *mtu == 0 { bridge.mtu } else { *mtu })
        .append_attribute(LinkAttribute::NetNsFd(request.ns.as_fd().as_raw_fd()));
    let guest_end = port.replace(HOST_END, GUEST_END);

    pair::create(nl, bridge, port, &guest_end, guest, *mac).await
}

/// The addresses of a container's interface, including those that are about to be added.
struct AddressPlan {
    /// All addresses that the interface will have.
    current: Vec<IpNetwork>,
    /// The requested addresses that the interface doesn't have yet.
    added: Vec<IpNetwork>,
}

impl AddressPlan {
    /// Plans to add each `requested` address that is not among the `current` ones.
    fn new(mut current: Vec<IpNetwork>, requested: &[IpNetwork]) -> Self {
        let mut added = Vec::new();
        for address in requested {
            if !current.iter().any(|known| known.ip() == address.ip()) {
                current.push(*address);
                added.push(*address);
            }
        }

        Self { current, added }
    }
}

impl AttachRequest<'_> {
    /// Returns the addresses to add, with the IPv6 addresses that they imply on this bridge.
    fn all_addresses(&self, bridge: &Link) -> Vec<IpNetwork> {
        let has_ipv6 = self.has_ipv6 && ipv6::is_mtu_sufficient(self.interface.mtu);
        let range = ipv6::range_of(bridge).filter(|_| has_ipv6);
        ipv6::complete(range, &self.addrs)
    }
}

impl<'a> PreparedPair<'a> {
    async fn of_new(
        nl: &'a Netlink,
        guest: Netlink,
        request: &'a AttachRequest<'a>,
        bridge: &Link,
        host: Link,
    ) -> Result<Self, NetError> {
        let ends = ContainerPair {
            host,
            guest: guest.link(&request.interface.name).await?,
        };
        let addrs = request.all_addresses(bridge);
        prepare_new_pair(nl, &guest, &ends, request, &addrs).await?;

        let pair = Self {
            plan: AddressPlan::new(Vec::new(), &addrs),
            is_new: true,
            nl,
            guest,
            request,
            ends,
        };
        pair.with_identity(&addrs).await
    }

    async fn of_existing(
        nl: &'a Netlink,
        guest: Netlink,
        request: &'a AttachRequest<'a>,
        bridge: &Link,
        ends: ContainerPair,
    ) -> Result<Self, NetError> {
        let addrs = request.all_addresses(bridge);
        let present = guest.all_addresses_in(None, ends.guest.index).await?;

        let pair = Self {
            plan: AddressPlan::new(present, &addrs),
            is_new: false,
            nl,
            guest,
            request,
            ends,
        };
        pair.with_identity(&addrs).await
    }

    /// Records on the host end which source addresses the container may use. Addresses that are not
    /// permitted are dropped from the plan.
    async fn with_identity(mut self, addrs: &[IpNetwork]) -> Result<Self, NetError> {
        let Self {
            nl,
            request,
            ends,
            plan,
            is_new,
            ..
        } = &mut self;

        let known = ends.host.identity();
        let identity = match &known {
            // Permit only stored and requested addresses. The container has added any others itself.
            Some(known) => known.with(addrs.iter().map(IpNetwork::ip)),
            None => PortIdentity::new(
                ends.guest.mac.unwrap_or_default(),
                plan.current.iter().map(IpNetwork::ip),
            )
            .seen_as(request.interface.substitute_mac),
        };
        let identity = identity.allowing(request.sources.clone());
        plan.current.retain(|address| identity.has(address.ip()));

        // Ports that Weave Net has created have no stored identity. Leave such a port unrestricted
        // unless the request adds an address or allows additional sources.
        let is_unrestricted = known.is_none()
            && !*is_new
            && plan.added.is_empty()
            && request.sources == Sources::None;
        if !is_unrestricted && known.as_ref() != Some(&identity) {
            identity.write(nl, ends.host.index).await?;
        }

        Ok(self)
    }

    /// Returns the host end, as it was before this request.
    #[must_use]
    pub fn port(&self) -> &Link {
        &self.ends.host
    }

    /// Gives the container its missing addresses and routes, and finishes a new port.
    ///
    /// # Errors
    /// [`NetError::NotAttached`] if the pair has disappeared. Also fails if the kernel refuses. A
    /// new pair is then removed again.
    pub async fn configure(&self) -> Result<(), NetError> {
        let Err(error) = self.add_addresses_and_routes().await else {
            return Ok(());
        };

        let found = ContainerPair::find(self.nl, &self.guest, self.request.port).await?;
        let ends = found.ok_or(NetError::NotAttached)?;
        if self.is_new {
            pair::discard(self.nl, &ends.host).await;
        }
        Err(error)
    }

    async fn add_addresses_and_routes(&self) -> Result<(), NetError> {
        let Self {
            nl, guest, request, ..
        } = self;
        let ContainerPair { host, guest: link } = &self.ends;
        let AddressPlan { current, added } = &self.plan;

        if request.interface.multicast_filter && (self.is_new || !added.is_empty()) {
            multicast::accept_only_from(guest.ns(), &link.name, current).await;
        }

        if self.is_new {
            for address in added {
                guest.add_address(link, *address).await?;
            }
        } else {
            ipv6::add(guest, link, added).await?;
        }
        #[expect(clippy::disallowed_methods, reason = "the container's own end")]
        guest.set_up(link).await?;

        if !added.is_empty() {
            if self.is_new {
                wait_until_forwarding(nl, host).await?;
            }
            let addresses = added.iter().map(IpNetwork::ip).collect();
            arp::announce(guest.ns(), link, addresses).await?;
        }

        if self.is_new {
            add_routes(guest, link, &request.interface.routes, added).await?;
            wait_until_ipv6_is_active(guest, added).await?;
        }
        if request.multicast_route {
            // Add this route last: programs that wait for the network take it as the sign of
            // readiness.
            routes::add(guest, link, Route::MULTICAST).await?;
        }

        if self.is_new {
            pair::finish(nl, host).await?;
        }

        Ok(())
    }
}

/// Applies the settings that a pair needs only once, right after its creation.
async fn prepare_new_pair(
    nl: &Netlink,
    guest: &Netlink,
    ends: &ContainerPair,
    request: &AttachRequest<'_>,
    addrs: &[IpNetwork],
) -> Result<(), NetError> {
    apply_kernel_settings(nl, &ends.host, guest, &ends.guest).await?;
    if addrs.iter().any(IpNetwork::is_ipv6) {
        guest
            .ns()
            .sysctl(vec![ipv6::enable_setting(&ends.guest.name)])
            .await?;
    }

    bridge::set_hairpin(nl, &ends.host, request.interface.hairpin).await
}

/// Waits until a new port is in the state "forwarding". Before that, the bridge would drop the
/// announcements of the container's addresses.
async fn wait_until_forwarding(nl: &Netlink, host: &Link) -> Result<(), NetError> {
    wait_until(|| async {
        Ok(nl
            .link(&host.name)
            .await?
            .port
            .is_none_or(|port| port.forwarding))
    })
    .await
}

/// Waits until the IPv6 addresses in `added` are usable. The kernel activates them in the
/// background, and drops packets to them until then.
async fn wait_until_ipv6_is_active(guest: &Netlink, added: &[IpNetwork]) -> Result<(), NetError> {
    for address in added.iter().filter(|address| address.is_ipv6()) {
        wait_until(|| async { Ok(underlay::is_local(guest, address.ip()).await) }).await?;
    }
    Ok(())
}

/// Adds routes to a new interface with these addresses.
async fn add_routes(
    guest: &Netlink,
    link: &Link,
    wanted: &[Route],
    addresses: &[IpNetwork],
) -> Result<(), NetError> {
    // Skip routes of an address family in which the interface has no address: adding them fails.
    let mut usable = wanted.to_vec();
    usable.retain(|route| {
        addresses
            .iter()
            .any(|own| own.is_ipv4() == route.destination.0.is_ipv4())
    });

    for route in &usable {
        routes::add(guest, link, *route).await?;
    }
    routes::add_by_source(guest, link, addresses, &usable).await
}

/// Gives both ends of a pair the settings that do not depend on the container's addresses.
async fn apply_kernel_settings(
    nl: &Netlink,
    host: &Link,
    guest: &Netlink,
    link: &Link,
) -> Result<(), NetError> {
    // Disable IPv6 on the host end. It isn't needed, and every link-local address and route on the
    // host makes the next interface slower to add.
    let directory = format!("net/ipv6/conf/{}", host.name);
    let of_host = vec![
        (format!("{directory}/accept_ra"), "0"),
        (format!("{directory}/disable_ipv6"), "1"),
    ];
    nl.ns().sysctl(of_host).await?;

    let of_guest = [bridge::sysctls(&link.name), ipv6::settings(&link.name)].concat();
    guest.ns().sysctl(of_guest).await?;

    pair::limit_packet_size(guest, link).await
}

/// Updates a pair that Weave Net has created to the settings that weave gives new pairs. `ns` is
/// the network namespace of its container.
///
/// # Errors
/// [`NetError::NotAttached`] if the container doesn't have its end. Also fails if the kernel
/// refuses a setting.
pub async fn update_inherited_pair(nl: &Netlink, port: &Link, ns: &Netns) -> Result<(), NetError> {
    let guest = Netlink::open(ns).await?;
    let found = ContainerPair::find(nl, &guest, &port.name).await?;
    let pair = found.ok_or(NetError::NotAttached)?;

    apply_kernel_settings(nl, &pair.host, &guest, &pair.guest).await?;

    // Turn checksum offload back on. Weave Net disables it when running without Open vSwitch,
    // which makes the container's traffic several times slower.
    let name = pair.guest.name;
    let enabled = ns
        .run(move || driver::set_checksum_offload(&name, true))
        .await?;
    enabled.map_err(|error| {
        NetError::kernel(
            format!("turn on checksum offload behind {}", port.name),
            error,
        )
    })
}

/// Polls `is_done` until it returns true, but for at most [`PORT_TIMEOUT`].
async fn wait_until<F: Future<Output = Result<bool, NetError>>>(
    is_done: impl Fn() -> F,
) -> Result<(), NetError> {
    let waiting = async {
        while !is_done().await? {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        Ok(())
    };
    // A timeout is not an error: the administrator may have blocked the port on purpose.
    tokio::time::timeout(PORT_TIMEOUT, waiting)
        .await
        .unwrap_or(Ok(()))
}

#[cfg(test)]
mod tests;
