//! Check for tables that are full. What does not fit is left out without an error.

use std::collections::{BTreeMap, BTreeSet};

use weave_api_types::MapFill;
use weave_common::policy::MAX_COUNTED_RULES;
use weave_common::{MAX_FLOOD_HOPS, MAX_MACS};
use weave_names::names::{MAX_ENTRIES, MAX_PER_ORIGIN};

use super::{Code, Finding, View};

pub(super) fn check(view: &View<'_>) -> Vec<Finding> {
    let report = view.report;
    let mut found = Vec::new();
    let mut limit = |what: &str, used: usize, most: usize, why, remedy| {
        if used >= most && most > 0 {
            let text = format!("{what} have reached their limit: {used} of {most}");
            found.push(Finding::warning(Code::LimitReached, text).why(why).run(remedy));
        }
    };
    if let Some(fast) = report.fast_datapath.as_ref().filter(|fast| fast.is_available()) {
        // All neighbours on sleeve share one next hop.
        let on_sleeve = view.remotes().filter(|remote| remote.overlay == "sleeve");
        let on_sleeve = BTreeSet::from_iter(on_sleeve.map(|remote| &remote.name));
        let trees = report.router.broadcast_routes.iter();
        let hops = trees.map(|tree| tree.via.iter().filter(|name| !on_sleeve.contains(name)).count());
        let hops = hops.max().unwrap_or(0);
        let why = "further hosts get no broadcasts, such as ARP requests";
        let remedy = "weave options set --conn-limit=200";
        limit("the next hops of a broadcast", hops, MAX_FLOOD_HOPS, why, remedy);
        // `OWNERS` is a cache, which replaces its oldest entries. MAC addresses follow below.
        let is_limited = |map: &&MapFill| !["OWNERS", "MACS"].contains(&map.name.as_str());
        for map in fast.maps.iter().filter(is_limited) {
            let what = format!("the entries of the BPF map {}", map.name);
            let why = "the fast path does not know further ones";
            let remedy = "use fewer hosts, containers or addresses of this host";
            limit(&what, map.entries as usize, map.most as usize, why, remedy);
        }
    }
    // Sleeve's table consists of parts, of which the first is full a little earlier.
    let macs = report.router.macs.len();
    let most = MAX_MACS as usize / 20 * 19;
    let why = "packets to further ones go to all hosts";
    let remedy = "find the container that makes them up: weave report";
    limit("the MAC addresses", macs, most, why, remedy);
    let mut names = BTreeMap::<_, usize>::new();
    for entry in report.dns.iter().flat_map(|dns| &dns.entries) {
        *names.entry(&entry.origin).or_default() += 1;
    }
    let why = "further names are not resolved";
    let remedy = "remove names; deleted ones count for up to 30 minutes";
    let all = names.values().sum();
    let of_one = names.into_values().max().unwrap_or(0);
    limit("the names of WeaveDNS", all, MAX_ENTRIES, why, remedy);
    limit("the names of one host", of_one, MAX_PER_ORIGIN, why, remedy);
    let counted = report.policy.iter().flat_map(|policy| &policy.usage.denied);
    let what = "the counters of policy rules";
    let most = MAX_COUNTED_RULES as usize - 3;
    let why = "further rules are enforced, but their denials are not counted";
    limit(what, counted.count(), most, why, "use fewer rules");
    found
}
