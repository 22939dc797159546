//! Detects processes that were killed but have not exited completely.
//!
//! The kernel closes the files of a dying process one by one, so an old daemon's lock may be free
//! while its ports and database are still in use. A new daemon therefore has to wait until the old
//! process is gone.

use procfs::process::{Process, StatFlags, Task};

/// Bit of SIGKILL in the masks of pending signals.
const SIGKILL_BIT: u64 = 1 << (libc::SIGKILL - 1);

/// Returns whether the process was killed or is exiting, but has not finished yet. A zombie with no
/// remaining threads has finished, so the result for it is false.
#[must_use]
pub fn is_exiting(pid: i32) -> bool {
    threads(pid).is_some_and(|threads| are_exiting(&threads))
}

/// Returns the threads that have not vanished meanwhile, beginning with the main thread.
fn threads(pid: i32) -> Option<Vec<ThreadState>> {
    let tasks = Process::new(pid).ok()?.tasks().ok()?;
    Some(tasks.flatten().filter_map(ThreadState::read).collect())
}

fn are_exiting(threads: &[ThreadState]) -> bool {
    match threads {
        [] => false,
        [leader, ..] if leader.is_zombie => leader.threads > 1,
        [leader, ..] => leader.is_exiting || threads.iter().any(|thread| thread.is_killed),
    }
}

/// State of one thread (proc(5)).
#[derive(Clone, Copy, Default)]
struct ThreadState {
    is_zombie: bool,
    is_exiting: bool,
    is_killed: bool,
    threads: u64,
}

impl ThreadState {
    fn read(task: Task) -> Option<Self> {
        let status = task.status().ok()?;
        let stat = task.stat().ok()?;

        Some(Self {
            is_zombie: status.state.starts_with(['Z', 'X']),
            is_exiting: stat.flags & StatFlags::PF_EXITING.bits() != 0,
            is_killed: (status.sigpnd | status.shdpnd) & SIGKILL_BIT != 0,
            threads: status.threads,
        })
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn a_running_process_is_not_exiting() {
        assert!(!is_exiting(i32::try_from(std::process::id()).unwrap()));
    }

    #[test]
    fn a_zombie_counts_as_gone() {
        let mut child = Command::new("sleep").arg("60").spawn().unwrap();
        let pid = i32::try_from(child.id()).unwrap();

        child.kill().unwrap();
        while !threads(pid).unwrap()[0].is_zombie {
            std::thread::yield_now();
        }

        assert!(!is_exiting(pid), "a zombie that was not waited for");

        child.wait().unwrap();
        assert!(!is_exiting(pid), "no such process");
    }

    #[test]
    fn a_killed_process_is_exiting_until_it_is_gone() {
        let running = ThreadState {
            threads: 2,
            ..ThreadState::default()
        };
        let killed = ThreadState {
            is_killed: true,
            ..running
        };
        let closing = ThreadState {
            is_exiting: true,
            ..running
        };
        let zombie = ThreadState {
            is_zombie: true,
            ..closing
        };

        assert!(!are_exiting(&[running, running]));
        assert!(!are_exiting(&[running, closing]), "only a thread ends");
        assert!(are_exiting(&[killed, running]));
        assert!(are_exiting(&[running, killed]));
        assert!(are_exiting(&[closing, running]));
        assert!(are_exiting(&[zombie, running]), "another thread still runs");
        assert!(!are_exiting(&[ThreadState {
            threads: 1,
            ..zombie
        }]));
    }
}
