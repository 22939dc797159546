//! Inputs and outputs of a [`Node`](crate::Node).
//!
//! The daemon reports everything that happens as a `NodeInput`, and carries out each `NodeOutput`
//! in order. These two types are the node's whole interface to sockets, the disk and the kernel.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use weave_membership::passwords::{PasswordProofs, Passwords};
use weave_membership::roster::{
    AdmissionRefusal, Applicant, Credentials, Fingerprint, PublicKey, SecretKey,
};
use weave_mesh::ConnId;
use weave_mesh::core::{self as mesh, CompletedHandshake};
use weave_mesh::crypto::SessionKey;
use weave_mesh::handshake::PeerFeatures;
use weave_paths::{PathCommand, PathInput};
use weave_types::Now;
use weave_types::address::{Address, Cidr, Range};
use weave_types::allowed::AllowedAddresses;
use weave_types::name::PeerName;
use weave_types::network::Networks;
use weave_types::owner::OwnerId;

use crate::multicast::{Filters, Groups};
use crate::names::ZoneUpdate;
use crate::policy::{PolicyInput, PolicyOutput};
use crate::{NodeRequest, Reply, RequestError, RequestId, Save, SaveFailure};

/// Current time on all clocks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Time {
    /// Monotonic time, from any origin.
    pub now: Now,
    /// Wall clock, in Unix milliseconds. It may jump.
    pub unix_ms: u64,
    /// Monotonic time since the machine has started, including times in which it was suspended.
    pub since_boot: Duration,
}

impl Time {
    /// Returns the wall clock in Unix seconds.
    pub(crate) fn unix_s(self) -> i64 {
        (self.unix_ms / 1000).cast_signed()
    }
}

/// Event that a node handles.
pub enum NodeInput {
    /// A TCP connection has completed its handshake.
    Connected(Box<NodeHandshake>),
    /// A host wants to join, with its key and the ID of a token that it has proved to know.
    /// Answered by [`ConnectionCommand::Joined`].
    Applicant(ConnId, (PublicKey, Fingerprint, Applicant)),
    /// The kernel has a lease from an earlier daemon, which ends at this [`Time::since_boot`].
    Lease(Duration),
    /// The remote has refused a handshake, and sent these roster records along with the refusal.
    Refused(Vec<String>),
    /// Event for the mesh: a received message, the end of a connection, a failed dial, the result
    /// of a lookup.
    Mesh(mesh::MeshInput),
    /// One message of [`ConnectionCommand::Send`] has been written.
    Sent(ConnId),
    Path(PathInput),
    Policy(PolicyInput),
    /// All addresses of this host.
    HostAddresses(BTreeSet<IpAddr>),
    /// Answer to [`NodeOutput::FindAttached`]: owners of attached interfaces, with their addresses.
    Attached(Vec<(OwnerId, Vec<Cidr>)>),
    /// IPv6 addresses that the containers of this host have.
    ContainerIpv6(BTreeSet<Ipv6Addr>),
    /// Multicast groups to which this host and its containers listen; `None` for all.
    Groups(Option<Groups>),
    Container(ContainerLife),
    /// Readiness of the running Docker container with this ID.
    Readiness(OwnerId, weave_names::entry::Readiness),
    /// Whether a deployment makes the container with this ID refuse connections, however ready it is.
    Refusing(OwnerId, bool),
    /// Message for the [unicast channel](crate::unicast) of a peer. It is dropped if no route leads
    /// there.
    Unicast(PeerName, Vec<u8>),
    /// Same as [`NodeRequest::Save`], for a value whose owner does not wait for the disk.
    Save(String, Option<serde_json::Value>),
    /// Reason why nothing can be saved; `None` when the disk works again. This input arrives before
    /// the result of the save that detected the change.
    Disk(Option<String>),
    /// Result of the oldest unanswered [`NodeOutput::Save`].
    Saved(Result<(), SaveFailure>),
    /// Request of a client, which [`NodeOutput::Answer`] answers unless it is cancelled. IDs are
    /// unique and not zero.
    Request(RequestId, NodeRequest),
    /// The client of a request has gone.
    Cancel(RequestId),
    /// The daemon ends. The node saves everything, and then handles only [`NodeInput::Saved`]. With
    /// `will_restart`, open requests get no answer, so that their clients repeat them.
    Stop {
        will_restart: bool,
    },
}

/// TCP connection whose handshake has succeeded.
pub struct NodeHandshake {
    pub mesh: CompletedHandshake,
    /// Address of this host in the connection; unspecified over UDP.
    pub local: IpAddr,
    /// Key of the peer and the admissions that it has presented, if the connection was made with
    /// host keys.
    pub key: Option<(PublicKey, Vec<String>)>,
    /// Session key; `None` without a password or host keys.
    pub session: Option<SessionKey>,
    /// Password proofs; `None` without a password.
    pub proofs: Option<PasswordProofs>,
    /// Whether the remote address is in one of this host's trusted subnets.
    pub is_trusted: bool,
}

/// Event from the container runtime, with container IDs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ContainerLife {
    Started(OwnerId),
    Died(OwnerId),
    Destroyed(OwnerId),
    /// Complete list of running containers. `first`: it is the first since the daemon has started.
    Running {
        ids: Vec<OwnerId>,
        first: bool,
    },
}

/// Action that a node asks for.
pub enum NodeOutput {
    Connection(ConnectionCommand),
    Path(PathCommand),
    Policy(PolicyOutput),
    /// Changes what the DNS server answers.
    Zone(ZoneUpdate),
    /// The named networks have changed.
    Networks(Arc<Networks>),
    /// A request has found no free address in this range.
    Shortage(Range),
    /// Writes to the disk. Saves are carried out in order, and each is answered by
    /// [`NodeInput::Saved`].
    Save(Save),
    Answer(RequestId, Result<Reply, RequestError>),
    /// Looks for attached containers, whose addresses may be missing from the saved state.
    FindAttached,
    /// The parts of the address range that this host owns have changed.
    OwnRanges(Vec<Cidr>),
    /// The addresses that this host may use have changed. The first flush always emits this output.
    AddressUse(AddressUse),
    /// The addresses that each host may use have changed; `None` if the cluster does not require
    /// host keys. The first flush always emits this output.
    AllowedAddresses(Option<Arc<AllowedAddresses>>),
    /// The addresses of the peers that the operator has given have changed.
    GivenPeers(Vec<SocketAddr>),
    /// The multicast groups that the neighbours need have changed.
    Multicast(Filters),
    /// A peer has sent a message to the [unicast channel](crate::unicast).
    Unicast(PeerName, Vec<u8>),
    /// This host has taken another peer name. The node has to be stopped, and a new one created
    /// from the saved state.
    Renamed,
}

/// Addresses that a host and its containers may use.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AddressUse {
    /// The host is permanent, and may use all its addresses.
    Unlimited,
    /// The host is a Kubernetes node, and may use all its addresses but these, which other nodes
    /// have now.
    AllBut(BTreeSet<Address>),
    /// The host may use only `ranges` of the subnets in `managed`, and only until `until`, a
    /// [`Time::since_boot`].
    Leased {
        until: Duration,
        ranges: Vec<Range>,
        managed: Vec<Cidr>,
    },
    /// The host may use no address, because it is ephemeral and has no lease, or is catching up
    /// after a restore.
    Forbidden,
}

impl AddressUse {
    /// Returns whether an address may be used.
    #[must_use]
    pub fn allows(&self, address: IpAddr) -> bool {
        match (self, address) {
            (Self::Forbidden, _) => false,
            (Self::AllBut(lost), IpAddr::V4(address)) => !lost.contains(&address.into()),
            (
                Self::Leased {
                    ranges, managed, ..
                },
                IpAddr::V4(address),
            ) => {
                let address = u32::from(address);
                let is_managed = managed
                    .iter()
                    .any(|subnet| subnet.range().contains(address));
                !is_managed || ranges.iter().any(|own| own.contains(address))
            }
            _ => true,
        }
    }
}

/// Command about TCP control connections.
pub enum ConnectionCommand {
    /// Dials a target. `names` are the configured peers at this address, as the user wrote them.
    Dial {
        target: SocketAddr,
        names: Vec<String>,
        effort: weave_mesh::targets::DialEffort,
    },
    /// Dials a target over UDP (wire.md 14.8). Answered by [`NodeInput::Connected`] or
    /// [`mesh::MeshInput::UdpDialFailed`].
    DialUdp {
        target: SocketAddr,
    },
    /// Sends one datagram with a low TTL. It opens a mapping in this host's NAT without reaching
    /// the target.
    OpenUdp {
        target: SocketAddr,
    },
    /// Looks up the host name of a configured peer.
    Resolve(String),
    /// Starts to read from and write to a connection that the mesh has accepted.
    Start(ConnId),
    /// Sends an encoded message, which [`NodeInput::Sent`] confirms. The node limits the number of
    /// unconfirmed ones.
    Send(ConnId, Vec<u8>),
    /// Sends a last message on a connection that has not been started.
    SendAndClose(ConnId, Vec<u8>),
    /// Answers an applicant with the records of the roster, or refuses it, and closes the
    /// connection.
    Joined(ConnId, Result<Vec<String>, AdmissionRefusal>),
    /// Reports that an overlay works on this connection, so that the memory limit for the peer's
    /// messages can be raised.
    Proven(ConnId),
    Close(ConnId),
    /// Replaces what future handshakes announce and accept.
    HandshakeConfig(Box<HandshakeConfig>),
    /// Addresses of peers, for which handshake slots are reserved.
    KnownPeers(Vec<IpAddr>),
}

/// What this host announces and accepts in a handshake.
#[derive(Debug, Clone)]
pub struct HandshakeConfig {
    /// Features to announce. `conn_id` and `trusted` have to be set for each connection.
    pub features: PeerFeatures,
    /// Accepted passwords. They are ignored if the credentials show that the cluster requires host
    /// keys.
    pub passwords: Option<Passwords>,
    /// Key of this host, and the roster.
    pub credentials: Option<Arc<Credentials>>,
    /// Key of a Kubernetes node, which it proves in its features.
    pub node_key: Option<SecretKey>,
}
