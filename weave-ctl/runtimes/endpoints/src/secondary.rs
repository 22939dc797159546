//! Adopts and releases a container's [secondary ports](weave_container_net::secondary): the host
//! ends of interfaces that other programs gave it, such as Docker's `eth0`.

use weave_container_net::secondary;
use weave_host_net::marks::DeviceMark;
use weave_host_net::weave_link::WeaveLink;
use weave_netlink::link::Link;
use weave_netlink::{NetError, Netns};
use weave_reconciler::{Admission, PendingInterface};

use crate::record::is_runtime_id;
use crate::{EndpointContainer, Endpoints, EndpointsState, Error};

impl Endpoints {
    /// Waits until network policy applies to all interfaces of the container behind a port, and to
    /// those that it is about to get. The container loses its guard in `namespaces` unless it has
    /// rules.
    ///
    /// # Errors
    /// If there is no such port, or its rules cannot be enforced.
    pub async fn admit_secondary_ports(
        &self,
        port: &str,
        pending: Vec<PendingInterface>,
        namespaces: Vec<Netns>,
    ) -> Result<(), Error> {
        let admission = Admission {
            pending,
            namespaces,
            ..Admission::of(self.netlink().link(port).await?.index)
        };

        self.control().host.admit(admission).await?;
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
        let Some(ns) = namespace.open().await? else {
            return Ok(());
        };

        Ok(self.control.host.release_container(&ns).await?)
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
                Some(namespace) => match namespace.at_path()? {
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
