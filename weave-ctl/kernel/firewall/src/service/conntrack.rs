//! Lists and deletes entries of the kernel's connection tracking. Unless its entry is deleted, a
//! UDP client that keeps sending stays with its first target for ever. The constants are from
//! `linux/netfilter/nfnetlink_conntrack.h`.

use std::io;
use std::net::{IpAddr, SocketAddr};

use libc::NETLINK_NETFILTER;
use netlink_packet_core::{NLM_F_ACK, NLM_F_DUMP};
use netlink_sys::Socket;
use weave_netlink::raw_netlink::{self, find, find_array};
use weave_netlink::{NetError, Netns};
use weave_os::file::IfFound as _;

use super::Protocol;
use super::rules::Frontend;

const IPCTNL_MSG_CT_GET: u16 = 0x101;
const IPCTNL_MSG_CT_DELETE: u16 = 0x102;
const CTA_TUPLE_ORIG: u16 = 1;
const CTA_TUPLE_REPLY: u16 = 2;
const CTA_TUPLE_IP: u16 = 1;
const CTA_TUPLE_PROTO: u16 = 2;
const CTA_IP_V4_SRC: u16 = 1;
const CTA_IP_V4_DST: u16 = 2;
const CTA_IP_V6_SRC: u16 = 3;
const CTA_IP_V6_DST: u16 = 4;
const CTA_PROTO_NUM: u16 = 1;
const CTA_PROTO_SRC_PORT: u16 = 2;
const CTA_PROTO_DST_PORT: u16 = 3;
/// Attributes with the IPv4 address, IPv6 address and port of a source, and of a destination.
const ENDS: [[u16; 3]; 2] = [
    [CTA_IP_V4_SRC, CTA_IP_V6_SRC, CTA_PROTO_SRC_PORT],
    [CTA_IP_V4_DST, CTA_IP_V6_DST, CTA_PROTO_DST_PORT],
];
/// `struct nfgenmsg`, which precedes the attributes, for all address families.
const ALL_FAMILIES: [u8; 4] = [0; 4];

/// Tracked TCP connection or UDP flow.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TrackedFlow {
    /// Destination that the client has chosen.
    pub frontend: Frontend,
    /// Destination after translation.
    pub destination: SocketAddr,
    /// Source address and port of the first packet.
    pub client: SocketAddr,
    /// Source after translation.
    pub seen_as: SocketAddr,
}

impl TrackedFlow {
    /// Returns whether source or destination is translated.
    #[must_use]
    pub fn is_translated(&self) -> bool {
        (self.client, self.frontend.0) != (self.seen_as, self.destination)
    }
}

/// Returns the flows for which `is_wanted` returns true.
///
/// # Errors
/// If the kernel refuses to list the flows.
pub async fn list(
    ns: &Netns,
    is_wanted: impl Fn(&TrackedFlow) -> bool + Send + 'static,
) -> Result<Vec<TrackedFlow>, NetError> {
    ns.try_run("list tracked connections", move || {
        let mut flows = Vec::new();
        sweep(|flow| {
            flows.extend(Some(flow).filter(&is_wanted));
            false
        })?;
        Ok(flows)
    })
    .await
}

/// Deletes the flows for which `is_stale` returns true. Their next packet passes the NAT rules
/// again.
///
/// # Errors
/// If the kernel refuses to list the flows.
pub async fn delete(
    ns: &Netns,
    is_stale: impl Fn(TrackedFlow) -> bool + Send + 'static,
) -> Result<(), NetError> {
    ns.try_run("delete tracked connections", move || sweep(is_stale))
        .await
}

/// Like [`delete`], in the calling thread's network namespace.
pub(crate) fn sweep(mut is_stale: impl FnMut(TrackedFlow) -> bool) -> io::Result<()> {
    // A dump walks the table of all namespaces, so skip it if this namespace tracks nothing, as
    // most containers do.
    let count = std::fs::read_to_string("/proc/sys/net/netfilter/nf_conntrack_count");
    if count.if_found()?.is_none_or(|count| count.trim() == "0") {
        return Ok(());
    }

    let lister = Socket::new(NETLINK_NETFILTER)?;
    let deleter = Socket::new(NETLINK_NETFILTER)?;
    let request = raw_netlink::request(IPCTNL_MSG_CT_GET, NLM_F_DUMP, 0, &ALL_FAMILIES);

    let mut deleted = Ok(());
    raw_netlink::exchange(&lister, &request, |entry| {
        if deleted.is_ok() && flow(entry.body).is_some_and(&mut is_stale) {
            // Send the dumped entry back to identify the flow. It may have expired meanwhile.
            let request = raw_netlink::request(IPCTNL_MSG_CT_DELETE, NLM_F_ACK, 0, entry.body);
            let reply = raw_netlink::exchange(&deleter, &request, |_| {});
            deleted = raw_netlink::ignore_errno(reply, libc::ENOENT);
        }
    })?;

    deleted
}

fn flow(entry: &[u8]) -> Option<TrackedFlow> {
    let attributes = entry.get(ALL_FAMILIES.len()..)?;
    let original = tuple(find(attributes, CTA_TUPLE_ORIG)?)?;
    let reply = tuple(find(attributes, CTA_TUPLE_REPLY)?)?;

    Some(TrackedFlow {
        frontend: (original.destination, original.protocol),
        destination: reply.source,
        client: original.source,
        seen_as: reply.destination,
    })
}

/// One direction of a tracked flow.
struct FlowTuple {
    protocol: Protocol,
    source: SocketAddr,
    destination: SocketAddr,
}

/// Parses one direction of a flow; `None` unless it is TCP or UDP.
fn tuple(attributes: &[u8]) -> Option<FlowTuple> {
    let ips = find(attributes, CTA_TUPLE_IP)?;
    let ports = find(attributes, CTA_TUPLE_PROTO)?;
    let number = find(ports, CTA_PROTO_NUM)?;
    let protocol = Protocol::ALL
        .into_iter()
        .find(|protocol| number == [*protocol as u8])?;

    let [source, destination] = ENDS.map(|[ipv4, ipv6, port]| {
        let ip = match find(ips, ipv4) {
            Some(bytes) => IpAddr::from(*bytes.first_chunk::<4>()?),
            None => IpAddr::from(find_array::<16>(ips, ipv6)?),
        };
        Some(SocketAddr::new(
            ip,
            u16::from_be_bytes(find_array(ports, port)?),
        ))
    });

    Some(FlowTuple {
        protocol,
        source: source?,
        destination: destination?,
    })
}
