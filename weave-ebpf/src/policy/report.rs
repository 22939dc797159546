//! Counters and samples of the packets that network policy denies.

use aya_ebpf::bindings::BPF_NOEXIST;
use weave_common::policy::{TCP, UDP, Verdict, protocol_port};

use super::maps::{POLICY_BLOCKED, POLICY_DENIED, POLICY_EVENTS, SAMPLE_GROUPS, Scratch, now_s};
use super::parse::PacketKind;

/// Maximum number of samples per second, CPU and group of ports.
const MAX_SAMPLES: u32 = 20;

/// Counts a packet that a rule denies. Rules without a counter of their own share number 0.
#[inline(always)]
pub fn count(rule: u32) {
    increment(
        POLICY_DENIED
            .get_ptr_mut(&rule)
            .or_else(|| POLICY_DENIED.get_ptr_mut(&0)),
    );
}

#[inline(always)]
fn increment(counter: Option<*mut u64>) {
    if let Some(counter) = counter {
        // SAFETY: the value belongs to this CPU, on which programs do not interrupt each other.
        unsafe { *counter += 1 };
    }
}

/// Reports a packet that is denied, or would be without audit mode.
#[inline(never)]
pub fn denial(scratch: &mut Scratch) {
    count(scratch.verdict.rule);

    let packet = &scratch.packet;
    // Report only attempts to connect, and not stray packets of earlier connections.
    if packet.kind != PacketKind::Request
        && (packet.kind != PacketKind::Data || packet.has_protocol(TCP))
    {
        return;
    }

    if scratch.verdict.action == Verdict::DENY
        && (packet.has_protocol(TCP) || packet.has_protocol(UDP))
    {
        count_blocked(
            packet.flow.protocol as u8,
            u16::from_be(packet.port_towards(packet.direction)),
        );
    }

    let now = now_s();
    let samples = &mut scratch.samples[packet.flow.ifindex as usize % SAMPLE_GROUPS];
    if samples.second != now {
        samples.second = now;
        samples.count = 0;
    }

    if samples.count < MAX_SAMPLES {
        samples.count += 1;
        scratch.denial.flow = packet.flow;
        scratch.denial.verdict = scratch.verdict;
        scratch.denial.direction = packet.direction as u64;
        // Ignore a full ring buffer, which happens only while no daemon is running.
        let _ = POLICY_EVENTS.output(&scratch.denial, 0);
    }
}

/// Counts by destination port. Once a port scan has filled the map, further ports count as port 0.
#[inline(always)]
fn count_blocked(protocol: u8, port: u16) {
    let key = protocol_port(protocol, port);
    increment(POLICY_BLOCKED.get_ptr_mut(&key).or_else(|| {
        let _ = POLICY_BLOCKED.insert(&key, &0, BPF_NOEXIST.into());
        let added = POLICY_BLOCKED.get_ptr_mut(&key);
        added.or_else(|| POLICY_BLOCKED.get_ptr_mut(&protocol_port(protocol, 0)))
    }));
}
