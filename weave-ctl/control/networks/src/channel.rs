//! Gossip channel `weave-networks` (control.md 11.1). Each host publishes one record with the
//! networks that it uses, and hosts send each other requests as unicasts.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use weave_mesh::channel::ChannelContext;
use weave_mesh::host_records::{HostChannel, HostRecord, HostRecordContent, HostRecords};
use weave_mesh::records::ChannelLimits;
use weave_mesh::signing::SignedSubject;
use weave_types::address::Cidr;
use weave_types::name::PeerName;
use weave_types::network::{Network, NetworkName, NetworkReference};

use crate::arbiter::ProposalVerdict;

/// Name of the mesh channel.
pub const CHANNEL: &str = "weave-networks";
/// Limits, in bytes of encoded records. The longest message has room for all records.
const LIMITS: ChannelLimits = ChannelLimits {
    message: 9 << 20,
    per_origin: 2 << 20,
    total: 7 << 20,
    reserve: 0,
};
/// Maximum number of received unicasts that are buffered until the next poll.
const MAX_MESSAGES: usize = 4096;

/// Record of one host. It is gossiped, and saved by every host.
pub(crate) type UsageRecord = HostRecord<NetworkUsage>;

/// Networks that one host uses.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct NetworkUsage {
    pub(crate) nickname: String,
    pub(crate) uses: Vec<HostNetworkUse>,
    /// Subnets that would be valid for a named network, but in which this host already has
    /// addresses of the default network. New networks avoid them.
    pub(crate) occupied: BTreeSet<Cidr>,
    /// Networks that this host, if it is an admin, has seen as active. They win every conflict with
    /// an unconfirmed network, because a member could lie about a network's age.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) confirmed: Vec<NetworkDefinition>,
}

impl HostRecordContent for NetworkUsage {
    const SUBJECT: SignedSubject = SignedSubject::Networks;
    const LIMITS: ChannelLimits = LIMITS;
}

/// Network with its age, which decides conflicts. Sorts the oldest first.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct NetworkDefinition {
    /// Unix time in seconds.
    pub(crate) created: i64,
    pub(crate) network: Network,
}

/// Use of a network by one host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct HostNetworkUse {
    #[serde(flatten)]
    pub(crate) definition: NetworkDefinition,
    pub(crate) holders: BTreeSet<NetworkReference>,
}

/// Unicast between two hosts. It may be lost, so the sender repeats a request until it has an
/// effect.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum NetworkMessage {
    /// Asks the arbiter of a subnet for a new network.
    Propose(Network),
    /// Answers a proposal.
    Decide(Network, ProposalVerdict),
    /// Asks the receiver to drop its [`NetworkReference::User`] use of a network, for `weave
    /// network rm`.
    Remove(NetworkName),
}

/// State of the channel.
pub(crate) struct NetworkRecords {
    name: PeerName,
    pub(crate) hosts: HostRecords<NetworkUsage>,
    /// Hosts that own address space. They may have running containers, so their records stay valid
    /// while they are unreachable.
    owners: BTreeSet<PeerName>,
    messages: Vec<(PeerName, NetworkMessage)>,
}

impl NetworkRecords {
    pub(crate) fn new(name: PeerName, nickname: String, saved: &[String]) -> Self {
        let empty = NetworkUsage {
            nickname,
            ..NetworkUsage::default()
        };
        Self {
            name,
            hosts: HostRecords::new(name, empty, saved),
            owners: BTreeSet::new(),
            messages: Vec::new(),
        }
    }

    /// Returns whether anything has arrived that was not taken yet.
    pub(crate) fn has_news(&self) -> bool {
        self.hosts.has_changed() || !self.messages.is_empty()
    }

    pub(crate) fn take_messages(&mut self) -> Vec<(PeerName, NetworkMessage)> {
        std::mem::take(&mut self.messages)
    }

    /// Sends a message to a host, which may be this one. It is lost if no route leads there.
    pub(crate) fn send(
        &mut self,
        out: &mut dyn ChannelContext,
        to: PeerName,
        message: NetworkMessage,
    ) {
        if to == self.name {
            self.messages.push((to, message));
        } else {
            #[expect(
                clippy::let_underscore_must_use,
                reason = "without an answer, the host asks again"
            )]
            let _ = out.unicast(to, weave_types::to_json(&message).into_bytes());
        }
    }

    /// Sets the owners of address space, and drops the records of hosts that have left.
    pub(crate) fn set_owners(&mut self, out: &dyn ChannelContext, owners: BTreeSet<PeerName>) {
        self.owners = owners;

        let gone: Vec<_> = self
            .hosts
            .all()
            .map(|record| record.peer)
            .filter(|peer| !out.is_known(*peer) && !self.outlives_peer(*peer))
            .collect();
        for peer in gone {
            self.hosts.forget(peer);
        }
    }
}

impl HostChannel for NetworkRecords {
    type Content = NetworkUsage;

    fn hosts(&self) -> &HostRecords<NetworkUsage> {
        &self.hosts
    }

    fn hosts_mut(&mut self) -> &mut HostRecords<NetworkUsage> {
        &mut self.hosts
    }

    fn outlives_peer(&self, peer: PeerName) -> bool {
        // Keep all records while no owners are known, because a new host may receive the records
        // before the ring.
        self.owners.contains(&peer) || self.owners.is_empty()
    }

    fn on_request(&mut self, from: PeerName, payload: &[u8]) {
        if self.messages.len() < MAX_MESSAGES
            && let Ok(message) = serde_json::from_slice(payload)
        {
            self.messages.push((from, message));
        }
    }

    /// Does nothing, because the list of owners may be out of date. [`Self::set_owners`] drops the
    /// record later.
    fn on_departure(&mut self, _: PeerName) {}
}
