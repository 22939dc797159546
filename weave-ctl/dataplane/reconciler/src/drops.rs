//! Detects drop counters that keep rising. A non-zero total is no sign of a fault, because a few
//! drops are normal while a peer restarts or a route changes.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use weave_api_types::RisingDrops;
use weave_api_types::fastdp::drops;
use weave_types::Now;

/// Time for which a rise is remembered.
const WINDOW: Duration = Duration::from_secs(60);
/// Number of samples within [`WINDOW`] in which a counter must have risen.
const MIN_RISES: usize = 3;
/// Time without a rise after which the cause counts as gone.
const QUIET: Duration = Duration::from_secs(25);

/// Recent rises of all counters.
#[derive(Default)]
pub(crate) struct DropHistory {
    /// Latest counters, by overlay.
    latest: BTreeMap<&'static str, BTreeMap<String, u64>>,
    /// Time and number of packets of each rise, by overlay and reason.
    rises: BTreeMap<(&'static str, String), VecDeque<(Now, u64)>>,
}

impl DropHistory {
    /// Records the counters of an overlay. The first sample does not count as a rise, because the
    /// BPF counters include the drops under earlier daemons.
    pub(crate) fn sample(
        &mut self,
        now: Now,
        overlay: &'static str,
        counters: BTreeMap<String, u64>,
    ) {
        let before: BTreeMap<_, _> = drops(self.latest.get(overlay).unwrap_or(&counters)).collect();

        for (reason, total) in drops(&counters) {
            let rises = self.rises.entry((overlay, reason.to_owned())).or_default();
            let more = total.saturating_sub(before.get(reason).copied().unwrap_or(0));

            // Sending fails whenever an interface is down for a moment. Start over after a sample
            // without errors, so that separate outages do not add up to one lasting fault.
            if more == 0 && reason == "send_error" {
                rises.clear();
            }
            rises.extend((more > 0).then_some((now, more)));
            rises.retain(|(at, _)| now.saturating_sub(*at) < WINDOW);
        }

        self.latest.insert(overlay, counters);
    }

    /// Returns the kinds of drops that are still occurring.
    pub(crate) fn rising(&self, now: Now) -> Vec<RisingDrops> {
        self.rises
            .iter()
            .filter(|(_, rises)| keeps_rising(rises, now))
            .map(|((overlay, reason), rises)| RisingDrops {
                overlay: (*overlay).to_owned(),
                reason: reason.clone(),
                packets: rises.iter().map(|(_, packets)| packets).sum(),
            })
            .collect()
    }
}

/// Returns whether a counter has risen often enough, and recently enough, to count as a lasting
/// fault.
fn keeps_rising(rises: &VecDeque<(Now, u64)>, now: Now) -> bool {
    rises.len() >= MIN_RISES
        && rises
            .back()
            .is_some_and(|(at, _)| now.saturating_sub(*at) < QUIET)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the number of packets that is reported after these totals, one every five seconds.
    fn reported(totals: &[u64]) -> Option<u64> {
        let mut history = DropHistory::default();
        let mut now = Now::ZERO;

        for total in totals {
            now += Duration::from_secs(5);
            let counters = ["drop_ttl", "encap"].map(|name| (name.to_owned(), *total));
            history.sample(now, "fastdp", counters.into());
        }

        let rising = history.rising(now);
        assert!(rising.iter().all(|drops| drops.reason == "ttl"));
        rising.first().map(|drops| drops.packets)
    }

    #[test]
    fn send_errors_are_reported_only_without_a_break() {
        let mut history = DropHistory::default();
        let mut now = Now::ZERO;
        let mut counts = Vec::new();

        for total in [0, 10, 10, 20, 20, 30, 40, 50, 50] {
            now += Duration::from_secs(5);
            history.sample(
                now,
                "sleeve",
                [("drop_send_error".to_owned(), total)].into(),
            );
            counts.push(history.rising(now).len());
        }

        assert_eq!(counts, [0, 0, 0, 0, 0, 0, 0, 1, 0]);
    }

    #[test]
    fn only_drops_that_go_on_are_reported() {
        assert_eq!(reported(&[0, 1, 2, 3]), Some(3));
        assert_eq!(reported(&[0, 1, 1, 1, 1, 2, 2, 2, 2, 3]), Some(3));

        // Not reported: drops under an earlier daemon, one burst, rare drops, and drops that have
        // ended.
        assert_eq!(reported(&[900, 901, 902]), None);
        assert_eq!(reported(&[0, 5000, 9000, 9000]), None);
        assert_eq!(
            reported(&[[0; 7], [1; 7], [2; 7], [3; 7]].concat()[..22]),
            None
        );
        assert_eq!(reported(&[0, 1, 2, 3, 3, 3, 3, 3, 3]), None);
    }
}
