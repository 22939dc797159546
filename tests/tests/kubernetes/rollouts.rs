//! The password of a cluster, and rollouts that go wrong.

use anyhow::{Result, ensure};
use serde_json::json;
use weave_tests::kubernetes::{Cluster, eventually, pod_spec};
use weave_tests::lab::Host;
use weave_tests::process::{self, LIMIT};

use super::traffic::without_loss;
use super::{ping, step, with_cluster};

fn weave(cluster: &Cluster, line: &str) -> Result<String> {
    cluster.kubectl(&format!("--namespace=kube-system {line}"))
}

pub(super) fn set_password(cluster: &Cluster, password: &str) -> Result<()> {
    let mut patch = cluster.client("kubectl")?;
    patch.args([
        "--namespace=kube-system",
        "patch",
        "secret",
        "weave-net",
        "-p",
    ]);
    patch.arg(format!("stringData: {{password: '{password}'}}"));
    process::run(&mut patch, LIMIT)?.ok().map(drop)
}

/// Waits until a node uses only this password.
pub(super) fn wait_password_on(host: &Host, password: &str) -> Result<()> {
    let changed = eventually(&format!("the password on {}", host.name()), || {
        let saved = std::fs::read_to_string(
            weave_tests::kubernetes::disk(host).join("disk/var/lib/weave/weave-password"),
        )?;
        let router = host.report()?.router;
        ensure!(saved.trim() == password && router.encryption && router.password_change.is_none());
        Ok(())
    });
    changed.map(drop)
}

/// Waits until all nodes use only this password, and are connected.
pub(super) fn wait_password(cluster: &Cluster, password: &str) -> Result<()> {
    for host in cluster.lab().hosts() {
        wait_password_on(host, password)?;
    }
    cluster.wait_network()
}

/// Changes the DaemonSet, waits until the first node has `symptom` and the others are untouched,
/// and undoes the change.
fn check_stops(cluster: &Cluster, variable: &str, symptom: impl Fn() -> Result<()>) -> Result<()> {
    weave(
        cluster,
        &format!("set env daemonset/weave-net --containers=weave {variable}"),
    )?;
    eventually("the end of the rollout at the first node", || {
        symptom()?;
        let status = &cluster.get("--namespace=kube-system daemonset/weave-net")?["status"];
        ensure!(
            status["updatedNumberScheduled"] == 1 && status["numberReady"] == 1,
            "{status}"
        );
        Ok(())
    })?;

    weave(cluster, "rollout undo daemonset/weave-net")?;
    cluster.wait_network()
}

#[test]
#[ignore = "needs root, Kubernetes"]
fn passwords_change_at_once_and_bad_rollouts_stop() {
    with_cluster("rollouts", 2, |cluster| {
        // The peer list of an earlier installation, whose only node is gone.
        let peers =
            json!({"Peers": [{"PeerName": "02:00:00:00:00:09", "NodeName": "h9"}]}).to_string();
        weave(cluster, "create configmap weave-net")?;
        weave(
            cluster,
            &format!("annotate configmap weave-net kube-peers.weave.works/peers={peers}"),
        )?;

        step("install weave", || cluster.install_weave())?;
        ensure!(
            cluster.get("--namespace=kube-system secret/weave-net")?["data"].is_null(),
            "an earlier installation has got a password"
        );

        let [client, web] = cluster.run_pods([pod_spec("client", "h1"), pod_spec("web", "h2")])?;
        web.serve()?;
        ping(&client, &web)?;

        let sockets = [client.udp_to(web.address())?];
        for password in [
            "the first password of this cluster",
            "the second password of this cluster",
        ] {
            step("set the password in the Secret", || {
                without_loss(&sockets, || {
                    set_password(cluster, password).and_then(|()| wait_password(cluster, password))
                })
            })?;
        }

        step("a wrong range", || {
            check_stops(cluster, "IPALLOC_RANGE=10.244.0.0/16", || {
                let pods = weave(cluster, "get pods --output=json")?;
                ensure!(
                    pods.contains("set IPALLOC_RANGE to 10.32.0.0/12"),
                    "no pod has refused it"
                );
                Ok(())
            })
        })?;

        step("a node that reaches no other", || {
            check_stops(
                cluster,
                "EXTRA_ARGS=--password=the-wrong-password-of-this-node",
                || {
                    let mut answers = cluster
                        .lab()
                        .hosts()
                        .iter()
                        .map(|host| host.page("/v1/ready"));
                    ensure!(answers.any(|answer| {
                        format!("{answer:?}").contains("reaches no other, although")
                    }));
                    Ok(())
                },
            )
        })?;

        let [new] = cluster.run_pods([pod_spec("new", "h1")])?;
        ping(&new, &web)?;

        step("a missing plugin is an Event", || {
            std::fs::remove_file(
                weave_tests::kubernetes::disk(cluster.lab().host(2)?)
                    .join("disk/opt/cni/bin/portmap"),
            )?;
            eventually("the Event", || {
                let events =
                    cluster.kubectl("get events --field-selector=involvedObject.name=h2")?;
                ensure!(events.contains("WeaveNoPortmap"), "{events}");
                Ok(())
            })
        })
    });
}
