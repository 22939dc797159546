//! `weave backup` and `weave restore` (control.md 8.8). Both work on the files, so they need no
//! daemon.

mod format;
mod hold;
mod restore;

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, IsTerminal as _, Write as _};
use std::path::{Path, PathBuf};

use format::{Backup, is_policy_file};
pub use hold::{RestoreConfirmation, finish};
pub(crate) use restore::check_not_interrupted;
pub use restore::restore;
use weave_daemon::host_key;
use weave_daemon::store::{self, StoreSnapshot};
use weave_os::file::IfFound as _;
use weave_os::file::replace_durably;
use weave_types::file_names::{PASSWORD, PASSWORD_FILES};
use weave_types::paths::absolute;

use crate::launch::layers::ConfigLayers;
use crate::launch::saved;
use crate::{Env, Failure, Outcome, need_root, out};

/// File name that selects standard input or output.
const STDIO: &str = "-";

/// Writes a backup of this host to a file, or for `-` to standard output.
///
/// # Errors
/// If the host has no complete state, or the file cannot be written. An earlier file then remains.
pub fn backup(file: &Path, env: &Env) -> Outcome {
    need_root()?;
    let is_stdout = file == Path::new(STDIO);
    if is_stdout && io::stdout().is_terminal() {
        bail!(
            "A backup contains secrets, so it is not printed to a terminal. Give a file, or use a pipe."
        );
    }

    let bytes = collect(env)?
        .encode()
        .map_err(|why| failure!("Cannot make the backup: {why}"))?;
    if is_stdout {
        let written = io::stdout()
            .write_all(&bytes)
            .and_then(|()| io::stdout().flush());
        return written.map_err(|error| failure!("Cannot write the backup: {error}"));
    }

    write_private(&absolute(file), &bytes)
        .map_err(|error| failure!("Cannot write {}: {error}", file.display()))?;
    out(&format!(
        "Saved {}. It contains this host's secrets: keep it safe, on another machine.\n",
        file.display()
    ));
    Ok(())
}

fn collect(env: &Env) -> Result<Backup, Failure> {
    check_not_interrupted(&env.paths)?;
    let Some(options) = saved::read(&env.paths)? else {
        bail!(
            "There is nothing to back up: this host is not in a cluster. Run 'weave init' or 'weave join' first."
        );
    };

    let directories = options.directories(&env.paths);
    // Read the store before the roster. The roster only grows, so it then includes the signer of
    // every record in the snapshot.
    let store = StoreSnapshot::take(&store_file(&options, env)?).map_err(Failure::error)?;

    let mut credentials = host_key::load(&directories).map_err(|error| failure!("{error:#}"))?;
    match &mut credentials {
        Some(ours) if ours.own().is_some_and(|own| own.lease.is_some()) => {
            bail!(
                "An ephemeral host cannot be restored, so it needs no backup. Its replacement joins with the token."
            );
        }
        // Leave out open invitations. If one is withdrawn later, a restore must not make it valid
        // again.
        Some(ours) => ours.invitations.clear(),
        None if options.has_key => {
            bail!("The key of this host is lost. Run 'weave restore FILE' with an earlier backup.")
        }
        None => {}
    }

    Ok(Backup {
        store,
        credentials,
        passwords: read_passwords(&directories)?,
        config: if_present(&env.config_file, fs::read_to_string)?,
        policies: read_policies(&options.config()?.policy_dir)?,
        options,
    })
}

/// Returns the data file of a host with these options.
fn store_file(options: &ConfigLayers, env: &Env) -> Result<PathBuf, Failure> {
    let data_dir = options.config()?.data_dir;
    Ok(data_dir
        .as_ref()
        .unwrap_or(&env.paths.data_dir)
        .join(store::FILE_NAME))
}

fn read_passwords(directories: &[PathBuf]) -> Result<BTreeMap<String, Vec<u8>>, Failure> {
    let mut files = BTreeMap::new();
    if let Some(directory) = directories
        .iter()
        .find(|directory| directory.join(PASSWORD).try_exists().unwrap_or(true))
    {
        for name in PASSWORD_FILES {
            let content = if_present(&directory.join(name), fs::read)?;
            files.extend(content.map(|content| (name.to_owned(), content)));
        }
    }
    Ok(files)
}

fn read_policies(directory: &Path) -> Result<BTreeMap<String, String>, Failure> {
    let mut files = BTreeMap::new();
    for entry in if_present(directory, fs::read_dir)?.into_iter().flatten() {
        let entry = entry.map_err(Failure::error)?;
        let name = entry.file_name().to_string_lossy().into_owned();
        let path = entry.path();

        if !is_policy_file(&name)
            || !if_present(&path, fs::metadata)?.is_some_and(|found| found.is_file())
        {
            continue;
        }

        // Skip files that other users can modify. The daemon ignores them, and a restore would turn
        // them into trusted files owned by root.
        if let Err(why) = weave_os::trusted_path::check_trusted(&path) {
            crate::note(&format!(
                "WARNING: the backup leaves out {}: {why}",
                path.display()
            ));
        } else {
            let content = if_present(&path, fs::read_to_string)?;
            files.extend(content.map(|content| (name, content)));
        }
    }

    Ok(files)
}

/// Reads a file or directory; `None` if it does not exist.
fn if_present<'a, T>(
    path: &'a Path,
    read: fn(&'a Path) -> io::Result<T>,
) -> Result<Option<T>, Failure> {
    match read(path) {
        Ok(content) => Ok(Some(content)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => bail!("Cannot read {}: {error}", path.display()),
    }
}

/// Atomically writes a backup that only its owner can read, refusing to overwrite any other kind of
/// file. The temporary name is random, because a fixed one may be taken in the user's directory.
fn write_private(file: &Path, bytes: &[u8]) -> io::Result<()> {
    if file
        .symlink_metadata()
        .if_found()?
        .is_some_and(|found| !found.is_file())
    {
        return Err(io::Error::other(
            "it is not a regular file. '-' writes to standard output",
        ));
    }
    if fs::File::open(file)
        .if_found()?
        .is_some_and(format::is_foreign)
    {
        return Err(io::Error::other(
            "it exists, and is not a backup. Choose another name",
        ));
    }

    let temporary = file.with_file_name(format!(".weave-{:016x}.new", rand::random::<u64>()));
    let written =
        replace_durably(&temporary, bytes, 0o600).and_then(|()| fs::rename(&temporary, file));
    written
        .and(weave_os::file::remove(&temporary))
        .and_then(|()| sync_directory_of(file))
}

fn sync_directory_of(file: &Path) -> io::Result<()> {
    fs::File::open(file.parent().unwrap_or(file))?.sync_all()
}
