//! A project's releases and files on a server, in a directory that only Docker's group may enter.
//!
//! | Path | Content |
//! |---|---|
//! | `ledger.json`, `state.json` | the [`Ledger`] and the [`HostState`] |
//! | `shares/NAME.json` | the shares of the kept releases, by their numbers |
//! | `compose.json` | the model that Compose was last given |
//! | `blobs/HASH` | files, and listings of trees |
//! | `snapshots/HASH` | links to the trees that containers mount read-only |
//! | `project`, `above-N` | files that containers may write, unless the project has another directory |
//! | `reserve` | disk space that is set aside for going back |

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::Value;
use tempfile::{NamedTempFile, TempDir};
use weave_os::file::IfFound as _;
use weave_release::directories::Directories;
use weave_release::ledger::{FORMAT, Ledger, ReleaseNumber};
use weave_release::manifest::Manifest;
use weave_release::share::Share;
use weave_release::tree::{ContentHash, Tree, resolve};

use crate::saved::{self, read_json, write_private_json};
use crate::{Failure, Outcome, cannot_change};

/// Name of the share from which `compose.json` was made.
pub(super) const INSTALLED: &str = "installed";
/// The directories that hold files of releases, and so their secrets.
pub(super) const RELEASE_DIRECTORIES: [&str; 4] = ["blobs", "shares", "snapshots", "tmp"];

const DIRECTORY_MODE: u32 = 0o2770;
const LOCK_INTERVAL: Duration = Duration::from_millis(100);

/// A server's own state for a project, apart from its releases.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct HostState {
    /// `None` before the first deployment.
    pub directories: Option<Directories>,
    /// The env files that plain Compose was given before a takeover.
    pub env_files: BTreeSet<PathBuf>,
    pub manifest: Manifest,
    /// The tree that each live path has received in full.
    pub installed: BTreeMap<PathBuf, Option<ContentHash>>,
    /// ID of the image that was last built under each name.
    pub builds: BTreeMap<String, String>,
    /// Names of images that were not here before a deployment brought them.
    pub own_images: BTreeSet<String>,
}

/// Record of a deployment that copied the project's directory, in `deployed.json`.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct CopiedProject {
    pub directory: Option<PathBuf>,
    manifest: Manifest,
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
        // Whoever can open a directory can lock it, so it is one that other users can't.
        saved::create_directory(&self.project)?;
        saved::create_shared(&self.root, DIRECTORY_MODE).map_err(cannot_change(&self.root))?;
        let file = File::open(&self.root).map_err(cannot_change(&self.root))?;

        loop {
            match file.try_lock() {
                Ok(()) => break,
                Err(fs::TryLockError::Error(error)) => {
                    return Err(cannot_change(&self.root)(error));
                }
                Err(fs::TryLockError::WouldBlock) if !waits => return Ok(None),
                Err(fs::TryLockError::WouldBlock) => tokio::time::sleep(LOCK_INTERVAL).await,
            }
        }

        let inherit = nix::fcntl::FcntlArg::F_SETFD(nix::fcntl::FdFlag::empty());
        nix::fcntl::fcntl(&file, inherit).map_err(Failure::error)?;

        for name in RELEASE_DIRECTORIES {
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

    pub fn copied_project(&self) -> Result<CopiedProject, Failure> {
        Ok(saved::read_record(&self.project, "deployed.json")?.unwrap_or_default())
    }

    pub fn state(&self) -> Result<HostState, Failure> {
        match read_json(&self.root.join("state.json"))? {
            Some(state) => Ok(state),
            None => Ok(HostState {
                manifest: self.copied_project()?.manifest,
                ..HostState::default()
            }),
        }
    }

    pub fn write_state(&self, state: &HostState) -> Outcome {
        write_private_json(&self.root.join("state.json"), state)
    }

    pub fn change_state(&self, change: impl FnOnce(&mut HostState)) -> Outcome {
        let mut state = self.state()?;

        change(&mut state);
        self.write_state(&state)
    }

    fn share_path(&self, name: &str) -> PathBuf {
        self.root.join(format!("shares/{name}.json"))
    }

    pub fn share(&self, name: &str) -> Result<Option<Share>, Failure> {
        read_json(&self.share_path(name))
    }

    pub fn installed(&self) -> Result<Share, Failure> {
        Ok(self.share(INSTALLED)?.unwrap_or_default())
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

    pub fn listing(&self, hash: &ContentHash) -> Result<Option<Tree>, Failure> {
        read_json(&self.blob(hash))
    }

    /// Flushes new files before they get their names. Nothing checks a named file again, so a power
    /// failure must not leave an empty one.
    pub fn sync(&self) -> Outcome {
        sync_file_system(&self.root)
    }

    /// Returns the shares whose names `select` accepts, by what it makes of the names.
    fn shares_by<K: Ord>(
        &self,
        select: impl Fn(&str) -> Option<K>,
    ) -> Result<BTreeMap<K, Share>, Failure> {
        let mut shares = BTreeMap::new();

        for (name, _) in self.entries("shares")? {
            if let Some(name) = name.strip_suffix(".json")
                && let Some(key) = select(name)
            {
                shares.extend(self.share(name)?.map(|share| (key, share)));
            }
        }

        Ok(shares)
    }

    pub fn releases(&self) -> Result<BTreeMap<ReleaseNumber, Share>, Failure> {
        self.shares_by(|name| name.parse().ok())
    }

    /// Returns the shares of the releases, the installed one, and those of `run`.
    pub fn all_shares(&self) -> Result<Vec<Share>, Failure> {
        Ok(self
            .shares_by(|name| Some(name.to_owned()))?
            .into_values()
            .collect())
    }

    /// Returns the names and the paths of the files in one of the store's directories.
    pub fn entries(&self, directory: &str) -> Result<Vec<(String, PathBuf)>, Failure> {
        let directory = self.root.join(directory);
        let entries = fs::read_dir(&directory)
            .and_then(Iterator::collect::<io::Result<Vec<_>>>)
            .if_found();

        let entries = entries
            .map_err(cannot_change(&directory))?
            .into_iter()
            .flatten();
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

pub(super) fn sync_file_system(path: &Path) -> Outcome {
    let file = File::open(path).map_err(cannot_change(path))?;

    nix::unistd::syncfs(&file).map_err(|errno| cannot_change(path)(errno.into()))
}
