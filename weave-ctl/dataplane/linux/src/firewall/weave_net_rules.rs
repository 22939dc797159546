//! Removal of the iptables rules and ipsets that Weave Net and its policy controller leave on a Kubernetes node
//! (control.md 5.6). Nobody updates them any more, so they would block new pods and hide the addresses of clients.

use super::iptables;
use super::nft::run_program;
use crate::{NetError, Netns};

/// Programs that list and change rules, for each back end. Listing all tables creates none.
const PROGRAMS: [(&str, &str); 2] = [
    ("iptables-nft-save", "iptables-nft-restore"),
    ("iptables-legacy-save", "iptables-legacy-restore"),
];
/// Rules for the packets that the policy controller has not accepted.
const DENY_RULES: [&str; 2] = [
    "FORWARD -o weave -m state --state NEW -j NFLOG --nflog-group 86",
    "FORWARD -o weave -j DROP",
];
/// Rules that accept the traffic of pods ahead of kube-proxy's rules.
const ACCEPT_RULES: [&str; 2] = [
    "FORWARD -i weave ! -o weave -j ACCEPT",
    "FORWARD -o weave -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT",
];

/// Removes the rules, each table in one transaction, and then the sets.
///
/// # Errors
/// If the kernel refuses.
pub async fn remove(ns: &Netns) -> Result<(), NetError> {
    // A missing program, or a kernel without the feature, means that there is nothing to remove.
    for (save, restore) in PROGRAMS {
        let saved = run_program(ns, save, &[], String::new()).await;
        let saved = saved.unwrap_or_default();
        let script: String = saved.split("COMMIT\n").filter_map(script).collect();
        if !script.is_empty() {
            iptables::restore(ns, restore, script).await?;
            tracing::info!("removed the iptables rules of Weave Net");
        }
    }
    let names = run_program(ns, "ipset", &["list", "-name"], String::new())
        .await
        .unwrap_or_default();
    let sets = names
        .lines()
        .filter(|name| name.starts_with("weave-") || *name == "weaver-no-masq-local");
    // Sets contain other sets, so all are emptied first.
    for action in ["flush", "destroy"] {
        for set in sets.clone() {
            run_program(ns, "ipset", &[action, set], String::new()).await?;
        }
    }
    Ok(())
}

/// Returns input for `iptables-restore` from one table in the output of `iptables-save`; `None` if the table is clean.
fn script(saved: &str) -> Option<String> {
    let table = saved.lines().find_map(|line| line.strip_prefix('*'))?;
    let chains = saved
        .lines()
        .filter_map(|line| line.strip_prefix(':')?.split(' ').next());
    let is_weave_net =
        |chain: &&str| ["WEAVE", "WEAVE-CANARY"].contains(chain) || chain.starts_with("WEAVE-NPC");
    let chains: Vec<&str> = chains.filter(is_weave_net).collect();
    iptables::removal_script(table, saved, &chains, &[DENY_RULES, ACCEPT_RULES].concat())
}
