//! Tasks of the daemon on a Kubernetes node: sets up the bridge, and watches nodes and network policies
//! (control.md 5.6).

use std::time::Duration;

use anyhow::{Result, ensure};
use futures_util::StreamExt as _;
use nix::sys::signal::{Signal, raise};
use tokio::sync::oneshot;
use weave_handle::NodeHandle;
use weave_host::HostHandle;
use weave_kube::agent::{self, RingIsLost};
use weave_kube::api::Api;
use weave_kube::settings::Settings;
use weave_net::firewall::weave_net_rules;
use weave_net::time_limit;
use weave_node::policy::{PolicyInput, PolicyRequest};
use weave_node::{Input, Request, RequestError};
use weave_policy::kubernetes::Update;

/// Delay before a failed step is repeated.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// Time limit of `weave expose`, which waits for an address and for the firewall.
const EXPOSE_LIMIT: Duration = Duration::from_secs(120);

/// Runs until the daemon stops.
pub(super) async fn run(settings: Settings, node: NodeHandle, host: HostHandle) {
    if node.ask::<()>(Request::Started).await.is_err() {
        return;
    }
    let api = retry("create a Kubernetes API client", Api::new).await;
    let (set_ready, ready) = oneshot::channel();
    let bridge = async {
        retry("give the bridge an address", || expose(&settings, &node)).await;
        let _ = set_ready.send(());
        // The firewall rules of Weave Net stay until this daemon enforces the network policies.
        if settings.policies && policy_enforced(&node).await.is_err() {
            return;
        }
        retry("remove the rules of Weave Net", || async {
            Ok(weave_net_rules::remove(host.netlink().ns()).await?)
        })
        .await;
    };
    let membership = async {
        let RingIsLost = agent::run(api.clone(), &settings, node.clone(), host.config().port, async {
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
            let update = tokio::task::block_in_place(|| Update::new(kind, &change));
            node.tell(Input::Policy(PolicyInput::Cluster(update))).await;
        }
    };
    tokio::join!(bridge, membership, policies);
}

/// Waits until the kernel enforces the policies that the API server has listed.
async fn policy_enforced(node: &NodeHandle) -> Result<(), RequestError> {
    while !(node.policy(PolicyRequest::HasSynced).await?
        && node
            .policy::<Vec<String>>(PolicyRequest::Enforced)
            .await?
            .is_empty())
    {
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    Ok(())
}

/// Gives the bridge its addresses. `WEAVE_EXPOSE_IP` contains arguments of `weave expose`, so that command is run.
async fn expose(settings: &Settings, node: &NodeHandle) -> Result<()> {
    node.insist::<()>(|| Request::Prime).await?;
    let mut command = tokio::process::Command::new(std::env::current_exe()?);
    command.args(["--local", "expose"]).args(&settings.expose);
    let output =
        time_limit::within(EXPOSE_LIMIT, "weave expose", command.kill_on_drop(true).output()).await??;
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
