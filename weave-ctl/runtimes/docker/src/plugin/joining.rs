//! Gives a container its network policy while Docker waits for the answer to `Join`, and so before its first packet.
//!
//! The request names only the container's *sandbox*, and the API doesn't describe a container that is starting. But the
//! engine has by then saved whose sandbox that is. If anything is missing, the port stays closed until the watcher
//! describes the running container. One with the label `weave.egress` does not start then.
//!
//! Docker makes `eth0` after `Join`. Before Docker 28, that interface stays on the host for a while, and only the engine's database
//! tells whose it is. It is looked for from `Join` on, and at each `EndpointOperInfo`.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use std::time::Duration;

use anyhow::{Context as _, Result};
use regex::bytes::Regex;
use serde::Deserialize;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, timeout, timeout_at};
use weave_endpoints::{Endpoints, PendingInterface};
use weave_linux::container_guard::Guard;
use weave_linux::identity::Identity;
use weave_linux::netns::HOST_ROOT;
use weave_linux::{Netns, parse_mac, plugin_pair};
use weave_policy::sandbox::LABEL;
use weave_types::address::network;

use super::Refusal;
use super::container_dns::{MAX_POLLS, POLL_INTERVAL};
use crate::known::Known;
use crate::{DockerContainer, client, lookup};

/// Time for which Docker is kept waiting.
const LIMIT: Duration = Duration::from_secs(3);
/// Further time for the list of containers, after a failure.
const LIST_LIMIT: Duration = Duration::from_millis(700);
/// Time for which Docker's `eth0` is looked for.
const GATEWAY_LIMIT: Duration = Duration::from_secs(30);
/// Pause between these searches.
const GATEWAY_INTERVAL: Duration = Duration::from_millis(20);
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

/// Interface of an endpoint in the engine's database.
#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct SavedInterface {
    src_name: String,
    mac: String,
    addr: String,
    addrv6: String,
}

/// Labels the port of an endpoint that joins a sandbox of the engine at `docker`, if any rule may apply to it.
///
/// # Errors
/// If that fails, and the container has or may have the label `weave.egress`.
pub(super) async fn admit(
    endpoints: &Endpoints,
    docker: &str,
    endpoint: &str,
    sandbox: &str,
) -> Result<(), Refusal> {
    if docker.is_empty() {
        return Ok(());
    }
    let deadline = Instant::now() + LIMIT;
    let unconfined = |error: anyhow::Error| Refusal::Unconfined(format!("{error:#}"));
    let has_rules = endpoints.control().host.policy().may_have_rules();
    let labelled = match until(deadline, find(endpoints, docker, sandbox)).await {
        Ok(found) if found.labels.contains_key(LABEL) => {
            label(endpoints, docker, endpoint, found)
                .await
                .map_err(unconfined)?;
            return guard(sandbox).await.map_err(unconfined);
        }
        Err(error) if may_have_label(docker).await => return Err(unconfined(error)),
        _ if !has_rules => Ok(()),
        Ok(found) => until(deadline, label(endpoints, docker, endpoint, found)).await,
        Err(error) => Err(error),
    };
    if let Err(error) = labelled {
        tracing::warn!(
            error = %format_args!("{error:#}"),
            endpoint,
            "network policy may miss or drop the first packets of a container"
        );
    }
    Ok(())
}

/// Applies the rules of an endpoint's container to its other interfaces. Docker would ignore an error.
pub(super) async fn admit_others(endpoints: &Endpoints, docker: &str, endpoint: &str) {
    let port = plugin_pair::port(endpoint);
    let admitted = async {
        let mut pending = None;
        if !docker.is_empty() && endpoints.netlink().link(&port).await?.peer_nsid.is_none() {
            let own = plugin_pair::guest_end(&port);
            let known = known(endpoints).await?;
            pending = search(&known, docker, move |_, database| {
                interfaces_beside(database, &own)
            })
            .await?;
        }
        Ok(endpoints
            .admit_secondary_ports(&port, pending.unwrap_or_default())
            .await?)
    };
    if let Err(error) = until(Instant::now() + LIMIT + LIST_LIMIT, admitted).await
        && endpoints.control().host.policy().may_have_rules()
    {
        tracing::warn!(
            error = %format_args!("{error:#}"),
            endpoint,
            "network policy may miss the first packets on Docker's own interfaces of a container"
        );
    }
}

async fn until<T>(deadline: Instant, work: impl Future<Output = Result<T>>) -> Result<T> {
    timeout_at(deadline, work).await?
}

/// Returns whether any container that Docker may be starting has the label `weave.egress`.
async fn may_have_label(docker: &str) -> bool {
    let listed = timeout(LIST_LIMIT, lookup::list_stopped(docker)).await;
    listed
        .into_iter()
        .flatten()
        .flatten()
        .any(|container| container.labels.contains_key(LABEL))
}

async fn label(
    endpoints: &Endpoints,
    docker: &str,
    endpoint: &str,
    mut found: DockerContainer,
) -> Result<()> {
    // The API is needed only for a container that has never run.
    if !known(endpoints).await?.ids().await.contains(&found.id) {
        found = lookup::with_image(docker, found).await?;
    }
    let mut container = weave_endpoints::Container {
        name: found.name.clone(),
        ..Default::default()
    };
    found.label(&mut container)?;
    let slot = endpoints.lock(&plugin_pair::port(endpoint)).await;
    slot.admit_as(container).await?;
    let adoption = adopt_gateway_port(endpoints.clone(), docker.to_owned(), plugin_pair::port(endpoint));
    // After a failure, the port is adopted when its interface arrives in the container.
    tokio::spawn(timeout(GATEWAY_LIMIT, adoption));
    Ok(())
}

/// Adopts the port of the `eth0` that Docker makes after `Join`, before it moves into the container. Docker does not wait for this.
async fn adopt_gateway_port(endpoints: Endpoints, docker: String, port: String) -> Result<()> {
    let known = known(&endpoints).await?;
    let own = plugin_pair::guest_end(&port);
    let mut adopted = 0;
    while endpoints.netlink().link(&port).await?.peer_nsid.is_none() {
        let own = own.clone();
        let read =
            move |_: &Path, database: &[u8]| Some(interfaces_beside(database, &own).unwrap_or_default());
        let pending = search(&known, &docker, read).await?.unwrap_or_default();
        if pending.len() > adopted {
            adopted = pending.len();
            endpoints.admit_secondary_ports(&port, pending).await?;
        }
        tokio::time::sleep(GATEWAY_INTERVAL).await;
    }
    Ok(())
}

/// Gives a container with the label its first guard, because network policy finds the namespace only once the port leads there.
async fn guard(sandbox: &str) -> Result<()> {
    let sandbox = sandbox.to_owned();
    let open = move || Netns::open_below(Path::new(HOST_ROOT), &sandbox);
    let guard = |interfaces| Guard {
        interfaces,
        is_sandbox: true,
    };
    if let Ok(ns) = open() {
        return Ok(guard(Some(BTreeSet::new())).create(&ns).await?);
    }
    // Older engines create the namespace later, normally after its interfaces have got their filters.
    tokio::spawn(async move {
        for _ in 0..MAX_POLLS {
            tokio::time::sleep(POLL_INTERVAL).await;
            if let Ok(ns) = open() {
                // Network policy tries again, and reports a failure.
                let _ = guard(None).create(&ns).await;
                break;
            }
        }
    });
    Ok(())
}

async fn known(endpoints: &Endpoints) -> Result<Known> {
    let endpoints = endpoints.clone();
    Ok(spawn_blocking(move || Known::restore(endpoints)).await?)
}

/// Describes the container of a sandbox.
async fn find(endpoints: &Endpoints, docker: &str, sandbox: &str) -> Result<DockerContainer> {
    let known = known(endpoints).await?;
    let sandbox = sandbox.to_owned();
    let directory =
        move |root: &Path, database: &[u8]| Some(root.join("containers").join(owner(database, &sandbox)?));
    let directory = search(&known, docker, directory).await?;
    let directory =
        directory.context("Docker's data directory is unreadable, or does not name the container")?;
    let found = known.read_starting(directory).await;
    found.context("cannot read Docker's description of the container")
}

/// Returns what `read` finds in the engine's database. It also gets the data directory, for which the API is the last resort.
async fn search<T: Send + 'static>(
    known: &Known,
    docker: &str,
    read: impl Fn(&Path, &[u8]) -> Option<T> + Clone + Send + 'static,
) -> Result<Option<T>> {
    let search_in = move |root: PathBuf| {
        let read = read.clone();
        spawn_blocking(move || (0..ATTEMPTS).find_map(|_| read(&root, &database(&root)?)))
    };
    for root in known.data_roots().await {
        if let Some(found) = search_in(root).await? {
            return Ok(Some(found));
        }
    }
    let info: Info = client::get(docker, "/info").await?;
    Ok(search_in(info.docker_root_dir).await?)
}

fn database(root: &Path) -> Option<Vec<u8>> {
    let mut database = Vec::new();
    let file = File::open(root.join(DATABASE)).ok()?;
    file.take(MAX_DATABASE).read_to_end(&mut database).ok()?;
    Some(database)
}

/// Returns the other interfaces in the sandbox of the one with the name `own`.
fn interfaces_beside(database: &[u8], own: &str) -> Option<Vec<PendingInterface>> {
    static BEGINNING: LazyLock<Option<Regex>> = LazyLock::new(|| Regex::new(r#""ep_iface":\{"#).ok());
    #[derive(Deserialize)]
    struct Endpoint {
        ep_iface: SavedInterface,
        sandbox: String,
    }
    let mut all = Vec::new();
    for found in BEGINNING.as_ref()?.find_iter(database) {
        // The keys of an entry are sorted, so the rest of it is an object with both fields.
        let rest = b"{".chain(database.get(found.start()..)?);
        all.extend(Endpoint::deserialize(&mut serde_json::Deserializer::from_reader(
            rest,
        )));
    }
    all.retain(|endpoint| !endpoint.sandbox.is_empty());
    let sandbox = all
        .iter()
        .find(|endpoint| endpoint.ep_iface.src_name == own)?
        .sandbox
        .clone();
    let others = all
        .into_iter()
        .filter(|endpoint| endpoint.sandbox == sandbox && endpoint.ep_iface.src_name != own);
    let pending = others.filter_map(|Endpoint { ep_iface: saved, .. }| {
        let addresses = [&saved.addr, &saved.addrv6]
            .into_iter()
            .filter_map(|text| Some(network(text)?.ip()));
        Some(PendingInterface {
            identity: Identity::new(parse_mac(&saved.mac)?, addresses),
            name: saved.src_name,
        })
    });
    Some(pending.collect())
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
