//! Takes over the firewall rules and the pods that Weave Net has left on a Kubernetes node.

use std::time::Duration;

use anyhow::Result;
use weave_compat::http::StatusSource;
use weave_endpoints::{Endpoints, Runtime};
use weave_firewall::weave_net_rules::WeaveNetInstallation;
use weave_kube::api::KubeApi;
use weave_node::{ReportDetail, RequestError};
use weave_node_handle::NodeHandle;
use weave_reconciler::HostHandle;

use super::readiness::{Condition, NodeReadiness};
use super::retry;

/// Interval between checks whether weave enforces the policies.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Applies the bandwidth annotations of the pods that Weave Net has attached on `node`. New pods
/// get theirs through CNI.
///
/// # Errors
/// If the API server doesn't answer, or the kernel refuses a limit.
pub(super) async fn limit_inherited_pods(
    api: &KubeApi,
    node: &str,
    endpoints: &Endpoints,
) -> Result<()> {
    let inherited = endpoints
        .records(|record| record.runtime == Runtime::Unknown)
        .await;
    if inherited.is_empty() {
        return Ok(());
    }

    for pod in api.pods_on(node).await? {
        let limits = pod.bandwidth_limits();
        if let Some(address) = pod.address().filter(|_| limits.is_set()) {
            endpoints.limit_inherited(address, limits).await?;
        }
    }

    Ok(())
}

/// Takes over network policy from `weave-npc`, without any gap in enforcement.
pub(super) struct NpcTakeover<'a> {
    pub(super) node: &'a NodeHandle,
    pub(super) host: &'a HostHandle,
    pub(super) status: &'a StatusSource,
    pub(super) readiness: &'a NodeReadiness,
    /// Whether weave has to enforce policies at all (`EXPECT_NPC`).
    pub(super) enforces_policies: bool,
}

impl NpcTakeover<'_> {
    /// Waits until weave's policies are in force, and then removes Weave Net's rules, if there are
    /// any. The node is not ready until both are done, which pauses a rollout.
    ///
    /// # Errors
    /// If the daemon stops.
    pub(super) async fn run(&self) -> Result<(), RequestError> {
        while self.enforces_policies
            && let Some(why) = self.obstacle().await?
        {
            let text = format!("the node keeps its last policy rules, because {why}");
            self.readiness.set(Condition::PoliciesLoaded, Err(text));
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        self.readiness.set(Condition::PoliciesLoaded, Ok(()));

        let ns = self.host.netlink().ns();
        let options = &self.host.config().options;
        let installation = WeaveNetInstallation {
            docker_bridge: &options.docker_bridge,
            port: options.port,
            is_kubernetes: true,
        };
        retry("remove the rules of Weave Net", || async {
            Ok(installation.remove_rules(ns).await.inspect_err(|error| {
                let text = format!("the rules of Weave Net may still be in force: {error}");
                self.readiness.set(Condition::OldRulesGone, Err(text));
            })?)
        })
        .await;
        self.readiness.set(Condition::OldRulesGone, Ok(()));

        Ok(())
    }

    /// Returns the reason why the kernel doesn't enforce the current policies yet.
    async fn obstacle(&self) -> Result<Option<String>, RequestError> {
        if !self.node.has_synced_policies().await? {
            return Ok(Some(
                "the API server has not listed the policies yet".to_owned(),
            ));
        }

        // Ignore the returned warnings, which also cover other nodes. The report contains this
        // node's own result.
        self.node.policies_enforced().await?;
        let report = (self.status.report)(ReportDetail::Metrics).await?;

        let failure = report.policy.and_then(|policy| policy.failure);
        Ok(failure.map(|why| format!("weave cannot enforce the policies: {why}")))
    }
}
