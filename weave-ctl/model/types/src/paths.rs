//! Directories in which the daemon keeps its files, and other paths of a host.

use std::path::{Path, PathBuf};

/// Directories of the daemon, as absolute paths.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Paths {
    /// Persistent data (`WEAVE_DATA_DIR`).
    pub data_dir: PathBuf,
    /// Lock, sockets and log (`WEAVE_RUN_DIR`).
    pub run_dir: PathBuf,
    /// Pinned BPF programs and maps (`WEAVE_BPF_DIR`).
    pub bpf_dir: PathBuf,
}

impl Paths {
    /// Returns the directory in which the CNI plugin saves requests while the daemon is not
    /// running.
    #[must_use]
    pub fn saved_requests(&self) -> PathBuf {
        self.data_dir.join("cni")
    }

    /// Returns the path of the daemon's log.
    #[must_use]
    pub fn log(&self) -> PathBuf {
        self.run_dir.join("weave.log")
    }
}

/// Makes a path absolute, because the daemon changes its working directory.
#[must_use]
pub fn absolute(path: &Path) -> PathBuf {
    std::path::absolute(path).unwrap_or_else(|_| path.to_owned())
}

/// Returns whether the source of a bind mount is something that every host has, and not an
/// application's data.
#[must_use]
pub fn is_part_of_host(source: &str) -> bool {
    let trees = [
        "/dev",
        "/proc",
        "/sys",
        "/lib/modules",
        "/etc/localtime",
        "/etc/timezone",
    ];

    let path = Path::new(source);
    source == "/"
        || path.ends_with("docker.sock")
        || trees.iter().any(|tree| path.starts_with(tree))
}
