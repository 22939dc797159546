//! Removes Weave Net's rules from a table that `iptables-save` leaves out. It does so, and still
//! succeeds, if another program has added a rule that only `nft` can read.

use serde::Deserialize;
use serde_json::{Value, json};
use weave_netlink::{NetError, Netns};

use super::is_weave_net_chain;
use crate::nft;

/// Tables in which Weave Net has chains.
const TABLES: [&str; 3] = ["filter", "nat", "mangle"];

/// Output of `nft --json list table`.
#[derive(Deserialize)]
struct Listing {
    nftables: Vec<ListedObject>,
}

#[derive(Deserialize)]
struct ListedObject {
    chain: Option<Chain>,
    rule: Option<Rule>,
}

#[derive(Deserialize)]
struct Chain {
    name: String,
}

#[derive(Deserialize)]
struct Rule {
    chain: String,
    handle: u64,
    expr: Vec<Value>,
}

impl Rule {
    /// Returns whether a rule outside Weave Net's chains leads into one of them.
    fn enters_weave_net(&self) -> bool {
        let mut targets = self
            .expr
            .iter()
            .filter_map(|step| step["jump"]["target"].as_str());

        !is_weave_net_chain(&self.chain) && targets.any(is_weave_net_chain)
    }

    /// Returns whether this is one of [`super::DENY_RULES`].
    fn denies_for_npc(&self) -> bool {
        let to_bridge =
            json!({"match": {"op": "==", "left": {"meta": {"key": "oifname"}}, "right": "weave"}});
        let mut steps = self.expr.clone();
        steps.retain(|step| step.get("counter").is_none());

        self.chain == "FORWARD"
            && match &steps[..] {
                [first, last] => *first == to_bridge && *last == json!({"drop": null}),
                [first, _state, last] => *first == to_bridge && last["log"]["group"] == 86,
                _ => false,
            }
    }
}

impl Listing {
    fn chains(&self) -> impl Iterator<Item = &str> {
        let chains = self
            .nftables
            .iter()
            .filter_map(|object| object.chain.as_ref());
        chains.map(|chain| chain.name.as_str())
    }

    /// Returns the `nft` script that removes Weave Net's chains from this table, and the rules that
    /// belong to them. Its other rules only accept packets, and stay.
    fn removal_script(&self, table: &str) -> String {
        let has_npc = self.chains().any(|chain| chain == "WEAVE-NPC");
        let rules = self
            .nftables
            .iter()
            .filter_map(|object| object.rule.as_ref());

        let mut script = String::new();
        for rule in
            rules.filter(|rule| rule.enters_weave_net() || (has_npc && rule.denies_for_npc()))
        {
            if nft::is_safe_name(&rule.chain) {
                script += &format!(
                    "delete rule ip {table} {} handle {}\n",
                    rule.chain, rule.handle
                );
            }
        }

        // A chain can't be deleted while another jumps to it, so empty all of them first.
        for action in ["flush", "delete"] {
            for chain in self.chains() {
                if is_weave_net_chain(chain) && nft::is_safe_name(chain) {
                    script += &format!("{action} chain ip {table} {chain}\n");
                }
            }
        }
        script
    }
}

/// Lists a table if the kernel has it, but `saved`, the output of `iptables-nft-save`, doesn't.
async fn list(ns: &Netns, saved: &str, table: &'static str) -> Result<Option<Listing>, NetError> {
    let is_listed = saved
        .lines()
        .any(|line| line.strip_prefix('*') == Some(table));
    if is_listed || !nft::has_table(ns, "ip", table).await? {
        return Ok(None);
    }

    let args = ["--json", "list", "table", "ip", table];
    let listed = nft::run_program(ns, "nft", &args, String::new()).await?;
    serde_json::from_str(&listed)
        .map(Some)
        .map_err(|error| NetError::kernel(format!("read the table {table}"), error))
}

/// Returns whether the table `filter` is missing from `saved`, and has this chain.
pub(super) async fn has_chain(ns: &Netns, saved: &str, name: &str) -> Result<bool, NetError> {
    let listing = list(ns, saved, "filter").await?;

    Ok(listing.is_some_and(|listing| listing.chains().any(|chain| chain == name)))
}

/// Removes Weave Net's rules from the tables that are missing from `saved`.
pub(super) async fn remove_rules(ns: &Netns, saved: &str) -> Result<(), NetError> {
    let mut script = String::new();
    for table in TABLES {
        let listing = list(ns, saved, table).await?;
        script.extend(listing.map(|listing| listing.removal_script(table)));
    }

    if !script.is_empty() {
        nft::run_script(ns, script).await?;
        tracing::info!("removed the rules of Weave Net from a table that iptables cannot list");
    }
    Ok(())
}
