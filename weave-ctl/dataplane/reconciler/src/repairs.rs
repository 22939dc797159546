//! Record of automatic repairs: counters for the report, rate limits, and log lines.
//!
//! Each periodic check collects what it has repaired, or failed to repair, in a `Repairs`, and
//! hands that to the daemon's `RepairLog`.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use weave_mesh::token_bucket::{RefillRate, TokenBucket};
use weave_types::Now;

/// Rate limit for repairs, so that weave does not fight in a tight loop with a program that keeps
/// deleting something.
pub(super) const REPAIR_LIMIT: RefillRate = RefillRate {
    burst: 30,
    every: Duration::from_secs(3),
};
/// Rate limit of log lines about repairs.
const LOG_LIMIT: RefillRate = RefillRate {
    burst: 10,
    every: Duration::from_secs(60),
};
/// Time after which a failed repair is no longer reported. Retries come sooner, so a lasting
/// failure stays in the report.
const FORGET_AFTER: Duration = Duration::from_secs(15);
/// Maximum number of items in one log line.
const MAX_ITEMS: usize = 5;

/// Result of one check: repaired and failed items.
#[derive(Debug, Default)]
pub struct Repairs(Vec<Repair>);

#[derive(Debug)]
struct Repair {
    /// Kind of item, for the counter.
    kind: &'static str,
    /// Description of what was wrong, such as "veth0 was down".
    fault: String,
    error: Option<String>,
}

impl Repairs {
    /// Adds an item with the result of its repair.
    pub fn add(
        &mut self,
        kind: &'static str,
        fault: impl Into<String>,
        done: Result<(), impl Display>,
    ) {
        let error = done.err().map(|error| error.to_string());
        let fault = fault.into();
        self.0.push(Repair { kind, fault, error });
    }

    /// Returns whether the check has found no fault.
    #[must_use]
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Joins the descriptions of the first [`MAX_ITEMS`] items; `None` if there are none.
    fn text(&self, describe: impl Fn(&Repair) -> Option<String>) -> Option<String> {
        let all: Vec<String> = self.0.iter().filter_map(describe).collect();
        let named = all
            .iter()
            .take(MAX_ITEMS)
            .cloned()
            .collect::<Vec<_>>()
            .join("; ");

        match all.len().saturating_sub(MAX_ITEMS) {
            _ if all.is_empty() => None,
            0 => Some(named),
            more => Some(format!("{named}; and {more} more")),
        }
    }
}

/// Record of all repairs since the start of the daemon, shared by the tasks that make them.
pub struct RepairLog {
    started: Instant,
    history: Mutex<RepairHistory>,
}

impl Default for RepairLog {
    fn default() -> Self {
        Self {
            started: Instant::now(),
            history: Mutex::default(),
        }
    }
}

impl RepairLog {
    /// Counts and logs the results of a check.
    pub fn record(&self, repairs: &Repairs) {
        self.history.lock().record(self.started.elapsed(), repairs);
    }

    /// Counts and logs one repair; see [`Repairs::add`].
    pub fn add(&self, kind: &'static str, fault: &str, done: Result<(), impl Display>) {
        let mut repairs = Repairs::default();
        repairs.add(kind, fault, done);
        self.record(&repairs);
    }

    pub(crate) fn allows_repair(&self) -> bool {
        self.history.lock().allows_repair(self.started.elapsed())
    }

    pub(crate) fn report(&self) -> Option<weave_api_types::Repairs> {
        self.history.lock().report(self.started.elapsed())
    }
}

/// Counters, rate limits and recent texts.
#[derive(Default)]
struct RepairHistory {
    repair_limit: TokenBucket,
    log: TokenBucket,
    unlogged: usize,
    counts: BTreeMap<&'static str, u64>,
    latest: Option<(Now, String)>,
    /// Failed repairs, with the time of the latest attempt.
    failures: BTreeMap<String, Now>,
}

impl RepairHistory {
    /// Returns whether the rate limit allows another repair.
    #[must_use]
    pub(crate) fn allows_repair(&self, now: Now) -> bool {
        let mut repair_limit = self.repair_limit;
        repair_limit.take(now, REPAIR_LIMIT)
    }

    /// Counts and logs the results of a check.
    pub(crate) fn record(&mut self, now: Now, repairs: &Repairs) {
        self.failures
            .retain(|_, since| now.saturating_sub(*since) < FORGET_AFTER);
        if repairs.is_empty() {
            return;
        }

        self.repair_limit.take(now, REPAIR_LIMIT);
        for repair in repairs.0.iter().filter(|repair| repair.error.is_none()) {
            *self.counts.entry(repair.kind).or_default() += 1;
        }

        let done = repairs.text(|r| r.error.is_none().then(|| r.fault.clone()));
        let failed = repairs.text(|r| {
            r.error
                .as_ref()
                .map(|error| format!("{}: {error}", r.fault))
        });
        let texts = [
            done.as_ref().map(|text| format!("Repaired: {text}")),
            failed.as_ref().map(|text| format!("Cannot repair: {text}")),
        ];

        self.latest = done.map(|text| (now, text)).or(self.latest.take());
        self.failures.extend(failed.map(|text| (text, now)));

        if !self.log.take(now, LOG_LIMIT) {
            self.unlogged += 1;
            for text in texts.iter().flatten() {
                tracing::debug!(repair = %text, "the host's network setup needed a repair");
            }
            return;
        }

        let unlogged = std::mem::take(&mut self.unlogged);
        for text in texts.iter().flatten() {
            tracing::warn!(repair = %text, unlogged, "the host's network setup needed a repair");
        }
    }

    /// Returns the repairs section of the report; `None` without repairs.
    #[must_use]
    pub(crate) fn report(&self, now: Now) -> Option<weave_api_types::Repairs> {
        let problems = self
            .failures
            .iter()
            .filter(|(_, since)| now.saturating_sub(**since) < FORGET_AFTER);
        let counts = self.counts.iter().map(|(kind, n)| ((*kind).to_owned(), *n));
        let (at, latest) = self.latest.clone().unwrap_or((now, String::new()));

        let report = weave_api_types::Repairs {
            counts: counts.collect(),
            latest,
            seconds_ago: now.saturating_sub(at).as_secs(),
            problems: problems.map(|(text, _)| text.clone()).collect(),
        };

        (!report.counts.is_empty() || !report.problems.is_empty()).then_some(report)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn repairs(result: Result<(), &str>) -> Repairs {
        let mut repairs = Repairs::default();
        repairs.add("bridge", "weave was gone".to_owned(), result);
        repairs
    }

    #[test]
    fn the_rate_of_repairs_is_limited() {
        let mut repairs_log = RepairHistory::default();
        let mut done = 0;

        for tenth in 0..6000 {
            let now = Duration::from_millis(tenth * 100);
            if repairs_log.allows_repair(now) {
                repairs_log.record(now, &repairs(Ok(())));
                done += 1;
            }
        }

        assert!((200..=231).contains(&done), "{done} in ten minutes");
        let report = repairs_log.report(Duration::from_secs(600)).unwrap();
        assert_eq!(report.counts, BTreeMap::from([("bridge".to_owned(), done)]));
        assert_eq!(
            (report.latest.as_str(), report.problems.len()),
            ("weave was gone", 0)
        );
        assert!(report.seconds_ago <= 3);
    }

    #[test]
    fn a_failed_repair_is_reported_until_it_expires() {
        let mut repairs_log = RepairHistory::default();
        assert_eq!(repairs_log.report(Now::ZERO), None);

        repairs_log.record(Now::ZERO, &repairs(Err("no")));
        let report = repairs_log.report(Duration::from_secs(10)).unwrap();
        assert_eq!(report.problems, ["weave was gone: no"]);
        assert!(report.counts.is_empty());
        assert_eq!(repairs_log.report(FORGET_AFTER), None);
    }

    #[test]
    fn long_lists_are_shortened() {
        let mut repairs = Repairs::default();

        for n in 0..7 {
            repairs.add(
                "container",
                format!("veth{n} was down"),
                Ok::<_, String>(()),
            );
        }

        let text = repairs.text(|r| Some(r.fault.clone())).unwrap();
        assert!(text.ends_with("veth4 was down; and 2 more"), "{text}");
    }
}
