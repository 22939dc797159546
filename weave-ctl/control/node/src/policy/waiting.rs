//! Requests that are answered once their change is enforced, on this host and on the others.
//!
//! Each such request is an `EnforcementWaiter`. It first waits for this host's rules, and then for
//! the receipts of the hosts concerned. A host that does not confirm in time normally causes a
//! warning rather than an error.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use weave_api_types::policy::TOO_LARGE;
use weave_policy::gossip::PendingDelivery;
use weave_policy::quarantine::OwnerClaim;
use weave_types::Now;
use weave_types::name::PeerName;
use weave_types::sources::Sources;

use super::{Policy, PolicyContext};
use crate::{NodeOutput, Reply, RequestError, RequestId};

/// Maximum wait for other hosts to learn of a new container. After that, its first packets to them
/// may be dropped.
const CONTAINER_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum wait for other hosts to enforce a changed document.
const DOCUMENT_TIMEOUT: Duration = Duration::from_secs(15);
/// Maximum wait for the API server of Kubernetes.
const KUBERNETES_TIMEOUT: Duration = Duration::from_secs(20);

/// Subject of a request that waits for enforcement.
pub(super) enum WaitSubject {
    /// All changes so far.
    Changes,
    /// All changes so far, of which the last is a user's. Absent hosts cause warnings too.
    Documents,
    /// Port that is being attached, by its interface index.
    Port(u32),
    /// Port whose labels stay the same. Only the local rules are awaited, because other hosts are
    /// not affected.
    LocalPort(u32),
    /// Addresses that the bridge is about to get.
    HostAddresses(Vec<IpAddr>),
}

/// Request that waits until a revision is enforced.
pub(super) struct EnforcementWaiter {
    request: RequestId,
    revision: u64,
    since: Now,
    subject: WaitSubject,
    /// Progress of the delivery to other hosts. It is `None` until the port's rules are enforced
    /// locally, because those rules determine which hosts are affected.
    delivery: Option<PendingDelivery>,
}

impl EnforcementWaiter {
    fn port(&self) -> Option<u32> {
        match self.subject {
            WaitSubject::Port(ifindex) | WaitSubject::LocalPort(ifindex) => Some(ifindex),
            WaitSubject::Changes | WaitSubject::Documents | WaitSubject::HostAddresses(_) => None,
        }
    }
}

impl Policy {
    /// Answers when all changes so far are enforced.
    pub(super) fn answer_when_enforced(
        &mut self,
        context: &PolicyContext<'_>,
        request: RequestId,
        subject: WaitSubject,
    ) {
        self.collect_changes(context.time);
        let delivery = match subject {
            WaitSubject::Changes | WaitSubject::Documents => {
                let mut hosts: BTreeSet<_> = self.channel.records.hosts().into_keys().collect();
                hosts.retain(|host| context.can_confirm(*host));
                let mut delivery = self.channel.deliver_unsent(hosts);
                if matches!(subject, WaitSubject::Documents) {
                    // A host without containers may get one at any time.
                    delivery.missing.extend(context.hosts());
                    delivery.missing.remove(&self.own);
                }
                Some(delivery)
            }
            WaitSubject::Port(_) if self.has_policies() && self.channel.has_unsent_containers() => {
                None
            }
            WaitSubject::Port(_) | WaitSubject::HostAddresses(_) | WaitSubject::LocalPort(_) => {
                Some(PendingDelivery::default())
            }
        };

        self.waiters.push(EnforcementWaiter {
            request,
            revision: self.revision,
            since: context.time.now,
            subject,
            delivery,
        });
    }

    pub(crate) fn cancel(&mut self, request: RequestId) {
        self.waiters.retain(|waiter| waiter.request != request);
    }

    /// Removes all waiting requests without answering them, and returns their IDs.
    pub(crate) fn take_waiting(&mut self) -> Vec<RequestId> {
        self.waiters
            .drain(..)
            .map(|waiter| waiter.request)
            .collect()
    }

    pub(super) fn answer_waiters(
        &mut self,
        context: &PolicyContext<'_>,
        out: &mut Vec<NodeOutput>,
    ) {
        let mut waiters = std::mem::take(&mut self.waiters);
        self.channel.check(
            waiters
                .iter_mut()
                .filter_map(|waiter| waiter.delivery.as_mut()),
        );

        for mut waiter in waiters {
            match self.result(context, &mut waiter).transpose() {
                Some(result) => out.push(NodeOutput::Answer(
                    waiter.request,
                    result.map(Reply::Warnings),
                )),
                None => self.waiters.push(waiter),
            }
        }
    }

    /// Returns the other hosts whose verdicts change once they know the container at a port.
    fn concerned_hosts(&self, context: &PolicyContext<'_>, ifindex: u32) -> BTreeSet<PeerName> {
        let world = &self.last.world;
        let port = world.ports.get(&ifindex).into_iter();
        let policies: Vec<_> = port
            .flat_map(|port| world.policies_about(port))
            .cloned()
            .collect();
        let mut hosts = self.subject_hosts(context, world, &policies);
        hosts.retain(|host| context.can_confirm(*host));
        hosts
    }

    /// Returns whether the bridge may take these addresses now. `instance` identifies this host in
    /// the claims that other hosts are asked to confirm.
    fn are_free(
        &mut self,
        context: &PolicyContext<'_>,
        addresses: &[IpAddr],
        instance: u64,
        is_late: bool,
    ) -> Result<bool, RequestError> {
        let world = Arc::clone(&self.last.world);
        let mut are_free = true;
        for &address in addresses {
            if self.ports.port_of(address).is_some() {
                // The container may have exited without that being reported yet, so wait until the
                // timeout.
                are_free &= is_late;
                continue;
            }

            let claim = OwnerClaim { address, instance };
            if !self.history.is_assigned(claim) {
                self.assign(context, &world, claim, None);
            }

            if let Some(host) = self.history.unconfirmed(address).next() {
                if is_late {
                    return Err(RequestError::BadRequest(format!(
                        "host {} may still give {address} the rights of the container that had it: try again when that host \
                         is connected, or choose another address",
                        context.nickname(host)
                    )));
                }
                are_free = false;
            }
        }

        Ok(are_free)
    }

    /// Returns the warnings for a request; `None` while it has to wait.
    fn result(
        &mut self,
        context: &PolicyContext<'_>,
        waiter: &mut EnforcementWaiter,
    ) -> Result<Option<Vec<String>>, RequestError> {
        let now = context.time.now;
        let Some(mut warnings) = self.local_result(now, waiter)? else {
            return Ok(None);
        };

        if let WaitSubject::LocalPort(_) = waiter.subject {
            return Ok(Some(warnings));
        }
        if let WaitSubject::HostAddresses(addresses) = &waiter.subject {
            let is_late = waiter.since + CONTAINER_TIMEOUT <= now;
            let are_free = self.are_free(context, addresses, waiter.request, is_late)?;
            return Ok(are_free.then_some(warnings));
        }

        let port = waiter.port();
        let delivery = waiter.delivery.get_or_insert_with(|| {
            let hosts = port.map(|port| self.concerned_hosts(context, port));
            waiter.since = now;
            self.channel.deliver_containers(hosts.unwrap_or_default())
        });
        if !matches!(waiter.subject, WaitSubject::Documents) {
            delivery.missing.retain(|host| context.can_confirm(*host));
        }

        let quarantine = port.and_then(|port| self.last.quarantined.get(&port));
        let unconfirmed = quarantine.cloned().unwrap_or_default();
        let mut awaited = unconfirmed.iter().chain(&delivery.missing);
        let timeout = port.map_or(DOCUMENT_TIMEOUT, |_| CONTAINER_TIMEOUT);
        if awaited.any(|host| context.can_confirm(*host)) && now < waiter.since + timeout {
            return Ok(None);
        }

        for host in &unconfirmed {
            let host = context.nickname(*host);
            let reason = format!(
                "host {host} may still take the container for an earlier holder of its address"
            );
            if let Some(why) = &self.last.result.failure {
                return Err(RequestError::Internal(format!(
                    "{reason}, and this host cannot enforce network policy: {why}"
                )));
            }
            warnings.push(format!(
                "{reason}, so their traffic is denied until that host confirms the change: run 'weave doctor' there"
            ));
        }

        delivery.missing.retain(|host| !unconfirmed.contains(host));
        warnings.extend(
            delivery
                .missing
                .iter()
                .map(|host| context.unconfirmed(*host)),
        );
        for host in &delivery.failed {
            let host = context.nickname(*host);
            warnings.push(format!(
                "host {host} cannot enforce network policy: run 'weave doctor' there"
            ));
        }

        Ok(Some(warnings))
    }

    /// Like [`Self::result`], but only considers enforcement on this host.
    fn local_result(
        &self,
        now: Now,
        waiter: &EnforcementWaiter,
    ) -> Result<Option<Vec<String>>, RequestError> {
        let waited = now.saturating_sub(waiter.since);
        let result = &self.last.result;
        if self.is_kubernetes && !self.cluster.is_known() {
            return await_api_server(waited, "the cluster's policies");
        }
        if self.last.revision < waiter.revision {
            return Ok(None);
        }

        let mut warnings = Vec::new();
        if let Some(ifindex) = waiter.port() {
            let world = &self.last.world;
            let port = self.ports.get(ifindex);
            let enforced = world.ports.get(&ifindex);
            let workload = enforced.and_then(|port| port.workload.as_deref());
            let failed_port = world
                .ports_beside(ifindex)
                .find_map(|(ifindex, _)| result.failed_ports.get(&ifindex));
            let failure = result.failure.as_ref().or(failed_port);
            let endpoint = port.and_then(|port| port.endpoint.as_ref());

            match (world.enforced_on(workload), endpoint, failure) {
                (Some(_), Some(endpoint), _) if workload.is_none() => {
                    return await_api_server(
                        waited,
                        &format!("the labels of pod {}", endpoint.workload),
                    );
                }
                (Some(document), _, Some(why)) => {
                    let id = &document.id;
                    return Err(RequestError::Internal(format!(
                        "{id} applies to the container, but this host cannot enforce network policy: {why}"
                    )));
                }
                // No policy applies to the container, but the outdated rules in the kernel block
                // every port that they do not know. It would have no connectivity.
                (None, _, Some(why)) if result.is_enabled => {
                    return Err(RequestError::Internal(format!(
                        "cannot update network policy: {why}"
                    )));
                }
                _ => {}
            }

            warnings.extend(self.problems_of(ifindex));
            warnings.extend(
                result
                    .too_large
                    .contains(&ifindex)
                    .then(|| TOO_LARGE.to_owned()),
            );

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

/// Keeps a request waiting for something that the API server has not reported, or fails it after
/// the timeout.
fn await_api_server(waited: Duration, what: &str) -> Result<Option<Vec<String>>, RequestError> {
    if waited > KUBERNETES_TIMEOUT {
        return Err(RequestError::Internal(format!(
            "network policy needs {what}, which the API server has not reported: see 'weave status'"
        )));
    }
    Ok(None)
}
