//! `cargo xtask demo --kubernetes`: pods on three nodes reach each other and a Service.

use anyhow::Result;
use serde_json::json;
use weave_tests::kubernetes::{Cluster, PORT, eventually, pod_spec, programs};
use weave_tests::lab::Lab;

use crate::shell::heading;

/// Runs the demo on three hosts without a daemon.
pub fn show(lab: &Lab) -> Result<()> {
    let cluster = super::start(lab, &programs()?)?;

    heading("A pod on each node");
    let mut web = pod_spec("web", "h3");
    let server = format!("echo Hello from h3 >/tmp/index.html && exec httpd -f -p {PORT} -h /tmp");
    web["spec"]["containers"][0]["command"] = json!(["sh", "-c", server]);
    let pods = cluster.run_pods([pod_spec("one", "h1"), pod_spec("two", "h2"), web])?;
    kubectl(&cluster, "get pods --output=wide")?;

    heading("Each pod pings the next");
    for (from, to) in pods.iter().zip(pods.iter().cycle().skip(1)) {
        kubectl(
            &cluster,
            &format!("exec {} -- ping -q -c 2 {}", from.name, to.ip),
        )?;
    }

    heading("A Service answers on each node");
    kubectl(
        &cluster,
        "expose pod web --port=80 --target-port=web --cluster-ip=10.96.0.80",
    )?;
    for pod in &pods {
        kubectl(
            &cluster,
            &format!("exec {} -- timeout 3 wget -q -O - 10.96.0.80", pod.name),
        )?;
    }

    heading("The network");
    for page in ["connections", "ipam"] {
        kubectl(
            &cluster,
            &format!("-n kube-system exec daemonset/weave-net -c weave -- weave status {page}"),
        )?;
    }
    Ok(())
}

/// Prints a kubectl command, repeats it until it succeeds, and prints its output.
fn kubectl(cluster: &Cluster<'_>, line: &str) -> Result<()> {
    println!("$ kubectl {line}");
    eventually("the command to succeed", || cluster.kubectl(line)).map(|output| print!("{output}"))
}
