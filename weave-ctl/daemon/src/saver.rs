//! Thread that saves the allocator's changes, so that the event loop never waits for the disk.
//!
//! Answers and messages that depend on unsaved changes are delayed until the changes are on disk. Changes made
//! meanwhile are saved together in the next transaction.

use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;

use anyhow::Context;
use tokio::sync::mpsc as async_mpsc;
use weave_ipam::persist::Changes;
use weave_mesh::ConnId;

use crate::store::{Store, StoreError};

/// Callback that sends an answer: `true` if the changes are on disk, `false` if they could not be saved.
pub(crate) type OnSaved = Box<dyn FnOnce(bool) + Send>;

/// Answers and messages that wait for the disk.
#[derive(Default)]
pub(crate) struct PendingOutput {
    /// Answers to clients.
    pub(crate) answers: Vec<OnSaved>,
    /// Encoded messages to neighbours.
    pub(crate) messages: Vec<(ConnId, Vec<u8>)>,
}

/// Handle of the thread.
pub(crate) struct Saver {
    jobs: mpsc::Sender<Changes>,
    results: async_mpsc::Receiver<Result<(), StoreError>>,
    thread: JoinHandle<()>,
    pending: Option<PendingOutput>,
}

impl Saver {
    /// Starts a thread that saves into the store.
    pub(crate) fn new(store: Arc<Store>) -> anyhow::Result<Self> {
        Self::start(move |changes| store.save_ipam(changes))
    }

    fn start(save: impl Fn(&Changes) -> Result<(), StoreError> + Send + 'static) -> anyhow::Result<Self> {
        let (jobs, job_queue) = mpsc::channel::<Changes>();
        let (done, results) = async_mpsc::channel(1);
        let thread = std::thread::Builder::new()
            .name("saver".to_owned())
            .spawn(move || {
                while let Ok(changes) = job_queue.recv() {
                    if done.blocking_send(save(&changes)).is_err() {
                        return;
                    }
                }
            })
            .context("cannot start the thread that saves changes")?;
        Ok(Self {
            jobs,
            results,
            thread,
            pending: None,
        })
    }

    /// Returns whether a save is in progress.
    pub(crate) fn is_busy(&self) -> bool {
        self.pending.is_some()
    }

    /// Starts to save changes; `pending` is returned by [`Saver::saved`].
    ///
    /// # Errors
    /// Fails if the thread has ended.
    pub(crate) fn save(&mut self, changes: Changes, pending: PendingOutput) -> anyhow::Result<()> {
        self.pending = Some(pending);
        self.jobs
            .send(changes)
            .context("the thread that saves changes has ended")
    }

    /// Waits for the current save; never completes if there is none. Cancel-safe. If the inner result is an error, none
    /// of the changes may become visible to other peers.
    ///
    /// # Errors
    /// Fails if the thread has ended.
    pub(crate) async fn saved(&mut self) -> anyhow::Result<(PendingOutput, Result<(), StoreError>)> {
        if self.pending.is_none() {
            std::future::pending::<()>().await;
        }
        let result = self.results.recv().await;
        let result = result.context("the thread that saves changes has ended")?;
        Ok((self.pending.take().unwrap_or_default(), result))
    }

    /// Waits for the current save, if any, and ends the thread.
    ///
    /// # Errors
    /// Same as [`Saver::saved`].
    pub(crate) async fn finish(mut self) -> anyhow::Result<(PendingOutput, Result<(), StoreError>)> {
        let pending = match self.is_busy() {
            true => self.saved().await,
            false => Ok((PendingOutput::default(), Ok(()))),
        };
        drop(self.jobs);
        // The thread ends at once, as its queue is closed.
        let _ = self.thread.join();
        pending
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering};

    use weave_ipam::persist::{Head, Persisted};
    use weave_types::address::Range;
    use weave_types::name::PeerName;

    use super::*;

    fn changes(seeds: u64) -> Changes {
        let name = |n| PeerName::from_u64(n).unwrap();
        Changes::all(Persisted::new(Head {
            peer: name(1),
            range: Range { start: 0, end: 64 },
            seeds: (1..=seeds).map(name).collect(),
        }))
    }

    #[tokio::test]
    async fn pending_output_returns_after_the_save() {
        let dir = tempfile::tempdir().unwrap();
        let store = Arc::new(Store::open(dir.path().join("weave.redb")).unwrap());
        let mut saver = Saver::new(store.clone()).unwrap();
        let seeds = || store.load().unwrap().ipam.unwrap().ring.seeds.len();
        let answered = Arc::new(AtomicU32::new(0));
        for n in 1..20 {
            let pending = PendingOutput {
                messages: vec![(n, vec![1])],
                ..counting(&answered)
            };
            saver.save(changes(n), pending).unwrap();
            assert!(saver.is_busy());
            let (pending, result) = saver.saved().await.unwrap();
            result.unwrap();
            assert_eq!(seeds(), usize::try_from(n).unwrap());
            assert_eq!(pending.messages, [(n, vec![1])]);
            pending.answers.into_iter().for_each(|answer| answer(true));
        }
        assert_eq!(answered.load(Ordering::SeqCst), 19);
        saver.save(changes(30), PendingOutput::default()).unwrap();
        saver.finish().await.unwrap().1.unwrap();
        assert_eq!(seeds(), 30);
    }

    fn counting(count: &Arc<AtomicU32>) -> PendingOutput {
        let count = count.clone();
        let answer: OnSaved = Box::new(move |_| {
            count.fetch_add(1, Ordering::SeqCst);
        });
        PendingOutput {
            answers: vec![answer],
            messages: Vec::new(),
        }
    }

    #[tokio::test]
    async fn a_slow_disk_does_not_block_the_loop() {
        let (disk, is_done) = mpsc::channel::<()>();
        let wait = std::sync::Mutex::new(is_done);
        let mut saver = Saver::start(move |_| {
            let _ = wait.lock().unwrap().recv();
            Ok(())
        })
        .unwrap();
        let answered = Arc::new(AtomicU32::new(0));
        saver.save(changes(1), counting(&answered)).unwrap();
        // The loop processes other events while the write is blocked.
        for _ in 0..10 {
            tokio::select! {
                biased;
                _ = saver.saved() => panic!("saved() returned before the write had finished"),
                () = tokio::task::yield_now() => {}
            }
            assert!(saver.is_busy() && answered.load(Ordering::SeqCst) == 0);
        }
        disk.send(()).unwrap();
        let (pending, _) = saver.saved().await.unwrap();
        assert_eq!(pending.answers.len(), 1);
    }

    #[tokio::test]
    async fn saving_continues_after_a_full_disk() {
        let full = std::sync::atomic::AtomicBool::new(true);
        let mut saver = Saver::start(move |_| match full.swap(false, Ordering::SeqCst) {
            true => Err(StoreError::Io("/d/weave.redb".into(), "full".to_owned())),
            false => Ok(()),
        })
        .unwrap();
        let answered = Arc::new(AtomicU32::new(0));
        for works in [false, true] {
            saver.save(changes(1), counting(&answered)).unwrap();
            let (pending, result) = saver.saved().await.unwrap();
            assert_eq!((pending.answers.len(), result.is_ok()), (1, works));
        }
        assert_eq!(
            answered.load(Ordering::SeqCst),
            0,
            "the event loop runs the callbacks, not the saver"
        );
    }
}
