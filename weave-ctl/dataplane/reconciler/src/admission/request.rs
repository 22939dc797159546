//! Requests to the owner of the ports, and their errors.

use weave_host_net::bandwidth::BandwidthLimits;
use weave_host_net::identity::PortIdentity;
use weave_netlink::{NetError, Netns};
use weave_node::RequestError;
use weave_node::policy::Labelling;
use weave_ports::Occupant;

/// Request to enforce the rules of a container's port, and to open it.
#[derive(Debug, Default)]
pub struct Admission {
    /// Interface index of the port.
    pub port: u32,
    /// Labels of the container; `None` to keep those that the port has.
    pub labelling: Option<Labelling>,
    /// Whether no container has the other end yet, and weave can still refuse the one that asks.
    pub is_vacant: bool,
    /// Bandwidth limits; `None` to keep those that the port has.
    pub limits: Option<BandwidthLimits>,
    /// Other interfaces that the container is about to get.
    pub pending: Vec<PendingInterface>,
    /// Namespaces of the container that may have a guard.
    pub namespaces: Vec<Netns>,
}

impl Admission {
    /// Returns the request that changes nothing about a port's rules.
    #[must_use]
    pub fn of(port: u32) -> Self {
        Self {
            port,
            ..Self::default()
        }
    }

    pub(super) fn occupant(&self) -> Occupant {
        match self.labelling {
            // Network policy blocks a pod until the API server has reported its labels.
            Some(Labelling::Known(_) | Labelling::PodAt(_)) => Occupant::Described,
            _ if self.is_vacant => Occupant::Expected,
            Some(Labelling::Unknown(_)) | None => Occupant::Unknown,
        }
    }
}

/// Interface that a runtime has made for a container, but not yet moved into it.
#[derive(Debug)]
pub struct PendingInterface {
    /// Name that the container's end has on the host.
    pub name: String,
    /// Addresses that it will get.
    pub identity: PortIdentity,
}

/// Reason why a port has not been opened.
#[derive(Debug, thiserror::Error)]
pub enum AdmissionError {
    /// The kernel has refused, or the port is gone.
    #[error(transparent)]
    Net(#[from] NetError),
    /// The rules cannot be enforced, or the daemon stops.
    #[error(transparent)]
    Control(#[from] RequestError),
}

impl AdmissionError {
    /// Returns whether the port has been deleted, as when its container ends.
    #[must_use]
    pub fn is_gone(&self) -> bool {
        matches!(self, Self::Net(error) if error.is_gone())
    }
}

/// Warnings for the user, or the reason why a port has not been opened.
pub type AdmissionResult = Result<Vec<String>, AdmissionError>;
