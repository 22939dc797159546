//! Where the paths of a share lead on a server.

use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::tree::{in_project, resolve, spelled};

/// Start of the name of a directory that stands for a parent of a project's directory in the store.
const ABOVE: &str = "above-";

/// The first deployment fixes these for all users.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Directories {
    pub project: PathBuf,
    /// Whether the project's directory is weave's, and so has no parent to speak of. Otherwise the
    /// project was taken over in it.
    pub is_in_store: bool,
    pub home: PathBuf,
}

impl Directories {
    /// Locates a path that is relative to the project's directory.
    #[must_use]
    pub fn live(&self, relative: &Path) -> PathBuf {
        let (base, rest) = self.split(relative);

        resolve(&base, rest)
    }

    /// Returns the directory from which a relative path only descends, and the rest of the path.
    #[must_use]
    pub fn split(&self, relative: &Path) -> (PathBuf, PathBuf) {
        let depth = relative.iter().take_while(|name| *name == "..").count();

        let base = if depth > 0 && self.is_in_store {
            self.project.with_file_name(format!("{ABOVE}{depth}"))
        } else {
            resolve(
                &self.project,
                relative.iter().take(depth).collect::<PathBuf>(),
            )
        };
        (base, relative.iter().skip(depth).collect())
    }

    /// Locates any path of a share.
    #[must_use]
    pub fn locate(&self, path: &str) -> PathBuf {
        match (in_project(path), path.strip_prefix("~/")) {
            (Some(relative), _) => self.live(&relative),
            (None, Some(rest)) => resolve(&self.home, rest),
            (None, None) => path.into(),
        }
    }

    /// Returns the one spelling under which a path of the server is on record.
    #[must_use]
    pub fn spell(&self, path: &Path) -> String {
        match path.strip_prefix(&self.project) {
            Ok(relative) => spelled(relative),
            Err(_) => spelled(self.above_project(path).as_deref().unwrap_or(path)),
        }
    }

    fn above_project(&self, path: &Path) -> Option<PathBuf> {
        let store = self.project.parent().filter(|_| self.is_in_store)?;
        let mut names = path.strip_prefix(store).ok()?.iter();
        let depth: u8 = names.next()?.to_str()?.strip_prefix(ABOVE)?.parse().ok()?;

        Some(resolve(
            Path::new(&"../".repeat(depth.into())),
            names.as_path(),
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_has_one_spelling() {
        let directories = Directories {
            project: "/store/project".into(),
            is_in_store: true,
            home: "/root".into(),
        };

        for (path, expected) in [
            (".", "."),
            ("./data", "./data"),
            ("/store/project/data", "./data"),
            ("../../conf", "../../conf"),
            ("~/data", "/root/data"),
        ] {
            assert_eq!(directories.spell(&directories.locate(path)), expected);
        }
    }
}
