//! Fast path of one connection: a state machine driven by heartbeats (wire.md 8.6). No I/O.
//!
//! # States
//! The path is *unacknowledged* at first, then *usable* while heartbeats arrive at both ends, and *unusable*
//! while they do not. Between peers that report traffic it is also *busy* or *idle*, which sets the heartbeat
//! interval; a new path is busy.
//!
//! # Invariants
//! - No failure is final: the path is usable again when heartbeats return.

use std::net::IpAddr;
use std::time::Duration;

use weave_common::{Heartbeat, NextHop};
use weave_types::Now;
use weave_types::fallback::HeartbeatProblem;

use crate::heartbeat_timing::{HeartbeatTiming, Intervals};

/// Tag of the control message that acknowledges a heartbeat (wire.md 7.4).
pub(crate) const CONTROL_ACK: u8 = 0;
/// Time for which heartbeats stay frequent after the last frame, so that the remote learns of the change
/// before the heartbeats become rare.
const SLOWDOWN_DELAY: Duration = Duration::from_secs(3);

/// Number of heartbeats in a row that must be lost with stack bypass, while those through the stack arrive.
const MAX_BYPASS_LOSSES: u8 = 3;

/// Action that the caller must carry out.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Action {
    /// Send a heartbeat to [`Path::remote`].
    SendHeartbeat,
    /// Send an acknowledgement over TCP ([`CONTROL_ACK`]).
    SendAck,
    /// The remote has acknowledged the first heartbeat.
    Established,
    /// [`Path::usable`] has changed.
    Changed,
    /// [`Path::remote`] has changed: heartbeats arrive from another address.
    Moved,
    /// Report over TCP whether the remote's heartbeats arrive.
    ReportReception(bool),
    /// Report over TCP whether this host sends frames on the path.
    ReportTraffic(bool),
    /// Report over TCP whether the remote's heartbeats arrive by stack bypass.
    ReportBypass(bool),
}

/// Fast path of one connection.
#[derive(Debug, Clone)]
pub struct Path {
    conn_uid: u64,
    remote: IpAddr,
    timing: HeartbeatTiming,
    traffic_state: Option<Traffic>,
    /// Whether this host's heartbeats arrive by stack bypass, once the remote has reported it.
    bypass: Option<bool>,
    /// What this host has reported about the remote's.
    reported_bypass: Option<bool>,
    /// Number of heartbeats that have arrived through the stack since the last one that bypassed it. Counting them needs no timer,
    /// which a busy remote could miss.
    since_bypass: u8,
}

/// Traffic on a path. Between peers that support it, heartbeats are frequent only while frames use the path.
#[derive(Debug, Clone, Copy)]
struct Traffic {
    /// This host sends frames.
    ours: bool,
    /// The remote sends frames.
    theirs: bool,
    /// Time at which this host's heartbeats become rare.
    slow_at: Option<Now>,
}

/// Heartbeat received from the network, not validated yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReceivedHeartbeat {
    /// Connection UID in the heartbeat.
    pub conn_uid: u64,
    /// Length of the inner frame, in bytes.
    pub frame_len: u32,
    /// Length stated in the heartbeat, in bytes modulo 2^16.
    pub claimed_len: u16,
    /// See [`Heartbeat::kind`].
    pub kind: u16,
    /// Outer source address.
    pub from: IpAddr,
}

impl Path {
    /// Creates the path of a new connection. The first heartbeat is due at once.
    #[must_use]
    pub(crate) fn new(now: Now, conn_uid: u64, remote: IpAddr, intervals: Intervals) -> Self {
        Self {
            conn_uid,
            remote,
            timing: HeartbeatTiming::new(now, intervals),
            // Both ends treat a new path as busy until they have checked for traffic.
            traffic_state: (intervals == Intervals::QUICK).then_some(Traffic {
                ours: true,
                theirs: true,
                slow_at: None,
            }),
            bypass: None,
            reported_bypass: None,
            since_bypass: 0,
        }
    }

    /// Returns whether this host's heartbeats arrive by stack bypass; `None` until the remote has reported it.
    #[must_use]
    pub(crate) fn bypass(&self) -> Option<bool> {
        self.bypass
    }

    /// Returns whether stack bypass has to be tested. On an idle path, a validation lasts until the next frame.
    #[must_use]
    pub(crate) fn tests_bypass(&self) -> bool {
        self.bypass != Some(true) || self.has_traffic() == Some(true)
    }

    /// Handles the remote's report on whether this host's heartbeats arrive by stack bypass.
    pub(crate) fn on_bypass_report(&mut self, arrives: bool) -> Vec<Action> {
        Vec::from_iter((self.bypass.replace(arrives) != Some(arrives)).then_some(Action::Changed))
    }

    /// Counts a heartbeat of a pair, and returns the report if it has changed.
    fn count_pair(&mut self, kind: u16) -> Option<Action> {
        self.since_bypass = match kind {
            Heartbeat::BYPASS => 0,
            Heartbeat::PAIRED => self.since_bypass.saturating_add(1),
            _ => return None,
        };
        let arrives = self.since_bypass == 0;
        let is_certain = arrives || self.since_bypass > MAX_BYPASS_LOSSES;
        (is_certain && self.reported_bypass.replace(arrives) != Some(arrives))
            .then_some(Action::ReportBypass(arrives))
    }

    /// Returns the path, of which an acknowledgement alone does not prove that it works.
    pub(crate) fn into_suspect(mut self) -> Self {
        self.timing.mark_suspect();
        self
    }

    /// Destination address of VXLAN packets.
    #[must_use]
    pub fn remote(&self) -> IpAddr {
        self.remote
    }

    /// Returns whether frames can use the path: heartbeats are acknowledged, and arrive at both ends.
    #[must_use]
    pub(crate) fn usable(&self) -> bool {
        self.timing.usable()
    }

    /// Returns whether the remote has ever acknowledged a heartbeat.
    pub(crate) fn established(&self) -> bool {
        self.timing.established()
    }

    /// Reason why the path is not usable.
    #[must_use]
    pub(crate) fn problem(&self) -> Option<HeartbeatProblem> {
        self.timing.problem()
    }

    /// Time at which [`Path::tick`] is due.
    #[must_use]
    pub(crate) fn next_deadline(&self) -> Now {
        let slow_at = self.traffic_state.and_then(|traffic_state| traffic_state.slow_at);
        slow_at.map_or(self.timing.next_deadline(), |at| {
            at.min(self.timing.next_deadline())
        })
    }

    /// Returns whether this host sends frames on the path, or `None` if heartbeats do not depend on traffic.
    #[must_use]
    pub fn has_traffic(&self) -> Option<bool> {
        self.traffic_state.map(|traffic_state| traffic_state.ours)
    }

    /// Handles a change of traffic: frames use the path, or have not used it for some seconds.
    pub(crate) fn on_traffic(&mut self, now: Now, traffic: bool) -> Vec<Action> {
        match &mut self.traffic_state {
            Some(traffic_state) if traffic_state.ours != traffic => traffic_state.ours = traffic,
            _ => return Vec::new(),
        }
        self.update_intervals(now);
        vec![Action::ReportTraffic(traffic)]
    }

    /// Handles the remote's report on whether it sends frames on the path.
    pub(crate) fn on_peer_traffic(&mut self, now: Now, traffic: bool) {
        if let Some(traffic_state) = &mut self.traffic_state {
            traffic_state.theirs = traffic;
            self.update_intervals(now);
        }
    }

    fn update_intervals(&mut self, now: Now) {
        let Some(traffic_state) = &mut self.traffic_state else {
            return;
        };
        if traffic_state.ours || traffic_state.theirs {
            traffic_state.slow_at = None;
            self.timing.set_expected_intervals(now, Intervals::QUICK);
            self.timing.set_send_intervals(now, Intervals::QUICK);
        } else {
            traffic_state.slow_at = Some(now + SLOWDOWN_DELAY);
            self.timing.set_expected_intervals(now, Intervals::IDLE);
        }
    }

    /// Handles the timers that have expired by `now`.
    pub(crate) fn tick(&mut self, now: Now) -> Vec<Action> {
        if let Some(traffic_state) = &mut self.traffic_state
            && traffic_state.slow_at.is_some_and(|at| at <= now)
        {
            traffic_state.slow_at = None;
            self.timing.set_send_intervals(now, Intervals::IDLE);
        }
        self.track_changes(|path, actions| {
            let tick = path.timing.tick(now);
            actions.extend(tick.report_reception.map(Action::ReportReception));
            if tick.send_heartbeat {
                actions.push(Action::SendHeartbeat);
            }
        })
    }

    /// Handles a heartbeat from the remote peer. Invalid heartbeats are ignored.
    pub(crate) fn on_heartbeat(&mut self, now: Now, heartbeat: ReceivedHeartbeat) -> Vec<Action> {
        // This host sends from the address of the TCP connection, so it cannot answer a sender of the other IP family.
        let other_family = heartbeat.from.is_ipv4() != self.remote.is_ipv4();
        let damaged = heartbeat.frame_len as u16 != heartbeat.claimed_len;
        if heartbeat.conn_uid != self.conn_uid || other_family || damaged {
            return Vec::new();
        }
        // A neighbour has one address. If its stack translates that, stack bypass is of no use.
        if heartbeat.kind == Heartbeat::BYPASS {
            let is_same = heartbeat.from == self.remote;
            return Vec::from_iter(is_same.then(|| self.count_pair(heartbeat.kind)).flatten());
        }
        self.track_changes(|path, actions| {
            actions.extend(path.count_pair(heartbeat.kind));
            if heartbeat.from != path.remote {
                path.remote = heartbeat.from;
                actions.push(Action::Moved);
            }
            let outcome = path.timing.on_heartbeat(now);
            if outcome.first {
                actions.push(Action::SendAck);
            }
            actions.extend(outcome.report_reception.map(Action::ReportReception));
        })
    }

    /// Handles an acknowledgement from the remote ([`CONTROL_ACK`]).
    pub(crate) fn on_ack(&mut self) -> Vec<Action> {
        self.track_changes(|path, actions| {
            if path.timing.on_ack() {
                actions.push(Action::Established);
            }
        })
    }

    /// Handles the remote's report on whether this host's heartbeats arrive there.
    pub(crate) fn on_reception_report(&mut self, receives: bool) -> Vec<Action> {
        self.track_changes(|path, _| path.timing.set_peer_receives(receives))
    }

    /// Runs `event` and adds [`Action::Changed`] if the path's usability has changed.
    fn track_changes(&mut self, event: impl FnOnce(&mut Self, &mut Vec<Action>)) -> Vec<Action> {
        let before = self.usable();
        let mut actions = Vec::new();
        event(self, &mut actions);
        if before != self.usable() {
            actions.push(Action::Changed);
        }
        actions
    }
}

/// Returns the UDP payload of a heartbeat: VXLAN header and inner frame (wire.md 8.6). `dst` and `src` are the short
/// IDs of the peers. `mtu` is the overlay MTU between the two hosts, in bytes: the frame is as long as the longest
/// frame of a container, and so tests that such frames arrive. For `kind` see [`Heartbeat::kind`].
#[must_use]
pub fn packet((dst, src): (u16, u16), conn_uid: u64, mtu: u32, kind: u16) -> Vec<u8> {
    let frame_len = (14 + mtu as usize).max(Heartbeat::HOP_OFFSET + size_of::<NextHop>());
    let mut bytes = vec![0; 8 + frame_len];
    bytes[0] = 8;
    let vni = (u32::from(dst) << 12 | u32::from(src)) << 8;
    bytes[4..8].copy_from_slice(&vni.to_be_bytes());
    bytes[22..30].copy_from_slice(&conn_uid.to_be_bytes());
    // The length field has only 16 bits, so it holds the length modulo 2^16.
    bytes[30..32].copy_from_slice(&(frame_len as u16).to_be_bytes());
    bytes[8 + Heartbeat::KIND_OFFSET] = kind as u8;
    bytes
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
            kind: 0,
            from,
        }
    }

    #[test]
    fn stack_bypass_is_judged_by_the_heartbeats_beside_it() {
        let mut path = Path::new(at(0.0), UID, ADDRESS, Intervals::QUICK);
        let mut reports = |kind, from, count| {
            let all =
                (0..count).flat_map(|_| path.on_heartbeat(at(0.0), ReceivedHeartbeat { kind, ..good(from) }));
            Vec::from_iter(all.filter(|action| matches!(action, Action::ReportBypass(_) | Action::Moved)))
        };
        assert_eq!(reports(Heartbeat::BYPASS, [10, 0, 0, 9].into(), 1), []);
        assert_eq!(
            reports(Heartbeat::BYPASS, ADDRESS, 2),
            [Action::ReportBypass(true)]
        );
        assert_eq!(reports(0, ADDRESS, 9), []);
        assert_eq!(reports(Heartbeat::PAIRED, ADDRESS, 3), []);
        assert_eq!(
            reports(Heartbeat::PAIRED, ADDRESS, 9),
            [Action::ReportBypass(false)]
        );
        assert_eq!(
            reports(Heartbeat::BYPASS, ADDRESS, 1),
            [Action::ReportBypass(true)]
        );
    }

    #[test]
    fn a_heartbeat_has_the_bytes_of_the_specification() {
        let bytes = packet((0xabc, 0x123), UID, 1376, 0);
        assert_eq!(bytes.len() + 8, 0x057e, "UDP length");
        assert_eq!(bytes[..8], [8, 0, 0, 0, 0xab, 0xc1, 0x23, 0]);
        assert_eq!(bytes[8..22], [0; 14]);
        assert_eq!(
            bytes[22..32],
            [1, 0x23, 0x45, 0x67, 0x89, 0xab, 0xcd, 0xef, 5, 0x6e]
        );
        assert!(bytes[32..].iter().all(|b| *b == 0) && bytes.len() == 32 + 1366);
    }

    #[test]
    fn heartbeats_are_frequent_until_the_first_acknowledgement() {
        let mut path = Path::new(at(0.0), UID, ADDRESS, Intervals::WEAVE_NET);
        assert_eq!(path.tick(at(0.0)), [Action::SendHeartbeat]);
        assert_eq!(path.next_deadline(), at(0.5));
        assert!(!path.usable());
        assert_eq!(path.on_ack(), [Action::Established, Action::Changed]);
        assert_eq!(path.on_ack(), [], "once only");
        assert!(path.usable());
        assert_eq!(path.tick(at(0.5)), [Action::SendHeartbeat]);
        assert_eq!(path.next_deadline(), at(10.0));
    }

    #[test]
    fn heartbeats_are_frequent_only_while_frames_use_the_path() {
        let beats = |path: &mut Path, from: f64, to: f64| {
            let mut count = 0;
            while path.next_deadline() <= at(to) {
                let now = path.next_deadline().max(at(from));
                for action in path.tick(now) {
                    assert_ne!(action, Action::ReportReception(false), "at {now:?}");
                    count += usize::from(action == Action::SendHeartbeat);
                }
                // The remote sends heartbeats at the same intervals.
                path.on_heartbeat(now, good(ADDRESS));
            }
            count
        };
        let mut path = Path::new(at(0.0), UID, ADDRESS, Intervals::QUICK);
        path.on_ack();
        assert!(beats(&mut path, 0.0, 10.0) > 30, "at first");
        assert_eq!(path.on_traffic(at(10.0), false), [Action::ReportTraffic(false)]);
        assert_eq!(path.on_traffic(at(10.0), false), [], "no report without a change");
        assert!(beats(&mut path, 10.0, 20.0) > 30, "the remote has traffic");
        path.on_peer_traffic(at(20.0), false);
        assert!(
            beats(&mut path, 20.0, 22.9) > 8,
            "the remote may not know yet that the traffic has ended"
        );
        beats(&mut path, 22.9, 30.0);
        assert_eq!(beats(&mut path, 30.0, 130.0), 10);
        assert_eq!(path.on_traffic(at(131.0), true), [Action::ReportTraffic(true)]);
        assert_eq!(path.tick(at(131.0)), [Action::SendHeartbeat], "at once");
        let silent = path.tick(at(132.3));
        assert!(silent.contains(&Action::ReportReception(false)) && !path.usable());
    }

    #[test]
    fn heartbeats_to_weave_net_2_do_not_depend_on_traffic() {
        let mut path = Path::new(at(0.0), UID, ADDRESS, Intervals::WEAVE_NET);
        assert!(path.on_traffic(at(1.0), true).is_empty());
        path.on_peer_traffic(at(1.0), true);
        assert_eq!(path.on_ack(), [Action::Established, Action::Changed]);
        path.tick(at(1.0));
        assert_eq!(path.next_deadline(), at(10.0));
    }

    #[test]
    fn the_first_valid_heartbeat_is_acknowledged_once() {
        let mut path = Path::new(at(0.0), UID, ADDRESS, Intervals::WEAVE_NET);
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
        assert_eq!(path.on_heartbeat(at(0.1), good(ADDRESS)), [Action::SendAck]);
        assert_eq!(path.on_heartbeat(at(0.2), good(ADDRESS)), []);
    }

    #[test]
    fn a_silent_path_is_unhealthy_until_the_next_heartbeat() {
        let mut path = Path::new(at(0.0), UID, ADDRESS, Intervals::WEAVE_NET);
        path.on_ack();
        path.on_heartbeat(at(1.0), good(ADDRESS));
        assert!(path.tick(at(60.9)).contains(&Action::SendHeartbeat));
        assert!(path.usable());
        assert!(path.tick(at(61.0)).contains(&Action::Changed));
        assert!(!path.usable());
        assert_eq!(path.problem(), Some(HeartbeatProblem::TimedOut));
        assert!(
            path.tick(at(200.0)).contains(&Action::SendHeartbeat),
            "heartbeats are still sent"
        );
        assert_eq!(path.on_heartbeat(at(201.0), good(ADDRESS)), [Action::Changed]);
        assert!(path.usable());
    }

    #[test]
    fn both_ends_stop_using_a_path_blocked_in_one_direction() {
        let mut path = Path::new(at(0.0), UID, ADDRESS, Intervals::QUICK);
        path.on_heartbeat(at(0.0), good(ADDRESS));
        path.on_ack();
        assert_eq!(path.on_reception_report(false), [Action::Changed]);
        assert_eq!(path.on_reception_report(false), []);
        assert!(!path.usable());
        assert_eq!(path.on_reception_report(true), [Action::Changed]);
        let silent = path.tick(at(2.0));
        assert!(silent.contains(&Action::ReportReception(false)) && silent.contains(&Action::Changed));
        assert_eq!(
            path.on_heartbeat(at(3.0), good(ADDRESS)),
            [Action::ReportReception(true), Action::Changed]
        );
    }

    #[test]
    fn a_heartbeat_from_another_address_moves_the_path() {
        let mut path = Path::new(at(0.0), UID, ADDRESS, Intervals::WEAVE_NET);
        let other_address = IpAddr::from([172, 31, 9, 9]);
        assert_eq!(
            path.on_heartbeat(at(0.1), good(other_address)),
            [Action::Moved, Action::SendAck]
        );
        assert_eq!(path.remote(), other_address);
    }

    #[test]
    fn frame_lengths_above_16_bits_wrap() {
        let bytes = packet((1, 2), UID, 65535, 0);
        assert_eq!(bytes[30..32], [0, 13]);
        let mut path = Path::new(at(0.0), UID, ADDRESS, Intervals::WEAVE_NET);
        let heartbeat = ReceivedHeartbeat {
            frame_len: 65549,
            claimed_len: 13,
            ..good(ADDRESS)
        };
        assert_eq!(path.on_heartbeat(at(0.1), heartbeat), [Action::SendAck]);
    }
}
