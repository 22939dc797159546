//! Tells the paths that a project spells relatively from those that it spells absolutely.
//!
//! Compose's model has only absolute paths. So Compose is given other names for the current and the
//! home directory, which lead to the same places through `/proc`. A path that starts with one of
//! them came from `./`, `${PWD}` or `~`.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use serde_json::Value;
use weave_release::tree::{resolve, spelled};

use crate::Failure;
use crate::deploy::references::{DIRECTORY_VARIABLE, HOME_VARIABLE};
use crate::files::ComposeFiles;
use crate::program::Compose;
use crate::project::{Project, escape, unescape};

const PROJECT_MARK: &str = "/proc/self/root";
const HOME_MARK: &str = "/proc/thread-self/root";

/// Directories of the deploying machine.
pub(super) struct LocalPaths {
    /// The project's directory, with the links by which the user has reached it.
    pub directory: PathBuf,
    pub home: PathBuf,
}

impl LocalPaths {
    /// Makes Compose see the project, and the home directory, under their marked names.
    pub fn mark(compose: &mut Compose, files: &mut ComposeFiles) -> Result<Self, Failure> {
        let physical = std::env::current_dir().map_err(Failure::error)?;
        let current = std::env::var_os("PWD").map(PathBuf::from);
        let current = current.filter(|path| path.is_absolute() && is_same_file(path, &physical));
        let current = current.unwrap_or_else(|| physical.clone());

        // A file that weave has found in a parent directory has its physical path.
        for file in files.sources.iter_mut().filter(|_| !files.are_named) {
            if let Some(relative) = pathdiff::diff_paths(&*file, &physical)
                && is_same_file(&resolve(&current, &relative), file)
            {
                *file = relative;
            }
        }

        let selection = &mut compose.selection;
        let main = files.sources.first().map(|file| resolve(&current, file));
        let directory = match &selection.directory {
            Some(directory) => resolve(&current, directory),
            None => resolve(&main.unwrap_or_default(), ".."),
        };

        for path in files.sources.iter_mut().chain(&mut selection.directory) {
            *path = marked(PROJECT_MARK, &resolve(&current, &*path));
        }

        let home = std::env::home_dir().unwrap_or_else(|| "/".into());
        compose.environment.extend([
            ("PWD".to_owned(), marked(PROJECT_MARK, &current).into()),
            ("HOME".to_owned(), marked(HOME_MARK, &home).into()),
        ]);

        Ok(Self { directory, home })
    }

    /// Returns a project in which no path depends on this machine, except those of builds.
    pub fn portable(&self, mut project: Project) -> Result<Project, Failure> {
        self.rewrite(&mut project.document, &mut Vec::new());

        Project::parse(&project.document.to_string())
    }

    fn rewrite(&self, value: &mut Value, keys: &mut Vec<String>) {
        match value {
            Value::Object(entries) => {
                for (key, entry) in entries {
                    keys.push(key.clone());
                    self.rewrite(entry, keys);
                    keys.pop();
                }
            }
            Value::Array(items) => items.iter_mut().for_each(|item| self.rewrite(item, keys)),
            Value::String(text) if text.contains(PROJECT_MARK) || text.contains(HOME_MARK) => {
                let keys: Vec<&str> = keys.iter().map(String::as_str).collect();

                *text = match keys[..] {
                    ["services", _, "volumes", "source"]
                    | ["secrets" | "configs", _, "file"]
                    | ["volumes", _, "driver_opts", "device"] => {
                        escape(&self.as_spelled(&unescape(text)))
                    }
                    ["services", _, "build", ..] => without_marks(text),
                    _ => self.with_variables(text),
                };
            }
            _ => {}
        }
    }

    /// Turns a marked path back into `./PATH` or `~/PATH`.
    pub fn as_spelled(&self, path: &str) -> String {
        let relative_to = |mark: &str, base: &Path| {
            let path = Path::new("/").join(Path::new(path).strip_prefix(mark).ok()?);
            pathdiff::diff_paths(resolve(&path, ""), base)
        };

        if let Some(relative) = relative_to(PROJECT_MARK, &self.directory) {
            spelled(&relative)
        } else if let Some(relative) = relative_to(HOME_MARK, &self.home) {
            format!("~/{}", relative.display())
        } else {
            without_marks(path)
        }
    }

    /// Makes a text that has `${PWD}` or `${HOME}` in it refer to the server's directories.
    fn with_variables(&self, text: &str) -> String {
        let mut text = text.to_owned();

        for (mark, path, variable) in [
            (PROJECT_MARK, &self.directory, DIRECTORY_VARIABLE),
            (HOME_MARK, &self.home, HOME_VARIABLE),
        ] {
            let path = escape(&marked(mark, path).to_string_lossy());
            text = text.replace(&path, &format!("${{{variable}}}"));
        }

        without_marks(&text)
    }
}

fn marked(mark: &str, path: &Path) -> PathBuf {
    resolve(Path::new(mark), path.strip_prefix("/").unwrap_or(path))
}

pub(super) fn without_marks(text: &str) -> String {
    text.replace(PROJECT_MARK, "").replace(HOME_MARK, "")
}

/// Returns one of Compose's errors with the paths that the user knows.
pub(super) fn unmarked(failure: Failure) -> Failure {
    Failure::new(failure.code, without_marks(&failure.text))
}

fn is_same_file(one: &Path, other: &Path) -> bool {
    let identity = |path: &Path| path.metadata().map(|file| (file.dev(), file.ino())).ok();

    identity(one).is_some() && identity(one) == identity(other)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_absolute_paths_stay_as_they_are() {
        let paths = LocalPaths {
            directory: "/home/me/sh$p/deploy".into(),
            home: "/home/me".into(),
        };
        let model = |volumes: [&str; 5], text: &str, context: &str| {
            let volumes = volumes.map(|source| json!({"source": source}));
            json!({"services": {"web": {"volumes": volumes, "environment": {"source": text}, "build": {"context": context}}}})
        };

        let resolved = model(
            [
                "/proc/self/root/home/me/sh$$p/deploy",
                "/proc/self/root/home/me/sh$$p/deploy/a$$b",
                "/proc/self/root/home/me/sh$$p/conf",
                "/proc/thread-self/root/home/me/.cache",
                "/home/me/sh$$p/deploy",
            ],
            "cd /proc/self/root/home/me/sh$$p/deploy/bin",
            "/proc/self/root/home/me/sh$$p",
        );
        let expected = model(
            [
                ".",
                "./a$$b",
                "../conf",
                "~/.cache",
                "/home/me/sh$$p/deploy",
            ],
            "cd ${WEAVE_PROJECT_DIRECTORY}/bin",
            "/home/me/sh$$p",
        );

        let project = Project::parse(&resolved.to_string()).unwrap();
        assert_eq!(paths.portable(project).unwrap().document, expected);
    }
}
