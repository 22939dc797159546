//! Gossip channels that carry individual messages instead of replicated state. For example,
//! `weave-ask` carries queries between hosts and their answers, which the node passes on without
//! parsing them (control.md 9.1).

use std::sync::Arc;

use weave_mesh::channel::{Channel, ChannelContext, GossipData, RejectedMessage};
use weave_mesh::records::ChannelLimits;
use weave_types::Now;
use weave_types::name::PeerName;

pub(crate) const CHANNEL: &str = "weave-ask";
/// Maximum length of a message, in bytes.
pub const MAX_MESSAGE: usize = 1 << 20;

/// Treatment of broadcasts on a unicast channel.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum NoticeHandling {
    /// Broadcasts are forwarded to other peers.
    Relayed,
    /// Broadcasts are not forwarded.
    Dropped,
}

/// Channel for messages to individual peers. It also supports an empty broadcast, called a notice.
pub(crate) struct UnicastChannel {
    /// Messages that have arrived in this turn, with their senders.
    pub(crate) received: Vec<(PeerName, Vec<u8>)>,
    /// Time at which the latest notice arrived.
    pub(crate) notice_at: Option<Now>,
    notices: NoticeHandling,
    max_message: usize,
}

impl UnicastChannel {
    pub(crate) fn new(max_message: usize, notices: NoticeHandling) -> Self {
        Self {
            received: Vec::new(),
            notice_at: None,
            notices,
            max_message,
        }
    }
}

type Relayed = Result<Option<GossipData>, RejectedMessage>;

impl Channel for UnicastChannel {
    fn limits(&self) -> ChannelLimits {
        ChannelLimits {
            message: self.max_message,
            ..ChannelLimits::NO_RECORDS
        }
    }

    fn on_unicast(
        &mut self,
        _: &mut dyn ChannelContext,
        from: PeerName,
        payload: &[u8],
    ) -> Result<(), RejectedMessage> {
        self.received.push((from, payload.into()));
        Ok(())
    }

    fn on_broadcast(&mut self, out: &mut dyn ChannelContext, _: PeerName, _: &[u8]) -> Relayed {
        self.notice_at = Some(out.now());
        Ok((self.notices == NoticeHandling::Relayed).then(|| Arc::new(()) as GossipData))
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
