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
/// Commits whose formats every later build must accept, oldest first. A new version of a format adds
/// one, and a stage of `cargo xtask qualify` for the one before.
pub(crate) const FORMATS: [&str; 2] = [
    "48edd22b", // Protocol 2, data 4 and API 1.
    "e6c74b78", // Format 1 of deployed projects.
];
/// Environment variable that names another commit to upgrade from.
pub(crate) const VARIABLE: &str = "WEAVE_PREVIOUS";

/// Builds the package, unless an earlier call has. A development build has the formats of a
/// release, and needs no link-time optimisation.
pub(crate) fn build() -> Result<()> {
    let commit = commit().with_context(|| {
        format!("cannot find the previous release: fetch the whole history, or set {VARIABLE} to a commit")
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

        // Share the tools, such as bpf-linker, which take minutes to build.
        fs::create_dir_all(source.join("target"))?;
        setup::link(&target().join("tools"), &source.join("target/tools"))?;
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

/// Returns the commit that the variable names, or else the newest in [`FORMATS`].
fn commit() -> Option<String> {
    let name = env::var(VARIABLE).ok();
    let name = name.as_deref().or(FORMATS.last().copied())?;
    git(&["rev-parse", "--verify", &format!("{name}^{{commit}}")])
}

fn git(args: &[&str]) -> Option<String> {
    output_of("git", &[&["-C", root().to_str()?], args].concat())
}
