//! Log messages about single frames, in the debug build of the programs (feature `log`): which
//! frame was dropped or relayed, and why.

use aya_ebpf::bindings::{__sk_buff, xdp_md};
use aya_ebpf::btf_maps::PerCpuArray;
use aya_ebpf::helpers::bpf_ktime_get_ns;
use aya_ebpf::macros::btf_map;
use aya_ebpf::programs::{TcContext, XdpContext};
use aya_log_ebpf::debug;
use network_types::eth::EthHdr;
use network_types::ip::{Ipv4Hdr, Ipv6Hdr};
use weave_common::Counters;

use crate::context::RawContext as _;
use crate::maps::config;
use crate::outer::{Outer, OuterIp};
use crate::packet::{self, header_at};
use crate::relay::is_vxlan_port;

/// Maximum number of messages per second, CPU and reason. Without a limit, a flood of bad packets
/// would slow down the host and fill its disk.
const MAX_MESSAGES: u32 = 20;

/// Rate limit of one counter: the number of its messages during `second`.
#[repr(C)]
pub struct Messages {
    second: u32,
    count: u32,
}

#[btf_map]
static MESSAGES: PerCpuArray<Messages, { Counters::NAMES.len() }> = PerCpuArray::new();

/// Context of a program, with the frame that it handles.
pub trait Frame {
    /// Logs the frame with the description of a counter, given by its index.
    fn log(&self, counter: usize);
}

impl Frame for TcContext {
    #[inline(always)]
    fn log(&self, counter: usize) {
        // SAFETY: the pointer passed is the context of the running program.
        unsafe { log_skb(self.raw(), counter as u32) };
    }
}

impl Frame for XdpContext {
    #[inline(always)]
    fn log(&self, counter: usize) {
        // SAFETY: the pointer passed is the context of the running program.
        unsafe { log_xdp(self.ctx, counter as u32) };
    }
}

// These are global BPF functions, so that the verifier checks them once instead of at every call.

/// # Safety
/// `skb` is the context of the running program.
#[unsafe(no_mangle)]
#[inline(never)]
unsafe extern "C" fn log_skb(skb: *mut __sk_buff, counter: u32) -> i32 {
    // SAFETY: the caller passes the program's context.
    let ctx = unsafe { TcContext::from_raw(skb) };
    log(
        &ctx,
        ctx.data(),
        ctx.data_end(),
        packet::ifindex(&ctx),
        counter,
    )
}

/// # Safety
/// `xdp` is the context of the running program.
#[unsafe(no_mangle)]
#[inline(never)]
unsafe extern "C" fn log_xdp(xdp: *mut xdp_md, counter: u32) -> i32 {
    let ctx = XdpContext::new(xdp);
    // SAFETY: the context pointer is valid while the program runs.
    let ifindex = unsafe { (*xdp).ingress_ifindex };
    log(&ctx, ctx.data(), ctx.data_end(), ifindex, counter)
}

#[inline(always)]
fn log<C>(ctx: &C, data: usize, data_end: usize, ifindex: u32, counter: u32) -> i32 {
    if !may_log(counter) {
        return 0;
    }

    let reason = reason(counter);
    if let Some(outer) = vxlan::<Ipv4Hdr>(data, data_end) {
        debug!(
            ctx,
            "VXLAN packet from {:i} to {:i} with a frame from {:mac} to {:mac}, at interface {}. {}",
            outer.ip.src_addr,
            outer.ip.dst_addr,
            outer.inner.src_addr,
            outer.inner.dst_addr,
            ifindex,
            reason
        );
    } else if let Some(outer) = vxlan::<Ipv6Hdr>(data, data_end) {
        debug!(
            ctx,
            "VXLAN packet from {:i} to {:i} with a frame from {:mac} to {:mac}, at interface {}. {}",
            outer.ip.src_addr,
            outer.ip.dst_addr,
            outer.inner.src_addr,
            outer.inner.dst_addr,
            ifindex,
            reason
        );
    } else if let Some(eth) = header_at::<EthHdr>(data, data_end, 0) {
        debug!(
            ctx,
            "Frame from {:mac} to {:mac}, EtherType 0x{:x}, at interface {}. {}",
            eth.src_addr,
            eth.dst_addr,
            u16::from_be(eth.ether_type),
            ifindex,
            reason
        );
    }

    0
}

/// Returns the headers, if the frame is a VXLAN packet at one of the overlay's ports.
#[inline(always)]
fn vxlan<I: OuterIp>(data: usize, data_end: usize) -> Option<&'static Outer<I>> {
    header_at::<Outer<I>>(data, data_end, 0).filter(|outer| {
        outer.eth.ether_type == I::ETHER_TYPE
            && outer.ip.is_udp()
            && config().is_some_and(|config| is_vxlan_port(config, outer.udp.dst_port()))
    })
}

#[inline(always)]
fn may_log(counter: u32) -> bool {
    let Some(messages) = MESSAGES.get_ptr_mut(counter) else {
        return false;
    };

    // SAFETY: the helper has no preconditions, and only this CPU uses the entry.
    unsafe {
        let second = (bpf_ktime_get_ns() / 1_000_000_000) as u32;
        if (*messages).second != second {
            *messages = Messages { second, count: 0 };
        }
        (*messages).count += 1;
        (*messages).count <= MAX_MESSAGES
    }
}

/// Length of a description, in bytes, including the spaces that pad it. The length is fixed,
/// because the verifier would otherwise have to follow a loop for each byte.
const REASON_LEN: usize = 120;

/// Size of the table of descriptions. It is padded to a power of two so that a mask can keep an
/// index in bounds, because the verifier does not always recognise a comparison as a bounds check.
const REASONS_LEN: usize = Counters::NAMES.len().next_power_of_two();

/// Descriptions of the counters, as fixed-size byte arrays. `&str` would need pointers, which
/// constants in BPF programs cannot contain.
static REASONS: [[u8; REASON_LEN]; REASONS_LEN] = {
    let mut reasons = [[b' '; REASON_LEN]; REASONS_LEN];
    let mut i = 0;
    while i < Counters::NAMES.len() {
        let text = Counters::DESCRIPTIONS[i].as_bytes();
        let (start, _) = reasons[i].split_at_mut(text.len());
        start.copy_from_slice(text);
        i += 1;
    }
    reasons
};

/// Returns the description of a counter.
#[inline(always)]
fn reason(counter: u32) -> &'static str {
    let text = &REASONS[counter as usize & (REASONS_LEN - 1)];
    // SAFETY: the text was made from a string.
    unsafe { core::str::from_utf8_unchecked(text) }
}
