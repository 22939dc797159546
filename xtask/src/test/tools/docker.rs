//! Unpacks into `target/tools` the parts of Docker that the distribution may lack: Compose 2, and
//! other engines.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result};

use crate::setup;
use crate::shell::{find, run, target};
use crate::vm::{Arch, DebianArchive};

/// Path of Compose 2 in the target directory.
pub(crate) const COMPOSE: &str = "tools/docker-compose";
/// Names the Debian suite, such as `forky`, whose engine the lab runs instead of the installed one.
pub(crate) const ENGINE_VARIABLE: &str = "WEAVE_LAB_DOCKER";
/// Path at which the packages of Debian and of Docker install Compose 2.
const COMPOSE_PLUGIN: &str = "/usr/libexec/docker/cli-plugins/docker-compose";
/// Debian suite from which a machine without Compose 2 gets it. Debian 12 has only version 1.
const COMPOSE_SUITE: &str = "forky";

/// Provides Compose 2 at [`COMPOSE`]: the installed one, or else Debian's.
pub(crate) fn install_compose() -> Result<()> {
    let link = target().join(COMPOSE);
    if link.exists() {
        return Ok(());
    }

    let program = match find(COMPOSE_PLUGIN) {
        Some(program) => program,
        None => {
            let directory =
                unpack("docker-compose", COMPOSE_SUITE).context("cannot download Compose 2")?;
            directory.join(COMPOSE_PLUGIN.trim_start_matches('/'))
        }
    };

    run(Command::new(&program).arg("version"))?;
    fs::create_dir_all(target().join("tools"))?;
    setup::link(&program, &link)
}

/// Unpacks the engine that the environment selects, if any, and prints its version.
pub(crate) fn unpack_engine() -> Result<()> {
    let Ok(suite) = std::env::var(ENGINE_VARIABLE) else {
        return Ok(());
    };

    let directory = unpack("docker.io", &suite)?;
    run(Command::new(directory.join("usr/sbin/dockerd")).arg("--version")).with_context(|| {
        format!("the engine of Debian {suite} does not run here; name another suite in {ENGINE_VARIABLE}")
    })
}

/// Unpacks a package into `target/tools/PACKAGE-SUITE` unless that exists, and returns this
/// directory.
fn unpack(package: &str, suite: &str) -> Result<PathBuf> {
    let directory = target().join(format!("tools/{package}-{suite}"));
    if directory.exists() {
        return Ok(directory);
    }

    println!("  downloading {package} from Debian {suite}, once");
    let partial = directory.with_added_extension("partial");
    if partial.exists() {
        fs::remove_dir_all(&partial)?;
    }

    let archive = DebianArchive::open(&partial, Arch::HOST, &[suite])?;
    archive.download(&[package.to_owned()])?;
    archive.unpack(&partial, &["usr/share"])?;

    fs::rename(&partial, &directory)?;
    Ok(directory)
}
