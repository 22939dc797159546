//! Hands the DNS server at the host's addresses over to the standby process. That server is used by
//! containers started through the proxy or with `weave dns-args`.
//!
//! The daemon writes a `DnsHandover` record. As long as the record exists, the standby process
//! keeps the server's sockets and answers on them in the daemon's place. The record is removed once
//! the daemon is stopped and no running container uses that nameserver.

use std::path::Path;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::runtime::Handle;
use weave_dns_server::fallback::host::HostFallbackSettings;
use weave_docker::EngineUrl;
use weave_docker::service::standby as docker;
use weave_os::file;

/// File name in the run directory.
const FILE_NAME: &str = "weave-dns.json";
/// Timeout for Docker's answers. It is short, because a stopping daemon waits for them.
const DOCKER_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout for inspecting all containers. It can be longer, because only a command waits for it.
const LISTING_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Serialize, Deserialize)]
pub(crate) struct DnsHandover {
    /// Address of the Docker engine.
    pub(crate) docker: EngineUrl,
    pub(crate) settings: HostFallbackSettings,
}

impl DnsHandover {
    pub(super) fn read(run_dir: &Path) -> std::io::Result<Option<Self>> {
        file::read_json_if_present(&run_dir.join(FILE_NAME))
    }

    pub(crate) fn write(&self, run_dir: &Path) {
        let text = serde_json::to_vec(self).map_err(std::io::Error::from);
        if let Err(error) = text.and_then(|text| file::replace(&run_dir.join(FILE_NAME), text)) {
            tracing::warn!(%error, "cannot save the DNS settings for the standby process");
        }
    }
}

/// Returns whether the standby process keeps the host's DNS port for containers.
#[must_use]
pub fn keeps_dns_port(run_dir: &Path) -> bool {
    !matches!(DnsHandover::read(run_dir), Ok(None))
}

/// Lets the standby process close the host's DNS port like the other ports, even if containers use
/// it.
pub fn release_dns_port(run_dir: &Path) {
    if let Err(error) = file::remove(&run_dir.join(FILE_NAME)) {
        tracing::warn!(%error, "cannot release the DNS port");
    }
}

/// Describes what Docker's containers lose without weave. Without a record, the engine is
/// `default_engine`, and the containers of `weave dns-args` aren't found.
pub async fn container_losses(run_dir: &Path, default_engine: Option<&EngineUrl>) -> Vec<String> {
    let record = match DnsHandover::read(run_dir) {
        Ok(record) => record,
        Err(error) => {
            return vec![format!(
                "DNS in any containers that use weave's (cannot read {FILE_NAME}: {error})"
            )];
        }
    };
    let record = record.as_ref();
    let Some(engine) = record.map(|record| &record.docker).or(default_engine) else {
        return Vec::new();
    };

    let search = docker::container_losses(engine, |ip| {
        record.is_some_and(|record| record.settings.is_reached_at(ip))
    });
    let found = tokio::time::timeout(LISTING_TIMEOUT, search).await;
    let unknown = "the limits of any sandboxes, the networks of any Compose projects, and DNS in any containers of the proxy \
        or of 'weave dns-args'";
    match found {
        Ok(Ok(losses)) => losses,
        Ok(Err(error)) => vec![format!("{unknown} (Docker cannot list them: {error})")],
        Err(_) => vec![format!("{unknown} (Docker is too slow to list them)")],
    }
}

/// Returns whether a running container uses the recorded nameserver, assuming that one does if
/// the record is unreadable or Docker does not tell in time. This blocks, so another thread must
/// drive the runtime.
pub(super) fn has_clients(run_dir: &Path, runtime: &Handle) -> bool {
    let record = match DnsHandover::read(run_dir) {
        Ok(Some(record)) => record,
        Ok(None) => return false,
        Err(_) => return true,
    };

    let search = docker::uses_nameserver(&record.docker, |ip| record.settings.is_reached_at(ip));
    let found = runtime.block_on(async { tokio::time::timeout(DOCKER_TIMEOUT, search).await });
    !matches!(found, Ok(Ok(false)))
}
