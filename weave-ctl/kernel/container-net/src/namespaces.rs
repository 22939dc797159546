//! Finds the network namespaces of this host and their containers through `/proc` and `/run/netns`.
//!
//! `all` scans the host and returns a `FoundNamespace` for each namespace, which can be opened as a
//! container. `ByNsid` indexes the result by the namespace IDs that bridge ports refer to.
//! `NamespaceFinder` looks up a single such ID without a full scan.
//!
//! `None` always means that a container has ended. A failure to look is an error.

mod finder;

use std::collections::{BTreeMap, HashMap};
use std::path::{Path, PathBuf};
use std::{fs, io};

pub use self::finder::NamespaceFinder;
use crate::container::{Container, anonymous_id};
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

/// Turns the failure to read a file of an ended process or namespace into `None`. Depending on the
/// moment of its end, the kernel answers `ENOENT`, `ESRCH` or `EACCES`.
fn unless_ended<T>(result: io::Result<T>) -> Result<Option<T>, NetError> {
    match result.map_err(listing_failed) {
        Err(error) if !error.is_exhausted() => Ok(None),
        result => result.map(Some),
    }
}

fn listing_failed(error: io::Error) -> NetError {
    NetError::kernel("list the network namespaces", error)
}

/// Turns the failure to open a namespace that doesn't exist into `None`.
///
/// # Errors
/// If the failure says nothing about the namespace.
pub fn if_present(opened: Result<Netns, NetError>) -> Result<Option<Netns>, NetError> {
    match opened {
        Err(error @ NetError::NoNamespace { .. }) if !error.is_exhausted() => Ok(None),
        opened => opened.map(Some),
    }
}

impl FoundNamespace {
    /// Opens the namespace as a container, or returns `None` if the container has ended.
    ///
    /// The container's PID is the lowest one in the namespace. Its name is the ID from its runtime
    /// if there is one, otherwise the name of the namespace, or else that PID.
    ///
    /// # Errors
    /// If it cannot be told now whether the container has ended.
    pub fn open(&self) -> Result<Option<Container>, NetError> {
        let Some(mut container) = self.open_any()? else {
            return Ok(None);
        };

        container.pid = container.pid.or(self.pids.first().copied());
        if let Some(id) = &self.runtime_id {
            container.display = format!("{id:.12}");
            container.id = id.clone();
        }
        Ok(Some(container))
    }

    /// Opens the namespace by its name, or else by the first process that is still in it.
    fn open_any(&self) -> Result<Option<Container>, NetError> {
        if let Some(name) = &self.name
            && let Some(ns) = if_present(Netns::named(name))?
            && ns.id() == self.id
        {
            return Ok(Some(Container::of_name(name, ns)));
        }

        for &pid in &self.pids {
            if let Some(ns) = if_present(Netns::of_pid(pid))?
                && ns.id() == self.id
            {
                return Ok(Some(Container::of_process(pid, anonymous_id(self.id), ns)));
            }
        }

        Ok(None)
    }
}

/// Returns the identity of the namespace at `path`; `None` if it has ended.
fn id_at(path: &Path) -> Result<Option<NetnsId>, NetError> {
    Ok(unless_ended(fs::metadata(path))?.map(|file| NetnsId::of(&file)))
}

fn list() -> Result<Vec<FoundNamespace>, NetError> {
    let names = named()
        .map_err(listing_failed)?
        .into_iter()
        .map(|(name, path)| (path, Some(name), None));
    let processes = pids()
        .map_err(listing_failed)?
        .into_iter()
        .map(|pid| (path_of_pid(pid).into(), None, Some(pid)));

    let mut all = BTreeMap::new();
    let own = runtime_id("self")?;
    for (path, name, pid) in names.chain(processes) {
        let Some(id) = id_at(&path)? else {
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
            found.runtime_id = runtime_id(&live_thread(pid))?.filter(|id| Some(id) != own.as_ref());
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
pub(super) fn name_of(id: NetnsId) -> Result<Option<String>, NetError> {
    for (name, path) in named().map_err(listing_failed)? {
        if id_at(&path)? == Some(id) {
            return Ok(Some(name));
        }
    }
    Ok(None)
}

fn pids() -> io::Result<Vec<u32>> {
    let mut pids: Vec<u32> = Vec::new();
    for entry in fs::read_dir("/proc")? {
        pids.extend(entry?.file_name().to_string_lossy().parse::<u32>());
    }
    pids.sort_unstable();
    Ok(pids)
}

fn runtime_id(pid: &str) -> Result<Option<String>, NetError> {
    let groups = unless_ended(fs::read_to_string(format!("/proc/{pid}/cgroup")))?;
    Ok(groups.and_then(|text| id_in_cgroup(&text)))
}

/// Returns whether a process belongs to the container with this full ID. A process ID from another
/// PID namespace or another host belongs to a different process here.
///
/// # Errors
/// If that cannot be told now.
pub fn belongs_to(pid: u32, id: &str) -> Result<bool, NetError> {
    Ok(runtime_id(&live_thread(pid))?.is_some_and(|found| found == id))
}

/// Returns the processes of the container with this full ID. Reads all of `/proc`, and blocks.
///
/// # Errors
/// If they cannot be listed.
pub fn processes_of(id: &str) -> Result<Vec<u32>, NetError> {
    let mut found = Vec::new();
    for pid in pids().map_err(listing_failed)? {
        found.extend(belongs_to(pid, id)?.then_some(pid));
    }
    Ok(found)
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
    let listed = tokio::task::spawn_blocking(list).await;
    listed.map_err(|error| listing_failed(io::Error::other(error)))?
}

/// Returns the namespaces of the processes of the container with this full ID. Reads all of
/// `/proc`.
///
/// # Errors
/// As [`all`].
pub async fn of_container(id: &str) -> Result<Vec<Netns>, NetError> {
    let mut opened = Vec::new();
    for namespace in all().await? {
        if namespace.runtime_id.as_deref() == Some(id) {
            opened.extend(namespace.open()?.map(|container| container.ns));
        }
    }
    Ok(opened)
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
        if let Some((nsid, _)) = open_with_nsid(nl, &found).await? {
            known.insert(nsid, found);
        }
    }
    Ok(ByNsid { nl, known })
}

async fn open_with_nsid(
    nl: &Netlink,
    found: &FoundNamespace,
) -> Result<Option<(i32, Container)>, NetError> {
    let Some(container) = found.open()? else {
        return Ok(None);
    };
    Ok(nl
        .nsid_of(&container.ns)
        .await?
        .map(|nsid| (nsid, container)))
}

impl ByNsid<'_> {
    /// Returns the IDs of all containers.
    #[must_use]
    pub fn ids(&self) -> Vec<i32> {
        self.known.keys().copied().collect()
    }

    /// Opens the container with this ID; `None` if there is none, or if it has ended.
    ///
    /// # Errors
    /// If that cannot be told now.
    pub async fn open(&self, nsid: Option<i32>) -> Result<Option<Container>, NetError> {
        let Some(found) = nsid.and_then(|nsid| self.known.get(&nsid)) else {
            return Ok(None);
        };

        // Check the ID again: since the listing, a new namespace may have reused the name and the
        // inode number.
        let opened = open_with_nsid(self.nl, found).await?;
        Ok(opened.and_then(|(now, container)| (Some(now) == nsid).then_some(container)))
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

    #[test]
    fn a_lack_of_descriptors_is_not_the_end_of_a_container() {
        let opened = |code| {
            if_present(Err(NetError::NoNamespace {
                path: "/proc/1/ns/net".to_owned(),
                source: io::Error::from_raw_os_error(code),
            }))
        };

        assert!(matches!(opened(libc::ENOENT), Ok(None)));
        assert!(opened(libc::EMFILE).is_err());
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
            .unwrap()
            .unwrap();

        assert_eq!(found.pid, Some(holder.pid()));
        assert_eq!(found.id, anonymous_id(ns.id()));
    }
}
