//! Finds and terminates the helper processes that outlive the daemon: the standby process and the
//! supervisor. Each kind has its own process name and a PID file in the run directory.

use std::ffi::CStr;
use std::fs;
use std::io;
use std::path::Path;
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

/// How long to wait for a process to exit after each signal.
const SIGNAL_TIMEOUT: Duration = Duration::from_secs(5);

/// The standby process (control.md 8.7).
pub const STANDBY: HelperProcess = HelperProcess {
    process: c"weave-standby",
    pid_file: "weave-standby.pid",
};

/// Kind of auxiliary process. A host runs at most one of each kind.
pub struct HelperProcess {
    /// Process name, at most 15 bytes.
    pub process: &'static CStr,
    /// Name of the PID file in the run directory.
    pub pid_file: &'static str,
}

impl HelperProcess {
    /// Renames the calling process, which is how other processes recognise it as this kind of
    /// helper.
    pub fn set_process_name(&self) {
        // SAFETY: the name is a NUL-terminated constant.
        unsafe { libc::prctl(libc::PR_SET_NAME, self.process.as_ptr()) };
    }

    /// Writes the PID file.
    ///
    /// # Errors
    /// If the run directory is missing, or the file cannot be written.
    pub fn write_pid_file(&self, run_dir: &Path, pid: u32) -> io::Result<()> {
        fs::write(run_dir.join(self.pid_file), format!("{pid}\n"))
    }

    /// Returns the PID of this helper, or `None` if it is not running.
    pub fn pid(&self, run_dir: &Path) -> Option<i32> {
        self.recorded_pid(run_dir)
            .filter(|pid| self.has_process_name(*pid))
    }

    /// Returns the PID in the PID file, without checking it. After a crash, the PID may be stale.
    pub fn recorded_pid(&self, run_dir: &Path) -> Option<i32> {
        let text = fs::read_to_string(run_dir.join(self.pid_file)).ok()?;
        text.trim().parse().ok()
    }

    /// Returns whether the process with this PID is alive and has this helper's name.
    fn has_process_name(&self, pid: i32) -> bool {
        let name = fs::read(format!("/proc/{pid}/comm"));
        // A process that has exited keeps its name until it is reaped. Its command line is empty
        // though, so use that to tell whether it is alive. One that is still exiting counts as
        // alive, because it may not have closed its sockets yet.
        let is_alive = fs::read(format!("/proc/{pid}/cmdline")).is_ok_and(|line| !line.is_empty())
            || crate::exiting::is_exiting(pid);

        is_alive && name.is_ok_and(|name| name.trim_ascii_end() == self.process.to_bytes())
    }

    /// Terminates the running process, if any, and removes the PID file.
    pub fn end(&self, run_dir: &Path) {
        let running = self.pid(run_dir);

        // Remove the PID file first, so that the termination is not mistaken for a crash.
        #[expect(
            clippy::let_underscore_must_use,
            reason = "a stale PID file is recognised by the process name"
        )]
        let _ = fs::remove_file(run_dir.join(self.pid_file));
        if let Some(pid) = running {
            self.terminate(pid);
        }
    }

    /// Terminates the process with this ID if it is of this kind, and waits until it has ended.
    pub fn terminate(&self, pid: i32) {
        for signal in [Signal::SIGTERM, Signal::SIGKILL] {
            let until = Instant::now() + SIGNAL_TIMEOUT;
            if self.has_process_name(pid) {
                #[expect(
                    clippy::let_underscore_must_use,
                    reason = "the process may have exited since the check"
                )]
                let _ = kill(Pid::from_raw(pid), signal);
            }

            while self.has_process_name(pid) && Instant::now() < until {
                std::thread::sleep(Duration::from_millis(5));
            }
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn a_process_with_another_name_is_not_terminated() {
        let helper = HelperProcess {
            process: c"weave-test",
            pid_file: "weave-test.pid",
        };
        let dir = tempfile::tempdir().unwrap();
        helper.end(dir.path());

        let mut other = Command::new("sleep").arg("600").spawn().unwrap();
        helper.write_pid_file(dir.path(), other.id()).unwrap();
        assert_eq!(helper.pid(dir.path()), None);

        helper.end(dir.path());
        assert!(other.try_wait().unwrap().is_none());

        other.kill().unwrap();
        other.wait().unwrap();
    }
}
