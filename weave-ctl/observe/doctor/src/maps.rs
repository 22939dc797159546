//! Check for other programs that change the maps of the BPF programs.

use super::{CheckInput, Finding, FindingCode, list, seconds};

/// Number of repairs that causes a warning.
const MIN_REPAIRS: u64 = 3;
/// Time in seconds without a repair after which the cause counts as gone.
const RECENT: u64 = 10 * 60;

pub(super) fn check(view: &CheckInput<'_>) -> Vec<Finding> {
    let recent: Vec<_> = view
        .report
        .fast_datapath
        .iter()
        .flat_map(|fast| &fast.repairs)
        .filter_map(|map| Some((map, map.seconds_ago.filter(|ago| *ago < RECENT)?)))
        .collect();
    let times: u64 = recent.iter().map(|(map, _)| map.times).sum();
    if times < MIN_REPAIRS {
        return Vec::new();
    }

    let last = recent.iter().map(|(_, ago)| *ago).min();
    let Some(last) = last.map(seconds) else {
        return Vec::new();
    };

    let maps: Vec<_> = recent
        .iter()
        .map(|(map, _)| format!("{} ({} entries)", map.name, map.entries))
        .collect();
    let maps = list(&maps);
    let what = format!(
        "another program keeps changing weave's BPF maps: repaired {times} times, last {last} ago: {maps}"
    );
    let finding = Finding::warning(FindingCode::MapsChanged, what).why("traffic may be lost until an entry is repaired, which takes up to five seconds")
    .run(
        "find the program that writes to /sys/fs/bpf/weave: another weave daemon, a script that runs bpftool, a clean-up job",
    );
    vec![finding]
}
