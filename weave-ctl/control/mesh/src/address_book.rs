//! Address book: last known addresses of peers, dialled while they are unreachable. Without it, a
//! host through which all others have joined would know no peer after a change of its own address.
//!
//! `AddressBook` stores a limited number of `KnownPeer` entries, which are saved across restarts
//! and expire when their peer stays away.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};
use weave_types::name::PeerName;

/// Maximum number of remembered peers.
pub(crate) const MAX_PEERS: usize = 256;
/// Maximum number of remembered addresses per peer.
const MAX_ADDRESSES: usize = 3;
/// Time after which an absent peer is forgotten, in seconds: 14 days.
const RETENTION: i64 = 14 * DAY;
const DAY: i64 = 24 * 3600;
/// Shorter [`RETENTION`] for a peer that this host has only heard of through gossip, and that may
/// therefore not exist.
const INDIRECT_RETENTION: i64 = DAY;
/// Resolution of the time at which a peer was last seen, in seconds. Coarse, because each change is
/// written to disk.
const LAST_SEEN_RESOLUTION: i64 = DAY / 4;

/// Where a peer's addresses come from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum PeerAddressSource {
    /// A connection of this peer.
    Connection,
    /// The topology records of other peers.
    Report,
}

/// Permission to dial a peer at its former addresses.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum DialPermission {
    /// The peer may be dialled.
    #[default]
    Wanted,
    /// The peer has left, or was removed with `weave rmpeer`: not dialled until it has connected by
    /// itself.
    Left,
    /// The user ran `weave forget`: not dialled until `weave connect`.
    Forgotten,
}

/// Peer with its last known addresses.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KnownPeer {
    pub name: PeerName,
    pub nickname: String,
    /// Listening addresses, the latest first.
    pub addresses: Vec<SocketAddr>,
    /// Addresses that the peer has announced itself.
    #[serde(default)]
    pub(crate) announced: Vec<SocketAddr>,
    /// Address at which this host has reached the peer, unless the peer has connected from another
    /// one since.
    #[serde(default)]
    pub(crate) dialled: Option<SocketAddr>,
    /// Time at which the peer was last seen, in Unix seconds. While it is reachable, this is
    /// accurate to some hours.
    pub seen: i64,
    /// Time at which the peer became unreachable, in Unix seconds. `None` while it is reachable,
    /// and if it left while this daemon was not running.
    pub lost: Option<i64>,
    /// True if this host had a connection with the peer; false if it is known only from other
    /// peers.
    pub(crate) met: bool,
    /// Permission to dial the peer.
    pub(crate) standing: DialPermission,
}

impl KnownPeer {
    /// Returns how long the peer is remembered while it is absent, in seconds.
    fn retention(&self) -> i64 {
        if self.met {
            RETENTION
        } else {
            INDIRECT_RETENTION
        }
    }

    /// Returns whether the peer is currently at this address, as far as this host knows.
    fn is_at(&self, ip: IpAddr) -> bool {
        // Trust an announced address only if a connection has also used it, because another site
        // may use the same private subnet.
        let mut current = self
            .addresses
            .iter()
            .filter(|addr| self.announced.contains(addr));

        self.addresses.first().is_some_and(|addr| addr.ip() == ip)
            || current.any(|addr| addr.ip() == ip)
    }
}

/// All remembered peers.
#[derive(Debug, Default)]
pub struct AddressBook {
    peers: BTreeMap<PeerName, KnownPeer>,
    changed: bool,
}

impl AddressBook {
    /// Returns the peer that most recently listened at an address.
    pub(crate) fn last_at(&self, address: SocketAddr) -> Option<PeerName> {
        let peers = self
            .peers
            .values()
            .filter(|peer| peer.addresses.contains(&address));
        peers.max_by_key(|peer| peer.seen).map(|peer| peer.name)
    }

    /// Restores the peers saved by an earlier run.
    #[must_use]
    pub(crate) fn restore(list: Vec<KnownPeer>) -> Self {
        let peers = list.into_iter().take(MAX_PEERS);
        Self {
            peers: peers.map(|peer| (peer.name, peer)).collect(),
            changed: false,
        }
    }

    /// Returns all peers if anything has changed since the last call.
    pub fn take_changed(&mut self) -> Option<Vec<KnownPeer>> {
        std::mem::take(&mut self.changed).then(|| self.peers.values().cloned().collect())
    }

    /// Addresses of all peers that were connected; with `include_indirect`, also of those known
    /// only by gossip.
    pub(crate) fn peer_addresses(&self, include_indirect: bool) -> impl Iterator<Item = IpAddr> {
        let known = self
            .peers
            .values()
            .filter(move |peer| peer.met || include_indirect);
        known.flat_map(|peer| &peer.addresses).map(SocketAddr::ip)
    }

    /// Returns whether the peer may be dialled when it is unreachable.
    #[must_use]
    pub(crate) fn may_dial(&self, name: PeerName) -> bool {
        let peer = self.peers.get(&name);
        peer.is_some_and(|peer| peer.standing == DialPermission::Wanted)
    }

    /// Returns whether the peer has left for good, and has not connected since.
    pub(crate) fn has_left(&self, name: PeerName) -> bool {
        self.peers
            .get(&name)
            .is_some_and(|peer| peer.standing == DialPermission::Left)
    }

    /// Records a new connection. `requested`: the user has requested a connection to this address.
    pub fn record_connection(
        &mut self,
        name: PeerName,
        nickname: &str,
        addr: SocketAddr,
        requested: bool,
        unix_now: i64,
    ) {
        self.update(
            name,
            nickname,
            &[addr],
            PeerAddressSource::Connection,
            unix_now,
        );

        if let Some(peer) = self.peers.get_mut(&name) {
            if peer
                .dialled
                .is_some_and(|dialled| dialled.ip() != addr.ip())
            {
                peer.dialled = None;
                self.changed = true;
            }

            let back = peer.standing == DialPermission::Left
                || (requested && peer.standing == DialPermission::Forgotten);
            if back {
                peer.standing = DialPermission::Wanted;
                self.changed = true;
            }
        }
    }

    /// Records that this host has reached a remembered peer by dialling an address.
    pub(crate) fn record_dialled(&mut self, name: PeerName, addr: SocketAddr) {
        if let Some(peer) = self.peers.get_mut(&name) {
            self.changed |= peer.dialled != Some(addr);
            peer.dialled = Some(addr);
        }
    }

    /// Records the addresses that a remembered peer announces. A peer that has just started knows
    /// none yet.
    pub(crate) fn record_announced(&mut self, name: PeerName, addrs: Vec<SocketAddr>) {
        if let Some(peer) = self.peers.get_mut(&name)
            && !addrs.is_empty()
        {
            self.changed |= peer.announced != addrs;
            peer.announced = addrs;
        }
    }

    /// Records the addresses at which other peers are connected to a peer.
    pub(crate) fn record_reported(
        &mut self,
        name: PeerName,
        nickname: &str,
        addrs: &BTreeSet<SocketAddr>,
        unix_now: i64,
    ) {
        let addrs: Vec<SocketAddr> = addrs.iter().take(MAX_ADDRESSES).copied().collect();
        self.update(name, nickname, &addrs, PeerAddressSource::Report, unix_now);
    }

    /// Updates the time at which a peer was last seen.
    pub(crate) fn mark_seen(&mut self, name: PeerName, unix_now: i64) {
        if let Some(peer) = self.peers.get_mut(&name)
            && (peer.lost.is_some() || unix_now.saturating_sub(peer.seen) > LAST_SEEN_RESOLUTION)
        {
            peer.lost = None;
            peer.seen = unix_now;
            self.changed = true;
        }
    }

    /// Records the time at which a peer has become unreachable.
    pub(crate) fn mark_lost(&mut self, name: PeerName, unix_now: i64) {
        if let Some(peer) = self.peers.get_mut(&name) {
            peer.lost = Some(unix_now);
            peer.seen = unix_now;
            self.changed = true;
        }
    }

    pub(crate) fn names(&self) -> impl ExactSizeIterator<Item = PeerName> {
        self.peers.keys().copied()
    }

    pub(crate) fn get(&self, name: PeerName) -> Option<&KnownPeer> {
        self.peers.get(&name)
    }

    pub(crate) fn remove(&mut self, names: &BTreeSet<PeerName>) {
        self.changed |= self
            .peers
            .extract_if(.., |name, _| names.contains(name))
            .count()
            > 0;
    }

    fn update(
        &mut self,
        name: PeerName,
        nickname: &str,
        addrs: &[SocketAddr],
        source: PeerAddressSource,
        unix_now: i64,
    ) {
        let met = source == PeerAddressSource::Connection;
        if addrs.is_empty() {
            return;
        }
        if !self.peers.contains_key(&name) && !self.make_room(met, unix_now) {
            return;
        }

        let peer = self.peers.entry(name).or_insert_with(|| KnownPeer {
            name,
            nickname: String::new(),
            addresses: Vec::new(),
            announced: Vec::new(),
            dialled: None,
            seen: unix_now,
            lost: None,
            met,
            standing: DialPermission::Wanted,
        });

        let known = if met {
            // Addresses seen on a connection take precedence over those reported by other peers.
            peer.addresses.starts_with(addrs)
        } else {
            addrs.iter().all(|addr| peer.addresses.contains(addr))
        };
        if !known {
            let older = peer.addresses.iter().filter(|known| !addrs.contains(known));
            peer.addresses = addrs
                .iter()
                .chain(older)
                .take(MAX_ADDRESSES)
                .copied()
                .collect();
        }

        if !known || peer.nickname != nickname || (met && !peer.met) {
            nickname.clone_into(&mut peer.nickname);
            peer.met |= met;
            peer.seen = unix_now;
            self.changed = true;
        }
        self.mark_seen(name, unix_now);
    }

    /// Returns whether there is room for a new peer. A full table drops a peer that has been absent
    /// for a day or, if the new peer is connected (`met`), one that was never connected.
    fn make_room(&mut self, met: bool, unix_now: i64) -> bool {
        if self.peers.len() < MAX_PEERS {
            return true;
        }

        let evicted = self.peers.values().min_by_key(|peer| (peer.met, peer.seen));
        let evicted = evicted.filter(|p| (met && !p.met) || unix_now.saturating_sub(p.seen) > DAY);
        let Some(name) = evicted.map(|peer| peer.name) else {
            return false;
        };

        self.peers.remove(&name);
        true
    }

    /// Removes peers that have been absent for too long.
    pub(crate) fn expire(&mut self, unix_now: i64) {
        let before = self.peers.len();
        self.peers
            .retain(|_, peer| unix_now.saturating_sub(peer.seen) <= peer.retention());
        self.changed |= self.peers.len() < before;
    }

    /// Peers that are unreachable, and may be dialled.
    pub(crate) fn absent(
        &self,
        is_reachable: impl Fn(PeerName) -> bool,
    ) -> impl Iterator<Item = &KnownPeer> {
        let peers = self.peers.values();
        peers
            .filter(move |peer| peer.standing == DialPermission::Wanted && !is_reachable(peer.name))
    }

    /// Addresses at which the peers that are unreachable had connections.
    #[must_use]
    pub(crate) fn absent_addresses(
        &self,
        is_reachable: impl Fn(PeerName) -> bool,
    ) -> BTreeSet<SocketAddr> {
        let absent = self.absent(is_reachable);
        absent.flat_map(|peer| &peer.addresses).copied().collect()
    }

    /// Removes an address at which an unknown peer has answered.
    pub(crate) fn remove_address(&mut self, addr: SocketAddr) {
        self.drop_address(|_, known| *known == addr);
    }

    fn drop_address(&mut self, which: impl Fn(&KnownPeer, &SocketAddr) -> bool) {
        for peer in self.peers.values_mut() {
            let all = peer
                .addresses
                .iter()
                .chain(&peer.announced)
                .chain(&peer.dialled);
            let gone: Vec<_> = all.filter(|addr| which(peer, addr)).copied().collect();

            peer.addresses.retain(|addr| !gone.contains(addr));
            peer.announced.retain(|addr| !gone.contains(addr));
            peer.dialled = peer.dialled.filter(|addr| !gone.contains(addr));
            self.changed |= !gone.is_empty();
        }
    }

    /// Handles `weave connect`: allows dialling all peers that are or were at that address.
    pub(crate) fn allow_dialling(&mut self, ip: IpAddr) {
        self.set(DialPermission::Wanted, |peer| {
            peer.addresses.iter().any(|addr| addr.ip() == ip)
        });
    }

    /// Handles `weave forget`: stops dialling the peer that is at `ip`. A peer that used this
    /// address in the past is still dialled, but no longer at `ip`.
    pub(crate) fn forget(&mut self, ip: IpAddr) {
        self.set(DialPermission::Forgotten, |peer| peer.is_at(ip));
        self.drop_address(|peer, addr| addr.ip() == ip && !peer.is_at(ip));
    }

    /// Records that a peer, given by name or nickname, has left for good.
    pub(crate) fn mark_left(&mut self, name_or_nickname: &str) {
        self.set(DialPermission::Left, |peer| {
            peer.standing == DialPermission::Wanted
                && (peer.name.to_string() == name_or_nickname || peer.nickname == name_or_nickname)
        });
    }

    fn set(&mut self, standing: DialPermission, which: impl Fn(&KnownPeer) -> bool) {
        for peer in self.peers.values_mut().filter(|peer| which(peer)) {
            self.changed |= peer.standing != standing;
            peer.standing = standing;
        }
    }
}

#[cfg(test)]
#[path = "address_book_tests.rs"]
mod tests;
