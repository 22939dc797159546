//! Address operations: allocate, claim, free, and waiting for the first IPAM ring (control.md
//! 1.10).
//!
//! Each request has a `RequestId` and is answered with an `IpamReply`. A request that needs a ring,
//! free space or another peer's answer stays pending, and is retried on each tick and whenever the
//! ring changes.

mod claims;

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use tracing::warn;
use weave_mesh::channel::ChannelContext;
use weave_types::Now;
use weave_types::address::{Address, Cidr, CidrError, Range};
use weave_types::name::PeerName;
use weave_types::network::NetworkName;
use weave_types::owner::OwnerId;

use super::adopt::{AdoptionOutcome, PendingAdoption};
use super::allocator::Allocator;
use super::quota::covers;
use super::space::single;
use crate::OwnerKind;

/// Identifier of a request, chosen by the caller and returned with the reply.
pub type RequestId = u64;

/// Container ID for callers that have none. Their addresses are recorded with the address itself as
/// the owner's ID.
pub const ANONYMOUS: &str = "_";
/// Owner ID of the addresses assigned to the bridge itself.
pub const EXPOSE: &str = "weave:expose";

/// Maximum number of pending operations.
pub const MAX_PENDING: usize = 65_536;

/// Result of a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum IpamReply {
    /// Allocated address, with the prefix length of the requested subnet.
    Allocated(Cidr),
    /// Success of a claim, or of waiting for a ring.
    Done,
    /// Cancellation: the container died, or the daemon is stopping.
    Cancelled,
    /// Removal of a peer; number of free addresses gained.
    Removed(u32),
    /// Adoption of another peer's ring, with the outcome for the addresses in use.
    Adopted(AdoptionOutcome),
    Failed(IpamError),
}

/// Error of an address operation. HTTP clients receive the text.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum IpamError {
    /// Subnet outside the allocation range.
    #[error("range {0} out of bounds: {1}")]
    OutOfBounds(Cidr, Cidr),
    /// Subnet without a usable host address.
    #[error(transparent)]
    Subnet(#[from] CidrError),
    /// Address outside the allocation range that belongs to another ID.
    #[error("address {0} already in use by {1}")]
    InUseBy(Cidr, String),
    /// Address taken by an anonymous claim.
    #[error("address {0} already in use")]
    InUse(Cidr),
    /// Address that belongs to another ID on this host.
    #[error("address {0} is already owned by {1}")]
    OwnedBy(Cidr, String),
    /// Address that belongs to another peer: peer name, then nickname and reason if known.
    #[error("address {0} is owned by other peer {1}{2}")]
    OtherPeer(Cidr, PeerName, String),
    /// Address that the ring assigns to this peer, but that is not free.
    #[error(transparent)]
    Space(#[from] super::space::SpaceError),
    /// Address that the ID does not own.
    #[error("Free: address {0} not found for {1}")]
    NotFound(Ipv4Addr, String),
    /// ID without addresses.
    #[error("Delete: no addresses for {0}")]
    NothingOwned(String),
    /// Peer to be removed that is still part of the topology.
    #[error(
        "{0} is still connected, to us or to another peer, and uses its addresses; see 'weave status peers'. \
         Stop it first ('weave reset' on it hands its addresses over), or use 'weave rmpeer --force'"
    )]
    StillConnected(String),
    /// Takeover on a member of a cluster with host keys.
    #[error(
        "only an admin can take over the addresses of another host: run this on one, see 'weave hosts'"
    )]
    NotAdmin,
    /// This host has used up its quota in a subnet. Contains the subnet and the host's nickname.
    #[error(
        "this host has its share of {0}, which is half of the addresses: to lift the limit, run 'weave grant {1} --no-quota' on an admin"
    )]
    Quota(Cidr, String),
    /// This host is limited to certain networks, and has asked for an address or subnet outside
    /// them. Contains that address and the host's nickname.
    #[error(
        "this host has a scope, so it cannot choose {0} outside its own networks: omit the address, or run 'weave grant {1} --address {0}' on an admin"
    )]
    OutOfScope(Cidr, String),
    /// This host may not use a named network. Contains the network and the host's nickname.
    #[error(
        "the network {0} is outside this host's scope: run 'weave grant {1} --network {0}' on an admin"
    )]
    NetworkOutOfScope(NetworkName, String),
    /// Peer that another host is removing at the same time.
    #[error(
        "{1} is taking over from {0} at this moment, or has just done so; run rmpeer on one host only, and see \
         'weave status ipam'"
    )]
    TakenOverBy(String, String),
    /// Adoption that is impossible, with the reason.
    #[error("{0}; {1}")]
    NotAdopted(String, String),
    /// No ring can be adopted at the moment.
    #[error("weave is leaving the cluster, or busy with other adoptions")]
    CannotAdoptNow,
    /// There is no conflicting ring to adopt, either at all or from the named peer.
    #[error("there is no conflict{with}; see 'weave status ipam'", with = .0.as_ref().map_or(String::new(), |peer| format!(" with {peer}")))]
    NoConflict(Option<String>),
    /// Several rings conflict with this peer's, and the request names none of them.
    #[error("there are several conflicts; name the peer whose ring to adopt")]
    SeveralConflicts,
    /// Change refused because the disk cannot be written.
    #[error(
        "the change cannot be saved, because writing to the data directory fails; see 'weave doctor'"
    )]
    NotSaved,
    /// [`MAX_PENDING`] reached.
    #[error("too many requests are waiting for addresses; see 'weave status ipam'")]
    TooManyPending,
}

/// Requests that wait for a ring, for free space, or for another peer's reply; oldest first.
#[derive(Debug, Default)]
pub(super) struct PendingOperations {
    pub(crate) ring_waiters: Vec<RequestId>,
    pub(crate) claims: Vec<AddressClaim>,
    pub(crate) allocates: Vec<PendingAllocation>,
    /// Time since which allocations have been pending.
    pub(crate) allocates_since: Option<Now>,
    pub(crate) adoptions: Vec<PendingAdoption>,
}

#[derive(Debug)]
pub(super) struct PendingAllocation {
    request: RequestId,
    pub(crate) id: OwnerId,
    pub(crate) subnet: Cidr,
    preference: AddressPreference,
    kind: OwnerKind,
}

/// Order in which an allocation tries the free addresses of this peer's space.
#[derive(Debug, Clone, Default)]
pub struct AddressPreference {
    /// Address that is taken if it is free.
    pub first: Option<Address>,
    /// Addresses that are taken only as the last resort.
    pub last: BTreeSet<Address>,
    /// Addresses that are never taken.
    pub excluded: BTreeSet<Address>,
}

impl AddressPreference {
    /// Returns the preference for one address, if there is one.
    #[must_use]
    pub fn of(first: Option<Address>) -> Self {
        Self {
            first,
            ..Self::default()
        }
    }
}

/// Options of a claim.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ClaimOptions {
    /// Whether the ID is a container's, whose addresses are released when Docker reports its death.
    pub is_container: bool,
    /// Whether to reply with success at once while the owner of the address is unknown; the claim
    /// continues.
    pub no_error_on_unknown: bool,
}

impl ClaimOptions {
    fn kind(&self) -> OwnerKind {
        if self.is_container {
            OwnerKind::Container
        } else {
            OwnerKind::Other
        }
    }
}

#[derive(Debug)]
pub(super) struct AddressClaim {
    request: RequestId,
    pub(crate) id: OwnerId,
    pub(crate) cidr: Cidr,
    options: ClaimOptions,
    tries: u32,
    answered: bool,
}

impl PendingOperations {
    pub(super) fn count(&self) -> usize {
        self.ring_waiters.len() + self.claims.len() + self.allocates.len()
    }
}

/// Returns the owner ID under which an address is recorded for the caller `id`; see [`ANONYMOUS`].
fn recorded_id(id: &str, addr: Address) -> OwnerId {
    match id {
        ANONYMOUS => Ipv4Addr::from(addr).to_string().into(),
        id => id.into(),
    }
}

impl Allocator {
    /// Returns whether a request may start; otherwise replies with the refusal.
    fn admit(&mut self, request: RequestId) -> bool {
        if self.lifecycle.stopping {
            self.outbox.reply(request, IpamReply::Cancelled);
        } else if self.pending.count() >= MAX_PENDING {
            self.outbox.fail(request, IpamError::TooManyPending);
        } else {
            return true;
        }
        false
    }

    /// Allocates an address in `subnet` to `id`: the address that the ID already has there, else
    /// the lowest free one. The request stays pending until an address is free. The caller has
    /// checked that the container is alive, if requested.
    pub fn allocate(
        &mut self,
        out: &mut dyn ChannelContext,
        request: RequestId,
        id: &str,
        subnet: Cidr,
        kind: OwnerKind,
    ) {
        self.allocate_preferring(out, request, id, subnet, AddressPreference::default(), kind);
    }

    /// Same as [`Self::allocate`], but with a preference among the free addresses.
    pub fn allocate_preferring(
        &mut self,
        out: &mut dyn ChannelContext,
        request: RequestId,
        id: &str,
        subnet: Cidr,
        mut preference: AddressPreference,
        kind: OwnerKind,
    ) {
        // Skip the first address of a custom subnet. On a Docker bridge it belongs to the host, so
        // projects with their own subnet tend to trust it.
        if let Some(network) = self
            .networks
            .at(subnet.ip())
            .map(|entry| entry.network.subnet)
            && self.networks.is_custom(network)
        {
            preference.excluded.insert(network.host_range().start);
        }

        if self.admit(request) {
            let allocate = PendingAllocation {
                request,
                id: id.into(),
                subnet,
                preference,
                kind,
            };
            self.attempt_allocate(out, allocate);
        }

        self.finish();
    }

    fn attempt_allocate(&mut self, out: &mut dyn ChannelContext, allocate: PendingAllocation) {
        match self.try_allocate(out, &allocate) {
            Some(reply) => self.outbox.reply(allocate.request, reply),
            None => self.pending.allocates.push(allocate),
        }
    }

    /// Allocates from this peer's own space. If no address is free there, requests space from
    /// another peer.
    fn try_allocate(
        &mut self,
        out: &mut dyn ChannelContext,
        allocate: &PendingAllocation,
    ) -> Option<IpamReply> {
        let PendingAllocation { id, subnet, .. } = allocate;
        let prefix_len = subnet.prefix_len;
        if prefix_len > 30 {
            return Some(IpamReply::Failed(CidrError::TooSmall(*subnet).into()));
        }
        if !self.is_synchronised(out) {
            return None;
        }

        let range = subnet.range();
        let mut owned = self.owned.addresses_of(id).iter().map(|own| own.addr);
        if let Some(addr) = owned.find(|addr| range.contains(*addr) && !self.is_given_up(*addr)) {
            if self.is_orphan(addr) {
                // The address now lies in another peer's range, and that peer has not yet said
                // whether it can stay in use.
                return None;
            }
            self.containers.dead.remove(id);
            return Some(IpamReply::Allocated(Cidr { addr, prefix_len }));
        }

        if !self.allocates_in(*subnet) {
            let allocation_range = self.config.allocation_range;
            return Some(IpamReply::Failed(IpamError::OutOfBounds(
                *subnet,
                allocation_range,
            )));
        }
        if self.lifecycle.read_only {
            return Some(IpamReply::Failed(IpamError::NotSaved));
        }

        self.start_bootstrap(out);
        if self.is_paused() || self.awaits_claims() {
            return None;
        }

        let source = self.source_of(*subnet);
        if let Some(addr) = self.take_preferring(source.host_range(), &allocate.preference) {
            let cidr = Cidr { addr, prefix_len };
            self.record(id, allocate.kind, cidr);
            return Some(IpamReply::Allocated(cidr));
        }

        if let Some(error) = self.limit_error(source)
            && !self.ring.is_empty()
        {
            return Some(IpamReply::Failed(error));
        }

        self.request_space(out, source);
        None
    }

    /// Takes a free address of a range from this peer's space.
    fn take_preferring(&mut self, hosts: Range, preference: &AddressPreference) -> Option<Address> {
        // Claim the excluded addresses for the duration of the search, so that it cannot find them.
        let set_aside: Vec<_> = preference
            .excluded
            .iter()
            .copied()
            .filter(|addr| self.claim_within(hosts, *addr))
            .collect();

        let preferred = preference
            .first
            .filter(|addr| self.claim_within(hosts, *addr));
        let unspared = preferred.or_else(|| self.take_unspared(hosts, &preference.last));
        let taken = unspared.or_else(|| self.space.allocate(hosts));

        for addr in set_aside {
            self.release(addr);
        }
        taken
    }

    /// Takes an address if it is free and lies in `hosts`. Returns whether it did.
    fn claim_within(&mut self, hosts: Range, addr: Address) -> bool {
        hosts.contains(addr) && self.space.claim(addr).is_ok()
    }

    /// Returns an error if this host's scope or quota rules out more space in `wanted`, so that
    /// asking a donor is pointless.
    fn limit_error(&self, wanted: Cidr) -> Option<IpamError> {
        let mut forbidden = self.networks_out_of_scope(self.config.name);
        if let Some(network) =
            forbidden.find(|network| covers(network.subnet.range(), wanted.range()))
        {
            let nickname = self.config.nickname.clone();
            return Some(IpamError::NetworkOutOfScope(network.name.clone(), nickname));
        }

        if !self.may_choose(self.config.name, wanted.range()) {
            return Some(IpamError::OutOfScope(
                wanted.network(),
                self.config.nickname.clone(),
            ));
        }

        let subnet = self.exceeded_quota(self.config.name, single(wanted.range().start))?;
        Some(IpamError::Quota(subnet, self.config.nickname.clone()))
    }

    /// Assigns an address to [`ANONYMOUS`] if it is free in this peer's space. Returns whether it did.
    ///
    /// # Errors
    /// [`IpamError::NotSaved`] in read-only mode.
    pub fn take_free(&mut self, cidr: Cidr) -> Result<bool, IpamError> {
        if self.lifecycle.read_only {
            return Err(IpamError::NotSaved);
        }

        let is_taken =
            !self.is_paused() && self.manages(cidr.addr) && self.space.claim(cidr.addr).is_ok();
        if is_taken {
            self.record(ANONYMOUS, OwnerKind::Other, cidr);
            self.finish();
        }

        Ok(is_taken)
    }

    /// Lets other hosts' claims for an address wait. The caller must free it if [`Self::take_shortages`]
    /// names it.
    pub fn mark_yielding(&mut self, addr: Address) {
        self.blocks.yielding.insert(addr);
    }

    fn record(&mut self, id: &str, kind: OwnerKind, cidr: Cidr) {
        let id = recorded_id(id, cidr.addr);
        self.owned.add(&id, kind, cidr);
        self.containers.dead.remove(&id);
        self.blocks.yielding.remove(&cidr.addr);
        self.orphans.lost.remove(&cidr.addr);
        self.conflicts.duplicates.reserved.remove(&cidr.addr);
    }

    /// Returns whether `addr` is recorded for the `id` that asked for it, with any prefix length.
    #[must_use]
    pub fn has_address(&self, id: &str, addr: Address) -> bool {
        let owned = self.owned.addresses_of(&recorded_id(id, addr));
        owned.iter().any(|own| own.addr == addr)
    }

    /// Starts the creation of the first ring if necessary, and replies as soon as a ring exists or
    /// the daemon stops.
    pub fn prime(&mut self, out: &mut dyn ChannelContext, request: RequestId) {
        if self.lifecycle.stopping {
            self.outbox.reply(request, IpamReply::Done);
        } else if self.admit(request) {
            self.pending.ring_waiters.push(request);
            self.answer_ring_waiters(out);
        }
        self.finish();
    }

    fn answer_ring_waiters(&mut self, out: &mut dyn ChannelContext) {
        if !self.pending.ring_waiters.is_empty() && self.is_synchronised(out) {
            self.start_bootstrap(out);
        }

        if !self.ring.is_empty() {
            for request in std::mem::take(&mut self.pending.ring_waiters) {
                self.outbox.reply(request, IpamReply::Done);
            }
        }
    }

    pub(super) fn retry_pending(&mut self, out: &mut dyn ChannelContext) {
        self.answer_ring_waiters(out);
        self.recover_orphans(out);

        for claim in std::mem::take(&mut self.pending.claims) {
            self.attempt_claim(out, claim);
        }
        for allocate in std::mem::take(&mut self.pending.allocates) {
            self.attempt_allocate(out, allocate);
        }
    }

    /// Cancels a request whose caller has disconnected. Allocated addresses stay with their ID.
    pub fn cancel(&mut self, request: RequestId) {
        let pending = &mut self.pending;
        pending.ring_waiters.retain(|p| *p != request);
        pending
            .claims
            .retain(|c| c.answered || c.request != request);
        pending.allocates.retain(|a| a.request != request);
        self.pending.adoptions.retain(|a| a.request != request);
        self.cancel_removals(|r| r == request);
    }

    /// Cancels all pending requests and refuses new ones.
    pub fn stop(&mut self) {
        self.lifecycle.stopping = true;
        for request in std::mem::take(&mut self.pending.ring_waiters) {
            self.outbox.reply(request, IpamReply::Done);
        }

        self.cancel_pending(|_| true);
        let removals = self.cancel_removals(|_| true);
        self.outbox.cancel(removals);
        let adoptions = std::mem::take(&mut self.pending.adoptions);
        self.outbox.cancel(adoptions.into_iter().map(|a| a.request));
    }

    pub(super) fn cancel_pending(&mut self, which: impl Fn(&str) -> bool) {
        let claims = self.pending.claims.extract_if(.., |c| which(&c.id));
        let claims = claims.filter(|c| !c.answered).map(|c| c.request);
        let allocates = self.pending.allocates.extract_if(.., |a| which(&a.id));
        let requests = claims.chain(allocates.map(|a| a.request));
        self.outbox.cancel(requests);
    }

    /// Returns the addresses of `id` inside `subnet` (`None`: the default subnet), in order of
    /// allocation.
    #[must_use]
    pub fn lookup(&self, id: &str, subnet: Option<Cidr>) -> Vec<Cidr> {
        let range = subnet.unwrap_or(self.config.default_subnet).host_range();
        let cidrs = self.owned.addresses_of(id).iter().copied();
        cidrs.filter(|c| range.contains(c.addr)).collect()
    }

    /// Returns addresses that `id` lost to another peer but may still use. The caller removes them
    /// from the container.
    #[must_use]
    pub fn lookup_lost(&self, id: &str, subnet: Option<Cidr>) -> Vec<Cidr> {
        let range = subnet.unwrap_or(self.config.default_subnet).host_range();
        let lost = self.orphans.lost.values().filter(|lost| lost.id == id);
        lost.map(|lost| lost.cidr)
            .filter(|c| range.contains(c.addr))
            .collect()
    }

    /// Returns all owner IDs with their addresses, in order of allocation.
    #[must_use]
    pub fn owned(&self) -> Vec<(OwnerId, Vec<Cidr>)> {
        let records = self.owned.records();
        records.map(|r| (r.id.clone(), r.cidrs.clone())).collect()
    }

    /// Releases one address. Report success only after [`Allocator::take_changes`] has been saved.
    ///
    /// # Errors
    /// [`IpamError::NotFound`] if `id` does not have the address; otherwise [`IpamError::NotSaved`]
    /// in read-only mode.
    pub fn free(&mut self, id: &str, addr: Address) -> Result<(), IpamError> {
        if self.lifecycle.read_only
            && self
                .owned
                .addresses_of(id)
                .iter()
                .any(|cidr| cidr.addr == addr)
        {
            return Err(IpamError::NotSaved);
        }

        if self
            .orphans
            .lost
            .get(&addr)
            .is_some_and(|lost| lost.id == id)
        {
            self.orphans.lost.remove(&addr);
            return Ok(());
        }

        if !self.owned.remove(id, addr) {
            return Err(IpamError::NotFound(addr.into(), id.to_owned()));
        }

        self.blocks.yielding.remove(&addr);
        self.release(addr);
        self.finish();
        Ok(())
    }

    /// Releases all addresses of an ID. Report success only after [`Allocator::take_changes`] has
    /// been saved.
    ///
    /// # Errors
    /// [`IpamError::NothingOwned`] if `id` has no address; otherwise [`IpamError::NotSaved`] in
    /// read-only mode.
    pub fn free_all(&mut self, id: &str) -> Result<(), IpamError> {
        if self.lifecycle.read_only && !self.owned.addresses_of(id).is_empty() {
            return Err(IpamError::NotSaved);
        }

        let cidrs = self.owned.remove_all(id);
        self.containers.dead.remove(id);
        let had_lost_addresses = self.forget_lost(id);
        if had_lost_addresses && cidrs.is_empty() {
            return Ok(());
        }
        if cidrs.is_empty() {
            return Err(IpamError::NothingOwned(id.to_owned()));
        }

        for cidr in cidrs {
            self.release(cidr.addr);
        }
        self.finish();
        Ok(())
    }

    /// Returns an address to the free space. Ignores addresses outside this peer's ranges.
    fn release(&mut self, addr: Address) {
        if let Err(error) = self.space.free(addr)
            && self.manages(addr)
            && self.ring.owner(addr) == Some(self.config.name)
        {
            warn!(%error, "cannot release an address");
        }
    }
}
