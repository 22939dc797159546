//! Asks Git which files are the project's, and which are a developer's own.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

use weave_release::origin::{Commit, Origin};
use weave_release::tree::resolve;

use crate::Failure;
use crate::deploy::disk::is_unreadable;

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
        let options = [
            "--literal-pathspecs",
            "ls-files",
            "-ztsco",
            "--exclude-standard",
            "--",
        ]
        .map(OsStr::new);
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

/// Returns the commit that is checked out; `None` outside a repository, and before its first commit.
pub(super) fn head(directory: &Path) -> Result<Option<Commit>, Failure> {
    if !is_in_repository(directory) {
        return Ok(None);
    }

    let line = git(
        directory,
        ["rev-list", "-1", "--timestamp", "--ignore-missing", "HEAD"],
    )?;
    let line = String::from_utf8_lossy(&line);
    let Some((time, id)) = line.trim().split_once(' ') else {
        return Ok(None);
    };

    let edits = git(directory, ["status", "--porcelain", "--untracked-files=no"])?;
    Ok(Some(Commit {
        id: id.to_owned(),
        time: time.parse().map_err(Failure::error)?,
        has_edits: !edits.is_empty(),
    }))
}

/// Returns whether a commit is an ancestor of the one that is checked out; `None` if the clone is too
/// shallow to tell.
pub(super) fn contains(directory: &Path, commit: &Commit) -> Result<Option<bool>, Failure> {
    // A server supplies the ID, so it must not pass for an option.
    let known = git(
        directory,
        [
            "rev-list",
            "-1",
            "--ignore-missing",
            "--end-of-options",
            &commit.id,
        ],
    )?;
    if !known.is_empty()
        && git(
            directory,
            ["rev-list", "-1", "--end-of-options", &commit.id, "^HEAD"],
        )?
        .is_empty()
    {
        return Ok(Some(true));
    }

    let is_shallow = git(directory, ["rev-parse", "--is-shallow-repository"])?.starts_with(b"true");
    Ok((!is_shallow).then_some(false))
}

/// Returns those of some absolute paths that Git ignores, whether or not they exist. What the user
/// cannot read counts too, as a container has written it.
pub(in crate::deploy) fn ignored(
    paths: impl Iterator<Item = PathBuf>,
) -> Result<BTreeSet<PathBuf>, Failure> {
    /// Exit status of `check-ignore` if it has found nothing.
    const NONE_IGNORED: i32 = 1;

    let mut found = BTreeSet::new();
    let mut by_directory = BTreeMap::<PathBuf, Vec<u8>>::new();

    for path in paths {
        if is_unreadable(&path) {
            found.insert(path);
        } else if let Some(directory) = path
            .ancestors()
            .skip(1)
            .find(|directory| directory.is_dir())
        {
            // Git can't tell whether a missing path is a directory.
            let name = path
                .strip_prefix(directory)
                .unwrap_or(&path)
                .as_os_str()
                .as_bytes();
            let end: &[u8] = if path.symlink_metadata().is_ok() {
                b"\0"
            } else {
                b"/\0"
            };
            by_directory
                .entry(directory.to_owned())
                .or_default()
                .extend([b"./", name, end].concat());
        }
    }

    for (directory, names) in by_directory
        .iter()
        .filter(|(directory, _)| is_in_repository(directory))
    {
        let input =
            tempfile::tempfile().and_then(|file| file.write_all_at(names, 0).map(|()| file));
        let output = run(
            directory,
            ["check-ignore", "--no-index", "-z", "--stdin"],
            input.map_err(Failure::error)?.into(),
        )?;
        if !matches!(output.status.code(), Some(0 | NONE_IGNORED)) {
            return Err(explain(directory, &output));
        }

        let names = output
            .stdout
            .split(|byte| *byte == 0)
            .filter(|name| !name.is_empty());
        found.extend(names.map(|name| resolve(directory, OsStr::from_bytes(name))));
    }

    Ok(found)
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

/// Runs Git, and returns what it has printed.
fn git(
    directory: &Path,
    arguments: impl IntoIterator<Item = impl AsRef<OsStr>>,
) -> Result<Vec<u8>, Failure> {
    let output = run(directory, arguments, Stdio::null())?;

    if output.status.success() {
        Ok(output.stdout)
    } else {
        Err(explain(directory, &output))
    }
}

fn run(
    directory: &Path,
    arguments: impl IntoIterator<Item = impl AsRef<OsStr>>,
    input: Stdio,
) -> Result<Output, Failure> {
    let mut command = Command::new("git");
    command
        .arg("--no-optional-locks")
        .args(arguments)
        .current_dir(directory)
        .stdin(input);

    command.output().map_err(|error| {
        failure!("Cannot run git, which knows the project's files: {error}. Install Git.")
    })
}

fn explain(directory: &Path, output: &Output) -> Failure {
    let text = String::from_utf8_lossy(&output.stderr);

    failure!(
        "Git fails in {}:\n> {}",
        directory.display(),
        text.trim().replace('\n', "\n> ")
    )
}
