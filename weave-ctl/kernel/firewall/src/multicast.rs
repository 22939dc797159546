//! Multicast filter in a container: accepts multicast only from the container's weave subnets
//! (control.md 4.5).
//!
//! The rules are in one nftables table per interface, `weave-IFNAME`, which is replaced in one
//! transaction. Without the program `nft` multicast is not filtered.

use tracing::debug;
use weave_netlink::Netns;
use weave_types::address::IpNetwork;
use weave_types::text::Append as _;

use crate::expose::network_of;
use crate::nft;

/// IPv6 multicast that is accepted from any source. Routers and switches send it from link-local
/// addresses, and duplicate address detection from `::`.
const ESSENTIAL: &str =
    "icmpv6 type { nd-neighbor-solicit, nd-neighbor-advert, mld-listener-query }";

/// Accepts multicast on `ifname` only from the subnets of the given addresses.
pub async fn accept_only_from(ns: &Netns, ifname: &str, addresses: &[IpNetwork]) {
    if let Some(table) = table(ifname) {
        apply(
            ns,
            ifname,
            nft::delete_table("inet", &table) + &rules(&table, ifname, addresses),
        )
        .await;
    }
}

/// Changes the subnets of an existing filter. An interface without a filter does not get one.
pub async fn update(ns: &Netns, ifname: &str, addresses: &[IpNetwork]) {
    if let Some(table) = table(ifname) {
        // If the table doesn't exist, the deletion fails and aborts the whole transaction.
        let create = rules(&table, ifname, addresses);
        let script = format!(
            r#"
            delete table inet {table}
            {create}
            "#
        );
        apply(ns, ifname, script).await;
    }
}

/// Removes the filter of an interface.
pub async fn clear(ns: &Netns, ifname: &str) {
    if let Some(table) = table(ifname) {
        apply(ns, ifname, nft::delete_table("inet", &table)).await;
    }
}

/// Returns the table name; `None` for interface names that are not safe in a script.
fn table(ifname: &str) -> Option<String> {
    nft::is_safe_name(ifname).then(|| format!("weave-{ifname}"))
}

/// Returns the script that creates the table.
fn rules(table: &str, ifname: &str, addresses: &[IpNetwork]) -> String {
    let filters = nft::FAMILIES
        .map(|(family, multicast)| family_rules(ifname, addresses, family, multicast))
        .concat();

    format!(
        r#"
        table inet {table} {{
            chain input {{
                type filter hook input priority 0; policy accept;
                {filters}
            }}
        }}
        "#
    )
}

/// Returns the rules for one IP family, whose multicast range is `multicast`.
fn family_rules(ifname: &str, addresses: &[IpNetwork], family: &str, multicast: &str) -> String {
    let is_multicast = format!(r#"iifname "{ifname}" {family} daddr {multicast}"#);
    let subnets: Vec<String> = addresses
        .iter()
        .filter(|address| nft::family(address.is_ipv6()) == family)
        .copied()
        .map(network_of)
        .collect();

    let mut rules = String::new();
    if family == "ip6" {
        // Don't filter IPv6 if weave has assigned no IPv6 address, because the container may
        // configure its own.
        if subnets.is_empty() {
            return rules;
        }
        writeln!(rules, "{is_multicast} {ESSENTIAL} accept");
    }

    for subnet in subnets {
        writeln!(rules, "{is_multicast} {family} saddr {subnet} accept");
    }
    writeln!(rules, "{is_multicast} drop");

    rules
}

async fn apply(ns: &Netns, ifname: &str, script: String) {
    if let Err(e) = nft::run_script(ns, script).await {
        debug!(error = %e, ifname, "cannot change the multicast filter in the container");
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::process::Command;

    use super::*;
    use weave_net_testkit::new_netns;

    #[test]
    fn unsafe_names_give_no_table() {
        assert!(table("e\" drop").is_none());
        assert!(table("eth0.1").is_some());
    }

    #[tokio::test]
    #[ignore = "needs root"]
    async fn rules_match_the_subnets_and_are_removed() {
        let ns = new_netns();
        let list = || async {
            ns.run(|| {
                Command::new("nft")
                    .args(["list", "ruleset"])
                    .output()
                    .unwrap()
            })
            .await
            .map(|out| String::from_utf8(out.stdout).unwrap())
            .unwrap()
        };

        // The second subnet is within the first: an nftables interval set would refuse such
        // overlaps.
        let wide = "10.32.0.5/12".parse().unwrap();
        let narrow = "10.33.0.5/24".parse().unwrap();

        accept_only_from(&ns, "ethwe", &[wide, narrow]).await;
        let both = list().await;
        let accept = |net: &str| format!("ip daddr 224.0.0.0/4 ip saddr {net} accept");
        assert!(both.contains(&accept("10.32.0.0/12")), "{both}");
        assert!(both.contains(&accept("10.33.0.0/24")), "{both}");
        assert!(
            both.contains("iifname \"ethwe\" ip daddr 224.0.0.0/4 drop"),
            "{both}"
        );

        accept_only_from(&ns, "ethwe", &[wide]).await;
        assert!(!list().await.contains("10.33.0.0/24"));

        update(&ns, "ethwe", &[wide, "fd00::5/64".parse().unwrap()]).await;
        assert!(list().await.contains("ip6 saddr fd00::/64 accept"));

        clear(&ns, "ethwe").await;
        update(&ns, "ethwe", &[wide]).await;
        assert_eq!(list().await, "");
    }
}
