//! Network policy: decides whether a packet may enter or leave a container (control.md 6).
//!
//! A packet passes if the rules allow a connection in its direction, or if it is a reply in a
//! connection that the rules allow in the opposite direction. The evidence for such a connection is
//! an entry in the flow table or, for incoming packets, one of the container's own sockets.
mod cache;
mod flows;
mod maps;
pub mod parse;
mod report;
mod rules;
pub mod socket;
mod table;
mod translated;

use aya_ebpf::bindings::__sk_buff;
use aya_ebpf::programs::TcContext;
use weave_common::PortSources;
use weave_common::policy::test_run::{self, Mode};
use weave_common::policy::{
    AddressIdentity, Direction, PortKey, PortRules, Settings, Verdict, mac_word, mark,
};

use crate::context::RawContext as _;
use crate::maps::source;
use crate::packet::{DROP, NEXT, eth, has_socket, ifindex, ingress_ifindex, priority};
use crate::{aggregates, host_nat, spoof, spoof_ipv6};
use maps::{POLICY, POLICY_HOST, POLICY_JOBS, POLICY_PORTS, Scratch};
use parse::PacketKind;
pub use translated::{Exit, may_leave};

/// Index of the loopback interface, on which `BPF_PROG_TEST_RUN` places packets. The programs are
/// never attached to it, so it identifies a test run.
const LOOPBACK: u32 = 1;

// Flags of `policy_verdict`.
const EGRESS: u32 = Direction::Egress as u32;
const TEST: u32 = 2;
const DRY_RUN: u32 = (Mode::Dry as u32) << 2;
const REMEMBER: u32 = (Mode::Remember as u32) << 2;
const TRUSTED: u32 = 16;
const LEAVING: u32 = 32;

/// Returns whether the frame may pass the container's `port`. The fast path calls this, because its
/// redirections skip the port's filters. The frame is counted.
#[inline(always)]
pub fn allows(ctx: &TcContext, port: u32, direction: Direction) -> bool {
    let is_denied = settings().is_some_and(|settings| {
        verdict(ctx, settings, port, direction as u32).action == Verdict::DENY
    });
    aggregates::count(ctx, port, direction, is_denied);

    !is_denied
}

/// Returns whether any policy exists.
#[inline(always)]
pub fn is_enabled() -> bool {
    settings().is_some()
}

/// Applies network policy to a frame in a filter at a container's port, which works with and
/// without the fast path.
#[inline(always)]
pub fn filter(ctx: &TcContext, direction: Direction) -> i32 {
    let skb = ctx.raw();
    let is_test = ifindex(ctx) == LOOPBACK;
    // SAFETY: the context pointer is valid while the program runs. The reads are volatile so that
    // the compiler doesn't select between the fields' addresses, which the verifier refuses.
    let (test, arrived_at, priority) = unsafe {
        let input = |at: usize| (&raw const (*skb).cb[at]).read_volatile();
        (
            (
                input(test_run::PORT),
                TEST | ((input(test_run::MODE) & 3) << 2),
            ),
            (&raw const (*skb).ingress_ifindex).read_volatile(),
            (&raw const (*skb).priority).read_volatile(),
        )
    };
    let (port, mut flags) = if is_test { test } else { (ifindex(ctx), 0) };

    // The daemon uses test runs with `REMEMBER` to record existing flows before it enables the
    // first rules, so let those proceed without settings.
    let Some(settings) = settings().or((flags & REMEMBER != 0).then_some(0)) else {
        return NEXT;
    };

    let role = if is_test {
        Role::Primary
    } else {
        role(settings, port)
    };
    if role == Role::OpenSecondary {
        aggregates::count(ctx, port, direction, false);
        return NEXT;
    }

    // weave's firewall rules do not mark the packets that this host sends to other bridges, so
    // recognise them here.
    if role == Role::Secondary
        && direction == Direction::Ingress
        && arrived_at == 0
        && has_socket(ctx)
    {
        flags |= TRUSTED;
    }
    // Trust only packets that the firewall has marked as this host's, or that come from the
    // container itself. The host's source address or a missing ingress interface proves nothing,
    // because masquerading and reassembly give those to other senders' packets too.
    if direction == Direction::Ingress && (priority == mark::TRUSTED || arrived_at == port) {
        flags |= TRUSTED;
    }

    if host_nat::is_on()
        && direction == Direction::Ingress
        && !is_test
        && !may_leave(ctx, Exit::Interface(port))
    {
        return DROP;
    }
    if direction == Direction::Egress && !is_test && is_spoofed(ctx, port) {
        report::count(Verdict::SPOOFED.rule);
        return DROP;
    }

    let Verdict { action, rule } = verdict(ctx, settings, port, flags | direction as u32);
    if is_test {
        // SAFETY: writes fields of the context that tc programs may write.
        unsafe {
            (&raw mut (*skb).cb[test_run::ACTION]).write_volatile(action);
            (&raw mut (*skb).cb[test_run::RULE]).write_volatile(rule);
        }
    } else if direction == Direction::Ingress || role == Role::Secondary {
        aggregates::count(ctx, port, direction, action == Verdict::DENY);
    }

    if action == Verdict::DENY { DROP } else { NEXT }
}

/// Kind of a container's port.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Role {
    /// Port of the weave bridge, or of a container with unknown labels.
    Primary,
    /// Host end of an interface that another program gave the container; see
    /// [`PortRules::is_secondary`].
    Secondary,
    /// Secondary port without rules, which works as it does without weave.
    OpenSecondary,
}

#[inline(never)]
fn role(settings: u64, ifindex: u32) -> Role {
    let Settings { generation, flags } = bytemuck::cast(settings);
    if flags & Settings::SECONDARY_PORTS == 0 {
        return Role::Primary;
    }

    let bank = generation & 1;
    // SAFETY: the daemon does not change the bank in use.
    match POLICY_PORTS
        .get_ptr(&PortKey { bank, ifindex })
        .map(|port| unsafe { &*port })
    {
        Some(port) if port.is_secondary == 0 => Role::Primary,
        Some(port) if port.rule_sets == [PortRules::OPEN; 2] => Role::OpenSecondary,
        Some(_) => Role::Secondary,
        None => Role::Primary,
    }
}

/// Returns whether the frame has forged source addresses. This must be checked, because other
/// containers' rules identify the sender by those addresses.
#[inline(never)]
fn is_spoofed(ctx: &TcContext, port: u32) -> bool {
    let Some(eth) = eth(ctx) else { return true };
    !spoof::has_consistent_protocol(ctx, &eth)
        || source(port).is_some_and(|source| !spoof::is_genuine(ctx, &eth, source))
}

/// Returns the [`Settings`], read as one word; `None` if there is no policy.
#[inline(always)]
fn settings() -> Option<u64> {
    // SAFETY: the settings have the size and alignment of one word.
    let word = unsafe { POLICY.get_ptr(0)?.cast::<u64>().read_volatile() };
    (bytemuck::cast::<u64, Settings>(word).flags & Settings::ENABLED != 0).then_some(word)
}

#[inline(always)]
fn verdict(ctx: &TcContext, settings: u64, port: u32, flags: u32) -> Verdict {
    // SAFETY: the pointer passed is the context of the running program.
    bytemuck::cast(unsafe { policy_verdict(ctx.raw(), settings, port, flags) })
}

/// Returns a [`Verdict`]. The function is global, so that the verifier checks it once and not at
/// each call; such functions take and return only integers.
///
/// # Safety
/// `skb` is the context of the running program.
#[unsafe(no_mangle)]
#[inline(never)]
unsafe extern "C" fn policy_verdict(
    skb: *mut __sk_buff,
    settings: u64,
    port: u32,
    flags: u32,
) -> u64 {
    // Real packets can interrupt a test run on the same CPU, so test runs use separate working
    // memory.
    let job = u32::from(flags & TEST != 0);
    let Some(scratch) = POLICY_JOBS.get_ptr_mut(job) else {
        return bytemuck::cast(Verdict::CLOSED);
    };

    // SAFETY: the entry belongs to this CPU, on which programs with the same entry do not interrupt
    // each other.
    let scratch = unsafe { &mut *scratch };
    scratch.job = job;
    scratch.settings = bytemuck::cast(settings);
    scratch.packet.flow.ifindex = port;
    scratch.packet.direction = if flags & EGRESS == 0 {
        Direction::Ingress
    } else {
        Direction::Egress
    };
    scratch.is_dry_run = flags & DRY_RUN != 0;
    scratch.is_trusted = flags & TRUSTED != 0;
    scratch.is_leaving = flags & LEAVING != 0;

    // SAFETY: the caller passes the program's context.
    let ctx = unsafe { TcContext::from_raw(skb) };
    set_verdict(&ctx, scratch, flags & REMEMBER != 0);
    bytemuck::cast(scratch.verdict)
}

/// Sets `scratch.verdict`.
#[inline(always)]
fn set_verdict(ctx: &TcContext, scratch: &mut Scratch, only_remembers: bool) {
    scratch.verdict = Verdict::OPEN;
    scratch.to_mac = parse::frame(ctx, &mut scratch.packet);
    if scratch.packet.kind == PacketKind::Membership {
        return judge_membership(scratch);
    }

    if scratch.packet.kind == PacketKind::Exempt || (!only_remembers && cache::allows(scratch)) {
        return;
    }

    // SAFETY: the entry consists of integers. The read is volatile because a plain copy would
    // compile to a loop over single bytes.
    if let Some(host) = POLICY_HOST
        .get_ptr(0)
        .map(|host| unsafe { host.read_volatile() })
    {
        scratch.host = host;
    }
    if only_remembers {
        scratch.remote.owner = 0;
        return table::add(scratch, table::Subject::Packet, scratch.packet.direction);
    }

    let is_final = evaluate(ctx, scratch);
    // Don't report an audited packet again if the sender's port has already checked it.
    let is_reported = scratch.verdict.action == Verdict::AUDIT
        && scratch.is_leaving
        && priority(ctx) != mark::DEFERRED;
    if scratch.verdict.action == Verdict::ALLOW {
        if is_final {
            cache::add(scratch);
        }
    } else if !scratch.is_dry_run && !is_reported {
        report::denial(scratch);
    }
}

/// Denies a [`PacketKind::Membership`] message from a port that belongs, or may belong, to a
/// sandbox. Every container's kernel sends such messages, so the denial is counted but not
/// reported.
#[inline(always)]
fn judge_membership(scratch: &mut Scratch) {
    let key = PortKey {
        bank: scratch.bank(),
        ifindex: scratch.packet.flow.ifindex,
    };
    let may_be_sandbox = match POLICY_PORTS.get_ptr(&key) {
        // SAFETY: the daemon does not change the bank in use.
        Some(port) => unsafe { (*port).is_sandbox != 0 },
        None => scratch.settings.flags & Settings::CLOSE_UNKNOWN != 0,
    };

    if may_be_sandbox && scratch.packet.direction == Direction::Egress {
        scratch.verdict = Verdict::CLOSED;
        report::count(Verdict::CLOSED.rule);
    }
}

/// Sets `scratch.verdict`. Returns whether it also applies to the flow's next packets, and so may
/// be cached.
#[inline(always)]
fn evaluate(ctx: &TcContext, scratch: &mut Scratch) -> bool {
    if scratch.settings.flags & Settings::CLOSE_UNKNOWN != 0 && is_misaddressed(scratch) {
        scratch.verdict = Verdict::SPOOFED;
        return true;
    }

    let key = PortKey {
        bank: scratch.bank(),
        ifindex: scratch.packet.flow.ifindex,
    };
    // SAFETY: the daemon does not change the bank in use. The read is volatile because a plain copy
    // would compile to a loop over single bytes.
    match POLICY_PORTS
        .get_ptr(&key)
        .map(|port| unsafe { port.read_volatile() })
    {
        Some(port) if port.rule_sets != [PortRules::OPEN; 2] => scratch.port = port,
        None if scratch.settings.flags & Settings::CLOSE_UNKNOWN != 0 => {
            scratch.verdict = Verdict::CLOSED;
            return true;
        }
        _ => return true,
    }

    if host_nat::is_on()
        && scratch.packet.direction == Direction::Ingress
        && priority(ctx) == mark::ANSWER
    {
        return false;
    }

    rules::evaluate_as_request(scratch);
    if scratch.is_dry_run || scratch.packet.kind == PacketKind::Unreadable {
        return true;
    }
    if scratch.port.is_secondary != 0 && has_borrowed_address(ctx, scratch) {
        rules::evaluate_as_stranger(scratch);
    }

    let is_deferred = host_nat::is_on() && translated::is_deferred(ctx, scratch);
    let is_reply = (is_deferred || scratch.verdict.action != Verdict::ALLOW)
        && flows::belongs_to_connection(ctx, scratch);
    if is_deferred {
        translated::mark(ctx, scratch, is_reply);
    }
    if is_reply || is_deferred {
        scratch.verdict = Verdict::OPEN;
    }

    if scratch.verdict.action != Verdict::DENY {
        if !is_reply && !scratch.is_leaving {
            flows::expect_replies(ctx, scratch);
        }
        if scratch.packet.has_more_fragments {
            flows::expect_fragments(scratch);
        }
    }

    !is_deferred
}

/// Returns whether an incoming packet has the source address of a secondary port, but didn't come
/// from that port. This can happen because Docker's bridges don't validate addresses, and Docker
/// reuses them while the daemon is down.
#[inline(never)]
fn has_borrowed_address(ctx: &TcContext, scratch: &Scratch) -> bool {
    let packet = &scratch.packet;
    if packet.direction == Direction::Egress
        || scratch.remote.owner < AddressIdentity::SECONDARY
        || ifindex(ctx) == LOOPBACK
    {
        return false;
    }

    let arrived_at = ingress_ifindex(ctx);
    !source(arrived_at)
        .is_some_and(|sender| has_address(arrived_at, sender, packet.flow.remote, packet.is_ipv6))
}

#[inline(always)]
fn has_address(port: u32, source: &PortSources, address: [u64; 2], is_ipv6: bool) -> bool {
    if is_ipv6 {
        spoof_ipv6::has_ip(port, source, address)
    } else {
        spoof::has_ip(source, ((address[1] >> 32) as u32).to_ne_bytes())
    }
}

/// Returns whether a unicast frame for a container has a destination IP address that isn't the
/// container's. That could bypass the sender's rules: they were checked for that destination, yet
/// the container would accept a broadcast address or the address of one of its other interfaces.
#[inline(never)]
fn is_misaddressed(scratch: &Scratch) -> bool {
    let packet = &scratch.packet;
    if packet.direction == Direction::Egress
        || packet.kind == PacketKind::Unreadable
        || scratch.is_trusted
    {
        return false;
    }

    // Check every real unicast frame, whose MAC address may have been rewritten by now
    // (`substitute.rs`). Check a test run only if it has the container's MAC address, since the
    // daemon's test packets have the host's.
    let is_real_unicast = scratch.job == 0 && !scratch.is_flooded();
    let Some(own) = source(packet.flow.ifindex)
        .filter(|own| is_real_unicast || mac_word(own.mac) == scratch.to_mac)
    else {
        return false;
    };

    !has_address(packet.flow.ifindex, own, packet.flow.local, packet.is_ipv6)
}
