//! Answers ARP requests (RFC 826) and IPv6 neighbour solicitations (RFC 4861) of containers on
//! behalf of the owner of the address, which is on another port or host.
//!
//! The requester's kernel should use the MAC address at once, but still verify it with the owner
//! within seconds. To achieve that, ARP replies are sent to the broadcast address, and neighbour
//! advertisements don't have the "solicited" flag.

use aya_ebpf::programs::TcContext;
use network_types::arp::ArpHdr;
use network_types::eth::EthHdr;
use network_types::icmp::Icmpv6Hdr;
use network_types::ip::Ipv6Hdr;

use crate::maps::count;
use crate::packet::{ETH_LEN, ETH_P_ARP, checksum, checksum_add, pseudo_header, store};
use crate::spoof_ipv6::NEIGHBOUR_ADVERTISEMENT;

/// Overwrites the request with the owner's answer. The destination in `request` must be the owner's
/// MAC address. Returns `false`, and leaves the frame unchanged, if that is impossible.
#[inline(always)]
pub fn write(ctx: &TcContext, request: &EthHdr) -> bool {
    if request.ether_type == ETH_P_ARP {
        arp(ctx, request)
    } else {
        advertisement(ctx, request)
    }
}

#[repr(C)]
struct ArpReply {
    eth: EthHdr,
    arp: ArpHdr,
}

#[inline(never)]
fn arp(ctx: &TcContext, request: &EthHdr) -> bool {
    let mac = request.dst_addr;
    const REPLY: [u8; 2] = [0, 2];
    let Ok(request_header) = ctx.load::<ArpHdr>(ETH_LEN) else {
        return false;
    };

    let reply = ArpReply {
        eth: EthHdr {
            // Linux soon verifies a broadcast reply with the owner, but would trust a unicast reply
            // for longer.
            dst_addr: [0xff; 6],
            src_addr: mac,
            ether_type: request.ether_type,
        },
        arp: ArpHdr {
            oper: REPLY,
            sha: mac,
            spa: request_header.tpa,
            tha: request_header.sha,
            tpa: request_header.spa,
            ..request_header
        },
    };

    let written = store(ctx, &reply);
    if written {
        count!(arp_answered);
    }
    written
}

/// Neighbour solicitation or advertisement with one option.
#[repr(C)]
struct Discovery {
    icmp: Icmpv6Hdr,
    target: [u8; 16],
    /// Type, length in units of eight bytes, MAC address.
    option: [u8; 8],
}

#[repr(C, packed)]
struct Advertisement {
    eth: EthHdr,
    ip: Ipv6Hdr,
    message: Discovery,
}

#[inline(never)]
fn advertisement(ctx: &TcContext, request: &EthHdr) -> bool {
    let mac = request.dst_addr;
    const LEN: [u8; 2] = (size_of::<Discovery>() as u16).to_be_bytes();
    /// Flag "override": the answer replaces an older one.
    const OVERRIDE: u8 = 0x20;
    const TARGET_MAC: u8 = 2;

    let Ok(request_header) = ctx.load::<Ipv6Hdr>(ETH_LEN) else {
        return false;
    };

    // Answer only requests with exactly one option, the requester's MAC address. The answer then
    // has the same length, and can overwrite the request in place.
    if request_header.payload_len != LEN {
        return false;
    }
    let Ok(target) = ctx.load::<[u8; 16]>(ETH_LEN + Ipv6Hdr::LEN + Icmpv6Hdr::LEN) else {
        return false;
    };

    let [a, b, c, d, e, f] = mac;
    let mut message = Discovery {
        icmp: Icmpv6Hdr {
            type_: NEIGHBOUR_ADVERTISEMENT,
            code: 0,
            check: [0; 2],
            data: [OVERRIDE, 0, 0, 0],
        },
        target,
        option: [TARGET_MAC, 1, a, b, c, d, e, f],
    };

    let mut ip = Ipv6Hdr {
        src_addr: target,
        dst_addr: request_header.src_addr,
        ..request_header
    };
    message.icmp.check = checksum(checksum_add(pseudo_header(&mut ip), &mut message));

    let eth = EthHdr {
        dst_addr: request.src_addr,
        src_addr: mac,
        ether_type: request.ether_type,
    };

    let written = store(ctx, &Advertisement { eth, ip, message });
    if written {
        count!(ns_answered);
    }
    written
}
