//! Selection of tests by the name given to `cargo xtask test`. Names are looked up in the sources,
//! so that only the necessary binaries are built.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use serde::Deserialize;

use super::binaries::END_TO_END;
use super::group::TestGroup;
use crate::shell::{cargo, stdout_of};

/// Relevant part of the output of `cargo metadata`.
#[derive(Deserialize)]
struct Metadata {
    packages: Vec<Package>,
}

#[derive(Deserialize)]
struct Package {
    name: String,
    targets: Vec<Target>,
}

#[derive(Deserialize)]
struct Target {
    name: String,
    kind: Vec<String>,
    src_path: PathBuf,
    test: bool,
}

/// Returns the options with which Cargo builds the tests called `name`: a group, a crate, a file in
/// a directory `tests`, or a test.
///
/// # Errors
/// If there are no such tests.
pub fn cargo_options(name: &str) -> Result<Vec<String>> {
    let metadata =
        stdout_of(cargo().args(["metadata", "--no-deps", "--format-version=1", "--locked"]))?;
    let packages = serde_json::from_str::<Metadata>(&metadata)?.packages;

    let name = if TestGroup::named(name).is_some() {
        END_TO_END
    } else {
        name
    };
    let name = name.replace('-', "_");
    let first = name.split("::").next().unwrap_or_default();
    let function = format!("fn {}(", name.rsplit("::").next().unwrap_or_default());

    let all = packages
        .iter()
        .flat_map(|package| package.targets.iter().map(move |target| (package, target)))
        .filter(|(_, target)| target.test);
    let mut found: Vec<_> = all
        .clone()
        .filter(|(package, target)| {
            package.name.replace('-', "_") == name || target.is_called(first)
        })
        .collect();
    if found.is_empty() {
        found = all
            .filter(|(_, target)| target.contains(&function))
            .collect();
    }
    ensure!(!found.is_empty(), "no crate, file or test is called {name}");

    if found.iter().all(|(_, target)| target.is("test")) {
        let mut options = vec!["--workspace".to_owned()];
        for (_, target) in found {
            options.extend(["--test".to_owned(), target.name.clone()]);
        }
        return Ok(options);
    }

    let options: &[&str] = match found[..] {
        [(_, target)] if target.is("bin") => &["--workspace", "--bin", &target.name],
        // `--workspace` would build the tests of all libraries. These two packages have none, but
        // select the same features.
        [(package, _)] => &[
            "--package=weave-ctl",
            "--package=xtask-lab",
            "--package",
            &package.name,
            "--lib",
        ],
        _ => &["--workspace", "--tests"],
    };
    Ok(options.iter().copied().map(str::to_owned).collect())
}

impl Target {
    fn is(&self, kind: &str) -> bool {
        self.kind.iter().any(|own| own == kind)
    }

    /// Returns whether this is the name of the target, or of one of its files in `tests`.
    fn is_called(&self, name: &str) -> bool {
        let has_modules = self.is("test") && self.src_path.ends_with("main.rs");
        self.name.replace('-', "_") == name
            || (has_modules && self.src_path.with_file_name(format!("{name}.rs")).exists())
    }

    /// Returns true if the target's sources contain the text. A file in `tests` includes the
    /// directory of its name; other targets include all files in the directory of their root file.
    fn contains(&self, text: &str) -> bool {
        match self.src_path.parent() {
            Some(directory) if !self.is("test") || self.src_path.ends_with("main.rs") => {
                directory_contains(directory, text)
            }
            _ => {
                file_contains(&self.src_path, text)
                    || directory_contains(&self.src_path.with_extension(""), text)
            }
        }
    }
}

fn directory_contains(directory: &Path, text: &str) -> bool {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    entries.map(|entry| entry.path()).any(|path| {
        if path.is_dir() {
            directory_contains(&path, text)
        } else {
            file_contains(&path, text)
        }
    })
}

fn file_contains(file: &Path, text: &str) -> bool {
    file.extension().is_some_and(|extension| extension == "rs")
        && fs::read_to_string(file).is_ok_and(|source| source.contains(text))
}
