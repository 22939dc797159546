//! Test binaries of the workspace and the tests that they contain.

use std::collections::BTreeSet;
use std::path::PathBuf;

use anyhow::{Context as _, Result};
use serde::Deserialize;

use super::requirement::Requirement;
use crate::vm::quote;

/// Name of the binary with the end-to-end tests.
pub const END_TO_END: &str = "e2e";
/// Packages whose tests load BPF programs if they run as root.
const USE_BPF: [&str; 2] = ["weave-overlay", "weave-tests"];

/// Test binary, as nextest lists it.
#[derive(Debug, Clone, Deserialize)]
pub struct TestBinary {
    #[serde(rename = "binary-id")]
    pub id: String,
    /// Name of the crate, or of the target in `tests/`.
    #[serde(rename = "binary-name")]
    pub name: String,
    #[serde(rename = "binary-path")]
    path: PathBuf,
}

/// Test that runs in a process of its own.
#[derive(Debug, Clone)]
pub struct Test {
    pub binary: TestBinary,
    /// `MODULE::FEATURE`.
    pub function: String,
    pub requirements: BTreeSet<Requirement>,
}

impl TestBinary {
    /// Lists the tests. `shell` runs a script, here or in a virtual machine, and returns its
    /// output.
    ///
    /// # Errors
    /// If the binary fails, or a test is ignored for something other than its requirements.
    pub fn tests(&self, mut shell: impl FnMut(&str) -> Result<String>) -> Result<Vec<Test>> {
        let program = self.program();
        // The harness tells why a test is ignored only when asked to run it. `none` keeps the list
        // from being empty.
        let output = shell(&format!(
            "{program} --list --format=terse &&
             {program} --format=pretty --exact none $({program} --list --ignored --format=terse | sed 's/: test$//')"
        ))?;

        let mut tests = Vec::new();
        for function in output
            .lines()
            .filter_map(|line| line.strip_suffix(": test"))
        {
            let ignored = format!("test {function} ... ignored");
            let reason = output.lines().find_map(|line| line.strip_prefix(&ignored));
            let mut requirements = match reason {
                Some(reason) => Requirement::parse_list(reason.trim_start_matches(", "))
                    .context(function.to_owned())?,
                None => BTreeSet::new(),
            };
            if requirements.contains(&Requirement::Root) && USE_BPF.contains(&self.package()) {
                requirements.insert(Requirement::Bpf);
            }

            tests.push(Test {
                binary: self.clone(),
                function: function.to_owned(),
                requirements,
            });
        }

        Ok(tests)
    }

    fn package(&self) -> &str {
        self.id.split("::").next().unwrap_or_default()
    }

    fn program(&self) -> String {
        quote(&self.path.to_string_lossy())
    }
}

impl Test {
    /// Returns the full name, `BINARY::MODULE::FEATURE`.
    pub fn name(&self) -> String {
        format!("{}::{}", self.binary.name.replace('-', "_"), self.function)
    }

    /// Returns whether the test runs as root.
    pub fn needs_root(&self) -> bool {
        self.requirements.contains(&Requirement::Root)
    }

    /// Returns whether `name` is this test, or its package, binary or module.
    pub fn matches(&self, name: &str) -> bool {
        let name = name.replace('-', "_");
        let module = format!("{name}::");
        let full = self.name();

        full == name
            || self.binary.package().replace('-', "_") == name
            || full.ends_with(&format!("::{name}"))
            || full.starts_with(&module)
            || self.function.starts_with(&module)
    }

    /// Returns a shell command that runs only this test.
    pub fn script(&self) -> String {
        let settings = std::env::vars().filter(|(name, _)| name.starts_with("WEAVE_LAB_"));
        let settings: String = settings
            .map(|(name, value)| format!("{name}={} ", quote(&value)))
            .collect();
        let program = self.binary.program();
        format!(
            "{settings}{program} --include-ignored --nocapture --exact {}",
            self.function
        )
    }
}
