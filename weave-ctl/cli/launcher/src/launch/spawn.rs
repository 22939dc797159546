//! Spawns the daemon process: directly, through the supervisor, or through systemd.
//!
//! `start` picks one of these ways and returns a `StartingDaemon`, through which the launch learns
//! whether the daemon has come up or died.

use std::fs;
use std::io::{self, PipeWriter};
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use procfs::process::Process;
use weave_client::env::PASSWORD;
use weave_client::systemctl;
use weave_daemon::options::LaunchOptions;
use weave_daemon::saved_password::SavedPassword;
use weave_docker_client::tls::CERT_PATH_VARIABLE;
use weave_os::file::IfFound as _;
use weave_process::lock::DaemonLock;
use weave_types::file_names;
use weave_types::paths::absolute;

use super::password;

use crate::supervision::{self, AtBoot, DETACHED, ONCE, RUNNING, supervisor, systemd};
use crate::{Failure, Paths, note};

const TAIL_LINES: usize = 20;

/// Daemon that has been spawned and may not be ready yet.
pub(super) struct StartingDaemon {
    process: Child,
    parent: DaemonParent,
}

/// Process that runs the daemon and restarts it.
enum DaemonParent {
    /// None: the spawned process is the daemon itself.
    None,
    /// Supervisor, which does not restart the daemon as long as this pipe is open.
    Supervisor { _launching: PipeWriter },
    /// systemd runs the daemon. The spawned process is `systemctl start`, which exits when the
    /// daemon is ready.
    Systemd { was_enabled: bool },
}

/// Starts the daemon, with a supervisor or systemd to restart it unless `no-restart` is set. `plan`
/// is its argument `--plan`; `paths` come from the environment and not from `options`, because
/// other commands look for the saved password there.
pub(super) fn start(
    options: &LaunchOptions,
    plan: &str,
    paths: &Paths,
    verb: systemd::SystemctlVerb,
) -> Result<StartingDaemon, Failure> {
    if options.config.no_restart {
        if systemd::has_options() {
            supervision::cancel(paths, AtBoot::Disable);
        }

        let mut command = daemon_command(options)?;
        command.arg(plan);
        command.env(DETACHED, ONCE);
        if options.password.is_none() {
            command.stdin(Stdio::null());
        }
        return in_background(command, &options.paths, DaemonParent::None);
    }

    let launch = format!("{:016x}", rand::random::<u64>());
    if systemctl::is_available() {
        let was_enabled = systemd::is_enabled();
        let parent = DaemonParent::Systemd { was_enabled };
        let words = restartable_args(options, plan, &paths.data_dir)?;
        match systemd::start(&words, &launch, &options.paths, verb) {
            Ok(process) => return Ok(StartingDaemon { process, parent }),
            Err(error) if verb == systemd::SystemctlVerb::Restart => {
                return Err(failed("restart the service", &error));
            }
            Err(error) => note(&format!(
                "WARNING: weave will not start after a reboot, because systemd cannot start it: {error}"
            )),
        }
    }

    let (reader, writer) = io::pipe().map_err(|e| failed("start the daemon", &e))?;
    let mut command = this_program()?;
    command
        .arg(supervisor::COMMAND)
        .args(restartable_args(options, plan, &paths.run_dir)?)
        .env(DETACHED, launch)
        .stdin(reader);

    in_background(
        command,
        &options.paths,
        DaemonParent::Supervisor { _launching: writer },
    )
}

impl StartingDaemon {
    /// Returns the result of the start once the child process has exited. Only `systemctl start`
    /// exits on success.
    pub(super) fn try_result(&mut self, options: &LaunchOptions) -> Option<Result<(), Failure>> {
        let status = self.process.try_wait().ok()??;
        Some(match self.parent {
            DaemonParent::Systemd { .. } if status.success() => Ok(()),
            DaemonParent::Systemd { .. } => {
                let (code, lines) = systemd::failure(TAIL_LINES);
                Err(start_error(code, &lines, "'weave logs'"))
            }
            DaemonParent::None | DaemonParent::Supervisor { .. } => {
                let log = options.paths.log();
                let code = status.code().and_then(|code| u8::try_from(code).ok());
                #[expect(
                    clippy::disallowed_methods,
                    reason = "the failure is reported with or without the log"
                )]
                let lines = tail(&log).unwrap_or_default();
                Err(start_error(code, &lines, &log.display().to_string()))
            }
        })
    }

    /// Returns whether systemd starts the daemon.
    pub(super) fn is_service(&self) -> bool {
        matches!(self.parent, DaemonParent::Systemd { .. })
    }

    /// Prevents further attempts after a failed start. A supervisor needs no stopping, as it has
    /// exited together with the daemon.
    pub(super) fn give_up(&self, paths: &Paths) {
        if let DaemonParent::Systemd { was_enabled } = self.parent {
            let at_boot = if was_enabled {
                AtBoot::Keep
            } else {
                AtBoot::Disable
            };
            supervision::cancel(paths, at_boot);
        } else {
            weave_daemon::standby::expect_no_daemon(paths);
        }
    }

    /// Process ID of this daemon once it holds the lock. Always `None` with systemd, where the exit
    /// of `systemctl start` signals readiness.
    pub(super) fn daemon(&self, run_dir: &Path) -> Option<i32> {
        let holder = DaemonLock::holder(run_dir)?;
        let ours = match self.parent {
            DaemonParent::None => holder,
            DaemonParent::Supervisor { .. } => parent(holder)?,
            DaemonParent::Systemd { .. } => return None,
        };

        (u32::try_from(ours).ok() == Some(self.process.id())).then_some(holder)
    }
}

fn parent(pid: i32) -> Option<i32> {
    Some(Process::new(pid).ok()?.stat().ok()?.ppid)
}

fn failed(what: &str, error: &io::Error) -> Failure {
    failure!("cannot {what}: {error}")
}

/// Starts a command in a session of its own, with output to the log.
fn in_background(
    mut command: Command,
    paths: &Paths,
    parent: DaemonParent,
) -> Result<StartingDaemon, Failure> {
    let log_path = paths.log();
    fs::create_dir_all(&paths.run_dir)
        .map_err(|e| failed(&format!("create {}", paths.run_dir.display()), &e))?;

    // The previous log is kept, because it may explain a crash.
    if let Err(error) = fs::rename(&log_path, log_path.with_extension("log.old")).if_found() {
        note(&format!("WARNING: cannot keep the previous log: {error}"));
    }
    let (stdout, stderr) = supervisor::log(&log_path)
        .map_err(|e| failed(&format!("write {}", log_path.display()), &e))?;
    command.stdout(stdout).stderr(stderr);
    in_own_session(&mut command);

    let process = command
        .spawn()
        .map_err(|e| failed("start the daemon", &e))?;
    Ok(StartingDaemon { process, parent })
}

/// Runs a command in a session of its own, so that neither Ctrl-C nor closing the terminal ends it.
pub(crate) fn in_own_session(command: &mut Command) {
    // SAFETY: setsid may be called between fork and exec; the closure touches no memory of ours.
    unsafe {
        command.pre_exec(|| nix::unistd::setsid().map(drop).map_err(io::Error::from));
    }
}

/// Command that runs this program without the password in its environment.
fn this_program() -> Result<Command, Failure> {
    let program = std::env::current_exe().map_err(|e| failed("find this program", &e))?;
    let mut command = Command::new(program);
    command.env_remove(PASSWORD);
    if let Some(directory) =
        std::env::var_os(CERT_PATH_VARIABLE).filter(|directory| !directory.is_empty())
    {
        // Make the path absolute, because the daemon changes its working directory.
        command.env(CERT_PATH_VARIABLE, absolute(Path::new(&directory)));
    }

    Ok(command)
}

/// Command that runs the daemon. The daemon reads the password from standard input, so that it is
/// visible neither in the list of processes nor in `/proc/PID/environ`.
pub(super) fn daemon_command(options: &LaunchOptions) -> Result<Command, Failure> {
    let mut command = this_program()?;
    command.arg("launch").arg("--foreground");

    if let Some(password) = &options.password {
        let pipe = password::pipe(password).map_err(|e| failed("hand over the password", &e))?;
        command
            .args(["--exact-password", "--password-file", password::STDIN])
            .stdin(pipe);
    }

    Ok(command)
}

/// Arguments for a daemon that may be restarted: the password is saved in a file in `directory`.
fn restartable_args(
    options: &LaunchOptions,
    plan: &str,
    directory: &Path,
) -> Result<Vec<String>, Failure> {
    let mut all = vec!["launch".to_owned(), "--foreground".to_owned()];
    if let Some(password) = &options.password {
        let passwords = options
            .saved_password
            .starting_with(password.clone())
            .map_err(|e| failed("save the password", &e))?;
        let directories = vec![directory.to_owned()];
        let saved = SavedPassword { directories }.save(&passwords);
        saved.map_err(|e| failed("save the password", &e))?;

        let file = directory.join(file_names::PASSWORD);
        all.extend(["--exact-password", "--password-file"].map(str::to_owned));
        all.push(file.display().to_string());
    }

    all.push(plan.to_owned());
    Ok(all)
}

/// Error about a daemon that died, with the last lines of its log and the location of the full log.
fn start_error(code: Option<u8>, lines: &str, location: &str) -> Failure {
    let text = format!("{lines}The weave daemon has died. Consult {location} for further details.");
    // Pass on only the status `RUNNING`, which means that another daemon took the lock first.
    Failure::new(code.filter(|code| *code == RUNNING).unwrap_or(1), text)
}

fn tail(log: &Path) -> io::Result<String> {
    let text = crate::logs::tail(log)?;
    let lines: Vec<&str> = text.lines().collect();
    let last = &lines[lines.len().saturating_sub(TAIL_LINES)..];
    Ok(last.iter().map(|line| format!("{line}\n")).collect())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_start_shows_the_end_of_the_log() {
        let dir = tempfile::tempdir().unwrap();
        let log = dir.path().join("weave.log");
        let lines: Vec<String> = (0..5000).map(|i| format!("line {i}")).collect();
        fs::write(&log, lines.join("\n")).unwrap();
        let path = log.display().to_string();

        let failure = start_error(Some(1), &tail(&log).unwrap(), &path);

        assert_eq!(failure.code, 1);
        let shown: Vec<&str> = failure.text.lines().collect();
        assert_eq!(
            (shown.len(), shown[0], shown[19]),
            (21, "line 4980", "line 4999")
        );
        assert_eq!(
            shown[20],
            format!("The weave daemon has died. Consult {path} for further details.")
        );

        assert!(tail(&dir.path().join("none")).is_err());
        assert_eq!(start_error(Some(3), "", &path).code, 3);
    }
}
