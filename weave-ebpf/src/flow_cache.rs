//! Flow cache, which stores the results of all lookups for a pair of containers, so that most
//! frames need no hash map lookup.
//!
//! Each CPU has its own arrays, in which a hash of the headers selects one slot. A slot is valid
//! only for the current value of `GENERATION`, which the daemon and `learn.rs` replace after each
//! change of a map. Network policy is never cached here.

use core::mem::offset_of;

use aya_ebpf::btf_maps::PerCpuArray;
use aya_ebpf::helpers::bpf_ktime_get_ns;
use aya_ebpf::macros::btf_map;
use aya_ebpf::programs::TcContext;
use network_types::ip::{Ipv4Hdr, Ipv6Hdr};
use weave_common::Ipv6;

use crate::decap::Delivery;
use crate::maps::GENERATION;
use crate::packet::{ETH_P_IP, ETH_P_IPV6, EthWords, header_at, word};
use crate::shortcut::Shortcut;

const SLOT_BITS: u32 = 9;
/// Number of slots of each cache and CPU.
pub const SLOTS: usize = 1 << SLOT_BITS;

/// Shortcuts for the frames that containers send.
#[btf_map]
pub static TX_CACHE: PerCpuArray<Slot<Shortcut>, SLOTS> = PerCpuArray::new();

/// Destination containers of the frames that arrive in VXLAN.
#[btf_map]
pub static RX_CACHE: PerCpuArray<Slot<Delivery>, SLOTS> = PerCpuArray::new();

/// All parts of a packet on which a cached result depends.
#[repr(C)]
pub struct Key {
    /// Ethernet header of the container's frame.
    pub eth: EthWords,
    /// Result of [`addresses`] for that frame.
    pub addresses: [u64; 4],
    /// Address of the neighbour in `RX_CACHE`, zero in `TX_CACHE`.
    pub neighbour: Ipv6,
    /// Interface index of the container's port in `TX_CACHE`, the VXLAN header in `RX_CACHE`.
    pub origin: u64,
}

#[repr(C)]
pub struct Slot<V> {
    generation: u64,
    key: Key,
    value: V,
}

/// Result of a look-up.
pub enum Entry<V: 'static> {
    Hit(&'static mut V),
    /// The slot has been reassigned to the key, and the caller must overwrite its stale value.
    Miss(&'static mut V),
}

/// Returns the source and destination in the IP header at byte `at`; `None` if the linear part has
/// no such header.
#[inline(always)]
pub fn addresses(ctx: &TcContext, ether_type: u16, at: usize) -> Option<[u64; 4]> {
    match ether_type {
        ETH_P_IP => {
            let ip = header_at::<Ipv4Hdr>(ctx.data(), ctx.data_end(), at)?;
            Some([0, word(ip, offset_of!(Ipv4Hdr, src_addr)), 0, 0])
        }
        ETH_P_IPV6 => {
            let ip = header_at::<Ipv6Hdr>(ctx.data(), ctx.data_end(), at)?;
            let half = |index: usize| word(ip, offset_of!(Ipv6Hdr, src_addr) + 8 * index);
            Some([half(0), half(1), half(2), half(3)])
        }
        _ => None,
    }
}

/// Looks up a key. Must be called before the maps are read, so that a simultaneous change
/// invalidates the result.
#[inline(always)]
pub fn entry<V>(cache: &PerCpuArray<Slot<V>, SLOTS>, key: Key) -> Option<Entry<V>> {
    // SAFETY: the pointer refers to an aligned integer in the map.
    let generation = unsafe { GENERATION.get_ptr(0)?.read_volatile() };

    // Fibonacci hashing.
    let hash = (key.eth[0] ^ (key.eth[1] << 5) ^ key.addresses[1] ^ (key.addresses[3] >> 32))
        .wrapping_mul(0x9e37_79b9_7f4a_7c15);
    // SAFETY: the slot belongs to this CPU, on which the programs do not interrupt each other.
    let slot = unsafe { &mut *cache.get_ptr_mut((hash >> (64 - SLOT_BITS)) as u32)? };

    let differences = (slot.generation ^ generation)
        | (slot.key.eth[0] ^ key.eth[0])
        | (slot.key.eth[1] ^ key.eth[1])
        | (slot.key.addresses[0] ^ key.addresses[0])
        | (slot.key.addresses[1] ^ key.addresses[1])
        | (slot.key.addresses[2] ^ key.addresses[2])
        | (slot.key.addresses[3] ^ key.addresses[3])
        | (slot.key.neighbour[0] ^ key.neighbour[0])
        | (slot.key.neighbour[1] ^ key.neighbour[1])
        | (slot.key.origin ^ key.origin);
    if differences == 0 {
        return Some(Entry::Hit(&mut slot.value));
    }

    slot.generation = generation;
    slot.key = key;
    Some(Entry::Miss(&mut slot.value))
}

/// Invalidates all slots of all CPUs.
#[inline(always)]
pub fn invalidate() {
    if let Some(generation) = GENERATION.get_ptr_mut(0) {
        // SAFETY: the pointer refers to an aligned integer in the map. The new generation is the
        // current time because concurrent increments of a counter could write an old value again.
        unsafe { generation.write_volatile(bpf_ktime_get_ns()) };
    }
}
