//! State shared by all peers: the settings, keys and addresses of this host, and the outputs.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use weave_mesh::core::Mesh;
use weave_mesh::secrets::SecretSource;
use weave_mesh::token_bucket::{RefillRate, TokenBucket};
use weave_types::Now;
use weave_types::name::PeerName;

use crate::clock::DeadlineClock;
use crate::demand::PeerDemand;
use crate::gatherer::CandidateGatherer;
use crate::key_exchange::{ExchangeCredentials, SessionParameters};
use crate::{Config, KernelCommand, PathCommand, PathOutput, SessionId, SleeveCommand};

/// Rate limit for probes to an IP address that has never replied. It is shared by all peers that
/// announce that address.
const UNVALIDATED: RefillRate = RefillRate {
    burst: 16,
    every: Duration::from_secs(4),
};

/// State of this host.
pub(crate) struct LocalHostState {
    pub(crate) config: Config,
    pub(crate) credentials: Option<ExchangeCredentials>,
    pub(crate) gatherer: CandidateGatherer,
    pub(crate) secrets: SecretSource,
    /// Whether frames for peers without a connection are sent in an end-to-end session, instead of
    /// hop by hop between neighbours.
    pub(crate) is_end_to_end: bool,
    pub(crate) demand: PeerDemand,
    /// Peers that have connected since the last flush.
    pub(crate) connected: BTreeSet<PeerName>,
    /// Peers whose sessions have been released since the last flush.
    pub(crate) released: Vec<PeerName>,
    /// The peer of each session and connection.
    pub(crate) owners: BTreeMap<SessionId, PeerName>,
    /// Peers that sleeve reaches directly, and that can therefore relay, with their round trips.
    pub(crate) relays: BTreeMap<PeerName, Duration>,
    /// Relays through which probes go unanswered. The fault may lie in the path to the relay
    /// itself, which can go unnoticed while that path is idle.
    pub(crate) suspect_relays: BTreeSet<PeerName>,
    /// Whether the forwarding tables have to be computed.
    pub(crate) is_stale: bool,
    /// Whether hole punching has started although this host knows no public address of its own.
    pub(crate) lacks_address: bool,
    pub(crate) out: Vec<PathOutput>,
    exchanges: u64,
    unvalidated: BTreeMap<IpAddr, TokenBucket>,
}

impl LocalHostState {
    /// Returns whether encrypted frames must take sleeve, because only its threads can check their
    /// addresses (wire.md 13.11).
    pub(crate) fn checks_on_sleeve(&self) -> bool {
        self.config.is_open_vswitch
            && self
                .credentials
                .as_ref()
                .is_some_and(ExchangeCredentials::has_host_keys)
    }

    pub(crate) fn new(config: Config, gatherer: CandidateGatherer, secrets: SecretSource) -> Self {
        Self {
            config,
            credentials: None,
            gatherer,
            secrets,
            is_end_to_end: false,
            demand: PeerDemand::default(),
            connected: BTreeSet::new(),
            released: Vec::new(),
            owners: BTreeMap::new(),
            relays: BTreeMap::new(),
            suspect_relays: BTreeSet::new(),
            is_stale: true,
            lacks_address: false,
            out: Vec::new(),
            exchanges: 0,
            unvalidated: BTreeMap::new(),
        }
    }

    /// Returns the overlay MTU, in bytes.
    pub(crate) fn mtu(&self) -> u16 {
        u16::try_from(self.config.mtu.bytes()).unwrap_or(u16::MAX)
    }

    /// Returns whether this host needs a session with a peer that it has no connection to. One
    /// reason is that the mesh wants a connection, and needs hole punching to get it.
    pub(crate) fn wants_session(&self, mesh: &Mesh, peer: PeerName) -> bool {
        if !mesh.is_partial() {
            return true;
        }
        if self.demand.contains(peer) {
            return self.demand.may_relay(peer);
        }
        mesh.wants_connection(peer)
    }

    pub(crate) fn kernel(&mut self, command: KernelCommand) {
        self.out
            .push(PathOutput::Command(PathCommand::Kernel(command)));
    }

    pub(crate) fn sleeve(&mut self, command: SleeveCommand) {
        self.out
            .push(PathOutput::Command(PathCommand::Sleeve(command)));
    }

    pub(crate) fn new_session_id(&mut self, peer: PeerName) -> SessionId {
        self.exchanges += 1;
        let id = SessionId::Exchange(self.exchanges);
        self.owners.insert(id, peer);
        id
    }

    /// Counts a probe to an address that is not validated, and returns whether it may be sent.
    pub(crate) fn count_unvalidated(&mut self, now: Now, to: IpAddr) -> bool {
        if !self.unvalidated.contains_key(&to) {
            self.unvalidated.retain(|_, bucket| !bucket.is_full(now));
        }
        self.unvalidated
            .entry(to)
            .or_insert(TokenBucket::new(now))
            .take(now, UNVALIDATED)
    }

    /// Lifts the rate limit on probes to an address that has replied. This is safe even if many
    /// hosts share the address, because only a host that receives there can reply.
    pub(crate) fn mark_validated(&mut self, address: IpAddr) {
        self.unvalidated.remove(&address);
    }
}

/// State that a peer may use while it handles one event.
pub(crate) struct PathContext<'a> {
    pub(crate) clock: DeadlineClock,
    pub(crate) mesh: &'a Mesh,
    pub(crate) host: &'a mut LocalHostState,
}

impl PathContext<'_> {
    pub(crate) fn now(&self) -> Now {
        self.clock.now
    }

    /// Returns what this host announces in a key exchange.
    pub(crate) fn parameters(&self) -> SessionParameters {
        let config = &self.host.config;
        SessionParameters {
            uid: self.mesh.own().map_or(0, |own| own.uid),
            aes: config.has_aes,
            mtu: self.host.mtu(),
            port: config.port,
            has_fast_path: config.no_fastdp.is_none() && !self.host.checks_on_sleeve(),
            has_sleeve: config.has_sleeve,
        }
    }
}
