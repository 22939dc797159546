//! Restart of the daemon after a crash or a reboot: by systemd if the host has it, else by a supervisor process.

pub(super) mod supervisor;
pub(super) mod systemd;

use std::fs;
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use weave_mesh::crypto::Password;

use super::Paths;

/// Environment variable that tells the daemon how it was started: [`ONCE`], or a random launch ID if it will be
/// restarted.
pub(super) const DETACHED: &str = "WEAVE_DETACHED";
pub(super) const ONCE: &str = "1";
/// File with the network's password for the next start, in the data or run directory.
const PASSWORD_FILE: &str = "weave-password";

/// Saves the password for the next start in a file that only root can read.
pub(super) fn save_password(folder: &Path, password: &Password) -> io::Result<PathBuf> {
    fs::create_dir_all(folder)?;
    let path = folder.join(PASSWORD_FILE);
    let new = path.with_extension("new");
    // An old file may have wider permissions.
    let _ = fs::remove_file(&new);
    let mut file = fs::File::options()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(&new)?;
    file.write_all(password.as_bytes())?;
    file.write_all(b"\n")?;
    file.sync_all()?;
    fs::rename(&new, &path)?;
    Ok(path)
}

/// Replaces the password that is saved for the next start. Returns false, and writes nothing, if there is none.
pub(super) fn change_password(paths: &Paths, password: &Password) -> io::Result<bool> {
    let mut saved = false;
    for folder in [&paths.data_dir, &paths.run_dir] {
        if folder.join(PASSWORD_FILE).exists() {
            save_password(folder, password)?;
            saved = true;
        }
    }
    Ok(saved)
}

/// Removes the saved password.
pub(super) fn forget_password(paths: &Paths) {
    for folder in [&paths.data_dir, &paths.run_dir] {
        let _ = fs::remove_file(folder.join(PASSWORD_FILE));
    }
}

/// Prevents a restart of the stopped daemon and removes its saved password. With `disable` the daemon does not start at
/// boot either. Returns whether a restart was pending.
pub(super) fn cancel(paths: &Paths, disable: bool) -> bool {
    forget_password(paths);
    let supervised = supervisor::is_running(&paths.run_dir);
    supervisor::end(&paths.run_dir);
    systemd::stop(disable) || supervised
}

/// Returns whether a daemon that has ended is about to be restarted.
pub(super) fn is_pending(run_dir: &Path) -> bool {
    supervisor::is_running(run_dir) || systemd::is_restarting()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn the_saved_password_is_private_and_replaceable() {
        let dir = tempfile::tempdir().unwrap();
        let [data_dir, run_dir, bpf_dir] = ["data", "run", "bpf"].map(|name| dir.path().join(name));
        let paths = Paths {
            data_dir,
            run_dir: run_dir.clone(),
            bpf_dir,
        };
        let [old, new] = ["old\n", "new"].map(|text| Password::new(text.as_bytes().to_vec()));
        assert!(
            !change_password(&paths, &new).unwrap(),
            "no password has been saved yet"
        );
        let path = save_password(&run_dir, &old).unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"old\n\n");
        assert!(change_password(&paths, &new).unwrap());
        assert_eq!(fs::read(&path).unwrap(), b"new\n");
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        assert_eq!(fs::read_dir(&run_dir).unwrap().count(), 1);
    }
}
