//! Updates of weave as the manual describes them, also failed ones, under traffic.

use std::thread::sleep;
use std::time::Duration;

use anyhow::{Result, ensure};
use weave_tests::kubernetes::{
    Cluster, IMAGE, contrib, eventually, pod_spec, request_tcp, tag_image,
};
use weave_tests::lab::netns;
use weave_tests::process::LIMIT;

use super::guide::Laptop;
use super::traffic::{echo, without_loss};
use super::{ping, step, with_cluster};

/// Image of the release from which the guide starts.
const PREVIOUS: &str = "localhost/weave:previous";
/// Image that no node has.
const MISSING: &str = "localhost/weave:missing";
/// Time for which a failed update stays unnoticed. It is longer than all timeouts of a path.
const UNNOTICED: Duration = Duration::from_secs(80);

#[test]
#[ignore = "needs root, Kubernetes, Helm"]
fn updates_by_manifest_and_by_chart_lose_no_packet_even_if_they_fail() {
    with_cluster("updates", 3, |cluster| {
        let laptop = Laptop::new(cluster)?;
        step("install the previous release", || install(cluster, &laptop))?;

        let pods = cluster.run_pods(["h1", "h2", "h3"].map(|node| pod_spec(node, node)))?;
        let ring = [0, 1, 2].map(|index| (&pods[index], &pods[(index + 1) % 3]));
        let mut sockets = Vec::new();
        let mut connections = Vec::new();
        for (client, server) in ring {
            server.serve()?;
            ping(client, server)?;
            sockets.push(client.udp_to(server.address())?);
            connections.push(request_tcp(&client.netns, server.address(), LIMIT)?.1);
        }

        without_loss(&sockets, || {
            step("update with the manifest", || {
                laptop.follow_upgrade_guide(&["With the manifest"])?;
                check_runs(cluster, IMAGE)
            })?;
            step("an update whose image is missing", || {
                laptop.sh(&format!(
                    "kubectl -n kube-system set image daemonset/weave-net weave={MISSING}"
                ))?;
                wait_stuck(cluster)?;
                sleep(UNNOTICED);

                // New flows need ARP, which takes another way than the established ones.
                for (client, server) in ring {
                    netns::run_in(&client.netns, &["ip", "neighbour", "flush", "all"])?.ok()?;
                    request_tcp(&client.netns, server.address(), LIMIT)?;
                }
                Ok(())
            })?;
            step("go back with kubectl", || {
                laptop.follow_upgrade_guide(&["If the update stops", "Go back with kubectl"])?;
                check_runs(cluster, IMAGE)
            })?;

            step("let Helm take over", || install_chart(cluster, &laptop))?;
            step("an update of the chart whose image is missing", || {
                laptop.sh(&format!(
                    "helm -n kube-system upgrade weave weave-*.tgz --reuse-values --set image={MISSING}"
                ))?;
                wait_stuck(cluster)?;
                laptop.follow_upgrade_guide(&["Go back with Helm"])?;
                check_runs(cluster, PREVIOUS)
            })?;
            step("update with the chart", || {
                laptop.follow_upgrade_guide(&["With Helm"])?;
                check_runs(cluster, IMAGE)
            })
        })?;

        connections.iter().try_for_each(echo)
    });
}

/// Installs weave and the reader with the previous image, and with a setting of the user's.
fn install(cluster: &Cluster, laptop: &Laptop) -> Result<()> {
    for host in cluster.lab().hosts() {
        tag_image(host, PREVIOUS)?;
    }

    laptop.sh(&format!(
        r#"sed 's|{IMAGE}|{PREVIOUS}|; s|^          env:$|&\n            - {{name: CONN_LIMIT, value: "9"}}|' \
            weave-kubernetes.yaml weave-kubernetes-reader.yaml | kubectl apply -f -"#
    ))?;
    check_runs(cluster, PREVIOUS)
}

/// Installs the previous release's chart, and leaves the new one as a file.
fn install_chart(cluster: &Cluster, laptop: &Laptop) -> Result<()> {
    let chart = contrib("chart").display().to_string();

    laptop.sh(&format!(
        "helm package {chart}
        cp -r {chart} previous
        sed -i 's|{IMAGE}|{PREVIOUS}|' previous/values.yaml
        helm -n kube-system install weave previous --take-ownership --force-conflicts --set env.CONN_LIMIT=9"
    ))?;
    check_runs(cluster, PREVIOUS)
}

/// Waits until all nodes run this image, and checks that they have kept the user's setting.
fn check_runs(cluster: &Cluster, image: &str) -> Result<()> {
    cluster.wait_network()?;

    let listed = cluster.kubectl(
        "--namespace=kube-system get pods --selector=name=weave-net \
         --output=jsonpath={..containers[*].image},{..env[?(@.name=='CONN_LIMIT')].value}",
    )?;
    ensure!(
        listed == format!("{image} {image} {image},9 9 9"),
        "{listed}"
    );
    Ok(())
}

/// Waits until the update has replaced one pod by one that cannot start.
fn wait_stuck(cluster: &Cluster) -> Result<()> {
    eventually("the update to stop at the first node", || {
        let status = &cluster.get("--namespace=kube-system daemonset/weave-net")?["status"];
        let pods = cluster.kubectl("--namespace=kube-system get pods --selector=name=weave-net")?;
        ensure!(
            status["updatedNumberScheduled"] == 1
                && status["numberReady"] == 2
                && pods.contains("Image"),
            "{status}\n{pods}"
        );
        Ok(())
    })
}
