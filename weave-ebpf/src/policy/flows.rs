//! Recognition of replies (control.md 6.3).
//!
//! A container can make up any socket. Its sockets therefore prove only that an incoming packet is
//! a reply, which the container could have asked for anyway. An outgoing packet is a reply only if
//! the table has seen the request arrive.

use aya_ebpf::programs::TcContext;
use weave_common::policy::Direction::{self, Egress, Ingress};
use weave_common::policy::{FIRST_CLIENT_PORT, Flow, GRACE_S, PortRules, TCP, UDP, Verdict};

use super::maps::{Scratch, now_s};
use super::parse::{self, PacketKind};
use super::rules;
use super::socket::{self, Socket};
use super::table::{self, Subject};

/// Part of [`GRACE_S`] in which a UDP flow between two client ports counts as begun by the
/// container, in seconds. It is short, because new clients of a server at such a port get no answer
/// meanwhile.
const SHORT_GRACE_S: u32 = 3;

/// Returns whether a packet belongs to an allowed connection, although the rules would not let it
/// begin one.
#[inline(always)]
pub fn belongs_to_connection(ctx: &TcContext, scratch: &mut Scratch) -> bool {
    match scratch.packet.kind {
        PacketKind::Request => false,
        PacketKind::Error => quotes_known_flow(ctx, scratch),
        PacketKind::Fragment => {
            set_fragment_key(scratch);
            table::has(scratch, Subject::Related, scratch.packet.direction)
        }
        _ => is_reply(ctx, scratch),
    }
}

#[inline(always)]
fn is_reply(ctx: &TcContext, scratch: &mut Scratch) -> bool {
    let direction = scratch.packet.direction;
    let is_tcp = scratch.packet.has_protocol(TCP);
    let is_allowed = rules::allows_reverse(scratch);
    // A TCP reset passes even if the connection is forbidden now, so that the other end notices its
    // end.
    let is_reset = scratch.packet.kind == PacketKind::Reset;
    if !is_allowed && !is_reset {
        return false;
    }

    if !(is_tcp && direction == Ingress) && table::renew(scratch, direction.reverse()) {
        return true;
    }

    if direction == Egress {
        if is_reset {
            return table::has(scratch, Subject::Packet, Egress);
        }
        // Otherwise the next packet from the other end would begin this forbidden conversation
        // anew.
        if guess_origin(scratch) == Some(Egress) {
            table::add(scratch, Subject::Packet, Egress);
        }
        return false;
    }

    match socket::find(
        ctx,
        &scratch.packet,
        scratch.port.netns_id,
        &mut scratch.tuple,
    ) {
        Socket::Connected if is_tcp => true,
        Socket::Connecting if is_allowed => true,
        // The UDP flow is older than the port's rules, or was pushed out of the table.
        Socket::Connected => !table::has(scratch, Subject::Packet, Ingress),
        _ => is_tcp && table::renew(scratch, Egress),
    }
}

#[inline(always)]
fn quotes_known_flow(ctx: &TcContext, scratch: &mut Scratch) -> bool {
    parse::quoted(ctx, &scratch.packet, &mut scratch.related);
    let error = &scratch.packet;
    let quoted = &scratch.related;
    if matches!(quoted.kind, PacketKind::Unreadable | PacketKind::Fragment) {
        return false;
    }

    let has_arrived = table::has(scratch, Subject::Related, Ingress);
    match error.direction {
        Egress => has_arrived && quoted.flow.remote == error.flow.remote,
        // Any router on the way may send the error.
        Ingress => {
            has_arrived
                || table::has(scratch, Subject::Related, Egress)
                || matches!(
                    socket::find(ctx, quoted, scratch.port.netns_id, &mut scratch.tuple),
                    Socket::Connected | Socket::Connecting
                )
        }
    }
}

/// Makes sure that replies to an allowed packet will be recognised.
#[inline(always)]
pub fn expect_replies(ctx: &TcContext, scratch: &mut Scratch) {
    let direction = scratch.packet.direction;
    let kind = scratch.packet.kind;
    let has_egress_rules = rules::rule_set(scratch, Egress) != PortRules::OPEN;
    // Under egress rules, the request has made the entry.
    let is_acceptance = kind == PacketKind::SynAck && direction == Egress && !has_egress_rules;
    if !(is_acceptance
        || matches!(
            kind,
            PacketKind::Request | PacketKind::Data | PacketKind::Reset
        ))
        || parse::is_multicast(&scratch.packet)
    {
        return;
    }

    let is_tcp = scratch.packet.has_protocol(TCP);
    if is_tcp && !(direction == Ingress && has_egress_rules) {
        // A socket that seems to belong to the flow may not be its real one, so its entries end in
        // any case.
        if scratch.packet.has_fin || kind == PacketKind::Reset {
            table::renew(scratch, Ingress);
            table::renew(scratch, Egress);
        }
        match socket::find(
            ctx,
            &scratch.packet,
            scratch.port.netns_id,
            &mut scratch.tuple,
        ) {
            Socket::Missing => {}
            Socket::Listening if direction == Egress => {}
            _ => return,
        }
    }

    // The container translates the port, as for a sidecar, so its sockets will not show who has
    // begun the flow.
    if is_acceptance {
        return table::add(scratch, Subject::Packet, Ingress);
    }
    if kind == PacketKind::Request {
        return table::add(scratch, Subject::Packet, direction);
    }

    if table::renew(scratch, direction)
        || table::renew(scratch, direction.reverse())
        || kind == PacketKind::Reset
    {
        return;
    }

    // A TCP connection whose entry was pushed out gets a new one, unless the container seems to
    // have opened it.
    if !(is_tcp && direction == Ingress && client_ports(scratch) == (true, false)) {
        let origin = guess_origin(scratch).unwrap_or(direction);
        table::add(scratch, Subject::Packet, origin);
    }
}

/// Returns the direction in which an unknown UDP flow has begun, if it may be older than the port's
/// rules. Taking a reply for a request would let a conversation go on that the rules forbid.
#[inline(never)]
fn guess_origin(scratch: &Scratch) -> Option<Direction> {
    let now = now_s();
    let grace_until = scratch.port.grace_until_s;
    if !scratch.packet.has_protocol(UDP) || now >= grace_until {
        return None;
    }

    match client_ports(scratch) {
        (true, false) => Some(Egress),
        (false, true) => Some(Ingress),
        (false, false) => None,
        (true, true) => {
            let is_early =
                scratch.packet.direction == Egress || now + GRACE_S < grace_until + SHORT_GRACE_S;
            let inbound = rules::verdict(scratch, Ingress);
            let is_server = inbound.action == Verdict::ALLOW && inbound.rule >= Verdict::FIRST_RULE;
            (is_early && !is_server).then_some(Egress)
        }
    }
}

/// Returns whether the local and the remote port are among those that Linux gives to clients.
#[inline(always)]
fn client_ports(scratch: &Scratch) -> (bool, bool) {
    let is_client = |port| u16::from_be(port) >= FIRST_CLIENT_PORT;
    let flow = &scratch.packet.flow;
    (is_client(flow.local_port), is_client(flow.remote_port))
}

/// Lets the remaining fragments of an allowed packet pass.
#[inline(always)]
pub fn expect_fragments(scratch: &mut Scratch) {
    set_fragment_key(scratch);
    table::add(scratch, Subject::Related, scratch.packet.direction);
}

/// Sets `scratch.related` to the key that all fragments of the packet share.
#[inline(always)]
fn set_fragment_key(scratch: &mut Scratch) {
    scratch.related.flow = Flow {
        local_port: 0,
        remote_port: 0,
        protocol: Flow::FRAGMENTS,
        packet_id: scratch.packet.id,
        ..scratch.packet.flow
    };
}
