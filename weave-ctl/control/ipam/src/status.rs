//! IPAM section of `weave report` and `weave status` (control.md 1.16, 3.4).

use std::net::Ipv4Addr;

use weave_mesh::channel::ChannelContext;
use weave_types::address::Range;
use weave_types::name::PeerName;

use super::allocator::Allocator;
use super::paxos::Paxos;
use super::space::span;

/// Returns the addresses that two ranges have in common, which may be none.
fn intersection(a: Range, b: Range) -> Range {
    let start = a.start.max(b.start);
    span(start, a.end.min(b.end).max(start))
}

impl Allocator {
    /// Returns the nickname from gossip, else from the topology.
    fn nickname(&self, out: &dyn ChannelContext, peer: PeerName) -> String {
        let nickname = self.peers.nicknames.get(&peer).cloned();
        nickname.or_else(|| out.nickname(peer)).unwrap_or_default()
    }

    /// Returns the number of free addresses that reachable peers have in the default subnet; `None`
    /// without a ring. This is an upper bound: other peers report only a count for each range, so
    /// as many of these addresses as possible are assumed to lie in the subnet.
    fn default_subnet_free(&self, out: &dyn ChannelContext) -> Option<u64> {
        let subnet = self.config.default_subnet;
        let within = self
            .ring
            .ranges()
            .filter(|(_, entry)| out.is_known(entry.peer));
        let free = within.map(|(range, entry)| {
            // The first and the last address of the subnet are never allocated.
            let usable = intersection(range, subnet.host_range());
            if entry.peer == self.config.name {
                return u64::from(self.space.count_free(usable));
            }
            let never = intersection(range, subnet.range()).size() - usable.size();
            entry.free.saturating_sub(never).min(usable.size()).into()
        });

        (!self.ring.is_empty()).then(|| free.sum())
    }

    /// Returns the IPAM section of the report.
    #[must_use]
    pub fn report(&self, out: &dyn ChannelContext) -> weave_api_types::Ipam {
        let ring = self.ring.cut_to(self.config.allocation_range.range());
        let entries = ring
            .ranges()
            .map(|(range, entry)| weave_api_types::RingEntry {
                token: Ipv4Addr::from(range.start).to_string(),
                size: range.size().into(),
                peer: entry.peer.to_string(),
                nickname: self.nickname(out, entry.peer),
                is_known_peer: out.is_known(entry.peer),
                version: entry.version.into(),
                free: Some(entry.free.into()),
                unreachable_seconds: self.absent_for(out.now(), entry.peer).map(|d| d.as_secs()),
            });

        let claims = self.pending.claims.iter();
        let claims = claims.map(|claim| weave_api_types::PendingClaim {
            ident: claim.id.to_string(),
            cidr: weave_api_types::ClaimedCidr {
                addr: Ipv4Addr::from(claim.cidr.addr).to_string(),
                prefix_len: claim.cidr.prefix_len,
            },
        });

        let allocates = self.pending.allocates.iter();
        let paxos = self.bootstrap.paxos.as_ref();
        let clocks = self.peers.clock_offsets.iter();
        let clock_skew = clocks.map(|(&peer, &seconds)| weave_api_types::ClockSkew {
            peer: peer.to_string(),
            nickname: self.peers.nickname(peer),
            seconds,
        });

        weave_api_types::Ipam {
            paxos: self.bootstrap.ring_needed.then(|| weave_api_types::Paxos {
                elector: paxos.is_some(),
                known_nodes: paxos.map_or(0, |p| p.nodes().len() as u64),
                quorum: paxos.map_or(0, Paxos::votes_needed) as u64,
            }),
            range: self.config.allocation_range.to_string(),
            range_num_ips: self.config.allocation_range.size(),
            active_ips: self.space.total_used().into(),
            default_subnet: self.config.default_subnet.to_string(),
            ipv6_prefix: None,
            default_subnet_free: self.default_subnet_free(out),
            quota_reached: self
                .subnets_at_quota()
                .map(|subnet| subnet.to_string())
                .collect(),
            entries: entries.collect(),
            pending_claims: claims.collect(),
            pending_allocates: allocates
                .map(|a| format!("{} {}", a.id, a.subnet))
                .collect(),
            pending_seconds: self
                .pending
                .allocates_since
                .map(|since| out.now().saturating_sub(since).as_secs())
                .filter(|s| *s > 0),
            unconfirmed_heir: self.lifecycle.heir.map(|heir| self.full_name(heir)),
            can_create_ring: self.can_create_ring(out),
            withheld: self.is_paused(),
            is_on_hold: self.lifecycle.is_on_hold,
            conflicts: self.report_conflicts(out.now()),
            lost: self.report_lost(out.now()),
            clock_skew: clock_skew.collect(),
        }
    }
}
