//! Finds the files of a project as Compose does, and chooses the one to write.
//!
//! Compose cannot be asked for them, and the project must be read without the result of an earlier run.

use std::fs;
use std::path::{Path, PathBuf};

use sha2::{Digest as _, Sha256};

use super::placement::RECORD;
use super::project::quoted;
use super::{Selection, dotenv};
use crate::Failure;

/// Names of the main file, in the order in which Compose prefers them.
const MAIN: [&str; 4] = [
    "compose.yaml",
    "compose.yml",
    "docker-compose.yml",
    "docker-compose.yaml",
];
/// Name of the file if it cannot be the one that Compose loads by itself.
const SEPARATE: &str = "compose.weave.yaml";
/// Variable with the files of a project.
const LIST: &str = "COMPOSE_FILE";
/// Start of the first line. A checksum of the other lines follows, which shows whether the user has edited them.
const MARKER: &str = "# Written by 'weave compose setup', which replaces it unless you edit it. Checksum: ";

impl Selection {
    /// Returns a setting of Compose, from the environment or from the files with variables.
    pub(super) fn variable(&self, name: &str) -> Option<String> {
        let mut files = self.env_files.clone();
        if files.is_empty() {
            files.push(self.env_file());
        }
        let in_file = |file: &PathBuf| dotenv::value(&fs::read_to_string(file).ok()?, name);
        let value = std::env::var(name)
            .ok()
            .or_else(|| files.iter().rev().find_map(in_file));
        value.filter(|value| !value.is_empty())
    }

    /// Returns the directory in which the user runs Compose without options.
    fn base(&self) -> PathBuf {
        if let Some(directory) = &self.directory {
            return directory.clone();
        }
        let has_list = fs::read_to_string(".env").is_ok_and(|text| dotenv::value(&text, LIST).is_some());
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

    /// Returns the file with variables that Compose reads last.
    pub(super) fn env_file(&self) -> PathBuf {
        self.env_files
            .last()
            .cloned()
            .unwrap_or_else(|| self.base().join(".env"))
    }

    /// Returns whether the user or the project has chosen [`Self::env_file`].
    pub(super) fn env_file_origin(&self) -> dotenv::Origin {
        if self.env_files.is_empty() {
            dotenv::Origin::Project
        } else {
            dotenv::Origin::User
        }
    }

    fn separator(&self) -> String {
        self.variable("COMPOSE_PATH_SEPARATOR")
            .unwrap_or_else(|| ":".to_owned())
    }

    /// Returns the value of `COMPOSE_FILE` for these files.
    pub(super) fn join(&self, files: &[PathBuf]) -> String {
        Vec::from_iter(files.iter().map(|file| file.display().to_string())).join(&self.separator())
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

    /// Returns whether the project's own `.env` names its files, so that the user has not chosen them.
    fn is_listed_by_project(&self) -> bool {
        self.files.is_empty()
            && self.env_file_origin() == dotenv::Origin::Project
            && std::env::var_os(LIST).is_none()
            && self.variable(LIST).is_some()
    }

    /// Returns the files that the user has named.
    fn listed(&self) -> Vec<PathBuf> {
        if !self.files.is_empty() {
            return self.files.clone();
        }
        let mut files = self.in_variable();
        // An earlier run has listed the user's override file, which is optional.
        let is_override = |file: &Path| {
            MAIN.iter()
                .any(|main| file.ends_with(override_of(Path::new(main))))
        };
        files.retain(|file| !is_override(file) || !is_missing(file));
        files
    }
}

#[derive(Debug)]
pub(super) struct Files {
    /// The user's files, the main one first.
    pub sources: Vec<PathBuf>,
    /// File to write. It is missing, or unchanged since an earlier run.
    pub target: PathBuf,
    /// Whether Compose finds `target` by its name.
    pub is_automatic: bool,
    /// Whether `-f` or `COMPOSE_FILE` names `target` as the last file.
    pub is_listed: bool,
}

impl Files {
    pub fn find(selection: &Selection) -> Result<Self, Failure> {
        let files = Self::select(selection)?;

        if selection.is_listed_by_project() {
            files.check_inside(&selection.base())?;
        }

        Ok(files)
    }

    /// Refuses a project whose `.env` would make weave write or remove files in another directory.
    fn check_inside(&self, base: &Path) -> Result<(), Failure> {
        let base = base.join(".").canonicalize().map_err(Failure::error)?;

        for file in self.sources.first().into_iter().chain([&self.target]) {
            let directory = file.with_file_name(".").canonicalize();

            if directory.is_ok_and(|directory| !directory.starts_with(&base)) {
                bail!(
                    "{LIST} in the project's .env leads out of the project, to {}. If you trust that, repeat this command \
                     with '--env-file .env'.",
                    quoted(&file.to_string_lossy())
                );
            }
        }

        Ok(())
    }

    fn select(selection: &Selection) -> Result<Self, Failure> {
        let mut sources = selection.listed();
        if sources.is_empty() {
            return Self::beside(find_main(selection)?);
        }
        if sources.iter().any(|file| file == Path::new("-")) {
            bail!("The project cannot come from standard input. Name its file.");
        }
        let is_ours =
            |file: &PathBuf| generated(file).is_some() || (file.ends_with(SEPARATE) && is_missing(file));
        let last = sources.last().cloned().filter(is_ours);
        sources.retain(|file| !is_ours(file));
        match last {
            Some(target) if !sources.is_empty() => Ok(Self {
                sources,
                target,
                is_automatic: false,
                is_listed: true,
            }),
            _ => Self::separate(sources),
        }
    }

    /// Compose loads one override file, which need not match the name of the main file.
    fn beside(main: PathBuf) -> Result<Self, Failure> {
        let target = match overrides_beside(&main).as_slice() {
            [] => override_of(&main),
            [file] if generated(file).is_some() => file.clone(),
            [file] => return Self::separate(vec![main, file.clone()]),
            [one, other, ..] => bail!(
                "Compose loads only one of {} and {}. Remove one, or name the files with -f.",
                one.display(),
                other.display()
            ),
        };
        Ok(Self {
            sources: vec![main],
            target,
            is_automatic: true,
            is_listed: false,
        })
    }

    /// A second main file in the directory is another project, and gets a file of its own.
    fn separate(sources: Vec<PathBuf>) -> Result<Self, Failure> {
        let Some(main) = sources.first() else {
            bail!("Name the project's own Compose file first.");
        };
        let is_free = |file: &PathBuf| {
            is_missing(file) || generated(file).is_some_and(|text| text.starts_with(&origin(main)))
        };
        let candidates = [main.with_file_name(SEPARATE), main.with_extension("weave.yaml")];
        let Some(target) = candidates.into_iter().find(is_free) else {
            bail!(
                "{} has your changes, or belongs to another project. Rename or remove it, and try again.",
                main.with_file_name(SEPARATE).display()
            );
        };
        Ok(Self {
            sources,
            target,
            is_automatic: false,
            is_listed: false,
        })
    }

    /// Returns the files that earlier runs have written for this project, with their texts; `target` comes first.
    pub fn earlier(&self) -> Vec<(PathBuf, String)> {
        let Some(main) = self.sources.first() else {
            return Vec::new();
        };
        let mut others = overrides_beside(main);
        others.push(main.with_file_name(SEPARATE));
        others.retain(|file| !is_same(file, &self.target));
        let with_text = |file: PathBuf| generated(&file).map(|text| (file, text));
        let others = others
            .into_iter()
            .filter_map(with_text)
            .filter(|(_, text)| text.starts_with(&origin(main)));
        with_text(self.target.clone()).into_iter().chain(others).collect()
    }

    /// Returns a file of an earlier run that the user has edited, and whether it still keeps services off this host.
    pub fn edited(&self) -> Option<(&Path, bool)> {
        self.sources.iter().find_map(|file| {
            let text = fs::read_to_string(file)
                .ok()
                .filter(|text| text.contains(MARKER))?;
            Some((file.as_path(), text.contains(RECORD)))
        })
    }

    /// Returns whether Compose without `-f` means this project, or none.
    pub fn is_default_project(&self, selection: &Selection) -> bool {
        let Some(named) = selection.files.first() else {
            return true;
        };
        let listed = selection.in_variable().into_iter().next();
        match listed.or_else(|| find_main(selection).ok()) {
            Some(main) => is_same(&main, named),
            None => is_same(&self.target.with_file_name("."), &selection.base().join(".")),
        }
    }

    /// Returns the value of `COMPOSE_FILE` for `.env`; `None` if Compose needs none there, or would ignore it.
    pub fn list_for_env_file(&self, selection: &Selection) -> Option<String> {
        if self.is_automatic || std::env::var_os(LIST).is_some() || !self.is_default_project(selection) {
            return None;
        }
        // Relative paths stay right in a copy of the project.
        let base = selection.base().join(".").canonicalize().ok()?;
        let relative = |file: &PathBuf| {
            let directory = file.with_file_name(".").canonicalize().ok()?;
            Some(
                directory
                    .strip_prefix(&base)
                    .unwrap_or(&directory)
                    .join(file.file_name()?),
            )
        };
        let all: Option<Vec<_>> = self.followed_by(&self.target).iter().map(relative).collect();
        Some(selection.join(&all?))
    }

    /// Returns whether the source of a bind mount comes to each host with the project: a file, or the project's whole tree.
    pub fn is_copied(&self, source: &Path) -> bool {
        let main = self.sources.first().and_then(|main| main.canonicalize().ok());
        let has_project = |tree: PathBuf| main.is_some_and(|main| main.starts_with(tree));
        source.is_absolute() && (source.is_file() || source.canonicalize().is_ok_and(has_project))
    }

    /// Returns the user's files and one more.
    pub fn followed_by(&self, last: &Path) -> Vec<PathBuf> {
        let mut all = self.sources.clone();
        all.push(last.to_owned());
        all
    }

    /// Adds the lines by which a later run recognises the file.
    pub fn marked(&self, body: &str) -> String {
        let text = self.sources.first().map(|main| origin(main)).unwrap_or_default() + body;
        format!("{MARKER}{}\n{text}", checksum(&text))
    }
}

/// Searches the project's directory, and those above it.
fn find_main(selection: &Selection) -> Result<PathBuf, Failure> {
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

/// A dangling link is a file of the user, too.
fn is_missing(file: &Path) -> bool {
    file.symlink_metadata().is_err()
}

/// Returns the line that names the main file.
fn origin(main: &Path) -> String {
    format!(
        "# Puts the networks of {:?} on weave.\n",
        main.file_name().unwrap_or_default()
    )
}

pub(super) fn checksum(text: &str) -> String {
    data_encoding::HEXLOWER.encode(&Sha256::digest(text.as_bytes())[..8])
}

/// Returns the text after the marker, if the file is as an earlier run wrote it.
fn generated(file: &Path) -> Option<String> {
    let text = fs::read_to_string(file).ok()?;
    let (sum, rest) = text.strip_prefix(MARKER)?.split_once('\n')?;
    (sum == checksum(rest)).then(|| rest.to_owned())
}
