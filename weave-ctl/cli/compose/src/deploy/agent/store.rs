//! A project's releases and files on a server, in a directory that only Docker's group may enter.
//!
//! | Path | Content |
//! |---|---|
//! | `ledger.json`, `state.json` | the [`Ledger`] and the [`HostState`] |
//! | `shares/NAME.json` | the shares of the kept releases, by their numbers |
//! | `compose.json` | the model that Compose was last given |
//! | `blobs/HASH` | files, and listings of trees |
//! | `snapshots/HASH` | trees that containers mount read-only |
//! | `project`, `above-N` | files that containers may write, unless the project has another directory |

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, Permissions};
use std::io::{self, ErrorKind, Write as _};
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::Value;
use sha2::{Digest as _, Sha256};
use tempfile::{NamedTempFile, TempDir};

use super::Link;
use super::live::Manifest;
use super::model::Directories;
use crate::deploy::ledger::{FORMAT, Ledger, ReleaseNumber};
use crate::deploy::share::Share;
use crate::deploy::tree::{ContentHash, Tree, TreeEntry, resolve};
use crate::saved::{self, read_json, write_private_json};
use crate::{Failure, Outcome, cannot_change};

/// Name of the share from which `compose.json` was made.
pub(super) const INSTALLED: &str = "installed";
/// Start of the name of a share for `weave compose run`.
pub(super) const RUN_PREFIX: &str = "run-";
/// Time for which such a share, and so what its container mounts, is kept.
const RUN_LIFETIME: Duration = Duration::from_hours(24);

const DIRECTORY_MODE: u32 = 0o2770;
const BLOB_MODE: u32 = 0o660;
const LOCK_INTERVAL: Duration = Duration::from_millis(200);

/// A server's own state for a project, apart from its releases.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct HostState {
    /// `None` before the first deployment.
    pub directories: Option<Directories>,
    pub manifest: Manifest,
    /// The tree that each live path has received in full.
    pub installed: BTreeMap<PathBuf, Option<ContentHash>>,
    /// ID of the image for each hash of a build's inputs.
    pub builds: BTreeMap<String, String>,
    /// Trees of each service's last build. They are kept so that the next upload is small.
    pub build_inputs: BTreeMap<String, BTreeSet<ContentHash>>,
    /// Names of images that were not here before a deployment brought them.
    pub own_images: BTreeSet<String>,
}

pub(super) struct Store {
    project: String,
    pub root: PathBuf,
}

impl Store {
    pub fn of(project: &str) -> Result<Self, Failure> {
        Ok(Self {
            project: project.to_owned(),
            root: saved::directory_of(project)?.join("deployed"),
        })
    }

    /// Acquires the project's lock; `None` if another command has it and this one doesn't wait.
    /// Child processes inherit the lock, so it stays held if Compose outlives the agent.
    pub async fn lock(&self, waits: bool) -> Result<Option<File>, Failure> {
        let directory = saved::create_directory(&self.project)?;
        let file = File::open(&directory).map_err(cannot_change(&directory))?;

        loop {
            match file.try_lock() {
                Ok(()) => break,
                Err(fs::TryLockError::Error(error)) => {
                    return Err(cannot_change(&directory)(error));
                }
                Err(fs::TryLockError::WouldBlock) if !waits => return Ok(None),
                Err(fs::TryLockError::WouldBlock) => tokio::time::sleep(LOCK_INTERVAL).await,
            }
        }

        let inherit = nix::fcntl::FcntlArg::F_SETFD(nix::fcntl::FdFlag::empty());
        nix::fcntl::fcntl(&file, inherit).map_err(Failure::error)?;

        for name in ["", "blobs", "shares", "snapshots", "tmp"] {
            let path = resolve(&self.root, name);
            saved::create_shared(&path, DIRECTORY_MODE).map_err(cannot_change(&path))?;
        }
        Ok(Some(file))
    }

    pub fn ledger(&self) -> Result<Ledger, Failure> {
        let ledger: Ledger = read_json(&self.root.join("ledger.json"))?.unwrap_or_default();

        if ledger.format > FORMAT {
            bail!(
                "A later version of weave has deployed {}. Upgrade weave.",
                self.project
            );
        }
        Ok(ledger)
    }

    pub fn write_ledger(&self, ledger: &Ledger) -> Outcome {
        write_private_json(&self.root.join("ledger.json"), ledger)
    }

    pub fn state(&self) -> Result<Option<HostState>, Failure> {
        read_json(&self.root.join("state.json"))
    }

    pub fn write_state(&self, state: &HostState) -> Outcome {
        write_private_json(&self.root.join("state.json"), state)
    }

    fn share_path(&self, name: &str) -> PathBuf {
        self.root.join(format!("shares/{name}.json"))
    }

    pub fn share(&self, name: &str) -> Result<Option<Share>, Failure> {
        read_json(&self.share_path(name))
    }

    pub fn write_share(&self, name: &str, share: &Share) -> Outcome {
        write_private_json(&self.share_path(name), share)
    }

    pub fn model_path(&self) -> PathBuf {
        self.root.join("compose.json")
    }

    pub fn write_model(&self, model: &Value) -> Outcome {
        write_private_json(&self.model_path(), model)
    }

    pub fn run_model_path(&self, name: &str) -> PathBuf {
        self.root.join(format!("shares/{name}.compose"))
    }

    pub fn write_run_model(&self, name: &str, model: &Value) -> Outcome {
        write_private_json(&self.run_model_path(name), model)
    }

    /// Writes a model for a single run of Compose.
    pub fn write_draft(&self, model: &Value) -> Result<NamedTempFile, Failure> {
        let directory = self.root.join("tmp");
        let mut file = NamedTempFile::with_suffix_in(".json", &directory)
            .map_err(cannot_change(&directory))?;

        file.write_all(model.to_string().as_bytes())
            .map_err(cannot_change(&directory))?;
        Ok(file)
    }

    pub fn temporary_directory(&self) -> Result<TempDir, Failure> {
        let directory = self.root.join("tmp");

        TempDir::new_in(&directory).map_err(cannot_change(&directory))
    }

    pub fn blob(&self, hash: &ContentHash) -> PathBuf {
        self.root.join("blobs").join(hash.as_str())
    }

    pub fn snapshot(&self, hash: &ContentHash) -> PathBuf {
        self.root.join("snapshots").join(hash.as_str())
    }

    pub fn tree(&self, hash: &ContentHash) -> Result<Tree, Failure> {
        read_json(&self.blob(hash))?.ok_or_else(|| {
            failure!(
                "{} is missing. Deploy all services again.",
                self.blob(hash).display()
            )
        })
    }

    /// Returns those of the trees whose listings are missing, and the missing files of the others.
    pub fn missing<'a>(
        &self,
        trees: impl IntoIterator<Item = &'a ContentHash>,
    ) -> Result<BTreeSet<ContentHash>, Failure> {
        let mut missing = BTreeSet::new();

        for hash in trees.into_iter().collect::<BTreeSet<_>>() {
            if !self.blob(hash).exists() {
                missing.insert(hash.clone());
                continue;
            }

            let tree = self.tree(hash)?;
            let files = tree.values().filter_map(TreeEntry::file_hash);
            missing.extend(files.filter(|file| !self.blob(file).exists()).cloned());
        }

        Ok(missing)
    }

    /// Stores the content that follows for each hash. What has arrived is kept even after a failure.
    pub async fn receive(&self, hashes: &[ContentHash], link: &mut Link) -> Outcome {
        let directory = self.temporary_directory()?;
        let mut received = Vec::new();

        let outcome = async {
            for hash in hashes {
                let path = directory.path().join(hash.as_str());
                if receive_file(&path, link).await? != *hash {
                    bail!("A file has changed while it was being sent. Repeat this command.");
                }
                received.push((path, self.blob(hash)));
            }
            Ok(())
        };
        let outcome = outcome.await;

        self.sync()?;
        for (path, blob) in received {
            fs::rename(path, &blob).map_err(cannot_change(&blob))?;
        }
        outcome
    }

    /// Creates the snapshot of a tree, unless it exists.
    pub fn unpack(&self, hash: &ContentHash) -> Outcome {
        let snapshot = self.snapshot(hash);
        if snapshot.exists() {
            return Ok(());
        }

        // Only a rename within one directory works for a directory that has no write permission.
        let draft = snapshot.with_extension(std::process::id().to_string());
        self.unpack_to(hash, &draft)?;

        self.sync()?;
        fs::rename(draft, &snapshot).map_err(cannot_change(&snapshot))
    }

    pub fn unpack_to(&self, hash: &ContentHash, root: &Path) -> Outcome {
        let tree = self.tree(hash)?;

        for (relative, entry) in &tree {
            let path = resolve(root, relative);
            let created = match entry {
                TreeEntry::Directory { .. } => fs::create_dir(&path),
                TreeEntry::File { hash, .. } => fs::copy(self.blob(hash), &path).map(drop),
                TreeEntry::Link { target } => symlink(target, &path),
            };
            created.map_err(cannot_change(&path))?;
        }

        for (relative, entry) in tree.iter().rev() {
            if let TreeEntry::Directory { access } | TreeEntry::File { access, .. } = entry {
                let path = resolve(root, relative);
                File::open(&path)
                    .and_then(|file| access.apply(&file))
                    .map_err(cannot_change(&path))?;
            }
        }

        Ok(())
    }

    /// Flushes new files before they get their names. Nothing checks a named file again, so a power
    /// failure must not leave an empty one.
    pub fn sync(&self) -> Outcome {
        let root = File::open(&self.root).map_err(cannot_change(&self.root))?;

        nix::unistd::syncfs(&root).map_err(|errno| cannot_change(&self.root)(errno.into()))
    }

    /// Returns all shares by their names.
    pub fn shares(&self) -> Result<BTreeMap<String, Share>, Failure> {
        let mut shares = BTreeMap::new();

        for (name, _) in self.entries("shares")? {
            if let Some(name) = name.strip_suffix(".json") {
                shares.extend(self.share(name)?.map(|share| (name.to_owned(), share)));
            }
        }

        Ok(shares)
    }

    /// Removes all that the `kept` releases don't need, and returns the remaining shares.
    pub fn collect_garbage(
        &self,
        kept: &BTreeSet<ReleaseNumber>,
        state: &HostState,
    ) -> Result<Vec<Share>, Failure> {
        for (name, path) in self.entries("shares")? {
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

        let shares: Vec<Share> = self.shares()?.into_values().collect();
        let trees = shares
            .iter()
            .flat_map(Share::trees)
            .chain(state.build_inputs.values().flatten());

        let mut needed = BTreeSet::new();
        for hash in trees.collect::<BTreeSet<_>>() {
            let blob = self.blob(hash);
            if !blob.try_exists().map_err(cannot_change(&blob))? {
                continue;
            }

            let tree = self.tree(hash)?;
            let files = tree.values().filter_map(TreeEntry::file_hash);
            needed.extend(files.chain([hash]).map(|hash| hash.as_str().to_owned()));
        }

        for directory in ["blobs", "snapshots", "tmp"] {
            for (_, path) in self
                .entries(directory)?
                .iter()
                .filter(|(name, _)| !needed.contains(name))
            {
                discard(path)?;
            }
        }

        Ok(shares)
    }

    fn entries(&self, directory: &str) -> Result<Vec<(String, PathBuf)>, Failure> {
        let directory = self.root.join(directory);
        let entries = fs::read_dir(&directory).and_then(Iterator::collect::<io::Result<Vec<_>>>);

        let entries = entries.map_err(cannot_change(&directory))?.into_iter();
        Ok(entries
            .map(|entry| {
                (
                    entry.file_name().to_string_lossy().into_owned(),
                    entry.path(),
                )
            })
            .collect())
    }
}

async fn receive_file(path: &Path, link: &mut Link) -> Result<ContentHash, Failure> {
    let mut file = File::create(path).map_err(cannot_change(path))?;
    file.set_permissions(Permissions::from_mode(BLOB_MODE))
        .map_err(cannot_change(path))?;

    let mut hasher = Sha256::new();
    while let Some(part) = link.next_data().await? {
        hasher.update(&part);
        file.write_all(&part).map_err(cannot_change(path))?;
    }

    Ok(hasher.into())
}

/// Removes something that is no longer needed. What another user has made waits for that user's next
/// deployment.
fn discard(path: &Path) -> Outcome {
    // A part of a snapshot must never be taken for the whole.
    let doomed = path.with_extension(format!("old{}", std::process::id()));

    match fs::rename(path, &doomed).and_then(|()| remove_tree(&doomed)) {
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
