//! Heartbeats that show whether the daemon makes progress (control.md 8.7).
//!
//! The loop feeds the watchdog once a second. A thread passes that on to systemd and to the standby process, one of
//! which kills the daemon after [`TIMEOUT`] without a heartbeat. On a busy host the loop is slow but still turns.
//!
//! Some steps of the start compute for a long time without a pause, such as the kernel's verification of the BPF
//! programs. Until the loop runs, the use of processor time therefore counts as progress too.

use std::io;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, SyncSender};
use std::time::{Duration, Instant};

use nix::time::{ClockId, clock_gettime};
use sd_notify::NotifyState;

use crate::standby::Link;

/// Interval between heartbeats.
pub(crate) const INTERVAL: Duration = Duration::from_secs(1);
/// Time without a heartbeat after which the daemon counts as hung. `weave.service` has the same value.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(20);
/// Time after which a start counts as hung, even if it seems to make progress.
const START_TIMEOUT: Duration = Duration::from_secs(300);
/// Processor time that counts as progress of the start. Passing on a heartbeat takes much less.
const MIN_WORK: Duration = Duration::from_millis(20);

/// Part of the daemon that feeds the watchdog.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Phase {
    Start,
    Loop,
}

/// Handle of the thread.
#[derive(Clone)]
pub(crate) struct Watchdog(SyncSender<Phase>);

impl Watchdog {
    pub(crate) fn start(standby: Link) -> io::Result<Self> {
        let (sender, feeds) = mpsc::sync_channel(1);
        std::thread::Builder::new()
            .name("watchdog".to_owned())
            .spawn(move || relay(&feeds, &standby))?;
        Ok(Self(sender))
    }

    /// Reports progress. Never blocks.
    pub(crate) fn feed(&self, phase: Phase) {
        let _ = self.0.try_send(phase);
    }

    /// Runs a step of the start, and feeds the watchdog unless the step blocks its thread. Waits for other programs
    /// have timeouts of their own.
    pub(crate) async fn during<T>(&self, step: impl Future<Output = T>) -> T {
        let mut step = std::pin::pin!(step);
        loop {
            self.feed(Phase::Start);
            if let Ok(result) = tokio::time::timeout(INTERVAL, &mut step).await {
                return result;
            }
        }
    }
}

fn relay(feeds: &Receiver<Phase>, standby: &Link) {
    let mut starting_since = Some(Instant::now());
    let mut work_at_heartbeat = Duration::ZERO;
    loop {
        match feeds.recv_timeout(2 * INTERVAL) {
            Ok(Phase::Loop) => starting_since = None,
            Ok(Phase::Start) => starting_since = starting_since.or(Some(Instant::now())),
            Err(RecvTimeoutError::Timeout) => {
                if starting_since.is_none() || processor_time() < work_at_heartbeat + MIN_WORK {
                    continue;
                }
            }
            Err(RecvTimeoutError::Disconnected) => return,
        }
        if starting_since.is_some_and(|since| since.elapsed() > START_TIMEOUT) {
            continue;
        }
        work_at_heartbeat = processor_time();
        standby.heartbeat();
        // systemd's watchdog begins when the service is ready; until then its start timeout has the same role.
        let extension = NotifyState::ExtendTimeoutUsec(TIMEOUT.as_micros() as u32);
        let _ = sd_notify::notify(&[NotifyState::Watchdog, extension]);
    }
}

fn processor_time() -> Duration {
    clock_gettime(ClockId::CLOCK_PROCESS_CPUTIME_ID).map_or(Duration::ZERO, Duration::from)
}
