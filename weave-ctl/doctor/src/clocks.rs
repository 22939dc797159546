//! Check of the clocks of all hosts.

use super::{Finding, View, list};

/// Difference that causes a warning, in seconds.
const WARNING_SKEW: u64 = 60;
/// Difference beyond which Weave Net peers with WeaveDNS close connections (control.md 2.2), in seconds.
const MAX_SKEW: u64 = 900;

pub(super) fn check(view: &View<'_>) -> Vec<Finding> {
    let mut found = refused(view);
    let Some(ipam) = &view.report.ipam else {
        return found;
    };
    let mut all: Vec<i64> = ipam.clock_skew.iter().map(|skew| skew.seconds).collect();
    let others = all.len();
    // The offsets are relative to this host's clock (positive: ahead), so its own offset is 0.
    all.push(0);
    all.sort_unstable();
    // Clocks are compared with their median. Of two middle values, the one closer to this host's clock is used, so in a
    // cluster of two the other host is reported.
    let middle = |at: usize| all.get(at).copied().unwrap_or_default();
    let (low, high) = (middle((all.len() - 1) / 2), middle(all.len() / 2));
    let median = if low.unsigned_abs() <= high.unsigned_abs() {
        low
    } else {
        high
    };
    let ours = (median.unsigned_abs(), "this host's clock".to_owned(), -median);
    let theirs = ipam.clock_skew.iter().map(|skew| {
        let off = skew.seconds.saturating_sub(median);
        let name = match skew.nickname.as_str() {
            "" => view.names.display(&skew.peer),
            nick => nick.to_owned(),
        };
        (off.unsigned_abs(), format!("the clock of {name}"), off)
    });
    let off: Vec<(u64, String, i64)> = theirs
        .chain([ours])
        .filter(|(by, ..)| *by > WARNING_SKEW)
        .collect();
    let Some(worst) = off.iter().map(|(by, ..)| *by).max() else {
        return found;
    };
    let text: Vec<String> = off
        .iter()
        .map(|(by, whose, signed)| {
            let direction = if *signed > 0 { "ahead" } else { "behind" };
            format!("{whose} is {by} s {direction}")
        })
        .collect();
    let reference = match others {
        0 | 1 => " (compared with this host's clock)".to_owned(),
        _ => format!(" (compared with the median of {} clocks)", others + 1),
    };
    let what = format!("{}{reference}", list(&text));
    let finding = match worst > MAX_SKEW {
        true => Finding::problem("clock-skew", what),
        false => Finding::warning("clock-skew", what),
    };
    found.push(
        finding
            .why("Weave Net 2 peers with WeaveDNS close connections to hosts whose clock is off by more than 900 s")
            .run("timedatectl set-ntp true (or chronyc makestep), on the hosts named above"),
    );
    found
}

/// Connections that Weave Net peers closed because of the clocks.
fn refused(view: &View<'_>) -> Vec<Finding> {
    let attempts = view.report.router.connections.iter();
    let skewed = attempts.filter_map(|c| {
        let error = &c.attempt.as_ref()?.error;
        let finding = Finding::problem("clock-skew", format!("{}: {error}", c.address))
            .why("Weave Net 2 peers with WeaveDNS close connections to hosts whose clock is off by more than 900 s")
            .run("timedatectl set-ntp true (or chronyc makestep), on both hosts");
        is_skew(error).then_some(finding)
    });
    skewed.collect()
}

/// Returns whether the error is a Weave Net peer's complaint about clock skew.
pub(super) fn is_skew(error: &str) -> bool {
    error.contains("clock skew")
}
