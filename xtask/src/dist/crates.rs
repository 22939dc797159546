//! Crates of others that `weave-ctl` contains.

use std::collections::BTreeSet;
use std::path::PathBuf;

use anyhow::Result;
use serde::Deserialize;

use crate::cross::triple;
use crate::shell::{cargo, stdout_of};
use crate::vm::Arch;

/// Relevant part of the output of `cargo metadata`.
#[derive(Deserialize)]
struct CargoMetadata {
    packages: Vec<Crate>,
}

/// One version of a crate.
#[derive(Deserialize, PartialEq, Eq, PartialOrd, Ord)]
pub struct Crate {
    pub name: String,
    pub version: String,
    pub license: Option<String>,
    /// Registry; `None` for weave's own crates.
    source: Option<String>,
    pub manifest_path: PathBuf,
}

/// Returns the crates of the program, its helpers and its BPF programs, without those that only
/// build or test them.
pub fn contained(arch: Arch) -> Result<BTreeSet<Crate>> {
    let mut crates = linked(
        "Cargo.toml",
        &["weave-ctl", "weave-wait", "weave-cni-plugin"],
        &triple(arch),
    )?;
    crates.extend(linked(
        "weave-ebpf/Cargo.toml",
        &["weave-ebpf"],
        "bpfel-unknown-none",
    )?);
    Ok(crates)
}

fn linked(manifest: &str, programs: &[&str], target: &str) -> Result<BTreeSet<Crate>> {
    let common = [
        "--quiet",
        "--locked",
        "--all-features",
        "--manifest-path",
        manifest,
    ];
    let output = |args: &[&str]| stdout_of(cargo().args(args).args(common));

    // Unlike `cargo metadata`, this resolves features as a build of these programs does.
    let mut tree = vec![
        "tree",
        "--edges=normal,no-proc-macro",
        "--prefix=none",
        "--target",
        target,
    ];
    tree.extend(programs.iter().flat_map(|name| ["--package", name]));
    let tree = output(&tree)?;
    let names: BTreeSet<&str> = tree.lines().collect();

    let metadata = output(&[
        "metadata",
        "--format-version=1",
        "--filter-platform",
        target,
    ])?;
    let metadata: CargoMetadata = serde_json::from_str(&metadata)?;

    Ok(metadata
        .packages
        .into_iter()
        .filter(|package| package.source.is_some())
        .filter(|package| names.contains(format!("{} v{}", package.name, package.version).as_str()))
        .collect())
}
