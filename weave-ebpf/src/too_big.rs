//! Handles packets that exceed the path MTU (wire.md 6.10).
//!
//! `check` compares a frame with the MTU. If it must not be fragmented, `refuse` rewrites it in
//! place into an ICMP error for its sender: "fragmentation needed" (RFC 792) or "packet too big"
//! (RFC 4443).

use core::mem::{MaybeUninit, offset_of};

use aya_ebpf::bindings::bpf_adj_room_mode;
use aya_ebpf::helpers::generated::{bpf_skb_change_tail, bpf_skb_load_bytes};
use aya_ebpf::programs::TcContext;
use network_types::eth::EthHdr;
use network_types::icmp::{Icmpv4Hdr, Icmpv4Type, Icmpv6Hdr, Icmpv6Type};
use network_types::ip::{IpProto, Ipv4Hdr, Ipv6Hdr};
use weave_common::{IPV6_MIN_MTU, NextHop};

use crate::context::RawContext as _;
use crate::maps::count;
use crate::packet::{
    DONT_FRAGMENT, DROP, ETH_LEN, ETH_P_IP, ETH_P_IPV6, IPV4_NO_OPTIONS, checksum, checksum_add,
    header_at, ifindex, pseudo_header, redirect, store, with_checksum,
};

/// Comparison of a frame with the path's MTU.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Fit {
    /// The frame is not too long.
    Fits,
    /// The frame is too long, but may be fragmented.
    Fragment,
    /// The frame is too long, and its sender must be told.
    Refuse,
}

/// Returns whether userspace must relay a frame. Either the next hop is reached by sleeve, or the
/// frame exceeds the MTU of a path on which the kernel must not fragment
/// ([`NextHop::MTU_LIMITED`]). `outer` is the length of the headers around the frame.
#[inline(always)]
pub fn is_for_userspace(ctx: &TcContext, eth: &EthHdr, outer: usize, hop: &NextHop) -> bool {
    hop.flags & NextHop::SLEEVE != 0
        || (hop.flags & NextHop::MTU_LIMITED != 0
            && packet_len(ctx, eth.ether_type, outer) > hop.mtu)
}

/// Returns the length of the IP packet in a frame behind `outer` bytes, or that of one segment of a
/// GSO packet.
#[inline(always)]
pub fn packet_len(ctx: &TcContext, ether_type: u16, outer: usize) -> u32 {
    // SAFETY: the context pointer is valid while the program runs.
    let gso_size = unsafe { (*ctx.raw()).gso_size };
    if gso_size == 0 {
        ctx.len() - (outer + ETH_LEN) as u32
    } else {
        segment_len(ctx, ether_type, outer + ETH_LEN, gso_size)
    }
}

/// Compares a frame, or each segment of a GSO packet, with `mtu`, the length of the largest inner
/// IP packet.
#[inline(always)]
pub fn check(ctx: &TcContext, eth: &EthHdr, mtu: u32) -> Fit {
    let len = packet_len(ctx, eth.ether_type, 0);
    if len <= mtu {
        return Fit::Fits;
    }
    if eth.ether_type == ETH_P_IPV6 && len > IPV6_MIN_MTU {
        return Fit::Refuse;
    }
    if eth.ether_type != ETH_P_IP {
        return Fit::Fragment;
    }

    match ctx.load::<u8>(ETH_LEN + offset_of!(Ipv4Hdr, frags)) {
        Ok(flags) if flags & DONT_FRAGMENT[0] != 0 => Fit::Refuse,
        _ => Fit::Fragment,
    }
}

/// Returns the length of one segment's IP packet, which begins at `ip`. The headers of GSO packets
/// are in the linear part.
#[inline(always)]
fn segment_len(ctx: &TcContext, ether_type: u16, ip: usize, gso_size: u32) -> u32 {
    /// Offset of the header's length in a TCP header.
    const TCP_DATA_OFFSET: usize = 12;

    let byte = |offset: usize| header_at::<u8>(ctx.data(), ctx.data_end(), offset).copied();
    let (l3, protocol) = if ether_type == ETH_P_IP {
        let vihl = byte(ip).unwrap_or(IPV4_NO_OPTIONS);
        (
            u32::from(vihl & 0xf) * 4,
            byte(ip + offset_of!(Ipv4Hdr, proto)),
        )
    } else {
        (
            Ipv6Hdr::LEN as u32,
            byte(ip + offset_of!(Ipv6Hdr, next_hdr)),
        )
    };
    let l4 = if protocol == Some(IpProto::Tcp as u8) {
        u32::from(byte(ip + l3 as usize + TCP_DATA_OFFSET).unwrap_or(0x50) >> 4) * 4
    } else {
        8
    };

    l3 + l4 + gso_size
}

/// Turns the frame into the ICMP error and sends it back to the container.
#[inline(never)]
pub fn refuse(ctx: &TcContext, eth: &EthHdr, mtu: u32) -> i32 {
    let sent = if eth.ether_type == ETH_P_IP {
        ipv4(ctx, eth, mtu)
    } else {
        // Report at least IPv6's minimum MTU, because senders ignore a smaller value.
        ipv6(ctx, eth, mtu.max(IPV6_MIN_MTU))
    };
    if !sent {
        count!(ctx, drop_too_big);
        return DROP;
    }

    count!(ctx, too_big);
    redirect(ifindex(ctx))
}

/// Headers of an ICMP error: `P` is the IP header, `C` the ICMP header.
#[repr(C)]
struct IcmpError<P, C> {
    eth: EthHdr,
    ip: P,
    icmp: C,
}

/// Number of bytes of the offending packet that the ICMP error quotes. RFC 792 requires fewer, but
/// the kernel cannot truncate a packet with a pending checksum before its checksum field, which can
/// follow 60 bytes of IPv4 header and 18 of TCP. RFC 4443 section 2.4 (c) asks for more, but this
/// is enough for the sender to find its socket.
const QUOTED_LEN: usize = 96;

/// Quotation of the offending packet, which begins with the IP header `P`.
#[repr(C)]
#[derive(Clone, Copy)]
struct Quotation<P, const REST: usize> {
    ip: P,
    rest: [u8; REST],
}

/// Reads the quotation from the packet to `place`. `TcContext::load` would need twice the stack
/// space.
#[inline(always)]
fn quote<'a, T: Copy>(ctx: &TcContext, place: &'a mut MaybeUninit<T>) -> Option<&'a mut T> {
    let size = size_of::<T>() as u32;
    // SAFETY: `place` is writable for its size. If the helper succeeds it has written all bytes,
    // and all header types consist of integers.
    unsafe {
        let error = bpf_skb_load_bytes(
            ctx.raw().cast(),
            ETH_LEN as u32,
            place.as_mut_ptr().cast(),
            size,
        );
        (error == 0).then(|| place.assume_init_mut())
    }
}

/// Cuts the packet after the quotation, and makes room for `added` bytes of new headers.
#[inline(always)]
fn resize(ctx: &TcContext, added: usize) -> bool {
    // SAFETY: the verifier checks the arguments of this BPF helper.
    let error = unsafe { bpf_skb_change_tail(ctx.raw(), (ETH_LEN + QUOTED_LEN) as u32, 0) };
    let mode = bpf_adj_room_mode::BPF_ADJ_ROOM_MAC;
    error == 0 && ctx.adjust_room(added as i32, mode, 0).is_ok()
}

// `ipv4` and `ipv6` are separate, non-inlined functions to save stack space: a program and the
// functions it calls share 512 bytes.

#[inline(never)]
fn ipv4(ctx: &TcContext, eth: &EthHdr, mtu: u32) -> bool {
    let added = Ipv4Hdr::LEN + Icmpv4Hdr::LEN;
    let mut quoted = MaybeUninit::<Quotation<Ipv4Hdr, { QUOTED_LEN - Ipv4Hdr::LEN }>>::uninit();
    let Some(quoted) = quote(ctx, &mut quoted) else {
        return false;
    };
    if !resize(ctx, added) {
        return false;
    }

    let [_, _, high, low] = mtu.min(0xffff).to_be_bytes();
    let mut answer = IcmpError {
        eth: reply(eth),
        ip: with_checksum(Ipv4Hdr {
            vihl: IPV4_NO_OPTIONS,
            tos: quoted.ip.tos,
            tot_len: ((added + QUOTED_LEN) as u16).to_be_bytes(),
            id: [0; 2],
            frags: [0; 2],
            ttl: 64,
            proto: IpProto::Icmp as u8,
            check: [0; 2],
            src_addr: quoted.ip.dst_addr,
            dst_addr: quoted.ip.src_addr,
        }),
        icmp: Icmpv4Hdr {
            type_: Icmpv4Type::DestinationUnreachable as u8,
            // Fragmentation needed and "don't fragment" set.
            code: 4,
            check: [0; 2],
            data: [0, 0, high, low],
        },
    };

    answer.icmp.check = checksum(checksum_add(checksum_add(0, &mut answer.icmp), quoted));
    store(ctx, &answer)
}

#[inline(never)]
fn ipv6(ctx: &TcContext, eth: &EthHdr, mtu: u32) -> bool {
    let mut quoted = MaybeUninit::<Quotation<Ipv6Hdr, { QUOTED_LEN - Ipv6Hdr::LEN }>>::uninit();
    let Some(quoted) = quote(ctx, &mut quoted) else {
        return false;
    };
    if !resize(ctx, Ipv6Hdr::LEN + Icmpv6Hdr::LEN) {
        return false;
    }

    let mut answer = IcmpError {
        eth: reply(eth),
        ip: Ipv6Hdr {
            vcf: [0x60, 0, 0, 0],
            payload_len: ((Icmpv6Hdr::LEN + QUOTED_LEN) as u16).to_be_bytes(),
            next_hdr: IpProto::Ipv6Icmp as u8,
            hop_limit: 64,
            src_addr: quoted.ip.dst_addr,
            dst_addr: quoted.ip.src_addr,
        },
        icmp: Icmpv6Hdr {
            type_: Icmpv6Type::PacketTooBig as u8,
            code: 0,
            check: [0; 2],
            data: mtu.to_be_bytes(),
        },
    };

    let sum = checksum_add(pseudo_header(&mut answer.ip), &mut answer.icmp);
    answer.icmp.check = checksum(checksum_add(sum, quoted));
    store(ctx, &answer)
}

#[inline(always)]
fn reply(eth: &EthHdr) -> EthHdr {
    EthHdr {
        dst_addr: eth.src_addr,
        src_addr: eth.dst_addr,
        ether_type: eth.ether_type,
    }
}
