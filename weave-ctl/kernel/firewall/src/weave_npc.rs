//! The iptables rules and ipsets of `weave-npc`, Weave Net's policy controller (control.md 5.6).
//!
//! A Kubernetes node must never be without its network policies. So during a migration in either
//! direction, the old program's rules stay in the kernel until the new one enforces the policies.
//! [`admit_overlay`] makes the controller's rules work with weave's devices in the meantime, and
//! [`NpcRules`] tells when a new controller has caught up.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use weave_common::policy::Direction;
use weave_host_net::bridge::{TAP, VXLAN_PREFIX};
use weave_host_net::migration::CAPTURE;
use weave_host_net::ovs_devices::DATAPATH;
use weave_netlink::{NetError, Netns};

use crate::iptables;
use crate::nft::run_program;
use crate::weave_net_rules::{PROGRAMS, list};

/// Prefix of the names of the controller's chains.
const CHAIN_PREFIX: &str = "WEAVE-NPC";
/// Prefix of the names of the controller's ipsets.
const SET_PREFIX: &str = "weave-";

/// Rules and sets of `weave-npc` at one moment.
#[derive(Debug)]
pub struct NpcRules {
    /// Output of `iptables-save`, for both back ends.
    rules: String,
    /// Addresses in each of the controller's sets, by the name of the set.
    sets: BTreeMap<String, BTreeSet<IpAddr>>,
}

impl NpcRules {
    /// Reads the rules and sets.
    ///
    /// # Errors
    /// If the rules cannot be listed, or the controller is active and its sets cannot.
    pub async fn read(ns: &Netns) -> Result<Self, NetError> {
        let mut rules = String::new();
        for (save, _) in PROGRAMS {
            rules += &list(ns, save).await?;
        }

        // A host without the controller may have no ipsets at all.
        let without_sets = Self::parse(rules, "");
        if !without_sets.are_active() {
            return Ok(without_sets);
        }
        let sets = run_program(ns, "ipset", &["save"], String::new()).await?;
        Ok(Self::parse(without_sets.rules, &sets))
    }

    /// Parses the output of `ipset save`, and stores it with the output of `iptables-save`.
    fn parse(rules: String, saved_sets: &str) -> Self {
        let mut sets = BTreeMap::<String, BTreeSet<IpAddr>>::new();
        for line in saved_sets.lines() {
            let words: Vec<&str> = line.split(' ').collect();
            if let ["add", name, member, ..] = words[..]
                && name.starts_with(SET_PREFIX)
                && let Ok(address) = member.parse()
            {
                sets.entry(name.to_owned()).or_default().insert(address);
            }
        }

        Self { rules, sets }
    }

    /// Returns whether the firewall passes the traffic of pods through the controller's chains.
    #[must_use]
    pub fn are_active(&self) -> bool {
        self.has_rule("FORWARD", &format!(" -j {CHAIN_PREFIX}"))
    }

    /// Returns whether the rules isolate a pod in one direction.
    ///
    /// The controller learns of pods and policies in any order. If it sees a pod first, it puts the
    /// pod into a set that is open to all, until it sees the policy. A pod is also missing from
    /// that set if the controller hasn't seen it yet, so it counts as isolated only if it is in
    /// some other set.
    #[must_use]
    pub fn isolate(&self, namespace: &str, pod: IpAddr, direction: Direction) -> bool {
        let Some(open_set) = self.set_of_open_pods(namespace, direction) else {
            return false;
        };
        let is_open = self
            .sets
            .get(open_set)
            .is_some_and(|set| set.contains(&pod));
        let is_known = self.sets.values().any(|set| set.contains(&pod));

        let drops_the_rest = match direction {
            Direction::Ingress => self.has_rule("FORWARD", " -o weave -j DROP"),
            Direction::Egress => self.has_rule("WEAVE-NPC-EGRESS", " -j DROP"),
        };

        self.are_active() && drops_the_rest && is_known && !is_open
    }

    /// Returns the name of the set with the pods of a namespace that no policy selects.
    fn set_of_open_pods(&self, namespace: &str, direction: Direction) -> Option<&str> {
        let comment = format!(
            "\"DefaultAllow {} isolation for namespace: {namespace}\"",
            direction.name()
        );
        let rule = self.rules.lines().find(|rule| rule.contains(&comment))?;

        let mut words = rule.split(' ').skip_while(|word| *word != "--match-set");
        words.nth(1)
    }

    fn has_rule(&self, chain: &str, ending: &str) -> bool {
        let start = format!("-A {chain}");
        let mut in_chain = self
            .rules
            .lines()
            .filter_map(|line| line.strip_prefix(&start));
        in_chain.any(|rule| rule.starts_with(' ') && rule.ends_with(ending))
    }
}

/// Lets the controller's rules treat weave's overlay devices like that of Weave Net. Does nothing
/// if there are no such rules.
///
/// The controller recognises the traffic of other nodes by the bridge port. Without these copies of
/// its rules, it would drop all new connections between nodes.
///
/// # Errors
/// If the kernel refuses.
pub async fn admit_overlay(ns: &Netns) -> Result<(), NetError> {
    for (save, restore) in PROGRAMS {
        let insertions = overlay_rules(&list(ns, save).await?);
        if !insertions.is_empty() {
            iptables::restore(ns, restore, format!("*filter\n{insertions}COMMIT\n")).await?;
        }
    }

    Ok(())
}

/// Returns the `iptables-restore` commands that copy the controller's rules for Weave Net's overlay
/// port to weave's overlay devices, except for the copies that `saved` already contains.
fn overlay_rules(saved: &str) -> String {
    let any_vxlan = format!("{VXLAN_PREFIX}+");
    let rules = saved.lines().filter_map(|line| line.strip_prefix("-A "));

    let mut insertions = String::new();
    for rule in rules.filter(|rule| rule.starts_with(CHAIN_PREFIX) && rule.contains(CAPTURE)) {
        for device in [any_vxlan.as_str(), TAP, DATAPATH] {
            let copy = rule.replace(CAPTURE, device);
            if !saved.contains(&copy) {
                insertions += &format!("-I {copy}\n");
            }
        }
    }

    insertions
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    const POD: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 32, 0, 2));
    const RULES: &str = r#"-A FORWARD -o weave -m comment --comment "NOTE: this must go before \'-j KUBE-FORWARD\'" -j WEAVE-NPC
-A FORWARD -o weave -j DROP
-A WEAVE-NPC -m physdev --physdev-out vethwe-bridge --physdev-is-bridged -j ACCEPT
-A WEAVE-NPC-DEFAULT -m set --match-set weave-in dst -m comment --comment "DefaultAllow ingress isolation for namespace: shop" -j ACCEPT
-A WEAVE-NPC-EGRESS-DEFAULT -m set --match-set weave-out src -m comment --comment "DefaultAllow egress isolation for namespace: shop" -j RETURN
"#;
    const DROP_EGRESS: &str = "-A WEAVE-NPC-EGRESS -m mark ! --mark 0x40000/0x40000 -j DROP\n";

    /// Returns whether the pod is isolated for ingress and for egress, if it is in these sets.
    fn isolation(rules: &str, sets: &[&str]) -> [bool; 2] {
        let entries = sets
            .iter()
            .map(|set| format!("add {set} {POD} comment \"a pod\"\n"));
        let npc = NpcRules::parse(rules.to_owned(), &entries.collect::<String>());

        Direction::BOTH.map(|direction| npc.isolate("shop", POD, direction))
    }

    #[test]
    fn a_pod_is_isolated_only_after_the_controller_has_met_it_and_its_policy() {
        let complete = [RULES, DROP_EGRESS].concat();

        assert_eq!(isolation(&complete, &[]), [false, false]);
        assert_eq!(
            isolation(&complete, &["weave-all", "weave-in", "weave-out"]),
            [false, false]
        );
        assert_eq!(
            isolation(&complete, &["weave-all", "weave-out"]),
            [true, false]
        );
        assert_eq!(isolation(&complete, &["weave-all"]), [true, true]);

        assert_eq!(isolation(RULES, &["weave-all"]), [true, false]);
        assert_eq!(
            isolation(&complete.replace("-A FORWARD", "-A OTHER"), &["weave-all"]),
            [false, false]
        );
    }

    #[test]
    fn rules_for_the_overlay_are_copied_once() {
        let insertions = overlay_rules(RULES);
        assert_eq!(insertions.lines().count(), 3, "{insertions}");
        assert!(insertions.starts_with("-I WEAVE-NPC -m physdev --physdev-out vxlan-+ "));

        let afterwards = [RULES, &insertions.replace("-I ", "-A ")].concat();
        assert_eq!(overlay_rules(&afterwards), "");
    }
}
