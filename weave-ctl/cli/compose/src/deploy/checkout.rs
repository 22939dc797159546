//! The project's directory on the machine that the user deploys from.
//!
//! `Checkout` finds the project and collects the files to upload to the hosts. This machine may not
//! have Compose installed, so only the project's name and `x-weave.hosts` are parsed here.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use data_encoding::BASE64;
use serde::Deserialize;
use weave_client::output::note;

use super::agent;
use super::protocol::{Upload, UploadedFile};
use crate::files::{self, ComposeFiles, LIST, relative_to};
use crate::host_map::{self, HostMap};
use crate::project::quoted;
use crate::{Failure, ProjectSelection, dotenv, read_project_file, saved};

/// Maximum size of all files together, in bytes.
const MAX_UPLOAD: u64 = 128 << 20;

/// Local directory of a project.
pub(super) struct Checkout {
    pub name: String,
    pub hosts: HostMap,
    root: PathBuf,
    sources: Vec<PathBuf>,
    selection: ProjectSelection,
}

#[derive(Deserialize)]
struct NamedDocument {
    name: Option<String>,
}

impl Checkout {
    pub fn find(selection: &ProjectSelection) -> Result<Self, Failure> {
        let sources = ComposeFiles::find(selection)?.sources;

        let Some(hosts) = HostMap::find(&sources)? else {
            bail!(
                "The project doesn't say where its services run. Add this to its Compose file, or save all of it as {} beside that:\n  \
                 x-weave:\n    hosts:\n      host1: [web]\n      host2: [db]",
                host_map::FILE_NAME
            );
        };

        let name = project_name(selection, &sources)?;
        saved::directory_of(&name)?;

        Ok(Self {
            name,
            hosts,
            root: selection.project_root()?,
            sources,
            selection: selection.clone(),
        })
    }

    /// Returns the options that select the project from its directory on a host.
    pub fn remote_selection(&self) -> Result<ProjectSelection, Failure> {
        let names_files = !self.selection.files.is_empty() || std::env::var_os(LIST).is_some();
        let files = if names_files { &self.sources[..] } else { &[] };

        Ok(ProjectSelection {
            files: self.relative_paths(files)?,
            name: Some(self.name.clone()),
            directory: self.selection.directory.as_ref().map(|_| ".".into()),
            env_files: self.relative_paths(&self.selection.env_files)?,
        })
    }

    fn relative_paths(&self, files: &[PathBuf]) -> Result<Vec<PathBuf>, Failure> {
        let mut paths = Vec::new();

        for file in files {
            match relative_to(&self.root, file) {
                Some(path) if path.is_relative() => paths.push(path),
                _ => bail!(
                    "{} is outside the project's directory, {}, so it would not reach the hosts.",
                    file.display(),
                    self.root.display()
                ),
            }
        }

        Ok(paths)
    }

    /// Reads the files for the hosts: those that Git tracks, or all of them outside a repository.
    pub fn upload(&self) -> Result<Upload, Failure> {
        let mut definitions = self.sources.clone();
        let own_file = self
            .sources
            .first()
            .map(|main| main.with_file_name(host_map::FILE_NAME));
        definitions.extend(own_file.filter(|file| file.exists()));

        let mut upload = Upload {
            definitions: self.relative_paths(&definitions)?.into_iter().collect(),
            ..Upload::default()
        };

        let mut paths = git_files(&self.root, &["--cached", "--recurse-submodules"])?;
        if paths.is_empty() {
            if agent::is_deployed_copy(&self.name, &self.root, &upload.definitions)? {
                bail!(
                    "This directory is a copy that 'weave compose up' has made. It may lack files of other hosts, and have \
                     secrets of this one. Deploy from the original."
                );
            }

            list_files(&self.root, Path::new(""), &mut paths);
        } else {
            upload.untracked = Some(git_files(&self.root, &["--others", "--directory"])?);
            self.warn_of_new_files(&upload.definitions)?;
        }
        paths.extend(upload.definitions.iter().cloned());

        let mut size = 0;
        for path in paths {
            let Some((file, metadata)) = self.regular_file(&path) else {
                continue;
            };

            size += metadata.len();
            if size > MAX_UPLOAD {
                bail!(
                    "The project's files have more than {} MiB. Put the project under Git, and track only what the hosts need.",
                    MAX_UPLOAD >> 20
                );
            }

            let content = fs::read(&file).map_err(|error| {
                failure!("Cannot read {}: {error}", quoted(&path.to_string_lossy()))
            })?;
            let uploaded = UploadedFile {
                mode: metadata.permissions().mode() & 0o777,
                content: BASE64.encode(&dotenv::users_part(content)),
            };
            upload.files.insert(path, uploaded);
        }

        Ok(upload)
    }

    /// Warns about files that Git neither tracks nor ignores, as the user has probably forgotten to
    /// add them.
    fn warn_of_new_files(&self, definitions: &BTreeSet<PathBuf>) -> Result<(), Failure> {
        const MAX_SHOWN: usize = 5;

        let mut new = git_files(
            &self.root,
            &[
                "--others",
                "--directory",
                "--no-empty-directory",
                "--exclude-standard",
            ],
        )?;
        new.retain(|path| {
            !definitions.contains(path) && !files::is_generated(&self.root.join(path))
        });

        let shown: Vec<String> = new
            .iter()
            .take(MAX_SHOWN)
            .map(|path| quoted(&path.to_string_lossy()))
            .collect();
        if !shown.is_empty() {
            let more = if new.len() > MAX_SHOWN {
                " and more"
            } else {
                ""
            };
            note(&format!(
                "NOTE: not copied without 'git add': {}{more}",
                shown.join(", ")
            ));
        }

        Ok(())
    }

    /// Resolves `path` to the regular file to upload, or returns `None` if it should be skipped.
    /// Symbolic links are followed, unless they point outside the project.
    fn regular_file(&self, path: &Path) -> Option<(PathBuf, fs::Metadata)> {
        let given = self.root.join(path);
        if given.symlink_metadata().is_err() || files::is_generated(&given) {
            return None;
        }

        let file = given
            .canonicalize()
            .ok()
            .filter(|file| file.starts_with(&self.root));
        let metadata = file.as_ref().and_then(|file| file.metadata().ok());
        let regular = file.zip(metadata.filter(fs::Metadata::is_file));

        if regular.is_none() {
            note(&format!(
                "WARNING: {} is not a regular file of the project, so it isn't copied.",
                quoted(&path.to_string_lossy())
            ));
        }

        regular
    }
}

/// Returns the result of `git ls-files` in `root`; nothing outside a repository.
///
/// Fails if Git can't read the repository, as the caller would otherwise copy untracked secrets.
fn git_files(root: &Path, options: &[&str]) -> Result<BTreeSet<PathBuf>, Failure> {
    let listed = Command::new("git")
        .args(["-c", "core.fsmonitor=", "ls-files", "-z"])
        .args(options)
        .current_dir(root)
        .output();

    let reason = match listed {
        Ok(listed) if listed.status.success() => {
            let paths = listed.stdout.split(|byte| *byte == 0);
            return Ok(paths
                .filter(|path| !path.is_empty())
                .map(|path| PathBuf::from(OsStr::from_bytes(path)))
                .collect());
        }
        Ok(failed) => String::from_utf8_lossy(&failed.stderr).trim().to_owned(),
        Err(error) => format!("cannot run git: {error}"),
    };

    if root.ancestors().any(|above| above.join(".git").exists()) {
        bail!(
            "The project is in a Git repository, but Git cannot list its tracked files, so nothing was \
             copied. Make 'git ls-files' work here.\n{reason}"
        );
    }

    Ok(BTreeSet::new())
}

/// Collects all files below `directory`, which is relative to `root`. Unreadable directories are
/// assumed to contain a container's data, and are skipped.
fn list_files(root: &Path, directory: &Path, found: &mut BTreeSet<PathBuf>) {
    for entry in fs::read_dir(root.join(directory))
        .into_iter()
        .flatten()
        .flatten()
    {
        let path = directory.join(entry.file_name());

        if !entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            found.insert(path);
        } else if entry.file_name() != ".git" {
            list_files(root, &path, found);
        }
    }
}

/// Determines the project's name as Compose does. The sources, in order of precedence, are `-p`,
/// `COMPOSE_PROJECT_NAME`, the last file with a `name`, and the name of the directory.
fn project_name(selection: &ProjectSelection, sources: &[PathBuf]) -> Result<String, Failure> {
    let in_files = sources.iter().rev().find_map(|file| {
        let document: NamedDocument =
            serde_saphyr::from_str(&read_project_file(file).ok()?).ok()?;
        document.name
    });

    let given = selection.name.clone();
    if let Some(name) = given
        .or(selection.variable("COMPOSE_PROJECT_NAME"))
        .or(in_files)
    {
        return Ok(name);
    }

    let beside_main = sources.first().map(|main| main.with_file_name("."));
    let directory = selection
        .directory
        .clone()
        .or(beside_main)
        .unwrap_or_default();
    let directory = directory.canonicalize().map_err(Failure::error)?;

    let mut name = directory
        .file_name()
        .unwrap_or_default()
        .to_string_lossy()
        .to_lowercase();
    name.retain(|c| c.is_ascii_alphanumeric() || "-_".contains(c));

    Ok(name.trim_start_matches(['-', '_']).to_owned())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn an_unreadable_repository_is_not_taken_for_a_plain_directory() {
        let directory = tempfile::tempdir().unwrap();
        let project = directory.path().join("shop");
        fs::create_dir(&project).unwrap();
        assert!(git_files(&project, &[]).is_ok_and(|files| files.is_empty()));

        fs::write(directory.path().join(".git"), "gitdir: /missing").unwrap();
        assert!(git_files(&project, &[]).is_err());
    }
}
