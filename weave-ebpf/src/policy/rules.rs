//! Look-up of the verdict for a connection: address to identity, then rule set, identity and port to verdict.

use aya_ebpf::btf_maps::lpm_trie::Key;
use weave_common::ip_bytes;
use weave_common::policy::{AddressIdentity, AddressKey, Direction, PortRules, RuleKey, Settings, Verdict};

use super::maps::{Job, POLICY_ADDRS, POLICY_RULES};
use super::parse::{Kind, Packet, is_multicast};

/// Sets `job.party`, and `job.verdict` as if the packet began a connection.
#[inline(never)]
pub fn evaluate_as_request(job: &mut Job) {
    if job.packet.kind == Kind::Unreadable {
        job.party = AddressIdentity {
            identity: AddressIdentity::UNREADABLE,
            owner: 0,
        };
    } else {
        let key = AddressKey {
            bank: job.bank(),
            address: ip_bytes(job.packet.flow.remote),
        };
        job.party = POLICY_ADDRS.get(&whole(key).0).copied().unwrap_or_default();
        if job.settings.flags & Settings::ALLOW_MULTICAST != 0 && is_optional_group(&job.packet) {
            return;
        }
    }
    // IPv6 fragments forget where they arrived when the host's firewall reassembles and divides them again.
    let is_whole =
        !job.packet.has_more_fragments && !matches!(job.packet.kind, Kind::Fragment | Kind::Unreadable);
    job.verdict = if job.is_trusted && (is_whole || job.party.owner == AddressIdentity::HOST) {
        Verdict::HOST
    } else {
        verdict(job, job.packet.direction)
    };
}

/// Do the rules allow the connection in which the packet would be a reply?
#[inline(never)]
pub fn allow_reverse(job: &Job) -> bool {
    let direction = job.packet.direction.reverse();
    direction == Direction::Ingress && job.party.owner == AddressIdentity::HOST
        || verdict(job, direction).action != Verdict::DENY
}

#[inline(always)]
fn verdict(job: &Job, direction: Direction) -> Verdict {
    let [ingress, egress] = job.port.rule_sets;
    let rule_set = if direction == Direction::Ingress {
        ingress
    } else {
        egress
    };
    if rule_set == PortRules::OPEN {
        return Verdict::OPEN;
    }
    let mut key = whole(RuleKey {
        rule_set,
        identity: job.party.identity,
        bank: job.bank() as u8,
        protocol: job.packet.flow.protocol as u8,
        port: job.packet.port_towards(direction).to_ne_bytes(),
    });
    if let Some(verdict) = POLICY_RULES.get(&key.0) {
        return *verdict;
    }
    key.0.data.identity = AddressIdentity::ANYONE;
    POLICY_RULES.get(&key.0).copied().unwrap_or(Verdict::CLOSED)
}

/// Key of a longest-prefix map. The compiler would write a packed one byte by byte.
#[repr(align(8))]
struct Aligned<K>(Key<K>);

#[inline(always)]
fn whole<K>(key: K) -> Aligned<K> {
    Aligned(Key::new(8 * size_of::<K>() as u32, key))
}

/// Returns whether the destination is a multicast group joined by choice. Each interface is a member of 224.0.0.1, of
/// all-nodes, all-routers and its solicited-node groups (RFC 4291 section 2.7.1), which therefore reach any UDP socket.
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
