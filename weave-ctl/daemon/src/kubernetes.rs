//! Tasks of the daemon on a Kubernetes node: sets up the bridge, and watches nodes and network policies
//! (control.md 5.6).

use std::time::Duration;

use anyhow::{Result, ensure};
use futures_util::StreamExt as _;
use nix::sys::signal::{Signal, raise};
use tokio::sync::oneshot;
use weave_api::http::addresses::AddressCalls as _;
use weave_kube::agent::{self, RingIsLost};
use weave_kube::api::Api;
use weave_kube::settings::Settings;
use weave_net::Netlink;
use weave_net::firewall::weave_net_rules;

use super::handle::Handle;

/// Delay before a failed step is repeated.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// Runs until the daemon stops.
pub(super) async fn run(settings: Settings, handle: Handle, nl: Netlink) {
    if handle.started().await.is_err() {
        return;
    }
    let api = retry("create a Kubernetes API client", Api::new).await;
    let (set_ready, ready) = oneshot::channel();
    let host = async {
        retry("give the bridge an address", || expose(&settings, &handle)).await;
        let _ = set_ready.send(());
        // The firewall rules of Weave Net stay until this daemon enforces the network policies.
        if settings.policies && handle.policy_enforced().await.is_err() {
            return;
        }
        retry("remove the rules of Weave Net", || async {
            Ok(weave_net_rules::remove(nl.ns()).await?)
        })
        .await;
    };
    let membership = async {
        let RingIsLost = agent::run(api.clone(), &settings, handle.clone(), async {
            drop(ready.await)
        })
        .await;
        tracing::warn!(
            "no node with the address ring is left: exiting, to create a new ring after the restart"
        );
        let _ = raise(Signal::SIGTERM);
    };
    let policies = async {
        let mut changes = weave_kube::policy::changes(&api);
        while settings.policies
            && let Some((kind, change)) = changes.next().await
        {
            handle.change_cluster(kind, change).await;
        }
    };
    tokio::join!(host, membership, policies);
}

/// Gives the bridge its addresses. `WEAVE_EXPOSE_IP` contains arguments of `weave expose`, so that command is run.
async fn expose(settings: &Settings, handle: &Handle) -> Result<()> {
    handle.prime().await?;
    let mut command = tokio::process::Command::new(std::env::current_exe()?);
    command.args(["--local", "expose"]).args(&settings.expose);
    let output = command.kill_on_drop(true).output().await?;
    let errors = String::from_utf8_lossy(&output.stderr);
    ensure!(
        output.status.success(),
        "{}",
        errors.lines().next().unwrap_or_default()
    );
    Ok(())
}

/// Repeats a step until it succeeds.
async fn retry<T, F: Future<Output = Result<T>>>(action: &str, step: impl Fn() -> F) -> T {
    loop {
        match step().await {
            Ok(value) => return value,
            Err(error) => tracing::warn!("cannot {action}, trying again: {error:#}"),
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}
