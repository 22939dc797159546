//! Counts traffic by pair of endpoints, for `weave flows` and policy suggestions (control.md 9.2).
//!
//! An *aggregate* in `AGGREGATES` sums up all flows between one container port, one remote address
//! and one server port. A hash map lookup for every packet would be too slow. So the array
//! `AGGR_FLOWS` remembers recent flows, and only one packet of a flow every few seconds, its
//! *sample*, goes on to the map.
use aya_ebpf::bindings::{__sk_buff, BPF_F_NO_PREALLOC, BPF_NOEXIST};
use aya_ebpf::btf_maps::{Array, HashMap, RingBuf};
use aya_ebpf::helpers::generated::bpf_jiffies64;
use aya_ebpf::macros::btf_map;
use aya_ebpf::programs::TcContext;
use network_types::ip::{Ipv4Hdr, Ipv6Hdr};
use weave_common::aggregates::{
    ARMED, AggregateCounts, AggregateKey, AggregateQuota, MAX_AGGREGATES, MAX_QUOTAS, WATCHED,
};
use weave_common::ipv4_mapped;
use weave_common::policy::{Direction, FIRST_CLIENT_PORT, ICMP, ICMPV6, SCTP, TCP, UDP};

use crate::context::RawContext as _;
use crate::packet::{
    ETH_LEN, ETH_P_IP, ETH_P_IPV6, IPV4_NO_OPTIONS, header_at, protocol, read, word,
};

const ON_DEMAND: usize = BPF_F_NO_PREALLOC as usize;
const SLOT_BITS: u32 = 15;
// TCP flags, as bits of the header's fourth 32-bit word when that is read in little-endian order.
const SYN: u32 = 0x0200;
const RST: u32 = 0x0400;
const ACK: u32 = 0x1000;
/// Interval at which a flow is sampled, in kernel ticks (jiffies). That is 1 to 10 s, depending on
/// `HZ`.
const SAMPLE: u32 = 1024;
/// Silence after which a flow without a handshake counts as a new one, in ticks.
const SILENCE: u32 = 32 * SAMPLE;
/// Low bits of a timestamp in `AGGR_FLOWS`, which are reused to record the directions that have
/// been sampled since then.
const DIRECTIONS: u32 = 3;

#[btf_map]
pub static AGGREGATES: HashMap<
    AggregateKey,
    AggregateCounts,
    { MAX_AGGREGATES as usize },
    ON_DEMAND,
> = HashMap::new();

#[btf_map]
pub static AGGR_QUOTAS: HashMap<u32, AggregateQuota, { MAX_QUOTAS as usize }, ON_DEMAND> =
    HashMap::new();

/// Flags shared with the daemon, at the indices [`WATCHED`] and [`ARMED`].
#[btf_map]
pub static AGGR_FLAGS: Array<u32, 2> = Array::new();

/// Wakes the daemon when there is a new connection, so that it can look up the containers' names
/// before a short-lived container exits.
#[btf_map]
pub static AGGR_EVENTS: RingBuf<u32, 65536> = RingBuf::new();

/// Recent flows, indexed by their hash. The upper half of a value contains further bits of the
/// hash, to detect collisions. The lower half is the tick of the last sample, combined with
/// [`DIRECTIONS`].
#[btf_map]
pub static AGGR_FLOWS: Array<u64, { 1 << SLOT_BITS }> = Array::new();

/// Counts a frame that passes a container's port in a direction, or is denied there.
#[inline(always)]
pub fn count(ctx: &TcContext, port: u32, direction: Direction, is_denied: bool) {
    // SAFETY: the pointer passed is the context of the running program.
    core::hint::black_box(unsafe {
        count_aggregate(
            ctx.raw(),
            port,
            direction as u32 | u32::from(is_denied) << 1,
        )
    });
}

/// Counts one frame. `flags` are the flags of [`AggregateKey`], on the assumption that the frame's
/// sender is the client. This is a global BPF function so that the verifier checks it only once.
///
/// # Safety
/// `skb` is the context of the running program.
#[unsafe(no_mangle)]
#[inline(never)]
pub unsafe extern "C" fn count_aggregate(skb: *mut __sk_buff, port: u32, flags: u32) -> u32 {
    // SAFETY: the caller passes the program's context.
    let ctx = unsafe { TcContext::from_raw(skb) };
    (is_sampled(&ctx, port, flags as u8) != Some(true)
        && observe(&ctx, port, flags as u8).is_some())
    .into()
}

/// Returns `Some(true)` if the frame's flow was sampled recently, so that the frame needs no
/// counting. This is a shortcut that spares the most common frames, plain IPv4 TCP and UDP, the
/// full [`observe`].
#[inline(always)]
fn is_sampled(ctx: &TcContext, ifindex: u32, flags: u8) -> Option<bool> {
    const PORTS: usize = ETH_LEN + Ipv4Hdr::LEN;

    let frame = header_at::<[u8; PORTS + 14]>(ctx.data(), ctx.data_end(), 0)?;
    let number = frame[ETH_LEN + 9];
    let is_plain = protocol(ctx) == ETH_P_IP && frame[ETH_LEN] == IPV4_NO_OPTIONS;
    if !is_plain
        || (number != UDP && (number != TCP || u32::from(frame[PORTS + 13]) << 8 & SYN != 0))
    {
        return None;
    }

    // In a non-first fragment these bytes aren't ports. That is harmless, because such fragments
    // are never counted anyway.
    let (remote, ports) = match flags & AggregateKey::OUTBOUND {
        0 => (
            word::<u32, _>(frame, ETH_LEN + 12),
            word::<u32, _>(frame, PORTS).rotate_left(16),
        ),
        _ => (word(frame, ETH_LEN + 16), word(frame, PORTS)),
    };

    let recent = Recent::find(u64::from(remote), ports, ifindex, number, flags)?;
    Some(recent.is_sampled() && !is_watched()?)
}

/// Slot of a flow in `AGGR_FLOWS`.
struct Recent {
    slot: *mut u64,
    found: u64,
    /// Value to store in the slot if this packet becomes a sample.
    renewed: u64,
    /// Ticks since the flow's last sample; [`SILENCE`] if the slot has another flow.
    age: u32,
}

impl Recent {
    /// Looks up the slot of a flow. `ports` contains the container's port and then the remote port,
    /// as they appear in the header of a packet that the container sends.
    #[inline(always)]
    fn find(remote: u64, ports: u32, ifindex: u32, protocol: u8, flags: u8) -> Option<Self> {
        let mix = |value: u64| value.wrapping_mul(0x9e37_79b9_7f4a_7c15);
        let rest = u64::from(ports) << 32
            | u64::from(ifindex << 10 | u32::from(protocol) << 2 | u32::from(flags >> 1));
        let hash = mix(mix(remote).rotate_left(32) ^ rest);
        let slot = AGGR_FLOWS.get_ptr_mut((hash >> (64 - SLOT_BITS)) as u32)?;

        // SAFETY: the helper has no preconditions. `slot` points to an aligned integer in a map,
        // which all CPUs read and write atomically.
        let (now, found) = unsafe { (bpf_jiffies64() as u32, slot.read_volatile()) };
        let now = now & !DIRECTIONS;
        let age = if (found >> 32) as u32 == (hash >> 17) as u32 {
            now.wrapping_sub(found as u32 & !DIRECTIONS)
        } else {
            SILENCE
        };

        let period = if age < SAMPLE {
            found
        } else {
            hash >> 17 << 32 | u64::from(now)
        };
        let renewed = period | u64::from(1 + (flags & AggregateKey::OUTBOUND));

        Some(Self {
            slot,
            found,
            renewed,
            age,
        })
    }

    /// Returns whether the flow has had a sample in the packet's direction lately.
    #[inline(always)]
    fn is_sampled(&self) -> bool {
        self.found == self.renewed
    }
}

#[inline(always)]
fn is_watched() -> Option<bool> {
    // SAFETY: the pointer refers to an aligned integer in a map.
    Some(unsafe { AGGR_FLAGS.get_ptr(WATCHED)?.read_volatile() } != 0)
}

/// Parses a frame and, if it is a sample or the start of a connection, updates its aggregate.
/// Returns `None` if the frame isn't counted.
#[inline(always)]
fn observe(ctx: &TcContext, ifindex: u32, flags: u8) -> Option<()> {
    let is_sent = flags & AggregateKey::OUTBOUND != 0;
    let (protocol, remote, at) = match protocol(ctx) {
        ETH_P_IP => {
            let [first, fragment, third, source, destination] = read::<[u32; 5]>(ctx, ETH_LEN)?;
            if u32::from_be(fragment) & 0x1fff != 0 {
                return None;
            }
            let remote = ipv4_mapped(if is_sent { destination } else { source }.to_ne_bytes());
            (
                (third >> 8) as u8,
                remote,
                ETH_LEN + (first as usize & 0xf) * 4,
            )
        }
        ETH_P_IPV6 => {
            let [first, a, b, c, d] = read::<[u64; 5]>(ctx, ETH_LEN)?;
            // Skip a fragment header (44), which is eight bytes long. Only the first fragment has
            // ports, so ignore the others.
            let (next, extension) = match (first >> 48) as u8 {
                44 => (
                    read::<u32>(ctx, ETH_LEN + Ipv6Hdr::LEN)
                        .filter(|word| word & 0xf8ff_0000 == 0)? as u8,
                    8,
                ),
                next => (next, 0),
            };
            (
                next,
                if is_sent { [c, d] } else { [a, b] },
                ETH_LEN + Ipv6Hdr::LEN + extension,
            )
        }
        _ => return None,
    };

    // The ports of the frame's source and destination.
    let (from, to) = match (protocol, read::<u32>(ctx, at)?) {
        (TCP | UDP | SCTP, word) => (u16::from_be(word as u16), u16::from_be((word >> 16) as u16)),
        // ICMP has no ports, so an echo request counts as going from a client port, derived from
        // its identifier, to port 0.
        (ICMP | ICMPV6, word) => {
            let id = (read::<u32>(ctx, at + 4)? as u16) | FIRST_CLIENT_PORT;
            match word as u8 {
                8 | 128 => (id, 0),
                0 | 129 => (0, id),
                _ => return None,
            }
        }
        // IGMP is not counted, and neither is MLD, which follows a hop-by-hop header.
        (0 | 2, _) => return None,
        _ => (0, 0),
    };

    let tcp = if protocol == TCP {
        read::<u32>(ctx, at + 12)?
    } else {
        0
    };

    // Resets are not counted: anybody can provoke one, so it doesn't show that a service is in use.
    if tcp & RST != 0 {
        return None;
    }

    let (own, other) = if is_sent { (from, to) } else { (to, from) };
    let ports = u32::from(other.to_be()) << 16 | u32::from(own.to_be());
    let folded = if remote[0] == 0 {
        remote[1] >> 32
    } else {
        remote[0] ^ remote[1].rotate_left(32)
    };
    let recent = Recent::find(folded, ports, ifindex, protocol, flags)?;

    let is_watched = is_watched()?;
    if !recent.is_sampled() {
        // SAFETY: as in `Recent::find`.
        unsafe { recent.slot.write_volatile(recent.renewed) };
    } else if tcp & SYN == 0 && !is_watched {
        return None;
    }

    let is_syn = tcp & (SYN | ACK) == SYN;
    // For protocols without a handshake, a flow is new after a silence, unless it turns out below
    // to be the reply to a known aggregate. An echo reply is never new.
    let mut is_new = is_syn || (protocol != TCP && recent.age >= SILENCE && (from != 0 || to == 0));
    let mut key = AggregateKey {
        remote,
        ifindex,
        port: to,
        protocol,
        flags,
    };

    let mut counts = AGGREGATES.get_ptr_mut(&key);
    if counts.is_none() && !is_syn {
        key.port = from;
        key.flags = flags ^ AggregateKey::OUTBOUND;
        counts = AGGREGATES.get_ptr_mut(&key);
        is_new &= counts.is_none();
        if is_new || to <= from {
            key.port = to;
            key.flags = flags;
        }
    }

    let counts = match counts {
        Some(counts) => counts,
        // No aggregate exists. Create one for a new connection, and also for a flow that began
        // before counting did, taking the lower port as the server's if it is below the client
        // range. Do the latter only for packets that the container sends, since only those prove
        // that it takes part.
        None if is_new
            || (flags == AggregateKey::OUTBOUND
                && tcp & SYN == 0
                && key.port < FIRST_CLIENT_PORT) =>
        {
            add_aggregate(&key, is_new)?
        }
        None => return None,
    };

    // SAFETY: the pointers refer to integer fields in values of maps.
    unsafe {
        if is_watched {
            add(&raw mut (*counts).bytes, ctx.len().into());
        }

        if is_new {
            add(&raw mut (*counts).connections, 1);
        } else if key.flags != flags {
            (*counts).accepted = (*counts).accepted.wrapping_add(1);
        } else {
            (*counts).samples = (*counts).samples.wrapping_add(1);
        }

        let armed = AGGR_FLAGS.get_ptr_mut(ARMED)?;
        let is_first =
            (*counts).connections == 0 && (*counts).samples.wrapping_add((*counts).accepted) == 1;
        if (is_new || is_first) && armed.read_volatile() != 0 {
            armed.write_volatile(0);
            let _ = AGGR_EVENTS.output(&ifindex, 0);
        }
    }

    Some(())
}

/// Creates an aggregate if its quota allows. If that fails for a new connection, counts the
/// connection as lost.
#[inline(always)]
fn add_aggregate(key: &AggregateKey, is_new: bool) -> Option<*mut AggregateCounts> {
    let index = key.quota();
    let zeros = [0u64; 3];
    let _ = AGGR_QUOTAS.insert(
        &index,
        bytemuck::cast_ref::<_, AggregateQuota>(zeros.first_chunk::<2>()?),
        BPF_NOEXIST.into(),
    );
    let quota = AGGR_QUOTAS.get_ptr_mut(&index)?;

    // SAFETY: the pointers refer to integer fields in a value of a map.
    unsafe {
        if (*quota).used < key.limit()
            && AGGREGATES
                .insert(
                    key,
                    bytemuck::cast_ref::<_, AggregateCounts>(&zeros),
                    BPF_NOEXIST.into(),
                )
                .is_ok()
        {
            add(&raw mut (*quota).used, 1);
        }

        let counts = AGGREGATES.get_ptr_mut(key);
        if counts.is_none() && is_new {
            add(&raw mut (*quota).lost, 1);
        }
        counts
    }
}

/// Adds to a counter that all CPUs share.
///
/// # Safety
/// `counter` points into the value of a map.
#[inline(always)]
unsafe fn add(counter: *mut u64, amount: u64) {
    // SAFETY: the caller guarantees that the pointer is valid. This uses assembly because Rust's
    // atomic types don't offer this operation on BPF.
    unsafe {
        #[cfg(target_arch = "bpf")]
        core::arch::asm!("lock *(u64 *)({0} + 0) += {1}", in(reg) counter, in(reg) amount);
        #[cfg(not(target_arch = "bpf"))]
        counter.write(counter.read() + amount);
    }
}
