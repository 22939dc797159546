//! Gives a container its network policy while Docker waits for the answer to `Join`, and so before its first packet.
//!
//! The request names only the container's *sandbox*, and the API doesn't describe a container that is starting. But the
//! engine has by then saved whose sandbox that is. If anything is missing, the port stays closed until the watcher
//! describes the running container.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result};
use regex::bytes::Regex;
use serde::Deserialize;
use tokio::task::spawn_blocking;
use tokio::time::timeout;
use weave_endpoints::Endpoints;
use weave_linux::plugin_pair;

use crate::known::Known;
use crate::{DockerContainer, client, lookup};

/// Time for which Docker is kept waiting.
const LIMIT: Duration = Duration::from_secs(3);
/// Database of sandboxes, below the engine's data directory.
const DATABASE: &str = "network/files/local-kv.db";
/// Number of bytes of the database that are searched.
const MAX_DATABASE: u64 = 64 << 20;
/// Number of times that the database is read. A concurrent write can move an entry behind the reader.
const ATTEMPTS: usize = 3;

/// Relevant part of the response to `GET /info`.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Info {
    docker_root_dir: PathBuf,
}

/// Labels the port of an endpoint that joins a sandbox of the engine at `docker`, if a policy exists.
pub(super) async fn admit(endpoints: &Endpoints, docker: &str, endpoint: &str, sandbox: &str) {
    let enforced = endpoints.control().host.policy().enforced().borrow().clone();
    if docker.is_empty() || enforced.is_none_or(|world| world.policies().next().is_none()) {
        return;
    }
    let labelled = timeout(LIMIT, label(endpoints, docker, endpoint, sandbox)).await;
    if let Err(error) = labelled.unwrap_or_else(|elapsed| Err(elapsed.into())) {
        tracing::warn!(
            error = %format_args!("{error:#}"),
            endpoint,
            "network policy may drop the first packets of a container"
        );
    }
}

async fn label(endpoints: &Endpoints, docker: &str, endpoint: &str, sandbox: &str) -> Result<()> {
    let found = find(endpoints.clone(), docker, sandbox).await?;
    let mut container = weave_endpoints::Container {
        name: found.name.clone(),
        ..Default::default()
    };
    found.label(&mut container)?;
    let slot = endpoints.lock(&plugin_pair::port(endpoint)).await;
    Ok(slot.admit_as(container).await?)
}

/// Describes the container of a sandbox. The API is needed only for one that has never run.
async fn find(endpoints: Endpoints, docker: &str, sandbox: &str) -> Result<DockerContainer> {
    let known = spawn_blocking(move || Known::restore(endpoints)).await?;
    let mut directory = locate(known.data_roots().await, sandbox).await;
    if directory.is_none() {
        let info: Info = client::get(docker, "/info").await?;
        directory = locate(BTreeSet::from([info.docker_root_dir]), sandbox).await;
    }
    let directory = directory.context("Docker's data directory does not name the container")?;
    let found = known.read_starting(directory).await;
    let found = found.context("cannot read Docker's description of the container")?;
    if known.ids().await.contains(&found.id) {
        return Ok(found);
    }
    Ok(lookup::with_image(docker, found).await?)
}

/// Returns the directory of a sandbox's container below one of these data directories.
async fn locate(roots: BTreeSet<PathBuf>, sandbox: &str) -> Option<PathBuf> {
    let sandbox = sandbox.to_owned();
    let search = move || roots.iter().find_map(|root| directory_in(root, &sandbox));
    spawn_blocking(search).await.ok()?
}

fn directory_in(root: &Path, sandbox: &str) -> Option<PathBuf> {
    for _ in 0..ATTEMPTS {
        let mut database = Vec::new();
        let file = File::open(root.join(DATABASE)).ok()?;
        file.take(MAX_DATABASE).read_to_end(&mut database).ok()?;
        if let Some(id) = owner(&database, sandbox) {
            return Some(root.join("containers").join(id));
        }
    }
    None
}

/// Returns the ID of the container that has a sandbox, whose path ends in the first 12 digits of its random ID.
///
/// The engine locks the database, so its JSON values are searched as text. Outdated copies do no harm, as a sandbox never
/// changes its container. No name or label can pose as an entry, as its quotes would be escaped.
fn owner<'a>(database: &'a [u8], sandbox: &str) -> Option<&'a str> {
    let prefix = regex::escape(sandbox.rsplit('/').next()?);
    let pattern = format!(r#"\{{"ID":"{prefix}[0-9a-f]{{52}}","Cid":"([0-9a-f]{{64}})""#);
    let entry = Regex::new(&pattern).ok()?;
    let ids = entry.captures_iter(database).filter_map(|found| found.get(1));
    let mut ids = BTreeSet::from_iter(ids.map(|id| id.as_bytes()));
    if ids.len() > 1 {
        return None;
    }
    std::str::from_utf8(ids.pop_first()?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(sandbox: &str, container: &str) -> String {
        format!(
            r#"{{"ID":"{}","Cid":"{}","Eps":null}}"#,
            sandbox.repeat(64),
            container.repeat(64)
        )
    }

    #[test]
    fn only_an_unambiguous_entry_names_the_container_of_a_sandbox() {
        let forged = serde_json::json!({"alias": entry("3", "d")}).to_string();
        let database = [
            entry("1", "a"),
            entry("2", "b"),
            entry("1", "a"),
            entry("2", "c"),
            forged,
        ]
        .join("\0");
        let owner_of = |name: &str| owner(database.as_bytes(), &format!("/run/docker/netns/{name}"));
        assert_eq!(owner_of("111111111111"), Some("a".repeat(64).as_str()));
        for name in ["222222222222", "333333333333", "1", "1...........", "default", ""] {
            assert_eq!(owner_of(name), None, "{name}");
        }
    }
}
