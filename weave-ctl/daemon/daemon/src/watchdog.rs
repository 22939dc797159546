//! Heartbeats that show whether the daemon makes progress (control.md 8.7).
//!
//! The daemon's main loop feeds the watchdog once a second. The watchdog's thread then sends a
//! heartbeat to the standby process, and to systemd or the supervisor, which kill the daemon after
//! [`TIMEOUT`] without one.
//!
//! On an overloaded host a single step can take longer than that, and a new daemon would only have
//! to repeat it. So a thread that computes, or waits for a processor or a disk, counts as progress
//! too, for up to five minutes.

use std::io;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, SyncSender};
use std::time::{Duration, Instant};

use nix::errno::Errno;
use nix::sys::socket::{MsgFlags, send};
use procfs::process::Process;
use sd_notify::NotifyState;
use tokio::sync::watch;

use crate::standby::StandbyLink;

/// Interval between heartbeats.
pub const INTERVAL: Duration = Duration::from_secs(1);
/// Time without a heartbeat after which the daemon counts as hung. `weave.service` has the same
/// value.
pub const TIMEOUT: Duration = Duration::from_secs(20);
/// Environment variable that the supervisor sets when the daemon's standard input is a socket to
/// the supervisor. The daemon writes one byte to that socket for each heartbeat.
pub const SUPERVISOR_VARIABLE: &str = "WATCHDOG_ON_STDIN";
/// Time after which startup, or one iteration of the main loop, counts as hung even if the daemon
/// is busy.
const BUSY_TIMEOUT: Duration = Duration::from_secs(300);

#[derive(Clone, Copy)]
struct WatchdogState {
    /// Time until which heartbeats are sent during startup; `None` once the main loop runs.
    start_deadline: Option<Instant>,
    has_lost_supervisor: bool,
}

impl WatchdogState {
    fn is_starting(self) -> bool {
        self.start_deadline
            .is_some_and(|deadline| Instant::now() < deadline)
    }
}

/// Handle of the thread that sends the heartbeats.
#[derive(Clone)]
pub(crate) struct Watchdog {
    progress: SyncSender<()>,
    state: watch::Sender<WatchdogState>,
}

impl Watchdog {
    pub(crate) fn start(standby: StandbyLink) -> io::Result<Self> {
        let (progress, reports) = mpsc::sync_channel(1);
        let state = watch::Sender::new(WatchdogState {
            start_deadline: Some(Instant::now() + BUSY_TIMEOUT),
            has_lost_supervisor: false,
        });

        let shared = state.clone();
        std::thread::Builder::new()
            .name("watchdog".to_owned())
            .spawn(move || relay(&reports, &shared, &standby))?;
        Ok(Self { progress, state })
    }

    /// Reports that the main loop has completed an iteration. Never blocks.
    pub(crate) fn feed(&self) {
        self.state.send_modify(|state| state.start_deadline = None);
        #[expect(
            clippy::let_underscore_must_use,
            reason = "a full queue already signals progress"
        )]
        let _ = self.progress.try_send(());
    }

    /// Runs the startup future `work`, and sends heartbeats until the main loop takes over. The
    /// heartbeats stop if `work` blocks its thread. They continue while it waits for another
    /// program, because such waits have their own timeouts.
    pub(crate) async fn cover_start<T>(&self, mut work: impl Future<Output = T> + Unpin) -> T {
        self.state
            .send_modify(|state| state.start_deadline = Some(Instant::now() + BUSY_TIMEOUT));

        while self.state.borrow().is_starting() {
            #[expect(
                clippy::let_underscore_must_use,
                reason = "a full queue already signals progress"
            )]
            let _ = self.progress.try_send(());
            if let Ok(result) = tokio::time::timeout(INTERVAL, &mut work).await {
                return result;
            }
        }

        work.await
    }

    /// Returns a message for the status report if nothing would restart the daemon after a crash.
    pub(crate) fn failure(&self) -> Option<String> {
        let text = "the process weave-supervise has ended, so nothing would restart the daemon. Run 'weave restart'";
        self.state
            .borrow()
            .has_lost_supervisor
            .then(|| text.to_owned())
    }
}

fn relay(reports: &Receiver<()>, state: &watch::Sender<WatchdogState>, standby: &StandbyLink) {
    let has_supervisor = std::env::var_os(SUPERVISOR_VARIABLE).is_some();
    let mut reported_at = Instant::now();

    loop {
        let has_report = match reports.recv_timeout(2 * INTERVAL) {
            Ok(()) => true,
            Err(RecvTimeoutError::Timeout) => false,
            Err(RecvTimeoutError::Disconnected) => return,
        };

        if has_report {
            reported_at = Instant::now();
        } else if reported_at.elapsed() >= BUSY_TIMEOUT || !has_busy_thread() {
            continue;
        }

        // The standby process gets no heartbeat while the main loop is merely busy, so that it
        // takes over answering Docker and the containers.
        if has_report || state.borrow().is_starting() {
            standby.heartbeat();
        }

        let flags = MsgFlags::MSG_DONTWAIT | MsgFlags::MSG_NOSIGNAL;
        if has_supervisor && send(libc::STDIN_FILENO, &[0], flags) == Err(Errno::EPIPE) {
            state.send_modify(|state| state.has_lost_supervisor = true);
        }
        // systemd's watchdog only starts once the service is ready. Until then the start timeout
        // applies, so extend that too.
        let extension = NotifyState::ExtendTimeoutUsec(TIMEOUT.as_micros() as u32);
        if sd_notify::watchdog_enabled().is_some()
            && let Err(error) = sd_notify::notify(&[NotifyState::Watchdog, extension])
        {
            tracing::warn!(%error, "cannot notify systemd");
        }
    }
}

/// Returns whether another thread of this process is runnable, or waits for a disk
/// (`proc_pid_stat(5)`).
fn has_busy_thread() -> bool {
    let own = nix::unistd::gettid().as_raw();
    let threads = Process::myself().and_then(|process| process.tasks());
    let mut others = threads
        .into_iter()
        .flatten()
        .flatten()
        .filter(|thread| thread.tid != own);
    others.any(|thread| {
        thread
            .stat()
            .is_ok_and(|stat| matches!(stat.state, 'R' | 'D'))
    })
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};

    use super::*;

    #[test]
    fn a_thread_that_computes_counts_as_progress() {
        let is_done = AtomicBool::new(false);

        let is_busy = std::thread::scope(|scope| {
            scope.spawn(|| {
                while !is_done.load(Ordering::Relaxed) {
                    std::hint::spin_loop();
                }
            });

            let is_busy = (0..1000).any(|_| has_busy_thread());
            is_done.store(true, Ordering::Relaxed);
            is_busy
        });

        assert!(is_busy);
    }
}
