//! Finds the network namespaces of this host and their containers through `/proc` and `/run/netns`.

use std::collections::{BTreeMap, HashMap};
use std::fs;
use std::path::{Path, PathBuf};

use super::container::{Container, anonymous_id, path_of_pid};
use super::netns::{NAME_DIRS, NetnsId};
use super::{Netlink, Netns};

/// Network namespace with the information that identifies its container.
#[derive(Debug)]
pub(super) struct Namespace {
    pub(crate) ns: Netns,
    /// Name from `ip netns add`.
    pub(crate) name: Option<String>,
    /// Lowest process ID in the namespace.
    pub(crate) pid: Option<u32>,
    /// Full ID of the Docker or CRI container, 64 hex digits, from the cgroup of one of the processes.
    pub(crate) runtime_id: Option<String>,
}

impl Namespace {
    /// Returns the container in this namespace.
    pub(super) fn container(&self) -> Option<Container> {
        let (id, display, path) = match (&self.name, self.pid) {
            (Some(name), _) => (
                format!("netns:{name}"),
                format!("netns:{name}"),
                format!("{}/{name}", NAME_DIRS[0]),
            ),
            (None, pid) => (anonymous_id(&self.ns), format!("pid:{}", pid?), path_of_pid(pid?)),
        };
        let (id, display) = self
            .runtime_id
            .as_ref()
            .map_or((id, display), |id| (id.clone(), format!("{id:.12}")));
        Some(Container {
            id,
            display,
            ns: self.ns.clone(),
            path,
            pid: self.pid,
        })
    }
}

/// Returns all namespaces that have a name or a process.
pub(super) fn namespaces() -> Vec<Namespace> {
    let mut found: BTreeMap<NetnsId, Namespace> = BTreeMap::new();
    for (name, path) in named() {
        if let Ok(ns) = Netns::open(&path) {
            entry_of(&mut found, ns).name.get_or_insert(name);
        }
    }
    let own = runtime_id("self");
    for pid in pids() {
        let path = format!("/proc/{pid}/ns/net");
        // Each namespace is opened once: thousands of processes may share a few namespaces.
        let Ok(meta) = fs::metadata(&path) else { continue };
        let id = NetnsId::of(&meta);
        if !found.contains_key(&id) {
            let Ok(ns) = Netns::open(Path::new(&path)) else {
                continue;
            };
            entry_of(&mut found, ns);
        }
        if let Some(entry) = found.get_mut(&id) {
            entry.pid.get_or_insert(pid);
            if entry.runtime_id.is_none() {
                // The ID of the container in which weave itself runs is also in the cgroups of nested processes.
                entry.runtime_id = runtime_id(&pid.to_string()).filter(|id| Some(id) != own.as_ref());
            }
        }
    }
    found.into_values().collect()
}

/// Returns name and file of all named namespaces.
fn named() -> impl Iterator<Item = (String, PathBuf)> {
    let entries = NAME_DIRS.iter().flat_map(fs::read_dir).flatten().flatten();
    entries.filter_map(|entry| Some((entry.file_name().into_string().ok()?, entry.path())))
}

/// Returns the name of a namespace from `ip netns add`.
pub(super) fn name_of(id: NetnsId) -> Option<String> {
    let found = named().find(|(_, path)| fs::metadata(path).is_ok_and(|file| NetnsId::of(&file) == id));
    found.map(|(name, _)| name)
}

fn entry_of(found: &mut BTreeMap<NetnsId, Namespace>, ns: Netns) -> &mut Namespace {
    found.entry(ns.id()).or_insert_with(|| Namespace {
        ns,
        name: None,
        pid: None,
        runtime_id: None,
    })
}

fn pids() -> Vec<u32> {
    let mut pids: Vec<u32> = fs::read_dir("/proc")
        .into_iter()
        .flatten()
        .flatten()
        .filter_map(|entry| entry.file_name().to_str()?.parse().ok())
        .collect();
    pids.sort_unstable();
    pids
}

fn runtime_id(pid: &str) -> Option<String> {
    id_in_cgroup(&fs::read_to_string(format!("/proc/{pid}/cgroup")).ok()?)
}

/// Returns whether a process belongs to the container with this full ID. A process ID from another PID namespace or
/// another host belongs to a different process here.
pub(super) fn belongs_to(pid: u32, id: &str) -> bool {
    runtime_id(&pid.to_string()).is_some_and(|found| found == id)
}

/// Returns the last container ID in the first line of `/proc/PID/cgroup` that has one: `/docker/ID`,
/// `/system.slice/docker-ID.scope`, `…/cri-containerd-ID.scope`.
fn id_in_cgroup(text: &str) -> Option<String> {
    text.lines().find_map(|line| {
        line.rsplit(|c: char| !c.is_ascii_alphanumeric())
            .find(|word| word.len() == 64 && word.bytes().all(|b| b.is_ascii_hexdigit()))
            .map(str::to_owned)
    })
}

/// Returns the containers of all namespaces that have a name or a process. Reads all of `/proc`.
pub async fn all() -> Vec<Container> {
    let all = tokio::task::spawn_blocking(namespaces).await.unwrap_or_default();
    all.iter().filter_map(Namespace::container).collect()
}

/// Returns the containers by the ID that the namespace of `nl` has assigned to their namespaces. Those without an ID are
/// omitted.
pub async fn by_nsid(nl: &Netlink) -> HashMap<i32, Container> {
    let mut known = HashMap::new();
    for found in all().await {
        // The namespace may have been deleted in the meantime.
        if let Ok(Some(nsid)) = nl.nsid_of(&found.ns).await {
            known.insert(nsid, found);
        }
    }
    known
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::testing::{Sleeper, new_netns};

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
    async fn namespaces_are_found_by_their_processes() {
        let Some(ns) = new_netns() else { return };
        let holder = Sleeper::in_ns(&ns).await;
        let found = namespaces().into_iter().find(|f| f.ns.id() == ns.id()).unwrap();
        assert_eq!(found.pid, Some(holder.pid()));
        assert_eq!((found.name, found.runtime_id), (None, None));
    }
}
