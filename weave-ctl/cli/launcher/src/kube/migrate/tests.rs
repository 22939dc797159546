//! Each installer's DaemonSet is described by how it differs from that of Weave Net 2.8.

use serde_json::{Value, json};

use super::cluster::{LAST_APPLIED, LiveCluster};
use super::differences;
use super::replacement::ReplacementObjects;

/// A cluster with Weave Net, as the API server returns it.
struct Installation {
    daemon_set: Value,
    nodes: Vec<Value>,
    pods: Vec<Value>,
    policies: Vec<Value>,
    existing_kinds: Vec<&'static str>,
}

fn mount(name: &str, path: &str) -> Value {
    json!({"name": name, "mountPath": path})
}

fn host_path(name: &str, path: &str) -> Value {
    json!({"name": name, "hostPath": {"path": path}})
}

fn secret_variable(secret: &str, key: &str) -> Value {
    json!({"name": "WEAVE_PASSWORD", "valueFrom": {"secretKeyRef": {"name": secret, "key": key}}})
}

fn push(list: &mut Value, item: Value) {
    list.as_array_mut().unwrap().push(item);
}

/// Returns the item of a list that has this name; `Value::Null` if there is none.
fn named<'a>(list: &'a Value, name: &str) -> &'a Value {
    let mut items = list.as_array().into_iter().flatten();
    items
        .find(|item| item["name"] == name)
        .unwrap_or(&Value::Null)
}

fn names(list: &Value) -> Vec<&str> {
    let items = list.as_array().into_iter().flatten();
    items.map(|item| item["name"].as_str().unwrap()).collect()
}

fn pod_of(daemon_set: &Value) -> &Value {
    &daemon_set["spec"]["template"]["spec"]
}

fn variables_of(daemon_set: &Value) -> &Value {
    &pod_of(daemon_set)["containers"][0]["env"]
}

impl Installation {
    fn upstream() -> Self {
        let labels = json!({"name": "weave-net"});
        let pod = json!({
            "hostNetwork": true,
            "serviceAccountName": "weave-net",
            "tolerations": [{"effect": "NoSchedule", "operator": "Exists"}],
            "initContainers": [{
                "name": "weave-init",
                "env": [],
                "volumeMounts": [mount("cni-bin", "/host/opt"), mount("cni-conf", "/host/etc")],
            }],
            "containers": [
                {
                    "name": "weave",
                    "command": ["/home/weave/launch.sh"],
                    "env": [{"name": "INIT_CONTAINER", "value": "true"}],
                    "volumeMounts": [mount("weavedb", "/weavedb"), mount("dbus", "/host/var/lib/dbus")],
                },
                {"name": "weave-npc"},
            ],
            "volumes": [
                host_path("weavedb", "/var/lib/weave"),
                host_path("cni-bin", "/opt"),
                host_path("cni-conf", "/etc"),
                host_path("dbus", "/var/lib/dbus"),
            ],
        });
        let daemon_set = json!({
            "apiVersion": "apps/v1",
            "kind": "DaemonSet",
            "metadata": {"name": "weave-net", "namespace": "kube-system", "labels": labels, "resourceVersion": "7"},
            "spec": {
                "selector": {"matchLabels": labels},
                "updateStrategy": {"type": "RollingUpdate", "rollingUpdate": {"maxUnavailable": 1}},
                "template": {"metadata": {"labels": labels}, "spec": pod},
            },
        });

        Self {
            daemon_set,
            nodes: Vec::new(),
            pods: Vec::new(),
            policies: Vec::new(),
            existing_kinds: vec!["ServiceAccount", "ConfigMap"],
        }
    }

    fn pod(&mut self) -> &mut Value {
        &mut self.daemon_set["spec"]["template"]["spec"]
    }

    fn daemon(&mut self) -> &mut Value {
        &mut self.pod()["containers"][0]
    }

    fn set_variable(&mut self, name: &str, value: &str) {
        push(
            &mut self.daemon()["env"],
            json!({"name": name, "value": value}),
        );
    }

    fn add_node(&mut self, name: &str, architecture: &str, kernel: &str, ready: &str) {
        self.nodes.push(json!({
            "metadata": {"name": name},
            "status": {
                "nodeInfo": {"architecture": architecture, "kernelVersion": kernel},
                "conditions": [{"type": "Ready", "status": ready}],
            },
        }));

        let mut spec = self.pod().clone();
        spec["nodeName"] = name.into();
        let owners = json!([{"kind": "DaemonSet", "name": "weave-net"}]);
        self.pods
            .push(json!({"metadata": {"namespace": "kube-system", "ownerReferences": owners}, "spec": spec}));
    }

    /// Adds a pod to the namespace `shop`. Its label `app` is its name.
    fn add_pod(&mut self, name: &str, container: &Value) {
        self.pods.push(json!({
            "metadata": {"namespace": "shop", "name": name, "labels": {"app": name}},
            "spec": {"containers": [container]},
            "status": {"phase": "Running", "podIP": "10.32.0.9"},
        }));
    }

    fn add_policy(&mut self, name: &str, spec: &Value) {
        self.policies
            .push(json!({"metadata": {"namespace": "shop", "name": name}, "spec": spec}));
    }

    fn cluster(&self) -> LiveCluster {
        LiveCluster {
            daemon_set: serde_json::from_value(self.daemon_set.clone()).unwrap(),
            nodes: serde_json::from_value(json!(self.nodes)).unwrap(),
            pods: serde_json::from_value(json!(self.pods)).unwrap(),
            policies: serde_json::from_value(json!(self.policies)).unwrap(),
            existing_kinds: self
                .existing_kinds
                .iter()
                .map(ToString::to_string)
                .collect(),
            has_admission_policies: true,
            has_ipvs: false,
        }
    }

    /// Returns the objects that the command prints. The last two are the DaemonSets.
    fn printed(&self) -> Vec<Value> {
        let replacement = ReplacementObjects::new(&self.cluster(), None).unwrap();
        serde_saphyr::from_multiple(&replacement.to_yaml().unwrap()).unwrap()
    }

    /// Returns the new DaemonSet, after checking what must hold for every installer.
    fn replacement(&self) -> Value {
        let new = self.printed().pop().unwrap();
        let pod = pod_of(&new);

        assert_eq!(new["spec"]["selector"], self.daemon_set["spec"]["selector"]);
        for (label, value) in new["spec"]["selector"]["matchLabels"].as_object().unwrap() {
            assert_eq!(new["spec"]["template"]["metadata"]["labels"][label], *value);
        }
        assert_eq!(pod["tolerations"], pod_of(&self.daemon_set)["tolerations"]);
        assert_eq!(pod["containers"][0]["command"][0], "weave-ctl");
        assert!(named(&pod["containers"], "weave-npc").is_null());
        assert!(named(&pod["initContainers"], "weave-init").is_null());
        assert!(new["metadata"]["resourceVersion"].is_null());

        for container in pod["containers"].as_array().unwrap() {
            for volume in names(&container["volumeMounts"]) {
                assert!(
                    names(&pod["volumes"]).contains(&volume),
                    "{volume} is missing"
                );
            }
        }

        new
    }

    fn differences(&self) -> String {
        differences::find(&self.cluster()).unwrap().join("\n")
    }

    fn refusal(&self) -> String {
        let cluster = self.cluster();
        let outcome = cluster
            .check_nodes()
            .and_then(|()| ReplacementObjects::new(&cluster, None))
            .and_then(|_| differences::find(&cluster));

        outcome.unwrap_err().text
    }
}

#[test]
fn upstream_and_the_fork_keep_their_settings() {
    let mut old = Installation::upstream();
    old.set_variable("CHECKPOINT_DISABLE", "1");
    old.set_variable("IPALLOC_RANGE", "10.244.0.0/16");

    let new = old.replacement();

    assert_eq!(names(&pod_of(&new)["containers"]), ["weave"]);
    assert_eq!(
        named(variables_of(&new), "IPALLOC_RANGE")["value"],
        "10.244.0.0/16"
    );
    assert!(named(variables_of(&new), "CHECKPOINT_DISABLE").is_null());
    assert!(old.differences().contains("still has no password"));
}

#[test]
fn kops_keeps_its_selector_and_its_secret() {
    let mut old = Installation::upstream();
    let spec = &mut old.daemon_set["spec"];
    spec["selector"]["matchLabels"]["role.kubernetes.io/networking"] = "1".into();
    spec["template"]["metadata"] = json!({
        "labels": spec["selector"]["matchLabels"],
        "annotations": {"prometheus.io/scrape": "true"},
    });
    let password = secret_variable("weave-net", "network-password");
    push(&mut old.daemon()["env"], password.clone());
    old.daemon()["ports"] = json!([{"name": "metrics", "containerPort": 6782}]);
    old.daemon()["resources"] = json!({"limits": {"memory": "200Mi"}});
    old.existing_kinds.push("Secret");

    let new = old.replacement();

    assert_eq!(*named(variables_of(&new), "WEAVE_PASSWORD"), password);
    assert!(
        old.printed()
            .iter()
            .all(|object| object["kind"] != "Secret")
    );
    let annotations = &new["spec"]["template"]["metadata"]["annotations"];
    assert_eq!(annotations["prometheus.io/port"], "6782");

    let differences = old.differences();
    assert!(differences.contains("declare no ports") && differences.contains("no limits"));
    assert!(!differences.contains("password"));
}

#[test]
fn kubespray_has_no_init_container_and_updates_many_nodes_at_once() {
    let mut old = Installation::upstream();
    old.pod()["initContainers"] = json!([]);
    push(
        &mut old.daemon()["volumeMounts"],
        mount("cni-bin", "/host/opt"),
    );
    old.pod()["volumes"][1] = host_path("cni-bin", "/srv/opt");
    old.set_variable("HAIRPIN_MODE", "false");
    old.daemon_set["spec"]["updateStrategy"]["rollingUpdate"]["maxUnavailable"] = "20%".into();

    let new = old.replacement();

    assert_eq!(named(variables_of(&new), "HAIRPIN_MODE")["value"], "false");
    let plugins = named(&pod_of(&new)["volumes"], "cni-plugins");
    assert_eq!(plugins["hostPath"]["path"], "/srv/opt/cni/bin");
    assert!(new["spec"]["updateStrategy"]["rollingUpdate"].is_null());
    assert!(old.differences().contains("one node at a time"));
}

#[test]
fn kurl_starts_weave_net_through_a_shell() {
    let script = "sed '/ipset destroy weave-kube-test$/ i sleep 1' /home/weave/launch.sh | /bin/sh";
    let mut old = Installation::upstream();
    old.daemon()["command"] = json!(["/bin/sh"]);
    old.daemon()["args"] = json!(["-c", script]);
    old.set_variable("EXEC_IMAGE", "kurlsh/weaveexec");
    old.set_variable("EXTRA_ARGS", "--log-level=info");
    old.pod()["containers"][1]["args"] = json!(["--log-level", "info"]);

    let new = old.replacement();

    assert!(pod_of(&new)["containers"][0]["args"].is_null());
    assert_eq!(
        named(variables_of(&new), "EXTRA_ARGS")["value"],
        "--log-level=info"
    );
    assert!(named(variables_of(&new), "EXEC_IMAGE").is_null());
    assert!(old.differences().contains(script));
}

#[test]
fn rke_keeps_its_sidecar_and_its_affinity() {
    let mut old = Installation::upstream();
    let sidecar = json!({"name": "weave-plugins", "image": "cni", "volumeMounts": [mount("cni-bin", "/opt")]});
    push(&mut old.pod()["containers"], sidecar.clone());
    let affinity = json!({"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": {}}});
    old.pod()["affinity"] = affinity.clone();
    old.set_variable("WEAVE_PASSWORD", "0123");

    let new = old.replacement();

    assert_eq!(
        *named(&pod_of(&new)["containers"], "weave-plugins"),
        sidecar
    );
    assert_eq!(named(variables_of(&new), "WEAVE_PASSWORD")["value"], "0123");
    assert!(
        old.differences()
            .contains("contains the cluster's password")
    );
    for daemon_set in old.printed().iter().rev().take(2) {
        assert_eq!(pod_of(daemon_set)["affinity"], affinity);
    }
}

#[test]
fn both_daemon_sets_use_the_directory_of_weave_nets_data() {
    let mut old = Installation::upstream();
    old.pod()["volumes"][0] = host_path("weavedb", "/mnt/state");
    old.set_variable("DB_PREFIX", "/weavedb/net/weave-net");

    for daemon_set in old.printed().iter().rev().take(2) {
        let volume = named(&pod_of(daemon_set)["volumes"], "weavedb");
        assert_eq!(volume["hostPath"]["path"], "/mnt/state/net");
    }
}

#[test]
fn unfit_nodes_are_refused_by_name() {
    let mut old = Installation::upstream();
    old.add_node("good", "arm64", "5.10.0-32-arm64", "True");
    old.add_node("centos", "amd64", "3.10.0-1160.el7.x86_64", "True");
    old.add_node("focal", "amd64", "5.4.0-200-generic", "True");
    old.add_node("pi", "arm", "6.6.31+rpt-rpi-v7", "True");
    old.add_node("down", "amd64", "6.1.0", "Unknown");

    let refusal = old.refusal();

    for line in [
        "centos: it has Linux 3.10",
        "focal: it has Linux 5.4",
        "pi: it is arm,",
        "down: it is not ready",
    ] {
        assert!(refusal.contains(line), "{refusal}");
    }
    assert!(!refusal.contains("good"));
}

#[test]
fn settings_that_cannot_be_carried_over_are_refused() {
    let mut old = Installation::upstream();
    old.daemon()["command"] = json!(["/opt/start-weave"]);
    assert!(old.refusal().contains("/opt/start-weave"));

    let mut old = Installation::upstream();
    old.pod()["volumes"][0] = json!({"name": "weavedb", "emptyDir": {}});
    assert!(old.refusal().contains("no directory of the nodes"));

    let mut old = Installation::upstream();
    old.set_variable("EXTRA_ARGS", "--no-such-option");
    assert!(old.refusal().contains("--no-such-option"));
}

#[test]
fn differences_name_only_the_affected_pods_and_policies() {
    let mut old = Installation::upstream();
    old.add_pod("confined", &json!({}));
    old.add_pod("plain", &json!({}));
    old.add_pod(
        "vpn",
        &json!({"securityContext": {"capabilities": {"add": ["NET_ADMIN"]}}}),
    );
    let selector = json!({"matchLabels": {"app": "confined"}});
    old.add_policy(
        "egress",
        &json!({"podSelector": selector, "policyTypes": ["Egress"]}),
    );
    let named_port = json!([{"ports": [{"port": "http"}]}]);
    old.add_policy(
        "named",
        &json!({"policyTypes": ["Ingress"], "ingress": named_port}),
    );

    let differences = old.differences();

    assert!(differences.contains("This affects shop/confined."));
    assert!(differences.contains("privileges for it: shop/vpn."));
    assert!(differences.contains("reset: shop/named."));
    assert!(!differences.contains("shop/plain") && !differences.contains("shop/egress"));

    old.set_variable("EXPECT_NPC", "0");
    assert!(!old.differences().contains("shop/confined"));
}

#[test]
fn the_printed_manifest_rolls_out_only_if_apply_removes_weave_npc() {
    let mut old = Installation::upstream();
    assert_eq!(
        old.replacement()["spec"]["updateStrategy"]["type"],
        "OnDelete"
    );

    let applied = old.daemon_set.to_string();
    old.daemon_set["metadata"]["annotations"] = json!({LAST_APPLIED: applied});
    let new = old.replacement();
    assert_eq!(new["spec"]["updateStrategy"]["type"], "RollingUpdate");

    // This is the state after a migration and `kubectl rollout undo`.
    old.daemon_set["metadata"]["annotations"] = json!({LAST_APPLIED: new.to_string()});
    assert_eq!(
        old.replacement()["spec"]["updateStrategy"]["type"],
        "OnDelete"
    );
}

#[test]
fn a_migration_that_apply_has_begun_is_completed() {
    let mut begun = Installation::upstream();
    begun.add_node("old", "amd64", "6.1.0", "True");
    let all_objects = begun.printed();
    let daemon_sets = &all_objects[all_objects.len() - 2..];

    begun.daemon_set = begun.replacement();
    push(&mut begun.pod()["containers"], json!({"name": "weave-npc"}));
    begun.add_node("broken", "amd64", "6.1.0", "True");

    assert_eq!(begun.cluster().nodes_with_weave_net(), ["broken", "old"]);
    assert_eq!(begun.printed(), daemon_sets);
}
