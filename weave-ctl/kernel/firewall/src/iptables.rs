//! Chains of weave in the `filter` tables of iptables, and the jumps to them (control.md 7.3). A
//! host has up to four such tables: for IPv4 and IPv6, each with the nftables and the legacy back
//! end. A packet that one of them drops cannot be accepted by another, so each needs the rules.
//! Tables that drop nothing are not changed.
//!
//! [`IptablesChains`] remembers what it has installed in each `FilterTable`, so that it can tell
//! a repair from a first installation.

mod services;

use weave_netlink::{NetError, Netns};
use weave_os::file::IfFound as _;
use weave_types::text::Append as _;

use crate::gateway::Use;
use crate::{AcceptedTraffic, nft, weave_net_rules};

/// Built-in chains and the chains of weave to which they jump first.
const JUMPS: [(&str, &str); 2] = [("INPUT", INPUT), ("FORWARD", FORWARD)];
const INPUT: &str = "WEAVE-INPUT";
const FORWARD: &str = "WEAVE-FORWARD";
/// Chain that accepts traffic to exposed subnets, as in Weave Net 2.8.
const EXPOSE: &str = "WEAVE-EXPOSE";
/// First of Weave Net's rules that accept forwarded packets. Weave Net omits it if it enforces
/// Kubernetes' network policies.
const WEAVE_NET_RULE: &str = "-A FORWARD -i weave -o weave -j ACCEPT";
const CHAINS: [&str; 5] = [INPUT, FORWARD, EXPOSE, services::SERVICES, services::PORTS];
/// Options that make iptables wait up to five seconds for its lock.
const WAIT_FOR_LOCK: [&str; 2] = ["-w", "5"];

/// Firewall rules that a check covers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Backends {
    /// Only those of legacy iptables, for which the kernel sends no notifications.
    Legacy,
    /// Those of all back ends.
    All,
}

/// Address family and back end of a `filter` table, with the programs that access it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct FilterTable {
    ipv6: bool,
    legacy: bool,
    programs: IptablesPrograms,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct IptablesPrograms {
    list: &'static str,
    restore: &'static str,
}

const TABLES: [FilterTable; 4] = [
    FilterTable {
        ipv6: false,
        legacy: false,
        programs: IptablesPrograms {
            list: "iptables-nft",
            restore: "iptables-nft-restore",
        },
    },
    FilterTable {
        ipv6: true,
        legacy: false,
        programs: IptablesPrograms {
            list: "ip6tables-nft",
            restore: "ip6tables-nft-restore",
        },
    },
    FilterTable {
        ipv6: false,
        legacy: true,
        programs: IptablesPrograms {
            list: "iptables-legacy",
            restore: "iptables-legacy-restore",
        },
    },
    FilterTable {
        ipv6: true,
        legacy: true,
        programs: IptablesPrograms {
            list: "ip6tables-legacy",
            restore: "ip6tables-legacy-restore",
        },
    },
];

/// Installed rules of all tables, used to detect changes by other programs.
#[derive(Debug, Default)]
pub struct IptablesChains([Option<InstalledChains>; 4]);

#[derive(Debug)]
struct InstalledChains {
    /// Script that installed the rules.
    script: String,
    /// Installed rules in the format of `iptables -S`.
    listed_rules: Vec<String>,
}

impl IptablesChains {
    /// Installs missing or changed rules in each table that may drop packets. Returns whether
    /// another program had changed the rules.
    ///
    /// # Errors
    /// The first error. A failure in one table doesn't stop the processing of the others.
    pub async fn reconcile(
        &mut self,
        ns: &Netns,
        traffic: &AcceptedTraffic,
        backends: Backends,
    ) -> Result<bool, NetError> {
        let mut repaired = false;
        let mut failed = None;

        for (table, installed) in TABLES.iter().zip(&mut self.0) {
            if backends == Backends::Legacy && !table.legacy {
                continue;
            }
            match table.reconcile(ns, traffic, installed).await {
                Ok(changed) => repaired |= changed,
                Err(error) => failed = failed.or(Some(error)),
            }
        }

        failed.map_or(Ok(repaired), Err)
    }
}

/// Returns whether the legacy back end may have a `filter` table. The kernel sends no notifications
/// when its rules change.
pub async fn has_legacy(ns: &Netns) -> bool {
    legacy(ns, "ip").await.unwrap_or(true) || legacy(ns, "ip6").await.unwrap_or(true)
}

/// Returns whether `/proc/net` lists a `filter` table of the legacy back end, for the family `ip`
/// or `ip6`.
async fn legacy(ns: &Netns, family: &str) -> Result<bool, NetError> {
    let path = format!("/proc/thread-self/net/{family}_tables_names");
    let read = move || std::fs::read_to_string(path).if_found();
    let names = ns
        .try_run("list the tables of legacy iptables", read)
        .await?;
    Ok(names.is_some_and(|names| names.lines().any(|name| name == "filter")))
}

/// Removes the chains of weave and all jumps to them.
///
/// # Errors
/// If the kernel refuses.
pub(crate) async fn clear(ns: &Netns) -> Result<(), NetError> {
    let mut failed = None;
    for table in TABLES {
        let cleared = async {
            if let Some(rules) = table.rules(ns).await?
                && let Some(script) = rules.removal_script()
            {
                restore(ns, table.programs.restore, script).await?;
            }
            Ok(())
        };
        failed = failed.or(cleared.await.err());
    }

    failed.map_or(Ok(()), Err)
}

pub(super) async fn restore(
    ns: &Netns,
    program: &'static str,
    script: String,
) -> Result<(), NetError> {
    let args = [&WAIT_FOR_LOCK[..], &["--noflush"]].concat();
    nft::run_program(ns, program, &args, script).await.map(drop)
}

impl IptablesPrograms {
    /// Returns the rules of the table in the format of `iptables -S`.
    async fn list_rules(self, ns: &Netns) -> Result<String, NetError> {
        let args = [&WAIT_FOR_LOCK[..], &["-S"]].concat();
        nft::run_program(ns, self.list, &args, String::new()).await
    }
}

impl FilterTable {
    async fn reconcile(
        &self,
        ns: &Netns,
        traffic: &AcceptedTraffic,
        installed: &mut Option<InstalledChains>,
    ) -> Result<bool, NetError> {
        let previous = installed.take();
        let Some(rules) = self.rules(ns).await? else {
            return Ok(false);
        };
        let jumps = rules.jumps();
        if jumps.is_empty() {
            return Ok(false);
        }

        let chains = self.chains(&rules, traffic)?;
        let missing: String = jumps
            .iter()
            .filter(|jump| !jump.exists)
            .map(|jump| {
                format!(
                    "-I {} {} -j {}\n",
                    jump.from,
                    rules.position(jump.from),
                    jump.to
                )
            })
            .collect();

        let known = previous.filter(|previous| previous.script == chains);
        if missing.is_empty()
            && known
                .as_ref()
                .is_some_and(|known| known.listed_rules == rules.weave_rules())
        {
            *installed = known;
            return Ok(false);
        }

        let script = format!("*filter\n{chains}{missing}COMMIT\n");
        restore(ns, self.programs.restore, script).await?;

        let now = self.rules(ns).await?;
        *installed = Some(InstalledChains {
            script: chains,
            listed_rules: now.map(|rules| rules.weave_rules()).unwrap_or_default(),
        });

        // The change counts as a repair only if the same rules had been installed before.
        Ok(known.is_some())
    }

    /// Returns all rules of the table; `None` if it is not in use.
    async fn rules(&self, ns: &Netns) -> Result<Option<IptablesListing>, NetError> {
        let family = nft::family(self.ipv6);
        let is_missing = if self.legacy {
            // Ask `/proc` instead of iptables, because listing a legacy table would create it.
            !legacy(ns, family).await?
        } else {
            nft::lacks_table(ns, family, "filter").await
        };
        if is_missing {
            return Ok(None);
        }

        match self.programs.list_rules(ns).await {
            Ok(listed) => Ok(Some(IptablesListing(listed))),
            // Without the program, the table was written with `nft`.
            Err(NetError::NoProgram(_)) if !self.legacy => Ok(None),
            // The table contains rules that only `nft` can read, so leave it alone.
            // `blocking_chains` reports it if it drops weave's traffic.
            Err(NetError::Kernel { source, .. }) if source.to_string().contains("incompatible") => {
                Ok(None)
            }
            Err(error) => Err(error),
        }
    }

    /// Returns the chains of weave for a table with these rules, as input for `iptables-restore`.
    fn chains(
        &self,
        rules: &IptablesListing,
        traffic: &AcceptedTraffic,
    ) -> Result<String, NetError> {
        let weave = &traffic.bridge;
        let mut names = traffic.dns_bridges.iter().chain([weave]);
        if let Some(bad) = names.find(|name| !nft::is_safe_name(name)) {
            return Err(NetError::BadName(bad.clone()));
        }

        let listeners = traffic.services.iter();
        let listeners = listeners.filter(|listener| listener.is_ipv6() == self.ipv6);
        let has_services = listeners.clone().next().is_some();
        let mut text = String::new();
        if has_services || rules.has_line(&format!("-N {}", services::SERVICES)) {
            text = services::chains(listeners);
        }

        for chain in rules.jumps().iter().map(|jump| jump.to) {
            writeln!(text, ":{chain} - [0:0]");
            if has_services {
                let services = services::SERVICES;
                writeln!(text, "-A {chain} -m conntrack --ctstate DNAT -j {services}");
            }

            if chain == INPUT {
                if !self.ipv6 {
                    for (port, bridge) in traffic.dns_sources() {
                        text +=
                            &accept(chain, &format!("-i {bridge} -p udp -m udp --dport {port}"));
                        text +=
                            &accept(chain, &format!("-i {bridge} -p tcp -m tcp --dport {port}"));
                    }
                }
                continue;
            }

            text += &accept(chain, &format!("-i {weave} -o {weave}"));
            // Don't accept traffic from Docker's bridges (`br-+`). Some of its networks are
            // internal, so Docker's own rules must decide what may leave them.
            writeln!(
                text,
                ":{EXPOSE} - [0:0]\n-A {chain} ! -i br-+ -o {weave} -j {EXPOSE}"
            );

            let routed: Vec<_> = traffic
                .routed()
                .filter(|subnet| subnet.network.is_ipv6() == self.ipv6)
                .collect();
            if routed.is_empty() {
                continue;
            }

            text += &accept(chain, &format!("-i {weave} ! -o {weave}"));
            text += &accept(
                chain,
                &format!("-o {weave} -m conntrack --ctstate RELATED,ESTABLISHED"),
            );
            for subnet in routed {
                let only = match subnet.access {
                    Use::Expose => "",
                    _ => " -m conntrack --ctstate DNAT",
                };
                writeln!(text, "-A {EXPOSE} -d {}{only} -j ACCEPT", subnet.network);
            }
        }

        Ok(text)
    }
}

/// Returns the command that appends a rule to accept the packets which match `condition`.
fn accept(chain: &str, condition: &str) -> String {
    format!("-A {chain} {condition} -j ACCEPT\n")
}

/// Rules of a table in the format of `iptables -S`.
struct IptablesListing(String);

/// Required jump from a built-in chain to a chain of weave.
struct ChainJump {
    from: &'static str,
    to: &'static str,
    exists: bool,
}

impl IptablesListing {
    /// Returns the required jumps: from chains that may drop packets, and to chains of weave that
    /// exist already.
    fn jumps(&self) -> Vec<ChainJump> {
        JUMPS
            .into_iter()
            .filter_map(|(from, to)| self.required_jump(from, to))
            .collect()
    }

    fn required_jump(&self, from: &'static str, to: &'static str) -> Option<ChainJump> {
        let jump = format!("-A {from} -j {to}");
        let rule_start = format!("-A {from} ");

        let drops = self.has_line(&format!("-P {from} DROP"));
        let has_rules = self
            .0
            .lines()
            .any(|line| line.starts_with(&rule_start) && line != jump);
        let has_chain = self.has_line(&format!("-N {to}"));
        let exists = self.has_line(&jump);

        (drops || has_rules || has_chain).then_some(ChainJump { from, to, exists })
    }

    fn has_line(&self, wanted: &str) -> bool {
        self.0.lines().any(|line| line == wanted)
    }

    /// Returns the rule number for a jump from a built-in chain.
    ///
    /// The jump goes where Weave Net's rules are, so that the rules before those still apply. On a
    /// Kubernetes node it comes after the rules of `weave-npc`, which enforce the network policies
    /// until weave does. Otherwise it is first, except for the rules at the top that [`goes_first`]
    /// selects.
    fn position(&self, chain: &str) -> usize {
        let start = format!("-A {chain} ");
        let rules: Vec<&str> = self
            .0
            .lines()
            .filter(|line| line.starts_with(&start))
            .collect();

        if let Some(index) = rules.iter().position(|rule| *rule == WEAVE_NET_RULE) {
            return index + 1;
        }

        let last_of_npc = rules
            .iter()
            .rposition(|rule| rule.contains(" -j WEAVE-NPC"));
        let up_to_npc = last_of_npc.map_or(0, |index| index + 1);
        // Also stay behind the fixed rules that follow the policy controller's, because they drop
        // the packets that the controller has not accepted.
        let skipped = rules.iter().skip(up_to_npc).take_while(|rule| {
            goes_first(rule) || (last_of_npc.is_some() && weave_net_rules::is_fixed_rule(rule))
        });

        up_to_npc + skipped.count() + 1
    }

    /// Returns the rules in the chains of weave.
    fn weave_rules(&self) -> Vec<String> {
        self.0
            .lines()
            .filter(|line| {
                line.split(' ')
                    .nth(1)
                    .is_some_and(|chain| CHAINS.contains(&chain))
            })
            .map(str::to_owned)
            .collect()
    }

    /// Returns input for `iptables-restore` that removes the chains of weave; `None` if there are
    /// none.
    fn removal_script(&self) -> Option<String> {
        let chains: Vec<&str> = CHAINS
            .into_iter()
            .filter(|chain| self.has_line(&format!("-N {chain}")))
            .collect();
        removal_script("filter", &self.0, &chains, &[])
    }
}

/// Returns whether a rule has to stay ahead of weave's: Docker's jump to the administrator's rules,
/// and those of kube-proxy, which refuse connections to Services without pods.
fn goes_first(rule: &str) -> bool {
    rule.contains(" -j KUBE-") || rule.ends_with(" -j DOCKER-USER")
}

/// Returns input for `iptables-restore` that removes `chains`, all jumps to them, and the rules
/// `others` from a table with the rules `listed`; `None` if `chains` is empty.
pub(super) fn removal_script(
    table: &str,
    listed: &str,
    chains: &[&str],
    others: &[&str],
) -> Option<String> {
    if chains.is_empty() {
        return None;
    }

    let mut text = format!("*{table}\n");
    for rule in listed.lines().filter_map(|line| line.strip_prefix("-A ")) {
        let is_jump = chains
            .iter()
            .any(|chain| rule.ends_with(&format!(" -j {chain}")));
        if is_jump || others.contains(&rule) {
            writeln!(text, "-D {rule}");
        }
    }

    for action in ["-F", "-X"] {
        text.extend(chains.iter().map(|chain| format!("{action} {chain}\n")));
    }
    Some(text + "COMMIT\n")
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::gateway::GatewaySubnet;
    use weave_net_testkit::new_netns;

    const FIREWALL: &str = "*filter\n:INPUT DROP [0:0]\n:FORWARD ACCEPT [0:0]\n:DOCKER-USER - [0:0]\n\
        -A FORWARD -j DOCKER-USER\n-A DOCKER-USER -i weave -j DROP\nCOMMIT\n";
    /// Exposed subnets of both families.
    const BOTH: [&str; 2] = ["10.32.0.0/12", "fd00:32::/64"];
    /// Rules left behind by Weave Net.
    const WEAVE_NET_RULES: &str =
        "*filter\n:WEAVE-EXPOSE - [0:0]\n-A FORWARD -o weave -j WEAVE-EXPOSE\nCOMMIT\n";

    fn traffic(exposed: &[&str]) -> AcceptedTraffic {
        AcceptedTraffic {
            bridge: "weave".to_owned(),
            dns: Some(53),
            dns_bridges: ["weave", "docker0"].map(str::to_owned).into(),
            subnets: exposed
                .iter()
                .map(|network| GatewaySubnet {
                    network: network.parse().unwrap(),
                    access: Use::Expose,
                    masquerade: true,
                })
                .collect(),
            ..AcceptedTraffic::default()
        }
    }

    #[tokio::test]
    #[ignore = "needs root, iptables-legacy"]
    async fn chains_are_installed_repaired_and_removed_in_each_table() {
        let ns = new_netns();
        for table in TABLES {
            let programs = table.programs;
            restore(&ns, programs.restore, FIREWALL.to_owned())
                .await
                .unwrap();
            let listed = || async { table.rules(&ns).await.unwrap().unwrap().0 };
            let before = listed().await;
            restore(&ns, programs.restore, WEAVE_NET_RULES.to_owned())
                .await
                .unwrap();

            let mut installed = None;
            for exposed in [
                &[][..],
                &BOTH[..],
                &[
                    "10.32.0.0/12",
                    "10.99.0.0/24",
                    "fd00:32::/64",
                    "fd00:99::/64",
                ],
            ] {
                for _ in 0..2 {
                    assert!(
                        !table
                            .reconcile(&ns, &traffic(exposed), &mut installed)
                            .await
                            .unwrap()
                    );
                }

                let rules = listed().await;
                let first = |chain: &str| {
                    rules
                        .lines()
                        .find(|line| line.starts_with(&format!("-A {chain} ")))
                };
                assert!(
                    rules.contains("-j DOCKER-USER\n-A FORWARD -j WEAVE-FORWARD\n"),
                    "{rules}"
                );
                assert_eq!(first("INPUT"), Some("-A INPUT -j WEAVE-INPUT"), "{rules}");
                assert_eq!(rules.matches("-j WEAVE-FORWARD").count(), 1, "{rules}");
                let count = |part: &str| rules.lines().filter(|line| line.contains(part)).count();
                assert_eq!(
                    count("-A WEAVE-FORWARD -i weave -o weave -j ACCEPT"),
                    1,
                    "{rules}"
                );

                let ipv4 = usize::from(!table.ipv6);
                let family = exposed.iter().filter(|net| net.contains(':') == table.ipv6);
                assert_eq!(count("--dport 53 -j ACCEPT"), 4 * ipv4, "{rules}");
                assert_eq!(count("-A WEAVE-EXPOSE -d"), family.count(), "{rules}");
            }

            for damage in [
                "*filter\n-F WEAVE-FORWARD\nCOMMIT\n",
                "*filter\n-D INPUT -j WEAVE-INPUT\nCOMMIT\n",
            ] {
                let good = listed().await;
                restore(&ns, programs.restore, damage.to_owned())
                    .await
                    .unwrap();
                assert!(
                    table
                        .reconcile(&ns, &traffic(&BOTH), &mut installed)
                        .await
                        .is_ok()
                );

                restore(&ns, programs.restore, damage.to_owned())
                    .await
                    .unwrap();
                assert!(
                    table
                        .reconcile(&ns, &traffic(&BOTH), &mut installed)
                        .await
                        .unwrap()
                );
                assert!(
                    good.lines()
                        .filter(|line| !line.contains("99"))
                        .eq(listed().await.lines())
                );
            }

            clear(&ns).await.unwrap();
            assert_eq!(listed().await, before);
        }
    }

    #[tokio::test]
    #[ignore = "needs root"]
    async fn tables_that_drop_nothing_are_not_changed() {
        let ns = new_netns();
        let mut chains = IptablesChains::default();

        let outcome = chains
            .reconcile(&ns, &traffic(&["10.32.0.0/12"]), Backends::All)
            .await;

        assert!(!outcome.unwrap());
        assert!(!has_legacy(&ns).await);
        let rules = nft::run_program(&ns, "nft", &["list", "ruleset"], String::new()).await;
        assert_eq!(rules.unwrap(), "");
        clear(&ns).await.unwrap();
    }

    #[tokio::test]
    #[ignore = "needs root"]
    async fn a_failure_of_the_program_for_ipv6_is_an_error() {
        let ns = new_netns();
        let script = "add table ip6 filter".to_owned();
        nft::run_script(&ns, script).await.unwrap();

        assert!(
            FilterTable {
                ipv6: true,
                legacy: false,
                programs: IptablesPrograms {
                    list: "false",
                    restore: "false"
                }
            }
            .rules(&ns)
            .await
            .is_err()
        );
    }

    #[test]
    fn rules_that_preceded_those_of_weave_net_still_apply() {
        let own = "-A FORWARD -i eth0 -j DROP";
        assert_eq!(
            IptablesListing(format!("{own}\n{WEAVE_NET_RULE}\n")).position("FORWARD"),
            2
        );
        assert_eq!(
            IptablesListing(format!("{WEAVE_NET_RULE}\n{own}\n")).position("FORWARD"),
            1
        );
    }

    #[test]
    fn the_rules_of_the_policy_controller_and_of_kube_proxy_come_first() {
        let rules = "\
-A FORWARD -j DOCKER-FORWARD
-A FORWARD -i weave -j WEAVE-NPC-EGRESS
-A FORWARD -o weave -j WEAVE-NPC
-A FORWARD -o weave -m state --state NEW -j NFLOG --nflog-group 86
-A FORWARD -o weave -j DROP
-A FORWARD -i weave ! -o weave -j ACCEPT
-A FORWARD -m conntrack --ctstate NEW -j KUBE-SERVICES
-A FORWARD -j REJECT
";

        assert_eq!(IptablesListing(rules.to_owned()).position("FORWARD"), 8);
    }
}
