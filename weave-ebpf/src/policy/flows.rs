//! Recognition of replies: by the container's sockets, and for flows without a connected socket by a small table.

use aya_ebpf::programs::TcContext;
use weave_common::policy::{Direction, FIRST_CLIENT_PORT, Flow, FlowState, ICMP, ICMPV6, TCP};

use super::maps::{Job, POLICY_FLOWS, now_s};
use super::parse::{self, Kind, Packet};
use super::rules;
use super::socket::{self, Socket};

/// Returns the time for which a silent flow stays in the table, in seconds. The values are those of Linux's conntrack.
#[inline(always)]
fn lifetime_s(flow: &Flow) -> u32 {
    match u8::try_from(flow.protocol) {
        Ok(TCP) => 5 * 24 * 3600,
        Ok(ICMP | ICMPV6) | Err(_) => 30,
        Ok(_) => 120,
    }
}

/// Beginning of a flow according to the table, compared with a packet's direction.
#[derive(Clone, Copy, PartialEq, Eq)]
enum FlowOrigin {
    Unknown,
    SameWay,
    OtherWay,
}

/// Looks a packet's flow up. `owner` is that of the remote address now, or 0 if it does not matter. An entry's life is
/// extended if the result is `renew`.
#[inline(never)]
fn began(packet: &Packet, owner: u32, renew: FlowOrigin) -> FlowOrigin {
    // SAFETY: fields are integers that are read and written one by one; the memory of an evicted entry stays valid.
    let Some(state) = POLICY_FLOWS
        .get_ptr_mut(&packet.flow)
        .map(|state| unsafe { &mut *state })
    else {
        return FlowOrigin::Unknown;
    };
    let now = now_s();
    if state.expires_s < now || state.owner != owner && state.owner != 0 && owner != 0 {
        return FlowOrigin::Unknown;
    }
    let began = if state.direction == packet.direction as u32 {
        FlowOrigin::SameWay
    } else {
        FlowOrigin::OtherWay
    };
    if began == renew {
        state.expires_s = now + lifetime_s(&packet.flow);
    }
    began
}

#[inline(never)]
fn remember(packet: &Packet, owner: u32) {
    let state = FlowState {
        expires_s: now_s() + lifetime_s(&packet.flow),
        direction: packet.direction as u32,
        owner,
    };
    // A full table evicts its oldest entries. After any other failure the flow's next packet tries again.
    let _ = POLICY_FLOWS.insert(&packet.flow, state, 0);
}

/// Returns whether a packet that may not begin a connection belongs to an allowed one.
#[inline(never)]
pub fn belongs_to_connection(ctx: &TcContext, job: &mut Job) -> bool {
    match job.packet.kind {
        Kind::Request => false,
        Kind::Error => quotes_known_flow(ctx, job),
        Kind::Fragment => began(fragments(job), 0, FlowOrigin::Unknown) == FlowOrigin::SameWay,
        _ => is_reply(ctx, job),
    }
}

#[inline(always)]
fn is_reply(ctx: &TcContext, job: &mut Job) -> bool {
    let socket = socket::find(ctx, &job.packet, job.port.netns_id, &mut job.tuple);
    let packet = &job.packet;
    if !rules::allow_reverse(job) {
        // The controller ends connections that a change forbids, and the other end should hear of it.
        return packet.kind == Kind::Reset
            && (socket == Socket::Connected || began(packet, 0, FlowOrigin::Unknown) != FlowOrigin::Unknown);
    }
    match (packet.direction, packet.kind, socket) {
        (_, _, Socket::Connected) if packet.is(TCP) => return true,
        (Direction::Ingress, _, Socket::Connecting)
        // Neither a SYN cookie nor "connection refused" has a socket.
        | (Direction::Egress, Kind::Accept, Socket::Listening)
        | (Direction::Egress, Kind::Reset, _) => return true,
        _ => {}
    }
    match began(packet, job.party.owner, FlowOrigin::OtherWay) {
        FlowOrigin::OtherWay => {
            job.is_in_table = true;
            true
        }
        FlowOrigin::SameWay => false,
        // Connecting a UDP socket takes no packet, so it proves nothing about packets that the container sends.
        FlowOrigin::Unknown => packet.direction == Direction::Ingress && socket == Socket::Connected,
    }
}

#[inline(always)]
fn quotes_known_flow(ctx: &TcContext, job: &mut Job) -> bool {
    parse::quoted(ctx, &job.packet, &mut job.related);
    let (error, quoted) = (&job.packet, &job.related);
    if matches!(quoted.kind, Kind::Unreadable | Kind::Fragment) {
        return false;
    }
    let began = began(quoted, 0, FlowOrigin::Unknown);
    match error.direction {
        Direction::Egress => began != FlowOrigin::Unknown && quoted.flow.remote == error.flow.remote,
        // Any router on the way may send the error.
        Direction::Ingress => {
            let socket = socket::find(ctx, quoted, job.port.netns_id, &mut job.tuple);
            began != FlowOrigin::Unknown || matches!(socket, Socket::Connected | Socket::Connecting)
        }
    }
}

/// Makes sure that replies to an allowed packet will be recognised.
#[inline(never)]
pub fn expect_replies(ctx: &TcContext, job: &mut Job) {
    let packet = &job.packet;
    if !matches!(packet.kind, Kind::Request | Kind::Data) || parse::is_multicast(packet) {
        return;
    }
    let has_socket = match socket::find(ctx, packet, job.port.netns_id, &mut job.tuple) {
        Socket::Missing => false,
        Socket::Listening => packet.kind == Kind::Request && packet.direction == Direction::Ingress,
        // A packet to a connected UDP socket is a reply, unless the container could not have asked for it.
        Socket::Connecting | Socket::Connected => {
            packet.is(TCP) || packet.direction == Direction::Egress || rules::allow_reverse(job)
        }
    };
    if has_socket {
        return;
    }
    job.is_in_table = true;
    let is_new = packet.kind == Kind::Request
        || began(packet, job.party.owner, FlowOrigin::SameWay) == FlowOrigin::Unknown;
    if is_new && !is_old_reply(job) {
        remember(&job.packet, job.party.owner);
    }
}

/// Returns whether the packet looks like a reply to a request older than the port's rules. Remembering it as a request
/// would let the client go on, although the rules may forbid that now.
#[inline(always)]
fn is_old_reply(job: &Job) -> bool {
    let is_client = |direction| u16::from_be(job.packet.port_towards(direction)) >= FIRST_CLIENT_PORT;
    let direction = job.packet.direction;
    is_client(direction) && !is_client(direction.reverse()) && now_s() < job.port.settling_until_s
}

/// Lets the remaining fragments of an allowed packet pass.
#[inline(never)]
pub fn expect_fragments(job: &mut Job) {
    remember(fragments(job), 0);
}

/// Returns the key that all fragments of the packet share.
#[inline(always)]
fn fragments(job: &mut Job) -> &Packet {
    job.related.direction = job.packet.direction;
    job.related.flow = Flow {
        local_port: 0,
        remote_port: 0,
        protocol: Flow::FRAGMENTS,
        packet_id: job.packet.id,
        ..job.packet.flow
    };
    &job.related
}
