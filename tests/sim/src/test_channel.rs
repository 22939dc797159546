//! Gossip channel for tests. Its state is a growing set of numbers, and it records unicast and
//! broadcast messages.

use std::collections::BTreeSet;
use std::sync::Arc;

use weave_mesh::channel::{Channel, ChannelContext, Channels, GossipData, RejectedMessage};
use weave_types::name::PeerName;

use super::Application;

/// Name of the test channel.
pub(crate) const TEST_CHANNEL: &str = "toy";
/// Payload that the channel rejects, which closes the connection.
pub const POISON: &[u8] = b"poison!!";

/// State of the test channel, and received messages.
#[derive(Default)]
pub struct TestChannel {
    /// Known numbers.
    pub numbers: BTreeSet<u64>,
    /// Received unicast messages, with their senders.
    pub unicasts: Vec<(PeerName, Vec<u8>)>,
    /// Received broadcast messages, with their senders.
    pub broadcasts: Vec<(PeerName, Vec<u8>)>,
    /// Peers that the mesh has removed.
    pub gone: Vec<PeerName>,
}

/// Channels of a simulated peer. Without the test channel, the peer only relays its messages.
#[derive(Default)]
pub struct TestChannels {
    /// State of the test channel, if the peer has it.
    pub test_channel: Option<TestChannel>,
}

fn decode(payload: &[u8]) -> BTreeSet<u64> {
    let (numbers, _) = payload.as_chunks();
    numbers.iter().copied().map(u64::from_be_bytes).collect()
}

fn numbers(data: &GossipData) -> &BTreeSet<u64> {
    data.downcast_ref().unwrap()
}

/// Returns gossip data of the test channel.
pub fn data(numbers: impl IntoIterator<Item = u64>) -> GossipData {
    Arc::new(numbers.into_iter().collect::<BTreeSet<u64>>())
}

impl Channel for TestChannel {
    fn limits(&self) -> weave_mesh::records::ChannelLimits {
        weave_mesh::records::ChannelLimits::NO_RECORDS
    }

    fn on_unicast(
        &mut self,
        _: &mut dyn ChannelContext,
        from: PeerName,
        payload: &[u8],
    ) -> Result<(), RejectedMessage> {
        self.unicasts.push((from, payload.to_vec()));
        Ok(())
    }

    fn on_broadcast(
        &mut self,
        _: &mut dyn ChannelContext,
        from: PeerName,
        payload: &[u8],
    ) -> Result<Option<GossipData>, RejectedMessage> {
        self.broadcasts.push((from, payload.to_vec()));
        Ok(Some(data(decode(payload))))
    }

    fn on_gossip(
        &mut self,
        _: &mut dyn ChannelContext,
        payload: &[u8],
    ) -> Result<Option<GossipData>, RejectedMessage> {
        if payload == POISON {
            return Err(RejectedMessage(
                "the test channel rejects this payload".to_owned(),
            ));
        }

        let new: BTreeSet<u64> = decode(payload).difference(&self.numbers).copied().collect();
        self.numbers.extend(&new);
        Ok((!new.is_empty()).then(|| data(new)))
    }

    fn full_state(&mut self, _: &mut dyn ChannelContext) -> Option<GossipData> {
        Some(data(self.numbers.iter().copied()))
    }

    fn merge(&self, old: GossipData, new: GossipData) -> GossipData {
        data(numbers(&old).union(numbers(&new)).copied())
    }

    fn encode(&mut self, _: i64, data: &GossipData) -> Vec<u8> {
        numbers(data).iter().flat_map(|n| n.to_be_bytes()).collect()
    }

    fn on_peer_removed(&mut self, _: &mut dyn ChannelContext, peer: PeerName, _: &str) {
        self.gone.push(peer);
    }
}

impl Application for TestChannels {
    const CHANNEL: &'static str = TEST_CHANNEL;
}

impl Channels for TestChannels {
    fn names(&self) -> Vec<&'static str> {
        self.test_channel.iter().map(|_| TEST_CHANNEL).collect()
    }

    fn get(&mut self, name: &str) -> Option<&mut dyn Channel> {
        if name != TEST_CHANNEL {
            return None;
        }
        self.test_channel
            .as_mut()
            .map(|test_channel| test_channel as &mut dyn Channel)
    }
}
