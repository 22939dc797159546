//! Address checks for sleeve. In a cluster with host keys, each host may only use the IP addresses
//! that it owns or has been granted. `AddressChecker` applies these rules
//! ([`weave_common::allowed`]) to the frames that no BPF program checks (wire.md 13.11).

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use parking_lot::{Mutex, MutexGuard};
use weave_common::allowed::{Admission, AllowedTable, Audience, FrameRoute, MacAuthority, Packet};
use weave_common::{Ipv6, ip_addr};
use weave_types::Now;
use weave_types::allowed::AllowedAddresses;
use weave_types::name::PeerName;

use super::frame_sender::DeliveryKind;
use super::shared::ThreadContext;
use super::snapshot::SleeveSnapshot;
use super::{FrameSource, NextHop};

/// For each host, the last address that it used without permission, and when.
#[derive(Default)]
pub(crate) struct AddressRefusals(Mutex<BTreeMap<PeerName, (IpAddr, Now)>>);

impl AddressRefusals {
    pub(crate) fn lock(&self) -> MutexGuard<'_, BTreeMap<PeerName, (IpAddr, Now)>> {
        self.0.lock()
    }
}

/// Latest answers of the table of allowed addresses, valid until that table changes. One entry
/// suffices, because the frames of a batch mostly have the same source.
#[derive(Default)]
pub(crate) struct LookupCache {
    owns: Answer,
    is_granted: Answer,
}

type Answer = Cell<Option<((PeerName, Ipv6), bool)>>;

fn cached(latest: &Answer, question: (PeerName, Ipv6), look_up: impl FnOnce() -> bool) -> bool {
    let known = latest.get().filter(|(earlier, _)| *earlier == question);
    let answer = known.map_or_else(look_up, |(_, answer)| answer);
    latest.set(Some((question, answer)));
    answer
}

/// Returns the addresses of a frame.
pub(crate) fn parse(frame: &[u8]) -> Packet {
    let mut packet = Packet::default();
    packet.read(frame);
    packet
}

/// Returns whether a flooded frame must not be passed along the spanning tree, because its origin
/// sends it to each receiver directly; see [`direct_copies`].
pub(crate) fn bypasses_tree(snapshot: &SleeveSnapshot, frame: &[u8]) -> bool {
    snapshot.allowed.is_some() && snapshot.tables.shares_tree && parse(frame).audience().is_some()
}

/// Returns the peers to which this host sends a flooded frame directly. Returns `None` if the frame
/// follows the spanning tree instead.
pub(crate) fn direct_copies(
    snapshot: &SleeveSnapshot,
    context: &ThreadContext,
    frame: &[u8],
) -> Option<(BTreeSet<PeerName>, DeliveryKind)> {
    let tables = &snapshot.tables;
    if !tables.shares_tree {
        return None;
    }

    let allowed = snapshot.allowed.as_deref()?;
    let packet = parse(frame);
    let open = tables.unicast.keys().copied();

    let (mut peers, delivery) = match packet.audience()? {
        Audience::Users(ip) => {
            let mut holders = allowed.users(ip_addr(ip));
            // The BPF programs have already sent a copy to the address's owner, so skip that peer.
            if context.source == FrameSource::Bpf
                && let Some(owner) = allowed.owner(ip_addr(ip))
                && let Some(NextHop::Vxlan { .. }) = tables.unicast.get(&owner)
            {
                holders.remove(&owner);
            }
            (holders, DeliveryKind::Unicast)
        }
        // If only one host may use the address, packets reach it even with a stale MAC address. So
        // announce it only over paths that are already open.
        Audience::Clients(ip) if allowed.users(ip_addr(ip)).len() < 2 => {
            (open.collect(), DeliveryKind::Announcement)
        }
        Audience::Clients(_) | Audience::All => {
            let idle = tables.on_demand.iter().copied();
            (open.chain(idle).collect(), DeliveryKind::Unicast)
        }
    };

    let source = ip_addr(packet.source());
    peers.retain(|peer| *peer != context.own_name && !allowed.is_hidden(*peer, source));
    Some((peers, delivery))
}

/// Checks the frames of one thread, and counts the refusals.
pub(crate) struct AddressChecker<'a> {
    pub(crate) allowed: &'a AllowedAddresses,
    pub(crate) context: &'a ThreadContext,
    pub(crate) cache: &'a LookupCache,
}

impl AddressChecker<'_> {
    /// Checks the source address of a frame from the peer `src`. Returns how far the frame can be
    /// trusted for MAC learning, or `None` if it must be dropped.
    pub(crate) fn admit(
        &self,
        packet: &Packet,
        src: PeerName,
        is_relayed: bool,
    ) -> Option<MacAuthority> {
        let counters = &self.context.counters;
        match packet.admit(self, src, is_relayed) {
            Admission::Refused if is_relayed => counters.flood_filtered.count(),
            Admission::Refused => {
                counters.drop_unallowed_source.count();
                self.record_refusal(src, packet.claimed());
            }
            admission => {
                return Some(MacAuthority::of(
                    admission == Admission::Granted,
                    is_relayed,
                ));
            }
        }
        None
    }

    /// Decides where a frame from this host goes. `by_mac` is the peer at which its destination MAC
    /// address was learnt.
    pub(crate) fn route(&self, packet: &Packet, by_mac: Option<PeerName>) -> FrameRoute<PeerName> {
        let own_name = self.context.own_name;
        let route = packet.route(self, by_mac);
        if route == FrameRoute::Refused {
            self.context.counters.drop_unallowed_destination.count();
            if let Some((peer, ip)) = by_mac.zip(packet.addressee()) {
                self.record_refusal(peer, ip);
            }
        } else if route != FrameRoute::To(own_name)
            && packet.admit(self, own_name, false) == Admission::Refused
        {
            // The receiver will drop this frame. Send it anyway, but record the problem here, so
            // that this host's operator sees it too.
            self.context.counters.sent_unallowed.count();
            self.record_refusal(own_name, packet.claimed());
        }

        route
    }

    fn record_refusal(&self, host: PeerName, ip: Ipv6) {
        if ip != [0; 2] {
            let refusal = (ip_addr(ip), self.context.now());
            self.context.refusals.lock().insert(host, refusal);
        }
    }
}

impl AllowedTable for AddressChecker<'_> {
    type Host = PeerName;

    fn owns(&self, host: PeerName, ip: Ipv6) -> bool {
        cached(&self.cache.owns, (host, ip), || {
            self.allowed.owner(ip_addr(ip)) == Some(host)
        })
    }

    fn is_granted(&self, host: PeerName, ip: Ipv6) -> bool {
        cached(&self.cache.is_granted, (host, ip), || {
            self.allowed.is_granted(host, ip_addr(ip))
        })
    }

    fn is_foreign(&self, host: PeerName, ip: Ipv6) -> bool {
        self.allowed.is_hidden(host, ip_addr(ip))
    }

    fn receiver(&self, ip: Ipv6) -> Option<PeerName> {
        let address = ip_addr(ip);
        self.allowed.owner(address).or_else(|| {
            self.allowed
                .grants
                .iter()
                .filter(|(host, prefix)| *host != self.context.own_name && prefix.contains(address))
                .max_by_key(|(_, prefix)| prefix.prefix())
                .map(|(host, _)| *host)
        })
    }

    fn is_broadcast(&self, ip: Ipv6) -> bool {
        matches!(ip_addr(ip), IpAddr::V4(address) if self.allowed.broadcasts.contains(&address))
    }
}
