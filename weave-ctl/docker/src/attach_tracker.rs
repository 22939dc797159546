//! Attachment attempts under way, and the clients of the Docker API proxy that wait for them. No I/O.
//!
//! Containers created through the proxy run the wait helper, which delays their command until they are attached. The
//! daemon attaches them whenever they start (control.md 4.3). For each container there is at most one attempt at a
//! time.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::{Notify, oneshot};

/// Time from the start of a container until Docker's start event counts as lost.
const EVENT_TIMEOUT: Duration = Duration::from_secs(10);

/// Result of an attachment; the error is a text for the client.
pub type Outcome = Result<(), String>;

/// Attachment attempts and waiting clients, by container. Clones share their state.
#[derive(Clone, Default)]
pub struct AttachTracker(Arc<Inner>);

#[derive(Default)]
struct Inner {
    table: Mutex<Table>,
    /// Notified when an attempt or a pending start ends.
    ended: Notify,
    /// Notified when the events of Docker are needed at once.
    events_needed: Notify,
    /// Notified when a client has waited for [`EVENT_TIMEOUT`].
    overdue: Notify,
}

#[derive(Default)]
struct Table {
    next_number: u64,
    /// Only containers with a pending start or an attempt have an entry.
    entries: BTreeMap<String, Entry>,
}

#[derive(Default)]
struct Entry {
    pending: BTreeMap<u64, Client>,
    attempt: Option<Attempt>,
}

struct Client {
    sender: oneshot::Sender<Outcome>,
    /// True once Docker has answered that the container was started.
    started: bool,
    /// True once the client has waited for [`EVENT_TIMEOUT`] after that answer.
    overdue: bool,
}

struct Attempt {
    /// True if the container was started again during the attempt.
    repeat: bool,
    /// True during the pause after a failed try.
    paused: bool,
    wake: Arc<Notify>,
}

/// Start of a container that a client is about to request from Docker. Dropping it withdraws the client.
pub(crate) struct PendingStart {
    tracker: AttachTracker,
    id: String,
    number: u64,
    receiver: oneshot::Receiver<Outcome>,
}

/// Clients that get the outcome of one attempt.
#[derive(Default)]
pub struct Clients(Vec<oneshot::Sender<Outcome>>);

impl Clients {
    /// True if no client waits any more.
    pub fn is_empty(&self) -> bool {
        self.0.iter().all(oneshot::Sender::is_closed)
    }

    /// Adds clients to the same attempt.
    pub fn extend(&mut self, others: Self) {
        self.0.extend(others.0);
    }

    fn send(self, outcome: &Outcome) {
        for sender in self.0 {
            // The client may have disconnected.
            let _ = sender.send(outcome.clone());
        }
    }
}

impl AttachTracker {
    /// Registers a client that is about to start the container with this full ID.
    #[must_use]
    pub(crate) fn expect_start(&self, id: &str) -> PendingStart {
        self.0.events_needed.notify_one();
        let (sender, receiver) = oneshot::channel();
        let mut table = self.lock();
        let number = table.next_number;
        table.next_number += 1;
        let client = Client {
            sender,
            started: false,
            overdue: false,
        };
        let entry = table.entries.entry(id.to_owned()).or_default();
        entry.pending.insert(number, client);
        PendingStart {
            tracker: self.clone(),
            id: id.to_owned(),
            number,
            receiver,
        }
    }

    /// Returns the notification that makes the reader of Docker's events reconnect at once, because a client is about
    /// to start a container.
    #[must_use]
    pub fn events_needed(&self) -> &Notify {
        &self.0.events_needed
    }

    /// Begins an attempt for a container that has started. Returns the notification that wakes the attempt from a
    /// pause, or `None` if an attempt is already under way; that attempt is then repeated.
    pub fn begin(&self, id: &str) -> Option<Arc<Notify>> {
        let mut table = self.lock();
        let entry = table.entries.entry(id.to_owned()).or_default();
        if let Some(attempt) = &mut entry.attempt {
            attempt.repeat = true;
            attempt.wake.notify_one();
            return None;
        }
        let wake = Arc::new(Notify::new());
        entry.attempt = Some(Attempt {
            repeat: false,
            paused: false,
            wake: wake.clone(),
        });
        Some(wake)
    }

    /// Removes and returns the clients that wait now, for the attempt to answer. Also clears the marks that the attempt
    /// is paused or must be repeated.
    pub fn take_clients(&self, id: &str) -> Clients {
        let mut table = self.lock();
        let Some(entry) = table.entries.get_mut(id) else {
            return Clients::default();
        };
        if let Some(attempt) = &mut entry.attempt {
            attempt.repeat = false;
            attempt.paused = false;
        }
        let pending = std::mem::take(&mut entry.pending);
        Clients(pending.into_values().map(|client| client.sender).collect())
    }

    /// Marks a failed attempt that is retried after a pause.
    pub fn pause(&self, id: &str) {
        if let Some(attempt) = self
            .lock()
            .entries
            .get_mut(id)
            .and_then(|entry| entry.attempt.as_mut())
        {
            attempt.paused = true;
        }
        self.0.ended.notify_waiters();
    }

    /// Ends an attempt and sends its outcome to the clients. Returns true if the attempt has to be repeated because
    /// the container was started again.
    pub fn end(&self, id: &str, clients: Clients, outcome: &Outcome) -> bool {
        let mut table = self.lock();
        let repeat = table.entries.get_mut(id).is_some_and(|entry| {
            let repeat = entry.attempt.as_ref().is_some_and(|attempt| attempt.repeat);
            if !repeat {
                entry.attempt = None;
            }
            repeat
        });
        table.remove_if_idle(id);
        drop(table);
        clients.send(outcome);
        self.0.ended.notify_waiters();
        repeat
    }

    /// Returns the containers that Docker has started for a client that still waits. If there is no attempt for such
    /// a container, its start event was lost.
    pub fn started_with_clients(&self) -> Vec<String> {
        let table = self.lock();
        let entries = table.entries.iter();
        let started = entries.filter(|(_, entry)| entry.pending.values().any(|client| client.started));
        started.map(|(id, _)| id.clone()).collect()
    }

    /// Waits until the start event of a container is overdue, and returns the container's ID once for each client.
    pub async fn next_overdue_start(&self) -> String {
        loop {
            for (id, entry) in &mut self.lock().entries {
                if entry
                    .pending
                    .values_mut()
                    .any(|client| std::mem::take(&mut client.overdue))
                {
                    return id.clone();
                }
            }
            self.0.overdue.notified().await;
        }
    }

    /// Waits until the container has neither a pending start nor an attempt, except an attempt that pauses.
    pub(crate) async fn wait_until_idle(&self, id: &str) {
        loop {
            let mut ended = std::pin::pin!(self.0.ended.notified());
            // Subscribe before the check, so that no notification is missed.
            ended.as_mut().enable();
            let idle = |entry: &Entry| {
                let paused = entry.attempt.as_ref().is_some_and(|attempt| attempt.paused);
                paused && entry.pending.is_empty()
            };
            if self.lock().entries.get(id).is_none_or(idle) {
                return;
            }
            ended.await;
        }
    }

    fn lock(&self) -> MutexGuard<'_, Table> {
        self.0.table.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Table {
    fn remove_if_idle(&mut self, id: &str) {
        let idle = |entry: &Entry| entry.pending.is_empty() && entry.attempt.is_none();
        if self.entries.get(id).is_some_and(idle) {
            self.entries.remove(id);
        }
    }
}

impl PendingStart {
    /// Waits for the attachment, after Docker has answered that the container was started.
    ///
    /// # Errors
    /// The reason why the container could not be attached.
    pub(crate) async fn wait_for_attachment(mut self) -> Outcome {
        self.update(|client| client.started = true);
        let outcome = match tokio::time::timeout(EVENT_TIMEOUT, &mut self.receiver).await {
            Ok(outcome) => outcome,
            Err(_) => {
                self.update(|client| client.overdue = true);
                self.tracker.0.overdue.notify_one();
                (&mut self.receiver).await
            }
        };
        outcome.unwrap_or_else(|_| Err("weave is stopping".to_owned()))
    }

    /// Changes the record of the client, unless an attempt has taken the client over.
    fn update(&self, change: impl FnOnce(&mut Client)) {
        if let Some(entry) = self.tracker.lock().entries.get_mut(&self.id)
            && let Some(client) = entry.pending.get_mut(&self.number)
        {
            change(client);
        }
    }
}

impl Drop for PendingStart {
    fn drop(&mut self) {
        let mut table = self.tracker.lock();
        if let Some(entry) = table.entries.get_mut(&self.id) {
            entry.pending.remove(&self.number);
        }
        table.remove_if_idle(&self.id);
        drop(table);
        self.tracker.0.ended.notify_waiters();
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn an_attempt_answers_the_clients_it_began_with() {
        let tracker = AttachTracker::default();
        let first = tracker.expect_start("a");
        assert!(tracker.begin("a").is_some());
        let clients = tracker.take_clients("a");
        assert!(!clients.is_empty());
        // A restart during the attempt.
        let second = tokio::spawn(tracker.expect_start("a").wait_for_attachment());
        assert!(tracker.begin("a").is_none(), "two attempts at once");
        assert!(tracker.end("a", clients, &Err("no".to_owned())), "not repeated");
        assert_eq!(first.wait_for_attachment().await, Err("no".to_owned()));
        let clients = tracker.take_clients("a");
        assert!(!tracker.end("a", clients, &Ok(())));
        assert_eq!(second.await.unwrap(), Ok(()));
        tracker.wait_until_idle("a").await;
        assert!(tracker.lock().entries.is_empty());
    }

    #[tokio::test]
    async fn a_dropped_pending_start_leaves_no_entry() {
        let tracker = AttachTracker::default();
        let pending = tracker.expect_start("a");
        let idle = tracker.wait_until_idle("a");
        let mut idle = std::pin::pin!(idle);
        assert!(futures_util::poll!(idle.as_mut()).is_pending());
        drop(pending);
        idle.await;
        assert!(tracker.lock().entries.is_empty() && tracker.take_clients("a").is_empty());
    }

    #[tokio::test]
    async fn a_paused_attempt_counts_as_idle_until_the_next_start() {
        let tracker = AttachTracker::default();
        assert!(tracker.begin("a").is_some());
        let mut clients = tracker.take_clients("a");
        {
            let mut idle = std::pin::pin!(tracker.wait_until_idle("a"));
            assert!(futures_util::poll!(idle.as_mut()).is_pending());
            tracker.pause("a");
            idle.await;
        }
        // The paused attempt takes over the next start.
        let attached = tokio::spawn(tracker.expect_start("a").wait_for_attachment());
        assert!(tracker.begin("a").is_none());
        clients.extend(tracker.take_clients("a"));
        let mut idle = std::pin::pin!(tracker.wait_until_idle("a"));
        assert!(futures_util::poll!(idle.as_mut()).is_pending());
        assert!(!tracker.end("a", clients, &Err("taken".to_owned())));
        idle.await;
        assert_eq!(attached.await.unwrap(), Err("taken".to_owned()));
    }

    #[tokio::test]
    async fn only_starts_that_docker_has_answered_are_listed() {
        let tracker = AttachTracker::default();
        let _pending = tracker.expect_start("a");
        let attached = tokio::spawn(tracker.expect_start("b").wait_for_attachment());
        while tracker.started_with_clients().is_empty() {
            tokio::task::yield_now().await;
        }
        assert_eq!(tracker.started_with_clients(), ["b"]);
        assert!(tracker.begin("b").is_some());
        let clients = tracker.take_clients("b");
        tracker.end("b", clients, &Ok(()));
        assert_eq!(attached.await.unwrap(), Ok(()));
    }
}
