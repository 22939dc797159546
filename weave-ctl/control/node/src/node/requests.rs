//! Requests: which part executes each, and what its answer waits for.
//!
//! `Node::execute` dispatches each request and returns when it may be answered: at once, after the
//! changes that it depends on are saved, or whenever the part that has taken it over answers.

use std::net::{IpAddr, Ipv4Addr};

use weave_api_types::v1::cluster::PasswordProgress;
use weave_ipam::allocator::Allocator;
use weave_ipam::operations::{AddressPreference, EXPOSE, IpamError, MAX_PENDING};
use weave_ipam::takeover_channel::TakeoverMessage;
use weave_ipam::{IfReachable, OwnerKind};
use weave_mesh::channel::ChannelContext;
use weave_mesh::crypto::Password;
use weave_names::entry::NameScope;
use weave_names::names::NameFilter;
use weave_networks::{check_allocation, check_claim};
use weave_types::address::{Address, Cidr};
use weave_types::connection::ConnectionError;
use weave_types::owner::OwnerId;

use super::{Node, NodeStage};
use crate::addresses::{AnswerTiming, HostAllocator};
use crate::names::NewName;
use crate::passwords::REVOKED;
use crate::report::ReportSources;
use crate::saving::{AfterSaveAction, TargetChange};
use crate::{
    NodeOutput, NodeRequest, Reply, ReportDetail, RequestError, RequestId, Save, Time, TrustRequest,
};

/// Time at which a request is answered.
enum ReplyTiming {
    Now(Reply),
    /// After the allocator's changes so far are saved.
    AddressesSaved(Result<Reply, RequestError>),
    /// After all other changes so far are saved.
    Updated,
    /// The part that has taken over the request answers it later.
    Later,
}

/// Parameters of [`NodeRequest::Allocate`].
struct AllocationRequest {
    owner: OwnerId,
    subnet: Option<Cidr>,
    preference: AddressPreference,
    is_container: bool,
    /// Whether the address may be returned before it is saved.
    early: bool,
}

impl Node {
    pub(super) fn on_request(&mut self, time: Time, id: RequestId, request: NodeRequest) {
        self.check_lease(time);
        let when = match &mut self.stage {
            NodeStage::Starting { delayed, .. }
                if request.waits_for_start() && delayed.len() < MAX_PENDING =>
            {
                return delayed.push((id, request));
            }
            NodeStage::Starting { .. } | NodeStage::Renamed if request.waits_for_start() => {
                Err(RequestError::Stopping)
            }
            _ => self.execute(time, id, request),
        };

        match when {
            Ok(ReplyTiming::Now(reply)) => self.out.push(NodeOutput::Answer(id, Ok(reply))),
            Ok(ReplyTiming::AddressesSaved(result)) => self.deferred.answers.push((id, result)),
            Ok(ReplyTiming::Updated) => self.saving.answer_when_updated(id),
            Ok(ReplyTiming::Later) => {}
            Err(error) => self.out.push(NodeOutput::Answer(id, Err(error))),
        }
    }

    pub(super) fn cancel(&mut self, id: RequestId) {
        if let NodeStage::Starting { delayed, .. } = &mut self.stage {
            delayed.retain(|(other, _)| *other != id);
        }
        if let Some(addresses) = &mut self.gossip.parts.addresses {
            addresses.cancel(id);
        }
        if let Some(networks) = &mut self.gossip.parts.networks {
            networks.cancel(id);
        }
        self.gossip.parts.policy.cancel(id);
    }

    fn execute(
        &mut self,
        time: Time,
        id: RequestId,
        request: NodeRequest,
    ) -> Result<ReplyTiming, RequestError> {
        self.check_hold(&request)?;

        match request {
            NodeRequest::Allocate {
                owner,
                subnet,
                preference,
                is_container,
                early,
            } => {
                let request = AllocationRequest {
                    owner,
                    subnet,
                    preference,
                    is_container,
                    early,
                };
                self.allocate(time, id, request)
            }
            NodeRequest::Confirm { owner, cidr } => self.use_allocator(time, |allocator, _| {
                let is_owned = allocator.has_address(&owner, cidr.addr);
                is_owned.then_some(()).ok_or(IpamError::NotSaved)
            }),
            NodeRequest::Claim {
                owner,
                cidr,
                options,
            } => {
                check_claim(&self.networks(), cidr).map_err(RequestError::bad)?;
                self.ask_allocator(time, id, AnswerTiming::AfterSave, |allocator, out| {
                    allocator.claim(out, id, &owner, cidr, options)
                })
            }
            NodeRequest::Lookup { owner, subnet } => self.use_allocator(time, |allocator, _| {
                let lost = allocator.lookup_lost(&owner, subnet);
                Ok([allocator.lookup(&owner, subnet), lost].concat())
            }),
            NodeRequest::AddressesOf(owner) => {
                Ok(ReplyTiming::Now(self.addresses_of(&owner).into()))
            }
            NodeRequest::ReleaseOwned { owner, addr } => self.release_if_owned(time, &owner, addr),
            NodeRequest::Owners => self.use_allocator(time, |allocator, _| Ok(allocator.owned())),
            NodeRequest::Recoveries => {
                let recoveries = self.allocator().map(Allocator::recoveries);
                Ok(ReplyTiming::Now(recoveries.unwrap_or_default().into()))
            }
            NodeRequest::Release { owner, addr } => self.release_addresses(time, &owner, addr),
            NodeRequest::TakeFree(cidr) => {
                self.use_allocator(time, |allocator, _| allocator.take_free(cidr))
            }
            NodeRequest::MarkYielding(addr) => {
                self.with_addresses(time, |addresses, _| {
                    addresses.allocator_mut().mark_yielding(addr)
                })?;
                Ok(ReplyTiming::Now(().into()))
            }
            NodeRequest::Spare(addr, span) => {
                self.with_addresses(time, |addresses, _| {
                    addresses.allocator_mut().spare(time.now, addr, span)
                })?;
                Ok(ReplyTiming::Now(().into()))
            }
            NodeRequest::Prime => {
                self.ask_allocator(time, id, AnswerTiming::AfterSave, |allocator, out| {
                    allocator.prime(out, id)
                })
            }
            NodeRequest::Adopt(peer) => {
                self.ask_allocator(time, id, AnswerTiming::AfterSave, |allocator, out| {
                    allocator.adopt(out, id, peer.as_deref())
                })
            }
            NodeRequest::Network(request) => self
                .ask_networks(time, id, request)
                .map(|()| ReplyTiming::Later),
            NodeRequest::ConfirmRestore { force } => self
                .confirm_restore(time, force)
                .map(|()| ReplyTiming::Updated),
            NodeRequest::Depart => self.depart(time),
            NodeRequest::Leave => {
                self.leave(id);
                Ok(ReplyTiming::Later)
            }
            NodeRequest::RemovePeer { peer, force } => self.remove_peer(time, id, &peer, force),
            NodeRequest::Connect(targets) => {
                Ok(self.queue_targets(id, TargetChange::Connect(targets)))
            }
            NodeRequest::Forget(peers) => Ok(self.queue_targets(id, TargetChange::Forget(peers))),
            NodeRequest::SetNodes(list) => {
                let own = self.set_nodes(time, &list);
                let own =
                    own.ok_or_else(|| RequestError::bad("this host is not a Kubernetes node"))?;
                Ok(ReplyTiming::Now(own.into()))
            }
            NodeRequest::Trust(request) => self.execute_trust_request(time, id, request),
            NodeRequest::Confirmations(change) => {
                let unconfirmed = self
                    .gossip
                    .trust(time, |trust, out| trust.ask_for_confirmations(out, change));
                Ok(ReplyTiming::Now(unconfirmed.into()))
            }
            NodeRequest::ChangePassword(_) | NodeRequest::FinishPassword { .. }
                if self.gossip.parts.trust.locked().is_some() =>
            {
                Err(RequestError::bad(
                    "this cluster uses host keys, and no password: 'weave revoke' excludes a host",
                ))
            }
            NodeRequest::ChangePassword(new) => self.change_password(time, id, new),
            NodeRequest::FinishPassword { force } => self.finish_password_change(time, id, force),
            NodeRequest::AddName {
                owner,
                scope,
                addr,
                name,
                unless_removed,
            } => self.add_name(time, &owner, scope, addr, &name, unless_removed),
            NodeRequest::RemoveNames(filter) => {
                // The names of an interface go with it, as its address may pass to another one.
                if filter.container.is_none() || filter.name.is_some() {
                    self.saving.check()?;
                }
                self.gossip
                    .names(time, |names, out| names.remove(out, &filter));
                Ok(ReplyTiming::Updated)
            }
            NodeRequest::Names => Ok(ReplyTiming::Now(self.list_names())),
            NodeRequest::Policy(request) => {
                let (policy, context) = self.gossip.policy(time);
                let reply = policy.request(&context, id, request)?;
                Ok(reply.map_or(ReplyTiming::Later, ReplyTiming::Now))
            }
            NodeRequest::Save { key, value } => {
                self.saving.update([(key, value)]);
                Ok(ReplyTiming::Updated)
            }
            NodeRequest::Flush => {
                self.saving
                    .update(self.gossip.parts.policy.take_unsaved(time));
                Ok(ReplyTiming::Updated)
            }
            NodeRequest::RetryDisk => {
                self.saving.retry(Some(id));
                Ok(ReplyTiming::Later)
            }
            NodeRequest::Started => Ok(ReplyTiming::Now(().into())),
            NodeRequest::Report(detail) => Ok(ReplyTiming::Now(self.build_report(time, detail))),
        }
    }

    /// Asks the allocator for an address, excluding the gateway of the subnet's network.
    fn allocate(
        &mut self,
        time: Time,
        id: RequestId,
        request: AllocationRequest,
    ) -> Result<ReplyTiming, RequestError> {
        let AllocationRequest {
            owner,
            subnet,
            mut preference,
            is_container,
            early,
        } = request;

        if let Some((subnet, addresses)) = subnet.zip(self.config.addresses.as_ref()) {
            check_allocation(&self.networks(), addresses.range, subnet)
                .map_err(RequestError::bad)?;
            let gateway = self
                .networks()
                .at(subnet.ip())
                .and_then(|entry| entry.network.gateway);
            preference.excluded.extend(gateway);
        }
        if owner == EXPOSE {
            preference.last = self.gossip.parts.policy.unfit_for_bridge();
        }

        let timing = if early {
            AnswerTiming::BeforeSave
        } else {
            AnswerTiming::AfterSave
        };
        let kind = if is_container {
            OwnerKind::Container
        } else {
            OwnerKind::Other
        };
        self.ask_allocator(time, id, timing, |allocator, out| {
            let subnet = subnet.unwrap_or(allocator.default_subnet());
            allocator.allocate_preferring(out, id, &owner, subnet, preference, kind);
        })
    }

    /// Releases `addr`, or all addresses of `owner`. Succeeds without a change if `owner` has no
    /// such address.
    fn release_if_owned(
        &mut self,
        time: Time,
        owner: &str,
        addr: Option<Address>,
    ) -> Result<ReplyTiming, RequestError> {
        let owned = self.addresses_of(owner).into_iter().map(|cidr| cidr.addr);
        for addr in owned.filter(|owned| addr.is_none_or(|only| only == *owned)) {
            let when = self.release_addresses(time, owner, Some(addr))?;
            if matches!(when, ReplyTiming::AddressesSaved(Err(_))) {
                return Ok(when);
            }
        }

        Ok(ReplyTiming::AddressesSaved(Ok(().into())))
    }

    /// Executes a request about host keys or the roster. The answer is sent once the credentials
    /// are saved.
    fn execute_trust_request(
        &mut self,
        time: Time,
        id: RequestId,
        request: TrustRequest,
    ) -> Result<ReplyTiming, RequestError> {
        if matches!(request, TrustRequest::Lock { force: false }) {
            self.check_grants_for_lock().map_err(RequestError::bad)?;
        }

        let (trust, around) = self.gossip.trust_with_surroundings(time);
        let reply = trust.execute(&around, request).map_err(RequestError::bad)?;
        self.answer_when_saved(id, reply);
        Ok(ReplyTiming::Later)
    }

    /// Stops accepting the previous password, and closes the connections of neighbours that still
    /// use it.
    fn finish_password_change(
        &mut self,
        time: Time,
        id: RequestId,
        force: bool,
    ) -> Result<ReplyTiming, RequestError> {
        let (finished, revoked) = self.keyring.finish(force)?;
        if finished.changed {
            self.paths.stop_awaiting(time.now, !revoked.is_empty());
        }
        for conn in revoked {
            self.close(time, conn, ConnectionError::other(REVOKED));
        }

        Ok(self.save_passwords(id, finished.into()))
    }

    /// Registers a DNS name for `addr`. Without a `scope`, the name goes into the project of the
    /// container at that address.
    fn add_name(
        &mut self,
        time: Time,
        owner: &str,
        scope: Option<NameScope>,
        addr: IpAddr,
        name: &str,
        unless_removed: bool,
    ) -> Result<ReplyTiming, RequestError> {
        // Only the names of attached containers come with a scope. They are registered again from
        // the containers' records, so they don't depend on the disk.
        if scope.is_none() {
            self.saving.check()?;
        }

        let scope = scope.or_else(|| {
            if owner.starts_with("weave:") {
                return None;
            }
            let workload = self.gossip.parts.policy.ports().workload_at(addr);
            workload.map(|workload| NameScope::of(&workload.namespace))
        });
        let scope = scope.unwrap_or_default();

        let parts = &self.gossip.parts;
        let network = self.networks().at(addr).map(|entry| entry.network.clone());
        let container = parts.policy.ports().workload_at(addr).cloned();
        let added = self.gossip.names(time, |names, out| {
            let tags = names.tags(name, network, container.as_ref());
            let new = NewName {
                owner,
                scope: &scope,
                tags,
                addr,
                name,
            };
            names.add(out, new, unless_removed)
        });
        added.transpose().map(|_| ReplyTiming::Updated)
    }

    /// Returns the DNS entries of the whole cluster; none if WeaveDNS is disabled.
    fn list_names(&self) -> Reply {
        let tables = self.gossip.parts.names.iter();
        let all = tables
            .flat_map(|table| table.names().names())
            .map(|(id, state)| (id.clone(), state));
        Reply::Names(all.collect())
    }

    /// Collects the status of all parts, for `weave report`.
    fn build_report(&mut self, time: Time, detail: ReportDetail) -> Reply {
        let sources = ReportSources {
            lease_left: self.lease_left(time),
            restore: self.restore_progress(),
            time,
            config: &self.config,
            identity: &self.identity,
            paths: &self.paths,
            keyring: &self.keyring,
            authority: self.authority(),
            unsaved: self.saving.failure(),
        };

        let report = sources.report(&mut self.gossip, detail);
        Reply::Report(Box::new(report))
    }

    fn addresses_of(&self, owner: &str) -> Vec<Cidr> {
        let addresses = self.gossip.parts.addresses.as_ref();
        addresses.map_or_else(Vec::new, |addresses| addresses.of(owner))
    }

    fn with_addresses<T>(
        &mut self,
        time: Time,
        act: impl FnOnce(&mut HostAllocator, &mut dyn ChannelContext) -> T,
    ) -> Result<T, RequestError> {
        self.gossip
            .addresses(time, act)
            .ok_or_else(|| RequestError::bad("IP address allocation is disabled"))
    }

    /// Starts a request that the allocator answers.
    fn ask_allocator(
        &mut self,
        time: Time,
        id: RequestId,
        timing: AnswerTiming,
        ask: impl FnOnce(&mut Allocator, &mut dyn ChannelContext),
    ) -> Result<ReplyTiming, RequestError> {
        self.with_addresses(time, |addresses, out| ask(addresses.ask(id, timing), out))?;
        Ok(ReplyTiming::Later)
    }

    /// Executes a request whose result is known immediately. The answer still waits for the next
    /// save, because the result may depend on unsaved changes.
    fn use_allocator<T: Into<Reply>>(
        &mut self,
        time: Time,
        act: impl FnOnce(&mut Allocator, &mut dyn ChannelContext) -> Result<T, IpamError>,
    ) -> Result<ReplyTiming, RequestError> {
        let result =
            self.with_addresses(time, |addresses, out| act(addresses.allocator_mut(), out))?;
        Ok(ReplyTiming::AddressesSaved(
            result.map(Into::into).map_err(Into::into),
        ))
    }

    /// Releases addresses, and removes their DNS names so that these don't resolve to the next
    /// container to get the address.
    fn release_addresses(
        &mut self,
        time: Time,
        owner: &str,
        addr: Option<Address>,
    ) -> Result<ReplyTiming, RequestError> {
        let mut released = Vec::new();
        let when = self.use_allocator(time, |allocator, _| {
            let owned = allocator.addresses_of(owner).to_vec();
            match addr {
                Some(addr) => allocator.free(owner, addr)?,
                None => allocator.free_all(owner)?,
            }
            released = addr.map_or_else(
                || owned.iter().map(|cidr| cidr.addr).collect(),
                |addr| vec![addr],
            );
            Ok(())
        });

        for addr in released {
            let filter = NameFilter {
                container: Some(owner.into()),
                addr: Some(Ipv4Addr::from(addr).into()),
                name: None,
            };
            self.gossip
                .names(time, |names, out| names.remove(out, &filter));
        }
        when
    }

    fn depart(&mut self, time: Time) -> Result<ReplyTiming, RequestError> {
        // Tell each peer by unicast. A broadcast is delayed while the routes change, and the daemon
        // may have stopped by then.
        let peer = self.identity.name;
        let peers = self.mesh().membership(time.now).peers;
        for other in peers.into_iter().filter(|other| *other != peer) {
            self.gossip
                .send_takeover(time, Some(other), &TakeoverMessage::Left { peer });
        }

        if self.allocator().is_none() {
            return Ok(ReplyTiming::Now(().into()));
        }
        self.use_allocator(time, |allocator, out| {
            if allocator.is_read_only() {
                Err(IpamError::NotSaved)
            } else {
                allocator.depart(out);
                Ok(())
            }
        })
    }

    fn remove_peer(
        &mut self,
        time: Time,
        id: RequestId,
        peer: &str,
        force: bool,
    ) -> Result<ReplyTiming, RequestError> {
        if self
            .allocator()
            .is_some_and(|allocator| !allocator.may_take_over())
        {
            return Err(IpamError::NotAdmin.into());
        }

        let is_known = self
            .mesh()
            .peers()
            .any(|known| known.nickname == peer || known.name.to_string() == peer);
        if !is_known {
            // Stop dialling the peer, even if it has no address space to take over.
            self.gossip.mesh.mark_left(peer);
        }

        if self.allocator().is_none() {
            return Ok(ReplyTiming::Now(Reply::Removed(None)));
        }
        self.ask_allocator(time, id, AnswerTiming::AfterSave, |allocator, out| {
            let if_reachable = if force {
                IfReachable::Force
            } else {
                IfReachable::Refuse
            };
            allocator.remove_peer(out, id, peer, if_reachable)
        })
    }

    fn queue_targets(&mut self, id: RequestId, change: TargetChange) -> ReplyTiming {
        self.saving.retarget(id, change);
        ReplyTiming::Later
    }

    fn change_password(
        &mut self,
        time: Time,
        id: RequestId,
        new: Password,
    ) -> Result<ReplyTiming, RequestError> {
        for conn in self.keyring.change(new)? {
            self.prove_password(time, conn);
        }
        let change = self.keyring.progress();
        Ok(self.save_passwords(id, PasswordProgress { change }.into()))
    }

    /// Puts the passwords in force for new connections and sessions, and answers once they are
    /// saved.
    fn save_passwords(&mut self, id: RequestId, reply: Reply) -> ReplyTiming {
        let Some(passwords) = self.keyring.passwords().cloned() else {
            return ReplyTiming::Now(reply);
        };

        self.publish_handshake_config();
        self.update_path_credentials();
        self.saving
            .start(Save::Passwords(passwords), AfterSaveAction::Tell(id, reply));
        ReplyTiming::Later
    }
}
