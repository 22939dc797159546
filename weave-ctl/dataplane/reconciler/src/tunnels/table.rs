//! The ESP tunnels of this host, and how long each has to stay. No I/O.
//!
//! A tunnel is *open* until its session ends. It is *closed* afterwards, or if it was adopted from
//! an earlier daemon. A closed tunnel stays in the kernel while a next hop uses it. The peer's
//! other recent tunnels stay too, because the peer may send on any of them.
//!
//! Invariants: at most one tunnel sends in a slot of an address, and only slot 0 is shared.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use weave_common::esp::SLOTS;
use weave_common::{NextHop, ip_addr};
use weave_host_net::xfrm::{Direction, EspPolicy, EspState, PolicyScope};
use weave_mesh::ConnId;
use weave_mesh::crypto::SessionKey;
use weave_overlay::fastdp::esp::GRACE;
use weave_paths::SessionId;
use weave_paths::esp::TunnelId;
use weave_types::Now;
use weave_types::name::PeerName;

/// Maximum number of closed, unused tunnels that are kept for one peer. A limit is needed because
/// the peer decides how often keys are renewed.
const MAX_UNUSED: usize = 16;

/// Recipient of a tunnel's events.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TunnelOwner {
    Weave(TunnelId),
    WeaveNet(ConnId),
}

impl TunnelOwner {
    pub(crate) fn session(self) -> SessionId {
        match self {
            Self::Weave(id) => id.session,
            Self::WeaveNet(conn) => SessionId::Connection(conn),
        }
    }
}

/// Identifies the tunnel that a next hop uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Selector {
    /// Address of the peer, with the UDP port of outbound VXLAN.
    pub(super) remote: SocketAddr,
    /// Number of the tunnel among those to that address.
    pub(super) slot: u16,
}

impl Selector {
    pub(super) fn new(remote: SocketAddr, slot: u16) -> Self {
        Self { remote, slot }
    }
}

/// Returns the selector of the tunnel for an encrypted next hop.
pub(crate) fn selector_of(hop: &NextHop) -> Selector {
    Selector {
        remote: SocketAddr::new(ip_addr(hop.remote_ip), hop.port),
        slot: hop.tunnel,
    }
}

/// Identity of a tunnel's peer, as far as the kernel records it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum TunnelPeer {
    ShortId(u16),
    Address(IpAddr),
}

/// The part of a tunnel that ends with its session.
pub(super) struct TunnelSession {
    pub(super) owner: TunnelOwner,
    pub(super) peer: PeerName,
    pub(super) secret: SessionKey,
    /// Outbound state, without its SPI.
    pub(super) outbound: EspState,
    /// Whether outbound keys have been given to the kernel.
    pub(super) is_activated: bool,
    /// Whether the owner has been told that the keys must be replaced.
    pub(super) is_worn: bool,
}

pub(super) struct Tunnel {
    pub(super) selector: Selector,
    /// `None` if the tunnel is closed.
    pub(super) session: Option<TunnelSession>,
    pub(super) states: Vec<EspState>,
    /// Outbound SPI of each lane. Empty unless this is the tunnel that currently sends in its slot.
    pub(super) spis: BTreeMap<u16, u32>,
    /// Last time at which a session or a next hop needed the tunnel.
    needed_at: Now,
    /// Time at which the tunnel was closed, if it is.
    closed_at: Now,
}

impl Tunnel {
    pub(super) fn new(now: Now, selector: Selector) -> Self {
        Self {
            selector,
            session: None,
            states: Vec::new(),
            spis: BTreeMap::new(),
            needed_at: now,
            closed_at: now,
        }
    }

    pub(super) fn owner(&self) -> Option<TunnelOwner> {
        self.session.as_ref().map(|session| session.owner)
    }

    /// Returns the peer's address with each VXLAN port that the host's stack sees.
    pub(super) fn remotes(&self) -> BTreeSet<SocketAddr> {
        self.states
            .iter()
            .filter(|state| state.direction == Direction::In)
            .map(|state| state.remote)
            .chain([self.selector.remote])
            .collect()
    }

    /// Returns the policies that the tunnel needs, each with the SPI that it selects, or 0.
    pub(super) fn policies(&self) -> Vec<(EspPolicy, u32)> {
        let Selector { remote, slot } = self.selector;
        let policy = |remote, packets| EspPolicy { remote, packets };

        let mut policies = vec![(policy(remote, PolicyScope::Stray), 0)];
        for remote in self.remotes() {
            policies.push((policy(remote, PolicyScope::In), 0));
        }
        for (&lane, &spi) in &self.spis {
            policies.push((policy(remote, PolicyScope::Out { slot, lane }), spi));
        }

        policies
    }

    fn peer(&self) -> TunnelPeer {
        let short_id = self.states.iter().find_map(|state| state.short_id);
        short_id.map_or(
            TunnelPeer::Address(self.selector.remote.ip()),
            TunnelPeer::ShortId,
        )
    }

    fn is_used(&self, hops: &BTreeSet<Selector>) -> bool {
        !self.spis.is_empty() && hops.contains(&self.selector)
    }
}

pub(super) struct TunnelTable {
    /// Tunnels, oldest first.
    pub(super) tunnels: Vec<Tunnel>,
    /// Slot that was assigned last.
    last_slot: u16,
}

impl TunnelTable {
    /// Groups what an earlier daemon has left into closed tunnels.
    pub(super) fn adopt(states: Vec<EspState>, policies: Vec<(EspPolicy, u32)>) -> Self {
        fn entry(tunnels: &mut BTreeMap<Selector, Tunnel>, selector: Selector) -> &mut Tunnel {
            tunnels
                .entry(selector)
                .or_insert_with(|| Tunnel::new(Now::ZERO, selector))
        }

        let mut tunnels = BTreeMap::new();
        for state in states {
            entry(&mut tunnels, Selector::new(state.remote, state.slot))
                .states
                .push(state);
        }
        for (policy, spi) in policies {
            if let PolicyScope::Out { slot, lane } = policy.packets {
                entry(&mut tunnels, Selector::new(policy.remote, slot))
                    .spis
                    .insert(lane, spi);
            } else {
                // An empty tunnel ensures that such a policy is deleted if no other needs it.
                entry(&mut tunnels, Selector::new(policy.remote, 0));
            }
        }

        Self {
            last_slot: tunnels
                .keys()
                .map(|selector| selector.slot)
                .max()
                .unwrap_or(0),
            tunnels: tunnels.into_values().collect(),
        }
    }

    /// Returns a slot that no tunnel to `remote` has. Slots are assigned round-robin, so that a
    /// stale next hop finds its slot empty rather than reused.
    pub(super) fn assign_slot(&mut self, remote: SocketAddr) -> Option<u16> {
        let taken: BTreeSet<u16> = self
            .tunnels
            .iter()
            .filter(|tunnel| tunnel.selector.remote == remote)
            .map(|tunnel| tunnel.selector.slot)
            .collect();

        let mut slots = (self.last_slot + 1..SLOTS).chain(1..=self.last_slot);
        self.last_slot = slots.find(|slot| !taken.contains(slot))?;
        Some(self.last_slot)
    }

    /// Returns whether a peer other than `peer` has an open tunnel in slot 0 of an address.
    pub(super) fn is_address_taken(&self, remote: SocketAddr, peer: PeerName) -> bool {
        self.tunnels
            .iter()
            .filter(|tunnel| tunnel.selector == Selector::new(remote, 0))
            .filter_map(|tunnel| tunnel.session.as_ref())
            .any(|session| session.peer != peer)
    }

    /// Makes the tunnel of `owner` the only one that sends for `selector`.
    pub(super) fn take_over(&mut self, now: Now, selector: Selector, owner: TunnelOwner) {
        for tunnel in &mut self.tunnels {
            if tunnel.selector == selector
                && tunnel.owner() != Some(owner)
                && !tunnel.spis.is_empty()
            {
                tunnel.spis.clear();
                tunnel.needed_at = now;
            }
        }
    }

    pub(super) fn close(&mut self, now: Now, session: SessionId) {
        for tunnel in &mut self.tunnels {
            if tunnel.owner().map(TunnelOwner::session) == Some(session) {
                tunnel.session = None;
                tunnel.closed_at = now;
                tunnel.needed_at = now;
            }
        }
    }

    /// Removes the closed tunnels that none of `hops` has needed within `grace`.
    pub(super) fn expire(&mut self, now: Now, hops: &BTreeSet<Selector>, grace: Duration) {
        let retained: BTreeMap<TunnelPeer, Now> = self
            .tunnels
            .iter()
            .filter(|tunnel| tunnel.session.is_none() && tunnel.is_used(hops))
            .map(|tunnel| (tunnel.peer(), tunnel.closed_at))
            .rev()
            .collect();

        let mut unused = BTreeMap::<TunnelPeer, usize>::new();
        for mut tunnel in std::mem::take(&mut self.tunnels).into_iter().rev() {
            // Keep a tunnel for the sake of its peer's used tunnel only if both were closed at
            // about the same time. Every key renewal uses a closed tunnel briefly, and must not
            // keep much older keys.
            let is_retained = retained
                .get(&tunnel.peer())
                .is_some_and(|closed_at| *closed_at <= tunnel.closed_at + GRACE);
            if is_retained {
                tunnel.needed_at = now;
            }

            if tunnel.session.is_none() && !tunnel.is_used(hops) {
                let count = unused.entry(tunnel.peer()).or_default();
                *count += 1;
                if *count > MAX_UNUSED || (!is_retained && now >= tunnel.needed_at + grace) {
                    continue;
                }
            }
            self.tunnels.push(tunnel);
        }

        self.tunnels.reverse();
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    const REMOTE: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::new(192, 0, 2, 2)), 6784);

    /// Adopts tunnels to one address, given by slot and short ID.
    fn adopted(tunnels: &[(u16, u16)]) -> TunnelTable {
        let state = |&(slot, short_id): &(u16, u16)| EspState {
            direction: Direction::In,
            local: Ipv4Addr::LOCALHOST.into(),
            remote: REMOTE,
            slot,
            short_id: (slot != 0).then_some(short_id),
            ports: None,
            spi: 256,
        };

        let policy = |&(slot, _): &(u16, u16)| {
            let packets = PolicyScope::Out { slot, lane: 0 };
            (
                EspPolicy {
                    remote: REMOTE,
                    packets,
                },
                256,
            )
        };

        TunnelTable::adopt(
            tunnels.iter().map(state).collect(),
            tunnels.iter().map(policy).collect(),
        )
    }

    fn slots(table: &TunnelTable) -> Vec<u16> {
        table
            .tunnels
            .iter()
            .map(|tunnel| tunnel.selector.slot)
            .collect()
    }

    #[test]
    fn a_next_hop_retains_all_tunnels_of_its_peer_and_no_others() {
        let mut table = adopted(&[(1, 7), (2, 7), (3, 8)]);

        table.expire(GRACE, &[Selector::new(REMOTE, 1)].into(), Duration::ZERO);
        assert_eq!(slots(&table), [1, 2]);

        table.expire(GRACE + GRACE / 2, &BTreeSet::new(), GRACE);
        assert_eq!(slots(&table), [1, 2]);

        table.expire(2 * GRACE, &BTreeSet::new(), GRACE);
        assert!(table.tunnels.is_empty());
    }

    #[test]
    fn a_next_hop_does_not_retain_much_older_tunnels() {
        let mut table = adopted(&[(1, 7), (2, 7)]);
        table.tunnels[1].closed_at = 2 * GRACE;

        table.expire(2 * GRACE, &[Selector::new(REMOTE, 2)].into(), GRACE);
        assert_eq!(slots(&table), [2]);
    }

    #[test]
    fn a_next_hop_does_not_retain_a_replaced_tunnel_in_slot_zero() {
        let mut table = adopted(&[(0, 7)]);
        let hops = [Selector::new(REMOTE, 0)].into();

        table.take_over(
            GRACE,
            Selector::new(REMOTE, 0),
            TunnelOwner::WeaveNet(ConnId(u64::MIN)),
        );
        table.expire(GRACE, &hops, GRACE);
        assert_eq!(slots(&table), [0]);

        table.expire(2 * GRACE, &hops, GRACE);
        assert!(table.tunnels.is_empty());
    }

    #[test]
    fn slots_in_use_are_not_assigned_and_unused_tunnels_are_limited() {
        assert_eq!(
            adopted(&[(1, 7), (SLOTS - 1, 7)]).assign_slot(REMOTE),
            Some(2)
        );

        let all_slots: Vec<(u16, u16)> = (1..SLOTS).map(|slot| (slot, 7)).collect();
        let mut full = adopted(&all_slots);
        assert_eq!(full.assign_slot(REMOTE), None);
        assert_eq!(
            full.assign_slot((Ipv4Addr::LOCALHOST, 6784).into()),
            Some(1)
        );

        full.expire(Now::ZERO, &[Selector::new(REMOTE, 1)].into(), GRACE);
        assert_eq!(slots(&full).len(), 1 + MAX_UNUSED);
        assert_eq!(slots(&full)[0], 1);
    }
}
