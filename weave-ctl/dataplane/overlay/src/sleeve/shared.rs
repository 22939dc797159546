//! Context of a sleeve worker thread: sockets, counters and settings.

use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use parking_lot::Mutex;
use weave_paths::SessionId;
use weave_types::Now;
use weave_types::name::PeerName;

use super::allowed::AddressRefusals;
use super::counters::ThreadCounters;
use super::packet::Df;
use super::queued::QueuedFrames;
use super::socket::DualSocket;
use super::{FrameSource, PathEvent};

/// Callback for special frames and path MTU changes, called by the worker threads.
pub(crate) type OnPathEvent = Arc<dyn Fn(SessionId, PathEvent) + Send + Sync>;

/// Callback for another protocol that shares sleeve's port. It returns true if it has taken the
/// datagram. It must not block.
pub(crate) type Divert = Box<dyn Fn(SocketAddr, &[u8]) -> bool + Send + Sync>;

/// Callback for the first frames to a peer whose path opens on demand, called by the worker
/// threads. It must not block.
pub(crate) type OnDemand = Box<dyn Fn(PeerName) + Send + Sync>;

/// Sockets of one worker.
pub(crate) struct WorkerSockets {
    /// Sockets with DF set: packets are never fragmented.
    pub(crate) df: DualSocket,
    /// Sockets without DF: the kernel may fragment packets.
    pub(crate) fragmenting: DualSocket,
    /// Sockets for sending VXLAN packets.
    pub(crate) vxlan: DualSocket,
}

/// Context of one worker thread.
#[derive(Clone)]
pub(crate) struct ThreadContext {
    /// Name of this host.
    pub(crate) own_name: PeerName,
    /// Source of the forwarding decisions.
    pub(crate) source: FrameSource,
    /// Mask of the traffic class bits that are copied from a frame to its outer packet.
    pub(crate) copied: u8,
    /// Sockets of the worker.
    pub(crate) sockets: Arc<WorkerSockets>,
    /// Counters of this thread.
    pub(crate) counters: Arc<ThreadCounters>,
    /// Events for the daemon's event loop.
    pub(crate) events: OnPathEvent,
    /// Callback that sees each received datagram before sleeve does.
    pub(crate) divert: Arc<OnceLock<Divert>>,
    pub(crate) on_demand: Arc<OnceLock<OnDemand>>,
    /// Frames of all threads that wait for a path.
    pub(crate) queued: Arc<Mutex<QueuedFrames>>,
    /// The last address that each host has used without permission. Shared by all threads.
    pub(crate) refusals: Arc<AddressRefusals>,
    /// Start time of the engine.
    pub(crate) start: Instant,
}

impl ThreadContext {
    /// Returns the sockets of the DF or the fragmentable path.
    #[must_use]
    pub(crate) fn socket(&self, df: Df) -> &DualSocket {
        if df == Df::Set {
            &self.sockets.df
        } else {
            &self.sockets.fragmenting
        }
    }

    /// Returns the time since the engine's start.
    #[must_use]
    pub(crate) fn now(&self) -> Now {
        self.start.elapsed()
    }
}
