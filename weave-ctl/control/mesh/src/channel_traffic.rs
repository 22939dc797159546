//! Traffic counters of each gossip channel: messages and bytes, sent and received.

use std::collections::BTreeMap;

use super::core::Mesh;
use super::events::MessageCount;
use super::gossip::TOPOLOGY;
use super::message::MeshMessage;
use super::reconcile::wire::ReconcileBody;

/// Name under which the traffic of all unknown channels is counted together. Other peers can invent
/// any number of channel names, so unknown channels don't get separate counters.
pub(crate) const OTHERS: &str = "other";

/// Messages on one channel since the start. Sizes are those of the payloads.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub struct ChannelTraffic {
    /// Full state and changes in the format of Weave Net: gossip and broadcasts sent.
    pub(crate) full: MessageCount,
    /// Digests sent.
    pub(crate) digests: MessageCount,
    /// Lists of versions, announcements and requests sent.
    pub(crate) lists: MessageCount,
    /// Single records sent.
    pub(crate) records: MessageCount,
    /// Unicasts sent by this peer itself.
    pub(crate) unicasts: MessageCount,
    /// Received messages of all kinds.
    pub received: MessageCount,
}

impl ChannelTraffic {
    /// Returns the sent messages by kind.
    #[must_use]
    pub fn sent(&self) -> [(&'static str, MessageCount); 5] {
        [
            ("full", self.full),
            ("digests", self.digests),
            ("lists", self.lists),
            ("records", self.records),
            ("unicasts", self.unicasts),
        ]
    }
}

/// Traffic counters by channel name.
#[derive(Debug, Default)]
pub(super) struct ChannelCounters(BTreeMap<&'static str, ChannelTraffic>);

impl ChannelCounters {
    fn channel_mut(&mut self, channel: &str) -> &mut ChannelTraffic {
        let channel = self
            .0
            .get_key_value(channel)
            .map_or(OTHERS, |(name, _)| *name);
        self.0.entry(channel).or_default()
    }

    pub(super) fn full(&mut self, channel: &str, bytes: usize) {
        self.channel_mut(channel).full.add(bytes);
    }

    pub(super) fn unicast(&mut self, channel: &str, bytes: usize) {
        self.channel_mut(channel).unicasts.add(bytes);
    }

    pub(super) fn reconcile(&mut self, channel: &str, body: &ReconcileBody, bytes: usize) {
        let traffic = self.channel_mut(channel);
        let sent = match body {
            ReconcileBody::Digest { .. } => &mut traffic.digests,
            ReconcileBody::Records(_) => &mut traffic.records,
            ReconcileBody::List(_)
            | ReconcileBody::Request(_)
            | ReconcileBody::Announce { .. }
            | ReconcileBody::Full => &mut traffic.lists,
        };
        sent.add(bytes);
    }

    pub(super) fn received(&mut self, channel: &str, bytes: usize) {
        self.channel_mut(channel).received.add(bytes);
    }

    /// Counts a received message, except for reconcile messages: their channel is known only after
    /// decoding.
    pub(super) fn count_received(&mut self, message: &MeshMessage) {
        let (MeshMessage::Gossip(envelope)
        | MeshMessage::Broadcast(envelope)
        | MeshMessage::Unicast { envelope, .. }) = message
        else {
            return;
        };
        self.received(&envelope.channel, envelope.payload.len());
    }
}

impl Mesh {
    /// Registers local channels, which get counters of their own.
    pub fn register_channels(&mut self, names: impl IntoIterator<Item = &'static str>) {
        for name in names.into_iter().chain([TOPOLOGY, OTHERS]) {
            self.statistics.traffic.0.entry(name).or_default();
        }
    }

    /// Returns the traffic counters by channel name.
    pub fn gossip_traffic(&self) -> impl Iterator<Item = (&'static str, &ChannelTraffic)> {
        let all = self.statistics.traffic.0.iter();
        all.map(|(name, traffic)| (*name, traffic))
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use weave_types::name::PeerName;

    use super::super::message::GossipEnvelope;
    use super::*;

    #[test]
    fn unknown_channels_share_one_counter() {
        let mut counters = ChannelCounters::default();
        counters
            .0
            .extend(["ours", TOPOLOGY].map(|name| (name, ChannelTraffic::default())));

        for channel in ["ours", "theirs", "and theirs", TOPOLOGY] {
            let source = PeerName::from_bytes(&[1; 6]).unwrap();
            let payload = vec![0; 5];
            let channel = channel.to_owned();
            counters.count_received(&MeshMessage::Gossip(GossipEnvelope {
                channel,
                source,
                payload,
            }));
        }

        let counted: Vec<_> = counters
            .0
            .iter()
            .map(|(name, t)| (*name, t.received.messages))
            .collect();
        assert_eq!(counted, [("other", 2), ("ours", 1), (TOPOLOGY, 1)]);
        assert_eq!(counters.channel_mut("ours").received.bytes, 5);
    }
}
