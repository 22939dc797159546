//! Updates the paths that containers may write too.
//!
//! Such an update is a merge of three versions: the release's, the server's, and the one that a
//! deployment has last brought. What only the server has changed stays, and what both have changed is refused.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use super::context::{Context, Server};
use super::mounts::{mounts, presence, rooted};
use crate::Services;
use crate::data::Presence;

use crate::manifest::{self, FileChanges, Found, MAX_OTHERS, ManagedFile, Scan, is_new_content};

use crate::refusal::Refusal;
use crate::share::{MountedTree, Share};
use crate::tree::{Access, ContentHash, Tree, TreeEntry, is_within, list_paths};

/// What to do about a file that can't be written without harm.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Resolution {
    Refuse,
    Keep,
    Overwrite,
}

/// The updates of one server's live paths.
pub(super) struct FileUpdates<'a> {
    pub context: &'a Context<'a>,
    pub server: &'a Server<'a>,
    pub share: &'a Share,
    /// Trees that the server may not have yet.
    pub listings: &'a BTreeMap<ContentHash, Tree>,
    /// Whether the server's version wins without a flag.
    pub always_keeps: bool,
}

impl FileUpdates<'_> {
    pub fn plan(&self) -> Result<Vec<FileChanges>, Refusal> {
        let mut all = Vec::new();

        for (root, mount) in mounts(self.share)
            .into_iter()
            .filter(|(_, mount)| mount.is_live)
        {
            let users: Services = self
                .share
                .managed()
                .filter(|(_, service)| service.files.contains_key(root))
                .map(|(name, _)| name.clone())
                .collect();
            let resolution = self.resolution(&users);

            let is_missing = presence(self.server, root) == Presence::Missing;
            let is_installed =
                self.is_installed(root, mount, &users) && resolution != Resolution::Overwrite;
            if (is_installed && !is_missing) || (mount.is_file && mount.tree.is_none()) {
                continue;
            }

            all.extend(self.update(
                root,
                mount,
                resolution,
                users.first().map_or("", String::as_str),
            )?);
        }

        Ok(all)
    }

    /// Returns whether a path has received its tree, so that it needs no scan. The server's note of that
    /// may be an old one, so the history and the containers must agree with it.
    fn is_installed(&self, root: &Path, mount: &MountedTree, users: &Services) -> bool {
        let (server, history) = (self.server, self.context.history);
        let has_tree = |name: &String| {
            let running = server
                .running_version(name)
                .and_then(|version| version.files.get(root));
            running.is_some_and(|running| {
                (&running.tree, &running.untracked) == (&mount.tree, &mount.untracked)
            })
        };

        server.installed.get(root) == Some(&mount.tree)
            && server.ledger.sequence == history.sequence
            && history.pending.is_none()
            && users.iter().all(has_tree)
    }

    fn resolution(&self, users: &Services) -> Resolution {
        let consent = &self.context.request.consent;

        if self.always_keeps || !users.is_disjoint(&consent.keep) {
            Resolution::Keep
        } else if users.is_disjoint(&consent.overwrite) {
            Resolution::Refuse
        } else {
            Resolution::Overwrite
        }
    }

    fn listing(&self, hash: &ContentHash) -> Option<&Tree> {
        self.listings
            .get(hash)
            .or_else(|| self.server.listing(hash))
    }

    fn update(
        &self,
        root: &Path,
        mount: &MountedTree,
        resolution: Resolution,
        service: &str,
    ) -> Result<Option<FileChanges>, Refusal> {
        let (host, service) = (self.server.host.to_owned(), service.to_owned());

        let mut wanted = match mount.tree.as_ref().map(|hash| self.listing(hash)) {
            Some(Some(tree)) => rooted(root, tree),
            Some(None) if self.always_keeps => return Ok(None),
            Some(None) => {
                return Err(Refusal::FilesRemoved {
                    host,
                    path: root.to_owned(),
                });
            }
            None => Tree::from([(
                root.to_owned(),
                TreeEntry::Directory {
                    access: mount.empty.unwrap_or(Access::DIRECTORY),
                },
            )]),
        };

        // Each live path is updated by itself, even if it lies in another.
        let all = self
            .share
            .services
            .values()
            .flat_map(|service| &service.files);
        let inner: Vec<&PathBuf> = all
            .filter(|(path, mount)| mount.is_live && *path != root && is_within(path, root))
            .map(|(path, _)| path)
            .collect();
        wanted.retain(|path, _| !inner.iter().any(|inner| is_within(path, inner)));

        let Some(scan) = self.server.scan(root, wanted.keys()) else {
            return Ok(None);
        };
        let merged = Merge {
            updates: self,
            root,
            mount,
            inner,
            wanted,
            scan,
            resolution,
        }
        .run();

        if !merged.conflicts.is_empty() {
            return Err(Refusal::Conflict {
                host,
                service,
                paths: merged.conflicts,
                directory: self.server.directories.project.clone(),
            });
        }
        if !merged.intruders.is_empty() {
            return Err(Refusal::UntrackedBesideData {
                host,
                service,
                paths: merged.intruders,
            });
        }
        if !self.always_keeps {
            self.check_possible(&merged.changes, scan)?;
        }

        if !merged.withheld.is_empty() {
            self.context.note(format!(
                "NOTE: {host} doesn't get {}: Git doesn't track it, and it would land beside data.",
                list_paths(&merged.withheld)
            ));
        }
        if !merged.kept.is_empty() {
            self.context.note(format!(
                "NOTE: {host} keeps its own version of {}.",
                list_paths(&merged.kept)
            ));
        }
        Ok(Some(merged.changes))
    }

    /// Fails if some changes would come to a halt halfway.
    fn check_possible(&self, changes: &FileChanges, scan: &Scan) -> Result<(), Refusal> {
        let host = self.server.host.to_owned();
        let locate = |path| self.server.directories.live(path);

        let written = changes
            .writes
            .iter()
            .filter(|(_, write)| is_new_content(write))
            .map(|(path, _)| path);
        if let Some(path) = written
            .chain(changes.deletions.keys())
            .find(|path| scan.unwritable.contains(*path))
        {
            return Err(Refusal::NotWritable {
                host,
                location: locate(path),
            });
        }

        let mut overwritten = changes
            .writes
            .iter()
            .filter(|(_, (_, expected))| expected.is_none());
        match overwritten.find(|(path, _)| scan.found.get(*path) == Some(&Found::Directory)) {
            Some((path, _)) => Err(Refusal::DirectoryInTheWay {
                host,
                location: locate(path),
            }),
            None => Ok(()),
        }
    }
}

/// The merge at one live path.
struct Merge<'a> {
    updates: &'a FileUpdates<'a>,
    root: &'a Path,
    mount: &'a MountedTree,
    inner: Vec<&'a PathBuf>,
    wanted: Tree,
    scan: &'a Scan,
    resolution: Resolution,
}

#[derive(Default)]
struct Merged {
    changes: FileChanges,
    /// Files that both sides have changed.
    conflicts: BTreeSet<PathBuf>,
    /// Untracked files that would land beside data.
    intruders: BTreeSet<PathBuf>,
    /// Those of them that may stay on the deploying machine.
    withheld: BTreeSet<PathBuf>,
    kept: BTreeSet<PathBuf>,
}

impl Merge<'_> {
    fn run(&self) -> Merged {
        let changes = FileChanges {
            root: self.root.to_owned(),
            tree: self.mount.tree.clone(),
            ..FileChanges::default()
        };
        let mut merged = Merged {
            changes,
            ..Merged::default()
        };
        let has_data = self.has_data();

        // A mount without content has nothing to say about the files that are there.
        if self.mount.tree.is_some() || self.mount.empty.is_some() {
            self.delete_obsolete(&mut merged.changes, has_data);
        }

        for (path, entry) in &self.wanted {
            let is_cleared = path
                .ancestors()
                .any(|path| merged.changes.deletions.contains_key(path));
            let found = self
                .scan
                .found
                .get(path)
                .filter(|_| !is_cleared)
                .unwrap_or(&Found::Nothing);

            match (entry.content_hash(), found) {
                (Some(hash), _) => {
                    self.merge_file(&mut merged, (path, entry, hash), found, has_data)
                }
                (None, Found::Nothing) => drop(
                    merged
                        .changes
                        .writes
                        .insert(path.clone(), (entry.clone(), Some(Found::Nothing))),
                ),
                // Nothing is lost if, say, an admin has replaced an empty directory with a link.
                (None, _) if *found == Found::Directory || self.mount.tree.is_none() => {}
                // The files in it show whether the release has changed it too.
                (None, _) if self.has_delivered_into(path) => {}
                (None, _) => self.clash(&mut merged, path, entry),
            }
        }

        merged
    }

    fn has_delivered_into(&self, directory: &Path) -> bool {
        let mut following = self.scan.manifest.range(directory.to_owned()..);

        following
            .next()
            .is_some_and(|(path, _)| path != directory && path.starts_with(directory))
    }

    fn is_own(&self, path: &Path) -> bool {
        !self.inner.iter().any(|inner| is_within(path, inner))
    }

    /// Returns what the shares on the server have at a path. That tells weave's files if the manifest is lost.
    fn released(&self, path: &Path) -> impl Iterator<Item = ContentHash> {
        let FileUpdates { server, .. } = self.updates;
        let services = server
            .shares
            .values()
            .flat_map(|share| share.services.values());
        let trees: BTreeSet<&ContentHash> = services
            .filter_map(|service| service.files.get(self.root)?.tree.as_ref())
            .collect();

        let relative = path.strip_prefix(self.root).unwrap_or(path);
        trees
            .into_iter()
            .filter_map(move |hash| server.listing(hash)?.get(relative)?.content_hash())
    }

    fn is_from_deployment(&self, path: &Path, hash: &ContentHash) -> bool {
        manifest::has(&self.scan.manifest, path, hash)
            || self.released(path).any(|released| released == *hash)
    }

    /// Returns whether a container or a person has written anything here.
    fn has_data(&self) -> bool {
        let is_written = |(path, found): (&PathBuf, &Found)| match found {
            Found::Nothing | Found::Directory => false,
            Found::Content(hash) => {
                self.wanted
                    .get(path)
                    .and_then(TreeEntry::content_hash)
                    .as_ref()
                    != Some(hash)
                    && !self.is_from_deployment(path, hash)
            }
            Found::Other => true,
        };

        self.scan.others.len() >= MAX_OTHERS
            || self.scan.others.iter().any(|path| self.is_own(path))
            || self
                .scan
                .found
                .iter()
                .filter(|(path, _)| self.is_own(path))
                .any(is_written)
    }

    fn delete_obsolete(&self, changes: &mut FileChanges, has_data: bool) {
        let is_wanted = |path: &Path| {
            self.wanted
                .get(path)
                .is_some_and(|entry| entry.content_hash().is_some())
        };

        for (path, file) in self
            .scan
            .manifest
            .iter()
            .filter(|(path, file)| file.is_created && self.is_own(path) && !is_wanted(path))
        {
            let may_be_data =
                || (file.is_untracked && has_data) || self.updates.server.is_ignored(path);

            if let Some(Found::Content(hash)) = self.scan.found.get(path)
                && file.hashes.contains(hash)
                && !may_be_data()
            {
                changes.deletions.insert(path.clone(), hash.clone());
            }
            changes.manifest.insert(path.clone(), None);
        }
    }

    fn merge_file(
        &self,
        merged: &mut Merged,
        (path, entry, hash): (&PathBuf, &TreeEntry, ContentHash),
        found: &Found,
        has_data: bool,
    ) {
        let known = self.scan.manifest.get(path);
        let is_untracked = self.mount.untracked.contains(path);
        let mode = entry.access().map(|access| access.mode);

        // Whether the project has not changed the file since it was last brought.
        let is_delivered = self.resolution != Resolution::Overwrite
            && match known {
                Some(known) => known.hashes.len() == 1 && known.hashes.contains(&hash),
                None => self.is_in_running_version(path, &hash),
            };
        let is_replaceable = match found {
            Found::Nothing => true,
            Found::Content(present) => *present == hash || self.is_from_deployment(path, present),
            Found::Directory => self.is_emptied(path, &merged.changes),
            Found::Other => false,
        };

        let write = (entry.clone(), Some(found.clone()));
        if *found == Found::Content(hash.clone()) {
            if known.and_then(|known| known.mode) != mode {
                merged.changes.writes.insert(path.clone(), write);
            }
        } else if !is_replaceable && is_delivered {
            merged.kept.insert(path.clone());
        } else if !is_replaceable {
            self.clash(merged, path, entry);
        } else if is_untracked && has_data && self.resolution != Resolution::Overwrite {
            let list = if self.resolution == Resolution::Refuse && !is_delivered {
                &mut merged.intruders
            } else {
                &mut merged.withheld
            };
            list.insert(path.clone());
        } else {
            merged.changes.writes.insert(path.clone(), write);
        }

        let is_created = known.is_some_and(|known| known.is_created)
            || (merged.changes.writes.contains_key(path) && !matches!(found, Found::Content(_)));
        let file = ManagedFile {
            hashes: [hash].into(),
            is_created,
            is_untracked,
            mode,
        };
        if known != Some(&file) {
            merged.changes.manifest.insert(path.clone(), Some(file));
        }
    }

    fn is_in_running_version(&self, path: &Path, hash: &ContentHash) -> bool {
        let FileUpdates { server, share, .. } = self.updates;
        let mut mounts = share
            .managed()
            .filter_map(|(name, _)| server.running_version(name)?.files.get(self.root))
            .filter(|mount| mount.is_live);

        let relative = path.strip_prefix(self.root).unwrap_or(path);
        mounts.any(|mount| {
            mount
                .tree
                .as_ref()
                .and_then(|tree| server.listing(tree)?.get(relative)?.content_hash())
                .as_ref()
                == Some(hash)
        })
    }

    /// Returns whether nothing is left in a directory after the deletions.
    fn is_emptied(&self, directory: &Path, changes: &FileChanges) -> bool {
        let files = self
            .scan
            .found
            .iter()
            .filter(|(_, found)| matches!(found, Found::Content(_) | Found::Other))
            .map(|(path, _)| path);
        let mut remaining = files
            .chain(&self.scan.others)
            .filter(|path| !changes.deletions.contains_key(*path));

        self.scan.others.len() < MAX_OTHERS && !remaining.any(|path| path.starts_with(directory))
    }

    fn clash(&self, merged: &mut Merged, path: &Path, entry: &TreeEntry) {
        match self.resolution {
            Resolution::Refuse => drop(merged.conflicts.insert(path.to_owned())),
            Resolution::Keep => drop(merged.kept.insert(path.to_owned())),
            Resolution::Overwrite => drop(
                merged
                    .changes
                    .writes
                    .insert(path.to_owned(), (entry.clone(), None)),
            ),
        }
    }
}
