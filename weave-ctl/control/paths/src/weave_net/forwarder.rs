//! Sleeve path of one connection: heartbeats, fragmentation test and path MTU (wire.md 6.5 to 6.7).
//! Pure state machine.
//!
//! Unlike in Weave Net 2, the path never fails for good: silence makes the path unhealthy, and the
//! next heartbeat makes it healthy again. The remote receives the same packets as from Weave Net 2.
//!
//! # States
//! The path is *unacknowledged* until the remote acknowledges a heartbeat, and then *established*,
//! and either healthy or unhealthy.
//!
//! # Invariants
//! - The path is usable only if the remote's address is known, and heartbeats are acknowledged and
//!   arrive.
//! - Fragmentation is tested only on an established path.

use std::net::SocketAddr;
use std::time::Duration;

use weave_types::Now;

use super::heartbeat_timing::HeartbeatTiming;
use super::pmtu::PmtuSearch;
use crate::sleeve::headers::SleeveHeaders;
use crate::sleeve::{PathEvent, SleeveLimits, SpecialFrame};

/// Tag of the control message that acknowledges a heartbeat (wire.md 7.4).
pub const CONTROL_ACK: u8 = 1;
/// Tag of the control message that acknowledges a fragmentation test.
pub const CONTROL_FRAGMENTATION: u8 = 2;
/// Tag of the control message that acknowledges an MTU test. The data is the overlay MTU, u16 in
/// network byte order.
pub const CONTROL_MTU: u8 = 3;

/// Interval between fragmentation tests, and between MTU provocations: oversized frames that make
/// the kernel report the path's MTU.
const TEST_INTERVAL: Duration = Duration::from_secs(5 * 60);
/// Maximum number of tests to acknowledge per second, so that a flood of tests cannot fill the
/// control connection. An MTU search needs about 20.
const MAX_REPLIES: u32 = 100;

/// Action that the caller must carry out.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ForwarderAction {
    /// Send a special frame to [`Forwarder::remote`], which is known.
    Send(SpecialFrame),
    /// Send a control message over TCP.
    Control {
        /// [`CONTROL_ACK`], [`CONTROL_FRAGMENTATION`] or [`CONTROL_MTU`].
        tag: u8,
        /// Message data.
        data: Vec<u8>,
    },
    /// The remote has acknowledged the first heartbeat. Returned only once.
    Established,
    /// [`Forwarder::usable`] has changed.
    Changed,
    /// [`Forwarder::remote`] has changed.
    Moved,
    /// [`Forwarder::limits`] has changed.
    Limits,
}

/// Sleeve path of one connection.
#[derive(Debug, Clone)]
pub struct Forwarder {
    conn_uid: u64,
    remote: Option<SocketAddr>,
    timing: HeartbeatTiming,
    search: PmtuSearch,
    fragmentation: bool,
    /// Time of the next fragmentation test and MTU provocation, or `None` until the path is
    /// established.
    next_tests: Option<Now>,
    /// Rate limit for acknowledgements: the start of the current second, and the number of tests
    /// received since then.
    replies: (Now, u32),
}

impl Forwarder {
    /// Creates the path of a new connection. `remote` is known if this host dialled. In that case
    /// the first heartbeat is due at once.
    #[must_use]
    pub fn new(
        now: Now,
        conn_uid: u64,
        remote: Option<SocketAddr>,
        headers: SleeveHeaders,
    ) -> Self {
        Self {
            conn_uid,
            remote,
            timing: HeartbeatTiming::new(now),
            search: PmtuSearch::new(headers),
            fragmentation: false,
            next_tests: None,
            replies: (now, 0),
        }
    }

    /// UDP address of the remote, once known.
    #[must_use]
    pub fn remote(&self) -> Option<SocketAddr> {
        self.remote
    }

    /// Size limits of the path.
    #[must_use]
    pub fn limits(&self) -> SleeveLimits {
        SleeveLimits {
            mtu: self.search.mtu(),
            max_payload: self.search.max_payload(),
            fragmentation: self.fragmentation,
        }
    }

    /// MTU of the path in bytes of IP packet, or `None` until measured.
    #[must_use]
    pub fn path_mtu(&self) -> Option<u16> {
        self.search.path_mtu()
    }

    /// Returns whether the path's MTU is being measured because packets of some size do not arrive.
    #[must_use]
    pub fn is_searching(&self) -> bool {
        self.search.is_searching()
    }

    /// Returns whether frames can use the path: the remote's address is known, heartbeats are
    /// acknowledged, and the remote's arrive.
    #[must_use]
    pub fn usable(&self) -> bool {
        self.timing.usable() && self.remote.is_some()
    }

    /// Returns whether the remote has acknowledged a heartbeat.
    #[must_use]
    pub fn established(&self) -> bool {
        self.timing.established()
    }

    /// Handles a change of the overlay in use. `standby` means that frames use the fast path;
    /// sleeve then tests its MTU less often.
    pub fn set_standby(&mut self, now: Now, standby: bool) {
        self.search.set_standby(now, standby);
    }

    /// Time at which [`Forwarder::tick`] is due.
    #[must_use]
    pub fn next_deadline(&self) -> Now {
        [self.search.next_deadline(), self.next_tests]
            .into_iter()
            .flatten()
            .fold(self.timing.next_deadline(), Now::min)
    }

    /// Handles the timers that have expired by `now`.
    pub fn tick(&mut self, now: Now) -> Vec<ForwarderAction> {
        self.track_changes(|this, actions| {
            if this.timing.tick(now) {
                actions.push(this.heartbeat());
            }

            if this.next_tests.is_some_and(|at| at <= now) {
                this.next_tests = Some(now + TEST_INTERVAL);
                // While no heartbeats arrive, no test would arrive either. The next heartbeat
                // starts the tests again.
                if this.timing.healthy() {
                    this.start_tests(now, actions);
                }
            }

            let test = this.search.tick(now);
            if test.is_some() && this.search.wants_hint() {
                actions.push(ForwarderAction::Send(SpecialFrame::MtuProvocation));
            }
            actions.extend(test.map(|mtu| ForwarderAction::Send(SpecialFrame::MtuTest { mtu })));
        })
    }

    /// Handles an event reported by the worker threads.
    pub fn on_event(&mut self, now: Now, event: PathEvent) -> Vec<ForwarderAction> {
        self.track_changes(|this, actions| match event {
            // Packets are sent from the local address of the TCP connection, so a heartbeat from
            // the other address family could not be answered.
            PathEvent::Heartbeat { conn_uid, from }
                if conn_uid == this.conn_uid && from.is_ipv4() =>
            {
                this.on_heartbeat(now, from, actions);
            }
            PathEvent::Heartbeat { .. } | PathEvent::Probe(..) => {}
            PathEvent::FragmentationTest => {
                this.reply(now, CONTROL_FRAGMENTATION, Vec::new(), actions)
            }
            PathEvent::MtuTest { mtu } => {
                this.reply(now, CONTROL_MTU, mtu.to_be_bytes().to_vec(), actions)
            }
            PathEvent::MtuHint { path_mtu } => {
                let test = this.search.on_hint(now, path_mtu);
                actions
                    .extend(test.map(|mtu| ForwarderAction::Send(SpecialFrame::MtuTest { mtu })));
            }
            PathEvent::TooBig { path_mtu } => {
                let test = this.search.on_too_big(now, path_mtu);
                actions
                    .extend(test.map(|mtu| ForwarderAction::Send(SpecialFrame::MtuTest { mtu })));
            }
        })
    }

    /// Handles a control message received over TCP. Unknown and short messages are ignored.
    pub fn on_control(&mut self, now: Now, tag: u8, data: &[u8]) -> Vec<ForwarderAction> {
        self.track_changes(|this, actions| match (tag, data) {
            (CONTROL_ACK, _) => this.on_ack(now, actions),
            (CONTROL_FRAGMENTATION, _) => this.fragmentation = this.established(),
            (CONTROL_MTU, [high, low, ..]) => {
                let test = this
                    .search
                    .on_test_acknowledged(now, u16::from_be_bytes([*high, *low]));
                actions
                    .extend(test.map(|mtu| ForwarderAction::Send(SpecialFrame::MtuTest { mtu })));
            }
            _ => {}
        })
    }

    fn on_heartbeat(&mut self, now: Now, from: SocketAddr, actions: &mut Vec<ForwarderAction>) {
        let before = self.remote.replace(from);
        if before != Some(from) {
            actions.push(ForwarderAction::Moved);
        }
        if before.is_none() {
            actions.push(self.heartbeat());
        }

        let outcome = self.timing.on_heartbeat(now);
        if outcome.first {
            actions.push(ForwarderAction::Control {
                tag: CONTROL_ACK,
                data: Vec::new(),
            });
        }

        // Repeat the tests after a change of address or an outage, because the route may have
        // changed.
        if self.established() && (outcome.recovered || before != Some(from)) {
            self.start_tests(now, actions);
        }
    }

    fn on_ack(&mut self, now: Now, actions: &mut Vec<ForwarderAction>) {
        if self.timing.on_ack() {
            actions.push(ForwarderAction::Established);
            self.start_tests(now, actions);
        }
    }

    fn heartbeat(&self) -> ForwarderAction {
        ForwarderAction::Send(SpecialFrame::Heartbeat {
            conn_uid: self.conn_uid,
        })
    }

    /// Starts the fragmentation test and the MTU provocation now, and schedules the next ones.
    fn start_tests(&mut self, now: Now, actions: &mut Vec<ForwarderAction>) {
        self.next_tests = Some(now + TEST_INTERVAL);
        self.fragmentation = false;
        actions.push(ForwarderAction::Send(SpecialFrame::FragmentationTest));
        actions.push(ForwarderAction::Send(SpecialFrame::MtuProvocation));
    }

    fn reply(&mut self, now: Now, tag: u8, data: Vec<u8>, actions: &mut Vec<ForwarderAction>) {
        let (since, count) = &mut self.replies;
        if now.saturating_sub(*since) >= Duration::from_secs(1) {
            *since = now;
            *count = 0;
        }

        *count += 1;
        if *count <= MAX_REPLIES {
            actions.push(ForwarderAction::Control { tag, data });
        }
    }

    /// Runs `event`, and adds an action for each property of the path that has changed. Nothing is
    /// sent while the remote's address is not known.
    fn track_changes(
        &mut self,
        event: impl FnOnce(&mut Self, &mut Vec<ForwarderAction>),
    ) -> Vec<ForwarderAction> {
        let usable = self.usable();
        let limits = self.limits();

        let mut actions = Vec::new();
        event(self, &mut actions);

        if self.search.mtu() < limits.mtu && limits.mtu != u16::MAX {
            // The path's MTU has decreased, so test again whether IP fragments still arrive.
            self.fragmentation = false;
            actions.push(ForwarderAction::Send(SpecialFrame::FragmentationTest));
        }
        if self.remote.is_none() {
            actions.retain(|action| !matches!(action, ForwarderAction::Send(_)));
        }

        if limits != self.limits() {
            actions.push(ForwarderAction::Limits);
        }
        if usable != self.usable() {
            actions.push(ForwarderAction::Changed);
        }

        actions
    }
}

#[cfg(test)]
mod tests {
    use std::net::{IpAddr, Ipv4Addr};

    use super::*;

    const UID: u64 = 0x0123_4567_89ab_cdef;
    const ADDRESS: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::new(172, 31, 0, 2)), 6783);
    const OTHER_ADDRESS: SocketAddr =
        SocketAddr::new(IpAddr::V4(Ipv4Addr::new(172, 31, 9, 9)), 1024);
    const SEALED: SleeveHeaders = SleeveHeaders {
        ipv6: false,
        sealed: true,
    };
    const BEAT: ForwarderAction = ForwarderAction::Send(SpecialFrame::Heartbeat { conn_uid: UID });
    const ACK: ForwarderAction = ForwarderAction::Control {
        tag: CONTROL_ACK,
        data: Vec::new(),
    };
    const TESTS: [ForwarderAction; 2] = [
        ForwarderAction::Send(SpecialFrame::FragmentationTest),
        ForwarderAction::Send(SpecialFrame::MtuProvocation),
    ];

    fn at(seconds: f64) -> Now {
        Duration::from_secs_f64(seconds)
    }

    fn beat(from: SocketAddr) -> PathEvent {
        PathEvent::Heartbeat {
            conn_uid: UID,
            from,
        }
    }

    fn test(mtu: u16) -> ForwarderAction {
        ForwarderAction::Send(SpecialFrame::MtuTest { mtu })
    }

    fn dialled() -> Forwarder {
        Forwarder::new(at(0.0), UID, Some(ADDRESS), SleeveHeaders::default())
    }

    /// Returns an established path with an MTU of 1500 bytes.
    fn running() -> Forwarder {
        let mut forwarder = dialled();
        forwarder.tick(at(0.0));
        forwarder.on_event(at(0.1), beat(ADDRESS));
        forwarder.on_control(at(0.1), CONTROL_ACK, &[]);
        forwarder.on_event(at(0.1), PathEvent::TooBig { path_mtu: 1500 });
        forwarder.on_control(at(0.2), CONTROL_MTU, &1438u16.to_be_bytes());
        forwarder.on_control(at(0.2), CONTROL_FRAGMENTATION, &[]);
        forwarder
    }

    #[test]
    fn the_dialling_end_sends_the_first_heartbeat() {
        let mut forwarder = dialled();
        assert_eq!(
            forwarder.limits(),
            SleeveLimits {
                mtu: 65535,
                max_payload: 65507,
                fragmentation: false
            }
        );

        assert_eq!(forwarder.next_deadline(), at(0.0));
        assert_eq!(forwarder.tick(at(0.0)), [BEAT]);
        assert_eq!(forwarder.next_deadline(), at(0.05));

        assert_eq!(forwarder.on_event(at(0.1), beat(ADDRESS)), [ACK]);
        assert_eq!(forwarder.on_event(at(0.2), beat(ADDRESS)), [], "once only");
        assert!(!forwarder.usable());

        let [fragmentation, provocation] = TESTS;
        assert_eq!(
            forwarder.on_control(at(0.3), CONTROL_ACK, &[]),
            [
                ForwarderAction::Established,
                fragmentation,
                provocation,
                ForwarderAction::Changed
            ]
        );
        assert_eq!(
            forwarder.on_control(at(0.3), CONTROL_ACK, &[]),
            [],
            "once only"
        );

        assert_eq!(
            forwarder.on_event(at(0.3), PathEvent::TooBig { path_mtu: 1500 }),
            [test(1438), ForwarderAction::Limits]
        );
        forwarder.on_control(at(0.31), CONTROL_MTU, &1438u16.to_be_bytes());
        assert_eq!(
            forwarder.on_control(at(0.31), CONTROL_FRAGMENTATION, &[]),
            [ForwarderAction::Limits]
        );
        assert_eq!(
            forwarder.limits(),
            SleeveLimits {
                mtu: 1438,
                max_payload: 1472,
                fragmentation: true
            }
        );

        assert_eq!(forwarder.tick(at(0.5)), [BEAT]);
        let verify = at(0.31) + Duration::from_secs(10);
        assert_eq!(
            forwarder.next_deadline(),
            at(10.0),
            "the interval is longer now"
        );

        assert_eq!(forwarder.tick(at(10.0)), [BEAT]);
        assert_eq!(forwarder.next_deadline(), verify);
        assert!(forwarder.usable());
    }

    #[test]
    fn the_accepting_end_learns_the_address_from_the_first_heartbeat() {
        let mut forwarder = Forwarder::new(at(0.0), UID, None, SEALED);
        assert_eq!(
            forwarder.tick(at(0.0)),
            [],
            "the remote's address is not known"
        );

        let wrong_uid = PathEvent::Heartbeat {
            conn_uid: 1,
            from: OTHER_ADDRESS,
        };
        assert_eq!(forwarder.on_event(at(0.1), wrong_uid), []);

        assert_eq!(
            forwarder.on_event(at(0.2), beat(ADDRESS)),
            [ForwarderAction::Moved, BEAT, ACK]
        );
        assert_eq!(forwarder.remote(), Some(ADDRESS));
    }

    #[test]
    fn a_path_without_remote_address_is_not_usable() {
        let mut forwarder = Forwarder::new(at(0.0), UID, None, SEALED);
        assert_eq!(
            forwarder.on_control(at(0.1), CONTROL_ACK, &[]),
            [ForwarderAction::Established]
        );
        assert!(!forwarder.usable());

        let contact = forwarder.on_event(at(0.2), beat(ADDRESS));
        assert!(
            contact.contains(&ForwarderAction::Changed)
                && contact.ends_with(&[ForwarderAction::Changed])
        );
        assert!(TESTS.iter().all(|test| contact.contains(test)));
    }

    #[test]
    fn a_heartbeat_from_another_address_starts_the_tests_again() {
        let mut forwarder = running();
        let [fragmentation, provocation] = TESTS;

        assert_eq!(
            forwarder.on_event(at(9.0), beat(OTHER_ADDRESS)),
            [
                ForwarderAction::Moved,
                fragmentation,
                provocation,
                ForwarderAction::Limits
            ]
        );
        assert_eq!(forwarder.remote(), Some(OTHER_ADDRESS));
        assert!(forwarder.usable());
        assert_eq!(forwarder.limits().mtu, 1438);
    }

    #[test]
    fn a_silent_path_is_unhealthy_until_the_next_heartbeat() {
        let mut forwarder = running();
        forwarder.on_event(at(1.0), beat(ADDRESS));
        forwarder.tick(at(60.95));
        assert!(forwarder.usable());

        let silent = forwarder.tick(at(61.0));
        assert!(silent.contains(&ForwarderAction::Changed) && !forwarder.usable());
        assert!(
            forwarder.tick(at(5000.0)).contains(&BEAT),
            "heartbeats are still sent"
        );

        let back = forwarder.on_event(at(5001.0), beat(ADDRESS));
        assert!(back.contains(&ForwarderAction::Changed) && forwarder.usable());
        assert!(back.contains(&TESTS[1]), "the path may be another one");
    }

    #[test]
    fn tests_are_repeated_only_while_heartbeats_arrive() {
        let mut forwarder = running();
        let mut repeated = Vec::new();
        while forwarder.next_deadline() < at(1000.0) {
            let now = forwarder.next_deadline();
            if now < at(700.0) {
                forwarder.on_event(now, beat(ADDRESS));
            }
            for action in forwarder.tick(now) {
                match action {
                    ForwarderAction::Send(SpecialFrame::MtuTest { mtu }) => {
                        forwarder.on_control(now, CONTROL_MTU, &mtu.to_be_bytes());
                    }
                    action if TESTS.contains(&action) => repeated.push((now, action)),
                    _ => {}
                }
            }
        }

        let [fragmentation, provocation] = TESTS;
        assert_eq!(
            repeated,
            [
                (at(300.1), fragmentation.clone()),
                (at(300.1), provocation.clone()),
                (at(600.1), fragmentation),
                (at(600.1), provocation)
            ]
        );
        assert!(
            !forwarder.limits().fragmentation,
            "the tests were not acknowledged"
        );
    }

    fn reply(tag: u8, data: &[u8]) -> [ForwarderAction; 1] {
        let data = data.to_vec();
        [ForwarderAction::Control { tag, data }]
    }

    #[test]
    fn acknowledgements_of_tests_are_rate_limited() {
        let mut forwarder = running();
        assert_eq!(
            forwarder.on_event(at(1.0), PathEvent::FragmentationTest),
            reply(CONTROL_FRAGMENTATION, &[])
        );

        let tested = PathEvent::MtuTest { mtu: 59986 };
        assert_eq!(
            forwarder.on_event(at(1.0), tested),
            reply(CONTROL_MTU, &[0xea, 0x52])
        );

        let mut flood = 0;
        for _ in 0..10_000 {
            if !forwarder.on_event(at(1.5), tested).is_empty() {
                flood += 1;
            }
        }
        assert!(flood < 100);

        assert_eq!(
            forwarder.on_event(at(2.5), tested),
            reply(CONTROL_MTU, &[0xea, 0x52])
        );
    }

    #[test]
    fn invalid_control_messages_are_ignored() {
        let mut forwarder = dialled();
        forwarder.on_control(at(0.1), CONTROL_FRAGMENTATION, &[]);
        assert!(!forwarder.limits().fragmentation, "no test was sent yet");

        let mut forwarder = running();
        for (tag, data) in [
            (0, &[][..]),
            (4, &[1, 2]),
            (255, &[]),
            (CONTROL_MTU, &[]),
            (CONTROL_MTU, &[5]),
            (CONTROL_MTU, &[0xff, 0xff]),
            (CONTROL_MTU, &1438u16.to_be_bytes()),
        ] {
            assert_eq!(
                forwarder.on_control(at(1.0), tag, data),
                [],
                "{tag} {data:?}"
            );
        }
        assert_eq!(forwarder.limits().mtu, 1438);
    }
}
