//! Gossip channels whose state is a set of independent records, each a line of text. One
//! implementation of [`Channel`] and [`Reconcile`] serves all of them.

use std::collections::BTreeSet;
use std::sync::Arc;

use weave_types::name::PeerName;

use crate::channel::{Channel, ChannelContext, GossipData, Neighbour, RejectedMessage, Relayed};
use crate::reconcile::{Checksum, Reconcile, Version, Versions};
use crate::records::ChannelLimits;

/// Keys of records. They are the [`GossipData`] of a [`RecordSet`].
pub type Keys = BTreeSet<u64>;

/// Records of a gossip channel. Versions wrap around after `u64::MAX`.
pub trait RecordSet {
    /// Size limits of the channel.
    const LIMITS: ChannelLimits;
    /// Keys of all records.
    fn keys(&self) -> Keys;
    /// Version of a record.
    fn version(&self, key: u64) -> Option<Version>;
    /// Checksum of all versions; see [`Reconcile::checksum`].
    fn sum(&self) -> Checksum {
        self.keys()
            .into_iter()
            .filter_map(|key| Some((key, self.version(key)?)))
            .collect()
    }
    /// Keys of the records that have changed and have not been announced to neighbours that
    /// reconcile.
    fn unannounced(&mut self) -> &mut Keys;
    /// Merges the records of a message. Returns two sets of keys: all valid records, which are
    /// forwarded if the message was a broadcast, and the records that were new.
    fn receive(&mut self, out: &mut dyn ChannelContext, payload: &[u8]) -> (Keys, Keys);
    /// Encodes records, as many as fit into one message.
    fn lines(&self, keys: &mut dyn Iterator<Item = u64>) -> Vec<u8>;
    /// Returns whether a record has priority when not all records fit into one message.
    fn goes_first(&self, _key: u64) -> bool {
        false
    }
    /// Returns whether the channel skips sending its full state to neighbours.
    fn is_silent(&self) -> bool {
        self.keys().is_empty()
    }
    /// Returns whether neighbours that only relay the channel get its records.
    fn is_relayed(&self) -> bool {
        true
    }
    /// Handles a unicast to this peer.
    fn on_message(&mut self, _out: &mut dyn ChannelContext, _from: PeerName, _payload: &[u8]) {}
    /// Handles the removal of a peer from the topology.
    fn on_peer_gone(&mut self, _peer: PeerName) {}
    /// Called when a neighbour has no newer records.
    fn on_agreement(&mut self, _neighbour: PeerName) {}

    /// Sends changed records to all peers.
    fn broadcast(&mut self, out: &mut dyn ChannelContext, keys: Keys) {
        if let Some(data) = pass_on(self.unannounced(), keys) {
            out.broadcast(data);
        }
    }
}

pub(crate) fn pass_on(unannounced: &mut Keys, keys: Keys) -> Option<GossipData> {
    unannounced.extend(&keys);
    (!keys.is_empty()).then(|| Arc::new(keys) as GossipData)
}

fn keys(data: &GossipData) -> impl Iterator<Item = u64> {
    data.downcast_ref::<Keys>().into_iter().flatten().copied()
}

impl<T: RecordSet> Channel for T {
    fn limits(&self) -> ChannelLimits {
        T::LIMITS
    }

    fn on_unicast(
        &mut self,
        out: &mut dyn ChannelContext,
        from: PeerName,
        payload: &[u8],
    ) -> Result<(), RejectedMessage> {
        self.on_message(out, from, payload);
        Ok(())
    }

    fn on_broadcast(
        &mut self,
        out: &mut dyn ChannelContext,
        _: PeerName,
        payload: &[u8],
    ) -> Relayed {
        let (valid, _) = self.receive(out, payload);
        Ok(pass_on(self.unannounced(), valid))
    }

    fn on_gossip(&mut self, out: &mut dyn ChannelContext, payload: &[u8]) -> Relayed {
        let (_, new) = self.receive(out, payload);
        Ok(pass_on(self.unannounced(), new))
    }

    fn full_state(&mut self, _: &mut dyn ChannelContext) -> Option<GossipData> {
        (!self.is_silent()).then(|| Arc::new(self.keys()) as GossipData)
    }

    fn merge(&self, old: GossipData, new: GossipData) -> GossipData {
        Arc::new(keys(&old).chain(keys(&new)).collect::<Keys>())
    }

    fn encode(&mut self, _: i64, data: &GossipData) -> Vec<u8> {
        let mut keys: Vec<u64> = keys(data).collect();
        keys.sort_by_key(|key| !self.goes_first(*key));
        self.lines(&mut keys.into_iter())
    }

    fn wants_gossip(&self, _: Neighbour) -> bool {
        self.is_relayed()
    }

    fn reconcile(&mut self) -> Option<&mut dyn Reconcile> {
        Some(self)
    }

    fn on_peer_removed(&mut self, _: &mut dyn ChannelContext, peer: PeerName, _: &str) {
        self.on_peer_gone(peer);
    }
}

impl<T: RecordSet> Reconcile for T {
    fn scope(&self) -> u32 {
        0
    }

    fn atomic(&self) -> bool {
        false
    }

    fn max_version(&self) -> u64 {
        u64::MAX
    }

    fn forwards_by_gossip(&self) -> bool {
        false
    }

    fn versions(&self) -> Versions {
        self.keys()
            .into_iter()
            .filter_map(|key| Some((key, self.version(key)?)))
            .collect()
    }

    fn checksum(&self) -> Checksum {
        self.sum()
    }

    fn record_version(&self, key: u64) -> Option<Version> {
        self.version(key)
    }

    fn changed(&mut self) -> Keys {
        std::mem::take(self.unannounced())
    }

    /// Ignores the caller's size limit in favour of the channel's: records that were made together
    /// must arrive together.
    fn records(&mut self, wanted: &mut Versions, _: usize) -> Vec<u8> {
        self.lines(&mut std::iter::from_fn(|| Some(wanted.pop_first()?.0)))
    }

    fn apply(&mut self, out: &mut dyn ChannelContext, _: PeerName, payload: &[u8]) -> Option<Keys> {
        Some(self.receive(out, payload).1)
    }

    fn gossip_for(&self, keys: &Keys) -> Option<GossipData> {
        (!keys.is_empty()).then(|| Arc::new(keys.clone()) as GossipData)
    }

    fn up_to_date(&mut self, neighbour: PeerName) {
        self.on_agreement(neighbour);
    }
}
