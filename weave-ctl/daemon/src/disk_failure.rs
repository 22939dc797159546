//! Operation during disk failures (full, read-only): requests that need the disk are refused, everything else
//! continues, and normal operation resumes automatically.

use std::sync::Arc;
use std::time::Duration;

use weave_ipam::allocator::CHANNEL;
use weave_mesh::outgoing::has_local_state;
use weave_types::Now;

use super::core::Daemon;
use super::saver::PendingOutput;
use crate::store::StoreError;

/// Interval between attempts to save.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// Minimum interval between log lines about an unstable disk.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// State of a disk failure.
#[derive(Default)]
pub(super) struct DiskFailure {
    /// Time of the next attempt; `None` while the disk works.
    retry: Option<Now>,
    /// Time of the last log line.
    logged_at: Option<Now>,
    /// Whether the current failure has been logged.
    is_logged: bool,
}

impl DiskFailure {
    pub(super) fn next_deadline(&self) -> Option<Now> {
        self.retry
    }
}

impl Daemon {
    /// Handles the result of a save.
    pub(super) fn saved(
        &mut self,
        pending: PendingOutput,
        result: Result<(), StoreError>,
    ) -> anyhow::Result<()> {
        match result {
            Ok(()) => {
                self.send_output(pending);
                Ok(())
            }
            Err(_) => self.roll_back(pending),
        }
    }

    /// Rolls the allocator back to the saved state, as after a crash. This is safe because other peers have not seen
    /// the newer state. All pending calls are refused; the API repeats them, and those that need no disk then succeed.
    fn roll_back(&mut self, pending: PendingOutput) -> anyhow::Result<()> {
        let on_disk = self.storage.store.load()?.ipam;
        let answers = self.answers();
        if let Some(ipam) = &mut self.channels.ipam {
            ipam.undo(on_disk);
        }
        self.mesh.discard_unsent(CHANNEL);
        self.pause_allocator();
        self.refuse_pending();
        pending
            .answers
            .into_iter()
            .chain(answers)
            .for_each(|answer| answer(false));
        for (conn, body) in pending.messages {
            if !has_local_state(&body, self.local.name, CHANNEL) {
                self.transport.connections.send(conn, body);
            }
        }
        Ok(())
    }

    /// Pauses the allocator while nothing can be saved. Called only when all of its changes are on disk.
    pub(super) fn pause_allocator(&mut self) {
        let Some(trouble) = self
            .storage
            .store
            .write_failure()
            .filter(|_| self.storage.failure.retry.is_none())
        else {
            return;
        };
        let now = self.now();
        self.storage.failure.retry = Some(now + RETRY_INTERVAL);
        if let Some(ipam) = &mut self.channels.ipam {
            ipam.set_read_only(true);
        }
        let logged_at = self.storage.failure.logged_at;
        self.storage.failure.is_logged =
            logged_at.is_none_or(|logged_at| now.saturating_sub(logged_at) >= LOG_INTERVAL);
        if self.storage.failure.is_logged {
            self.storage.failure.logged_at = Some(now);
            tracing::error!(
                "nothing can be saved: {}. Requests that change state are refused until the disk works again; everything else continues",
                trouble.why
            );
        }
    }

    /// Resumes normal operation once changes can be saved again.
    pub(super) fn resume_allocator(&mut self) {
        if self.storage.failure.retry.is_none() || self.storage.store.write_failure().is_some() {
            return;
        }
        self.storage.failure.retry = None;
        if let Some(ipam) = &mut self.channels.ipam {
            ipam.set_read_only(false);
        }
        if self.storage.failure.is_logged {
            tracing::info!("changes can be saved again");
        }
        // Claims addresses in use that could not be recorded meanwhile.
        self.find_attached();
    }

    /// Periodically tries to save again, in the background.
    pub(super) fn retry_save(&mut self) {
        let now = self.now();
        if self.storage.failure.retry.is_some_and(|at| at <= now) {
            self.storage.failure.retry = Some(now + RETRY_INTERVAL);
            let store = Arc::clone(&self.storage.store);
            // [`Daemon::resume_allocator`] reads the result.
            tokio::task::spawn_blocking(move || store.recover());
        }
    }
}
