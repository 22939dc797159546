//! `weave restore`: writes a backup to this host.
//!
//! The `Backup` is first validated and merged with any newer state that the host still has. Only
//! then are files written. A marker file keeps the daemon from starting until the last one is in
//! place.

use std::fs::{self, DirBuilder, File};
use std::io::{self, IsTerminal as _};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use weave_client::presence;
use weave_daemon::host_key;
use weave_daemon::restore::{PresentInterfaces, merge};
use weave_daemon::saved_password::SavedPassword;
use weave_daemon::store::{StoreError, StoreSnapshot};
use weave_membership::roster::Credentials;
use weave_os::file::IfFound as _;
use weave_os::file::{replace_durably, replace_private};
use weave_process::lock::DaemonLock;

use super::format::{Backup, FormatError};
use super::{STDIO, read_policies, store_file, sync_directory_of};
use crate::launch::{self, saved};
use crate::{Env, Failure, Outcome, Paths, block_on, need_root, note};

/// Marker file that exists in the data directory while a restore is writing files.
const MARKER: &str = "weave.restoring";
const OTHER_HOST: &str = "This machine has the data of another host than the backup. To replace it, run 'weave reset --force' first.";

/// Fails if this host's files may be partly old and partly new.
pub(crate) fn check_not_interrupted(paths: &Paths) -> Outcome {
    // Other users cannot look, and are refused later with a clearer message.
    if need_root().is_ok()
        && paths
            .data_dir
            .join(MARKER)
            .try_exists()
            .map_err(Failure::error)?
    {
        bail!(
            "A restore of this host was interrupted. Run 'weave restore FILE' again, or start over with 'weave reset --force'."
        );
    }
    Ok(())
}

/// Restores this host from a file, or from standard input if `file` is `-`, and starts the daemon.
/// The containers stay disconnected until the restore is confirmed; see `finish`.
///
/// # Errors
/// If the backup is invalid or does not fit this host, a daemon runs, the disk fails, or the daemon
/// does not start.
pub fn restore(file: &Path, env: &Env) -> Outcome {
    need_root()?;

    let backup = read(file)
        .map_err(|why| unchanged(failure!("Cannot restore {}: {why}.", file.display())))?;

    let command_lock = crate::command_lock::acquire(env)?;
    if presence::is_running(&env.paths.run_dir) || presence::is_restart_pending(&env.paths.run_dir)
    {
        bail!("weave is running. Run 'weave stop' first.");
    }
    let no_daemon = DaemonLock::acquire(&env.paths.run_dir).map_err(Failure::error)?;

    let backup = combine_with_host(backup, env).map_err(unchanged)?;
    write(&backup, env)?;
    drop(no_daemon);

    launch::resume_quietly(env, command_lock).map_err(|failure| {
        failure!("{}\nThe backup is restored, but weave has not started. Fix the cause, and run 'weave launch --resume'.", failure.text)
    })
}

/// Adds a line to a failure that tells the user that the host was not modified.
fn unchanged(failure: Failure) -> Failure {
    failure!("{}\nNothing was changed.", failure.text)
}

fn read(file: &Path) -> Result<Backup, FormatError> {
    if file != Path::new(STDIO) {
        Backup::decode(File::open(file)?)
    } else if io::stdin().is_terminal() {
        Err(io::Error::other("standard input is a terminal").into())
    } else {
        Backup::decode(io::stdin())
    }
}

/// Returns what to write: the backup, corrected by everything newer that this host still has.
fn combine_with_host(mut backup: Backup, env: &Env) -> Result<Backup, Failure> {
    let options = &mut backup.options;
    // A new machine has no /etc/default/weave, so save the options that came from there as given
    // ones.
    options.given.entries.append(&mut options.managed.entries);
    let config = options.config()?;
    let directories = options.directories(&env.paths);

    let local_store = local_store(&store_file(options, env)?)?;
    let local_credentials = match host_key::load(&directories) {
        Err(error) if host_key::is_damaged(&error) => None,
        loaded => loaded
            .map_err(|error| failure!("cannot read this host's key: {}", error.root_cause()))?,
    };

    let bound_name = local_credentials
        .as_ref()
        .and_then(|ours| Some(ours.own()?.name));
    let local_name = bound_name.or_else(|| peer_name_in(local_store.as_ref()?));
    if local_name.is_some() && local_name != peer_name_in(&backup.store) {
        return Err(Failure::error(OTHER_HOST));
    }

    backup.credentials = merge_credentials(backup.credentials, local_credentials)?;
    if backup
        .credentials
        .as_ref()
        .and_then(Credentials::own)
        .is_some_and(|own| !own.is_member())
    {
        bail!(
            "This host was revoked, and a backup does not undo that. Run 'weave reset --force', and 'weave join' with a new token."
        );
    }
    if let Some(credentials) = &mut backup.credentials {
        credentials.is_restored = true;
    }

    // Prefer the password that the host still has. It may have been changed since the backup to
    // lock somebody out.
    if (SavedPassword { directories })
        .load()
        .map_err(Failure::error)?
        .is_some()
    {
        backup.passwords.clear();
    }
    if read_policies(&config.policy_dir).is_ok_and(|present| present == backup.policies) {
        backup.policies.clear();
    }

    let interfaces = block_on(async { Ok(PresentInterfaces::find(&config.weave_bridge).await?) })?;
    backup.store = merge(
        backup.store,
        local_store,
        &interfaces,
        backup.credentials.as_ref(),
    )
    .map_err(Failure::error)?;
    Ok(backup)
}

/// Reads this host's store; `None` if it is missing or damaged, which is the usual reason for a
/// restore. One that cannot be read may be newer than the backup.
fn local_store(file: &Path) -> Result<Option<StoreSnapshot>, Failure> {
    if !file.try_exists().map_err(Failure::error)? {
        return Ok(None);
    }
    match StoreSnapshot::take(file) {
        Ok(store) => Ok(Some(store)),
        Err(StoreError::Corrupt(..)) => Ok(None),
        Err(error @ StoreError::Version(..)) => Err(Failure::error(error)),
        Err(error) => bail!("{error}. If it cannot be repaired, move it away."),
    }
}

fn peer_name_in(store: &StoreSnapshot) -> Option<weave_types::name::PeerName> {
    Some(store.load().ok()?.identity?.name)
}

/// Merges the backup's roster into the local one. Revocations are entries of the roster, so the
/// merge cannot undo any.
fn merge_credentials(
    old: Option<Credentials>,
    local: Option<Credentials>,
) -> Result<Option<Credentials>, Failure> {
    let (old, mut local) = match (old, local) {
        (Some(old), Some(local)) => (old, local),
        (old, local) => return Ok(old.or(local)),
    };
    if old.key != local.key || old.roster.root() != local.roster.root() {
        return Err(Failure::error(OTHER_HOST));
    }

    let lines: Vec<String> = old.roster.into();
    if let Some(roster) = local.roster.with(lines.iter().map(String::as_str)) {
        local.roster = roster;
    }
    Ok(Some(local))
}

fn write(backup: &Backup, env: &Env) -> Outcome {
    let marker = env.paths.data_dir.join(MARKER);
    let store = store_file(&backup.options, env)?;
    let policy_dir = backup.options.config()?.policy_dir;

    write_file(&marker, b"", 0o600).map_err(incomplete)?;
    write_data(backup, &store, &backup.options.directories(&env.paths)).map_err(incomplete)?;
    write_config(backup, &env.config_file).map_err(incomplete)?;
    write_policies(
        backup,
        &env.config_file.with_file_name("policy.restored"),
        &policy_dir,
    )
    .map_err(incomplete)?;
    saved::write(&env.paths, &backup.options)?;

    let removed = weave_os::file::remove(&marker).and_then(|()| sync_directory_of(&marker));
    removed.map_err(|error| incomplete(error.into()))
}

/// Returns the failure of a restore that has already written some files.
fn incomplete(error: anyhow::Error) -> Failure {
    failure!("The restore is incomplete: {error:#}\nFix that, and run this command again.")
}

fn write_data(backup: &Backup, store: &Path, directories: &[PathBuf]) -> anyhow::Result<()> {
    backup.store.write(store)?;
    sync_directory_of(store)?;
    if let Some(credentials) = &backup.credentials {
        host_key::save(directories, credentials)?;
    }

    // Write the current password last. Once it exists, a repeated restore skips all password files.
    for (name, content) in backup.passwords.iter().rev() {
        for directory in directories.iter().rev() {
            replace_private(&directory.join(name), content)?;
        }
    }
    Ok(())
}

fn write_config(backup: &Backup, file: &Path) -> anyhow::Result<()> {
    let present = fs::read(file)
        .if_found()
        .with_context(|| format!("cannot read {}", file.display()))?;
    let Some(text) = backup
        .config
        .as_ref()
        .filter(|text| present.as_deref() != Some(text.as_bytes()))
    else {
        return Ok(());
    };

    if let Some(present) = present {
        let kept = file.with_added_extension("before-restore");
        write_file(&kept, &present, 0o644)?;
        note(&format!(
            "NOTE: the previous configuration file is now {}.",
            kept.display()
        ));
    }
    write_file(file, text.as_bytes(), 0o644)
}

/// Writes the backup's policy files to the directory `aside`, for the user to review. In the real
/// policy directory, they would overwrite newer policies in the whole cluster.
fn write_policies(backup: &Backup, aside: &Path, policy_dir: &Path) -> anyhow::Result<()> {
    if backup.policies.is_empty() {
        return Ok(());
    }

    weave_os::file::remove(aside)?;
    for (name, text) in &backup.policies {
        write_file(&aside.join(name), text.as_bytes(), 0o644)?;
    }

    // Remove the policy directory if it is empty. An empty directory would withdraw this host's
    // policies, while a missing one leaves them in force.
    if let Err(error) = weave_os::file::remove_dir_if_empty(policy_dir) {
        note(&format!(
            "WARNING: cannot remove {}: {error}. While it is empty, it withdraws this host's policies.",
            policy_dir.display()
        ));
    }
    note(&format!(
        "NOTE: the backup's policy files are in {}. Compare them with 'weave policy list', and move them to {}.",
        aside.display(),
        policy_dir.display()
    ));
    Ok(())
}

/// Writes a file, creating its directory if necessary. The directory is private if the file is.
fn write_file(file: &Path, content: &[u8], mode: u32) -> anyhow::Result<()> {
    let directory_mode = if mode == 0o600 { 0o700 } else { 0o755 };
    DirBuilder::new()
        .recursive(true)
        .mode(directory_mode)
        .create(file.parent().unwrap_or(file))
        .and_then(|()| replace_durably(file, content, mode))
        .with_context(|| format!("cannot write {}", file.display()))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn only_a_missing_or_damaged_store_is_replaced_unseen() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("store");
        assert!(matches!(local_store(&file), Ok(None)));

        fs::write(&file, "damaged").unwrap();
        assert!(matches!(local_store(&file), Ok(None)));

        assert!(local_store(dir.path()).is_err());
    }
}
