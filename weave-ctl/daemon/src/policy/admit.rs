//! Admission of a new container: its rules are in the kernel before its interface comes up.

use std::collections::BTreeSet;
use std::net::IpAddr;

use weave_api::backend::BackendError;
use weave_cni::request::Request;
use weave_docker::DockerContainer;
use weave_net::attach::{AttachRequest, Attached, attach_admitted};
use weave_net::link::Link;
use weave_net::marks::Mark;
use weave_net::{NetError, Netlink, container, underlay};
use weave_policy::records::Endpoint;
use weave_policy::workload::{Labels, Workload, check_name};

use super::discover::LABELS_LOST;
use super::{Description, unix_ms};
use crate::calls::send;
use crate::core::Daemon;
use crate::event::{CallPhase, Events};

impl Description {
    /// Describes a container by its labels. With `None`, the container keeps the labels that it has. Those with the
    /// keys `inherited` may come from its image.
    pub(crate) fn of_container(
        name: &str,
        labels: Option<Labels>,
        inherited: &BTreeSet<String>,
    ) -> Result<Self, String> {
        let wrap = if labels.is_some() {
            Self::Known
        } else {
            Self::Default
        };
        Ok(wrap(Endpoint::of_container(Workload::of_docker(
            name,
            labels.unwrap_or_default(),
            inherited,
        )?)))
    }

    /// Describes the container of a CNI request. Outside Kubernetes, its labels are those in the network's configuration.
    pub(crate) fn of_cni(request: &Request, is_kubernetes: bool) -> Result<Self, String> {
        let [namespace, name, uid] = &request.pod;
        if is_kubernetes && !name.is_empty() {
            check_name(namespace).and(check_name(name))?;
            return Ok(Self::Known(Endpoint::of_pod(namespace, name, uid)));
        }
        let id: String = request.attachment.container.chars().take(12).collect();
        Self::of_container(
            if name.is_empty() { &id } else { name },
            Some(request.config.labels()),
            &BTreeSet::new(),
        )
    }

    pub(crate) fn of_docker(container: &DockerContainer) -> Result<Self, String> {
        Self::of_container(
            &container.name,
            Some(container.labels.clone()),
            &container.inherited_labels(),
        )
    }
}

/// Attaches a container, which can send and receive only once its rules are enforced.
pub(crate) async fn attach(
    nl: &Netlink,
    events: &Events,
    request: &AttachRequest,
    description: Description,
) -> Result<Attached, NetError> {
    attach_admitted(nl, request, |port| async {
        admit(events, port, description)
            .await
            .map(drop)
            .map_err(|why| why.to_string())
    })
    .await
}

/// Waits until source validation and network policy apply to a port, and other hosts know its container. Returns warnings.
///
/// # Errors
/// Fails if the container must not be attached, because its rules cannot be enforced.
pub(super) async fn admit(
    events: &Events,
    port: Link,
    description: Description,
) -> Result<Vec<String>, BackendError> {
    let (new, is_marked) = (description.clone(), port.marks.contains(&Mark::Labelled));
    let checked = events.ask(CallPhase::Started, move |daemon, answer| {
        let ports = &daemon.policy.ports;
        let is_unknown = ports.get(port.index).is_none_or(|port| port.endpoint.is_none());
        send(
            answer,
            Ok(match new {
                // The request keeps the labels that the container has, so it must not replace lost ones by none.
                Description::Default(_) if is_marked && is_unknown => (
                    Description::Unknown,
                    Some(format!("the container's labels are unknown: {LABELS_LOST}")),
                ),
                new => {
                    let lost = ports.lost_labels(port.index, &new);
                    (new, lost)
                }
            }),
        )
    });
    let (description, lost) = if port.up || is_marked {
        checked.await?
    } else {
        (description, None)
    };
    let admitted = events.ask(CallPhase::Started, move |daemon, answer| {
        daemon.set_namespace(port.index, port.peer_nsid);
        daemon.add_port(&port.name, port.index, port.alias.as_deref());
        daemon
            .policy
            .ports
            .seen(port.index, &port.name, port.alias.as_deref(), port.peer_nsid);
        daemon.describe_port(port.index, description);
        daemon.answer_when_enforced(Some(port.index), answer);
    });
    Ok(admitted.await?.into_iter().chain(lost).collect())
}

/// Checks an address that an image has chosen for the container with this name and ID. The allocator knows
/// only the addresses of its range.
///
/// # Errors
/// Names the user of the address: this host, one of its containers, or, as far as it is known, one of another host.
pub(crate) async fn check_unused(
    nl: &Netlink,
    events: &Events,
    (name, id): (String, String),
    address: IpAddr,
) -> Result<(), String> {
    let own = underlay::addresses(nl).await.map_err(|e| e.to_string())?;
    let is_of_host = own.iter().any(|(_, own)| *own == address);
    let user = events.ask(CallPhase::Started, move |daemon, answer| {
        // The container may be attached already, and the port of its previous run may still exist.
        let is_own = |port: &super::ports::Port| {
            port.endpoint
                .as_ref()
                .is_some_and(|known| known.workload.name == name)
                || container::from_host_end(&port.name).is_some_and(|owner| owner.id == id)
        };
        let mut local = daemon.policy.ports.iter().map(|(_, port)| port);
        let mut remote = daemon.channels.policy.records.remote_endpoints();
        let is_used = local.any(|port| port.addresses().contains(&address) && !is_own(port))
            || remote.any(|(_, other)| other.addresses.contains(&address));
        send(answer, Ok(is_used))
    });
    let user = match user.await.map_err(|e| e.to_string())? {
        true => "another container",
        false if is_of_host => "this host",
        false => return Ok(()),
    };
    Err(format!(
        "the image asks for an address that {user} has: choose another one with '-e WEAVE_CIDR=…'"
    ))
}

impl Daemon {
    pub(super) fn describe_port(&mut self, ifindex: u32, description: Description) {
        // The latest holder of an address wins. `since` is therefore set later than that of all earlier holders, even
        // if the clocks of their hosts are ahead. Hosts that are not present lose anyway.
        let addresses = self
            .policy
            .ports
            .get(ifindex)
            .map(super::ports::Port::addresses)
            .unwrap_or_default();
        let earlier = self.channels.policy.records.remote_endpoints();
        let earlier = earlier
            .filter(|(host, _)| self.mesh.peer(*host).is_some())
            .map(|(_, other)| other);
        let earlier =
            earlier.filter(|other| other.addresses.iter().any(|address| addresses.contains(address)));
        let since = earlier
            .map(|other| other.since.saturating_add(1))
            .fold(unix_ms(), u64::max);
        self.policy.ports.describe(ifindex, description, since);
    }
}
