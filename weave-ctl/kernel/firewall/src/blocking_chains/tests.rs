//! Tests with real nftables rules.

#![allow(clippy::unwrap_used)]

use serde_json::json;
use weave_net_testkit::{ip, new_host};

use super::*;

/// Rules of a forward chain with the policy "drop", and whether the chain drops traffic between
/// containers.
const FORWARD: [(&str, bool); 9] = [
    ("ct state established accept", true),
    ("iifname \"weave\" accept", false),
    (
        "iifname { \"eth0\", \"weave\" } oifname \"we*\" counter accept",
        false,
    ),
    ("iifname != \"eth0\" accept", false),
    ("oifname \"eth0\" accept", true),
    ("ip saddr 10.0.0.0/8 accept", true),
    ("jump below", false),
    (
        "ip saddr 10.0.0.0/8 drop; ct state vmap { invalid : drop }; accept",
        false,
    ),
    ("reject; accept", true),
];
/// Rules of an input chain with the policy "drop", and whether the chain drops queries to WeaveDNS.
const INPUT: [(&str, bool); 5] = [
    ("udp dport { 53, 6783 } accept", false),
    ("udp dport 6783-6784 accept", true),
    (
        "iifname \"weave\" meta l4proto { tcp, udp } th dport 50-60 accept",
        false,
    ),
    ("tcp dport 53 accept", true),
    ("iif lo accept", true),
];

#[tokio::test]
#[ignore = "needs root"]
async fn blocking_chains_are_found_and_the_remedy_works() {
    let nl = new_host().await;
    let ns = nl.ns();
    let traffic = AcceptedTraffic {
        bridge: "weave".to_owned(),
        dns: Some(53),
        dns_bridges: ["weave".to_owned()].into(),
        ..AcceptedTraffic::default()
    };

    let forward = FORWARD.iter().map(|case| ("forward", case));
    for (hook, (rules, drops)) in forward.chain(INPUT.iter().map(|case| ("input", case))) {
        let script = format!(
            "flush ruleset\ntable inet f {{\nchain below {{ meta mark 1 drop; iifname \"weave\" accept; }}\n\
             chain c {{ type filter hook {hook} priority 0; policy drop; {rules}; }}\n}}\n"
        );
        nft::run_script(ns, script).await.unwrap();

        let found = find(&nl, &traffic).await.unwrap();
        assert_eq!(found.len(), usize::from(*drops), "{rules}: {found:?}");

        for blocking in found {
            assert_eq!(blocking.chain, "inet f c");
            // Strip the quotes from the suggested command, as a shell would.
            let args = blocking
                .remedy
                .strip_prefix("nft '")
                .unwrap()
                .strip_suffix('\'')
                .unwrap();
            nft::run_program(ns, "nft", &[args], String::new())
                .await
                .unwrap();
            assert_eq!(find(&nl, &traffic).await.unwrap(), [], "{rules}");
        }
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn only_chains_of_other_programs_are_reported() {
    let nl = new_host().await;
    let traffic = AcceptedTraffic {
        bridge: "weave".to_owned(),
        ..AcceptedTraffic::default()
    };

    let table = |name| {
        format!("table ip {name} {{ chain c {{ type filter hook forward priority 0; drop; }}; }}\n")
    };
    nft::run_script(nl.ns(), table(gateway::TABLE) + &table("other"))
        .await
        .unwrap();

    let found = find(&nl, &traffic).await.unwrap();
    assert_eq!(
        found
            .iter()
            .map(|blocking| &blocking.chain)
            .collect::<Vec<_>>(),
        ["ip other c"]
    );
}

/// Rules of a forward chain with the policy "drop", and the directions in which the chain drops
/// traffic between an exposed subnet and another machine.
const ROUTED: [(&str, &[&str]); 9] = [
    ("iifname \"weave\" accept", &["to"]),
    ("oifname \"weave\" accept", &["from"]),
    (
        "iifname \"weave\" accept; ct state established accept",
        &["to"],
    ),
    (
        "iifname \"weave\" oifname \"weave\" accept",
        &["from", "to"],
    ),
    (
        "iifname \"weave\" accept; iifname \"eth0\" ip daddr { 10.32.0.0/11, 192.0.2.1 } accept",
        &["to"],
    ),
    (
        "iifname \"weave\" accept; ip daddr 10.32.0.0/11 accept",
        &[],
    ),
    (
        "iifname \"weave\" accept; ip daddr 10.32.0.0/13 accept",
        &["to"],
    ),
    (
        "iifname \"weave\" accept; ip daddr != 192.168.0.0/16 accept",
        &[],
    ),
    (
        "iifname \"weave\" accept; ip saddr 10.0.0.0-10.255.255.255 accept",
        &["to"],
    ),
];

#[tokio::test]
#[ignore = "needs root"]
async fn blocked_traffic_of_exposed_subnets_is_found_and_the_remedy_works() {
    check_routed("inet", "10.32.0.1/12", "ipv4/ip_forward", &ROUTED).await;
}

#[tokio::test]
#[ignore = "needs root"]
async fn blocked_ipv6_traffic_of_exposed_subnets_is_found_and_the_remedy_works() {
    let cases: [(&str, &[&str]); 6] = [
        ("ct state established accept", &["from", "to"]),
        ("iifname weave accept; ip6 daddr fd77::/48 accept", &[]),
        ("iifname weave accept; ip6 daddr fd77::/65 accept", &["to"]),
        (
            "iifname weave accept; ip6 daddr != 2001:db8::/32 accept",
            &[],
        ),
        ("iifname weave accept; ip6 daddr fd00::-fe00:: accept", &[]),
        ("ip6 saddr fd77::/64 drop; accept", &["from"]),
    ];
    let mixed: [(&str, &[&str]); 3] = [
        ("meta nfproto ipv4 accept", &["from", "to"]),
        ("meta nfproto ipv6 accept", &[]),
        (
            "iifname weave accept; ip daddr != 10.0.0.0/8 accept",
            &["to"],
        ),
    ];

    for (family, cases) in [
        ("ip6", &cases[..]),
        ("inet", &mixed),
        ("ip", &[("drop", &[])]),
    ] {
        check_routed(family, "fd77::1/64", "ipv6/conf/all/forwarding", cases).await;
    }
}

/// Checks cases like [`ROUTED`] in a table of `family`. `setting` turns forwarding on for the
/// `exposed` address.
async fn check_routed(
    family: &str,
    exposed: &str,
    setting: &'static str,
    cases: &[(&str, &[&str])],
) {
    let nl = new_host().await;
    let ns = nl.ns();
    for args in [
        "link add weave type bridge",
        &format!("address add {exposed} dev weave"),
        "link add eth0 type veth peer name p0",
        "link add eth1 type veth peer name p1",
    ] {
        ip(ns, args).await;
    }

    let traffic = AcceptedTraffic {
        bridge: "weave".to_owned(),
        ..AcceptedTraffic::default()
    };
    let forward = async |value: &'static str| {
        ns.run(move || std::fs::write(format!("/proc/sys/net/{setting}"), value).unwrap())
            .await
            .unwrap();
    };

    for &(rules, dropped) in cases {
        let script = format!(
            "flush ruleset\ntable {family} f {{\nchain c {{ type filter hook forward priority 0; policy drop; \
             {rules}; }}\n}}\n"
        );
        nft::run_script(ns, script).await.unwrap();

        forward("0").await;
        let found = find(&nl, &traffic).await.unwrap();
        assert!(
            found.iter().all(|blocking| !blocking.routed),
            "{rules}: {found:?}"
        );

        forward("1").await;
        let found = find(&nl, &traffic).await.unwrap();
        let routed: Vec<&BlockingChain> = found.iter().filter(|blocking| blocking.routed).collect();
        let directions: Vec<&str> = routed
            .iter()
            .map(|blocking| {
                if blocking.remedy.contains(" daddr") {
                    "to"
                } else {
                    "from"
                }
            })
            .collect();
        assert_eq!(directions, dropped, "{rules}: {found:?}");

        for blocking in found {
            let args = blocking.remedy.strip_prefix("nft '").unwrap();
            let args = args.strip_suffix('\'').unwrap();
            nft::run_program(ns, "nft", &[args], String::new())
                .await
                .unwrap();
        }
        assert_eq!(find(&nl, &traffic).await.unwrap(), [], "{rules}");
    }
}

#[test]
fn the_zone_of_an_interface_is_found_with_firewalld_1_and_2() {
    for (chain, verb) in [
        ("filter_FORWARD_ZONES", "goto"),
        ("filter_FORWARD_POLICIES", "jump"),
    ] {
        let rules = [
            ("oifname", "filter_FWD_public"),
            ("iifname", "filter_FWD_policy_weave-exposed"),
            ("iifname", "filter_FWD_work"),
        ];
        let rules = rules.map(|(key, target)| {
            json!({"rule": {"family": "inet", "table": "firewalld", "chain": chain, "expr": [
                {"match": {"op": "==", "left": {"meta": {"key": key}}, "right": "weave"}},
                {verb: {"target": target}},
            ]}})
        });

        let listed = json!({"nftables": rules});
        let ruleset = Ruleset::read(&listed);
        assert_eq!(ruleset.zone("weave"), Some("work"), "{chain}");
        assert_eq!(ruleset.zone("eth0"), None, "{chain}");
    }
}
