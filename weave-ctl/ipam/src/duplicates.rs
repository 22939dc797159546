//! Detection of addresses in use on two hosts. Both halves of a partitioned cluster may have allocated the
//! same address. If their IPAM rings cannot be merged, all peers announce the addresses in use and compare them.

use std::collections::BTreeMap;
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

/// Address of this host that is also in use on another host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Duplicate {
    peer: PeerName,
    /// Owner's ID on the other host.
    id: String,
    since: Now,
    seen: Now,
}

/// Known duplicates, and the time of the last announcement.
#[derive(Debug, Default)]
pub(super) struct Duplicates {
    announced_at: Option<Now>,
    found: BTreeMap<Address, Duplicate>,
}

impl Allocator {
    /// Announces the addresses in use on this host to all peers, if another ring conflicts with this peer's, or if some
    /// of the addresses lie in ranges of other peers. Also forgets expired duplicates.
    pub(super) fn announce_addresses(&mut self, now: Now) {
        let duplicates = &mut self.conflicts.duplicates;
        duplicates
            .found
            .retain(|_, d| now.saturating_sub(d.seen) < EXPIRY);
        let recently = |announced_at: Now| now.saturating_sub(announced_at) < ANNOUNCE_INTERVAL;
        let needed = self.orphans.exist || self.conflicts().next().is_some();
        if !needed || self.conflicts.duplicates.announced_at.is_some_and(recently) {
            return;
        }
        self.conflicts.duplicates.announced_at = Some(now);
        let mut all = self.addresses_in_range();
        all.truncate(MAX_ADDRESSES);
        for part in all.chunks(ADDRESSES_PER_MESSAGE) {
            let addresses = part
                .iter()
                .map(|(id, cidr)| (Ipv4Addr::from(cidr.addr), display_id(id)));
            let addresses = addresses.collect();
            self.outbox.announce(TakeoverMessage::InUse { addresses });
        }
    }

    /// Compares the addresses in use on `peer` with those on this host, records the duplicates, and tells `peer` about
    /// new ones.
    pub(super) fn on_addresses(&mut self, now: Now, peer: PeerName, addresses: Vec<(Ipv4Addr, String)>) {
        let mut reply = Vec::new();
        for (address, id) in addresses {
            let addr = Address::from(address);
            let Some(ours) = self.owned.owner(addr).filter(|_| peer != self.config.name) else {
                continue;
            };
            let found = &self.conflicts.duplicates.found;
            let known = found.get(&addr).filter(|d| d.peer == peer);
            if known.is_none() {
                reply.push((address, display_id(ours)));
                let (us, name) = (self.config.name, self.full_name(peer));
                warn!("[allocator {us}] {address} is in use twice: by {ours} here, and by {id} on {name}");
            }
            let since = known.map_or(now, |d| d.since);
            if found.len() < MAX_ADDRESSES || known.is_some() {
                let duplicate = Duplicate {
                    peer,
                    id,
                    since,
                    seen: now,
                };
                self.conflicts.duplicates.found.insert(addr, duplicate);
            }
        }
        // The other peer may not know of the conflict, and then does not announce its addresses.
        if !reply.is_empty() {
            self.outbox
                .send(peer, TakeoverMessage::InUse { addresses: reply });
        }
    }

    pub(super) fn report_duplicates(&self, now: Now) -> impl Iterator<Item = weave_report::LostAddress> {
        self.conflicts
            .duplicates
            .found
            .iter()
            .filter_map(move |(addr, duplicate)| {
                Some(weave_report::LostAddress {
                    ident: self.owned.owner(*addr)?.to_owned(),
                    address: Ipv4Addr::from(*addr).to_string(),
                    peer: duplicate.peer.to_string(),
                    nickname: self.peers.nickname(duplicate.peer),
                    their_ident: duplicate.id.clone(),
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
