//! Installs the last commit as a user of Cargo would, for `tests/tests/cargo_install.rs`.

use anyhow::Result;

use crate::ebpf::EMBEDDED_DIR;
use crate::shell::{self, cargo, remove_cargo_env, root, target};

/// The installed program, in the target directory.
pub(crate) const PROGRAM: &str = "installed/bin/weave-ctl";

/// Runs `cargo install --git` outside the checkout. The development profile saves half an hour.
pub(crate) fn run() -> Result<()> {
    let mut command = cargo();
    remove_cargo_env(&mut command)
        .env_remove(EMBEDDED_DIR)
        .current_dir(std::env::temp_dir())
        .args(["install", "--debug", "--locked", "weave-ctl", "--git"])
        .arg(format!("file://{}", root().display()))
        .arg("--root")
        .arg(target().join("installed"));
    shell::run(&mut command)
}
