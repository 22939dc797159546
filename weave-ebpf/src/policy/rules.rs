//! Looks up the verdict for a connection, in two steps. The remote address is mapped to an
//! identity, and then the rule set, identity and port are mapped to a verdict.

use aya_ebpf::btf_maps::lpm_trie::Key;
use weave_common::ip_bytes;
use weave_common::policy::{
    AddressIdentity, AddressKey, Direction, NamedKey, PortRules, RuleKey, Settings, Verdict,
};

use super::maps::{POLICY_ADDRS, POLICY_NAMED, POLICY_RULES, Scratch};
use super::parse::{Packet, PacketKind, is_multicast};

/// Sets `scratch.remote`, and `scratch.verdict` as if the packet began a connection.
#[inline(never)]
pub fn evaluate_as_request(scratch: &mut Scratch) {
    let direction = scratch.packet.direction;
    identify_remote(scratch);
    if scratch.is_trusted {
        scratch.verdict = Verdict::HOST;
        return;
    }

    let needs_no_rule = scratch.settings.flags & Settings::ALLOW_MULTICAST != 0
        && scratch.packet.kind != PacketKind::Unreadable
        && is_optional_group(&scratch.packet);
    let counts = |verdict: &Verdict| {
        !needs_no_rule
            || (verdict.action != Verdict::ALLOW && verdict.rule & Verdict::ISOLATION == 0)
    };
    scratch.verdict = Some(verdict(scratch, direction))
        .filter(counts)
        .unwrap_or(Verdict::OPEN);

    if direction == Direction::Egress
        && scratch.is_flooded()
        && scratch.verdict.action != Verdict::DENY
        && let Some(denial) = look_up(scratch, direction, AddressIdentity::EVERYONE).filter(counts)
    {
        scratch.verdict = denial;
    }
}

/// Denies an incoming request if the rules would deny it to an unknown sender.
#[inline(never)]
pub fn evaluate_as_stranger(scratch: &mut Scratch) {
    if rule_set(scratch, Direction::Ingress) != PortRules::OPEN
        && let Some(verdict) = look_up(scratch, Direction::Ingress, AddressIdentity::ANYONE)
        && verdict.action == Verdict::DENY
    {
        scratch.verdict = verdict;
    }
}

#[inline(always)]
fn identify_remote(scratch: &mut Scratch) {
    let key = AddressKey {
        bank: scratch.bank(),
        address: ip_bytes(scratch.packet.flow.remote),
    };
    scratch.remote = POLICY_ADDRS
        .get(&full_length_key(key).0)
        .copied()
        .unwrap_or_default();

    let owner = scratch.remote.owner;
    let is_egress = scratch.packet.direction == Direction::Egress;
    let is_untrustworthy = if scratch.port.is_secondary == 0 {
        // Believe that the destination is this host only if the MAC address agrees. Other hosts
        // have some of the same IP addresses, such as that of Docker's bridge, and the frame goes
        // wherever its MAC address says.
        if is_egress {
            owner == AddressIdentity::HOST
                && scratch.to_mac != scratch.host.mac
                && !crate::networks::is_gateway_word(scratch.to_mac)
        } else {
            owner >= AddressIdentity::SECONDARY
        }
    } else {
        // A packet from a neighbour can look like the host's after reassembly, so trust it only if
        // its source address is the host's too.
        scratch.is_trusted &= owner == AddressIdentity::HOST;
        // Don't believe addresses of the weave network on a secondary port. An unattached neighbour
        // on that bridge can use any of them, and an outgoing packet reaches whatever has that
        // address outside.
        owner > AddressIdentity::HOST && owner < AddressIdentity::SECONDARY
    };

    if scratch.packet.kind == PacketKind::Unreadable || is_untrustworthy {
        scratch.remote = AddressIdentity {
            identity: AddressIdentity::UNREADABLE,
            owner: 0,
        };
    }
}

/// Returns whether the rules allow the connection in which the packet would be a reply.
#[inline(always)]
pub fn allows_reverse(scratch: &Scratch) -> bool {
    let direction = scratch.packet.direction.reverse();
    (direction == Direction::Ingress && scratch.remote.owner == AddressIdentity::HOST)
        || verdict(scratch, direction).action != Verdict::DENY
}

/// Returns the verdict for a connection in this direction between the ends of the packet.
#[inline(never)]
pub fn verdict(scratch: &Scratch, direction: Direction) -> Verdict {
    if rule_set(scratch, direction) == PortRules::OPEN {
        return Verdict::OPEN;
    }

    let by_address = look_up(scratch, direction, scratch.remote.identity)
        .or_else(|| look_up(scratch, direction, AddressIdentity::ANYONE))
        .unwrap_or(Verdict::CLOSED);
    if by_address.action == Verdict::ALLOW
        || direction == Direction::Ingress
        || scratch.remote.identity == AddressIdentity::UNREADABLE
    {
        return by_address;
    }

    by_name(scratch).unwrap_or(by_address)
}

/// Returns the egress verdict for a destination whose name the container has resolved.
#[inline(always)]
fn by_name(scratch: &Scratch) -> Option<Verdict> {
    let flow = &scratch.packet.flow;
    let [high, low] = flow.remote_port.to_ne_bytes();
    let key = full_length_key(NamedKey {
        ifindex: flow.ifindex,
        address: ip_bytes(flow.remote),
        port: [0, flow.protocol as u8, high, low],
    });
    POLICY_NAMED.get(&key.0).copied()
}

/// Returns the number of the port's rule set for a direction.
#[inline(always)]
pub fn rule_set(scratch: &Scratch, direction: Direction) -> u32 {
    let [ingress, egress] = scratch.port.rule_sets;
    if direction == Direction::Ingress {
        ingress
    } else {
        egress
    }
}

#[inline(always)]
fn look_up(scratch: &Scratch, direction: Direction, identity: u32) -> Option<Verdict> {
    let key = full_length_key(RuleKey {
        rule_set: rule_set(scratch, direction),
        identity,
        bank: scratch.bank() as u8,
        protocol: scratch.packet.flow.protocol as u8,
        port: scratch.packet.port_towards(direction).to_ne_bytes(),
    });
    POLICY_RULES.get(&key.0).copied()
}

/// Aligned wrapper for the key of an LPM trie. Without it, the compiler would write the packed
/// `Key` byte by byte.
#[repr(align(8))]
pub struct Aligned<K>(pub Key<K>);

#[inline(always)]
pub fn full_length_key<K>(key: K) -> Aligned<K> {
    Aligned(Key::new(8 * size_of::<K>() as u32, key))
}

/// Returns whether the destination is a multicast group that receivers have to join explicitly.
/// That excludes 224.0.0.1 and the all-nodes, all-routers and solicited-node groups (RFC 4291
/// section 2.7.1). Interfaces join those automatically, so packets to them could reach any UDP
/// socket.
#[inline(always)]
fn is_optional_group(packet: &Packet) -> bool {
    let low = u64::from_be(packet.destination()[1]);
    let is_automatic = if packet.is_ipv6 {
        low <= 2 || low >> 24 == 0x1ff
    } else {
        low as u32 == 0xe000_0001
    };
    is_multicast(packet) && !is_automatic
}
