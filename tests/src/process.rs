//! Runs programs with a time limit and records their output.

use std::fmt;
use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd, OwnedFd};
use std::os::unix::process::CommandExt as _;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};

/// Default time limit. No step takes as long, not even on a slow and busy machine.
pub const LIMIT: Duration = Duration::from_secs(120);

/// Text with which a Rust program reports a panic.
pub(crate) const PANIC: &str = " panicked at ";
/// Exit status of a shell that does not find a program.
const NOT_FOUND: i32 = 127;

/// Error that waiting must not hide: a program is missing or has crashed. It ends [`wait_for`] at
/// once.
#[derive(Debug)]
pub struct Fatal(pub String);

impl fmt::Display for Fatal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for Fatal {}

/// Output and exit status of a finished program.
#[derive(Debug, Clone)]
pub struct Output {
    /// Command line, for messages.
    pub command: String,
    /// Exit status, or 128 + signal number, as in shells.
    pub code: i32,
    /// Standard output; bytes that are not UTF-8 are replaced.
    pub stdout: String,
    /// Standard error; bytes that are not UTF-8 are replaced.
    pub stderr: String,
}

impl Output {
    /// Returns whether the exit status is 0.
    pub fn success(&self) -> bool {
        self.code == 0
    }

    fn has_crashed(&self) -> bool {
        let signals = [libc::SIGABRT, libc::SIGBUS, libc::SIGILL, libc::SIGSEGV];
        self.stderr.contains(PANIC) || signals.contains(&(self.code - 128))
    }

    /// Returns the standard output if the program succeeded.
    ///
    /// # Errors
    /// Fails with the whole output if the exit status is not 0.
    pub fn ok(self) -> Result<String> {
        if self.success() {
            Ok(self.stdout)
        } else if self.code == NOT_FOUND {
            bail!(Fatal(self.to_string()))
        } else {
            bail!("{self}")
        }
    }

    /// Returns the findings of `weave doctor`, so that a test can check that one is absent.
    ///
    /// # Errors
    /// If `doctor` has failed or found no daemon, in which case every other finding is absent too.
    pub fn findings(self) -> Result<String> {
        let has_checked = self.code <= 1 && !self.stdout.is_empty();
        ensure!(
            has_checked && !self.stdout.contains("daemon-not-running"),
            "{self}"
        );
        Ok(self.stdout)
    }

    /// Returns the standard error if the exit status is `code`.
    ///
    /// # Errors
    /// Fails with the whole output if the exit status is different.
    pub fn fails_with(self, code: i32) -> Result<String> {
        if self.code == code {
            Ok(self.stderr)
        } else {
            bail!("expected exit status {code}: {self}")
        }
    }
}

impl fmt::Display for Output {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "`{}` ended with status {}", self.command, self.code)?;
        for (name, text) in [("stdout", &self.stdout), ("stderr", &self.stderr)] {
            if !text.trim().is_empty() {
                write!(
                    f,
                    "\n  {name}: {}",
                    text.trim_end().replace('\n', "\n          ")
                )?;
            }
        }
        Ok(())
    }
}

/// Runs `command` without standard input and waits until it ends.
///
/// The output goes to files in memory. With pipes, a daemon that the command starts could keep them
/// open, and this function would not return.
///
/// # Errors
/// With [`Fatal`] if the program cannot be started or crashes. Also if it still runs after `limit`;
/// then it is killed.
pub fn run(command: &mut Command, limit: Duration) -> Result<Output> {
    run_with_input(command, Stdio::null(), limit)
}

fn run_with_input(command: &mut Command, input: Stdio, limit: Duration) -> Result<Output> {
    let line = line(command);
    let (out, err) = (memory_file()?, memory_file()?);

    // Cargo sets this for tests. Each of thousands of programs would search the build for its
    // libraries.
    command.env_remove("LD_LIBRARY_PATH");
    command
        .stdin(input)
        .stdout(out.try_clone()?)
        .stderr(err.try_clone()?);

    let mut child = command
        .spawn()
        .with_context(|| Fatal(format!("cannot run `{line}`")))?;
    let status = wait(&mut child, limit)?;
    let output = Output {
        command: line,
        code: status.map_or(-1, exit_code),
        stdout: contents(&out)?,
        stderr: contents(&err)?,
    };

    if status.is_none() {
        bail!(
            "still running after {} s and killed: {output}",
            limit.as_secs()
        );
    }
    ensure!(!output.has_crashed(), Fatal(output.to_string()));
    Ok(output)
}

/// Runs a shell command like [`run`], but at a terminal. `script` is a command for the program of
/// that name, from util-linux. All that the terminal shows is returned as standard output, without
/// colours.
///
/// # Errors
/// As [`run`].
pub fn run_at_terminal(script: Command, line: &str) -> Result<Output> {
    run_at_terminal_within(script, line, LIMIT)
}

/// As [`run_at_terminal`], with another time limit.
pub fn run_at_terminal_within(mut script: Command, line: &str, limit: Duration) -> Result<Output> {
    script.env("SHELL", "/bin/sh").env("TERM", "dumb");
    script.args(["--quiet", "--return", "--command", line, "/dev/null"]);

    // Nobody types. At the end of its input, `script` would press Ctrl-D.
    let (input, _keyboard) = io::pipe()?;
    let output = run_with_input(&mut script, input.into(), limit)?;
    Ok(Output {
        stdout: output.stdout.replace('\r', ""),
        ..output
    })
}

/// Program that runs in the background. It is killed when this value is dropped.
#[derive(Debug)]
pub struct BackgroundProcess {
    child: Child,
    command: String,
    out: File,
}

impl BackgroundProcess {
    /// Starts `command`. [`BackgroundProcess::finish`] returns its standard output and standard
    /// error together.
    ///
    /// # Errors
    /// If the program cannot be started.
    pub fn start(command: &mut Command) -> Result<Self> {
        let line = line(command);
        let out = memory_file()?;
        command
            .stdin(Stdio::null())
            .stdout(out.try_clone()?)
            .stderr(out.try_clone()?);

        let child = command
            .spawn()
            .with_context(|| format!("cannot run `{line}`"))?;
        Ok(Self {
            child,
            command: line,
            out,
        })
    }

    /// Returns the process ID.
    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Returns whether the program still runs.
    ///
    /// # Errors
    /// If the kernel refuses to tell.
    pub fn is_running(&mut self) -> Result<bool> {
        Ok(self.child.try_wait()?.is_none())
    }

    /// Returns the output so far, standard error included.
    ///
    /// # Errors
    /// If the output cannot be read.
    pub fn printed(&self) -> Result<String> {
        contents(&self.out)
    }

    /// Sends SIGINT, after which programs like ping print their summary, and waits until the
    /// program ends.
    ///
    /// # Errors
    /// If the program does not end within `limit`.
    pub fn interrupt(self, limit: Duration) -> Result<Output> {
        signal(self.child.id().cast_signed(), libc::SIGINT);
        self.finish(limit)
    }

    /// Waits until the program ends.
    ///
    /// # Errors
    /// If the program does not end within `limit`.
    pub fn finish(mut self, limit: Duration) -> Result<Output> {
        let status = wait(&mut self.child, limit)?;
        let output = Output {
            command: self.command.clone(),
            code: status.map_or(-1, exit_code),
            stdout: contents(&self.out)?,
            stderr: String::new(),
        };

        if status.is_none() {
            bail!(
                "still running after {} s and killed: {output}",
                limit.as_secs()
            );
        }
        Ok(output)
    }
}

impl Drop for BackgroundProcess {
    fn drop(&mut self) {
        let _already_gone = self.child.kill();
        let _reaped = self.child.wait();
    }
}

/// Whether [`wait_for`] probes less often the longer it waits. Set for tests only: benchmarks
/// measure the time of a wait.
pub(crate) static USE_BACKOFF: AtomicBool = AtomicBool::new(false);

/// Calls `probe` repeatedly until it returns a value. `what` names the awaited event in the error
/// message. An error of `probe` describes the state so far, unless it is [`Fatal`] or says that
/// JSON has the wrong shape.
///
/// # Errors
/// If there is no value within `limit`. The error includes the last error of `probe`. Also with the
/// first error that waiting cannot cure.
pub fn wait_for<T>(
    what: &str,
    limit: Duration,
    probe: impl FnMut() -> Result<Option<T>>,
) -> Result<T> {
    poll(what, limit, USE_BACKOFF.load(Ordering::Relaxed), probe)
}

/// Like [`wait_for`], but keeps probing often: for tests that must act while a state lasts.
///
/// # Errors
/// As [`wait_for`].
pub fn wait_for_without_backoff<T>(
    what: &str,
    limit: Duration,
    probe: impl FnMut() -> Result<Option<T>>,
) -> Result<T> {
    poll(what, limit, false, probe)
}

fn poll<T>(
    what: &str,
    limit: Duration,
    backs_off: bool,
    mut probe: impl FnMut() -> Result<Option<T>>,
) -> Result<T> {
    let start = Instant::now();
    loop {
        let probe_started = Instant::now();
        let last = match probe() {
            Ok(Some(value)) => return Ok(value),
            Ok(None) => None,
            Err(error) if is_fatal(&error) => {
                return Err(error.context(format!("while waiting for {what}")));
            }
            Err(error) => Some(error),
        };

        if start.elapsed() > limit {
            let text = format!(
                "timeout after {} s while waiting for {what}",
                limit.as_secs()
            );
            return Err(last.map_or_else(|| anyhow::anyhow!("{text}"), |e| e.context(text.clone())));
        }

        // The pause is longer than the probe took, so that waiting tests leave processor time to
        // the others.
        let mut pause = (2 * probe_started.elapsed()).max(Duration::from_millis(20));
        if backs_off {
            pause = pause.max(start.elapsed() / 2);
        }
        std::thread::sleep(pause.min(Duration::from_millis(600)));
    }
}

fn is_fatal(error: &anyhow::Error) -> bool {
    error.is::<Fatal>() || error.downcast_ref().is_some_and(serde_json::Error::is_data)
}

/// Sends the signal `number` to the process `pid`. A process that has ended is not an error.
pub fn signal(pid: i32, number: i32) {
    // SAFETY: kill has no memory effects.
    unsafe { libc::kill(pid, number) };
}

/// Passes sockets to `command` as its file descriptors 3, 4, …, as service managers do. The caller
/// has to set the environment variables that announce them, because they contain the process ID of
/// the new process.
///
/// # Errors
/// If too many file descriptors are open.
pub fn pass_sockets(command: &mut Command, sockets: &[BorrowedFd<'_>]) -> Result<()> {
    let mut high = Vec::new();
    for socket in sockets {
        // Numbers from 32 on cannot overlap with the final numbers, so no descriptor overwrites
        // another.
        // SAFETY: the descriptor is open; the new one is checked, and owned here.
        let fd = unsafe { libc::fcntl(socket.as_raw_fd(), libc::F_DUPFD_CLOEXEC, 32) };
        ensure!(fd >= 0, "{}", io::Error::last_os_error());
        // SAFETY: the descriptor is new and has no other owner.
        high.push(unsafe { OwnedFd::from_raw_fd(fd) });
    }

    // SAFETY: between fork and exec only dup2 is called.
    unsafe {
        command.pre_exec(move || {
            for (to, from) in (3..).zip(&high) {
                if libc::dup2(from.as_raw_fd(), to) < 0 {
                    return Err(io::Error::last_os_error());
                }
            }
            Ok(())
        });
    }
    Ok(())
}

fn wait(child: &mut Child, limit: Duration) -> Result<Option<ExitStatus>> {
    let start = Instant::now();
    loop {
        if let Some(status) = child.try_wait()? {
            return Ok(Some(status));
        }
        if start.elapsed() > limit {
            child.kill()?;
            child.wait()?;
            return Ok(None);
        }
        sleep_until_exit(child, limit.saturating_sub(start.elapsed()))?;
    }
}

/// Sleeps until a child ends, a signal arrives, or `limit` has passed. Polling would take processor
/// time from other tests.
fn sleep_until_exit(child: &Child, limit: Duration) -> Result<()> {
    // SAFETY: pidfd_open has no memory effects. The child is not reaped yet, so its ID is still its
    // own.
    let fd = unsafe { libc::syscall(libc::SYS_pidfd_open, child.id(), 0) } as i32;
    ensure!(
        fd >= 0,
        "cannot watch a process: {}",
        io::Error::last_os_error()
    );

    let mut exit = libc::pollfd {
        fd,
        events: libc::POLLIN,
        revents: 0,
    };
    // SAFETY: `exit` is one valid entry, and nothing else uses its descriptor.
    unsafe {
        libc::poll(
            &raw mut exit,
            1,
            limit.as_millis().try_into().unwrap_or(i32::MAX),
        );
        libc::close(fd);
    }
    Ok(())
}

fn exit_code(status: ExitStatus) -> i32 {
    use std::os::unix::process::ExitStatusExt;
    status
        .code()
        .unwrap_or_else(|| 128 + status.signal().unwrap_or(0))
}

fn line(command: &Command) -> String {
    let mut line = command.get_program().to_string_lossy().into_owned();
    for arg in command.get_args() {
        line.push(' ');
        line.push_str(&arg.to_string_lossy());
    }
    line
}

fn memory_file() -> io::Result<File> {
    // SAFETY: the name is a NUL-terminated constant; the result is checked.
    let fd = unsafe { libc::memfd_create(c"output".as_ptr(), libc::MFD_CLOEXEC) };
    if fd < 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: the descriptor is fresh, valid, and owned by nobody else.
    Ok(File::from(unsafe { OwnedFd::from_raw_fd(fd) }))
}

/// Reads a file from its start without moving the offset, which the writing process shares.
fn contents(file: &File) -> Result<String> {
    let bytes = std::fs::read(format!("/proc/self/fd/{}", file.as_raw_fd()))?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn run_returns_output_and_status() {
        let output = run(
            Command::new("sh").args(["-c", "echo out; echo err >&2; exit 3"]),
            LIMIT,
        )
        .unwrap();
        assert_eq!(
            (output.code, output.stdout.as_str(), output.stderr.as_str()),
            (3, "out\n", "err\n")
        );
        assert!(output.clone().ok().is_err());
        assert_eq!(output.fails_with(3).unwrap(), "err\n");
    }

    #[test]
    fn run_returns_although_a_background_process_keeps_the_output_open() {
        let output = run(
            Command::new("sh").args(["-c", "sleep 300 & echo $!"]),
            LIMIT,
        )
        .unwrap();
        signal(output.stdout.trim().parse().unwrap(), libc::SIGKILL);
        assert!(output.success());
    }

    #[test]
    fn run_kills_a_program_after_its_time_limit() {
        let error = run(Command::new("sleep").arg("300"), Duration::from_millis(50)).unwrap_err();
        assert!(error.to_string().contains("killed: `sleep 300`"), "{error}");
    }

    #[test]
    fn wait_for_hides_neither_a_crash_nor_a_missing_program_nor_wrong_json() {
        for (program, script, is_hidden) in [
            ("sh", "exit 1", true),
            ("sh", "ulimit -c 0; kill -SEGV $$", false),
            (
                "sh",
                "echo thread main panicked at main.rs >&2; exit 101",
                false,
            ),
            ("sh", "/no/such/program", false),
            ("/no/such/program", "", false),
            ("sh", "echo []", false),
        ] {
            let mut commands = vec![("sh", "echo 1"), (program, script)];
            let result = wait_for("a number", LIMIT, || {
                let (program, script) = commands.pop().unwrap();
                let text = run(Command::new(program).args(["-c", script]), LIMIT)?.ok()?;
                Ok(Some(serde_json::from_str::<u8>(&text)?))
            });
            assert_eq!(result.is_ok(), is_hidden, "{program} {script}");
        }
    }

    #[test]
    fn wait_for_returns_the_last_error_after_its_time_limit() {
        let error = wait_for::<()>("an event", Duration::ZERO, || bail!("not yet")).unwrap_err();
        assert_eq!(
            format!("{error:#}"),
            "timeout after 0 s while waiting for an event: not yet"
        );
    }
}
