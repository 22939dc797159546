//! Report sections on resource use: traffic by neighbour and overlay, gossip by channel, and fill
//! levels of BPF maps.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// Packets exchanged with a neighbour on one overlay.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Traffic {
    /// UDP packets received.
    pub packets_in: u64,
    /// Payload bytes received.
    pub bytes_in: u64,
    /// UDP packets sent.
    pub packets_out: u64,
    /// Payload bytes sent.
    pub bytes_out: u64,
}

/// Gossip with all neighbours.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Gossip {
    /// Traffic by name of the channel; `other` for unknown channels.
    pub channels: BTreeMap<String, GossipChannelStats>,
    /// Number of refused or dropped messages, by reason.
    pub refused: BTreeMap<String, u64>,
}

/// Gossip on one channel.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct GossipChannelStats {
    /// Messages sent, by kind.
    pub sent: BTreeMap<String, MessageVolume>,
    /// Messages received.
    pub received: MessageVolume,
    /// Number of received messages that were invalid.
    pub skipped: u64,
}

/// Number and size of messages.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct MessageVolume {
    pub messages: u64,
    /// Payload bytes.
    pub bytes: u64,
}

/// Fill level of a BPF map.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct MapFill {
    /// Name of the map.
    pub name: String,
    /// Number of entries in use.
    pub entries: u64,
    /// Maximum number of entries.
    pub most: u64,
}

/// Repairs of a BPF map after changes by other programs.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct MapRepairs {
    /// Name of the map.
    pub name: String,
    /// Number of entries that had been changed, deleted or added.
    pub entries: u64,
    /// Number of checks that found changes; one check runs each second.
    pub times: u64,
    /// Time since the latest repair, in seconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub seconds_ago: Option<u64>,
}
