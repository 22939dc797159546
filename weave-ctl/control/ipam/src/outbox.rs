//! Output of the IP address allocator: replies to requests, and messages for the takeover channel.

use weave_types::name::PeerName;

use super::allocator::Allocator;
use super::operations::{IpamError, IpamReply, RequestId};
use super::takeover_channel::TakeoverMessage;

/// Replies and messages that are buffered until the changes that caused them have been saved.
#[derive(Debug, Default)]
pub(super) struct AllocatorOutbox {
    replies: Vec<(RequestId, IpamReply)>,
    /// Messages with their receivers (`None`: all peers).
    pub(crate) messages: Vec<(Option<PeerName>, TakeoverMessage)>,
}

impl AllocatorOutbox {
    pub(crate) fn reply(&mut self, request: RequestId, reply: IpamReply) {
        self.replies.push((request, reply));
    }

    pub(crate) fn fail(&mut self, request: RequestId, error: IpamError) {
        self.reply(request, IpamReply::Failed(error));
    }

    pub(crate) fn cancel(&mut self, requests: impl IntoIterator<Item = RequestId>) {
        let requests = requests.into_iter();
        self.replies
            .extend(requests.map(|r| (r, IpamReply::Cancelled)));
    }

    /// Queues a message to all peers.
    pub(crate) fn announce(&mut self, message: TakeoverMessage) {
        self.messages.push((None, message));
    }

    pub(crate) fn send(&mut self, to: PeerName, message: TakeoverMessage) {
        self.messages.push((Some(to), message));
    }
}

impl Allocator {
    /// Returns the replies since the last call. Send them only after the result of
    /// [`Allocator::take_changes`] has been saved.
    pub fn take_replies(&mut self) -> Vec<(RequestId, IpamReply)> {
        std::mem::take(&mut self.outbox.replies)
    }

    /// Returns the messages to send on the takeover channel, each with its receiver (`None`: all
    /// peers).
    pub fn take_takeover_messages(&mut self) -> Vec<(Option<PeerName>, TakeoverMessage)> {
        std::mem::take(&mut self.outbox.messages)
    }
}
