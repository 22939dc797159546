//! Background writes of names, other peers' addresses and network policy to the store. The event loop does not wait for
//! them.

use std::time::Duration;

use serde_json::json;
use tokio::task::JoinHandle;
use weave_api::backend::BackendError;
use weave_types::Now;

use super::core::Daemon;
use super::event::{Answer, Event};
use crate::store::{self, Store};

/// Minimum interval between writes of peers: many peers appear when a cluster starts.
const PEERS_INTERVAL: Duration = Duration::from_secs(2);

/// Callback that receives the result of a write.
type OnWritten = Box<dyn FnOnce(Result<(), BackendError>) + Send>;

/// Updates that are not on disk yet.
#[derive(Default)]
pub(super) struct PendingWrites {
    /// Callbacks to run when all of `updates` is on disk.
    waiting: Vec<OnWritten>,
    /// New values by key; `None` removes the key.
    pub(super) updates: store::Updates,
    saving: Option<JoinHandle<()>>,
    peers_not_before: Now,
}

/// Fails if the disk does not accept writes; updates are then kept in memory only.
pub(super) fn check_disk(store: &Store) -> Result<(), BackendError> {
    match store.write_failure() {
        None => Ok(()),
        Some(failure) => Err(BackendError::NotSaved(failure.why)),
    }
}

impl Daemon {
    /// Queues changed names and peers, and starts to write them unless a write is in progress.
    pub(super) fn write_pending(&mut self) {
        let now = self.now();
        self.queue_names();
        if self.storage.pending.peers_not_before <= now && self.queue_peers() {
            self.storage.pending.peers_not_before = now + PEERS_INTERVAL;
        }
        let pending = &mut self.storage.pending;
        pending.saving.take_if(|saving| saving.is_finished());
        if pending.saving.is_none() && !pending.updates.is_empty() {
            let (store, updates) = (self.storage.store.clone(), std::mem::take(&mut pending.updates));
            let (waiting, events) = (std::mem::take(&mut pending.waiting), self.events.clone());
            pending.saving = Some(tokio::task::spawn_blocking(move || {
                store.save_updates(&updates);
                for notify in waiting {
                    notify(check_disk(&store));
                }
                // Wakes the loop, which starts the next write if updates have arrived meanwhile.
                events.offer(Event::WritesDone);
            }));
        } else if pending.saving.is_none() && pending.updates.is_empty() {
            for notify in std::mem::take(&mut pending.waiting) {
                notify(Ok(()));
            }
        }
    }

    /// Answers a call when all updates so far are on disk.
    pub(super) fn answer_when_written(&mut self, answer: Answer<()>) {
        let notify = move |result| drop(answer.send(result));
        self.storage.pending.waiting.push(Box::new(notify));
    }

    /// Writes all remaining updates before the daemon ends.
    pub(super) async fn finish_writes(&mut self) {
        if let Some(saving) = self.storage.pending.saving.take() {
            let _ = saving.await;
        }
        self.queue_names();
        self.queue_peers();
        self.queue_policy();
        if !self.storage.pending.updates.is_empty() {
            self.storage.store.save_updates(&self.storage.pending.updates);
        }
    }

    /// Queues the addresses of other peers for saving. Returns whether they had changed.
    fn queue_peers(&mut self) -> bool {
        let peers = self.mesh.take_known_peers();
        let known = peers.map(|peers| (store::KEY_REMEMBERED.to_owned(), Some(json!(peers))));
        let is_new = known.is_some();
        self.storage.pending.updates.extend(known);
        is_new
    }
}
