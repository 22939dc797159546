//! Tests of decisions and of the compiled tables that need no kernel. tests/tests/policy compares
//! many more with the BPF programs.
#![allow(clippy::unwrap_used)]

use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use serde_json::{Value, json};
use weave_common::policy::{AddressIdentity, Verdict};
use weave_types::nft_table::TableContent;

use crate::Direction;
use crate::compile::PolicyCompiler;
use crate::document::Document;
use crate::field::Field;
use crate::rules::RuleSet;
use crate::selector::Selector;
use crate::workload::{Port, Workload};
use crate::world::{AddressOwner, LocalPort, World};

const WEB: IpAddr = address(1);
const DB: IpAddr = address(2);
const APPS: [&str; 5] = ["web", "db", "cache", "queue", "mail"];
/// TCP port that each container calls `sql`.
const SQL: Port = Port {
    protocol: 6,
    number: 5432,
};

const fn address(number: u8) -> IpAddr {
    IpAddr::V4(Ipv4Addr::new(10, 0, 0, number))
}

/// Returns a host with a container for each of [`APPS`].
fn world(documents: impl IntoIterator<Item = Document>) -> World {
    let mut world = World::default();
    world.documents = documents.into_iter().map(Arc::new).collect();

    for (number, app) in (1..).zip(APPS) {
        let workload = Arc::new(Workload {
            namespace: "default".to_owned(),
            labels: [("app".to_owned(), app.to_owned())].into(),
            ports: [("sql".to_owned(), SQL)].into(),
            ..Workload::default()
        });
        let port = LocalPort {
            workload: Some(Arc::clone(&workload)),
            addresses: vec![address(number)],
            ..LocalPort::default()
        };
        world.ports.insert(number.into(), port);
        world.owners.insert(
            address(number),
            AddressOwner {
                workload,
                instance: 1,
            },
        );
    }

    world.finish()
}

fn policy(app: &str, mut spec: Value) -> Document {
    spec["podSelector"] = json!({"matchLabels": {"app": app}});
    let document = json!({"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": {"name": app}, "spec": spec});
    Document::parse(&document).unwrap()
}

fn cluster_policy(ingress: Value) -> Value {
    json!({
        "apiVersion": "policy.networking.k8s.io/v1alpha2", "kind": "ClusterNetworkPolicy", "metadata": {"name": "all"},
        "spec": {"tier": "Admin", "priority": 1, "subject": {"namespaces": {}}, "ingress": ingress},
    })
}

#[test]
fn a_named_port_is_that_of_the_destination() {
    let rules = json!([{"ports": [{"port": "sql"}]}]);
    for document in [
        policy("db", json!({"ingress": rules})),
        policy("web", json!({"egress": rules})),
    ] {
        let world = world([document]);
        assert!(world.allows(WEB, DB, SQL));
        assert!(!world.allows(WEB, DB, Port { number: 80, ..SQL }));
    }
}

#[test]
fn a_policy_in_audit_mode_denies_nothing() {
    let closed = || policy("db", json!({}));
    for (document, is_enforced) in [(closed(), true), (closed().into_audit_mode(), false)] {
        let world = world([document]);
        let db = world.workload(DB).unwrap();
        assert_eq!(world.allows(WEB, DB, SQL), !is_enforced);
        assert_eq!(world.enforced_on(Some(db)).is_some(), is_enforced);
        assert_eq!(RuleSet::new(&world, db, Direction::Ingress).rules.len(), 1);
    }
}

#[test]
fn a_cluster_policy_selects_pods_and_passes_them_to_the_next_tier() {
    let web =
        json!({"pods": {"namespaceSelector": {}, "podSelector": {"matchLabels": {"app": "web"}}}});
    let rules = json!([{"action": "Pass", "from": [web]}, {"action": "Deny", "from": [{"namespaces": {}}]}]);
    let world = world([Document::parse(&cluster_policy(rules)).unwrap()]);
    assert!(world.allows(WEB, DB, SQL));
    assert!(!world.allows(DB, WEB, SQL));
}

#[test]
fn an_unknown_peer_is_refused_from_a_user_and_fails_closed_from_kubernetes() {
    let source = cluster_policy(json!([{"action": "Pass", "from": [{"serviceAccounts": {}}]}]));
    assert!(Document::parse(&source).is_err());
    let world = world([Document::read(&Field::lenient(&source)).unwrap()]);
    assert!(!world.allows(WEB, DB, SQL));
}

#[test]
fn only_an_equality_requires_a_value() {
    for (operator, expected) in [("In", Some("web")), ("NotIn", None)] {
        let source =
            json!({"matchExpressions": [{"key": "app", "operator": operator, "values": ["web"]}]});
        let selector = Selector::parse(&Field::strict(&source)).unwrap();
        assert_eq!(
            selector.0[0].required_value("app").map(String::as_str),
            expected
        );
        assert_eq!(selector.0[0].required_value("tier"), None);
    }
}

#[test]
fn a_new_document_is_more_than_a_change_of_containers() {
    let open = world([]);
    let closed = world([policy("db", json!({}))]);
    assert!(closed.may_forbid_more_than(&open));
    assert!(!closed.may_forbid_more_than(&closed));
    assert_eq!(closed.changed_owners(&open), None);
    assert_eq!(closed.changed_owners(&closed), Some(Vec::new()));
}

#[test]
fn floods_are_denied_only_if_egress_rules_single_out_a_container() {
    for (except, is_denied) in [(json!(["10.0.0.2/32"]), true), (json!([]), false)] {
        let spec =
            json!({"egress": [{"to": [{"ipBlock": {"cidr": "10.0.0.0/30", "except": except}}]}]});
        let tables = PolicyCompiler::default().compile(&world([policy("web", spec)]));
        let denies_floods = tables
            .verdicts
            .keys()
            .any(|key| key.identity == AddressIdentity::EVERYONE);
        assert_eq!(denies_floods, is_denied, "{except}");
    }
}

#[test]
fn the_number_of_a_rule_tells_whether_it_is_the_isolation() {
    let documents = APPS.map(|app| policy(app, json!({"ingress": [{"ports": [{"port": 80}]}]})));
    let tables = PolicyCompiler::default().compile(&world(documents));
    assert_eq!(tables.rules.len(), 2 * APPS.len());
    for (number, name) in tables.rules {
        let expected = if number & Verdict::ISOLATION == 0 {
            "ingress rule 1"
        } else {
            "ingress isolation"
        };
        assert_eq!(name.rule, expected);
    }
}

fn blocks(count: u32) -> Vec<Value> {
    let address = |n: u32| Ipv4Addr::from_bits(0xc612_0000 + 2 * n);
    (0..count)
        .map(|n| json!({"ipBlock": {"cidr": format!("{}/32", address(n))}}))
        .collect()
}

fn ports(count: u16) -> Vec<Value> {
    (1..=count).map(|n| json!({"port": 2 * n})).collect()
}

fn rule_for_each_block(block_count: u32, port_count: u16) -> Vec<Value> {
    let ports = ports(port_count);
    let blocks = blocks(block_count).into_iter();
    blocks
        .map(|block| json!({"from": [block], "ports": ports}))
        .collect()
}

#[test]
fn the_blocks_and_ports_of_a_rule_add_up_and_do_not_multiply() {
    let spec = json!({"ingress": [{"from": blocks(3000), "ports": ports(3000)}]});
    let world = world([policy(APPS[0], spec)]);
    assert_eq!(crate::compile::check_size(&world.documents[0]), Ok(()));

    let tables = PolicyCompiler::default().compile(&world);
    assert!(tables.too_large.is_empty() && tables.verdicts.len() < 3100);

    let mut content = TableContent::default();
    assert!(crate::netfilter::write(&mut content, &world, "weave").is_empty());
    let script = content.changes_since(&TableContent::default(), "inet t");
    assert!(script.lines().count() < 40 && script.contains("198.18.23.110"));
}

#[test]
fn a_document_that_cannot_fit_is_refused_with_its_limit() {
    for (rules, limit) in [
        (rule_for_each_block(600, 600), "262144 entries"),
        (vec![json!({}); 16_385], "16384 rules"),
    ] {
        let world = world([policy(APPS[0], json!({"ingress": rules}))]);
        let refusal = crate::compile::check_size(&world.documents[0]).unwrap_err();
        assert!(refusal.to_string().contains(limit), "{refusal}");
    }
}

#[test]
fn rules_beyond_the_limit_of_nftables_close_only_their_containers() {
    let huge = policy(APPS[0], json!({"ingress": vec![json!({}); 70_000]}));
    let world = world([huge, policy(APPS[1], json!({"ingress": [{}]}))]);

    let mut content = TableContent::default();
    let closed = crate::netfilter::write(&mut content, &world, "weave");
    let script = content.changes_since(&TableContent::default(), "inet t");

    assert!(
        !closed.is_empty() && script.lines().count() < 40,
        "{script}"
    );
    for address in closed {
        assert_eq!(world.workload(address).unwrap().labels["app"], APPS[0]);
    }
}

#[test]
fn rule_sets_that_fit_only_one_by_one_are_closed_until_the_rest_fits() {
    let documents = APPS.map(|app| policy(app, json!({"ingress": rule_for_each_block(220, 999)})));

    assert_eq!(
        PolicyCompiler::default()
            .compile(&world(documents))
            .too_large
            .len(),
        1
    );
}

#[test]
fn a_local_container_with_unknown_labels_is_closed_while_any_policy_is_enforced() {
    let mut world = world([policy("mail", json!({}))]);
    assert!(world.allows(WEB, DB, SQL));
    world.set_owner(&[DB], None);
    assert!(!world.allows(WEB, DB, SQL));
}

#[test]
fn a_service_of_pods_has_backends_which_are_all_pods() {
    let service = address(100);
    for (backends, expected) in [
        (vec![(DB, SQL)], true),
        (vec![(DB, SQL), (address(99), SQL)], false),
        (vec![], false),
    ] {
        let mut world = world([]);
        world.services.entry((service, SQL)).or_default().backends = backends;
        assert_eq!(world.is_service_of_pods(service, SQL), expected);
    }
}

#[test]
fn a_near_miss_says_if_it_opens_more() {
    let rule = json!({"from": [{"podSelector": {"matchLabels": {"app": "web"}}}], "ports": [{"port": 5432}]});
    let world = world([policy("db", json!({"ingress": [rule]}))]);
    let near_miss = |client, number| {
        let ruling = crate::explain::objection(
            &world,
            Direction::Ingress,
            [DB, client],
            Port { number, ..SQL },
        );
        ruling.unwrap().near_miss.unwrap()
    };

    assert!(near_miss(address(3), 5432).ends_with("can open more than this connection"));
    assert!(!near_miss(WEB, 80).contains("open more"));
}
