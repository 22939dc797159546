//! Plans for the start of an endpoint on a named network (control.md 4.12).
//!
//! Such a network is a bridge of Docker, and weave is only its IPAM driver. So `RequestAddress` is
//! the only call, and it doesn't say which container asks. Before the answer, every container that
//! might ask is prepared. Afterwards weave waits for the veth that Docker makes, finds out whose it
//! is, and moves it to the weave bridge. Until then that veth leads nowhere.

use crate::start::StartStage;
use crate::{ContainerId, DockerNetworkId, EndpointId, SavedContainer, StartRefusal, StartStep};

/// What is known about an endpoint on a named network when Docker calls `RequestAddress`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AddressRequest {
    /// ID that weave has made up for the endpoint. The next endpoint with this address gets the
    /// same one.
    pub endpoint: EndpointId,
    /// Docker's ID of the network.
    pub network_id: DockerNetworkId,
    /// Address that Docker is about to get, with the prefix length of the subnet.
    pub address: weave_types::address::Cidr,
    pub mac: [u8; 6],
    /// Whether network policy has, or may have, any rule on this host.
    pub host_has_rules: bool,
}

/// Container that Docker is starting on a named network. It may be the one that asks for an
/// address.
#[derive(Clone, Debug)]
pub struct StartingContainer {
    pub id: ContainerId,
    pub name: String,
    /// Whether its description is from Docker 28 or later, which makes a container's namespace
    /// before its interfaces.
    pub gets_namespace_first: bool,
    /// Whether it must not reach Docker's DNS server, which sends its queries from the host. That
    /// holds for every sandbox.
    pub limits_lookups: bool,
    /// Whether network policy limits it, or may do so.
    pub is_restricted: bool,
    /// Whether it is also on a network that isn't weave's.
    pub has_other_networks: bool,
    /// Reason why it must not start on any engine.
    pub objection: Option<StartRefusal>,
}

impl StartingContainer {
    /// Returns whether closing its port is not enough to keep its rules from its first packet.
    #[must_use]
    pub fn needs_guard(&self) -> bool {
        self.limits_lookups || (self.is_restricted && self.has_other_networks)
    }
}

/// Checks the starting containers whose namespaces exist, and so can get a guard.
pub(crate) fn check_visible(containers: &[StartingContainer]) -> Result<(), StartRefusal> {
    match containers
        .iter()
        .find_map(|container| container.objection.clone())
    {
        Some(objection) => Err(objection),
        None => Ok(()),
    }
}

/// Checks those without a namespace. Nothing can hold them back once the call is answered.
pub(crate) fn check_hidden(containers: &[StartingContainer]) -> Result<(), StartRefusal> {
    check_visible(containers)?;

    match containers.iter().find(|container| container.needs_guard()) {
        Some(container) => Err(StartRefusal::EngineTooOld(container.name.clone())),
        None => Ok(()),
    }
}

/// Returns the stages from the preparation of the starting containers to the identification of the
/// right one.
pub(crate) fn plan_for_answer() -> [StartStage; 5] {
    [
        StartStage::Required(StartStep::GuardStarting),
        StartStage::Optional(StartStep::ServeStarting),
        StartStage::AnswerJoin,
        StartStage::Required(StartStep::ClaimVeth),
        StartStage::Required(StartStep::FindOwner),
    ]
}

/// Returns the stages after the identification.
pub(crate) fn plan_for_owner(
    has_namespace: bool,
    saved: Option<SavedContainer>,
) -> Vec<StartStage> {
    let adopt = StartStage::Required(StartStep::Adopt { saved });

    let before_arrival = if has_namespace {
        vec![adopt, StartStage::Optional(StartStep::AdmitOtherInterfaces)]
    } else {
        // The engine has its answer, so the delay may come too late. The container's first packets
        // are lost then.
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
