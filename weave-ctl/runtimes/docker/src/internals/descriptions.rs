//! Remembers what the engine's files say about the containers that it is starting.
//!
//! After its restart, Docker starts hundreds of containers at once, and asks for their addresses one
//! by one. Each request has to consider all of them, so a file is parsed only if it has changed.

use std::collections::BTreeMap;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use weave_os::file::IfFound as _;

use super::{CONFIG, HOST_CONFIG};
use crate::DockerContainer;

/// Identifies one version of a file. Docker never writes in place, but renames a new file.
#[derive(Clone, Copy, PartialEq, Eq)]
struct FileVersion {
    inode: u64,
    length: u64,
    changed_at: (i64, i64),
}

impl FileVersion {
    fn of(path: &Path) -> io::Result<Self> {
        let file = path.metadata()?;

        Ok(Self {
            inode: file.ino(),
            length: file.len(),
            changed_at: (file.ctime(), file.ctime_nsec()),
        })
    }
}

struct Description {
    versions: (FileVersion, FileVersion),
    container: DockerContainer,
}

/// Descriptions of containers, by their directories.
#[derive(Default)]
pub(crate) struct DescriptionCache(BTreeMap<PathBuf, Description>);

impl DescriptionCache {
    /// Like [`super::description`].
    pub(super) fn get(&mut self, directory: &Path) -> Result<Option<&DockerContainer>> {
        // The versions are read first, so that a concurrent write leaves them outdated.
        let version = |name| FileVersion::of(&directory.join(name)).if_found();
        let unreadable = || format!("cannot read Docker's files in {}", directory.display());
        let config = version(CONFIG).with_context(unreadable)?;
        let Some(versions) = config.zip(version(HOST_CONFIG).with_context(unreadable)?) else {
            return Ok(None);
        };

        if self
            .0
            .get(directory)
            .is_none_or(|known| known.versions != versions)
        {
            let Some(container) = super::description(directory)? else {
                return Ok(None);
            };
            self.0.insert(
                directory.to_owned(),
                Description {
                    versions,
                    container,
                },
            );
        }

        Ok(self.0.get(directory).map(|known| &known.container))
    }

    /// Drops the description of a container that has been removed.
    pub(crate) fn forget(&mut self, id: &str) {
        self.0.retain(|directory, _| !directory.ends_with(id));
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_description_follows_both_of_its_files() {
        let directory = tempfile::tempdir().unwrap();
        let write = |name: &str, changes| {
            let mut all = crate::inspect::tests::inspection(changes);
            all["ID"] = all["Id"].take();

            let content = if name == CONFIG {
                &all
            } else {
                &all["HostConfig"]
            };
            weave_os::file::replace(&directory.path().join(name), content.to_string()).unwrap();
        };
        let mut cache = DescriptionCache::default();
        let mut read = || {
            let found = cache.get(directory.path()).unwrap();
            found.map(|found| format!("{} {}", found.name, found.network_mode))
        };

        write(CONFIG, json!({"Name": "/one"}));
        assert_eq!(read(), None);

        write(HOST_CONFIG, json!({"HostConfig": {"NetworkMode": "shop"}}));
        assert_eq!(read().unwrap(), "one shop");

        write(CONFIG, json!({"Name": "/two"}));
        assert_eq!(read().unwrap(), "two shop");

        write(HOST_CONFIG, json!({"HostConfig": {"NetworkMode": "none"}}));
        assert_eq!(read().unwrap(), "two none");

        std::fs::remove_file(directory.path().join(CONFIG)).unwrap();
        assert_eq!(read(), None);
    }
}
