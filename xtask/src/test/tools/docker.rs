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
/// A version, such as `29`, names an engine that the developer has put beside those.
pub(crate) const ENGINE_VARIABLE: &str = "WEAVE_LAB_DOCKER";
/// Makes the lab's engines keep their images in containerd.
pub(crate) const CONTAINERD_STORE_VARIABLE: &str = "WEAVE_LAB_CONTAINERD_STORE";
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

    let directory = if suite.starts_with(|first: char| first.is_ascii_digit()) {
        target().join(format!("tools/docker.io-{suite}"))
    } else {
        unpack("docker.io", &suite)?
    };

    let dockerd = directory.join("usr/sbin/dockerd");
    run(Command::new(&dockerd).arg("--version")).with_context(|| {
        format!(
            "{} is missing, or does not run here; name another engine in {ENGINE_VARIABLE}",
            dockerd.display()
        )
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
