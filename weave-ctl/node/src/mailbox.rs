//! Channel for the questions that hosts ask each other, and for their answers (control.md 9.1). The node only carries them.

use weave_mesh::channel::{Channel, ChannelContext, GossipData, Rejected};
use weave_mesh::records::Limits;
use weave_types::name::PeerName;

pub(crate) const CHANNEL: &str = "weave-ask";
/// Maximum length of a message, in bytes.
pub const MAX_MESSAGE: usize = 1 << 20;

/// Messages that have arrived in this turn, with their senders.
#[derive(Default)]
pub(crate) struct Mailbox(pub(crate) Vec<(PeerName, Vec<u8>)>);

type Relayed = Result<Option<GossipData>, Rejected>;

impl Channel for Mailbox {
    fn limits(&self) -> Limits {
        Limits {
            message: MAX_MESSAGE,
            ..Limits::NO_RECORDS
        }
    }

    fn on_unicast(
        &mut self,
        _: &mut dyn ChannelContext,
        from: PeerName,
        payload: &[u8],
    ) -> Result<(), Rejected> {
        self.0.push((from, payload.into()));
        Ok(())
    }

    fn on_broadcast(&mut self, _: &mut dyn ChannelContext, _: PeerName, _: &[u8]) -> Relayed {
        Ok(None)
    }

    fn on_gossip(&mut self, _: &mut dyn ChannelContext, _: &[u8]) -> Relayed {
        Ok(None)
    }

    fn full_state(&mut self, _: &mut dyn ChannelContext) -> Option<GossipData> {
        None
    }

    fn merge(&self, _: GossipData, new: GossipData) -> GossipData {
        new
    }

    fn encode(&mut self, _: i64, _: &GossipData) -> Vec<u8> {
        Vec::new()
    }

    fn on_peer_removed(&mut self, _: &mut dyn ChannelContext, _: PeerName, _: &str) {}
}
