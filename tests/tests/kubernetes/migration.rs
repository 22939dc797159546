//! `kubectl apply` over the DaemonSet of Weave Net 2.8. The programs of Weave Net are not available to tests, so weave
//! runs in a DaemonSet with Weave Net's containers and volumes, and the test creates the rules that Weave Net leaves
//! behind.

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use weave_tests::kubernetes::{BOX, Cluster, eventually, network_policy, pod_spec};
use weave_tests::process::{self, LIMIT};

use super::policy::{check_blocked, pods};
use super::{ping, reach, service, step, with_cluster};

/// Script that creates rules and sets like those of Weave Net, which block all new pods, and a set of another program.
const RULES: &str = r#"
# Ports of Weave Net have no alias.
for port in $(ip -brief link | grep -o '^vethwepl[^@]*'); do ip link set "$port" alias ''; done
ipset create foreign hash:ip
ipset create weaver-no-masq-local hash:net
ipset create 'weave-k?Z;25^M}|1s7P3|H9i;*;MhG' hash:ip
ipset create weave-namespaces list:set
ipset add weave-namespaces 'weave-k?Z;25^M}|1s7P3|H9i;*;MhG'
iptables-restore -w --noflush <<'END'
*mangle
:WEAVE-CANARY - [0:0]
COMMIT
*nat
:WEAVE - [0:0]
-A POSTROUTING -j WEAVE
-A WEAVE -m set --match-set weaver-no-masq-local dst -j RETURN
COMMIT
*filter
:WEAVE-NPC - [0:0]
:WEAVE-NPC-DEFAULT - [0:0]
:WEAVE-NPC-EGRESS - [0:0]
-A INPUT -i weave -j WEAVE-NPC-EGRESS
-I FORWARD -o weave -j DROP
-I FORWARD -o weave -m state --state NEW -j NFLOG --nflog-group 86
-I FORWARD -o weave -m comment --comment "NOTE: this must go before '-j KUBE-FORWARD'" -j WEAVE-NPC
-A WEAVE-NPC -m state --state NEW -j WEAVE-NPC-DEFAULT
-A WEAVE-NPC-DEFAULT -m set --match-set weave-k?Z;25^M}|1s7P3|H9i;*;MhG dst -j ACCEPT
COMMIT
END
"#;

#[test]
#[ignore = "needs root, Kubernetes"]
fn the_manifest_replaces_the_daemon_set_of_weave_net() {
    with_cluster("migration", 2, |cluster| {
        step("install the old DaemonSet", || install_old(cluster))?;
        let [old, web] = cluster.run_pods([pod_spec("old", "h1"), pod_spec("web", "h2")])?;
        web.serve()?;
        for host in cluster.lab().hosts() {
            host.sh(RULES)?;
        }
        let mut only_new = pods("name", "web");
        only_new["ingress"] = json!([{"from": [pods("name", "new")]}]);
        cluster.apply(&[network_policy("only-new", only_new)])?;
        // The old DaemonSet ignores policies, so the new one finds pods without any rules of weave.
        ping(&old, &web)?;

        // The new pods of the DaemonSet, one on each node, no longer have the container `weave-npc`.
        step("apply the manifest", || cluster.install_weave())?;
        eventually("the end of the old containers", || {
            let names = cluster
                .kubectl("--namespace=kube-system get pods --output=jsonpath={..spec.containers[*].name}")?;
            ensure!(names == "weave weave", "the containers are {names}");
            Ok(())
        })?;

        // The rules and sets of Weave Net are removed. Those of Kubernetes, Docker and other programs remain.
        for host in cluster.lab().hosts() {
            eventually("the removal of the old rules", || {
                let (rules, sets) = (
                    host.exec(&["iptables-save"])?.ok()?,
                    host.exec(&["ipset", "list", "-name"])?.ok()?,
                );
                let old = [
                    "WEAVE-NPC",
                    "WEAVE-CANARY",
                    ":WEAVE ",
                    "NFLOG",
                    "-o weave -j DROP",
                ];
                ensure!(
                    sets == "foreign\n" && !old.iter().any(|part| rules.contains(part)),
                    "{sets}{rules}"
                );
                ensure!(
                    rules.contains("-j KUBE-FORWARD") && rules.contains("-j DOCKER-USER"),
                    "{rules}"
                );
                Ok(())
            })?;
        }

        // A new pod gets an unused address from the range that was configured in the old DaemonSet.
        let [new] = cluster.run_pods([pod_spec("new", "h1")])?;
        ensure!(
            new.ip != old.ip && new.ip.to_string().starts_with("10.40.1."),
            "the new pod has {}",
            new.ip
        );

        // The policy now applies to the old pods: only `new` may connect to `web`.
        check_blocked(&old, web.address())?;
        ping(&web, &old)?;
        reach(&new.netns, service(cluster, "web", json!({}))?, &web)?;

        // Weave Net's usual command for the status still works.
        let status = cluster.kubectl(
            "--namespace=kube-system exec daemonset/weave-net -c weave -- /home/weave/weave --local status",
        )?;
        ensure!(status.contains("Range: 10.40.1.0/24"), "{status}");
        Ok(())
    });
}

/// Installs weave's manifest with parts of Weave Net's DaemonSet added, network policies off (`EXPECT_NPC=0`), and an
/// address range that the administrator has set with `kubectl set env`.
fn install_old(cluster: &Cluster) -> Result<()> {
    let mut read = cluster.client("kubectl")?;
    read.args(["create", "--dry-run=client", "--output=json", "-f"])
        .arg(cluster.manifest()?);
    let text = process::run(&mut read, LIMIT)?.ok()?;
    let mut objects: Vec<Value> = serde_json::Deserializer::from_str(&text)
        .into_iter()
        .collect::<Result<_, _>>()?;
    let position = objects.iter().position(|object| object["kind"] == "DaemonSet");
    let mut daemons = objects.remove(position.context("the manifest has no DaemonSet")?);
    for (list, item) in [
        ("containers", json!({"name": "weave-npc", "image": BOX})),
        ("containers/0/env", json!({"name": "EXPECT_NPC", "value": "0"})),
        (
            "containers/0/volumeMounts",
            json!({"name": "weavedb", "mountPath": "/weavedb"}),
        ),
        (
            "volumes",
            json!({"name": "cni-bin", "hostPath": {"path": "/opt"}}),
        ),
    ] {
        let items = daemons.pointer_mut(&format!("/spec/template/spec/{list}"));
        items.and_then(Value::as_array_mut).context(list)?.push(item);
    }
    // The service account is created last. No pod can start before it exists, so all pods get `IPALLOC_RANGE`.
    cluster.apply(&[daemons])?;
    cluster
        .kubectl("--namespace=kube-system set env daemonset/weave-net -c weave IPALLOC_RANGE=10.40.1.0/24")?;
    eventually("the controller to see the variable", || {
        let daemons = cluster.get("--namespace=kube-system controllerrevisions")?;
        ensure!(
            daemons.to_string().contains("IPALLOC_RANGE"),
            "no revision has it"
        );
        Ok(())
    })?;
    cluster.apply(&objects)?;
    cluster.wait_network()
}
