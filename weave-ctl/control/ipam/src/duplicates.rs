//! Detection of addresses in use on two hosts. Both halves of a partitioned cluster may have
//! allocated the same address. If their IPAM rings cannot be merged, all peers announce the
//! addresses in use and compare them. Hosts that have lost their ring do so too, so that a new ring
//! gives none of their addresses to another container.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::time::Duration;

use tracing::warn;
use weave_types::Now;
use weave_types::address::Address;
use weave_types::name::PeerName;

use super::allocator::Allocator;
use super::takeover_channel::{MAX_ID_LENGTH, TakeoverMessage};

/// Time between two announcements of the addresses in use on this host.
const ANNOUNCE_INTERVAL: Duration = Duration::from_secs(10);
/// Time after which a duplicate is forgotten if no peer announces the address.
const EXPIRY: Duration = Duration::from_secs(45);
/// Maximum number of addresses in one message, far below the limit of the message size.
const ADDRESSES_PER_MESSAGE: usize = 128;
/// Maximum number of addresses announced, and of duplicates remembered.
const MAX_ADDRESSES: usize = 4096;
/// Maximum number of reserved addresses.
const MAX_RESERVED: usize = 1 << 16;

/// Address of this host that is also in use on another host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct DuplicateAddress {
    peer: PeerName,
    /// Owner's ID on the other host.
    id: String,
    since: Now,
    seen: Now,
}

/// Known duplicates, and the time of the last announcement.
#[derive(Debug, Default)]
pub(super) struct DuplicateTracker {
    announced_at: Option<Now>,
    found: BTreeMap<Address, DuplicateAddress>,
    /// Addresses that other hosts have announced before a ring existed.
    pub(super) reserved: BTreeSet<Address>,
    /// Latest time at which no ring existed.
    reserved_at: Now,
}

impl Allocator {
    /// Announces the addresses in use on this host to all peers, if another ring conflicts with
    /// this peer's, or if some of the addresses lie in ranges of other peers. Also forgets expired
    /// duplicates.
    pub(super) fn announce_addresses(&mut self, now: Now) {
        let duplicates = &mut self.conflicts.duplicates;
        duplicates
            .found
            .retain(|_, d| now.saturating_sub(d.seen) < EXPIRY);

        if self.ring.is_empty() {
            duplicates.reserved_at = now;
        } else {
            // Drop the reservations once the ring has existed for a while. An address that was not
            // claimed by then belongs to a container that has ended.
            let is_current = now.saturating_sub(duplicates.reserved_at) < EXPIRY;
            duplicates.reserved.retain(|_| is_current);
        }

        let is_recent = self
            .conflicts
            .duplicates
            .announced_at
            .is_some_and(|at| now.saturating_sub(at) < ANNOUNCE_INTERVAL);
        let has_lost_ring = self.lifecycle.had_ring && self.ring.is_empty();
        let needed = has_lost_ring || self.orphans.exist || self.conflicts().next().is_some();
        if needed && !is_recent {
            self.send_addresses(now);
        }
    }

    /// Returns whether this peer's part of a new ring contains addresses that other hosts use, and
    /// have yet to claim.
    pub(super) fn awaits_claims(&self) -> bool {
        self.conflicts.duplicates.reserved.iter().any(|addr| {
            self.ring.owner(*addr) == Some(self.config.name) && self.owned.owner(*addr).is_none()
        })
    }

    /// Announces the addresses in use on this host. Without a ring, the addresses of pending claims
    /// are included.
    pub(super) fn send_addresses(&mut self, now: Now) {
        self.conflicts.duplicates.announced_at = Some(now);

        let mut all = self.addresses_in_range();
        all.retain(|(_, cidr)| !self.is_disconnected(cidr.addr));
        if self.ring.is_empty() {
            let claims = self.pending.claims.iter();
            all.extend(claims.map(|claim| (claim.id.clone(), claim.cidr)));
        }
        all.truncate(MAX_ADDRESSES);

        for part in all.chunks(ADDRESSES_PER_MESSAGE) {
            let addresses = part
                .iter()
                .map(|(id, cidr)| (Ipv4Addr::from(cidr.addr), display_id(id)))
                .collect();
            self.outbox.announce(TakeoverMessage::InUse { addresses });
        }
    }

    /// Compares the addresses in use on `peer` with those on this host, records the duplicates, and
    /// tells `peer` about new ones.
    pub(super) fn on_addresses(
        &mut self,
        now: Now,
        peer: PeerName,
        addresses: Vec<(Ipv4Addr, String)>,
    ) {
        let mut reply = Vec::new();
        for (address, id) in addresses {
            let addr = Address::from(address);
            let duplicates = &mut self.conflicts.duplicates;
            if self.ring.is_empty() && duplicates.reserved.len() < MAX_RESERVED {
                duplicates.reserved.insert(addr);
                duplicates.reserved_at = now;
            }

            if peer == self.config.name || self.is_disconnected(addr) {
                continue;
            }
            let Some(ours) = self.owned.owner(addr) else {
                continue;
            };

            let found = &self.conflicts.duplicates.found;
            let known = found.get(&addr).filter(|d| d.peer == peer);
            if known.is_none() {
                reply.push((address, display_id(ours)));
                let name = self.full_name(peer);
                warn!(
                    %address, local_owner = %ours, remote_owner = %id, peer = %name,
                    "an address is in use twice"
                );
            }

            let since = known.map_or(now, |d| d.since);
            if found.len() < MAX_ADDRESSES || known.is_some() {
                let duplicate = DuplicateAddress {
                    peer,
                    id,
                    since,
                    seen: now,
                };
                self.conflicts.duplicates.found.insert(addr, duplicate);
            }
        }

        // Tell the other peer about new duplicates. It may be unaware of the conflict, and so not
        // be comparing addresses.
        if !reply.is_empty() {
            self.outbox
                .send(peer, TakeoverMessage::InUse { addresses: reply });
        }
    }

    pub(super) fn report_duplicates(
        &self,
        now: Now,
    ) -> impl Iterator<Item = weave_api_types::LostAddress> {
        let found = self.conflicts.duplicates.found.iter();
        found.filter_map(move |(addr, duplicate)| {
            Some(weave_api_types::LostAddress {
                ident: self.owned.owner(*addr)?.to_owned(),
                address: Ipv4Addr::from(*addr).to_string(),
                peer: duplicate.peer.to_string(),
                nickname: self.peers.nickname(duplicate.peer),
                their_ident: duplicate.id.clone(),
                is_disconnected: false,
                since_seconds: now.saturating_sub(duplicate.since).as_secs(),
            })
        })
    }
}

fn display_id(id: &str) -> String {
    // Container IDs are shortened as in Docker's output, names are not.
    let is_docker = id.len() == 64 && id.bytes().all(|b| b.is_ascii_hexdigit());
    id.chars()
        .take(if is_docker { 12 } else { MAX_ID_LENGTH })
        .collect()
}
