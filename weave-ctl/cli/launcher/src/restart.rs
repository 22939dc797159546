//! `weave restart`: replaces the running daemon with one from this binary, while the fast path
//! keeps forwarding (cli.md 4.15).
//!
//! `RunningDaemon` records how the old daemon was started, so that the new one starts in the same
//! way.

use std::ffi::OsString;
use std::process::{Command, Stdio};
use std::{fs, io};

use procfs::process::Process;
use weave_client::client::NOT_RUNNING;
use weave_client::output::progress;

use crate::command_lock;
use crate::launch::{check_tls, checked, in_own_session, saved, with_current_file};
use crate::stop::EndedBy;
use crate::supervision::{DETACHED, systemd};
use crate::{Env, Failure, Outcome, block_on, stop};

/// Variables that systemd or the supervisor sets for one specific process. A new daemon must not
/// inherit them.
const OF_PARENT: [&str; 8] = [
    weave_daemon::watchdog::SUPERVISOR_VARIABLE,
    "WATCHDOG_PID",
    "WATCHDOG_USEC",
    "NOTIFY_SOCKET",
    "LISTEN_PID",
    "LISTEN_FDS",
    "LISTEN_FDNAMES",
    "JOURNAL_STREAM",
];
/// Number of log lines that are shown if the service does not start.
const LOG_LINES: usize = 8;

/// Replaces the daemon by one with the current configuration.
///
/// # Errors
/// If no daemon runs, the configuration is invalid, or the new daemon doesn't start.
pub fn restart(env: &Env) -> Outcome {
    let lock = command_lock::of_running_host(env)?;
    let running = RunningDaemon::find(env)?;

    if let Some(layers) = saved::read(&env.paths)? {
        let wanted = with_current_file(&layers, env)
            .map_err(|failure| failure!("{}\nThe daemon keeps running unchanged.", failure.text))?;
        // Check the certificates here only for the systemd service. For other daemons, `launch`
        // checks them in the daemon's own environment.
        if matches!(running, RunningDaemon::Service) && wanted.file != layers.file {
            let options = checked(&wanted, env)?;
            check_tls(&options.proxy, options.docker_api.as_ref())?;
        }
        wanted.warn_of_ignored_variables(env)?;
    }

    running.replace(env, &lock)?;
    if saved::read(&env.paths)?.is_some_and(|layers| layers.failed_file.is_some()) {
        bail!(
            "The daemon did not start with {}, and uses its last valid content. 'weave logs' shows why.",
            env.config_file.display()
        );
    }
    Ok(())
}

/// The running daemon, classified by how it was started.
pub(crate) enum RunningDaemon {
    /// Daemon that `weave launch` has started, with its environment variables.
    Launched(Vec<(OsString, OsString)>),
    /// Daemon that systemd has started with the options in `/etc/default/weave`.
    Service,
}

impl RunningDaemon {
    /// Finds the daemon.
    ///
    /// # Errors
    /// If no daemon runs, if it runs in the foreground of another program, or if the limit on open
    /// files is too low for a new daemon.
    pub(crate) fn find(env: &Env) -> Result<Self, Failure> {
        let pid =
            stop::own_daemon(&env.paths.run_dir)?.ok_or_else(|| Failure::error(NOT_RUNNING))?;
        let environment = Process::new(pid)
            .and_then(|daemon| daemon.environ())
            .map_err(|error| failure!("cannot tell how the daemon was started: {error}"))?;
        let environment = Vec::from_iter(environment);

        if environment.iter().any(|(name, _)| name == DETACHED) {
            // The new daemon inherits this process's file limit, so check it before stopping the
            // old daemon.
            weave_daemon::raise_file_limit()
                .map_err(|error| failure!("{error}\nThe daemon keeps running unchanged."))?;
            return match saved::read(&env.paths)? {
                Some(_) => Ok(Self::Launched(environment)),
                None => Err(Failure::error(
                    "the options of the daemon were not saved: run 'weave stop --keep-traffic', then 'weave launch' with its options",
                )),
            };
        }

        if systemd::runs(pid) {
            Ok(Self::Service)
        } else {
            Err(Failure::error(
                "the daemon runs in the foreground of another program: restart it there",
            ))
        }
    }

    /// Ends the daemon, if it still runs, and starts a new one with the saved options. `lock` comes
    /// from [`lock`].
    pub(crate) fn replace(&self, env: &Env, lock: &fs::File) -> Outcome {
        progress("Restarting the daemon...");
        match self {
            Self::Launched(environment) => resume(environment, lock),
            Self::Service => {
                let ended_by = if systemd::restart_keeps_traffic() {
                    EndedBy::Systemd
                } else {
                    EndedBy::Signal
                };
                block_on(stop::before_restart(env, ended_by))?;

                saved::retry_file(&env.paths);
                systemd::restart().map_err(|_| {
                    let (_, log) = systemd::failure(LOG_LINES);
                    failure!(
                        "{log}The daemon did not start; systemd keeps trying, with the last valid content of {}.",
                        env.config_file.display()
                    )
                })
            }
        }
    }
}

/// Returns whether the new daemon inherits this variable from the old one.
fn is_kept(name: &OsString) -> bool {
    // Drop variables that set options. Their values are already saved, and may have been changed
    // since.
    let is_option = weave_config::VARIABLES
        .iter()
        .any(|(variable, _)| name == variable);
    name != DETACHED && !is_option && !OF_PARENT.iter().any(|other| name == other)
}

fn cannot_start(error: io::Error) -> Failure {
    failure!("cannot start the daemon: {error}")
}

/// Runs `weave launch --resume` in the environment of the old daemon, which may differ from that of
/// this shell.
fn resume(environment: &[(OsString, OsString)], lock: &fs::File) -> Outcome {
    let program = std::env::current_exe().map_err(cannot_start)?;
    let mut launch = Command::new(program);
    launch.args(["--local", "launch", "--resume", "--replace"]);
    launch.env_clear();
    launch.envs(
        environment
            .iter()
            .filter(|(name, _)| is_kept(name))
            .cloned(),
    );

    // Shield the launch from Ctrl-C. If it were interrupted after stopping the old daemon, none
    // would run.
    in_own_session(&mut launch);
    // Pass the lock on as standard input. The launch keeps running if this command is interrupted,
    // and still needs the lock when it saves the options.
    launch
        .stdin(lock.try_clone().map_err(cannot_start)?)
        .stdout(Stdio::null());

    if !launch.status().map_err(cannot_start)?.success() {
        bail!("The restart has failed.");
    }
    Ok(())
}
