//! Finds the network namespaces of this host and their containers through `/proc` and `/run/netns`.
//!
//! `all` scans the host and returns a `FoundNamespace` for each namespace, which can be opened as a
//! container. `ByNsid` indexes the result by the namespace IDs that bridge ports refer to.
//! `NamespaceFinder` looks up a single such ID without a full scan.

mod finder;

use std::collections::{BTreeMap, HashMap};
use std::path::PathBuf;
use std::{fs, io};

pub use self::finder::NamespaceFinder;
use crate::container::{Container, anonymous_id, resolve};
use weave_netlink::netns::{NAME_DIRS, NetnsId, live_thread, path_of_pid};
use weave_netlink::{NetError, Netlink, Netns};

/// A network namespace that has a name or a process. It is not kept open, because a host may have
/// more namespaces than weave may open files, and an open namespace would outlive its container.
pub struct FoundNamespace {
    /// Identity of the namespace.
    pub id: NetnsId,
    name: Option<String>,
    /// The processes in the namespace, in ascending order.
    pids: Vec<u32>,
    runtime_id: Option<String>,
}

impl FoundNamespace {
    /// Opens the namespace as a container, or returns `None` if the container has ended.
    ///
    /// The container's PID is the lowest one in the namespace. Its name is the ID from its runtime
    /// if there is one, otherwise the name of the namespace, or else that PID.
    #[must_use]
    pub fn open(&self) -> Option<Container> {
        let by_name = self
            .name
            .iter()
            .filter_map(|name| resolve(&format!("netns:{name}"))?.ok());
        let by_pid = self.pids.iter().filter_map(|pid| self.open_by_pid(*pid));
        let mut container = by_name
            .chain(by_pid)
            .find(|container| container.ns.id() == self.id)?;

        container.pid = container.pid.or(self.pids.first().copied());
        if let Some(id) = &self.runtime_id {
            container.display = format!("{id:.12}");
            container.id = id.clone();
        }
        Some(container)
    }

    fn open_by_pid(&self, pid: u32) -> Option<Container> {
        let ns = Netns::of_pid(pid).ok()?;
        Some(Container::of_process(pid, anonymous_id(self.id), ns))
    }
}

fn list() -> io::Result<Vec<FoundNamespace>> {
    let names = named()?
        .into_iter()
        .map(|(name, path)| (path, Some(name), None));
    let processes = pids()?
        .into_iter()
        .map(|pid| (path_of_pid(pid).into(), None, Some(pid)));

    let mut all = BTreeMap::new();
    let own = runtime_id("self");
    for (path, name, pid) in names.chain(processes) {
        let Ok(id) = fs::metadata(path).map(|file| NetnsId::of(&file)) else {
            continue;
        };
        let found = all.entry(id).or_insert(FoundNamespace {
            id,
            name,
            pids: Vec::new(),
            runtime_id: None,
        });
        found.pids.extend(pid);
        if let (None, Some(pid)) = (&found.runtime_id, pid) {
            // If weave itself runs in a container, that container's ID also appears in the cgroups
            // of nested processes. Ignore it, as it doesn't identify their container.
            found.runtime_id = runtime_id(&live_thread(pid)).filter(|id| Some(id) != own.as_ref());
        }
    }

    Ok(all.into_values().collect())
}

/// Returns the name and path of each named namespace.
fn named() -> io::Result<Vec<(String, PathBuf)>> {
    let mut all = Vec::new();
    for directory in NAME_DIRS {
        let entries = match fs::read_dir(directory) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            entries => entries?,
        };
        for entry in entries {
            let entry = entry?;
            all.extend(
                entry
                    .file_name()
                    .into_string()
                    .map(|name| (name, entry.path())),
            );
        }
    }
    Ok(all)
}

/// Returns the name of a namespace from `ip netns add`.
pub(super) fn name_of(id: NetnsId) -> Option<String> {
    let found = named()
        .ok()?
        .into_iter()
        .find(|(_, path)| fs::metadata(path).is_ok_and(|file| NetnsId::of(&file) == id));
    found.map(|(name, _)| name)
}

fn pids() -> io::Result<Vec<u32>> {
    let mut pids: Vec<u32> = Vec::new();
    for entry in fs::read_dir("/proc")? {
        pids.extend(entry?.file_name().to_string_lossy().parse::<u32>());
    }
    pids.sort_unstable();
    Ok(pids)
}

fn runtime_id(pid: &str) -> Option<String> {
    id_in_cgroup(&fs::read_to_string(format!("/proc/{pid}/cgroup")).ok()?)
}

/// Returns whether a process belongs to the container with this full ID. A process ID from another
/// PID namespace or another host belongs to a different process here.
#[must_use]
pub fn belongs_to(pid: u32, id: &str) -> bool {
    runtime_id(&live_thread(pid)).is_some_and(|found| found == id)
}

/// Returns the last container ID in the first line of `/proc/PID/cgroup` that has one:
/// `/docker/ID`, `/system.slice/docker-ID.scope`, `…/cri-containerd-ID.scope`.
fn id_in_cgroup(text: &str) -> Option<String> {
    text.lines().find_map(|line| {
        line.rsplit(|c: char| !c.is_ascii_alphanumeric())
            .find(|word| word.len() == 64 && word.bytes().all(|b| b.is_ascii_hexdigit()))
            .map(str::to_owned)
    })
}

/// Returns all namespaces that have a name or a process. Reads all of `/proc`.
///
/// # Errors
/// If they cannot be listed.
pub async fn all() -> Result<Vec<FoundNamespace>, NetError> {
    let listed = tokio::task::spawn_blocking(list)
        .await
        .map_err(io::Error::other)
        .flatten();
    listed.map_err(|source| NetError::Kernel {
        action: "list the network namespaces".to_owned(),
        source,
    })
}

/// Returns the namespaces of the processes of the container with this full ID. Reads all of
/// `/proc`.
///
/// # Errors
/// As [`all`].
pub async fn of_container(id: &str) -> Result<Vec<Netns>, NetError> {
    let mut found = all().await?;
    found.retain(|namespace| namespace.runtime_id.as_deref() == Some(id));
    Ok(found
        .iter()
        .filter_map(|namespace| Some(namespace.open()?.ns))
        .collect())
}

/// The containers of a host, indexed by the ID that the host's namespace has assigned to their
/// network namespaces (`Link::peer_nsid`).
pub struct ByNsid<'a> {
    nl: &'a Netlink,
    known: HashMap<i32, FoundNamespace>,
}

/// Lists the containers of the host of `nl`. Reads all of `/proc`.
///
/// # Errors
/// As [`all`].
pub async fn by_nsid(nl: &Netlink) -> Result<ByNsid<'_>, NetError> {
    let mut known = HashMap::new();
    for found in all().await? {
        if let Some((nsid, _)) = open_with_nsid(nl, &found).await {
            known.insert(nsid, found);
        }
    }
    Ok(ByNsid { nl, known })
}

async fn open_with_nsid(nl: &Netlink, found: &FoundNamespace) -> Option<(i32, Container)> {
    let container = found.open()?;
    Some((nl.nsid_of(&container.ns).await.ok()??, container))
}

impl ByNsid<'_> {
    /// Returns the IDs of all containers.
    #[must_use]
    pub fn ids(&self) -> Vec<i32> {
        self.known.keys().copied().collect()
    }

    /// Opens the container with this ID; `None` if there is none, or if it has ended.
    pub async fn open(&self, nsid: Option<i32>) -> Option<Container> {
        // Check the ID again: since the listing, a new namespace may have reused the name and the
        // inode number.
        let (now, container) = open_with_nsid(self.nl, self.known.get(&nsid?)?).await?;
        (Some(now) == nsid).then_some(container)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use weave_net_testkit::{Sleeper, new_netns};

    #[test]
    fn container_ids_are_found_in_cgroups() {
        let id = "0123456789abcdef".repeat(4);
        let other = "f".repeat(64);

        for text in [
            format!("12:pids:/docker/{id}\n"),
            format!("0::/system.slice/docker-{id}.scope\n"),
            format!("0::/kubepods.slice/kubepods-pod1.slice/cri-containerd-{id}.scope\n"),
            format!("9:name=systemd:/\n8:cpu:/docker/{other}/docker/{id}\n"),
        ] {
            assert_eq!(id_in_cgroup(&text), Some(id.clone()), "{text}");
        }

        assert_eq!(id_in_cgroup("0::/user.slice/session-1.scope\n"), None);
        assert_eq!(id_in_cgroup(&format!("0::/a{id}\n")), None);
    }

    #[tokio::test]
    #[ignore = "needs root"]
    async fn namespaces_are_found_by_their_processes() {
        let ns = new_netns();
        let holder = Sleeper::in_ns(&ns).await;

        let found = list()
            .unwrap()
            .into_iter()
            .find(|f| f.id == ns.id())
            .unwrap()
            .open()
            .unwrap();

        assert_eq!(found.pid, Some(holder.pid()));
        assert_eq!(found.id, anonymous_id(ns.id()));
    }
}
