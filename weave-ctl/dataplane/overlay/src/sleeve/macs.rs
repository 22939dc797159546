//! MAC address table for hosts without the BPF programs (wire.md 6.9). Shared by sleeve's worker
//! threads.
//!
//! `SleeveMacTable` works like the table of a learning bridge: it records the peer at which each
//! source address was last seen. It never lets another peer claim the address of a local container.

use std::collections::{BTreeSet, HashMap};
use std::time::Duration;

use parking_lot::{RwLock, RwLockReadGuard, RwLockWriteGuard};
use weave_common::allowed::MacAuthority;
use weave_common::{MAX_MACS, MacEntry};
use weave_types::Now;
use weave_types::name::PeerName;

/// Ethernet address.
pub(crate) type Mac = [u8; 6];

/// Time after which an address that is no longer seen is removed.
const MAX_AGE: Duration = Duration::from_secs(MacEntry::MAX_AGE_S as u64);
/// Minimum age of an entry's timestamp before a new frame updates the entry. Most frames thus take
/// no write lock.
const REFRESH: Duration = Duration::from_secs(MacEntry::REFRESH_S as u64);
/// Number of shards. Each has its own lock, so that threads which learn addresses at the same time
/// rarely wait for each other.
const SHARDS: usize = 16;

/// Location of an address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum MacLocation {
    /// On this host.
    Local,
    /// On the host of this peer.
    Peer(PeerName),
}

#[derive(Debug, Clone, Copy)]
struct MacTableEntry {
    location: MacLocation,
    last_seen: Now,
    /// Whether the address was learnt from a host that used an IP address by grant; see
    /// [`MacEntry::GRANTED`].
    is_granted: bool,
}

type Shard = HashMap<Mac, MacTableEntry>;

/// MAC address table with at most [`MAX_MACS`] entries. Frames for addresses without an entry are
/// sent to all peers.
#[derive(Debug, Default)]
pub(crate) struct SleeveMacTable {
    shards: [RwLock<Shard>; SHARDS],
    /// Addresses of containers' interfaces on this host.
    container_macs: RwLock<BTreeSet<Mac>>,
}

/// Error: a peer has sent a frame with the source address of a container on this host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct SpoofedMac;

impl SleeveMacTable {
    /// Learns the source address of a frame from the bridge. Returns the previous location if the
    /// address was elsewhere.
    ///
    /// The address becomes local at once (wire.md 12.8): the daemon never reads back its own
    /// frames, so every frame from the bridge was sent on this host.
    pub(crate) fn learn_local(&self, mac: Mac, now: Now) -> Option<MacLocation> {
        self.learn(mac, MacLocation::Local, MacAuthority::Unchecked, now)
            .ok()
            .flatten()
    }

    /// Learns the source address of a frame that `peer` has captured and sent to this host. Returns
    /// the previous location if the address was elsewhere.
    ///
    /// # Errors
    ///
    /// Returns [`SpoofedMac`], and learns nothing, if the address belongs to a container on this
    /// host. `authority` decides whether other addresses move.
    pub(crate) fn learn_remote(
        &self,
        mac: Mac,
        peer: PeerName,
        authority: MacAuthority,
        now: Now,
    ) -> Result<Option<MacLocation>, SpoofedMac> {
        self.learn(mac, MacLocation::Peer(peer), authority, now)
    }

    /// Sets the addresses of containers' interfaces on this host, and forgets entries that place
    /// them at another peer.
    pub(crate) fn set_container_macs(&self, macs: BTreeSet<Mac>) {
        if *self.container_macs.read() == macs {
            return;
        }

        self.container_macs.write().clone_from(&macs);

        for mac in macs {
            let mut shard = self.write(mac);
            if shard
                .get(&mac)
                .is_some_and(|entry| entry.location != MacLocation::Local)
            {
                shard.remove(&mac);
            }
        }
    }

    /// Returns the location of an address, if known. Multicast addresses have none.
    #[must_use]
    pub(crate) fn lookup(&self, mac: Mac) -> Option<MacLocation> {
        self.read(mac).get(&mac).map(|entry| entry.location)
    }

    /// Returns whether an address was last seen on this host.
    #[must_use]
    pub(crate) fn is_local(&self, mac: Mac) -> bool {
        self.lookup(mac) == Some(MacLocation::Local)
    }

    /// Removes addresses not seen for ten minutes. Call this about once a minute.
    pub(crate) fn sweep(&self, now: Now) {
        self.retain(|entry| now.saturating_sub(entry.last_seen) < MAX_AGE);
    }

    /// Removes an address that was last seen on this host.
    pub(crate) fn remove_local(&self, mac: Mac) {
        let mut shard = self.write(mac);
        if shard
            .get(&mac)
            .is_some_and(|entry| entry.location == MacLocation::Local)
        {
            shard.remove(&mac);
        }
    }

    /// Removes the addresses of a peer that has left.
    pub(crate) fn remove_peer(&self, peer: PeerName) {
        self.retain(|entry| entry.location != MacLocation::Peer(peer));
    }

    /// Returns all addresses in ascending order, with the time at which each was last seen, which
    /// may be up to a minute out of date.
    #[must_use]
    pub(crate) fn list(&self) -> Vec<(Mac, MacLocation, Now)> {
        let mut list = Vec::new();
        for shard in &self.shards {
            let shard = shard.read();
            list.extend(
                shard
                    .iter()
                    .map(|(mac, entry)| (*mac, entry.location, entry.last_seen)),
            );
        }

        list.sort_unstable_by_key(|(mac, ..)| *mac);
        list
    }

    fn learn(
        &self,
        mac: Mac,
        location: MacLocation,
        authority: MacAuthority,
        now: Now,
    ) -> Result<Option<MacLocation>, SpoofedMac> {
        if mac[0] & 1 != 0 || mac == [0; 6] {
            return Ok(None);
        }

        let known = self.read(mac).get(&mac).copied();
        let mut is_granted = authority == MacAuthority::Granted;
        match known {
            Some(known) if known.location == location => {
                is_granted |= known.is_granted;
                if is_granted == known.is_granted && now.saturating_sub(known.last_seen) < REFRESH {
                    return Ok(None);
                }
            }
            Some(known) if known.location == MacLocation::Local && !authority.takes_local() => {
                return Err(SpoofedMac);
            }
            Some(known) if !authority.takes_remote(known.is_granted) => return Ok(None),
            _ => {}
        }

        if location != MacLocation::Local && self.container_macs.read().contains(&mac) {
            return Err(SpoofedMac);
        }

        let mut shard = self.write(mac);
        let entry = MacTableEntry {
            location,
            last_seen: now,
            is_granted,
        };

        if let Some(known) = shard.get_mut(&mac) {
            let before = std::mem::replace(known, entry).location;
            return Ok(Some(before).filter(|before| *before != location));
        }
        if shard.len() < MAX_MACS as usize / SHARDS {
            shard.insert(mac, entry);
        }

        Ok(None)
    }

    fn retain(&self, keep: impl Fn(&MacTableEntry) -> bool) {
        for shard in &self.shards {
            let mut shard = shard.write();
            shard.retain(|_, entry| keep(entry));
        }
    }

    /// Locks the shard of an address for reading.
    fn read(&self, mac: Mac) -> RwLockReadGuard<'_, Shard> {
        self.shard(mac).read()
    }

    fn write(&self, mac: Mac) -> RwLockWriteGuard<'_, Shard> {
        self.shard(mac).write()
    }

    fn shard(&self, mac: Mac) -> &RwLock<Shard> {
        &self.shards[usize::from(mac[5] ^ mac[4]) % SHARDS]
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use weave_common::allowed::MacAuthority::Unchecked;

    use super::*;

    const MAC: Mac = [2, 0, 0, 0, 0, 1];

    fn at(seconds: u64) -> Now {
        Duration::from_secs(seconds)
    }

    fn peer(number: u64) -> PeerName {
        PeerName::from_u64(number).unwrap()
    }

    #[test]
    fn a_moved_address_is_updated_at_once() {
        let macs = SleeveMacTable::default();
        assert_eq!(macs.lookup(MAC), None);

        assert_eq!(macs.learn_remote(MAC, peer(1), Unchecked, at(0)), Ok(None));
        assert_eq!(macs.lookup(MAC), Some(MacLocation::Peer(peer(1))));

        assert_eq!(
            macs.learn_local(MAC, at(1)),
            Some(MacLocation::Peer(peer(1)))
        );
        assert_eq!(macs.lookup(MAC), Some(MacLocation::Local));
        assert_eq!(macs.learn_local(MAC, at(2)), None);

        assert_eq!(
            macs.learn_remote(MAC, peer(2), Unchecked, at(3)),
            Ok(Some(MacLocation::Local))
        );
        assert_eq!(macs.lookup(MAC), Some(MacLocation::Peer(peer(2))));
    }

    #[test]
    fn a_peer_cannot_take_over_the_address_of_a_local_container() {
        let macs = SleeveMacTable::default();
        // The address was learnt before the container's interface was known.
        macs.learn_remote(MAC, peer(1), Unchecked, at(0)).unwrap();
        macs.set_container_macs([MAC].into());

        assert_eq!(
            macs.learn_remote(MAC, peer(1), Unchecked, at(1)),
            Err(SpoofedMac)
        );
        assert_eq!(macs.lookup(MAC), None);

        macs.learn_local(MAC, at(2));
        assert_eq!(
            macs.learn_remote(MAC, peer(1), Unchecked, at(3)),
            Err(SpoofedMac)
        );
        assert_eq!(macs.lookup(MAC), Some(MacLocation::Local));

        // The container is gone, and may have moved to another host.
        macs.set_container_macs(BTreeSet::new());
        assert_eq!(
            macs.learn_remote(MAC, peer(1), Unchecked, at(4)),
            Ok(Some(MacLocation::Local))
        );
    }

    #[test]
    fn an_address_expires_after_ten_minutes() {
        let macs = SleeveMacTable::default();
        macs.learn_local(MAC, at(0));
        macs.learn_local(MAC, at(59));
        assert_eq!(
            macs.list(),
            [(MAC, MacLocation::Local, at(0))],
            "the timestamp is updated once a minute"
        );

        macs.learn_local(MAC, at(60));
        macs.sweep(at(659));
        assert_eq!(macs.list(), [(MAC, MacLocation::Local, at(60))]);

        macs.sweep(at(660));
        assert_eq!(macs.lookup(MAC), None);
    }

    #[test]
    fn the_addresses_of_a_removed_peer_are_removed() {
        let macs = SleeveMacTable::default();
        let other = [2, 0, 0, 0, 0, 2];
        macs.learn_remote(MAC, peer(1), Unchecked, at(0)).unwrap();
        macs.learn_remote(other, peer(2), Unchecked, at(0)).unwrap();

        macs.remove_peer(peer(1));
        assert_eq!(macs.list(), [(other, MacLocation::Peer(peer(2)), at(0))]);
    }

    #[test]
    fn multicast_addresses_are_not_learnt() {
        let macs = SleeveMacTable::default();
        for mac in [[0xff; 6], [1, 0, 0x5e, 0, 0, 1], [0; 6]] {
            macs.learn_local(mac, at(0));
            assert_eq!(macs.lookup(mac), None);
        }
    }

    #[test]
    fn the_number_of_addresses_is_limited() {
        let macs = SleeveMacTable::default();
        for number in 0..100_000u32 {
            let [a, b, c, d] = number.to_be_bytes();
            macs.learn_remote([2, 0, a, b, c, d], peer(1), Unchecked, at(0))
                .unwrap();
        }

        assert!(macs.list().len() <= MAX_MACS as usize);
        assert!(
            macs.learn_local([2, 0, 0, 0, 0, 0], at(1)).is_some(),
            "known addresses can still move"
        );
    }
}
