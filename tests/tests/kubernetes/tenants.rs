//! Egress rules hold whatever a tenant writes, and whatever happens to the firewall.

use std::net::SocketAddr;

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use weave_tests::kubernetes::{
    Cluster, OUTSIDE, PORT, Pod, eventually, network_policy, pod_spec, weave_on,
};
use weave_tests::{policy, reachability};

use super::policy::{check_blocked, pods};
use super::{reach, service, step, with_cluster};

const HOST_PORT: u16 = 8000;

/// Waits until a node says that a connection is allowed, or that it is denied.
fn wait_check(cluster: &Cluster, from: &Pod, to: SocketAddr, verdict: &str) -> Result<()> {
    eventually(&format!("{to} to be {verdict}"), || {
        let check = weave_on(
            cluster.lab().host(1)?,
            &["policy", "check", &from.name, &to.to_string()],
        )?;
        ensure!(check.stdout.starts_with(verdict), "{check}");
        Ok(())
    })
}

/// Returns a Service that takes TCP for `address`.
fn claim(name: &str, address: SocketAddr, backend: &Pod) -> Value {
    let spec = json!({
        "selector": {"name": backend.name}, "externalIPs": [address.ip()], "ports": [{"port": address.port(), "targetPort": PORT}],
    });
    json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": name}, "spec": spec})
}

#[test]
#[ignore = "needs root, Kubernetes"]
fn only_real_destinations_and_the_api_server_count() {
    with_cluster("tenants", 2, |cluster| {
        let (h1, h2) = (cluster.lab().host(1)?, cluster.lab().host(2)?);
        step("install weave", || cluster.install_weave())?;
        step("weave's account gains no rights", || {
            super::account::check_gains_no_rights(cluster)
        })?;
        step("random policies agree with the model", || {
            reachability::cluster::check(cluster, 36, 6)
        })?;

        let outside = Pod {
            name: "outside".to_owned(),
            ip: OUTSIDE.parse()?,
            netns: cluster.lab().underlay(),
        };
        let (mut secret, mut thief) = (pod_spec("secret", "h1"), pod_spec("thief", "h2"));
        secret["spec"]["containers"][0]["ports"][0]["hostPort"] = HOST_PORT.into();
        thief["metadata"]["annotations"] = json!({"weave.works/ip": OUTSIDE});
        let [tenant, web, secret, thief] = cluster.run_pods([
            pod_spec("tenant", "h1"),
            pod_spec("web", "h2"),
            secret,
            thief,
        ])?;
        ensure!(
            thief.ip != outside.ip,
            "an annotation has chosen the address"
        );

        [&web, &secret].into_iter().try_for_each(Pod::serve)?;
        let (to_web, host_port) = (
            service(cluster, "web", json!({}))?,
            SocketAddr::new(h1.address(), HOST_PORT),
        );
        let mut ignored = claim("ignored", outside.address(), &web);
        ignored["metadata"]["labels"] = json!({"service.kubernetes.io/headless": ""});
        let behind_web = SocketAddr::new(web.ip, 81);
        cluster.apply(&[ignored, claim("behind-web", behind_web, &secret)])?;

        let forbidden = [
            (outside.address(), &outside),
            (host_port, &secret),
            (behind_web, &secret),
        ];
        for (address, server) in forbidden {
            reach(&tenant.netns, address, server)?;
        }

        let mut spec = pods("name", "tenant");
        spec["policyTypes"] = json!(["Ingress", "Egress"]);
        spec["egress"] = json!([{"to": [pods("name", "web"), pods("name", "thief")]}]);
        cluster.apply(&[network_policy("tenant", spec)])?;

        step("Services and hostPort are no way out", || {
            wait_check(cluster, &tenant, outside.address(), "denied")?;
            wait_check(cluster, &tenant, to_web, "allowed")?;
            reach(&tenant.netns, to_web, &web)?;
            forbidden
                .iter()
                .try_for_each(|(address, _)| check_blocked(&tenant, *address))
        })?;

        step("documents from hosts do not count", || {
            let open = policy::network_policy("open", "tenant", json!({"egress": [{}]}));
            let file = h2.run_dir().join("open.json");
            std::fs::write(&file, open.to_string())?;
            let refusal =
                weave_on(h2, &["policy", "apply", "-f", &file.to_string_lossy()])?.fails_with(1)?;
            ensure!(refusal.contains("kubectl"), "{refusal}");
            Ok(())
        })?;

        step("a node is also the address of its bridge", || {
            let mut spec = pods("name", "web");
            spec["ingress"] =
                json!([{"from": [{"ipBlock": {"cidr": format!("{}/32", h1.address())}}]}]);
            cluster.apply(&[network_policy("nodes", spec)])?;
            eventually("the policy", || check_blocked(&secret, web.address()))?;
            reach(h1.netns(), web.address(), &web).map(drop)
        })?;

        step("rules that do not fit close only their pod", || {
            let blocks: Vec<_> = (0..600)
                .map(|n| json!({"ipBlock": {"cidr": format!("11.{}.{}.0/24", n / 256, n % 256)}}))
                .collect();
            let ports: Vec<_> = (1..600).map(|n| json!({"port": 2 * n})).collect();
            let mut spec = pods("name", "thief");
            // Blocks share their entries unless other rules tell them apart.
            let singles = blocks
                .iter()
                .map(|block| json!({"from": [block], "ports": [{"port": 1}]}));
            let all = json!({"from": blocks, "ports": ports});
            spec["ingress"] = singles.chain([all]).collect();
            cluster.apply(&[network_policy("large", spec)])?;

            eventually("an Event of the pod", || {
                let events =
                    cluster.kubectl("get events --field-selector=involvedObject.name=thief")?;
                ensure!(events.contains("WeavePolicyTooLarge"), "{events}");
                Ok(())
            })?;
            let [new] = cluster.run_pods([pod_spec("new", "h2")])?;
            reach(&new.netns, secret.address(), &secret).map(drop)
        })?;

        step("a flushed firewall opens nothing", || {
            // The daemon must not repair the rules.
            let daemons = h1.daemon_pids();
            for pid in &daemons {
                weave_tests::process::signal(*pid, libc::SIGSTOP);
            }

            let flushed = h1.sh("nft flush ruleset").and_then(|_| {
                // An answer would need masquerading, so the arrival is checked.
                let socket = weave_tests::lab::netns::inside(&outside.netns, || {
                    Ok(std::net::UdpSocket::bind((outside.ip, 9))?)
                })?;
                socket.set_read_timeout(Some(weave_tests::process::LIMIT))?;
                for pod in [&tenant, &secret] {
                    pod.udp_to(socket.local_addr()?)?.send(b"?")?;
                }
                let first = policy::receive_sender_address(&socket)?;
                ensure!(first.ip() == secret.ip, "{first} has got out");
                Ok(())
            });

            for pid in &daemons {
                weave_tests::process::signal(*pid, libc::SIGCONT);
            }
            flushed
        })
    });
}
