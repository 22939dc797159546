//! Finds the container that a user names on the command line (cli.md 4.8).

use std::ops::Deref;

use weave_net::NetError;
use weave_net::bandwidth::Limits;
use weave_net::container::{self, Container};

use crate::{DockerContainer, lookup};

/// Running container that can be attached.
#[derive(Clone, Debug)]
pub struct Resolved {
    /// Names and network namespace.
    pub container: Container,
    /// Description by Docker, if Docker runs the container.
    pub docker: Option<DockerContainer>,
}

impl Resolved {
    /// Returns the bandwidth limits that the user has `chosen`, or else those of the container's labels.
    ///
    /// # Errors
    /// A message for the user if a label is invalid.
    pub fn bandwidth(&self, chosen: Option<Limits>) -> Result<Option<Limits>, String> {
        match (chosen, &self.docker) {
            (None, Some(docker)) => docker.bandwidth(),
            _ => Ok(chosen),
        }
    }
}

impl Deref for Resolved {
    type Target = Container;

    fn deref(&self) -> &Container {
        &self.container
    }
}

/// Finds a running container by its Docker name or ID, or by `netns:NAME`, `netns:/path` or `pid:N`.
///
/// # Errors
/// Fails if there is no such container, the container does not run, or Docker does not answer.
pub async fn resolve(text: &str) -> Result<Resolved, NetError> {
    match container::resolve(text) {
        Some(found) => Ok(Resolved {
            container: found?,
            docker: None,
        }),
        None => from_docker(text, lookup::resolve(text).await?),
    }
}

/// Adds the network namespace to a container that Docker has described. `text` is the user's name for the container.
///
/// # Errors
/// Fails if the container does not run, or runs on another host.
pub fn from_docker(text: &str, found: DockerContainer) -> Result<Resolved, NetError> {
    let pid = match found.pid {
        Some(pid) if found.running => pid,
        _ => return Err(NetError::NotRunning(text.to_owned())),
    };
    Ok(Resolved {
        container: container::from_engine(text, found.id.clone(), pid)?,
        docker: Some(found),
    })
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn stopped_dead_and_remote_containers_are_refused() {
        let found = DockerContainer {
            id: "0123456789abcdef".repeat(4),
            running: true,
            pid: Some(std::process::id()),
            ..DockerContainer::default()
        };
        let text = |found| from_docker("web", found).unwrap_err().to_string();
        let elsewhere = text(found.clone());
        assert!(
            elsewhere.starts_with("container web is not on this host"),
            "{elsewhere}"
        );
        let ended = DockerContainer {
            running: false,
            pid: None,
            ..found.clone()
        };
        assert_eq!(text(ended), "container web not running");
        let died = DockerContainer {
            pid: Some(u32::MAX),
            ..found
        };
        assert_eq!(text(died), "Container web died");
    }
}
