//! Detects weave on a host whose daemon doesn't answer, from its files and from a pending restart.

use std::path::Path;

use weave_os::file::IfFound as _;
use weave_process::helper::{HelperProcess, STANDBY};
use weave_types::file_names;
use weave_types::paths::Paths;

use crate::systemctl;

/// Name of the file with the configuration of the last launch.
pub const OPTIONS_FILE: &str = "weave-options.json";
/// Process that restarts the daemon on hosts without systemd.
pub const SUPERVISOR: HelperProcess = HelperProcess {
    process: c"weave-supervise",
    pid_file: "weave-supervise.pid",
};

/// Returns whether a daemon that has ended is about to be restarted.
pub fn is_restart_pending(run_dir: &Path) -> bool {
    SUPERVISOR.pid(run_dir).is_some() || systemctl::is_restarting()
}

/// Returns whether a daemon has left saved state, in which case this host may still own addresses.
///
/// # Errors
/// If the data directory cannot be listed.
pub fn has_data(paths: &Paths) -> std::io::Result<bool> {
    Ok(our_files(&paths.data_dir)?
        .iter()
        .any(|file| !is_standby_file(file)))
}

/// Lists weave's data, log, lock and socket files in a directory, whose names all begin with
/// `weave`. The saved options and password are left out, because a Kubernetes node must keep them
/// when it discards its data.
///
/// # Errors
/// If the directory exists, and cannot be listed.
pub fn our_files(dir: &Path) -> std::io::Result<Vec<std::path::PathBuf>> {
    let mut files = Vec::new();
    for entry in std::fs::read_dir(dir).if_found()?.into_iter().flatten() {
        let entry = entry?;
        let path = entry.path();
        let is_ours = entry.file_name().as_encoded_bytes().starts_with(b"weave");
        if is_ours && !path.is_dir() && !is_saved_file(&path) {
            files.push(path);
        }
    }
    Ok(files)
}

/// Returns whether a file stores the launch options, the password or the host key.
pub fn is_saved_file(path: &Path) -> bool {
    file_names::PASSWORD_FILES
        .iter()
        .chain([&OPTIONS_FILE, &file_names::CREDENTIALS])
        .any(|name| path.ends_with(name))
}

/// Returns whether a file in the data or run directory belongs to the standby process.
#[must_use]
pub fn is_standby_file(path: &Path) -> bool {
    [STANDBY.pid_file, file_names::STANDBY_SOCKET]
        .into_iter()
        .chain(file_names::DOCKER_FILES)
        .any(|name| path.ends_with(name))
}

/// Returns whether a daemon holds the lock, although it may not answer yet.
pub fn is_running(run_dir: &Path) -> bool {
    weave_process::lock::DaemonLock::holder(run_dir).is_some()
}
