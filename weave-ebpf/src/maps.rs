//! The BPF maps that the forwarding programs share, and helpers that access them.
//!
//! The daemon fills most maps from its forwarding tables. The programs themselves learn the entries
//! of `MACS`, and write the counters and events that the daemon reads.

use aya_ebpf::btf_maps::{Array, HashMap, LpmTrie, LruHashMap, PerCpuArray, RingBuf};
use aya_ebpf::macros::btf_map;
use aya_ebpf::programs::TcContext;
use weave_common::allowed::{self, MAX_PREFIXES};
use weave_common::multicast::{GroupListenerKey, MAX_LISTENERS};
use weave_common::networks::{
    Gateway, MAX_GATEWAYS, MAX_MEMBERS, MAX_SUBNETS, NetworkId, NetworkMemberKey,
};
use weave_common::{
    AddressOwnerEntry, Config, Counters, EVENT_RING_SIZE, FloodHops, Handover, Heartbeat, Ipv6,
    MAX_PEERS, MAX_SOURCES, MacEntry, MacKey, NeighbourTraffic, NextHop, PortSources, RefusedFrame,
    VxlanSender,
};

use crate::packet::Size;
use crate::substitute::Pair;

/// Map flag that allocates memory for entries on demand, instead of preallocating all of them.
const ON_DEMAND: usize = aya_ebpf::bindings::BPF_F_NO_PREALLOC as usize;

/// Placeholder size for maps that the loader resizes according to `--max-containers`.
const SET_BY_LOADER: usize = 1;

/// Configuration of the programs.
#[btf_map]
pub static CONFIG: Array<Config, 1> = Array::new();

/// Version of the contents of all maps, by which the flow cache recognises outdated entries. No
/// value is used twice.
#[btf_map]
pub static GENERATION: Array<u64, 1> = Array::new();

/// End of the lease of an ephemeral host, in nanoseconds since boot; 0 on a permanent host.
#[btf_map]
pub static LEASE: Array<u64, 1> = Array::new();

/// Location of each MAC address: a peer or a local port.
#[btf_map]
pub static MACS: HashMap<MacKey, MacEntry, SET_BY_LOADER> = HashMap::new();

/// Next hop of each peer, by short ID.
#[btf_map]
pub static PEERS: HashMap<u32, NextHop, { MAX_PEERS as usize }> = HashMap::new();

/// Next hops of floods, by the short ID of their origin.
#[btf_map]
pub static FLOODS: HashMap<u32, FloodHops, { MAX_PEERS as usize }> = HashMap::new();

/// Set of the multicast groups that have listeners behind each port and neighbour. The values are
/// always 1.
#[btf_map]
pub static LISTENERS: HashMap<GroupListenerKey, u32, { MAX_LISTENERS as usize }, ON_DEMAND> =
    HashMap::new();

/// Neighbours, by the outer source address of their packets.
#[btf_map]
pub static SENDERS: HashMap<Ipv6, VxlanSender, { MAX_PEERS as usize }> = HashMap::new();

/// Source addresses allowed at each port, by interface index. Ports without an entry are not
/// checked.
#[btf_map]
pub static SOURCES: HashMap<u32, PortSources, { MAX_SOURCES as usize }, ON_DEMAND> = HashMap::new();

/// MAC address that a user has chosen for a container, and its substitute, by the interface index
/// of the port.
#[btf_map]
pub static SUBSTITUTES: HashMap<u32, Pair, { MAX_SOURCES as usize }, ON_DEMAND> = HashMap::new();

/// Latest frame that source validation has dropped at each port, by interface index.
#[btf_map]
pub static REFUSED: HashMap<u32, RefusedFrame, { MAX_SOURCES as usize }, ON_DEMAND> =
    HashMap::new();

/// Addresses that two containers share. Read only with [`Config::HANDS_OVER`].
#[btf_map]
pub static HANDOVERS: HashMap<Ipv6, Handover, { MAX_SOURCES as usize }, ON_DEMAND> = HashMap::new();

/// Interface indices of the ports that the fast path must not bypass; the values are 1. Read only
/// when an address is learnt.
#[btf_map]
pub static LIMITED: HashMap<u32, u32, { MAX_SOURCES as usize }> = HashMap::new();

/// Network of each address of the allocation range. Empty while there is no named network.
#[btf_map]
pub static SUBNETS: LpmTrie<Ipv6, NetworkId, { MAX_SUBNETS as usize }> = LpmTrie::new();

/// Networks of the ports.
#[btf_map]
pub static MEMBERS: HashMap<NetworkMemberKey, u32, { MAX_MEMBERS as usize }, ON_DEMAND> =
    HashMap::new();

/// Gateways on this host, by network.
#[btf_map]
pub static GATEWAYS: HashMap<NetworkId, Gateway, { MAX_GATEWAYS as usize }, ON_DEMAND> =
    HashMap::new();

/// Addresses that each host may use. Read only with [`Config::CHECKS_ADDRESSES`].
#[btf_map]
pub static ALLOWED: LpmTrie<allowed::AllowedKey, allowed::AllowedEntry, { MAX_PREFIXES as usize }> =
    LpmTrie::new();

/// Most recent address that each host tried to use without an entry in `ALLOWED`, by short ID.
#[btf_map]
pub static UNALLOWED: HashMap<u32, RefusedFrame, { MAX_PEERS as usize }, ON_DEMAND> =
    HashMap::new();

/// Owner of each known IP address of the overlay. When the map is full, the kernel evicts the least
/// recently used entries.
#[btf_map]
pub static OWNERS: LruHashMap<Ipv6, AddressOwnerEntry, SET_BY_LOADER> = LruHashMap::new();

/// Packets by verdict and reason.
#[btf_map]
pub static COUNTERS: PerCpuArray<Counters, 1> = PerCpuArray::new();

/// Flag for each neighbour, by short ID: 1 once a frame was sent to it. The daemon resets it to 0.
#[btf_map]
pub static TRAFFIC: Array<u32, { MAX_PEERS as usize }> = Array::new();

/// Traffic of each neighbour, by short ID.
#[btf_map]
pub static NEIGHBOURS: PerCpuArray<NeighbourTraffic, { MAX_PEERS as usize }> = PerCpuArray::new();

/// Events for the daemon.
#[btf_map]
pub static EVENTS: RingBuf<Heartbeat, { EVENT_RING_SIZE as usize }> = RingBuf::new();

/// Adds one to a counter of this CPU. `count!(ctx, NAME)` also logs the frame and the counter's
/// description, if the programs are built with the feature `log`.
macro_rules! count {
    ($ctx:expr, $name:ident) => {{
        crate::maps::count!($name);
        #[cfg(feature = "log")]
        crate::log::Frame::log(
            $ctx,
            core::mem::offset_of!(weave_common::Counters, $name) / size_of::<u64>(),
        );
        #[cfg(not(feature = "log"))]
        let _ = $ctx;
    }};
    ($name:ident) => {
        if let Some(counters) = crate::maps::COUNTERS.get_ptr_mut(0) {
            // SAFETY: the entry belongs to this CPU, on which programs of these types do not
            // interrupt each other.
            unsafe { (*counters).$name += 1 };
        }
    };
}
pub(crate) use count;

/// Returns the source addresses allowed at a port; `None` if the port is not checked.
#[inline(always)]
pub fn source(ifindex: u32) -> Option<&'static PortSources> {
    // SAFETY: a map entry stays valid while the program runs; see `maps::mac`.
    unsafe { SOURCES.get(&ifindex) }
}

/// Returns the configuration; `None` only before the daemon has written it.
#[inline(always)]
pub fn config() -> Option<&'static Config> {
    CONFIG.get(0)
}

/// Returns whether frames may be exchanged with other peers. A refusal is counted.
#[inline(always)]
pub fn is_enabled(ctx: &TcContext, config: &Config) -> bool {
    let enabled = config.flags & Config::ENABLED != 0;
    if !enabled {
        count!(ctx, drop_stopped);
    }
    enabled
}

/// Returns the location of a MAC address.
#[inline(always)]
pub fn mac(address: [u8; 6]) -> Option<&'static MacEntry> {
    // SAFETY: fields are read one by one. An entry that is replaced meanwhile is outdated, but its
    // memory stays valid: BPF hash maps free elements only after an RCU grace period, or reuse them
    // in place.
    unsafe { MACS.get(&MacKey::new(address)) }
}

/// Returns the next hop towards a peer, even if it is currently unusable.
#[inline(always)]
pub fn peer(short_id: u32) -> Option<&'static NextHop> {
    // SAFETY: a map entry stays valid while the program runs; see `maps::mac`.
    unsafe { PEERS.get(&short_id) }
}

/// Returns the next hop towards a peer, if it can be used now.
#[inline(always)]
pub fn usable_next_hop(short_id: u32) -> Option<&'static NextHop> {
    peer(short_id).filter(|hop| hop.flags & NextHop::USABLE != 0)
}

/// Returns the neighbour with this address.
#[inline(always)]
pub fn sender(address: &Ipv6) -> Option<&'static VxlanSender> {
    // SAFETY: a map entry stays valid while the program runs; see `maps::mac`.
    unsafe { SENDERS.get(address) }
}

/// Counts a frame that was received from the neighbour `from`, and accepted.
#[inline(always)]
pub fn count_received(from: u32, size: Size) {
    if let Some(traffic) = NEIGHBOURS.get_ptr_mut(from) {
        // SAFETY: only this CPU uses the entry, and its programs don't interrupt each other.
        unsafe {
            (*traffic).packets_in += u64::from(size.packets);
            (*traffic).bytes_in += u64::from(size.bytes);
        }
    }
}

/// Counts a frame that is sent to the neighbour `via`. The first one after a pause wakes the
/// daemon, which sends frequent heartbeats only while there is traffic.
#[inline(always)]
pub fn count_sent(via: u32, size: Size) {
    if let Some(traffic) = NEIGHBOURS.get_ptr_mut(via) {
        // SAFETY: only this CPU uses the entry, and its programs don't interrupt each other.
        unsafe {
            (*traffic).packets_out += u64::from(size.packets);
            (*traffic).bytes_out += u64::from(size.bytes);
        }
    }

    if let Some(flag) = TRAFFIC.get_ptr_mut(via) {
        // SAFETY: the pointer refers to an aligned integer in the map. If two CPUs race, the daemon
        // merely gets the event twice.
        unsafe {
            if *flag == 0 && EVENTS.output(&Heartbeat::traffic(via), 0).is_ok() {
                *flag = 1;
            }
        }
    }
}
