//! Resolves a container argument such as `netns:NAME` or `pid:N` to a network namespace (cli.md 4.8).

use std::collections::BTreeSet;
use std::path::Path;

use sha2::{Digest, Sha256};

use super::bridge::HOST_END;
use super::{NetError, Netns, namespaces, ps};

/// Container, or any other network namespace, that can be attached.
#[derive(Clone, Debug)]
pub struct Container {
    /// Identifier for IPAM and DNS: the full Docker ID, `netns:NAME`, `netns:/path`, or `netns-INODE` for a namespace
    /// without a name.
    pub id: String,
    /// Name in the output of `weave ps`: the given Docker name or ID, truncated to 12 characters; other forms as given.
    pub display: String,
    /// Identifier of at most seven characters for the interface names on the host.
    pub(crate) id7: String,
    /// Network namespace of the container.
    pub ns: Netns,
    /// Process ID of the main process, if known.
    pub pid: Option<u32>,
}

/// Resolves `netns:NAME`, `netns:/path` or `pid:N`. Returns `None` for any other text, which may be a name known to a
/// container engine.
pub fn resolve(text: &str) -> Option<Result<Container, NetError>> {
    if let Some(name) = text.strip_prefix("netns:") {
        return Some(from_netns(text, name));
    }
    text.strip_prefix("pid:").map(|pid| from_pid(text, pid))
}

/// Resolves the container `id` of a container engine by the process ID of its main process.
///
/// # Errors
/// If the process has ended, or if that process ID belongs to another process on this host.
pub fn from_engine(display: &str, id: String, pid: u32) -> Result<Container, NetError> {
    let is_exhausted = |code| matches!(code, Some(libc::EMFILE | libc::ENFILE | libc::ENOMEM));
    let ns = Netns::of_pid(pid).map_err(|error| match &error {
        NetError::NoNamespace { source, .. } if is_exhausted(source.raw_os_error()) => error,
        _ => NetError::Died(display.to_owned()),
    })?;
    let container = Container {
        display: display.chars().take(12).collect(),
        id7: id7_of_pid(pid),
        ns,
        pid: Some(pid),
        id,
    };
    // Checked after the namespace was opened, so that a reused process ID is detected.
    if namespaces::belongs_to(pid, &container.id) {
        return Ok(container);
    }
    Err(NetError::OtherHost {
        name: display.to_owned(),
        pid,
    })
}

fn from_netns(text: &str, name: &str) -> Result<Container, NetError> {
    let ns = if name.starts_with('/') {
        Netns::open(Path::new(name))?
    } else {
        Netns::named(name)?
    };
    Ok(Container {
        id: netns_id_text(name),
        display: text.to_owned(),
        id7: id7_of_netns(&ns),
        ns,
        pid: None,
    })
}

/// Returns the identifier for a namespace name or path. The path of a named namespace gives the same identifier as the
/// name, so that both spellings have one owner in IPAM.
#[must_use]
pub fn netns_id_text(name: &str) -> String {
    let dir_and_name = Path::new(name).parent().zip(Path::new(name).file_name());
    let short = dir_and_name
        .filter(|(dir, _)| super::netns::NAME_DIRS.iter().any(|n| Path::new(n) == *dir))
        .and_then(|(_, file)| file.to_str());
    format!("netns:{}", short.unwrap_or(name))
}

fn from_pid(text: &str, pid: &str) -> Result<Container, NetError> {
    let missing = || NetError::NoProcess(pid.to_owned());
    let number: u32 = pid.parse().map_err(|_| missing())?;
    let ns = Netns::of_pid(number).map_err(|_| missing())?;
    let id = name_of(&ns).unwrap_or_else(|| ps::anonymous_id(ns.id()));
    Ok(Container {
        id,
        display: text.to_owned(),
        id7: id7_of_pid(number),
        ns,
        pid: Some(number),
    })
}

/// Finds the running container whose interface has the given host end. Reads all of `/proc`, so the call may block.
#[must_use]
pub fn from_host_end(name: &str) -> Option<Container> {
    let id7 = name.strip_prefix(HOST_END)?;
    let named = namespaces::names().filter_map(|name| from_netns(&format!("netns:{name}"), &name).ok());
    if let Some(found) = named.into_iter().find(|container| container.id7 == id7) {
        return Some(found);
    }
    let pid: u32 = id7.parse().ok()?;
    let found = from_pid(&format!("pid:{pid}"), &pid.to_string()).ok()?;
    Some(match namespaces::runtime_id(&pid.to_string()) {
        Some(id) => Container {
            display: id.chars().take(12).collect(),
            id,
            ..found
        },
        None => found,
    })
}

/// Returns those of the given IDs that are namespaces without a name (`netns-INODE`) and contain a process.
pub async fn with_processes(ids: &BTreeSet<String>) -> BTreeSet<String> {
    let nameless = ids.iter().filter(|id| id.starts_with("netns-"));
    let wanted: BTreeSet<String> = nameless.cloned().collect();
    if wanted.is_empty() {
        return wanted;
    }
    let all = tokio::task::spawn_blocking(namespaces::with_processes)
        .await
        .unwrap_or_default();
    let ids: BTreeSet<String> = all.into_iter().map(ps::anonymous_id).collect();
    wanted.intersection(&ids).cloned().collect()
}

/// Returns the identifier of a named namespace, so that `pid:` and `netns:` give the same owner in IPAM.
fn name_of(ns: &Netns) -> Option<String> {
    namespaces::name_of(ns.id()).map(|name| format!("netns:{name}"))
}

fn id7_of_pid(pid: u32) -> String {
    pid.to_string().chars().take(7).collect()
}

/// Returns seven hex digits that are constant during the lifetime of the namespace.
fn id7_of_netns(ns: &Netns) -> String {
    let id = ns.id();
    let digest = Sha256::digest(format!("{}:{}", id.dev, id.ino));
    let hex: String = digest.iter().take(4).map(|b| format!("{b:02x}")).collect();
    hex.chars().take(7).collect()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::testing::{Sleeper, new_netns};

    #[tokio::test]
    async fn resolves_process_ids_and_paths() {
        let Some(ns) = new_netns() else { return };
        let holder = Sleeper::in_ns(&ns).await;
        let pid = holder.pid();
        let by_pid = resolve(&format!("pid:{pid}")).unwrap().unwrap();
        assert_eq!(by_pid.ns.id(), ns.id());
        assert_eq!(by_pid.id, format!("netns-{}", ns.id().ino));
        assert_eq!(
            (by_pid.display, by_pid.id7),
            (format!("pid:{pid}"), pid.to_string())
        );

        let text = format!("netns:/proc/{pid}/ns/net");
        let by_path = resolve(&text).unwrap().unwrap();
        assert_eq!(by_path.ns.id(), ns.id());
        assert_eq!((by_path.id, by_path.display), (text.clone(), text.clone()));
        assert_eq!(by_path.id7.len(), 7);
        assert_eq!(by_path.id7, resolve(&text).unwrap().unwrap().id7);
    }

    #[test]
    fn errors_name_the_missing_process_or_namespace() {
        for (text, error) in [
            ("pid:0x", "no process 0x: nothing to attach"),
            ("pid:4294967295", "no process 4294967295: nothing to attach"),
        ] {
            assert_eq!(resolve(text).unwrap().unwrap_err().to_string(), error);
        }
        let error = resolve("netns:no-such-one").unwrap().unwrap_err().to_string();
        assert!(
            error.starts_with("no network namespace at /run/netns/no-such-one"),
            "{error}"
        );
    }
}
