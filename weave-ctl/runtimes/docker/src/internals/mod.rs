//! Everything that weave knows about Docker's internals, beyond its API and its plugin protocol.
//! This matches the behaviour of Docker 20.10 to 29.
//!
//! Network policy has to apply before a container's first packet. But the API doesn't describe a
//! container that is starting, and doesn't answer while the engine itself starts. So weave reads
//! the engine's files instead. `verify` detects an engine whose file format has changed.

mod data_root;
mod database;
mod descriptions;
mod locks;
pub(crate) mod mounts;
mod processes;
pub(crate) mod starting;

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use anyhow::{Context as _, Result, ensure};
use serde::Deserialize;
use serde_json::{Map, Value};
use weave_container_net::ContainerError;
use weave_containers::ContainerId;
use weave_docker_client::containers::ContainerDetails;
use weave_os::file::{IfFound as _, read_json_if_present};
use weave_os::file_lease::FileLease;
use weave_process::problems::ContainerFeature;

pub(crate) use self::data_root::current_data_root;
pub(crate) use self::database::{container, container_in, container_with, other_interfaces};
pub(crate) use self::descriptions::DescriptionCache;
pub(crate) use self::locks::locked_among;
pub(crate) use self::processes::{engine_processes, has_cluster_store};
use crate::{DockerContainer, EngineUrl};

/// Files of the engine in the directory of a container.
const CONFIG: &str = "config.v2.json";
const HOST_CONFIG: &str = "hostconfig.json";

/// The feature that identifies a container before it runs, so that network policy applies to its
/// first packet.
pub(crate) const EARLY_RULES: ContainerFeature = ContainerFeature {
    effect: "network policy applies only after the start, and no sandbox can start on this host",
    advice: "let the daemon read Docker's data directory; if it can, this version of Docker needs a newer weave",
};

/// Returns the engine's directory for a container that has run.
pub(crate) fn directory(container: &DockerContainer) -> Option<PathBuf> {
    if container.directory.is_some() {
        return container.directory.clone();
    }

    // The user may have mounted other files in place of these.
    container
        .hosts_file
        .iter()
        .chain(&container.resolv_conf)
        .filter_map(|file| file.parent())
        .find(|parent| parent.ends_with(container.id.as_str()))
        .map(Path::to_owned)
}

/// Returns the engine's data directory, given that of a container.
fn data_root(directory: &Path) -> Option<&Path> {
    directory.parent()?.parent()
}

/// Reads a container's description from the files in its directory. They are nearly the same as the
/// API's response. The settings of the container's image are not included.
///
/// Returns `None` if a file is missing: Docker creates and removes them one by one.
fn description(directory: &Path) -> Result<Option<DockerContainer>> {
    let found = parse_files(directory);
    let found =
        found.with_context(|| format!("cannot read Docker's files in {}", directory.display()))?;

    Ok(found.map(|mut found| {
        // The engine saves this path only after the first start.
        found
            .hosts_file
            .get_or_insert_with(|| directory.join("hosts"));
        found.directory = Some(directory.to_owned());
        found
    }))
}

fn parse_files(directory: &Path) -> Result<Option<DockerContainer>> {
    #[derive(Deserialize)]
    struct SavedConfig {
        #[serde(rename = "ID")]
        id: Value,
        #[serde(rename = "MountPoints")]
        mounts: Option<Map<String, Value>>,
        #[serde(flatten)]
        as_in_api: Map<String, Value>,
    }

    let config: Option<SavedConfig> = read_json_if_present(&directory.join(CONFIG))?;
    let host_config: Option<Value> = read_json_if_present(&directory.join(HOST_CONFIG))?;
    let Some((config, host_config)) = config.zip(host_config) else {
        return Ok(None);
    };

    let mut fields = config.as_in_api;
    let mounts = config.mounts.into_iter().flat_map(Map::into_values);
    fields.insert("Id".to_owned(), config.id);
    fields.insert("HostConfig".to_owned(), host_config);
    fields.insert("Mounts".to_owned(), mounts.collect());

    Ok(Some(serde_json::from_value(fields.into())?))
}

/// Describes a container by the files in its directory, if it runs. After a power failure the files
/// still say that it does, so the process is checked.
pub(crate) fn running_container(
    id: &ContainerId,
    directory: &Path,
) -> Result<Option<DockerContainer>> {
    let Some(found) = description(directory)?.filter(|found| found.id == *id) else {
        return Ok(None);
    };

    match found.open(id.as_str()) {
        Ok(_) => Ok(Some(found)),
        Err(
            ContainerError::Died(_)
            | ContainerError::NotRunning(_)
            | ContainerError::OtherHost { .. },
        ) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

/// Returns the time at which the engine last wrote the [`description`], if there is one.
pub(crate) fn write_time(directory: &Path) -> io::Result<Option<SystemTime>> {
    directory
        .join(CONFIG)
        .metadata()
        .and_then(|file| file.modified())
        .if_found()
}

/// Reads the flag behind `--restart unless-stopped`, which the API doesn't show.
pub(crate) async fn was_stopped_by_user<L>(container: &ContainerDetails<L>) -> Result<bool> {
    #[derive(Deserialize)]
    #[serde(rename_all = "PascalCase")]
    struct SavedFlags {
        has_been_manually_stopped: bool,
    }

    // This path reveals Docker's `containers` directory. For a sidecar it points into the parent's
    // subdirectory, so go up two levels and append the container's own ID.
    let hostname = container.hostname_path.as_deref();
    let containers = hostname.and_then(|path| path.ancestors().nth(2));
    let containers = containers.context("Docker's data directory is unknown")?;

    let bytes = tokio::fs::read(containers.join(container.id.as_str()).join(CONFIG)).await?;
    let flags: SavedFlags = serde_json::from_slice(&bytes)?;

    Ok(flags.has_been_manually_stopped)
}

/// Pauses a Docker engine older than version 28 after it has created a container's interfaces,
/// until this value is dropped.
///
/// At that point the engine opens the file on which it mounts the network namespace. This value is
/// a file lease on that file, which blocks the engine's `open`.
pub(crate) struct StartDelay {
    lease: FileLease,
    path: PathBuf,
}

impl StartDelay {
    pub(crate) fn begin(namespace_path: &str) -> Result<Self> {
        let path = PathBuf::from(namespace_path);
        ensure!(path.is_absolute(), "Docker has named no network namespace");

        if let Some(directory) = path.parent() {
            // Docker only creates this directory when it starts its first container, so it may be
            // missing.
            std::fs::create_dir_all(directory)
                .with_context(|| format!("cannot create {}", directory.display()))?;
        }

        let lease =
            FileLease::take(&path).with_context(|| format!("cannot lease {namespace_path}"))?;

        Ok(Self { lease, path })
    }

    /// Returns whether the engine has opened the file.
    pub(crate) fn is_reached(&self) -> bool {
        self.lease.has_writer()
    }
}

impl Drop for StartDelay {
    fn drop(&mut self) {
        // If the engine gave up before it opened the file, it will never remove the file, so do
        // that here.
        if !self.is_reached()
            && let Err(error) = std::fs::remove_file(&self.path).if_found()
        {
            tracing::debug!(%error, path = %self.path.display(), "cannot remove the file for a network namespace");
        }
    }
}

/// Checks that the files of the engine at `docker` say the same about a running container as its
/// API.
pub(crate) async fn verify(
    data_roots: BTreeSet<PathBuf>,
    docker: Option<&EngineUrl>,
    running: &DockerContainer,
) -> Result<()> {
    let found = container(data_roots, docker, &running.netns_path).await?;
    ensure!(
        found.id == running.id && found.labels == running.labels,
        "Docker's files and its API disagree"
    );

    Ok(())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_container_is_described_by_the_files_of_the_engine() {
        let directory = tempfile::tempdir().unwrap();
        let directory = directory.path();
        assert_eq!(description(directory).unwrap(), None);

        let config = crate::inspect::tests::inspection(json!({
            "ID": "abc", "Name": "/db",
            "State": {"Running": true, "Pid": 7, "Health": {"Status": "starting"}},
            "Config": {"Labels": {"app": "db", "role": "admin"}, "StopSignal": "quit"},
            "MountPoints": {"/w": {"Destination": "/w", "Type": "bind", "RW": false}},
            "NetworkSettings": {"Networks": {"back": {"EndpointID": "e"}}},
            "HostConfig": {"NetworkMode": "back"},
        }));
        std::fs::write(directory.join(CONFIG), config.to_string()).unwrap();
        std::fs::write(
            directory.join(HOST_CONFIG),
            config["HostConfig"].to_string(),
        )
        .unwrap();

        let found = description(directory).unwrap().unwrap();
        assert!(found.running && found.is_unready && found.has_wait_mount);
        assert_eq!(found.stop_signal, libc::SIGQUIT);
        assert_eq!(found.network_mode, found.endpoints[0].network);

        // The files say that the container runs, but process 7 doesn't belong to it.
        let id = ContainerId::new("abc");
        assert!(!matches!(running_container(&id, directory), Ok(Some(_))));

        std::fs::write(directory.join(HOST_CONFIG), "{").unwrap();
        assert!(running_container(&id, directory).is_err());
    }
}
