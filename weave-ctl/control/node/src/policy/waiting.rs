//! Requests that are answered once their change is enforced, on this host and on the others.

use std::time::Duration;

use weave_api_types::policy::TOO_LARGE;
use weave_policy::gossip::Delivery;
use weave_types::Now;
use weave_types::sources::Sources;

use super::{Context, Policy};
use crate::{Output, Reply, RequestError, RequestId};

/// Maximum wait for other hosts to learn of a new container. After that, its first packets to them may be dropped.
const CONTAINER_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum wait for other hosts to enforce a changed document.
const DOCUMENT_TIMEOUT: Duration = Duration::from_secs(15);
/// Maximum wait for the API server of Kubernetes.
const KUBERNETES_TIMEOUT: Duration = Duration::from_secs(20);

/// Request that waits until a revision is enforced.
pub(super) struct Waiter {
    request: RequestId,
    revision: u64,
    since: Now,
    /// Interface index of the port that is being attached.
    port: Option<u32>,
    delivery: Delivery,
}

impl Policy {
    /// Answers when all changes so far are enforced. `port`: interface index of a port that is being attached.
    pub(super) fn answer_when_enforced(
        &mut self,
        context: &Context<'_>,
        request: RequestId,
        port: Option<u32>,
    ) {
        self.collect_changes(context.time);
        let delivery = if port.is_none() || self.has_policies() {
            self.channel.delivery(|host| context.mesh.peer(host).is_some())
        } else {
            Delivery::default()
        };
        self.waiters.push(Waiter {
            request,
            revision: self.revision,
            since: context.time.now,
            port,
            delivery,
        });
    }

    pub(crate) fn cancel(&mut self, request: RequestId) {
        self.waiters.retain(|waiter| waiter.request != request);
    }

    /// Gives up all requests that wait, and returns them.
    pub(crate) fn take_waiting(&mut self) -> Vec<RequestId> {
        self.waiters.drain(..).map(|waiter| waiter.request).collect()
    }

    pub(super) fn answer_waiters(&mut self, context: &Context<'_>, out: &mut Vec<Output>) {
        let mut waiters = std::mem::take(&mut self.waiters);
        self.channel
            .check(waiters.iter_mut().map(|waiter| &mut waiter.delivery));
        for mut waiter in waiters {
            let can_confirm = |host| context.mesh.peer(host).is_some() && !context.mesh.is_weave_net(host);
            waiter.delivery.missing.retain(|host| can_confirm(*host));
            match self.result(context, &waiter).transpose() {
                Some(result) => out.push(Output::Answer(waiter.request, result.map(Reply::Warnings))),
                None => self.waiters.push(waiter),
            }
        }
    }

    /// Returns the warnings for a request; `None` while it has to wait.
    fn result(&self, context: &Context<'_>, waiter: &Waiter) -> Result<Option<Vec<String>>, RequestError> {
        let waited = context.time.now.saturating_sub(waiter.since);
        let result = &self.last.result;
        let unreported = |what: &str| {
            if waited > KUBERNETES_TIMEOUT {
                Err(RequestError::Internal(format!(
                    "network policy needs {what}, which the API server has not reported: see 'weave status'"
                )))
            } else {
                Ok(None)
            }
        };
        if self.is_kubernetes && !self.cluster.is_known() {
            return unreported("the cluster's policies");
        }
        if self.last.revision < waiter.revision {
            return Ok(None);
        }
        let mut warnings = Vec::new();
        if let Some(ifindex) = waiter.port {
            let world = &self.last.world;
            let port = self.ports.get(ifindex);
            let enforced = world.ports.get(&ifindex);
            let workload = enforced.and_then(|port| port.workload.as_deref());
            let failure = result.failure.as_ref().or(result.failed_ports.get(&ifindex));
            let endpoint = port.and_then(|port| port.endpoint.as_ref());
            match (world.enforced_on(workload), endpoint, failure) {
                (Some(_), Some(endpoint), _) if workload.is_none() => {
                    return unreported(&format!("the labels of pod {}", endpoint.workload));
                }
                (Some(document), _, Some(why)) => {
                    let id = &document.id;
                    return Err(RequestError::Internal(format!(
                        "{id} applies to the container, but this host cannot enforce network policy: {why}"
                    )));
                }
                // The kernel's earlier rules keep unknown ports closed.
                (None, _, Some(why)) if result.is_enabled => {
                    return Err(RequestError::Internal(format!(
                        "cannot update network policy: {why}"
                    )));
                }
                _ => {}
            }
            warnings.extend(result.too_large.contains(&ifindex).then(|| TOO_LARGE.to_owned()));
            let sources = port.map(|port| port.info.sender.as_ref().map(|sender| &sender.sources));
            if result.is_enabled && matches!(sources, Some(None | Some(Sources::Any))) {
                warnings.push("the container's source addresses are not checked, so it can impersonate other containers to evade network policy".to_owned());
            }
        } else if let Some(why) = result.first_error() {
            warnings.push(format!("this host cannot enforce network policy: {why}"));
        }
        let timeout = waiter.port.map_or(DOCUMENT_TIMEOUT, |_| CONTAINER_TIMEOUT);
        if !waiter.delivery.missing.is_empty() && waited < timeout {
            return Ok(None);
        }
        for (hosts, what) in [
            (&waiter.delivery.missing, "has not confirmed the change"),
            (&waiter.delivery.failed, "cannot enforce network policy"),
        ] {
            for peer in hosts.iter().filter_map(|host| context.mesh.peer(*host)) {
                warnings.push(format!("host {} {what}: run 'weave doctor' there", peer.nickname));
            }
        }
        Ok(Some(warnings))
    }
}
