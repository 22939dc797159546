//! Errors of attaching and detaching. Their texts are for the user.

use std::net::IpAddr;
use std::time::Duration;

use weave_api_types::v1::{self, ErrorCode};
use weave_container_net::ContainerError;
use weave_host_net::bandwidth::InvalidLimit;
use weave_netlink::NetError;
use weave_reconciler::AdmissionError;
use weave_types::ipv6_range::ImpliedAddress;
use weave_types::network::NetworkName;

use weave_node::RequestError;

/// Failed request about a container's interface.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The kernel has refused.
    #[error(transparent)]
    Net(#[from] NetError),
    /// The container has ended, or cannot be found.
    #[error(transparent)]
    Container(ContainerError),
    /// The allocator, network policy or the disk has refused.
    #[error(transparent)]
    Control(#[from] RequestError),
    /// One of the requested addresses could not be obtained.
    #[error("{source}")]
    Address {
        /// Position among the wanted addresses.
        position: usize,
        /// Reason.
        source: Box<Error>,
    },
    /// A given address belongs to another owner.
    #[error("Unable to claim: {0}")]
    Claim(RequestError),
    /// A given address is one that weave derives from an IPv4 address.
    #[error(transparent)]
    Implied(#[from] ImpliedAddress),
    /// A given address, subnet or MTU cannot work.
    #[error(transparent)]
    Unusable(#[from] weave_types::usable::UnusableValue),
    /// An image has requested an address that is already in use. The field says who uses it.
    #[error(
        "the image asks for an address that {0} has: choose another one with '-e WEAVE_CIDR=…'"
    )]
    InUse(&'static str),
    /// A service cannot get back an address that it has had.
    #[error("another container has {0} now")]
    NotVacant(IpAddr),
    /// An image has asked for a named network, or for addresses of their pool.
    #[error(
        "an image cannot choose a named network, or addresses of their pool: give '-e WEAVE_CIDR=…' with a value that differs from the image's"
    )]
    NetworkOfImage,
    /// No network has this name.
    #[error("there is no network {0}: create it with 'weave network create {0}'")]
    NoNetwork(NetworkName),
    /// An address would put a container on a different network than the one chosen for it.
    #[error(
        "{ip} is on the network {found}, not on {meant}: choose another address or subnet; see 'weave network ls'"
    )]
    OtherNetwork {
        /// Requested address.
        ip: IpAddr,
        /// Network that the address is on.
        found: String,
        /// Network that was chosen for the container.
        meant: String,
    },
    /// The daemon allocates no addresses.
    #[error("IP address allocation must be enabled to use 'net:'")]
    NoAllocation,
    /// The time limit for an address has passed.
    #[error("no address after {} s: {reason}", waited.as_secs())]
    NoAddress {
        /// Time of the wait.
        waited: Duration,
        /// Cause and remedy.
        reason: String,
        /// Whether the request could succeed once another host connects.
        needs_peer: bool,
    },
    /// The labels break a rule of network policy, which the text names.
    #[error("{0}")]
    Labels(weave_policy::PolicyError),
    /// The labels of a container set an invalid bandwidth limit.
    #[error("label weave.rate or weave.burst: {0}")]
    Limit(#[from] InvalidLimit),
    /// The label of a container allows invalid source addresses.
    #[error("label weave.allow-source: {0}")]
    Sources(#[from] weave_types::sources::InvalidSources),
    /// A container has reached the limit on names added with `dns-add`.
    #[error("{0} has too many added names: remove some with 'weave dns-remove'")]
    TooManyNames(String),
    /// The command has given labels to a container that gets them from elsewhere.
    #[error(
        "{0} gets its labels from its runtime: use 'docker run --label KEY=VALUE --label weave.namespace=NAME', or kubectl"
    )]
    LabelledByRuntime(String),
    /// The command would remove an interface that a runtime has asked for.
    #[error(
        "the interface of {0} belongs to its runtime: use 'docker network disconnect' or 'podman network disconnect'"
    )]
    OwnedByRuntime(String),
    /// A name matches several containers, which are listed.
    #[error("{0} stands for several containers; give one of these: {list}", list = .1.join(", "))]
    Ambiguous(String, Vec<String>),
    /// The container has no hosts file to rewrite.
    #[error("container {0} has no hosts file of its own: attach it without --rewrite-hosts")]
    NoHostsFile(String),
    /// The daemon cannot open the container's network namespace.
    #[error(
        "the network namespace {0} has ended, or is hidden from the daemon, which needs the host's processes and /run/netns"
    )]
    NoNamespace(String),
    /// The number of records has reached its limit.
    #[error("the record of attached containers is full: remove stopped containers")]
    Full,
    /// The record names an interface of the host that isn't one of weave's.
    #[error("{0:?} cannot be a container's port: its name must start with vethwepl or vethwl")]
    ForeignPort(String),
    /// The disk fails, so that addresses could not be released.
    #[error("the daemon cannot save changes now: {0}")]
    CannotSave(RequestError),
}

/// Keeps errors of the kernel in [`Error::Net`], so that callers need to match only one variant.
impl From<ContainerError> for Error {
    fn from(error: ContainerError) -> Self {
        match error {
            ContainerError::Net(error) => Self::Net(error),
            error => Self::Container(error),
        }
    }
}

impl From<AdmissionError> for Error {
    fn from(error: AdmissionError) -> Self {
        match error {
            _ if error.is_gone() => Self::Net(NetError::NotAttached),
            AdmissionError::Net(error) => Self::Net(error),
            AdmissionError::Control(error) => Self::Control(error),
        }
    }
}

impl From<Error> for v1::Error {
    fn from(error: Error) -> Self {
        let code = match (&error, error.cause()) {
            (Error::NoAddress { .. }, _) => ErrorCode::AddressTimeout,
            (Error::CannotSave(_), _) | (_, Some(RequestError::NotSaved(_))) => ErrorCode::NotSaved,
            (_, Some(RequestError::Stopping)) => ErrorCode::Stopping,
            _ => ErrorCode::Rejected,
        };
        code.error(error)
    }
}

impl Error {
    /// Returns the failure of the control plane behind this error, if there is one.
    fn cause(&self) -> Option<&RequestError> {
        match self {
            Self::Address { source, .. } => source.cause(),
            Self::Control(error) | Self::Claim(error) => Some(error),
            _ => None,
        }
    }

    /// Returns whether the same request may succeed later.
    #[must_use]
    pub fn is_temporary(&self) -> bool {
        matches!(self, Self::NoAddress { .. })
            || matches!(
                self.cause(),
                Some(RequestError::NotSaved(_) | RequestError::Stopping)
            )
    }

    /// Returns whether the request has failed because the disk is full or broken.
    #[must_use]
    pub fn is_not_saved(&self) -> bool {
        matches!(self.cause(), Some(RequestError::NotSaved(_)))
    }

    /// Returns whether the end of the container has cancelled the request.
    #[must_use]
    pub fn is_cancelled(&self) -> bool {
        self.cause() == Some(&RequestError::Cancelled)
    }

    /// Returns whether the daemon stopped during the request, so the caller can retry with the next
    /// daemon.
    #[must_use]
    pub fn is_stopping(&self) -> bool {
        self.cause() == Some(&RequestError::Stopping)
    }
}
