//! Cache of the flows that network policy has allowed a moment ago. A missing entry only costs the full evaluation.

use aya_ebpf::btf_maps::PerCpuArray;
use aya_ebpf::helpers::generated::bpf_jiffies64;
use aya_ebpf::macros::btf_map;
use weave_common::policy::{Direction, Flow};

use super::maps::{POLICY_FLOWS, Scratch};
use super::parse::Kind;

const SLOT_BITS: u32 = 10;
/// Life of an entry in ticks of the kernel, which last 1 to 10 ms. It is short, because the cache is not told when a
/// socket closes.
const LIFETIME: u64 = 8;

/// Allowed flow. Its size is one cache line.
#[repr(C)]
pub struct Slot {
    flow: Flow,
    expires: u64,
    generation: u32,
    /// Whether the slot is valid only while the flow has an entry in `POLICY_FLOWS`.
    is_in_table: bool,
}

/// Slots by the hash of a flow. The lowest bit of the index is the direction.
#[btf_map]
pub static POLICY_CACHE: PerCpuArray<Slot, { 1 << SLOT_BITS }> = PerCpuArray::new();

/// Returns the slot of the packet; `None` if its verdict depends on more than flow and direction.
#[inline(always)]
fn slot(scratch: &Scratch) -> Option<&'static mut Slot> {
    let (packet, flow) = (&scratch.packet, &scratch.packet.flow);
    if packet.kind != Kind::Data || packet.has_more_fragments || scratch.is_dry_run || scratch.is_trusted {
        return None;
    }
    let [.., remote, ports, _] = *words(flow);
    // Fibonacci hashing.
    let hash = (remote.rotate_left(40) ^ ports).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> (64 - SLOT_BITS);
    let index = hash as u32 & !1 | u32::from(packet.direction == Direction::Egress);
    // SAFETY: the entry belongs to this CPU, on which programs do not interrupt each other.
    POLICY_CACHE.get_ptr_mut(index).map(|slot| unsafe { &mut *slot })
}

#[inline(always)]
fn words(flow: &Flow) -> &[u64; 6] {
    const { assert!(size_of::<Flow>() == size_of::<[u64; 6]>()) };
    // SAFETY: a flow has this size and alignment, and no padding.
    unsafe { &*core::ptr::from_ref(flow).cast() }
}

#[inline(always)]
fn ticks() -> u64 {
    // SAFETY: plain helper call.
    unsafe { bpf_jiffies64() }
}

/// Returns whether the same rules have allowed the packet's flow a moment ago.
#[inline(always)]
pub fn allows(scratch: &Scratch) -> bool {
    let Some(slot) = slot(scratch) else { return false };
    let (cached, flow) = (words(&slot.flow), words(&scratch.packet.flow));
    let difference = (0..6).fold(0, |bits, i| bits | cached[i] ^ flow[i]);
    difference == 0
        && slot.generation == scratch.settings.generation
        && ticks() < slot.expires
        && (!slot.is_in_table || POLICY_FLOWS.get_ptr(&scratch.packet.flow).is_some())
}

/// Adds the flow of an allowed packet.
#[inline(never)]
pub fn add(scratch: &Scratch) {
    if let Some(slot) = slot(scratch) {
        slot.flow = scratch.packet.flow;
        slot.expires = ticks() + LIFETIME;
        slot.generation = scratch.settings.generation;
        slot.is_in_table = scratch.is_in_table;
    }
}
