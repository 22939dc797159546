//! Requests of clients, and their answers.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use serde_json::Value;
use weave_api_types::v1::cluster::{
    AppliedRevocation, HostGrants, InvitationList, Locked, PasswordFinished, PasswordProgress,
    Recovered, Revoked,
};
use weave_api_types::v1::{self, ErrorCode};
use weave_ipam::Recovery;
use weave_ipam::adopt::AdoptionOutcome;
pub use weave_ipam::operations::RequestId;
use weave_ipam::operations::{AddressPreference, ClaimOptions, IpamError};
use weave_membership::nodes::{NodeIdentity, NodeList};
use weave_mesh::crypto::Password;
use weave_mesh::targets::ResolvedPeer;
use weave_names::entry::{DnsEntryId, DnsEntryState, NameScope};
use weave_names::names::NameFilter;
use weave_policy::records::Endpoint;
use weave_types::address::{Address, Cidr};
use weave_types::network::Network;
use weave_types::owner::OwnerId;

use crate::policy::{PolicyRequest, PolicyView};
use crate::{NodeReport, ReportDetail, TrustRequest};

/// Request to a node. The reply is [`Reply::Done`] unless a variant names another one. It is sent
/// once the request's changes are saved.
pub enum NodeRequest {
    /// Allocates an address and replies with [`Reply::Address`]. A `subnet` of `None` means the
    /// default subnet. A container's addresses are released when it exits.
    ///
    /// If `early` is set, the reply does not wait for the disk. Use [`NodeRequest::Confirm`] to
    /// wait for that later.
    Allocate {
        owner: OwnerId,
        subnet: Option<Cidr>,
        preference: AddressPreference,
        is_container: bool,
        early: bool,
    },
    /// Waits until an address that was allocated early is saved.
    Confirm {
        owner: OwnerId,
        cidr: Cidr,
    },
    /// Records an address that the client has chosen.
    Claim {
        owner: OwnerId,
        cidr: Cidr,
        options: ClaimOptions,
    },
    /// Replies with the owner's [`Reply::Addresses`] in `subnet`, or in the default subnet if that
    /// is `None`.
    Lookup {
        owner: OwnerId,
        subnet: Option<Cidr>,
    },
    /// Replies with the owner's [`Reply::Addresses`] in all subnets, including those not saved yet.
    /// The list is empty if address allocation is disabled.
    AddressesOf(OwnerId),
    /// Returns all owners: [`Reply::Owners`].
    Owners,
    /// Returns the addresses in use here that belong to other peers: [`Reply::Recoveries`].
    Recoveries,
    /// Releases one address of an owner, or all if `addr` is `None`, and removes their DNS names.
    Release {
        owner: OwnerId,
        addr: Option<Address>,
    },
    /// Same as [`NodeRequest::Release`], but succeeds if there is nothing to release.
    ReleaseOwned {
        owner: OwnerId,
        addr: Option<Address>,
    },
    /// Reserves an address without an owner, if it is free in this host's space, until another
    /// container needs it. [`Reply::Flag`] says whether it was reserved.
    TakeFree(Cidr),
    /// Names a reserved address that its holder gives up to a claim.
    MarkYielding(Address),
    /// Avoids giving an address to other containers for the given time after its release, unless no
    /// other address is free.
    Spare(Address, Duration),
    /// Waits until the address ring exists.
    Prime,
    /// Joins the address ring of a peer with another ring: [`Reply::Adopted`].
    Adopt(Option<String>),
    /// Gives all address space to another peer.
    Depart,
    /// Gives up the lease of an ephemeral host, so that its lease server removes it. The host must
    /// already have stopped using its addresses.
    Leave,
    /// Lets a host that was restored from a backup resume normal operation. With `force`, it does
    /// so even if some hosts have not answered.
    ConfirmRestore {
        force: bool,
    },
    /// Takes over the address space of a peer that has left: [`Reply::Removed`].
    RemovePeer {
        peer: String,
        force: bool,
    },
    /// Request about a named network. A request that reserves a network is answered with
    /// [`Reply::Network`]. The reply does not wait for the disk; use [`NodeRequest::Flush`] for
    /// that.
    Network(weave_networks::NetworkRequest),
    /// Adds peers to dial.
    Connect(PeersToDial),
    /// Stops dialling peers, given as the user wrote them.
    Forget(Vec<String>),
    /// Starts a change of the password: [`Reply::PasswordProgress`].
    ChangePassword(Password),
    /// Stops accepting the previous password, and replies with [`Reply::PasswordFinished`]. With
    /// `force`, it does so even if neighbours still use that password.
    FinishPassword {
        force: bool,
    },
    /// Replaces the peers of a Kubernetes cluster, and returns what this node has to publish:
    /// [`Reply::NodeIdentity`].
    SetNodes(NodeList),
    /// Command about host keys.
    Trust(TrustRequest),
    /// Asks the hosts that have not confirmed a change yet, and lists them.
    Confirmations(crate::trust::RosterChange),
    /// Registers a DNS name. With `unless_removed`, a name that the user has removed is skipped.
    AddName {
        owner: OwnerId,
        /// Scope of the name. `None` uses the scope of the container that has `addr`.
        scope: Option<NameScope>,
        addr: IpAddr,
        name: String,
        unless_removed: bool,
    },
    RemoveNames(NameFilter),
    /// Returns the DNS names of all hosts: [`Reply::Names`].
    Names,
    Policy(PolicyRequest),
    /// Saves a value of another part of the daemon together with the node's own; `None` removes the
    /// key.
    Save {
        key: String,
        value: Option<Value>,
    },
    /// Waits until names, policies and other values are saved.
    Flush,
    /// Tries again to save, after a failure of the disk.
    RetryDisk,
    /// Waits until the start is complete.
    Started,
    /// Returns [`Reply::Report`].
    Report(ReportDetail),
}

impl NodeRequest {
    /// Returns whether the request must wait until startup is complete, because its answer depends
    /// on peers or attached containers that a starting node does not know yet.
    pub(crate) fn waits_for_start(&self) -> bool {
        match self {
            Self::Policy(request) => request.waits_for_start(),
            Self::Connect(_)
            | Self::Forget(_)
            | Self::SetNodes(_)
            | Self::Flush
            | Self::RetryDisk
            | Self::Report(_) => false,
            _ => true,
        }
    }
}

/// Peers to dial.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PeersToDial {
    /// Peers that were given as addresses.
    pub known: Vec<ResolvedPeer>,
    /// Peers whose host names have to be looked up.
    pub names: Vec<String>,
    /// Whether all earlier targets are forgotten.
    pub replace: bool,
}

impl PeersToDial {
    /// Returns the peers as the user wrote them.
    pub fn texts(&self) -> impl Iterator<Item = &String> {
        self.known.iter().map(|peer| &peer.text).chain(&self.names)
    }
}

/// Failed request. The HTTP interface sends the text as the body of its response.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RequestError {
    /// The request is invalid, or not possible in this state.
    #[error("{0}")]
    BadRequest(String),
    /// The host has refused the change.
    #[error("{0}")]
    Internal(String),
    /// The change could not be written to disk.
    #[error("{0}")]
    NotSaved(String),
    /// The container has ended meanwhile (control.md 1.10).
    #[error("cancelled")]
    Cancelled,
    #[error("weave is stopping")]
    Stopping,
}

impl RequestError {
    /// Returns [`Self::BadRequest`] with the text of an error.
    pub fn bad(error: impl std::fmt::Display) -> Self {
        Self::BadRequest(error.to_string())
    }

    /// Returns [`Self::Internal`] with the text of an error.
    pub fn internal(error: impl std::fmt::Display) -> Self {
        Self::Internal(error.to_string())
    }
}

impl From<RequestError> for v1::Error {
    fn from(error: RequestError) -> Self {
        let code = match error {
            RequestError::BadRequest(_) | RequestError::Cancelled => ErrorCode::Rejected,
            RequestError::Internal(_) => ErrorCode::Internal,
            RequestError::NotSaved(_) => ErrorCode::NotSaved,
            RequestError::Stopping => ErrorCode::Stopping,
        };
        code.error(error)
    }
}

impl From<IpamError> for RequestError {
    fn from(error: IpamError) -> Self {
        match error {
            IpamError::NotSaved => Self::NotSaved(error.to_string()),
            error => Self::bad(error),
        }
    }
}

/// Answer with the request that it belongs to.
pub(crate) type Answer = (RequestId, Result<Reply, RequestError>);

/// Defines [`Reply`], with conversions from and to the value of each variant.
macro_rules! replies {
    ($($(#[$doc:meta])* $variant:ident($value:ty),)*) => {
        /// Result of a [`NodeRequest`].
        pub enum Reply {
            $($(#[$doc])* $variant($value),)*
        }

        $(
            impl From<$value> for Reply {
                fn from(value: $value) -> Self {
                    Self::$variant(value)
                }
            }

            impl TryFrom<Reply> for $value {
                type Error = RequestError;

                fn try_from(reply: Reply) -> Result<Self, RequestError> {
                    match reply {
                        Reply::$variant(value) => Ok(value),
                        _ => Err(RequestError::internal(concat!("the reply is not ", stringify!($variant)))),
                    }
                }
            }
        )*
    };
}

replies! {
    Done(()),
    Address(Cidr),
    Addresses(Vec<Cidr>),
    /// Owners with their addresses.
    Owners(Vec<(OwnerId, Vec<Cidr>)>),
    Recoveries(BTreeMap<Address, Recovery>),
    Adopted(AdoptionOutcome),
    /// Number of addresses that were taken over; `None` without address allocation.
    Removed(Option<u32>),
    Network(Network),
    PasswordProgress(PasswordProgress),
    PasswordFinished(PasswordFinished),
    Invitations(InvitationList),
    Revoked(Revoked),
    HostGrants(HostGrants),
    AppliedRevocation(AppliedRevocation),
    /// Nicknames of the hosts that have not confirmed a change; `None` if it is not in force.
    Unconfirmed(Option<Vec<String>>),
    NodeIdentity(NodeIdentity),
    Locked(Locked),
    Recovered(Recovered),
    Names(Vec<(DnsEntryId, DnsEntryState)>),
    /// Warnings for the user.
    Warnings(Vec<String>),
    Policy(Box<PolicyView>),
    /// Container behind a port, if known.
    Labels(Option<Endpoint>),
    Flag(bool),
    Report(Box<NodeReport>),
}
