//! `cargo xtask audit`: checks licences and duplicate crates with cargo-deny, and the workflow with actionlint.

use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result};

use crate::setup_kubernetes::from_conda_forge;
use crate::shell::{find, root, run as run_command, target};

/// Programs, and their packages at conda-forge.
const TOOLS: [(&str, &str); 2] = [
    ("cargo-deny", "cargo-deny=0.19"),
    ("actionlint", "actionlint=1.7"),
];

/// Returns whether the programs are installed, or can be.
pub fn is_possible() -> bool {
    find("micromamba").is_some() || TOOLS.iter().all(|(name, _)| find(name).is_some())
}

/// Runs all checks.
pub fn run() -> Result<()> {
    let [deny, actionlint] = TOOLS.map(tool);
    let deny = deny?;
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
        run_command(command.args(["licenses", "bans", "sources"]).current_dir(root()))?;
    }
    run_command(
        Command::new(actionlint?)
            .arg(".github/workflows/ci.yml")
            .current_dir(root()),
    )
}

fn tool((name, package): (&str, &str)) -> Result<PathBuf> {
    let folder = target().join("tools").join(name);
    let program = find(name).unwrap_or_else(|| folder.join("bin").join(name));
    if !program.exists() {
        from_conda_forge(&folder, &[package]).with_context(|| format!("install {name}, or micromamba"))?;
    }
    Ok(program)
}
