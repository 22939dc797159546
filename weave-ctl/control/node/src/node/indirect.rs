//! Gossip channel `weave-paths` (wire.md 14.2, 14.5). It carries path messages between peers that
//! are not neighbours. It also carries a *notice*, a broadcast saying that the cluster has older
//! hosts that do not support these messages.

use std::sync::Arc;
use std::time::Duration;

use weave_paths::message::PathMessage;
use weave_types::name::PeerName;

use super::{Node, TICK};
use crate::Time;

pub(crate) const CHANNEL: &str = weave_mesh::channel::PATHS_CHANNEL;
/// Maximum length of a message, in bytes.
pub(crate) const MAX_MESSAGE: usize = 4096;
/// How long a notice that the cluster has older hosts stays valid. The sender repeats it with each
/// tick.
const NOTICE_LIFETIME: Duration = Duration::from_secs(20);
/// Minimum interval between notices that changes of the topology cause.
const NOTICE_INTERVAL: Duration = Duration::from_millis(200);

/// Reason to consider sending a notice.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum NoticeTrigger {
    /// The periodic timer.
    Tick,
    /// Any other input.
    Event,
}

impl Node {
    pub(super) fn send_to_indirect(&mut self, time: Time, to: PeerName, message: PathMessage) {
        let text = weave_types::to_json(&message);
        // The message may be dropped, because the paths retransmit lost ones.
        if !self.gossip.mesh.has_room_for_unicast(to, text.len()) {
            return;
        }

        self.gossip
            .with(time, CHANNEL, |_, out| drop(out.unicast(to, text.into())));
    }

    /// Passes received messages to the paths, and tells them whether keys are end to end.
    pub(super) fn serve_indirect(&mut self, time: Time) {
        let parts = &mut self.gossip.parts;
        let roster = parts.trust.locked();
        let has_older_hosts = parts
            .indirect
            .notice_at
            .is_some_and(|at| time.now < at + NOTICE_LIFETIME)
            || self.paths.has_older_neighbour();
        self.paths
            .set_end_to_end(roster.is_some() || !has_older_hosts);

        for (from, bytes) in parts.indirect.received.drain(..) {
            if let Ok(message) = serde_json::from_slice(&bytes)
                && self.gossip.mesh.peer(from).is_some()
            {
                self.paths
                    .on_message(time.now, &self.gossip.mesh, from, message);
            }
        }
    }

    /// Broadcasts a notice if a neighbour is an older host. Skips this if another peer has just
    /// sent one, or if all peers are connected directly, so that no traffic is relayed.
    pub(super) fn give_notice(&mut self, time: Time, trigger: NoticeTrigger) {
        let mesh = &self.gossip.mesh;
        let pause = match trigger {
            NoticeTrigger::Tick => TICK / 2,
            NoticeTrigger::Event => NOTICE_INTERVAL,
        };
        let count = mesh.peer_count();

        if self.config.paths.is_encrypted
            && self.paths.has_older_neighbour()
            && mesh.peers().any(|peer| peer.connections.len() + 1 < count)
            && self
                .gossip
                .parts
                .indirect
                .notice_at
                .is_none_or(|at| at + pause <= time.now)
        {
            self.gossip.parts.indirect.notice_at = Some(time.now);
            self.gossip
                .with(time, CHANNEL, |_, out| out.broadcast(Arc::new(())));
        }
    }
}
