//! Builds the previous release from its commit, for `tests/tests/rolling_upgrade.rs`.

use std::path::Path;
use std::process::Command;
use std::{env, fs};

use anyhow::{Context as _, Result};

use crate::setup;
use crate::shell::{cargo, output_of, remove_cargo_env, root, run, target};
use crate::vm::Arch;

/// Link to the directory with the .deb, in the target directory.
pub(crate) const PACKAGE: &str = "previous/package";
/// Environment variable that names another commit to upgrade from.
const VARIABLE: &str = "WEAVE_PREVIOUS";

/// Builds the package, unless an earlier call has. A development build has the formats of a
/// release, and needs no link-time optimisation.
pub(crate) fn build() -> Result<()> {
    let commit = commit().with_context(|| {
        format!("cannot find the previous release: fetch the whole history and its tags, or set {VARIABLE} to a commit")
    })?;
    println!("  the previous release is {commit}");

    let package = target().join("previous").join(&commit);
    if !package.join("SHA256SUMS").exists() {
        // The same directory for each commit keeps the libraries that are built.
        let source = target().join("previous/source");
        fs::create_dir_all(&source)?;
        let check_out =
            r#"git init -q && git fetch -q "$0" "$1" && git checkout -q --force --detach "$1""#;
        run(Command::new("sh")
            .args(["-c", check_out])
            .arg(root())
            .arg(&commit)
            .current_dir(&source))?;

        run(xtask_in(&source).arg("build-ebpf"))?;

        let _missing = fs::remove_dir_all(&package);
        let dist = [
            "dist",
            "deb",
            "--arch",
            &Arch::HOST.to_string(),
            "--program=target/debug/weave-ctl",
            "--out",
        ];
        run(xtask_in(&source).args(dist).arg(&package))?;
    }

    setup::link(&package, &target().join(PACKAGE))
}

/// Returns a command that runs the xtask of another source tree.
fn xtask_in(source: &Path) -> Command {
    let mut command = cargo();
    remove_cargo_env(&mut command);
    // Cargo has set this to the working tree's BPF programs.
    command.env_remove(crate::ebpf::EMBEDDED_DIR);
    command
        .current_dir(source)
        .args(["run", "--package=xtask", "--"]);
    command
}

/// Returns the commit of the last release with another version, or else the first one with the
/// current layout of the BPF maps.
fn commit() -> Option<String> {
    let own_tag = concat!("--exclude=v", env!("CARGO_PKG_VERSION"));
    let name = env::var(VARIABLE)
        .ok()
        .or_else(|| {
            git(&[
                "describe",
                "--tags",
                "--abbrev=0",
                "--match=v[0-9]*",
                own_tag,
            ])
        })
        .or_else(first_with_current_maps)?;
    git(&["rev-parse", "--verify", &format!("{name}^{{commit}}")])
}

/// Before the first release, this commit stands in for the previous one. Earlier commits were never
/// published, and their maps cannot be adopted.
fn first_with_current_maps() -> Option<String> {
    let commit = git(&[
        "log",
        "--max-count=1",
        "--format=%H",
        "-Gconst MAP_VERSION",
        "--",
        "weave-common",
    ])?;

    // The oldest commit of a shallow clone seems to add every line, and has no parent.
    git(&["rev-parse", "--verify", &format!("{commit}^")])?;
    Some(commit)
}

fn git(args: &[&str]) -> Option<String> {
    output_of("git", &[&["-C", root().to_str()?], args].concat())
}
