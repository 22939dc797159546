//! Checks that the programs and their tests share one build, and that it leaves out no test.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use serde::Deserialize;
use xtask::shell::{cargo, stdout_of};

/// Returns a line for each crate, with its features.
fn crates(edges: &str) -> Result<BTreeSet<String>> {
    let options = [
        "--workspace",
        "--locked",
        "--prefix=none",
        "--format={p} {f}",
        "--edges",
        edges,
    ];
    let tree = stdout_of(cargo().arg("tree").args(options))?;
    Ok(tree.lines().map(|line| line.replace(" (*)", "")).collect())
}

/// A crate with other features is compiled again, and so are all that depend on it.
#[test]
fn dependencies_of_tests_change_no_features() -> Result<()> {
    let with_tests = crates("normal,build,dev")?;
    let changed = &crates("normal,build")? - &with_tests;
    ensure!(
        changed.is_empty(),
        "a dev-dependency adds features to these crates; add it to xtask/lab/Cargo.toml too: {changed:#?}"
    );
    Ok(())
}

#[derive(Deserialize)]
struct Metadata {
    packages: Vec<Package>,
}

#[derive(Deserialize)]
struct Package {
    name: String,
    manifest_path: PathBuf,
    targets: Vec<Target>,
}

#[derive(Deserialize)]
struct Target {
    src_path: PathBuf,
    test: bool,
}

/// Returns whether a file, or any file below a directory, has a test function.
fn has_tests(path: &Path) -> Result<bool> {
    if path.is_file() {
        let source = fs::read_to_string(path)?;
        return Ok(source.contains("#[test]") || source.contains("#[tokio::test"));
    }

    for entry in fs::read_dir(path)? {
        if has_tests(&entry?.path())? {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Cargo ignores the tests of a crate with `test = false`, and doesn't say so.
#[test]
fn a_crate_that_is_built_without_tests_has_none() -> Result<()> {
    let metadata = stdout_of(cargo().args(["metadata", "--no-deps", "--format-version=1"]))?;
    let Metadata { packages } = serde_json::from_str(&metadata)?;

    for package in packages {
        let sources = package.manifest_path.with_file_name("src");
        let is_tested = package
            .targets
            .iter()
            .any(|target| target.test && target.src_path.starts_with(&sources));

        ensure!(
            is_tested || !sources.exists() || !has_tests(&sources)?,
            "{} has tests that never run: move them to tests/units, or remove `test = false`",
            package.name
        );
    }
    Ok(())
}
