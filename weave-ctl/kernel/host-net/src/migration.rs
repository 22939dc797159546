//! Migration of the host between Weave Net 2 and weave, in both directions (wire.md 9.1, 9.2):
//! removes the devices that only one of them uses and creates those that the other expects. The
//! bridge and the attached containers are kept.

use std::time::Duration;

use netlink_packet_route::link::InfoKind;
use rtnetlink::{LinkBridge, LinkMessageBuilder, LinkVeth};
use weave_netlink::link::Link;
use weave_netlink::openvswitch::OvsClient;
use weave_netlink::{NetError, Netlink, driver};

use crate::bridge::{MIN_PORT_MTU, WEAVE_NET_DATAPATH, is_port, set_max_mtu};
use crate::{bridge, ovs_devices};

/// Name of the bridge end of the veth pair through which Weave Net receives frames. While Weave Net
/// is stopped, frames for addresses that the bridge has learnt on this port are lost.
pub const CAPTURE: &str = "vethwe-bridge";
/// Name of the other end of the `CAPTURE` pair when Weave Net captures the frames with pcap.
const PCAP_END: &str = "vethwe-pcap";
/// Name of the other end of the `CAPTURE` pair when it is a port of Weave Net's datapath.
const DATAPATH_PORT: &str = "vethwe-datapath";
/// Maximum time to wait until the UDP port of a deleted datapath is free.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
/// Interval between checks for the deleted device.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Adapts the bridge to weave, after [`remove_datapath`]. Returns whether it has removed the
/// [`CAPTURE`] port.
///
/// This also raises the MTU of container ports, and clears the forwarding table of the bridge. The
/// entries of that table may be outdated; without them the bridge floods frames until it has learnt
/// the addresses again.
///
/// # Errors
/// If the kernel refuses to list, delete or change a device.
pub async fn take_over_bridge(nl: &Netlink, bridge: &Link) -> Result<bool, NetError> {
    let mut has_removed_capture = false;
    if let Some(capture) = nl.find_link(CAPTURE).await?
        && capture.is(&InfoKind::Veth)
        && capture.master.is_none_or(|master| master == bridge.index)
    {
        nl.delete(&capture).await?;
        has_removed_capture = true;
    }

    // Weave Net limited container ports to the MTU of the overlay. Raise them to the maximum.
    let ports = nl.ports(bridge.index).await?.into_iter();
    for port in ports.filter(|port| is_port(&port.name) && port.mtu < MIN_PORT_MTU) {
        set_max_mtu(nl, &port).await?;
    }
    // Restore the bridge's MTU: unless it was set explicitly, it has just risen with the ports'.
    nl.set_mtu(&nl.link(&bridge.name).await?, bridge.mtu)
        .await?;

    let flush = LinkMessageBuilder::<LinkBridge>::new_with_info_kind(InfoKind::Bridge)
        .ifindex(bridge.index)
        .fdb_flush()
        .build();
    let action = format!("clear the forwarding table of {}", bridge.name);
    nl.change_link(&action, flush).await?;
    Ok(has_removed_capture)
}

/// Removes Weave Net's datapath unless it has ports of other programs. Returns whether it was
/// removed.
///
/// # Errors
/// Fails if the kernel refuses to list or delete the datapath.
pub async fn remove_datapath(nl: &Netlink) -> Result<bool, NetError> {
    let Some(datapath) = nl.find_link(WEAVE_NET_DATAPATH).await? else {
        return Ok(false);
    };
    let ports = nl.ports(datapath.index).await?;
    let has_only_own_ports = ports
        .iter()
        .all(|port| port.name == DATAPATH_PORT || port.vxlan.is_some());
    if datapath.is(&InfoKind::Bridge) || !has_only_own_ports {
        return Ok(false);
    }

    ovs_devices::change(nl, WEAVE_NET_DATAPATH, OvsClient::delete).await?;

    // The kernel deletes the datapath's VXLAN device asynchronously. Wait until it is gone,
    // because its UDP port stays in use until then.
    let until = tokio::time::Instant::now() + CLOSE_TIMEOUT;
    for port in ports.iter().filter(|port| port.vxlan.is_some()) {
        while nl.link_by_index(port.index).await?.is_some() && tokio::time::Instant::now() < until {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    Ok(true)
}

/// Clears the addresses recorded on a port, for use after Weave Net 2 has changed the container's
/// addresses. weave then treats the port as one that Weave Net created.
///
/// # Errors
/// If the device is gone, or the kernel refuses the change.
pub async fn disown(nl: &Netlink, port: &Link) -> Result<(), NetError> {
    nl.set_alias(
        "forget the addresses of a container",
        port.index,
        String::new(),
    )
    .await
}

/// Returns the addresses that Weave Net 2 has left on the bridge, or an empty list if the bridge
/// doesn't exist.
///
/// # Errors
/// If the name is invalid, or the bridge or its addresses cannot be read.
pub async fn bridge_addresses(
    nl: &Netlink,
    bridge: &str,
) -> Result<Vec<weave_types::address::IpNetwork>, NetError> {
    match nl.find_link(bridge).await? {
        Some(bridge) => nl.all_addresses_in(None, bridge.index).await,
        None => Ok(Vec::new()),
    }
}

/// Overlay mode in which Weave Net 2 will start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WeaveNetMode {
    /// Fast datapath with Open vSwitch, the default.
    FastDatapath,
    /// Only sleeve: `WEAVE_NO_FASTDP` is set, or the kernel has no Open vSwitch.
    SleeveOnly,
}

/// Prepares the host for the launch of Weave Net 2. Removes the VXLAN devices of weave, which use
/// the UDP port of Weave Net, and creates the datapath from which Weave Net derives the type of the
/// existing bridge. With `no_fastdp`, or without Open vSwitch, it instead creates the veth pair on
/// which Weave Net captures frames.
///
/// # Errors
/// If the bridge is missing, or the kernel refuses to delete, create or configure a device.
pub async fn to_weave_net(
    nl: &Netlink,
    bridge: &str,
    no_fastdp: bool,
) -> Result<WeaveNetMode, NetError> {
    let link = nl.link(bridge).await?;
    bridge::delete_vxlans(nl, &link).await?;
    if !no_fastdp && ovs_devices::change(nl, WEAVE_NET_DATAPATH, OvsClient::create).await? {
        return Ok(WeaveNetMode::FastDatapath);
    }

    remove_datapath(nl).await?;

    // Weave Net captures frames at this pair and requires complete checksums. Weave Net disables
    // checksum offload in each container; weave does not, so offload is disabled at the pair.
    if nl.find_link(CAPTURE).await?.is_none() {
        let pair = LinkMessageBuilder::<LinkVeth>::new(CAPTURE, PCAP_END).build();
        nl.create_link(&format!("create {CAPTURE}"), pair).await?;
    }
    let capture = nl.link(CAPTURE).await?;
    for end in [&capture, &nl.link(PCAP_END).await?] {
        nl.set_mtu(end, bridge::MAX_MTU).await?;
    }

    let disabled = nl
        .ns()
        .run(|| driver::set_checksum_offload(CAPTURE, false))
        .await?;
    disabled.map_err(|e| NetError::kernel(format!("set up {CAPTURE}"), e))?;
    Ok(WeaveNetMode::SleeveOnly)
}

/// Creates the [`CAPTURE`] pair if [`to_weave_net`] has not done so. Weave Net would create it
/// itself, but doing it first lets the caller attach a filter before any traffic flows. Weave Net
/// reuses an existing pair.
///
/// # Errors
/// If the bridge is missing, or the kernel refuses to create the pair.
pub async fn ensure_capture_port(nl: &Netlink, bridge: &str) -> Result<(), NetError> {
    if nl.find_link(CAPTURE).await?.is_none() {
        let pair = LinkMessageBuilder::<LinkVeth>::new(CAPTURE, DATAPATH_PORT).build();
        nl.create_link(&format!("create {CAPTURE}"), pair).await?;
    }

    if let Some(datapath_port) = nl.find_link(DATAPATH_PORT).await? {
        let mtu = nl.link(bridge).await?.mtu;
        nl.set_mtu(&datapath_port, mtu).await?;
        nl.set_mtu(&nl.link(CAPTURE).await?, mtu).await?;
    }

    Ok(())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::bridge::{BridgeConfig, ensure, ensure_vxlan};
    use weave_net_testkit::{ip, new_host};

    async fn host() -> (Netlink, Link) {
        let nl = new_host().await;
        let config = BridgeConfig {
            name: "weave".to_owned(),
            mac: [2, 0, 0, 0, 0, 1],
            mtu: 1376,
            ipv6: None,
        };
        let bridge = ensure(&nl, &config).await.unwrap();
        (nl, bridge)
    }

    async fn exists(nl: &Netlink, name: &str) -> bool {
        nl.find_link(name).await.unwrap().is_some()
    }

    #[tokio::test]
    #[ignore = "needs root"]
    async fn devices_of_other_programs_are_kept() {
        let (nl, bridge) = host().await;
        for command in [
            "link add datapath type bridge",
            "link add br0 type bridge",
            "link add vethwe-bridge master br0 type veth peer name x",
        ] {
            ip(nl.ns(), command).await;
        }

        assert!(!remove_datapath(&nl).await.unwrap());
        assert!(!take_over_bridge(&nl, &bridge).await.unwrap());
        assert!(exists(&nl, "datapath").await && exists(&nl, "vethwe-bridge").await);
    }

    #[tokio::test]
    #[ignore = "needs root"]
    async fn migration_in_both_directions() {
        let (nl, bridge) = host().await;
        ensure_vxlan(&nl, "vxlan-6784", 6784, &bridge, bridge::VxlanRole::Main)
            .await
            .unwrap();

        // Migrate twice: a repeated call must succeed, as the first may have been interrupted.
        for _ in 0..2 {
            assert_eq!(
                to_weave_net(&nl, "weave", true).await.unwrap(),
                WeaveNetMode::SleeveOnly
            );
            assert!(!exists(&nl, "vxlan-6784").await && exists(&nl, "vethwe-pcap").await);
        }

        // Add the capture port to the bridge, as Weave Net does when it starts.
        ip(nl.ns(), "link set vethwe-bridge master weave up").await;
        assert!(!remove_datapath(&nl).await.unwrap());
        assert!(take_over_bridge(&nl, &bridge).await.unwrap());
        assert!(!exists(&nl, "vethwe-pcap").await);
    }
}
