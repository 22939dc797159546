//! Loop of a worker thread. One thread serves both directions: the TAP returns a flow's replies on
//! the queue that has delivered its requests, so acknowledgements wake no second thread.

use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::time::{Duration, Instant};

use weave_types::Now;

use super::incoming::{IncomingHalf, RECEIVE_BUFFER_LEN};
use super::outgoing::{OutgoingHalf, READ_BUFFER_LEN};
use super::shared::WorkerSockets;
use super::socket::{FamilySocket, WaitTimeout, wait};
use super::tap::Tap;

/// Time for which a thread busy-polls after a packet, because waking the thread up costs more than
/// handling the next packet.
const POLL_TIME: Duration = Duration::from_micros(60);
/// If polling is interrupted for this long, another task has had the core for a whole time slice.
/// Polling then hurts, because a thread that wakes from sleep would have preempted that task.
const CONTENDED: Duration = Duration::from_millis(1);
/// After such an interruption, polling pauses for this multiple of its length.
const PAUSE_FACTOR: u32 = 100;
const MAX_PAUSE: Duration = Duration::from_secs(1);
/// Number of consecutive polls without a packet at which the back-off stops growing.
const MAX_MISSES: u32 = 8;

/// Decides when busy polling is worthwhile.
#[derive(Default)]
struct PollBackoff {
    misses: u32,
    /// Number of upcoming waits that skip polling.
    skips: u32,
    paused_until: Now,
}

impl PollBackoff {
    /// Counts a wait, and returns whether it begins with polling.
    fn begin_wait(&mut self, now: Now) -> bool {
        let polls = self.skips == 0 && now >= self.paused_until;
        self.skips = self.skips.saturating_sub(1);
        polls
    }

    fn on_hit(&mut self) {
        self.misses = 0;
    }

    fn on_miss(&mut self) {
        self.misses = (self.misses + 1).min(MAX_MISSES);
        // The first two misses cause no back-off, because a local reply may be quick even if the
        // remote one is not.
        self.skips = 2u32.pow(self.misses) / 8;
    }

    fn on_contention(&mut self, now: Now, delay: Duration) {
        self.paused_until = now + (delay * PAUSE_FACTOR).min(MAX_PAUSE);
    }
}

/// Waits for descriptors, by polling at first.
struct Poller {
    backoff: PollBackoff,
    start: Instant,
    /// Whether polling is used at all. With one core, or a CPU quota of one, it would take time
    /// away from the process that sends the next packet.
    has_several_cores: bool,
}

impl Poller {
    fn wait<const N: usize>(&mut self, on: [Option<BorrowedFd<'_>>; N]) -> io::Result<[bool; N]> {
        let began = self.start.elapsed();
        if !self.has_several_cores || !self.backoff.begin_wait(began) {
            return wait(on, WaitTimeout::Never);
        }

        let ready = wait(on, WaitTimeout::Immediate)?;
        if ready.contains(&true) {
            return Ok(ready);
        }

        loop {
            std::thread::yield_now();
            let now = self.start.elapsed();
            let waited = now.saturating_sub(began);
            if waited >= CONTENDED {
                self.backoff.on_contention(now, waited);
            }

            let ready = wait(on, WaitTimeout::Immediate)?;
            if ready.contains(&true) {
                self.backoff.on_hit();
                return Ok(ready);
            }
            if waited >= POLL_TIME {
                self.backoff.on_miss();
                return wait(on, WaitTimeout::Never);
            }
        }
    }
}

/// Moves packets until `stop` is closed.
///
/// # Errors
///
/// Returns an error if the TAP has been removed.
pub(crate) fn run(
    tap: &Tap,
    sockets: &WorkerSockets,
    mut outgoing: OutgoingHalf,
    mut incoming: IncomingHalf,
    stop: BorrowedFd<'_>,
) -> io::Result<()> {
    let mut frame = vec![0; READ_BUFFER_LEN];
    let mut packets = vec![0; RECEIVE_BUFFER_LEN];

    let [df, df6] = sockets.df.both();
    let [fragmenting, fragmenting6] = sockets.fragmenting.both();
    let sockets = [df, df6, fragmenting, fragmenting6];
    let [a, b, c, d] = sockets.map(|socket| socket.map(FamilySocket::as_fd));
    let descriptors = [Some(stop), Some(tap.as_fd()), a, b, c, d];

    let mut poller = Poller {
        backoff: PollBackoff::default(),
        start: Instant::now(),
        has_several_cores: std::thread::available_parallelism().is_ok_and(|cores| cores.get() > 1),
    };

    loop {
        let [is_stopped, has_frames, ready @ ..] = poller.wait(descriptors)?;
        if is_stopped {
            return Ok(());
        }

        for (socket, is_ready) in sockets.into_iter().zip(ready) {
            if is_ready && let Some(socket) = socket {
                incoming.process_batch(socket, &mut packets);
            }
        }
        if has_frames {
            outgoing.process_batch(&mut frame)?;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fruitless_polling_becomes_rare_until_it_pays_again() {
        let mut backoff = PollBackoff::default();
        let mut waits = 0;

        for _ in 0..100 {
            backoff.on_miss();
            while !backoff.begin_wait(Now::ZERO) {
                waits += 1;
            }
        }
        assert!(waits > 2500, "{waits}");

        backoff.on_hit();
        backoff.on_miss();
        assert!(backoff.begin_wait(Now::ZERO));
    }

    #[test]
    fn polling_pauses_while_other_tasks_need_the_core() {
        let mut backoff = PollBackoff::default();
        backoff.on_contention(Now::ZERO, Duration::from_millis(4));
        backoff.on_hit();

        assert!(!backoff.begin_wait(Duration::from_millis(399)));
        assert!(backoff.begin_wait(Duration::from_millis(400)));
    }
}
