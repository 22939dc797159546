//! Unpacks into `target/tools` the parts of Docker that the distribution may lack: Compose, buildx, and
//! other engines.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result};

use crate::setup;
use crate::setup_kubernetes::from_conda_forge;
use crate::shell::{find, run, target};
use crate::vm::{Arch, DebianArchive};

/// Paths of Compose 2 and of buildx in the target directory.
pub(crate) const PLUGINS: [&str; 2] = ["tools/docker-compose", "tools/docker-buildx"];
/// The oldest version of Compose that conda-forge has and weave supports, and the newest.
pub(crate) const OTHER_COMPOSES: [&str; 2] = ["2.26", "5"];
/// Names the Debian suite, such as `forky`, whose engine the lab runs instead of the installed one.
/// A version, such as `29`, names an engine that the developer has put beside those.
pub(crate) const ENGINE_VARIABLE: &str = "WEAVE_LAB_DOCKER";
/// Makes the lab's engines keep their images in containerd.
pub(crate) const CONTAINERD_STORE_VARIABLE: &str = "WEAVE_LAB_CONTAINERD_STORE";
/// Directory in which the packages of Debian and of Docker install plugins.
const PLUGIN_DIRECTORY: &str = "usr/libexec/docker/cli-plugins";
/// Debian suite from which a machine without them gets them. Debian 12 has only Compose 1.
const PLUGIN_SUITE: &str = "forky";

/// Provides the [`PLUGINS`]: the installed ones, or else Debian's.
pub(crate) fn install_plugins() -> Result<()> {
    for path in PLUGINS.iter().filter(|path| !target().join(path).exists()) {
        let name = path.trim_start_matches("tools/");

        let program = match find(&format!("/{PLUGIN_DIRECTORY}/{name}")) {
            Some(program) => program,
            None => {
                let directory = unpack(name, PLUGIN_SUITE)
                    .with_context(|| format!("cannot download {name}"))?;
                directory.join(PLUGIN_DIRECTORY).join(name)
            }
        };

        run(Command::new(&program).arg("version"))?;
        fs::create_dir_all(target().join("tools"))?;
        setup::link(&program, &target().join(path))?;
    }
    Ok(())
}

/// Returns the path of one of the [`OTHER_COMPOSES`] in the target directory.
pub(crate) fn other_compose(version: &str) -> String {
    format!("tools/compose-{version}/bin/docker-compose")
}

pub(crate) fn install_other_composes() -> Result<()> {
    for version in OTHER_COMPOSES
        .iter()
        .filter(|version| !target().join(other_compose(version)).exists())
    {
        from_conda_forge(
            &target().join(format!("tools/compose-{version}")),
            &[&format!("docker-compose={version}")],
        )?;
    }
    Ok(())
}

/// Returns the `dockerd` that the lab runs.
pub(crate) fn selected_engine() -> PathBuf {
    match std::env::var(ENGINE_VARIABLE) {
        Ok(suite) => target().join(format!("tools/docker.io-{suite}/usr/sbin/dockerd")),
        Err(_) => "dockerd".into(),
    }
}

/// Unpacks the engine that the environment selects, if any, and prints its version.
pub(crate) fn unpack_engine() -> Result<()> {
    let Ok(suite) = std::env::var(ENGINE_VARIABLE) else {
        return Ok(());
    };

    if !suite.starts_with(|first: char| first.is_ascii_digit()) {
        unpack("docker.io", &suite)?;
    }

    let dockerd = selected_engine();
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
