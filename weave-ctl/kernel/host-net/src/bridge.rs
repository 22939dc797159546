//! The bridge `weave` and its ports: the overlay's VXLAN and TAP devices, and the veth pairs of
//! containers (wire.md 9.2 to 9.4).
//!
//! The `ensure` functions create a device or restore the settings of an existing one, so they are
//! used both at startup and for later repairs. [`delete_all`] removes the devices again.

use netlink_packet_route::link::{BridgeStpState, InfoKind, InfoVxlan, LinkAttribute};
use netlink_packet_route::neighbour::{
    NeighbourAttribute, NeighbourFlags, NeighbourMessage, NeighbourState,
};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage as Message};
use rtnetlink::{LinkBridge, LinkBridgePort, LinkMessageBuilder, LinkUnspec, LinkVxlan};
use weave_common::esp::SOURCE_PORTS;
use weave_netlink::link::{Link, Vxlan, check_name};
use weave_netlink::{Mac, NetError, Netlink};
use weave_types::ipv6_range::Ipv6Range;

use crate::device_names::PLUGIN_HOST_END;
use crate::{bandwidth, ipv6, ovs_devices};

/// Name of the TAP device of sleeve (the userspace overlay), a port of the bridge. The prefix makes
/// `weave reset` of Weave Net remove the device.
pub const TAP: &str = "vethwe-sleeve";
/// Overlay MTU of Weave Net, in bytes, independent of the underlay (wire.md 8.10).
pub const WEAVE_NET_MTU: u32 = 1376;
/// Name prefix of the host ends of container interfaces.
pub const HOST_END: &str = "vethwepl";
/// Name prefix of all veth devices created by weave.
pub const VETH_PREFIX: &str = "vethwe";
/// Name prefix of VXLAN overlay ports.
pub const VXLAN_PREFIX: &str = "vxlan-";
/// Name of Weave Net's Open vSwitch datapath.
pub const WEAVE_NET_DATAPATH: &str = "datapath";
/// Maximum MTU of an Ethernet-like device, in bytes.
pub const MAX_MTU: u32 = 65535;
/// Size of the outer IPv6, UDP and VXLAN headers and the inner Ethernet header, in bytes.
const VXLAN_OVERHEAD: u32 = 70;
/// Minimum MTU of a bridge port, in bytes. Ports accept frames as large as possible, because the
/// overlay checks the size of each packet itself instead of relying on the port's MTU.
pub(crate) const MIN_PORT_MTU: u32 = MAX_MTU - VXLAN_OVERHEAD;

/// Role of a VXLAN device in the bridge.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VxlanRole {
    /// The bridge floods frames to this device.
    Main,
    /// The device receives on an additional UDP port. The bridge floods no frames to it.
    Additional,
}

/// Returns whether `name` belongs to the host end of a container's interface.
#[must_use]
pub fn is_port(name: &str) -> bool {
    name.starts_with(HOST_END) || name.starts_with(PLUGIN_HOST_END)
}

/// Configuration of the bridge.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BridgeConfig {
    /// Name of the bridge; `weave` by default.
    pub name: String,
    /// Ethernet address of the bridge, equal to the peer name.
    pub mac: Mac,
    /// MTU of the overlay, in bytes. Containers inherit it.
    pub mtu: u32,
    /// Range from which containers get their IPv6 addresses, or `None` if IPv6 is off.
    pub ipv6: Option<Ipv6Range>,
}

/// Creates or reconfigures the bridge. An existing bridge keeps its addresses and ports.
///
/// # Errors
/// If the name is invalid or belongs to a device that is not a Linux bridge, or the kernel refuses
/// a setting.
pub async fn ensure(nl: &Netlink, config: &BridgeConfig) -> Result<Link, NetError> {
    let name = &config.name;
    if nl.find_link(name).await?.is_none() {
        // Create the bridge with its final MAC address. udev replaces randomly generated addresses,
        // and could otherwise overwrite ours just after we have set it.
        let message = LinkMessageBuilder::<LinkBridge>::new(name)
            .address(config.mac.to_vec())
            .build();
        nl.create_link(&format!("create bridge {name}"), message)
            .await?;
    }
    let bridge = nl.link(name).await?;
    check_kind(&bridge)?;

    // Turn off multicast snooping: the overlay port joins no groups, so it would get no multicast.
    // Identify the bridge by index only, because Linux before 6.2 rejects a request that contains
    // a name while the device is up.
    let options = LinkMessageBuilder::<LinkBridge>::new_with_info_kind(InfoKind::Bridge)
        .ifindex(bridge.index)
        .stp_state(BridgeStpState::Disabled)
        .mcast_snooping(false)
        .build();
    nl.change_link(&format!("set up bridge {name}"), options)
        .await?;

    // Set the MAC address explicitly, so that the kernel won't change it as ports come and go.
    nl.set_mac(&bridge, config.mac).await?;
    nl.set_mtu(&bridge, config.mtu).await?;
    apply_sysctls(nl, name).await?;
    ipv6::store_range(nl, &bridge, config.ipv6).await?;
    #[expect(clippy::disallowed_methods, reason = "this is the bridge")]
    nl.set_up(&bridge).await?;

    nl.link(name).await
}

/// Returns the name that Weave Net uses for this type of bridge (control.md 7.1), or `None` if the
/// bridge does not exist. The type is derived from the host's devices, so no daemon is needed.
///
/// # Errors
/// [`NetError::WrongKind`] if the device is not a bridge. Also fails if the name is invalid or the
/// devices cannot be listed.
pub async fn kind(nl: &Netlink, name: &str) -> Result<Option<&'static str>, NetError> {
    let Some(bridge) = nl.find_link(name).await? else {
        return Ok(None);
    };
    if matches!(check_kind(&bridge), Err(NetError::OvsBridge)) {
        return Ok(Some("fastdp"));
    }
    check_kind(&bridge)?;

    let links = nl.links().await?;
    // The fast path is in use if the bridge has a VXLAN port, or if there is an Open vSwitch
    // datapath that weave or Weave Net has created.
    let is_fast = links.iter().any(|link| {
        link.name == WEAVE_NET_DATAPATH
            || ovs_devices::is_datapath(link)
            || (link.is(&InfoKind::Vxlan) && link.master == Some(bridge.index))
    });
    Ok(Some(if is_fast { "bridged_fastdp" } else { "bridge" }))
}

/// Returns an error unless the device is a Linux bridge.
pub(crate) fn check_kind(bridge: &Link) -> Result<(), NetError> {
    match bridge.kind.as_deref() {
        _ if bridge.is(&InfoKind::Bridge) => Ok(()),
        // Older kernels report no kind for an Open vSwitch datapath, so treat a device without a
        // kind as one (wire.md 9.1).
        None | Some("openvswitch") => Err(NetError::OvsBridge),
        Some(_) => Err(NetError::wrong_kind(bridge, "bridge")),
    }
}

/// Applies the sysctl settings of the bridge.
///
/// # Errors
/// If the name is invalid, or a setting cannot be written.
pub async fn apply_sysctls(nl: &Netlink, name: &str) -> Result<(), NetError> {
    check_name(name)?;
    let mut settings = sysctls(name);
    // Answer ARP requests only for the bridge's own addresses. By default the kernel would answer
    // for the addresses of all the host's interfaces.
    settings.push((format!("net/ipv4/conf/{name}/arp_ignore"), "1"));
    nl.ns().sysctl(settings).await
}

/// Returns the sysctl settings that the bridge and the interfaces of containers share (wire.md
/// 9.4).
pub fn sysctls(name: &str) -> Vec<(String, &'static str)> {
    vec![
        (format!("net/ipv6/conf/{name}/accept_ra"), "0"),
        (
            format!("net/ipv4/neigh/{name}/base_reachable_time_ms"),
            "5000",
        ),
        (format!("net/ipv4/neigh/{name}/delay_first_probe_time"), "2"),
        (format!("net/ipv4/neigh/{name}/ucast_solicit"), "1"),
        (
            format!("net/ipv6/neigh/{name}/base_reachable_time_ms"),
            "5000",
        ),
        (format!("net/ipv6/neigh/{name}/delay_first_probe_time"), "2"),
        (format!("net/ipv6/neigh/{name}/ucast_solicit"), "1"),
        // Without this setting, removing the first address of a subnet removes all of them.
        (format!("net/ipv4/conf/{name}/promote_secondaries"), "1"),
    ]
}

/// Bridge port options of an overlay port.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PortFlags {
    /// Whether the bridge forwards no frames between this port and other isolated ports.
    pub isolated: bool,
    /// Whether the bridge floods unknown unicast, multicast and broadcast frames to this port.
    pub flood: bool,
}

/// Adds an overlay device (VXLAN, or the TAP device of sleeve) to the bridge and sets the device
/// up.
///
/// # Errors
/// If the device or the bridge is gone, or the kernel refuses a port setting.
pub async fn add_overlay_port(
    nl: &Netlink,
    link: &Link,
    bridge: &Link,
    flags: PortFlags,
) -> Result<Link, NetError> {
    set_max_mtu(nl, link).await?;
    if link.master != Some(bridge.index) {
        // Keep the device down until it is isolated. Otherwise the bridge would flood frames from
        // other hosts to it, and their senders would be mistaken for local containers.
        nl.set_down(link).await?;
    }
    add_port(nl, link, bridge).await?;

    let options = LinkBridgePort::new(link.index)
        .learning(true)
        .isolated(flags.isolated)
        .flood(flags.flood)
        .mcast_flood(flags.flood)
        .bcast_flood(flags.flood)
        .build();
    nl.change_link(
        &format!("set bridge port options of {}", link.name),
        options,
    )
    .await?;

    bring_up(nl, link).await
}

/// Sets an overlay device up, and returns its new state.
pub(crate) async fn bring_up(nl: &Netlink, link: &Link) -> Result<Link, NetError> {
    // Disable IPv6, or the port's neighbour discovery would be flooded to all peers. A port needs
    // no addresses anyway.
    ipv6::disable(nl, &link.name).await?;
    #[expect(
        clippy::disallowed_methods,
        reason = "an overlay device leads to no container"
    )]
    nl.set_up(link).await?;
    nl.link(&link.name).await
}

/// Sets the maximum MTU that the device accepts, so that a port never limits the MTU of the bridge.
pub(crate) async fn set_max_mtu(nl: &Netlink, link: &Link) -> Result<(), NetError> {
    match nl.set_mtu(link, MAX_MTU).await {
        Err(_) => nl.set_mtu(link, MIN_PORT_MTU).await,
        done => done,
    }
}

/// Creates the VXLAN device `name` and adds it to the bridge. An existing device is kept, or
/// replaced if its settings differ. The device takes the tunnel key from packet metadata, where a
/// BPF program or tc filter sets it and requests a zero UDP checksum. The device accepts packets
/// with a zero checksum over IPv6 too.
///
/// Only one device may be the main one, otherwise flooded frames would be sent twice.
///
/// # Errors
/// [`NetError::PortInUse`] if the UDP port is taken. Also fails if the kernel refuses to create or
/// configure a device.
pub async fn ensure_vxlan(
    nl: &Netlink,
    name: &str,
    port: u16,
    bridge: &Link,
    role: VxlanRole,
) -> Result<Link, NetError> {
    let flags = PortFlags {
        isolated: true,
        flood: role == VxlanRole::Main,
    };
    ensure_vxlan_for(nl, name, port, bridge, Some(flags)).await
}

/// Implements [`ensure_vxlan`] for both kinds of fast path. If `flags` is `None`, `bridge` is an
/// Open vSwitch datapath, and the caller must add the device to it.
pub(crate) async fn ensure_vxlan_for(
    nl: &Netlink,
    name: &str,
    port: u16,
    bridge: &Link,
    flags: Option<PortFlags>,
) -> Result<Link, NetError> {
    let found = match nl.find_link(name).await? {
        Some(link) if !link.is(&InfoKind::Vxlan) => {
            return Err(NetError::wrong_kind(&link, "vxlan"));
        }
        // The device belongs to another program, for example to an Open vSwitch datapath.
        Some(link) if link.master.is_some_and(|m| m != bridge.index) => {
            return Err(port_in_use(name, port));
        }
        Some(link)
            if link.vxlan
                != Some(Vxlan {
                    port,
                    collects_metadata: true,
                    accepts_zero_checksum: true,
                    source_ports: SOURCE_PORTS,
                }) =>
        {
            nl.delete(&link).await?;
            None
        }
        found => found,
    };

    if found.is_none() {
        let message = LinkMessageBuilder::<LinkVxlan>::new(name)
            .append_info_data(InfoVxlan::CollectMetadata(true))
            .append_info_data(InfoVxlan::Port(port))
            .port_range(SOURCE_PORTS.0, SOURCE_PORTS.1)
            .append_info_data(InfoVxlan::Learning(false))
            .append_info_data(InfoVxlan::UdpZeroCsumRx(true))
            .build();
        nl.create_link(&format!("create {name}"), message)
            .await
            .map_err(|error| explain_vxlan_error(error, name, port))?;
    }

    let link = nl.link(name).await?;
    // Bringing the device up opens its UDP socket, so this is where a port conflict shows up.
    let result = match flags {
        Some(flags) => add_overlay_port(nl, &link, bridge, flags).await,
        None => ovs_devices::prepare_port(nl, &link)
            .await
            .map(|()| link.clone()),
    };

    if result.is_err()
        && found.is_none()
        && let Err(error) = nl.delete(&link).await
    {
        tracing::warn!(%error, name, "cannot delete a device whose setup has failed");
    }
    result.map_err(|error| explain_vxlan_error(error, name, port))
}

fn port_in_use(name: &str, port: u16) -> NetError {
    NetError::PortInUse {
        port,
        name: name.to_owned(),
    }
}

/// Translates the errors with which the kernel reports that a VXLAN device's UDP port is taken.
fn explain_vxlan_error(error: NetError, name: &str, port: u16) -> NetError {
    match error.errno() {
        Some(libc::EADDRINUSE | libc::EEXIST) => port_in_use(name, port),
        _ => error,
    }
}

/// Adds a device to the bridge as a port.
pub(crate) async fn add_port(nl: &Netlink, link: &Link, bridge: &Link) -> Result<(), NetError> {
    let action = format!("make {} a port of {}", link.name, bridge.name);
    nl.set(&action, link.index, LinkAttribute::Controller(bridge.index))
        .await
}

/// Renames a device and leaves it down: Linux before 6.2 renames only devices that are down.
///
/// # Errors
/// If the kernel refuses, for example because the name is taken. The device may then be left down.
pub async fn rename(nl: &Netlink, link: &Link, name: &str) -> Result<(), NetError> {
    let down = LinkUnspec::new_with_ifindex(link.index).down().build();
    nl.change_link(&format!("set {} down", link.name), down)
        .await?;
    let action = format!("rename {} to {name}", link.name);
    nl.set(&action, link.index, LinkAttribute::IfName(name.to_owned()))
        .await
}

/// Removes a device from its bridge, if the device is a port.
///
/// # Errors
/// If the device is gone, or the kernel refuses the change.
pub async fn remove_port(nl: &Netlink, link: &Link) -> Result<(), NetError> {
    if link.master.is_none() {
        return Ok(());
    }
    let action = format!("remove {} from its bridge", link.name);
    nl.set(&action, link.index, LinkAttribute::Controller(0))
        .await
}

/// Removes the host end of a container interface from its bridge and adds it again with the correct
/// port options.
///
/// `hairpin` allows the bridge to send the container's frames back to the container.
///
/// # Errors
/// If the device or the bridge is gone, or the kernel refuses a port setting.
pub async fn replug_container_port(
    nl: &Netlink,
    link: &Link,
    bridge: &Link,
    hairpin: bool,
) -> Result<(), NetError> {
    remove_port(nl, link).await?;
    set_max_mtu(nl, link).await?;
    add_port(nl, link, bridge).await?;
    set_hairpin(nl, link, hairpin).await
}

/// Sets whether the bridge may send frames back through the port on which they arrived.
///
/// # Errors
/// Fails if the port is gone, or the kernel rejects the setting.
pub async fn set_hairpin(nl: &Netlink, port: &Link, hairpin: bool) -> Result<(), NetError> {
    let action = format!("set hairpin mode of {}", port.name);
    let options = LinkBridgePort::new(port.index).hairpin(hairpin).build();
    nl.change_link(&action, options).await
}

/// Adds a permanent forwarding entry that ties `mac` to `port`, and stops flooding unknown unicast
/// to that port. If `mac` is `None`, flooding resumes instead. `earlier` is the address that the
/// previous call pinned; its entry is removed unless it equals `mac`.
///
/// # Errors
/// If the kernel refuses the new entry or the port setting.
pub async fn pin_mac(
    nl: &Netlink,
    port: &Link,
    earlier: Option<Mac>,
    mac: Option<Mac>,
) -> Result<(), NetError> {
    let action = format!("set the bridge's entry for {}", port.name);
    if let Some(earlier) = earlier.filter(|earlier| Some(*earlier) != mac) {
        let _may_be_gone = nl
            .change(
                &action,
                Message::DelNeighbour(permanent_entry(port, earlier)),
            )
            .await;
    }
    if let Some(mac) = mac {
        nl.replace(&action, Message::NewNeighbour(permanent_entry(port, mac)))
            .await?;
    }

    let options = LinkBridgePort::new(port.index).flood(mac.is_none()).build();
    nl.change_link(&action, options).await
}

/// Describes an entry of the bridge's forwarding database that ties a MAC address to a port.
fn permanent_entry(port: &Link, mac: Mac) -> NeighbourMessage {
    /// `NTF_STICKY` (Linux 4.20) keeps the entry in place when its address appears on another port.
    const STICKY: u8 = 1 << 6;

    let mut message = NeighbourMessage::default();
    message.header.family = AddressFamily::Bridge;
    message.header.ifindex = port.index;
    message.header.state = NeighbourState::NoArp;
    message.header.flags = NeighbourFlags::Controller | NeighbourFlags::from_bits_retain(STICKY);
    message.attributes = vec![NeighbourAttribute::LinkLayerAddress(mac.into())];
    message
}

/// Removes the VXLAN devices of the bridge. Without their BPF programs these devices would only
/// drop frames.
///
/// # Errors
/// If the devices cannot be listed, or one cannot be deleted.
pub async fn delete_vxlans(nl: &Netlink, bridge: &Link) -> Result<(), NetError> {
    for link in nl.links().await? {
        if is_overlay_vxlan(&link) && link.master == Some(bridge.index) {
            nl.delete(&link).await?;
        }
    }
    Ok(())
}

/// Removes all devices of weave (control.md 8.5): the Open vSwitch datapath, overlay ports, ports
/// named `vethwe…`, host ends without a bridge, the devices of bandwidth limits, and the bridge
/// itself. Returns the names of the removed devices, except for the datapath and its VXLAN devices.
///
/// # Errors
/// If devices cannot be removed. The other devices are removed nevertheless.
pub async fn delete_all(nl: &Netlink, bridge: &str) -> Result<Vec<String>, NetError> {
    let found = nl.find_link(bridge).await?;
    let bridge = found.filter(|link| link.is(&InfoKind::Bridge));
    let master = bridge.as_ref().map(|b| b.index);

    let mut removed = Vec::new();
    let mut errors = Vec::new();
    errors.extend(ovs_devices::remove(nl).await.err());

    let ours = nl
        .links()
        .await?
        .into_iter()
        .filter(|link| is_ours(link, master));
    for link in ours.chain(bridge.clone()) {
        match nl.delete(&link).await {
            Ok(()) => removed.push(link.name),
            Err(e) => errors.push(e),
        }
    }

    NetError::all(errors).map(|()| removed)
}

fn is_overlay_vxlan(link: &Link) -> bool {
    link.is(&InfoKind::Vxlan) && link.name.starts_with(VXLAN_PREFIX)
}

/// Returns whether weave has created this device. `bridge` is the index of the weave bridge.
fn is_ours(link: &Link, bridge: Option<u32>) -> bool {
    let is_in_bridge = bridge.is_some() && link.master == bridge;
    let is_our_pair = link.is_pair() && link.name.starts_with(VETH_PREFIX);
    let is_stray_host_end =
        link.is_pair() && link.master.is_none() && link.name.starts_with(HOST_END);

    (is_in_bridge && (is_overlay_vxlan(link) || is_our_pair))
        || is_stray_host_end
        || bandwidth::is_ifb(link)
}

/// Returns the Ethernet address and the IPv4 addresses of the bridge, for the `weave:expose` line
/// of `weave ps` (cli.md 4.14).
///
/// # Errors
/// [`NetError::NotAttached`] if the bridge is missing. Also fails if devices or addresses cannot be
/// read.
pub async fn exposed(
    nl: &Netlink,
    bridge: &str,
) -> Result<(Mac, Vec<weave_types::address::Cidr>), NetError> {
    let link = nl.find_link(bridge).await?.ok_or(NetError::NotAttached)?;
    let addresses = nl.addresses(link.index).await?;
    Ok((link.mac.unwrap_or_default(), addresses))
}

/// Returns the bridge to which containers are attached.
///
/// # Errors
/// Fails if the bridge is missing, or its name belongs to another kind of device.
pub async fn find(nl: &Netlink, name: &str) -> Result<Link, NetError> {
    let bridge = nl
        .find_link(name)
        .await?
        .ok_or_else(|| NetError::NoBridge(name.to_owned()))?;
    check_kind(&bridge).map(|()| bridge)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::net::UdpSocket;

    use super::*;
    use weave_net_testkit::{ip, ip_link, new_host, sysctl};

    const MAC: Mac = [0x7a, 0x9f, 0x31, 0xc2, 0x4d, 0x18];

    fn config(mtu: u32) -> BridgeConfig {
        BridgeConfig {
            name: "weave".to_owned(),
            mac: MAC,
            mtu,
            ipv6: None,
        }
    }

    #[tokio::test]
    #[ignore = "needs root"]
    async fn a_bridge_is_created_reused_and_repaired() {
        let nl = new_host().await;
        let created = ensure(&nl, &config(1376)).await.unwrap();
        ip(nl.ns(), "addr add 10.32.0.1/12 dev weave").await;
        ip(nl.ns(), "link add vethwepl1 mtu 900 type veth peer name x").await;
        ip(nl.ns(), "link set vethwepl1 master weave").await;
        ip(nl.ns(), "link set weave down address 02:00:00:00:00:01").await;

        let kept = ensure(&nl, &config(65535)).await.unwrap();
        assert_eq!(kept.index, created.index);

        let seen = ip_link(nl.ns(), "weave").await;
        assert_eq!(seen["address"], "7a:9f:31:c2:4d:18");
        assert_eq!(seen["mtu"], 65535, "not limited by a port");
        assert!(seen["flags"].as_array().unwrap().contains(&"UP".into()));
        assert_eq!(seen["linkinfo"]["info_data"]["stp_state"], 0);
        assert_eq!(seen["linkinfo"]["info_data"]["mcast_snooping"], 0);

        for (path, value) in [
            ("net/ipv4/neigh/weave/base_reachable_time_ms", "5000"),
            ("net/ipv4/neigh/weave/delay_first_probe_time", "2"),
            ("net/ipv4/neigh/weave/ucast_solicit", "1"),
            ("net/ipv6/conf/weave/accept_ra", "0"),
            ("net/ipv4/conf/weave/arp_ignore", "1"),
        ] {
            assert_eq!(sysctl(nl.ns(), path).await, value, "{path}");
        }

        let exposed = exposed(&nl, "weave").await.unwrap();
        assert_eq!(exposed, (MAC, vec!["10.32.0.1/12".parse().unwrap()]));
    }

    #[tokio::test]
    #[ignore = "needs root"]
    async fn a_device_of_another_kind_with_the_bridge_name_is_refused() {
        let nl = new_host().await;
        ip(nl.ns(), "link add weave type veth peer name x").await;

        let error = ensure(&nl, &config(1376)).await.unwrap_err().to_string();
        assert!(
            error.contains("\"weave\" exists and is of kind veth"),
            "{error}"
        );

        let ovs = Link {
            kind: Some("openvswitch".to_owned()),
            ..Link::default()
        };
        assert!(matches!(check_kind(&ovs), Err(NetError::OvsBridge)));
    }

    #[tokio::test]
    #[ignore = "needs root"]
    async fn overlay_ports_flood_only_through_the_main_one() {
        let nl = new_host().await;
        let bridge = ensure(&nl, &config(1376)).await.unwrap();

        for (name, port, flood) in [
            ("vxlan-6784", 6784, true),
            ("vxlan-7000", 7000, false),
            ("vxlan-6784", 6784, true),
        ] {
            let role = if flood {
                VxlanRole::Main
            } else {
                VxlanRole::Additional
            };
            let link = ensure_vxlan(&nl, name, port, &bridge, role).await.unwrap();
            assert_eq!((link.master, link.up), (Some(bridge.index), true));
            assert!(link.mtu >= MIN_PORT_MTU);
        }

        for (name, port, flood) in [("vxlan-6784", 6784, true), ("vxlan-7000", 7000, false)] {
            let seen = ip_link(nl.ns(), name).await;
            let info = &seen["linkinfo"]["info_data"];
            let slave = &seen["linkinfo"]["info_slave_data"];
            assert_eq!(info["external"], true);
            assert_eq!(info["port"], port);
            assert_eq!(info["learning"], false);
            assert_eq!(
                (&slave["learning"], &slave["isolated"]),
                (&true.into(), &true.into())
            );
            let ipv6 = format!("net/ipv6/conf/{name}/disable_ipv6");
            assert_eq!(sysctl(nl.ns(), &ipv6).await, "1");
            for flag in ["flood", "mcast_flood", "bcast_flood"] {
                assert_eq!(slave[flag], flood, "{name} {flag}");
            }
        }
    }

    #[tokio::test]
    #[ignore = "needs root"]
    async fn an_overlay_port_is_isolated_before_it_forwards() {
        let nl = new_host().await;
        let bridge = ensure(&nl, &config(1376)).await.unwrap();
        ip(nl.ns(), "link add tap0 up type veth peer name other").await;
        let mut changes = crate::watch::KernelWatcher::open(nl.ns()).await.unwrap();
        let flags = PortFlags {
            isolated: true,
            flood: false,
        };

        let tap = nl.link("tap0").await.unwrap();
        add_overlay_port(&nl, &tap, &bridge, flags).await.unwrap();

        loop {
            if let crate::watch::KernelChange::Link(link) = changes.next().await.unwrap()
                && link.up
                && let Some(port) = link.port
            {
                return assert!(port.isolated);
            }
        }
    }

    #[tokio::test]
    #[ignore = "needs root"]
    async fn a_udp_port_in_use_is_reported_and_no_device_remains() {
        let nl = new_host().await;
        let bridge = ensure(&nl, &config(1376)).await.unwrap();
        let _holder = nl
            .ns()
            .run(|| UdpSocket::bind("0.0.0.0:6784").unwrap())
            .await
            .unwrap();

        let error = ensure_vxlan(&nl, "vxlan-6784", 6784, &bridge, VxlanRole::Main)
            .await
            .unwrap_err();
        assert!(
            matches!(error, NetError::PortInUse { port: 6784, .. }),
            "{error:?}"
        );
        assert!(nl.find_link("vxlan-6784").await.unwrap().is_none());

        ip(nl.ns(), "link add other type vxlan external dstport 7000").await;
        ip(nl.ns(), "link set other up").await;
        let error = ensure_vxlan(&nl, "vxlan-7000", 7000, &bridge, VxlanRole::Main)
            .await
            .unwrap_err();
        assert!(
            error
                .to_string()
                .contains("UDP port 7000 is in use by another program"),
            "{error}"
        );
    }

    #[tokio::test]
    #[ignore = "needs root"]
    async fn an_overlay_port_with_other_settings_is_replaced() {
        let nl = new_host().await;
        let bridge = ensure(&nl, &config(1376)).await.unwrap();
        ip(nl.ns(), "link add vxlan-6784 type vxlan id 1 dstport 6784").await;

        let link = ensure_vxlan(&nl, "vxlan-6784", 6784, &bridge, VxlanRole::Main)
            .await
            .unwrap();

        assert_eq!(
            link.vxlan,
            Some(Vxlan {
                port: 6784,
                collects_metadata: true,
                accepts_zero_checksum: true,
                source_ports: SOURCE_PORTS,
            })
        );
    }

    #[tokio::test]
    #[ignore = "needs root"]
    async fn delete_all_keeps_the_devices_of_other_programs() {
        let nl = new_host().await;
        let bridge = ensure(&nl, &config(1376)).await.unwrap();
        ensure_vxlan(&nl, "vxlan-6784", 6784, &bridge, VxlanRole::Main)
            .await
            .unwrap();
        for command in [
            "link add docker0 type bridge",
            "link add vethwepl123 master weave type veth peer name g1",
            "link add vethwepl9 type veth peer name g2",
            "link add vethweother master docker0 type veth peer name g3",
            "link add vethwl1 master weave type veth peer name g4",
            "link add vxlan-1 type vxlan id 5 dstport 9999",
        ] {
            ip(nl.ns(), command).await;
        }

        let mut removed = delete_all(&nl, "weave").await.unwrap();
        removed.sort();
        assert_eq!(removed, ["vethwepl123", "vethwepl9", "vxlan-6784", "weave"]);
        for left in ["docker0", "vethweother", "vethwl1", "vxlan-1"] {
            assert!(nl.find_link(left).await.unwrap().is_some(), "{left}");
        }

        assert!(delete_all(&nl, "weave").await.unwrap().is_empty());
    }
}
