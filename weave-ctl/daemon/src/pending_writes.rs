//! Background writes of names, other peers' addresses and network policy to the store. The event loop does not wait for
//! them.

use std::time::Duration;

use serde_json::json;
use tokio::task::JoinHandle;
use weave_api::backend::BackendError;
use weave_types::Now;

use super::core::Daemon;
use super::event::{Answer, Event};
use crate::store::{self, Store, StoreError};

/// Minimum interval between writes of peers: many peers appear when a cluster starts.
const PEERS_INTERVAL: Duration = Duration::from_secs(2);
/// Delay after a failed write.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// Callback that receives the result of a write.
type OnWritten = Box<dyn FnOnce(Result<(), BackendError>) + Send>;

/// Updates that are not on disk yet.
#[derive(Default)]
pub(super) struct PendingWrites {
    /// Callbacks to run when all of `updates` is on disk.
    waiting: Vec<OnWritten>,
    /// New values by key; `None` removes the key.
    pub(super) updates: store::Updates,
    saving: Option<JoinHandle<Result<(), (StoreError, store::Updates)>>>,
    not_before: Now,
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
    pub(super) async fn write_pending(&mut self) {
        let now = self.now();
        self.queue_names();
        if self.storage.pending.peers_not_before <= now && self.queue_peers() {
            self.storage.pending.peers_not_before = now + PEERS_INTERVAL;
        }
        if let Some(saving) = self.storage.pending.saving.take_if(|saving| saving.is_finished()) {
            self.on_written(saving).await;
        }
        let pending = &mut self.storage.pending;
        if pending.saving.is_none() && !pending.updates.is_empty() && pending.not_before <= now {
            let (store, updates) = (self.storage.store.clone(), std::mem::take(&mut pending.updates));
            let (waiting, events) = (std::mem::take(&mut pending.waiting), self.events.clone());
            pending.saving = Some(tokio::task::spawn_blocking(move || {
                let saved = store.save_updates(&updates);
                for notify in waiting {
                    notify(check_disk(&store));
                }
                // Starts the next write, if updates have arrived meanwhile.
                events.offer(Event::WritesDone);
                saved.map_err(|error| (error, updates))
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
            self.on_written(saving).await;
        }
        self.queue_names();
        self.queue_peers();
        self.queue_policy();
        if !self.storage.pending.updates.is_empty()
            && let Err(error) = self.storage.store.save_updates(&self.storage.pending.updates)
        {
            tracing::warn!("cannot save the latest names and peers for the next launch: {error}");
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

    async fn on_written(&mut self, saving: JoinHandle<Result<(), (StoreError, store::Updates)>>) {
        if let Ok(Err((error, updates))) = saving.await {
            self.storage.pending.not_before = self.now() + RETRY_DELAY;
            // Newer values take precedence.
            for (key, value) in updates {
                self.storage.pending.updates.entry(key).or_insert(value);
            }
            self.record_failure(Err(error.into()));
        }
    }
}
