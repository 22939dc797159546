//! Copies a project into its directory on a host.
//!
//! A [`Manifest`] records which files earlier deployments have put there. Any other file was
//! written by a container or a person, and is never replaced or deleted. `FileChanges` compares an
//! upload with the directory, and then previews or applies the difference.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::os::unix::fs::symlink;
use std::path::{Component, Path, PathBuf};

use data_encoding::{BASE64, HEXLOWER};
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use weave_os::file::replace_durably;

use super::protocol::Upload;
use crate::project::quoted;
use crate::{Failure, Outcome, cannot_change, dotenv, files};

/// Files that deployments manage, keyed by their paths relative to the project's directory.
pub(super) type Manifest = BTreeMap<PathBuf, ManagedFile>;

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct ManagedFile {
    /// Hashes of the contents that deployments have written. While the file is being replaced, both
    /// the old and the new hash are listed.
    hashes: BTreeSet<String>,
    /// Whether a deployment created the file. Files that already existed are never deleted.
    is_created: bool,
}

struct NewFile {
    mode: u32,
    content: Vec<u8>,
    hash: String,
    /// Whether the file on the host is missing or has different content.
    needs_writing: bool,
    is_created: bool,
}

/// Difference between an upload and a project's directory.
pub(super) struct FileChanges {
    directory: PathBuf,
    files: BTreeMap<PathBuf, NewFile>,
    deleted: BTreeSet<PathBuf>,
    /// Uploaded files that are not written, because the host has its own version of them.
    pub kept: BTreeSet<PathBuf>,
}

/// What currently exists at a path in the project's directory.
#[derive(PartialEq, Eq)]
enum PathContent {
    Nothing,
    /// Regular file with this hash.
    File(String),
    /// Anything else, such as a symbolic link. It is never overwritten, because a container could
    /// plant a link that points out of the project.
    Other,
}

fn hash(content: &[u8]) -> String {
    HEXLOWER.encode(&Sha256::digest(content))
}

fn present(directory: &Path, path: &Path) -> PathContent {
    let mut parents = path
        .ancestors()
        .skip(1)
        .filter(|parent| !parent.as_os_str().is_empty());
    if parents.any(|parent| directory.join(parent).is_symlink()) {
        return PathContent::Other;
    }

    let file = directory.join(path);
    match file.symlink_metadata() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => PathContent::Nothing,
        // Treat weave's generated override file as absent, so that an uploaded one may replace it.
        Ok(_) if files::is_generated(&file) => PathContent::Nothing,
        Ok(metadata) if metadata.is_file() => match fs::read(&file) {
            Ok(content) => PathContent::File(hash(&dotenv::users_part(content))),
            Err(_) => PathContent::Other,
        },
        _ => PathContent::Other,
    }
}

impl FileChanges {
    pub fn new(directory: &Path, upload: &Upload, manifest: &Manifest) -> Result<Self, Failure> {
        let mut changes = Self {
            directory: directory.to_owned(),
            files: BTreeMap::new(),
            deleted: BTreeSet::new(),
            kept: BTreeSet::new(),
        };

        for (path, uploaded) in &upload.files {
            if !path
                .components()
                .all(|part| matches!(part, Component::Normal(_)))
            {
                bail!(
                    "{} is not a path in the project.",
                    quoted(&path.to_string_lossy())
                );
            }

            let content = BASE64
                .decode(uploaded.content.as_bytes())
                .map_err(Failure::error)?;
            changes.add(path, uploaded.mode, content, manifest.get(path));
        }

        for (path, managed) in manifest {
            if managed.is_created
                && !upload.files.contains_key(path)
                && !is_untracked(upload, path)
                && matches!(present(directory, path), PathContent::File(hash) if managed.hashes.contains(&hash))
            {
                changes.deleted.insert(path.clone());
            }
        }

        Ok(changes)
    }

    fn add(&mut self, path: &Path, mode: u32, content: Vec<u8>, managed: Option<&ManagedFile>) {
        let hash = hash(&content);
        let present = present(&self.directory, path);

        let is_replaceable = match &present {
            PathContent::Nothing => true,
            PathContent::File(old) => {
                *old == hash || managed.is_some_and(|managed| managed.hashes.contains(old))
            }
            PathContent::Other => false,
        };
        if !is_replaceable {
            self.kept.insert(path.to_owned());
            return;
        }

        let file = NewFile {
            mode,
            content,
            needs_writing: present != PathContent::File(hash.clone()),
            is_created: present == PathContent::Nothing
                || managed.is_some_and(|managed| managed.is_created),
            hash,
        };
        self.files.insert(path.to_owned(), file);
    }

    /// Returns the number of files that will be written or deleted.
    pub fn count(&self) -> usize {
        self.files
            .values()
            .filter(|file| file.needs_writing)
            .count()
            + self.deleted.len()
    }

    /// Leaves out the files below a directory of the project.
    pub fn leave_out(&mut self, directory: &Path) {
        self.files.retain(|path, _| !path.starts_with(directory));
        self.kept.retain(|path| !path.starts_with(directory));
    }

    /// Cancels all deletions below a directory of the project.
    pub fn preserve(&mut self, directory: &Path) {
        self.deleted.retain(|path| !path.starts_with(directory));
    }

    /// Returns the hashes of the uploaded files at or below these paths.
    pub fn hashes_below(&self, paths: &BTreeSet<PathBuf>) -> BTreeMap<PathBuf, String> {
        self.files
            .iter()
            .filter(|(path, _)| paths.iter().any(|parent| path.starts_with(parent)))
            .map(|(path, file)| (path.clone(), file.hash.clone()))
            .collect()
    }

    /// Fills the empty directory `stage` with the project as it will look after these changes.
    /// Files that exist only on the host appear as symbolic links.
    pub fn preview(&self, stage: &Path) -> io::Result<()> {
        let mut directories = BTreeSet::from([Path::new("")]);

        for (path, file) in &self.files {
            write_file(&stage.join(path), file)?;
            directories.extend(path.ancestors().skip(1));
        }

        for directory in directories {
            for entry in fs::read_dir(self.directory.join(directory))
                .into_iter()
                .flatten()
            {
                let path = directory.join(entry?.file_name());

                if !self.deleted.contains(&path) && !stage.join(&path).exists() {
                    symlink(self.directory.join(&path), stage.join(&path))?;
                }
            }
        }

        Ok(())
    }

    /// Returns the manifest after these changes.
    pub fn manifest(&self) -> Manifest {
        let mut manifest = Manifest::new();

        for (path, file) in &self.files {
            let managed = ManagedFile {
                hashes: BTreeSet::from([file.hash.clone()]),
                is_created: file.is_created,
            };
            manifest.insert(path.clone(), managed);
        }

        manifest
    }

    /// Returns the manifest to store while the changes are being applied. It lists both the old and
    /// the new hashes, so it stays valid if the copy is interrupted.
    pub fn interim_manifest(&self, old: &Manifest) -> Manifest {
        let mut manifest = old.clone();

        for (path, new) in self.manifest() {
            let managed = manifest.entry(path).or_default();
            managed.hashes.extend(new.hashes);
            managed.is_created = new.is_created;
        }

        manifest
    }

    pub fn apply(&self) -> Outcome {
        for (path, file) in self.files.iter().filter(|(_, file)| file.needs_writing) {
            let path = self.directory.join(path);
            write_file(&path, file).map_err(cannot_change(&path))?;
        }

        for path in &self.deleted {
            let path = self.directory.join(path);
            fs::remove_file(&path).map_err(cannot_change(&path))?;
        }

        Ok(())
    }
}

/// Returns whether deployments have created any of these files.
pub(super) fn has_created(manifest: &Manifest, paths: &BTreeSet<PathBuf>) -> bool {
    paths
        .iter()
        .filter_map(|path| manifest.get(path))
        .any(|managed| managed.is_created)
}

/// Returns whether a file exists on the deploying machine but is not tracked by Git. Hosts do not
/// delete their copies of such files.
pub(super) fn is_untracked(upload: &Upload, path: &Path) -> bool {
    upload
        .untracked
        .iter()
        .flatten()
        .any(|untracked| path.starts_with(untracked))
}

/// Returns whether a directory of the project has any file that no deployment has put there.
pub(super) fn has_own_files(root: &Path, directory: &Path, manifest: &Manifest) -> bool {
    let entries = match fs::read_dir(root.join(directory)) {
        Ok(entries) => entries,
        Err(error) => return error.kind() != io::ErrorKind::NotFound,
    };

    entries.flatten().any(|entry| {
        let path = directory.join(entry.file_name());

        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            has_own_files(root, &path, manifest)
        } else {
            !manifest.contains_key(&path)
        }
    })
}

fn write_file(path: &Path, file: &NewFile) -> io::Result<()> {
    fs::create_dir_all(path.parent().unwrap_or(path))?;

    replace_durably(path, &file.content, file.mode)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::deploy::protocol::UploadedFile;

    fn changes(directory: &Path, files: &[(&str, &str)], manifest: &Manifest) -> FileChanges {
        let mut upload = Upload::default();

        for (path, text) in files {
            let content = BASE64.encode(text.as_bytes());
            upload.files.insert(
                path.into(),
                UploadedFile {
                    mode: 0o644,
                    content,
                },
            );
        }

        FileChanges::new(directory, &upload, manifest).unwrap()
    }

    #[test]
    fn only_what_a_deployment_has_written_is_replaced_or_deleted() {
        let temporary = tempfile::tempdir().unwrap();
        let root = temporary.path();
        fs::write(root.join("secret"), "host").unwrap();
        fs::write(root.join("adopted"), "1").unwrap();

        let all = [
            "secret",
            "adopted",
            "conf/new",
            "edited",
            "gone",
            "edited-and-gone",
        ]
        .map(|path| (path, "1"));
        let first = changes(root, &all, &Manifest::new());
        first.apply().unwrap();
        fs::write(root.join("edited"), "host").unwrap();
        fs::write(root.join("edited-and-gone"), "host").unwrap();

        let second = changes(
            root,
            &["secret", "conf/new", "edited"].map(|path| (path, "2")),
            &first.manifest(),
        );
        second.apply().unwrap();

        let contents = all.map(|(path, _)| fs::read_to_string(root.join(path)).unwrap_or_default());
        assert_eq!(contents, ["host", "1", "2", "host", "", "host"]);
    }

    #[test]
    fn an_interrupted_copy_leaves_no_file_that_looks_like_the_hosts() {
        for is_written in [false, true] {
            let temporary = tempfile::tempdir().unwrap();
            let root = temporary.path();
            let first = changes(root, &[("conf", "1")], &Manifest::new());
            first.apply().unwrap();

            let second = changes(root, &[("conf", "2")], &first.manifest());
            if is_written {
                second.apply().unwrap();
            }

            let third = changes(
                root,
                &[("conf", "3")],
                &second.interim_manifest(&first.manifest()),
            );
            assert!(third.kept.is_empty());
        }
    }

    #[test]
    fn a_link_that_a_container_has_planted_is_not_followed() {
        let project = tempfile::tempdir().unwrap();
        let outside = tempfile::tempdir().unwrap();
        symlink(outside.path(), project.path().join("conf")).unwrap();

        changes(project.path(), &[("conf/job", "1")], &Manifest::new())
            .apply()
            .unwrap();

        assert!(!outside.path().join("job").exists());
    }
}
