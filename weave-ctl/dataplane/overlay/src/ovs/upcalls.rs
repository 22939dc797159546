//! Thread that receives the upcalls of Open vSwitch (flow misses and heartbeats), and reads the
//! flows back.

use std::io::{self, PipeReader, PipeWriter};
use std::os::fd::{AsFd, AsRawFd};
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use weave_netlink::openvswitch::UpcallSocket;
use weave_paths::SAMPLE_INTERVAL;

use super::OnHeartbeat;
use super::kernel::KernelFlows;

/// Maximum number of upcalls from one socket before the others have their turn.
const BATCH: usize = 64;
/// If serving all sockets once takes longer than this, the thread pauses afterwards, just as it
/// does after a full batch.
const LONG_TURN: Duration = Duration::from_millis(5);
/// Interval at which the flows are read back while no frames are sent.
const READ_BACK_INTERVAL: Duration = Duration::from_secs(1);
/// Minimum pause after reading back, as a multiple of its duration. Large tables are read less
/// often.
const READ_BACK_PAUSE_FACTOR: u32 = 50;
/// Maximum pause after reading the flows back.
const MAX_PAUSE: Duration = Duration::from_secs(10);

/// Sources of upcalls. Each has its own socket, so that a flood from one does not displace the
/// others.
#[derive(Clone, Copy)]
pub(super) enum UpcallQueue {
    Heartbeats,
    Bridge,
    Sleeve,
    Vxlan,
}

/// State of the thread.
pub(super) struct UpcallReceiver {
    /// Sockets in the order of [`UpcallQueue`].
    pub sockets: [UpcallSocket; 4],
    /// Datapath state, shared with the backend.
    pub kernel: Arc<Mutex<KernelFlows>>,
    /// Called for each received heartbeat.
    pub on_heartbeat: OnHeartbeat,
}

/// Running thread, which ends when this value is dropped.
pub(super) struct UpcallThread(Option<(PipeWriter, JoinHandle<()>)>);

impl Drop for UpcallThread {
    fn drop(&mut self) {
        if let Some((stop, thread)) = self.0.take() {
            drop(stop);
            let _panic_was_printed = thread.join();
        }
    }
}

impl UpcallReceiver {
    pub(super) fn start(self) -> io::Result<UpcallThread> {
        let (stopped, stop) = io::pipe()?;
        let thread = thread::Builder::new().name("ovs-upcalls".to_owned());
        Ok(UpcallThread(Some((
            stop,
            thread.spawn(move || self.run(&stopped))?,
        ))))
    }

    fn run(mut self, stopped: &PipeReader) {
        let mut earliest = Instant::now();
        let mut due = Instant::now();

        while self.wait(stopped, due.saturating_duration_since(Instant::now())) {
            let started = Instant::now();
            let mut is_flooded = false;
            for queue in 0..self.sockets.len() {
                match self.process_batch(queue) {
                    Ok(()) => is_flooded = true,
                    Err(error) if error.raw_os_error() == Some(libc::ENOBUFS) => {
                        // The socket has overflowed. So many misses may mean that flows were
                        // deleted, so read the flows back as soon as possible.
                        self.kernel.lock().status.overflows += 1;
                        due = earliest;
                    }
                    Err(_would_block) => {}
                }
            }

            if is_flooded || started.elapsed() > LONG_TURN {
                // Pause for as long as the work took, so that misses use at most half a core and
                // the daemon's loop can get the lock.
                thread::sleep(started.elapsed().min(READ_BACK_INTERVAL / 10));
            }

            let started = Instant::now();
            if due <= started {
                self.read_back();
                earliest =
                    Instant::now() + (started.elapsed() * READ_BACK_PAUSE_FACTOR).min(MAX_PAUSE);

                let is_sampled = self.kernel.lock().flows.statistics.is_sampled();
                let interval = if is_sampled {
                    SAMPLE_INTERVAL
                } else {
                    READ_BACK_INTERVAL
                };
                due = earliest.max(started + interval);
            }
        }
    }

    /// Waits for an upcall, at most for `limit`. Returns false if the thread has to end.
    fn wait(&self, stopped: &PipeReader, limit: Duration) -> bool {
        let [a, b, c, d] = self.sockets.each_ref().map(AsFd::as_fd);
        let mut polled = [stopped.as_fd(), a, b, c, d].map(|fd| libc::pollfd {
            fd: fd.as_raw_fd(),
            events: libc::POLLIN,
            revents: 0,
        });
        let milliseconds = limit.as_millis() as i32 + 1;

        // SAFETY: the array has the given length. After an error no event is set, as after a
        // timeout.
        unsafe { libc::poll(polled.as_mut_ptr(), polled.len() as _, milliseconds) };
        polled[0].revents == 0
    }

    /// Handles [`BATCH`] upcalls from one socket. Returns the error of [`UpcallSocket::receive`],
    /// which is `WouldBlock` if fewer were waiting.
    fn process_batch(&mut self, queue: usize) -> io::Result<()> {
        for _ in 0..BATCH {
            let [key, frame] = self.sockets[queue].receive()?;
            let heartbeat =
                self.kernel
                    .lock()
                    .on_upcall(key, frame, queue != UpcallQueue::Heartbeats as usize);
            if let Some(heartbeat) = heartbeat {
                (self.on_heartbeat)(heartbeat);
            }
        }
        Ok(())
    }

    fn read_back(&self) {
        let mut kernel = self.kernel.lock();
        let failure = kernel.read_back().err().map(|error| error.to_string());

        if let Some(error) = failure.as_ref()
            && kernel.status.error.is_none()
        {
            tracing::warn!(%error, "cannot update the flows of Open vSwitch, trying again");
        }
        kernel.status.error = failure;
    }
}
