//! Packet headers, fields of the packet's context, and verdicts.
//!
//! The programs share these helpers to read and write headers in ways that the verifier accepts, to
//! compute checksums, and to redirect frames.

use aya_ebpf::bindings::{TC_ACT_OK, TC_ACT_SHOT, TC_ACT_UNSPEC};
use aya_ebpf::helpers::generated::{
    bpf_csum_diff, bpf_redirect, bpf_redirect_peer, bpf_skb_change_type, bpf_skb_store_bytes,
};
use aya_ebpf::programs::TcContext;
use bytemuck::Pod;
use network_types::eth::{EthHdr, EtherType};
use network_types::ip::{Ipv4Hdr, Ipv6Hdr};
use weave_common::policy::Direction;

use crate::context::RawContext as _;
use crate::policy;

/// Length of an Ethernet header, in bytes.
pub const ETH_LEN: usize = EthHdr::LEN;

// EtherTypes in network byte order, as in `EthHdr::ether_type`.
pub const ETH_P_IP: u16 = EtherType::Ipv4 as u16;
pub const ETH_P_ARP: u16 = EtherType::Arp as u16;
pub const ETH_P_IPV6: u16 = EtherType::Ipv6 as u16;

/// `Ipv4Hdr::vihl` of a header without options.
pub const IPV4_NO_OPTIONS: u8 = 0x45;
/// `Ipv4Hdr::frags` of a packet that must not be fragmented.
pub const DONT_FRAGMENT: [u8; 2] = [0x40, 0];

/// IEEE 802.1D bridge group address.
pub const SPANNING_TREE: [u8; 6] = [0x01, 0x80, 0xc2, 0, 0, 0];

/// Verdict that leaves the decision to the next program, and finally to the kernel.
pub const NEXT: i32 = TC_ACT_UNSPEC;
/// Verdict: the packet passes, without further programs.
pub const OK: i32 = TC_ACT_OK;
/// Verdict: the packet is dropped.
pub const DROP: i32 = TC_ACT_SHOT;

/// Returns whether the frame is a heartbeat: both of its addresses are zero (wire.md 8.6).
#[inline(always)]
pub fn is_heartbeat(eth: &EthHdr) -> bool {
    eth.dst_addr == [0; 6] && eth.src_addr == [0; 6]
}

/// Returns whether the MAC address is multicast or broadcast.
#[inline(always)]
pub fn is_group(mac: [u8; 6]) -> bool {
    mac[0] & 1 != 0
}

/// Fills in the checksum (RFC 1071) of an IPv4 header without options.
#[inline(always)]
pub fn with_checksum(mut ip: Ipv4Hdr) -> Ipv4Hdr {
    let word = |b: [u8; 2]| u32::from(u16::from_be_bytes(b));
    let sum = word([ip.vihl, ip.tos])
        + word(ip.tot_len)
        + word(ip.id)
        + word(ip.frags)
        + word([ip.ttl, ip.proto])
        + word([ip.src_addr[0], ip.src_addr[1]])
        + word([ip.src_addr[2], ip.src_addr[3]])
        + word([ip.dst_addr[0], ip.dst_addr[1]])
        + word([ip.dst_addr[2], ip.dst_addr[3]]);

    ip.check = (!fold(sum)).to_be_bytes();
    ip
}

/// Folds a ones' complement sum to 16 bits.
#[inline(always)]
pub fn fold(sum: u32) -> u16 {
    let sum = (sum & 0xffff) + (sum >> 16);
    ((sum & 0xffff) + (sum >> 16)) as u16
}

/// Adds a value whose size is a multiple of four to a ones' complement sum.
#[inline(always)]
pub fn checksum_add<T>(sum: u32, value: &mut T) -> u32 {
    const { assert!(size_of::<T>().is_multiple_of(4)) };
    // SAFETY: `value` is readable for its size; nothing is subtracted.
    unsafe {
        bpf_csum_diff(
            core::ptr::null_mut(),
            0,
            core::ptr::from_mut(value).cast(),
            size_of::<T>() as u32,
            sum,
        ) as u32
    }
}

/// Returns the sum over the pseudo-header of an ICMPv6 message (RFC 8200 section 8.1): both
/// addresses, the length, and the next header.
#[inline(always)]
pub fn pseudo_header(ip: &mut Ipv6Hdr) -> u32 {
    let [high, low] = ip.payload_len;
    let mut rest = [0, 0, high, low, 0, 0, 0, ip.next_hdr];
    checksum_add(
        checksum_add(checksum_add(0, &mut ip.src_addr), &mut ip.dst_addr),
        &mut rest,
    )
}

/// Turns a sum from [`checksum_add`] into the bytes of a checksum field.
#[inline(always)]
pub fn checksum(sum: u32) -> [u8; 2] {
    (!fold(sum)).to_ne_bytes()
}

/// VNI of frames from peer `src` to peer `dst`, both as short IDs (wire.md 8.4).
#[inline(always)]
pub fn vni(dst: u32, src: u32) -> u32 {
    ((dst & 0xfff) << 12) | (src & 0xfff)
}

/// Destination and source peer of a VNI.
#[inline(always)]
pub fn vni_peers(vni: u32) -> (u32, u32) {
    ((vni >> 12) & 0xfff, vni & 0xfff)
}

/// Returns the header at `offset`, if it is within the linear part of the packet.
#[inline(always)]
pub fn header_at<T>(data: usize, data_end: usize, offset: usize) -> Option<&'static T> {
    let start = data + offset;
    if start + size_of::<T>() > data_end {
        return None;
    }

    // SAFETY: the bounds were checked, as the verifier demands. All header types consist of
    // integers, and headers begin at even addresses. No reference is held across helpers that move
    // packet data.
    Some(unsafe { &*(start as *const T) })
}

/// Returns a mutable reference to the start of the packet, if `T` fits in its linear part. This is
/// faster than calling [`store`], but using it makes the kernel unshare every cloned packet before
/// it runs the program.
#[inline(always)]
pub fn start_mut<T>(ctx: &TcContext) -> Option<&'static mut T> {
    let data = ctx.data();
    // SAFETY: the bounds were checked, and header types consist of integers; see `header_at`.
    (data + size_of::<T>() <= ctx.data_end()).then(|| unsafe { &mut *(data as *mut T) })
}

/// Returns a copy of the header at `offset`, from any part of the packet.
#[inline(always)]
pub fn read<T: Copy + 'static>(ctx: &TcContext, offset: usize) -> Option<T> {
    match header_at::<T>(ctx.data(), ctx.data_end(), offset) {
        Some(header) => Some(*header),
        None => ctx.load(offset).ok(),
    }
}

/// Returns a copy of the Ethernet header.
#[inline(always)]
pub fn eth(ctx: &TcContext) -> Option<EthHdr> {
    read(ctx, 0)
}

/// Reads an integer at any `offset` into packet headers with a single instruction. `read_unaligned`
/// would need three instructions per byte.
#[inline(always)]
pub fn word<W: Pod, H>(headers: &H, offset: usize) -> W {
    // SAFETY: the verifier refuses the program if the access is out of bounds, or misaligned on a
    // processor that needs alignment, which amd64 and arm64 do not. The compiler neither splits nor
    // merges volatile accesses.
    unsafe {
        core::ptr::from_ref(headers)
            .byte_add(offset)
            .cast::<W>()
            .read_volatile()
    }
}

/// Writes an integer as [`word`] reads it.
#[inline(always)]
pub fn set_word<W: Pod, H>(headers: &mut H, offset: usize, value: W) {
    // SAFETY: the verifier refuses the program if the access is out of bounds; see `word`.
    unsafe {
        core::ptr::from_mut(headers)
            .byte_add(offset)
            .cast::<W>()
            .write_volatile(value)
    };
}

/// Ethernet header as two integers that overlap: its first and its last eight bytes.
pub type EthWords = [u64; 2];

/// Reads the Ethernet header at the start of `headers`, which must point into the packet.
#[inline(always)]
pub fn eth_words<H>(headers: &H) -> EthWords {
    [word(headers, 0), word(headers, ETH_LEN - 8)]
}

/// Overwrites an Ethernet header in the packet.
#[inline(always)]
pub fn set_eth_words(eth: &mut EthHdr, [first, last]: EthWords) {
    set_word(eth, 0, first);
    set_word(eth, ETH_LEN - 8, last);
}

/// Returns `skb->protocol`: an EtherType in network byte order.
#[inline(always)]
pub fn protocol(ctx: &TcContext) -> u16 {
    // SAFETY: the context pointer is valid while the program runs.
    unsafe { (*ctx.raw()).protocol as u16 }
}

/// Returns the index of the interface at which the program runs.
#[inline(always)]
pub fn ifindex(ctx: &TcContext) -> u32 {
    // SAFETY: the context pointer is valid while the program runs.
    unsafe { (*ctx.raw()).ifindex }
}

/// Returns the index of the interface at which the packet arrived, or 0 if this host created or
/// reassembled it.
#[inline(always)]
pub fn ingress_ifindex(ctx: &TcContext) -> u32 {
    // SAFETY: the context pointer is valid while the program runs.
    unsafe { (&raw const (*ctx.raw()).ingress_ifindex).read_volatile() }
}

/// Returns whether a socket owns the packet. Forwarded packets have none, because routing detaches
/// it.
#[inline(always)]
pub fn has_socket(ctx: &TcContext) -> bool {
    // SAFETY: reads a field of the context, and only compares it with null.
    unsafe {
        !(&raw const (*ctx.raw()).__bindgen_anon_2.sk)
            .read_volatile()
            .is_null()
    }
}

/// Returns whether the frame has a VLAN tag that the kernel keeps in the context, not in the
/// packet.
#[inline(always)]
pub fn has_vlan_tag(ctx: &TcContext) -> bool {
    // SAFETY: the context pointer is valid while the program runs.
    unsafe { (*ctx.raw()).vlan_present != 0 }
}

#[inline(always)]
pub fn tc_index(ctx: &TcContext) -> u32 {
    // SAFETY: the context pointer is valid while the program runs.
    unsafe { (*ctx.raw()).tc_index }
}

/// Sets `skb->tc_index`, which tells the egress programs that a frame needs no further processing.
/// Copies of the frame inherit the value.
#[inline(always)]
pub fn set_tc_index(ctx: &TcContext, mark: u16) {
    // SAFETY: writes a field of the context that tc programs may write.
    unsafe { (*ctx.raw()).tc_index = u32::from(mark) };
}

#[inline(always)]
pub fn priority(ctx: &TcContext) -> u32 {
    // SAFETY: the context pointer is valid while the program runs.
    unsafe { (*ctx.raw()).priority }
}

#[inline(always)]
pub fn set_priority(ctx: &TcContext, priority: u32) {
    // SAFETY: writes a field of the context that tc programs may write.
    unsafe { (*ctx.raw()).priority = priority };
}

/// Returns `skb->mark`.
#[inline(always)]
pub fn mark(ctx: &TcContext) -> u32 {
    // SAFETY: the context pointer is valid while the program runs.
    unsafe { (*ctx.raw()).mark }
}

/// Size of a frame, as `NEIGHBOURS` counts it.
#[derive(Clone, Copy)]
pub struct Size {
    /// Number of packets. A GSO packet counts as the segments into which it will be cut.
    pub packets: u32,
    /// Length of the inner frame, in bytes.
    pub bytes: u32,
}

impl Size {
    /// Returns the size of a frame without outer headers. Call it before the headers are added, as
    /// the kernel then forgets the number of segments.
    #[inline(always)]
    pub fn inner(ctx: &TcContext) -> Self {
        // SAFETY: the context pointer is valid while the program runs.
        let segments = unsafe { (*ctx.raw()).gso_segs };
        Self {
            packets: if segments == 0 { 1 } else { segments },
            bytes: ctx.len(),
        }
    }

    /// Returns the size of a frame behind outer headers of `outer_len` bytes.
    #[inline(always)]
    pub fn outer(ctx: &TcContext, outer_len: u32) -> Self {
        let size = Self::inner(ctx);
        Self {
            bytes: size.bytes.wrapping_sub(outer_len),
            ..size
        }
    }
}

/// Overwrites the start of the packet; `false` if the kernel refuses.
#[inline(always)]
pub fn store<T>(ctx: &TcContext, value: &T) -> bool {
    store_at(ctx, 0, value)
}

/// Overwrites the bytes at `offset`; `false` if the kernel refuses.
#[inline(always)]
pub fn store_at<T>(ctx: &TcContext, offset: usize, value: &T) -> bool {
    // SAFETY: `value` is readable for its size; the kernel checks the packet's bounds.
    unsafe {
        bpf_skb_store_bytes(
            ctx.raw(),
            offset as u32,
            core::ptr::from_ref(value).cast(),
            size_of::<T>() as u32,
            0,
        ) == 0
    }
}

/// Sends the frame into the container behind the port `ifindex`, without the host's network stack.
/// This skips the port's filters, so network policy is applied here.
#[inline(always)]
pub fn redirect_peer(ctx: &TcContext, ifindex: u32) -> i32 {
    if !policy::allows(ctx, ifindex, Direction::Ingress) {
        return DROP;
    }

    // SAFETY: the helpers need only a valid context. The type is set to PACKET_HOST (0) because the
    // container's stack would otherwise drop a frame whose destination isn't the veth's MAC
    // address.
    unsafe {
        if (*ctx.raw()).pkt_type != 0 {
            bpf_skb_change_type(ctx.raw(), 0);
        }
        bpf_redirect_peer(ifindex, 0) as i32
    }
}

/// Sends the frame out of an interface.
#[inline(always)]
pub fn redirect(ifindex: u32) -> i32 {
    // SAFETY: the verifier checks the arguments of this BPF helper.
    unsafe { bpf_redirect(ifindex, 0) as i32 }
}
