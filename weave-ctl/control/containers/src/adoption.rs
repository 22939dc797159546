//! Plans for the start of an endpoint on a named network (control.md 4.12).
//!
//! A named network is an ordinary Docker bridge for which weave is only the IPAM driver. Docker's
//! only call is therefore `RequestAddress`, which doesn't say which container it is for. Before
//! answering, weave prepares every container that is currently starting. Afterwards it waits for
//! the veth that Docker creates, finds its container, and *adopts* the veth by moving it to the
//! weave bridge. Until then, the veth has no connectivity.

use crate::start::StartStage;
use crate::{ContainerId, DockerNetworkId, EndpointId, SavedContainer, StartRefusal, StartStep};

/// What is known about an endpoint on a named network when Docker calls `RequestAddress`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AddressRequest {
    /// ID that weave has made up for the endpoint, since Docker passes none. A later endpoint with
    /// the same address gets the same ID.
    pub endpoint: EndpointId,
    /// Docker's ID of the network.
    pub network_id: DockerNetworkId,
    /// Address that Docker is about to get, with the prefix length of the subnet.
    pub address: weave_types::address::Cidr,
    pub mac: [u8; 6],
    /// Whether network policy has, or may have, any rule on this host.
    pub host_has_rules: bool,
}

/// A container that Docker is starting on a named network, and that the address request may
/// therefore be for.
#[derive(Clone, Debug)]
pub struct StartingContainer {
    pub id: ContainerId,
    pub name: String,
    /// Whether the container is described by Docker 28 or later, which creates a container's
    /// namespace before its interfaces.
    pub gets_namespace_first: bool,
    /// Whether the container must be kept from Docker's DNS server, which would forward its queries
    /// from the host and so bypass its rules. This is true of every container with the label
    /// `weave.egress`.
    pub limits_lookups: bool,
    /// Whether network policy restricts the container, or might do so.
    pub is_restricted: bool,
    /// Whether it is also on a network that isn't weave's.
    pub has_other_networks: bool,
    /// Reason to refuse the container regardless of the engine's version.
    pub objection: Option<StartRefusal>,
}

impl StartingContainer {
    /// Returns whether the container needs a guard, the nftables table in its namespace that blocks
    /// unfiltered interfaces. Without one, its first packets could bypass its rules even while its
    /// weave port is closed.
    #[must_use]
    pub fn needs_guard(&self) -> bool {
        self.limits_lookups || (self.is_restricted && self.has_other_networks)
    }
}

/// Checks the starting containers whose namespaces already exist, which weave can still protect
/// from inside.
pub(crate) fn check_visible(containers: &[StartingContainer]) -> Result<(), StartRefusal> {
    match containers
        .iter()
        .find_map(|container| container.objection.clone())
    {
        Some(objection) => Err(objection),
        None => Ok(()),
    }
}

/// Checks the starting containers that have no namespace yet. Any that needs a guard is refused,
/// because nothing could block its traffic once Docker's call is answered.
pub(crate) fn check_hidden(containers: &[StartingContainer]) -> Result<(), StartRefusal> {
    check_visible(containers)?;

    match containers.iter().find(|container| container.needs_guard()) {
        Some(container) => Err(StartRefusal::EngineTooOld(container.name.clone())),
        None => Ok(()),
    }
}

/// Returns the stages that prepare all starting containers, answer Docker, and identify the
/// container that the request was for.
pub(crate) fn plan_for_answer() -> [StartStage; 5] {
    [
        StartStage::Required(StartStep::GuardStarting),
        StartStage::Optional(StartStep::ServeStarting),
        StartStage::AnswerJoin,
        StartStage::Required(StartStep::ClaimVeth),
        StartStage::Required(StartStep::FindOwner),
    ]
}

/// Returns the stages that follow once the container is identified.
pub(crate) fn plan_for_owner(
    has_namespace: bool,
    saved: Option<SavedContainer>,
) -> Vec<StartStage> {
    let adopt = StartStage::Required(StartStep::Adopt { saved });

    let before_arrival = if has_namespace {
        vec![adopt, StartStage::Optional(StartStep::AdmitOtherInterfaces)]
    } else {
        // Docker's call is already answered, so pausing the engine may come too late. In that case
        // the container's first packets are lost.
        vec![
            StartStage::Optional(StartStep::DelayEngine),
            adopt,
            StartStage::Optional(StartStep::WaitForEngine),
            StartStage::Optional(StartStep::ServeDns),
            StartStage::Optional(StartStep::ResumeEngine),
        ]
    };

    let after_arrival = [
        StartStage::Optional(StartStep::WaitForInterfaces),
        StartStage::Optional(StartStep::ServeDns),
        StartStage::Optional(StartStep::Announce),
    ];

    before_arrival.into_iter().chain(after_arrival).collect()
}
