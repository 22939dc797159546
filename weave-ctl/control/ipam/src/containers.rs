//! Effect of Docker's container events on the ownership of addresses (control.md 1.12).

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::time::Duration;

use tracing::info;
use weave_mesh::channel::ChannelContext;
use weave_types::Now;
use weave_types::address::{Address, Cidr, Range};
use weave_types::owner::OwnerId;

use super::allocator::Allocator;
use super::operations::IpamError;
use super::owned::OwnedRecord;
use super::space::{single, span};

/// Time that a dead container keeps its addresses, so that a quick restart finds them again.
const GRACE_PERIOD: Duration = Duration::from_secs(30);

/// Containers and interfaces that delay the release of addresses.
#[derive(Debug, Default)]
pub(super) struct DelayedReleases {
    /// Dead containers that still have addresses, with the time of death.
    pub(crate) dead: HashMap<OwnerId, Now>,
    /// Addresses that are assigned to network interfaces on this host.
    pub(crate) attached: HashSet<Address>,
    /// Addresses that are reserved for the replacements of their containers, each with the time
    /// when that ends.
    spared: BTreeMap<Address, Now>,
}

impl DelayedReleases {
    /// Returns whether an address of the range may be in use although it is not recorded.
    pub(crate) fn may_use(&self, range: Range) -> bool {
        let mut all = self.attached.iter().chain(self.spared.keys());
        all.any(|addr| range.contains(*addr))
    }
}

impl Allocator {
    /// Handles the death of a container. Its addresses stay reserved for 30 s, and its pending
    /// requests are cancelled.
    pub fn container_died(&mut self, out: &dyn ChannelContext, id: &str) {
        if self.owned.is_container(id) {
            // The time must not be zero, which marks containers whose addresses are released
            // without delay.
            self.containers
                .dead
                .insert(id.into(), out.now().max(Duration::from_nanos(1)));
        }
        self.cancel_pending(|pending| pending == id);
    }

    /// Makes an address the last choice for new allocations during `time`, so that its container's
    /// replacement can get it back. The address may still be in use, and can still be claimed
    /// explicitly.
    pub fn spare(&mut self, now: Now, addr: Address, time: Duration) {
        self.containers.spared.insert(addr, now + time);
    }

    /// Allocates an address in `range` that is neither reserved by `spare` nor `unwanted`. With
    /// host keys, it prefers space that an admin has confirmed, because a member could have given
    /// unconfirmed space to another host too.
    pub(super) fn take_unspared(
        &mut self,
        range: Range,
        unwanted: &BTreeSet<Address>,
    ) -> Option<Address> {
        let within = range.start..range.end.max(range.start);
        let spared = self
            .containers
            .spared
            .range(within.clone())
            .map(|(addr, _)| addr);
        let mut avoided: BTreeSet<_> = spared
            .chain(unwanted.range(within))
            .copied()
            .map(single)
            .collect();
        if !self.has_host_keys() {
            return self.take_outside(range, &avoided);
        }

        // Avoid ranges of a single address. This host got each of them for a container that asked
        // for that specific address, and that may ask for it again.
        let owned = self.ring.owned_ranges(self.config.name).into_iter();
        avoided.extend(owned.filter(|owned| owned.size() == 1));
        let unconfirmed = self
            .delegations
            .table()
            .parts()
            .filter(|part| !part.is_confirmed);
        let doubtful = &avoided | &unconfirmed.map(|part| part.assignment.range).collect();

        self.take_outside(range, &doubtful)
            .or_else(|| self.take_outside(range, &avoided))
    }

    /// Allocates the lowest free address in `range` that is in none of the `holes`.
    fn take_outside(&mut self, range: Range, holes: &BTreeSet<Range>) -> Option<Address> {
        let mut start = range.start;
        for hole in holes.iter().copied().chain([span(range.end, range.end)]) {
            let end = hole.start.min(range.end);
            if start < end
                && let Some(addr) = self.space.allocate(Range { start, end })
            {
                return Some(addr);
            }
            start = start.max(hole.end);
        }

        None
    }

    /// Handles the start of a container: its addresses are no longer due for release.
    pub fn container_started(&mut self, id: &str) {
        self.containers.dead.remove(id);
    }

    /// Handles the removal of a container: releases its addresses.
    pub fn container_destroyed(&mut self, id: &str) {
        self.forget_lost(id);
        if self.owned.is_container(id) {
            self.release_container(id, Now::ZERO);
        }
    }

    /// Releases the addresses of all containers that are not in `running`. Called when the daemon
    /// starts.
    pub fn retain_containers(&mut self, running: &[OwnerId]) {
        for id in self.containers_except(running) {
            info!(container = %id, "releasing the addresses of a container that is not running");
            self.release_container(&id, Now::ZERO);
        }
    }

    /// Sets the addresses that are assigned to network interfaces on this host.
    pub fn set_attached_addresses(&mut self, attached: HashSet<Address>) {
        self.containers.attached = attached;
    }

    /// Releases the addresses of a container. Schedules another attempt if the change cannot be
    /// saved, or if an address is still on an interface: another container may share the network
    /// namespace.
    fn release_container(&mut self, id: &str, died: Now) {
        let mut addresses = self.owned.addresses_of(id).iter();
        let is_attached = addresses.any(|cidr| self.containers.attached.contains(&cidr.addr));
        if is_attached || self.free_all(id) == Err(IpamError::NotSaved) {
            self.containers.dead.insert(id.into(), died);
        }
    }

    /// Marks all containers that are not in `running` as dead, after a time without contact to
    /// Docker. Their addresses stay reserved as after any death: Docker may have restarted and be
    /// about to start the containers again.
    pub fn containers_died_except(&mut self, out: &dyn ChannelContext, running: &[OwnerId]) {
        for id in self.containers_except(running) {
            if !self.containers.dead.contains_key(&id) {
                self.container_died(out, &id);
            }
        }
    }

    /// Returns the record that owns `addr` on this host.
    #[must_use]
    pub fn owner_of(&self, addr: Address) -> Option<&OwnedRecord> {
        self.owned.record_of(addr)
    }

    /// Returns the addresses of `id` in all subnets.
    #[must_use]
    pub fn addresses_of(&self, id: &str) -> &[Cidr] {
        self.owned.addresses_of(id)
    }

    fn containers_except(&self, running: &[OwnerId]) -> Vec<OwnerId> {
        let running: HashSet<&str> = running.iter().map(OwnerId::as_str).collect();
        let records = self.owned.records();
        let stopped = records.filter(|r| r.is_container && !running.contains(r.id.as_str()));
        stopped.map(|r| r.id.clone()).collect()
    }

    pub(super) fn release_dead(&mut self, now: Now) {
        self.containers.spared.retain(|_, until| *until > now);

        // Removed containers, and containers found dead at the daemon's start, have no time of
        // death and no grace period.
        let expired: Vec<(OwnerId, Now)> = self
            .containers
            .dead
            .extract_if(|_, died| died.is_zero() || now.saturating_sub(*died) > GRACE_PERIOD)
            .collect();
        for (id, died) in expired {
            self.release_container(&id, died);
        }
    }
}
