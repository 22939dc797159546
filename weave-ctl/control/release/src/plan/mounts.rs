//! Decides what each mount gets: a snapshot, or the server's own copy of the path.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use super::context::{Context, Server};
use crate::data::Presence;
use crate::goal::Sources;
use crate::manifest::Found;
use crate::origin::Origin;
use crate::refusal::Refusal;
use crate::share::{MountedTree, ServiceShare, Share};
use crate::tree::{Access, ContentHash, Tree, is_same_in_any_clone, resolve, spelled};

pub(super) fn presence(server: &Server<'_>, root: &Path) -> Presence {
    server.presence("", &server.place(&spelled(root)))
}

/// Returns the mounts of a share's managed services.
pub(super) fn mounts(share: &Share) -> BTreeMap<&PathBuf, &MountedTree> {
    share
        .managed()
        .flat_map(|(_, service)| &service.files)
        .collect()
}

/// Returns a tree with paths that are relative to the project's directory.
pub(super) fn rooted(root: &Path, tree: &Tree) -> Tree {
    tree.iter()
        .map(|(path, entry)| (resolve(root, path), entry.clone()))
        .collect()
}

/// Adapts the mounts of a share from the sources to what its server already has.
pub(super) fn settle_mounts(
    context: &Context<'_>,
    sources: &Sources,
    server: &Server<'_>,
    share: &mut Share,
) -> Result<(), Refusal> {
    let running: BTreeMap<String, &ServiceShare> = share
        .managed()
        .filter_map(|(name, _)| Some((name.clone(), server.running_version(name)?)))
        .collect();
    let released = context
        .current_share(server)
        .into_iter()
        .flat_map(|share| share.services.values());

    for (name, service) in share
        .services
        .iter_mut()
        .filter(|(name, _)| !share.left_alone.contains(*name))
    {
        // The service's own version comes first, so that an equivalent tree keeps its containers.
        let versions = running
            .get(name)
            .into_iter()
            .chain(running.values())
            .copied()
            .chain(released.clone());

        for (root, mount) in &mut service.files {
            let earlier: Vec<&MountedTree> = versions
                .clone()
                .filter_map(|version| version.files.get(root))
                .collect();

            check_complete(server, root, mount, &earlier)?;
            *mount = settle(context, sources, server, (root, mount), &earlier);
        }
    }
    Ok(())
}

/// Returns the snapshots that somebody has edited, and that a share's services mount now or are about to.
/// Fails unless they may be overwritten: the release would either not be what runs, or drop the edits.
pub(super) fn edited_snapshots(
    context: &Context<'_>,
    server: &Server<'_>,
    share: &Share,
) -> Result<BTreeSet<ContentHash>, Refusal> {
    let mut trees = BTreeSet::new();

    for (name, service) in share
        .managed()
        .filter(|_| !server.edited_snapshots.is_empty())
    {
        let versions = server.running_version(name).into_iter().chain([service]);
        let (own, paths): (BTreeSet<_>, BTreeSet<_>) = versions
            .flat_map(|version| server.edits_of(version))
            .unzip();

        if !paths.is_empty() && !context.request.consent.overwrite.contains(name) {
            return Err(Refusal::EditedSnapshot {
                host: server.host.to_owned(),
                service: name.clone(),
                paths,
            });
        }
        trees.extend(own.into_iter().cloned());
    }
    Ok(trees)
}

/// Fails if the deploying machine lacks a path that has to come from there.
fn check_complete(
    server: &Server<'_>,
    root: &Path,
    mount: &MountedTree,
    earlier: &[&MountedTree],
) -> Result<(), Refusal> {
    if mount.tree.is_some() || mount.empty.is_some() {
        return Ok(());
    }

    if mount.is_file && presence(server, root) == Presence::Missing {
        return Err(Refusal::MissingFile {
            host: server.host.to_owned(),
            path: root.to_owned(),
            location: server.directories.live(root),
        });
    }

    // A writable path that Git has come to ignore is data now, which a clone doesn't have.
    let lost = earlier
        .iter()
        .find(|earlier| !mount.is_file && earlier.tree.is_some());
    match lost {
        Some(lost) if !lost.is_live || !server.is_ignored(root) => {
            Err(Refusal::MissingDirectory(root.to_owned()))
        }
        _ => Ok(()),
    }
}

fn settle(
    context: &Context<'_>,
    sources: &Sources,
    server: &Server<'_>,
    (root, mount): (&Path, &MountedTree),
    earlier: &[&MountedTree],
) -> MountedTree {
    let mut mount = mount.clone();
    let Some(tree) = mount
        .tree
        .as_ref()
        .and_then(|hash| sources.listings.get(hash))
    else {
        return mount;
    };

    // If the sources are the server's own directory, what containers write is already in place.
    let is_own_directory = sources
        .checkout
        .on_server
        .as_ref()
        .is_some_and(|(host, path)| host == server.host && *path == server.directories.project);
    if mount.is_live
        && is_own_directory
        && !context
            .request
            .project
            .origin
            .as_ref()
            .is_some_and(Origin::is_repository)
    {
        return MountedTree {
            tree: None,
            untracked: BTreeSet::new(),
            ..mount
        };
    }

    // A snapshot would hide what, say, a job on the server puts there.
    if !mount.is_live
        && !mount.is_file
        && presence(server, root) == Presence::Data
        && let Some(scan) = server.scan(root, rooted(root, tree).keys())
    {
        let was_superseded = |path: &&PathBuf| {
            earlier
                .iter()
                .any(|earlier| earlier.superseded.contains(*path))
        };
        let (old, added): (Vec<_>, Vec<_>) = scan
            .others
            .iter()
            .filter(|path| *path != root)
            .partition(was_superseded);
        let replaced = scan
            .found
            .iter()
            .filter(|(_, found)| matches!(found, Found::Content(_)));

        mount.is_live = !added.is_empty();
        mount.superseded = replaced
            .map(|(path, _)| path)
            .chain(old)
            .filter(|_| !mount.is_live)
            .cloned()
            .collect();
    }

    let checkout = |mount: &MountedTree| mount.checkout.unwrap_or(Access::FILE);
    let equivalent = earlier.iter().find(|earlier| {
        earlier.tree == mount.tree
            || earlier
                .tree
                .as_ref()
                .and_then(|hash| server.listing(hash))
                .is_some_and(|listing| {
                    is_same_in_any_clone((listing, checkout(earlier)), (tree, checkout(&mount)))
                })
    });
    if let Some(earlier) = equivalent {
        (mount.tree, mount.checkout) = (earlier.tree.clone(), earlier.checkout.or(mount.checkout));
    }
    mount
}
