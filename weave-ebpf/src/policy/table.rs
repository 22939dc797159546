//! Tables of the flows that network policy has allowed (control.md 6.3).
//!
//! Each port's table is a set-associative cache with several levels. Sets are created on first use,
//! so memory grows with the number of live flows, and a full table evicts only its own entries.
//! Entries are written without a lock. If two CPUs collide, an entry is lost, and the flow's next
//! packet creates it again.

use aya_ebpf::bindings::BPF_NOEXIST;
use aya_ebpf::helpers::generated::bpf_map_lookup_elem;
use weave_common::policy::{
    Direction, FLOW_LEVELS, Flow, FlowSet, FlowSetKey, FlowState, ICMP, ICMPV6, TCP,
};

use super::maps::{POLICY_JOBS, POLICY_TRACKED, Scratch, now_s};
use super::parse::{Packet, PacketKind};
use super::rules::full_length_key;

/// Packet whose flow a table operation applies to.
#[derive(Clone, Copy)]
pub enum Subject {
    /// [`Scratch::packet`]. Its entry is valid only while the remote address still belongs to the
    /// same container.
    Packet = 0,
    /// [`Scratch::related`].
    Related = RELATED as isize,
}

// Flags of `policy_table`.
const EGRESS: u32 = Direction::Egress as u32;
const RELATED: u32 = 2;
const RENEW: u32 = 4;
const ADD: u32 = 8;

/// Returns whether the flow has begun in the direction `origin`.
#[inline(always)]
pub fn has(scratch: &Scratch, subject: Subject, origin: Direction) -> bool {
    policy_table(scratch.job, subject as u32 | origin as u32) != 0
}

/// As [`has`] for the current packet, and extends the life of the entry.
#[inline(always)]
pub fn renew(scratch: &Scratch, origin: Direction) -> bool {
    policy_table(scratch.job, RENEW | origin as u32) != 0
}

/// Remembers that the flow has begun in the direction `origin`.
#[inline(always)]
pub fn add(scratch: &Scratch, subject: Subject, origin: Direction) {
    policy_table(scratch.job, ADD | subject as u32 | origin as u32);
}

/// Looks up, renews or adds a flow according to `flags`, and returns 1 if the table has it. This is
/// a global function, so that the verifier checks it once. Its helpers are inlined to save stack:
/// older kernels round each function's frame up to 32 bytes, and the fast path leaves only 224.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn policy_table(job: u32, flags: u32) -> u32 {
    let Some(scratch) = POLICY_JOBS.get(job) else {
        return 0;
    };
    let (packet, owner) = if flags & RELATED == 0 {
        (&scratch.packet, scratch.remote.owner)
    } else {
        (&scratch.related, 0)
    };

    let now = now_s();
    let state = match find(scratch, packet, flags) {
        Some(state) if flags & ADD != 0 => state,
        Some(state)
            if state.expires_s < now
                || (state.owner != owner && state.owner != 0 && owner != 0) =>
        {
            return 0;
        }
        Some(_) if flags & RENEW == 0 => return 1,
        Some(state) => state,
        None if flags & ADD == 0 => return 0,
        None => match make_room(scratch, packet, flags, now) {
            Some(state) => state,
            None => return 0,
        },
    };

    if flags & ADD != 0 {
        // SAFETY: the source is a valid reference. The read is volatile because a plain copy would
        // compile to a loop over single bytes.
        state.flow = unsafe { (&raw const packet.flow).read_volatile() };
        state.owner = owner;
        state.is_closing = 0;
    }
    if (packet.has_fin && packet.direction == Direction::Egress) || packet.kind == PacketKind::Reset
    {
        state.is_closing = 1;
    }
    state.expires_s = now + lifetime_s(packet, state.is_closing != 0);

    1
}

/// Returns the time for which a flow may be silent after this packet, in seconds. The values are
/// close to those of Linux's conntrack.
#[inline(always)]
fn lifetime_s(packet: &Packet, is_closing: bool) -> u32 {
    match u8::try_from(packet.flow.protocol) {
        Ok(TCP) if packet.kind == PacketKind::Data && !is_closing => 5 * 24 * 3600,
        Ok(TCP) => 60,
        Ok(ICMP | ICMPV6) | Err(_) => 30,
        Ok(_) => 120,
    }
}

/// Returns the flow's entry, which may have expired.
#[inline(always)]
fn find(scratch: &Scratch, packet: &Packet, flags: u32) -> Option<&'static mut FlowState> {
    let hash = hash(scratch, &packet.flow);
    for level in 0..FLOW_LEVELS {
        let set = set(key(scratch, flags, level, hash))?;
        if let Some(state) = set
            .ways
            .iter_mut()
            .find(|state| state.flow.is_same(&packet.flow))
        {
            return Some(state);
        }
    }

    None
}

/// Returns an expired entry of the first level that has one, or else the entry of the last level
/// that would expire first.
#[inline(always)]
fn make_room(
    scratch: &Scratch,
    packet: &Packet,
    flags: u32,
    now: u32,
) -> Option<&'static mut FlowState> {
    let hash = hash(scratch, &packet.flow);
    for level in 0..FLOW_LEVELS {
        let key = key(scratch, flags, level, hash);
        let Some(set) = set(key) else {
            // If memory is short, the flow's next packet tries again.
            let _ = POLICY_TRACKED.insert(
                &full_length_key(key).0,
                &scratch.empty_set,
                BPF_NOEXIST.into(),
            );
            return set(key)?.ways.first_mut();
        };

        // Find the earliest expiry without branches, to limit the paths that the verifier must
        // explore. Then search for its entry again, because the verifier of Linux 5.10 cannot track
        // an index.
        let oldest = set.ways.iter().fold(i64::from(u32::MAX), |oldest, state| {
            let gap = i64::from(state.expires_s) - oldest;
            oldest + (gap & core::hint::black_box(gap >> 63))
        }) as u32;
        if oldest < now || level == FLOW_LEVELS - 1 {
            return set.ways.iter_mut().find(|state| state.expires_s <= oldest);
        }
    }

    None
}

#[inline(never)]
fn hash(scratch: &Scratch, flow: &Flow) -> u32 {
    // Fibonacci hashing of each word in turn.
    let mix = |hash: u64, word: &u64| {
        (hash ^ word)
            .wrapping_mul(0x9e37_79b9_7f4a_7c15)
            .rotate_left(32)
    };
    flow.words().iter().fold(u64::from(scratch.host.seed), mix) as u32
}

#[inline(always)]
fn key(scratch: &Scratch, flags: u32, level: u32, hash: u32) -> FlowSetKey {
    let origin = if flags & EGRESS == 0 {
        Direction::Ingress
    } else {
        Direction::Egress
    };
    let index = (u64::from(hash) * u64::from(scratch.host.sets_in(level))) >> 32;
    FlowSetKey::new(scratch.packet.flow.ifindex, origin, level, index as u32)
}

#[inline(always)]
fn set(key: FlowSetKey) -> Option<&'static mut FlowSet> {
    let key = full_length_key(key);
    // SAFETY: the key has the map's key type. The helper is called directly only because `LpmTrie`
    // has no method that returns a mutable pointer. The value consists of integers, and stays valid
    // until the program ends.
    unsafe {
        let map = (&raw const POLICY_TRACKED).cast_mut().cast();
        bpf_map_lookup_elem(map, (&raw const key).cast())
            .cast::<FlowSet>()
            .as_mut()
    }
}
