//! Applies a record to its port: MAC addresses, bandwidth limits, source addresses and labels.
//!
//! Each way of plugging in an interface leaves a new port down, and goes through `admit`. That asks
//! the owner of the ports (`weave-ports`), which opens the port once its rules are in force.

use weave_container_net::attach::{self, AttachRequest};
use weave_container_net::{docker_veth, plugin_pair};
use weave_host_net::identity::PortIdentity;
use weave_host_net::marks::DeviceMark;
use weave_host_net::weave_link::WeaveLink;
use weave_host_net::{ipv6, pair};
use weave_netlink::link::Link;
use weave_netlink::{Netlink, Netns};
use weave_node::policy::{Labelling, UnknownLabels};
use weave_policy::records::Endpoint;
use weave_reconciler::Admission;
use weave_types::address::IpNetwork;
use weave_types::name::local_unicast;

use crate::{EndpointsState, Error, Record, Runtime};

impl EndpointsState {
    pub(crate) fn attach_request<'a>(
        &'a self,
        record: &'a Record,
        ns: &'a Netns,
    ) -> AttachRequest<'a> {
        AttachRequest {
            ns,
            port: &record.port,
            interface: record.interface.clone(),
            addrs: record.own_addresses().map(|own| own.cidr).collect(),
            has_ipv6: !record.container.has_ipv6_off,
            bridge: &self.settings.bridge,
            multicast_route: record.options.multicast_route,
            sources: record.sources().clone(),
        }
    }

    /// Fills in the MAC addresses of a record. `is_new` is false if the interface already exists.
    pub(super) fn choose_macs(&self, record: &mut Record, is_new: bool) {
        // All networks share one bridge, so a MAC address from the user could collide with that of
        // another container. Use a random address on the bridge, and translate at the port.
        let is_chosen = is_new
            && record.runtime.owns_interface()
            && record.interface.mac.is_some()
            && (record.container.has_chosen_mac || !docker_veth::is_adopted(&record.port));
        let has_named_networks = self.control.node.networks().disjoint().next().is_some();
        if is_chosen && (has_named_networks || self.control.host.can_substitute_macs()) {
            record.interface.substitute_mac = Some(local_unicast(rand::random()));
        }

        // Choose the MAC address now instead of leaving it to the kernel, so that the record can be
        // saved while the interface is being created.
        record
            .interface
            .mac
            .get_or_insert(local_unicast(rand::random()));
    }

    /// Applies a record to an existing interface of Docker's plugin, and returns warnings.
    /// `has_other_sources` is true if the allowed source addresses have changed.
    pub(super) async fn update_plugin_interface(
        &self,
        record: &Record,
        ns: &Netns,
        port: &Link,
        has_other_sources: bool,
    ) -> Result<Vec<String>, Error> {
        if has_other_sources {
            // Docker has configured the interface itself, so leave its multicast settings alone.
            let mut request = self.attach_request(record, ns);
            request.interface.multicast_filter = false;
            request.multicast_route = false;

            let pair = attach::prepare_existing(&self.nl, &request).await?;
            self.admit(record, pair.port(), Some(ns)).await?;
            pair.configure().await?;
        }

        self.allow_former(record).await?;
        let warnings = self.enforce(record, Some(ns)).await?;

        // Docker asks for the addresses before it names the container, and turns IPv6 on for them.
        if record.container.has_ipv6_off {
            ipv6::disable(&Netlink::open(ns).await?, &record.interface.name).await?;
        }

        plugin_pair::set_up(ns, port, self.ipv6_range_of(record)).await?;
        self.add_former(record, ns).await?;

        Ok(warnings)
    }

    /// Makes Docker's veth the port of a record, and has it opened. Returns warnings.
    pub(super) async fn adopt_veth(
        &self,
        record: &Record,
        veth: &Link,
    ) -> Result<Vec<String>, Error> {
        let addresses = self.all_addresses(record);
        let mac = record.interface.mac.unwrap_or_default();
        let identity = PortIdentity::new(mac, addresses.iter().map(IpNetwork::ip))
            .seen_as(record.interface.substitute_mac)
            .allowing(record.sources().clone());
        docker_veth::adopt(
            &self.nl,
            veth,
            &self.settings.bridge,
            &record.port,
            &identity,
        )
        .await?;

        self.enforce(record, None).await
    }

    /// Admits the port of an interface that needs no further configuration, and marks the port as
    /// finished. Returns warnings.
    pub(crate) async fn enforce(
        &self,
        record: &Record,
        ns: Option<&Netns>,
    ) -> Result<Vec<String>, Error> {
        let port = self.nl.link(&record.port).await?;
        let warnings = self.admit(record, &port, ns).await?;

        if port.is_unfinished() {
            pair::finish(&self.nl, &port).await?;
        }
        Ok(warnings)
    }

    /// Waits until a port has the limits, source addresses and labels of its record, and is open.
    /// The container in `ns` loses its guard unless it has rules. Returns warnings.
    pub(crate) async fn admit(
        &self,
        record: &Record,
        port: &Link,
        ns: Option<&Netns>,
    ) -> Result<Vec<String>, Error> {
        let labelling = self.labelling(record, port).await?;
        let mut warnings = Vec::new();
        if let Labelling::Unknown(why @ UnknownLabels::Lost) = labelling {
            warnings.push(format!("the container's labels are unknown: {why}"));
        }

        let has_ipv6_off = record.container.has_ipv6_off;
        DeviceMark::Ipv6Off
            .set(&self.nl, port, has_ipv6_off)
            .await?;

        // Docker's plugin creates its pair before it learns of the container, and gets the call
        // `Join` before that container receives the other end.
        let is_vacant = record.runtime == Runtime::Plugin
            && !docker_veth::is_adopted(&port.name)
            && port.peer_nsid.is_none();

        let admission = Admission {
            labelling: Some(labelling),
            is_vacant,
            limits: Some(record.limits()),
            namespaces: ns.into_iter().cloned().collect(),
            ..Admission::of(port.index)
        };
        warnings.extend(self.control.host.admit(admission).await?);

        Ok(warnings)
    }

    /// Returns what network policy is told about the container of a record.
    async fn labelling(&self, record: &Record, port: &Link) -> Result<Labelling, Error> {
        let addresses = self.all_addresses(record);
        let addresses = addresses.iter().map(IpNetwork::ip).collect();

        Ok(match record.container.labels.clone() {
            Some(labels) => {
                // Mark the port itself as labelled. If the records are ever lost, the container
                // then isn't mistaken for one without labels, which no policy would select.
                let has_labels =
                    !labels.workload.labels.is_empty() || labels.workload.egress.is_some();
                DeviceMark::Labelled.set(&self.nl, port, has_labels).await?;

                Labelling::Known(Endpoint {
                    addresses,
                    ..labels
                })
            }
            None if port.has_mark(DeviceMark::Labelled) => Labelling::Unknown(UnknownLabels::Lost),
            None if self.settings.is_kubernetes => Labelling::PodAt(addresses),
            None => Labelling::Unknown(UnknownLabels::NotDescribed),
        })
    }
}
