//! Writes a message to the standard error of a container's main process, where `docker run` and
//! `docker logs` show it.

use std::fs::File;
use std::io::{self, Write as _};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::OpenOptionsExt as _;

use nix::sys::statfs::{DEVPTS_SUPER_MAGIC, FsType, fstatfs};

/// File system of anonymous pipes, from statfs(2).
const PIPEFS_MAGIC: FsType = FsType(0x5049_5045);

/// Writes one line to the standard error of the process `pid`, without blocking.
///
/// # Errors
/// If the process has ended, the pipe is full, or the descriptor is neither a pipe nor a terminal.
pub fn write_line(pid: u32, line: &str) -> io::Result<()> {
    let target = File::options()
        .read(true)
        .custom_flags(libc::O_PATH)
        .open(format!("/proc/{pid}/fd/2"))?;

    // Accept only pipes and terminals. Otherwise the process could point its standard error at any
    // file that it can read, and trick the daemon into writing to that file.
    if ![PIPEFS_MAGIC, DEVPTS_SUPER_MAGIC].contains(&fstatfs(&target)?.filesystem_type()) {
        return Err(io::ErrorKind::InvalidInput.into());
    }

    let mut stderr = File::options()
        .write(true)
        .custom_flags(libc::O_NONBLOCK | libc::O_NOCTTY)
        .open(format!("/proc/self/fd/{}", target.as_raw_fd()))?;

    stderr.write_all(format!("{line}\n").as_bytes())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::process::{Command, Stdio};

    use super::*;

    /// Starts a process with this standard error and calls `write_line` on it. Returns the captured
    /// output, which is empty unless `stderr` is a pipe.
    fn write_to(stderr: Stdio) -> io::Result<Vec<u8>> {
        let mut child = Command::new("sleep").arg("60").stderr(stderr).spawn()?;
        let written = write_line(child.id(), "why");
        child.kill()?;

        let output = child.wait_with_output()?;
        written.map(|()| output.stderr)
    }

    #[test]
    fn a_pipe_gets_the_message_but_a_file_does_not() {
        assert_eq!(write_to(Stdio::piped()).unwrap(), b"why\n");

        let file = tempfile::NamedTempFile::new().unwrap();
        assert!(write_to(File::open(file.path()).unwrap().into()).is_err());
        assert_eq!(std::fs::read(file.path()).unwrap(), b"");
    }
}
