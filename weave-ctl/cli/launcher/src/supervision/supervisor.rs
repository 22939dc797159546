//! `weave supervise`: starts the daemon and restarts it after a crash or a hang, on hosts without
//! systemd.
//!
//! `weave launch` starts the supervisor, which ends when the daemon ends without an error.

use std::fs::{self, File};
use std::io::{self, Read as _, Write as _};
use std::os::fd::OwnedFd;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;
use std::process::ExitStatus;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant, SystemTime};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio::io::AsyncReadExt as _;
use tokio::net::UnixStream;
use tokio::process::{Child, Command};
use tokio::signal::unix::{SignalKind, signal};
use weave_client::presence::SUPERVISOR;
use weave_daemon::watchdog;
use weave_types::calendar::log_time;

use super::RUNNING;
use crate::{Failure, Outcome, Paths, block_on};

/// Internal command that only `weave launch` runs.
pub(crate) const COMMAND: &str = "supervise";
/// Delay between a crash and the first restart, doubled for each further crash.
const FIRST_DELAY: Duration = Duration::from_secs(1);
/// Maximum delay before a restart. With the watchdog's timeout added, a hung daemon is replaced
/// within 30 s.
const MAX_DELAY: Duration = Duration::from_secs(4);
/// If the daemon has run for this long, its next crash resets the backoff.
const STABLE_AFTER: Duration = Duration::from_secs(60);
/// Maximum length of the log in bytes before it is rotated, so that a daemon that keeps crashing
/// does not fill the disk.
const MAX_LOG_LENGTH: u64 = 8 << 20;

/// Returns whether a supervisor is running.
pub(crate) fn is_running(run_dir: &Path) -> bool {
    SUPERVISOR.pid(run_dir).is_some()
}

/// Prevents the supervisor from starting another daemon. The supervisor ends with its current
/// daemon, if any.
pub(crate) fn prevent_restart(run_dir: &Path) {
    if let Some(pid) = SUPERVISOR.pid(run_dir) {
        #[expect(
            clippy::let_underscore_must_use,
            reason = "the supervisor may have exited meanwhile"
        )]
        let _ = kill(Pid::from_raw(pid), Signal::SIGTERM);
    }
}

/// Ends the supervisor and waits until it has ended.
pub(super) fn end(run_dir: &Path) {
    SUPERVISOR.end(run_dir);
}

/// Runs the supervisor. `args` are [`COMMAND`] followed by the daemon's arguments. Standard input
/// stays open while `launch` waits for the daemon; a daemon that ends during this time is not
/// restarted.
pub(crate) fn run(args: &[String], paths: &Paths) -> Outcome {
    SUPERVISOR.set_process_name();

    // Don't overwrite the PID file of a supervisor that an interrupted launch has left running. Our
    // daemon will then find the lock held, and exit.
    if !is_running(&paths.run_dir) {
        SUPERVISOR
            .write_pid_file(&paths.run_dir, std::process::id())
            .map_err(failed)?;
    }

    let launched = Arc::new(AtomicBool::new(false));
    let launched_flag = launched.clone();
    std::thread::spawn(move || {
        #[expect(
            clippy::let_underscore_must_use,
            reason = "a failure also means that the command has gone"
        )]
        let _ = io::stdin().read_to_end(&mut Vec::new());
        launched_flag.store(true, Ordering::Release);
    });

    // Remember the working directory for the daemon, whose arguments may be relative paths. Then
    // leave it, so that the supervisor doesn't keep its file system from being unmounted.
    let directory = std::env::current_dir().unwrap_or_else(|_| "/".into());
    #[expect(
        clippy::let_underscore_must_use,
        reason = "only an unmount of that directory would notice"
    )]
    let _ = std::env::set_current_dir("/");
    let ended = block_on(async {
        let supervised = supervise(
            args.get(1..).unwrap_or_default(),
            &directory,
            paths,
            &launched,
        );
        supervised.await.map_err(failed)
    });

    if SUPERVISOR.pid(&paths.run_dir).map(i32::unsigned_abs) == Some(std::process::id()) {
        #[expect(
            clippy::let_underscore_must_use,
            reason = "a stale PID file is recognised by the process name"
        )]
        let _ = fs::remove_file(paths.run_dir.join(SUPERVISOR.pid_file));
    }
    match ended? {
        0 => Ok(()),
        code => Err(Failure::silent(code)),
    }
}

fn failed(error: io::Error) -> Failure {
    failure!("{COMMAND}: {error}")
}

/// Runs the daemon and restarts it after each crash. Returns the exit status once the daemon ends
/// without an error, finds another daemon running, ends before `launched` is set, or ends after the
/// supervisor has received SIGTERM.
async fn supervise(
    words: &[String],
    directory: &Path,
    paths: &Paths,
    launched: &AtomicBool,
) -> io::Result<u8> {
    let mut terminated = signal(SignalKind::terminate())?;
    // Look up the path only once. After an upgrade has replaced the file, the kernel reports it as
    // deleted.
    let program = std::env::current_exe()?;

    let mut failures = 0;
    loop {
        let started = Instant::now();
        let mut stopping = false;
        let ended = match start(&program, words, directory, &paths.log()) {
            Ok((mut daemon, mut heartbeats)) => loop {
                tokio::select! {
                                    status = daemon.wait() => break status,
                                    _ = terminated.recv() => stopping = true,
                                    () = wait_for_silence(&mut heartbeats) => {
                                        #[expect(clippy::let_underscore_must_use, reason = "the daemon may have exited meanwhile")]
                let _ = daemon.start_kill();
                                        let timeout = watchdog::TIMEOUT;
                                        warn(&paths.log(), &format!("the watchdog killed the daemon, which was unresponsive for {timeout:?}"));
                                    }
                                }
            },
            Err(error) => Err(error),
        };

        let code = ended
            .as_ref()
            .ok()
            .and_then(ExitStatus::code)
            .and_then(|code| u8::try_from(code).ok());
        if stopping || matches!(code, Some(0 | RUNNING)) {
            return Ok(code.unwrap_or(0));
        }
        if !launched.load(Ordering::Acquire) {
            return ended.map(|_| code.unwrap_or(1));
        }

        let was_stable = started.elapsed() >= STABLE_AFTER;
        failures = if was_stable { 1 } else { failures + 1 };
        let backoff = backoff(failures);
        let why = ended.map_or_else(|error| error.to_string(), |status| status.to_string());
        warn(
            &paths.log(),
            &format!("the daemon has ended unexpectedly ({why}); it restarts in {backoff:?}"),
        );

        tokio::select! {
            () = tokio::time::sleep(backoff) => {}
            _ = terminated.recv() => return Ok(0),
        }
    }
}

/// Completes when the daemon has sent no heartbeat for the watchdog's timeout. It counts intervals
/// instead of reading the clock, so that suspending the whole host does not look like a hung
/// daemon.
async fn wait_for_silence(heartbeats: &mut UnixStream) {
    let mut silence = Duration::ZERO;
    let mut received = [0; 64];
    while silence < watchdog::TIMEOUT {
        tokio::select! {
            Ok(1..) = heartbeats.read(&mut received) => silence = Duration::ZERO,
            () = tokio::time::sleep(watchdog::INTERVAL) => silence += watchdog::INTERVAL,
        }
    }
}

/// Starts the daemon, and returns it with the socket on which its heartbeats arrive.
fn start(
    program: &Path,
    words: &[String],
    directory: &Path,
    log_path: &Path,
) -> io::Result<(Child, UnixStream)> {
    let (stdout, stderr) = log(log_path)?;
    let mut daemon = Command::new(program);
    daemon.args(words);

    let (heartbeats, sender) = UnixStream::pair()?;
    daemon.env(watchdog::SUPERVISOR_VARIABLE, "1");
    daemon
        .stdin(OwnedFd::from(sender.into_std()?))
        .stdout(stdout)
        .stderr(stderr);
    if directory.exists() {
        daemon.current_dir(directory);
    }

    Ok((daemon.spawn()?, heartbeats))
}

/// Delay before the next start after this number of consecutive failures.
fn backoff(failures: u32) -> Duration {
    let doubled = 2_u32.saturating_pow(failures.saturating_sub(1));
    FIRST_DELAY.saturating_mul(doubled).min(MAX_DELAY)
}

pub(crate) fn log(path: &Path) -> io::Result<(File, File)> {
    if fs::metadata(path).is_ok_and(|log| log.len() > MAX_LOG_LENGTH) {
        fs::rename(path, path.with_extension("log.old"))?;
    }

    // Only root may read the log, because it names containers and their denied connections.
    let log = File::options()
        .create(true)
        .append(true)
        .mode(0o600)
        .open(path)?;
    Ok((log.try_clone()?, log))
}

fn warn(path: &Path, message: &str) {
    let time = log_time(SystemTime::now());
    let text = format!("WARN: {time} {message}\n");
    #[expect(
        clippy::let_underscore_must_use,
        reason = "a full disk must not end the supervisor"
    )]
    let _ = log(path).and_then(|(mut log, _)| log.write_all(text.as_bytes()));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_delay_doubles_up_to_a_maximum() {
        let delays = [1, 2, 3, 7, 40].map(|failures| backoff(failures).as_secs());
        assert_eq!(delays, [1, 2, 4, 4, 4]);
    }
}
