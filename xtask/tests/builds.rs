//! Checks that the programs and their tests share one build.

use std::collections::BTreeSet;

use anyhow::{Result, ensure};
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
