//! Gossip channel `weave-networks` (control.md 11.1): one record for each host, and unicasts between two.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use weave_mesh::channel::ChannelContext;
use weave_mesh::host_records::{Content, HostChannel, HostRecord, HostRecords};
use weave_mesh::records::Limits;
use weave_mesh::signing::Subject;
use weave_types::address::Cidr;
use weave_types::name::PeerName;
use weave_types::network::{Holder, Network, NetworkName};

use crate::arbiter::Verdict;

/// Name of the mesh channel.
pub const CHANNEL: &str = "weave-networks";
/// Limits, in bytes of encoded records. The longest message has room for all records.
const LIMITS: Limits = Limits {
    message: 9 << 20,
    per_origin: 2 << 20,
    total: 7 << 20,
    reserve: 0,
};
/// Maximum number of unicasts that wait for the end of a turn.
const MAX_MESSAGES: usize = 4096;

/// Record of one host. It is gossiped, and saved by every host.
pub(crate) type UsageRecord = HostRecord<Usage>;

/// Networks that one host uses.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Usage {
    pub(crate) nickname: String,
    pub(crate) uses: Vec<Use>,
    /// Subnets that a network could have, but in which the host has addresses of the default network. New networks avoid them.
    pub(crate) occupied: BTreeSet<Cidr>,
    /// Networks that an admin has found active. They win all conflicts with others, whose age a member could make up.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) confirmed: Vec<Definition>,
}

impl Content for Usage {
    const SUBJECT: Subject = Subject::Networks;
    const LIMITS: Limits = LIMITS;
}

/// Network with its age, which decides conflicts. Sorts the oldest first.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Definition {
    /// Unix time in seconds.
    pub(crate) created: i64,
    pub(crate) network: Network,
}

/// Use of a network by one host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Use {
    #[serde(flatten)]
    pub(crate) definition: Definition,
    pub(crate) holders: BTreeSet<Holder>,
}

/// Unicast between two hosts. It may be lost, so the sender repeats a request until it has an effect.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Message {
    /// Asks the arbiter of a subnet for a new network.
    Propose(Network),
    /// Answers a proposal.
    Decide(Network, Verdict),
    /// Ends the [`Holder::User`] of a network.
    Remove(NetworkName),
}

/// State of the channel.
pub(crate) struct Records {
    name: PeerName,
    pub(crate) hosts: HostRecords<Usage>,
    /// Owners of address space. They may have containers, so their records count while they are unreachable.
    owners: BTreeSet<PeerName>,
    messages: Vec<(PeerName, Message)>,
}

impl Records {
    pub(crate) fn new(name: PeerName, nickname: String, saved: &[String]) -> Self {
        let empty = Usage {
            nickname,
            ..Usage::default()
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

    pub(crate) fn take_messages(&mut self) -> Vec<(PeerName, Message)> {
        std::mem::take(&mut self.messages)
    }

    /// Sends a message to a host, which may be this one. It is lost if no route leads there.
    pub(crate) fn send(&mut self, out: &mut dyn ChannelContext, to: PeerName, message: Message) {
        if to == self.name {
            self.messages.push((to, message));
        } else {
            let _ = out.unicast(to, serde_json::to_vec(&message).unwrap_or_default());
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

impl HostChannel for Records {
    type Content = Usage;

    fn hosts(&self) -> &HostRecords<Usage> {
        &self.hosts
    }

    fn hosts_mut(&mut self) -> &mut HostRecords<Usage> {
        &mut self.hosts
    }

    fn outlives_peer(&self, peer: PeerName) -> bool {
        // A new host may get the records before the ring.
        self.owners.contains(&peer) || self.owners.is_empty()
    }

    fn on_request(&mut self, from: PeerName, payload: &[u8]) {
        if self.messages.len() < MAX_MESSAGES
            && let Ok(message) = serde_json::from_slice(payload)
        {
            self.messages.push((from, message));
        }
    }

    /// The owners may be out of date, so [`Self::set_owners`] drops the record.
    fn on_departure(&mut self, _: PeerName) {}
}
