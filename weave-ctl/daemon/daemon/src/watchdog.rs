//! Heartbeats that show whether the daemon makes progress (control.md 8.7).
//!
//! The loop feeds the watchdog once a second. A thread passes that on to the standby process, and to systemd or the
//! supervisor, which kill the daemon after [`TIMEOUT`] without a heartbeat. On a busy host the loop is slow but still
//! turns.
//!
//! Some steps of the start compute for a long time without a pause, such as the kernel's verification of the BPF
//! programs. Until the loop runs, the use of processor time therefore counts as progress too.

use std::io;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, SyncSender};
use std::time::{Duration, Instant};

use nix::errno::Errno;
use nix::sys::socket::{MsgFlags, send};
use nix::time::{ClockId, clock_gettime};
use sd_notify::NotifyState;
use tokio::sync::watch;

use crate::standby::Link;

/// Interval between heartbeats.
pub const INTERVAL: Duration = Duration::from_secs(1);
/// Time without a heartbeat after which the daemon counts as hung. `weave.service` has the same value.
pub const TIMEOUT: Duration = Duration::from_secs(20);
/// Environment variable by which the supervisor says that standard input is a socket, on which it expects one byte for
/// each heartbeat.
pub const SUPERVISOR_VARIABLE: &str = "WATCHDOG_ON_STDIN";
/// Time after which a start counts as hung, even if it seems to make progress.
const START_TIMEOUT: Duration = Duration::from_secs(300);
/// Processor time that counts as progress of the start. Passing on a heartbeat takes much less.
const MIN_WORK: Duration = Duration::from_millis(20);

#[derive(Clone, Copy)]
struct State {
    /// Time until which the start may send heartbeats; `None` once the loop runs.
    start_deadline: Option<Instant>,
    has_lost_supervisor: bool,
}

impl State {
    fn is_starting(self) -> bool {
        self.start_deadline
            .is_some_and(|deadline| Instant::now() < deadline)
    }
}

/// Handle of the thread.
#[derive(Clone)]
pub(crate) struct Watchdog {
    progress: SyncSender<()>,
    state: watch::Sender<State>,
}

impl Watchdog {
    pub(crate) fn start(standby: Link) -> io::Result<Self> {
        let (progress, reports) = mpsc::sync_channel(1);
        let state = watch::Sender::new(State {
            start_deadline: Some(Instant::now() + START_TIMEOUT),
            has_lost_supervisor: false,
        });
        let shared = state.clone();
        std::thread::Builder::new()
            .name("watchdog".to_owned())
            .spawn(move || relay(&reports, &shared, &standby))?;
        Ok(Self { progress, state })
    }

    /// Reports a turn of the loop. Never blocks.
    pub(crate) fn feed(&self) {
        self.state.send_modify(|state| state.start_deadline = None);
        let _ = self.progress.try_send(());
    }

    /// Runs `work`, and sends heartbeats until the loop takes over, unless `work` blocks its thread. Waits for other
    /// programs have timeouts of their own.
    pub(crate) async fn cover_start<T>(&self, mut work: impl Future<Output = T> + Unpin) -> T {
        self.state
            .send_modify(|state| state.start_deadline = Some(Instant::now() + START_TIMEOUT));
        while self.state.borrow().is_starting() {
            let _ = self.progress.try_send(());
            if let Ok(result) = tokio::time::timeout(INTERVAL, &mut work).await {
                return result;
            }
        }
        work.await
    }

    /// Returns why the daemon is unprotected, for the report.
    pub(crate) fn failure(&self) -> Option<String> {
        let text =
            "the process weave-supervise has ended, so nothing would restart the daemon. Run 'weave restart'";
        self.state.borrow().has_lost_supervisor.then(|| text.to_owned())
    }
}

fn relay(reports: &Receiver<()>, state: &watch::Sender<State>, standby: &Link) {
    let has_supervisor = std::env::var_os(SUPERVISOR_VARIABLE).is_some();
    let mut work_at_heartbeat = Duration::ZERO;
    loop {
        match reports.recv_timeout(2 * INTERVAL) {
            Ok(()) => {}
            Err(RecvTimeoutError::Timeout) => {
                if !state.borrow().is_starting() || processor_time() < work_at_heartbeat + MIN_WORK {
                    continue;
                }
            }
            Err(RecvTimeoutError::Disconnected) => return,
        }
        work_at_heartbeat = processor_time();
        standby.heartbeat();
        let flags = MsgFlags::MSG_DONTWAIT | MsgFlags::MSG_NOSIGNAL;
        if has_supervisor && send(libc::STDIN_FILENO, &[0], flags) == Err(Errno::EPIPE) {
            state.send_modify(|state| state.has_lost_supervisor = true);
        }
        // systemd's watchdog begins when the service is ready; until then its start timeout has the same role.
        let extension = NotifyState::ExtendTimeoutUsec(TIMEOUT.as_micros() as u32);
        if sd_notify::watchdog_enabled().is_some() {
            let _ = sd_notify::notify(&[NotifyState::Watchdog, extension]);
        }
    }
}

fn processor_time() -> Duration {
    clock_gettime(ClockId::CLOCK_PROCESS_CPUTIME_ID).map_or(Duration::ZERO, Duration::from)
}
