//! Decides whether a frame may bypass the bridge, on a host that applies NAT to connections between
//! containers, as kube-proxy does for Services.
//!
//! Connection tracking must see every flow. It translates replies back, and changes the source port
//! of a flow that would otherwise collide with a translated one. So the first and last packets of
//! each flow cross the bridge. Once the firewall has marked a packet as tracked and untranslated,
//! its flow gets permission to bypass the bridge for a few seconds. The first packet after that
//! crosses the bridge again, which renews both the conntrack entry and the permission.

use aya_ebpf::Global;
use aya_ebpf::bindings::__sk_buff;
use aya_ebpf::btf_maps::Array;
use aya_ebpf::helpers::generated::bpf_jiffies64;
use aya_ebpf::macros::btf_map;
use aya_ebpf::programs::TcContext;
use network_types::ip::{Ipv4Hdr, Ipv6Hdr};
use weave_common::policy::{ICMPV6, TCP, UDP, mark};

use crate::context::RawContext as _;
use crate::packet::{ETH_LEN, ETH_P_IP, ETH_P_IPV6, IPV4_NO_OPTIONS};

/// Offset of the flags in a TCP header, in bytes.
const TCP_FLAGS: usize = 13;
const FIN: u8 = 0x01;
const SYN: u8 = 0x02;
const RST: u8 = 0x04;
const PSH: u8 = 0x08;
/// Bits of the second word of an IPv4 header that mark a fragment: "more fragments" and the offset.
const FRAGMENT: u32 = 0x3fff;
/// Lifetime of a bypass permission in kernel ticks, which is 2 to 20 s. It must be below the 30 s
/// for which connection tracking remembers a UDP flow.
const LIFETIME: u32 = 2048;
const SLOT_BITS: u32 = 16;

/// Zero on a host without such NAT, where the verifier then removes this code. Otherwise it is the
/// secret seed of the flow hash, so that a container cannot target the slot of another container's
/// flow.
#[unsafe(no_mangle)]
static HOST_NAT: Global<u32> = Global::new(0);

/// Flows that may bypass the bridge, indexed by their hash. The upper half of a value contains
/// further bits of the hash, and the lower half the tick at which permission was granted. A flow
/// whose slot is occupied stays on the bridge.
#[btf_map]
pub static BYPASS_FLOWS: Array<u64, { 1 << SLOT_BITS }> = Array::new();

/// Returns whether this host translates connections between containers.
#[inline(always)]
pub fn is_on() -> bool {
    HOST_NAT.load() != 0
}

/// Returns whether the frame at byte `start` may skip the bridge.
#[inline(always)]
pub fn may_skip_bridge(ctx: &TcContext, start: u32) -> bool {
    // SAFETY: the pointer passed is the context of the running program.
    !is_on() || unsafe { bypass_flow(ctx.raw(), start, 0) } != 0
}

/// Grants bypass permission to the flow of a frame that leaves the bridge, if its `skb->priority`
/// shows that the firewall has marked it as tracked.
#[inline(always)]
pub fn observe(ctx: &TcContext, priority: u32) {
    if is_on() && priority == mark::TRACKED {
        // SAFETY: the pointer passed is the context of the running program.
        core::hint::black_box(unsafe { bypass_flow(ctx.raw(), 0, 1) });
    }
}

/// Returns 1 if the frame may skip the bridge. If `permit` is 1, its flow gets that permission.
/// This is a global function, which the verifier checks once.
///
/// # Safety
/// `skb` is the context of the running program.
#[unsafe(no_mangle)]
#[inline(never)]
pub unsafe extern "C" fn bypass_flow(skb: *mut __sk_buff, start: u32, permit: u32) -> i32 {
    // SAFETY: the caller passes the program's context.
    let ctx = unsafe { TcContext::from_raw(skb) };

    i32::from(skips_bridge(&ctx, start as usize + ETH_LEN, permit != 0) == Some(true))
}

/// Implements `bypass_flow` for the packet whose IP header is at byte `at`.
#[inline(always)]
fn skips_bridge(ctx: &TcContext, at: usize, permit: bool) -> Option<bool> {
    let seed = u64::from(HOST_NAT.load());
    let (protocol, source, destination, at) = match ctx.load::<u16>(at - 2).ok()? {
        ETH_P_IP => {
            let [first, fragment, third, source, destination] = ctx.load::<[u32; 5]>(at).ok()?;
            if first as u8 != IPV4_NO_OPTIONS || u32::from_be(fragment) & FRAGMENT != 0 {
                return None;
            }
            let end = |address: u32| (seed << 32) | u64::from(address);
            (
                (third >> 8) as u8,
                end(source),
                end(destination),
                at + Ipv4Hdr::LEN,
            )
        }
        ETH_P_IPV6 => {
            let [first, a, b, c, d] = ctx.load::<[u64; 5]>(at).ok()?;
            let end = |high: u64, low: u64| mix(high ^ seed) ^ low;
            ((first >> 48) as u8, end(a, b), end(c, d), at + Ipv6Hdr::LEN)
        }
        _ => return Some(true),
    };

    let ports: u32 = ctx.load(at).ok()?;
    let flags = match protocol {
        // The first byte is the ICMPv6 type. Only errors (below 128) need the bridge, because they
        // may quote a translated packet. ICMP for IPv4 always takes the bridge, because Weave Net's
        // policies filter it there until weave enforces its own.
        ICMPV6 => return Some(ports as u8 >= 128),
        TCP => ctx.load::<u8>(at + TCP_FLAGS).ok()?,
        UDP => PSH,
        _ => return None,
    };

    // Add the hashes of the two ends, so that both directions of a flow use the same slot.
    let end = |address, port: u32| mix(mix(address) ^ u64::from(port));
    let hash = mix(
        end(source, ports & 0xffff).wrapping_add(end(destination, ports >> 16))
            ^ u64::from(protocol),
    );
    let slot = BYPASS_FLOWS.get_ptr_mut(hash as u32 & ((1 << SLOT_BITS) - 1))?;

    // SAFETY: the helper has no preconditions. `slot` points to an aligned integer in the map,
    // which all CPUs read and write atomically.
    unsafe {
        let now = bpf_jiffies64() as u32;
        let found = slot.read_volatile();
        let is_live = found >> 32 != 0 && now.wrapping_sub(found as u32) < LIFETIME;
        let is_ours = (found ^ hash) >> 32 == 0;

        let granted_at = |tick: u32| (hash >> 32 << 32) | u64::from(tick);

        if flags & (FIN | RST) != 0 {
            if is_ours {
                slot.write_volatile(0);
            }
        } else if flags & SYN != 0 {
            // An expired permission, which the ACK that completes the handshake renews.
            if is_ours || !is_live {
                slot.write_volatile(granted_at(now.wrapping_sub(LIFETIME)));
            }
        } else if is_live {
            return Some(is_ours);
        } else if permit && (is_ours || flags & PSH != 0) {
            // The last ACK of a connection gets no slot. On a busy node, closed connections would
            // otherwise occupy all of them.
            slot.write_volatile(granted_at(now));
        }

        Some(false)
    }
}

#[inline(always)]
fn mix(value: u64) -> u64 {
    let product = value.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    product ^ (product >> 32)
}
