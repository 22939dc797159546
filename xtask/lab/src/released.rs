//! Restart of an xtask command as a release build, for measurements: builds weave as it is
//! released, and runs the same command again from weave's directory, which is where a lab looks for
//! `weave-ctl`.

use std::fs;
use std::process::Command;

use anyhow::Result;

use xtask::vm::Arch;

use crate::setup;
use crate::shell::{cargo, compile, rerun_as_root, run, target};

/// Returns true if this process is a release build and runs as root. Otherwise runs the same
/// command again in that way and returns false.
pub fn ensure_release_build_as_root(built: bool) -> Result<bool> {
    if !built {
        return build_and_rerun().map(|()| false);
    }
    let args: Vec<String> = std::env::args().skip(1).collect();
    rerun_as_root(&args).map(|became| !became)
}

/// Builds everything for release and runs the same command again with `--built`.
pub fn build_and_rerun() -> Result<()> {
    setup::run(setup::SetupVerbosity::Changes)?;
    let program = xtask::build::release(Arch::HOST)?.with_file_name("xtask-lab");

    // This program must be optimised too, because it sends, receives and relays the traffic.
    let optimised = ["xtask-lab", "weave-tests"]
        .map(|name| format!("--config=profile.dev.package.{name}.opt-level=2"));
    compile(
        cargo()
            .args(["build", "--workspace", "--bin=xtask-lab", "--locked"])
            .args(optimised),
    )?;

    let built = target().join("debug/xtask-lab");
    // Another run may be using the file, and starts its helpers from that path.
    if fs::read(&program).ok() != Some(fs::read(&built)?) {
        let partial = program.with_extension(std::process::id().to_string());
        fs::copy(built, &partial)?;
        fs::rename(partial, &program)?;
    }

    let mut released = Command::new(program);
    released.args(std::env::args().skip(1)).arg("--built");
    run(&mut released)
}
