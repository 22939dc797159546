//! Creates the pair of interfaces that connects a container to the bridge. This is either a veth
//! pair or a netkit pair, which lets a BPF program send frames to other hosts without a queue in
//! between (docs/reference/kernels.md).
//!
//! The daemon's choice is stored as an alternative name of the bridge, so that commands, CNI and
//! Docker's plugin create the same kind.

use netlink_packet_route::link::{
    InfoData, InfoKind, InfoNetkit, InfoVeth, LinkAttribute, LinkMessage, NetkitMode,
};
use rtnetlink::{LinkMessageBuilder, LinkNetkit, LinkUnspec};
use weave_netlink::link::{Link, check_name};
use weave_netlink::{Mac, NetError, Netlink};

use crate::bridge::{MAX_MTU, is_port};
use crate::weave_link::UNFINISHED_GROUP;

/// Maximum size of a GSO packet from a container, in bytes. It leaves room below 64 KiB for the
/// outer headers of either family. TCP subtracts up to 321 more, and must still fit 48 segments of
/// the default MTU.
pub const GUEST_GSO_MAX: u32 = 65_440;
/// Prefix of the alternative name that marks a bridge whose new ports are netkit pairs. The
/// interface index is appended, because names must be unique.
const ALT_NAME_PREFIX: &str = "weave-with-netkit-ports-";

/// Returns whether new containers on this bridge get netkit pairs.
fn uses_netkit(bridge: &Link) -> bool {
    bridge
        .alternative_names
        .iter()
        .any(|name| name.starts_with(ALT_NAME_PREFIX))
}

/// Returns whether the kernel has netkit devices that can be bridge ports. In Linux 6.7 to 6.9 they
/// can't: they reject MAC addresses (fixed by commit d6fe532b7499), and misclassify the packet
/// type (fixed by commit 3998d184267d).
pub async fn has_netkit(nl: &Netlink) -> bool {
    // Probe with an invalid mode, so that no device is created. The kernel only complains about
    // the mode after it has accepted the device kind and the MAC address.
    let probe = LinkNetkit::new("weaveprobe0", "weaveprobe1", NetkitMode::Other(u32::MAX))
        .address(vec![2, 0, 0, 0, 0, 1])
        .build();
    let answer = nl.create_link("probe for netkit", probe).await;

    // An error about the mode means that netkit is usable. It is EINVAL, or ERANGE since Linux
    // 6.13 (commit 0ebe224ffce8), which validates the mode earlier.
    answer.is_err_and(|error| matches!(error.errno(), Some(libc::EINVAL | libc::ERANGE)))
}

/// Chooses netkit or veth for new containers. Existing ones keep their interfaces.
///
/// # Errors
/// Fails if the kernel rejects the change of the bridge's alternative names.
pub async fn choose(nl: &Netlink, bridge: &Link, netkit: bool) -> Result<(), NetError> {
    if uses_netkit(bridge) == netkit {
        return Ok(());
    }

    let name = format!("{ALT_NAME_PREFIX}{}", bridge.index);
    let action = format!(
        "store the kind of containers' interfaces at {}",
        bridge.name
    );

    if netkit {
        nl.add_names(&action, bridge.index, vec![name]).await
    } else {
        nl.remove_names(&action, bridge.index, vec![name]).await
    }
}

/// Returns the IDs of the network namespaces of all containers that are attached by netkit pairs.
///
/// # Errors
/// If the kernel does not list its devices.
pub async fn netkit_namespaces(nl: &Netlink) -> Result<Vec<i32>, NetError> {
    let links = nl.links().await?;
    Ok(links
        .into_iter()
        .filter(|link| link.is(&InfoKind::Netkit) && is_port(&link.name))
        .filter_map(|port| port.peer_nsid)
        .collect())
}

/// Creates a pair whose container end is described by `guest`.
///
/// The host end is a bridge port from the start. It has the maximum MTU, so that packets too big
/// for the overlay reach the BPF program, which replies with ICMP, instead of being dropped within
/// the pair. `host_end` is its name, whereas `guest_end` is only used in error messages.
///
/// The host end is down, and marked as unfinished until [`finish`] is called. Such a port opens only
/// on request, and the next daemon deletes it after a crash.
///
/// # Errors
/// Fails if `host_end` is not a valid name, or the kernel refuses to create the pair.
pub async fn create(
    nl: &Netlink,
    bridge: &Link,
    host_end: &str,
    guest_end: &str,
    mut guest: LinkMessageBuilder<LinkUnspec>,
    mac: Option<Mac>,
) -> Result<(), NetError> {
    check_name(host_end)?;

    if let Some(mac) = mac {
        guest = guest.address(mac.to_vec());
    }
    let guest = with_one_queue(guest);

    let (kind, data) = if uses_netkit(bridge) {
        // Make the host end the primary device. Only the primary can attach or detach BPF programs,
        // so the container cannot.
        let data = vec![InfoNetkit::Mode(NetkitMode::L2), InfoNetkit::Peer(guest)];
        (InfoKind::Netkit, InfoData::Netkit(data))
    } else {
        (InfoKind::Veth, InfoData::Veth(vec![InfoVeth::Peer(guest)]))
    };

    let host = LinkMessageBuilder::<LinkUnspec>::new_with_info_kind(kind)
        .name(host_end)
        .mtu(MAX_MTU)
        .controller(bridge.index)
        .append_attribute(LinkAttribute::Group(UNFINISHED_GROUP))
        .set_info_data(data);

    let created = nl.create_link("create it", with_one_queue(host)).await;
    created.map_err(|error| NetError::VethPair {
        host: host_end.to_owned(),
        guest: guest_end.to_owned(),
        source: Box::new(error),
    })
}

/// Removes the mark of an unfinished port. From then on, the reconciler repairs it.
///
/// # Errors
/// Fails if the port is gone, or the kernel refuses.
pub async fn finish(nl: &Netlink, port: &Link) -> Result<(), NetError> {
    let action = format!("finish {}", port.name);
    nl.set(&action, port.index, LinkAttribute::Group(0)).await
}

/// Deletes a pair whose configuration has failed. A second failure is only logged, so that the
/// caller can report the first. The next daemon deletes the port, which is still unfinished.
pub async fn discard(nl: &Netlink, port: &Link) {
    if let Err(error) = nl.delete(port).await {
        tracing::warn!(%error, port = %port.name, "cannot delete a half-created interface");
    }
}

/// Builds the message for an end with one queue. By default veth creates a queue for each CPU, and
/// waits for an RCU grace period when it removes all but one.
fn with_one_queue(end: LinkMessageBuilder<LinkUnspec>) -> LinkMessage {
    end.append_attribute(LinkAttribute::NumTxQueues(1))
        .append_attribute(LinkAttribute::NumRxQueues(1))
        .build()
}

/// Limits the size of the packets that the container end of a new pair sends.
///
/// # Errors
/// Fails if the device is gone, or the kernel rejects the limit.
pub async fn limit_packet_size(nl: &Netlink, guest: &Link) -> Result<(), NetError> {
    let action = format!("limit the packet size of {}", guest.name);
    nl.set(
        &action,
        guest.index,
        LinkAttribute::GsoMaxSize(GUEST_GSO_MAX),
    )
    .await
}
