//! Finds the containers that Docker is starting on a network. This is needed because Docker doesn't
//! tell an IPAM driver which container an address is requested for.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use memchr::memmem;
use procfs::process::MountInfo;
use weave_containers::{ContainerId, DockerNetworkId};

use super::{CONFIG, DescriptionCache, database, mounts};
use crate::DockerContainer;

/// Directory in which Docker mounts network namespaces, unless it has the option `exec-root`.
const NAMESPACE_DIRECTORY: &str = "/var/run/docker/netns";
/// Number of characters of a sandbox's ID in the name of its file.
const KEY_LENGTH: usize = 12;

/// Docker network whose containers are wanted.
#[derive(Clone, Debug)]
pub(crate) struct NetworkFilter {
    pub(crate) id: DockerNetworkId,
    pub(crate) name: String,
    /// IDs of containers that have their endpoint already.
    pub(crate) connected: BTreeSet<ContainerId>,
}

/// Returns the containers of a network that have a namespace, but don't run yet. Their `netns_path`
/// is set.
///
/// Blocks while it reads the files below the engine's data directory `root`.
pub(crate) fn with_namespace(
    root: &Path,
    network: &NetworkFilter,
    cache: &mut DescriptionCache,
) -> Result<Vec<DockerContainer>> {
    let mut found = Vec::new();

    for (id, path) in namespaces(root)? {
        if let Some(container) =
            waiting(&root.join("containers").join(id.as_str()), network, cache)?
        {
            found.push(DockerContainer {
                netns_path: path,
                ..container
            });
        }
    }

    Ok(found)
}

/// Returns all containers of a network that don't run. Blocks as [`with_namespace`] does.
pub(crate) fn stopped(
    root: &Path,
    network: &NetworkFilter,
    cache: &mut DescriptionCache,
) -> Result<Vec<DockerContainer>> {
    let entries =
        fs::read_dir(root.join("containers")).context("cannot list Docker's containers")?;

    let mut found = Vec::new();
    for entry in entries {
        found.extend(waiting(&entry?.path(), network, cache)?);
    }
    Ok(found)
}

/// Returns the path of each mounted network namespace, by the ID of its container.
pub(crate) fn namespaces(root: &Path) -> Result<BTreeMap<ContainerId, String>> {
    let mounted = mounted_namespaces()?;
    let mut paths = BTreeMap::new();

    // Read the database several times if necessary, because a concurrent write can hide an entry.
    for _ in 0..database::ATTEMPTS {
        let owners = database::sandbox_owners(root)?;
        let mut is_complete = true;

        for (key, path) in &mounted {
            match owners.get(key) {
                Some(container) => drop(paths.insert(ContainerId::new(container), path.clone())),
                None => is_complete = false,
            }
        }

        if is_complete {
            break;
        }
    }

    Ok(paths)
}

/// Returns the path at which Docker is going to mount the namespace of the sandbox with this ID.
pub(crate) fn namespace_path(sandbox: &str) -> Result<String> {
    let other = mounted_namespaces()?
        .into_values()
        .next()
        .map(PathBuf::from);
    let directory = other.as_deref().and_then(Path::parent);
    let directory = directory.unwrap_or(Path::new(NAMESPACE_DIRECTORY));

    Ok(format!("{}/{sandbox:.KEY_LENGTH$}", directory.display()))
}

/// Describes the container with this directory if it belongs to the network but has no endpoint
/// there yet, because it isn't running.
fn waiting(
    directory: &Path,
    network: &NetworkFilter,
    cache: &mut DescriptionCache,
) -> Result<Option<DockerContainer>> {
    let id = directory.file_name().and_then(|name| name.to_str());
    if id.is_none_or(|id| network.connected.contains(id)) {
        return Ok(None);
    }

    // Docker creates and removes a container's directory and its files in several steps.
    let config = directory.join(CONFIG);
    let text = match fs::read(&config) {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {
            return Ok(None);
        }
        text => text.with_context(|| format!("cannot read {}", config.display()))?,
    };

    // Most containers are on other networks, so search the text before parsing it. Look for the
    // start of the network's ID too, because the user may have referred to the network by a short
    // ID.
    let quoted_id = format!("\"{:.4}", network.id);
    if memmem::find(&text, network.name.as_bytes()).is_none()
        && memmem::find(&text, quoted_id.as_bytes()).is_none()
    {
        return Ok(None);
    }

    let Some(container) = cache.get(directory)? else {
        return Ok(None);
    };
    let is_member = container
        .endpoints
        .iter()
        .any(|endpoint| endpoint.is_on(&network.id, &network.name));
    let is_waiting = is_member && container.open(&container.name).is_err();

    Ok(is_waiting.then(|| container.clone()))
}

/// Returns the paths of Docker's namespaces, by their file names.
fn mounted_namespaces() -> Result<BTreeMap<String, String>> {
    let table = mounts::table();
    let bytes = fs::read(&table).with_context(|| format!("cannot read {}", table.display()))?;

    // Any user may mount something at a path that is not UTF-8, so parse only the namespaces.
    let text = String::from_utf8_lossy(&bytes);
    let mut mounted = BTreeMap::new();
    for line in text.lines().filter(|line| line.contains(" - nsfs ")) {
        mounted.extend(sandbox_mount(&MountInfo::from_line(line)?));
    }

    Ok(mounted)
}

/// Returns the file name and the path of a mount, if it is one of Docker's namespaces.
fn sandbox_mount(mount: &MountInfo) -> Option<(String, String)> {
    let path = mount.mount_point.to_str()?;
    let (_, key) = path.rsplit_once("/netns/")?;
    let is_key = key.len() == KEY_LENGTH && key.bytes().all(|byte| byte.is_ascii_hexdigit());

    (mount.root.starts_with("net:") && is_key).then(|| (key.to_owned(), path.to_owned()))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn only_dockers_namespaces_are_taken_from_the_mounts() {
        let line = |root: &str, path: &str| {
            MountInfo::from_line(&format!(
                "612 29 0:4 {root} {path} rw shared:322 - nsfs nsfs rw"
            ))
            .unwrap()
        };

        let docker = line("net:[4026532633]", "/run/docker/netns/0123456789ab");
        assert_eq!(
            sandbox_mount(&docker),
            Some((
                "0123456789ab".into(),
                "/run/docker/netns/0123456789ab".into()
            ))
        );

        for other in [
            line("net:[4026531840]", "/run/docker/netns/default"),
            line("net:[4026532633]", "/run/netns/cni-0123456789ab"),
            line("/", "/srv/netns/0123456789ab"),
        ] {
            assert_eq!(sandbox_mount(&other), None, "{other:?}");
        }
    }
}
