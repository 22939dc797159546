//! Network devices ("links") and their addresses, through netlink.
//!
//! A [`Link`] is a snapshot of one device. The methods that this module adds to [`Netlink`] read
//! and change devices and their addresses.

use std::collections::BTreeSet;
use std::net::IpAddr;

use netlink_packet_route::address::{AddressAttribute, AddressHeaderFlags, AddressMessage};
use netlink_packet_route::link::{
    BridgePortState, BridgeStpState, InfoBridge, InfoBridgePort, InfoData, InfoKind, InfoPortData,
    InfoVxlan, LinkAttribute, LinkFlags, LinkInfo, LinkMessage, LinkXdp, Prop, XdpAttached,
};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage as Message};
use rtnetlink::{AddressMessageBuilder, LinkUnspec};
use weave_types::address::{Cidr, IpNetwork, Ipv6Network, ipv4, ipv6};

use crate::{Mac, NetError, Netlink, underlay};

/// Settings of a VXLAN device.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Vxlan {
    /// UDP port.
    pub port: u16,
    /// Whether the tunnel key comes from each packet's metadata (`external` in ip-link(8)).
    pub collects_metadata: bool,
    /// Whether the device accepts IPv6 packets without a UDP checksum.
    pub accepts_zero_checksum: bool,
    /// Lowest and highest UDP source port, as `IFLA_VXLAN_PORT_RANGE` reports them.
    pub source_ports: (u16, u16),
}

/// State of a network device as reported by the kernel.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Link {
    /// Interface index.
    pub index: u32,
    /// Device name.
    pub name: String,
    /// Ethernet address; `None` for devices with another kind of address.
    pub mac: Option<Mac>,
    /// MTU in bytes, without the Ethernet header.
    pub mtu: u32,
    /// Whether the device refuses oversized (GSO) packets, so that the kernel splits them into
    /// MTU-sized segments first.
    pub refuses_gso: bool,
    /// Index of the bridge, bond or VRF that the device belongs to.
    pub master: Option<u32>,
    /// Device type, for example `bridge`, `veth` or `vxlan`; `None` for most hardware.
    pub kind: Option<String>,
    /// Whether the device is administratively up, as after `ip link set up`.
    pub up: bool,
    /// Whether the device has a carrier.
    pub running: bool,
    /// Index of the other end of a veth pair, or of the underlying device.
    pub peer: Option<u32>,
    /// ID of the network namespace that contains `peer`; `None` if both are in the same namespace.
    pub peer_nsid: Option<i32>,
    /// Bridge port state, if the device is a bridge port.
    pub port: Option<BridgePortInfo>,
    /// Free text that describes the device.
    pub alias: Option<String>,
    /// Alternative names of the device (Linux 5.5), oldest first.
    pub alternative_names: Vec<String>,
    /// Link group, which firewall rules can match; 0 by default.
    pub group: u32,
    /// VXLAN settings; `None` for other kinds of device.
    pub vxlan: Option<Vxlan>,
    /// Whether this is a bridge with the spanning tree protocol or multicast snooping enabled.
    /// Either can stop the bridge from flooding a frame to all ports.
    pub restricts_flooding: bool,
    /// Whether an XDP program is attached.
    pub xdp: bool,
}

/// Returns the bridges that connect only containers or virtual machines on this host. Docker's
/// bridge, whose name is `docker`, is included regardless of its ports.
pub fn container_bridges<'a>(links: &'a [Link], docker: &'a str) -> impl Iterator<Item = &'a Link> {
    links
        .iter()
        .filter(|link| link.is(&InfoKind::Bridge))
        .filter(move |bridge| bridge.name == docker || !has_external_port(bridge, links))
}

/// Returns whether a bridge has a port that may lead off this host, such as a physical device.
fn has_external_port(bridge: &Link, links: &[Link]) -> bool {
    const INTERNAL: [&str; 5] = ["veth", "netkit", "tun", "dummy", "ifb"];

    links
        .iter()
        .filter(|link| link.master == Some(bridge.index))
        .any(|port| {
            port.kind
                .as_deref()
                .is_none_or(|kind| !INTERNAL.contains(&kind))
        })
}

/// State and options of a bridge port.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BridgePortInfo {
    /// Whether frames may leave through the port on which they arrived.
    pub hairpin: bool,
    /// Whether the port forwards frames.
    pub forwarding: bool,
    /// Whether the bridge forwards no frames between this port and other isolated ports.
    pub isolated: bool,
    /// Whether the bridge learns addresses from frames that arrive on the port.
    pub learning: bool,
    /// Whether the bridge floods frames for unknown unicast addresses to the port.
    pub floods_unicast: bool,
    /// Whether the bridge floods multicast frames to the port.
    pub floods_multicast: bool,
    /// Whether the bridge floods broadcast frames to the port.
    pub floods_broadcast: bool,
}

impl Link {
    /// Parses the kernel's netlink description of a device.
    #[must_use]
    pub fn from_message(message: &LinkMessage) -> Self {
        let mut link = Self {
            index: message.header.index,
            up: message.header.flags.contains(LinkFlags::Up),
            running: message.header.flags.contains(LinkFlags::LowerUp),
            ..Self::default()
        };

        for attribute in &message.attributes {
            match attribute {
                LinkAttribute::IfName(name) => link.name.clone_from(name),
                LinkAttribute::Address(mac) => link.mac = Mac::try_from(mac.as_slice()).ok(),
                LinkAttribute::Mtu(mtu) => link.mtu = *mtu,
                LinkAttribute::GsoMaxSegs(segments) => link.refuses_gso = *segments == 1,
                LinkAttribute::Controller(master) => link.master = Some(*master),
                LinkAttribute::Link(peer) => link.peer = Some(*peer),
                LinkAttribute::Group(group) => link.group = *group,
                LinkAttribute::PropList(properties) => {
                    link.alternative_names = alternative_names(properties);
                }
                LinkAttribute::IfAlias(alias) => link.alias = Some(alias.clone()),
                LinkAttribute::LinkNetNsId(nsid) => link.peer_nsid = Some(*nsid),
                LinkAttribute::Xdp(xdp) => {
                    link.xdp = xdp.iter().any(
                        |item| matches!(item, LinkXdp::Attached(how) if *how != XdpAttached::None),
                    );
                }
                LinkAttribute::LinkInfo(infos) => {
                    for info in infos.iter() {
                        link.read_info(info);
                    }
                }
                _ => {}
            }
        }

        link
    }

    /// Copies one item of `IFLA_LINKINFO`, the attribute with type-specific settings, into `self`.
    fn read_info(&mut self, info: &LinkInfo) {
        match info {
            LinkInfo::Kind(kind) => self.kind = Some(kind.to_string()),
            LinkInfo::PortData(InfoPortData::BridgePort(data)) => {
                let mut port = BridgePortInfo::default();
                for item in data {
                    match item {
                        InfoBridgePort::HairpinMode(on) => port.hairpin = *on,
                        InfoBridgePort::State(state) => {
                            port.forwarding = *state == BridgePortState::Forwarding;
                        }
                        InfoBridgePort::Isolated(on) => port.isolated = *on,
                        InfoBridgePort::Learning(on) => port.learning = *on,
                        InfoBridgePort::UnicastFlood(on) => port.floods_unicast = *on,
                        InfoBridgePort::MulticastFlood(on) => port.floods_multicast = *on,
                        InfoBridgePort::BroadcastFlood(on) => port.floods_broadcast = *on,
                        _ => {}
                    }
                }
                self.port = Some(port);
            }
            LinkInfo::Data(InfoData::Bridge(data)) => {
                self.restricts_flooding = data.iter().any(|item| match item {
                    InfoBridge::StpState(state) => *state != BridgeStpState::Disabled,
                    InfoBridge::MulticastSnooping(on) => *on,
                    _ => false,
                });
            }
            LinkInfo::Data(InfoData::Vxlan(data)) => {
                let mut vxlan = Vxlan::default();
                for item in data {
                    match item {
                        InfoVxlan::Port(port) => vxlan.port = *port,
                        InfoVxlan::CollectMetadata(on) => vxlan.collects_metadata = *on,
                        InfoVxlan::UdpZeroCsumRx(on) => vxlan.accepts_zero_checksum = *on,
                        InfoVxlan::PortRange(range) => vxlan.source_ports = (range.low, range.high),
                        _ => {}
                    }
                }
                self.vxlan = Some(vxlan);
            }
            _ => {}
        }
    }

    /// Returns whether the device is one end of a veth or netkit pair.
    #[must_use]
    pub fn is_pair(&self) -> bool {
        self.is(&InfoKind::Veth) || self.is(&InfoKind::Netkit)
    }

    /// Returns whether the device is of this type.
    #[must_use]
    pub fn is(&self, kind: &InfoKind) -> bool {
        self.kind.as_deref() == Some(kind.to_string().as_str())
    }
}

fn alternative_names(properties: &[Prop]) -> Vec<String> {
    properties
        .iter()
        .filter_map(|property| match property {
            Prop::AltIfName(name) => Some(name.clone()),
            _ => None,
        })
        .collect()
}

/// Checks that a device name is valid for the kernel, and safe to use in a path under `/proc/sys`.
///
/// # Errors
/// [`NetError::BadName`] unless the name has 1 to 15 visible ASCII characters other than `/` and
/// `:`, and is neither `.` nor `..`.
pub fn check_name(name: &str) -> Result<(), NetError> {
    let has_valid_bytes = name
        .bytes()
        .all(|b| b.is_ascii_graphic() && b != b'/' && b != b':');
    if !(1..=15).contains(&name.len()) || !has_valid_bytes || name == "." || name == ".." {
        return Err(NetError::BadName(name.to_owned()));
    }
    Ok(())
}

impl Netlink {
    /// Returns the device with this name, or [`NetError::NoDevice`].
    ///
    /// # Errors
    /// If the device is missing, the name is invalid, or the netlink request fails.
    pub async fn link(&self, name: &str) -> Result<Link, NetError> {
        self.find_link(name)
            .await?
            .ok_or_else(|| NetError::NoDevice(name.to_owned()))
    }

    /// Returns the device with this name, if it exists.
    ///
    /// # Errors
    /// If the name is invalid, or the netlink request fails.
    pub async fn find_link(&self, name: &str) -> Result<Option<Link>, NetError> {
        check_name(name)?;
        let mut message = LinkMessage::default();
        message
            .attributes
            .push(LinkAttribute::IfName(name.to_owned()));
        self.get_link(&format!("look up {name}"), message).await
    }

    /// Returns the device with this index, if it exists.
    ///
    /// # Errors
    /// If the netlink request fails.
    pub async fn link_by_index(&self, index: u32) -> Result<Option<Link>, NetError> {
        let mut message = LinkMessage::default();
        message.header.index = index;
        self.get_link(&format!("look up device {index}"), message)
            .await
    }

    /// Returns the device with this index in the namespace `nsid`, if it exists.
    ///
    /// # Errors
    /// If the netlink request fails.
    pub async fn link_in(&self, nsid: i32, index: u32) -> Result<Option<Link>, NetError> {
        let mut message = LinkMessage::default();
        message.header.index = index;
        message.attributes.push(LinkAttribute::IfNetNsId(nsid));
        self.get_link(&format!("look up device {index} of a container"), message)
            .await
    }

    async fn get_link(&self, action: &str, message: LinkMessage) -> Result<Option<Link>, NetError> {
        match self.get(action, Message::GetLink(message)).await {
            Ok(answers) => Ok(links(answers).next()),
            // `ENODEV` means that the device is gone, and `EINVAL` that its whole namespace is.
            Err(e) if matches!(e.errno(), Some(libc::ENODEV | libc::EINVAL)) => Ok(None),
            Err(e) => Err(e),
        }
    }

    /// Returns all devices.
    ///
    /// # Errors
    /// If the devices cannot be listed.
    pub async fn links(&self) -> Result<Vec<Link>, NetError> {
        self.links_where(|_| true).await
    }

    /// Returns the devices for which `is_selected` returns true.
    ///
    /// # Errors
    /// If the devices cannot be listed.
    pub async fn links_where(
        &self,
        is_selected: impl Fn(&Link) -> bool,
    ) -> Result<Vec<Link>, NetError> {
        match &self.link_table {
            Some(table) => table.lock().await.list(self, is_selected).await,
            None => Ok(self
                .dump_links()
                .await?
                .into_iter()
                .filter(is_selected)
                .collect()),
        }
    }

    /// Marks the selected devices as stale in the cache, so that the next [`Self::links`] reads
    /// them from the kernel again. Call this after changing [`Link::xdp`] or [`Link::refuses_gso`],
    /// because the kernel sends no notification for those.
    pub async fn invalidate_links(&self, is_selected: impl Fn(&Link) -> bool) {
        if let Some(table) = &self.link_table {
            table.lock().await.invalidate(is_selected);
        }
    }

    /// Marks a device as stale after a change, which the kernel may not announce.
    async fn invalidate_link(&self, index: u32) {
        if let Some(table) = &self.link_table {
            table.lock().await.invalidate_index(index);
        }
    }

    /// Reads all devices from the kernel, bypassing the cache.
    pub(crate) async fn dump_links(&self) -> Result<Vec<Link>, NetError> {
        let request = Message::GetLink(LinkMessage::default());
        Ok(links(self.dump("list network devices", request).await?).collect())
    }

    /// Returns all devices in the namespace `nsid`, or an empty list if the namespace no longer
    /// exists.
    ///
    /// # Errors
    /// If the devices cannot be listed.
    pub async fn links_in(&self, nsid: i32) -> Result<Vec<Link>, NetError> {
        let mut message = LinkMessage::default();
        message.attributes.push(LinkAttribute::IfNetNsId(nsid));

        match self
            .dump("list the devices of a container", Message::GetLink(message))
            .await
        {
            Err(error) if error.errno() == Some(libc::EINVAL) => Ok(Vec::new()),
            answers => Ok(links(answers?).collect()),
        }
    }

    /// Returns the ports of the bridge with this index.
    ///
    /// # Errors
    /// If the devices cannot be listed.
    pub async fn ports(&self, bridge: u32) -> Result<Vec<Link>, NetError> {
        self.links_where(|link| link.master == Some(bridge)).await
    }

    /// Returns the devices whose peer, such as the other end of a veth pair, is in the namespace
    /// `ns`.
    ///
    /// # Errors
    /// If the devices cannot be listed, or the ID of the namespace cannot be looked up.
    pub async fn links_into(&self, ns: &crate::Netns) -> Result<Vec<Link>, NetError> {
        let mut nsid = self.nsid_of(ns).await?;
        if nsid.is_none() {
            // The kernel assigns an ID to a peer's namespace only when the device is read.
            self.dump_links().await?;
            nsid = self.nsid_of(ns).await?;
        }
        let Some(nsid) = nsid else {
            return Ok(Vec::new());
        };

        // Start from the container, which has far fewer devices than its host.
        let inside = self.links_in(nsid).await?;
        let peers: BTreeSet<u32> = inside.iter().filter_map(|link| link.peer).collect();

        let mut ends = Vec::new();
        for index in peers {
            let end = self.link_by_index(index).await?;
            ends.extend(end.filter(|end| end.peer_nsid == Some(nsid)));
        }
        Ok(ends)
    }

    /// Returns the IPv4 addresses of a device, oldest first.
    ///
    /// # Errors
    /// If the addresses cannot be listed.
    pub async fn addresses(&self, index: u32) -> Result<Vec<Cidr>, NetError> {
        let found = self.addresses_of(AddressFamily::Inet, None, index).await?;
        Ok(ipv4(&found).collect())
    }

    /// Returns the IPv6 addresses of a device, oldest first, except link-local addresses. The
    /// device is in the namespace `nsid`, or in this connection's namespace if `nsid` is `None`.
    ///
    /// # Errors
    /// If the addresses cannot be listed.
    pub async fn ipv6_addresses_in(
        &self,
        nsid: Option<i32>,
        index: u32,
    ) -> Result<Vec<Ipv6Network>, NetError> {
        let found = self.addresses_of(AddressFamily::Inet6, nsid, index).await?;
        // The kernel lists the newest IPv6 address first, so reverse the order.
        let mut found: Vec<Ipv6Network> = ipv6(&found).collect();
        found.reverse();
        found.retain(|address| !address.ip().is_unicast_link_local());
        Ok(found)
    }

    /// Returns the link-local IPv6 addresses of a device.
    ///
    /// # Errors
    /// If the addresses cannot be listed.
    pub async fn link_local_addresses(&self, index: u32) -> Result<Vec<Ipv6Network>, NetError> {
        let found = self.addresses_of(AddressFamily::Inet6, None, index).await?;
        Ok(ipv6(&found)
            .filter(|address| address.ip().is_unicast_link_local())
            .collect())
    }

    /// Returns the IPv4 and then the IPv6 addresses of a device, except link-local IPv6 addresses.
    /// The device is in the namespace `nsid`, or in this connection's namespace if `nsid` is
    /// `None`.
    ///
    /// # Errors
    /// If the addresses cannot be listed.
    pub async fn all_addresses_in(
        &self,
        nsid: Option<i32>,
        index: u32,
    ) -> Result<Vec<IpNetwork>, NetError> {
        let mut all = self.addresses_of(AddressFamily::Inet, nsid, index).await?;
        let ipv6 = self.ipv6_addresses_in(nsid, index).await?;
        all.extend(ipv6.into_iter().map(IpNetwork::V6));
        Ok(all)
    }

    async fn addresses_of(
        &self,
        family: AddressFamily,
        nsid: Option<i32>,
        index: u32,
    ) -> Result<Vec<IpNetwork>, NetError> {
        let mut message = AddressMessage::default();
        message.header.family = family;
        message.header.index = index;
        message
            .attributes
            .extend(nsid.map(AddressAttribute::TargetNetNsId));

        let answers = match self
            .dump("list addresses", Message::GetAddress(message))
            .await
        {
            // The device was deleted in the meantime.
            Err(e) if e.errno() == Some(libc::ENODEV) => return Ok(Vec::new()),
            // Its whole namespace was.
            Err(e) if nsid.is_some() && e.errno() == Some(libc::EINVAL) => return Ok(Vec::new()),
            answers => answers?,
        };

        let found = answers.into_iter().filter_map(|answer| match answer {
            Message::NewAddress(found) if found.header.index == index => address_of(&found),
            _ => None,
        });
        Ok(found.collect())
    }

    /// Adds an address to a device. Idempotent.
    ///
    /// # Errors
    /// If the device is gone, or the kernel rejects the address.
    pub async fn add_address(&self, link: &Link, address: IpNetwork) -> Result<(), NetError> {
        let action = format!("add {address} to {}", link.name);
        // The kernel would accept a group's address, from which no packet can come.
        if address.ip().is_multicast() {
            return Err(NetError::kernel(
                action,
                std::io::Error::from_raw_os_error(libc::EINVAL),
            ));
        }

        let message = Message::NewAddress(address_message(link, address));
        self.create(&action, message).await
    }

    /// Removes an address from a device. Idempotent.
    ///
    /// # Errors
    /// If the device is gone, or the kernel rejects the request.
    pub async fn remove_address(&self, link: &Link, address: IpNetwork) -> Result<(), NetError> {
        let action = format!("remove {address} from {}", link.name);
        let message = Message::DelAddress(address_message(link, address));
        ignore_errno(self.change(&action, message).await, libc::EADDRNOTAVAIL)
    }

    /// Brings a device up.
    ///
    /// # Errors
    /// If the device is gone, or the kernel rejects the request.
    pub async fn set_up(&self, link: &Link) -> Result<(), NetError> {
        let message = LinkUnspec::new_with_ifindex(link.index).up().build();
        self.change_link(&format!("set {} up", link.name), message)
            .await
    }

    /// Takes a device down. A missing device is not an error.
    ///
    /// # Errors
    /// If the kernel rejects the request.
    pub async fn set_down(&self, link: &Link) -> Result<(), NetError> {
        let message = LinkUnspec::new_with_ifindex(link.index).down().build();
        let changed = self
            .change_link(&format!("set {} down", link.name), message)
            .await;
        ignore_errno(changed, libc::ENODEV)
    }

    /// Sets the MTU of a device, in bytes.
    ///
    /// # Errors
    /// If the device is gone, or does not support this MTU.
    pub async fn set_mtu(&self, link: &Link, mtu: u32) -> Result<(), NetError> {
        let action = format!("set the MTU of {} to {mtu}", link.name);
        self.set(&action, link.index, LinkAttribute::Mtu(mtu)).await
    }

    /// Sets the Ethernet address of a device.
    ///
    /// # Errors
    /// If the device is gone, or the kernel rejects the address.
    pub async fn set_mac(&self, link: &Link, mac: Mac) -> Result<(), NetError> {
        let action = format!(
            "set the address of {} to {}",
            link.name,
            crate::mac_text(mac)
        );
        let address = LinkAttribute::Address(mac.to_vec());
        self.set(&action, link.index, address).await
    }

    /// Deletes a device. Idempotent.
    ///
    /// # Errors
    /// If the kernel rejects the request. A missing device is not an error.
    pub async fn delete(&self, link: &Link) -> Result<(), NetError> {
        let message = LinkUnspec::new_with_ifindex(link.index).build();
        let action = format!("delete {}", link.name);
        let deleted = self.change(&action, Message::DelLink(message)).await;
        ignore_errno(deleted, libc::ENODEV)
    }

    /// Applies the settings in `message` to an existing device.
    ///
    /// # Errors
    /// If the device is gone, or the kernel rejects a setting. The message reads "cannot `action`:
    /// …".
    pub async fn change_link(&self, action: &str, message: LinkMessage) -> Result<(), NetError> {
        let index = message.header.index;

        let changed = self.change(action, Message::NewLink(message)).await;
        self.invalidate_link(index).await;
        changed
    }

    /// Sets one attribute of a device.
    ///
    /// # Errors
    /// If the device is gone, or the kernel rejects the value. The message reads "cannot `action`:
    /// …".
    pub async fn set(
        &self,
        action: &str,
        index: u32,
        value: LinkAttribute,
    ) -> Result<(), NetError> {
        let link = LinkUnspec::new_with_ifindex(index).append_attribute(value);
        self.change_link(action, link.build()).await
    }

    /// Sets whether the kernel must split oversized (GSO) packets before it hands them to the
    /// device. See [`Link::refuses_gso`].
    ///
    /// # Errors
    /// If the device is gone, or the kernel refuses the change.
    pub async fn refuse_gso(&self, link: &Link, refuses: bool) -> Result<(), NetError> {
        let limit = LinkAttribute::GsoMaxSegs(if refuses { 1 } else { u16::MAX.into() });
        let action = format!("set the size of GSO packets on {}", link.name);
        self.set(&action, link.index, limit).await?;
        self.invalidate_links(|other| other.index == link.index)
            .await;
        Ok(())
    }

    /// Sets the alias of a device, which is a free-form description.
    ///
    /// # Errors
    /// If the device is gone, or the alias is too long.
    pub async fn set_alias(&self, action: &str, index: u32, alias: String) -> Result<(), NetError> {
        self.set(action, index, LinkAttribute::IfAlias(alias)).await
    }

    /// Adds alternative names to a device.
    ///
    /// # Errors
    /// If the device is gone, or a name is invalid or already in use.
    pub async fn add_names(
        &self,
        action: &str,
        index: u32,
        names: Vec<String>,
    ) -> Result<(), NetError> {
        if names.is_empty() {
            return Ok(());
        }

        let names = names.into_iter().map(Prop::AltIfName).collect();
        let link =
            LinkUnspec::new_with_ifindex(index).append_attribute(LinkAttribute::PropList(names));
        let added = self.add(action, Message::NewLinkProp(link.build())).await;
        self.invalidate_link(index).await;
        added
    }

    /// Removes alternative names from a device.
    ///
    /// # Errors
    /// If the device is gone, or does not have one of the names.
    pub async fn remove_names(
        &self,
        action: &str,
        index: u32,
        names: Vec<String>,
    ) -> Result<(), NetError> {
        if names.is_empty() {
            return Ok(());
        }

        let names = names.into_iter().map(Prop::AltIfName).collect();
        let link =
            LinkUnspec::new_with_ifindex(index).append_attribute(LinkAttribute::PropList(names));
        let removed = self
            .change(action, Message::DelLinkProp(link.build()))
            .await;
        self.invalidate_link(index).await;
        removed
    }

    /// Creates the device that `message` describes.
    ///
    /// # Errors
    /// If the name is already in use, or the kernel rejects the device's type or settings.
    pub async fn create_link(&self, action: &str, message: LinkMessage) -> Result<(), NetError> {
        self.add(action, Message::NewLink(message)).await
    }
}

/// Treats the kernel error `errno` as success.
///
/// # Errors
/// Returns any other error in `result` unchanged.
pub fn ignore_errno<T>(result: Result<T, NetError>, errno: i32) -> Result<(), NetError> {
    match result {
        Err(e) if e.errno() != Some(errno) => Err(e),
        _ => Ok(()),
    }
}

fn links(answers: Vec<Message>) -> impl Iterator<Item = Link> {
    answers.into_iter().filter_map(|answer| match answer {
        Message::NewLink(message) => Some(Link::from_message(&message)),
        _ => None,
    })
}

/// Builds the netlink message that adds or removes an address. Duplicate address detection is
/// turned off for IPv6, so the address is usable immediately. This is safe because weave's
/// allocator never gives the same address to two containers.
pub(crate) fn address_message(link: &Link, address: IpNetwork) -> AddressMessage {
    let mut message = AddressMessageBuilder::<IpAddr>::new()
        .ifindex(link.index)
        .address(address.ip(), address.prefix())
        .build();
    if address.is_ipv6() {
        message.header.flags = AddressHeaderFlags::NoDad;
    }
    message
}

fn address_of(message: &AddressMessage) -> Option<IpNetwork> {
    IpNetwork::new(underlay::address(message)?, message.header.prefix_len).ok()
}

#[cfg(test)]
#[allow(clippy::unwrap_used, clippy::disallowed_methods)]
mod tests {
    use super::*;
    use crate::testing::{ip, ip_link, new_host};

    #[tokio::test]
    #[ignore = "needs root"]
    async fn devices_are_read_and_changed() {
        let nl = new_host().await;
        ip(nl.ns(), "link add br0 type bridge").await;
        ip(
            nl.ns(),
            "link add a0 master br0 address 02:00:00:00:00:0a mtu 1400 type veth peer name b0",
        )
        .await;

        let br = nl.link("br0").await.unwrap();
        let a = nl.link("a0").await.unwrap();
        let b = nl.link("b0").await.unwrap();

        assert_eq!((a.mac, a.mtu), (Some([2, 0, 0, 0, 0, 10]), 1400));
        assert_eq!((a.master, a.peer), (Some(br.index), Some(b.index)));
        assert!(a.is(&InfoKind::Veth) && br.is(&InfoKind::Bridge) && !a.up);
        assert_eq!(nl.ports(br.index).await.unwrap(), std::slice::from_ref(&a));

        let all = nl.links().await.unwrap();
        assert!(
            all.contains(&br) && all.contains(&a) && all.contains(&b),
            "{all:?}"
        );
        assert_eq!(nl.link_by_index(a.index).await.unwrap().unwrap().name, "a0");

        nl.set_mtu(&b, 1234).await.unwrap();
        nl.set_mac(&b, [2, 0, 0, 0, 0, 11]).await.unwrap();
        nl.set_up(&b).await.unwrap();

        let seen = ip_link(nl.ns(), "b0").await;
        assert_eq!(seen["mtu"], 1234);
        assert_eq!(seen["address"], "02:00:00:00:00:0b");
        assert!(seen["flags"].as_array().unwrap().contains(&"UP".into()));

        nl.delete(&b).await.unwrap();
        nl.delete(&b).await.unwrap();

        assert!(
            nl.find_link("a0").await.unwrap().is_none(),
            "both ends of a pair are deleted"
        );
        let error = nl.link("a0").await.unwrap_err().to_string();
        assert_eq!(error, "network device \"a0\" not found");
    }

    #[tokio::test]
    #[ignore = "needs root"]
    async fn addresses_are_added_and_removed() {
        let nl = new_host().await;
        let lo = nl.link("lo").await.unwrap();
        let [first, second] =
            ["10.2.1.1/24", "10.2.2.1/24"].map(|text| text.parse::<Cidr>().unwrap());

        for address in [first, second, first] {
            nl.add_address(&lo, address.into()).await.unwrap();
        }

        assert_eq!(nl.addresses(lo.index).await.unwrap(), [first, second]);
        assert!(ip(nl.ns(), "addr show lo").await.contains("10.2.2.1/24"));

        nl.remove_address(&lo, first.into()).await.unwrap();
        nl.remove_address(&lo, first.into()).await.unwrap();
        assert_eq!(nl.addresses(lo.index).await.unwrap(), [second]);
    }

    #[test]
    fn device_names() {
        for good in ["weave", "eth0.100", "a", "123456789012345"] {
            assert!(check_name(good).is_ok(), "{good}");
        }
        for bad in ["", ".", "..", "a/b", "a b", "a:1", "1234567890123456", "ä"] {
            assert!(check_name(bad).is_err(), "{bad}");
        }
    }

    fn link(index: u32, name: &str, kind: Option<&str>, master: Option<u32>) -> Link {
        Link {
            index,
            name: name.to_owned(),
            kind: kind.map(str::to_owned),
            master,
            ..Link::default()
        }
    }

    #[test]
    fn bridges_with_external_ports_are_excluded() {
        let links = [
            link(1, "eth0", None, Some(2)),
            link(2, "br0", Some("bridge"), None),
            link(3, "vnet0", Some("tun"), Some(2)),
            link(4, "docker0", Some("bridge"), None),
            link(5, "br-0123456789ab", Some("bridge"), None),
            link(6, "veth1", Some("veth"), Some(5)),
            link(7, "eth0.7", Some("vlan"), Some(8)),
            link(8, "lan", Some("bridge"), None),
        ];

        let found: Vec<u32> = container_bridges(&links, "docker0")
            .map(|bridge| bridge.index)
            .collect();
        assert_eq!(found, [4, 5]);
    }
}
