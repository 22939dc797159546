//! Containers that have to be looked at, and the clients of the Docker API proxy that wait for that. No I/O.
//!
//! Each event asks for a *turn*, in which the watcher inspects the container and brings its interfaces up to date. A
//! container has one turn at a time; events that arrive meanwhile share the next one.
//!
//! A container is *idle* when all its events are done, *due* when one is not, and *busy* while a [`Turn`] exists.
//! Only [`Turn::finish`] marks events as done, so a dropped turn loses none. An idle container without clients has no
//! entry.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Notify, watch};

use crate::proxy::Failure;

/// Time after the start of a container at which its event counts as lost. Under load, Docker drops events that it
/// cannot pass on in time.
const EVENT_TIMEOUT: Duration = Duration::from_secs(1);

/// Turns and waiting clients, by container. Clones share their state.
#[derive(Clone, Default)]
pub(crate) struct Tracker {
    /// Only containers with a turn or a client have an entry.
    entries: watch::Sender<BTreeMap<String, Entry>>,
    /// Notified when the events of Docker are needed at once, because a client is about to start a container.
    pub(crate) events_needed: Arc<Notify>,
}

/// Progress of one container. Events are numbered from 1.
#[derive(Clone, Default)]
struct Entry {
    asked: u64,
    /// Number of the latest event that was a start.
    started: u64,
    /// Number of the latest event whose turn has ended.
    done: u64,
    is_busy: bool,
    clients: usize,
    /// Reason why the container could not be attached, for the clients.
    failure: Option<String>,
}

/// Right to work on one container. Dropping it unfinished leaves its events to the next turn.
pub(crate) struct Turn {
    tracker: Tracker,
    /// Full ID of the container.
    pub(crate) id: String,
    number: u64,
    /// Whether the container has just started.
    pub(crate) is_start: bool,
    /// Whether a client waits for the result.
    pub(crate) has_clients: bool,
}

/// Start of a container that a client is about to request from Docker. Dropping it withdraws the client.
pub(crate) struct PendingStart {
    tracker: Tracker,
    id: String,
    /// Number of the latest event before the start.
    before: u64,
}

impl Tracker {
    fn update<T: Default>(&self, id: &str, change: impl FnOnce(&mut Entry) -> T) -> T {
        let mut result = T::default();
        self.entries.send_modify(|entries| {
            let entry = entries.entry(id.to_owned()).or_default();
            result = change(entry);
            if entry.clients == 0 && !entry.is_busy && entry.done == entry.asked {
                entries.remove(id);
            }
        });
        result
    }

    /// Waits until the entry of a container, or the default entry, meets a condition, and returns it.
    async fn wait(&self, id: &str, is_met: impl Fn(&Entry) -> bool) -> Entry {
        let get = |all: &BTreeMap<_, Entry>| all.get(id).cloned().unwrap_or_default();
        let mut entries = self.entries.subscribe();
        let found = entries.wait_for(|all| is_met(&get(all))).await;
        found.map(|all| get(&all)).unwrap_or_default()
    }

    /// Asks for a turn.
    pub(crate) fn ask(&self, id: &str) {
        self.update(id, |entry| entry.asked += 1);
    }

    /// Asks for a turn for a container that has just started.
    pub(crate) fn ask_after_start(&self, id: &str) {
        self.update(id, |entry| {
            entry.asked += 1;
            entry.started = entry.asked;
        });
    }

    /// Asks for a turn if one is under way, which may add to a container that has ended.
    pub(crate) fn ask_if_busy(&self, id: &str) {
        self.update(id, |entry| entry.asked += u64::from(entry.is_busy));
    }

    /// Waits for a container that needs a turn and has none.
    pub(crate) async fn next(&self) -> Turn {
        let mut changes = self.entries.subscribe();
        loop {
            let is_due = |(_, entry): &(&String, &Entry)| !entry.is_busy && entry.done < entry.asked;
            let due = changes
                .borrow_and_update()
                .iter()
                .find(is_due)
                .map(|(id, _)| id.clone());
            if let Some(id) = due {
                let entry = self.update(&id, |entry| {
                    entry.is_busy = true;
                    entry.clone()
                });
                return Turn {
                    tracker: self.clone(),
                    id,
                    number: entry.asked,
                    is_start: entry.started > entry.done,
                    has_clients: entry.clients > 0,
                };
            }
            // The sender lives as long as `self`.
            let _ = changes.changed().await;
        }
    }

    /// Registers a client that is about to start the container with this full ID.
    #[must_use]
    pub(crate) fn expect_start(&self, id: &str) -> PendingStart {
        self.events_needed.notify_one();
        let before = self.update(id, |entry| {
            entry.clients += 1;
            entry.failure = None;
            entry.asked
        });
        PendingStart {
            tracker: self.clone(),
            id: id.to_owned(),
            before,
        }
    }

    /// Waits until the container has neither a pending start nor a turn.
    pub(crate) async fn wait_until_idle(&self, id: &str) {
        self.wait(id, |entry| entry.clients == 0 && entry.done == entry.asked)
            .await;
    }
}

impl Turn {
    /// Completes when another turn has been asked for.
    pub(crate) async fn outdated(&self) {
        let is_outdated = |entry: &Entry| entry.asked > self.number;
        self.tracker.wait(&self.id, is_outdated).await;
    }

    /// Ends the turn. `failure` is the reason why the container could not be attached.
    pub(crate) fn finish(self, failure: Option<String>) {
        self.tracker.update(&self.id, |entry| {
            entry.done = self.number;
            if failure.is_some() {
                entry.failure = failure;
            }
        });
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        self.tracker.update(&self.id, |entry| entry.is_busy = false);
    }
}

impl PendingStart {
    /// Waits for the attachment, after Docker has answered that the container was started.
    ///
    /// # Errors
    /// The reason why the container could not be attached.
    pub(crate) async fn wait_for_attachment(self) -> Result<(), Failure> {
        let tracker = &self.tracker;
        let id = &self.id;
        let event = tracker.wait(id, |entry| entry.started > self.before);
        if tokio::time::timeout(EVENT_TIMEOUT, event).await.is_err() {
            tracing::info!(container = %id, "attaching a container without a start event from Docker");
            tracker.ask_after_start(id);
        }
        let entry = tracker.wait(id, |entry| entry.done >= entry.started).await;
        entry.failure.map_or(Ok(()), |why| Err(Failure::Other(why)))
    }
}

impl Drop for PendingStart {
    fn drop(&mut self) {
        self.tracker.update(&self.id, |entry| entry.clients -= 1);
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn a_client_gets_the_failure_of_its_start_although_later_turns_succeed() {
        let tracker = Tracker::default();
        let client = tracker.expect_start("a");
        tracker.ask_after_start("a");
        let turn = tracker.next().await;
        assert!(turn.is_start && turn.has_clients);
        tracker.ask_if_busy("a");
        assert!(tracker.next().now_or_never().is_none(), "two turns at once");
        turn.outdated().await;
        turn.finish(Some("no".to_owned()));
        let turn = tracker.next().await;
        assert!(!turn.is_start);
        turn.finish(None);
        assert_eq!(client.wait_for_attachment().await.unwrap_err().to_string(), "no");
        assert!(tracker.entries.borrow().is_empty());
    }

    #[tokio::test]
    async fn an_unfinished_start_is_left_to_the_next_turn() {
        let tracker = Tracker::default();
        tracker.ask_if_busy("idle");
        tracker.ask_after_start("a");
        drop(tracker.next().await);
        assert!(tracker.wait_until_idle("a").now_or_never().is_none());
        let turn = tracker.next().await;
        assert!(turn.is_start && turn.id == "a");
        turn.finish(None);
        drop(tracker.expect_start("a"));
        assert!(tracker.entries.borrow().is_empty());
    }
}
