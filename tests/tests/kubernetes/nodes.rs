//! Nodes that leave and return, and their addresses.

use std::collections::BTreeSet;
use std::fs;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use serde_json::json;
use weave_tests::kubernetes::{Cluster, disk, eventually, pod_spec, signal_program, weave_on};
use weave_tests::lab::{Host, netns};

use super::rollouts::{set_password, wait_password_on};
use super::{ipam, ping, step, with_cluster};

#[test]
#[ignore = "needs root, Kubernetes"]
fn addresses_of_removed_nodes_are_given_out_again() {
    with_cluster("nodes", 3, |cluster| {
        let lab = cluster.lab();
        let (h1, h2, h3) = (lab.host(1)?, lab.host(2)?, lab.host(3)?);
        step("install weave", || cluster.install_weave())?;

        let [stays, leaves] =
            cluster.run_pods([pod_spec("stays", "h1"), pod_spec("leaves", "h3")])?;
        step("drain a node", || {
            cluster.kubectl("drain h3 --force --ignore-daemonsets")
        })?;
        step(
            "restart the API server and delete the peer list and the Secret",
            || {
                restart_api_server(cluster, h1)?;
                let secret =
                    || Ok(cluster.get("--namespace=kube-system secret/weave-net")?["data"].take());
                let before: serde_json::Value = eventually("the Secret", secret)?;
                cluster.kubectl(
                    "--namespace=kube-system delete configmap/weave-net secret/weave-net",
                )?;
                cluster.apply_file(&cluster.manifest()?)?;

                eventually("the password to be put back", || {
                    ensure!(before["password"].is_string() && secret()? == before);
                    Ok(())
                })?;
                wait_one_ring(cluster, &[h1, h2, h3])
            },
        )?;
        step("remove the node", || {
            remove(cluster, &[h3])?;
            wait_one_ring(cluster, &[h1, h2])?;

            // A pod on another node can request the address that the removed node's pod had.
            cluster.kubectl("--namespace=kube-system set env daemonset/weave-net --containers=weave WEAVE_IP_ANNOTATION=1")?;
            cluster.kubectl("--namespace=kube-system rollout status daemonset/weave-net")?;
            let mut successor = pod_spec("heir", "h2");
            successor["metadata"]["annotations"] = json!({"weave.works/ip": leaves.ip});
            let [successor] = cluster.run_pods([successor])?;
            ensure!(
                successor.ip == leaves.ip,
                "the pod has {} instead of {}",
                successor.ip,
                leaves.ip
            );
            ping(&stays, &successor)
        })?;
        step("scale to zero, and start a node with an empty disk", || {
            remove(cluster, &[h1, h2])?;
            fs::remove_dir_all(disk(h1))?;
            cluster.boot(h1)?;
            wait_one_ring(cluster, &[h1])
        })?;
        step(
            "the other nodes return with the old ring on their disks",
            || {
                cluster.boot(h2)?;
                cluster.boot(h3)?;
                wait_one_ring(cluster, &[h1, h2, h3])?;

                let [a, b, c] =
                    cluster.run_pods(["h1", "h2", "h3"].map(|node| pod_spec(node, node)))?;
                ensure!(
                    BTreeSet::from([a.ip, b.ip, c.ip]).len() == 3,
                    "an address is used twice"
                );
                ping(&a, &b).and_then(|()| ping(&b, &c))
            },
        )
    });
}

#[test]
#[ignore = "needs root, Kubernetes"]
fn a_deleted_node_is_cut_off_although_it_knows_the_password() {
    with_cluster("deleted", 2, |cluster| {
        let (h1, h2) = (cluster.lab().host(1)?, cluster.lab().host(2)?);
        step("install weave", || cluster.install_weave())?;

        let [stays, leaves] =
            cluster.run_pods([pod_spec("stays", "h1"), pod_spec("leaves", "h2")])?;
        ping(&leaves, &stays)?;
        step("delete a node that no longer hears the API server", || {
            h2.sh("iptables -w -t raw -I OUTPUT -p tcp --dport 6443 -j DROP")?;
            h2.sh("iptables -w -t raw -I PREROUTING -p tcp --sport 6443 -j DROP")?;
            cluster.kubectl("delete node/h2")?;
            let deleted = Instant::now();

            eventually("the end of its membership", || {
                let peers = h1.report()?.router.peers;
                ensure!(peers.len() == 1, "{peers:?}");
                Ok(())
            })?;
            ensure!(deleted.elapsed() < Duration::from_secs(10));
            Ok(())
        })?;
        step("it dials again with the right password", || {
            weave_on(h2, &["connect", &h1.address().to_string()])?.ok()?;
            let pings = netns::run_in(
                &leaves.netns,
                &["ping", "-c3", "-W1", &stays.ip.to_string()],
            )?;
            ensure!(pings.ok().is_err() && h1.report()?.router.peers.len() == 1);
            Ok(())
        })?;
        step("change the password", || {
            set_password(cluster, "unknown to the deleted node")?;
            wait_password_on(h1, "unknown to the deleted node")
        })
    });
}

fn restart_api_server(cluster: &Cluster, host: &Host) -> Result<()> {
    signal_program(host, "kube-apiserver", libc::SIGKILL)?;
    eventually("the API server", || cluster.kubectl("get --raw=/readyz")).map(drop)
}

/// Switches nodes off, and then deletes them.
fn remove(cluster: &Cluster, hosts: &[&Host]) -> Result<()> {
    hosts.iter().try_for_each(|host| cluster.power_off(host))?;
    for name in hosts.iter().map(|host| host.name()) {
        cluster.kubectl(&format!("delete node/{name}"))?;
        // Kubernetes would wait a minute before it deletes the node's pods.
        cluster.kubectl(&format!("delete pods --all-namespaces --force --grace-period=0 --ignore-not-found --field-selector=spec.nodeName={name}"))?;
    }
    Ok(())
}

/// Waits until exactly these nodes are in the peer list, and share one ring in which no other peer
/// owns addresses.
fn wait_one_ring(cluster: &Cluster, hosts: &[&Host]) -> Result<()> {
    let names: BTreeSet<String> = hosts.iter().map(|host| host.name()).collect();
    eventually(&format!("one ring of {names:?}"), || {
        let mut rings = BTreeSet::new();
        for host in hosts {
            let ipam = ipam(host)?;
            let owners: BTreeSet<String> = ipam
                .entries
                .iter()
                .map(|entry| entry.nickname.clone())
                .collect();
            let are_reachable = ipam.entries.iter().all(|entry| entry.is_known_peer);
            ensure!(
                owners == names && are_reachable && ipam.conflicts.is_empty(),
                "{ipam:?}"
            );
            rings.insert(
                ipam.entries
                    .into_iter()
                    .map(|entry| (entry.token, entry.peer))
                    .collect::<Vec<_>>(),
            );
        }
        ensure!(rings.len() == 1, "{rings:?}");

        // The peer list must be weave's only annotation. Any other would be a leftover lock for the
        // removal of a peer.
        let list =
            cluster.get("--namespace=kube-system configmap/weave-net")?["metadata"]["annotations"]
                .to_string();
        let is_exact = list.matches("PeerName").count() == names.len()
            && names.iter().all(|name| list.contains(name));
        ensure!(
            is_exact && list.matches("weave.works").count() == 1,
            "{list}"
        );
        Ok(())
    })
}
