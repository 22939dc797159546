//! Look-up of the verdict for a connection: address to identity, then rule set, identity and port to verdict.

use aya_ebpf::btf_maps::lpm_trie::Key;
use weave_common::ip_bytes;
use weave_common::policy::{AddressIdentity, AddressKey, Direction, PortRules, RuleKey, Settings, Verdict};

use super::maps::{POLICY_ADDRS, POLICY_RULES, Scratch};
use super::parse::{Kind, Packet, is_multicast};

/// Sets `scratch.remote`, and `scratch.verdict` as if the packet began a connection.
#[inline(never)]
pub fn evaluate_as_request(scratch: &mut Scratch) {
    if scratch.packet.kind == Kind::Unreadable {
        scratch.remote = AddressIdentity {
            identity: AddressIdentity::UNREADABLE,
            owner: 0,
        };
    } else {
        let key = AddressKey {
            bank: scratch.bank(),
            address: ip_bytes(scratch.packet.flow.remote),
        };
        scratch.remote = POLICY_ADDRS
            .get(&full_length_key(key).0)
            .copied()
            .unwrap_or_default();
        if scratch.settings.flags & Settings::ALLOW_MULTICAST != 0 && is_optional_group(&scratch.packet) {
            return;
        }
    }
    // IPv6 fragments lose their ingress interface when the host's firewall reassembles and fragments them again, and
    // then seem to come from this host. Fragments are therefore trusted only if they also have the host's address.
    let is_whole = !scratch.packet.has_more_fragments
        && !matches!(scratch.packet.kind, Kind::Fragment | Kind::Unreadable);
    scratch.verdict = if scratch.is_trusted && (is_whole || scratch.remote.owner == AddressIdentity::HOST) {
        Verdict::HOST
    } else {
        verdict(scratch, scratch.packet.direction)
    };
}

/// Returns whether the rules allow the connection in which the packet would be a reply.
#[inline(never)]
pub fn allows_reverse(scratch: &Scratch) -> bool {
    let direction = scratch.packet.direction.reverse();
    direction == Direction::Ingress && scratch.remote.owner == AddressIdentity::HOST
        || verdict(scratch, direction).action != Verdict::DENY
}

#[inline(always)]
fn verdict(scratch: &Scratch, direction: Direction) -> Verdict {
    let [ingress, egress] = scratch.port.rule_sets;
    let rule_set = if direction == Direction::Ingress {
        ingress
    } else {
        egress
    };
    if rule_set == PortRules::OPEN {
        return Verdict::OPEN;
    }
    let mut key = full_length_key(RuleKey {
        rule_set,
        identity: scratch.remote.identity,
        bank: scratch.bank() as u8,
        protocol: scratch.packet.flow.protocol as u8,
        port: scratch.packet.port_towards(direction).to_ne_bytes(),
    });
    if let Some(verdict) = POLICY_RULES.get(&key.0) {
        return *verdict;
    }
    key.0.data.identity = AddressIdentity::ANYONE;
    POLICY_RULES.get(&key.0).copied().unwrap_or(Verdict::CLOSED)
}

/// Aligned key of a longest-prefix map. The compiler would write the packed `Key` byte by byte.
#[repr(align(8))]
struct Aligned<K>(Key<K>);

#[inline(always)]
fn full_length_key<K>(key: K) -> Aligned<K> {
    Aligned(Key::new(8 * size_of::<K>() as u32, key))
}

/// Returns whether the destination is a multicast group joined by choice. Each interface is a member of 224.0.0.1, of
/// all-nodes, all-routers and its solicited-node groups (RFC 4291 section 2.7.1), so packets to these groups reach any
/// UDP socket.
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
