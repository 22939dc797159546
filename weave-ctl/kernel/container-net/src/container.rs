//! Resolves a container argument such as `netns:NAME` or `pid:N` to a network namespace (cli.md
//! 4.8).

use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

use sha2::{Digest, Sha256};
use weave_host_net::bridge::HOST_END;
use weave_netlink::netns::{NAME_DIRS, NetnsId, path_of_pid};

use crate::ContainerError;
use weave_netlink::{NetError, Netns};
use weave_os::file::IfFound as _;

use crate::namespaces;

/// Container, or any other network namespace, that can be attached.
#[derive(Clone, Debug)]
pub struct Container {
    /// Identifier for IPAM and DNS: the full Docker ID, `netns:NAME`, `netns:/path`, or
    /// `netns-INODE` for a namespace without a name.
    pub id: String,
    /// Name in the output of `weave ps`: the given Docker name or ID, truncated to 12 characters;
    /// other forms as given.
    pub display: String,
    /// File that names the network namespace.
    pub path: String,
    /// Network namespace of the container.
    pub ns: Netns,
    /// Process ID of the main process, if known.
    pub pid: Option<u32>,
}

impl Container {
    /// Returns the content of a file in the container's `/etc`, or of the one that `ip netns exec`
    /// would mount there.
    ///
    /// # Errors
    /// If that is not a regular file.
    pub fn read_etc(&self, file: &str) -> std::io::Result<Vec<u8>> {
        use nix::fcntl::{OFlag, OpenHow, ResolveFlag, openat2};
        use std::fs::{File, read};
        use std::io::{ErrorKind, Read as _};
        use std::os::fd::AsRawFd as _;

        // Blocklists in /etc/hosts have a few megabytes.
        const MAX_BYTES: u64 = 4 << 20;

        let path = format!("/etc/{file}");
        if let Some(name) = namespaces::name_of(self.ns.id()).map_err(std::io::Error::other)?
            && let Some(text) = read(format!("/etc/netns/{name}/{file}")).if_found()?
        {
            return Ok(text);
        }
        let Some(pid) = self.pid else {
            return read(path);
        };

        // The container may have put a link to a file of the host there, or a device.
        let how = OpenHow::new()
            .flags(OFlag::O_PATH | OFlag::O_CLOEXEC)
            .resolve(ResolveFlag::RESOLVE_IN_ROOT | ResolveFlag::RESOLVE_NO_MAGICLINKS);
        let place = File::from(openat2(
            File::open(format!("/proc/{pid}/root"))?,
            path.as_str(),
            how,
        )?);
        if !place.metadata()?.is_file() {
            return Err(ErrorKind::InvalidInput.into());
        }

        // A lease of the container on the file would otherwise block this call.
        let mut options = File::options();
        options.read(true).custom_flags(libc::O_NONBLOCK);
        let file = options.open(format!("/proc/self/fd/{}", place.as_raw_fd()))?;
        let mut content = Vec::new();
        file.take(MAX_BYTES).read_to_end(&mut content)?;
        Ok(content)
    }

    /// Describes the container of a process, whose network namespace is `ns`.
    pub(super) fn of_process(pid: u32, id: String, ns: Netns) -> Self {
        Self {
            id,
            display: format!("pid:{pid}"),
            path: path_of_pid(pid),
            ns,
            pid: Some(pid),
        }
    }

    /// Describes a namespace by the name or path at which it was opened.
    pub(super) fn of_name(name: &str, ns: Netns) -> Self {
        Self {
            id: netns_id_text(name),
            display: format!("netns:{name}"),
            path: Path::new(NAME_DIRS[0]).join(name).display().to_string(),
            ns,
            pid: None,
        }
    }

    /// Returns the name for the host end of a new interface. It ends with the process ID, as in
    /// Weave Net, or with seven digits that are constant during the lifetime of the namespace.
    #[must_use]
    pub fn port(&self) -> String {
        let suffix = match self.pid {
            Some(pid) => pid.to_string(),
            None => {
                let digest = Sha256::digest(format!("{}:{}", self.ns.id().dev, self.ns.id().ino));
                digest
                    .iter()
                    .take(4)
                    .map(|byte| format!("{byte:02x}"))
                    .collect()
            }
        };

        format!("{HOST_END}{suffix:.7}")
    }
}

/// Resolves `netns:NAME`, `netns:/path` or `pid:N`. Returns `None` for any other text, which may be
/// a name known to a container engine.
///
/// # Errors
/// If the text has one of these prefixes, but names no accessible namespace or process.
pub fn resolve(text: &str) -> Option<Result<Container, ContainerError>> {
    if let Some(name) = text.strip_prefix("netns:") {
        let opened = open_netns(name).map_err(ContainerError::from);
        return Some(opened.map(|ns| Container::of_name(name, ns)));
    }
    text.strip_prefix("pid:").map(from_pid)
}

/// Resolves the container `id` of a container engine by the process ID of its main process.
///
/// # Errors
/// If the process has ended, or if that process ID belongs to another process on this host.
pub fn from_engine(display: &str, id: String, pid: u32) -> Result<Container, ContainerError> {
    let ns = namespaces::if_present(Netns::of_pid(pid))?;
    let ns = ns.ok_or_else(|| ContainerError::Died(display.to_owned()))?;
    let container = Container {
        display: display.chars().take(12).collect(),
        ..Container::of_process(pid, id, ns)
    };

    // Checked after the namespace was opened, so that a reused process ID is detected.
    if namespaces::belongs_to(pid, &container.id)? {
        return Ok(container);
    }
    Err(ContainerError::OtherHost {
        name: display.to_owned(),
        pid,
    })
}

/// Returns whether the namespace with the identifier `netns:NAME` is gone.
///
/// # Errors
/// If that cannot be told now.
pub fn is_gone(id: &str) -> Result<bool, NetError> {
    let name = id.strip_prefix("netns:").unwrap_or(id);
    Ok(namespaces::if_present(open_netns(name))?.is_none())
}

fn open_netns(name: &str) -> Result<Netns, NetError> {
    if name.starts_with('/') {
        Netns::open(Path::new(name))
    } else {
        Netns::named(name)
    }
}

/// Returns the identifier for a namespace name or path. The path of a named namespace gives the
/// same identifier as the name, so that both spellings have one owner in IPAM.
#[must_use]
pub fn netns_id_text(name: &str) -> String {
    let dir_and_name = Path::new(name).parent().zip(Path::new(name).file_name());
    let short = dir_and_name
        .filter(|(dir, _)| NAME_DIRS.iter().any(|n| Path::new(n) == *dir))
        .and_then(|(_, file)| file.to_str());
    format!("netns:{}", short.unwrap_or(name))
}

fn from_pid(pid: &str) -> Result<Container, ContainerError> {
    let missing = || ContainerError::NoProcess(pid.to_owned());
    let number: u32 = pid.parse().map_err(|_| missing())?;
    let ns = namespaces::if_present(Netns::of_pid(number))?.ok_or_else(missing)?;

    // A named namespace has one owner in IPAM, whether it is given with `pid:` or with `netns:`.
    let id = namespaces::name_of(ns.id())?
        .map_or_else(|| anonymous_id(ns.id()), |name| format!("netns:{name}"));
    Ok(Container::of_process(number, id, ns))
}

/// Returns the identifier in IPAM of a namespace without a container runtime and without a name.
#[must_use]
pub fn anonymous_id(id: NetnsId) -> String {
    format!("netns-{}", id.ino)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use weave_net_testkit::{Sleeper, new_netns};

    #[tokio::test]
    #[ignore = "needs root"]
    async fn resolves_process_ids_and_paths() {
        let ns = new_netns();
        let holder = Sleeper::in_ns(&ns).await;
        let pid = holder.pid();
        let by_pid = resolve(&format!("pid:{pid}")).unwrap().unwrap();
        assert_eq!(by_pid.ns.id(), ns.id());
        assert_eq!(by_pid.id, format!("netns-{}", ns.id().ino));
        assert_eq!(
            (by_pid.port(), by_pid.display),
            (format!("vethwepl{pid}"), format!("pid:{pid}"))
        );

        let text = format!("netns:/proc/{pid}/ns/net");
        let by_path = resolve(&text).unwrap().unwrap();
        assert_eq!(by_path.ns.id(), ns.id());
        assert_eq!((&by_path.id, &by_path.display), (&text, &text));
        assert_eq!(by_path.port().len(), 15);
        assert_eq!(by_path.port(), resolve(&text).unwrap().unwrap().port());
    }

    #[test]
    fn errors_name_the_missing_process_or_namespace() {
        for (text, error) in [
            ("pid:0x", "no process 0x: nothing to attach"),
            ("pid:4294967295", "no process 4294967295: nothing to attach"),
        ] {
            assert_eq!(resolve(text).unwrap().unwrap_err().to_string(), error);
        }
        let error = resolve("netns:no-such-one")
            .unwrap()
            .unwrap_err()
            .to_string();
        assert!(
            error.starts_with("no network namespace at /run/netns/no-such-one"),
            "{error}"
        );
    }
}
