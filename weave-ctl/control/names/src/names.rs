//! Table of all DNS entries in the cluster: registered here, received from other peers, and
//! recently deleted (control.md 2.1 to 2.3).
//!
//! Tombstones keep old gossip from restoring a deleted name. Each one stays for 30 minutes by the
//! local monotonic clock, minus its age at the time of reception, so that clocks of different hosts
//! need not agree.
//!
//! # States
//! An entry is *live* or a *tombstone*. Deletion and a new registration move it between the two; an
//! expired tombstone is forgotten.
//!
//! # Invariants
//! - Each deletion and each new registration raises the entry's version.
//! - A peer that receives a newer version of one of its own entries corrects it by publishing a
//!   higher version.

mod ipv6;
mod merge;
mod removal;
mod retained;
mod signed;
mod withheld;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use weave_mesh::channel::ChannelContext;
use weave_mesh::reconcile::Checksum;
use weave_mesh::records::{ChannelLimits, OriginShares, Provenance};
use weave_types::Now;
use weave_types::hostname::{Hostname, InvalidHostname, strip_domain};
use weave_types::name::PeerName;
use weave_types::owner::OwnerId;

use self::ipv6::{IPV4_ONLY_NAME, RANGE_NAME, is_internal};
use self::merge::PendingDnsEntry;
pub(super) use self::merge::{MergeResult, ReceivedDnsEntry};
use self::retained::RetainedDnsEntry;
use self::signed::EntrySignatures;
use self::withheld::WithheldNames;
use super::authority::NameAuthority;
use super::entry::{DnsEntryId, DnsEntryState, EntryTags, NameScope, Readiness};

/// Name of the mesh channel.
pub const CHANNEL: &str = "nameserver";
/// Lifetime of a tombstone (control.md 2.2).
pub const TOMBSTONE_LIFE: Duration = Duration::from_secs(1800);
/// Minimum lifetime of a tombstone when the table is full: long enough for all neighbours to
/// receive it.
const MIN_TOMBSTONE_LIFE: Duration = Duration::from_secs(60);
/// Minimum interval between two attempts to free space in a full table.
const ROOM_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between two removals of expired tombstones.
const SWEEP_INTERVAL: Duration = Duration::from_secs(60);
/// Time for which entries of an unknown peer are kept until the topology contains that peer.
const PENDING_LIFE: Duration = Duration::from_secs(60);
/// Maximum number of entries per peer, tombstones included.
pub const MAX_PER_ORIGIN: usize = 20_000;
/// Maximum number of entries of all other peers together.
pub const MAX_ENTRIES: usize = 100_000;
/// Size limits of the channel, counted in entries. The table has no entries of peers outside the
/// topology.
pub(crate) const LIMITS: ChannelLimits = ChannelLimits {
    per_origin: MAX_PER_ORIGIN,
    total: MAX_ENTRIES,
    ..ChannelLimits::NO_RECORDS
};
/// Maximum number of entries of unknown peers.
pub(crate) const MAX_PENDING: usize = 20_000;

/// Identities of entries.
pub(crate) type Ids = BTreeSet<Arc<DnsEntryId>>;

/// Reasons why a name cannot be registered.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NameError {
    /// The name breaks the rule for names.
    #[error(transparent)]
    Syntax(#[from] InvalidHostname),
    /// The name with its address, or the container ID, does not fit into an entry.
    #[error("invalid name \"{0}\"")]
    Invalid(String),
    /// This host has [`MAX_PER_ORIGIN`] entries.
    #[error("too many names: this host has {0}, deleted ones of the last 30 minutes included")]
    TooMany(usize),
}

/// Filter for entries of this host. An entry matches if all given fields match.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NameFilter {
    pub container: Option<OwnerId>,
    pub addr: Option<IpAddr>,
    /// Name in the form accepted by [`Names::register`]; case-sensitive.
    pub name: Option<String>,
}

/// Names and addresses with changed answers.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct ChangedAnswers {
    /// Lower-cased hostnames.
    pub names: BTreeSet<Arc<str>>,
    /// Addresses whose reverse lookup has changed.
    pub addrs: BTreeSet<IpAddr>,
}

impl ChangedAnswers {
    /// Returns whether [`Names::ipv6_ranges`] may have changed.
    #[must_use]
    pub fn has_ipv6_ranges(&self) -> bool {
        self.names.contains(RANGE_NAME)
    }
}

#[derive(Debug, Clone, Copy)]
struct StoredDnsEntry {
    state: DnsEntryState,
    /// Time at which a tombstone is removed.
    expires: Now,
}

/// Table of DNS entries; see the module documentation.
#[derive(Debug)]
pub struct Names {
    local_peer: PeerName,
    domain: String,
    entries: BTreeMap<Arc<DnsEntryId>, StoredDnsEntry>,
    by_key: BTreeMap<u64, Arc<DnsEntryId>>,
    by_origin: BTreeMap<PeerName, Ids>,
    /// Entries by address, covering both `entries` and `retained`.
    by_addr: BTreeMap<IpAddr, Ids>,
    pub(super) checksum: Checksum,
    /// Entries of peers that recently left the topology, kept so that queries are still answered.
    /// They are not in `entries`.
    retained: BTreeMap<Arc<DnsEntryId>, RetainedDnsEntry>,
    /// Peers in the topology that are leaving for good.
    departing: BTreeSet<PeerName>,
    shares: OriginShares,
    /// Entries of peers that are not in the topology yet.
    pending: BTreeMap<Arc<DnsEntryId>, PendingDnsEntry>,
    /// Keys of changed entries for the next announcement to neighbours.
    pub(super) changed: BTreeSet<u64>,
    changed_answers: ChangedAnswers,
    /// Entries of this host that were registered or deleted since [`Names::take_changes`].
    local_changes: Ids,
    withheld: WithheldNames,
    /// Keys and signatures of entries; `None` unless the cluster requires host keys.
    signed: Option<EntrySignatures>,
    authority: Option<NameAuthority>,
    /// Time of the latest tick, merge or deletion; the age of tombstones is measured against it.
    latest: Now,
    /// Time of the next removal of expired tombstones; `None` if there is no tombstone.
    next_sweep: Option<Now>,
    /// Time of the next attempt to free space.
    next_make_room: Now,
    skipped: u64,
    pub(super) last_warning: Option<Now>,
    /// Clocks of neighbours that run Weave Net minus the local clock, in seconds.
    pub(super) clocks: BTreeMap<PeerName, i64>,
}

/// Returns the deletion time for a new tombstone, in Unix seconds. At least 1, because 0 marks a
/// live entry.
fn tombstone(out: &dyn ChannelContext) -> i64 {
    out.unix_now().max(1)
}

impl Names {
    /// Creates an empty table. The final dot of the domain is optional.
    #[must_use]
    pub fn new(local_peer: PeerName, domain: &str) -> Self {
        let domain = domain.trim_matches('.');
        Self {
            local_peer,
            domain: format!("{domain}."),
            entries: BTreeMap::new(),
            by_key: BTreeMap::new(),
            by_origin: BTreeMap::new(),
            by_addr: BTreeMap::new(),
            checksum: Checksum::default(),
            retained: BTreeMap::new(),
            departing: BTreeSet::new(),
            shares: OriginShares::new(local_peer, LIMITS),
            pending: BTreeMap::new(),
            changed: BTreeSet::new(),
            changed_answers: ChangedAnswers::default(),
            local_changes: Ids::new(),
            withheld: WithheldNames::default(),
            signed: None,
            authority: None,
            latest: Now::ZERO,
            next_sweep: None,
            next_make_room: Now::ZERO,
            skipped: 0,
            last_warning: None,
            clocks: BTreeMap::new(),
        }
    }

    /// Returns the local domain with its final dot.
    #[must_use]
    pub fn domain(&self) -> &str {
        &self.domain
    }

    /// Returns the authorized entries in storage order, including tombstones. Leaves out the
    /// internal entries that announce IPv6 ranges.
    pub fn names(&self) -> impl Iterator<Item = (&DnsEntryId, DnsEntryState)> {
        self.names_including(|_| false)
    }

    /// As [`Self::names`], but also returns the unauthorized entries that `is_wanted` selects.
    pub fn names_including(
        &self,
        is_wanted: impl Fn(&DnsEntryId) -> bool,
    ) -> impl Iterator<Item = (&DnsEntryId, DnsEntryState)> {
        self.entries()
            .filter(move |(id, _)| !is_internal(id) && (self.counts(id) || is_wanted(id)))
    }

    /// Returns all entries in storage order, tombstones included.
    pub fn entries(&self) -> impl Iterator<Item = (&DnsEntryId, DnsEntryState)> {
        self.entries
            .iter()
            .map(|(id, stored)| (&**id, stored.state))
    }

    /// Returns the entries of a lower-cased hostname in storage order, tombstones included, and
    /// then the retained ones.
    fn named<'a>(
        &'a self,
        lower: &'a str,
    ) -> impl Iterator<Item = (&'a DnsEntryId, DnsEntryState)> {
        let from = self
            .entries
            .range::<DnsEntryId, _>(DnsEntryId::lower_bound(lower)..);
        let current = from.map_while(move |(id, stored)| {
            (**id.lower() == *lower).then_some((&**id, stored.state))
        });
        current.chain(self.retained_named(lower))
    }

    /// Returns the live entries of a lower-cased hostname in storage order.
    pub fn answers<'a>(&'a self, lower: &'a str) -> impl Iterator<Item = &'a DnsEntryId> {
        self.named(lower)
            .filter(|(id, state)| state.is_live() && self.counts(id))
            .map(|(id, _)| id)
    }

    /// Returns the entry that answers a reverse lookup of `addr`. Prefers an entry of a present
    /// peer to a retained one, and then a container's own name to an alias.
    #[must_use]
    pub fn reverse(&self, addr: IpAddr) -> Option<&DnsEntryId> {
        self.by_addr
            .get(&addr)?
            .iter()
            .map(|id| &**id)
            .filter(|id| !is_internal(id) && self.is_live(id) && self.counts(id))
            .min_by_key(|id| (!self.entries.contains_key(*id), !id.tags().is_primary))
    }

    /// Returns the number of received entries and messages that were unusable.
    #[must_use]
    pub fn skipped(&self) -> u64 {
        self.skipped
    }

    pub(super) fn skip(&mut self, count: u64) {
        self.skipped = self.skipped.saturating_add(count);
    }

    /// Returns the names and addresses whose answers have changed since the last call.
    pub fn take_changed_answers(&mut self) -> ChangedAnswers {
        std::mem::take(&mut self.changed_answers)
    }

    /// Returns the entries of this host that were registered or deleted since the last call, each
    /// with true if it is live.
    pub fn take_changes(&mut self) -> Vec<(Arc<DnsEntryId>, bool)> {
        std::mem::take(&mut self.local_changes)
            .into_iter()
            .map(|id| {
                let is_registered = self.is_live(&id) || self.withheld.ids.contains(&id);
                (id, is_registered)
            })
            .collect()
    }

    /// Marks the names of these peers as changed, because the peers have become reachable or
    /// unreachable.
    pub fn update_origins(&mut self, origins: &BTreeSet<PeerName>) {
        if origins.is_empty() {
            return;
        }

        let current = origins
            .iter()
            .filter_map(|origin| self.by_origin.get(origin));
        let retained = self
            .retained
            .keys()
            .filter(|id| origins.contains(&id.origin()));
        let theirs = current.flatten().chain(retained);
        self.changed_answers
            .names
            .extend(theirs.map(|id| Arc::clone(id.lower())));
    }

    /// Returns the entries of one peer in storage order, tombstones included.
    fn of_origin(
        &self,
        origin: PeerName,
    ) -> impl Iterator<Item = (&Arc<DnsEntryId>, DnsEntryState)> {
        let ids = self.by_origin.get(&origin).into_iter().flatten();
        ids.filter_map(|id| Some((id, self.state(id)?)))
    }

    /// Returns the live entries of this host.
    fn own(&self) -> impl Iterator<Item = &Arc<DnsEntryId>> {
        self.of_origin(self.local_peer)
            .filter(|(_, state)| state.is_live())
            .map(|(id, _)| id)
    }

    /// Returns the fully qualified form of a name, or `None` if the name is outside the local
    /// domain (control.md 2.3). A name with a single label gets the local domain appended.
    pub fn qualify(&self, name: &str) -> Option<String> {
        let dotted = format!("{}.", name.strip_suffix('.').unwrap_or(name));
        if dotted.eq_ignore_ascii_case(&self.domain)
            || strip_domain(&dotted, &self.domain).is_some()
        {
            return Some(dotted);
        }

        let bare = dotted.trim_end_matches('.');
        (!bare.is_empty() && !bare.contains('.')).then(|| format!("{dotted}{}", self.domain))
    }

    /// Returns the project-qualified form of `hostname`, which all projects can resolve:
    /// `db.shop.weave.local.` for `db.weave.local.`. Returns `None` if the name is already
    /// qualified. Also returns `None` on a named network, because only Weave Net hosts need an
    /// entry for this form, and they don't see those networks.
    fn in_project(&self, hostname: &str, marked: &str) -> Option<String> {
        if EntryTags::of(marked)?.network.is_some() {
            return None;
        }

        let (_, scope) = NameScope::split(marked);
        let head = strip_domain(hostname, &self.domain)?;
        let project = scope.project()?;
        let full = format!("{head}.{project}.{}", self.domain);
        (strip_domain(head, project).is_none() && full.parse::<Hostname>().is_ok()).then_some(full)
    }

    /// Registers a name for an address of this host, and in a project also its full name.
    /// `container` is the result of [`EntryTags::mark`]. Names outside the local domain are logged
    /// and ignored.
    ///
    /// # Errors
    /// See [`NameError`].
    pub fn register(
        &mut self,
        out: &mut dyn ChannelContext,
        container: &str,
        addr: IpAddr,
        name: &str,
    ) -> Result<(), NameError> {
        let Some(hostname) = self.qualify(name) else {
            tracing::info!(
                "Ignoring registration {name} {addr} {container} (not a subdomain of {})",
                self.domain
            );
            return Ok(());
        };
        hostname.parse::<Hostname>()?;

        let (owner, _) = NameScope::split(container);
        if self.has_other_scope_or_tags(container, addr, &hostname) {
            let earlier = NameFilter {
                container: Some(owner.into()),
                addr: Some(addr),
                name: Some(hostname.clone()),
            };
            self.remove(out, &earlier);
        }

        self.insert(out, container, addr, &hostname)?;
        match self.in_project(&hostname, container) {
            Some(full) => self.insert(out, container, addr, &full),
            None => Ok(()),
        }
    }

    /// Returns whether this host has already registered `hostname` and `addr` for the same
    /// container, but with a different scope or different tags than those in `container`.
    fn has_other_scope_or_tags(&self, container: &str, addr: IpAddr, hostname: &str) -> bool {
        let (owner, _) = NameScope::split(container);
        let lowest = std::net::Ipv4Addr::UNSPECIFIED.into();
        let Some(first) = DnsEntryId::new(owner, self.local_peer, lowest, hostname) else {
            return false;
        };

        // All entries with the same name and container are adjacent in the map, whatever their
        // scope.
        self.entries
            .range::<DnsEntryId, _>(&first..)
            .take_while(|(id, _)| {
                (id.lower(), id.origin(), id.container()) == (first.lower(), first.origin(), owner)
            })
            .filter(|(_, stored)| stored.state.is_live())
            .any(|(id, _)| {
                id.hostname() == hostname && id.ip() == addr && id.marked_container() != container
            })
    }

    fn insert(
        &mut self,
        out: &mut dyn ChannelContext,
        container: &str,
        addr: IpAddr,
        hostname: &str,
    ) -> Result<(), NameError> {
        let id = DnsEntryId::new(container, self.local_peer, addr, hostname)
            .ok_or_else(|| NameError::Invalid(hostname.to_owned()))?;
        if self.withheld.addresses.contains(&addr) && !is_internal(&id) {
            return self.insert_withheld(Arc::new(id));
        }

        let (id, state) = match self.stored(&id) {
            Some((_, stored)) if stored.state.is_live() => return Ok(()),
            Some((id, stored)) => {
                let version = stored.state.next_version();
                let tombstone = 0;
                (id, DnsEntryState { version, tombstone })
            }
            None if !self.make_room(out.now(), self.local_peer) => {
                return Err(NameError::TooMany(MAX_PER_ORIGIN));
            }
            None => (Arc::new(id), self.first_state(out)),
        };

        self.set(&id, state, Now::ZERO);
        self.announce(out, Ids::from([id]));
        Ok(())
    }

    /// Replaces the entries of a container with ones that carry this readiness. The new ones are
    /// announced first, so that the names never disappear on any host.
    pub fn set_readiness(
        &mut self,
        out: &mut dyn ChannelContext,
        container: &str,
        readiness: Readiness,
    ) {
        let is_unready = readiness == Readiness::Unready;
        let is_outdated = |id: &&Arc<DnsEntryId>| {
            id.container() == container && id.tags().is_unready != is_unready
        };

        // This runs for each inspection of any container, so look up only the matching entries.
        let own = self.by_origin.get(&self.local_peer).into_iter().flatten();
        let outdated: Vec<_> = own
            .filter(is_outdated)
            .filter(|id| self.state(id).is_some_and(|state| state.is_live()))
            .chain(self.withheld.ids.iter().filter(is_outdated))
            .cloned()
            .collect();
        if outdated.is_empty() {
            return;
        }

        let mut replaced = Ids::new();
        for id in outdated {
            let tags = EntryTags {
                is_unready,
                ..id.tags()
            };
            let marked = tags.mark(container, &id.scope());

            // If the table is too full for the new entry, keep the old one, so that the name still
            // resolves.
            if self.insert(out, &marked, id.ip(), id.hostname()).is_ok() {
                replaced.insert(id);
            }
        }

        self.delete_where(out, |id| replaced.contains(id));
    }

    /// Broadcasts changed entries to all peers.
    pub(super) fn announce(&mut self, out: &mut dyn ChannelContext, ids: Ids) {
        if !ids.is_empty() {
            self.changed.extend(ids.iter().map(|id| id.key()));
            out.broadcast(super::gossip::partial_gossip(ids));
        }
    }

    fn stored(&self, id: &DnsEntryId) -> Option<(Arc<DnsEntryId>, StoredDnsEntry)> {
        let found = self.entries.get_key_value(id);
        found.map(|(id, stored)| (Arc::clone(id), *stored))
    }

    pub(super) fn state(&self, id: &DnsEntryId) -> Option<DnsEntryState> {
        self.entries.get(id).map(|stored| stored.state)
    }

    fn is_live(&self, id: &DnsEntryId) -> bool {
        let state = self.state(id).or_else(|| self.retained_state(id));
        state.is_some_and(DnsEntryState::is_live)
    }

    pub(super) fn id_of_key(&self, key: u64) -> Option<&Arc<DnsEntryId>> {
        self.by_key.get(&key)
    }

    /// Returns the time since the deletion of an entry, accurate to one tick; zero for a live
    /// entry.
    pub(super) fn age(&self, id: &DnsEntryId) -> Duration {
        let dead = self
            .entries
            .get(id)
            .filter(|stored| !stored.state.is_live());
        dead.map_or(Duration::ZERO, |stored| {
            TOMBSTONE_LIFE.saturating_sub(stored.expires.saturating_sub(self.latest))
        })
    }

    fn is_full(&self, origin: PeerName) -> bool {
        !self.shares.admits(origin, 1, Provenance::Relayed)
    }

    /// Returns true if a peer may have one more entry. A full table drops tombstones early: a peer
    /// that had to correct masses of forged names could otherwise not register names for 30
    /// minutes.
    fn make_room(&mut self, now: Now, origin: PeerName) -> bool {
        if self.is_full(origin) && now >= self.next_make_room {
            self.next_make_room = now + ROOM_INTERVAL;
            let latest = now + TOMBSTONE_LIFE.saturating_sub(MIN_TOMBSTONE_LIFE);
            self.remove_tombstones(latest);
        }
        !self.is_full(origin)
    }

    fn set(&mut self, id: &Arc<DnsEntryId>, state: DnsEntryState, expires: Now) {
        if self.retained.remove(id).is_some() {
            self.mark_answer_changed(id);
        }

        self.drop_signature(id);
        let before = self
            .entries
            .insert(Arc::clone(id), StoredDnsEntry { state, expires });

        let key = id.key();
        self.checksum.add(key, state.record_version());
        if let Some(before) = before {
            self.checksum.remove(key, before.state.record_version());
        } else {
            self.by_key.insert(key, Arc::clone(id));
            self.by_origin
                .entry(id.origin())
                .or_default()
                .insert(Arc::clone(id));
            self.index_address(id);
            self.shares.add(id.origin(), 1);
        }

        if !state.is_live() {
            self.next_sweep.get_or_insert(self.latest + SWEEP_INTERVAL);
        }
        if before.is_some_and(|stored| stored.state.is_live()) != state.is_live() {
            self.mark_answer_changed(id);
            if id.origin() == self.local_peer && !is_internal(id) {
                self.local_changes.insert(Arc::clone(id));
            }
        }
    }

    fn mark_answer_changed(&mut self, id: &DnsEntryId) {
        self.changed_answers.names.insert(Arc::clone(id.lower()));
        self.changed_answers.addrs.insert(id.ip());
        if id.hostname() == IPV4_ONLY_NAME {
            let named = self.by_addr.get(&id.ip()).into_iter().flatten();
            self.changed_answers
                .names
                .extend(named.map(|id| Arc::clone(id.lower())));
        }
    }

    fn index_address(&mut self, id: &Arc<DnsEntryId>) {
        self.by_addr
            .entry(id.ip())
            .or_default()
            .insert(Arc::clone(id));
    }

    fn unindex_address(&mut self, id: &DnsEntryId) {
        if let Some(ids) = self.by_addr.get_mut(&id.ip()) {
            ids.remove(id);
            if ids.is_empty() {
                self.by_addr.remove(&id.ip());
            }
        }
    }

    /// Forgets the tombstones that expire by this time.
    fn remove_tombstones(&mut self, until: Now) {
        let expired: Vec<_> = self
            .entries
            .iter()
            .filter(|(_, stored)| !stored.state.is_live() && stored.expires <= until)
            .map(|(id, _)| Arc::clone(id))
            .collect();

        for id in expired {
            self.remove_entry(&id);
        }
    }

    fn remove_entry(&mut self, id: &Arc<DnsEntryId>) {
        let Some(StoredDnsEntry { state, .. }) = self.entries.remove(id) else {
            return;
        };

        self.drop_signature(id);
        let key = id.key();
        if self.by_key.get(&key) == Some(id) {
            self.by_key.remove(&key);
        }
        if let Some(ids) = self.by_origin.get_mut(&id.origin())
            && ids.remove(id)
            && ids.is_empty()
        {
            self.by_origin.remove(&id.origin());
        }

        self.checksum.remove(key, state.record_version());
        self.changed.remove(&key);
        self.unindex_address(id);
        self.shares.remove(id.origin(), 1);
        if state.is_live() {
            self.mark_answer_changed(id);
        }
    }

    /// Periodic task: merges pending entries and removes expired tombstones and retained entries.
    pub fn tick(&mut self, out: &mut dyn ChannelContext) {
        self.merge_pending(out);

        let now = out.now();
        self.latest = now;
        self.expire_retained(now);

        if self.next_sweep.is_some_and(|at| at <= now) {
            self.remove_tombstones(now);
            let has_tombstones = self.entries.values().any(|stored| !stored.state.is_live());
            self.next_sweep = has_tombstones.then(|| now + SWEEP_INTERVAL);
        }
    }
}

#[cfg(test)]
#[path = "names_tests.rs"]
mod tests;
