//! Removal of the iptables rules and ipsets that Weave Net and its policy controller leave behind
//! (control.md 5.6). Nobody updates them any more, so they would block new pods, hide the addresses
//! of clients, and outlast `hide` and `reset`.
//!
//! On a Kubernetes node the rules of the policy controller stay in force until weave enforces the
//! policies: see [`crate::weave_npc`].

mod unlisted;

use weave_netlink::{NetError, Netns};
use weave_types::address::IpNetwork;

use crate::expose::network_of;
use crate::iptables;
use crate::nft::run_program;

/// Program that lists the rules of iptables that are kept in nftables.
const NFT_SAVE: &str = "iptables-nft-save";
/// Programs that list and change rules, for each back end. Unlike `iptables -S`, listing with these
/// doesn't create a missing table.
pub(super) const PROGRAMS: [(&str, &str); 2] = [
    (NFT_SAVE, "iptables-nft-restore"),
    ("iptables-legacy-save", "iptables-legacy-restore"),
];
/// Rules for the packets that the policy controller has not accepted.
const DENY_RULES: [&str; 2] = [
    "FORWARD -o weave -m state --state NEW -j NFLOG --nflog-group 86",
    "FORWARD -o weave -j DROP",
];
/// Rules that are the same on all hosts.
const FIXED_RULES: [&str; 5] = [
    "FORWARD -i weave -o weave -j ACCEPT",
    "FORWARD -o weave -j WEAVE-EXPOSE",
    "FORWARD -i weave ! -o weave -j ACCEPT",
    "FORWARD -o weave -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT",
    "OUTPUT ! -p esp -m policy --dir out --pol none -m mark --mark 0x20000/0x20000 -j DROP",
];

/// Options of Weave Net that appear in its rules, used to tell its rules from an administrator's.
#[derive(Clone, Copy, Debug)]
pub struct WeaveNetInstallation<'a> {
    /// Name of Docker's default bridge.
    pub docker_bridge: &'a str,
    /// TCP port for peers.
    pub port: u16,
    /// Whether the policy controller may have run.
    pub is_kubernetes: bool,
}

/// Lists all tables. A missing program means that there are none.
pub(super) async fn list(ns: &Netns, program: &'static str) -> Result<String, NetError> {
    match run_program(ns, program, &[], String::new()).await {
        Err(NetError::NoProgram(_)) => Ok(String::new()),
        listed => listed,
    }
}

/// Returns whether a line of `iptables -S` is one of the rules that Weave Net adds in the same way
/// on every host.
pub(super) fn is_fixed_rule(line: &str) -> bool {
    let rule = line.trim_start_matches("-A ");
    FIXED_RULES.contains(&rule) || DENY_RULES.contains(&rule)
}

/// Returns whether the rules show that Weave Net has exposed an address with
/// `--without-masquerade`.
///
/// # Errors
/// If the rules cannot be listed.
pub async fn lacks_masquerade(ns: &Netns, address: IpNetwork) -> Result<bool, NetError> {
    let mut saved = String::new();
    for (save, _) in PROGRAMS {
        saved += &list(ns, save).await?;
    }

    let subnet = network_of(address);
    Ok(saved.contains("\n:WEAVE ")
        && !saved.contains(&format!("-A WEAVE -s {subnet} ! -d {subnet} -j MASQUERADE")))
}

/// Returns whether the firewall keeps other machines from Weave Net's exposed subnets in a way that
/// weave's rules would undo.
///
/// # Errors
/// If the rules cannot be listed.
pub async fn restricts_exposure(ns: &Netns) -> Result<bool, NetError> {
    let mut saved = Vec::new();
    for (save, _) in PROGRAMS {
        let rules = list(ns, save).await?;
        // A chain that cannot be read may have restrictions.
        if save == NFT_SAVE && unlisted::has_chain(ns, &rules, "WEAVE-EXPOSE").await? {
            return Ok(true);
        }
        saved.push(rules);
    }
    Ok(saved.iter().any(|rules| has_expose_chain(rules))
        && saved.iter().any(|rules| has_restriction(rules)))
}

fn has_expose_chain(saved: &str) -> bool {
    saved.contains(":WEAVE-EXPOSE ")
}

/// Returns whether the output of `iptables-save` has a restriction that weave would undo: either a
/// rule in `WEAVE-EXPOSE`, which weave replaces, or blocked forwarding in a back end that Weave Net
/// didn't use, which weave would open.
fn has_restriction(saved: &str) -> bool {
    let mut lines = saved.lines();
    if has_expose_chain(saved) {
        return lines
            .any(|rule| rule.starts_with("-A WEAVE-EXPOSE ") && !rule.ends_with(" -j ACCEPT"));
    }

    lines.any(|rule| rule.starts_with(":FORWARD DROP") || refuses_forwarding(rule))
}

fn refuses_forwarding(rule: &str) -> bool {
    let refuses = rule.ends_with(" -j DROP") || rule.contains(" -j REJECT");
    // Ignore the rules with which Docker before 28 isolates the containers of some of its bridges.
    let is_of_docker = rule.contains(" -o docker") || rule.contains(" -o br-");

    rule.starts_with("-A FORWARD ") && refuses && !is_of_docker
}

fn is_weave_net_chain(chain: &str) -> bool {
    ["WEAVE", "WEAVE-CANARY"].contains(&chain)
        || chain.starts_with("WEAVE-NPC")
        || chain.starts_with("WEAVE-IPSEC")
}

impl WeaveNetInstallation<'_> {
    /// Removes the rules, each table in one transaction, and then the sets.
    ///
    /// # Errors
    /// If the kernel refuses.
    pub async fn remove_rules(self, ns: &Netns) -> Result<(), NetError> {
        for (save, restore) in PROGRAMS {
            let saved = list(ns, save).await?;
            let script: String = saved
                .split("COMMIT\n")
                .filter_map(|table| self.script(table))
                .collect();
            if !script.is_empty() {
                iptables::restore(ns, restore, script).await?;
                tracing::info!("removed the iptables rules of Weave Net");
            }
            if save == NFT_SAVE {
                unlisted::remove_rules(ns, &saved).await?;
            }
        }

        let names = match run_program(ns, "ipset", &["list", "-name"], String::new()).await {
            Ok(names) => names,
            Err(NetError::NoProgram(_)) => return Ok(()),
            // The kernel may have no ipsets. Without their rules they have no effect anyway.
            Err(error) => {
                tracing::warn!(%error, "cannot look for the ipsets of Weave Net");
                return Ok(());
            }
        };
        let sets = names.lines().filter(|name| {
            (self.is_kubernetes && name.starts_with("weave-")) || *name == "weaver-no-masq-local"
        });

        // A set can't be destroyed while another set contains it, so empty all sets first.
        for action in ["flush", "destroy"] {
            for set in sets.clone() {
                run_program(ns, "ipset", &[action, set], String::new()).await?;
            }
        }
        Ok(())
    }

    /// Returns input for `iptables-restore` from one table in the output of `iptables-save`; `None`
    /// if the table is clean.
    fn script(self, saved: &str) -> Option<String> {
        let table = saved.lines().find_map(|line| line.strip_prefix('*'))?;
        let chains: Vec<_> = saved
            .lines()
            .filter_map(|line| line.strip_prefix(':')?.split(' ').next())
            .filter(|chain| is_weave_net_chain(chain))
            .collect();
        let rules: Vec<_> = saved
            .lines()
            .filter_map(|line| line.strip_prefix("-A "))
            .filter(|rule| self.has_added(rule))
            .collect();

        iptables::removal_script(table, saved, &chains, &rules)
    }

    /// Returns the end of a rule for packets from Docker's bridge to a port.
    fn docker_rule(self, protocol: &str, port: u16, verdict: &str) -> String {
        let docker = self.docker_bridge;
        format!("-i {docker} -p {protocol} -m {protocol} --dport {port} -j {verdict}")
    }

    /// Returns whether a rule in a built-in chain is one of Weave Net's.
    fn has_added(self, rule: &str) -> bool {
        let docker = self.docker_bridge;
        let admits_dns = ["tcp", "udp"].into_iter().any(|protocol| {
            rule.strip_prefix("INPUT ") == Some(&self.docker_rule(protocol, 53, "ACCEPT"))
        });
        let guards_mesh = [
            ("tcp", self.port),
            ("udp", self.port),
            ("udp", self.port.saturating_add(1)),
        ]
        .into_iter()
        .any(|(protocol, port)| {
            rule.starts_with("INPUT -d ")
                && rule.ends_with(&self.docker_rule(protocol, port, "DROP"))
        });

        admits_dns
            || guards_mesh
            || FIXED_RULES.contains(&rule)
            || (self.is_kubernetes && DENY_RULES.contains(&rule))
            || rule == format!("FORWARD -i {docker} -o weave -j DROP")
            || rule.contains("Block non-local access to Weave Net control port")
    }
}

/// Returns input for `iptables-restore` that empties Weave Net's IPsec chains in one table of the
/// output of `iptables-save`; `None` if it has none.
fn ipsec_script(saved: &str) -> Option<String> {
    let table = saved.lines().find_map(|line| line.strip_prefix('*'))?;
    let flushes: String = ["WEAVE-IPSEC-IN", "WEAVE-IPSEC-OUT"]
        .into_iter()
        .filter(|chain| saved.contains(&format!("\n:{chain} ")))
        .map(|chain| format!("-F {chain}\n"))
        .collect();
    (!flushes.is_empty()).then(|| format!("*{table}\n{flushes}COMMIT\n"))
}

/// Removes the IPsec settings that Weave Net 2 has left, which would block the encrypted fast path.
/// Its datapath must be deleted first, because it would otherwise continue to send, without
/// encryption.
///
/// # Errors
/// If the kernel refuses to remove the states or policies.
pub async fn remove_ipsec(ns: &Netns) -> Result<(), NetError> {
    for (save, restore) in PROGRAMS {
        let saved = list(ns, save).await?;
        let script: String = saved.split("COMMIT\n").filter_map(ipsec_script).collect();
        if !script.is_empty() {
            iptables::restore(ns, restore, script).await?;
        }
    }

    weave_host_net::xfrm::Xfrm::open(ns)
        .await?
        .clear_weave_net()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restrictions_that_weave_would_undo_are_found() {
        let own = ":FORWARD DROP [0:0]\n:WEAVE-EXPOSE - [0:0]\n-A WEAVE-EXPOSE -d 10.32.0.0/12 -j ACCEPT\n";
        assert!(!has_restriction(own));
        assert!(has_restriction(&format!(
            "{own}-A WEAVE-EXPOSE -i eth0 -j DROP\n"
        )));

        assert!(has_restriction(":FORWARD DROP [0:0]\n"));
        assert!(has_restriction("-A FORWARD -i eth0 -j REJECT\n"));
        assert!(!has_restriction(
            "-A FORWARD -i docker_gwbridge -o docker_gwbridge -j DROP\n"
        ));
    }
}
