//! Containers.
//!
//! An untrusted image chooses its containers' labels. So the replies take the type `L` of the
//! labels from the caller, which may read them with limits, or skip them with `IgnoredAny`.

mod details;
mod summary;

use hyper::Method;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::json;
use weave_containers::ContainerId;
use weave_http::client::TransportError;

pub use self::details::{
    ContainerConfig, ContainerDetails, ContainerPrivileges, ContainerState, ContainerStatus,
    GivenAddresses, Health, HealthCheck, HealthProbe, HealthStatus, HostConfig, Mount, MountKind,
    NetworkEndpoint, NetworkSettings, PortBinding, PortMap, RestartMode, RestartPolicy, StopSignal,
    StringOrList,
};
pub use self::summary::{ContainerSummary, ListedEndpoint};
use crate::request::{self, Body, segment};
use crate::{DockerError, EngineUrl, Filter};

/// Containers to list.
#[derive(Clone, Copy, Debug)]
pub enum Selection<'a> {
    Running,
    All,
    /// All that match the filter, running or not.
    Matching(Filter<'a>),
}

/// Change of a container's state.
#[derive(Clone, Copy, Debug)]
pub enum ContainerAction {
    Start,
    Stop,
    /// Kills the container, after which its restart policy does not start it again.
    Kill,
    /// Removes a stopped container, but not its volumes.
    Remove,
}

/// Lists containers. Unlike an inspection, this doesn't wait for one that the engine is starting.
///
/// # Errors
/// If the engine could not tell.
pub async fn list<L: DeserializeOwned + Default>(
    engine: &EngineUrl,
    selection: Selection<'_>,
) -> Result<Vec<ContainerSummary<L>>, DockerError> {
    let query = match selection {
        Selection::Running => "all=false".to_owned(),
        Selection::All => "all=true".to_owned(),
        Selection::Matching(filter) => format!("all=true&{}", filter.query()),
    };

    request::get(engine, &format!("/containers/json?{query}")).await
}

/// Like [`list`], but returns only the full IDs.
///
/// # Errors
/// If the engine could not tell.
pub async fn ids(
    engine: &EngineUrl,
    selection: Selection<'_>,
) -> Result<Vec<ContainerId>, DockerError> {
    let listed = list::<IgnoredAny>(engine, selection).await?;

    Ok(listed.into_iter().map(|container| container.id).collect())
}

/// Inspects a container, given its name, its ID or the beginning of that. `T` is a
/// [`ContainerDetails`], or another view of the same reply.
///
/// # Errors
/// If the engine could not tell.
pub async fn find<T: DeserializeOwned>(
    engine: &EngineUrl,
    name_or_id: &str,
) -> Result<Option<T>, DockerError> {
    // Docker allows no other characters in a name, and would resolve `a/../b` even if it is escaped.
    let is_plain = name_or_id
        .bytes()
        .all(|b| b.is_ascii_alphanumeric() || b"-_.".contains(&b));
    if name_or_id.bytes().all(|b| b == b'.') || !is_plain {
        return Ok(None);
    }

    request::find(engine, &format!("/containers/{name_or_id}/json")).await
}

/// Returns whether a container exists, running or not.
///
/// # Errors
/// If the engine could not tell.
pub async fn exists(engine: &EngineUrl, name_or_id: &str) -> Result<bool, DockerError> {
    Ok(find::<IgnoredAny>(engine, name_or_id).await?.is_some())
}

/// Changes the state of a container, and waits for the result.
///
/// # Errors
/// If it does not exist or already has that state, or the engine refuses or is unreachable.
pub async fn act(
    engine: &EngineUrl,
    name_or_id: &str,
    action: ContainerAction,
) -> Result<(), DockerError> {
    let (method, suffix) = match action {
        ContainerAction::Start => (Method::POST, "/start"),
        ContainerAction::Stop => (Method::POST, "/stop"),
        ContainerAction::Kill => (Method::POST, "/kill"),
        ContainerAction::Remove => (Method::DELETE, ""),
    };

    let path = format!("/containers/{}{suffix}", segment(name_or_id));
    request::send(engine, method, &path, Body::EMPTY).await
}

/// Sets the restart policy of a container to `no`.
///
/// # Errors
/// If it does not exist, or the engine refuses or is unreachable.
pub async fn disable_restarts(engine: &EngineUrl, id: &ContainerId) -> Result<(), DockerError> {
    let update = Body::json(&json!({"RestartPolicy": {"Name": "no"}}))?;

    request::send(
        engine,
        Method::POST,
        &format!("/containers/{id}/update"),
        update,
    )
    .await
}

/// Writes a file of root with mode 0600 into a directory of a container, like `docker cp`.
///
/// # Errors
/// If the container or the directory does not exist, or the engine refuses or is unreachable.
pub async fn copy_into(
    engine: &EngineUrl,
    container: &str,
    directory: &str,
    name: &str,
    content: &[u8],
) -> Result<(), DockerError> {
    let body = Body {
        content_type: "application/x-tar",
        bytes: archive(name, content).map_err(|e| TransportError::Request(e.to_string()))?,
    };

    let path = format!(
        "/containers/{}/archive?path={}",
        segment(container),
        segment(directory)
    );
    request::send(engine, Method::PUT, &path, body).await
}

fn archive(name: &str, content: &[u8]) -> std::io::Result<Vec<u8>> {
    let mut header = tar::Header::new_gnu();
    header.set_entry_type(tar::EntryType::Regular);
    header.set_mode(0o600);
    header.set_uid(0);
    header.set_gid(0);
    header.set_size(content.len() as u64);

    let mut archive = tar::Builder::new(Vec::new());
    archive.append_data(&mut header, name, content)?;
    archive.into_inner()
}
