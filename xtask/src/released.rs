//! Restart of an xtask command as a release build, for measurements: builds weave and this program for release, then
//! runs the same command again. This program must be optimised too, because it sends, receives and relays the traffic.

use std::process::Command;

use anyhow::Result;

use crate::shell::{cargo, compile, rerun_as_root, run, target};
use crate::{ebpf, setup};

/// Returns true if this process is a release build and runs as root. Otherwise runs the same command again in that
/// way and returns false.
pub fn ensure_release_build_as_root(built: bool) -> Result<bool> {
    if !built {
        return build_and_rerun().map(|()| false);
    }
    let args: Vec<String> = std::env::args().skip(1).collect();
    rerun_as_root(&args).map(|became| !became)
}

/// Builds everything for release and runs the same command again with `--built`.
pub fn build_and_rerun() -> Result<()> {
    setup::run(setup::Detail::Changes)?;
    ebpf::build()?;
    compile(cargo().args([
        "build",
        "--release",
        "--package",
        "weave-ctl",
        "--package",
        "xtask",
    ]))?;
    let mut released = Command::new(target().join("release/xtask-lab"));
    released.args(std::env::args().skip(1)).arg("--built");
    run(&mut released)
}
