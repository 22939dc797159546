//! Selection of tests by the name given to `cargo xtask test`. Names are looked up in the sources, so that only the
//! necessary binaries are built.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use serde::Deserialize;

use super::binaries::Test;
use crate::shell::cargo;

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

/// Selected tests: all, or those that match a name.
pub struct Selection {
    /// `MODULE::FUNCTION`, or the beginning or end of that; empty for all tests in `binaries` except those of
    /// Kubernetes.
    pub name: String,
    /// Cargo options for the necessary builds, one list per binary.
    pub binaries: Vec<Vec<String>>,
    /// True if some of the tests run the programs of the workspace.
    pub end_to_end: bool,
}

impl Selection {
    /// Selects all end-to-end tests, and those of the BPF programs.
    pub fn end_to_end() -> Self {
        let options = |package| ["--package", package, "--test", "*"].map(str::to_owned).into();
        Self {
            name: String::new(),
            binaries: vec![options("weave-overlay"), options("weave-tests")],
            end_to_end: true,
        }
    }

    /// Looks up a name: a crate, a file in a directory `tests`, or a test.
    pub fn find(name: &str) -> Result<Self> {
        let mut command = cargo();
        command.args(["metadata", "--no-deps", "--format-version=1", "--locked"]);
        let output = command.output()?;
        ensure!(
            output.status.success(),
            "{}",
            String::from_utf8_lossy(&output.stderr)
        );
        let packages = serde_json::from_slice::<Metadata>(&output.stdout)?.packages;
        let name = name.replace('-', "_");
        let first = name.split("::").next().unwrap_or_default();
        let function = format!("fn {}(", name.rsplit("::").next().unwrap_or_default());
        let by_name = |target: &Target| target.name.replace('-', "_") == first;
        let all = || {
            packages
                .iter()
                .flat_map(|package| package.targets.iter().map(move |t| (package, t)))
        };
        let mut found: Vec<_> = all()
            .filter(|(_, target)| target.test && by_name(target))
            .collect();
        if found.is_empty() {
            found = all()
                .filter(|(_, target)| target.test && target.contains(&function))
                .collect();
        }
        ensure!(!found.is_empty(), "no crate, file or test is called {name}");
        Ok(Self {
            end_to_end: found
                .iter()
                .any(|(package, target)| target.is("test") && package.name != "weave-sim"),
            binaries: found
                .iter()
                .map(|(package, target)| target.options(package))
                .collect(),
            name,
        })
    }

    /// Returns true if the test is selected.
    pub fn has(&self, test: &Test) -> bool {
        let (test, name) = (test.name(), &self.name);
        if name.is_empty() {
            // Kubernetes is too slow in an emulated machine.
            return !test.starts_with(super::KUBERNETES);
        }
        test == *name || test.starts_with(&format!("{name}::")) || test.ends_with(&format!("::{name}"))
    }
}

impl Target {
    fn is(&self, kind: &str) -> bool {
        self.kind.iter().any(|own| own == kind)
    }

    /// Returns the options with which Cargo builds only this target, and reuses the libraries of [`crate::build`].
    fn options(&self, package: &Package) -> Vec<String> {
        let options: &[&str] = if self.is("test") {
            &["--workspace", "--test", &self.name]
        } else if self.is("bin") {
            &["--workspace", "--bin", &self.name]
        } else {
            // `--workspace` would build all libraries' tests. weave-ctl has no library, but selects the same features.
            &["--package", "weave-ctl", "--package", &package.name, "--lib"]
        };
        options.iter().copied().map(str::to_owned).collect()
    }

    /// Returns true if the target's sources contain the text. A file in `tests` includes the directory of its name;
    /// other targets include all files in the directory of their root file.
    fn contains(&self, text: &str) -> bool {
        match self.src_path.parent() {
            Some(folder) if !self.is("test") || self.src_path.ends_with("main.rs") => {
                folder_contains(folder, text)
            }
            _ => {
                file_contains(&self.src_path, text)
                    || folder_contains(&self.src_path.with_extension(""), text)
            }
        }
    }
}

fn folder_contains(folder: &Path, text: &str) -> bool {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    entries.map(|entry| entry.path()).any(|path| match path.is_dir() {
        true => folder_contains(&path, text),
        false => file_contains(&path, text),
    })
}

fn file_contains(file: &Path, text: &str) -> bool {
    file.extension().is_some_and(|extension| extension == "rs")
        && fs::read_to_string(file).is_ok_and(|source| source.contains(text))
}
