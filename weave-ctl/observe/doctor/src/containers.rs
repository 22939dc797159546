//! Checks of what single containers do: source addresses that are refused, and names that several projects have.

use std::collections::{BTreeMap, BTreeSet};

use weave_api_types::Dns;
use weave_api_types::fastdp::Refusal;

use super::{Code, Finding, View, list, seconds};

/// Time for which a dropped packet is reported, in seconds. keepalived announces its address only when it takes it over.
const RECENT: u64 = 600;
/// Maximum number of names that get a finding each.
const MAX_NAMES: usize = 20;

pub(super) fn check(view: &View<'_>) -> Vec<Finding> {
    let refusals = view.report.fast_datapath.iter().flat_map(|fast| &fast.refusals);
    let recent = refusals.filter(|one| one.seconds_ago < RECENT);
    let mut found = Vec::from_iter(recent.map(refused_source));
    let ambiguous = view.report.dns.as_ref().map(ambiguous_names).unwrap_or_default();
    found.extend(ambiguous.iter().take(MAX_NAMES).map(|(name, full)| {
        let what = format!("{} projects have the name {name}", full.len());
        Finding::note(Code::AmbiguousName, what)
            .why("the containers of each project get their own; everybody else gets no answer")
            .run(format!("outside these projects, use one of: {}", list(full)))
    }));
    found.extend(duplicate_addresses(view));
    found
}

/// Finds addresses that containers of several hosts have, as happens when Docker allocates them.
fn duplicate_addresses(view: &View<'_>) -> Vec<Finding> {
    let mut users: BTreeMap<&str, BTreeSet<String>> = BTreeMap::new();
    for entry in view.report.dns.iter().flat_map(|dns| &dns.entries) {
        // An entry has this name only if a container on its own host has the address.
        if let Some(container) = &entry.container_name
            && entry.tombstone == 0
        {
            let host = view.names.display(&entry.origin);
            users
                .entry(&entry.address)
                .or_default()
                .insert(format!("{container} on {host}"));
        }
    }
    users.retain(|_, containers| containers.len() > 1);
    let finding = |(address, containers): (&str, BTreeSet<String>)| {
        let what = format!(
            "{} have the same address {address}",
            list(&Vec::from_iter(containers))
        );
        Finding::problem(Code::DuplicateAddress, what)
.why("connections to the address reach either container")
.run("create their Docker network with --ipam-driver weavemesh, or with a different --ip-range on each host")
    };
    users.into_iter().take(MAX_NAMES).map(finding).collect()
}

fn refused_source(refusal: &Refusal) -> Finding {
    let container = &refusal.container;
    let address = refusal.address;
    let mac = &refusal.mac;
    let source = match (address, mac) {
        (Some(address), Some(mac)) => format!("{address} with the MAC address {mac}"),
        (Some(address), None) => address.to_string(),
        (None, Some(mac)) => format!("the MAC address {mac}"),
        (None, None) => "an unreadable address".to_owned(),
    };
    let ago = seconds(refusal.seconds_ago);
    let what = format!("packets of {container} from {source} are dropped, the latest {ago} ago");
    let finding = Finding::warning(Code::SourceRefused, what)
        .why("a container may send only from the addresses that it was given");
    let allow = |sources: &str| format!("weave attach --allow-source {sources} {container}");
    let address = if mac.is_none() { address.as_ref() } else { None };
    match (address, &refusal.holder) {
        (Some(_), Some(holder)) => finding.run(format!("{holder} has this address, and no network of --allow-source includes it: stop {container}, or let it use another one")),
        (Some(address), None) if address.is_unspecified() => finding.run(format!("for a DHCP client: {}", allow("SUBNET_OF_THE_LEASES"))),
        (Some(address), None) => {
            let all = refusal.allowed.iter().cloned().chain([address.to_string()]);
            finding.run(format!("if that is intended, as for a floating address: {}", allow(&Vec::from_iter(all).join(","))))
        }
        (None, _) => finding.run(format!("if that is intended, as for a bridge in the container: {}", allow("any"))),
    }
}

/// Returns the short names that only several projects have, each with the full names.
#[must_use]
pub fn ambiguous_names(dns: &Dns) -> BTreeMap<String, Vec<String>> {
    let domain = dns.domain.trim_end_matches('.');
    let mut all: BTreeMap<String, BTreeSet<Option<&str>>> = BTreeMap::new();
    for entry in dns.entries.iter().filter(|entry| entry.tombstone == 0) {
        if let Some(name) = weave_types::hostname::strip_domain(&entry.hostname, domain) {
            let projects = all.entry(name.to_ascii_lowercase()).or_default();
            projects.insert(entry.namespace.as_deref());
        }
    }
    all.retain(|_, projects| projects.len() > 1 && !projects.contains(&None));
    let with_full_names = |(name, projects): (String, BTreeSet<Option<&str>>)| {
        let projects = projects.into_iter().flatten();
        let full = projects.map(|project| format!("{name}.{project}.{domain}"));
        (name.clone(), full.collect())
    };
    all.into_iter().map(with_full_names).collect()
}
