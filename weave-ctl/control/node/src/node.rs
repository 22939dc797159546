//! The `Node`, which combines all parts of the control plane. This module routes each input to its
//! part, and defines the order in which the resulting changes leave the node.
//!
//! # States
//! A node is *starting* until it knows the attached containers and has tried its first connections,
//! and then *running*. It is *renamed* once it has chosen another peer name, and *stopped* after
//! `Input::Stop`.
//!
//! # Invariants
//! - Requests that need the complete state are served only while the node is running, and policy is
//!   updated only then.
//! - A change of the roster takes effect before the next input.
//! - A stopped node handles only the results of saves.

mod commit;
mod connections;
mod handshake_config;
pub(crate) mod indirect;
mod kubernetes;
mod leases;
mod members;
mod networks;
mod outputs;
mod requests;
pub(crate) mod restore;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};
use weave_ipam::allocator::{self, Allocator, IpamChanges};
use weave_ipam::mode::InitMode;
use weave_membership::passwords::Passwords;
use weave_membership::roster::{Applicant, SecretKey};
use weave_mesh::candidates::AddressSettings;
use weave_mesh::core::{self as mesh, Mesh};
use weave_mesh::name_claim::PeerNameClaim;
use weave_names::names::Names;
use weave_networks::NetworkRegistry;
use weave_paths::Paths;
use weave_types::Now;
use weave_types::address::{Cidr, IpNetwork};
use weave_types::allowed::AllowedAddresses;
use weave_types::connection::ConnectionError;
use weave_types::ipv6_range::Ipv6Range;
use weave_types::name::PeerName;
use weave_types::next_multiple;

pub(crate) use self::members::CredentialsWaiter;
use self::restore::RestoreHold;
use crate::addresses::HostAllocator;
use crate::links::ControlLinks;
use crate::multicast::MulticastChannel;
use crate::names::remote::{self, RemoteNames};
use crate::names::{self, NameTable};
use crate::node::indirect::NoticeTrigger;
use crate::parts::{GossipParts, NodeGossip};
use crate::passwords::Keyring;
use crate::policy::{self, Policy, PolicyInput};
use crate::request::Reply;
use crate::saving::{AfterSaveAction, DeferredOutput, SaveQueue, TargetChange};
use crate::trust::{HostKey, HostTrust};
use crate::unicast::{self, NoticeHandling, UnicastChannel};
use crate::{
    ConnectionCommand, InvalidValue, KNOWN_PEERS_KEY, NodeInput, NodeOutput, NodeRequest,
    PeerIdentity, PeersToDial, RequestError, RequestId, Save, SavedNodeState, Time,
    UDP_ADDRESSES_KEY,
};

/// Interval of the periodic tasks (control.md 1.10).
const TICK: Duration = Duration::from_secs(5);
/// Maximum time for which requests wait for the first connection attempts. They wait because a peer
/// with the same name may force this host to restart under another name.
const MAX_CONNECT_TIME: Duration = Duration::from_secs(2);

/// Settings of a node.
#[derive(Debug, Clone)]
pub struct Config {
    pub nickname: String,
    /// Whether the user has chosen the peer name, which is then kept in a conflict.
    pub is_name_given: bool,
    /// Whether peers that other peers report are dialled.
    pub discovery: bool,
    /// Whether hosts at public addresses are refused unless the user or a peer has named them.
    pub refuses_strangers: bool,
    /// Further addresses at which other hosts reach this one.
    pub advertised: Vec<SocketAddr>,
    /// Maximum number of connections; 0 for no limit.
    pub conn_limit: usize,
    /// Largest number of hosts that form a full mesh.
    pub full_mesh_limit: usize,
    /// Peers to dial at the start.
    pub targets: PeersToDial,
    /// Accepted passwords, if any.
    pub passwords: Option<Passwords>,
    pub host_key: HostKey,
    /// Fresh key for a Kubernetes node to use if it has no saved key; `None` on other hosts.
    pub node_key: Option<SecretKey>,
    /// Address allocation; `None` if disabled.
    pub addresses: Option<AddressConfig>,
    /// Range of the containers' IPv6 addresses; `None` for IPv4 only.
    pub ipv6: Option<Ipv6Range>,
    /// Domain of WeaveDNS with its final dot; `None` if disabled.
    pub domain: Option<String>,
    pub policy: policy::Config,
    pub paths: weave_paths::Config,
    /// Seed of all random numbers. None of them is a secret.
    pub seed: u64,
    /// Source of unpredictable numbers, such as the tokens in path probes.
    pub secrets: weave_mesh::secrets::SecretSource,
}

/// Settings of address allocation.
#[derive(Debug, Clone)]
pub struct AddressConfig {
    /// Address range of the whole cluster.
    pub range: Cidr,
    /// Subnet for containers that request no other.
    pub default_subnet: Cidr,
    /// Method by which the first address ring is created.
    pub init: InitMode,
}

/// Stage in the life of a node.
enum NodeStage {
    /// With incomplete state the node might allocate addresses that are in use, so it delays
    /// requests.
    Starting {
        /// End of the wait for the first connection attempts.
        connect_until: Now,
        knows_attached: bool,
        delayed: Vec<(RequestId, NodeRequest)>,
    },
    Running,
    /// Another name has been saved.
    Renamed,
    Stopped,
}

/// Control plane of one host.
pub struct Node {
    config: Config,
    identity: PeerIdentity,
    /// Claim to the peer name that was last announced; `None` before the first
    /// [`HandshakeConfig`](crate::HandshakeConfig).
    claim: Option<PeerNameClaim>,
    rng: SmallRng,
    stage: NodeStage,
    gossip: NodeGossip,
    paths: Paths,
    links: ControlLinks,
    keyring: Keyring,
    effects: members::RosterEffects,
    /// `None` outside Kubernetes.
    nodes: Option<kubernetes::KubernetesNodes>,
    /// Content of the last [`NodeOutput::AllowedAddresses`].
    allowed: Option<Option<Arc<AllowedAddresses>>>,
    /// Whether the ring, the roster or the named networks have changed since `allowed` was
    /// computed.
    is_allowed_stale: bool,
    leases: leases::HostLeases,
    /// Set while this host has been restored from a backup and has not caught up with the cluster
    /// yet.
    hold: Option<RestoreHold>,
    saving: SaveQueue,
    /// Answers and messages that are delayed because they depend on allocator changes whose save
    /// has not started yet.
    deferred: DeferredOutput,
    /// Whether [`Save::Membership`] is in progress or has succeeded.
    is_member_saved: bool,
    /// Content of the last [`NodeOutput::GivenPeers`].
    given_peers: Vec<SocketAddr>,
    next_tick: Now,
    /// Earliest time at which the addresses of peers are saved again.
    save_peers_at: Now,
    out: Vec<NodeOutput>,
}

fn is_due(time: Time, deadline: Option<Now>) -> bool {
    deadline.is_some_and(|at| at <= time.now)
}

/// Returns the address ranges of containers, in both families.
fn container_ranges(config: &Config) -> Vec<IpNetwork> {
    let mut ranges: Vec<IpNetwork> = config
        .addresses
        .iter()
        .map(|addresses| addresses.range.into())
        .collect();
    ranges.extend(config.ipv6.map(|range| IpNetwork::V6(range.prefix())));
    ranges
}

/// Creates the mesh, with the peers and addresses that an earlier run has saved.
fn restore_mesh(
    time: Time,
    config: &Config,
    saved: &SavedNodeState,
    identity: &PeerIdentity,
    uid: u64,
    seed: u64,
) -> Result<Mesh, InvalidValue> {
    let settings = mesh::Config {
        name: identity.name,
        nickname: config.nickname.clone(),
        uid,
        short_id: identity.short_id().unwrap_or_default(),
        port: config.paths.port,
        conn_limit: config.conn_limit,
        discovery: config.discovery,
        seed,
    };
    let mut mesh = Mesh::new(settings, time.now);
    mesh.start_version_at(time.unix_ms);
    if config.refuses_strangers {
        mesh.refuse_strangers();
    }
    // A partial mesh needs sleeve. Without it, a host can exchange frames only with its neighbours,
    // or through relays that can read them.
    if config.paths.has_sleeve {
        mesh.set_full_mesh_limit(config.full_mesh_limit);
    }

    mesh.restore_known_peers(
        saved
            .prefixed(KNOWN_PEERS_KEY)?
            .remove("")
            .unwrap_or_default(),
    );
    if config.paths.is_encrypted {
        mesh.restore_udp_addresses(
            saved
                .prefixed(UDP_ADDRESSES_KEY)?
                .remove("")
                .unwrap_or_default(),
        );
    }

    mesh.configure_addresses(AddressSettings {
        advertised: config.advertised.clone(),
        container_ranges: container_ranges(config),
        is_authenticated: config.paths.is_encrypted,
    });
    Ok(mesh)
}

/// Returns the state of an unfinished restore from a backup, if there is one.
fn unfinished_restore(
    config: &Config,
    saved: &SavedNodeState,
) -> Result<Option<RestoreHold>, InvalidValue> {
    let mut hold: Option<RestoreHold> = saved.prefixed(RestoreHold::KEY)?.remove("");

    // The roster is saved separately from the other data, so it can be marked as restored although
    // the record of the restore is gone.
    if matches!(&config.host_key, HostKey::Saved(ours) if ours.is_restored) {
        hold.get_or_insert_default();
    }
    Ok(hold)
}

/// Moves the saved IPAM state to this host's new peer name after a name collision, and starts
/// saving the result.
fn rename_saved_addresses(
    identity: &PeerIdentity,
    saved: &mut SavedNodeState,
    saving: &mut SaveQueue,
) {
    let has_new_name = identity.renamed.is_some();
    let earlier = saved
        .addresses
        .take_if(|earlier| has_new_name && earlier.peer != identity.name);

    if let Some(earlier) = earlier {
        let renamed = saved.addresses.insert(earlier.renamed(identity.name));
        let changes = IpamChanges::all(renamed.clone());
        saving.start(Save::LearntAddresses(changes), AfterSaveAction::Nothing);
    }
}

/// Creates the allocator from its saved state; `None` if address allocation is disabled. With
/// `is_restoring`, the allocator starts paused.
fn restore_allocator(
    config: &Config,
    saved: &SavedNodeState,
    identity: &PeerIdentity,
    uid: u64,
    is_restoring: bool,
    rng: &mut SmallRng,
) -> Option<HostAllocator> {
    let addresses = config.addresses.as_ref()?;
    let settings = allocator::Config {
        name: identity.name,
        nickname: config.nickname.clone(),
        uid,
        allocation_range: addresses.range,
        default_subnet: addresses.default_subnet,
        mode: match &addresses.init {
            // Ignore the seed list on a member, which gets its first ring from an admin.
            InitMode::Seed(_) if config.host_key.is_member() => InitMode::default(),
            mode => mode.clone(),
        },
        disconnects_refused: config.node_key.is_some(),
        seed: rng.random(),
    };

    let mut allocator = if is_restoring {
        Allocator::on_hold(settings, saved.addresses.clone())
    } else {
        Allocator::new(settings, saved.addresses.clone())
    };
    if identity.had_ring {
        allocator.set_had_ring();
    }
    Some(HostAllocator::new(allocator))
}

/// Creates the parts that have a gossip channel. Takes the host key out of `config`.
fn restore_parts(
    time: Time,
    config: &mut Config,
    saved: &SavedNodeState,
    name: PeerName,
    uid: u64,
    addresses: Option<HostAllocator>,
) -> Result<GossipParts, InvalidValue> {
    let ranges = container_ranges(config);
    let remote = RemoteNames::restore(time.now, saved.prefixed(remote::PREFIX)?, ranges);
    let domain = config.domain.as_ref();
    let nickname = config.nickname.clone();

    Ok(GossipParts {
        addresses,
        networks: networks::restore(time, config, saved)?,
        takeovers: Default::default(),
        names: domain.map(|domain| NameTable::new(name, domain, config.ipv6, remote)),
        policy: Policy::restore(time, name, uid, config.policy, saved)?,
        multicast: MulticastChannel::new(name, uid),
        unicast: UnicastChannel::new(unicast::MAX_MESSAGE, NoticeHandling::Dropped),
        indirect: UnicastChannel::new(indirect::MAX_MESSAGE, NoticeHandling::Relayed),
        restores: UnicastChannel::new(restore::MAX_MESSAGE, NoticeHandling::Dropped),
        trust: HostTrust::new(
            Applicant { name, nickname },
            std::mem::take(&mut config.host_key),
        ),
    })
}

impl Node {
    /// Creates a node from its settings and the saved state.
    ///
    /// # Errors
    /// Fails if a saved value has the wrong form.
    pub fn new(
        time: Time,
        mut config: Config,
        mut saved: SavedNodeState,
    ) -> Result<Self, InvalidValue> {
        let mut rng = SmallRng::seed_from_u64(config.seed);
        let known = Some(saved.identity.clone());
        let identity =
            PeerIdentity::for_name(known, config.paths.name, time.unix_ms / 1000, &mut rng);
        let name = identity.name;
        let uid = rng.random_range(1..=u64::MAX);

        let mesh = restore_mesh(time, &config, &saved, &identity, uid, rng.random())?;
        let hold = unfinished_restore(&config, &saved)?;
        let mut saving = SaveQueue::default();
        rename_saved_addresses(&identity, &mut saved, &mut saving);
        let addresses =
            restore_allocator(&config, &saved, &identity, uid, hold.is_some(), &mut rng);
        let parts = restore_parts(time, &mut config, &saved, name, uid, addresses)?;

        let mut gossip = NodeGossip::new(mesh, parts);
        gossip.parts.trust.is_on_hold = hold.is_some();
        let names = saved.prefixed(names::PREFIX)?;
        gossip.names(time, |table, out| table.restore(out, names));

        let targets = TargetChange::Connect(std::mem::take(&mut config.targets));
        let has_password = config.passwords.is_some();
        let nodes = config
            .node_key
            .take()
            .map(|spare| kubernetes::KubernetesNodes::restore(&saved, name, spare, has_password))
            .transpose()?;
        let find_attached = config
            .addresses
            .is_some()
            .then_some(NodeOutput::FindAttached);

        let mut node = Self {
            nodes,
            stage: NodeStage::Starting {
                connect_until: time.now + MAX_CONNECT_TIME,
                knows_attached: config.addresses.is_none(),
                delayed: Vec::new(),
            },
            out: find_attached.into_iter().collect(),
            paths: Paths::new(
                time.now,
                config.paths.clone(),
                config.secrets.clone(),
                config.discovery,
            ),
            keyring: Keyring::new(config.passwords.take()),
            config,
            identity,
            claim: None,
            rng,
            gossip,
            links: ControlLinks::default(),
            effects: members::RosterEffects::default(),
            allowed: None,
            is_allowed_stale: true,
            leases: leases::HostLeases::new(uid),
            hold,
            saving,
            deferred: DeferredOutput::default(),
            given_peers: Vec::new(),
            is_member_saved: false,
            next_tick: time.now + TICK,
            save_peers_at: time.now,
        };

        node.announce_initial_state(time, targets);
        Ok(node)
    }

    /// Passes the restored state on to the parts and the outputs that depend on it, and starts
    /// dialling `targets`.
    fn announce_initial_state(&mut self, time: Time, targets: TargetChange) {
        self.update_path_credentials();
        self.exclude_deleted_nodes(time);
        self.output_networks();
        self.update_claim();
        self.announce_own_ranges();
        self.retarget(time, targets);
        self.follow_roster(time);
    }

    /// Returns the mesh, for inspection.
    #[must_use]
    pub fn mesh(&self) -> &Mesh {
        &self.gossip.mesh
    }

    /// Returns the allocator, for inspection; `None` if address allocation is disabled.
    #[must_use]
    pub fn allocator(&self) -> Option<&Allocator> {
        self.gossip.allocator()
    }

    /// Returns the table of names, for inspection; `None` if WeaveDNS is disabled.
    #[must_use]
    pub fn names(&self) -> Option<&Names> {
        self.gossip.parts.names.as_ref().map(NameTable::names)
    }

    /// Returns whether the node has been stopped, and has saved everything.
    #[must_use]
    pub fn has_ended(&self) -> bool {
        matches!(self.stage, NodeStage::Stopped) && self.saving.is_idle()
    }

    /// Returns the outputs since the last call.
    pub fn take_outputs(&mut self) -> Vec<NodeOutput> {
        std::mem::take(&mut self.out)
    }

    /// Returns the time at which [`Self::flush`] has to be called even without an input. It may
    /// have passed.
    #[must_use]
    pub fn next_deadline(&self) -> Option<Now> {
        let start = match self.stage {
            NodeStage::Stopped => return None,
            NodeStage::Starting {
                connect_until,
                knows_attached,
                ..
            } => knows_attached.then_some(connect_until),
            NodeStage::Running | NodeStage::Renamed => None,
        };

        let deadlines = [
            Some(self.next_tick),
            self.is_allowed_stale.then_some(Now::ZERO),
            start,
            self.gossip.mesh.next_deadline(),
            self.gossip.allocator().and_then(Allocator::next_deadline),
            Some(self.gossip.parts.policy.next_deadline()),
            self.gossip
                .parts
                .names
                .as_ref()
                .and_then(|names| names.remote.next_deadline()),
            self.networks_deadline(),
            self.hold.as_ref().map(|hold| hold.ask_at),
            self.paths.next_deadline(),
            self.saving.next_deadline(),
        ];
        deadlines.into_iter().flatten().min()
    }

    /// Handles an input. [`Self::flush`] must follow, after any number of further inputs.
    pub fn handle(&mut self, time: Time, input: NodeInput) {
        match input {
            NodeInput::Saved(result) => self.on_saved(time, result),
            _ if matches!(self.stage, NodeStage::Stopped) => {}
            NodeInput::Connected(handshake) => self.on_connected(time, *handshake),
            NodeInput::Applicant(conn, (key, token, host)) => {
                self.on_applicant(time, conn, key, token, host)
            }
            NodeInput::Lease(until) => self.leases.lessee.inherit(until),
            NodeInput::Refused(records) => drop(self.gossip.parts.trust.add(&records)),
            NodeInput::Mesh(input) => {
                match &input {
                    mesh::MeshInput::Received { conn, message } => {
                        self.receive_proof(*conn, message)
                    }
                    mesh::MeshInput::Closed { conn, .. } => self.disconnect(*conn),
                    _ => {}
                }
                self.gossip.handle(time, input);
            }
            NodeInput::Sent(conn) => self.links.sent(time.now, conn),
            NodeInput::Path(input) => self.paths.handle(time.now, &self.gossip.mesh, input),
            NodeInput::Policy(input) => {
                let (policy, context) = self.gossip.policy(time);
                let is_port = matches!(input, PolicyInput::Ports(_));
                policy.handle(&context, input);
                if is_port {
                    self.addresses_changed(time);
                    self.update_claim();
                }
            }
            NodeInput::HostAddresses(addresses) => self.on_host_addresses(time, addresses),
            NodeInput::Attached(found) => {
                self.gossip
                    .addresses(time, |addresses, out| addresses.claim_attached(out, &found));
                if let NodeStage::Starting { knows_attached, .. } = &mut self.stage {
                    *knows_attached = true;
                }
            }
            NodeInput::ContainerIpv6(present) => drop(
                self.gossip
                    .names(time, |names, out| names.set_container_ipv6(out, &present)),
            ),
            NodeInput::Groups(groups) => self
                .gossip
                .multicast(time, |multicast, out| multicast.listen(out, groups)),
            NodeInput::Container(life) => {
                self.gossip
                    .names(time, |names, out| names.on_container(out, &life));
                self.update_attached_addresses();
                self.gossip
                    .addresses(time, |addresses, out| addresses.on_container(out, &life));
            }
            NodeInput::Readiness(id, readiness) => {
                self.gossip
                    .names(time, |names, out| names.set_readiness(out, &id, readiness));
            }
            NodeInput::Refusing(id, refuses) => {
                self.gossip
                    .names(time, |names, out| names.set_refusing(out, &id, refuses));
            }
            NodeInput::Unicast(to, message) => self.gossip.send_unicast(time, to, message),
            NodeInput::Save(key, value) => self.saving.update([(key, value)]),
            NodeInput::Disk(failure) => self.on_disk(time, failure),
            NodeInput::Request(id, request) => self.on_request(time, id, request),
            NodeInput::Cancel(id) => self.cancel(id),
            NodeInput::Stop { will_restart } => return self.stop(time, will_restart),
        }

        // Apply roster changes now, so that a revocation takes effect before the next message is
        // read.
        self.follow_roster(time);
        self.gossip.follow_delegations(time);
        self.settle(time);
    }

    /// Handles expired timers, and does the work that follows from all inputs since the last call.
    /// It updates the forwarding tables first, then the DNS zone and network policy. Finally it
    /// starts saves, and emits the answers and messages that need not wait for them.
    pub fn flush(&mut self, time: Time) {
        if !matches!(self.stage, NodeStage::Stopped) {
            self.serve_restores(time);
            self.serve_leases(time);
            self.withhold_names(time);
            self.finish_start(time);
            self.run_timers(time);
            self.follow_roster(time);
            self.gossip.relay_takeovers(time);
            self.poll_networks(time);
            self.gossip.follow_delegations(time);
            self.settle(time);
            self.serve_indirect(time);
            self.flush_paths(time);

            self.announce_allowed();
            let NodeGossip { mesh, parts, .. } = &mut self.gossip;
            let is_sent_to_each = self.paths.is_end_to_end() && !mesh.is_partial();
            let filters = parts.multicast.take_filters(mesh, is_sent_to_each);
            self.out.extend(filters.map(NodeOutput::Multicast));

            for (from, message) in parts.unicast.received.drain(..) {
                self.out.push(NodeOutput::Unicast(from, message));
            }
            if let Some(names) = &mut parts.names {
                self.out
                    .extend(names.take_zone_update(time.now).map(NodeOutput::Zone));
                self.saving.update(names.remote.take_due(time.now));
                self.saving.update(names.take_unsaved());
            }

            let is_started = matches!(self.stage, NodeStage::Running);
            let (policy, context) = self.gossip.policy(time);
            self.saving
                .update(policy.flush(&context, is_started, &mut self.out));
            self.gossip.send_policy(time);
            self.settle(time);
        }

        self.commit(time);

        if self
            .gossip
            .mesh
            .target_addresses()
            .ne(self.given_peers.iter().copied())
        {
            self.given_peers = self.gossip.mesh.target_addresses().collect();
            self.out
                .push(NodeOutput::GivenPeers(self.given_peers.clone()));
        }

        let saves = self.saving.take_saves(time.now, self.gossip.mesh.targets());
        self.out.extend(saves.into_iter().map(NodeOutput::Save));
    }

    fn flush_paths(&mut self, time: Time) {
        let NodeGossip { mesh, parts, .. } = &mut self.gossip;
        let allocator = parts.addresses.as_ref().map(HostAllocator::allocator);

        // Without address allocation, nobody can take a peer's addresses.
        self.paths.flush(time.now, mesh, |peer| {
            allocator.is_none_or(|allocator| allocator.ring().owns(peer))
        });
    }

    fn connection(&mut self, command: ConnectionCommand) {
        self.out.push(NodeOutput::Connection(command));
    }

    /// Gives each of these requests the same answer.
    fn answer_all(
        &mut self,
        ids: impl IntoIterator<Item = RequestId>,
        result: Result<(), RequestError>,
    ) {
        self.out.extend(
            ids.into_iter()
                .map(|id| NodeOutput::Answer(id, result.clone().map(Reply::Done))),
        );
    }

    /// Runs the delayed requests if the start is complete.
    fn finish_start(&mut self, time: Time) {
        if let NodeStage::Starting {
            connect_until,
            knows_attached: true,
            delayed,
        } = &mut self.stage
            && (*connect_until <= time.now || !self.gossip.mesh.membership(time.now).connecting)
        {
            let delayed = std::mem::take(delayed);
            self.stage = NodeStage::Running;
            for (id, request) in delayed {
                self.on_request(time, id, request);
            }
        }
    }

    fn run_timers(&mut self, time: Time) {
        if is_due(time, self.gossip.mesh.next_deadline()) {
            self.gossip.handle(time, mesh::MeshInput::Tick);
        }
        self.paths.tick(time.now, &self.gossip.mesh);

        if self.save_peers_at <= time.now {
            self.save_known_peers(time);
        }
        if is_due(
            time,
            self.gossip.allocator().and_then(Allocator::next_deadline),
        ) {
            self.gossip.with_allocator(time, Allocator::on_deadline);
        }
        if time.now < self.next_tick {
            return;
        }

        // Align the tick with the heartbeats, which wake the daemon anyway.
        self.next_tick = next_multiple(time.now, TICK);
        for conn in self.links.stuck(time.now) {
            let why = "the peer does not read, and other connections wait for the memory";
            self.close(time, conn, ConnectionError::other(why));
        }

        self.update_attached_addresses();
        self.expire_leases(time);
        self.gossip.with_allocator(time, Allocator::tick);
        self.announce_own_ranges();
        self.gossip
            .names(time, |names, out| names.channel().tick(out));
        self.gossip.multicast(time, MulticastChannel::tick);
        self.gossip.with_networks(time, NetworkRegistry::tick);

        self.announce_own_addresses(time);
        self.tick_roster(time);
        self.give_notice(time, NoticeTrigger::Tick);
        self.update_claim();

        if self.gossip.allocator().is_some_and(Allocator::has_ring) && !self.is_member_saved {
            self.is_member_saved = true;
            self.saving.start(
                Save::Membership(self.identity.name),
                AfterSaveAction::Member,
            );
        }
    }

    fn announce_own_ranges(&mut self) {
        if let Some(addresses) = &mut self.gossip.parts.addresses {
            self.out
                .extend(addresses.take_own_ranges().map(NodeOutput::OwnRanges));
        }
    }

    fn update_attached_addresses(&mut self) {
        let parts = &mut self.gossip.parts;
        if let Some(addresses) = &mut parts.addresses {
            let attached = parts.policy.ports().ipv4_addresses().collect();
            addresses.allocator_mut().set_attached_addresses(attached);
        }
    }

    fn stop(&mut self, time: Time, will_restart: bool) {
        let mut open = self.gossip.parts.policy.take_waiting();
        open.extend(self.leases.take_waiting());
        if let Some(networks) = &mut self.gossip.parts.networks {
            open.extend(networks.take_waiting());
        }
        if let NodeStage::Starting { delayed, .. } =
            std::mem::replace(&mut self.stage, NodeStage::Stopped)
        {
            open.extend(delayed.into_iter().map(|(id, _)| id));
        }

        self.save_known_peers(time);
        self.save_credentials();
        if let Some(names) = &mut self.gossip.parts.names {
            self.saving.update(names.remote.take_unsaved());
            self.saving.update(names.take_unsaved());
        }
        self.saving
            .update(self.gossip.parts.policy.take_unsaved(time));

        if !will_restart {
            self.answer_all(open, Err(RequestError::Stopping));
            self.gossip
                .with_allocator(time, |allocator, _| allocator.stop());
        }
    }
}
