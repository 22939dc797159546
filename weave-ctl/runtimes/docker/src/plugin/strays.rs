//! Disconnects running containers whose subnet or address now belongs to another network or host,
//! as can happen after `weave reset`.
//!
//! A container's addresses decide which network it is on, and Docker cannot change the addresses of
//! a running container. So this module deletes any interface that the plugin would refuse to create
//! now.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::join_all;
use serde::de::IgnoredAny;
use tokio::time::timeout;
use weave_api_types::Notice;
use weave_container_net::{docker_veth, plugin_pair};
use weave_containers::{DockerNetworkId, EndpointId};
use weave_docker_client::containers::{self, ContainerSummary, Selection};
use weave_endpoints::{Endpoints, Error, Record, Runtime};
use weave_node::RequestError;
use weave_process::problems;
use weave_types::address::{Address, Cidr};

use super::PluginRefusal;
use super::backend::PluginBackend as _;
use super::driver::Plugin;
use super::leaks::UnusedAddresses;
use crate::availability;
use crate::network_records::{DockerNetworkKind, DockerNetworkRecord};

/// Shortest and longest pause between checks. Checks are frequent at first, because a host that has
/// just joined learns of conflicts gradually.
const MIN_PAUSE: Duration = Duration::from_secs(1);
const MAX_PAUSE: Duration = Duration::from_secs(30);
/// Time limit for claiming an address. It is short because Docker cannot remove the endpoint in the
/// meantime.
const CLAIM_TIMEOUT: Duration = Duration::from_secs(2);
const UNCHECKED: &str = "cannot check the containers on Docker's networks";

/// Endpoint of a running container.
struct RunningEndpoint {
    container: String,
    network_name: String,
    network_id: DockerNetworkId,
    address: Cidr,
}

/// Returns the endpoints in Docker's list of containers, by their IDs.
fn members(containers: &[ContainerSummary<IgnoredAny>]) -> BTreeMap<EndpointId, RunningEndpoint> {
    let mut all = BTreeMap::new();

    for container in containers {
        for (name, endpoint) in &container.endpoints {
            let (Some(id), Some(network_id), Some(address)) =
                (&endpoint.id, &endpoint.network_id, endpoint.address)
            else {
                continue;
            };

            let member = RunningEndpoint {
                container: container.name().to_owned(),
                network_name: name.clone(),
                network_id: network_id.clone(),
                address: Cidr {
                    addr: address.into(),
                    prefix_len: endpoint.prefix_len.min(32),
                },
            };
            all.insert(id.clone(), member);
        }
    }

    all
}

impl Plugin<Endpoints> {
    /// Checks the running containers at intervals, and whenever the named networks change. Never
    /// returns.
    pub(crate) async fn cut_off_strays(&self) {
        let mut changes = self.backend.control().node.network_changes();
        let mut cut_off = BTreeSet::new();
        let mut unused = UnusedAddresses::default();
        let mut pause = MIN_PAUSE;

        loop {
            match self.check_members(&mut cut_off, &mut unused).await {
                Ok(()) => availability::report(UNCHECKED, Ok(())),
                Err(PluginRefusal::Network(error)) => availability::report(UNCHECKED, Err(&error)),
                Err(error) => tracing::debug!(%error, "{UNCHECKED}"),
            }

            tokio::time::sleep(MIN_PAUSE).await;
            tokio::select! {
                _ = changes.changed() => {}
                () = tokio::time::sleep(pause) => {}
            }
            pause = (pause * 2).min(MAX_PAUSE);
        }
    }

    /// Checks all running containers once, and disconnects those with a conflict. `cut_off` tracks
    /// the IDs of the disconnected endpoints, which `doctor` reports.
    async fn check_members(
        &self,
        cut_off: &mut BTreeSet<EndpointId>,
        unused: &mut UnusedAddresses,
    ) -> Result<(), PluginRefusal> {
        if self.networks.ids().is_empty() {
            let records = self
                .backend
                .records(|record: &Record| record.runtime == Runtime::Plugin)
                .await;
            if records.is_empty() && cut_off.is_empty() {
                return Ok(());
            }
            self.look_up().await?;
        }

        let containers = containers::list(self.engine()?, Selection::Running).await?;
        let mut members = members(&containers);
        self.rename_bridged(&mut members);
        let ports = members.keys().map(|id| plugin_pair::port(id.as_str()));
        self.backend.confirm_docker_ports(&ports.collect()).await?;

        for gone in cut_off.extract_if(.., |id| !members.contains_key(id)) {
            problems::set_notice(gone.as_str(), None);
        }

        let owners = self.backend.control().owners().await.map_err(Error::from)?;
        let owned: BTreeSet<_> = owners
            .iter()
            .flat_map(|(_, all)| all)
            .map(|cidr| cidr.addr)
            .collect();
        members.retain(|_, member| self.networks.contains(&member.network_id));
        let checks: Vec<_> = members
            .iter()
            .map(|(id, member)| self.fault(id, member, &owned))
            .collect();
        let faults = join_all(checks).await;

        for ((id, member), fault) in members.iter().zip(faults) {
            let Some(why) = fault else { continue };

            let RunningEndpoint {
                container,
                network_name,
                ..
            } = member;
            let is_new = cut_off.insert(id.clone());

            if let Err(error) = self.backend.delete_endpoint(id).await {
                let text = format!(
                    "cannot cut off container {container} from Docker's network {network_name} ({why}): {error}"
                );
                problems::set_notice(id.as_str(), Some(Notice::FaultyNetwork(text)));
                continue;
            }
            self.end_services(id).await;

            if is_new {
                tracing::warn!(error = %why, %container, network = %network_name, "cut off a container");
            }

            let notice = Notice::Disconnected {
                name: container.clone(),
                network: network_name.clone(),
                reason: why.to_string(),
            };
            problems::set_notice(id.as_str(), Some(notice));
        }

        self.release_leaked(&containers, unused).await
    }

    /// Re-keys the endpoints on Docker's bridges by the ID that weave derives from their address,
    /// instead of Docker's endpoint ID.
    fn rename_bridged(&self, members: &mut BTreeMap<EndpointId, RunningEndpoint>) {
        for (id, member) in std::mem::take(members) {
            let is_bridged = self
                .networks
                .get(&member.network_id)
                .is_some_and(|known| known.is_bridge());
            let id = if is_bridged {
                EndpointId::new(docker_veth::endpoint_id(member.address.addr.into()))
            } else {
                id
            };
            members.insert(id, member);
        }
    }

    /// Returns the reason why an endpoint must be disconnected, if any. Disconnecting cannot be
    /// undone, so errors that may be temporary don't count. `owned` is the set of addresses
    /// allocated on this host.
    async fn fault(
        &self,
        id: &EndpointId,
        member: &RunningEndpoint,
        owned: &BTreeSet<Address>,
    ) -> Option<PluginRefusal> {
        let address = member.address;
        let checked = self.check_endpoint(&member.network_id, &[address]).await;
        let known = self.networks.get(&member.network_id)?;

        match checked {
            Ok(()) => {}
            Err(why @ (PluginRefusal::Overlap(_) | PluginRefusal::SubnetOf(..))) => {
                return Some(why);
            }
            Err(
                why @ (PluginRefusal::Outside(_)
                | PluginRefusal::Named(RequestError::BadRequest(_))),
            ) => {
                let is_on_named = self.backend.networks().at(address.ip()).is_some();
                return (is_on_named || was_isolated(&known)).then_some(why);
            }
            Err(_) => return None,
        }

        let is_allocated = known.is_named() || known.kind == DockerNetworkKind::Default;
        if !is_allocated || owned.contains(&address.addr) {
            return None;
        }

        // The allocator has no record of the address, so claim it again. Docker deletes an endpoint
        // before it releases the address, so holding the endpoint's lock ensures that the release
        // comes after the claim.
        let slot = self.backend.lock(&plugin_pair::port(id.as_str())).await;
        if slot.record().is_some() {
            let claimed = timeout(CLAIM_TIMEOUT, self.backend.claim(address)).await;
            if !matches!(claimed, Ok(Err(PluginRefusal::Allocator(_)))) {
                return None;
            }
        }

        // A failed claim doesn't prove a conflict: it also fails while the host that owns the range
        // is unreachable. Check that another host really uses the address.
        let is_used = self
            .backend
            .control()
            .node
            .is_used_remotely(address.ip())
            .await
            .ok()?;

        is_used.then_some(PluginRefusal::InUse(address.ip()))
    }
}

/// Returns whether all containers of a Docker network are known to have been on a named network.
/// That may not be true for a network that Weave Net created.
fn was_isolated(known: &DockerNetworkRecord) -> bool {
    known.held.is_some() && known.subnets.len() == 1
}
