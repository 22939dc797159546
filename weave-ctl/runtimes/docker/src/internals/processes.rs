//! Finds the Docker engine among the host's processes, for when it must not be asked.

use std::io;
use std::path::Path;

use procfs::process::{Process, all_processes_with_root};
use procfs::{ProcError, ProcResult};
use weave_os::file::IfFound as _;

/// Returns the processes of the engine, in the file system at `root`.
pub(crate) fn engine_processes(root: &Path) -> ProcResult<Vec<Process>> {
    let mut found = Vec::new();

    for process in all_processes_with_root(root.join("proc"))? {
        match process.and_then(|process| Ok(is_engine(&process)?.then_some(process))) {
            Ok(engine) => found.extend(engine),
            // It has ended meanwhile.
            Err(ProcError::NotFound(_)) => {}
            Err(error) => return Err(error),
        }
    }

    Ok(found)
}

fn is_engine(process: &Process) -> ProcResult<bool> {
    // Any user can give a process this name, so check the owner too.
    if process.uid()? != nix::unistd::geteuid().as_raw() {
        return Ok(false);
    }

    let mut name = Vec::new();
    match io::Read::read_to_end(&mut process.open_relative("comm")?, &mut name) {
        Err(error) if error.raw_os_error() == Some(libc::ESRCH) => Ok(false),
        read => Ok(read.map(|_| name.starts_with(b"dockerd"))?),
    }
}

/// Returns whether the engine uses a cluster store, which is possible up to Docker 20.10.
pub(crate) fn has_cluster_store(root: &Path) -> anyhow::Result<bool> {
    const OPTION: &str = "cluster-store";

    let config = std::fs::read_to_string(root.join("etc/docker/daemon.json")).if_found()?;
    if config.is_some_and(|text| text.contains(OPTION)) {
        return Ok(true);
    }

    for process in engine_processes(root)? {
        if process.cmdline()?.iter().any(|word| word.contains(OPTION)) {
            return Ok(true);
        }
    }

    Ok(false)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::fs;

    use super::*;

    fn write_file(root: &Path, path: &str, text: &str) {
        let path = root.join(path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }

    #[test]
    fn cluster_store_is_found_in_configuration_and_arguments() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path();

        write_file(root, "proc/7/comm", "grep\n");
        write_file(root, "proc/7/cmdline", "grep\0--cluster-store\0");
        write_file(root, "proc/8/comm", "dockerd\n");
        write_file(root, "proc/8/cmdline", "dockerd\0--data-root\0/d\0");
        assert!(!has_cluster_store(root).unwrap());

        write_file(
            root,
            "proc/8/cmdline",
            "dockerd\0--cluster-store=etcd://e\0",
        );
        assert!(has_cluster_store(root).unwrap());

        write_file(root, "proc/8/cmdline", "dockerd\0");
        write_file(
            root,
            "etc/docker/daemon.json",
            "{\"cluster-store\": \"etcd://e\"}",
        );
        assert!(has_cluster_store(root).unwrap());
    }
}
