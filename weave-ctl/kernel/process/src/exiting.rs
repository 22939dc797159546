//! Detects processes that were killed but have not exited completely.
//!
//! The kernel closes the files of a dying process one by one, so an old daemon's lock may be free
//! while its ports and database are still in use. A new daemon therefore has to wait until the old
//! process is gone.

use std::fs;
use std::path::Path;

/// Flag of an exiting thread in the field `flags` of `/proc/PID/stat`.
const PF_EXITING: u64 = 0x4;
/// Bit of SIGKILL in the masks of pending signals in `/proc/PID/status`.
const SIGKILL_BIT: u64 = 1 << (libc::SIGKILL - 1);

/// Returns whether the process was killed or is exiting, but has not finished yet. A zombie with no
/// remaining threads has finished, so the result for it is false.
#[must_use]
pub fn is_exiting(pid: i32) -> bool {
    is_exiting_in(Path::new("/proc"), pid)
}

fn is_exiting_in(proc: &Path, pid: i32) -> bool {
    let process = proc.join(pid.to_string());
    let Some(leader) = ThreadState::read(&process) else {
        return false;
    };
    if leader.is_zombie {
        return leader.threads > 1;
    }

    leader.is_exiting || leader.is_killed || threads(&process).any(|task| task.is_killed)
}

fn threads(process: &Path) -> impl Iterator<Item = ThreadState> {
    fs::read_dir(process.join("task"))
        .into_iter()
        .flatten()
        .flatten()
        .filter_map(|task| ThreadState::read(&task.path()))
}

/// State of one thread (proc(5)).
struct ThreadState {
    is_zombie: bool,
    is_exiting: bool,
    is_killed: bool,
    threads: u64,
}

impl ThreadState {
    fn read(directory: &Path) -> Option<Self> {
        let status = fs::read_to_string(directory.join("status")).ok()?;
        let stat = fs::read_to_string(directory.join("stat")).ok()?;

        // The process name is in parentheses and may itself contain some, so split at the last `)`.
        // The fields after it are state, ppid, pgrp, session, tty_nr, tpgid and flags.
        let flags = stat.rsplit(')').next()?.split_whitespace().nth(6);

        Some(Self {
            is_zombie: field(&status, "State")?.starts_with(['Z', 'X']),
            is_exiting: flags?.parse::<u64>().ok()? & PF_EXITING != 0,
            is_killed: ["SigPnd", "ShdPnd"].iter().any(|name| {
                let pending =
                    field(&status, name).and_then(|set| u64::from_str_radix(set, 16).ok());
                pending.is_some_and(|set| set & SIGKILL_BIT != 0)
            }),
            threads: field(&status, "Threads")?.parse().ok()?,
        })
    }
}

fn field<'a>(status: &'a str, name: &str) -> Option<&'a str> {
    status
        .lines()
        .find_map(|line| Some(line.strip_prefix(name)?.strip_prefix(':')?.trim()))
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
        while ThreadState::read(Path::new(&format!("/proc/{pid}")))
            .is_some_and(|task| !task.is_zombie)
        {
            std::thread::yield_now();
        }

        assert!(!is_exiting(pid), "a zombie that was not waited for");

        child.wait().unwrap();
        assert!(!is_exiting(pid), "no such process");
    }

    /// Calls `is_exiting_in` on a fake /proc that describes a process with up to three threads.
    fn is_exiting_with(state: &str, flags: u64, pending: [u64; 3], threads: usize) -> bool {
        let proc = tempfile::tempdir().unwrap();
        let process = proc.path().join("7");
        let write = |directory: &Path, pending: u64| {
            fs::create_dir_all(directory).unwrap();
            let status = format!(
                "State:\t{state} (x)\nThreads:\t{threads}\nSigPnd:\t{pending:016x}\nShdPnd:\t{:016x}\n",
                0
            );
            fs::write(directory.join("status"), status).unwrap();
            let stat = format!("7 (a) b) {state} 1 7 7 0 -1 {flags} 1 2 3\n");
            fs::write(directory.join("stat"), stat).unwrap();
        };

        write(&process, pending[0]);
        for (thread, pending) in (7..).zip(pending).take(threads) {
            write(&process.join("task").join(thread.to_string()), pending);
        }

        is_exiting_in(proc.path(), 7)
    }

    #[test]
    fn a_killed_process_is_exiting_until_it_is_gone() {
        let (kill, term) = (1 << 8, 1 << 14);

        assert!(
            !is_exiting_with("S", 0x40_0000, [0, term, 0], 3),
            "SIGTERM is pending"
        );
        assert!(
            is_exiting_with("D", 0x40_0000, [kill, 0, 0], 3),
            "SIGKILL is pending"
        );
        assert!(
            is_exiting_with("S", 0x40_0000, [0, 0, kill], 3),
            "SIGKILL is pending for one thread"
        );
        assert!(
            is_exiting_with("R", 0x40_0004, [0, 0, 0], 3),
            "closes its files"
        );
        assert!(
            is_exiting_with("Z", 0x40_0004, [0, 0, 0], 3),
            "other threads still run"
        );
        assert!(!is_exiting_with("Z", 0x40_0004, [0, 0, 0], 1), "a zombie");
    }
}
