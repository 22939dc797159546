//! All that weave knows about Docker beyond its API and its plugin protocol, as Docker 20.10 to 28 behave.
//!
//! The API doesn't describe a container that is starting, and is silent while the engine itself starts. But network policy has to
//! apply before the first packet. [`verify`] finds an engine that has changed its files.

mod database;
mod locks;

use std::path::{Path, PathBuf};
use std::time::SystemTime;

use anyhow::{Context as _, Result, ensure};
use serde_json::{Map, Value};
use weave_linux::file_lease::FileLease;
use weave_linux::omissions::Function;
use weave_types::file::read_json;

pub(crate) use self::database::{container, other_interfaces};
pub(crate) use self::locks::locked_container;
use crate::DockerContainer;
use crate::known::Known;

/// Files of the engine in the directory of a container.
const CONFIG: &str = "config.v2.json";
const HOST_CONFIG: &str = "hostconfig.json";

/// Function of knowing a container before it runs.
pub(crate) const EARLY_RULES: Function = Function {
    effect: "network policy applies only after the start, and no sandbox can start on this host",
    advice: "let the daemon read Docker's data directory; if it can, this version of Docker needs a newer weave",
};

/// Returns the engine's directory for a container that has run.
pub(crate) fn directory(container: &DockerContainer) -> Option<PathBuf> {
    // The user may have mounted other files in place of these.
    let files = container.hosts_file.iter().chain(&container.resolv_conf);
    let mut directories = files.filter_map(|file| file.parent());
    directories
        .find(|one| one.ends_with(&container.id))
        .map(Path::to_owned)
}

/// Returns the engine's data directory, given that of a container.
pub(crate) fn data_root(directory: &Path) -> Option<&Path> {
    directory.parent()?.parent()
}

/// Reads the files in the directory of a container, which differ little from the answer of the API. They lack the image.
pub(crate) fn description(directory: &Path) -> Option<DockerContainer> {
    let mut config: Map<String, Value> = read_json(&directory.join(CONFIG))?;
    let id = config.remove("ID")?;
    config.insert("Id".to_owned(), id);
    config.insert("HostConfig".to_owned(), read_json(&directory.join(HOST_CONFIG))?);
    if let Some(Value::Object(mounts)) = config.remove("MountPoints") {
        config.insert("Mounts".to_owned(), mounts.values().cloned().collect());
    }
    let mut found: DockerContainer = serde_json::from_value(config.into()).ok()?;
    // The engine saves this path only after the first start.
    found.hosts_file.get_or_insert_with(|| directory.join("hosts"));
    Some(found)
}

/// Returns the time at which the engine last wrote the [`description`].
pub(crate) fn write_time(directory: &Path) -> Option<SystemTime> {
    directory.join(CONFIG).metadata().ok()?.modified().ok()
}

/// Makes an engine before Docker 28 wait once it has made a container's interfaces, when it opens the file for the namespace.
pub(crate) fn delay_start(netns_path: &str) -> Result<FileLease> {
    let path = Path::new(netns_path);
    if let Some(directory) = path.parent() {
        // Docker creates it only for its first container.
        let _exists = std::fs::create_dir(directory);
    }
    FileLease::take(path).with_context(|| format!("cannot lease {netns_path}"))
}

/// Checks that the files of the engine at `docker` say the same about a running container as its API.
pub(crate) async fn verify(known: &Known, docker: &str, running: &DockerContainer) -> Result<()> {
    let found = container(known, docker, &running.netns_path).await?;
    ensure!(
        found.id == running.id && found.labels == running.labels,
        "Docker's files and its API disagree"
    );
    Ok(())
}
