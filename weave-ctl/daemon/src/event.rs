//! Events of the daemon's loop, and the queue that carries them.

use std::net::SocketAddr;

use tokio::sync::{mpsc, oneshot};
use weave_api::backend::BackendError;
use weave_mesh::ConnId;
use weave_mesh::handshake::Features;
use weave_mesh::message::Message;
use weave_mesh::targets::ResolvedPeer;
use weave_mesh::transport::{Connected, Reservation};
use weave_overlay::sleeve::PathEvent;
use weave_types::address::Cidr;

use super::core::Daemon;
use super::repairs::Repairs;

/// Capacity of the event queue; senders wait when it is full.
const CAPACITY: usize = 1024;

/// Event from a background task, a connection, or the API.
pub(crate) enum Event {
    /// A handshake has succeeded.
    HandshakeDone {
        /// Dialled address; `None` for an accepted connection.
        dialled: Option<SocketAddr>,
        connected: Box<Connected>,
        /// Features of the peer.
        features: Box<Features>,
        /// ID that this host chose for the connection.
        our_conn_id: u64,
    },
    /// The host name of a direct peer has resolved for the first time, or to a new address.
    Resolved(ResolvedPeer),
    /// The host name of a direct peer cannot be resolved.
    ResolveFailed {
        /// Host name as the user wrote it.
        name: String,
        error: String,
    },
    /// Dialling or the handshake has failed.
    DialFailed {
        target: SocketAddr,
        error: String,
        /// Whether TCP was connected.
        connected: bool,
    },
    /// The handshake of an accepted connection has failed.
    AcceptFailed { remote: SocketAddr, error: String },
    /// A message has arrived on a connection.
    Received {
        conn: ConnId,
        message: Message,
        /// Memory reserved for the message until it has been handled.
        reservation: Option<Reservation>,
    },
    /// A connection has been closed by an error.
    Closed { conn: ConnId, error: String },
    /// A connection's writer has sent a message and can take another.
    WriterFree { conn: ConnId },
    /// Sleeve has received a control packet.
    Sleeve { conn: ConnId, arrived: PathEvent },
    /// Open vSwitch has received a heartbeat.
    Heartbeat(weave_common::Heartbeat),
    /// A call from the API or a background task.
    Call(CallPhase, Call),
    /// A background write of DNS names, peers or network policy has finished.
    WritesDone,
    /// The initial peers are set.
    PeersSet,
    /// Containers that were already attached when the daemon started, with their addresses.
    ContainersFound(Vec<(String, Vec<Cidr>)>),
    /// A background task has restored host state that another program had changed.
    Repaired(Repairs),
}

/// Channel for the reply to a call.
pub type Answer<T> = oneshot::Sender<Result<T, BackendError>>;

/// Earliest time at which the loop may run a call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CallPhase {
    /// Immediately.
    AtOnce,
    /// After the daemon has set its initial peers and found all attached containers, because the reply depends on them.
    Started,
}

/// Closure that the loop runs with access to its state; the closure sends the reply.
pub type Call = Box<dyn FnOnce(&mut Daemon) + Send>;

/// Sender of the event queue.
#[derive(Clone)]
pub(crate) struct Events(mpsc::Sender<Event>);

impl Events {
    /// Creates an event queue.
    #[must_use]
    pub(crate) fn new() -> (Self, mpsc::Receiver<Event>) {
        let (sender, receiver) = mpsc::channel(CAPACITY);
        (Self(sender), receiver)
    }

    /// Queues an event, waiting while the queue is full. Does nothing after the loop has ended.
    pub(crate) async fn send(&self, event: Event) {
        let _ = self.0.send(event).await;
    }

    /// Runs `call` in the loop and returns its reply.
    ///
    /// # Errors
    /// The error of the call, or [`BackendError::Stopping`] if the loop ends first.
    pub async fn ask<T: Send + 'static>(
        &self,
        when: CallPhase,
        call: impl FnOnce(&mut Daemon, Answer<T>) + Send + 'static,
    ) -> Result<T, BackendError> {
        let (answer, result) = oneshot::channel();
        let call: Call = Box::new(move |daemon| call(daemon, answer));
        self.send(Event::Call(when, call)).await;
        result.await.unwrap_or(Err(BackendError::Stopping))
    }

    /// Queues an event unless the queue is full; for events that are sent again anyway.
    pub(crate) fn offer(&self, event: Event) {
        let _ = self.0.try_send(event);
    }

    /// Queues an event without blocking, in a background task if the queue is full.
    pub(crate) fn send_later(&self, event: Event) {
        if let Err(mpsc::error::TrySendError::Full(event)) = self.0.try_send(event)
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            let events = self.clone();
            runtime.spawn(async move { events.send(event).await });
        }
    }
}
