//! Simulated daemon: drives a real [`Node`], and carries out its outputs on the simulated network,
//! disk and kernel.
//!
//! `Daemon` holds the state of one host: the memory of its latest process, and the disk, kernel and
//! containers that outlive the process. The submodules simulate these parts, and the requests of
//! clients.

mod containers;
mod data_path;
mod disk;
mod replay;
mod requests;

use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use rand::RngExt;
use weave_ipam::allocator::Allocator;
use weave_ipam::mode::InitMode;
use weave_membership::nodes::{self, NodeIdentity};
use weave_membership::passwords::{PasswordProofs, Passwords};
use weave_membership::roster::{Applicant, Fingerprint, Hex, PublicKey};
use weave_mesh::ConnId;
use weave_mesh::core::{self as mesh, CompletedHandshake, Mesh};
use weave_mesh::crypto::{Password, SessionKey};
use weave_mesh::handshake::{Dialect, PeerFeatures};
use weave_mesh::message::MeshMessage;
use weave_names::zone::SharedZone;
use weave_node::{
    AddressConfig, Config, ConnectionCommand, HandshakeConfig, HostKey, Node, NodeHandshake,
    NodeInput, NodeOutput, PeersToDial, SavedNodeState, Time, policy,
};
use weave_paths::mtu::Mtu;
use weave_paths::sleeve::headers::SleeveHeaders;
use weave_types::address::Cidr;
use weave_types::allowed::AllowedAddresses;
use weave_types::name::PeerName;

pub(crate) use containers::{Containers, document};
pub(crate) use data_path::DataPath;
pub use data_path::{Echo, FramePath};
use disk::Disk;
pub use disk::{Backup, DiskHealth};

use super::hostile::Tap;
use super::link::end_of;
use super::underlay::INTERFACE_MTU;
use super::{Ledger, PORT, Process, Protocol, Settings, World, log, name};

/// Domain of WeaveDNS.
pub(crate) const DOMAIN: &str = "weave.local.";
/// Maximum time from an input to the flush that follows it, in microseconds. Further inputs arrive
/// meanwhile.
const MAX_TURN: u64 = 3000;
/// Maximum number of flushes in a row, without an input, after which the node's deadline has passed
/// already.
const MAX_SPINS: u32 = 2;

/// Options with which a simulated daemon is launched.
#[derive(Debug, Clone)]
pub struct LaunchOptions {
    /// Address range of the cluster.
    pub range: Cidr,
    /// Method by which the first address ring is created.
    pub init: InitMode,
    /// Whether connections and overlays are encrypted. All hosts must agree on this.
    pub has_password: bool,
    /// Whether the host has the fast path besides sleeve.
    pub has_fast_path: bool,
}

/// Reason why a daemon handles nothing for a while. Its kernel goes on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stall {
    /// The event loop is busy, while sleeve's threads still forward.
    Busy,
    /// The whole process is stopped.
    Paused,
}

/// Daemon of a simulated host, with the parts of the host that outlive it.
pub struct Daemon {
    pub(crate) launch: LaunchOptions,
    /// Default subnet at the next launch. It is the whole range at first, which leaves no pool for
    /// named networks.
    pub default_subnet: Cidr,
    /// Age at which the next process renews keys.
    pub rekey_after: Duration,
    /// Replaces [`MAX_TURN`] on this host.
    pub(crate) max_turn: u64,
    /// Whether the next process runs on a Kubernetes node.
    pub is_node: bool,
    /// State of the latest process; `None` before the first launch.
    memory: Option<ProcessMemory>,
    disk: Disk,
    pub(crate) data_path: DataPath,
    pub(crate) containers: Containers,
    /// Addresses that each host may use according to this host's kernel; `None` if nothing is
    /// checked.
    pub allowed: Option<Arc<AllowedAddresses>>,
    /// `None` on an honest host.
    pub(crate) tap: Option<Tap>,
    /// Encoded features of this host, and then each message that it sends; `None` unless a test
    /// records them.
    pub transcript: Option<Vec<Vec<u8>>>,
}

/// State that ends with a process.
struct ProcessMemory {
    node: Node,
    handshake_config: Option<Box<HandshakeConfig>>,
    zone: SharedZone,
    /// Number of outputs that are still carried out before the process crashes.
    crash_after: Option<usize>,
    /// Number of flushes since the last input that have left the deadline in the past.
    spins: u32,
    is_stopping: bool,
    stall: Option<Stall>,
    /// Inputs that wait for the end of the stall.
    backlog: Vec<NodeInput>,
}

/// Event of a simulated daemon.
pub enum DaemonEvent {
    /// An input for the node is ready.
    Input(NodeInput),
    /// The oldest save has taken its time.
    Saved,
    /// The search for attached containers has ended.
    FoundAttached,
    /// The kernel has dealt with a snapshot of network policy.
    Enforced(policy::PolicySnapshot),
    /// Something happens in the data path.
    DataPath(data_path::DataPathEvent),
}

impl Daemon {
    /// Returns the node of the latest process. The host must have been launched.
    #[must_use]
    pub fn node(&self) -> &Node {
        &self.memory().node
    }

    pub(crate) fn allocator(&self) -> &Allocator {
        self.node().allocator().unwrap()
    }

    /// Returns the table from which the DNS server answers.
    #[must_use]
    pub fn zone(&self) -> &SharedZone {
        &self.memory().zone
    }

    /// Returns what a Kubernetes node publishes on its Node object.
    #[must_use]
    pub fn node_identity(&self) -> NodeIdentity {
        let config = self.handshake_config();
        NodeIdentity {
            name: config.features.name,
            key: config
                .node_key
                .as_ref()
                .expect("the host is a node")
                .public(),
        }
    }

    /// Returns whether the process takes requests, which it does until it is told to stop.
    pub(crate) fn is_serving(&self) -> bool {
        !self.memory().is_stopping
    }

    fn is_paused(&self) -> bool {
        self.memory().stall == Some(Stall::Paused)
    }

    fn memory(&self) -> &ProcessMemory {
        self.memory.as_ref().expect("the host has been launched")
    }

    fn memory_mut(&mut self) -> &mut ProcessMemory {
        self.memory.as_mut().expect("the host has been launched")
    }

    fn handshake_config(&self) -> &HandshakeConfig {
        self.memory()
            .handshake_config
            .as_ref()
            .expect("a new node outputs its handshake configuration")
    }
}

impl Process for Daemon {
    type Event = DaemonEvent;
    type Ledger = Ledger;

    fn mesh(&self) -> &Mesh {
        self.node().mesh()
    }

    fn broadcast_hops(&mut self, origin: PeerName) -> Vec<PeerName> {
        self.data_path.flood_hops(origin)
    }

    fn features(&self) -> PeerFeatures {
        self.handshake_config().features.clone()
    }

    fn on_connected(world: &mut World<Self>, node: usize, mut mesh: CompletedHandshake) {
        let passwords = world.nodes[node].handshake_config().passwords.as_ref();
        let other = (0..world.nodes.len()).find(|other| name(*other) == mesh.features.name);
        let credentials = |node: usize| world.nodes[node].handshake_config().credentials.as_deref();
        let remote = other.and_then(credentials);
        let uses_keys = [credentials(node), remote]
            .iter()
            .all(|side| side.is_some_and(|credentials| credentials.own().is_some()));

        let session = (uses_keys || passwords.is_some())
            .then(|| SessionKey::new([end_of(mesh.conn).0 as u8; 32]));
        let proofs = if uses_keys {
            None
        } else {
            session.as_ref().zip(passwords)
        };

        let node_key =
            other.and_then(|other| world.nodes[other].handshake_config().node_key.as_ref());
        if let Some(((session, passwords), key)) = proofs.zip(node_key)
            && mesh.features.dialect() == Dialect::Weave
        {
            let theirs = PasswordProofs::new(session, !mesh.outbound, &passwords.current);
            mesh.features
                .extra
                .insert(nodes::FEATURE.to_owned(), theirs.prove_key(key));
        }

        let key_holder = if uses_keys { remote } else { None };
        let local = if mesh.is_over_udp {
            Ipv4Addr::UNSPECIFIED.into()
        } else {
            world.underlay.source(node, mesh.remote.ip())
        };

        let handshake = NodeHandshake {
            proofs: proofs.map(|(key, passwords)| {
                PasswordProofs::new(key, mesh.outbound, &passwords.current)
            }),
            key: key_holder.map(|theirs| {
                (
                    theirs.key.public(),
                    theirs.roster.chain(theirs.key.public()),
                )
            }),
            mesh,
            local,
            session,
            is_trusted: false,
        };
        world.tell(node, NodeInput::Connected(Box::new(handshake)));
    }

    fn on_input(world: &mut World<Self>, node: usize, input: mesh::MeshInput) {
        if let mesh::MeshInput::Received { conn, message } = &input
            && world.withholds(node, *conn, message)
        {
            return;
        }

        world.tell(node, NodeInput::Mesh(input));
    }

    fn on_written(world: &mut World<Self>, node: usize, conn: ConnId) {
        world.tell(node, NodeInput::Sent(conn));
    }

    fn on_timer(world: &mut World<Self>, node: usize) {
        world.flush(node);
    }

    fn on_event(world: &mut World<Self>, node: usize, event: DaemonEvent) {
        match event {
            DaemonEvent::Input(input) => world.tell(node, input),
            DaemonEvent::Saved => world.finish_save(node),
            DaemonEvent::FoundAttached => {
                let host = &world.nodes[node];
                world.tell(
                    node,
                    NodeInput::Attached(host.containers.attached(host.launch.range)),
                );
            }
            DaemonEvent::Enforced(snapshot) => world.finish_enforcing(node, snapshot),
            DaemonEvent::DataPath(event) => world.on_data_path(node, event),
        }
    }
}

impl World<Daemon> {
    /// Creates a network of hosts with empty disks, whose daemons have not been launched.
    pub fn with_daemons(settings: Settings, launch: impl Fn(usize) -> LaunchOptions) -> Self {
        log::listen();
        weave_membership::verified::remember();
        let mut world = Self::empty(settings);

        for node in 0..world.settings.peers {
            world.add_host(Daemon {
                default_subnet: launch(node).range,
                launch: launch(node),
                rekey_after: Duration::from_secs(3600),
                max_turn: MAX_TURN,
                is_node: false,
                memory: None,
                disk: Disk::default(),
                data_path: DataPath::default(),
                containers: Containers::default(),
                allowed: None,
                tap: None,
                transcript: None,
            });
        }

        world
    }

    /// Launches the daemon of a host that is down, with these peers as its targets.
    pub fn launch(&mut self, node: usize, to: &[usize]) {
        assert!(!self.nodes[node].up, "peer {node} is launched twice");
        self.ledger.drop_requests(node);

        let saved = self.open_disk(node);
        let config = self.config(node, to, &saved);
        let created = Node::new(self.time(node), config, saved);
        self.nodes[node].memory = Some(ProcessMemory {
            node: created
                .unwrap_or_else(|error| self.fail(&format!("peer {node} cannot start: {error}"))),
            handshake_config: None,
            zone: SharedZone::default(),
            crash_after: None,
            spins: 0,
            is_stopping: false,
            stall: None,
            backlog: Vec::new(),
        });

        self.mark_started(node);
        self.start_data_path(node);
        self.start_containers(node);
        self.tell(
            node,
            NodeInput::HostAddresses(self.underlay.addresses(node).into_iter().collect()),
        );

        self.flush(node);
    }

    fn config(&mut self, node: usize, to: &[usize], saved: &SavedNodeState) -> Config {
        let seed: u64 = self.rng.random();
        let host = &self.nodes[node];
        let credentials = host.saved_credentials();
        let launch = &host.launch;
        let sealed = host.launch.has_password || credentials.is_some();

        Config {
            nickname: format!("host{node}"),
            is_name_given: false,
            advertised: Vec::new(),
            discovery: self.settings.discovery,
            conn_limit: self.settings.conn_limit,
            refuses_strangers: false,
            full_mesh_limit: self.full_mesh_limit,
            targets: PeersToDial {
                known: self.underlay.targets(node, to),
                ..PeersToDial::default()
            },
            host_key: match credentials {
                Some(credentials) => HostKey::Saved(credentials),
                None if sealed && !host.is_node => {
                    HostKey::Spare(Hex::hash_of(format!("{node} {:?}", self.now).as_bytes()).into())
                }
                None => HostKey::None,
            },
            node_key: host
                .is_node
                .then(|| Hex::hash_of(&seed.to_be_bytes()).into()),
            passwords: launch.has_password.then(|| Passwords {
                current: Password::new(b"secret".into()),
                previous: None,
            }),
            addresses: Some(AddressConfig {
                range: launch.range,
                default_subnet: host.default_subnet,
                init: launch.init.clone(),
            }),
            ipv6: None,
            domain: Some(DOMAIN.to_owned()),
            policy: policy::Config {
                is_kubernetes: false,
                inherited: host
                    .containers
                    .enforced
                    .is_some()
                    .then_some(policy::InheritedRules::Documents),
                ipv6: None,
            },
            paths: weave_paths::Config {
                name: saved.identity.name,
                port: PORT,
                is_encrypted: sealed,
                no_fastdp: (!launch.has_fast_path)
                    .then_some(weave_types::fallback::Fallback::Unavailable),
                has_sleeve: true,
                has_aes: true,
                is_open_vswitch: false,
                trusted_subnets: Default::default(),
                mtu: Mtu::auto(
                    Some((INTERFACE_MTU.into(), "eth0")),
                    SleeveHeaders {
                        ipv6: false,
                        sealed,
                    },
                ),
                inherited: host.data_path.next_hops().clone(),
                rekey_after: host.rekey_after,
            },
            seed,
            secrets: weave_mesh::secrets::SecretSource::simulated(!seed),
        }
    }

    /// Stops a daemon like SIGTERM: it ends when it has saved everything.
    pub fn stop(&mut self, node: usize) {
        self.nodes[node].memory_mut().is_stopping = true;
        self.tell(
            node,
            NodeInput::Stop {
                will_restart: false,
            },
        );
    }

    /// Keeps a daemon from handling anything until [`Self::resume`].
    pub fn stall(&mut self, node: usize, stall: Stall) {
        self.nodes[node].memory_mut().stall = Some(stall);
    }

    /// Ends a stall. The expired timers come before the inputs that have waited, which is the
    /// harder order.
    pub fn resume(&mut self, node: usize) {
        self.nodes[node].memory_mut().stall = None;
        self.flush(node);
        for input in std::mem::take(&mut self.nodes[node].memory_mut().backlog) {
            self.tell(node, input);
        }
    }

    /// Makes a daemon crash when it has carried out this number of further outputs.
    pub(crate) fn crash_after_outputs(&mut self, node: usize, outputs: usize) {
        self.nodes[node].memory_mut().crash_after = Some(outputs);
    }

    /// Removes everything from a host that is down, like `weave reset`.
    pub fn erase(&mut self, node: usize) {
        self.ledger.forget(node);
        let host = &mut self.nodes[node].process;
        host.disk = Default::default();
        host.data_path = Default::default();
        host.containers = Default::default();
    }

    /// Frees the memory of the last process of a host that never returns.
    pub(crate) fn free_memory(&mut self, node: usize) {
        self.nodes[node].memory = None;
    }

    /// Asks an admin to admit a host that has proved to know a token.
    pub(crate) fn apply(&mut self, admin: usize, applicant: (PublicKey, Fingerprint, Applicant)) {
        self.tell(admin, NodeInput::Applicant(ConnId(u64::MAX), applicant));
    }

    fn time(&self, node: usize) -> Time {
        Time {
            now: self.now,
            since_boot: self.now,
            unix_ms: self.unix_time(node).unsigned_abs() * 1000
                + u64::from(self.now.subsec_millis()),
        }
    }

    /// Returns a random time of up to this number of microseconds, but not zero.
    fn delay(&mut self, most: u64) -> Duration {
        Duration::from_micros(self.rng.random_range(1..=most))
    }

    /// Passes an input to a node, which is flushed soon.
    fn tell(&mut self, node: usize, input: NodeInput) {
        let time = self.time(node);
        let memory = self.nodes[node].memory_mut();
        if memory.stall.is_some() {
            memory.backlog.push(input);
            return;
        }

        memory.node.handle(time, input);
        memory.spins = 0;

        let at = self.now + self.delay(self.nodes[node].max_turn);
        self.wake_at(node, at);
    }

    fn flush(&mut self, node: usize) {
        let time = self.time(node);
        let memory = self.nodes[node].memory_mut();
        if memory.stall.is_some() {
            return;
        }

        memory.node.flush(time);
        let outputs = memory.node.take_outputs();
        let deadline = memory.node.next_deadline();
        let has_ended = memory.node.has_ended();

        memory.spins = if deadline.is_some_and(|at| at <= time.now) {
            memory.spins + 1
        } else {
            0
        };
        if memory.spins > MAX_SPINS {
            self.fail(&format!(
                "the deadline of peer {node} stays in the past, at {deadline:?}"
            ));
        }

        for reason in log::take_close_reasons() {
            self.count_closed(&reason);
        }

        for output in outputs {
            match &mut self.nodes[node].memory_mut().crash_after {
                Some(0) => return self.crash(node),
                Some(left) => *left -= 1,
                None => {}
            }
            self.carry_out(node, output);
        }

        match deadline {
            _ if has_ended => {
                if let Some(request) = self.ledger.waiting_at(node).next() {
                    self.fail(&format!(
                        "peer {node} has stopped without an answer to {request:?}"
                    ));
                }
                self.crash(node);
            }
            Some(at) => self.wake_at(node, at),
            None => {}
        }
    }

    /// Carries out an output. Its results reach the node as later events.
    fn carry_out(&mut self, node: usize, output: NodeOutput) {
        match output {
            NodeOutput::Connection(command) => match command {
                ConnectionCommand::Dial { target, .. } => self.dial(node, Protocol::Tcp, target),
                ConnectionCommand::DialUdp { target } => self.dial(node, Protocol::Udp, target),
                ConnectionCommand::OpenUdp { target } => self.open_udp(node, target),
                ConnectionCommand::Start(conn) => drop(self.start_reading(conn)),
                ConnectionCommand::Send(conn, mut body) => {
                    let message = self.nodes[node]
                        .tap
                        .as_ref()
                        .and_then(|_| MeshMessage::decode(&body).ok()?);
                    if message.is_some_and(|message| self.withholds(node, conn, &message)) {
                        // The receiver ignores an empty message.
                        body.clear();
                    }
                    if let Some(transcript) = &mut self.nodes[node].transcript {
                        transcript.push(body.clone());
                    }
                    self.write(conn, body);
                }
                ConnectionCommand::SendAndClose(conn, _) | ConnectionCommand::Close(conn) => {
                    self.close(conn)
                }
                ConnectionCommand::HandshakeConfig(handshake_config) => {
                    self.nodes[node].memory_mut().handshake_config = Some(handshake_config)
                }
                ConnectionCommand::Resolve(_)
                | ConnectionCommand::Joined(..)
                | ConnectionCommand::Proven(_)
                | ConnectionCommand::KnownPeers(_) => {}
            },
            NodeOutput::Path(command) => self.command_data_path(node, command),
            NodeOutput::Policy(command) => self.command_policy(node, command),
            NodeOutput::Zone(update) => update.apply(&mut self.nodes[node].zone().write()),
            NodeOutput::Networks(networks) => self.nodes[node].zone().write().networks = networks,
            NodeOutput::Save(save) => self.start_save(node, save),
            NodeOutput::Answer(id, result) => self.on_answer(node, id, result),
            NodeOutput::FindAttached => {
                let delay = self.delay(20_000);
                self.post(node, delay, DaemonEvent::FoundAttached);
            }
            NodeOutput::AllowedAddresses(allowed) => self.nodes[node].allowed = allowed,
            NodeOutput::AddressUse(allowed) => self.nodes[node].containers.allowed = Some(allowed),
            NodeOutput::OwnRanges(_)
            | NodeOutput::Shortage(_)
            | NodeOutput::GivenPeers(_)
            | NodeOutput::Multicast(_)
            | NodeOutput::Unicast(..) => {}
            NodeOutput::Renamed => self.fail(&format!(
                "{} gives up its name, which no other peer has",
                name(node)
            )),
        }
    }
}
