//! The mounts that the Docker engine sees, which neither the daemon nor process 1 need share.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};

use weave_container_net::namespaces::if_present;
use weave_http::CallerProcess;
use weave_netlink::{NetError, Netns};

/// ID of the engine's process. The daemon follows only one engine. Process 1 stands in for one that is
/// outside the daemon's PID namespace.
static ENGINE: AtomicU32 = AtomicU32::new(1);

/// Notes the process that is connecting a container.
pub(crate) fn note_engine(CallerProcess(pid): CallerProcess) {
    ENGINE.store(pid, Ordering::Relaxed);
}

fn process_directory() -> PathBuf {
    Path::new("/proc").join(ENGINE.load(Ordering::Relaxed).to_string())
}

/// Returns the path of the engine's table of mounts.
pub(super) fn table() -> PathBuf {
    process_directory().join("mountinfo")
}

/// Opens the namespace that the engine has mounted at `path`; `None` if there is none.
pub(crate) fn namespace_at(path: &str) -> Result<Option<Netns>, NetError> {
    if_present(Netns::open_below(&process_directory().join("root"), path))
}
