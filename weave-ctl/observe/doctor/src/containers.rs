//! Checks of what single containers do: source addresses that are refused, and addresses that are
//! used twice.

use std::collections::{BTreeMap, BTreeSet};

use weave_api_types::fastdp::RefusedSource;

use super::{CheckInput, Finding, FindingCode, list, seconds};

/// Time for which a dropped packet is reported, in seconds. It is long because such packets can be
/// rare: keepalived, for example, announces its address only when it takes the address over.
pub(super) const RECENT: u64 = 600;
/// Maximum number of addresses that get a finding each.
const MAX_DUPLICATES: usize = 20;

pub(super) fn check(view: &CheckInput<'_>) -> Vec<Finding> {
    let mut found: Vec<_> = view
        .report
        .fast_datapath
        .iter()
        .flat_map(|fast| &fast.refusals)
        .filter(|refusal| refusal.seconds_ago < RECENT)
        .map(refused_source)
        .collect();
    found.extend(duplicate_addresses(view));
    found
}

/// Finds addresses that containers of several hosts have, as happens when Docker allocates them.
fn duplicate_addresses(view: &CheckInput<'_>) -> Vec<Finding> {
    let mut users: BTreeMap<&str, BTreeSet<String>> = BTreeMap::new();
    for entry in view.report.dns.iter().flat_map(|dns| &dns.entries) {
        // `container_name` is only set if a container on the entry's host really has the address.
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

    users
        .into_iter()
        .take(MAX_DUPLICATES)
        .map(|(address, containers)| duplicate_address(address, containers))
        .collect()
}

fn duplicate_address(address: &str, containers: BTreeSet<String>) -> Finding {
    let what = format!(
        "{} have the same address {address}",
        list(&containers.into_iter().collect::<Vec<_>>())
    );

    Finding::problem(FindingCode::DuplicateAddress, what)
            .why("connections to the address reach either container")
            .run("remove one of the containers, and create it again")
            .run("if Docker allocates their addresses, create their network with 'weave network create', or with a different --ip-range on each host")
}

fn refused_source(refusal: &RefusedSource) -> Finding {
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
    let finding = Finding::warning(FindingCode::SourceRefused, what)
        .why("a container may send only from the addresses that it was given");

    let address = if mac.is_none() {
        address.as_ref()
    } else {
        None
    };
    match (address, &refusal.holder) {
        (Some(_), Some(holder)) => finding.run(format!("{holder} has this address, and no network of --allow-source includes it: stop {container}, or let it use another one")),
        (Some(address), None) if address.is_unspecified() => finding.run(format!("for a DHCP client: {}", allow_source(container, "SUBNET_OF_THE_LEASES"))),
        (Some(address), None) => {
            let all = refusal.allowed.iter().cloned().chain([address.to_string()]);
            finding.run(format!("if that is intended, as for a floating address: {}", allow_source(container, &all.collect::<Vec<_>>().join(","))))
        }
        (None, _) => finding.run(format!("if that is intended, as for a bridge in the container: {}", allow_source(container, "any"))),
    }
}

/// Returns the command that lets a container send from additional addresses.
fn allow_source(container: &str, sources: &str) -> String {
    format!("weave attach --allow-source {sources} {container}")
}
