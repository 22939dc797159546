//! Mesh channel for messages about takeovers, duplicate addresses and peers that have left. Weave
//! Net peers relay the channel without reading it (wire.md 4.1). The IPAM channel cannot carry
//! these messages, because an unknown kind of message there makes a Weave Net peer hang.

use std::net::Ipv4Addr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use weave_mesh::channel::{Channel, ChannelContext, GossipData, RejectedMessage, Relayed};
use weave_mesh::records::ChannelLimits;
use weave_mesh::sanitize::printable;
use weave_types::name::PeerName;

/// Name of the mesh channel.
pub const CHANNEL: &str = "weave-takeover";
/// Maximum payload, in bytes.
const MAX_PAYLOAD: usize = 16 * 1024;
/// Maximum number of characters of a container ID in a message.
pub(super) const MAX_ID_LENGTH: usize = 64;
/// Maximum number of unprocessed messages.
const MAX_QUEUED: usize = 256;

/// Message of the channel, encoded as one line of JSON.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum TakeoverMessage {
    /// Announcement to all peers: an administrator has started a takeover of `peer` on the sender.
    Intend {
        /// Peer to be taken over.
        peer: PeerName,
    },
    /// Objection to the sender of [`Self::Intend`]: the objecting peer is taking over `peer`, or
    /// has just done so.
    Object {
        /// Peer to be taken over.
        peer: PeerName,
    },
    /// Addresses in use on the sender's host, with the IDs of their containers; sent to all peers
    /// or to one.
    InUse {
        /// Address and shortened container ID.
        addresses: Vec<(Ipv4Addr, String)>,
    },
    /// Announcement to all peers: `peer`, possibly the sender, has left for good and needs no more
    /// connection attempts.
    Left {
        /// Peer that has left.
        peer: PeerName,
    },
}

impl TakeoverMessage {
    /// Encodes the message, with a line feed at the end.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut line = weave_types::to_json(self).into_bytes();
        line.push(b'\n');
        line
    }

    /// Returns whether the message concerns only its own sender. With host keys, hosts that are not
    /// admins may send only such messages.
    fn is_about(&self, sender: PeerName) -> bool {
        match self {
            Self::Intend { .. } | Self::Object { .. } => false,
            Self::InUse { .. } => true,
            Self::Left { peer } => *peer == sender,
        }
    }

    /// Decodes all valid messages of a payload.
    fn decode(payload: &[u8]) -> Vec<Self> {
        let lines = payload.split(|byte| *byte == b'\n');
        let mut messages: Vec<Self> = lines
            .filter_map(|line| serde_json::from_slice(line).ok())
            .collect();

        for message in &mut messages {
            if let Self::InUse { addresses } = message {
                for (_, id) in addresses {
                    *id = printable(id.as_bytes())
                        .chars()
                        .take(MAX_ID_LENGTH)
                        .collect();
                }
            }
        }

        messages
    }
}

/// Receiving side of the channel: a queue of messages for the allocator.
#[derive(Debug, Default)]
pub struct TakeoverChannel {
    received: Vec<(PeerName, TakeoverMessage)>,
}

impl TakeoverChannel {
    /// Returns the messages received since the last call, with their senders.
    pub fn take_received(&mut self) -> Vec<(PeerName, TakeoverMessage)> {
        std::mem::take(&mut self.received)
    }

    fn receive(&mut self, out: &dyn ChannelContext, from: PeerName, payload: &[u8]) -> bool {
        let mut messages = TakeoverMessage::decode(payload);
        if out.locked_keys().is_some_and(|keys| !keys.is_admin(from)) {
            messages.retain(|message| message.is_about(from));
        }

        let any = !messages.is_empty();
        let room = MAX_QUEUED.saturating_sub(self.received.len());
        self.received.extend(
            messages
                .into_iter()
                .take(room)
                .map(|message| (from, message)),
        );

        any
    }
}

impl Channel for TakeoverChannel {
    fn limits(&self) -> ChannelLimits {
        ChannelLimits {
            message: MAX_PAYLOAD,
            ..ChannelLimits::NO_RECORDS
        }
    }

    fn on_unicast(
        &mut self,
        out: &mut dyn ChannelContext,
        from: PeerName,
        payload: &[u8],
    ) -> Result<(), RejectedMessage> {
        self.receive(out, from, payload);
        Ok(())
    }

    /// Ignores broadcasts in a cluster with host keys, because only the sender of a unicast is
    /// authenticated.
    fn on_broadcast(
        &mut self,
        out: &mut dyn ChannelContext,
        from: PeerName,
        payload: &[u8],
    ) -> Relayed {
        let pass_on = out.locked_keys().is_none() && self.receive(out, from, payload);
        Ok(pass_on.then(|| Arc::new(payload.to_vec()) as GossipData))
    }

    fn on_gossip(&mut self, _: &mut dyn ChannelContext, _: &[u8]) -> Relayed {
        Ok(None)
    }

    fn full_state(&mut self, _: &mut dyn ChannelContext) -> Option<GossipData> {
        None
    }

    fn merge(&self, old: GossipData, new: GossipData) -> GossipData {
        match (old.downcast_ref::<Vec<u8>>(), new.downcast_ref::<Vec<u8>>()) {
            (Some(a), Some(b)) if a.len() + b.len() <= MAX_PAYLOAD => {
                Arc::new([a.as_slice(), b].concat())
            }
            _ => new,
        }
    }

    fn encode(&mut self, _: i64, data: &GossipData) -> Vec<u8> {
        data.downcast_ref::<Vec<u8>>().cloned().unwrap_or_default()
    }

    fn on_peer_removed(&mut self, _: &mut dyn ChannelContext, _: PeerName, _: &str) {}
}
