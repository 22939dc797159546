//! Check of the clocks of all hosts.

use super::{CheckInput, Finding, FindingCode, list};

/// Difference that causes a warning, in seconds.
const WARNING_SKEW: u64 = 60;
/// Difference beyond which Weave Net peers with WeaveDNS close connections (control.md 2.2), in
/// seconds.
const MAX_SKEW: u64 = 900;
const WHY: &str = "Weave Net 2 peers with WeaveDNS close connections to hosts whose clock is off by more than 900 s";
const WHY_WITH_HOST_KEYS: &str =
    "weave works all the same, but the hosts' logs and times of expiry don't agree";

pub(super) fn check(view: &CheckInput<'_>) -> Vec<Finding> {
    let mut found = Vec::new();
    let Some(ipam) = &view.report.ipam else {
        return found;
    };

    let mut all: Vec<i64> = ipam.clock_skew.iter().map(|skew| skew.seconds).collect();
    let others = all.len();
    // The offsets are relative to this host's clock (positive: ahead), so its own offset is 0.
    all.push(0);
    all.sort_unstable();

    // Compare each clock with the median of all clocks. If there are two middle values, use the one
    // closer to this host's clock, so that in a cluster of two the other host is reported.
    let low = all.get((all.len() - 1) / 2).copied().unwrap_or_default();
    let high = all.get(all.len() / 2).copied().unwrap_or_default();
    let median = std::cmp::min_by_key(low, high, |offset| offset.unsigned_abs());

    let theirs = ipam.clock_skew.iter().map(|skew| {
        let name = view.names.or_display(&skew.nickname, &skew.peer);
        (
            format!("the clock of {name}"),
            skew.seconds.saturating_sub(median),
        )
    });
    let off: Vec<_> = theirs
        .chain([("this host's clock".to_owned(), -median)])
        .filter(|(_, by)| by.unsigned_abs() > WARNING_SKEW)
        .collect();
    let Some(worst) = off.iter().map(|(_, by)| by.unsigned_abs()).max() else {
        return found;
    };

    let text: Vec<_> = off
        .iter()
        .map(|(whose, by)| {
            let direction = if *by > 0 { "ahead" } else { "behind" };
            format!("{whose} is {} s {direction}", by.unsigned_abs())
        })
        .collect();
    let reference = match others {
        0 | 1 => " (compared with this host's clock)".to_owned(),
        _ => format!(" (compared with the median of {} clocks)", others + 1),
    };
    let what = format!("{}{reference}", list(&text));

    // Only Weave Net peers disconnect over clock skew, and a cluster with only host keys has none.
    let finding = if view
        .report
        .cluster
        .as_ref()
        .is_some_and(|cluster| cluster.locked)
    {
        Finding::warning(FindingCode::ClockSkew, what).why(WHY_WITH_HOST_KEYS)
    } else if worst > MAX_SKEW {
        Finding::problem(FindingCode::ClockSkew, what).why(WHY)
    } else {
        Finding::warning(FindingCode::ClockSkew, what).why(WHY)
    };

    let step = "timedatectl set-ntp true (or chronyc makestep), on the hosts named above";
    found.push(finding.run(step));
    found
}
