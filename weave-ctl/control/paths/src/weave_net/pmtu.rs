//! Path MTU discovery (wire.md 6.7): finds the largest packet that arrives, and verifies the result
//! from time to time. Pure state machine.
//!
//! All MTUs are overlay MTUs in bytes, except the path MTU in `PmtuSearch::on_too_big` and
//! `PmtuSearch::on_hint`.
//!
//! The first search works as in Weave Net 2: it starts with the route's MTU and searches downwards,
//! using that MTU until a test shows that it is too large. The result is called *confirmed*. A
//! confirmed MTU stays in use during the search for a larger one, and is tested every ten seconds.
//! It is only lowered if the route's MTU drops, or if smaller packets arrive while packets of this
//! size do not. An ICMP error only suggests which size to test.
//!
//! # States
//! The search is *idle*, or runs a test: *down* or *up* to find the MTU, to *verify* the one in
//! use, or for a *smaller* size after that has failed.
//!
//! # Invariants
//! - At most one size is under test.
//! - During a search upwards, the MTU in use is the largest that is known to work.

use std::time::Duration;

use weave_types::Now;

use crate::sleeve::headers::{MAX_PAYLOAD, SleeveHeaders};

/// Minimum overlay MTU that is assumed to work on every path, in bytes.
pub const MIN_MTU: u16 = 552;
/// Number of lost tests after which a size is considered too large.
const MAX_TESTS: u32 = 8;
/// Number of lost tests that are put down to random loss rather than to their size.
const MAX_LOST_TESTS: u32 = 4;
/// Time to wait for the first acknowledgement. The time doubles with each further test.
const FIRST_TIMEOUT: Duration = Duration::from_millis(10);
/// Interval between tests of the MTU in use.
const VERIFY_INTERVAL: Duration = Duration::from_secs(10);
/// Interval between tests of the MTU in use while frames use another path.
const STANDBY_VERIFY_INTERVAL: Duration = Duration::from_secs(5 * 60);
/// Interval between tests on a standby path whose MTU is below the route's, and so may grow again.
const MTU_LIMITED_VERIFY_INTERVAL: Duration = Duration::from_secs(30);

/// Purpose of a test.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum SizeTestPurpose {
    /// Search downwards, as in Weave Net 2. The MTU in use is the largest that may still work.
    Down,
    /// Search upwards. The MTU in use is the largest that is known to work.
    Up,
    /// Test whether the MTU in use still works.
    Verify,
    /// Test whether a hinted size or [`MIN_MTU`] arrives, after the MTU in use has failed.
    Smaller,
}

/// Test of one packet size.
#[derive(Debug, Clone, Copy)]
struct SizeTest {
    purpose: SizeTestPurpose,
    candidate: u16,
    sent: u32,
    /// Time at which the test is repeated or has failed.
    due: Now,
}

/// Path MTU discovery of one path.
#[derive(Debug, Clone)]
pub(crate) struct PmtuSearch {
    headers: SleeveHeaders,
    mtu: u16,
    max_payload: u16,
    /// A packet of the MTU in use has arrived.
    confirmed: bool,
    /// Largest size known to work.
    lower: u16,
    /// Smallest size known to fail.
    upper: u16,
    /// Largest size that the route allows.
    ceiling: u16,
    test: Option<SizeTest>,
    verify_at: Option<Now>,
    /// Frames use another path.
    standby: bool,
}

impl PmtuSearch {
    /// Creates a search without any information: all sizes are assumed to work.
    #[must_use]
    pub(crate) fn new(headers: SleeveHeaders) -> Self {
        Self {
            headers,
            mtu: u16::MAX,
            max_payload: MAX_PAYLOAD,
            confirmed: false,
            lower: MIN_MTU,
            upper: u16::MAX,
            ceiling: u16::MAX,
            test: None,
            verify_at: None,
            standby: false,
        }
    }

    /// Handles a change of the overlay in use; `standby` means that frames use another path. When
    /// frames return to this path, its MTU is tested at once.
    pub(crate) fn set_standby(&mut self, now: Now, standby: bool) {
        if std::mem::replace(&mut self.standby, standby) != standby {
            let next = if standby { now + self.interval() } else { now };
            self.verify_at = self.verify_at.map(|_| next);
        }
    }

    /// Overlay MTU to use, in bytes.
    #[must_use]
    pub(crate) fn mtu(&self) -> u16 {
        self.mtu
    }

    /// MTU of the path in bytes of IP packet, or `None` during a search.
    #[must_use]
    pub(crate) fn path_mtu(&self) -> Option<u16> {
        (self.confirmed && self.test.is_none())
            .then_some(self.max_payload.saturating_add(self.headers.ip_udp()))
    }

    /// Returns whether the current test has been lost so often that its size is the likely cause.
    #[must_use]
    pub(crate) fn is_searching(&self) -> bool {
        self.test.is_some_and(|test| test.sent > MAX_LOST_TESTS)
    }

    /// Maximum UDP payload to use, in bytes.
    #[must_use]
    pub(crate) fn max_payload(&self) -> u16 {
        self.max_payload
    }

    /// Time at which [`PmtuSearch::tick`] is due.
    #[must_use]
    pub(crate) fn next_deadline(&self) -> Option<Now> {
        self.test.map(|test| test.due).or(self.verify_at)
    }

    /// Handles a reliable report that the route carries IP packets of at most `path_mtu` bytes.
    /// Like the other handlers, returns the overlay MTU to test now, if any.
    pub(crate) fn on_too_big(&mut self, now: Now, path_mtu: u16) -> Option<u16> {
        let mtu = path_mtu
            .saturating_sub(self.headers.mtu_overhead())
            .max(MIN_MTU);
        self.ceiling = mtu;
        self.upper = self.upper.min(mtu + 1);

        let known = match self.test {
            Some(SizeTest {
                purpose: SizeTestPurpose::Down | SizeTestPurpose::Up,
                candidate,
                ..
            }) => mtu >= candidate,
            Some(_) => mtu >= self.mtu,
            None => self.confirmed && mtu == self.mtu,
        };
        if known {
            return None;
        }

        self.upper = mtu + 1;
        if self.confirmed && mtu >= self.mtu {
            self.lower = self.mtu;
            if mtu == self.mtu {
                return self.bisect(now, SizeTestPurpose::Up);
            }
            return self.start(now, SizeTestPurpose::Up, mtu);
        }

        self.confirmed = false;
        self.lower = MIN_MTU;
        self.set(mtu);
        self.start(now, SizeTestPurpose::Down, mtu)
    }

    /// Returns whether tests of the MTU in use keep getting lost, so that [`PmtuSearch::on_hint`]
    /// could shorten the search.
    pub(crate) fn wants_hint(&self) -> bool {
        self.test
            .is_some_and(|test| test.candidate == self.mtu && test.sent >= MAX_LOST_TESTS)
    }

    /// Handles an unverified report that the path carries IP packets of at most `path_mtu` bytes.
    /// That size is only adopted if its test is acknowledged while several earlier tests of the
    /// current MTU are not.
    pub(crate) fn on_hint(&mut self, now: Now, path_mtu: u16) -> Option<u16> {
        let mtu = path_mtu
            .saturating_sub(self.headers.mtu_overhead())
            .max(MIN_MTU);

        if mtu >= self.mtu {
            None
        } else if self.confirmed && self.test.is_none() {
            self.start(now, SizeTestPurpose::Verify, self.mtu)
        } else {
            self.wants_hint()
                .then(|| self.start(now, SizeTestPurpose::Smaller, mtu))?
        }
    }

    /// Handles the acknowledgement of a test. It is ignored unless it is for the size under test,
    /// or for the current MTU while that is being verified.
    pub(crate) fn on_test_acknowledged(&mut self, now: Now, mtu: u16) -> Option<u16> {
        let test = self.test?;
        match test.purpose {
            SizeTestPurpose::Verify | SizeTestPurpose::Smaller if mtu == self.mtu => {
                return self.try_larger(now);
            }
            _ if mtu != test.candidate => return None,
            SizeTestPurpose::Smaller if mtu > MIN_MTU => {
                self.set(mtu);
                return self.try_larger(now);
            }
            SizeTestPurpose::Smaller => self.upper = self.mtu,
            SizeTestPurpose::Verify | SizeTestPurpose::Down | SizeTestPurpose::Up => {}
        }

        self.lower = mtu;
        let purpose = match test.purpose {
            SizeTestPurpose::Down => SizeTestPurpose::Down,
            _ => {
                self.set(mtu);
                SizeTestPurpose::Up
            }
        };
        self.bisect(now, purpose)
    }

    /// Handles the timers that have expired by `now`. Returns the overlay MTU to test now, if any.
    pub(crate) fn tick(&mut self, now: Now) -> Option<u16> {
        let Some(test) = &mut self.test else {
            self.verify_at.filter(|at| *at <= now)?;
            return self.start(now, SizeTestPurpose::Verify, self.mtu);
        };
        if now < test.due {
            return None;
        }

        if test.sent < MAX_TESTS {
            test.due = now + FIRST_TIMEOUT * (1 << test.sent);
            test.sent += 1;
            return Some(test.candidate);
        }

        let SizeTest {
            purpose, candidate, ..
        } = *test;
        match purpose {
            SizeTestPurpose::Verify | SizeTestPurpose::Smaller if candidate > MIN_MTU => {
                self.start(now, SizeTestPurpose::Smaller, MIN_MTU)
            }
            // Not even minimal packets arrive, so this is an outage. Keep the MTU.
            SizeTestPurpose::Verify | SizeTestPurpose::Smaller => self.finish(now),
            SizeTestPurpose::Down | SizeTestPurpose::Up => {
                self.upper = candidate;
                self.bisect(now, purpose)
            }
        }
    }

    fn set(&mut self, mtu: u16) {
        self.mtu = mtu;
        let overhead = self.headers.mtu_overhead() - self.headers.ip_udp();
        self.max_payload = mtu.saturating_add(overhead).min(MAX_PAYLOAD);
    }

    fn start(&mut self, now: Now, purpose: SizeTestPurpose, candidate: u16) -> Option<u16> {
        self.verify_at = None;
        self.test = Some(SizeTest {
            purpose,
            candidate,
            sent: 1,
            due: now + FIRST_TIMEOUT,
        });
        Some(candidate)
    }

    /// Tests the middle between the largest size that works and the smallest that does not, until
    /// they are adjacent.
    fn bisect(&mut self, now: Now, purpose: SizeTestPurpose) -> Option<u16> {
        if self.lower + 1 >= self.upper {
            self.set(self.lower);
            return self.finish(now);
        }
        self.start(now, purpose, self.lower.midpoint(self.upper))
    }

    /// Tests whether the path carries more than the MTU in use, which is known to work.
    fn try_larger(&mut self, now: Now) -> Option<u16> {
        if self.mtu >= self.ceiling {
            return self.finish(now);
        }

        self.lower = self.mtu;
        self.upper = self.ceiling.saturating_add(1);
        self.start(now, SizeTestPurpose::Up, self.mtu + 1)
    }

    /// Returns the time between two tests of the MTU in use.
    fn interval(&self) -> Duration {
        match (self.standby, self.mtu < self.ceiling) {
            (false, _) => VERIFY_INTERVAL,
            (true, true) => MTU_LIMITED_VERIFY_INTERVAL,
            (true, false) => STANDBY_VERIFY_INTERVAL,
        }
    }

    fn finish(&mut self, now: Now) -> Option<u16> {
        self.confirmed = true;
        self.test = None;
        self.verify_at = Some(now + self.interval());
        None
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const HEADERS: SleeveHeaders = SleeveHeaders {
        ipv6: false,
        sealed: false,
    };
    const PLAIN: u16 = HEADERS.mtu_overhead();
    const IP_UDP: u16 = HEADERS.ip_udp();

    /// Simulates a path that silently drops packets longer than `limit`, while the kernel reports
    /// `kernel_mtu`. Runs until the search ends, and returns the sizes tested.
    fn simulate(
        search: &mut PmtuSearch,
        now: &mut Now,
        mut test: Option<u16>,
        limit: u16,
        kernel_mtu: u16,
    ) -> Vec<u16> {
        let mut tested = Vec::new();
        loop {
            while let Some(mtu) = test {
                tested.push(mtu);
                test = if mtu + PLAIN > kernel_mtu {
                    search.on_too_big(*now, kernel_mtu)
                } else if mtu + PLAIN <= limit {
                    search.on_test_acknowledged(*now, mtu)
                } else {
                    None
                };
            }
            let Some(at) = search.test.map(|test| test.due) else {
                return tested;
            };
            *now = at;
            test = search.tick(at);
        }
    }

    fn confirmed(limit: u16, kernel_mtu: u16) -> (PmtuSearch, Now, Vec<u16>) {
        let mut search = PmtuSearch::new(HEADERS);
        let mut now = Now::ZERO;
        let first = search.on_too_big(now, kernel_mtu);
        let tested = simulate(&mut search, &mut now, first, limit, kernel_mtu);
        (search, now, tested)
    }

    /// Runs the next test of the MTU in use and the search that may follow.
    fn verify(search: &mut PmtuSearch, now: &mut Now, limit: u16, kernel_mtu: u16) -> Vec<u16> {
        *now = search.next_deadline().unwrap();
        let first = search.tick(*now);
        simulate(search, now, first, limit, kernel_mtu)
    }

    #[test]
    fn the_mtu_reported_by_the_kernel_is_confirmed_by_one_test() {
        let (search, now, tested) = confirmed(1500, 1500);
        assert_eq!(
            (search.mtu(), search.max_payload(), tested),
            (1438, 1472, vec![1438])
        );
        assert_eq!(now, Now::ZERO);

        let mut sealed = PmtuSearch::new(SleeveHeaders {
            sealed: true,
            ..HEADERS
        });
        assert_eq!(sealed.on_too_big(now, 1500), Some(1414));
        assert_eq!((sealed.mtu(), sealed.max_payload()), (1414, 1472));
    }

    #[test]
    fn a_path_that_drops_silently_is_searched_as_by_weave_net_2() {
        let (search, now, mut tested) = confirmed(1300, 1500);

        tested.dedup();
        assert_eq!(
            tested,
            [
                1438, 995, 1216, 1327, 1271, 1243, 1229, 1236, 1239, 1237, 1238
            ]
        );
        assert_eq!((search.mtu(), search.max_payload()), (1238, 1272));
        assert_eq!(
            now,
            Duration::from_millis(2550) * 5,
            "five sizes fail, each after 2.55 s"
        );
    }

    #[test]
    fn the_timeout_doubles_with_each_test() {
        let mut search = PmtuSearch::new(HEADERS);
        search.on_too_big(Now::ZERO, 1500);

        let mut gaps = Vec::new();
        let mut now = Now::ZERO;
        for _ in 0..8 {
            let due = search.next_deadline().unwrap();
            gaps.push((due - now).as_millis());
            now = due;
            search.tick(now);
        }

        assert_eq!(gaps, [10, 20, 40, 80, 160, 320, 640, 1280]);
    }

    #[test]
    fn acknowledgements_of_other_sizes_are_ignored() {
        let mut search = PmtuSearch::new(HEADERS);
        assert_eq!(
            search.on_test_acknowledged(Now::ZERO, 59986),
            None,
            "no test is under way"
        );

        search.on_too_big(Now::ZERO, 1500);
        for other in [0, 1437, 1439, 59986, 65535] {
            search.on_test_acknowledged(Now::ZERO, other);
            assert_eq!(search.mtu(), 1438);
        }

        search.on_test_acknowledged(Now::ZERO, 1438);
        assert_eq!(search.on_test_acknowledged(Now::ZERO, 1438), None);
        assert_eq!(search.mtu(), 1438);
    }

    #[test]
    fn the_mtu_never_falls_below_the_minimum() {
        for path_mtu in [0, 1, 27, 61, 62, 552, 613, 614] {
            let (search, _, _) = confirmed(path_mtu.max(614), path_mtu.max(614));
            assert_eq!(search.mtu(), MIN_MTU);
            let mut fresh = PmtuSearch::new(HEADERS);
            assert_eq!(
                fresh.on_too_big(Now::ZERO, path_mtu),
                Some(MIN_MTU),
                "{path_mtu}"
            );
        }

        assert_eq!(
            PmtuSearch::new(HEADERS).on_too_big(Now::ZERO, u16::MAX),
            Some(65473)
        );
    }

    #[test]
    fn a_smaller_mtu_reported_by_the_kernel_is_used_at_once() {
        let (mut search, mut now, _) = confirmed(1500, 1500);

        let test = search.on_too_big(now, 1300);
        assert_eq!(search.mtu(), 1238, "at once");

        simulate(&mut search, &mut now, test, 1300, 1300);
        assert_eq!(search.mtu(), 1238);
    }

    #[test]
    fn a_smaller_mtu_is_found_when_packets_are_dropped_silently() {
        let (mut search, mut now, _) = confirmed(1500, 1500);
        assert_eq!(verify(&mut search, &mut now, 1500, 1500), [1438]);

        let tested = verify(&mut search, &mut now, 1300, 1500);
        assert_eq!(
            tested[7..9],
            [1438, MIN_MTU],
            "first a test whether any packet arrives"
        );
        assert_eq!(search.mtu(), 1238);
    }

    #[test]
    fn an_outage_does_not_reduce_the_mtu() {
        let (mut search, mut now, _) = confirmed(1500, 1500);

        verify(&mut search, &mut now, 0, 1500);
        assert_eq!(search.mtu(), 1438);
        assert_eq!(verify(&mut search, &mut now, 1500, 1500), [1438]);
    }

    #[test]
    fn a_larger_mtu_is_used_only_after_a_successful_test() {
        let (mut search, mut now, _) = confirmed(1300, 1500);

        let test = search.on_too_big(now, 1500);
        assert_eq!(
            (test, search.mtu()),
            (Some(1438), 1238),
            "unchanged during the search"
        );

        let mut unchanged = search.clone();
        simulate(&mut unchanged, &mut now.clone(), test, 1300, 1500);
        assert_eq!(unchanged.mtu(), 1238);

        simulate(&mut search, &mut now, test, 1500, 1500);
        assert_eq!(search.mtu(), 1438);
    }

    /// Lets the test of the MTU in use go unanswered until a hint is wanted.
    fn lose_tests(search: &mut PmtuSearch, now: &mut Now) {
        while !search.wants_hint() {
            *now = search.next_deadline().unwrap();
            search.tick(*now);
        }
    }

    #[test]
    fn a_false_hint_changes_nothing() {
        let (mut search, mut now, _) = confirmed(1500, 1500);
        assert_eq!(search.on_hint(now, 700), Some(1438));
        assert_eq!(search.on_hint(now, 700), None);

        // On a slow path the hinted size is tested too, but the earlier tests are answered first.
        lose_tests(&mut search, &mut now);
        assert_eq!(search.on_hint(now, 700), Some(638));
        search.on_test_acknowledged(now, 1438);
        search.on_test_acknowledged(now, 638);
        assert_eq!((search.mtu(), search.path_mtu()), (1438, Some(1500)));
    }

    #[test]
    fn a_hint_shortens_the_search_and_does_not_decide_it() {
        for hint in [1300, 700, 1400] {
            let (mut search, mut now, _) = confirmed(1500, 1500);
            search.on_hint(now, hint);
            lose_tests(&mut search, &mut now);
            let test = search.on_hint(now, hint);
            simulate(&mut search, &mut now, test, 1300, 1500);
            assert_eq!(search.path_mtu(), Some(1300));
            assert!(hint != 1300 || now < Duration::from_secs(3), "{now:?}");
        }
    }

    #[test]
    fn a_path_that_has_become_wider_is_noticed() {
        let (mut search, mut now, _) = confirmed(1300, 1500);
        search.set_standby(now, true);
        assert_eq!(
            search.next_deadline(),
            Some(now + MTU_LIMITED_VERIFY_INTERVAL)
        );

        verify(&mut search, &mut now, 1500, 1500);
        assert_eq!(search.path_mtu(), Some(1500));
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(200))]

        #[test]
        fn the_search_finds_the_mtu_of_any_path(
            limits in prop::collection::vec((614u16..9100, 0u16..3000), 1..6),
        ) {
            let mut search = PmtuSearch::new(HEADERS);
            let mut now = Now::ZERO;
            for (limit, hidden) in limits {
                // After the kernel's report, the MTU is verified twice: the first test notices a
                // change, the second confirms the result.
                let test = search.on_too_big(now, limit + hidden);
                simulate(&mut search, &mut now, test, limit, limit + hidden);
                for _ in 0..2 {
                    verify(&mut search, &mut now, limit, limit + hidden);
                }
                prop_assert_eq!(search.mtu(), limit - PLAIN);
                prop_assert_eq!(search.max_payload(), limit - IP_UDP);
            }
        }

        #[test]
        fn the_mtu_stays_within_bounds_for_any_events(events in prop::collection::vec((0u8..4, any::<u16>()), 0..200)) {
            let mut search = PmtuSearch::new(HEADERS);
            let mut now = Now::ZERO;
            let mut under_test = u16::MAX;
            for (event, value) in events {
                now += Duration::from_millis(u64::from(value));
                match event {
                    0 => search.on_too_big(now, value),
                    1 => search.on_test_acknowledged(now, if value & 1 == 0 { value } else { under_test }),
                    2 => search.on_hint(now, value),
                    _ => search.tick(now),
                }.inspect(|test| under_test = *test);
                prop_assert!(search.mtu() >= MIN_MTU);
                prop_assert!(search.max_payload() <= MAX_PAYLOAD);
                prop_assert!(search.mtu() == u16::MAX || search.max_payload() == search.mtu() + PLAIN - IP_UDP);
            }
        }
    }

    #[test]
    fn a_standby_path_is_tested_rarely_and_at_once_when_used_again() {
        let (mut search, now, _) = confirmed(1500, 1500);
        search.set_standby(now, true);
        assert_eq!(search.tick(now + 20 * VERIFY_INTERVAL), None);

        let later = now + 21 * VERIFY_INTERVAL;
        search.set_standby(later, false);
        assert_eq!(search.next_deadline(), Some(later));
        assert_eq!(search.tick(later), Some(search.mtu()));

        search.on_test_acknowledged(later, search.mtu());
        assert_eq!(search.next_deadline(), Some(later + VERIFY_INTERVAL));
    }
}
