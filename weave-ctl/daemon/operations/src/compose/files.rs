//! Finds the files of a project as Compose does, and chooses the one to write.
//!
//! Compose cannot be asked for them, and the project must be read without the result of an earlier run.

use std::fs;
use std::path::{Path, PathBuf};

use serde::Deserialize;
use sha2::{Digest as _, Sha256};

use super::Selection;
use super::project::{Definitions, from_yaml};
use crate::Failure;

/// Names of the main file, in the order in which Compose 2 and Compose 1 prefer them.
const MAIN: [&str; 4] = [
    "compose.yaml",
    "compose.yml",
    "docker-compose.yml",
    "docker-compose.yaml",
];
const MAIN_1: [&str; 4] = [
    "docker-compose.yml",
    "docker-compose.yaml",
    "compose.yml",
    "compose.yaml",
];
/// Name of the file if it cannot be the one that Compose loads by itself.
const SEPARATE: &str = "compose.weave.yaml";
/// Start of the first line. A checksum of the other lines follows, which shows whether the user has edited them.
const MARKER: &str = "# Written by 'weave compose setup', which replaces it unless you edit it. Checksum: ";

impl Selection {
    /// Returns a setting of Compose, from the environment or from the files with variables.
    pub(super) fn variable(&self, name: &str) -> Option<String> {
        let mut files = self.env_files.clone();
        if files.is_empty() {
            files.push(self.directory.clone().unwrap_or_default().join(".env"));
        }
        let in_file = |file: &PathBuf| assigned(&fs::read_to_string(file).ok()?, name);
        let value = std::env::var(name)
            .ok()
            .or_else(|| files.iter().rev().find_map(in_file));
        value.filter(|value| !value.is_empty())
    }

    fn separator(&self) -> String {
        self.variable("COMPOSE_PATH_SEPARATOR")
            .unwrap_or_else(|| ":".to_owned())
    }

    /// Returns the value of `COMPOSE_FILE` for these files.
    pub(super) fn join(&self, files: &[PathBuf]) -> String {
        Vec::from_iter(files.iter().map(|file| file.display().to_string())).join(&self.separator())
    }

    /// Returns the files that the user has named.
    fn listed(&self) -> Vec<PathBuf> {
        match self.variable("COMPOSE_FILE") {
            Some(list) if self.files.is_empty() => list.split(&self.separator()).map(PathBuf::from).collect(),
            _ => self.files.clone(),
        }
    }
}

/// Returns the last value of a variable in the text of a `.env` file.
fn assigned(text: &str, name: &str) -> Option<String> {
    let mut assignments = text.lines().filter_map(|line| line.split_once('='));
    let (_, value) = assignments.rfind(|(key, _)| key.trim().trim_start_matches("export ") == name)?;
    let value = value.split(" #").next()?;
    Some(value.trim().trim_matches(['"', '\'']).to_owned())
}

#[derive(Debug)]
pub(super) struct Files {
    /// The user's files, the main one first.
    pub sources: Vec<PathBuf>,
    /// File to write. It is missing, or unchanged since an earlier run.
    pub target: PathBuf,
    /// Whether Compose finds `target` by its name.
    pub is_automatic: bool,
    /// Whether the user has named `target` as the last file.
    pub is_listed: bool,
}

impl Files {
    pub fn find(selection: &Selection, is_version_1: bool) -> Result<Self, Failure> {
        let mut sources = selection.listed();
        if sources.is_empty() {
            let names = if is_version_1 { MAIN_1 } else { MAIN };
            return Self::beside(find_main(selection, names)?);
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
        let mut existing = Vec::from(MAIN.map(|name| override_of(&main.with_file_name(name))));
        existing.retain(|file| !is_missing(file));
        let target = match existing.as_slice() {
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

    /// Returns the last definition of each network in the user's files.
    pub fn definitions(&self) -> Result<Definitions, Failure> {
        #[derive(Deserialize)]
        struct File {
            networks: Option<Definitions>,
        }
        let mut all = Definitions::new();
        for path in &self.sources {
            let text = fs::read_to_string(path)
                .map_err(|error| failure!("Cannot read {}: {error}", path.display()))?;
            all.extend(from_yaml::<File>(&text)?.networks.unwrap_or_default());
        }
        Ok(all)
    }
}

/// Searches the project's directory, and those above it.
fn find_main(selection: &Selection, names: [&str; 4]) -> Result<PathBuf, Failure> {
    let current = std::env::current_dir().map_err(Failure::error)?;
    let start = current.join(selection.directory.clone().unwrap_or_default());
    let start = start
        .canonicalize()
        .map_err(|error| failure!("Cannot open {}: {error}", start.display()))?;
    let mut candidates = start
        .ancestors()
        .flat_map(|directory| names.map(|name| directory.join(name)));
    let Some(main) = candidates.find(|file| file.exists()) else {
        bail!(
            "There is no Compose file in {}. Change to the project's directory, or use -f.",
            start.display()
        );
    };
    Ok(main.strip_prefix(&current).unwrap_or(&main).to_owned())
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

fn checksum(text: &str) -> String {
    data_encoding::HEXLOWER.encode(&Sha256::digest(text.as_bytes())[..8])
}

/// Returns the text after the marker, if the file is as an earlier run wrote it.
fn generated(file: &Path) -> Option<String> {
    let text = fs::read_to_string(file).ok()?;
    let (sum, rest) = text.strip_prefix(MARKER)?.split_once('\n')?;
    (sum == checksum(rest)).then(|| rest.to_owned())
}
