//! Asks Git which files are the project's, and which are a developer's own.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use crate::Failure;
use crate::deploy::ledger::Origin;
use crate::deploy::tree::resolve;

/// Mode of a submodule in Git's index.
const SUBMODULE_MODE: &[u8] = b"160000";

/// The files at or below a path that Git doesn't ignore, by their absolute paths.
#[derive(Default)]
pub(super) struct Listing {
    tracked: BTreeSet<PathBuf>,
    untracked: BTreeSet<PathBuf>,
}

impl Listing {
    /// Returns `None` outside a repository. Fails if the checkout lacks a part of the path.
    pub fn of(path: &Path) -> Result<Option<Self>, Failure> {
        let Some(directory) = path
            .ancestors()
            .find(|directory| directory.read_dir().is_ok())
        else {
            return Ok(None);
        };
        if !is_in_repository(directory) {
            return Ok(None);
        }

        let mut listing = Self::default();
        listing.add(directory, path.strip_prefix(directory).unwrap_or(path))?;
        Ok(Some(listing))
    }

    fn add(&mut self, directory: &Path, part: &Path) -> Result<(), Failure> {
        let options = ["ls-files", "-ztsco", "--exclude-standard", "--"].map(OsStr::new);
        let part = Some(part.as_os_str()).filter(|part| !part.is_empty());
        let output = git(directory, options.into_iter().chain(part))?;

        // A line is `? PATH`, or `TAG MODE HASH STAGE\tPATH`.
        for line in output.split(|byte| *byte == 0) {
            let (tag, details, name) = match line {
                [b'?', b' ', name @ ..] => (b'?', &[][..], name),
                [tag, b' ', rest @ ..] => {
                    let tab = rest
                        .iter()
                        .position(|byte| *byte == b'\t')
                        .unwrap_or_default();
                    (*tag, &rest[..tab], &rest[tab + 1..])
                }
                _ => continue,
            };
            let path = resolve(directory, OsStr::from_bytes(name));

            if tag == b'S' && path.symlink_metadata().is_err() {
                bail!(
                    "Your sparse checkout lacks {}, which a service needs. Run 'git sparse-checkout disable'.",
                    path.display()
                );
            }

            if details.starts_with(SUBMODULE_MODE) || name.ends_with(b"/") {
                self.add_repository(&path)?;
            } else if tag == b'?' {
                self.untracked.insert(path);
            } else {
                self.tracked.insert(path);
            }
        }

        Ok(())
    }

    fn add_repository(&mut self, path: &Path) -> Result<(), Failure> {
        if !path.join(".git").exists() {
            bail!(
                "Your checkout lacks the submodule {}, which a service needs. Run 'git submodule update --init --recursive'.",
                path.display()
            );
        }

        self.add(path, Path::new(""))
    }

    pub fn is_tracked(&self, file: &Path) -> bool {
        self.tracked.contains(file)
    }

    /// Returns whether a path is, or contains, a file that Git doesn't ignore.
    pub fn covers(&self, path: &Path) -> bool {
        [&self.tracked, &self.untracked].into_iter().any(|files| {
            let next = files.range(path.to_owned()..).next();
            next.is_some_and(|file| file.starts_with(path))
        })
    }
}

/// Returns what identifies a directory in every clone of its repository; `None` outside one.
pub(super) fn origin(directory: &Path) -> Result<Option<Origin>, Failure> {
    if !is_in_repository(directory) {
        return Ok(None);
    }

    let facts = git(
        directory,
        ["rev-parse", "--is-shallow-repository", "--show-prefix"],
    )?;
    let facts = String::from_utf8_lossy(&facts);
    let (is_shallow, subdirectory) = facts.split_once('\n').unwrap_or_default();

    let roots = git(
        directory,
        [
            "rev-list",
            "--first-parent",
            "--max-parents=0",
            "--ignore-missing",
            "HEAD",
        ],
    )?;
    let first_commit = String::from_utf8_lossy(&roots).trim().to_owned();

    Ok(Some(Origin::Repository {
        first_commit: (is_shallow == "false" && !first_commit.is_empty()).then_some(first_commit),
        subdirectory: subdirectory.trim_end_matches('\n').into(),
    }))
}

/// Doesn't ask Git, so that a failure of Git is never taken for the absence of a repository.
fn is_in_repository(directory: &Path) -> bool {
    let Ok(physical) = directory.canonicalize() else {
        return true;
    };

    physical.ancestors().any(|parent| {
        let git = parent.join(".git");
        git.is_file() || git.join("HEAD").exists()
    })
}

fn git(
    directory: &Path,
    arguments: impl IntoIterator<Item = impl AsRef<OsStr>>,
) -> Result<Vec<u8>, Failure> {
    let mut command = Command::new("git");
    command
        .arg("--literal-pathspecs")
        .args(arguments)
        .current_dir(directory)
        .stdin(Stdio::null());

    let output = command.output().map_err(|error| {
        failure!("Cannot run git, which knows the project's files: {error}. Install Git.")
    })?;
    if !output.status.success() {
        bail!(
            "Git fails in {}:\n> {}",
            directory.display(),
            String::from_utf8_lossy(&output.stderr)
                .trim()
                .replace('\n', "\n> ")
        );
    }

    Ok(output.stdout)
}
