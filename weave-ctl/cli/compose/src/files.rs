//! Finds the files of a project as Compose does, and makes Compose load this host's placement after
//! them.
//!
//! Compose cannot be asked for the files, and the project must be read without the result of an
//! earlier run.

use std::fs;
use std::io::Write as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use tempfile::NamedTempFile;
use weave_docker::placement::ROOT_EXPRESSION;
use weave_types::paths::absolute;

use crate::saved::HOST_FILE;
use crate::{
    Failure, Outcome, ProjectSelection, cannot_change, checksum, dotenv, read_project_file, render,
};

/// Names of the main file, in the order in which Compose prefers them.
const MAIN: [&str; 4] = [
    "compose.yaml",
    "compose.yml",
    "docker-compose.yml",
    "docker-compose.yaml",
];
/// Variable with the files of a project.
pub(crate) const LIST: &str = "COMPOSE_FILE";
/// Start of the first line of weave's override file. A checksum of the other lines follows, which
/// shows whether the user has edited them.
const MARKER: &str = "# Written by 'weave compose setup'. Checksum: ";

impl ProjectSelection {
    /// Returns a setting of Compose, from the environment or from the files with variables.
    pub(crate) fn variable(&self, name: &str) -> Option<String> {
        let mut files = self.env_files.clone();
        if files.is_empty() {
            files.push(self.env_file());
        }

        std::env::var(name)
            .ok()
            .or_else(|| {
                files
                    .iter()
                    .rev()
                    .find_map(|file| dotenv::value(&read_project_file(file).ok()?, name))
            })
            .filter(|value| !value.is_empty())
    }

    /// Returns the directory in which the user runs Compose without options.
    fn base(&self) -> PathBuf {
        if let Some(directory) = &self.directory {
            return directory.clone();
        }

        let has_list = read_project_file(Path::new(".env"))
            .is_ok_and(|text| dotenv::value(&text, LIST).is_some());
        if has_list
            || !self.files.is_empty()
            || !self.env_files.is_empty()
            || std::env::var_os(LIST).is_some()
        {
            return PathBuf::new();
        }

        let main = find_main(self).unwrap_or_default();
        main.parent().map(Path::to_owned).unwrap_or_default()
    }

    /// Returns the directory that has the project's files, without symbolic links.
    pub(crate) fn project_root(&self) -> Result<PathBuf, Failure> {
        let base = self.base().join(".");

        base.canonicalize()
            .map_err(|error| failure!("Cannot open {}: {error}", base.display()))
    }

    /// Returns the file with variables that Compose reads last.
    pub(crate) fn env_file(&self) -> PathBuf {
        self.env_files
            .last()
            .cloned()
            .unwrap_or_else(|| self.base().join(".env"))
    }

    /// Returns whether the user or the project has chosen [`Self::env_file`].
    pub(crate) fn env_file_origin(&self) -> dotenv::EnvFileOrigin {
        if self.env_files.is_empty() {
            dotenv::EnvFileOrigin::Project
        } else {
            dotenv::EnvFileOrigin::User
        }
    }

    fn separator(&self) -> String {
        self.variable("COMPOSE_PATH_SEPARATOR")
            .unwrap_or_else(|| ":".to_owned())
    }

    /// Returns the value of `COMPOSE_FILE` for these files.
    pub(crate) fn join(&self, files: &[PathBuf]) -> String {
        let names: Vec<_> = files
            .iter()
            .map(|file| file.display().to_string())
            .collect();

        names.join(&self.separator())
    }

    /// Returns the files in `COMPOSE_FILE`.
    fn in_variable(&self) -> Vec<PathBuf> {
        let base = if std::env::var_os(LIST).is_some() {
            PathBuf::new()
        } else {
            self.base()
        };
        let list = self.variable(LIST).unwrap_or_default();

        list.split_terminator(&self.separator())
            .map(|file| base.join(file))
            .collect()
    }

    /// Returns the files that the user has named.
    fn listed(&self) -> Vec<PathBuf> {
        if !self.files.is_empty() {
            return self.files.clone();
        }

        let mut files = self.in_variable();
        // An earlier run may have listed the user's override file. That file is optional, so drop
        // it if it is gone.
        files.retain(|file| !has_override_name(file) || !is_missing(file));

        files
    }
}

/// Compose files of a project.
#[derive(Debug)]
pub(crate) struct ComposeFiles {
    /// The user's files, the main one first.
    pub sources: Vec<PathBuf>,
    pub loading: PlacementLoading,
}

/// Way in which Compose gets to this host's placement.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum PlacementLoading {
    /// Through weave's override file, which Compose finds by its name. It is missing, or unchanged
    /// since an earlier run.
    Override(PathBuf),
    /// Through `COMPOSE_FILE` in a file with variables, because the user has an override file, or
    /// names the files.
    EnvFile(EnvFileLine),
    /// Compose would ignore such a line, so the user has to name the file.
    ByUser,
}

/// weave's line in a file with variables.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct EnvFileLine {
    path: PathBuf,
    origin: dotenv::EnvFileOrigin,
    /// The user's files in the format of `COMPOSE_FILE`, with a final separator.
    sources: String,
}

impl ComposeFiles {
    pub fn find(selection: &ProjectSelection) -> Result<Self, Failure> {
        let mut sources = selection.listed();
        sources.retain(|file| !file.ends_with(HOST_FILE) && !is_generated(file));

        if sources.iter().any(|file| file == Path::new("-")) {
            bail!("The project cannot come from standard input. Name its file.");
        }

        let mut files = if sources.is_empty() {
            Self::beside(find_main(selection)?)?
        } else {
            Self {
                sources,
                loading: PlacementLoading::ByUser,
            }
        };
        files.check_unedited()?;

        if files.loading == PlacementLoading::ByUser
            && let Some(line) = files.env_file_line(selection)
        {
            files.loading = PlacementLoading::EnvFile(line);
        }

        Ok(files)
    }

    /// Compose loads one override file, which need not match the name of the main file.
    fn beside(main: PathBuf) -> Result<Self, Failure> {
        let (sources, loading) = match overrides_beside(&main).as_slice() {
            [] => (
                vec![main.clone()],
                PlacementLoading::Override(override_of(&main)),
            ),
            [file] if is_generated(file) => (vec![main], PlacementLoading::Override(file.clone())),
            [file] => (vec![main, file.clone()], PlacementLoading::ByUser),
            [first, second] if is_generated(first) => {
                (vec![main, second.clone()], PlacementLoading::ByUser)
            }
            [first, second] if is_generated(second) => {
                (vec![main, first.clone()], PlacementLoading::ByUser)
            }
            [first, second, ..] => bail!(
                "Compose loads only one of {} and {}. Remove one, or name the files with -f.",
                first.display(),
                second.display()
            ),
        };

        Ok(Self { sources, loading })
    }

    /// Refuses an override file of weave that the user has edited. As a source, it would mix this
    /// host's placement into the project's definition.
    fn check_unedited(&self) -> Outcome {
        for file in &self.sources {
            if read_project_file(file).is_ok_and(|text| text.contains(MARKER)) {
                bail!(
                    "{} was edited after weave wrote it. Keep only your own settings in it, and repeat this command.",
                    file.display()
                );
            }
        }

        Ok(())
    }

    /// Returns whether Compose without `-f` means this project, or none.
    pub fn is_default_project(&self, selection: &ProjectSelection) -> bool {
        let Some(named) = selection.files.first() else {
            return true;
        };

        let listed = selection.in_variable().into_iter().next();
        match listed.or_else(|| find_main(selection).ok()) {
            Some(main) => is_same(&main, named),
            None => is_same(&named.with_file_name("."), &selection.base().join(".")),
        }
    }

    /// Returns `None` if Compose would ignore the line, or if a file name has a character that the
    /// line cannot hold.
    fn env_file_line(&self, selection: &ProjectSelection) -> Option<EnvFileLine> {
        if std::env::var_os(LIST).is_some() || !self.is_default_project(selection) {
            return None;
        }

        let root = selection.project_root().ok()?;
        let relative: Option<Vec<PathBuf>> = self
            .sources
            .iter()
            .map(|file| relative_to(&root, file))
            .collect();
        let sources = selection.join(&relative?) + &selection.separator();

        (!sources.contains(['"', '$', '\\', '\n'])).then(|| EnvFileLine {
            path: selection.env_file(),
            origin: selection.env_file_origin(),
            sources,
        })
    }

    /// Fails if [`Self::refer_to_placement`] would refuse to write.
    pub fn check_writable(&self) -> Outcome {
        match &self.loading {
            PlacementLoading::EnvFile(line) => {
                dotenv::check_link(&line.path, line.origin).map_err(cannot_change(&line.path))
            }
            PlacementLoading::Override(_) | PlacementLoading::ByUser => Ok(()),
        }
    }

    /// Makes Compose load this host's placement of a project. Returns the file that does so, whose
    /// text is the same on all hosts.
    pub fn refer_to_placement(&self, project: &str) -> Result<Option<PathBuf>, Failure> {
        match (&self.loading, self.sources.first()) {
            (PlacementLoading::Override(path), Some(main)) => {
                let body =
                    render::override_file(&main.file_name().unwrap_or_default().to_string_lossy());
                replace(path, &format!("{MARKER}{}\n{body}", checksum(&body)))
                    .map_err(cannot_change(path))?;

                Ok(Some(path.clone()))
            }
            (PlacementLoading::EnvFile(line), _) => {
                let list = format!("{}{ROOT_EXPRESSION}/{project}/{HOST_FILE}", line.sources);
                dotenv::set_files(&line.path, line.origin, Some(&list))
                    .map_err(cannot_change(&line.path))?;

                Ok(Some(line.path.clone()))
            }
            _ => Ok(None),
        }
    }

    /// Returns whether the source of a bind mount comes to each host with the project: a file, or
    /// the project's whole tree.
    pub fn is_copied(&self, source: &Path) -> bool {
        let directory = self
            .sources
            .first()
            .and_then(|main| main.with_file_name(".").canonicalize().ok());
        let has_project = directory
            .zip(source.canonicalize().ok())
            .is_some_and(|(own, tree)| own.starts_with(tree));

        source.is_absolute() && (source.is_file() || has_project)
    }

    /// Returns the user's files and one more.
    pub fn followed_by(&self, last: &Path) -> Vec<PathBuf> {
        let mut all = self.sources.clone();
        all.push(last.to_owned());
        all
    }
}

/// Returns the path of a file from `root`, which has no symbolic links; an absolute one if the file
/// is elsewhere.
pub(crate) fn relative_to(root: &Path, file: &Path) -> Option<PathBuf> {
    let directory = file.with_file_name(".").canonicalize().ok()?;

    Some(
        directory
            .strip_prefix(root)
            .unwrap_or(&directory)
            .join(file.file_name()?),
    )
}

/// Replaces a file. A link under its name is not followed.
fn replace(path: &Path, text: &str) -> std::io::Result<()> {
    if read_project_file(path).is_ok_and(|old| old == text) {
        return Ok(());
    }

    let mut file = NamedTempFile::new_in(absolute(path).with_file_name("."))?;
    file.write_all(text.as_bytes())?;
    file.as_file()
        .set_permissions(fs::Permissions::from_mode(0o644))?;

    file.persist(path).map(drop).map_err(|failed| failed.error)
}

/// Returns weave's override files beside the first of these Compose files.
pub(crate) fn generated_overrides(sources: &[PathBuf]) -> Vec<PathBuf> {
    sources
        .iter()
        .take(1)
        .flat_map(|main| overrides_beside(main))
        .filter(|file| is_generated(file))
        .collect()
}

/// Searches the project's directory, and those above it.
fn find_main(selection: &ProjectSelection) -> Result<PathBuf, Failure> {
    let current = std::env::current_dir().map_err(Failure::error)?;
    let start = current.join(selection.directory.clone().unwrap_or_default());
    let start = start
        .canonicalize()
        .map_err(|error| failure!("Cannot open {}: {error}", start.display()))?;

    let mut candidates = start
        .ancestors()
        .flat_map(|directory| MAIN.map(|name| directory.join(name)));
    let Some(main) = candidates.find(|file| file.exists()) else {
        bail!(
            "There is no Compose file in {}. Change to the project's directory, or use -f.",
            start.display()
        );
    };

    Ok(main.strip_prefix(&current).unwrap_or(&main).to_owned())
}

/// Returns the existing files that Compose takes for overrides of a main file.
fn overrides_beside(main: &Path) -> Vec<PathBuf> {
    let all = MAIN.map(|name| override_of(&main.with_file_name(name)));
    all.into_iter().filter(|file| !is_missing(file)).collect()
}

fn is_same(a: &Path, b: &Path) -> bool {
    a.canonicalize()
        .is_ok_and(|a| b.canonicalize().is_ok_and(|b| a == b))
}

fn override_of(main: &Path) -> PathBuf {
    main.with_extension(format!(
        "override.{}",
        main.extension().unwrap_or_default().display()
    ))
}

/// Returns whether a file has the name of one of Compose's override files.
fn has_override_name(file: &Path) -> bool {
    MAIN.iter()
        .any(|main| file.ends_with(override_of(Path::new(main))))
}

/// Returns whether nothing exists at a path. A dangling link counts as present, because it is the
/// user's file too.
pub(crate) fn is_missing(file: &Path) -> bool {
    file.symlink_metadata().is_err()
}

/// Returns whether a file is weave's override file, as an earlier run has written it.
pub(crate) fn is_generated(file: &Path) -> bool {
    if !has_override_name(file) {
        return false;
    }

    // Git may have converted the line endings.
    let text = read_project_file(file)
        .unwrap_or_default()
        .replace("\r\n", "\n");
    let parts = text
        .strip_prefix(MARKER)
        .and_then(|rest| rest.split_once('\n'));

    parts.is_some_and(|(sum, body)| sum == checksum(body))
}
