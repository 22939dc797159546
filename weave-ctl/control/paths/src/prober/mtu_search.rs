//! MTU discovery for one path, using only probes (RFC 8899). `MtuSearch` chooses the probe sizes
//! and evaluates the replies. All sizes are inner IP packet sizes, in bytes.
//!
//! # States
//! Between tests the search is *idle*. A test first *checks* the known MTU. If a probe of that size
//! is lost, or a larger one arrives, the test *searches* for the new MTU.
//!
//! # Invariants
//! - A round counts only if the small probe that follows it was answered, so an outage lowers no
//!   MTU.
//! - Each round tries the ceiling, so that random loss cannot keep a good path below it.

/// Smallest usable MTU. A path with a smaller one is not used.
const FLOOR: u16 = 256;
/// Number of sizes that a round of the search tries below the ceiling.
const SIZES: u16 = 4;
/// Number of rounds in which a size must be lost before it counts as too large.
const MAX_MISSES: u8 = 3;

#[derive(Debug, Default)]
struct MtuTestRun {
    /// Largest size that has arrived.
    arrived: u16,
    /// Largest size that may arrive; `None` while checking.
    upper: Option<u16>,
    /// Sizes of the latest round.
    tried: Vec<u16>,
    is_answered: bool,
    misses: u8,
}

/// MTU of one path.
#[derive(Debug, Default)]
pub(crate) struct MtuSearch {
    /// Largest size worth testing, given the containers' MTU and the route. 0 means that the path
    /// carries any size and needs no test.
    ceiling: u16,
    found: Option<u16>,
    test: Option<MtuTestRun>,
}

impl MtuSearch {
    /// Returns the result of the latest test.
    pub(crate) fn found(&self) -> Option<u16> {
        self.found
    }

    /// Returns the MTU found by the latest test, or the ceiling if no test has finished yet.
    pub(crate) fn expected(&self) -> u16 {
        self.found.unwrap_or(self.ceiling).max(FLOOR)
    }

    pub(crate) fn is_testing(&self) -> bool {
        self.test.is_some()
    }

    /// Returns whether the running test contradicts the expected size.
    pub(crate) fn is_suspect(&self) -> bool {
        self.test
            .as_ref()
            .is_some_and(|test| test.misses > 0 || test.upper.is_some())
    }

    pub(crate) fn is_limited(&self) -> bool {
        self.found.is_some_and(|found| found < self.ceiling)
    }

    pub(crate) fn is_useless(&self) -> bool {
        self.found.is_some_and(|found| found < FLOOR)
    }

    pub(crate) fn set_ceiling(&mut self, ceiling: u16) {
        let ceiling = ceiling.max(FLOOR);
        if self.ceiling != ceiling {
            self.ceiling = ceiling;
            self.found = self.found.map(|found| found.min(ceiling));
            self.test = Some(MtuTestRun::default());
        }
    }

    /// Starts a test, unless one is running.
    pub(crate) fn check(&mut self) {
        if self.ceiling > 0 {
            self.test.get_or_insert_default();
        }
    }

    /// Handles the reply to a probe of this size. A size of 0 means the small probe that ends each
    /// round.
    pub(crate) fn on_reply(&mut self, size: u16) {
        if size > 0 && size >= self.ceiling {
            self.found = Some(self.ceiling);
            self.test = None;
        } else if let Some(test) = &mut self.test {
            test.arrived = test.arrived.max(size);
            test.is_answered |= size == 0 && !test.tried.is_empty();
        }
    }

    /// Evaluates the latest round, and returns the sizes of the next.
    pub(crate) fn next_round(&mut self) -> Vec<u16> {
        let expected = self.expected();
        let Some(test) = &mut self.test else {
            return Vec::new();
        };

        let is_answered = std::mem::take(&mut test.is_answered);
        if !is_answered && !test.tried.is_empty() {
            return Vec::new();
        }

        if is_answered && test.conclude(expected, self.ceiling) {
            self.found = Some(test.arrived);
            self.test = None;
            return Vec::new();
        }

        let mut sizes = match test.upper {
            None => vec![expected, expected.saturating_add(1)],
            Some(upper) => {
                let lower = test.lower();
                let step = upper.saturating_sub(lower).div_ceil(SIZES + 1).max(1);
                (1..=SIZES)
                    .map(|index| lower.saturating_add(step * index))
                    .collect()
            }
        };

        sizes.retain(|size| *size < self.ceiling);
        sizes.push(self.ceiling);

        test.tried.clone_from(&sizes);
        sizes
    }
}

impl MtuTestRun {
    fn lower(&self) -> u16 {
        self.arrived.max(FLOOR - 1)
    }

    /// Evaluates a round, and returns whether `arrived` is the MTU.
    fn conclude(&mut self, expected: u16, ceiling: u16) -> bool {
        let Some(upper) = self.upper else {
            self.misses += 1;
            if self.arrived > expected || self.misses >= MAX_MISSES {
                self.upper = Some(ceiling);
                self.misses = 0;
            }
            return self.arrived == expected;
        };

        let lower = self.lower();
        // If a size above the upper bound has arrived, that bound came from random loss. Reset it.
        let upper = if lower > upper { ceiling } else { upper };
        let upper = self
            .tried
            .iter()
            .filter(|size| **size > lower)
            .fold(upper, |upper, size| upper.min(size - 1));

        self.upper = Some(upper);
        self.misses = if upper == lower { self.misses + 1 } else { 0 };

        self.misses >= MAX_MISSES
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Runs a test on a simulated path with this MTU. The path also drops the large probes of round
    /// `bad_round`.
    fn measure(search: &mut MtuSearch, mtu: u16, bad_round: usize) {
        search.check();
        for round in 0..25 {
            for size in search.next_round() {
                if size <= mtu && round != bad_round {
                    search.on_reply(size);
                }
            }
            search.on_reply(0);
        }
    }

    proptest! {
        #[test]
        fn each_change_is_followed_exactly(mtus in prop::collection::vec(FLOOR..10_000, 1..5), bad_round in 0..12_usize) {
            let mut search = MtuSearch::default();
            search.set_ceiling(8916);
            for mtu in mtus {
                measure(&mut search, mtu, bad_round);
                prop_assert!(!search.is_testing());
                prop_assert_eq!(search.found(), Some(mtu.min(8916)));
            }
        }
    }

    #[test]
    fn an_outage_lowers_nothing_and_costs_one_large_probe() {
        let mut search = MtuSearch::default();
        search.set_ceiling(1416);
        measure(&mut search, 1416, usize::MAX);

        search.check();
        let sent: Vec<u16> = (0..50).flat_map(|_| search.next_round()).collect();

        assert_eq!(sent, [1416]);
        assert_eq!(search.found(), Some(1416));
    }
}
