//! Finds podman's containers by name.

use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use serde::Deserialize;
use tokio::process::Command;

/// Directory that exists once podman has run as root since the boot.
const RUN_DIR: &str = "/run/libpod";
/// Time limit of [`process_of`].
const TIME_LIMIT: Duration = Duration::from_secs(10);
/// Minimum length at which we accept an ID prefix. podman accepts any length, so a name like `db`
/// could match an unrelated container.
const SHORT_ID: usize = 4;

/// Container as podman describes it.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct PodmanContainer {
    name: String,
    state: PodmanState,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct PodmanState {
    /// 0 unless the container runs.
    pid: u32,
}

/// Returns the PID of the main process of the running podman container with this name or ID, if
/// there is one.
pub(crate) async fn process_of(name: &str) -> Option<u32> {
    if !Path::new(RUN_DIR).exists() {
        return None;
    }

    let mut command = Command::new("podman");
    command
        .args(["container", "inspect", "--", name])
        .stdin(Stdio::null())
        .kill_on_drop(true);
    let output = tokio::time::timeout(TIME_LIMIT, command.output())
        .await
        .ok()?
        .ok()?;

    let [found]: [PodmanContainer; 1] = serde_json::from_slice(&output.stdout).ok()?;
    let is_meant = found.name == name || name.len() >= SHORT_ID;
    (is_meant && found.state.pid != 0).then_some(found.state.pid)
}
