//! The IPAM ring of a cluster with host keys (control.md 1.20). This ring is not gossiped. Each
//! host derives it from *delegations*: signed records that assign address ranges to a host. Address
//! space therefore changes hands only with the signature of its owner or of an admin.
//!
//! # Invariants
//! - Where a delegation names an owner, the ring has that owner. Other ranges keep their previous
//!   owner, and an admin later signs a delegation for them.
//! - The ring covers only the allocation range until all other unicast addresses have an owner too.
//!   No entry crosses the ends of the allocation range.
//! - An admin re-signs (*confirms*) the delegations that members have signed. This makes the
//!   earlier delegations in the chain unnecessary, and settles those that contradict each other.

use std::sync::Arc;

use tracing::info;
use weave_membership::members::Members;
use weave_mesh::channel::ChannelContext;
use weave_mesh::signing::MemberKeys as _;
use weave_types::address::Range;
use weave_types::name::PeerName;
use weave_types::network::UNICAST;

use super::allocator::Allocator;
use super::conflicts::RingConflictKind;
use super::delegations::{Assignment, Delegations};
use super::message::IpamUnicast;
use super::quota::covers;
use super::ring::{AddressRingEntry, Ring, RingError, TAKEOVER_VERSION_STEP};
use super::space::span;

/// Once an admin has signed this many delegations, it replaces them with a single one. This keeps a
/// revocation of the admin small, because the revocation has to list them all.
const MAX_DELEGATIONS: usize = 64;

impl Allocator {
    /// Returns the gossip channel of the delegations.
    #[must_use]
    pub fn delegations(&self) -> &Delegations {
        &self.delegations
    }

    /// Returns the gossip channel of the delegations, so that the mesh can deliver messages to it.
    /// Call [`Self::follow_delegations`] afterwards to apply what has arrived.
    pub fn delegations_mut(&mut self) -> &mut Delegations {
        &mut self.delegations
    }

    /// Returns the cluster's members; `None` unless the cluster authenticates hosts by key only.
    pub(super) fn members(&self) -> Option<&Members> {
        self.delegations.members().map(|members| &**members)
    }

    pub(super) fn has_host_keys(&self) -> bool {
        self.members().is_some()
    }

    pub(super) fn is_admin(&self, peer: PeerName) -> bool {
        self.members().is_some_and(|members| members.is_admin(peer))
    }

    /// Returns whether this host may take over another host's addresses. With host keys, only
    /// admins may.
    #[must_use]
    pub fn may_take_over(&self) -> bool {
        !self.has_host_keys() || self.is_admin(self.config.name)
    }

    /// Sets the members of a cluster that authenticates hosts by key only. Returns whether this
    /// host may now be missing delegations that its neighbours have.
    pub fn set_members(&mut self, out: &mut dyn ChannelContext, members: Arc<Members>) -> bool {
        let is_incomplete = self.use_delegations(members);
        self.follow_delegations(out);
        self.administer(out);
        is_incomplete
    }

    /// Ends any vote, and makes the delegations the only source of the ring. Returns the same as
    /// [`Self::set_members`].
    pub(super) fn use_delegations(&mut self, members: Arc<Members>) -> bool {
        self.bootstrap.paxos = None;
        self.delegations.set_members(members)
    }

    /// Applies newly received delegations to the ring, and records which neighbours are in sync or
    /// use a different allocation range.
    pub fn follow_delegations(&mut self, out: &mut dyn ChannelContext) {
        let Some(news) = self.delegations.take_news() else {
            return;
        };

        for neighbour in news.synchronised {
            self.gossip.initial_sync.mark_synchronised(neighbour);
            self.gossip.has_compared_delegations = true;
            self.end_conflict(neighbour);
        }

        for (neighbour, range) in news.foreign {
            self.on_conflict(
                out,
                &Ring::new(range, neighbour),
                &RingError::DifferentRange,
                RingConflictKind::Range,
            );
        }

        if news.is_changed && self.derive_ring() {
            self.prune_nicknames(out);
            self.ring_updated(out);
        }
        self.finish();
    }

    /// Returns the assignments of the ring's addresses for which no delegation has arrived.
    fn unsigned(&self) -> impl Iterator<Item = Assignment> {
        let gaps = self.delegations.table().gaps(self.ring.range).into_iter();
        gaps.flat_map(|gap| self.ring.within(gap))
            .map(|(range, entry)| Assignment {
                range,
                owner: entry.peer,
                version: 0,
                lease_server: entry.lease_server,
            })
    }

    /// Returns the addresses below the allocation range, the range itself, and the unicast
    /// addresses above it.
    fn sections(&self) -> [Range; 3] {
        let inside = self.config.allocation_range.range();
        [
            span(UNICAST.start, inside.start),
            inside,
            span(inside.end, UNICAST.end.max(inside.end)),
        ]
    }

    /// Returns the addresses outside the allocation range to which neither a delegation nor the
    /// ring gives an owner.
    fn unowned(&self) -> impl Iterator<Item = Range> {
        let [below, _, above] = self.sections();
        let beyond = [below, above]
            .into_iter()
            .filter(|section| !covers(self.ring.range, *section));
        beyond.flat_map(|section| self.delegations.table().gaps(section))
    }

    /// Replaces the ring by the one that follows from the delegations. Returns whether an owner has
    /// changed.
    pub(super) fn derive_ring(&mut self) -> bool {
        let table = self.delegations.table();
        if table.parts().next().is_none()
            || (self.ring.is_empty() && !table.gaps(self.ring.range).is_empty())
        {
            return false;
        }

        let [below, inside, above] = self.sections();
        let is_complete = self.unowned().next().is_none();
        let extent = if is_complete {
            span(below.start, above.end)
        } else {
            self.ring.range
        };

        let mut sections = vec![below, inside, above];
        sections.retain(|section| section.size() > 0 && covers(extent, *section));
        let signed = sections.iter().flat_map(|section| table.within(*section));
        let mut all: Vec<_> = signed.chain(self.unsigned()).collect();
        all.sort_by_key(|assignment| assignment.range);

        // Merge adjacent entries of the same admin. Keep a member's entries separate, because the
        // member returns its blocks one by one.
        all.dedup_by(|next, last| {
            let is_same_section = ![inside.start, inside.end].contains(&next.range.start);
            let is_joined =
                is_same_section && next.owner == last.owner && self.is_admin(last.owner);
            if is_joined {
                last.range.end = next.range.end;
                last.version = last.version.max(next.version);
            }
            is_joined
        });

        let entries: Vec<_> = all
            .iter()
            .map(|assignment| self.entry_for(assignment))
            .collect();
        let old_owners = self
            .ring
            .entries
            .iter()
            .map(|entry| (entry.token, entry.peer));
        let is_changed = entries
            .iter()
            .map(|entry| (entry.token, entry.peer))
            .ne(old_owners);

        self.ring.entries = entries;
        self.ring.seeds.clear();

        // If the ring now covers more addresses, rebuild the address space, so that saved addresses
        // outside the allocation range are marked as used.
        if std::mem::replace(&mut self.ring.range, extent) != extent && !self.lifecycle.departed {
            self.rebuild();
        }
        is_changed
    }

    /// Returns the ring entry for an assignment, with the free count that follows from its owner's
    /// reported usage.
    fn entry_for(&self, assignment: &Assignment) -> AddressRingEntry {
        let Assignment {
            range,
            owner,
            version,
            lease_server,
        } = *assignment;
        let free = self
            .delegations
            .used_by(owner)
            .iter()
            .filter(|(start, _)| range.contains(*start))
            .fold(range.size(), |free, (_, count)| free.saturating_sub(*count));

        AddressRingEntry {
            lease_server,
            ..AddressRingEntry::new(range.start, owner, version as u32, free)
        }
    }

    /// Signs a delegation of `ranges` from `from` to `to`, and sends it to `to`. Returns whether
    /// the delegation was valid and took effect.
    pub(super) fn delegate(
        &mut self,
        out: &mut dyn ChannelContext,
        ranges: &[Range],
        from: PeerName,
        to: PeerName,
    ) -> bool {
        // A takeover raises the version by a large step, so that it wins over any delegations that
        // the former owner signed while it was cut off.
        let step = if from == self.config.name {
            1
        } else {
            TAKEOVER_VERSION_STEP.into()
        };

        let parts = ranges
            .iter()
            .flat_map(|range| self.delegations.table().within(*range));
        let assignments: Vec<_> = parts
            .filter(|part| part.owner == from)
            .map(|part| Assignment {
                range: part.range,
                owner: to,
                version: part.version.saturating_add(step),
                lease_server: self.lease_server_of(to),
            })
            .collect();
        let Some(line) = self.delegations.delegate(assignments) else {
            return false;
        };

        self.derive_ring();
        if to != self.config.name {
            #[expect(clippy::let_underscore_must_use, reason = "gossip delivers it too")]
            let _ = self.send(out, to, &IpamUnicast::Delegation(line.into()));
        }
        true
    }

    /// Returns whether this host is the admin responsible for signing addresses that have no
    /// delegation yet. Only the reachable admin with the lowest name does so, as two admins could
    /// contradict each other. If there are other admins, it first compares delegations with a
    /// neighbour, in case it has simply not received them yet.
    pub(super) fn is_first_signer(&self, out: &dyn ChannelContext) -> bool {
        let admins: Vec<_> = self
            .members()
            .into_iter()
            .flat_map(|members| members.roster().admins())
            .map(|admin| admin.name)
            .collect();
        let first = admins
            .iter()
            .copied()
            .filter(|admin| out.is_known(*admin))
            .min();

        first == Some(self.config.name)
            && (admins.len() == 1 || self.gossip.has_compared_delegations)
    }

    /// Creates the first ring, in which this admin owns everything.
    pub(super) fn create_signed_ring(&mut self, out: &mut dyn ChannelContext) {
        if !self.is_first_signer(out) || self.awaits_cluster(out) || self.lifecycle.read_only {
            return;
        }
        if self.is_synchronised(out) {
            info!("creating the address ring");
            self.ring.divide(vec![self.config.name]);
            self.confirm_delegations(out);
            self.ring_updated(out);
        }
    }

    /// If this host is an admin, creates the ring or confirms delegations, and takes back space
    /// that members may not use. Called on every tick, and after a change of the roster.
    pub(super) fn administer(&mut self, out: &mut dyn ChannelContext) {
        let Some(members) = self
            .members()
            .filter(|members| members.is_admin(self.config.name))
        else {
            return;
        };

        if !self.ring.is_empty() {
            self.confirm_delegations(out);
            self.take_back_out_of_scope(out);
        } else if members.all().nth(1).is_some() {
            // A second host has joined. Create the ring now, because that host may need an address
            // while this admin is down.
            self.start_bootstrap(out);
        }
    }

    /// Takes back the ranges that members own in named networks that they are not allowed to use.
    fn take_back_out_of_scope(&mut self, out: &mut dyn ChannelContext) {
        if self.lifecycle.read_only
            || self.lifecycle.departed
            || !self.is_synchronised(out)
            || !self.is_first_signer(out)
        {
            return;
        }

        let mut taken = Vec::new();
        for network in self.networks.disjoint().map(|entry| &entry.network) {
            for (range, entry) in self.ring.within(network.subnet.range()) {
                let owner = self.members().and_then(|members| members.get(entry.peer));
                if owner.is_some_and(|owner| !owner.may_use_network(network.name.as_str())) {
                    taken.push((range, entry.peer));
                }
            }
        }

        for (range, owner) in &taken {
            self.delegate(out, &[*range], *owner, self.config.name);
        }
        if !taken.is_empty() {
            self.ring_updated(out);
        }
    }

    /// Signs, as an admin, every assignment that no current admin has signed yet.
    fn confirm_delegations(&mut self, out: &mut dyn ChannelContext) {
        if self.lifecycle.read_only || self.lifecycle.departed || !self.is_synchronised(out) {
            return;
        }

        let own_key = self
            .members()
            .map(|members| members.credentials().key.public());
        let mut assignments =
            if own_key.is_some_and(|key| self.delegations.count_by(key) >= MAX_DELEGATIONS) {
                self.checkpoint()
            } else {
                let unconfirmed = self
                    .delegations
                    .table()
                    .parts()
                    .filter(|part| !part.is_confirmed);
                unconfirmed.map(|part| part.assignment).collect()
            };

        if self.is_first_signer(out) {
            assignments.extend(self.unsigned());
            assignments.extend(self.unowned().map(|range| Assignment {
                range,
                owner: self.config.name,
                version: 0,
                lease_server: None,
            }));
        }

        if !assignments.is_empty() {
            self.delegations.delegate(assignments);
            self.derive_ring();
        }
    }

    /// Returns all assignments, so that one delegation can replace all earlier ones of this host.
    /// Adjacent ranges of this host are merged.
    fn checkpoint(&self) -> Vec<Assignment> {
        let mut all: Vec<_> = self
            .delegations
            .table()
            .parts()
            .map(|part| part.assignment)
            .collect();

        // Don't merge ranges that have never changed hands, so that they keep version 0. If this
        // host was restored from an old backup, a higher version would override delegations that it
        // has forgotten.
        all.dedup_by(|next, last| {
            let is_ours = last.owner == self.config.name && next.owner == self.config.name;
            let has_changed_hands = last.version > 0 && next.version > 0;
            let is_joined = is_ours && has_changed_hands && last.range.end == next.range.start;
            if is_joined {
                last.range.end = next.range.end;
                last.version = last.version.max(next.version);
            }
            is_joined
        });

        all
    }

    /// Tells the other hosts how many of this host's addresses are in use.
    pub(super) fn report_usage(&mut self, out: &dyn ChannelContext) {
        if self.has_host_keys() && !self.lifecycle.departed {
            let used = self
                .ring
                .owned_ranges(self.config.name)
                .into_iter()
                .map(|range| (range.start, self.space.count_used(range)))
                .filter(|(_, count)| *count > 0)
                .collect();
            self.delegations
                .report_usage(self.config.name, out.unix_now(), used);
        }
    }
}
