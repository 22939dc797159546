//! weave's pod is ready only on a node whose pods work.

use std::net::IpAddr;

use anyhow::{Context as _, Result, ensure};
use serde_json::json;
use weave_tests::kubernetes::{Cluster, Pod, eventually, pod_spec, request_tcp, signal_program};
use weave_tests::lab::{Host, netns};
use weave_tests::process::LIMIT;

use super::guide::Laptop;
use super::traffic::{echo, without_loss};
use super::weave_net::{self, Installer};
use super::{ATTEMPT, ping, reach, step, with_cluster};

/// Rule of another program, after which iptables cannot list its table.
const NATIVE_RULE: &str = "nft add rule ip filter FORWARD ip saddr . tcp dport '{ 198.51.100.7 . 22 }' ct state new counter";
/// Makes iptables accept forwarded packets by default, which it doesn't on the lab's nodes.
const ACCEPT_BY_DEFAULT: &str = "nft chain ip filter FORWARD '{ policy accept; }'";
/// Table of another program that drops all forwarded packets.
const STRICT_TABLE: &str = "nft 'table inet strict { chain forward { type filter hook forward priority 0; policy drop; }; }'";

#[test]
#[ignore = "needs root, Kubernetes"]
fn a_migration_stops_at_a_node_whose_firewall_drops_pods_and_passes_one_that_iptables_cannot_read()
{
    with_cluster("evidence", 3, |cluster| {
        let lab = cluster.lab();
        let (h1, h2, h3) = (lab.host(1)?, lab.host(2)?, lab.host(3)?);
        let (_, sentinels) =
            weave_net::start(cluster, Installer::Upstream, [pod_spec("web", "h2")])?;
        let laptop = Laptop::new(cluster)?;
        laptop.follow_migration_guide(&["1."])?;
        // weave adds no rules to such a table, so its default decides.
        h1.sh(NATIVE_RULE)?;
        h3.sh(NATIVE_RULE).and(h3.sh(ACCEPT_BY_DEFAULT))?;

        step(
            "the migration stops at the first node, and says why",
            || {
                let printed = laptop.sh("! kubectl weave migrate --all 2>&1")?;
                ensure!(
                    printed
                        .contains("weave runs on h1, but is not ready: a probe between two pods")
                        && printed.contains("timed out"),
                    "{printed}"
                );
                ensure!(
                    h2.sh("iptables-save")?.contains("WEAVE-NPC"),
                    "h2 has moved"
                );
                Ok(())
            },
        )?;
        step("it goes on after the repair", || {
            h1.sh(ACCEPT_BY_DEFAULT)?;
            wait_ready(h1)?;
            laptop.follow_migration_guide(&["4."])?;
            cluster.wait_network()
        })?;
        step("new pods work on the node with the native rule", || {
            let rules = h3.sh("nft list table ip filter")?;
            ensure!(
                !rules.contains("WEAVE-NPC") && rules.contains("198.51.100.7"),
                "{rules}"
            );

            let specs = [("server", "h3"), ("near", "h3"), ("far", "h1")];
            let [server, near, far] =
                cluster.run_pods(specs.map(|(name, node)| pod_spec(name, node)))?;
            server.serve()?;
            reach(&near.netns, server.address(), &server)?;
            reach(&far.netns, server.address(), &server).map(drop)
        })?;
        step("a later rule makes only its own node unready", || {
            h3.sh(STRICT_TABLE)?;
            wait_unready(h3, "a probe between two pods")?;
            h1.page("/v1/ready").and(h2.page("/v1/ready"))?;
            h3.sh("nft delete table inet strict")?;
            wait_ready(h3)
        })?;

        sentinels.check_allowed()?;
        sentinels.finish()
    });
}

#[test]
#[ignore = "needs root, Kubernetes"]
fn a_deleted_node_that_returns_gives_up_the_addresses_that_others_have_now() {
    with_cluster("returns", 3, |cluster| {
        let lab = cluster.lab();
        let (h1, h2, h3) = (lab.host(1)?, lab.host(2)?, lab.host(3)?);
        step("install weave", || {
            cluster.apply_file(&cluster.manifest()?)?;
            cluster.kubectl(
                "--namespace=kube-system set env daemonset/weave-net --containers=weave WEAVE_IP_ANNOTATION=1",
            )?;
            cluster.wait_network()
        })?;

        let specs = [
            ("client", "h1"),
            ("server", "h2"),
            ("old", "h3"),
            ("neighbour", "h3"),
        ];
        let [client, server, old, _] =
            cluster.run_pods(specs.map(|(name, node)| pod_spec(name, node)))?;
        server.serve()?;
        old.serve()?;
        ping(&client, &server).and_then(|()| ping(&client, &old))?;
        let gateway = bridge_address(cluster)?;
        let (_, connection) = request_tcp(&client.netns, server.address(), LIMIT)?;

        without_loss(&[client.udp_to(server.address())?], || {
            let heirs = step(
                "delete a node that is cut off, and reuse its addresses",
                || {
                    h3.sh("nft 'table inet cut { chain in { type filter hook input priority -300; iif eth0 drop; }; }'")?;
                    // Kubernetes would delete the node's pods after a minute, however fast this test is.
                    signal_program(h1, "kube-controller-manager", libc::SIGSTOP)?;
                    cluster.kubectl("delete node/h3")?;
                    let heirs = [("heir", old.ip), ("gateway-heir", gateway)];
                    let heirs = cluster.run_pods(heirs.map(|(name, address)| {
                        let mut spec = pod_spec(name, "h2");
                        spec["metadata"]["annotations"] = json!({"weave.works/ip": address});
                        spec
                    }))?;
                    heirs.iter().try_for_each(Pod::serve)?;

                    h1.page("/v1/ready").and(h2.page("/v1/ready"))?;
                    Ok(heirs)
                },
            )?;

            step("the node returns", || {
                h3.sh("nft delete table inet cut")?;
                // A kubelet registers its node only when it starts.
                signal_program(h3, "kubelet", libc::SIGKILL)?;
                eventually("the Event", || {
                    let events =
                        cluster.kubectl("get events --field-selector=involvedObject.name=h3")?;
                    ensure!(events.contains("WeaveAddressesLost"), "{events}");
                    Ok(())
                })?;
                signal_program(h1, "kube-controller-manager", libc::SIGCONT)?;
                wait_ready(h3)
            })?;

            step("its pods have new addresses and a new gateway", || {
                let [old, neighbour] = ["old", "neighbour"].map(|name| {
                    eventually("a new sandbox", || {
                        let pod = cluster.pod(name)?;
                        let routes = netns::run_in(&pod.netns, &["ip", "route"])?.ok()?;
                        let new_gateway = bridge_address(cluster)?;
                        ensure!(
                            new_gateway != gateway
                                && routes.contains(&format!("via {new_gateway} ")),
                            "{routes}"
                        );
                        Ok(pod)
                    })
                });
                let (old, neighbour) = (old?, neighbour?);
                ping(&client, &old)?;

                for heir in &heirs {
                    ensure!(![old.ip, neighbour.ip].contains(&heir.ip));
                    reach(&neighbour.netns, heir.address(), heir)?;
                    netns::run_in(
                        &client.netns,
                        &["ip", "neighbour", "flush", "to", &heir.ip.to_string()],
                    )?
                    .ok()?;
                    ensure!(
                        request_tcp(&client.netns, heir.address(), ATTEMPT)?
                            .0
                            .server
                            == heir.name
                    );
                }
                Ok(())
            })
        })?;

        echo(&connection)
    });
}

/// Returns the address that the third node has published for its bridge.
fn bridge_address(cluster: &Cluster) -> Result<IpAddr> {
    let node = cluster.get("node/h3")?;
    let address = node["metadata"]["annotations"]["weave.works/bridge-addresses"].as_str();

    Ok(address.context("the node has no address")?.parse()?)
}

fn wait_ready(host: &Host) -> Result<()> {
    eventually("a ready node", || host.page("/v1/ready")).map(drop)
}

fn wait_unready(host: &Host, reason: &str) -> Result<()> {
    eventually("an unready node", || {
        let answer = format!("{:?}", host.page("/v1/ready"));
        ensure!(answer.contains(reason), "{answer}");
        Ok(())
    })
}
