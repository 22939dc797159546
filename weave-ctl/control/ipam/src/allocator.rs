//! IP address allocator of one peer: state, creation, and the steps that keep ring, address space
//! and records consistent (control.md 1).
//!
//! The owner of an [`Allocator`] calls its methods one after the other. After each call, the
//! changes from [`Allocator::take_changes`] must be saved before any result leaves the process:
//! messages, replies, and the current state that `encode` puts into queued gossip. A crash at any
//! moment then loses only changes that no other process has seen. If saving fails,
//! [`Allocator::undo`] must be called before any result leaves the process.
//!
//! # States
//! The allocator starts *without a ring*, unless one is saved or seeded, and allocations wait until
//! a vote or another peer provides one. Independently of that it can be *read-only* (nothing can be
//! saved), *stopping* (new operations are refused) and *departed* (its ranges, even those that
//! arrive later, go to a successor).
//!
//! # Invariants
//! - An address is recorded for at most one ID.
//! - New addresses come only from ranges that the ring assigns to this peer.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::blocks::BlockRequests;
use super::delegations::Delegations;
use super::removal::PeerRemovals;
use rand::SeedableRng;
use rand::rngs::SmallRng;
use tracing::{debug, info};
use weave_mesh::channel::ChannelContext;
use weave_types::address::{Cidr, Range};
use weave_types::name::PeerName;
use weave_types::network::Networks;
use weave_types::owner::OwnerId;

use super::bootstrap::RingBootstrap;
use super::conflicts::Conflicts;
use super::containers::DelayedReleases;
use super::gossip::IpamGossipState;
use super::mode::InitMode;
use super::operations::PendingOperations;
use super::orphans::OrphanedAddresses;
use super::outbox::AllocatorOutbox;
use super::owned::OwnedAddresses;
use super::ownership::TakeoverEvidence;
use super::paxos::{NodeId, Paxos, Voter};
use super::peers::PeerDetails;
use super::persist::LastSavedState;
pub use super::persist::{IpamChanges, PersistedIpam};
use super::ring::{AddressRingEntry, Ring};
use super::space::AddressSpace;

/// Name of the mesh channel.
pub const CHANNEL: &str = "IPallocation";

/// Parameters of an allocator.
#[derive(Debug, Clone)]
pub struct Config {
    /// Name of this peer.
    pub name: PeerName,
    /// Nickname of this peer.
    pub nickname: String,
    /// Random number of this process (wire.md 1.2); identifies a new voter.
    pub uid: u64,
    /// Allocation range: `--ipalloc-range`.
    pub allocation_range: Cidr,
    /// Subnet of requests that name none: `--ipalloc-default-subnet`, by default the allocation
    /// range.
    pub default_subnet: Cidr,
    /// Initialisation mode: `--ipalloc-init`.
    pub mode: InitMode,
    /// Whether to disconnect an orphaned address that its new owner refuses to return. Kubernetes
    /// nodes do, because they can replace the pod.
    pub disconnects_refused: bool,
    /// Seed of the random number generator, which is used for non-secret choices only.
    pub seed: u64,
}

/// Address allocator of one peer; see the module documentation.
#[derive(Debug)]
pub struct Allocator {
    pub(super) config: Config,
    pub(super) ring: Ring,
    pub(super) space: AddressSpace,
    pub(super) owned: OwnedAddresses,
    pub(super) containers: DelayedReleases,
    pub(super) peers: PeerDetails,
    pub(super) bootstrap: RingBootstrap,
    pub(super) pending: PendingOperations,
    pub(super) outbox: AllocatorOutbox,
    pub(super) rng: SmallRng,
    pub(super) lifecycle: AllocatorLifecycle,
    pub(super) gossip: IpamGossipState,
    pub(super) orphans: OrphanedAddresses,
    pub(super) conflicts: Conflicts,
    pub(super) ownership: TakeoverEvidence,
    /// Takeovers by `rmpeer`.
    pub(super) removals: PeerRemovals,
    pub(super) blocks: BlockRequests,
    pub(super) delegations: Delegations,
    /// Named networks, in which members have quotas.
    pub(super) networks: Arc<Networks>,
    pub(super) saved: LastSavedState,
    /// The half of the allocation range that is left for the default network, if the other half
    /// contains named networks.
    pub(super) default_half: Option<Cidr>,
}

/// Restrictions on what the allocator may change.
#[derive(Debug, Default)]
pub(super) struct AllocatorLifecycle {
    /// Whether the daemon is stopping: new operations are refused.
    pub(crate) stopping: bool,
    /// Whether this peer has given away all its address space.
    pub(crate) departed: bool,
    /// Peer to which this one has handed its address space on leaving, until that peer confirms the
    /// handover.
    pub(super) heir: Option<PeerName>,
    /// Whether the allocator is in read-only mode, because nothing can be saved.
    pub(crate) read_only: bool,
    /// Whether this host has belonged to a ring before it lost its data or changed its name.
    pub(super) had_ring: bool,
    /// Whether the addresses of all attached containers are claimed.
    pub(super) knows_attached: bool,
    /// Whether an ephemeral host may use its addresses. Permanent hosts need no lease.
    pub(super) has_lease: bool,
    /// Whether the state was restored from a backup and may be outdated. Nothing is allocated until
    /// other hosts have brought it up to date.
    pub(super) is_on_hold: bool,
}

impl Allocator {
    /// Creates an allocator from the `persisted` state, if that belongs to this peer and allocation
    /// range, else a new one.
    #[must_use]
    pub fn new(config: Config, persisted: Option<PersistedIpam>) -> Self {
        Self::with_lifecycle(config, persisted, AllocatorLifecycle::default())
    }

    /// Like [`Self::new`], for state from a backup. Until [`Self::end_hold`], the allocator only
    /// learns from other peers.
    #[must_use]
    pub fn on_hold(config: Config, persisted: Option<PersistedIpam>) -> Self {
        let lifecycle = AllocatorLifecycle {
            is_on_hold: true,
            ..AllocatorLifecycle::default()
        };
        Self::with_lifecycle(config, persisted, lifecycle)
    }

    /// Lets an allocator from [`Self::on_hold`] use its ranges.
    pub fn end_hold(&mut self, out: &mut dyn ChannelContext) {
        self.lifecycle.is_on_hold = false;
        self.retry_pending(out);
        self.finish();
    }

    pub(super) fn with_lifecycle(
        config: Config,
        persisted: Option<PersistedIpam>,
        lifecycle: AllocatorLifecycle,
    ) -> Self {
        let name = config.name;
        let mut allocator = Self {
            ring: Ring::new(config.allocation_range.range(), name),
            space: AddressSpace::default(),
            owned: OwnedAddresses::default(),
            containers: DelayedReleases::default(),
            peers: PeerDetails::new(name, config.nickname.clone()),
            bootstrap: RingBootstrap::default(),
            pending: PendingOperations::default(),
            outbox: AllocatorOutbox::default(),
            rng: SmallRng::seed_from_u64(config.seed),
            lifecycle,
            gossip: IpamGossipState::default(),
            orphans: OrphanedAddresses::default(),
            conflicts: Conflicts::default(),
            ownership: TakeoverEvidence::default(),
            removals: PeerRemovals::default(),
            blocks: BlockRequests::default(),
            delegations: Delegations::new(config.allocation_range.range(), BTreeMap::new()),
            networks: Arc::default(),
            saved: LastSavedState::default(),
            default_half: None,
            config,
        };

        let voter = persisted.and_then(|p| allocator.restore(p));
        let restored = !allocator.ring.is_empty();
        match &allocator.config.mode {
            InitMode::Seed(_) if restored => {
                info!("Found persisted IPAM data, ignoring supplied IPAM seed");
            }
            _ if restored => info!("Initialising with persisted data"),
            InitMode::Seed(seeds) => {
                info!("Initialising with supplied IPAM seed");
                allocator.ring.divide(seeds.clone());
                allocator.follow_ring();
            }
            InitMode::Consensus(_) => {
                info!("Initialising via deferred consensus");
                let uid = allocator.config.uid;
                allocator.bootstrap.paxos = Some(Paxos::new(NodeId { name, uid }, voter));
            }
            InitMode::Observer => {
                info!("Initialising as observer - awaiting IPAM data from another peer");
            }
        }

        allocator.finish();
        allocator
    }

    /// Restores the saved state, if it belongs to this peer and allocation range. Returns this
    /// peer's saved promises in the vote on the first ring, if any.
    fn restore(&mut self, persisted: PersistedIpam) -> Option<Voter> {
        self.saved = LastSavedState::from_persisted(&persisted);
        let PersistedIpam {
            peer,
            mut ring,
            owned,
            voter,
            delegations,
        } = persisted;
        let name = self.config.name;

        if peer != name {
            self.discard_saved(&format!("Deleting persisted data for peername {peer}"));
            return None;
        }

        let allocation_range = self.ring.range;
        let has_no_records = voter.is_none() && owned.is_empty() && delegations.is_empty();
        if ring.is_empty() && (has_no_records || ring.range != allocation_range) {
            self.discard_saved("No valid persisted data");
            return voter;
        }
        if ring.range != allocation_range {
            let theirs = range_text(ring.range);
            let ours = range_text(allocation_range);
            self.discard_saved(&format!(
                "Deleting persisted data for IPAM range {theirs}; our range is {ours}"
            ));
            return None;
        }
        if let Err(why) = ring.check() {
            self.discard_saved(&format!("Deleting persisted data: {why}"));
            return None;
        }

        ring.peer = name;
        if !ring.is_empty() {
            self.ownership = TakeoverEvidence::loaded();
        }
        self.ring = ring;
        self.delegations = Delegations::new(allocation_range, delegations);
        self.owned = OwnedAddresses::from_records(owned);
        self.rebuild();
        voter
    }

    fn discard_saved(&mut self, why: &str) {
        info!(reason = %why, "discarding the saved IPAM data");
        self.saved.discard();
    }

    /// Returns the changes to save, `None` if nothing has changed since the last call or since the
    /// state was loaded.
    pub fn take_changes(&mut self) -> Option<IpamChanges> {
        let voter = self.bootstrap.paxos.as_ref().and_then(Paxos::voter);
        let owned = self.owned.take_changes();
        let delegations = self.delegations.take_unsaved();
        // Save only the part of the ring within the allocation range. The rest can be derived from
        // the delegations.
        let ring = self.ring.cut_to(self.config.allocation_range.range());
        self.saved
            .advance(self.config.name, &ring, owned, delegations, voter)
    }

    /// Ends each operation: adjusts the address space to the ring, updates the ring's free counts,
    /// and replies to completed adoptions.
    pub(super) fn finish(&mut self) {
        self.follow_ring();
        self.report_free();
        self.finish_adoptions(None);
    }

    /// Writes the numbers of free addresses into this peer's ring entries, unless changes cannot be
    /// saved.
    pub(super) fn report_free(&mut self) {
        // Don't change entries after a restore either. Raising an entry's version could override a
        // newer entry, missing from the backup, that gave the range to another peer.
        if self.lifecycle.read_only || self.lifecycle.is_on_hold {
            return;
        }

        if !self.has_host_keys() {
            self.ring
                .report_free(|range| self.space.recount_free(range));
            return;
        }

        // With host keys, the versions come from the delegations, so update the counts without
        // raising them.
        for index in 0..self.ring.entries.len() {
            let AddressRingEntry { token, peer, .. } = self.ring.entries[index];
            if peer == self.config.name {
                let parts = self.ring.parts(token, self.ring.next_token(index));
                self.ring.entries[index].free =
                    parts.map(|range| self.space.recount_free(range)).sum();
            }
        }
    }

    /// Adjusts the address space to the ranges that the ring assigns to this peer.
    fn follow_ring(&mut self) {
        if self.lifecycle.departed {
            return;
        }

        let ranges = self.ring.owned_ranges(self.config.name);
        if !self.space.covers_exactly(&ranges) {
            self.space.extend(&ranges);
            self.blocks.awaited.clear();
        }

        if !self.space.covers_exactly(&ranges) {
            info!("the ring assigns ranges of this peer to others");
            self.rebuild();
        } else if self.orphans.exist {
            self.rebuild();
        }
    }

    /// Rebuilds the address space from the ring and the addresses in use. Notes whether any of them
    /// are orphans: in use on this host, but outside this peer's ranges.
    pub(super) fn rebuild(&mut self) {
        let name = self.config.name;
        self.space.clear();
        self.space.extend(&self.ring.owned_ranges(name));
        self.orphans.exist = false;

        let addresses = self.owned.addresses();
        for (id, cidr) in addresses.filter(|(_, c)| self.ring.range.contains(c.addr)) {
            if self.manages(cidr.addr)
                && let Err(error) = self.space.claim(cidr.addr)
            {
                debug!(%error, %cidr, owner = %id, "cannot mark an address as in use");
                self.orphans.exist = true;
            }
        }
    }

    /// Returns the addresses in use on this host that are [managed](Self::managed), with their
    /// owners' IDs.
    pub(super) fn addresses_in_range(&self) -> Vec<(OwnerId, Cidr)> {
        let addresses = self.owned.addresses();
        addresses
            .filter(|(_, cidr)| self.manages(cidr.addr))
            .map(|(id, cidr)| (id.clone(), cidr))
            .collect()
    }

    /// Runs the periodic tasks, such as repeating the vote, retrying pending operations, and
    /// releasing the addresses of dead containers. Must be called every 5 s.
    pub fn tick(&mut self, out: &mut dyn ChannelContext) {
        if self.bootstrap.ring_needed {
            self.propose(out);
        }

        self.learn_owner_nicknames(out);
        self.release_dead(out.now());
        self.expire_conflicts(out);
        self.announce_addresses(out.now());
        self.track_owners(out);
        self.take_over_expired(out);
        self.administer(out);
        self.report_usage(out);

        self.blocks.awaited.clear();
        self.blocks.refused.clear();
        self.finish_adoptions(Some(out.now()));
        self.retry_pending(out);
        self.on_deadline(out);

        self.pending.allocates_since = if self.pending.allocates.is_empty() {
            None
        } else {
            self.pending.allocates_since.or(Some(out.now()))
        };
        self.finish();
    }

    /// Reacts to a new or changed ring.
    pub(super) fn ring_updated(&mut self, out: &mut dyn ChannelContext) {
        // A ring now exists, so end the vote on creating one.
        self.bootstrap = RingBootstrap::default();
        self.blocks.refused.clear();

        if self.lifecycle.departed {
            self.hand_over(out);
        }

        let had_orphans = self.orphans.exist;
        self.follow_ring();
        if !had_orphans {
            self.log_orphans("ranges in use on this host were taken over");
            self.announce_addresses(out.now());
        }

        self.retry_pending(out);
    }

    /// Returns the [managed](Self::managed) ranges of this peer, ascending. Adjacent ranges are
    /// merged.
    #[must_use]
    pub fn our_ranges(&self) -> Vec<Range> {
        let mut all = self.owned_ranges();
        all.retain(|(_, owner)| *owner == self.config.name);
        all.into_iter().map(|(range, _)| range).collect()
    }

    /// Returns the [managed](Self::managed) ranges with their owners, ascending. Adjacent ranges of
    /// one owner are merged.
    #[must_use]
    pub fn owned_ranges(&self) -> Vec<(Range, PeerName)> {
        let mut all: Vec<(Range, PeerName)> = Vec::new();
        let mut subnets = self.managed();
        subnets.retain(|subnet| self.ring.range.contains(subnet.addr));

        for subnet in subnets {
            for (range, entry) in self.ring.within(subnet.range()) {
                match all.last_mut() {
                    Some((last, owner)) if *owner == entry.peer && range.start != subnet.addr => {
                        last.end = range.end
                    }
                    _ => all.push((range, entry.peer)),
                }
            }
        }

        all
    }

    /// Returns whether a ring exists.
    #[must_use]
    pub fn has_ring(&self) -> bool {
        !self.ring.is_empty()
    }

    /// Returns the subnet of requests that name none.
    #[must_use]
    pub fn default_subnet(&self) -> Cidr {
        self.config.default_subnet
    }

    /// Returns this peer's copy of the ring, which is empty until the range has been divided.
    #[must_use]
    pub fn ring(&self) -> &Ring {
        &self.ring
    }
}

/// Returns the range in CIDR notation if its size is a power of two, else as `first-last`.
#[must_use]
pub fn range_text(range: Range) -> String {
    let size = range.end.saturating_sub(range.start);
    if !size.is_power_of_two() {
        return range.to_string();
    }

    #[expect(clippy::cast_possible_truncation, reason = "at most 32")]
    let prefix_len = 32 - size.trailing_zeros() as u8;
    let addr = range.start;
    Cidr { addr, prefix_len }.to_string()
}
