//! The lock that serializes the commands which start the daemon.

use std::os::unix::fs::OpenOptionsExt as _;
use std::{fs, io};

use weave_client::client::NOT_RUNNING;

use crate::{Env, Failure, need_root, note};

/// Lock file in the run directory that serializes starts, restarts, restores and changes of
/// options. Only root can open it, and it is closed on exec.
const LOCK: &str = "weave-restart.lock";

/// Waits for any other command that starts the daemon, so that the host gets only one key, password
/// and supervisor. Others wait until the returned file is closed.
pub(crate) fn acquire(env: &Env) -> Result<fs::File, Failure> {
    let run_dir = &env.paths.run_dir;
    fs::create_dir_all(run_dir)
        .map_err(|error| failure!("cannot create {}: {error}", run_dir.display()))?;
    of_running_host(env)
}

/// Like [`acquire`], but fails on a host where no daemon has run since the boot.
pub(crate) fn of_running_host(env: &Env) -> Result<fs::File, Failure> {
    need_root()?;

    let path = env.paths.run_dir.join(LOCK);
    let mut options = fs::File::options();
    let file = options.create(true).append(true).mode(0o600).open(&path);
    let file = file.map_err(|error| lock_failure(&path, &error))?;

    if file.try_lock().is_err() {
        note("Waiting for another weave command to finish...");
        file.lock().map_err(|error| lock_failure(&path, &error))?;
    }
    Ok(file)
}

fn lock_failure(path: &std::path::Path, error: &io::Error) -> Failure {
    match error.kind() {
        io::ErrorKind::NotFound => Failure::error(NOT_RUNNING),
        _ => failure!("cannot lock {}: {error}", path.display()),
    }
}
