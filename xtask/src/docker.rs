//! Installs into `target/tools` the parts of Docker that the distribution may lack: Compose 2, and a newer engine.

use std::fs;
use std::process::Command;

use anyhow::{Context, Result};

use crate::setup_kubernetes::from_conda_forge;
use crate::shell::{run, target};
use crate::vm::{Arch, Archive};

/// Path of Compose 2 in the target directory.
pub(crate) const COMPOSE: &str = "tools/compose/bin/docker-compose";
/// Names the Debian suite, such as `sid`, whose engine the lab runs instead of the installed one.
const ENGINE_VARIABLE: &str = "WEAVE_LAB_DOCKER";

/// Installs Compose 2, if it is missing. Debian 12 has only version 1.
pub(crate) fn install_compose() -> Result<()> {
    if target().join(COMPOSE).exists() {
        return Ok(());
    }
    from_conda_forge(&target().join("tools/compose"), &["docker-compose=2"])
        .context("cannot install Compose 2")
}

/// Unpacks the engine that the environment selects, if any, and prints its version.
pub(crate) fn unpack_engine() -> Result<()> {
    let Ok(suite) = std::env::var(ENGINE_VARIABLE) else {
        return Ok(());
    };
    let directory = target().join(format!("tools/docker-{suite}"));
    if !directory.exists() {
        println!("  downloading Docker from Debian {suite}, once");
        let partial = directory.with_extension("partial");
        if partial.exists() {
            fs::remove_dir_all(&partial)?;
        }
        let archive = Archive::open(&partial, Arch::HOST, &[&suite])?;
        archive.download(&["docker.io".to_owned()])?;
        archive.unpack(&partial, &["usr/share"])?;
        fs::rename(&partial, &directory)?;
    }
    run(Command::new(directory.join("usr/sbin/dockerd")).arg("--version")).with_context(|| {
        format!("the engine of Debian {suite} does not run here; name another suite in {ENGINE_VARIABLE}")
    })
}
