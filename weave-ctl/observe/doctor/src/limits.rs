//! Check for tables that are nearly full. A full table silently drops further entries.

use std::collections::{BTreeMap, BTreeSet};

use weave_api_types::{FastDatapath, MapFill, OverlayInUse, Report};
use weave_common::policy::MAX_COUNTED_RULES;
use weave_common::{MAX_FLOOD_HOPS, MAX_MACS};
use weave_names::names::{MAX_ENTRIES, MAX_PER_ORIGIN};

use super::{CheckInput, Finding, FindingCode};

/// Fill level at which a table is reported, in percent.
const WARNING_PERCENT: usize = 90;

pub(super) fn check(view: &CheckInput<'_>) -> Vec<Finding> {
    let report = view.report;
    let mut found = Vec::new();

    if let Some(fast) = report
        .fast_datapath
        .as_ref()
        .filter(|fast| fast.is_available())
    {
        fast_path_limits(view, fast, &mut found);
    }
    mac_limit(report, &mut found);
    name_limits(report, &mut found);
    policy_counter_limit(report, &mut found);

    found
}

/// Checks the number of next hops for broadcasts, and the fill levels of the BPF maps.
fn fast_path_limits(view: &CheckInput<'_>, fast: &FastDatapath, found: &mut Vec<Finding>) {
    let report = view.report;

    // Don't count neighbours on sleeve, because they all share a single next hop.
    let on_sleeve: BTreeSet<_> = view
        .remotes()
        .filter(|remote| remote.overlay == OverlayInUse::Sleeve)
        .map(|remote| &remote.name)
        .collect();
    let hops = report
        .router
        .broadcast_routes
        .iter()
        .map(|tree| {
            tree.via
                .iter()
                .filter(|name| !on_sleeve.contains(name))
                .count()
        })
        .max()
        .unwrap_or(0);
    let why = "further hosts get no broadcasts, such as ARP requests";
    let remedy = "weave options set --conn-limit=200";
    found.extend(near_limit(
        "the next hops of a broadcast",
        hops,
        MAX_FLOOD_HOPS,
        why,
        remedy,
    ));

    // Skip `OWNERS`: it is a cache that evicts its oldest entries, so being full is harmless.
    for map in fast.maps.iter().filter(|map| map.name != "OWNERS") {
        let what = format!("the entries of the BPF map {}", map.name);
        let why = "the fast path does not know further ones";
        found.extend(near_limit(
            &what,
            map.entries as usize,
            map.most as usize,
            why,
            &remedy_for(map, report),
        ));
    }
}

/// Checks the number of learned MAC addresses, unless the check of the BPF maps covers it.
fn mac_limit(report: &Report, found: &mut Vec<Finding>) {
    let mut maps = report.fast_datapath.iter().flat_map(|fast| &fast.maps);
    if !maps.any(|map| map.name == "MACS") {
        let why = "packets to further ones go to all hosts";
        let remedy = "find the container that generates them: weave report";
        found.extend(near_limit(
            "the MAC addresses",
            report.router.macs.len(),
            MAX_MACS as usize,
            why,
            remedy,
        ));
    }
}

/// Checks the number of DNS names, in total and for the host that has the most.
fn name_limits(report: &Report, found: &mut Vec<Finding>) {
    let mut names = BTreeMap::<_, usize>::new();
    for entry in report.dns.iter().flat_map(|dns| &dns.entries) {
        *names.entry(&entry.origin).or_default() += 1;
    }

    let why = "further names are not resolved";
    let remedy = "remove names; deleted ones count for up to 30 minutes";
    let all = names.values().sum();
    let most_on_one_host = names.into_values().max().unwrap_or(0);
    found.extend(near_limit(
        "the names of WeaveDNS",
        all,
        MAX_ENTRIES,
        why,
        remedy,
    ));
    found.extend(near_limit(
        "the names of one host",
        most_on_one_host,
        MAX_PER_ORIGIN,
        why,
        remedy,
    ));
}

/// Checks the number of policy rules whose denials are counted.
fn policy_counter_limit(report: &Report, found: &mut Vec<Finding>) {
    let counted = report.policy.iter().flat_map(|policy| &policy.usage.denied);
    let what = "the counters of policy rules";
    let most = MAX_COUNTED_RULES as usize - 3;
    let why = "further rules are enforced, but their denials are not counted";
    found.extend(near_limit(
        what,
        counted.count(),
        most,
        why,
        "use fewer rules",
    ));
}

/// Returns a warning if a table with room for `most` entries is nearly full.
fn near_limit(
    what: &str,
    used: usize,
    most: usize,
    why: &'static str,
    remedy: &str,
) -> Option<Finding> {
    if most == 0 || used.saturating_mul(100) < most.saturating_mul(WARNING_PERCENT) {
        return None;
    }

    let state = if used < most {
        "are near"
    } else {
        "have reached"
    };
    let text = format!("{what} {state} their limit: {used} of {most}");
    Some(
        Finding::warning(FindingCode::LimitReached, text)
            .why(why)
            .run(remedy),
    )
}

/// Returns the number of addresses that the ring shows as being in use in the whole cluster.
fn addresses_in_use(report: &Report) -> u64 {
    let entries = report.ipam.iter().flat_map(|ipam| &ipam.entries);
    entries
        .filter_map(|entry| entry.size.checked_sub(entry.free?))
        .sum()
}

fn remedy_for(map: &MapFill, report: &Report) -> String {
    match map.name.as_str() {
        "MACS" => {
            // The map has two entries per container, so suggesting at least its current size as the
            // number of containers at least doubles it.
            let containers = addresses_in_use(report).max(map.most);
            format!("weave options set --max-containers={containers}")
        }
        "SOURCES" => "run fewer containers on this host".to_owned(),
        "LOCAL_IPS" => "give this host fewer addresses".to_owned(),
        _ => "divide the cluster: no option raises this limit".to_owned(),
    }
}
