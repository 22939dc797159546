//! Recognition of replies: by the container's sockets, and for flows without a connected socket by a small table.

use aya_ebpf::programs::TcContext;
use weave_common::policy::{Direction, FIRST_CLIENT_PORT, Flow, FlowState, ICMP, ICMPV6, TCP};

use super::maps::{POLICY_FLOWS, Scratch, now_s};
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

/// Direction of a flow's first packet according to the table, relative to the current packet.
#[derive(Clone, Copy, PartialEq, Eq)]
enum FlowOrigin {
    Unknown,
    SameDirection,
    OppositeDirection,
}

/// Looks up a packet's flow. `owner` identifies the container that has the remote address now, or is 0 if that does not
/// matter; an entry of another owner is ignored. The entry's life is extended if the result equals `renew`.
#[inline(never)]
fn look_up_origin(packet: &Packet, owner: u32, renew: FlowOrigin) -> FlowOrigin {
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
    let origin = if state.direction == packet.direction as u32 {
        FlowOrigin::SameDirection
    } else {
        FlowOrigin::OppositeDirection
    };
    if origin == renew {
        state.expires_s = now + lifetime_s(&packet.flow);
    }
    origin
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

/// Returns whether a packet belongs to an allowed connection, although the rules would not let it begin one.
#[inline(never)]
pub fn belongs_to_connection(ctx: &TcContext, scratch: &mut Scratch) -> bool {
    match scratch.packet.kind {
        Kind::Request => false,
        Kind::Error => quotes_known_flow(ctx, scratch),
        Kind::Fragment => {
            look_up_origin(fragment_key(scratch), 0, FlowOrigin::Unknown) == FlowOrigin::SameDirection
        }
        _ => is_reply(ctx, scratch),
    }
}

#[inline(always)]
fn is_reply(ctx: &TcContext, scratch: &mut Scratch) -> bool {
    let socket = socket::find(ctx, &scratch.packet, scratch.port.netns_id, &mut scratch.tuple);
    let packet = &scratch.packet;
    if !rules::allows_reverse(scratch) {
        // A TCP reset still passes: the daemon ends connections that new rules forbid, and the other end should notice.
        return packet.kind == Kind::Reset
            && (socket == Socket::Connected
                || look_up_origin(packet, 0, FlowOrigin::Unknown) != FlowOrigin::Unknown);
    }
    match (packet.direction, packet.kind, socket) {
        (_, _, Socket::Connected) if packet.has_protocol(TCP) => return true,
        (Direction::Ingress, _, Socket::Connecting)
        // Neither a SYN cookie nor "connection refused" has a socket.
        | (Direction::Egress, Kind::SynAck, Socket::Listening)
        | (Direction::Egress, Kind::Reset, _) => return true,
        _ => {}
    }
    match look_up_origin(packet, scratch.remote.owner, FlowOrigin::OppositeDirection) {
        FlowOrigin::OppositeDirection => {
            scratch.is_in_table = true;
            true
        }
        FlowOrigin::SameDirection => false,
        // A container can connect a UDP socket without having received anything, so the socket does not prove that an
        // outgoing packet is a reply.
        FlowOrigin::Unknown => packet.direction == Direction::Ingress && socket == Socket::Connected,
    }
}

#[inline(always)]
fn quotes_known_flow(ctx: &TcContext, scratch: &mut Scratch) -> bool {
    parse::quoted(ctx, &scratch.packet, &mut scratch.related);
    let (error, quoted) = (&scratch.packet, &scratch.related);
    if matches!(quoted.kind, Kind::Unreadable | Kind::Fragment) {
        return false;
    }
    let origin = look_up_origin(quoted, 0, FlowOrigin::Unknown);
    match error.direction {
        Direction::Egress => origin != FlowOrigin::Unknown && quoted.flow.remote == error.flow.remote,
        // Any router on the way may send the error.
        Direction::Ingress => {
            let socket = socket::find(ctx, quoted, scratch.port.netns_id, &mut scratch.tuple);
            origin != FlowOrigin::Unknown || matches!(socket, Socket::Connected | Socket::Connecting)
        }
    }
}

/// Makes sure that replies to an allowed packet will be recognised.
#[inline(never)]
pub fn expect_replies(ctx: &TcContext, scratch: &mut Scratch) {
    let packet = &scratch.packet;
    if !matches!(packet.kind, Kind::Request | Kind::Data) || parse::is_multicast(packet) {
        return;
    }
    let has_socket = match socket::find(ctx, packet, scratch.port.netns_id, &mut scratch.tuple) {
        Socket::Missing => false,
        Socket::Listening => packet.kind == Kind::Request && packet.direction == Direction::Ingress,
        // A packet to a connected UDP socket is a reply, unless the container could not have asked for it.
        Socket::Connecting | Socket::Connected => {
            packet.has_protocol(TCP)
                || packet.direction == Direction::Egress
                || rules::allows_reverse(scratch)
        }
    };
    if has_socket {
        return;
    }
    scratch.is_in_table = true;
    let is_new = packet.kind == Kind::Request
        || look_up_origin(packet, scratch.remote.owner, FlowOrigin::SameDirection) == FlowOrigin::Unknown;
    if is_new && !is_old_reply(scratch) {
        remember(&scratch.packet, scratch.remote.owner);
    }
}

/// Returns whether the packet looks like a reply to a request older than the port's rules. Remembering it as a request
/// would let the client go on, although the rules may forbid that now.
#[inline(always)]
fn is_old_reply(scratch: &Scratch) -> bool {
    let is_client = |direction| u16::from_be(scratch.packet.port_towards(direction)) >= FIRST_CLIENT_PORT;
    let direction = scratch.packet.direction;
    is_client(direction) && !is_client(direction.reverse()) && now_s() < scratch.port.grace_until_s
}

/// Lets the remaining fragments of an allowed packet pass.
#[inline(never)]
pub fn expect_fragments(scratch: &mut Scratch) {
    remember(fragment_key(scratch), 0);
}

/// Returns the key that all fragments of the packet share.
#[inline(always)]
fn fragment_key(scratch: &mut Scratch) -> &Packet {
    scratch.related.direction = scratch.packet.direction;
    scratch.related.flow = Flow {
        local_port: 0,
        remote_port: 0,
        protocol: Flow::FRAGMENTS,
        packet_id: scratch.packet.id,
        ..scratch.packet.flow
    };
    &scratch.related
}
