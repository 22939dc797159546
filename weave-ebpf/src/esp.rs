//! ESP tunnels that have a *slot*, a number that tells apart tunnels to the same remote address.
//! `ingress` handles their decrypted packets at the xfrm device, and `send_for_sleeve` sends frames
//! from the daemon's sleeve threads into them.

use aya_ebpf::bindings::{BPF_F_INGRESS, bpf_adj_room_mode, bpf_hdr_start_off};
use aya_ebpf::helpers::generated::{
    bpf_redirect, bpf_skb_change_head, bpf_skb_change_tail, bpf_skb_load_bytes_relative,
};
use aya_ebpf::programs::TcContext;
use network_types::ip::Ipv4Hdr;
use weave_common::esp::{EspFrameTrailer, short_id_of};

use crate::context::RawContext as _;
use crate::maps::{config, count};
use crate::outer::{Outer, OuterIp, TTL};
use crate::packet::{
    DROP, ETH_LEN, ETH_P_IP, OK, Size, eth_words, protocol, set_eth_words, start_mut, store,
};
use crate::underlay::is_valid;
use crate::{decap, encap};

/// Outer headers of a decrypted packet. The IPsec states always write an IPv4 header, even on an
/// IPv6 underlay.
type Headers = Outer<Ipv4Hdr>;

/// Length of the shortest packet from which the kernel removes the headers, in bytes.
const MIN_LEN: u32 = (size_of::<Headers>() + Ipv4Hdr::LEN) as u32;
/// Value in the first word of `skb->cb` which shows that the other words contain a [`Decrypted`].
const MAGIC: u32 = 0x7765_6176;

/// Metadata from a frame's removed headers. It reaches the VXLAN device in `skb->cb`.
#[derive(Clone, Copy)]
pub struct Decrypted {
    /// Short ID of the peer whose key has protected the frame.
    pub from: u32,
    pub vni: u32,
    /// Number of GSO segments. It is saved here because the kernel resets it when the headers are
    /// removed.
    pub packets: u32,
    pub ttl: u8,
    /// Traffic class, with the ECN field.
    pub class: u8,
}

impl Decrypted {
    #[inline(always)]
    fn write(self, ctx: &TcContext) {
        // SAFETY: writes words of the context that tc programs may write, one at a time as the
        // verifier demands.
        let set =
            |index: usize, word| unsafe { (&raw mut (*ctx.raw()).cb[index]).write_volatile(word) };
        set(0, MAGIC);
        set(1, self.from);
        set(2, self.vni);
        set(3, self.packets);
        set(4, (u32::from(self.class) << 8) | u32::from(self.ttl));
    }

    /// Reads the metadata from `skb->cb`. Use it only for a frame without a tunnel key: frames from
    /// the network always have one, so they cannot forge this metadata.
    #[inline(always)]
    pub fn read(ctx: &TcContext) -> Option<Self> {
        // SAFETY: the context pointer is valid while the program runs.
        let get = |index: usize| unsafe { (&raw const (*ctx.raw()).cb[index]).read_volatile() };
        if get(0) != MAGIC {
            return None;
        }

        Some(Self {
            from: get(1),
            vni: get(2),
            packets: get(3),
            ttl: get(4) as u8,
            class: (get(4) >> 8) as u8,
        })
    }
}

/// Decapsulates a decrypted packet, and redirects the inner frame to the program of the VXLAN
/// device. Nothing enters the host's stack here.
///
/// The detour makes the kernel parse the frame's protocol again, and forget that the frame was
/// decrypted. Otherwise the container would drop it for not matching any IPsec policy.
#[inline(always)]
pub fn ingress(ctx: &TcContext) -> i32 {
    let Some(config) = config() else {
        return DROP;
    };

    if normalize(ctx).is_none() || decapsulate(ctx).is_none() {
        count!(drop_malformed);
        return DROP;
    }

    // SAFETY: the verifier checks the arguments of this BPF helper.
    unsafe { bpf_redirect(config.vxlan_ifindex, BPF_F_INGRESS as u64) as i32 }
}

/// Makes the packet begin with [`Headers`] in its linear part, and pads a very short frame as
/// Ethernet would.
#[inline(always)]
fn normalize(ctx: &TcContext) -> Option<()> {
    let skb = ctx.raw();
    let mut ip_len = 0_u16;
    let from_ip = bpf_hdr_start_off::BPF_HDR_START_NET;
    let offset = core::mem::offset_of!(Ipv4Hdr, tot_len) as u32;
    // SAFETY: `ip_len` is writable for two bytes.
    let error = unsafe {
        bpf_skb_load_bytes_relative(skb.cast(), offset, (&raw mut ip_len).cast(), 2, from_ip)
    };
    if error != 0 || protocol(ctx) != ETH_P_IP {
        return None;
    }

    // The packet still starts with the underlay's link header. If the underlay has none, add room
    // for one.
    match ctx.len().wrapping_sub(u16::from_be(ip_len).into()) as usize {
        ETH_LEN => {}
        // SAFETY: the verifier checks the arguments of this BPF helper.
        0 if unsafe { bpf_skb_change_head(skb, ETH_LEN as u32, 0) } == 0 => {}
        _ => return None,
    }

    if start_mut::<Headers>(ctx).is_none() {
        ctx.pull_data(size_of::<Headers>() as u32).ok()?;
    }

    // SAFETY: the verifier checks the arguments of this BPF helper.
    (ctx.len() >= MIN_LEN || unsafe { bpf_skb_change_tail(skb, MIN_LEN, 0) } == 0).then_some(())
}

/// Removes the outer headers, and saves their relevant fields as a [`Decrypted`]. The UDP ports
/// aren't checked, because a tunnel carries nothing but VXLAN.
#[inline(always)]
fn decapsulate(ctx: &TcContext) -> Option<()> {
    let outer = start_mut::<Headers>(ctx)?;
    if !outer.ip.is_udp() || !is_valid(&outer.vxlan) {
        return None;
    }

    let decrypted = Decrypted {
        from: short_id_of(outer.ip.src_addr)?.into(),
        vni: outer.vxlan.vni(),
        packets: Size::inner(ctx).packets,
        ttl: outer.ip.ttl,
        class: outer.ip.tos,
    };
    decrypted.write(ctx);

    let inner = eth_words(&outer.inner);
    let mode = bpf_adj_room_mode::BPF_ADJ_ROOM_MAC;
    ctx.adjust_room(-(Headers::LEN as i32), mode, decap::FLAGS)
        .ok()?;
    set_eth_words(start_mut(ctx)?, inner);
    Some(())
}

/// Sends a frame with an [`EspFrameTrailer`], which the daemon has written to the VXLAN device.
#[inline(never)]
pub fn send_for_sleeve(ctx: &TcContext) -> i32 {
    let len = ctx.len().wrapping_sub(size_of::<EspFrameTrailer>() as u32);
    if let Ok(trailer) = ctx.load::<EspFrameTrailer>(len as usize)
        // SAFETY: the verifier checks the arguments of this BPF helper.
        && unsafe { bpf_skb_change_tail(ctx.raw(), len, 0) } == 0
        && store(ctx, &trailer.macs)
        && encap::set_key(ctx, &trailer.hop, trailer.vni, TTL, false)
    {
        return OK;
    }

    count!(drop_error);
    DROP
}
