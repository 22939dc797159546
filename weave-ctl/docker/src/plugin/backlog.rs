//! Work that Docker's calls have left for the daemon while it was unavailable (control.md 4.9).

use std::io::{self, Write as _};
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};

use hyper::Method;
use serde_json::Value;

use super::UNAVAILABLE_ADVICE;
use crate::client::{self, DockerError};
use crate::lookup;

/// File in the data directory with one [`Removal`] per line.
const REMOVALS: &str = "weave-released";
/// File in the data directory that exists if a container could not start because the daemon was unavailable.
const REFUSED: &str = "weave-refused";

/// Something that Docker has removed.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Removal {
    Address(Ipv4Addr),
    /// Endpoint, by its ID.
    Endpoint(String),
}

/// The files of the backlog. The standby process writes them, and the daemon takes them.
#[derive(Clone, Debug)]
pub(crate) struct Backlog(PathBuf);

impl Backlog {
    pub(crate) fn new(data_dir: &Path) -> Self {
        Self(data_dir.to_owned())
    }

    pub(crate) async fn add(&self, removal: Removal) {
        let line = match removal {
            Removal::Address(address) => format!("{address}\n"),
            Removal::Endpoint(id) => format!("endpoint {id}\n"),
        };
        let _ = self.append(REMOVALS, line).await;
    }

    /// Records that a container could not start. Doesn't wait for the disk, which may be the cause.
    pub(crate) fn add_refusal(&self) {
        drop(self.append(REFUSED, String::new()));
    }

    fn append(&self, name: &str, text: String) -> tokio::task::JoinHandle<()> {
        let path = self.0.join(name);
        tokio::task::spawn_blocking(move || {
            let file = std::fs::File::options().create(true).append(true).open(&path);
            if let Err(error) = file.and_then(|mut file| file.write_all(text.as_bytes())) {
                tracing::warn!("cannot write {}: {error}", path.display());
            }
        })
    }

    /// Returns the recorded removals. Each is returned at most once, because its address may have a new owner later.
    pub(crate) async fn take_removals(&self) -> Vec<Removal> {
        let parse = |line: &str| match line.strip_prefix("endpoint ") {
            Some(id) => Some(Removal::Endpoint(id.to_owned())),
            None => line.parse().ok().map(Removal::Address),
        };
        let text = self.take(REMOVALS).await.unwrap_or_default();
        text.lines().filter_map(parse).collect()
    }

    /// Returns whether a refusal has been recorded since the last call.
    pub(crate) async fn take_refusal(&self) -> bool {
        self.take(REFUSED).await.is_ok()
    }

    async fn take(&self, name: &str) -> io::Result<String> {
        let path = self.0.join(name);
        // This is the usual case, for which the kernel needs no disk.
        if !path.exists() {
            return Err(io::ErrorKind::NotFound.into());
        }
        let read = move || {
            let file = std::fs::File::open(&path)?;
            std::fs::remove_file(&path)?;
            io::read_to_string(file)
        };
        tokio::task::spawn_blocking(read).await?
    }
}

/// Starts the containers with a restart policy that are down only because the daemon was unavailable. Docker tries
/// such a container once, at boot or after its crash, and then leaves it stopped.
///
/// # Errors
/// If the engine at `host` doesn't answer.
pub(crate) async fn start_refused_containers(host: &str) -> Result<(), DockerError> {
    for container in lookup::list_stopped(host).await? {
        let path = format!("/containers/{}", container.id);
        let details: Value = match client::get(host, &format!("{path}/json")).await {
            Err(DockerError::NotFound(_) | DockerError::Refused(_)) => continue,
            details => details?,
        };
        let field = |pointer| {
            details
                .pointer(pointer)
                .and_then(Value::as_str)
                .unwrap_or_default()
        };
        // Docker's calls don't name the container, and it keeps nothing of a refusal but the text.
        let was_refused = field("/State/Error").contains(UNAVAILABLE_ADVICE);
        let has_policy = !matches!(field("/HostConfig/RestartPolicy/Name"), "" | "no");
        if was_refused && has_policy && field("/State/Status") == "exited" {
            let name = &container.name;
            match client::send(host, Method::POST, &format!("{path}/start"), None).await {
                Ok(()) => {
                    tracing::info!("started container {name}, which Docker could not start without weave")
                }
                Err(error) => tracing::warn!("cannot start container {name}: {error}"),
            }
        }
    }
    Ok(())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn removals_are_taken_once_and_in_order() {
        let dir = tempfile::tempdir().unwrap();
        let backlog = Backlog::new(dir.path());
        let removals = || {
            [
                Removal::Endpoint("e1".to_owned()),
                Removal::Address([10, 32, 0, 1].into()),
            ]
        };
        for removal in removals() {
            backlog.add(removal).await;
        }
        assert_eq!(backlog.take_removals().await, removals());
        assert_eq!(backlog.take_removals().await, []);
    }
}
