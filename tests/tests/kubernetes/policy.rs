//! Network policies from the API server, for direct connections and for those through a Service.

use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use weave_tests::kubernetes::{
    Cluster, PORT, Pod, contrib, eventually, network_policy, pod_spec, request_tcp, request_udp,
    weave_on,
};
use weave_tests::lab::netns;

use super::tools::Workstation;
use super::{ATTEMPT, reach, service, step, weave_net, with_cluster};

/// Time without an answer after which a connection counts as blocked.
pub const SILENCE: Duration = Duration::from_millis(300);
/// Port of the kubelet's API.
pub const KUBELET: u16 = 10250;

/// Pod that answers at its own address and at that of a Service.
struct ServiceBackend {
    pod: Pod,
    addresses: [SocketAddr; 2],
}

impl ServiceBackend {
    fn start(cluster: &Cluster, pod: Pod) -> Result<Self> {
        pod.serve()?;
        let addresses = [pod.address(), service(cluster, &pod.name, json!({}))?];
        Ok(Self { pod, addresses })
    }

    /// Waits until TCP and UDP of the clients in `blocked` get no answer, and those in `allowed`
    /// do.
    fn expect(&self, allowed: &[&Pod], blocked: &[&Pod]) -> Result<()> {
        for to in self.addresses {
            for client in blocked {
                eventually(
                    &format!("the end of answers from {}", self.pod.name),
                    || check_blocked(client, to),
                )?;
                // On a busy machine, one of many attempts may get no answer by chance.
                check_blocked(client, to)?;
            }

            for client in allowed {
                ensure!(reach(&client.netns, to, &self.pod)? == client.ip);
                eventually(&format!("UDP from {} to {to}", client.name), || {
                    request_udp(&client.netns, to, 1, ATTEMPT)
                })?;
            }
        }
        Ok(())
    }
}

/// Checks that a client gets no answer.
pub fn check_blocked(client: &Pod, to: SocketAddr) -> Result<()> {
    ensure!(
        request_tcp(&client.netns, to, SILENCE).is_err(),
        "{} reaches {to} by TCP",
        client.name
    );
    ensure!(
        request_udp(&client.netns, to, 1, SILENCE).is_err(),
        "{} reaches {to} by UDP",
        client.name
    );
    Ok(())
}

/// Opens a TCP connection from a pod to any server.
pub fn connect(client: &Pod, to: SocketAddr, limit: Duration) -> Result<TcpStream> {
    netns::inside(&client.netns, || {
        Ok(TcpStream::connect_timeout(&to, limit)?)
    })
}

/// Checks that a pod without any allowed traffic cannot connect to its node, but still answers it.
fn check_own_node(cluster: &Cluster) -> Result<()> {
    let node = cluster.lab().host(2)?;
    let kubelet = SocketAddr::new(node.address(), KUBELET);
    let mut spec = pod_spec("closed", "h2");
    spec["spec"]["containers"][0]["readinessProbe"] =
        json!({"tcpSocket": {"port": PORT}, "periodSeconds": 1});
    let [pod] = cluster.run_pods([spec])?;
    eventually("the kubelet", || connect(&pod, kubelet, ATTEMPT))?;

    let mut spec = pods("name", "closed");
    spec["policyTypes"] = json!(["Ingress", "Egress"]);
    cluster.apply(&[network_policy("closed", spec)])?;
    eventually("the policy", || {
        ensure!(
            connect(&pod, kubelet, SILENCE).is_err(),
            "the pod reaches its kubelet"
        );
        let check = weave_on(node, &["policy", "check", &pod.name, &kubelet.to_string()])?;
        ensure!(check.stdout.starts_with("denied"), "{check}");
        Ok(())
    })?;

    // The server starts only now, so the probe that makes the pod ready is subject to the policy.
    pod.serve()?;
    let bridge = reach(node.netns(), pod.address(), &pod)?;
    request_udp(node.netns(), pod.address(), 1, ATTEMPT)?;
    ensure!(
        connect(&pod, (bridge, KUBELET).into(), SILENCE).is_err(),
        "the pod reaches its kubelet at {bridge}"
    );

    cluster
        .kubectl("wait --for=condition=Ready --timeout=2m pod/closed")
        .map(drop)
}

/// Returns a selector of the pods with a label.
pub fn pods(label: &str, value: &str) -> Value {
    json!({"podSelector": {"matchLabels": {label: value}}})
}

/// Returns the ClusterNetworkPolicy `admin` of the tier `Admin`.
pub fn admin_policy(mut spec: Value) -> Value {
    spec["tier"] = "Admin".into();
    spec["priority"] = 1.into();
    json!({
        "apiVersion": "policy.networking.k8s.io/v1alpha2", "kind": "ClusterNetworkPolicy",
        "metadata": {"name": "admin"}, "spec": spec,
    })
}

#[test]
#[ignore = "needs root, Kubernetes"]
fn policies_apply_to_pods_and_services() {
    with_cluster("policy", 2, |cluster| {
        step("follow the guide", || super::guide::install_weave(cluster))?;

        check_policies(cluster, cluster.run_pods(pod_specs())?)
    });
}

#[test]
#[ignore = "needs root, Kubernetes"]
fn policies_apply_in_a_cluster_that_began_as_weave_net() {
    with_cluster("inherited-policy", 3, |cluster| {
        let (pods, sentinels) = weave_net::migrate_with_pods(cluster, pod_specs())?;

        check_policies(cluster, pods)?;
        sentinels.finish()
    });
}

fn pod_specs() -> [Value; 4] {
    let places = [("web", "h2"), ("db", "h2"), ("near", "h2"), ("far", "h1")];
    places.map(|(name, node)| pod_spec(name, node))
}

/// Runs all checks with the pods of [`pod_specs`].
fn check_policies(cluster: &Cluster, [web, db, near, far]: [Pod; 4]) -> Result<()> {
    let (web, db) = (
        ServiceBackend::start(cluster, web)?,
        ServiceBackend::start(cluster, db)?,
    );
    step("all is open without a policy", || {
        db.expect(&[&near, &far], &[])?;
        web.expect(&[&near, &far], &[])
    })?;

    step("ingress follows the labels of pods", || {
        let mut spec = pods("name", "web");
        // The TCP port with the name `web`, and all UDP ports.
        let ports = json!([{"port": "web"}, {"protocol": "UDP"}]);
        spec["ingress"] = json!([{"from": [pods("role", "client")], "ports": ports}]);
        cluster.apply(&[network_policy("ingress", spec)])?;
        web.expect(&[], &[&near, &far])?;
        // The pod's own node is always admitted, because the kubelet's probes come from there.
        reach(cluster.lab().host(2)?.netns(), web.pod.address(), &web.pod)?;
        cluster.kubectl("label pod/far role=client")?;
        web.expect(&[&far], &[&near])?;
        cluster.kubectl("label pod/near role=client")?;
        web.expect(&[&near, &far], &[])
    })?;

    step("egress rules apply to the pods behind a Service", || {
        let mut spec = pods("role", "client");
        spec["egress"] = json!([{"to": [pods("name", "web")]}]);
        cluster.apply(&[network_policy("egress", spec)])?;
        db.expect(&[], &[&near, &far])?;
        web.expect(&[&near, &far], &[])
    })?;

    step("a new pod is restricted from its start", || {
        let mut spec = pod_spec("new", "h1");
        spec["metadata"]["labels"]["role"] = "client".into();
        let [new] = cluster.run_pods([spec])?;
        check_blocked(&new, db.pod.address())?;
        web.expect(&[&new], &[])
    })?;

    step(
        "ClusterNetworkPolicy is defined later, and takes precedence",
        || {
            cluster.apply_file(&contrib("cluster-network-policy.yaml"))?;
            let mut from = pods("name", "far");
            from["namespaceSelector"] = json!({});
            let rule = json!({"action": "Deny", "from": [{"pods": from}]});
            let policy = [admin_policy(
                json!({"subject": {"namespaces": {}}, "ingress": [rule]}),
            )];
            eventually("the new kind", || cluster.apply(&policy))?;
            web.expect(&[&near], &[&far])
        },
    )?;

    step("deleted policies restrict nothing", || {
        cluster.kubectl("delete networkpolicies,clusternetworkpolicies --all")?;
        db.expect(&[&near, &far], &[])
    })?;

    let workstation = step("install kubectl weave", || Workstation::new(cluster))?;
    step("its role only reads", || workstation.check_only_reads())?;
    step("ping follows Services", || {
        workstation.check_ping(&far, &web.pod)
    })?;
    step("domainNames is refused", || {
        workstation.check_domain_names()
    })?;
    step("a suggestion keeps what was seen", || {
        workstation.check_suggestion(&web.pod, &db.pod)
    })?;
    step("egress rules hold for a pod's own node", || {
        check_own_node(cluster)
    })
}
