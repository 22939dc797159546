//! Channel through which other tasks send events and calls to the task that owns the tracker.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use tokio::sync::oneshot::error::RecvError;
use tokio::sync::{mpsc, oneshot};
use weave_containers::{
    AddressRequest, CallAnswer, CallId, ContainerId, EndpointId, JoinAdmission, JoinRequest,
    StartRefusal, TrackerEvent,
};
use weave_os::channel::SendOrDiscard as _;

/// Event for the tracker.
pub(crate) struct TrackerMessage {
    pub(crate) event: TrackerEvent,
    /// Receiver of the answer, if the event is a call.
    pub(crate) reply: Option<(CallId, oneshot::Sender<CallAnswer>)>,
}

/// Queue of the tracker's task. It can be unbounded, because that task only ever waits for the
/// node's queue, and when that is full the senders are blocked as well.
pub(crate) type Inbox = mpsc::UnboundedReceiver<TrackerMessage>;

/// Sender of events. Clones share the queue.
#[derive(Clone)]
pub(crate) struct LifecycleHandle {
    queue: mpsc::UnboundedSender<TrackerMessage>,
    next_call: Arc<AtomicU64>,
}

/// Call about a container, which is withdrawn when this is dropped.
struct ContainerCall {
    handle: LifecycleHandle,
    call: CallId,
    container: ContainerId,
    answer: oneshot::Receiver<CallAnswer>,
}

impl Drop for ContainerCall {
    fn drop(&mut self) {
        self.handle.send(TrackerEvent::CallWithdrawn {
            call: self.call,
            container: self.container.clone(),
        });
    }
}

/// Start of a container that a client of the API proxy is about to request from Docker.
pub(crate) struct PendingStart(ContainerCall);

impl LifecycleHandle {
    pub(crate) fn new() -> (Self, Inbox) {
        let (queue, inbox) = mpsc::unbounded_channel();
        let next_call = Arc::default();

        (Self { queue, next_call }, inbox)
    }

    /// Passes on an event. Does nothing once the task has ended.
    pub(crate) fn send(&self, event: TrackerEvent) {
        self.queue
            .send_or_discard(TrackerMessage { event, reply: None });
    }

    fn call(
        &self,
        event_for: impl FnOnce(CallId) -> TrackerEvent,
    ) -> (CallId, oneshot::Receiver<CallAnswer>) {
        let call = CallId(self.next_call.fetch_add(1, Ordering::Relaxed));
        let (reply, answer) = oneshot::channel();

        // If the task has ended, the reply is dropped, which wakes the caller.
        self.queue.send_or_discard(TrackerMessage {
            event: event_for(call),
            reply: Some((call, reply)),
        });

        (call, answer)
    }

    fn call_about(
        &self,
        id: &ContainerId,
        event_for: impl FnOnce(CallId, ContainerId) -> TrackerEvent,
    ) -> ContainerCall {
        let container = id.clone();
        let (call, answer) = self.call(|call| event_for(call, container.clone()));

        ContainerCall {
            handle: self.clone(),
            call,
            container,
            answer,
        }
    }

    /// Handles Docker's call `Join`. Returns `None` if the daemon is ending.
    pub(crate) async fn join(
        &self,
        request: JoinRequest,
    ) -> Option<Result<JoinAdmission, StartRefusal>> {
        self.admission(|call| TrackerEvent::Join { call, request })
            .await
    }

    /// Handles Docker's call `RequestAddress` on a named network. Returns `None` if the daemon is
    /// ending.
    pub(crate) async fn request_address(
        &self,
        request: AddressRequest,
    ) -> Option<Result<JoinAdmission, StartRefusal>> {
        self.admission(|call| TrackerEvent::RequestAddress { call, request })
            .await
    }

    async fn admission(
        &self,
        event_for: impl FnOnce(CallId) -> TrackerEvent,
    ) -> Option<Result<JoinAdmission, StartRefusal>> {
        let (_, answer) = self.call(event_for);

        match answer.await {
            Ok(CallAnswer::Join(result)) => Some(result),
            _ => None,
        }
    }

    /// Handles Docker's call `EndpointOperInfo`.
    pub(crate) async fn endpoint_info(&self, endpoint: EndpointId) {
        let (_, answer) = self.call(|call| TrackerEvent::EndpointInfo { call, endpoint });
        until_answered(answer).await;
    }

    /// Waits until no starting container needs this daemon.
    pub(crate) async fn wait_for_starts(&self) {
        let (_, answer) = self.call(TrackerEvent::AwaitStarts);
        until_answered(answer).await;
    }

    /// Registers a client that is about to start the container with this full ID.
    #[must_use]
    pub(crate) fn expect_start(&self, id: &ContainerId) -> PendingStart {
        PendingStart(
            self.call_about(id, |call, container| TrackerEvent::ProxyStart {
                call,
                container,
            }),
        )
    }

    /// Waits until the container with this full ID has neither a pending start nor an update.
    pub(crate) async fn wait_until_idle(&self, id: &ContainerId) {
        let mut call = self.call_about(id, |call, container| TrackerEvent::AwaitIdle {
            call,
            container,
        });
        until_answered(&mut call.answer).await;
    }
}

/// Waits for an answer that has no content, or for the end of the tracker's task.
async fn until_answered(answer: impl Future<Output = Result<CallAnswer, RecvError>>) {
    if answer.await.is_err() {
        tracing::debug!("the container tracker has ended");
    }
}

impl PendingStart {
    /// Waits for the attachment, after Docker has answered that the container was started.
    ///
    /// # Errors
    /// The reason why the container could not be attached.
    pub(crate) async fn wait_for_attachment(mut self) -> Result<(), String> {
        self.0.handle.send(TrackerEvent::ProxyStartConfirmed {
            call: self.0.call,
            container: self.0.container.clone(),
        });

        match (&mut self.0.answer).await {
            Ok(CallAnswer::Attachment(result)) => result,
            _ => Err("weave is stopping".to_owned()),
        }
    }
}
