//! Tests of reading documents, of the records and of the Kubernetes objects. The verdicts are
//! tested in the kernel: tests/tests/policy.
#![allow(clippy::unwrap_used)]

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use proptest::prelude::*;
use serde_json::{Value, json};
use weave_api_types::v1::policy::ConnectionVerdict;
use weave_mesh::records::OriginStanding;
use weave_mesh::records::Provenance;
use weave_types::name::PeerName;
use weave_types::nft_table::TableContent;

use crate::compile::PolicyCompiler;
use crate::document::Document;
use crate::kubernetes::{ClusterObjects, ClusterUpdate, KubeObjectKind, WatchChange};
use crate::records::{CheckedRecord, Endpoint, PolicyRecords};
use crate::workload::Workload;
use crate::world::{EgressExemption, LocalPort, World};
use crate::yaml;

const HEAD: &str = "apiVersion: networking.k8s.io/v1\nkind: NetworkPolicy\nmetadata: {name: a, namespace: y}\nspec:\n";

fn policy(spec: &str) -> Document {
    yaml::parse("f", &format!("{HEAD}  {spec}"))
        .unwrap()
        .remove(0)
}

fn host(number: u64) -> PolicyRecords {
    PolicyRecords::restore(PeerName::from_u64(number).unwrap(), 0, std::iter::empty())
}

fn send(from: &PolicyRecords, to: &mut PolicyRecords) {
    for entry in from.entries.values() {
        to.merge(
            CheckedRecord::decode(&entry.line, 0).unwrap(),
            Provenance::FirstHand,
        )
        .unwrap();
    }
}

fn sources(records: &PolicyRecords) -> Vec<Value> {
    records
        .documents()
        .map(|published| published.document.source.clone())
        .collect()
}

#[test]
fn an_anchor_can_be_used_as_often_as_its_text() {
    let rules = |first: &str, others: &str| {
        policy(&format!(
            "ingress: [{{ports: {first}}}{}]",
            format!(", {{ports: {others}}}").repeat(200)
        ))
    };

    assert_eq!(
        rules("&web [{port: 80}]", "*web"),
        rules("[{port: 80}]", "[{port: 80}]")
    );
}

#[test]
fn mistakes_are_reported_with_line_and_reason() {
    for (spec, expected) in [
        (
            "podselector: {}",
            "f:5: spec.podselector: unknown field; known here: podSelector",
        ),
        (
            "podSelector:\n    matchLabels:\n      a: b\n      a.b/c: 1",
            "f:8: spec.podSelector.matchLabels.a.b/c: must be a text",
        ),
        ("policyTypes: [ingress]", "must be Ingress or Egress"),
        ("ingress: {}", "must be a list"),
        ("ingress:\n  -", "spec.ingress[0]: is empty"),
        ("ingress: [{from: [{}]}]", "needs either ipBlock"),
        (
            "ingress: [{from: [{ipBlock: {cidr: 10.0.0.1}}]}]",
            "is not an address block",
        ),
        (
            "ingress: [{from: [{ipBlock: {cidr: '::/0', except: [10.0.0.0/8]}}]}]",
            "inside ::/0",
        ),
        ("ingress: [{ports: [{port: '80'}]}]", "without quotes"),
        ("ingress: [{ports: [{port: 0}]}]", "from 1 to 65535"),
        ("ingress: [{ports: [{port: .nan}]}]", "f:5: "),
        (
            "ingress: [{ports: [{port: 90, endPort: 80}]}]",
            "from 90 to 65535",
        ),
        (
            "podSelector: {matchExpressions: [{key: a, operator: In}]}",
            "need values",
        ),
        ("ingress: []\n  ingress: [{}]", "f:6: not valid YAML"),
        ("ingress: [", "not valid YAML"),
        (&"[".repeat(100_000), "not valid YAML"),
        (
            &format!("ingress: []\n---\n{HEAD}  egress: []"),
            "f:7: NetworkPolicy y/a is there twice",
        ),
    ] {
        let error = yaml::parse("f", &format!("{HEAD}  {spec}\n"))
            .unwrap_err()
            .to_string();
        assert!(error.contains(expected), "{spec:.80}: {error}");
    }
    assert!(yaml::parse("f", "# nothing\n---\n").unwrap().is_empty());
}

proptest! {
    #[test]
    fn damaged_documents_and_records_cause_no_panic(at in 0..600_usize, new in "[ -~\n]{0,4}") {
        let mut records = host(1);
        records.apply(1, vec![policy("egress: [{to: [{ipBlock: {cidr: 10.0.0.0/8}}], ports: [{port: 1, endPort: 9}]}]")]).unwrap();
        for mut text in [sources(&records)[0].to_string(), records.take_changes().remove(0).1.unwrap()] {
            text.replace_range(at % text.len()..=at % text.len(), &new);
#[expect(clippy::let_underscore_must_use, reason = "only a panic is a failure")]
            let _ = (yaml::parse("f", &text), CheckedRecord::decode(&text, 0));
        }
    }

    #[test]
    fn the_last_change_wins_whatever_the_clocks_say(changes in prop::collection::vec((any::<bool>(), 0..3_u8, 0..1_u64 << 50), 1..12)) {
        let mut first = host(1);
        let mut other = host(2);
        for (port, (swap, operation, clock)) in (1..).zip(changes) {
            if swap {
                std::mem::swap(&mut first, &mut other);
            }
            let document = policy(&format!("ingress: [{{ports: [{{port: {port}}}]}}]"));
            let expected: Vec<_> = (operation != 0).then(|| document.source.clone()).into_iter().collect();
            match operation {
                0 => first.delete(clock, vec![document.id]),
                1 => first.apply(clock, vec![document]),
                _ => first.set_directory(clock, &[("f".to_owned(), Some(vec![document]))].into()),
            }.unwrap();
            send(&other, &mut first);
            send(&first, &mut other);
            prop_assert_eq!([sources(&first), sources(&other)], [expected.clone(), expected]);
        }
    }
}

#[test]
fn a_deleted_file_withdraws_only_its_own_publication() {
    let mut first = host(1);
    let mut second = host(2);
    for (now, records) in [(1, &mut first), (2, &mut second)] {
        records
            .set_directory(now, &[("f".to_owned(), Some(vec![policy("{}")]))].into())
            .unwrap();
    }

    second.set_directory(3, &BTreeMap::new()).unwrap();
    send(&second, &mut first);
    assert_eq!(sources(&first).len(), 1);

    first.set_directory(4, &BTreeMap::new()).unwrap();
    assert!(sources(&first).is_empty());
}

#[test]
fn containers_that_come_and_go_leave_nothing() {
    let mut first = host(1);
    let mut second = host(2);
    for number in 0..200 {
        first
            .set_endpoints(1, [(number, Endpoint::of_pod("n", "p", ""))].into_iter())
            .unwrap();
        send(&first, &mut second);
    }
    assert_eq!(
        (second.entries.len(), second.remote_endpoints().count()),
        (16, 1)
    );

    second.forget_host(1, first.own).unwrap();
    assert_eq!(second.remote_endpoints().count(), 0);

    second.review(|_| OriginStanding::Absent);
    second.expire(1 << 40);
    assert!(second.entries.is_empty());
}

#[test]
fn large_labels_keep_only_the_last_containers_from_being_published() {
    let labels = |count: u32| {
        (0..count)
            .map(|number| (format!("{number:060}"), "v".repeat(60)))
            .collect()
    };
    assert!(Workload::of_container("huge", labels(500)).is_err());

    let large = Endpoint::of_container(Workload::of_container("large", labels(200)).unwrap());
    let endpoint = |number: u32| Endpoint {
        addresses: vec![std::net::Ipv4Addr::from(number).into()],
        ..large.clone()
    };

    // These numbers all select one record.
    let numbers: Vec<u32> = (0..100).map(|position| position * 16).collect();
    let mut records = host(1);
    records
        .set_endpoints(1, numbers.iter().map(|number| (*number, endpoint(*number))))
        .unwrap();

    assert!(records.has_published(numbers[0], &endpoint(numbers[0])));
    assert!(!records.has_published(numbers[99], &endpoint(numbers[99])));
}

#[test]
fn the_most_credible_claim_to_an_address_comes_last() {
    // Host number, and time of the attachment. Host 6 owns the address.
    let claims = [
        (2, 9),
        (3, u64::MAX),
        (4, 1),
        (5, 2),
        (6, 0),
        (7, 0),
        (8, 9),
    ];

    let mut records = host(1);
    for (number, since) in claims {
        let mut other = host(number);
        let endpoint = Endpoint {
            since,
            addresses: vec![[10, 32, 0, 1].into()],
            ..Endpoint::of_pod("n", &number.to_string(), "")
        };
        other.set_endpoints(1, [(0, endpoint)].into_iter()).unwrap();
        send(&other, &mut records);
    }

    let standing = |host| match host {
        _ if host == self::host(2).own => OriginStanding::Stranger,
        _ if host >= self::host(7).own => OriginStanding::Present,
        _ => OriginStanding::Absent,
    };

    let ranked = records.credible_endpoints(1, standing, |_| PeerName::from_u64(6), None, |_| true);
    let names: String = ranked
        .iter()
        .map(|endpoint| endpoint.workload.name.as_str())
        .collect();
    assert_eq!(names, "345678");
}

fn pod(name: &str, app: &str, ip: &str) -> Value {
    json!({"metadata": {"namespace": "y", "name": name, "uid": name, "labels": {"app": app, "name": name}}, "status": {"podIP": ip}})
}

fn cluster_with(objects: &[(KubeObjectKind, Value)]) -> ClusterObjects {
    let mut cluster = ClusterObjects::default();
    for kind in KubeObjectKind::ALL {
        assert!(!cluster.is_known());
        let items = objects
            .iter()
            .filter(|(of, _)| *of == kind)
            .map(|(_, value)| value.clone());
        assert!(
            cluster
                .update(ClusterUpdate::new(
                    kind,
                    &WatchChange::ReplaceAll(items.collect())
                ))
                .is_empty()
        );
    }
    cluster
}

fn world(cluster: &ClusterObjects) -> World {
    let mut world = World::default();
    world.host.insert([192, 168, 0, 1].into());
    cluster.fill(&mut world);
    world.finish()
}

fn to_db() -> (KubeObjectKind, Value) {
    (
        KubeObjectKind::NetworkPolicy,
        policy("policyTypes: [Egress]\n  egress: [{to: [{podSelector: {matchLabels: {app: db}}}], ports: [{port: 5432}]}]").source,
    )
}

/// Returns a world whose only port is that of the pod at 10.0.0.1.
fn on_node(cluster: &ClusterObjects) -> World {
    let mut world = world(cluster);
    let addresses = vec![[10, 0, 0, 1].into()];
    let workload = Some(Arc::clone(&world.owners[&addresses[0]].workload));
    world.ports.insert(
        1,
        LocalPort {
            workload,
            addresses,
            ..LocalPort::default()
        },
    );
    world
}

fn is_allowed(cluster: &ClusterObjects, from: &str, to: &str, port: &str) -> bool {
    !verdict(cluster, from, to, port).denied
}

fn verdict(cluster: &ClusterObjects, from: &str, to: &str, port: &str) -> ConnectionVerdict {
    let mut world = world(cluster);
    cluster.add_services(&mut world);
    let reply = crate::explain::check::<crate::PolicyError>(
        &world,
        &Default::default(),
        from,
        to,
        port.parse().unwrap(),
        &[],
        |_| unreachable!(),
    );
    reply.unwrap()
}

#[test]
fn saved_objects_apply_only_if_all_can_be_read() {
    let saved = cluster_with(&[to_db()]).take_changes();
    let objects = || saved.iter().flat_map(|(_, value)| value);

    assert!(ClusterObjects::restore(objects()).is_known());
    assert!(!ClusterObjects::restore(objects().chain([&"damaged".into()])).is_known());
}

#[test]
fn a_policy_that_cannot_be_read_after_a_restart_keeps_its_saved_version() {
    let (_, mut policy) = to_db();
    let saved = cluster_with(&[to_db()]).take_changes();
    let mut restored = ClusterObjects::restore(saved.iter().flat_map(|(_, value)| value));

    policy["spec"] = "unreadable".into();
    for kind in KubeObjectKind::ALL {
        let objects: Vec<_> = (kind == to_db().0)
            .then(|| policy.clone())
            .into_iter()
            .collect();
        restored.update(ClusterUpdate::new(kind, &WatchChange::ReplaceAll(objects)));
    }

    assert!(restored.has_synced());
    assert_eq!(restored.documents().count(), 1);
}

#[test]
fn a_check_follows_a_service_as_kube_proxy_does() {
    let endpoint = |ip, ready| json!({"addresses": [ip], "conditions": {"ready": ready}});
    let metadata =
        json!({"namespace": "y", "name": "db", "labels": {"kubernetes.io/service-name": "db"}});
    let spec = json!({"clusterIP": "10.96.0.5", "externalIPs": ["192.0.2.7"], "ports": [{"port": 80, "nodePort": 30080}]});
    let mut service = json!({"metadata": metadata, "spec": spec});
    let slice = |is_ready| {
        let endpoints = [endpoint("10.0.0.1", true), endpoint("10.0.0.2", is_ready)];
        json!({"metadata": metadata, "ports": [{"port": 5432}], "endpoints": endpoints})
    };

    let mut cluster = cluster_with(&[
        to_db(),
        (KubeObjectKind::Pod, pod("one", "db", "10.0.0.1")),
        (KubeObjectKind::Pod, pod("two", "other", "10.0.0.2")),
        (KubeObjectKind::Pod, pod("client", "client", "10.0.0.3")),
        (KubeObjectKind::Service, service.clone()),
        (KubeObjectKind::EndpointSlice, slice(false)),
    ]);

    let allowed = |cluster: &ClusterObjects| {
        [
            ("10.96.0.5", "80"),
            ("192.168.0.1", "30080"),
            ("192.0.2.7", "80"),
            ("10.96.0.5", "5432"),
        ]
        .map(|(ip, port)| is_allowed(cluster, "client", ip, port))
    };
    assert_eq!(allowed(&cluster), [true, true, true, false]);

    // The stored objects apply until the API server has listed everything again.
    let saved = cluster.take_changes();
    let mut restored = ClusterObjects::restore(saved.iter().flat_map(|(_, value)| value));
    restored.update(ClusterUpdate::new(
        KubeObjectKind::NetworkPolicy,
        &WatchChange::ReplaceAll(Vec::new()),
    ));
    assert!(!is_allowed(&restored, "client", "two", "5432"));

    cluster.update(ClusterUpdate::new(
        KubeObjectKind::EndpointSlice,
        &WatchChange::Upsert(slice(true)),
    ));
    assert_eq!(allowed(&cluster), [false; 4]);

    cluster.update(ClusterUpdate::new(
        KubeObjectKind::EndpointSlice,
        &WatchChange::Upsert(slice(false)),
    ));
    service["metadata"]["labels"]["service.kubernetes.io/headless"] = "".into();
    cluster.update(ClusterUpdate::new(
        KubeObjectKind::Service,
        &WatchChange::Upsert(service),
    ));
    assert!(!is_allowed(&cluster, "client", "192.0.2.7", "80"));
    assert_eq!(
        cluster.take_changes().len(),
        2,
        "the rules for NodePorts need both"
    );
    assert!(
        cluster
            .owner(&Endpoint::of_pod("y", "one", "uid of a newer pod"))
            .is_none()
    );
}

#[test]
fn a_node_port_is_closed_unless_no_backend_can_be_denied() {
    let app = |name| json!({"pods": {"namespaceSelector": {}, "podSelector": {"matchLabels": {"app": name}}}});
    let rule = json!({"action": "Deny", "from": [app("client")]});
    let spec = json!({"tier": "Baseline", "priority": 1, "subject": app("db"), "ingress": [rule]});
    let node =
        json!({"metadata": {"name": "n"}, "status": {"addresses": [{"address": "192.168.0.2"}]}});
    let metadata =
        json!({"namespace": "y", "name": "s", "labels": {"kubernetes.io/service-name": "s"}});
    let service = json!({"metadata": metadata, "spec": {"selector": {"app": "web"}, "ports": [{"port": 80, "nodePort": 2000}]}});

    let mut cluster = cluster_with(&[
        (
            KubeObjectKind::ClusterNetworkPolicy,
            json!({"metadata": {"name": "deny"}, "spec": spec}),
        ),
        (KubeObjectKind::Node, node),
        (KubeObjectKind::Service, service),
        (KubeObjectKind::Pod, pod("client", "client", "10.0.0.1")),
        (KubeObjectKind::Pod, pod("web", "web", "10.0.0.2")),
        (KubeObjectKind::Pod, pod("db", "db", "10.0.0.3")),
    ]);

    let endpoint = |ip, ready| json!({"addresses": [ip], "conditions": {"ready": ready}});
    for (endpoints, expected) in [
        (json!([]), false),
        (json!([endpoint("10.0.0.2", true)]), true),
        (
            json!([endpoint("10.0.0.2", true), endpoint("10.0.0.3", false)]),
            false,
        ),
        (json!([endpoint("192.168.0.2", true)]), false),
    ] {
        let slice =
            json!({"metadata": metadata, "ports": [{"port": 30000}], "endpoints": endpoints});
        cluster.update(ClusterUpdate::new(
            KubeObjectKind::EndpointSlice,
            &WatchChange::Upsert(slice),
        ));
        assert_eq!(
            is_allowed(&cluster, "client", "192.168.0.2", "2000"),
            expected,
            "{endpoints}"
        );
        assert!(is_allowed(&cluster, "web", "192.168.0.2", "2000"));

        let chains = node_script(&on_node(&cluster));
        assert_eq!(
            chains.contains("{ 6 . 2000 } goto denied"),
            !expected,
            "{chains}"
        );
    }
}

/// Returns the script that creates the nftables rules of a node.
fn node_script(world: &World) -> String {
    let mut content = TableContent::default();
    crate::kubernetes::node_ports::write(&mut content, world, "weave");
    content.changes_since(&TableContent::default(), "inet t")
}

#[test]
fn a_local_node_port_works_only_on_the_nodes_of_its_endpoints() {
    let node = |name, address| {
        let status = json!({"addresses": [{"type": "InternalIP", "address": address}]});
        (
            KubeObjectKind::Node,
            json!({"metadata": {"name": name}, "status": status}),
        )
    };
    let on = |node, mut pod: Value| {
        pod["spec"] = json!({"nodeName": node});
        (KubeObjectKind::Pod, pod)
    };
    let metadata =
        json!({"namespace": "y", "name": "s", "labels": {"kubernetes.io/service-name": "s"}});
    let spec = json!({"selector": {"app": "web"}, "externalTrafficPolicy": "Local", "ports": [{"port": 80, "nodePort": 2000}]});
    let slice = json!({"metadata": metadata, "ports": [{"port": 80}], "endpoints": [{"addresses": ["10.0.0.2"]}]});

    let cluster = cluster_with(&[
        node("a", "192.168.0.1"),
        node("b", "192.168.0.2"),
        node("c", "192.168.0.3"),
        on("a", pod("client", "client", "10.0.0.1")),
        on("b", pod("web", "web", "10.0.0.2")),
        (
            KubeObjectKind::Service,
            json!({"metadata": metadata, "spec": spec}),
        ),
        (KubeObjectKind::EndpointSlice, slice),
    ]);

    assert!(is_allowed(&cluster, "client", "192.168.0.2", "2000"));
    let elsewhere = verdict(&cluster, "client", "192.168.0.3", "2000");
    assert!(
        elsewhere.denied && elsewhere.to_string().contains("externalTrafficPolicy"),
        "{elsewhere}"
    );
}

#[test]
fn a_container_on_two_networks_counts_once() {
    let mut world = world(&cluster_with(&[
        to_db(),
        (KubeObjectKind::Pod, pod("db", "db", "10.0.0.1")),
    ]));
    let mut second = world.owners.values().next().unwrap().clone();
    second.instance = second.instance.wrapping_add(1);
    world.owners.insert([10, 1, 0, 1].into(), second);

    let listed = crate::explain::list(&world, &BTreeMap::new(), |_| Some((String::new(), 0)));
    let counts = listed
        .iter()
        .filter_map(|row| Some(row.effect.as_ref()?.containers));
    assert_eq!(counts.collect::<Vec<_>>(), [1]);
}

#[test]
fn a_rule_with_three_differences_is_no_near_miss() {
    let rule =
        "ingress: [{from: [{podSelector: {matchLabels: {a: b, c: d}}}], ports: [{port: 80}]}]";
    let cluster = cluster_with(&[
        (KubeObjectKind::NetworkPolicy, policy(rule).source),
        (KubeObjectKind::Pod, pod("db", "db", "10.0.0.1")),
        (KubeObjectKind::Pod, pod("web", "web", "10.0.0.2")),
    ]);
    let has_near_miss = |port| {
        let sides = verdict(&cluster, "web", "db", port).sides;
        sides.iter().any(|side| side.near_miss.is_some())
    };
    assert!(has_near_miss("80"));
    assert!(!has_near_miss("81"));
}

#[test]
fn a_node_is_also_the_address_of_its_bridge() {
    let node = json!({
        "metadata": {"name": "n", "annotations": {crate::kubernetes::BRIDGE_ANNOTATION: "10.0.0.9"}},
        "status": {"addresses": [{"type": "InternalIP", "address": "192.168.0.2"}, {"type": "ExternalIP", "address": "198.51.100.1"}]},
    });
    for (block, expected) in [
        ("cidr: 192.168.0.0/24", true),
        ("cidr: 198.51.100.0/24", false),
        ("cidr: 0.0.0.0/0, except: [10.0.0.0/8]", false),
    ] {
        let document = policy(&format!("ingress: [{{from: [{{ipBlock: {{{block}}}}}]}}]")).source;
        let cluster = cluster_with(&[
            (KubeObjectKind::NetworkPolicy, document),
            (KubeObjectKind::Node, node.clone()),
            (KubeObjectKind::Pod, pod("one", "db", "10.0.0.1")),
        ]);
        assert_eq!(
            is_allowed(&cluster, "10.0.0.9", "one", "80"),
            expected,
            "{block}"
        );

        let tables = PolicyCompiler::default().compile(&on_node(&cluster));
        let identity = tables.addresses[&std::net::IpAddr::from([10, 0, 0, 9]).into()].identity;
        let mut verdicts = tables
            .verdicts
            .iter()
            .filter(|(key, _)| key.identity == identity);
        assert_eq!(
            verdicts.any(|(_, verdict)| verdict.action == 0),
            expected,
            "{block}"
        );
    }
}

#[test]
fn pods_like_known_ones_change_only_their_addresses() {
    let mut cluster = cluster_with(&[
        to_db(),
        (KubeObjectKind::Pod, pod("one", "db", "10.0.0.1")),
        (KubeObjectKind::Pod, pod("two", "db", "10.0.0.2")),
    ]);
    let mut compiler = PolicyCompiler::default();
    let earlier = on_node(&cluster);
    let mut tables = compiler.compile(&earlier);

    cluster.update(ClusterUpdate::new(
        KubeObjectKind::Pod,
        &WatchChange::Upsert(pod("three", "db", "10.0.0.3")),
    ));
    cluster.update(ClusterUpdate::new(
        KubeObjectKind::Pod,
        &WatchChange::Delete(pod("two", "db", "")),
    ));

    let later = on_node(&cluster);
    let changes = compiler.changes(&tables, &earlier, &later).unwrap();
    assert_eq!(changes.len(), 2);

    for (block, identity) in changes {
        tables.addresses.remove(&block);
        tables
            .addresses
            .extend(identity.map(|identity| (block, identity)));
    }
    assert_eq!(tables, compiler.compile(&later));

    cluster.update(ClusterUpdate::new(
        KubeObjectKind::Pod,
        &WatchChange::Upsert(pod("four", "unknown", "10.0.0.4")),
    ));
    assert_eq!(compiler.changes(&tables, &later, &on_node(&cluster)), None);
}

#[test]
fn rules_that_do_not_fit_close_only_their_pods() {
    let ports: Vec<_> = (1..600).map(|n| json!({"port": 2 * n})).collect();
    let rules: Vec<_> = (0..600)
        .map(|n| json!({"ipBlock": {"cidr": format!("11.{}.{}.0/24", n / 256, n % 256)}}))
        .map(|block| json!({"from": [block], "ports": ports}))
        .collect();
    let mut large = to_db().1;
    large["metadata"]["name"] = "large".into();
    large["spec"] = json!({
        "podSelector": {"matchLabels": {"app": "db"}},
        "ingress": rules,
    });

    let mut world = on_node(&cluster_with(&[
        to_db(),
        (KubeObjectKind::NetworkPolicy, large),
        (KubeObjectKind::Pod, pod("one", "db", "10.0.0.1")),
        (KubeObjectKind::Pod, pod("two", "web", "10.0.0.2")),
    ]));
    let workload = world.workload([10, 0, 0, 2].into()).cloned().map(Arc::new);
    world.ports.insert(
        2,
        LocalPort {
            workload,
            ..LocalPort::default()
        },
    );

    let tables = PolicyCompiler::default().compile(&world);
    assert_eq!(tables.too_large, [1].into());
    let closed = tables
        .verdicts
        .iter()
        .filter(|(key, _)| key.rule_set == tables.ports[&1].rule_sets[0]);
    assert!(
        closed
            .map(|(_, verdict)| *verdict)
            .eq([weave_common::policy::Verdict::TOO_LARGE])
    );
}

#[test]
fn the_size_of_the_rules_does_not_depend_on_the_number_of_pods() {
    let mut compiler = PolicyCompiler::default();
    let [few, many] = [2, 200].map(|count| {
        let pods = (0..count).map(|n| {
            (
                KubeObjectKind::Pod,
                pod(
                    &format!("p{n}"),
                    ["db", "web"][n % 2],
                    &format!("10.0.0.{n}"),
                ),
            )
        });
        let objects: Vec<_> = pods.chain([to_db()]).collect();
        let mut world = world(&cluster_with(&objects));
        let ports = world.owners.values().map(|holder| LocalPort {
            workload: Some(Arc::clone(&holder.workload)),
            ..LocalPort::default()
        });
        world.ports = (0..).zip(ports).collect();
        compiler.compile(&world)
    });

    assert_eq!(few.verdicts, many.verdicts);
    let rule_sets: BTreeSet<_> = many.ports.values().map(|port| port.rule_sets).collect();
    assert_eq!(rule_sets.len(), 1);
}

#[test]
fn with_ipvs_a_pod_reaches_only_the_allowed_endpoints_on_its_node() {
    let rule = json!({"to": [{"ipBlock": {"cidr": "192.168.0.1/32"}}], "ports": [{"port": 6443}]});
    let spec = json!({"podSelector": {}, "policyTypes": ["Egress"], "egress": [rule]});
    let mut objects = vec![
        (KubeObjectKind::Pod, pod("client", "client", "10.0.0.1")),
        (
            KubeObjectKind::NetworkPolicy,
            json!({"metadata": {"namespace": "y", "name": "api"}, "spec": spec}),
        ),
    ];

    for (name, port) in [("api", 6443), ("agent", 9100)] {
        let metadata =
            json!({"namespace": "y", "name": name, "labels": {"kubernetes.io/service-name": name}});
        let endpoints = json!([{"addresses": ["192.168.0.1"]}]);
        objects.extend([
            (
                KubeObjectKind::Service,
                json!({"metadata": metadata, "spec": {"ports": [{"port": 443}]}}),
            ),
            (
                KubeObjectKind::EndpointSlice,
                json!({"metadata": metadata, "ports": [{"port": port}], "endpoints": endpoints}),
            ),
        ]);
    }
    let cluster = cluster_with(&objects);

    let mut world = on_node(&cluster);
    let chains = node_script(&world);
    assert!(!chains.contains("ipvs"), "{chains}");

    world
        .exempt
        .insert([192, 168, 0, 1].into(), EgressExemption::NodePorts);
    cluster.fill(&mut world);
    let chains = node_script(&world.finish());
    assert!(
        chains.contains("{ 192.168.0.1 . 6 . 6443 } return"),
        "{chains}"
    );
    assert!(
        chains.contains("ip saddr 10.0.0.1 counter drop"),
        "{chains}"
    );
}
