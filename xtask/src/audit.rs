//! `cargo xtask audit`: checks licences, duplicate crates and security advisories with cargo-deny,
//! and the workflow with actionlint.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use anyhow::Result;

use crate::setup;
use crate::shell::{root, run as run_command};

/// Runs the checks whose result depends only on the repository. Fails if one of them cannot run.
pub fn run() -> Result<()> {
    check_dependencies()?;
    check_workflows()
}

/// Checks all files in `.github/workflows`.
pub fn check_workflows() -> Result<()> {
    let mut command = Command::new(actionlint()?);
    for entry in fs::read_dir(root().join(".github/workflows"))? {
        command.arg(entry?.path());
    }
    run_command(command.current_dir(root()))
}

/// Finds or installs actionlint, which neither Debian nor crates.io has.
pub fn actionlint() -> Result<PathBuf> {
    setup::packaged_program("actionlint", "1.7")
}

/// Finds or installs cargo-deny.
pub fn cargo_deny() -> Result<PathBuf> {
    setup::rust_program("cargo-deny", "0.19")
}

/// Checks licences, duplicates and sources of all crates.
pub fn check_dependencies() -> Result<()> {
    deny(&["licenses", "bans", "sources"])
}

/// Fails if a dependency has a security advisory or was yanked.
pub fn check_advisories() -> Result<()> {
    deny(&["advisories"])
}

fn deny(checks: &[&str]) -> Result<()> {
    let deny = cargo_deny()?;
    for manifest in ["Cargo.toml", "weave-ebpf/Cargo.toml"] {
        let mut command = Command::new(&deny);
        command.args([
            "--locked",
            "--all-features",
            "--manifest-path",
            manifest,
            "check",
            "--config=deny.toml",
        ]);

        // One file of settings serves both workspaces, so each leaves some of them unused.
        command.args([
            "--allow=license-not-encountered",
            "--allow=license-exception-not-encountered",
            "--allow=unmatched-skip",
            "--allow=unnecessary-skip",
        ]);
        run_command(command.args(checks).current_dir(root()))?;
    }

    Ok(())
}
