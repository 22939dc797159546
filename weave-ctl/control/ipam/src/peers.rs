//! Nicknames and clock offsets of other peers, as known to the IP address allocator.

use std::collections::BTreeMap;

use weave_mesh::channel::ChannelContext;
use weave_types::name::PeerName;

use super::allocator::Allocator;
use super::message::{MAX_NICKNAME, MAX_NICKNAMES};

/// Nicknames and clock offsets of peers.
#[derive(Debug, Default)]
pub(super) struct PeerDetails {
    /// Nicknames, including that of this peer.
    pub(crate) nicknames: BTreeMap<PeerName, String>,
    /// Each neighbour's clock minus this host's, in seconds. Has at most `MAX_NICKNAMES` entries.
    pub(crate) clock_offsets: BTreeMap<PeerName, i64>,
}

impl PeerDetails {
    pub(crate) fn new(us: PeerName, nickname: String) -> Self {
        Self {
            nicknames: BTreeMap::from([(us, nickname)]),
            clock_offsets: BTreeMap::new(),
        }
    }

    /// Returns the nickname of `peer`, empty if unknown.
    pub(crate) fn nickname(&self, peer: PeerName) -> String {
        self.nicknames.get(&peer).cloned().unwrap_or_default()
    }
}

impl Allocator {
    /// Looks up in the topology the nicknames of the peers that own addresses. Gossip omits the
    /// nicknames of owners whose ring entries have not changed.
    pub(super) fn learn_owner_nicknames(&mut self, out: &dyn ChannelContext) {
        let named = self
            .ring
            .owners()
            .into_iter()
            .filter_map(|peer| {
                let nickname = out
                    .nickname(peer)
                    .or_else(|| Some(self.members()?.get(peer)?.nickname.clone()))?;
                Some((peer, nickname))
            })
            .filter(|(_, nickname)| !nickname.is_empty())
            .collect();

        self.learn_nicknames(named);
    }

    /// Records the offset between a neighbour's clock (`theirs`) and this host's clock (`ours`),
    /// both in Unix seconds.
    pub(super) fn record_clock(&mut self, neighbour: PeerName, theirs: i64, ours: i64) {
        let offsets = &mut self.peers.clock_offsets;
        if offsets.len() < MAX_NICKNAMES || offsets.contains_key(&neighbour) {
            offsets.insert(neighbour, theirs.saturating_sub(ours));
        }
    }

    /// Stores a nickname from the topology. An empty nickname means "not known yet" and is ignored.
    pub(super) fn learn_nickname(&mut self, peer: PeerName, nickname: &str) {
        if !nickname.is_empty() {
            self.learn_nicknames(BTreeMap::from([(peer, nickname.to_owned())]));
        }
    }

    pub(super) fn learn_nicknames(&mut self, received: BTreeMap<PeerName, String>) {
        for (name, nickname) in received {
            let room = self.peers.nicknames.len() < MAX_NICKNAMES
                || self.peers.nicknames.contains_key(&name);
            if name != self.config.name && room && nickname.len() <= MAX_NICKNAME {
                self.peers.nicknames.insert(name, nickname);
            }
        }
    }

    pub(super) fn prune_nicknames(&mut self, out: &mut dyn ChannelContext) {
        let owners = self.ring.owners();
        let us = self.config.name;
        self.peers
            .nicknames
            .retain(|name, _| *name == us || owners.contains(name) || out.is_known(*name));
    }

    /// Returns the name of `peer`, followed by the nickname if known.
    pub(super) fn full_name(&self, peer: PeerName) -> String {
        match self.peers.nicknames.get(&peer) {
            Some(nickname) => format!("{peer}({nickname})"),
            None => peer.to_string(),
        }
    }
}
