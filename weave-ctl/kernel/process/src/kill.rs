//! Kills the main process of a container without the risk of killing another process that got the
//! same ID.

use std::io;
use std::os::fd::{AsRawFd as _, FromRawFd as _, OwnedFd};

/// Kills a process if `is_target` returns true. The signal goes through a pidfd that is opened
/// before the check, so it cannot hit another process that gets the same ID meanwhile. A process
/// that has ended is not an error.
///
/// # Errors
/// If the pidfd cannot be opened, or the signal cannot be sent.
pub async fn kill_if<F: Future<Output = io::Result<bool>>>(
    pid: u32,
    is_target: impl FnOnce() -> F,
) -> io::Result<()> {
    // SAFETY: no pointers are passed.
    let opened = unsafe { libc::syscall(libc::SYS_pidfd_open, pid, 0) };
    let process = match i32::try_from(opened) {
        // SAFETY: the descriptor is new, and this is its only owner.
        Ok(fd) if fd >= 0 => unsafe { OwnedFd::from_raw_fd(fd) },
        _ => return ignore_missing(io::Error::last_os_error()),
    };

    if !is_target().await? {
        return Ok(());
    }

    let fd = process.as_raw_fd();
    let none = std::ptr::null::<libc::siginfo_t>();
    // SAFETY: the descriptor is open, and a null `siginfo_t` is allowed: the kernel fills in
    // defaults.
    match unsafe { libc::syscall(libc::SYS_pidfd_send_signal, fd, libc::SIGKILL, none, 0) } {
        0 => Ok(()),
        _ => ignore_missing(io::Error::last_os_error()),
    }
}

fn ignore_missing(error: io::Error) -> io::Result<()> {
    if error.raw_os_error() == Some(libc::ESRCH) {
        return Ok(());
    }
    Err(error)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::os::unix::process::ExitStatusExt as _;
    use std::process::Command;

    use super::*;

    #[tokio::test]
    async fn only_a_confirmed_process_is_killed() {
        let mut child = Command::new("sleep").arg("60").spawn().unwrap();

        kill_if(child.id(), || async { Ok(false) }).await.unwrap();
        assert_eq!(child.try_wait().unwrap(), None);

        kill_if(child.id(), || async { Ok(true) }).await.unwrap();
        assert_eq!(child.wait().unwrap().signal(), Some(libc::SIGKILL));

        kill_if(child.id(), || async { Ok(true) }).await.unwrap();
    }
}
