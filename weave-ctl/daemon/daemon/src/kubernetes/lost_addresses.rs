//! Replaces the addresses that other nodes have taken over while this node was deleted
//! (control.md 5.6).
//!
//! The allocator has already disconnected them. This module gives the bridge a new address, and ends
//! the sandbox of each pod that has a lost address or uses one as its gateway. The kubelet then
//! creates that sandbox again, which needs no right to delete pods.
//!
//! A lost address stays allocated until nothing uses it, so a new daemon resumes at the same step.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use anyhow::Result;
use tokio::task::spawn_blocking;
use tokio::time::Instant;
use weave_container_net::namespaces;
use weave_endpoints::{Endpoints, Record};
use weave_firewall::expose::OWNER;
use weave_firewall::gateway::Use;
use weave_ipam::Recovery;
use weave_kube::api::{KubeApi, KubeEventSubject, cause};
use weave_node::RequestError;
use weave_process::{kill, ticks};
use weave_types::address::{Address, Cidr};

use super::bridge::NodeBridge;
use super::readiness::{Condition, NodeReadiness};

/// Interval at which lost addresses are looked for.
const INTERVAL: Duration = Duration::from_secs(2);
/// Time for which an address must stay lost. The allocator asks again meanwhile, because the first
/// node that refuses may just have passed the address on.
const FINAL_AFTER: Duration = Duration::from_secs(7);

/// The parts that replace lost addresses.
pub(super) struct LostAddresses<'a> {
    pub(super) api: &'a KubeApi,
    /// Name of this node.
    pub(super) node: &'a str,
    pub(super) endpoints: &'a Endpoints,
    pub(super) bridge: &'a NodeBridge<'a>,
    pub(super) readiness: &'a NodeReadiness,
}

impl LostAddresses<'_> {
    /// Runs until the daemon stops.
    pub(super) async fn follow(&self) {
        let mut since = BTreeMap::<IpAddr, Instant>::new();
        let mut announced = BTreeSet::new();

        while let Ok(disconnected) = self.check().await {
            since.retain(|address, _| disconnected.contains(address));
            announced.retain(|address| disconnected.contains(address));
            let lost: BTreeSet<IpAddr> = disconnected
                .into_iter()
                .filter(|address| {
                    since.entry(*address).or_insert_with(Instant::now).elapsed() >= FINAL_AFTER
                })
                .collect();

            if !lost.is_empty() {
                let pods = self.endpoints.records(|pod| depends_on(pod, &lost)).await;
                if !lost.is_subset(&announced) && self.announce(&lost, &pods).await {
                    announced.clone_from(&lost);
                }
                if let Err(error) = self.replace(&lost, &pods).await {
                    let error = format_args!("{error:#}");
                    tracing::warn!(%error, "cannot replace lost addresses, trying again");
                }
            }

            ticks::wait(INTERVAL).await;
        }
    }

    /// Updates [`Condition::OwnAddresses`], and returns the addresses that are disconnected.
    ///
    /// # Errors
    /// If the daemon stops.
    pub(super) async fn check(&self) -> Result<BTreeSet<IpAddr>, RequestError> {
        let recoveries = self.endpoints.control().node.recoveries().await?;
        self.readiness
            .set(Condition::OwnAddresses, objection(&recoveries));

        Ok(recoveries
            .into_iter()
            .filter(|(_, recovery)| *recovery == Recovery::GivenUp)
            .map(|(address, _)| Ipv4Addr::from(address).into())
            .collect())
    }

    /// Creates the Event. Returns whether the API server has it.
    async fn announce(&self, lost: &BTreeSet<IpAddr>, pods: &[Record]) -> bool {
        let names = pods.iter().map(|pod| &pod.container.name);
        let mut text = format!(
            "other nodes took over {} while this node was deleted",
            list(lost)
        );
        if !pods.is_empty() {
            text += &format!(
                ", so these pods are restarted; delete any that isn't: {}",
                list(names)
            );
        }
        tracing::warn!(reason = text, "replacing lost addresses");

        let subject = KubeEventSubject::Node;
        let created = self.api.warn(self.node, &subject, "addresses-lost", &text);
        created
            .await
            .inspect_err(|error| tracing::debug!(error = %cause(error), "cannot create an Event"))
            .is_ok()
    }

    async fn replace(&self, lost: &BTreeSet<IpAddr>, pods: &[Record]) -> Result<()> {
        let control = self.endpoints.control();

        // The bridge comes first, so that the new sandboxes get its new address as their gateway.
        let mut exposed = control.host.addresses(Use::Service);
        exposed.retain(|address| lost.contains(&address.ip()));
        if !exposed.is_empty() {
            for purpose in [Use::Expose, Use::Gateway, Use::Service] {
                control.host.hide(&exposed, Some(purpose)).await?;
            }
        }

        let of_bridge = control.lookup(OWNER).await?;
        if of_bridge.into_iter().any(|own| is_among(own, lost)) {
            self.bridge.expose().await?;
        }

        for pod in pods {
            end_sandbox(pod).await?;
        }

        // Ask again, because a pod may have been attached just before the address was hidden.
        let remaining = self.endpoints.records(|pod| depends_on(pod, lost)).await;
        if remaining.is_empty() {
            self.release(lost).await?;
        }
        Ok(())
    }

    /// Frees lost addresses that no interface has: the bridge's, and those of pods that ended
    /// without being detached.
    async fn release(&self, lost: &BTreeSet<IpAddr>) -> Result<()> {
        let control = self.endpoints.control();

        for (owner, addresses) in control.owners().await? {
            for address in addresses.into_iter().filter(|own| is_among(*own, lost)) {
                control.release(&owner, Some(address.addr)).await?;
            }
        }
        Ok(())
    }
}

/// Returns the reason why a node that uses addresses of other nodes is not ready.
fn objection(recoveries: &BTreeMap<Address, Recovery>) -> Result<(), String> {
    if recoveries.is_empty() {
        return Ok(());
    }

    Err(format!(
        "other nodes have taken over {}, which this node has neither recovered nor replaced yet",
        list(recoveries.keys())
    ))
}

fn is_among(address: Cidr, lost: &BTreeSet<IpAddr>) -> bool {
    lost.contains(&Ipv4Addr::from(address.addr).into())
}

/// Returns whether a pod has one of these addresses, or uses one as its gateway.
fn depends_on(pod: &Record, lost: &BTreeSet<IpAddr>) -> bool {
    let own = pod.addresses.iter().map(|own| own.cidr.ip());
    let gateways = pod
        .interface
        .routes
        .iter()
        .filter_map(|route| route.gateway);

    own.chain(gateways).any(|address| lost.contains(&address))
}

/// Kills the process that holds a pod's sandbox. CRI-O may run none.
async fn end_sandbox(pod: &Record) -> Result<()> {
    let id = &pod.container.id;
    let sandbox = id.clone();

    for pid in spawn_blocking(move || namespaces::processes_of(&sandbox)).await?? {
        let is_sandbox =
            || async { namespaces::belongs_to(pid, id).map_err(std::io::Error::other) };
        kill::kill_if(pid, is_sandbox).await?;
    }
    Ok(())
}

/// Joins the first items with commas, and counts the others. An Event holds only a kilobyte.
fn list(items: impl IntoIterator<Item = impl ToString>) -> String {
    const SHOWN: usize = 8;

    let mut all: Vec<String> = items.into_iter().map(|item| item.to_string()).collect();
    if let Some(more @ 1..) = all.len().checked_sub(SHOWN) {
        all.truncate(SHOWN);
        all.push(format!("and {more} more"));
    }
    all.join(", ")
}
