//! Network policy on this host (control.md 6). `Policy` collects changes from all sources, such as
//! policy documents, containers and Kubernetes objects, and counts each as a new *revision*. It
//! asks the daemon to enforce the latest revision, and then answers the requests that wait for it.
//! A *receipt* tells another host that its records are enforced.
//!
//! # States
//! Policy is *waiting for its sources* at first, and the kernel keeps the rules that it has. After
//! that it is *idle*, or *enforcing* a revision until the result of that attempt arrives.
//!
//! # Invariants
//! - At most one attempt is in progress; later changes go into the next one.
//! - Other hosts get receipts only after the attempt that covers their records, together with its
//!   outcome.

mod enforcement;
mod events;
mod history;
mod labels;
mod members;
mod ports;
mod recent;
mod reuse;
mod secondary;
mod status;
mod waiting;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use serde_json::Value;
use weave_ipam::allocator::Allocator;
use weave_membership::roster::Credentials;
use weave_membership::roster::Roster;
use weave_mesh::channel::ChannelContext;
use weave_mesh::core::Mesh;
use weave_names::names::Names;
use weave_policy::gossip::{PolicyChannel, PolicyReceipts};
use weave_policy::kubernetes::ClusterObjects;
use weave_policy::records::{Endpoint, PolicyRecords};
use weave_policy::world::{EgressExemption, LocalPort, World};
use weave_types::Now;
use weave_types::allowed::AllowedAddresses;
use weave_types::ipv6_range::Ipv6Range;
use weave_types::name::PeerName;
use weave_types::network::Networks;
use weave_types::next_multiple;

pub use events::{
    EnforcementResult, Labelling, PolicyDirectory, PolicyInput, PolicyOutput, PolicyRequest,
    PolicySnapshot, PolicyView, PortChange, UnknownLabels,
};
use history::OwnerHistory;
use members::PolicyMembers;
use ports::LabelledPorts;
pub use ports::{FreeSources, PortInfo, SenderAddresses};
use reuse::Quarantined;
pub use secondary::{ContainerInterfaces, OtherInterfaces};
use waiting::{EnforcementWaiter, WaitSubject};

use crate::trust::report_name;
use crate::{
    InvalidValue, NodeOutput, Reply, RequestError, RequestId, SavedNodeState, Time, Updates,
};

// Prefixes of keys in the store.
const RECORD_PREFIX: &str = "policy:record:";
const PORT_PREFIX: &str = "policy:port:";
/// Prefix of the keys under which the objects of Kubernetes are saved.
pub const OBJECT_PREFIX: &str = "policy:object:";
/// Key that exists while [`Policy::documents_lost`] is set.
const LOST_KEY: &str = "policy:lost";

/// Reason why the rules in the kernel are left alone.
const DOCUMENTS_LOST: &str = "the saved policies are lost, so the kernel keeps its earlier rules; connect this host to \
                              one that has the policies, or give all of them to one 'weave policy apply'";

const ONLY_KUBECTL: &str =
    "in Kubernetes only the API server's policies count: use 'kubectl apply'";

/// Interval of the periodic tasks: `TICK` while work is pending, and `IDLE_TICK` otherwise.
const TICK: Duration = Duration::from_secs(1);
const IDLE_TICK: Duration = Duration::from_secs(5);
/// Interval at which old records are removed, and this host's are renewed if necessary.
const SWEEP: Duration = Duration::from_secs(3600);
/// Maximum wait at the start for a neighbour's documents. Weave Net peers send none.
const DOCUMENTS_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum additional time that the first rules wait for the labels of running containers. Without
/// their labels, the rules would block those containers.
const LABELS_TIMEOUT: Duration = Duration::from_secs(3);
/// Delay after a failure to enforce the policy.
const RETRY: Duration = Duration::from_secs(10);

/// Receipts to send to other hosts now that an attempt to enforce their records has ended.
struct DueReceipts {
    receipts: PolicyReceipts,
    is_enforced: bool,
}

/// Origin of the rules that an earlier daemon has left in the kernel.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum InheritedRules {
    /// The rules come only from the labels of sandbox containers.
    Labels,
    Documents,
}

/// Settings of network policy.
#[derive(Debug, Clone, Copy, Default)]
pub struct Config {
    /// Whether policies and the labels of pods come from the API server of Kubernetes.
    pub is_kubernetes: bool,
    /// `None` if the kernel has no rules.
    pub inherited: Option<InheritedRules>,
    /// Range of the containers' IPv6 addresses; `None` for IPv4 only.
    pub ipv6: Option<Ipv6Range>,
}

/// State of the other parts that network policy reads.
pub(crate) struct PolicyContext<'a> {
    pub(crate) time: Time,
    pub(crate) mesh: &'a Mesh,
    pub(crate) allocator: Option<&'a Allocator>,
    pub(crate) names: Option<&'a Names>,
    pub(crate) roster: Option<&'a Roster>,
}

impl PolicyContext<'_> {
    /// Returns the peers that own address space.
    fn owners(&self) -> BTreeSet<PeerName> {
        let ring = self.allocator.map(Allocator::ring);
        ring.map(|ring| ring.owners()).unwrap_or_default()
    }

    /// Returns the nickname of a host, or its peer name while it is absent.
    fn nickname(&self, host: PeerName) -> String {
        let peer = self.mesh.peer(host);
        peer.map_or_else(|| host.to_string(), |peer| peer.nickname.clone())
    }

    /// Returns the hosts of the cluster, whether they are connected or not.
    fn hosts(&self) -> BTreeSet<PeerName> {
        let mut hosts = self.roster.map(Roster::names).unwrap_or_default();
        if self.roster.and_then(Roster::lock_record).is_none() {
            hosts.extend(
                self.owners()
                    .into_iter()
                    .filter(|owner| !self.mesh.has_left(*owner)),
            );
            hosts.extend(self.mesh.peers().map(|peer| peer.name));
        }
        hosts
    }

    /// Returns the warning that a host has not confirmed a change.
    fn unconfirmed(&self, host: PeerName) -> String {
        let mut members = self
            .roster
            .into_iter()
            .flat_map(|roster| roster.hosts().values());
        let member = members.find(|member| member.name == host);
        let name = member.map_or_else(
            || report_name(self.mesh, host),
            |member| member.nickname.clone(),
        );

        if self.mesh.peer(host).is_none() {
            format!("host {name} is unreachable, and gets the change when it connects")
        } else if self.mesh.is_weave_net(host) {
            format!("host {name} runs Weave Net, which enforces no policy")
        } else {
            format!("host {name} has not confirmed the change: run 'weave doctor' there")
        }
    }

    fn can_confirm(&self, host: PeerName) -> bool {
        self.mesh.peer(host).is_some() && !self.mesh.is_weave_net(host)
    }
}

/// Attempt to enforce one revision of the policy.
#[derive(Default)]
struct EnforcementAttempt {
    revision: u64,
    at: Now,
    world: Arc<World>,
    quarantined: Quarantined,
    result: EnforcementResult,
}

/// State of network policy on one host.
pub(crate) struct Policy {
    own: PeerName,
    is_kubernetes: bool,
    channel: PolicyChannel,
    ports: LabelledPorts,
    cluster: ClusterObjects,
    members: PolicyMembers,
    host_addresses: BTreeSet<IpAddr>,
    exemptions: BTreeMap<IpAddr, EgressExemption>,
    others: OtherInterfaces,
    /// Current and recently removed container ports, by interface index.
    recent: BTreeMap<u32, LocalPort>,
    /// Additional source addresses of containers, with the revision for which they were found;
    /// `None` at the start.
    sources: Option<(u64, FreeSources)>,
    /// Policy directory; `None` until it has been read.
    directory: Option<PolicyDirectory>,
    /// Number of the latest change.
    revision: u64,
    /// Latest attempt that has ended.
    last: EnforcementAttempt,
    /// Attempt in progress, with the receipts that other hosts get after it.
    enforcing: Option<(EnforcementAttempt, PolicyReceipts)>,
    /// Receipts to send, each with whether the rules are enforced.
    receipts: Vec<DueReceipts>,
    /// Time at which the wait for a neighbour's documents ends; `None` while the node starts.
    known_from: Option<Now>,
    waiters: Vec<EnforcementWaiter>,
    history: OwnerHistory,
    /// Last snapshot that was checked for stopped containers to add to `history`.
    earlier: Arc<World>,
    /// Time until which a present host may still enforce a document that has been replaced.
    replaced_until: Now,
    /// Changes that are not queued for the disk yet. While no policy exists they wait for the next
    /// tick, so that saving them does not slow down the attaching of containers.
    unsaved: Updates,
    /// Whether the kernel has rules whose documents are missing from the store.
    documents_lost: bool,
    /// Whether this host has left the cluster. It then publishes no containers, not even when other
    /// hosts withdraw its records.
    has_left: bool,
    /// Ports whose containers this host could not publish, by interface index.
    unpublished: BTreeSet<u32>,
    /// Number of errors since the start, for the report.
    errors: u64,
    last_tick: Now,
    next_sweep: Now,
}

impl Policy {
    pub(crate) fn restore(
        time: Time,
        own: PeerName,
        uid: u64,
        config: Config,
        saved: &SavedNodeState,
    ) -> Result<Self, InvalidValue> {
        let lines = saved.prefixed::<String>(RECORD_PREFIX)?;
        let mut records =
            PolicyRecords::restore(own, time.unix_ms, lines.values().map(String::as_str));
        records.run = uid;
        let objects = saved.prefixed::<Value>(OBJECT_PREFIX)?;

        let mut unsaved = Updates::new();
        // Documents never count as lost in Kubernetes, because no rule is written there before the
        // API server has listed its objects.
        let documents_lost = config.inherited == Some(InheritedRules::Documents)
            && !config.is_kubernetes
            && (saved.values.contains_key(LOST_KEY)
                || (objects.is_empty() && !records.knows_documents()));
        unsaved.insert(
            LOST_KEY.to_owned(),
            documents_lost.then_some(Value::Bool(true)),
        );

        let result = EnforcementResult {
            is_enabled: config.inherited.is_some(),
            ..EnforcementResult::default()
        };
        let objects = if config.is_kubernetes {
            objects
        } else {
            BTreeMap::new()
        };
        let cluster = ClusterObjects::restore(objects.values());

        Ok(Self {
            history: OwnerHistory::restore(saved)?,
            earlier: reuse::saved_owners(&cluster, &records),
            replaced_until: Now::ZERO,
            own,
            is_kubernetes: config.is_kubernetes,
            channel: PolicyChannel::new(records),
            ports: LabelledPorts::restore(saved.prefixed(PORT_PREFIX)?, config.is_kubernetes),
            cluster,
            members: PolicyMembers::restore(saved, config.ipv6)?,
            host_addresses: BTreeSet::new(),
            exemptions: BTreeMap::new(),
            others: OtherInterfaces::default(),
            recent: BTreeMap::new(),
            sources: None,
            directory: None,
            revision: 1,
            last: EnforcementAttempt {
                result,
                ..EnforcementAttempt::default()
            },
            enforcing: None,
            receipts: Vec::new(),
            known_from: None,
            waiters: Vec::new(),
            unsaved,
            documents_lost,
            has_left: false,
            unpublished: BTreeSet::new(),
            errors: 0,
            last_tick: time.now,
            next_sweep: time.now + SWEEP,
        })
    }

    pub(crate) fn channel(&mut self) -> &mut PolicyChannel {
        &mut self.channel
    }

    pub(crate) fn ports(&self) -> &LabelledPorts {
        &self.ports
    }

    pub(crate) fn topology_changed(&mut self) {
        self.members.mark_stale();
    }

    pub(crate) fn set_host_addresses(&mut self, addresses: BTreeSet<IpAddr>) {
        self.host_addresses = addresses;
        self.revision += 1;
    }

    /// Applies a change of the roster. Returns whether this host may now be missing records that
    /// its neighbours have.
    pub(crate) fn set_credentials(&mut self, time: Time, credentials: Arc<Credentials>) -> bool {
        let is_incomplete = self.channel.records.set_credentials(credentials);
        if self.ports.is_scanned() {
            self.publish_containers(time);
        }
        self.revision += u64::from(self.channel.records.locked().is_some());
        is_incomplete
    }

    /// Returns the containers that other hosts have published, each with its host.
    pub(crate) fn remote_endpoints(&self) -> impl Iterator<Item = (PeerName, &Endpoint)> {
        self.channel.records.remote_endpoints()
    }

    /// Sets the addresses that each host may label in a cluster with host keys.
    pub(crate) fn set_allowed(&mut self, allowed: Arc<AllowedAddresses>) {
        self.members.allowed = Some(allowed);
        self.revision += 1;
    }

    /// Follows a change of the named networks.
    pub(crate) fn set_networks(&mut self, networks: &Networks) {
        let unjoined: Vec<_> = networks.unjoined().cloned().collect();
        let unjoined =
            (!unjoined.is_empty()).then(|| Networks::new(None, networks.ipv6(), unjoined));
        self.revision += u64::from(self.members.unjoined != unjoined);
        self.members.unjoined = unjoined;
    }

    /// Starts a new revision if a change of the address ring affects the rules. The ring determines
    /// which traffic a quarantine denies, and whose labels are trusted on networks that this host
    /// has not joined.
    pub(crate) fn ring_changed(&mut self) {
        self.revision +=
            u64::from(!self.channel.claims.is_empty() || self.members.unjoined.is_some());
    }

    /// Withdraws the labels of the containers of a host that has left for good.
    pub(crate) fn forget_host(&mut self, time: Time, host: PeerName) {
        if let Err(why) = self.channel.records.forget_host(time.unix_ms, host) {
            tracing::warn!(error = %why, "cannot withdraw the labels of a host's containers");
        }
    }

    pub(crate) fn has_unsent(&self) -> bool {
        self.channel.has_unsent() || !self.receipts.is_empty()
    }

    /// Sends changed records and receipts.
    pub(crate) fn send(&mut self, out: &mut dyn ChannelContext) {
        if self.channel.has_unsent() {
            self.channel.send_changes(out);
        }
        for DueReceipts {
            receipts,
            is_enforced,
        } in self.receipts.drain(..)
        {
            receipts.send(out, is_enforced);
        }
    }

    pub(crate) fn next_deadline(&self) -> Now {
        let is_waited_for = self.last.revision != self.revision
            || !self.waiters.is_empty()
            || !self.unsaved.is_empty()
            || self.members.is_stale();
        next_multiple(self.last_tick, if is_waited_for { TICK } else { IDLE_TICK })
    }

    pub(crate) fn handle(&mut self, context: &PolicyContext<'_>, input: PolicyInput) {
        match input {
            PolicyInput::Ports(change) => self.ports.change(change),
            PolicyInput::OtherInterfaces(others) => {
                self.others = others;
                self.remember_secondary_ports();
                self.revision += 1;
                if self.ports.is_scanned() {
                    self.publish_containers(context.time);
                }
            }
            PolicyInput::Exemptions(exemptions) => {
                self.revision += u64::from(self.exemptions != exemptions);
                self.exemptions = exemptions;
            }
            PolicyInput::Directory(mut directory) => {
                let known = self
                    .directory
                    .take()
                    .map(|known| known.problems)
                    .unwrap_or_default();
                directory
                    .problems
                    .extend(directory.publish(&mut self.channel.records, context.time));

                for problem in directory
                    .problems
                    .iter()
                    .filter(|problem| !known.contains(problem))
                {
                    self.errors += 1;
                    tracing::warn!(error = %problem, "policy file refused; its earlier documents stay in force");
                }

                self.directory = Some(directory);
            }
            PolicyInput::Cluster(update) => {
                for problem in self.cluster.update(update) {
                    self.errors += 1;
                    tracing::warn!(error = %problem, "problem with a Kubernetes object");
                }
                self.channel.has_other_documents |= self.has_policies();
                self.find_pods(context);
            }
            PolicyInput::Enforced(result) => {
                if let Some((attempt, receipts)) = self.enforcing.take() {
                    self.finish(EnforcementAttempt { result, ..attempt }, receipts);
                }
            }
            PolicyInput::KernelChanged => self.revision += 1,
        }
    }

    /// Executes a request. Returns `None` if [`Self::flush`] answers it later.
    pub(crate) fn request(
        &mut self,
        context: &PolicyContext<'_>,
        id: RequestId,
        request: PolicyRequest,
    ) -> Result<Option<Reply>, RequestError> {
        let records = &mut self.channel.records;
        let unix_ms = context.time.unix_ms;
        let mut subject = WaitSubject::Changes;

        match request {
            PolicyRequest::View => return Ok(Some(Box::new(self.view(context)).into())),
            PolicyRequest::HasSynced => return Ok(Some(self.cluster.has_synced().into())),
            PolicyRequest::Labels(ifindex) => {
                let endpoint = self
                    .ports
                    .get(ifindex)
                    .and_then(|port| port.endpoint.clone());
                return Ok(Some(endpoint.into()));
            }
            PolicyRequest::IsUsedRemotely(address) => {
                let mut others = self.members.remote_addresses(records);
                let is_used = others.any(|(_, other)| other == address);
                return Ok(Some(is_used.into()));
            }
            PolicyRequest::Apply(_) if self.is_kubernetes => {
                return Err(RequestError::bad(ONLY_KUBECTL));
            }
            PolicyRequest::Apply(documents) => {
                records
                    .apply(unix_ms, documents)
                    .map_err(RequestError::bad)?;
                self.documents_found();
                subject = WaitSubject::Documents;
            }
            PolicyRequest::Delete(ids) => {
                records.delete(unix_ms, ids).map_err(RequestError::bad)?;
                self.documents_found();
                subject = WaitSubject::Documents;
            }
            PolicyRequest::Leave => {
                self.has_left = true;
                self.publish_containers(context.time);
            }
            PolicyRequest::Enforced if self.documents_lost => {
                return Err(RequestError::bad(DOCUMENTS_LOST));
            }
            PolicyRequest::Enforced => {}
            PolicyRequest::EnforceAgain if !self.last.result.is_enabled || self.is_kubernetes => {
                return Ok(Some(Reply::Warnings(Vec::new())));
            }
            PolicyRequest::EnforceAgain => self.revision += 1,
            PolicyRequest::Admit(ifindex, Some(labelling)) => {
                self.label(context, ifindex, labelling);
                self.find_pods(context);
                subject = WaitSubject::Port(ifindex);
            }
            PolicyRequest::Admit(ifindex, None) => subject = WaitSubject::LocalPort(ifindex),
            PolicyRequest::TakeForHost(_) if !self.has_policies() => {
                return Ok(Some(Reply::Warnings(Vec::new())));
            }
            PolicyRequest::TakeForHost(addresses) => {
                subject = WaitSubject::HostAddresses(addresses)
            }
        }

        self.answer_when_enforced(context, id, subject);
        Ok(None)
    }

    /// Passes the changes since the last call on to the kernel, and answers requests. Returns the
    /// values to save.
    pub(crate) fn flush(
        &mut self,
        context: &PolicyContext<'_>,
        is_started: bool,
        out: &mut Vec<NodeOutput>,
    ) -> Updates {
        let is_tick = self.next_deadline() <= context.time.now;
        if is_tick {
            self.tick(context);
        }

        self.publish_forwarding(context);
        self.collect_changes(context.time);
        self.collect_confirmations();
        if self.last.revision != self.revision {
            self.remember_new_owners(context);
        }

        if self.documents_lost
            && self.channel.has_received
            && self.channel.records.knows_documents()
        {
            self.documents_found();
        }

        // The additional source addresses of containers also depend on DNS names, whose changes
        // start no revision. So recompute them on each tick too.
        let are_sources_stale = self
            .sources
            .as_ref()
            .is_none_or(|(at, _)| *at != self.revision);
        if self.ports.is_scanned() && (is_tick || are_sources_stale) {
            self.update_sources(context, out);
        }

        if self.ports.take_first_scan() && self.last.result.is_enabled {
            out.push(NodeOutput::Policy(PolicyOutput::Adopt(Box::new(
                self.world(context),
            ))));
        }

        if self.last.revision != self.revision
            && self.enforcing.is_none()
            && is_started
            && self.knows_sources(context)
        {
            self.enforce(context, out);
        }
        if self.last.revision == self.revision {
            // Send receipts here too, because another host may ask for one after its records have
            // already been enforced.
            let receipts = self.channel.take_receipts();
            self.confirm(receipts);
        }

        self.answer_waiters(context, out);
        self.unsaved.extend(self.history.take_changes());
        if !self.unsaved.is_empty() && (is_tick || self.has_rules()) {
            std::mem::take(&mut self.unsaved)
        } else {
            Updates::new()
        }
    }

    /// Tells the kernel which additional source addresses containers may use, if that has changed.
    fn update_sources(&mut self, context: &PolicyContext<'_>, out: &mut Vec<NodeOutput>) {
        let free = self.ports.free_sources(|| self.given_elsewhere(context));
        let known = self.sources.take().map(|(_, known)| known);
        if known.as_ref() != Some(&free) {
            // Start a new revision, because the policy filters check source addresses too.
            self.revision += u64::from(known.is_some());
            out.push(NodeOutput::Policy(PolicyOutput::Sources(free.clone())));
        }
        self.sources = Some((self.revision, free));
    }

    /// Returns all changes that are not queued for the disk yet.
    pub(crate) fn take_unsaved(&mut self, time: Time) -> Updates {
        self.collect_changes(time);
        std::mem::take(&mut self.unsaved)
    }

    fn tick(&mut self, context: &PolicyContext<'_>) {
        let Time { now, unix_ms, .. } = context.time;
        self.last_tick = now;

        let may_withdraw = self.channel.records.may_administer();
        let departed =
            self.members
                .departed(context, &self.channel.records, self.channel.is_in_use());
        if may_withdraw {
            for host in departed {
                tracing::info!(
                    %host,
                    "a host has left, or runs Weave Net: the labels of its containers no longer count"
                );
                self.forget_host(context.time, host);
            }
        }

        let has_changed =
            self.members
                .review(context, &mut self.channel.records, &mut self.unsaved);
        self.repeat_questions(context);
        let is_retry_due = self.last.result.first_error().is_some() && self.last.at + RETRY <= now;
        self.revision += u64::from(has_changed || is_retry_due);

        if self.next_sweep <= now {
            self.next_sweep = now + SWEEP;
            self.channel.records.expire(unix_ms);
            self.publish_containers(context.time);
        }
    }

    /// Records that the policy documents are no longer lost, so that they may replace the rules in
    /// the kernel again.
    fn documents_found(&mut self) {
        if std::mem::take(&mut self.documents_lost) {
            self.unsaved.insert(LOST_KEY.to_owned(), None);
            self.revision += 1;
        }
    }

    /// Takes the changes of ports, records and Kubernetes objects, and starts a new revision if
    /// there are any.
    fn collect_changes(&mut self, time: Time) {
        let ports = self.ports.take_changes();
        // Publish again if other hosts have sent records in this host's name, either forged or from
        // an earlier run.
        let is_contradicted = self.channel.take_contradicted();
        if !ports.is_empty() || is_contradicted {
            self.publish_containers(time);
        }

        if is_contradicted
            && let Some(directory) = &self.directory
            && let Some(why) = directory.publish(&mut self.channel.records, time)
        {
            tracing::warn!(error = %why, "cannot publish the policy directory");
        }

        let records = self.channel.records.take_changes();
        let objects = self.cluster.take_changes();
        self.revision += (ports.len() + records.len() + objects.len()) as u64;

        for (name, value) in ports {
            self.unsaved.insert(format!("{PORT_PREFIX}{name}"), value);
        }
        for (key, line) in records {
            let key = format!("{RECORD_PREFIX}{key:016x}");
            self.unsaved.insert(key, line.map(Value::from));
        }
        for (name, value) in objects {
            self.unsaved.insert(format!("{OBJECT_PREFIX}{name}"), value);
        }
    }
}
