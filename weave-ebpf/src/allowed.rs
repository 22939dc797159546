//! Enforces which IP addresses each host may use, in a cluster with host keys. It applies the rules
//! of [`weave_common::allowed`] to outgoing and incoming frames (wire.md 13.11).
//!
//! A frame is first parsed into the per-CPU map `PACKET`, and the other functions read it from
//! there. The parsed form would not fit on the stack, and global functions cannot take pointers in
//! Linux 5.10.

use core::mem::offset_of;

use aya_ebpf::bindings::__sk_buff;
use aya_ebpf::btf_maps::{PerCpuArray, lpm_trie};
use aya_ebpf::helpers::bpf_ktime_get_ns;
use aya_ebpf::macros::btf_map;
use aya_ebpf::programs::TcContext;
use bytemuck::Pod;
use network_types::eth::EthHdr;
use network_types::ip::Ipv6Hdr;
use weave_common::allowed::{
    Admission, AllowedEntry, AllowedKey, AllowedTable, Audience, Frame, FrameRoute, MacAuthority,
    Packet,
};
use weave_common::{Config, Ipv6, MAX_PEERS, MacEntry, RefusedFrame};

use crate::context::RawContext as _;
use crate::flow_cache::Entry::{Hit, Miss};
use crate::flow_cache::{self, SLOTS, Slot};
use crate::maps::{ALLOWED, OWNERS, UNALLOWED, config, count, mac};
use crate::packet::{ETH_LEN, ETH_P_IPV6, eth_words, header_at, store, word};

/// Hop limit that identifies neighbour discovery. Such packets are never cached, because their
/// admission depends on more than their addresses.
pub const DISCOVERY_HOP_LIMIT: u8 = 255;

// Kinds of cached look-up. A cache key combines one of them with a peer's short ID.
const ROUTE: u32 = 1 << 16;
const ADMIT: u32 = 2 << 16;
const ADMIT_RELAYED: u32 = 3 << 16;
/// Result of a cache miss.
const UNKNOWN: u32 = u32::MAX;

// Special values that the routing functions return instead of a peer's short ID.
/// No peer: the destination MAC address is unknown or a group, and the frame is flooded.
pub const ALL: u32 = MAX_PEERS;
/// The frame must not be sent.
pub const NOBODY: u32 = MAX_PEERS + 1;

/// Frame that this CPU has parsed last.
#[btf_map]
static PACKET: PerCpuArray<Packet, 1> = PerCpuArray::new();

/// Results of [`route`] and [`admit`]. Encrypted frames use no other flow cache, and a look-up in
/// `ALLOWED` takes several hundred instructions.
#[btf_map]
static ALLOWED_CACHE: PerCpuArray<Slot<u32>, SLOTS> = PerCpuArray::new();

/// Returns whether the cluster has host keys.
#[inline(always)]
pub fn is_on(config: &Config) -> bool {
    config.flags & Config::CHECKS_ADDRESSES != 0
}

/// Returns whether hosts pass on the floods of other hosts.
#[inline(always)]
pub fn relays_floods(config: &Config) -> bool {
    config.flags & Config::SHARES_TREE != 0
}

/// Returns the peer to which an outgoing frame should be sent, or [`ALL`] or [`NOBODY`]. `by_mac`
/// is the peer at which the destination MAC address was learnt, or [`ALL`]. Refusals are counted.
#[inline(always)]
pub fn route(ctx: &TcContext, config: &Config, by_mac: u32) -> u32 {
    if !is_on(config) {
        return by_mac;
    }

    let known = cached(ctx, ROUTE | by_mac, UNKNOWN);
    if known != UNKNOWN {
        return known;
    }

    parse(ctx, 0);
    let peer = route_packet(by_mac);
    if peer == NOBODY {
        count!(ctx, drop_unallowed_destination);
        core::hint::black_box(record_refusal(by_mac, 1));
    } else if peer != config.short_id
        && admit_packet(config.short_id, 0) == Admission::Refused as u32
    {
        // The receiver will refuse this frame's source address. Send it anyway, but record the
        // refusal so that this host's operator sees the problem too.
        count!(ctx, sent_unallowed);
        core::hint::black_box(record_refusal(config.short_id, 0));
    } else {
        core::hint::black_box(cached(ctx, ROUTE | by_mac, peer));
    }

    peer
}

/// Returns whether [`route`] would simply choose `by_mac`, without counting any refusal.
#[inline(always)]
pub fn agrees(ctx: &TcContext, config: &Config, by_mac: u32) -> bool {
    if !is_on(config) {
        return true;
    }

    parse(ctx, 0);
    route_packet(by_mac) == by_mac && admit_packet(config.short_id, 0) != Admission::Refused as u32
}

/// Checks the source address of a frame from the peer `src`, and returns how far the frame may be
/// trusted for MAC learning. Returns `None`, and counts that, if the frame is refused.
#[inline(always)]
pub fn admit(ctx: &TcContext, config: &Config, src: u32, is_relayed: bool) -> Option<MacAuthority> {
    if !is_on(config) {
        return Some(MacAuthority::Unchecked);
    }

    let question = src | if is_relayed { ADMIT_RELAYED } else { ADMIT };
    let mut admission = cached(ctx, question, UNKNOWN);
    if admission == UNKNOWN || admission == Admission::Refused as u32 {
        parse(ctx, 0);
        admission = admit_packet(src, is_relayed.into());
        core::hint::black_box(cached(ctx, question, admission));
    }

    if admission != Admission::Refused as u32 {
        return Some(MacAuthority::of(
            admission == Admission::Granted as u32,
            is_relayed,
        ));
    }

    if is_relayed {
        count!(flood_filtered);
    } else {
        count!(ctx, drop_unallowed_source);
        core::hint::black_box(record_refusal(src, 0));
    }

    None
}

/// Like [`admit`], for a frame that begins at byte `start` and comes directly from `src`. It
/// succeeds only if the source address alone justifies admission, so that the result can be cached.
/// Counts nothing.
#[inline(always)]
pub fn admit_by_address(ctx: &TcContext, start: u32, src: u32) -> Option<MacAuthority> {
    parse(ctx, start);
    let admission = admit_packet(src, 0);
    let is_granted = admission == Admission::Granted as u32;
    (is_granted || admission == Admission::Owned as u32)
        .then_some(MacAuthority::of(is_granted, false))
}

/// Rewrites a frame's destination MAC address to that of the local interface which owns its
/// destination IP address, and returns where that interface is. This guards against a stale or
/// poisoned neighbour cache at the sender.
#[inline(never)]
pub fn readdress(ctx: &TcContext) -> Option<&'static MacEntry> {
    parse(ctx, 0);
    let ip = PACKET.get(0)?.addressee()?;
    // SAFETY: a map entry stays valid while the program runs; see `maps::mac`.
    let address = unsafe { OWNERS.get(&ip) }?.mac;
    let to = mac(address).filter(|to| to.flags & MacEntry::LOCAL != 0)?;
    count!(readdressed);
    store(ctx, &address).then_some(to)
}

/// Returns whether a flooded frame must be withheld from a neighbour, and counts that. Nothing is
/// withheld if hosts relay floods, because the neighbour then has to pass all of them on.
#[inline(always)]
pub fn is_hidden(ctx: &TcContext, neighbour: u32) -> bool {
    if !config().is_some_and(|config| is_on(config) && !relays_floods(config)) {
        return false;
    }

    parse(ctx, 0);
    let has_entry = |packet: &Packet| look_up(AllowedKey::HIDDEN | neighbour, packet.source()) != 0;
    let is_hidden = PACKET.get(0).is_some_and(has_entry);
    if is_hidden {
        count!(flood_hidden);
    }

    is_hidden
}

/// Returns [`ALL`] if a flood should follow the spanning tree. In a partial mesh, ARP and neighbour
/// discovery are not flooded: for those it returns the peer that owns the requested address, or
/// else [`NOBODY`].
#[inline(always)]
pub fn flood_route(ctx: &TcContext, config: &Config) -> u32 {
    if !is_on(config) || !relays_floods(config) {
        return ALL;
    }

    parse(ctx, 0);
    route_flood(config.short_id)
}

/// Frame that begins at byte `start` of a packet.
struct Inner {
    ctx: TcContext,
    start: usize,
}

impl Frame for Inner {
    #[inline(always)]
    fn read<T: Pod>(&self, at: usize) -> Option<T> {
        self.ctx.load(self.start + at).ok()
    }
}

/// Adapter that lets the shared rules query the map `ALLOWED`. Hosts are identified by their short
/// IDs.
struct Trie;

impl AllowedTable for Trie {
    type Host = u32;

    #[inline(always)]
    fn owns(&self, host: u32, ip: Ipv6) -> bool {
        let entry =
            look_up(AllowedKey::RECEIVERS, ip) & (AllowedEntry::OWNER | AllowedEntry::SHORT_ID);
        entry == AllowedEntry::OWNER | host as u16
    }

    #[inline(always)]
    fn is_granted(&self, host: u32, ip: Ipv6) -> bool {
        look_up(AllowedKey::GRANTS | host, ip) != 0
    }

    #[inline(always)]
    fn is_foreign(&self, host: u32, ip: Ipv6) -> bool {
        look_up(AllowedKey::HIDDEN | host, ip) != 0
    }

    #[inline(always)]
    fn receiver(&self, ip: Ipv6) -> Option<u32> {
        let entry = look_up(AllowedKey::RECEIVERS, ip);
        (entry & AllowedEntry::HOST != 0).then_some((entry & AllowedEntry::SHORT_ID).into())
    }

    #[inline(always)]
    fn is_broadcast(&self, ip: Ipv6) -> bool {
        look_up(AllowedKey::RECEIVERS, ip) & AllowedEntry::BROADCAST != 0
    }
}

#[inline(always)]
fn parse(ctx: &TcContext, start: u32) {
    // SAFETY: the pointer passed is the context of the running program.
    core::hint::black_box(unsafe { parse_packet(ctx.raw(), start) });
}

#[inline(always)]
fn cached(ctx: &TcContext, question: u32, answer: u32) -> u32 {
    // SAFETY: the pointer passed is the context of the running program.
    unsafe { cached_answer(ctx.raw(), question, answer) }
}

/// Returns the value of the longest prefix that matches `ip` in one key space of `ALLOWED`, or 0 if
/// none matches.
#[inline(always)]
fn look_up(space: u32, ip: Ipv6) -> u16 {
    allowed_entry(space, ip[0], ip[1]) as u16
}

// The `no_mangle` functions below are global BPF functions, which the verifier checks once instead
// of at every call. They must return a value, so callers that ignore it use `black_box` to stop the
// compiler from removing it.

/// Parses the frame at byte `start` into `PACKET`.
///
/// # Safety
/// `skb` is the context of the running program.
#[unsafe(no_mangle)]
#[inline(never)]
unsafe extern "C" fn parse_packet(skb: *mut __sk_buff, start: u32) -> u32 {
    let Some(packet) = PACKET.get_ptr_mut(0) else {
        return 0;
    };

    let frame = Inner {
        // SAFETY: the caller passes the program's context.
        ctx: unsafe { TcContext::from_raw(skb) },
        start: start as usize,
    };
    // SAFETY: the entry belongs to this CPU, on which the programs do not interrupt each other.
    unsafe { (*packet).read(&frame) };
    1
}

/// Returns the [`Admission`] of `PACKET`.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn admit_packet(origin: u32, is_relayed: u32) -> u32 {
    let Some(packet) = PACKET.get(0) else {
        return Admission::Refused as u32;
    };
    packet.admit(&Trie, origin, is_relayed != 0) as u32
}

/// Returns the result of [`route`] for `PACKET`.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn route_packet(by_mac: u32) -> u32 {
    let Some(packet) = PACKET.get(0) else {
        return NOBODY;
    };

    match packet.route(&Trie, (by_mac != ALL).then_some(by_mac)) {
        FrameRoute::ByMac => by_mac,
        FrameRoute::To(peer) => peer,
        FrameRoute::Refused => NOBODY,
    }
}

/// Returns the result of [`flood_route`] for `PACKET`.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn route_flood(own_id: u32) -> u32 {
    match PACKET.get(0).and_then(Packet::audience) {
        None => ALL,
        Some(Audience::Users(ip)) => match Trie.receiver(ip) {
            Some(peer) if peer != own_id && Trie.owns(peer, ip) => peer,
            _ => NOBODY,
        },
        Some(Audience::Clients(_) | Audience::All) => NOBODY,
    }
}

/// Records that a peer isn't allowed to use the source address of `PACKET`, or its destination
/// address, so that `weave doctor` can report it.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn record_refusal(peer: u32, is_destination: u32) -> u32 {
    let Some(packet) = PACKET.get(0) else {
        return 0;
    };

    let ip = if is_destination == 0 {
        packet.claimed()
    } else {
        packet.addressee().unwrap_or_default()
    };
    if peer == ALL || ip[0] | ip[1] == 0 {
        return 0;
    }

    let refusal = RefusedFrame {
        // SAFETY: the verifier checks the arguments of this BPF helper.
        time_ns: unsafe { bpf_ktime_get_ns() },
        ip,
        ..RefusedFrame::default()
    };
    UNALLOWED.insert(&peer, &refusal, 0).is_ok().into()
}

/// Returns the result of [`look_up`] for the address with these two halves.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn allowed_entry(space: u32, high: u64, low: u64) -> u32 {
    let key = lpm_trie::Key::new(AllowedKey::BITS, AllowedKey::new(space, [high, low]));
    ALLOWED.get(&key).map_or(0, |entry| entry.value.into())
}

/// Reads or writes the cache for one kind of lookup, `question`, on a frame. If `answer` is
/// [`UNKNOWN`], returns the cached result, or [`UNKNOWN`] on a miss. Otherwise stores `answer`,
/// unless a map has changed since the miss.
///
/// # Safety
/// `skb` is the context of the running program.
#[unsafe(no_mangle)]
#[inline(never)]
unsafe extern "C" fn cached_answer(skb: *mut __sk_buff, question: u32, answer: u32) -> u32 {
    // SAFETY: the caller passes the program's context.
    let ctx = unsafe { TcContext::from_raw(skb) };
    let key = cache_key(&ctx, question);
    match key.and_then(|key| flow_cache::entry(&ALLOWED_CACHE, key)) {
        Some(Hit(slot)) if answer == UNKNOWN => return *slot,
        Some(Hit(slot)) => *slot = answer,
        Some(Miss(slot)) => *slot = UNKNOWN,
        None => {}
    }

    UNKNOWN
}

/// Returns the cache key for a frame, or `None` if the result depends on more than its Ethernet
/// header and IP addresses.
#[inline(always)]
fn cache_key(ctx: &TcContext, question: u32) -> Option<flow_cache::Key> {
    const HOP_LIMIT: usize = ETH_LEN + offset_of!(Ipv6Hdr, hop_limit);

    let start = header_at::<[u8; HOP_LIMIT + 1]>(ctx.data(), ctx.data_end(), 0)?;
    let ether_type = word(start, offset_of!(EthHdr, ether_type));
    if ether_type == ETH_P_IPV6 && start[HOP_LIMIT] == DISCOVERY_HOP_LIMIT {
        return None;
    }

    Some(flow_cache::Key {
        eth: eth_words(start),
        addresses: flow_cache::addresses(ctx, ether_type, ETH_LEN)?,
        neighbour: [0; 2],
        origin: question.into(),
    })
}
