//! Adopts and releases a container's [secondary ports](weave_container_net::secondary): the host
//! ends of interfaces that other programs gave it, such as Docker's `eth0`.

use weave_container_net::{container_guard, secondary};
use weave_host_net::bridge;
use weave_host_net::marks::DeviceMark;
use weave_host_net::weave_link::WeaveLink;
use weave_netlink::link::Link;
use weave_netlink::{NetError, Netns};
use weave_reconciler::PendingInterface;

use crate::record::is_runtime_id;
use crate::{EndpointContainer, Endpoints, EndpointsState, Error, Record};

impl Endpoints {
    /// Waits until network policy applies to all interfaces of the container behind a port, and to
    /// those that it is about to get.
    ///
    /// # Errors
    /// If there is no such port, or its rules cannot be enforced.
    pub async fn admit_secondary_ports(
        &self,
        port: &str,
        pending: Vec<PendingInterface>,
    ) -> Result<(), Error> {
        let EndpointsState { nl, control, .. } = &*self.0;
        let port = nl.link(port).await?;
        let ifindex = port.index;

        control.host.adopt_secondary_ports(port, pending).await?;
        if control.host.policy().may_have_rules() {
            control.node.admit_secondary_ports(ifindex).await?;
        }

        Ok(())
    }
}

impl EndpointContainer {
    /// Returns whether this is a runtime's container with the label `weave.egress`. Its labels
    /// cannot change, so its restriction lasts for its whole life.
    pub(crate) fn is_permanent_sandbox(&self) -> bool {
        let has_label = self
            .labels
            .as_ref()
            .is_some_and(|labels| labels.workload.egress.is_some());

        has_label && is_runtime_id(&self.id)
    }
}

impl EndpointsState {
    /// Removes the policy rules of a container that a command has detached, unless it has another
    /// weave interface.
    pub(crate) async fn lift_restriction(
        &self,
        container: &EndpointContainer,
    ) -> Result<(), Error> {
        let Some(namespace) = &container.namespace else {
            return Ok(());
        };
        let Some(ns) = namespace.open().await else {
            return Ok(());
        };

        let nsid = self.nl.nsid_of(&ns).await?;
        let mut links = self.nl.links().await?;
        links.retain(|link| nsid.is_some() && link.peer_nsid == nsid);
        if links.iter().any(|link| bridge::is_port(&link.name)) {
            return Ok(());
        }

        for port in links
            .into_iter()
            .filter(|link| link.has_mark(DeviceMark::Secondary))
        {
            self.control.host.release_secondary_port(port).await?;
        }

        if container_guard::exists(&ns).await? {
            container_guard::remove(&ns).await?;
        }

        Ok(())
    }

    /// Removes the guard (weave's nftables table inside the container) after a container is
    /// attached again, if its policy rules were deleted in the meantime.
    pub(crate) async fn remove_stale_guard(&self, record: &Record, ns: &Netns) {
        // Check for the guard before checking the rules. A new rule is enforced before its guard is
        // written, so this order never removes the guard of a rule that was just added.
        if !matches!(container_guard::exists(ns).await, Ok(true)) {
            return;
        }

        let removed = async {
            let port = self.nl.link(&record.port).await?;
            let world = self.control.host.policy().enforced().borrow().clone();
            if world.is_some_and(|world| !world.restricts_port(port.index)) {
                container_guard::remove(ns).await?;
            }
            Ok::<_, NetError>(())
        };

        if let Err(error) = removed.await {
            container_guard::FEATURE.record(&record.port, Err(error));
        }
    }

    /// Releases the secondary ports of containers that are detached and were never restricted by
    /// rules. A container that has merely lost its weave interface still has a record, and is
    /// skipped. `links` lists all devices of the host.
    pub(crate) async fn release_secondary_ports(&self, links: &[Link]) -> Result<(), Error> {
        for port in secondary::orphans(links) {
            if !port.has_mark(DeviceMark::Restricted) && !self.has_record_for(port).await? {
                self.control
                    .host
                    .release_secondary_port(port.clone())
                    .await?;
            }
        }

        Ok(())
    }

    async fn has_record_for(&self, port: &Link) -> Result<bool, NetError> {
        for record in self.select(|record| !record.port.is_empty()) {
            // A record without a namespace may belong to a starting container: Docker moves
            // interfaces in one at a time, and reports the container only afterwards. Count it if
            // its interface hasn't moved yet.
            let is_possible = match &record.container.namespace {
                None => self
                    .nl
                    .find_link(&record.port)
                    .await?
                    .is_none_or(|own| own.peer_nsid.is_none()),
                Some(namespace) => match namespace.at_path() {
                    Some(ns) => secondary::leads_into(&self.nl, port, &ns).await?,
                    None => false,
                },
            };
            if is_possible {
                return Ok(true);
            }
        }

        Ok(false)
    }
}
