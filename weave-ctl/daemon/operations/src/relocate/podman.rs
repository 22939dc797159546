//! Runs podman and CRIU, mainly for `weave move`.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use serde::Deserialize;
use serde::de::IgnoredAny;
use tokio::process::Command;

use crate::container::{self, Running};
use crate::{Env, Failure, Outcome};

/// Directory that exists once podman has run as root since the boot.
const RUN_DIR: &str = "/run/libpod";
/// Time limit of [`process_of`].
const TIME_LIMIT: Duration = Duration::from_secs(10);
/// Shortest beginning of an ID that counts. podman accepts any, so a name like `db` may match by chance.
const SHORT_ID: usize = 4;

/// Container as podman describes it.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct PodmanContainer {
    pub id: String,
    pub name: String,
    /// ID of the image.
    pub image: String,
    pub image_name: String,
    state: State,
    pub host_config: HostConfig,
    pub network_settings: NetworkSettings,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct State {
    pid: u32,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct HostConfig {
    pub auto_remove: bool,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct NetworkSettings {
    #[serde(default)]
    pub networks: BTreeMap<String, IgnoredAny>,
}

/// Returns a running container with its network namespace.
pub(super) async fn inspect(name: &str, env: &Env) -> Result<(PodmanContainer, Running), Failure> {
    let found = describe(name).await?;
    let resolved = container::find(&format!("pid:{}", found.state.pid), env).await??;
    Ok((found, resolved))
}

/// Returns the first process of the running container with this name or ID, if podman is in use and has one.
pub(crate) async fn process_of(name: &str) -> Option<u32> {
    if !Path::new(RUN_DIR).exists() {
        return None;
    }
    let described = tokio::time::timeout(TIME_LIMIT, describe(name)).await;
    let found = described.ok()?.ok()?;
    (found.name == name || name.len() >= SHORT_ID).then_some(found.state.pid)
}

async fn describe(name: &str) -> Result<PodmanContainer, Failure> {
    let text = podman(&["container", "inspect", "--", name]).await?;
    let [found]: [PodmanContainer; 1] = serde_json::from_str(&text)
        .map_err(|e| failure!("cannot read podman's description of {name}: {e}"))?;
    match found.state.pid {
        0 => Err(failure!("container {name} is not running")),
        _ => Ok(found),
    }
}

/// Runs podman and returns its output.
pub(super) async fn podman(args: &[&str]) -> Result<String, Failure> {
    run("podman", args).await
}

/// Fails unless CRIU works with this kernel.
pub(super) async fn check_criu() -> Outcome {
    let advice = |failure: Failure| {
        let why = failure.text.trim_end();
        failure!("{why}\nInstall a version of CRIU that supports this kernel.")
    };
    run("criu", &["check"]).await.map(drop).map_err(advice)
}

async fn run(program: &str, args: &[&str]) -> Result<String, Failure> {
    // The program gets its own process group, so that Ctrl-C does not interrupt it.
    let mut command = Command::new(program);
    command.args(args).stdin(Stdio::null()).process_group(0);
    let output = command.output().await;
    let output = output.map_err(|e| failure!("cannot run {program}: {e}"))?;
    if !output.status.success() {
        let why = String::from_utf8_lossy(&output.stderr);
        bail!("'{program} {}' failed: {}", args.join(" "), why.trim_end());
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}
