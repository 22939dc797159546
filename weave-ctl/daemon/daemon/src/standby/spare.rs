//! Spare process that takes over if the standby process crashes or hangs. It exists only while nothing else would notice
//! that: after `weave stop`, on a host without systemd.

use std::io::{self, ErrorKind, Read as _, Write as _};
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::net::UnixStream;
use std::process::Child;
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use weave_types::paths::Paths;

use super::STANDBY;

/// Environment variable that makes a standby process the spare of the one with this process ID.
const VARIABLE: &str = "WEAVE_SPARE_OF";
/// Silence is counted in intervals, so that time in which the whole host stood still counts only once. Docker must get its
/// answer within 5 s.
const INTERVAL: Duration = Duration::from_millis(500);
const MAX_SILENT_INTERVALS: u32 = 5;
/// Number of heartbeats without an echo after which the spare is replaced. It must have time to start.
const MAX_UNANSWERED: u32 = 10;

/// Handle of the spare process, which ends when this is dropped.
pub(super) struct Spare {
    process: Child,
    heartbeats: UnixStream,
    /// Number of heartbeats since the last echo.
    unanswered: u32,
}

impl Spare {
    pub(super) fn start(paths: &Paths) -> io::Result<Self> {
        let (heartbeats, receiver) = UnixStream::pair()?;
        heartbeats.set_nonblocking(true)?;
        let mut command = super::command(paths);
        command.env(VARIABLE, std::process::id().to_string());
        let process = command.stdin(OwnedFd::from(receiver)).spawn()?;
        Ok(Self {
            process,
            heartbeats,
            unanswered: 0,
        })
    }

    /// Fails if the spare process has ended, or hangs.
    pub(super) fn heartbeat(&mut self) -> io::Result<()> {
        match self.heartbeats.read(&mut [0; 64]) {
            Ok(1..) => self.unanswered = 0,
            _ => self.unanswered += 1,
        }
        if self.unanswered > MAX_UNANSWERED {
            return Err(ErrorKind::TimedOut.into());
        }
        self.heartbeats.write_all(&[0])
    }
}

impl Drop for Spare {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// Returns the ID of the process whose spare this one is.
pub(super) fn watched_process() -> Option<i32> {
    std::env::var(VARIABLE).ok()?.parse().ok()
}

/// Waits until the watched process has crashed or hangs, and kills it. Returns false if it was ended on purpose.
pub(super) fn wait_for_failure(paths: &Paths, watched: i32) -> io::Result<bool> {
    let mut heartbeats = UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    heartbeats.set_read_timeout(Some(INTERVAL))?;
    let mut silent_intervals = 0;
    while silent_intervals < MAX_SILENT_INTERVALS {
        match heartbeats.read(&mut [0; 64]) {
            Ok(1..) => {
                silent_intervals = 0;
                // The next read notices if the process has gone.
                let _ = heartbeats.write_all(&[0]);
            }
            Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => {
                silent_intervals += 1
            }
            Ok(0) | Err(_) => break,
        }
    }
    if STANDBY.pid(&paths.run_dir) == Some(watched) {
        let _ = kill(Pid::from_raw(watched), Signal::SIGKILL);
    }
    Ok(STANDBY.recorded_pid(&paths.run_dir) == Some(watched))
}
