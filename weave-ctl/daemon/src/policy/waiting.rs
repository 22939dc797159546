//! Requests that are answered once their change is enforced, on this host and on the others.

use std::time::Duration;

use weave_api::backend::BackendError;
use weave_policy::gossip::Delivery;
use weave_types::Now;

use crate::calls::send;
use crate::core::Daemon;
use crate::event::Answer;

/// Maximum wait for other hosts to learn of a new container. After that, its first packets to them may be dropped.
const CONTAINER_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum wait for other hosts to enforce a changed document.
const DOCUMENT_TIMEOUT: Duration = Duration::from_secs(15);
/// Maximum wait for the API server of Kubernetes.
const KUBERNETES_TIMEOUT: Duration = Duration::from_secs(20);

/// Request that waits until a revision is enforced.
pub(super) struct Waiter {
    revision: u64,
    since: Now,
    /// Interface index of the port that is being attached.
    port: Option<u32>,
    delivery: Delivery,
    /// Receives the warnings for the client, or the error.
    answer: Answer<Vec<String>>,
}

impl super::PolicyState {
    /// Returns whether a port waits for its rules, and so has to stay down.
    pub(crate) fn is_admitting(&self, ifindex: u32) -> bool {
        self.waiters.iter().any(|waiter| waiter.port == Some(ifindex))
    }
}

impl Daemon {
    /// Answers when all changes so far are enforced. `port`: interface index of a port that is being attached.
    pub(super) fn answer_when_enforced(&mut self, port: Option<u32>, answer: Answer<Vec<String>>) {
        self.collect_changes();
        let matters_to_others = port.is_none() || self.has_policies();
        let delivery = match matters_to_others {
            true => self
                .channels
                .policy
                .delivery(|host| self.mesh.peer(host).is_some()),
            false => Delivery::default(),
        };
        let (revision, since) = (self.policy.revision, self.now());
        self.policy.waiters.push(Waiter {
            revision,
            since,
            port,
            delivery,
            answer,
        });
    }

    pub(super) fn answer_waiters(&mut self, now: Now) {
        let mut waiters = std::mem::take(&mut self.policy.waiters);
        self.channels
            .policy
            .check(waiters.iter_mut().map(|waiter| &mut waiter.delivery));
        for mut waiter in waiters.into_iter().filter(|waiter| !waiter.answer.is_closed()) {
            waiter
                .delivery
                .missing
                .retain(|host| self.mesh.peer(*host).is_some());
            match self.result(&waiter, now.saturating_sub(waiter.since)) {
                Some(result) => send(waiter.answer, result.map_err(BackendError::Internal)),
                None => self.policy.waiters.push(waiter),
            }
        }
    }

    /// Returns the warnings or the error for a request; `None` while it has to wait.
    fn result(&self, waiter: &Waiter, waited: Duration) -> Option<Result<Vec<String>, String>> {
        let last_attempt = &self.policy.last_attempt;
        let unreported = |what: &str| {
            let text = format!(
                "network policy needs {what}, which the API server has not reported: see 'weave status'"
            );
            (waited > KUBERNETES_TIMEOUT).then_some(Err(text))
        };
        if self.options.policy.kubernetes && !self.policy.cluster.is_known() {
            return unreported("the cluster's policies");
        }
        if last_attempt.revision < waiter.revision {
            return None;
        }
        let mut warnings = Vec::new();
        if let Some(ifindex) = waiter.port {
            let workload = last_attempt
                .world
                .ports
                .get(&ifindex)
                .and_then(|port| port.workload.as_deref());
            let endpoint = self
                .policy
                .ports
                .get(ifindex)
                .and_then(|port| port.endpoint.as_ref());
            let failure = last_attempt
                .outcome
                .failure
                .as_ref()
                .or(last_attempt.outcome.failed_ports.get(&ifindex));
            match (last_attempt.world.enforced_on(workload), endpoint, failure) {
                (Some(_), Some(endpoint), _) if workload.is_none() => {
                    return unreported(&format!("the labels of pod {}", endpoint.workload));
                }
                (Some(document), _, Some(why)) => {
                    let id = &document.id;
                    return Some(Err(format!(
                        "{id} applies to the container, but this host cannot enforce network policy: {why}"
                    )));
                }
                // The kernel's earlier rules keep unknown ports closed.
                (None, _, Some(why)) if last_attempt.outcome.is_enabled => {
                    return Some(Err(format!("cannot update network policy: {why}")));
                }
                _ => {}
            }
            let is_unchecked = self
                .policy
                .ports
                .get(ifindex)
                .is_some_and(|port| port.listed_addresses().is_none());
            if is_unchecked && last_attempt.outcome.is_enabled {
                warnings.push("the container's source addresses are not checked, so it can pose as others: give it fewer addresses".to_owned());
            }
        } else if let Some(why) = last_attempt.outcome.first_error() {
            warnings.push(format!("this host cannot enforce network policy: {why}"));
        }
        let missing = waiter
            .delivery
            .missing
            .iter()
            .filter_map(|host| self.mesh.peer(*host));
        let missing: Vec<&str> = missing.map(|peer| peer.nickname.as_str()).collect();
        if !missing.is_empty()
            && waited
                < if waiter.port.is_some() {
                    CONTAINER_TIMEOUT
                } else {
                    DOCUMENT_TIMEOUT
                }
        {
            return None;
        }
        let failed = waiter
            .delivery
            .failed
            .iter()
            .filter_map(|host| self.mesh.peer(*host));
        for (hosts, what) in [
            (missing, "has not confirmed the change"),
            (
                failed.map(|peer| peer.nickname.as_str()).collect(),
                "cannot enforce network policy",
            ),
        ] {
            warnings.extend(
                hosts
                    .iter()
                    .map(|host| format!("host {host} {what}: run 'weave doctor' there")),
            );
        }
        Some(Ok(warnings))
    }
}
