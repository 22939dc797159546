//! Reads the Docker engine's network database, which describes a starting container before the API
//! does. The engine keeps the file locked, so it is searched as text for the JSON entries that map
//! endpoints to network namespaces, and namespaces to containers.
//!
//! Docker calls a network namespace a *sandbox*. In this file, that word has nothing to do with the
//! label `weave.egress`.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::Read as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use memchr::memmem;
use serde::Deserialize;
use tokio::task::spawn_blocking;
use weave_container_net::plugin_pair;
use weave_containers::ContainerId;
use weave_endpoints::PendingInterface;
use weave_host_net::identity::PortIdentity;
use weave_netlink::{Mac, parse_mac};
use weave_os::file::IfFound as _;
use weave_types::address::{Cidr, network};

use crate::{DockerContainer, EngineUrl};

/// Database of sandboxes, below the engine's data directory.
pub(super) const DATABASE: &str = "network/files/local-kv.db";
/// Number of bytes of the database that are searched.
const MAX_DATABASE: u64 = 64 << 20;
/// Number of times that the database is searched before giving up. One reading can miss an entry
/// that a concurrent write moves.
pub(super) const ATTEMPTS: usize = 3;

/// Interface of an endpoint in the engine's database.
#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct SavedInterface {
    src_name: String,
    mac: String,
    addr: String,
    addrv6: String,
}

/// Endpoint in the engine's database.
#[derive(Deserialize)]
struct SavedEndpoint {
    ep_iface: SavedInterface,
    /// Full ID of its sandbox.
    sandbox: String,
}

/// The container that owns a sandbox.
struct SandboxOwner {
    id: ContainerId,
    /// Path of the container's network namespace.
    netns_path: String,
}

/// Describes the container with this ID, whose namespace is at `netns_path`, without its image.
pub(crate) async fn container_in(
    root: PathBuf,
    id: ContainerId,
    netns_path: String,
) -> Result<DockerContainer> {
    let directory = root.join("containers").join(id.as_str());
    let container = spawn_blocking(move || super::description(&directory)).await??;
    let container = container.context("Docker has removed the container")?;

    Ok(DockerContainer {
        netns_path,
        ..container
    })
}

/// Describes the container whose endpoint has these addresses; `None` until the engine has saved
/// that endpoint with a sandbox.
pub(crate) async fn container_with(
    root: PathBuf,
    address: Cidr,
    mac: Mac,
) -> Result<Option<DockerContainer>> {
    let path = root.clone();
    let found = spawn_blocking(move || match database(&path)? {
        Some(database) => owner_of_endpoint(&database, address, mac),
        None => Ok(None),
    });

    match found.await?? {
        Some(SandboxOwner { id, netns_path }) => container_in(root, id, netns_path).await.map(Some),
        None => Ok(None),
    }
}

/// Returns the container whose endpoint has this IP address and MAC address.
fn owner_of_endpoint(database: &[u8], address: Cidr, mac: Mac) -> Result<Option<SandboxOwner>> {
    let mut matching = endpoints(database);
    matching.retain(|endpoint| {
        let saved = &endpoint.ep_iface;
        network(&saved.addr) == Some(address.into()) && parse_mac(&saved.mac) == Some(mac)
    });

    // If the user has fixed both addresses, stale entries from earlier runs can match too. So give
    // up unless exactly one sandbox matches.
    let sandboxes: BTreeSet<String> = matching
        .into_iter()
        .map(|endpoint| endpoint.sandbox)
        .collect();
    let Some(sandbox) = sandboxes.first().filter(|_| sandboxes.len() == 1) else {
        return Ok(None);
    };

    let netns_path = super::starting::namespace_path(sandbox)?;
    let id = owner(database, &netns_path).map(ContainerId::new);
    Ok(id.map(|id| SandboxOwner { id, netns_path }))
}

/// Returns the IDs of the containers in the database below `root`, by the file names of their
/// namespaces.
pub(super) fn sandbox_owners(root: &Path) -> Result<BTreeMap<String, String>> {
    const BEGINNING: &str = r#"{"ID":""#;

    let database = database(root)?.context("Docker's data directory has no database")?;
    let owners = memmem::find_iter(&database, BEGINNING)
        .filter_map(|start| parse_sandbox_entry(database.get(start + BEGINNING.len()..)?))
        .collect();

    Ok(owners)
}

/// Parses a sandbox's entry, starting at its ID. Returns the file name of the namespace and the ID
/// of the container.
fn parse_sandbox_entry(entry: &[u8]) -> Option<(String, String)> {
    let (key, rest) = split_digits(entry, 12)?;
    let (_, rest) = split_digits(rest, 52)?;
    let (id, _) = split_digits(rest.strip_prefix(br#"","Cid":""#)?, 64)?;

    Some((
        String::from_utf8_lossy(key).into_owned(),
        String::from_utf8_lossy(id).into_owned(),
    ))
}

/// Returns the interfaces that Docker has made for a starting container, besides the one behind
/// `port`.
pub(crate) async fn other_interfaces(
    container: &DockerContainer,
    port: &str,
) -> Result<Vec<PendingInterface>> {
    let directory = super::directory(container);
    let root = directory.as_deref().and_then(super::data_root);
    let root = root.context("Docker's data directory is unknown")?;

    let own = plugin_pair::guest_end(port);
    let found = search(root.to_owned(), move |database| {
        interfaces_beside(database, &own)
    })
    .await?;

    Ok(found.unwrap_or_default())
}

/// Describes the container of a sandbox, without its image.
///
/// The engine at `docker` is asked for its data directory only if none of `data_roots` has the
/// sandbox.
pub(crate) async fn container(
    data_roots: BTreeSet<PathBuf>,
    docker: Option<&EngineUrl>,
    sandbox: &str,
) -> Result<DockerContainer> {
    for root in data_roots {
        if let Some(container) = container_below(root, sandbox).await? {
            return Ok(container);
        }
    }

    let root = super::data_root::ask_engine(docker).await?;
    let container = container_below(root, sandbox).await?;

    container.context("Docker's data directory does not name the container")
}

/// Returns `None` if the database below `root` doesn't have the sandbox.
async fn container_below(root: PathBuf, sandbox: &str) -> Result<Option<DockerContainer>> {
    let sandbox = sandbox.to_owned();
    let found = search(root.clone(), move |database| {
        owner(database, &sandbox).map(str::to_owned)
    });
    let Some(id) = found.await? else {
        return Ok(None);
    };

    let directory = root.join("containers").join(id);
    let container = spawn_blocking(move || super::description(&directory)).await??;

    container
        .context("Docker has removed the container")
        .map(Some)
}

/// Returns what `read` finds in the database below the data directory `root`.
async fn search<T: Send + 'static>(
    root: PathBuf,
    read: impl Fn(&[u8]) -> Option<T> + Send + 'static,
) -> Result<Option<T>> {
    let searching = spawn_blocking(move || {
        for _ in 0..ATTEMPTS {
            if let Some(found) = database(&root)?.and_then(|database| read(&database)) {
                return Ok(Some(found));
            }
        }
        Ok(None)
    });

    searching.await?
}

/// Reads the database. Returns `None` if `root` has none, as after the data directory was moved.
fn database(root: &Path) -> Result<Option<Vec<u8>>> {
    let path = root.join(DATABASE);
    let mut database = Vec::new();
    let read =
        File::open(&path).and_then(|file| file.take(MAX_DATABASE).read_to_end(&mut database));
    let read = read
        .if_found()
        .with_context(|| format!("cannot read {}", path.display()))?;

    Ok(read.map(|_| database))
}

/// Returns the endpoints that have a sandbox, including outdated copies.
fn endpoints(database: &[u8]) -> Vec<SavedEndpoint> {
    let mut all = Vec::new();

    for start in memmem::find_iter(database, r#""ep_iface":{"#) {
        // An entry's keys are sorted, so `sandbox` comes after `ep_iface`. Adding an opening brace
        // turns the rest of the entry into a JSON object with both fields.
        let rest = b"{".chain(database.get(start..).unwrap_or_default());
        all.extend(SavedEndpoint::deserialize(
            &mut serde_json::Deserializer::from_reader(rest),
        ));
    }

    all.retain(|endpoint| !endpoint.sandbox.is_empty());
    all
}

/// Returns the other interfaces in the sandbox of the one with the name `own`.
fn interfaces_beside(database: &[u8], own: &str) -> Option<Vec<PendingInterface>> {
    let all = endpoints(database);
    let sandbox = all
        .iter()
        .find(|endpoint| endpoint.ep_iface.src_name == own)?
        .sandbox
        .clone();

    let pending = all
        .into_iter()
        .filter(|endpoint| endpoint.sandbox == sandbox && endpoint.ep_iface.src_name != own)
        .filter_map(|endpoint| pending_interface(endpoint.ep_iface))
        .collect();

    Some(pending)
}

fn pending_interface(saved: SavedInterface) -> Option<PendingInterface> {
    let addresses = [&saved.addr, &saved.addrv6]
        .into_iter()
        .filter_map(|text| Some(network(text)?.ip()));

    Some(PendingInterface {
        identity: PortIdentity::new(parse_mac(&saved.mac)?, addresses),
        name: saved.src_name,
    })
}

/// Splits this number of hexadecimal digits off a text.
fn split_digits(text: &[u8], count: usize) -> Option<(&[u8], &[u8])> {
    let (digits, rest) = text.split_at_checked(count)?;
    digits
        .iter()
        .all(u8::is_ascii_hexdigit)
        .then_some((digits, rest))
}

/// Returns the ID of the container that owns a sandbox. `sandbox` is the path of its namespace,
/// which ends in the first 12 digits of the sandbox's random ID.
///
/// The engine locks the database, so its JSON values are searched as text. Outdated copies do no
/// harm, because a sandbox never changes its container. A name or label can't be mistaken for an
/// entry, because its quotes would be escaped.
fn owner<'a>(database: &'a [u8], sandbox: &str) -> Option<&'a str> {
    let prefix = sandbox.rsplit('/').next()?;
    let beginning = format!(r#"{{"ID":"{prefix}"#);

    let mut ids: BTreeSet<_> = memmem::find_iter(database, &beginning)
        .filter_map(|start| {
            let (_, rest) = split_digits(database.get(start + beginning.len()..)?, 52)?;
            let (id, rest) = split_digits(rest.strip_prefix(br#"","Cid":""#)?, 64)?;
            rest.starts_with(b"\"").then_some(id)
        })
        .collect();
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

    #[tokio::test]
    async fn an_unreadable_database_is_not_an_empty_one() -> Result<()> {
        let root = tempfile::tempdir()?;
        let sandbox = "/run/docker/netns/111111111111";
        assert_eq!(
            container_below(root.path().to_owned(), sandbox).await?,
            None
        );

        std::fs::create_dir_all(root.path().join(DATABASE))?;
        assert!(
            container_below(root.path().to_owned(), sandbox)
                .await
                .is_err()
        );
        Ok(())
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

        let owner_of =
            |name: &str| owner(database.as_bytes(), &format!("/run/docker/netns/{name}"));
        assert_eq!(owner_of("111111111111"), Some("a".repeat(64).as_str()));

        for name in [
            "222222222222",
            "333333333333",
            "1",
            "1...........",
            "default",
            "",
        ] {
            assert_eq!(owner_of(name), None, "{name}");
        }
    }
}
