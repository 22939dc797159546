//! Statistics of sent messages.

use std::collections::BTreeMap;

use weave_ipam::allocator::CHANNEL;
use weave_mesh::gob::Decoder;
use weave_mesh::gossip::TOPOLOGY;

/// Tag of a message, and its channel or an empty string.
pub type Kind = (u8, &'static str);

/// Number of messages and bytes.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub struct SentTotals {
    /// Number of messages.
    pub messages: u64,
    /// Total length of the messages before encryption, in bytes.
    pub bytes: u64,
}

/// Messages that all peers together have sent.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub struct Traffic(BTreeMap<Kind, SentTotals>);

impl Traffic {
    /// Counts a message.
    pub(super) fn count(&mut self, body: &[u8]) {
        let sent = self.0.entry(kind(body)).or_default();
        sent.messages += 1;
        sent.bytes += body.len() as u64;
    }

    /// Returns the statistics by kind of message.
    pub fn iter(&self) -> impl Iterator<Item = (Kind, SentTotals)> {
        self.0.iter().map(|(kind, sent)| (*kind, *sent))
    }

    /// Returns the total of all kinds.
    #[must_use]
    pub fn total(&self) -> SentTotals {
        self.0
            .values()
            .fold(SentTotals::default(), |sum, sent| SentTotals {
                messages: sum.messages + sent.messages,
                bytes: sum.bytes + sent.bytes,
            })
    }

    /// Returns the difference to earlier statistics.
    #[must_use]
    pub fn since(&self, earlier: &Self) -> Self {
        let mut difference = self.clone();

        for (kind, sent) in &mut difference.0 {
            let before = earlier.0.get(kind).copied().unwrap_or_default();
            sent.messages -= before.messages;
            sent.bytes -= before.bytes;
        }

        difference
    }
}

fn kind(body: &[u8]) -> Kind {
    let Some((tag, payload)) = body.split_first() else {
        return (0, "");
    };
    if !(4..=6).contains(tag) {
        return (*tag, "");
    }

    let mut decoder = Decoder::new(payload);
    let value = decoder.require("channel").ok();
    let channel = value
        .as_ref()
        .and_then(|value| value.as_str("channel").ok());
    let known = [
        TOPOLOGY,
        CHANNEL,
        weave_names::names::CHANNEL,
        weave_policy::gossip::CHANNEL,
    ]
    .into_iter()
    .find(|name| channel == Some(*name));

    (*tag, known.unwrap_or("other"))
}
