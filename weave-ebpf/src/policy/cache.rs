//! Cache of the flows that network policy has allowed very recently. A miss only costs a full
//! evaluation of the rules.

use aya_ebpf::btf_maps::PerCpuArray;
use aya_ebpf::helpers::generated::bpf_jiffies64;
use aya_ebpf::macros::btf_map;
use weave_common::policy::{Direction, Flow};

use super::maps::Scratch;
use super::parse::PacketKind;

const SLOT_BITS: u32 = 10;
/// Lifetime of an entry in kernel ticks, which last 1 to 10 ms each. It is short because nothing
/// invalidates an entry when its socket closes.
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

/// Returns the cache slot for the packet, or `None` if its verdict depends on more than its flow
/// and direction and so cannot be cached.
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

/// Returns the destination MAC address for the cache key. Bit 48 is set for a packet that has
/// already passed its port: such packets aren't recorded in the flow table, so they must not share
/// entries with other packets.
#[inline(always)]
fn destination(scratch: &Scratch) -> u64 {
    scratch.to_mac | (u64::from(scratch.is_leaving) << 48)
}

#[inline(always)]
fn ticks() -> u32 {
    // SAFETY: the verifier checks the arguments of this BPF helper.
    unsafe { bpf_jiffies64() as u32 }
}

/// Returns whether the current rules have allowed the packet's flow within the last few ticks.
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
