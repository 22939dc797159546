//! Finds the network namespaces of this host and their containers through `/proc` and `/run/netns`.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, HashMap};
use std::fs;
use std::path::PathBuf;

use super::container::{Container, anonymous_id, path_of_pid, resolve};
use super::netns::{NAME_DIRS, NetnsId};
use super::{Netlink, Netns};

/// Returns the containers of all namespaces that have a name or a process. Each has its lowest process ID, and is called
/// by the ID of its runtime, else by the namespace's name, else by that process.
fn containers() -> Vec<Container> {
    let mut found: BTreeMap<NetnsId, Container> = BTreeMap::new();
    for named in named().filter_map(|(name, _)| resolve(&format!("netns:{name}"))?.ok()) {
        found.entry(named.ns.id()).or_insert(named);
    }
    let own = runtime_id("self");
    for pid in pids() {
        // Each namespace is opened once: thousands of processes may share a few namespaces.
        let Ok(meta) = fs::metadata(path_of_pid(pid)) else {
            continue;
        };
        let container = match found.entry(NetnsId::of(&meta)) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(new) => {
                let Ok(ns) = Netns::of_pid(pid) else { continue };
                new.insert(Container::of_process(pid, anonymous_id(&ns), ns))
            }
        };
        container.pid.get_or_insert(pid);
        // The ID of the container in which weave itself runs is also in the cgroups of nested processes.
        if container.id.starts_with("netns")
            && let Some(id) = runtime_id(&pid.to_string()).filter(|id| Some(id) != own.as_ref())
        {
            (container.display, container.id) = (format!("{id:.12}"), id);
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

fn pids() -> Vec<u32> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    let mut pids = Vec::from_iter(entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok()));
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
    tokio::task::spawn_blocking(containers).await.unwrap_or_default()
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
        let found = containers().into_iter().find(|f| f.ns.id() == ns.id()).unwrap();
        assert_eq!(found.pid, Some(holder.pid()));
        assert_eq!(found.id, anonymous_id(&ns));
    }
}
