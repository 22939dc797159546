//! Queue between the daemon's loop, which owns the [`Node`](weave_node::Node), and all other tasks.
//!
//! Tasks use a `NodeHandle` to send events and requests to the node, and have no other access to
//! it. The loop receives them from the `NodeInbox`, through which it also returns the answers.
#![forbid(unsafe_code)]

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use tokio::sync::{Mutex, MutexGuard, broadcast, mpsc, oneshot, watch};
use weave_names::clock::ZoneClock;
use weave_names::zone::SharedZone;
use weave_node::names::ZoneUpdate;
use weave_node::{NodeInput, NodeRequest, Reply, RequestError, RequestId};
use weave_os::channel::QueueOrDiscard as _;
use weave_os::channel::SendOrDiscard as _;
use weave_types::address::Range;
use weave_types::name::PeerName;
use weave_types::network::Networks;

pub mod peer_names;
mod requests;

pub use requests::{AllocateOptions, ExistingTargets, IfRemoved, RemovalMode};

/// Capacity of the queue; senders wait when it is full.
const CAPACITY: usize = 1024;
/// Maximum number of times that a request is repeated after the disk has failed.
const MAX_RETRIES: usize = 3;

/// Maximum number of unicast messages from other peers that are queued for the reader.
const MAX_UNICASTS: usize = 1024;
/// Once this many unicast messages are queued, new messages larger than 16 KiB are dropped.
const MAX_LARGE_UNICASTS: usize = 64;

type Unicast = (PeerName, Vec<u8>);
type Answer = oneshot::Sender<Result<Reply, RequestError>>;

/// A type that can be extracted from the node's `Reply` to a request.
trait ReplyValue: TryFrom<Reply, Error = RequestError> {}
impl<T: TryFrom<Reply, Error = RequestError>> ReplyValue for T {}

/// Sending end of the queue. Cheap to clone. Dropping the future of a request cancels the request.
#[derive(Clone)]
pub struct NodeHandle {
    queue: mpsc::Sender<(NodeInput, Option<Answer>)>,
    next_request: Arc<AtomicU64>,
    unicasts: Arc<Mutex<mpsc::Receiver<Unicast>>>,
    zone: WatchedZone,
    networks: watch::Sender<Arc<Networks>>,
    shortages: broadcast::Sender<Range>,
}

/// Receiving end of the queue, with the clients that wait for an answer.
pub struct NodeInbox {
    queue: mpsc::Receiver<(NodeInput, Option<Answer>)>,
    waiting: HashMap<RequestId, Answer>,
    unicasts: mpsc::Sender<Unicast>,
    zone: WatchedZone,
    networks: watch::Sender<Arc<Networks>>,
    shortages: broadcast::Sender<Range>,
}

/// The DNS zone, together with a channel that notifies subscribers when the zone changes.
#[derive(Clone)]
struct WatchedZone {
    answers: SharedZone,
    changes: watch::Sender<()>,
}

/// Returns the time since the first call.
fn monotonic_time() -> Duration {
    static START: LazyLock<Instant> = LazyLock::new(Instant::now);
    START.elapsed()
}

/// Creates a queue.
#[must_use]
pub fn channel() -> (NodeHandle, NodeInbox) {
    let (sender, queue) = mpsc::channel(CAPACITY);
    let zone = WatchedZone {
        answers: SharedZone::new(ZoneClock(monotonic_time)),
        changes: watch::Sender::default(),
    };
    let networks = watch::Sender::default();
    let shortages = broadcast::Sender::new(CAPACITY);
    let (unicasts, unicast_receiver) = mpsc::channel(MAX_UNICASTS);

    let handle = NodeHandle {
        queue: sender,
        zone: zone.clone(),
        networks: networks.clone(),
        shortages: shortages.clone(),
        unicasts: Arc::new(Mutex::new(unicast_receiver)),
        next_request: Arc::new(AtomicU64::new(1)),
    };
    let inbox = NodeInbox {
        queue,
        waiting: HashMap::new(),
        unicasts,
        zone,
        networks,
        shortages,
    };

    (handle, inbox)
}

impl NodeInbox {
    /// Waits for the next input; `None` if all handles are gone. Cancel-safe.
    pub async fn next(&mut self) -> Option<NodeInput> {
        let (input, answer) = self.queue.recv().await?;
        Some(self.register(input, answer))
    }

    /// Returns the next input if there is one.
    pub fn try_next(&mut self) -> Option<NodeInput> {
        let (input, answer) = self.queue.try_recv().ok()?;
        Some(self.register(input, answer))
    }

    fn register(&mut self, input: NodeInput, answer: Option<Answer>) -> NodeInput {
        match (&input, answer) {
            (NodeInput::Request(id, _), Some(answer)) => drop(self.waiting.insert(*id, answer)),
            (NodeInput::Cancel(id), _) => drop(self.waiting.remove(id)),
            _ => {}
        }
        input
    }

    /// Changes what the DNS server answers.
    pub fn update_zone(&self, update: ZoneUpdate) {
        update.apply(&mut self.zone.answers.write());
        self.zone.changes.send_replace(());
    }

    /// Tells the subscribers of [`NodeHandle::shortages`], if there are any.
    pub fn report_shortage(&self, range: Range) {
        let _no_subscribers = self.shortages.send(range);
    }

    /// Replaces the table of named networks.
    pub fn update_networks(&self, networks: Arc<Networks>) {
        self.zone.answers.write().networks = Arc::clone(&networks);
        self.zone.changes.send_replace(());
        self.networks.send_replace(networks);
    }

    /// Queues a unicast message from another peer, or drops it if too many are queued already.
    pub fn deliver(&self, from: PeerName, message: Vec<u8>) {
        let is_small = message.len() <= 16 << 10;
        if is_small || MAX_UNICASTS - self.unicasts.capacity() < MAX_LARGE_UNICASTS {
            #[expect(
                clippy::let_underscore_must_use,
                reason = "peers must not be able to block the node, and they repeat their requests"
            )]
            let _ = self.unicasts.try_send((from, message));
        }
    }

    /// Sends the result of a request to its client, if the client is still waiting.
    pub fn answer(&mut self, id: RequestId, result: Result<Reply, RequestError>) {
        if let Some(answer) = self.waiting.remove(&id) {
            answer.send_or_discard(result);
        }
    }
}

/// Cancels the `pending` request when dropped. Set `pending` to `None` once the reply has arrived.
struct CancelOnDrop<'a> {
    node: &'a NodeHandle,
    pending: Option<RequestId>,
}

impl Drop for CancelOnDrop<'_> {
    fn drop(&mut self) {
        if let Some(id) = self.pending
            && let Err(mpsc::error::TrySendError::Full((cancel, _))) =
                self.node.queue.try_send((NodeInput::Cancel(id), None))
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            let node = self.node.clone();
            runtime.spawn(async move { node.tell(cancel).await });
        }
    }
}

impl NodeHandle {
    /// Returns the zone from which the DNS server answers queries.
    #[must_use]
    pub fn zone(&self) -> &SharedZone {
        &self.zone.answers
    }

    /// Returns a receiver that is notified after each change of [`Self::zone`].
    #[must_use]
    pub fn zone_changes(&self) -> watch::Receiver<()> {
        self.zone.changes.subscribe()
    }

    /// Returns the named networks. The table is empty until the loop's first turn;
    /// [`Self::started`] waits for that.
    #[must_use]
    pub fn networks(&self) -> Arc<Networks> {
        Arc::clone(&self.networks.borrow())
    }

    /// Returns a receiver that is notified after each change of [`Self::networks`].
    #[must_use]
    pub fn network_changes(&self) -> watch::Receiver<Arc<Networks>> {
        self.networks.subscribe()
    }

    /// Returns a receiver of the ranges in which a request, on any host, finds no free address.
    #[must_use]
    pub fn shortages(&self) -> broadcast::Receiver<Range> {
        self.shortages.subscribe()
    }

    /// Returns the queue of other peers' messages to the [unicast channel](weave_node::unicast),
    /// which has one reader at a time.
    pub async fn unicasts(&self) -> MutexGuard<'_, mpsc::Receiver<Unicast>> {
        self.unicasts.lock().await
    }

    /// Queues an input, waiting while the queue is full. Does nothing after the loop has ended.
    pub async fn tell(&self, input: NodeInput) {
        self.queue.send_or_discard((input, None)).await;
    }

    /// Queues an input, or drops it if the queue is full. Use this for events that will be
    /// repeated.
    pub fn offer(&self, input: NodeInput) {
        #[expect(
            clippy::let_underscore_must_use,
            reason = "the caller accepts the loss"
        )]
        let _ = self.queue.try_send((input, None));
    }

    /// Sends a request and returns the value of its reply.
    ///
    /// # Errors
    /// The error of the request, or [`RequestError::Stopping`] if the loop ends first.
    async fn ask<T: ReplyValue>(&self, request: NodeRequest) -> Result<T, RequestError> {
        let id = self.next_request.fetch_add(1, Ordering::Relaxed);
        let (answer, reply) = oneshot::channel();
        #[expect(
            clippy::let_underscore_must_use,
            reason = "if the loop has ended, the reply fails below"
        )]
        let _ = self
            .queue
            .send((NodeInput::Request(id, request), Some(answer)))
            .await;

        let mut guard = CancelOnDrop {
            node: self,
            pending: Some(id),
        };
        let reply = reply.await;
        guard.pending = None;

        reply.unwrap_or(Err(RequestError::Stopping))?.try_into()
    }

    /// Like `ask`, but retries if the node could not save its state. A failed save makes the node
    /// refuse all pending requests, even those that need no disk. Before each retry, the node is
    /// asked to attempt the save again.
    ///
    /// # Errors
    /// Same as [`Self::ask`].
    async fn ask_with_retry<T: ReplyValue>(
        &self,
        request: impl Fn() -> NodeRequest,
    ) -> Result<T, RequestError> {
        for tries in 0..MAX_RETRIES {
            match self.ask(request()).await {
                Err(RequestError::NotSaved(_)) => {}
                result => return result,
            }

            match self.ask::<()>(NodeRequest::RetryDisk).await {
                Err(error) if tries > 0 => return Err(error),
                _ => {}
            }
        }

        self.ask(request()).await
    }
}
