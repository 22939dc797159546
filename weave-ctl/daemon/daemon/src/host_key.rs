//! Stores a host's credentials between runs: its key, the roster and its invitations (control.md
//! 10). As with the password, each of several directories contains a complete copy.

use std::path::PathBuf;
use std::{fs, io};

use anyhow::{Context as _, bail};
use weave_membership::roster::{Credentials, SecretKey};
use weave_node::{HostKey, PeerIdentity};
use weave_os::file::IfFound as _;
use weave_os::file::replace_private;
use weave_store::Store;
use weave_types::file_names::CREDENTIALS;
use weave_types::name::PeerName;
use zeroize::Zeroizing;

use crate::options::LaunchOptions;

/// Flag in the store that is `yes` once this host has a key.
pub(crate) const HAS_KEY: &str = "has-key";

/// Returns the first copy that can be read; `None` if there is no copy.
///
/// # Errors
/// Fails if there are copies, but none can be read.
pub fn load(directories: &[PathBuf]) -> anyhow::Result<Option<Credentials>> {
    directories
        .iter()
        .map(|directory| directory.join(CREDENTIALS))
        .filter(|file| !matches!(file.symlink_metadata().if_found(), Ok(None)))
        .map(|file| read_copy(&file))
        .reduce(|first, next| first.or(next))
        .transpose()
}

/// Returns whether an error of [`load`] means that the key is lost, rather than out of reach.
#[must_use]
pub fn is_damaged(error: &anyhow::Error) -> bool {
    error.downcast_ref().map(io::Error::kind) == Some(io::ErrorKind::InvalidData)
}

fn read_copy(file: &std::path::Path) -> anyhow::Result<Credentials> {
    let read = fs::read(file).and_then(|bytes| {
        // Hide the parser's message, which could quote the key.
        serde_json::from_slice(&Zeroizing::new(bytes))
            .map_err(|_| io::Error::new(io::ErrorKind::InvalidData, "it is damaged"))
    });
    read.with_context(|| format!("cannot read this host's key from {}; run 'weave restore FILE' with a backup, or run 'weave reset --force' and join again", file.display()))
}

/// Saves the credentials in all directories that can be written.
///
/// # Errors
/// Fails if any directory cannot be written.
pub fn save(directories: &[PathBuf], credentials: &Credentials) -> anyhow::Result<()> {
    let text = Zeroizing::new(serde_json::to_vec(credentials)?);
    let mut result = Ok(());
    for directory in directories {
        let saved = replace_private(&directory.join(CREDENTIALS), &text);
        result =
            result.and(saved.map_err(|error| anyhow::anyhow!("{}: {error}", directory.display())));
    }
    result
}

/// Returns the peer name to bind a new key to: the one given in the options, the one from an
/// earlier launch, or a random one. It is never derived from the machine's IDs, because a cloned or
/// reset host would then get the name of an existing member.
///
/// # Errors
/// Fails if the saved state cannot be read.
pub fn name_for_new_key(options: &LaunchOptions) -> anyhow::Result<PeerName> {
    let file = options.paths.data_dir.join(weave_store::FILE_NAME);
    let saved = file
        .try_exists()?
        .then(|| Store::open(file)?.load())
        .transpose()?;
    let known = options.name.or_else(|| Some(saved?.identity?.name));
    Ok(known.unwrap_or_else(|| PeerIdentity::name_of(rand::random())))
}

/// Returns the key with which the daemon starts.
///
/// # Errors
/// Fails if the host has had a key and lost it. Starting anyway would make it accept the password
/// again, or accept any peer at all.
pub(crate) fn at_start(
    options: &LaunchOptions,
    store: &Store,
    has_password: bool,
) -> anyhow::Result<HostKey> {
    let directories = &options.saved_password.directories;
    let had_key = store
        .load()?
        .flags
        .get(HAS_KEY)
        .is_some_and(|flag| flag == "yes");

    if options.host_key == Some(false) {
        for directory in directories {
            weave_os::file::remove(&directory.join(CREDENTIALS))?;
        }
        if had_key {
            store.set_flag(HAS_KEY, "no")?;
        }
        return Ok(HostKey::None);
    }

    Ok(match load(directories)? {
        Some(_) if options.kubernetes.is_some() => bail!(
            "this host has a key, which Kubernetes nodes do not use: run 'weave reset --force' on it first"
        ),
        Some(credentials) => match credentials.own().zip(options.name) {
            Some((own, name)) if own.name != name => bail!(
                "--name is {name}, but the key of this host is bound to {}: leave --name out",
                own.name
            ),
            _ => HostKey::Saved(credentials.into()),
        },
        None if had_key || options.host_key == Some(true) => {
            bail!(
                "the key of this host is lost ({CREDENTIALS} in {}): run 'weave restore FILE' with a backup, or run 'weave reset --force' and join again",
                options.paths.data_dir.display()
            )
        }
        None if has_password && options.kubernetes.is_none() => {
            HostKey::Spare(SecretKey::generate())
        }
        None => HostKey::None,
    })
}
