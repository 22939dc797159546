//! Removes what no release needs any more, and sets disk space aside for going back.

use std::collections::BTreeSet;
use std::fs::{self, File, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::time::Duration;

use weave_docker::placement;
use weave_os::file::IfFound as _;
use weave_release::ledger::ReleaseNumber;
use weave_release::share::Share;
use weave_release::tree::TreeEntry;

use super::context::Agent;
use super::snapshots::link_snapshot;
use super::store::{INSTALLED, RELEASE_DIRECTORIES, Store};
use super::{images, live};
use crate::{Failure, Outcome, cannot_change, engine};

/// Time for which the share of a `run`, and so what its container mounts, is kept.
const RUN_LIFETIME: Duration = Duration::from_hours(24);
const RESERVE: &str = "reserve";
/// Sizes of the reserve, of which the first that fits is taken. A rollback writes a few records, and
/// Docker a few for each container.
const RESERVE_SIZES: [i64; 3] = [4 << 20, 1 << 20, 256 << 10];

pub(super) fn free_reserve(store: &Store) -> Outcome {
    let path = store.root.join(RESERVE);

    fs::remove_file(&path)
        .if_found()
        .map(drop)
        .map_err(cannot_change(&path))
}

/// A disk that has no room for the reserve is no reason to fail.
fn take_reserve(store: &Store) -> Outcome {
    let path = store.root.join(RESERVE);
    if path
        .metadata()
        .is_ok_and(|file| file.len() >= RESERVE_SIZES[0].cast_unsigned())
    {
        return Ok(());
    }

    free_reserve(store)?;
    if let Ok(file) = File::create_new(&path) {
        RESERVE_SIZES
            .iter()
            .find(|size| nix::fcntl::posix_fallocate(&file, 0, **size).is_ok());
    }
    Ok(())
}

/// Removes all that neither the `kept` releases, nor the images with these `identities`, nor a container needs.
pub(super) async fn clean(
    agent: &Agent<'_>,
    kept: &BTreeSet<ReleaseNumber>,
    identities: &BTreeSet<String>,
) -> Outcome {
    let store = &agent.store;

    for (name, path) in store.entries("shares")? {
        let stem = name.split('.').next().unwrap_or_default();
        let age = path
            .metadata()
            .and_then(|file| file.modified())
            .ok()
            .and_then(|time| time.elapsed().ok());

        let is_needed = match stem.parse() {
            Ok(number) => kept.contains(&number),
            Err(_) => stem == INSTALLED || age.is_none_or(|age| age < RUN_LIFETIME),
        };
        if !is_needed {
            discard(&path)?;
        }
    }

    let shares = store.all_shares()?;
    let mut needed = needed_files(store, &shares)?;
    for container in engine::containers(agent.project).await? {
        let names = container
            .mounts
            .iter()
            .filter_map(|mount| mount.source.strip_prefix(store.root.join("snapshots")).ok());
        needed.extend(names.map(|name| name.to_string_lossy().into_owned()));
    }
    let targets = snapshots_behind_links(store, &needed)?;

    for directory in ["blobs", "snapshots", "tmp"] {
        for (_, path) in store
            .entries(directory)?
            .iter()
            .filter(|(name, _)| !needed.contains(name) && !targets.contains(name))
        {
            discard(path)?;
        }
    }

    images::remove_unneeded(agent, &shares, identities).await?;
    take_reserve(store)
}

/// Returns the hashes of the trees that some shares have, and of their files.
fn needed_files(store: &Store, shares: &[Share]) -> Result<BTreeSet<String>, Failure> {
    let trees: BTreeSet<_> = shares.iter().flat_map(Share::trees).collect();
    let mut needed = BTreeSet::new();

    for hash in trees {
        let tree = store.listing(hash)?.unwrap_or_default();
        needed.extend(
            tree.values()
                .filter_map(TreeEntry::file_hash)
                .chain([hash])
                .map(|hash| hash.as_str().to_owned()),
        );
    }
    Ok(needed)
}

/// Returns the names of the snapshots that the `needed` links lead to. A snapshot that an earlier build
/// has left under its hash gets such a name first, which its mounts follow.
fn snapshots_behind_links(
    store: &Store,
    needed: &BTreeSet<String>,
) -> Result<BTreeSet<String>, Failure> {
    let mut targets = BTreeSet::new();

    for (_, path) in store
        .entries("snapshots")?
        .iter()
        .filter(|(name, _)| needed.contains(name))
    {
        if !path.is_symlink() {
            link_snapshot(path, |hidden| {
                fs::rename(path, hidden).map_err(cannot_change(path))
            })?;
        }
        targets.insert(
            fs::read_link(path)
                .map_err(cannot_change(path))?
                .to_string_lossy()
                .into_owned(),
        );
    }
    Ok(targets)
}

/// Removes all releases of a project that is down, and the files that they have brought.
pub(super) async fn forget(agent: &Agent<'_>) -> Outcome {
    let (releases, live) = (
        remove_releases(&agent.store),
        live::remove_unused(&agent.store, agent.directories().await?),
    );
    let used = releases.and(live).map_err(|failure| {
        failure!(
            "{}\nIf another user has deployed that, only root can remove it.",
            failure.text
        )
    })?;

    for path in used {
        agent.say(&format!(
            "NOTE: Containers have written in {}, so it stays, with the files that were deployed to it. Delete it if they are secret.",
            path.display()
        ));
    }
    images::remove_tags(agent, std::iter::empty()).await
}

/// Removes the releases of all projects on this host, which hold their secrets. What containers have
/// written stays, and so does the record of where that is.
///
/// # Errors
/// If a file cannot be removed.
pub fn forget_secrets() -> Outcome {
    let root = placement::root();
    let projects = placement::projects().map_err(cannot_change(&root))?;

    for project in projects
        .iter()
        .filter(|name| placement::directory_of(name).is_some_and(|path| path.is_dir()))
    {
        remove_releases(&Store::of(project)?)?;
    }
    Ok(())
}

fn remove_releases(store: &Store) -> Outcome {
    let mut paths = vec![store.model_path(), store.root.join(RESERVE)];
    for directory in RELEASE_DIRECTORIES {
        paths.extend(store.entries(directory)?.into_iter().map(|(_, path)| path));
    }

    // Variables for a command that never started.
    paths.extend(
        store
            .entries("..")?
            .into_iter()
            .filter(|(name, _)| name.starts_with("variables-"))
            .map(|(_, path)| path),
    );
    // A file that can't be removed must not shield the others.
    let outcomes: Vec<Outcome> = paths
        .iter()
        .map(|path| {
            remove_tree(path)
                .if_found()
                .map(drop)
                .map_err(cannot_change(path))
        })
        .collect();
    outcomes.into_iter().collect()
}

/// Removes something that is no longer needed. What another user has made waits for that user's next
/// deployment.
fn discard(path: &Path) -> Outcome {
    match remove_tree(path) {
        Err(error) if error.kind() == ErrorKind::PermissionDenied => Ok(()),
        removed => removed.map_err(cannot_change(path)),
    }
}

/// Removes a file or a directory, even one that lacks write permission.
fn remove_tree(path: &Path) -> io::Result<()> {
    if !path.symlink_metadata()?.is_dir() {
        return fs::remove_file(path);
    }

    fs::set_permissions(path, Permissions::from_mode(0o700))?;
    for entry in fs::read_dir(path)? {
        remove_tree(&entry?.path())?;
    }
    fs::remove_dir(path)
}
