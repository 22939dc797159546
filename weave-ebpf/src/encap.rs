//! Encapsulates frames for other peers in VXLAN.
//!
//! There are two ways to do that. A `Tunnel` contains prepared outer headers, which are written
//! directly in front of a frame. Alternatively, `set_key` attaches a tunnel key to the frame, and
//! the kernel's VXLAN device adds the headers.

use core::mem::MaybeUninit;

use aya_ebpf::bindings::{
    BPF_F_ADJ_ROOM_ENCAP_L2_ETH, BPF_F_ADJ_ROOM_ENCAP_L4_UDP, BPF_F_ADJ_ROOM_FIXED_GSO,
    BPF_F_ADJ_ROOM_NO_CSUM_RESET, BPF_F_DONT_FRAGMENT, BPF_F_TUNINFO_IPV6, BPF_F_ZERO_CSUM_TX,
    bpf_adj_room_mode, bpf_tunnel_key, bpf_tunnel_key__bindgen_ty_1, bpf_tunnel_key__bindgen_ty_2,
    bpf_tunnel_key__bindgen_ty_3,
};
use aya_ebpf::helpers::generated::{
    bpf_get_hash_recalc, bpf_redirect_neigh, bpf_set_hash, bpf_skb_set_tunnel_key,
};
use aya_ebpf::programs::TcContext;
use network_types::eth::EthHdr;
use network_types::ip::{Ipv4Hdr, Ipv6Hdr};
use network_types::udp::UdpHdr;
use network_types::vxlan::VxlanHdr;
use weave_common::esp::packet_hash;
use weave_common::{Ipv6, MAX_PEERS, NextHop, ROUTED, ipv4};

use crate::context::RawContext as _;
use crate::ecn;
use crate::maps::{count, count_sent};
use crate::outer::{Outer, OuterIp, outer_eth};
use crate::packet::{DROP, NEXT, Size, redirect, set_tc_index, set_word, start_mut, word};

/// `BPF_ADJ_ROOM_ENCAP_L2(14)`: the length of the inner Ethernet header alone. Segmentation (GSO)
/// finds the inner frame by this length. If it included the VXLAN header, TCP would stall.
const ENCAP_L2_LEN: u64 = 14 << 56;
/// Flags of `adjust_room`. Segments keep their size, as the overlay's MTU leaves room for the outer
/// headers.
const FLAGS: u64 = BPF_F_ADJ_ROOM_FIXED_GSO as u64
    | BPF_F_ADJ_ROOM_ENCAP_L4_UDP as u64
    | BPF_F_ADJ_ROOM_NO_CSUM_RESET as u64
    | ENCAP_L2_LEN;
/// The same flags, plus `ENCAP_L2_ETH`, by which network cards recognise a tunnel that they can
/// segment.
const FLAGS_FOR_OFFLOAD: u64 = FLAGS | BPF_F_ADJ_ROOM_ENCAP_L2_ETH as u64;

/// Length of `bpf_tunnel_key` without the local address, in bytes. Unlike the full length, every
/// kernel with the tunnel helpers accepts it.
pub const SHORT_KEY_LEN: u32 = 28;

/// Everything that is needed to send the frames between two MAC addresses in VXLAN.
#[repr(C)]
pub struct Tunnel {
    /// Maximum length of an inner IP packet, in bytes; 0 in the flow cache if there is no tunnel.
    pub mtu: u32,
    egress: Egress,
    /// Bits of the traffic class that the outer header gets.
    copied: u8,
    /// [`Outer`] headers of either family, without lengths and source port.
    headers: MaybeUninit<[u64; size_of::<Outer<Ipv6Hdr>>().div_ceil(8)]>,
}

/// The fields of a [`NextHop`] that are needed to transmit a finished VXLAN packet.
#[repr(C)]
pub struct Egress {
    flags: u32,
    via: u32,
    ifindex: u32,
}

/// Sends one IP frame as [`Tunnel::send`] does.
///
/// This function is not inlined, to save stack space: a program and the functions it calls share
/// 512 bytes.
#[inline(never)]
pub fn send(ctx: &TcContext, inner: &EthHdr, hop: &NextHop, vni: u32) -> i32 {
    let mut tunnel = Tunnel {
        mtu: 0,
        egress: Egress::from_next_hop(hop),
        copied: 0,
        headers: MaybeUninit::uninit(),
    };

    prepare(&mut tunnel, inner, hop, vni);
    tunnel.send(ctx)
}

/// Fills in `tunnel` for frames with the Ethernet header `inner`. It writes in place because
/// returning a new value would need stack space.
#[inline(always)]
pub fn prepare(tunnel: &mut Tunnel, inner: &EthHdr, hop: &NextHop, vni: u32) {
    tunnel.mtu = hop.mtu;
    tunnel.egress = Egress::from_next_hop(hop);
    tunnel.copied = ecn::copied();

    if tunnel.egress.flags & NextHop::IPV6 == 0 {
        tunnel.set_headers::<Ipv4Hdr>(inner, hop, vni);
    } else {
        tunnel.set_headers::<Ipv6Hdr>(inner, hop, vni);
    }
}

impl Tunnel {
    #[inline(always)]
    fn set_headers<I: OuterIp>(&mut self, inner: &EthHdr, hop: &NextHop, vni: u32) {
        let outer = Outer {
            eth: outer_eth::<I>(hop),
            ip: I::new(hop),
            udp: UdpHdr {
                src: [0; 2],
                dst: hop.port.to_be_bytes(),
                len: [0; 2],
                // Zero is valid also over IPv6, as the inner packet has its own checksum (RFC
                // 6935).
                check: [0; 2],
            },
            vxlan: VxlanHdr::new(vni),
            inner: *inner,
        };

        // SAFETY: `headers` has room for the headers of either family.
        unsafe { self.headers.as_mut_ptr().cast::<Outer<I>>().write(outer) };
    }

    /// Adds the outer headers to an IP frame and sends it out of the underlay interface. Returns
    /// [`NEXT`], with the frame unchanged, if the kernel refuses. That happens if the container has
    /// encapsulated the frame itself and it still needs offloads.
    #[inline(always)]
    pub fn send(&self, ctx: &TcContext) -> i32 {
        let size = Size::inner(ctx);
        let written = if self.egress.flags & NextHop::IPV6 == 0 {
            self.write::<Ipv4Hdr>(ctx, size)
        } else {
            self.write::<Ipv6Hdr>(ctx, size)
        };
        if let Err(verdict) = written {
            return verdict;
        }

        if self.egress.via < MAX_PEERS {
            count!(encap);
        }
        self.egress.send(size)
    }

    /// Adds the headers; the error is the frame's verdict.
    #[inline(always)]
    fn write<I: OuterIp>(&self, ctx: &TcContext, size: Size) -> Result<(), i32> {
        let hash = flow_hash(ctx);
        let class = ecn::class(ctx) & self.copied;

        let grow = |flags| {
            ctx.adjust_room(
                Outer::<I>::LEN as i32,
                bpf_adj_room_mode::BPF_ADJ_ROOM_MAC,
                flags | I::ENCAP,
            )
        };
        // Try with the offload flag first. Kernels before 5.13 (commit d01b59c9ae94) don't know
        // `ENCAP_L2_ETH`, and refuse without changing the frame.
        grow(FLAGS_FOR_OFFLOAD)
            .or_else(|_| grow(FLAGS))
            .or(Err(NEXT))?;

        let Some(outer) = start_mut::<Outer<I>>(ctx) else {
            count!(drop_error);
            return Err(DROP);
        };
        let len = size_of::<Outer<I>>();
        for index in 0..len / 8 {
            set_word(outer, 8 * index, word::<u64, _>(&self.headers, 8 * index));
        }
        if !len.is_multiple_of(8) {
            set_word(outer, len - 4, word::<u32, _>(&self.headers, len - 4));
        }

        // The length of a GSO packet may overflow here. That is harmless, because segmentation
        // rewrites it for each segment.
        let udp_len = (size.bytes + (UdpHdr::LEN + VxlanHdr::LEN) as u32) as u16;
        outer.ip.complete(udp_len, hash, class);
        set_word(&mut outer.udp.len, 0, udp_len.to_be());

        // The source port is a hash of the flow in the ephemeral range, as with the kernel's VXLAN
        // device (RFC 7348 section 5).
        set_word(
            &mut outer.udp.src,
            0,
            (0x8000 | (hash ^ (hash >> 16)) as u16).to_be(),
        );

        Ok(())
    }
}

/// Returns the hash of the frame's flow. It is computed only if necessary; packets from connected
/// sockets already have one.
#[inline(always)]
fn flow_hash(ctx: &TcContext) -> u32 {
    // SAFETY: the context pointer is valid while the program runs, and the helper needs nothing
    // else.
    unsafe {
        match (*ctx.raw()).hash {
            0 => bpf_get_hash_recalc(ctx.raw()),
            hash => hash,
        }
    }
}

impl Egress {
    #[inline(always)]
    pub fn from_next_hop(hop: &NextHop) -> Self {
        Self {
            flags: hop.flags,
            via: hop.via,
            ifindex: hop.ifindex,
        }
    }

    /// Sends a VXLAN packet out of the underlay interface. If the next hop's MAC addresses are
    /// unknown, the kernel fills in the outer Ethernet header.
    #[inline(always)]
    pub fn send(&self, size: Size) -> i32 {
        count_sent(self.via, size);
        if self.flags & NextHop::HAS_MACS != 0 {
            return redirect(self.ifindex);
        }

        // SAFETY: null parameters are allowed, and make the kernel look up the route itself.
        unsafe { bpf_redirect_neigh(self.ifindex, core::ptr::null_mut(), 0, 0) as i32 }
    }
}

/// Attaches the tunnel key with which the VXLAN device of `hop` will send the frame; `false` if the
/// kernel refuses. `fragment` allows the outer packet to be fragmented, which the kernel does over
/// IPv4 only.
///
/// This function is not inlined, to save stack space, like [`send`].
#[inline(never)]
pub fn set_key(ctx: &TcContext, hop: &NextHop, vni: u32, ttl: u8, fragment: bool) -> bool {
    count_sent(hop.via, Size::inner(ctx));
    if hop.flags & NextHop::ENCRYPTED != 0 {
        // SAFETY: the verifier checks the arguments of this BPF helper.
        unsafe { bpf_set_hash(ctx.raw(), packet_hash(hop.tunnel, flow_hash(ctx))) };
    }

    let ipv6 = hop.flags & NextHop::IPV6 != 0;
    // Initialize every field explicitly. Zeroing the struct would compile to a call of memset,
    // which the verifier would have to follow for each hop of a flood.
    let mut key = bpf_tunnel_key {
        tunnel_id: vni,
        __bindgen_anon_1: bpf_tunnel_key__bindgen_ty_1 {
            remote_ipv6: key_address(&hop.remote_ip, ipv6),
        },
        // The device adds the ECN field.
        tunnel_tos: ecn::class(ctx) & ecn::copied() & !weave_common::ecn::MASK,
        tunnel_ttl: ttl,
        __bindgen_anon_2: bpf_tunnel_key__bindgen_ty_2 { tunnel_ext: 0 },
        tunnel_label: 0,
        __bindgen_anon_3: bpf_tunnel_key__bindgen_ty_3 {
            local_ipv6: key_address(&hop.local_ip, ipv6),
        },
    };

    let df = if fragment {
        0
    } else {
        BPF_F_DONT_FRAGMENT as u64
    };
    let family = if ipv6 { BPF_F_TUNINFO_IPV6 as u64 } else { 0 };
    let flags = BPF_F_ZERO_CSUM_TX as u64 | df | family;
    let key = core::ptr::from_mut(&mut key);

    // SAFETY: `key` is valid for both lengths. The full length includes the local address, which
    // kernels before 5.19 (commit 26101f5ab6bd) refuse; with the short one, they choose the address
    // from the route.
    unsafe {
        bpf_skb_set_tunnel_key(ctx.raw(), key, size_of::<bpf_tunnel_key>() as u32, flags) == 0
            || bpf_skb_set_tunnel_key(ctx.raw(), key, SHORT_KEY_LEN, flags) == 0
    }
}

/// Converts an address to the format of a tunnel key: IPv4 in host byte order, IPv6 in network byte
/// order.
#[inline(always)]
fn key_address(ip: &Ipv6, ipv6: bool) -> [u32; 4] {
    if ipv6 {
        // SAFETY: both types consist of 16 bytes of integers.
        unsafe { core::mem::transmute::<Ipv6, [u32; 4]>(*ip) }
    } else {
        [u32::from_be_bytes(ipv4(*ip)), 0, 0, 0]
    }
}

/// Sends a frame that has a tunnel key out of the VXLAN device of `hop`.
#[inline(always)]
pub fn send_by_device(ctx: &TcContext, hop: &NextHop) -> i32 {
    set_tc_index(ctx, ROUTED);
    redirect(hop.vxlan_ifindex)
}
