//! Cache of the flows that network policy has allowed a moment ago. A missing entry only costs the
//! full evaluation.

use aya_ebpf::btf_maps::PerCpuArray;
use aya_ebpf::helpers::generated::bpf_jiffies64;
use aya_ebpf::macros::btf_map;
use weave_common::policy::{Direction, Flow};

use super::maps::Scratch;
use super::parse::PacketKind;

const SLOT_BITS: u32 = 10;
/// Life of an entry in ticks of the kernel, which last 1 to 10 ms. It is short, because the cache
/// is not told when a socket closes.
const LIFETIME: u32 = 8;

/// Allowed flow. Its size is one cache line.
#[repr(C)]
pub struct Slot {
    flow: Flow,
    /// See [`destination`].
    to_mac: u64,
    generation: u32,
    /// Lower half of the tick at which the slot was filled.
    filled: u32,
}

/// Slots by the hash of a flow. The lowest bit of the index is the direction.
#[btf_map]
pub static POLICY_CACHE: PerCpuArray<Slot, { 1 << SLOT_BITS }> = PerCpuArray::new();

/// Returns the slot of the packet; `None` if its verdict depends on more than flow and direction.
#[inline(always)]
fn slot(scratch: &Scratch) -> Option<&'static mut Slot> {
    let packet = &scratch.packet;
    let flow = &scratch.packet.flow;
    let is_plain = packet.kind == PacketKind::Data && !packet.has_more_fragments && !packet.has_fin;
    if !is_plain || scratch.is_dry_run || scratch.is_trusted || scratch.is_flooded() {
        return None;
    }

    let [.., remote, ports, _] = *flow.words();
    // Fibonacci hashing.
    let hash =
        (remote.rotate_left(40) ^ ports).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> (64 - SLOT_BITS);
    let index = (hash as u32 & !1) | u32::from(packet.direction == Direction::Egress);

    // SAFETY: the entry belongs to this CPU, on which programs do not interrupt each other.
    POLICY_CACHE
        .get_ptr_mut(index)
        .map(|slot| unsafe { &mut *slot })
}

/// Returns the destination's MAC address, with a flag in bit 48 for a packet that has already
/// passed its port. Such a packet is not recorded in the flow table.
#[inline(always)]
fn destination(scratch: &Scratch) -> u64 {
    scratch.to_mac | (u64::from(scratch.is_leaving) << 48)
}

#[inline(always)]
fn ticks() -> u32 {
    // SAFETY: plain helper call.
    unsafe { bpf_jiffies64() as u32 }
}

/// Returns whether the same rules have allowed the packet's flow a moment ago.
#[inline(always)]
pub fn allows(scratch: &Scratch) -> bool {
    let Some(slot) = slot(scratch) else {
        return false;
    };
    slot.flow.is_same(&scratch.packet.flow)
        && slot.generation == scratch.settings.generation
        && ticks().wrapping_sub(slot.filled) < LIFETIME
        && slot.to_mac == destination(scratch)
}

/// Adds the flow of an allowed packet.
#[inline(never)]
pub fn add(scratch: &Scratch) {
    if let Some(slot) = slot(scratch) {
        slot.flow = scratch.packet.flow;
        slot.filled = ticks();
        slot.generation = scratch.settings.generation;
        slot.to_mac = destination(scratch);
    }
}
