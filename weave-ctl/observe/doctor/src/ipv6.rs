//! Check of the IPv6 addresses of containers, which need the same prefix on all hosts.

use std::collections::BTreeMap;

use super::{CheckInput, Finding, FindingCode, list};

pub(super) fn check(view: &CheckInput<'_>) -> Vec<Finding> {
    let ipam = view.report.ipam.as_ref();
    let Some(ours) = ipam.and_then(|ipam| ipam.ipv6_prefix.as_deref()) else {
        return Vec::new();
    };

    let mut others: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    for remote in view.remotes() {
        if let Some(theirs) = remote
            .ipv6_prefix
            .as_deref()
            .filter(|theirs| *theirs != ours)
        {
            let name = view.names.display(&remote.name);
            others.entry(theirs).or_default().push(name);
        }
    }

    others
        .into_iter()
        .map(|(theirs, names)| {
            let names = list(&names);
            let text = format!(
                "containers have IPv6 addresses in {ours} on this host, but in {theirs} on {names}"
            );
            Finding::warning(FindingCode::Ipv6PrefixDiffers, text)
                .why("containers with different prefixes cannot reach each other over IPv6")
                .run(format!(
                    "weave options set --ipalloc-range6 {ours} on all hosts"
                ))
        })
        .collect()
}
