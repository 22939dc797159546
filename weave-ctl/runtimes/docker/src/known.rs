//! What the daemon saves about Docker's containers.
//!
//! While the engine starts and restarts its containers, its API is silent. But it writes the description of each container
//! to that container's directory. The directory, and the image, which is not described there, are saved from an earlier
//! answer of the API. A file that is unreadable or outdated is ignored, and its container waits for the API.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

use serde::{Deserialize, Serialize};
use tokio::sync::Mutex;
use tokio::task::spawn_blocking;
use weave_endpoints::Endpoints;
use weave_names::entry::Readiness;
use weave_node::Input;

use crate::image::ImageConfig;
use crate::{DockerContainer, internals};

/// Prefix of the keys in the store, which the container's ID follows.
const PREFIX: &str = "docker-container:";
/// Time beyond its own stop timeout after which a container has evidently ignored its stop signal, in seconds.
const STOP_MARGIN: u64 = 120;
/// Signals that stop a container besides its own stop signal. Docker's event for `docker stop --signal` is the same as
/// for `docker kill --signal`, so only the signal tells the intent. SIGQUIT is none: it asks Java for a thread dump.
const TERMINATION_SIGNALS: [i32; 3] = [libc::SIGTERM, libc::SIGINT, libc::SIGKILL];

/// Saved facts about one container.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
struct Entry {
    directory: Option<PathBuf>,
    image: Option<ImageConfig>,
    /// Whether the container has the label `weave.egress`.
    is_sandbox: bool,
    pid: Option<u32>,
    /// Main process of the latest run in which the container was a sandbox or cut off; `None` once that was lifted.
    restricted_pid: Option<u32>,
    stop_signal: i32,
    /// In seconds.
    stop_timeout: u64,
    /// Time at which the process `pid` got its stop signal, in Unix seconds.
    signalled: Option<u64>,
}

impl Entry {
    fn of(found: &DockerContainer, earlier: Option<&Self>) -> Self {
        let same_run = earlier.filter(|earlier| earlier.pid == found.pid && !earlier.has_survived());
        Self {
            directory: internals::directory(found),
            image: found.image.clone().map(ImageConfig::without_other_variables),
            is_sandbox: found.labels.contains_key(weave_policy::sandbox::LABEL),
            pid: found.pid,
            restricted_pid: earlier.and_then(|earlier| earlier.restricted_pid),
            stop_signal: found.stop_signal,
            stop_timeout: found.stop_timeout,
            signalled: same_run.and_then(|earlier| earlier.signalled),
        }
    }

    fn data_root(&self) -> Option<PathBuf> {
        internals::data_root(self.directory.as_ref()?).map(Path::to_owned)
    }

    fn is_stopped_by(&self, signal: i32) -> bool {
        signal == self.stop_signal || TERMINATION_SIGNALS.contains(&signal)
    }

    fn has_survived(&self) -> bool {
        let limit = self.stop_timeout.saturating_add(STOP_MARGIN);
        self.signalled.is_some_and(|at| now().abs_diff(at) > limit)
    }

    fn read(self) -> Option<DockerContainer> {
        let mut found = internals::description(&self.directory?)?;
        found.image = self.image;
        Some(found)
    }
}

fn now() -> u64 {
    UNIX_EPOCH.elapsed().unwrap_or_default().as_secs()
}

/// Containers that the API has described, until Docker removes them.
pub(crate) struct Known {
    endpoints: Endpoints,
    /// Entries by ID. The lock is held while the node is told, so that it learns of changes in their order.
    entries: Mutex<BTreeMap<String, Entry>>,
    /// Data directories in which the engine has kept containers.
    pub(crate) data_roots: Mutex<BTreeSet<PathBuf>>,
}

impl Known {
    pub(crate) fn restore(endpoints: Endpoints) -> Self {
        // Without the entries, containers only wait for the API.
        let saved: BTreeMap<String, Entry> = endpoints
            .control()
            .store
            .load_prefixed(PREFIX)
            .unwrap_or_default();
        Self {
            endpoints,
            data_roots: Mutex::new(saved.values().filter_map(Entry::data_root).collect()),
            entries: Mutex::new(saved),
        }
    }

    async fn save(&self, id: &str, entry: Option<&Entry>) {
        let value = entry.and_then(|entry| serde_json::to_value(entry).ok());
        let node = &self.endpoints.control().node;
        node.tell(Input::Save(format!("{PREFIX}{id}"), value)).await;
    }

    async fn set_readiness(&self, id: &str, readiness: Readiness) {
        let node = &self.endpoints.control().node;
        node.tell(Input::Readiness(id.to_owned(), readiness)).await;
    }

    /// Saves a running container, and tells WeaveDNS whether it is ready for clients.
    pub(crate) async fn update(&self, found: &DockerContainer) {
        let id = &found.id;
        let mut entries = self.entries.lock().await;
        let entry = Entry::of(found, entries.get(id));
        self.data_roots.lock().await.extend(entry.data_root());
        let readiness = if found.is_unready || entry.signalled.is_some() {
            Readiness::Unready
        } else {
            Readiness::Ready
        };
        self.set_readiness(id, readiness).await;
        if entries.get(id) != Some(&entry) {
            self.save(id, Some(&entry)).await;
            entries.insert(id.clone(), entry);
        }
    }

    /// Returns whether a container was restricted until the end of its previous run, and has not been looked at since.
    pub(crate) async fn inherits_restriction(&self, found: &DockerContainer) -> bool {
        let entries = self.entries.lock().await;
        let restricted_pid = entries.get(&found.id).and_then(|entry| entry.restricted_pid);
        restricted_pid.is_some() && restricted_pid != found.pid
    }

    /// Saves whether the current run of a container is restricted.
    pub(crate) async fn set_restricted(&self, found: &DockerContainer, is_restricted: bool) {
        let restricted_pid = if is_restricted { found.pid } else { None };
        let mut entries = self.entries.lock().await;
        if let Some(entry) = entries.get_mut(&found.id)
            && entry.restricted_pid != restricted_pid
        {
            entry.restricted_pid = restricted_pid;
            self.save(&found.id, Some(entry)).await;
        }
    }

    /// Takes a container out of the answers if the signal stops it. Other signals make servers reload their files.
    pub(crate) async fn on_signal(&self, id: &str, signal: i32) {
        let mut entries = self.entries.lock().await;
        if let Some(entry) = entries.get_mut(id)
            && entry.is_stopped_by(signal)
        {
            entry.signalled = Some(now());
            self.set_readiness(id, Readiness::Unready).await;
            self.save(id, Some(entry)).await;
        }
    }

    /// Returns the containers that got their stop signal too long ago to be still stopping.
    pub(crate) async fn signalled_long_ago(&self) -> Vec<String> {
        let entries = self.entries.lock().await;
        let old = entries.iter().filter(|(_, entry)| entry.has_survived());
        old.map(|(id, _)| id.clone()).collect()
    }

    pub(crate) async fn has_sandbox(&self) -> bool {
        self.entries.lock().await.values().any(|entry| entry.is_sandbox)
    }

    pub(crate) async fn ids(&self) -> Vec<String> {
        self.entries.lock().await.keys().cloned().collect()
    }

    pub(crate) async fn forget(&self, id: &str) {
        let mut entries = self.entries.lock().await;
        if entries.remove(id).is_some() {
            self.save(id, None).await;
        }
    }

    /// Returns the time at which the engine last wrote the description of each container.
    pub(crate) async fn write_times(&self) -> BTreeMap<String, SystemTime> {
        let mut files = Vec::new();
        for (id, entry) in self.entries.lock().await.iter() {
            files.extend(entry.directory.as_ref().map(|one| (id.clone(), one.clone())));
        }
        if files.is_empty() {
            return BTreeMap::new();
        }
        let with_time = |(id, directory): (String, PathBuf)| Some((id, internals::write_time(&directory)?));
        let times = spawn_blocking(move || BTreeMap::from_iter(files.into_iter().filter_map(with_time)));
        times.await.unwrap_or_default()
    }

    /// Describes the container with this directory before it runs. It has an image only if it is known.
    pub(crate) async fn read_starting(&self, directory: PathBuf) -> Option<DockerContainer> {
        let id = directory.file_name()?.to_str()?;
        let mut entry = self.entries.lock().await.get(id).cloned().unwrap_or_default();
        entry.directory = Some(directory);
        spawn_blocking(move || entry.read()).await.ok()?
    }

    /// Describes a container without the API, if it runs. After a power failure the file still says so, which is why the
    /// process is checked.
    pub(crate) async fn read_running(&self, id: &str) -> Option<DockerContainer> {
        let entry = self.entries.lock().await.get(id)?.clone();
        let found = spawn_blocking(move || entry.read()).await.ok()??;
        (found.id == id && found.open(id).is_ok()).then_some(found)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_container_is_described_by_the_files_of_the_engine() {
        let root = tempfile::tempdir().unwrap();
        let directory = root.path().join("abc");
        let earlier = DockerContainer {
            id: "abc".to_owned(),
            resolv_conf: Some(directory.join("resolv.conf")),
            image: serde_json::from_value(json!({"Labels": {"role": "admin"}})).unwrap(),
            ..DockerContainer::default()
        };
        assert_eq!(Entry::of(&earlier, None).read(), None);
        let config = json!({
            "ID": "abc", "Name": "/db",
            "State": {"Running": true, "Pid": 7, "Health": {"Status": "starting"}},
            "Config": {"Labels": {"app": "db", "role": "admin"}, "StopSignal": "quit"},
            "MountPoints": {"/w": {"Destination": "/w", "Type": "bind", "RW": false}},
            "NetworkSettings": {"Networks": {"back": {"EndpointID": "e"}}},
        });
        std::fs::create_dir(&directory).unwrap();
        std::fs::write(directory.join("config.v2.json"), config.to_string()).unwrap();
        std::fs::write(directory.join("hostconfig.json"), r#"{"NetworkMode": "back"}"#).unwrap();
        let found = Entry::of(&earlier, None).read().unwrap();
        assert!(found.running && found.is_unready && found.has_wait_mount);
        assert_eq!(found.stop_signal, libc::SIGQUIT);
        assert_eq!(found.network_mode, found.endpoints[0].network);
        assert_eq!(Vec::from_iter(found.inherited_labels()), ["role"]);
    }

    #[test]
    fn a_stop_signal_counts_for_one_run_and_for_a_limited_time() {
        for (pid, age, is_stopping) in [(None, 1, true), (Some(7), 1, false), (None, 1000, false)] {
            let earlier = Entry {
                pid,
                signalled: Some(now() - age),
                ..Entry::default()
            };
            let entry = Entry::of(&DockerContainer::default(), Some(&earlier));
            assert_eq!(entry.signalled.is_some(), is_stopping);
        }
    }

    #[test]
    fn termination_signals_count_as_a_stop_but_reloads_do_not() {
        let entry = Entry {
            stop_signal: libc::SIGWINCH,
            ..Entry::default()
        };
        for signal in [libc::SIGWINCH, libc::SIGTERM, libc::SIGINT] {
            assert!(entry.is_stopped_by(signal), "{signal}");
        }
        for signal in [libc::SIGHUP, libc::SIGUSR1, libc::SIGUSR2] {
            assert!(!entry.is_stopped_by(signal), "{signal}");
        }
    }
}
