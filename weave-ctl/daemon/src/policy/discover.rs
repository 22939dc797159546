//! Finds the labels of containers that were attached without them: through Docker's network plugin, by Weave Net, or
//! while no daemon ran.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use weave_net::marks::Mark;
use weave_net::ps::{self, AttachedContainer};
use weave_net::{Netlink, bridge, container};
use weave_policy::records::Endpoint;
use weave_policy::workload::{Labels, Workload};
use weave_types::Now;
use weave_types::address::IpNetwork;

use super::{Description, PolicyState};
use crate::calls::is_docker_id;
use crate::core::Daemon;
use crate::event::{CallPhase, Event};

/// Longest pause between searches for the same containers.
const MAX_PAUSE: Duration = Duration::from_secs(30);

/// Reason why a marked port has no labels.
pub(super) const LABELS_LOST: &str =
    "they were lost with the data directory; attach the container again with its --label and --namespace";

#[derive(Default)]
pub(super) struct Discovery {
    is_running: bool,
    /// Whether a container has just started, whose traffic may be blocked until its labels are found.
    is_urgent: bool,
    /// Whether the search that must precede the first rules has been started.
    was_awaited: bool,
    /// Interface indices of the ports of the latest search.
    searched: BTreeSet<u32>,
    pause: Duration,
    not_before: Now,
    /// Reasons why the containers of ports were not found, by interface index.
    pub(super) failures: BTreeMap<u32, String>,
}

impl PolicyState {
    /// Looks for unknown containers without waiting for the next tick.
    pub(crate) fn discover_soon(&mut self) {
        self.discovery.is_urgent = true;
        self.discovery.searched.clear();
    }
}

impl Daemon {
    pub(super) fn discover_containers(&mut self, is_tick: bool) {
        let (now, discovery) = (self.now(), &self.policy.discovery);
        if discovery.is_running || !(is_tick || discovery.is_urgent && self.has_policies()) {
            return;
        }
        let ports = self.policy.ports.iter().filter(|(_, port)| port.is_incomplete());
        let ports: Vec<_> = ports
            .filter_map(|(index, port)| {
                Some((index, port.name.clone(), port.netns_id?, port.endpoint.is_none()))
            })
            .collect();
        let discovery = &mut self.policy.discovery;
        discovery.is_urgent = false;
        if ports
            .iter()
            .any(|(index, ..)| !discovery.searched.contains(index))
        {
            discovery.pause = Duration::from_millis(250);
        } else if ports.is_empty() || now < discovery.not_before {
            return;
        }
        discovery.searched = ports.iter().map(|(index, ..)| *index).collect();
        discovery.pause = (discovery.pause * 2).min(MAX_PAUSE);
        (discovery.not_before, discovery.is_running) = (now + discovery.pause, true);
        let (nl, events) = (self.host.nl.clone(), self.events.clone());
        let (bridge, docker) = (self.options.bridge.clone(), self.options.docker_api.clone());
        tokio::spawn(async move {
            let found = search(&nl, &bridge, &docker, ports).await;
            events
                .send(Event::Call(
                    CallPhase::AtOnce,
                    Box::new(|daemon| daemon.on_discovered(found)),
                ))
                .await;
        });
    }

    /// Returns whether the first rules have to wait for a search for labels, and starts that search if necessary.
    /// Without it, the rules would block running containers whose labels are still unknown.
    pub(super) fn awaits_discovery(&mut self) -> bool {
        if self.policy.last_attempt.outcome.is_enabled || !self.has_policies() {
            self.policy.discovery.was_awaited = false;
            return false;
        }
        if !self.policy.discovery.is_running
            && !std::mem::replace(&mut self.policy.discovery.was_awaited, true)
        {
            self.policy.discover_soon();
            self.discover_containers(true);
        }
        self.policy.discovery.is_running
    }

    fn on_discovered(&mut self, found: Vec<(u32, Result<Endpoint, String>)>) {
        self.policy.discovery.is_running = false;
        self.policy.discovery.failures.clear();
        for (ifindex, endpoint) in found {
            match endpoint.and_then(|endpoint| self.as_pod(ifindex, endpoint)) {
                Ok(endpoint) => self.describe_port(ifindex, Description::Default(endpoint)),
                Err(why) => drop(self.policy.discovery.failures.insert(ifindex, why)),
            }
        }
    }

    /// In Kubernetes, replaces an unknown container by the pod that has its address.
    fn as_pod(&self, ifindex: u32, found: Endpoint) -> Result<Endpoint, String> {
        if !self.options.policy.kubernetes
            || self
                .policy
                .ports
                .get(ifindex)
                .is_some_and(|port| port.endpoint.is_some())
        {
            return Ok(found);
        }
        let pod = self
            .policy
            .cluster
            .endpoint_with(&found.addresses)
            .ok_or("no pod has its address")?;
        Ok(Endpoint {
            addresses: found.addresses,
            ..pod
        })
    }
}

/// Looks up the container behind each port. `ports`: interface index, name, ID of the network namespace, and whether
/// the labels are missing, not only the addresses.
async fn search(
    nl: &Netlink,
    bridge: &str,
    docker: &str,
    ports: Vec<(u32, String, i32, bool)>,
) -> Vec<(u32, Result<Endpoint, String>)> {
    let attached = ps::list_attached(nl, bridge).await.unwrap_or_default();
    let search_one = async |name: &str, netns_id, needs_labels: bool| {
        let interfaces = || attached.iter().filter(|found| found.netns_id == netns_id);
        let container = interfaces()
            .next()
            .ok_or("its network namespace has no process")?;
        let addresses: Vec<IpNetwork> = interfaces().flat_map(AttachedContainer::addresses).collect();
        let workload = match docker_workload(docker, name, container).await? {
            Some(workload) => workload,
            None if needs_labels && is_marked(nl, name).await => return Err(LABELS_LOST.to_owned()),
            None => Workload::of_container(&container.display, Labels::new())?,
        };
        let endpoint = Endpoint::of_container(workload);
        Ok(Endpoint {
            addresses: addresses.iter().map(IpNetwork::ip).collect(),
            ..endpoint
        })
    };
    let mut found = Vec::new();
    for (ifindex, name, netns_id, needs_labels) in ports {
        found.push((ifindex, search_one(&name, netns_id, needs_labels).await));
    }
    found
}

/// Returns whether a port is marked as having labels, or may be.
async fn is_marked(nl: &Netlink, port: &str) -> bool {
    let link = nl.link(port).await.ok();
    link.is_none_or(|link| link.marks.contains(&Mark::Labelled))
}

/// Marks ports whose containers have labels. If the saved labels are lost, such a container must not pass for one
/// without labels, which no policy may select.
pub(super) async fn mark_labelled(nl: Netlink, ports: Vec<u32>) {
    for ifindex in ports {
        if let Ok(Some(port)) = nl.link_by_index(ifindex).await
            && let Err(error) = Mark::Labelled.set(&nl, &port, true).await
        {
            // The port may have been deleted, or marked by another task.
            tracing::debug!("{error}");
        }
    }
}

/// Returns the labels that Docker has for a container; `None` if it is not one of Docker's.
async fn docker_workload(
    docker: &str,
    port: &str,
    found: &AttachedContainer,
) -> Result<Option<Workload>, String> {
    let is_plugin_port = !port.starts_with(bridge::HOST_END);
    // The name of a port contains the PID of a Docker container, from which the container is found. The ports of CNI
    // are named differently.
    let is_docker_port =
        is_plugin_port || container::from_host_end(port).is_some_and(|owner| is_docker_id(&owner.id));
    if is_docker_port && !docker.is_empty() {
        match weave_docker::find_at(docker, &found.id)
            .await
            .map_err(|error| error.to_string())?
        {
            Some(container) => {
                let inherited = container.inherited_labels();
                return Ok(Some(Workload::of_docker(
                    &container.name,
                    container.labels,
                    &inherited,
                )?));
            }
            None if is_plugin_port => return Err("Docker does not know its container".to_owned()),
            None => {}
        }
    }
    Ok(None)
}
