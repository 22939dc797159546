//! Network policy in the daemon's loop: collects changes from all sources, has them enforced in the background, and
//! answers the requests that wait for that (control.md 6).

pub(crate) mod folder;
mod kernel;
mod members;
mod ports;
mod requests;
mod status;
mod waiting;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use serde_json::Value;
use weave_endpoints::control::Labelling;
use weave_mesh::channel::ChannelContext;
use weave_net::link::Link;
use weave_overlay::policy::pins;
use weave_paths::heartbeat_timing::next_multiple;
use weave_policy::document::Document;
use weave_policy::gossip::{CHANNEL, PolicyChannel, Receipts};
use weave_policy::kubernetes::Cluster;
use weave_policy::records::{Endpoint, Records};
use weave_policy::world::{LocalPort, World};
use weave_types::Now;
use weave_types::name::PeerName;

pub(crate) use kernel::Enforced;
use kernel::{Kernel, Outcome};
use members::Members;
use ports::Ports;
use waiting::Waiter;

use super::core::{Daemon, GossipChannels, unix_now};
use super::event::{Answer, CallPhase, Event};
use crate::options::LaunchOptions;
use crate::store::{self, Store, StoreError};

// Prefixes of keys in the store.
const RECORD_PREFIX: &str = "policy:record:";
const PORT_PREFIX: &str = "policy:port:";
const OBJECT_PREFIX: &str = "policy:object:";
/// Key that exists while [`PolicyState::documents_lost`] is set.
const LOST_KEY: &str = "policy:lost";

/// Reason why the rules in the kernel are left alone.
const DOCUMENTS_LOST: &str = "the saved policies are lost, so the kernel keeps its earlier rules; connect this host to \
                              one that has the policies, or give all of them to one 'weave policy apply'";

/// Interval of the periodic tasks.
const TICK: Duration = Duration::from_secs(1);
/// Interval at which old records are removed, and this host's are renewed if necessary.
const SWEEP: Duration = Duration::from_secs(3600);
/// Maximum wait at the start for a neighbour's documents. Weave Net peers send none.
const DOCUMENTS_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum wait at the start for the labels of running containers.
const LABELS_TIMEOUT: Duration = Duration::from_secs(3);
/// Delay after a failure to enforce the policy.
const RETRY: Duration = Duration::from_secs(10);

/// State of network policy, besides the gossip channel.
pub(crate) struct PolicyState {
    pub(super) ports: Ports,
    cluster: Cluster,
    kernel: Kernel,
    members: Members,
    /// Number of documents of absent hosts that were removed for lack of room.
    dropped_documents: usize,
    /// Documents of the policy folder; `None` if it cannot be listed.
    folder: Option<folder::Files>,
    /// Number of the latest change.
    revision: u64,
    /// Latest attempt to enforce the policy.
    last_attempt: Attempt,
    is_enforcing: bool,
    /// Time at which the wait for a neighbour's documents ends; `None` while the daemon starts.
    known_from: Option<Now>,
    waiters: Vec<Waiter>,
    /// Changes that are not queued for the disk yet. While no policy exists they wait for the next tick, so that saving
    /// them does not slow down the attaching of containers.
    unsaved: store::Updates,
    /// Errors in the policy folder; `None` until it has been read.
    folder_problems: Option<Vec<String>>,
    /// Problem to report if the policy folder does not exist, and documents from it are in force.
    missing_folder: Option<String>,
    /// Whether the kernel has rules whose documents are missing from the store.
    documents_lost: bool,
    /// Number of errors since the start, for the report.
    errors: u64,
    next_tick: Now,
    next_sweep: Now,
}

/// Attempt to enforce one revision of the policy.
#[derive(Default)]
struct Attempt {
    revision: u64,
    at: Now,
    world: Arc<World>,
    outcome: Outcome,
}

/// Returns the gossip channel with the records that an earlier daemon saved.
pub(crate) fn restore_channel(own: PeerName, store: &Store) -> Result<PolicyChannel, StoreError> {
    let saved: BTreeMap<String, String> = store.load_prefixed(RECORD_PREFIX)?;
    Ok(PolicyChannel::new(Records::restore(
        own,
        unix_ms(),
        saved.values().map(String::as_str),
    )))
}

fn unix_ms() -> u64 {
    SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default()
        .as_millis() as u64
}

impl PolicyState {
    pub(crate) fn restore(
        options: &LaunchOptions,
        store: &Store,
        records: &Records,
    ) -> Result<Self, StoreError> {
        let objects: BTreeMap<String, Value> = store.load_prefixed(OBJECT_PREFIX)?;
        let outcome = Outcome {
            is_enabled: pins::is_enabled(&options.paths.bpf_dir),
            ..Outcome::default()
        };
        // Kubernetes needs no such flag, because no rule is written before the API server has listed its objects.
        let documents_lost = outcome.is_enabled
            && !options.policy.kubernetes
            && (!store.load_prefixed::<bool>(LOST_KEY)?.is_empty()
                || objects.is_empty() && !records.knows_documents());
        Ok(Self {
            missing_folder: None,
            documents_lost,
            ports: Ports::restore(store.load_prefixed(PORT_PREFIX)?, options.policy.kubernetes),
            cluster: Cluster::restore(objects.values().filter(|_| options.policy.kubernetes)),
            kernel: Kernel::new(options),
            members: Members::restore(store)?,
            dropped_documents: 0,
            folder: None,
            revision: 1,
            last_attempt: Attempt {
                outcome,
                ..Attempt::default()
            },
            is_enforcing: false,
            known_from: None,
            waiters: Vec::new(),
            unsaved: [(LOST_KEY.to_owned(), documents_lost.then_some(Value::Bool(true)))].into(),
            folder_problems: None,
            errors: 0,
            next_tick: Now::ZERO,
            next_sweep: SWEEP,
        })
    }

    /// Starts a new revision, so that the policy is enforced again. Called when anything that verdicts depend on has
    /// changed.
    pub(super) fn touch(&mut self) {
        self.revision += 1;
    }

    /// Lets the known documents replace the rules in the kernel again.
    fn documents_found(&mut self) {
        if std::mem::take(&mut self.documents_lost) {
            self.unsaved.insert(LOST_KEY.to_owned(), None);
            self.touch();
        }
    }

    pub(super) fn next_deadline(&self) -> Now {
        self.next_tick
    }
}

impl Daemon {
    /// Treats the stored state as the one in force, so that a restart alone resets no connection.
    pub(super) async fn adopt_policy(&mut self) {
        if self.policy.last_attempt.outcome.is_enabled {
            self.policy.kernel.clone().adopt(self.world()).await;
        }
    }

    /// Restores the rules of network policy in nftables if another program has changed them.
    pub(super) fn check_policy_firewall(&self) {
        let (nl, events) = (self.host.nl.clone(), self.events.clone());
        tokio::spawn(self.policy.kernel.clone().check_firewall(nl, events));
    }

    /// Propagates the changes of this iteration of the event loop to other hosts, the disk and the kernel.
    pub(super) fn update_policy(&mut self) {
        let now = self.now();
        let is_tick = self.policy.next_tick <= now;
        if is_tick {
            self.tick_policy(now);
        }
        self.collect_changes();
        if self.channels.policy.has_received && self.channels.policy.records.knows_documents() {
            self.policy.documents_found();
        }
        if !self.policy.unsaved.is_empty() && (is_tick || self.has_policies()) {
            self.queue_policy();
        }
        if self.channels.policy.has_unsent() {
            self.with_policy(PolicyChannel::send_changes);
        }
        if self.policy.last_attempt.revision != self.policy.revision
            && !self.policy.is_enforcing
            && self.knows_documents(now)
            && !self.awaits_labels(now)
        {
            self.enforce();
        }
        self.answer_waiters(now);
    }

    fn tick_policy(&mut self, now: Now) {
        self.policy.next_tick = next_multiple(now, TICK);
        self.review_members();
        if self.policy.next_sweep <= now {
            self.policy.next_sweep = now + SWEEP;
            self.channels.policy.records.expire(unix_ms());
            self.publish_containers();
        }
        let Attempt { outcome, at, .. } = &self.policy.last_attempt;
        if outcome.is_enabled {
            tokio::spawn(
                self.policy
                    .kernel
                    .clone()
                    .maintain(self.host.nl.clone(), self.events.clone()),
            );
        }
        if outcome.first_error().is_some() && *at + RETRY <= now {
            self.policy.touch();
        }
    }

    /// Takes the changes of ports, records and Kubernetes objects, and starts a new revision if there are any.
    fn collect_changes(&mut self) {
        self.find_pods();
        let ports = self.policy.ports.take_changes();
        // Other hosts may send records in this host's name: forged ones, or those of an earlier run.
        let is_contradicted = self.channels.policy.take_contradicted();
        if !ports.is_empty() || is_contradicted {
            self.publish_containers();
        }
        if is_contradicted && let Some(why) = self.publish_folder() {
            tracing::warn!("{why}");
        }
        let ports = ports
            .into_iter()
            .map(|(name, value)| (format!("{PORT_PREFIX}{name}"), value));
        let records = self.channels.policy.records.take_changes().into_iter();
        let records =
            records.map(|(key, line)| (format!("{RECORD_PREFIX}{key:016x}"), line.map(Value::from)));
        let objects = self.policy.cluster.take_changes().into_iter();
        let objects = objects.map(|(name, value)| (format!("{OBJECT_PREFIX}{name}"), value));
        for (key, value) in ports.chain(records).chain(objects) {
            self.policy.unsaved.insert(key, value);
            self.policy.touch();
        }
    }

    /// Applies source validation to a port, and answers when network policy applies to it, too, and other hosts know
    /// its container.
    pub(crate) fn admit_port(&mut self, port: &Link, labels: Labelling, answer: Answer<Vec<String>>) {
        self.set_namespace(port.index, port.peer_nsid);
        self.add_port(&port.name, port.index, port.alias.as_deref());
        self.policy
            .ports
            .seen(port.index, &port.name, port.alias.as_deref(), port.peer_nsid);
        self.describe_port(port.index, labels);
        self.answer_when_enforced(Some(port.index), answer);
    }

    fn describe_port(&mut self, ifindex: u32, labels: Labelling) {
        // The latest holder of an address wins. `since` is therefore set later than that of all earlier holders, even
        // if the clocks of their hosts are ahead. Hosts that are not present lose anyway.
        let addresses = self
            .policy
            .ports
            .get(ifindex)
            .map(ports::Port::addresses)
            .unwrap_or_default();
        let earlier = self
            .channels
            .policy
            .records
            .remote_endpoints()
            .filter(|(host, other)| {
                self.mesh.peer(*host).is_some()
                    && other.addresses.iter().any(|address| addresses.contains(address))
            });
        let since = earlier
            .map(|(_, other)| other.since.saturating_add(1))
            .fold(unix_ms(), u64::max);
        self.policy.ports.describe(ifindex, labels, since);
    }

    /// Gives ports that were attached without labels the pod that has their address.
    fn find_pods(&mut self) {
        for (ifindex, addresses) in self.policy.ports.awaiting_pods() {
            if let Some(pod) = self.policy.cluster.endpoint_with(&addresses) {
                self.describe_port(ifindex, Labelling::Known(Endpoint { addresses, ..pod }));
            }
        }
    }

    /// Returns whether the first rules wait for the labels of running containers, which they would otherwise block.
    fn awaits_labels(&self, now: Now) -> bool {
        let is_early = self
            .policy
            .known_from
            .is_some_and(|from| now < from + LABELS_TIMEOUT);
        is_early
            && !self.policy.last_attempt.outcome.is_enabled
            && self.has_policies()
            && self.policy.ports.iter().any(|(_, port)| port.endpoint.is_none())
    }

    fn publish_containers(&mut self) {
        if let Err(why) = self
            .channels
            .policy
            .records
            .set_endpoints(unix_ms(), self.policy.ports.endpoints())
        {
            self.policy.errors += 1;
            tracing::warn!("{why}");
        }
    }

    /// Returns the names of the containers of all hosts, by host and address.
    pub(super) fn container_names(&self) -> BTreeMap<(PeerName, std::net::IpAddr), String> {
        let local = self
            .policy
            .ports
            .endpoints()
            .map(|(_, endpoint)| (self.local.name, endpoint));
        let remote = self.channels.policy.records.remote_endpoints();
        let all = local.chain(remote.map(|(host, endpoint)| (host, endpoint.clone())));
        all.flat_map(|(host, endpoint)| {
            let addresses = endpoint.addresses.into_iter();
            addresses.map(move |address| ((host, address), endpoint.workload.name.clone()))
        })
        .collect()
    }

    /// Withdraws the labels of the containers of a host that has left for good.
    pub(super) fn forget_containers_of(&mut self, host: PeerName) {
        if let Err(why) = self.channels.policy.records.forget_host(unix_ms(), host) {
            tracing::warn!("{why}");
        }
    }

    /// Hands all unsaved changes to the next write.
    pub(super) fn queue_policy(&mut self) {
        self.storage.pending.updates.append(&mut self.policy.unsaved);
    }

    fn with_policy(&mut self, act: impl FnOnce(&mut PolicyChannel, &mut dyn ChannelContext)) {
        let act =
            |channels: &mut GossipChannels, out: &mut dyn ChannelContext| act(&mut channels.policy, out);
        let ((), outputs) = self.mesh.with_context(
            self.started.elapsed(),
            unix_now(),
            CHANNEL,
            &mut self.channels,
            act,
        );
        self.outputs.extend(outputs);
    }

    /// Returns the documents with rules, from all sources.
    fn policies(&self) -> impl Iterator<Item = &Arc<Document>> {
        let published = self
            .channels
            .policy
            .records
            .documents()
            .map(|published| published.document);
        self.policy
            .cluster
            .documents()
            .chain(published)
            .filter(|document| document.is_policy())
    }

    fn has_policies(&self) -> bool {
        self.policies().next().is_some()
    }

    /// Returns whether the sources have delivered their documents. Until then the kernel keeps the rules that it has.
    fn knows_documents(&mut self, now: Now) -> bool {
        if self.calls.starting.is_some()
            || self.policy.folder_problems.is_none()
            || self.options.policy.kubernetes && !self.policy.cluster.is_known()
        {
            return false;
        }
        let is_alone = || self.mesh.membership(now).neighbours.is_empty();
        let known_from = self
            .policy
            .known_from
            .get_or_insert_with(|| if is_alone() { now } else { now + DOCUMENTS_TIMEOUT });
        self.channels.policy.has_received || *known_from <= now
    }

    /// Returns a snapshot of everything that verdicts depend on.
    fn world(&self) -> World {
        let (cluster, records) = (&self.policy.cluster, &self.channels.policy.records);
        let mut world = World::default();
        world.host.clone_from(&self.host.addresses);
        world.documents.extend(
            records
                .documents()
                .map(|published| Arc::clone(published.document)),
        );
        cluster.fill(&mut world);
        for endpoint in self.remote_containers() {
            world.set_holder(&endpoint.addresses, cluster.holder(endpoint).as_ref());
        }
        for (ifindex, port) in self.policy.ports.iter() {
            let (holder, addresses) = (
                port.endpoint
                    .as_ref()
                    .and_then(|endpoint| cluster.holder(endpoint)),
                port.addresses(),
            );
            world.set_holder(&addresses, holder.as_ref());
            let workload = holder.map(|holder| holder.workload);
            world.ports.insert(
                ifindex,
                LocalPort {
                    workload,
                    addresses,
                    netns_id: port.netns_id,
                },
            );
        }
        world.finish()
    }

    /// Starts a background task that writes the current revision to the kernel.
    fn enforce(&mut self) {
        let mut attempt = Attempt {
            revision: self.policy.revision,
            at: self.now(),
            ..Attempt::default()
        };
        let receipts = self.channels.policy.take_receipts();
        if self.policy.documents_lost {
            attempt.outcome.is_enabled = true;
            attempt.outcome.failure = Some(DOCUMENTS_LOST.to_owned());
            return self.on_enforced(attempt, receipts);
        }
        if !self.policy.last_attempt.outcome.is_enabled {
            if !self.has_policies() {
                self.host
                    .enforced
                    .send_if_modified(|known| known.replace(Arc::default()).is_none());
                return self.on_enforced(attempt, receipts);
            }
            // The filters find the maps of the fast path by their pins.
            let pinned = self.datapath().map(|datapath| datapath.restore_pins());
            self.record_failure(pinned.transpose().map(drop));
        }
        self.policy.is_enforcing = true;
        attempt.world = Arc::new(self.world());
        self.host.enforced.send_replace(Some(Arc::clone(&attempt.world)));
        let ports = self.policy.ports.filtered(self.options.spoof_check);
        let (kernel, nl, events) = (
            self.policy.kernel.clone(),
            self.host.nl.clone(),
            self.events.clone(),
        );
        tokio::spawn(async move {
            attempt.outcome = kernel.enforce(&nl, Arc::clone(&attempt.world), ports).await;
            let report = move |daemon: &mut Daemon| daemon.on_enforced(attempt, receipts);
            events
                .send(Event::Call(CallPhase::AtOnce, Box::new(report)))
                .await;
        });
    }

    fn on_enforced(&mut self, attempt: Attempt, receipts: Receipts) {
        let first_error = attempt.outcome.first_error();
        if !receipts.is_empty() {
            self.with_policy(|_, out| receipts.send(out, first_error.is_none()));
        }
        if let Some(why) = first_error {
            self.policy.errors += 1;
            if self.policy.last_attempt.outcome.first_error() != first_error {
                tracing::error!("cannot enforce network policy: {why}");
            }
        }
        (self.policy.last_attempt, self.policy.is_enforcing) = (attempt, false);
    }
}
