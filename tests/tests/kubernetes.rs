//! weave as the network of a real Kubernetes cluster: `cargo xtask test kubernetes`. A cluster
//! takes long to start, so each test checks several things in turn.

mod account;
mod guide;
mod ipvs;
mod migration;
mod node_ports;
mod nodes;
mod policy;
mod readiness;
mod rollouts;
mod tenants;
mod tools;
mod traffic;
mod updates;
mod watches;
mod weave_net;

use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use weave_api_types::Ipam;
use weave_tests::kubernetes::{
    Cluster, PORT, Pod, PodReply, ProxyMode, contrib, eventually, programs, request_tcp,
};
use weave_tests::lab::{Host, Plan, Underlay, netns};

/// Time limit for one of several attempts to get an answer.
const ATTEMPT: Duration = Duration::from_secs(2);

/// Runs a test on a new cluster without a pod network.
fn with_cluster(name: &str, nodes: u8, body: impl FnOnce(&Cluster) -> Result<()>) {
    with_proxy_mode(name, nodes, ProxyMode::Iptables, body);
}

/// As [`with_cluster`], with kube-proxy in this mode.
fn with_proxy_mode(
    name: &str,
    nodes: u8,
    mode: ProxyMode,
    body: impl FnOnce(&Cluster) -> Result<()>,
) {
    Plan::mesh(nodes)
        .underlay(Underlay::Ipv4)
        .test(name, |lab| {
            let cluster = step("start the cluster", || {
                Cluster::start_with(lab, &programs()?, mode)
            })?;
            body(&cluster).inspect_err(|_| eprintln!("{}", cluster.diagnose()))
        });
}

/// Runs one part of a test, and names it in the output.
fn step<T>(name: &'static str, body: impl FnOnce() -> Result<T>) -> Result<T> {
    let start = Instant::now();
    let value = body().context(name)?;
    eprintln!("{name}: ok after {} s", start.elapsed().as_secs());
    Ok(value)
}

/// Creates a Service for TCP and UDP port 80 in front of the pod with the same name. Returns its
/// cluster address.
fn service(cluster: &Cluster, name: &str, mut spec: Value) -> Result<SocketAddr> {
    let port = |protocol: &str| json!({"name": protocol.to_lowercase(), "protocol": protocol, "port": 80, "targetPort": PORT});
    spec["selector"] = json!({"name": name});
    spec["ports"] = json!([port("TCP"), port("UDP")]);
    cluster.apply(&[
        json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": name}, "spec": spec}),
    ])?;

    let ip: IpAddr = cluster
        .kubectl(&format!(
            "get service/{name} --output=jsonpath={{.spec.clusterIP}}"
        ))?
        .parse()?;
    Ok((ip, 80).into())
}

/// Waits until `server` answers a connection from a network namespace. Returns the source address
/// that the server saw.
fn reach(from: &str, to: SocketAddr, server: &Pod) -> Result<IpAddr> {
    let what = format!("{} to answer {from} at {to}", server.name);
    let (
        PodReply {
            server: name,
            client,
        },
        _,
    ) = eventually(&what, || request_tcp(from, to, ATTEMPT))?;
    ensure!(name == server.name, "{name} has answered at {to}");
    Ok(client)
}

fn ping(from: &Pod, to: &Pod) -> Result<()> {
    eventually(&format!("{} to reach {}", from.name, to.name), || {
        netns::run_in(&from.netns, &["ping", "-c1", "-W2", &to.ip.to_string()])?.ok()
    })
    .map(drop)
}

fn ipam(host: &Host) -> Result<Ipam> {
    host.report()?.ipam.context("no address allocation")
}

#[test]
#[ignore = "needs root, Kubernetes, Helm"]
fn the_chart_renders_to_the_manifest() {
    Plan::mesh(1).test("chart", |lab| {
        let (helm, chart) = (programs()?.join("helm"), contrib("chart"));
        ensure!(
            helm.exists(),
            "needs Helm: cargo xtask setup --kubernetes=conda-forge"
        );

        let (helm, chart) = (helm.display().to_string(), chart.display().to_string());
        let run = |args: &[&str]| {
            lab.host(1)?
                .exec(&[&[&helm, "--namespace=kube-system"], args, &[&chart]].concat())?
                .ok()
        };
        run(&["lint", "--strict"])?;

        // The chart renders to the manifests, apart from empty lines and Helm's comments.
        let reader = [
            "template",
            "--set=reader=true",
            "--show-only=templates/reader.yaml",
        ];
        let rollback = [
            "template",
            "--set=rollback=true",
            "--show-only=templates/rollback.yaml",
        ];
        for (name, args) in [
            ("weave.yaml", &["template"][..]),
            ("reader.yaml", &reader),
            ("rollback.yaml", &rollback),
        ] {
            let rendered = run(args)?;
            let lines = rendered
                .lines()
                .filter(|line| !line.is_empty() && !line.starts_with("# Source"));
            let rendered: String = lines.flat_map(|line| [line, "\n"]).collect();
            ensure!(
                rendered == std::fs::read_to_string(contrib(name))?,
                "{name} should be:\n{rendered}"
            );
        }

        // Changed values appear in the manifest, and the port follows `WEAVE_HTTP_ADDR`.
        let changed = run(&[
            "template",
            "--set=env.WEAVE_HTTP_ADDR=127.0.0.1:7000,env.CONN_LIMIT=9,passwordSecret=s",
            "--set=updateStrategy.type=OnDelete,tolerations[0].key=edge,affinity.nodeAffinity.x=y",
        ])?;
        let parts = [
            "port: 7000",
            "value: \"9\"",
            "{name: \"s\", key: password}",
            "type: OnDelete",
            "- key: edge",
            "nodeAffinity",
        ];
        for part in parts {
            ensure!(changed.contains(part), "no {part} in\n{changed}");
        }

        Ok(())
    });
}
