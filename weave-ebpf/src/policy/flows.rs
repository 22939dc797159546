//! Recognises replies, which pass even if the rules wouldn't let them start a connection
//! (control.md 6.3).
//!
//! A container can create any socket that it likes. So its sockets are accepted only as evidence
//! that an incoming packet is a reply, since the container could have requested that packet anyway.
//! An outgoing packet counts as a reply only if the flow table has recorded the incoming request.

use aya_ebpf::programs::TcContext;
use weave_common::policy::Direction::{self, Egress, Ingress};
use weave_common::policy::{FIRST_CLIENT_PORT, Flow, GRACE_S, PortRules, TCP, UDP, Verdict};

use super::maps::{Scratch, now_s};
use super::parse::{self, PacketKind};
use super::rules;
use super::socket::{self, Socket};
use super::table::{self, Subject};

/// Initial part of [`GRACE_S`], in seconds, during which an unknown UDP flow between two ephemeral
/// ports is assumed to have been started by the container. It is short because a server on an
/// ephemeral port cannot answer new clients meanwhile.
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
        // If the container probably started this forbidden conversation, record that. Otherwise the
        // next packet from the other end would count as a request, and revive the conversation.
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
        Socket::Connected | Socket::Lingering if is_tcp => true,
        Socket::Connecting if is_allowed => true,
        // A connected UDP socket without a table entry means that the flow predates the port's
        // rules, or was evicted. Accept it, unless the table shows that the other end started the
        // flow.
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
        // Don't check the sender of an incoming error, because any router on the path may send one.
        Ingress => {
            has_arrived
                || table::has(scratch, Subject::Related, Egress)
                || matches!(
                    socket::find(ctx, quoted, scratch.port.netns_id, &mut scratch.tuple),
                    Socket::Connected | Socket::Connecting | Socket::Lingering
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
    // A SYN-ACK from the container may need a table entry. With egress rules, the incoming SYN has
    // already created one.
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
        // Let the flow's table entries expire on FIN or RST even if a socket is found below,
        // because that socket may not be the one that the flow really uses.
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

    // The container accepted a connection without a matching socket, so it redirects the port
    // internally, as for a sidecar. Its sockets won't show who started the flow, so record that in
    // the table.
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

    // The flow has no entry, so create one. For TCP that means that its entry was evicted; skip it
    // if the port numbers suggest that the container opened the connection.
    if !(is_tcp && direction == Ingress && client_ports(scratch) == (true, false)) {
        let origin = guess_origin(scratch).unwrap_or(direction);
        table::add(scratch, Subject::Packet, origin);
    }
}

/// Guesses the direction in which an unknown UDP flow began, during the grace period in which it
/// may predate the port's rules. Mistaking a reply for a request would let a forbidden conversation
/// continue.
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

/// Returns whether the local port and the remote port are in Linux's ephemeral range.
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
