//! Saved reference to a network namespace.

use std::path::Path;

use serde::{Deserialize, Serialize};
use weave_container_net::namespaces;
use weave_container_net::namespaces::FoundNamespace;
use weave_netlink::netns::HOST_ROOT;
use weave_netlink::{NetError, Netns};

use crate::Error;

/// Network namespace of a container. The kernel reuses paths, process IDs and inode numbers, so the
/// namespace is identified by its inode number, cookie and boot ID together.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavedNamespace {
    /// File that names the namespace.
    pub path: String,
    /// Inode number of that file.
    pub inode: u64,
    cookie: u64,
    /// ID of the boot during which the namespace was made.
    boot: String,
    /// ID of the process that recorded the namespace. A command may see a `path` that the daemon
    /// does not, so the daemon also tries the path below that process's root.
    #[serde(default)]
    seen_by: u32,
}

impl SavedNamespace {
    /// Describes the namespace that was opened at `path`.
    ///
    /// # Errors
    /// If the namespace cannot be entered.
    pub async fn of(ns: &Netns, path: &str) -> Result<Self, NetError> {
        let boot = std::fs::read_to_string("/proc/sys/kernel/random/boot_id");

        Ok(Self {
            path: path.to_owned(),
            inode: ns.id().ino,
            cookie: ns.cookie().await?,
            boot: boot.map_err(|error| NetError::kernel("read the ID of this boot", error))?,
            seen_by: std::process::id(),
        })
    }

    /// Returns whether both are the same namespace, under whatever path.
    #[must_use]
    pub fn is(&self, other: &Self) -> bool {
        (self.inode, self.cookie, &self.boot) == (other.inode, other.cookie, &other.boot)
    }

    /// Opens the namespace; `None` if its path leads to another one, or to none.
    ///
    /// # Errors
    /// If that cannot be told now.
    pub async fn open(&self) -> Result<Option<Netns>, NetError> {
        let Some(ns) = self.at_path()? else {
            return Ok(None);
        };
        Ok(Self::of(&ns, &self.path).await?.is(self).then_some(ns))
    }

    /// Returns false only if the path is known not to lead to a namespace with the same inode
    /// number.
    pub(crate) fn may_exist(&self) -> bool {
        !matches!(self.at_path(), Ok(None))
    }

    /// Looks for this namespace in `all`, and adopts the path at which it was found. Returns
    /// whether it was found.
    pub(crate) fn find_among(&mut self, all: &[FoundNamespace]) -> Result<bool, NetError> {
        let found = all.iter().find(|found| found.id.ino == self.inode);
        let Some(found) = found.map_or(Ok(None), FoundNamespace::open)? else {
            return Ok(false);
        };

        self.path = found.path;
        Ok(true)
    }

    /// Opens the path as this process, the host or the process that has recorded it sees it, if it
    /// leads to a namespace with the same inode number.
    pub(crate) fn at_path(&self) -> Result<Option<Netns>, NetError> {
        for root in ["/", HOST_ROOT, &format!("/proc/{}/root", self.seen_by)] {
            let opened = namespaces::if_present(Netns::open_below(Path::new(root), &self.path))?;
            if let Some(ns) = opened.filter(|ns| ns.id().ino == self.inode) {
                return Ok(Some(ns));
            }
        }

        Ok(None)
    }

    /// Opens the namespace, and corrects a path that is valid only in the mount or PID namespace of
    /// a command.
    pub(crate) async fn locate(&mut self) -> Result<Netns, Error> {
        if !self.may_exist() {
            self.find_among(&namespaces::all().await?)?;
        }

        self.open()
            .await?
            .ok_or_else(|| Error::NoNamespace(self.path.clone()))
    }
}
