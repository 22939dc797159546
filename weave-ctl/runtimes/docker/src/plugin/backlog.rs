//! Work that Docker's calls have left for the daemon while it was unavailable (control.md 4.9).
//!
//! While the daemon is down, the standby process answers Docker's plugin calls. It records in the
//! `Backlog` which addresses and endpoints Docker removed, and whether it had to refuse a
//! container. The next daemon carries out the removals, and its `ContainerRestarter` starts the
//! refused containers.

use std::collections::BTreeMap;
use std::io::{self, Write as _};
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};

use serde::de::IgnoredAny;
use weave_containers::{ContainerId, EndpointId};
use weave_docker_client::containers::{
    self, ContainerAction, ContainerDetails, ContainerStatus, RestartMode, Selection,
};
use weave_os::file::IfFound as _;
use weave_types::file_names;

use super::UNAVAILABLE_CODE;
use crate::{DockerError, EngineUrl, internals};

/// Maximum number of attempts to start a refused container, not counting those that weave refuses
/// again. An attempt may wait a minute for an address.
const MAX_ATTEMPTS: u32 = 30;

/// Address or endpoint that Docker has removed, and that the daemon still has to clean up.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum PendingRemoval {
    Address(Ipv4Addr),
    /// Endpoint, by its ID.
    Endpoint(EndpointId),
}

/// Directories with the backlog's files. The standby process writes them; the daemon reads and
/// deletes them.
#[derive(Clone, Debug)]
pub(crate) struct Backlog {
    /// Has one [`PendingRemoval`] per line.
    removals: PathBuf,
    refused: PathBuf,
}

impl Backlog {
    pub(crate) fn new(data_dir: &Path, run_dir: &Path) -> Self {
        Self {
            removals: data_dir.join(file_names::DOCKER_REMOVALS),
            refused: run_dir.join(file_names::DOCKER_REFUSAL),
        }
    }

    pub(crate) async fn add(&self, removal: PendingRemoval) {
        let line = match removal {
            PendingRemoval::Address(address) => format!("{address}\n"),
            PendingRemoval::Endpoint(id) => format!("endpoint {id}\n"),
        };
        if let Err(error) = Self::append(self.removals.clone(), line).await {
            tracing::warn!(%error, "cannot write the backlog");
        }
    }

    /// Records that a container could not start. Doesn't wait for the write, because a hanging disk
    /// may be the reason why the daemon is unavailable.
    pub(crate) fn add_refusal(&self) {
        drop(Self::append(self.refused.clone(), String::new()));
    }

    fn append(path: PathBuf, text: String) -> tokio::task::JoinHandle<()> {
        tokio::task::spawn_blocking(move || {
            let file = std::fs::File::options()
                .create(true)
                .append(true)
                .open(&path);
            if let Err(error) = file.and_then(|mut file| file.write_all(text.as_bytes())) {
                tracing::warn!(%error, path = %path.display(), "cannot write the backlog");
            }
        })
    }

    /// Returns the recorded removals. Each is returned at most once, because its address may have a
    /// new owner later.
    pub(crate) async fn take_removals(&self) -> io::Result<Vec<PendingRemoval>> {
        let text = Self::take(self.removals.clone()).await?;
        let lines = text.iter().flat_map(|text| text.lines());

        Ok(lines
            .filter_map(|line| match line.strip_prefix("endpoint ") {
                Some(id) => Some(PendingRemoval::Endpoint(EndpointId::new(id))),
                None => line.parse().ok().map(PendingRemoval::Address),
            })
            .collect())
    }

    /// Returns whether a refusal may have been recorded since the last call.
    pub(crate) async fn take_refusal(&self) -> bool {
        !matches!(Self::take(self.refused.clone()).await, Ok(None))
    }

    /// Removes a file, and returns its text.
    async fn take(path: PathBuf) -> io::Result<Option<String>> {
        // The file is usually absent, and the kernel can tell so without reading the disk.
        if !path.try_exists()? {
            return Ok(None);
        }

        // Remove it before reading, so that a line that is added meanwhile goes into a new file.
        let taken = tokio::task::spawn_blocking(move || {
            let file = std::fs::File::open(&path)?;
            std::fs::remove_file(&path)?;
            io::read_to_string(file)
        });
        taken.await?.if_found()
    }
}

/// Starts the containers with a restart policy that are down only because the daemon was
/// unavailable. Docker tries such a container once, at boot or after its crash, and then leaves it
/// stopped until Docker's next start.
///
/// It starts only containers that Docker itself would start at that point. It cannot honour a
/// `docker stop` on a container that is already down, because that causes no event and changes
/// none of Docker's records.
#[derive(Default)]
pub(crate) struct ContainerRestarter {
    /// Number of start attempts, by container ID. This map also remembers which containers to
    /// retry, because a failed attempt overwrites the error message that identified the container.
    attempts: BTreeMap<ContainerId, u32>,
}

/// Container whose last start has failed, and that Docker would start again.
struct FailedContainer {
    id: ContainerId,
    name: String,
    was_refused: bool,
    /// Whether the daemon ended while it was hiding the container's interface; see
    /// [`weave_containers::StartStep::HideInterface`].
    was_interrupted: bool,
    /// ID of the container whose network namespace it shares.
    parent: Option<ContainerId>,
}

impl ContainerRestarter {
    /// Makes one attempt to start each affected container. Returns true if none needed an attempt.
    ///
    /// # Errors
    /// If the engine at `host` doesn't answer.
    pub(crate) async fn run(&mut self, host: &EngineUrl) -> Result<bool, DockerError> {
        let (mut failed, mut is_done) = list_failed(host).await?;
        // A sidecar can start only after its parent.
        failed.sort_by_key(|container| container.parent.is_some());

        for FailedContainer {
            id,
            name,
            was_refused,
            was_interrupted,
            parent,
        } in failed
        {
            let was_tried = self.attempts.contains_key(&id);
            let was_parent_tried = parent
                .as_ref()
                .is_some_and(|parent| self.attempts.contains_key(parent));
            if !(was_refused || was_interrupted || was_tried || was_parent_tried) {
                continue;
            }

            let attempts = self.attempts.entry(id.clone()).or_default();
            if *attempts == MAX_ATTEMPTS {
                continue;
            }
            *attempts += u32::from(!was_refused);
            is_done = false;

            match containers::act(host, id.as_str(), ContainerAction::Start).await {
                Ok(()) => {
                    tracing::info!(
                        container = %name,
                        "started a container that Docker could not start without weave"
                    )
                }
                Err(error) => tracing::warn!(%error, container = %name, "cannot start container"),
            }
        }

        if is_done {
            self.attempts.clear();
        }

        Ok(is_done)
    }
}

/// Returns the failed containers, and whether no other can turn out to be one.
async fn list_failed(host: &EngineUrl) -> Result<(Vec<FailedContainer>, bool), DockerError> {
    let mut failed = Vec::new();
    let mut is_complete = true;

    for listed in containers::list::<IgnoredAny>(host, Selection::All).await? {
        if listed.is_running() || listed.status == ContainerStatus::Dead {
            continue;
        }

        // An inspection waits while Docker starts the container, and so sees how that has ended.
        let details: ContainerDetails<IgnoredAny> =
            match containers::find(host, listed.id.as_str()).await {
                Ok(Some(details)) => details,
                Ok(None) => continue,
                Err(DockerError::Refused(error)) => {
                    tracing::debug!(%error, container = listed.name(), "cannot inspect container");
                    is_complete = false;
                    continue;
                }
                Err(error) => return Err(error),
            };
        let Some(error) = &details.state.error else {
            continue;
        };

        // Docker saves the error of a failed restart before it gives the container up.
        is_complete &= !details.state.restarting;

        if details.state.status == ContainerStatus::Exited && docker_would_start(&details).await {
            let parent = details.host_config.network_mode.strip_prefix("container:");
            failed.push(FailedContainer {
                id: listed.id,
                name: details.name().to_owned(),
                // Docker's plugin calls don't name the container, so the only way to recognize a
                // refused one is the error text that Docker has saved.
                was_refused: error.contains(UNAVAILABLE_CODE),
                was_interrupted: error.contains(weave_container_net::plugin_pair::GUEST_END),
                parent: parent.map(ContainerId::new),
            });
        }
    }

    Ok((failed, is_complete))
}

/// Returns whether Docker, at its own next start, would start a failed container.
async fn docker_would_start(details: &ContainerDetails<IgnoredAny>) -> bool {
    let policy = details.host_config.restart_policy;

    match policy.mode {
        RestartMode::Always => true,
        // A failed start always sets a non-zero exit code, so only the retry limit needs checking.
        RestartMode::OnFailure => {
            policy.maximum_retry_count == 0 || details.restart_count < policy.maximum_retry_count
        }
        RestartMode::UnlessStopped => match internals::was_stopped_by_user(details).await {
            Ok(was_stopped) => !was_stopped,
            Err(error) => {
                tracing::warn!(
                    %error,
                    container = details.name(),
                    "cannot tell whether a user stopped this container; run 'docker start' if it should run"
                );
                false
            }
        },
        RestartMode::No | RestartMode::Other => false,
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use serde_json::json;

    use super::*;

    #[tokio::test]
    async fn only_what_docker_would_start_is_started() {
        let dir = tempfile::tempdir().unwrap();
        for (id, flag) in [
            ("stopped", Some(true)),
            ("crashed", Some(false)),
            ("unknown", None),
        ] {
            let record = json!({ "HasBeenManuallyStopped": flag });
            let container_dir = dir.path().join(id);
            std::fs::create_dir(&container_dir).unwrap();
            std::fs::write(container_dir.join("config.v2.json"), record.to_string()).unwrap();
        }

        for (policy, limit, id, expected) in [
            ("no", 0, "crashed", false),
            ("always", 0, "stopped", true),
            ("on-failure", 0, "crashed", true),
            ("on-failure", 1, "crashed", false),
            ("on-failure", 2, "crashed", true),
            ("unless-stopped", 0, "crashed", true),
            ("unless-stopped", 0, "stopped", false),
            ("unless-stopped", 0, "unknown", false),
            ("unless-stopped", 0, "missing", false),
        ] {
            let details = crate::inspect::tests::inspection(json!({
                "Id": id,
                "HostnamePath": dir.path().join("parent/hostname"),
                "RestartCount": 1,
                "HostConfig": { "RestartPolicy": { "Name": policy, "MaximumRetryCount": limit } },
            }));
            let details = serde_json::from_value(details).unwrap();
            assert_eq!(
                docker_would_start(&details).await,
                expected,
                "{policy} {limit} {id}"
            );
        }
    }

    #[tokio::test]
    async fn removals_are_taken_once_and_in_order() {
        let dir = tempfile::tempdir().unwrap();
        let backlog = Backlog::new(dir.path(), dir.path());
        let removals = || {
            [
                PendingRemoval::Endpoint(EndpointId::new("e1")),
                PendingRemoval::Address([10, 32, 0, 1].into()),
            ]
        };

        for removal in removals() {
            backlog.add(removal).await;
        }

        assert_eq!(backlog.take_removals().await.unwrap(), removals());
        assert_eq!(backlog.take_removals().await.unwrap(), []);

        std::fs::create_dir(&backlog.removals).unwrap();
        assert!(backlog.take_removals().await.is_err(), "it is unreadable");
    }
}
