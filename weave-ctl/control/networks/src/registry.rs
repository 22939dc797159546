//! Registry of named networks, which is this crate's interface to the node.
//!
//! `NetworkRegistry` owns the gossiped records, this host's uses of networks, the pending requests
//! and the arbiter, and derives the table of networks from the records. `RegistryView` is the
//! read-only snapshot on which requests and the arbiter base their decisions.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use weave_ipam::allocator::Allocator;
use weave_ipam::blocks::SpaceNeeds;
use weave_ipam::operations::RequestId;
use weave_ipam::ring::Ring;
use weave_membership::members::Members;
use weave_membership::roster::HostRole;
use weave_mesh::channel::{Channel, ChannelContext};
use weave_types::Now;
use weave_types::address::Cidr;
use weave_types::ipv6_range::Ipv6Range;
use weave_types::name::PeerName;
use weave_types::network::{
    self, MAX_NETWORKS, Network, NetworkEntry, NetworkName, NetworkReference, NetworkSpec,
    NetworkStanding, Networks,
};

use crate::arbiter::Arbiter;
use crate::channel::{
    NetworkDefinition, NetworkMessage, NetworkRecords, NetworkUsage, UsageRecord,
};
use crate::limits::MemberLimits;
use crate::pool::{SubnetPool, SubnetUnion, is_subnet};
use crate::requests::{Answer, NetworkRequest, NetworkRequests, RETRY_INTERVAL};
use crate::uses::NetworkUses;
use crate::{NetworkError, reserve, table};

/// After a topology change, network creation waits this long, because a new peer's record with the
/// same network may still be on the way.
const SETTLE_TIME: Duration = Duration::from_millis(500);

/// Settings of a [`NetworkRegistry`].
#[derive(Clone, Debug)]
pub struct Config {
    pub name: PeerName,
    pub nickname: String,
    /// Allocation range.
    pub range: Cidr,
    pub default_subnet: Cidr,
    pub ipv6: Option<Ipv6Range>,
}

impl Config {
    /// Returns a table with these networks.
    fn table(&self, has_host_keys: bool, entries: Vec<NetworkEntry>) -> Networks {
        let pool = network::pool(self.range, self.default_subnet, has_host_keys);
        let table = Networks::new(pool, self.ipv6, entries);
        if has_host_keys {
            table.with_external(self.range)
        } else {
            table
        }
    }

    /// Returns whether a subnet from a host's record is valid for a network. This also works if the
    /// local default subnet is too large to leave a pool, so that this host still isolates the
    /// networks of other hosts.
    fn accepts(&self, table: &Networks, subnet: Cidr) -> bool {
        let half = network::free_half(self.range, self.default_subnet)
            .or_else(|| network::halves(self.range).map(|[_, upper]| upper));
        is_subnet(subnet)
            && (table.admits(subnet) || half.is_some_and(|half| half.includes(subnet)))
    }
}

/// Read-only snapshot of the registry and the address ring, for deciding requests and proposals.
pub(crate) struct RegistryView<'a> {
    pub(crate) own: PeerName,
    pub(crate) range: Cidr,
    pub(crate) pool: Option<SubnetPool>,
    pub(crate) table: Arc<Networks>,
    /// Subnets that new networks must avoid.
    pub(crate) taken: Arc<SubnetUnion>,
    /// `None` until the ring exists and is up to date.
    pub(crate) ring: Option<&'a Ring>,
    /// Whether the records of new neighbours have had time to arrive.
    pub(crate) is_settled: bool,
    /// Scopes and quotas of the members; `None` without host keys.
    pub(crate) limits: Option<MemberLimits>,
}

impl RegistryView<'_> {
    /// Returns whether a network is within a host's scope.
    pub(crate) fn may_use(&self, host: PeerName, name: &NetworkName) -> bool {
        self.limits
            .as_ref()
            .is_none_or(|limits| limits.may_use(host, name))
    }

    /// Returns whether `host` may make the host `holder` stop using a network. With host keys, only
    /// an admin may do that to another host.
    pub(crate) fn may_remove(&self, host: PeerName, holder: PeerName) -> bool {
        host == holder
            || self
                .limits
                .as_ref()
                .is_none_or(|limits| limits.is_admin(host))
    }

    /// Checks that a host may use a network besides those in the table, and the subnets in
    /// `further`.
    pub(crate) fn check_limits(
        &self,
        host: PeerName,
        network: &Network,
        further: impl Iterator<Item = Cidr>,
    ) -> Result<(), NetworkError> {
        let used = self
            .table
            .all()
            .iter()
            .filter(|entry| entry.users.iter().any(|user| user.peer == host));
        let others = used.map(|entry| entry.network.subnet).chain(further);
        self.limits
            .as_ref()
            .map_or(Ok(()), |limits| limits.check(host, network, others))
    }

    /// Returns the host that decides on proposals for `subnet`; `None` if no network may use that
    /// subnet.
    pub(crate) fn arbiter(&self, subnet: Cidr) -> Option<PeerName> {
        let ring = self.ring.filter(|ring| ring.range.contains(subnet.addr))?;
        if !is_subnet(subnet) || !self.table.admits(subnet) {
            return None;
        }

        match self.pool {
            Some(pool) if pool.0.includes(subnet) => ring.owner(pool.slot_at(subnet.addr).addr),
            _ => ring.owner(subnet.addr),
        }
    }

    /// Returns the hosts that may decide on `subnet`, the preferred one first. A subnet that the
    /// user chose cannot be swapped for another if its arbiter is down, so any owner of its
    /// addresses may then decide instead.
    pub(crate) fn arbiters(&self, subnet: Cidr) -> Vec<PeerName> {
        let mut all: Vec<_> = self.arbiter(subnet).into_iter().collect();
        if !all.is_empty() && self.table.is_custom(subnet) {
            all.extend(self.owners(subnet));
        }
        all
    }

    /// Describes which of `hosts` the user should start, for an error message. Prefers an admin.
    pub(crate) fn describe_hosts(&self, hosts: BTreeSet<PeerName>) -> String {
        let members = self.limits.as_ref().map(|limits| &limits.members);
        let known = hosts.into_iter().filter_map(|host| members?.get(host));

        match known.min_by_key(|host| host.role != HostRole::Admin) {
            Some(host) if host.role == HostRole::Admin => format!("the admin {}", host.nickname),
            Some(host) => format!("the host {}", host.nickname),
            None => "a host in 'weave status ipam'".to_owned(),
        }
    }

    /// Returns a network whose subnet overlaps this one.
    pub(crate) fn overlapping(&self, subnet: Cidr) -> Option<&Network> {
        let mut networks = self.table.all().iter().map(|entry| &entry.network);
        networks.find(|network| network.subnet.range().overlaps(subnet.range()))
    }

    /// Returns whether a subnet is free, or has containers but no network. The latter happens after
    /// a loss of data.
    pub(crate) fn is_available(&self, subnet: Cidr) -> bool {
        !self.taken.overlaps(subnet)
            || (self.taken.has(subnet) && self.overlapping(subnet).is_none())
    }

    /// Returns the arbiter of a subnet and the owners of its addresses, possibly more than once.
    pub(crate) fn owners(&self, subnet: Cidr) -> impl Iterator<Item = PeerName> {
        let parts = self
            .ring
            .into_iter()
            .flat_map(move |ring| ring.within(subnet.range()));
        parts
            .map(|(_, entry)| entry.peer)
            .chain(self.arbiter(subnet))
    }
}

/// Named networks of one host. Events are only recorded; [`Self::poll`] does the work once for all
/// of them.
pub struct NetworkRegistry {
    config: Config,
    records: NetworkRecords,
    uses: NetworkUses,
    requests: NetworkRequests,
    arbiter: Arbiter,
    /// Scopes and quotas of the members; `None` without host keys.
    limits: Option<MemberLimits>,
    table: Arc<Networks>,
    taken: Arc<SubnetUnion>,
    /// Whether [`Self::take_table`] has yet to return the table.
    is_table_new: bool,
    unsaved: BTreeSet<PeerName>,
    settled_at: Now,
    poll_at: Option<Now>,
}

impl NetworkRegistry {
    /// Creates the registry from the records that [`Self::take_unsaved`] has returned.
    #[must_use]
    pub fn new(now: Now, config: Config, saved: &[String]) -> Self {
        let records = NetworkRecords::new(config.name, config.nickname.clone(), saved);
        let mut registry = Self {
            uses: NetworkUses::new(&records.hosts.own().uses),
            records,
            config,
            requests: NetworkRequests::default(),
            arbiter: Arbiter::default(),
            limits: None,
            table: Arc::default(),
            taken: Arc::default(),
            is_table_new: true,
            unsaved: BTreeSet::new(),
            settled_at: now,
            poll_at: Some(now),
        };

        registry.rebuild_table();
        registry
    }

    /// Sets the members of a locked cluster.
    pub fn set_members(&mut self, now: Now, members: Arc<Members>) {
        let pool = network::pool(self.config.range, self.config.default_subnet, true);
        self.limits = pool.map(|pool| MemberLimits {
            members,
            pool: SubnetPool(pool),
        });
        self.rebuild_table();
        self.poll_at = Some(now);
    }

    /// Returns the gossip channel.
    pub fn channel(&mut self) -> &mut dyn Channel {
        &mut self.records
    }

    /// Returns the networks of the cluster.
    #[must_use]
    pub fn table(&self) -> &Arc<Networks> {
        &self.table
    }

    /// Returns the table at the first call, and whenever it has changed.
    pub fn take_table(&mut self) -> Option<Arc<Networks>> {
        std::mem::take(&mut self.is_table_new).then(|| Arc::clone(&self.table))
    }

    /// Returns the records to save, with `None` for those to remove.
    pub fn take_unsaved(&mut self) -> Vec<(PeerName, Option<String>)> {
        std::mem::take(&mut self.unsaved)
            .into_iter()
            .map(|peer| (peer, self.records.hosts.line(peer).map(str::to_owned)))
            .collect()
    }

    /// Starts a request, whose result [`Self::take_answers`] returns.
    ///
    /// # Errors
    /// If a network is outside this host's scope, or a network to remove does not exist.
    pub fn request(
        &mut self,
        now: Now,
        id: RequestId,
        request: NetworkRequest,
    ) -> Result<(), NetworkError> {
        if let NetworkRequest::Acquire(NetworkSpec { name, .. }, ..) = &request
            && let Some(limits) = &self.limits
        {
            limits.check_scope(self.config.name, name)?;
        }

        if let NetworkRequest::Remove(name) = &request
            && self
                .table
                .all()
                .iter()
                .all(|entry| entry.network.name != *name)
        {
            return Err(NetworkError::Unknown(name.clone()));
        }

        self.requests.add(now, id, request);
        self.poll_at = Some(now);
        Ok(())
    }

    /// Forgets a request whose client has gone.
    pub fn cancel(&mut self, id: RequestId) {
        self.requests.cancel(id);
    }

    /// Returns whether any request is pending. If so, the caller must make sure that the address
    /// ring gets created.
    #[must_use]
    pub fn has_requests(&self) -> bool {
        !self.requests.is_empty()
    }

    /// Abandons all pending requests, and returns their IDs.
    pub fn take_waiting(&mut self) -> Vec<RequestId> {
        self.requests.take_waiting()
    }

    /// Returns the results since the last call. The table already has their effects.
    pub fn take_answers(&mut self) -> Vec<(RequestId, Answer)> {
        self.requests.take_answers()
    }

    /// Notes a change of the ring, or of this host's addresses. Many changes in a row share one
    /// poll.
    pub fn addresses_changed(&mut self, now: Now) {
        let soon = now + Duration::from_millis(20);
        self.poll_at = Some(self.poll_at.map_or(soon, |at| at.min(soon)));
    }

    /// Notes a change of the routes.
    pub fn topology_changed(&mut self, now: Now) {
        self.settled_at = now + SETTLE_TIME;
        self.requests.forget_silent();
        self.addresses_changed(now);
    }

    /// Runs the periodic tasks. Must be called every few seconds.
    pub fn tick(&mut self, out: &mut dyn ChannelContext) {
        self.records.hosts.tick(out);
        self.poll_at = Some(out.now());
    }

    /// Returns the time at which [`Self::poll`] is due. It may have passed.
    #[must_use]
    pub fn next_deadline(&self) -> Option<Now> {
        if self.records.has_news() {
            return Some(Now::ZERO);
        }
        self.poll_at
    }

    /// Brings this host's record and the table up to date, and serves requests and proposals.
    /// Returns the space that this host wants.
    pub fn poll(&mut self, out: &mut dyn ChannelContext, allocator: &Allocator) -> SpaceNeeds {
        let now = out.now();
        self.records.set_owners(out, allocator.ring().owners());
        self.recover(now, allocator);

        // Repeat until no messages are left, because this host can send messages to itself.
        loop {
            self.update_table(now);
            self.publish(out, allocator);
            self.update_table(now);
            self.serve(out, allocator);
            self.publish(out, allocator);
            if !self.records.has_news() {
                break;
            }
        }

        let retry_at = self.has_requests().then_some(now + RETRY_INTERVAL);
        self.poll_at = retry_at.into_iter().chain(self.uses.next_deadline()).min();
        let view = self.view(now, allocator);
        reserve::needs(out, &view, allocator)
    }

    fn view<'a>(&self, now: Now, allocator: &'a Allocator) -> RegistryView<'a> {
        RegistryView {
            own: self.config.name,
            range: self.config.range,
            pool: self.table.pool().map(SubnetPool),
            table: Arc::clone(&self.table),
            taken: Arc::clone(&self.taken),
            ring: allocator.current_ring(),
            is_settled: self.settled_at <= now,
            limits: self.limits.clone(),
        }
    }

    /// Restores this host's networks after it has lost its data, from its old record that other
    /// peers still have. Only networks in which containers still have addresses are restored.
    fn recover(&mut self, now: Now, allocator: &Allocator) {
        let earlier = self.records.hosts.take_overtaken().unwrap_or_default();
        for used in earlier.uses.into_iter().take(MAX_NETWORKS) {
            let subnet = used.definition.network.subnet;
            let is_valid = self.config.accepts(&self.table, subnet);
            if is_valid
                && allocator
                    .addresses_in_use()
                    .any(|cidr| cidr.network() == subnet)
            {
                #[expect(
                    clippy::let_underscore_must_use,
                    reason = "if the old network overlaps one in use, the current one wins"
                )]
                let _ = self
                    .uses
                    .acquire(now, used.definition, &NetworkReference::Addresses);
            }
        }
    }

    fn serve(&mut self, out: &mut dyn ChannelContext, allocator: &Allocator) {
        let view = self.view(out.now(), allocator);
        for (from, message) in self.records.take_messages() {
            match message {
                NetworkMessage::Propose(network) => {
                    let verdict = self.arbiter.decide(out, &view, from, &network);
                    self.records
                        .send(out, from, NetworkMessage::Decide(network, verdict));
                }
                NetworkMessage::Decide(network, verdict) => {
                    self.requests
                        .on_verdict(out.now(), from, &network, &verdict)
                }
                NetworkMessage::Remove(name) if view.may_remove(from, view.own) => {
                    self.uses.remove(&name)
                }
                NetworkMessage::Remove(_) => {}
            }
        }

        for (to, message) in self.requests.advance(out, &view, &mut self.uses) {
            self.records.send(out, to, message);
        }
    }

    /// Updates this host's gossiped record from the networks and addresses that it uses.
    fn publish(&mut self, out: &mut dyn ChannelContext, allocator: &Allocator) {
        let now = out.now();
        self.uses.follow_winners(now, &self.table);
        let others = self
            .uses
            .follow_addresses(now, &self.table, allocator.addresses_in_use());

        let mut occupied = BTreeSet::new();
        for cidr in others {
            let single = Cidr {
                prefix_len: 32,
                ..cidr
            };
            // Fall back to the single address if its subnet is not valid for a network. For
            // example, a container created before the default subnet was shrunk has a subnet that
            // spans the whole pool.
            let mut candidates = [cidr.network(), single].into_iter();
            occupied.extend(candidates.find(|subnet| self.table.admits(*subnet)));
        }

        let is_admin = self
            .limits
            .as_ref()
            .is_some_and(|limits| limits.is_admin(self.config.name));
        let active = self
            .table
            .all()
            .iter()
            .filter(|entry| is_admin && entry.state == NetworkStanding::Active);
        let usage = NetworkUsage {
            nickname: self.config.nickname.clone(),
            uses: self.uses.uses(),
            occupied,
            confirmed: active.map(NetworkDefinition::from).collect(),
        };
        self.records.hosts.set_own(out, usage);
    }

    fn update_table(&mut self, now: Now) {
        let changed = self.records.hosts.take_changed();
        if !changed.is_empty() {
            self.unsaved.extend(changed);
            self.rebuild_table();
        }
        self.arbiter.expire(now, &self.table);
    }

    fn is_own(&self, record: &UsageRecord) -> bool {
        record.peer == self.config.name
    }

    fn rebuild_table(&mut self) {
        let records: Vec<_> = self
            .records
            .hosts
            .all()
            .filter_map(|record| match &self.limits {
                Some(limits) if !self.is_own(record) => limits.credible(record).map(Cow::Owned),
                _ => Some(Cow::Borrowed(record)),
            })
            .collect();

        let has_host_keys = self.limits.is_some();
        let empty = self.config.table(has_host_keys, Vec::new());
        let entries = table::entries(
            records.iter().map(AsRef::as_ref),
            |subnet| self.config.accepts(&empty, subnet),
            self.config.name,
        );

        let subnets = entries.iter().map(|entry| entry.network.subnet);
        let occupied = records.iter().flat_map(|record| &record.content.occupied);
        self.taken = Arc::new(subnets.chain(occupied.copied()).collect());

        let table = self.config.table(has_host_keys, entries);
        if table != *self.table {
            log_new_conflicts(&self.table, &table);
            self.table = Arc::new(table);
            self.is_table_new = true;
        }
    }
}

fn log_new_conflicts(old: &Networks, new: &Networks) {
    let conflicts = new
        .all()
        .iter()
        .filter(|entry| entry.state != NetworkStanding::Active && !entry.local.is_empty());

    for entry in conflicts {
        let is_known = old
            .all()
            .iter()
            .any(|known| known.network == entry.network && known.state == entry.state);
        if !is_known {
            tracing::warn!(
                network = %entry.network.name,
                subnet = %entry.network.subnet,
                "a network conflicts with an older one; 'weave doctor' lists the containers to recreate"
            );
        }
    }
}
