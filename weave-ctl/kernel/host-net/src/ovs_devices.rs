//! Network devices of weave's Open vSwitch datapath (docs/reference/ovs.md). The datapath's device
//! is a port of the bridge; the VXLAN devices and the TAP device of sleeve are ports of the
//! datapath.

use std::io;

use weave_netlink::link::Link;
use weave_netlink::openvswitch::OvsClient;
use weave_netlink::{NetError, Netlink};

use crate::bridge::{self, MIN_PORT_MTU, PortFlags};
use crate::bridge_check::{self, MISSING, first_fault};

/// Name of the datapath and of its network device.
pub const DATAPATH: &str = "weave-ovs";
/// The link kind that the kernel reports for a datapath's device.
const KIND: &str = "openvswitch";
/// Alias by which the datapath's VXLAN devices are recognised, even after another program has
/// deleted the datapath.
const ALIAS: &str = "port of weave-ovs";
/// Bridge port options of the datapath's device.
const FLAGS: PortFlags = PortFlags {
    isolated: true,
    flood: true,
};

/// Runs `work` on the datapath `name`, for example to create or delete it. Returns false if the
/// kernel has no Open vSwitch.
///
/// # Errors
/// Fails if the namespace cannot be entered, Open vSwitch cannot be reached, or `work` fails.
pub async fn change(
    nl: &Netlink,
    name: &'static str,
    work: fn(&mut OvsClient) -> io::Result<()>,
) -> Result<bool, NetError> {
    nl.ns()
        .run(move || match OvsClient::open(name) {
            Err(error) if error.kind() == io::ErrorKind::Unsupported => Ok(false),
            client => work(&mut client?).map(|()| true),
        })
        .await?
        .map_err(|e| NetError::kernel(format!("change the Open vSwitch datapath {name}"), e))
}

/// Returns whether `link` is the network device of weave's datapath.
#[must_use]
pub(crate) fn is_datapath(link: &Link) -> bool {
    link.name == DATAPATH && link.kind.as_deref() == Some(KIND)
}

/// Returns the UDP port of a device if it is one of the datapath's VXLAN devices.
#[must_use]
pub fn vxlan_port(link: &Link) -> Option<u16> {
    let port = link.vxlan?.port;
    (link.alias.as_deref() == Some(ALIAS)).then_some(port)
}

/// Creates the datapath if it is missing, and makes it a port of the bridge.
async fn ensure(nl: &Netlink, bridge: &Link) -> Result<Link, NetError> {
    change(nl, DATAPATH, OvsClient::create).await?;
    let link = nl.link(DATAPATH).await?;
    if !is_datapath(&link) {
        return Err(NetError::wrong_kind(&link, KIND));
    }

    bridge::add_overlay_port(nl, &link, bridge, FLAGS).await
}

/// Creates the datapath and the VXLAN device `name` for a UDP port, if they are missing. The device
/// is then ready for [`OvsClient::set_port`].
///
/// # Errors
/// [`NetError::PortInUse`] if the UDP port is taken. Also fails if the kernel refuses to create or
/// configure a device.
pub async fn ensure_vxlan(
    nl: &Netlink,
    name: &str,
    port: u16,
    bridge: &Link,
) -> Result<Link, NetError> {
    let datapath = ensure(nl, bridge).await?;
    let link = bridge::ensure_vxlan_for(nl, name, port, &datapath, None).await?;

    nl.set_alias(
        &format!("set the alias of {name}"),
        link.index,
        ALIAS.to_owned(),
    )
    .await?;

    Ok(link)
}

/// Prepares a device for [`OvsClient::set_port`]. If another program has added the device to a
/// bridge, it is removed from that bridge first.
///
/// # Errors
/// If the device is gone, or the kernel refuses the change.
pub async fn prepare_port(nl: &Netlink, link: &Link) -> Result<(), NetError> {
    if link.port.is_some() {
        bridge::remove_port(nl, link).await?;
    }

    bridge::set_max_mtu(nl, link).await?;
    bridge::bring_up(nl, link).await.map(drop)
}

/// Returns the first fault of a port of the datapath, or of the datapath itself. `links` must list
/// all devices of the host.
#[must_use]
pub fn port_fault(found: Option<&Link>, bridge: &Link, links: &[Link]) -> Option<&'static str> {
    let Some(found) = found else {
        return Some(MISSING);
    };

    let datapath = links.iter().find(|link| is_datapath(link));
    let is_cut_off = bridge_check::port_fault(datapath, bridge, Some(FLAGS)).is_some();

    first_fault(&[
        (
            datapath.is_none_or(|datapath| found.master != Some(datapath.index)),
            "was not in the Open vSwitch datapath",
        ),
        (
            is_cut_off,
            "was in a datapath that was cut off from the bridge",
        ),
        (!found.up, "was down"),
        (found.mtu < MIN_PORT_MTU, "had the wrong MTU"),
    ])
}

/// Removes the datapath with its flows and VXLAN devices, if they exist. Does not load the kernel's
/// module.
///
/// # Errors
/// If the devices cannot be listed, or one cannot be deleted.
pub async fn remove(nl: &Netlink) -> Result<(), NetError> {
    for link in nl.links().await? {
        if is_datapath(&link) {
            change(nl, DATAPATH, OvsClient::delete).await?;
        } else if vxlan_port(&link).is_some() {
            nl.delete(&link).await?;
        }
    }

    Ok(())
}
