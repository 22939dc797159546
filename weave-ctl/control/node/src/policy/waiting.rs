//! Requests that are answered once their change is enforced, on this host and on the others.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use weave_api_types::policy::TOO_LARGE;
use weave_policy::document::Document;
use weave_policy::gossip::Delivery;
use weave_types::Now;
use weave_types::name::PeerName;
use weave_types::sources::Sources;

use super::{Attempt, Context, Policy};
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
    /// `None` until this host enforces the rules of the port, which tell what other hosts are concerned.
    delivery: Option<Delivery>,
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
        let delivery = if port.is_none() {
            let hosts = self.channel.records.hosts().into_keys();
            let hosts = hosts.filter(|host| context.can_confirm(*host));
            Some(self.channel.deliver_unsent(hosts.collect()))
        } else if self.has_policies() && self.channel.has_unsent_containers() {
            None
        } else {
            Some(Delivery::default())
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
            .check(waiters.iter_mut().filter_map(|waiter| waiter.delivery.as_mut()));
        for mut waiter in waiters {
            match self.result(context, &mut waiter).transpose() {
                Some(result) => out.push(Output::Answer(waiter.request, result.map(Reply::Warnings))),
                None => self.waiters.push(waiter),
            }
        }
    }

    /// Remembers the addresses that lose their container with an attempt, for as long as a new container would wait.
    pub(super) fn note_vacated(&mut self, attempt: &Attempt) {
        self.vacated.retain(|_, at| attempt.at < *at + CONTAINER_TIMEOUT);
        let vacated = attempt.world.vacated_since(&self.last.world);
        self.vacated.extend(vacated.map(|address| (address, attempt.at)));
    }

    /// Returns the other hosts whose verdicts change once they know the container at a port.
    fn concerned_hosts(&self, context: &Context<'_>, ifindex: u32) -> BTreeSet<PeerName> {
        let world = &self.last.world;
        let Some(port) = world.ports.get(&ifindex) else {
            return BTreeSet::new();
        };
        // A host that still knows the last holder of an address would give its rights and connections to this one.
        let is_reused = port.addresses.iter().any(|own| self.vacated.contains_key(own));
        let policies = if is_reused {
            Vec::from_iter(world.policies())
        } else {
            Vec::from_iter(world.policies_about(port))
        };
        let mut hosts = BTreeSet::new();
        for (host, endpoint) in self.channel.records.remote_endpoints() {
            // The other host may know labels that this one lacks.
            let holder = self.cluster.holder(endpoint);
            let applies = |policy: &&Arc<Document>| {
                let known = holder.as_ref();
                known.is_none_or(|holder| world.is_subject(policy, &holder.workload))
            };
            if !hosts.contains(&host) && policies.iter().any(applies) {
                hosts.insert(host);
            }
        }
        hosts.retain(|host| context.can_confirm(*host));
        hosts
    }

    /// Returns the warnings for a request; `None` while it has to wait.
    fn result(
        &mut self,
        context: &Context<'_>,
        waiter: &mut Waiter,
    ) -> Result<Option<Vec<String>>, RequestError> {
        let now = context.time.now;
        let Some(mut warnings) = self.local_result(now, waiter)? else {
            return Ok(None);
        };
        let delivery = waiter.delivery.get_or_insert_with(|| {
            let hosts = waiter.port.map(|port| self.concerned_hosts(context, port));
            waiter.since = now;
            self.channel.deliver_containers(hosts.unwrap_or_default())
        });
        delivery.missing.retain(|host| context.can_confirm(*host));
        let timeout = waiter.port.map_or(DOCUMENT_TIMEOUT, |_| CONTAINER_TIMEOUT);
        if !delivery.missing.is_empty() && now < waiter.since + timeout {
            return Ok(None);
        }
        for (hosts, what) in [
            (&delivery.missing, "has not confirmed the change"),
            (&delivery.failed, "cannot enforce network policy"),
        ] {
            for peer in hosts.iter().filter_map(|host| context.mesh.peer(*host)) {
                warnings.push(format!("host {} {what}: run 'weave doctor' there", peer.nickname));
            }
        }
        Ok(Some(warnings))
    }

    /// As [`Self::result`], but for this host alone.
    fn local_result(&self, now: Now, waiter: &Waiter) -> Result<Option<Vec<String>>, RequestError> {
        let waited = now.saturating_sub(waiter.since);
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
        Ok(Some(warnings))
    }
}

impl Context<'_> {
    fn can_confirm(&self, host: PeerName) -> bool {
        self.mesh.peer(host).is_some() && !self.mesh.is_weave_net(host)
    }
}
