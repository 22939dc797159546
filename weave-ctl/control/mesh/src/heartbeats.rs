//! Heartbeats of the connections (wire.md 2.6). Between weave peers they are all that an idle
//! connection carries: the two ends take turns, which makes TCP's keepalive probes unnecessary, and
//! a checksum in them replaces the periodic digests.

use std::time::Duration;

use weave_types::Now;

use super::ConnId;
use super::channel::Channels;
use super::connection_table::MeshConnection;
use super::core::{Mesh, MeshCall, MeshOutput};
use super::reconcile::{hash, mix};

/// Interval between heartbeats to a Weave Net peer, and to a weave peer whose own heartbeat has not
/// arrived.
const INTERVAL: Duration = Duration::from_secs(30);
/// Two weave peers send heartbeats alternately. This is the time from one peer's heartbeat to the
/// other's.
pub const TURN: Duration = Duration::from_secs(8);

impl MeshConnection {
    /// Schedules the first heartbeat.
    pub(super) fn start_heartbeats(&mut self, now: Now) {
        self.heartbeat_at = now + if self.sets_pace() { TURN } else { INTERVAL };
    }

    /// Returns whether this end sets the heartbeat rhythm. Between weave peers, the end that
    /// dialled sends at fixed intervals, and the other end answers halfway through each interval.
    fn sets_pace(&self) -> bool {
        self.reconciles && self.outbound
    }
}

impl Mesh {
    pub(super) fn send_heartbeats(&mut self, call: &mut MeshCall<'_>) {
        let now = call.now;
        let mut needs_checksum = false;
        for (conn, connection) in self.connections.iter_mut() {
            if connection.heartbeat_at <= now {
                let interval = if connection.sets_pace() {
                    TURN * 2
                } else {
                    INTERVAL
                };
                connection.heartbeat_at = now + interval;
                connection.queue.push_heartbeat();
                needs_checksum |= connection.reconciles;

                if !std::mem::replace(&mut connection.queue.announced, true) {
                    self.out.push(MeshOutput::Ready { conn });
                }
            }
        }

        if needs_checksum {
            self.update_checksum(call.channels);
        }
    }

    /// Handles the heartbeat of a weave peer. `clock` is in Unix seconds.
    pub(super) fn on_checksum(
        &mut self,
        call: &mut MeshCall<'_>,
        conn: ConnId,
        clock: i64,
        checksum: u64,
    ) {
        let Some(connection) = self.connections.get_mut(conn).filter(|c| c.reconciles) else {
            return;
        };

        connection.checksum = Some(checksum);
        if !connection.sets_pace() {
            let at = connection.heartbeat_at.min(call.now + TURN);
            connection.heartbeat_at = at;
            self.timers.scan = Some(self.timers.scan.map_or(at, |scan| scan.min(at)));
        }

        let from = connection.remote;
        for name in call.channels.names() {
            if let Some(records) = call.channels.get(name).and_then(|c| c.reconcile()) {
                records.on_digest(from, self.peers.nickname(from), (clock, call.unix_now));
            }
        }
    }

    /// Computes the checksum of the versions of all records in all channels.
    pub(super) fn update_checksum(&mut self, channels: &mut dyn Channels) {
        self.checksum = self.peers.checksum().0;
        for name in channels.names() {
            if let Some(records) = channels.get(name).and_then(|c| c.reconcile()) {
                let salt = hash(name.as_bytes()) ^ u64::from(records.scope());
                self.checksum = self.checksum.wrapping_add(mix(records.checksum().0 ^ salt));
            }
        }
    }
}
