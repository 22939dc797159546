//! Source validation: a container may send only from its own Ethernet, IPv4 and IPv6 addresses.
//!
//! Only ports with an entry in `SOURCES` are checked. The receiver's kernel removes VLAN tags until
//! it finds another protocol, so the packet behind the tags is checked. IP in 802.2 SNAP, MPLS or
//! PPPoE is not checked: no kernel unpacks it unless it was configured to do so.

use core::mem::offset_of;

use aya_ebpf::helpers::bpf_ktime_get_ns;
use aya_ebpf::programs::TcContext;
use network_types::arp::ArpHdr;
use network_types::eth::{EthHdr, EtherType};
use network_types::ip::{Ipv4Hdr, Ipv6Hdr};
use network_types::vlan::VlanHdr;
use weave_common::{MAX_SOURCE_IPS, PortSources, RefusedFrame, ipv4_mapped};

use crate::maps::{REFUSED, count};
use crate::packet::{ETH_LEN, ETH_P_ARP, ETH_P_IP, ETH_P_IPV6, ifindex, protocol, read};
use crate::spoof_ipv6;

/// Maximum number of VLAN tags to skip. This excludes the outermost tag, which the kernel moves
/// into the context.
const MAX_TAGS: usize = 2;

/// Returns whether the kernel's idea of the frame's protocol matches its Ethernet header, and
/// counts a refusal. Unlike veth, netkit keeps the protocol that the sender's packet socket has
/// claimed, so an IP packet could otherwise evade all checks by posing as something else.
#[inline(always)]
pub fn has_consistent_protocol(ctx: &TcContext, eth: &EthHdr) -> bool {
    // Smaller values in the header are lengths (IEEE 802.3), for which the kernel has small
    // protocol numbers.
    const FIRST_ETHER_TYPE: u16 = 0x600;

    let named = u16::from_be(eth.ether_type);
    let used = u16::from_be(protocol(ctx));
    let is_consistent = named == used || named.max(used) < FIRST_ETHER_TYPE;
    if !is_consistent {
        count!(ctx, drop_malformed);
    }

    is_consistent
}

/// Returns whether a port's frame has the source addresses of the container behind the port.
#[inline(always)]
pub fn is_genuine(ctx: &TcContext, eth: &EthHdr, source: &PortSources) -> bool {
    if eth.src_addr != source.mac {
        count!(ctx, drop_spoofed_mac);
        return false;
    }

    let (proto, at) = skip_tags(ctx, eth.ether_type, ETH_LEN);
    let claimed = match proto {
        ETH_P_IP => read::<[u8; 4]>(ctx, at + offset_of!(Ipv4Hdr, src_addr)),
        // The address lengths need no check: no kernel accepts ARP with lengths other than those of
        // Ethernet and IPv4.
        ETH_P_ARP => match ctx.load::<ArpHdr>(at) {
            Ok(arp) if arp.sha != source.mac => {
                count!(ctx, drop_spoofed_mac);
                return false;
            }
            // Allow address conflict probes, which have no sender address yet (RFC 5227).
            Ok(arp) if arp.spa == [0; 4] => return true,
            Ok(arp) => Some(arp.spa),
            Err(_) => None,
        },
        ETH_P_IPV6 => return spoof_ipv6::is_genuine(ctx, source, at),
        _ if is_vlan(proto) => None,
        _ => return true,
    };

    // A packet that is too short or has too many tags cannot be read, and is refused: it could have
    // any address.
    let known = claimed.is_some_and(|ip| has_ip(source, ip));
    if !known {
        count!(ctx, drop_spoofed_ip);
    }
    known
}

/// Returns whether a port without an entry in `SOURCES` may send a frame. A refusal is counted.
#[inline(always)]
pub fn is_plain(ctx: &TcContext, eth: &EthHdr) -> bool {
    let (proto, at) = skip_tags(ctx, eth.ether_type, ETH_LEN);

    let is_hidden = proto == ETH_P_IPV6 && spoof_ipv6::hides_advertisement(ctx, at);
    if is_hidden {
        count!(ctx, drop_spoofed_ip);
    }

    !is_hidden
}

/// Returns the EtherType and the offset of the packet behind the VLAN tags, given those of the
/// Ethernet payload.
#[inline(always)]
pub fn skip_tags(ctx: &TcContext, mut proto: u16, mut at: usize) -> (u16, usize) {
    let mut tags = 0;
    while tags < MAX_TAGS
        && is_vlan(proto)
        && let Ok(vlan) = ctx.load::<VlanHdr>(at)
    {
        proto = vlan.ether_type;
        at += VlanHdr::LEN;
        tags += 1;
    }

    (proto, at)
}

#[inline(always)]
fn is_vlan(proto: u16) -> bool {
    const Q: u16 = EtherType::Ieee8021q as u16;
    const AD: u16 = EtherType::Ieee8021ad as u16;
    // Used before 802.1ad was standardised.
    const QINQ: u16 = EtherType::Ieee8021QinQ1 as u16;
    matches!(proto, Q | AD | QINQ)
}

/// Returns whether the container may send from this address.
#[inline(always)]
pub fn has_ip(source: &PortSources, ip: [u8; 4]) -> bool {
    let ip = u32::from_be_bytes(ip);
    let mut i = 0;
    while i < MAX_SOURCE_IPS && i < source.count as usize {
        if ip.wrapping_sub(source.ipv4[i][0]) <= source.ipv4[i][1] {
            return true;
        }
        i += 1;
    }

    false
}

/// Records the addresses of a frame that is not genuine, so that `weave doctor` can name them.
#[inline(never)]
pub fn record_refusal(ctx: &TcContext, eth: &EthHdr) {
    let ipv4 = |at| ctx.load(ETH_LEN + at).map(ipv4_mapped);
    let ip = match eth.ether_type {
        ETH_P_IP => ipv4(offset_of!(Ipv4Hdr, src_addr)),
        ETH_P_ARP => ipv4(offset_of!(ArpHdr, spa)),
        ETH_P_IPV6 => ctx.load(ETH_LEN + offset_of!(Ipv6Hdr, src_addr)),
        _ => Ok([0; 2]),
    };

    let refusal = RefusedFrame {
        // SAFETY: the verifier checks the arguments of this BPF helper.
        time_ns: unsafe { bpf_ktime_get_ns() },
        ip: ip.unwrap_or([0; 2]),
        mac: eth.src_addr,
        zero: 0,
    };

    // The insertion shouldn't fail, because the map has room for every port that is checked.
    let _ = REFUSED.insert(&ifindex(ctx), &refusal, 0);
}
