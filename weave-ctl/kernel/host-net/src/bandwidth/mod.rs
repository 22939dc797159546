//! Bandwidth limits of containers (docs/reference/services.md). The host enforces them, so that no
//! container can change them:
//!
//! ```text
//! to the container:    bridge ─▶ token bucket of the port ─▶ container
//! from the container:  container ─▶ BPF program of the port ─▶ token bucket of an IFB device ─▶ bridge
//! ```
//!
//! The kernel queues only frames that leave a device, so frames from the container are redirected
//! through an IFB (intermediate functional block) device. The limits are stored in an alternative
//! name of the port (Linux 5.5), which lasts exactly as long as the port, and whose changes the
//! kernel reports to the daemon.
//!
//! # Limits and the fast path
//!
//! The BPF programs check the frames of a limited port as usual, but then let the bridge forward
//! them, because redirecting them would bypass the token buckets. The flag that requests this is
//! part of the BPF map entry for the container's MAC address, so containers without a limit pay
//! for no additional lookup.

mod limits;
pub(crate) mod tc;

pub use limits::{BandwidthLimit, BandwidthLimits, InvalidLimit};
use netlink_packet_route::link::{InfoKind, LinkAttribute, LinkInfo};
use rtnetlink::LinkUnspec;
use weave_netlink::link::Link;
use weave_netlink::{NetError, Netlink};

use crate::ipv6;
use crate::weave_link::WeaveLink;

/// Name prefix of the IFB devices, followed by the hexadecimal index of their port.
const IFB_PREFIX: &str = "weavebw";
/// Separator in the alternative name of a port, between the name of its IFB device and the limits.
const SEPARATOR: &str = "-limit-";
/// Length of a jumbo frame, in bytes. Bursts are at least this long, because the MTU of a container
/// may be raised after its limit was set.
const JUMBO_FRAME: u32 = 9216;
/// Length of an Ethernet header with a VLAN tag, in bytes.
const ETHERNET_HEADER: u32 = 18;

/// Returns the limits that are stored in the alternative names of a device. The newest name takes
/// precedence.
pub fn stored(names: &[String]) -> BandwidthLimits {
    names
        .iter()
        .rev()
        .find_map(|name| {
            let (_index, limits) = name.strip_prefix(IFB_PREFIX)?.split_once(SEPARATOR)?;
            BandwidthLimits::decode(limits)
        })
        .unwrap_or_default()
}

/// Returns the alternative name in which a port stores these limits.
fn alt_name(port: &Link, limits: BandwidthLimits) -> Vec<String> {
    let name = format!("{}{SEPARATOR}{}", ifb_name(port), limits.encode());
    vec![name]
}

fn ifb_name(port: &Link) -> String {
    format!("{IFB_PREFIX}{:x}", port.index)
}

/// Returns whether a device is the IFB device of a limit.
pub fn is_ifb(link: &Link) -> bool {
    link.name.starts_with(IFB_PREFIX) && link.is(&InfoKind::Ifb)
}

/// Sets, changes or removes the limits of the host end of a container's interface.
///
/// # Errors
/// Fails if the kernel rejects the change. The previous limits then remain in effect.
pub async fn set(nl: &Netlink, port: &Link, limits: BandwidthLimits) -> Result<(), NetError> {
    if limits == port.bandwidth() {
        return Ok(());
    }

    let action = format!("store the bandwidth limit of {}", port.name);
    // The daemon restores any limit that it finds in an alternative name. So add the name only
    // after the qdiscs and filters exist, and remove it before they are deleted.
    if limits.is_set() {
        if let Err(error) = install(nl, port, limits).await {
            if let Err(error) = install(nl, port, port.bandwidth()).await {
                tracing::warn!(%error, "cannot restore the previous bandwidth limits");
            }
            return Err(error);
        }
        nl.add_names(&action, port.index, alt_name(port, limits))
            .await?;
    }

    if port.bandwidth().is_set() {
        nl.remove_names(&action, port.index, alt_name(port, port.bandwidth()))
            .await?;
    }
    if !limits.is_set() {
        install(nl, port, limits).await?;
    }

    Ok(())
}

/// Creates the token buckets, IFB device and redirection that `limits` requires, and removes any
/// of them that are no longer needed.
async fn install(nl: &Netlink, port: &Link, limits: BandwidthLimits) -> Result<(), NetError> {
    let guest = match port.peer_nsid.zip(port.peer) {
        Some((nsid, index)) => nl.link_in(nsid, index).await?,
        None => None,
    };
    let frame = guest
        .map_or(0, |guest| guest.mtu + ETHERNET_HEADER)
        .max(JUMBO_FRAME);

    if limits.ingress.is_set() {
        tc::set_bucket(nl, port, limits.ingress, frame).await?
    } else {
        tc::remove_bucket(nl, port).await?
    }

    let found = nl.find_link(&ifb_name(port)).await?;
    if found.is_none() || !limits.egress.is_set() {
        // Remove the redirection first, because it would drop all frames once its IFB device is
        // gone.
        tc::remove_redirection(nl, port).await?;
    }

    let ifb = match (found, limits.egress.is_set()) {
        (Some(ifb), true) => ifb,
        (None, true) => create_ifb(nl, &ifb_name(port)).await?,
        (Some(ifb), false) => return nl.delete(&ifb).await,
        (None, false) => return Ok(()),
    };

    tc::set_bucket(nl, &ifb, limits.egress, frame).await?;
    #[expect(
        clippy::disallowed_methods,
        reason = "this is the queue of a port, not the port"
    )]
    nl.set_up(&ifb).await?;
    if !tc::has_redirection(nl, port).await? {
        tc::redirect(nl, port, &ifb).await?;
    }
    Ok(())
}

async fn create_ifb(nl: &Netlink, name: &str) -> Result<Link, NetError> {
    let kind = LinkAttribute::LinkInfo(vec![LinkInfo::Kind(InfoKind::Ifb)]);
    let message = LinkUnspec::new_with_name(name).append_attribute(kind);
    let action = format!("create {name} (needs the kernel module ifb)");
    nl.create_link(&action, message.build()).await?;
    ipv6::disable(nl, name).await?;
    nl.link(name).await
}

/// Deletes the IFB devices of ports that no longer exist, and reinstalls limits that another
/// program has partly removed. `links` must list all devices of the host. Returns the names of
/// the ports whose limits were reinstalled.
///
/// # Errors
/// Fails if the kernel rejects a query or a change.
pub async fn reconcile(nl: &Netlink, links: &[Link]) -> Result<Vec<String>, NetError> {
    for ifb in links.iter().filter(|link| is_ifb(link)) {
        let port = u32::from_str_radix(&ifb.name[IFB_PREFIX.len()..], 16).ok();
        if port.is_some_and(|port| links.iter().all(|link| link.index != port)) {
            nl.delete(ifb).await?;
        }
    }

    let limited: Vec<&Link> = links
        .iter()
        .filter(|link| link.bandwidth().is_set())
        .collect();
    let mut restored = Vec::new();
    if limited.is_empty() {
        return Ok(restored);
    }

    let buckets = tc::devices_with_bucket(nl).await?;
    for port in limited {
        let BandwidthLimits { ingress, egress } = port.bandwidth();
        let name = ifb_name(port);
        let has_ifb = links
            .iter()
            .any(|ifb| ifb.name == name && ifb.up && buckets.contains(&ifb.index));
        let is_damaged = (ingress.is_set() && !buckets.contains(&port.index))
            || (egress.is_set() && !(has_ifb && tc::has_redirection(nl, port).await?));

        // Read the port again: it or its limits may have been removed since `links` was listed.
        if is_damaged
            && let Some(port) = nl
                .link_by_index(port.index)
                .await?
                .filter(|port| port.bandwidth().is_set())
        {
            install(nl, &port, port.bandwidth()).await?;
            restored.push(port.name);
        }
    }

    Ok(restored)
}
