//! Snapshot of connections and forwarding tables for sleeve's worker threads. The daemon replaces
//! the snapshot as a whole, and each thread adopts the new one between two batches, so that no
//! packet takes a lock.
//!
//! The daemon publishes through `SharedSnapshot`. Each thread has a `SnapshotReader`, which notices
//! a new snapshot by its generation number.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use weave_paths::SessionId;
use weave_types::Now;
use weave_types::allowed::AllowedAddresses;
use weave_types::name::PeerName;

use super::macs::Mac;
use super::packet::{self, Df};
use super::peer::SleevePeer;
use super::seal::{Opener, Sealer};
use super::{
    PathState, SleeveConnection, SleeveLimits, SleeveTables, SleeveTransport, SpecialFrame,
};

/// Sender of the packet that causes a report.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReportOrigin {
    /// The neighbour, as far as this host can tell.
    Neighbour,
    /// A sender that could not be verified, and may not be the neighbour.
    Unauthenticated,
}

/// Session, as the worker threads see it.
#[derive(Clone)]
pub(crate) struct WorkerConnection {
    pub(crate) id: SessionId,
    /// Name of the neighbour.
    pub remote: PeerName,
    /// The identifiers with which packets of this session begin, ours first; see
    /// [`SleeveConnection::session_ids`].
    pub(crate) session_ids: Option<(PeerName, PeerName)>,
    /// Unencrypted data is accepted from the neighbour's own address only.
    pub(crate) strict_source: bool,
    /// Whether the neighbour copies ECN congestion marks from received packets to their frames.
    pub(crate) ecn: bool,
    /// Addresses and limits, which may change.
    pub(crate) state: PathState,
    /// Parts shared by all versions of this connection.
    pub(crate) shared: Arc<SharedSessionState>,
    /// Parts shared by all sessions with the peer.
    pub(crate) peer: Arc<SleevePeer>,
}

/// Parts of a connection that outlive a change of its addresses or limits.
pub(crate) struct SharedSessionState {
    /// `None` if the connection is not encrypted.
    pub(crate) sealer: Option<Sealer>,
    /// `None` if the connection is not encrypted.
    pub(crate) opener: Option<Opener>,
    /// Number of events reported to the daemon in the current period, with the period in the upper
    /// 32 bits. Unauthenticated senders and the neighbour are counted separately.
    reports: [AtomicU64; 2],
    /// Second in which the kernel was last asked for the MTU of the path.
    pub(crate) mtu_checked: AtomicU64,
}

/// Maximum number of events reported for one connection in [`REPORT_PERIOD_MS`], counted separately
/// for the neighbour and for unauthenticated senders. Without encryption, any host can send special
/// frames.
const MAX_REPORTS: u64 = 64;
/// Length of the rate limit's period, in milliseconds.
const REPORT_PERIOD_MS: u64 = 100;

impl WorkerConnection {
    /// Creates a connection.
    #[must_use]
    pub(crate) fn new(
        connection: SleeveConnection,
        state: PathState,
        peer: Arc<SleevePeer>,
    ) -> Self {
        let session = connection.session.as_ref();
        Self {
            id: connection.id,
            remote: connection.remote,
            session_ids: connection.session_ids,
            strict_source: connection.strict_source,
            ecn: connection.ecn,
            state,
            peer,
            shared: Arc::new(SharedSessionState {
                sealer: session.map(Sealer::new),
                opener: session.map(Opener::new),
                reports: Default::default(),
                mtu_checked: AtomicU64::default(),
            }),
        }
    }

    /// Returns the name with which packets from the peer begin.
    pub(crate) fn their_session_id(&self) -> PeerName {
        self.session_ids.map_or(self.remote, |(_, theirs)| theirs)
    }

    /// Returns the name with which packets to the peer begin, given this host's name.
    pub(crate) fn our_session_id(&self, own_name: PeerName) -> PeerName {
        self.session_ids.map_or(own_name, |(ours, _)| ours)
    }

    /// Size limits of the connection.
    #[must_use]
    pub(crate) fn limits(&self) -> SleeveLimits {
        self.state.limits
    }

    /// Returns whether packets are encrypted.
    #[must_use]
    pub(crate) fn sealed(&self) -> bool {
        self.shared.sealer.is_some()
    }

    /// Returns whether the peer understands probes. Weave Net does not.
    pub(crate) fn has_probes(&self) -> bool {
        self.session_ids.is_some() || self.strict_source
    }

    /// Returns a packet with one special frame. If the connection is encrypted, `sequence` selects
    /// which of its two sequences of packet numbers is used.
    pub(crate) fn special_packet(
        &self,
        own_name: PeerName,
        special: SpecialFrame,
        sequence: Df,
    ) -> io::Result<Vec<u8>> {
        let mut packet = Vec::new();
        packet::start(&mut packet, self.our_session_id(own_name), self.sealed());
        packet::append_special(&mut packet, own_name, self.remote, special);

        if let Some(sealer) = &self.shared.sealer {
            sealer
                .seal(sequence, &mut packet)
                .map_err(io::Error::other)?;
        }

        Ok(packet)
    }

    /// Returns whether another event may be reported to the daemon, and counts it. Unauthenticated
    /// senders do not use up the neighbour's quota. Threads that race may exceed the limit by a
    /// few.
    #[must_use]
    pub(crate) fn may_report(&self, now: Now, origin: ReportOrigin) -> bool {
        let [unauthenticated, neighbour] = &self.shared.reports;
        let reports = if origin == ReportOrigin::Neighbour {
            neighbour
        } else {
            unauthenticated
        };

        let period = now.as_millis() as u64 / REPORT_PERIOD_MS + 1;
        let before = reports.load(Ordering::Relaxed);
        let count = if before >> 32 == period & 0xffff_ffff {
            before & 0xffff_ffff
        } else {
            0
        };

        reports.store(
            period << 32 | (count + 1).min(MAX_REPORTS + 1),
            Ordering::Relaxed,
        );
        count < MAX_REPORTS
    }
}

/// Connections and forwarding tables at one moment.
#[derive(Clone, Default)]
pub(crate) struct SleeveSnapshot {
    /// All sessions.
    pub(crate) connections: BTreeMap<SessionId, Arc<WorkerConnection>>,
    /// The newest connection for each peer name or session ID. It receives the packets that begin
    /// with that identifier.
    pub(crate) by_peer: BTreeMap<PeerName, Arc<WorkerConnection>>,
    /// Forwarding tables.
    pub(crate) tables: Arc<SleeveTables>,
    /// Multicast groups that each neighbour needs. A neighbour that is not listed gets all groups.
    pub(crate) groups: Arc<BTreeMap<PeerName, BTreeSet<IpAddr>>>,
    /// Addresses that each host may use; `None` without host keys.
    pub(crate) allowed: Option<Arc<AllowedAddresses>>,
    /// MAC address of the container on this host that has each IP address.
    pub(crate) containers: Arc<BTreeMap<IpAddr, Mac>>,
}

impl SleeveSnapshot {
    /// Returns the connection to the neighbour that gets the fragments for a peer.
    pub(crate) fn relay(&self, peer: PeerName) -> Option<&Arc<WorkerConnection>> {
        let next = self.connections.get(self.tables.relays.get(&peer)?)?;
        // The tables may be older than the session's state, so check that the relay has not become
        // a relayed peer itself.
        (next.state.transport != SleeveTransport::Relay).then_some(next)
    }

    /// Adds a connection. Packets of its neighbour are received on this connection from now on.
    pub(crate) fn add(&mut self, connection: WorkerConnection) {
        let connection = Arc::new(connection);
        self.by_peer
            .insert(connection.their_session_id(), Arc::clone(&connection));
        self.connections.insert(connection.id, connection);
    }

    /// Changes the state of a connection. Unknown connections are ignored.
    pub(crate) fn update(&mut self, id: SessionId, state: PathState) {
        let Some(connection) = self.connections.get_mut(&id) else {
            return;
        };

        *connection = Arc::new(WorkerConnection {
            state,
            ..WorkerConnection::clone(connection)
        });

        if let Some(current) = self
            .by_peer
            .get_mut(&connection.their_session_id())
            .filter(|known| known.id == id)
        {
            *current = Arc::clone(connection);
        }
    }

    /// Removes a connection.
    pub(crate) fn remove(&mut self, id: SessionId) {
        let Some(connection) = self.connections.remove(&id) else {
            return;
        };

        if self
            .by_peer
            .get(&connection.their_session_id())
            .is_some_and(|known| known.id == id)
        {
            self.by_peer.remove(&connection.their_session_id());
        }
    }
}

/// Current [`SleeveSnapshot`], shared by the daemon and the worker threads.
#[derive(Default)]
pub(crate) struct SharedSnapshot {
    generation: AtomicU64,
    current: Mutex<Arc<SleeveSnapshot>>,
}

impl SharedSnapshot {
    /// Returns the current snapshot.
    #[must_use]
    pub(crate) fn get(&self) -> Arc<SleeveSnapshot> {
        Arc::clone(&self.current.lock())
    }

    /// Publishes a changed snapshot.
    pub(crate) fn change(&self, edit: impl FnOnce(&mut SleeveSnapshot)) {
        let mut current = self.current.lock();
        edit(Arc::make_mut(&mut current));
        self.generation.fetch_add(1, Ordering::Release);
    }
}

/// Snapshot as last seen by one thread.
pub(crate) struct SnapshotReader {
    published: Arc<SharedSnapshot>,
    seen: u64,
    snapshot: Arc<SleeveSnapshot>,
}

impl SnapshotReader {
    /// Creates a reader with the current snapshot.
    #[must_use]
    pub(crate) fn new(published: Arc<SharedSnapshot>) -> Self {
        let seen = published.generation.load(Ordering::Acquire);
        let snapshot = published.get();
        Self {
            published,
            seen,
            snapshot,
        }
    }

    /// Returns the latest snapshot. Costs one atomic load if nothing has changed.
    pub(crate) fn latest(&mut self) -> Arc<SleeveSnapshot> {
        let generation = self.published.generation.load(Ordering::Acquire);
        if generation != self.seen {
            self.snapshot = self.published.get();
            self.seen = generation;
        }

        Arc::clone(&self.snapshot)
    }
}
