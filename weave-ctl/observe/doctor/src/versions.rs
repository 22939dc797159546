//! Check of the programs and versions in the cluster.

use std::collections::BTreeMap;

use super::{CheckInput, Finding, FindingCode, list};

pub(super) fn check(view: &CheckInput<'_>) -> Vec<Finding> {
    let mut found = Vec::new();
    let mut weave_net_peers = Vec::new();
    let mut others: BTreeMap<&str, Vec<String>> = BTreeMap::new();

    // A report without `process` comes from Weave Net, which doesn't say what its peers run.
    if view.report.process.is_none() {
        return found;
    }

    let ours = format!("weave-ctl {}", view.report.version);
    for remote in view.remotes() {
        let name = view.names.display(&remote.name);
        match remote.implementation.as_deref() {
            None => weave_net_peers.push(name),
            Some(theirs) if theirs != ours => others.entry(theirs).or_default().push(name),
            Some(_) => {}
        }
    }

    if !weave_net_peers.is_empty() {
        let what = format!("these peers run Weave Net 2: {}", list(&weave_net_peers));
        let why = "with such peers a broken path is noticed only after a minute, and the MTU towards them is 1376";
        found.push(Finding::note(FindingCode::OriginalPeers, what).why(why));
    }

    for (version, names) in others {
        let names = list(&names);
        let what = format!("this host runs {ours}, but these peers run {version}: {names}");
        let why = "this is fine while hosts are updated one by one; finish the update";
        found.push(Finding::note(FindingCode::VersionMix, what).why(why));
    }

    found
}
