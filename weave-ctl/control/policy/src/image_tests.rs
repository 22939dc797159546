//! Labels from an image never allow a connection that is denied if the operator has given any part
//! of them, or none.
#![allow(clippy::unwrap_used)]

use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use proptest::prelude::*;
use proptest::sample::{select, subsequence};
use serde_json::{Value, json};

use crate::rules::{Decision, RuleSet};
use crate::workload::{Labels, Workload};
use crate::world::{AddressOwner, World};
use crate::{Direction, yaml};

const CLIENT: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 32, 0, 1));
const SERVER: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 32, 0, 2));
const LABELS: [&str; 4] = ["a=1", "b=1", "weave.namespace=x", "weave.port.http=80"];

fn labels(texts: &[&str]) -> Labels {
    texts
        .iter()
        .map(|text| text.split_once('=').unwrap())
        .map(|(key, value)| (key.to_owned(), value.to_owned()))
        .collect()
}

/// Returns a container with the labels `given`, and the labels `inherited` from its image.
fn container(given: &[&str], inherited: &[&str]) -> Workload {
    let all = labels(&[given, inherited].concat());
    Workload::of_docker("c", all, &labels(inherited).into_keys().collect()).unwrap()
}

/// Returns whether the server accepts a connection of the client to port 80.
fn accepts(documents: &[Value], client: Workload, server: &Workload) -> bool {
    let mut world = World::default();
    for (number, mut document) in documents.iter().cloned().enumerate() {
        document["metadata"]["name"] = format!("p{number}").into();
        let parsed = yaml::parse("f", &document.to_string()).unwrap();
        world.documents.extend(parsed.into_iter().map(Arc::new));
    }

    for (address, workload) in [(CLIENT, client), (SERVER, server.clone())] {
        let workload = Arc::new(workload);
        world.set_owner(
            &[address],
            Some(&AddressOwner {
                workload,
                instance: 0,
            }),
        );
    }

    let world = world.finish();
    RuleSet::new(&world, server, Direction::Ingress).decide(CLIENT, "80".parse().unwrap())
        < Decision::Denied(0)
}

fn network_policy(namespace: &str, selector: &Value, ingress: &Value) -> Value {
    json!({"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": {"namespace": namespace},
        "spec": {"podSelector": selector, "ingress": ingress}})
}

fn selector() -> impl Strategy<Value = Value> {
    let requirement = (
        select(&["a", "b"][..]),
        select(&["Exists", "DoesNotExist"][..]),
    )
        .prop_map(|(key, operator)| json!({"key": key, "operator": operator}));
    prop::collection::vec(requirement, 0..3).prop_map(|all| json!({"matchExpressions": all}))
}

fn pods() -> impl Strategy<Value = Value> {
    let named = |name| json!({"matchLabels": {"kubernetes.io/metadata.name": name}});
    (
        selector(),
        select(vec![json!({}), json!({}), named("x"), named("default")]),
    )
        .prop_map(
            |(pods, namespaces)| json!({"podSelector": pods, "namespaceSelector": namespaces}),
        )
}

fn document() -> impl Strategy<Value = Value> {
    let allow = (pods(), select(vec![json!([]), json!([{"port": "http"}])]))
        .prop_map(|(pods, ports)| json!({"from": [pods], "ports": ports}));
    let namespaced = (
        select(&["default", "x"][..]),
        selector(),
        prop::collection::vec(allow, 0..3),
    )
        .prop_map(|(namespace, selector, rules)| {
            network_policy(namespace, &selector, &json!(rules))
        });

    let rule = (
        select(&["Accept", "Deny", "Pass"][..]),
        pods(),
        prop::bool::weighted(0.3),
    )
        .prop_map(|(action, pods, is_named)| {
            let mut rule = json!({"action": action, "from": [{"pods": pods}]});
            if is_named {
                rule["protocols"] = json!([{"destinationNamedPort": "http"}]);
            }
            rule
        });
    let cluster_wide = (
        select(&["Admin", "Baseline"][..]),
        pods(),
        prop::collection::vec(rule, 1..4),
    )
        .prop_map(|(tier, pods, rules)| {
            json!({"apiVersion": "policy.networking.k8s.io/v1alpha2", "kind": "ClusterNetworkPolicy",
            "spec": {"tier": tier, "priority": 1, "subject": {"pods": pods}, "ingress": rules}})
        });

    prop_oneof![namespaced, cluster_wide]
}

/// Returns a container as the operator has labelled it, and as it appears with the labels of its
/// image.
fn containers() -> impl Strategy<Value = (Workload, Workload)> {
    let some = || subsequence(&LABELS[..], 0..=LABELS.len());
    (some(), some()).prop_map(|(given, image)| (container(&given, &[]), container(&given, &image)))
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(3000))]

    #[test]
    fn an_image_allows_no_connection_that_is_denied_without_its_labels(
        documents in prop::collection::vec(document(), 1..4),
        client in containers(),
        server in containers(),
    ) {
        prop_assert!(accepts(&documents, client.0, &server.0) || !accepts(&documents, client.1, &server.1));
    }
}

#[test]
fn connections_that_are_allowed_with_and_without_the_labels_stay_allowed() {
    let app = |name| json!({"matchLabels": {"app": name}});
    let documents = [
        network_policy("shop", &app("db"), &json!([])),
        network_policy(
            "shop",
            &app("db"),
            &json!([{"from": [{"podSelector": app("web")}]}]),
        ),
    ];

    let project = "com.docker.compose.project=shop";
    let server = container(
        &[project],
        &["app=db", "weave.namespace=x", "weave.port.http=invalid"],
    );
    let web = container(&[project, "app=web"], &["a=1", "weave.namespace=x"]);

    assert!(accepts(&documents, web, &server));
    assert!(!accepts(
        &documents,
        container(&[project], &["app=web"]),
        &server
    ));
}
