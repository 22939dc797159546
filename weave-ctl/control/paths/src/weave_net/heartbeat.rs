//! Fast path of one connection: a state machine driven by heartbeats (wire.md 8.6). No I/O.
//!
//! # States
//! The path is *unacknowledged* at first, then *usable* while heartbeats arrive, and *unusable*
//! while they do not.
//!
//! # Invariants
//! - No failure is final: the path is usable again when heartbeats return.

use std::net::IpAddr;

use weave_types::Now;
use weave_types::fallback::HeartbeatProblem;

use super::heartbeat_timing::HeartbeatTiming;

/// Tag of the control message that acknowledges a heartbeat (wire.md 7.4).
pub(crate) const CONTROL_ACK: u8 = 0;

/// Action that the caller must carry out.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum HeartbeatAction {
    /// Send a heartbeat to [`HeartbeatPath::remote`].
    SendHeartbeat,
    /// Send an acknowledgement over TCP ([`CONTROL_ACK`]).
    SendAck,
    /// The remote has acknowledged the first heartbeat.
    Established,
    /// [`HeartbeatPath::usable`] has changed.
    Changed,
    /// [`HeartbeatPath::remote`] has changed: heartbeats arrive from another address.
    Moved,
}

/// Fast path of one connection.
#[derive(Debug, Clone)]
pub(crate) struct HeartbeatPath {
    conn_uid: u64,
    remote: IpAddr,
    timing: HeartbeatTiming,
}

/// Heartbeat received from the network, not validated yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ReceivedHeartbeat {
    /// Connection UID in the heartbeat.
    pub(crate) conn_uid: u64,
    /// Length of the inner frame, in bytes.
    pub(crate) frame_len: u32,
    /// Length stated in the heartbeat, in bytes modulo 2^16.
    pub(crate) claimed_len: u16,
    /// Outer source address.
    pub(crate) from: IpAddr,
}

impl HeartbeatPath {
    /// Creates the path of a new connection. The first heartbeat is due at once.
    #[must_use]
    pub(crate) fn new(now: Now, conn_uid: u64, remote: IpAddr) -> Self {
        Self {
            conn_uid,
            remote,
            timing: HeartbeatTiming::new(now),
        }
    }

    /// Destination address of VXLAN packets.
    #[must_use]
    pub(crate) fn remote(&self) -> IpAddr {
        self.remote
    }

    /// Returns whether frames can use the path: heartbeats are acknowledged, and the remote's
    /// arrive.
    #[must_use]
    pub(crate) fn usable(&self) -> bool {
        self.timing.usable()
    }

    /// Reason why the path is not usable.
    #[must_use]
    pub(crate) fn problem(&self) -> Option<HeartbeatProblem> {
        self.timing.problem()
    }

    /// Time at which [`HeartbeatPath::tick`] is due.
    #[must_use]
    pub(crate) fn next_deadline(&self) -> Now {
        self.timing.next_deadline()
    }

    /// Handles the timers that have expired by `now`.
    pub(crate) fn tick(&mut self, now: Now) -> Vec<HeartbeatAction> {
        self.track_changes(|path, actions| {
            if path.timing.tick(now) {
                actions.push(HeartbeatAction::SendHeartbeat);
            }
        })
    }

    /// Handles a heartbeat from the remote peer. Invalid heartbeats are ignored.
    pub(crate) fn on_heartbeat(
        &mut self,
        now: Now,
        heartbeat: ReceivedHeartbeat,
    ) -> Vec<HeartbeatAction> {
        // This host sends from the address of the TCP connection, so it cannot answer a sender of
        // the other IP family.
        let other_family = heartbeat.from.is_ipv4() != self.remote.is_ipv4();
        let damaged = heartbeat.frame_len as u16 != heartbeat.claimed_len;
        if heartbeat.conn_uid != self.conn_uid || other_family || damaged {
            return Vec::new();
        }

        self.track_changes(|path, actions| {
            if heartbeat.from != path.remote {
                path.remote = heartbeat.from;
                actions.push(HeartbeatAction::Moved);
            }

            let outcome = path.timing.on_heartbeat(now);
            if outcome.first {
                actions.push(HeartbeatAction::SendAck);
            }
        })
    }

    /// Handles an acknowledgement from the remote ([`CONTROL_ACK`]).
    pub(crate) fn on_ack(&mut self) -> Vec<HeartbeatAction> {
        self.track_changes(|path, actions| {
            if path.timing.on_ack() {
                actions.push(HeartbeatAction::Established);
            }
        })
    }

    /// Runs `event` and adds [`HeartbeatAction::Changed`] if the path's usability has changed.
    fn track_changes(
        &mut self,
        event: impl FnOnce(&mut Self, &mut Vec<HeartbeatAction>),
    ) -> Vec<HeartbeatAction> {
        let before = self.usable();
        let mut actions = Vec::new();
        event(self, &mut actions);
        if before != self.usable() {
            actions.push(HeartbeatAction::Changed);
        }
        actions
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;
    use std::time::Duration;

    use super::*;

    const UID: u64 = 0x0123_4567_89ab_cdef;
    const ADDRESS: IpAddr = IpAddr::V4(Ipv4Addr::new(172, 31, 0, 2));

    fn at(seconds: f64) -> Now {
        Duration::from_secs_f64(seconds)
    }

    fn good(from: IpAddr) -> ReceivedHeartbeat {
        ReceivedHeartbeat {
            conn_uid: UID,
            frame_len: 1390,
            claimed_len: 1390,
            from,
        }
    }

    #[test]
    fn heartbeats_are_frequent_until_the_first_acknowledgement() {
        let mut path = HeartbeatPath::new(at(0.0), UID, ADDRESS);
        assert_eq!(path.tick(at(0.0)), [HeartbeatAction::SendHeartbeat]);
        assert_eq!(path.next_deadline(), Duration::from_millis(50));
        assert!(!path.usable());

        assert_eq!(
            path.on_ack(),
            [HeartbeatAction::Established, HeartbeatAction::Changed]
        );
        assert_eq!(path.on_ack(), [], "once only");
        assert!(path.usable());

        assert_eq!(path.tick(at(0.5)), [HeartbeatAction::SendHeartbeat]);
        assert_eq!(path.next_deadline(), at(10.0));
    }

    #[test]
    fn the_first_valid_heartbeat_is_acknowledged_once() {
        let mut path = HeartbeatPath::new(at(0.0), UID, ADDRESS);
        for bad in [
            ReceivedHeartbeat {
                conn_uid: 1,
                ..good(ADDRESS)
            },
            ReceivedHeartbeat {
                frame_len: 1389,
                ..good(ADDRESS)
            },
        ] {
            assert_eq!(path.on_heartbeat(at(0.1), bad), []);
        }

        assert_eq!(
            path.on_heartbeat(at(0.1), good(ADDRESS)),
            [HeartbeatAction::SendAck]
        );
        assert_eq!(path.on_heartbeat(at(0.2), good(ADDRESS)), []);
    }

    #[test]
    fn a_silent_path_is_unhealthy_until_the_next_heartbeat() {
        let mut path = HeartbeatPath::new(at(0.0), UID, ADDRESS);
        path.on_ack();
        path.on_heartbeat(at(1.0), good(ADDRESS));

        assert!(
            path.tick(at(60.9))
                .contains(&HeartbeatAction::SendHeartbeat)
        );
        assert!(path.usable());

        assert!(path.tick(at(61.0)).contains(&HeartbeatAction::Changed));
        assert!(!path.usable());
        assert_eq!(path.problem(), Some(HeartbeatProblem::TimedOut));
        assert!(
            path.tick(at(200.0))
                .contains(&HeartbeatAction::SendHeartbeat),
            "heartbeats are still sent"
        );

        assert_eq!(
            path.on_heartbeat(at(201.0), good(ADDRESS)),
            [HeartbeatAction::Changed]
        );
        assert!(path.usable());
    }

    #[test]
    fn a_heartbeat_from_another_address_moves_the_path() {
        let mut path = HeartbeatPath::new(at(0.0), UID, ADDRESS);
        let other_address = IpAddr::from([172, 31, 9, 9]);

        assert_eq!(
            path.on_heartbeat(at(0.1), good(other_address)),
            [HeartbeatAction::Moved, HeartbeatAction::SendAck]
        );
        assert_eq!(path.remote(), other_address);
    }

    #[test]
    fn frame_lengths_above_16_bits_wrap() {
        let bytes = crate::heartbeat::packet(1, 2, UID, 65535, 0);
        assert_eq!(bytes[30..32], [0, 13]);

        let mut path = HeartbeatPath::new(at(0.0), UID, ADDRESS);
        let heartbeat = ReceivedHeartbeat {
            frame_len: 65549,
            claimed_len: 13,
            ..good(ADDRESS)
        };
        assert_eq!(
            path.on_heartbeat(at(0.1), heartbeat),
            [HeartbeatAction::SendAck]
        );
    }
}
