//! Requests of this host's clients that may have to wait for other hosts (control.md 11.3, 11.5).
//!
//! `NetworkRequests` advances each pending request at every poll. To create a network, it chooses a
//! subnet and proposes it to that subnet's arbiter, and moves on to another one if the arbiter
//! refuses or does not answer.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use weave_ipam::operations::RequestId;
use weave_mesh::channel::ChannelContext;
use weave_types::Now;
use weave_types::address::Cidr;
use weave_types::name::PeerName;
use weave_types::network::{
    GatewayChoice, MAX_NETWORKS, Network, NetworkName, NetworkReference, NetworkSpec, NetworkUser,
};
use weave_types::routes::Route;

use crate::arbiter::ProposalVerdict;
use crate::channel::{NetworkDefinition, NetworkMessage};
use crate::error::{NetworkError, check_spec};
use crate::pool::{SubnetPool, is_subnet};
use crate::registry::RegistryView;
use crate::uses::NetworkUses;

/// Interval at which a request repeats its message.
pub(crate) const RETRY_INTERVAL: Duration = Duration::from_millis(250);
/// How long to wait for an arbiter that may run Weave Net, which never answers, before skipping it.
const ARBITER_TIMEOUT: Duration = Duration::from_secs(3);
/// How long to wait for an arbiter that runs weave. Such an arbiter is probably just slow, because
/// a crashed one would leave the topology sooner. Skipping it is risky, since another arbiter may
/// give the same name a different subnet.
const SLOW_ARBITER_TIMEOUT: Duration = Duration::from_secs(40);
/// How long later requests also skip an arbiter that has timed out.
const SILENT_TIME: Duration = Duration::from_secs(60);
/// Time limit of a creation on a host whose address ring is missing, or does not cover the subnet.
const RING_TIMEOUT: Duration = Duration::from_secs(15);
/// Time limit of any other creation.
const CREATE_TIMEOUT: Duration = Duration::from_secs(90);
/// Time limit for removing a network. A network that appears to be in use is also given this long,
/// because its last container may have just stopped.
const REMOVE_TIMEOUT: Duration = Duration::from_secs(3);

/// Request about a network.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NetworkRequest {
    /// Finds or creates a network, and adds the reference to it. A subnet outside the
    /// allocation range must not overlap any of the given host routes.
    Acquire(NetworkSpec, NetworkReference, Vec<Route>),
    /// Removes the reference from all networks on this host.
    Release(NetworkReference),
    /// Removes [`NetworkReference::User`] from this host's networks with this name.
    Withdraw(NetworkName),
    /// Removes a network on all hosts, unless it is in use.
    Remove(NetworkName),
}

/// Result of a [`NetworkRequest`], with the network for [`NetworkRequest::Acquire`].
pub type Answer = Result<Option<Network>, NetworkError>;

/// Next step of a request.
enum RequestStep {
    Wait,
    Send(Vec<(PeerName, NetworkMessage)>),
    Done(Option<Network>),
}

/// Request without an answer.
struct PendingNetworkRequest {
    request: NetworkRequest,
    since: Now,
    /// Earliest time of the next message.
    send_at: Now,
    search: SubnetSearch,
}

/// Progress in finding a subnet.
#[derive(Default)]
struct SubnetSearch {
    proposal: Option<SubnetProposal>,
    /// Subnets that their arbiters have refused.
    refused: BTreeSet<Cidr>,
    /// Whether an arbiter has timed out. The search then prefers slots that this host decides on
    /// itself, so that the request finishes quickly.
    prefers_own: bool,
    granted: Option<NetworkDefinition>,
}

/// Network that waits for a verdict.
struct SubnetProposal {
    network: Network,
    arbiter: PeerName,
    since: Now,
}

/// Requests of this host.
#[derive(Default)]
pub(crate) struct NetworkRequests {
    pending: BTreeMap<RequestId, PendingNetworkRequest>,
    /// Arbiters that have timed out, each with the time until which it is skipped.
    silent: BTreeMap<PeerName, Now>,
    answers: Vec<(RequestId, Answer)>,
}

impl NetworkRequests {
    pub(crate) fn add(&mut self, now: Now, id: RequestId, request: NetworkRequest) {
        if self.pending.len() >= MAX_NETWORKS {
            return self.answers.push((id, Err(NetworkError::TooMany)));
        }

        let pending = PendingNetworkRequest {
            request,
            since: now,
            send_at: now,
            search: SubnetSearch::default(),
        };
        self.pending.insert(id, pending);
    }

    pub(crate) fn cancel(&mut self, id: RequestId) {
        self.pending.remove(&id);
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.pending.is_empty()
    }

    pub(crate) fn take_waiting(&mut self) -> Vec<RequestId> {
        std::mem::take(&mut self.pending).into_keys().collect()
    }

    pub(crate) fn take_answers(&mut self) -> Vec<(RequestId, Answer)> {
        std::mem::take(&mut self.answers)
    }

    /// Gives all arbiters another chance.
    pub(crate) fn forget_silent(&mut self) {
        self.silent.clear();
    }

    pub(crate) fn on_verdict(
        &mut self,
        now: Now,
        from: PeerName,
        proposed: &Network,
        verdict: &ProposalVerdict,
    ) {
        for PendingNetworkRequest {
            search, send_at, ..
        } in self.pending.values_mut()
        {
            let is_answered = search
                .proposal
                .as_ref()
                .is_some_and(|open| open.arbiter == from && open.network == *proposed);
            if !is_answered {
                continue;
            }

            match verdict {
                ProposalVerdict::Use(definition) if definition.network.name == proposed.name => {
                    search.granted = Some(definition.clone());
                }
                ProposalVerdict::Taken => {
                    search.refused.insert(proposed.subnet);
                    search.proposal = None;
                    *send_at = now;
                }
                ProposalVerdict::Use(_) | ProposalVerdict::Retry => {}
            }
        }
    }

    /// Takes each request one step further, and returns the messages to send.
    pub(crate) fn advance(
        &mut self,
        out: &dyn ChannelContext,
        view: &RegistryView<'_>,
        uses: &mut NetworkUses,
    ) -> Vec<(PeerName, NetworkMessage)> {
        let now = out.now();
        self.silent.retain(|_, until| now < *until);

        let mut messages = Vec::new();
        for (id, mut pending) in std::mem::take(&mut self.pending) {
            if let Some(arbiter) = pending
                .search
                .take_overdue(now, |arbiter| verdict_timeout(out, arbiter))
            {
                self.silent.insert(arbiter, now + SILENT_TIME);
            }

            let responds =
                |peer| peer == view.own || (out.is_known(peer) && !self.silent.contains_key(&peer));
            match pending.step(now, view, &responds, uses) {
                Err(error) => self.answers.push((id, Err(error))),
                Ok(RequestStep::Done(network)) => self.answers.push((id, Ok(network))),
                Ok(RequestStep::Send(new)) => {
                    messages.extend(new);
                    pending.send_at = now + RETRY_INTERVAL;
                    self.pending.insert(id, pending);
                }
                Ok(RequestStep::Wait) => drop(self.pending.insert(id, pending)),
            }
        }

        messages
    }
}

/// Returns how long to wait for the verdict of `arbiter`.
fn verdict_timeout(out: &dyn ChannelContext, arbiter: PeerName) -> Duration {
    let runs_weave = out.locked_keys().is_some()
        || (!out.is_weave_net(arbiter) && out.membership().neighbours.contains(&arbiter));
    if runs_weave {
        SLOW_ARBITER_TIMEOUT
    } else {
        ARBITER_TIMEOUT
    }
}

/// A route with at least this prefix length is taken to lead to a real network. Routes for the
/// whole private blocks 10.0.0.0/8 and 172.16.0.0/12 have shorter prefixes.
const MIN_SPECIFIC_PREFIX: u8 = 13;

/// Tells whether a host can be expected to answer.
type Responds<'a> = &'a dyn Fn(PeerName) -> bool;

impl PendingNetworkRequest {
    fn step(
        &mut self,
        now: Now,
        view: &RegistryView<'_>,
        responds: Responds<'_>,
        uses: &mut NetworkUses,
    ) -> Result<RequestStep, NetworkError> {
        match self.request.clone() {
            NetworkRequest::Release(holder) => {
                uses.release(&holder, |_| true);
                Ok(RequestStep::Done(None))
            }
            NetworkRequest::Withdraw(name) => {
                uses.remove(&name);
                Ok(RequestStep::Done(None))
            }
            NetworkRequest::Remove(name) => {
                // Always withdraw this host's acceptance of a subnet outside the allocation range,
                // even if other hosts still use the network and the removal then fails.
                uses.release(&NetworkReference::User, |network| {
                    network.name == name && view.table.is_external(network.subnet)
                });
                self.remove(now, view, name)
            }
            NetworkRequest::Acquire(spec, holder, routes) => {
                let Some(definition) = uses
                    .pinned(&spec, &holder)
                    .or_else(|| self.find(view, &spec.name))
                else {
                    return self.create(now, view, responds, &spec, &routes);
                };

                let network = definition.network.clone();
                check_spec(&spec, &network)?;
                if !uses.has(&network) {
                    check_routes(view, network.subnet, &routes)?;
                    check_accepted(view, &spec, &network)?;
                }

                view.check_limits(view.own, &network, std::iter::empty())?;
                uses.acquire(now, definition, &holder)?;
                Ok(RequestStep::Done(Some(network)))
            }
        }
    }

    /// Returns the network with this name, from the table or from an arbiter.
    fn find(&self, view: &RegistryView<'_>, name: &NetworkName) -> Option<NetworkDefinition> {
        view.pool?;
        if let Some(entry) = view.table.named(name.as_str()) {
            return Some(entry.into());
        }

        self.search.granted.clone().filter(|granted| {
            let subnet = granted.network.subnet;
            // Don't trust the arbiter blindly: with host keys, reject a granted subnet that
            // overlaps another network.
            view.arbiter(subnet).is_some()
                && (view.limits.is_none() || view.overlapping(subnet).is_none())
        })
    }

    fn create(
        &mut self,
        now: Now,
        view: &RegistryView<'_>,
        responds: Responds<'_>,
        spec: &NetworkSpec,
        routes: &[Route],
    ) -> Result<RequestStep, NetworkError> {
        let pool = view.pool.ok_or(NetworkError::NoPool(view.range))?;
        if let Some(subnet) = spec.subnet {
            check_given(view, pool, subnet)?;
            check_routes(view, subnet, routes)?;
            // The subnet already has containers but no network. Only a Docker network may adopt it,
            // because only Docker knows that those containers belong to this network.
            if view.taken.has(subnet)
                && !matches!(
                    self.request,
                    NetworkRequest::Acquire(_, NetworkReference::Docker(_), _)
                )
            {
                return Err(NetworkError::Occupied(subnet));
            }
        }

        if view.table.all().len() >= MAX_NETWORKS {
            return Err(NetworkError::TooMany);
        }

        // When a cluster moves to host keys, its ring covers only the allocation range until an
        // admin has signed for all other addresses. That can take some seconds, and until then a
        // subnet out there has no arbiter.
        let wanted = spec.subnet.unwrap_or(pool.0);
        let has_ring = view
            .ring
            .is_some_and(|ring| ring.range.contains(wanted.addr));
        if !has_ring && now >= self.since + RING_TIMEOUT {
            return Err(NetworkError::NoRing);
        }
        if now >= self.since + CREATE_TIMEOUT {
            return Err(NetworkError::Exhausted(pool.0));
        }
        let awaits_records = !view.is_settled && now < self.since + ARBITER_TIMEOUT;
        if !has_ring || awaits_records || now < self.send_at {
            return Ok(RequestStep::Wait);
        }

        let subnet = self.choose_subnet(view, pool, responds, spec, routes)?;

        view.arbiter(subnet).ok_or(NetworkError::NoRing)?;
        let arbiter = view
            .arbiters(subnet)
            .into_iter()
            .find(|host| responds(*host))
            .ok_or_else(|| unconfirmed(view, subnet, responds))?;

        let network = Network {
            name: spec.name.clone(),
            subnet,
            internal: spec.internal.unwrap_or_default(),
            gateway: spec.gateway.for_new(subnet),
        };
        if network.gateway.is_some() && network.gateway_address().is_none() {
            return Err(NetworkError::InvalidGateway(subnet));
        }

        view.check_limits(view.own, &network, std::iter::empty())?;

        Ok(self.propose(now, arbiter, network))
    }

    /// Returns the subnet to propose next: the one that the user has given, or else the best free
    /// slot of the pool.
    fn choose_subnet(
        &self,
        view: &RegistryView<'_>,
        pool: SubnetPool,
        responds: Responds<'_>,
        spec: &NetworkSpec,
        routes: &[Route],
    ) -> Result<Cidr, NetworkError> {
        match spec.subnet {
            Some(subnet) if self.search.refused.contains(&subnet) => {
                Err(NetworkError::Occupied(subnet))
            }
            Some(subnet) if view.table.is_custom(subnet) || view.owners(subnet).all(responds) => {
                Ok(subnet)
            }
            Some(subnet) => Err(unconfirmed(view, subnet, responds)),
            None => self.search.choose(view, pool, responds, &spec.name, routes),
        }
    }

    /// Records a proposal, and returns the step that sends it. Repeating a proposal to the same
    /// arbiter does not restart its timeout.
    fn propose(&mut self, now: Now, arbiter: PeerName, network: Network) -> RequestStep {
        let earlier = self
            .search
            .proposal
            .take()
            .filter(|earlier| earlier.arbiter == arbiter);
        self.search.proposal = Some(SubnetProposal {
            network: network.clone(),
            arbiter,
            since: earlier.map_or(now, |earlier| earlier.since),
        });

        RequestStep::Send(vec![(arbiter, NetworkMessage::Propose(network))])
    }

    fn remove(
        &self,
        now: Now,
        view: &RegistryView<'_>,
        name: NetworkName,
    ) -> Result<RequestStep, NetworkError> {
        let entries = view
            .table
            .all()
            .iter()
            .filter(|entry| entry.network.name == name);
        let hosts: Vec<_> = entries.flat_map(|entry| &entry.users).collect();
        let users: Vec<_> = hosts.iter().copied().filter_map(describe_use).collect();
        let is_overdue = now >= self.since + REMOVE_TIMEOUT;

        if hosts.is_empty() {
            Ok(RequestStep::Done(None))
        } else if users.is_empty()
            && !hosts
                .iter()
                .all(|host| view.may_remove(view.own, host.peer))
        {
            Err(NetworkError::NotAdmin(name))
        } else if is_overdue && users.is_empty() {
            let hosts = hosts.iter().map(|host| host.nickname.clone()).collect();
            Err(NetworkError::NotRemoved { name, hosts })
        } else if is_overdue {
            Err(NetworkError::InUse { name, users })
        } else if now < self.send_at || !users.is_empty() {
            Ok(RequestStep::Wait)
        } else {
            let messages = hosts
                .iter()
                .map(|host| (host.peer, NetworkMessage::Remove(name.clone())));
            Ok(RequestStep::Send(messages.collect()))
        }
    }
}

impl SubnetSearch {
    /// Ends a proposal that has timed out, and returns its arbiter.
    fn take_overdue(
        &mut self,
        now: Now,
        verdict_timeout: impl Fn(PeerName) -> Duration,
    ) -> Option<PeerName> {
        let proposal = self
            .proposal
            .take_if(|open| now >= open.since + verdict_timeout(open.arbiter))?;
        self.prefers_own = true;
        Some(proposal.arbiter)
    }

    /// Returns the first free slot for a name whose arbiter responds.
    fn choose(
        &self,
        view: &RegistryView<'_>,
        pool: SubnetPool,
        responds: Responds<'_>,
        name: &NetworkName,
        routes: &[Route],
    ) -> Result<Cidr, NetworkError> {
        let mut slots = pool.slots_for(name);
        slots.retain(|slot| !view.taken.overlaps(*slot) && !self.refused.contains(slot));

        let arbiters: BTreeSet<PeerName> = slots
            .iter()
            .filter_map(|slot| view.arbiter(*slot))
            .collect();
        if !arbiters.is_empty() && !arbiters.iter().copied().any(responds) {
            return Err(NetworkError::ReserveUsedUp(view.describe_hosts(arbiters)));
        }

        slots.retain(|slot| view.arbiter(*slot).is_some_and(responds));
        slots
            .into_iter()
            .min_by_key(|slot| self.rank(view, *slot, responds, routes))
            .ok_or(NetworkError::Exhausted(pool.0))
    }

    /// Returns the sort key of a free slot. The lowest is the best choice.
    fn rank(
        &self,
        view: &RegistryView<'_>,
        slot: Cidr,
        responds: Responds<'_>,
        routes: &[Route],
    ) -> SlotRank {
        // Avoid a slot in which an unreachable host owns addresses. That host may still be using it
        // for the network that had the slot before.
        let is_doubtful = !view.owners(slot).all(responds);
        let is_slow = self.prefers_own && view.arbiter(slot) != Some(view.own);
        let is_routed = check_routes(view, slot, routes).is_err();
        let distrust = view
            .limits
            .as_ref()
            .map(|limits| view.owners(slot).map(|owner| limits.distrust(owner)).max());

        SlotRank {
            is_routed,
            is_doubtful,
            is_slow,
            distrust,
        }
    }
}

/// Drawbacks of a free slot, from the most to the least serious. The slot with the lowest rank is
/// chosen.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct SlotRank {
    /// The slot overlaps a route of this host.
    is_routed: bool,
    /// A host that owns addresses in the slot does not respond.
    is_doubtful: bool,
    /// An arbiter has already timed out, and this slot would need another remote arbiter.
    is_slow: bool,
    /// How little the least trusted owner of the slot's addresses is trusted; `None` without host
    /// keys.
    distrust: Option<Option<u8>>,
}

fn unconfirmed(view: &RegistryView<'_>, subnet: Cidr, responds: Responds<'_>) -> NetworkError {
    let silent = view.owners(subnet).filter(|host| !responds(*host));

    NetworkError::Unconfirmed {
        subnet,
        hosts: view.describe_hosts(silent.collect()),
    }
}

/// Checks the subnet that the user has given for a new network.
fn check_given(
    view: &RegistryView<'_>,
    SubnetPool(pool): SubnetPool,
    subnet: Cidr,
) -> Result<(), NetworkError> {
    if !is_subnet(subnet) {
        return Err(NetworkError::InvalidSubnet(subnet));
    }
    if !view.table.admits(subnet) {
        let range = view.range;
        return Err(if range.overlaps(subnet) {
            NetworkError::OverlapsDefault {
                subnet,
                range,
                pool,
            }
        } else if view.limits.is_none() {
            NetworkError::OutsidePool { subnet, pool }
        } else {
            NetworkError::Reserved(subnet)
        });
    }

    if let Some(network) = view.overlapping(subnet) {
        let network = network.clone();
        return Err(NetworkError::Overlap { subnet, network });
    }
    if !view.is_available(subnet) {
        return Err(NetworkError::Occupied(subnet));
    }
    Ok(())
}

/// Checks that a subnet outside the allocation range does not shadow one of this host's routes. The
/// allocation range itself was checked at launch.
fn check_routes(
    view: &RegistryView<'_>,
    subnet: Cidr,
    routes: &[Route],
) -> Result<(), NetworkError> {
    // Ignore broad routes, such as a VPN's default route or its route for a whole private block.
    // They don't show that anything uses the subnet.
    let specific = routes.iter().filter(|route| {
        route.destination.prefix_len >= MIN_SPECIFIC_PREFIX || subnet.includes(route.destination)
    });
    // Also ignore the /32 route that weave adds to keep Docker out of the subnet. It may briefly
    // outlast the previous network.
    let reservation = Cidr {
        prefix_len: 32,
        ..subnet
    };
    let mut foreign = specific.filter(|route| route.destination != reservation);

    match foreign.find(|route| route.destination.overlaps(subnet)) {
        Some(route) if view.table.is_external(subnet) => {
            let route = route.clone();
            Err(NetworkError::Routed { subnet, route })
        }
        _ => Ok(()),
    }
}

/// Checks that the user or an admin has accepted a subnet outside the pool. Otherwise a member
/// could create a network with this name first, and choose a subnet that captures traffic to a
/// server that the containers use.
fn check_accepted(
    view: &RegistryView<'_>,
    spec: &NetworkSpec,
    network: &Network,
) -> Result<(), NetworkError> {
    let entries = view
        .table
        .all()
        .iter()
        .filter(|entry| entry.network == *network);
    let has_admin = entries.flat_map(|entry| &entry.users).any(|user| {
        view.limits
            .as_ref()
            .is_some_and(|limits| limits.is_admin(user.peer))
    });
    if has_admin || !view.table.is_custom(network.subnet) {
        return Ok(());
    }

    // Containers expect their host at the subnet's first address. Accept a different gateway only
    // if the operator has asked for it.
    let is_gateway_accepted = network.gateway.is_none()
        || network.gateway == spec.gateway.for_new(network.subnet)
        || spec.gateway == GatewayChoice::NoneIfNew;
    if spec.subnet.is_none() || !is_gateway_accepted {
        return Err(NetworkError::NotAccepted(network.clone()));
    }

    Ok(())
}

/// Describes what on `host` prevents `weave network rm` from removing the network; `None` if
/// nothing does.
fn describe_use(host: &NetworkUser) -> Option<String> {
    let what = match host.holders.last()? {
        NetworkReference::User => return None,
        NetworkReference::Docker(_) => "a Docker network",
        NetworkReference::Addresses => "containers or an exposed address",
    };
    Some(format!("{} has {what}", host.nickname))
}
