//! Rolling back a migration from Weave Net. [`super::traffic`] and [`super::policy`] test the
//! migration itself.

use std::fs;
use std::thread;

use anyhow::{Context as _, Result, ensure};
use serde_json::json;
use weave_tests::kubernetes::{Cluster, Pod, eventually, pod_spec};
use weave_tests::lab::Host;
use weave_tests::process;

use super::guide::Laptop;
use super::weave_net::{self, Installer, KOPS_KEY, on_disk};
use super::{step, with_cluster};

const DATA_FILE: &str = "/var/lib/weave/weave-netdata.db";

#[test]
#[ignore = "needs root, Kubernetes"]
fn one_node_of_kops_moves_and_goes_back_after_a_crash() {
    with_cluster("migration", 3, |cluster| {
        let mut web = pod_spec("web", "h2");
        web["metadata"]["annotations"] = json!({"kubernetes.io/ingress-bandwidth": "10M"});
        let ([old], sentinels) = weave_net::start(cluster, Installer::Kops, [web])?;
        let node = cluster.lab().host(2)?;
        let laptop = Laptop::new(cluster)?;

        step("the first steps of the guide", || {
            laptop.follow_migration_guide(&["1.", "2.", "3."])
        })?;
        step("only one node has moved", || check_moved(cluster, node))?;
        step("inherited pods keep what their policies allow", || {
            sentinels.check_allowed()
        })?;

        let [new] = cluster.run_pods([pod_spec("new", "h2")])?;
        ensure!(new.ip != old.ip, "{} is used twice", new.ip);
        ensure!(
            !has_ring(node)?,
            "Weave Net could start with outdated addresses"
        );

        step("weave crashes for good", || break_daemon(cluster, node))?;
        step("go back", || {
            thread::scope(|scope| {
                let guide = scope.spawn(|| laptop.follow_migration_guide(&["Go back"]));
                play_weave_net(cluster, node, &new)?;
                guide.join().ok().context("the guide has panicked")?
            })
        })?;
        step("weave has left", || check_left(cluster, node))?;

        sentinels.check_allowed()?;
        sentinels.finish()
    });
}

/// Checks that `node` runs weave without Weave Net's rules, and that the rest is as Weave Net has
/// left it.
fn check_moved(cluster: &Cluster, node: &Host) -> Result<()> {
    for host in cluster.lab().hosts() {
        let rules = host.sh("iptables-save; ipset list -name")?;
        let has_moved = host.name() == node.name();
        for part in ["WEAVE-NPC", "WEAVE-CANARY", "NFLOG", "weaver-no-masq-local"] {
            ensure!(
                rules.contains(part) != has_moved,
                "{part} on {}:\n{rules}",
                host.name()
            );
        }
        ensure!(
            rules.contains("-j KUBE-FORWARD") && rules.contains("-j DOCKER-USER"),
            "{rules}"
        );
    }

    let ports = node.sh("ip -oneline link | grep vethwepl")?;
    ensure!(
        ports.lines().all(|port| port.contains("alias weave ")),
        "{ports}"
    );

    eventually("the bandwidth limit of an inherited pod", || {
        let queues = node.sh("tc qdisc show")?;
        ensure!(queues.contains("rate 10Mbit"), "{queues}");
        Ok(())
    })?;

    let secret = cluster.get("--namespace=kube-system secret/weave-net")?;
    let password = &secret["data"][KOPS_KEY];
    ensure!(
        password.is_string() && *password == secret["data"]["password"],
        "{secret}"
    );

    // Weave Net's usual command for the status still works.
    let pod = cluster.kubectl(
        "--namespace=kube-system get pods --selector=name=weave-net --field-selector=spec.nodeName=h2 --output=name",
    )?;
    let status = cluster.kubectl(&format!(
        "--namespace=kube-system exec {pod} -c weave -- /home/weave/weave --local status"
    ))?;
    ensure!(status.contains("Range: 10.32.0.0/12"), "{status}");

    Ok(())
}

/// Returns whether Weave Net's data file contains a text.
fn data_file_has(node: &Host, text: &str) -> Result<bool> {
    let file = fs::read(on_disk(node, DATA_FILE))?;
    Ok(String::from_utf8_lossy(&file).contains(text))
}

fn has_ring(node: &Host) -> Result<bool> {
    data_file_has(node, "ownedAddresses")
}

/// Kills the daemon, and keeps it from starting again.
fn break_daemon(cluster: &Cluster, node: &Host) -> Result<()> {
    let container =
        json!({"name": "weave", "env": [{"name": "IPALLOC_RANGE", "value": "10.244.0.0/16"}]});
    let patch = json!({"spec": {"template": {"spec": {"containers": [container]}}}});
    cluster.kubectl(&format!(
        "--namespace=kube-system patch daemonset weave-net --patch={patch}"
    ))?;

    let daemons =
        "--namespace=kube-system --selector=name=weave-net --field-selector=spec.nodeName=h2";
    for pid in node.daemon_pids() {
        let command = fs::read_to_string(format!("/proc/{pid}/cmdline"))?;
        if !command.contains("--rollback") {
            process::signal(pid, libc::SIGKILL);
        }
    }
    cluster.kubectl(&format!("delete pods {daemons}"))?;

    eventually("the daemon to refuse its range", || {
        let pods = cluster.get(&format!("pods {daemons}"))?;
        ensure!(
            pods.to_string().contains("set IPALLOC_RANGE to"),
            "it has not"
        );
        Ok(())
    })
}

/// Does what Weave Net does once its pod runs on `node`, and checks at each step what weave has
/// done for it.
fn play_weave_net(cluster: &Cluster, node: &Host, new_pod: &Pod) -> Result<()> {
    eventually("the data for Weave Net", || {
        ensure!(has_ring(node)?, "there is only the placeholder");
        Ok(())
    })?;

    // A port's name contains the beginning of the ID under which Weave Net will release the pod's
    // address.
    let port = node.sh(&format!(
        "ip -oneline link | grep 'alias weave .* {}$' | grep -o 'vethwepl[^@]*'",
        new_pod.ip
    ))?;
    let id = port.trim().trim_start_matches("vethwepl");
    ensure!(
        data_file_has(node, id)?,
        "the data lack the address of a pod that weave has attached"
    );

    let annotations = &cluster.get("node/h2")?["metadata"]["annotations"];
    ensure!(
        annotations["weave.works/identity"].is_null(),
        "weave's nodes would refuse this one"
    );

    // Up to this point, only weave's filters block the sentinels' probes.
    ensure!(
        has_weave_rules(node)?,
        "weave has left before weave-npc was ready"
    );
    node.sh("ip link set vethwe-bridge master weave up")?;
    weave_net::install_rules(node)?;

    for host in cluster.lab().hosts() {
        fs::write(on_disk(host, "/var/lib/weave/ready"), "")?;
    }
    Ok(())
}

fn has_weave_rules(node: &Host) -> Result<bool> {
    let rules = node.sh("nft list ruleset; tc qdisc show; for port in $(ip -brief link | grep -o '^vethwepl[^@]*'); do tc filter show dev $port ingress; done")?;
    Ok([
        "table ip weave",
        "WEAVE-FORWARD",
        "weave_pod_out",
        "qdisc tbf",
    ]
    .iter()
    .any(|part| rules.contains(part)))
}

fn check_left(cluster: &Cluster, node: &Host) -> Result<()> {
    eventually("the removal of weave's rules", || {
        ensure!(!has_weave_rules(node)?, "some remain");
        Ok(())
    })?;

    let secret = cluster.get("--namespace=kube-system secret/weave-net")?;
    ensure!(secret["data"][KOPS_KEY].is_string(), "{secret}");
    Ok(())
}
